//! [`Refusal`]: why a request failed. Refusals shared by several handlers are defined here, and the rest next to their handler.

use std::fmt;

use corelog_base::limits::RETRY_AFTER_MS;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::ResourceKind;
use corelog_protocol::ids::{BrokerId, Epoch};

use crate::Reply;

/// Why a request failed. The code says whether the request may have taken effect anyway.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refusal {
    pub code: ErrorCode,
    /// When the client should retry, or 0 for no hint.
    pub retry_after_ms: u32,
    /// The human-readable reason. `Display` prefixes it with the name from `detail`.
    pub message: &'static str,
    pub detail: Detail,
}

/// The item that a refusal refers to. The client already knows which topic or group it asked about, so a name here
/// identifies a part of the request. For example, it says which of ten configs is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Detail {
    None,
    /// A permission on this kind of resource is missing.
    Denied(ResourceKind),
    Config(ShortName),
    /// A second topic that the request names.
    Topic(ShortName),
    /// A user or a role.
    Principal(ShortName),
    Pool(ShortName),
    /// The leader that the refusing replica has heard from, and that leader's epoch.
    Leader(BrokerId, Epoch),
}

/// The first bytes of a name from a client. It is stored inline, so that a refusal never allocates and stays `Copy`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ShortName {
    bytes: [u8; Self::BYTES_MAX],
    len: u8,
    is_cut: bool,
}

impl ShortName {
    /// Large enough for the longest config name, which has 39 bytes.
    const BYTES_MAX: usize = 45;
}

// Every produce result must be large enough to hold a refusal, so a refusal must be no larger than a reply.
const _: () = assert!(size_of::<Refusal>() <= size_of::<Reply>());

impl From<&str> for ShortName {
    fn from(name: &str) -> Self {
        let len = name.floor_char_boundary(Self::BYTES_MAX);
        let mut bytes = [0; Self::BYTES_MAX];
        bytes[..len].copy_from_slice(&name.as_bytes()[..len]);
        Self { bytes, len: len as u8, is_cut: len < name.len() }
    }
}

/// Quotes and escapes the name, since it also goes into log lines.
impl fmt::Debug for ShortName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = String::from_utf8_lossy(&self.bytes[..usize::from(self.len)]);
        write!(f, "{name:?}{}", if self.is_cut { "..." } else { "" })
    }
}

impl Refusal {
    pub const fn new(code: ErrorCode, message: &'static str) -> Self {
        Self { code, retry_after_ms: 0, message, detail: Detail::None }
    }

    /// A refusal whose cause will probably be gone after a short backoff.
    pub const fn retry_soon(code: ErrorCode, message: &'static str) -> Self {
        Self { retry_after_ms: RETRY_AFTER_MS, ..Self::new(code, message) }
    }

    /// A refusal for a missing permission on this kind of resource.
    pub const fn denied(kind: ResourceKind, message: &'static str) -> Self {
        Self::new(ErrorCode::AccessDenied, message).about(Detail::Denied(kind))
    }

    #[must_use]
    pub const fn about(self, detail: Detail) -> Self {
        Self { detail, ..self }
    }

    /// If the reason for the refusal is a missing permission, returns the kind of resource that the permission applies
    /// to.
    pub fn denied_kind(&self) -> Option<ResourceKind> {
        match self.detail {
            Detail::Denied(kind) => Some(kind),
            // A refusal from another broker carries only its code.
            _ => (self.code == ErrorCode::AccessDenied).then_some(ResourceKind::Cluster),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.detail {
            Detail::None | Detail::Denied(_) | Detail::Leader(..) => {}
            Detail::Config(name) => write!(f, "config {name:?}: ")?,
            Detail::Pool(name) => write!(f, "pool {name:?}: ")?,
            Detail::Topic(name) => write!(f, "topic {name:?}: ")?,
            Detail::Principal(name) => write!(f, "principal {name:?}: ")?,
        }
        f.write_str(self.message)
    }
}

pub const TOPIC_DENIED: Refusal =
    Refusal::denied(ResourceKind::Topic, "no rule allows this operation on the topic");

pub const QUEUE_CREATION_DENIED: Refusal = Refusal::denied(
    ResourceKind::Topic,
    "under the policy queue, finished jobs are deleted, so a new queue needs Delete on the topic: \
     let an admin run `corelog queue create`, or grant that right",
);

pub const GROUP_DENIED: Refusal =
    Refusal::denied(ResourceKind::Group, "no rule allows this operation on the group or queue");

pub const TRANSACTIONAL_ID_DENIED: Refusal = Refusal::denied(
    ResourceKind::TransactionalId,
    "no rule allows this operation on the transactional id",
);
pub const CLUSTER_DENIED: Refusal =
    Refusal::denied(ResourceKind::Cluster, "no rule allows this operation on the cluster");

pub const OVERLOADED: Refusal = Refusal::retry_soon(
    ErrorCode::Overloaded,
    "the client's share of the shard's memory is used up: retry later, and see `corelog clients`",
);

pub const KEY_REQUIRED: Refusal =
    Refusal::new(ErrorCode::KeyRequired, "the topic is compacted, so every record needs a key");

pub const RECOVERING: Refusal =
    Refusal::retry_soon(ErrorCode::Recovering, "the lane is being recovered");
pub const SUBSCRIPTIONS_PENDING: Refusal = Refusal::new(
    ErrorCode::Recovering,
    "the coordinator is still looking up the topics of the group's members: try again",
);

pub const NOT_CAUGHT_UP: Refusal = Refusal {
    message: "this broker has not caught up with the metadata: it is starting, the cluster has no quorum, or the \
              cluster has refused it (see its log)",
    ..RECOVERING
};

/// This broker cannot confirm its metadata, because a majority of the brokers is down. For the same reason, no other
/// broker can confirm the metadata either.
pub const MAJORITY_DOWN: Refusal = Refusal {
    code: ErrorCode::NoQuorum,
    message: "this broker has no contact with a quorum, so its metadata may be out of date: too many brokers are down",
    ..RECOVERING
};

/// A definite failure: nothing was changed. Another broker leads the partition, or soon will.
pub const NOT_LEADER: Refusal =
    Refusal::retry_soon(ErrorCode::NotLeader, "this broker does not lead the partition");

/// A switch usually takes two commits, which is less than an election.
pub const MOVING: Refusal = Refusal {
    message: "the partition is switching to another lane",
    retry_after_ms: 10,
    ..NOT_LEADER
};

pub const STOPPING: Refusal = Refusal {
    retry_after_ms: 1_000,
    ..Refusal::new(ErrorCode::Stopping, "the broker is stopping")
};

pub const REMOVED: Refusal =
    Refusal::new(ErrorCode::BrokerRemoved, "this broker was removed from the cluster");

pub const METADATA_LOST: Refusal =
    Refusal::new(ErrorCode::StorageUnavailable, "the metadata of this broker cannot be read");

pub const UNKNOWN_PARTITION: Refusal =
    Refusal::new(ErrorCode::UnknownPartition, "no such partition");

pub const INTERNAL_TOPIC: Refusal = Refusal::new(
    ErrorCode::InvalidTopic,
    "the topics __groups and __transactions are internal: only brokers change them",
);

pub const AUDIT_TOPIC_RESERVED: Refusal = Refusal::new(
    ErrorCode::InvalidTopic,
    "the name __audit is reserved for the audit log: choose another one",
);

pub const SECURITY_DISABLED: Refusal = Refusal::new(
    ErrorCode::SecurityDisabled,
    "this cluster has no key, so it has no users and no rules: see `corelogd init`",
);

pub const NO_FIRST_ADMIN: Refusal =
    Refusal::retry_soon(ErrorCode::Recovering, "the cluster has not stored its first admin yet");

/// Cancels a waiting request whose client has disconnected. Only the shard that forwarded the request sees this
/// refusal.
pub const CANCELED: Refusal =
    Refusal::new(ErrorCode::OutcomeUnknown, "the client's connection is closed");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_from_a_client_is_escaped_and_cut_between_characters() {
        let text = |name: &str| {
            Refusal::new(ErrorCode::InvalidConfig, "no")
                .about(Detail::Config(name.into()))
                .to_string()
        };
        assert_eq!(text("a\nb"), "config \"a\\nb\": no");
        assert_eq!(text(&"ß".repeat(500)), format!("config {:?}...: no", "ß".repeat(22)));
    }

    #[test]
    fn denied_kind_does_not_depend_on_the_wording() {
        let reworded = Refusal { message: "ask an admin", ..GROUP_DENIED };
        assert_eq!(reworded.denied_kind(), Some(ResourceKind::Group));
        assert_eq!(OVERLOADED.denied_kind(), None);
    }
}
