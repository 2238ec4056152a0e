//! The load test harness, which runs scenarios against a broker and reports the results.
//! `broker/docs/load-testing.md` explains how to use it.
//!
//! Four rules keep the results honest. A [schedule](corelog_rig::schedule) never waits for responses, so a slow broker
//! receives the same load as a fast one. The rig's `results` module measures response time from the intended send time,
//! and tracks service time separately. Its `run` module verifies every record. [`baselines`] measures the machine's
//! baseline in the same run, and [`outcome`] reports up front how noisy the machine was.

mod baselines;
mod beside_kafka;
mod compare;
mod drivers;
mod folder;
mod gate;
mod hlog;
mod host;
mod merge;
mod objective;
mod outcome;
mod page;
mod scenario;
mod sweep;
mod target;
mod text;
mod trial;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use corelog_broker::config::Config;
use corelog_broker::{Broker, StopSignal};
use corelog_protocol::text_file;
use corelog_rig::brokers;
use corelog_rig::interrupt::Interrupted;
use corelog_rig::run::Progress;
use corelog_rig::scenario::{Fault, FaultKind, Scenario};
use corelog_rig::schedule::Plan;
use folder::Stored;
use gate::Gate;
pub use gate::{EXIT_ERROR, Status};
use merge::Together;
use outcome::Outcome;
use scenario::{LoadOptions, shipped};
use target::{Session, Target};

/// Upper limit on the length of the second baseline measurement, which follows a missed objective.
const RECHECK_SECONDS_MAX: f64 = 10.0;

#[derive(Subcommand)]
pub enum Command {
    /// Send a load, verify every record, and write a report
    ///
    /// Describe the load with options, as in `corelog-bench run --rate 10000 --size 1KiB --partitions 12`, or name a
    /// scenario. With both, the options override the scenario's keys.
    ///
    /// Exits with 0 if the run passed, and with 1 if records were lost or rejected or an objective was missed. Exits
    /// with 3 if the machine or the bench may be to blame for the miss, and with 2 if the run could not be carried out.
    ///
    /// Ctrl-C stops the sending, verifies the records so far, and writes the report. Such a run may lack its slowest
    /// records, so `compare` and `merge` reject it. A second Ctrl-C exits at once, and leaves the run's topics in
    /// place.
    ///
    /// An objective on `reader` latency applies only to the consumer, group or queue that verifies the records. With
    /// --consumer-work, the run must last at least ten times as long as the limit. An objective on throughput needs
    /// --in-flight, or a --rate that is at least 2 % above the bound. Noise never excuses a throughput that falls short
    /// of a fixed rate.
    ///
    /// Before an objective fails the run, the baseline is measured again for up to 10 s, and the worse measurement
    /// counts. The baseline is ignored if the brokers run on other machines, or if it falls behind the schedule. For
    /// brokers that are already running on this machine, pass a --dir on their disk, and --brokers 3 if they replicate.
    ///
    /// CORELOG_RUNTIME_IO=threads selects the thread backend, for the brokers and the baseline alike. The report names
    /// the backend.
    Run(Box<RunArguments>),
    /// Run scenarios briefly, without a baseline or a report, and print their results as JSON
    #[command(hide = true)]
    Trial(trial::Arguments),
    /// Find the highest rate that meets an objective
    ///
    /// Each trial has a constant rate and new topics. A trial that misses the objective on a noisy machine is repeated
    /// once, unless a record was lost or rejected. The output ends by saying whether noise, the bench or the baseline
    /// may have limited the rate. The baseline is measured only once. Ctrl-C reports on the finished trials.
    Sweep(Box<sweep::Arguments>),
    /// Check whether B is worse than A, by alternating between two brokers or from stored results
    ///
    /// Exits with 0 if B is the same or better, and with 1 if it is worse or records were lost or rejected. Exits with
    /// 3 if the result is inconclusive, and with 2 if the comparison could not be carried out.
    ///
    /// Each measurement runs the first --seconds of the scenario, without its faults, catch-up consumers and backlog,
    /// so make it long enough to include a spike. Disk faults are rejected. Every measurement creates new topics, and a
    /// cluster holds at most 20,000, so neither `compare` nor `sweep` can run `ten-thousand-topics`. Ctrl-C reports on
    /// the finished measurements.
    ///
    /// A difference is confirmed if the whole `overall` interval lies beyond half the threshold, or the whole `median
    /// pair` interval beyond the threshold. The latter needs at least six pairs of measurements.
    ///
    /// In a stored run, each time interval counts as one measurement, and runs are paired only if they have the same
    /// schedule and length. The report lists their differences in scenario, commit, build and machine. Its figures can
    /// differ by 1 % from those of `run`, because intervals are stored with two significant digits.
    Compare(Box<compare::Arguments>),
    /// Run a scenario against Corelog's native port, its Kafka port and your Kafka, and write one report
    ///
    /// The report gives the median and range of each metric over the rounds. Kafka is measured with `flush.messages=1`,
    /// and with its own defaults. The settings of Redis and NATS decide whether they fsync. Each measurement creates
    /// and deletes its own topics, whose replication factor is the scenario's number of brokers, but at most 3.
    ///
    /// The clients connect without TLS or SASL, and only disk faults are allowed. A request that fails or times out
    /// fails the comparison, unless the scenario limits disks. In that case, the report counts such records, and leaves
    /// them out of the latencies.
    BesideKafka(beside_kafka::Arguments),
    /// Draw stored results of `beside-kafka` as one chart
    Chart(beside_kafka::chart::Arguments),
    /// Merge the runs of several machines into one report
    ///
    /// The histograms are added up, so the percentiles cover all records. A part that is missing, is given twice, or
    /// has another load or start time is an error. Each bench reads its own records, so clock skew only shifts the time
    /// series. A merged result has no baseline.
    Merge(merge::Arguments),
    /// Regenerate the report of a stored result
    Page {
        /// Folder of the result
        result: PathBuf,
        /// Output file for the page (default: report.html in that folder)
        #[arg(long)]
        out: Option<PathBuf>,
    },
    /// List the shipped scenarios
    Scenarios {
        /// Print this scenario as TOML, as a starting point for your own
        name: Option<String>,
    },
    /// Run the broker that is linked into the bench
    #[command(name = brokers::COMMAND, hide = true)]
    Broker {
        #[arg(long)]
        config: PathBuf,
    },
}

#[derive(Args)]
pub struct RunArguments {
    /// TOML file, name of a shipped scenario, or an OpenMessaging workload file
    scenario: Option<String>,
    #[command(flatten)]
    gate: Gate,
    /// Print the scenario as a TOML file instead of running it
    #[arg(long, conflicts_with = "objectives")]
    print_scenario: bool,
    #[command(flatten)]
    target: Target,
    /// Multiply the scenario's duration by this factor
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// Length of each baseline measurement
    #[arg(long, default_value_t = 1.0)]
    baseline_seconds: f64,
    /// Folder for the result (default: bench-results/NAME, or bench-results/run without a scenario)
    #[arg(long)]
    out: Option<PathBuf>,
    /// Replace the scenario's faults: freeze the brokers for a second at this time
    #[arg(long, value_name = "SECONDS")]
    freeze_at: Option<f64>,
    #[command(flatten)]
    load: LoadOptions,
    #[command(flatten)]
    together: Together,
}

pub fn run(command: Command) -> Result<Status> {
    match command {
        Command::Run(arguments) => run_scenario(*arguments),
        Command::Trial(arguments) => trial::run(&arguments).map(|()| Status::Passed),
        Command::Sweep(arguments) => sweep::run(&arguments),
        Command::Compare(arguments) => compare::run(&arguments),
        Command::BesideKafka(arguments) => beside_kafka::run(&arguments).map(Status::passed_if),
        Command::Chart(arguments) => beside_kafka::chart::run(&arguments).map(|()| Status::Passed),
        Command::Merge(arguments) => merge::run(&arguments),
        Command::Page { result, out } => {
            let out = out.unwrap_or_else(|| result.join("report.html"));
            std::fs::write(&out, page::render(&Outcome::read(&result)?))?;
            println!("{}", out.display());
            Ok(Status::Passed)
        }
        Command::Scenarios { name: Some(name) } => {
            let text = shipped::text(&name);
            print!("{}", text.with_context(|| format!("no scenario {name}"))?);
            Ok(Status::Passed)
        }
        Command::Scenarios { name: None } => {
            for name in shipped::names() {
                println!("{name:<24}{}", scenario::read(name)?.title);
            }
            Ok(Status::Passed)
        }
        Command::Broker { config } => serve(&config).map(|()| Status::Passed),
    }
}

fn run_scenario(arguments: RunArguments) -> Result<Status> {
    let name = arguments.scenario.as_deref();
    let mut scenario = arguments.load.scenario(name)?.scaled(arguments.scale);
    if let Some(at_seconds) = arguments.freeze_at {
        let freeze =
            Fault { what: FaultKind::Freeze, at_seconds, for_seconds: 1.0, write_iops: None };
        scenario.faults = vec![freeze];
    }
    scenario.check().context("the scenario of these options")?;
    arguments.gate.admit(&scenario, 1)?;

    if arguments.print_scenario {
        ensure!(
            !matches!(scenario.schedule, Plan::Trace { .. }),
            "a scenario with a trace is two files: run it, and take both from the folder of its result"
        );

        // Remove the empty `faults` list from the output, because TOML would not let the user add `[[faults]]` after
        // it. Serde cannot simply skip the list, because it is part of the fingerprints in stored results.
        print!("{}", toml::to_string(&scenario)?.replace("\nfaults = []\n", "\n"));
        return Ok(Status::Passed);
    }

    let out = arguments.out.clone().unwrap_or_else(|| results_folder(&stem(name.unwrap_or("run"))));
    let RunArguments { target, baseline_seconds, gate, together, .. } = &arguments;
    Ok(run_once(scenario, target, *baseline_seconds, gate, together, &out)?.outcome.status())
}

/// Default folder of a result.
fn results_folder(name: &str) -> PathBuf {
    PathBuf::from("bench-results").join(name)
}

/// File name without folder and extension.
fn stem(name: &str) -> String {
    Path::new(name).file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

/// Measures the baseline, runs the scenario, prints its report, and writes the result to `out`. After Ctrl-C, this
/// reports on the part that has run, and then returns an error, unless the run has already failed.
fn run_once(
    mut scenario: Scenario,
    target: &Target,
    baseline_seconds: f64,
    gate: &Gate,
    together: &Together,
    out: &Path,
) -> Result<Stored> {
    // Reject a start time in the past before spending any time on the baseline.
    together.start_at.map(corelog_rig::run::time_until).transpose()?;

    let mut session = Session::start(target, &scenario)?;
    check_writable(out)
        .with_context(|| format!("cannot write {}: choose another --out", out.display()))?;
    let baseline = baselines::measure(&scenario, &session, baseline_seconds)?;
    let measured =
        session.measure_until_interrupted(&scenario, Progress::Shown, together.start_at)?;

    let mut notes = Vec::new();
    if let Some(broker) = measured.degraded_broker {
        notes.push(format!(
            "The disk faults hit broker {broker}. A record that waited for a new leader counts for the \
             broker that finally acknowledged it, in the stage `outside`."
        ));
    }
    if let Some(seconds) = measured.interrupted_at_seconds {
        if seconds <= scenario.warm_up_seconds {
            return Err(Interrupted).context("there are no figures before the end of the warm-up");
        }
        notes.push(format!(
            "Interrupted after {seconds:.1} of {} s. The figures are those of the records sent until then.",
            scenario.seconds
        ));
        scenario.seconds = seconds;
        scenario.faults.retain(|fault| fault.at_seconds < seconds);
    }

    let mut outcome = Outcome::new(&session, &scenario, &measured, baseline)?;

    // The first baseline is short, and a shared host may have become busy only after it. So measure it again, for
    // longer, before blaming the broker.
    if !outcome.is_interrupted
        && gate.fails_an_objective(&outcome, &measured.samples.totals)
        && let Some(baseline) = outcome.baseline.as_mut().filter(|baseline| !baseline.is_remote)
    {
        let seconds = (scenario.seconds - scenario.warm_up_seconds).min(RECHECK_SECONDS_MAX);
        eprintln!("An objective was missed. Measuring the baseline again, for {seconds:.1} s.");

        // A broker that is still busy would slow down the baseline that is to excuse it.
        session.stop_brokers();
        match baselines::bare_loop(&scenario, &session, seconds) {
            Ok(again) => baseline.after_run = Some(again),
            Err(error) => eprintln!("corelog-bench: the second baseline has failed: {error:#}"),
        }
    }

    let checks = gate.judge(&outcome, &measured.samples.totals);
    let outcome = Outcome { checks, notes, membership: together.membership(), ..outcome };
    // A CI job that times out must not hide lost records or a crash behind the exit code of an interruption.
    let has_verdict = measured.interrupted_at_seconds.is_none() || measured.has_anomalies();

    let stored = Stored { outcome, samples: measured.samples };
    stored.publish(out)?;
    ensure!(has_verdict, Interrupted);
    Ok(stored)
}

/// Checks that a result can be stored in this folder, without creating it for a run that may still fail.
fn check_writable(folder: &Path) -> std::io::Result<()> {
    let existing = folder.ancestors().find(|path| path.exists());
    tempfile::tempfile_in(existing.unwrap_or(Path::new("."))).map(drop)
}

fn serve(config: &Path) -> Result<()> {
    let config = Config::load(&text_file::read(config)?, brokers::io::variable())?;
    let (broker, signal) = StopSignal::block().during(|| Broker::start(config));
    let broker = broker?;
    println!("the broker listens on {}.", broker.address());
    signal.wait(|| std::process::exit(0));
    broker.stop();
    Ok(())
}
