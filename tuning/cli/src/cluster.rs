//! The load of a running cluster. `corelog top` logs in and queries the brokers, and this module reads its JSON.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use corelog_protocol::{command, text_file};
use serde::Deserialize;

use crate::error::{Error, Result};
use crate::host::distinct;
use crate::{files, text};

/// The interval over which the load is read. Brokers report topic rates for their last complete 5 s window, and this
/// interval is long enough to contain such a window.
const INTERVAL: &str = "10s";

/// The options that select a cluster's load.
#[derive(clap::Args)]
#[group(id = "observed", multiple = false)]
pub struct LoadSource {
    /// Read the load of this running cluster for 10 s, and its peak in the last hour. A secured cluster also needs CORELOG_PROFILE
    #[arg(long, value_name = "HOST:PORT")]
    broker: Option<String>,
    /// Read the load from the output of `corelog top --json`, for example from the busiest hour
    #[arg(long, value_name = "FILE")]
    load: Option<PathBuf>,
}

#[derive(Deserialize)]
pub struct Observed {
    /// The shards of all brokers. Never empty.
    pub shards: Vec<Shard>,
    /// The brokers' remark on hot partitions that share a core, with the move that separates them.
    pub uneven_load: Option<String>,
}

#[derive(Deserialize)]
pub struct Shard {
    pub broker: u32,
    pub shard: usize,
    pub busy_percent: u8,
    pub pool: Option<String>,
    pub per_second: Rates,
    /// Older brokers report no peak.
    #[serde(default)]
    peak: Peak,
    /// The active topics, busiest first.
    #[serde(default)]
    pub topics: Vec<Topic>,
}

/// A shard's highest load in the last hour.
#[derive(Default, Deserialize)]
struct Peak {
    busy_percent: u8,
    records_in: u64,
    bytes_in: u64,
}

/// A topic's load on one shard.
#[derive(Deserialize)]
pub struct Topic {
    #[serde(rename = "topic")]
    pub name: String,
    #[serde(flatten)]
    pub rates: Rates,
}

/// Producer and consumer traffic per second.
#[derive(Clone, Copy, Default, Deserialize)]
pub struct Rates {
    pub records_in: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
}

impl LoadSource {
    pub fn read(&self) -> Result<Option<Observed>> {
        let json = match (&self.broker, &self.load) {
            (Some(address), _) => ask(address)?,
            (None, Some(path)) => text_file::read(path).map_err(Error::file("read", path))?,
            (None, None) => return Ok(None),
        };
        let observed: Observed = serde_json::from_str(&json).map_err(|error| {
            Error::Cluster(format!("this is not the output of `corelog top --json` ({error})"))
        })?;
        if observed.shards.is_empty() {
            return Err(Error::Cluster("it lists no shard".into()));
        }
        Ok(Some(observed))
    }
}

fn ask(address: &str) -> Result<String> {
    let program = files::find_program("corelog").ok_or_else(|| {
        Error::Cluster("corelog is neither beside this program nor in PATH. Give --load".into())
    })?;

    text::warn(&format!("Watching {address} for {INTERVAL}."));
    let output = Command::new(&program)
        .args(["top", "--json", "--interval", INTERVAL, "--broker", address])
        .stderr(Stdio::inherit())
        .output()
        .map_err(Error::file("run", &program))?;
    // If only some brokers are missing, the command fails but still prints the others.
    if output.stdout.is_empty() {
        let top = command!("corelog top --broker {}", address);
        return Err(Error::Cluster(format!("{top} has failed")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Observed {
    pub fn brokers(&self) -> Vec<u32> {
        distinct(self.shards.iter().map(|shard| shard.broker))
    }

    pub fn shards_of(&self, broker: u32) -> impl Iterator<Item = &Shard> {
        self.shards.iter().filter(move |shard| shard.broker == broker)
    }

    /// The traffic of the whole cluster, if all shards were at their peak.
    pub fn peak(&self) -> Rates {
        Rates::sum(self.shards.iter().map(|Shard { per_second, peak, .. }| Rates {
            records_in: per_second.records_in.max(peak.records_in),
            bytes_in: per_second.bytes_in.max(peak.bytes_in),
            bytes_out: per_second.bytes_out,
        }))
    }

    /// The highest number of shards that a broker has outside its pools.
    pub fn ordinary_shards_max(&self) -> usize {
        let count_of = |broker| self.shards_of(broker).filter(|shard| shard.pool.is_none()).count();
        self.brokers().into_iter().map(count_of).max().unwrap_or(0)
    }

    /// CPU time per second that the busiest broker uses outside its pools, if all shards were at their peak.
    pub fn busy_cores(&self) -> f64 {
        let cores_of = |broker: u32| {
            let ordinary = self.shards_of(broker).filter(|shard| shard.pool.is_none());
            ordinary
                .map(|shard| f64::from(shard.busy_percent.max(shard.peak.busy_percent)))
                .sum::<f64>()
                / 100.0
        };
        self.brokers().into_iter().map(cores_of).fold(0.0, f64::max)
    }
}

impl Rates {
    pub fn sum(parts: impl Iterator<Item = Self>) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            records_in: sum.records_in.saturating_add(part.records_in),
            bytes_in: sum.bytes_in.saturating_add(part.bytes_in),
            bytes_out: sum.bytes_out.saturating_add(part.bytes_out),
        })
    }

    pub fn without(self, part: Self) -> Self {
        Self {
            records_in: self.records_in.saturating_sub(part.records_in),
            bytes_in: self.bytes_in.saturating_sub(part.bytes_in),
            bytes_out: self.bytes_out.saturating_sub(part.bytes_out),
        }
    }

    /// Total of both directions.
    pub fn bytes(self) -> u64 {
        self.bytes_in.saturating_add(self.bytes_out)
    }

    /// Mean record size, including its share of the batch header. `None` if there are no records.
    pub fn record_bytes(self) -> Option<u64> {
        Some(self.bytes_in.checked_div(self.records_in)?.clamp(1, 16 << 20))
    }
}
