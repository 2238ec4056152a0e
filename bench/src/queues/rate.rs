//! The rate at which workers lease and accept a backlog in one partition. Each worker is a thread with its own connection.

use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog::Client;
use corelog::queue::{Ack, Completion, QueueConfig, QueueWorker};

use super::{Arguments, POLL, VALUE_BYTES, create, fill, total};
use crate::brokers::Brokers;
use crate::latency::median;
use crate::os;
use crate::report::{Table, thousands};

const TOPIC: &str = "rate";
/// Jobs that the workers of the largest load hold at the same time.
pub const LEASES_MAX: u32 = 10_000;

/// A broker with a backlog of jobs.
pub trait Backlog {
    fn name(&self) -> &'static str;
    /// Lets workers consume a full backlog. Returns jobs per second.
    fn measure(&mut self, load: Load) -> Result<f64>;
}

pub trait Worker: Send {
    /// Leases up to `batch` jobs, accepts them, and returns their number. The acceptance travels with the next lease.
    fn take_jobs(&mut self, batch: usize) -> Result<usize>;
    /// Waits until all acceptances are durable.
    fn finish(&mut self) -> Result<()>;
}

#[derive(Clone, Copy)]
pub struct Load {
    pub workers: usize,
    /// Jobs per lease.
    batch: usize,
    length: Duration,
}

/// A name that other runs against the same broker do not use.
#[cfg(any(feature = "nats", feature = "rabbitmq", feature = "redis"))]
pub fn queue_name() -> String {
    format!("corelog-bench-{}", std::process::id())
}

pub fn run(arguments: &Arguments, brokers: &Brokers) -> Result<()> {
    let client = create(brokers, &QueueConfig::new(TOPIC), 1)?;
    fill(&client, TOPIC, arguments.backlog, || None)?;
    let corelog = Corelog { brokers, client, jobs: arguments.backlog, queues_used: 0 };
    let mut backlogs: Vec<Box<dyn Backlog>> = vec![Box::new(corelog)];
    #[cfg(feature = "redis")]
    if let Some(address) = arguments.redis {
        backlogs.push(Box::new(super::redis::Stream::fill(address, arguments.backlog)?));
    }
    #[cfg(feature = "rabbitmq")]
    if let Some(address) = arguments.rabbitmq {
        backlogs.push(Box::new(super::rabbitmq::QuorumQueue::create(address)?));
    }
    #[cfg(feature = "nats")]
    if let Some(address) = arguments.nats {
        backlogs.push(Box::new(super::nats::WorkQueue::create(address)?));
    }
    let names: Vec<_> = backlogs.iter().map(|it| it.name()).collect();
    let mut table = Table::new(&format!("workers|jobs per lease|{}", names.join("|")));
    for (batch, workers) in
        [1, 100].into_iter().flat_map(|batch| [1, 20, 100].map(|count| (batch, count)))
    {
        let load = Load { workers, batch, length: Duration::from_secs(arguments.rate_seconds) };
        let mut rates = vec![Vec::new(); backlogs.len()];
        for _ in 0..arguments.rounds {
            for (backlog, rates) in backlogs.iter_mut().zip(&mut rates) {
                rates.push(backlog.measure(load)?);
            }
        }
        let medians = rates.into_iter().map(|rates| thousands(median(rates)));
        table.row([workers.to_string(), batch.to_string()].into_iter().chain(medians));
    }
    println!(
        "Jobs of {VALUE_BYTES} bytes per second, medians of {} rounds. Corelog brokers: {}\n{table}",
        arguments.rounds, arguments.brokers
    );
    Ok(())
}

impl Load {
    /// Runs the workers at the same time, until the time is over or they have asked for all `backlog_jobs`. Returns the
    /// number of accepted jobs, and their rate per second.
    pub fn run(self, mut workers: Vec<impl Worker>, backlog_jobs: u64) -> Result<(u64, f64)> {
        let (start, left) = (&Barrier::new(workers.len()), &AtomicU64::new(backlog_jobs));
        let runs = std::thread::scope(|scope| {
            let threads: Vec<_> = workers
                .iter_mut()
                .map(|it| scope.spawn(move || self.work(it, start, left)))
                .collect();
            threads.into_iter().map(os::join).collect::<Result<Vec<_>>>()
        })?;
        let jobs: u64 = runs.iter().map(|it| it.0).sum();
        let span = runs.iter().map(|it| it.1).min().zip(runs.iter().map(|it| it.2).max());
        let seconds = span.map_or(self.length, |(begin, end)| end - begin).as_secs_f64();
        Ok((jobs, jobs as f64 / seconds))
    }

    /// Returns the number of jobs, the start, and a time at which all acceptances were durable.
    fn work(
        self,
        worker: &mut impl Worker,
        start: &Barrier,
        left: &AtomicU64,
    ) -> Result<(u64, Instant, Instant)> {
        start.wait();
        let (begin, mut count) = (Instant::now(), 0);
        let claim = |jobs: u64| jobs.checked_sub(self.batch as u64);
        while begin.elapsed() < self.length
            && left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, claim).is_ok()
        {
            count += worker.take_jobs(self.batch)? as u64;
        }
        worker.finish()?;
        Ok((count, begin, Instant::now()))
    }
}

struct Corelog<'a> {
    brokers: &'a Brokers,
    client: Client,
    jobs: u64,
    /// Each measurement has a new queue on the same topic.
    queues_used: u32,
}

impl Backlog for Corelog<'_> {
    fn name(&self) -> &'static str {
        "Corelog"
    }

    fn measure(&mut self, load: Load) -> Result<f64> {
        self.queues_used += 1;
        let mut config = QueueConfig::named(TOPIC, &self.queues_used.to_string());
        config.settings.leases_max = LEASES_MAX;
        let workers = (0..load.workers).map(|_| {
            let worker = create(self.brokers, &config, 1)?.queue(config.clone())?;
            Ok(CorelogWorker { worker, acceptance: None })
        });
        let (jobs, rate) = load.run(workers.collect::<Result<_>>()?, self.jobs)?;
        ensure!(
            jobs == total(&self.client, &config, |it| it.accepted)?,
            "the queue has not stored {jobs} acceptances"
        );
        self.client.admin().delete_queue(&config.topic, &config.queue)?;
        Ok(rate)
    }
}

struct CorelogWorker {
    worker: QueueWorker,
    /// The latest acceptance.
    acceptance: Option<Completion>,
}

impl Worker for CorelogWorker {
    fn take_jobs(&mut self, batch: usize) -> Result<usize> {
        let jobs = self.worker.recv_batch_blocking(batch, POLL)?;
        let count = jobs.len();
        if count > 0 {
            self.acceptance = Some(self.worker.answer(jobs, &Ack::Accept));
        }
        Ok(count)
    }

    fn finish(&mut self) -> Result<()> {
        Ok(self.acceptance.take().map_or(Ok(()), Completion::wait)?)
    }
}
