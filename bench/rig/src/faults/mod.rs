//! Real brokers suffer faults under load. After the run, all records are read back from the leaders and from the disks,
//! and compared with the acknowledgments.
//!
//! [`kill`] kills one broker again and again. [`cluster`] kills, pauses and cuts off the brokers of a cluster. Neither
//! proves that the brokers flushed, since the caches of kernel and device survive a kill. The simulator tests that.

pub mod cluster;
mod disk;
mod examine;
mod fault;
mod fill;
pub mod kill;
mod outage;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog_protocol::Durability;
pub use examine::{examine, is_proved, report};

use crate::brokers::Brokers;
use crate::harness::run::Run;
use crate::harness::scenario::{Messages, Scenario, Topics};
use crate::history::{Partition, Stream};
use crate::schedule::Plan;

/// The longest time between two acknowledgments around a fault. `times`: of acknowledgments, ascending; all ns.
pub fn longest_outage(times: &[u64], from: u64, until: u64) -> Option<Duration> {
    outage::longest(0, times, from, until).map(|outage| outage.length)
}

/// How long partitions may be without service while all brokers run.
pub const SERVICE_MAX: Duration = Duration::from_secs(30);

/// Keys and level of each producer.
const PRODUCERS: [(u64, Durability); 7] = [
    (0, Durability::QuorumDurable),
    (0, Durability::QuorumMemory),
    (50, Durability::QuorumDurable),
    (0, Durability::LeaderDurable),
    (0, Durability::QuorumDurable),
    (50, Durability::LeaderMemory),
    (0, Durability::None),
];

/// A steady load at every level, from two clients, until the command ends it.
fn load(per_second: f64) -> (Scenario, Vec<Stream>) {
    let mut scenario = Scenario::new(Plan::Constant { per_second }, f64::INFINITY);
    let producers = 2 * PRODUCERS.len() as u32;
    scenario.messages = Messages { bytes: 120, producers, connections: 2, ..Messages::default() };
    scenario.topics = Topics { count: 3, partitions: 4, ..Topics::default() };
    let streams = scenario.streams_with(|producer, topic| {
        let (keys, level) = PRODUCERS[producer as usize / 2];
        Stream { topic, keys, level }
    });
    (scenario, streams)
}

/// Waits until each partition has acknowledged a record of its level that was sent after this call. Returns the
/// time.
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
            begin.elapsed() <= SERVICE_MAX,
            "NO SERVICE within {} s, though all brokers run: (topic, partition), level: {waiting:?}",
            SERVICE_MAX.as_secs()
        );
        std::thread::sleep(Duration::from_millis(5));
    }
}
