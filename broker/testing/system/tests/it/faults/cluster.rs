//! Injects one fault after another into a cluster's brokers. Planned operations come first, followed by kills, frozen
//! processes, network partitions and full disks in random order.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use corelog_protocol::Durability;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::random::Random;
use corelog_rig::brokers::network::Network;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::drivers::corelog::Corelog;
use corelog_rig::faults::{Fault, Injector, outage, prove, wait_for_all};
use corelog_rig::history::{History, Partition};
use corelog_rig::run::Run;

use crate::support::{corelogd, in_folder, scaled, seed};

const BROKERS: usize = 3;

struct Inflicted {
    kind: Fault,
    /// Partitions that the broker led.
    led: Vec<Partition>,
    from: u64,
    /// End of the quiet period after the fault.
    until: u64,
}

#[test]
fn records_of_a_quorum_survive_one_fault_after_another() -> Result<()> {
    in_folder(|folder| {
        let mut injector = Injector::new(seed());
        let faults = shuffled_faults(&mut injector.random);

        // One extra address, for a replacement broker.
        let network = if faults.contains(&Fault::Isolate) {
            Network::namespaces(BROKERS + 1)?
        } else {
            Network::loopback(BROKERS + 1)?
        };
        let mut config = base_config(1);
        config.memory.io_bytes = 1 << 20;
        config.log.segment_bytes = 4 << 20;
        let mut brokers = Brokers::in_network(corelogd(), folder, BROKERS, &config, network)?;
        if faults.contains(&Fault::Fill) {
            brokers.separate_disks(16 << 30)?;
        }
        brokers.start_all()?;

        let is_promise = |level| level == Durability::QuorumDurable;
        let result = prove(
            &mut brokers,
            scaled(500.0, 1_000.0, 500.0),
            is_promise,
            |run, brokers, driver| {
                // Planned operations come first, so that a failure there has no other cause.
                let begin = run.now();
                let mut inflicted = Vec::new();
                for kind in Fault::PLANNED.into_iter().cycle().take(scaled(2, 8, 50)) {
                    inflicted.push(inflict(
                        inflicted.len() + 1,
                        kind,
                        &mut injector,
                        run,
                        brokers,
                        driver,
                    )?);
                }
                end_operations(run, begin);

                for kind in faults {
                    inflicted.push(inflict(
                        inflicted.len() + 1,
                        kind,
                        &mut injector,
                        run,
                        brokers,
                        driver,
                    )?);
                }
                print_outages(&run.results().history, &run.scenario.partitions(), &inflicted);
                Ok(())
            },
        )?;
        ensure!(result.disks >= BROKERS as u64, "only {} disks were read", result.disks);
        Ok(())
    })
}

fn shuffled_faults(random: &mut Random) -> Vec<Fault> {
    let mut faults = vec![Fault::Kill; scaled(1, 10, 300)];
    faults.extend(vec![Fault::Pause; scaled(1, 4, 100)]);
    let cuts = [Fault::Isolate, Fault::BlockOutgoing, Fault::Isolate, Fault::BlockIncoming];
    faults.extend(cuts.into_iter().cycle().take(scaled(0, 4, 100)));
    faults.extend(vec![Fault::Fill; scaled(0, 2, 5)]);
    for at in (1..faults.len()).rev() {
        faults.swap(at, random.below(at as u64 + 1) as usize);
    }
    faults
}

/// Chooses a broker, inflicts the fault, and waits until all partitions are available again.
fn inflict(
    number: usize,
    kind: Fault,
    injector: &mut Injector,
    run: &Run<'_>,
    brokers: &mut Brokers,
    driver: &Corelog,
) -> Result<Inflicted> {
    let members = brokers.members();
    let mut at = injector.random.below(members.len() as u64) as usize;
    let mut led = led_by(driver, brokers.id(members[at]))?;
    // Three out of four faults hit a broker that leads partitions.
    while led.is_empty() && injector.random.below(4) > 0 {
        at = (at + 1) % members.len();
        led = led_by(driver, brokers.id(members[at]))?;
    }

    let broker = brokers.id(members[at]);
    println!("{number:>4}: {kind} broker {broker}, which leads {} partitions", led.len());
    let from = run.now();
    injector.inflict(brokers, kind, members[at])?;
    let service = wait_for_all(run, brokers)?;
    println!("      all partitions serve {service:.0?} after its end");

    injector.sleep(200..=1200);
    Ok(Inflicted { kind, led, from, until: run.now() })
}

/// The records sent so far were only exposed to planned operations. Within two seconds, they are on all disks.
fn end_operations(run: &Run<'_>, begin: u64) {
    run.results().history.expect_no_loss(begin..run.now());
    std::thread::sleep(std::time::Duration::from_secs(2));
}

fn led_by(driver: &Corelog, broker: BrokerId) -> Result<Vec<Partition>> {
    let led = driver.partitions()?.into_iter().filter(|(_, place)| place.broker == broker);
    Ok(led.map(|(partition, _)| partition).collect())
}

/// Prints the longest time between two acknowledgments, by kind of fault, for partitions that the broker led.
fn print_outages(history: &History, partitions: &[Partition], faults: &[Inflicted]) {
    println!("\nWithout an acknowledgment, per partition that the broker led:");
    let mut outages: BTreeMap<Fault, Vec<outage::Outage>> = BTreeMap::new();
    for partition in partitions {
        let times = history.acknowledged_at(*partition, Durability::QuorumDurable);
        for (number, fault) in (1..).zip(faults).filter(|(_, it)| it.led.contains(partition)) {
            let longest = outage::longest(number, &times, fault.from, fault.until);
            outages.entry(fault.kind).or_default().extend(longest);
        }
    }
    for (kind, mut outages) in outages {
        if !outages.is_empty() {
            println!("  {:<32}{}", kind.to_string(), outage::summary(&mut outages));
        }
    }
}
