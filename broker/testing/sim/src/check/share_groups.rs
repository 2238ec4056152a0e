//! Checks a share group's guarantees, using what its members send and receive. The Kafka protocol does not expose lease
//! ids.
//!
//! - I17: a record is not delivered to a fetch that was sent after its acceptance or rejection was confirmed.
//! - A lease has one holder: only one acceptance or rejection of a record is confirmed.
//! - No record is finished unless a member has asked for that.
//!
//! Each member checks for itself that its leases last their full duration.

use std::collections::{BTreeMap, BTreeSet};

use super::groups::demand;
use super::history::PartitionRef;
use crate::trace::Checked;

#[derive(Debug, Default)]
pub struct ShareCheck {
    /// The records whose acceptance or rejection was sent.
    requested: BTreeSet<(PartitionRef, u64)>,
    /// When a member learned that it had finished each record.
    confirmed: BTreeMap<(PartitionRef, u64), u64>,
}

impl ShareCheck {
    pub fn on_delivered(&self, place: PartitionRef, offset: u64, asked_at: u64) -> Checked {
        let finished_at = self.confirmed.get(&(place, offset));
        demand(finished_at.is_none_or(|at| asked_at <= *at), "I17", || {
            format!(
                "offset {offset} of {place:?} was finished at {finished_at:?}, and is delivered \
                 to a fetch of {asked_at}"
            )
        })
    }

    pub fn on_finish_requested(&mut self, place: PartitionRef, offset: u64) {
        self.requested.insert((place, offset));
    }

    pub fn on_finish_confirmed(&mut self, place: PartitionRef, offset: u64, now: u64) -> Checked {
        let earlier = self.confirmed.insert((place, offset), now);
        demand(earlier.is_none(), "one holder", || {
            format!("offset {offset} of {place:?} is finished twice")
        })
    }

    /// Called when the group reports that it has finished all offsets below `end`, in a topic that never removes
    /// records.
    pub fn on_finished_below(&self, place: PartitionRef, end: u64) -> Checked {
        let skipped = (0..end).find(|offset| !self.requested.contains(&(place, *offset)));
        demand(skipped.is_none(), "I17", || {
            format!("no member has finished offset {skipped:?} of {place:?}")
        })
    }
}
