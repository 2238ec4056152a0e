//! The leader's view of one follower: how much of the log the follower has, and whether to send it more entries.

use std::collections::VecDeque;

use corelog_base::invariant;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::lane_log::DiskState;
use corelog_base::limits::{
    FULL_FOLLOWER_RETRY_NS, LEADER_ANNOUNCE_RETRY_NS, REPLICATION_WINDOW_BYTES,
};
use corelog_protocol::ids::{BrokerId, Lsn};

use super::catch_up::CatchUp;

/// Progress of one follower.
///
/// ```text
/// entries  …  durable  …  received  …  sent  …  end of the log
///          fsynced   in its memory   in flight   not sent yet
/// ```
#[derive(Debug)]
pub struct Progress {
    pub broker: BrokerId,
    /// Whether the follower is a learner, which receives all entries but does not count towards a quorum.
    pub is_learner: bool,
    state: ProgressState,
    /// LSN of the next entry to send.
    pub sent: Lsn,
    /// The follower has every entry below this LSN in memory. May be behind `durable`.
    pub received: Lsn,
    /// The follower has fsynced every entry below this LSN.
    pub durable: Lsn,
    /// The compaction cycle that the follower reported in its last `Purged` message. A message counts only if it
    /// arrived after the follower confirmed its position.
    pub purged_cycle: Lsn,
    in_flight: InFlight,
    /// Bytes that may be sent to a learner until the next tick. The value is negative if the last entry exceeded the
    /// allowance. `None` means no limit.
    allowance: Option<i64>,
    /// Which batches the follower's disk has space for, according to its last message.
    pub disk: DiskState,
    /// Fields of the last `Append` message to the follower.
    pub last_append: LastAppend,
    /// Time of the follower's last message that counts as contact, see [`Leader::on_contact`](crate::Leader::on_contact).
    pub last_contact: Monotonic,
    /// When the leader last announced itself to this follower. Also set when a follower whose disk is full confirms its
    /// position. The next announcement is due one retry interval after this time, or immediately if this is `None`.
    announced_at: Option<Monotonic>,
    pub(crate) catch_up: CatchUp,
}

/// Determines whether the leader sends entries to a follower. The states are the same as in other Raft implementations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProgressState {
    /// The follower has not yet confirmed how far its log matches the leader's.
    Probing,
    /// The follower's log matches the leader's below `sent`. Entries are sent only in this state.
    Replicating,
    /// The follower needs entries that the leader no longer has, or that the leader cannot read. In the first case the
    /// leader reads a snapshot for the follower.
    NeedsSnapshot,
}

/// Fields of the last `Append` message to a follower. When they change, the leader sends another message, even if it
/// has no entries to send.
#[derive(Clone, Copy, Debug)]
pub struct LastAppend {
    pub committed: Lsn,
    /// Whether the follower may use its disk reserve for the next entries, because appending them will lead to disk
    /// space being freed.
    pub may_use_reserve: bool,
    pub sent_at: Monotonic,
}

/// Purpose of a disk read for a follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExpectedRead {
    Entries,
    Snapshot,
}

impl Progress {
    pub fn new(broker: BrokerId, is_learner: bool, now: Monotonic) -> Self {
        Self {
            broker,
            is_learner,
            state: ProgressState::Probing,
            sent: Lsn(0),
            received: Lsn(0),
            durable: Lsn(0),
            purged_cycle: Lsn(0),
            in_flight: InFlight::new(now),
            allowance: None,
            disk: DiskState::HasRoom,
            last_append: LastAppend { committed: Lsn(0), may_use_reserve: false, sent_at: now },
            last_contact: now,
            announced_at: None,
            catch_up: CatchUp::Behind,
        }
    }

    /// Called when the follower asks for entries from `next` on, which invalidates whatever was in flight. `next` may
    /// be lower than before, since a follower truncates its log at an entry that it can neither read nor repair.
    pub fn become_replicating(&mut self, next: Lsn, durable: Lsn, disk: DiskState, now: Monotonic) {
        self.state = ProgressState::Replicating;
        self.sent = next;
        self.received = next;
        self.durable = durable.min(next);
        self.purged_cycle = Lsn(0);
        self.in_flight.clear();
        self.disk = disk;
        self.last_contact = now;
        // A follower with a full disk is polled again later, because the message that reports free space may be lost.
        self.announced_at = disk.is_full().then_some(now);
    }

    /// Called when the link to the follower breaks, or the follower does not respond. No entries are sent until the
    /// follower has confirmed its position again.
    pub fn become_probing(&mut self) {
        self.state = ProgressState::Probing;
        self.in_flight.clear();
        self.last_append.may_use_reserve = false;
        self.announced_at = None;
        self.catch_up = CatchUp::Behind;
    }

    /// Called when the follower needs entries that this leader cannot send. No entries are sent until the follower has
    /// confirmed its position again.
    pub fn require_snapshot(&mut self) {
        self.state = ProgressState::NeedsSnapshot;
    }

    /// Whether the follower has yet to confirm how far its log matches the leader's.
    pub fn is_probing(&self) -> bool {
        self.state == ProgressState::Probing
    }

    /// Bytes of entries that may be sent to the follower now.
    pub fn sendable_bytes(&self) -> usize {
        let is_blocked_by_disk = self.disk.is_full() && !self.last_append.may_use_reserve;
        match self.state {
            ProgressState::Replicating if !is_blocked_by_disk => match self.allowance {
                None => self.in_flight.room(),
                Some(allowance) => {
                    self.in_flight.room().min(usize::try_from(allowance).unwrap_or(0))
                }
            },
            _ => 0,
        }
    }

    /// Limits the follower to this many more bytes. The unused allowance from the previous tick carries over, but older
    /// allowances do not.
    pub(crate) fn allow(&mut self, bytes: u64) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.allowance = Some(self.allowance.unwrap_or(0).min(bytes).saturating_add(bytes));
    }

    /// Called when a message with the entries below `end` was sent.
    pub fn on_sent(&mut self, end: Lsn, bytes: u32, now: Monotonic) {
        self.sent = end;
        if let Some(allowance) = &mut self.allowance {
            *allowance -= i64::from(bytes);
        }
        self.in_flight.push(end, bytes, now);
    }

    /// Called when the follower acknowledges entries.
    pub fn on_ack(&mut self, received: Lsn, durable: Lsn, disk: DiskState, now: Monotonic) {
        if received > self.received {
            self.received = received;
            self.in_flight.advanced_at = now;
        }
        self.in_flight.remove_below(received);
        self.durable = self.durable.max(durable);
        self.disk = disk;
    }

    /// True if entries are in flight, and `patience` has passed without any of them being acknowledged.
    pub fn is_stalled(&self, patience: Nanos, now: Monotonic) -> bool {
        !self.in_flight.is_empty() && self.in_flight.advanced_at + patience <= now
    }

    /// Returns whether the leader has to announce itself to this follower now, and if so, records the announcement.
    ///
    /// Announcements are repeated while the follower is being probed. They also serve to poll a follower whose disk was
    /// full at last contact. Polling is necessary only while no entries are in flight, because otherwise the
    /// acknowledgment reports the state of the disk.
    pub fn take_announcement(&mut self, now: Monotonic) -> bool {
        let retry = match self.state {
            ProgressState::Probing => Nanos(LEADER_ANNOUNCE_RETRY_NS),
            _ if self.disk.is_full() && self.in_flight.is_empty() => Nanos(FULL_FOLLOWER_RETRY_NS),
            _ => return false,
        };
        let is_due = self.announced_at.is_none_or(|at| at + retry <= now);
        if is_due {
            self.announced_at = Some(now);
        }
        is_due
    }

    /// Returns the purpose of a completed disk read for this follower. The read starts at `first`. Returns `None` if
    /// the follower no longer needs the read.
    pub fn expected_read(&self, first: Lsn) -> Option<ExpectedRead> {
        match self.state {
            ProgressState::Probing => None,
            _ if self.sent == first => Some(ExpectedRead::Entries),
            ProgressState::NeedsSnapshot if self.sent < first => Some(ExpectedRead::Snapshot),
            _ => None,
        }
    }

    /// Whether the follower was in contact at the last tick, and its lag was bounded.
    pub fn is_caught_up(&self) -> bool {
        self.catch_up.since().is_some()
    }
}

/// The entry-carrying messages that were sent to a follower and have not been acknowledged yet.
#[derive(Debug)]
struct InFlight {
    /// For each message, oldest first, the LSN after its last entry and the size of its entries.
    messages: VecDeque<(Lsn, u32)>,
    bytes: usize,
    /// Time of the last progress: an acknowledgment of something new, or the first message after a pause.
    advanced_at: Monotonic,
}

impl InFlight {
    fn new(now: Monotonic) -> Self {
        Self { messages: VecDeque::new(), bytes: 0, advanced_at: now }
    }

    fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Bytes that fit in the window in addition to those in flight.
    fn room(&self) -> usize {
        REPLICATION_WINDOW_BYTES.saturating_sub(self.bytes)
    }

    fn push(&mut self, end: Lsn, bytes: u32, now: Monotonic) {
        if self.is_empty() {
            self.advanced_at = now;
        }
        self.messages.push_back((end, bytes));
        self.bytes += bytes as usize;
    }

    fn remove_below(&mut self, received: Lsn) {
        while let Some((_, bytes)) = self.messages.pop_front_if(|(end, _)| *end <= received) {
            self.bytes -= bytes as usize;
        }
        invariant!(!self.is_empty() || self.bytes == 0, "an idle follower has its whole window");
    }

    fn clear(&mut self) {
        self.messages.clear();
        self.bytes = 0;
    }
}
