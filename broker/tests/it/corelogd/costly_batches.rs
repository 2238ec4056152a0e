//! Valid batches crafted to cost the broker as much time as possible. A shard that stalls loses its lanes, and the
//! watchdog kills its process.

use corelog::{Record, TopicSettings};
use corelog_protocol::batch::{
    BATCH_HEADER_BYTES, BatchBuilder, BatchView, Compression, NewRecord,
};
use corelog_protocol::compression::pack_batch;

use super::running::Process;
use super::write_config;
use crate::support::raw::RawClient;
use crate::support::real_directory;

fn batch_of_one_record() -> Vec<u8> {
    let mut builder = BatchBuilder::new(1_000, 1);
    let record = NewRecord { key: Some(b"k"), value: Some(&[0; 500]), ..NewRecord::default() };
    builder.push(&record).unwrap();
    builder.finish().to_vec()
}

/// A batch of one record whose compressed records are these bytes.
fn sealed(compression: Compression, records: &[u8]) -> Vec<u8> {
    let mut batch = [&[0; BATCH_HEADER_BYTES], records].concat();
    BatchView::parse(&batch_of_one_record()).unwrap().header().seal(compression, &mut batch);
    batch
}

/// 760,000 empty deflate blocks, followed by a small record.
fn empty_blocks() -> Vec<u8> {
    const GZIP_HEADER_BYTES: usize = 10;
    const FOUR_EMPTY_BLOCKS: [u8; 5] = [0x02, 0x08, 0x20, 0x80, 0x00];
    let packed = pack_batch(Compression::Gzip, batch_of_one_record());
    let (header, rest) = packed[BATCH_HEADER_BYTES..].split_at(GZIP_HEADER_BYTES);
    sealed(Compression::Gzip, &[header, &FOUR_EMPTY_BLOCKS.repeat(190_000), rest].concat())
}

/// One record with 8 million empty headers, which Zstandard packs into less than 1 KB.
fn many_headers() -> Vec<u8> {
    const HEADERS: usize = 8_000_000;
    // A zigzag-encoded varint of four bytes.
    let length = |number: usize| {
        [0, 7, 14, 21].map(|shift| (number << 1 >> shift) as u8 & 0x7f | u8::from(shift < 21) << 7)
    };
    // Attributes, timestamp delta, offset delta, the key "k" and a null value.
    let front = [0, 0, 0, 2, b'k', 1];
    let inner = [&front[..], &length(HEADERS), &vec![0; 2 * HEADERS]].concat();
    let record = [&length(inner.len())[..], &inner].concat();
    sealed(Compression::Zstd, &zstd::encode_all(&record[..], 1).unwrap())
}

#[test]
fn other_client_is_served_between_costly_batches() {
    const BATCHES: usize = 16;
    let Some(directory) = real_directory() else { return };
    let broker = Process::start(&write_config(directory.path(), ""), |command| command);
    let client = broker.client();
    // The broker decodes each batch of a compacted topic.
    client.admin().create_topic_with("prices", TopicSettings::compacted(1)).unwrap();
    let partition = client.admin().describe_topic("prices").unwrap().places[0].partition;
    let producer = client.producer();
    let produce = || producer.send(&Record::to("prices").key("k").value("v")).unwrap().wait();
    produce().unwrap();

    for batch in [empty_blocks(), many_headers()] {
        let mut attacker = RawClient::connect(&broker.address);
        let attack = std::thread::spawn(move || {
            (0..BATCHES).for_each(|_| attacker.send_batch(partition, &batch));
            (0..BATCHES).map(|_| attacker.receive_ack().base_offset.0).collect::<Vec<_>>()
        });
        while !attack.is_finished() {
            produce().unwrap();
        }
        let offsets = attack.join().unwrap();
        let has_other_record_between = offsets.windows(2).any(|pair| pair[0] + 1 < pair[1]);
        assert!(has_other_record_between, "{offsets:?}");
    }
}
