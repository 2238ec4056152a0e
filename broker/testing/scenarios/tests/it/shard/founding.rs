//! A single broker becomes a cluster when others join it.

use std::cell::Cell;
use std::rc::Rc;

use corelog_base::io::time::Nanos;
use corelog_kafka::codec::Uuid;
use corelog_kafka::message::MetadataRequest;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::Hello;
use corelog_shard::ShardConfig;
use corelog_sim::cluster::{Cluster, address, number};

use super::leadership_transfer::Story;
use super::members::ids;

/// Configuration changes for the brokers that start from now on. By default the first broker lists itself, and later
/// ones join.
type Settings = Rc<Cell<fn(&mut ShardConfig)>>;

/// Starts a single broker with a topic.
fn alone() -> (Story, Settings) {
    let settings: Settings = Rc::new(Cell::new(|config| config.cluster_brokers.clear()));
    let of_start = Rc::clone(&settings);
    let cluster = Cluster::with(&[1], move |config| (of_start.get())(config));
    let mut story = Story::with(cluster, 3);
    story.run_under_load(20);
    (story, settings)
}

fn lists_three(config: &mut ShardConfig) {
    config.cluster_brokers = (0..3).map(|at| (number(at), Some(address(at)))).collect();
    config.join = false;
}

#[test]
fn brokers_can_join_a_former_single_broker_that_lists_itself() {
    let (mut story, settings) = alone();
    story.cluster.kill(0);
    settings.set(|_| {});
    story.cluster.restart(0);
    story.run_under_load(60);
    for joins in [1, 2] {
        assert_eq!(story.cluster.join(&[0]), joins);
        story.run_under_load(60);
    }
    assert_eq!(story.members(0), (ids(&[1, 2, 3]), vec![]));
    story.cluster.kill(1);
    story.run_under_load(40);
    story.check();
}

#[test]
fn brokers_set_up_to_found_a_cluster_with_a_former_single_broker_join_it() {
    let (mut story, settings) = alone();
    story.cluster.kill(0);
    settings.set(lists_three);
    // The two new brokers are a majority of three, but wait for the first broker's response.
    story.cluster.join(&[0]);
    story.cluster.join(&[0]);
    story.cluster.pass(Nanos::from_secs(5));
    assert_eq!(story.cluster.metadata_leader(), None);

    story.cluster.restart(0);
    story.cluster.pass(Nanos::from_secs(5));
    assert_eq!(story.members(0), (ids(&[1, 2, 3]), vec![]));
    story.cluster.kill(2);
    story.run_under_load(40);
    story.check();
}

/// Creates the topic, and returns the founding of its cluster, and the ids that Kafka clients see.
fn ids_for_clients(cluster: &mut Cluster) -> (u64, Option<String>, Uuid) {
    cluster.pass(Nanos::from_secs(5));
    let founding = cluster.create_topic("orders", 1, None, Nanos::from_secs(5)).founding;
    let client = cluster.world(0).connect_kafka(0);
    let request = MetadataRequest { topics: None, ..Default::default() };
    cluster.world(0).kafka_ask(client, 12, 1, &request);
    cluster.pass(Nanos::from_secs(1));
    let (_, metadata) = cluster.world(0).kafka_take::<MetadataRequest>(client, 12).unwrap();
    (founding, metadata.cluster_id, metadata.topics[0].topic_id)
}

#[test]
fn cluster_that_is_founded_again_has_other_ids_and_refuses_the_former_clients() {
    let mut cluster = Cluster::new(3);
    let (founding, cluster_id, topic_id) = ids_for_clients(&mut cluster);
    let greet = |cluster: &mut Cluster| {
        let world = cluster.world(0);
        let client = world.connect(0);
        world.call(client, 1, &Hello { founding: Some(founding), ..Hello::new("test") })
    };

    (0..3).for_each(|broker| cluster.kill(broker));
    (0..3).for_each(|broker| cluster.restart(broker));
    assert_eq!(greet(&mut cluster).kind, FrameKind::HelloReply);

    (0..3).for_each(|broker| cluster.kill(broker));
    cluster.restart_wiped(0);
    assert_eq!(greet(&mut cluster).error().code, ErrorCode::Recovering);

    (1..3).for_each(|broker| cluster.restart_wiped(broker));
    let (_, new_cluster_id, new_topic_id) = ids_for_clients(&mut cluster);
    assert_eq!(greet(&mut cluster).error().code, ErrorCode::WrongCluster);
    assert_ne!(new_cluster_id, cluster_id);
    assert_ne!(new_topic_id, topic_id);
}
