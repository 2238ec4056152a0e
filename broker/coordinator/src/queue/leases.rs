//! The leases of a queue. They exist only in the leader's memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_base::io::time::Monotonic;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Offset;

#[derive(Debug, Default)]
pub struct Leases {
    /// Id and deadline. A lease has no deadline until it is sent.
    held: BTreeMap<Offset, (u64, Option<Monotonic>)>,
    deadlines: BTreeSet<(Monotonic, Offset)>,
}

impl Leases {
    pub fn grant(&mut self, offset: Offset, id: u64) {
        let earlier = self.held.insert(offset, (id, None));
        assert!(earlier.is_none(), "I17: a lease has one holder");
    }

    pub fn is_held(&self, offset: Offset, id: u64) -> bool {
        self.held.get(&offset).is_some_and(|it| it.0 == id || is_planted(Bug::StaleLeaseAccepted))
    }

    /// Lets a lease last at least until `until`.
    pub fn extend(&mut self, offset: Offset, id: u64, until: Monotonic) {
        if let Some((_, deadline)) =
            self.held.get_mut(&offset).filter(|it| it.0 == id && it.1 < Some(until))
        {
            if let Some(old) = deadline.replace(until) {
                self.deadlines.remove(&(old, offset));
            }
            self.deadlines.insert((until, offset));
        }
    }

    pub fn end(&mut self, offsets: Range<Offset>) {
        for (offset, (_, deadline)) in self.held.extract_if(offsets, |_, _| true) {
            self.deadlines.remove(&(deadline.unwrap_or_default(), offset));
        }
    }

    /// The lease that expires next.
    pub fn first(&self) -> Option<(Monotonic, Offset)> {
        self.deadlines.first().copied().filter(|_| !is_planted(Bug::LeaseNeverExpires))
    }

    pub fn count(&self) -> usize {
        self.held.len()
    }
}
