//! The final check of a run with faults: reads everything that the brokers store, and reports whatever contradicts the
//! acknowledgments.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use corelog_protocol::Durability;

use super::disk;
use crate::brokers::Brokers;
use crate::drivers::Record;
use crate::drivers::corelog::Corelog;
use crate::history::{CheckResult, Content, Partition, Reader, Reading};
use crate::report::{Table, thousands};
use crate::results::Results;
use crate::run::{Batches, Finished};

const READING_MAX: Duration = Duration::from_secs(120);

/// If a high watermark has not moved for this long, it is treated as the end of its partition.
const QUIET: Duration = Duration::from_secs(1);

/// Reads all partitions through their leaders, stops the brokers, reads their disks, and checks everything.
///
/// Also returns an error message for each broker that did not shut down gracefully. `announce` is called before each of
/// the two steps.
pub fn examine(
    driver: &Corelog,
    brokers: &mut Brokers,
    finished: Finished,
    announce: impl Fn(&str),
) -> Result<(CheckResult, Vec<String>)> {
    let Results { mut history, totals, .. } = finished.results;
    let mut errors: BTreeMap<String, u64> = BTreeMap::new();
    for error in &finished.read_errors {
        *errors.entry(error.to_string()).or_default() += 1;
    }
    errors.iter().for_each(|(text, count)| println!("{count} times: {text}"));
    totals.failures.iter().for_each(|(text, count)| println!("{count} sends failed: {text}"));

    announce("reading everything through the leaders");
    let places = driver.partitions()?;
    let partitions: Vec<Partition> = places.keys().copied().collect();
    let last = read_everything(driver, &partitions, history.content())?;
    // Give the followers time to replicate the last entries.
    std::thread::sleep(Duration::from_secs(1));
    let failures = brokers.stop_all()?;

    announce("reading the disks of the stopped brokers");
    let known = places.iter().map(|(partition, place)| (place.partition, *partition)).collect();
    let (mut disks, mut unread) = (Vec::new(), Vec::new());
    for at in brokers.members() {
        let (id, data) = (brokers.id(at).0, &brokers.config(at).data[0]);
        match disk::read(id, data, history.content(), &known) {
            Ok(disk) => disks.push(disk),
            Err(error) => unread.push(format!("disk of broker {id}: {error}")),
        }
    }
    history.add_disks(&disks);
    history.add_reading(last);
    let mut result = history.check(&partitions);
    result.unread.extend(unread);
    Ok((result, failures))
}

/// Reads every partition to its end. On a timeout, the result is incomplete.
pub fn read_everything(
    driver: &Corelog,
    partitions: &[Partition],
    content: &Content,
) -> Result<Reading> {
    let mut reader = driver.last_reader()?;
    let mut reading = Reading::new(Reader::Last);
    let limit = Instant::now() + READING_MAX;
    let mut quiet_since = Instant::now();
    while Instant::now() < limit {
        let ends = driver.ends()?;
        if ends != reading.ends {
            reading.ends = ends;
            quiet_since = Instant::now();
        }
        if reading.is_complete(partitions) && quiet_since.elapsed() >= QUIET {
            break;
        }
        let until = Instant::now() + Duration::from_millis(300);
        while Instant::now() < until {
            let mut batches = Batches::new(content);
            let take = &mut |record: Record<'_>| batches.add(&record, u64::MAX);
            // After an error, the reader resumes where it left off.
            _ = reader.poll(Duration::from_millis(50), take);
            batches.list.into_iter().for_each(|(partition, batch)| reading.push(partition, batch));
        }
    }
    Ok(reading)
}

/// True if at least one record was acknowledged and the check found nothing wrong.
pub fn is_proved(result: &CheckResult, failures: &[String]) -> bool {
    let acknowledged = result.counts(Durability::QuorumDurable).acknowledged;
    result.is_clean() && failures.is_empty() && acknowledged > 0
}

/// Prints the result of a run. Returns [`is_proved`].
pub fn report(result: &CheckResult, failures: &[String]) -> bool {
    let mut table = Table::new(
        "level | sent | acknowledged | refused | outcome unknown | of these stored | acknowledged, lost",
    );
    let count = |count: u64| thousands(count as f64);
    for level in Durability::ALL {
        let of = result.counts(level);
        let numbers = [of.sent, of.acknowledged, of.refused, of.unknown, of.unknown_found, of.lost]
            .map(count);
        let [sent, mut acknowledged, refused, unknown, found, mut lost] = numbers;
        if !level.is_acknowledged() {
            // This level has no acknowledgments. The history counts a record at this level as acknowledged once the
            // client has sent it, so these two counts would be misleading.
            (acknowledged, lost) = ("-".into(), "-".into());
        }
        table.row([level.name().into(), sent, acknowledged, refused, unknown, found, lost]);
    }
    print!("\n{table}");
    println!(
        "\n{} records held; the consumer read {} during the run; {} on {} disks, which lack {}; \
         {} in uncommitted tails.",
        count(result.held),
        count(result.consumed),
        count(result.on_disks),
        result.disks,
        count(result.missing_on_disks),
        count(result.in_tails),
    );
    failures.iter().for_each(|failure| println!("FAILED: {failure}"));
    if !result.found.is_empty() {
        println!("FAILED: {:?}. The first of each:", result.found);
    }
    result.anomalies.iter().for_each(|anomaly| println!("  {anomaly}"));
    for reason in &result.unread {
        println!("UNKNOWN, since not everything was read: {reason}");
    }
    if result.counts(Durability::QuorumDurable).acknowledged == 0 {
        println!("FAILED: nothing was acknowledged, so nothing is proved.");
    }
    is_proved(result, failures)
}
