//! The faults of the demo: one broker is killed and comes back, another one is killed, then all are.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog::{LaneId, PartitionPlace};
use corelog_protocol::Durability;
use corelog_protocol::ids::BrokerId;
use indicatif::ProgressBar;

use crate::brokers::Brokers;
use crate::faults::{longest_outage, wait_for_service};
use crate::harness::drivers::corelog::Corelog;
use crate::harness::run::Run;
use crate::history::Partition;
use crate::report::thousands;
use crate::rounds::counter;

const CATCH_UP_MAX: Duration = Duration::from_secs(20);

/// Some 50 ms of the load. The counters of the brokers are not read at the same time, so a broker that lacks no more
/// has caught up. The next kill proves that nothing is missing.
const CAUGHT_UP_BYTES: u64 = 128 << 10;

/// The faults, and the time until the brokers recovered.
#[derive(Clone, Debug, Default)]
pub struct Events {
    pub first: Kill,
    /// Time from the restart of the first broker until it had caught up.
    pub catch_up: Duration,
    pub second: Kill,
    /// Time from the start of all brokers until every partition acknowledged again.
    pub restart: Duration,
    /// Requests that reached the wrong core.
    pub forwarded: u64,
    /// Times in which partitions were without service.
    pub outages: Vec<Range<u64>>,
}

#[derive(Clone, Debug, Default)]
pub struct Kill {
    pub broker: BrokerId,
    /// Partitions that the broker led, of acknowledged levels.
    pub led: usize,
    /// Longest time between two acknowledgments of one of them.
    pub outage: Duration,
}

/// Each topic has one level.
fn level((topic, _): Partition) -> Durability {
    Durability::ALL[topic as usize]
}

/// Inflicts all faults. `load`: half of the time under load.
pub fn inflict(
    run: &Run<'_>,
    brokers: &mut Brokers,
    driver: &Corelog,
    bar: &ProgressBar,
    load: Duration,
) -> Result<Events> {
    FaultSequence { run, brokers, driver, bar, events: Events::default() }.carry_out(load)
}

struct FaultSequence<'a> {
    run: &'a Run<'a>,
    brokers: &'a mut Brokers,
    driver: &'a Corelog,
    bar: &'a ProgressBar,
    events: Events,
}

impl FaultSequence<'_> {
    fn carry_out(mut self, load: Duration) -> Result<Events> {
        self.wait("under load", load * 3 / 4);
        let busiest = self.leader_of_busiest_lane()?;
        self.events.first = self.kill(busiest)?;
        // Read after the new leaders took over: bytes copied during that change do not count as missed.
        let before = self.copied_by_others(busiest)?;
        self.wait("two of three brokers", load / 2);

        self.bar.set_message(format!("broker {busiest} comes back"));
        let begin = Instant::now();
        self.brokers.start(self.index_of(busiest))?;
        self.wait_until_caught_up(busiest, before)?;
        self.events.catch_up = begin.elapsed();
        self.wait("three brokers again", load / 2);

        // While another broker is down, every quorum needs the restarted one.
        let members = self.brokers.members();
        let other = members.into_iter().map(|at| self.brokers.id(at)).find(|id| *id != busiest);
        let other = other.context("there is no other broker")?;
        self.events.second = self.kill(other)?;
        self.wait("two others of three brokers", load / 8);

        self.bar.set_message("all brokers killed");
        self.events.forwarded += self.forwarded()?;
        let all = self.acknowledging()?.into_iter().map(|(partition, _)| partition);
        let all = all.collect::<Vec<_>>();
        let from = self.run.now();
        let members = self.brokers.members();
        members.into_iter().try_for_each(|at| self.brokers.kill(at))?;
        let begin = Instant::now();
        self.brokers.start_all()?;
        self.wait_for_service(&all, from)?;
        self.events.restart = begin.elapsed();
        self.wait("under load again", load / 8);
        self.events.forwarded += self.forwarded()?;
        Ok(self.events)
    }

    /// Partitions of topics with an acknowledged level.
    fn acknowledging(&self) -> Result<Vec<(Partition, PartitionPlace)>> {
        let partitions = self.driver.partitions()?.into_iter();
        Ok(partitions.filter(|(partition, _)| level(*partition).is_acknowledged()).collect())
    }

    fn leader_of_busiest_lane(&self) -> Result<BrokerId> {
        let partitions = self.acknowledging()?;
        let results = self.run.results();
        let mut records: BTreeMap<(LaneId, BrokerId), usize> = BTreeMap::new();
        for (partition, place) in partitions {
            let count = results.history.acknowledged_at(partition, level(partition)).len();
            *records.entry((place.lane, place.broker)).or_default() += count;
        }
        let busiest = records.into_iter().max_by_key(|(_, count)| *count);
        busiest.map(|((_, leader), _)| leader).context("no lane has a leader")
    }

    /// Kills a broker, and waits until all partitions that it led have other leaders.
    fn kill(&mut self, broker: BrokerId) -> Result<Kill> {
        self.bar.set_message(format!("broker {broker} killed"));
        self.events.forwarded += self.forwarded()?;
        let led = self.acknowledging()?.into_iter().filter(|(_, place)| place.broker == broker);
        let led: Vec<_> = led.map(|(partition, _)| partition).collect();
        let from = self.run.now();
        self.brokers.kill(self.index_of(broker))?;
        let until = self.wait_for_service(&led, from)?;
        let results = self.run.results();
        let outage = led.iter().filter_map(|partition| {
            let times = results.history.acknowledged_at(*partition, level(*partition));
            longest_outage(&times, from, until)
        });
        Ok(Kill { broker, led: led.len(), outage: outage.max().unwrap_or_default() })
    }

    /// Returns when all of these partitions were in service again.
    fn wait_for_service(&mut self, partitions: &[Partition], from: u64) -> Result<u64> {
        let partitions: Vec<_> = partitions.iter().map(|at| (*at, level(*at))).collect();
        wait_for_service(self.run, self.brokers, &partitions)?;
        let until = self.run.now();
        self.events.outages.push(from..until);
        Ok(until)
    }

    /// Waits until the broker has copied as many bytes as its peers have since it was killed. Each lane has one leader
    /// and two followers, so all brokers copy the same amount.
    fn wait_until_caught_up(&self, broker: BrokerId, before: u64) -> Result<()> {
        let limit = Instant::now() + CATCH_UP_MAX;
        loop {
            let own = self.counter(broker, "copy_bytes_in")?;
            let missed = self.copied_by_others(broker)?.saturating_sub(before);
            if own > 0 && own + CAUGHT_UP_BYTES >= missed {
                return Ok(());
            }
            ensure!(
                Instant::now() <= limit,
                "broker {broker} has copied {own} of {missed} bytes that it missed in {CATCH_UP_MAX:?}"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn copied_by_others(&self, broker: BrokerId) -> Result<u64> {
        let others = self.brokers.members().into_iter().map(|at| self.brokers.id(at));
        others.filter(|id| *id != broker).map(|id| self.counter(id, "copy_bytes_in")).sum()
    }

    /// Requests that reached the wrong core of a broker that runs.
    fn forwarded(&self) -> Result<u64> {
        let running = self.brokers.members().into_iter();
        let running = running.filter(|at| self.brokers.process(*at).is_some());
        running.map(|at| self.counter(self.brokers.id(at), "requests_forwarded")).sum()
    }

    fn counter(&self, broker: BrokerId, name: &str) -> Result<u64> {
        let address = self.brokers.network.address(self.index_of(broker));
        counter(&[address], name)
    }

    fn index_of(&self, broker: BrokerId) -> usize {
        self.brokers.index_of(broker).expect("no broker leaves the cluster")
    }

    fn wait(&self, text: &str, time: Duration) {
        let (start, before) = (Instant::now(), self.bar.position());
        while start.elapsed() < time {
            std::thread::sleep(Duration::from_millis(100).min(time));
            self.bar.set_position(before + start.elapsed().as_millis() as u64);
            let acknowledged = self.run.results().totals.acknowledged;
            let count = thousands(acknowledged as f64);
            self.bar.set_message(format!("{text}: {count} records acknowledged"));
        }
    }
}
