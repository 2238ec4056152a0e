//! The options that specify permissions, and the ACL rules that they expand to.

use std::fmt;
use std::net::IpAddr;

use clap::Args;
use corelog::access::Operation::{Create, Describe, Read, Write};
use corelog::access::ResourceKind::{Cluster, Group, Topic};
use corelog::access::{
    Denial, Membership, Operation, Pattern, Permission, Principal, ResourceKind, Rule, WILDCARD,
};
use corelog::queue::QueueConfig;
use corelog::transaction::TRANSACTIONS_TOPIC;
use corelog_protocol::message::GROUPS_TOPIC;
use corelog_protocol::shell::quoted;

use crate::audit::AUDIT_TOPIC;
use crate::failure::Result;

#[derive(Args, Debug, Default)]
#[command(next_help_heading = "Rights (each may be repeated; a name that ends with * is a prefix)")]
pub struct Rights {
    /// Allow producing to a topic (the Write permission).
    #[arg(long, value_name = "TOPIC")]
    produce: Vec<String>,
    /// Allow consuming a topic (the Read permission). A member of a group also needs --group.
    #[arg(long, value_name = "TOPIC")]
    consume: Vec<String>,
    /// Allow joining the consumer group, or working on the queue, with this name (the Read permission).
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
    /// Allow working on a topic's `default` queue: Read on the topic and the queue, and Write and Create on TOPIC.dead.
    /// For a prefix, Write and Create apply to all topics with that prefix. Creating a queue that is ordered by key
    /// also needs --allow alter:topic:TOPIC.
    #[arg(long, value_name = "TOPIC")]
    work: Vec<String>,
    /// Be a member of a role. Built in: admin, operator and monitor.
    #[arg(long, value_name = "ROLE", value_parser = super::name)]
    role: Vec<String>,
    /// Any other permission, as in create:topic:logs-*, delete:group:shop, write:transactionalid:billing-* or
    /// describe:cluster.
    #[arg(long, value_name = "OPERATION:KIND:NAME", value_parser = Right::parse)]
    allow: Vec<Right>,
    /// A deny rule, as in read:topic:salaries. It overrides all allow rules, but does not restrict the admin role.
    #[arg(long, value_name = "OPERATION:KIND:NAME", value_parser = Right::parse)]
    deny: Vec<Right>,
    /// The rules apply only to clients with this IP address.
    #[arg(long, value_name = "ADDRESS", conflicts_with = "role")]
    host: Option<IpAddr>,
}

impl Rights {
    /// Returns the rules for a principal, sorted and without duplicates.
    pub fn rules(&self, principal: &Principal) -> Result<Vec<Rule>> {
        let mut allowed = self.allow.clone();
        allowed.extend(self.produce.iter().map(|topic| Right::new(Write, Topic, topic)));
        allowed.extend(self.consume.iter().map(|topic| Right::new(Read, Topic, topic)));
        allowed.extend(self.group.iter().map(|group| Right::new(Read, Group, group)));
        allowed.extend(self.work.iter().flat_map(|topic| worker_rights(topic)));

        let mut rules = Vec::new();
        for (permission, rights) in [(Permission::Allow, &allowed), (Permission::Deny, &self.deny)]
        {
            for Right { operation, kind, pattern } in rights.iter().cloned() {
                let principal = principal.clone();
                let rule =
                    Rule { principal, kind, pattern, operation, permission, host: self.host };
                rule.check()?;
                rules.push(rule);
            }
        }
        rules.sort();
        rules.dedup();
        Ok(rules)
    }

    pub fn memberships(&self, member: &Principal) -> Result<Vec<Membership>> {
        self.role.iter().map(|role| Ok(Membership::new(role, member.clone())?)).collect()
    }
}

/// The permissions that a worker with default settings needs.
fn worker_rights(topics: &str) -> [Right; 4] {
    let defaults = QueueConfig::new(topics);
    // No pattern can express "ends with .dead". The prefix covers the dead-letter topics, but also the topics
    // themselves.
    let dead_letters = match topics.ends_with(WILDCARD) {
        true => topics,
        false => &defaults.settings.dead_letter_topic,
    };
    [
        Right::new(Read, Topic, topics),
        Right::new(Read, Group, &defaults.queue),
        Right::new(Write, Topic, dead_letters),
        Right::new(Create, Topic, dead_letters),
    ]
}

/// An operation on some resources.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Right {
    pub operation: Operation,
    pub kind: ResourceKind,
    pub pattern: Pattern,
}

impl Right {
    fn new(operation: Operation, kind: ResourceKind, pattern: &str) -> Self {
        Self { operation, kind, pattern: Pattern::from_text(pattern) }
    }

    /// Parses `OPERATION:KIND:NAME` or `OPERATION:cluster`. The name may contain colons.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut parts = text.splitn(3, ':');
        let operation = parts.next().and_then(Operation::from_name).ok_or_else(|| {
            let names: Vec<_> = Operation::ALL.iter().map(|it| it.name()).collect();
            format!("begin with one of the operations {}", names.join(", "))
        })?;
        let kind = parts.next().and_then(ResourceKind::from_name);
        match (kind, parts.next()) {
            (Some(Cluster), None) => {
                Ok(Self { operation, kind: Cluster, pattern: Pattern::cluster() })
            }
            (Some(kind), Some(name)) if kind != Cluster => Ok(Self::new(operation, kind, name)),
            _ => Err("use OPERATION:topic:NAME, OPERATION:group:NAME, \
                OPERATION:transactionalid:NAME or OPERATION:cluster"
                .into()),
        }
    }
}

/// The form that [`Right::parse`] reads.
impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", format!("{}:{}", self.operation, self.kind).to_lowercase())?;
        match self.kind {
            Cluster => Ok(()),
            _ => write!(f, ":{}", self.pattern),
        }
    }
}

/// Returns the advice after a denial, which is the command that grants the missing permission.
pub fn denial_fix(denial: &Denial) -> String {
    let Denial { principal, operation, kind, name } = denial;
    // The broker hides the name if the request had only an id.
    let name = if name.is_empty() { "NAME" } else { name };
    if *kind == Topic
        && name == AUDIT_TOPIC
        && !matches!(operation, Read | Describe | Operation::DescribeConfigs)
    {
        return "no rule allows changes of the audit log: only `corelog --cluster-key FILE` can make them".into();
    }
    let (option, value) = match (*operation, *kind) {
        (_, Topic) if [GROUPS_TOPIC, TRANSACTIONS_TOPIC, AUDIT_TOPIC].contains(&name) => {
            ("--role", "admin".to_owned())
        }
        (Describe, Topic | Group) if name == WILDCARD => ("--role", "monitor".to_owned()),
        (Write, Topic) => ("--produce", name.to_owned()),
        (Read, Topic) => ("--consume", name.to_owned()),
        (Read, Group) => ("--group", name.to_owned()),
        (operation, kind) => ("--allow", Right::new(operation, kind, name).to_string()),
    };
    // A word that begins with a hyphen would be parsed as an option.
    let principal =
        principal.user_name().filter(|it| !it.starts_with('-')).unwrap_or(principal.as_str());
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    let remark = match (*operation, *kind) {
        (Describe, Cluster) => "; health and status need more, which the role monitor has",
        (Operation::Alter, Cluster) => "; with that right the user can give any right to any user",
        _ => ", unless a rule denies it (see corelog acl explain)",
    };
    format!(
        "an admin can allow it with `corelog grant {} {option}{separator}{}`{remark}",
        quoted(principal),
        quoted(&value)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shop() -> Principal {
        Principal::user("shop").unwrap()
    }

    #[test]
    fn worker_gets_its_topic_its_queue_and_the_dead_letters() {
        let rights = Rights {
            work: vec!["mails".into()],
            consume: vec!["mails".into()],
            ..Rights::default()
        };
        let rules: Vec<_> = rights.rules(&shop()).unwrap().iter().map(Rule::to_string).collect();
        let expected = [
            "allow User:shop Read on Topic mails",
            "allow User:shop Write on Topic mails.dead",
            "allow User:shop Create on Topic mails.dead",
            "allow User:shop Read on Group default",
        ];
        assert_eq!(rules, expected);
    }

    #[test]
    fn right_is_read_as_it_is_printed_and_a_malformed_one_is_refused() {
        for text in [
            "alterconfigs:cluster",
            "read:group:a:b",
            "all:topic:logs-*",
            "write:transactionalid:*",
        ] {
            assert_eq!(Right::parse(text).unwrap().to_string(), text);
        }
        for text in ["", "read", "read:topic", "eat:topic:a", "read:table:a", "alter:cluster:mine"]
        {
            assert!(Right::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn suggested_grant_quotes_hostile_names() {
        let fix = |principal, name: &str| {
            denial_fix(&Denial { principal, operation: Read, kind: Group, name: name.into() })
        };
        assert!(fix(shop(), "-x").contains("`corelog grant shop --group=-x`"));
        let hostile = fix(Principal::token("$(id)").unwrap(), "a'; rm\u{1b}");
        assert!(hostile.contains(r"grant 'User:JWT=$(id)' --group $'a\x27; rm\x1b'`"), "{hostile}");
    }
}
