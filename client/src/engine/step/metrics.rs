//! The metrics and states that an application can query from its client.

use std::net::SocketAddr;

use corelog_protocol::ids::ShardId;

use super::counters::Counters;
use super::latencies::Latencies;

/// A snapshot of a client's metrics. Consumers have their own [`lag`](crate::Consumer::lag).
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
    /// Producer queue depth: the number of accepted records that have no result yet.
    pub records_queued: u64,
    /// Number of records with an unknown outcome that are still being [resolved](crate::PendingRecord).
    pub records_unresolved: u64,
    /// The part of the [memory budget](crate::Builder::memory_max) that is in use.
    pub bytes_queued: usize,
    /// Time from send to acknowledgment, for all delivered records. Each record is counted with the latency of the
    /// oldest one in its batch.
    pub latency: Latencies,
}

/// A connection to one shard of a broker. A client connects only to the shards that it needs.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Connection {
    /// The broker's address. `None` if none of the client's host names has resolved.
    pub address: Option<SocketAddr>,
    /// The broker's shard.
    pub shard: ShardId,
    /// Whether the broker is responding.
    pub state: ConnectionState,
}

/// The state of a [`Connection`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ConnectionState {
    /// The connection is closed until the next request needs it.
    Idle,
    /// The first attempt is in progress.
    Connecting,
    /// The broker has accepted the client.
    Open,
    /// The connection is open, but a reply is outstanding and the broker has sent nothing for about a second.
    Silent,
    /// The last attempt failed for the given reason. The client keeps retrying while requests are waiting.
    Failed(String),
}
