//! [`RecordDeadlines`]: the deadline of each record in one batch.

use crate::engine::step::time::Monotonic;

/// The timing of one record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub accepted_at: Monotonic,
    pub deadline: Monotonic,
    /// Whether the sender chose the deadline. Otherwise it is derived from the delivery timeout, and need not be exact.
    pub has_own_deadline: bool,
}

/// The per-record deadlines of a batch, with one entry for each of the batch's tokens, in the same order. The list
/// stays empty until a record with an explicit deadline is added, so other batches have no per-record cost.
#[derive(Debug, Default)]
pub(crate) struct RecordDeadlines {
    entries: Vec<Entry>,
    earliest: Option<Monotonic>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    deadline: Monotonic,
    /// Index of the record within the encoded batch.
    position: u32,
}

impl RecordDeadlines {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn push(&mut self, position: u32, deadline: Monotonic) {
        self.entries.push(Entry { deadline, position });
        self.earliest = Some(self.earliest.map_or(deadline, |earliest| earliest.min(deadline)));
    }

    pub(crate) fn earliest(&self) -> Option<Monotonic> {
        self.earliest
    }

    pub(crate) fn latest(&self) -> Option<Monotonic> {
        self.entries.iter().map(|entry| entry.deadline).max()
    }

    /// Whether the record at this position still waits for its result.
    pub(crate) fn contains(&self, position: u32) -> bool {
        self.entries.binary_search_by_key(&position, |entry| entry.position).is_ok()
    }

    /// Positions of the records whose deadline is not after this time.
    pub(crate) fn due_by(&self, time: Monotonic) -> impl Iterator<Item = u32> {
        self.entries.iter().filter(move |entry| entry.deadline <= time).map(|entry| entry.position)
    }

    /// The first position and the length of each run of adjacent records.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (u32, usize)> {
        let runs = self.entries.chunk_by(|one, next| one.position + 1 == next.position);
        runs.filter_map(|run| Some((run.first()?.position, run.len())))
    }

    /// Removes the records whose deadline has passed, and moves their tokens to `expired`.
    pub(crate) fn expire<T>(&mut self, now: Monotonic, tokens: &mut Vec<T>, expired: &mut Vec<T>) {
        let mut entries = self.entries.iter();
        expired.extend(
            tokens.extract_if(.., |_| entries.next().is_some_and(|entry| entry.deadline <= now)),
        );

        self.entries.retain(|entry| entry.deadline > now);
        self.find_earliest();
    }

    /// Keeps the records whose position satisfies the predicate.
    pub(crate) fn retain(&mut self, is_kept: impl Fn(u32) -> bool) {
        self.entries.retain(|entry| is_kept(entry.position));
        self.find_earliest();
    }

    /// Splits off the entries from this index on. They belong to a new batch that contains only the corresponding
    /// records.
    pub(crate) fn split_off(&mut self, index: usize) -> Self {
        let mut rest = Self::default();
        for (position, entry) in (0..).zip(self.entries.drain(index.min(self.entries.len())..)) {
            rest.push(position, entry.deadline);
        }
        self.find_earliest();
        rest
    }

    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        self.earliest = None;
    }

    fn find_earliest(&mut self) {
        self.earliest = self.entries.iter().map(|entry| entry.deadline).min();
    }
}
