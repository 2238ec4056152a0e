//! A single run. Several threads send records on a schedule, an equal number of threads read and verify them, and one
//! thread collects the results.
//!
//! The threads communicate through mailboxes that are drained every few milliseconds, so that neither a sender nor a
//! client waits for the results thread. Meanwhile, the caller's thread is free to act on the brokers.

mod disks;
mod faults;
mod jitter;
mod machine;
mod processes;
mod progress;
mod reading;
mod resources;
mod send;
mod work;

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, anyhow, ensure};
use corelog_protocol::ids::BrokerId;
pub use disks::Disks;
use faults::Inflicted;
pub use machine::Machine;
pub use processes::Processes;
use progress::Meter;
pub use progress::Progress;
pub use reading::{Batches, CatchUp};
pub use resources::Resources;
use send::{Outbox, share_of};

use crate::clock::Clock;
use crate::drivers::{About, Driver, Producer, Reader, ShardWork, TopicPlan};
use crate::history::{CheckResult, Content, History, Partition, ReadBatch, Stream};
use crate::interrupt::Interrupt;
use crate::mailbox::Mailbox;
use crate::os;
use crate::os::join;
use crate::results::{Results, Samples, Sent};
use crate::scenario::{FaultKind, Scenario};

/// Delay between creating the clients and sending the first record.
const LEAD_TIME: Duration = Duration::from_millis(50);

/// How often the mailboxes are emptied.
const TICK: Duration = Duration::from_millis(5);

/// How often a waiting thread checks whether the run has ended.
const POLL: Duration = Duration::from_millis(20);

/// How long to wait for outstanding responses and unread records after the last record was sent.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(40);

/// Shared state of the threads of a run.
pub struct Run<'a> {
    pub scenario: &'a Scenario,
    clock: Clock,
    streams: Vec<Stream>,
    content: Content,
    results: Mutex<Results>,
    outboxes: Vec<Outbox>,
    read: Mailbox<(Partition, ReadBatch)>,
    /// For each record that was never sent, the time at which it was due and the time at which the sender gave up.
    unsent: Mailbox<(u64, u64)>,
    read_errors: Mailbox<anyhow::Error>,
    /// Number of records from `read` that have been added to the results.
    read_count: AtomicU64,
    phase: AtomicU8,
    /// Stops sending early. The records already sent are still verified.
    interrupt: Interrupt,
}

/// A run's phases, in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Phase {
    Sending,
    /// An unbounded schedule stops in this phase.
    Ending,
    /// All records have been sent, but some are still unacknowledged or unread.
    Draining,
    Over,
}

impl Run<'_> {
    /// Nanoseconds since the first record was due.
    pub fn now(&self) -> u64 {
        self.clock.now()
    }

    pub fn results(&self) -> MutexGuard<'_, Results> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that were sent so far.
    pub fn sent(&self) -> u64 {
        self.outboxes.iter().map(|outbox| outbox.sent_count.load(Ordering::SeqCst)).sum()
    }

    fn answered(&self) -> u64 {
        self.outboxes.iter().map(|outbox| outbox.deliveries.count()).sum()
    }

    /// Number of records awaiting a response.
    pub fn in_flight(&self) -> u64 {
        self.sent().saturating_sub(self.answered())
    }

    fn has_reached(&self, phase: Phase) -> bool {
        self.phase.load(Ordering::SeqCst) >= phase as u8
            || phase == Phase::Ending && self.interrupt.is_raised()
    }

    /// Sleeps until the first record is due. Returns false if the run is aborted first.
    fn await_start(&self) -> bool {
        self.lasts_until(0.0)
    }

    /// Sleeps until the given time in the run. Returns false if the run finishes or is interrupted first.
    fn lasts_until(&self, seconds: f64) -> bool {
        let at = (seconds * 1e9) as u64;
        while !self.clock.until(at).is_zero() {
            if self.has_reached(Phase::Over) || self.interrupt.is_raised() {
                return false;
            }
            std::thread::sleep(self.clock.until(at).min(POLL));
        }
        true
    }

    fn advance(&self, phase: Phase) {
        self.phase.fetch_max(phase as u8, Ordering::SeqCst);
    }
}

/// A run whose topics have been created, and whose clients have discovered those topics.
pub struct Prepared<'a> {
    run: Run<'a>,
    driver: &'a dyn Driver,
    /// The clients of each thread.
    producers: Vec<Vec<Box<dyn Producer>>>,
    /// The verifying consumers, which together read every record.
    consumers: Vec<Box<dyn Reader>>,
    catch_up: Vec<Box<dyn Reader>>,
    fan_out: Vec<Box<dyn Reader>>,
}

/// The results of a run, and its open connections.
pub struct Finished {
    pub results: Results,
    pub catch_up: Vec<CatchUp>,
    pub fan_out: Vec<CatchUp>,
    /// Errors of the consumer.
    pub read_errors: Vec<anyhow::Error>,
    /// Records that the consumer has read.
    read_count: u64,
}

impl<'a> Prepared<'a> {
    /// `history` must cover the scenario's streams. See [`Scenario::streams`].
    pub fn new(scenario: &'a Scenario, driver: &'a dyn Driver, history: History) -> Result<Self> {
        Self::with_start(scenario, driver, history, None)
    }

    fn with_start(
        scenario: &'a Scenario,
        driver: &'a dyn Driver,
        history: History,
        start: Option<SystemTime>,
    ) -> Result<Self> {
        let content = history.content().clone();
        let plan = topic_plan(scenario, &content);
        driver.make_topics(&plan)?;

        let threads = scenario.records.threads;
        let partitions = scenario.partitions();
        let count = partitions.len() as u32;
        let consumers = match &scenario.readers.shared {
            None => (0..threads.min(count))
                .map(|thread| {
                    let share = share_of(count, thread, threads).map(|at| partitions[at as usize]);
                    driver.reader(&plan, &Vec::from_iter(share))
                })
                .collect::<Result<_>>()?,
            Some(shared) => (0..shared.readers())
                .map(|_| driver.shared_reader(&plan, shared))
                .collect::<Result<_>>()?,
        };
        let catch_up = (0..scenario.readers.catch_up).map(|_| driver.reader(&plan, &partitions));
        let catch_up = catch_up.collect::<Result<_>>()?;
        let fan_out = (0..scenario.readers.fan_out).map(|_| driver.reader(&plan, &partitions));
        let fan_out = fan_out.collect::<Result<_>>()?;

        let clock = Clock::starting_in(start.map_or(Ok(LEAD_TIME), time_until)?);
        let outboxes: Vec<_> = (0..threads).map(|_| Outbox::new(clock)).collect();
        let mut producers = Vec::new();
        for (thread, outbox) in (0..).zip(&outboxes) {
            let clients = share_of(scenario.records.clients(), thread, threads)
                .map(|_| driver.producer(&plan, Arc::clone(&outbox.deliveries)));
            producers.push(clients.collect::<Result<_>>()?);
        }

        let run = Run {
            scenario,
            clock,
            streams: history.streams(),
            content,
            results: Mutex::new(Results::new(scenario, history)),
            outboxes,
            read: Mailbox::default(),
            unsent: Mailbox::default(),
            read_errors: Mailbox::default(),
            read_count: AtomicU64::new(0),
            phase: AtomicU8::new(Phase::Sending as u8),
            interrupt: Interrupt::default(),
        };
        Ok(Self { run, driver, producers, consumers, catch_up, fan_out })
    }

    /// Sends, reads and verifies records while `meanwhile` runs on this thread. The run then continues until every
    /// record has received a response and has been read. An unbounded schedule stops when `meanwhile` returns.
    pub fn run<T>(
        self,
        progress: Progress,
        meanwhile: impl FnOnce(&Run<'_>) -> Result<T>,
    ) -> Result<(T, Finished)> {
        let Self { run, driver, producers, consumers, catch_up, fan_out } = self;
        let (value, catch_up, fan_out) = std::thread::scope(|scope| -> Result<_> {
            let run = &run;
            // Stop the other threads in every case, even after a panic.
            let guard = EndOnDrop(run);
            for consumer in consumers {
                scope.spawn(move || reading::consume(run, consumer));
            }
            let spawn = |reader| scope.spawn(move || reading::catch_up(run, reader));
            let catch_up: Vec<_> = catch_up.into_iter().map(spawn).collect();
            let spawn = |reader| scope.spawn(move || reading::follow(run, reader));
            let fan_out: Vec<_> = fan_out.into_iter().map(spawn).collect();
            let sending = scope.spawn(move || {
                std::thread::scope(|senders| {
                    for (thread, clients) in (0..).zip(producers) {
                        senders.spawn(move || send::send(run, thread, clients));
                    }
                });
                run.advance(Phase::Draining);
                Ok(())
            });
            let collecting = scope.spawn(move || collect(run, progress, driver));
            let value = meanwhile(run);
            if value.is_err() {
                run.advance(Phase::Over);
            } else if run.scenario.seconds.is_infinite() {
                run.advance(Phase::Ending);
            }
            let sent = join(sending);
            let collected = join(collecting);
            drop(guard);
            let catch_up = catch_up.into_iter().map(join).collect::<Result<Vec<_>>>();
            let fan_out = fan_out.into_iter().map(join).collect::<Result<Vec<_>>>();
            sent.and(collected)?;
            Ok((value?, catch_up?, fan_out?))
        })?;
        let mut read_errors = Vec::new();
        run.read_errors.take(&mut read_errors);
        let read_count = run.read_count.into_inner();
        let results = run.results.into_inner().unwrap_or_else(PoisonError::into_inner);
        Ok((value, Finished { results, catch_up, fan_out, read_errors, read_count }))
    }
}

/// Returns the time left until `start`. Fails if `start` has already passed.
pub fn time_until(start: SystemTime) -> Result<Duration> {
    start.duration_since(SystemTime::now()).map_err(|late| {
        anyhow!(
            "the time of --start-at passed {:.1?} ago: choose a later one on all machines",
            late.duration()
        )
    })
}

/// The common prefix of a run's topic names.
pub fn topic_prefix(seed: u64) -> String {
    format!("bench-{seed:x}")
}

fn topic_plan(scenario: &Scenario, content: &Content) -> TopicPlan {
    let topics = &scenario.topics;
    TopicPlan {
        prefix: topic_prefix(content.seed),
        count: topics.count,
        partitions: topics.partitions,
        pool: topics.pool.clone(),
        retention_bytes: (topics.retention_mib > 0).then_some(topics.retention_mib << 20),
        retention_ms: topics.retention_seconds.map(|seconds| u64::from(seconds) * 1_000),
    }
}

struct EndOnDrop<'a>(&'a Run<'a>);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.advance(Phase::Over);
    }
}

/// Drains the mailboxes into the results. Stops when the results are complete, or when nothing has changed for
/// [`ANSWER_TIME_MAX`].
fn collect(run: &Run<'_>, progress: Progress, driver: &dyn Driver) -> Result<()> {
    let mut meter = (progress == Progress::Shown).then(|| Meter::new(run.scenario));
    let mut last_change = Instant::now();
    let (mut sent, mut delivered, mut read, mut unsent) = (vec![], vec![], vec![], vec![]);
    let mut open = 0_u64;
    let mut in_order = reading::InOrder::default();
    loop {
        let is_last = run.has_reached(Phase::Draining);
        // Drain the reads before the sends, but add the reads to the results after the sends. That way, a record's send
        // is always added before its read.
        run.read.take(&mut read);
        for outbox in &run.outboxes {
            outbox.deliveries.take(&mut delivered);
            outbox.sent.take(&mut sent);
        }
        run.unsent.take(&mut unsent);
        let has_read = !read.is_empty();
        if run.scenario.readers.shared.is_some() {
            in_order.sort(&mut read);
        }
        let has_changed = has_read || !delivered.is_empty() || !sent.is_empty();
        if has_changed {
            last_change = Instant::now();
        }
        let mut results = run.results();
        open += sent.len() as u64;
        sent.drain(..).for_each(|sent| results.on_sent(sent));
        unsent.drain(..).for_each(|(due, at)| results.on_unsent(due, at));
        for delivery in delivered.drain(..) {
            open -= u64::from(delivery.count);
            results.on_delivery(&delivery);
        }
        for (partition, batch) in read.drain(..) {
            run.read_count.fetch_add(batch.records.len() as u64, Ordering::SeqCst);
            results.on_read(partition, batch);
        }
        if let Some(meter) = &mut meter {
            meter.update(run.now(), &results, driver);
        }
        let is_complete = open == 0 && !has_changed && is_last && results.history.unread() == 0;
        drop(results);
        let is_given_up = is_last && last_change.elapsed() > ANSWER_TIME_MAX;
        if is_complete || is_given_up || run.has_reached(Phase::Over) {
            return Ok(());
        }
        std::thread::sleep(TICK);
    }
}

/// The parameters of one measurement.
pub struct Attempt<'a> {
    /// The random seed, which is also part of the topic names.
    pub seed: u64,
    pub progress: Progress,
    pub interrupt: &'a Interrupt,
    /// When the first record is due. If `None`, the run starts as soon as the clients are ready.
    pub start: Option<SystemTime>,
}

/// The measurements of a run.
pub struct Measured {
    pub about: About,
    pub checked: CheckResult,
    /// Set if a broker has exited by itself. A cluster hides that from its clients, but the run has failed.
    pub crash: Option<String>,
    /// The broker that the disk faults have hit, if the bench has started it.
    pub degraded_broker: Option<BrokerId>,
    pub samples: Samples,
    /// The point in the run at which Ctrl-C stopped the sending.
    pub interrupted_at_seconds: Option<f64>,
    pub catch_up: Vec<CatchUp>,
    pub fan_out: Vec<CatchUp>,
    pub backlog: Option<CatchUp>,
    /// Bytes that the brokers read from disk, divided by the value bytes that all readers received. If the scenario has
    /// a backlog, only the reading of the backlog is counted. `None` if a process is unknown or was killed during the
    /// run.
    pub disk_read_per_byte: Option<f64>,
    pub conditions: Machine,
    /// Start of the run, in seconds since the Unix epoch.
    pub began: u64,
    /// Work of the broker's cores during the run.
    pub shards: Vec<ShardWork>,
    pub broker_cpu_seconds: Option<f64>,
    /// The brokers' resource usage over time. Empty for a short run, and for brokers that the bench did not start.
    pub resources: Vec<Resources>,
    /// Time from the first record to the last response.
    pub seconds: f64,
}

impl Measured {
    /// The results of the catch-up, fan-out and backlog readers. The verifying consumer's result is in `checked`.
    pub fn further_readers(&self) -> impl Iterator<Item = &CatchUp> {
        self.catch_up.iter().chain(&self.fan_out).chain(&self.backlog)
    }

    /// Whether every record was verified, every reader finished, and no broker crashed.
    pub fn is_clean(&self) -> bool {
        self.checked.is_clean()
            && self.crash.is_none()
            && self.further_readers().all(CatchUp::is_clean)
    }

    /// Whether a reader found lost or changed records, or a broker crashed. Unlike an incomplete read, an interruption
    /// cannot explain either.
    pub fn has_anomalies(&self) -> bool {
        !self.checked.anomalies.is_empty()
            || self.crash.is_some()
            || self.further_readers().any(|reader| reader.anomalies > 0)
    }

    /// Whether every record was acknowledged, with no rejections and no missing responses.
    pub fn is_all_acknowledged(&self) -> bool {
        let counts = self.checked.total();
        counts.refused + counts.unknown == 0
    }

    /// Acknowledged records per second.
    pub fn per_second(&self, scenario: &Scenario) -> f64 {
        self.samples.totals.acknowledged as f64 / self.samples.seconds_of(scenario)
    }
}

/// Observations made while the load runs.
struct Observed {
    inflicted: Inflicted,
    conditions: Machine,
    interrupted_at_seconds: Option<f64>,
}

/// Creates new topics, and runs a scenario on them, including the scenario's faults.
pub fn measure(
    scenario: &Scenario,
    driver: &dyn Driver,
    mut processes: Processes<'_>,
    disks: &mut Disks,
    Attempt { seed, progress, interrupt, start }: Attempt<'_>,
) -> Result<Measured> {
    disks.reset(&processes.ids().unwrap_or_default())?;
    let history = History::new(seed, &scenario.streams())
        .with_payload(Arc::clone(&scenario.payload))
        .streaming();
    let content = history.content().clone();
    let mut prepared = Prepared::with_start(scenario, driver, history, start)?;
    prepared.run.interrupt = interrupt.clone();
    let clock = prepared.run.clock;
    let began = crate::unix_seconds() + clock.until(0).as_secs();

    let mut work = work::WorkMeter::new(driver.shards()?);
    let cpu_before = processes.cpu_seconds();
    let read_before = processes.disk_read_bytes();
    let has_fault = |kind| scenario.faults.iter().any(|fault| fault.what == kind);
    let is_killed = has_fault(FaultKind::Kill);

    // The CPU time of other programs is the total CPU time minus that of our own processes. It can therefore be
    // computed only if our processes stay the same throughout the run. It is not computed if the bench did not start
    // the brokers, because the kernel's writeback of their page cache would count as noise.
    let is_fixed = processes.started().is_some() && !is_killed && !has_fault(FaultKind::Join);
    let ids = processes.ids().filter(|_| is_fixed);
    let broker_seconds = || Some(ids.as_ref()?.iter().copied().map(os::cpu_seconds_of).sum());

    let (observed, mut finished) = prepared.run(progress, |run| {
        std::thread::scope(|scope| {
            let watching = scope.spawn(|| {
                let machine = Machine::watch(run, broker_seconds);
                if interrupt.is_raised() {
                    anstream::eprintln!(
                        "Verifying the records so far. Another Ctrl-C quits at once."
                    );
                }
                Ok((machine, interrupt.is_raised().then(|| run.now() as f64 / 1e9)))
            });
            let inflicted = faults::inflict(run, driver, &mut processes, disks, &mut work);
            let inflicted = inflicted.inspect_err(|_| run.advance(Phase::Over))?;
            let (conditions, interrupted_at_seconds) = join(watching)?;
            Ok(Observed { inflicted, conditions, interrupted_at_seconds })
        })
    })?;

    // If the consumer never worked, the setup is wrong. If the consumer failed later, that failure is part of the
    // result.
    if let Some(error) = finished.read_errors.first() {
        ensure!(finished.read_count > 0, "{error}");
        finished.results.history.on_read_failed(error.to_string());
    }
    if interrupt.is_raised() {
        finished.catch_up.retain(|reader| reader.is_complete || reader.anomalies > 0);
    }

    let seconds = clock.now() as f64 / 1e9;
    work.add(driver.shards()?);
    let cpu = processes.cpu_seconds();
    let cpu = cpu_before.zip(cpu).map(|(before, after)| (after - before).max(0.0));
    let Results { history, series, totals, stages, .. } = finished.results;
    let stages = stages.into_iter().map(|(core, of)| (driver.core_name(core), of)).collect();

    let checked = history.check(&[]);
    let further_readers = finished.catch_up.iter().chain(&finished.fan_out);
    let further_bytes: u64 = further_readers.map(|reader| reader.bytes).sum();
    let delivered_bytes = checked.held * scenario.records.bytes as u64 + further_bytes;
    let mut disk_read_per_byte =
        processes.disk_read_per_byte(read_before, delivered_bytes).filter(|_| !is_killed);

    // The error's cause is the broker's log, which has local paths, so it stays out of the report.
    let crash = processes.check().err().map(|error| {
        anstream::eprintln!("{error:#}");
        error.to_string()
    });

    // The backlog comes last, since emptying the caches may restart the brokers and so reset their counters.
    let mut backlog = None;
    if scenario.readers.backlog && !interrupt.is_raised() && checked.unread.is_empty() {
        let plan = topic_plan(scenario, &content);
        processes.empty_caches(&plan)?;

        let read_before = processes.disk_read_bytes();
        let reader =
            reading::backlog(driver, &plan, &content, checked.held, scenario.readers.work_us)?;
        disk_read_per_byte = processes.disk_read_per_byte(read_before, reader.bytes);
        backlog = Some(reader);
    }

    Ok(Measured {
        about: driver.about(),
        checked,
        crash,
        degraded_broker: observed.inflicted.degraded_broker,
        samples: Samples { series, totals, stages },
        interrupted_at_seconds: observed
            .interrupted_at_seconds
            .or(interrupt.is_raised().then_some(scenario.seconds)),
        catch_up: finished.catch_up,
        fan_out: finished.fan_out,
        backlog,
        disk_read_per_byte,
        conditions: observed.conditions,
        began,
        shards: work.sums,
        resources: observed.inflicted.resources,
        // The CPU time of a killed process is lost.
        broker_cpu_seconds: cpu.filter(|_| !is_killed),
        seconds,
    })
}

fn since(now: &[ShardWork], before: &[ShardWork]) -> Vec<ShardWork> {
    let difference = |work: &ShardWork| {
        let earlier = before.iter().find(|before| before.name == work.name);
        let earlier = earlier.cloned().unwrap_or_default();
        // A restarted broker's counters start again from 0.
        let grown = |now: u64, before: u64| now.checked_sub(before).unwrap_or(now);
        ShardWork {
            name: work.name.clone(),
            records: grown(work.records, earlier.records),
            bytes: grown(work.bytes, earlier.bytes),
            commits: grown(work.commits, earlier.commits),
        }
    };
    now.iter().map(difference).collect()
}
