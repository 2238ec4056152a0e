//! Cleaning, compaction, scrubbing and retention must all make progress alongside producers. The test prints their
//! cost.
//!
//! Both brokers get the same writes: the measured load, plus 5 MB/s to three other topics in the same lane. Only their
//! settings differ. Each measurement uses a new broker, so that background work never affects the other side of the
//! comparison.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog::{Producer, Record, TopicChanges, TopicSettings};
use corelog_rig::PATIENCE;
use corelog_rig::baseline::Options;
use corelog_rig::brokers::Brokers;
use corelog_rig::load::Shape;
use corelog_rig::report::{Table, thousands};
use corelog_rig::rounds::{Sample, Samples, Subject, TOPIC, sampled, time};

use super::one_lane;
use crate::support::{corelogd, in_folder, scaled};

/// Interval between writes to the other topics.
const TICK: Duration = Duration::from_millis(10);
/// Retention, and maximum compaction lag.
const AGE_MS: u64 = 3_000;
/// Time before the measurements, in which the first records expire and the first segments are sealed.
const LEAD_TIME: Duration = Duration::from_millis(2 * AGE_MS);

/// Counters that prove that each kind of work ran during the measurements.
const WORK: [&str; 4] =
    ["log_bytes_rewritten", "log_records_compacted", "log_scrub_bytes", "log_bytes_reclaimed"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Background {
    Idle,
    Working,
}

#[test]
fn background_work_advances_beside_producers() -> Result<()> {
    in_folder(compare)
}

fn compare(folder: &Path) -> Result<()> {
    let options = Options::seconds(scaled(1.0, 2.0, 10.0));
    let rounds = scaled(1, 1, 5);
    let mut sides = [Background::Idle, Background::Working]
        .map(|it| (it, Samples::default(), Samples::default()));
    for _ in 0..rounds {
        for (background, paced, saturated) in &mut sides {
            let folder = tempfile::tempdir_in(folder)?;
            let samples = measure(*background, folder.path(), &options)?;
            paced.0.push(samples.0);
            saturated.0.push(samples.1);
        }
    }
    let mut table = Table::new("background work | p50 | p99 | p99.9 | records/s");
    for (name, (_, paced, saturated)) in ["without", "with"].into_iter().zip(&sides) {
        let tail = paced.median(|sample| sample.outcome.latencies.at(0.999) as f64);
        let rate = saturated.per_second();
        table.row([name.into(), time(paced.p50()), time(paced.p99()), time(tail), thousands(rate)]);
    }
    println!(
        "{table}Latency: {}. Throughput: {}. Medians of {rounds} rounds.",
        Shape::OPEN.name,
        Shape::BATCHES.name
    );
    Ok(())
}

/// Measures a new broker at a fixed rate, then at its limit.
fn measure(background: Background, folder: &Path, options: &Options) -> Result<(Sample, Sample)> {
    let mut config = one_lane(32 << 20);
    let scrub_bytes_per_second = 8 << 20;
    config.log.scrub_bytes_per_second = scrub_bytes_per_second;
    config.log.scrub_interval_ms = 0;
    let [kept, mut expiring, mut keyed] = [TopicSettings::unlimited(1); 3];
    match background {
        Background::Idle => config.log.scrub_bytes_per_second = 0,
        Background::Working => {
            expiring.retention_ms = Some(AGE_MS);
            keyed = TopicSettings::compacted(1);
            keyed.cleanup.lag_ms_max = Some(AGE_MS);
        }
    }
    let subject = Subject::new(Brokers::running(corelogd(), folder, 1, &config)?, 4)?;
    let client = subject.brokers.admin_client()?;
    let changes = TopicChanges { retention_ms: expiring.retention_ms, ..TopicChanges::default() };
    client.admin().alter_topic(TOPIC, changes)?;
    for (topic, settings) in [("kept", kept), ("expiring", expiring), ("keyed", keyed)] {
        client.admin().create_topic_with(topic, settings)?;
    }
    // The scrub sleeps for a minute once it has read everything. These old records keep it busy throughout.
    let (mut producer, old) = (client.producer(), vec![7; 256 << 10]);
    let scrub_seconds = 2 * (LEAD_TIME.as_secs() + 10);
    for _ in 0..scrub_seconds * scrub_bytes_per_second / old.len() as u64 {
        producer.send_and_forget(&Record::to("kept").value(&old))?;
    }
    producer.flush()?;
    let (begin, mut ticks) = (Instant::now(), 0);
    let neighbors = move || {
        while TICK * ticks < begin.elapsed() {
            write_neighbors(&producer, ticks)?;
            ticks += 1;
        }
        Ok(())
    };
    sampled(TICK, neighbors, || {
        std::thread::sleep(LEAD_TIME);
        let measure = |shape| {
            let sample = subject.measure(shape, options)?;
            if background == Background::Working {
                await_work(&subject, shape, &sample)?;
            }
            anyhow::Ok(sample)
        };
        Ok((measure(&Shape::OPEN)?, measure(&Shape::BATCHES)?))
    })
}

/// Keeps a load running until each kind of background work has made progress. On a slow host, one measurement is too
/// short for that.
fn await_work(subject: &Subject, shape: &Shape, measured: &Sample) -> Result<()> {
    let begin = Instant::now();
    let mut awaited = WORK.to_vec();
    awaited.retain(|counter| measured.grown(counter) == 0);
    while !awaited.is_empty() {
        ensure!(begin.elapsed() < PATIENCE, "{awaited:?} stand still beside {}", shape.name);
        let sample = subject.measure(shape, &Options::seconds(1.0))?;
        awaited.retain(|counter| sample.grown(counter) == 0);
    }
    Ok(())
}

/// Writes 50 records of 1 kB. The compacted topic has 1,000 different keys.
fn write_neighbors(producer: &Producer, tick: u32) -> Result<()> {
    for (topic, count) in [("kept", 5), ("expiring", 35), ("keyed", 10)] {
        for number in 0..count {
            let key = [(tick % 100) as u8, number];
            producer.send_and_forget(&Record::to(topic).key(&key).value(&[7; 1_000]))?;
        }
    }
    Ok(())
}
