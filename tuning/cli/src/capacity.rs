//! `capacity.toml`: the measurements of one host. `probe` writes it; `plan`, `inspect` and `map` read it.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::host::Host;
use crate::{files, text};

pub const FILE: &str = "capacity.toml";

/// Size of the smallest write group.
pub const BLOCK_BYTES: u64 = 4096;
/// Size at which the broker closes a write group.
pub const COMMIT_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of write groups that a lane has in flight.
pub const DEPTH_MAX: u64 = 4;

/// Record size that the probe uses to measure acknowledgment latency.
pub const LIGHT_RECORD_BYTES: u64 = 100;

#[derive(Serialize, Deserialize)]
pub struct Capacity {
    /// Identifies the measured host: see [`Host::title`].
    pub host: String,
    /// The activity of other programs during the probe. Missing if the host was quiet.
    pub disturbance: Option<String>,
    pub disk: Disk,
    pub processor: Processor,
    pub loopback: Network,
    /// The network path to a second host.
    pub peer: Option<Network>,
    /// Measurements of a real broker. Missing if the bench was not available.
    pub broker: Option<Broker>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Latency {
    pub p50_ns: u64,
    pub p99_ns: u64,
}

#[derive(Serialize, Deserialize)]
pub struct Disk {
    /// The data directory that was measured.
    pub directory: String,
    pub write_bytes_per_second: u64,
    pub read_bytes_per_second: u64,
    /// Rate of random 4 KiB writes, with 32 in flight.
    pub random_writes_per_second: u64,
    pub random_reads_per_second: u64,
    /// Latency of `fdatasync` alone, after a write of 4 KiB.
    pub flush: Latency,
    pub commits: Vec<Commit>,
    pub idle_commits: Vec<IdleCommit>,
}

/// Back-to-back durable sequential writes, `depth` at a time.
#[derive(Serialize, Deserialize)]
pub struct Commit {
    pub method: FlushMethod,
    pub state: FileState,
    pub bytes: u64,
    pub depth: u64,
    pub bytes_per_second: u64,
    #[serde(flatten)]
    pub latency: Latency,
}

/// A 4 KiB overwrite with `fdatasync`, after the core and the disk have been idle for a millisecond.
#[derive(Serialize, Deserialize)]
pub struct IdleCommit {
    pub core: usize,
    #[serde(flatten)]
    pub latency: Latency,
}

/// How a write is made durable, as in the broker's `log.flush` setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FlushMethod {
    Fdatasync,
    Dsync,
}

/// State of the blocks that a write goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FileState {
    /// The blocks were written before, as in a reused segment or a redo journal.
    Written,
    /// The blocks were allocated by `fallocate`, as in a new segment.
    Reserved,
    /// The blocks are beyond the end of the file.
    Growing,
}

#[derive(Serialize, Deserialize)]
pub struct Processor {
    /// Copy bandwidth between 64 MiB buffers.
    pub copy_bytes_per_second: u64,
    pub clock_read_ns: u64,
    pub system_call_ns: u64,
    pub cores: Vec<CoreSpeed>,
    pub hops: Vec<Hop>,
}

#[derive(Serialize, Deserialize)]
pub struct CoreSpeed {
    pub core: usize,
    /// Throughput of CRC32C over 64 KiB, while the core is busy.
    pub checksum_bytes_per_second: u64,
    /// Checksum throughput right after a sleep, when the core may be running at a lower frequency.
    pub idle_checksum_bytes_per_second: u64,
    /// A thread's wake-up delay after sleeping for a millisecond.
    pub wake_up: Latency,
}

/// Median one-way message latency between two cores, measured as half a round trip.
#[derive(Serialize, Deserialize)]
pub struct Hop {
    pub cores: [usize; 2],
    /// Latency when the receiver polls a cache line.
    pub spinning_ns: u64,
    /// Latency when the kernel has to wake the receiver.
    pub sleeping_ns: u64,
}

/// Measurements of one TCP connection.
#[derive(Serialize, Deserialize)]
pub struct Network {
    pub bytes_per_second: u64,
    pub round_trip: Latency,
}

/// Software costs, measured with one shard on one core and with the bench on another core.
#[derive(Serialize, Deserialize)]
pub struct Broker {
    pub acks: Vec<Ack>,
    pub records: Vec<RecordCost>,
}

/// Response time for durable records that arrive at random times. Each record has [`LIGHT_RECORD_BYTES`].
#[derive(Serialize, Deserialize)]
pub struct Ack {
    pub records_per_second: u64,
    pub p50_ns: u64,
}

/// CPU time to produce and consume one record, at the highest rate.
#[derive(Serialize, Deserialize)]
pub struct RecordCost {
    pub bytes: u64,
    pub records_per_second: u64,
    pub broker_ns: u64,
    pub client_ns: u64,
}

/// The option that selects a capacity file.
#[derive(clap::Args)]
pub struct CapacityFile {
    /// Measurements from `probe` [default: capacity.toml, if it matches this host and disk]
    #[arg(long, value_name = "FILE")]
    capacity: Option<PathBuf>,
}

impl CapacityFile {
    /// Reads the capacity file. A file that describes a different host or disk is ignored, unless the file was named
    /// explicitly, in which case this fails.
    pub fn read(&self, host: &Host) -> Result<Option<Capacity>> {
        match &self.capacity {
            Some(path) => Capacity::read(path, host).map(Some),
            None if !Path::new(FILE).exists() => Ok(None),
            None => {
                let capacity = Capacity::read(Path::new(FILE), host);
                Ok(capacity.inspect_err(|error| text::warn(&error.to_string())).ok())
            }
        }
    }
}

impl Capacity {
    fn read(path: &Path, host: &Host) -> Result<Self> {
        let capacity: Self = files::read_toml(path)?;
        let directory = &capacity.disk.directory;
        let reason = if capacity.host != host.title() {
            format!(
                "it is from another host or I/O backend ({}). Run `corelog-tune probe`.",
                capacity.host
            )
        } else if host.volumes.first().is_some_and(|volume| volume.path != *directory) {
            format!(
                "it was measured in {directory}. Give that as the first --data, or probe again."
            )
        } else {
            return Ok(capacity);
        };
        Err(Error::content(path, reason))
    }
}

impl Disk {
    pub fn commit(
        &self,
        method: FlushMethod,
        state: FileState,
        bytes: u64,
        depth: u64,
    ) -> Option<&Commit> {
        let wanted = (method, state, bytes, depth);
        self.commits.iter().find(|it| (it.method, it.state, it.bytes, it.depth) == wanted)
    }

    /// Latency of single overwrites of one block.
    pub fn small_commit(&self, method: FlushMethod) -> Option<Latency> {
        Some(self.commit(method, FileState::Written, BLOCK_BYTES, 1)?.latency)
    }

    /// Bytes per second that are durably written to new segments, using the largest write groups.
    pub fn durable_bandwidth(&self, depth: u64) -> Option<u64> {
        Some(
            self.commit(FlushMethod::Fdatasync, FileState::Reserved, COMMIT_BYTES_MAX, depth)?
                .bytes_per_second,
        )
    }
}

impl Processor {
    pub fn hop(&self, a: usize, b: usize) -> Option<&Hop> {
        self.hops.iter().find(|hop| hop.cores == [a, b] || hop.cores == [b, a])
    }
}

impl Latency {
    /// Returns the median and the 99th percentile of the samples, or zeros if there are none.
    pub fn of(mut nanos: Vec<u64>) -> Self {
        nanos.sort_unstable();
        let at = |percent| nanos.get(nanos.len() * percent / 100).copied().unwrap_or(0);
        Self { p50_ns: at(50), p99_ns: at(99) }
    }
}

impl std::fmt::Display for Latency {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} (p99 {})", text::time(self.p50_ns), text::time(self.p99_ns))
    }
}
