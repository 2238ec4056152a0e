//! The latest record of each key, within a limit of memory.
//!
//! Keys are compared whole, so no hash collision can delete a record. If they do not fit the
//! memory, the table keeps the smallest ones. The scan then reads the partition again for the rest:
//! each such read is a *pass*.

use std::collections::BTreeMap;

use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Lsn;

/// Memory of a key in the table besides its own bytes.
const KEY_OVERHEAD_BYTES: usize = 80;

/// The latest record of each key from `first` up to `end`.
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
    /// The record's share of its stored batch.
    pub bytes: u32,
    pub is_tombstone: bool,
    /// An older record of the key is still on this replica's disk.
    pub has_older: bool,
}

impl KeyTable {
    /// Notes a record, and returns the one that it supersedes.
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

    /// Changes to the keys that had no room in this pass. Returns false if there are none.
    pub fn begin_next_pass(&mut self) -> bool {
        let Some(first) = self.end.take() else { return false };
        *self = Self { first, ..Self::default() };
        true
    }
}
