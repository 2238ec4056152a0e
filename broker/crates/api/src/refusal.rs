//! [`Refusal`]: why a request failed. The refusals that several handlers give are here; the rest are with their handler.

use corelog_base::limits::RETRY_AFTER_MS;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::ResourceKind;

/// Why a request failed. The code says whether the request may have taken effect all the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refusal {
    pub code: ErrorCode,
    /// When the client should try again. 0: no hint.
    pub retry_after_ms: u32,
    /// The reason, for people.
    pub message: &'static str,
}

impl Refusal {
    pub const fn new(code: ErrorCode, message: &'static str) -> Self {
        Self { code, retry_after_ms: 0, message }
    }

    /// A refusal whose cause will probably be gone after a short pause.
    pub const fn retry_soon(code: ErrorCode, message: &'static str) -> Self {
        Self { code, retry_after_ms: RETRY_AFTER_MS, message }
    }

    /// The kind of resource on which a right is missing, if that is the reason.
    pub fn denied_kind(&self) -> Option<ResourceKind> {
        match *self {
            TOPIC_DENIED => Some(ResourceKind::Topic),
            GROUP_DENIED => Some(ResourceKind::Group),
            TRANSACTIONAL_ID_DENIED => Some(ResourceKind::TransactionalId),
            _ => (self.code == ErrorCode::AccessDenied).then_some(ResourceKind::Cluster),
        }
    }
}

pub const TOPIC_DENIED: Refusal =
    Refusal::new(ErrorCode::AccessDenied, "no rule allows this operation on the topic");

pub const GROUP_DENIED: Refusal =
    Refusal::new(ErrorCode::AccessDenied, "no rule allows this operation on the group or queue");

pub const TRANSACTIONAL_ID_DENIED: Refusal =
    Refusal::new(ErrorCode::AccessDenied, "no rule allows this operation on the transactional id");
pub const CLUSTER_DENIED: Refusal =
    Refusal::new(ErrorCode::AccessDenied, "no rule allows this operation on the cluster");

pub const OVERLOADED: Refusal =
    Refusal::retry_soon(ErrorCode::Overloaded, "the shard's memory budget is used up");

pub const KEY_REQUIRED: Refusal = Refusal::new(
    ErrorCode::KeyRequired,
    "the topic is compacted, and takes no record without a key",
);

pub const RECOVERING: Refusal =
    Refusal::retry_soon(ErrorCode::Recovering, "the lane is being recovered");

/// Definite: nothing was changed. Another broker leads the partition, or soon will.
pub const NOT_LEADER: Refusal =
    Refusal::retry_soon(ErrorCode::NotLeader, "this broker does not lead the partition");

pub const STOPPING: Refusal =
    Refusal { code: ErrorCode::Stopping, retry_after_ms: 1_000, message: "the broker is stopping" };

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

pub const UPGRADE_REQUIRED: Refusal = Refusal::new(
    ErrorCode::UpgradeRequired,
    "transactions need cluster version 2: upgrade all brokers, then run `corelog cluster upgrade`",
);

/// Ends a waiting request whose client has gone. Only the shard that forwarded the request sees it.
pub const CANCELED: Refusal =
    Refusal::new(ErrorCode::OutcomeUnknown, "the client's connection is closed");
