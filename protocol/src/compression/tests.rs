//! Compressed batches from a consumer's view: valid ones, damaged ones, and decompression bombs.

use super::*;
use crate::batch::{BatchBuilder, BatchHeader, NewRecord};
use crate::ids::ProducerId;
use crate::random::Random;

const CODECS: [Compression; 4] =
    [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];

/// A batch of values with these lengths: repetitive text, or random bytes that do not compress.
fn batch(lengths: &[usize], is_text: bool) -> Vec<u8> {
    let mut random = Random::new(7);
    let mut builder = BatchBuilder::new(1 << 26, 1 << 16);
    builder.set_producer(ProducerId(9), 2, 77);
    for (number, &length) in lengths.iter().enumerate() {
        let value: Vec<u8> = match is_text {
            true => b"order 17, 3 apples; ".iter().copied().cycle().take(length).collect(),
            false => (0..length).map(|_| random.next_u64() as u8).collect(),
        };
        let key = number.to_le_bytes();
        let record = NewRecord {
            timestamp: 1_700_000_000_000 + number as i64,
            key: Some(&key),
            value: Some(&value),
            headers: &[],
        };
        builder.push(&record).unwrap();
    }
    builder.finish().to_vec()
}

/// A batch with a correct checksum whose compressed records are these bytes.
fn forged(compression: Compression, record_count: u32, records: &[u8]) -> Vec<u8> {
    let header = BatchHeader { offsets: record_count, record_count, ..BatchHeader::BLANK };
    let mut bytes = vec![0; BATCH_HEADER_BYTES];
    bytes.extend_from_slice(records);
    header.seal(compression, &mut bytes);
    BatchView::parse(&bytes).unwrap();
    bytes
}

#[test]
fn batches_of_every_size_survive_compression_unchanged() {
    let mut codec = Codec::default();
    for compression in CODECS {
        for lengths in [&[100; 5][..], &[1000; 300], &[7, 70_000, 7], &[300_000], &[5 << 20, 1]] {
            let plain = batch(lengths, true);
            let mut packed = plain.clone();
            let saved = codec.pack(compression, &mut packed);
            assert_eq!(packed.len() + saved, plain.len());
            assert!(saved > plain.len() / 4, "{compression:?} {lengths:?}: {saved}");
            let view = BatchView::parse(&packed).unwrap();
            assert_eq!(view.header().compression, compression);
            assert_eq!(view.header().producer_id, ProducerId(9));
            assert!(codec.unpack(&packed).unwrap() == plain, "{compression:?} {lengths:?}");
        }
    }
}

#[test]
fn incompressible_batch_stays_uncompressed() {
    let mut codec = Codec::default();
    for compression in CODECS {
        for lengths in [&[1][..], &[20], &[5000; 10], &[300_000]] {
            let plain = batch(lengths, false);
            let mut packed = plain.clone();
            let saved = codec.pack(compression, &mut packed);
            // Keys and lengths may compress a little. A batch never grows.
            assert_eq!(packed.len() + saved, plain.len());
            assert!(saved > 0 || packed == plain);
            assert!(saved < 20 * lengths.len());
        }
        let plain = batch(&[300_000], false);
        let mut packed = plain.clone();
        assert_eq!(codec.pack(compression, &mut packed), 0);
        assert!(packed == plain);
    }
    let mut plain = batch(&[1000], true);
    assert_eq!(codec.pack(Compression::None, &mut plain), 0);
}

#[test]
fn decompression_bomb_is_refused_at_the_size_limit() {
    let mut codec = Codec::default();
    for compression in CODECS {
        for beyond in [0, 1] {
            // One record of exactly the maximum size, and one that is a byte larger. Lengths take 4 bytes.
            let mut zeros = vec![0; UNPACKED_BYTES_MAX + beyond];
            let value = zeros.len() - 4 - 4 - 4 - 1;
            let head =
                [varint(2 * (value + 4 + 4 + 1)), vec![0, 0, 0, 1], varint(2 * value)].concat();
            zeros[..head.len()].copy_from_slice(&head);
            let mut packed = vec![];
            match compression {
                Compression::Gzip => assert!(gzip::pack(&zeros, &mut packed)),
                Compression::Snappy => assert!(snappy::pack(&zeros, &mut packed)),
                Compression::Lz4 => assert!(lz4::pack(&zeros, &mut packed)),
                _ => assert!(codec.zstd.pack(&zeros, &mut packed)),
            }
            assert!(packed.len() < 1 << 20, "{}", packed.len());
            let outcome = codec.unpack(&forged(compression, 1, &packed));
            match beyond {
                0 => assert_eq!(
                    outcome.map(|plain| plain.len()),
                    Ok(BATCH_HEADER_BYTES + UNPACKED_BYTES_MAX)
                ),
                _ => assert_eq!(outcome, Err(PackFault::TooLarge), "{compression:?}"),
            }
        }
        let plain = batch(&[1000], true);
        let mut packed = plain.clone();
        codec.pack(compression, &mut packed);
        assert!(codec.unpack(&packed).unwrap() == plain);
    }
}

fn varint(mut value: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

#[test]
fn zstd_frame_that_declares_a_huge_window_is_decoded() {
    use std::io::Write;

    for (window_log, repeats) in [(25, 1), (27, 1), (27, 200_000)] {
        let mut encoder = ::zstd::Encoder::new(Vec::new(), 3).unwrap();
        encoder.window_log(window_log).unwrap();
        let plain = b"hello".repeat(repeats);
        encoder.write_all(&plain).unwrap();
        // A flush before the end keeps the encoder from learning the size, as in Java's producer.
        encoder.flush().unwrap();
        let frame = encoder.finish().unwrap();
        assert_eq!(u32::from(frame[5] >> 3) + 10, window_log);

        let mut out = Vec::new();
        assert_eq!(Codec::default().zstd.unpack(&frame, &mut out, UNPACKED_BYTES_MAX), Ok(()));
        assert!(out == plain);
    }
}

#[test]
fn wrong_content_size_in_a_zstd_frame_is_refused() {
    let mut codec = Codec::default();
    let mut packed = Vec::new();
    assert!(codec.zstd.pack(&[7; 100_000], &mut packed));
    // A single segment with a content size of 4 bytes, little-endian, after magic and descriptor.
    assert_eq!(packed[4] & 0xe0, 0xa0);
    for (size, fault) in [(u32::MAX, PackFault::TooLarge), (99_999, PackFault::Garbage)] {
        packed[5..9].copy_from_slice(&size.to_le_bytes());
        let batch = forged(Compression::Zstd, 1, &packed);
        assert_eq!(codec.unpack(&batch), Err(fault));
    }
}

#[test]
fn truncated_trailing_or_foreign_data_is_refused() {
    let mut codec = Codec::default();
    for compression in CODECS {
        let plain = batch(&[400; 20], true);
        let mut packed = plain.clone();
        codec.pack(compression, &mut packed);
        let view = BatchView::parse(&packed).unwrap();
        let (header, records) = (*view.header(), view.record_bytes().to_vec());
        let reseal = |records: &[u8]| {
            let mut bytes = vec![0; BATCH_HEADER_BYTES];
            bytes.extend_from_slice(records);
            header.seal(compression, &mut bytes);
            bytes
        };
        assert!(codec.unpack(&reseal(&records)).unwrap() == plain);
        for cut in 1..records.len() {
            let outcome = codec.unpack(&reseal(&records[..cut]));
            match compression {
                // The end mark contains no data, so the records are complete without it.
                Compression::Lz4 if cut + 4 >= records.len() => {}
                _ => assert!(outcome.is_err(), "{compression:?}: cut at {cut}"),
            }
        }
        for more in [&[0][..], &[0; 4], &records[..]] {
            let outcome = codec.unpack(&reseal(&[&records[..], more].concat()));
            assert_eq!(outcome, Err(PackFault::Garbage), "{compression:?}");
        }
        let other = CODECS.into_iter().find(|&other| other != compression).unwrap();
        assert_eq!(codec.unpack(&forged(other, 20, &records)), Err(PackFault::Garbage));
        for count in [1, 19, 21, 1 << 20] {
            let outcome = codec.unpack(&forged(compression, count, &records));
            assert!(matches!(outcome, Err(PackFault::Records(_))), "{count}: {outcome:?}");
        }
    }
}

#[test]
fn random_corruption_with_a_valid_checksum_never_panics() {
    let mut codec = Codec::default();
    let seed = 20_110;
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let (mut refused, mut passed) = (0, 0);
    for compression in CODECS {
        let plain = batch(&[400; 20], true);
        let mut packed = plain.clone();
        codec.pack(compression, &mut packed);
        let view = BatchView::parse(&packed).unwrap();
        let (header, records) = (*view.header(), view.record_bytes().to_vec());
        for _ in 0..5000 {
            let mut bytes = vec![0; BATCH_HEADER_BYTES];
            bytes.extend_from_slice(&records);
            for _ in 0..=random.below(3) {
                let at = BATCH_HEADER_BYTES + random.below(records.len() as u64) as usize;
                bytes[at] = random.next_u64() as u8;
            }
            header.seal(compression, &mut bytes);
            match codec.unpack(&bytes) {
                // Values may differ, but the structure is valid.
                Ok(plain) => {
                    BatchView::parse_stored(&plain).unwrap();
                    passed += 1;
                }
                Err(_) => refused += 1,
            }
        }
    }
    assert!(refused > 1000, "{refused} refused, {passed} passed");
    let plain = batch(&[1000], true);
    let mut packed = plain.clone();
    codec.pack(Compression::Zstd, &mut packed);
    assert!(codec.unpack(&packed).unwrap() == plain, "a reused context gives the same result");
}

#[test]
fn retained_records_keep_their_offsets_times_producer_and_codec() {
    let mut codec = Codec::default();
    for compression in Compression::ALL {
        let mut stored = pack_batch(compression, batch(&[400; 6], true));
        let original = *BatchView::parse(&stored).unwrap().header();
        assert!(matches!(codec.retain(&stored, |_| true), Ok(std::borrow::Cow::Borrowed(_))));
        for wanted in [&[1, 2, 4][..], &[2], &[]] {
            stored = codec.retain(&stored, |it| wanted.contains(&it.offset_delta)).unwrap().into();
            let mut found = Vec::new();
            let visitor = |record: &crate::batch::Record<'_>| {
                assert_eq!(record.key, Some(&(record.offset_delta as usize).to_le_bytes()[..]));
                assert_eq!(record.timestamp, 1_700_000_000_000 + i64::from(record.offset_delta));
                found.push(record.offset_delta);
            };
            codec.visit(&stored, visitor).unwrap();
            assert_eq!(found, wanted);
            let header = *BatchView::parse_stored(&stored).unwrap().header();
            let expected = BatchHeader {
                compression: if wanted.is_empty() { Compression::None } else { compression },
                record_count: wanted.len() as u32,
                records_len: header.records_len,
                max_timestamp: original.base_timestamp + i64::from(*wanted.last().unwrap_or(&2)),
                ..original
            };
            assert_eq!(header, expected);
        }
        assert_eq!(stored.len(), BATCH_HEADER_BYTES);
    }
}

#[test]
fn damaged_batch_is_neither_visited_nor_given_a_new_checksum() {
    let mut flipped = batch(&[400; 6], true);
    flipped[100] ^= 1;
    for damaged in [flipped, forged(Compression::Gzip, 1, b"garbage")] {
        assert!(Codec::default().visit(&damaged, |_| panic!("visited")).is_err());
        assert!(Codec::default().retain(&damaged, |_| false).is_err());
    }
}
