//! Lists and descriptions leave out the topics and groups that their user may not describe.

#![allow(clippy::needless_update, reason = "`with!` cannot know whether all fields are given")]

use corelog_kafka::KafkaError;
use corelog_kafka::message::*;
use corelog_protocol::access::CLUSTER_NAME;
use corelog_protocol::access::Operation::{All, Describe, Read, Write};
use corelog_protocol::access::ResourceKind::{Cluster, Group, Topic};
use corelog_protocol::message::{
    CommittedOffset, GroupDescribe, GroupHeartbeat, GroupHeartbeatReply, GroupList, GroupListReply,
    GroupOffsets, GroupReset, Health, QueueConfigure, QueueDescribe, QueueSettings, SlowRequests,
    Space, TopicList, TopicListReply, group_home,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::scene::{Client, batch, produce};

use super::{Scene, contains, join, refusal, with};

/// A scene in which the user "weak" may do everything, except with names that begin with "secret".
fn scene_with_weak_user() -> Scene {
    let mut scene = Scene::new();
    scene.allow("weak", &[(All, Topic, "*"), (All, Group, "*"), (All, Cluster, CLUSTER_NAME)]);
    scene.deny("weak", (All, Topic, "secret*"));
    scene.deny("weak", (All, Group, "secret*"));
    scene
}

fn reset(scene: &mut Scene, group: &str) {
    let partitions = scene.orders.iter().chain(&scene.secret);
    let offsets = partitions.map(|&partition| with!(CommittedOffset { partition })).collect();
    let reply = scene.call(scene.superuser, &GroupReset { group: group.into(), offsets });
    assert_eq!(refusal(&reply), None);
}

/// Checks that the superuser finds both names in the response, and the weak user only the harmless one.
fn assert_kafka_hides<R: Api>(scene: &mut Scene, version: i16, request: &R, harmless: &str) {
    scene.allow("strong", &[(All, Topic, "*"), (All, Group, "*"), (All, Cluster, CLUSTER_NAME)]);
    for (user, sees_secret) in [("strong", true), ("weak", false)] {
        let client = scene.kafka(0, user);
        scene.world.kafka_ask(client, version, 1, request);
        let bytes = scene.world.take_bytes(client);
        assert!(contains(&bytes, harmless), "{} of {user}", R::NAME);
        assert_eq!(contains(&bytes, "secret"), sees_secret, "{} of {user}", R::NAME);
    }
}

fn assert_hides(
    scene: &mut Scene,
    weak: Client,
    request: &impl corelog_protocol::message::Message,
    harmless: &str,
) {
    for (client, sees_secret) in [(scene.superuser, true), (weak, false)] {
        let reply = scene.call(client, request);
        assert!(contains(&reply.control, harmless), "{reply:?}");
        assert_eq!(contains(&reply.control, "secret"), sees_secret, "{reply:?}");
    }
}

#[test]
fn lists_of_both_protocols_have_no_forbidden_name() {
    let mut scene = scene_with_weak_user();
    let weak = scene.native(1, "weak");
    let mut neighbors = (0..).map(|number| format!("secret-{number}"));
    let neighbor = neighbors.find(|name| group_home(name) == group_home("shop")).unwrap();
    reset(&mut scene, "shop");
    reset(&mut scene, &neighbor);
    let partition = scene.orders[0];
    for queue in ["jobs", "secret"] {
        let settings = Some(QueueSettings::default());
        scene.call(
            scene.superuser,
            &with!(QueueConfigure { partition, queue: queue.into(), settings }),
        );
    }
    assert_hides(&mut scene, weak, &TopicList::default(), "orders");
    assert_hides(&mut scene, weak, &with!(GroupList { home: group_home("shop") }), "shop");
    assert_hides(&mut scene, weak, &with!(GroupOffsets { group: "shop".into() }), "orders");
    assert_hides(&mut scene, weak, &with!(QueueDescribe { partition }), "jobs");

    assert_kafka_hides(&mut scene, 12, &with!(MetadataRequest { topics: None }), "orders");
    assert_kafka_hides(
        &mut scene,
        0,
        &with!(DescribeTopicPartitionsRequest { cursor: None }),
        "orders",
    );
    assert_kafka_hides(&mut scene, 4, &DescribeLogDirsRequest { topics: None }, "orders");
    assert_kafka_hides(&mut scene, 1, &ListConfigResourcesRequest::default(), "orders");
    assert_kafka_hides(&mut scene, 5, &ListGroupsRequest::default(), "shop");
    assert_kafka_hides(
        &mut scene,
        7,
        &with!(OffsetFetchRequest { group_id: "shop".into(), topics: None }),
        "orders",
    );
}

/// A group whose members have different permissions.
#[test]
fn shared_group_tells_a_weak_member_no_forbidden_name() {
    let mut scene = scene_with_weak_user();
    let weak = scene.native(1, "weak");
    let joined = scene.call(weak, &join("weak", &[], ".*"));
    let assignment = GroupHeartbeatReply::decode(&joined.control).unwrap().assignment.unwrap();
    assert_eq!(assignment.iter().map(|partition| partition.id).collect::<Vec<_>>(), scene.orders);
    let strong = join("strong", &["secret", "secret-missing"], "secret.*");
    assert!(contains(&scene.call(scene.superuser, &strong).control, "secret"));

    assert_hides(&mut scene, weak, &GroupDescribe { group: "shop".into() }, "strong");
    assert_hides(&mut scene, weak, &with!(GroupOffsets { group: "shop".into() }), "orders");
    let describe = with!(ConsumerGroupDescribeRequest { group_ids: vec!["shop".into()] });
    assert_kafka_hides(&mut scene, 1, &describe, "orders");
    // A member id is not secret, but it is useless to another user.
    let stolen = scene.call(weak, &GroupHeartbeat { member: "strong".into(), ..join("", &[], "") });
    assert_eq!(refusal(&stolen), Some(ErrorCode::UnknownMember));
    assert!(!contains(&stolen.control, "secret"));
}

/// The member data of classic consumers contains their topic names.
#[test]
fn description_of_a_classic_group_has_no_forbidden_name() {
    let mut scene = scene_with_weak_user();
    scene.allow("member", &[(Read, Group, "shop")]);
    let member = scene.kafka(0, "member");
    let metadata = [&[0, 0, 0, 0, 0, 1, 0, 6][..], b"secret", &[0xff; 4]].concat();
    let protocols = vec![JoinGroupRequestProtocol { name: "range".into(), metadata }];
    let join = with!(JoinGroupRequest {
        group_id: "shop".into(),
        session_timeout_ms: 30_000,
        protocol_type: "consumer".into(),
        protocols
    });
    let joined = scene.kafka_call(member, 3, &join);
    let sync = with!(SyncGroupRequest {
        group_id: "shop".into(),
        generation_id: joined.generation_id,
        member_id: joined.member_id
    });
    assert_eq!(scene.kafka_call(member, 2, &sync).error_code, KafkaError::NONE);

    assert_kafka_hides(
        &mut scene,
        5,
        &with!(DescribeGroupsRequest { groups: vec!["shop".into()] }),
        "range",
    );
    let weak = scene.native(0, "weak");
    assert_hides(&mut scene, weak, &GroupDescribe { group: "shop".into() }, "range");
}

/// Reports cannot be filtered, so a single deny rule hides them from a user entirely.
#[test]
fn reports_are_denied_to_a_user_from_whom_any_name_is_hidden() {
    let mut scene = scene_with_weak_user();
    let weak = scene.native(0, "weak");
    let replies = [
        scene.call(weak, &Health),
        scene.call(weak, &Space::default()),
        scene.call(weak, &SlowRequests::default()),
    ];
    assert_eq!(replies.each_ref().map(refusal), [Some(ErrorCode::AccessDenied); 3]);
}

#[test]
fn hidden_names_take_no_place_in_a_page() {
    let mut scene = Scene::new();
    scene.allow("weak", &[(Describe, Topic, "secret"), (Describe, Group, "visible*")]);
    scene.world.create_topic(scene.superuser, "tail", 1);
    let weak = scene.native(1, "weak");
    let reply = scene.call(weak, &with!(TopicList { count_max: 1 }));
    let page = TopicListReply::decode(&reply.control).unwrap();
    assert_eq!((page.topics.len(), &*page.topics[0].name, page.more), (1, "secret", false));

    let in_home = |prefix: &'static str| {
        (0..).map(move |number| format!("{prefix}{number}")).filter(|name| group_home(name) == 0)
    };
    for group in in_home("hidden").take(201).chain(in_home("visible").take(1)) {
        scene.call(scene.superuser, &GroupReset { group, offsets: Vec::new() });
    }
    let page = GroupListReply::decode(&scene.call(weak, &GroupList::default()).control).unwrap();
    assert_eq!((page.groups.len(), page.more), (1, false));
}

#[test]
fn denial_of_a_partition_names_its_topic_only_to_a_user_that_may_describe_it() {
    let mut scene = Scene::new();
    scene.allow("reader", &[(Read, Topic, "orders")]);
    let reader = scene.native(0, "reader");
    for (partition, name) in [(scene.orders[0], "orders"), (scene.secret[0], "")] {
        scene.world.send(reader, &produce(partition, Durability::QuorumDurable, 1, &batch("x", 1)));
        let reply = scene.world.take_one(reader);
        let denial = reply.error().denial.unwrap();
        assert_eq!((denial.operation, denial.kind, &*denial.name), (Write, Topic, name));
        assert!(!contains(&reply.control, "secret"));
    }
}

#[test]
fn metadata_reports_the_operations_of_its_user_and_creates_only_allowed_topics() {
    let mut scene = Scene::new();
    scene.allow(
        "writer",
        &[(Write, Topic, "*"), (corelog_protocol::access::Operation::Create, Topic, "mine")],
    );
    let writer = scene.kafka(1, "writer");
    let topics = ["mine", "orders", "theirs"]
        .map(|name| with!(MetadataRequestTopic { name: Some(name.into()) }));
    let request = with!(MetadataRequest {
        topics: Some(topics.into()),
        include_topic_authorized_operations: true
    });
    let response = scene.kafka_call(writer, 12, &request);
    let errors: Vec<_> = response.topics.iter().map(|topic| topic.error_code).collect();
    assert_eq!(
        errors,
        [KafkaError::NONE, KafkaError::NONE, KafkaError::TOPIC_AUTHORIZATION_FAILED]
    );
    assert_eq!(response.topics[1].topic_authorized_operations, 1 << 4 | 1 << 8);
    assert!(scene.world.nodes[0].shard.view().topic("theirs").is_none());
}
