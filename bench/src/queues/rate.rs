//! The rate at which workers lease and accept a backlog in one partition. Each worker is a thread with its own connection.

use std::sync::Barrier;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog::Client;
use corelog::queue::{Ack, Job, QueueConfig, QueueWorker};

use super::{Arguments, POLL, VALUE_BYTES, create, fill, total};
use crate::brokers::Brokers;
use crate::latency::median;
use crate::os;
use crate::report::{Table, thousands};

const TOPIC: &str = "rate";

/// A broker with a backlog of jobs.
pub trait Backlog {
    fn name(&self) -> &'static str;
    /// Lets workers consume the backlog from its beginning. Returns jobs per second.
    fn measure(&mut self, load: Load) -> Result<f64>;
}

pub trait Worker: Send {
    /// Leases up to `batch` jobs, accepts them, and returns their number. The acceptance travels with the next lease.
    fn take_jobs(&mut self, batch: usize) -> Result<usize>;
    /// Waits until all acceptances are durable.
    fn finish(self) -> Result<()>;
}

#[derive(Clone, Copy)]
pub struct Load {
    pub workers: usize,
    /// Jobs per lease.
    batch: usize,
    length: Duration,
}

pub fn run(arguments: &Arguments, brokers: &Brokers) -> Result<()> {
    let client = create(brokers, &QueueConfig::new(TOPIC), 1)?;
    fill(&client, TOPIC, arguments.backlog, || None)?;
    let mut backlogs: Vec<Box<dyn Backlog>> =
        vec![Box::new(Corelog { brokers, client, queues_used: 0 })];
    #[cfg(feature = "redis")]
    if let Some(address) = arguments.redis {
        backlogs.push(Box::new(super::redis::Stream::fill(address, arguments.backlog)?));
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
        "Jobs of {VALUE_BYTES} bytes per second, medians of {} rounds. Leases and acceptances are durable. Brokers: {}\n{table}",
        arguments.rounds, arguments.brokers
    );
    Ok(())
}

impl Load {
    /// Runs the workers at the same time. Returns the number of accepted jobs, and their rate per second.
    pub fn run(self, workers: Vec<impl Worker>) -> Result<(u64, f64)> {
        let start = &Barrier::new(workers.len());
        let runs = std::thread::scope(|scope| {
            let threads: Vec<_> =
                workers.into_iter().map(|it| scope.spawn(move || self.work(it, start))).collect();
            threads.into_iter().map(os::join).collect::<Result<Vec<_>>>()
        })?;
        let jobs: u64 = runs.iter().map(|it| it.0).sum();
        let span = runs.iter().map(|it| it.1).min().zip(runs.iter().map(|it| it.2).max());
        let seconds = span.map_or(self.length, |(begin, end)| end - begin).as_secs_f64();
        Ok((jobs, jobs as f64 / seconds))
    }

    /// Returns the number of jobs, the start, and a time at which all acceptances were durable.
    fn work(self, mut worker: impl Worker, start: &Barrier) -> Result<(u64, Instant, Instant)> {
        start.wait();
        let (begin, mut count) = (Instant::now(), 0);
        while begin.elapsed() < self.length {
            let jobs = worker.take_jobs(self.batch)?;
            if jobs == 0 && count > 0 {
                break;
            }
            count += jobs as u64;
        }
        worker.finish()?;
        Ok((count, begin, Instant::now()))
    }
}

struct Corelog<'a> {
    brokers: &'a Brokers,
    client: Client,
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
        config.settings.leases_max = 10_000;
        let workers =
            (0..load.workers).map(|_| Ok(create(self.brokers, &config, 1)?.queue(config.clone())?));
        let (jobs, rate) = load.run(workers.collect::<Result<_>>()?)?;
        ensure!(
            jobs == total(&self.client, &config, |it| it.accepted)?,
            "the queue has not stored {jobs} acceptances"
        );
        self.client.admin().delete_queue(&config.topic, &config.queue)?;
        Ok(rate)
    }
}

impl Worker for QueueWorker {
    fn take_jobs(&mut self, batch: usize) -> Result<usize> {
        let jobs = self.recv_batch_blocking(batch, POLL)?;
        let count = jobs.len();
        self.ack(jobs.into_iter().map(Job::detach), &Ack::Accept);
        Ok(count)
    }

    fn finish(self) -> Result<()> {
        Ok(self.close().wait()?)
    }
}
