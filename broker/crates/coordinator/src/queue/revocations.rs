//! The most recently revoked leases. A lease counts as revoked if it ended without an acknowledgment.
//!
//! If the reply to an acknowledgment is lost, the worker retries and needs to learn whether the first try succeeded.
//! There are too many acknowledgments to remember, so the queue remembers the rare revocations instead. If a lease has
//! ended and is not in this list, it must have been acknowledged.

use std::collections::BTreeMap;

use corelog_protocol::ids::Offset;
use corelog_protocol::message::LeaseEnd;

use super::record::{Record, Revocation};

/// The most revocations that are remembered, chosen so that the whole list fits in one journal record.
const ENTRIES_MAX: usize = 256;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Revocations {
    /// The revocations, by lease id and first offset.
    entries: BTreeMap<(u64, Offset), Revocation>,
    /// The list is complete for the leases from this id on.
    horizon: u64,
}

impl Revocations {
    pub fn new(horizon: u64, list: &[Revocation]) -> Self {
        let list = list.iter().take(ENTRIES_MAX);
        let entries = list.map(|entry| ((entry.lease, entry.offsets.start), entry.clone()));
        Self { entries: entries.collect(), horizon }
    }

    pub fn insert(&mut self, lease: u64, offset: Offset, cause: LeaseEnd) {
        if let Some((_, before)) = self.entries.range_mut(..(lease, offset)).next_back()
            && (before.lease, before.offsets.end, before.cause) == (lease, offset, cause)
        {
            before.offsets.end = offset.next();
            return;
        }
        let offsets = offset..offset.next();
        self.entries.insert((lease, offset), Revocation { lease, offsets, cause });
        if self.entries.len() > ENTRIES_MAX
            && let Some((_, oldest)) = self.entries.pop_first()
        {
            self.horizon = self.horizon.max(oldest.lease.saturating_add(1));
        }
    }

    /// Returns the reason why this lease on this record ended.
    pub fn cause(&self, lease: u64, offset: Offset) -> LeaseEnd {
        match self.entries.range(..=(lease, offset)).next_back() {
            Some((_, entry)) if entry.lease == lease && entry.offsets.contains(&offset) => {
                entry.cause
            }
            _ if lease < self.horizon => LeaseEnd::Unknown,
            _ => LeaseEnd::Answered,
        }
    }

    pub fn snapshot(&self) -> Record {
        Record::Revocations {
            horizon: self.horizon,
            list: self.entries.values().cloned().collect(),
        }
    }

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        80 * self.entries.len()
    }
}
