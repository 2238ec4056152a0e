//! A request may name one large thing many times, and each answer would be another copy of it.

use std::collections::BTreeSet;

/// Kafka answers every repeat. A few are answered here too, for a client that repeats a name by mistake.
const ANSWERED_MAX: usize = 8;

/// The names that a request has used so far.
pub(super) struct Repeats<T> {
    seen: BTreeSet<T>,
    count: usize,
}

impl<T: Ord> Repeats<T> {
    pub(super) fn new() -> Self {
        Self { seen: BTreeSet::new(), count: 0 }
    }

    /// Whether this use of a name gets an answer. The first one always does.
    pub(super) fn admit(&mut self, name: T) -> bool {
        if self.seen.insert(name) {
            return true;
        }
        self.count += 1;
        self.count <= ANSWERED_MAX
    }
}
