//! Tests responses around a failover that the protocol allows, but that a real client cannot survive.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_base::io::time::Nanos;
use corelog_controller::nodes::{KafkaEndpoint, NodeLayout};
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, ApiVersionsRequest, ConsumerGroupHeartbeatRequest, FindCoordinatorRequest,
    JoinGroupRequest, JoinGroupRequestProtocol, LeaveGroupRequest, MetadataRequest,
    NamedPartitions, OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    OffsetFetchRequest,
};
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_shard::event::Event;
use corelog_sim::cluster::{Cluster, number};
use corelog_sim::scene::{batch, kafka_produce};

use super::world::Client;

const MOMENT: Nanos = Nanos::from_millis(100);
const SECONDS: Nanos = Nanos::from_secs(4);

const LIBRDKAFKA: &str = "librdkafka";
const JAVA: &str = "apache-kafka-java";
const UNKNOWN_WRAPPER: &str = "some-rdkafka";
const FRANZ_GO: &str = "kgo";

/// Three brokers with one lane each, the topic "t", and the group coordinators.
fn begun() -> Cluster {
    let mut cluster = Cluster::with(&[1; 3], |config| {
        config.log.lanes_per_shard = 1;
        let host = format!("host{}", config.broker).into();
        config.kafka_endpoint =
            Some(KafkaEndpoint { host, port: 9092, layout: NodeLayout::Brokers });
    });
    cluster.pass(SECONDS);
    cluster.create_topic("t", 3, None, MOMENT);
    call(&mut cluster, 0, JAVA, 2, &find_coordinator()).expect("a response");
    cluster
}

/// Stores seven records in a partition of "t". Only its leader accepts them.
fn fill(cluster: &mut Cluster, index: i32) {
    for broker in 0..3 {
        call(cluster, broker, JAVA, 9, &kafka_produce("t", index, &batch("x", 7)));
    }
}

fn connect(cluster: &mut Cluster, broker: usize, software: &str) -> Client {
    let greeting = ApiVersionsRequest {
        client_software_name: software.into(),
        client_software_version: "2.16.2".into(),
        ..Default::default()
    };
    let world = cluster.world(broker);
    let client = world.connect_kafka(0);
    world.kafka_call(client, 3, &greeting);
    client
}

/// Sends a request on a new connection that identifies as this client software. Returns `None` if no response arrives.
fn call<R: Api>(
    cluster: &mut Cluster,
    broker: usize,
    software: &str,
    version: i16,
    request: &R,
) -> Option<R::Response> {
    let client = connect(cluster, broker, software);
    cluster.world(broker).kafka_ask(client, version, 1, request);
    cluster.pass(SECONDS);
    cluster.world(broker).kafka_take::<R>(client, version).map(|(_, response)| response)
}

fn find_coordinator() -> FindCoordinatorRequest {
    FindCoordinatorRequest { key: "g".into(), ..Default::default() }
}

/// The index of the broker that coordinates the group "g".
fn coordinator(cluster: &mut Cluster) -> usize {
    let response = call(cluster, 0, JAVA, 2, &find_coordinator()).expect("a response");
    usize::try_from(response.node_id - 1).expect("a node")
}

fn all_topics() -> MetadataRequest {
    MetadataRequest { topics: None, ..Default::default() }
}

#[test]
fn librdkafka_sees_a_dead_broker_without_leaderships_for_a_quarter_of_an_hour() {
    let mut cluster = begun();
    cluster.kill(2);
    cluster.pass(SECONDS);
    let listed = |cluster: &mut Cluster, software| {
        let response = call(cluster, 0, software, 13, &all_topics()).expect("a response");
        for partition in &response.topics[0].partitions {
            assert!(partition.leader_id != 3 && !partition.isr_nodes.contains(&3), "{partition:?}");
        }
        response.brokers.iter().map(|node| node.node_id).collect::<Vec<_>>()
    };

    assert_eq!(listed(&mut cluster, LIBRDKAFKA), [1, 2, 3]);
    assert_eq!(listed(&mut cluster, JAVA), [1, 2]);

    cluster.pass(Nanos::from_secs(15 * 60));
    assert_eq!(listed(&mut cluster, LIBRDKAFKA), [1, 2]);
}

#[test]
fn only_clients_that_need_leader_epochs_get_them() {
    let mut cluster = begun();
    let mut epoch = |software| {
        let response = call(&mut cluster, 0, software, 13, &all_topics()).expect("a response");
        response.topics[0].partitions[0].leader_epoch
    };
    assert_eq!([LIBRDKAFKA, JAVA, FRANZ_GO, UNKNOWN_WRAPPER].map(&mut epoch), [-1, -1, 1, 1]);
}

#[test]
fn committed_leader_epoch_above_that_of_the_metadata_is_returned_as_unknown() {
    let mut cluster = begun();
    fill(&mut cluster, 0);
    let coordinator = coordinator(&mut cluster);
    let metadata = call(&mut cluster, 0, FRANZ_GO, 13, &all_topics()).expect("a response");
    let current = metadata.topics[0].partitions[0].leader_epoch;

    let mut commit_and_fetch = |software, committed_leader_epoch| {
        let partition = OffsetCommitRequestPartition {
            committed_offset: 7,
            committed_leader_epoch,
            ..Default::default()
        };
        let topic = OffsetCommitRequestTopic {
            name: "t".into(),
            partitions: vec![partition],
            ..Default::default()
        };
        let commit =
            OffsetCommitRequest { group_id: "g".into(), topics: vec![topic], ..Default::default() };
        call(&mut cluster, coordinator, software, 7, &commit).expect("a response");

        let fetch = OffsetFetchRequest { group_id: "g".into(), topics: None, ..Default::default() };
        let response = call(&mut cluster, coordinator, software, 7, &fetch).expect("a response");
        let answer = &response.topics[0].partitions[0];
        (answer.committed_offset, answer.committed_leader_epoch)
    };
    assert_eq!(commit_and_fetch(FRANZ_GO, current), (7, current));
    assert_eq!(commit_and_fetch(FRANZ_GO, current + 1), (7, -1));
    // Metadata responses give the Java client no epoch.
    assert_eq!(commit_and_fetch(JAVA, current + 1), (7, current + 1));
}

#[test]
fn follower_that_is_far_behind_is_not_in_sync_and_not_offline() {
    let mut cluster = begun();
    let lane = cluster.shard(0).view().topic("t").unwrap().assignments[0].lane;
    let leader = cluster.shard(0).view().lane(lane).unwrap().leader_id().unwrap();
    let behind = (0..3).map(number).find(|broker| *broker != leader).unwrap();

    // A health evaluation from before an election may list the current leader as out of sync.
    let out_of_sync: [(LaneId, BrokerId); 2] = [(lane, behind), (lane, leader)];
    cluster.world(0).tell(0, Event::SyncMeasured { out_of_sync: Arc::new(out_of_sync.into()) });

    let response = call(&mut cluster, 0, JAVA, 13, &all_topics()).expect("a response");
    let partitions = &response.topics[0].partitions;
    let sizes: Vec<_> = partitions.iter().map(|partition| partition.isr_nodes.len()).collect();
    assert_eq!(sizes, [2, 3, 3]);
    assert!(!partitions[0].isr_nodes.contains(&behind.0.cast_signed()));
    assert!(partitions[0].offline_replicas.is_empty());
}

#[test]
fn failed_offset_fetch_makes_each_client_ask_again() {
    let mut cluster = begun();
    let coordinator = coordinator(&mut cluster);
    let topic = NamedPartitions { name: "t".into(), partition_indexes: vec![0] };
    let request = OffsetFetchRequest {
        group_id: "g".into(),
        topics: Some(vec![topic]),
        require_stable: true,
        ..Default::default()
    };
    let errors = |cluster: &mut Cluster, broker, software| {
        let response = call(cluster, broker, software, 7, &request).expect("a response");
        (response.error_code, response.topics[0].partitions[0].error_code)
    };

    // The first broker cannot confirm that it is the coordinator, and the second is not the coordinator.
    cluster.isolate(coordinator);
    let moved = KafkaError::NOT_COORDINATOR;
    for broker in [coordinator, bystander(&mut cluster, coordinator)] {
        assert_eq!(errors(&mut cluster, broker, JAVA), (moved, moved));
        let unstable = KafkaError::UNSTABLE_OFFSET_COMMIT;
        assert_eq!(errors(&mut cluster, broker, LIBRDKAFKA), (moved, unstable));
    }
}

#[test]
fn librdkafkas_admin_client_gets_offsets_from_any_broker_and_never_the_error_that_crashes_it() {
    let mut cluster = begun();
    fill(&mut cluster, 1);
    let coordinator = coordinator(&mut cluster);
    let other = (coordinator + 1) % 3;
    let fetch = |cluster: &mut Cluster, broker, software, partitions: Option<Vec<i32>>| {
        let topic = |partition_indexes| NamedPartitions { name: "t".into(), partition_indexes };
        let topics = partitions.map(|partitions| vec![topic(partitions)]);
        let request = OffsetFetchRequest { group_id: "g".into(), topics, ..Default::default() };

        let client = connect(cluster, broker, software);
        cluster.world(broker).kafka_ask(client, 7, 1, &request);
        cluster.pass(Nanos::from_secs(30));
        let (_, response) =
            cluster.world(broker).kafka_take::<OffsetFetchRequest>(client, 7).unwrap();
        let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        (response.error_code, partitions.map(|answer| answer.committed_offset).collect::<Vec<_>>())
    };
    assert_eq!(fetch(&mut cluster, other, LIBRDKAFKA, None), (KafkaError::NONE, vec![]));

    let partition = OffsetCommitRequestPartition {
        partition_index: 1,
        committed_offset: 7,
        ..Default::default()
    };
    let topic = OffsetCommitRequestTopic {
        name: "t".into(),
        partitions: vec![partition],
        ..Default::default()
    };
    let commit =
        OffsetCommitRequest { group_id: "g".into(), topics: vec![topic], ..Default::default() };
    call(&mut cluster, coordinator, JAVA, 7, &commit).expect("a response");

    assert_eq!(fetch(&mut cluster, other, LIBRDKAFKA, None), (KafkaError::NONE, vec![7]));
    let listed = fetch(&mut cluster, other, LIBRDKAFKA, Some(vec![0, 1, 2]));
    assert_eq!(listed, (KafkaError::NONE, vec![-1, 7, -1]));
    assert_eq!(fetch(&mut cluster, other, JAVA, None).0, KafkaError::NOT_COORDINATOR);

    cluster.isolate(other);
    let (error, _) = fetch(&mut cluster, other, LIBRDKAFKA, None);
    assert_eq!(error, KafkaError::COORDINATOR_LOAD_IN_PROGRESS);
}

#[test]
fn client_that_follows_only_rising_epochs_finds_the_next_leader() {
    let mut cluster = begun();
    let lane = cluster.shard(0).view().topic("t").unwrap().assignments[0].lane;
    let dead = cluster.shard(0).view().lane(lane).unwrap().leader_id().unwrap().0 as usize - 1;
    let asked = (dead + 1) % 3;

    // The requests are spread over every phase of the failover.
    let clients: Vec<_> = (0..60).map(|_| connect(&mut cluster, asked, UNKNOWN_WRAPPER)).collect();
    cluster.kill(dead);
    for client in &clients {
        cluster.world(asked).kafka_ask(*client, 12, 1, &all_topics());
        cluster.pass(Nanos::from_millis(5));
    }
    cluster.pass(SECONDS);

    let mut leaders = BTreeMap::new();
    for client in clients {
        let Some((_, response)) = cluster.world(asked).kafka_take::<MetadataRequest>(client, 12)
        else {
            continue;
        };
        let partition = &response.topics[0].partitions[0];
        leaders.entry(partition.leader_epoch).or_insert(partition.leader_id);
    }
    assert!(leaders.len() > 1, "no request has met the election: {leaders:?}");
    let successor = cluster.shard(asked).view().lane(lane).unwrap().leader_id().unwrap();
    assert_eq!(leaders.pop_last().map(|(_, leader)| leader), Some(successor.0.cast_signed()));
}

/// The broker that is neither the isolated one nor its successor as the coordinator.
fn bystander(cluster: &mut Cluster, isolated: usize) -> usize {
    cluster.pass(SECONDS);
    let response = call(cluster, (isolated + 1) % 3, JAVA, 2, &find_coordinator()).unwrap();
    let successor = usize::try_from(response.node_id - 1).expect("a node");
    3 - isolated - successor
}

#[test]
fn find_coordinator_waits_for_the_end_of_an_election() {
    let mut cluster = begun();
    let dead = coordinator(&mut cluster);
    let (asked, request) = ((dead + 1) % 3, find_coordinator());

    // The requests are spread over every phase of the failover.
    cluster.kill(dead);
    let clients: Vec<_> = (0..100)
        .map(|_| {
            let client = cluster.world(asked).connect_kafka(0);
            cluster.world(asked).kafka_ask(client, 2, 1, &request);
            cluster.pass(Nanos::from_millis(10));
            client
        })
        .collect();

    cluster.pass(SECONDS);
    for client in clients {
        let (_, response) =
            cluster.world(asked).kafka_take::<FindCoordinatorRequest>(client, 2).unwrap();
        assert_eq!(response.error_code, KafkaError::NONE, "{response:?}");
    }
}

#[test]
fn librdkafka_loses_its_connection_while_no_coordinator_can_be_named() {
    let mut cluster = begun();
    cluster.isolate(0);
    let of_java = call(&mut cluster, 0, JAVA, 2, &find_coordinator()).expect("a response");
    assert_eq!(of_java.error_code, KafkaError::COORDINATOR_NOT_AVAILABLE);

    assert_eq!(call(&mut cluster, 0, LIBRDKAFKA, 2, &find_coordinator()), None);
    assert_eq!(cluster.counter(0, 0, "kafka_disconnects"), 1);
}

#[test]
fn librdkafka_keeps_its_last_connection_until_a_majority_has_returned() {
    let mut cluster = begun();
    cluster.kill(1);
    cluster.kill(2);
    cluster.pass(SECONDS);
    assert_eq!(call(&mut cluster, 0, JAVA, 13, &all_topics()), None);
    assert_eq!(cluster.counter(0, 0, "kafka_disconnects"), 1);

    let client = connect(&mut cluster, 0, LIBRDKAFKA);
    cluster.world(0).kafka_ask(client, 13, 1, &all_topics());
    cluster.pass(SECONDS);
    cluster.restart(1);
    cluster.pass(SECONDS);
    let (_, response) = cluster.world(0).kafka_take::<MetadataRequest>(client, 13).unwrap();
    assert_eq!(response.topics.len(), 1);
}

#[test]
fn leave_of_an_incremental_member_reaches_its_coordinator_through_another_broker() {
    let mut cluster = begun();
    let coordinator = coordinator(&mut cluster);
    let heartbeat = |member_epoch| ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: "member".into(),
        member_epoch,
        ..Default::default()
    };
    let join = ConsumerGroupHeartbeatRequest {
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec!["t".into()]),
        topic_partitions: Some(Vec::new()),
        ..heartbeat(0)
    };
    let joined = call(&mut cluster, coordinator, JAVA, 1, &join).expect("a response");
    assert_eq!(joined.error_code, KafkaError::NONE, "{joined:?}");

    let mut error = |broker, epoch| {
        call(&mut cluster, broker, JAVA, 1, &heartbeat(epoch)).expect("a response").error_code
    };
    let other = (coordinator + 1) % 3;
    assert_eq!(error(other, joined.member_epoch), KafkaError::NOT_COORDINATOR);
    assert_eq!(error(other, -1), KafkaError::NONE);
    assert_eq!(error(coordinator, joined.member_epoch), KafkaError::UNKNOWN_MEMBER_ID);
}

#[test]
fn leave_of_a_classic_member_reaches_its_coordinator_through_another_broker() {
    let mut cluster = begun();
    let coordinator = coordinator(&mut cluster);
    let join = JoinGroupRequest {
        group_id: "g".into(),
        session_timeout_ms: 60_000,
        rebalance_timeout_ms: 60_000,
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), ..Default::default() }],
        ..Default::default()
    };
    let joined = call(&mut cluster, coordinator, JAVA, 3, &join).expect("a response");
    assert_eq!(joined.error_code, KafkaError::NONE);

    let leave = LeaveGroupRequest {
        group_id: "g".into(),
        member_id: joined.member_id,
        ..Default::default()
    };
    let mut error = |broker| call(&mut cluster, broker, JAVA, 2, &leave).unwrap().error_code;
    assert_eq!(error((coordinator + 1) % 3), KafkaError::NONE);
    assert_eq!(error(coordinator), KafkaError::UNKNOWN_MEMBER_ID);
}
