//! Checks the preconditions of operator commands such as transfer, drain and remove, and builds the metadata commands
//! that carry those operations out. The controller leader evaluates the preconditions, because only it knows which
//! brokers are reachable and how far the replicas have caught up.
//!
//! A precondition may no longer hold by the time the command is applied, so everything that safety depends on is
//! checked again then. Some problems cannot be checked at that point, such as a target that fails in the meantime. If
//! such a problem occurs, the operation is canceled automatically.

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Monotonic;
use corelog_base::limits::{COPY_BYTES_PER_SECOND_MIN, REPLICAS_MAX};
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{FailedPrecondition, LANES_MAX, Operation};

use super::broker::BrokerRecord;
use super::command::Command;
use super::failover::Failover;
use super::lane::{LaneRecord, LaneReplica};
use super::raft::Members;
use super::state::State;
use super::usage::Usage;
use super::{add_lanes, membership};

/// Facts that are not in the replicated state, and that only the controller leader knows.
#[derive(Clone, Copy, Debug)]
pub struct Observed<'a> {
    pub usage: &'a Usage,
    /// This broker's record. The state has no record for a standalone broker.
    pub own: &'a BrokerRecord,
    /// The state of the other brokers, or `None` for a standalone broker.
    pub cluster: Option<LiveCluster<'a>>,
}

impl Observed<'_> {
    /// The record of a reachable broker.
    fn reachable<'s>(
        &'s self,
        state: &'s State,
        broker: BrokerId,
    ) -> Result<&'s BrokerRecord, FailedPrecondition> {
        let unknown = FailedPrecondition::UnknownBroker { broker };
        let Some(LiveCluster { failover, now, .. }) = self.cluster else {
            return Some(self.own).filter(|own| own.id == broker).ok_or(unknown);
        };
        let record = state.broker(broker).ok_or(unknown)?;
        failover
            .brokers
            .is_reachable(broker, now)
            .then_some(record)
            .ok_or(FailedPrecondition::BrokerUnreachable { broker })
    }

    /// The brokers that may get replicas: reachable, and not draining.
    pub(crate) fn candidates<'s>(
        &self,
        state: &'s State,
    ) -> impl Iterator<Item = &'s BrokerRecord> {
        state.brokers().filter(|broker| {
            self.reachable(state, broker.id).is_ok() && !state.is_draining(broker.id)
        })
    }
}

/// The state of the other brokers.
#[derive(Clone, Copy, Debug)]
pub struct LiveCluster<'a> {
    pub failover: &'a Failover,
    pub now: Monotonic,
    /// Members of the Raft group.
    pub members: &'a Members,
}

/// The command that carries out an operation, or the precondition that fails.
type Decision = Result<Command, FailedPrecondition>;

/// Returns the command for this operation, or the precondition that fails.
pub(super) fn command(
    operation: &Operation,
    state: &State,
    observed: Option<Observed<'_>>,
) -> Decision {
    let observed = observed.ok_or(FailedPrecondition::NoCluster)?;
    let cluster = observed.cluster.ok_or(FailedPrecondition::NoCluster);
    match *operation {
        Operation::Transfer { lane, to } => {
            let LiveCluster { failover, now, .. } = cluster?;
            transfer(state, lane, to, failover, now)
        }
        Operation::Replace { lane, ref replicas } => {
            replace(state, lane, replicas, cluster?, observed.usage)
        }
        Operation::Drain { broker } => {
            let LiveCluster { failover, now, .. } = cluster?;
            drain(state, broker, failover, now)
        }
        Operation::Undrain { broker } => {
            cluster?;
            state.broker(broker).ok_or(FailedPrecondition::UnknownBroker { broker })?;
            Ok(Command::BrokerDrain { id: broker, is_draining: false })
        }
        Operation::Remove { broker } => remove(state, broker, cluster?),
        Operation::AddLanes { broker, up_to } => add_lanes(state, broker, up_to, observed),
        Operation::SetReplicas { count } => set_replicas(state, count, observed),
        Operation::MoveReplica { lane, broker, disk } => {
            move_replica(state, lane, broker, DirectoryId(disk), observed)
        }
        Operation::Erase { ref lanes } => {
            match lanes.iter().find(|id| state.lane(**id).is_none()) {
                Some(&lane) => Err(FailedPrecondition::UnknownLane { lane }),
                None => Ok(Command::LanesErase { lanes: lanes.clone() }),
            }
        }
        Operation::SetCopyRate { bytes_per_second } => Ok(Command::SetCopyRate {
            bytes_per_second: bytes_per_second.max(COPY_BYTES_PER_SECOND_MIN),
        }),
        Operation::PauseHealing { is_paused } => {
            cluster.map(|_| Command::PauseHealing { is_paused })
        }
        Operation::Upgrade { version } => {
            observed.own.check_supports(version)?;
            state.check_upgrade(version).map(|()| Command::Upgrade { version })
        }
    }
}

fn set_replicas(state: &State, count: u8, observed: Observed<'_>) -> Decision {
    if count.is_multiple_of(2) || count > REPLICAS_MAX {
        return Err(FailedPrecondition::BadReplicaCount);
    }
    if usize::from(count) > observed.candidates(state).count().max(1) {
        return Err(FailedPrecondition::TooFewBrokers { count: count.into() });
    }
    state.check_quorum(count.into(), |_| true)?;
    Ok(Command::SetReplicas { count })
}

/// Moves a replica to another disk on its broker, or cancels such a move.
fn move_replica(
    state: &State,
    lane: LaneId,
    broker: BrokerId,
    to: DirectoryId,
    observed: Observed<'_>,
) -> Decision {
    let record = state.lane(lane).ok_or(FailedPrecondition::UnknownLane { lane })?;
    let from =
        record.replica(broker).ok_or(FailedPrecondition::NoReplica { lane, broker })?.directory;
    let command = Command::LaneMoveDisk { lane, broker, to };
    match record.disk_move {
        Some(running) if running.broker == broker && to == from => return Ok(command),
        // A move on a broker that is down must not block moves on other brokers.
        Some(running) if observed.reachable(state, running.broker).is_ok() => {
            return Err(FailedPrecondition::MoveInProgress { lane });
        }
        _ if to == from => return Err(FailedPrecondition::SameReplicas { lane }),
        _ => {}
    }

    let disks = observed.usage.disks(state, observed.reachable(state, broker)?);
    let working = |directory: DirectoryId| disks.0.iter().find(|disk| disk.number == directory.0);
    let target =
        working(to).ok_or(FailedPrecondition::UnknownDisk { broker, disk: to.0.into() })?;

    // Reject a disk that is wrong for the lane's pool, because the controller would immediately move the replica back.
    if disks.is_misplaced(record.pool(), target) {
        return Err(FailedPrecondition::DiskReserved { lane, broker });
    }
    let accepts_loss = observed.usage.replica(lane, broker).is_some_and(|files| files.accepts_loss);
    // If the source disk has failed, the replica starts empty on the new disk, so another replica must have the
    // records. The only proof of this is a leader that is serving on another broker.
    let is_served =
        |cluster: LiveCluster<'_>| cluster.failover.progress(record, cluster.now).is_some();
    let is_led_elsewhere =
        record.leader_id() != Some(broker) && observed.cluster.is_some_and(is_served);
    if working(from).is_none() && !is_led_elsewhere && !accepts_loss {
        return Err(match record.replicas.len() {
            1 => FailedPrecondition::OnlyCopyLost { lane, broker },
            _ => FailedPrecondition::NoLeader { lane },
        });
    }

    match target.lacks(observed.usage.lane_bytes(record)) {
        0 => Ok(command),
        bytes => Err(FailedPrecondition::NoRoom { lane, broker, bytes }),
    }
}

/// Adds lanes on reachable brokers that are not draining, because a new lane needs a quorum immediately.
fn add_lanes(state: &State, broker: BrokerId, up_to: LaneId, observed: Observed<'_>) -> Decision {
    if state.is_draining(broker) {
        return Err(FailedPrecondition::Draining { broker });
    }
    let leader = observed.reachable(state, broker)?;
    let last = state.lanes().len();
    if up_to.0 as usize <= last {
        return Err(FailedPrecondition::LaneExists { lane: up_to });
    }
    if up_to.0 as usize > LANES_MAX {
        return Err(FailedPrecondition::TooManyLanes { lane: up_to });
    }
    let others: Vec<&BrokerRecord> =
        observed.candidates(state).filter(|other| other.id != broker).collect();
    let lanes = add_lanes::new_replica_sets(state, observed.usage, None, leader, &others, up_to)
        .ok_or_else(|| FailedPrecondition::TooFewBrokers {
            count: add_lanes::replication_factor(state) as u64,
        })?;
    Ok(Command::LanesAdd { first: LaneId(last as u32 + 1), lanes })
}

/// Removes a broker. The broker must hold no replicas, so no data is lost. The remaining brokers must still be able to
/// commit metadata.
fn remove(
    state: &State,
    broker: BrokerId,
    LiveCluster { failover, now, members }: LiveCluster<'_>,
) -> Decision {
    state.check_removal(broker)?;
    let is_reachable = |id: BrokerId| failover.brokers.is_reachable(id, now);
    if !state.brokers().any(|other| other.id != broker && is_reachable(other.id)) {
        return Err(FailedPrecondition::NoOtherBroker { broker });
    }
    if !membership::can_decide_without(broker, members, state, is_reachable) {
        return Err(FailedPrecondition::NoQuorumWithout { broker });
    }
    if let Some(broker) = membership::unreachable_successor(broker, members, state, is_reachable) {
        return Err(FailedPrecondition::SuccessorUnreachable { broker });
    }
    Ok(Command::BrokerRemove { id: broker })
}

pub(super) fn transfer(
    state: &State,
    lane: LaneId,
    to: BrokerId,
    failover: &Failover,
    now: Monotonic,
) -> Decision {
    state.check_transfer(lane, to)?;
    if state.is_draining(to) {
        return Err(FailedPrecondition::Draining { broker: to });
    }
    if !failover.brokers.is_reachable(to, now) {
        return Err(FailedPrecondition::BrokerUnreachable { broker: to });
    }
    let not_led = FailedPrecondition::NoLeader { lane };
    let record = state.lane(lane).ok_or(not_led)?;
    // A lane accepts no appends during a transfer, so the target must be caught up.
    if record.leader_id() != Some(to) {
        let progress = failover.progress(record, now).ok_or(not_led)?;
        let follower = progress.follower(to).ok_or(not_led)?;
        if !follower.is_caught_up {
            let entries = progress.lag(follower);
            return Err(FailedPrecondition::Behind { lane, broker: to, entries });
        }
    }
    Ok(Command::LanePreferLeader { lane, epoch: record.epoch, to })
}

/// Reassigns the replicas of a lane while keeping the lane available. The leader must therefore remain. Enough other
/// replicas must remain to form a quorum of the smaller set, and they must already be caught up. Added replicas must be
/// reachable, because they copy the log first.
///
/// A request that names the current replicas cancels the reassignment in progress.
fn replace(
    state: &State,
    lane: LaneId,
    brokers: &[BrokerId],
    LiveCluster { failover, now, .. }: LiveCluster<'_>,
    usage: &Usage,
) -> Decision {
    let is_as_now = |record: &&LaneRecord| {
        let has_it = |replica: &LaneReplica| brokers.contains(&replica.broker);
        record.replicas.len() == brokers.len() && record.replicas.iter().all(has_it)
    };
    let changes = state.lane(lane).filter(|record| record.target_replicas.is_some());
    if let Some(record) = changes.filter(is_as_now) {
        return Ok(Command::LaneSetTransfer { lane, epoch: record.epoch, to: None });
    }

    state.check_reassignment(lane, brokers)?;
    let not_led = FailedPrecondition::NoLeader { lane };
    let record = state.lane(lane).ok_or(not_led)?;
    let is_new = |id: &&BrokerId| record.replica(**id).is_none();
    if let Some(broker) =
        brokers.iter().filter(is_new).find(|id| !failover.brokers.is_reachable(**id, now))
    {
        return Err(FailedPrecondition::BrokerUnreachable { broker: *broker });
    }

    if brokers.len() < record.replicas.len() {
        state.check_quorum(brokers.len(), |id| id == lane)?;
        // The replicas being removed may be the only ones that can repair a damaged replica.
        let is_damaged =
            |id: &&BrokerId| usage.replica(lane, **id).is_some_and(|files| files.is_damaged);
        if let Some(&broker) = brokers.iter().find(is_damaged) {
            return Err(FailedPrecondition::ReplicaDamaged { lane, broker });
        }
    }

    for &broker in brokers.iter().filter(is_new) {
        let disks = state.broker(broker).map(|added| usage.disks(state, added)).unwrap_or_default();
        let needed = usage.lane_bytes(record);
        let bytes =
            disks.best_for(record.pool(), needed).map_or(needed.max(1), |disk| disk.lacks(needed));
        if bytes > 0 {
            return Err(FailedPrecondition::NoRoom { lane, broker, bytes });
        }
    }

    let replicas = usage.replicas_on(state, lane, brokers).ok_or(not_led)?;
    let command = Command::LaneReassign { lane, epoch: record.epoch, replicas };
    if !record.is_replicated() {
        let broker = record.preferred_leader();
        if usage.replica(lane, broker).is_some_and(|files| files.is_damaged) {
            return Err(FailedPrecondition::OnlyCopyDamaged { lane, broker });
        }
        let is_reachable = failover.brokers.is_reachable(broker, now);
        return is_reachable
            .then_some(command)
            .ok_or(FailedPrecondition::BrokerUnreachable { broker });
    }

    let quorum = brokers.len().min(record.replicas.len()) / 2 + 1;
    let stays: Vec<BrokerId> =
        brokers.iter().copied().filter(|id| record.replica(*id).is_some()).collect();
    if stays.len() < quorum {
        return Err(FailedPrecondition::TooFewReplicasRemain { lane });
    }

    let progress = failover.progress(record, now).ok_or(not_led)?;
    let failed_for = |broker: BrokerId| match progress.follower(broker) {
        _ if record.leader_id() == Some(broker) => None,
        _ if !failover.brokers.is_reachable(broker, now) => {
            Some(FailedPrecondition::BrokerUnreachable { broker })
        }
        Some(follower) if follower.is_caught_up => None,
        Some(follower) => {
            let entries = progress.lag(follower);
            Some(FailedPrecondition::Behind { lane, broker, entries })
        }
        None => Some(not_led),
    };
    let failed: Vec<FailedPrecondition> = stays.iter().filter_map(|id| failed_for(*id)).collect();
    if stays.len() - failed.len() < quorum
        && let Some(first) = failed.first()
    {
        return Err(*first);
    }
    Ok(command)
}

/// Drains a broker. Each of its lanes needs another replica that could lead, or the drain would never end.
fn drain(state: &State, broker: BrokerId, failover: &Failover, now: Monotonic) -> Decision {
    state.broker(broker).ok_or(FailedPrecondition::UnknownBroker { broker })?;
    let could_lead = |other: BrokerId| {
        other != broker && !state.is_draining(other) && failover.brokers.is_reachable(other, now)
    };
    let is_of_it = |lane: &&super::LaneRecord| lane.replica(broker).is_some();
    for lane in state.lanes().iter().filter(is_of_it) {
        if !lane.replicas.iter().any(|replica| could_lead(replica.broker)) {
            return Err(FailedPrecondition::NoOtherLeader { lane: lane.id, broker });
        }
    }
    Ok(Command::BrokerDrain { id: broker, is_draining: true })
}

#[cfg(test)]
mod tests {
    use corelog_base::io::time::Nanos;
    use corelog_protocol::ids::{Epoch, Lsn, Position};
    use corelog_replica::{FollowerProgress, LaneProgress, LaneReport};

    use super::*;
    use crate::raft::ReplicaId;
    use crate::{BrokerRecord, LaneReplica};

    const LANE: LaneId = LaneId(1);
    const NOW: Monotonic = Monotonic(10_000_000_000);

    /// Three brokers with two lanes. Broker 3 leads lane 1 in epoch 1.
    fn state() -> State {
        let mut state = State::with_brokers(3);
        let replica = |id| LaneReplica { broker: BrokerId(id), directory: DirectoryId(0) };
        let set = || [replica(1), replica(2), replica(3)].into();
        state.apply(&Command::Boot { lanes: vec![set(), set()] });
        let (epoch, broker, position) = (Epoch(1), BrokerId(3), Position::default());
        state.apply(&Command::LaneLeader { lane: LANE, epoch, broker, position });
        state
    }

    /// All brokers have just been in contact. No lane leader has reported yet.
    fn world() -> (State, Failover) {
        let mut failover = Failover::new(BrokerId(1), Nanos::from_millis(500));
        failover.reset(NOW, None);
        let state = state();
        assert_eq!(failover.tick(NOW, &state), []);
        (state, failover)
    }

    fn say(failover: &mut Failover, epoch: u64, followers: &[(u32, u64, bool)]) {
        let followers = followers
            .iter()
            .map(|&(broker, durable, is_caught_up)| FollowerProgress {
                broker: BrokerId(broker),
                durable: Lsn(durable),
                is_caught_up,
            })
            .collect();
        let progress = LaneProgress { lane: LANE, epoch: Epoch(epoch), end: Lsn(100), followers };
        failover.on_report(BrokerId(3), LaneReport::Progress(progress), NOW);
    }

    fn ask(state: &State, failover: &Failover, operation: &Operation) -> Decision {
        command_at(state, failover, operation, NOW)
    }

    fn transfer_to(to: u32) -> Operation {
        Operation::Transfer { lane: LANE, to: BrokerId(to) }
    }

    #[test]
    fn transfer_requires_a_reachable_caught_up_target_that_is_not_draining() {
        let (mut state, mut failover) = world();
        let (lane, broker) = (LANE, BrokerId(2));
        let begun = Ok(Command::LanePreferLeader { lane, epoch: Epoch(1), to: broker });
        assert_eq!(command(&transfer_to(2), &state, None), Err(FailedPrecondition::NoCluster));
        let not_led = Err(FailedPrecondition::NoLeader { lane });
        assert_eq!(ask(&state, &failover, &transfer_to(2)), not_led, "nothing is known of it");
        say(&mut failover, 0, &[(1, 100, true), (2, 100, true)]);
        assert_eq!(ask(&state, &failover, &transfer_to(2)), not_led, "of an epoch that is over");
        say(&mut failover, 1, &[(1, 100, true), (2, 60, false)]);
        let behind = Err(FailedPrecondition::Behind { lane, broker, entries: 40 });
        assert_eq!(ask(&state, &failover, &transfer_to(2)), behind);
        say(&mut failover, 1, &[(1, 100, true), (2, 95, true)]);
        assert_eq!(ask(&state, &failover, &transfer_to(2)), begun);
        let later = NOW + Nanos::from_secs(1);
        let silent = command_at(&state, &failover, &transfer_to(2), later);
        assert_eq!(silent, Err(FailedPrecondition::BrokerUnreachable { broker }));
        failover.brokers.on_contact(broker, later + Nanos::from_secs(5));
        let old = command_at(&state, &failover, &transfer_to(2), later + Nanos::from_secs(5));
        assert_eq!(old, not_led, "its leader has reported nothing for long");
        state.apply(&Command::BrokerDrain { id: broker, is_draining: true });
        assert_eq!(
            ask(&state, &failover, &transfer_to(2)),
            Err(FailedPrecondition::Draining { broker })
        );
        // The current leader can become the preferred one without a progress report.
        let (_, failover) = world();
        assert!(ask(&state, &failover, &transfer_to(3)).is_ok());
    }

    #[test]
    fn reassignment_requires_a_caught_up_quorum_that_stays() {
        let (mut state, mut failover) = world();
        for id in [4, 5] {
            let known = state.broker(BrokerId(1)).unwrap().clone();
            let record = BrokerRecord { id: BrokerId(id), ..known };
            state.apply(&Command::BrokerRegister { record });
        }
        let replace =
            |ids: [u32; 3]| Operation::Replace { lane: LANE, replicas: ids.map(BrokerId).to_vec() };
        say(&mut failover, 1, &[(1, 100, true), (2, 40, false)]);
        // Two replicas of the new set are caught up. The third need not be.
        let command = ask(&state, &failover, &replace([3, 1, 4]));
        assert!(matches!(command, Ok(Command::LaneReassign { .. })), "{command:?}");
        let (lane, broker) = (LANE, BrokerId(2));
        let behind = Err(FailedPrecondition::Behind { lane, broker, entries: 60 });
        assert_eq!(ask(&state, &failover, &replace([3, 2, 4])), behind);
        let too_few = Err(FailedPrecondition::TooFewReplicasRemain { lane });
        assert_eq!(ask(&state, &failover, &replace([3, 4, 5])), too_few);
        let leader = Err(FailedPrecondition::LeaderNotInNewReplicas { lane, broker: BrokerId(3) });
        assert_eq!(ask(&state, &failover, &replace([1, 2, 4])), leader);
        let later = NOW + Nanos::from_secs(1);
        let silent = command_at(&state, &failover, &replace([3, 1, 4]), later);
        assert_eq!(silent, Err(FailedPrecondition::BrokerUnreachable { broker: BrokerId(4) }));
        // The reassignment can be canceled while the added replica copies the log.
        let as_now = replace([2, 3, 1]);
        assert_eq!(ask(&state, &failover, &as_now), Err(FailedPrecondition::SameReplicas { lane }));
        state.apply(&command.expect("possible"));
        let moving = Err(FailedPrecondition::MoveInProgress { lane });
        assert_eq!(ask(&state, &failover, &replace([3, 1, 5])), moving);
        let given_up = Command::LaneSetTransfer { lane, epoch: Epoch(1), to: None };
        assert_eq!(ask(&state, &failover, &as_now), Ok(given_up));
    }

    fn command_at(
        state: &State,
        failover: &Failover,
        operation: &Operation,
        at: Monotonic,
    ) -> Decision {
        let members = Members::of_voters(&[1, 2, 3].map(ReplicaId));
        let live = LiveCluster { failover, now: at, members: &members };
        let own = BrokerRecord::for_test(BrokerId(1), 1);
        command(
            operation,
            state,
            Some(Observed { usage: &Usage::default(), own: &own, cluster: Some(live) }),
        )
    }

    #[test]
    fn last_possible_leader_of_a_lane_is_not_drained() {
        let (mut state, mut failover) = world();
        let drain = |id| Operation::Drain { broker: BrokerId(id) };
        for id in [1, 2] {
            let command = ask(&state, &failover, &drain(id)).expect("another one could lead");
            state.apply(&command);
        }
        let last = FailedPrecondition::NoOtherLeader { lane: LANE, broker: BrokerId(3) };
        assert_eq!(ask(&state, &failover, &drain(3)), Err(last));
        assert!(ask(&state, &failover, &drain(2)).is_ok(), "as it is already");
        state.apply(&Command::BrokerDrain { id: BrokerId(2), is_draining: false });
        assert!(ask(&state, &failover, &drain(3)).is_ok());
        // Broker 2 is registered, but unreachable.
        let later = NOW + Nanos::from_secs(1);
        failover.brokers.on_contact(BrokerId(3), later);
        assert_eq!(command_at(&state, &failover, &drain(3), later), Err(last));
        let nobody = Err(FailedPrecondition::UnknownBroker { broker: BrokerId(9) });
        assert_eq!(ask(&state, &failover, &drain(9)), nobody);
        assert_eq!(ask(&state, &failover, &Operation::Undrain { broker: BrokerId(9) }), nobody);
    }

    #[test]
    fn lanes_are_added_only_on_reachable_brokers_that_are_not_draining() {
        let (mut state, failover) = world();
        let add =
            |broker, up_to| Operation::AddLanes { broker: BrokerId(broker), up_to: LaneId(up_to) };
        let refused = |state: &State, operation| ask(state, &failover, &operation).unwrap_err();
        let broker = BrokerId(9);
        assert_eq!(refused(&state, add(9, 3)), FailedPrecondition::UnknownBroker { broker });
        let lane = LaneId(2);
        assert_eq!(refused(&state, add(2, 2)), FailedPrecondition::LaneExists { lane });
        let lane = LaneId(LANES_MAX as u32 + 1);
        assert_eq!(refused(&state, add(2, lane.0)), FailedPrecondition::TooManyLanes { lane });
        let command = ask(&state, &failover, &add(2, 4)).expect("there are three");
        let Command::LanesAdd { first: LaneId(3), lanes } = &command else { panic!("{command:?}") };
        let sets: Vec<Vec<u32>> =
            lanes.iter().map(|set| set.iter().map(|replica| replica.broker.0).collect()).collect();
        assert_eq!(sets, [[2, 3, 1], [2, 1, 3]]);
        state.apply(&command);
        assert_eq!(state.lanes().len(), 4);
        state.apply(&Command::BrokerDrain { id: BrokerId(3), is_draining: true });
        let too_few = FailedPrecondition::TooFewBrokers { count: 3 };
        assert_eq!(refused(&state, add(2, 5)), too_few);
        let broker = BrokerId(3);
        assert_eq!(refused(&state, add(3, 5)), FailedPrecondition::Draining { broker });
    }

    #[test]
    fn broker_is_removed_only_if_the_rest_can_still_commit() {
        let (mut state, mut failover) = world();
        let remove = |id| Operation::Remove { broker: BrokerId(id) };
        let command = |id| Ok(Command::BrokerRemove { id: BrokerId(id) });
        let in_the_way = Err(FailedPrecondition::HasReplicas { lane: LANE, broker: BrokerId(2) });
        assert_eq!(ask(&state, &failover, &remove(2)), in_the_way);
        let nobody = Err(FailedPrecondition::UnknownBroker { broker: BrokerId(9) });
        assert_eq!(ask(&state, &failover, &remove(9)), nobody);

        let record = BrokerRecord::for_test(BrokerId(4), 1);
        state.apply(&Command::BrokerRegister { record });
        assert_eq!(ask(&state, &failover, &remove(4)), command(4), "dead or alive");
        // First the leader and one other voter are reachable: a majority of three. Later only the leader.
        let later = NOW + Nanos::from_secs(1);
        failover.brokers.on_contact(BrokerId(3), later);
        assert_eq!(command_at(&state, &failover, &remove(4), later), command(4));
        let much_later = later + Nanos::from_secs(1);
        let alone = Err(FailedPrecondition::NoQuorumWithout { broker: BrokerId(4) });
        assert_eq!(command_at(&state, &failover, &remove(4), much_later), alone);
    }
}
