//! The census counts the records whose first delivery is not due yet. A queue's status shows this count.
//!
//! Delays are stored only in the records themselves. The census counts the records that the queue reads for delivery
//! anyway. While an operator or a metric is asking for the status, the census also reads through the rest of the
//! backlog once.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_protocol::ids::Offset;

use super::due::{Rank, precision_ms, round_down};
use super::progress::Progress;

#[derive(Debug, Default)]
pub struct Census {
    /// The first offset that is not counted yet.
    head: Offset,
    /// The delayed records by due time. To limit the number of entries, times are rounded down. The rounding is coarser
    /// for longer delays: each doubling of the delay adds about 64 distinct values.
    delayed: BTreeMap<Wall, Bucket>,
}

#[derive(Debug)]
struct Bucket {
    count: u64,
    /// All records counted in this entry are within this range.
    offsets: Range<Offset>,
}

impl Census {
    /// Skips the records that need not be counted, and forgets those that have become due.
    pub fn refresh(&mut self, now: Wall, progress: &Progress) {
        self.head = progress.next_waiting(self.head);
        while let Some(first) = self.delayed.first_entry()
            && *first.key() <= now
        {
            first.remove();
        }
    }

    /// Called when a read has covered these offsets. Returns whether the census has yet to count them.
    pub fn pass(&mut self, offsets: Range<Offset>) -> bool {
        let is_new = offsets.contains(&self.head);
        if is_new {
            self.head = offsets.end;
        }
        is_new
    }

    /// Counts a new record that was never delivered.
    pub fn count(&mut self, now: Wall, offset: Offset, due: Wall) {
        if due > now {
            let due = round_down(due, precision_ms(due.0.abs_diff(now.0)));
            let bucket =
                self.delayed.entry(due).or_insert(Bucket { count: 0, offsets: offset..offset });
            bucket.count += 1;
            bucket.offsets.end = offset.next();
        }
    }

    /// Called when a record is finished before its first delivery.
    pub fn uncount(&mut self, rank: Rank) {
        // The rounding unit depends on when the record was counted, which is not known here, so try each unit.
        for unit_ms in (0..i64::BITS - 1).map(|power| 1 << power) {
            if let Some(bucket) = self.delayed.get_mut(&round_down(rank.due, unit_ms))
                && bucket.offsets.contains(&rank.offset)
                && bucket.count > 0
            {
                bucket.count -= 1;
                return;
            }
        }
    }

    /// Called when these offsets were finished without a delivery. If any of them may be delayed, the count restarts.
    pub fn on_dropped(&mut self, offsets: &Range<Offset>) {
        let overlaps = |bucket: &Bucket| {
            bucket.offsets.start < offsets.end && offsets.start < bucket.offsets.end
        };
        if self.delayed.values().any(overlaps) {
            *self = Self::default();
        }
    }

    pub fn head(&self) -> Offset {
        self.head
    }

    pub fn delayed_count(&self) -> u64 {
        self.delayed.values().map(|bucket| bucket.count).sum()
    }

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        48 * self.delayed.len()
    }
}
