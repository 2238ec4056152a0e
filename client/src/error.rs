//! Client errors, and the conclusions that a caller may draw from them.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;

use corelog_protocol::ErrorCode;
use corelog_protocol::access::Denial;
use corelog_protocol::compression::PackFault;
use corelog_protocol::ids::{LaneId, Offset};
use corelog_protocol::message::{FailedPrecondition, LeaseEnd};

use crate::cluster::NoPlan;
use crate::{PendingRecord, Unreachable};

/// The error for a reply whose type does not match its request.
pub(crate) const WRONG_KIND: Error = Error::Protocol("answer of the wrong kind");

/// A client error, or a refusal by the broker.
///
/// Each error answers the two questions that matter to a caller. Is it certain that nothing happened
/// ([`is_definite`](Error::is_definite))? May the same call succeed later ([`may_retry`](Error::may_retry))?
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Error {
    /// The memory budget is used up. Try again after some deliveries have completed.
    #[error("the producer's memory budget is used up: wait for deliveries")]
    Full,
    /// The record can never be sent: too large, or a field out of bounds.
    #[error("the record cannot be sent: {0}")]
    InvalidRecord(&'static str),
    /// The record exceeds a limit of the broker.
    #[error(
        "the record is too large: it takes {bytes} bytes and the broker accepts {bytes_max}; see its setting \
         `network.frame_bytes_max`, which limits this client even if the topic's `max.message.bytes` is higher"
    )]
    RecordTooLarge {
        /// Size of a batch with this record alone, after compression.
        bytes: usize,
        /// Largest batch that the broker accepts.
        bytes_max: usize,
    },
    /// A record with an [expected offset](crate::Record::expect_offset) is not stored, and never will be, because the
    /// partition ended at another offset. All offsets below `end` are committed.
    #[error(
        "partition {partition} of topic {topic:?} ends at offset {end}, not at the expected offset {expected}"
    )]
    OffsetMismatch { topic: Arc<str>, partition: u32, expected: Offset, end: Offset },
    /// A record was sent, but it is not known yet whether it is stored. The handle gives the final outcome. This is the
    /// only indefinite result that a record can have.
    #[error("{}", .0.cause())]
    OutcomeUnknown(PendingRecord),
    /// A record may or may not be stored, and the client cannot find out, for the given reason. This is the error in a
    /// [`Resolution::Indeterminate`](crate::Resolution::Indeterminate). It is neither definite nor worth a retry.
    #[error("cannot determine whether the record is stored: {0}")]
    Indeterminate(Arc<Error>),
    /// The caller has passed an invalid name or number.
    #[error("{0}")]
    InvalidArgument(&'static str),
    /// No topic has this name.
    #[error("topic {0:?} does not exist")]
    UnknownTopic(Arc<str>),
    /// The topic has no partition with this number.
    #[error("topic {topic:?} has no partition {partition}")]
    UnknownPartition { topic: Arc<str>, partition: u32 },
    /// The group member does not own this partition, or no longer owns it.
    #[error("partition {partition} of topic {topic:?} is not assigned to this member")]
    NotAssigned { topic: Arc<str>, partition: u32 },
    /// A record from a group was dropped before it was [done](crate::group::Received::done). The partition is not
    /// committed beyond that record, so the next owner gets the record again.
    /// [`rewind_to_committed`](crate::group::Membership::rewind_to_committed) returns the record to this member.
    #[error(
        "offset {offset} in partition {partition} of topic {topic:?} was dropped without `done()`, so commits stop there: \
         call `done()` on each finished record; rewind or restart to get this one again"
    )]
    NotDone { topic: Arc<str>, partition: u32, offset: Offset },
    /// Acking a job had no effect, because its lease had ended.
    #[error(
        "the lease on offset {offset} in partition {partition} of topic {topic:?} has ended: {cause}"
    )]
    LeaseEnded { topic: Arc<str>, partition: u32, offset: Offset, cause: LeaseEnd },
    /// A worker requested specific settings, but its queue already exists with different ones. The text lists the
    /// differences.
    #[error(
        "the queue exists with other settings ({0}): change the queue with `corelog queue alter`, \
         or the worker's config"
    )]
    QueueSettingsDiffer(Box<str>),
    /// The topic was deleted and recreated while it was read, so the position belongs to the old topic. Seek to
    /// continue. A [conditional record](crate::Record::expect_offset) gets this error too, for its expected offset.
    #[error(
        "topic {0:?} was deleted and recreated: its old offsets are invalid, so seek, or expect an offset of the new topic"
    )]
    TopicRecreated(Arc<str>),
    /// The deadline passed. If `sent` is true, the request had been sent, so it may still be executed.
    #[error("the deadline passed {}", match sent {
        true => "without an answer; the outcome is unknown",
        false => "before the request was executed; it has no effect",
    })]
    DeadlineExceeded { sent: bool },
    /// The connection was lost after the request had been sent and before its reply arrived.
    #[error("the connection was lost before the answer; the outcome is unknown")]
    ConnectionLost,
    /// A batch was resent after its reply was lost, and the broker no longer knows whether it stored the batch. The
    /// text comes from the broker, and names the limit that applied.
    #[error(
        "the answer was lost, and the broker has forgotten the producer; the outcome is unknown: {0}"
    )]
    ProducerForgotten(Box<str>),
    /// No broker could be reached within the deadline. A consumer keeps trying, and resumes automatically.
    #[error("{0}")]
    Unreachable(Unreachable),
    /// The deadline passed, and none of the responding brokers was in contact with a majority of the cluster. If `sent`
    /// is true, the record or change had already been sent, so it may still take effect. `tried` lists the brokers that
    /// did not respond.
    #[error("{}", quorum_lost(*.sent, .tried))]
    QuorumLost { sent: bool, tried: Unreachable },
    /// TLS failed before any broker had accepted the client: one side does not accept the other's certificate, or the
    /// address does not speak TLS. The client sends no credentials or records to a broker that fails verification.
    #[error("TLS with {address} failed: {cause}")]
    Tls { address: SocketAddr, cause: Box<str> },
    /// The client has abandoned its login, because it has no usable token, or because the broker has not proved that it
    /// knows the user.
    #[error("cannot log in at {address}: {cause}")]
    Login { address: SocketAddr, cause: Box<str> },
    /// The broker replied with an error. The codes `AuthFailed` and `AuthRequired` mean that it refused the login.
    #[error("the broker refused: {}: {}", .0.code, .0.message)]
    Refused(Refusal),
    /// A precondition of the operation is not met. Nothing was changed.
    #[error("{0}")]
    FailedPrecondition(FailedPrecondition),
    /// No sequence of operations achieves the goal. This call changed nothing, though earlier steps of the plan may
    /// have been executed.
    #[error("{0}")]
    NoPlan(NoPlan),
    /// The operation has begun but did not finish in time. `lanes` lists the unfinished lanes. The operation may still
    /// finish.
    #[error("the operation has begun, but did not finish in time{}", unfinished_lanes(.lanes))]
    Unfinished { lanes: Vec<LaneId> },
    /// The broker violated the protocol. The connection was closed.
    #[error("the broker violated the protocol: {0}")]
    Protocol(&'static str),
    /// The position is outside the partition's offset range.
    #[error("offset {offset} is out of range: the partition has {log_start}..{committed_end}")]
    OffsetOutOfRange {
        /// The requested offset.
        offset: Offset,
        /// Log start offset: the oldest offset that is retained.
        log_start: Offset,
        /// High watermark: the offset after the last committed record.
        committed_end: Offset,
    },
    /// Retention or a trim deleted these offsets (end exclusive) before the group read them. The member resumes
    /// automatically.
    #[error("offsets {first} to {} were deleted before the group read them; reading continues \
        after them", .end.0.saturating_sub(1))]
    RecordsLost { first: Offset, end: Offset },
    /// This range (end exclusive) is corrupt on the broker. Reads may continue at `end`.
    #[error("offsets {first}..{end} are corrupt on the broker")]
    RangeCorrupt { first: Offset, end: Offset },
    /// A fetched entry has a wrong checksum or an invalid structure.
    #[error("the entry at offset {expected} is corrupt: {reason}")]
    CorruptEntry { expected: Offset, reason: &'static str },
    /// A fetched batch has the right checksum, but cannot be decompressed, because its producer built it incorrectly.
    /// Reads may continue at `end`.
    #[error("the batch with offsets {first}..{end} cannot be decompressed: {fault}")]
    Unpack { first: Offset, end: Offset, fault: PackFault },
    /// A fetched entry repeats offsets that were read before. Holes in the offsets are not an error, because compaction
    /// leaves them.
    #[error("the fetched data repeats offsets: expected offset {expected}, found {found}")]
    NotDense { expected: Offset, found: Offset },
    /// A callback or a `tracing` subscriber tried to wait for its own client, but the client cannot make progress while
    /// that thread is blocked. Records and requests in flight are not canceled, so their outcome is unknown.
    #[error("a callback or log subscriber cannot wait for its own client: wait on another thread")]
    WouldDeadlock,
    /// Records have failed, and the application has not received their results. Only `flush` and `close` return this.
    /// The error is not [definite](Self::is_definite), since the other records are stored.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    RecordsFailed(Vec<FailedRecords>),
    /// The client is closed. Consumers and workers also return this once a [shutdown](crate::Client::begin_shutdown) has
    /// begun.
    #[error("the client is closed")]
    Closed,
}

/// The records of one topic in [`Error::RecordsFailed`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "records for topic {topic:?} have failed ({not_stored} not stored, {unknown} with an unknown outcome): {cause}"
)]
#[non_exhaustive]
pub struct FailedRecords {
    /// Name of the topic.
    pub topic: Arc<str>,
    /// Number of records that are not stored, and never will be.
    pub not_stored: u64,
    /// Number of records that may be stored.
    pub unknown: u64,
    /// The error of the topic's latest failure.
    pub cause: Error,
}

/// An error returned by the broker.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Refusal {
    /// Kind of the error.
    pub code: ErrorCode,
    /// Backoff that the broker suggests before a retry, or 0 if there is none.
    pub retry_after_ms: u32,
    /// The broker's human-readable explanation. Its wording may change.
    pub message: Box<str>,
    /// The permission that the call lacks, if known. Set only if the code is `AccessDenied`.
    pub denial: Option<Box<Denial>>,
}

impl Refusal {
    /// Creates a refusal without a retry hint or a message.
    #[must_use]
    pub fn new(code: ErrorCode) -> Self {
        Self { code, retry_after_ms: 0, message: Box::from(""), denial: None }
    }

    /// `retry_after_ms` in nanoseconds.
    pub(crate) fn hint_nanos(&self) -> u64 {
        u64::from(self.retry_after_ms) * 1_000_000
    }
}

impl Error {
    /// The code with which a broker has refused the request. `None` for all other errors.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Refused(refusal) => Some(refusal.code),
            Self::OutcomeUnknown(pending) => pending.cause().code(),
            _ => None,
        }
    }

    /// True if the request was not executed and will not be. False if it may have been, or may still be.
    #[must_use]
    pub fn is_definite(&self) -> bool {
        match self {
            Self::OutcomeUnknown(_)
            | Self::Indeterminate(_)
            | Self::ConnectionLost
            | Self::ProducerForgotten(_)
            | Self::Protocol(_)
            | Self::Unfinished { .. }
            | Self::RecordsFailed(_)
            | Self::WouldDeadlock => false,
            Self::DeadlineExceeded { sent } | Self::QuorumLost { sent, .. } => !sent,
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
            | Self::ProducerForgotten(_)
            | Self::Unreachable(_)
            | Self::QuorumLost { .. }
            | Self::Protocol(_) => true,
            Self::Refused(refusal) => refusal.code.may_retry(),
            Self::OutcomeUnknown(pending) => pending.cause().may_retry(),
            Self::FailedPrecondition(reason) => reason.is_temporary(),
            Self::NoPlan(why) => {
                matches!(why, NoPlan::ControllerUnreachable | NoPlan::LoadNotKnown { .. })
            }
            _ => false,
        }
    }

    /// Whether a retry may succeed later. Assumes that the client has built the request itself, and that the request is
    /// safe to retry.
    pub(crate) fn is_temporary(&self) -> bool {
        // Two refusals are temporary here. The client builds only valid requests, so a malformed request was damaged in
        // transit. And if the broker was removed, other brokers now lead its lanes.
        let passing = [ErrorCode::Malformed, ErrorCode::BrokerRemoved];
        let will_pass = matches!(self, Self::Refused(refusal) if passing.contains(&refusal.code));
        self.may_retry() || !self.is_definite() || will_pass
    }
}

/// Reports that records may have been lost. Used when no call is left that could return an error. Writes to stderr if
/// the application does not log errors.
pub(crate) fn report_at_drop(loss: impl std::fmt::Display) {
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!(%loss, "a client was dropped without `close`");
    } else {
        _ = writeln!(std::io::stderr(), "corelog: a client was dropped without `close`: {loss}");
    }
}

/// The text of [`Error::QuorumLost`].
fn quorum_lost(sent: bool, tried: &Unreachable) -> String {
    let outcome = if sent { "the outcome is unknown" } else { "nothing was changed" };
    let silent = if tried.attempts.is_empty() { String::new() } else { format!(" ({tried})") };
    format!(
        "the quorum is lost: no broker that answers has contact with a majority of the cluster{silent}; {outcome}"
    )
}

/// The end of the text of [`Error::Unfinished`].
fn unfinished_lanes(lanes: &[LaneId]) -> String {
    if lanes.is_empty() {
        return String::new();
    }
    let lanes: Vec<String> = lanes.iter().map(ToString::to_string).collect();
    format!("; unfinished lanes: {}", lanes.join(", "))
}
