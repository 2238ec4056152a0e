//! Workers and leaders are killed while a queue is being processed. The workers' logs must then explain every
//! redelivery.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog::queue::{Ack, QueueConfig, QueueStatus, Receipt};
use corelog_protocol::random::Random;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::faults::{Fault, Injector};
use corelog_rig::report::Bounds;
use corelog_rig::unix_nanos;
use corelog_testhost::TestProcess;
use serde::{Deserialize, Serialize};

use super::{create, fill, total};
use crate::application::{self, Application};
use crate::support::{corelogd, in_folder, scaled};

const WORKERS: usize = 20;
const BATCH: usize = 10;
const WORK: Duration = Duration::from_millis(40);
const LEASE: Duration = Duration::from_secs(2);
/// A worker is killed in each round, and a leader in every tenth.
const ROUND: Duration = Duration::from_millis(300);
const DRAIN_TIME_MAX: Duration = Duration::from_secs(600);

/// A line of a worker's log.
#[derive(Serialize, Deserialize)]
enum Event {
    /// Receipts with their delivery counts, and the time at which the worker began to wait for them.
    Leased { jobs: Vec<(String, u32)>, since: u64 },
    /// The outcome of accepting these jobs.
    Answered { is_confirmed: bool, at: u64 },
}

struct Delivery {
    count: u32,
    since: u64,
    /// `None` if the worker was killed first.
    answer: Option<(bool, u64)>,
}

/// A time interval during which a partition got a new epoch.
struct Failover {
    partition: u32,
    after: u64,
    before: u64,
}

fn config() -> QueueConfig {
    let mut config = QueueConfig::new("jobs");
    (config.settings.lease_ms, config.settings.deliveries_max) = (LEASE.as_millis() as u32, 0);
    // Without renewals, the lease of a slow batch expires.
    config.processing_max = LEASE / 8;
    config
}

/// Occasionally a worker takes longer than its lease.
#[test]
#[ignore = "a process of the test below"]
fn worker() -> Result<()> {
    let Some(application) = Application::open()? else { return Ok(()) };
    let mut worker = application.client.queue(config())?;
    let mut random = Random::new(unix_nanos());
    let mut since = unix_nanos();
    while !application.must_end() {
        let jobs = worker.recv_batch_blocking(BATCH, Duration::from_millis(100))?;
        if jobs.is_empty() {
            continue;
        }
        application.log(Event::Leased {
            jobs: jobs.iter().map(|it| (it.receipt().to_string(), it.deliveries())).collect(),
            since,
        });
        sleep(if random.below(500) == 0 { LEASE + WORK } else { WORK });
        let is_confirmed = worker.answer(jobs, &Ack::Accept).wait().is_ok();
        since = unix_nanos();
        application.log(Event::Answered { is_confirmed, at: since });
    }
    Ok(())
}

fn start_worker(brokers: &Brokers, logs: &mut Vec<PathBuf>) -> Result<TestProcess> {
    let log = brokers.folder.join(format!("worker-{}.log", logs.len()));
    let process = application::start("queues::faults::worker", brokers, &log);
    logs.push(log);
    process
}

#[test]
fn each_job_is_accepted_once_while_workers_and_leaders_are_killed() -> Result<()> {
    in_folder(|folder| {
        let mut brokers = Brokers::running(corelogd(), folder, 3, &base_config(1))?;
        work_off(scaled(5_000, 100_000, 100_000), &mut brokers)
    })
}

fn work_off(jobs: u64, brokers: &mut Brokers) -> Result<()> {
    let (config, mut random, mut logs) = (config(), Random::new(1), Vec::new());
    let client = create(brokers, &config, 6)?;
    fill(&client, &config.topic, jobs, || None)?;
    let (mut seen_at, mut places) =
        (unix_nanos(), client.admin().describe_topic(&config.topic)?.places);
    let mut workers =
        (0..WORKERS).map(|_| start_worker(brokers, &mut logs)).collect::<Result<Vec<_>>>()?;

    let begin = Instant::now();
    let mut injector = Injector::new(1);
    let mut failovers = Vec::new();
    let mut leaders_killed = 0;
    while total(&client, &config, QueueStatus::unfinished)? > 0 {
        ensure!(
            begin.elapsed() < DRAIN_TIME_MAX,
            "the queue is not finished after {DRAIN_TIME_MAX:?}"
        );
        let mut victim = workers.swap_remove(random.below(WORKERS as u64) as usize);
        ensure!(victim.try_wait()?.is_none(), "a worker has failed");
        drop(victim);
        workers.push(start_worker(brokers, &mut logs)?);
        if logs.len() % 10 == 3 {
            let leader = places[random.below(places.len() as u64) as usize].broker;
            if let Some(at) = brokers.index_of(leader) {
                injector.begin(brokers, Fault::Kill, at)?;
                leaders_killed += 1;
            }
        } else if logs.len() % 10 == 6 {
            injector.end_all(brokers)?;
        }

        sleep(ROUND);
        let after = std::mem::replace(&mut seen_at, unix_nanos());
        let old =
            std::mem::replace(&mut places, client.admin().describe_topic(&config.topic)?.places);
        let changed =
            (0..).zip(old.iter().zip(&places)).filter(|(_, (old, new))| old.epoch != new.epoch);
        failovers.extend(changed.map(|(partition, _)| Failover {
            partition,
            after,
            before: unix_nanos(),
        }));
    }
    workers.iter_mut().for_each(|it| drop(it.stdin.take()));
    for mut worker in workers {
        ensure!(worker.wait()?.success(), "a worker has failed");
    }
    let killed = logs.len() - WORKERS;
    println!(
        "{jobs} jobs in {:.0?}: {killed} workers and {leaders_killed} leaders killed",
        begin.elapsed()
    );
    let deliveries = read(&logs)?;
    let processed: BTreeSet<_> = deliveries.keys().map(|it| (it.partition, it.offset)).collect();
    let accepted = total(&client, &config, |it| it.accepted)?;

    let mut bounds = Bounds::default();
    bounds.at_most("jobs that no worker got", jobs.abs_diff(processed.len() as u64), 0, |it| {
        it.to_string()
    });
    bounds
        .at_most("jobs not accepted exactly once", jobs.abs_diff(accepted), 0, |it| it.to_string());
    explain(&deliveries, &failovers, killed, &mut bounds);
    bounds.require()
}

fn read(logs: &[PathBuf]) -> Result<BTreeMap<Receipt, Delivery>> {
    let mut deliveries = BTreeMap::new();
    for log in logs {
        let mut events = application::events(log)?.into_iter();
        while let Some(Event::Leased { jobs, since }) = events.next() {
            let answer = match events.next() {
                Some(Event::Answered { is_confirmed, at }) => Some((is_confirmed, at)),
                _ => None,
            };
            for (receipt, count) in jobs {
                let earlier =
                    deliveries.insert(receipt.parse()?, Delivery { count, since, answer });
                ensure!(earlier.is_none(), "two workers got the receipt {receipt}");
            }
        }
    }
    Ok(deliveries)
}

fn explain(
    deliveries: &BTreeMap<Receipt, Delivery>,
    failovers: &[Failover],
    killed: usize,
    bounds: &mut Bounds,
) {
    let [
        mut deaths,
        mut timeouts,
        mut by_failover,
        mut after_acceptance,
        mut unexplained,
        mut unseen,
    ] = [0; 6];
    let mut previous = None;
    for (receipt, delivery) in deliveries {
        let job = (receipt.partition, receipt.offset);
        let earlier = previous.replace((job, delivery)).filter(|it| it.0 == job).map(|it| it.1);
        unseen += delivery.count.saturating_sub(earlier.map_or(0, |it| it.count) + 1) as usize;
        let Some(earlier) = earlier else { continue };
        let has_failed_over = |until| {
            failovers
                .iter()
                .any(|it| it.partition == job.0 && it.after <= until && earlier.since <= it.before)
        };
        *match earlier.answer {
            Some((true, _)) => &mut after_acceptance,
            _ if delivery.count <= earlier.count => &mut unexplained,
            None => &mut deaths,
            Some((_, at)) if has_failed_over(at) => &mut by_failover,
            Some((_, at)) if at - earlier.since >= LEASE.as_nanos() as u64 => &mut timeouts,
            Some(_) => &mut unexplained,
        } += 1;
    }
    println!(
        "redeliveries: {deaths} after a worker's death, {timeouts} after a timeout, {by_failover} after a failover"
    );
    let show = |it: usize| it.to_string();
    bounds.at_most("deliveries after an acceptance", after_acceptance, 0, show);
    bounds.at_most("redeliveries without a cause", unexplained, 0, show);
    // A killed worker can lose one reply, and a failover can lose one reply per worker.
    bounds.at_most(
        "deliveries lost on their way",
        unseen,
        BATCH * (killed + WORKERS * failovers.len()),
        show,
    );
}
