//! `neighbours`: measures one application, the victim, first alone and then alongside each of several noisy neighbours.
//! The broker has default settings, with no quotas and no logins, so it can distinguish the applications only by client
//! id.
//!
//! `victim` measures the activities defined in `native_victim` and `kafka_victim`, and `loads` defines the noisy
//! neighbours. Everything except the native victim speaks the Kafka protocol through the rig, so the same command also
//! runs against Kafka. Latencies are reported but not enforced. The command fails on errors, lost or duplicated
//! records, and excessive memory use.

mod kafka_victim;
mod loads;
mod native_victim;
mod target;
mod victim;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use corelog_rig::conditions::Watch;
use corelog_rig::report::{Bounds, Table, megabytes, thousands};
use corelog_rig::{conditions, latency, os};
use loads::{Load, Loads};
use target::Target;
use victim::{Outcome, Victim};

#[derive(Args, Debug)]
pub struct Arguments {
    /// Broker executable (default: the broker linked into this program)
    #[arg(long)]
    broker: Option<PathBuf>,
    /// Memory budget of each shard, in MiB (default: the broker's own choice)
    #[arg(long)]
    shard_mib: Option<u32>,
    /// Number of broker shards
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    shards: u16,
    /// Reserve the last of two or more shards as a pool with this name, and create the victim's topics in it. The loads' clients stay off its core
    #[arg(long, value_name = "NAME", conflicts_with = "kafka")]
    pool: Option<String>,
    /// Measure this Kafka broker instead. It must be a single broker without topics. The command does not delete the
    /// topics and groups that it creates
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["broker", "shard_mib", "shards"])]
    kafka: Option<SocketAddr>,
    /// Process id of that Kafka broker, used to report its memory
    #[arg(long, requires = "kafka")]
    kafka_pid: Option<u32>,
    /// The loads, separated by commas (default: all)
    #[arg(long, value_delimiter = ',')]
    loads: Vec<Load>,
    /// Length of the measurement for each load
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Number of idle topics
    #[arg(long, default_value_t = 10_000)]
    topics: usize,
    /// Size of the old records that the readers and the frozen consumers fetch, in MB
    #[arg(long, default_value_t = 500)]
    backlog_mb: usize,
}

/// The victim's p99 under a load is marked as slow if it is more than this many times the p99 without a load, and also
/// exceeds [`P99_NANOS_MIN`].
const P99_RATIO_MAX: u64 = 3;
const P99_NANOS_MIN: u64 = 10_000_000;

/// After the victim's last record, the broker keeps throttling bulk producers for this long.
const VICTIM_FORGOTTEN_AFTER: Duration = Duration::from_secs(2);

/// Open file limit for a run with only small loads.
const OPEN_FILES_MIN: u64 = 1_000;

/// Returns whether every bound is met.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    os::separate_malloc_arenas();
    println!("{}", conditions::machine());
    let watch = Watch::start();
    let length = Duration::from_secs(arguments.seconds.into());
    let mut chosen = arguments.loads.clone();
    if chosen.is_empty() {
        chosen.extend(Load::value_variants());
        chosen.retain(|load| *load != Load::BucketReaders || arguments.kafka.is_none());
    }

    // The loads run one after another, so the largest load determines the limit.
    let open_files = chosen.iter().map(|load| load.open_files()).fold(OPEN_FILES_MIN, u64::max);
    os::demand_open_files(open_files)?;

    let mut target = Target::start(arguments, folder)?;
    let loads = Loads::prepare(&mut target, arguments, &chosen)?;
    let mut judge = Judge { target, bounds: Bounds::default() };

    // A slow baseline would hide the impact of the loads, so first let the disk settle and Kafka's JIT warm up.
    Victim::open(&judge.target, "warm-up")?.work(length / 2)?;

    println!("\n== alone");
    let mut victim = Victim::open(&judge.target, "alone")?;
    victim.work(length)?;
    let alone = victim.finish();
    judge.add("alone", &alone, &alone)?;

    for load in chosen {
        println!("\n== beside {load}");
        if load == Load::Bulk {
            std::thread::sleep(VICTIM_FORGOTTEN_AFTER);
            let served = loads.during(load, || {
                std::thread::sleep(length / 2);
                Ok(())
            })?;
            println!("the load without the victim: {served}");
        }

        let mut victim = Victim::open(&judge.target, &load.to_string())?;
        let served = loads.during(load, || victim.work(length))?;
        println!("the load: {served}");
        // A load that the broker never serves would prove nothing.
        let requests = served.requests as f64;
        judge.bounds.at_least(&format!("{load}: served requests"), requests, 1.0, thousands);
        judge.add(&load.to_string(), &victim.finish(), &alone)?;
    }

    println!("\n{}\n", watch.stop());
    Ok(judge.bounds.report())
}

/// Prints each measurement, and collects its bounds.
struct Judge {
    target: Target,
    bounds: Bounds,
}

impl Judge {
    fn add(&mut self, phase: &str, outcomes: &[Outcome], alone: &[Outcome]) -> Result<()> {
        let mut table = Table::new("victim | done | p50 | p99 | max | p99 / alone | duplicates");
        for (outcome, alone) in outcomes.iter().zip(alone) {
            let nanos = outcome.latencies.at(0.99);
            let nanos_alone = alone.latencies.at(0.99).max(1);
            let is_slow =
                outcome.is_timed && nanos > P99_NANOS_MIN.max(P99_RATIO_MAX * nanos_alone);

            let mark = if is_slow { "SLOW " } else { "" };
            let ratio = format!("{mark}{:.1}", nanos as f64 / nanos_alone as f64);
            let [p50, p99, _, max] = outcome.latencies.summary().cells();
            let done = thousands(outcome.done as f64);
            table.row([
                outcome.name.into(),
                done,
                p50,
                p99,
                max,
                ratio,
                outcome.duplicates.to_string(),
            ]);
        }
        print!("{table}");

        let mut error_count = 0;
        for outcome in outcomes {
            if let Some(error) = &outcome.error {
                println!("{} has FAILED: {error:#}", outcome.name);
                error_count += 1;
            }
        }

        let duplicates: u64 = outcomes.iter().map(|outcome| outcome.duplicates).sum();
        let failures = (error_count + duplicates) as f64;
        self.bounds.at_most(&format!("{phase}: errors and duplicates"), failures, 0.0, thousands);
        self.add_broker(phase)
    }

    fn add_broker(&mut self, phase: &str) -> Result<()> {
        self.target.check()?;
        if let Some(bytes) = self.target.take_peak_bytes() {
            println!("the broker's memory: at most {}", megabytes(bytes));
            if let Some(bytes_max) = self.target.bytes_max() {
                self.bounds.at_most(&format!("{phase}: memory"), bytes, bytes_max, megabytes);
            }
        }

        match self.target.longest_step_nanos() {
            Ok(nanos) => {
                println!("the longest step of the last 30 to 60 s: {}", latency::show(nanos));
            }
            Err(error) => println!("the longest step is unknown: {error:#}"),
        }
        Ok(())
    }
}
