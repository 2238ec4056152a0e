//! Kafka's requests and responses, as clients send and receive them.

use corelog_kafka::message::{
    Api, FetchRequest, FetchRequestPartition, FetchRequestTopic, ProduceRequest,
    ProduceRequestPartition, ProduceRequestTopic, decode_response, encode_request,
};

use super::{Client, World};
use crate::kafka::{records_of, take_message};

impl World {
    /// Sends a request, and does not wait for its response.
    pub fn kafka_ask<R: Api>(
        &mut self,
        client: Client,
        version: i16,
        correlation: i32,
        request: &R,
    ) {
        self.send(client, &encode_request(request, version, correlation, "test"));
    }

    /// Takes the oldest received response, with its correlation id.
    pub fn kafka_take<R: Api>(
        &mut self,
        client: Client,
        version: i16,
    ) -> Option<(i32, R::Response)> {
        let message = take_message(&mut self.link(client).inbox)?;
        Some(decode_response::<R>(&message, version).expect("a valid response"))
    }

    /// Sends a request and returns its response, which must arrive immediately.
    pub fn kafka_call<R: Api>(&mut self, client: Client, version: i16, request: &R) -> R::Response {
        self.kafka_ask(client, version, 1, request);
        let (correlation, response) = self.kafka_take::<R>(client, version).expect("a response");
        assert_eq!(correlation, 1);
        response
    }
}

/// A request with `acks=all` and one native batch, for versions up to 12.
pub fn kafka_produce(topic: &str, index: i32, batch: &[u8]) -> ProduceRequest {
    let partition_data = vec![ProduceRequestPartition { index, records: records_of(batch) }];
    let topic = ProduceRequestTopic { name: topic.into(), partition_data, ..Default::default() };
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data: vec![topic] }
}

/// A fetch request for one partition that does not wait for records, for versions up to 12.
pub fn kafka_fetch(topic: &str, partition: i32, fetch_offset: i64) -> FetchRequest {
    let partitions = vec![FetchRequestPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..Default::default()
    }];
    let topic = FetchRequestTopic { topic: topic.into(), partitions, ..Default::default() };
    FetchRequest { topics: vec![topic], ..Default::default() }
}
