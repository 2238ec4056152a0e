//! Tracks when a shard wants to run next: at its next turn, or at a deadline.

use std::time::Instant;

use corelog_base::io::time::{Monotonic, Now};

use super::clock::Clock;

/// The requested turn and the requested deadline of one shard.
#[derive(Debug)]
pub struct Schedule {
    clock: Clock,
    is_turn_requested: bool,
    deadline: Option<Instant>,
}

impl Schedule {
    pub fn new() -> Self {
        Self { clock: Clock::new(), is_turn_requested: false, deadline: None }
    }

    pub fn now(&mut self) -> Now {
        self.clock.now()
    }

    pub fn request_turn(&mut self) {
        self.is_turn_requested = true;
    }

    pub fn is_turn_requested(&self) -> bool {
        self.is_turn_requested
    }

    /// Returns true if the shard has requested a turn, and clears the request.
    pub fn take_turn(&mut self) -> bool {
        std::mem::take(&mut self.is_turn_requested)
    }

    /// Replaces the shard's deadline.
    pub fn set_deadline(&mut self, at: Monotonic) {
        self.deadline = self.clock.instant_of(at);
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Returns true if the shard's deadline has passed, and in that case clears the deadline.
    pub fn take_due_deadline(&mut self) -> bool {
        self.deadline.take_if(|deadline| *deadline <= Instant::now()).is_some()
    }
}
