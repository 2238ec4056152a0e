//! Key ordering: lets only the first unfinished record of each key into the window.
//!
//! A key's later records are blocked. They are cached while there is space, and otherwise skipped: they stay in the
//! log, and the key only remembers the offset at which skipping began. A key therefore costs one entry however many
//! records it has, and the queue can keep reading past those records.
//!
//! ```text
//! offsets of one key    3       5  8        12  13 … 40,000
//!                     first   cached        skipped from 12, last 40,000
//! ```
//!
//! When only skipped records are left, the key is starved, and the queue rescans the log from the remembered offset in
//! a series of contiguous reads. One scan can refill many keys. A scan *follows* a key if the scan started early enough
//! to see the key's first skipped record. It may refill only the keys that it follows.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::ops::Range;

use corelog_protocol::ids::Offset;

use super::progress::Progress;
use super::window::WaitingRecord;

/// Estimated heap bytes for a key without cached records: 56 bytes in `keys` and 16 in another tree, assuming half-full
/// nodes.
const KEY_BYTES: usize = 2 * (size_of::<(Hash, Key)>() + size_of::<(Offset, Hash)>());
/// Estimated heap bytes for a key's list of cached records. These bytes count toward the cache limit.
const LIST_BYTES: usize = 2 * size_of::<(Hash, VecDeque<WaitingRecord>)>();
/// A key counts as busy once it has this many cached records. Busy keys share half of the cache, which leaves space for
/// quiet keys.
const BUSY_KEY_RECORDS: usize = 16;

/// Keys are compared by a 64-bit hash. A collision only makes the records of one key wait for those of the other.
pub type Hash = u64;

pub fn hash_of(key: &[u8]) -> Hash {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

#[derive(Debug, Default)]
pub struct Keys {
    /// The keys that have unfinished records, as far as the queue has read.
    keys: BTreeMap<Hash, Key>,
    /// Maps each [`Key::first`] offset to its key.
    firsts: BTreeMap<Offset, Hash>,
    /// The starved keys, by [`Skipped::from`].
    starved: BTreeSet<(Offset, Hash)>,
    /// The blocked records in memory. They are not part of [`Key`], because most keys have none. No list is empty.
    cached: BTreeMap<Hash, VecDeque<WaitingRecord>>,
    scan: Scan,
    cached_bytes: usize,
    cached_bytes_max: usize,
}

#[derive(Debug)]
struct Key {
    /// The record that may be delivered, or `None` if the key is starved.
    first: Option<Offset>,
    skipped: Option<Skipped>,
    /// The highest offset with this key so far.
    last: Offset,
}

#[derive(Clone, Copy, Debug)]
struct Skipped {
    /// A lower bound on the offset of the key's first skipped record, which comes after the cached records.
    from: Offset,
    /// The number of a scan that may already have passed `from`. That scan cannot refill this key, because it could
    /// miss the key's next record.
    missed_by: Option<u64>,
}

#[derive(Debug, Default)]
struct Scan {
    number: u64,
    offsets: Range<Offset>,
}

impl Scan {
    fn follows(&self, skipped: Skipped) -> bool {
        let has_missed = skipped.missed_by == Some(self.number);
        !has_missed && self.offsets.start <= skipped.from
    }

    /// Returns the state for a key whose records stay in the log from this offset on, instead of being cached.
    fn skip(&self, from: Offset) -> Skipped {
        Skipped { from, missed_by: Some(self.number) }
    }
}

impl Keys {
    /// Empties the cache if it exceeds the new limit.
    pub fn set_limit(&mut self, cached_bytes_max: usize) {
        self.cached_bytes_max = cached_bytes_max;
        if self.cached_bytes <= cached_bytes_max {
            return;
        }
        self.cached_bytes = 0;
        for (hash, cached) in std::mem::take(&mut self.cached) {
            if let Some((key, next)) = self.keys.get_mut(&hash).zip(cached.front()) {
                key.skipped = Some(self.scan.skip(next.record.offset));
            }
        }
    }

    /// Called before a read processes these offsets.
    pub fn begin_batch(&mut self, offsets: Range<Offset>) {
        if offsets.start == self.scan.offsets.end {
            self.scan.offsets.end = offsets.end;
        } else {
            self.scan = Scan { number: self.scan.number + 1, offsets };
        }
    }

    /// Registers an unfinished record from the current batch. Returns whether it is the first one for its key.
    ///
    /// The caller must have read all lower offsets at least once. `bytes` and `copy` provide the size and contents for
    /// the cache.
    pub fn admit(
        &mut self,
        offset: Offset,
        hash: Hash,
        bytes: usize,
        copy: impl FnOnce() -> WaitingRecord,
    ) -> bool {
        let key = match self.keys.entry(hash) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(Key { first: Some(offset), skipped: None, last: offset });
                self.firsts.insert(offset, hash);
                return true;
            }
        };

        // Scans reread parts of the log, so this record may have been seen before, or it may come after skipped
        // records. Add the record to its key only if it is definitely the key's next unfinished record.
        let is_next = match key.skipped {
            Some(skipped) => skipped.from <= offset && self.scan.follows(skipped),
            None => key.last < offset,
        };
        key.last = key.last.max(offset);
        if !is_next {
            return key.first == Some(offset);
        }

        let rest = (offset < key.last).then_some(Skipped { from: offset.next(), missed_by: None });
        let skipped = std::mem::replace(&mut key.skipped, rest);
        // A starved key was waiting for exactly this record.
        if let (None, Some(skipped)) = (key.first, skipped) {
            self.starved.remove(&(skipped.from, hash));
            self.firsts.insert(offset, hash);
            key.first = Some(offset);
            return true;
        }

        // The record is blocked. If the cache is full, the record stays in the log, and a later scan finds it.
        let cached_count = self.cached.get(&hash).map_or(0, VecDeque::len);
        let list_bytes = if cached_count == 0 { LIST_BYTES } else { 0 };
        let is_busy = cached_count >= BUSY_KEY_RECORDS;
        let bytes_max = if is_busy { self.cached_bytes_max / 2 } else { self.cached_bytes_max };
        if self.cached_bytes + list_bytes + bytes <= bytes_max {
            let waiting = copy();
            self.cached_bytes += list_bytes + waiting.record.heap_bytes();
            self.cached.entry(hash).or_default().push_back(waiting);
        } else {
            key.skipped = Some(self.scan.skip(offset));
        }
        false
    }

    /// Called when these offsets are finished. Returns the cached records that are now first for their keys.
    pub fn on_finished(
        &mut self,
        offsets: Range<Offset>,
        progress: &Progress,
    ) -> Vec<WaitingRecord> {
        let freed: Vec<Hash> =
            self.firsts.extract_if(offsets, |_, _| true).map(|(_, hash)| hash).collect();
        freed.into_iter().filter_map(|hash| self.advance(hash, progress)).collect()
    }

    /// Advances a key to its next unfinished record. Returns that record if it is cached.
    fn advance(&mut self, hash: Hash, progress: &Progress) -> Option<WaitingRecord> {
        let next = std::iter::from_fn(|| self.take_cached(hash))
            .find(|next| !progress.finished.contains(next.record.offset));
        let key = self.keys.get_mut(&hash)?;
        key.first = next.as_ref().map(|next| next.record.offset);
        match (key.first, key.skipped) {
            (Some(offset), _) => _ = self.firsts.insert(offset, hash),
            (None, Some(skipped)) => _ = self.starved.insert((skipped.from, hash)),
            (None, None) => _ = self.keys.remove(&hash),
        }
        next
    }

    /// Removes the oldest cached record of a key.
    fn take_cached(&mut self, hash: Hash) -> Option<WaitingRecord> {
        let cached = self.cached.get_mut(&hash)?;
        let next = cached.pop_front()?;
        self.cached_bytes -= next.record.heap_bytes();
        if cached.is_empty() {
            self.cached.remove(&hash);
            self.cached_bytes -= LIST_BYTES;
        } else if cached.capacity() > 4 * cached.len() {
            cached.shrink_to(2 * cached.len());
        }
        Some(next)
    }

    /// The offset at which a read must start in order to refill a starved key. Keys that need an offset below `start`
    /// have to wait.
    pub fn next_read(&mut self, progress: &Progress, start: Offset) -> Option<Offset> {
        while let Some(&(from, hash)) = self.starved.range((start, Hash::MIN)..).next() {
            let key = self.keys.get_mut(&hash)?;
            // If the current scan follows this key and the key is still starved, the range scanned so far contains none
            // of the key's records. The search can then continue at the end of that range.
            let is_followed = self.scan.follows(key.skipped?);
            let searched_end = if is_followed { from.max(self.scan.offsets.end) } else { from };
            let next = progress.finished.next_missing(searched_end);
            if next == from {
                return Some(from);
            }
            self.starved.remove(&(from, hash));
            if next > key.last {
                self.keys.remove(&hash);
                continue;
            }
            let missed_by = (!is_followed).then_some(self.scan.number);
            key.skipped = Some(Skipped { from: next, missed_by });
            self.starved.insert((next, hash));
        }
        None
    }

    pub fn has_starved(&self) -> bool {
        !self.starved.is_empty()
    }

    /// Estimated heap usage in bytes, excluding the cached records.
    pub fn state_bytes(&self) -> usize {
        KEY_BYTES * self.keys.len()
    }

    pub fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }
}
