//! The body of the log's checkpoint: the state of its partitions, their producers and its epochs. It is the first entry
//! of each segment. So this state survives when the segments that it came from are dropped.
//!
//! `crc u32 | version u32 | rkyv image`. The CRC is verified first, then bytecheck validates the image.

use corelog_base::limits::PRODUCER_IMAGE_BYTES;
use corelog_protocol::checksum::{is_body_intact, seal_body};
use corelog_protocol::ids::ProducerId;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::upkeep::{Tombstones, UpkeepImage};
use super::{POSITION_MAX, u32_at};

const VERSION: u32 = 4;
/// Upper bounds for the size of a body, in bytes: fixed part, per partition, and per epoch.
pub const CHECKPOINT_FIXED_BYTES: usize = 104;
pub const CHECKPOINT_PARTITION_BYTES: usize = 24;
pub const CHECKPOINT_EPOCH_BYTES: usize = 16;

const _: () = assert!(size_of::<ArchivedProducerImage>() == PRODUCER_IMAGE_BYTES);
/// Batches that are remembered per producer and partition. A producer may have as many in flight.
pub const REMEMBERED: usize = 5;

/// State of a partition.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartitionImage {
    pub partition: u32,
    /// 1 if the partition is deleted.
    pub deleted: u32,
    pub log_start: u64,
    pub next_offset: u64,
}

impl PartitionImage {
    pub fn is_possible(&self) -> bool {
        self.log_start <= POSITION_MAX && self.next_offset <= POSITION_MAX
    }
}

/// A remembered batch of a producer.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BatchImage {
    pub base_offset: u64,
    pub lsn: u64,
    pub epoch: u64,
    pub append_time: i64,
    pub sequence: u32,
    pub record_count: u32,
    pub crc: u32,
}

/// State of a producer in one partition.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProducerImage {
    pub producer: u64,
    pub partition: u32,
    pub epoch: u16,
    /// Number of valid `batches`, which are ordered from the oldest to the newest.
    pub count: u16,
    pub batches: [BatchImage; REMEMBERED],
}

impl ProducerImage {
    fn is_possible(&self) -> bool {
        let batches = self.batches.get(..usize::from(self.count)).unwrap_or_default();
        !batches.is_empty()
            && self.producer <= ProducerId::MAX.0
            && batches.iter().all(|batch| {
                batch.record_count > 0
                    && batch.base_offset <= POSITION_MAX
                    && batch.lsn <= POSITION_MAX
                    && batch.epoch <= POSITION_MAX
            })
    }
}

/// First entry of an epoch.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct EpochImage {
    pub epoch: u64,
    /// LSN of its first entry.
    pub first_lsn: u64,
}

/// True if epochs and LSNs ascend, and all values are possible.
pub fn are_possible(epochs: &[EpochImage]) -> bool {
    epochs.is_sorted_by(|a, b| a.epoch < b.epoch && a.first_lsn < b.first_lsn)
        && epochs
            .last()
            .is_none_or(|last| last.epoch < POSITION_MAX && last.first_lsn <= POSITION_MAX)
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct CheckpointImage {
    pub partitions: Vec<PartitionImage>,
    /// Ordered by the time of the last batch, oldest first.
    pub producers: Vec<ProducerImage>,
    pub epochs: Vec<EpochImage>,
    /// Latest append time of any batch that was forgotten early, in ms since the Unix epoch. `None`: there is none.
    pub forgotten_time: Option<i64>,
    pub upkeep: UpkeepImage,
}

impl CheckpointImage {
    /// Moves the times from which waits are counted along with a clock that jumps.
    pub fn shift_times(&mut self, jump_ms: i64) {
        let shift = |time: &mut i64| *time = time.saturating_add(jump_ms);
        self.forgotten_time.iter_mut().for_each(shift);
        let batches = self.producers.iter_mut().flat_map(|producer| &mut producer.batches);
        batches.for_each(|batch| shift(&mut batch.append_time));
        for point in &mut self.upkeep.compactions {
            shift(&mut point.time_max);
            if let Tombstones::InGrace { since, .. } = &mut point.tombstones {
                shift(since);
            }
        }
    }
}

/// Upper bound of a body's size, in bytes, without [`UpkeepImage::list_bytes`].
pub const fn bytes_bound(partitions: usize, producers: usize, epochs: usize) -> usize {
    CHECKPOINT_FIXED_BYTES
        + CHECKPOINT_PARTITION_BYTES * partitions
        + PRODUCER_IMAGE_BYTES * producers
        + CHECKPOINT_EPOCH_BYTES * epochs
}

pub fn encode(image: &CheckpointImage) -> Vec<u8> {
    let bytes = rkyv::to_bytes::<rancor::Error>(image).expect("an image in memory serialises");
    let mut body = Vec::with_capacity(8 + bytes.len());
    body.extend_from_slice(&[0; 4]);
    body.extend_from_slice(&VERSION.to_le_bytes());
    body.extend_from_slice(&bytes);
    seal_body(&mut body);
    body
}

/// `None` if the body is damaged, or of another version.
pub fn decode(body: &[u8]) -> Option<CheckpointImage> {
    if body.len() < 8 || !is_body_intact(body) {
        return None;
    }
    let mut bytes = AlignedVec::<16>::with_capacity(body.len());
    bytes.extend_from_slice(&body[8..]);
    if u32_at(body, 4) != VERSION {
        return None;
    }
    let image = rkyv::from_bytes::<CheckpointImage, rancor::Error>(&bytes).ok()?;
    let is_possible = image.partitions.iter().all(PartitionImage::is_possible)
        && image.producers.iter().all(ProducerImage::is_possible)
        && are_possible(&image.epochs)
        && image.upkeep.is_possible();
    is_possible.then_some(image)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_survives_a_round_trip_and_garbage_is_rejected() {
        let partition =
            |partition| PartitionImage { partition, deleted: 0, log_start: 3, next_offset: 9 };
        let batch = BatchImage { record_count: 1, sequence: 9, lsn: 4, ..BatchImage::default() };
        let producer = |producer| ProducerImage {
            producer,
            partition: 3,
            epoch: 1,
            count: 2,
            batches: [batch; REMEMBERED],
        };
        let partitions = (0..50).map(partition).collect();
        let producers = (1..=20).map(producer).collect();
        let epochs = (1..=7).map(|epoch| EpochImage { epoch, first_lsn: 9 * epoch }).collect();
        let image = CheckpointImage {
            partitions,
            producers,
            epochs,
            forgotten_time: Some(-5),
            ..Default::default()
        };
        let body = encode(&image);
        assert!(body.len() <= bytes_bound(50, 20, 7), "{} bytes", body.len());
        assert_eq!(decode(&body), Some(image));
        assert_eq!(decode(&[]), None);
        for bit in 0..body.len() * 8 {
            let mut damaged = body.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&damaged), None, "bit {bit}");
        }
        // An attacker can compute the right CRC. Then bytecheck must refuse the image without a panic.
        for start in 8..body.len() {
            let mut hostile = body.clone();
            hostile[start..].fill(0xff);
            seal_body(&mut hostile);
            let _ = decode(&hostile);
        }
    }
}
