//! Tests ACL rules on a follower, and on a broker that has lost its quorum.

use corelog_base::io::time::Nanos;
use corelog_kafka::KafkaError;
use corelog_kafka::message::FetchRequest;
use corelog_protocol::access::Operation::{All, Read};
use corelog_protocol::access::ResourceKind::Topic;
use corelog_protocol::access::{Pattern, Rule};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    AccessChange, AccessEdit, Fetch, GROUPS_TOPIC, Message, TopicCreateReply, TopicDescribe,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::cluster::{Cluster, number};
use corelog_sim::scene::{Frame, batch, kafka_fetch, produce, security, topic_create};

use super::every_request::assert_denials_ignore_names;
use super::{MOMENT, Scene, allowing, fetch, principal, refusal};

/// Three brokers with a key and two shards each. The topics "orders" and "secret" have one partition with one record.
struct SecuredCluster {
    cluster: Cluster,
    orders: PartitionId,
    secret: PartitionId,
    /// A broker that leads neither partition.
    follower: usize,
}

impl SecuredCluster {
    fn new() -> Self {
        let mut cluster = Cluster::with(&[2; 3], |config| {
            config.security = Some(security());
            config.log.lanes_per_shard = 1;
        });
        cluster.pass(Nanos::from_secs(3));
        let places = ["orders", "secret"].map(|name| {
            let reply = call_as_superuser(&mut cluster, &topic_create(name, 1));
            let place = TopicCreateReply::decode(&reply.control).unwrap().topic.places[0];
            let leader = (0..3).find(|broker| number(*broker) == place.broker).unwrap();
            let client = cluster.world(leader).superuser(0);
            let frame = produce(place.partition, Durability::QuorumDurable, 1, &batch("record", 1));
            cluster.world(leader).send(client, &frame);
            cluster.pass(MOMENT);
            cluster.world(leader).take_one(client).ack();
            place
        });
        call_as_superuser(&mut cluster, &TopicDescribe { name: GROUPS_TOPIC.into() });
        let leads_none =
            |broker: &usize| places.iter().all(|place| place.broker != number(*broker));
        let follower = (0..3).find(leads_none).unwrap();
        Self { cluster, orders: places[0].partition, secret: places[1].partition, follower }
    }

    /// Takes the follower out of the cluster. From now on it hears nothing from the other brokers.
    fn into_scene(mut self) -> Scene {
        let mut world = self.cluster.brokers.swap_remove(self.follower).world;
        let superuser = world.superuser(0);
        Scene { world, superuser, orders: vec![self.orders], secret: vec![self.secret] }
    }
}

fn call_as_superuser(cluster: &mut Cluster, request: &impl Message) -> Frame {
    let client = cluster.world(0).superuser(0);
    cluster.world(0).ask(client, 1, request);
    cluster.pass(MOMENT);
    cluster.world(0).take_one(client)
}

/// Follower fetch, through the shard that has the replica and through the other one.
#[test]
fn follower_serves_an_allowed_topic_and_keeps_a_denied_one_closed() {
    let mut secured = SecuredCluster::new();
    let denial = Rule::deny(principal("shop"), All, Topic, Pattern::from_text("secret"));
    let rules =
        [allowing("shop", (Read, Topic, "o*")), allowing("shop", (Read, Topic, "s*")), denial];
    let change = AccessChange { edits: rules.map(AccessEdit::AddRule).into() };
    assert_eq!(call_as_superuser(&mut secured.cluster, &change).kind, FrameKind::AccessChangeReply);
    // No more time passes, so the follower keeps trusting its leaders.
    let mut scene = secured.into_scene();
    let both = [scene.orders[0], scene.secret[0]];
    let near = Fetch { any_replica: true, ..fetch(&both, 0, 0) };
    assert_eq!(scene.fetch(scene.superuser, &both), [Err(ErrorCode::NotLeader); 2]);
    assert_eq!(scene.fetch_with(scene.superuser, &near), [Ok(true); 2]);
    for shard in 0..2 {
        let client = scene.native(shard, "shop");
        assert_eq!(scene.fetch_with(client, &near), [Ok(true), Err(ErrorCode::AccessDenied)]);

        let client = scene.kafka(shard, "shop");
        for (topic, error) in
            [("orders", KafkaError::NONE), ("secret", KafkaError::TOPIC_AUTHORIZATION_FAILED)]
        {
            let request = FetchRequest { rack_id: "near".into(), ..kafka_fetch(topic, 0, 0) };
            let response = scene.kafka_call(client, 12, &request);
            let found = &response.responses[0].partitions[0];
            assert_eq!(found.error_code, error);
            assert_eq!(found.records.bytes().is_empty(), topic == "secret");
        }
    }
}

#[test]
fn denials_of_a_broker_without_a_quorum_are_equal_for_all_names() {
    let mut scene = SecuredCluster::new().into_scene();
    scene.world.pass(Nanos::from_secs(5));
    let describe = TopicDescribe { name: "orders".into() };
    assert_eq!(refusal(&scene.call(scene.superuser, &describe)), Some(ErrorCode::NoQuorum));
    let stranger = scene.native(1, "none");
    assert_eq!(refusal(&scene.call(stranger, &describe)), Some(ErrorCode::AccessDenied));
    assert_denials_ignore_names(&mut scene);
}
