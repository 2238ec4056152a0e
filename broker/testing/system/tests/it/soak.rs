//! A light mixed load on three secured brokers with a bucket, and one fault in each round. Needs kcat and MinIO.
//!
//! No acknowledged record may be lost, and a broker's memory usage and open file count must stay flat.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::drivers::corelog::Corelog;
use corelog_rig::faults::{Fault, Injector, read_everything, report, wait_for_all};
use corelog_rig::history::History;
use corelog_rig::latency::median;
use corelog_rig::run::{Prepared, Progress};
use corelog_rig::scenario::Scenario;
use corelog_rig::schedule::Plan;
use corelog_rig::{eventually, os};

use crate::support::bank::Bank;
use crate::support::hosts::log_in;
use crate::support::minio::MinIo;
use crate::support::mixed_load::MixedLoad;
use crate::support::shell::{Shell, is_caught_up};
use crate::support::{corelogd, in_folder, scaled, seed};

#[derive(Clone, Copy, Debug)]
enum Disturbance {
    Broker(Fault, usize),
    KillStore,
    PauseStore,
    KillWorkers,
}

/// The first broker is never restarted, so that a leak can accumulate.
const CYCLE: [Disturbance; 10] = [
    Disturbance::Broker(Fault::Kill, 1),
    Disturbance::Broker(Fault::Pause, 0),
    Disturbance::Broker(Fault::Restart, 2),
    Disturbance::KillStore,
    Disturbance::Broker(Fault::Pause, 1),
    Disturbance::Broker(Fault::Kill, 2),
    Disturbance::PauseStore,
    Disturbance::Broker(Fault::Restart, 1),
    Disturbance::KillWorkers,
    Disturbance::Broker(Fault::Pause, 2),
];

/// Only complete segments are evicted from the disks. The budget is small, since a cache that is still filling looks
/// like a leak. So do the holes that freed buffers leave in glibc's heap, which keep growing for minutes. With a low
/// mmap threshold, glibc returns these buffers to the kernel, and the resident size follows the live memory.
const SETTINGS: [(&str, &str); 5] = [
    ("CORELOG_ADMIN_LISTEN", "off"),
    ("CORELOG_SHARDS", "1"),
    ("CORELOG_LOG_SEGMENT_BYTES", "1MiB"),
    ("CORELOG_MEMORY_SHARD_BYTES", "64MiB"),
    ("MALLOC_MMAP_THRESHOLD_", "65536"),
];

/// Readers of a topic that is written once, at the start.
const ARCHIVE_READERS: [&str; 2] = [
    "corelog consume archive --profile reader.profile --timeout 60s",
    "kcat -F reader.properties -b $KAFKA -C -t archive -o beginning -e -q",
];

/// One broker's resource usage at the end of each round.
#[derive(Default)]
struct Samples {
    megabytes: Vec<f64>,
    open_files: Vec<f64>,
}

#[test]
fn nothing_is_lost_and_nothing_leaks() -> Result<()> {
    in_folder(soak)
}

fn soak(folder: &Path) -> Result<()> {
    let rounds = scaled(1, 3, 6) * CYCLE.len();
    let round_time = Duration::from_secs(scaled(6, 6, 60));
    let mut store = MinIo::running(folder)?;
    let (mut brokers, shell) = start_brokers(folder, &store)?;
    let archive = write_archive(&shell)?;
    shell.run(&format!(
        "corelog bucket attach {} --local-retention {:?} --point-interval {round_time:?} \
         --keep-points {:?} --yes --wait 5m",
        store.url("cluster"),
        2 * round_time,
        5 * round_time,
    ))?;

    let mut banks = Bank::open_both(&shell)?;
    let load = MixedLoad::start(&shell, round_time / 6)?;
    let mut injector = Injector::new(seed());
    let mut samples: [Samples; 3] = Default::default();

    beside_lasting_clients(&mut brokers, round_time, |brokers| {
        for (round, disturbance) in CYCLE.into_iter().cycle().take(rounds).enumerate() {
            let began = Instant::now();
            banks.iter_mut().try_for_each(|bank| bank.send(20))?;

            // A read of the archive may fail during a fault, but must never be wrong.
            let reader = ARCHIVE_READERS[injector.random.below(2) as usize];
            let read = thread::scope(|scope| {
                let reader = scope.spawn(|| shell.retry(reader));
                disturb(disturbance, &mut injector, brokers, &mut store, &mut banks)?;
                os::join(reader)
            })?;
            ensure!(read == archive, "`{reader}` misreads the archive");

            shell.await_json("corelog cluster status", is_caught_up)?;
            load.await_progress()?;
            thread::sleep(round_time.saturating_sub(began.elapsed()));
            brokers.check()?;

            for (at, samples) in samples.iter_mut().enumerate() {
                samples.add(brokers, at)?;
            }
            println!("after round {round}: {disturbance:?}");
        }
        Ok(())
    })?;

    load.stop()?.verify(&shell)?;
    banks.iter_mut().try_for_each(Bank::verify)?;

    eventually(|| shell.expect_nowhere("archived-record", "[1-3]/data"))?;
    for reader in ARCHIVE_READERS {
        ensure!(shell.run(reader)? == archive, "`{reader}` misreads the evicted archive");
    }
    shell.run("corelog bucket checkpoint --wait 5m; corelog bucket verify --wait 5m")?;
    shell.expect_nowhere("panicked", "*.log */corelogd.log")?;
    shell.expect_nowhere("denied a request: User:reader", "*/corelogd.log")?;
    samples.iter().try_for_each(Samples::verify_level)
}

fn start_brokers(folder: &Path, store: &MinIo) -> Result<(Brokers, Shell)> {
    let mut brokers = Brokers::new(corelogd(), folder, 3, &base_config(1))?;
    brokers.open_kafka_ports()?;
    let mut shell = Shell::new(&brokers);
    shell.run("corelogd init ${CORELOG_BROKER//,/ }")?;
    log_in(&mut brokers, &mut shell, "admin.profile")?;

    let mut variables = store.variables();
    variables.extend(SETTINGS.map(|(name, value)| (name.into(), value.into())));
    for at in brokers.members() {
        let line = format!(
            "corelogd --config ../cluster/corelogd.toml --data data --listen {} --kafka-listen {}",
            brokers.addresses()[at],
            brokers.kafka_addresses()[at],
        );
        brokers.set_command_line(at, &line);
        brokers.set_variables(at, &variables);
    }
    brokers.start_all()?;
    Ok((brokers, shell))
}

/// Returns the records of the topic `archive`, once all brokers have them on their disks.
fn write_archive(shell: &Shell) -> Result<String> {
    shell.retry("corelog topic create archive --if-missing")?;
    shell.run(
        "umask 077
        corelog user add reader --consume archive >reader.profile
        corelog user add kafka-reader --consume archive --format librdkafka >reader.properties",
    )?;

    let archive: String = (0..500).map(|at| format!("archived-record-{at:01000}\n")).collect();
    shell.feed("corelog produce archive", &archive)?;
    shell.retry("for data in [1-3]/data; do grep -rq archived-record $data; done")?;
    Ok(archive)
}

/// Runs clients that stay alive through all faults, and reads back all their records at the end.
fn beside_lasting_clients(
    brokers: &mut Brokers,
    round_time: Duration,
    faults: impl FnOnce(&mut Brokers) -> Result<()>,
) -> Result<()> {
    // About 5 MB per round, which seals a segment in each lane.
    let per_second = 1_200.0 / round_time.as_secs_f64();
    let mut scenario = Scenario::new(Plan::Constant { per_second }, f64::INFINITY);
    scenario.records.bytes = 4 << 10;
    scenario.topics.partitions = 6;

    let profile = brokers.add_load_user()?;
    let driver = Corelog::connect(&brokers.addresses(), &profile, &scenario.records)?;
    let history = History::new(1, &scenario.streams());
    let (_, finished) =
        Prepared::new(&scenario, &driver, history)?.run(Progress::Hidden, |run| {
            faults(brokers)?;
            wait_for_all(run, brokers)
        })?;

    let mut history = finished.results.history;
    let partitions = scenario.partitions();
    history.add_reading(read_everything(&driver, &partitions, history.content())?);
    ensure!(report(&history.check(&partitions), &[]), "the lasting clients have lost records");
    Ok(())
}

fn disturb(
    disturbance: Disturbance,
    injector: &mut Injector,
    brokers: &mut Brokers,
    store: &mut MinIo,
    banks: &mut [Bank],
) -> Result<()> {
    let length = Duration::from_secs(scaled(2, 2, 5));
    match disturbance {
        Disturbance::Broker(fault, at) => {
            injector.begin(brokers, fault, at)?;
            thread::sleep(length);
            injector.end_all(brokers)
        }
        Disturbance::KillStore => {
            store.kill()?;
            thread::sleep(length);
            store.start()
        }
        Disturbance::PauseStore => store.pause(length),
        Disturbance::KillWorkers => banks.iter_mut().try_for_each(Bank::replace_worker),
    }
}

impl Samples {
    fn add(&mut self, brokers: &Brokers, at: usize) -> Result<()> {
        let process = brokers.process(at).context("a broker is down")?;
        let open_files = fs::read_dir(format!("/proc/{process}/fd"))?.count();
        let megabytes = brokers.resident_bytes(at) as f64 / 1e6;
        print!("{megabytes:6.1} MB {open_files:4} files | ");

        self.megabytes.push(megabytes);
        self.open_files.push(open_files as f64);
        Ok(())
    }

    /// Compares the last cycle of faults with the second one. The first one warms the broker up.
    fn verify_level(&self) -> Result<()> {
        // The connections of short-lived clients come and go, so the open file count gets a wider margin.
        for (name, values, ratio_max) in
            [("memory", &self.megabytes, 1.1), ("open files", &self.open_files, 1.2)]
        {
            let cycles: Vec<_> =
                values.chunks(CYCLE.len()).map(|cycle| median(cycle.to_vec())).collect();
            println!("{name}, median of each cycle: {cycles:.1?}");
            if let [_, second, .., last] = cycles[..] {
                ensure!(last <= second * ratio_max, "{name}: grown from {second} to {last}");
            }
        }
        Ok(())
    }
}
