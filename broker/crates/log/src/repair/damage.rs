//! Tracks damage below the durable end: which entries are corrupt or missing, and what the log does about it. The scrub
//! and readers find corrupt entries, recovery finds missing ranges, and a repair fetches the entries from another
//! replica.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::io::disk::DiskDone;
use corelog_base::io::memory::Memory;
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::Lsn;

use super::scrub::{SCRUB_READ_BYTES, Scrub};
use super::{Outcome, Repair, RepairContext, Target};
use crate::read::{ReadContext, Reads, Scope};
use crate::recover::MissingRange;
use crate::state::tail::Tail;
use crate::step::{Common, LaneRead, LogEvent};
use crate::store::segment::SealedSegment;
use crate::store::segments::Segments;

#[derive(Debug, Default)]
pub struct Damage {
    /// Durable entries found to be unreadable since startup.
    corrupt: BTreeMap<Lsn, Corruption>,
    /// Each range begins with an entry that is lost on all replicas together with its header, and ends with its
    /// segment, because no repair gets past that entry.
    lost_ranges: Vec<Range<Lsn>>,
    missing_range: MissingRangeState,
    /// Whether recovery ended the log below entries that are known to have been durable.
    is_cut_short: bool,
    /// The repair in progress, which covers one segment.
    repair: Option<Box<Repair>>,
    scrub: Scrub,
    /// A corrupt entry that can only be repaired by rewriting its segment, and the time since which it has been waiting
    /// for the cleaner.
    needs_rewrite: Option<(Lsn, Monotonic)>,
    /// Whether the log is running, so that its cleaner can take over a repair.
    has_cleaner: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Corruption {
    /// Another replica may have the entry.
    Repairable,
    /// The entry cannot be repaired, because the lane has a single replica or a repair was abandoned.
    Permanent,
}

/// Durable entries that recovery has found to be missing.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum MissingRangeState {
    #[default]
    None,
    Missing(MissingRange),
    /// The missing range has been repaired on disk. The log must be reopened to read those entries.
    Repaired,
}

impl Damage {
    /// Called when recovery has finished. `scrub_position` is the scrub's position as recorded in the manifest.
    pub fn on_recovered(
        &mut self,
        missing: Option<MissingRange>,
        is_cut_short: bool,
        scrub_position: Option<Lsn>,
    ) {
        self.is_cut_short = is_cut_short;
        self.scrub.resume_at(scrub_position);
        self.missing_range = missing.map_or(MissingRangeState::None, MissingRangeState::Missing);
    }

    /// Whether the log has a missing range. Either a repair may still restore those entries, or it has restored them on
    /// disk and the next recovery will find them.
    pub fn has_missing_range(&self) -> bool {
        self.missing_range != MissingRangeState::None
    }

    /// Whether a corrupt entry can still be repaired. Returns `None` if the entry is not known to be corrupt.
    pub fn is_repairable(&self, lsn: Lsn) -> Option<bool> {
        self.corrupt.get(&lsn).map(|kind| *kind == Corruption::Repairable)
    }

    /// The corrupt entry that is waiting for the cleaner, and when it started waiting.
    pub fn needs_rewrite(&self) -> Option<(Lsn, Monotonic)> {
        self.needs_rewrite
    }

    pub fn repair(&self) -> Option<&Repair> {
        self.repair.as_deref()
    }

    pub fn scrub(&self) -> &Scrub {
        &self.scrub
    }

    pub fn is_cut_short(&self) -> bool {
        self.is_cut_short
    }

    pub fn has_lost_ranges(&self) -> bool {
        !self.lost_ranges.is_empty()
    }

    pub fn is_in_lost_range(&self, lsn: Lsn) -> bool {
        self.lost_ranges.iter().any(|range| range.contains(&lsn))
    }

    pub fn add_lost_range(&mut self, range: Range<Lsn>) {
        self.lost_ranges.retain(|known| known.start != range.start);
        self.lost_ranges.push(range);
    }

    /// The first corrupt entry from this LSN on that another replica may have. Replication ignores the others, because
    /// neither a new leader nor a truncation would bring them back.
    pub fn next_replaceable(&self, from: Lsn) -> Option<Lsn> {
        self.corrupt.range(from..).map(|(lsn, _)| *lsn).find(|lsn| !self.is_in_lost_range(*lsn))
    }

    /// The first corrupt entry from this LSN on.
    pub fn next_corrupt(&self, from: Lsn) -> Option<Lsn> {
        self.corrupt.range(from..).next().map(|(lsn, _)| *lsn)
    }

    /// The first corrupt entry that can still be repaired.
    pub fn next_repairable(&self) -> Option<Lsn> {
        let mut corrupt = self.corrupt.iter();
        corrupt.find(|(_, kind)| **kind == Corruption::Repairable).map(|(lsn, _)| *lsn)
    }

    /// Whether [`Self::advance_repair`] would begin to repair a corrupt entry in a running log.
    #[inline]
    pub fn is_repair_due(&self) -> bool {
        // A repair may wait a long time for a replica that is down, so it yields if an older segment needs one.
        let yields = |repair: &Repair, lsn| repair.is_waiting() && lsn < repair.target().first;
        self.needs_rewrite.is_none()
            && self
                .next_repairable()
                .is_some_and(|lsn| self.repair().is_none_or(|repair| yields(repair, lsn)))
    }

    /// Records that a durable entry is corrupt. The information is not persisted, because the next recovery or read
    /// will find the corruption again.
    pub fn on_corrupt(&mut self, common: &mut Common, segments: &Segments, lsn: Lsn) {
        if self.corrupt.contains_key(&lsn) {
            return;
        }
        let is_repairable = common.config.replicated && !self.is_in_lost_range(lsn);
        let kind = if is_repairable { Corruption::Repairable } else { Corruption::Permanent };
        self.corrupt.insert(lsn, kind);
        self.scrub.forget_last_search();
        let sequence = segments.sequence_of(lsn);
        common.events.push_back(LogEvent::Damaged { lsn, sequence });
    }

    /// Called when a single-partition read has hit damage in this segment. Searches the segment for the corrupt entry,
    /// so that an intact version can be fetched from another replica.
    pub fn locate(&mut self, common: &Common, segments: &Segments, tail: &Tail, sequence: u64) {
        let active = segments.active().filter(|active| active.sequence == sequence);
        let (first, end) = match (segments.find_sealed(sequence), active) {
            _ if !common.config.replicated => return,
            (Some(sealed), _) => (sealed.first_lsn, sealed.end_lsn.min(tail.stored_end)),
            (None, Some(active)) => (active.first_lsn, tail.stored_end),
            (None, None) => return,
        };
        // If this segment already has a known corrupt entry, no search is needed, because the repair of that entry
        // checks the whole segment.
        if first < end && self.next_corrupt(first).is_none_or(|corrupt| corrupt >= end) {
            self.scrub.search(sequence, first, end);
        }
    }

    /// Issues the scrub's next read once it is due.
    pub fn advance_scrub(&mut self, reads: &mut Reads, cx: &mut ReadContext<'_, '_>) {
        let now = cx.io.now.monotonic;
        let Some(from) = self.scrub.next_read(cx.common, cx.segments, cx.tail, now) else { return };
        let bytes_before = cx.common.counters.scrub_bytes;
        let read = match reads.read_lane_from_disk(cx, from, SCRUB_READ_BYTES, Scope::Scrub) {
            LaneRead::Waiting(read) => Some(read),
            _ => None,
        };
        self.scrub.on_submitted(read, from, bytes_before, now);
    }

    pub fn on_scrub_read(
        &mut self,
        common: &mut Common,
        segments: &Segments,
        answer: LaneRead,
        now: Monotonic,
    ) {
        self.scrub.on_read(common, segments, answer, now);
    }

    /// Returns the repair target for the segment that holds this entry. Returns `None` for a sealed segment whose
    /// entries are not all durable yet. For the active segment, the target covers only the durable part.
    fn segment_with(&self, segments: &Segments, tail: &Tail, lsn: Lsn) -> Option<Target> {
        let mut target = match (segments.sealed_with(lsn), segments.active()) {
            (Some(sealed), _) if sealed.end_lsn > tail.stored_end => return None,
            (Some(sealed), _) => target_of(sealed, sealed.first_lsn, sealed.end_lsn),
            (None, Some(active)) if active.first_lsn <= lsn && lsn < tail.stored_end => Target {
                sequence: active.sequence,
                file: active.file,
                nonce: active.nonce,
                first: active.first_lsn,
                end: tail.stored_end,
                end_position: active.stored_position,
                epochs: None,
                corrupt: Vec::new(),
                is_missing_range: false,
                is_rewritten: false,
            },
            (None, _) => return None,
        };
        target.epochs = Some(tail.epochs.clone());
        target.corrupt =
            self.corrupt.range(target.first..target.end).map(|(lsn, _)| *lsn).collect();
        Some(target)
    }

    /// Starts repairing the next damaged segment, if no repair is in progress. A missing range is repaired only while
    /// the log is dormant, that is, recovered but not yet accepting appends.
    pub fn advance_repair(
        &mut self,
        cx: &mut RepairContext<'_, '_>,
        segments: &Segments,
        tail: &Tail,
        is_dormant: bool,
    ) {
        self.has_cleaner = !is_dormant;

        if !is_dormant
            && self.is_repair_due()
            && let Some(mut repair) = self.repair.take()
        {
            repair.release(cx.io.memory);
        }
        if self.repair.is_some() || self.needs_rewrite.is_some() {
            return;
        }

        let corrupt = self.next_repairable().and_then(|lsn| self.segment_with(segments, tail, lsn));
        let target = corrupt.or_else(|| match self.missing_range {
            MissingRangeState::Missing(missing) if is_dormant => {
                let sealed = segments.find_sealed(missing.sequence)?;
                let end_position = sealed.file_bytes;
                Some(Target {
                    end_position,
                    is_missing_range: true,
                    ..target_of(sealed, missing.first, missing.end)
                })
            }
            _ => None,
        });
        if let Some(target) = target {
            let mut repair = Box::new(Repair::new(cx.common.config.lane, target));
            repair.scan_on(cx);
            self.keep_repair(cx, tail, repair);
        }
    }

    /// Called when one of the repair's disk requests completes.
    pub fn on_repair_done(
        &mut self,
        cx: &mut RepairContext<'_, '_>,
        tail: &Tail,
        done: DiskDone,
        is_closing: bool,
    ) {
        let Some(mut repair) = self.repair.take() else { return };
        if cx.common.failure.is_some() || is_closing {
            repair.abandon();
        }
        repair.on_done(cx, done);
        self.keep_repair(cx, tail, repair);
    }

    /// If a repair is waiting for a missing entry, calls `change` to continue that repair. Returns `None` if there is
    /// no such repair or the log may no longer write.
    pub fn continue_repair<T>(
        &mut self,
        cx: &mut RepairContext<'_, '_>,
        tail: &Tail,
        change: impl FnOnce(&mut Repair, &mut RepairContext<'_, '_>) -> T,
    ) -> Option<T> {
        if cx.common.failure.is_some() {
            return None;
        }
        let mut repair = self.repair.take_if(|repair| repair.is_waiting())?;
        let result = change(&mut repair, cx);
        self.keep_repair(cx, tail, repair);
        Some(result)
    }

    /// Stores a repair that is still running, or reports its result if it has finished.
    fn keep_repair(
        &mut self,
        cx: &mut RepairContext<'_, '_>,
        tail: &Tail,
        mut repair: Box<Repair>,
    ) {
        let Some(outcome) = repair.outcome() else {
            self.repair = Some(repair);
            return;
        };

        repair.release(cx.io.memory);
        let Target { sequence, is_missing_range, ref corrupt, .. } = *repair.target();
        match outcome {
            Outcome::Abandoned => return,
            Outcome::Partial => {}
            Outcome::Intact => self.corrupt.retain(|lsn, _| !corrupt.contains(lsn)),
            // The in-place repair has failed. Below the latest lane checkpoint, each replica may have cleaned the entry
            // differently, so the original bytes may no longer exist anywhere. Let the cleaner rewrite the segment with
            // another replica's version instead.
            Outcome::GivenUp(from)
                if self.has_cleaner && from < tail.housekeeping.cleanable_end() =>
            {
                self.corrupt.retain(|lsn, _| *lsn >= from || !corrupt.contains(lsn));
                self.corrupt.insert(from, Corruption::Repairable);
                self.needs_rewrite = Some((from, cx.io.now.monotonic));
                return;
            }
            Outcome::GivenUp(from) => {
                cx.common.counters.repairs_given_up += 1;
                for lsn in corrupt {
                    // The repair proceeds in LSN order, so the earlier entries are intact now.
                    if *lsn < from {
                        self.corrupt.remove(lsn);
                    } else {
                        self.corrupt.insert(*lsn, Corruption::Permanent);
                    }
                }
                if !is_missing_range {
                    self.corrupt.insert(from, Corruption::Permanent);
                    let event = LogEvent::Unrepairable { lsn: from, sequence };
                    cx.common.events.push_back(event);
                    return;
                }
            }
        }

        // Report any progress, even if the repair gave up later. If the repair made no progress, drop the missing range
        // so that the repair is not retried. The log then ends before that range.
        if repair.counts().rewritten > 0 || repair.is_missing_range_filled() {
            if is_missing_range {
                self.missing_range = MissingRangeState::Repaired;
            }
            repair.counts().report(cx.common, sequence, is_missing_range);
        } else if is_missing_range {
            self.missing_range = MissingRangeState::None;
            let event = LogEvent::Unrepairable { lsn: tail.next_lsn, sequence };
            cx.common.events.push_back(event);
        }
    }

    /// Called when the cleaner cannot repair the segment either.
    pub fn give_up_rewrite(&mut self, common: &mut Common, segments: &Segments) {
        let Some((lsn, _)) = self.needs_rewrite.take() else { return };
        let end = segments.sealed_with(lsn).map_or(Lsn(u64::MAX), |sealed| sealed.end_lsn);
        for (_, kind) in self.corrupt.range_mut(lsn..end) {
            *kind = Corruption::Permanent;
        }
        common.counters.repairs_given_up += 1;
        common
            .events
            .push_back(LogEvent::Unrepairable { lsn, sequence: segments.sequence_of(lsn) });
    }

    /// Abandons the repair, because the log is closing or is continuing without the missing entries.
    pub fn abandon_repair(&mut self, memory: &mut dyn Memory) {
        self.missing_range = MissingRangeState::None;
        if let Some(repair) = &mut self.repair {
            repair.abandon();
        }
        if let Some(mut repair) = self.repair.take_if(|repair| repair.outcome().is_some()) {
            repair.release(memory);
        }
    }

    /// True if a repair is reading or writing this segment.
    pub fn is_rewriting(&self, sequence: u64) -> bool {
        let repair = self.repair.as_ref().filter(|repair| !repair.is_waiting());
        repair.is_some_and(|repair| repair.target().sequence == sequence)
    }

    /// Forgets the corrupt entries in a segment that is being dropped or replaced.
    pub fn forget_segment(&mut self, memory: &mut dyn Memory, sealed: &SealedSegment) {
        self.corrupt.retain(|lsn, _| *lsn < sealed.first_lsn || sealed.end_lsn <= *lsn);
        self.lost_ranges.retain(|range| !(sealed.first_lsn..sealed.end_lsn).contains(&range.start));
        self.needs_rewrite.take_if(|(lsn, _)| !self.corrupt.contains_key(lsn));
        let is_here = |repair: &mut Box<Repair>| repair.target().sequence == sealed.sequence;
        if let Some(mut repair) = self.repair.take_if(is_here) {
            repair.release(memory);
        }
    }
}

/// Returns the repair target for a sealed segment that should hold the entries from `first` up to `end`.
fn target_of(sealed: &SealedSegment, first: Lsn, end: Lsn) -> Target {
    let SealedSegment { sequence, file, nonce, write_groups_end, .. } = *sealed;
    let end_position = write_groups_end;
    let epochs = None;
    let corrupt = Vec::new();
    Target {
        sequence,
        file,
        nonce,
        first,
        end,
        end_position,
        epochs,
        corrupt,
        is_missing_range: false,
        is_rewritten: sealed.replaces_through.is_some(),
    }
}
