//! Invalid input after hello: one test for each row of the table at the end of `WIRE.md`. The rows for input before
//! hello are in `conversation`.

use corelog_base::io::memory::Memory;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{FETCH_BYTES_MAX, LOGIN_TICKS_MAX, STALL_TICKS_MAX, TICK_MS};
use corelog_protocol::checksum::seal_body;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    FETCH_PARTITIONS_MAX, Fetch, FetchPartition, Hello, OffsetSearch, Offsets, OffsetsQuery,
    TopicDescribe, TopicList, TopicListReply,
};
use corelog_protocol::produce::Produce;
use corelog_protocol::{Durability, ErrorCode};

use super::conversation::forged;
use super::data::{fetch_of, records};
use super::world::{Client, World, batch, codes, frame, produce};

/// Modifies a batch and corrects its checksum.
fn forged_batch(mut bytes: Vec<u8>, change: impl Fn(&mut [u8])) -> Vec<u8> {
    change(&mut bytes);
    seal_body(&mut bytes);
    bytes
}

fn world_with_topic() -> (World, Client, PartitionId) {
    let mut world = World::new(1);
    let (client, partitions) = world.orders(1);
    (world, client, partitions[0])
}

fn is_served(world: &mut World, client: Client) -> bool {
    world.send(client, &frame(FrameKind::Ping, 99, &[], &[]));
    let frames = world.take(client);
    frames.iter().any(|frame| (frame.kind, frame.correlation) == (FrameKind::Pong, 99))
}

#[test]
fn connection_with_an_invalid_frame_header_is_closed_without_a_reply() {
    let good = frame(FrameKind::Status, 5, &[0; 24], &[]);
    let mut flipped = good.clone();
    flipped[20] ^= 1;
    let table: [(&str, Vec<u8>); 5] = [
        ("a header with a flipped bit", flipped),
        ("an intact header of something else", forged(good, |bytes| bytes[0] ^= 1)),
        ("an HTTP request", b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n".to_vec()),
        ("a TLS hello", [&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3][..], &[7; 60]].concat()),
        ("zeros", vec![0; 64]),
    ];
    let mut world = World::unstarted(1, |_| {});
    for (number, (what, bytes)) in (1..).zip(table) {
        let client = world.client(0);
        let (used, allocated) =
            (world.nodes[0].memory.used_bytes(), world.nodes[0].memory.allocations());
        world.send(client, &bytes);
        assert!(world.take(client).is_empty(), "{what}");
        assert!(world.is_closed(client), "{what}");
        assert_eq!(world.nodes[0].memory.used_bytes(), used, "{what}");
        assert_eq!(world.nodes[0].memory.allocations(), allocated, "{what}");
        assert_eq!(world.counter(0, "frames_garbled"), number, "{what}");
    }
}

#[test]
fn frame_above_the_size_limit_is_refused_without_allocating_memory() {
    // These tests limit frames to 256 KiB after hello.
    let cap = 256 << 10;
    let i32_max = i32::MAX as u32;
    for (control, payload) in
        [(0, cap + 1), (cap + 1, 0), (cap, 1), (0, i32_max), (i32_max, 0), (u32::MAX, u32::MAX)]
    {
        let mut world = World::unstarted(1, |_| {});
        let client = world.client(0);
        let used = world.nodes[0].memory.used_bytes_max();
        let bytes = forged(frame(FrameKind::Status, 5, &[], &[]), |bytes| {
            bytes[8..12].copy_from_slice(&u32::to_le_bytes(control));
            bytes[12..16].copy_from_slice(&u32::to_le_bytes(payload));
        });
        world.send(client, &bytes);
        assert_eq!(codes(&world.take(client)), [(5, ErrorCode::FrameTooLarge)]);
        assert!(world.is_closed(client), "{control} and {payload}");
        let grown = world.nodes[0].memory.used_bytes_max() - used;
        assert!(grown <= 4096, "{grown} bytes for {control} and {payload}: more than the answer's");
    }
}

#[test]
fn empty_or_one_byte_control_part_is_malformed_for_every_frame_kind() {
    for &kind in FrameKind::ALL {
        for control in [&[][..], &[1]] {
            if kind == FrameKind::Ping && control.is_empty() {
                continue;
            }
            let mut world = World::new(1);
            let client = world.client(0);
            world.send(client, &frame(kind, 5, control, &[]));
            let expected = match kind.is_between_brokers() {
                true => ErrorCode::Unsupported,
                false => ErrorCode::Malformed,
            };
            assert_eq!(codes(&world.take(client)), [(5, expected)], "{kind}");
            assert!(is_served(&mut world, client), "{kind}");
        }
    }
}

#[test]
fn incomplete_frame_is_closed_at_its_deadline_and_releases_its_buffer() {
    let mut world = World::unstarted(1, |_| {});
    let used = world.nodes[0].memory.used_bytes();
    let client = world.client(0);
    let whole = produce(PartitionId(1), Durability::None, 1, &batch(&"z".repeat(9_000), 1));
    for part in [3, 31, 40, 8_000] {
        let silent = world.client(0);
        world.send(silent, &whole[..part]);
        world.pass(Nanos::from_millis(u64::from(STALL_TICKS_MAX) * TICK_MS));
        assert!(!world.is_closed(silent), "{part} bytes: it has its 30 s");
        world.pass(Nanos::from_millis(2 * TICK_MS));
        assert!(world.is_closed(silent), "{part} bytes");
        assert_eq!(world.nodes[0].memory.used_bytes(), used, "{part} bytes");
    }
    assert_eq!(world.counter(0, "connections_timed_out"), 4);
    assert!(is_served(&mut world, client));
}

#[test]
fn silent_or_trickling_connection_before_hello_is_closed_at_the_deadline() {
    let mut world = World::unstarted(1, |_| {});
    let used = world.nodes[0].memory.used_bytes();
    let (half, slow) = (world.connect(0), world.connect(0));
    let mut hello = Vec::new();
    Hello::new("slow").encode(1, &mut hello);
    world.send(half, &hello[..20]);
    for second in 0..=u64::from(LOGIN_TICKS_MAX) {
        assert!(!world.is_closed(half) && !world.is_closed(slow), "second {second}");
        world.send(slow, &hello[second as usize..][..1]);
        world.pass(Nanos::from_millis(TICK_MS));
    }
    world.pass(Nanos::from_millis(TICK_MS));
    assert!(world.is_closed(half) && world.is_closed(slow));
    assert_eq!(world.counter(0, "connections_timed_out"), 2);
    assert_eq!(world.nodes[0].memory.used_bytes(), used);
}

#[test]
fn skipped_frame_is_cut_off_when_it_stops_moving() {
    let mut world = World::unstarted(1, |_| {});
    let client = world.client(0);
    let unknown =
        forged(frame(FrameKind::Status, 5, &[0; 24], &[1; 4_000]), |bytes| bytes[5] = 200);
    world.send(client, &unknown[..100]);
    assert_eq!(codes(&world.take(client)), [(5, ErrorCode::Unsupported)]);
    for byte in unknown[100..].chunks(1).take(STALL_TICKS_MAX as usize + 2) {
        world.send(client, byte);
        world.pass(Nanos::from_millis(TICK_MS));
    }
    assert!(!world.is_closed(client));
    world.pass(Nanos::from_millis(u64::from(STALL_TICKS_MAX + 1) * TICK_MS));
    assert!(world.is_closed(client));
    assert_eq!(world.counter(0, "connections_timed_out"), 1);
}

#[test]
fn frame_behind_a_slow_skipped_frame_gets_its_whole_time() {
    let mut world = World::unstarted(1, |_| {});
    let client = world.client(0);
    let unknown =
        forged(frame(FrameKind::Status, 5, &[0; 24], &[1; 4_000]), |bytes| bytes[5] = 200);

    for _ in 0..2 {
        world.send(client, &unknown[..100]);
        world.pass(Nanos::from_millis(u64::from(STALL_TICKS_MAX - 1) * TICK_MS));
        assert!(!world.is_closed(client));
        world.send(client, &unknown[100..]);
    }
}

#[test]
fn unknown_version_or_flag_is_skipped_and_answered_with_the_supported_versions() {
    let good = || frame(FrameKind::Status, 5, &[0; 24], &[1; 100]);
    let changes: [fn(&mut [u8]); 3] =
        [|bytes| bytes[4] = 9, |bytes| bytes[6] = 1, |bytes| bytes[7] = 0x80];
    let mut world = World::unstarted(1, |_| {});
    let client = world.client(0);
    for change in changes {
        world.send(client, &forged(good(), change));
        let error = world.take_one(client).error();
        assert_eq!(error.code, ErrorCode::Unsupported);
        assert_eq!(error.versions, (1, 1), "{error:?}");
        assert!(is_served(&mut world, client));
    }
    assert_eq!(world.counter(0, "frames_unsupported"), 3);
}

#[test]
fn malformed_hello_is_refused_and_the_connection_closed() {
    let mut world = World::unstarted(1, |_| {});
    for control in [&[0xff; 40][..], &[0; 64], &[8, 0, 0, 0, 4]] {
        let stranger = world.connect(0);
        world.send(stranger, &frame(FrameKind::Hello, 5, control, &[]));
        assert_eq!(codes(&world.take(stranger)), [(5, ErrorCode::Malformed)]);
        assert!(world.is_closed(stranger));
    }
}

#[test]
fn corrupt_and_invalid_batches_get_different_errors() {
    let (mut world, client, partition) = world_with_topic();
    let good = || batch("hello", 3);
    let header = |at: usize, bytes: &[u8]| {
        forged_batch(good(), |batch| batch[at..at + bytes.len()].copy_from_slice(bytes))
    };
    let mut damaged = good();
    damaged[60] ^= 4;
    let (invalid, unsupported) = (ErrorCode::InvalidBatch, ErrorCode::Unsupported);
    let long_record = forged_batch(good(), |batch| batch[44] = 0x7e);
    let table = [
        ("a flipped bit", damaged, ErrorCode::CorruptBatch),
        ("a record too few", header(40, &4u32.to_be_bytes()), invalid),
        ("no record", header(40, &0u32.to_be_bytes()), invalid),
        ("records beyond all measure", header(40, &u32::MAX.to_be_bytes()), invalid),
        ("more offsets than records", header(6, &9_999u32.to_be_bytes()), invalid),
        ("a record longer than the batch", long_record, invalid),
        ("the last time before the first", header(18, &i64::MIN.to_be_bytes()), invalid),
        ("times that overflow", header(10, &i64::MAX.to_be_bytes()), invalid),
        ("a time that no record has", header(18, &i64::MAX.to_be_bytes()), invalid),
        ("a sequence without a producer", header(36, &1u32.to_be_bytes()), invalid),
        ("a gap in the offset deltas", header(47, &[2]), invalid),
        ("compressed, with a gap", header(5, &[4, 0, 0, 0, 3]), invalid),
        ("a transaction", header(5, &[0x10]), unsupported),
        ("a compression that does not exist", header(5, &[5]), unsupported),
        ("an attribute that does not exist", header(5, &[0x80]), unsupported),
    ];
    let count = table.len() as u64;
    for (what, bytes, code) in table {
        world.send(client, &produce(partition, Durability::QuorumDurable, 1, &bytes));
        assert_eq!(codes(&world.take(client)), [(1, code)], "{what}");
        assert!(!world.is_closed(client), "{what}");
    }
    assert_eq!(world.counter(0, "batches_invalid"), count);
    assert_eq!(
        world.commit(client, partition, &good()).base_offset.0,
        0,
        "nothing was appended before"
    );
}

#[test]
fn produce_with_an_out_of_range_enum_is_malformed() {
    let (mut world, client, partition) = world_with_topic();
    let produce = Produce::new(partition, Durability::QuorumDurable);
    for (at, value) in [(8, 5), (8, 255), (9, 4), (15, 1)] {
        let mut control = produce.encode();
        control[at] = value;
        world.send(client, &frame(FrameKind::Produce, 5, &control, &batch("x", 1)));
        assert_eq!(codes(&world.take(client)), [(5, ErrorCode::Malformed)], "{value} at {at}");
    }
    world.ask(client, 1, &fetch_of(&[(partition, 0)], 0, 0));
    assert!(records(&world.take_one(client))[0].1.is_empty(), "nothing was appended");
}

#[test]
fn request_for_an_unknown_topic_or_partition_fails_and_creates_nothing() {
    let (mut world, client, _) = world_with_topic();
    world.ask(client, 1, &TopicDescribe { name: "nothing".into() });
    assert_eq!(codes(&world.take(client)), [(1, ErrorCode::UnknownTopic)]);
    for partition in [0, 77, u32::MAX].map(PartitionId) {
        for level in Durability::ALL {
            world.send(client, &produce(partition, level, 2, &batch("x", 1)));
            assert_eq!(codes(&world.take(client)), [(2, ErrorCode::UnknownPartition)]);
        }
        let query = OffsetsQuery {
            partition,
            search: Some(OffsetSearch::Timestamp(i64::MIN)),
            search_start: Offset(0),
        };
        let reply = world.call(client, 3, &Offsets { partitions: vec![query] });
        let reply = corelog_protocol::message::OffsetsReply::decode(&reply.control).unwrap();
        assert_eq!(reply.partitions[0].error, Some(ErrorCode::UnknownPartition));
    }
    world.ask(client, 4, &TopicList::default());
    let list = TopicListReply::decode(&world.take_one(client).control).unwrap();
    assert_eq!(list.topics.len(), 1);
}

#[test]
fn fetch_of_4_gib_is_clamped_and_fetch_of_too_many_partitions_is_refused() {
    let mut world = World::with(1, |config| {
        config.log.segment_bytes = 8 << 20;
        config.frame_bytes_max = 1 << 20;
    });
    let client = world.client(0);
    let partition = world.create_topic(client, "orders", 1).places[0].partition;
    for _ in 0..8 {
        let bytes = batch(&"z".repeat(900 << 10), 1);
        world.commit(client, partition, &bytes);
    }
    let greedy = |count: usize| {
        let wanted = |number: usize| FetchPartition {
            partition: PartitionId(partition.0 + number as u32),
            offset: Default::default(),
            bytes_max: u32::MAX,
        };
        let partitions = (0..count).map(wanted).collect();
        Fetch {
            wait_max_ms: u32::MAX,
            bytes_min: u32::MAX,
            bytes_max: u32::MAX,
            partitions,
            any_replica: true,
            read_committed: false,
        }
    };
    world.ask(client, 2, &greedy(1));
    world.pass(Nanos::from_secs(61));
    let reply = world.take_one(client);
    // The partition holds 7 MiB, but the reply must fit into a frame.
    let bytes = reply.payload.len();
    assert!((900 << 10..=FETCH_BYTES_MAX as usize).contains(&bytes), "{bytes} bytes");
    assert!(!records(&reply)[0].1.is_empty());

    world.ask(client, 3, &greedy(FETCH_PARTITIONS_MAX));
    world.pass(Nanos::from_secs(61));
    assert_eq!(records(&world.take_one(client)).len(), FETCH_PARTITIONS_MAX);
    world.ask(client, 4, &greedy(FETCH_PARTITIONS_MAX + 1));
    assert_eq!(codes(&world.take(client)), [(4, ErrorCode::Malformed)]);
    // A million partitions exceed the frame limit, so the request is refused based on its header alone.
    world.ask(client, 5, &greedy(1_000_000));
    assert_eq!(codes(&world.take(client)), [(5, ErrorCode::FrameTooLarge)]);
    assert!(world.is_closed(client));
}
