//! Connections that die without an error, and brokers that move.

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::{HelloReply, TopicDelete};

use super::peer::*;
use crate::engine::*;
use crate::{Durability, Error, Offset};

fn scene() -> Scene {
    let mut config = Config::new(config().addresses);
    config.producer.gather_nanos = 0;
    Scene::with_topic(config, &[0])
}

/// Lets the link stay silent until it is replaced. Returns the requests of this kind on the new one.
fn replace(scene: &mut Scene, kind: FrameKind) -> Vec<ClientRequest> {
    let first = scene.open_links()[0];
    scene.sleep(1_200);
    let mut requests = scene.handshake();
    assert!(scene.links[&first].closed);
    requests.retain(|it| it.link != first && it.header.kind == kind);
    requests
}

#[test]
fn only_missing_batches_are_sent_over_the_second_connection() {
    let mut scene = scene();
    scene.produce("arrived", 1);
    scene.produce("missing", 2);
    let sent = scene.requests();
    let queries = replace(&mut scene, FrameKind::ProduceQuery);
    scene.produce("later", 3);
    scene.refuse(&queries[1], ErrorCode::BatchMissing, 0);
    assert!(scene.requests().is_empty(), "the disk is still busy with the first batch");
    scene.bytes(queries[0].link, &ack_of(&sent[0], 1).encode_frame(queries[0].header.correlation));
    let values: Vec<_> = scene.requests().iter().flat_map(ClientRequest::values).collect();
    assert_eq!(values, ["missing", "later"]);
    assert_eq!(
        scene.reports(),
        [Report::Delivered { partition: 0, base: Some(1), tokens: vec![1] }]
    );
}

#[test]
fn slow_answer_costs_only_pings() {
    let mut scene = scene();
    scene.produce("slow", 1);
    scene.requests();
    for _ in 0..20 {
        scene.sleep(600);
        scene.requests().iter().for_each(|ping| scene.pong(ping));
    }
    assert_eq!(scene.links.len(), 1);
}

#[test]
fn batch_is_not_sent_again_while_the_broker_says_that_it_is_still_arriving() {
    let mut config = Config::new(config().addresses);
    config.producer.gather_nanos = 0;
    config.producer.delivery_nanos_max = 4 * config.request_nanos_max;
    let mut scene = Scene::with_topic(config, &[0]);
    scene.produce("large", 1);
    let sent = scene.requests().remove(0);

    // Twice the timeout of a request.
    for _ in 0..200 {
        scene.sleep(300);
        for link in scene.open_links().into_iter().filter(|link| *link != sent.link) {
            scene.event(Event::Connected { link });
        }
        for hello in scene.requests().iter().filter(|it| it.header.kind == FrameKind::Hello) {
            scene.refuse(hello, ErrorCode::Overloaded, 0);
        }
    }
    assert_eq!(scene.open_links(), [sent.link]);
}

#[test]
fn late_answer_keeps_the_first_connection() {
    let mut scene = scene();
    scene.produce("slow", 1);
    let sent = scene.requests().remove(0);
    scene.sleep(1_200);
    assert_eq!(scene.open_links().len(), 2);
    scene.ack(&sent, 1);
    assert_eq!(scene.open_links(), [sent.link]);
}

#[test]
fn dead_connection_is_noticed_at_level_none_and_in_a_long_poll() {
    let mut scene = scene();
    scene.send("t", Some(0), "lost", Durability::None, 1).unwrap();
    assert!(replace(&mut scene, FrameKind::Produce).is_empty());

    let mut scene = self::scene();
    let consumer =
        scene.engine.consumer(ConsumerConfig { wait_ms_max: 20_000, ..ConsumerConfig::default() });
    scene.engine.assign(
        scene.now,
        consumer,
        "t",
        0,
        Position::Offset(Offset(0)),
        &mut scene.effects,
    );
    scene.apply_effects();
    assert_eq!(replace(&mut scene, FrameKind::Fetch).len(), 1);
}

#[test]
fn change_after_an_idle_time_is_not_lost_in_a_dead_connection() {
    let mut scene = scene();
    scene.sleep(60_000);
    let delete = AdminRequest::call(TopicDelete::of("t"));
    scene.engine.request(scene.now, delete, Monotonic(u64::MAX), &mut scene.effects);
    scene.apply_effects();
    assert_eq!(replace(&mut scene, FrameKind::TopicDelete).len(), 1);
    assert_eq!(scene.reports(), []);
}

#[test]
fn name_is_resolved_again_every_thirty_seconds_and_when_its_address_fails() {
    let name = "broker.test:1";
    let mut scene = Scene::new(Config { names: vec![name.into()], ..Config::new(Vec::new()) });
    let [old, new] = [2, 3].map(|host| ([127, 0, 0, host], 1).into());
    let answer = |scene: &mut Scene, after_ms, found| {
        scene.sleep(after_ms);
        assert_eq!(std::mem::take(&mut scene.lookups), [name]);
        scene.event(Event::Resolved { name, found });
    };
    answer(&mut scene, 0, Ok(vec![old]));
    answer(&mut scene, 30_000, Err("the name server is down".into()));
    scene.produce("r1", 1);
    assert_eq!(scene.links[&scene.open_links()[0]].address, old);
    scene.cut();
    answer(&mut scene, 500, Ok(vec![new]));
    scene.cut();
    scene.sleep(50);
    assert_eq!(scene.links[&scene.open_links()[0]].address, new);
}

#[test]
fn consumer_reports_an_outage_within_its_timeout_and_continues_by_itself() {
    let mut scene = scene();
    let consumer = scene.engine.consumer(ConsumerConfig::default());
    scene.engine.assign(
        scene.now,
        consumer,
        "t",
        0,
        Position::Offset(Offset(0)),
        &mut scene.effects,
    );
    scene.apply_effects();
    for _ in 0..300 {
        scene.cut();
        scene.sleep(100);
    }
    let taken = scene.engine.take(scene.now, consumer, &mut scene.effects);
    let Some(Fetched::Error { error: Error::Unreachable(tried), .. }) = taken else {
        panic!("{taken:?}")
    };
    assert_eq!(tried.attempts[0].address, "127.0.0.1:7000");
    scene.sleep(2_000);
    let fetch =
        scene.handshake().into_iter().find(|it| it.header.kind == FrameKind::Fetch).unwrap();
    scene.bytes(fetch.link, &fetch_reply(&fetch, 1, &[(100, entry(100, 0, &["a"]))]));
    assert!(matches!(
        scene.engine.take(scene.now, consumer, &mut scene.effects),
        Some(Fetched::Batch(_))
    ));
}

#[test]
fn outage_is_reported_while_another_partition_has_unread_records() {
    let mut scene = Scene::with_topic(Config::new(config().addresses), &[0, 0]);
    let consumer = scene.engine.consumer(ConsumerConfig::default());
    scene.assign(consumer, 0, Position::Offset(Offset(0)));
    let fetch = scene.requests().remove(0);
    scene.answer_fetch(&fetch, 1, &[(100, entry(100, 0, &["unread"]))]);
    scene.assign(consumer, 1, Position::Offset(Offset(0)));
    for _ in 0..300 {
        scene.cut();
        scene.sleep(100);
    }
    let mut taken =
        std::iter::from_fn(|| scene.engine.take(scene.now, consumer, &mut scene.effects));
    assert!(taken.any(|it| matches!(it, Fetched::Error { partition: 1, .. })));
}

#[test]
fn oversized_batch_with_unknown_outcome_fails_only_if_the_broker_lacks_the_batch() {
    let mut scene = scene();
    scene.produce(&"a".repeat(2_000), 1);
    scene.produce(&"b".repeat(2_000), 2);
    let sent = scene.requests();
    scene.cut();
    scene.sleep(200);
    scene.connect();
    let hello = scene.requests().remove(0);
    scene.answer(&hello, &HelloReply { frame_bytes_max: 1_000, ..hello_reply(ShardId(0)) });
    let mut queries = scene.requests();
    queries.retain(|it| it.header.kind == FrameKind::ProduceQuery);
    scene.bytes(hello.link, &ack_of(&sent[0], 1).encode_frame(queries[0].header.correlation));
    // The second query waits for the response to the first.
    queries.extend(scene.requests());
    scene.refuse(&queries[1], ErrorCode::BatchMissing, 0);
    let delivered = Report::Delivered { partition: 0, base: Some(1), tokens: vec![1] };
    assert_eq!(scene.reports(), [delivered, Report::failed(Error::ConnectionLost, 2)]);
}

#[test]
fn request_that_a_removed_broker_refuses_goes_to_the_next_address() {
    let mut scene =
        Scene::new(Config::new([2, 3].map(|host| ([127, 0, 0, host], 1).into()).to_vec()));
    scene.ask(AdminRequest::ListTopics);
    let first = scene.handshake().remove(0);
    scene.refuse(&first, ErrorCode::BrokerRemoved, 0);
    scene.sleep(300);
    let second = scene.handshake().remove(0);
    assert_eq!(second.header.kind, FrameKind::TopicList);
    assert_ne!(scene.links[&first.link].address, scene.links[&second.link].address);
}
