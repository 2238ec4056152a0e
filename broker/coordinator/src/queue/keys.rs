//! Order by key: the unfinished records of each key, as far as the queue has read.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};
use std::ops::Range;

use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Offset;

/// Keys are compared by a hash of 64 bits. A collision only makes one key wait for the other.
#[derive(Debug, Default)]
pub struct Keys {
    by_offset: BTreeMap<Offset, u64>,
    by_hash: BTreeSet<(u64, Offset)>,
}

impl Keys {
    pub fn insert(&mut self, offset: Offset, key: &[u8]) {
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        self.by_offset.insert(offset, hasher.finish());
        self.by_hash.insert((hasher.finish(), offset));
    }

    /// Whether an earlier record has the same key.
    pub fn is_blocked(&self, offset: Offset) -> bool {
        let first = self.by_offset.get(&offset).and_then(|hash| self.first(*hash));
        first.is_some_and(|first| first < offset) && !is_planted(Bug::KeyOrderIgnored)
    }

    /// Removes records. Returns the records that are now the first of these keys.
    pub fn remove(&mut self, offsets: Range<Offset>) -> Vec<Offset> {
        let removed: Vec<_> = self.by_offset.extract_if(offsets, |_, _| true).collect();
        for &(offset, hash) in &removed {
            self.by_hash.remove(&(hash, offset));
        }
        removed.into_iter().filter_map(|(_, hash)| self.first(hash)).collect()
    }

    /// Lowest offset with this hash.
    fn first(&self, hash: u64) -> Option<Offset> {
        let same_key = (hash, Offset(0))..=(hash, Offset(u64::MAX));
        self.by_hash.range(same_key).next().map(|&(_, offset)| offset)
    }
}
