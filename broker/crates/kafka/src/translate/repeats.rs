//! Limits duplicate names in a request. A request could name one large resource many times, and the response would
//! contain one copy per occurrence.

use std::collections::BTreeSet;

/// The most occurrences of one name that get a response. Kafka responds to every duplicate, but a few are enough for
/// clients that repeat a name by mistake.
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

    /// Whether this occurrence of a name gets a response. The first one always does.
    pub(super) fn admit(&mut self, name: T) -> bool {
        if self.seen.insert(name) {
            return true;
        }
        self.count += 1;
        self.count <= ANSWERED_MAX
    }
}
