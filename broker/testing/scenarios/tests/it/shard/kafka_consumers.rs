//! Kafka clients find their coordinator, store offsets there, and join KIP-848 groups.

use corelog_base::io::time::Nanos;
use corelog_base::planted::{self, Bug};
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponseDescribedGroup,
    ConsumerGroupHeartbeatRequest, DeleteGroupsRequest, FindCoordinatorRequest, MetadataRequest,
    NamedPartitions, OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, TopicIdPartitions,
    encode_request,
};
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::{
    GROUPS_TOPIC, GroupDescribe, GroupDescribeReply, GroupHeartbeat, GroupHeartbeatReply,
    GroupOffsets, GroupOffsetsReply, Subscription, TopicDescribe, group_home,
};
use corelog_sim::cluster::{Cluster, number};
use corelog_sim::scene::{batch, kafka_produce};

use super::world::{Client, World};

const MOMENT: Nanos = Nanos::from_millis(100);
const SECONDS: Nanos = Nanos::from_secs(3);
const NONE: KafkaError = KafkaError::NONE;

/// A broker with two shards, so that some requests are forwarded. It has the topic "t" with 100 records in each
/// partition, and the group coordinator partitions.
struct Scene {
    world: World,
    client: Client,
}

impl Scene {
    fn new(partitions: u32) -> Self {
        let mut world = World::new(2);
        let admin = world.client(0);
        for place in world.create_topic(admin, "t", partitions).places {
            world.commit(admin, place.partition, &batch("", 100));
        }
        let client = world.connect_kafka(1);
        let find = FindCoordinatorRequest { key: "g".into(), ..Default::default() };
        world.kafka_ask(client, 0, 1, &find);
        world.pass(Nanos::from_secs(1));
        let (_, found) = world.kafka_take::<FindCoordinatorRequest>(client, 0).expect("a response");
        assert_eq!(found.error_code, NONE, "the first request waits for the internal topic");
        Self { world, client }
    }

    fn call<R: Api>(&mut self, version: i16, request: &R) -> R::Response {
        self.world.kafka_call(self.client, version, request)
    }

    /// Returns the errors of all partitions.
    fn commit(&mut self, version: i16, request: &OffsetCommitRequest) -> Vec<KafkaError> {
        let topics = self.call(version, request).topics.into_iter();
        topics.flat_map(|topic| topic.partitions).map(|answer| answer.error_code).collect()
    }

    /// All offsets of the group "g" in the topic "t".
    fn offsets(&mut self) -> Vec<(i32, i64)> {
        let response = self.call(7, &all_offsets("g"));
        assert_eq!(response.error_code, NONE);
        let partitions = response.topics.into_iter().flat_map(|topic| topic.partitions);
        partitions.map(|answer| (answer.partition_index, answer.committed_offset)).collect()
    }

    fn describe(&mut self) -> ConsumerGroupDescribeResponseDescribedGroup {
        let request =
            ConsumerGroupDescribeRequest { group_ids: vec!["g".into()], ..Default::default() };
        self.call(1, &request).groups.remove(0)
    }

    /// Sends a heartbeat and updates it for the next call. Returns the number of partitions if the response has an
    /// assignment.
    fn beat(
        &mut self,
        version: i16,
        request: &mut ConsumerGroupHeartbeatRequest,
    ) -> Result<Option<usize>, KafkaError> {
        let response = self.call(version, request);
        if response.error_code != NONE {
            return Err(response.error_code);
        }
        let owned: Option<Vec<_>> = response.assignment.map(|assignment| {
            let topics = assignment.topic_partitions.into_iter();
            let owned = topics.map(|topic| TopicIdPartitions {
                topic_id: topic.topic_id,
                partitions: topic.partitions,
            });
            owned.collect()
        });
        let count = owned.as_ref().map(|all| all.iter().map(|topic| topic.partitions.len()).sum());
        *request = ConsumerGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: response.member_id.expect("a member id"),
            member_epoch: response.member_epoch,
            topic_partitions: owned,
            ..Default::default()
        };
        Ok(count)
    }
}

fn at(partition_index: i32, committed_offset: i64) -> OffsetCommitRequestPartition {
    OffsetCommitRequestPartition { partition_index, committed_offset, ..Default::default() }
}

fn commit(group: &str, partitions: Vec<OffsetCommitRequestPartition>) -> OffsetCommitRequest {
    let topic = OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() };
    OffsetCommitRequest { group_id: group.into(), topics: vec![topic], ..Default::default() }
}

fn all_offsets(group: &str) -> OffsetFetchRequest {
    OffsetFetchRequest { group_id: group.into(), topics: None, ..Default::default() }
}

fn join(member: &str) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: member.into(),
        rebalance_timeout_ms: 300_000,
        subscribed_topic_names: Some(vec!["t".into()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    }
}

#[test]
fn groups_and_transactional_ids_have_a_coordinator() {
    let mut scene = Scene::new(1);
    let node = scene.call(12, &MetadataRequest::default()).brokers.remove(0);
    let mut find = FindCoordinatorRequest {
        coordinator_keys: vec!["a".into(), "b".into()],
        ..Default::default()
    };
    let found = scene.call(6, &find).coordinators;
    let found: Vec<_> = found.iter().map(|one| (&*one.key, one.node_id, one.port)).collect();
    assert_eq!(found, [("a", node.node_id, node.port), ("b", node.node_id, node.port)]);
    find.key_type = 1;
    // The first request waits until the internal topic is created.
    scene.world.kafka_ask(scene.client, 6, 1, &find);
    scene.world.pass(Nanos::from_secs(1));
    let (_, found) = scene.world.kafka_take::<FindCoordinatorRequest>(scene.client, 6).unwrap();
    let found: Vec<_> =
        found.coordinators.iter().map(|one| (one.error_code, one.node_id)).collect();
    assert_eq!(found, [(NONE, node.node_id); 2]);
}

#[test]
fn offset_returns_with_its_text_and_epoch_in_every_version() {
    let mut scene = Scene::new(2);
    let topic_id = scene.call(12, &MetadataRequest::default()).topics[0].topic_id;
    for version in OffsetFetchRequest::VERSIONS {
        let offset = 100 - i64::from(version);
        let partition = OffsetCommitRequestPartition {
            committed_leader_epoch: 3,
            committed_metadata: Some("text".into()),
            ..at(1, offset)
        };
        let mut request = commit("g", vec![partition]);
        request.topics[0].topic_id = topic_id;
        assert_eq!(scene.commit(version.max(2), &request), [NONE]);

        let (name, partition_indexes) = (String::from("t"), vec![1, 0, 7]);
        let wanted = OffsetFetchRequestTopics {
            name: name.clone(),
            topic_id,
            partition_indexes: partition_indexes.clone(),
        };
        let group = OffsetFetchRequestGroup {
            group_id: "g".into(),
            topics: Some(vec![wanted]),
            ..Default::default()
        };
        let topics = Some(vec![NamedPartitions { name, partition_indexes }]);
        let request = OffsetFetchRequest { topics, groups: vec![group], ..all_offsets("g") };
        let response = scene.call(version, &request);
        let old = response.topics.iter().flat_map(|topic| &topic.partitions).map(|answer| {
            (answer.committed_offset, answer.committed_leader_epoch, answer.metadata.as_deref())
        });
        let batched = response.groups.iter().flat_map(|group| &group.topics[0].partitions);
        let batched = batched.map(|answer| {
            (answer.committed_offset, answer.committed_leader_epoch, answer.metadata.as_deref())
        });
        let (epoch, unknown) = (if version >= 6 { 3 } else { -1 }, (-1, -1, Some("")));
        let expected = [(offset, epoch, Some("text")), unknown, unknown];
        assert_eq!(old.chain(batched).collect::<Vec<_>>(), expected, "version {version}");
    }
}

#[test]
fn each_partition_of_a_commit_has_its_own_result() {
    let mut scene = Scene::new(3);
    scene.commit(8, &commit("g", vec![at(2, 5)]));
    let too_long =
        OffsetCommitRequestPartition { committed_metadata: Some("x".repeat(4_097)), ..at(1, 6) };
    assert_eq!(
        scene.commit(8, &commit("g", vec![at(3, 4), too_long, at(0, 7), at(2, -1)])),
        [KafkaError::UNKNOWN_TOPIC_OR_PARTITION, KafkaError::OFFSET_METADATA_TOO_LARGE, NONE, NONE]
    );
    assert_eq!(scene.offsets(), [(0, 7)]);
    let of_member =
        OffsetCommitRequest { generation_id_or_member_epoch: 1, ..commit("new", vec![at(0, 1)]) };
    assert_eq!(scene.commit(8, &of_member), [KafkaError::ILLEGAL_GENERATION]);
    assert_eq!(scene.commit(9, &of_member), [KafkaError::GROUP_ID_NOT_FOUND]);
}

#[test]
fn offsets_of_more_partitions_than_a_page_are_committed_and_fetched() {
    let mut scene = Scene::new(1_100);
    let with_text = |index| OffsetCommitRequestPartition {
        committed_metadata: Some("x".repeat(300)),
        ..at(index, (index % 100).into())
    };
    assert_eq!(scene.commit(8, &commit("g", (0..1_100).map(with_text).collect())), [NONE; 1_100]);
    assert!(scene.offsets().into_iter().eq((0..1_100).map(|index| (index, (index % 100).into()))));
}

#[test]
fn deletion_of_offsets_waits_until_a_costly_pattern_is_matched() {
    let mut scene = Scene::new(1);
    let admin = scene.world.client(0);
    for index in 0..100 {
        scene.world.create_topic(admin, &format!("{index:040}"), 1);
    }
    scene.commit(8, &commit("g", vec![at(0, 1)]));

    // The deletion arrives right after a join whose pattern takes many turns to evaluate.
    let member = ConsumerGroupHeartbeatRequest {
        subscribed_topic_names: Some(Vec::new()),
        subscribed_topic_regex: Some("(?:.*){80}7".into()),
        ..join("a")
    };
    let tool = scene.world.connect_kafka(1);
    scene.world.queue(scene.client, &encode_request(&member, 1, 1, "reader"));
    let partitions = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
    let topics = vec![OffsetDeleteRequestTopic { name: "t".into(), partitions }];
    scene.world.kafka_ask(tool, 0, 1, &OffsetDeleteRequest { group_id: "g".into(), topics });
    scene.world.pass(MOMENT);

    let (_, response) = scene.world.kafka_take::<OffsetDeleteRequest>(tool, 0).expect("a response");
    assert_eq!(response.error_code, NONE);
    assert_eq!(response.topics[0].partitions[0].error_code, NONE);
}

#[test]
fn offsets_and_group_are_deleted_only_without_members() {
    let mut scene = Scene::new(2);
    scene.commit(8, &commit("g", vec![at(0, 1), at(1, 2)]));
    assert_eq!(scene.describe().error_code, KafkaError::GROUP_ID_NOT_FOUND, "it counts as classic");
    let partitions = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
    let topics = vec![OffsetDeleteRequestTopic { name: "t".into(), partitions }];
    let offsets = OffsetDeleteRequest { group_id: "g".into(), topics };
    let groups = DeleteGroupsRequest { groups_names: vec![String::new(), "g".into()] };
    let delete_offsets =
        |scene: &mut Scene| scene.call(0, &offsets).topics[0].partitions[0].error_code;
    let delete_group = |scene: &mut Scene| scene.call(2, &groups).results[1].error_code;

    let mut member = join("a");
    scene.beat(1, &mut member).unwrap();
    assert_eq!(delete_offsets(&mut scene), KafkaError::GROUP_SUBSCRIBED_TO_TOPIC);
    assert_eq!(delete_group(&mut scene), KafkaError::NON_EMPTY_GROUP);
    member.member_epoch = GroupHeartbeat::LEAVE;
    scene.beat(1, &mut member).unwrap();
    assert_eq!((delete_offsets(&mut scene), scene.offsets()), (NONE, vec![(1, 2)]));
    assert_eq!((delete_group(&mut scene), scene.offsets()), (NONE, vec![]));
    assert_eq!(scene.call(0, &offsets).error_code, KafkaError::GROUP_ID_NOT_FOUND);
    // A member of a group that is gone must be told to join again.
    member.member_epoch = 1;
    assert_eq!(scene.beat(1, &mut member).err(), Some(KafkaError::UNKNOWN_MEMBER_ID));
}

#[test]
fn joins_that_break_a_rule_get_its_error() {
    let mut scene = Scene::new(1);
    let is_static =
        |id| ConsumerGroupHeartbeatRequest { instance_id: Some("i".into()), ..join(id) };
    assert_eq!(scene.beat(0, &mut is_static("")), Ok(Some(1)), "the broker draws the id");
    let broken = [
        join(""),
        is_static("a"),
        ConsumerGroupHeartbeatRequest { server_assignor: Some("sticky".into()), ..join("a") },
        ConsumerGroupHeartbeatRequest { subscribed_topic_regex: Some("[".into()), ..join("a") },
    ];
    assert_eq!(
        broken.map(|mut request| scene.beat(1, &mut request).unwrap_err()),
        [
            KafkaError::INVALID_REQUEST,
            KafkaError::UNRELEASED_INSTANCE_ID,
            KafkaError::UNSUPPORTED_ASSIGNOR,
            KafkaError::INVALID_REGULAR_EXPRESSION
        ]
    );
}

#[test]
fn member_outlives_its_connection_and_a_crash_but_not_its_session() {
    let mut scene = Scene::new(1);
    let mut member = join("a");
    scene.beat(1, &mut member).unwrap();
    scene.world.hang_up(scene.client);
    scene.world.pass(Nanos::from_secs(40));
    scene.world.crash_and_restart(2);
    scene.world.pass(SECONDS);
    scene.client = scene.world.connect_kafka(0);
    assert_eq!(scene.beat(1, &mut member), Ok(None));
    scene.world.pass(Nanos::from_secs(46));
    assert_eq!(scene.beat(1, &mut member), Err(KafkaError::UNKNOWN_MEMBER_ID));
}

#[test]
fn heartbeat_of_a_stable_member_waits_for_no_commit() {
    let mut scene = Scene::new(1);
    let mut member = join("a");
    scene.beat(1, &mut member).unwrap();
    scene.world.is_disk_held = true;
    let other = scene.world.connect_kafka(0);
    scene.world.kafka_ask(other, 1, 1, &join("b"));
    assert_eq!(scene.beat(1, &mut member), Ok(None));
    assert_eq!(scene.world.kafka_take::<ConsumerGroupHeartbeatRequest>(other, 1), None);
}

#[test]
fn native_member_takes_half_from_a_kafka_member_and_both_protocols_show_both() {
    let mut scene = Scene::new(4);
    let mut kafka = join("kafka");
    assert_eq!(scene.beat(1, &mut kafka), Ok(Some(4)));
    let client = scene.world.client(0);
    let subscription = Some(Subscription { topics: vec!["t".into()], pattern: String::new() });
    let mut native = GroupHeartbeat {
        group: "g".into(),
        member: "native".into(),
        subscription,
        ..Default::default()
    };
    let mut beat_native = |world: &mut World| {
        let reply = GroupHeartbeatReply::decode(&world.call(client, 1, &native).control).unwrap();
        native.epoch = reply.epoch;
        native.owned = Some(Vec::new());
        reply.assignment.map_or(0, |assignment| assignment.len())
    };
    assert_eq!(beat_native(&mut scene.world), 0);
    assert_eq!(scene.beat(1, &mut kafka), Ok(Some(2)));
    assert_eq!(beat_native(&mut scene.world), 0, "the release is not reported yet");
    scene.beat(1, &mut kafka).unwrap();
    assert_eq!(beat_native(&mut scene.world), 2);

    let group = scene.describe();
    let shares = group
        .members
        .iter()
        .map(|member| (&*member.client_id, member.assignment.topic_partitions[0].partitions.len()));
    assert_eq!((&*group.group_state, shares.collect()), ("Stable", vec![("test", 2), ("", 2)]));
    let frame = scene.world.call(client, 2, &GroupDescribe { group: "g".into() });
    let members = GroupDescribeReply::decode(&frame.control).unwrap().members;
    assert_eq!((&*members[0].client_id, members[0].client_host.is_empty()), ("test", false));
}

#[test]
fn deposed_coordinator_returns_no_offset_and_confirms_no_commit() {
    fn call<R: Api>(cluster: &mut Cluster, broker: usize, request: &R) -> R::Response {
        let client = cluster.world(broker).connect_kafka(0);
        cluster.world(broker).kafka_ask(client, 7, 1, request);
        cluster.pass(Nanos::from_secs(4));
        cluster.world(broker).kafka_take::<R>(client, 7).expect("a response").1
    }
    let run = |is_commit: bool| {
        let mut cluster = Cluster::with(&[1; 3], |config| config.log.lanes_per_shard = 1);
        cluster.pass(SECONDS);
        cluster.create_topic("t", 1, None, MOMENT);
        call(&mut cluster, 0, &kafka_produce("t", 0, &batch("", 9)));
        cluster.call(0, &TopicDescribe { name: GROUPS_TOPIC.into() }, SECONDS);
        let homes = cluster.shard(0).view().topic(GROUPS_TOPIC).unwrap().assignments.clone();
        let mut names = (0..).map(|number| format!("g{number}"));
        let group = names.find(|name| homes[group_home(name) as usize].lane == LaneId(1)).unwrap();
        let commit_at = |cluster: &mut Cluster, broker, offset| {
            let response = call(cluster, broker, &commit(&group, vec![at(0, offset)]));
            response.topics[0].partitions[0].error_code
        };
        assert_eq!(commit_at(&mut cluster, 0, 1), NONE);
        cluster.freeze(0);
        cluster.pass(SECONDS);
        let leader = cluster.shard(1).view().lane(LaneId(1)).and_then(|lane| lane.leader_id());
        let successor = (1..3).find(|broker| Some(number(*broker)) == leader).expect("a successor");
        assert_eq!(commit_at(&mut cluster, successor, 2), NONE);
        cluster.thaw(0);
        match is_commit {
            true => commit_at(&mut cluster, 0, 0),
            false => call(&mut cluster, 0, &all_offsets(&group)).error_code,
        }
    };
    let retriable = [KafkaError::COORDINATOR_NOT_AVAILABLE, KafkaError::NOT_COORDINATOR];
    assert!(retriable.contains(&run(false)));
    // A commit is always written, so it needs no confirmation.
    assert!(retriable.contains(&planted::with(Bug::LeadershipNotConfirmed, || run(true))));
}

#[test]
fn offsets_of_a_group_tell_which_partitions_a_kafka_client_owns() {
    let mut scene = Scene::new(1);
    let native = scene.world.client(0);
    assert_eq!(scene.beat(1, &mut join("kafka")), Ok(Some(1)));
    let subscription = Some(Subscription { topics: vec!["t".into()], ..Default::default() });
    let (group, member) = ("other".into(), "native".into());
    scene.world.call(
        native,
        1,
        &GroupHeartbeat { group, member, subscription, ..Default::default() },
    );
    for (group, owner) in [("g", "kafka"), ("other", "native")] {
        let request = GroupOffsets { group: group.into(), ..Default::default() };
        let reply = scene.world.call(native, 1, &request);
        let partition = GroupOffsetsReply::decode(&reply.control).unwrap().partitions.remove(0);
        assert_eq!((&*partition.owner, partition.owner_is_kafka), (owner, owner == "kafka"));
    }
}
