//! Keeps asking a quorum whether this broker's view of the metadata is current.
//!
//! A request about topics waits for a round that begins after its arrival. Without requests a round begins twice a
//! second, so that the broker notices by itself when it is out of date. `read_index.rs` of the Raft node explains a round.

use corelog_base::limits::GROUP_TICK_MS;
use corelog_controller::raft::{RaftNode, ReadProgress};

/// Ticks between two rounds that no request has asked for.
const PAUSE_TICKS: u64 = 500 / GROUP_TICK_MS;
/// After a round has been open for so many ticks, requests are refused at once. An election takes less.
const OVERDUE_TICKS: u64 = 1_000 / GROUP_TICK_MS;
/// After so many ticks the health reports the broker as out of date.
const OUT_OF_DATE_TICKS: u64 = 3_000 / GROUP_TICK_MS;

/// The round that a request waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ViewTicket(u64);

#[derive(Debug)]
pub(crate) struct ViewCheck {
    /// Makes the numbers on the wire differ from those of this broker's earlier processes.
    salt: u64,
    /// Last round that is complete. The open round has the next number.
    completed: u64,
    /// Last round that a request waits for.
    wanted: u64,
    state: RoundState,
    /// Ticks since the open round began, or since the last one was complete.
    ticks: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RoundState {
    Paused,
    /// The round is open, and its messages have to be sent, for the first time or again.
    Unsent,
    Sent,
}

impl ViewCheck {
    /// `life`: a random number per process.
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

    /// Has the open round sent again: its messages may be lost, or the leader has changed.
    pub(super) fn repeat(&mut self) {
        if self.state == RoundState::Sent {
            self.state = RoundState::Unsent;
        }
    }

    /// Takes the next step. True if the node may have messages to send, and another step may be possible.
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

    /// Whether the state has everything that was committed when the ticket was issued.
    pub fn is_confirmed(&self, ticket: ViewTicket) -> bool {
        ticket.0 <= self.completed
    }

    /// Whether a request would probably wait in vain.
    pub fn is_overdue(&self) -> bool {
        self.state != RoundState::Paused && self.ticks >= OVERDUE_TICKS
    }

    /// Whether the view has been unconfirmed for so long that clients should avoid this broker.
    pub fn is_out_of_date(&self) -> bool {
        self.state != RoundState::Paused && self.ticks >= OUT_OF_DATE_TICKS
    }
}
