//! `plan`: turns a host, its capacity and the operator's workload into a layout. The same inputs produce the same text.

mod bucket;
mod document;
mod memory;
mod model;
mod neighbour;
mod placement;
mod pools;
mod settings;
mod sizing;

use std::path::{Path, PathBuf};

use clap::value_parser;
use corelog_protocol::shell;
use corelog_tuning::SHARD_BYTES_MIN;
use document::Document;
use neighbour::Victims;
use placement::{Demand, Placement};

use crate::apply::require_no_fence;
use crate::capacity::{Capacity, CapacityFile};
use crate::cluster::{LoadSource, Observed};
use crate::error::{Error, Result};
use crate::host::{Device, Host, Source, parse_cores};
use crate::inspect::{self, Grade};
use crate::layout::{self, Layout, Pool};
use crate::{files, map, text};

/// The broker's default for `memory.io_bytes`.
pub const IO_BYTES: u64 = 10 << 20;
const RATE_DEFAULT: u64 = 1000;

#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    wishes: Wishes,
    #[command(flatten)]
    workload: Workload,
    #[command(flatten)]
    cluster: LoadSource,
    /// Topic of the running cluster that should get a pool; may be repeated [default: the quiet topics of a busy shard]
    #[arg(long, value_name = "NAME", requires = "observed")]
    topic: Vec<String>,
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    capacity: CapacityFile,
    /// Output file for the layout. An existing file is kept as FILE.old
    #[arg(long, value_name = "FILE", default_value = layout::FILE)]
    out: PathBuf,
}

/// The operator's choices about cores.
#[derive(clap::Args, Clone, Default)]
struct Wishes {
    /// The metric to optimize
    #[arg(long, value_enum, default_value_t)]
    goal: Goal,
    /// Number of shards outside the pools [default: the fewest that can handle the load]
    #[arg(long, value_parser = value_parser!(u16).range(1..=1024))]
    shards: Option<u16>,
    /// Reserve a number of cores for a pool's topics, as in fast=1; may be repeated
    #[arg(long = "pool", value_name = "NAME=CORES", value_parser = pools::parse)]
    pools: Vec<Pool>,
    /// Network card or bond of the broker [default: the fastest, if all are on one NUMA node]
    #[arg(long, value_name = "NAME")]
    nic: Option<String>,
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

#[derive(clap::Args, Clone)]
struct Workload {
    /// Records per second that this broker stores, as leader or follower [default: 1000; for throughput, enough shards
    /// to saturate the network]
    #[arg(long, conflicts_with = "observed", value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    rate: Option<u64>,
    /// Mean number of records in a batch
    #[arg(long, value_name = "COUNT", default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    batch_records: u64,
    /// Replication factor of the cluster; 1 for a single broker
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..=7))]
    replicas: u64,
    /// Mean size of a record
    #[arg(long, value_name = "BYTES", default_value_t = 1000, conflicts_with = "observed", value_parser = value_parser!(u64).range(1..=16 << 20))]
    record_bytes: u64,
    /// Warn if the disk may not hold this many days
    #[arg(long, value_name = "DAYS", value_parser = text::number_within(0.0, 36_500.0))]
    retention_days: Option<f64>,
    /// Plan for tiered storage: the disks keep this many days, and the bucket keeps --retention-days
    #[arg(long, value_name = "DAYS", requires = "retention_days", value_parser = text::number_within(0.0, 36_500.0))]
    local_days: Option<f64>,
    /// Number of topics in the cluster
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(1..=20_000))]
    topics: u64,
    /// Mean number of partitions per topic
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = value_parser!(u64).range(1..=200_000))]
    topic_partitions: u64,
    /// Number of consumer groups that this broker coordinates, including those it takes over while another broker is
    /// down
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(..=10_000_000))]
    groups: u64,
    /// Mean number of partitions that a group reads [default: all, up to 200]
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u64).range(1..=200_000))]
    group_partitions: Option<u64>,
    /// Number of producers, consumers and workers that are connected at the same time
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(..=500_000))]
    clients: u64,
}

impl Workload {
    fn rate(&self) -> u64 {
        self.rate.unwrap_or(RATE_DEFAULT)
    }

    /// Takes the record rate and size from a running cluster's recent peak. Assumes that all brokers store an equal share.
    fn follow(&mut self, observed: &Observed) {
        let total = observed.peak();
        let brokers = observed.brokers().len() as u64;
        self.replicas = self.replicas.min(brokers);
        self.rate = Some((total.records_in.saturating_mul(self.replicas) / brokers).max(1));
        self.record_bytes = total.record_bytes().unwrap_or(self.record_bytes);
    }
}

/// The host facts and operator choices that determine the placement.
#[derive(Clone, Copy)]
struct Inputs<'a> {
    host: &'a Host,
    card: Option<&'a Device>,
    capacity: Option<&'a Capacity>,
    observed: Option<&'a Observed>,
    wishes: &'a Wishes,
    workload: &'a Workload,
}

/// Makes all remaining decisions once the cores have been assigned their roles.
struct Planner<'a> {
    inputs: Inputs<'a>,
    placement: Placement,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let host = &arguments.source.read()?;
    require_no_fence(host)?;
    let card = placement::network_card(host, arguments.wishes.nic.as_deref())?;
    let capacity = arguments.capacity.read(host)?;
    let mut wishes = arguments.wishes.clone();
    let mut workload = arguments.workload.clone();

    let observed = arguments.cluster.read()?;
    let mut victims = None;
    if let Some(observed) = &observed {
        workload.follow(observed);
        victims = Victims::find(observed, &arguments.topic)?;
        wishes.keep_pools_of(observed);
    }
    if victims.is_some() && arguments.wishes.pools.is_empty() {
        wishes.propose_pool();
    }
    wishes.check_pools()?;

    let inputs = Inputs {
        host,
        card,
        capacity: capacity.as_ref(),
        observed: observed.as_ref(),
        wishes: &wishes,
        workload: &workload,
    };
    let placement = placement::place(host, &wishes, card, inputs.demand())?;
    let document = Planner { inputs, placement }.document();
    let layout = save(&document, &arguments.out)?;
    text::say(&map::terminal(host, Some(&layout)));
    text::say_wrapped(&format!("\n{}", document.summary.join("\n")));

    let out = shell::quoted(&arguments.out.to_string_lossy());
    let mut prove = format!("corelog-tune prove default {out}");
    if let Some((victims, pool)) = victims.as_ref().zip(wishes.pools.first()) {
        let path = arguments.out.with_extension("load.toml");
        files::write(&path, &victims.scenario(&inputs, &pool.name))?;
        prove += &format!(" --scenario {}", shell::quoted(&path.to_string_lossy()));
        text::say_wrapped(&format!("\n{}", victims.advice(&pool.name)));
    } else if observed.is_some() {
        text::say_wrapped(
            "\nNo pool is proposed: no shard is half busy and has just a few quiet topics. If a \
             producer suffers anyway, name its topic with --topic.",
        );
    }
    if let Some(remark) = observed.as_ref().and_then(|observed| observed.uneven_load.as_ref()) {
        text::say_wrapped(&format!("\nThe load is uneven: {remark}."));
    }
    text::say(&format!(
        "\nWrote {out}, with a reason for every line. Next:\n  {prove}\n  \
         corelog-tune apply {out}\n  corelogd --layout {out} --data DIRECTORY"
    ));
    for (index, pool) in wishes.pools.iter().enumerate() {
        text::say(&match victims.as_ref().filter(|_| index == 0) {
            Some(victims) => {
                format!("  corelog topic move {} --pool {}", victims.names().join(" "), pool.name)
            }
            None => format!("  corelog topic create TOPIC --pool {}", pool.name),
        });
    }
    Ok(())
}

/// Writes the layout, and keeps a backup of the previous one if it differs.
fn save(document: &Document, out: &Path) -> Result<Layout> {
    let layout: Layout =
        toml::from_str(&document.text).map_err(|error| Error::content(out, error))?;
    if out.is_file()
        && let Ok(earlier) = files::read(out)
        && earlier != document.text
    {
        files::write(&out.with_added_extension("old"), &earlier)?;
    }
    files::write(out, &document.text)?;
    Ok(layout)
}

/// Returns the best core for a single shard, and a core for its client. They are the same core on a single-core host.
pub fn shard_and_client(host: &Host) -> Result<[usize; 2]> {
    // The probe's broker uses only loopback, so any card will do.
    let card = placement::network_card(host, None).unwrap_or_default();
    let demand = Demand { shards: 2, reason: String::new() };
    let Placement { shards, housekeeping, .. } =
        placement::place(host, &Wishes::default(), card, demand)?;
    let first = shards.cores[0];
    let usable = crate::host::ids(&host.usable_cores());
    let other =
        [shards.cores, housekeeping.cores, usable].concat().into_iter().find(|id| *id != first);
    Ok([first, other.unwrap_or(first)])
}

impl Planner<'_> {
    fn document(&self) -> Document {
        let Placement { shards, housekeeping, .. } = &self.placement;
        let Inputs { host, card, wishes, observed, .. } = self.inputs;
        let mut document = Document::default();
        let goal = format!("{:?}", wishes.goal).to_lowercase();
        document.comment(&format!("Layout for {goal} on {}.", host.title()));
        document.comment("`corelogd --layout` reads the settings above [host], and `corelog-tune apply` reads [host].");
        for fact in inspect::facts(host, None).iter().filter(|it| it.grade == Grade::Blocker) {
            document.warn(&format!(
                "The broker cannot run here yet. See `inspect` about {}.",
                fact.headline()
            ));
        }
        if let Some(card) = card.filter(|_| host.cards.len() > 1) {
            document
                .note(&format!("The plan follows the card {}. --nic chooses another.", card.name));
        }
        let planned = self.placement.ordinary_cores().len();
        if let Some(running) =
            observed.map(Observed::ordinary_shards_max).filter(|count| *count > planned)
        {
            document.warn(&format!(
                "This layout shrinks the running broker from {running} shards to {planned}, not counting pools. The \
                 brokers remember only the last hour, so use --shards {running} if the load is higher at other times."
            ));
        }

        document.text.push('\n');
        document.cores("cores", &shards.cores, &shards.reason);
        self.write_pools(&mut document);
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
