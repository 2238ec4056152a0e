//! Node replacement bugs reported in other brokers. The numbers refer to issues or pull requests.

use corelog_protocol::message::{HealingState, Operation, TopicDelete};
use corelog_sim::cluster::number;
use corelog_sim::scene::topic_create;

use super::REPLACE_AFTER_SECONDS;
use crate::shard::leadership_transfer::Story;
use crate::shard::transactions::scene::Scene;

/// One of three brokers is dead. Copying a lane has begun, but its leader cannot reach either of the two new brokers.
/// The controller can reach all running brokers.
struct StalledRepair {
    story: Story,
    dead: usize,
    leader: usize,
    /// The new broker that healing has chosen for the lane.
    target: usize,
}

fn stalled_repair() -> StalledRepair {
    // The pause keeps the new brokers empty.
    let mut story = Story::healing(3);
    story.operate(Operation::PauseHealing { is_paused: true });
    let added = [story.cluster.join(&[0]), story.cluster.join(&[0])];
    story.live(3);

    let [dead, leader] = [1, 2].map(|step| (story.metadata_leader() + step) % 3);
    story.lose(dead);
    story.live(REPLACE_AFTER_SECONDS + 1);
    added.into_iter().for_each(|broker| story.cluster.cut(leader, broker));
    story.operate(Operation::PauseHealing { is_paused: false });
    story.live(2);

    let status = story.controller_status();
    let copy = status.led_by(number(leader)).find_map(|lane| lane.adding.first());
    let chosen = copy.expect("a copy has begun").broker;
    let target = added.into_iter().find(|broker| number(*broker) == chosen).unwrap();
    StalledRepair { story, dead, leader, target }
}

/// In Redpanda 8397 the cancellation of a move hung, because one of the old replicas was dead too.
#[test]
fn repair_whose_target_dies_is_canceled_and_goes_to_another_broker() {
    let StalledRepair { mut story, dead, leader, target } = stalled_repair();
    story.lose(target);
    story.cluster.reconnect(leader);

    story.await_healed();
    assert_eq!([story.copies_on(dead), story.copies_on(target)], [0, 0]);
}

/// In Redpanda 28393, a move in progress hid the fact that its partition had lost quorum.
#[test]
fn repair_that_loses_its_quorum_says_so_and_ends_when_the_quorum_is_back() {
    let StalledRepair { mut story, dead, leader, .. } = stalled_repair();
    story.lose(leader);
    story.cluster.reconnect(leader);
    story.live(3 * REPLACE_AFTER_SECONDS);
    assert_eq!(story.healing_state(), HealingState::NoQuorum);

    story.cluster.restart(leader);
    story.await_healed();
    assert_eq!(story.copies_on(dead), 0);
}

/// In Redpanda 9766, an empty disk under a known id caught up on the metadata, but left its replicas inconsistent.
#[test]
fn target_of_a_repair_returns_with_an_empty_disk_and_gets_its_share() {
    let StalledRepair { mut story, dead, leader, target } = stalled_repair();
    story.lose(target);
    story.cluster.reconnect(leader);
    story.cluster.restart_wiped(target);
    story.live(3 * REPLACE_AFTER_SECONDS);

    story.await_healed();
    assert_eq!(story.copies_on(dead), 0);
    assert!(story.copies_on(target) > 0);
}

/// In NATS 8540, a new replica that never caught up blocked its move forever.
#[test]
fn repair_whose_leader_cannot_reach_the_target_ends_when_their_link_is_back() {
    let StalledRepair { mut story, dead, leader, .. } = stalled_repair();
    story.live(3 * REPLACE_AFTER_SECONDS);
    assert_eq!(story.healing_state(), HealingState::Rebuilding);

    story.cluster.reconnect(leader);
    story.await_healed();
    assert_eq!(story.copies_on(dead), 0);
}

/// In RabbitMQ 12366 a returning replica brought old messages into a queue that was deleted and created again.
#[test]
fn broker_that_missed_a_deletion_brings_no_record_into_a_new_topic_of_that_name() {
    let mut scene = Scene::new();
    scene.partitions.into_iter().for_each(|partition| scene.produce(partition, "old"));
    scene.fail_over(2);
    scene.administer(&TopicDelete { purge: true, ..TopicDelete::of("t") });
    let partitions = scene.create(&topic_create("t", 3));
    partitions.into_iter().for_each(|partition| scene.produce(partition, "new"));

    // Every quorum now needs the broker that was away.
    scene.cluster.kill(0);
    scene.restart(2);
    partitions.into_iter().for_each(|partition| scene.assert_settled(partition, &["new"]));
}
