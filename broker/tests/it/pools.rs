//! Pools of reserved cores on real brokers: their partitions, connections and disks.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::path::Path;

use corelog::cluster::{Operation, plan_balance};
use corelog::group::GroupConfig;
use corelog::transaction::TransactionalConfig;
use corelog::{BrokerId, Client, Durability, Record, TopicConfig, TopicSettings};
use corelog_broker::config::{Config, PoolSettings};
use corelog_broker::{Broker, LocalCluster};
use corelog_kafka::message::{ApiVersionsRequest, encode_request};
use corelog_protocol::message::ClientList;

use crate::bucket::restore::restore;
use crate::bucket::{attach, checkpoint, url_in, values};
use crate::support::{
    PATIENCE, builder, connect, eventually, greet, real_directory, reserve_address, send_numbered,
    small_config, with_shards,
};

/// The name of the only client that uses the pool's topic.
const OWNER: &str = "owner";

/// Two shards, of which the second is the pool "fast".
fn pooled(directory: &Path) -> Config {
    let mut config = with_shards(small_config(directory), 2);
    config.pools.push(PoolSettings::new("fast", 1));
    config
}

fn client(addresses: &[SocketAddr], name: &str) -> Client {
    builder(addresses, Durability::QuorumDurable).name(name).connect().unwrap()
}

fn create_ticks(owner: &Client) {
    let configs = [TopicConfig::pool("fast")];
    eventually(PATIENCE, || {
        owner.admin().create_topic_with_configs("ticks", TopicSettings::new(4), &configs)
    });
    send_numbered(&owner.producer(), "ticks", &mut 0, 40);
}

/// Uses a new topic outside the pool, with a transaction and a group.
fn work_as_stranger(stranger: &Client, name: &str) {
    eventually(PATIENCE, || stranger.admin().create_topic_if_missing(name, 24));
    let mut producer = stranger.transactional(TransactionalConfig::new(name)).unwrap();
    let mut transaction = producer.begin();
    for partition in 0..24 {
        transaction.send(&Record::to(name).partition(partition).value("x")).unwrap();
    }
    transaction.commit_blocking().unwrap();

    let mut member = stranger.join(GroupConfig::new(name, [name])).unwrap();
    member.recv_blocking(PATIENCE).unwrap().unwrap().done();
}

/// Asserts that the pool's shard has exactly the broker's replicas of "ticks", and only its owner's connections.
fn assert_reserved(broker: &Broker) {
    // The kernel would give about half of these connections to the pool's shard if that shard were listening.
    let mut strangers: Vec<_> = (0..12).map(|_| greet(broker.address())).collect();
    for _ in 0..12 {
        let mut kafka = connect(broker.kafka_addresses()[0]);
        kafka.write_all(&encode_request(&ApiVersionsRequest::default(), 0, 1, "stranger")).unwrap();
        kafka.read_exact(&mut [0; 4]).unwrap();
        strangers.push(kafka);
    }

    let admin = client(&[broker.address()], "operator").admin();
    let mut connections = admin.call(ClientList::default()).unwrap().connections;
    assert!(connections.len() > strangers.len());
    connections.retain(|connection| connection.shard.0 == 1 && connection.name != OWNER);
    assert_eq!(connections, []);

    eventually(PATIENCE, || {
        let admin = client(&[broker.address()], "operator").admin();
        let open = admin.status("partitions").unwrap().shards[1].values[0];
        let status = admin.cluster().unwrap();
        let places = admin.describe_topic("ticks").unwrap().places;
        let own =
            places.iter().filter_map(|place| status.lane(place.lane)?.replica(status.me)).count();
        (open == own as u64).then_some(()).ok_or((open, own))
    });
}

/// `.ci/long growth` sets the variable, and so runs this with 10,000 topics.
#[test]
fn pool_stays_reserved_through_many_topics_a_balance_a_dead_broker_and_a_restore() {
    let topic_count = if std::env::var_os("CORELOG_TEST_SCALE").is_some() { 10_000 } else { 100 };
    let Some(root) = real_directory() else { return };
    let root = root.path();
    let mut config = pooled(root);
    config.log.lanes_per_shard_max = 4;
    config.cluster.replace_after_ms = 3_000;
    let mut cluster = LocalCluster::start(&root.join("old"), 3, &config).unwrap();
    let owner = client(&cluster.addresses(), OWNER);
    let stranger = client(&cluster.addresses(), "stranger");
    let admin = stranger.admin();
    create_ticks(&owner);

    std::thread::scope(|scope| {
        for first in 0..20 {
            let admin = &admin;
            scope.spawn(move || {
                for number in (first..topic_count).step_by(20) {
                    eventually(PATIENCE, || {
                        admin.create_topic_if_missing(&format!("t{number}"), 1)
                    });
                }
            });
        }
    });
    work_as_stranger(&stranger, "first");

    cluster.join().unwrap();
    eventually(PATIENCE, || {
        admin.cluster().ok().filter(|status| status.is_member(BrokerId(4))).ok_or("broker 4 joins")
    });
    eventually(PATIENCE, || admin.carry_out_plan(plan_balance, PATIENCE, |_| {}));
    cluster.brokers().iter().flatten().for_each(assert_reserved);

    attach(&stranger, &url_in(root));
    cluster.kill(0);
    eventually(2 * PATIENCE, || {
        let lanes = admin.cluster().map_err(|error| error.to_string())?.lanes;
        let unhealed = lanes.iter().find(|lane| lane.replica(BrokerId(1)).is_some());
        unhealed.map_or(Ok(()), |lane| Err(format!("{lane:?}")))
    });
    work_as_stranger(&stranger, "second");
    send_numbered(&owner.producer(), "ticks", &mut 40, 40);
    cluster.brokers().iter().flatten().for_each(assert_reserved);

    checkpoint(&stranger);
    drop(cluster);
    restore(root, "--data new --take-over").unwrap();
    let broker = Broker::start(pooled(&root.join("new"))).unwrap();
    let stranger = client(&[broker.address()], "stranger");
    work_as_stranger(&stranger, "third");
    assert_eq!(values(&client(&[broker.address()], OWNER), "ticks").len(), 80);
    assert_reserved(&broker);
}

#[test]
fn reserved_directory_gets_the_lanes_of_its_pool_and_loses_the_others() {
    let Some(root) = real_directory() else { return };
    let mut config = pooled(root.path());
    config.data = vec![root.path().join("a"), root.path().join("b")];
    let disks = |owner: &Client| -> Vec<u16> {
        let lanes = owner.admin().cluster().unwrap().lanes;
        lanes.iter().map(|lane| lane.replicas[0].files.disk).collect()
    };
    let broker = Broker::start(config.clone()).unwrap();
    let owner = client(&[broker.address()], OWNER);
    create_ticks(&owner);
    assert_eq!(disks(&owner)[..2], [0, 1]);
    broker.stop();

    config.pools[0].data = Some(root.path().join("b"));
    let broker = Broker::start(config).unwrap();
    let owner = client(&[broker.address()], OWNER);
    eventually(PATIENCE, || (disks(&owner) == [0, 0, 1]).then_some(()).ok_or("the lanes move"));
    assert_eq!(values(&owner, "ticks").len(), 40);

    let back = Operation::MoveReplica { lane: corelog::LaneId(2), broker: BrokerId(1), disk: 1 };
    let error = owner.admin().carry_out(&back, PATIENCE, |_, _| {}).unwrap_err();
    assert!(error.to_string().contains("remove `data` from its `pools`"), "{error}");

    let load = eventually(PATIENCE, || {
        send_numbered(&owner.producer(), "ticks", &mut 0, 10);
        let loads = owner.admin().health().ok().and_then(|health| health.topic_loads);
        loads.into_iter().flatten().find(|load| load.records_in > 0).ok_or("no load")
    });
    assert_eq!((load.topic.as_str(), load.shard.0), ("ticks", 1));
}

#[test]
fn running_producer_leaves_a_shard_that_a_restart_has_reserved() {
    let Some(root) = real_directory() else { return };
    let config = Config { listen: reserve_address(), ..pooled(root.path()) };
    let broker = Broker::start(Config { pools: Vec::new(), ..config.clone() }).unwrap();
    let stranger = client(&[broker.address()], "stranger");
    stranger.admin().create_topic("bulk", 4).unwrap();
    send_numbered(&stranger.producer(), "bulk", &mut 0, 40);
    broker.stop();

    let broker = Broker::start(config).unwrap();
    let forwarded = || broker.counters().total("requests_forwarded");
    eventually(PATIENCE, || {
        let before = forwarded();
        send_numbered(&stranger.producer(), "bulk", &mut 0, 40);
        (forwarded() == before).then_some(()).ok_or("records still cross the pool's shard")
    });
}
