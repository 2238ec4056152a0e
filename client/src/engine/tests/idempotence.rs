//! Idempotent producers: a lost response neither loses nor duplicates a record.

use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchView, PRODUCER_EPOCH_MAX};
use corelog_protocol::ids::ProducerId;
use corelog_protocol::message::TopicAlter;

use super::peer::*;
use crate::Durability::{LeaderDurable, None as Unanswered, QuorumDurable};
use crate::engine::producer::produce::BATCH_OVERHEAD_BYTES;
use crate::engine::*;
use crate::{Error, Resolution};

fn three_in_flight() -> Config {
    let mut config = config();
    config.producer.window_batches = 3;
    config.producer.delivery_nanos_max = 2_000_000_000;
    config
}

/// Producer epoch and sequence of a produce request.
fn sequence(request: &ClientRequest) -> (u16, u32) {
    let header = request.batch_header();
    assert_eq!(header.producer_id != ProducerId::NONE, request.produce().durability != Unanswered);
    (header.producer_epoch, header.base_sequence)
}

fn sequences(requests: &[ClientRequest]) -> Vec<(u16, u32)> {
    requests.iter().map(sequence).collect()
}

/// A connected client. The warm-up record has used sequence 0.
fn scene() -> Scene {
    Scene::with_topic(three_in_flight(), &[0])
}

/// Refuses fence requests with this code, and batches for the gap that those leave. Returns the requests that begin the
/// next epoch, if any follow.
fn refuse_until_new_epoch(scene: &mut Scene, code: ErrorCode) -> Vec<ClientRequest> {
    loop {
        let requests = scene.requests();
        if requests
            .first()
            .is_none_or(|first| first.intent().has_records() && sequence(first).1 == 0)
        {
            return requests;
        }
        for request in &requests {
            let is_batch = request.intent().has_records();
            scene.refuse(request, if is_batch { ErrorCode::OutOfOrder } else { code }, 0);
        }
    }
}

fn delivered(base: u64, token: u64) -> Report {
    Report::Delivered { partition: 0, base: Some(base), tokens: vec![token] }
}

#[test]
fn unanswered_batches_are_resent_unchanged_and_in_order() {
    let mut scene = scene();
    scene.produce_named(1..=3);
    let first = scene.requests();
    assert_eq!(sequences(&first), [(0, 1), (0, 2), (0, 3)]);
    assert!(!first.iter().any(|request| request.produce().sent_before));
    scene.ack(&first[0], 1);
    scene.cut();
    assert_eq!(
        scene.reports(),
        [delivered(1, 1)],
        "the outcome of the others is unknown, so they are not reported yet"
    );
    let second = scene.resent();
    assert_eq!(sequences(&second), [(0, 2), (0, 3)]);
    assert!(second.iter().all(|request| request.produce().sent_before));
    for (before, now) in first[1..].iter().zip(&second) {
        assert_eq!(before.payload, now.payload);
    }
    scene.ack(&second[0], 2);
    scene.ack(&second[1], 3);
    assert_eq!(scene.reports(), [delivered(2, 2), delivered(3, 3)]);
    assert_eq!(scene.engine.memory_used(), 0);
}

#[test]
fn refused_batch_and_the_batch_behind_the_gap_are_both_resent() {
    let mut scene = scene();
    scene.produce_named(1..=2);
    let requests = scene.requests();
    scene.refuse(&requests[0], ErrorCode::Overloaded, 10);
    scene.refuse(&requests[1], ErrorCode::OutOfOrder, 0);
    scene.sleep(20);
    // After a rejection, one batch is sent at a time. A rejected batch was not appended, so `sent_before` is not set.
    let requests = scene.requests();
    assert_eq!(sequences(&requests), [(0, 1)]);
    assert!(!requests[0].produce().sent_before);
    scene.ack(&requests[0], 1);
    let requests = scene.requests();
    assert_eq!(sequences(&requests), [(0, 2)]);
    scene.ack(&requests[0], 2);
    assert_eq!(scene.reports(), [delivered(1, 1), delivered(2, 2)]);
}

#[test]
fn failed_batch_starts_a_new_epoch_for_later_batches() {
    let mut scene = scene();
    scene.produce_named(1..=3);
    let requests = scene.requests();
    scene.refuse(&requests[0], ErrorCode::InvalidBatch, 0);
    scene.refuse(&requests[1], ErrorCode::OutOfOrder, 0);
    assert!(scene.requests().is_empty(), "batches of the old epoch must be answered first");
    scene.refuse(&requests[2], ErrorCode::OutOfOrder, 0);
    let requests = scene.requests();
    assert_eq!(sequences(&requests), [(1, 0), (1, 1)]);
    assert_eq!([requests[0].values(), requests[1].values()], [["r2"], ["r3"]]);
    scene.ack(&requests[0], 1);
    scene.ack(&requests[1], 2);
    let reports = scene.reports();
    assert!(
        matches!(&reports[0], Report::Failed { tokens, error } if *tokens == [1] && error.is_definite())
    );
    assert_eq!(reports[1..], [delivered(1, 2), delivered(2, 3)]);
    assert_eq!(scene.engine.counters().producer_epochs, 1);
}

#[test]
fn possibly_appended_batch_names_its_previous_sequence_in_the_new_epoch() {
    let mut scene = scene();
    scene.produce_named(1..=2);
    assert_eq!(scene.requests().len(), 2);
    scene.cut();
    scene.produce("r3", 3);
    let requests = scene.resent();
    assert_eq!(sequences(&requests), [(0, 1), (0, 2), (0, 3)]);
    assert!(requests.iter().all(|request| request.produce().former.is_none()));
    // The first attempt may still be appended, and this broker is too old to fence it.
    scene.refuse(&requests[0], ErrorCode::InvalidBatch, 0);
    scene.refuse(&requests[1], ErrorCode::OutOfOrder, 0);
    scene.refuse(&requests[2], ErrorCode::OutOfOrder, 0);
    assert!(!Error::ConnectionLost.is_definite());
    assert_eq!(scene.reports(), [Report::failed(Error::ConnectionLost, 1)]);
    let requests = refuse_until_new_epoch(&mut scene, ErrorCode::Unsupported);
    assert_eq!(sequences(&requests), [(1, 0), (1, 1)]);
    let former = requests[0].produce().former.map(|former| (former.epoch, former.sequence));
    assert_eq!((former, requests[0].produce().sent_before), (Some((0, 2)), true));
    assert_eq!(requests[1].produce().former, None, "the third batch was never sent before");
    // The second batch had been appended by the first attempt.
    scene.ack(&requests[0], 2);
    scene.ack(&requests[1], 3);
    assert_eq!(scene.reports(), [delivered(2, 2), delivered(3, 3)]);
}

#[test]
fn batch_of_a_forgotten_producer_fails_and_the_next_one_continues() {
    let mut scene = scene();
    scene.produce("r1", 1);
    assert_eq!(scene.requests().len(), 1);
    scene.cut();
    let requests = scene.resent();
    scene.refuse(&requests[0], ErrorCode::OutOfOrder, 0);
    let requests = scene.requests();
    assert_eq!(sequences(&requests), [(1, 0)]);
    scene.cut();
    scene.produce("r2", 2);
    let requests = scene.resent();
    assert_eq!(sequences(&requests), [(1, 0), (1, 1)]);
    assert!(requests[0].produce().former.is_some(), "it still names its previous sequence");
    scene.refuse(&requests[0], ErrorCode::UnknownProducer, 0);
    scene.refuse(&requests[1], ErrorCode::OutOfOrder, 0);
    assert_eq!(scene.reports(), [Report::failed(forgotten(), 1)]);
    let requests = refuse_until_new_epoch(&mut scene, ErrorCode::UnknownProducer);
    assert_eq!(scene.resolutions, [Resolution::Indeterminate(forgotten())]);
    assert_eq!(sequences(&requests), [(3, 0)]);
    scene.ack(&requests[0], 1);
    assert_eq!(scene.reports(), [delivered(1, 2)]);
}

#[test]
fn unknown_producer_starts_a_new_epoch() {
    let mut scene = scene();
    scene.produce("r1", 1);
    let requests = scene.requests();
    scene.refuse(&requests[0], ErrorCode::UnknownProducer, 0);
    let requests = scene.requests();
    assert_eq!(sequences(&requests), [(1, 0)]);
    scene.ack(&requests[0], 1);
    assert_eq!(scene.reports(), [delivered(1, 1)]);
}

/// Makes the broker repeatedly forget the producer until the last epoch is in use.
fn last_epoch(scene: &mut Scene) -> ClientRequest {
    scene.produce("r1", 1);
    for epoch in 1..=PRODUCER_EPOCH_MAX {
        let requests = scene.requests();
        scene.refuse(&requests[0], ErrorCode::UnknownProducer, 0);
        assert_eq!(scene.engine.counters().producer_epochs, u64::from(epoch));
    }
    let request = scene.requests().remove(0);
    assert_eq!(sequence(&request), (PRODUCER_EPOCH_MAX, 0));
    request
}

fn producer(request: &ClientRequest) -> u64 {
    BatchView::parse(&request.payload).unwrap().header().producer_id.0
}

#[test]
fn producer_gets_a_new_id_after_the_last_epoch() {
    let mut scene = scene();
    let last = last_epoch(&mut scene);
    scene.refuse(&last, ErrorCode::UnknownProducer, 0);
    scene.produce("r2", 2);
    let requests = scene.requests();
    assert_eq!(sequences(&requests), [(0, 0), (0, 1)]);
    assert_ne!(producer(&requests[0]), producer(&last));
    assert_eq!(producer(&requests[0]), producer(&requests[1]));
    scene.ack(&requests[0], 1);
    scene.ack(&requests[1], 2);
    assert_eq!(scene.reports(), [delivered(1, 1), delivered(2, 2)]);
}

#[test]
fn unknown_outcome_in_the_last_epoch_is_reported_as_unknown() {
    let mut scene = scene();
    last_epoch(&mut scene);
    scene.cut();
    scene.produce("r2", 2);
    let requests = scene.resent();
    assert_eq!(sequences(&requests), [(PRODUCER_EPOCH_MAX, 0), (PRODUCER_EPOCH_MAX, 1)]);
    // The new producer id cannot refer to sequences of the previous one.
    scene.refuse(&requests[0], ErrorCode::UnknownProducer, 0);
    scene.refuse(&requests[1], ErrorCode::OutOfOrder, 0);
    assert_eq!(scene.reports(), [Report::failed(Error::ConnectionLost, 1)]);
    let requests = scene.requests();
    assert_eq!(sequences(&requests), [(0, 0)]);
    assert_eq!(requests[0].values(), ["r2"]);
    assert_eq!(requests[0].produce().former, None);
}

#[test]
fn batch_that_the_broker_may_have_forgotten_fails_with_unknown_outcome() {
    let mut scene = scene();
    scene.produce("r1", 1);
    assert_eq!(scene.requests().len(), 1);
    scene.cut();
    let requests = scene.resent();
    assert!(requests[0].produce().sent_before);
    scene.refuse(&requests[0], ErrorCode::UnknownProducer, 0);
    let requests = scene.requests();
    assert_eq!(sequences(&requests), [(1, 0)]);
    scene.refuse(&requests[0], ErrorCode::UnknownProducer, 0);
    assert_eq!(scene.reports(), [Report::failed(forgotten(), 1)]);
    assert!(
        refuse_until_new_epoch(&mut scene, ErrorCode::UnknownProducer).is_empty(),
        "no fourth attempt"
    );
    assert_eq!(scene.resolutions, [Resolution::Indeterminate(forgotten())]);
    scene.produce("r2", 2);
    let requests = refuse_until_new_epoch(&mut scene, ErrorCode::UnknownProducer);
    assert_eq!(sequences(&requests), [(3, 0)]);
    assert!(!requests[0].produce().sent_before);
    scene.ack(&requests[0], 1);
    assert_eq!(scene.reports(), [delivered(1, 2)]);
}

#[test]
fn unanswered_deadline_is_indefinite_and_later_batches_continue() {
    let mut scene = scene();
    scene.produce("r1", 1);
    assert_eq!(scene.requests().len(), 1);
    scene.sleep(2_100);
    let error = Error::DeadlineExceeded { sent: true };
    assert_eq!(scene.reports(), [Report::failed(error, 1)]);
    scene.cut();
    scene.produce("r2", 2);
    let requests = scene.resent();
    assert_eq!(sequences(&requests), [(0, 1), (0, 2)]);
    scene.refuse(&requests[1], ErrorCode::OutOfOrder, 0);
    scene.fence(&requests[0], 1);
    let requests = scene.requests();
    assert_eq!(sequences(&requests), [(1, 0)]);
    scene.ack(&requests[0], 1);
    assert_eq!(scene.reports(), [delivered(1, 2)]);
}

#[test]
fn batch_with_unknown_outcome_fails_indefinitely_at_its_deadline() {
    let mut scene = scene();
    scene.produce("r1", 1);
    assert_eq!(scene.requests().len(), 1);
    scene.cut();
    scene.sleep(2_100);
    let error = Error::DeadlineExceeded { sent: true };
    assert_eq!(scene.reports(), [Report::failed(error, 1)]);
    assert_eq!(scene.engine.memory_used(), BATCH_OVERHEAD_BYTES, "only its header is kept");
}

#[test]
fn batch_of_level_none_uses_no_sequence_number() {
    let mut scene = scene();
    scene.send("t", Some(0), "r1", Unanswered, 1).unwrap();
    scene.send("t", Some(0), "r2", LeaderDurable, 2).unwrap();
    let requests = scene.requests();
    assert_eq!(sequences(&requests), [(u16::MAX, u32::MAX), (0, 1)]);
}

#[test]
fn window_is_limited_to_the_batches_that_a_broker_remembers() {
    let mut config = three_in_flight();
    config.producer.window_batches = 100;
    config.producer.batch_bytes_max = 4 << 10;
    let mut scene = Scene::with_topic(config, &[0]);
    let value = "x".repeat(3_000);
    for token in 1..=20 {
        scene.produce(&value, token);
    }
    assert_eq!(scene.requests().len(), 5);
}

#[test]
fn window_waits_for_the_oldest_unanswered_batch() {
    let mut config = three_in_flight();
    config.producer.window_batches = 5;
    let mut scene = Scene::with_topic(config, &[0]);
    // The first batch waits for a quorum, later ones only for the leader.
    let mut answered = 0;
    for token in 1..=10 {
        let level = if token == 1 { QuorumDurable } else { LeaderDurable };
        scene.send("t", Some(0), &format!("r{token}"), level, token).unwrap();
        for request in scene.requests().iter().filter(|request| sequence(request).1 > 1) {
            scene.ack(request, u64::from(sequence(request).1));
            answered += 1;
        }
    }
    assert_eq!(answered, 4, "the broker remembers five batches");
    scene.cut();
    let requests = scene.resent();
    assert_eq!(sequences(&requests), [(0, 1)]);
    scene.ack(&requests[0], 1);
    let reports = scene.reports();
    assert_eq!(reports.len(), 5, "{reports:?}");
    assert_eq!(reports[4], delivered(1, 1));
    let requests = scene.requests();
    assert_eq!(requests.iter().map(|request| request.values().len()).sum::<usize>(), 5);
}

#[test]
fn batch_with_unknown_outcome_survives_two_leaders_that_lose_earlier_batches() {
    let mut scene = scene();
    scene.produce("r1", 1);
    scene.produce("r2", 2);
    scene.cut();
    for request in scene.resent() {
        scene.refuse(&request, ErrorCode::OutOfOrder, 0);
    }
    let requests = scene.requests();
    assert_eq!(sequences(&requests), [(1, 0), (1, 1)]);
    // The second leader is lost with this batch, too.
    scene.ack(&requests[0], 0);
    scene.cut();
    let mut request = scene.resent().remove(0);
    for (code, named) in
        [(ErrorCode::OutOfOrder, (0, 2, false)), (ErrorCode::UnknownProducer, (1, 1, true))]
    {
        scene.refuse(&request, code, 0);
        request = scene.requests().remove(0);
        let former = request.produce().former.unwrap();
        assert_eq!(
            (sequence(&request), (former.epoch, former.sequence, former.has_older)),
            ((2, 0), named)
        );
    }
    scene.ack(&request, 0);
    assert_eq!(scene.reports(), [delivered(0, 1), delivered(0, 2)]);
}

#[test]
fn batch_too_large_for_the_next_broker_is_split_in_order() {
    let mut scene = scene();
    scene.cut();
    let values: Vec<String> = (0..41).map(|it| format!("{it:1000}")).collect();
    (0..).zip(&values).for_each(|(token, value)| scene.produce(value, token));
    scene.sleep(20);
    scene.event(Event::Connected { link: scene.open_links()[0] });
    let (hello, mut reply) = (scene.requests().remove(0), hello_reply(crate::ShardId(0)));
    reply.frame_bytes_max = 8_000;
    scene.answer(&hello, &reply);
    let mut stored = Vec::new();
    for _ in 0..values.len() {
        for request in scene.requests().iter().filter(|it| !it.payload.is_empty()) {
            assert!(request.payload.len() < 8_000);
            assert_eq!(sequence(request), (0, 1 + stored.len() as u32));
            scene.ack(request, stored.len() as u64);
            stored.extend(request.values());
        }
    }
    assert_eq!((stored, scene.engine.memory_used()), (values, 0));
    for report in scene.reports() {
        assert!(
            matches!(report, Report::Delivered { base, tokens, .. } if base == Some(tokens[0]))
        );
    }
}

/// Sends records in one batch. Those with an even token have no key.
fn send_mixed(
    scene: &mut Scene,
    tokens: std::ops::RangeInclusive<u64>,
    level: crate::Durability,
) -> Vec<u64> {
    let mut refused = Vec::new();
    for token in tokens {
        let value = format!("r{token}");
        let mut record = Scene::record("t", Some(0), &value).level(level);
        record.key = (token % 2 == 1).then_some(&b"key"[..]);
        let sent = scene.engine.produce(scene.now, &record, token, &mut scene.effects);
        refused.extend(sent.err().map(|(_, token)| token));
    }
    scene.sleep(5);
    refused
}

fn lingering_scene() -> Scene {
    let mut config = three_in_flight();
    config.producer.linger_nanos = 1_000_000;
    Scene::with_topic(config, &[0])
}

#[test]
fn record_with_a_refused_timestamp_fails_alone() {
    let mut scene = lingering_scene();
    send_mixed(&mut scene, 1..=5, LeaderDurable);
    let (mut stored, mut next) = (Vec::new(), (0, 1));
    for _ in 0..20 {
        for request in scene.requests().iter().filter(|it| !it.payload.is_empty()) {
            let (epoch, first) = sequence(request);
            let values = request.values();
            if (epoch, first) != next && (epoch <= next.0 || first > 0) {
                scene.refuse(request, ErrorCode::OutOfOrder, 0);
            } else if values.iter().any(|value| value == "r2") {
                scene.refuse(request, ErrorCode::InvalidTimestamp, 0);
            } else {
                next = (epoch, first + values.len() as u32);
                scene.ack(request, 1 + stored.len() as u64);
                stored.extend(values);
            }
        }
    }
    assert_eq!(stored, ["r1", "r3", "r4", "r5"]);
}

#[test]
fn records_without_a_key_fail_alone_and_their_neighbors_keep_their_order() {
    let mut scene = lingering_scene();
    send_mixed(&mut scene, 1..=5, LeaderDurable);
    send_mixed(&mut scene, 7..=7, LeaderDurable);
    // Simulates the broker for a compacted topic that already has the warm-up record.
    let (mut stored, mut next) = (Vec::new(), (0, 1));
    for _ in 0..10 {
        for request in scene.requests().iter().filter(|it| !it.payload.is_empty()) {
            let batch = BatchView::parse(&request.payload).unwrap();
            let (epoch, first) = sequence(request);
            if (epoch, first) != next && (epoch <= next.0 || first > 0) {
                scene.refuse(request, ErrorCode::OutOfOrder, 0);
            } else if batch.records().any(|record| record.unwrap().key.is_none()) {
                scene.refuse(request, ErrorCode::KeyRequired, 0);
            } else {
                next = (epoch, first + batch.header().record_count);
                scene.ack(request, 1 + stored.len() as u64);
                stored.extend(request.values());
            }
        }
    }
    assert_eq!(stored, ["r1", "r3", "r5", "r7"]);
    let reports = scene.reports();
    assert!(matches!(&reports[0], Report::Failed { error: Error::Refused(refusal), tokens }
        if refusal.code == ErrorCode::KeyRequired && *tokens == [2, 4]));
    assert_eq!(
        reports[1..],
        [Report::Delivered { partition: 0, base: Some(1), tokens: vec![1, 3, 5] }, delivered(4, 7)]
    );
    assert_eq!(scene.engine.memory_used(), 0);
}

#[test]
fn batch_above_the_limit_of_its_topic_is_split_until_its_parts_fit() {
    let mut scene = lingering_scene();
    send_mixed(&mut scene, 1..=5, LeaderDurable);
    // Simulates the broker for a topic that accepts two records at a time, and already has the warm-up record.
    let (mut stored, mut next) = (Vec::new(), (0, 1));
    for _ in 0..20 {
        for request in scene.requests().iter().filter(|it| !it.payload.is_empty()) {
            let count = BatchView::parse(&request.payload).unwrap().header().record_count;
            let (epoch, first) = sequence(request);
            if (epoch, first) != next && (epoch <= next.0 || first > 0) {
                scene.refuse(request, ErrorCode::OutOfOrder, 0);
            } else if count > 2 {
                scene.refuse(request, ErrorCode::BatchTooLarge, 0);
            } else {
                next = (epoch, first + count);
                scene.ack(request, 1 + stored.len() as u64);
                stored.extend(request.values());
            }
        }
    }
    assert_eq!(stored, ["r1", "r2", "r3", "r4", "r5"]);
    assert!(scene.reports().iter().all(|report| matches!(report, Report::Delivered { .. })));
    assert_eq!(scene.engine.memory_used(), 0);
}

#[test]
fn record_without_a_key_stays_out_of_an_unacknowledged_batch_for_a_compacted_topic() {
    let mut scene = lingering_scene();
    let changes = crate::TopicChanges::default();
    scene.ask(AdminRequest::call(TopicAlter {
        name: "t".into(),
        changes,
        configs: Vec::new(),
        timeout_ms: 0,
    }));
    let (request, mut topic) = (scene.requests().remove(0), topic("t", &[0]));
    topic.settings = crate::TopicSettings::compacted(1);
    scene.answer(&request, &corelog_protocol::message::TopicAlterReply { topic });
    assert_eq!(send_mixed(&mut scene, 1..=3, Unanswered), [2]);
    assert_eq!(scene.requests()[0].values(), ["r1", "r3"]);
}

fn forgotten() -> Error {
    Error::ProducerForgotten("no".into())
}
