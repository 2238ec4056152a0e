//! Protocol violations, case by case. The client closes the connection, counts one protocol error, uses nothing from
//! the response, and still reports every record.

use corelog_protocol::ErrorCode;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::*;

use super::hostile::assert_resent;
use super::peer::*;
use crate::engine::Event;

fn frame(kind: FrameKind, correlation: u64, control: &[u8], payload: &[u8]) -> Vec<u8> {
    let header = FrameHeader::new(kind, correlation, control, payload.len());
    let mut bytes = header.encode().to_vec();
    bytes.extend_from_slice(control);
    bytes.resize(bytes.len().next_multiple_of(8), 0);
    bytes.extend_from_slice(payload);
    bytes
}

/// Changes a frame header and recomputes its checksum.
fn forged(mut bytes: Vec<u8>, change: impl Fn(&mut [u8])) -> Vec<u8> {
    change(&mut bytes);
    let crc = crc32c(&bytes[..28]);
    bytes[28..32].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn table_of(message: &impl Message, correlation: u64) -> Vec<u8> {
    Encoder::new().encode(message, correlation).to_vec()
}

#[test]
fn invalid_hello_reply_closes_the_connection_and_another_is_tried() {
    let other_version = HelloReply { version: 9, ..hello_reply(ShardId(0)) };
    let good = table_of(&hello_reply(ShardId(0)), 0);
    let mut flipped = good.clone();
    flipped[20] ^= 1;
    let mut body_flipped = good.clone();
    body_flipped[40] ^= 1;
    let table: [(&str, Vec<u8>); 12] = [
        ("HTTP", b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n".to_vec()),
        ("a TLS alert", [&[0x15, 3, 3, 0, 2, 2, 10][..], &[0; 40]].concat()),
        ("zeros", vec![0; 64]),
        ("a header with a flipped bit", flipped),
        ("a control part with a flipped bit", body_flipped),
        ("another magic", forged(good.clone(), |bytes| bytes[0] ^= 1)),
        ("a kind that does not exist", forged(good.clone(), |bytes| bytes[5] = 200)),
        ("a version that does not exist", forged(good.clone(), |bytes| bytes[4] = 9)),
        ("4 GiB", forged(good, |bytes| bytes[12..16].fill(0xff))),
        ("a version that was not offered", table_of(&other_version, 0)),
        ("a control part of zeros", frame(FrameKind::HelloReply, 0, &[0; 40], &[])),
        ("a request", table_of(&TopicList::default(), 0)),
    ];
    for (what, bytes) in table {
        let mut scene = Scene::new(config());
        scene.produce("r", 1);
        let link = scene.connect();
        let requests = scene.requests();
        assert_eq!((requests.len(), requests[0].header.correlation), (1, 0), "{what}");
        scene.bytes(link, &bytes);
        assert!(scene.links[&link].closed, "{what}");
        assert_eq!(scene.engine.counters().protocol_errors, 1, "{what}");
        assert!(
            scene.reports().is_empty(),
            "{what}: the record was not sent yet and will be retried"
        );
        scene.sleep(3_000);
        assert_eq!(scene.open_links().len(), 1, "{what}: another connection is tried");
    }
}

#[test]
fn invalid_answer_closes_the_connection_and_the_batch_is_resent() {
    let answer = |what: usize, correlation: u64| match what {
        0 => table_of(&TopicDescribeReply { topic: topic("t", &[0]) }, correlation),
        1 => frame(FrameKind::ProduceAck, correlation, &[0xff; 72], &[]),
        2 => frame(FrameKind::ProduceAck, correlation, &[1; 8], &[]),
        3 => frame(FrameKind::Error, correlation, &[0xff; 32], &[]),
        4 => frame(FrameKind::Produce, correlation, &[0; 16], &[]),
        5 => table_of(&hello_reply(ShardId(0)), correlation),
        6 => table_of(&ErrorReply::new(ErrorCode::Overloaded, 16, "no"), correlation + 1),
        _ => forged(frame(FrameKind::ProduceAck, correlation, &[0; 72], &[]), |b| b[6] = 1),
    };
    for what in 0..8 {
        let mut scene = Scene::with_topic(config(), &[0]);
        scene.produce("r", 1);
        let requests = scene.requests();
        scene.bytes(requests[0].link, &answer(what, requests[0].header.correlation));
        assert!(scene.links[&requests[0].link].closed, "{what}");
        assert_eq!(scene.engine.counters().protocol_errors, 1, "{what}");
        assert_resent(&mut scene);
    }
}

#[test]
fn partial_answer_times_out() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce("r", 1);
    let requests = scene.requests();
    let ack = ack_of(&requests[0], 1).encode_frame(requests[0].header.correlation);
    scene.bytes(requests[0].link, &ack[..40]);
    scene.sleep(31_000);
    assert!(scene.links[&requests[0].link].closed);
    let reports = scene.reports();
    let is_lost =
        |report: &Report| matches!(report, Report::Failed { tokens, .. } if tokens == &[1]);
    assert!(reports.len() == 1 && is_lost(&reports[0]), "{reports:?}");
}

#[test]
fn hello_with_a_tiny_frame_limit_does_not_panic() {
    for frame_bytes_max in [0, 1, 16, 63, 64, u32::MAX] {
        let mut scene = Scene::new(config());
        scene.produce("r", 1);
        let link = scene.connect();
        let hello = HelloReply { frame_bytes_max, ..hello_reply(ShardId(0)) };
        scene.bytes(link, &table_of(&hello, 0));
        for request in scene.requests() {
            scene.answer(&request, &TopicDescribeReply { topic: topic("t", &[0]) });
        }
        scene.sleep(60_000);
        let reports = scene.reports().len();
        scene.engine.close(scene.now, &mut scene.effects);
        scene.apply_effects();
        assert_eq!(reports + scene.reports().len(), 1, "{frame_bytes_max}");
        assert_eq!(scene.engine.memory_used(), 0);
    }
}

#[test]
fn silent_broker_causes_no_busy_timer() {
    let mut scene = Scene::new(config());
    scene.produce("r", 1);
    scene.later(1_000);
    let link = scene.connect();
    // The hello was sent one second after the connection attempt began, so its response deadline is later than the
    // handshake deadline.
    let mut wakes = 0;
    while scene.open_links().contains(&link) {
        let wake = scene.engine.next_wake().expect("the handshake has a deadline");
        scene.now.monotonic = scene.now.monotonic.max(wake);
        scene.event(Event::Timer);
        wakes += 1;
        assert!(wakes < 100, "woken at {wake:?} repeatedly without progress");
    }
    assert!(scene.engine.next_wake().is_some_and(|wake| wake > scene.now.monotonic));
}
