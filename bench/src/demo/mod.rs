//! `demo`: a first look at Corelog that fits on one screen.
//!
//! 1. [`calm`] measures peak throughput and the latency of durable records, and compares them with the machine's
//!    baseline.
//! 2. [`faults`] kills brokers while the cluster is under an open-loop load that uses every durability level.
//! 3. Every byte, order and offset is checked, and [`text`] prints the proof.
//!
//! With `--keep` the cluster then keeps running ([`keep`]), with traffic from a small [`shop`].

mod calm;
mod faults;
mod keep;
mod screen;
mod shop;
mod text;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use corelog_protocol::Durability;
use corelog_rig::brokers::{Brokers, Program, all_cores, base_config};
use corelog_rig::conditions;
use corelog_rig::drivers::corelog::Corelog;
use corelog_rig::faults::examine;
use corelog_rig::history::{History, Stream};
use corelog_rig::interrupt::Interrupt;
use corelog_rig::report::thousands;
use corelog_rig::run::{Prepared, Progress};
use corelog_rig::scenario::{Records, Scenario, Topics};
use corelog_rig::schedule::Plan;
use screen::Screen;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Run in a third of the time, with less precise results
    #[arg(long)]
    quick: bool,
    /// Leave the cluster running with sample traffic, for the web console and Kafka clients. Ctrl-C stops it
    #[arg(long)]
    keep: bool,
}

/// Records per second of the scheduled loads, over all producers.
const PER_SECOND: f64 = 10_000.0;
const RECORD_BYTES: usize = 100;
const BROKERS: usize = 3;
/// The demo fails if its three parts take longer than this.
const TIME_MAX: Duration = Duration::from_secs(180);

/// Returns whether all checks passed.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    let (calm, load) = match arguments.quick {
        true => (calm::Length::QUICK, Duration::from_secs(5)),
        false => (calm::Length::FULL, Duration::from_secs(12)),
    };
    let interrupt = Interrupt::catch()?;
    let screen = Screen::open(folder, TIME_MAX, &interrupt);
    screen.say(&format!("Corelog demo on {}", conditions::machine()));
    if let corelog_broker::ChosenIo::Fallback(_) = corelog_rig::brokers::io::choose()? {
        screen.say("io_uring is not available. `corelog-tune inspect` says how to get it.");
    }

    screen.say("\n1. Calm. Each record is fsynced to disk before it is acknowledged.");
    screen.say(&text::calm(&calm::measure(&folder.join("calm"), calm, &screen)?));

    // All brokers share the CPUs and the disk, so more shards would only contend with each other.
    let mut config = base_config(all_cores().len().min(2));
    config.log.lanes_per_shard = 1;
    let mut brokers = Brokers::new(Program::Linked, &folder.join("brokers"), BROKERS, &config)?;
    let is_proved = kill_and_prove(&mut brokers, load, &screen)?;
    drop(screen);
    if is_proved && arguments.keep {
        keep::run(&mut brokers, &interrupt)?;
    } else if is_proved {
        println!("Next: `cargo demo --keep` leaves the cluster running, with its web console.");
    }
    Ok(is_proved)
}

/// Runs parts 2 and 3, and leaves the brokers stopped. `load` is the time under load, excluding outages.
fn kill_and_prove(brokers: &mut Brokers, load: Duration, screen: &Screen) -> Result<bool> {
    let rate = thousands(PER_SECOND);
    screen.say(&format!("\n2. Kills. Three brokers take {rate} records/s, and get SIGKILL."));
    screen.begin_part(load.as_millis() as u64);
    screen.show("starting three brokers");
    brokers.start_all()?;
    let mut scenario = Scenario::new(Plan::Constant { per_second: PER_SECOND }, f64::INFINITY);
    scenario.records =
        Records { bytes: RECORD_BYTES, producers: 2, connections: 1, ..Records::default() };
    // Use one topic per level, with and without keys. In a shared topic, records at different levels would wait for
    // each other, because a batch has a single level and a partition preserves order.
    scenario.topics =
        Topics { count: Durability::ALL.len() as u32, partitions: 6, ..Topics::default() };
    let streams = scenario.streams_with(|producer, topic| Stream {
        topic,
        keys: u64::from(producer) * 1000,
        level: Durability::ALL[topic as usize],
    });
    let driver =
        Corelog::connect(&brokers.addresses(), &brokers.add_load_user()?, &scenario.records)?;
    let history = History::new(std::process::id().into(), &streams)
        .promising(|level| level == Durability::QuorumDurable);
    let (forwarded, finished) = Prepared::new(&scenario, &driver, history)?
        .run(Progress::Hidden, |run| faults::inflict(run, brokers, &driver, screen, load))?;

    screen.say("\n3. Proof. All records are read back, through the leaders and from the disks.");
    screen.begin_part(2);
    let (result, mut failures) = examine(&driver, brokers, finished, |step| screen.step(step))?;
    if forwarded != 0 {
        failures.push(format!("{forwarded} requests reached the wrong core."));
    }
    screen.end_progress();
    if !corelog_rig::faults::is_proved(&result, &failures) {
        return Ok(corelog_rig::faults::report(&result, &failures));
    }
    screen.say(&text::proof(&result));
    Ok(true)
}
