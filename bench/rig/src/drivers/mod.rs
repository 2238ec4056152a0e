//! The interface between the bench and a broker. To support another kind of broker, implement [`Driver`]. A driver
//! creates topics, provides producers and readers, and states what an acknowledgment means.
//!
//! The harness decides when a record is sent. The driver timestamps each response as it arrives ([`Deliveries::push`]).

pub mod corelog;
mod settings;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::Duration;

use anyhow::Result;
use corelog_protocol::Durability;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::produce::StageTimes;

use crate::clock::Clock;
use crate::history::{Partition, RecordId};
use crate::mailbox::Mailbox;
use crate::scenario::SharedReading;

/// A connection to one kind of broker.
pub trait Driver: Send + Sync {
    fn about(&self) -> About;

    /// Called once, before any producer or reader is created.
    fn make_topics(&self, topics: &TopicPlan) -> Result<()>;

    /// Deletes the topics that [`Self::make_topics`] created, even if that call failed halfway. Topics that existed
    /// before are kept.
    fn delete_topics(&self) -> Result<()>;

    /// Creates a producer with its own client. The outcomes of its records go to `deliveries`.
    fn producer(&self, plan: &TopicPlan, deliveries: Arc<Deliveries>) -> Result<Box<dyn Producer>>;

    /// Creates a client that reads these partitions from the beginning.
    fn reader(&self, plan: &TopicPlan, partitions: &[Partition]) -> Result<Box<dyn Reader>>;

    /// Creates a client that shares the records with other such clients. Each record is delivered at least once, in any
    /// order.
    fn shared_reader(&self, _: &TopicPlan, _: &SharedReading) -> Result<Box<dyn Reader>> {
        anyhow::bail!(
            "the driver {} has no groups or queues: remove `readers.shared`",
            self.about().name
        )
    }

    /// The leader of the first partition, or `None` if this kind of broker has no leaders.
    fn leader(&self) -> Result<Option<BrokerId>> {
        Ok(None)
    }

    /// The work done by the broker's cores so far. Empty if the broker does not report it.
    fn shards(&self) -> Result<Vec<ShardWork>> {
        Ok(Vec::new())
    }

    /// The name that reports use for an [`Acknowledged::core`].
    fn core_name(&self, core: u32) -> String {
        format!("core {core}")
    }
}

/// The description of a broker in reports.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct About {
    pub name: String,
    pub version: String,
    /// Meaning of an acknowledgment.
    pub ack: String,
}

/// New topics, numbered from 0.
#[derive(Clone, Debug)]
pub struct TopicPlan {
    /// A topic's name is this prefix followed by its number.
    pub prefix: String,
    pub count: u32,
    pub partitions: u32,
    /// Retention of each partition.
    pub retention_bytes: Option<u64>,
    pub retention_ms: Option<u64>,
    /// The pool of reserved cores that serves the topics.
    pub pool: Option<String>,
}

impl TopicPlan {
    pub fn name(&self, topic: u32) -> String {
        format!("{}-{topic}", self.prefix)
    }

    /// All partitions of all topics.
    pub fn partitions(&self) -> impl Iterator<Item = Partition> {
        (0..self.count).flat_map(|topic| (0..self.partitions).map(move |number| (topic, number)))
    }

    /// The name of the stream that represents a partition on a broker that has no topics or partitions.
    pub fn stream(&self, topic: u32, partition: u32) -> String {
        format!("{}-{partition}", self.name(topic))
    }
}

/// A record to send.
pub struct Outgoing<'a> {
    pub id: RecordId,
    pub topic: u32,
    /// The partition to send to. If `None`, the client chooses.
    pub partition: Option<u32>,
    pub key: Option<&'a [u8]>,
    pub value: &'a [u8],
    pub level: Durability,
}

/// The upper bits of a delivery tag hold the stream, and the lower bits hold the record's sequence number.
const SEQUENCE_BITS: u32 = 40;

/// The number that a client returns with the outcome of this record.
pub fn tag_of(id: RecordId) -> u64 {
    u64::from(id.stream) << SEQUENCE_BITS | id.sequence
}

/// Inverse of [`tag_of`].
pub fn id_of(tag: u64) -> RecordId {
    RecordId { stream: (tag >> SEQUENCE_BITS) as u32, sequence: tag & ((1 << SEQUENCE_BITS) - 1) }
}

pub trait Producer: Send {
    /// Hands a record to the client. May block while the client's buffers are full.
    fn send(&mut self, outgoing: &Outgoing<'_>) -> Result<(), Failure>;
}

pub trait Reader: Send {
    /// Waits up to the timeout for new records, and passes them to `take`. After an error, the next call resumes
    /// reading if possible.
    fn poll(&mut self, timeout: Duration, take: &mut dyn FnMut(Record<'_>)) -> Result<()>;
}

/// A record that was read.
pub struct Record<'a> {
    pub topic: u32,
    pub partition: u32,
    /// The record's offset. Offsets are contiguous within a partition.
    pub offset: u64,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
}

/// The work that one core has done since its broker started.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ShardWork {
    pub name: String,
    pub records: u64,
    pub bytes: u64,
    pub commits: u64,
}

#[derive(Clone, Debug)]
pub struct Failure {
    /// True if the record definitely was not stored and never will be.
    pub definite: bool,
    pub text: Box<str>,
}

#[derive(Clone, Copy, Debug)]
pub struct Acknowledged {
    pub partition: u32,
    /// Offset of the first record; `None` if the broker does not report it.
    pub offset: Option<u64>,
    /// The core that led the partition at the time. See [`Driver::core_name`].
    pub core: u32,
    pub stages: Option<StageTimes>,
}

/// Outcome of consecutive records of one stream.
#[derive(Clone, Debug)]
pub struct Delivery {
    pub first: RecordId,
    pub count: u32,
    /// When the client received the response.
    pub at: u64,
    pub result: Result<Acknowledged, Failure>,
}

/// Collects the outcomes of all clients' records.
pub struct Deliveries {
    pub clock: Clock,
    mailbox: Mailbox<Delivery>,
    /// Number of records whose outcome has arrived so far.
    count: AtomicU64,
    is_awaited: AtomicBool,
    sender: OnceLock<Thread>,
}

impl Deliveries {
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            mailbox: Mailbox::default(),
            count: AtomicU64::new(0),
            is_awaited: AtomicBool::new(false),
            sender: OnceLock::new(),
        }
    }

    pub fn push(&self, delivery: Delivery) {
        let count = u64::from(delivery.count);
        self.mailbox.push(delivery);
        self.count.fetch_add(count, Ordering::SeqCst);
        if self.is_awaited.swap(false, Ordering::SeqCst)
            && let Some(sender) = self.sender.get()
        {
            sender.unpark();
        }
    }

    /// Moves everything that has arrived to the end of `taken`.
    pub fn take(&self, taken: &mut Vec<Delivery>) {
        self.mailbox.take(taken);
    }

    /// Number of records whose outcome has arrived so far.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    /// Waits until more than `known` records have an outcome, or the timeout expires. Only one thread may call this.
    pub fn wait_for_more(&self, known: u64, time: Duration) {
        self.sender.get_or_init(std::thread::current);
        self.is_awaited.store(true, Ordering::SeqCst);
        if self.count() == known {
            std::thread::park_timeout(time);
        }
        self.is_awaited.store(false, Ordering::SeqCst);
    }
}
