//! Complete frames, as clients send and receive them.

use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    Encoder, ErrorReply, Hello, Message, Offsets, OffsetsQuery, OffsetsReply, TopicCreate,
    TopicCreateReply, TopicDescribe, TopicDescribeReply, TopicInfo, TopicSettings,
};
use corelog_protocol::produce::{Produce, ProduceAck};
use corelog_protocol::{Durability, ErrorCode};
pub use corelog_testkit::batch_of;

use super::{Client, World};

const FRAME_BYTES_CLIENT_MAX: u32 = 32 << 20;

/// A frame from the broker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    pub kind: FrameKind,
    pub correlation: u64,
    pub control: Vec<u8>,
    pub payload: Vec<u8>,
}

impl Frame {
    pub fn error(&self) -> ErrorReply {
        assert_eq!(self.kind, FrameKind::Error, "{self:?}");
        ErrorReply::decode(&self.control).unwrap()
    }
    /// The base offset of an acknowledgment, or the error code of a rejection.
    pub fn offset(&self) -> Result<Offset, ErrorCode> {
        match self.kind {
            FrameKind::Error => Err(self.error().code),
            _ => Ok(self.ack().base_offset),
        }
    }

    pub fn ack(&self) -> ProduceAck {
        if self.kind == FrameKind::Error {
            panic!("{:?}", self.error());
        }
        assert_eq!(self.kind, FrameKind::ProduceAck);
        ProduceAck::decode(&self.control).unwrap()
    }
}

impl World {
    /// Opens a connection and completes the hello exchange.
    pub fn client(&mut self, shard: usize) -> Client {
        let client = self.connect(shard);
        self.ask(client, 1, &Hello::new("test"));
        let reply = self.take(client);
        assert_eq!(reply.len(), 1);
        assert_eq!(reply[0].kind, FrameKind::HelloReply);
        client
    }

    pub fn ask(&mut self, client: Client, correlation: u64, message: &impl Message) {
        let bytes = Encoder::new().encode(message, correlation).to_vec();
        self.send(client, &bytes);
    }

    /// Takes all complete frames received so far.
    pub fn take(&mut self, client: Client) -> Vec<Frame> {
        let inbox = std::mem::take(&mut self.link(client).inbox);
        let mut frames = Vec::new();
        let mut rest = &inbox[..];
        while !rest.is_empty() {
            let header = FrameHeader::decode(rest, FRAME_BYTES_CLIENT_MAX).expect("a frame");
            frames.push(Frame {
                kind: header.kind,
                correlation: header.correlation,
                control: header.control(rest).expect("intact").to_vec(),
                payload: header.payload(rest).expect("whole").to_vec(),
            });
            rest = &rest[header.frame_bytes()..];
        }
        frames
    }

    /// Takes the received frame, of which there must be exactly one.
    pub fn take_one(&mut self, client: Client) -> Frame {
        let mut frames = self.take(client);
        assert_eq!(frames.len(), 1, "{frames:?}");
        frames.remove(0)
    }

    /// Sends a request and returns its reply, which must arrive immediately and be the only frame.
    pub fn call(&mut self, client: Client, correlation: u64, message: &impl Message) -> Frame {
        self.ask(client, correlation, message);
        self.take_one(client)
    }

    /// Sends a batch at level `quorum_durable` and returns its acknowledgment.
    pub fn commit(&mut self, client: Client, partition: PartitionId, batch: &[u8]) -> ProduceAck {
        self.send(client, &produce(partition, Durability::QuorumDurable, 1, batch));
        self.take_one(client).ack()
    }

    /// Creates the topic "orders". Returns a client of shard 0 and the partitions.
    pub fn orders(&mut self, partitions: u32) -> (Client, Vec<PartitionId>) {
        let client = self.client(0);
        let topic = self.create_topic(client, "orders", partitions);
        (client, topic.places.iter().map(|place| place.partition).collect())
    }

    pub fn describe(&mut self, client: Client, name: &str) -> TopicInfo {
        let frame = self.call(client, 3, &TopicDescribe { name: name.into() });
        assert_eq!(frame.kind, FrameKind::TopicDescribeReply, "{:?}", frame.error());
        TopicDescribeReply::decode(&frame.control).expect("a reply").topic
    }

    /// Returns the high watermark of a partition on this client's shard.
    pub fn committed_end(&mut self, client: Client, partition: PartitionId) -> u64 {
        let query = OffsetsQuery::bounds(partition);
        self.ask(client, 4, &Offsets { partitions: vec![query] });
        let reply = OffsetsReply::decode(&self.take_one(client).control).expect("a reply");
        reply.partitions[0].committed_end.0
    }

    pub fn create_topic(&mut self, client: Client, name: &str, partitions: u32) -> TopicInfo {
        self.create_topic_with(client, name, topic_create(name, partitions).settings)
    }

    pub fn create_topic_with(
        &mut self,
        client: Client,
        name: &str,
        settings: TopicSettings,
    ) -> TopicInfo {
        let frame = self.call(
            client,
            2,
            &TopicCreate { name: name.into(), settings, configs: Vec::new(), timeout_ms: 0 },
        );
        if frame.kind == FrameKind::Error {
            panic!("{:?}", frame.error());
        }
        TopicCreateReply::decode(&frame.control).unwrap().topic
    }
}

/// Builds a batch of `count` records that contain `text`.
pub fn batch(text: &str, count: u32) -> Vec<u8> {
    let mut builder = BatchBuilder::new(8 << 20, 10_000);
    for _ in 0..count {
        let record = NewRecord {
            timestamp: 1_700_000_000_000,
            key: None,
            value: Some(text.as_bytes()),
            headers: &[],
        };
        builder.push(&record).expect("fits");
    }
    builder.finish().to_vec()
}

/// A request for a topic with default settings.
pub fn topic_create(name: &str, partitions: u32) -> TopicCreate {
    let settings = TopicSettings::unlimited(partitions);
    TopicCreate { name: name.into(), settings, configs: Vec::new(), timeout_ms: 0 }
}

/// Builds a frame with a valid header and arbitrary content.
pub fn frame(kind: FrameKind, correlation: u64, control: &[u8], payload: &[u8]) -> Vec<u8> {
    let header = FrameHeader::new(kind, correlation, control, payload.len());
    let mut bytes = [&header.encode(), control].concat();
    bytes.resize(header.payload_range().start, 0);
    bytes.extend_from_slice(payload);
    bytes
}

/// A produce frame.
pub fn produce(
    partition: PartitionId,
    durability: Durability,
    correlation: u64,
    batch: &[u8],
) -> Vec<u8> {
    produce_with(Produce::new(partition, durability), correlation, batch)
}

pub fn produce_with(produce: Produce, correlation: u64, batch: &[u8]) -> Vec<u8> {
    let mut frame = produce.encode_head(correlation, batch.len()).to_vec();
    frame.extend_from_slice(batch);
    frame
}

pub fn codes(frames: &[Frame]) -> Vec<(u64, ErrorCode)> {
    frames.iter().map(|frame| (frame.correlation, frame.error().code)).collect()
}
