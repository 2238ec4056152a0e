//! Compares the logs of each lane's replicas. The comparison separates the shared entries from the uncommitted tails of
//! former leaders.
//!
//! An entry is identified by LSN and epoch. The reference log is the one whose last entry has the highest epoch, with
//! ties broken by the highest LSN. The leader of that epoch was elected by a quorum, so the reference contains
//! everything that was ever acknowledged. Any other log matches the reference up to some LSN. The entries after that
//! LSN have older epochs, and are truncated when the broker becomes a follower again:
//!
//! ```text
//!   A  1 1 1 1 2 2 3 3 3     the reference
//!   B  1 1 1 1 2 2 3         is behind
//!   C  1 1 1 1 1 1           led epoch 1: its last two entries are a tail
//! ```
//!
//! Entries in a tail do not count toward a record's replicas. A log has forked if it matches the reference again after
//! diverging, has a different entry for the same LSN and epoch, or differs within the reference's last epoch.

use std::collections::BTreeMap;

use super::{Anomaly, Partition, ReadBatch, Reader, Reading};

/// The entry at one LSN.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub epoch: u64,
    /// Checksum of the header, which includes the body's checksum. `None` if the cleaner has removed the entry.
    pub checksum: Option<u32>,
    /// Set if the entry is a batch from this run.
    pub batch: Option<(Partition, ReadBatch)>,
}

/// One replica of a lane, by LSN.
pub type Log = BTreeMap<u64, Entry>;

/// The lanes on one broker's disk.
#[derive(Clone, Default, Debug)]
pub struct Disk {
    pub broker: u32,
    pub lanes: BTreeMap<u32, Log>,
}

#[derive(Default)]
pub struct Compared {
    /// The records on each disk, excluding uncommitted tails.
    pub readings: Vec<Reading>,
    pub forked: Vec<Anomaly>,
    /// Number of records in uncommitted tails.
    pub in_tails: u64,
}

pub fn compare(disks: &[Disk]) -> Compared {
    let mut compared = Compared::default();
    for disk in disks {
        let reader = Reader::Disk(disk.broker);
        let mut reading = Reading::new(reader);
        for (&lane, log) in &disk.lanes {
            let mut fork = |lsn| compared.forked.push(Anomaly::Forked { lane, lsn, reader });
            falling_epochs(log).for_each(&mut fork);
            // Reversed so that the first disk wins a tie.
            let logs = disks.iter().rev().filter_map(|disk| disk.lanes.get(&lane));
            let tail = logs.max_by_key(last).and_then(|reference| tail(log, reference, fork));
            for (lsn, entry) in log {
                let Some((partition, batch)) = &entry.batch else { continue };
                if tail.is_some_and(|tail| *lsn >= tail) {
                    compared.in_tails += batch.records.len() as u64;
                } else {
                    reading.push(*partition, batch.clone());
                }
            }
        }
        compared.readings.push(reading);
    }
    compared
}

/// Last epoch and last LSN.
fn last(log: &&Log) -> Option<(u64, u64)> {
    log.last_key_value().map(|(lsn, entry)| (entry.epoch, *lsn))
}

/// The LSNs of the entries whose epoch is lower than the previous entry's. Epochs must never decrease.
fn falling_epochs(log: &Log) -> impl Iterator<Item = u64> {
    let pairs = log.iter().zip(log.iter().skip(1));
    pairs.filter(|((_, one), (_, next))| next.epoch < one.epoch).map(|(_, (lsn, _))| *lsn)
}

/// Returns the first LSN of the log's uncommitted tail. Calls `fork` for every LSN at which the log has forked.
fn tail(log: &Log, reference: &Log, mut fork: impl FnMut(u64)) -> Option<u64> {
    let last_epochs = [last(&log)?.0, last(&reference)?.0];
    let mut tail = None;
    for (&lsn, entry) in log {
        match reference.get(&lsn) {
            Some(other) if other.epoch == entry.epoch => {
                if tail.is_some() || other.checksum.zip(entry.checksum).is_some_and(|(a, b)| a != b)
                {
                    fork(lsn);
                }
            }
            // The reference may begin later than this log, because a log that was rebuilt from a snapshot starts at its
            // leader's oldest segment. Earlier entries cannot be compared.
            None if tail.is_none() && reference.keys().next().is_none_or(|first| lsn < *first) => {}
            _ => {
                if tail.is_none() && last_epochs[0] == last_epochs[1] {
                    fork(lsn);
                }
                tail = tail.or(Some(lsn));
            }
        }
    }
    tail
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::RecordId;

    const LANE: u32 = 3;

    /// Builds a log of single-record batches with these epochs, starting at LSN 0. Records and checksums are derived
    /// from LSN and epoch.
    fn log(epochs: &[u64]) -> Log {
        let entry = |(lsn, &epoch): (u64, &u64)| {
            let id = RecordId { stream: epoch as u32, sequence: lsn };
            let batch = ReadBatch { base: lsn, at: u64::MAX, records: vec![Some(id)] };
            let checksum = Some((100 * epoch + lsn) as u32);
            (lsn, Entry { epoch, checksum, batch: Some(((0, 0), batch)) })
        };
        (0..).zip(epochs).map(entry).collect()
    }

    /// Returns three things: the number of records left on each disk, the number of records in uncommitted tails, and
    /// the forks as (broker, LSN) pairs.
    fn outcome(logs: [Log; 3]) -> (Vec<u64>, u64, Vec<(u32, u64)>) {
        let disk = |(broker, log)| Disk { broker, lanes: BTreeMap::from([(LANE, log)]) };
        let compared = compare(&(1..).zip(logs).map(disk).collect::<Vec<_>>());
        let fork = |anomaly: &Anomaly| match *anomaly {
            Anomaly::Forked { lane: LANE, lsn, reader: Reader::Disk(broker) } => (broker, lsn),
            ref other => panic!("{other}"),
        };
        let forks = compared.forked.iter().map(fork).collect();
        (compared.readings.iter().map(Reading::len).collect(), compared.in_tails, forks)
    }

    #[test]
    fn a_log_that_is_behind_has_no_tail() {
        let logs = [log(&[1, 1, 2, 2]), log(&[1, 1, 2]), log(&[])];
        assert_eq!(outcome(logs), (vec![4, 3, 0], 0, vec![]));
    }

    #[test]
    fn entries_that_only_a_former_leader_had_are_its_tail() {
        let logs = [log(&[1, 1, 2, 2]), log(&[1, 1, 2]), log(&[1, 1, 1, 1, 1])];
        assert_eq!(outcome(logs), (vec![4, 3, 2], 3, vec![]));
    }

    #[test]
    fn an_epoch_without_followers_is_a_tail_even_if_the_reference_has_an_older_epoch_there() {
        // B led epoch 2 alone, from LSN 2 on. A and C had more entries from epoch 1, and continued from those.
        let logs = [log(&[1, 1, 1, 3, 3]), log(&[1, 1, 2]), log(&[1, 1, 1, 3])];
        assert_eq!(outcome(logs), (vec![5, 2, 4], 1, vec![]));
    }

    #[test]
    fn a_tail_may_be_longer_than_the_reference() {
        let logs = [log(&[1, 1, 2]), log(&[1, 1, 2]), log(&[1, 1, 1, 1, 1, 1])];
        assert_eq!(outcome(logs), (vec![3, 3, 2], 4, vec![]));
    }

    #[test]
    fn a_log_that_agrees_with_the_reference_after_a_difference_is_forked() {
        let logs = [log(&[1, 1, 2, 2, 3]), log(&[1, 1, 2, 2, 3]), log(&[1, 1, 1, 2, 3])];
        assert_eq!(outcome(logs).2, [(3, 2), (3, 3), (3, 4)]);
        let logs = [log(&[1, 1, 2, 2, 3]), log(&[1, 1, 2, 2, 3]), log(&[1, 1, 1, 2])];
        assert_eq!(outcome(logs).2, [(3, 3)]);
    }

    #[test]
    fn an_entry_that_one_replica_has_cleaned_is_no_fork() {
        let mut cleaned = log(&[1, 1, 2]);
        cleaned.insert(1, Entry { epoch: 1, checksum: None, batch: None });
        assert_eq!(outcome([cleaned, log(&[1, 1, 2]), log(&[1])]), (vec![2, 3, 1], 0, vec![]));
    }

    #[test]
    fn another_entry_of_the_same_lsn_and_epoch_is_a_fork() {
        let mut other = log(&[1, 1, 2]);
        other.get_mut(&1).unwrap().checksum = Some(7);
        assert_eq!(outcome([log(&[1, 1, 2, 2]), log(&[1, 1, 2]), other]).2, [(3, 1)]);
        // A fork is also detected in a log that ends with an uncommitted tail.
        let mut other = log(&[1, 1, 1, 1]);
        other.get_mut(&0).unwrap().checksum = Some(7);
        let (left, in_tails, forks) = outcome([log(&[1, 1, 2, 2]), log(&[1, 1, 2]), other]);
        assert_eq!((left, in_tails, forks), (vec![4, 3, 2], 2, vec![(3, 0)]));
    }

    #[test]
    fn a_falling_epoch_is_a_fork() {
        let logs = [log(&[1, 3, 3, 3]), log(&[1, 3, 3]), log(&[1, 2, 1])];
        assert_eq!(outcome(logs).2, [(3, 2)]);
    }

    #[test]
    fn each_lane_has_its_own_reference() {
        let with = |broker, one: &[u64], two: &[u64]| Disk {
            broker,
            lanes: BTreeMap::from([(1, log(one)), (2, log(two))]),
        };
        let compared = compare(&[with(1, &[1, 1, 1], &[5]), with(2, &[1, 2], &[5, 5])]);
        let left: Vec<u64> = compared.readings.iter().map(Reading::len).collect();
        assert_eq!((left, compared.in_tails, compared.forked), (vec![2, 4], 2, vec![]));
    }
}
