//! Hello, framing, invalid input before hello, and connection limits.

use corelog_base::io::memory::Memory;
use corelog_base::io::random::Random;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{FRAME_BYTES_PRE_HELLO, TICK_MS};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameKind};
use corelog_protocol::ids::{ClusterId, PartitionId};
use corelog_protocol::message::{Hello, HelloReply, Status, TopicDescribe, TopicList};

use super::world::{CLUSTER, INCARNATION, World, batch, codes, frame, produce};

/// Modifies a frame header and corrects its checksum.
pub fn forged(mut bytes: Vec<u8>, change: impl Fn(&mut [u8])) -> Vec<u8> {
    change(&mut bytes);
    let crc = corelog_protocol::checksum::crc32c(&bytes[..28]);
    bytes[28..32].copy_from_slice(&crc.to_le_bytes());
    bytes
}

#[test]
fn hello_reply_identifies_cluster_incarnation_and_shard() {
    let mut world = World::unstarted(1, |_| {});
    let client = world.connect(0);
    let reply = world.call(client, 9, &Hello::new("me"));
    assert_eq!((reply.kind, reply.correlation), (FrameKind::HelloReply, 9));
    let reply = HelloReply::decode(&reply.control).unwrap();
    assert_eq!((reply.version, reply.cluster, reply.incarnation), (1, CLUSTER, INCARNATION));
    assert_eq!((reply.shard.0, reply.shards, reply.frame_bytes_max), (0, 1, 256 << 10));
}

#[test]
fn hello_for_another_cluster_or_version_is_refused_and_closed() {
    let mut world = World::unstarted(1, |_| {});
    let mut other_cluster = Hello::new("me");
    other_cluster.cluster = Some(ClusterId(1));
    let mut newer = Hello::new("me");
    (newer.version_min, newer.version_max) = (900, 901);
    for (hello, code) in [(other_cluster, ErrorCode::WrongCluster), (newer, ErrorCode::Unsupported)]
    {
        let client = world.connect(0);
        world.ask(client, 1, &hello);
        let frames = world.take(client);
        assert_eq!(codes(&frames), [(1, code)]);
        assert!(world.is_closed(client));
    }
}

#[test]
fn invalid_input_before_hello_closes_the_connection_and_leaves_no_memory() {
    let hello = frame(FrameKind::Hello, 5, &[0; 64], &[]);
    let long = frame(FrameKind::Hello, 5, &[0; FRAME_BYTES_PRE_HELLO], &[1]);
    let huge = |control: u32, payload: u32| {
        forged(hello.clone(), |bytes| {
            bytes[8..12].copy_from_slice(&control.to_le_bytes());
            bytes[12..16].copy_from_slice(&payload.to_le_bytes());
        })
    };
    let mut flipped = hello.clone();
    flipped[20] ^= 1;
    let mut body_flipped = hello.clone();
    body_flipped[40] ^= 1;
    // Description, input, and expected error codes. The connection is closed in each case.
    let table: &[(&str, Vec<u8>, &[ErrorCode])] = &[
        ("an HTTP request", b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n".to_vec(), &[]),
        ("a TLS hello", [&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3][..], &[7; 60]].concat(), &[]),
        ("zeros", vec![0; 64], &[]),
        ("a header with a flipped bit", flipped, &[]),
        ("a control part with a flipped bit", body_flipped, &[ErrorCode::Malformed]),
        ("an intact header of something else", forged(hello.clone(), |b| b[0] ^= 1), &[]),
        ("one byte above the cap", long, &[ErrorCode::FrameTooLarge]),
        ("2^31 - 1 bytes", huge(0, i32::MAX as u32), &[ErrorCode::FrameTooLarge]),
        ("2^32 - 1 bytes, twice", huge(u32::MAX, u32::MAX), &[ErrorCode::FrameTooLarge]),
        ("a hello of zeros", hello.clone(), &[ErrorCode::Malformed]),
        (
            "another request first",
            frame(FrameKind::Status, 5, &[0; 8], &[]),
            &[ErrorCode::HelloRequired],
        ),
    ];
    for (what, input, expected) in table {
        let mut world = World::unstarted(1, |_| {});
        let used = world.nodes[0].memory.used_bytes();
        let client = world.connect(0);
        world.send(client, input);
        let frames = world.take(client);
        let found: Vec<ErrorCode> = codes(&frames).into_iter().map(|(_, code)| code).collect();
        assert_eq!(&found, expected, "{what}");
        assert!(world.is_closed(client), "{what}");
        assert_eq!(world.nodes[0].memory.used_bytes(), used, "{what} left memory behind");
    }
}

#[test]
fn unknown_frame_kinds_close_the_connection_only_before_hello() {
    let mut world = World::new(1);
    let unknown = forged(frame(FrameKind::Status, 8, &[0; 24], &[1; 100]), |bytes| bytes[5] = 200);
    let client = world.client(0);
    for _ in 0..20 {
        world.send(client, &unknown);
    }
    world.ask(client, 9, &TopicList::default());
    let frames = world.take(client);
    assert_eq!(frames.len(), 21);
    assert_eq!(codes(&frames[..20]), vec![(8, ErrorCode::Unsupported); 20]);
    assert_eq!(frames[20].kind, FrameKind::TopicListReply);

    let stranger = world.connect(0);
    for sent in 1..=3 {
        assert!(!world.is_closed(stranger), "after {} frames", sent - 1);
        world.send(stranger, &unknown);
    }
    assert!(world.is_closed(stranger));
    assert_eq!(world.take(stranger).len(), 3);
}

#[test]
fn tenth_malformed_request_closes_the_connection() {
    let mut world = World::unstarted(1, |_| {});
    let client = world.client(0);
    let broken = frame(FrameKind::Fetch, 3, &[0xff; 40], &[]);
    for sent in 0..10 {
        assert!(!world.is_closed(client), "after {sent}");
        world.send(client, &broken);
    }
    assert!(world.is_closed(client));
    assert_eq!(codes(&world.take(client)), vec![(3, ErrorCode::Malformed); 10]);
    assert_eq!(world.counter(0, "frames_malformed"), 10);
}

#[test]
fn reply_or_second_hello_from_a_client_is_malformed() {
    let mut world = World::unstarted(1, |_| {});
    let client = world.client(0);
    world.ask(client, 4, &Hello::new("again"));
    let ack = corelog_protocol::produce::ProduceAck {
        base_offset: Default::default(),
        epoch: Default::default(),
        append_time: 0,
        partition: PartitionId(1),
        record_count: 1,
        level: corelog_protocol::Durability::None,
        stages: None,
    };
    world.send(client, &ack.encode_frame(5));
    let mut list = frame(FrameKind::TopicList, 6, &[0; 8], b"payload");
    list.truncate(FRAME_HEADER_BYTES + 8 + 7);
    world.send(client, &list);
    let malformed = ErrorCode::Malformed;
    assert_eq!(codes(&world.take(client)), [(4, malformed), (5, malformed), (6, malformed)]);
}

#[test]
fn frame_received_byte_by_byte_is_served_and_releases_its_buffer() {
    let mut world = World::unstarted(1, |_| {});
    let client = world.client(0);
    let used = world.nodes[0].memory.used_bytes();
    let describe = TopicDescribe { name: "nothing".into() };
    let mut bytes = Vec::new();
    for correlation in 1..4 {
        describe.encode(correlation, &mut bytes);
    }
    for byte in bytes {
        world.send(client, &[byte]);
    }
    let frames = world.take(client);
    let recovering = ErrorCode::Recovering;
    assert_eq!(codes(&frames), [(1, recovering), (2, recovering), (3, recovering)]);
    assert_eq!(world.nodes[0].memory.used_bytes(), used);
}

#[test]
fn stream_of_small_frames_is_read_in_large_chunks() {
    let mut world = World::unstarted(1, |_| {});
    let client = world.client(0);
    let used = world.nodes[0].memory.used_bytes();
    let mut bytes = Vec::new();
    for correlation in 0..10_000 {
        TopicDescribe { name: "nothing".into() }.encode(correlation, &mut bytes);
    }
    let reads = world.link(client).reads;
    world.send(client, &bytes);
    let reads = world.link(client).reads - reads;
    let order: Vec<u64> = world.take(client).iter().map(|frame| frame.correlation).collect();
    assert_eq!(order, (0..10_000).collect::<Vec<_>>());
    let least = bytes.len().div_ceil(64 << 10) as u64;
    assert!((least..3 * least).contains(&reads), "{reads} reads for {} bytes", bytes.len());
    assert_eq!(world.nodes[0].memory.used_bytes(), used);
}

#[test]
fn connection_without_hello_times_out_and_idle_client_does_not() {
    let mut world = World::unstarted(1, |_| {});
    let silent = world.connect(0);
    let idle = world.client(0);
    world.pass(Nanos::from_millis(29 * TICK_MS));
    assert!(!world.is_closed(silent));
    world.pass(Nanos::from_millis(3 * TICK_MS));
    assert!(world.is_closed(silent));
    world.pass(Nanos::from_secs(3_600));
    assert!(!world.is_closed(idle));
    assert_eq!(world.counter(0, "connections_timed_out"), 1);
}

#[test]
fn idle_connection_causes_no_steps() {
    let mut world = World::unstarted(1, |_| {});
    let _idle = world.client(0);
    world.pass(Nanos::from_secs(10));
    let steps = world.counter(0, "steps");
    world.pass(Nanos::from_secs(1_000));
    assert_eq!(world.counter(0, "steps"), steps);
}

#[test]
fn connection_limit_per_address_is_enforced() {
    let mut world = World::unstarted(1, |config| config.connections_per_address_max = 2);
    let first = world.client(0);
    world.client(0);
    let third = world.connect(0);
    world.ask(third, 1, &Hello::new("third"));
    let reason = world.take_one(third).error().message;
    assert!(reason.ends_with("(2: `network.connections_per_address_max`)"), "{reason}");
    assert!(world.is_closed(third));
    world.hang_up(first);
    let fourth = world.client(0);
    assert!(!world.is_closed(fourth));
    assert_eq!(world.counter(0, "connections_refused"), 1);
    let silent: Vec<_> = (0..65).map(|_| world.connect(0)).collect();
    assert!(world.is_closed(silent[64]), "only a few wait above the limit");
}

#[test]
fn status_reply_lists_the_counters_of_every_shard() {
    let mut world = World::unstarted(3, |_| {});
    let client = world.client(1);
    let reply = world.call(client, 3, &Status { prefix: "connections".into() });
    let status = corelog_protocol::message::StatusReply::decode(&reply.control).unwrap();
    let shards: Vec<u16> = status.shards.iter().map(|shard| shard.shard.0).collect();
    assert_eq!(shards, [0, 1, 2]);
    assert_eq!(status.total("connections"), Some(1));
    assert_eq!(status.total("connections_opened"), Some(1));
    assert!(status.names.iter().all(|name| name.starts_with("connections")));
}

/// Random bytes, frames with random parts, and valid frames with random damage.
#[test]
fn random_input_never_panics_and_leaks_no_memory() {
    let seed = 0x5eed_0004;
    println!("seed {seed:#x}");
    let mut random = Random::new(seed);
    let mut world = World::unstarted(2, |_| {});
    let used: Vec<usize> = world.nodes.iter().map(|node| node.memory.used_bytes()).collect();
    let mut closed = 0;
    let mut answered = 0;
    for round in 0..3_000 {
        let shard = random.below(2) as usize;
        let client = if random.chance(1, 4) { world.connect(shard) } else { world.client(shard) };
        for _ in 0..random.below(4) {
            let bytes = random_input(&mut random);
            for chunk in bytes.chunks(1 + random.below(300) as usize) {
                world.send(client, chunk);
            }
            if random.chance(1, 5) {
                world.pass(Nanos::from_millis(random.below(3_000)));
            }
        }
        closed += u32::from(world.is_closed(client));
        answered += u32::from(!world.take(client).is_empty());
        if !world.is_closed(client) {
            world.hang_up(client);
        }
        let now: Vec<usize> = world.nodes.iter().map(|node| node.memory.used_bytes()).collect();
        assert_eq!(now, used, "round {round} left memory behind");
    }
    assert!(closed > 500 && answered > 500, "{closed} closed, {answered} answered");
}

fn random_input(random: &mut Random) -> Vec<u8> {
    let mut noise = |most: u64| -> Vec<u8> {
        (0..random.below(most)).map(|_| random.next_u64() as u8).collect()
    };
    let (control, payload) = (noise(200), noise(2_000));
    let kinds = FrameKind::ALL;
    let kind = kinds[random.below(kinds.len() as u64) as usize];
    let whole = produce(PartitionId(random.below(4) as u32), Default::default(), 7, &batch("x", 3));
    match random.below(5) {
        0 => payload,
        1 => frame(kind, random.next_u64(), &control, &payload),
        2 => frame(kind, random.next_u64(), &control, &[]),
        3 => whole,
        _ => {
            let mut bytes = whole;
            let at = random.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1 << random.below(8);
            bytes
        }
    }
}
