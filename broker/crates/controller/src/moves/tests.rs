use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_base::limits::CLUSTER_VERSION;
use corelog_protocol::ids::TopicId;

use super::*;
use crate::command::Command;
use crate::state::{Outcome, State};

const SOURCE: LaneId = LaneId(1);
const TARGET: LaneId = LaneId(2);
const PARTITION: PartitionId = PartitionId(1);

/// Two lanes, and a topic whose only partition is in the first.
fn state_with_topic() -> (State, TopicId) {
    let mut state = State::with_two_lanes();
    state.apply(&Command::Upgrade { version: CLUSTER_VERSION });
    let topic = state.create_for((1, "shop"), "orders", 1);
    (state, topic)
}

fn to_lane(topic: TopicId, lane: LaneId) -> Selection {
    Selection { topics: vec![topic], numbers: Vec::new(), destination: Destination::Lane(lane) }
}

/// Returns the id of a move in its first sealed attempt.
fn seal(state: &mut State, topic: TopicId) -> u64 {
    state.apply(&Command::MovesPlan { routes: to_lane(topic, TARGET).plan(state).unwrap() });
    let id = state.moves().iter().next().unwrap().id;
    for next in [MoveStep::Start, MoveStep::Seal { attempt: 1, timeout_ms: 2_000 }] {
        assert_eq!(step(state, id, next), Outcome::Applied);
    }
    id
}

/// Also checks that a snapshot keeps the resulting state.
fn step(state: &mut State, id: u64, step: MoveStep) -> Outcome {
    let outcome = state.apply(&Command::MoveStep { id, step });
    assert_eq!(State::from_image(&state.image()).as_ref(), Ok(&*state));
    outcome
}

fn switch(attempt: u32) -> MoveStep {
    MoveStep::Switch { attempt, source_epoch: Epoch(40) }
}

#[test]
fn switch_changes_the_lane_for_good_and_raises_the_epoch() {
    let (mut state, topic) = state_with_topic();
    let id = seal(&mut state, topic);
    assert!(!state.is_former_lane(PARTITION, SOURCE) && !state.is_former_lane(PARTITION, TARGET));
    assert_eq!(to_lane(topic, TARGET).plan(&state), Err(MoveError::AlreadyMoving(topic)));

    assert_eq!(step(&mut state, id, switch(1)), Outcome::Applied);
    let assignment = state.topic("orders").unwrap().assignments[0];
    assert!(assignment.lane == TARGET && assignment.epoch_base > 40);
    assert!(state.is_former_lane(PARTITION.queue_state(), SOURCE));
    assert_eq!([SOURCE, TARGET].map(|lane| state.partition_count_of(lane)), [0, 1]);

    assert_eq!(step(&mut state, id, MoveStep::Cancel), Outcome::Invalid);
    assert_eq!(to_lane(topic, SOURCE).plan(&state), Err(MoveError::FormerLane(topic)));
}

#[test]
fn late_switch_of_an_unsealed_attempt_is_refused_even_in_the_next_attempt() {
    let (mut state, topic) = state_with_topic();
    let id = seal(&mut state, topic);
    step(&mut state, id, MoveStep::Unseal { attempt: 1 });
    assert_eq!(step(&mut state, id, switch(1)), Outcome::Invalid);

    step(&mut state, id, MoveStep::Seal { attempt: 2, timeout_ms: 2_000 });
    assert_eq!(step(&mut state, id, switch(1)), Outcome::Invalid);
    assert_eq!(step(&mut state, id, MoveStep::Unseal { attempt: 1 }), Outcome::Invalid);
    assert_eq!(step(&mut state, id, switch(2)), Outcome::Applied);
}

#[test]
fn deleting_a_topic_cancels_its_move() {
    let (mut state, topic) = state_with_topic();
    let id = seal(&mut state, topic);
    state.apply(&Command::TopicDelete { topic, deleted_at: Wall(0), grace_ms: 1_000 });
    assert_eq!(step(&mut state, id, switch(1)), Outcome::Invalid);

    state.apply(&Command::TopicUndelete { topic, name: "orders".into() });
    assert_eq!(state.topic("orders").unwrap().assignments[0].lane, SOURCE);
    assert!(state.moves().is_empty() && state.is_former_lane(PARTITION, TARGET));
}

#[test]
fn seal_times_out_from_when_it_was_first_seen() {
    let (mut state, topic) = state_with_topic();
    let (id, mut timers) = (seal(&mut state, topic), SealTimers::default());
    let mut command_at =
        |ms| timers.next_command(state.moves(), Monotonic(0) + Nanos::from_millis(ms));

    assert_eq!([command_at(1_000), command_at(2_999)], [None, None]);
    assert_eq!(
        command_at(3_000),
        Some(Command::MoveStep { id, step: MoveStep::Unseal { attempt: 1 } })
    );
}

#[test]
fn partitions_with_the_same_lane_and_number_move_together_in_bounded_groups() {
    let mut state = State::with_two_lanes();
    state.apply(&Command::Upgrade { version: CLUSTER_VERSION });
    let topics = ["orders", "payments"].map(|name| state.create_for((1, "shop"), name, 200));
    let routes =
        Selection { topics: topics.into(), ..to_lane(topics[0], TARGET) }.plan(&state).unwrap();

    assert_eq!(Vec::from_iter(routes.iter().map(|route| route.partitions.len())), [64, 64, 64, 8]);
    for route in &routes {
        assert!(
            route.partitions.iter().all(|id| route.contains(PartitionId((id.0 + 199) % 400 + 1)))
        );
    }
}
