//! Kafka clients discover the nodes, the topics and their leaders, over real sockets.

use std::io::{Read, Write};
use std::net::SocketAddr;

use corelog::Durability;
use corelog_broker::config::{Config, NodeLayout};
use corelog_broker::{Broker, LocalCluster};
use corelog_kafka::KafkaError;
use corelog_kafka::codec::Uuid;
use corelog_kafka::message::{
    Api, ApiVersionsRequest, DescribeClusterRequest, DescribeTopicPartitionsCursor,
    DescribeTopicPartitionsRequest, DescribeTopicPartitionsRequestTopic, MetadataRequest,
    MetadataRequestTopic, MetadataResponse, decode_response, encode_request,
};

use crate::support::{
    PATIENCE, builder, connect, eventually, real_directory, small_config, with_shards,
};

/// Sends one request on a new connection. Returns `None` if the broker closes it without a response.
pub fn ask<R: Api>(address: SocketAddr, request: &R, version: i16) -> Option<R::Response> {
    let mut stream = connect(address);
    stream.write_all(&encode_request(request, version, 7, "test")).ok()?;
    let mut length = [0; 4];
    stream.read_exact(&mut length).ok()?;
    let mut bytes = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut bytes).expect("the whole response");
    Some(decode_response::<R>(&bytes, version).expect("a sound response").1)
}

fn by_names(names: &[&str], may_create: bool) -> MetadataRequest {
    let topic =
        |name: &&str| MetadataRequestTopic { name: Some((*name).into()), ..Default::default() };
    let topics = Some(names.iter().map(topic).collect());
    MetadataRequest { topics, allow_auto_topic_creation: may_create, ..Default::default() }
}

fn all_topics() -> MetadataRequest {
    MetadataRequest { topics: None, ..Default::default() }
}

/// Name, error and number of partitions of each topic.
fn summary(response: &MetadataResponse) -> Vec<(&str, KafkaError, usize)> {
    let topics = response.topics.iter();
    topics
        .map(|topic| {
            (topic.name.as_deref().unwrap_or("?"), topic.error_code, topic.partitions.len())
        })
        .collect()
}

fn nodes(response: &MetadataResponse) -> Vec<(i32, &str, u16)> {
    response
        .brokers
        .iter()
        .map(|node| (node.node_id, node.host.as_str(), node.port as u16))
        .collect()
}

fn start_with_topics(config: Config, topics: &[(&str, u32)]) -> (Broker, SocketAddr) {
    let broker = Broker::start(config).expect("it starts");
    let client =
        builder(&[broker.address()], Durability::QuorumDurable).connect().expect("it listens");
    for (name, partitions) in topics {
        eventually(PATIENCE, || client.admin().create_topic(name, *partitions));
    }
    let address = broker.kafka_addresses()[0];
    (broker, address)
}

#[test]
fn single_broker_describes_itself_and_its_topics_in_every_version() {
    let Some(directory) = real_directory() else { return };
    let (broker, address) =
        start_with_topics(small_config(directory.path()), &[("b", 3), ("a", 1)]);
    let client =
        builder(&[broker.address()], Durability::QuorumDurable).connect().expect("it listens");
    eventually(PATIENCE, || client.admin().describe_topic("__groups"));
    for version in MetadataRequest::VERSIONS {
        let request = if version == 0 { by_names(&[], true) } else { all_topics() };
        let all = ask(address, &request, version).expect("a response");
        assert_eq!(nodes(&all), [(1, "127.0.0.1", address.port())]);
        assert_eq!(summary(&all), [("a", KafkaError::NONE, 1), ("b", KafkaError::NONE, 3)]);
        let last = &all.topics[1].partitions[2];
        assert_eq!((last.partition_index, last.leader_id, last.leader_epoch), (2, 1, -1));
        assert_eq!((&last.replica_nodes[..], &last.isr_nodes[..]), (&[1][..], &[1][..]));
    }
    assert_eq!(summary(&ask(address, &by_names(&[], true), 1).expect("a response")), []);

    let topic_id =
        ask(address, &by_names(&["b"], false), 12).expect("a response").topics[0].topic_id;
    let with_id = |topic_id| MetadataRequestTopic { topic_id, name: None };
    let topics = Some(vec![with_id(Uuid([255; 16])), with_id(topic_id), with_id(topic_id)]);
    let by_ids = MetadataRequest { topics, ..Default::default() };
    assert_eq!(
        summary(&ask(address, &by_ids, 12).expect("a response")),
        [("b", KafkaError::NONE, 3), ("?", KafkaError::UNKNOWN_TOPIC_ID, 0)]
    );
    let too_early = ask(address, &by_ids, 11).expect("a response");
    assert_eq!(too_early.topics[0].error_code, KafkaError::INVALID_REQUEST);
}

#[test]
fn missing_topic_is_created_only_if_client_and_operator_allow_it() {
    let Some(directory) = real_directory() else { return };
    let mut config = small_config(directory.path());
    config.kafka.default_partitions = 4;
    let (broker, address) = start_with_topics(config.clone(), &[("a", 1)]);
    let unknown = KafkaError::UNKNOWN_TOPIC_OR_PARTITION;
    let refused = ask(address, &by_names(&["new"], false), 12).expect("a response");
    assert_eq!(summary(&refused), [("new", unknown, 0)]);
    let names = ["new", "a/b", "__groups", "__consumer_offsets", "new"];
    assert_eq!(
        summary(&ask(address, &by_names(&names, true), 12).expect("a response")),
        [
            ("__consumer_offsets", unknown, 0),
            ("__groups", unknown, 0),
            ("a/b", KafkaError::INVALID_TOPIC_EXCEPTION, 0),
            ("new", KafkaError::NONE, 4),
        ]
    );

    let many: Vec<String> = (0..40).map(|number| format!("many-{number}")).collect();
    let many = by_names(&many.iter().map(String::as_str).collect::<Vec<_>>(), true);
    let pending = || {
        let topics = ask(address, &many, 12).expect("a response").topics.into_iter();
        topics
            .map(|topic| topic.error_code)
            .filter(|code| *code != KafkaError::NONE)
            .collect::<Vec<_>>()
    };
    assert_eq!(pending(), [KafkaError::LEADER_NOT_AVAILABLE; 8]);
    assert_eq!(pending(), []);

    broker.stop();
    config.kafka.auto_create_topics = false;
    let (_broker, address) = start_with_topics(config, &[]);
    let refused = ask(address, &by_names(&["other"], true), 12).expect("a response");
    assert_eq!(summary(&refused), [("other", unknown, 0)]);
}

#[test]
fn cursor_leads_through_all_partitions_once() {
    let Some(directory) = real_directory() else { return };
    let topics = [("a", 2), ("b", 3), ("c", 1)];
    let (_broker, address) = start_with_topics(small_config(directory.path()), &topics);
    let named = |name: &&str| DescribeTopicPartitionsRequestTopic { name: (*name).into() };
    let pages = |names: &[&str]| {
        let topics = names.iter().map(named).collect();
        let mut request =
            DescribeTopicPartitionsRequest { topics, response_partition_limit: 2, cursor: None };
        let mut pages = Vec::new();
        loop {
            let page = ask(address, &request, 0).expect("a response");
            let mut words = Vec::new();
            for topic in &page.topics {
                let name = topic.name.as_deref().unwrap_or_default();
                words.extend(
                    topic.partitions.iter().map(|part| format!("{name}{}", part.partition_index)),
                );
                if topic.error_code != KafkaError::NONE {
                    words.push(format!("{name}!{}", topic.error_code.0));
                }
            }
            pages.push(words.join(" "));
            let Some(next) = page.next_cursor else { return pages };
            let (topic_name, partition_index) = (next.topic_name, next.partition_index);
            request.cursor = Some(DescribeTopicPartitionsCursor { topic_name, partition_index });
        }
    };
    assert_eq!(pages(&[]), ["a0 a1", "b0 b1", "b2 c0"]);
    assert_eq!(pages(&["bb", "b"]), ["b0 b1", "b2 bb!3"]);

    let cursor = Some(DescribeTopicPartitionsCursor { topic_name: "a".into(), partition_index: 0 });
    let foreign =
        DescribeTopicPartitionsRequest { topics: vec![named(&"b")], cursor, ..Default::default() };
    let refused = ask(address, &foreign, 0).expect("a response");
    assert_eq!(refused.topics[0].error_code, KafkaError::INVALID_REQUEST);
}

#[test]
fn with_a_node_per_shard_each_port_belongs_to_its_shard() {
    let Some(directory) = real_directory() else { return };
    let mut config = with_shards(small_config(directory.path()), 2);
    config.kafka.nodes = NodeLayout::Shards;
    config.kafka.advertise = "no.such.host:500".into();
    let (broker, _) = start_with_topics(config, &[("a", 4)]);
    assert_eq!(broker.kafka_addresses().len(), 2);
    for (shard, &address) in (0..).zip(broker.kafka_addresses()) {
        let id = 1000 + i32::from(shard);
        let all = ask(address, &all_topics(), 13).expect("a response");
        assert_eq!(nodes(&all)[usize::from(shard)], (id, "no.such.host", 500 + shard));
        assert_eq!(all.controller_id, 1000);
        assert!(all.topics[0].partitions.iter().any(|partition| partition.leader_id == id));
        // The broker rejects this request if it reaches a different node.
        let expects = ApiVersionsRequest {
            client_software_name: "test".into(),
            client_software_version: "1".into(),
            cluster_id: all.cluster_id,
            node_id: id,
        };
        assert_eq!(ask(address, &expects, 5).expect("a response").error_code, KafkaError::NONE);
    }
}

/// Waits until a broker lists `node_count` nodes, and a leader for each partition of its only topic.
pub fn settled(address: SocketAddr, node_count: usize) -> MetadataResponse {
    eventually(PATIENCE, || {
        let all = ask(address, &by_names(&["a"], true), 13).ok_or("closed".to_owned())?;
        let partitions = &all.topics[0].partitions;
        let are_led = !partitions.is_empty() && partitions.iter().all(|part| part.leader_id > 0);
        if are_led && all.brokers.len() == node_count { Ok(all) } else { Err(format!("{all:?}")) }
    })
}

#[test]
fn dead_broker_is_left_out_until_it_returns_under_its_new_name() {
    let Some(directory) = real_directory() else { return };
    let mut settings = small_config(directory.path());
    settings.kafka.default_partitions = 6;
    let rack = |at: usize, config: &mut Config| config.cluster.rack = format!("r{at}");
    let mut cluster =
        LocalCluster::start_each(directory.path(), 3, &settings, rack).expect("they start");
    let addresses = cluster.kafka_addresses();
    let all = settled(addresses[1], 3);
    let expected: Vec<_> =
        (1..).zip(&addresses).map(|(id, at)| (id, "127.0.0.1", at.port())).collect();
    assert_eq!((nodes(&all), all.controller_id), (expected, 2));
    assert_eq!(all.brokers[2].rack.as_deref(), Some("r2"));
    eventually(PATIENCE, || {
        let all = settled(addresses[1], 3);
        let are_in_sync = all.topics[0].partitions.iter().all(|part| part.isr_nodes.len() == 3);
        if are_in_sync { Ok(()) } else { Err(all) }
    });

    cluster.kill(2);
    for partition in &settled(addresses[0], 2).topics[0].partitions {
        assert!(partition.leader_id != 3 && !partition.isr_nodes.contains(&3), "{partition:?}");
        assert_eq!((partition.replica_nodes.len(), &partition.offline_replicas[..]), (3, &[3][..]));
    }
    let with_fenced = DescribeClusterRequest { include_fenced_brokers: true, ..Default::default() };
    let fenced = |request: &DescribeClusterRequest| {
        let described = eventually(PATIENCE, || ask(addresses[0], request, 2).ok_or("closed"));
        assert_eq!(Some(&described.cluster_id), all.cluster_id.as_ref());
        described.brokers.iter().map(|node| node.is_fenced).collect::<Vec<_>>()
    };
    assert_eq!(fenced(&with_fenced), [false, false, true]);
    assert_eq!(fenced(&DescribeClusterRequest::default()), [false, false]);

    let mut renamed = cluster.config(2).clone();
    renamed.kafka.advertise = "no.such.host:500".into();
    let third = Broker::start(renamed).expect("it starts");
    eventually(PATIENCE, || {
        let all = settled(addresses[0], 3);
        if nodes(&all)[2] == (3, "no.such.host", 500) { Ok(()) } else { Err(all) }
    });

    // Without a quorum, this broker cannot know which topics the others have created.
    third.abort();
    cluster.kill(1);
    assert_eq!(ask(addresses[0], &by_names(&["b"], false), 13), None);
    assert_eq!(ask(addresses[0], &all_topics(), 13), None);
}

/// franz-go fails its records after a clean close, unless it has already received a response on that connection.
#[test]
fn refused_first_request_of_franz_go_resets_its_connection() {
    let Some(directory) = real_directory() else { return };
    let broker = Broker::start(small_config(directory.path())).expect("it starts");
    let address = broker.kafka_addresses()[0];
    settled(address, 1);

    let end_after_refusal = |software: &str| {
        let mut stream = connect(address);
        let greeting =
            ApiVersionsRequest { client_software_name: software.into(), ..Default::default() };
        stream.write_all(&encode_request(&greeting, 3, 1, "test")).unwrap();
        let mut length = [0; 4];
        stream.read_exact(&mut length).unwrap();
        stream.read_exact(&mut vec![0; u32::from_be_bytes(length) as usize]).unwrap();

        let unknown_api = [0, 0, 0, 10, 0x7f, 0x7f, 0, 0, 0, 0, 0, 2, 0xff, 0xff];
        stream.write_all(&unknown_api).unwrap();
        stream.read(&mut length).map_err(|error| error.kind())
    };
    assert_eq!(end_after_refusal("kgo"), Err(std::io::ErrorKind::ConnectionReset));
    assert_eq!(end_after_refusal("apache-kafka-java"), Ok(0));
}
