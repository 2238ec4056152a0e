//! Tests eviction, and reading evicted records (I27, I29).

use std::cell::Cell;
use std::rc::Rc;

use corelog_base::io::bucket::BucketRequest;
use corelog_base::io::time::Nanos;
use corelog_kafka::KafkaError;
use corelog_kafka::message::FetchRequest;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    Fetch, FetchReply, OffsetSearch, OffsetsQuery, TopicCreateReply, TopicSettings,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::bucket::unavailable;
use corelog_sim::scene::{batch, kafka_fetch, produce, topic_create};

use super::scene::{EVICTION, FAILOVER, MOMENT, SEGMENT_FILLERS, Scene, attachment};
use crate::shard::data::{fetch_of, records};
use crate::shard::fetch_sessions::{Consumer, contents};
use crate::shard::transactions::reader::{FILLER_BYTES, fetch_committed};

/// Number of packs that fill a catalog.
const CATALOG_PACKS: usize = 64;

/// A scene whose second partition has the record "the first record" only in the bucket.
pub fn evicted() -> (Scene, PartitionId) {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.produce(partition, "the first record");
    scene.evict(partition);
    (scene, partition)
}

fn hold_requests(scene: &mut Scene, broker: usize) {
    scene.cluster.world(broker).held_bucket_requests = Some(Vec::new());
}

fn release_requests(scene: &mut Scene, broker: usize) {
    let world = scene.cluster.world(broker);
    for (shard, pending) in world.held_bucket_requests.take().unwrap() {
        world.complete_bucket_request(shard, &pending);
    }
    scene.cluster.run();
}

/// In KAFKA-15351, the local start offset became the log start offset.
#[test]
fn evicted_record_leaves_all_disks_and_every_replica_serves_it_after_a_restart() {
    let (mut scene, partition) = evicted();
    assert!(!scene.is_in_a_segment("the first record"));

    scene.restart_all();
    assert_eq!(scene.query(OffsetsQuery::bounds(partition)).log_start.0, 0);
    scene.assert_settled(partition, &["the first record"]);
    assert_eq!(scene.read_at(0, partition).filler_count, 2 * SEGMENT_FILLERS);
}

#[test]
fn broker_with_an_empty_disk_serves_evicted_records_that_it_has_never_had() {
    let (mut scene, partition) = evicted();
    scene.fail_over(2);
    scene.cluster.restart_wiped(2);
    scene.pass(Nanos::from_secs(60));
    scene.assert_settled(partition, &["the first record"]);
}

#[test]
fn topic_without_remote_storage_stays_on_the_disks_and_is_restored_too() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.configure("remote.storage.enable", "false");
    scene.produce(partition, "the first record");
    scene.evict(partition);
    scene.checkpoint();
    assert_eq!(scene.drill().values(partition), ["the first record"]);

    scene.set_bucket_down(true);
    scene.assert_settled(partition, &["the first record"]);
}

#[test]
fn absent_bucket_delays_no_acknowledgment_and_no_election_and_nothing_is_evicted() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.set_bucket_down(true);
    scene.produce(partition, "the first record");
    scene.evict(partition);
    scene.fail_over(1);
    scene.restart(1);
    scene.evict(partition);
    scene.assert_settled(partition, &["the first record"]);

    scene.set_bucket_down(false);
    scene.pass(Nanos(2 * EVICTION.0));
    assert!(!scene.is_in_a_segment("the first record"));
    scene.assert_settled(partition, &["the first record"]);
}

#[test]
fn slow_upload_of_a_backlog_keeps_its_first_pack_although_all_later_ones_fail() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.set_bucket_down(true);
    scene.produce(partition, "the first record");
    (0..3).for_each(|_| scene.evict(partition));

    hold_requests(&mut scene, 1);
    scene.pass(Nanos::from_secs(30));
    let bucket = scene.bucket();
    scene.set_bucket_fault(move |request| {
        let is_refused = request.name().ends_with(".pack") && !bucket.names(".pack").is_empty();
        is_refused.then(|| unavailable(request))
    });
    release_requests(&mut scene, 1);
    scene.pass(EVICTION);
    assert_eq!(scene.bucket().names(".catalog").len(), 1);
}

#[test]
pub fn leader_without_a_quorum_uploads_nothing() {
    let mut scene = Scene::with_bucket();
    scene.withhold_entries_of(1);

    let client = scene.cluster.world(1).client(0);
    let value = format!("uncommitted{}", "x".repeat(FILLER_BYTES));
    for number in 0..2 * SEGMENT_FILLERS as u64 {
        let request =
            produce(scene.partitions[1], Durability::LeaderDurable, number, &batch(&value, 1));
        scene.cluster.world(1).send(client, &request);
    }
    scene.pass(FAILOVER);
    assert_eq!(scene.objects_with("uncommitted"), []);
}

/// Redpanda 7819 and 3001 lost the aborted ranges of tiered data.
#[test]
fn abort_across_packs_catalogs_and_the_local_start_is_hidden_from_every_offset() {
    let mut scene = Scene::with_bucket();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    // Each restore point stores a pack.
    for _ in 0..CATALOG_PACKS + 2 {
        scene.write(&mut producer, partition, "aborted");
        scene.checkpoint();
    }
    scene.fill_segment(partition);
    scene.write(&mut producer, partition, "aborted");
    scene.abort(&mut producer);
    scene.write(&mut producer, partition, "committed");
    scene.commit(&mut producer);
    scene.evict(partition);
    scene.checkpoint();
    assert!(!scene.is_in_a_segment("aborted"));

    let last = (CATALOG_PACKS + 2 + SEGMENT_FILLERS + 2) as u64;
    for scene in &mut [scene.drill(), scene] {
        for offset in 0..=last {
            assert_eq!(
                scene.read_from(0, partition, offset).values,
                ["committed"],
                "from {offset}"
            );
        }
    }
}

/// In KAFKA-16780, read-committed fetches searched all remote indexes.
#[test]
fn both_isolation_levels_take_equal_requests() {
    let gets = [false, true].map(|read_committed| {
        let mut scene = Scene::with_bucket();
        let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
        scene.write(&mut producer, partition, "aborted");
        scene.abort(&mut producer);
        scene.evict(partition);

        let gets = Rc::new(Cell::new(0));
        let counted = Rc::clone(&gets);
        scene.set_bucket_fault(move |request| {
            counted.set(counted.get() + usize::from(matches!(request, BucketRequest::Get { .. })));
            None
        });
        scene
            .call(partition, &Fetch { read_committed, ..fetch_committed(partition, 0, 0) })
            .unwrap();
        gets.get()
    });
    assert!(gets[0] > 0);
    assert_eq!(gets[0], gets[1]);
}

#[test]
fn bytes_from_the_bucket_count_as_more_work_than_their_sending() {
    let (mut scene, partition) = evicted();
    let fetch = fetch_of(&[(partition, 0)], 500, 1);
    let work = |scene: &mut Scene| -> u64 {
        scene.cluster.world(1).nodes.iter().map(|node| node.shard.work().total()).sum()
    };

    let work_before = work(&mut scene);
    let reply = scene.cluster.call(1, &fetch, MOMENT);
    let bytes = u64::from(records(&reply)[0].0.bytes);
    assert!(bytes > 0);
    assert!(work(&mut scene) - work_before > bytes);
}

/// In KAFKA-14915, a fetch served only one remote partition.
#[test]
fn live_partition_is_served_while_the_bucket_is_slow_and_the_next_fetch_gets_fifty_cold_ones() {
    let mut scene = Scene::with_bucket();
    let places = TopicCreateReply::decode(&scene.administer(&topic_create("wide", 150)))
        .unwrap()
        .topic
        .places;
    let live = scene.partitions[1];
    let cold: Vec<_> =
        places.iter().map(|place| place.partition).filter(|id| scene.leader(*id) == 1).collect();
    cold.iter().for_each(|partition| scene.produce(*partition, "cold"));
    scene.evict(live);
    scene.produce(live, "live");

    let mut wanted: Vec<_> = cold.iter().map(|partition| (*partition, 0)).collect();
    wanted.push((live, 2 * SEGMENT_FILLERS as u64));
    // Both fetches share a connection, since loads are canceled when their client disconnects.
    let client = scene.cluster.world(1).client(0);
    let served = |scene: &mut Scene| {
        let reply = scene.cluster.world(1).call(client, 2, &fetch_of(&wanted, 500, 1));
        records(&reply).iter().filter(|(_, records)| !records.is_empty()).count()
    };

    hold_requests(&mut scene, 1);
    assert_eq!(served(&mut scene), 1);
    release_requests(&mut scene, 1);
    assert_eq!((cold.len(), served(&mut scene)), (50, 51));
}

/// In RocketMQ 4465 and BookKeeper 566 cold reads hurt the writers.
#[test]
fn thousand_waiting_readers_stay_within_the_budget_while_a_group_fails_over() {
    let (mut scene, partition) = evicted();
    let mut producer = scene.producer();
    let group = scene.group_at(0);
    scene.stage(&mut producer, &group, partition, 1).unwrap();
    scene.commit(&mut producer);

    hold_requests(&mut scene, 1);
    let readers: Vec<_> = (0..1_000)
        .map(|number| scene.ask(1, &fetch_of(&[(partition, number % 30)], 15_000, 1)))
        .collect();
    scene.fail_over(0);
    assert_eq!(scene.leader(group.home), 1, "the readers' broker replays the group");
    assert_eq!(scene.committed_offset(&group, partition), Some(1));
    scene.produce(partition, "live");
    release_requests(&mut scene, 1);

    let mut served = 0;
    for reader in readers {
        let shard = scene.cluster.shard(1);
        assert!(shard.held_bytes() < shard.config().memory_bytes);
        // These clients read no replies in the meantime, so most have to retry.
        match scene
            .wait(reader)
            .map(|reply| FetchReply::decode(&reply.control).unwrap().partitions.remove(0))
        {
            Ok(fetched) if fetched.bytes > 0 => served += 1,
            Ok(fetched) => assert!(matches!(fetched.error, None | Some(ErrorCode::Overloaded))),
            Err(code) => assert_eq!(code, ErrorCode::Overloaded),
        }
    }
    assert!(served > 0);
    assert_eq!(scene.values(partition), ["the first record", "live"]);
}

/// Pulsar 21737 had a race between a read and the eviction.
#[test]
fn reader_goes_on_when_its_next_offsets_are_evicted() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    let mut next = 0;
    for _ in 0..4 {
        scene.fill_segment(partition);
        for _ in 0..SEGMENT_FILLERS / 2 {
            let mut fetch = fetch_of(&[(partition, next)], 1_000, 1);
            fetch.partitions[0].bytes_max = 1;
            let reply = scene.call(partition, &fetch).unwrap();
            assert_eq!(records(&reply)[0].1[0].0, next);
            next += 1;
            scene.pass(MOMENT);
        }
    }
    assert!(scene.cluster.shard(1).lane_counters().any(|(_, log)| log.reads_bucket > 0));
}

/// Pulsar 17516 skipped the records of a missing object.
#[test]
fn missing_pack_stops_readers_and_queues_until_it_is_back() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.create_queue(partition);
    scene.produce(partition, "the first job");
    scene.evict(partition);
    scene.restart_all();

    let pack = scene.objects_with("the first job").remove(0);
    let content = scene.bucket().content(&pack);
    scene.bucket().tamper(&pack, None);
    let reply = scene.call(partition, &fetch_of(&[(partition, 0)], 0, 1)).unwrap();
    assert_eq!(records(&reply)[0].0.error, Some(ErrorCode::StorageUnavailable));
    scene.lease(partition);
    assert_eq!(scene.jobs_after(FAILOVER, partition), [""; 0]);

    scene.bucket().tamper(&pack, content);
    assert_eq!(scene.jobs_after(FAILOVER, partition)[0], "the first job");
}

#[test]
fn lookups_by_time_and_lag_give_the_same_answers_after_the_eviction() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    let mut searches =
        vec![OffsetSearch::HighestTimestamp, OffsetSearch::Timestamp(0), OffsetSearch::Backlog];
    scene.configure("local.retention.ms", "3600000");
    for _ in 0..3 {
        searches.push(OffsetSearch::AppendTime(scene.wall().0));
        scene.fill_segment(partition);
        scene.pass(FAILOVER);
    }

    let answers = |scene: &mut Scene| -> Vec<_> {
        let queries = searches.iter().map(|search| OffsetsQuery {
            search: Some(*search),
            ..OffsetsQuery::bounds(partition)
        });
        queries
            .map(|query| scene.query(query))
            .map(|answer| (answer.error, answer.offset_at))
            .collect()
    };
    let before = answers(&mut scene);
    scene.configure("local.retention.ms", "0");
    scene.pass(EVICTION);
    assert_eq!(answers(&mut scene), before);
    assert!(scene.cluster.shard(1).lane_counters().any(|(_, log)| log.reads_bucket > 0));
}

/// In KAFKA-20732 and KAFKA-17062, double-counted bytes caused records to be deleted.
#[test]
fn retention_by_size_keeps_its_bytes_through_failed_uploads_and_a_new_leader() {
    const KEPT_FILLERS: usize = 3 * SEGMENT_FILLERS;
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.configure("retention.bytes", &(KEPT_FILLERS * FILLER_BYTES).to_string());
    scene.configure("local.retention.bytes", &(SEGMENT_FILLERS * FILLER_BYTES).to_string());
    scene.configure("local.retention.ms", "3600000");

    scene.evict(partition);
    scene.set_bucket_down(true);
    scene.evict(partition);
    scene.fail_over(1);
    scene.set_bucket_down(false);
    scene.evict(partition);
    scene.pass(Nanos::from_secs(130));

    let bounds = scene.query(OffsetsQuery::bounds(partition));
    let kept = scene.read_from(scene.leader(partition), partition, bounds.log_start.0).filler_count;
    assert!((KEPT_FILLERS - 3..KEPT_FILLERS + 2 * SEGMENT_FILLERS).contains(&kept), "{kept}");
}

#[test]
fn retention_by_age_removes_evicted_records_and_then_their_objects() {
    let (mut scene, partition) = evicted();
    scene.configure("retention.ms", "200000");
    scene.pass(Nanos::from_secs(100));
    assert_eq!(scene.values(partition), ["the first record"]);

    scene.pass(Nanos::from_secs(300));
    let bounds = scene.query(OffsetsQuery::bounds(partition));
    assert_eq!(bounds.log_start, bounds.committed_end);
    // The first restore point after the expiry still has the record.
    scene.checkpoint();
    scene.pass(Nanos::from_secs(300));
    scene.checkpoint();
    scene.verify();
    assert_eq!(scene.objects_with("the first record"), []);
}

#[test]
fn read_that_begins_inside_an_evicted_aborted_batch_drops_it() {
    let mut scene = Scene::with_bucket();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.produce_batch(partition, &producer.batch(partition, &["a", "b", "c"])).unwrap();
    scene.abort(&mut producer);
    scene.evict(partition);
    assert_eq!(scene.read_from(1, partition, 1).values, [""; 0]);
}

#[test]
fn slow_consumer_with_a_live_partition_still_gets_its_evicted_one() {
    let (mut scene, cold) = evicted();
    let live = scene.create(&topic_create("live", 3))[1];
    scene.produce(live, "live");

    let has_cold_records = |scene: &mut Scene| {
        let reply = scene.call(live, &fetch_of(&[(cold, 0), (live, 0)], 500, 1)).unwrap();
        scene.pass(Nanos::from_secs(60));
        !records(&reply)[0].1.is_empty()
    };
    assert_eq!([has_cold_records(&mut scene), has_cold_records(&mut scene)], [false, true]);
}

/// The partition's Kafka index within its topic.
fn index_of(scene: &Scene, partition: PartitionId) -> i32 {
    let topic = scene.cluster.shard(1).view().state().topic_of(partition).unwrap();
    topic.partitions().position(|(id, _)| id == partition).unwrap() as i32
}

#[test]
fn silent_bucket_delays_no_live_record_of_a_session_and_the_load_wakes_it() {
    let (mut scene, cold) = evicted();
    let live = scene.create(&topic_create("orders", 3))[1];
    let [cold_index, live_index] = [cold, live].map(|partition| index_of(&scene, partition));
    let mut full = kafka_fetch("t", cold_index, 0);
    full.topics.extend(kafka_fetch("orders", live_index, 0).topics);

    hold_requests(&mut scene, 1);
    let client = scene.cluster.world(1).connect_kafka(0);
    let mut consumer = Consumer::open(scene.cluster.world(1), client, full);
    for offset in 0..3 {
        consumer.ask(scene.cluster.world(1), &[(live_index, offset)]);
        scene.pass(MOMENT);
        assert!(consumer.take(scene.cluster.world(1)).is_none());
        scene.produce(live, "live");
        assert_eq!(
            contents(&consumer.take(scene.cluster.world(1)).unwrap()),
            [(live_index, Ok(1))]
        );
    }

    consumer.ask(scene.cluster.world(1), &[(live_index, 3)]);
    release_requests(&mut scene, 1);
    let response = consumer.take(scene.cluster.world(1)).unwrap();
    assert!(matches!(contents(&response)[..], [(index, Ok(1..))] if index == cold_index));
}

#[test]
fn kafka_go_gets_an_error_that_it_retries_while_the_bucket_is_down() {
    let (mut scene, cold) = evicted();
    let index = index_of(&scene, cold);
    let mut request = kafka_fetch("t", index, 0);
    request.min_bytes = 1;
    request.max_wait_ms = 500;

    scene.set_bucket_down(true);
    let world = scene.cluster.world(1);
    let client = world.connect_kafka(0);
    for (version, error) in
        [(10, KafkaError::NOT_LEADER_OR_FOLLOWER), (12, KafkaError::KAFKA_STORAGE_ERROR)]
    {
        assert_eq!(contents(&world.kafka_call(client, version, &request)), [(index, Err(error))]);
    }
}

#[test]
fn kafkajs_gets_live_records_without_an_error_while_the_bucket_is_down() {
    let (mut scene, cold) = evicted();
    let live = scene.create(&topic_create("live", 3))[1];
    scene.produce(live, "live");
    let cold_index = index_of(&scene, cold);
    let topic = scene.cluster.shard(1).view().topic("live").unwrap();
    let live_index = (0..3).find(|index| topic.partition(*index) == Some(live)).unwrap() as i32;
    let mut request = kafka_fetch("t", cold_index, 0);
    (request.min_bytes, request.max_wait_ms) = (1, 500);

    // A response that contains only the failure is delayed, since the client would retry immediately.
    scene.set_bucket_down(true);
    let client = scene.cluster.world(1).connect_kafka(0);
    scene.cluster.world(1).kafka_ask(client, 11, 1, &request);
    assert!(scene.cluster.world(1).kafka_take::<FetchRequest>(client, 11).is_none());
    scene.pass(Nanos::from_millis(100));
    let world = scene.cluster.world(1);
    let (_, response) = world.kafka_take::<FetchRequest>(client, 11).unwrap();
    assert_eq!(contents(&response), [(cold_index, Ok(0))]);

    request.topics.extend(kafka_fetch("live", live_index, 0).topics);
    let response = world.kafka_call(client, 11, &request);
    assert_eq!(contents(&response), [(cold_index, Ok(0)), (live_index, Ok(1))]);
}

#[test]
fn reader_of_one_partition_after_another_gets_the_memory_of_finished_ones_within_a_fetch() {
    let mut scene = Scene::with(TopicSettings::unlimited(3), |shard| shard.memory_bytes = 8 << 20);
    scene.attach(&attachment()).unwrap();

    let read_bytes_max = scene.cluster.shard(1).config().memory_bytes / 8;
    let count = read_bytes_max / (4 * FILLER_BYTES) + 4;
    let create = |number| scene.create(&topic_create(&format!("t{number}"), 3))[1];
    let partitions: Vec<_> = (0..count).map(create).collect();
    for partition in &partitions {
        (0..4).for_each(|_| scene.produce(*partition, &"x".repeat(FILLER_BYTES)));
    }
    scene.evict(scene.partitions[1]);

    for partition in partitions {
        let reply = scene.call(partition, &fetch_of(&[(partition, 0)], 300, 1)).unwrap();
        assert_eq!(records(&reply)[0].1.len(), 4);
    }
    let counters = scene.cluster.shard(1).lane_counters();
    assert!(counters.map(|(_, log)| log.reads_bucket).sum::<u64>() >= count as u64);
}

#[test]
fn slow_consumer_gets_its_evicted_partition_although_other_readers_need_all_memory() {
    let mut scene = Scene::with(TopicSettings::unlimited(3), |shard| shard.memory_bytes = 8 << 20);
    scene.attach(&attachment()).unwrap();

    let count = scene.cluster.shard(1).config().memory_bytes / 8 / (4 * FILLER_BYTES) + 4;
    let create = |number| scene.create(&topic_create(&format!("t{number}"), 3))[1];
    let others: Vec<_> = (0..count).map(create).collect();
    for partition in &others {
        (0..4).for_each(|_| scene.produce(*partition, &"x".repeat(FILLER_BYTES)));
    }
    let cold = scene.partitions[1];
    scene.evict(cold);
    let live = scene.create(&topic_create("live", 3))[1];
    scene.produce(live, "live");

    let mut has_cold_records = || {
        let reply = scene.call(live, &fetch_of(&[(cold, 0), (live, 0)], 500, 1)).unwrap();
        scene.pass(Nanos::from_secs(2));
        for &other in &others {
            scene.call(other, &fetch_of(&[(other, 0)], 300, 1)).unwrap();
        }
        !records(&reply)[0].1.is_empty()
    };
    assert_eq!([(); 3].map(|()| has_cold_records()), [false, false, true]);
}
