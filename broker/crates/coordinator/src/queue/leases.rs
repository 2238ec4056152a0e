//! A queue's active leases, with their deadlines on this leader's clock.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_base::invariant;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Offset;

use super::record::Lease;

/// Estimated heap bytes per leased record.
const LEASE_BYTES: usize = 190;

#[derive(Debug, Default)]
pub struct Leases {
    held: BTreeMap<Offset, Running>,
    /// The leases that have a deadline, earliest first.
    expiries: BTreeSet<Expiry>,
    holdings: Holdings,
}

#[derive(Debug)]
struct Running {
    lease: Lease,
    /// The lease's deadline. It is `None` while the reply is waiting for the lease to be committed, because a slow disk
    /// must not use up the worker's time.
    deadline: Option<Monotonic>,
}

/// The time at which the lease on a record ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Expiry {
    pub at: Monotonic,
    pub offset: Offset,
}

/// An index of the leases that are not detached, with one entry for each fetch.
#[derive(Debug, Default)]
struct Holdings(BTreeMap<(u64, u64), Holding>);

/// The records that a worker still holds from one fetch.
#[derive(Debug)]
struct Holding {
    count: u32,
    /// The offset range that spans these records. The range may also contain records of other leases.
    span: Range<Offset>,
}

impl Holdings {
    fn add(&mut self, offset: Offset, lease: &Lease) {
        let Some(worker) = lease.worker else { return };
        let holding = self
            .0
            .entry((worker, lease.fetch))
            .or_insert(Holding { count: 0, span: offset..offset });
        holding.count += 1;
        holding.span = holding.span.start.min(offset)..holding.span.end.max(offset.next());
    }

    fn remove(&mut self, lease: &Lease) {
        let Some(worker) = lease.worker else { return };
        if let Entry::Occupied(mut entry) = self.0.entry((worker, lease.fetch)) {
            entry.get_mut().count -= 1;
            if entry.get().count == 0 {
                entry.remove();
            }
        }
    }
}

impl Leases {
    pub fn insert(&mut self, offset: Offset, lease: Lease) {
        self.holdings.add(offset, &lease);
        let earlier = self.held.insert(offset, Running { lease, deadline: None });
        assert!(earlier.is_none(), "I17: a lease has one holder");
    }

    /// The lease on a record, if the lease has this id.
    pub fn get(&self, offset: Offset, id: u64) -> Option<Lease> {
        let lease = self.held.get(&offset)?.lease;
        (lease.id == id).then_some(lease)
    }

    /// The lease on a record, if this worker holds it.
    pub fn get_of_worker(&self, offset: Offset, worker: u64) -> Option<Lease> {
        let lease = self.held.get(&offset)?.lease;
        (lease.worker == Some(worker) || is_planted(Bug::OtherWorkersAnswerAccepted))
            .then_some(lease)
    }

    /// Changes the worker or the length of an active lease.
    pub fn update(&mut self, offset: Offset, lease: Lease) {
        let Some(running) = self.held.get_mut(&offset) else { return };
        self.holdings.remove(&running.lease);
        self.holdings.add(offset, &lease);
        running.lease = lease;
    }

    /// Extends a lease to last at least until `until`.
    pub fn extend(&mut self, offset: Offset, id: u64, until: Monotonic) {
        let Some(running) = self.held.get_mut(&offset) else { return };
        if running.lease.id != id || running.deadline.is_some_and(|deadline| deadline >= until) {
            return;
        }
        if let Some(at) = running.deadline.replace(until) {
            self.expiries.remove(&Expiry { at, offset });
        }
        self.expiries.insert(Expiry { at: until, offset });
        invariant!(self.expiries.len() <= self.held.len(), "a lease has one deadline");
    }

    /// Postpones all deadlines by the given duration.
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
            self.holdings.remove(&lease);
        }
        invariant!(self.expiries.len() <= self.held.len(), "a deadline ends with its lease");
        invariant!(self.holdings.0.len() <= self.held.len(), "a holding ends with its last lease");
    }

    /// The records that a worker received in these fetches and still holds.
    pub fn held_by(&self, worker: u64, fetches: Range<u64>) -> impl Iterator<Item = Offset> {
        let keys = (worker, fetches.start)..(worker, fetches.end.max(fetches.start));
        self.holdings.0.range(keys).flat_map(move |(&(_, fetch), holding)| {
            let candidates = self.held.range(holding.span.clone());
            let own = candidates.filter(move |(_, running)| {
                (running.lease.worker, running.lease.fetch) == (Some(worker), fetch)
            });
            own.map(|(offset, _)| *offset)
        })
    }

    pub fn is_holder(&self, worker: u64) -> bool {
        self.holdings.0.range((worker, 0)..(worker, u64::MAX)).next().is_some()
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

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        LEASE_BYTES * self.count()
    }
}
