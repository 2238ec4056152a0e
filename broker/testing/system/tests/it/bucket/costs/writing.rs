//! Producers running alongside background work on the bucket. In both tests, the brokers also ingest 800 GB a day
//! across 200 partitions.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog::transaction::TransactionalConfig;
use corelog::{Client, Record};
use corelog_rig::baseline::Options;
use corelog_rig::brokers::base_config;
use corelog_rig::load::Shape;
use corelog_rig::report::Table;
use corelog_rig::rounds::{Samples, Subject, counter, sampled, time};
use corelog_rig::{bucket, until};

use super::{LARGE_RECORD_BYTES, with_store};
use crate::support::scaled;

const MEASURED: Shape = Shape::open("open loop, 1,000/s, 100 B", 1, 1_000.0);
const DAILY_TOPIC: &str = "daily";
const DAILY_PARTITIONS: u32 = 200;
/// Ten million records a day.
const DAILY_INTERVAL: Duration = Duration::from_micros(8_640);

/// Alternately measures new brokers with and without a bucket.
#[test]
fn uploads_advance_beside_a_producer() -> Result<()> {
    with_store(|setup| {
        let mut options = Options::seconds(scaled(1.0, 5.0, 20.0));
        // On another core, the load would wait for the store's server, which a real producer does not.
        options.cores.load = options.cores.broker;

        let mut without = Samples::default();
        let mut with = Samples::default();
        for _ in 0..scaled(1, 1, 3) {
            for (has_bucket, samples) in [(false, &mut without), (true, &mut with)] {
                let subject = Subject::new(setup.start(1, &base_config(1))?, 1)?;
                if has_bucket {
                    setup.attach(&subject.brokers, None)?;
                }
                let client = subject.brokers.admin_client()?;
                let uploads_before = subject.counter("log_uploads")?;
                beside_daily_load(&client, || {
                    samples.0.push(subject.measure(&MEASURED, &options)?);
                    let has_uploaded =
                        || subject.counter("log_uploads").is_ok_and(|count| count > uploads_before);
                    until("an upload", || !has_bucket || has_uploaded())
                })?;
            }
        }

        let mut table = Table::new("bucket | p50 | p99");
        for (name, samples) in [("without", &without), ("with", &with)] {
            table.row([name.into(), time(samples.p50()), time(samples.p99())]);
        }
        println!("{table}{}", MEASURED.name);
        Ok(())
    })
}

/// Takes restore points back to back, while a producer continuously commits transactions across lanes.
///
/// The fraction of invalid attempts is only printed. An attempt is invalid if its steps take longer than the 250 ms for
/// which the lanes hold back transactions, or if the cleaner gets there first. Both depend on the host, and the
/// controller then retries.
#[test]
fn every_restore_point_is_taken_beside_transactions() -> Result<()> {
    with_store(|setup| {
        let brokers = setup.start(3, &base_config(1))?;
        let client = brokers.admin_client()?;
        client.admin().create_topic("ledger", 6)?;
        setup.attach(&brokers, Some(0))?;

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
        let take_points = || (0..scaled(3, 20, 100)).try_for_each(|_| bucket::checkpoint(&client));
        let begin = Instant::now();
        beside_daily_load(&client, || sampled(Duration::ZERO, transact, take_points))?;

        let points = count("restore_points")?;
        let attempts = count("restore_point_attempts")?;
        let seconds = begin.elapsed().as_secs();
        println!(
            "{points} points in {attempts} attempts and {seconds} s, beside {commits} transactions"
        );
        ensure!(commits > 0, "no transaction has run beside the points");
        Ok(())
    })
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
