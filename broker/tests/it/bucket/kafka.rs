//! Kafka's view of tiered storage: the default of its config, and the earliest local offset.

use corelog::Record;
use corelog_broker::Broker;
use corelog_kafka::message::{
    DescribeConfigsRequest, DescribeConfigsRequestResource, ListOffsetsRequest,
    ListOffsetsRequestPartition, ListOffsetsRequestTopic,
};

use super::{attach, checkpoint, connect, url_in};
use crate::kafka_nodes::ask;
use crate::support::{PATIENCE, eventually, real_directory, small_config};

const EARLIEST: i64 = -2;
const EARLIEST_LOCAL: i64 = -4;

fn remote_storage_enable(broker: &Broker) -> String {
    let resources = vec![DescribeConfigsRequestResource {
        resource_type: 2,
        resource_name: "orders".into(),
        configuration_keys: Some(vec!["remote.storage.enable".into()]),
    }];
    let request = DescribeConfigsRequest { resources, ..Default::default() };
    let response = ask(broker.kafka_addresses()[0], &request, 4).unwrap();
    response.results[0].configs[0].value.clone().unwrap()
}

fn offset_at(broker: &Broker, timestamp: i64) -> i64 {
    let partitions = vec![ListOffsetsRequestPartition { timestamp, ..Default::default() }];
    let topics = vec![ListOffsetsRequestTopic { name: "orders".into(), partitions }];
    let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
    ask(broker.kafka_addresses()[0], &request, 8).unwrap().topics[0].partitions[0].offset
}

#[test]
fn bucket_turns_remote_storage_on_and_moves_only_the_earliest_local_offset() {
    let Some(root) = real_directory() else { return };
    let broker = Broker::start(small_config(&root.path().join("data"))).unwrap();
    let client = connect(&broker);
    client.admin().create_topic("orders", 1).unwrap();
    let value = vec![7; 100_000];
    for _ in 0..120 {
        client.producer().send(&Record::to("orders").value(&value)).unwrap().wait().unwrap();
    }
    assert_eq!(remote_storage_enable(&broker), "false");
    assert_eq!(offset_at(&broker, EARLIEST_LOCAL), 0);

    attach(&client, &url_in(root.path()));
    checkpoint(&client);
    assert_eq!(remote_storage_enable(&broker), "true");
    eventually(PATIENCE, || {
        (offset_at(&broker, EARLIEST_LOCAL) > 0).then_some(()).ok_or("nothing is evicted")
    });
    assert_eq!(offset_at(&broker, EARLIEST), 0);
}
