//! A batch of records on its way to the broker.

use std::sync::Arc;

use corelog_protocol::ids::{Offset, PartitionId};

use super::pool::Builder;
use super::record_deadlines::{RecordDeadlines, Timing};
use super::sequencer::{BatchSequence, EarlierSequences};
use crate::engine::step::time::{Monotonic, Wall};
use crate::{Durability, Error};

/// A batch of this size is large enough for a request of its own, so it does not wait for the replies to earlier
/// batches.
const GATHER_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct Batch<T> {
    /// Increases monotonically across all of the engine's batches.
    pub id: u64,
    pub kind: BatchKind,
    /// Tokens of the records that have no result yet. An expired record has no token, but may still be in the body.
    pub tokens: Vec<T>,
    pub record_count: u32,
    pub body: Body,
    /// Whether the batch accepts no more records, because it is full or was flushed, or the next record is of a
    /// different kind.
    pub is_closed: bool,
    /// Bytes counted in the memory budget.
    pub bytes: usize,
    pub linger_until: Monotonic,
    /// Time at which the batch stops waiting for the replies to earlier batches.
    pub gather_until: Monotonic,
    /// When the first record was accepted.
    pub accepted_at: Monotonic,
    /// The same time on the wall clock, which keeps running while the host is suspended.
    pub accepted_wall: Wall,
    /// The latest deadline of any record. Once all records have been reported as unknown, the time at which the client
    /// gives up resolving them.
    pub deadline: Monotonic,
    pub record_deadlines: RecordDeadlines,
    pub state: BatchState,
    /// Error of the last refused attempt.
    pub refusal: Option<Error>,
    /// The sequence that the broker uses to deduplicate the batch. It is set on the first send. It remains `None` at
    /// level `none`, because such batches are never resent.
    pub sequence: Option<BatchSequence>,
    pub earlier: EarlierSequences,
    /// Whether an earlier attempt may have been appended, because that attempt's reply was lost or inconclusive.
    pub outcome_unknown: bool,
    /// The partition that the first such attempt went to, or else that the batch was last meant for. The id changes if the topic is recreated.
    pub sent_to: PartitionId,
    /// Number of records that were reported with an unknown outcome, and are waiting for their resolution.
    pub unresolved_count: u32,
}

/// Properties that all records of a batch share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchKind {
    pub level: Durability,
    /// Whether the broker reports the time spent in each stage.
    pub stages: bool,
    /// Id of the first flush that waits for the records.
    pub flush: u64,
    /// The offset that the record must get. Such a record has a batch of its own.
    pub expected_offset: Option<Offset>,
}

#[derive(Debug)]
pub(crate) enum Body {
    Open(Box<Builder>),
    Built(Arc<Vec<u8>>),
}

/// State of a batch. In every state except `Waiting`, the batch is in `in_flight`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum BatchState {
    Waiting,
    /// The batch has been sent. `end` is where the batch ends in the connection's outgoing byte stream.
    Sent {
        end: u64,
    },
    /// The batch was refused, and will be resent after a backoff, given in ns.
    Refused {
        error: Error,
        retry_nanos: u64,
    },
}

impl<T> Batch<T> {
    pub(crate) fn is_open(&self) -> bool {
        !self.is_closed
    }

    /// Accounts for a record that was just added to the body.
    pub(crate) fn add_record(&mut self, token: T, timing: Timing) {
        if timing.has_own_deadline || !self.record_deadlines.is_empty() {
            self.add_deadline(timing);
        }
        self.tokens.push(token);
        self.record_count += 1;
    }

    fn add_deadline(&mut self, timing: Timing) {
        // Until now, all records have shared the batch's deadline.
        if self.record_deadlines.is_empty() {
            for position in 0..self.record_count {
                self.record_deadlines.push(position, self.deadline);
            }
        }
        self.record_deadlines.push(self.record_count, timing.deadline);
        self.deadline = self.deadline.max(timing.deadline);

        // Send immediately if lingering would use up more than half of the time until the record's deadline.
        let half_time = timing.accepted_at.after(timing.deadline.since(timing.accepted_at) / 2);
        if self.linger_until.max(self.gather_until) > half_time {
            self.linger_until = timing.accepted_at;
            self.gather_until = timing.accepted_at;
        }
    }

    /// The earliest deadline among the records that have no result yet.
    pub(crate) fn next_deadline(&self) -> Monotonic {
        self.record_deadlines.earliest().unwrap_or(self.deadline)
    }

    /// Whether the body contains records that have already been reported as failed.
    pub(crate) fn has_expired_records(&self) -> bool {
        self.tokens.len() < self.record_count as usize
    }

    /// Whether the next attempt must be a fence request, because the records must not be sent again.
    pub(crate) fn needs_fence(&self) -> bool {
        self.unresolved_count > 0 && self.outcome_unknown
    }

    /// Whether the next attempt may end in a fence.
    pub(crate) fn may_be_fenced(&self) -> bool {
        self.needs_fence() || self.kind.expected_offset.is_some()
    }

    /// Positions of the records that have no result yet and a deadline up to `time`.
    pub(crate) fn positions_due_by(&self, time: Monotonic) -> Vec<u32> {
        match self.record_deadlines.is_empty() {
            true => (0..).take(self.tokens.len()).collect(),
            false => self.record_deadlines.due_by(time).collect(),
        }
    }

    /// Moves the tokens of the records with a deadline up to `time` to `expired`. There must be such a record.
    pub(crate) fn expire(&mut self, time: Monotonic, expired: &mut Vec<T>) {
        match self.record_deadlines.is_empty() {
            true => std::mem::swap(&mut self.tokens, expired),
            false => self.record_deadlines.expire(time, &mut self.tokens, expired),
        }
    }

    /// Stops accepting records.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
    }

    /// `is_behind` is true if an earlier batch of the partition is still awaiting its reply.
    pub(crate) fn is_due(&self, now: Monotonic, is_behind: bool) -> bool {
        let gathers = is_behind
            && now < self.gather_until
            && self.has_room(0)
            && self.bytes < GATHER_BYTES_MAX;
        !self.is_open() || self.linger_until <= now && !gathers
    }

    /// Whether the batch is open and a record of at most `bytes` fits.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        match &self.body {
            Body::Open(builder) => self.is_open() && builder.has_room(bytes),
            Body::Built(_) => false,
        }
    }

    pub(crate) fn is_refused(&self) -> bool {
        matches!(self.state, BatchState::Refused { .. })
    }
}
