//! Health checks for certificate names. They report a `tls.principal` setting that is not in effect, and ACL rules that
//! can never match.

use std::collections::{BTreeMap, BTreeSet};

use corelog_controller::State;
use corelog_controller::access::CertificateNaming;
use corelog_controller::state::NamingRefusal;
use corelog_protocol::access::{Operations, Pattern, Permission, Principal, Rule, WILDCARD};

use super::Condition;
use super::evaluation::Evaluation;
use super::report::Membership;

/// The problems found in one version of the metadata. They are cached, because finding them means reading all ACL
/// rules.
#[derive(Debug, Default)]
pub struct AccessFindings {
    version: u64,
    found: Vec<Found>,
}

#[derive(Debug)]
struct Found {
    condition: Condition,
    summary: String,
    advice: &'static str,
}

impl AccessFindings {
    pub fn apply(&mut self, cx: &mut Evaluation<'_>) {
        let state = cx.facts.view.state();
        if cx.facts.membership != Membership::Member || !state.access().is_initialized() {
            return;
        }

        if self.version != state.version() {
            let own = state.naming_of(&cx.facts.own_record.options);
            self.version = state.version();
            self.found = [
                waiting_naming(state, own),
                dead_rules(state, own).or_else(|| doubtful_deny(state, own)),
            ]
            .into_iter()
            .flatten()
            .collect();
        }
        for found in &self.found {
            cx.add(found.condition, "", found.summary.clone(), found.advice);
        }
    }
}

fn waiting_naming(state: &State, own: Option<&CertificateNaming>) -> Option<Found> {
    let in_force = state.certificate_naming(own);
    let registered = state.brokers().filter_map(|broker| broker.options.naming.as_ref());
    let waiting = own.into_iter().chain(registered).find(|naming| Some(*naming) != in_force)?;

    let refusal =
        state.check_agreement(waiting).and_then(|()| state.check_naming(waiting)).err()?;
    let (reason, advice) = match refusal {
        NamingRefusal::Disagreement(broker) => (
            format!("broker {broker} has a different value"),
            "give all brokers the same `tls.principal`, and restart them",
        ),
        NamingRefusal::VoidsDeny(principal) => (
            format!("it would void a Deny for {:?}", principal.as_str()),
            "add that Deny for the certificates' new names, then remove the old one; or undo the setting",
        ),
    };
    let consequence = match in_force {
        Some(_) => "certificates keep their former names",
        None => "no certificate can log in",
    };
    let summary =
        format!("a new `tls.principal` is not in effect, because {reason}: {consequence}");
    Some(Found { condition: Condition::NamingNotInForce, summary, advice })
}

fn dead_rules(state: &State, own: Option<&CertificateNaming>) -> Option<Found> {
    let access = state.access();
    let of_rules = access.rules().map(|rule| &rule.principal);
    let of_quotas = access.quotas().filter_map(|quota| quota.entity.user());
    let members = access.memberships().map(|membership| membership.member);
    let mut dead: BTreeSet<Principal> = of_rules.chain(of_quotas).cloned().chain(members).collect();
    dead.retain(|principal| !state.can_match(principal, own));

    // A Deny rule that never matches lets a client in, so the summary mentions such a rule first.
    let mut denies = access.rules().filter(|rule| rule.permission == Permission::Deny);
    let (subject, first) = match denies.find(|rule| dead.contains(&rule.principal)) {
        Some(deny) => ("a Deny", &deny.principal),
        None => ("a rule, a role or a quota", dead.first()?),
    };
    let summary = format!(
        "{subject} names {:?}, which cannot match any certificate under `tls.principal`; such names: {}",
        first.as_str(),
        dead.len()
    );
    let advice = "replace them with the certificates' names, or change `tls.principal`; see \
        `corelog acl list`, `corelog role list` and `corelog quota list`";
    Some(Found { condition: Condition::RuleNeverMatches, summary, advice })
}

/// Finds a Deny rule whose certificate subject is probably reversed or truncated, in which case the rule matches no
/// client. The rule is not reported if other Deny rules block the usual form of the subject at least as broadly.
fn doubtful_deny(state: &State, own: Option<&CertificateNaming>) -> Option<Found> {
    let naming = state.certificate_naming(own)?;
    let denies = || state.access().rules().filter(|rule| rule.permission == Permission::Deny);
    let mut by_first_attribute: BTreeMap<&str, Vec<&Rule>> = BTreeMap::new();
    for rule in denies() {
        if let Some((first, _)) =
            rule.principal.certificate_name().and_then(|it| it.split_once(','))
        {
            by_first_attribute.entry(first).or_default().push(rule);
        }
    }

    let deny = denies().find(|rule| {
        naming.trailing_common_name(&rule.principal).is_some_and(|common_name| {
            !is_settled(rule, by_first_attribute.get(common_name).map_or(&[], Vec::as_slice))
        })
    })?;
    let summary = format!(
        "a Deny of {} on {} {:?} names {:?}, which probably stops no client: a subject usually begins with its \
         CN, but has more fields",
        deny.operation,
        deny.kind,
        deny.pattern.to_string(),
        deny.principal.as_str()
    );
    let advice = "add the same Deny for the whole subject, as `openssl x509 -noout -subject -nameopt RFC2253` prints it";
    Some(Found { condition: Condition::RuleNeverMatches, summary, advice })
}

/// Whether the Deny rules in `usual` together do the job that `doubtful` was meant to do: they must block its intended
/// subject in every case that it covers.
fn is_settled(doubtful: &Rule, usual: &[&Rule]) -> bool {
    let covering = usual.iter().filter(|rule| {
        rule.kind == doubtful.kind
            && covers(&rule.pattern, &doubtful.pattern)
            && rule.host.is_none_or(|host| Some(host) == doubtful.host)
            && has_all_attributes(&rule.principal, &doubtful.principal)
    });
    let denied =
        covering.fold(Operations::NONE, |denied, rule| denied.union(rule.operation.into()));
    denied.contains(doubtful.operation)
}

/// Whether `wide` matches every name that `narrow` does.
fn covers(wide: &Pattern, narrow: &Pattern) -> bool {
    match (wide, narrow) {
        (Pattern::Literal(name), _) if **name == *WILDCARD => true,
        (Pattern::Literal(_), _) => wide == narrow,
        (Pattern::Prefixed(_), Pattern::Literal(name)) if **name == *WILDCARD => false,
        (Pattern::Prefixed(_), _) => wide.matches(narrow.name()),
    }
}

/// Whether `subject` has every attribute of `part`. All attributes must match, because the same common name in another
/// organizational unit belongs to a different certificate.
fn has_all_attributes(subject: &Principal, part: &Principal) -> bool {
    let [subject, part] = [subject, part].map(|it| it.certificate_name().unwrap_or_default());
    part.split(',').all(|wanted| subject.split(',').any(|attribute| attribute == wanted))
}

#[cfg(test)]
mod tests {
    use corelog_protocol::access::Operation::{self, All, Read, Write};
    use corelog_protocol::access::ResourceKind;

    use super::*;

    const USUAL: &str = "CN=shop,OU=test,O=acme";

    fn deny(name: &str, operation: Operation, topic: &str) -> Rule {
        let principal = Principal::certificate(name).unwrap();
        Rule::deny(principal, operation, ResourceKind::Topic, Pattern::from_text(topic))
    }

    #[test]
    fn reversed_deny_is_settled_only_by_a_deny_that_covers_it() {
        let reversed = deny("O=acme,OU=test,CN=shop", Write, "orders*");
        let same = deny(USUAL, Write, "orders*");
        for (usual, settles) in [
            (same.clone(), true),
            (deny(USUAL, All, "*"), true),
            (deny(USUAL, Write, "ord*"), true),
            (deny(USUAL, Read, "orders*"), false),
            (deny(USUAL, Write, "other"), false),
            (deny(USUAL, Write, "orders"), false),
            (deny("CN=shop,OU=prod,O=acme", Write, "orders*"), false),
            (Rule { kind: ResourceKind::Group, ..same.clone() }, false),
            (Rule { host: Some([10, 0, 0, 1].into()), ..same.clone() }, false),
        ] {
            assert_eq!(is_settled(&reversed, &[&usual]), settles, "{usual:?}");
        }
        assert!(is_settled(&deny("CN=shop", Write, "orders"), &[&same]));
        assert!(!is_settled(&deny("CN=shop", All, "orders"), &[&same]));
    }
}
