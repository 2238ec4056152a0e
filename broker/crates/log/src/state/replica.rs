//! This replica's role in its lane, and which of its entries are committed. The `replica` crate decides both; this
//! module only records them.
//!
//! In a single-replica lane, the replica is the leader from its epoch start on, and all its durable entries are
//! committed.

use std::collections::VecDeque;

use corelog_base::invariant;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{Epoch, Lsn, Offset, PartitionId, Position};

use super::partitions::Partitions;
use super::tail::Tail;
use crate::step::LogConfig;

/// A count of new bytes that is large enough to satisfy every waiting fetch.
pub const WAKES_ALL: u32 = u32::MAX;

/// A batch that is not committed yet. When it commits, the high watermark of the partition at index `at` advances to
/// `next`. `bytes` is the batch's size.
#[derive(Clone, Copy, Debug)]
pub struct Uncommitted {
    pub lsn: Lsn,
    pub at: u32,
    pub next: Offset,
    pub bytes: u32,
}

#[derive(Debug, Default)]
pub struct ReplicaState {
    /// Whether this log created the current epoch's start entry, rather than copying the entry from a leader. In a
    /// replicated lane, this means that the replica is the leader and accepts appends.
    is_leading: bool,
    /// Whether the leader's log must not grow at the moment, for example during a leadership transfer.
    are_own_appends_held: bool,
    /// Whether a follower's disk is full. If so, the leader evicts records from the local disks early.
    is_follower_full: bool,
    /// Highest epoch in which this log may hold entries. Entries from a later epoch are rejected.
    accepted: Epoch,
    /// Set if this replica has lost entries that it may have acknowledged. Those entries are all below this position.
    /// Every new segment header records the position until the leader has replaced the lost entries.
    unreplaced: Option<Position>,
    /// Every entry below this LSN is durable on a quorum. May be above this log's durable end.
    committed: Lsn,
    /// End of the log when recovery finished. Entries below it are not necessarily committed, so they may still be
    /// truncated.
    recovered_end: Lsn,
    /// LSN of a committed lane checkpoint that this follower knows about but could not copy, because its disk was full.
    adopted_end: Lsn,
    /// High watermarks that take effect when their entry is committed, in LSN order.
    uncommitted: VecDeque<Uncommitted>,
    /// Partitions with newly committed entries, and the size of those entries in bytes. Used to wake consumers that are
    /// waiting on this follower. `None` until a consumer has waited.
    newly_committed: Option<Vec<(PartitionId, u32)>>,
}

impl ReplicaState {
    /// Sets the accepted epoch and the upper bound of the lost entries. The next segment header records both.
    pub fn set_accepted(&mut self, accepted: Epoch, unreplaced: Option<Position>) {
        self.accepted = accepted;
        self.unreplaced = unreplaced;
    }

    /// Called when a replicated log has recovered its entries up to `end`.
    pub fn on_recovered(&mut self, partitions: &mut Partitions, end: Lsn) {
        self.recovered_end = end;

        // The disk does not record which entries were committed, so all records stay hidden until the last entry is
        // committed (I3).
        let lsn = Lsn(end.0.saturating_sub(1));
        for (at, partition) in (0..).zip(&mut partitions.list) {
            let next = partition.next_offset;
            partition.high_watermark = partition.log_start.max(partition.local_start);
            if next > partition.log_start {
                self.uncommitted.push_back(Uncommitted { lsn, at, next, bytes: WAKES_ALL });
            }
        }
    }

    pub fn accepted(&self) -> Epoch {
        self.accepted
    }

    pub fn unreplaced(&self) -> Option<Position> {
        self.unreplaced
    }

    /// Raises the accepted epoch, which ends any leadership in an older epoch.
    pub fn accept(&mut self, epoch: Epoch) {
        if epoch > self.accepted {
            self.accepted = epoch;
            self.step_down();
        }
    }

    pub fn become_leader(&mut self) {
        self.is_leading = true;
    }

    pub fn step_down(&mut self) {
        self.is_leading = false;
    }

    pub fn is_leading(&self) -> bool {
        self.is_leading
    }

    pub fn hold_own_appends(&mut self, are_held: bool) {
        self.are_own_appends_held = are_held;
    }

    /// Whether the log may append entries on its own initiative. Those entries are log starts and lane checkpoints.
    pub fn may_decide(&self) -> bool {
        self.is_leading && !self.are_own_appends_held
    }

    pub fn set_follower_full(&mut self, is_full: bool) {
        self.is_follower_full = is_full;
    }

    pub fn is_follower_full(&self) -> bool {
        self.is_follower_full
    }

    pub fn on_batch_appended(&mut self, batch: Uncommitted) {
        invariant!(self.uncommitted.back().is_none_or(|last| last.lsn <= batch.lsn));
        self.uncommitted.push_back(batch);
    }

    pub fn uncommitted_count(&self) -> usize {
        self.uncommitted.len()
    }

    /// Clears `unreplaced` once the log is durable up to that position, because the lost entries have then been
    /// replaced.
    pub fn on_durable(&mut self, durable_end: Lsn) {
        self.unreplaced.take_if(|bound| bound.end <= durable_end);
    }

    pub fn on_committed(&mut self, end: Lsn) {
        self.committed = self.committed.max(end);
    }

    /// Returns the commit index. Every entry below this LSN is durable on a quorum, and readable on this replica. The
    /// quorum need not include this replica, which then serves the newest entries from memory.
    pub fn commit_index(&self, config: &LogConfig, tail: &Tail) -> Lsn {
        if !config.replicated {
            return tail.durable_end;
        }
        if is_planted(Bug::UncommittedServed) {
            return self.committed.min(tail.next_lsn).max(tail.durable_end);
        }
        self.committed.min(tail.next_lsn)
    }

    /// The end of the committed entries that are also durable on this replica. Only these entries may cause local data to
    /// be deleted, because otherwise a crash could keep the deletion and lose the entry that explains it.
    pub fn durable_commit_index(&self, config: &LogConfig, tail: &Tail) -> Lsn {
        self.commit_index(config, tail).min(tail.durable_end)
    }

    /// Like [`Self::durable_commit_index`], but returns `None` until all recovered entries are committed. Recovery applies
    /// every log start entry that it finds, including uncommitted ones that may yet be truncated, so the cleaner must
    /// not delete anything before then.
    pub fn certain_end(&self, config: &LogConfig, tail: &Tail) -> Option<Lsn> {
        Some(self.durable_commit_index(config, tail)).filter(|end| *end >= self.recovered_end)
    }

    /// Whether the decisions in the latest lane checkpoint are final.
    pub fn is_checkpoint_committed(&self, config: &LogConfig, tail: &Tail) -> bool {
        self.certain_end(config, tail)
            .is_some_and(|end| end >= Lsn(tail.housekeeping.checkpoint_end))
    }

    /// The cleaner may replace entries below this LSN with gaps. Returns 0 while the latest lane checkpoint is not
    /// committed.
    pub fn cleanable_end(&self, config: &LogConfig, tail: &Tail) -> Lsn {
        if !self.is_checkpoint_committed(config, tail) {
            return Lsn(0);
        }
        // A follower with a full disk may have learned of a later committed checkpoint that it had no space to copy.
        tail.housekeeping.cleanable_end().max(self.adopted_end)
    }

    pub fn adopt_cleanable_end(&mut self, end: Lsn) {
        self.adopted_end = self.adopted_end.max(end);
    }

    /// Makes the batches below `end` visible to consumers.
    pub fn advance_high_watermarks(&mut self, partitions: &mut Partitions, end: Lsn) {
        while let Some(batch) = self.uncommitted.pop_front_if(|batch| batch.lsn < end) {
            let partition = &mut partitions.list[batch.at as usize];
            partition.high_watermark = partition.high_watermark.max(batch.next);
            self.note_newly_committed(partition.id, batch.bytes);
        }
    }

    pub fn watch_commits(&mut self) {
        self.newly_committed.get_or_insert_default();
    }

    pub(super) fn note_newly_committed(&mut self, partition: PartitionId, bytes: u32) {
        // Only a follower keeps this list. A leader wakes its consumers when it acknowledges
        // appends.
        let Some(list) = self.newly_committed.as_mut().filter(|_| !self.is_leading) else {
            return;
        };
        match list.last_mut().filter(|(last, _)| *last == partition) {
            Some((_, sum)) => *sum = sum.saturating_add(bytes),
            None => list.push((partition, bytes)),
        }
    }

    pub fn take_newly_committed(&mut self) -> Vec<(PartitionId, u32)> {
        self.newly_committed.as_mut().map(std::mem::take).unwrap_or_default()
    }
}
