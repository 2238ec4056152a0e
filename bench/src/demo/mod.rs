//! `demo`: three brokers on a real disk, under open-loop load at every durability level. The leader of the busiest lane
//! is killed, comes back and catches up; another broker is killed; then all are killed at once and start again. At the
//! end every byte, order and offset is checked.

mod faults;
mod text;

use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use corelog_protocol::Durability;
use indicatif::{ProgressBar, ProgressStyle};

use crate::brokers::{Brokers, Program, base_config};
use crate::conditions::{self, Watch};
use crate::faults::examine;
use crate::floor::{self, Mode, Options};
use crate::harness::drivers::corelog::Corelog;
use crate::harness::run::{Prepared, Progress};
use crate::harness::scenario::{Messages, Scenario, Topics};
use crate::history::{History, Stream};
use crate::load::{Outcome, Shape, Span};
use crate::schedule::Plan;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Take a quarter of the time
    #[arg(long)]
    quick: bool,
}

/// Records per second over all producers, and in the floor.
const PER_SECOND: f64 = 10_000.0;
const RECORD_BYTES: usize = 100;
const BROKERS: usize = 3;
/// Beyond the length of the parts.
const TIME_MAX: Duration = Duration::from_secs(90);

/// Length of the parts.
#[derive(Clone, Copy)]
struct Times {
    /// Length of each of the two measurements of the floor.
    floor: Duration,
    /// Half of the time under load.
    load: Duration,
}

impl Times {
    fn total(self) -> Duration {
        self.floor * 2 + self.load * 2
    }
}

/// Returns whether everything was proved.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    let (floor, load) = if arguments.quick { (1, 3) } else { (3, 12) };
    let times = Times { floor: Duration::from_secs(floor), load: Duration::from_secs(load) };
    println!("Corelog demo on {}", conditions::machine());
    println!("data in {}", folder.display());
    let bar = ProgressBar::new(times.total().as_millis() as u64);
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {percent:>3} %  {msg}") {
        bar.set_style(style);
    }
    let limit = time_limit(times.total() + TIME_MAX, folder, &bar);
    let result = run_in(folder, times, &bar);
    drop(limit);
    bar.finish_and_clear();
    result
}

fn run_in(folder: &Path, times: Times, bar: &ProgressBar) -> Result<bool> {
    let watch = Watch::start();
    let floors = [
        ("floor, in memory", floor(folder, Mode::Memory, times, bar)?),
        ("floor, durable", floor(folder, Mode::Durable, times, bar)?),
    ];
    bar.set_message("starting three brokers");
    // All brokers share the processors and the disk, so more shards would only wait for each other.
    let shards = std::thread::available_parallelism().map_or(1, usize::from).min(2);
    let mut config = base_config(shards);
    config.log.lanes_per_shard = 1;
    let mut brokers = Brokers::running(Program::Linked, &folder.join("brokers"), BROKERS, &config)?;

    let mut scenario = Scenario::new(Plan::Constant { per_second: PER_SECOND }, f64::INFINITY);
    scenario.messages =
        Messages { bytes: RECORD_BYTES, producers: 2, connections: 1, ..Messages::default() };
    // A topic for each level, with and without keys. In one topic the levels would wait for each other, since a batch
    // has one level and a partition keeps the order.
    scenario.topics =
        Topics { count: Durability::ALL.len() as u32, partitions: 6, ..Topics::default() };
    let streams = scenario.streams_with(|producer, topic| Stream {
        topic,
        keys: u64::from(producer) * 1000,
        level: Durability::ALL[topic as usize],
    });
    let driver =
        Corelog::connect(&brokers.addresses(), &brokers.add_load_user()?, &scenario.messages)?;
    let history = History::new(std::process::id().into(), &streams)
        .promising(|level| level == Durability::QuorumDurable);
    let (events, finished) = Prepared::new(&scenario, &driver, history)?
        .run(Progress::Hidden, |run| {
            faults::inflict(run, &mut brokers, &driver, bar, times.load)
        })?;

    bar.set_message("reading everything back");
    let table = text::table(&finished.results.history, &events, &floors, times.load * 2);
    let conditions = watch.stop();
    let (result, failures) = bar.suspend(|| examine(&driver, &mut brokers, finished))?;
    bar.finish_and_clear();
    println!("\n{table}");
    println!(
        "Latency is from the intended send time to the acknowledgment, open loop, {PER_SECOND}/s of {RECORD_BYTES} B over all levels, \
         without records that were in flight during an outage. The load, a consumer and {BROKERS} brokers of {shards} shard(s) share \
         processors and disk. The floor is a bare loop at the same rate, with its load on another core. {conditions}."
    );
    Ok(text::report(&result, &failures, &events))
}

fn floor(folder: &Path, mode: Mode, times: Times, bar: &ProgressBar) -> Result<Outcome> {
    bar.set_message(format!("the floor, {}", mode.name()));
    let mut options = Options::seconds(1.0);
    options.span = Span { warm_up: times.floor / 4, measured: times.floor * 3 / 4 };
    options.file_bytes = 64 << 20;
    let shape = Shape { record_bytes: RECORD_BYTES, ..Shape::open("floor", 4, PER_SECOND) };
    let outcome = floor::run_loop(folder, mode, &shape, &options)?;
    bar.inc(times.floor.as_millis() as u64);
    Ok(outcome)
}

/// Ends the process with a message and removes `folder`, unless the returned value is dropped in time.
fn time_limit(time: Duration, folder: &Path, bar: &ProgressBar) -> Sender<()> {
    let (end, ended) = channel();
    let (folder, bar) = (folder.to_owned(), bar.clone());
    std::thread::spawn(move || {
        if ended.recv_timeout(time) == Err(RecvTimeoutError::Timeout) {
            let step = bar.message();
            bar.finish_and_clear();
            println!("FAILED: not done after {} s, during: {step}.", time.as_secs());
            _ = std::fs::remove_dir_all(folder);
            std::process::exit(1);
        }
    });
    end
}
