//! A bucket with the records of 10,000 topics.

use std::ops::Range;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog::{Client, Offset, Position, Record};
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::bucket::{attach, checkpoint};
use corelog_rig::faults::{Fault, Injector};
use corelog_rig::kafka::{Connection, topic_name};
use corelog_rig::{PATIENCE, eventually, os};

use super::restore::prepare;
use crate::support::minio::MinIo;
use crate::support::shell::Shell;
use crate::support::{corelogd, in_folder, scaled, seed};

const TOPICS: usize = 10_000;
const VALUE_BYTES: usize = 80_000;
const SEGMENT_BYTES: u64 = 16 << 20;
const RESERVE_BYTES: u64 = 256 << 20;
/// Threads that create or read topics.
const THREADS: usize = 8;
/// Number of records in flight at a time.
const PORTION: usize = 500;

#[test]
fn uploads_follow_the_bytes_and_not_the_topics() -> Result<()> {
    in_folder(|folder| {
        let for_one = objects_for(&folder.join("one"), 1)?;
        let for_many = objects_for(&folder.join("many"), TOPICS)?;
        ensure!(10 * for_many <= 11 * for_one, "{for_many} objects in place of {for_one}");
        Ok(())
    })
}

/// Stores 1 GiB, and returns the number of objects in the bucket.
fn objects_for(folder: &Path, topics: usize) -> Result<usize> {
    let mut brokers = Brokers::new(corelogd(), folder, 1, &base_config(1))?;
    let client = start(&mut brokers)?;
    create_topics(&client, topics)?;

    // Each upload adds a catalog and a root. With a concurrent producer, the number of uploads would depend on the
    // speed of both.
    send(&client, topics, 0..(1 << 30) / VALUE_BYTES)?;
    attach(&brokers, &format!("file://{}/bucket", folder.display()), Some(1))?;
    checkpoint(&client)?;
    brokers.stop(0)?;

    // No restore point has expired, so the bucket still has every object that was written.
    let sizes = Shell::new(&brokers).run("find bucket -type f -printf '%s\\n'")?;
    let objects = sizes.lines().count();
    let bytes: u64 = sizes.lines().map(str::parse::<u64>).sum::<Result<_, _>>()?;
    println!("{topics} topics: {objects} objects with {bytes} bytes");
    ensure!(10 * bytes <= 13 << 30, "the bucket takes over 1.3 times the size of the records");
    Ok(objects)
}

/// Needs root.
#[test]
fn small_disks_keep_a_month_through_kills_and_their_own_loss() -> Result<()> {
    in_folder(|folder| {
        let topics = scaled(100, 1_000, TOPICS);
        let records = scaled(5_000, 10_000, 250_000);
        let mut store = MinIo::running(folder)?;
        let url = store.url("month");
        let (mut brokers, _) = prepare(&folder.join("cluster"), 3, &store)?;
        brokers.separate_disks(RESERVE_BYTES + scaled(400, 400, 2_000) * 1_000_000)?;
        let client = start(&mut brokers)?;
        create_topics(&client, topics)?;
        // With the default of one day, records are only evicted when space runs low.
        attach(&brokers, &url, None)?;

        let began = Instant::now();
        let mut injector = Injector::new(seed());
        for portion in 0..records / PORTION {
            let numbers = portion * PORTION..(portion + 1) * PORTION;
            thread::scope(|scope| {
                let sender = scope.spawn(|| send(&client, topics, numbers));
                if portion % 10 == 3 {
                    injector.inflict(&mut brokers, Fault::Kill, portion % 3)?;
                } else if portion % 10 == 8 {
                    store.kill()?;
                    thread::sleep(Duration::from_secs(5));
                    store.start()?;
                }
                os::join(sender)
            })?;
        }
        println!("sent {records} records in {:.0?}", began.elapsed());
        checkpoint(&client)?;
        println!("took a restore point after {:.0?}", began.elapsed());
        verify(&brokers, topics, records)?;

        drop(client);
        drop(brokers);
        let (mut restored, shell) = prepare(&folder.join("restored"), 1, &store)?;
        shell.run(&format!("corelogd restore {url} --data 1/data --take-over"))?;
        start(&mut restored)?;
        println!("restored after {:.0?}", began.elapsed());
        verify(&restored, topics, records)
    })
}

fn start(brokers: &mut Brokers) -> Result<Client> {
    for at in brokers.members() {
        let config = brokers.config_mut(at);
        config.free_bytes_min = RESERVE_BYTES;
        config.log.segment_bytes = SEGMENT_BYTES;
        config.log.lanes_per_shard = 1;
        config.log.lanes_per_shard_max = 1;
    }
    brokers.start_all()?;
    Ok(brokers.client_builder().delivery_timeout(2 * PATIENCE).connect()?)
}

/// Calls `visit` with each topic number.
fn each_topic(topics: usize, visit: impl Fn(usize) -> Result<()> + Sync) -> Result<()> {
    thread::scope(|scope| {
        let visit = &visit;
        let spawn =
            |first| scope.spawn(move || (first..topics).step_by(THREADS).try_for_each(visit));
        let threads: Vec<_> = (0..THREADS).map(spawn).collect();
        threads.into_iter().try_for_each(os::join)
    })
}

fn create_topics(client: &Client, topics: usize) -> Result<()> {
    each_topic(topics, |topic| {
        eventually(|| Ok(client.admin().create_topic_if_missing(&topic_name(topic), 1)?)).map(drop)
    })
}

fn value(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(VALUE_BYTES / 8)
}

/// Sends the records with these numbers to the topics, round-robin.
fn send(client: &Client, topics: usize, numbers: Range<usize>) -> Result<()> {
    let producer = client.producer();
    let mut deliveries = Vec::new();
    for number in numbers {
        let topic = topic_name(number % topics);
        deliveries.push(producer.send(&Record::to(&topic).value(&value(number as u64)))?);
    }
    for delivery in deliveries {
        delivery.wait()?;
    }
    Ok(())
}

/// Reads every record through both protocols.
fn verify(brokers: &Brokers, topics: usize, records: usize) -> Result<()> {
    let client = brokers.admin_client()?;
    each_topic(topics, |topic| {
        let name = topic_name(topic);
        let numbers: Vec<u64> = (topic as u64..records as u64).step_by(topics).collect();

        let mut expected = numbers.iter().copied().map(value);
        for record in eventually(|| Ok(client.read_to_end(&name)?))? {
            ensure!(record?.value() == expected.next().as_deref(), "{name} has another record");
        }
        ensure!(expected.next().is_none(), "{name} lacks records");

        // The leader may change meanwhile.
        let through_kafka = eventually(|| read_through_kafka(brokers, &client, &name))?;
        ensure!(through_kafka == numbers, "{name} has other records for Kafka's clients");
        if (topic + 1).is_multiple_of(topics / 5) {
            println!("read topic {} of {topics}", topic + 1);
        }
        Ok(())
    })
}

fn read_through_kafka(brokers: &Brokers, client: &Client, topic: &str) -> Result<Vec<u64>> {
    let leader = client.admin().describe_topic(topic)?.places[0].broker;
    let at = brokers.index_of(leader).context("no leader")?;
    let mut connection = Connection::open(brokers.kafka_addresses()[at], "reader")?;

    // A restore adds an offset jump after the last record.
    let jumps = client.admin().offsets(topic, 0, Position::End)?.jumps;
    let high_watermark = Offset(connection.end_offset(topic)?.try_into()?);
    let end = jumps.count(Offset(0)..high_watermark).cast_signed();
    let mut offset = 0;
    let mut numbers = Vec::new();
    while offset < end {
        numbers.extend(connection.fetch_numbers(topic, &mut offset, 500)?);
    }
    Ok(numbers)
}
