//! `forwarded`: whether clients talk to the core that owns the data. The bundled client must cause no forwarding.
//! Clients that insist on one shard must be served too, and their requests must be counted.

use std::path::Path;

use anyhow::Result;
use clap::Args;
use corelog_protocol::Durability;

use crate::brokers::{Brokers, Program, base_config};
use crate::harness::drivers::corelog::Corelog;
use crate::harness::run::{Prepared, Progress};
use crate::harness::scenario::Scenario;
use crate::history::{History, Stream};
use crate::rounds::counter;
use crate::schedule::Plan;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Length of each of the three runs
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
}

const LEVELS: [Durability; 3] =
    [Durability::QuorumDurable, Durability::LeaderDurable, Durability::LeaderMemory];

/// Returns whether every client was served, and only those that insist were forwarded.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    let config = base_config(2);
    let brokers = Brokers::running(Program::Linked, folder, 1, &config)?;
    let mut scenario = Scenario::new(Plan::Constant { per_second: 3000.0 }, arguments.seconds);
    scenario.messages.producers = 6;
    scenario.topics.partitions = 8;
    // Each level with keys and without.
    let streams = scenario.streams_with(|producer, topic| Stream {
        topic,
        keys: u64::from(producer % 2) * 100,
        level: LEVELS[producer as usize / 2],
    });
    let mut is_good = true;
    for (seed, shard) in (1..).zip([None, Some(0), Some(1)]) {
        let forwarded = || counter(&brokers.addresses(), "requests_forwarded");
        let before = forwarded()?;
        let mut driver = Corelog::connect(&brokers.addresses(), &scenario.messages)?;
        driver.shard = shard;
        let history = History::new(seed, &streams).streaming();
        let ((), finished) =
            Prepared::new(&scenario, &driver, history)?.run(Progress::Hidden, |_| Ok(()))?;
        let forwarded = forwarded()? - before;
        let (failures, result) =
            (finished.results.totals.failures, finished.results.history.check(&[]));
        let counts = result.total();
        let is_served = result.is_clean()
            && counts.sent > 0
            && counts.acknowledged == counts.sent
            && result.held == counts.sent;
        let is_as_expected = is_served && (forwarded == 0) == shard.is_none();
        let client = shard.map_or("a client that routes".into(), |shard| {
            format!("a client that insists on shard {shard}")
        });
        println!(
            "{client}: {} records sent, {} acknowledged, {} read back, {} anomalies, requests_forwarded {forwarded}: {}",
            counts.sent,
            counts.acknowledged,
            result.held,
            result.anomalies_found(),
            if is_as_expected { "as expected" } else { "WRONG" },
        );
        failures.iter().for_each(|(text, count)| println!("  failed {count} times: {text}"));
        result.anomalies.iter().for_each(|anomaly| println!("  {anomaly}"));
        is_good &= is_as_expected;
    }
    Ok(is_good)
}
