//! Readers of records that are only in the bucket. Each meets a broker that has just started, and has cached nothing.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog::Position;

use super::LARGE_RECORD_BYTES;
use super::Setup;
use super::fill;
use super::ratio;
use corelog_rig::bucket;
use corelog_rig::brokers::Brokers;
use corelog_rig::brokers::base_config;
use corelog_rig::latency::median;
use corelog_rig::report::Bounds;
use corelog_rig::report::megabytes;
use corelog_rig::report::thousands;
use corelog_rig::rounds::TOPIC;
use corelog_rig::rounds::time;

const MEGABYTES_PER_SECOND_MIN: f64 = 100.0;
const FIRST_RECORD_NANOS_MAX: f64 = 1e9;
/// Downloaded bytes for each byte of the values that a reader gets.
const AMPLIFICATION_MAX: f64 = 1.3;

/// The size of the broker's packs, and their number in a catalog.
const PACK_BYTES: u64 = 16 << 20;
const CATALOG_PACKS: u64 = 64;

/// One reading of partition 0.
struct Reading {
    first_record: Duration,
    time: Duration,
    value_bytes: u64,
    gets: u64,
    get_bytes: u64,
    /// Bytes of all partitions in the bucket.
    history_bytes: u64,
}

pub fn large_partition(setup: &Setup<'_>, bounds: &mut Bounds) -> Result<()> {
    let mut brokers = start_evicted(setup, 1, LARGE_RECORD_BYTES)?;
    let mut rates = Vec::new();
    let mut waits = Vec::new();
    for _ in 0..setup.arguments.rounds {
        let reading = read(&mut brokers)?;
        rates.push(reading.value_bytes as f64 / reading.time.as_secs_f64() / 1e6);
        waits.push(reading.first_record.as_nanos() as f64);
    }

    bounds.at_least("large reader: MB/s", median(rates), MEGABYTES_PER_SECOND_MIN, thousands);
    bounds.at_most("large reader: first record", median(waits), FIRST_RECORD_NANOS_MAX, time);
    Ok(())
}

pub fn thin_partition(setup: &Setup<'_>, bounds: &mut Bounds) -> Result<()> {
    let reading = read(&mut start_evicted(setup, 200, 1_000)?)?;

    let amplification = reading.get_bytes as f64 / reading.value_bytes as f64;
    bounds.at_most("thin reader: downloaded / read", amplification, AMPLIFICATION_MAX, ratio);

    // The index takes a request for the root, and for each catalog one for its table and one for the partition's page.
    let packs = reading.history_bytes.div_ceil(PACK_BYTES);
    let gets_max = packs + 1 + 2 * packs.div_ceil(CATALOG_PACKS);
    let name = format!("thin reader: GETs for {packs} packs");
    bounds.at_most(&name, reading.gets as f64, gets_max as f64, thousands);
    Ok(())
}

/// Starts a broker whose only lane has all records of one topic in the bucket, in full packs.
fn start_evicted(setup: &Setup<'_>, partitions: u32, record_bytes: usize) -> Result<Brokers> {
    let mut config = base_config(1);
    config.log.lanes_per_shard = 1;
    let mut brokers = setup.start(1, &config)?;

    let client = brokers.admin_client()?;
    client.admin().create_topic(TOPIC, partitions)?;
    fill(&client, TOPIC, record_bytes, setup.bytes())?;
    drop(client);

    setup.store.attach(&brokers, Some(0))?;
    store::evict(&mut brokers)?;
    Ok(brokers)
}

fn read(brokers: &mut Brokers) -> Result<Reading> {
    let client = store::restart(brokers)?;
    let end = client.admin().offsets(TOPIC, 0, Position::End)?.stable_end;
    let before = store::activity(&client)?;

    let begin = Instant::now();
    let mut consumer = client.consumer();
    consumer.assign(TOPIC, 0, Position::Beginning);
    let mut first_record = None;
    let mut value_bytes = 0;
    for offset in 0..end.0 {
        let record = consumer.next_record(Duration::from_secs(60))?;
        let record = record.with_context(|| format!("offset {offset} has not come"))?;
        ensure!(record.offset().0 == offset, "offset {offset} was skipped");
        first_record.get_or_insert_with(|| begin.elapsed());
        value_bytes += record.value().unwrap_or_default().len() as u64;
    }
    let time = begin.elapsed();
    let first_record = first_record.context("the partition is empty")?;

    let after = store::activity(&client)?;
    let gets = after.gets - before.gets;
    let get_bytes = after.get_bytes - before.get_bytes;
    println!(
        "{} in {time:.2?}, the first record after {first_record:.0?}; {gets} GETs with {}",
        megabytes(value_bytes),
        megabytes(get_bytes)
    );
    ensure!(get_bytes >= value_bytes, "some records have come from the disk");

    let history_bytes = after.history_bytes;
    Ok(Reading { first_record, time, value_bytes, gets, get_bytes, history_bytes })
}
