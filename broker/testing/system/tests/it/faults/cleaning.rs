//! Produce latency and throughput with and without cleaning, compaction, scrub and retention.
//!
//! Both brokers get the same writes: the measured load, and 5 MB/s to three more topics of its lane. Only their settings
//! differ. Each measurement has a new broker, so that background work never disturbs the other side.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use corelog::{Producer, Record, TopicChanges, TopicSettings};

use super::Arguments;
use super::client_of;
use super::config;
use corelog_rig::brokers::Brokers;
use corelog_rig::brokers::Program;
use corelog_rig::floor::Options;
use corelog_rig::load::Shape;
use corelog_rig::report::Bounds;
use corelog_rig::report::Table;
use corelog_rig::report::thousands;
use corelog_rig::rounds::Sample;
use corelog_rig::rounds::Samples;
use corelog_rig::rounds::Subject;
use corelog_rig::rounds::TOPIC;
use corelog_rig::rounds::sampled;
use corelog_rig::rounds::time;

const TAIL_RATIO_MAX: f64 = 1.25;
const THROUGHPUT_RATIO_MIN: f64 = 0.9;

/// Interval of the writes to the other topics.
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

pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    let options = Options::seconds(arguments.seconds);
    let mut sides = [Background::Idle, Background::Working]
        .map(|it| (it, Samples::default(), Samples::default()));
    for _ in 0..arguments.rounds {
        for (background, paced, saturated) in &mut sides {
            let folder = tempfile::tempdir_in(folder)?;
            let samples = measure(*background, folder.path(), &options)?;
            paced.0.push(samples.0);
            saturated.0.push(samples.1);
        }
    }
    let mut table = Table::new("background work | p50 | p99 | p99.9 | records/s");
    let [idle, working] = sides.each_ref().map(|(background, paced, saturated)| {
        let name = if *background == Background::Idle { "without" } else { "with" };
        let (tail, rate) =
            (paced.median(|it| it.outcome.latencies.at(0.999) as f64), saturated.per_second());
        table.row([name.into(), time(paced.p50()), time(paced.p99()), time(tail), thousands(rate)]);
        (tail, rate)
    });
    println!("{table}");
    println!(
        "Latency: {}. Throughput: {}. Medians of {} rounds.",
        Shape::OPEN.name,
        Shape::BATCHES.name,
        arguments.rounds
    );
    let (mut bounds, ratio) = (Bounds::new(), |ratio| format!("{ratio:.2}"));
    bounds.at_most("p99.9, with / without", working.0 / idle.0, TAIL_RATIO_MAX, ratio);
    bounds.at_least("throughput, with / without", working.1 / idle.1, THROUGHPUT_RATIO_MIN, ratio);
    let [_, (_, paced, saturated)] = &sides;
    for (name, samples) in [("latency", paced), ("throughput", saturated)] {
        for counter in WORK {
            let grown = samples.median(|it| it.grown(counter) as f64);
            bounds.at_least(&format!("{counter} during {name}"), grown, 1.0, thousands);
        }
    }
    Ok(bounds.report())
}

/// Measures a new broker at a fixed rate, then at its limit.
fn measure(background: Background, folder: &Path, options: &Options) -> Result<(Sample, Sample)> {
    let mut config = config(32 << 20);
    let scrub_bytes_per_second = config.log.scrub_bytes_per_second;
    let [kept, mut expiring, mut keyed] = [TopicSettings::unlimited(1); 3];
    match background {
        Background::Idle => config.log.scrub_bytes_per_second = 0,
        Background::Working => {
            expiring.retention_ms = Some(AGE_MS);
            keyed = TopicSettings::compacted(1);
            keyed.cleanup.lag_ms_max = Some(AGE_MS);
        }
    }
    let subject = Subject::new(Brokers::running(Program::Linked, folder, 1, &config)?, 4)?;
    let client = client_of(&subject.brokers).connect()?;
    let changes = TopicChanges { retention_ms: expiring.retention_ms, ..TopicChanges::default() };
    client.admin().alter_topic(TOPIC, changes)?;
    for (topic, settings) in [("kept", kept), ("expiring", expiring), ("keyed", keyed)] {
        client.admin().create_topic_with(topic, settings)?;
    }
    // The scrub rests for a minute when it has read everything. These old records keep it busy throughout.
    let (producer, old) = (client.producer(), vec![7; 256 << 10]);
    let scrub_seconds = 2 * (LEAD_TIME + options.span.measured).as_secs();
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
        Ok((subject.measure(&Shape::OPEN, options)?, subject.measure(&Shape::BATCHES, options)?))
    })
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
