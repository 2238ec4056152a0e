//! A client is given the addresses of the listener that it connected through.

use std::net::{SocketAddr, TcpListener};

use corelog::{Client, Durability};
use corelog_broker::config::{Config, Listener, NodeLayout};
use corelog_broker::{Broker, LocalCluster};
use corelog_kafka::KafkaError;
use corelog_kafka::codec::Records;
use corelog_kafka::message::{
    DescribeClusterRequest, FetchRequest, FetchRequestPartition, FetchRequestTopic,
    FindCoordinatorRequest, MetadataRequest, ProduceRequest, ProduceRequestPartition,
    ProduceRequestTopic,
};
use corelog_protocol::batch::{BatchBuilder, NewRecord};

use crate::kafka_nodes::{ask, settled};
use crate::support::{
    PATIENCE, builder, eventually, real_directory, send_numbered, small_config, with_shards,
};

/// Returns a free port. Each test has its own loopback address, so that the following ports are free too.
fn free_address(host: u8) -> SocketAddr {
    let is_free = |address: &SocketAddr| {
        (1..6).all(|above| {
            TcpListener::bind((address.ip(), address.port().saturating_add(above))).is_ok()
        })
    };
    eventually(PATIENCE, || {
        let address =
            TcpListener::bind(SocketAddr::from(([127, 0, 9, host], 0))).unwrap().local_addr();
        address.ok().filter(is_free).ok_or("a next port is taken")
    })
}

fn above(first: SocketAddr, ports: u16) -> SocketAddr {
    SocketAddr::new(first.ip(), first.port() + ports)
}

fn outside(listen: SocketAddr, advertised: impl ToString) -> Vec<Listener> {
    vec![format!("outside {listen} {}", advertised.to_string()).try_into().unwrap()]
}

fn advertised_nodes(address: SocketAddr, count: usize) -> Vec<String> {
    let nodes = settled(address, count).brokers.into_iter();
    nodes.map(|node| format!("{} {}:{}", node.node_id, node.host, node.port)).collect()
}

#[test]
fn each_listener_of_a_lone_broker_has_a_port_for_each_shard() {
    let Some(directory) = real_directory() else { return };
    let first = free_address(1);
    let mut config = with_shards(small_config(directory.path()), 2);
    config.kafka.nodes = NodeLayout::Shards;
    config.kafka.advertise = "kafka:9092".into();
    config.kafka.listeners = outside(first, "localhost:29092");
    let broker = Broker::start(config).expect("it starts");

    for shard in 0..2 {
        let inside = broker.kafka_addresses()[usize::from(shard)];
        assert_eq!(advertised_nodes(inside, 2), ["1000 kafka:9092", "1001 kafka:9093"]);
        let outside = advertised_nodes(above(first, shard), 2);
        assert_eq!(outside, ["1000 localhost:29092", "1001 localhost:29093"]);
    }
}

#[test]
fn two_listeners_on_one_port_refuse_the_start() {
    let Some(directory) = real_directory() else { return };
    let address = free_address(2);
    let mut config = small_config(directory.path());
    config.listeners = outside(address, address);
    config.kafka.listeners = outside(address, address);
    let error = Broker::start(config).expect_err("the port is taken").to_string();
    assert!(error.contains(&format!("Cannot listen on {address}")), "{error}");
}

#[test]
fn every_kafka_response_has_the_addresses_of_the_clients_listener() {
    let Some(directory) = real_directory() else { return };
    let first = free_address(3);
    let mut settings = small_config(directory.path());
    settings.kafka.default_partitions = 6;
    settings.kafka.listeners = outside(first, "far:501");
    let cluster = LocalCluster::start(directory.path(), 3, &settings).expect("they start");
    eventually(PATIENCE, || {
        let nodes = advertised_nodes(first, 3);
        assert_eq!(nodes[0], "1 far:501", "a client could not come back to this broker");
        if nodes == ["1 far:501", "2 far:502", "3 far:503"] { Ok(()) } else { Err(nodes) }
    });
    assert!(
        advertised_nodes(cluster.kafka_addresses()[0], 3)
            .iter()
            .all(|node| node.contains("127.0.0.1"))
    );
    let assert_far = |id: i32, host: &str, port: i32| assert_eq!((host, port), ("far", 500 + id));

    let described =
        eventually(PATIENCE, || ask(first, &DescribeClusterRequest::default(), 1).ok_or("closed"));
    assert_far(
        described.brokers[1].broker_id,
        &described.brokers[1].host,
        described.brokers[1].port,
    );

    let find =
        FindCoordinatorRequest { coordinator_keys: vec!["group".into()], ..Default::default() };
    let coordinator = eventually(PATIENCE, || {
        let found = ask(first, &find, 4).and_then(|mut response| response.coordinators.pop());
        found.filter(|found| found.error_code == KafkaError::NONE).ok_or("no coordinator")
    });
    assert_far(coordinator.node_id, &coordinator.host, coordinator.port);

    // Broker 1 does not lead all partitions, and names the other leaders.
    let partition = |partition| FetchRequestPartition { partition, ..Default::default() };
    let topic_id = settled(first, 3).topics[0].topic_id;
    let topic = FetchRequestTopic {
        topic_id,
        partitions: (0..6).map(partition).collect(),
        ..Default::default()
    };
    let mut fetch = FetchRequest { topics: vec![topic], ..Default::default() };
    fetch.topics[0].partitions.iter_mut().for_each(|partition| partition.current_leader_epoch = 0);
    let leader = eventually(PATIENCE, || {
        ask(first, &fetch, 16)
            .and_then(|mut response| response.node_endpoints.pop())
            .ok_or("no leader")
    });
    assert_far(leader.node_id, &leader.host, leader.port);

    let mut batch = BatchBuilder::new(1 << 10, 1);
    batch.push(&NewRecord { timestamp: 0, key: None, value: None, headers: &[] }).unwrap();
    let batch = batch.finish();
    // Kafka's batches begin with a base offset, the length, a leader epoch and the format.
    let length = (batch.len() as u32 + 5).to_be_bytes();
    let bytes = [&[0; 8][..], &length, &[255, 255, 255, 255, 2], batch].concat();
    let partition =
        |index| ProduceRequestPartition { index, records: Records::Bytes(bytes.clone()) };
    let partition_data = (0..6).map(partition).collect();
    let topic_data =
        vec![ProduceRequestTopic { name: "a".into(), partition_data, ..Default::default() }];
    let produce =
        ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data };
    let leader = eventually(PATIENCE, || {
        ask(first, &produce, 10)
            .and_then(|mut response| response.node_endpoints.pop())
            .ok_or("no leader")
    });
    assert_far(leader.node_id, &leader.host, leader.port);

    // With this many partitions, a shard shares the list of all topics among its clients.
    let client = builder(&cluster.addresses(), Durability::QuorumDurable).connect().unwrap();
    eventually(PATIENCE, || client.admin().create_topic_if_missing("wide", 3_000));
    let all_topics = MetadataRequest { topics: None, ..Default::default() };
    for (address, host) in [(cluster.kafka_addresses()[0], "127.0.0.1"), (first, "far")] {
        let all = eventually(PATIENCE, || ask(address, &all_topics, 12).ok_or("closed"));
        assert_eq!((all.topics.len(), all.brokers[0].host.as_str()), (2, host));
    }
}

#[test]
fn native_client_with_tls_uses_only_the_addresses_of_its_listener() {
    let Some(directory) = real_directory() else { return };
    let first = free_address(4);
    let mut settings = with_shards(small_config(directory.path()), 2);
    settings.listeners = outside(first, first);
    settings.kafka.listeners = outside(above(first, 3), "far:501");
    let cluster = LocalCluster::start_secure(directory.path(), 3, &settings).expect("they start");
    let connect = |address: SocketAddr| {
        let profile = cluster.admin_profile().unwrap().addresses(vec![address.to_string()]);
        Client::builder().profile(&profile).connect().unwrap()
    };
    let expected: Vec<SocketAddr> = (0..3).map(|broker| above(first, broker)).collect();
    let addresses_for = |client: &Client| {
        let topic = eventually(PATIENCE, || client.admin().describe_topic("a"));
        topic.brokers.places.iter().map(|broker| broker.address).collect::<Vec<_>>()
    };

    let inside = connect(cluster.addresses()[0]);
    eventually(PATIENCE, || inside.admin().create_topic_if_missing("a", 6));
    eventually(PATIENCE, || {
        let addresses = addresses_for(&connect(first));
        if addresses == expected { Ok(()) } else { Err(addresses) }
    });
    assert_eq!(addresses_for(&inside), cluster.addresses());

    let outside = connect(first);
    send_numbered(&outside.producer(), "a", &mut 0, 60);
    let status = eventually(PATIENCE, || outside.admin().cluster());
    assert_eq!(
        (status.brokers[2].address, status.brokers[2].kafka.as_str()),
        (expected[2], "far:503")
    );
    eventually(PATIENCE, || {
        let peers = outside.admin().health().map(|health| health.peers).unwrap_or_default();
        let is_outside = |address: &str| expected.iter().any(|known| known.to_string() == address);
        let are_outside = peers.len() == 2 && peers.iter().all(|peer| is_outside(&peer.address));
        if are_outside { Ok(()) } else { Err(peers) }
    });
}

#[test]
fn broker_without_the_listener_keeps_its_main_address_and_is_a_finding() {
    let Some(directory) = real_directory() else { return };
    let first = free_address(5);
    let mut settings = small_config(directory.path());
    settings.kafka.listeners = outside(first, "far:501");
    let forget = |at: usize, config: &mut Config| config.kafka.listeners.retain(|_| at != 2);
    let cluster =
        LocalCluster::start_each(directory.path(), 3, &settings, forget).expect("they start");

    let client = builder(&cluster.addresses(), Durability::QuorumDurable).connect().unwrap();
    eventually(PATIENCE, || {
        let mut findings =
            client.admin().health().map(|health| health.findings).unwrap_or_default();
        findings.retain(|finding| finding.condition == "listener_missing");
        match &findings[..] {
            [only]
                if only.subject == "3"
                    && only.summary.contains("\"outside\" in `kafka.listeners`") =>
            {
                Ok(())
            }
            _ => Err(findings),
        }
    });
    let main = format!("3 {}", cluster.kafka_addresses()[2]);
    assert_eq!(advertised_nodes(first, 3), ["1 far:501", "2 far:502", &main]);
}
