//! Decides when the brokers' `tls.principal` setting takes effect, and which ACL rules can match under that setting.
//!
//! The controller stores the setting as soon as all brokers with `tls.client_ca` agree on it, unless that would make a
//! Deny rule ineffective. In a rolling restart, all certificates therefore switch to their new principals together,
//! when the last broker restarts.
//!
//! `own` is always this broker's setting, or `None` if this broker has no `tls.client_ca`.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use corelog_protocol::access::{Permission, Principal};
use corelog_protocol::ids::BrokerId;

use super::{Outcome, State};
use crate::access::{AccessError, CertificateNaming};
use crate::{BrokerOptions, BrokerRecord, Command};

/// Why a broker's `tls.principal` is not in effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NamingRefusal {
    /// The broker with this id has a different setting.
    Disagreement(BrokerId),
    /// A Deny rule applies to this principal, and the setting might map the principal's certificates to a different
    /// principal.
    VoidsDeny(Principal),
}

static WHOLE_SUBJECT: LazyLock<CertificateNaming> =
    LazyLock::new(|| "DEFAULT".parse().expect("a valid mapping rule"));

impl State {
    /// The naming of brokers without a `tls.principal`: the whole subject, because certificates of different units may
    /// share a common name. A cluster that was founded below version 6 has its ACL rules for common names.
    fn default_naming(&self) -> &'static CertificateNaming {
        if self.founding == 0 { &CertificateNaming::CommonName } else { &WHOLE_SUBJECT }
    }

    /// The setting of a broker with these configured options. The default is unknown until the cluster is founded.
    pub fn naming_of<'a>(&self, options: &'a BrokerOptions) -> Option<&'a CertificateNaming> {
        let takes_default = options.has_default_naming && !self.lanes.is_empty();
        options.naming.as_ref().or(takes_default.then(|| self.default_naming()))
    }

    /// The certificate naming used for client logins. Returns `None` if mapping rules are configured but have never
    /// taken effect.
    pub fn certificate_naming<'a>(
        &'a self,
        own: Option<&'a CertificateNaming>,
    ) -> Option<&'a CertificateNaming> {
        self.access.naming().or(match own {
            Some(CertificateNaming::Subject(_)) => None,
            Some(own) => Some(own),
            None => Some(&CertificateNaming::CommonName),
        })
    }

    /// Whether an ACL rule for this principal can match a client. This broker's setting counts even before it takes
    /// effect, so that an operator can add the new ACL rules first.
    pub fn can_match(&self, principal: &Principal, own: Option<&CertificateNaming>) -> bool {
        let mut namings = self.certificate_naming(own).into_iter().chain(own);
        principal.certificate_name().is_none() || namings.any(|naming| naming.may_yield(principal))
    }

    /// Builds the command that puts the brokers' setting into effect, if one is due. `single` is the record of a
    /// standalone broker.
    pub fn naming_command(&self, single: Option<&BrokerRecord>) -> Option<Command> {
        let mut brokers = single.into_iter().chain(self.brokers());
        let naming = brokers.find_map(|broker| broker.options.naming.as_ref())?;
        let is_due = !self.is_too_old()
            && self.access.is_initialized()
            && self.access.naming() != Some(naming)
            && (single.is_some() || self.check_agreement(naming).is_ok())
            && self.check_naming(naming).is_ok();
        is_due.then(|| Command::SetCertificateNaming { naming: naming.clone() })
    }

    /// Checks that all registered brokers with `tls.client_ca` are configured with this naming.
    ///
    /// # Errors
    /// Returns the first broker with a different setting.
    pub fn check_agreement(&self, naming: &CertificateNaming) -> Result<(), NamingRefusal> {
        let differs = |broker: &&BrokerRecord| {
            broker.options.naming.as_ref().is_some_and(|own| own != naming)
        };
        self.brokers()
            .find(differs)
            .map_or(Ok(()), |broker| Err(NamingRefusal::Disagreement(broker.id)))
    }

    /// Checks that this naming may replace the current one.
    ///
    /// # Errors
    /// If a Deny rule would become ineffective.
    pub fn check_naming(&self, next: &CertificateNaming) -> Result<(), NamingRefusal> {
        let former = match (self.access.naming(), next) {
            (Some(stored), _) => vec![stored],
            // No naming is stored yet, so the brokers may have used either the common name or the URI so far. Check
            // both.
            (None, CertificateNaming::Subject(_)) => {
                vec![&CertificateNaming::CommonName, &CertificateNaming::Uri]
            }
            (None, _) => return Ok(()),
        };

        let denies = self.access.rules().filter(|rule| rule.permission == Permission::Deny);
        let denied: BTreeSet<&Principal> = denies.map(|rule| &rule.principal).collect();
        let memberships = self.access.memberships().filter(|member| denied.contains(&member.role));
        let members = memberships.map(|membership| membership.member);
        let mut principals = denied.iter().copied().cloned().chain(members);
        let voided =
            principals.find(|principal| former.iter().any(|old| !old.is_kept_by(next, principal)));
        voided.map_or(Ok(()), |principal| Err(NamingRefusal::VoidsDeny(principal)))
    }

    /// Stores the naming. The Deny rules are checked again, because a new one may have been committed since the
    /// proposal.
    pub(super) fn set_naming(&mut self, naming: &CertificateNaming) -> Outcome {
        if !self.access.is_initialized() || self.check_naming(naming).is_err() {
            return Outcome::AccessRefused(AccessError::Invalid);
        }
        self.access = self.access.with_naming(naming);
        Outcome::Applied
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::time::Wall;
    use corelog_base::limits::CLUSTER_VERSION_0_7;
    use corelog_protocol::access::{Membership, Operation, Pattern, ResourceKind, Rule};
    use corelog_protocol::message::{AccessEdit, PasswordVerifier};
    use corelog_protocol::scram::{Mechanism, Verifier};

    use super::*;
    use crate::boot::boot_command;

    fn secured() -> State {
        let verifier = Verifier::from_password(Mechanism::Sha256, b"secret", b"salt", 4096);
        let verifiers = vec![PasswordVerifier { mechanism: Mechanism::Sha256, verifier }];
        let mut state = State::default();
        state.apply(&Command::FirstAdmin { name: "admin".into(), verifiers });
        state
    }

    #[test]
    fn mapping_rules_name_no_certificate_before_they_are_stored() {
        let whole: CertificateNaming = "DEFAULT".parse().unwrap();
        let subject = Principal::certificate("O=acme,CN=shop").unwrap();
        let mut single = BrokerRecord::for_test(BrokerId(1), 1);
        single.options.naming = Some(whole.clone());

        let mut state = secured();
        assert_eq!(state.certificate_naming(Some(&whole)), None);
        assert!(state.can_match(&subject, Some(&whole)));

        state.apply(&state.naming_command(Some(&single)).expect("it is due"));
        assert_eq!(state.certificate_naming(None), Some(&whole));
        assert_eq!(State::from_image(&state.image()), Ok(state));
    }

    #[test]
    fn default_is_the_whole_subject_unless_the_cluster_was_founded_below_version_6() {
        let options = BrokerOptions { has_default_naming: true, ..BrokerOptions::default() };
        let boot = boot_command(&[&BrokerRecord::for_test(BrokerId(1), 1)], 1, 1);
        let upgrade = Command::Upgrade { version: CLUSTER_VERSION_0_7 };
        let naming_after = |commands: &[&Command]| {
            let mut state = State::default();
            commands.iter().for_each(|command| _ = state.apply(command));
            let state = State::from_image(&state.image()).unwrap();
            state.naming_of(&options).map(ToString::to_string)
        };

        assert_eq!(naming_after(&[&upgrade]), None);
        assert_eq!(naming_after(&[&boot, &upgrade]).unwrap(), "cn");
        assert_eq!(naming_after(&[&upgrade, &boot.clone().with_founding(7)]).unwrap(), "DEFAULT");
    }

    #[test]
    fn deny_of_a_role_that_is_committed_first_refuses_the_naming() {
        let shop = Principal::certificate("CN=shop").unwrap();
        let membership = Membership::new("banned", shop.clone()).unwrap();
        let topic = Pattern::from_text("orders");
        let allow =
            Rule::allow(membership.role.clone(), Operation::Write, ResourceKind::Topic, topic);
        let deny = Rule { permission: Permission::Deny, ..allow };
        let edits = vec![AccessEdit::AddRule(deny), AccessEdit::AddMember(membership)];

        let mut state = secured();
        state.apply(&Command::SetCertificateNaming { naming: CertificateNaming::CommonName });
        state.apply(&Command::Access { now: Wall(0), edits });
        assert_eq!(
            state.check_naming(&CertificateNaming::Uri),
            Err(NamingRefusal::VoidsDeny(shop))
        );
        state.apply(&Command::SetCertificateNaming { naming: CertificateNaming::Uri });
        assert_eq!(state.certificate_naming(None), Some(&CertificateNaming::CommonName));
    }
}
