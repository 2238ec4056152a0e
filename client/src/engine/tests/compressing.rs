//! Batches that one engine compresses and another decompresses.

use corelog_protocol::batch::{BATCH_HEADER_BYTES, BatchView};
use corelog_protocol::ids::{Offset, PartitionId};

use super::consuming::{error, reading, take, values};
use super::peer::*;
use crate::engine::*;
use crate::{Compression, Error, PackFault, pack_batch};

#[test]
fn compressed_batch_is_delivered_and_retried_unchanged() {
    for compression in [Compression::Lz4, Compression::Zstd] {
        let mut config = config();
        config.producer.compression = compression;
        let mut scene = Scene::with_topic(config, &[0]);
        let value = "apples and pears; ".repeat(50);
        for token in 1..=4 {
            scene.produce(&value, token);
        }
        let requests = scene.requests();
        scene.ack(&requests[0], 1);
        let batched = scene.requests();
        let header = *BatchView::parse(&batched[0].payload).unwrap().header();
        assert_eq!((header.compression, header.record_count), (compression, 2));
        assert!(batched[0].payload.len() < 300);
        assert_eq!(batched[0].values(), [&*value, &*value]);
        assert!(scene.engine.counters().bytes_saved > 3 * 700);
        // A retry sends the same compressed bytes.
        scene.ack(&requests[1], 2);
        scene.refuse(&batched[0], corelog_protocol::ErrorCode::Overloaded, 10);
        scene.sleep(15);
        let again = scene.requests();
        assert!(again[0].payload == batched[0].payload);
        scene.ack(&again[0], 3);
        assert_eq!(scene.reports().len(), 3);
        assert_eq!(scene.engine.memory_used(), 0);
    }
}

#[test]
fn incompressible_value_is_sent_uncompressed() {
    let mut config = config();
    config.producer.compression = Compression::Zstd;
    let mut scene = Scene::with_topic(config, &[0]);
    scene.produce("short", 1);
    let requests = scene.requests();
    let view = BatchView::parse(&requests[0].payload).unwrap();
    assert_eq!(view.header().compression, Compression::None);
    assert_eq!(scene.engine.counters().bytes_saved, 0);
}

#[test]
fn compressed_batch_is_readable_from_an_offset_inside() {
    let long = "apples and pears; ".repeat(50);
    for compression in [Compression::Lz4, Compression::Zstd] {
        let mut scene = Scene::with_topic(config(), &[0]);
        let (consumer, _, requests) = reading(&mut scene, Position::Offset(Offset(4)));
        let packed = packed_entry(100, 3, &["c", &long, &long], |batch| {
            let packed = pack_batch(compression, batch.clone());
            assert!(packed.len() < batch.len());
            packed
        });
        let both = [packed, entry(100, 6, &["f"])].concat();
        scene.answer_fetch(&requests[0], 7, &[(100, both)]);
        let fetched = take(&mut scene, consumer);
        let Some(Fetched::Batch(batch)) = &fetched else { panic!("{fetched:?}") };
        assert_eq!(batch.compression, compression);
        BatchView::parse(batch.as_bytes()).unwrap();
        assert_eq!(values(fetched), [(4, long.clone()), (5, long.clone())]);
        assert_eq!(values(take(&mut scene, consumer)), [(6, "f".into())]);
    }
}

#[test]
fn invalid_compressed_batch_is_an_error_and_reading_resumes_after_it() {
    let cut = |batch: Vec<u8>| {
        let packed = pack_batch(Compression::Zstd, batch);
        let header = *BatchView::parse(&packed).unwrap().header();
        let mut cut = packed[..packed.len() - 5].to_vec();
        header.seal(Compression::Zstd, &mut cut);
        cut
    };
    let bomb = |batch: Vec<u8>| {
        let header = *BatchView::parse(&batch).unwrap().header();
        let zeros = vec![0; crate::UNPACKED_BYTES_MAX + 1];
        let mut bomb = vec![0; BATCH_HEADER_BYTES];
        bomb.extend(zstd::bulk::compress(&zeros, 3).unwrap());
        assert!(bomb.len() < 4096);
        header.seal(Compression::Zstd, &mut bomb);
        bomb
    };
    let long = "apples and pears; ".repeat(50);
    for (is_bomb, fault) in [(false, PackFault::Garbage), (true, PackFault::TooLarge)] {
        let mut scene = Scene::with_topic(config(), &[0]);
        let (consumer, assignment, requests) = reading(&mut scene, Position::Offset(Offset(0)));
        let bad = packed_entry(100, 1, &[&long, &long], |batch| match is_bomb {
            true => bomb(batch),
            false => cut(batch),
        });
        let all = [entry(100, 0, &["a"]), bad, entry(100, 3, &["d"])].concat();
        scene.answer_fetch(&requests[0], 4, &[(100, all)]);
        assert_eq!(values(take(&mut scene, consumer)), [(0, "a".into())]);
        let found = error(take(&mut scene, consumer));
        assert_eq!(found, Error::Unpack { first: Offset(1), end: Offset(3), fault });
        assert!(found.is_definite() && !found.may_retry());
        // The assignment stops, and later records are not returned.
        assert!(take(&mut scene, consumer).is_none());
        let ahead = scene.requests();
        scene.answer_fetch(&ahead[0], 4, &[(100, Vec::new())]);
        scene.seek(assignment, Position::Offset(Offset(3)));
        let requests = scene.requests();
        let request = requests.last().expect("the next fetch");
        assert_eq!(request.fetch().partitions[0].offset, Offset(3));
        scene.answer_fetch(request, 4, &[(100, entry(100, 3, &["d"]))]);
        assert_eq!(values(take(&mut scene, consumer)), [(3, "d".into())]);
    }
}

#[test]
fn invalid_compressed_batch_frees_the_budget_of_later_batches() {
    let mut scene = Scene::with_topic(config(), &[0, 0]);
    let (ahead_bytes_max, partition_bytes_max) = (3000, 3000);
    let config = ConsumerConfig { ahead_bytes_max, partition_bytes_max, ..Default::default() };
    let consumer = scene.consume(config, 0..2, 0);
    let requests = scene.requests();
    assert_eq!(requests.len(), 1, "the first fetch reserves the whole budget");
    let bad = packed_entry(100, 0, &["a"], |batch| {
        let mut garbage = batch.clone();
        BatchView::parse(&batch).unwrap().header().seal(Compression::Zstd, &mut garbage);
        garbage
    });
    let full = [bad, entry(100, 1, &["b".repeat(3000).as_str()])].concat();
    scene.answer_fetch(&requests[0], 2, &[(100, full)]);
    assert!(scene.requests().is_empty());
    assert!(matches!(error(take(&mut scene, consumer)), Error::Unpack { .. }));
    let partitions = scene.requests()[0].fetch().partitions;
    assert_eq!(partitions[0].partition, PartitionId(101));
}

#[test]
fn driver_with_a_lock_gets_the_batch_to_decompress_between_two_steps() {
    let long = "apples and pears; ".repeat(50);
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, _, requests) = reading(&mut scene, Position::Offset(Offset(3)));
    *scene.engine.unpacking(consumer) = crate::engine::Unpacking::Idle;
    let entry =
        packed_entry(100, 3, &[&long], |batch| pack_batch(Compression::Zstd, batch.clone()));
    scene.answer_fetch(&requests[0], 4, &[(100, entry)]);
    assert!(take(&mut scene, consumer).is_none());

    let packed = scene.engine.unpacking(consumer).take_wanted().unwrap();
    assert!(packed.is_packed());
    let unpacked = crate::engine::Unpacked::new(packed, &mut Default::default());
    scene.engine.unpacking(consumer).on_unpacked(unpacked);
    assert_eq!(values(take(&mut scene, consumer)), [(3, long)]);
}
