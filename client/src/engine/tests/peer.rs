//! One scripted broker: decodes the engine's requests, and sends the responses that a test chooses.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchBuilder, BatchHeader, BatchView, NewRecord};
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::ids::{NameTag, *};
use corelog_protocol::message::*;
use corelog_protocol::preamble::{PREAMBLE_BYTES, Preamble};
use corelog_protocol::produce::{Intent, Produce, ProduceAck};

use crate::engine::*;
use crate::{Durability, Error, Position, Record};

/// An engine, its effects, and the broker's ends of its connections.
pub struct Scene {
    pub engine: Engine<u64>,
    pub effects: Effects<u64>,
    pub now: Now,
    pub links: BTreeMap<LinkId, BrokerEnd>,
    /// Results that the engine reported, in order.
    pub reports: Vec<Report>,
    pub readable: u64,
    /// Names that the engine wanted resolved, in order.
    pub lookups: Vec<String>,
    pub resolutions: Vec<crate::Resolution>,
    pub objectives: Vec<ObjectiveReport>,
    /// If set, sockets accept no bytes, so `Sent` is not reported.
    pub is_send_blocked: bool,
    /// If set, subsequent handshakes announce support for watches.
    pub has_watches: bool,
}

/// The broker's end of a connection.
#[derive(Debug)]
pub struct BrokerEnd {
    pub address: SocketAddr,
    pub shard: ShardId,
    pub preamble: Option<Preamble>,
    bytes: Vec<u8>,
    pub closed: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(clippy::large_enum_variant, reason = "a test has few of these")]
pub enum Report {
    Delivered { partition: u32, base: Option<u64>, tokens: Vec<u64> },
    Failed { error: Error, tokens: Vec<u64> },
    Flushed(FlushId),
    Answered(Result<AdminReply, Error>),
}

impl Report {
    /// The failure of a batch with one record.
    pub fn failed(error: Error, token: u64) -> Self {
        Self::Failed { error, tokens: vec![token] }
    }
}

/// A request as received by the broker.
#[derive(Clone, Debug)]
pub struct ClientRequest {
    pub link: LinkId,
    pub header: FrameHeader,
    pub control: Vec<u8>,
    pub payload: Vec<u8>,
}

impl ClientRequest {
    pub fn produce(&self) -> Produce {
        self.decode_produce().0
    }

    pub fn intent(&self) -> Intent {
        self.decode_produce().1
    }

    fn decode_produce(&self) -> (Produce, Intent) {
        assert!(self.header.kind.is_produce(), "{:?}", self.header);
        Produce::decode_request(self.header.kind, &self.control, &self.payload).unwrap()
    }

    pub fn batch_header(&self) -> BatchHeader {
        BatchHeader::decode(&self.payload).unwrap()
    }

    pub fn values(&self) -> Vec<String> {
        let plain = crate::unpack_batch(&self.payload).unwrap();
        let batch = BatchView::parse(&plain).unwrap();
        let text = |value: Option<&[u8]>| String::from_utf8(value.unwrap().to_vec()).unwrap();
        batch.records().map(|record| text(record.unwrap().value)).collect()
    }

    pub fn fetch(&self) -> Fetch {
        assert_eq!(self.header.kind, FrameKind::Fetch);
        Fetch::decode(&self.control).unwrap()
    }
}

pub fn config() -> Config {
    let mut config = Config::new(vec!["127.0.0.1:7000".parse().unwrap()]);
    config.producer.window_batches = 2;
    // Scripts expect one batch per record while the window has capacity. `producing.rs` tests the default.
    config.producer.gather_nanos = 0;
    // Scripts leave requests unanswered for a long time. `silence.rs` tests the default.
    config.silence_nanos_max = 3_600_000_000_000;
    config
}

impl Scene {
    pub fn new(config: Config) -> Self {
        Self {
            engine: Engine::new(config, 7),
            effects: Vec::new(),
            now: Now { monotonic: Monotonic(1_000_000_000), wall: Wall(1_700_000_000_000) },
            links: BTreeMap::new(),
            reports: Vec::new(),
            readable: 0,
            lookups: Vec::new(),
            objectives: Vec::new(),
            resolutions: Vec::new(),
            is_send_blocked: false,
            has_watches: false,
        }
    }

    /// A client connected to shard 0, with metadata of topic `t`: partition n is led by shard `shards[n]`.
    pub fn with_topic(config: Config, shards: &[u16]) -> Self {
        let linger_ms = config.producer.linger_nanos / 1_000_000;
        let mut scene = Self::new(config);
        scene.send("t", Some(0), "warm", Durability::LeaderDurable, 0).unwrap();
        let mut requests = scene.handshake();
        assert_eq!(requests.len(), 1);
        let describe = requests.remove(0);
        assert_eq!(describe.header.kind, FrameKind::TopicDescribe);
        scene.answer(&describe, &TopicDescribeReply { topic: topic("t", shards) });
        scene.sleep(linger_ms);
        let requests = match scene.requests() {
            requests if requests.is_empty() => scene.handshake(),
            requests => requests,
        };
        scene.ack(&requests[0], 0);
        assert_eq!(scene.reports.len(), 1);
        scene.reports.clear();
        scene
    }

    pub fn later(&mut self, ms: u64) {
        self.now.monotonic = self.now.monotonic.after(ms * 1_000_000);
        self.now.wall.0 += ms as i64;
    }

    pub fn event(&mut self, event: Event<'_>) {
        self.engine.on_event(self.now, event, &mut self.effects);
        self.apply_effects();
    }

    pub fn tick(&mut self) {
        self.event(Event::Timer);
    }

    /// Advances time, and fires timers when they are due.
    pub fn sleep(&mut self, ms: u64) {
        let end = self.now.monotonic.after(ms * 1_000_000);
        while let Some(wake) = self.engine.next_wake().filter(|&wake| wake <= end) {
            self.now.monotonic = self.now.monotonic.max(wake);
            let before = self.engine.next_wake();
            self.tick();
            assert!(self.engine.next_wake() != before, "the timer made no progress");
        }
        self.now.monotonic = end;
    }

    pub fn record<'a>(topic: &'a str, partition: Option<u32>, value: &'a str) -> Record<'a> {
        let mut record = Record::to(topic).value(value);
        record.partition = partition;
        record
    }

    pub fn send(
        &mut self,
        topic: &str,
        partition: Option<u32>,
        value: &str,
        level: Durability,
        token: u64,
    ) -> Result<(), Error> {
        let record = Self::record(topic, partition, value).level(level);
        let before = (self.effects.len(), self.engine.next_wake());
        let sent = self.engine.produce(self.now, &record, token, &mut self.effects);
        if matches!(sent, Ok(crate::engine::Accepted::Joined)) {
            self.engine.send_enqueued(&mut self.effects);
            assert_eq!(
                (self.effects.len(), self.engine.next_wake()),
                before,
                "the driver had work left"
            );
        }
        self.apply_effects();
        sent.map(drop).map_err(|(error, _)| error)
    }

    pub fn produce(&mut self, value: &str, token: u64) {
        self.send("t", Some(0), value, Durability::LeaderDurable, token).unwrap();
    }

    /// Produces a record for each token: `r1` for 1, and so on.
    pub fn produce_named(&mut self, tokens: std::ops::RangeInclusive<u64>) {
        tokens.for_each(|token| self.produce(&format!("r{token}"), token));
    }

    /// Creates a consumer of these partitions of `t`, each from the offset `from`.
    pub fn consume(
        &mut self,
        config: ConsumerConfig,
        partitions: impl IntoIterator<Item = u32>,
        from: u64,
    ) -> ConsumerId {
        let consumer = self.engine.consumer(config);
        for partition in partitions {
            self.assign(consumer, partition, Position::Offset(Offset(from)));
        }
        consumer
    }

    pub fn assign(&mut self, consumer: ConsumerId, partition: u32, at: Position) -> AssignmentId {
        let id = self.engine.assign(self.now, consumer, "t", partition, at, &mut self.effects);
        self.apply_effects();
        id
    }

    pub fn seek(&mut self, assignment: AssignmentId, to: Position) {
        self.engine.seek(self.now, assignment, to, &mut self.effects);
        self.apply_effects();
    }

    pub fn pause(&mut self, assignment: AssignmentId, is_paused: bool) {
        self.engine.pause(self.now, assignment, is_paused, &mut self.effects);
        self.apply_effects();
    }

    /// Starts an admin request with a deadline in five seconds.
    pub fn ask(&mut self, request: AdminRequest) {
        let deadline = self.now.monotonic.after(5_000_000_000);
        self.engine.request(self.now, request, deadline, &mut self.effects);
        self.apply_effects();
    }

    pub fn apply_effects(&mut self) {
        while !self.effects.is_empty() {
            for effect in std::mem::take(&mut self.effects) {
                match effect {
                    Effect::Connect { link, address, shard } => {
                        let bytes = Vec::new();
                        let remote =
                            BrokerEnd { address, shard, preamble: None, bytes, closed: false };
                        self.links.insert(link, remote);
                    }
                    Effect::Send { link, bytes } => {
                        let remote = self.links.get_mut(&link).unwrap();
                        assert!(!remote.closed);
                        for piece in bytes.pieces() {
                            remote.bytes.extend_from_slice(piece);
                        }
                        if !self.is_send_blocked {
                            let bytes = bytes.len() as u64;
                            let sent = Event::Sent { link, bytes };
                            self.engine.on_event(self.now, sent, &mut self.effects);
                        }
                    }
                    Effect::Close { link } => self.links.get_mut(&link).unwrap().closed = true,
                    Effect::Delivered(delivered) => self.reports.push(Report::Delivered {
                        partition: delivered.partition,
                        base: delivered.base_offset.map(|offset| offset.0),
                        tokens: delivered.tokens,
                    }),
                    Effect::Failed(failed) => self
                        .reports
                        .push(Report::Failed { error: failed.error, tokens: failed.tokens }),
                    Effect::Flushed { flush } => self.reports.push(Report::Flushed(flush)),
                    Effect::Answered { answer, .. } => self.reports.push(Report::Answered(answer)),
                    Effect::Resolve { name } => self.lookups.push(name),
                    Effect::Readable { .. } => self.readable += 1,
                    Effect::Objective(report) => self.objectives.push(report),
                    Effect::OutcomeResolved { resolution, .. } => self.resolutions.push(resolution),
                    Effect::ConnectionChanged(_) => {}
                }
            }
        }
    }

    /// Takes all complete requests received so far.
    pub fn requests(&mut self) -> Vec<ClientRequest> {
        let mut all = Vec::new();
        for (&link, remote) in self.links.iter_mut().filter(|(_, remote)| !remote.closed) {
            if remote.preamble.is_none() && remote.bytes.len() >= PREAMBLE_BYTES {
                remote.preamble = Some(Preamble::decode(&remote.bytes).unwrap());
                remote.bytes.drain(..PREAMBLE_BYTES);
            }
            while let Ok(header) = FrameHeader::decode(&remote.bytes, 1 << 24) {
                if remote.bytes.len() < header.frame_bytes() {
                    break;
                }
                let frame: Vec<u8> = remote.bytes.drain(..header.frame_bytes()).collect();
                all.push(ClientRequest {
                    link,
                    header,
                    control: header.control(&frame).unwrap().to_vec(),
                    payload: header.payload(&frame).unwrap().to_vec(),
                });
            }
        }
        all
    }

    pub fn open_links(&self) -> Vec<LinkId> {
        self.links.iter().filter(|(_, remote)| !remote.closed).map(|(&link, _)| link).collect()
    }

    /// Establishes all pending connections and responds to their hellos. Returns the other requests.
    pub fn handshake(&mut self) -> Vec<ClientRequest> {
        for link in self.open_links() {
            if self.links[&link].preamble.is_none() {
                self.event(Event::Connected { link });
            }
        }
        let mut rest = Vec::new();
        for request in self.requests() {
            if request.header.kind == FrameKind::Hello {
                let shard = self.links[&request.link].preamble.unwrap().shard;
                self.answer(
                    &request,
                    &HelloReply { has_watches: self.has_watches, ..hello_reply(shard) },
                );
            } else {
                rest.push(request);
            }
        }
        rest.extend(self.requests());
        rest
    }

    /// Establishes the only pending connection, and leaves its hello unanswered.
    pub fn connect(&mut self) -> LinkId {
        let [link] = self.open_links()[..] else { panic!("one connection is tried") };
        self.event(Event::Connected { link });
        link
    }

    /// Closes a link from the broker's side.
    pub fn close_link(&mut self, link: LinkId) {
        self.links.get_mut(&link).unwrap().closed = true;
        self.event(Event::Closed { link });
    }

    /// Closes all links from the broker's side.
    pub fn cut(&mut self) {
        for link in self.open_links() {
            self.close_link(link);
        }
    }

    /// Produce requests that are sent over the next connections.
    pub fn resent(&mut self) -> Vec<ClientRequest> {
        self.sleep(20);
        let mut requests = self.handshake();
        requests.retain(|request| request.header.kind.is_produce());
        requests
    }

    pub fn answer<M: Message>(&mut self, request: &ClientRequest, message: &M) {
        let bytes = Encoder::new().encode(message, request.header.correlation).to_vec();
        self.bytes(request.link, &bytes);
    }

    pub fn bytes(&mut self, link: LinkId, bytes: &[u8]) {
        self.event(Event::Received { link, bytes });
    }

    pub fn ack(&mut self, request: &ClientRequest, base: u64) {
        let bytes = ack_of(request, base).encode_frame(request.header.correlation);
        self.bytes(request.link, &bytes);
    }

    /// Replies that the batch is fenced, and that the partition ends at `end`.
    pub fn fence(&mut self, request: &ClientRequest, end: u64) {
        let fenced = ProduceAck { record_count: 0, ..ack_of(request, end) };
        self.bytes(request.link, &fenced.encode_frame(request.header.correlation));
    }

    pub fn pong(&mut self, ping: &ClientRequest) {
        assert_eq!(ping.header.kind, FrameKind::Ping);
        self.bytes(
            ping.link,
            &FrameHeader::new(FrameKind::Pong, ping.header.correlation, &[], 0).encode(),
        );
    }

    pub fn refuse(&mut self, request: &ClientRequest, code: ErrorCode, retry_after_ms: u32) {
        let mut error = ErrorReply::new(code, request.header.kind.to_wire(), "no");
        error.retry_after_ms = retry_after_ms;
        self.answer(request, &error);
    }

    /// Responds with a [`fetch_reply`].
    pub fn answer_fetch(&mut self, request: &ClientRequest, end: u64, entries: &[(u32, Vec<u8>)]) {
        self.bytes(request.link, &fetch_reply(request, end, entries));
    }

    /// Responds with a [`refused_fetch`].
    pub fn refuse_partition(&mut self, request: &ClientRequest, end: u64, code: ErrorCode) {
        self.bytes(request.link, &refused_fetch(request, end, code));
    }

    pub fn reports(&mut self) -> Vec<Report> {
        std::mem::take(&mut self.reports)
    }
}

pub fn hello_reply(shard: ShardId) -> HelloReply {
    HelloReply {
        version: 1,
        cluster: ClusterId(5),
        incarnation: Incarnation(6),
        shard,
        shards: 4,
        frame_bytes_max: 1 << 20,
        software: "scripted".into(),
        connection: 0,
        proof: Vec::new(),
        principal: String::new(),
        lifetime_ms: 0,
        has_watches: false,
    }
}

pub fn ack_of(request: &ClientRequest, base: u64) -> ProduceAck {
    let produce = request.produce();
    ProduceAck {
        base_offset: Offset(base),
        epoch: Epoch(1),
        append_time: 1_700_000_000_123,
        partition: produce.partition,
        record_count: request.batch_header().record_count,
        level: produce.durability,
        stages: None,
    }
}

/// Description of a topic whose partition n has id 100 + n.
pub fn topic(name: &str, shards: &[u16]) -> TopicInfo {
    let place = |(number, &shard): (usize, &u16)| PartitionPlace {
        partition: PartitionId(100 + number as u32),
        lane: LaneId(1 + u32::from(shard)),
        broker: BrokerId(0),
        shard: ShardId(shard),
        epoch: Epoch(1),
    };
    TopicInfo {
        has_bucket: false,
        generation: 1,
        name_tag: NameTag::UNSTATED,
        delete_grace_ms: 0,
        founding: 0,
        id: TopicId(1),
        name: name.into(),
        configs: Vec::new(),
        settings: TopicSettings {
            partitions: shards.len() as u32,
            replicas: 1,
            retention_ms: None,
            retention_bytes: None,
            cleanup: Default::default(),
        },
        places: shards.iter().enumerate().map(place).collect(),
        brokers: Brokers::default(),
        replica_places: Vec::new(),
    }
}

/// A stored entry with these values, starting at offset `base`.
pub fn entry(id: u32, base: u64, values: &[&str]) -> Vec<u8> {
    packed_entry(id, base, values, |batch| batch)
}

/// Like [`entry`], with the batch changed by `pack`.
pub fn packed_entry(
    id: u32,
    base: u64,
    values: &[&str],
    pack: impl FnOnce(Vec<u8>) -> Vec<u8>,
) -> Vec<u8> {
    let mut builder = BatchBuilder::new(1 << 20, 1000);
    for value in values {
        let value = Some(value.as_bytes());
        builder.push(&NewRecord { timestamp: 5, value, ..NewRecord::default() }).unwrap();
    }
    let batch = pack(builder.finish().to_vec());
    let header = EntryHeader {
        kind: EntryKind::Batch,
        body_len: batch.len() as u32,
        offsets: values.len() as u32,
        partition: PartitionId(id),
        body_crc: u32::from_be_bytes(batch[..4].try_into().unwrap()),
        lsn: Lsn(base + 10),
        epoch: Epoch(1),
        base_offset: Offset(base),
        append_time: 9,
        lane: LaneId(1),
    };
    let mut bytes = header.encode().to_vec();
    bytes.extend_from_slice(&batch);
    bytes.resize(bytes.len().next_multiple_of(8), 0);
    bytes
}

/// A fetch reply with an error for partition 100.
pub fn refused_fetch(request: &ClientRequest, end: u64, code: ErrorCode) -> Vec<u8> {
    let refused = FetchedPartition {
        partition: PartitionId(100),
        error: Some(code),
        log_start: Offset(0),
        committed_end: Offset(end),
        bytes: 0,
        corrupt: None,
        aborted: Vec::new(),
        stable_end: Offset(end),
    };
    let reply = FetchReply { partitions: vec![refused] };
    Encoder::new().encode(&reply, request.header.correlation).to_vec()
}

/// A fetch reply with these entries for each partition.
pub fn fetch_reply(request: &ClientRequest, end: u64, entries: &[(u32, Vec<u8>)]) -> Vec<u8> {
    let partitions = entries
        .iter()
        .map(|(id, bytes)| FetchedPartition {
            partition: PartitionId(*id),
            error: None,
            log_start: Offset(0),
            committed_end: Offset(end),
            bytes: bytes.len() as u32,
            corrupt: None,
            aborted: Vec::new(),
            stable_end: Offset(end),
        })
        .collect();
    let reply = FetchReply { partitions };
    let mut bytes = Encoder::new().encode(&reply, request.header.correlation).to_vec();
    for (_, entry) in entries {
        bytes.extend_from_slice(entry);
    }
    bytes
}
