//! The footer of a sealed segment: its index serialized with `rkyv`, and a trailer in the last 64 bytes of the file.
//! The footer is written only after all of the segment's write groups are durable, so an existing footer proves that
//! the write groups reached the disk.
//!
//! `image | pages | zeros | trailer`, in whole blocks up to the end of the file. The image is read only after the
//! trailer's CRC, the nonce and the image's CRC have been verified. It is then validated by bytecheck, rkyv's
//! validator.
//!
//! The index entries are stored in the [`pages`]. A footer with a different version is treated as missing, so recovery
//! scans its segment. Release 0.4.0 still writes version 3 in the metadata lane.

use corelog_protocol::checksum::crc32c;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::checkpoint::{self, CHECKPOINT_EPOCH_BYTES, EpochImage, PartitionImage};
use super::{EPOCH_END, POSITION_MAX, WRITE_GROUPS_START, blocks, pages, put, u32_at, u64_at};

const MAGIC: u64 = u64::from_le_bytes(*b"CRLGFOOT");
const VERSION: u32 = 4;
pub const TRAILER_BYTES: usize = 64;
const CRC_COVERED_BYTES: usize = 60;

/// Largest footer that is written or accepted, in bytes.
pub const FOOTER_BYTES_MAX: u64 = 16 << 20;

/// A partition's data in a segment.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexPartition {
    pub partition: u32,
    /// Position of the partition's first index entry in `SegmentIndex::index_entries`.
    pub index_entry_first: u32,
    pub index_entry_count: u32,
    pub first_offset: u64,
    pub next_offset: u64,
    /// Total size of the partition's entries in the segment, in bytes.
    pub bytes: u64,
    /// Latest append time, in ms since the Unix epoch.
    pub time_max: i64,
    /// Highest timestamp of the partition's records in the segment, or `i64::MIN` if no record has one.
    pub timestamp_max: i64,
}

/// An index entry. It covers batches that belong to one partition and are close together in the file.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexEntry {
    pub offset: u64,
    pub lsn: u64,
    /// File position of the first batch's entry header.
    pub position: u32,
    /// Number of bytes from `position` to the end of the last batch.
    pub length: u32,
    /// Latest append time of the partition's batches between this index entry and the next one, in ms since the Unix
    /// epoch.
    pub time: i64,
    /// Highest record timestamp in the batches that this index entry covers, or `i64::MIN` if there is none.
    pub timestamp_max: i64,
}

impl IndexEntry {
    /// File position just past the last batch.
    pub fn end(&self) -> u64 {
        u64::from(self.position) + u64::from(self.length)
    }

    pub(super) fn is_within(&self, write_groups_end: u64) -> bool {
        (WRITE_GROUPS_START..write_groups_end).contains(&self.position.into())
            && self.position.is_multiple_of(8)
            && self.end() <= write_groups_end
    }
}

/// The index of a sealed segment, for readers, retention and recovery.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct SegmentIndex {
    pub first_lsn: u64,
    /// The LSN after the last entry.
    pub end_lsn: u64,
    pub epoch_last: u64,
    /// Append time of the last entry.
    pub time_last: i64,
    /// File position just past the last write group.
    pub write_groups_end: u64,
    /// The LSN after the last entry that is replayed to the shard, or 0 if there is none.
    pub replay_end: u64,
    /// The partitions with data in the segment, sorted by partition id.
    pub partitions: Vec<IndexPartition>,
    /// The index entries, grouped by partition and then in offset order. The list is empty in the serialized form.
    pub index_entries: Vec<IndexEntry>,
    /// The state of all of the lane's partitions when the segment was sealed.
    pub states: Vec<PartitionImage>,
    /// All epochs of the log so far.
    pub epochs: Vec<EpochImage>,
}

impl SegmentIndex {
    pub fn find(&self, partition: u32) -> Option<&IndexPartition> {
        let at = self.partitions.binary_search_by_key(&partition, |entry| entry.partition).ok()?;
        self.partitions.get(at)
    }

    pub fn index_entries_of(&self, partition: &IndexPartition) -> &[IndexEntry] {
        let first = partition.index_entry_first as usize;
        self.index_entries.get(first..first + partition.index_entry_count as usize).unwrap_or(&[])
    }

    /// Checks the relationships between fields, which bytecheck cannot verify. `index_entry_count` is the number of
    /// index entries in the footer.
    fn is_sane(&self, file_bytes: u64, index_entry_count: usize) -> bool {
        let sorted = self.partitions.is_sorted_by(|a, b| a.partition < b.partition);
        // Each partition's index entries must follow those of the previous partition.
        let mut end = 0;
        let ranges = self.partitions.iter().all(|entry| {
            let is_adjacent = u64::from(entry.index_entry_first) == end;
            end += u64::from(entry.index_entry_count);
            is_adjacent
                && entry.first_offset <= entry.next_offset
                && entry.next_offset <= POSITION_MAX
                && entry.bytes <= file_bytes
                && end <= index_entry_count as u64
        });
        let positions = self
            .index_entries
            .iter()
            .all(|index_entry| index_entry.is_within(self.write_groups_end));
        sorted
            && ranges
            && positions
            && self.states.iter().all(PartitionImage::is_possible)
            && checkpoint::are_possible(&self.epochs)
            && self.epochs.last().is_none_or(|last| last.first_lsn < self.end_lsn)
            && self.end_lsn <= POSITION_MAX
            && self.epoch_last < EPOCH_END
            && self.replay_end <= self.end_lsn
            && self.first_lsn <= self.end_lsn
            && self.write_groups_end <= file_bytes
            && self.write_groups_end >= WRITE_GROUPS_START
    }
}

/// Upper bound on a footer's size on disk, in bytes. `index_entries` includes the index entries in the lane page.
pub const fn bytes_bound(partitions: u64, index_entries: u64, states: u64, epochs: u64) -> u64 {
    256 + 64 * partitions
        + 40 * index_entries
        + 24 * states
        + CHECKPOINT_EPOCH_BYTES as u64 * epochs
        + TRAILER_BYTES as u64
}

/// Location and checksum of the serialized index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trailer {
    pub nonce: u64,
    pub sequence: u64,
    pub image_position: u64,
    pub image_bytes: u64,
    pub image_crc: u32,
    /// Size of the pages, which follow the serialized index.
    pub pages_bytes: u32,
}

impl Trailer {
    /// Total size of the serialized index and the pages.
    pub fn index_bytes(&self) -> u64 {
        self.image_bytes.saturating_add(self.pages_bytes.into())
    }

    pub fn encode(&self) -> [u8; TRAILER_BYTES] {
        let mut bytes = [0; TRAILER_BYTES];
        put(&mut bytes, 0, &MAGIC.to_le_bytes());
        put(&mut bytes, 8, &VERSION.to_le_bytes());
        put(&mut bytes, 12, &self.image_crc.to_le_bytes());
        put(&mut bytes, 16, &self.nonce.to_le_bytes());
        put(&mut bytes, 24, &self.sequence.to_le_bytes());
        put(&mut bytes, 32, &self.image_position.to_le_bytes());
        put(&mut bytes, 40, &self.image_bytes.to_le_bytes());
        put(&mut bytes, 48, &self.pages_bytes.to_le_bytes());
        let crc = crc32c(&bytes[..CRC_COVERED_BYTES]);
        put(&mut bytes, CRC_COVERED_BYTES, &crc.to_le_bytes());
        bytes
    }

    /// Decodes the trailer at the end of a file's last block.
    pub fn decode(block: &[u8], file_bytes: u64) -> Option<Self> {
        let bytes = block.last_chunk::<TRAILER_BYTES>()?;
        let intact = u64_at(bytes, 0) == MAGIC
            && u32_at(bytes, CRC_COVERED_BYTES) == crc32c(&bytes[..CRC_COVERED_BYTES]);
        let trailer = Self {
            image_crc: u32_at(bytes, 12),
            nonce: u64_at(bytes, 16),
            sequence: u64_at(bytes, 24),
            image_position: u64_at(bytes, 32),
            image_bytes: u64_at(bytes, 40),
            pages_bytes: u32_at(bytes, 48),
        };
        let sane = u32_at(bytes, 8) == VERSION
            && trailer.image_bytes > 0
            && trailer.index_bytes() <= FOOTER_BYTES_MAX
            && trailer.image_position.is_multiple_of(corelog_base::limits::BLOCK_BYTES as u64)
            && trailer.image_position >= WRITE_GROUPS_START
            && trailer.image_position.checked_add(disk_bytes(trailer.index_bytes()))
                == Some(file_bytes);
        (intact && sane).then_some(trailer)
    }
}

/// Size on disk of an index and its trailer, in bytes.
pub const fn disk_bytes(index_bytes: u64) -> u64 {
    blocks(index_bytes + TRAILER_BYTES as u64)
}

/// Returns a footer's serialized index and pages.
pub fn lay_out(index: &SegmentIndex, nonce: u64) -> (AlignedVec, Vec<u8>) {
    let table = SegmentIndex {
        partitions: index.partitions.clone(),
        index_entries: Vec::new(),
        states: index.states.clone(),
        epochs: index.epochs.clone(),
        ..*index
    };
    (encode(&table), pages::encode(index, nonce))
}

pub fn encode(index: &SegmentIndex) -> AlignedVec {
    rkyv::to_bytes::<rancor::Error>(index).expect("an index in memory serialises")
}

/// Decodes the serialized index, without the index entries in the pages. Returns `None` if the index does not match the
/// trailer or has out-of-range values.
pub fn decode(trailer: &Trailer, image: &[u8], file_bytes: u64) -> Option<SegmentIndex> {
    if image.len() as u64 != trailer.image_bytes || crc32c(image) != trailer.image_crc {
        return None;
    }
    let mut aligned = AlignedVec::<16>::with_capacity(image.len());
    aligned.extend_from_slice(image);
    let index = rkyv::from_bytes::<SegmentIndex, rancor::Error>(&aligned).ok()?;

    // There is one page per partition, plus one for lookups by LSN. Each page ends with a seal, which consists of the
    // page's number and checksum. All other bytes in the pages are index entries.
    let seal_bytes = pages::start_of(index.partitions.len() + 1, 0);
    let index_entry_count =
        (trailer.pages_bytes as usize).checked_sub(seal_bytes)? / pages::INDEX_ENTRY_BYTES;
    index.is_sane(file_bytes, index_entry_count).then_some(index)
}

/// Like [`decode`], but including all index entries. `bytes` starts with the serialized index.
pub fn decode_whole(trailer: &Trailer, bytes: &[u8], file_bytes: u64) -> Option<SegmentIndex> {
    let (image, mut rest) = bytes.split_at_checked(trailer.image_bytes as usize)?;
    let mut index = decode(trailer, image, file_bytes)?;

    index.index_entries.clear();
    for (number, partition) in index.partitions.iter().enumerate() {
        let page = rest.split_off(..pages::start_of(1, partition.index_entry_count))?;
        if !pages::is_intact(page, trailer.nonce, number, index.write_groups_end) {
            return None;
        }
        index.index_entries.extend_from_slice(&pages::IndexEntries::of_page(page).decoded());
    }
    Some(index)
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
            write_groups_end: 20_480,
            replay_end: 0,
            partitions: vec![IndexPartition {
                partition: 4,
                index_entry_first: 0,
                index_entry_count: 2,
                first_offset: 100,
                next_offset: 120,
                bytes: 9_000,
                time_max: 77,
                timestamp_max: 60,
            }],
            index_entries: vec![
                IndexEntry {
                    offset: 100,
                    lsn: 10,
                    position: 8256,
                    length: 4_000,
                    time: 70,
                    timestamp_max: 60,
                },
                IndexEntry {
                    offset: 110,
                    lsn: 20,
                    position: 16_448,
                    length: 800,
                    time: 75,
                    timestamp_max: 50,
                },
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
            pages_bytes: pages::encode(&index(), 5).len() as u32,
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
            // A forged index with a matching CRC may be rejected or accepted, but must not cause a panic.
            let forged = Trailer { image_crc: crc32c(&damaged), ..trailer };
            let _ = decode(&forged, &damaged, file_bytes);
        }
    }

    #[test]
    fn pages_reject_any_flipped_bit_and_the_nonce_of_another_segment() {
        let (image, pages) = lay_out(&index(), 5);
        let trailer = Trailer {
            nonce: 5,
            sequence: 17,
            image_position: 61_440,
            image_bytes: image.len() as u64,
            image_crc: crc32c(&image),
            pages_bytes: pages.len() as u32,
        };
        let bytes = [&image[..], &pages].concat();
        assert!((bytes.len() + TRAILER_BYTES) as u64 <= bytes_bound(1, 3, 1, 2));
        assert_eq!(Trailer::decode(&trailer.encode(), 65_536), Some(trailer));
        assert_eq!(decode_whole(&trailer, &bytes, 65_536), Some(index()));
        assert_eq!(decode_whole(&Trailer { nonce: 6, ..trailer }, &bytes, 65_536), None);

        for bit in 0..8 * (image.len() + pages::start_of(1, 2)) {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode_whole(&trailer, &damaged, 65_536), None, "bit {bit}");
        }
    }

    #[test]
    fn index_that_points_outside_its_segment_is_rejected() {
        let wrong: [fn(&mut SegmentIndex); 7] = [
            |index| index.epochs[1].first_lsn = 30,
            |index| index.epochs[1].epoch = 1,
            |index| index.index_entries[1].length = 1 << 20,
            |index| index.partitions[0].index_entry_count = 3,
            |index| index.write_groups_end = 1 << 50,
            |index| index.end_lsn = 9,
            |index| index.partitions[0].next_offset = 1,
        ];
        for change in wrong {
            let mut index = index();
            change(&mut index);
            assert!(!index.is_sane(65_536, 2), "{index:?}");
        }
    }
}
