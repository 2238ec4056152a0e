//! Chooses the offsets and the bytes of one read ahead, from the points of a segment's index.

use std::ops::Range;

use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::ids::Offset;

use super::cursor::READ_BYTES_MAX;
use super::place::ReadableSegment;
use crate::format::blocks;
use crate::partitions::Partition;
use crate::segment::POINT_EVERY_BYTES;
use crate::segments::Segments;

/// Points of the active segment that a plan looks at.
const POINTS_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SpanPlan {
    /// Offset behind the span.
    pub end: Offset,
    /// Bytes to read, in whole blocks. If they turn out too few, the span ends early.
    pub file_bytes: u64,
}

impl SpanPlan {
    /// Plans the first span of `offsets`, with about `bytes_wanted`. `None` if the index is not in memory, or if its next
    /// point is too far away for one read.
    pub fn new(
        segments: &Segments,
        segment: ReadableSegment,
        partition: &Partition,
        offsets: Range<Offset>,
        bytes_wanted: u64,
    ) -> Option<Self> {
        let mut collected;
        let (points, bytes, all) =
            match segments.active.as_ref().filter(|active| active.sequence == segment.sequence) {
                Some(active) => {
                    // The active segment chains its points from the newest to the oldest, so they are collected and
                    // reversed.
                    let part = active.active_part(partition)?;
                    let ahead = active
                        .points_back(&part)
                        .take_while(|point| point.offset > offsets.start.0)
                        .count();
                    collected = active
                        .points_back(&part)
                        .take(ahead + 1)
                        .skip(ahead.saturating_sub(POINTS_MAX))
                        .collect::<Vec<_>>();
                    collected.reverse();
                    (&collected[..], part.bytes, part.first_offset..part.next_offset)
                }
                None => {
                    let index = segments.find_sealed(segment.sequence)?.index.as_ref()?;
                    let part = index.find(partition.id.0)?;
                    (index.points_of(part), part.bytes, part.first_offset..part.next_offset)
                }
            };

        let first =
            points.partition_point(|point| point.offset <= offsets.start.0).checked_sub(1)?;
        let places = points[first..].iter().map(|point| (point.offset, point.position));
        let record_bytes = bytes.div_ceil(all.end.saturating_sub(all.start).max(1));
        Self::over(
            places.chain([(all.end, segment.end_position)]),
            record_bytes,
            offsets.end,
            bytes_wanted,
        )
    }

    /// `places`: offset and file position of consecutive points. `record_bytes`: average size of a record.
    fn over(
        mut places: impl Iterator<Item = (u64, u64)>,
        record_bytes: u64,
        end: Offset,
        bytes_wanted: u64,
    ) -> Option<Self> {
        let (mut offset, mut position) = places.next()?;
        let start = position - position % BLOCK_BYTES as u64;
        let mut plan = None;
        for (next_offset, next_position) in places {
            let distance = next_position.checked_sub(position).filter(|distance| *distance > 0)?;
            let own = next_offset.saturating_sub(offset).saturating_mul(record_bytes);
            // A large batch has a point of its own. Large batches of other partitions behind it are not read.
            let has_foreign_tail = own >= 2 * POINT_EVERY_BYTES
                && distance.saturating_sub(own) >= 2 * POINT_EVERY_BYTES;
            let file_bytes =
                blocks(position - start + if has_foreign_tail { own + own / 64 } else { distance });
            if file_bytes > plan.map_or(READ_BYTES_MAX, |_| bytes_wanted) {
                break;
            }
            plan = Some(Self { end: end.min(Offset(next_offset)), file_bytes });
            if has_foreign_tail || next_offset >= end.0 {
                break;
            }
            (offset, position) = (next_offset, next_position);
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans 1 MiB of records of 1 KiB, with points after each `records` and `distance_kib`. Returns end and KiB.
    fn plan(records: u64, distance_kib: u64) -> Option<(u64, u64)> {
        let places = (0..100).map(|n| (n * records, (n * distance_kib) << 10));
        SpanPlan::over(places, 1 << 10, Offset(u64::MAX), 1 << 20)
            .map(|plan| (plan.end.0, plan.file_bytes >> 10))
    }

    #[test]
    fn span_covers_small_foreign_batches_and_leaves_out_large_ones() {
        assert_eq!(plan(256, 256), Some((1024, 1024)));
        assert_eq!(plan(64, 512), Some((128, 1024)));
        assert_eq!(plan(256, 2048), Some((256, 260)));
        assert_eq!(plan(64, 2048), None);
    }
}
