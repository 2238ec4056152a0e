//! The shard's controls of retention, compaction and the cleaner. The work itself begins in `tick`.
//!
//! To *thin* a partition is to remove records from its middle: old values of keys, finished jobs,
//! or aborted records. A *round* is one such compaction, which the leader begins for all replicas.
//! A *tick* is a look for background work, normally once a second.

use corelog_base::io::time::{Monotonic, Now, Wall};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use crate::Log;
use crate::clean::erase::ErasureState;
use crate::state::clock::LaneClock;
use crate::state::starts;
use crate::step::{Io, Thinning};

impl Log {
    /// Thins a partition from now on, or no longer.
    pub fn set_thinning(&mut self, partition: PartitionId, policy: Option<Thinning>) {
        self.compactor.set_policy(partition, policy);
    }

    /// The leader has listed so many further records of a partition as removed jobs. A round begins when that repays its scan.
    pub fn on_jobs_removed(&mut self, partition: PartitionId, records: u64) {
        self.compactor.on_jobs_removed(partition, records);
    }

    /// Moves a partition's log start to `offset`, at most to the high watermark.
    /// [`crate::LogEvent::LogStartMoved`] follows when that is committed. The request is forgotten
    /// if this replica stops leading.
    pub fn delete_before(&mut self, partition: PartitionId, offset: Offset) {
        if self.replica.is_leading() && self.partitions.get(partition).is_some() {
            self.delete_before_at_next_tick(partition, offset);
            self.ticks.tick_at_once();
        }
    }

    /// Like [`Self::delete_before`], for frequent calls: one entry serves all those of a tick.
    pub fn delete_before_at_next_tick(&mut self, partition: PartitionId, offset: Offset) {
        if let Some(partition) =
            self.partitions.get(partition).filter(|_| self.replica.is_leading())
        {
            self.retention.request(partition, offset);
        }
    }

    /// The log starts of a leader that serves, for [`Self::adopt_log_starts`]. With a bucket, its local starts follow.
    pub fn committed_log_starts(&self) -> Vec<u8> {
        starts::encode_committed(&self.partitions, self.tail.upkeep.tier.is_some())
    }

    /// Applies a leader's committed log starts and [`Self::cleanable_end`] ahead of their entries. A restart may forget
    /// them. That is safe: this replica neither leads nor serves until it has those entries.
    pub fn adopt_log_starts(&mut self, body: &[u8], cleanable_end: Lsn) {
        self.replica.adopt_cleanable_end(cleanable_end);
        starts::adopt_committed(&mut self.partitions, body);
    }

    /// A follower keeps its leader's time, so that it notices a different clock of its own when it takes over.
    /// `appended_at`: when the leader appended the last entry, if that is known.
    pub fn follow_leader_clock(&mut self, appended_at: Option<Now>) {
        // The lane's clock pairs the last entry's append time, which the leader chose, with this
        // broker's monotonic time of that append.
        let wall = Wall(self.tail.append_time);
        self.tail.clock =
            appended_at.map(|now| LaneClock::at(Now { wall, ..now })).unwrap_or_default();
    }

    /// See [`crate::LogConfig::is_clock_confirmed`].
    pub fn set_clock_confirmed(&mut self, is_confirmed: bool) {
        self.common.config.is_clock_confirmed = is_confirmed;
    }

    /// Pauses or resumes rewrites and compaction on this replica. Log starts still move.
    pub fn pause_cleaning(&mut self, is_paused: bool) {
        self.cleaner.set_paused(is_paused);
        if is_paused {
            self.compactor.cancel_scan(&mut self.reads);
        }
    }

    /// Keeps a leader from appending log starts and lane checkpoints, or allows it again.
    pub fn hold_own_appends(&mut self, are_held: bool) {
        self.replica.hold_own_appends(are_held);
    }

    /// Entries below this LSN may become gaps. 0 while the latest lane checkpoint is not committed.
    pub fn cleanable_end(&self) -> Lsn {
        self.replica.cleanable_end(&self.common.config, &self.tail)
    }

    pub fn has_compaction(&self) -> bool {
        self.compactor.has_partitions() || !self.tail.upkeep.compactions.is_empty()
    }

    /// The round of compaction up to which deleted values have left this disk. A round is named by the end LSN of its
    /// lane checkpoint. `None`: no tombstone waits for the answer.
    pub fn purged_round(&self) -> Option<Lsn> {
        self.compactor.purged_round(&self.tail.upkeep)
    }

    /// Tells a leader the lowest [`Self::purged_round`] of its followers, learners included.
    pub fn set_purged_by_followers(&mut self, round: Lsn) {
        self.compactor.set_purged_by_followers(round);
    }

    /// The shard no longer needs to replay entries below this LSN: a durable checkpoint replaces them. Until the first
    /// call, retention keeps all entries that the shard replays.
    pub fn set_needed_from(&mut self, lsn: Lsn) {
        self.cleaner.set_needed_from(lsn);
    }

    /// Begins, goes on with, or ends (`None`) an erasure. The deleted partitions must be known to the log by then.
    pub fn set_erasure(&mut self, io: &mut Io<'_>, number: Option<u64>, bytes_per_second: u64) {
        let Self { cleaner, segments, common, tail, .. } = self;
        let Some(number) = number else { return cleaner.end_erasure() };

        if cleaner.erasure_number() == Some(number) {
            cleaner.set_erasure_rate(bytes_per_second);
        } else if self.lifecycle.is_recovered() && common.failure.is_none() {
            let now = io.now.monotonic;
            cleaner.begin_erasure(number, bytes_per_second, segments, tail.next_lsn, now);
            // Spare files still have the records of their former segments.
            segments.preparer.discard_spares(common, io, Monotonic::NEVER);
        }
    }

    /// `None` without an erasure, and if the log has failed.
    pub fn erasure_state(&self) -> Option<ErasureState> {
        self.cleaner.erasure_state(&self.common, &self.segments, &self.partitions, &self.tail)
    }
}
