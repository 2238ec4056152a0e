//! The repair interface for the shard. The shard asks which entry is missing, and supplies another replica's copy.
//!
//! Two components may be waiting for such a copy. Normally `crate::repair` overwrites the damaged entry in place. But
//! if the two replicas have cleaned the entry differently, the cleaner has to rewrite the whole segment to insert the
//! copy.

use corelog_base::io::disk::DiskDone;
use corelog_base::io::memory::{Memory, Piece};
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::Lsn;

use crate::Log;
use crate::format::name;
use crate::read::ReadContext;
use crate::repair::RepairContext;
use crate::step::{Io, LossKind, LostFile, Phase};
use crate::store::segment::{IndexLocation, SealedSegment};

impl Log {
    /// Issues the scrub's next read if it is due.
    pub(super) fn advance_scrub(&mut self, io: &mut Io<'_>) {
        let now = io.now.monotonic;
        let due = self.damage.scrub().deadline(&self.common, &self.segments);
        if due.is_none_or(|due| now < due) {
            return;
        }
        let Self { common, tail, writer, segments, partitions, .. } = self;
        let cx =
            &mut ReadContext { io, common, tail, writer, segments, partitions, is_closing: false };
        self.damage.advance_scrub(&mut self.reads, cx);
    }

    /// Whether the log is searching for a corrupt entry that a reader hit.
    pub fn is_locating_damage(&self) -> bool {
        self.damage.scrub().is_searching()
    }

    /// Whether a durable entry was found to be unreadable since startup, other than those that no replica can read.
    pub fn is_damaged(&self) -> bool {
        self.damage.next_replaceable(Lsn(0)).is_some()
    }

    /// Whether [`Self::readable_end`] is below entries that are known to have been durable, as opposed to torn.
    pub fn ends_at_corruption(&self) -> bool {
        self.is_damaged() || self.is_dormant() && self.damage.is_cut_short()
    }

    /// Whether the log has entries that no replica can read, and that could not be marked as lost.
    pub fn has_lost_ranges(&self) -> bool {
        self.damage.has_lost_ranges()
    }

    pub fn is_in_lost_range(&self, lsn: Lsn) -> bool {
        self.damage.is_in_lost_range(lsn)
    }

    /// Called when no replica has this committed entry, and [`Self::mark_lost`] has failed. If the log has entries
    /// beyond it, it keeps serving them.
    pub fn mark_range_lost(&mut self, io: &mut Io<'_>, lsn: Lsn) {
        if lsn >= self.tail.next_lsn {
            return;
        }
        let sealed_end = self.segments.sealed_with(lsn).map(|sealed| sealed.end_lsn);
        self.damage.add_lost_range(lsn..sealed_end.unwrap_or(self.tail.next_lsn));
        // Recovery would end the log at the entry, unless its segment has a footer by then.
        if sealed_end.is_none() && self.lifecycle.is_running() {
            self.appender().roll_early(io);
        }
    }

    /// Single-replica lanes only: whether recovery found durable entries missing or corrupt in a segment that still
    /// exists.
    pub fn has_incomplete_segment(&self) -> bool {
        let is_incomplete =
            |sealed: &SealedSegment| matches!(sealed.index_location, IndexLocation::Incomplete);
        self.segments.sealed().iter().any(is_incomplete)
    }

    /// Returns whether a repair may still succeed, or `None` if the entry is not known to be corrupt.
    pub fn corruption_at(&self, lsn: Lsn) -> Option<bool> {
        self.damage.is_repairable(lsn)
    }

    /// True while entries are missing that another replica may have.
    pub fn is_repairing(&self) -> bool {
        let has_corrupt = self.damage.next_repairable().is_some();
        match self.lifecycle.phase() {
            // Recovery may have found that a range of durable entries is missing. Only a dormant log repairs such a
            // range, because a running log has already continued without those entries.
            Phase::Dormant => self.damage.has_missing_range() || has_corrupt,
            Phase::Running => has_corrupt,
            _ => false,
        }
    }

    /// The missing entry that the repair is waiting for, together with the entry's header if that is readable.
    pub fn missing_entry(&self) -> Option<(Lsn, Option<EntryHeader>)> {
        let in_rewrite = self.cleaner.rewrite().and_then(|rewrite| rewrite.missing_entry());
        in_rewrite.map(|lsn| (lsn, None)).or_else(|| self.damage.repair()?.missing_entry())
    }

    /// An entry from the write group that is being rebuilt. Readers cannot reach that group yet. Returns the whole
    /// entry, or only its header if the body is lost.
    pub fn salvaged_entry(
        &self,
        memory: &dyn Memory,
        lsn: Lsn,
    ) -> Option<Result<Vec<u8>, EntryHeader>> {
        self.damage.repair()?.salvaged_entry(memory, lsn)
    }

    /// Path of the segment that is being repaired, relative to the data directory.
    pub fn repair_file(&self) -> Option<Box<str>> {
        let in_place = self.damage.repair().map(|repair| repair.target().sequence);
        let by_rewrite = self.damage.needs_rewrite().map(|(lsn, _)| self.segments.sequence_of(lsn));
        Some(self.file_name(in_place.or(by_rewrite)?))
    }

    /// Path of a lost file, relative to the data directory. For a journal, this is its folder.
    pub fn lost_file_name(&self, lost: LostFile) -> Box<str> {
        match lost.kind {
            LossKind::Journal => format!("{}/", name::JOURNALS).into(),
            _ => self.file_name(lost.sequence),
        }
    }

    /// Path of a segment file, relative to the data directory.
    pub fn file_name(&self, sequence: u64) -> Box<str> {
        name::segment(self.common.config.directory, self.common.config.lane, sequence).relative
    }

    pub(super) fn advance_repair(&mut self, io: &mut Io<'_>) {
        if !matches!(self.lifecycle.phase(), Phase::Dormant | Phase::Running) {
            return;
        }
        // A repair must not begin until the manifest excludes the log's fragments from a replay.
        if !self.manifest.attachment().is_detached() && self.damage.is_repair_due() {
            return;
        }
        let is_dormant = self.lifecycle.is_dormant();
        let cx = &mut RepairContext { io, common: &mut self.common, reads: &mut self.reads };
        self.damage.advance_repair(cx, &self.segments, &self.tail, is_dormant);
    }

    pub(super) fn on_repair_done(&mut self, io: &mut Io<'_>, done: DiskDone) {
        let is_closing = self.lifecycle.is_closing();
        let cx = &mut RepairContext { io, common: &mut self.common, reads: &mut self.reads };
        self.damage.on_repair_done(cx, &self.tail, done, is_closing);
    }

    /// Supplies another replica's copy of the missing entry. Returns false if the copy does not match the entry that
    /// this log has lost.
    pub fn fill_missing(&mut self, io: &mut Io<'_>, entry: Piece) -> bool {
        if self.lifecycle.is_closing() {
            return false;
        }
        let outcome = if let Some(rewrite) = self.cleaner.waiting_repair() {
            Some(rewrite.fill_missing(&self.tail.epochs, io.memory.piece(entry)))
        } else {
            let cx = &mut RepairContext { io, common: &mut self.common, reads: &mut self.reads };
            self.damage.continue_repair(cx, &self.tail, |repair, cx| repair.fill_missing(cx, entry))
        };
        let Some(is_filled) = outcome else { return false };
        self.advance(io);
        is_filled
    }

    /// Supplies only the header of the missing entry, from a replica that has lost the body. If this log has lost only
    /// the header, it can use the supplied header to locate its own intact body.
    pub fn offer_missing_header(&mut self, io: &mut Io<'_>, header: &EntryHeader) {
        if self.lifecycle.is_closing() {
            return;
        }
        let cx = &mut RepairContext { io, common: &mut self.common, reads: &mut self.reads };
        self.damage.continue_repair(cx, &self.tail, |repair, cx| repair.offer_header(cx, header));
        self.advance(io);
    }

    /// Marks the missing entry as lost, because no replica has it. `header` is the entry's header, if another replica
    /// can still read it. Returns false, leaving the range unchanged, if the marker does not fit or no header is known.
    pub fn mark_lost(&mut self, io: &mut Io<'_>, header: Option<EntryHeader>) -> bool {
        if self.lifecycle.is_closing() {
            return false;
        }
        let outcome = if let Some(rewrite) = self.cleaner.waiting_repair() {
            Some(rewrite.mark_lost(&self.tail.epochs, header))
        } else {
            let cx = &mut RepairContext { io, common: &mut self.common, reads: &mut self.reads };
            self.damage.continue_repair(cx, &self.tail, |repair, cx| repair.mark_lost(cx, header))
        };
        let Some(is_marked) = outcome else { return false };
        self.advance(io);
        is_marked
    }

    /// Gives up on repairing the missing entry, because the entry may never have been committed, or because other
    /// replicas have a different version of it.
    pub fn give_up_missing(&mut self, io: &mut Io<'_>) {
        if let Some(rewrite) = self.cleaner.waiting_repair() {
            rewrite.discard();
        }
        let is_closing = self.lifecycle.is_closing();
        let cx = &mut RepairContext { io, common: &mut self.common, reads: &mut self.reads };
        let given_up = if is_closing {
            None
        } else {
            self.damage.continue_repair(cx, &self.tail, |repair, _| repair.give_up())
        };
        // Abandon the repair, because either no in-place repair was waiting for an entry, or the log is no longer
        // allowed to write. If the repair has a disk request in flight, the repair ends when that request completes.
        if given_up.is_none() {
            self.damage.abandon_repair(io.memory);
        }
        self.advance(io);
    }
}
