//! `plan`: turns a host, its capacity and the operator's load into a layout. The same inputs give the same text.

mod bucket;
mod document;
mod memory;
mod model;
mod placement;
mod settings;
mod sizing;

use std::path::PathBuf;

use clap::value_parser;
use corelog_tuning::SHARD_BYTES_MIN;
use document::Document;
use placement::Placement;

use crate::capacity::{Capacity, CapacityFile};
use crate::error::{Error, Result};
use crate::host::{Host, Source, parse_cores};
use crate::inspect::{self, Grade};
use crate::layout::{self, Layout};
use crate::{files, map, text};

/// The broker's default for `memory.io_bytes`.
pub const IO_BYTES: u64 = 10 << 20;
/// Each ring of a shard registers the I/O memory.
pub const RINGS_PER_SHARD: u64 = 3;

#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    wishes: Wishes,
    #[command(flatten)]
    workload: Workload,
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    capacity: CapacityFile,
    /// File for the layout. An earlier one is kept as FILE.old
    #[arg(long, value_name = "FILE", default_value = layout::FILE)]
    out: PathBuf,
}

/// The operator's choices about cores.
#[derive(clap::Args, Default)]
struct Wishes {
    /// The figure to optimize
    #[arg(long, value_enum, default_value_t)]
    goal: Goal,
    /// Number of shards [default: by goal, quota and memory]
    #[arg(long, value_parser = value_parser!(u16).range(1..=1024))]
    shards: Option<u16>,
    /// Use only these cores, for example 0-7,16-23
    #[arg(long, value_name = "LIST", value_parser = core_list)]
    cores: Option<Box<[usize]>>,
    /// Reserve cores for producers and consumers on this host
    #[arg(long)]
    local_clients: bool,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, Default, PartialEq)]
enum Goal {
    #[default]
    Latency,
    Throughput,
}

#[derive(clap::Args)]
struct Workload {
    /// Records per second that this broker stores, as leader or follower
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    rate: u64,
    /// Copies of each record in the cluster; 1 for a single broker
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..=7))]
    replicas: u64,
    /// Mean size of a record
    #[arg(long, value_name = "BYTES", default_value_t = 1000, value_parser = value_parser!(u64).range(1..=16 << 20))]
    record_bytes: u64,
    /// Warn if the disk may not hold this many days
    #[arg(long, value_name = "DAYS", value_parser = text::number_within(0.0, 36_500.0))]
    retention_days: Option<f64>,
    /// Plan with a bucket: the disks keep this many days, and the bucket keeps --retention-days
    #[arg(long, value_name = "DAYS", requires = "retention_days", value_parser = text::number_within(0.0, 36_500.0))]
    local_days: Option<f64>,
    /// Topics of the cluster
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(1..=20_000))]
    topics: u64,
    /// Mean number of partitions of a topic
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = value_parser!(u64).range(1..=200_000))]
    topic_partitions: u64,
    /// Consumer groups that this broker coordinates, also while another broker is down
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(..=10_000_000))]
    groups: u64,
    /// Mean number of partitions that a group reads [default: all, up to 200]
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u64).range(1..=200_000))]
    group_partitions: Option<u64>,
    /// Producers, consumers and workers that are connected at once
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(..=500_000))]
    clients: u64,
}

/// The inputs of all decisions after the placement.
struct Planner<'a> {
    host: &'a Host,
    capacity: Option<&'a Capacity>,
    wishes: &'a Wishes,
    workload: &'a Workload,
    placement: Placement,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let Arguments { wishes, workload, out, .. } = arguments;
    let host = &arguments.source.read()?;
    let capacity = arguments.capacity.read(host)?;
    let capacity = capacity.as_ref();
    let seconds =
        capacity.and_then(|it| model::record_seconds(it, workload.record_bytes, |it| it.broker_ns));
    // Each shard shall be at most half busy.
    let shards_min = (2.0 * seconds.unwrap_or(0.0) * workload.rate as f64).ceil() as usize;
    let placement = placement::place(host, wishes, shards_min)?;
    let document = Planner { host, capacity, wishes, workload, placement }.document();
    let layout: Layout =
        toml::from_str(&document.text).map_err(|error| Error::content(out, error))?;
    if out.is_file()
        && let Ok(earlier) = files::read(out)
        && earlier != document.text
    {
        files::write(&out.with_added_extension("old"), &earlier)?;
    }
    files::write(out, &document.text)?;
    text::say(&map::terminal(host, Some(&layout)));
    text::say_wrapped(&format!("\n{}", document.summary.join("\n")));
    let out = text::shell_word(&out.to_string_lossy());
    text::say(&format!(
        "\nWrote {out}, with a reason for every line. Next:\n  corelog-tune prove default {out}\n  \
         corelog-tune apply {out}\n  corelogd --layout {out} --data DIRECTORY"
    ));
    Ok(())
}

/// Returns the best core for a single shard, and a core for its client. They are equal on a host with one core.
pub fn shard_and_client(host: &Host) -> Result<[usize; 2]> {
    let Placement { shards, housekeeping, .. } = placement::place(host, &Wishes::default(), 1)?;
    let first = shards.cores[0];
    let usable = crate::host::ids(&host.usable_cores());
    let other =
        [shards.cores, housekeeping.cores, usable].concat().into_iter().find(|id| *id != first);
    Ok([first, other.unwrap_or(first)])
}

impl Planner<'_> {
    fn document(&self) -> Document {
        let Placement { shards, housekeeping, .. } = &self.placement;
        let mut document = Document::default();
        let goal = format!("{:?}", self.wishes.goal).to_lowercase();
        document.comment(&format!("Layout for {goal} on {}.", self.host.title()));
        document.comment("`corelogd --layout` reads the settings above [host], and `corelog-tune apply` reads [host].");
        for fact in inspect::facts(self.host, None).iter().filter(|it| it.grade == Grade::Blocker) {
            document.warn(&format!(
                "The broker cannot run here yet. See `inspect` about {}.",
                fact.headline()
            ));
        }
        document.text.push('\n');
        document.cores("cores", &shards.cores, &shards.reason);
        document.section("runtime");
        document.cores("housekeeping_cores", &housekeeping.cores, &housekeeping.reason);
        let log = self.write_log(&mut document);
        let io_bytes = self.write_memory(&mut document, log);
        self.write_network(&mut document);
        self.write_host(&mut document, io_bytes);
        self.write_sizing(&mut document, log);
        document
    }

    fn shards(&self) -> u64 {
        self.placement.shards.cores.len() as u64
    }
}

fn core_list(text: &str) -> std::result::Result<Box<[usize]>, &'static str> {
    parse_cores(text).filter(|it| !it.is_empty()).map(Vec::into).ok_or("write a list such as 0-3,8")
}
