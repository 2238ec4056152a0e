//! Tests indirect paths to a topic that do not use its name: ids, other shards, groups, queues and their dead letters.

#![allow(clippy::needless_update, reason = "`with!` cannot know whether all fields are given")]

use corelog_base::io::time::Nanos;
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    DeleteTopicsRequest, DeleteTopicsRequestDeleteTopicState, DescribeGroupsRequest,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsRequestAlterConfigsResource,
    IncrementalAlterConfigsRequestAlterableConfig, MetadataRequest, MetadataRequestTopic,
    NamedPartitions, OffsetFetchRequest, ShareFetchRequest, ShareRequestTopic,
};
use corelog_protocol::ErrorCode::{AccessDenied, UnknownPartition};
use corelog_protocol::access::Operation::{All, Alter, Create, Describe, Read, Write};
use corelog_protocol::access::ResourceKind::{Group, Topic};
use corelog_protocol::access::{Membership, Rule};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    AccessEdit, AckAction, CommittedOffset, Fetch, FetchReply, GROUPS_TOPIC, GroupCommit,
    GroupHeartbeat, HIDDEN_TOPIC, Offsets, OffsetsQuery, OffsetsReply, QueueAck, QueueConfigure,
    QueueDescribe, QueueDescribeReply, QueueFetch, QueueFetchReply, QueueSettings, TopicDelete,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::scene::{Client, batch, kafka_fetch, kafka_produce, produce};

use super::{MOMENT, Right, Scene, allowing, contains, fetch, join, principal, refusal, with};

/// The user "shop" may do everything with the names that begin with "s" or "o", but nothing with the topic "secret".
fn scene_with_exception() -> Scene {
    let mut scene = Scene::new();
    scene.allow("shop", &[(All, Topic, "s*"), (All, Topic, "o*"), (All, Group, "*")]);
    scene.deny("shop", (All, Topic, "secret"));
    scene
}

/// The native protocol. Each shard has one partition of each topic, and forwards the requests for the other.
#[test]
fn denied_topic_stays_closed_on_every_shard_and_to_groups_and_queues() {
    let mut scene = scene_with_exception();
    let (orders, secret) = (scene.orders.clone(), scene.secret.clone());
    let before = scene.stored();
    for shard in 0..2 {
        let client = scene.native(shard, "shop");
        let mixed = [secret[0], orders[0], secret[1], orders[1], PartitionId(9_999)];
        let found = scene.fetch(client, &mixed);
        assert_eq!(
            [found[0], found[2], found[4]],
            [Err(AccessDenied), Err(AccessDenied), Err(UnknownPartition)]
        );
        assert_eq!([found[1], found[3]], [Ok(true), Ok(true)]);
        let reply =
            scene.call(client, &Offsets { partitions: mixed.map(OffsetsQuery::bounds).into() });
        let answers = OffsetsReply::decode(&reply.control).unwrap().partitions;
        let errors: Vec<_> = answers.iter().map(|answer| answer.error).collect();
        assert_eq!(errors, found.iter().map(|result| result.err()).collect::<Vec<_>>());

        let reply = scene.call(client, &Fetch { any_replica: true, ..fetch(&secret, 0, 1_000) });
        let found = FetchReply::decode(&reply.control).unwrap().partitions;
        assert!(
            reply.payload.is_empty() && found.iter().all(|found| found.error == Some(AccessDenied))
        );
        assert_eq!(
            refusal(&scene.call(client, &join("one", &["orders", "secret"], ""))),
            Some(AccessDenied)
        );
        for &partition in &secret {
            scene
                .world
                .send(client, &produce(partition, Durability::QuorumDurable, 1, &batch("x", 1)));
            assert_eq!(scene.world.take_one(client).offset(), Err(AccessDenied));
            let offsets = vec![with!(CommittedOffset { partition })];
            let commit = with!(GroupCommit { group: "shop".into(), offsets });
            assert_eq!(refusal(&scene.call(client, &commit)), Some(AccessDenied));
            assert_eq!(configure(&mut scene, client, partition, ""), Some(AccessDenied));
        }
    }
    assert_eq!(scene.stored(), before);
}

/// Kafka's topic ids.
#[test]
fn denied_topic_stays_closed_by_its_kafka_id() {
    const DENIED: KafkaError = KafkaError::TOPIC_AUTHORIZATION_FAILED;
    let mut scene = scene_with_exception();
    let client = scene.kafka(0, "shop");
    for (topic, expected) in [("secret", DENIED), ("orders", KafkaError::NONE)] {
        let topic_id = scene.uuid(topic);
        let mut fetch = kafka_fetch("", 0, 0);
        fetch.topics[0].topic_id = topic_id;
        assert_eq!(
            scene.kafka_call(client, 13, &fetch).responses[0].partitions[0].error_code,
            expected
        );
        let mut produce = kafka_produce("", 0, &batch("x", 1));
        produce.topic_data[0].topic_id = topic_id;
        assert_eq!(
            scene.kafka_call(client, 13, &produce).responses[0].partition_responses[0].error_code,
            expected
        );
        let topics = vec![ShareRequestTopic { topic_id, partitions: vec![Default::default()] }];
        let (group_id, member_id) = (Some("g".into()), Some("one".into()));
        let share = with!(ShareFetchRequest { group_id, member_id, max_records: 1, topics });
        let shared = scene.kafka_call(client, 2, &share).responses;
        let error = shared.first().map(|topic| topic.partitions[0].error_code);
        assert_eq!(error.unwrap_or(KafkaError::NONE), expected);
        let topics = Some(vec![MetadataRequestTopic { topic_id, name: None }]);
        let described =
            scene.kafka_call(client, 12, &with!(MetadataRequest { topics })).topics.remove(0);
        assert_eq!(
            (described.error_code, described.name.is_none()),
            (expected, expected == DENIED)
        );
        let topics = vec![DeleteTopicsRequestDeleteTopicState { name: None, topic_id }];
        let deleted =
            scene.kafka_call(client, 6, &with!(DeleteTopicsRequest { topics })).responses.remove(0);
        assert_eq!((deleted.error_code, deleted.name.is_none()), (expected, expected == DENIED));
        assert!(!deleted.error_message.unwrap_or_default().contains("secret"));
    }
}

/// Kafka brokers fetch with a replica id. Here a replica id grants no permissions, and does not move the high
/// watermark.
#[test]
fn kafka_fetch_with_a_replica_id_is_the_fetch_of_a_consumer() {
    let mut scene = scene_with_exception();
    let client = scene.kafka(0, "shop");
    // The first fetch notes in the metadata that the topic is read.
    scene.kafka_call(client, 12, &kafka_fetch("orders", 0, 0));
    let before = scene.stored();
    for (topic, expected) in
        [("secret", KafkaError::TOPIC_AUTHORIZATION_FAILED), ("orders", KafkaError::NONE)]
    {
        let mut fetch = kafka_fetch(topic, 0, 0);
        let as_consumer = scene.kafka_call(client, 12, &fetch);
        assert_eq!(as_consumer.responses[0].partitions[0].error_code, expected);
        fetch.replica_id = 1;
        assert_eq!(
            format!("{:?}", scene.kafka_call(client, 12, &fetch)),
            format!("{as_consumer:?}")
        );
    }
    assert_eq!(scene.stored(), before);
}

#[test]
fn everybody_finds_the_homes_of_groups_but_only_an_admin_reads_them() {
    let mut scene = Scene::new();
    scene.allow("shop", &[(All, Topic, "*"), (All, Topic, "__*"), (All, Group, "*")]);
    scene.change([AccessEdit::AddMember(Membership::new("admin", principal("boss")).unwrap())]);
    let [none, shop, boss] = ["none", "shop", "boss"].map(|user| scene.native(0, user));
    let home = scene.world.describe(none, GROUPS_TOPIC).places[0].partition;
    assert_eq!(scene.fetch(shop, &[home]), [Err(AccessDenied)]);
    assert_eq!(scene.fetch(boss, &[home]), [Ok(false)]);
    // Queue state is stored in a partition that belongs to no topic.
    let state = scene.orders[0].queue_state();
    assert_eq!(configure(&mut scene, shop, state.without_queue_state(), ""), None);
    assert_eq!(scene.fetch(shop, &[state]), [Err(UnknownPartition)]);
}

#[test]
fn rule_for_another_host_allows_nothing() {
    let mut scene = Scene::new();
    let host = Some("10.9.8.7".parse().unwrap());
    scene.change([AccessEdit::AddRule(Rule { host, ..allowing("shop", (Read, Topic, "orders")) })]);
    let client = scene.native(0, "shop");
    let orders = [scene.orders[0]];
    assert_eq!(scene.fetch(client, &orders), [Err(AccessDenied)]);
}

#[test]
fn commit_passes_although_one_of_its_topics_is_purged() {
    let mut scene = scene_with_exception();
    scene.call(scene.superuser, &TopicDelete { purge: true, ..TopicDelete::of("secret") });
    let client = scene.native(0, "shop");
    let joined = scene.call(client, &join("one", &["orders"], ""));
    assert_eq!(refusal(&joined), None);
    let offsets = vec![with!(CommittedOffset { partition: scene.secret[0] })];
    let reply = scene.call(client, &with!(GroupCommit { group: "other".into(), offsets }));
    // This is the coordinator's own response to a client that is not a member.
    assert_eq!(refusal(&reply), Some(UnknownPartition));
}

#[test]
fn member_id_is_closed_to_another_user_until_its_session_ends() {
    let mut scene = scene_with_exception();
    scene.allow("weak", &[(Read, Topic, "orders"), (Read, Group, "*")]);
    let own = join("one", &["orders"], "");
    let shop = scene.native(0, "shop");
    assert_eq!(refusal(&scene.call(shop, &own)), None);
    scene.restart();
    scene.world.pass(MOMENT);

    let weak = scene.native(0, "weak");
    let leave = GroupHeartbeat { epoch: GroupHeartbeat::LEAVE, ..join("one", &["orders"], "") };
    let commit = with!(GroupCommit { group: own.group.clone(), member: own.member.clone() });
    let refused = [scene.call(weak, &own), scene.call(weak, &leave), scene.call(weak, &commit)];
    assert_eq!(refused.each_ref().map(refusal), [Some(ErrorCode::UnknownMember); 3]);

    scene.world.pass(Nanos::from_secs(90));
    let weak = scene.native(0, "weak");
    assert_eq!(refusal(&scene.call(weak, &own)), None);
}

#[test]
fn kafka_request_that_repeats_a_name_gets_few_copies_of_the_answer() {
    let mut scene = scene_with_exception();
    let client = scene.kafka(0, "shop");
    for (asked, answered) in [(2, 2), (300, 9)] {
        let describe = with!(DescribeGroupsRequest { groups: vec!["shop".into(); asked] });
        assert_eq!(scene.kafka_call(client, 5, &describe).groups.len(), answered);
        let topic =
            with!(NamedPartitions { name: "orders".into(), partition_indexes: vec![0; asked] });
        let fetch =
            with!(OffsetFetchRequest { group_id: "shop".into(), topics: Some(vec![topic]) });
        assert_eq!(scene.kafka_call(client, 5, &fetch).topics[0].partitions.len(), answered);
    }
}

const WORKER: [Right; 2] = [(Read, Topic, "orders"), (Read, Group, "jobs")];

fn configure(
    scene: &mut Scene,
    client: Client,
    partition: PartitionId,
    dead: &str,
) -> Option<ErrorCode> {
    let settings = Some(with!(QueueSettings { dead_letter_topic: dead.into() }));
    refusal(
        &scene.call(client, &with!(QueueConfigure { partition, queue: "jobs".into(), settings })),
    )
}

/// A dead-letter topic that is forbidden from the start.
#[test]
fn queue_with_a_forbidden_dead_letter_topic_is_not_created() {
    let mut scene = Scene::new();
    scene.allow("worker", &WORKER);
    scene.allow("worker", &[(Describe, Topic, "secret"), (Write, Topic, "new")]);
    let (client, partition) = (scene.native(0, "worker"), scene.orders[0]);
    let before = scene.stored();
    for topic in ["secret", "new"] {
        assert_eq!(configure(&mut scene, client, partition, topic), Some(AccessDenied));
    }
    assert_eq!(scene.stored(), before);
}

/// The queue remembers its owner across a restart. Another user's rejection is processed with only the owner's
/// permissions.
#[test]
fn dead_letter_waits_while_the_owner_of_its_queue_lacks_a_right() {
    let rights = [(Write, Topic, "dead"), (Create, Topic, "dead"), WORKER[0]];
    for lost in rights {
        let mut scene = Scene::new();
        scene.allow("owner", &[&rights[..], &WORKER[1..]].concat());
        let (owner, partition) = (scene.native(0, "owner"), scene.orders[0]);
        assert_eq!(configure(&mut scene, owner, partition, "dead"), None);
        scene.revoke("owner", lost);
        scene.restart();
        // The first request starts the replay of the queue's state from the disk.
        scene.call(scene.superuser, &with!(QueueDescribe { partition }));
        scene.world.pass(MOMENT);

        reject_first_job(&mut scene, partition);
        assert_eq!(dead_letter_counts(&mut scene, partition), (1, 0, false), "{lost:?}");
        scene.allow("owner", &[lost]);
        assert_eq!(dead_letter_counts(&mut scene, partition), (0, 1, true), "{lost:?}");
    }
}

#[test]
fn dead_letter_topic_of_a_share_group_needs_no_rights_of_its_members() {
    let mut scene = Scene::new();
    scene.allow("worker", &WORKER);
    scene.allow("boss", &[(All, Topic, "*"), (All, Group, "*")]);
    let (worker, partition) = (scene.native(0, "worker"), scene.orders[0]);
    assert_eq!(configure(&mut scene, worker, partition, ""), None);
    let (name, value) = ("errors.deadletterqueue.topic.name".into(), Some("dead".into()));
    let configs = vec![with!(IncrementalAlterConfigsRequestAlterableConfig { name, value })];
    let resources = vec![IncrementalAlterConfigsRequestAlterConfigsResource {
        resource_type: 32,
        resource_name: "jobs".into(),
        configs,
    }];
    let request = with!(IncrementalAlterConfigsRequest { resources });
    for (user, error) in
        [("worker", KafkaError::GROUP_AUTHORIZATION_FAILED), ("boss", KafkaError::NONE)]
    {
        let client = scene.kafka(0, user);
        assert_eq!(scene.kafka_call(client, 1, &request).responses[0].error_code, error);
    }
    reject_first_job(&mut scene, partition);
    assert_eq!(dead_letter_counts(&mut scene, partition), (0, 1, true));
}

fn reject_first_job(scene: &mut Scene, partition: PartitionId) {
    let request = with!(QueueFetch { partition, queue: "jobs".into() });
    let reply = scene.call(scene.superuser, &QueueFetch { records_max: 1, ..request.clone() });
    assert_eq!(refusal(&reply), None);
    let lease = QueueFetchReply::decode(&reply.control).unwrap().lease;
    let acks =
        vec![with!(QueueAck { lease, first: Offset(0), count: 1, action: AckAction::Reject })];
    scene.call(scene.superuser, &QueueFetch { acks, ..request });
}

/// Returns the jobs that wait for their dead letters, the jobs that have them, and whether the topic "dead" exists.
fn dead_letter_counts(scene: &mut Scene, partition: PartitionId) -> (u64, u64, bool) {
    scene.world.pass(Nanos::from_secs(2));
    let reply = scene.call(scene.superuser, &with!(QueueDescribe { partition }));
    let status = QueueDescribeReply::decode(&reply.control).unwrap().queues.remove(0);
    let has_topic = scene.world.nodes[0].shard.view().topic("dead").is_some();
    (status.rejecting, status.rejected, has_topic)
}

/// The worker's own dead-letter topic is "orders.dead", and the queue has another one.
#[test]
fn worker_copies_a_queue_without_learning_or_writing_its_dead_letter_topic() {
    let mut scene = Scene::new();
    scene.allow("worker", &[WORKER[0], WORKER[1], (All, Topic, "*")]);
    scene.deny("worker", (All, Topic, "dead"));
    let (worker, superuser) = (scene.native(0, "worker"), scene.superuser);
    let (first, second) = (scene.orders[0], scene.orders[1]);
    assert_eq!(configure(&mut scene, superuser, first, "dead"), None);

    let settings = Some(with!(QueueSettings { dead_letter_topic: "orders.dead".into() }));
    let own = with!(QueueConfigure { partition: first, queue: "jobs".into(), settings });
    let described = scene.call(worker, &with!(QueueDescribe { partition: first }));
    let configured = scene.call(worker, &own);
    assert!(!contains(&described.control, "dead") && !contains(&configured.control, "dead"));
    let settings =
        QueueDescribeReply::decode(&configured.control).unwrap().queues.remove(0).settings;
    assert_eq!(settings.as_ref().unwrap().dead_letter_topic, HIDDEN_TOPIC);

    let copy = QueueConfigure { partition: second, settings, ..own.clone() };
    assert_eq!(refusal(&scene.call(worker, &copy)), None);
    reject_first_job(&mut scene, second);
    assert_eq!(dead_letter_counts(&mut scene, second), (1, 0, false));

    let keeps_hidden = QueueConfigure { replace: true, ..copy };
    assert_eq!(refusal(&scene.call(superuser, &keeps_hidden)), Some(ErrorCode::InvalidConfig));
    let settings = Some(with!(QueueSettings { dead_letter_topic: "dead".into() }));
    assert_eq!(refusal(&scene.call(superuser, &QueueConfigure { settings, ..keeps_hidden })), None);
    assert_eq!(dead_letter_counts(&mut scene, second), (0, 1, true));
}

/// Partition 0 would refuse this topic.
#[test]
fn forbidden_dead_letter_topic_in_a_copy_of_a_queue_gets_no_letter() {
    let mut scene = Scene::new();
    scene.allow("worker", &WORKER);
    let (worker, second) = (scene.native(0, "worker"), scene.orders[1]);
    assert_eq!(configure(&mut scene, worker, second, "dead"), None);
    reject_first_job(&mut scene, second);
    assert_eq!(dead_letter_counts(&mut scene, second), (1, 0, false));
}

#[test]
fn only_a_user_that_may_alter_a_topic_gives_a_queue_order_by_key() {
    let mut scene = Scene::new();
    scene.allow("worker", &WORKER);
    let (worker, partition) = (scene.native(0, "worker"), scene.orders[0]);
    let settings = Some(with!(QueueSettings { order_by_key: true }));
    let ordered = with!(QueueConfigure { partition, queue: "jobs".into(), settings });
    // The first attempt only makes the controller mark the topic.
    let second_attempt = |scene: &mut Scene| {
        scene.call(worker, &ordered);
        scene.world.pass(MOMENT);
        let is_marked =
            scene.world.nodes[0].shard.view().topic("orders").unwrap().has_ordered_queue;
        (refusal(&scene.call(worker, &ordered)), is_marked)
    };
    assert_eq!(second_attempt(&mut scene), (Some(AccessDenied), false));
    scene.allow("worker", &[(Alter, Topic, "orders")]);
    assert_eq!(second_attempt(&mut scene), (None, true));
    // A worker sends the settings of an existing queue when it starts.
    scene.revoke("worker", (Alter, Topic, "orders"));
    assert_eq!(second_attempt(&mut scene), (None, true));
}
