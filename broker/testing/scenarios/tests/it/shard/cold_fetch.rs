//! Fetches with partitions whose records are only on the disk.

use corelog_base::io::time::Nanos;
use corelog_protocol::ids::PartitionId;

use super::data::{fetch_of, records, world_with_topic};
use super::world::{Client, Frame, World, batch};

/// Each partition has `batches` records of 1 KB on the disk, and none in the cache.
fn restarted(partitions: u32, batches: u32) -> (World, Client, Vec<PartitionId>) {
    let (mut world, client, partitions) = world_with_topic(partitions);
    for _ in 0..batches {
        for partition in &partitions {
            world.commit(client, *partition, &batch(&"a".repeat(1_000), 1));
        }
    }
    world.crash_and_restart(1);
    let client = world.client(0);
    (world, client, partitions)
}

fn counts(reply: &Frame) -> Vec<usize> {
    records(reply).iter().map(|(_, records)| records.len()).collect()
}

#[test]
fn one_fetch_gets_the_whole_backlog_of_its_partitions_for_a_few_blocks_per_batch() {
    let (mut world, client, partitions) = restarted(20, 4);
    let wanted: Vec<_> = partitions[..4].iter().map(|partition| (*partition, 0)).collect();
    assert_eq!(counts(&world.call(client, 1, &fetch_of(&wanted, 500, 1))), [4; 4]);

    let lanes = world.nodes[0].shard.lane_counters();
    let read_bytes: u64 = lanes.map(|(_, counters)| counters.reads_cold_bytes).sum();
    assert!(read_bytes <= 16 * 8_192, "{read_bytes}");
}

#[test]
fn live_partition_is_served_while_the_disk_stalls_and_the_next_fetch_finds_the_cold_records() {
    let (mut world, client, partitions) = restarted(2, 3);
    world.commit(client, partitions[1], &batch("live", 1));
    let fetch = fetch_of(&[(partitions[0], 0), (partitions[1], 3)], 500, 1);

    world.is_disk_held = true;
    assert_eq!(counts(&world.call(client, 1, &fetch)), [0, 1]);
    world.release_disk();
    world.is_disk_held = true;
    assert_eq!(counts(&world.call(client, 2, &fetch)), [3, 1]);
}

#[test]
fn new_record_ends_the_wait_for_a_cold_partition() {
    let (mut world, client, partitions) = restarted(2, 3);
    let mut assignments =
        world.nodes[0].shard.view().state().topics().values().flat_map(|topic| topic.partitions());
    let cold_lane =
        assignments.find(|(id, _)| *id == partitions[0]).map(|(_, assignment)| assignment.lane);
    drop(assignments);
    world.held_lane = cold_lane;
    world.is_disk_held = true;
    world.ask(client, 1, &fetch_of(&[(partitions[0], 0), (partitions[1], 3)], 500, 1));
    assert!(world.take(client).is_empty());

    let producer = world.client(0);
    world.commit(producer, partitions[1], &batch("live", 1));
    assert_eq!(counts(&world.take_one(client)), [0, 1]);
}

#[test]
fn slow_consumer_with_a_live_partition_still_gets_its_cold_one() {
    let (mut world, client, partitions) = restarted(2, 3);
    world.commit(client, partitions[1], &batch("live", 1));
    let fetch = fetch_of(&[(partitions[0], 0), (partitions[1], 3)], 500, 1);
    assert_eq!(counts(&world.call(client, 1, &fetch)), [0, 1]);
    world.pass(Nanos::from_secs(3));
    assert_eq!(counts(&world.call(client, 2, &fetch)), [3, 1]);
}

#[test]
fn fetch_that_waits_for_a_load_makes_no_pass_for_the_loads_of_others() {
    let (mut world, client, partitions) = restarted(40, 2);
    world.is_disk_held = true;
    for partition in &partitions {
        world.ask(client, 1, &fetch_of(&[(*partition, 0)], 500, 1));
    }
    world.release_disk();
    assert_eq!(world.take(client).iter().flat_map(counts).collect::<Vec<_>>(), [2; 40]);
    assert_eq!(world.counter(0, "fetch_waits"), 40);
}

#[test]
fn native_fetch_gets_more_than_a_frame_and_awaits_no_minimum_beyond_its_partition() {
    let mut world = World::with(1, |config| config.frame_bytes_max = 64 << 10);
    let (client, partitions) = world.orders(1);
    for _ in 0..5 {
        world.commit(client, partitions[0], &batch(&"x".repeat(50_000), 1));
    }

    let mut fetch = fetch_of(&[(partitions[0], 0)], 60_000, 1 << 20);
    fetch.bytes_max = 4 << 20;
    fetch.partitions[0].bytes_max = 210_000;
    assert_eq!(records(&world.call(client, 1, &fetch))[0].1.len(), 4);
}
