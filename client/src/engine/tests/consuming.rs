//! Consuming: positions, validation, fetch budget, and sharing of fetches.

use std::collections::{BTreeSet, VecDeque};

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::*;

use super::peer::*;
use crate::Error;
use crate::engine::*;

/// Creates a consumer of partition 0 of `t` at `position`. Returns the requests that it causes.
pub fn reading(
    scene: &mut Scene,
    position: Position,
) -> (ConsumerId, AssignmentId, Vec<ClientRequest>) {
    let consumer = scene.engine.consumer(ConsumerConfig::default());
    let assignment = scene.assign(consumer, 0, position);
    let requests = scene.requests();
    (consumer, assignment, requests)
}

pub fn take(scene: &mut Scene, consumer: ConsumerId) -> Option<Fetched> {
    let fetched = scene.engine.take(scene.now, consumer, &mut scene.effects);
    scene.apply_effects();
    fetched
}

pub fn values(fetched: Option<Fetched>) -> Vec<(u64, String)> {
    let Some(Fetched::Batch(batch)) = fetched else { panic!("{fetched:?}") };
    let text = |bytes: Option<&[u8]>| String::from_utf8(bytes.unwrap().to_vec()).unwrap();
    let records = batch.records().map(|record| (record.offset.0, text(record.value)));
    let all: Vec<_> = records.collect();
    assert_eq!(all.len() as u64, batch.record_count());
    all
}

pub fn error(fetched: Option<Fetched>) -> Error {
    let Some(Fetched::Error { error, .. }) = fetched else { panic!("{fetched:?}") };
    error
}

#[test]
fn consumer_resolves_the_beginning_and_fetches_ahead_in_order() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, assignment, requests) = reading(&mut scene, Position::Beginning);
    assert_eq!(requests[0].header.kind, FrameKind::Offsets);
    scene.answer(&requests[0], &offsets(100, 3, 5));
    let requests = scene.requests();
    assert_eq!(requests[0].fetch().partitions[0].offset, Offset(3));
    let mut both = entry(100, 3, &["c", "d"]);
    both.extend(entry(100, 5, &["e"]));
    let reply = fetch_reply(&requests[0], 6, &[(100, both)]);
    // Received in two pieces, as from a socket.
    let (first, second) = reply.split_at(77);
    scene.bytes(requests[0].link, first);
    assert_eq!(scene.readable, 0);
    scene.bytes(requests[0].link, second);
    assert_eq!(scene.readable, 1);
    // The next fetch is sent before the user takes the records.
    let ahead = scene.requests();
    assert_eq!(ahead[0].fetch().partitions[0].offset, Offset(6));
    assert_eq!(scene.engine.position(assignment), Some(Offset(3)));
    let expected = [(3, "c".into()), (4, "d".into())];
    assert_eq!(values(take(&mut scene, consumer)), expected);
    assert_eq!(values(take(&mut scene, consumer)), [(5, "e".into())]);
    assert!(take(&mut scene, consumer).is_none());
    assert_eq!(scene.engine.position(assignment), Some(Offset(6)));
}

pub fn offsets(id: u32, log_start: u64, end: u64) -> OffsetsReply {
    OffsetsReply {
        partitions: vec![OffsetsAnswer {
            jumps: Default::default(),
            partition: PartitionId(id),
            error: None,
            log_start: Offset(log_start),
            committed_end: Offset(end),
            offset_at: None,
            age_ms: None,
            timestamp: None,
            stable_end: Offset(end),
        }],
    }
}

#[test]
fn records_before_the_requested_offset_are_skipped() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, _, requests) = reading(&mut scene, Position::Offset(Offset(4)));
    scene.answer_fetch(&requests[0], 6, &[(100, entry(100, 3, &["c", "d", "e"]))]);
    let expected = [(4, "d".into()), (5, "e".into())];
    assert_eq!(values(take(&mut scene, consumer)), expected);
}

#[test]
fn offsets_that_compaction_removed_are_skipped() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, _, requests) = reading(&mut scene, Position::Offset(Offset(4)));
    let entries = [entry(100, 6, &["g"]), entry(100, 9, &["j"])].concat();
    scene.bytes(requests[0].link, &fetch_reply(&requests[0], 10, &[(100, entries)]));
    assert_eq!(values(take(&mut scene, consumer)), [(6, "g".into())]);
    assert_eq!(values(take(&mut scene, consumer)), [(9, "j".into())]);
}

#[test]
fn damaged_repeated_or_uncommitted_entries_are_errors() {
    let good = entry(100, 4, &["e"]);
    let mut flipped_header = good.clone();
    flipped_header[30] ^= 1;
    let mut flipped_body = good.clone();
    let last = flipped_body.len() - 9;
    flipped_body[last] ^= 1;
    let corrupt = |reason| Error::CorruptEntry { expected: Offset(4), reason };
    let not_dense = |found| Error::NotDense { expected: Offset(4), found: Offset(found) };
    for (bytes, expected) in [
        (flipped_header, corrupt("header")),
        (flipped_body, corrupt("batch")),
        (good[..good.len() - 8].to_vec(), corrupt("cut short")),
        (entry(101, 4, &["e"]), corrupt("of another partition")),
        (entry(100, 2, &["c"]), not_dense(2)),
        (entry(100, 4, &["e", "f", "g", "h"]), corrupt("not committed")),
        (
            [entry(100, 4, &["e"]), entry(100, 4, &["e", "f"])].concat(),
            Error::NotDense { expected: Offset(5), found: Offset(4) },
        ),
    ] {
        let mut scene = Scene::with_topic(config(), &[0]);
        let (consumer, assignment, requests) = reading(&mut scene, Position::Offset(Offset(4)));
        scene.answer_fetch(&requests[0], 7, &[(100, bytes)]);
        let mut fetched = take(&mut scene, consumer);
        if matches!(&expected, Error::NotDense { expected: Offset(5), .. }) {
            assert_eq!(values(fetched), [(4, "e".into())]);
            fetched = take(&mut scene, consumer);
        }
        assert_eq!(error(fetched), expected);
        // The assignment stops until the next seek.
        assert!(scene.requests().is_empty());
        scene.seek(assignment, Position::Offset(Offset(4)));
        let requests = scene.requests();
        scene.answer_fetch(&requests[0], 5, &[(100, good.clone())]);
        assert_eq!(values(take(&mut scene, consumer)), [(4, "e".into())]);
    }
}

/// An out-of-range error for a partition with offsets 10 to 19.
fn out_of_range() -> FetchReply {
    FetchReply {
        partitions: vec![FetchedPartition {
            partition: PartitionId(100),
            error: Some(ErrorCode::OffsetOutOfRange),
            log_start: Offset(10),
            committed_end: Offset(20),
            bytes: 0,
            corrupt: None,
            aborted: Vec::new(),
            stable_end: Offset(20),
        }],
    }
}

#[test]
fn offset_out_of_range_is_an_error_by_default() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, _, requests) = reading(&mut scene, Position::Offset(Offset(90)));
    scene.answer(&requests[0], &out_of_range());
    let expected = Error::OffsetOutOfRange {
        offset: Offset(90),
        log_start: Offset(10),
        committed_end: Offset(20),
    };
    assert_eq!(error(take(&mut scene, consumer)), expected);
}

#[test]
fn offset_out_of_range_is_reset_as_configured() {
    for (policy, target) in [(OutOfRange::Earliest, 10), (OutOfRange::Latest, 20)] {
        let mut scene = Scene::with_topic(config(), &[0]);
        let config = ConsumerConfig { out_of_range: policy, ..Default::default() };
        let consumer = scene.engine.consumer(config);
        let assignment = scene.assign(consumer, 0, Position::Offset(Offset(90)));
        for round in 1..=3 {
            let requests = scene.requests();
            scene.answer(&requests[0], &out_of_range());
            assert_eq!(scene.engine.position(assignment), Some(Offset(target)));
            assert_eq!(scene.engine.counters().positions_moved, round);
            // The retry is delayed, so a broker that always rejects the fetch is not polled in a busy loop.
            assert!(scene.requests().is_empty());
            scene.sleep(20);
        }
        let requests = scene.requests();
        assert_eq!(requests[0].fetch().partitions[0].offset, Offset(target));
        let bytes = entry(100, target, &["x"]);
        scene.answer_fetch(&requests[0], target + 1, &[(100, bytes)]);
        assert_eq!(values(take(&mut scene, consumer)), [(target, "x".into())]);
    }
}

#[test]
fn returned_rest_of_a_batch_is_handed_out_again() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, assignment, requests) = reading(&mut scene, Position::Offset(Offset(4)));
    let bytes = [entry(100, 3, &["c", "d", "e", "f"]), entry(100, 7, &["g"])].concat();
    scene.answer_fetch(&requests[0], 8, &[(100, bytes)]);
    let taken = |scene: &mut Scene| match take(scene, consumer) {
        Some(Fetched::Batch(batch)) => batch.into_iter(),
        other => panic!("{other:?}"),
    };
    let mut records = taken(&mut scene);
    assert_eq!(records.len(), 3);
    let first = records.next().unwrap();
    assert_eq!((first.offset(), first.value()), (Offset(4), Some(&b"d"[..])));
    assert_eq!((first.topic(), first.partition(), first.timestamp_ms()), ("t", 0, 5));
    scene.engine.give_back(records.into_batch(), &mut scene.effects);
    scene.apply_effects();
    assert_eq!(scene.engine.position(assignment), Some(Offset(5)));
    let mut records = taken(&mut scene);
    assert_eq!(records.next().map(|record| record.offset()), Some(Offset(5)));
    // The batch is kept while the assignment is paused.
    scene.pause(assignment, true);
    scene.engine.give_back(records.into_batch(), &mut scene.effects);
    assert!(take(&mut scene, consumer).is_none());
    scene.pause(assignment, false);
    assert_eq!(values(take(&mut scene, consumer)), [(6, "f".into())]);
    assert_eq!(values(take(&mut scene, consumer)), [(7, "g".into())]);
    // A record remains valid after its consumer is dropped.
    drop(scene);
    assert_eq!(first.value(), Some(&b"d"[..]));
}

#[test]
fn seek_does_not_wait_for_the_previous_fetch() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, assignment, old) = reading(&mut scene, Position::Offset(Offset(0)));
    scene.seek(assignment, Position::Offset(Offset(8)));
    let requests = scene.requests();
    assert_eq!(requests[0].fetch().partitions[0].offset, Offset(8));
    // The response to the old fetch is ignored, and does not trigger a second fetch.
    scene.answer_fetch(&old[0], 9, &[(100, entry(100, 0, &["a"]))]);
    assert!(scene.requests().is_empty());
    scene.answer_fetch(&requests[0], 9, &[(100, entry(100, 8, &["i"]))]);
    assert_eq!(values(take(&mut scene, consumer)), [(8, "i".into())]);
}

#[test]
fn maximum_offset_does_not_panic() {
    for position in [Position::End, Position::Offset(Offset(u64::MAX))] {
        let mut scene = Scene::with_topic(config(), &[0]);
        let (consumer, _, mut requests) = reading(&mut scene, position);
        if position == Position::End {
            scene.answer(&requests[0], &offsets(100, 0, u64::MAX));
            requests = scene.requests();
        }
        assert_eq!(requests[0].fetch().partitions[0].offset, Offset(u64::MAX));
        scene.refuse_partition(&requests[0], u64::MAX, ErrorCode::RangeCorrupt);
        let last = Offset(u64::MAX);
        let expected = Error::RangeCorrupt { first: last, end: last };
        assert_eq!(error(take(&mut scene, consumer)), expected);
    }
}

#[test]
fn partition_assigned_twice_is_fetched_separately() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let consumer = scene.engine.consumer(ConsumerConfig::default());
    for offset in [3, 5] {
        scene.assign(consumer, 0, Position::Offset(Offset(offset)));
    }
    let requests = scene.requests();
    assert!(requests.iter().all(|request| request.fetch().partitions.len() == 1));
    let offsets: Vec<u64> = requests.iter().map(|a| a.fetch().partitions[0].offset.0).collect();
    assert_eq!(offsets, [3, 5]);
}

#[test]
fn fetched_records_from_before_a_seek_are_dropped() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, assignment, requests) = reading(&mut scene, Position::Offset(Offset(0)));
    scene.seek(assignment, Position::Offset(Offset(8)));
    let after = scene.requests();
    scene.answer_fetch(&requests[0], 9, &[(100, entry(100, 0, &["a"]))]);
    assert!(take(&mut scene, consumer).is_none());
    assert_eq!(after[0].fetch().partitions[0].offset, Offset(8));
}

#[test]
fn full_fetch_budget_stops_fetching_until_a_batch_is_taken() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let config =
        ConsumerConfig { ahead_bytes_max: 3000, partition_bytes_max: 2000, ..Default::default() };
    let consumer = scene.consume(config, [0], 0);
    let value = "v".repeat(1500);
    for offset in 0..2 {
        let requests = scene.requests();
        assert!(requests[0].fetch().bytes_max <= 2000);
        scene.answer_fetch(&requests[0], 9, &[(100, entry(100, offset, &[&value]))]);
    }
    assert!(scene.requests().is_empty());
    take(&mut scene, consumer).unwrap();
    assert_eq!(scene.requests()[0].fetch().partitions[0].offset, Offset(2));
}

#[test]
fn paused_assignment_neither_fetches_nor_returns_records() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, assignment, requests) = reading(&mut scene, Position::Offset(Offset(0)));
    scene.pause(assignment, true);
    scene.answer_fetch(&requests[0], 1, &[(100, entry(100, 0, &["a"]))]);
    assert!(take(&mut scene, consumer).is_none());
    assert!(scene.requests().is_empty());
    scene.pause(assignment, false);
    assert_eq!(scene.requests().len(), 1);
    assert_eq!(values(take(&mut scene, consumer)), [(0, "a".into())]);
}

#[test]
fn idle_partitions_share_a_few_long_fetches() {
    let mut scene = Scene::with_topic(config(), &[0; 50]);
    scene.consume(ConsumerConfig::default(), 0..50, 0);
    // The first partitions are fetched alone. Those assigned while eight fetches are in flight are fetched together.
    let mut requests = scene.requests();
    assert_eq!(requests.len(), 8);
    assert_eq!(requests.iter().filter(|request| request.fetch().wait_max_ms == 500).count(), 6);
    let last = requests.pop().unwrap();
    scene.answer_fetch(&last, 0, &[(107, Vec::new())]);
    let rest = scene.requests();
    assert_eq!(rest.len(), 1);
    assert_eq!(rest[0].fetch().partitions.len(), 43);
}

#[test]
fn busy_partitions_leave_budget_for_those_of_other_shards() {
    let shards: Vec<u16> = (0..32).map(|partition| partition % 4).collect();
    let mut scene = Scene::with_topic(config(), &shards);
    scene.consume(ConsumerConfig::default(), 0..32, 0);
    let mut in_flight = VecDeque::from(scene.handshake());
    let mut fetched = BTreeSet::new();
    // The responses arrive one at a time, so the budget for both fetches is never free at the same time.
    for _ in 0..200 {
        let request = in_flight.pop_front().expect("a fetch");
        fetched.extend(request.fetch().partitions.iter().map(|wanted| wanted.partition));
        scene.answer_fetch(&request, 0, &[]);
        in_flight.extend(scene.handshake());
    }
    assert_eq!(fetched.len(), 32);
}

#[test]
fn fetch_reply_may_list_partitions_in_any_order_but_only_once() {
    for twice in [false, true] {
        let mut scene = Scene::with_topic(config(), &[0; 50]);
        let consumer = scene.consume(ConsumerConfig::default(), 0..50, 0);
        let last = scene.requests().pop().unwrap();
        scene.answer_fetch(&last, 0, &[(107, Vec::new())]);
        let request = scene.requests().pop().unwrap();
        let fetch = request.fetch();
        let ids = fetch.partitions.iter().map(|one| one.partition.0).rev();
        let mut entries: Vec<_> = ids.map(|id| (id, entry(id, 0, &["a"]))).collect();
        if twice {
            entries[1] = entries[0].clone();
        }
        scene.answer_fetch(&request, 1, &entries);
        assert_eq!(scene.engine.counters().protocol_errors, u64::from(twice));
        if !twice {
            for _ in &entries {
                assert_eq!(values(take(&mut scene, consumer)), [(0, "a".into())]);
            }
            assert!(take(&mut scene, consumer).is_none());
        }
    }
}

#[test]
fn consumer_resumes_at_its_position_after_a_lost_connection() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, _, requests) = reading(&mut scene, Position::Offset(Offset(0)));
    let link = requests[0].link;
    scene.answer_fetch(&requests[0], 1, &[(100, entry(100, 0, &["a"]))]);
    scene.close_link(link);
    assert_eq!(values(take(&mut scene, consumer)), [(0, "a".into())]);
    scene.sleep(20);
    let requests = scene.handshake();
    let fetch = requests.iter().find(|request| request.header.kind == FrameKind::Fetch).unwrap();
    assert_eq!(fetch.fetch().partitions[0].offset, Offset(1));
}

/// A fetch of many partitions returns as soon as any of them has a record, but its cost covers all of them.
#[test]
fn fetches_of_many_partitions_are_throttled() {
    let mut scene = Scene::with_topic(config(), &[0; 1000]);
    scene.consume(ConsumerConfig::default(), 0..1000, 0);
    // A broker that responds immediately, without data.
    let answer_all = |scene: &mut Scene| -> usize {
        let requests = scene.requests();
        for one in &requests {
            scene.answer_fetch(one, 0, &[]);
        }
        requests.iter().map(|one| one.fetch().partitions.len()).sum()
    };
    let mut at_once = 0;
    while let partitions @ 1.. = answer_all(&mut scene) {
        at_once += partitions;
        assert!(at_once < 50_000, "unlimited fetches");
    }
    assert!(at_once >= 10_000, "a burst of {at_once} only");
    // Fetching resumes automatically, with every partition.
    scene.sleep(20);
    let mut later = 0;
    while let partitions @ 1.. = answer_all(&mut scene) {
        later += partitions;
    }
    assert!((1_000..=at_once).contains(&later), "{later} after 20 ms");
}

#[test]
fn seek_cancels_a_pending_retry_and_the_assignment_is_fetched_once() {
    let mut scene = Scene::with_topic(config(), &[0; 9]);
    let (consumer, assignment, requests) = reading(&mut scene, Position::Offset(Offset(0)));
    scene.refuse(&requests[0], ErrorCode::Overloaded, 20);
    // The maximum number of fetches is in flight, so the next one waits.
    for partition in 1..9 {
        scene.assign(consumer, partition, Position::Offset(Offset(0)));
    }
    scene.seek(assignment, Position::Beginning);
    let mut others = scene.requests();
    let offset_query = others.pop().unwrap();
    assert_eq!((others.len(), offset_query.header.kind), (8, FrameKind::Offsets));
    scene.refuse(&offset_query, ErrorCode::Overloaded, 40);
    scene.sleep(35);
    assert!(scene.requests().is_empty(), "the first backoff must not cut the second one short");
    scene.sleep(30);
    let offset_query = scene.requests().pop().unwrap();
    scene.answer(&offset_query, &offsets(100, 0, 1));
    scene.sleep(30);
    assert!(scene.requests().is_empty());
    for other in &others {
        let id = other.fetch().partitions[0].partition.0;
        scene.answer_fetch(other, 0, &[(id, Vec::new())]);
    }
    let fetches = scene.requests();
    let names = |request: &&ClientRequest| {
        request.fetch().partitions.iter().any(|at| at.partition.0 == 100)
    };
    assert_eq!(fetches.iter().filter(names).count(), 1);
}

#[test]
fn seek_in_a_topic_with_an_invalid_name_is_refused() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let consumer = scene.engine.consumer(ConsumerConfig::default());
    let from = Position::Offset(Offset(0));
    let at = scene.engine.assign(scene.now, consumer, "no name!", 0, from, &mut scene.effects);
    for _ in 0..2 {
        assert!(matches!(error(take(&mut scene, consumer)), Error::InvalidArgument(_)));
        scene.seek(at, from);
    }
    scene.engine.unassign(scene.now, at, &mut scene.effects);
    scene.apply_effects();
    assert!(scene.requests().is_empty(), "no other topic is fetched");
}

#[test]
fn partitions_refused_together_are_retried_in_one_fetch() {
    let mut scene = Scene::with_topic(config(), &[0; 100]);
    scene.consume(ConsumerConfig::default(), 0..100, 0);
    // The first partitions are fetched alone, and the rest together as soon as one of these fetches gets a response.
    let first = scene.requests().remove(0);
    scene.answer_fetch(&first, 0, &[]);
    let others = scene.requests().remove(0);
    let partitions = others.fetch().partitions.len();
    assert!(partitions > 50, "{partitions}");
    scene.refuse(&others, ErrorCode::Overloaded, 100);
    scene.sleep(200);
    let again = scene.requests();
    assert_eq!(again.len(), 1);
    assert_eq!(again[0].fetch().partitions.len(), partitions);
}

#[track_caller]
fn only(mut requests: Vec<ClientRequest>) -> ClientRequest {
    assert_eq!(requests.len(), 1, "{requests:?}");
    requests.remove(0)
}

#[test]
fn offset_lookup_answered_after_a_seek_to_an_offset_is_ignored() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let (consumer, assignment, lookups) = reading(&mut scene, Position::Beginning);
    scene.seek(assignment, Position::Offset(Offset(8)));
    let fetch = only(scene.requests());

    scene.answer(&lookups[0], &offsets(100, 3, 9));
    assert!(scene.requests().is_empty());
    assert_eq!(scene.engine.position(assignment), Some(Offset(8)));

    scene.answer_fetch(&fetch, 9, &[(100, entry(100, 8, &["i"]))]);
    assert_eq!(values(take(&mut scene, consumer)), [(8, "i".into())]);
}

#[test]
fn seek_during_an_offset_reset_replaces_the_reset() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let consumer =
        scene.engine.consumer(ConsumerConfig::default().out_of_range(OutOfRange::Earliest));
    let assignment = scene.assign(consumer, 0, Position::Offset(Offset(90)));
    let refused = only(scene.requests());
    scene.answer(&refused, &out_of_range());

    scene.seek(assignment, Position::Offset(Offset(15)));
    let fetch = only(scene.requests());
    assert_eq!(fetch.fetch().partitions[0].offset, Offset(15));
    scene.sleep(50);
    assert!(scene.requests().is_empty(), "the reset's backoff must not cause a second fetch");

    scene.answer_fetch(&fetch, 20, &[(100, entry(100, 15, &["p"]))]);
    assert_eq!(values(take(&mut scene, consumer)), [(15, "p".into())]);
}

#[test]
fn seek_before_or_during_a_pause_decides_where_reading_resumes() {
    for is_paused_first in [false, true] {
        let mut scene = Scene::with_topic(config(), &[0]);
        let (consumer, assignment, requests) = reading(&mut scene, Position::Offset(Offset(0)));
        scene.answer_fetch(&requests[0], 2, &[(100, entry(100, 0, &["a"]))]);
        assert_eq!(values(take(&mut scene, consumer)), [(0, "a".into())]);
        let ahead = only(scene.requests());

        scene.pause(assignment, is_paused_first);
        scene.seek(assignment, Position::Offset(Offset(0)));
        scene.pause(assignment, true);
        scene.answer_fetch(&ahead, 2, &[(100, entry(100, 1, &["b"]))]);
        scene.pause(assignment, false);
        assert!(take(&mut scene, consumer).is_none());

        let fetch = only(scene.requests());
        assert_eq!(fetch.fetch().partitions[0].offset, Offset(0));
        scene.answer_fetch(&fetch, 2, &[(100, entry(100, 0, &["a"]))]);
        assert_eq!(values(take(&mut scene, consumer)), [(0, "a".into())]);
    }
}

#[test]
fn offset_lookup_at_a_silent_leader_moves_to_the_new_leader() {
    let mut cluster = super::three_brokers::ThreeBrokers::new(|_| {});
    cluster.scene.send("t", Some(0), "a", crate::Durability::QuorumDurable, 1).unwrap();
    cluster.run(5);

    cluster.broker(1).is_silent = true;
    let consumer = cluster.scene.engine.consumer(ConsumerConfig::default());
    cluster.scene.assign(consumer, 0, Position::Beginning);
    cluster.elect_and_tell(2, &[2, 3]);
    cluster.run(2_500);

    assert_eq!([1, 2].map(|id| cluster.count(id, FrameKind::Offsets)), [1, 1]);
    assert_eq!(values(take(&mut cluster.scene, consumer)), [(0, "a".into())]);
}

#[test]
fn leader_change_ends_the_backoff_of_a_redirect_but_not_of_an_overload() {
    let mut scene = Scene::with_topic(config(), &[0; 2]);
    scene.consume(ConsumerConfig::default(), 0..2, 0);
    let [overloaded, redirected] = scene.requests().try_into().unwrap();
    scene.refuse(&overloaded, ErrorCode::Overloaded, 200);
    scene.refuse(&redirected, ErrorCode::NotLeader, 0);
    let describe = only(scene.requests());
    scene.answer(&describe, &TopicDescribeReply { topic: topic("t", &[1; 2]) });

    let partitions = |request: &ClientRequest| -> Vec<u32> {
        request.fetch().partitions.iter().map(|wanted| wanted.partition.0).collect()
    };
    let at_once = only(scene.handshake());
    assert_eq!(partitions(&at_once), [101]);
    scene.sleep(190);
    assert!(scene.requests().is_empty());

    // Jitter extends the backoff to at most 300 ms.
    scene.sleep(120);
    let later = only(scene.requests());
    assert_eq!(partitions(&later), [100]);
    assert_eq!(later.link, at_once.link);
}

#[test]
fn topic_recreated_after_an_offset_reset_is_read_from_its_beginning() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.consume(ConsumerConfig::default().out_of_range(OutOfRange::Earliest), [0], 90);
    let refused = only(scene.requests());
    scene.answer(&refused, &out_of_range());
    scene.sleep(20);

    let fetch = only(scene.requests());
    scene.refuse_partition(&fetch, 0, ErrorCode::UnknownPartition);
    let mut recreated = topic("t", &[0]);
    (recreated.id, recreated.places[0].partition) = (crate::TopicId(2), PartitionId(200));
    recreated.generation = 2;
    let describe = only(scene.requests());
    scene.answer(&describe, &TopicDescribeReply { topic: recreated });

    let lookup = only(scene.requests());
    assert_eq!(lookup.header.kind, FrameKind::Offsets, "offset 10 belongs to the old topic");
    scene.answer(&lookup, &offsets(200, 0, 30));
    let fetch = only(scene.requests());
    let wanted = fetch.fetch().partitions[0];
    assert_eq!((wanted.partition, wanted.offset), (PartitionId(200), Offset(0)));
}
