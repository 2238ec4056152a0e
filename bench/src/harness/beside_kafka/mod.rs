//! Runs one scenario against Corelog's native port, Corelog's Kafka port, Kafka, Redis and NATS, and writes one
//! report.
//!
//! The sides are measured alternately, so that slow drift in the machine affects all of them. A short burst of noise
//! affects only one side, so noisy results cannot be compared.

pub mod chart;
mod series;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use corelog_protocol::Durability;
use corelog_rig::drivers::About;
use corelog_rig::latency::{Quantiles, median, show};
use corelog_rig::report::{Table, thousands};
use corelog_rig::run::Measured;
use corelog_rig::scenario::Scenario;
use corelog_rig::unix_seconds;
use serde::{Deserialize, Serialize};

use super::gate::Status;
use super::host::Host;
use super::outcome::is_noisy;
use super::target::{Kind, Session, Target};
use super::text::{CLOSED, DISK_READ, PERHAPS_CACHED};
use super::{baselines, compare, folder, page, results_folder, scenario};

const RESULT_FILE: &str = "beside-kafka.json";
const NATIVE_PORT: &str = "Corelog, native port";
const KAFKA_PORT: &str = "Corelog, Kafka port";
const FLUSHING: &str = "Kafka, flushing";
const REDIS: &str = "Redis Streams";
const NATS: &str = "NATS JetStream";
/// Name of the bare loop, which only receives, writes, fsyncs and responds.
const BASELINE: &str = "Baseline (bare server)";
/// Name of the side on which Kafka's own settings decide when to fsync.
const AS_CONFIGURED: &str = "Kafka, as configured";
/// Note for a result that has neither medians nor ranges.
const ONE_ROUND: &str = "One round only, so it is unknown how much the figures vary.";

/// Time for a broker to remove the files of deleted topics.
const DELETION_TIME: Duration = Duration::from_millis(500);
/// Additional deletion time per partition, because Kafka has a folder for each partition.
const DELETION_TIME_PER_PARTITION: Duration = Duration::from_millis(2);

/// Returns the label that tables and charts show for a side. The label can differ from the side's name. The name
/// identifies the side in stored results, so it must never change.
fn label(side: &str) -> &str {
    match side {
        FLUSHING => "Kafka (fsync)",
        AS_CONFIGURED => "Kafka (default, no fsync)",
        _ => side,
    }
}

#[derive(Args, Debug)]
pub struct Arguments {
    /// TOML file, or name of a shipped scenario
    scenario: String,
    /// Addresses of the Kafka cluster to compare with (default: only Corelog's two ports)
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    kafka: Vec<String>,
    /// Process ids of that Kafka cluster, if it runs on this machine. Used to measure CPU time and disk reads, and to limit disks
    #[arg(long, value_name = "PID", value_delimiter = ',', requires = "kafka")]
    kafka_pid: Vec<u32>,
    /// Description of that Kafka cluster for the report, such as "Kafka 4.4.0 on three hosts"
    #[arg(long, value_name = "TEXT", requires = "kafka")]
    kafka_label: Option<String>,
    /// Address of a Redis server to compare with
    #[arg(long, value_name = "HOST:PORT")]
    redis: Option<String>,
    /// Process id of that Redis server, if it runs on this machine
    #[arg(long, value_name = "PID", requires = "redis")]
    redis_pid: Option<u32>,
    /// Address of a NATS server with JetStream to compare with. For a cluster, one server is enough
    #[arg(long, value_name = "HOST:PORT")]
    nats: Option<String>,
    /// Process ids of the NATS servers, if they run on this machine
    #[arg(long, value_name = "PID", value_delimiter = ',', requires = "nats")]
    nats_pid: Vec<u32>,
    /// Description of the NATS servers for the report, such as "with sync_interval: always"
    #[arg(long, value_name = "TEXT", requires = "nats")]
    nats_label: Option<String>,
    /// Also measure this machine's baseline in each round: a bare loop under the same load
    #[arg(long)]
    baseline: bool,
    /// Native addresses of a running Corelog cluster (default: start brokers as the scenario specifies)
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', requires = "corelog_kafka")]
    corelog: Vec<String>,
    /// Kafka addresses of that Corelog cluster
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', requires = "corelog")]
    corelog_kafka: Vec<String>,
    /// Start this corelogd instead of the broker that is linked into the bench
    #[arg(long, value_name = "PATH", conflicts_with = "corelog")]
    binary: Option<PathBuf>,
    /// Number of measurements per side, after one warm-up measurement
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Multiply the scenario's duration by this factor
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// Data folder, on the disk to test (default: under target/)
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Folder for the result (default: bench-results/beside-kafka)
    #[arg(long)]
    out: Option<PathBuf>,
}

/// One broker, accessed through one protocol.
struct Side {
    session: Session,
    scenario: Scenario,
    result: SideResult,
}

#[derive(Serialize, Deserialize)]
struct SideResult {
    name: String,
    about: About,
    brokers: String,
    /// Whether every record was verified and, unless the scenario limits disks, acknowledged. This covers every round
    /// including the warm-up.
    is_verified: bool,
    rounds: Vec<Round>,
}

/// The results of one measurement.
#[derive(Serialize, Deserialize)]
struct Round {
    #[serde(rename = "is_disturbed")]
    is_noisy: bool,
    steal_percent: f64,
    acknowledged: u64,
    /// Records that were rejected or never acknowledged.
    #[serde(default)]
    failed: u64,
    per_second: f64,
    /// Response times, or service times in a closed loop.
    p50_ns: u64,
    p99_ns: u64,
    /// Median end-to-end latency, or `None` in a closed loop.
    end_to_end_p50_ns: Option<u64>,
    end_to_end_p99_ns: Option<u64>,
    /// The brokers' CPU time per million records, or `None` if their processes are unknown.
    cpu_seconds_per_million: Option<f64>,
    /// Rate at which the backlog was read, in records per second. `None` if the scenario has no backlog.
    backlog_per_second: Option<f64>,
    /// See [`Measured::disk_read_per_byte`].
    disk_read_per_byte: Option<f64>,
    /// Pairs of quantile and latency in ns.
    curve: Vec<(f64, u64)>,
}

#[derive(Serialize, Deserialize)]
struct Report {
    scenario: Scenario,
    began_unix_seconds: u64,
    host: Host,
    /// A sentence that says how many of the measurements were noisy.
    quiet: String,
    sides: Vec<SideResult>,
    /// The bare loop's latencies in each round, if it was measured.
    #[serde(default, rename = "floor")]
    baseline: Vec<Quantiles>,
}

/// Counts the noisy measurements.
struct Disturbances {
    noisy: usize,
    all: usize,
}

impl Disturbances {
    fn of<'a>(sides: impl IntoIterator<Item = &'a SideResult>) -> Self {
        let rounds: Vec<_> = sides.into_iter().flat_map(|side| &side.rounds).collect();
        let noisy = rounds.iter().filter(|round| round.is_noisy).count();
        Self { noisy, all: rounds.len() }
    }

    fn prevent_comparison(&self) -> bool {
        compare::are_too_many(self.noisy, self.all)
    }
}

/// Returns whether all records were verified on all sides.
pub fn run(arguments: &Arguments) -> Result<bool> {
    Kind::Kafka.check()?;
    let scenario = scenario::read(&arguments.scenario)?.scaled(arguments.scale);
    scenario
        .check()
        .with_context(|| format!("{} with --scale {}", arguments.scenario, arguments.scale))?;
    ensure!(
        scenario.faults.iter().all(|fault| fault.what.is_disk_fault()),
        "`beside-kafka` supports only disk faults: use `run`, which with `--driver kafka` measures Corelog's Kafka port"
    );
    let began_unix_seconds = unix_seconds();
    let mut sides = start_sides(arguments, &scenario)?;
    let mut baseline = Vec::new();
    // Round 0 is a warm-up, which a JVM needs. Each round starts with a different side.
    for round in 0..=arguments.rounds as usize {
        for turn in 0..sides.len() {
            let at = (round + turn) % sides.len();
            let Side { session, scenario, result } = &mut sides[at];
            match round {
                0 => eprintln!("warm-up: {}", result.name),
                _ => eprintln!("round {round} of {}: {}", arguments.rounds, result.name),
            }
            let measured = session.measure_and_delete(scenario);
            let measured = measured.with_context(|| result.name.clone())?;
            // Wait for the cleanup. Otherwise the next side would be slowed down while this side's files are deleted or
            // their dirty pages are written back.
            let partitions = scenario.topics.count * scenario.topics.partitions;
            std::thread::sleep(DELETION_TIME.max(DELETION_TIME_PER_PARTITION * partitions));
            rustix::fs::sync();

            // A broker with a limited disk may fall so far behind that requests time out, and the table counts them.
            // Lost records still fail the side.
            let may_have_errors = scenario.limits_disks();
            result.is_verified &=
                measured.is_clean() && (may_have_errors || measured.is_all_acknowledged());
            if round > 0 {
                result.rounds.push(Round::of(scenario, &measured));
            }
        }
        if arguments.baseline && round > 0 {
            let seconds = scenario.seconds - scenario.warm_up_seconds;
            let bare = baselines::bare_loop(&scenario, &sides[0].session, seconds);
            baseline.push(bare.context(BASELINE)?.latency);
        }
    }
    let host = Host::look(sides[0].session.folder());
    let sides: Vec<_> = sides.into_iter().map(|side| side.result).collect();
    let Disturbances { noisy, all } = Disturbances::of(&sides);
    let quiet = compare::quiet(noisy, all);
    let report = Report { scenario, began_unix_seconds, host, quiet, sides, baseline };
    let out = arguments.out.clone().unwrap_or_else(|| results_folder("beside-kafka"));
    folder::write_report(&out, RESULT_FILE, &report, &report.page())?;
    println!("{}\n\n{}\n{}", report.quiet, report.scenario.title, report.table());
    report.notes().iter().for_each(|note| println!("{note}"));
    println!("{}\n{}", report.verification(), out.join("report.html").display());
    Ok(report.is_verified())
}

/// Starts all sides. Corelog comes first, because starting it divides up the cores, and all sides must use the same
/// cores for their load.
fn start_sides(arguments: &Arguments, scenario: &Scenario) -> Result<Vec<Side>> {
    let Arguments { dir, binary, .. } = arguments;
    let target = |driver, addresses: &[String], pids: &[u32]| Target {
        dir: dir.clone(),
        binary: binary.clone(),
        driver,
        broker: addresses.to_vec(),
        pid: pids.to_vec(),
        ..Target::default()
    };
    let native = target(Kind::Corelog, &arguments.corelog, &[]);
    let kafka_port = target(Kind::Kafka, &arguments.corelog_kafka, &[]);
    let mut sides = vec![
        Side::start(NATIVE_PORT, &native, scenario, None)?,
        Side::start(KAFKA_PORT, &kafka_port, scenario, None)?,
    ];

    let redis = target(Kind::Redis, arguments.redis.as_slice(), arguments.redis_pid.as_slice());
    if redis.is_running() {
        sides.push(Side::start(REDIS, &redis, scenario, None)?);
    }
    let nats = target(Kind::Nats, arguments.nats.as_slice(), &arguments.nats_pid);
    if nats.is_running() {
        sides.push(Side::start(NATS, &nats, scenario, arguments.nats_label.as_deref())?);
    }

    // Kafka usually runs without fsync, so a durable scenario gets two Kafka sides: one with the same guarantee, and
    // one with the usual settings.
    let kafka = target(Kind::Kafka, &arguments.kafka, &arguments.kafka_pid);
    let (level, description) = (scenario.records.level, arguments.kafka_label.as_deref());
    if kafka.is_running() && level.is_durable() {
        sides.push(Side::start(FLUSHING, &kafka, scenario, description)?);
    }
    if kafka.is_running() {
        let mut in_memory = scenario.clone();
        in_memory.records.level =
            if level.is_quorum() { Durability::QuorumMemory } else { Durability::LeaderMemory };
        sides.push(Side::start(AS_CONFIGURED, &kafka, &in_memory, description)?);
    }
    Ok(sides)
}

impl Side {
    /// `description` replaces the bench's own description of the brokers in the report.
    fn start(
        name: &'static str,
        target: &Target,
        scenario: &Scenario,
        description: Option<&str>,
    ) -> Result<Self> {
        let session = Session::start(target, scenario).context(name)?;
        let about = session.driver(scenario).context(name)?.about();
        let brokers = description.unwrap_or(&session.label.text).to_owned();
        let result =
            SideResult { name: name.into(), about, brokers, is_verified: true, rounds: Vec::new() };
        Ok(Self { session, scenario: scenario.clone(), result })
    }
}

impl Round {
    fn of(scenario: &Scenario, measured: &Measured) -> Self {
        let (totals, is_open) = (&measured.samples.totals, scenario.schedule.is_open());
        let times = if is_open { &totals.response } else { &totals.service };
        let millions = measured.checked.total().sent.max(1) as f64 / 1e6;
        Self {
            is_noisy: is_noisy(scenario, &measured.conditions),
            steal_percent: measured.conditions.steal_percent,
            acknowledged: totals.acknowledged,
            failed: totals.failed,
            per_second: measured.per_second(scenario),
            p50_ns: times.at(0.5),
            p99_ns: times.at(0.99),
            end_to_end_p50_ns: is_open.then(|| totals.end_to_end.at(0.5)),
            end_to_end_p99_ns: is_open.then(|| totals.end_to_end.at(0.99)),
            cpu_seconds_per_million: measured.broker_cpu_seconds.map(|seconds| seconds / millions),
            backlog_per_second: measured.backlog.map(|reader| reader.records_per_second()),
            disk_read_per_byte: measured.disk_read_per_byte,
            curve: baselines::curve(times),
        }
    }
}

impl SideResult {
    /// A metric's values in ascending order. Rounds that lack the metric are skipped.
    fn sorted(&self, figure: impl Fn(&Round) -> Option<f64>) -> Vec<f64> {
        let mut values: Vec<f64> = self.rounds.iter().filter_map(figure).collect();
        values.sort_by(f64::total_cmp);
        values
    }

    /// The median of a metric over the rounds, and its range. Each is empty if there are too few values.
    fn cells(
        &self,
        figure: fn(&Round) -> Option<f64>,
        show: fn(f64) -> String,
    ) -> (String, String) {
        let values = self.sorted(figure);
        match values[..] {
            [] => (String::new(), String::new()),
            [only] => (show(only), String::new()),
            [lowest, .., highest] => {
                (show(median(values)), format!("{} to {}", show(lowest), show(highest)))
            }
        }
    }
}

impl Report {
    fn is_verified(&self) -> bool {
        self.sides.iter().all(|side| side.is_verified)
    }

    fn disturbances(&self) -> Disturbances {
        Disturbances::of(&self.sides)
    }

    fn time_name(&self) -> &'static str {
        if self.scenario.schedule.is_open() { "response time" } else { "service time" }
    }

    /// Builds a table with rows for each metric and a column for each side.
    fn table(&self) -> Table {
        let names: Vec<_> = self.sides.iter().map(|side| label(&side.name)).collect();
        let mut table = Table::new(&format!("| {}", names.join(" | ")));
        let mut add = |name: &str, figure: fn(&Round) -> Option<f64>, show: fn(f64) -> String| {
            let (medians, ranges): (Vec<_>, Vec<_>) =
                self.sides.iter().map(|side| side.cells(figure, show)).unzip();
            for (name, cells) in [(name, medians), ("  range", ranges)] {
                if cells.iter().any(|cell| !cell.is_empty()) {
                    table.row(std::iter::once(name.to_owned()).chain(cells));
                }
            }
        };
        let nanos: fn(f64) -> String = |value| show(value as u64);
        add("acknowledged per second", |round| Some(round.per_second), thousands);
        if self.scenario.limits_disks() {
            add("records with an error", |round| Some(round.failed as f64), thousands);
        }
        add(&format!("{} p50", self.time_name()), |round| Some(round.p50_ns as f64), nanos);
        add(&format!("{} p99", self.time_name()), |round| Some(round.p99_ns as f64), nanos);
        add("producer to reader p50", |round| Some(round.end_to_end_p50_ns? as f64), nanos);
        add("producer to reader p99", |round| Some(round.end_to_end_p99_ns? as f64), nanos);
        add(
            "broker's CPU time per million",
            |round| round.cpu_seconds_per_million,
            |seconds| format!("{seconds:.1} s"),
        );
        add("backlog, records per second", |round| round.backlog_per_second, thousands);
        add(DISK_READ, |round| round.disk_read_per_byte, |ratio| format!("{ratio:.2}"));
        table
    }

    /// Explains how to read the table, and what an acknowledgment means on each side.
    fn notes(&self) -> Vec<String> {
        let rounds = self.sides.first().map_or(0, |side| side.rounds.len());
        let mut notes = vec![match rounds {
            1 => ONE_ROUND.to_owned(),
            _ => format!(
                "Medians of {rounds} alternating rounds, with the lowest and the highest value."
            ),
        }];
        for SideResult { name, about, brokers, .. } in &self.sides {
            notes.push(format!(
                "{}: {} {}, {brokers}. An acknowledgment means {}.",
                label(name),
                about.name,
                about.version,
                about.ack
            ));
        }
        if !self.baseline.is_empty() {
            let medians: Vec<_> = self.baseline.iter().map(|round| show(round.p50)).collect();
            notes.push(format!("{BASELINE}. Its p50 in each round: {}.", medians.join(", ")));
        }
        notes.extend(self.cache_warnings());
        if !self.scenario.schedule.is_open() {
            notes.push(CLOSED.to_owned());
        }
        notes
    }

    /// Returns a warning for each side that may have served its backlog from a cache instead of from disk.
    fn cache_warnings(&self) -> Vec<String> {
        let is_unknown = |round: &Round| {
            round.backlog_per_second.is_some() && round.disk_read_per_byte.is_none()
        };
        let sides = self.sides.iter().filter(|side| side.rounds.iter().any(is_unknown));
        sides.map(|side| format!("{}: {PERHAPS_CACHED}", side.name)).collect()
    }

    fn verification(&self) -> String {
        let failed: Vec<_> = self
            .sides
            .iter()
            .filter(|side| !side.is_verified)
            .map(|side| side.name.as_str())
            .collect();
        match failed.is_empty() {
            true => "Every record was verified on every side.".into(),
            false => format!(
                "FAILED: records were refused, lost, duplicated, reordered or changed by: {}. \
                 `run` gives the details.",
                failed.join("; ")
            ),
        }
    }

    fn page(&self) -> String {
        let title = format!("{}, compared with Kafka", self.scenario.title);
        let mut body = page::verdict(Status::passed_if(self.is_verified()), &self.verification());
        body += &format!(
            "<h1>{}</h1>\n<p>{}</p>\n",
            page::escape(&title),
            page::escape(&self.scenario.about)
        );
        body += &page::banner(&self.quiet, self.disturbances().prevent_comparison());
        body += &page::table(&self.table());
        body = page::paragraphs(body, &self.notes());
        let last_rounds =
            self.sides.iter().filter_map(|side| Some((label(&side.name), side.rounds.last()?)));
        let count = last_rounds.clone().map(|(_, round)| round.acknowledged).max().unwrap_or(0);
        let curves = last_rounds.map(|(name, round)| (name, &round.curve[..]));
        let chart = page::percentiles_of_sides(self.time_name(), count, curves);
        body += &format!(
            "<h2>Curves</h2>\n<div class=\"charts\" style=\"max-width: 560px\">{}</div>\n",
            chart.render()
        );
        let load =
            format!("The load ran on {}, commit {}.", self.host.describe(), self.host.commit);
        body = page::paragraphs(body, &[load]);
        let scenario = toml::to_string(&self.scenario).unwrap_or_default();
        body += &format!("<h2>Scenario</h2><pre>{}</pre>\n", page::escape(&scenario));
        page::document(&title, &body)
    }
}
