//! Offset jumps: the ranges of offsets that a partition has skipped in a restore or a recovery, or because it
//! replaces a topic that Kafka consumers were reading.
//!
//! A jump has no records. So a position inside a jump means the jump's end, and counts of records leave the jump out.

use std::ops::Range;

use crate::ids::Offset;

/// A partition's latest offset jumps, in ascending order.
///
/// ```
/// use corelog_protocol::ids::Offset;
/// use corelog_protocol::jumps::Jumps;
///
/// let jumps = Jumps::from_iter([Offset(100)..Offset(1_000_100)]);
/// assert_eq!(jumps.count(Offset(0)..Offset(1_000_105)), 105);
/// assert_eq!(jumps.skip(Offset(150)), Offset(1_000_100));
/// assert_eq!(jumps.shift(Offset(1_000_105), -50), Offset(55));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Jumps {
    /// The start and the end of each jump. Unused slots come first, and are empty ranges at offset 0.
    slots: [(Offset, Offset); Self::COUNT_MAX],
}

impl Jumps {
    /// A partition remembers this many jumps. The offsets of earlier ones count as records.
    pub const COUNT_MAX: usize = 4;

    /// Adds a jump after the existing ones. Any part of it that lies before their end is ignored.
    pub fn push(&mut self, jump: Range<Offset>) {
        let [.., (_, last_end)] = &mut self.slots;
        if jump.is_empty() || jump.end <= *last_end {
            return;
        }
        if jump.start <= *last_end && *last_end > Offset(0) {
            *last_end = jump.end;
        } else {
            self.slots.rotate_left(1);
            self.slots[Self::COUNT_MAX - 1] = (jump.start, jump.end);
        }
    }

    /// The jumps, in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Range<Offset>> + use<> {
        self.slots.into_iter().map(|(start, end)| start..end).filter(|jump| !jump.is_empty())
    }

    /// Returns the end of the jump that contains `offset`, or `offset` itself if it is in none.
    #[must_use]
    pub fn skip(&self, offset: Offset) -> Offset {
        self.iter().find(|jump| jump.contains(&offset)).map_or(offset, |jump| jump.end)
    }

    /// Returns where a reader at `position` continues. That is the log start offset if only a jump has expired between
    /// the two, and otherwise `position`, even if it is out of range.
    #[must_use]
    pub fn resume_at(&self, position: Offset, log_start: Offset) -> Offset {
        if self.count(position..log_start) == 0 { position.max(log_start) } else { position }
    }

    /// The part of these offsets that is in the latest jump that overlaps them.
    #[must_use]
    pub fn last_within(&self, offsets: Range<Offset>) -> Option<Range<Offset>> {
        let overlap =
            |jump: Range<Offset>| jump.start.max(offsets.start)..jump.end.min(offsets.end);
        self.iter().map(overlap).rfind(|overlap| !overlap.is_empty())
    }

    /// Counts the offsets in this range that are not in a jump. Returns 0 for a reversed range.
    #[must_use]
    pub fn count(&self, offsets: Range<Offset>) -> u64 {
        let overlap = |jump: Range<Offset>| {
            jump.end.min(offsets.end).0.saturating_sub(jump.start.max(offsets.start).0)
        };
        offsets.end.0.saturating_sub(offsets.start.0) - self.iter().map(overlap).sum::<u64>()
    }

    /// Moves a position by this many offsets, not counting those in jumps. A negative distance moves it back, at most
    /// to the partition's first record.
    #[must_use]
    pub fn shift(&self, position: Offset, distance: i64) -> Offset {
        let mut target = self.count(Offset(0)..position).saturating_add_signed(distance);
        for jump in self.iter() {
            if jump.start.0 <= target {
                target = target.saturating_add(jump.end.0 - jump.start.0);
            }
        }
        Offset(target)
    }
}

impl FromIterator<Range<Offset>> for Jumps {
    fn from_iter<Ranges: IntoIterator<Item = Range<Offset>>>(ranges: Ranges) -> Self {
        let mut jumps = Self::default();
        ranges.into_iter().for_each(|jump| jumps.push(jump));
        jumps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jumps(ranges: &[(u64, u64)]) -> Jumps {
        ranges.iter().map(|&(start, end)| Offset(start)..Offset(end)).collect()
    }

    #[test]
    fn count_and_shift_agree_with_a_list_of_the_offsets() {
        let jumps = jumps(&[(0, 3), (5, 9), (10, 14)]);
        let records: Vec<u64> = [3, 4, 9].into_iter().chain(14..40).collect();
        for position in 0..20 {
            let before = records.partition_point(|offset| *offset < position);
            assert_eq!(jumps.count(Offset(0)..Offset(position)), before as u64);
            for distance in -8..8 {
                let expected = records[before.saturating_add_signed(distance)];
                assert_eq!(jumps.shift(Offset(position), distance as i64), Offset(expected));
            }
        }
    }

    #[test]
    fn reader_resumes_after_an_expired_jump_but_not_after_an_expired_record() {
        let jumps = jumps(&[(5, 9)]);
        let resumed = [(5, 9), (7, 9), (4, 9), (5, 10), (11, 9)]
            .map(|(position, start)| jumps.resume_at(Offset(position), Offset(start)).0);
        assert_eq!(resumed, [9, 9, 4, 5, 11]);
    }

    #[test]
    fn adjacent_jumps_merge_and_the_oldest_is_forgotten() {
        assert_eq!(jumps(&[(0, 5), (5, 9), (2, 3)]), jumps(&[(0, 9)]));
        let five = [(1, 2), (3, 4), (5, 6), (7, 8), (9, 10)];
        assert_eq!(jumps(&five), jumps(&five[1..]));
    }
}
