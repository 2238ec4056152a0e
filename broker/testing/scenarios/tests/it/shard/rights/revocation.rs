//! Revoking a permission also affects open connections, waiting requests and group members (I21).

use corelog_base::io::time::Nanos;
use corelog_kafka::KafkaError;
use corelog_protocol::Durability;
use corelog_protocol::ErrorCode::AccessDenied;
use corelog_protocol::access::Membership;
use corelog_protocol::access::Operation::{Read, Write};
use corelog_protocol::access::ResourceKind::{Group, Topic};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    AccessEdit, GroupDescribe, GroupDescribeReply, GroupHeartbeat, GroupHeartbeatReply,
    QueueConfigure, QueueSettings, QueueWatch,
};
use corelog_sim::scene::{Client, World, batch, kafka_fetch, kafka_produce, produce, security};

use super::{MOMENT, Scene, fetch, join, principal, refusal, with};
use crate::shard::fetch_sessions::{Consumer, contents, watch};

#[test]
fn producer_loses_its_right_at_once_and_regains_it_on_the_same_connection() {
    let mut scene = Scene::new();
    let right = (Write, Topic, "orders");
    let (native, kafka) = (scene.native(1, "shop"), scene.kafka(1, "shop"));
    for is_allowed in [true, false, true] {
        if is_allowed {
            scene.allow("shop", &[right])
        } else {
            scene.revoke("shop", right)
        }
        // The second batch for a partition finds the grant cached by the first.
        for index in [0, 1, 0] {
            let batch = batch("x", 1);
            scene
                .world
                .send(native, &produce(scene.orders[index], Durability::QuorumDurable, 1, &batch));
            assert_eq!(
                scene.world.take_one(native).offset().err(),
                (!is_allowed).then_some(AccessDenied)
            );
            let response =
                scene.kafka_call(kafka, 9, &kafka_produce("orders", index as i32, &batch));
            let error = response.responses[0].partition_responses[0].error_code;
            assert_eq!(error == KafkaError::NONE, is_allowed, "{error:?}");
        }
    }
}

#[test]
fn right_to_write_is_no_right_to_read_or_to_write_the_next_topic() {
    let mut scene = Scene::new();
    scene.allow("shop", &[(Write, Topic, "orders")]);
    let (client, last) = (scene.native(0, "shop"), scene.orders[1]);
    scene.world.commit(client, last, &batch("x", 1));
    assert_eq!(scene.fetch(client, &[last]), [Err(AccessDenied)]);
    scene
        .world
        .send(client, &produce(scene.secret[0], Durability::QuorumDurable, 1, &batch("x", 1)));
    assert_eq!(scene.world.take_one(client).offset(), Err(AccessDenied));
}

#[test]
fn fetch_sessions_and_watches_end_with_their_rule_whether_they_wait_or_not() {
    let mut scene = Scene::new();
    let right = (Read, Topic, "orders");
    scene.allow("shop", &[right]);
    let clients = [(); 2].map(|()| scene.kafka(0, "shop"));
    let [mut waiting, mut pausing] =
        clients.map(|client| Consumer::open(&mut scene.world, client, kafka_fetch("orders", 0, 1)));
    let native = scene.native(0, "shop");
    assert_eq!(
        scene.world.call(native, 1, &watch(&scene.orders, 1, 0)).kind,
        FrameKind::WatchReply
    );
    pausing.ask(&mut scene.world, &[]);
    scene.world.pass(Nanos::from_secs(5));
    pausing.take(&mut scene.world).unwrap();
    waiting.ask(&mut scene.world, &[]);

    scene.revoke("shop", right);
    scene.world.commit(scene.superuser, scene.orders[0], &batch("after", 1));
    assert!(scene.world.is_closed(clients[0]));
    assert!(waiting.take(&mut scene.world).is_none());
    pausing.ask(&mut scene.world, &[]);
    let response = pausing.take(&mut scene.world).unwrap();
    assert_eq!(contents(&response), [(0, Err(KafkaError::TOPIC_AUTHORIZATION_FAILED))]);
    assert_eq!(scene.world.call(native, 2, &watch(&[], 0, 0)).kind, FrameKind::Error);
}

/// Starts long polls at the end of the "orders" partitions: on the right shard, on the wrong one, on both, and over the
/// Kafka protocol.
fn long_polls(scene: &mut Scene, user: &str) -> Vec<Client> {
    let orders = scene.orders.clone();
    let mut clients = Vec::new();
    for partitions in [&orders[..1], &orders[1..], &orders] {
        let client = scene.native(0, user);
        scene.world.ask(client, 1, &fetch(partitions, 1, 5_000));
        clients.push(client);
    }
    let client = scene.kafka(0, user);
    let mut request = kafka_fetch("orders", 0, 1);
    (request.max_wait_ms, request.min_bytes) = (5_000, 1);
    scene.world.kafka_ask(client, 12, 1, &request);
    clients.push(client);
    clients
}

#[test]
fn waiting_fetches_end_with_their_rule_or_role_and_others_go_on() {
    let mut scene = Scene::new();
    let right = (Read, Topic, "orders");
    let membership = Membership::new("admin", principal("boss")).unwrap();
    scene.allow("gone", &[right]);
    scene.allow("stays", &[right]);
    scene.change([AccessEdit::AddMember(membership.clone())]);
    let [gone, boss, stays] = ["gone", "boss", "stays"].map(|user| long_polls(&mut scene, user));
    scene.revoke("gone", right);
    scene.change([AccessEdit::RemoveMember(membership)]);
    for partition in scene.orders.clone() {
        scene.world.commit(scene.superuser, partition, &batch("after", 1));
    }
    for client in gone.into_iter().chain(boss) {
        assert!(scene.world.link(client).is_closed);
        assert!(scene.world.take_bytes(client).is_empty());
    }
    for client in stays {
        assert!(!scene.world.link(client).is_closed);
        assert!(super::contains(&scene.world.take_bytes(client), "after"));
    }
}

#[test]
fn watch_of_a_queue_ends_with_the_right_to_the_queue() {
    let mut scene = Scene::new();
    scene.allow("worker", &[(Read, Topic, "orders"), (Read, Group, "jobs")]);
    let (client, partition) = (scene.native(0, "worker"), scene.orders[1]);
    let settings = Some(QueueSettings::default());
    scene.call(
        client,
        &with!(QueueConfigure { partition, queue: "jobs".into(), settings, start_at_end: true }),
    );
    scene.world.ask(client, 1, &QueueWatch { partition, queue: "jobs".into(), wait_ms: 5_000 });
    assert!(!scene.world.link(client).is_closed);
    scene.revoke("worker", (Read, Group, "jobs"));
    assert!(scene.world.link(client).is_closed);
    assert!(scene.world.take_bytes(client).is_empty());
}

/// A member of the group "shop" that reads every topic.
struct Member {
    user: &'static str,
    heartbeat: GroupHeartbeat,
}

impl Member {
    fn new(user: &'static str) -> Self {
        Self { user, heartbeat: join(user, &[], ".*") }
    }

    /// Sends a heartbeat, and returns the member's partitions.
    fn beat(&mut self, scene: &mut Scene, client: Client) -> Vec<PartitionId> {
        let reply = scene.call(client, &self.heartbeat);
        assert_eq!(
            reply.kind,
            FrameKind::GroupHeartbeatReply,
            "{}: {:?}",
            self.user,
            reply.error()
        );
        let reply = GroupHeartbeatReply::decode(&reply.control).unwrap();
        self.heartbeat.epoch = reply.epoch;
        if let Some(assignment) = reply.assignment {
            self.heartbeat.owned = Some(assignment.iter().map(|partition| partition.id).collect());
        }
        self.heartbeat.owned.clone().unwrap_or_default()
    }
}

#[test]
fn partitions_move_to_the_members_that_may_still_read_them() {
    let mut scene = Scene::new();
    let mut members = ["one", "two"].map(Member::new);
    for member in &members {
        scene.allow(member.user, &[(Read, Group, "shop"), (Read, Topic, "orders")]);
    }
    let mut settle = |scene: &mut Scene| {
        let clients = ["one", "two"].map(|user| scene.native(1, user));
        let mut owned = [Vec::new(), Vec::new()];
        for _ in 0..4 {
            owned = [0, 1].map(|at| members[at].beat(scene, clients[at]));
        }
        owned
    };
    assert_eq!(settle(&mut scene).map(|owned| owned.len()), [1, 1]);
    scene.revoke("one", (Read, Topic, "orders"));
    assert_eq!(settle(&mut scene), [Vec::new(), scene.orders.clone()]);
    // The next coordinator knows the subjects of the members before their first heartbeats.
    scene.restart();
    scene.world.pass(MOMENT);
    assert_eq!(settle(&mut scene), [Vec::new(), scene.orders.clone()]);

    scene.revoke("two", (Read, Group, "shop"));
    let client = scene.native(0, "two");
    assert_eq!(refusal(&scene.call(client, &members[1].heartbeat)), Some(AccessDenied));
}

#[test]
fn remembered_rights_count_against_the_budget_and_take_only_a_part_of_it() {
    const BUDGET_BYTES: usize = 8 << 20;
    let world = World::with(1, |config| {
        (config.security, config.memory_bytes) = (Some(security()), BUDGET_BYTES);
    });
    let mut scene = Scene::with(world);
    scene.allow("shop", &[(Read, Group, "*"), (Read, Topic, "orders")]);
    let held_bytes = |scene: &Scene| scene.world.nodes[0].shard.held_bytes();
    let before = held_bytes(&scene);
    // Each client uses 32 long names, or 9 KB. The unknown partition makes each request fail after its name has been
    // checked.
    let clients: Vec<_> = (0..40).map(|_| scene.native(0, "shop")).collect();
    for &client in &clients {
        for number in 0..32 {
            let (partition, queue) = (PartitionId(9_999), format!("{number:0249}"));
            scene.call(client, &with!(QueueWatch { partition, queue }));
        }
    }
    scene.world.pass(Nanos::from_secs(2));
    let grown = held_bytes(&scene) - before;
    assert!((BUDGET_BYTES / 64..=BUDGET_BYTES / 32).contains(&grown), "{grown}");
    let orders = [scene.orders[0]];
    assert_eq!(scene.fetch(clients[39], &orders), [Ok(true)]);

    // Another user still gets exactly its permissions, although the shard caches no more of them.
    scene.allow("billing", &[(Read, Topic, "secret")]);
    let (billing, both) = (scene.native(0, "billing"), [scene.secret[0], orders[0]]);
    assert_eq!(scene.fetch(billing, &both), [Ok(true), Err(AccessDenied)]);
    scene.revoke("billing", (Read, Topic, "secret"));
    assert_eq!(scene.fetch(billing, &both), [Err(AccessDenied); 2]);
    scene.world.hang_up(billing);

    clients.into_iter().for_each(|client| scene.world.hang_up(client));
    scene.world.pass(MOMENT);
    assert_eq!(held_bytes(&scene), before);
}

#[test]
fn pattern_is_matched_once_against_each_topic_that_a_rule_opens() {
    let mut scene = Scene::new();
    scene.allow("ann", &[(Read, Group, "shop")]);
    let client = scene.native(0, "ann");
    scene.call(client, &join("a", &[], "s.*"));

    for (topic, matches, target) in
        [("other", 0, 0), ("orders", 1, 0), ("secret", 2, 2), ("more", 2, 2)]
    {
        scene.allow("ann", &[(Read, Topic, topic)]);
        scene.world.pass(Nanos::from_millis(200));
        let counts = [0, 1].map(|shard| scene.world.counter(shard, "group_pattern_matches"));
        assert_eq!(counts.iter().sum::<u64>(), matches, "{topic}");

        let reply = scene.call(scene.superuser, &GroupDescribe { group: "shop".into() });
        assert_eq!(GroupDescribeReply::decode(&reply.control).unwrap().members[0].target, target);
    }
}
