//! The kinds of admin requests, and their replies.

use std::time::Duration;

use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{LaneId, NameTag, Offset, PartitionId};
use corelog_protocol::jumps::Jumps;
use corelog_protocol::message::{
    AdminAnswer, AdminCall, Call, GROUPS_TOPIC, GroupReply, GroupRequest, LaneAddress, MoveReply,
    MoveRequest, QueueReply, QueueRequest, TopicAlter, TopicDelete, TopicDescribe, TopicSummary,
    TransactionMessage, TransactionReply,
};

use crate::engine::Position;
use crate::{Error, Refusal};

/// A request to the cluster, not to a partition's data.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum AdminRequest {
    /// A message for any broker. If the message has a `timeout_ms` field, the engine sets that field to the time until
    /// the deadline.
    Call(AdminCall),
    /// Asks for the identity under which a broker currently serves this client.
    Session,
    /// Lists the names, partitions and replicas of all topics.
    ListTopics,
    /// Queries the first and last offsets of a partition, and the offset of `at`.
    Offsets { topic: String, partition: u32, at: Position },
    /// Deletes the records of a partition below an offset.
    DeleteRecords { topic: String, partition: u32, before: Offset },
    /// A request to the coordinator of a consumer group.
    Group(Box<GroupRequest>),
    /// A transaction request for the leader of a partition. A coordinator request names a partition of
    /// `__transactions`, and a write names any partition in the target lane. The caller has already set the partition
    /// ids in the request.
    Transaction { topic: String, partition: u32, request: Box<TransactionMessage> },
    /// A request that copies a moving partition. It goes to this leader, and a refusal is not retried.
    Move { leader: LaneAddress, request: Box<MoveRequest> },
    /// The lanes of a topic's partitions, from the engine's metadata. Waits until the metadata includes this partition.
    Layout { topic: String, partition: u32 },
    /// Fetches a topic's metadata, and completes once the connections to all its leaders are open. The engine sets
    /// `partition` to the one whose connection it is waiting for.
    Prepare { topic: String, partition: u32 },
    /// Sends nothing, and completes at its deadline. Serves as a timer for drivers that retry requests.
    Sleep,
    /// A request about the queues of a partition. The engine fills in the partition's id.
    Queue { topic: String, partition: u32, request: Box<QueueRequest> },
}

/// The reply to an [`AdminRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminReply {
    /// The reply to a call. An operation with a failed precondition ends with [`Error::FailedPrecondition`] instead.
    Call(AdminAnswer),
    /// The result of the login.
    Session(crate::Session),
    /// All topics, sorted by name.
    Topics(Vec<TopicSummary>),
    /// Offsets of the requested partition.
    Offsets(PartitionOffsets),
    /// The partition's committed log start offset.
    RecordsDeleted(Offset),
    /// The reply from a group coordinator.
    Group(GroupReply),
    /// The reply to a queue request.
    Queue(QueueReply),
    /// The reply to a transaction request.
    Transaction(TransactionReply),
    /// The reply to a request that copies a moving partition.
    Move(MoveReply),
    /// Id and lane of each partition of a topic, indexed by partition number, and the topic's name tag.
    Layout(Vec<(PartitionId, LaneId)>, NameTag),
    /// A request without a result has completed, such as a group member's commit or a queue worker's ack.
    Done,
}

/// First and last offsets of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionOffsets {
    /// Log start offset: the oldest offset that is retained.
    pub log_start: Offset,
    /// High watermark: the offset after the last committed record.
    pub committed_end: Offset,
    /// Last stable offset: the first offset of the oldest open transaction, or else the high watermark. Read-committed
    /// consumers stop here.
    pub stable_end: Offset,
    /// Offset of the requested position. If the position is the end, this is the high watermark.
    pub found: Offset,
    /// Number of offsets from the position to the end. For a position given as an offset, the count excludes deleted
    /// records, as well as markers and aborted records near the position. The backlog is therefore 0 for a consumer
    /// that has nothing left to read.
    pub backlog: u64,
    /// Age of the first record at or after the position, measured from its append time on the leader's clock. Set only
    /// for a position given as an offset or an append time, and only if there is a readable record.
    pub age: Option<Duration>,
    /// The timestamp of the record that was found, in ms since the Unix epoch. Set only for a position given as a
    /// timestamp, and only if there is a readable record.
    pub timestamp_ms: Option<i64>,
    /// The offsets that restores and recoveries have skipped. Use it to count records between two offsets.
    pub jumps: Jumps,
}

impl PartitionOffsets {
    /// Counts the offsets from the log start offset up to `end`, without those in offset jumps.
    #[must_use]
    pub fn count_before(&self, end: Offset) -> u64 {
        self.jumps.count(self.log_start..end)
    }
}

impl AdminRequest {
    /// How long the broker may hold this request, if that is longer than `usual_nanos`.
    pub(crate) fn long_wait_nanos(&self, usual_nanos: u64) -> Option<u64> {
        let Self::Queue { request, .. } = self else { return None };
        let QueueRequest::Watch(watch) = &**request else { return None };
        Some(u64::from(watch.wait_ms) * super::time::MILLIS).filter(|nanos| *nanos > usual_nanos)
    }

    /// Sends this message to any broker.
    #[must_use]
    pub fn call(request: impl Call) -> Self {
        Self::Call(request.into_call())
    }

    /// A request about the queues of a partition.
    #[must_use]
    pub fn queue(topic: &str, partition: u32, request: QueueRequest) -> Self {
        Self::Queue { topic: topic.into(), partition, request: Box::new(request) }
    }

    /// Prepares a refused request for another attempt. In a coordinated transaction, a refused write may still have
    /// left its first batches in the log. The retry is therefore flagged as previously sent. That flag keeps the lane
    /// from storing those batches again, even if the lane has since forgotten the producer.
    pub(crate) fn on_refused(&mut self) {
        if let Self::Transaction { request, .. } = self
            && let TransactionMessage::Write(write) = &mut **request
        {
            write.sent_before |= write.atomic_number == 0;
        }
    }

    /// The topic and partition number, if only that partition's leader can handle the request.
    pub(crate) fn partition(&self) -> Option<(&str, u32)> {
        match self {
            Self::Offsets { topic, partition, .. }
            | Self::Layout { topic, partition }
            | Self::Prepare { topic, partition }
            | Self::Queue { topic, partition, .. }
            | Self::Transaction { topic, partition, .. }
            | Self::DeleteRecords { topic, partition, .. } => Some((topic, *partition)),
            Self::Group(request) => Some((GROUPS_TOPIC, request.home())),
            _ => None,
        }
    }

    /// Whether the request changes nothing, so that it may be sent twice.
    pub(crate) fn is_read_only(&self) -> bool {
        match self {
            Self::Call(call) => call.is_read_only(),
            Self::Group(request) => request.is_read_only(),
            Self::Queue { request, .. } => request.is_read_only(),
            Self::Transaction { request, .. } => request.is_read_only(),
            Self::DeleteRecords { .. } => false,
            Self::Session
            | Self::Move { .. }
            | Self::ListTopics
            | Self::Offsets { .. }
            | Self::Layout { .. }
            | Self::Prepare { .. }
            | Self::Sleep => true,
        }
    }

    /// The error for a non-retriable refusal.
    pub(crate) fn error(&self, refusal: Refusal) -> Error {
        match self {
            Self::Call(
                AdminCall::TopicDescribe(TopicDescribe { name })
                | AdminCall::TopicDelete(TopicDelete { name, .. })
                | AdminCall::TopicAlter(TopicAlter { name, .. }),
            ) if refusal.code == ErrorCode::UnknownTopic => {
                Error::UnknownTopic(name.as_str().into())
            }
            _ => Error::Refused(refusal),
        }
    }
}
