//! Tests pools of reserved cores: which lanes and topics they get, and which requests are refused.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use corelog_base::io::time::Nanos;
use corelog_controller::State;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::{
    ConfigChange, GROUPS_TOPIC, TopicAlter, TopicChanges, TopicConfig, TopicCreate, TopicDescribe,
};
use corelog_protocol::pool::Pool;
use corelog_shard::ShardConfig;
use corelog_sim::cluster::Cluster;
use corelog_sim::scene::{World, batch, topic_create};

fn fast(shards: u16) -> Pool {
    Pool::new("fast".parse().unwrap(), shards)
}

/// Reserves the last shard as the pool "fast".
pub fn reserve(config: &mut ShardConfig) {
    config.options.pools = vec![fast(1)];
}

pub fn creation(name: &str, configs: &[(&str, &str)]) -> TopicCreate {
    let config =
        |&(name, value): &(&str, &str)| TopicConfig { name: name.into(), value: value.into() };
    TopicCreate { configs: configs.iter().map(config).collect(), ..topic_create(name, 1) }
}

pub fn growth(name: &str, partitions: u32) -> TopicAlter {
    let changes = TopicChanges { partitions: Some(partitions), ..TopicChanges::default() };
    TopicAlter { name: name.into(), changes, configs: Vec::new(), timeout_ms: 0 }
}

/// The shards of a topic's partitions, sorted and deduplicated.
pub fn shards_of(world: &mut World, topic: &str) -> Vec<u16> {
    let client = world.client(0);
    let shards: BTreeSet<u16> =
        world.describe(client, topic).places.iter().map(|place| place.shard.0).collect();
    shards.into_iter().collect()
}

#[test]
fn topic_in_a_pool_has_its_shard_for_itself_and_its_new_partitions() {
    let mut world = World::with(4, reserve);
    let client = world.client(0);
    world.call(client, 1, &creation("ticks", &[("pool", "fast")]));
    world.call(client, 1, &creation("quotes", &[("beside", "ticks")]));
    world.create_topic(client, "bulk", 12);
    world.call(client, 1, &TopicDescribe { name: GROUPS_TOPIC.into() });
    world.pass(Nanos::from_millis(500));
    for topic in ["ticks", "quotes", "bulk"] {
        world.call(client, 1, &growth(topic, 20));
        assert_eq!(world.describe(client, topic).places.len(), 20);
    }

    assert_eq!(shards_of(&mut world, "ticks"), [3]);
    assert_eq!(shards_of(&mut world, "quotes"), [3]);
    assert_eq!(shards_of(&mut world, "bulk"), [0, 1, 2]);
    assert_eq!(shards_of(&mut world, GROUPS_TOPIC), [0, 1, 2]);

    let mut state = world.nodes[0].shard.view().state().clone();
    state.apply(&state.topic_extend("letters", LaneId(1)).unwrap());
    assert_eq!(state.partition_count_of(LaneId(7)), 40, "foreign dead letters stay out");
    state.apply(&state.topic_extend("letters", LaneId(7)).unwrap());
    assert_eq!(state.partition_count_of(LaneId(7)), 41, "its own ones have a place");
}

#[test]
fn unknown_pool_and_change_of_a_pool_are_refused_with_the_way_out() {
    let mut world = World::with(2, reserve);
    let client = world.client(0);
    world.call(client, 1, &creation("ticks", &[("pool", "fast")]));
    world.create_topic(client, "bulk", 1);

    for (configs, advice) in [
        (&[("pool", "slow")][..], "pool \"slow\": no broker has it"),
        (&[("pool", "Fast")], "[a-z0-9_-]"),
        (&[("pool", "fast"), ("beside", "bulk")], "leave out `pool` or `beside`"),
    ] {
        let error = world.call(client, 1, &creation("t", configs)).error();
        assert_eq!(error.code, ErrorCode::InvalidConfig);
        assert!(error.message.contains(advice), "{error:?}");
    }
    for (topic, change) in
        [("ticks", ConfigChange::delete("pool")), ("bulk", ConfigChange::set("pool", "fast"))]
    {
        let error = world
            .call(client, 1, &TopicAlter { configs: vec![change], ..growth(topic, 1) })
            .error();
        assert!(error.message.contains("corelog topic move"), "{error:?}");
    }
}

#[test]
fn given_lanes_keep_their_records_and_take_new_topics_only_after_their_return() {
    let pools = Rc::new(RefCell::new(Vec::new()));
    let shared = Rc::clone(&pools);
    let mut world = World::with(1, move |config| config.options.pools = shared.borrow().clone());
    let (client, partitions) = world.orders(2);
    world.commit(client, partitions[0], &batch("kept", 3));

    // These are all the broker's lanes, so it needs an additional one.
    pools.replace(vec![Pool { lanes: vec![LaneId(1), LaneId(2)], ..fast(2) }]);
    world.crash_and_restart(3);
    let client = world.client(1);
    world.create_topic(client, "later", 8);
    assert_eq!(shards_of(&mut world, "orders"), [1, 2]);
    assert_eq!(shards_of(&mut world, "later"), [0]);
    assert_eq!(world.committed_end(client, partitions[0]), 3);
    let state = world.nodes[0].shard.view().state();
    assert_eq!(State::from_image(&state.image()).as_ref(), Ok(state));
    let mut state = state.clone();
    state.apply(&state.topic_extend("letters", LaneId(3)).unwrap());
    assert!(!state.reaches_pool(state.topic("letters").unwrap()));

    pools.take();
    world.crash_and_restart(1);
    let client = world.client(0);
    assert_eq!(world.create_topic(client, "last", 1).places[0].lane, LaneId(1));
    assert_eq!(world.committed_end(client, partitions[0]), 3);
}

#[test]
fn each_shard_of_a_pool_leads_one_lane() {
    let mut cluster = Cluster::with(&[3; 3], |config| {
        if config.broker.0 > 1 {
            config.options.pools = vec![fast(2)]
        }
    });
    cluster.pass(Nanos::from_secs(4));

    let view = cluster.shard(0).view();
    let cores = view.state().lanes_for(Some(fast(1).name)).map(|lane| {
        let leader = lane.leader_id().unwrap();
        (leader.0, view.shard_on(lane.id, leader).unwrap().0)
    });
    let mut cores: Vec<_> = cores.collect();
    cores.sort_unstable();
    assert_eq!(cores, [(2, 1), (2, 2), (3, 1), (3, 2)]);
    assert_eq!(State::from_image(&view.state().image()).as_ref(), Ok(view.state()));
}
