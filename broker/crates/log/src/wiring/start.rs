//! Log startup.
//!
//! ```text
//! read the manifest ─ recover ─ [dormant] ─ prepare a segment ─ first write group and manifest durable
//! ```
//! A replicated log stays dormant (readable, but accepting no entries) until its replica specifies where to continue,
//! unless that position was already given at startup.
//!
//! A replica may have lost entries that it had acknowledged. Until it has copied them again, `unreplaced` is an upper
//! bound on their position.

use corelog_base::io::disk::DiskDone;
use corelog_base::io::time::Now;
use corelog_base::lane_log::Resume;

use crate::Log;
use crate::format::WRITE_GROUPS_START;
use crate::recover::{Recovered, Recovery, RecoveryContext};
use crate::state::clock::LaneClock;
use crate::state::snapshot::LaneSnapshot;
use crate::state::tail::Tail;
use crate::step::{Io, LogEvent, LogFailure, Phase, Startup};

impl Log {
    /// Starts recovery, which ends with [`LogEvent::Recovered`] or [`LogEvent::Failed`].
    pub fn start(&mut self, io: &mut Io<'_>) {
        self.begin_recovery(io, None, None);
    }

    /// Like [`Self::start`], but truncates the entries from LSN `resume.at` on, and continues the log there.
    /// [`LogEvent::Recovered`] is sent when everything in `resume` is durable. If the log is not readable that far, or
    /// has accepted a later epoch, it stays dormant, and the recovery report says so.
    pub fn start_at(&mut self, io: &mut Io<'_>, resume: Resume) {
        assert!(self.common.config.replicated);
        self.begin_recovery(io, Some(resume), None);
    }

    /// Like [`Self::start_at`], but the log begins with `snapshot` instead of the entries on disk. The space of those
    /// entries is freed once the first segment of the new log is durable.
    ///
    /// # Panics
    /// If `resume` does not continue where the snapshot ends.
    pub fn start_from_snapshot(&mut self, io: &mut Io<'_>, resume: Resume, snapshot: LaneSnapshot) {
        assert!(self.common.config.replicated);
        assert_eq!(resume.at, snapshot.first());
        self.begin_recovery(io, Some(resume), Some(Box::new(snapshot)));
    }

    /// Starts recovery. If `resume` is given, the log must continue at that position. If `snapshot` is given, it
    /// replaces everything on disk.
    fn begin_recovery(
        &mut self,
        io: &mut Io<'_>,
        resume: Option<Resume>,
        snapshot: Option<Box<LaneSnapshot>>,
    ) {
        self.lifecycle.become_starting();
        self.recovery = Some(Box::new(Recovery::new(&self.common.config, resume, snapshot)));
        self.manifest.load(&mut self.common, io);
    }

    pub(super) fn on_manifest_request_done(&mut self, io: &mut Io<'_>, done: DiskDone) {
        let is_loaded = self.manifest.on_done(&mut self.common, io, done);
        if self.lifecycle.is_closing() || self.common.failure.is_some() {
            return;
        }
        match &mut self.recovery {
            Some(recovery) if is_loaded => {
                let common = &mut self.common;
                let partitions = &mut self.partitions;
                let manifest = self.manifest.content().clone();
                recovery.start(&mut RecoveryContext { io, common, partitions }, manifest);
            }
            Some(_) => {}
            None => self.complete_start(),
        }
    }

    pub(super) fn on_recovery_request_done(&mut self, io: &mut Io<'_>, done: DiskDone) {
        if self.lifecycle.is_closing() || self.common.failure.is_some() {
            return;
        }
        let Some(recovery) = &mut self.recovery else { return };
        let common = &mut self.common;
        let partitions = &mut self.partitions;
        let cx = &mut RecoveryContext { io, common, partitions };
        if !recovery.on_done(cx, done) {
            return;
        }

        self.manifest.on_compared(recovery.lost_file());
        // Reopening is a second recovery in this process, and the first recovery has already reported any loss.
        if !recovery.is_reopening() {
            cx.common.events.extend(self.manifest.lost_file().map(LogEvent::FileLost));
        }
        if self.manifest.lost_file().is_some() && cx.common.config.refuses_lost_files() {
            return self.common.fail(LogFailure::LostFile);
        }
        if let Some(recovery) = self.recovery.take() {
            let recovered = recovery.finish(cx);
            self.on_recovered(io.now, recovered);
        }
    }

    /// Applies the result of recovery. A replicated log may then have to wait until it learns its role. Any other log
    /// prepares its first segment.
    fn on_recovered(&mut self, now: Now, recovered: Recovered) {
        self.common.config.startup = Startup::after(recovered.append_time, now);
        let clock = LaneClock::opened(now);
        let now = now.monotonic;
        self.partitions.count_gone();
        self.producers = recovered.producers;
        self.tail = Tail {
            next_lsn: recovered.next_lsn,
            durable_end: recovered.next_lsn,
            stored_end: recovered.next_lsn,
            epoch: recovered.epoch,
            epochs: recovered.epochs,
            append_time: recovered.append_time,
            recovered_append_time: recovered.append_time,
            housekeeping: recovered.housekeeping,
            transactions: recovered.transactions,
            clock,
        };

        self.segments.on_recovered(
            recovered.sealed,
            recovered.next_sequence,
            recovered.is_from_snapshot,
        );
        self.replica.set_accepted(recovered.accepted, recovered.unreplaced);
        let scrub_position = self.manifest.content().scrub_position;
        self.damage.on_recovered(recovered.missing_range, recovered.is_cut_short, scrub_position);

        let is_intact = recovered.report.entries_corrupt == 0 && !recovered.report.has_lost_files;
        self.lifecycle.on_recovered(recovered.report);
        self.ticks.restart(&self.common.config, now);
        self.checkpoint_schedule.pause(&self.common.config, now, 0);
        self.starts.on_recovered(&mut self.partitions, &self.tail);

        if self.common.config.replicated {
            self.on_replica_recovered(recovered.resume);
        } else {
            if self.manifest.lost_file().is_some() {
                self.manifest.on_loss_accepted(recovered.next_lsn);
            } else if is_intact {
                self.manifest.on_recovered_intact(&self.common.config, now, recovered.next_lsn);
            }
            self.appender().begin_preparation();
        }
    }

    /// Called when recovery is done. If the log knows where to continue, it prepares its first segment. Otherwise it
    /// stays dormant.
    fn on_replica_recovered(&mut self, resume: Option<Resume>) {
        self.replica.on_recovered(&mut self.partitions, self.tail.next_lsn);
        if let Some(resume) = resume {
            if resume.accepted < self.replica.accepted() {
                // The caller asks to resume in an epoch that is older than the log's accepted epoch. Staying dormant is
                // not an option, because recovery has already left out the entries from `resume.at` on.
                self.common.fail(LogFailure::Recovery);
                return;
            }
            if resume.at == self.tail.next_lsn {
                self.continue_at(resume);
                return;
            }
        }
        self.lifecycle.become_dormant(&mut self.common);
    }

    /// Opens a dormant log for writing at its current end. [`LogEvent::Resumed`] is sent once the new position is
    /// durable.
    pub fn resume(&mut self, io: &mut Io<'_>, resume: Resume) {
        assert_eq!(self.lifecycle.phase(), Phase::Dormant);
        assert_eq!(resume.at, self.tail.next_lsn);
        assert!(resume.accepted >= self.replica.accepted());
        self.damage.abandon_repair(io.memory);
        self.continue_at(resume);
        self.advance(io);
    }

    fn continue_at(&mut self, resume: Resume) {
        self.lifecycle.become_resuming();
        // If the log already reaches the bound, all lost entries have been replaced, so drop the bound.
        let unreplaced = resume.unreplaced.filter(|bound| bound.end > resume.at);
        self.replica.set_accepted(resume.accepted, unreplaced);
        self.appender().begin_preparation();
    }

    /// Completes startup, once the new segment's first write group is durable and the manifest lists that segment.
    pub(super) fn complete_start(&mut self) {
        if !self.manifest.lists_current_segments() {
            return;
        }
        if self.common.config.replicated {
            // A replica's first write group holds only a local checkpoint, which has no LSN. So fsyncing that group
            // does not advance the durable LSN. Check the durable file position instead.
            let active = self.segments.active();
            let is_begun = active.is_some_and(|active| active.stored_position > WRITE_GROUPS_START);
            if self.lifecycle.phase() == Phase::Resuming && is_begun {
                self.lifecycle.announce_resumed(&mut self.common);
            }
        } else if self.replica.is_leading() && self.tail.durable_end == self.tail.next_lsn {
            self.lifecycle.announce_recovered(&mut self.common, true);
        }
    }
}
