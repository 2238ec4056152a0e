//! The rate at which workers lease and accept a backlog in one partition. Each worker is a thread with its own connection.

use std::sync::Barrier;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog::queue::{Ack, Job, QueueConfig, QueueWorker};

use super::{Arguments, POLL, VALUE_BYTES, create, fill, total};
use crate::brokers::Brokers;
use crate::os;
use crate::report::{Table, thousands};

pub fn run(arguments: &Arguments, brokers: &Brokers) -> Result<()> {
    let client = create(brokers, &QueueConfig::new("rate"), 1)?;
    fill(&client, "rate", arguments.backlog, || None)?;
    let mut table = Table::new("workers|jobs per lease|jobs per second");
    for (batch, count) in
        [1, 100].into_iter().flat_map(|batch| [1, 20, 100].map(|count| (batch, count)))
    {
        let mut config = QueueConfig::named("rate", &format!("{count}x{batch}"));
        config.settings.leases_max = 10_000;
        let workers = (0..count).map(|_| Ok(create(brokers, &config, 1)?.queue(config.clone())?));
        let (workers, start) = (workers.collect::<Result<Vec<_>>>()?, &Barrier::new(count));
        let length = Duration::from_secs(arguments.rate_seconds);
        let runs = std::thread::scope(|scope| {
            let threads: Vec<_> = workers
                .into_iter()
                .map(|it| scope.spawn(move || work(it, batch, start, length)))
                .collect();
            threads.into_iter().map(os::join).collect::<Result<Vec<_>>>()
        })?;
        let jobs: u64 = runs.iter().map(|it| it.0).sum();
        ensure!(
            jobs == total(&client, &config, |it| it.accepted)?,
            "the queue has not stored {jobs} acceptances"
        );
        let span = runs.iter().map(|it| it.1).min().zip(runs.iter().map(|it| it.2).max());
        let seconds = span.map_or(length, |(begin, end)| end - begin).as_secs_f64();
        table.row([count.to_string(), batch.to_string(), thousands(jobs as f64 / seconds)]);
        client.admin().delete_queue(&config.topic, &config.queue)?;
    }
    println!(
        "jobs of {VALUE_BYTES} bytes; leases and acceptances are durable; brokers: {}\n{table}",
        arguments.brokers
    );
    Ok(())
}

/// Returns the number of jobs, the start, and a time at which all acceptances were durable.
fn work(
    mut worker: QueueWorker,
    batch: usize,
    start: &Barrier,
    length: Duration,
) -> Result<(u64, Instant, Instant)> {
    start.wait();
    let (begin, mut count) = (Instant::now(), 0);
    while begin.elapsed() < length {
        let jobs = worker.recv_batch_blocking(batch, POLL)?;
        if jobs.is_empty() && count > 0 {
            break;
        }
        count += jobs.len() as u64;
        worker.ack(jobs.into_iter().map(Job::detach), &Ack::Accept);
    }
    worker.close().wait()?;
    Ok((count, begin, Instant::now()))
}
