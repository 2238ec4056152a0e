//! A broker that sends invalid bytes. The engine must not panic or accept unchecked data, and must still report every
//! record exactly once.

use corelog_protocol::ErrorCode;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::*;
use corelog_protocol::produce::ProduceAck;
use corelog_protocol::random::Random;

use super::peer::*;
use crate::Durability::{
    LeaderDurable, {self},
};
use crate::engine::*;

#[test]
fn answer_without_a_request_closes_the_connection() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce("r1", 1);
    let requests = scene.requests();
    let mut other = requests[0].clone();
    other.header.correlation += 1;
    scene.ack(&other, 5);
    assert!(scene.links[&requests[0].link].closed);
    assert_eq!(scene.engine.counters().protocol_errors, 1);
    assert_resent(&mut scene);
}

/// Checks that the record with token 1 is not reported yet, but sent again and then delivered.
pub fn assert_resent(scene: &mut Scene) {
    assert_eq!(scene.reports(), []);
    let resent = scene.resent();
    assert_eq!(resent.len(), 1);
    assert!(resent[0].produce().sent_before);
    scene.ack(&resent[0], 1);
    let delivered = Report::Delivered { partition: 0, base: Some(1), tokens: vec![1] };
    assert_eq!(scene.reports(), [delivered]);
    assert_eq!(scene.engine.memory_used(), 0);
}

#[test]
fn duplicate_answer_closes_the_connection() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce("r1", 1);
    let requests = scene.requests();
    scene.ack(&requests[0], 1);
    scene.ack(&requests[0], 1);
    assert!(scene.links[&requests[0].link].closed);
}

#[test]
fn batch_is_resent_if_the_ack_does_not_match_it() {
    for case in 0..3 {
        let mut scene = Scene::with_topic(config(), &[0]);
        scene.produce("r1", 1);
        let requests = scene.requests();
        let mut ack = ack_of(&requests[0], 1);
        match case {
            0 => ack.record_count += 1,
            1 => ack.level = Durability::LeaderMemory,
            _ => ack.partition = PartitionId(999),
        }
        scene.bytes(requests[0].link, &ack.encode_frame(requests[0].header.correlation));
        assert!(scene.links[&requests[0].link].closed);
        assert_resent(&mut scene);
    }
}

#[test]
fn frame_length_above_the_limit_closes_the_connection_at_the_header() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let [link] = scene.open_links()[..] else { panic!() };
    for bytes in [17 << 20, 1 << 31, u32::MAX as usize] {
        let mut scene = Scene::with_topic(config(), &[0]);
        let header = FrameHeader::new(FrameKind::FetchReply, 0, &[], bytes);
        scene.bytes(link, &header.encode());
        assert!(scene.links[&link].closed, "{bytes}");
    }
    // The client waits for a frame whose length is within the limit, but buffers only the bytes actually received.
    let header = FrameHeader::new(FrameKind::FetchReply, 0, &[], 15 << 20);
    scene.bytes(link, &header.encode());
    assert!(!scene.links[&link].closed);
}

#[test]
fn frame_above_4_kib_before_the_hello_closes_the_connection() {
    let mut scene = Scene::new(config());
    scene.produce("r", 1);
    let link = scene.connect();
    let header = FrameHeader::new(FrameKind::HelloReply, 0, &[], 4097);
    scene.bytes(link, &header.encode());
    assert!(scene.links[&link].closed);
}

/// Bytes of the response that a correct broker would send.
fn honest(request: &ClientRequest, random: &mut Random) -> Vec<u8> {
    let correlation = request.header.correlation;
    let mut encoder = Encoder::new();
    match request.header.kind {
        FrameKind::ProduceFence if random.below(2) == 0 => {
            let fenced = ProduceAck { record_count: 0, ..ack_of(request, random.below(1000)) };
            fenced.encode_frame(correlation).to_vec()
        }
        FrameKind::Produce | FrameKind::ProduceFence if random.below(4) > 0 => {
            ack_of(request, random.below(1000)).encode_frame(correlation).to_vec()
        }
        FrameKind::Produce | FrameKind::ProduceFence => {
            let code = ErrorCode::ALL[random.below(ErrorCode::ALL.len() as u64 - 1) as usize];
            let error = ErrorReply::new(code, request.header.kind.to_wire(), "no");
            encoder.encode(&error, correlation).to_vec()
        }
        FrameKind::TopicDescribe => {
            let reply = TopicDescribeReply { topic: topic("t", &[0, 1]) };
            encoder.encode(&reply, correlation).to_vec()
        }
        FrameKind::Fetch => {
            let fetch = request.fetch();
            let entries: Vec<_> = fetch
                .partitions
                .iter()
                .map(|one| (one.partition.0, entry(one.partition.0, one.offset.0, &["a", "b"])))
                .collect();
            let end = fetch.partitions.iter().map(|one| one.offset.0).max().unwrap() + 2;
            fetch_reply(request, end, &entries)
        }
        FrameKind::Offsets => {
            let answers = Offsets::decode(&request.control).unwrap().partitions.into_iter();
            let partitions = answers
                .map(|one| OffsetsAnswer {
                    jumps: Default::default(),
                    partition: one.partition,
                    error: None,
                    log_start: Offset(0),
                    committed_end: Offset(9),
                    offset_at: one.search.map(|_| Offset(4)),
                    age_ms: None,
                    timestamp: None,
                    stable_end: Offset(9),
                })
                .collect();
            encoder.encode(&OffsetsReply { partitions }, correlation).to_vec()
        }
        kind => panic!("{kind}"),
    }
}

/// Corrupts some bytes. With `fix_checksum`, the frame's checksums are recomputed so that the later checks are reached.
fn corrupt(bytes: &mut Vec<u8>, fix_checksum: bool, random: &mut Random) {
    for _ in 0..=random.below(4) {
        let at = random.below(bytes.len() as u64) as usize;
        bytes[at] = match random.below(3) {
            0 => bytes[at] ^ 1 << random.below(8),
            1 => 0xff,
            _ => random.next_u64() as u8,
        };
    }
    if random.below(8) == 0 {
        let keep = random.below(bytes.len() as u64) as usize;
        bytes.truncate(keep);
    }
    if fix_checksum && bytes.len() >= FRAME_HEADER_BYTES {
        let control_len = u32::from_le_bytes(bytes[8..12].try_into().unwrap()) as usize;
        let control = FRAME_HEADER_BYTES..FRAME_HEADER_BYTES.saturating_add(control_len);
        if let Some(control) = bytes.get(control) {
            let crc = crc32c(control).to_le_bytes();
            bytes[24..28].copy_from_slice(&crc);
        }
        let crc = crc32c(&bytes[..28]).to_le_bytes();
        bytes[28..32].copy_from_slice(&crc);
    }
}

#[test]
fn random_corruption_never_panics_and_every_record_is_reported_once() {
    let (mut closed, mut survived) = (0, 0);
    for seed in 0..3000 {
        println!("seed {seed}");
        let mut random = Random::new(seed);
        let mut scene = Scene::with_topic(config(), &[0, 1]);
        let consumer = scene.engine.consumer(ConsumerConfig::default());
        for (partition, at) in [(0, Position::Offset(Offset(3))), (1, Position::Time(5))] {
            scene.assign(consumer, partition, at);
        }
        let mut token = 0;
        for _ in 0..12 {
            for partition in 0..2 {
                token += 1;
                scene.send("t", Some(partition), "r", LeaderDurable, token).unwrap();
            }
            for request in scene.handshake() {
                if scene.links[&request.link].closed {
                    continue;
                }
                let mut bytes = honest(&request, &mut random);
                if random.below(3) == 0 {
                    let fix_checksum = random.below(2) == 0;
                    corrupt(&mut bytes, fix_checksum, &mut random);
                }
                let cut = random.below(bytes.len() as u64 + 1) as usize;
                scene.bytes(request.link, &bytes[..cut]);
                scene.bytes(request.link, &bytes[cut..]);
            }
            while scene.engine.take(scene.now, consumer, &mut scene.effects).is_some() {}
            scene.apply_effects();
            scene.sleep(50);
        }
        closed += scene.engine.counters().protocol_errors;
        survived += u64::from(scene.engine.counters().records_delivered > 0);
        scene.engine.close(scene.now, &mut scene.effects);
        scene.apply_effects();
        let mut reports: Vec<u64> = scene
            .reports()
            .into_iter()
            .flat_map(|report| match report {
                Report::Delivered { tokens, .. } | Report::Failed { tokens, .. } => tokens,
                Report::Flushed(_) | Report::Answered(_) => Vec::new(),
            })
            .collect();
        reports.sort_unstable();
        assert_eq!(reports, (1..=token).collect::<Vec<_>>());
        assert_eq!(scene.engine.memory_used(), 0);
    }
    // Both outcomes must have occurred often.
    assert!(closed > 1000, "{closed}");
    assert!(survived > 1000, "{survived}");
}
