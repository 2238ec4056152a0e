//! `check kill-cycles`: `kill -9` of one broker under load, again and again. It starts with one shard and with two in turn,
//! on the same data. This proves recovery from any instruction that the process had reached.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use corelog_protocol::Durability;
use corelog_protocol::random::Random;

use corelog_rig::faults::examine;
use super::fill;
use corelog_rig::faults::load;
use corelog_rig::faults::report;
use corelog_rig::faults::wait_for_service;
use corelog_rig::brokers::Brokers;
use corelog_rig::brokers::Program;
use corelog_rig::brokers::base_config;
use corelog_rig::drivers::corelog::Corelog;
use corelog_rig::run::Prepared;
use corelog_rig::run::Progress;
use corelog_rig::history::History;
use corelog_rig::report::thousands;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Program of the broker (default: corelogd beside this program)
    #[arg(long)]
    pub broker: Option<PathBuf>,
    #[arg(long, default_value_t = 100)]
    cycles: u32,
    /// Determines the times of the kills (default: from the clock)
    #[arg(long)]
    seed: Option<u64>,
    /// Records per second
    #[arg(long, default_value_t = 5000.0)]
    per_second: f64,
    /// Instead: write this much, kill the broker once, and measure its recovery
    #[arg(long)]
    fill_gib: Option<f64>,
}

/// Time from the first acknowledgment of a start to the kill.
const KILL_MS: std::ops::Range<u64> = 0..600;

/// Returns whether nothing was lost or changed.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    println!("{}", corelog_rig::conditions::machine());
    if let Some(gib) = arguments.fill_gib {
        return fill::run(arguments, folder, gib);
    }
    let seed = arguments.seed.unwrap_or_else(corelog_rig::unix_nanos);
    println!("seed {seed}, data in {}", folder.display());
    let config = base_config(1);
    let program = Program::corelogd(arguments.broker.as_deref());
    let mut brokers = Brokers::running(program, folder, 1, &config)?;
    let (scenario, streams) = load(arguments.per_second);
    let driver =
        Corelog::connect(&brokers.addresses(), &brokers.add_load_user()?, &scenario.messages)?;
    let history = History::new(seed, &streams).promising(Durability::is_durable);
    let mut random = Random::new(seed);
    let mut longest = Duration::ZERO;
    let ((), finished) =
        Prepared::new(&scenario, &driver, history)?.run(Progress::Hidden, |run| {
            for cycle in 1..=arguments.cycles {
                let delay = KILL_MS.start + random.below(KILL_MS.end - KILL_MS.start);
                wait_for_service(run, &mut brokers, &[((0, 0), Durability::QuorumDurable)])?;
                std::thread::sleep(Duration::from_millis(delay));
                let in_flight = run.in_flight();
                brokers.kill(0)?;
                println!(
                    "cycle {cycle:>4}: killed {delay:>3} ms after the first acknowledgment with \
                 {in_flight} records in flight; {} acknowledged so far",
                    thousands(run.results().totals.acknowledged as f64)
                );
                let shards = 1 + cycle as usize % 2;
                brokers.config_mut(0).shards = shards;
                let start = brokers.start(0)?;
                longest = longest.max(start);
                println!("             started with {shards} shard(s) in {} ms", start.as_millis());
            }
            let all: Vec<_> = scenario
                .partitions()
                .into_iter()
                .map(|at| (at, Durability::QuorumDurable))
                .collect();
            wait_for_service(run, &mut brokers, &all).map(drop)
        })?;
    let (result, failures) = examine(&driver, &mut brokers, finished, |step| println!("{step}"))?;
    let is_good = report(&result, &failures);
    println!("{} cycles; longest start {} ms.", arguments.cycles, longest.as_millis());
    if is_good {
        println!(
            "Proved: every record acknowledged durable is there, byte for byte, once, in order \
             and at its offset; what a consumer read has not changed."
        );
    }
    Ok(is_good)
}
