//! Fuzzes the decoders of frames, messages, batches and entries. The input is the encoded data itself. Checksums are
//! corrected where random bytes would rarely pass.

use corelog_api::transaction::CommitMessage;
use corelog_controller::Command;
use corelog_controller::status::{self, AppliedMessage, ReplicationStatus};
use corelog_protocol::batch::{BatchBuilder, BatchError, BatchView, NewRecord, RecordCheck};
use corelog_protocol::checksum::Crc;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, Entries, EntryHeader, EntryKind};
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::ids::{
    BrokerId, Epoch, Incarnation, LaneId, Lsn, Offset, PartitionId, ShardId,
};
use corelog_protocol::message::{
    AccessChange, AccessChangeReply, AccessDescribe, AccessSubject, AdminAnswer, AdminCall,
    AuthChallenge, AuthResponse, BrokerStatus, ClusterStatus, ClusterStatusReply, DataReply,
    DataRequest, DiskStatus, Encoder, ErrorReply, FailedPrecondition, Fetch, FetchPartition,
    FetchReply, FetchedPartition, GroupCommit, GroupHeartbeat, GroupReply, GroupRequest, Hello,
    HelloReply, LaneLoad, LaneStatus, Message, MoveReply, MoveRequest, Operate, OperateReply,
    Operation, QueueFetch, QueueFetchReply, QueueReply, QueueRequest, Reauthenticate, ReplicaFiles,
    ReplicaStatus, RequestFamily, Status, StatusReply, TopicCreate, TopicDelete, TopicDescribe,
    TopicList, TopicSettings, TransactionInit, TransactionListReply, TransactionMessage,
    TransactionReply, TransactionWrite,
};
use corelog_protocol::peer::{PeerHello, PeerHelloReply};
use corelog_protocol::preamble::{PREAMBLE_BYTES, Preamble};
use corelog_protocol::produce::{Produce, ProduceAck};
use corelog_protocol::{Durability, ErrorCode};

use crate::tape::{Script, Tape, repair_body, repair_frame};

/// Decodes a byte stream as a broker or client does: an optional preamble, and then frames.
pub fn frame(input: &[u8]) {
    let mut tape = Tape::new(input);
    let how = tape.u8();
    let cap = [100, 4 << 10, 1 << 20, u32::MAX][usize::from(how >> 1) % 4];
    let mut bytes = tape.rest().to_vec();
    if let Ok(preamble) = Preamble::decode(&bytes) {
        assert!(preamble.encode() == bytes[..PREAMBLE_BYTES]);
    }
    let mut at = 0;
    while let Some(rest) = bytes.get_mut(at..).filter(|rest| !rest.is_empty()) {
        if how & 1 == 1 {
            repair_frame(rest);
        }
        let Ok(header) = FrameHeader::decode(rest, cap) else { return };
        assert!(u64::from(header.control_len) + u64::from(header.payload_len) <= u64::from(cap));
        assert!(rest.starts_with(&header.encode()));
        let (control, payload) = (header.control(rest), header.payload(rest));
        assert!(control.is_err() || header.control_range().end <= rest.len());
        assert!(payload.is_err() || header.frame_bytes() <= rest.len());
        at += header.frame_bytes();
    }
}

pub fn frame_seeds() -> Vec<Vec<u8>> {
    let plain = Produce::new(PartitionId(7), Durability::QuorumDurable);
    let mut two = Produce { want_stages: true, ..plain }.encode_head(1, 0).to_vec();
    Hello::new("me").encode(2, &mut two);
    let preamble = Preamble { shard: ShardId(3) }.encode();
    let seeds = [two.as_slice(), &two[..50], &preamble, b"GET / HTTP/1.1\r\n"];
    [4, 5].iter().flat_map(|how| seeds.map(|seed| [&[*how], seed].concat())).collect()
}

/// Decodes a message, and checks that it survives an encoding round trip.
macro_rules! decode {
    (fixed $message:ident, $control:ident) => {
        assert!($message::decode($control).ok().is_none_or(|value| value.encode() == $control))
    };
    ($requests:ident or $replies:ident, $kind:ident, $control:ident) => {{
        decode!($requests, $control, $kind);
        decode!($replies, $control, $kind);
    }};
    ($message:ident, $control:ident $(, $kind:ident)?) => {
        if let Ok(value) = $message::decode($($kind,)? $control) {
            let mut frame = Vec::new();
            value.encode(1, &mut frame);
            // The announced payload may exceed any limit.
            let Ok(header) = FrameHeader::decode(&frame, u32::MAX) else { return };
            let control = header.control(&frame).expect("just encoded");
            assert!($message::decode($($kind,)? control).as_ref() == Ok(&value));
        }
    };
}

/// Decodes the control part of one frame kind. A decoded value must survive another round trip.
pub fn message(input: &[u8]) {
    let Some((kind, control)) = input.split_first() else { return };
    match FrameKind::from_wire(*kind) {
        Some(FrameKind::Ping | FrameKind::Pong) => {}
        Some(FrameKind::Produce | FrameKind::ProduceQuery) => decode!(fixed Produce, control),
        Some(kind @ (FrameKind::ProduceAt | FrameKind::ProduceFence)) => {
            if let Ok((produce, intent)) = Produce::decode_request(kind, control, &[]) {
                assert!(produce.encode_request(intent, 1, &[]).ends_with(control));
            }
        }
        Some(FrameKind::ProduceAck) => decode!(fixed ProduceAck, control),
        Some(FrameKind::FetchReply) => {
            decode!(FetchReply, control);
            split_fetch_reply(control);
        }
        Some(FrameKind::Hello) => decode!(Hello, control),
        Some(FrameKind::HelloReply) => decode!(HelloReply, control),
        Some(FrameKind::AuthChallenge) => decode!(AuthChallenge, control),
        Some(FrameKind::AuthResponse) => decode!(AuthResponse, control),
        Some(FrameKind::Reauthenticate) => decode!(Reauthenticate, control),
        Some(FrameKind::Error) => decode!(ErrorReply, control),
        Some(FrameKind::PeerTransaction) => _ = CommitMessage::decode(control),
        Some(FrameKind::PeerCut) => _ = corelog_remote_log::cut::CutMessage::decode(control),
        Some(FrameKind::PeerHello) => decode!(fixed PeerHello, control),
        Some(FrameKind::PeerHelloReply) => decode!(fixed PeerHelloReply, control),
        Some(FrameKind::PeerSurvey | FrameKind::PeerSurveyReply) => decode_survey(control),
        Some(FrameKind::PeerRelay) => decode_relay(control),
        // These use the broker's own codecs.
        Some(
            FrameKind::PeerMetadata
            | FrameKind::PeerLane
            | FrameKind::PeerFence
            | FrameKind::PeerChange
            | FrameKind::PeerChangeReply
            | FrameKind::PeerHealth,
        )
        | None => {}
        Some(kind) => decode_request_or_reply(kind, control),
    }
}

/// Covers every row of the protocol's request table.
fn decode_request_or_reply(kind: FrameKind, control: &[u8]) {
    let is_answered = |request: &&FrameKind| request.reply() == Some(kind);
    let request = FrameKind::ALL.iter().find(is_answered).unwrap_or(&kind);
    match request.request_family().expect("a kind outside the families needs an arm in `message`") {
        RequestFamily::Admin => decode!(AdminCall or AdminAnswer, kind, control),
        RequestFamily::Data => decode!(DataRequest or DataReply, kind, control),
        RequestFamily::Group => decode!(GroupRequest or GroupReply, kind, control),
        RequestFamily::Move => decode!(MoveRequest or MoveReply, kind, control),
        RequestFamily::Queue => decode!(QueueRequest or QueueReply, kind, control),
        RequestFamily::Transaction => {
            decode!(TransactionMessage or TransactionReply, kind, control)
        }
    }
}

fn decode_relay(control: &[u8]) {
    let mut bytes = control.to_vec();
    repair_body(&mut bytes);
    _ = corelog_api::Relay::decode(&bytes);
}

/// Decodes the queries and reports about replication and applied metadata, after repairing their checksum.
fn decode_survey(control: &[u8]) {
    let mut bytes = control.to_vec();
    repair_body(&mut bytes);
    _ = status::decode_request(&bytes);
    if let Ok(message) = AppliedMessage::decode(&bytes) {
        assert!(AppliedMessage::decode(&message.encode()).is_ok_and(|again| again == message));
    }
    if let Ok(reply) = ReplicationStatus::decode(&bytes) {
        assert!(
            ReplicationStatus::decode(&reply.1.encode(reply.0)).is_ok_and(|again| again == reply)
        );
    }
}

/// Uses the control part as its own payload. The pieces must cover it exactly.
fn split_fetch_reply(control: &[u8]) {
    if let Ok(reply) = FetchReply::decode(control)
        && let Ok(pieces) = reply.split(control)
    {
        assert!(pieces.map(|(_, piece)| piece.len()).sum::<usize>() == control.len());
    }
}

pub fn message_seeds() -> Vec<Vec<u8>> {
    [
        data_and_topic_seeds(),
        status_seeds(),
        group_and_queue_seeds(),
        operation_seeds(),
        access_seeds(),
        transaction_seeds(),
    ]
    .concat()
}

fn access_seeds() -> Vec<Vec<u8>> {
    let changes = crate::metadata::access().into_iter().filter_map(|command| match command {
        Command::Access { edits, .. } => Some(message_seed(AccessChange { edits })),
        _ => None,
    });
    let surveys = [
        AppliedMessage::Query.encode(),
        AppliedMessage::Report { version: 7 }.encode(),
        ReplicationStatus::default().encode(1),
    ];
    let surveys =
        surveys.map(|bytes| [&[FrameKind::PeerSurveyReply.to_wire()], &bytes[..]].concat());
    let others = [
        message_seed(AccessChangeReply { brokers_behind: vec![BrokerId(2)] }),
        message_seed(AccessDescribe { subject: AccessSubject::User("shop".into()), skip: 0 }),
        message_seed(AuthChallenge { data: b"r=abc".to_vec() }),
        message_seed(Reauthenticate { mechanism: "PLAIN".into(), credentials: b"\0a\0b".to_vec() }),
    ];
    changes.chain(surveys).chain(others).collect()
}

/// Encodes a message as a seed: its kind, and then the control part of its frame.
fn message_seed<M: Message>(message: M) -> Vec<u8> {
    let frame = Encoder::new().encode(&message, 1).to_vec();
    let header = FrameHeader::decode(&frame, u32::MAX).expect("just encoded");
    [&[M::KIND.to_wire()], header.control(&frame).expect("just encoded")].concat()
}

fn data_and_topic_seeds() -> Vec<Vec<u8>> {
    let partition = PartitionId(1);
    let settings = TopicSettings {
        partitions: 2,
        replicas: 1,
        retention_ms: Some(9),
        retention_bytes: None,
        cleanup: Default::default(),
    };
    let wanted = FetchPartition { partition, offset: Offset(3), bytes_max: 100 };
    let fetched = FetchedPartition {
        partition,
        error: None,
        log_start: Offset(0),
        committed_end: Offset(4),
        bytes: 20,
        corrupt: None,
        aborted: Vec::new(),
        stable_end: Offset(4),
    };
    vec![
        message_seed(Hello::new("me")),
        message_seed(ErrorReply::new(ErrorCode::Overloaded, 16, "later")),
        message_seed(Fetch {
            wait_max_ms: 5,
            bytes_min: 1,
            bytes_max: 9,
            partitions: vec![wanted; 2],
            any_replica: true,
            read_committed: false,
        }),
        message_seed(FetchReply { partitions: vec![fetched; 2] }),
        message_seed(TopicCreate {
            name: "orders".into(),
            settings,
            configs: Vec::new(),
            timeout_ms: 7,
        }),
        message_seed(TopicList { after: "a".into(), count_max: 5 }),
        message_seed(TopicDescribe { name: "orders".into() }),
        message_seed(TopicDelete::of("orders")),
    ]
}

fn status_seeds() -> Vec<Vec<u8>> {
    vec![
        message_seed(Status { prefix: "log".into() }),
        message_seed(StatusReply { uptime_ms: 4, names: vec!["steps".into()], shards: Vec::new() }),
        message_seed(ClusterStatus { lanes_after: LaneId(2) }),
        message_seed(ClusterStatusReply {
            version: 9,
            me: BrokerId(1),
            metadata_leader: Some(BrokerId(2)),
            brokers: vec![BrokerStatus {
                id: BrokerId(1),
                address: ([127, 0, 0, 1], 7420).into(),
                rack: "r".into(),
                shards: 1,
                incarnation: Incarnation(3),
                is_alive: Some(true),
                is_draining: false,
                kafka: "host:9092".into(),
                disks: vec![DiskStatus { disk: 1, free_bytes: Some(7), has_failed: false }],
                cluster_version: 1,
                pools: Vec::new(),
            }],
            lanes: vec![LaneStatus {
                class: Default::default(),
                lane: LaneId(1),
                epoch: Epoch(4),
                leader: None,
                is_serving: false,
                moving_to: Some(BrokerId(1)),
                replicas: vec![ReplicaStatus {
                    broker: BrokerId(1),
                    behind: Some(5),
                    is_caught_up: true,
                    files: ReplicaFiles {
                        bytes: Some(8),
                        moving_to_disk: Some(1),
                        ..ReplicaFiles::default()
                    },
                }],
                adding: vec![ReplicaStatus::default()],
                is_erasing: true,
                before: vec![BrokerId(2)],
                load: Some(LaneLoad {
                    load: 9,
                    bytes_in: 1,
                    records_in: 2,
                    bytes_out: 3,
                    requests: 4,
                }),
            }],
            voters: vec![BrokerId(1), BrokerId(2)],
            learners: vec![BrokerId(3)],
            ..ClusterStatusReply::default()
        }),
    ]
}

fn group_and_queue_seeds() -> Vec<Vec<u8>> {
    vec![
        message_seed(GroupHeartbeat {
            group: "g".into(),
            member: "m".into(),
            subscription: Some(Default::default()),
            ..Default::default()
        }),
        message_seed(QueueFetch {
            queue: "q".into(),
            acks: vec![Default::default()],
            ..Default::default()
        }),
        message_seed(QueueFetchReply { records: vec![Default::default()], ..Default::default() }),
        message_seed(GroupCommit {
            group: "g".into(),
            offsets: vec![Default::default()],
            ..Default::default()
        }),
    ]
}

fn transaction_seeds() -> Vec<Vec<u8>> {
    let write = TransactionWrite {
        acceptances: vec![Default::default()],
        group: "g".into(),
        offsets: vec![Default::default()],
        ..Default::default()
    };
    vec![
        message_seed(TransactionInit { id: "t".into(), ..Default::default() }),
        message_seed(write),
        message_seed(TransactionListReply { transactions: vec![Default::default()], more: true }),
    ]
}

fn operation_seeds() -> Vec<Vec<u8>> {
    vec![
        message_seed(Operate {
            operation: Operation::Transfer { lane: LaneId(1), to: BrokerId(1) },
            check_only: true,
            timeout_ms: 7,
        }),
        message_seed(OperateReply {
            result: Err(FailedPrecondition::MoveInProgress { lane: LaneId(1) }),
        }),
    ]
}

/// Corrects a batch's checksum, then reads the batch in every supported way.
pub fn batch(input: &[u8]) {
    let Some((step, bytes)) = input.split_first() else { return };
    let mut bytes = bytes.to_vec();
    repair_body(&mut bytes);
    let parsed = BatchView::parse(&bytes);
    let Ok(view) = BatchView::check_header(&bytes) else {
        assert!(parsed.is_err());
        return;
    };
    let checked = view.check_records();
    // An incremental check must give the same result.
    let stepped = RecordCheck::new(&view).and_then(|mut check| {
        while !check.advance(&view, usize::from(*step) + 1)? {}
        Ok(())
    });
    assert!(stepped == checked);
    let mut count = 0;
    let mut error = None;
    for record in view.records() {
        match record {
            Ok(record) => {
                assert!((count..view.header().offsets).contains(&record.offset_delta));
                assert!(record.offset_delta == count || checked.is_err());
                assert!(record.headers().count() == record.headers().len());
                count += 1;
            }
            Err(fault) => error = Some(fault),
        }
    }
    let is_readable = matches!(error, None | Some(BatchError::Compressed { .. }));
    assert!(BatchView::parse_stored(&bytes).is_ok() == is_readable);
    match error {
        None => assert!(count == view.header().record_count),
        Some(BatchError::Compressed { .. }) => {}
        Some(_) => assert!(checked.is_err() && parsed.is_err()),
    }
}

/// Returns a batch with these values.
#[must_use]
pub fn sample_batch(values: &[&str]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(1 << 20, 1000);
    for value in values {
        let record = NewRecord {
            timestamp: 1_700_000_000_000,
            key: Some(b"key"),
            value: Some(value.as_bytes()),
            headers: &[],
        };
        builder.push(&record).expect("far below its bounds");
    }
    builder.finish().to_vec()
}

pub fn batch_seeds() -> Vec<Vec<u8>> {
    let seeds = [&["one"][..], &["", "two", "a longer one, which goes on for a while"]];
    seeds.iter().map(|values| [&[7][..], &sample_batch(values)].concat()).collect()
}

/// Decodes entries as they occur in fetch replies and write groups. If the first byte says so, their checksums are
/// corrected first.
pub fn entries(input: &[u8]) {
    let mut tape = Tape::new(input);
    let is_repaired = tape.u8() & 1 == 1;
    let mut bytes = tape.rest().to_vec();
    if is_repaired {
        repair_entries(&mut bytes);
    }
    let mut length = 0;
    let mut walk = Entries::new(&bytes);
    for (header, body) in walk.by_ref().map_while(Result::ok) {
        assert!(header.body_len as usize == body.len());
        assert!(bytes[length..].starts_with(&header.encode()));
        length += header.entry_bytes();
    }
    assert!(length <= bytes.len());
    assert!(walk.next().is_none());
}

/// Reads the length of the body from an entry header, without any check.
pub(crate) fn declared_body_len(header: &[u8]) -> usize {
    u32::from_be_bytes([header[55], header[56], header[57], header[58]]).saturating_sub(5) as usize
}

/// Corrects the checksums of consecutive entries, as far as their lengths are plausible.
pub fn repair_entries(bytes: &mut [u8]) {
    let mut rest = bytes;
    while rest.len() >= ENTRY_HEADER_BYTES {
        let body_len = declared_body_len(rest);
        let (header, behind) = rest.split_at_mut(ENTRY_HEADER_BYTES);
        if let Some(body) = behind.get_mut(..body_len) {
            repair_body(body);
            if let Some(crc) = body.first_chunk::<4>() {
                header[16..20].copy_from_slice(&u32::from_be_bytes(*crc).to_le_bytes());
            }
        }
        let mut crc = Crc::new();
        crc.update(&header[..4]);
        crc.update(&header[8..]);
        header[4..8].copy_from_slice(&crc.value().to_le_bytes());
        let padded = body_len.next_multiple_of(8);
        let Some(next) = behind.get_mut(padded..) else { return };
        rest = next;
    }
}

/// Returns a stored batch of a partition, with its padding.
#[must_use]
pub fn sample_entry(partition: u32, base: u64, values: &[&str]) -> Vec<u8> {
    let body = sample_batch(values);
    let header = EntryHeader {
        kind: EntryKind::Batch,
        body_len: body.len() as u32,
        offsets: values.len() as u32,
        partition: PartitionId(partition),
        body_crc: body.first_chunk().map_or(0, |crc| u32::from_be_bytes(*crc)),
        lsn: Lsn(base + 10),
        epoch: Epoch(1),
        base_offset: Offset(base),
        append_time: 9,
        lane: LaneId(1),
    };
    let mut entry = [&header.encode()[..], &body].concat();
    entry.resize(header.entry_bytes(), 0);
    entry
}

pub fn entries_seeds() -> Vec<Vec<u8>> {
    let two = [sample_entry(7, 0, &["a"]), sample_entry(7, 1, &["b", "c"])].concat();
    vec![
        Script::default().numbers(&[0]).numbers(&two).0,
        Script::default().numbers(&[1]).numbers(&two).0,
    ]
}
