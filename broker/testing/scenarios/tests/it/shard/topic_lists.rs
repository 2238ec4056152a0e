//! Many Kafka clients ask for all topics of a large cluster.

use corelog_base::io::memory::Memory;
use corelog_base::io::time::Nanos;
use corelog_kafka::message::{
    Api, ApiVersionsRequest, MetadataRequest, MetadataRequestTopic, encode_request,
};
use corelog_protocol::access::{Operation, Pattern, Principal, ResourceKind, Rule};
use corelog_protocol::message::AccessEdit;
use corelog_sim::scene::{Client, World};

const TOPICS: [&str; 4] = ["a", "b", "c", "d"];

fn all() -> MetadataRequest {
    MetadataRequest { topics: None, ..Default::default() }
}

/// Each topic takes one slice, and a fifth slice finds the end.
fn create_topics(world: &mut World, admin: Client) {
    for name in TOPICS {
        world.create_topic(admin, name, 1_100);
    }
}

fn prepare() -> (World, Client) {
    let mut world = World::new(1);
    let admin = world.client(0);
    create_topics(&mut world, admin);
    (world, admin)
}

fn names(world: &mut World, client: Client) -> Vec<String> {
    let topics = world.kafka_call(client, 12, &all()).topics;
    topics.into_iter().filter_map(|topic| topic.name).collect()
}

#[test]
fn six_hundred_clients_share_one_encoding_and_its_memory() {
    let (mut world, _) = prepare();
    let clients: Vec<_> = (0..600).map(|_| world.connect_kafka(0)).collect();
    world.pass(Nanos::from_secs(1));
    let used_before = world.nodes[0].memory.used_bytes();
    let turns_before = world.counter(0, "turns");
    for &client in &clients {
        world.link(client).is_stalled = true;
        world.queue(client, &encode_request(&all(), 12, 1, "test"));
    }
    let other = world.connect_kafka(0);
    world.kafka_call(other, 0, &ApiVersionsRequest::default());

    assert_eq!(world.counter(0, "kafka_topic_list_slices"), 5);
    assert_eq!(world.counter(0, "kafka_topic_lists_sent"), 600);
    assert!(world.counter(0, "turns") - turns_before >= 60, "a turn sends about 1 MiB");
    assert!(world.nodes[0].memory.used_bytes() - used_before < 3 << 20, "copies would take 65 MiB");

    for client in clients {
        assert!(!world.is_closed(client));
        world.unstall(client);
        assert!(world.take_bytes(client).len() > 100_000);
    }
    world.pass(Nanos::from_secs(12));
    assert!(world.nodes[0].memory.used_bytes() <= used_before);
}

#[test]
fn shared_list_has_the_bytes_of_an_ordinary_response_in_every_version() {
    let (mut world, _) = prepare();
    let client = world.connect_kafka(0);
    let named =
        TOPICS.map(|name| MetadataRequestTopic { name: Some(name.into()), ..Default::default() });
    for version in MetadataRequest::VERSIONS {
        let [shared, ordinary] = [None, Some(named.to_vec())].map(|topics| {
            let include_topic_authorized_operations = version % 2 == 0;
            let request = MetadataRequest { topics, include_topic_authorized_operations, ..all() };
            world.kafka_ask(client, version, 1, &request);
            world.take_bytes(client)
        });
        assert!(shared == ordinary, "version {version}");
    }
    assert_eq!(world.counter(0, "kafka_topic_lists_sent"), MetadataRequest::VERSIONS.len() as u64);
}

#[test]
fn list_serves_later_clients_until_the_metadata_changes() {
    let (mut world, admin) = prepare();
    let [first, second] = [0; 2].map(|shard| world.connect_kafka(shard));
    assert_eq!(names(&mut world, first), TOPICS);
    world.pass(Nanos::from_secs(3));
    assert_eq!(names(&mut world, second), TOPICS);
    assert_eq!(world.counter(0, "kafka_topic_list_slices"), 5);

    world.create_topic(admin, "e", 1);
    assert_eq!(names(&mut world, second), ["a", "b", "c", "d", "e"]);
}

#[test]
fn user_never_gets_the_list_of_a_user_with_other_rights() {
    let mut world = World::secured(1);
    let admin = world.superuser(0);
    create_topics(&mut world, admin);
    let users = [("any", "*", &TOPICS[..]), ("ann", "a", &["a"]), ("bob", "b", &["b"])];
    for (name, pattern, _) in users {
        let principal = Principal::parse(&format!("User:{name}")).unwrap();
        let rule = Rule::allow(
            principal,
            Operation::Describe,
            ResourceKind::Topic,
            Pattern::from_text(pattern),
        );
        world.add_user(name, &[AccessEdit::AddRule(rule)]);
    }

    for (name, _, expected) in users {
        let client = world.kafka_user(0, name);
        assert_eq!(names(&mut world, client), expected);
    }
}
