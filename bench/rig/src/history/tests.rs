//! Injects each anomaly into an otherwise clean history.

use super::*;

const P: Partition = (0, 0);
const Q: Partition = (0, 1);

const fn stream(level: Durability) -> Stream {
    Stream { topic: 0, keys: 0, level }
}

/// The third stream is idle unless a test sends on it.
const STREAMS: [Stream; 3] = [
    stream(Durability::QuorumDurable),
    stream(Durability::LeaderMemory),
    stream(Durability::QuorumDurable),
];

/// Two streams have each sent four records to partition 0, in batches of two. Offsets 0 to 3 belong to the first
/// stream, and 4 to 7 to the second.
struct Clean {
    history: History,
    last: Reading,
    consumer: Reading,
    disks: [Reading; 3],
}

fn id(stream: u32, sequence: u64) -> RecordId {
    RecordId { stream, sequence }
}

fn batch(base: u64, at: u64, stream: u32, sequences: Range<u64>) -> ReadBatch {
    let records = sequences.map(|sequence| Some(id(stream, sequence))).collect();
    ReadBatch { base, at, records }
}

fn at(offset: u64) -> Reply {
    Reply::Acknowledged { partition: 0, offset: Some(offset) }
}

impl Clean {
    fn new() -> Self {
        let mut history =
            History::new(1, &STREAMS).promising(|level| level == Durability::QuorumDurable);
        let mut readings =
            [Reader::Last, Reader::Consumer, Reader::Disk(1), Reader::Disk(2), Reader::Disk(3)]
                .map(Reading::new);
        for stream in 0..2 {
            for sequence in 0..4 {
                let sent = 1000 * u64::from(stream) + 100 * (sequence / 2);
                let offset = 4 * u64::from(stream) + sequence;
                let id = history.on_send(stream, sent, sent + 1);
                history.on_reply(id, sent + 50, at(offset));
                if sequence % 2 == 1 {
                    for reading in &mut readings {
                        let is_consumer = reading.reader == Reader::Consumer;
                        let read_at = if is_consumer { sent + 60 } else { u64::MAX };
                        let batch = batch(offset - 1, read_at, stream, sequence - 1..sequence + 1);
                        reading.push(P, batch);
                    }
                }
            }
        }
        let [mut last, consumer, one, two, three] = readings;
        last.ends = BTreeMap::from([(P, 8), (Q, 0)]);
        Self { history, last, consumer, disks: [one, two, three] }
    }

    fn check(self) -> CheckResult {
        let Self { mut history, last, consumer, disks } = self;
        for reading in [last, consumer].into_iter().chain(disks) {
            history.add_reading(reading);
        }
        history.check(&[P, Q])
    }

    fn anomalies(self) -> Vec<&'static str> {
        let result = self.check();
        assert!(!result.is_clean());
        assert!(result.unread.is_empty(), "{:?}", result.unread);
        result.found.into_keys().collect()
    }

    /// Modifies what every reader sees in partition 0.
    fn change_all_reads(mut self, change: impl Fn(&mut Vec<ReadBatch>)) -> Self {
        let readings = [&mut self.last, &mut self.consumer].into_iter().chain(&mut self.disks);
        readings.for_each(|reading| change(reading.partitions.entry(P).or_default()));
        self.last.ends.insert(P, self.last.next_offset(P));
        self
    }
}

#[test]
fn a_clean_history_has_no_anomaly() {
    let result = Clean::new().check();
    assert_eq!((&result.anomalies, &result.unread), (&vec![], &vec![]));
    assert!(result.is_clean());
    let read = (result.held, result.consumed, result.on_disks, result.missing_on_disks);
    assert_eq!(read, (8, 8, 24, 0));
    let counts = result.counts(Durability::QuorumDurable);
    assert_eq!((counts.sent, counts.acknowledged, counts.unknown), (4, 4, 0));
    assert_eq!(result.total().sent, 8);
}

#[test]
fn an_acknowledged_record_that_is_gone_is_lost() {
    let clean = Clean::new().change_all_reads(|batches| {
        batches.remove(1);
        batches.iter_mut().skip(1).for_each(|batch| batch.base -= 2);
    });
    // The second stream's records moved to the offsets of the lost ones.
    assert_eq!(clean.anomalies(), ["lost", "misplaced"]);
}

#[test]
fn records_acknowledged_in_the_leaders_memory_may_be_lost_by_a_fault() {
    let result = Clean::new().change_all_reads(|batches| batches.truncate(3)).check();
    assert!(result.is_clean(), "{:?}", result.anomalies);
    assert_eq!(result.counts(Durability::LeaderMemory).lost, 2);
}

#[test]
fn planned_operations_may_lose_nothing_and_cause_no_error() {
    let mut clean = Clean::new();
    clean.history.expect_no_loss(0..1050);
    assert!(clean.check().is_clean());
    // Two of the four lost records were sent during the no-loss window, and two after it.
    let mut clean = Clean::new();
    clean.history.expect_no_loss(0..1050);
    let result = clean.change_all_reads(|batches| batches.truncate(2)).check();
    assert_eq!(result.found, BTreeMap::from([("dropped", 2)]));
    let mut clean = Clean::new();
    clean.history.expect_no_loss(0..1050);
    (0..4).for_each(|sequence| _ = clean.history.on_reply(id(1, sequence), 2000, Reply::Unknown));
    assert_eq!(clean.check().found, BTreeMap::from([("disturbed", 2)]));
}

#[test]
fn a_record_that_is_stored_twice_is_a_duplicate() {
    let clean = Clean::new().change_all_reads(|batches| batches.push(batch(8, u64::MAX, 0, 0..1)));
    assert_eq!(clean.anomalies(), ["duplicate"]);
    // A duplicate in another partition counts too.
    let mut clean = Clean::new();
    clean.last.push(Q, batch(0, u64::MAX, 0, 3..4));
    clean.last.ends.insert(Q, 1);
    assert_eq!(clean.anomalies(), ["duplicate"]);
}

#[test]
fn a_record_after_a_later_one_of_its_stream_is_reordered() {
    let mut clean = Clean::new();
    // The acknowledgments have no offsets, so only the order is checked.
    (0..4).for_each(|sequence| _ = clean.history.on_reply(id(1, sequence), 5000, Reply::Unknown));
    let clean = clean.change_all_reads(|batches| {
        batches[2].records = vec![Some(id(1, 2)), Some(id(1, 3))];
        batches[3].records = vec![Some(id(1, 0)), Some(id(1, 1))];
        batches[2].at = u64::MAX;
    });
    assert_eq!(clean.anomalies(), ["reordered"]);
}

#[test]
fn a_record_sent_after_another_was_acknowledged_is_stored_after_it() {
    let mut clean = Clean::new();
    // The records are from two streams, so only their times are compared.
    clean.history.streams[1].records[3].at = 9000;
    clean.history.on_reply(id(1, 3), 9001, at(7));
    let late = clean.history.on_send(2, 2000, 2000);
    clean.history.on_reply(late, 2050, at(8));
    let clean = clean.change_all_reads(|batches| {
        batches[3].at = u64::MAX;
        batches.push(batch(8, u64::MAX, 2, 0..1));
    });
    assert_eq!(clean.anomalies(), ["overtook"]);
}

#[test]
fn a_record_that_was_never_sent_is_a_phantom() {
    for seen in [None, Some(id(0, 4)), Some(id(7, 0))] {
        let extra = ReadBatch { base: 8, at: u64::MAX, records: vec![seen] };
        let clean = Clean::new().change_all_reads(|batches| batches.push(extra.clone()));
        assert_eq!(clean.anomalies(), ["phantom"], "{seen:?}");
    }
}

#[test]
fn a_record_read_before_its_send_is_a_phantom() {
    let mut clean = Clean::new();
    clean.consumer.partitions.get_mut(&P).unwrap()[3].at = 1050;
    assert_eq!(clean.anomalies(), ["phantom"]);
}

#[test]
fn a_refused_record_must_not_be_stored() {
    let mut clean = Clean::new();
    (0..2).for_each(|sequence| _ = clean.history.on_reply(id(1, sequence), 1050, Reply::Refused));
    assert_eq!(clean.anomalies(), ["refused"]);
}

#[test]
fn a_record_with_unknown_outcome_may_be_stored_or_not() {
    let mut clean = Clean::new();
    (0..4).for_each(|sequence| _ = clean.history.on_reply(id(0, sequence), 50, Reply::Unknown));
    assert!(clean.check().is_clean());
    let mut clean = Clean::new();
    (2..4).for_each(|sequence| _ = clean.history.on_reply(id(1, sequence), 1150, Reply::Unknown));
    assert!(clean.change_all_reads(|batches| batches.truncate(3)).check().is_clean());
}

#[test]
fn a_record_at_another_offset_than_acknowledged_is_misplaced() {
    let mut clean = Clean::new();
    clean.history.on_reply(id(1, 3), 1150, at(6));
    assert_eq!(clean.anomalies(), ["misplaced"]);
}

#[test]
fn an_offset_is_acknowledged_for_one_record_only() {
    let mut clean = Clean::new();
    let id = clean.history.on_send(0, 3000, 3000);
    clean.history.on_reply(id, 3001, at(3));
    assert_eq!(clean.anomalies(), ["lost", "offset-conflict"]);
}

#[test]
fn records_of_a_batch_have_one_outcome() {
    let mut clean = Clean::new();
    clean.history.on_reply(id(1, 1), 1050, Reply::Unknown);
    assert_eq!(clean.anomalies(), ["split-batch"]);
    // One disk holds only part of a batch.
    let mut clean = Clean::new();
    clean.disks[1].partitions.get_mut(&P).unwrap()[3].records.pop();
    assert_eq!(clean.anomalies(), ["split-batch"]);
}

#[test]
fn missing_offsets_are_a_gap() {
    let mut clean = Clean::new();
    clean.consumer.partitions.get_mut(&P).unwrap().remove(1);
    assert_eq!(clean.anomalies(), ["gap"]);
}

#[test]
fn a_record_that_the_consumer_read_and_that_is_gone_has_vanished() {
    let mut clean = Clean::new();
    (2..4).for_each(|sequence| _ = clean.history.on_reply(id(1, sequence), 1150, Reply::Unknown));
    clean.last.partitions.get_mut(&P).unwrap().pop();
    clean.last.ends.insert(P, 6);
    assert_eq!(clean.anomalies(), ["vanished"], "disks may have more");
}

#[test]
fn a_replica_with_another_record_has_diverged() {
    let mut clean = Clean::new();
    clean.disks[2].partitions.get_mut(&P).unwrap()[2].records.swap(0, 1);
    assert_eq!(clean.anomalies(), ["divergence"]);
}

#[test]
fn one_replica_may_be_behind_and_two_may_not() {
    let mut clean = Clean::new();
    clean.disks[0].partitions.get_mut(&P).unwrap().truncate(1);
    let result = clean.check();
    assert!(result.is_clean());
    assert_eq!(result.missing_on_disks, 6);
    let mut clean = Clean::new();
    for disk in &mut clean.disks[..2] {
        disk.partitions.get_mut(&P).unwrap().truncate(1);
    }
    assert_eq!(clean.anomalies(), ["too-few-copies"]);
}

#[test]
fn an_incomplete_reading_is_unclean_and_proves_no_loss() {
    for ends in [BTreeMap::from([(P, 9), (Q, 0)]), BTreeMap::from([(P, 8)])] {
        let mut clean = Clean::new();
        clean.last.ends = ends;
        clean.last.partitions.get_mut(&P).unwrap().truncate(1);
        let result = clean.check();
        assert!(!result.unread.is_empty() && !result.is_clean());
        assert_eq!(result.found, BTreeMap::new());
    }
    assert!(!History::new(1, &STREAMS).check(&[P]).unread.is_empty(), "nothing was read");
}

/// Converts the batches that were read into a log of lane 1 in epoch 1.
fn log_of(reading: &Reading) -> Log {
    let entry = |(lsn, batch): (u64, &ReadBatch)| {
        (
            lsn,
            Entry { epoch: 1, checksum: Some(batch.base as u32), batch: Some((P, batch.clone())) },
        )
    };
    (0..).zip(&reading.partitions[&P]).map(entry).collect()
}

/// Checks a clean history against the disk logs that `logs` derives from the clean log.
fn check_logs(logs: impl FnOnce(Log) -> [Log; 3]) -> CheckResult {
    let Clean { mut history, last, consumer, disks } = Clean::new();
    let disk = |(broker, log)| Disk { broker, lanes: BTreeMap::from([(1, log)]) };
    let logs = logs(log_of(&disks[0]));
    history.add_disks(&(1..).zip(logs).map(disk).collect::<Vec<_>>());
    [last, consumer].into_iter().for_each(|reading| history.add_reading(reading));
    history.check(&[P, Q])
}

/// Moves the second half of the log to epoch 2.
fn continued(mut log: Log) -> Log {
    log.values_mut().skip(2).for_each(|entry| entry.epoch = 2);
    log
}

#[test]
fn the_tail_of_a_former_leader_is_no_divergence() {
    let result = check_logs(|log| {
        let mut former = log.clone();
        // Two batches that were never replicated. At these positions, the followers have batches from the second
        // stream.
        former.get_mut(&2).unwrap().batch = Some((P, batch(4, u64::MAX, 0, 4..6)));
        former.get_mut(&3).unwrap().batch = Some((P, batch(6, u64::MAX, 0, 6..8)));
        [continued(log.clone()), continued(log), former]
    });
    assert!(result.is_clean(), "{:?}", result.anomalies);
    assert_eq!((result.in_tails, result.missing_on_disks, result.on_disks), (4, 4, 20));
}

#[test]
fn a_record_in_a_tail_does_not_count_as_a_copy() {
    // The first stream's second batch is on the leader's disk. Its only other copy is in a divergent log tail.
    let result = check_logs(|log| {
        let mut leader = continued(log.clone());
        leader.get_mut(&1).unwrap().epoch = 2;
        let behind = leader.clone().into_iter().take(1).collect();
        [leader, behind, log]
    });
    assert_eq!(result.found.into_keys().collect::<Vec<_>>(), ["too-few-copies"]);
}

#[test]
fn replicas_that_differ_in_committed_entries_are_forked() {
    let with = |change: fn(&mut Entry)| {
        let result = check_logs(|log| {
            let mut other = continued(log.clone());
            change(other.get_mut(&1).unwrap());
            [continued(log.clone()), continued(log), other]
        });
        result.found.into_keys().collect::<Vec<_>>()
    };
    let found = with(|entry| {
        entry.checksum = Some(77);
        entry.batch = Some((P, batch(2, u64::MAX, 1, 0..2)));
    });
    assert_eq!(found, ["divergence", "forked"]);
    // The same records, but the entry's bytes differ.
    assert_eq!(with(|entry| entry.checksum = Some(77)), ["forked"]);
}

/// Returns a history of ten acknowledged records from one stream, and the single-record batches that a consumer reads.
fn streaming(keys: u64) -> (History, Vec<ReadBatch>) {
    let stream = Stream { keys, ..stream(Durability::LeaderMemory) };
    let mut history = History::new(1, &[stream]).streaming();
    let batches = (0..10).map(|offset| {
        let id = history.on_send(0, offset, offset);
        history.on_reply(id, 20, at(offset));
        batch(offset, 30, 0, offset..offset + 1)
    });
    let batches = batches.collect();
    (history, batches)
}

fn read(history: &mut History, batches: &[ReadBatch]) -> u64 {
    let mut new = 0;
    batches.iter().for_each(|batch| history.on_read(P, batch.clone(), |_| new += 1));
    new
}

#[test]
fn streaming_forgets_records_that_are_acknowledged_and_read_and_counts_them() {
    let (mut history, batches) = streaming(0);
    assert_eq!(read(&mut history, &batches[..9]), 9);
    assert_eq!((history.streams[0].records.len(), history.unread()), (1, 1));
    assert_eq!(read(&mut history, &batches[9..]), 1);
    let result = history.check(&[]);
    assert!(result.is_clean(), "{result:?}");
    assert_eq!((result.held, result.total().sent, result.total().acknowledged), (10, 10, 10));
}

#[test]
fn streaming_finds_lost_duplicate_misplaced_and_refused_records() {
    let found = |change: fn(&mut History, &mut Vec<ReadBatch>)| {
        let (mut history, mut batches) = streaming(0);
        change(&mut history, &mut batches);
        read(&mut history, &batches);
        history.check(&[]).found.into_keys().collect::<Vec<_>>()
    };
    assert_eq!(found(|_, batches| _ = batches.pop()), ["lost"]);
    assert_eq!(found(|_, batches| _ = batches.remove(4)), ["gap", "lost"]);
    assert_eq!(found(|_, batches| batches.push(batch(10, 30, 0, 3..4))), ["duplicate"]);
    assert_eq!(found(|_, batches| batches[4].records[0] = None), ["lost", "phantom"]);
    assert_eq!(found(|history, _| _ = history.on_reply(id(0, 9), 20, at(77))), ["misplaced"]);
    let refused = found(|history, batches| {
        let id = history.on_send(0, 10, 10);
        history.on_reply(id, 20, Reply::Refused);
        batches.push(batch(10, 30, 0, 10..11));
    });
    assert_eq!(refused, ["duplicate"], "it was forgotten when it was refused");
}

#[test]
fn all_records_with_a_key_are_in_one_partition() {
    let (mut history, mut batches) = streaming(1);
    let last = batches.pop().unwrap();
    read(&mut history, &batches);
    history.on_reply(id(0, 9), 20, Reply::Acknowledged { partition: 1, offset: Some(0) });
    history.on_read(Q, ReadBatch { base: 0, ..last }, |_| ());
    let found = history.check(&[]).found;
    assert_eq!(found.into_keys().collect::<Vec<_>>(), ["key-split"]);
}
