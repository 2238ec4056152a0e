//! Errors of the client, and the conclusions that a caller may draw from them.

use crate::Unreachable;
use crate::cluster::NoPlan;
use corelog_protocol::ErrorCode;
use corelog_protocol::compression::PackFault;
use corelog_protocol::ids::{LaneId, Offset};
use corelog_protocol::message::FailedPrecondition;
use std::fmt;
use std::sync::Arc;

/// An error of the client, or a refusal by the broker.
///
/// Each error answers the two questions that matter to a caller. Is it certain that nothing happened
/// ([`is_definite`](Error::is_definite))? May the same call succeed later ([`may_retry`](Error::may_retry))?
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Error {
    /// The memory budget is used up. Try again after some deliveries have completed.
    Full,
    /// The record can never be sent: too large, or a field out of bounds.
    InvalidRecord(&'static str),
    /// The record exceeds a limit of the broker.
    RecordTooLarge {
        /// Size of a batch with this record alone, after compression.
        bytes: usize,
        /// Largest batch that the broker accepts.
        bytes_max: usize,
    },
    /// The caller has passed an invalid name or number.
    InvalidArgument(&'static str),
    /// No topic has this name.
    UnknownTopic(Arc<str>),
    /// The topic has fewer partitions.
    UnknownPartition { topic: Arc<str>, partition: u32 },
    /// The member of a group does not own this partition, or no longer.
    NotAssigned { topic: Arc<str>, partition: u32 },
    /// The answer to a job changed nothing: its lease had expired, was answered before, or ended with a change of leaders.
    LeaseEnded { topic: Arc<str>, partition: u32, offset: Offset },
    /// The topic was deleted and recreated while it was read, so the position belongs to the old topic. Seek to
    /// continue.
    TopicRecreated(Arc<str>),
    /// The deadline passed. `sent`: the request had been sent, so it may still be executed.
    DeadlineExceeded { sent: bool },
    /// The connection was lost after the request had been sent and before its answer.
    ConnectionLost,
    /// No broker could be reached within the deadline. A consumer keeps trying, and continues by itself.
    Unreachable(Unreachable),
    /// The broker answered with an error.
    Refused(Refusal),
    /// A precondition of the operation is not met. Nothing was changed.
    FailedPrecondition(FailedPrecondition),
    /// No sequence of operations achieves the goal. This call changed nothing, though earlier steps of the plan may
    /// have been executed.
    NoPlan(NoPlan),
    /// The operation has begun but did not finish in time. `lanes` are unfinished. It may still finish.
    Unfinished { lanes: Vec<LaneId> },
    /// The broker violated the protocol. The connection was closed.
    Protocol(&'static str),
    /// The position is outside the offsets of the partition.
    OffsetOutOfRange {
        /// The requested offset.
        offset: Offset,
        /// The oldest offset kept.
        log_start: Offset,
        /// High watermark: the offset after the last committed record.
        committed_end: Offset,
    },
    /// The broker's copy of this range (end excluded) is corrupt. Reads may continue at `end`.
    RangeCorrupt { first: Offset, end: Offset },
    /// A fetched entry has a wrong checksum or an invalid structure.
    CorruptEntry { expected: Offset, reason: &'static str },
    /// A fetched batch has the right checksum, but cannot be decompressed: its producer built it that way. Reads may
    /// continue at `end`.
    Unpack { first: Offset, end: Offset, fault: PackFault },
    /// A fetched entry repeats offsets that were read before. Gaps are no error: compaction leaves them.
    NotDense { expected: Offset, found: Offset },
    /// The client is closed.
    Closed,
}

/// An error returned by the broker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// Kind of the error.
    pub code: ErrorCode,
    /// Delay that the broker suggests before a retry. 0: none.
    pub retry_after_ms: u32,
    /// Explanation by the broker, for people. Its wording may change.
    pub message: Box<str>,
}

impl Refusal {
    /// A refusal without hint and message.
    pub(crate) fn new(code: ErrorCode) -> Self {
        Self { code, retry_after_ms: 0, message: Box::from("") }
    }

    /// `retry_after_ms` in nanoseconds.
    pub(crate) fn hint_nanos(&self) -> u64 {
        u64::from(self.retry_after_ms) * 1_000_000
    }
}

impl Error {
    /// True if the request was not executed and will not be. False if it may have been, or may still be.
    #[must_use]
    pub fn is_definite(&self) -> bool {
        match self {
            Self::ConnectionLost | Self::Protocol(_) | Self::Unfinished { .. } => false,
            Self::DeadlineExceeded { sent } => !sent,
            Self::Refused(refusal) => refusal.code.is_definite(),
            _ => true,
        }
    }

    /// True if the same call may succeed later. After an indefinite error, a retry may duplicate the effect.
    #[must_use]
    pub fn may_retry(&self) -> bool {
        match self {
            Self::Full
            | Self::DeadlineExceeded { .. }
            | Self::ConnectionLost
            | Self::Unreachable(_)
            | Self::Protocol(_) => true,
            Self::Refused(refusal) => refusal.code.may_retry(),
            Self::FailedPrecondition(reason) => reason.is_temporary(),
            Self::NoPlan(why) => {
                matches!(why, NoPlan::ControllerUnreachable | NoPlan::LoadNotKnown { .. })
            }
            _ => false,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full => {
                f.write_str("the producer's memory budget is used up: wait for deliveries")
            }
            Self::InvalidRecord(why) => write!(f, "the record cannot be sent: {why}"),
            Self::RecordTooLarge { bytes, bytes_max } => write!(
                f,
                "the record is too large: it takes {bytes} bytes and the broker accepts {bytes_max}; see its setting \
                 `network.frame_bytes_max`, and `log.segment_bytes` if that is smaller"
            ),
            Self::InvalidArgument(why) => f.write_str(why),
            Self::UnknownTopic(topic) => write!(f, "topic {topic:?} does not exist"),
            Self::UnknownPartition { topic, partition } => {
                write!(f, "topic {topic:?} has no partition {partition}")
            }
            Self::NotAssigned { topic, partition } => {
                write!(f, "partition {partition} of topic {topic:?} is not assigned to this member")
            }
            Self::LeaseEnded { topic, partition, offset } => write!(
                f,
                "the lease on offset {offset} in partition {partition} of topic {topic:?} has ended: the job is finished, or will be delivered again"
            ),
            Self::TopicRecreated(topic) => {
                write!(
                    f,
                    "topic {topic:?} was deleted and recreated: its old offsets are invalid, seek to continue"
                )
            }
            Self::DeadlineExceeded { sent: false } => {
                f.write_str("the deadline passed before the request was sent")
            }
            Self::DeadlineExceeded { sent: true } => {
                f.write_str("the deadline passed without an answer; the outcome is unknown")
            }
            Self::ConnectionLost => {
                f.write_str("the connection was lost before the answer; the outcome is unknown")
            }
            Self::Unreachable(tried) => write!(f, "{tried}"),
            Self::Refused(refusal) => {
                write!(f, "the broker refused: {}: {}", refusal.code, refusal.message)
            }
            Self::FailedPrecondition(reason) => write!(f, "{reason}"),
            Self::NoPlan(why) => write!(f, "{why}"),
            Self::Unfinished { lanes } if lanes.is_empty() => {
                f.write_str("the operation has begun, but did not finish in time")
            }
            Self::Unfinished { lanes } => {
                let lanes: Vec<String> = lanes.iter().map(ToString::to_string).collect();
                let lanes = lanes.join(", ");
                write!(
                    f,
                    "the operation has begun, but did not finish in time; unfinished lanes: {lanes}"
                )
            }
            Self::Protocol(what) => write!(f, "the broker violated the protocol: {what}"),
            Self::OffsetOutOfRange { offset, log_start, committed_end } => {
                write!(
                    f,
                    "offset {offset} is out of range: the partition has {log_start}..{committed_end}"
                )
            }
            Self::RangeCorrupt { first, end } => {
                write!(f, "offsets {first}..{end} are corrupt on the broker")
            }
            Self::CorruptEntry { expected, reason } => {
                write!(f, "the entry at offset {expected} is corrupt: {reason}")
            }
            Self::Unpack { first, end, fault } => {
                write!(f, "the batch with offsets {first}..{end} cannot be decompressed: {fault}")
            }
            Self::NotDense { expected, found } => {
                write!(
                    f,
                    "the fetched data repeats offsets: expected offset {expected}, found {found}"
                )
            }
            Self::Closed => f.write_str("the client is closed"),
        }
    }
}

impl std::error::Error for Error {}
