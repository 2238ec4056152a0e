//! A set of offsets that only grows. A long run of consecutive offsets takes one map entry, and scattered offsets take
//! one entry per 64-bit word.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_protocol::ids::Offset;

/// Offsets per word.
pub const WORD: u64 = u64::BITS as u64;

/// The word index and bit that represent an offset.
pub fn word_of(offset: Offset) -> (u64, u64) {
    (offset.0 / WORD, 1 << (offset.0 % WORD))
}

/// The offsets whose bits are set in a word, in ascending order.
pub fn offsets_in(index: u64, mut bits: u64) -> impl Iterator<Item = Offset> {
    std::iter::from_fn(move || {
        let lowest = (bits != 0).then(|| bits.trailing_zeros())?;
        bits &= bits - 1;
        Some(Offset(index * WORD + u64::from(lowest)))
    })
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OffsetSet {
    /// Runs of full words. The key is the index of a run's first word, and the value is the index after its last word.
    /// Runs are never adjacent.
    runs: BTreeMap<u64, u64>,
    /// The bits of words that are neither empty nor full, by index.
    words: BTreeMap<u64, u64>,
    count: u64,
}

impl OffsetSet {
    pub fn insert(&mut self, offsets: &Range<Offset>) {
        let (mut next, end) = (offsets.start.0, offsets.end.0);
        while next < end {
            let bits = (end - next).min(WORD - next % WORD);
            if bits == WORD {
                self.insert_run(next / WORD..end / WORD);
                next = end - end % WORD;
            } else {
                self.insert_word(next / WORD, ((1 << bits) - 1) << (next % WORD));
                next += bits;
            }
        }
    }

    pub fn insert_word(&mut self, index: u64, bits: u64) {
        if bits == 0 || self.run_end(index).is_some() {
            return;
        }
        let word = self.words.entry(index).or_default();
        self.count += u64::from((bits & !*word).count_ones());
        *word |= bits;
        if *word == u64::MAX {
            self.insert_run(index..index + 1);
        }
    }

    fn insert_run(&mut self, mut run: Range<u64>) {
        for (_, bits) in self.words.extract_if(run.clone(), |_, _| true) {
            self.count -= u64::from(bits.count_ones());
        }
        while let Some((&first, &end)) = self.runs.range(..=run.end).next_back()
            && end >= run.start
        {
            self.runs.remove(&first);
            self.count -= (end - first) * WORD;
            run = run.start.min(first)..run.end.max(end);
        }
        self.count += (run.end - run.start) * WORD;
        self.runs.insert(run.start, run.end);
    }

    /// End of the run that contains this word.
    fn run_end(&self, index: u64) -> Option<u64> {
        self.runs.range(..=index).next_back().map(|(_, end)| *end).filter(|end| *end > index)
    }

    /// The first offset at or after `from` that is not in the set.
    pub fn next_missing(&self, from: Offset) -> Offset {
        let mut next = from.0;
        loop {
            next = self.run_end(next / WORD).map_or(next, |end| end * WORD);
            let bits = self.words.get(&(next / WORD)).map_or(0, |word| word >> (next % WORD));
            next += u64::from(bits.trailing_ones());
            if bits & 1 == 0 || !next.is_multiple_of(WORD) {
                return Offset(next);
            }
        }
    }

    pub fn contains(&self, offset: Offset) -> bool {
        let (index, bit) = word_of(offset);
        self.bits(index) & bit != 0
    }

    /// The word with this index.
    pub fn bits(&self, index: u64) -> u64 {
        match self.run_end(index) {
            Some(_) => u64::MAX,
            None => self.words.get(&index).copied().unwrap_or(0),
        }
    }

    /// The offsets that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let mut both = Self::default();
        for (&first, &end) in &self.runs {
            let overlapping = other.runs.range(..end).rev().take_while(|(_, end)| **end > first);
            for (&other_first, &other_end) in overlapping {
                both.insert_run(first.max(other_first)..end.min(other_end));
            }
            other.words.range(first..end).for_each(|(&index, &bits)| both.insert_word(index, bits));
        }
        self.words().for_each(|(index, bits)| both.insert_word(index, bits & other.bits(index)));
        both
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// Estimates the heap bytes.
    pub fn bytes(&self) -> usize {
        32 * (self.runs.len() + self.words.len())
    }

    /// All offsets as ascending, non-adjacent ranges.
    pub fn ranges(&self) -> Vec<Range<Offset>> {
        let scattered = self.words().flat_map(|(index, bits)| offsets_in(index, bits));
        let mut ranges: Vec<_> = self.runs().chain(scattered.map(|at| at..at.next())).collect();
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, last| {
            let touches = last.end == next.start;
            if touches {
                last.end = next.end;
            }
            touches
        });
        ranges
    }

    /// The offsets of all full words.
    pub fn runs(&self) -> impl Iterator<Item = Range<Offset>> {
        self.runs.iter().map(|(first, end)| Offset(first * WORD)..Offset(end * WORD))
    }

    /// Index and bits of all other words.
    pub fn words(&self) -> impl Iterator<Item = (u64, u64)> {
        self.words.iter().map(|(index, bits)| (*index, *bits))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::io::random::Random;

    #[test]
    fn intersection_matches_that_of_plain_sets() {
        for seed in 0..100 {
            let mut random = Random::new(seed);
            let [left, right] = [(); 2].map(|()| {
                let mut set = OffsetSet::default();
                for _ in 0..10 {
                    let (first, longest) = (random.below(2_000), 2 << random.below(9));
                    set.insert(&(Offset(first)..Offset(first + random.below(longest))));
                }
                set
            });
            let mut expected = OffsetSet::default();
            for offset in
                (0..3_000).map(Offset).filter(|at| left.contains(*at) && right.contains(*at))
            {
                expected.insert(&(offset..offset.next()));
            }
            assert_eq!(left.intersection(&right), expected, "seed {seed}");
        }
    }

    #[test]
    fn random_ranges_match_a_plain_set_and_merge_into_one_run() {
        for seed in 0..30 {
            let (mut set, mut plain, mut random) =
                (OffsetSet::default(), BTreeSet::new(), Random::new(seed));
            for _ in 0..100 {
                let (first, longest) = (random.below(2_000), 2 << random.below(8));
                let end = first + random.below(longest);
                set.insert(&(Offset(first)..Offset(end)));
                plain.extend(first..end);
                assert_eq!(set.count(), plain.len() as u64);
                let from = random.below(2_000);
                assert_eq!(
                    Some(set.next_missing(Offset(from)).0),
                    (from..3_000).find(|offset| !plain.contains(offset))
                );
            }
            set.insert(&(Offset(0)..Offset(1 << 60)));
            assert_eq!((set.count(), set.bytes()), (1 << 60, 32));
        }
    }
}
