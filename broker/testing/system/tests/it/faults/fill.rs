//! `check kill-cycles --fill-gib`: how long recovery takes after much was written.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use corelog_protocol::Durability;

use super::kill::Arguments;
use corelog_rig::brokers::Brokers;
use corelog_rig::brokers::Program;
use corelog_rig::brokers::base_config;
use corelog_rig::conditions::Watch;
use corelog_rig::floor::Cores;
use corelog_rig::load;
use corelog_rig::load::Shape;
use corelog_rig::load::Span;
use corelog_rig::rounds::Subject;

const RECOVERY_MAX: Duration = Duration::from_secs(5);
const GIB: f64 = (1_u64 << 30) as f64;

/// Fills a broker, kills it under load, and measures the time from its start to the first durable acknowledgment.
pub fn run(arguments: &Arguments, folder: &Path, gib: f64) -> Result<bool> {
    let config = base_config(1);
    let program = Program::corelogd(arguments.broker.as_deref());
    let mut subject = Subject::new(Brokers::running(program, folder, 1, &config)?, 16)?;
    subject.target.level = Durability::LeaderDurable;
    let core = Cores::choose().load;
    let begin = Instant::now();
    while bytes_in(folder)? < gib * GIB {
        let span = Span { warm_up: Duration::ZERO, measured: Duration::from_secs(1) };
        let outcome = load::run_beside(&Shape::BATCHES, &subject.target, span, core)?;
        ensure!(outcome.batches != 0, "the broker took nothing for a second");
        eprintln!(
            "{:.1} of {gib} GiB after {:.0} s, {:.0} MB/s",
            bytes_in(folder)? / GIB,
            begin.elapsed().as_secs_f64(),
            outcome.megabytes_per_second()
        );
    }
    std::thread::scope(|scope| {
        let span = Span { warm_up: Duration::ZERO, measured: Duration::from_secs(5) };
        let target = subject.target.clone();
        let load = scope.spawn(move || load::run(&Shape::BATCHES, &target, span, None));
        std::thread::sleep(Duration::from_millis(700));
        subject.brokers.kill(0)?;
        match load.join() {
            Ok(Err(_)) => Ok(()),
            _ => bail!("the kill did not hit a broker under load"),
        }
    })?;

    let held = bytes_in(folder)?;
    let watch = Watch::start();
    let begin = Instant::now();
    let start = subject.brokers.start(0)?;
    let span = Span { warm_up: Duration::ZERO, measured: Duration::from_millis(1) };
    subject.target.partitions.truncate(1);
    load::run_beside(&Shape::ONE_AT_A_TIME, &subject.target, span, core)?;
    let recovery = begin.elapsed();
    let is_met = recovery < RECOVERY_MAX;
    println!(
        "{:.2} GiB of segments: answers a hello after {} ms, first durable acknowledgment after \
         {} ms; {}. The bound of {} s is {}.",
        held / GIB,
        start.as_millis(),
        recovery.as_millis(),
        watch.stop(),
        RECOVERY_MAX.as_secs(),
        if is_met { "met" } else { "NOT met" },
    );
    Ok(is_met)
}

/// Size of all files in a folder and below.
fn bytes_in(folder: &Path) -> Result<f64> {
    let mut bytes = 0.0;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let facts = match entry.metadata() {
            // The broker renames and removes segments meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            facts => facts?,
        };
        bytes += if facts.is_dir() { bytes_in(&entry.path())? } else { facts.len() as f64 };
    }
    Ok(bytes)
}
