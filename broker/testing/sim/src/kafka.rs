//! Kafka's message and batch framing, as a client sees it.

use corelog_controller::nodes::{KafkaEndpoint, NodeLayout};
use corelog_kafka::codec::Records;
use corelog_protocol::batch::{BATCH_FORMAT, BatchView};

/// The port of each broker's first Kafka node.
pub const KAFKA_PORT: u16 = 9092;

/// The correlation ids of a login's requests. No other request has a negative one.
pub const LOGIN_HANDSHAKE: i32 = -1;
pub const LOGIN_CHALLENGE: i32 = -2;
/// The response to this request says whether the login has succeeded.
pub const LOGIN_END: i32 = -3;
/// The version of SaslAuthenticate in a login.
pub const SASL_VERSION: i16 = 2;

/// Base offset, length, leader epoch and magic byte, which precede the checksum of a batch.
const PREFIX_BYTES: usize = 17;
/// The length in the prefix counts the bytes after it.
const LENGTH_END: usize = 12;

/// A batch in a Fetch response.
#[derive(Debug)]
pub struct FetchedBatch<'a> {
    pub base_offset: u64,
    pub leader_epoch: i32,
    pub view: BatchView<'a>,
}

/// The address that the broker with this index advertises to Kafka clients.
pub fn endpoint(broker: usize, layout: NodeLayout) -> KafkaEndpoint {
    KafkaEndpoint { host: format!("broker-{broker}").into(), port: KAFKA_PORT, layout }
}

/// Removes the first message from the received bytes, if it is complete. Returns it without its length prefix.
pub fn take_message(received: &mut Vec<u8>) -> Option<Vec<u8>> {
    let end = 4 + u32::from_be_bytes(*received.first_chunk()?) as usize;
    let message = received.get(4..end)?.to_vec();
    received.drain(..end);
    Some(message)
}

/// The correlation id of a response, which is given without its length prefix.
pub fn correlation_of(response: &[u8]) -> Option<i32> {
    response.first_chunk().map(|bytes| i32::from_be_bytes(*bytes))
}

/// Returns a native batch as a Kafka producer sends it.
pub fn records_of(batch: &[u8]) -> Records {
    let length = (PREFIX_BYTES - LENGTH_END + batch.len()) as i32;
    let (base_offset, leader_epoch) = (0i64.to_be_bytes(), (-1i32).to_be_bytes());
    let parts: [&[u8]; 5] =
        [&base_offset, &length.to_be_bytes(), &leader_epoch, &[BATCH_FORMAT], batch];
    Records::Bytes(parts.concat())
}

/// Splits fetched records into their batches.
///
/// # Panics
/// If a batch is incomplete or fails its checksum.
pub fn batches_of(records: &Records) -> Vec<FetchedBatch<'_>> {
    let (mut rest, mut batches) = (records.bytes(), Vec::new());
    while !rest.is_empty() {
        let word =
            |at: usize| i32::from_be_bytes(*rest[at..].first_chunk().expect("a whole prefix"));
        let (batch, behind) = rest.split_at(LENGTH_END + word(8) as usize);
        assert_eq!(batch[PREFIX_BYTES - 1], BATCH_FORMAT, "the magic byte of a fetched batch");
        batches.push(FetchedBatch {
            base_offset: u64::from_be_bytes(*batch.first_chunk().expect("a whole prefix")),
            leader_epoch: word(LENGTH_END),
            view: BatchView::parse_stored(&batch[PREFIX_BYTES..]).expect("an intact batch"),
        });
        rest = behind;
    }
    batches
}
