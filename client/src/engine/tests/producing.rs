//! Producing: routing, batching, retries, deadlines and the memory budget.

use std::collections::BTreeMap;

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_protocol::message::*;

use super::peer::*;
use crate::Durability::{LeaderDurable, LeaderMemory, None as Unanswered, QuorumDurable};
use crate::Error;
use crate::engine::*;

fn delivered(base: u64, tokens: &[u64]) -> Report {
    Report::Delivered { partition: 0, base: Some(base), tokens: tokens.to_vec() }
}

pub fn refused(code: ErrorCode, retry_after_ms: u32) -> Error {
    Error::Refused(crate::Refusal { code, retry_after_ms, message: "no".into(), denial: None })
}

#[test]
fn first_record_requests_metadata_and_goes_to_the_leading_shard() {
    let mut scene = Scene::new(config());
    scene.send("t", Some(1), "hello", QuorumDurable, 7).unwrap();
    let [metadata] = scene.open_links()[..] else { panic!() };
    assert_eq!(scene.links[&metadata].shard, ShardId(0));
    let requests = scene.handshake();
    assert_eq!(TopicDescribe::decode(&requests[0].control).unwrap().name, "t");
    scene.answer(&requests[0], &TopicDescribeReply { topic: topic("t", &[0, 3]) });

    let [_, owner] = scene.open_links()[..] else { panic!() };
    let requests = scene.handshake();
    assert_eq!(scene.links[&owner].preamble.unwrap().shard, ShardId(3));
    assert_eq!(requests[0].link, owner);
    assert_eq!(requests[0].produce().partition, PartitionId(101));
    assert_eq!(requests[0].produce().durability, QuorumDurable);
    assert_eq!(requests[0].values(), ["hello"]);
    scene.ack(&requests[0], 41);
    assert_eq!(
        scene.reports(),
        [Report::Delivered { partition: 1, base: Some(41), tokens: vec![7] }]
    );
    assert_eq!(scene.engine.memory_used(), 0);
}

#[test]
fn lone_record_leaves_at_once_and_later_ones_gather_until_its_answer_or_for_1_ms() {
    let mut scene = Scene::with_topic(Config::new(config().addresses), &[0]);
    let values =
        |requests: &[ClientRequest]| requests.iter().map(ClientRequest::values).collect::<Vec<_>>();
    scene.produce_named(1..=3);
    let lone = scene.requests();
    assert_eq!(values(&lone), [["r1"]]);
    scene.ack(&lone[0], 1);
    assert_eq!(values(&scene.requests()), [["r2", "r3"]]);
    scene.produce_named(4..=5);
    assert!(scene.requests().is_empty());
    assert_eq!(scene.engine.next_wake(), Some(scene.now.monotonic.after(1_000_000)));
    scene.sleep(1);
    assert_eq!(values(&scene.requests()), [["r4", "r5"]]);
    scene.produce(&"x".repeat(64 << 10), 6);
    assert_eq!(scene.requests().len(), 1, "a large batch does not wait");
}

#[test]
fn record_that_joins_a_gathering_batch_leaves_no_work_for_the_driver() {
    let mut scene = Scene::with_topic(Config::new(config().addresses), &[0]);
    let accepted = [1, 1, 1, 64 << 10].map(|bytes| {
        let value = "x".repeat(bytes);
        let record = Scene::record("t", Some(0), &value);
        scene.engine.produce(scene.now, &record, 0, &mut scene.effects).unwrap()
    });
    // The first record is sent, the second starts a batch, and the last one ends that batch's accumulation.
    use Accepted::{Joined, Scheduled};
    assert_eq!(accepted, [Scheduled, Scheduled, Joined, Scheduled]);
}

#[test]
fn batch_that_has_left_keeps_no_timer_for_its_gathering() {
    let mut scene = Scene::with_topic(Config::new(config().addresses), &[0]);
    scene.produce_named(1..=2);
    let lone = scene.requests();
    scene.ack(&lone[0], 1);
    assert_eq!(scene.requests().len(), 1);
    assert!(scene.engine.next_wake() > Some(scene.now.monotonic.after(1_000_000)));
}

#[test]
fn without_gathering_records_are_batched_only_while_the_window_is_full() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce_named(1..=5);
    let requests = scene.requests();
    assert_eq!(requests.iter().map(ClientRequest::values).collect::<Vec<_>>(), [["r1"], ["r2"]]);
    scene.ack(&requests[0], 1);
    let batched = scene.requests();
    assert_eq!(batched.len(), 1);
    assert_eq!(batched[0].values(), ["r3", "r4", "r5"]);
    scene.ack(&requests[1], 2);
    scene.ack(&batched[0], 3);
    assert_eq!(scene.reports(), [delivered(1, &[1]), delivered(2, &[2]), delivered(3, &[3, 4, 5])]);
}

#[test]
fn lingering_batch_leaves_at_its_time_or_with_a_flush() {
    let mut config = config();
    config.producer.linger_nanos = 5_000_000;
    let mut scene = Scene::new(config);
    scene.send("t", Some(0), "r0", LeaderDurable, 0).unwrap();
    let requests = scene.handshake();
    scene.answer(&requests[0], &TopicDescribeReply { topic: topic("t", &[0]) });
    scene.later(4);
    scene.produce("r1", 1);
    scene.tick();
    assert!(scene.requests().is_empty());
    scene.later(1);
    scene.tick();
    let requests = scene.requests();
    assert_eq!(requests[0].values(), ["r0", "r1"]);

    scene.produce("r2", 2);
    assert!(scene.requests().is_empty());
    let flush = scene.engine.flush(scene.now, &mut scene.effects);
    scene.apply_effects();
    // The flush does not cover records accepted after it.
    scene.produce("r3", 3);
    let flushed = scene.requests();
    assert_eq!(flushed[0].values(), ["r2"]);
    scene.ack(&requests[0], 0);
    assert_eq!(scene.reports(), [delivered(0, &[0, 1])]);
    scene.ack(&flushed[0], 2);
    assert_eq!(scene.reports(), [delivered(2, &[2]), Report::Flushed(flush)]);
}

#[test]
fn flush_before_the_topic_is_known_skips_the_linger() {
    let mut config = config();
    config.producer.linger_nanos = 5_000_000_000;
    let mut scene = Scene::new(config);
    for token in 0..3 {
        scene.produce("r", token);
    }
    let requests = scene.handshake();
    let flush = scene.engine.flush(scene.now, &mut scene.effects);
    scene.apply_effects();
    scene.answer(&requests[0], &TopicDescribeReply { topic: topic("t", &[0]) });
    let requests = scene.requests();
    assert_eq!(requests.len(), 1, "one batch, at once");
    scene.ack(&requests[0], 0);
    assert_eq!(scene.reports(), [delivered(0, &[0, 1, 2]), Report::Flushed(flush)]);
}

#[test]
fn linger_ends_before_the_budget_or_the_delivery_time_does() {
    for (value_bytes, wait_ms) in [(6_000, 0), (1, 500)] {
        let mut config = config();
        config.producer.linger_nanos = 60_000_000_000;
        config.producer.delivery_nanos_max = 1_000_000_000;
        config.producer.memory_bytes_max = 10_000;
        let mut scene = Scene::new(config);
        scene.produce("r", 0);
        let requests = scene.handshake();
        scene.answer(&requests[0], &TopicDescribeReply { topic: topic("t", &[0]) });
        assert!(scene.requests().is_empty());

        scene.produce(&"r".repeat(value_bytes), 1);
        scene.later(wait_ms);
        scene.tick();
        assert_eq!(scene.requests().len(), 1);
    }
}

#[test]
fn full_batch_leaves_before_its_linger_ends() {
    let mut config = config();
    config.producer.linger_nanos = 1_000_000_000;
    config.producer.batch_bytes_max = 4096;
    let mut scene = Scene::new(config);
    let value = "v".repeat(1500);
    for token in 0..3 {
        scene.produce(&value, token);
    }
    let requests = scene.handshake();
    scene.answer(&requests[0], &TopicDescribeReply { topic: topic("t", &[0]) });
    let requests = scene.requests();
    assert_eq!(requests.len(), 1);
    assert_eq!(requests[0].values().len(), 2);
}

#[test]
fn records_of_different_levels_get_separate_batches() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce_named(1..=3);
    scene.send("t", Some(0), "r4", QuorumDurable, 4).unwrap();
    let requests = scene.requests();
    scene.ack(&requests[0], 1);
    scene.ack(&requests[1], 2);
    let requests = scene.requests();
    let levels: Vec<_> = requests.iter().map(|request| request.produce().durability).collect();
    assert_eq!(levels, [LeaderDurable, QuorumDurable]);
}

#[test]
fn refused_batch_is_retried_after_the_hint_and_in_order() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce_named(1..=3);
    let requests = scene.requests();
    scene.refuse(&requests[0], ErrorCode::Overloaded, 50);
    assert!(scene.requests().is_empty(), "no batch passes an unanswered one");
    scene.refuse(&requests[1], ErrorCode::Overloaded, 50);
    scene.sleep(49);
    assert!(scene.requests().is_empty());
    scene.sleep(26);
    // One batch at a time until one is appended.
    let again = scene.requests();
    assert_eq!(again.len(), 1);
    assert_eq!(again[0].values(), ["r1"]);
    scene.ack(&again[0], 1);
    let rest = scene.requests();
    assert_eq!(rest[0].values(), ["r2"]);
    assert_eq!(rest[1].values(), ["r3"]);
    scene.ack(&rest[0], 2);
    scene.ack(&rest[1], 3);
    assert_eq!(scene.reports(), [delivered(1, &[1]), delivered(2, &[2]), delivered(3, &[3])]);
    assert_eq!(scene.engine.counters().batches_retried, 2);
}

#[test]
fn retry_delays_have_jitter() {
    for (code, hint) in [(ErrorCode::Overloaded, 100), (ErrorCode::NotLeader, 50)] {
        let mut scene = Scene::with_topic(config(), &[0]);
        scene.produce("r1", 1);
        let mut requests = scene.requests();
        let mut waits = BTreeMap::new();
        for _ in 0..10 {
            scene.refuse(&requests[0], code, hint);
            let mut wait = 0;
            requests = loop {
                let requests = scene.requests();
                match requests.into_iter().find(|request| request.header.kind == FrameKind::Produce)
                {
                    Some(again) => break vec![again],
                    None => scene.sleep(1),
                }
                wait += 1;
            };
            *waits.entry(wait).or_insert(0) += 1;
        }
        assert!(waits.len() > 3, "{code}: {waits:?}");
        assert!(
            waits.keys().all(|&wait| (hint..=hint + hint / 2 + 1).contains(&wait)),
            "{waits:?}"
        );
    }
}

#[test]
fn batch_of_level_none_waits_for_earlier_answers() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce("r1", 1);
    scene.send("t", Some(0), "r2", Unanswered, 2).unwrap();
    scene.send("t", Some(0), "r3", Unanswered, 3).unwrap();
    scene.produce("r4", 4);
    // r2 gets no response, so it is unknown whether it was appended. It waits, so that r1 can be retried in order.
    let requests = scene.requests();
    assert_eq!((requests.len(), requests[0].values()), (1, vec!["r1".to_string()]));
    scene.refuse(&requests[0], ErrorCode::Overloaded, 50);
    scene.sleep(75);
    let requests = scene.requests();
    assert_eq!((requests.len(), requests[0].values()), (1, vec!["r1".to_string()]));
    assert!(scene.reports().is_empty());
    scene.ack(&requests[0], 0);
    let requests = scene.requests();
    let values: Vec<_> = requests.iter().flat_map(ClientRequest::values).collect();
    assert_eq!(values, ["r2", "r3", "r4"]);
    let unanswered = Report::Delivered { partition: 0, base: None, tokens: vec![2, 3] };
    assert_eq!(scene.reports(), [delivered(0, &[1]), unanswered]);
    scene.ack(&requests[1], 3);
    assert_eq!(scene.reports(), [delivered(3, &[4])]);
    assert_eq!(scene.engine.memory_used(), 0);
}

#[test]
fn final_refusal_fails_the_batch_and_the_next_one_continues() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce_named(1..=2);
    let requests = scene.requests();
    scene.refuse(&requests[0], ErrorCode::InvalidBatch, 0);
    scene.ack(&requests[1], 1);
    let error = refused(ErrorCode::InvalidBatch, 0);
    assert!(error.is_definite() && !error.may_retry());
    assert_eq!(scene.reports(), [Report::failed(error, 1), delivered(1, &[2])]);
}

#[test]
fn refusal_that_lasts_until_the_deadline_is_reported() {
    let mut config = config();
    config.producer.delivery_nanos_max = 100_000_000;
    let mut scene = Scene::with_topic(config, &[0]);
    scene.produce("r1", 1);
    for _ in 0..2 {
        let requests = scene.requests();
        scene.refuse(&requests[0], ErrorCode::StorageFull, 30);
        scene.sleep(45);
    }
    let requests = scene.requests();
    scene.refuse(&requests[0], ErrorCode::StorageFull, 30);
    assert_eq!(scene.reports(), [Report::failed(refused(ErrorCode::StorageFull, 30), 1)]);
}

#[test]
fn lost_connection_resends_all_batches_and_marks_those_that_were_sent() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce("r1", 1);
    scene.is_send_blocked = true;
    scene.produce("r2", 2);
    scene.is_send_blocked = false;
    scene.cut();
    assert_eq!(scene.reports(), []);
    let resent = scene.resent();
    assert_eq!([resent[0].values(), resent[1].values()], [["r1"], ["r2"]]);
    assert_eq!([0, 1].map(|at: usize| resent[at].produce().sent_before), [true, false]);
    scene.ack(&resent[0], 8);
    scene.ack(&resent[1], 9);
    assert_eq!(scene.reports(), [delivered(8, &[1]), delivered(9, &[2])]);
}

#[test]
fn rejected_connection_is_the_reported_error_at_the_deadline() {
    let codes = [ErrorCode::BrokerRemoved, ErrorCode::WrongCluster, ErrorCode::Overloaded];
    for code in codes {
        let mut config = config();
        config.producer.delivery_nanos_max = 3_000_000_000;
        let mut scene = Scene::new(config);
        scene.produce("r1", 1);
        let deadline = scene.now.monotonic.after(5_000_000_000);
        scene.ask(AdminRequest::ListTopics);
        let mut hellos = 0;
        while scene.reports.len() < 2 {
            for link in scene.open_links() {
                scene.event(Event::Connected { link });
                let requests = scene.requests();
                assert_eq!(requests[0].header.kind, FrameKind::Hello);
                scene.refuse(&requests[0], code, 0);
                hellos += 1;
            }
            let wake = scene.engine.next_wake().unwrap();
            scene.now.monotonic = scene.now.monotonic.max(wake);
            scene.tick();
        }
        assert!((3..20).contains(&hellos), "{hellos}");
        assert_eq!(scene.engine.counters().protocol_errors, 0);
        let error = refused(code, 0);
        assert!(error.is_definite());
        let answered = Report::Answered(Err(error.clone()));
        assert_eq!(scene.reports(), [Report::failed(error, 1), answered]);
        assert!(scene.now.monotonic >= deadline);
    }
}

#[test]
fn deadline_error_is_definite_only_for_unsent_records() {
    let mut config = config();
    config.producer.delivery_nanos_max = 100_000_000;
    config.producer.window_batches = 1;
    let mut scene = Scene::with_topic(config, &[0]);
    scene.produce_named(1..=2);
    let requests = scene.requests();
    scene.sleep(100);
    let reports = scene.reports();
    assert_eq!(
        reports,
        [
            Report::failed(Error::DeadlineExceeded { sent: true }, 1),
            Report::failed(Error::DeadlineExceeded { sent: false }, 2),
        ]
    );
    assert!(!Error::DeadlineExceeded { sent: true }.is_definite());
    assert!(Error::DeadlineExceeded { sent: false }.is_definite());
    // The late response is not an error, and the record is not reported twice.
    scene.ack(&requests[0], 1);
    assert!(scene.reports().is_empty());
    assert_eq!(scene.engine.counters().protocol_errors, 0);
    scene.produce("r3", 3);
    let requests = scene.requests();
    scene.ack(&requests[0], 2);
    assert_eq!(scene.reports(), [delivered(2, &[3])]);
    assert_eq!(scene.engine.memory_used(), 0);
}

#[test]
fn unreachable_broker_is_retried_with_backoff_until_the_deadline() {
    let mut config = config();
    config.producer.delivery_nanos_max = 10_000_000_000;
    let mut scene = Scene::new(config);
    scene.produce("r1", 1);
    let mut tries = 0;
    let mut waits = Vec::new();
    let start = scene.now.monotonic;
    while scene.reports.is_empty() {
        for link in scene.open_links() {
            tries += 1;
            waits.push(scene.now.monotonic.since(start) / 1_000_000);
            scene.close_link(link);
        }
        let wake = scene.engine.next_wake().unwrap();
        scene.now.monotonic = scene.now.monotonic.max(wake);
        scene.tick();
    }
    assert!(
        matches!(&scene.reports()[..], [Report::Failed { error: Error::Unreachable(_), tokens }] if *tokens == [1])
    );
    assert!(Error::Unreachable(Default::default()).is_definite());
    // The delay doubles from 10 ms to 2 s, minus up to half: 10 to 25 tries in 10 s.
    assert!((10..25).contains(&tries), "{tries} tries at {waits:?}");
}

#[test]
fn level_none_completes_when_written_and_refusals_are_only_counted() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.is_send_blocked = true;
    scene.send("t", Some(0), "r1", Unanswered, 1).unwrap();
    assert!(scene.reports().is_empty());
    let requests = scene.requests();
    let bytes = 32 + 16 + requests[0].payload.len() as u64;
    scene.event(Event::Sent { link: requests[0].link, bytes: bytes - 1 });
    assert!(scene.reports().is_empty());
    scene.event(Event::Sent { link: requests[0].link, bytes: 1 });
    assert_eq!(scene.reports(), [Report::Delivered { partition: 0, base: None, tokens: vec![1] }]);
    scene.is_send_blocked = false;
    scene.refuse(&requests[0], ErrorCode::StorageFull, 0);
    assert!(scene.reports().is_empty());
    assert_eq!(scene.engine.counters().records_refused_unanswered, 1);
    assert_eq!(scene.engine.counters().protocol_errors, 0);
}

#[test]
fn memory_budget_returns_full_and_is_freed_by_acks() {
    let mut config = config();
    config.producer.memory_bytes_max = 3500;
    let mut scene = Scene::with_topic(config, &[0]);
    let value = "v".repeat(1000);
    scene.produce(&value, 1);
    scene.produce(&value, 2);
    let full = scene.send("t", Some(0), &value, LeaderDurable, 3);
    assert_eq!(full, Err(Error::Full));
    let requests = scene.requests();
    scene.ack(&requests[0], 1);
    scene.produce(&value, 3);
}

#[test]
fn record_above_batch_size_travels_alone_and_above_frame_size_fails() {
    let mut config = config();
    config.producer.batch_bytes_max = 4096;
    let mut scene = Scene::with_topic(config, &[0]);
    let value = "v".repeat(100_000);
    scene.produce(&value, 1);
    let requests = scene.requests();
    assert_eq!(requests[0].values(), [value]);
    // The scripted broker accepts frames up to 1 MiB.
    scene.produce(&"v".repeat(2 << 20), 2);
    let [Report::Failed { error: Error::RecordTooLarge { .. }, ref tokens }] = scene.reports()[..]
    else {
        panic!()
    };
    assert_eq!(tokens, &[2]);
    let error = scene.send("t", Some(0), &"v".repeat(17 << 20), LeaderDurable, 3);
    assert!(matches!(error, Err(Error::InvalidRecord(_))));
}

#[test]
fn unknown_topic_fails_its_waiting_records() {
    let mut scene = Scene::new(config());
    scene.produce_named(1..=2);
    let requests = scene.handshake();
    assert_eq!(requests.len(), 1);
    scene.refuse(&requests[0], ErrorCode::UnknownTopic, 0);
    let error = Error::UnknownTopic("t".into());
    assert_eq!(scene.reports(), [Report::failed(error.clone(), 1), Report::failed(error, 2)]);
    // The next record requests the metadata again.
    scene.produce("r3", 3);
    assert_eq!(scene.requests().len(), 1);
}

#[test]
fn refused_batch_follows_its_partition_to_the_new_shard() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce("r1", 1);
    let requests = scene.requests();
    scene.refuse(&requests[0], ErrorCode::NotLeader, 0);
    let describe = scene.requests();
    assert_eq!(describe[0].header.kind, FrameKind::TopicDescribe);
    scene.answer(&describe[0], &TopicDescribeReply { topic: topic("t", &[2]) });
    scene.sleep(25);
    let requests = scene.handshake();
    assert_eq!(scene.links[&requests[0].link].shard, ShardId(2));
    assert_eq!(requests[0].values(), ["r1"]);
    scene.ack(&requests[0], 1);
    assert_eq!(scene.reports(), [delivered(1, &[1])]);
}

#[test]
fn record_of_level_none_is_not_overtaken_when_its_partition_moves() {
    let mut scene = Scene::with_topic(config(), &[0, 0]);
    scene.send("t", Some(0), "r1", Unanswered, 1).unwrap();
    assert_eq!(scene.reports(), [Report::Delivered { partition: 0, base: None, tokens: vec![1] }]);
    assert_eq!(scene.requests()[0].values(), ["r1"]);
    // A rejection for another partition causes a metadata refresh. It shows that the first partition has moved to shard
    // 2.
    scene.send("t", Some(1), "other", LeaderDurable, 2).unwrap();
    let requests = scene.requests();
    scene.refuse(&requests[0], ErrorCode::NotLeader, 0);
    let describe = scene.requests();
    scene.answer(&describe[0], &TopicDescribeReply { topic: topic("t", &[2, 0]) });
    // Shard 0 may not have read r1 yet. So r2 follows on the same connection and requests an acknowledgment.
    scene.send("t", Some(0), "r2", Unanswered, 3).unwrap();
    scene.send("t", Some(0), "r3", Unanswered, 4).unwrap();
    let requests = scene.requests();
    assert_eq!(requests.len(), 1);
    assert_eq!(scene.links[&requests[0].link].shard, ShardId(0));
    assert_eq!(requests[0].values(), ["r2"]);
    assert_eq!(requests[0].produce().durability, LeaderMemory);
    scene.ack(&requests[0], 1);
    let requests = scene.handshake();
    let moved =
        requests.iter().find(|request| scene.links[&request.link].shard == ShardId(2)).unwrap();
    assert_eq!(moved.values(), ["r3"]);
    assert_eq!(moved.produce().durability, Unanswered);
}

#[test]
fn client_that_insists_on_a_shard_uses_no_other() {
    let mut config = config();
    config.insist_on_shard = Some(ShardId(2));
    let mut scene = Scene::with_topic(config, &[0, 1, 3]);
    for partition in 0..3 {
        scene.send("t", Some(partition), "r", LeaderDurable, 1).unwrap();
    }
    assert_eq!(scene.requests().len(), 3);
    assert!(scene.links.values().all(|remote| remote.shard == ShardId(2)));
    assert_eq!(scene.links.len(), 1);
}

#[test]
fn keyed_records_use_the_key_hash_and_keyless_ones_rotate() {
    let mut scene = Scene::with_topic(config(), &[0, 0, 0, 0]);
    for token in 0..8 {
        scene.send("t", None, "r", LeaderDurable, token).unwrap();
    }
    let mut partitions: Vec<_> =
        scene.requests().iter().map(|request| request.produce().partition.0).collect();
    partitions.sort_unstable();
    assert_eq!(partitions, [100, 100, 101, 101, 102, 102, 103, 103]);

    let mut scene = Scene::with_topic(config(), &[0, 0, 0, 0]);
    let record = Scene::record("t", None, "r").key("21").level(LeaderDurable);
    scene.engine.produce(scene.now, &record, 1, &mut scene.effects).unwrap();
    scene.apply_effects();
    let expected = 100 + crate::partition_of_key(b"21", 4);
    assert_eq!(scene.requests()[0].produce().partition, PartitionId(expected));
}

/// Sends a burst of records without a key. Returns the partitions in send order, each with its number of consecutive
/// records.
fn turns_of_keyless(scene: &mut Scene, records: u64, value: &str) -> Vec<(u32, usize)> {
    let mut sent = BTreeMap::new();
    for token in 0..records {
        scene.send("t", None, value, LeaderDurable, token).unwrap();
    }
    // Acknowledge all requests, so that every record is sent. The tokens give the order of the sends.
    loop {
        scene.sleep(1000);
        let requests = scene.requests();
        if requests.is_empty() {
            break;
        }
        requests.iter().for_each(|request| scene.ack(request, 0));
    }
    for report in scene.reports() {
        let Report::Delivered { partition, tokens, .. } = report else { panic!("{report:?}") };
        sent.extend(tokens.into_iter().map(|token| (token, partition)));
    }
    let in_order: Vec<u32> = sent.into_values().collect();
    assert_eq!(in_order.len() as u64, records);
    in_order.chunk_by(|a, b| a == b).map(|turn| (turn[0], turn.len())).collect()
}

#[test]
fn sticky_partitioner_fills_a_batch_before_the_next_partition() {
    let mut config = config();
    config.producer.linger_nanos = 1_000_000_000;
    config.producer.batch_bytes_max = 4096;
    let mut scene = Scene::with_topic(config, &[0, 0, 0]);
    let turns = turns_of_keyless(&mut scene, 120, &"v".repeat(400));
    // Records take at most 408 bytes, and are estimated up to 50 bytes larger before they are encoded.
    assert!(turns.len() >= 12, "{turns:?}");
    for (number, &(partition, count)) in turns.iter().enumerate() {
        assert_eq!(partition, (turns[0].0 + number as u32) % 3, "{turns:?}");
        assert!((8..=9).contains(&count) || number == turns.len() - 1, "{turns:?}");
    }
}

#[test]
fn round_robin_partitioner_changes_the_partition_for_every_record() {
    let mut config = config();
    config.producer.partitioner = crate::Partitioner::RoundRobin;
    config.producer.linger_nanos = 1_000_000_000;
    let mut scene = Scene::with_topic(config, &[0, 0, 0]);
    let turns = turns_of_keyless(&mut scene, 90, "v");
    assert_eq!(turns.len(), 90);
}

#[test]
fn closing_fails_every_record_once_and_refuses_new_ones() {
    let mut scene = Scene::with_topic(config(), &[0]);
    for token in 1..=3 {
        scene.produce("r", token);
    }
    scene.engine.close(scene.now, &mut scene.effects);
    scene.apply_effects();
    assert_eq!(
        scene.reports(),
        [
            Report::failed(Error::ConnectionLost, 1),
            Report::failed(Error::ConnectionLost, 2),
            Report::failed(Error::Closed, 3),
        ]
    );
    assert_eq!(scene.send("t", Some(0), "r", LeaderDurable, 4), Err(Error::Closed));
    assert_eq!(scene.engine.next_wake(), None);
    assert!(scene.open_links().is_empty());
}

#[test]
fn batch_whose_frame_was_damaged_in_transit_is_sent_again() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce("r1", 1);
    let damaged = scene.requests();
    scene.refuse(&damaged[0], ErrorCode::Malformed, 0);
    scene.sleep(100);
    let again = scene.requests();
    scene.ack(&again[0], 1);
    assert_eq!(scene.reports(), [delivered(1, &[1])]);
}
