//! Tests of the public interface of batches.

use super::*;
use crate::ErrorCode;
use crate::checksum::Crc;
use crate::ids::ProducerId;

fn record(timestamp: i64, value: &[u8]) -> NewRecord<'_> {
    NewRecord { timestamp, value: Some(value), ..NewRecord::default() }
}

#[test]
fn record_overhead_is_at_most_24_bytes() {
    let mut worst = 0;
    let key = vec![b'k'; 1 << 20];
    let value = vec![b'v'; 16 << 20];
    for key_len in [0, 1, 126, 127, 16_382, 16_383, 1 << 20] {
        for value_len in [0, 1, 100, 126, 127, 16_383, 1 << 20, 16 << 20] {
            // Time spans between records of up to a day, and of 30 years in either direction.
            for later_ms in [0, 1, 1_000, 86_400_000, 946_080_000_000, -946_080_000_000] {
                let mut builder = BatchBuilder::new(1 << 26, 10);
                builder.push(&record(1_800_000_000_000, b"")).unwrap();
                let before = builder.len_bytes();
                let record = NewRecord {
                    timestamp: 1_800_000_000_000 + later_ms,
                    key: Some(&key[..key_len]),
                    value: Some(&value[..value_len]),
                    headers: &[],
                };
                builder.push(&record).unwrap();
                let bytes = builder.len_bytes() - before;
                assert!(bytes <= record_bytes_max(&record));
                worst = worst.max(bytes - key_len - value_len);
            }
        }
    }
    println!("worst overhead: {worst} B per record");
    assert!(worst <= 24, "{worst}");
    // A typical batch: values of 100 bytes without keys, within 8 s of the first record.
    let mut builder = BatchBuilder::new(1 << 20, 1000);
    for ms in 0..1000 {
        builder.push(&record(1_800_000_000_000 + 8 * ms, &[b'v'; 100])).unwrap();
    }
    let overhead = builder.len_bytes() - BATCH_HEADER_BYTES - 100_000;
    assert!(overhead <= 11 * 1000, "{overhead}");
}

#[test]
fn records_round_trip_without_copying() {
    let headers = [Header { name: "a", value: Some(b"1") }, Header { name: "b", value: None }];
    let given = [
        NewRecord { timestamp: i64::MIN, key: None, value: None, headers: &[] },
        NewRecord { timestamp: -1, key: Some(b""), value: Some(b""), headers: &headers },
        NewRecord {
            timestamp: i64::MIN + 1,
            key: Some(b"k"),
            value: Some(&[7; 300]),
            headers: &[],
        },
    ];
    let mut builder = BatchBuilder::new(1 << 16, 10);
    for record in &given {
        builder.push(record).unwrap();
    }
    let bytes = builder.finish();
    let view = BatchView::parse(bytes).unwrap();
    assert_eq!(view.header().max_timestamp, -1);
    assert_eq!(view.header().base_timestamp, i64::MIN);
    let inside = bytes.as_ptr_range();
    for (given, read) in given.iter().zip(view.records()) {
        let read = read.unwrap();
        assert_eq!(
            (read.timestamp, read.key, read.value),
            (given.timestamp, given.key, given.value)
        );
        assert!(read.headers().eq(given.headers.iter().copied()));
        // The value is not copied. An empty one may start at the very end of the batch.
        let value = read.value.unwrap_or_default();
        assert!(value.is_empty() || inside.contains(&value.as_ptr()));
    }
    assert_eq!(view.records().count(), given.len());
}

#[test]
fn rejected_record_leaves_the_batch_unchanged() {
    let mut builder = BatchBuilder::new(BATCH_HEADER_BYTES + 24, 2);
    builder.push(&record(0, &[1; 5])).unwrap();
    let before = builder.finish().to_vec();

    let refusals = [
        (record(0, &[1; 20]), PushError::TooLarge { bytes: 71, bytes_max: 68 }),
        (record(0, &[1; 6]), PushError::Full),
        (record(i64::MAX, b""), PushError::Full),
    ];
    for (record, error) in refusals {
        assert_eq!(builder.push(&record), Err(error));
        assert_eq!(builder.finish(), before);
    }

    // Five more bytes just fit. Then the batch has the maximum number of records.
    builder.push(&record(0, &[1; 5])).unwrap();
    assert_eq!(builder.len_bytes(), BATCH_HEADER_BYTES + 24);
    assert_eq!(builder.push(&NewRecord::default()), Err(PushError::Full));
    assert_eq!(BatchView::parse(builder.finish()).unwrap().header().record_count, 2);

    let mut builder = BatchBuilder::new(1000, 3);
    builder.push(&record(i64::MIN, b"")).unwrap();
    assert_eq!(builder.push(&record(0, b"")), Err(PushError::TimestampSpread));
    assert_eq!(builder.record_count(), 1);
}

#[test]
fn reused_builder_starts_without_a_producer() {
    let mut builder = BatchBuilder::new(1000, 3);
    builder.set_producer(ProducerId(5), 6, 7);
    builder.push(&record(9, b"first")).unwrap();
    let first = builder.take(vec![0xee; 100]);
    let view = BatchView::parse(&first).unwrap();
    let header = view.header();
    assert_eq!(
        (header.producer_id, header.producer_epoch, header.base_sequence),
        (ProducerId(5), 6, 7)
    );
    assert!(builder.is_empty());

    builder.push(&record(3, b"second")).unwrap();
    let second = builder.finish();
    let view = BatchView::parse(second).unwrap();
    assert_eq!(view.header().producer_id, ProducerId::NONE);
    assert_eq!((view.header().base_timestamp, view.header().max_timestamp), (3, 3));
    assert_eq!(view.records().next().unwrap().unwrap().value, Some(&b"second"[..]));
}

#[test]
#[should_panic(expected = "an empty batch does not exist")]
fn finishing_an_empty_batch_panics() {
    BatchBuilder::new(1000, 1).finish();
}

#[test]
fn incremental_checksum_equals_the_stored_one() {
    let mut builder = BatchBuilder::new(10_000, 100);
    builder.push(&record(0, &[3; 5000])).unwrap();
    let bytes = builder.finish();
    let mut crc = Crc::new();
    bytes[4..].chunks(777).for_each(|piece| crc.update(piece));
    let view = BatchView::check_header(bytes).unwrap();
    assert_eq!(crc.value(), view.stored_crc());
    assert_eq!(view.check_crc_against(crc.value()), Ok(()));
    let error = view.check_crc_against(1).unwrap_err();
    assert_eq!(error, BatchError::Crc { stored: crc.value(), computed: 1 });
    assert_eq!(error.code(), ErrorCode::CorruptBatch);
}

#[test]
fn header_can_be_checked_before_the_records_arrive() {
    let mut builder = BatchBuilder::new(10_000, 100);
    builder.push(&record(0, &[3; 5000])).unwrap();
    let bytes = builder.finish();
    let header = BatchHeader::check(&bytes[..BATCH_HEADER_BYTES], bytes.len()).unwrap();
    assert_eq!(BATCH_HEADER_BYTES + header.records_len as usize, bytes.len());
    assert!(BatchHeader::check(&bytes[..BATCH_HEADER_BYTES], BATCH_HEADER_BYTES + 6).is_err());
}

/// Returns a valid batch of two records with some header bytes replaced and a corrected checksum.
fn doctored(at: usize, field: &[u8]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(1000, 10);
    builder.push(&record(100, b"a")).unwrap();
    builder.push(&record(50, b"b")).unwrap();
    let mut bytes = builder.finish().to_vec();
    bytes[at..at + field.len()].copy_from_slice(field);
    crate::checksum::seal_body(&mut bytes);
    bytes
}

#[test]
fn inconsistent_header_is_rejected_despite_valid_checksum() {
    let verdict = |at, field: &[u8]| BatchView::parse(&doctored(at, field)).map(|_| ());
    assert_eq!(verdict(4, &[0]), Ok(()));
    // Unknown codec, append time, transactional, control, delete horizon, unknown bit.
    for attributes in [5u16, 8, 0x10, 0x20, 0x40, 0x100] {
        assert_eq!(
            verdict(4, &attributes.to_be_bytes()),
            Err(BatchError::Attributes { attributes })
        );
    }
    // Without a producer, the epoch and sequence are -1 or 0. With a producer, no field is negative.
    for (id, epoch, sequence, is_valid) in [
        (-1, 0, 0, true),
        (-1, 1, -1, false),
        (-1, -1, 1, false),
        (0, 0, 0, true),
        (i64::MAX, i16::MAX, i32::MAX, true),
        (-2, 0, 0, false),
        (1, -1, 0, false),
        (1, 0, -1, false),
    ] {
        let fields = [&id.to_be_bytes()[..], &epoch.to_be_bytes(), &sequence.to_be_bytes()];
        assert_eq!(
            verdict(26, &fields.concat()),
            is_valid.then_some(()).ok_or(BatchError::Producer)
        );
    }
    for count in [0u32, 1, 3] {
        assert_eq!(
            verdict(40, &count.to_be_bytes()),
            Err(BatchError::Offsets { count, offsets: 2 })
        );
    }
    // A compressed batch that claims more offsets than records.
    assert_eq!(verdict(5, &[4, 0, 0, 0, 2]), Err(BatchError::Offsets { count: 2, offsets: 3 }));
    // A maximum timestamp that no record has would mislead lookups by time.
    assert_eq!(verdict(18, &101i64.to_be_bytes()), Err(BatchError::Timestamps));
    assert_eq!(verdict(18, &i64::MAX.to_be_bytes()), Err(BatchError::Timestamps));
    assert_eq!(verdict(18, &99i64.to_be_bytes()), Err(BatchError::Timestamps));
    // A base from which a delta of -50 overflows.
    let fault = RecordFault::Timestamp;
    let overflow = verdict(10, &(i64::MIN + 49).to_be_bytes());
    assert_eq!(overflow, Err(BatchError::Record { index: 1, fault }));
    for error in [BatchError::Producer, BatchError::Timestamps] {
        assert_eq!(error.code(), ErrorCode::InvalidBatch);
    }
}

#[test]
fn record_headers_need_utf8_names_and_must_all_be_there() {
    let headers = [Header { name: "abc", value: None }];
    let mut builder = BatchBuilder::new(1000, 1);
    builder.push(&NewRecord { headers: &headers, ..NewRecord::default() }).unwrap();
    let mut bytes = builder.finish().to_vec();
    let at = bytes.windows(3).position(|window| window == b"abc").unwrap();
    bytes[at] = 0xff;
    let fault = RecordFault::HeaderName;
    let checked = BatchView::check_header(&bytes).unwrap().check_records();
    assert_eq!(checked, Err(BatchError::Record { index: 0, fault }));

    // The record announces 257 headers, and has 256.
    let headers = [Header { name: "", value: None }; 256];
    let mut builder = BatchBuilder::new(1000, 1);
    builder.push(&NewRecord { headers: &headers, ..NewRecord::default() }).unwrap();
    let mut bytes = builder.finish().to_vec();
    BatchView::parse(&bytes).unwrap();
    let count = bytes.windows(2).position(|window| window == [0x80, 4]).unwrap();
    bytes[count] = 0x82;
    let fault = RecordFault::Length;
    let checked = BatchView::check_header(&bytes).unwrap().check_records();
    assert_eq!(checked, Err(BatchError::Record { index: 0, fault }));
}

#[test]
fn compressed_batch_is_valid_but_its_records_cannot_be_read() {
    let bytes = doctored(5, &[Compression::Zstd.to_wire()]);
    let view = BatchView::parse(&bytes).unwrap();
    let error = BatchError::Compressed { compression: Compression::Zstd };
    assert_eq!(view.check_records(), Err(error));
    let mut records = view.records();
    assert_eq!(records.next(), Some(Err(error)));
    assert_eq!(records.next(), None);
}

#[test]
fn compression_names_and_numbers_round_trip() {
    for (number, name) in [(0, "none"), (1, "gzip"), (2, "snappy"), (3, "lz4"), (4, "zstd")] {
        let compression: Compression = name.parse().unwrap();
        assert_eq!(compression.to_string(), name);
        assert_eq!(compression.to_wire(), number);
        assert_eq!(Compression::from_wire(number), Some(compression));
    }
    assert_eq!("brotli".parse::<Compression>(), Err(UnknownCompression));
}

#[test]
fn batch_header_can_be_rewritten_for_compressed_records() {
    let mut builder = BatchBuilder::new(1000, 10);
    builder.push(&record(5, b"one")).unwrap();
    builder.push(&record(9, b"two")).unwrap();
    builder.set_producer(ProducerId(7), 3, 40);
    let plain = builder.finish().to_vec();
    let header = *BatchView::parse(&plain).unwrap().header();
    let mut packed = vec![0; BATCH_HEADER_BYTES];
    packed.extend_from_slice(b"short");
    header.seal(Compression::Lz4, &mut packed);
    let view = BatchView::parse(&packed).unwrap();
    assert_eq!(view.record_bytes(), b"short");
    let expected = BatchHeader { compression: Compression::Lz4, records_len: 5, ..header };
    assert_eq!(*view.header(), expected);
    // Restores the uncompressed form.
    let mut again = plain.clone();
    again[..BATCH_HEADER_BYTES].fill(0);
    view.header().seal(Compression::None, &mut again);
    assert_eq!(again, plain);
}

#[test]
fn cursor_reads_all_records_and_fails_on_another_batch() {
    let mut builder = BatchBuilder::new(1 << 16, 10);
    for number in 0..5 {
        builder.push(&record(number, &[7; 20])).unwrap();
    }
    let bytes = builder.finish().to_vec();
    let view = BatchView::parse(&bytes).unwrap();
    let mut cursor = RecordCursor::default();
    let mut kept = Vec::new();
    for expected in view.records() {
        kept.push(cursor);
        assert_eq!(view.next_record(&mut cursor), Ok(Some(expected.unwrap())));
    }
    assert_eq!(view.next_record(&mut cursor), Ok(None));
    // A saved cursor returns the same record again.
    assert_eq!(view.next_record(&mut kept[3]).unwrap().unwrap().timestamp, 3);
    let mut other = BatchBuilder::new(1 << 16, 10);
    for number in 0..9 {
        other.push(&record(number, b"")).unwrap();
    }
    let bytes = other.finish().to_vec();
    let fault = RecordFault::Truncated;
    let error = BatchError::Record { index: 5, fault };
    assert_eq!(BatchView::parse(&bytes).unwrap().next_record(&mut cursor), Err(error));
}

#[test]
fn record_check_can_be_split_into_steps() {
    let mut builder = BatchBuilder::new(100_000, 1000);
    for index in 0..1000 {
        builder.push(&record(index, &[7; 50])).unwrap();
    }
    let bytes = builder.finish();
    let view = BatchView::check_header(bytes).unwrap();
    let mut check = RecordCheck::new(&view).unwrap();
    let mut steps = 1;
    while !check.advance(&view, 1000).unwrap() {
        steps += 1;
    }
    // Records are 57 to 59 bytes each, so a step covers at least 17 of them, and never more than 1000 bytes plus one
    // record.
    assert!((58..=59).contains(&steps), "{steps}");
}

#[test]
fn stored_batch_may_have_gaps_but_its_offset_deltas_must_ascend() {
    let with_deltas = |offsets: u8, first: u8, second: u8| {
        let mut bytes = doctored(9, &[offsets - 1]);
        bytes[BATCH_HEADER_BYTES + 3] = 2 * first;
        bytes[BATCH_HEADER_BYTES + 8 + 3] = 2 * second;
        crate::checksum::seal_body(&mut bytes);
        bytes
    };
    let sparse = with_deltas(9, 2, 7);
    assert_eq!(BatchView::parse(&sparse), Err(BatchError::Offsets { count: 2, offsets: 9 }));
    let records = BatchView::parse_stored(&sparse).unwrap().records();
    assert!(records.map(|record| record.unwrap().offset_delta).eq([2, 7]));
    let error = |index| BatchError::Record { index, fault: RecordFault::OffsetDelta };
    for second in [1, 2, 9] {
        assert_eq!(BatchView::parse_stored(&with_deltas(9, 2, second)), Err(error(1)));
    }
    assert_eq!(BatchView::parse(&with_deltas(2, 1, 1)), Err(error(0)));
    assert_eq!(BatchView::parse(&with_deltas(2, 0, 0)), Err(error(1)));
}

#[test]
fn typical_batches_have_the_documented_bytes_per_record() {
    for (count, value_len, expected) in
        [(1, 100, "153.0"), (1, 1024, "1077.0"), (150, 100, "109.9"), (1000, 16, "24.7")]
    {
        let mut builder = BatchBuilder::new(1 << 20, 1000);
        // Four records per millisecond.
        for index in 0..count {
            builder.push(&record(index / 4, &vec![7; value_len])).unwrap();
        }
        assert_eq!(format!("{:.1}", builder.len_bytes() as f64 / count as f64), expected);
    }
}

#[test]
fn base_timestamp_need_not_be_that_of_the_first_record() {
    // The first record is 1 ms before the base, so the maximum timestamp is 99.
    let mut bytes = doctored(BATCH_HEADER_BYTES + 2, &[1]);
    set_max_timestamp(&mut bytes, 99);
    let records = BatchView::parse(&bytes).unwrap().records();
    assert!(records.map(|record| record.unwrap().timestamp).eq([99, 50]));
}

#[test]
fn append_time_replaces_every_timestamp_and_survives_compression_and_compaction() {
    use crate::compression::{Codec, pack_batch};
    for compression in Compression::ALL {
        let mut builder = BatchBuilder::new(10_000, 10);
        for timestamp in [500, 900, 700] {
            builder.push(&record(timestamp, &[7; 500])).unwrap();
        }
        let mut bytes = pack_batch(compression, builder.take(Vec::new()));
        set_append_time(&mut bytes, 40);
        assert!(matches!(BatchView::parse(&bytes), Err(BatchError::Attributes { .. })));
        let mut codec = Codec::default();
        let compacted = codec.retain(&bytes, |record| record.offset_delta > 0).unwrap();
        let plain = codec.unpack(&compacted).unwrap();
        let view = BatchView::parse_stored(&plain).unwrap();
        assert_eq!(view.header().flags, BatchFlags::APPEND_TIME);
        assert!(view.records().map(|record| record.unwrap().timestamp).eq([40, 40]));
        assert_eq!(view.next_record(&mut RecordCursor::default()).unwrap().unwrap().timestamp, 40);
    }
}

#[test]
fn readers_accept_many_headers_long_names_padded_varints_and_record_attributes() {
    // Attributes 7, a padded timestamp delta, offset delta 0, no key and no value.
    let mut inner = vec![7, 0x80, 0x00, 0, 1, 1];
    put_varint(&mut inner, 2 * 70_000);
    put_varint(&mut inner, 2 * 2_000);
    inner.extend([b'n'; 2_000]);
    inner.push(1);
    inner.extend([0, 1].repeat(69_999));
    let mut bytes = vec![0; BATCH_HEADER_BYTES];
    put_varint(&mut bytes, 2 * inner.len() as u64);
    bytes.extend(inner);
    let header = BatchHeader { offsets: 1, record_count: 1, ..BatchHeader::BLANK };
    header.seal(Compression::None, &mut bytes);
    let record = BatchView::parse(&bytes).unwrap().records().next().unwrap().unwrap();
    assert_eq!((record.headers().len(), record.headers().count()), (70_000, 70_000));
    assert_eq!(record.headers().next().unwrap().name.len(), 2_000);
}
