//! [`LaneSet`]: a set of a shard's lanes, with one bit per lane.

use corelog_step::LaneIndex;

const WORD_BITS: u16 = u64::BITS as u16;

#[derive(Debug, Default)]
pub(super) struct LaneSet {
    words: Vec<u64>,
}

impl LaneSet {
    /// Makes room for a new lane, which has the highest index so far.
    pub fn grow_to(&mut self, lane: LaneIndex) {
        self.words.resize(word_of(lane) + 1, 0);
    }

    #[inline]
    pub fn insert(&mut self, lane: LaneIndex) {
        self.words[word_of(lane)] |= bit_of(lane);
    }

    #[inline]
    pub fn remove(&mut self, lane: LaneIndex) {
        self.words[word_of(lane)] &= !bit_of(lane);
    }

    #[inline]
    pub fn contains(&self, lane: LaneIndex) -> bool {
        self.words[word_of(lane)] & bit_of(lane) != 0
    }

    /// Returns the next member, and advances the cursor past it. The set may change between two calls.
    #[inline]
    pub fn next(&self, cursor: &mut LaneCursor) -> Option<LaneIndex> {
        loop {
            let skipped_bits = cursor.0 % WORD_BITS;
            let rest = self.words.get(word_of(LaneIndex(cursor.0)))? >> skipped_bits;
            if rest != 0 {
                let lane = LaneIndex(cursor.0 + rest.trailing_zeros() as u16);
                cursor.0 = lane.0 + 1;
                return Some(lane);
            }
            cursor.0 += WORD_BITS - skipped_bits;
        }
    }

    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = LaneIndex> {
        let mut cursor = LaneCursor::default();
        std::iter::from_fn(move || self.next(&mut cursor))
    }
}

/// A position in a scan over lanes. Unlike an iterator, a cursor does not borrow the lanes.
#[derive(Debug, Default)]
pub struct LaneCursor(u16);

#[inline]
fn word_of(lane: LaneIndex) -> usize {
    usize::from(lane.0 / WORD_BITS)
}

#[inline]
fn bit_of(lane: LaneIndex) -> u64 {
    1 << (lane.0 % WORD_BITS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn walk_finds_members_in_order_across_empty_words() {
        let mut set = LaneSet::default();
        set.grow_to(LaneIndex(255));
        for index in [255, 64, 0, 63, 7] {
            set.insert(LaneIndex(index));
        }
        set.remove(LaneIndex(7));
        assert!(set.iter().eq([0, 63, 64, 255].map(LaneIndex)));
    }
}
