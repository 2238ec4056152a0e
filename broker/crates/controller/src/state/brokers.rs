//! Broker registration, draining and removal. A standalone broker never registers, because no other broker needs its
//! address.

use std::sync::Arc;

use corelog_base::limits::CLUSTER_VERSION_MIN;
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::FailedPrecondition;

use super::{Outcome, State};
use crate::Command;
use crate::broker::{BROKERS_MAX, BrokerRecord};
use crate::lane::{LaneRecord, LaneReplica};

impl State {
    pub(super) fn broker_at(&self, id: BrokerId) -> Result<usize, usize> {
        self.brokers.binary_search_by_key(&id, |record| record.id)
    }

    /// Builds the command that registers this broker.
    pub fn broker_register(&self, record: &BrokerRecord) -> Result<Command, Outcome> {
        self.check_registration(record).map(|_| Command::BrokerRegister { record: record.clone() })
    }

    /// Validates a registration. Returns the index of the broker's existing record, or the index at which to insert a
    /// new record.
    fn check_registration(&self, record: &BrokerRecord) -> Result<Result<usize, usize>, Outcome> {
        let is_too_old = record.cluster_version < self.settings.version;
        if !record.is_valid() || self.is_removed(record.id) || is_too_old {
            return Err(Outcome::Invalid);
        }

        // Reject a disk that is retired, not yet admitted, or a stale copy, because it lacks promises that the broker
        // has made.
        let is_other_disk =
            self.incarnation_of(record.id).is_some_and(|known| known != record.incarnation);
        let is_old_copy = |known: &BrokerRecord| {
            known.incarnation == record.incarnation
                && known.is_disk_rollback(record.life, record.age)
        };
        if is_other_disk || self.broker(record.id).is_some_and(is_old_copy) {
            return Err(Outcome::Invalid);
        }

        match self.broker_at(record.id) {
            Err(_) if self.brokers.len() >= BROKERS_MAX => Err(Outcome::LimitReached),
            place => Ok(place),
        }
    }

    pub(super) fn register(&mut self, record: &BrokerRecord) -> Outcome {
        match self.check_registration(record) {
            Ok(Ok(at)) if self.brokers[at].incarnation != record.incarnation => {
                Arc::make_mut(&mut self.brokers)[at] = record.clone();
                self.place_on_new_directories(record);
                Outcome::Applied
            }
            Ok(Ok(at)) => {
                let known = &mut Arc::make_mut(&mut self.brokers)[at];
                // Keep the higher age, because an older registration may be committed late.
                let age = known.age.max(record.age);
                *known = BrokerRecord { age, ..record.clone() };
                Outcome::Applied
            }
            Ok(Err(at)) => {
                Arc::make_mut(&mut self.brokers).insert(at, record.clone());
                Outcome::Applied
            }
            Err(outcome) => outcome,
        }
    }

    /// Checks that the metadata allows removing this broker: it is known, it is not the last one, and it is not in any
    /// lane's current, previous or target replica set.
    ///
    /// # Errors
    /// Returns the precondition that failed.
    pub fn check_removal(&self, id: BrokerId) -> Result<(), FailedPrecondition> {
        if self.broker_at(id).is_err() {
            return Err(FailedPrecondition::UnknownBroker { broker: id });
        }
        if self.brokers.len() == 1 {
            return Err(FailedPrecondition::NoOtherBroker { broker: id });
        }
        match self.lanes.iter().find(|lane| lane.replica_in_any_set(id).is_some()) {
            Some(lane) => Err(FailedPrecondition::HasReplicas { lane: lane.id, broker: id }),
            None => Ok(()),
        }
    }

    pub(super) fn remove_broker(&mut self, id: BrokerId) -> Outcome {
        if let Err(failed) = self.check_removal(id) {
            return Outcome::PreconditionFailed(failed);
        }
        match (self.broker_at(id), self.removed_brokers.binary_search(&id)) {
            (Ok(at), Err(removed_at)) => {
                Arc::make_mut(&mut self.brokers).remove(at);
                self.removed_brokers.insert(removed_at, id);
                self.draining.retain(|draining| *draining != id);
                self.forget_admission(id);
                Outcome::Applied
            }
            _ => Outcome::Invalid,
        }
    }

    /// The first lane that would have all its replicas on draining brokers if this broker were drained too.
    fn lane_without_other_leader(&self, id: BrokerId) -> Option<LaneId> {
        let drains =
            |replica: &LaneReplica| replica.broker == id || self.is_draining(replica.broker);
        let is_of_it = |lane: &&LaneRecord| lane.is_replicated() && lane.replica(id).is_some();
        let mut lanes = self.lanes.iter().filter(is_of_it);
        lanes.find(|lane| lane.replicas.iter().all(drains)).map(|lane| lane.id)
    }

    /// Starts or stops draining a broker. The precondition is checked again, because another drain may have been
    /// committed since this drain was proposed.
    pub(super) fn set_draining(&mut self, id: BrokerId, is_draining: bool) -> Outcome {
        if is_draining
            && !self.is_draining(id)
            && let Some(lane) = self.lane_without_other_leader(id)
        {
            return Outcome::PreconditionFailed(FailedPrecondition::NoOtherLeader {
                lane,
                broker: id,
            });
        }
        if self.broker_at(id).is_err() {
            return Outcome::PreconditionFailed(FailedPrecondition::UnknownBroker { broker: id });
        }
        match self.draining.binary_search(&id) {
            Err(at) if is_draining => self.draining.insert(at, id),
            Ok(at) if !is_draining => _ = self.draining.remove(at),
            // The broker is already in the requested state.
            _ => {}
        }
        Outcome::Applied
    }

    /// Whether the cluster has reached [`CLUSTER_VERSION_MIN`]. A new cluster reaches it when `Boot` is applied.
    pub fn has_minimum_version(&self) -> bool {
        self.settings.version >= CLUSTER_VERSION_MIN
    }

    /// Whether the cluster has the version of a release before 0.6.0, and waits for its brokers to raise it.
    pub fn is_too_old(&self) -> bool {
        !self.lanes.is_empty() && !self.has_minimum_version()
    }

    /// Whether there is only one broker, either standalone or as a single-broker cluster.
    pub fn has_lone_broker(&self) -> bool {
        self.brokers().nth(1).is_none() && self.new_topic_replicas() <= 1
    }

    /// Checks that all registered brokers support this cluster version.
    ///
    /// # Errors
    /// Returns the precondition that failed.
    pub fn check_upgrade(&self, version: u16) -> Result<(), FailedPrecondition> {
        self.brokers.iter().try_for_each(|broker| broker.check_supports(version))
    }

    /// Raises the cluster version. The precondition is checked again, because a broker may have been downgraded since
    /// the proposal.
    pub(super) fn upgrade(&mut self, version: u16) -> Outcome {
        if let Err(failed) = self.check_upgrade(version) {
            return Outcome::PreconditionFailed(failed);
        }
        self.settings.version = self.settings.version.max(version);
        Outcome::Applied
    }

    /// True if the lists are sorted, no broker is both registered and removed, and every replicated lane is on known
    /// brokers.
    pub(super) fn are_brokers_consistent(&self) -> bool {
        let are_sorted = self.brokers.is_sorted_by(|one, next| one.id < next.id)
            && self.removed_brokers.is_sorted_by(|one, next| one < next);
        let are_apart = self.removed_brokers.iter().all(|id| self.broker_at(*id).is_err());
        let is_removed_sane = self.removed_brokers.first().is_none_or(|id| id.0 > 0);
        let are_few = self.brokers.len() <= BROKERS_MAX;
        let mut replicated = self.lanes.iter().filter(|lane| lane.is_replicated());
        let are_placed = replicated.all(|lane| {
            let others = [&lane.previous_replicas, &lane.target_replicas].into_iter().flatten();
            others.chain([&lane.replicas]).all(|set| self.are_on_known_brokers(set))
        });
        let are_draining = self.draining.is_sorted_by(|one, next| one < next)
            && self.draining.iter().all(|id| self.broker_at(*id).is_ok());
        are_draining && are_sorted && are_apart && is_removed_sane && are_few && are_placed
    }
}

#[cfg(test)]
pub(super) mod tests {
    use corelog_base::io::disk::DirectoryId;
    use corelog_protocol::ids::Incarnation;

    use super::*;
    use crate::state::lanes::tests::{cluster, lead_and_settle, switch_replicas};

    pub fn broker(id: u32) -> BrokerRecord {
        BrokerRecord {
            id: BrokerId(id),
            incarnation: Incarnation(u64::from(id) + 100),
            life: 1,
            address: ([10, 0, 0, id as u8], 7421).into(),
            rack: "r".into(),
            kafka: None,
            shards: 1,
            age: 0,
            directories: [0, 1].map(DirectoryId).into(),
            cluster_version: 1,
            options: Default::default(),
        }
    }

    fn register(state: &mut State, record: BrokerRecord) -> Outcome {
        state.apply(&Command::BrokerRegister { record })
    }

    #[test]
    fn broker_registering_again_updates_its_record() {
        let mut state = State::default();
        for id in [3, 1, 2] {
            assert_eq!(register(&mut state, broker(id)), Outcome::Applied);
        }
        let ids: Vec<u32> = state.brokers().map(|record| record.id.0).collect();
        assert_eq!(ids, [1, 2, 3]);
        let later = BrokerRecord {
            life: 2,
            shards: 4,
            directories: [DirectoryId(9)].into(),
            rack: "s".into(),
            ..broker(2)
        };
        assert_eq!(register(&mut state, later.clone()), Outcome::Applied);
        assert_eq!(state.broker(BrokerId(2)), Some(&later));
        assert_eq!(state.broker(BrokerId(4)), None);
    }

    #[test]
    fn registration_with_wiped_disk_or_invalid_record_is_refused() {
        let mut state = cluster(3);
        let wiped = BrokerRecord { incarnation: Incarnation(7), life: 2, ..broker(2) };
        let nobody = BrokerRecord { id: BrokerId(0), ..broker(9) };
        let idle = BrokerRecord { shards: 0, ..broker(9) };
        for record in [wiped, nobody, idle] {
            assert_eq!(register(&mut state, record), Outcome::Invalid);
        }
        assert_eq!(state.broker(BrokerId(2)), Some(&broker(2)));
        for id in 4..=BROKERS_MAX as u32 {
            assert_eq!(register(&mut state, broker(id)), Outcome::Applied);
        }
        assert_eq!(register(&mut state, broker(1_000)), Outcome::LimitReached);
        assert_eq!(register(&mut state, broker(1)), Outcome::Applied, "those that are known stay");
    }

    #[test]
    fn removed_broker_cannot_register_again() {
        let mut state = cluster(3);
        register(&mut state, broker(4));
        let remove = |id| Command::BrokerRemove { id: BrokerId(id) };
        let has_replicas = FailedPrecondition::HasReplicas { lane: LaneId(1), broker: BrokerId(3) };
        assert_eq!(state.apply(&remove(3)), Outcome::PreconditionFailed(has_replicas));
        let unknown = |id| {
            Outcome::PreconditionFailed(FailedPrecondition::UnknownBroker { broker: BrokerId(id) })
        };
        assert_eq!(state.apply(&remove(5)), unknown(5));
        assert!(!state.is_removed(BrokerId(4)));
        assert_eq!(state.apply(&remove(4)), Outcome::Applied);
        assert_eq!(state.broker(BrokerId(4)), None);
        assert!(state.is_removed(BrokerId(4)));
        assert_eq!(register(&mut state, broker(4)), Outcome::Invalid);
        assert_eq!(state.apply(&remove(4)), unknown(4));
        assert_eq!(State::from_image(&state.image()), Ok(state));
    }

    /// Both drains passed the proposer's check before either was applied.
    #[test]
    fn last_possible_leader_of_a_lane_cannot_be_drained() {
        let mut state = cluster(3);
        let drain = |id, is_draining| Command::BrokerDrain { id: BrokerId(id), is_draining };
        for id in [1, 2] {
            assert_eq!(state.apply(&drain(id, true)), Outcome::Applied);
        }
        let last = FailedPrecondition::NoOtherLeader { lane: LaneId(1), broker: BrokerId(3) };
        assert_eq!(state.apply(&drain(3, true)), Outcome::PreconditionFailed(last));
        assert!(!state.is_draining(BrokerId(3)));
        assert_eq!(state.apply(&drain(2, true)), Outcome::Applied, "as it is already");
        state.apply(&drain(1, false));
        assert_eq!(state.apply(&drain(3, true)), Outcome::Applied);
    }

    #[test]
    fn upgrade_waits_for_the_oldest_broker_and_ends_the_way_back() {
        let mut state = cluster(3);
        let newer = |id| BrokerRecord { cluster_version: 2, ..broker(id) };
        let upgrade = |version| Command::Upgrade { version };
        // Broker 2 is upgraded and then rolled back.
        for record in [newer(1), newer(2), newer(3), broker(2)] {
            assert_eq!(register(&mut state, record), Outcome::Applied);
        }
        let too_old = FailedPrecondition::BrokerTooOld { broker: BrokerId(2), version: 1 };
        assert_eq!(state.apply(&upgrade(2)), Outcome::PreconditionFailed(too_old));
        register(&mut state, newer(2));
        assert_eq!(state.apply(&upgrade(2)), Outcome::Applied);
        assert_eq!(register(&mut state, broker(2)), Outcome::Invalid);
        state.apply(&upgrade(1));
        assert_eq!(state.settings().version, 2);
        assert_eq!(State::from_image(&state.image()), Ok(state));
    }

    #[test]
    fn first_commands_of_a_cluster_replay_under_version_1_until_boot() {
        // The log of an upgraded cluster may still begin with the registrations of older brokers.
        for cluster_version in 1..=CLUSTER_VERSION_MIN {
            let mut state = State::default();
            let founder = BrokerRecord { cluster_version, ..broker(1) };
            assert_eq!(register(&mut state, founder.clone()), Outcome::Applied);
            let admit = Command::BrokerAdmit { id: founder.id, incarnation: Incarnation(7) };
            assert_eq!(state.apply(&admit), Outcome::Invalid);
            assert_eq!(state.settings().version, 1);
            assert!(!state.is_too_old());

            state.apply(&crate::boot::boot_command(&[&founder], 1, 1));
            assert_eq!(state.settings().version, cluster_version);
            assert_eq!(state.is_too_old(), cluster_version < CLUSTER_VERSION_MIN);

            register(&mut state, BrokerRecord { cluster_version: CLUSTER_VERSION_MIN, ..founder });
            state.apply(&Command::Upgrade { version: CLUSTER_VERSION_MIN });
            assert!(state.has_minimum_version());
        }
    }

    #[test]
    fn last_broker_cannot_be_removed() {
        let mut state = State::default();
        register(&mut state, broker(1));
        let last =
            Outcome::PreconditionFailed(FailedPrecondition::NoOtherBroker { broker: BrokerId(1) });
        assert_eq!(state.apply(&Command::BrokerRemove { id: BrokerId(1) }), last);
    }

    #[test]
    fn broker_in_previous_replica_set_cannot_be_removed() {
        let mut state = cluster(4);
        let remove = Command::BrokerRemove { id: BrokerId(1) };
        let lane = LaneId(1);
        for id in [LaneId(2), LaneId(3), LaneId(4), lane] {
            lead_and_settle(&mut state, id, 4);
            lead_and_settle(&mut state, id, 3);
            let in_the_way = FailedPrecondition::HasReplicas { lane, broker: BrokerId(1) };
            assert_eq!(state.apply(&remove), Outcome::PreconditionFailed(in_the_way));
            let replicas = crate::usage::Usage::default()
                .replicas_on(&state, id, &[2, 3, 4].map(BrokerId))
                .expect("known");
            switch_replicas(&mut state, id, replicas);
            assert_eq!(state.apply(&remove), Outcome::PreconditionFailed(in_the_way));
            lead_and_settle(&mut state, id, 2);
        }
        assert_eq!(state.apply(&remove), Outcome::Applied);
    }
}
