//! Tests that stored batches are in Kafka's format, using a real broker, batches from Kafka clients, and the
//! independent decoder in the `kafka-protocol` crate.

use std::io::Read;

use bytes::Bytes;
use corelog::{Client, Compression, Header, Offset, Position, Record};
use corelog_broker::Broker;
use corelog_protocol::compression::Codec;
use corelog_protocol::entry::EntryHeader;
use kafka_protocol::records::{RecordBatchDecoder, RecordSet};

use crate::support::raw::RawClient;
use crate::support::{PATIENCE, real_directory, small_config};

/// Bytes at the start of a Kafka batch that the broker writes.
const STAMP_BYTES: usize = 17;

/// The batches that `kafka/README.md` describes.
fn captured_batches() -> Vec<&'static [u8]> {
    let mut rest = &include_bytes!("kafka/batches.bin")[..];
    let mut batches = Vec::new();
    while let Some(len) = rest.first_chunk() {
        let (batch, after) = rest[24..].split_at(u32::from_be_bytes(*len) as usize);
        batches.push(batch);
        rest = after;
    }
    assert_eq!(batches.len(), 131);
    batches
}

/// Decodes exactly one Kafka batch, without using any Corelog code.
fn decode(batch: &[u8]) -> RecordSet {
    let codec = batch[22] & 7;
    // The decoder is built with gzip and Snappy only.
    let decompress = (codec >= 3).then_some(|data: &mut Bytes, _| {
        let mut plain = Vec::new();
        match codec {
            3 => lz4_flex::frame::FrameDecoder::new(&data[..]).read_to_end(&mut plain)?,
            _ => zstd::Decoder::new(&data[..])?.read_to_end(&mut plain)?,
        };
        Ok(Bytes::from(plain))
    });
    let mut bytes = Bytes::copy_from_slice(batch);
    let set = RecordBatchDecoder::decode_with_custom_compression(&mut bytes, decompress);
    assert!(bytes.is_empty(), "the length field covers the batch");
    set.expect("a valid Kafka batch")
}

/// The part of the first entry that a Kafka consumer gets.
fn kafka_batch(entries: &[u8]) -> &[u8] {
    &entries[EntryHeader::decode(entries).expect("an entry").kafka_range()]
}

#[test]
fn batches_of_kafka_clients_are_stored_deduplicated_and_served_unchanged_after_a_restart() {
    let Some(directory) = real_directory() else { return };
    let start = || {
        let broker = Broker::start(small_config(directory.path())).expect("it starts");
        let client = Client::builder().address(broker.address()).connect().expect("a client");
        (RawClient::connect(broker.address()), client, broker)
    };
    let (mut raw, client, broker) = start();
    client.admin().create_topic("t", 8).expect("created");
    let places = client.admin().describe_topic("t").expect("it exists").places;

    // The capture does not record partitions. Each batch goes to the first partition in which it is next in its
    // producer's sequence.
    let mut sequences = std::collections::BTreeMap::new();
    let mut ends = [0; 8];
    let mut stored = Vec::new();
    for batch in captured_batches() {
        let mut records = decode(batch).records;
        let (producer, sequence) = (records[0].producer_id, records[0].sequence);
        let next = sequences.entry(producer).or_insert([0; 8]);
        let at = next.iter().position(|&next| producer < 0 || next == sequence).expect("no gap");
        next[at] += records.len() as i32;
        let ack = raw.produce(places[at].partition, &batch[STAMP_BYTES..]);
        for record in &mut records {
            (record.offset, record.partition_leader_epoch) = (ends[at], ack.epoch.0 as i32);
            ends[at] += 1;
        }
        stored.push((at, ack, &batch[STAMP_BYTES..], records));
    }
    drop((raw, client));
    broker.stop();

    let (mut raw, client, broker) = start();
    let mut consumers: Vec<_> = (0..8)
        .map(|partition| {
            let mut consumer = client.consumer();
            consumer.assign("t", partition, Position::Beginning);
            consumer
        })
        .collect();
    for (at, ack, body, records) in stored {
        for expected in &records {
            let found = consumers[at].next_record(PATIENCE).expect("valid").expect("a record");
            assert_eq!(found.offset().0 as i64, expected.offset);
            assert_eq!(found.timestamp_ms(), expected.timestamp);
            assert_eq!(found.key(), expected.key.as_deref());
            assert_eq!(found.value(), expected.value.as_deref());
            assert!(found.headers().eq(headers_of(expected)));
        }
        let entries = raw.fetch(ack.partition, ack.base_offset);
        assert_eq!(&kafka_batch(&entries)[STAMP_BYTES..], body);
        assert_eq!(decode(kafka_batch(&entries)).records, records);
        if records[0].producer_id >= 0 {
            assert_eq!(raw.produce(ack.partition, body).base_offset, ack.base_offset);
        }
    }
    broker.stop();
}

fn headers_of(record: &kafka_protocol::records::Record) -> impl Iterator<Item = Header<'_>> {
    record.headers.iter().map(|(name, value)| Header { name, value: value.as_deref() })
}

#[test]
fn kafka_decoder_reads_batches_of_the_native_client_in_every_codec() {
    let Some(directory) = real_directory() else { return };
    let broker = Broker::start(small_config(directory.path())).expect("it starts");
    let builder = || Client::builder().address(broker.address());
    let client = builder().connect().expect("a client");
    client.admin().create_topic("t", 1).expect("created");
    let partition = client.admin().describe_topic("t").expect("it exists").places[0].partition;
    let mut raw = RawClient::connect(broker.address());
    let headers = [Header { name: "trace", value: Some(b"abc") }, Header { name: "", value: None }];
    let value_of = |offset: i64| format!("value {offset}, ").repeat(50).into_bytes();
    let time_of = |offset: i64| 1_800_000_000_000 - offset % 7 * 10_000;
    let mut next = 0;
    for compression in Compression::ALL {
        let client = builder().compression(compression).connect().expect("a client");
        let producer = client.producer();
        let offsets = next..next + 300;
        for offset in offsets.clone() {
            let (key, value) = (i64::to_be_bytes(offset), value_of(offset));
            let record = Record::to("t").key(&key).value(&value).headers(&headers);
            producer.send_and_forget(&record.timestamp_ms(time_of(offset))).expect("accepted");
        }
        while next < offsets.end {
            let set = decode(kafka_batch(&raw.fetch(partition, Offset(next as u64))));
            assert_eq!(set.compression as u8, compression.to_wire());
            for record in set.records {
                assert_eq!((record.offset, record.timestamp), (next, time_of(next)));
                assert_eq!(record.key.as_deref(), Some(&next.to_be_bytes()[..]));
                assert_eq!(record.value.as_deref(), Some(&value_of(next)[..]));
                assert!(headers_of(&record).eq(headers));
                assert!(record.producer_id >= 0);
                assert_eq!(i64::from(record.sequence), next - offsets.start);
                next += 1;
            }
        }
    }
    broker.stop();
}

#[test]
fn kafka_decoder_reads_compacted_batches_also_without_records() {
    let mut codec = Codec::default();
    let filters: [fn(i64) -> bool; 2] = [|delta| delta % 3 == 1, |_| false];
    for batch in captured_batches() {
        for keep in filters {
            let (stamp, body) = batch.split_at(STAMP_BYTES);
            let body = codec.retain(body, |it| keep(it.offset_delta.into())).expect("valid");
            let mut compacted = [stamp, &body].concat();
            compacted[8..12].copy_from_slice(&(body.len() as u32 + 5).to_be_bytes());
            let mut expected = decode(batch).records;
            let base_offset = expected[0].offset;
            expected.retain(|record| keep(record.offset - base_offset));
            assert_eq!(decode(&compacted).records, expected);
        }
    }
}
