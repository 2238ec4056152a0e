//! A read-committed reader. It drops aborted batches both as a native client does and as a Kafka client does.

use std::collections::BTreeSet;

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchView, TransactionOutcome};
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_protocol::message::{Fetch, FetchPartition, FetchReply};
use corelog_sim::scene::Frame;

use super::scene::{MOMENT, Scene};

/// Values of at least this length are segment filler, which readers ignore.
pub const FILLER_BYTES: usize = 8_000;

/// The result of one reader's fetches.
#[derive(Default, Debug)]
pub struct Reading {
    pub values: Vec<String>,
    /// The subset of the values that came from transactional batches.
    pub transactional_values: Vec<String>,
    pub filler_count: usize,
    /// Records that the reader has received and dropped.
    pub aborted_count: usize,
    /// Corrupt ranges that the reader has skipped.
    pub corrupt_count: usize,
    pub stable_end: u64,
    pub committed_end: u64,
    next: u64,
    /// The first read of lost records fails once, and then goes to the bucket.
    retried_at: Option<u64>,
    /// A Kafka client learns only where an aborted range begins, and ends it at the marker.
    aborting: BTreeSet<ProducerId>,
}

pub fn fetch_committed(partition: PartitionId, offset: u64, wait_max_ms: u32) -> Fetch {
    let (offset, bytes_max) = (Offset(offset), 1 << 20);
    let partitions = vec![FetchPartition { partition, offset, bytes_max }];
    Fetch {
        wait_max_ms,
        bytes_min: 1,
        bytes_max,
        partitions,
        any_replica: true,
        read_committed: true,
    }
}

impl Reading {
    /// Returns false if the reply has no batch.
    pub fn add(&mut self, frame: &Frame) -> bool {
        let reply = FetchReply::decode(&frame.control).unwrap();
        let (fetched, entries) = reply.split(&frame.payload).unwrap().next().unwrap();
        if let Some(corrupt) = &fetched.corrupt {
            (self.next, self.corrupt_count) = (corrupt.end.0, self.corrupt_count + 1);
            self.aborting.clear();
            return true;
        }
        if fetched.error == Some(ErrorCode::StorageUnavailable)
            && self.retried_at.replace(self.next) != Some(self.next)
        {
            return true;
        }
        assert_eq!(fetched.error, None, "at offset {}", self.next);
        (self.stable_end, self.committed_end) = (fetched.stable_end.0, fetched.committed_end.0);
        let mut ranges = fetched.aborted.iter().peekable();
        for (entry, body) in Entries::new(entries).map(Result::unwrap) {
            assert!(entry.next_offset() <= fetched.stable_end, "a batch passes the stable offset");
            self.next = entry.next_offset().0;
            while let Some(range) = ranges.next_if(|range| range.first < entry.next_offset()) {
                self.aborting.insert(range.producer);
            }
            let batch = BatchView::parse_stored(body).unwrap();
            let (flags, producer) = (batch.header().flags, batch.header().producer_id);
            if flags.is_control() {
                if TransactionOutcome::of_marker(body) == Some(TransactionOutcome::Abort) {
                    self.aborting.remove(&producer);
                }
                continue;
            }
            let is_aborted = flags.is_transactional()
                && fetched.aborted.iter().any(|range| range.contains(producer, entry.base_offset));
            let is_dropped_by_kafka = flags.is_transactional() && self.aborting.contains(&producer);
            assert_eq!(
                is_aborted, is_dropped_by_kafka,
                "clients disagree at {}",
                entry.base_offset
            );
            for record in batch.records().map(Result::unwrap) {
                // A tombstone is represented by its key.
                let value =
                    String::from_utf8(record.value.or(record.key).unwrap().to_vec()).unwrap();
                if is_aborted {
                    self.aborted_count += 1;
                } else if value.len() >= FILLER_BYTES {
                    self.filler_count += 1;
                } else {
                    self.transactional_values
                        .extend(flags.is_transactional().then(|| value.clone()));
                    self.values.push(value);
                }
            }
        }
        !entries.is_empty()
    }
}

impl Scene {
    /// Reads a partition from offset 0 to its last stable offset, at one replica.
    pub fn read_at(&mut self, broker: usize, partition: PartitionId) -> Reading {
        self.read_from(broker, partition, 0)
    }

    pub fn read_from(&mut self, broker: usize, partition: PartitionId, offset: u64) -> Reading {
        let mut reading = Reading { next: offset, ..Reading::default() };
        for _ in 0..1_000 {
            let connection = self.ask(broker, &fetch_committed(partition, reading.next, 0));
            let reply = self.wait(connection).unwrap();
            let error = FetchReply::decode(&reply.control).unwrap().partitions[0].error;
            if error == Some(ErrorCode::NotLeader) {
                // The replica is catching up, or repairing an entry.
                self.pass(Nanos::from_millis(10));
            } else if !reading.add(&reply) {
                assert!(reading.next >= reading.stable_end, "the reader stalls: {reading:?}");
                return reading;
            }
        }
        panic!("broker {broker} does not serve: {reading:?}");
    }

    /// Waits briefly, then asserts that each running replica serves exactly these values and has no open transaction.
    #[track_caller]
    pub fn assert_settled(&mut self, partition: PartitionId, values: &[&str]) {
        self.pass(MOMENT);
        for broker in self.live_brokers() {
            let reading = self.read_at(broker, partition);
            assert_eq!(reading.values, values, "broker {broker}");
            assert_eq!(reading.corrupt_count, 0, "broker {broker}");
            assert_eq!(reading.stable_end, reading.committed_end, "open at broker {broker}");
        }
    }

    /// Waits briefly, then asserts that an open transaction blocks readers at this offset on each replica.
    #[track_caller]
    pub fn assert_open_at(&mut self, partition: PartitionId, offset: u64) {
        self.pass(MOMENT);
        for broker in self.live_brokers() {
            let reading = self.read_at(broker, partition);
            assert_eq!(reading.stable_end, offset, "broker {broker}");
            assert!(reading.committed_end > offset, "broker {broker}: {reading:?}");
        }
    }
}
