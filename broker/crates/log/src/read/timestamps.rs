//! Skips the records that cannot match a lookup by timestamp. This module uses only the index.
//!
//! Producers can set timestamps in any order, so the index stores the highest timestamp in each range of a partition's
//! batches. There is one such range per segment, and one per index entry. The log does not decode any batch here. It
//! returns the start of the first range that may contain the answer, and the caller reads from there. The caller asks
//! again if the matching records turn out to be deleted or uncommitted.

use std::ops::Range;

use corelog_protocol::ids::{Offset, PartitionId};

use super::locate::ReadableSegment;
use super::page_cache::PageCache;
use super::{ReadContext, Reads, Target};
use crate::format::footer::IndexEntry;
use crate::format::pages::IndexEntries;
use crate::step::{Io, Located, Lookup};
use crate::store::segment::SealedSegment;

/// The records that a search by timestamp is interested in.
#[derive(Clone, Debug)]
pub struct TimestampFilter {
    pub partition: PartitionId,
    /// Must be between the log start offset and the high watermark.
    pub offsets: Range<Offset>,
    /// In ms since the Unix epoch.
    pub timestamp_min: i64,
    /// Whether the lookup is for the highest timestamp. Such a lookup also skips a record if the index proves that
    /// another record in `offsets` has a higher timestamp.
    pub wants_highest: bool,
}

struct Stretch {
    offsets: Range<u64>,
    timestamp_max: i64,
}

impl TimestampFilter {
    /// In a lookup of the highest timestamp, raises `timestamp_min` to the highest value that is known to occur within
    /// `offsets`. A stretch of batches that extends beyond `offsets` is ignored, because its maximum may belong to a
    /// record outside that range.
    fn raise_bound(&mut self, stretches: impl Iterator<Item = Stretch>) {
        if !self.wants_highest {
            return;
        }
        for Stretch { offsets, timestamp_max } in stretches {
            if self.offsets.start.0 <= offsets.start && offsets.end <= self.offsets.end.0 {
                self.timestamp_min = self.timestamp_min.max(timestamp_max);
            }
        }
    }

    fn may_match(&self, stretch: &Stretch) -> bool {
        stretch.timestamp_max >= self.timestamp_min
            && stretch.offsets.end > self.offsets.start.0
            && stretch.offsets.start < self.offsets.end.0
    }

    /// Returns the offset to read from, given the partition's index entries in one segment and the end offset of the
    /// last one.
    fn skip_index_entries(&mut self, index_entries: &[IndexEntry], end: u64) -> Offset {
        let ends = index_entries.iter().skip(1).map(|index_entry| index_entry.offset).chain([end]);
        let mut stretches = index_entries.iter().zip(ends).map(|(index_entry, end)| Stretch {
            offsets: index_entry.offset..end,
            timestamp_max: index_entry.timestamp_max,
        });
        self.raise_bound(stretches.clone());
        let first = stretches.find(|stretch| self.may_match(stretch));
        Offset(first.map_or(end, |stretch| stretch.offsets.start)).max(self.offsets.start)
    }

    /// Answers from a sealed segment's index. Returns `None` if the partition's index entries are not in memory.
    pub(super) fn skip_in_index(
        &mut self,
        io: &Io<'_>,
        pages: &mut PageCache,
        sealed: &SealedSegment,
    ) -> Option<Lookup> {
        let index_entries = match &sealed.index {
            Some(index) => index.index_entries_of(index.find(self.partition.0)?).into(),
            None => {
                let page = pages.get(io.now.monotonic, sealed, sealed.page_of(self.partition)?)?;
                IndexEntries::of_page(io.memory.piece(page)).decoded()
            }
        };
        Some(read_from(self.skip_index_entries(&index_entries, sealed.find(self.partition)?.next)))
    }

    /// Returns a result that skips no records. It is used if the index is unreadable.
    pub(super) fn skip_nothing(&self) -> Lookup {
        read_from(self.offsets.start)
    }
}

impl Reads {
    /// See [`crate::Log::skip_by_timestamp`]. `at` is the partition's index.
    pub fn skip_by_timestamp(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        at: u32,
        mut filter: TimestampFilter,
    ) -> Lookup {
        let partition = &cx.partitions.list[at as usize];
        let segments = cx.segments;
        let sealed = || {
            segments.parts_from(partition).map(|(sealed, part)| {
                let offsets = part.first..part.next;
                (sealed, Stretch { offsets, timestamp_max: part.timestamp_max })
            })
        };
        let active = segments.active().and_then(|active| {
            let part = active.active_part(partition)?;
            let offsets = part.first_offset..part.next_offset;
            Some((active, part, Stretch { offsets, timestamp_max: part.timestamp_max }))
        });

        filter.raise_bound(sealed().map(|(_, stretch)| stretch));
        // Take the oldest sealed segment that may match. If there is none, fall back to the active segment, whose index
        // is always in memory.
        let Some((segment, stretch)) = sealed().find(|(_, stretch)| filter.may_match(stretch))
        else {
            return match active.filter(|(_, _, stretch)| filter.may_match(stretch)) {
                Some((active, part, _)) => read_from(filter.skip_index_entries(
                    &active.index_entries().index_entries_of(&part).decoded(),
                    part.next_offset,
                )),
                None => Lookup::Found(None),
            };
        };

        // The index narrows the segment down to the batches between two index entries. The index may first have to be
        // read from the footer.
        filter.offsets.start = filter.offsets.start.max(Offset(stretch.offsets.start));
        if let Some(answer) = filter.skip_in_index(cx.io, &mut self.pages, segment) {
            return answer;
        }
        let segment = ReadableSegment::from(segment);
        self.start(cx, segment, Target::Index(filter), 0).map_or(Lookup::Busy, Lookup::Waiting)
    }
}

fn read_from(offset: Offset) -> Lookup {
    Lookup::Found(Some(Located { offset, append_time: None }))
}
