//! Tracks a broker's current incarnation after its original data directories have been replaced.
//!
//! The controller leader decides when empty directories are admitted. See `admission.rs` in the parent directory.

use std::sync::Arc;

use corelog_base::codec::fields;
use corelog_protocol::ids::{BrokerId, Incarnation, LaneId};

use super::{Outcome, State};
use crate::broker::BrokerRecord;

/// Records that empty data directories have replaced a broker's previous ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Admission {
    broker: BrokerId,
    incarnation: Incarnation,
    /// The state version at which this admission was applied.
    version: u64,
    /// Lanes that had a replica in the previous directories and have remained on this broker since.
    inherited: Vec<LaneId>,
}

fields!(Admission { broker, incarnation, version, inherited });

impl State {
    fn admission(&self, id: BrokerId) -> Option<&Admission> {
        self.admissions.iter().find(|admission| admission.broker == id)
    }

    /// The only incarnation that may act as this broker, or `None` if the broker is unknown or removed. The broker's
    /// record keeps the previous incarnation until the new one registers.
    pub fn incarnation_of(&self, id: BrokerId) -> Option<Incarnation> {
        let admitted = self.admission(id).map(|admission| admission.incarnation);
        admitted.or_else(|| Some(self.broker(id)?.incarnation))
    }

    /// The version at which this incarnation replaced another. Returns `None` for an original or retired incarnation.
    pub fn admitted_at(&self, id: BrokerId, incarnation: Incarnation) -> Option<u64> {
        let admission = self.admission(id).filter(|admission| admission.incarnation == incarnation);
        admission.map(|admission| admission.version)
    }

    /// Whether this broker's previous directories held a replica of the lane. If so, the broker's replica has no files
    /// but must not be treated as new, because the previous replica may have promised any epoch and acknowledged any
    /// entry.
    pub fn is_inherited(&self, id: BrokerId, lane: LaneId) -> bool {
        self.admission(id).is_some_and(|admission| admission.inherited.contains(&lane))
    }

    /// Retires the broker's incarnation in favor of this one. If the broker was removed, its id comes back into use.
    pub(super) fn admit(&mut self, id: BrokerId, incarnation: Incarnation) -> Outcome {
        let known = self.incarnation_of(id);
        if known == Some(incarnation) {
            return Outcome::Applied;
        }
        // A stored command must have the outcome that it had under its cluster version.
        if self.settings.version < 3 || known.is_none() && !self.is_removed(id) {
            return Outcome::Invalid;
        }

        let placed = self.lanes.iter().filter(|lane| lane.replica_in_any_set(id).is_some());
        let inherited = placed.map(|lane| lane.id).collect();
        self.forget_admission(id);
        self.admissions.push(Admission {
            broker: id,
            incarnation,
            version: self.version,
            inherited,
        });
        self.admissions.sort_by_key(|admission| admission.broker);
        self.removed_brokers.retain(|removed| *removed != id);
        Outcome::Applied
    }

    /// Called when a new incarnation first registers. The new incarnation numbers its directories from scratch, and may
    /// have fewer directories than the previous one.
    pub(super) fn place_on_new_directories(&mut self, record: &BrokerRecord) {
        let mut directories = record.directories.iter().cycle();
        for lane in Arc::make_mut(&mut self.lanes) {
            lane.disk_move.take_if(|disk_move| disk_move.broker == record.id);
            let replica = lane.replica_in_any_set(record.id);
            if replica.is_some_and(|replica| !record.directories.contains(&replica.directory))
                && let Some(directory) = directories.next()
            {
                lane.set_directory(record.id, *directory);
            }
        }
    }

    /// Called when the lane has changed. Once the lane has moved off a broker, any later replica there is new and
    /// inherits nothing.
    pub(super) fn end_inheritance_of_former_replicas(&mut self, id: LaneId) {
        let Some(lane) = self.lanes.iter().find(|lane| lane.id == id) else { return };
        for admission in &mut self.admissions {
            if lane.replica_in_any_set(admission.broker).is_none() {
                admission.inherited.retain(|inherited| *inherited != id);
            }
        }
    }

    pub(super) fn forget_admission(&mut self, id: BrokerId) {
        self.admissions.retain(|admission| admission.broker != id);
    }

    /// True if [`State::apply`] could have produced these admissions.
    pub(super) fn are_admissions_consistent(&self) -> bool {
        let is_possible = |admission: &Admission| {
            (1..=self.version).contains(&admission.version) && !self.is_removed(admission.broker)
        };
        self.admissions.is_sorted_by(|one, next| one.broker < next.broker)
            && self.admissions.iter().all(is_possible)
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::disk::DirectoryId;

    use super::*;
    use crate::Command;
    use crate::boot::boot_command;

    const NEW: Incarnation = Incarnation(7);

    /// Three brokers that have two directories each and share six lanes, plus a fourth broker without replicas.
    fn cluster() -> State {
        let mut state = State::default();
        for id in 1..=4 {
            let directories = [0, 1].map(DirectoryId).into();
            let record =
                BrokerRecord { directories, age: 9, ..BrokerRecord::for_test(BrokerId(id), 1) };
            state.apply(&Command::BrokerRegister { record });
        }
        state.apply(&boot_command(&state.brokers().take(3).collect::<Vec<_>>(), 2, 3));
        state
    }

    fn register(state: &mut State, id: u32, incarnation: Incarnation) -> Outcome {
        let record =
            BrokerRecord { incarnation, life: 2, ..BrokerRecord::for_test(BrokerId(id), 1) };
        state.apply(&Command::BrokerRegister { record })
    }

    fn admit(state: &mut State, id: u32) -> Outcome {
        state.apply(&Command::BrokerAdmit { id: BrokerId(id), incarnation: NEW })
    }

    #[test]
    fn admitted_incarnation_registers_and_the_retired_one_cannot() {
        let mut state = cluster();
        let old = state.broker(BrokerId(2)).cloned().expect("registered");
        assert_eq!(register(&mut state, 2, NEW), Outcome::Invalid);

        assert_eq!(admit(&mut state, 2), Outcome::Applied);
        let version = state.version();
        assert_eq!(state.apply(&Command::BrokerRegister { record: old }), Outcome::Invalid);
        assert_eq!(register(&mut state, 2, NEW), Outcome::Applied, "its lower age is no rollback");
        assert_eq!(state.broker(BrokerId(2)).map(|record| record.age), Some(0));

        admit(&mut state, 2);
        assert_eq!(
            state.admitted_at(BrokerId(2), NEW),
            Some(version),
            "a repetition changes nothing"
        );
        assert_eq!(State::from_image(&state.image()), Ok(state));
    }

    #[test]
    fn inherited_replicas_go_to_the_directories_that_the_new_incarnation_has() {
        let mut state = cluster();
        let uses_second = |state: &State| {
            let mut replicas = state.lanes().iter().filter_map(|lane| lane.replica(BrokerId(2)));
            replicas.any(|replica| replica.directory == DirectoryId(1))
        };
        assert!(uses_second(&state));

        admit(&mut state, 2);
        register(&mut state, 2, NEW);
        assert!(!uses_second(&state));
        assert!(state.lanes().iter().all(|lane| state.is_inherited(BrokerId(2), lane.id)));
        assert!(!state.is_inherited(BrokerId(1), LaneId(1)));
    }

    #[test]
    fn number_of_a_removed_broker_goes_only_to_the_admitted_incarnation() {
        let mut state = cluster();
        assert_eq!(admit(&mut state, 5), Outcome::Invalid, "a new number needs no admission");
        state.apply(&Command::BrokerRemove { id: BrokerId(4) });

        assert_eq!(admit(&mut state, 4), Outcome::Applied);
        assert_eq!(register(&mut state, 4, Incarnation(1)), Outcome::Invalid);
        assert_eq!(register(&mut state, 4, NEW), Outcome::Applied);

        state.apply(&Command::BrokerRemove { id: BrokerId(4) });
        assert_eq!(register(&mut state, 4, NEW), Outcome::Invalid);
        assert_eq!(State::from_image(&state.image()), Ok(state));
    }
}
