//! Producers beside the work on a bucket. In both parts the brokers also take 800 GB a day, in 200 partitions.

use std::time::{Duration, Instant};

use anyhow::Result;
use corelog::transaction::TransactionalConfig;
use corelog::{Client, Record};

use super::LARGE_RECORD_BYTES;
use super::Setup;
use super::ratio;
use corelog_rig::bucket;
use corelog_rig::brokers::base_config;
use corelog_rig::floor::Options;
use corelog_rig::load::Shape;
use corelog_rig::report::Bounds;
use corelog_rig::report::Table;
use corelog_rig::report::thousands;
use corelog_rig::rounds::Samples;
use corelog_rig::rounds::Subject;
use corelog_rig::rounds::counter;
use corelog_rig::rounds::sampled;
use corelog_rig::rounds::time;

const MEDIAN_RATIO_MAX: f64 = 1.1;
const P99_RATIO_MAX: f64 = 1.5;
const ATTEMPTS: u64 = 100;
const POINTS_PER_ATTEMPT_MIN: f64 = 0.95;

const MEASURED: Shape = Shape::open("open loop, 1,000/s, 100 B", 1, 1_000.0);
const DAILY_TOPIC: &str = "daily";
const DAILY_PARTITIONS: u32 = 200;
/// Ten million records a day.
const DAILY_INTERVAL: Duration = Duration::from_micros(8_640);

/// Measures new brokers with and without a bucket, in turns.
pub fn uploads(setup: &Setup<'_>, bounds: &mut Bounds) -> Result<()> {
    let mut options = Options::seconds(setup.arguments.seconds.into());
    // On another core, the load would wait for the store's server, which a real producer does not.
    options.cores.load = options.cores.broker;

    let mut without = Samples::default();
    let mut with = Samples::default();
    for _ in 0..setup.arguments.rounds {
        for (has_bucket, samples) in [(false, &mut without), (true, &mut with)] {
            let subject = Subject::new(setup.start(1, &base_config(1))?, 1)?;
            if has_bucket {
                setup.store.attach(&subject.brokers, None)?;
            }
            let client = subject.brokers.admin_client()?;
            samples.0.push(beside_daily_load(&client, || subject.measure(&MEASURED, &options))?);
        }
    }

    let mut table = Table::new("bucket | p50 | p99");
    for (name, samples) in [("without", &without), ("with", &with)] {
        table.row([name.into(), time(samples.p50()), time(samples.p99())]);
    }
    println!("{table}{}", MEASURED.name);

    let uploads = with.median(|sample| sample.grown("log_uploads") as f64);
    bounds.at_least("uploads: during a measurement", uploads, 1.0, thousands);
    bounds.at_most(
        "uploads: p50, with / without",
        with.p50() / without.p50(),
        MEDIAN_RATIO_MAX,
        ratio,
    );
    bounds.at_most(
        "uploads: p99, with / without",
        with.p99() / without.p99(),
        P99_RATIO_MAX,
        ratio,
    );
    Ok(())
}

/// Takes one point after the other, while a producer commits transactions across lanes without a pause.
pub fn points(setup: &Setup<'_>, bounds: &mut Bounds) -> Result<()> {
    let brokers = setup.start(3, &base_config(1))?;
    let client = brokers.admin_client()?;
    client.admin().create_topic("ledger", 6)?;
    setup.store.attach(&brokers, Some(0))?;

    let mut producer = client.transactional(TransactionalConfig::new("ledger"))?;
    let mut commits = 0;
    let transact = || {
        let mut transaction = producer.begin();
        for partition in 0..6 {
            transaction.send(&Record::to("ledger").partition(partition).value("entry"))?;
        }
        transaction.commit_blocking()?;
        commits += 1;
        Ok(())
    };
    let count = |name| counter(&brokers.addresses(), name);
    let take_points = || {
        while count("restore_point_attempts")? < ATTEMPTS {
            store::checkpoint(&client)?;
        }
        Ok(())
    };
    let begin = Instant::now();
    beside_daily_load(&client, || sampled(Duration::ZERO, transact, take_points))?;

    let points = count("restore_points")?;
    let attempts = count("restore_point_attempts")?;
    let seconds = begin.elapsed().as_secs();
    println!(
        "{points} points in {attempts} attempts and {seconds} s, beside {commits} transactions"
    );
    let share = points as f64 / attempts as f64;
    bounds.at_least("points: for each attempt", share, POINTS_PER_ATTEMPT_MIN, ratio);
    Ok(())
}

fn beside_daily_load<T>(client: &Client, work: impl FnOnce() -> Result<T>) -> Result<T> {
    client.admin().create_topic(DAILY_TOPIC, DAILY_PARTITIONS)?;
    let producer = client.producer();
    let value = vec![7; LARGE_RECORD_BYTES];

    let begin = Instant::now();
    let mut sent = 0;
    let send_due = move || {
        let now = begin.elapsed();
        while DAILY_INTERVAL * sent < now {
            let record = Record::to(DAILY_TOPIC).partition(sent % DAILY_PARTITIONS).value(&value);
            producer.send_and_forget(&record)?;
            sent += 1;
        }
        Ok(())
    };
    sampled(DAILY_INTERVAL, send_due, work)
}
