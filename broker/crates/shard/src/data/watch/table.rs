//! This shard's watched partitions, each with its watchers.
//!
//! A partition is marked as touched when records are committed, when the replica's role ends, or when the partition is
//! deleted. A touched partition is checked in the same step. In addition, a periodic sweep checks all watched
//! partitions, so no kind of change can be missed. The cost of a sweep does not depend on the number of watchers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use corelog_base::account::Use;
use corelog_base::io::connection::Conn;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_lanes::lane::ReadRole;
use corelog_protocol::ids::{Offset, PartitionId, ShardId};
use corelog_protocol::message::{Watch, WatchedPartition};
use corelog_step::loan::Loan;
use corelog_step::{Cx, LaneIndex};

/// Interval between sweeps. It equals the typical wait of a long poll, so a sweep notices a change no later than a long
/// poll would have.
const SWEEP_INTERVAL: Nanos = Nanos::from_millis(500);

/// Estimated heap bytes, assuming half-empty map nodes. The first constant is for one watch, which is stored in both
/// maps. The second is for a partition or a watcher, including its first node.
const WATCH_BYTES: usize = 40;
const KEY_BYTES: usize = 288;

/// A connection, on any shard of this broker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Watcher {
    pub shard: ShardId,
    pub conn: Conn,
}

/// The state that determines the reply when a client fetches from the end of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ReadState {
    pub lane: LaneIndex,
    pub role: ReadRole,
    pub log_start: Offset,
    pub stable_end: Offset,
    pub high_watermark: Offset,
}

impl ReadState {
    /// Whether a fetch at this offset would get neither records nor an error.
    pub fn is_at_end(&self, watch: &Watch, offset: Offset) -> bool {
        let end = if watch.read_committed { self.stable_end } else { self.high_watermark };
        match self.role {
            ReadRole::Leader => (end..=self.high_watermark).contains(&offset),
            // The offset may be beyond this follower's end, because the client may have read further from the leader.
            ReadRole::Follower => watch.any_replica && offset >= end,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Table {
    by_partition: BTreeMap<PartitionId, Watched>,
    by_watcher: BTreeMap<Watcher, Watching>,
    watch_count: usize,
    held_bytes: usize,
    /// Time of the next sweep. `None` while no partition is watched.
    sweep_at: Option<Monotonic>,
    /// The last partition that the current sweep has checked.
    swept: Option<PartitionId>,
}

#[derive(Debug)]
struct Watched {
    /// The partition's state when its oldest watch began.
    state: ReadState,
    watchers: BTreeSet<Watcher>,
}

/// The watches of one watcher.
#[derive(Debug)]
struct Watching {
    partitions: BTreeSet<PartitionId>,
    loan: Loan,
}

impl Watching {
    fn recount(&mut self) {
        self.loan.set(KEY_BYTES + self.partitions.len() * WATCH_BYTES);
    }
}

impl Table {
    /// Whether one watcher may add these partitions.
    pub fn has_room(&self, cx: &Cx<'_>, loan: &Loan, added: &[WatchedPartition]) -> bool {
        let new = added.iter().filter(|added| !self.by_partition.contains_key(&added.partition));
        let bytes = added.len() * WATCH_BYTES + (new.count() + 1) * KEY_BYTES;
        bytes <= cx.room_for_watches(loan)
    }

    pub fn insert(
        &mut self,
        cx: &mut Cx<'_>,
        watcher: Watcher,
        loan: &Loan,
        partition: PartitionId,
        state: ReadState,
    ) {
        let first = || Watched { state, watchers: BTreeSet::new() };
        if self.by_partition.entry(partition).or_insert_with(first).watchers.insert(watcher) {
            let new =
                || Watching { partitions: BTreeSet::new(), loan: loan.sibling(Use::Sessions) };
            let watching = self.by_watcher.entry(watcher).or_insert_with(new);
            watching.partitions.insert(partition);
            watching.recount();
            self.watch_count += 1;
            self.recount(cx);
        }
        self.sweep_at.get_or_insert(cx.now.monotonic + SWEEP_INTERVAL);
    }

    pub fn state_of(&self, partition: PartitionId) -> Option<ReadState> {
        self.by_partition.get(&partition).map(|watched| watched.state)
    }

    #[inline]
    pub fn next_sweep(&self) -> Monotonic {
        self.sweep_at.unwrap_or(Monotonic::NEVER)
    }

    /// Returns the next partition to check, if a sweep is due.
    pub fn advance_sweep(&mut self, now: Monotonic) -> Option<PartitionId> {
        if now < self.next_sweep() {
            return None;
        }
        let start = self.swept.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.by_partition.range((start, Bound::Unbounded)).next();
        self.swept = next.map(|(partition, _)| *partition);
        if self.swept.is_none() {
            self.sweep_at = (!self.by_partition.is_empty()).then(|| now + SWEEP_INTERVAL);
        }
        self.swept
    }

    /// Removes the watches on a partition, and returns their watchers.
    pub fn remove_partition(
        &mut self,
        cx: &mut Cx<'_>,
        partition: PartitionId,
    ) -> BTreeSet<Watcher> {
        let Some(watched) = self.by_partition.remove(&partition) else { return BTreeSet::new() };
        for watcher in &watched.watchers {
            let watching = self.by_watcher.get_mut(watcher).expect("both maps have each watch");
            watching.partitions.remove(&partition);
            watching.recount();
        }
        self.watch_count -= watched.watchers.len();
        self.recount(cx);
        watched.watchers
    }

    /// Removes a watcher's watches. Returns the partitions that are no longer watched at all.
    pub fn remove_watcher(&mut self, cx: &mut Cx<'_>, watcher: Watcher) -> Vec<PartitionId> {
        let mut unwatched = Vec::new();
        let Some(watching) = self.by_watcher.remove(&watcher) else { return unwatched };
        for partition in watching.partitions {
            let watched = self.by_partition.get_mut(&partition).expect("both maps have each watch");
            watched.watchers.remove(&watcher);
            self.watch_count -= 1;
            if watched.watchers.is_empty() {
                self.by_partition.remove(&partition);
                unwatched.push(partition);
            }
        }
        self.recount(cx);
        unwatched
    }

    fn recount(&mut self, cx: &mut Cx<'_>) {
        let key_count = self.by_partition.len() + self.by_watcher.len();
        cx.release(self.held_bytes);
        self.held_bytes = self.watch_count * WATCH_BYTES + key_count * KEY_BYTES;
        cx.hold(self.held_bytes);
    }
}
