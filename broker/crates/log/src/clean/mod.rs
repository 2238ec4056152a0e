//! The cleaner reclaims the space of dead entries anywhere in the log (I16). Each replica cleans its own files.
//!
//! ```text
//! before   │ 0 1 2 3 │ 4 5 6 7 │ 8 9 │ 10 = lane checkpoint …        only 2 and 8 are alive
//! after    │ gap 0..2, 2, gap 3..8, 8, gap 9..10 │ 10 …
//! ```
//! The cleaner never decides that a record is dead. Which records are dead follows from committed state: log start
//! offsets, local start offsets, topic deletions and compaction offsets. The cleaner drops the oldest segment if
//! nothing in it is live, and rewrites other segments below the latest lane checkpoint.
//!
//! A rewrite replaces a run of adjacent segments with one file. It copies the surviving entries and writes gaps for the
//! rest, so that the LSNs stay contiguous. Erasure is in `erase`.
//!
//! At each tick, `assess` evaluates the segments and `plan` chooses a run. `rewrite` writes the new file, `swap` puts
//! it into the log, and `removal` removes the old files. `broker/docs/rationale.md` explains the design.

mod assess;
pub mod erase;
mod live_map;
mod output;
mod plan;
mod removal;
mod rewrite;
mod source;
pub mod space;
mod swap;
mod thinning;

use assess::Assessment;
use corelog_base::io::disk::{DiskDone, DiskRequest};
use corelog_base::io::memory::Memory;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::Lsn;
use erase::Erasure;
pub use output::Output;
use plan::{Candidate, choose_run};
use removal::Removals;
use rewrite::Stage;
pub use rewrite::{Rewrite, RewriteContext};
pub use swap::CleanContext;

use crate::compact::Compactor;
use crate::format::name;
use crate::repair::damage::Damage;
use crate::state::partitions::Partitions;
use crate::step::{Common, Io, LogConfig, LogFailure, Priority, Purpose, ReadId};
use crate::store::prepare::Preparer;
use crate::store::segment::{CleaningState, SealedSegment};
use crate::store::segments::Segments;

/// Ticks until a discarded rewrite is tried again.
const RETRY_TICKS: u64 = 5;
/// Ticks for which a removed segment's file is kept as a spare for reuse.
const SPARE_TICKS: u64 = 120;
/// A repair is abandoned if its segment cannot be rewritten within this time. Kept short because elections may be
/// waiting for the repair.
const REPAIR_WAIT: Nanos = Nanos::from_secs(2);

#[derive(Debug, Default)]
pub struct Cleaner {
    rewrite: Option<Box<Rewrite>>,
    removals: Removals,
    /// The shard still needs the entries from this LSN on, so the cleaner must keep them. See
    /// [`super::Log::set_needed_from`].
    needed_from: Lsn,
    /// Whether the operator has paused rewrites and compaction. Repairs continue, and the oldest segments are still
    /// dropped.
    is_paused: bool,
    erasure: Option<Erasure>,
    /// Whether the disk had no space for another segment at the last check.
    is_space_low: bool,
    /// When the longest-waiting segment became due for a rewrite.
    due_at: Monotonic,
    /// Total size of the segments waiting for a rewrite.
    cleanable_bytes: u64,
}

impl Cleaner {
    /// The next time at which [`Self::advance`] has work to do, if no other event occurs.
    pub fn deadline(&self) -> Option<Monotonic> {
        self.rewrite.as_ref()?.deadline()
    }

    pub fn set_needed_from(&mut self, lsn: Lsn) {
        self.needed_from = self.needed_from.max(lsn);
    }

    pub fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub fn rewrite(&self) -> Option<&Rewrite> {
        self.rewrite.as_deref()
    }

    /// Returns the rewrite if it is waiting for this read.
    pub fn reader(&mut self, read: ReadId) -> Option<&mut Rewrite> {
        self.rewrite.as_deref_mut().filter(|rewrite| rewrite.is_reading(read))
    }

    /// Returns the rewrite if it is waiting for an entry from another replica.
    pub fn waiting_repair(&mut self) -> Option<&mut Rewrite> {
        self.rewrite.as_deref_mut().filter(|rewrite| rewrite.missing_entry().is_some())
    }

    pub fn is_idle(&self) -> bool {
        self.rewrite.is_none() && self.removals.is_empty()
    }

    /// Drops the segments that recovery found to be invalid or empty. Until this has run, the sealed segments may not
    /// be in order of sequence number and LSN.
    pub fn drop_unused(&mut self, cx: &mut CleanContext<'_, '_>) {
        while let Some(at) = cx.segments.sealed().iter().position(|sealed| sealed.is_unused) {
            self.drop_segment(cx, at);
        }
    }

    fn take_segment(&mut self, cx: &mut CleanContext<'_, '_>, at: usize) -> SealedSegment {
        let sealed = cx.take_segment(at);
        if let Some(erasure) = &mut self.erasure {
            erasure.on_segment_removed(&sealed, cx.partitions, cx.io.now.monotonic);
        }
        sealed
    }

    fn drop_segment(&mut self, cx: &mut CleanContext<'_, '_>, at: usize) {
        let sealed = self.take_segment(cx, at);
        cx.common.counters.segments_dropped += 1;
        cx.common.counters.bytes_reclaimed += sealed.written_bytes();
        self.remove(cx, &sealed);
    }

    /// Whether the active segment should be sealed early because it needs a rewrite. Only sealed segments can be
    /// rewritten.
    pub fn wants_roll(
        &self,
        segments: &Segments,
        partitions: &Partitions,
        compactor: &Compactor,
        damage: &Damage,
    ) -> bool {
        let Some(active) = segments.active() else { return false };
        // A repair needs the roll even while the cleaner is paused, because pausing does not stop repairs.
        if damage.needs_rewrite().is_some_and(|(lsn, _)| lsn >= active.first_lsn) {
            return true;
        }

        let is_strict = compactor.superseded_in(active.first_lsn..Lsn(u64::MAX)).is_strict;
        let is_tainted =
            self.erasure.is_some_and(|erasure| erasure.is_active_tainted(active, partitions));
        let holds_deleted = active.deleted_parts(partitions) >= assess::DELETED_PARTS_MIN;
        (is_strict || is_tainted || holds_deleted) && !self.is_paused
    }

    /// Looks for segments to drop or to rewrite.
    pub fn on_tick(&mut self, cx: &mut CleanContext<'_, '_>) {
        if self.rewrite.is_some() {
            return;
        }
        while self.may_drop_oldest(cx) {
            cx.tail.epochs.forget_below(cx.segments.sealed()[0].end_lsn);
            self.drop_segment(cx, 0);
        }
        self.watch_space(cx);

        // Do not start a rewrite until the files replaced by the previous one are gone. Only the header of the
        // replacement segment tells recovery to ignore those files, and a new rewrite could replace that header.
        if !self.removals.is_empty() {
            return;
        }
        if let Some((lsn, since)) = cx.damage.needs_rewrite() {
            return self.begin_repair(cx, lsn, since);
        }

        // A paused cleaner still assesses segments, so that the operator can see the backlog.
        let candidates = self.assess_all(cx);
        let run = choose_run(&candidates, cx.common.config.segment_bytes, self.is_space_low);
        let Some(run) = run.filter(|_| !self.is_paused) else { return };
        if let Some(erasure) = &mut self.erasure {
            let kept_bytes =
                candidates[run.clone()].iter().map(|candidate| candidate.kept_bytes).sum();
            erasure.on_rewrite(kept_bytes, cx.io.now.monotonic);
        }
        let cleanable_end = cx.cleanable_end;
        self.rewrite = Some(Box::new(Rewrite::new(&mut cx.rewriting(), run, cleanable_end)));
    }

    fn assess_all(&mut self, cx: &mut CleanContext<'_, '_>) -> Vec<Candidate> {
        self.cleanable_bytes = 0;
        self.due_at = cx.io.now.monotonic;

        let mut candidates = Vec::with_capacity(cx.segments.sealed().len());
        for at in 0..cx.segments.sealed().len() {
            let Assessment { candidate, state, due_at, is_cleanable } = self.assess(cx, at);
            cx.segments.set_cleaning(at..at + 1, state);
            if let Some(due_at) = due_at {
                self.due_at = self.due_at.min(due_at);
            }
            if is_cleanable {
                self.cleanable_bytes += candidate.file_bytes;
            }
            candidates.push(candidate);
        }
        candidates
    }

    fn remove(&mut self, cx: &CleanContext<'_, '_>, sealed: &SealedSegment) {
        // If free space is below the disk reserve, delete the file instead of reusing it. A reused file would just fill
        // up with new records.
        let is_reserve_whole =
            cx.common.free_bytes.is_none_or(|free| free >= cx.common.config.reserve_bytes);
        // Do not reuse a file that is too small. Also skip a file that was less than half full when it was sealed,
        // because it is larger than the next segment needs to be.
        let is_worth_keeping = sealed.file_bytes >= cx.reusable_bytes
            && (sealed.is_unused || 2 * sealed.written_bytes() >= sealed.file_bytes);
        // The metadata lane does not hold on to spare files. It rarely needs another segment, and because it does not
        // monitor free space, it would not release the files when space runs low.
        let ticks = if cx.common.config.has_topics() { SPARE_TICKS } else { 0 };
        let until = cx.io.now.monotonic + cx.common.config.ticks(ticks);
        self.removals.push(sealed, is_reserve_whole && is_worth_keeping, until);
    }

    /// Discards expired spare files, or all of them if disk space is low, because other lanes may need the space. Also
    /// measures the free space again, as long as this lane has files that it could release.
    fn watch_space(&mut self, cx: &mut CleanContext<'_, '_>) {
        // Spare files that expire by `until` are discarded, so `NEVER` discards all of them.
        let until = if self.is_space_low { Monotonic::NEVER } else { cx.io.now.monotonic };
        cx.segments.preparer.discard_spares(cx.common, cx.io, until);

        // The lane may have space to release if it has a spare file or two sealed segments. With tiered storage, one
        // sealed segment is enough.
        let has_more = cx.segments.preparer.has_spares()
            || cx.segments.sealed().len() > usize::from(cx.common.config.bucket.is_none());
        if cx.common.config.has_topics()
            && (has_more || self.is_space_low)
            && !cx.common.has_request(Purpose::Space)
        {
            let directory = cx.common.config.directory;
            cx.common.request(cx.io, Purpose::Space, DiskRequest::Space { directory });
        }
    }

    /// Called when the disk's free space has been measured.
    pub fn on_space(&mut self, common: &Common) {
        let needed = common.config.reserve_bytes.saturating_add(common.config.segment_bytes);
        self.is_space_low = common.free_bytes.is_some_and(|free| free < needed);
    }

    fn begin_repair(&mut self, cx: &mut CleanContext<'_, '_>, lsn: Lsn, since: Monotonic) {
        let is_target = |sealed: &SealedSegment| {
            (sealed.first_lsn..sealed.end_lsn).contains(&lsn) && self.may_rewrite(cx, sealed)
        };
        if let Some(at) = cx.segments.sealed().iter().position(is_target) {
            let cleanable_end = cx.cleanable_end;
            let rewrite = Rewrite::new(&mut cx.rewriting(), at..at + 1, cleanable_end);
            self.rewrite = Some(Box::new(rewrite.into_repair()));
        } else if cx.io.now.monotonic >= since + REPAIR_WAIT {
            cx.damage.give_up_rewrite(cx.common, cx.segments);
        }
    }

    /// Continues the work in progress. Returns true if a rewrite has finished, in which case the next one may be due.
    pub fn advance(&mut self, cx: &mut CleanContext<'_, '_>) -> bool {
        let has_ended = self.advance_rewrite(cx);
        if let Some(mut rewrite) = self.rewrite.take_if(|_| has_ended) {
            self.on_ended(cx, &mut rewrite);
        }

        // If a file were removed while the manifest still lists it, the next startup would report data loss.
        if cx.manifest.lists_current_segments() {
            self.removals.advance(cx.common, cx.io);
        }
        has_ended
    }

    /// Returns true if the rewrite was discarded, or if the new segment is ready to replace the old ones.
    fn advance_rewrite(&mut self, cx: &mut CleanContext<'_, '_>) -> bool {
        let Some(rewrite) = &mut self.rewrite else { return false };

        // An ordinary rewrite is abandoned if the cleaner is paused or a repair is pending, but not while the rewrite
        // has a disk request in flight.
        let is_repair = rewrite.repair_counts().is_some();
        let must_yield = self.is_paused || cx.damage.needs_rewrite().is_some();
        if must_yield && !is_repair && rewrite.can_continue() {
            rewrite.discard();
        }

        let priority = if self.is_space_low || is_repair {
            Priority::Urgent
        } else {
            Priority::by_age(self.due_at, cx.io.now.monotonic, &cx.common.config)
        };
        rewrite.advance(&mut cx.rewriting(), priority);
        if rewrite.stage() != Stage::Done {
            return rewrite.stage() == Stage::Discarded;
        }

        // The new file is complete, but the swap may have to wait, because a restore point that started during the
        // rewrite may still need to upload the old segments. Reads continue during that wait.
        let sequences = rewrite.sequences().clone();
        let mut old = cx.segments.sealed().range(cx.segments.indexes_of(&sequences));
        if old.clone().any(|sealed| self.waits_for_cut(cx, sealed)) {
            cx.reads.hold_back(cx.common, None);
            return false;
        }

        // The old segments cannot be replaced while they are in use. Hold back new reads of them, because a steady
        // stream of reads could delay the swap forever.
        let is_in_use = old.any(|sealed| cx.is_in_use(sealed));
        cx.reads.hold_back(cx.common, is_in_use.then_some(sequences));
        !is_in_use
    }

    /// Called when one of the rewrite's disk requests completes.
    pub fn on_rewrite_done(&mut self, common: &mut Common, done: &DiskDone) {
        if let Some(rewrite) = &mut self.rewrite
            && let Err(failure) = rewrite.on_done(done)
        {
            common.fail(failure);
        }
    }

    /// Replaces the old segments with the new one, or schedules a retry if the rewrite was discarded.
    fn on_ended(&mut self, cx: &mut CleanContext<'_, '_>, rewrite: &mut Rewrite) {
        let indexes = cx.segments.indexes_of(rewrite.sequences());
        let Some(new) = rewrite.finish(cx.io.memory) else {
            let retry =
                CleaningState::RetryAt(cx.io.now.monotonic + cx.common.config.ticks(RETRY_TICKS));
            cx.segments.set_cleaning(indexes, retry);
            cx.common.counters.cleanings_discarded += 1;
            if rewrite.repair_counts().is_some() {
                cx.damage.give_up_rewrite(cx.common, cx.segments);
            }
            return;
        };

        let mut old_bytes = 0;
        for _ in indexes.clone() {
            let old = self.take_segment(cx, indexes.start);
            old_bytes += old.written_bytes();
            if old.sequence == new.sequence {
                // The rename has already replaced this old segment's file with the new one, so the old file only has to
                // be closed.
                cx.common.request(cx.io, Purpose::Close, DiskRequest::Close { file: old.file });
            } else {
                self.remove(cx, &old);
            }
        }

        cx.common.counters.cleanings += 1;
        cx.common.counters.bytes_reclaimed += old_bytes.saturating_sub(new.written_bytes());
        cx.common.counters.records_compacted += rewrite.records_compacted();
        let sequence = new.sequence;
        cx.put_segment(indexes.start, new);

        if let Some(counts) = rewrite.repair_counts() {
            // An entry fetched from another replica may contain superseded records that this replica had already
            // removed, so compaction must scan again.
            cx.compactor.start_over(cx.reads);
            counts.report(cx.common, sequence, false);
        }
    }

    /// Called when a disk request for an old segment's file completes. After the last such request, the file may become
    /// a spare for reuse.
    pub fn on_removal_done(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        preparer: &mut Preparer,
        done: DiskDone,
    ) {
        let Some(spare) = self.removals.on_done(common, io, done) else { return };
        // During an erasure, discard the file instead of reusing it, because a reused file keeps its old bytes.
        let surplus =
            if self.erasure.is_some() { Some(spare) } else { preparer.offer_spare(spare) };
        if let Some(surplus) = surplus {
            surplus.discard(common, io);
        }
    }

    /// Continues removing a discarded spare file. The steps are to close the file, to remove it and, during an erasure,
    /// to fsync the directory.
    pub fn on_spare_done(
        &self,
        common: &mut Common,
        io: &mut Io<'_>,
        step: Purpose,
        has_failed: bool,
    ) {
        let LogConfig { directory, lane, .. } = common.config;
        match step {
            Purpose::CloseSpare(sequence) => {
                let path = name::preparation(directory, lane, sequence);
                common.request(io, Purpose::RemoveSpare, DiskRequest::Remove { path });
            }
            // Outside an erasure, it does not matter whether the removal succeeded or is durable. An erasure needs
            // both, so that a power failure cannot bring the file back after the erasure has finished.
            _ if self.erasure.is_none() => {}
            _ if has_failed => common.fail(LogFailure::Write),
            Purpose::RemoveSpare => {
                let path = name::folder(directory, lane);
                common.request(io, Purpose::SyncSpareRemoval, DiskRequest::SyncFolder { path });
            }
            _ => {}
        }
    }

    /// Releases the memory and forgets all files. No disk request may be in flight.
    pub fn abandon(&mut self, memory: &mut dyn Memory) {
        if let Some(mut rewrite) = self.rewrite.take() {
            rewrite.finish(memory);
        }
        self.removals.abandon();
    }
}
