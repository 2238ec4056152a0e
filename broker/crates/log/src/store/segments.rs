//! The log's segments: the active one, the sealed ones, and the next one, which is being prepared.
//!
//! A roll seals the active segment and activates the prepared one.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};

use corelog_base::io::disk::DiskDone;
use corelog_protocol::ids::Lsn;

use super::footer::FooterWriter;
use super::prepare::{Prepared, Preparer};
use super::segment::{
    ActiveSegment, CleaningState, INDEX_ENTRIES_TARGET, SealedSegment, SpareIndexEntries,
};
use super::sizes::SegmentSizes;
use crate::format::blocks;
use crate::format::segment_header::SegmentHeader;
use crate::state::partitions::{Part, Partition, Partitions};
use crate::state::replica::ReplicaState;
use crate::state::tail::Tail;
use crate::step::{Common, Io, LogConfig};

pub struct Segments {
    active: Option<ActiveSegment>,
    /// The sealed segments, oldest first.
    sealed: VecDeque<SealedSegment>,
    pub preparer: Preparer,
    /// Sequence of the next segment file.
    next_sequence: u64,
    /// Whether the active segment is full and is waiting to be rolled.
    needs_roll: bool,
    /// Whether the log was rebuilt from a snapshot. If so, the first segment since startup invalidates all older ones.
    is_from_snapshot: bool,
    /// Bytes of records that this follower has copied into segments allocated from the disk reserve. Reset when a
    /// regular segment becomes active.
    reserved_bytes: u64,
    footers: FooterWriter,
    /// The sealed segments below this sequence were included in the last count of expired bytes.
    counted_end: u64,
    spare_index_entries: SpareIndexEntries,
}

impl Segments {
    pub fn new() -> Self {
        Self {
            active: None,
            sealed: VecDeque::new(),
            preparer: Preparer::new(),
            next_sequence: 0,
            needs_roll: false,
            is_from_snapshot: false,
            reserved_bytes: 0,
            footers: FooterWriter::default(),
            counted_end: 0,
            spare_index_entries: SpareIndexEntries::default(),
        }
    }

    /// Adopts the segments that recovery found. All of them are sealed.
    pub fn on_recovered(
        &mut self,
        sealed: Vec<SealedSegment>,
        next_sequence: u64,
        is_from_snapshot: bool,
    ) {
        self.sealed = sealed.into();
        self.footers.on_sealed();
        self.next_sequence = next_sequence;
        self.is_from_snapshot = is_from_snapshot;
    }

    /// Returns the active segment, or `None` until the first segment since startup is ready.
    pub fn active(&self) -> Option<&ActiveSegment> {
        self.active.as_ref()
    }

    pub fn active_mut(&mut self) -> Option<&mut ActiveSegment> {
        self.active.as_mut()
    }

    /// The sealed segments, oldest first.
    pub fn sealed(&self) -> &VecDeque<SealedSegment> {
        &self.sealed
    }

    pub fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    pub fn len(&self) -> usize {
        self.sealed.len() + usize::from(self.active.is_some())
    }

    /// Bytes that were written to the segments.
    pub fn stored_bytes(&self) -> u64 {
        let sealed: u64 = self.sealed.iter().map(SealedSegment::written_bytes).sum();
        sealed + self.active().map_or(0, |active| active.position)
    }

    pub fn find_sealed(&self, sequence: u64) -> Option<&SealedSegment> {
        self.sealed.iter().find(|sealed| sealed.sequence == sequence)
    }

    /// The sealed segment that contains this entry.
    pub fn sealed_with(&self, lsn: Lsn) -> Option<&SealedSegment> {
        self.sealed.iter().find(|sealed| sealed.first_lsn <= lsn && lsn < sealed.end_lsn)
    }

    /// The sealed segments that contain at least one non-local entry.
    pub fn sealed_with_entries(&self) -> impl Iterator<Item = &SealedSegment> + Clone {
        self.sealed.iter().filter(|sealed| sealed.end_lsn > sealed.first_lsn)
    }

    /// Sequence of the segment that contains this entry.
    pub fn sequence_of(&self, lsn: Lsn) -> u64 {
        let active = self.active.as_ref().map_or(0, |active| active.sequence);
        self.sealed_with(lsn).map_or(active, |sealed| sealed.sequence)
    }

    /// Indexes of the sealed segments with these sequences.
    pub fn indexes_of(&self, sequences: &RangeInclusive<u64>) -> Range<usize> {
        self.sealed.partition_point(|sealed| sealed.last_sequence() < *sequences.start())
            ..self.sealed.partition_point(|sealed| sealed.sequence <= *sequences.end())
    }

    /// A partition's data in sealed segments, starting at the first segment that may hold live batches.
    pub fn parts_from<'a>(
        &'a self,
        partition: &Partition,
    ) -> impl Iterator<Item = (&'a SealedSegment, &'a Part)> + use<'a> {
        let id = partition.id;
        let indexes = self.indexes_of(&(partition.expiry.first_sequence..=u64::MAX));
        self.sealed.range(indexes).filter_map(move |sealed| Some((sealed, sealed.find(id)?)))
    }

    /// Recounts expired bytes wherever a log start offset has moved or a segment was sealed.
    pub fn count_expired(&mut self, partitions: &mut Partitions) {
        let end = self.sealed.back().map_or(0, |last| last.last_sequence() + 1);
        let has_grown = std::mem::replace(&mut self.counted_end, end) != end;
        for partition in &mut partitions.list {
            if partition.bytes == 0 {
                partition.expiry.first_sequence = end;
            } else if has_grown || partition.expiry.counted_end != partition.expired_end() {
                partition.expiry.counted_end = partition.expired_end();
                // Records expire from the front, so the count ends at the first segment with a live
                // batch.
                let mut rest = self
                    .sealed
                    .range_mut(self.indexes_of(&(partition.expiry.first_sequence..=u64::MAX)));
                let live = rest.find_map(|sealed| {
                    (!sealed.count_expired(partition)).then_some(sealed.sequence)
                });
                partition.expiry.first_sequence = live.unwrap_or(end);
            }
        }
    }

    /// LSN of the oldest entry on disk.
    pub fn first_lsn(&self) -> Lsn {
        self.sealed_with_entries()
            .next()
            .map(|oldest| oldest.first_lsn)
            .or(self.active_first_lsn())
            .unwrap_or_default()
    }

    /// First LSN of the active segment.
    pub fn active_first_lsn(&self) -> Option<Lsn> {
        self.active.as_ref().map(|active| active.first_lsn)
    }

    /// Starts preparing the next segment. It is twice as large as the active one, up to the configured maximum. The
    /// size keeps growing only while segments fill up. It shrinks again if compaction seals segments early.
    pub fn begin_preparation(&mut self, sizes: &SegmentSizes<'_>) {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        // The size to double is normally the active segment's. If the last sealed segment was only partly filled, cap
        // that size at twice the bytes written to the sealed segment.
        let needed =
            self.sealed.back().map_or(u64::MAX, |sealed| 2 * blocks(sealed.written_bytes()));
        let previous = self.active.as_ref().map(|active| active.file_bytes.min(needed));
        let least = sizes.min();

        // With small batches from many partitions, a segment's index fills up before its file does. Limit the file to
        // what the index can cover, because the rest would stay empty.
        let dense = self
            .sealed
            .back()
            .filter(|sealed| sealed.index_entry_count() >= INDEX_ENTRIES_TARGET / 8);
        let indexable = dense.map_or(u64::MAX, |sealed| {
            blocks(sealed.written_bytes() * INDEX_ENTRIES_TARGET / sealed.index_entry_count())
        });
        let wanted = sizes.config.next_segment_bytes(previous).min(indexable).max(least);
        self.preparer.begin(sequence, wanted, least);
    }

    /// Starts the preparer's next job, if one is due.
    pub fn advance_preparer(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        tail: &Tail,
        replica: &ReplicaState,
    ) {
        let is_start = self.active.is_none();
        let LogConfig { lane, cluster, incarnation, replicated, .. } = common.config;
        let header = SegmentHeader {
            lane,
            cluster,
            incarnation,

            // The first segment after startup records the LSN from which all older segments are invalid.
            supersedes: is_start.then_some(tail.next_lsn),
            is_from_snapshot: is_start && self.is_from_snapshot,
            durable_end: tail.durable_end,
            epoch: if replicated { replica.accepted() } else { tail.epoch },
            unreplaced: replica.unreplaced(),
            replaces_through: None,
            rewrites: 0,
            // The preparer chooses these.
            sequence: 0,
            nonce: 0,
            file_bytes: 0,
        };
        self.preparer.advance(common, io, header, is_start);
    }

    /// Requests that the active segment be sealed. The request stands until the next segment is active.
    pub fn request_roll(&mut self) {
        self.needs_roll = true;
    }

    pub fn needs_roll(&self) -> bool {
        self.needs_roll
    }

    /// Seals the active segment, if there is one.
    pub fn seal_active(&mut self, partitions: &Partitions, tail: &Tail) {
        if let Some(active) = self.active.take() {
            let (sealed, spare_index_entries) =
                active.seal(partitions, &tail.epochs, tail.next_lsn);
            self.sealed.push_back(sealed);
            self.footers.on_sealed();
            self.spare_index_entries = spare_index_entries;
        }
    }

    /// Makes a prepared segment the active one.
    pub fn activate(&mut self, prepared: Prepared, first_lsn: Lsn) {
        let Prepared { sequence, file, file_bytes, nonce, is_reserved, .. } = prepared;
        let mut active = ActiveSegment::new(sequence, file, file_bytes, nonce, first_lsn);
        active.is_reserved = is_reserved;
        if !is_reserved {
            self.reserved_bytes = 0;
        }
        self.active = Some(active.reuse_lists(std::mem::take(&mut self.spare_index_entries)));
        self.needs_roll = false;
    }

    /// Called when a follower has copied this many bytes of its leader's records into the active segment.
    pub fn on_records_copied(&mut self, bytes: u64) {
        if self.active().is_some_and(|active| active.is_reserved) {
            self.reserved_bytes += bytes;
        }
    }

    /// Bytes of copied records that have gone into the reserve since the last regular segment.
    pub fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes
    }

    /// Starts the next footer if one is due. `is_durable` reports whether all of a segment's write groups are fsynced.
    pub fn advance_footer(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        is_durable: impl Fn(&SealedSegment) -> bool,
    ) {
        self.footers.advance(common, io, &mut self.sealed, is_durable);
    }

    pub fn on_footer_done(&mut self, common: &mut Common, io: &mut Io<'_>, done: DiskDone) {
        self.footers.on_done(common, io, &mut self.sealed, done);
    }

    pub fn is_writing_footer(&self, sequence: u64) -> bool {
        self.footers.is_writing(sequence)
    }

    /// Sets the cleaning state of the sealed segments with these indexes.
    pub fn set_cleaning(&mut self, indexes: Range<usize>, state: CleaningState) {
        for sealed in self.sealed.range_mut(indexes) {
            sealed.cleaning = state;
        }
    }

    pub fn remove_sealed(&mut self, index: usize) -> SealedSegment {
        self.sealed.remove(index).expect("the index of a segment")
    }

    /// Inserts a rewritten segment at the position of the segments that it replaces.
    pub fn insert_sealed(&mut self, index: usize, sealed: SealedSegment) {
        self.sealed.insert(index, sealed);
    }

    /// Forgets all segments; the log closes their files.
    pub fn abandon(&mut self) {
        self.sealed.clear();
        self.active = None;
        self.preparer.abandon();
    }
}
