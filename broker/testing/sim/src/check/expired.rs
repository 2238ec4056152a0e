//! Tracks the entries and records that the cleaner may remove (I1, I3): those below a committed log start offset, those
//! of purged topics, and jobs whose removal is committed. In compacted topics, it may also remove tombstones, and
//! records superseded by a later committed record with the same key. Batches below a committed local start offset may
//! be evicted from disk too, and `bucket.rs` checks that the bucket has them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_base::offset_set::OffsetSet;
use corelog_base::removed_jobs::RemovedJobs;
use corelog_controller::State;
use corelog_log::format::{checkpoint, log_start};
use corelog_protocol::batch::{BatchView, TransactionOutcome};
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{LaneId, Lsn, Offset, PartitionId, ProducerId};

#[derive(Debug, Default)]
pub struct Expired {
    starts: BTreeMap<PartitionId, Offset>,
    /// A moving partition has one in each lane.
    local_starts: BTreeMap<(LaneId, PartitionId), Offset>,
    /// LSN of the latest committed lane checkpoint.
    checkpoints: BTreeMap<LaneId, Lsn>,
    /// Committed records with a key, by partition and offset.
    records: BTreeMap<(PartitionId, u64), Keyed>,
    /// Offset of the latest committed record of each key.
    latest: BTreeMap<(PartitionId, u32), u64>,
    /// The queue checker verifies that these jobs were really finished.
    removed_jobs: BTreeMap<PartitionId, OffsetSet>,
    /// The records of open transactions, by partition and producer. They supersede nothing.
    undecided: BTreeMap<(PartitionId, ProducerId), Vec<Keyed>>,
    /// Markers and aborted records.
    void: BTreeSet<(PartitionId, u64)>,
    state: State,
}

/// A record, with checksums in place of its bytes. A missing key counts as an empty one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Keyed {
    pub offset: u64,
    key: u32,
    /// `None` for a tombstone.
    value: Option<u32>,
}

/// The part of an entry that allows older records to be removed once the entry is committed.
#[derive(Debug, Default)]
pub struct Content {
    starts: Vec<(PartitionId, Offset)>,
    pub local_starts: Vec<(PartitionId, Offset)>,
    removed_jobs: Vec<RemovedJobs>,
    pub records: Vec<Keyed>,
    /// The producer of a transactional batch, and the outcome if the batch is a marker.
    transaction: Option<(ProducerId, Option<TransactionOutcome>)>,
}

impl Content {
    pub fn of(header: &EntryHeader, body: &[u8]) -> Self {
        let mut content = Self::default();
        match (header.kind, BatchView::check_header(body)) {
            (EntryKind::LogStart, _) => {
                content.starts.extend(log_start::decode(body).into_iter().flatten())
            }
            (EntryKind::LaneCheckpoint, _) => {
                let tier = checkpoint::decode(body).and_then(|image| image.housekeeping.tier);
                let listed = tier.iter().flat_map(|tier| &tier.partitions);
                content.local_starts.extend(listed.map(|(id, listed)| (*id, listed.local_start)));
            }
            (EntryKind::Batch, Ok(batch)) => {
                let producer =
                    batch.header().flags.is_transactional().then_some(batch.header().producer_id);
                content.transaction =
                    producer.map(|producer| (producer, TransactionOutcome::of_marker(body)));
                for record in batch.records().map_while(Result::ok) {
                    content.removed_jobs.extend(RemovedJobs::from_record(record.key, record.value));
                    content.records.push(Keyed {
                        offset: header.base_offset.0 + u64::from(record.offset_delta),
                        key: crc32c::crc32c(record.key.unwrap_or_default()),
                        value: record.value.map(crc32c::crc32c),
                    });
                }
            }
            _ => {}
        }
        content
    }
}

impl Expired {
    pub fn on_view(&mut self, state: &State) {
        if state.version() > self.state.version() {
            self.state = state.clone();
        }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn on_committed(&mut self, header: &EntryHeader, content: &Content) {
        let partition = header.partition;
        if header.kind == EntryKind::LaneCheckpoint {
            self.checkpoints.insert(header.lane, header.lsn);
        }
        self.note_removed_jobs(partition, content);
        for (partition, start) in &content.starts {
            let known = self.starts.entry(*partition).or_default();
            *known = (*start).max(*known);
        }
        let records = self.take_effective(partition, content);
        if self
            .state
            .stored_topic_of(partition)
            .is_some_and(|topic| topic.settings.cleanup.policy.compacts())
        {
            for record in records {
                self.records.insert((partition, record.offset), record);
                let latest = self.latest.entry((partition, record.key)).or_default();
                *latest = record.offset.max(*latest);
            }
        }
    }

    /// The records that take effect with this committed entry. Transactional records wait for their marker.
    fn take_effective(&mut self, partition: PartitionId, content: &Content) -> Vec<Keyed> {
        let Some((producer, outcome)) = content.transaction else { return content.records.clone() };
        let undecided = self.undecided.entry((partition, producer)).or_default();
        let Some(outcome) = outcome else {
            undecided.extend(&content.records);
            return Vec::new();
        };
        let mut records = std::mem::take(undecided);
        let aborted = records.extract_if(.., |_| outcome == TransactionOutcome::Abort);
        self.void.extend(
            aborted.chain(content.records.iter().copied()).map(|record| (partition, record.offset)),
        );
        records
    }

    /// The offsets in a compacted partition that have taken effect, each with the checksum of its value.
    pub fn effective_values(
        &self,
        partition: PartitionId,
    ) -> impl Iterator<Item = (u64, Option<u32>)> {
        self.records
            .range((partition, 0)..(partition, u64::MAX))
            .map(|(_, record)| (record.offset, record.value))
    }

    /// Records the removed jobs in a committed entry of a state partition.
    pub fn note_removed_jobs(&mut self, partition: PartitionId, content: &Content) {
        for jobs in &content.removed_jobs {
            jobs.add_to(self.removed_jobs.entry(partition.without_queue_state()).or_default());
        }
    }

    /// Whether compaction may remove the record at this offset.
    pub fn may_be_compacted(&self, partition: PartitionId, offset: u64) -> bool {
        if self.removed_jobs.get(&partition).is_some_and(|jobs| jobs.contains(Offset(offset))) {
            return true;
        }
        if self.is_void(partition, offset) {
            return true;
        }
        let record = self.records.get(&(partition, offset));
        record.is_some_and(|it| it.value.is_none() || self.latest[&(partition, it.key)] > offset)
    }

    /// Whether the offset belongs to a marker or an aborted record.
    pub fn is_void(&self, partition: PartitionId, offset: u64) -> bool {
        self.void.contains(&(partition, offset))
    }

    /// Whether a gap may replace this entry, which requires a later lane checkpoint to include the entry's effect on
    /// the state.
    pub fn may_be_gap(&self, header: &EntryHeader) -> bool {
        self.may_be_gone(header) && self.checkpoints.get(&header.lane) > Some(&header.lsn)
    }

    /// Records a committed local start offset, and returns the previous one.
    pub fn move_local_start(
        &mut self,
        lane: LaneId,
        partition: PartitionId,
        start: Offset,
    ) -> Offset {
        let known = self.local_starts.entry((lane, partition)).or_default();
        std::mem::replace(known, start.max(*known))
    }

    pub fn log_start(&self, partition: PartitionId) -> Offset {
        self.starts.get(&partition).copied().unwrap_or_default()
    }

    pub fn is_evicted(&self, header: &EntryHeader) -> bool {
        self.local_starts
            .get(&(header.lane, header.partition))
            .is_some_and(|start| header.next_offset() <= *start)
    }

    /// Whether this entry may have been removed from the disks.
    pub fn may_be_gone(&self, header: &EntryHeader) -> bool {
        self.is_evicted(header) || self.is_dead(header)
    }

    /// Returns the offset of a record that is missing from a copy of a compacted partition, even though it is the last
    /// record for its key below `offsets.end`. `found` contains the copy's records, which end at `end`.
    pub fn missing_in_copy(
        &self,
        partition: PartitionId,
        found: &BTreeSet<u64>,
        offsets: Range<u64>,
        end: u64,
    ) -> Option<u64> {
        let mut by_key = BTreeMap::<u32, Vec<&Keyed>>::new();
        for (_, record) in
            self.records.range((partition, offsets.start)..(partition, end.max(offsets.start)))
        {
            by_key.entry(record.key).or_default().push(record);
        }

        by_key.into_values().find_map(|records| {
            let last = records.iter().rposition(|record| record.offset < offsets.end)?;
            let is_present = match records.iter().rposition(|record| found.contains(&record.offset))
            {
                Some(last_found) => last_found >= last,
                None => records[last..].iter().any(|record| record.value.is_none()),
            };
            (!is_present).then_some(records[last].offset)
        })
    }

    /// Whether no consumer needs this entry any more.
    pub fn is_dead(&self, header: &EntryHeader) -> bool {
        let start = self.log_start(header.partition);
        let mut offsets = header.base_offset.max(start).0..header.next_offset().0;
        self.state.is_purged(header.partition)
            || self.state.is_former_lane(header.partition, header.lane)
            || offsets.all(|offset| self.may_be_compacted(header.partition, offset))
    }

    /// Returns the offset of a deleted value that has reappeared, given the records from a full read up to `end`.
    pub fn resurrected<T>(
        &self,
        partition: PartitionId,
        found: &BTreeMap<u64, T>,
        end: u64,
    ) -> Option<u64> {
        let mut last = BTreeMap::new();
        for record in found.keys().filter_map(|offset| self.records.get(&(partition, *offset))) {
            last.insert(record.key, record);
        }
        let is_stale =
            |it: &&Keyed| (it.offset + 1..end).contains(&self.latest[&(partition, it.key)]);
        last.into_values().filter(|it| it.value.is_some()).find(is_stale).map(|it| it.offset)
    }
}
