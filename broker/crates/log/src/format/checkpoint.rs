//! The body of a log checkpoint: the log's epochs, and the state of its partitions and their producers. A checkpoint is
//! the first entry of each segment, so this state survives when older segments are dropped.
//!
//! `crc u32 | version u32 | rkyv image`. The CRC is verified first, and then bytecheck validates the rkyv image.
//! Version 6 adds a u32 length and the lane's transactions before the image. Version 7 adds another length and the
//! owner accounts after the transactions. Version 8 adds a third length and the tiered storage state. Version 9
//! adds a fourth length and the offset jumps, and its tiered storage state may be empty.
//!
//! A checksum does not stop forged bytes, so the decoder also checks that values are in the range that a broker would
//! write.

use std::sync::Arc;

use corelog_protocol::checksum::{is_body_intact, seal_body};
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::housekeeping::{ClockStep, HousekeepingImage, Tombstones};
use super::jumps::JumpsImage;
use super::owners::OwnersImage;
use super::producers::ProducersImage;
use super::tier::TierImage;
use super::transactions::TransactionsImage;
use super::{EPOCH_END, POSITION_MAX, u32_at};

const VERSION: u32 = 5;
/// The version that a lane writes once it has had transactions.
const VERSION_WITH_TRANSACTIONS: u32 = 6;
/// The version that a lane writes once it has recorded the owner of a producer or transaction.
const VERSION_WITH_OWNERS: u32 = 7;
/// The version that a lane writes once it has had tiered storage.
const VERSION_WITH_TIER: u32 = 8;
/// The version that a lane writes once a restore or a recovery has listed offset jumps.
const VERSION_WITH_JUMPS: u32 = 9;
/// Upper bounds on the body size in bytes: the fixed part, per partition, and per epoch.
pub const CHECKPOINT_FIXED_BYTES: usize = 136;
pub const CHECKPOINT_PARTITION_BYTES: usize = 24;
pub const CHECKPOINT_EPOCH_BYTES: usize = 16;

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

/// First entry of an epoch.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct EpochImage {
    pub epoch: u64,
    /// LSN of the epoch's first entry.
    pub first_lsn: u64,
}

/// Whether epochs and LSNs ascend and all values are in range.
pub fn are_possible(epochs: &[EpochImage]) -> bool {
    epochs.is_sorted_by(|a, b| a.epoch < b.epoch && a.first_lsn < b.first_lsn)
        && epochs.last().is_none_or(|last| last.epoch < EPOCH_END && last.first_lsn <= POSITION_MAX)
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct CheckpointImage {
    pub partitions: Vec<PartitionImage>,
    pub producers: ProducersImage,
    pub epochs: Vec<EpochImage>,
    pub housekeeping: HousekeepingImage,
    #[rkyv(with = rkyv::with::Skip)]
    pub transactions: TransactionsImage,
}

impl CheckpointImage {
    /// Adjusts the deadlines and the start times of waiting periods after a clock jump.
    pub fn shift_times(&mut self, ClockStep { time: new_time, jump_ms, .. }: ClockStep) {
        let shift = |time: &mut i64| *time = time.saturating_add(jump_ms);
        self.producers.shift_times(jump_ms);
        self.transactions
            .unfinished
            .iter_mut()
            .for_each(|transaction| shift(&mut transaction.deadline.0));
        for compaction_offset in &mut self.housekeeping.compactions {
            if !compaction_offset.has_all_markers() {
                shift(&mut compaction_offset.time_max);
            }
            if let Tombstones::InGrace { since, .. } = &mut compaction_offset.tombstones {
                // `since` is when the grace period of these tombstones began. Only forward jumps shift `since`, and the
                // result is capped at the new time.
                //
                // An earlier forward jump may have been mistaken for downtime, in which case it did not shift `since`.
                // If a backward jump merely undoes that forward jump, moving `since` back would end the grace period
                // early.
                *since = since.saturating_add(jump_ms.max(0)).min(new_time);
            }
        }
    }
}

/// Upper bound on the body size in bytes, excluding [`HousekeepingImage::list_bytes`], the transactions and the owners.
pub const fn bytes_bound(partitions: usize, producers: usize, epochs: usize) -> usize {
    CHECKPOINT_FIXED_BYTES
        + CHECKPOINT_PARTITION_BYTES * partitions
        + ProducersImage::bytes_bound(producers)
        + CHECKPOINT_EPOCH_BYTES * epochs
}

pub fn encode(image: &CheckpointImage) -> Vec<u8> {
    let bytes = rkyv::to_bytes::<rancor::Error>(image).expect("an image in memory serialises");
    let mut body = Vec::with_capacity(8 + bytes.len());
    body.extend_from_slice(&[0; 4]);

    let owners = OwnersImage {
        producers: image.producers.owners.clone(),
        transactions: image.transactions.owners(),
    };
    // The oldest version that can hold the state is written, so that older brokers can still read
    // it.
    let HousekeepingImage { tier, jumps, .. } = &image.housekeeping;
    if !jumps.is_empty() {
        body.extend_from_slice(&VERSION_WITH_JUMPS.to_le_bytes());
        put_section(&mut body, &image.transactions.encode());
        put_section(&mut body, &owners.encode());
        put_section(&mut body, &tier.as_deref().map(TierImage::encode).unwrap_or_default());
        put_section(&mut body, &jumps.encode());
    } else if let Some(tier) = tier {
        body.extend_from_slice(&VERSION_WITH_TIER.to_le_bytes());
        put_section(&mut body, &image.transactions.encode());
        put_section(&mut body, &owners.encode());
        put_section(&mut body, &tier.encode());
    } else if owners != OwnersImage::default() {
        body.extend_from_slice(&VERSION_WITH_OWNERS.to_le_bytes());
        put_section(&mut body, &image.transactions.encode());
        put_section(&mut body, &owners.encode());
    } else if image.transactions != TransactionsImage::default() {
        body.extend_from_slice(&VERSION_WITH_TRANSACTIONS.to_le_bytes());
        put_section(&mut body, &image.transactions.encode());
    } else {
        body.extend_from_slice(&VERSION.to_le_bytes());
    }

    body.extend_from_slice(&bytes);
    seal_body(&mut body);
    body
}

fn put_section(body: &mut Vec<u8>, section: &[u8]) {
    body.extend_from_slice(&(section.len() as u32).to_le_bytes());
    body.extend_from_slice(section);
}

fn take_section<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (section, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    *bytes = rest;
    Some(section)
}

/// Returns `None` if the body is damaged or has an unsupported version.
pub fn decode(body: &[u8]) -> Option<CheckpointImage> {
    if body.len() < 8 || !is_body_intact(body) {
        return None;
    }
    let version = u32_at(body, 4);
    let mut rest = &body[8..];
    let transactions = match version {
        VERSION => TransactionsImage::default(),
        VERSION_WITH_TRANSACTIONS..=VERSION_WITH_JUMPS => {
            TransactionsImage::decode(take_section(&mut rest)?).ok()?
        }
        _ => return None,
    };
    let owners = match version {
        VERSION_WITH_OWNERS.. => OwnersImage::decode(take_section(&mut rest)?).ok()?,
        _ => OwnersImage::default(),
    };
    let tier = match version {
        VERSION_WITH_TIER.. => match take_section(&mut rest)? {
            [] if version == VERSION_WITH_JUMPS => None,
            section => Some(Arc::new(TierImage::decode(section).ok()?)),
        },
        _ => None,
    };
    let jumps = match version {
        VERSION_WITH_JUMPS => JumpsImage::decode(take_section(&mut rest)?).ok()?,
        _ => JumpsImage::default(),
    };

    // rkyv needs aligned bytes, but the preceding sections can have any length.
    let mut bytes = AlignedVec::<16>::with_capacity(rest.len());
    bytes.extend_from_slice(rest);
    let mut image = rkyv::from_bytes::<CheckpointImage, rancor::Error>(&bytes).ok()?;
    image.transactions = transactions.with_owners(&owners.transactions);
    image.producers.owners = owners.producers;
    image.housekeeping.tier = tier;
    image.housekeeping.jumps = jumps;

    let is_possible = image.partitions.iter().all(PartitionImage::is_possible)
        && image.producers.is_possible()
        && are_possible(&image.epochs)
        && image.housekeeping.is_possible();
    is_possible.then_some(image)
}

#[cfg(test)]
mod tests {
    use corelog_protocol::ids::{PartitionId, ProducerId};

    use super::*;
    use crate::format::housekeeping::CompactionOffset;
    use crate::format::producers::{KnownBatch, Pair};

    #[test]
    fn jump_back_of_the_clock_does_not_shorten_the_grace_of_tombstones() {
        let in_grace = |since| CompactionOffset {
            tombstones: Tombstones::InGrace { end: 1, since },
            ..Default::default()
        };
        let mut image = CheckpointImage::default();
        image.housekeeping.compactions = vec![in_grace(90), in_grace(500)];

        image.shift_times(ClockStep { lsn: 1, time: 100, jump_ms: -400 });
        let shifted = image
            .housekeeping
            .compactions
            .iter()
            .map(|compaction_offset| compaction_offset.tombstones);
        assert!(shifted.eq([90, 100].map(|since| in_grace(since).tombstones)));
    }

    #[test]
    fn checkpoint_survives_a_round_trip_and_garbage_is_rejected() {
        let partition =
            |partition| PartitionImage { partition, deleted: 0, log_start: 3, next_offset: 9 };
        let batch = KnownBatch { record_count: 1, sequence: 9, ..KnownBatch::default() };
        let pair = |producer| Pair::new(PartitionId(3), ProducerId(producer), 1, batch);
        let partitions = (0..50).map(partition).collect();
        let producers = ProducersImage::of((1..=20).map(pair).collect::<Vec<_>>().iter());
        let epochs = (1..=7).map(|epoch| EpochImage { epoch, first_lsn: 9 * epoch }).collect();
        let image = CheckpointImage { partitions, producers, epochs, ..Default::default() };
        let body = encode(&image);
        assert!(body.len() <= bytes_bound(50, 20, 7), "{} bytes", body.len());
        assert_eq!(decode(&body), Some(image));
        assert!(encode(&CheckpointImage::default()).len() <= bytes_bound(0, 0, 0));
        assert_eq!(decode(&[]), None);
        for bit in 0..body.len() * 8 {
            let mut damaged = body.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&damaged), None, "bit {bit}");
        }
        // An attacker can compute a valid CRC, so bytecheck must reject the bytes without panicking.
        for start in 8..body.len() {
            let mut hostile = body.clone();
            hostile[start..].fill(0xff);
            seal_body(&mut hostile);
            let _ = decode(&hostile);
        }
    }
}
