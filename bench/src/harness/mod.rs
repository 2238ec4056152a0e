//! The load test harness: runs scenarios against a broker and reports their figures. `bench/README.md` explains
//! its use.
//!
//! Four rules keep its figures honest. A [schedule](corelog_rig::schedule) never waits for answers, so a slow broker gets no
//! less load. The rig's `results` count response time from the intended send time, and keep service time apart. Its `run`
//! verifies every message. [`floors`] measures the machine in the same run, and [`outcome`] reports first how much
//! the machine disturbed the run.

mod beside_kafka;
mod compare;
mod drivers;
mod floors;
mod folder;
mod hlog;
mod host;
mod outcome;
mod page;
mod ratio;
mod scenario;
mod sweep;
mod target;
mod text;
mod trial;
mod verify;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use corelog_broker::config::Config;
use corelog_broker::{Broker, StopSignal};
use corelog_rig::brokers;
use corelog_rig::run::Progress;
use corelog_rig::scenario::{Fault, FaultKind, Scenario};
use corelog_rig::schedule::Plan;
use outcome::Outcome;
use scenario::{LoadOptions, shipped};
use target::{Session, Target};

#[derive(Subcommand)]
pub enum Command {
    /// Send a load, verify every message, and write a report
    ///
    /// Describe the load with options, as in `corelog-bench run --rate 10000 --size 1KiB --partitions 12`, or name a
    /// scenario. With both, the options replace those keys of the scenario.
    Run(Box<RunArguments>),
    /// Run scenarios briefly, without floor and report, and print their figures as JSON
    #[command(hide = true)]
    Trial(trial::Arguments),
    /// Find the highest rate that meets an objective
    Sweep(sweep::Arguments),
    /// Measure two brokers in turns, and report whether they differ
    Compare(compare::Arguments),
    /// Run a scenario against Corelog's native port, its Kafka port and your Kafka, and write one report
    BesideKafka(beside_kafka::Arguments),
    /// Draw stored results of `beside-kafka` as one chart
    Chart(beside_kafka::chart::Arguments),
    /// Repeat a stored run, and report for each figure whether it is the same
    ///
    /// Exits with 0 if every message was verified and no figure differs, else with 1: also if the figures differ only
    /// because the machine was disturbed. The report says so.
    Verify(verify::Arguments),
    /// Write the report of a stored result again
    Page {
        /// Folder of the result
        result: PathBuf,
        /// File for the page (default: report.html in that folder)
        #[arg(long)]
        out: Option<PathBuf>,
    },
    /// List the shipped scenarios
    Scenarios {
        /// Print this one as TOML, as a start for your own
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
    /// TOML file, or name of a shipped scenario
    scenario: Option<String>,
    /// Print the scenario as a TOML file, and run nothing
    #[arg(long)]
    print_scenario: bool,
    #[command(flatten)]
    target: Target,
    /// Run this many times as long as the scenario says
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// Length of each measurement of the floor
    #[arg(long, default_value_t = 1.0)]
    floor_seconds: f64,
    /// Folder for the result (default: bench-results/NAME, or bench-results/run without a scenario)
    #[arg(long)]
    out: Option<PathBuf>,
    /// Replace the scenario's faults: freeze the brokers for a second at this time
    #[arg(long, value_name = "SECONDS")]
    freeze_at: Option<f64>,
    #[command(flatten)]
    load: LoadOptions,
}

/// Returns whether everything was as it should be.
pub fn run(command: Command) -> Result<bool> {
    match command {
        Command::Run(arguments) => run_scenario(*arguments),
        Command::Trial(arguments) => trial::run(&arguments),
        Command::Sweep(arguments) => sweep::run(&arguments),
        Command::Compare(arguments) => compare::run(&arguments),
        Command::BesideKafka(arguments) => beside_kafka::run(&arguments),
        Command::Chart(arguments) => beside_kafka::chart::run(&arguments).map(|()| true),
        Command::Verify(arguments) => verify::run(&arguments),
        Command::Page { result, out } => {
            let out = out.unwrap_or_else(|| result.join("report.html"));
            std::fs::write(&out, page::render(&Outcome::read(&result)?))?;
            println!("{}", out.display());
            Ok(true)
        }
        Command::Scenarios { name: Some(name) } => {
            let text = shipped::text(&name);
            print!("{}", text.with_context(|| format!("no scenario {name}"))?);
            Ok(true)
        }
        Command::Scenarios { name: None } => {
            for name in shipped::names() {
                println!("{name:<24}{}", scenario::read(name)?.title);
            }
            Ok(true)
        }
        Command::Broker { config } => serve(&config).map(|()| true),
    }
}

fn run_scenario(arguments: RunArguments) -> Result<bool> {
    let name = arguments.scenario.as_deref();
    let mut scenario = arguments.load.scenario(name)?.scaled(arguments.scale);
    if let Some(at_seconds) = arguments.freeze_at {
        scenario.faults = vec![Fault { what: FaultKind::Freeze, at_seconds, for_seconds: 1.0 }];
    }
    scenario.check().context("the scenario of these options")?;

    if arguments.print_scenario {
        ensure!(
            !matches!(scenario.schedule, Plan::Trace { .. }),
            "a scenario with a trace is two files: run it, and take both from the folder of its result"
        );

        // TOML allows no `[[faults]]` after an empty list. Serde must still write that list, because the
        // fingerprints of stored results cover it.
        print!("{}", toml::to_string(&scenario)?.replace("\nfaults = []\n", "\n"));
        return Ok(true);
    }

    let out = arguments.out.unwrap_or_else(|| results_folder(&stem(name.unwrap_or("run"))));
    let outcome = run_once(&scenario, &arguments.target, arguments.floor_seconds, &out)?;
    print!("{}\n{}\n", text::render(&outcome), out.join("report.html").display());
    Ok(outcome.is_clean())
}

/// Default folder of a result.
fn results_folder(name: &str) -> PathBuf {
    PathBuf::from("bench-results").join(name)
}

/// File name without folder and extension.
fn stem(name: &str) -> String {
    Path::new(name).file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

/// Measures the floor, runs the scenario, and writes the result into `out`.
fn run_once(
    scenario: &Scenario,
    target: &Target,
    floor_seconds: f64,
    out: &Path,
) -> Result<Outcome> {
    ensure!(
        !target.is_running() || scenario.faults.is_empty(),
        "`faults` need brokers that this command starts: those of --broker or --profile cannot be stopped"
    );
    let mut session = Session::start(target, scenario)?;
    let floor = floors::measure(scenario, &session, floor_seconds)?;
    let measured = session.measure(scenario, Progress::Shown)?;
    let outcome = Outcome::new(&session, scenario, &measured, floor)?;
    folder::write(out, &outcome, &measured.series)?;
    Ok(outcome)
}

fn serve(config: &Path) -> Result<()> {
    let config = Config::load(&std::fs::read_to_string(config)?, brokers::io::variable())?;
    let (broker, signal) = StopSignal::block().during(|| Broker::start(config));
    let broker = broker?;
    println!("the broker listens on {}.", broker.address());
    signal.wait(|| std::process::exit(0));
    broker.stop();
    Ok(())
}
