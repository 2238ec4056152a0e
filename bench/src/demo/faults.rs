//! The demo's faults: one broker is killed and restarted, then another one is killed, and finally all of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog::{LaneId, PartitionPlace};
use corelog_protocol::Durability;
use corelog_protocol::ids::BrokerId;
use corelog_rig::brokers::Brokers;
use corelog_rig::drivers::corelog::Corelog;
use corelog_rig::faults::{Fault, Injector, outage, wait_for_service};
use corelog_rig::history::Partition;
use corelog_rig::report::thousands;
use corelog_rig::rounds::counter;
use corelog_rig::run::Run;

use super::screen::Screen;

const CATCH_UP_MAX: Duration = Duration::from_secs(20);

/// A broker counts as caught up if it is at most this many bytes behind, which is about 50 ms of load. The tolerance is
/// needed because the brokers' counters are not read simultaneously. The next kill proves that the broker is not
/// actually missing anything.
const CAUGHT_UP_BYTES: u64 = 128 << 10;

/// Each topic has a single durability level.
fn level((topic, _): Partition) -> Durability {
    Durability::ALL[topic as usize]
}

/// Injects all faults, and prints a line for each. `load` is the time under load, excluding outages.
///
/// Returns the number of requests that reached the wrong core.
pub fn inflict(
    run: &Run<'_>,
    brokers: &mut Brokers,
    driver: &Corelog,
    screen: &Screen,
    load: Duration,
) -> Result<u64> {
    let injector = Injector::new(0);
    FaultSequence { run, brokers, injector, driver, screen, forwarded: 0 }.carry_out(load)
}

struct FaultSequence<'a> {
    run: &'a Run<'a>,
    brokers: &'a mut Brokers,
    injector: Injector,
    driver: &'a Corelog,
    screen: &'a Screen,
    /// Requests that reached the wrong core so far.
    forwarded: u64,
}

impl FaultSequence<'_> {
    fn carry_out(mut self, load: Duration) -> Result<u64> {
        self.wait("three brokers", load / 4);
        let busiest = self.leader_of_busiest_lane()?;
        self.kill(busiest, &format!("broker {busiest}, the busiest leader"))?;
        // Read the counters after the new leaders have taken over, so that bytes replicated during the failover do not
        // count as missed.
        let before = self.copied_by_others(busiest)?;
        self.wait("two of three brokers", load / 4);

        self.screen.show(&format!("broker {busiest} starts again"));
        let begin = Instant::now();
        self.injector.end_all(self.brokers)?;
        self.wait_until_caught_up(busiest, before)?;
        self.say(
            &format!("broker {busiest} starts again"),
            "it has caught up after",
            begin.elapsed(),
        );
        self.wait("three brokers again", load / 4);

        // Kill a different broker, so that every quorum depends on the one that was just restarted.
        let members = self.brokers.members();
        let other = members.into_iter().map(|at| self.brokers.id(at)).find(|id| *id != busiest);
        let other = other.context("there is no other broker")?;
        self.kill(other, &format!("broker {other}, so quorums need {busiest}"))?;
        self.wait("two others of three brokers", load / 8);

        self.screen.show("all brokers killed");
        self.forwarded += self.forwarded()?;
        let all = self.acknowledging()?.into_iter().map(|(partition, _)| partition);
        let all = all.collect::<Vec<_>>();
        let members = self.brokers.members();
        members
            .into_iter()
            .try_for_each(|at| self.injector.begin(self.brokers, Fault::Kill, at))?;
        let begin = Instant::now();
        self.injector.end_all(self.brokers)?;
        self.wait_for_service(&all)?;
        self.say("all brokers, and a restart", "all partitions are back after", begin.elapsed());
        self.wait("three brokers again", load / 8);
        Ok(self.forwarded + self.forwarded()?)
    }

    fn say(&self, fault: &str, effect: &str, time: Duration) {
        let millis = thousands(time.as_millis() as f64);
        self.screen.say(&format!("   {fault:<32}{effect:<32}{millis:>6} ms"));
    }

    /// The partitions of the topics whose durability level requires acknowledgments.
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

    /// Kills a broker, and waits until all partitions that it led have new leaders. Prints the longest time that any of
    /// those partitions went without an acknowledgment.
    fn kill(&mut self, broker: BrokerId, fault: &str) -> Result<()> {
        self.screen.show(&format!("broker {broker} killed"));
        self.forwarded += self.forwarded()?;
        let led = self.acknowledging()?.into_iter().filter(|(_, place)| place.broker == broker);
        let led: Vec<_> = led.map(|(partition, _)| partition).collect();
        let from = self.run.now();
        let at = self.index_of(broker);
        self.injector.begin(self.brokers, Fault::Kill, at)?;
        self.wait_for_service(&led)?;
        let until = self.run.now();
        let results = self.run.results();
        let outages = led.iter().filter_map(|partition| {
            let times = results.history.acknowledged_at(*partition, level(*partition));
            outage::longest(0, &times, from, until).map(|outage| outage.length)
        });
        let outage = outages.max().unwrap_or_default();
        drop(results);
        self.say(fault, &format!("its {} partitions pause at most", led.len()), outage);
        Ok(())
    }

    fn wait_for_service(&mut self, partitions: &[Partition]) -> Result<()> {
        let partitions: Vec<_> = partitions.iter().map(|at| (*at, level(*at))).collect();
        wait_for_service(self.run, self.brokers, &partitions).map(drop)
    }

    /// Waits until the restarted broker has replicated as many bytes as its peers have since the kill. The counts are
    /// comparable because each lane has one leader and two followers, so all brokers replicate the same amount.
    fn wait_until_caught_up(&self, broker: BrokerId, before: u64) -> Result<()> {
        let limit = Instant::now() + CATCH_UP_MAX;
        loop {
            // Read the peers first, because the load is still running. Otherwise their count would include everything
            // that arrives between the two reads.
            let missed = self.copied_by_others(broker)?.saturating_sub(before);
            let own = self.counter(broker, "copy_bytes_in")?;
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

    /// Number of requests that reached the wrong core, summed over the running brokers.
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
        const STEPS: u32 = 10;
        for _ in 0..STEPS {
            self.screen
                .show(&format!("{text}: {} records sent", thousands(self.run.sent() as f64)));
            std::thread::sleep(time / STEPS);
            self.screen.advance((time / STEPS).as_millis() as u64);
        }
    }
}
