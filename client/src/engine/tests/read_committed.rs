//! Consuming partitions with transactions: markers, aborted batches, and the last stable offset.

use corelog_protocol::batch::{BatchBuilder, NewRecord, TransactionOutcome};
use corelog_protocol::ids::{NameTag, PartitionId, ProducerId};
use corelog_protocol::message::{AbortedRange, Encoder, FetchReply, FetchedPartition};

use super::consuming::{error, offsets, reading, take, values};
use super::peer::*;
use crate::engine::*;
use crate::{Error, Offset};

fn transactional(base: u64, producer: u64, value: &str) -> Vec<u8> {
    let mut builder = BatchBuilder::new(1_000, 1);
    builder.set_producer(ProducerId(producer), 0, 0);
    builder.set_transactional();
    builder.push(&NewRecord { value: Some(value.as_bytes()), ..NewRecord::default() }).unwrap();
    packed_entry(100, base, &[value], |_| builder.finish().to_vec())
}

fn marker(base: u64, producer: u64, outcome: TransactionOutcome) -> Vec<u8> {
    packed_entry(100, base, &[""], |_| outcome.marker(ProducerId(producer), 0, 5))
}

/// Responds to a fetch with offsets 0 to 6. Producer 1 aborts, and then commits. Producer 2 commits in between.
fn answer(scene: &mut Scene, request: &ClientRequest, stable_end: u64) {
    let entries = [
        transactional(0, 1, "aborted"),
        transactional(1, 2, "between"),
        transactional(2, 1, "aborted"),
        marker(3, 1, TransactionOutcome::Abort),
        transactional(4, 1, "again"),
        marker(5, 2, TransactionOutcome::Commit),
        marker(6, 1, TransactionOutcome::Commit),
    ]
    .concat();
    let fetched = FetchedPartition {
        partition: PartitionId(100),
        error: None,
        log_start: Offset(0),
        committed_end: Offset(9),
        stable_end: Offset(stable_end),
        aborted: vec![AbortedRange { producer: ProducerId(1), first: Offset(0), last: Offset(3) }],
        bytes: entries.len() as u32,
        corrupt: None,
    };
    let reply = FetchReply { partitions: vec![fetched] };
    let head = Encoder::new().encode(&reply, request.header.correlation).to_vec();
    scene.bytes(request.link, &[head, entries].concat());
}

#[test]
fn consumer_skips_aborted_batches_and_markers_and_moves_past_them() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, assignment, requests) = reading(&mut scene, Position::Offset(Offset(0)));
    assert!(requests[0].fetch().read_committed);
    answer(&mut scene, &requests[0], 7);
    assert_eq!(scene.requests()[0].fetch().partitions[0].offset, Offset(7));
    assert_eq!(values(take(&mut scene, consumer)), []);
    assert_eq!(values(take(&mut scene, consumer)), [(1, "between".into())]);
    let Some(Fetched::Batch(last)) = take(&mut scene, consumer) else { panic!("no batch") };
    let mut records = last.into_iter();
    assert_eq!(records.next().unwrap().value(), Some(&b"again"[..]));
    // A commit after the last record covers the markers, so the group's lag is 0.
    assert_eq!((records.len(), records.offset()), (0, Offset(7)));
    assert!(take(&mut scene, consumer).is_none());
    assert_eq!(scene.engine.position(assignment), Some(Offset(7)));
}

#[test]
fn uncommitted_reader_gets_aborted_batches_and_no_markers() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let isolation = Isolation::ReadUncommitted;
    let consumer = scene.engine.consumer(ConsumerConfig { isolation, ..Default::default() });
    scene.assign(consumer, 0, Position::Offset(Offset(0)));
    let request = scene.requests().remove(0);
    assert!(!request.fetch().read_committed);
    answer(&mut scene, &request, 0);
    let batches = std::iter::from_fn(|| take(&mut scene, consumer));
    let offsets = batches.flat_map(|batch| values(Some(batch))).map(|(offset, _)| offset);
    assert_eq!(offsets.collect::<Vec<_>>(), [0, 1, 2, 4]);
}

#[test]
fn batch_beyond_the_last_stable_offset_is_an_error() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, _, requests) = reading(&mut scene, Position::Offset(Offset(0)));
    answer(&mut scene, &requests[0], 0);
    assert!(matches!(error(take(&mut scene, consumer)), Error::CorruptEntry { .. }));
}

#[test]
fn end_is_the_last_stable_offset() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (_, assignment, requests) = reading(&mut scene, Position::End);
    let mut reply = offsets(100, 0, 9);
    reply.partitions[0].stable_end = Offset(4);
    scene.answer(&requests[0], &reply);
    assert_eq!(scene.engine.position(assignment), Some(Offset(4)));
}

#[test]
fn write_that_is_repeated_after_a_refusal_says_that_it_was_sent_before() {
    use corelog_protocol::message::{TransactionBatch, TransactionMessage, TransactionWrite};
    let mut scene = Scene::with_topic(config(), &[0]);
    let batches = vec![TransactionBatch {
        partition: PartitionId(100),
        bytes: Some(vec![0; 64]),
        name_tag: NameTag::UNSTATED,
    }];
    let write = TransactionWrite { producer: ProducerId(1), batches, ..Default::default() };
    let request = Box::new(TransactionMessage::Write(write));
    scene.ask(AdminRequest::Transaction { topic: "t".into(), partition: 0, request });
    let flags = [(); 2].map(|()| {
        let request = scene.requests().remove(0);
        scene.refuse(&request, crate::ErrorCode::TransactionBusy, 1);
        scene.sleep(100);
        TransactionWrite::decode(&request.control).unwrap().sent_before
    });
    assert_eq!(flags, [false, true]);
}
