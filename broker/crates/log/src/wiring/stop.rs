//! Log shutdown.
//!
//! ```text
//! fsync the last entries ─ leave the journal ─ [tiny last segment] ─ manifest ─ [rest of a disk copy] ─ close the files
//! ```
//! A log that has failed, or was never recovered, writes nothing and only closes its files.

use crate::Log;
use crate::state::cached_batches::CachedBatches;
use crate::step::{Io, Phase};
use crate::write::last_segment::LastSegment;

impl Log {
    /// Stops accepting entries, makes the appended ones durable and closes the files. [`crate::LogEvent::Stopped`]
    /// follows.
    pub fn stop(&mut self, io: &mut Io<'_>) {
        self.lifecycle.become_stopping();
        self.advance(io);
    }

    /// Like [`Self::stop`], but issues a few more disk requests to make the next startup fast.
    pub fn stop_for_restart(&mut self, io: &mut Io<'_>) {
        let first_bytes = self.segment_sizes().min();
        // A replica seals even a small segment with records. If recovery had to scan it, a header that is destroyed on
        // all replicas would end their logs, instead of costing one write group.
        let is_replicated = self.common.config.replicated;
        let needs_footer = self.segments.active().is_some_and(|active| {
            active.file_bytes > first_bytes || is_replicated && active.has_batches()
        });
        // Skip the extra work if the log is damaged. The extra work writes a footer, and recovery does not scan a
        // segment that has a footer, so recovery would miss the damage.
        let is_intact = !self.is_damaged() && !self.is_locating_damage();
        if self.lifecycle.is_running()
            && self.common.config.has_topics()
            && needs_footer
            && is_intact
        {
            // Roll to a tiny last segment, so that the large active segment is sealed and gets its footer. The next
            // startup then does not have to scan the large segment.
            self.last_segment = LastSegment::Prepare;
        }
        self.stop(io);
    }

    pub(super) fn advance_stop(&mut self, io: &mut Io<'_>) {
        if self.lifecycle.phase() == Phase::Stopping {
            let can_write = self.common.failure.is_none() && self.lifecycle.is_recovered();
            // `write_rest` writes the last entries, and returns false until they are durable. The next disk completion
            // brings us back here.
            if can_write && self.segments.active().is_some() && !self.appender().write_rest(io) {
                return;
            }
            // The segment may have been faster than the journal. The last manifest must not say that the journal is needed,
            // because a log that is reopened without a replay would take that journal for lost.
            if can_write && self.writer.needs_journal() {
                return;
            }
            if can_write {
                self.last_segment = self.last_segment.advance(&mut self.appender(), io);
                if self.manifest.is_idle() && self.manifest.has_changes() {
                    self.write_manifest(io);
                }
            }

            // Wait for the disk requests in flight, because they still use their files and their memory.
            if self.common.has_requests() || !self.finish_copy(io) {
                return;
            }
            self.lifecycle.become_closing();
            self.close_files(io);
        }
        if self.lifecycle.phase() == Phase::Closing && !self.common.has_requests() {
            self.lifecycle.become_stopped(&mut self.common);
        }
    }

    fn close_files(&mut self, io: &mut Io<'_>) {
        self.damage.abandon_repair(io.memory);
        self.writer.clear(io.memory);
        self.reads.clear(io.memory);
        for partition in &mut self.partitions.list {
            partition.cached = CachedBatches::default();
        }
        if let Some(recovery) = self.recovery.take() {
            recovery.abandon(io.memory);
        }
        self.segments.abandon();
        self.cleaner.abandon(io.memory);

        self.common.close_all_files(io);
    }
}
