//! The delivery state of records that have been leased at least once and are not finished.
//!
//! Offsets are grouped into words of 64, each represented by an index and a bitmask. Records share one entry if they
//! are in the same word and have equal states. If an outage leaves a million records waiting for retries, they use
//! about 3 MB.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::offset_set::{WORD, offsets_in, word_of};
use corelog_protocol::ids::Offset;

use super::record::{Attempt, AttemptWord, Stage};

/// Estimated heap bytes per entry, including the matching item in the retry schedule.
const ENTRY_BYTES: usize = 200;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Attempts {
    /// The entries of each word. They are sorted by attempt, and their bits do not overlap. No list is empty.
    words: BTreeMap<u64, Vec<Entry>>,
    count: u64,
    bytes: usize,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Entry {
    attempt: Attempt,
    bits: u64,
}

impl Entry {
    fn bytes(&self) -> usize {
        match &self.attempt.stage {
            Stage::Rejecting { reason } => ENTRY_BYTES + reason.len(),
            _ => ENTRY_BYTES,
        }
    }
}

impl Attempts {
    pub fn get(&self, offset: Offset) -> Option<&Attempt> {
        let (index, bit) = word_of(offset);
        let entry = self.words.get(&index)?.iter().find(|entry| entry.bits & bit != 0)?;
        Some(&entry.attempt)
    }

    pub fn insert(&mut self, offset: Offset, attempt: &Attempt) {
        let (index, bit) = word_of(offset);
        self.insert_word(index, bit, attempt);
    }

    pub fn insert_word(&mut self, index: u64, bits: u64, attempt: &Attempt) {
        if bits == 0 {
            return;
        }
        self.remove_word(index, bits);
        self.count += u64::from(bits.count_ones());
        let entries = self.words.entry(index).or_insert_with(|| Vec::with_capacity(1));
        match entries.binary_search_by(|entry| entry.attempt.cmp(attempt)) {
            Ok(at) => entries[at].bits |= bits,
            Err(at) => {
                let entry = Entry { attempt: attempt.clone(), bits };
                self.bytes += entry.bytes();
                entries.insert(at, entry);
            }
        }
    }

    pub fn remove(&mut self, offsets: &Range<Offset>) {
        let mut indexes = indexes_of(offsets);
        while let Some((&index, _)) = self.words.range(indexes.clone()).next() {
            self.remove_word(index, mask(index, offsets));
            indexes.start = index + 1;
        }
    }

    pub fn remove_word(&mut self, index: u64, bits: u64) {
        let Some(entries) = self.words.get_mut(&index) else { return };
        entries.retain_mut(|entry| {
            self.count -= u64::from((entry.bits & bits).count_ones());
            entry.bits &= !bits;
            if entry.bits == 0 {
                self.bytes -= entry.bytes();
            }
            entry.bits != 0
        });
        if entries.is_empty() {
            self.words.remove(&index);
        } else if entries.capacity() > 4 * entries.len() {
            entries.shrink_to(2 * entries.len());
        }
    }

    /// A bitmask of the offsets in this word that have an attempt.
    pub fn bits(&self, index: u64) -> u64 {
        self.words.get(&index).into_iter().flatten().fold(0, |bits, entry| bits | entry.bits)
    }

    /// The first offset at or after `from` that has no attempt. If the word has no such offset, returns the start of
    /// the next word.
    pub fn skip_within_word(&self, from: Offset) -> Offset {
        from.advance((self.bits(from.0 / WORD) >> (from.0 % WORD)).trailing_ones().into())
    }

    /// The attempts of these offsets, by word.
    pub fn words_in(&self, offsets: Range<Offset>) -> impl Iterator<Item = AttemptWord> {
        self.words.range(indexes_of(&offsets)).flat_map(move |(&index, entries)| {
            let mask = mask(index, &offsets);
            let overlapping = entries.iter().filter(move |entry| entry.bits & mask != 0);
            overlapping.map(move |Entry { attempt, bits }| AttemptWord {
                index,
                bits: bits & mask,
                attempt: attempt.clone(),
            })
        })
    }

    pub fn words(&self) -> impl Iterator<Item = AttemptWord> {
        self.words_in(Offset(0)..Offset(u64::MAX))
    }

    /// Number of records.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl AttemptWord {
    pub fn offsets(&self) -> impl Iterator<Item = Offset> + use<> {
        offsets_in(self.index, self.bits)
    }
}

fn indexes_of(offsets: &Range<Offset>) -> Range<u64> {
    offsets.start.0 / WORD..offsets.end.max(offsets.start).0.div_ceil(WORD)
}

/// The bits of a word that correspond to these offsets.
pub fn mask(index: u64, offsets: &Range<Offset>) -> u64 {
    let below = |end: Offset| match end.0.saturating_sub(index * WORD) {
        WORD.. => u64::MAX,
        bits => (1 << bits) - 1,
    };
    below(offsets.end) & !below(offsets.start)
}
