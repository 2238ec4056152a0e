//! The footer of a sealed segment: its index as an rkyv image, and a trailer in the last 64 bytes of the file. It is
//! written when all commits of the segment are durable, so it also proves that they were.
//!
//! `image | zeros | trailer`, in whole blocks up to the end of the file. The image is read only after the trailer's
//! CRC, the nonce and the image's CRC were verified. Then bytecheck validates it.

use corelog_protocol::checksum::crc32c;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::checkpoint::{self, CHECKPOINT_EPOCH_BYTES, EpochImage, PartitionImage};
use super::{COMMITS_START, POSITION_MAX, blocks, put, u32_at, u64_at};

const MAGIC: u64 = u64::from_le_bytes(*b"CRLGFOOT");
const VERSION: u32 = 3;
pub const TRAILER_BYTES: usize = 64;
const CRC_COVERED_BYTES: usize = 60;

/// Largest footer that is accepted, in bytes. The index of a segment of 256 MiB never needs more.
pub const FOOTER_BYTES_MAX: u64 = 64 << 20;

/// A partition's data in a segment.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexPartition {
    pub partition: u32,
    /// Index of its first point in `SegmentIndex::points`.
    pub point_first: u32,
    pub point_count: u32,
    pub first_offset: u64,
    pub next_offset: u64,
    /// Stored bytes of its entries.
    pub bytes: u64,
    /// Latest append time, in ms since the Unix epoch.
    pub time_max: i64,
    /// Highest timestamp of its records. `i64::MIN`: it has none.
    pub timestamp_max: i64,
}

/// An entry from which a reader can start. A partition gets a new one after 64 KiB of the file, or two seconds.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexPoint {
    pub offset: u64,
    pub lsn: u64,
    /// File position of the entry's header.
    pub position: u64,
    /// Latest append time of the partition's batches from here up to its next point, in ms since the Unix epoch.
    pub time: i64,
    /// Highest timestamp of the records in these batches. `i64::MIN`: they have none.
    pub timestamp_max: i64,
}

/// The index of a sealed segment, for readers, retention and recovery.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct SegmentIndex {
    pub first_lsn: u64,
    /// LSN behind the last entry.
    pub end_lsn: u64,
    pub epoch_last: u64,
    /// Append time of the last entry.
    pub time_last: i64,
    /// File position behind the last commit.
    pub commits_end: u64,
    /// LSN behind the last entry that is replayed to the shard. 0: there is none.
    pub replay_end: u64,
    /// Sorted by partition.
    pub partitions: Vec<IndexPartition>,
    /// Grouped by partition, in the order of offsets.
    pub points: Vec<IndexPoint>,
    /// All partitions of the lane when the segment was sealed.
    pub states: Vec<PartitionImage>,
    /// All epochs of the log so far.
    pub epochs: Vec<EpochImage>,
}

impl SegmentIndex {
    pub fn find(&self, partition: u32) -> Option<&IndexPartition> {
        let at = self.partitions.binary_search_by_key(&partition, |entry| entry.partition).ok()?;
        self.partitions.get(at)
    }

    pub fn points_of(&self, partition: &IndexPartition) -> &[IndexPoint] {
        let first = partition.point_first as usize;
        self.points.get(first..first + partition.point_count as usize).unwrap_or(&[])
    }

    /// Checks the relations between fields, which bytecheck does not know.
    fn is_sane(&self, file_bytes: u64) -> bool {
        let sorted = self.partitions.is_sorted_by(|a, b| a.partition < b.partition);
        let ranges = self.partitions.iter().all(|entry| {
            let end = u64::from(entry.point_first) + u64::from(entry.point_count);
            entry.first_offset <= entry.next_offset
                && entry.next_offset <= POSITION_MAX
                && entry.bytes <= file_bytes
                && end <= self.points.len() as u64
        });
        let positions = self.points.iter().all(|point| {
            point.position >= COMMITS_START
                && point.position < self.commits_end
                && point.position.is_multiple_of(8)
        });
        sorted
            && ranges
            && positions
            && self.states.iter().all(PartitionImage::is_possible)
            && checkpoint::are_possible(&self.epochs)
            && self.epochs.last().is_none_or(|last| last.first_lsn < self.end_lsn)
            && self.end_lsn <= POSITION_MAX
            && self.epoch_last < POSITION_MAX
            && self.replay_end <= self.end_lsn
            && self.first_lsn <= self.end_lsn
            && self.commits_end <= file_bytes
            && self.commits_end >= COMMITS_START
    }
}

/// Upper bound of a footer's size on disk, in bytes.
pub const fn bytes_bound(partitions: u64, points: u64, states: u64, epochs: u64) -> u64 {
    256 + 56 * partitions
        + 40 * points
        + 24 * states
        + CHECKPOINT_EPOCH_BYTES as u64 * epochs
        + TRAILER_BYTES as u64
}

/// Location and checksum of the image.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trailer {
    pub nonce: u64,
    pub sequence: u64,
    pub image_position: u64,
    pub image_bytes: u64,
    pub image_crc: u32,
}

impl Trailer {
    pub fn encode(&self) -> [u8; TRAILER_BYTES] {
        let mut bytes = [0; TRAILER_BYTES];
        put(&mut bytes, 0, &MAGIC.to_le_bytes());
        put(&mut bytes, 8, &VERSION.to_le_bytes());
        put(&mut bytes, 12, &self.image_crc.to_le_bytes());
        put(&mut bytes, 16, &self.nonce.to_le_bytes());
        put(&mut bytes, 24, &self.sequence.to_le_bytes());
        put(&mut bytes, 32, &self.image_position.to_le_bytes());
        put(&mut bytes, 40, &self.image_bytes.to_le_bytes());
        let crc = crc32c(&bytes[..CRC_COVERED_BYTES]);
        put(&mut bytes, CRC_COVERED_BYTES, &crc.to_le_bytes());
        bytes
    }

    /// The trailer at the end of a file's last block.
    pub fn decode(block: &[u8], file_bytes: u64) -> Option<Self> {
        let bytes = block.last_chunk::<TRAILER_BYTES>()?;
        let intact = u64_at(bytes, 0) == MAGIC
            && u32_at(bytes, CRC_COVERED_BYTES) == crc32c(&bytes[..CRC_COVERED_BYTES])
            && u32_at(bytes, 8) == VERSION;
        let trailer = Self {
            image_crc: u32_at(bytes, 12),
            nonce: u64_at(bytes, 16),
            sequence: u64_at(bytes, 24),
            image_position: u64_at(bytes, 32),
            image_bytes: u64_at(bytes, 40),
        };
        let sane = (1..=FOOTER_BYTES_MAX).contains(&trailer.image_bytes)
            && trailer.image_position.is_multiple_of(corelog_base::limits::BLOCK_BYTES as u64)
            && trailer.image_position >= COMMITS_START
            && trailer.image_position.checked_add(disk_bytes(trailer.image_bytes))
                == Some(file_bytes);
        (intact && sane).then_some(trailer)
    }
}

/// Size on disk of an image and its trailer, in bytes.
pub const fn disk_bytes(image_bytes: u64) -> u64 {
    blocks(image_bytes + TRAILER_BYTES as u64)
}

pub fn encode(index: &SegmentIndex) -> AlignedVec {
    rkyv::to_bytes::<rancor::Error>(index).expect("an index in memory serialises")
}

/// Reads the index from an image. `None` if the image does not match the trailer, or has impossible values.
pub fn decode(trailer: &Trailer, image: &[u8], file_bytes: u64) -> Option<SegmentIndex> {
    if image.len() as u64 != trailer.image_bytes || crc32c(image) != trailer.image_crc {
        return None;
    }
    let mut aligned = AlignedVec::<16>::with_capacity(image.len());
    aligned.extend_from_slice(image);
    let index = rkyv::from_bytes::<SegmentIndex, rancor::Error>(&aligned).ok()?;
    index.is_sane(file_bytes).then_some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index() -> SegmentIndex {
        SegmentIndex {
            first_lsn: 10,
            end_lsn: 30,
            epoch_last: 2,
            time_last: 77,
            commits_end: 20_480,
            replay_end: 0,
            partitions: vec![IndexPartition {
                partition: 4,
                point_first: 0,
                point_count: 2,
                first_offset: 100,
                next_offset: 120,
                bytes: 9_000,
                time_max: 77,
                timestamp_max: 60,
            }],
            points: vec![
                IndexPoint { offset: 100, lsn: 10, position: 8256, time: 70, timestamp_max: 60 },
                IndexPoint { offset: 110, lsn: 20, position: 16_448, time: 75, timestamp_max: 50 },
            ],
            states: vec![PartitionImage {
                partition: 4,
                deleted: 0,
                log_start: 1,
                next_offset: 120,
            }],
            epochs: vec![
                EpochImage { epoch: 1, first_lsn: 0 },
                EpochImage { epoch: 2, first_lsn: 12 },
            ],
        }
    }

    #[test]
    fn footer_is_found_at_the_end_of_the_file_and_rejects_any_flipped_bit() {
        let image = encode(&index());
        assert!(image.len() as u64 + TRAILER_BYTES as u64 <= bytes_bound(1, 2, 1, 2));
        let file_bytes = 65_536;
        let trailer = Trailer {
            nonce: 5,
            sequence: 17,
            image_position: file_bytes - disk_bytes(image.len() as u64),
            image_bytes: image.len() as u64,
            image_crc: crc32c(&image),
        };
        let mut block = vec![0; 4096];
        block[4096 - TRAILER_BYTES..].copy_from_slice(&trailer.encode());
        assert_eq!(Trailer::decode(&block, file_bytes), Some(trailer));
        assert_eq!(Trailer::decode(&block, file_bytes * 2), None);
        let empty = Trailer { image_bytes: 0, image_position: file_bytes - 4096, ..trailer };
        block[4096 - TRAILER_BYTES..].copy_from_slice(&empty.encode());
        assert_eq!(Trailer::decode(&block, file_bytes), None, "there is no image of no bytes");
        assert_eq!(decode(&trailer, &image, file_bytes), Some(index()));
        for bit in 0..image.len() * 8 {
            let mut damaged = image.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&trailer, &damaged, file_bytes), None);
            // A forged image with a matching CRC may be refused or accepted, but must not cause a panic.
            let forged = Trailer { image_crc: crc32c(&damaged), ..trailer };
            let _ = decode(&forged, &damaged, file_bytes);
        }
    }

    #[test]
    fn index_that_points_outside_its_segment_is_rejected() {
        let wrong: [fn(&mut SegmentIndex); 7] = [
            |index| index.epochs[1].first_lsn = 30,
            |index| index.epochs[1].epoch = 1,
            |index| index.points[1].position = 1 << 40,
            |index| index.partitions[0].point_count = 3,
            |index| index.commits_end = 1 << 50,
            |index| index.end_lsn = 9,
            |index| index.partitions[0].next_offset = 1,
        ];
        for change in wrong {
            let mut index = index();
            change(&mut index);
            assert!(!index.is_sane(65_536), "{index:?}");
        }
    }
}
