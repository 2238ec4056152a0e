//! Consuming batches from which compaction has removed records.

use corelog_protocol::compression::Codec;

use super::consuming::{reading, take, values};
use super::peer::*;
use crate::engine::*;
use crate::{Compression, Offset, pack_batch};

/// Reads from `start` in a batch with offsets 10 to 15, of which only `kept` still have records. Checks that the
/// consumer continues after that batch, and returns the batch.
fn read(compression: Compression, kept: &[u64], start: u64) -> FetchedBatch {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, assignment, requests) = reading(&mut scene, Position::Offset(Offset(start)));
    let compacted = packed_entry(100, 10, &[&*"apples ".repeat(50); 6], |batch| {
        let batch = pack_batch(compression, batch);
        let rest =
            Codec::default().retain(&batch, |it| kept.contains(&(10 + u64::from(it.offset_delta))));
        rest.unwrap().into()
    });
    scene.bytes(requests[0].link, &fetch_reply(&requests[0], 16, &[(100, compacted)]));
    let Some(Fetched::Batch(batch)) = take(&mut scene, consumer) else { panic!("no batch") };
    assert_eq!(scene.engine.position(assignment), Some(Offset(16)));
    let request = scene.requests().remove(0);
    assert_eq!(request.fetch().partitions[0].offset, Offset(16));
    scene.bytes(request.link, &fetch_reply(&request, 17, &[(100, entry(100, 16, &["z"]))]));
    assert_eq!(values(take(&mut scene, consumer)), [(16, "z".into())]);
    batch
}

#[test]
fn consumer_skips_removed_records_from_every_start_offset() {
    for compression in Compression::ALL {
        for kept in [&[11, 14][..], &[10, 15], &[]] {
            for start in 10..16 {
                let expected: Vec<u64> = kept.iter().copied().filter(|&it| it >= start).collect();
                let batch = read(compression, kept, start);
                assert_eq!(batch.records().map(|it| it.offset.0).collect::<Vec<_>>(), expected);
                let mut owned = batch.into_iter();
                assert_eq!(owned.len(), expected.len());
                assert_eq!(owned.by_ref().map(|it| it.offset().0).collect::<Vec<_>>(), expected);
                assert_eq!((owned.len(), owned.offset()), (0, Offset(16)));
            }
        }
    }
}

#[test]
fn partly_read_batch_resumes_in_a_gap() {
    let mut records = read(Compression::None, &[11, 14], 10).into_iter();
    assert_eq!(records.next().unwrap().offset(), Offset(11));
    let rest = records.into_batch();
    assert_eq!((rest.first_offset, rest.record_count()), (Offset(12), 1));
    assert!(rest.into_iter().map(|it| it.offset()).eq([Offset(14)]));
}
