//! The cleaner gives back the space of dead entries, wherever they lie (I16). Each replica cleans its own files.
//!
//! ```text
//! before   │ 0 1 2 3 │ 4 5 6 7 │ 8 9 │ 10 = lane checkpoint …        only 2 and 8 are alive
//! after    │ gap 0..2, 2, gap 3..8, 8, gap 9..10 │ 10 …
//! ```
//! The cleaner never decides that a record is dead. Committed log starts and local starts, deleted topics and compaction points do. It
//! drops the oldest segment if nothing in it is alive, and rewrites other segments below the latest lane checkpoint.
//!
//! Read next: `plan` chooses segments, `rewrite` replaces them, `removal` removes old files.
//! `broker/docs/internals/decisions/0010` has the reasons.

pub mod erase;
mod live_map;
mod output;
mod plan;
mod removal;
mod rewrite;
mod source;
mod thinning;

use corelog_base::io::disk::DiskOrder;
use corelog_base::io::memory::Memory;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::Lsn;
use erase::Erasure;
pub use output::Output;
use plan::{Candidate, Readiness, choose_run};
use removal::Removals;
pub use rewrite::Rewrite;
use rewrite::Stage;

use crate::compact::Compactor;
use crate::format::COMMITS_START;
use crate::read::{ReadContext, Reads};
use crate::repair::RepairCounts;
use crate::repair::damage::Damage;
use crate::retention::Retainer;
use crate::state::partitions::Partitions;
use crate::state::tail::Tail;
use crate::step::{Common, Io, LaneRead, Priority, Purpose};
use crate::store::manifest::ManifestFile;
use crate::store::segment::{CleaningState, IndexLocation, SealedSegment};
use crate::store::segments::Segments;
use crate::write::writer::Writer;

/// Ticks for which a half-alive segment waits, since the rest often expires soon. Emptier segments wait less.
const WAIT_TICKS: u64 = 120;
/// Ticks until a discarded rewrite is tried again.
const RETRY_TICKS: u64 = 5;
/// Ticks for which the file of a removed segment waits for reuse.
const SPARE_TICKS: u64 = 120;
/// A repair is given up if its segment may not be rewritten within this time. Short, since elections may wait for it.
const REPAIR_WAIT: Nanos = Nanos::from_secs(2);

#[derive(Debug, Default)]
pub struct Cleaner {
    pub rewrite: Option<Box<Rewrite>>,
    pub removals: Removals,
    /// Entries from this LSN on must be kept for the shard. See [`super::Log::set_needed_from`].
    pub needed_from: Lsn,
    /// The operator has paused rewrites and compaction. Repairs, and dropping the oldest segments, go on.
    pub is_paused: bool,
    pub erasure: Option<Erasure>,
    /// The disk had no room for another segment at the last look.
    is_space_low: bool,
    /// Time from which the longest-waiting segment has been due for a rewrite.
    due_at: Monotonic,
    /// Bytes of the segments that wait for a rewrite.
    pub cleanable_bytes: u64,
}

/// The parts of the log that the cleaner uses.
pub struct CleanContext<'a, 'i> {
    pub io: &'a mut Io<'i>,
    pub common: &'a mut Common,
    pub tail: &'a mut Tail,
    pub writer: &'a mut Writer,
    pub segments: &'a mut Segments,
    pub manifest: &'a mut ManifestFile,
    pub partitions: &'a mut Partitions,
    pub reads: &'a mut Reads,
    pub damage: &'a mut Damage,
    pub compactor: &'a mut Compactor,
    pub retention: &'a Retainer,
    /// Entries below this LSN are committed. `None` while recovered log starts may still be truncated.
    pub committed_end: Option<Lsn>,
    /// See [`super::Log::cleanable_end`].
    pub cleanable_end: Lsn,
    /// Smallest file that is worth reusing, in bytes.
    pub reusable_bytes: u64,
}

impl CleanContext<'_, '_> {
    fn read_from_disk(&mut self, from: Lsn, bytes: u32, is_thorough: bool) -> LaneRead {
        let Self { io, common, tail, writer, segments, partitions, reads, .. } = self;
        let cx =
            &mut ReadContext { io, common, tail, writer, segments, partitions, is_closing: false };
        reads.read_lane_from_disk(cx, from, bytes, is_thorough)
    }

    fn is_in_use(&self, sealed: &SealedSegment) -> bool {
        self.reads.is_reading(sealed.sequence)
            || self.retention.is_reading(sealed.sequence)
            || self.damage.is_rewriting(sealed.sequence)
            || self.segments.is_writing_footer(sealed.sequence)
            || self.common.has_order(Purpose::CopyRead(sealed.sequence))
    }

    /// Takes a segment out of the log.
    fn take_segment(&mut self, at: usize) -> SealedSegment {
        let sealed = self.segments.remove_sealed(at);
        self.manifest.on_segments_changed();
        self.damage.forget_segment(self.io.memory, &sealed);
        self.reads.forget_places(self.io.memory, sealed.sequence);
        self.compactor.on_cleaned(&sealed);
        sealed.parts.iter().for_each(|part| self.partitions.drop_part(part));
        sealed
    }
}

impl Cleaner {
    /// When [`Self::advance`] has something to do, if only time passes.
    pub fn deadline(&self) -> Option<Monotonic> {
        self.rewrite
            .as_ref()
            .filter(|rewrite| rewrite.can_continue())
            .map(|rewrite| rewrite.pace.resume_at)
    }

    /// The rewrite, if it waits for an entry from another replica.
    pub fn waiting_repair(&mut self) -> Option<&mut Rewrite> {
        self.rewrite.as_deref_mut().filter(|rewrite| rewrite.missing_entry().is_some())
    }

    pub fn is_idle(&self) -> bool {
        self.rewrite.is_none() && self.removals.is_empty()
    }

    /// True if the segment has to stay as it is, however little of it is alive.
    fn is_pinned(&self, cx: &CleanContext<'_, '_>, sealed: &SealedSegment) -> bool {
        // The active segment's checkpoint must be durable before an older one goes.
        cx.segments.active().is_none_or(|active| active.durable_position == COMMITS_START)
            || cx.committed_end < Some(sealed.end_lsn)
            || cx.writer.pipeline.is_in_flight(sealed.file)
            || sealed.replay_end > self.needed_from.0
    }

    fn may_rewrite(&self, cx: &CleanContext<'_, '_>, sealed: &SealedSegment) -> bool {
        !self.is_pinned(cx, sealed)
            && sealed.first_lsn < cx.cleanable_end
            && !sealed.is_empty()
            && cx.tail.epochs.of(sealed.first_lsn).is_some()
    }

    /// Drops the segments that recovery has found void or empty. Only then are the sealed ones sorted by sequence and LSN.
    pub fn drop_unused(&mut self, cx: &mut CleanContext<'_, '_>) {
        while let Some(at) = cx.segments.sealed().iter().position(|sealed| sealed.is_unused) {
            self.drop_segment(cx, at);
        }
    }

    fn drop_segment(&mut self, cx: &mut CleanContext<'_, '_>, at: usize) {
        let sealed = cx.take_segment(at);
        cx.common.counters.segments_dropped += 1;
        cx.common.counters.bytes_reclaimed += sealed.written_bytes();
        self.remove(cx, &sealed);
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
        // Only the header of a rewritten segment tells recovery to ignore the files that it replaces. So they go first.
        if !self.removals.is_empty() {
            return;
        }
        if let Some((lsn, since)) = cx.damage.needs_rewrite {
            return self.begin_repair(cx, lsn, since);
        }
        (self.cleanable_bytes, self.due_at) = (0, cx.io.now.monotonic);
        let candidates: Vec<_> =
            (0..cx.segments.sealed().len()).map(|at| self.assess(cx, at)).collect();
        let run = choose_run(&candidates, cx.common.config.segment_bytes, self.is_space_low);
        let Some(run) = run.filter(|_| !self.is_paused) else { return };
        if let Some(erasure) = &mut self.erasure {
            let kept_bytes =
                candidates[run.clone()].iter().map(|candidate| candidate.kept_bytes).sum();
            erasure.on_rewrite(kept_bytes, cx.io.now.monotonic);
        }
        self.rewrite = Some(Box::new(Rewrite::new(cx, run)));
    }

    fn may_drop_oldest(&self, cx: &CleanContext<'_, '_>) -> bool {
        let sealed = cx.segments.sealed();

        let Some(oldest) = sealed.front() else { return false };
        // The first segment of a replicated log stays until the first one with batches has expired: a log that still has all
        // its batches can send them to a new follower without a snapshot.
        let decisive = match cx.common.config.replicated && oldest.first_lsn == Lsn(0) {
            true => sealed.iter().find(|sealed| !sealed.parts.is_empty()),
            false => Some(oldest),
        };
        decisive.is_some_and(|sealed| sealed.is_expired(cx.partitions))
            && !self.is_pinned(cx, oldest)
            && !cx.is_in_use(oldest)
    }

    fn remove(&mut self, cx: &CleanContext<'_, '_>, sealed: &SealedSegment) {
        // A reused file takes new records, so the reserve is filled up first.
        let is_reserve_whole =
            cx.common.free_bytes.is_none_or(|free| free >= cx.common.config.reserve_bytes);
        // A segment that was sealed early is larger than the next one needs to be.
        let is_worth_keeping = sealed.file_bytes >= cx.reusable_bytes
            && (sealed.is_unused || 2 * sealed.written_bytes() >= sealed.file_bytes);
        // The metadata lane rarely needs another segment, and does not watch the free space.
        let ticks = if cx.common.config.has_topics() { SPARE_TICKS } else { 0 };
        let until = cx.io.now.monotonic + cx.common.config.ticks(ticks);
        self.removals.push(sealed, is_reserve_whole && is_worth_keeping, until);
    }

    /// Gives up spare files that other lanes may need, and polls the free space while this lane has files to give back.
    fn watch_space(&mut self, cx: &mut CleanContext<'_, '_>) {
        let until = if self.is_space_low { Monotonic::NEVER } else { cx.io.now.monotonic };
        for spare in cx.segments.preparer.take_spares(until) {
            cx.common.discard_spare(cx.io, spare);
        }
        let has_more = cx.segments.preparer.has_spares()
            || cx.segments.sealed().len() > usize::from(cx.common.config.bucket.is_none());
        if cx.common.config.has_topics()
            && (has_more || self.is_space_low)
            && !cx.common.has_order(Purpose::Space)
        {
            let directory = cx.common.config.directory;
            cx.common.order(cx.io, Purpose::Space, DiskOrder::Space { directory });
        }
    }

    /// The free space of the disk was measured.
    pub fn on_space(&mut self, common: &Common) {
        let needed = common.config.reserve_bytes.saturating_add(common.config.segment_bytes);
        self.is_space_low = common.free_bytes.is_some_and(|free| free < needed);
    }

    /// Decides whether a sealed segment is due for a rewrite.
    fn assess(&mut self, cx: &mut CleanContext<'_, '_>, at: usize) -> Candidate {
        let sealed = &cx.segments.sealed()[at];
        let now = cx.io.now.monotonic;
        let SealedSegment { first_lsn, end_lsn, file_bytes, .. } = *sealed;
        let superseded = cx.compactor.superseded_in(first_lsn..end_lsn);
        let kept_bytes = kept_bytes(sealed, superseded.bytes);
        let kept_points =
            sealed.point_count() * kept_bytes.min(sealed.batch_bytes) / sealed.batch_bytes.max(1);

        let is_cheap = superseded.bytes > 0
            && !cx.compactor.is_scanning()
            && file_bytes <= cx.common.config.segment_bytes / 64;
        let eighths_max = if self.is_space_low { 7 } else { 4 };
        let is_erased =
            self.erasure.is_some_and(|erasure| erasure.is_due(sealed, cx.partitions, now));
        let is_urgent = superseded.is_strict || is_cheap || is_erased;
        let is_worthwhile = is_urgent || 8 * kept_bytes <= eighths_max * file_bytes;

        let state = match sealed.cleaning {
            CleaningState::RetryAt(at) if now < at => sealed.cleaning,
            _ if !is_worthwhile => CleaningState::NotWorthwhile,
            CleaningState::WorthwhileSince(_) => sealed.cleaning,
            _ => CleaningState::WorthwhileSince(now),
        };

        // The more of a segment is alive, the longer it waits: entries that die meanwhile need no copy.
        let wait = match is_urgent || self.is_space_low {
            true => Nanos(0),
            false => cx.common.config.ticks(2 * WAIT_TICKS * kept_bytes / file_bytes),
        };

        let is_corrupt = cx.damage.next_corrupt(first_lsn).is_some_and(|lsn| lsn < end_lsn);
        let is_possible = self.may_rewrite(cx, sealed)
            && (end_lsn <= cx.cleanable_end || superseded.is_strict)
            && (!is_corrupt || sealed.is_expired(cx.partitions));
        let room = cx
            .common
            .free_bytes
            .map_or(u64::MAX, |free| free.saturating_sub(cx.common.config.reserve_least_bytes));
        let readiness = match state {
            // The new file must fit, and only a tiny one may take from the metadata's reserve.
            _ if !is_possible || kept_bytes > room.max(32 << 10) => Readiness::Pinned,
            CleaningState::RetryAt(_) => Readiness::Pinned,
            CleaningState::WorthwhileSince(since) if now >= since + wait => {
                self.due_at = self.due_at.min(since + wait);
                Readiness::Due
            }
            _ => Readiness::Idle,
        };

        self.cleanable_bytes += if is_worthwhile && is_possible { file_bytes } else { 0 };
        cx.segments.set_cleaning(at..at + 1, state);
        let is_adjacent = at > 0 && cx.segments.sealed()[at - 1].end_lsn == first_lsn;
        Candidate { file_bytes, kept_bytes, kept_points, readiness, is_adjacent }
    }

    fn begin_repair(&mut self, cx: &mut CleanContext<'_, '_>, lsn: Lsn, since: Monotonic) {
        let is_target = |sealed: &SealedSegment| {
            (sealed.first_lsn..sealed.end_lsn).contains(&lsn) && self.may_rewrite(cx, sealed)
        };
        if let Some(at) = cx.segments.sealed().iter().position(is_target) {
            self.rewrite.insert(Box::new(Rewrite::new(cx, at..at + 1))).repair =
                Some(RepairCounts::default());
        } else if cx.io.now.monotonic >= since + REPAIR_WAIT {
            cx.damage.give_up_rewrite(cx.common, cx.segments);
        }
    }

    /// Continues the work in progress. True if a rewrite has ended, so that the next one may be due.
    pub fn advance(&mut self, cx: &mut CleanContext<'_, '_>) -> bool {
        let has_ended = self.rewrite.as_mut().is_some_and(|rewrite| {
            let is_repair = rewrite.repair.is_some();
            if !is_repair
                && rewrite.can_continue()
                && (self.is_paused || cx.damage.needs_rewrite.is_some())
            {
                rewrite.discard();
            }
            let priority = match self.is_space_low || is_repair {
                true => Priority::Urgent,
                false => Priority::by_age(self.due_at, cx.io.now.monotonic, &cx.common.config),
            };
            rewrite.advance(cx, priority);

            let old = || cx.segments.sealed().range(cx.segments.indexes_of(&rewrite.run.sequences));
            match rewrite.stage() {
                Stage::Done => {
                    // The old segments stay while they are in use. New reads are held back, or they could delay the
                    // swap for ever.
                    let is_in_use = old().any(|sealed| cx.is_in_use(sealed));
                    cx.reads.hold_back(cx.common, is_in_use.then(|| rewrite.run.sequences.clone()));
                    !is_in_use
                }
                stage => stage == Stage::Discarded,
            }
        });

        if let Some(mut rewrite) = self.rewrite.take_if(|_| has_ended) {
            self.on_ended(cx, &mut rewrite);
        }

        // If a file were gone while the manifest lists it, the next start would report a loss.
        if cx.manifest.lists_current_segments() {
            self.removals.advance(cx.common, cx.io);
        }
        has_ended
    }

    /// Puts the new segment in the place of the old ones, or postpones them.
    fn on_ended(&mut self, cx: &mut CleanContext<'_, '_>, rewrite: &mut Rewrite) {
        let indexes = cx.segments.indexes_of(&rewrite.run.sequences);
        let Some(mut new) = rewrite.finish(cx.io.memory) else {
            let retry =
                CleaningState::RetryAt(cx.io.now.monotonic + cx.common.config.ticks(RETRY_TICKS));
            cx.segments.set_cleaning(indexes, retry);
            cx.common.counters.cleanings_discarded += 1;
            if rewrite.repair.is_some() {
                cx.damage.give_up_rewrite(cx.common, cx.segments);
            }
            return;
        };

        let mut old_bytes = 0;
        for _ in indexes.clone() {
            let old = cx.take_segment(indexes.start);
            old_bytes += old.written_bytes();
            match old.sequence == new.sequence {
                // The rename has taken this file's name.
                true => cx.common.order(cx.io, Purpose::Close, DiskOrder::Close { file: old.file }),
                false => self.remove(cx, &old),
            }
        }

        for at in 0..new.parts.len() {
            let partition = cx.partitions.ensure_at(new.parts[at].partition);
            cx.partitions.add_bytes(partition, new.parts[at].bytes);
            if !new.count_expired(&mut cx.partitions.list[partition as usize]) {
                new.stuck_bytes += new.parts[at].expired_bytes;
            }
        }

        // The tail cache still has the removed records.
        cx.writer.evict(cx.io.memory, cx.partitions, |_, oldest| oldest.first_lsn < new.end_lsn);
        cx.common.counters.cleanings += 1;
        cx.common.counters.bytes_reclaimed += old_bytes.saturating_sub(new.written_bytes());
        cx.common.counters.records_compacted += rewrite.records_compacted();
        if let Some(counts) = rewrite.repair {
            // A copy from another replica may have brought superseded records back.
            cx.compactor.start_over(cx.reads);
            counts.report(cx.common, new.sequence, false);
        }

        cx.segments.insert_sealed(indexes.start, new);
    }

    /// Releases the memory, and forgets all files. No disk order may be in flight.
    pub fn abandon(&mut self, memory: &mut dyn Memory) {
        if let Some(mut rewrite) = self.rewrite.take() {
            rewrite.finish(memory);
        }
        self.removals.abandon();
    }
}

/// Estimates the size of a segment after a rewrite.
fn kept_bytes(sealed: &SealedSegment, superseded_bytes: u64) -> u64 {
    let stuck = if sealed.expired_bytes < sealed.batch_bytes { sealed.stuck_bytes } else { 0 };
    let dead = (sealed.expired_bytes - stuck + superseded_bytes).min(sealed.batch_bytes);
    if sealed.replaces_through.is_none() {
        return sealed.batch_bytes - dead;
    }
    // Header, gaps and footer of a rewritten segment shrink only with its batches. Counted as dead, they would have it
    // rewritten forever.
    let unused = match &sealed.index_location {
        IndexLocation::Footer(trailer) => trailer.image_position.saturating_sub(sealed.commits_end),
        _ => 0,
    };
    let used = sealed.file_bytes - unused;
    used - (u128::from(used) * u128::from(dead) / u128::from(sealed.batch_bytes.max(1))) as u64
}
