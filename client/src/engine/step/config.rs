//! Settings of the engine, each with unit, bound and default.

use std::net::{IpAddr, SocketAddr};

use corelog_protocol::batch::Compression;
use corelog_protocol::ids::{Offset, ShardId};

use super::time::MILLIS;
use crate::engine::Credentials;
use crate::{Durability, Partitioner};

/// Settings of one client. Created by [`Config::new`], then changed field by field.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// Bootstrap addresses, tried in turn. At least one, unless there are `names`. The brokers report the rest of the cluster.
    pub addresses: Vec<SocketAddr>,
    /// Further bootstrap addresses, as `host:port`. They are resolved every 30 s, and whenever a broker does not answer.
    pub names: Vec<String>,
    /// Client name that brokers show in their logs. At most 249 bytes.
    pub client_name: String,
    /// Credentials with which each connection logs in. Default none.
    pub credentials: Option<Credentials>,
    /// For the admin port: the address of the browser for which this client acts. Default none.
    pub on_behalf_of: Option<IpAddr>,
    /// For tests: every connection asks for this shard, which forwards requests for other shards.
    pub insist_on_shard: Option<ShardId>,
    /// Maximum bytes of a frame from the broker, control part and payload together. Default 16 MiB, which is also the
    /// hard limit.
    pub frame_bytes_max: usize,
    /// First and longest delay before a failed connection is tried again. The delay doubles in between, and a jitter of
    /// up to half is taken off. Default 10 ms and 2 s.
    pub reconnect_nanos_min: u64,
    /// Longest delay between two connection attempts. At most 250 ms while the member of a group waits for its coordinator.
    pub reconnect_nanos_max: u64,
    /// Maximum time without an answer to a request. After it the connection is closed. It restarts while the
    /// connection moves a large frame in either direction, or gets acknowledgments. Default 30 s.
    pub request_nanos_max: u64,
    /// Time without a word from a broker that owes an answer, after which the client suspects it and asks another
    /// broker for the current leaders. Default 500 ms.
    pub suspect_nanos: u64,
    /// Time without a byte from the broker while something is in flight, after which the client tries a second
    /// connection. It sends a ping after half of the time. At least 1 ms. Default 1.2 s.
    pub silence_nanos_max: u64,
    /// Maximum age of a topic's metadata. Older metadata is still used, and refreshed in the background, so that added
    /// partitions are found. Kafka calls this `metadata.max.age.ms`. Default 60 s.
    pub topic_nanos_max: u64,
    /// A consumer with more partitions lets the broker watch them, and fetches only those that change. That takes one
    /// more round trip than a long poll, but idle partitions cost nothing. Default 64.
    pub long_poll_partitions_max: usize,
    /// Rack of the client, for consumers that set none: see [`ConsumerConfig::rack`]. Default none.
    pub rack: Option<String>,
    /// Settings of the producer. Consumers have their own: [`ConsumerConfig`].
    pub producer: ProducerConfig,
}

/// How records are batched and sent.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ProducerConfig {
    /// Durability level of records that set none. Default `quorum_durable`.
    pub durability: Durability,
    /// Time that a batch waits for more records unless it is full, ns. Default 0.
    pub linger_nanos: u64,
    /// Maximum time that a batch below 64 KiB gathers records while an earlier batch of its partition is unanswered, ns.
    /// So batches grow with the load, and a lone record never waits: Nagle's algorithm (RFC 896) with a time limit.
    /// Default 1 ms. 0: a batch leaves as soon as the window has room.
    pub gather_nanos: u64,
    /// Latency objective, ns: 99 of 100 records are to be delivered within this time. The engine reports whether that is
    /// so, and changes no setting: see [`ObjectiveReport`](crate::engine::ObjectiveReport). At least 1. Default none.
    pub objective_nanos: Option<u64>,
    /// Maximum bytes of a batch. Default 256 KiB. A single larger record travels alone.
    pub batch_bytes_max: usize,
    /// Compression of batches. A batch that would not get smaller is sent uncompressed. Default none. Compression runs
    /// on the thread that steps the engine. On one core of a shared virtual machine, 256 KiB of short JSON took 0.5 ms
    /// with LZ4 (to 28 %) and 1.7 ms with Zstandard (to 19 %).
    pub compression: Compression,
    /// Maximum number of unanswered batches per partition, 1 to 5. Default 5: brokers remember as many per producer, to
    /// deduplicate batches that are sent again.
    pub window_batches: usize,
    /// Maximum unanswered bytes per connection. Default 8 MiB. One batch may always leave.
    pub window_bytes: usize,
    /// Maximum time from `produce` to delivery or failure. Default 30 s. Also the time after which a consumer
    /// reports that it reaches no broker.
    pub delivery_nanos_max: u64,
    /// Memory budget: maximum bytes accepted and not yet delivered or failed. Beyond it `produce` returns `Full`.
    /// Default 64 MiB.
    pub memory_bytes_max: usize,
    /// Partition choice for records without key and partition. Default sticky.
    pub partitioner: Partitioner,
    /// The simulator's planted bug: a batch is sent together with its expired records. Default false.
    pub sends_expired_records: bool,
}

impl Config {
    /// Defaults, with these bootstrap addresses.
    #[must_use]
    pub fn new(addresses: Vec<SocketAddr>) -> Self {
        Self {
            addresses,
            names: Vec::new(),
            client_name: String::from("corelog"),
            credentials: None,
            on_behalf_of: None,
            insist_on_shard: None,
            frame_bytes_max: 16 << 20,
            reconnect_nanos_min: 10 * MILLIS,
            reconnect_nanos_max: 2_000 * MILLIS,
            request_nanos_max: 30_000 * MILLIS,
            suspect_nanos: 500 * MILLIS,
            silence_nanos_max: 1_200 * MILLIS,
            topic_nanos_max: 60_000 * MILLIS,
            long_poll_partitions_max: 64,
            rack: None,
            producer: ProducerConfig::default(),
        }
    }
}

impl Default for ProducerConfig {
    fn default() -> Self {
        Self {
            durability: Durability::QuorumDurable,
            linger_nanos: 0,
            gather_nanos: MILLIS,
            objective_nanos: None,
            batch_bytes_max: 256 << 10,
            compression: Compression::None,
            window_batches: 5,
            window_bytes: 8 << 20,
            delivery_nanos_max: 30_000 * MILLIS,
            memory_bytes_max: 64 << 20,
            partitioner: Partitioner::Sticky,
            sends_expired_records: false,
        }
    }
}

/// How a consumer fetches.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConsumerConfig {
    /// Fetch budget: maximum bytes fetched and not yet taken, over all partitions of the consumer. Compressed batches
    /// count as they were received, since they are decompressed when taken. Default 16 MiB. One batch may exceed it.
    pub ahead_bytes_max: usize,
    /// Maximum bytes per partition in one fetch, at least 1. Default 1 MiB.
    pub partition_bytes_max: u32,
    /// Maximum time that the broker holds a fetch without data, ms, at least 10. Default 500 ms.
    pub wait_ms_max: u32,
    /// Minimum bytes that a fetch waits for, at least 1. Default 1: the broker answers as soon as there is any data.
    pub bytes_min: u32,
    /// Reaction to a position that is outside the partition's offsets. Default: report an error.
    pub out_of_range: OutOfRange,
    /// Rack or zone of the consumer, as brokers name theirs (`cluster.rack`). If a replica is in this rack, partitions
    /// are fetched from it, even if it is a follower. Followers serve the same records, up to some hundred milliseconds
    /// later. Default none, like an empty name: partitions are fetched from their leaders.
    pub rack: Option<String>,
    /// Whether records of open and aborted transactions are returned. Default: they are not.
    pub isolation: Isolation,
}

/// Visibility of transactions to a consumer. Kafka calls this `isolation.level`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Isolation {
    /// Skips aborted transactions. A partition ends at its last stable offset, in front of its oldest open transaction.
    #[default]
    ReadCommitted,
    /// Returns all records up to the high watermark, also those of open and aborted transactions.
    ReadUncommitted,
}

impl Isolation {
    /// Returns the end of a partition for a consumer at this level.
    #[must_use]
    pub const fn end(self, stable_end: Offset, committed_end: Offset) -> Offset {
        match self {
            Self::ReadCommitted => stable_end,
            Self::ReadUncommitted => committed_end,
        }
    }
}

/// Reaction of a consumer whose position is outside the partition's offsets: removed by retention, or beyond the end.
/// Kafka calls this `auto.offset.reset`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub enum OutOfRange {
    /// Return [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange) and stop reading the partition until it is
    /// sought.
    #[default]
    Error,
    /// Continue at the oldest record kept, and count it in [`Counters`](crate::Counters). Removed records are skipped
    /// silently. After an offset beyond the end, records are read again.
    Earliest,
    /// Continue at the end, and count it. Records in between are skipped.
    Latest,
}

impl ConsumerConfig {
    /// Sets the [`rack`](Self::rack).
    #[must_use]
    pub fn in_rack(mut self, rack: &str) -> Self {
        self.rack = Some(rack.to_owned());
        self
    }

    /// Sets [`ahead_bytes_max`](field@Self::ahead_bytes_max).
    #[must_use]
    pub fn ahead_bytes_max(mut self, ahead_bytes_max: usize) -> Self {
        self.ahead_bytes_max = ahead_bytes_max;
        self
    }

    /// Sets [`partition_bytes_max`](field@Self::partition_bytes_max).
    #[must_use]
    pub fn partition_bytes_max(mut self, partition_bytes_max: u32) -> Self {
        self.partition_bytes_max = partition_bytes_max;
        self
    }

    /// Sets [`wait_ms_max`](field@Self::wait_ms_max).
    #[must_use]
    pub fn wait_ms_max(mut self, wait_ms_max: u32) -> Self {
        self.wait_ms_max = wait_ms_max;
        self
    }

    /// Sets [`bytes_min`](field@Self::bytes_min).
    #[must_use]
    pub fn bytes_min(mut self, bytes_min: u32) -> Self {
        self.bytes_min = bytes_min;
        self
    }

    /// Sets [`out_of_range`](field@Self::out_of_range).
    #[must_use]
    pub fn out_of_range(mut self, out_of_range: OutOfRange) -> Self {
        self.out_of_range = out_of_range;
        self
    }

    /// Sets [`isolation`](field@Self::isolation).
    #[must_use]
    pub fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = isolation;
        self
    }
}

impl Default for ConsumerConfig {
    fn default() -> Self {
        Self {
            ahead_bytes_max: 16 << 20,
            partition_bytes_max: 1 << 20,
            wait_ms_max: 500,
            bytes_min: 1,
            out_of_range: OutOfRange::Error,
            rack: None,
            isolation: Isolation::ReadCommitted,
        }
    }
}

/// Position from which a partition is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Position {
    /// The oldest record kept.
    Beginning,
    /// The end: only records that are committed from now on. For a consumer that reads committed, the last stable offset.
    End,
    /// This offset, which must be in the partition or its end.
    Offset(Offset),
    /// The first record whose timestamp is this time or later, ms since the Unix epoch. The end if there is none.
    /// Producers choose timestamps, so older ones may follow.
    Time(i64),
    /// The first record that the leader appended at this time or later, ms since the Unix epoch. The end if there is none.
    AppendTime(i64),
    /// The first of the records with the highest timestamp. The end if the partition is empty.
    HighestTimestamp,
}
