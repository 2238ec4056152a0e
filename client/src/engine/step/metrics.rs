//! The figures and states that an application can ask of its client.

use std::net::SocketAddr;

use corelog_protocol::ids::ShardId;

use super::counters::Counters;
use super::latencies::Latencies;

/// The figures of a client at one moment. Consumers have their own [`lag`](crate::Consumer::lag).
///
/// ```no_run
/// # let client = corelog::Builder::from_env().connect()?;
/// let metrics = client.metrics();
/// println!("{} records wait, p99 {:?}", metrics.records_queued, metrics.latency.quantile(0.99));
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Metrics {
    /// Counts since the client was created.
    pub counters: Counters,
    /// The depth of the producer's queue: records that are accepted, and have no result yet.
    pub records_queued: u64,
    /// The part of the [memory budget](crate::Builder::memory_max) that is in use.
    pub bytes_queued: usize,
    /// Time from the send to the acknowledgment, for all delivered records. Each counts as the oldest one of its batch.
    pub latency: Latencies,
}

/// A connection to one shard of a broker. A client connects only to the shards that it needs.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Connection {
    /// None: no host name of the client has an address.
    pub address: Option<SocketAddr>,
    /// The core of the broker.
    pub shard: ShardId,
    /// Whether the broker answers.
    pub state: ConnectionState,
}

/// The state of a [`Connection`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ConnectionState {
    /// Closed until the next request needs it.
    Idle,
    /// The first attempt is in progress.
    Connecting,
    /// The broker has accepted the client.
    Open,
    /// Open, but the broker owes an answer and has sent nothing for about a second.
    Silent,
    /// The last attempt has failed, for the cause in this text. The client keeps trying while requests wait.
    Failed(String),
}
