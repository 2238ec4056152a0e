//! The state machine of an assignment.
//!
//! ```text
//! AwaitingMetadata ─► AwaitingLeader ─► ResolvingOffset ─► Idle
//!
//! Idle ─► Queued ─┬─► Fetching ─► Idle
//!                 └─► Starved ──► Idle
//! ```
//! Steps that are not needed are skipped, so an assignment that starts at an explicit offset goes straight to `Idle`. A
//! refused request leads to `BackingOff`, and an error leads to `Failed`. A seek restarts the state machine.
//!
//! An assignment is in at most one waiting list, and its state says in which. [`Consumers::enter`] keeps the lists and
//! the state in agreement.

use super::consumers::Consumers;
use crate::engine::cluster::context::{Context, Retry};
use crate::engine::connection::request_table::ControlRequest;
use crate::engine::step::time::Monotonic;
use crate::engine::{AssignmentId, Position};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum State {
    /// In its topic's `waiting` list, until the topic's metadata arrives.
    AwaitingMetadata(Position),
    /// The partition has no leader that could resolve the position. A metadata update ends the wait.
    AwaitingLeader(Position),
    /// An offset query is in the connection's `control_requests`, or in flight.
    ResolvingOffset { position: Position, connection: usize },
    /// The offset is known, but the assignment is paused, its buffer is full, or its partition has no leader.
    Idle,
    /// In the connection's `fetchable` list.
    Queued { connection: usize },
    /// In its consumer's `starved` list, until fetch budget is free.
    Starved,
    /// Part of a fetch in flight, or watched by the broker.
    Fetching,
    /// In the engine's `retries`, after a refusal. `position` is set if the refused request was an offset query, and
    /// `is_redirect` if the broker no longer leads the partition.
    BackingOff { until: Monotonic, position: Option<Position>, is_redirect: bool },
    /// Stopped by an error, which the application may not have taken yet.
    Failed,
}

impl State {
    /// The position whose offset still has to be found.
    pub(crate) fn unresolved(self) -> Option<Position> {
        match self {
            Self::AwaitingMetadata(position)
            | Self::AwaitingLeader(position)
            | Self::ResolvingOffset { position, .. } => Some(position),
            Self::BackingOff { position, .. } => position,
            Self::Idle | Self::Queued { .. } | Self::Starved | Self::Fetching | Self::Failed => {
                None
            }
        }
    }

    /// Whether the assignment's `next_offset` is valid and in use for reading.
    pub(crate) fn has_offset(self) -> bool {
        self != Self::Failed && self.unresolved().is_none()
    }

    pub(crate) fn is_redirected(self) -> bool {
        matches!(self, Self::BackingOff { is_redirect: true, .. })
    }
}

/// An assignment's state, and the generation that distinguishes current replies from stale ones.
#[derive(Debug)]
pub(crate) struct Progress {
    state: State,
    /// Each request carries the generation in which it was sent. Canceling a request increments the generation.
    generation: u64,
}

impl Progress {
    pub(crate) fn new() -> Self {
        Self { state: State::Idle, generation: 0 }
    }

    pub(crate) fn state(&self) -> State {
        self.state
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Called when the assignment's wait is over, because its offset has arrived or because the caller has removed the
    /// assignment from its list. Unlike [`Consumers::enter`], this method does not search the list.
    pub(crate) fn end_wait(&mut self) {
        self.state = State::Idle;
    }

    /// Called when an idle assignment becomes part of a fetch or a watch.
    pub(crate) fn begin_fetch(&mut self) {
        debug_assert_eq!(self.state, State::Idle);
        self.state = State::Fetching;
    }

    /// Called when a fetch or watch that was sent in this generation has ended.
    pub(crate) fn end_fetch(&mut self, generation: u64) {
        if self.state == State::Fetching && self.generation == generation {
            self.state = State::Idle;
        }
    }

    /// Makes the replies to all earlier requests stale. If an offset query was in flight, the caller must restart it.
    pub(crate) fn cancel_fetch(&mut self) {
        self.end_fetch(self.generation);
        self.generation += 1;
    }
}

impl Consumers {
    /// Moves an assignment to the state `next`. Removes the assignment from its current list or cancels its request,
    /// and then adds the assignment to the new state's list.
    pub(crate) fn enter(&mut self, cx: &mut Context, id: AssignmentId, next: State) {
        let Some(at) = self.assignments.get_mut(&id) else { return };
        let previous = std::mem::replace(&mut at.progress.state, next);
        if matches!(previous, State::ResolvingOffset { .. } | State::Fetching) {
            at.progress.generation += 1;
        }
        let (consumer, topic, generation) = (at.consumer, at.topic, at.progress.generation);
        let is_other = |other: &AssignmentId| *other != id;

        match (previous, topic) {
            (State::AwaitingMetadata(_), Some(topic)) => {
                self.readers.entry(topic).or_default().waiting.retain(is_other);
            }
            (State::ResolvingOffset { connection, .. }, _) => {
                let requests = &mut cx.connections[connection].control_requests;
                requests.retain(|request| !matches!(request, ControlRequest::ResolveOffset(own, _) if *own == id));
            }
            (State::Queued { connection }, _) => {
                cx.connections[connection].fetchable.retain(is_other)
            }
            (State::Starved, _) => self[consumer].starved.retain(is_other),
            (State::BackingOff { until, .. }, _) => {
                _ = cx.retries.remove(&(until, Retry::Assignment(id)))
            }
            _ => {}
        }

        match (next, topic) {
            (State::AwaitingMetadata(_), Some(topic)) => {
                self.readers.entry(topic).or_default().waiting.push(id)
            }
            (State::ResolvingOffset { connection, .. }, _) => {
                let query = ControlRequest::ResolveOffset(id, generation);
                cx.connections[connection].control_requests.push_back(query);
            }
            (State::Queued { connection }, _) => cx.connections[connection].fetchable.push_back(id),
            (State::Starved, _) => self[consumer].starved.push(id),
            (State::BackingOff { until, .. }, _) => {
                _ = cx.retries.insert((until, Retry::Assignment(id)))
            }
            _ => {}
        }
    }
}
