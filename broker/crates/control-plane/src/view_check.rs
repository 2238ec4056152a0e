//! Continually confirms with a quorum that this broker's view of the metadata is current.
//!
//! A topic request waits for a round that starts after the request arrived. Even without requests, a round starts twice
//! a second, so that the broker notices on its own when it is out of date. The Raft node's `read_index.rs` explains how
//! a round works.

use corelog_base::limits::GROUP_TICK_MS;
use corelog_controller::raft::{RaftNode, ReadProgress};

/// Ticks between rounds when no request asks for one.
const PAUSE_TICKS: u64 = 500 / GROUP_TICK_MS;
/// Once a round has been open for this many ticks, requests are refused immediately. The limit is longer than an
/// election takes.
const OVERDUE_TICKS: u64 = 1_000 / GROUP_TICK_MS;
/// After this many ticks, the health check reports the broker as out of date.
const OUT_OF_DATE_TICKS: u64 = 3_000 / GROUP_TICK_MS;

/// The round that a request waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ViewTicket(u64);

#[derive(Debug)]
pub struct ViewCheck {
    /// Makes the round numbers on the wire differ from those that this broker's earlier processes used.
    salt: u64,
    /// The last completed round. The open round has the next number.
    completed: u64,
    /// The latest round that any request is waiting for.
    wanted: u64,
    state: RoundState,
    /// Ticks since the open round started, or since the last round completed.
    ticks: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RoundState {
    Paused,
    /// The round is open, and its messages need to be sent or resent.
    Unsent,
    Sent,
}

impl ViewCheck {
    /// Creates the check. `life` is a random number chosen once per process.
    pub fn new(life: u64) -> Self {
        Self {
            salt: life.rotate_left(32),
            completed: 0,
            wanted: 0,
            state: RoundState::Paused,
            ticks: 0,
        }
    }

    /// Returns the first round that begins after this call.
    pub(super) fn request(&mut self) -> ViewTicket {
        self.wanted = self.completed + 1 + u64::from(self.state != RoundState::Paused);
        ViewTicket(self.wanted)
    }

    pub(super) fn on_tick(&mut self) {
        self.ticks += 1;
        self.repeat();
    }

    /// Schedules the open round to be resent, because its messages may have been lost or the leader has changed.
    pub(super) fn repeat(&mut self) {
        if self.state == RoundState::Sent {
            self.state = RoundState::Unsent;
        }
    }

    /// Advances the check by one step. Returns true if the node may have messages to send, in which case another step
    /// may be possible.
    pub(super) fn advance(&mut self, node: &mut RaftNode) -> bool {
        match self.state {
            RoundState::Paused if self.wanted > self.completed || self.ticks >= PAUSE_TICKS => {
                (self.state, self.ticks) = (RoundState::Unsent, 0);
            }
            RoundState::Unsent => {
                node.ask_read_index(self.salt ^ (self.completed + 1));
                self.state = RoundState::Sent;
            }
            RoundState::Sent if node.read_progress() == ReadProgress::Current => {
                self.completed += 1;
                (self.state, self.ticks) = (RoundState::Paused, 0);
            }
            RoundState::Paused | RoundState::Sent => return false,
        }
        true
    }

    /// Whether the state includes everything that had been committed when the ticket was issued.
    pub fn is_confirmed(&self, ticket: ViewTicket) -> bool {
        ticket.0 <= self.completed
    }

    /// Whether a request would probably time out if it waited.
    pub fn is_overdue(&self) -> bool {
        self.state != RoundState::Paused && self.ticks >= OVERDUE_TICKS
    }

    /// Whether the view has been unconfirmed for so long that clients should avoid this broker.
    pub fn is_out_of_date(&self) -> bool {
        self.state != RoundState::Paused && self.ticks >= OUT_OF_DATE_TICKS
    }
}
