use corelog_base::io::disk::DirectoryId;
use corelog_protocol::ids::Lsn;

use super::*;
use crate::boot::boot_command;
use crate::state::brokers::tests::broker;
use crate::{BrokerRecord, Command};

const LANE: LaneId = LaneId(1);

fn set(brokers: &[u32]) -> Arc<[LaneReplica]> {
    let replica = |&id: &u32| LaneReplica { broker: BrokerId(id), directory: DirectoryId(0) };
    brokers.iter().map(replica).collect()
}

/// Brokers 1 to `count`, each the preferred leader of one lane. Broker 3 leads lane 1, lane 2 is in epoch 4
/// with an unfinished reassignment, and the remaining lanes are new.
pub fn cluster(count: u32) -> State {
    let mut state = State::default();
    for id in 1..=count {
        state.apply(&Command::BrokerRegister { record: broker(id) });
    }
    let brokers: Vec<&BrokerRecord> = state.brokers().collect();
    let boot = boot_command(&brokers, 1, 3);
    assert_eq!(state.apply(&boot), Outcome::Done(TopicId(0)));
    assert_eq!(state.apply(&lead(1, 3)), Outcome::Applied);

    let lane = LaneId(2);
    lead_and_settle(&mut state, lane, 2);
    switch_replicas(&mut state, lane, set(&[2, 3]));
    state.apply(&Command::LaneFence { lane, epoch: Epoch(3) });
    lead_and_settle(&mut state, lane, 2);
    switch_replicas(&mut state, lane, set(&[2, 3, 1]));
    state
}

/// Appoints a leader if the lane has none, and completes its reassignment if it has one.
pub fn lead_and_settle(state: &mut State, lane: LaneId, broker: u32) {
    let (epoch, broker) = (state.lane(lane).unwrap().epoch, BrokerId(broker));
    state.apply(&Command::LaneLeader { lane, epoch, broker, position: Position::default() });
    state.apply(&Command::LaneReassigned { lane, epoch });
}

/// Carries a reassignment as far as the first epoch of the new replica set, which has no leader yet.
pub fn switch_replicas(state: &mut State, lane: LaneId, replicas: Arc<[LaneReplica]>) {
    let epoch = state.lane(lane).unwrap().epoch;
    assert_eq!(state.apply(&Command::LaneReassign { lane, epoch, replicas }), Outcome::Applied);
    let number = state.lane(lane).unwrap().transfer.unwrap().number;
    assert_eq!(state.apply(&Command::LaneFinishTransfer { lane, epoch, number }), Outcome::Applied);
}

fn enter(epoch: u64) -> Command {
    Command::LaneFence { lane: LANE, epoch: Epoch(epoch) }
}

fn lead(epoch: u64, broker: u32) -> Command {
    let position = Position { epoch: Epoch(epoch - 1), end: Lsn(epoch * 10) };
    let (epoch, broker) = (Epoch(epoch), BrokerId(broker));
    Command::LaneLeader { lane: LANE, epoch, broker, position }
}

fn settled(epoch: u64) -> Command {
    Command::LaneReassigned { lane: LANE, epoch: Epoch(epoch) }
}

/// Asserts that the command is refused and changes only the version.
fn assert_refused(state: &mut State, command: &Command) {
    assert_comes_to(state, command, Outcome::Invalid);
}

fn assert_comes_to(state: &mut State, command: &Command, outcome: Outcome) {
    let before = state.clone();
    assert_eq!(state.apply(command), outcome, "{command:?}");
    assert_eq!(state.version(), before.version() + 1);
    state.version = before.version;
    assert_eq!(*state, before, "{command:?}");
}

fn lane(state: &State) -> (u64, Option<u32>) {
    let lane = state.lane(LANE).unwrap();
    (lane.epoch.0, lane.leader_id().map(|id| id.0))
}

#[test]
fn fencing_requires_a_higher_epoch_and_removes_the_leader() {
    let mut state = cluster(3);
    assert_eq!(lane(&state), (1, Some(3)));
    assert_refused(&mut state, &enter(0));
    assert_refused(&mut state, &enter(1));
    assert_eq!(state.apply(&enter(2)), Outcome::Applied);
    assert_eq!(lane(&state), (2, None));
    assert_eq!(state.apply(&enter(9)), Outcome::Applied, "epochs may be passed over");
    assert_eq!(lane(&state), (9, None));
    assert_refused(&mut state, &enter(3));
    assert_refused(&mut state, &Command::LaneFence { lane: LaneId(0), epoch: Epoch(50) });
    assert_refused(&mut state, &Command::LaneFence { lane: LaneId(4), epoch: Epoch(50) });
}

#[test]
fn leader_is_appointed_only_once_and_only_in_the_epoch_of_its_election() {
    let mut state = cluster(3);
    state.apply(&enter(5));
    for command in [lead(4, 1), lead(6, 1), lead(5, 4), lead(5, 0)] {
        assert_refused(&mut state, &command);
    }
    assert_eq!(state.apply(&lead(5, 2)), Outcome::Applied);
    let leader = state.lane(LANE).unwrap().leader.unwrap();
    assert_eq!(leader.position, Position { epoch: Epoch(4), end: Lsn(50) });
    assert_refused(&mut state, &lead(5, 2));
    assert_refused(&mut state, &lead(5, 1));
    assert_eq!(lane(&state), (5, Some(2)));
}

#[test]
fn previous_replica_set_counts_until_the_new_leader_has_committed() {
    let mut state = cluster(4);
    assert_refused(&mut state, &settled(1));
    let old = Arc::clone(&state.lane(LANE).unwrap().replicas);
    switch_replicas(&mut state, LANE, set(&[2, 3, 4]));
    let record = state.lane(LANE).unwrap();
    assert_eq!(
        (&record.replicas, &record.previous_replicas),
        (&set(&[2, 3, 4]), &Some(Arc::clone(&old)))
    );
    assert_eq!(lane(&state), (2, None));
    // A removed replica cannot lead.
    assert_refused(&mut state, &lead(2, 1));
    assert_refused(&mut state, &settled(2));
    // The previous set still counts in the next epoch.
    assert_eq!(state.apply(&enter(3)), Outcome::Applied);
    assert_eq!(state.lane(LANE).unwrap().previous_replicas, Some(old));
    assert_eq!(state.apply(&lead(3, 4)), Outcome::Applied);
    assert_refused(&mut state, &settled(2));
    // A second reassignment waits for the first.
    let second = Command::LaneReassign { lane: LANE, epoch: Epoch(3), replicas: set(&[4, 1, 2]) };
    let is_busy = FailedPrecondition::ReassignmentInProgress { lane: LANE };
    assert_comes_to(&mut state, &second, Outcome::PreconditionFailed(is_busy));
    assert_eq!(state.apply(&settled(3)), Outcome::Applied);
    assert_refused(&mut state, &settled(3));
    assert_eq!(lane(&state), (3, Some(4)));
    assert_eq!(state.apply(&second), Outcome::Applied);
}

#[test]
fn cancelled_transfer_cannot_be_finished() {
    let moving = |epoch, to: Option<u32>| Command::LaneSetTransfer {
        lane: LANE,
        epoch: Epoch(epoch),
        to: to.map(BrokerId),
    };
    let over =
        |epoch, number| Command::LaneFinishTransfer { lane: LANE, epoch: Epoch(epoch), number };
    let number = |state: &State| state.lane(LANE).unwrap().transfer.map(|it| it.number);
    let mut state = cluster(3);
    for command in
        [moving(0, Some(1)), moving(1, Some(3)), moving(1, Some(4)), moving(1, None), over(1, 0)]
    {
        assert_refused(&mut state, &command);
    }
    assert_eq!(state.apply(&moving(1, Some(2))), Outcome::Applied);
    let first = number(&state).expect("it moves");
    assert_refused(&mut state, &moving(1, Some(1)));
    assert_eq!(state.apply(&moving(1, None)), Outcome::Applied);
    assert_refused(&mut state, &over(1, first));
    assert_eq!(state.apply(&moving(1, Some(1))), Outcome::Applied);
    let second = number(&state).expect("it moves again");
    assert_refused(&mut state, &over(1, first));
    assert_refused(&mut state, &over(2, second));
    assert_eq!(state.apply(&over(1, second)), Outcome::Applied);
    // The target stays the desired leader until a leader is appointed, or until an epoch passes without one.
    let record = state.lane(LANE).unwrap();
    assert_eq!((lane(&state), record.desired_leader()), ((2, None), BrokerId(1)));
    assert_refused(&mut state, &moving(2, Some(2)));
    let mut again = state.clone();
    assert_eq!(again.apply(&enter(3)), Outcome::Applied);
    assert_eq!(number(&again), None);
    assert_eq!(state.apply(&lead(2, 1)), Outcome::Applied);
    assert_eq!((lane(&state), number(&state)), ((2, Some(1)), None));
}

#[test]
fn successful_transfer_makes_its_target_the_preferred_leader() {
    let transfer = |lane, epoch, to| Command::LanePreferLeader {
        lane: LaneId(lane),
        epoch: Epoch(epoch),
        to: BrokerId(to),
    };
    let mut state = cluster(4);
    let preferred = |state: &State| state.lane(LANE).unwrap().preferred_leader().0;
    let order = |state: &State| -> Vec<u32> {
        state.lane(LANE).unwrap().replicas.iter().map(|replica| replica.broker.0).collect()
    };
    assert_eq!((lane(&state), order(&state)), ((1, Some(3)), vec![1, 2, 3]));
    let (lane_7, lane_2) = (LaneId(7), LaneId(2));
    for (command, obstacle) in [
        (transfer(7, 1, 2), FailedPrecondition::UnknownLane { lane: lane_7 }),
        (transfer(2, 4, 2), FailedPrecondition::NoLeader { lane: lane_2 }),
        (transfer(1, 1, 5), FailedPrecondition::UnknownBroker { broker: BrokerId(5) }),
        (transfer(1, 1, 4), FailedPrecondition::NoReplica { lane: LANE, broker: BrokerId(4) }),
        (transfer(1, 2, 2), FailedPrecondition::NoLeader { lane: LANE }),
    ] {
        assert_comes_to(&mut state, &command, Outcome::PreconditionFailed(obstacle));
    }
    // A broker that is already the leader becomes the preferred leader immediately.
    assert_eq!(state.apply(&transfer(1, 1, 3)), Outcome::Applied);
    assert_eq!((lane(&state), order(&state)), ((1, Some(3)), vec![3, 1, 2]));
    assert_eq!(state.apply(&transfer(1, 1, 2)), Outcome::Applied);
    let moving = Outcome::PreconditionFailed(FailedPrecondition::MoveInProgress { lane: LANE });
    assert_comes_to(&mut state, &transfer(1, 1, 1), moving);
    assert_eq!(State::from_image(&state.image()).as_ref(), Ok(&state));
    // A canceled transfer does not change the preferred leader.
    let mut other = state.clone();
    other.apply(&Command::LaneSetTransfer { lane: LANE, epoch: Epoch(1), to: None });
    assert_eq!((preferred(&other), other.lane(LANE).unwrap().transfer), (3, None));
    // Nor does a transfer after which another broker is appointed.
    other = state.clone();
    other.apply(&enter(2));
    other.apply(&lead(2, 1));
    assert_eq!((preferred(&other), lane(&other)), (3, (2, Some(1))));
    let number = state.lane(LANE).unwrap().transfer.unwrap().number;
    state.apply(&Command::LaneFinishTransfer { lane: LANE, epoch: Epoch(1), number });
    assert_eq!(preferred(&state), 3);
    state.apply(&lead(2, 2));
    assert_eq!((lane(&state), order(&state)), ((2, Some(2)), vec![2, 3, 1]));
    assert_eq!(State::from_image(&state.image()), Ok(state));
}

#[test]
fn reassignment_is_a_transfer_of_the_leader_to_itself() {
    let mut state = cluster(4);
    assert_eq!(lane(&state), (1, Some(3)));
    let replace = |epoch, brokers: &[u32]| Command::LaneReassign {
        lane: LANE,
        epoch: Epoch(epoch),
        replicas: set(brokers),
    };
    let broker = BrokerId(3);
    for (command, obstacle) in [
        (replace(1, &[3, 4, 4]), FailedPrecondition::BadReplicas { lane: LANE }),
        (replace(1, &[3, 2, 1]), FailedPrecondition::SameReplicas { lane: LANE }),
        (replace(1, &[1, 2, 4]), FailedPrecondition::LeaderNotInNewReplicas { lane: LANE, broker }),
        (replace(1, &[3, 2, 9]), FailedPrecondition::UnknownBroker { broker: BrokerId(9) }),
        (replace(2, &[3, 2, 4]), FailedPrecondition::NoLeader { lane: LANE }),
    ] {
        assert_comes_to(&mut state, &command, Outcome::PreconditionFailed(obstacle));
    }
    let old = Arc::clone(&state.lane(LANE).unwrap().replicas);
    assert_eq!(state.apply(&replace(1, &[3, 2, 4])), Outcome::Applied);
    let record = state.lane(LANE).unwrap();
    assert_eq!((&record.replicas, &record.target_replicas), (&old, &Some(set(&[3, 2, 4]))));
    assert_eq!(State::from_image(&state.image()).as_ref(), Ok(&state));
    let moving = record.transfer.expect("from the leader to itself");
    assert_eq!(moving.to, broker);
    // A replica that is being added blocks the removal of its broker, even while it is empty.
    let id = BrokerId(4);
    let needed =
        Outcome::PreconditionFailed(FailedPrecondition::HasReplicas { lane: LANE, broker: id });
    assert_comes_to(&mut state, &Command::BrokerRemove { id }, needed);
    // A canceled reassignment, or one interrupted by a new epoch, leaves no trace.
    for command in [Command::LaneSetTransfer { lane: LANE, epoch: Epoch(1), to: None }, enter(2)] {
        let mut other = state.clone();
        assert_eq!(other.apply(&command), Outcome::Applied);
        let record = other.lane(LANE).unwrap();
        assert_eq!(
            (&record.replicas, &record.target_replicas, &record.previous_replicas),
            (&old, &None, &None)
        );
        assert_eq!(State::from_image(&other.image()), Ok(other));
    }
    let (epoch, number) = (Epoch(1), moving.number);
    assert_eq!(
        state.apply(&Command::LaneFinishTransfer { lane: LANE, epoch, number }),
        Outcome::Applied
    );
    let record = state.lane(LANE).unwrap();
    assert_eq!((&record.replicas, &record.previous_replicas), (&set(&[3, 2, 4]), &Some(old)));
    assert_eq!(
        (lane(&state), record.desired_leader(), &record.target_replicas),
        ((2, None), broker, &None)
    );
    assert_eq!(State::from_image(&state.image()).as_ref(), Ok(&state));
    assert_refused(&mut state, &lead(2, 1));
    state.apply(&lead(2, 3));
    let changing =
        Outcome::PreconditionFailed(FailedPrecondition::ReassignmentInProgress { lane: LANE });
    assert_comes_to(&mut state, &replace(2, &[3, 2, 1]), changing);
    state.apply(&settled(2));
    assert_eq!(state.apply(&replace(2, &[3, 2, 1])), Outcome::Applied);
}

/// The reassignment was built before the move was complete. The old directory would be an empty replica.
#[test]
fn reassignment_keeps_the_directory_to_which_a_replica_has_moved_meanwhile() {
    let mut state = cluster(4);
    let (lane, epoch, broker) = (LANE, Epoch(1), BrokerId(3));
    state.apply(&Command::LaneLeader { lane, epoch, broker, position: Position::default() });
    let replicas =
        crate::usage::Usage::default().replicas_on(&state, lane, &[3, 2, 4].map(BrokerId)).unwrap();
    let to = DirectoryId(1 - replicas[0].directory.0);
    state.apply(&Command::LaneMoveDisk { lane, broker, to });
    let number = state.version();
    let ended = |life| Command::LaneEndDiskMove { lane, number, life, is_complete: true };
    assert_eq!(state.apply(&ended(9)), Outcome::Invalid, "from an earlier process");
    assert_eq!(state.apply(&ended(1)), Outcome::Applied);
    assert_eq!(state.apply(&Command::LaneReassign { lane, epoch, replicas }), Outcome::Applied);
    state.apply(&Command::LaneFinishTransfer { lane, epoch, number: state.version() });
    assert_eq!(state.lane(lane).unwrap().replicas[0], LaneReplica { broker, directory: to });
    assert_eq!(State::from_image(&state.image()), Ok(state));
}

#[test]
fn broker_is_draining_until_undrained_or_removed() {
    let drain = |id, is_draining| Command::BrokerDrain { id: BrokerId(id), is_draining };
    let mut state = cluster(4);
    let unknown = FailedPrecondition::UnknownBroker { broker: BrokerId(5) };
    assert_comes_to(&mut state, &drain(5, true), Outcome::PreconditionFailed(unknown));
    for (command, is_draining) in
        [(drain(4, true), true), (drain(4, true), true), (drain(4, false), false)]
    {
        assert_eq!(state.apply(&command), Outcome::Applied);
        assert_eq!(state.is_draining(BrokerId(4)), is_draining);
    }
    state.apply(&drain(4, true));
    let read = State::from_image(&state.image());
    assert_eq!(read.as_ref(), Ok(&state));
    let boot = BrokerId(4);
    state.apply(&Command::BrokerRemove { id: boot });
    assert_eq!(state.is_draining(boot), state.broker(boot).is_some());
}

#[test]
fn lane_with_one_replica_keeps_its_leader_forever() {
    let mut state = State::default();
    assert_eq!(state.apply(&Command::Boot { lanes: vec![set(&[1])] }), Outcome::Done(TopicId(0)));
    assert_eq!(lane(&state), (0, Some(1)));
    for id in 1..=3 {
        state.apply(&Command::BrokerRegister { record: broker(id) });
    }
    for command in [enter(1), lead(1, 1), settled(0)] {
        assert_refused(&mut state, &command);
    }
}

#[test]
fn boot_with_unknown_brokers_is_refused() {
    let mut state = State::default();
    let boot = |sets: &[&[u32]]| Command::Boot {
        lanes: sets.iter().map(|brokers| set(brokers)).collect(),
    };
    assert_refused(&mut state, &boot(&[]));
    assert_refused(&mut state, &boot(&[&[1, 2, 3]]));
    for id in 1..=3 {
        state.apply(&Command::BrokerRegister { record: broker(id) });
    }
    for sets in [&[&[1, 2, 4][..]][..], &[&[4]], &[&[]], &[&[1, 2, 3], &[1, 1, 2]]] {
        assert_refused(&mut state, &boot(sets));
    }
    assert_eq!(state.apply(&boot(&[&[1, 2, 3], &[3]])), Outcome::Done(TopicId(0)));
    assert_eq!(lane(&state), (1, None));
    assert_refused(&mut state, &boot(&[&[1, 2, 3]]));
}

#[test]
fn lanes_are_added_behind_the_last_one_and_only_once() {
    let mut state = cluster(3);
    let had = state.lanes().len() as u32;
    let add = |first, sets: &[&[u32]]| Command::LanesAdd {
        first: LaneId(first),
        lanes: sets.iter().map(|brokers| set(brokers)).collect(),
    };
    for bad in [add(had + 2, &[&[1, 2, 3]]), add(had + 1, &[]), add(had + 1, &[&[1, 2, 99]])] {
        assert_refused(&mut state, &bad);
    }
    let twice = add(had + 1, &[&[3, 1, 2], &[2, 3, 1]]);
    assert_eq!(state.apply(&twice), Outcome::Applied);
    let is_there = FailedPrecondition::LaneExists { lane: LaneId(had + 1) };
    assert_eq!(state.apply(&twice), Outcome::PreconditionFailed(is_there));
    let new = state.lane(LaneId(had + 2)).expect("made");
    assert_eq!((new.epoch, new.leader_id(), new.preferred_leader()), (Epoch(1), None, BrokerId(2)));
    assert_eq!(State::from_image(&state.image()).as_ref(), Ok(&state));
}
