//! Audit log events. Shards and the admin port report them, but only in a cluster with a key.
//!
//! No field may hold a secret (I22). This module truncates text that comes from a client, and the log's writer escapes
//! it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use corelog_controller::State;
use corelog_controller::access::Decision;
use corelog_protocol::access::{Operation, Principal, ResourceKind};

pub use crate::ChangeDescription;
use crate::change::details_bytes;
use crate::{ChangeOutcome, Denial};

/// Strings in an event are truncated to this length.
const TEXT_BYTES_MAX: usize = 1 << 10;

/// One fact about a client. An event has no timestamp or TCP port, so that repeated events compare equal.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct AuditEvent {
    pub actor: Actor,
    /// `login`, `logout`, `session`, an ACL operation, or the fixed name of a change.
    pub operation: String,
    /// The affected resource, such as `Topic:orders`. Empty if the operation has no resource.
    pub resource: String,
    /// The arguments of a change, by name.
    pub details: BTreeMap<String, String>,
    pub result: AuditResult,
    /// The ACL rule or role that made the decision. Empty if there is none.
    pub rule: String,
    pub reason: String,
}

/// The client that caused an event.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Actor {
    /// `native`, `kafka` or `admin`. It is `host` for a change to the broker's files, and `controller` for a change
    /// that no client has requested.
    pub port: &'static str,
    pub address: IpAddr,
    /// The client's principal. Empty unless the client named an existing user, because an unknown name may be a
    /// password typed into the wrong field.
    pub principal: String,
    /// The mechanism with which the client logged in or tried to log in. Empty if the client offered no known
    /// mechanism.
    pub mechanism: &'static str,
}

/// The outcome of an event.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum AuditResult {
    /// A login, a logout, or a session's first access to a topic.
    Allowed,
    /// A permission was missing.
    Denied,
    /// A login failed.
    Failed,
    /// The broker closed a session because the session's credential, or one of its permissions, is no longer valid.
    Revoked,
    /// A permitted change is about to be executed. Another event follows with its outcome.
    Requested,
    /// A change was made.
    Done,
    /// A change is running in the background.
    Begun,
    /// A change was allowed, but not possible.
    Refused,
    /// A change may have been made.
    Unknown,
}

impl AuditResult {
    pub fn name(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::Denied => "denied",
            Self::Failed => "failed",
            Self::Revoked => "revoked",
            Self::Requested => "requested",
            Self::Done => "done",
            Self::Begun => "begun",
            Self::Refused => "refused",
            Self::Unknown => "unknown",
        }
    }

    /// Whether the client's attempt failed. Any client can cause such events at will, so these events are the first to
    /// be dropped.
    pub fn is_rejection(self) -> bool {
        matches!(self, Self::Denied | Self::Failed | Self::Refused)
    }

    /// Whether the cluster may have changed, or is about to. Such events are never merged.
    pub fn is_change(self) -> bool {
        matches!(self, Self::Requested | Self::Done | Self::Begun | Self::Unknown)
    }
}

impl AuditEvent {
    /// An event without a resource. `reason` may be empty.
    pub fn new(actor: Actor, operation: &str, result: AuditResult, reason: &str) -> Self {
        let (operation, reason) = (cut(operation).into(), cut(reason).into());
        Self {
            actor,
            operation,
            resource: String::new(),
            details: BTreeMap::new(),
            result,
            rule: String::new(),
            reason,
        }
    }

    /// A session's first use of a permission on a topic.
    pub fn first_access(actor: Actor, metadata: &State, operation: Operation, topic: &str) -> Self {
        Self::decided(actor, metadata, operation, ResourceKind::Topic, topic, AuditResult::Allowed)
    }

    pub fn denial(actor: Actor, metadata: &State, denial: &Denial) -> Self {
        match denial.details() {
            Some(details) => {
                let name = denial.hidden_name().unwrap_or(&details.name);
                let (operation, kind) = (details.operation, details.kind);
                Self::decided(actor, metadata, operation, kind, name, AuditResult::Denied)
            }
            None => Self::new(actor, "session", AuditResult::Denied, &denial.to_string()),
        }
    }

    /// The event for an administrative change. Returns `None` for a routine outcome.
    pub fn change(
        actor: Actor,
        change: ChangeDescription,
        outcome: &ChangeOutcome,
    ) -> Option<Self> {
        let (result, reason) = match outcome {
            ChangeOutcome::Done => (AuditResult::Done, ""),
            ChangeOutcome::Begun => (AuditResult::Begun, ""),
            ChangeOutcome::Unknown(reason) => (AuditResult::Unknown, *reason),
            ChangeOutcome::Refused(reason) => (AuditResult::Refused, reason.as_str()),
            ChangeOutcome::Routine => return None,
        };
        Some(Self::of_change(actor, change, result, reason))
    }

    /// The event that precedes an administrative change.
    pub fn request(actor: Actor, change: ChangeDescription) -> Self {
        Self::of_change(actor, change, AuditResult::Requested, "")
    }

    fn of_change(
        actor: Actor,
        change: ChangeDescription,
        result: AuditResult,
        reason: &str,
    ) -> Self {
        // Drop large details if nothing has changed, because a client can cause such events at will.
        let ChangeDescription { operation, resource, mut details } = change;
        let is_unchanged = result.is_rejection() || result == AuditResult::Requested;
        if is_unchanged && details_bytes(&details) > TEXT_BYTES_MAX {
            details.clear();
        }
        Self { resource, details, ..Self::new(actor, operation, result, reason) }
    }

    /// A change that the broker found in its files. Whoever owns those files holds the cluster key.
    pub fn on_host(change: ChangeDescription) -> Self {
        let address = Ipv4Addr::LOCALHOST.into();
        let actor = Actor { port: "host", address, principal: "superuser".into(), mechanism: "" };
        let ChangeDescription { operation, resource, details } = change;
        Self { resource, details, ..Self::new(actor, operation, AuditResult::Done, "") }
    }

    /// A change that the controller has made on its own initiative.
    pub fn of_controller(change: ChangeDescription, reason: &str) -> Self {
        let mut event = Self { reason: reason.into(), ..Self::on_host(change) };
        event.actor.port = "controller";
        event
    }

    /// Estimates the event's memory use.
    pub fn bytes(&self) -> usize {
        let Self { actor, operation, resource, rule, reason, .. } = self;
        let texts = [&actor.principal, operation, resource, rule, reason];
        size_of::<Self>()
            + details_bytes(&self.details)
            + texts.iter().map(|text| text.len()).sum::<usize>()
    }

    fn decided(
        actor: Actor,
        metadata: &State,
        operation: Operation,
        kind: ResourceKind,
        name: &str,
        result: AuditResult,
    ) -> Self {
        let decision = Principal::parse(&actor.principal).ok().map(|principal| {
            metadata.access().decide(&principal, actor.address, operation, kind, name)
        });
        // Name a rule only if its decision matches the result. The two can differ: a rule for a single name can deny a
        // request that covers all names, but the lookup for `*` does not find that rule.
        let agrees = |found: &Decision<'_>| found.is_allowed() == (result == AuditResult::Allowed);
        let rule = match decision.filter(agrees) {
            Some(Decision::Rule(rule)) => rule.to_string(),
            Some(Decision::BuiltInRole(role)) => format!("Role:{}", role.name()),
            Some(Decision::NoRule | Decision::InternalTopic) | None => String::new(),
        };
        let resource = match kind {
            ResourceKind::Cluster => kind.to_string(),
            _ => format!("{kind}:{name}"),
        };
        Self { resource, rule, ..Self::new(actor, &operation.to_string(), result, "") }
    }
}

pub(crate) fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_change_keeps_all_details_unless_it_was_refused() {
        let address = IpAddr::from([10, 0, 0, 1]);
        let actor = Actor { port: "native", address, principal: "User:a".into(), mechanism: "" };
        let change =
            ChangeDescription::of_topic("alter topic", "orders").with_some("set.x", 0..1_000);
        let details =
            |outcome| AuditEvent::change(actor.clone(), change.clone(), &outcome).unwrap().details;
        assert_eq!(details(ChangeOutcome::Done)["set.x"].split(", ").count(), 1_000);
        assert!(details(ChangeOutcome::Refused("no".into())).is_empty());
    }
}
