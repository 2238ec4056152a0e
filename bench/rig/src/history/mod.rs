//! The record checker. It compares the records that were sent, acknowledged and read, and reports every contradiction
//! as an [`Anomaly`].
//!
//! It works in one of two ways:
//!
//! - **Streaming**, for runs of any length: one consumer reads every record during the run. Each record is checked when
//!   it is read, and forgotten once it is both acknowledged and read.
//! - **Afterwards**, for runs with faults: everything is kept in memory. At the end all partitions are read again
//!   through their leaders, and then from the disks of the stopped brokers. [`History::check`] compares all of it.
//!
//! Times are nanoseconds since the run began. This module has no clock, no sockets and no files. `check.rs` contains
//! the rules, and `lineage.rs` compares the replicas' logs.

mod anomaly;
mod check;
pub mod content;
mod lineage;
mod result;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

pub use anomaly::{Anomaly, Location, Reader};
pub use content::{Content, RecordId};
use corelog_protocol::Durability;
pub use lineage::{Disk, Entry, Log};
pub use result::CheckResult;

/// Identifies a partition by two numbers: the topic's number within the run, and the partition's number within the
/// topic.
pub type Partition = (u32, u32);

/// The records that one producer sends to one topic, in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stream {
    pub topic: u32,
    /// Number of distinct keys, or 0 if the records have no key.
    pub keys: u64,
    pub level: Durability,
}

/// The records that were sent, acknowledged and read during a run.
pub struct History {
    streams: Vec<Sends>,
    content: Content,
    /// Records acknowledged at these levels must survive every fault of the run.
    is_promise: fn(Durability) -> bool,
    is_streaming: bool,
    /// Progress of the authoritative reader: the consumer in streaming mode, and otherwise the final reader.
    progress: BTreeMap<Partition, Progress>,
    /// Maps a topic and key to the partition in which the key was found.
    key_homes: BTreeMap<(u32, [u8; 16]), u32>,
    /// Records sent during this period were exposed only to planned operations.
    planned: Range<u64>,
    /// Records from all readers. The first element belongs to the consumer, and stays empty in streaming mode.
    readings: Vec<Reading>,
    result: CheckResult,
}

struct Sends {
    stream: Stream,
    /// Sequence number of the oldest record still tracked.
    base: u64,
    records: VecDeque<Sent>,
}

impl Sends {
    fn get(&self, sequence: u64) -> Option<&Sent> {
        self.records.get(usize::try_from(sequence.checked_sub(self.base)?).ok()?)
    }

    fn get_mut(&mut self, sequence: u64) -> Option<&mut Sent> {
        self.records.get_mut(usize::try_from(sequence.checked_sub(self.base)?).ok()?)
    }
}

#[derive(Clone, Copy)]
struct Sent {
    /// The scheduled send time.
    due: u64,
    at: u64,
    reply: Option<(u64, Reply)>,
    /// Where the authoritative reader found the record.
    found: Option<Location>,
}

/// The outcome of a record, as the producer knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The record was acknowledged. The offset is `None` at level `none`, and on brokers that never report offsets.
    Acknowledged { partition: u32, offset: Option<u64> },
    /// Definite failure: the record must never become visible.
    Refused,
    /// The record may be visible, now or later.
    Unknown,
}

#[derive(Default)]
struct Progress {
    /// Offset expected next.
    next: u64,
    /// The highest sequence number so far in each stream.
    newest: BTreeMap<u32, u64>,
    /// The most recently sent record among those read so far, together with its send time.
    latest: Option<(u64, RecordId, Location)>,
}

/// Records from one partition that were read together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadBatch {
    pub base: u64,
    /// When the records were read, or `u64::MAX` if they were read after the run.
    pub at: u64,
    /// An element is `None` if the record does not belong to this run. See [`Content::identify`].
    pub records: Vec<Option<RecordId>>,
}

impl ReadBatch {
    pub fn end(&self) -> u64 {
        self.base + self.records.len() as u64
    }
}

/// The batches that one reader received.
#[derive(Clone)]
pub struct Reading {
    pub reader: Reader,
    pub partitions: BTreeMap<Partition, Vec<ReadBatch>>,
    /// Each partition's high watermark, as reported by its leader. Used for the final read.
    pub ends: BTreeMap<Partition, u64>,
}

impl Reading {
    pub fn new(reader: Reader) -> Self {
        Self { reader, partitions: BTreeMap::new(), ends: BTreeMap::new() }
    }

    pub fn push(&mut self, partition: Partition, batch: ReadBatch) {
        self.partitions.entry(partition).or_default().push(batch);
    }

    /// The offset after the last record of a partition.
    pub fn next_offset(&self, partition: Partition) -> u64 {
        let last = self.partitions.get(&partition).and_then(|batches| batches.last());
        last.map_or(0, ReadBatch::end)
    }

    /// Number of records.
    fn len(&self) -> u64 {
        self.partitions.values().flatten().map(|batch| batch.records.len() as u64).sum()
    }

    /// Whether every partition was read up to its high watermark.
    pub fn is_complete(&self, partitions: &[Partition]) -> bool {
        let is_read = |at| self.ends.get(at).is_some_and(|end| self.next_offset(*at) >= *end);
        partitions.iter().all(is_read)
    }

    fn batch_at(&self, location: Location) -> Option<&ReadBatch> {
        let batches = self.partitions.get(&location.partition)?;
        let at = batches.partition_point(|batch| batch.end() <= location.offset);
        batches.get(at).filter(|batch| batch.base <= location.offset)
    }
}

impl History {
    /// Creates a history that keeps every record. No acknowledged record may be lost, unless
    /// [`promising`](Self::promising) says otherwise.
    pub fn new(seed: u64, streams: &[Stream]) -> Self {
        let sends = |&stream: &Stream| Sends { stream, base: 0, records: VecDeque::new() };
        Self {
            streams: streams.iter().map(sends).collect(),
            content: Content::new(seed, streams.iter().map(|stream| stream.keys)),
            is_promise: |_| true,
            is_streaming: false,
            progress: BTreeMap::new(),
            key_homes: BTreeMap::new(),
            planned: 0..0,
            readings: vec![Reading::new(Reader::Consumer)],
            result: CheckResult::default(),
        }
    }

    #[must_use]
    pub fn streaming(mut self) -> Self {
        self.is_streaming = true;
        self
    }

    #[must_use]
    pub fn with_payload(self, payload: std::sync::Arc<[u8]>) -> Self {
        Self { content: self.content.with_payload(payload), ..self }
    }

    /// `is_promise` returns whether records acknowledged at a given level must survive the run's faults.
    #[must_use]
    pub fn promising(mut self, is_promise: fn(Durability) -> bool) -> Self {
        self.is_promise = is_promise;
        self
    }

    pub fn content(&self) -> &Content {
        &self.content
    }

    pub fn streams(&self) -> Vec<Stream> {
        self.streams.iter().map(|sends| sends.stream).collect()
    }

    /// Called just before the next record of a stream is sent.
    pub fn on_send(&mut self, stream: u32, due: u64, at: u64) -> RecordId {
        let sends = &mut self.streams[stream as usize];
        sends.records.push_back(Sent { due, at, reply: None, found: None });
        RecordId { stream, sequence: sends.base + sends.records.len() as u64 - 1 }
    }

    /// Returns when the record was due and when it was sent, or `None` if it already had a reply.
    pub fn on_reply(&mut self, id: RecordId, at: u64, reply: Reply) -> Option<(u64, u64)> {
        let sent = self.streams[id.stream as usize].get_mut(id.sequence)?;
        let is_first = sent.reply.replace((at, reply)).is_none();
        let times = (sent.due, sent.at);
        self.forget(id.stream);
        is_first.then_some(times)
    }

    /// Called when the consumer has read a batch during the run. In streaming mode, `first_read` is called with the due
    /// time of each record that is read for the first time.
    pub fn on_read(&mut self, partition: Partition, batch: ReadBatch, first_read: impl FnMut(u64)) {
        if self.is_streaming {
            return self.check_batch(partition, &batch, first_read);
        }
        self.readings[0].push(partition, batch);
    }

    pub fn add_reading(&mut self, reading: Reading) {
        self.readings.push(reading);
    }

    /// Adds the logs of all replicas, without the uncommitted tails of former leaders.
    pub fn add_disks(&mut self, disks: &[Disk]) {
        let compared = lineage::compare(disks);
        self.readings.extend(compared.readings);
        compared.forked.into_iter().for_each(|anomaly| self.result.note(anomaly));
        self.result.in_tails += compared.in_tails;
    }

    /// Declares that only planned operations took place during this period. Whatever the durability level, such
    /// operations must neither cause an error nor lose an acknowledged record.
    pub fn expect_no_loss(&mut self, planned: Range<u64>) {
        self.planned = planned;
    }

    /// Number of records that are acknowledged but not yet read. Always 0 outside streaming mode.
    pub fn unread(&self) -> u64 {
        let records = self.streams.iter().flat_map(|sends| &sends.records);
        let is_unread = |sent: &&Sent| {
            sent.found.is_none() && matches!(sent.reply, Some((_, Reply::Acknowledged { .. })))
        };
        if self.is_streaming { records.filter(is_unread).count() as u64 } else { 0 }
    }

    /// Number of anomalies found so far.
    pub fn anomalies_found(&self) -> u64 {
        self.result.anomalies_found()
    }

    /// For each record that was acknowledged at the given level, returns the partition, the due time and the
    /// acknowledgment time.
    pub fn acknowledgments(
        &self,
        level: Durability,
    ) -> impl Iterator<Item = (Partition, u64, u64)> {
        let of_level = self.streams.iter().filter(move |sends| sends.stream.level == level);
        of_level.flat_map(|Sends { stream, records, .. }| {
            records.iter().filter_map(|sent| match sent.reply? {
                (at, Reply::Acknowledged { partition, .. }) => {
                    Some(((stream.topic, partition), sent.due, at))
                }
                _ => None,
            })
        })
    }

    /// The times at which the partition acknowledged records of this level, in ascending order.
    pub fn acknowledged_at(&self, partition: Partition, level: Durability) -> Vec<u64> {
        let of_partition = self.acknowledgments(level).filter(|(at, ..)| *at == partition);
        let mut times: Vec<u64> = of_partition.map(|(.., at)| at).collect();
        times.sort_unstable();
        times
    }

    /// Whether the partition has acknowledged a record that was sent at this level at `since` or later.
    pub fn has_acknowledged(&self, partition: Partition, level: Durability, since: u64) -> bool {
        let is_such =
            |sends: &&Sends| sends.stream.topic == partition.0 && sends.stream.level == level;
        self.streams.iter().filter(is_such).any(|sends| {
            let recent = sends.records.iter().rev().take_while(|sent| sent.at >= since);
            recent.filter_map(|sent| sent.reply).any(|(_, reply)| {
                matches!(reply, Reply::Acknowledged { partition: at, .. } if at == partition.1)
            })
        })
    }
}
