//! Tests searches by record timestamp. The timestamps are unordered, and unrelated to the append times.

use corelog_base::io::random::Random;
use corelog_base::io::time::Nanos;
use corelog_base::planted::{self, Bug};
use corelog_protocol::batch::{BatchBuilder, Compression, NewRecord};
use corelog_protocol::compression::pack_batch;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::OffsetSearch::{HighestTimestamp, LogEnd, Timestamp};
use corelog_protocol::message::{
    CleanupPolicy, DeleteRecords, OffsetSearch, Offsets, OffsetsAnswer, OffsetsQuery, OffsetsReply,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::cluster::Cluster;
use corelog_sim::scene::{Client, Frame, World, produce, topic_create};

use super::rebuilding::leader;

/// Offset and timestamp of a record.
type Found = Option<(u64, i64)>;

/// A batch with these timestamps. Records with the same last digit have the same key.
pub fn stamped(timestamps: &[i64], value: &[u8]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(1 << 20, 1_000);
    for &timestamp in timestamps {
        let key = [(timestamp % 10) as u8];
        let record = NewRecord { timestamp, key: Some(&key), value: Some(value), headers: &[] };
        builder.push(&record).unwrap();
    }
    builder.finish().to_vec()
}

fn request(partition: PartitionId, search: OffsetSearch) -> Offsets {
    let query = OffsetsQuery { search: Some(search), ..OffsetsQuery::bounds(partition) };
    Offsets { partitions: vec![query] }
}

fn answer_in(frame: &Frame) -> OffsetsAnswer {
    OffsetsReply::decode(&frame.control).unwrap().partitions[0]
}

fn found_in(frame: &Frame) -> Found {
    let answer = answer_in(frame);
    assert_eq!(answer.error, None);
    answer.offset_at.map(|offset| (offset.0, answer.timestamp.expect("a timestamp")))
}

fn find(world: &mut World, client: Client, partition: PartitionId, search: OffsetSearch) -> Found {
    found_in(&world.call(client, 7, &request(partition, search)))
}

fn delete_before(world: &mut World, client: Client, partition: PartitionId, offset: u64) {
    world.call(client, 8, &DeleteRecords { partition, before: Offset(offset), timeout_ms: 0 });
}

#[test]
fn search_finds_the_first_matching_record_inside_a_batch_of_each_codec() {
    for compression in Compression::ALL {
        let mut world = World::new(1);
        let (client, partitions) = world.orders(1);
        let partition = partitions[0];
        assert_eq!(find(&mut world, client, partition, HighestTimestamp), None);
        for timestamps in [[20, 10, 50, 30], [15, 40, 50, 45]] {
            let batch = pack_batch(compression, stamped(&timestamps, &[0; 100]));
            world.commit(client, partition, &batch);
        }
        let searches =
            [Timestamp(5), Timestamp(21), Timestamp(50), Timestamp(51), HighestTimestamp];
        let found = searches.map(|search| find(&mut world, client, partition, search));
        assert_eq!(found, [Some((0, 20)), Some((2, 50)), Some((2, 50)), None, Some((2, 50))]);

        // The header of the first batch still claims 50.
        delete_before(&mut world, client, partition, 3);
        let found = searches.map(|search| find(&mut world, client, partition, search));
        assert_eq!(found, [Some((3, 30)), Some((3, 30)), Some((6, 50)), None, Some((6, 50))]);
    }
}

#[test]
#[should_panic(expected = "a timestamp")]
fn lookup_by_append_time_is_caught() {
    planted::with(
        Bug::LookupByAppendTime,
        search_finds_the_first_matching_record_inside_a_batch_of_each_codec,
    );
}

/// Compares searches with a scan of all timestamps from `log_start` on.
fn compare_with_scan(world: &mut World, partition: PartitionId, all: &[i64], log_start: usize) {
    let client = world.client(0);
    let records = || (0..).zip(all.iter().copied()).skip(log_start);
    let first_from = |time| records().find(|(_, timestamp)| *timestamp >= time);
    for time in all.iter().step_by(61).flat_map(|&time| [time, time + 1]) {
        assert_eq!(find(world, client, partition, Timestamp(time)), first_from(time), "{time}");
    }
    let highest = records().map(|(_, timestamp)| timestamp).max();
    assert_eq!(find(world, client, partition, HighestTimestamp), highest.and_then(first_from));
}

#[test]
fn searches_agree_with_a_scan_across_segments_restarts_and_deletions() {
    let mut world = World::new(1);
    let (client, partitions) = world.orders(1);
    let partition = partitions[0];
    let mut random = Random::new(5);
    let mut all: Vec<i64> = (0..1_200).map(|n| n * 10 + random.below(500) as i64).collect();
    // Outliers that the deletions below remove one after the other.
    (all[301], all[702]) = (90_000, 80_000);
    for timestamps in all.chunks(4) {
        world.commit(client, partition, &stamped(timestamps, &[0; 2_500]));
    }
    for log_start in [0, 302, 703, 1_199, 1_200] {
        let client = world.client(0);
        delete_before(&mut world, client, partition, log_start as u64);
        compare_with_scan(&mut world, partition, &all, log_start);
        world.crash_and_restart(1);
        compare_with_scan(&mut world, partition, &all, log_start);
    }
    assert!(world.nodes[0].shard.is_idle());
}

#[test]
fn search_reads_only_a_few_stretches_of_a_long_partition() {
    let mut world = World::new(1);
    let (client, partitions) = world.orders(1);
    for timestamp in 0..300 {
        world.commit(client, partitions[0], &stamped(&[timestamp], &[0; 10_000]));
    }
    delete_before(&mut world, client, partitions[0], 2);
    world.crash_and_restart(1);
    let client = world.client(0);
    let disk_reads = |world: &World| -> u64 {
        world.nodes[0].shard.lane_counters().map(|(_, counters)| counters.reads_cold).sum()
    };
    for (search, offset) in [(Timestamp(190), 190), (HighestTimestamp, 299)] {
        let before = disk_reads(&world);
        assert_eq!(find(&mut world, client, partitions[0], search), Some((offset, offset as i64)));
        let reads = disk_reads(&world) - before;
        assert!((1..=4).contains(&reads), "{reads} reads for {search:?}");
    }
}

#[test]
fn uncommitted_record_counts_only_for_the_log_end() {
    let mut world = World::new(1);
    let (client, partitions) = world.orders(1);
    let partition = partitions[0];
    world.commit(client, partition, &stamped(&[10], b"x"));
    world.is_disk_held = true;
    world.send(client, &produce(partition, Durability::QuorumDurable, 1, &stamped(&[20], b"x")));
    assert_eq!(find(&mut world, client, partition, Timestamp(11)), None);
    assert_eq!(find(&mut world, client, partition, HighestTimestamp), Some((0, 10)));
    let answer = answer_in(&world.call(client, 2, &request(partition, LogEnd)));
    assert_eq!((answer.committed_end, answer.offset_at), (Offset(1), Some(Offset(2))));
}

#[test]
fn records_that_compaction_has_removed_are_not_found() {
    let mut world = World::new(1);
    let client = world.client(0);
    let mut settings = topic_create("t", 1).settings;
    (settings.cleanup.policy, settings.cleanup.lag_ms_max) = (CleanupPolicy::Compact, Some(1_000));
    let partition = world.create_topic_with(client, "t", settings).places[0].partition;
    // The last record supersedes the one with timestamp 91. Each batch has its own index entry.
    for timestamps in [&[52][..], &[91, 13], &[21]] {
        world.commit(client, partition, &stamped(timestamps, &[0; 70_000]));
    }
    assert_eq!(find(&mut world, client, partition, HighestTimestamp), Some((1, 91)));
    (0..120).for_each(|_| world.pass(Nanos::from_secs(1)));
    world.crash_and_restart(1);
    let client = world.client(0);
    assert_eq!(find(&mut world, client, partition, Timestamp(53)), None);
    assert_eq!(find(&mut world, client, partition, HighestTimestamp), Some((0, 52)));
}

#[test]
fn search_does_not_skip_a_corrupt_batch() {
    let mut world = World::new(1);
    let (client, partitions) = world.orders(1);
    let partition = partitions[0];
    for (timestamp, value) in [(10, "first"), (30, "to be damaged"), (20, "last")] {
        world.commit(client, partition, &stamped(&[timestamp], value.as_bytes()));
    }
    world.pass(Nanos::from_secs(1));
    world.crash_and_restart(1);
    assert_eq!(world.corrupt(b"to be dam"), 1);
    let client = world.client(0);
    let answer = answer_in(&world.call(client, 2, &request(partition, Timestamp(15))));
    assert_eq!((answer.error, answer.offset_at, answer.timestamp), (None, Some(Offset(1)), None));
    let answer = answer_in(&world.call(client, 3, &request(partition, HighestTimestamp)));
    assert_eq!(answer.error, Some(ErrorCode::RangeCorrupt));
}

#[test]
fn search_that_meets_corruption_on_the_leader_alone_is_retried_until_it_is_exact() {
    let wait = Nanos::from_secs(3);
    let mut cluster = Cluster::with(&[1, 1, 1], |config| config.log.scrub_bytes_per_second = 0);
    cluster.pass(wait);
    let partition = cluster.create_topic("t", 1, None, wait).places[0].partition;
    let at = leader(&mut cluster, partition);
    let batch = stamped(&[10, 30, 20], b"to be damaged");
    let client = cluster.world(at).client(0);
    cluster.world(at).send(client, &produce(partition, Durability::QuorumDurable, 1, &batch));
    cluster.pass(wait);
    // The restart empties the caches.
    (0..3).for_each(|at| cluster.kill(at));
    (0..3).for_each(|at| cluster.restart(at));
    cluster.pass(Nanos::from_secs(8));
    let at = leader(&mut cluster, partition);
    assert!(cluster.world(at).corrupt(b"to be dam") > 0);

    let search = request(partition, Timestamp(11));
    assert_eq!(answer_in(&cluster.call(at, &search, wait)).error, Some(ErrorCode::NotLeader));
    let at = leader(&mut cluster, partition);
    assert_eq!(found_in(&cluster.call(at, &search, wait)), Some((1, 30)));
}

#[test]
fn new_leader_finds_records_from_its_time_as_a_follower() {
    let wait = Nanos::from_secs(3);
    let mut cluster = Cluster::with(&[1, 1, 1], |config| config.log.lanes_per_shard = 1);
    cluster.pass(wait);
    let partition = cluster.create_topic("t", 1, None, wait).places[0].partition;
    let client = cluster.world(0).client(0);
    let batch = stamped(&[10, 30, 20], b"x");
    cluster.world(0).send(client, &produce(partition, Durability::QuorumDurable, 1, &batch));
    cluster.pass(wait);
    cluster.isolate(0);
    cluster.pass(wait);
    let replies =
        [1, 2].map(|broker| cluster.call(broker, &request(partition, Timestamp(11)), wait));
    let of_leader = replies.iter().find(|frame| answer_in(frame).error.is_none()).unwrap();
    assert_eq!(found_in(of_leader), Some((1, 30)));
}
