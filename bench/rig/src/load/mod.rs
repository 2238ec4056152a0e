//! The bare loop: one thread that sends pre-encoded frames over raw sockets and only counts the responses. It generates
//! the load for the baseline, and for checks that need to keep the brokers busy at little cost while injecting faults.
//!
//! Start at [`run`], which sends a [`Shape`] of load to a [`Target`]. To verify every record, use the [run](crate::run)
//! module instead.

pub mod admin;
mod connection;
mod generator;
pub mod neighbour;
pub mod wire;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use admin::Admin;
use anyhow::{Result, bail};
use corelog_protocol::Durability;
use corelog_protocol::ids::{PartitionId, ShardId};
pub use generator::run;

use crate::PATIENCE;
use crate::latency::Latencies;

/// The size and rate of a load.
#[derive(Clone, Debug, PartialEq)]
pub struct Shape {
    /// The name shown in tables.
    pub name: &'static str,
    pub connections: usize,
    pub pace: Pace,
    pub records_per_batch: usize,
    pub record_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// Closed loop: each connection has this many batches in flight. This mode is good for measuring throughput, and
    /// for measuring latency with one batch in flight. It underestimates tail latency, because a slow response delays
    /// the next request.
    InFlight(usize),
    /// Open loop: batches per second across all connections. Each batch is sent at its scheduled time, and latency is
    /// measured from that time.
    PerSecond(f64),
}

impl Shape {
    pub const ONE_AT_A_TIME: Self = Self::closed("1 connection x 1 in flight, 100 B", 1, 1);
    pub const SINGLES: Self = Self::closed("16 connections x 16 in flight, 100 B", 16, 16);
    pub const BATCHES: Self = Self {
        records_per_batch: 64,
        record_bytes: 1024,
        ..Self::closed("4 connections x 4 in flight, 64 x 1 KiB", 4, 4)
    };
    pub const OPEN: Self = Self::open("open loop, 20,000/s over 4 connections, 100 B", 4, 20_000.0);
    pub const ALL: [Self; 4] = [Self::ONE_AT_A_TIME, Self::SINGLES, Self::BATCHES, Self::OPEN];

    /// Single records of 100 B, with this many in flight on each connection.
    pub const fn closed(name: &'static str, connections: usize, in_flight: usize) -> Self {
        let pace = Pace::InFlight(in_flight);
        Self { name, connections, pace, records_per_batch: 1, record_bytes: 100 }
    }

    /// Single records of 100 B at a fixed rate.
    pub const fn open(name: &'static str, connections: usize, per_second: f64) -> Self {
        let pace = Pace::PerSecond(per_second);
        Self { name, connections, pace, records_per_batch: 1, record_bytes: 100 }
    }
}

/// The receiver of a load.
#[derive(Clone, Debug)]
pub struct Target {
    pub address: SocketAddr,
    /// The shard that the preamble names.
    pub shard: ShardId,
    /// Connection `n` writes to the partition at index `n % partitions.len()`.
    pub partitions: Vec<PartitionId>,
    /// The durability level. It must not be `none`, because the broker sends no responses at that level.
    pub level: Durability,
}

impl Target {
    /// Creates a topic, and finds the broker that leads it. `addresses` holds the address of a standalone broker, or
    /// the addresses of a whole cluster.
    pub fn create(
        addresses: &[SocketAddr],
        topic: &str,
        partitions: u32,
        level: Durability,
    ) -> Result<Self> {
        let limit = Instant::now() + PATIENCE;
        let mut refused = None;
        loop {
            for &address in addresses {
                let mut admin = Admin::connect(address)?;
                // Creation fails until the brokers have formed a cluster, but it also fails once the topic exists. So
                // keep the error for later, and check whether the topic can be described.
                refused = admin.create_topic(topic, partitions).err().or(refused);
                let Ok(info) = admin.describe_topic(topic) else { continue };
                let Some(first) = info.places.first() else { continue };
                let leader = info.brokers.get(first.broker).map(|broker| broker.address);
                // A standalone broker reports no broker list, and leads every partition.
                let leader = leader.or(info.brokers.places.is_empty().then_some(address));
                if let Some(address) = leader {
                    let partitions = info.places.iter().map(|place| place.partition).collect();
                    return Ok(Self { address, shard: first.shard, partitions, level });
                }
            }
            if Instant::now() > limit {
                let refused = refused.map_or(String::new(), |error| format!(": {error:#}"));
                bail!("the topic {topic} has no leader{refused}");
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// How long to run.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// Requests are sent during this time, but not counted.
    pub warm_up: Duration,
    pub measured: Duration,
}

/// The responses received during the measured period.
#[derive(Clone, Default)]
pub struct Outcome {
    pub batches: u64,
    pub records: u64,
    /// Total size of the record values.
    pub value_bytes: u64,
    pub seconds: f64,
    pub latencies: Latencies,
    /// Number of acknowledged batches, including those acknowledged during the warm-up or after the measured period.
    pub batches_in_all: u64,
}

impl Outcome {
    pub fn records_per_second(&self) -> f64 {
        self.records as f64 / self.seconds
    }

    /// A megabyte is 10^6 bytes.
    pub fn megabytes_per_second(&self) -> f64 {
        self.value_bytes as f64 / self.seconds / 1e6
    }
}

/// Calls [`run`] on a new thread pinned to `cpu` and waits for it, so that the calling thread keeps its CPU affinity.
pub fn run_beside(shape: &Shape, target: &Target, span: Span, cpu: usize) -> Result<Outcome> {
    std::thread::scope(|scope| crate::os::join(scope.spawn(|| run(shape, target, span, Some(cpu)))))
}
