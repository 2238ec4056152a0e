//! Samples of every message, covering all states of its optional fields, and a random number generator.

#![allow(dead_code, reason = "each test uses a part")]

use std::fmt::Write as _;

use corelog_protocol::message::Peer;

mod access;
mod bucket;
mod cluster;
mod groups;
mod login;
mod moves;
mod queues;
mod transactions;

#[allow(unused_imports, reason = "each test uses a part")]
pub use access::*;
#[allow(unused_imports, reason = "each test uses a part")]
pub use bucket::*;
pub use cluster::*;
use corelog_protocol::batch::{BatchBuilder, Header, NewRecord};
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::frame::FrameHeader;
use corelog_protocol::ids::{NameTag, *};
use corelog_protocol::message::*;
use corelog_protocol::peer::{PeerClaim, PeerHello, PeerIdentity};
use corelog_protocol::preamble::Preamble;
use corelog_protocol::produce::{Produce, ProduceAck, StageTimes};
use corelog_protocol::{Durability, ErrorCode};
#[allow(unused_imports, reason = "each test uses a part")]
pub use groups::*;
pub use login::*;
#[allow(unused_imports, reason = "each test uses a part")]
pub use moves::*;
pub use queues::*;
pub use transactions::*;

/// Formats bytes as in the golden files:
///
/// `0010  43 4c 46 31 01 01 00 00  2c 00 00 00 00 00 00 00  CLF1....,.......`
pub fn to_hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (row, bytes) in bytes.chunks(16).enumerate() {
        write!(text, "{:04x} ", row * 16).unwrap();
        for half in bytes.chunks(8) {
            half.iter().for_each(|byte| write!(text, " {byte:02x}").unwrap());
            text.push(' ');
        }
        let column = text.len() - text.rfind('\n').map_or(0, |end| end + 1);
        text.extend(std::iter::repeat_n(' ', 56 - column));
        let printable = |&byte: &u8| if byte.is_ascii_graphic() { byte as char } else { '.' };
        text.extend(bytes.iter().map(printable));
        text.push('\n');
    }
    text
}

/// Random numbers for test inputs.
pub struct Random(corelog_protocol::random::Random);

impl Random {
    pub fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Uniform in `0..bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0.below(bound as u64) as usize
    }

    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.next() as u8).collect()
    }
}

/// Returns a random number generator seeded from `CORELOG_SEED`, and prints the seed so that a failure can be
/// reproduced.
pub fn seeded(test: &str) -> Random {
    let seed = std::env::var("CORELOG_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(7);
    println!("{test}: CORELOG_SEED={seed}");
    Random(corelog_protocol::random::Random::new(seed))
}

pub fn preamble() -> Preamble {
    Preamble { shard: ShardId(3) }
}

pub fn produce() -> Produce {
    Produce {
        partition: PartitionId(0x0403_0201),
        name_tag: NameTag::UNSTATED,
        timeout_ms: 30_000,
        durability: Durability::QuorumDurable,
        want_stages: true,
        check_delays: false,
        sent_before: false,
        former: None,
    }
}

pub fn produce_ack() -> ProduceAck {
    ProduceAck {
        base_offset: Offset(0x0102_0304_0506_0708),
        epoch: Epoch(9),
        append_time: 1_800_000_000_123,
        partition: PartitionId(7),
        record_count: 64,
        level: Durability::LeaderDurable,
        stages: Some(StageTimes::from_array([1, 20, 300, 4_000, 50_000, 0, 0, 600_000])),
    }
}

pub fn entry_header() -> EntryHeader {
    EntryHeader {
        kind: EntryKind::Batch,
        body_len: 4_097,
        offsets: 10,
        partition: PartitionId(7),
        body_crc: 0xdead_beef,
        lsn: Lsn(1_000_000),
        epoch: Epoch(3),
        base_offset: Offset(123_456_789),
        append_time: 1_800_000_000_123,
        lane: LaneId(5),
    }
}

/// Three records: an empty one, one with key and value, and one with all fields. Empty and null values both occur.
pub fn batch() -> Vec<u8> {
    let mut builder = BatchBuilder::new(1 << 20, 100);
    let base = 1_800_000_000_000;
    builder.push(&NewRecord { timestamp: base, ..NewRecord::default() }).unwrap();
    let record = NewRecord {
        timestamp: base - 5,
        key: Some(b"key"),
        value: Some(b"value"),
        ..NewRecord::default()
    };
    builder.push(&record).unwrap();
    let headers = [
        Header { name: "trace", value: Some(b"abc") },
        Header { name: "größe", value: None },
        Header { name: "", value: Some(b"") },
    ];
    let record = NewRecord {
        timestamp: base + 1000,
        key: Some(b""),
        value: Some(&[0xff; 200]),
        headers: &headers,
    };
    builder.push(&record).unwrap();
    builder.set_producer(ProducerId(77), 2, 1_000);
    builder.finish().to_vec()
}

pub fn hello() -> Hello {
    Hello {
        version_min: 1,
        version_max: 2,
        client_name: "billing".into(),
        client_software: "corelog-rust 0.1.0".into(),
        cluster: Some(ClusterId(0x0f0e_0d0c_0b0a_0908_0706_0504_0302_0100)),
        incarnation: Some(Incarnation(11)),
        mechanism: "none".into(),
        credentials: vec![1, 2, 3],
        replaces: 0,
        on_behalf_of: None,
        founding: None,
    }
}

pub fn hello_bare() -> Hello {
    Hello { version_min: 1, version_max: 1, client_software: String::new(), ..Hello::new("") }
}

pub fn hello_reply() -> HelloReply {
    HelloReply {
        version: 1,
        cluster: ClusterId(0x0f0e_0d0c_0b0a_0908_0706_0504_0302_0100),
        incarnation: Incarnation(11),
        shard: ShardId(1),
        shards: 2,
        frame_bytes_max: 1 << 20,
        software: "corelogd 0.1.0".into(),
        connection: 0,
        proof: Vec::new(),
        principal: String::new(),
        lifetime_ms: 0,
        has_watches: false,
    }
}

pub fn error() -> ErrorReply {
    ErrorReply {
        code: ErrorCode::Overloaded,
        request_kind: 16,
        retry_after_ms: 50,
        versions: (0, 0),
        topic: Some("orders".into()),
        partition: Some(PartitionId(7)),
        offset: Some(Offset(42)),
        message: "no memory for the batch".into(),
        denial: None,
    }
}

pub fn error_bare() -> ErrorReply {
    let mut error = ErrorReply::new(ErrorCode::Unsupported, 255, "");
    error.versions = (1, 1);
    error
}

pub fn fetch() -> Fetch {
    Fetch {
        wait_max_ms: 500,
        bytes_min: 1,
        bytes_max: 1 << 20,
        partitions: vec![
            FetchPartition { partition: PartitionId(7), offset: Offset(42), bytes_max: 65_536 },
            FetchPartition { partition: PartitionId(8), offset: Offset(0), bytes_max: 65_536 },
        ],
        any_replica: false,
        read_committed: false,
    }
}

pub fn fetch_any_replica() -> Fetch {
    Fetch { any_replica: true, ..fetch() }
}

pub fn watch() -> Watch {
    let partitions = vec![WatchedPartition { partition: PartitionId(7), offset: Offset(42) }];
    Watch { wait_max_ms: 500, partitions, any_replica: true, read_committed: true }
}

pub fn watch_reply() -> WatchReply {
    WatchReply { changed: vec![PartitionId(7), PartitionId(8)] }
}

pub fn hello_reply_watches() -> HelloReply {
    HelloReply { has_watches: true, ..hello_reply() }
}

pub fn fetch_reply() -> FetchReply {
    FetchReply {
        partitions: vec![
            FetchedPartition {
                partition: PartitionId(7),
                error: None,
                log_start: Offset(10),
                committed_end: Offset(52),
                stable_end: Offset(52),
                aborted: Vec::new(),
                bytes: 128,
                corrupt: Some(Offset(44)..Offset(46)),
            },
            FetchedPartition {
                partition: PartitionId(8),
                error: Some(ErrorCode::UnknownPartition),
                log_start: Offset(0),
                committed_end: Offset(0),
                stable_end: Offset(0),
                aborted: Vec::new(),
                bytes: 0,
                corrupt: None,
            },
        ],
    }
}

pub fn offsets() -> Offsets {
    Offsets {
        partitions: vec![
            OffsetsQuery::bounds(PartitionId(7)),
            OffsetsQuery {
                partition: PartitionId(8),
                search: Some(OffsetSearch::AppendTime(-1)),
                search_start: Offset(3),
            },
        ],
    }
}

pub fn offsets_by_timestamp() -> Offsets {
    use OffsetSearch::{HighestTimestamp, LogEnd, Timestamp};
    let query =
        |search| OffsetsQuery { search: Some(search), ..OffsetsQuery::bounds(PartitionId(7)) };
    Offsets {
        partitions: [Timestamp(1_600_000_000_000), HighestTimestamp, LogEnd].map(query).into(),
    }
}

pub fn offsets_reply_with_timestamp() -> OffsetsReply {
    let (offset_at, timestamp) = (Some(Offset(17)), Some(1_600_000_000_005));
    let answer = OffsetsAnswer { offset_at, timestamp, ..offsets_reply().partitions[0] };
    OffsetsReply { partitions: vec![answer] }
}

pub fn offsets_reply() -> OffsetsReply {
    OffsetsReply {
        partitions: vec![
            OffsetsAnswer {
                jumps: Default::default(),
                partition: PartitionId(7),
                error: None,
                log_start: Offset(10),
                committed_end: Offset(52),
                stable_end: Offset(52),
                offset_at: None,
                age_ms: None,
                timestamp: None,
            },
            OffsetsAnswer {
                jumps: Default::default(),
                partition: PartitionId(8),
                error: Some(ErrorCode::Recovering),
                log_start: Offset(0),
                committed_end: Offset(9),
                stable_end: Offset(9),
                offset_at: Some(Offset(0)),
                age_ms: Some(1_500),
                timestamp: None,
            },
        ],
    }
}

fn topic_info() -> TopicInfo {
    let place = |partition, shard| PartitionPlace {
        partition: PartitionId(partition),
        lane: LaneId(u32::from(shard) + 1),
        broker: BrokerId(0),
        shard: ShardId(shard),
        epoch: Epoch(4),
    };
    TopicInfo {
        has_bucket: false,
        generation: 5,
        name_tag: NameTag::UNSTATED,
        delete_grace_ms: 0,
        founding: 0,
        id: TopicId(5),
        name: "orders".into(),
        configs: Vec::new(),
        settings: TopicSettings {
            partitions: 2,
            replicas: 3,
            retention_ms: Some(604_800_000),
            retention_bytes: None,
            cleanup: Default::default(),
        },
        places: vec![place(7, 0), place(8, 1)],
        brokers: Brokers::default(),
        replica_places: Vec::new(),
    }
}

pub fn topic_create() -> TopicCreate {
    TopicCreate {
        name: "orders".into(),
        settings: topic_info().settings,
        configs: Vec::new(),
        timeout_ms: 5_000,
    }
}

pub fn topic_create_reply() -> TopicCreateReply {
    TopicCreateReply { topic: topic_info() }
}

pub fn topic_list() -> TopicList {
    TopicList { after: "invoices".into(), count_max: 100 }
}

pub fn topic_list_reply() -> TopicListReply {
    let summary = |id, name: &str| TopicSummary {
        id: TopicId(id),
        name: name.into(),
        partitions: 2,
        replicas: 1,
    };
    TopicListReply { topics: vec![summary(5, "orders"), summary(9, "payments")], more: true }
}

pub fn topic_describe() -> TopicDescribe {
    TopicDescribe { name: "orders".into() }
}

pub fn topic_describe_reply() -> TopicDescribeReply {
    TopicDescribeReply { topic: topic_info() }
}

/// A description from a broker of a cluster in which one lane has no leader.
pub fn topic_describe_reply_cluster() -> TopicDescribeReply {
    let broker = |id, address: &str| BrokerPlace {
        id: BrokerId(id),
        address: address.parse().unwrap(),
        shards: 2,
        incarnation: Incarnation(0x0102_0304_0506_0700 + u64::from(id)),
        rack: String::new(),
    };
    let mut topic = topic_info();
    topic.places[0].broker = BrokerId(3);
    topic.brokers = Brokers {
        me: BrokerId(2),
        places: vec![
            broker(1, "192.0.2.1:7421"),
            broker(2, "[2001:db8::2]:7421"),
            broker(3, "192.0.2.3:7422"),
        ],
    };
    let at =
        |lane, broker| ReplicaPlace { lane: LaneId(lane), broker: BrokerId(broker), shard: None };
    topic.replica_places = vec![at(1, 3), at(1, 1), at(1, 2), at(2, 1), at(2, 2), at(2, 3)];
    TopicDescribeReply { topic }
}

/// The same description, in which all brokers but one have a rack.
pub fn topic_describe_reply_racks() -> TopicDescribeReply {
    let mut reply = topic_describe_reply_cluster();
    let racks = ["eu-1a", "", "eu-1c"];
    for (place, rack) in reply.topic.brokers.places.iter_mut().zip(racks) {
        place.rack = rack.into();
    }
    reply
}

pub fn topic_delete() -> TopicDelete {
    TopicDelete { name: "orders".into(), timeout_ms: 5_000, purge: false }
}

pub fn topic_delete_reply() -> TopicDeleteReply {
    TopicDeleteReply { id: TopicId(5) }
}

pub fn topic_delete_purge() -> TopicDelete {
    TopicDelete { purge: true, ..topic_delete() }
}

pub fn deleted_topic_list() -> DeletedTopicList {
    DeletedTopicList { after: TopicId(4) }
}

pub fn deleted_topic_list_reply() -> DeletedTopicListReply {
    let topic = DeletedTopicSummary {
        id: TopicId(5),
        name: "orders".into(),
        partitions: 2,
        replicas: 3,
        deleted_at_ms: 1_700_000_000_000,
        expires_at_ms: 1_700_259_200_000,
    };
    DeletedTopicListReply { topics: vec![topic], more: true }
}

pub fn topic_undelete() -> TopicUndelete {
    TopicUndelete { id: TopicId(5), name: "orders".into(), force: false }
}

pub fn topic_undelete_reply() -> TopicUndeleteReply {
    let name_tag = NameTag::after_renames(1);
    TopicUndeleteReply {
        topic: TopicInfo { generation: 9, name_tag, delete_grace_ms: 259_200_000, ..topic_info() },
    }
}

pub fn topic_purge() -> TopicPurge {
    TopicPurge { ids: vec![TopicId(5), TopicId(7)] }
}

pub fn topic_purge_reply() -> TopicPurgeReply {
    TopicPurgeReply { version: 91 }
}

pub fn topic_alter() -> TopicAlter {
    let changes = TopicChanges {
        partitions: Some(4),
        retention_ms: Some(0),
        retention_bytes: Some(1 << 30),
        ..Default::default()
    };
    TopicAlter { name: "orders".into(), changes, configs: Vec::new(), timeout_ms: 5_000 }
}

pub fn topic_alter_bare() -> TopicAlter {
    TopicAlter {
        name: "orders".into(),
        changes: TopicChanges::default(),
        configs: Vec::new(),
        timeout_ms: 0,
    }
}

pub fn topic_alter_reply() -> TopicAlterReply {
    TopicAlterReply { topic: topic_info() }
}

pub fn topic_create_compacted() -> TopicCreate {
    let mut settings = TopicSettings::compacted(2);
    (settings.cleanup.lag_ms_min, settings.cleanup.lag_ms_max) = (1_000, Some(60_000));
    settings.cleanup.tombstone_ms = 86_400_000;
    TopicCreate { settings, ..topic_create() }
}

fn topic_configs() -> Vec<TopicConfig> {
    vec![TopicConfig { name: "message.timestamp.type".into(), value: "LogAppendTime".into() }]
}

pub fn topic_create_configs() -> TopicCreate {
    TopicCreate { configs: topic_configs(), ..topic_create() }
}

pub fn topic_alter_configs() -> TopicAlter {
    let configs =
        vec![ConfigChange::set("max.message.bytes", "2000000"), ConfigChange::delete("segment.ms")];
    TopicAlter { configs, ..topic_alter_bare() }
}

pub fn topic_alter_reply_configs() -> TopicAlterReply {
    TopicAlterReply { topic: TopicInfo { configs: topic_configs(), ..topic_info() } }
}

pub fn delete_records() -> DeleteRecords {
    DeleteRecords { partition: PartitionId(7), before: Offset(42), timeout_ms: 5_000 }
}

pub fn delete_records_reply() -> DeleteRecordsReply {
    DeleteRecordsReply { log_start: Offset(42) }
}

pub fn space() -> Space {
    Space { pause_cleaner: Some(false), topics_from: Some(TopicId(0)), in_bucket: false }
}

pub fn health() -> Health {
    Health
}

pub fn health_reply() -> HealthReply {
    let finding = Finding {
        condition: "disk_full".into(),
        severity: Severity::Critical,
        summary: "directory /data is full".into(),
        advice: "add space".into(),
        since_ms: 1_800_000_000_000,
        subject: "2/0".into(),
    };
    let peer = Peer { broker: BrokerId(1), address: "10.0.0.1:7420".into(), is_reachable: true };
    HealthReply {
        broker: BrokerId(2),
        findings: vec![finding],
        peers: vec![peer],
        uneven_load: String::new(),
        topic_loads: None,
        cluster: String::new(),
        bucket: None,
    }
}

pub fn health_reply_uneven() -> HealthReply {
    HealthReply { uneven_load: "a/0 and b/0 share lane 1".into(), ..health_reply() }
}

pub fn health_reply_topics() -> HealthReply {
    let load = TopicLoad {
        topic: "ticks".into(),
        lane: LaneId(5),
        shard: ShardId(2),
        records_in: 3,
        bytes_in: 400,
        bytes_out: 800,
    };
    HealthReply { topic_loads: Some(vec![load]), ..health_reply() }
}

pub fn client_list() -> ClientList {
    ClientList { filter: "shop".into() }
}

pub fn client_list_reply() -> ClientListReply {
    let connection = ClientConnection {
        shard: ShardId(2),
        address: "10.0.0.7:50312".into(),
        principal: "User:shop".into(),
        is_kafka: true,
        name: "checkout".into(),
        software: "corelog 0.2.0".into(),
        age_ms: 61_000,
        bytes_in: 4_096,
        bytes_out: 512,
    };
    ClientListReply {
        total: 3,
        connections: vec![connection, ClientConnection::default()],
        accounts: None,
    }
}

pub fn client_list_reply_accounts() -> ClientListReply {
    let account = AccountUse {
        account: "User:shop".into(),
        share_percent: 81,
        work_percent: 130,
        connections: 3,
        request_bytes: 1_000,
        reply_bytes: 2_000,
        session_bytes: 3_000,
        group_bytes: 4_000,
        queue_bytes: 5_000,
        transaction_bytes: 6_000,
    };
    ClientListReply { accounts: Some(vec![account, AccountUse::default()]), ..client_list_reply() }
}

pub fn slow_requests() -> SlowRequests {
    SlowRequests { within_ms: 300_000 }
}

pub fn slow_requests_reply() -> SlowRequestsReply {
    let request = SlowRequest {
        age_ms: 1_500,
        shard: ShardId(2),
        topic: "orders".into(),
        partition: 3,
        bytes: 4_096,
        outcome: SlowOutcome::Failed,
        total_us: 36,
        stages_us: (1..=8).collect(),
        coincided_us: (11..=17).collect(),
    };
    SlowRequestsReply { is_recording: true, requests: vec![request, SlowRequest::default()] }
}

pub fn space_reply() -> SpaceReply {
    let directory = DirectorySpace {
        live: 1,
        dead: 2,
        reserved: 3,
        cleanable: 4,
        free: 5,
        growth_per_hour: -6,
        retention_ms: 0,
    };
    SpaceReply {
        is_cleaner_paused: true,
        directories: vec![directory],
        files: Vec::new(),
        topics: vec![TopicSpace { topic: TopicId(5), live: 1, dead: 2 }],
        lanes_counted: 0,
        topics_next: Some(TopicId(9)),
    }
}

pub fn space_reply_files() -> SpaceReply {
    SpaceReply { files: vec![DirectoryFiles { path: "/data".into(), bytes: 7 }], ..space_reply() }
}

pub fn status() -> Status {
    Status { prefix: "requests_".into() }
}

pub fn peer_hello() -> PeerHello {
    let from = PeerIdentity {
        cluster: ClusterId(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff),
        broker: BrokerId(3),
        incarnation: Incarnation(0x0123_4567_89ab_cdef),
        life: 0xfedc_ba98_7654_3210,
        shard: ShardId(1),
        shards: 4,
        age: 0,
        admitted_at: 0,
    };
    PeerHello { version: 1, from, claim: PeerClaim::None }
}

pub fn status_reply() -> StatusReply {
    StatusReply {
        uptime_ms: 60_000,
        names: vec!["requests".into(), "requests_forwarded".into()],
        shards: vec![
            ShardCounters { shard: ShardId(0), values: vec![1_000, 0] },
            ShardCounters { shard: ShardId(1), values: vec![u64::MAX, 3] },
        ],
    }
}

/// Calls a macro for every table message, with its type and the names of its samples. Each has a golden file.
#[macro_export]
macro_rules! for_each_message {
    ($call:ident) => {
        $call!(Hello: hello, hello_bare, hello_on_behalf);
        $call!(HelloReply: hello_reply, hello_reply_watches, hello_reply_login);
        $call!(AuthChallenge: auth_challenge);
        $call!(AuthResponse: auth_response);
        $call!(Reauthenticate: reauthenticate);
        $call!(ErrorReply: error, error_bare, error_denied);
        $call!(Fetch: fetch, fetch_any_replica, fetch_read_committed);
        $call!(FetchReply: fetch_reply, fetch_reply_with_aborted);
        $call!(Watch: watch);
        $call!(WatchReply: watch_reply);
        $call!(Offsets: offsets, offsets_by_timestamp);
        $call!(OffsetsReply: offsets_reply, offsets_reply_with_timestamp, offsets_reply_with_stable_end);
        $call!(TopicCreate: topic_create, topic_create_compacted, topic_create_configs);
        $call!(TopicCreateReply: topic_create_reply);
        $call!(TopicList: topic_list);
        $call!(TopicListReply: topic_list_reply);
        $call!(TopicDescribe: topic_describe);
        $call!(TopicDescribeReply: topic_describe_reply, topic_describe_reply_cluster, topic_describe_reply_racks);
        $call!(TopicDelete: topic_delete, topic_delete_purge);
        $call!(TopicDeleteReply: topic_delete_reply);
        $call!(DeletedTopicList: deleted_topic_list);
        $call!(DeletedTopicListReply: deleted_topic_list_reply);
        $call!(TopicUndelete: topic_undelete);
        $call!(TopicUndeleteReply: topic_undelete_reply);
        $call!(TopicPurge: topic_purge);
        $call!(TopicPurgeReply: topic_purge_reply);
        $call!(TopicAlter: topic_alter, topic_alter_bare, topic_alter_configs);
        $call!(TopicAlterReply: topic_alter_reply, topic_alter_reply_configs);
        $call!(DeleteRecords: delete_records);
        $call!(DeleteRecordsReply: delete_records_reply);
        $call!(Space: space);
        $call!(SpaceReply: space_reply, space_reply_files);
        $call!(Health: health);
        $call!(HealthReply: health_reply, health_reply_uneven, health_reply_bucket, health_reply_topics);
        $call!(MoveList: move_list);
        $call!(MoveListReply: move_list_reply);
        $call!(MovePlan: move_plan);
        $call!(MovePlanReply: move_plan_reply);
        $call!(MoveAdvance: move_advance);
        $call!(MoveAdvanceReply: move_advance_reply, move_advance_reply_ended);
        $call!(MoveExport: move_export);
        $call!(MoveExportReply: move_export_reply);
        $call!(MoveImport: move_import);
        $call!(MoveImportReply: move_import_reply);
        $call!(BucketStatus: bucket_status);
        $call!(BucketStatusReply: bucket_status_reply, bucket_status_reply_none);
        $call!(BucketOperate: bucket_operate, bucket_operate_attach);
        $call!(BucketOperateReply: bucket_operate_reply);
        $call!(Status: status);
        $call!(StatusReply: status_reply);
        $call!(ClientList: client_list);
        $call!(ClientListReply: client_list_reply, client_list_reply_accounts);
        $call!(SlowRequests: slow_requests);
        $call!(SlowRequestsReply: slow_requests_reply);
        $call!(AccessChange: access_change, quota_change);
        $call!(AccessChangeReply: access_change_reply);
        $call!(AccessDescribe: access_describe, access_describe_user, access_describe_decision, quota_describe);
        $call!(AccessDescribeReply: access_describe_reply, quota_describe_reply);
        $call!(GroupHeartbeat: group_heartbeat, group_heartbeat_bare);
        $call!(GroupHeartbeatReply: group_heartbeat_reply);
        $call!(GroupCommit: group_commit);
        $call!(GroupReset: group_reset);
        $call!(GroupDelete: group_delete);
        $call!(GroupPrune: group_prune);
        $call!(GroupRemoveMember: group_remove_member);
        $call!(GroupChanged: group_changed);
        $call!(GroupOffsets: group_offsets);
        $call!(GroupOffsetsReply: group_offsets_reply);
        $call!(GroupDescribe: group_describe);
        $call!(GroupDescribeReply: group_describe_reply, group_describe_reply_classic);
        $call!(GroupList: group_list);
        $call!(GroupListReply: group_list_reply, group_list_reply_classic);
        $call!(QueueFetch: queue_fetch, queue_fetch_pipelined, queue_fetch_of_worker);
        $call!(QueueFetchReply: queue_fetch_reply, queue_fetch_reply_pipelined, queue_fetch_reply_with_causes);
        $call!(QueueWatch: queue_watch);
        $call!(QueueConfigure: queue_configure);
        $call!(QueueDelete: queue_delete);
        $call!(QueueEdit: queue_edit);
        $call!(QueueDescribe: queue_describe);
        $call!(QueueDescribeReply: queue_describe_reply);
        $call!(TransactionInit: transaction_init, transaction_init_again);
        $call!(TransactionEnd: transaction_end);
        $call!(TransactionAbort: transaction_abort);
        $call!(TransactionChanged: transaction_changed);
        $call!(TransactionWrite: transaction_write, transaction_write_atomic);
        $call!(TransactionList: transaction_list);
        $call!(TransactionListReply: transaction_list_reply);
        $call!(TransactionProducers: transaction_producers);
        $call!(TransactionProducersReply: transaction_producers_reply);
        $call!(ClusterStatus: cluster_status, cluster_status_page);
        $call!(ClusterStatusReply: cluster_status_reply, cluster_status_reply_members, cluster_status_reply_load, cluster_status_reply_files, cluster_status_reply_healing, cluster_status_reply_pools);
        $call!(Operate: operate, operate_drain, operate_replace, operate_remove, operate_add_lanes, operate_set_replicas, operate_move_replica, operate_erase, operate_set_copy_rate, operate_upgrade, operate_pause_healing);
        $call!(OperateReply: operate_reply, operate_reply_obstacle);
    };
}

/// The control part of a message's frame.
pub fn control(message: &impl Message) -> Vec<u8> {
    let frame = Encoder::new().encode(message, 1).to_vec();
    FrameHeader::decode(&frame, u32::MAX).unwrap().control(&frame).unwrap().to_vec()
}

/// The control parts of all samples of table messages.
pub fn controls() -> Vec<Vec<u8>> {
    let mut controls = Vec::new();
    macro_rules! add {
        ($message:ident: $($sample:ident),+) => { controls.extend([$(control(&$sample())),+]) };
    }
    for_each_message!(add);
    controls
}
