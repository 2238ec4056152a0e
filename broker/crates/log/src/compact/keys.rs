//! Tracks the latest record of each key, within a memory limit.
//!
//! Keys are compared in full, so a hash collision can never delete a record. If the keys do not fit in memory, the
//! table keeps the smallest ones, and the scan makes additional passes over the partition for the rest.

use std::collections::BTreeMap;

use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Lsn;

/// Memory overhead per key in the table, in addition to the key's bytes.
const KEY_OVERHEAD_BYTES: usize = 80;

/// The latest record for each key in the key range from `first` up to `end`.
#[derive(Debug, Default)]
pub struct KeyTable {
    latest: BTreeMap<Box<[u8]>, Version>,
    bytes: usize,
    first: Box<[u8]>,
    end: Option<Box<[u8]>>,
}

#[derive(Clone, Copy, Debug)]
pub struct Version {
    pub offset: u64,
    /// First LSN of the record's segment.
    pub segment: Lsn,
    /// The record's share of its batch's size on disk, in bytes.
    pub bytes: u32,
    pub is_tombstone: bool,
    /// Whether an older record with this key is still on this replica's disk.
    pub has_older: bool,
}

impl KeyTable {
    /// Inserts a record, and returns the older record with the same key, which is now superseded.
    pub fn insert(&mut self, key: &[u8], version: Version, bytes_max: usize) -> Option<Version> {
        // Another pass is responsible for this key.
        if key < &*self.first || self.end.as_deref().is_some_and(|end| key >= end) {
            return None;
        }
        if let Some(known) = self.latest.get_mut(key) {
            if is_planted(Bug::LatestValueCompacted) {
                return Some(version);
            }
            return Some(std::mem::replace(known, Version { has_older: true, ..version }));
        }
        self.latest.insert(key.into(), version);
        self.bytes += key.len() + KEY_OVERHEAD_BYTES;

        // The largest keys are left to the next pass. One key always stays, so that each pass makes
        // progress.
        while self.bytes > bytes_max && self.latest.len() > 1 {
            let (largest, _) = self.latest.pop_last()?;
            self.bytes -= largest.len() + KEY_OVERHEAD_BYTES;
            self.end = Some(largest);
        }
        None
    }

    pub fn is_first_pass(&self) -> bool {
        self.first.is_empty()
    }

    /// Takes out the latest record of one key, at the end of a pass.
    pub fn pop(&mut self) -> Option<Version> {
        self.latest.pop_first().map(|(_, version)| version)
    }

    pub fn is_empty(&self) -> bool {
        self.latest.is_empty()
    }

    /// Moves on to the keys that did not fit in this pass. Returns false if there are none.
    pub fn begin_next_pass(&mut self) -> bool {
        let Some(first) = self.end.take() else { return false };
        *self = Self { first, ..Self::default() };
        true
    }
}
