//! Reading records that exist only in the bucket. Each reader gets a freshly started broker with cold caches.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog::Position;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::bucket;
use corelog_rig::report::{Bounds, megabytes, thousands};
use corelog_rig::rounds::TOPIC;

use super::{LARGE_RECORD_BYTES, Setup, fill, ratio, with_store};
use crate::support::scaled;

/// Maximum bytes downloaded per byte of values that a reader receives.
const AMPLIFICATION_MAX: f64 = 1.3;

/// The size of the broker's packs, and the number of packs per catalog.
const PACK_BYTES: u64 = 16 << 20;
const CATALOG_PACKS: u64 = 64;

/// One read of partition 0.
struct Reading {
    value_bytes: u64,
    gets: u64,
    get_bytes: u64,
    /// Bytes of all partitions in the bucket.
    history_bytes: u64,
}

#[test]
fn large_partition_is_read_completely_from_the_bucket() -> Result<()> {
    with_store(|setup| {
        let mut brokers = start_evicted(setup, 1, LARGE_RECORD_BYTES, scaled(20, 100, 400))?;
        (0..scaled(1, 1, 3)).try_for_each(|_| read(&mut brokers).map(drop))
    })
}

#[test]
fn reader_of_one_of_200_partitions_downloads_little_else() -> Result<()> {
    with_store(|setup| {
        // The size is the same at each scale, since the index would outweigh a smaller partition.
        let reading = read(&mut start_evicted(setup, 200, 1_000, 400)?)?;

        let mut bounds = Bounds::default();
        let amplification = reading.get_bytes as f64 / reading.value_bytes as f64;
        bounds.at_most("thin reader: downloaded / read", amplification, AMPLIFICATION_MAX, ratio);

        // The index needs one request for the root, and two per catalog: one for its table and one for the partition's
        // page.
        let packs = reading.history_bytes.div_ceil(PACK_BYTES);
        let gets_max = packs + 1 + 2 * packs.div_ceil(CATALOG_PACKS);
        let name = format!("thin reader: GETs for {packs} packs");
        bounds.at_most(&name, reading.gets as f64, gets_max as f64, thousands);
        bounds.require()
    })
}

/// Starts a broker whose only lane has all records of one topic in the bucket, in full packs.
fn start_evicted(
    setup: &Setup<'_>,
    partitions: u32,
    record_bytes: usize,
    megabytes: usize,
) -> Result<Brokers> {
    let mut config = base_config(1);
    config.log.lanes_per_shard = 1;
    let mut brokers = setup.start(1, &config)?;

    let client = brokers.admin_client()?;
    client.admin().create_topic(TOPIC, partitions)?;
    fill(&client, TOPIC, record_bytes, megabytes * 1_000_000)?;
    drop(client);

    setup.attach(&brokers, Some(0))?;
    bucket::evict(&mut brokers)?;
    Ok(brokers)
}

fn read(brokers: &mut Brokers) -> Result<Reading> {
    let client = bucket::restart(brokers)?;
    let end = client.admin().offsets(TOPIC, 0, Position::End)?.stable_end;
    let before = bucket::activity(&client)?;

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

    let after = bucket::activity(&client)?;
    let gets = after.gets - before.gets;
    let get_bytes = after.get_bytes - before.get_bytes;
    println!(
        "{} in {time:.2?}, the first record after {first_record:.0?}; {gets} GETs with {}",
        megabytes(value_bytes),
        megabytes(get_bytes)
    );
    ensure!(get_bytes >= value_bytes, "some records have come from the disk");

    let history_bytes = after.history_bytes;
    Ok(Reading { value_bytes, gets, get_bytes, history_bytes })
}
