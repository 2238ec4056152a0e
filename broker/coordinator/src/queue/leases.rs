//! The leases of a queue. They exist only in the leader's memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_base::io::time::Monotonic;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Offset;

#[derive(Debug, Default)]
pub struct Leases {
    held: BTreeMap<Offset, Lease>,
    /// The leases that have a deadline, earliest first.
    expiries: BTreeSet<Expiry>,
}

#[derive(Debug)]
struct Lease {
    id: u64,
    /// `None` while the reply waits for its commit: a slow disk must not use up the worker's time.
    deadline: Option<Monotonic>,
}

/// The time at which the lease on a record ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Expiry {
    pub at: Monotonic,
    pub offset: Offset,
}

impl Leases {
    pub fn insert(&mut self, offset: Offset, id: u64) {
        let earlier = self.held.insert(offset, Lease { id, deadline: None });
        assert!(earlier.is_none(), "I17: a lease has one holder");
    }

    pub fn is_held(&self, offset: Offset, id: u64) -> bool {
        let lease = self.held.get(&offset);
        lease.is_some_and(|lease| lease.id == id || is_planted(Bug::StaleLeaseAccepted))
    }

    /// Lets a lease last at least until `until`.
    pub fn extend(&mut self, offset: Offset, id: u64, until: Monotonic) {
        let Some(lease) = self.held.get_mut(&offset) else { return };
        if lease.id != id || lease.deadline.is_some_and(|deadline| deadline >= until) {
            return;
        }
        if let Some(at) = lease.deadline.replace(until) {
            self.expiries.remove(&Expiry { at, offset });
        }
        self.expiries.insert(Expiry { at: until, offset });
    }

    pub fn end(&mut self, offsets: Range<Offset>) {
        for (offset, lease) in self.held.extract_if(offsets, |_, _| true) {
            if let Some(at) = lease.deadline {
                self.expiries.remove(&Expiry { at, offset });
            }
        }
    }

    pub fn next_expiry(&self) -> Option<Expiry> {
        self.expiries.first().copied().filter(|_| !is_planted(Bug::LeaseNeverExpires))
    }

    pub fn count(&self) -> usize {
        self.held.len()
    }
}
