//! One worker receives records whose due times are in random order.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use corelog::Client;
use corelog::queue::{Ack, Due, QueueConfig, headers};
use corelog_protocol::random::Random;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::latency::{Latencies, show};
use corelog_rig::report::{Bounds, megabytes};
use corelog_rig::unix_nanos;

use super::{create, fill, total};
use crate::support::{corelogd, in_folder, scaled};

const MILLIS: u64 = 1_000_000;
/// Allowed growth of the broker's memory: a 32 MiB window, log buffers, and allocator slack.
const GROWTH_BYTES_MAX: u64 = 100_000_000;

#[test]
fn delayed_jobs_come_in_order_and_take_bounded_memory() -> Result<()> {
    in_folder(|folder| {
        let config = QueueConfig::new("delayed");
        let count = scaled(10_000, 1_000_000, 1_000_000);
        let spread_ms = scaled(2_000, 60_000, 60_000);

        // The order holds only if no job is due before all are stored. On a slow host, the test retries with a longer
        // lead time.
        for slowness in [1, 3, 9, 27] {
            let brokers = Brokers::running(
                corelogd(),
                &folder.join(slowness.to_string()),
                1,
                &base_config(1),
            )?;
            let client = create(&brokers, &config, 1)?;
            let before = brokers.resident_bytes(0);

            let mut random = Random::new(1);
            let first_ms = unix_nanos() / MILLIS + slowness * (2_000 + count / 125);
            let draw = || Some(Due::AtMs((first_ms + random.below(spread_ms)) as i64));
            fill(&client, &config.topic, count, draw)?;
            if unix_nanos() / MILLIS < first_ms {
                return receive(&brokers, &client, &config, count, before);
            }
        }
        bail!("the first jobs were always due before the last ones were stored")
    })
}

/// `before` is the broker's resident size in bytes without the jobs.
fn receive(
    brokers: &Brokers,
    client: &Client,
    config: &QueueConfig,
    count: u64,
    before: u64,
) -> Result<()> {
    let (mut worker, mut lateness) = (client.queue(config.clone())?, Latencies::default());
    let (mut early, mut misplaced, mut last, mut peak, mut sample_at) = (0, 0, None, before, 0);
    while lateness.count() < count {
        let jobs = worker.recv_batch_blocking(1_000, Duration::from_secs(600))?;
        ensure!(!jobs.is_empty(), "only {} of {count} delayed records arrived", lateness.count());
        let at = unix_nanos();
        for job in &jobs {
            let due = job
                .record()
                .header(headers::NOT_BEFORE_MS)
                .context("no due time")?
                .parse::<u64>()?
                * MILLIS;
            let rank = (due, job.receipt().offset);
            early += u64::from(at < due);
            misplaced += u64::from(last.replace(rank) >= Some(rank));
            lateness.record_nanos(at.saturating_sub(due));
        }
        worker.answer(jobs, &Ack::Accept);
        if at >= sample_at {
            (peak, sample_at) = (peak.max(brokers.resident_bytes(0)), at + 100 * MILLIS);
        }
    }
    worker.close().wait()?;
    ensure!(
        total(client, config, |it| it.accepted)? == count,
        "not all delayed records are accepted"
    );
    let [p50, p99, max] = [0.5, 0.99, 1.0].map(|it| show(lateness.at(it)));
    println!("{count} records: lateness p50 {p50}, p99 {p99}, max {max}");

    let mut bounds = Bounds::default();
    bounds.at_most("delayed records that came early", early, 0, |it| it.to_string());
    bounds.at_most("delayed records out of order", misplaced, 0, |it| it.to_string());
    bounds.at_most("growth of the broker's memory", peak - before, GROWTH_BYTES_MAX, megabytes);
    bounds.require()
}
