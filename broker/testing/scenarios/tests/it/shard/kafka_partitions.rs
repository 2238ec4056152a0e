//! Kafka's requests about the offsets and files of partitions: ListOffsets, OffsetForLeaderEpoch, DeleteRecords and
//! DescribeLogDirs.

use corelog_base::io::time::Nanos;
use corelog_controller::nodes::{KafkaEndpoint, NodeLayout};
use corelog_kafka::message::*;
use corelog_protocol::Durability;
use corelog_protocol::message::CleanupPolicy;
use corelog_sim::cluster::Cluster;
use corelog_sim::scene::{Client, World, batch, kafka_produce, produce, topic_create};

use super::timestamps::stamped;

pub(super) fn ask<R: Api>(world: &mut World, shard: usize, request: &R, version: i16) -> Client {
    let client = world.connect_kafka(shard);
    world.send(client, &encode_request(request, version, 7, "test"));
    client
}

pub(super) fn response<R: Api>(world: &mut World, client: Client, version: i16) -> R::Response {
    let bytes = world.take_bytes(client);
    world.hang_up(client);
    decode_response::<R>(bytes.get(4..).expect("a response"), version).unwrap().1
}

fn call<R: Api>(world: &mut World, request: &R, version: i16) -> R::Response {
    let client = ask(world, 0, request, version);
    response::<R>(world, client, version)
}

/// A request for these partitions and timestamps.
fn list_request(
    topic: &str,
    current_leader_epoch: i32,
    asked: &[(i32, i64)],
) -> ListOffsetsRequest {
    let partition = |&(partition_index, timestamp): &(i32, i64)| ListOffsetsRequestPartition {
        partition_index,
        current_leader_epoch,
        timestamp,
    };
    let topic = ListOffsetsRequestTopic {
        name: topic.into(),
        partitions: asked.iter().map(partition).collect(),
    };
    ListOffsetsRequest { topics: vec![topic], ..Default::default() }
}

/// Error, offset and timestamp of each partition.
fn listed(response: &ListOffsetsResponse) -> Vec<(i16, i64, i64)> {
    let partitions = response.topics[0].partitions.iter();
    partitions.map(|found| (found.error_code.0, found.offset, found.timestamp)).collect()
}

fn delete_request(
    topic: &str,
    asked: impl IntoIterator<Item = (i32, i64)>,
) -> DeleteRecordsRequest {
    let partition =
        |(partition_index, offset)| DeleteRecordsRequestPartition { partition_index, offset };
    let topic = DeleteRecordsRequestTopic {
        name: topic.into(),
        partitions: asked.into_iter().map(partition).collect(),
    };
    DeleteRecordsRequest { topics: vec![topic], timeout_ms: 5_000 }
}

/// Error and log start offset of each partition.
fn deleted(response: &DeleteRecordsResponse) -> Vec<(i16, i64)> {
    let partitions = response.topics[0].partitions.iter();
    partitions.map(|result| (result.error_code.0, result.low_watermark)).collect()
}

fn epoch_request(
    topic: &str,
    current_leader_epoch: i32,
    leader_epoch: i32,
) -> OffsetForLeaderEpochRequest {
    let partition = OffsetForLeaderEpochRequestOffsetForLeaderPartition {
        partition: 0,
        current_leader_epoch,
        leader_epoch,
    };
    let topic = OffsetForLeaderEpochRequestOffsetForLeaderTopic {
        topic: topic.into(),
        partitions: vec![partition],
    };
    OffsetForLeaderEpochRequest { topics: vec![topic], ..Default::default() }
}

/// Error, epoch and end offset.
fn epoch_end(response: &OffsetForLeaderEpochResponse) -> (i16, i32, i64) {
    let end = &response.topics[0].partitions[0];
    (end.error_code.0, end.leader_epoch, end.end_offset)
}

#[test]
fn list_offsets_knows_each_special_timestamp_from_its_version_on() {
    let mut world = World::new(2);
    let (client, partitions) = world.orders(2);
    world.commit(client, partitions[1], &stamped(&[90, 10, 50, 30], b"x"));
    call(&mut world, &delete_request("orders", [(1, 1)]), 2);
    for (timestamp, first_version, expected) in [
        (11, 1, (0, 2, 50)),
        (51, 1, (0, -1, -1)),
        (-1, 1, (0, 4, -1)),
        (-2, 1, (0, 1, -1)),
        (-3, 7, (0, 2, 50)),
        (-4, 8, (0, 1, -1)),
        (-5, 9, (0, -1, -1)),
        (-6, 11, (0, -1, -1)),
        (-7, i16::MAX, (0, 0, 0)),
    ] {
        for version in ListOffsetsRequest::VERSIONS {
            let found =
                listed(&call(&mut world, &list_request("orders", 5, &[(1, timestamp)]), version));
            let expected = if version >= first_version { expected } else { (35, -1, -1) };
            assert_eq!(found, [expected], "{timestamp} in version {version}");
        }
    }
}

#[test]
fn list_offsets_refuses_only_the_repeated_and_the_unknown_partitions() {
    let mut world = World::new(2);
    world.orders(1_500);
    let asked = [(0, -1), (1, -1), (0, -2), (1_500, -1), (-1, -1)];
    let found = listed(&call(&mut world, &list_request("orders", -1, &asked), 7));
    assert_eq!(found, [(42, -1, -1), (0, 0, -1), (42, -1, -1), (3, -1, -1), (3, -1, -1)]);
    assert_eq!(listed(&call(&mut world, &list_request("other", -1, &[(0, -1)]), 7)), [(3, -1, -1)]);
    let all: Vec<_> = (0..1_500).map(|partition| (partition, -2)).collect();
    assert_eq!(
        listed(&call(&mut world, &list_request("orders", -1, &all), 7)),
        [(0, 0, -1); 1_500]
    );
}

#[test]
fn epoch_ends_behind_the_records_that_the_leader_has_not_flushed() {
    let mut world = World::new(1);
    let (client, partitions) = world.orders(1);
    world.commit(client, partitions[0], &batch("x", 2));
    world.is_disk_held = true;
    world.send(client, &produce(partitions[0], Durability::QuorumDurable, 1, &batch("x", 3)));
    for version in OffsetForLeaderEpochRequest::VERSIONS {
        assert_eq!(
            epoch_end(&call(&mut world, &epoch_request("orders", -1, 1), version)),
            (0, 1, 5)
        );
        assert_eq!(
            epoch_end(&call(&mut world, &epoch_request("orders", -1, -1), version)),
            (0, -1, -1)
        );
    }
}

fn call_in<R: Api>(cluster: &mut Cluster, broker: usize, request: &R, wait: Nanos) -> R::Response {
    let version = *R::VERSIONS.end();
    let client = ask(cluster.world(broker), 0, request, version);
    cluster.run();
    cluster.pass(wait);
    response::<R>(cluster.world(broker), client, version)
}

#[test]
fn only_the_current_leader_answers_whatever_epoch_the_client_knows() {
    let (wait, moment) = (Nanos::from_secs(3), Nanos::from_millis(100));
    let mut cluster = Cluster::with(&[1, 1, 1], |config| config.log.lanes_per_shard = 1);
    cluster.pass(wait);
    cluster.create_topic("t", 1, None, wait);
    let latest = |epoch| list_request("t", epoch, &[(0, -1)]);
    let epoch = call_in(&mut cluster, 0, &latest(-1), moment).topics[0].partitions[0].leader_epoch;
    assert!(epoch > 0);
    for (broker, of_client, error) in
        [(0, epoch, 0), (0, epoch - 1, 0), (0, epoch + 1, 0), (1, epoch, 6)]
    {
        assert_eq!(listed(&call_in(&mut cluster, broker, &latest(of_client), moment))[0].0, error);
        let request = epoch_request("t", of_client, epoch - 1);
        let expected = if error == 0 { (0, epoch - 1, 0) } else { (error, -1, -1) };
        assert_eq!(epoch_end(&call_in(&mut cluster, broker, &request, moment)), expected);
    }

    // A consumer got this epoch from a cluster that this one has replaced. Responding "unknown" would make it seek to
    // the end.
    let request = epoch_request("t", epoch, epoch + 3);
    assert_eq!(epoch_end(&call_in(&mut cluster, 0, &request, moment)), (0, epoch + 3, 0));

    // A broker that is cut off knows neither where a partition ends, nor that a topic is missing.
    cluster.isolate(0);
    assert_eq!(listed(&call_in(&mut cluster, 0, &latest(epoch), wait))[0].0, 6);
    let request = list_request("other", -1, &[(0, -1)]);
    assert_eq!(listed(&call_in(&mut cluster, 0, &request, wait))[0].0, 6);
}

#[test]
fn former_leader_names_its_successor_before_its_disk_has_stored_the_metadata() {
    let wait = Nanos::from_secs(3);
    let mut cluster = Cluster::with(&[1, 1, 1], |config| config.log.lanes_per_shard = 1);
    cluster.pass(wait);
    let lane = cluster.create_topic("t", 1, None, wait).places[0].lane;
    let request = kafka_produce("t", 0, &batch("x", 1));
    let produce_to_first = |cluster: &mut Cluster| {
        let client = ask(cluster.world(0), 0, &request, 12);
        cluster.pass(wait);
        let mut response = response::<ProduceRequest>(cluster.world(0), client, 12);
        response.responses.remove(0).partition_responses.remove(0)
    };

    // The followers commit this batch. The leader steps down later, because its disk completes nothing.
    cluster.world(0).is_disk_held = true;
    assert_eq!(produce_to_first(&mut cluster).error_code.0, 0);
    cluster.pass(wait);
    let named = produce_to_first(&mut cluster).current_leader;

    let current = cluster.shard(1).view();
    assert_eq!(named.leader_id, current.leader_node(lane).unwrap().id);
    let assignment = current.state().topic("t").unwrap().assignments[0];
    assert_eq!(named.leader_epoch, current.kafka_leader_epoch(assignment));
    assert!(cluster.shard(0).view().kafka_leader_epoch(assignment) < named.leader_epoch);
}

#[test]
fn delete_records_checks_each_offset_and_the_cleanup_policy() {
    let mut world = World::new(2);
    let (client, partitions) = world.orders(5);
    partitions.iter().for_each(|partition| _ = world.commit(client, *partition, &batch("x", 3)));
    let request = delete_request("orders", [(0, 2), (1, -1), (2, 4), (3, -2), (4, 0), (5, 0)]);
    for version in DeleteRecordsRequest::VERSIONS {
        let results = deleted(&call(&mut world, &request, version));
        assert_eq!(results, [(0, 2), (0, 3), (1, -1), (1, -1), (0, 0), (3, -1)]);
    }
    assert_eq!(deleted(&call(&mut world, &delete_request("orders", [(0, 1)]), 2)), [(0, 2)]);

    let mut settings = topic_create("t", 1).settings;
    settings.cleanup.policy = CleanupPolicy::Compact;
    world.create_topic_with(client, "t", settings);
    assert_eq!(deleted(&call(&mut world, &delete_request("t", [(0, 0)]), 2)), [(44, -1)]);
}

#[test]
fn records_of_many_partitions_are_deleted_by_one_request_once_that_is_durable() {
    let mut world = World::new(1);
    let (client, partitions) = world.orders(200);
    partitions.iter().for_each(|partition| _ = world.commit(client, *partition, &batch("x", 2)));
    let all_before =
        |offset| delete_request("orders", (0..200).map(|partition| (partition, offset)));
    let client = ask(&mut world, 0, &all_before(1), 2);
    // Deletions do not wait for the next retention check.
    world.pass(Nanos::from_millis(200));
    assert_eq!(deleted(&response::<DeleteRecordsRequest>(&mut world, client, 2)), [(0, 1); 200]);

    world.is_disk_held = true;
    let client = ask(&mut world, 0, &all_before(2), 2);
    world.pass(Nanos::from_secs(6));
    assert_eq!(deleted(&response::<DeleteRecordsRequest>(&mut world, client, 2)), [(7, -1); 200]);
}

/// Index and size of each "orders" partition that this shard's node reports.
fn replica_sizes(world: &mut World, shard: usize, partitions: Option<Vec<i32>>) -> Vec<(i32, i64)> {
    let topic = |partitions| {
        vec![DescribeLogDirsRequestDescribableLogDirTopic { topic: "orders".into(), partitions }]
    };
    let client = ask(world, shard, &DescribeLogDirsRequest { topics: partitions.map(topic) }, 4);
    let results = response::<DescribeLogDirsRequest>(world, client, 4).results;
    assert_eq!(results.len(), 2);
    assert!(results.iter().all(|result| result.error_code.0 == 0 && result.topics.len() <= 1));
    let partitions =
        results.iter().flat_map(|result| &result.topics).flat_map(|topic| &topic.partitions);
    let mut sizes: Vec<_> =
        partitions.map(|found| (found.partition_index, found.partition_size)).collect();
    sizes.sort_unstable();
    sizes
}

#[test]
fn nodes_of_a_broker_together_report_each_replica_once() {
    for layout in [NodeLayout::Brokers, NodeLayout::Shards] {
        let mut world = World::with(2, move |config| {
            config.directories = 2;
            config.kafka_endpoint = Some(KafkaEndpoint { host: "host".into(), port: 9092, layout });
        });
        let (client, partitions) = world.orders(2_500);
        world.commit(client, partitions[1], &batch(&"x".repeat(10_000), 1));
        let mut of_all_nodes = |wanted: Option<Vec<i32>>| {
            let shards = 0..usize::from(layout.node_count(2));
            let mut sizes: Vec<_> =
                shards.flat_map(|shard| replica_sizes(&mut world, shard, wanted.clone())).collect();
            sizes.sort_unstable();
            sizes
        };
        let all = of_all_nodes(None);
        assert!(all.iter().map(|(partition, _)| *partition).eq(0..2_500));
        assert!((10_000..10_200).contains(&all[1].1), "{:?}", all[1]);
        assert_eq!(of_all_nodes(Some(vec![1, 1, 2, 2_500])), [all[1], (2, 0)]);
        assert_eq!(of_all_nodes(Some(Vec::new())), []);
    }
}
