//! Start with [`Client`], which gives you a [`Producer`], a [`Consumer`] and an [`Admin`]. The modules [`group`], [`queue`] and
//! [`transaction`] say where to start with consumer groups, work queues and transactions.
//!
#![doc = include_str!("../README.md")]
//! # How it works
//!
//! All decisions are made in the engine: partitioning, batching, retries, and which broker replies to trust. The engine
//! is a plain state machine without sockets or a clock. The driver in `thread/` provides both. A thread that sends a
//! record steps the engine and writes to the socket itself. An IO thread reads, keeps the timers and completes
//! deliveries. On Linux, a thread that blocks waiting for a reply does the reading itself while it waits, which saves a
//! wake-up. If delivery callbacks are in use, all reads stay on the IO thread. A [`PolledProducer`] drives the same
//! engine without any thread.
//!
//! Before the first record of a topic is sent, the client asks shard 0 of a broker where the topic's partitions are.
//! From then on each record goes over the connection to the shard that leads its partition. There is one connection per
//! shard, opened on first use. When a broker restarts, or replies that it does not lead a partition, the client
//! refreshes this metadata.

#![warn(missing_docs)]

pub mod access;
pub mod bucket;
mod clock;
pub mod cluster;
// The engine is public only for Corelog's simulator and tools, and may change in any release.
#[doc(hidden)]
pub mod engine;
mod error;
pub mod group;
mod leader;
pub mod moves;
mod net;
mod partition;
mod polled;
mod profile;
pub mod queue;
mod record;
mod resolution;
mod seed;
#[cfg(unix)]
pub mod testing;
mod thread;
pub mod transaction;
mod unreachable;

pub use corelog_protocol::batch::{BatchError, Compression, Header};
pub use corelog_protocol::compression::{PackFault, UNPACKED_BYTES_MAX, pack_batch, unpack_batch};
pub use corelog_protocol::ids::{BrokerId, LaneId, Offset, ShardId, TopicId};
pub use corelog_protocol::jumps::Jumps;
pub use corelog_protocol::message::{
    AccountUse, BrokerPlace, Brokers, Cleanup, CleanupChanges, CleanupPolicy, ClientConnection,
    ClientListReply, ConfigAction, ConfigChange, DeletedTopicSummary, DirectorySpace, Disturbance,
    NoEffect, PARTITIONS_PER_TOPIC_MAX, PartitionPlace, ReplicaPlace, ShardCounters, SlowOutcome,
    SlowRequest, SlowRequestsReply, SpaceReply, StatusReply, TopicChanges, TopicConfig, TopicInfo,
    TopicSettings, TopicSpace, TopicSummary,
};
pub use corelog_protocol::produce::StageTimes;
pub use corelog_protocol::secret::{ExposeSecret, SecretString};
pub use corelog_protocol::{Durability, ErrorCode};
pub use engine::{
    BatchRecords, Connection, ConnectionState, ConsumedRecord, ConsumerConfig, Counters,
    FetchedBatch, FetchedRecord, Isolation, Latencies, Metrics, ObjectiveReport, ObjectiveState,
    OutOfRange, PartitionOffsets, Position, Session,
};
pub use error::{Error, FailedRecords, Refusal};
pub use leader::Leader;
pub use partition::{Partitioner, murmur2, partition_of_key};
pub use polled::PolledProducer;
pub use profile::{ClientCertificate, Login, Profile, ProfileError, Tls};
pub use record::Record;
pub use resolution::{PendingRecord, Resolution};
pub use thread::{
    Admin, AsyncAdmin, AsyncClient, AsyncProducer, Batches, Builder, CallbackProducer, Client,
    ConsumeError, Consumer, Deliveries, Delivery, Producer, ReadToEnd, Records, Report,
    SendAllError,
};
pub use unreachable::{FailedAttempt, Unreachable};

/// Compile-tests the programs in the manual's page on producers.
#[cfg(doctest)]
#[doc = include_str!("../../broker/docs/producers.md")]
struct ProducerPrograms;
