//! Sequences the background work that reclaims space. On each tick, normally once a second:
//!
//! 1. Each replica counts its expired bytes, and picks up the results of a compaction scan (the records that may be
//!    removed).
//! 2. The leader appends new log starts, and a lane checkpoint.
//! 3. Each replica chooses segments to drop or to rewrite.
//!
//! A tick only starts work. Scans and rewrites then advance after every event, at their own pace.

use corelog_base::io::time::Monotonic;
use corelog_protocol::entry::EntryKind;

use crate::Log;
use crate::format::log_start;
use crate::housekeeping::Proposal;
use crate::retention::LaneTime;
use crate::step::{AppendError, Io, NO_PARTITION};
use crate::write::append::EntrySpec;

impl Log {
    pub(super) fn housekeeping_deadline(&self) -> Monotonic {
        let jobs = self.cleaner.deadline().into_iter().chain(self.compactor.deadline());
        jobs.fold(self.ticks.next_at(), Monotonic::min)
    }

    pub(super) fn advance_housekeeping(&mut self, io: &mut Io<'_>) {
        let now = io.now.monotonic;
        if now >= self.ticks.next_at() {
            self.ticks.restart(&self.common.config, now);
            self.tick(io);
        }

        let (reads, compactor, mut cx) = self.reading(io);
        let mut has_ended = compactor.advance(reads, &mut cx);
        if !self.cleaner.is_idle() {
            let (cleaner, mut cx) = self.cleaning(io);
            has_ended |= cleaner.advance(&mut cx);
        }

        // The next scan or rewrite need not wait for the regular tick.
        if has_ended {
            self.segments.preparer.on_space_freed();
            self.ticks.tick_before(now);
        }
    }

    fn tick(&mut self, io: &mut Io<'_>) {
        self.on_bucket(io);

        // First remove the segments that were prepared but never used. They are out of order in the segment list, and
        // counting expired bytes needs a sorted list.
        let (cleaner, mut cx) = self.cleaning(io);
        cleaner.drop_unused(&mut cx);
        let is_committed = self.replica.is_checkpoint_committed(&self.common.config, &self.tail);
        if let Some(image) = &self.tail.housekeeping.tier {
            self.partitions.follow_restorable_starts(Some(image), is_committed);
        }
        self.segments.count_expired(&mut self.partitions);
        self.partitions.forget_gone();
        self.producers.release_idle(io.now.monotonic);

        // A rewrite reads its segments twice, and both passes must see the same scan results. So the compactor's tick
        // is skipped during a rewrite.
        let config = &self.common.config;
        if self.cleaner.rewrite().is_none() {
            let Self { compactor, cleaner, segments, partitions, damage, tail, .. } = self;
            let may_scan = is_committed && !cleaner.is_paused();
            compactor.on_tick(
                config,
                &tail.housekeeping,
                segments.first_lsn(),
                io.now.monotonic,
                may_scan,
            );
            // The cleaner rewrites only sealed segments, so it may ask to seal the active one.
            if cleaner.wants_roll(segments, partitions, compactor, damage) {
                self.appender().roll_early(io);
            }
        }

        // Only the leader appends log starts and lane checkpoints. Both build on the previous lane checkpoint, which
        // must therefore be committed first.
        let may_decide = self.replica.may_decide() && self.lifecycle.is_running() && is_committed;
        if may_decide && self.common.config.has_topics() {
            // Log starts go first, because they need little space and need not wait until the next checkpoint is due.
            let time = self.checkpoints().follow_clock(io);
            if self.append_log_starts(io, time).is_ok() {
                self.append_lane_checkpoint(io, time);
            }
        }

        let (cleaner, mut cx) = self.cleaning(io);
        cleaner.on_tick(&mut cx);
    }

    /// Appends the log starts that are due, if any. `time` is the lane's time.
    fn append_log_starts(&mut self, io: &mut Io<'_>, time: i64) -> Result<(), AppendError> {
        let Self { retention, common, segments, partitions, tail, .. } = self;
        // After a backward clock jump, the lane's time stays ahead of the wall clock until the jump is recorded. Only
        // the wall clock has been checked against the other brokers, so retention uses the earlier of the two times.
        let time = LaneTime { now: time.min(io.now.wall.0), steps: &tail.housekeeping.clock_steps };
        retention.find_expired(common, io, segments, partitions, time);
        let Some(starts) = retention.due(&self.starts) else { return Ok(()) };

        let body = log_start::encode(starts.iter().copied());
        let entry = EntrySpec::own(EntryKind::LogStart, NO_PARTITION, &body);
        let appended = self.appender().append_entry(io, entry)?;
        self.retention.clear_wanted();
        self.starts.announce_log_starts(&mut self.partitions, appended.lsn, starts);
        Ok(())
    }

    /// Appends a lane checkpoint, if one is due.
    fn append_lane_checkpoint(&mut self, io: &mut Io<'_>, time: i64) {
        let now = io.now.monotonic;
        self.uploads().yield_to_purges(now);
        let is_disk_full = self.view().is_disk_full();
        self.uploader.trims_mut().observe_disk(is_disk_full, now);

        // Lane checkpoints are normally spaced out, but three cases cannot wait. The first is that group and queue state
        // is using up the disk reserve. The second is that a restore point or an eviction is waiting for an
        // upload. An upload takes effect only once a lane checkpoint names the new root. The third is a partition that
        // has moved away, which followers must stop serving.
        let is_urgent = self.checkpoint_schedule.is_due_for_state(&self.segment_sizes())
            || self.uploader.is_root_urgent(&self.common, self.view())
            || self.checkpoint_schedule.has_unlisted_deletion;
        if self.checkpoint_schedule.is_paused(now) && !is_urgent {
            return;
        }

        // When the transaction table is half full, a purge starts and compacts away aborted records. Expired aborted
        // ranges are dropped first, so that they do not trigger a purge.
        if self.tail.transactions.is_crowded(&self.common.config) {
            self.tail.transactions.drop_expired(&self.partitions);
        }

        let proposal = Proposal::new(&self.common, self.view(), &self.uploader, time, now);
        let freed_early = proposal.freed_early.clone();
        let is_due = is_urgent || proposal.is_needed(self.view(), &self.uploader);
        if is_due && let Some(lsn) = self.checkpoints().append_proposal(io, proposal) {
            self.uploader.on_root_appended(lsn);
            if let Some(freed) = freed_early {
                self.uploader.trims_mut().on_freed_early(freed, now);
            }
        }
    }
}
