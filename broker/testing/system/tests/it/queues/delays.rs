//! One worker receives records whose due times are in random order.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use corelog::queue::{Ack, Due, QueueConfig, headers};
use corelog_protocol::random::Random;

use super::Arguments;
use super::create;
use super::fill;
use super::total;
use corelog_rig::brokers::Brokers;
use crate::groups::member::now;
use corelog_rig::latency::Latencies;
use corelog_rig::latency::show;
use corelog_rig::report::Bounds;
use corelog_rig::report::megabytes;

const MILLIS: u64 = 1_000_000;
/// Allowed growth of the broker's memory: a window of 32 MiB, buffers of the log, and slack of the allocator.
const GROWTH_BYTES_MAX: u64 = 100_000_000;

pub fn run(arguments: &Arguments, brokers: &Brokers, bounds: &mut Bounds) -> Result<()> {
    let (config, count, mut random) =
        (QueueConfig::new("delayed"), arguments.delayed, Random::new(1));
    let client = create(brokers, &config, 1)?;
    let before = brokers.resident_bytes(0);
    let first_ms = now() / MILLIS + 2_000 + count / 125;
    let draw =
        || Some(Due::AtMs((first_ms + random.below(arguments.delay_seconds * 1_000)) as i64));
    fill(&client, &config.topic, count, draw)?;
    ensure!(now() / MILLIS < first_ms, "the first records were due before the last ones were sent");

    let (mut worker, mut lateness) = (client.queue(config.clone())?, Latencies::default());
    let (mut early, mut misplaced, mut last, mut peak, mut sample_at) = (0, 0, None, before, 0);
    while lateness.count() < count {
        let jobs = worker
            .recv_batch_blocking(1_000, Duration::from_secs(arguments.delay_seconds + 600))?;
        ensure!(!jobs.is_empty(), "only {} of {count} delayed records arrived", lateness.count());
        let at = now();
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
        total(&client, &config, |it| it.accepted)? == count,
        "not all delayed records are accepted"
    );
    let [p50, p99, max] = [0.5, 0.99, 1.0].map(|it| show(lateness.at(it)));
    println!(
        "{count} records due within {} s: lateness p50 {p50}, p99 {p99}, max {max}",
        arguments.delay_seconds
    );
    bounds.at_most("delayed records that came early", early, 0, |it| it.to_string());
    bounds.at_most("delayed records out of order", misplaced, 0, |it| it.to_string());
    bounds.at_most("growth of the broker's memory", peak - before, GROWTH_BYTES_MAX, megabytes);
    Ok(())
}
