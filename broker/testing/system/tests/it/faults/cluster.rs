//! `check cluster-faults`: the brokers of a cluster suffer one fault after another. First come planned operations, then
//! kills, frozen processes, cut networks and full disks in random order.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use corelog_protocol::Durability;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::random::Random;

use corelog_rig::faults::fault::Fault;
use corelog_rig::faults::fault::Kind;
use corelog_rig::faults::fault::inflict;
use corelog_rig::faults::fault::sleep_between;
use corelog_rig::faults::examine;
use corelog_rig::faults::load;
use corelog_rig::faults::outage;
use corelog_rig::faults::report;
use corelog_rig::faults::wait_for_service;
use corelog_rig::brokers::network::Network;
use corelog_rig::brokers::Brokers;
use corelog_rig::brokers::Program;
use corelog_rig::brokers::base_config;
use corelog_rig::drivers::corelog::Corelog;
use corelog_rig::run::Prepared;
use corelog_rig::run::Progress;
use corelog_rig::run::Run;
use corelog_rig::history::History;
use corelog_rig::history::Partition;
use crate::place;
use corelog_rig::report::thousands;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Folder on the disk to use (default: under target/)
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Program of the brokers (default: corelogd beside this program)
    #[arg(long)]
    broker: Option<PathBuf>,
    /// `kill -9` of a broker, and its restart
    #[arg(long, default_value_t = 20)]
    kills: u32,
    /// A broker frozen for 1 to 3 s
    #[arg(long, default_value_t = 10)]
    pauses: u32,
    /// Number of times that a broker is cut off from the cluster, half of them in one direction only; needs root
    #[arg(long, default_value_t = 0)]
    partitions: u32,
    /// A broker whose disk is full for 2 to 8 s, half of them killed and started meanwhile; needs root, and gives each
    /// broker a file system of its own
    #[arg(long, default_value_t = 0)]
    full_disks: u32,
    /// Planned operations before all faults: stop and start a broker, transfer a lane's leadership, drain a broker,
    /// replace a broker by a new one. They may lose nothing at any level, and no send may fail
    #[arg(long, default_value_t = 0)]
    operations: u32,
    /// Determines faults, brokers and times (default: from the clock)
    #[arg(long)]
    seed: Option<u64>,
    /// Records per second
    #[arg(long, default_value_t = 2000.0)]
    per_second: f64,
    /// Shards of each broker
    #[arg(long, default_value_t = 1)]
    shards: usize,
    /// Keep data and logs even if nothing is wrong
    #[arg(long)]
    keep: bool,
}

const BROKERS: usize = 3;

/// Returns whether no rule is broken.
pub fn run(arguments: &Arguments) -> Result<bool> {
    let mut folder = place::temporary_folder(arguments.dir.as_deref())?;
    let outcome = run_in(arguments, folder.path());
    if arguments.keep || !matches!(outcome, Ok(true)) {
        folder.disable_cleanup(true);
        println!("Data and logs are kept in {}.", folder.path().display());
    }
    outcome
}

fn run_in(arguments: &Arguments, folder: &Path) -> Result<bool> {
    let seed = arguments.seed.unwrap_or_else(corelog_rig::unix_nanos);
    println!("{}", corelog_rig::conditions::machine());
    println!("seed {seed}, data and logs in {}", folder.display());
    // One address more, for a broker that replaces another.
    let network = match arguments.partitions {
        0 => Network::loopback(BROKERS + 1)?,
        _ => Network::namespaces(BROKERS + 1)?,
    };
    let mut config = base_config(arguments.shards);
    config.memory.io_bytes = 1 << 20;
    config.log.segment_bytes = 4 << 20;
    let program = Program::corelogd(arguments.broker.as_deref());
    let mut brokers = Brokers::in_network(program, folder, BROKERS, &config, network)?;
    if arguments.full_disks > 0 {
        brokers.separate_disks()?;
    }
    brokers.start_all()?;
    let (scenario, streams) = load(arguments.per_second);
    let driver =
        Corelog::connect(&brokers.addresses(), &brokers.add_load_user()?, &scenario.messages)?;
    let history =
        History::new(seed, &streams).promising(|level| level == Durability::QuorumDurable);
    let mut faults = Vec::new();
    let (ended, finished) =
        Prepared::new(&scenario, &driver, history)?.run(Progress::Hidden, |run| {
            // An error ends the faults, and not the check.
            Ok(inflict_all(arguments, seed, run, &mut brokers, &driver, &mut faults))
        })?;
    print_outages(&finished.results.history, &scenario.partitions(), &faults);
    let (result, mut failures) =
        examine(&driver, &mut brokers, finished, |step| println!("{step}"))?;
    failures.extend(ended.err().map(|error| format!("{error:#}")));
    let is_good = report(&result, &failures) && result.disks >= BROKERS as u64;
    println!("{} faults.", faults.len());
    if is_good {
        println!(
            "Proved: every record that a quorum's disks acknowledged is there, once, in order and \
             at its offset, on two disks at least, and the same on each. What a consumer read has \
             not changed. Nothing is there that was not sent."
        );
    }
    Ok(is_good)
}

/// The faults in their order. Planned operations come first: a failure there has no other cause.
fn plan(arguments: &Arguments, random: &mut Random) -> Vec<Kind> {
    let mut faults = vec![Kind::Kill; arguments.kills as usize];
    faults.extend(vec![Kind::Pause; arguments.pauses as usize]);
    let cuts = [Kind::Isolate, Kind::BlockOutgoing, Kind::Isolate, Kind::BlockIncoming];
    faults.extend(cuts.into_iter().cycle().take(arguments.partitions as usize));
    faults.extend(vec![Kind::Fill; arguments.full_disks as usize]);
    for at in (1..faults.len()).rev() {
        faults.swap(at, random.below(at as u64 + 1) as usize);
    }
    let planned = Kind::PLANNED.into_iter().cycle().take(arguments.operations as usize);
    planned.chain(faults).collect()
}

fn inflict_all(
    arguments: &Arguments,
    seed: u64,
    run: &Run<'_>,
    brokers: &mut Brokers,
    driver: &Corelog,
    faults: &mut Vec<Fault>,
) -> Result<()> {
    let mut random = Random::new(seed);
    let plan = plan(arguments, &mut random);
    let partitions: Vec<_> =
        run.scenario.partitions().into_iter().map(|at| (at, Durability::QuorumDurable)).collect();
    wait_for_service(run, brokers, &partitions)?;
    let (begin, total) = (run.now(), plan.len());
    for (number, kind) in (1..).zip(plan) {
        if !kind.is_planned() && faults.last().is_some_and(|last| last.kind.is_planned()) {
            end_operations(run, begin);
        }
        sleep_between(&mut random, 200, 1200);
        let members = brokers.members();
        let mut at = random.below(members.len() as u64) as usize;
        let mut led = led_by(driver, brokers.id(members[at]))?;
        // Three of four faults hit a broker that leads partitions.
        while led.is_empty() && random.below(4) > 0 {
            at = (at + 1) % members.len();
            led = led_by(driver, brokers.id(members[at]))?;
        }
        let from = run.now();
        if let Some(last) = faults.last_mut() {
            last.until = from;
        }
        println!(
            "{number:>4} of {total}: {kind} broker {}, which leads {} partitions",
            brokers.id(members[at]),
            led.len()
        );
        faults.push(Fault { kind, led, from, until: u64::MAX });
        inflict(kind, members[at], brokers, driver, &mut random)?;
        let over = run.now();
        let service = wait_for_service(run, brokers, &partitions)?;
        println!(
            "              over after {} ms; all partitions serve {} ms later; {} acknowledged so far",
            (over - from) / 1_000_000,
            service.as_millis(),
            thousands(run.results().totals.acknowledged as f64)
        );
    }
    sleep_between(&mut random, 1000, 1500);
    if let Some(last) = faults.last_mut() {
        last.until = run.now();
        if last.kind.is_planned() {
            end_operations(run, begin);
        }
    }
    brokers.check()
}

/// Records sent so far have met planned operations alone. Within two seconds they are on all disks.
fn end_operations(run: &Run<'_>, begin: u64) {
    run.results().history.expect_no_loss(begin..run.now());
    std::thread::sleep(std::time::Duration::from_secs(2));
}

fn led_by(driver: &Corelog, broker: BrokerId) -> Result<Vec<Partition>> {
    let led = driver.partitions()?.into_iter().filter(|(_, place)| place.broker == broker);
    Ok(led.map(|(partition, _)| partition).collect())
}

/// Prints the longest time between two acknowledgments, by kind of fault, for partitions that the broker led.
fn print_outages(history: &History, partitions: &[Partition], faults: &[Fault]) {
    println!("\nWithout an acknowledgment, per partition that the broker led:");
    let mut outages: BTreeMap<Kind, Vec<outage::Outage>> = BTreeMap::new();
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
