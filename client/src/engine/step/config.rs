//! Engine settings, each with its unit, bounds and default.

use std::net::{IpAddr, SocketAddr};

use corelog_protocol::batch::Compression;
use corelog_protocol::ids::{Offset, ShardId};

use super::time::MILLIS;
use crate::engine::Credentials;
use crate::partition::CustomPartitioner;
use crate::{Durability, Partitioner};

/// Settings of one client. Created by [`Config::new`], then changed field by field.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// Bootstrap addresses, tried in order. At least one is required, unless there are `names`. The brokers report the
    /// rest of the cluster.
    pub addresses: Vec<SocketAddr>,
    /// Additional bootstrap addresses, as `host:port`. They are resolved every 30 s, and whenever a broker does not
    /// respond.
    pub names: Vec<String>,
    /// Client name that brokers show in their logs. At most 249 bytes.
    pub client_name: String,
    /// Credentials with which each connection logs in. Default none.
    pub credentials: Option<Credentials>,
    /// The address of the browser for which this client acts. Meant for the admin port. Default none.
    pub on_behalf_of: Option<IpAddr>,
    /// Directs every connection to this shard, which then forwards the requests for other shards. Meant for tests.
    pub insist_on_shard: Option<ShardId>,
    /// Maximum size in bytes of a frame from the broker, including the control part and the payload. Default 16 MiB,
    /// which is also the hard limit.
    pub frame_bytes_max: usize,
    /// Initial and maximum reconnect backoff. The backoff doubles with each failure, and jitter shortens it by up to
    /// half. Default 10 ms and 2 s.
    pub reconnect_nanos_min: u64,
    /// Maximum backoff between connection attempts. Capped at 250 ms while a group member is waiting for its
    /// coordinator.
    pub reconnect_nanos_max: u64,
    /// Request timeout, after which the connection is closed. The timeout restarts while the connection is transferring
    /// a large frame in either direction, or receiving acknowledgments. Default 30 s.
    pub request_nanos_max: u64,
    /// How long a broker may stay silent while a reply is outstanding. After this time, the client suspects the broker
    /// and asks another broker for the current leaders. Default 500 ms.
    pub suspect_nanos: u64,
    /// If requests are in flight and no byte arrives for this long, the client tries a second connection. The client
    /// sends a ping after half this time. At least 1 ms. Default 1.2 s.
    pub silence_nanos_max: u64,
    /// Maximum age of a topic's metadata. Older metadata is still used, and refreshed in the background, so that added
    /// partitions are found. Kafka calls this `metadata.max.age.ms`. Default 60 s.
    pub topic_nanos_max: u64,
    /// If a consumer has more partitions than this, it asks the broker to watch them, and fetches only those that
    /// change. Watching takes one more round trip than a long poll, but idle partitions cost nothing. Default 64.
    pub long_poll_partitions_max: usize,
    /// The client's rack, used by consumers that do not set their own: see [`ConsumerConfig::rack`]. Default none.
    pub rack: Option<String>,
    /// Whether the engine reports each change of a connection's state as an effect. Default false.
    pub reports_connections: bool,
    /// Settings of the producer. Consumers have their own settings: [`ConsumerConfig`].
    pub producer: ProducerConfig,
}

/// How records are batched and sent.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ProducerConfig {
    /// Durability level for records that do not set their own. Default `quorum_durable`.
    pub durability: Durability,
    /// Time in ns that a batch waits for more records, unless the batch is full. Default 0.
    pub linger_nanos: u64,
    /// While an earlier batch of the partition is unacknowledged, a batch below 64 KiB accumulates records for at most
    /// this time, in ns. Batches thus grow with the load, and a lone record never waits. This is Nagle's algorithm
    /// (RFC 896) with a time limit. Default 1 ms. With 0, a batch is sent as soon as the window has space.
    pub gather_nanos: u64,
    /// Latency objective in ns: 99 of 100 records should be delivered within this time. The engine only reports whether
    /// the objective is met, and changes no setting. See [`ObjectiveReport`](crate::engine::ObjectiveReport). At
    /// least 1. Default none.
    pub objective_nanos: Option<u64>,
    /// Maximum batch size in bytes. Default 256 KiB. A larger record is sent in its own batch.
    pub batch_bytes_max: usize,
    /// Compression of batches. A batch that would not get smaller is sent uncompressed. Default none. Compression runs
    /// on the thread that steps the engine. On one core of a shared virtual machine, LZ4 compressed 256 KiB of short
    /// JSON to 28 % in 0.5 ms, and Zstandard compressed it to 19 % in 1.7 ms.
    pub compression: Compression,
    /// Maximum number of unacknowledged batches per partition, 1 to 5. Default 5, because a broker remembers five
    /// batches per producer to deduplicate retries.
    pub window_batches: usize,
    /// Maximum unacknowledged bytes per connection. Default 8 MiB. One batch can always be sent.
    pub window_bytes: usize,
    /// Maximum time from `produce` to delivery or failure. Default 30 s. Also the time after which a consumer reports
    /// that no broker is reachable.
    pub delivery_nanos_max: u64,
    /// Memory budget: maximum bytes accepted and not yet delivered or failed. Beyond this limit, `produce` returns
    /// `Full`. Default 64 MiB.
    pub memory_bytes_max: usize,
    /// How to choose a partition for records that have neither a key nor a partition. Default sticky.
    pub partitioner: Partitioner,
    /// The application's own choice of partitions, which takes precedence over keys. Default none.
    pub(crate) custom_partitioner: Option<CustomPartitioner>,
    /// The simulator's planted bug: a batch is sent together with its expired records. Default false.
    pub sends_expired_records: bool,
}

impl Config {
    /// Default settings with these bootstrap addresses.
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
            reports_connections: false,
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
            custom_partitioner: None,
            sends_expired_records: false,
        }
    }
}

/// How a consumer fetches.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConsumerConfig {
    /// Fetch budget: maximum bytes fetched and not yet taken, over all partitions of the consumer. Compressed batches
    /// are counted at their compressed size, since they are decompressed when taken. Default 16 MiB. One batch may
    /// exceed the budget.
    pub ahead_bytes_max: usize,
    /// Maximum bytes per partition in one fetch, at least 1. Default 1 MiB.
    pub partition_bytes_max: u32,
    /// Maximum time in ms that the broker holds a fetch without data. At least 10. Default 500 ms.
    pub wait_ms_max: u32,
    /// Minimum bytes that a fetch waits for, at least 1. Default 1: the broker replies as soon as there is any data.
    pub bytes_min: u32,
    /// What to do if a position is outside the partition's offset range. Default: report an error.
    pub out_of_range: OutOfRange,
    /// Rack or zone of the consumer, matching the brokers' `cluster.rack`. If a partition has a replica in this rack,
    /// the consumer fetches from that replica, even if it is a follower. Followers serve the same records, up to a few
    /// hundred milliseconds later. Default none. If the rack is unset or empty, partitions are fetched from their
    /// leaders.
    pub rack: Option<String>,
    /// Whether records of open and aborted transactions are returned. Default: they are not.
    pub isolation: Isolation,
}

/// Visibility of transactions to a consumer. Kafka calls this `isolation.level`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Isolation {
    /// Skips aborted transactions. A partition ends at its last stable offset, just before its oldest open transaction.
    #[default]
    ReadCommitted,
    /// Returns all records up to the high watermark, including those of open and aborted transactions.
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

/// What a consumer does when its position is outside the partition's offset range, either because retention removed the
/// records there or because the position is beyond the end. Kafka calls this `auto.offset.reset`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub enum OutOfRange {
    /// Return [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange) and stop reading the partition until the next
    /// seek.
    #[default]
    Error,
    /// Continue at the oldest retained record, and count the reset in [`Counters`](crate::Counters). Removed records
    /// are skipped silently. If the offset was beyond the end, records are read again.
    Earliest,
    /// Continue at the end, and count the reset. Records in between are skipped.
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
    /// The oldest retained record.
    Beginning,
    /// The end of the partition, so that only records committed from now on are read. For a read-committed consumer,
    /// the end is the last stable offset.
    End,
    /// This offset, which must be within the partition or equal to its end.
    Offset(Offset),
    /// The first record whose timestamp is at or after this time, in ms since the Unix epoch, or the end if there is no
    /// such record. Producers choose timestamps, so records with older timestamps may follow.
    Time(i64),
    /// The first record that the leader appended at or after this time, in ms since the Unix epoch, or the end if there
    /// is no such record.
    AppendTime(i64),
    /// The first of the records with the highest timestamp, or the end if the partition is empty.
    HighestTimestamp,
}
