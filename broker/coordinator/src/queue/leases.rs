//! The running leases of a queue, with their deadlines by this leader's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Offset;

use super::record::Lease;

/// Estimate of the heap bytes for one leased record.
const LEASE_BYTES: usize = 190;

#[derive(Debug, Default)]
pub struct Leases {
    held: BTreeMap<Offset, Running>,
    /// The leases that have a deadline, earliest first.
    expiries: BTreeSet<Expiry>,
    /// The leases that are not detached.
    holdings: BTreeSet<Holding>,
}

#[derive(Debug)]
struct Running {
    lease: Lease,
    /// `None` while the reply waits for its commit: a slow disk must not use up the worker's time.
    deadline: Option<Monotonic>,
}

/// The time at which the lease on a record ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Expiry {
    pub at: Monotonic,
    pub offset: Offset,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Holding {
    worker: u64,
    fetch: u64,
    offset: Offset,
}

impl Holding {
    fn of(offset: Offset, lease: &Lease) -> Option<Self> {
        Some(Self { worker: lease.worker?, fetch: lease.fetch, offset })
    }
}

impl Leases {
    pub fn insert(&mut self, offset: Offset, lease: Lease) {
        self.holdings.extend(Holding::of(offset, &lease));
        let earlier = self.held.insert(offset, Running { lease, deadline: None });
        assert!(earlier.is_none(), "I17: a lease has one holder");
    }

    /// The lease on a record, if it has this id.
    pub fn get(&self, offset: Offset, id: u64) -> Option<Lease> {
        let lease = self.held.get(&offset)?.lease;
        (lease.id == id || is_planted(Bug::StaleLeaseAccepted)).then_some(lease)
    }

    /// Changes the worker or the length of a running lease.
    pub fn update(&mut self, offset: Offset, lease: Lease) {
        let Some(running) = self.held.get_mut(&offset) else { return };
        if let Some(holding) = Holding::of(offset, &running.lease) {
            self.holdings.remove(&holding);
        }
        self.holdings.extend(Holding::of(offset, &lease));
        running.lease = lease;
    }

    /// Lets a lease last at least until `until`.
    pub fn extend(&mut self, offset: Offset, id: u64, until: Monotonic) {
        let Some(running) = self.held.get_mut(&offset) else { return };
        if running.lease.id != id || running.deadline.is_some_and(|deadline| deadline >= until) {
            return;
        }
        if let Some(at) = running.deadline.replace(until) {
            self.expiries.remove(&Expiry { at, offset });
        }
        self.expiries.insert(Expiry { at: until, offset });
    }

    /// Moves all deadlines back by this time.
    pub fn prolong(&mut self, time: Nanos) {
        self.expiries.clear();
        for (&offset, running) in &mut self.held {
            running.deadline = running.deadline.map(|deadline| deadline + time);
            self.expiries.extend(running.deadline.map(|at| Expiry { at, offset }));
        }
    }

    pub fn end(&mut self, offsets: Range<Offset>) {
        for (offset, Running { lease, deadline }) in self.held.extract_if(offsets, |_, _| true) {
            if let Some(at) = deadline {
                self.expiries.remove(&Expiry { at, offset });
            }
            if let Some(holding) = Holding::of(offset, &lease) {
                self.holdings.remove(&holding);
            }
        }
    }

    /// The records that a worker has got with these fetches, and still holds.
    pub fn held_by(&self, worker: u64, fetches: Range<u64>) -> impl Iterator<Item = Offset> {
        let bound = |fetch| Holding { worker, fetch, offset: Offset(0) };
        let holdings = bound(fetches.start)..bound(fetches.end.max(fetches.start));
        self.holdings.range(holdings).map(|holding| holding.offset)
    }

    pub fn deadline(&self, offset: Offset) -> Option<Monotonic> {
        self.held.get(&offset)?.deadline
    }

    pub fn next_expiry(&self) -> Option<Expiry> {
        self.expiries.first().copied().filter(|_| !is_planted(Bug::LeaseNeverExpires))
    }

    pub fn count(&self) -> usize {
        self.held.len()
    }

    /// Estimate of heap bytes.
    pub fn bytes(&self) -> usize {
        LEASE_BYTES * self.count()
    }
}
