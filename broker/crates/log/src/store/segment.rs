//! The in-memory representation of segments. The active segment receives write groups and builds its index. A sealed
//! segment's index is on disk, in its footer, so memory holds the footer's location and little else.
//!
//! Each index entry covers a run of adjacent batches of one partition, and records their offset, time and file
//! position.

use std::rc::Rc;

use corelog_base::io::disk::FileId;
use corelog_base::io::time::Monotonic;
use corelog_base::limits::{BLOCK_BYTES, SEGMENT_BYTES_MAX};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::batch::highest_timestamp;
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Lsn, PartitionId};
use corelog_protocol::lost::LOST_MARK;

use super::active_index::ActiveIndex;
use crate::format::footer::{IndexEntry, IndexPartition, SegmentIndex, Trailer};
use crate::format::{WRITE_GROUPS_START, footer, pages};
use crate::state::epochs::Epochs;
use crate::state::partitions::{ActivePart, Part, Partition, Partitions};

/// A batch that begins this many bytes after its partition's latest index entry gets a new index entry.
pub const INDEX_ENTRY_EVERY_BYTES: u64 = 64 << 10;
/// Time between a partition's index entries, in ms. This is the precision of time-based retention.
const INDEX_ENTRY_EVERY_MS: u64 = 2_000;
/// Segments are sized to hold about this many index entries. That makes a 4 MB index, which is small enough to be laid
/// out in one step and to fit in a lane's index page cache.
pub const INDEX_ENTRIES_TARGET: u64 = 100_000;
/// The active segment is sealed when it has this many index entries, provided that the next segment is ready.
const INDEX_ENTRIES_FULL: usize = 125_000;
/// If a segment reaches this number of index entries and still cannot be sealed, further index entries are spaced more
/// widely, so that the footer stays below 16 MiB.
const EXACT_INDEX_ENTRIES_MAX: usize = 250_000;

const _: () =
    assert!(SEGMENT_BYTES_MAX <= u32::MAX as usize / 2, "an index entry has a position of 32 bits");

/// The segment that receives write groups.
#[derive(Debug)]
pub struct ActiveSegment {
    pub sequence: u64,
    pub file: FileId,
    pub file_bytes: u64,
    pub nonce: u64,
    /// File position of the next write group.
    pub position: u64,
    /// File position just after the last stored write group.
    pub stored_position: u64,
    pub write_groups: u64,
    pub first_lsn: Lsn,
    /// Append time of the last entry.
    time_last: i64,
    /// Epoch of the last entry.
    pub epoch_last: u64,
    /// LSN after the last entry that is replayed to the shard, or 0 if there is none.
    pub replay_end: u64,
    /// See [`super::prepare::Prepared`].
    pub is_reserved: bool,
    index_entries: ActiveIndex,
    /// Indexes of the partitions that have batches in this segment.
    touched: Vec<u32>,
}

/// A batch, as the index records it.
#[derive(Clone, Copy, Debug)]
pub struct Indexed {
    pub base: u64,
    pub next: u64,
    pub lsn: u64,
    pub position: u64,
    pub bytes: u64,
    pub time: i64,
    /// Highest timestamp of the batch's records, or `i64::MIN` if the batch has no records. If its records are lost,
    /// the append time stands in, so that a search for them stops there instead of skipping them silently.
    pub timestamp_max: i64,
}

impl Indexed {
    /// Extracts the indexed fields of a batch. `head` holds the entry's body, at least up to the end of the batch
    /// header. If the body is corrupt, `head` is empty.
    pub fn of(header: &EntryHeader, head: &[u8], position: u64) -> Self {
        let is_lost = head.get(4..8).is_none_or(|mark| mark == LOST_MARK);
        let timestamp_max =
            if is_lost { Some(header.append_time) } else { highest_timestamp(head) };
        Self {
            base: header.base_offset.0,
            next: header.next_offset().0,
            lsn: header.lsn.0,
            position,
            bytes: header.entry_bytes() as u64,
            time: header.append_time,
            timestamp_max: timestamp_max.unwrap_or(i64::MIN),
        }
    }
}

impl ActiveSegment {
    pub fn new(sequence: u64, file: FileId, file_bytes: u64, nonce: u64, first_lsn: Lsn) -> Self {
        Self {
            sequence,
            file,
            file_bytes,
            nonce,
            position: WRITE_GROUPS_START,
            stored_position: WRITE_GROUPS_START,
            write_groups: 0,
            first_lsn,
            time_last: 0,
            epoch_last: 0,
            replay_end: 0,
            is_reserved: false,
            index_entries: ActiveIndex::default(),
            touched: Vec::new(),
        }
    }

    /// Reuses the lists of an earlier segment, to save allocations.
    pub fn reuse_lists(mut self, room: SpareIndexEntries) -> Self {
        self.index_entries = room.index_entries;
        self.touched = room.touched;
        self
    }

    pub fn has_batches(&self) -> bool {
        !self.touched.is_empty()
    }

    pub fn is_index_full(&self) -> bool {
        self.index_entries.index_entry_count() >= INDEX_ENTRIES_FULL
    }

    /// The value that marks an [`ActivePart`] as belonging to this segment. Each segment has a different stamp, so a
    /// roll invalidates all existing parts without having to visit each partition.
    fn stamp(&self) -> u64 {
        self.sequence + 1
    }

    /// The partition's data in this segment, if it has any.
    pub fn active_part(&self, partition: &Partition) -> Option<ActivePart> {
        (partition.active.stamp == self.stamp()).then_some(partition.active)
    }

    /// Upper bound on the footer's size in bytes after one more entry.
    pub fn footer_bound(&self, states: usize, epochs: usize) -> u64 {
        let index_entries = self.index_entries.index_entry_count() as u64 + 1;
        let lane_index_entries =
            index_entries.min(self.file_bytes / pages::LANE_INDEX_ENTRY_EVERY_BYTES + 1);
        footer::bytes_bound(
            self.touched.len() as u64 + 1,
            index_entries + lane_index_entries,
            states as u64 + 1,
            epochs as u64 + 1,
        )
    }

    /// Records the time and epoch of the segment's next entry.
    pub fn note(&mut self, header: &EntryHeader) {
        self.epoch_last = self.epoch_last.max(header.epoch.0);
        if header.kind != EntryKind::Gap {
            self.time_last = header.lane_time_after(self.time_last);
        }
    }

    /// Adds a batch to the index.
    pub fn index(&mut self, at: u32, partition: &mut Partition, entry: Indexed) {
        let stamp = self.stamp();
        let state = &mut partition.active;
        let is_first = state.stamp != stamp;
        if is_first {
            *state = ActivePart {
                stamp,
                first_offset: entry.base,
                time_max: entry.time,
                timestamp_max: entry.timestamp_max,
                ..ActivePart::default()
            };
            self.touched.push(at);
        }

        // A batch gets a new index entry in three cases:
        // - It starts a block or more after the last batch of the partition's latest index entry. A new index entry
        //   ensures that a reader loads only blocks that contain bytes of its partition (invariant I23).
        // - It is far from the start of the latest index entry. This bounds how much a reader has to skip to reach the
        //   requested offset.
        // - It is much newer than the latest index entry. This lets retention advance the log start offset promptly.
        let is_coarse = self.index_entries.index_entry_count() >= EXACT_INDEX_ENTRIES_MAX;
        let needs_index_entry = match self.index_entries.latest_mut(state) {
            None => true,
            Some(_) if is_coarse => state.bytes_since_index_entry >= INDEX_ENTRY_EVERY_BYTES,
            Some(index_entry) => {
                let distance = entry.position - u64::from(index_entry.position);
                entry.position >= index_entry.end() + BLOCK_BYTES as u64
                    || distance >= INDEX_ENTRY_EVERY_BYTES
                    || entry.time.abs_diff(state.index_entry_time) >= INDEX_ENTRY_EVERY_MS
            }
        };
        if needs_index_entry {
            let index_entry = IndexEntry {
                offset: entry.base,
                lsn: entry.lsn,
                position: entry.position as u32,
                length: 0,
                time: entry.time,
                timestamp_max: entry.timestamp_max,
            };
            state.bytes_since_index_entry = 0;
            state.index_entry_time = entry.time;
            self.index_entries.push(state, index_entry);
        }

        // Add the batch to the partition's totals for this segment, and to its latest index entry.
        state.bytes += entry.bytes;
        state.bytes_since_index_entry += entry.bytes;
        state.next_offset = entry.next;
        state.time_max = state.time_max.max(entry.time);
        state.timestamp_max = state.timestamp_max.max(entry.timestamp_max);
        let index_entry = self
            .index_entries
            .latest_mut(state)
            .expect("the first batch of a part gets an index entry");
        if needs_index_entry || !is_planted(Bug::IndexEntryTooShort) {
            index_entry.length =
                (entry.position + entry.bytes - u64::from(index_entry.position)) as u32;
        }
        index_entry.time = index_entry.time.max(entry.time);
        index_entry.timestamp_max = index_entry.timestamp_max.max(entry.timestamp_max);
    }

    /// Records that the partition's latest batch was followed by batches that are lost, and were appended at `time_max` or
    /// earlier. Otherwise retention would skip them too early, and readers would take the loss for an expiry.
    pub fn index_lost_batches(&mut self, partition: &Partition, time_max: i64) {
        let part = self.active_part(partition);
        if let Some(index_entry) = part.and_then(|part| self.index_entries.latest_mut(&part)) {
            index_entry.time = index_entry.time.max(time_max);
        }
    }

    pub fn index_entries(&self) -> &ActiveIndex {
        &self.index_entries
    }

    /// Number of deleted partitions with batches in this segment.
    pub fn deleted_parts(&self, partitions: &Partitions) -> u64 {
        self.touched.iter().filter(|at| partitions.list[**at as usize].deleted).count() as u64
    }

    /// Builds the segment's index, assuming that the segment ends at this LSN.
    pub fn build_index(
        &mut self,
        partitions: &Partitions,
        epochs: &Epochs,
        end_lsn: Lsn,
    ) -> SegmentIndex {
        self.touched.sort_unstable_by_key(|at| partitions.list[*at as usize].id);
        let mut index = SegmentIndex {
            first_lsn: self.first_lsn.0,
            end_lsn: end_lsn.0,
            epoch_last: self.epoch_last,
            time_last: self.time_last,
            write_groups_end: self.position,
            replay_end: self.replay_end,
            partitions: Vec::with_capacity(self.touched.len()),
            index_entries: Vec::with_capacity(self.index_entries.index_entry_count()),
            states: partitions.states(),
            epochs: epochs.images(),
        };

        // The index entries were collected in file order, but the index groups them by partition.
        for at in &self.touched {
            let partition = &partitions.list[*at as usize];
            let state = partition.active;
            let index_entry_first = index.index_entries.len();
            index.index_entries.extend(self.index_entries.index_entries_of(&state).iter());
            index.partitions.push(IndexPartition {
                partition: partition.id.0,
                index_entry_first: index_entry_first as u32,
                index_entry_count: state.index_entries,
                first_offset: state.first_offset,
                next_offset: state.next_offset,
                bytes: state.bytes,
                time_max: state.time_max,
                timestamp_max: state.timestamp_max,
            });
        }
        index
    }

    /// Seals the segment, with its index so far. Also returns the emptied lists, for the next segment.
    pub fn seal(
        mut self,
        partitions: &Partitions,
        epochs: &Epochs,
        end_lsn: Lsn,
    ) -> (SealedSegment, SpareIndexEntries) {
        let index = self.build_index(partitions, epochs, end_lsn);
        let sealed = SealedSegment::new(
            self.sequence,
            self.file,
            self.file_bytes,
            self.nonce,
            Rc::new(index),
            IndexLocation::Memory,
        );
        self.index_entries.clear();
        self.touched.clear();
        (sealed, SpareIndexEntries { index_entries: self.index_entries, touched: self.touched })
    }
}

/// Emptied lists of a sealed segment, which the next one reuses.
#[derive(Debug, Default)]
pub struct SpareIndexEntries {
    index_entries: ActiveIndex,
    touched: Vec<u32>,
}

/// Location of a sealed segment's index.
#[derive(Clone, Debug)]
pub enum IndexLocation {
    /// The index is in memory, and its footer has yet to be written.
    Memory,
    /// The index stays in memory, because the footer does not fit or must not be written. The next recovery scans the
    /// segment.
    MemoryForGood,
    /// Like `MemoryForGood`, but the index may be missing batches, because some of the segment's entries are lost.
    Incomplete,
    /// The index is in the footer on disk.
    Footer(Trailer),
}

/// Whether the cleaner wants to rewrite a segment.
#[derive(Clone, Copy, Debug)]
pub enum CleaningState {
    NotWorthwhile,
    WorthwhileSince(Monotonic),
    /// A rewrite was abandoned, and may be retried at this time.
    RetryAt(Monotonic),
}

/// A segment that receives no more write groups. This is a flat summary of its header and footer, hence the many
/// fields.
#[derive(Debug)]
pub struct SealedSegment {
    pub sequence: u64,
    pub file: FileId,
    pub file_bytes: u64,
    pub nonce: u64,
    pub first_lsn: Lsn,
    pub end_lsn: Lsn,
    pub write_groups_end: u64,
    pub replay_end: u64,
    /// Partitions with data in this segment, sorted by id.
    pub parts: Vec<Part>,
    pub index_location: IndexLocation,
    /// The index, if it is not on disk.
    pub index: Option<Rc<SegmentIndex>>,
    /// Whether the segment was prepared but never used. Such a segment can be removed at any time.
    pub is_unused: bool,
    /// If the cleaner wrote this segment, this is the sequence of the last segment that was replaced.
    pub replaces_through: Option<u64>,
    /// Number of rewrites that have led to this segment.
    pub rewrites: u32,
    /// Sums of `bytes` and `expired_bytes` over all parts.
    pub batch_bytes: u64,
    pub expired_bytes: u64,
    /// Portion of `expired_bytes` that the last rewrite could not remove, because a log start offset falls inside a
    /// batch.
    pub stuck_bytes: u64,
    /// Number of parts whose partition is deleted.
    pub deleted_parts: u64,
    pub cleaning: CleaningState,
}

impl SealedSegment {
    pub fn new(
        sequence: u64,
        file: FileId,
        file_bytes: u64,
        nonce: u64,
        index: Rc<SegmentIndex>,
        index_location: IndexLocation,
    ) -> Self {
        let part = |entry: &IndexPartition| Part {
            partition: PartitionId(entry.partition),
            index_entry_end: entry.index_entry_first + entry.index_entry_count,
            first: entry.first_offset,
            next: entry.next_offset,
            bytes: entry.bytes,
            expired_bytes: 0,
            time_max: entry.time_max,
            timestamp_max: entry.timestamp_max,
        };
        let is_empty = index.write_groups_end == WRITE_GROUPS_START;
        Self {
            sequence,
            file,
            file_bytes,
            nonce,
            first_lsn: Lsn(index.first_lsn),
            end_lsn: Lsn(index.end_lsn),
            write_groups_end: index.write_groups_end,
            replay_end: index.replay_end,
            parts: index.partitions.iter().map(part).collect(),
            index_location,
            replaces_through: None,
            rewrites: 0,
            batch_bytes: index.partitions.iter().map(|part| part.bytes).sum(),
            expired_bytes: 0,
            stuck_bytes: 0,
            deleted_parts: 0,
            cleaning: CleaningState::NotWorthwhile,
            index: Some(index),
            is_unused: is_empty,
        }
    }

    /// Whether the segment has no write groups.
    pub fn is_empty(&self) -> bool {
        self.write_groups_end == WRITE_GROUPS_START
    }

    pub fn last_sequence(&self) -> u64 {
        self.replaces_through.unwrap_or(self.sequence)
    }

    /// True if all batches in the segment have become unavailable to readers.
    pub fn is_expired(&self, partitions: &Partitions) -> bool {
        self.parts.iter().all(|part| {
            partitions
                .get(part.partition)
                .is_some_and(|partition| part.next <= partition.expired_end())
        })
    }

    /// Bytes of the file that were written. The rest was only allocated.
    pub fn written_bytes(&self) -> u64 {
        match &self.index_location {
            IndexLocation::Footer(trailer) => {
                self.write_groups_end + self.file_bytes.saturating_sub(trailer.image_position)
            }
            _ => self.write_groups_end,
        }
    }

    /// Recounts a partition's expired bytes in this segment. Returns true if the partition has no live batches here.
    pub fn count_expired(&mut self, partition: &mut Partition) -> bool {
        let Ok(at) = self.parts.binary_search_by_key(&partition.id, |part| part.partition) else {
            return true;
        };
        let part = &mut self.parts[at];
        let more = partition
            .expired_share(part.first..part.next, part.bytes)
            .saturating_sub(part.expired_bytes);
        part.expired_bytes += more;
        self.expired_bytes += more;
        partition.expiry.bytes += more;
        self.deleted_parts += u64::from(partition.deleted);
        part.next <= partition.expired_end()
    }

    pub fn find(&self, partition: PartitionId) -> Option<&Part> {
        self.parts.get(self.page_of(partition)?)
    }

    pub fn trailer(&self) -> Option<&Trailer> {
        if let IndexLocation::Footer(trailer) = &self.index_location { Some(trailer) } else { None }
    }

    pub fn index_entry_count(&self) -> u64 {
        self.parts.last().map_or(0, |last| last.index_entry_end.into())
    }

    pub fn index_entry_count_of(&self, partition: PartitionId) -> u32 {
        let Some(at) = self.page_of(partition) else { return 0 };
        let before = self.parts[..at].last().map_or(0, |previous| previous.index_entry_end);
        self.parts[at].index_entry_end.saturating_sub(before)
    }

    /// Number of the page that holds a partition's index entries.
    pub fn page_of(&self, partition: PartitionId) -> Option<usize> {
        self.parts.binary_search_by_key(&partition, |part| part.partition).ok()
    }

    /// Number of the index page for searches by LSN.
    pub fn lane_page(&self) -> usize {
        self.parts.len()
    }

    /// Position of an index page, relative to the first page. Returns `None` if `number` is beyond the last page, which
    /// is `lane_page`.
    pub fn page_start(&self, number: usize) -> Option<usize> {
        let before = self.parts.get(..number)?;
        Some(pages::start_of(number, before.last().map_or(0, |last| last.index_entry_end)))
    }
}
