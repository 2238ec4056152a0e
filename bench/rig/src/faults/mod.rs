//! Injects faults into real brokers under load. After the run, all records are read back from the leaders and from the
//! disks, and compared with the acknowledgments.
//!
//! [`prove`] runs the load and the check, while its caller injects faults with an [`Injector`]. No fault here proves
//! that the brokers fsynced, because the page cache and the device cache survive a kill. Only the simulator tests
//! fsyncs.

mod disk;
mod examine;
mod fault;
pub mod outage;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog_protocol::Durability;
pub use examine::{examine, is_proved, read_everything, report};
pub use fault::{Fault, Injector};

use crate::PATIENCE;
use crate::brokers::Brokers;
use crate::drivers::corelog::Corelog;
use crate::history::{CheckResult, History, Partition, Stream};
use crate::run::{Prepared, Progress, Run};
use crate::scenario::{Records, Scenario, Topics};
use crate::schedule::Plan;

/// Key count and durability level of each producer.
const PRODUCERS: [(u64, Durability); 7] = [
    (0, Durability::QuorumDurable),
    (0, Durability::QuorumMemory),
    (50, Durability::QuorumDurable),
    (0, Durability::LeaderDurable),
    (0, Durability::QuorumDurable),
    (50, Durability::LeaderMemory),
    (0, Durability::None),
];

/// Sends a steady [`load`] to running brokers while `faults` runs, then stops the brokers and checks every record.
///
/// `is_promise` returns whether records acknowledged at a given level must survive these faults.
pub fn prove(
    brokers: &mut Brokers,
    per_second: f64,
    is_promise: fn(Durability) -> bool,
    faults: impl FnOnce(&Run<'_>, &mut Brokers, &Corelog) -> Result<()>,
) -> Result<CheckResult> {
    let (scenario, streams) = load(per_second);
    let driver =
        Corelog::connect(&brokers.addresses(), &brokers.add_load_user()?, &scenario.records)?;
    let history = History::new(crate::unix_nanos(), &streams).promising(is_promise);
    let (ended, finished) =
        Prepared::new(&scenario, &driver, history)?.run(Progress::Hidden, |run| {
            wait_for_all(run, brokers)?;
            // After an error, fault injection stops but the check still runs. Print the error now, because it may cause
            // the check to fail.
            let ended = faults(run, brokers, &driver).and_then(|()| wait_for_all(run, brokers));
            Ok(ended.inspect_err(|error| println!("FAILED: {error:#}")))
        })?;

    let (result, failures) = examine(&driver, brokers, finished, |step| println!("{step}"))?;
    let is_proved = report(&result, &failures);
    ended?;
    ensure!(is_proved, "the check of the records has failed: {:?} {failures:?}", result.found);
    Ok(result)
}

/// A steady load that two clients send at every durability level. It runs until the caller stops it.
pub fn load(per_second: f64) -> (Scenario, Vec<Stream>) {
    let mut scenario = Scenario::new(Plan::Constant { per_second }, f64::INFINITY);
    let producers = 2 * PRODUCERS.len() as u32;
    scenario.records = Records { bytes: 120, producers, connections: 2, ..Records::default() };
    scenario.topics = Topics { count: 3, partitions: 4, ..Topics::default() };
    let streams = scenario.streams_with(|producer, topic| {
        let (keys, level) = PRODUCERS[producer as usize / 2];
        Stream { topic, keys, level }
    });
    (scenario, streams)
}

/// Calls [`wait_for_service`] for all partitions of the run, at the highest level.
pub fn wait_for_all(run: &Run<'_>, brokers: &mut Brokers) -> Result<Duration> {
    let partitions = run.scenario.partitions().into_iter();
    let partitions: Vec<_> = partitions.map(|at| (at, Durability::QuorumDurable)).collect();
    wait_for_service(run, brokers, &partitions)
}

/// Waits until each partition has acknowledged a new record at the given level, and returns how long that took. A
/// record is new if it was sent after this call began.
pub fn wait_for_service(
    run: &Run<'_>,
    brokers: &mut Brokers,
    partitions: &[(Partition, Durability)],
) -> Result<Duration> {
    let (begin, since) = (Instant::now(), run.now());
    loop {
        brokers.check()?;
        let mut waiting = partitions.to_vec();
        let results = run.results();
        waiting.retain(|(at, level)| !results.history.has_acknowledged(*at, *level, since));
        drop(results);
        if waiting.is_empty() {
            return Ok(begin.elapsed());
        }
        ensure!(
            begin.elapsed() <= PATIENCE,
            "NO SERVICE within {} s, though all brokers run: (topic, partition), level: {waiting:?}",
            PATIENCE.as_secs()
        );
        std::thread::sleep(Duration::from_millis(5));
    }
}
