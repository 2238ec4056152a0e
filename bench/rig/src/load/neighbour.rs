//! A scenario's noisy neighbour: a second application that puts load on every shard outside the pools. Its own
//! performance is not measured.
//!
//! It writes records at a fixed rate, and creates extra work by looking up offsets. A lookup needs no disk I/O, and
//! costs the broker more than it costs the client.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog_protocol::Durability;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_protocol::message::{Encoder, FETCH_PARTITIONS_MAX, Offsets, OffsetsQuery};

use super::admin::Admin;
use super::wire;
use crate::os;
use crate::scenario::Neighbour;

/// A distinct client name gives the noisy neighbour its own account.
const CLIENT_NAME: &str = "neighbour";
/// Enough partitions to reach every lane, and so every shard.
const PARTITIONS_PER_SHARD: u32 = 4;

/// With this many lookups in flight, a shard still has work while the clients are reading.
const CONNECTIONS_PER_SHARD: usize = 4;
const LOOKUPS_PER_CONNECTION: u64 = 4;

const BATCHES_PER_SECOND: f64 = 100.0;
const BATCH_BYTES_MAX: usize = 512 << 10;
const RECORD_OVERHEAD_BYTES: usize = 16;
const PAUSE: Duration = Duration::from_millis(1);

/// Where the noisy neighbour runs.
pub struct Site<'a> {
    pub address: SocketAddr,
    /// Name of the neighbour's topic. The neighbour creates the topic, and deletes it after the run.
    pub topic: &'a str,
    /// The cores on which the neighbour's clients run.
    pub cores: &'a [usize],
}

struct Running<'a> {
    neighbour: Neighbour,
    site: &'a Site<'a>,
    /// One partition on each loaded shard.
    partitions: BTreeMap<ShardId, PartitionId>,
    begin: Instant,
    is_stopped: AtomicBool,
}

/// Runs the noisy neighbour until `measure` returns. Fails if the neighbour fails, because the results would then look
/// too good.
pub fn during<T>(
    neighbour: Neighbour,
    site: &Site<'_>,
    measure: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let mut admin =
        Admin::connect(site.address).context("a `neighbour` needs a broker without logins")?;
    let shards = admin.status("lanes")?.shards.len() as u32;
    admin.create_topic(site.topic, shards * PARTITIONS_PER_SHARD)?;

    let measured = Running::new(neighbour, site, admin).and_then(|running| running.beside(measure));
    let deleted = Admin::connect(site.address).and_then(|mut admin| admin.delete_topic(site.topic));
    measured.and_then(|measured| deleted.map(|()| measured))
}

impl<'a> Running<'a> {
    fn new(neighbour: Neighbour, site: &'a Site<'a>, mut admin: Admin) -> Result<Self> {
        let places = admin.describe_topic(site.topic)?.places;
        ensure!(
            places.windows(2).all(|pair| pair[0].broker == pair[1].broker),
            "a `neighbour` needs a single broker"
        );
        let partitions = places.iter().map(|place| (place.shard, place.partition)).collect();
        Ok(Self {
            neighbour,
            site,
            partitions,
            begin: Instant::now(),
            is_stopped: AtomicBool::new(false),
        })
    }

    fn beside<T>(&self, measure: impl FnOnce() -> Result<T>) -> Result<T> {
        std::thread::scope(|scope| -> Result<T> {
            // Stop the clients in every case, even after a panic.
            let guard = StopOnDrop(&self.is_stopped);
            let mut clients = Vec::new();
            for (&shard, &partition) in &self.partitions {
                if self.neighbour.per_second > 0 {
                    let socket = self.connect(shard)?;
                    clients.push(scope.spawn(move || self.produce(socket, partition)));
                }
                if self.neighbour.busy_percent > 0 {
                    for _ in 0..CONNECTIONS_PER_SHARD {
                        let socket = self.connect(shard)?;
                        clients.push(scope.spawn(move || self.look_up(socket, partition)));
                    }
                }
            }

            let measured = measure()?;
            drop(guard);
            for client in clients {
                os::join(client).context("the neighbour has failed")?;
            }
            Ok(measured)
        })
    }

    fn connect(&self, shard: ShardId) -> Result<TcpStream> {
        wire::greet_as(TcpStream::connect(self.site.address)?, shard, CLIENT_NAME)
    }

    /// Sends one shard's share of the records. Falls behind schedule if the broker applies backpressure.
    fn produce(&self, mut socket: TcpStream, partition: PartitionId) -> Result<()> {
        os::pin_to_any(self.site.cores)?;
        let per_second = self.neighbour.per_second as f64 / self.partitions.len() as f64;
        let records_max = (BATCH_BYTES_MAX / (self.neighbour.bytes + RECORD_OVERHEAD_BYTES)).max(1);
        let records = ((per_second / BATCHES_PER_SECOND) as usize).clamp(1, records_max);
        let batch = wire::batch(records, self.neighbour.bytes);
        let mut frame = wire::produce(partition, Durability::QuorumDurable, &batch);

        let mut sent = 0_u64;
        while !self.is_stopped.load(Ordering::Relaxed) {
            if sent as f64 > self.begin.elapsed().as_secs_f64() * per_second {
                std::thread::sleep(PAUSE);
                continue;
            }
            sent += records as u64;
            wire::set_correlation(&mut frame, sent);
            socket.write_all(&frame)?;
            wire::read_control(&mut socket, FrameKind::ProduceAck)?;
        }
        Ok(())
    }

    /// Keeps a shard busy for the first `busy_percent` ms of every 100 ms.
    fn look_up(&self, mut socket: TcpStream, partition: PartitionId) -> Result<()> {
        os::pin_to_any(self.site.cores)?;
        // Run at idle priority, so that this thread never takes the CPU from the measured producer. Only the broker may
        // delay that producer.
        _ = os::run_only_when_idle();

        let lookup =
            Offsets { partitions: vec![OffsetsQuery::bounds(partition); FETCH_PARTITIONS_MAX] };
        let mut encoder = Encoder::new();
        let mut frames = Vec::new();
        for correlation in 1..=LOOKUPS_PER_CONNECTION {
            frames.extend_from_slice(encoder.encode(&lookup, correlation));
        }

        while !self.is_stopped.load(Ordering::Relaxed) {
            if self.begin.elapsed().as_millis() % 100 >= u128::from(self.neighbour.busy_percent) {
                std::thread::sleep(PAUSE);
                continue;
            }
            socket.write_all(&frames)?;
            for _ in 0..LOOKUPS_PER_CONNECTION {
                wire::read_control(&mut socket, FrameKind::OffsetsReply)?;
            }
        }
        Ok(())
    }
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
