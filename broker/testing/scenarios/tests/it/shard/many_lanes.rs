//! A cluster adds lanes while its partitions are created, so that later cores can share them.

use std::collections::BTreeMap;

use corelog_base::io::time::Nanos;
use corelog_base::limits::LANES_PER_SHARD_GROWN_DEFAULT;
use corelog_controller::State;
use corelog_protocol::Durability;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::produce::Produce;
use corelog_sim::cluster::Cluster;
use corelog_sim::scene::{World, batch, produce_with, topic_create};

use super::leadership_transfer::Story;
use super::pools::{growth, shards_of};

/// Creates single-partition topics, fifty at a time.
fn create_topics(world: &mut World, count: u32) {
    let client = world.client(0);
    for first in (0..count).step_by(50) {
        for number in first..first + 50 {
            world.ask(client, number.into(), &topic_create(&format!("t{number}"), 1));
        }
        world.pass(Nanos::from_millis(10));
        let replies = world.take(client);
        assert_eq!(replies.len(), 50);
        assert!(replies.iter().all(|frame| frame.kind == FrameKind::TopicCreateReply));
    }
}

/// The number of partitions that each shard leads.
fn partitions_by_shard(state: &State, shards: u16) -> Vec<u32> {
    let mut led = BTreeMap::new();
    for lane in state.lanes() {
        let shard = (lane.preferred_leader(), lane.id.shard(shards));
        *led.entry(shard).or_default() += state.partition_count_of(lane.id);
    }
    led.into_values().collect()
}

#[test]
fn ten_thousand_topics_of_two_shards_are_spread_over_eight() {
    let mut world = World::with(2, |config| {
        config.log.lanes_per_shard_max = LANES_PER_SHARD_GROWN_DEFAULT.into();
        config.has_small_metadata = false;
    });
    create_topics(&mut world, 10_000);
    assert_eq!(world.nodes[0].shard.view().state().lanes().len(), 8);

    world.crash_and_restart(8);
    let led = partitions_by_shard(world.nodes[0].shard.view().state(), 8);
    assert_eq!(led.len(), 8);
    assert!(led.iter().all(|count| *count <= 10_000 / 8 * 3 / 2), "{led:?}");
}

#[test]
fn all_brokers_get_their_new_lanes_together_and_only_up_to_the_limit() {
    let cluster = Cluster::with(&[1; 3], |config| config.log.lanes_per_shard_max = 3);
    let mut story = Story::with(cluster, 6);
    let lanes = |story: &Story| story.cluster.shard(0).view().state().lanes().len();
    story.cluster.create_topic("nearly", 6 * 254, None, Nanos::from_millis(500));
    assert_eq!(lanes(&story), 6);
    story.cluster.create_topic("full", 6, None, Nanos::from_millis(500));
    assert_eq!(lanes(&story), 9);

    let places = story.create("new", 3);
    assert!(places.iter().all(|(_, lane)| lane.0 > 6), "{places:?}");
    story.check();
    story.cluster.create_topic("more", 9 * 256, None, Nanos::from_millis(500));
    assert_eq!(lanes(&story), 9);
    let led = partitions_by_shard(story.cluster.shard(0).view().state(), 1);
    assert_eq!(led, [led[0]; 3]);
}

#[test]
fn open_logs_get_smaller_shares_when_lanes_are_added() {
    let mut world = World::with(1, |config| config.log.lanes_per_shard_max = 4);
    let read_bytes = |world: &World| {
        let configs = world.nodes[0].shard.log_configs().filter(|config| config.lane.0 > 0);
        configs.map(|config| config.read_bytes_max).collect::<Vec<_>>()
    };
    let before = read_bytes(&world);
    create_topics(&mut world, 900);
    assert_eq!(read_bytes(&world), [before[0] / 2; 4]);
}

#[test]
fn small_topics_cost_no_more_commits_on_sixteen_shards_than_on_four() {
    let commits = |shards: u16| {
        let mut world = World::new(shards);
        let client = world.client(0);
        let places: Vec<_> = (0..64)
            .map(|number| world.create_topic(client, &format!("t{number}"), 1).places[0])
            .collect();
        let total =
            |world: &World| (0..shards.into()).map(|shard| world.commits(shard)).sum::<u64>();
        let before = total(&world);

        world.is_disk_held = true;
        for place in places {
            let client = world.client(place.shard.0.into());
            let head = Produce::new(place.partition, Durability::QuorumDurable);
            world.send(client, &produce_with(head, 1, &batch("record", 1)));
        }
        world.release_disk();
        total(&world) - before
    };
    let on_four = commits(4);
    assert!((8..=32).contains(&on_four), "{on_four}");
    assert_eq!(commits(16), on_four);
}

#[test]
fn large_host_gets_further_lanes_only_for_the_partitions_that_can_use_them() {
    let mut world = World::new(16);
    let client = world.client(0);
    let lanes = |world: &World| world.nodes[0].shard.view().state().lanes().len();
    assert_eq!(lanes(&world), 8);

    world.create_topic(client, "wide", 12);
    assert_eq!((lanes(&world), shards_of(&mut world, "wide").len()), (12, 12));
    world.call(client, 1, &growth("wide", 512));
    assert_eq!((lanes(&world), shards_of(&mut world, "wide").len()), (16, 16));

    let mut world = World::new(16);
    create_topics(&mut world, 600);
    assert_eq!(lanes(&world), 16);
}

#[test]
fn wide_topic_is_led_by_every_shard_of_large_brokers_also_if_one_was_restarting() {
    let mut cluster = Cluster::with(&[10; 3], |_| {});
    cluster.pass(Nanos::from_secs(3));
    assert_eq!(cluster.shard(0).view().state().lanes().len(), 24);

    cluster.kill(2);
    cluster.pass(Nanos::from_secs(3));
    cluster.create_topic("wide", 60, None, Nanos::from_secs(2));
    assert!(cluster.shard(0).view().state().lanes().iter().all(|lane| lane.leader.is_some()));

    cluster.restart(2);
    cluster.pass(Nanos::from_secs(20));
    let lanes = cluster.shard(0).view().state().lanes();
    assert!(lanes.iter().all(|lane| lane.leader_id() == Some(lane.preferred_leader())));
    assert_eq!(partitions_by_shard(cluster.shard(0).view().state(), 10), [2; 30]);
}
