//! The brokers and topics that Kafka's Metadata reports while brokers are paused or cut off.

use corelog_base::io::time::Nanos;
use corelog_controller::nodes::{KafkaEndpoint, NodeLayout};
use corelog_kafka::message::{MetadataRequest, MetadataResponse, decode_response, encode_request};
use corelog_shard::event::Event;
use corelog_sim::cluster::Cluster;

const MOMENT: Nanos = Nanos::from_millis(100);
const SECOND: Nanos = Nanos::from_secs(1);

/// Starts three brokers with two shards each, and creates the topic "t" with a partition in each lane.
fn begun() -> Cluster {
    let mut cluster = Cluster::with(&[2; 3], |config| {
        config.log.lanes_per_shard = 1;
        let host = format!("host{}", config.broker).into();
        config.kafka_endpoint =
            Some(KafkaEndpoint { host, port: 9092, layout: NodeLayout::Brokers });
    });
    pass_with_reports(&mut cluster, 3, &[0, 1, 2]);
    cluster.create_topic("t", 6, None, MOMENT);
    cluster
}

/// Advances time while these brokers send a health report every second, as their drivers would.
fn pass_with_reports(cluster: &mut Cluster, seconds: u32, brokers: &[usize]) {
    for _ in 0..seconds {
        for &broker in brokers {
            cluster.world(broker).tell(0, Event::HealthReported { report: vec![0; 8] });
        }
        cluster.pass(SECOND);
    }
}

/// Asks shard 1 of a broker for all topics. Returns `None` if there is no response.
fn metadata(cluster: &mut Cluster, broker: usize, wait: Nanos) -> Option<MetadataResponse> {
    let request = MetadataRequest { topics: None, ..Default::default() };
    let client = cluster.world(broker).connect_kafka(1);
    cluster.world(broker).send(client, &encode_request(&request, 13, 7, "test"));
    cluster.pass(wait);
    let bytes = cluster.world(broker).take_bytes(client);
    Some(decode_response::<MetadataRequest>(bytes.get(4..)?, 13).unwrap().1)
}

fn node_ids(response: &MetadataResponse) -> Vec<i32> {
    response.brokers.iter().map(|node| node.node_id).collect()
}

#[test]
fn paused_broker_is_left_out_although_its_links_stay_up() {
    let mut cluster = begun();
    cluster.freeze(2);
    pass_with_reports(&mut cluster, 4, &[0, 1]);
    assert_eq!(cluster.links_up(0, 0), 2);
    let response = metadata(&mut cluster, 0, MOMENT).unwrap();
    assert_eq!(node_ids(&response), [1, 2]);
    for partition in &response.topics[0].partitions {
        assert!([1, 2].contains(&partition.leader_id), "{partition:?}");
        assert_eq!(partition.offline_replicas, [3]);
    }

    cluster.thaw(2);
    cluster.reconnect(2);
    pass_with_reports(&mut cluster, 2, &[0, 1, 2]);
    assert_eq!(node_ids(&metadata(&mut cluster, 0, MOMENT).unwrap()), [1, 2, 3]);
}

#[test]
fn leader_is_listed_by_a_broker_that_cannot_reach_it() {
    let mut cluster = begun();
    let controller = cluster.metadata_leader().unwrap();
    let (asked, other) = ((controller + 1) % 3, (controller + 2) % 3);
    cluster.cut(asked, other);
    pass_with_reports(&mut cluster, 4, &[0, 1, 2]);
    let response = metadata(&mut cluster, asked, MOMENT).unwrap();
    assert_eq!(node_ids(&response), [1, 2, 3]);
    let partitions = &response.topics[0].partitions;
    assert!(partitions.iter().any(|partition| partition.leader_id == other as i32 + 1));
}

#[test]
fn broker_that_is_cut_off_gives_no_list_of_topics() {
    let mut cluster = begun();
    cluster.isolate(2);
    assert_eq!(metadata(&mut cluster, 2, Nanos::from_secs(2)), None);
    cluster.create_topic("u", 1, None, SECOND);

    cluster.reconnect(2);
    pass_with_reports(&mut cluster, 5, &[0, 1, 2]);
    assert_eq!(metadata(&mut cluster, 2, MOMENT).unwrap().topics.len(), 2);
}
