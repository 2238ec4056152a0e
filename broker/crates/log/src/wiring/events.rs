//! Routes each disk completion to the component that issued the request, such as the writer or the cleaner. After every
//! event, [`Log::advance`] lets all components start any work that has become possible, so a component does not have to
//! know which others are waiting for it.

use corelog_base::io::disk::{DiskDone, OpId};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::Lsn;

use crate::Log;
use crate::clean::RewriteContext;
use crate::step::{Io, LaneRead, LogEvent, LogFailure, Purpose, ReadId};

impl Log {
    /// Called when one of this log's disk requests (see [`crate::OpIds::owner`]) completes.
    pub fn on_disk(&mut self, io: &mut Io<'_>, op: OpId, done: DiskDone) {
        let common = &mut self.common;
        let purpose = common.on_request_done(op, &done);

        // When a disk copy queries free space, the result describes the target disk and not this log's disk, so ignore
        // it here.
        if let DiskDone::Space { free_bytes } = done
            && purpose != Purpose::Copy
        {
            common.free_bytes = Some(free_bytes);
        }

        let has_failed = matches!(done, DiskDone::Failed(_));
        match purpose {
            Purpose::WriteGroupWrite(_) if has_failed => common.fail(LogFailure::Write),
            Purpose::WriteGroupFlush(_) if has_failed => common.fail(LogFailure::Flush),
            // After a failure nothing is acknowledged, not even write groups that were in flight.
            Purpose::WriteGroupWrite(_) | Purpose::WriteGroupFlush(_)
                if common.failure.is_some() => {}
            Purpose::WriteGroupWrite(number) => {
                self.writer.on_write_done(number, io.now.monotonic);
                self.advance_durable(io);
            }
            Purpose::WriteGroupFlush(flush) => {
                self.writer.on_flush_done(flush);
                self.advance_durable(io);
            }
            Purpose::Prepare => self.on_preparation_done(io, done),
            Purpose::Footer => self.segments.on_footer_done(common, io, done),
            Purpose::Retention => {
                self.retention.on_footer_read(io.memory, &self.segments, &done);
                self.ticks.tick_before(io.now.monotonic);
            }
            Purpose::Space => self.cleaner.on_space(common),
            Purpose::Rewrite => self.cleaner.on_rewrite_done(common, &done),
            Purpose::Removal => {
                self.cleaner.on_removal_done(common, io, &mut self.segments.preparer, done);
                if self.cleaner.is_idle() {
                    self.segments.preparer.on_space_freed();
                    self.ticks.tick_before(io.now.monotonic);
                }
            }
            Purpose::CloseSpare(_) | Purpose::RemoveSpare | Purpose::SyncSpareRemoval => {
                self.cleaner.on_spare_done(common, io, purpose, has_failed);
            }
            Purpose::Close => {}
            Purpose::Recover => self.on_recovery_request_done(io, done),
            Purpose::Manifest => self.on_manifest_request_done(io, done),
            Purpose::Read(read) => self.on_read_done(io, read, None, &done),
            Purpose::BatchedRead(read, number) => self.on_read_done(io, read, Some(number), &done),
            Purpose::Repair => self.on_repair_done(io, done),
            Purpose::Copy | Purpose::CopyRead(_) => {
                if let Some(copy) = &mut self.copy {
                    copy.on_done(common, io, done);
                }
            }
        }

        self.advance(io);
    }

    fn on_preparation_done(&mut self, io: &mut Io<'_>, done: DiskDone) {
        let is_start = self.segments.active().is_none();
        self.segments.preparer.on_done(&mut self.common, io, is_start, done);

        // On a full disk, a single-replica lane starts without a segment, and serves only reads. A replicated log waits
        // for space instead, because its replica acknowledges and votes only when the log is open.
        let may_run = self.lifecycle.is_opening() && !self.common.config.replicated;
        if may_run && self.segments.preparer.is_full() {
            self.lifecycle.announce_recovered(&mut self.common, false);
        }
    }

    /// Advances the durable end after a write or fsync.
    fn advance_durable(&mut self, io: &mut Io<'_>) {
        let Self { tail, segments, partitions, .. } = self;
        self.writer.advance_durable(&mut self.common, io, tail, segments, partitions);
        self.on_durable_end_moved(io.now.monotonic);
    }

    pub(super) fn on_durable_end_moved(&mut self, now: Monotonic) {
        self.manifest.on_progress(&self.common.config, now);
        if self.lifecycle.is_opening() {
            self.complete_start();
        }
        self.replica.on_durable(self.tail.durable_end);
        self.advance_committed();
    }

    /// Applies everything that takes effect when its entry is committed.
    pub(super) fn advance_committed(&mut self) {
        let end = self.commit_index();
        let Self { common, replica, partitions, starts, .. } = self;
        replica.advance_high_watermarks(partitions, end);
        self.tail.transactions.on_committed(end);

        // Log starts and checkpoints let the cleaner delete data, so they must also be durable on this replica.
        let end = replica.durable_commit_index(&common.config, &self.tail);

        // Run a tick immediately if the commit has created work for the cleaner. That is the case for a new log start,
        // for a new local start, and for a lane checkpoint that a full disk is waiting for. The tick also appends any
        // further log starts that had to wait for this commit.
        let has_expired = starts.commit_log_starts(common, partitions, replica, end);
        let has_evicted = starts.commit_local_starts(partitions, end);
        let is_covered = self.checkpoint_schedule.on_committed(end);
        if has_expired || has_evicted || is_covered {
            self.ticks.tick_at_once();
        }
    }

    /// Passes the result of a lane read to its reader: the cleaner, the scrub, an upload, or the shard.
    pub(super) fn on_lane_read(
        &mut self,
        io: &mut Io<'_>,
        read: ReadId,
        from: Lsn,
        answer: LaneRead,
        pieces: Vec<Piece>,
    ) {
        let Self { common, reads, tail, writer, segments, partitions, compactor, damage, .. } =
            self;

        // A rewrite decides for itself whether an unreadable entry is new damage, since the rewrite may be repairing
        // that entry.
        if let Some(rewrite) = self.cleaner.reader(read) {
            let cx = &mut RewriteContext {
                io,
                common,
                reads,
                tail,
                writer,
                segments,
                partitions,
                compactor,
            };
            if let Some(corrupt) = rewrite.on_read(cx, answer, &pieces) {
                damage.on_corrupt(common, segments, corrupt);
            }
            io.memory.release_all(pieces);
            return;
        }

        if let LaneRead::Unreadable { lsn, .. } = answer {
            damage.on_corrupt(common, segments, lsn);
        }
        if damage.scrub().is_reading(read) {
            // The read has verified the checksums, which is all that the scrub needs.
            io.memory.release_all(pieces);
            damage.on_scrub_read(common, segments, answer, io.now.monotonic);
            self.manifest.on_scrubbed(io.now.monotonic, damage.scrub().position());
        } else if self.uploader.read() == Some(read) {
            self.uploads().on_read(io, answer, pieces);
        } else {
            common.events.push_back(LogEvent::LaneReadDone { read, from, answer, pieces });
        }
    }

    /// Called when the deadline from `next_deadline` may have passed. The call is cheap if the deadline has not passed.
    pub fn on_wake(&mut self, io: &mut Io<'_>) {
        self.advance(io);
    }

    /// Returns the time at which `on_wake` should next be called. Calling any other method may change this time.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        let is_active = self.lifecycle.is_opening() || self.lifecycle.is_running();
        if self.common.failure.is_some() {
            return None;
        }
        if !is_active {
            // A dormant log writes only its manifest, which keeps a copy of the replica's promised epoch.
            let is_due = |due_at: &Monotonic| self.is_dormant() && *due_at != Monotonic::NEVER;
            return self.manifest.deadline().filter(is_due);
        }

        let scrub = self.damage.scrub().deadline(&self.common, &self.segments);
        // An empty lane needs no ticks, so it never wakes its shard.
        let has_data = !self.segments.sealed().is_empty()
            || self.common.config.bucket.is_some()
            || self.segments.active().is_some_and(|active| active.has_batches());
        // A single-replica lane does its background work even while it is starting. A replicated log does so only once
        // it is running.
        let is_kept_up = self.lifecycle.is_running() || !self.common.config.replicated;
        let deadlines = [
            Some(self.writer.deadline()),
            self.manifest.deadline(),
            self.segments.preparer.backoff_until(),
            (has_data && is_kept_up).then(|| self.housekeeping_deadline()),
            scrub.filter(|_| self.lifecycle.is_running()),
            self.uploader.deadline(),
            self.bucket_reads.deadline(),
        ];
        // Find the earliest deadline without `flatten` and `min`. This code runs for every lane in every step, and
        // those adapters would take three times as many instructions.
        let earliest = deadlines
            .iter()
            .fold(Monotonic::NEVER, |earliest, due| earliest.min(due.unwrap_or(Monotonic::NEVER)));
        (earliest != Monotonic::NEVER).then_some(earliest)
    }

    /// Starts all work that has become possible. Called after every event.
    pub(super) fn advance(&mut self, io: &mut Io<'_>) {
        if self.common.failure.is_none() && self.lifecycle.is_recovered() {
            self.writer.advance_linger(io.now.monotonic);
            self.writer.submit_requests(&mut self.common, io);
            self.advance_detaching(io);
            if !self.lifecycle.is_closing() {
                self.advance_segments(io);
                // The manifest comes last, so that one write records all segment changes.
                if self.manifest.deadline().is_some_and(|due_at| due_at <= io.now.monotonic) {
                    self.write_manifest(io);
                }
            }
        }

        // Reads continue after a failure.
        self.reads.expire(io.memory, io.now.monotonic);
        if self.common.config.bucket.is_some() {
            self.advance_tier(io);
        }

        self.announce_room();
        if self.copy.is_some() {
            self.advance_copy(io);
        }
        self.advance_stop(io);
    }

    /// Tells the shard if the appends that were rejected may be retried.
    pub(super) fn announce_room(&mut self) {
        if !self.refused.is_waiting() {
            return;
        }
        let is_ready = self.appender().may_close_write_group();
        if self.refused.take_retry(&self.common, &self.segments, is_ready) {
            self.common.events.push_back(LogEvent::Room);
            // The rejected entries may have included the log's own log start entry, so run a tick now to retry that
            // entry.
            if self.retention.has_wanted() {
                self.ticks.tick_at_once();
            }
        }
    }

    /// Advances the work that stops once the log is closing.
    fn advance_segments(&mut self, io: &mut Io<'_>) {
        if self.segments.active().is_none() && !self.lifecycle.is_dormant() {
            self.appender().begin_first_segment(io);
        }
        self.segments.advance_preparer(&mut self.common, io, &self.tail, &self.replica);

        // A replicated log must not write footers until it is running. Recovery does not scan a segment that has a
        // footer, so after a crash, recovery would not notice the segment's unreadable entries. Once the log is
        // running, the new segment's header records those entries, so footers are safe.
        if self.common.config.replicated {
            self.advance_repair(io);
            if !self.lifecycle.is_running() {
                return;
            }
        }
        let Self { segments, common, writer, tail, .. } = self;
        segments.advance_footer(common, io, |sealed| writer.has_stored(tail, sealed));

        self.advance_housekeeping(io);
        if self.writer.is_padding_due(&self.common, io.now.monotonic) {
            self.appender().write_padding(io);
        }
        if self.lifecycle.is_running() {
            self.advance_scrub(io);
        }
    }

    /// Called when another log in the same data directory has failed. This log then accepts no more writes either.
    pub fn fail(&mut self) {
        self.common.fail(LogFailure::Directory);
    }

    #[inline]
    pub fn poll_event(&mut self) -> Option<LogEvent> {
        self.common.events.pop_front()
    }

    /// Whether `poll_event` would return an event.
    #[inline]
    pub fn has_events(&self) -> bool {
        !self.common.events.is_empty()
    }
}
