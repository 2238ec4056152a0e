//! A batch of records on its way to the broker.

use std::sync::Arc;

use super::pool::Builder;
use super::sequencer::{BatchSequence, EarlierSequences};
use crate::engine::step::time::Monotonic;
use crate::{Durability, Error};

/// A batch of this size is worth a request of its own, so it does not wait for the answers to earlier batches.
const GATHER_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct Batch<T> {
    /// Increases over all batches of the engine.
    pub id: u64,
    pub kind: BatchKind,
    pub tokens: Vec<T>,
    pub record_count: u32,
    pub body: Body,
    /// The batch takes no more records: it is full, was flushed, or the next record is of another kind.
    pub is_closed: bool,
    /// Bytes counted in the memory budget.
    pub bytes: usize,
    pub linger_until: Monotonic,
    /// End of the wait for the answers to earlier batches.
    pub gather_until: Monotonic,
    pub deadline: Monotonic,
    pub state: BatchState,
    /// Error of the last refused attempt.
    pub refusal: Option<Error>,
    /// Sequence by which the broker recognizes the batch. Set on the first send. None at level `none`, which is never
    /// sent again.
    pub sequence: Option<BatchSequence>,
    pub earlier: EarlierSequences,
    /// An earlier attempt may have been appended: the answer was lost, or left the outcome open.
    pub outcome_unknown: bool,
}

/// Properties that all records of a batch share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchKind {
    pub level: Durability,
    /// Whether the broker reports the time spent in each stage.
    pub stages: bool,
    /// Id of the first flush that waits for the records.
    pub flush: u64,
}

#[derive(Debug)]
pub(crate) enum Body {
    Open(Box<Builder>),
    Built(Arc<Vec<u8>>),
}

/// State of a batch. `Waiting` is the only state outside `in_flight`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum BatchState {
    Waiting,
    /// Sent; `end` is where the batch ends in the connection's outgoing byte stream.
    Sent {
        end: u64,
    },
    /// To be sent again, after a delay in ns.
    Refused {
        error: Error,
        retry_nanos: u64,
    },
    /// Reported as failed at the deadline. The answer is still outstanding.
    Expired,
}

impl<T> Batch<T> {
    pub(crate) fn is_open(&self) -> bool {
        !self.is_closed
    }

    /// Takes no more records.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
    }

    /// `is_behind`: an earlier batch of the partition is unanswered.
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
