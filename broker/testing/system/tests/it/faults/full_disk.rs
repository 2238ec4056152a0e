//! Repeatedly fills the brokers' file systems with records, and frees them. Every segment also gets a record that is
//! kept forever, so no file can simply be removed.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use corelog::{
    Client, ConsumeError, Error, ErrorCode, Offset, Position, Record, TopicChanges, TopicSettings,
};
use corelog_rig::PATIENCE;
use corelog_rig::brokers::Brokers;
use corelog_rig::latency::median;

use super::one_lane;
use crate::support::{corelogd, in_folder, scaled};

const SEGMENT_BYTES: u64 = 2 << 20;
/// Free space of each file system at the start. The broker keeps half of it in reserve.
const DISK_BYTES: u64 = 96 << 20;
/// Service counts as restored once the brokers have accepted this much, which is more than fits in the rest of their
/// segments.
const SERVICE_BYTES: usize = 16 << 20;

const KEPT: &str = "kept";
static BULK: [u8; 64 << 10] = [7; _];

/// The producer, and its results so far.
struct Load {
    client: Client,
    /// One per lane.
    partitions: u32,
    /// The values of the acknowledged records in the topic that is kept, by partition and offset.
    kept: BTreeMap<(u32, Offset), [u8; 8]>,
    errors: BTreeMap<ErrorCode, u64>,
}

#[test]
fn full_disk_of_one_broker_frees_itself() -> Result<()> {
    in_folder(|folder| fill_and_free(folder, 1))
}

#[test]
fn full_disks_of_three_brokers_free_themselves() -> Result<()> {
    in_folder(|folder| fill_and_free(folder, 3))
}

/// Fails if a broker exits, an error is not explained by a full disk, service does not resume, or a kept record is
/// missing.
fn fill_and_free(folder: &Path, broker_count: u32) -> Result<()> {
    // It takes three cycles to use each method of freeing the disks once.
    let cycles = scaled(3, 3, 50);
    let mut brokers =
        Brokers::new(corelogd(), folder, broker_count as usize, &one_lane(SEGMENT_BYTES))?;
    brokers.separate_disks(16 << 30)?;
    brokers.start_all()?;
    let client = brokers.client_builder().delivery_timeout(Duration::from_secs(2)).connect()?;
    let mut load =
        Load { client, partitions: broker_count, kept: BTreeMap::new(), errors: BTreeMap::new() };
    let topic = |cycle: usize| format!("bulk-{cycle}");
    load.create(KEPT)?;
    load.create(&topic(0))?;
    brokers.members().into_iter().try_for_each(|at| brokers.fill_disk(at, Some(DISK_BYTES)))?;
    let mut seconds = Vec::new();
    for cycle in 0..cycles {
        load.write_until(&mut brokers, &topic(cycle), "the disk is full", |_, is_full| is_full)?;
        if cycle == 0 {
            // A broker must also start on a full disk.
            brokers.members().into_iter().try_for_each(|at| brokers.stop(at))?;
            brokers.start_all()?;
        }
        load.check_kept()?;
        let begin = Instant::now();
        let how = retry(|| load.free(&topic(cycle), cycle))?;
        load.create(&topic(cycle + 1))?;
        load.write_until(&mut brokers, &topic(cycle + 1), "service is back", |bytes, _| {
            bytes >= SERVICE_BYTES
        })?;
        seconds.push(begin.elapsed().as_secs_f64());
        eprintln!("cycle {}: {how}, service back after {:.1} s", cycle + 1, seconds[cycle]);
    }
    load.check_kept()?;
    let longest = seconds.iter().copied().fold(0.0, f64::max);
    println!(
        "Filled and freed {cycles} times: service back after {:.1} s in the median, {longest:.1} s at \
         most. {} old records intact. Errors: {:?}",
        median(seconds),
        load.kept.len(),
        load.errors
    );
    brokers.check()
}

/// Retries a request that a leader change may interrupt.
fn retry<T>(request: impl Fn() -> Result<T, Error>) -> Result<T> {
    let begin = Instant::now();
    loop {
        match request() {
            Err(_) if begin.elapsed() < PATIENCE => std::thread::sleep(Duration::from_millis(100)),
            result => return Ok(result?),
        }
    }
}

impl Load {
    fn create(&self, topic: &str) -> Result<()> {
        let (admin, settings) = (self.client.admin(), TopicSettings::unlimited(self.partitions));
        retry(|| {
            admin
                .create_topic_with(topic, settings)
                .or_else(|error| admin.describe_topic(topic).or(Err(error)))
        })
        .map(drop)
    }

    /// Discards a topic's records by one of three methods, and returns the method's name.
    fn free(&self, topic: &str, cycle: usize) -> Result<&'static str, Error> {
        let admin = self.client.admin();
        let shorter = TopicChanges { retention_ms: Some(1_000), ..TopicChanges::default() };
        let trim = |partition| {
            let end = admin.offsets(topic, partition, Position::End)?.found;
            admin.delete_records(topic, partition, end).map(drop)
        };
        match cycle % 3 {
            0 => admin.alter_topic(topic, shorter).map(|_| "retention shortened"),
            1 => admin.delete_and_purge_topic(topic).map(|()| "topic deleted"),
            _ => (0..self.partitions).try_for_each(trim).map(|()| "records deleted"),
        }
    }

    /// Writes in rounds, each with one kept record and a quarter of a segment per lane. `is_done` receives the bytes
    /// written by error-free rounds, and whether the last round hit a full disk.
    fn write_until(
        &mut self,
        brokers: &mut Brokers,
        topic: &str,
        goal: &str,
        is_done: impl Fn(usize, bool) -> bool,
    ) -> Result<()> {
        let (producer, begin, mut bytes) = (self.client.producer(), Instant::now(), 0);
        while begin.elapsed() < PATIENCE {
            let value = (self.kept.len() as u64).to_le_bytes();
            let mut records =
                vec![Record::to(topic).value(&BULK); SEGMENT_BYTES as usize / 4 / BULK.len()];
            records.insert(0, Record::to(KEPT).value(&value));
            let records =
                (0..self.partitions).flat_map(|at| records.iter().map(move |it| it.partition(at)));
            let sent: Vec<_> =
                records.map(|record| (record.topic, producer.send(&record))).collect();
            let mut codes = Vec::new();
            for (topic, delivery) in sent {
                match delivery.and_then(corelog::Delivery::wait) {
                    Ok(report) if topic == KEPT => {
                        self.kept.extend(report.offset.map(|at| ((report.partition, at), value)))
                    }
                    Ok(_) => {}
                    Err(error) => codes.push(brokers.check().and_then(|()| expected_code(error))?),
                }
            }
            codes.iter().for_each(|code| *self.errors.entry(*code).or_default() += 1);
            if codes.is_empty() {
                bytes += self.partitions as usize * SEGMENT_BYTES as usize / 4;
            }
            if is_done(bytes, codes.contains(&ErrorCode::StorageFull)) {
                return Ok(());
            }
        }
        let space = self.client.admin().space();
        bail!(
            "topic {topic}: timed out waiting until {goal}: {bytes} bytes taken, errors {:?}, {space:?}",
            self.errors
        )
    }

    fn check_kept(&self) -> Result<()> {
        let mut consumer = self.client.consumer();
        (0..self.partitions).for_each(|at| consumer.assign(KEPT, at, Position::Beginning));
        let mut missing = self.kept.clone();
        let begin = Instant::now();

        while let Some((&(partition, offset), _)) = missing.first_key_value() {
            let lost = || {
                format!("topic {KEPT}, partition {partition}: offset {offset} is lost or changed")
            };
            let record = match consumer.next_record(PATIENCE) {
                // After a restart, the elections may outlast the client's timeout. The consumer recovers on its own.
                Err(ConsumeError { error: Error::Unreachable(_), .. })
                    if begin.elapsed() < PATIENCE =>
                {
                    continue;
                }
                result => result?.with_context(lost)?,
            };
            let place = (record.partition(), record.offset());
            if missing.get(&place).map(|value| &value[..]) == record.value() {
                missing.remove(&place);
            }
        }
        Ok(())
    }
}

/// A full disk causes rejected batches and leader changes, and stalls batches that a full follower cannot accept.
fn expected_code(error: Error) -> Result<ErrorCode> {
    use ErrorCode::{
        DeadlineExceeded, Expired, NotLeader, OutOfOrder, OutcomeUnknown, StorageFull,
    };
    match error {
        Error::Refused(it)
            if [StorageFull, NotLeader, Expired, DeadlineExceeded, OutcomeUnknown, OutOfOrder]
                .contains(&it.code) =>
        {
            Ok(it.code)
        }
        Error::DeadlineExceeded { .. } => Ok(DeadlineExceeded),
        error => bail!("a full disk does not explain this error: {error}"),
    }
}
