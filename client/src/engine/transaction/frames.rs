//! Splits one lane's parts into write requests that fit the brokers' frame limit.

use std::collections::{BTreeMap, VecDeque};

use corelog_protocol::batch::{BatchBuilder, PushError, RECORDS_PER_BATCH_MAX, SEQUENCE_MAX};
use corelog_protocol::compression::Codec;
use corelog_protocol::ids::{NameTag, PartitionId};
use corelog_protocol::message::{
    GROUP_PAGE_MAX, QUEUE_RECORDS_MAX, TRANSACTION_PAGE_MAX, TransactionBatch, TransactionWrite,
};

use super::Identity;
use super::parts::{LaneParts, OwnedRecord};
use crate::engine::Engine;
use crate::{Compression, Error};

/// Upper bound on the size of a write without parts: the frame header, its table, and the group and member names.
const WRITE_BYTES: usize = 1_024;
/// Upper bound on the size of one part in a write, excluding its batch or queue name.
const PART_BYTES: usize = 80;
/// Lower bound on the frame and batch size limits, regardless of what a broker announces or the application sets.
const LIMIT_BYTES_MIN: usize = 4 << 10;

/// Builds the writes of one producer epoch.
#[derive(Debug)]
pub(super) struct Framer {
    identity: Identity,
    /// Sequence of the next record in each partition.
    sequences: BTreeMap<PartitionId, u32>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Space available for the parts of one write.
    parts_bytes: usize,
    /// Batch size before compression. A larger record is sent in its own batch.
    batch_bytes: usize,
    compression: Compression,
}

impl Limits {
    pub fn of<T>(engine: &Engine<T>) -> Self {
        let config = engine.producer_config();
        Self::new(engine.peer_frame_bytes(), config.batch_bytes_max, config.compression)
    }

    fn new(frame_bytes: usize, batch_bytes: usize, compression: Compression) -> Self {
        let parts_bytes = frame_bytes.max(LIMIT_BYTES_MIN) - WRITE_BYTES;
        let batch_bytes = batch_bytes.max(LIMIT_BYTES_MIN).min(parts_bytes - PART_BYTES);
        Self { parts_bytes, batch_bytes, compression }
    }

    /// Lets a batch fill the whole frame. Used when all parts must fit into a single write.
    pub fn with_largest_batches(self) -> Self {
        Self { batch_bytes: self.parts_bytes - PART_BYTES, ..self }
    }
}

impl Framer {
    pub fn new(identity: Identity) -> Self {
        Self { identity, sequences: BTreeMap::new() }
    }

    /// Number of partitions for which a batch has been built.
    pub fn partition_count(&self) -> usize {
        self.sequences.len()
    }

    /// Returns the writes, which must be sent one after the other. The caller adds the group and member to the writes
    /// that carry offsets.
    pub fn cut(
        &mut self,
        mut parts: LaneParts,
        limits: Limits,
    ) -> Result<Vec<TransactionWrite>, Error> {
        let mut codec = Codec::default();
        let mut batches = Vec::new();
        for (partition, records) in std::mem::take(&mut parts.records) {
            let name_tag = parts.name_tags.get(&partition).copied().unwrap_or_default();
            batches.push(self.build_batches(partition, name_tag, records, limits, &mut codec)?);
        }
        let mut writes = Vec::new();
        while !parts.is_empty() || !batches.is_empty() {
            let Identity { producer, epoch } = self.identity;
            let mut write = TransactionWrite { producer, epoch, ..TransactionWrite::default() };
            let mut room = limits.parts_bytes;
            let mut reserve = |bytes: usize| {
                room.checked_sub(PART_BYTES + bytes).map(|rest| room = rest).is_some()
            };
            while write.acceptances.len() < QUEUE_RECORDS_MAX as usize
                && let Some(acceptance) = parts.acceptances.pop_if(|last| reserve(last.queue.len()))
            {
                write.acceptances.push(acceptance);
            }
            while write.offsets.len() < GROUP_PAGE_MAX
                && let Some(offset) = parts.offsets.pop_if(|_| reserve(0))
            {
                write.offsets.push(offset);
            }
            // A write has at most one batch per partition.
            for waiting in batches.iter_mut().take(TRANSACTION_PAGE_MAX) {
                let fits = |batch: &mut TransactionBatch| {
                    reserve(batch.bytes.as_ref().map_or(0, Vec::len))
                };
                write.batches.extend(waiting.pop_front_if(fits));
            }
            batches.retain(|waiting| !waiting.is_empty());
            writes.push(write);
        }
        Ok(writes)
    }

    /// Builds the batches of one partition. Each batch is small enough to fit into an empty write.
    fn build_batches(
        &mut self,
        partition: PartitionId,
        name_tag: NameTag,
        mut records: VecDeque<OwnedRecord>,
        limits: Limits,
        codec: &mut Codec,
    ) -> Result<VecDeque<TransactionBatch>, Error> {
        let (mut batches, bytes_max) = (VecDeque::new(), limits.parts_bytes - PART_BYTES);
        let sequence = self.sequences.entry(partition).or_default();
        while let Some(first) = records.pop_front() {
            let mut builder = begin_batch(&first, limits.batch_bytes)?;
            while records.pop_front_if(|record| record.push_to(&mut builder).is_ok()).is_some() {}
            builder.set_producer(self.identity.producer, self.identity.epoch, *sequence);
            builder.set_transactional();
            // Sequences wrap, as in Kafka.
            *sequence = (*sequence + builder.record_count()) & SEQUENCE_MAX;
            let mut bytes = builder.take(Vec::new());
            codec.pack(limits.compression, &mut bytes);
            if bytes.len() > bytes_max {
                return Err(Error::RecordTooLarge { bytes: bytes.len(), bytes_max });
            }
            batches.push_back(TransactionBatch { partition, bytes: Some(bytes), name_tag });
        }
        Ok(batches)
    }
}

/// Splits a write into one write for each partition, and one for its offsets.
pub(super) fn split_by_partition(write: &TransactionWrite) -> Vec<TransactionWrite> {
    let empty =
        || TransactionWrite { producer: write.producer, epoch: write.epoch, ..Default::default() };
    let mut parts: BTreeMap<Option<PartitionId>, TransactionWrite> = BTreeMap::new();
    for job in &write.acceptances {
        parts.entry(Some(job.partition)).or_insert_with(empty).acceptances.push(job.clone());
    }
    for batch in &write.batches {
        parts.entry(Some(batch.partition)).or_insert_with(empty).batches.push(batch.clone());
    }
    for offset in &write.offsets {
        parts.entry(None).or_insert_with(empty).offsets.push(offset.clone());
    }
    parts.into_values().collect()
}

/// Returns a builder that contains this record. If the record exceeds `bytes_max`, the builder accepts no other
/// records.
fn begin_batch(record: &OwnedRecord, bytes_max: usize) -> Result<BatchBuilder, Error> {
    let mut builder = BatchBuilder::new(bytes_max, RECORDS_PER_BATCH_MAX);
    let pushed = match record.push_to(&mut builder) {
        Err(PushError::TooLarge { bytes, .. }) if bytes <= crate::UNPACKED_BYTES_MAX => {
            builder = BatchBuilder::new(bytes, 1);
            record.push_to(&mut builder)
        }
        pushed => pushed,
    };
    match pushed {
        Ok(()) => Ok(builder),
        Err(_) => Err(Error::InvalidRecord("larger than the largest batch")),
    }
}

#[cfg(test)]
mod tests {
    use corelog_protocol::batch::BatchView;
    use corelog_protocol::ids::{Epoch, ProducerId};
    use corelog_protocol::message::{TransactionAcceptance, TransactionOffset};

    use super::*;
    use crate::engine::transaction::parts::Lanes;
    use crate::{LaneId, Offset, Record};

    const FRAME_BYTES: usize = 64 << 10;

    fn lane_with(partitions: u32, records: usize, value_bytes: usize) -> LaneParts {
        let (mut lanes, value) = (Lanes::default(), vec![7; value_bytes]);
        for partition in 0..partitions {
            let records = (0..records).map(|_| OwnedRecord::new(&Record::to("t").value(&value), 0));
            lanes
                .parts_in((PartitionId(1), LaneId(1)), "t", 0)
                .records
                .insert(PartitionId(partition), records.collect());
        }
        lanes.into_parts().remove(0)
    }

    fn cut(parts: LaneParts) -> Result<Vec<TransactionWrite>, Error> {
        let mut framer = Framer::new(Identity { producer: ProducerId(5), epoch: 2 });
        framer.cut(parts, Limits::new(FRAME_BYTES, 20_000, Compression::None))
    }

    #[test]
    fn writes_fit_the_frame_limit_and_continue_the_sequences() {
        let mut parts = lane_with(5, 100, 1_000);
        let (partition, offset) = (PartitionId(9), Offset(u64::MAX));
        let acceptance =
            TransactionAcceptance { partition, queue: "q".repeat(249), lease: 1, offset };
        parts.acceptances = vec![acceptance; 1_500];
        parts.offsets =
            vec![TransactionOffset { partition, offset, leader_epoch: Epoch(1), lost: 1 }; 1_500];
        let (mut next, mut others) = (BTreeMap::new(), 0);
        for mut write in cut(parts).unwrap() {
            (write.group, write.member) = ("g".repeat(249), "m".repeat(249));
            let mut frame = Vec::new();
            write.encode(1, &mut frame);
            assert!(frame.len() <= FRAME_BYTES, "{}", frame.len());
            assert!(write.batches.is_sorted_by(|left, right| left.partition < right.partition));
            others += write.acceptances.len() + write.offsets.len();
            for batch in write.batches {
                let bytes = batch.bytes.unwrap();
                let header = *BatchView::check_header(&bytes).unwrap().header();
                let sequence = next.entry(batch.partition).or_insert(0);
                assert!(header.flags.is_transactional());
                assert_eq!(header.base_sequence, *sequence);
                *sequence += header.record_count;
            }
        }
        assert_eq!((next.into_values().collect::<Vec<_>>(), others), (vec![100; 5], 3_000));
    }

    #[test]
    fn record_above_the_batch_size_travels_alone_unless_it_exceeds_the_frame() {
        assert_eq!(cut(lane_with(1, 2, 50_000)).unwrap().len(), 2);
        assert!(matches!(cut(lane_with(1, 1, FRAME_BYTES)), Err(Error::RecordTooLarge { .. })));
    }
}
