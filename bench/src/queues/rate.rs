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
const LEASES_MAX: u32 = 10_000;

#[derive(Clone, Copy)]
struct Load {
    workers: usize,
    /// Jobs per lease.
    batch: usize,
    length: Duration,
}

pub fn run(arguments: &Arguments, brokers: &Brokers) -> Result<()> {
    let client = create(brokers, &QueueConfig::new(TOPIC), 1)?;
    fill(&client, TOPIC, arguments.backlog, || None)?;
    let mut backlog = Backlog { brokers, client, jobs: arguments.backlog, queues_used: 0 };

    let mut table = Table::new("workers|jobs per lease|jobs per second");
    for batch in [1, 100] {
        for workers in [1, 20, 100] {
            let load = Load { workers, batch, length: Duration::from_secs(arguments.rate_seconds) };
            let rates: Result<Vec<f64>> =
                (0..arguments.rounds).map(|_| backlog.measure(load)).collect();
            table.row([workers.to_string(), batch.to_string(), thousands(median(rates?))]);
        }
    }

    println!(
        "Jobs of {VALUE_BYTES} bytes, medians of {} rounds. Brokers: {}\n{table}",
        arguments.rounds, arguments.brokers
    );
    Ok(())
}

impl Load {
    /// Runs the workers at the same time, until the time is over or they have asked for all `backlog_jobs`. Returns the
    /// number of accepted jobs, and their rate per second.
    fn run(self, mut workers: Vec<Worker>, backlog_jobs: u64) -> Result<(u64, f64)> {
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
        worker: &mut Worker,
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

struct Backlog<'a> {
    brokers: &'a Brokers,
    client: Client,
    jobs: u64,
    /// Each measurement has a new queue on the same topic.
    queues_used: u32,
}

impl Backlog<'_> {
    /// Lets workers consume the whole backlog. Returns jobs per second.
    fn measure(&mut self, load: Load) -> Result<f64> {
        self.queues_used += 1;
        let mut config = QueueConfig::named(TOPIC, &self.queues_used.to_string());
        config.settings.leases_max = LEASES_MAX;
        let workers = (0..load.workers).map(|_| {
            let worker = create(self.brokers, &config, 1)?.queue(config.clone())?;
            Ok(Worker { worker, acceptance: None })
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

struct Worker {
    worker: QueueWorker,
    /// The latest acceptance.
    acceptance: Option<Completion>,
}

impl Worker {
    /// Leases up to `batch` jobs, accepts them, and returns their number. The acceptance travels with the next lease.
    fn take_jobs(&mut self, batch: usize) -> Result<usize> {
        let jobs = self.worker.recv_batch_blocking(batch, POLL)?;
        let count = jobs.len();
        if count > 0 {
            self.acceptance = Some(self.worker.answer(jobs, &Ack::Accept));
        }
        Ok(count)
    }

    /// Waits until all acceptances are durable.
    fn finish(&mut self) -> Result<()> {
        Ok(self.acceptance.take().map_or(Ok(()), Completion::wait)?)
    }
}
