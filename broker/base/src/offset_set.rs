//! A set of offsets that only grows. A long run costs one entry, and scattered offsets cost one entry per 64.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_protocol::ids::Offset;

/// Offsets per word.
const WORD: u64 = u64::BITS as u64;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OffsetSet {
    /// Runs of full words: the index of the first one, and the index behind the last. Runs never touch.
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
        if self.run_end(index).is_some() {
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

    /// The first offset from `from` on that is not in the set.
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

    pub fn count(&self) -> u64 {
        self.count
    }

    /// Estimate of heap bytes.
    pub fn bytes(&self) -> usize {
        32 * (self.runs.len() + self.words.len())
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

    use crate::io::random::Random;

    use super::*;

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
