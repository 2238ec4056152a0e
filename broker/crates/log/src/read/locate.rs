//! Finds where on disk a read starts: the segment, and an entry in its index.

use std::ops::Range;

use corelog_base::io::disk::FileId;
use corelog_protocol::ids::{Lsn, Offset};

use super::partition::{PartitionSelection, Question};
use super::plan::Want;
use super::{ReadContext, Target};
use crate::format::footer::{IndexEntry, SegmentIndex};
use crate::format::pages::IndexEntries;
use crate::state::partitions::{Partition, Partitions};
use crate::state::tail::Tail;
use crate::step::LaneRead;
use crate::store::segment::{ActiveSegment, IndexLocation, SealedSegment};
use crate::store::segments::Segments;

/// A segment on disk, and the end of its readable part.
#[derive(Clone, Copy, Debug)]
pub struct ReadableSegment {
    pub sequence: u64,
    pub file: FileId,
    pub nonce: u64,
    pub first_lsn: Lsn,
    pub end_position: u64,
}

impl From<&ActiveSegment> for ReadableSegment {
    fn from(active: &ActiveSegment) -> Self {
        let ActiveSegment { sequence, file, nonce, first_lsn, stored_position, .. } = *active;
        Self { sequence, file, nonce, first_lsn, end_position: stored_position }
    }
}

impl From<&SealedSegment> for ReadableSegment {
    fn from(sealed: &SealedSegment) -> Self {
        let SealedSegment { sequence, file, nonce, first_lsn, write_groups_end, .. } = *sealed;
        Self { sequence, file, nonce, first_lsn, end_position: write_groups_end }
    }
}

/// A partition's data in one segment.
struct Stored {
    segment: ReadableSegment,
    offsets: Range<u64>,
    bytes: u64,
    index_entry_count: u32,
}

/// Why the disk does not have a reader's next batch.
pub enum NotStored {
    Lost(Range<Offset>),
    /// Compaction has removed the batches before this offset, whose write group is only in memory so far.
    InMemory(Offset),
}

/// Finds the segment containing the next batch for a reader at offset `asked`.
///
/// # Errors
/// No segment has the batch.
pub fn locate_want(
    cx: &ReadContext<'_, '_>,
    partition: &Partition,
    asked: Offset,
    bytes_max: u32,
) -> Result<(ReadableSegment, Want), NotStored> {
    // Compaction leaves holes in the offsets below the compaction offset. Any other missing offset means corruption.
    let compacted_end = Offset(cx.tail.housekeeping.compacted_end(partition.id));
    let start =
        skip_compacted(cx.segments, partition, asked, compacted_end.min(partition.high_watermark));
    let stored_end = cx.stored_end(partition);
    if start >= stored_end && start < partition.high_watermark {
        return Err(NotStored::InMemory(start));
    }
    let Stored { segment, offsets, bytes, index_entry_count } =
        locate(cx.segments, partition, start).map_err(|end| NotStored::Lost(start..end))?;

    let want = Want {
        partition: partition.id,
        asked,
        offsets: start..stored_end.min(Offset(offsets.end)),
        compacted_end,
        bytes_max,
        part_bytes: bytes,
        index_entry_count,
        offset_bytes: bytes.div_ceil(offsets.end.saturating_sub(offsets.start).max(1)),
    };
    Ok((segment, want))
}

/// The index entries for the requested partition, if the segment's index is in memory and lists every batch.
pub fn index_entries_in_memory<'a>(
    cx: &'a ReadContext<'_, '_>,
    sequence: u64,
    want: &Want,
) -> Option<IndexEntries<'a>> {
    if let Some(active) = cx.segments.active().filter(|active| active.sequence == sequence) {
        let part = active.active_part(cx.partitions.get(want.partition)?)?;
        return Some(active.index_entries().index_entries_of(&part));
    }

    // Do not use an incomplete index, because it cannot show whether missing offsets were compacted or lost. Only a
    // scan can tell the difference, by checking that the LSNs are contiguous.
    let sealed = cx.segments.find_sealed(sequence)?;
    let index = sealed
        .index
        .as_ref()
        .filter(|_| !matches!(sealed.index_location, IndexLocation::Incomplete))?;
    Some(IndexEntries::Decoded(index.index_entries_of(index.find(want.partition.0)?)))
}

/// Finds the segment that contains an uncached offset.
///
/// # Errors
/// No segment has the offset. Offsets up to the returned one are lost.
fn locate(segments: &Segments, partition: &Partition, offset: Offset) -> Result<Stored, Offset> {
    let mut lost_to = partition.high_watermark;
    if let Some(active) = segments.active()
        && let Some(part) = active.active_part(partition)
    {
        if part.first_offset <= offset.0 {
            let offsets = part.first_offset..part.next_offset.max(partition.high_watermark.0);
            return Ok(Stored {
                segment: active.into(),
                offsets,
                bytes: part.bytes,
                index_entry_count: part.index_entries,
            });
        }
        lost_to = lost_to.min(Offset(part.first_offset));
    }

    // Binary search for the last segment in which the partition starts at or below the offset. The search skips
    // segments that hold none of the partition's batches.
    let mut range = 0..segments.sealed().len();
    let mut last = None;
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        match (middle..range.end)
            .find_map(|at| Some((at, segments.sealed()[at].find(partition.id)?)))
        {
            Some((at, part)) if part.first <= offset.0 => {
                (range.start, last) = (at + 1, Some((at, part)))
            }
            Some((_, part)) => (range.end, lost_to) = (middle, lost_to.min(Offset(part.first))),
            None => range.end = middle,
        }
    }

    let (at, part) = last.filter(|(_, part)| offset.0 < part.next).ok_or(lost_to)?;
    Ok(Stored {
        segment: (&segments.sealed()[at]).into(),
        offsets: part.first..part.next,
        bytes: part.bytes,
        index_entry_count: segments.sealed()[at].index_entry_count_of(partition.id),
    })
}

/// Advances `offset` past the segments from which compaction has removed all of the partition's batches. Never skips a
/// segment that has lost entries.
fn skip_compacted(
    segments: &Segments,
    partition: &Partition,
    offset: Offset,
    compacted_end: Offset,
) -> Offset {
    if offset >= compacted_end {
        return offset;
    }
    // `Ok` means that a segment contains the offset, so there is nothing to skip. `Err` holds the next offset that is
    // present in some segment.
    let Err(next) = locate(segments, partition, offset) else { return offset };
    // The missing offsets would lie somewhere between the partition's previous segment and the segment that contains
    // `next`. Treat the offsets as compacted only if all segments in that range are present and have a complete index.
    let (mut is_intact, mut lsn) = (true, segments.first_lsn());
    for sealed in segments.sealed_with_entries() {
        let is_whole = !matches!(sealed.index_location, IndexLocation::Incomplete);
        is_intact &= is_whole && lsn == sealed.first_lsn;
        lsn = sealed.end_lsn;
        match sealed.find(partition.id) {
            Some(part) if part.first >= next.0 => break,
            // This segment has earlier batches of the partition, so damage in older segments is irrelevant.
            Some(_) => is_intact = is_whole,
            None => {}
        }
    }
    if is_intact && next < compacted_end { next } else { offset }
}

/// Finds the oldest segment that may contain the result of a lookup by time, starting at offset `start`.
pub fn locate_time(
    cx: &ReadContext<'_, '_>,
    partition: &Partition,
    start: Offset,
    time: i64,
    from: Lsn,
) -> Option<(ReadableSegment, PartitionSelection)> {
    let segments = cx.segments;
    let sealed = segments.parts_from(partition).filter(|(sealed, _)| sealed.end_lsn > from);
    let sealed = sealed.map(|(sealed, part)| (sealed.into(), part.first..part.next, part.time_max));
    let active = segments.active().and_then(|active| {
        let part = active.active_part(partition)?;
        Some((active.into(), part.first_offset..part.next_offset, part.time_max))
    });
    let (segment, offsets, _) = sealed
        .chain(active)
        .find(|(_, offsets, time_max)| *time_max >= time && offsets.end > start.0)?;
    let (first, end) =
        (start.max(Offset(offsets.start)), cx.stored_end(partition).min(Offset(offsets.end)));
    (first < end).then(|| {
        (segment, PartitionSelection::new(partition.id, first, end, Question::Time { time, from }))
    })
}

/// Finds the on-disk segment that contains an entry, and the end of the entries that may be served from it.
///
/// # Errors
/// There is no such segment. The error value is the result that the read should report.
pub fn segment_with(
    segments: &Segments,
    tail: &Tail,
    lsn: Lsn,
) -> Result<(ReadableSegment, Lsn), LaneRead> {
    let mut sealed = segments.sealed_with_entries();
    let oldest = sealed.clone().next().map(|oldest| oldest.first_lsn);
    let first = oldest.or(segments.active_first_lsn()).unwrap_or(tail.next_lsn);
    if lsn < first {
        return Err(LaneRead::Gone { first });
    }
    if let Some(sealed) = sealed.find(|sealed| sealed.end_lsn > lsn) {
        // Entries missing at the beginning of a segment are lost.
        return match sealed.first_lsn <= lsn {
            true => Ok((sealed.into(), sealed.end_lsn.min(tail.stored_end))),
            false => Err(LaneRead::Unreadable { lsn, is_device_error: false }),
        };
    }
    let active = segments.active();
    match active.filter(|active| active.first_lsn <= lsn && lsn < tail.stored_end) {
        Some(active) => Ok((active.into(), tail.stored_end)),
        None => Err(LaneRead::Unreadable { lsn, is_device_error: false }),
    }
}

/// The active segment's index entry at which a read starts.
pub fn index_entry_in_active(
    active: &ActiveSegment,
    target: &Target,
    partitions: &Partitions,
) -> Option<IndexEntry> {
    match target {
        Target::Partition(selection) => {
            let part = active.active_part(partitions.get(selection.partition())?)?;
            let index_entries = active.index_entries().index_entries_of(&part);
            let is_read = matches!(selection.question(), Question::Records { .. });
            let reached = index_entries
                .last_reached(|index_entry| is_read && index_entry.offset <= selection.wanted().0);
            reached.and_then(|at| index_entries.get(at)).or_else(|| {
                // Ignore the index entries of batches that are not on disk yet. Otherwise a lookup by time could select
                // such an index entry.
                let mut index_entries: Vec<_> = index_entries.iter().collect();
                index_entries
                    .retain(|index_entry| u64::from(index_entry.position) < active.stored_position);
                selection.start_index_entry(&index_entries)
            })
        }
        Target::Lane(selection) => active.index_entries().index_entry_before(selection.from()),
        Target::Index(_) => None,
    }
}

/// The sealed segment's index entry at which a read starts.
pub fn entry_in_index(index: &SegmentIndex, target: &Target) -> Option<IndexEntry> {
    match target {
        Target::Partition(selection) => selection
            .start_index_entry(index.index_entries_of(index.find(selection.partition().0)?)),
        // The index entries are grouped by partition rather than sorted by LSN, so search all of them.
        Target::Lane(selection) => {
            let index_entries = index
                .index_entries
                .iter()
                .filter(|index_entry| index_entry.lsn <= selection.from().0);
            index_entries.max_by_key(|index_entry| index_entry.lsn).copied()
        }
        Target::Index(_) => None,
    }
}

/// Number of the index page that a scan needs.
pub fn page_for(sealed: &SealedSegment, target: &Target) -> Option<usize> {
    match target {
        Target::Partition(selection) => sealed.page_of(selection.partition()),
        Target::Index(filter) => sealed.page_of(filter.partition),
        Target::Lane(_) => Some(sealed.lane_page()),
    }
}

/// Returns the index entry at which the scan starts, given the index page that the scan needs.
pub fn index_entry_in_page(index_entries: IndexEntries<'_>, target: &Target) -> Option<IndexEntry> {
    match target {
        Target::Partition(selection) => selection.start_index_entry(&index_entries.decoded()),
        Target::Lane(selection) => index_entries
            .get(index_entries.last_reached(|index_entry| index_entry.lsn <= selection.from().0)?),
        Target::Index(_) => None,
    }
}
