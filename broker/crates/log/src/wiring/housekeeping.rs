//! The shard's controls for retention, compaction and the cleaner. The work itself starts in `tick`.
//!
//! Compaction removes records from the middle of a partition: superseded values of keys, finished jobs, or aborted
//! records. The leader starts each compaction cycle for all replicas.

use corelog_base::io::time::{Monotonic, Now, Wall};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use crate::Log;
use crate::clean::erase::ErasureState;
use crate::state::starts;
use crate::step::{Io, Thinning};

impl Log {
    /// Sets which records the cleaner removes from the middle of a partition. `None` turns this off.
    pub fn set_thinning(&mut self, partition: PartitionId, policy: Option<Thinning>) {
        self.compactor.set_policy(partition, policy);
    }

    /// Called when the leader has listed this many additional records of a partition as removed jobs. A compaction
    /// cycle starts once enough jobs have been removed to justify the cost of a scan.
    pub fn on_jobs_removed(&mut self, partition: PartitionId, records: u64) {
        self.compactor.on_jobs_removed(partition, records);
    }

    /// Advances a partition's log start offset to `offset`, capped at the high watermark.
    /// [`crate::LogEvent::LogStartMoved`] follows when the new offset is committed. The request is dropped if this
    /// replica loses leadership.
    pub fn delete_before(&mut self, partition: PartitionId, offset: Offset) {
        if self.replica.is_leading() && self.partitions.get(partition).is_some() {
            self.delete_before_at_next_tick(partition, offset);
            self.ticks.tick_at_once();
        }
    }

    /// Like [`Self::delete_before`], but for frequent calls: all calls within a tick share one entry.
    pub fn delete_before_at_next_tick(&mut self, partition: PartitionId, offset: Offset) {
        if let Some(partition) =
            self.partitions.get(partition).filter(|_| self.replica.is_leading())
        {
            self.retention.request(partition, offset);
        }
    }

    /// The offset up to which a partition with queues is past its retention. The log does not delete those records by
    /// itself, because they may be unfinished jobs.
    pub fn aged_end(&self, partition: PartitionId) -> Option<Offset> {
        self.retention.aged_end(partition)
    }

    /// Makes the next search for old records report this partition again.
    pub fn forget_aged(&mut self, partition: PartitionId) {
        self.retention.forget_aged(partition);
    }

    /// Encodes this leader's committed log starts, for a follower's [`Self::adopt_log_starts`]. If the lane has a
    /// bucket, the local starts are included too. The leader must be serving.
    pub fn committed_log_starts(&self) -> Vec<u8> {
        starts::encode_committed(&self.partitions, self.tail.housekeeping.tier.is_some())
    }

    /// Applies the leader's committed log starts and [`Self::cleanable_end`] before this follower has copied the
    /// entries that contain them. The values may be lost in a restart. That is safe, because this replica neither leads
    /// nor serves reads until it has copied those entries.
    pub fn adopt_log_starts(&mut self, body: &[u8], cleanable_end: Lsn) {
        self.replica.adopt_cleanable_end(cleanable_end);
        starts::adopt_committed(&mut self.partitions, body);
    }

    /// Keeps a follower's lane clock in sync with the leader's. If the follower later becomes the leader, it can then
    /// detect that its own wall clock differs. `appended_at` is when the leader appended the last entry, if known.
    pub fn follow_leader_clock(&mut self, appended_at: Option<Now>) {
        // Anchor the lane's clock. The last entry's append time came from the leader's clock, and it corresponds to
        // this broker's monotonic time in `appended_at`.
        let wall = Wall(self.tail.append_time);
        self.tail.clock.set(appended_at.map(|now| Now { wall, ..now }));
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

    /// Sets whether this leader must refrain from appending log starts and lane checkpoints.
    pub fn hold_own_appends(&mut self, are_held: bool) {
        self.replica.hold_own_appends(are_held);
    }

    /// The cleaner may replace entries below this LSN with gaps. Returns 0 while the latest lane checkpoint is not
    /// committed.
    pub fn cleanable_end(&self) -> Lsn {
        self.replica.cleanable_end(&self.common.config, &self.tail)
    }

    pub fn has_compaction(&self) -> bool {
        self.compactor.has_partitions() || !self.tail.housekeeping.compactions.is_empty()
    }

    /// The compaction cycle up to which deleted values have been removed from this disk. A cycle is identified by the
    /// end LSN of its lane checkpoint. Returns `None` if no tombstone depends on the result.
    pub fn purged_cycle(&self) -> Option<Lsn> {
        self.compactor.purged_cycle(&self.tail.housekeeping)
    }

    /// Passes to a leader the lowest [`Self::purged_cycle`] among its followers, including learners.
    pub fn set_purged_by_followers(&mut self, cycle: Lsn) {
        self.compactor.set_purged_by_followers(cycle);
    }

    /// Records that the shard no longer needs to replay entries below this LSN, because a durable checkpoint replaces
    /// them. Until the first call, retention keeps all entries that the shard replays.
    pub fn set_needed_from(&mut self, lsn: Lsn) {
        self.cleaner.set_needed_from(lsn);
    }

    /// Starts, continues, or ends (`None`) an erasure. The log must already know about the deleted partitions.
    pub fn set_erasure(&mut self, io: &mut Io<'_>, number: Option<u64>, bytes_per_second: u64) {
        let Self { cleaner, segments, common, tail, .. } = self;
        let Some(number) = number else { return cleaner.end_erasure() };

        if cleaner.erasure_number() == Some(number) {
            cleaner.set_erasure_rate(bytes_per_second);
        } else if self.lifecycle.is_recovered() && common.failure.is_none() {
            let now = io.now.monotonic;
            cleaner.begin_erasure(number, bytes_per_second, segments, tail.next_lsn, now);
            // Discard the spare files, because they still contain the records of their former segments.
            segments.preparer.discard_spares(common, io, Monotonic::NEVER);
        }
    }

    /// Returns the progress of the erasure, or `None` if there is no erasure or the log has failed.
    pub fn erasure_state(&self) -> Option<ErasureState> {
        self.cleaner.erasure_state(&self.common, &self.segments, &self.partitions, &self.tail)
    }
}
