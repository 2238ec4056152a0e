//! The pages of a footer. Each partition's index entries form one page with its own checksum, so a reader loads only
//! the pages for its partitions. The last page is the lane page, which serves lookups by LSN. It holds a sample of the
//! index entries, regardless of their partition.
//!
//! ```text
//! page = index entry … index entry | number of the page u32 | CRC32C u32
//! ```

use std::borrow::Cow;

use corelog_protocol::checksum::Crc;

use super::footer::{IndexEntry, SegmentIndex};
use super::{put, u32_at, u64_at};

pub const INDEX_ENTRY_BYTES: usize = 40;
/// Size of the seal (page number and checksum) that follows a page's index entries, in bytes.
pub const SEAL_BYTES: usize = 8;
/// The lane page holds the first index entry from each file region of this size.
pub const LANE_INDEX_ENTRY_EVERY_BYTES: u64 = 32 << 10;

/// One page's index entries, in file order.
#[derive(Debug)]
pub enum IndexEntries<'a> {
    Decoded(&'a [IndexEntry]),
    /// The active segment keeps the index entries of all partitions in one list. `numbers` are indexes into that list.
    Listed {
        all: &'a [IndexEntry],
        numbers: &'a [u32],
    },
    Stored(&'a [[u8; INDEX_ENTRY_BYTES]]),
}

impl<'a> IndexEntries<'a> {
    /// The index entries of a page that has passed [`is_intact`].
    pub fn of_page(page: &'a [u8]) -> Self {
        Self::Stored(page.as_chunks().0)
    }

    pub fn get(&self, at: usize) -> Option<IndexEntry> {
        match self {
            Self::Decoded(index_entries) => index_entries.get(at).copied(),
            Self::Listed { all, numbers } => numbers.get(at).map(|number| all[*number as usize]),
            Self::Stored(index_entries) => index_entries.get(at).map(decode_index_entry),
        }
    }

    /// Position of the last index entry that satisfies `is_reached`. The predicate must hold only for a prefix of the
    /// entries.
    pub fn last_reached(&self, is_reached: impl Fn(&IndexEntry) -> bool) -> Option<usize> {
        let after = match self {
            Self::Decoded(index_entries) => index_entries.partition_point(is_reached),
            Self::Listed { all, numbers } => {
                numbers.partition_point(|number| is_reached(&all[*number as usize]))
            }
            Self::Stored(index_entries) => index_entries
                .partition_point(|index_entry| is_reached(&decode_index_entry(index_entry))),
        };
        after.checked_sub(1)
    }

    pub fn iter(&self) -> impl Iterator<Item = IndexEntry> {
        (0..).map_while(|at| self.get(at))
    }

    pub fn decoded(self) -> Cow<'a, [IndexEntry]> {
        match self {
            Self::Decoded(index_entries) => index_entries.into(),
            Self::Listed { .. } => self.iter().collect(),
            Self::Stored(index_entries) => index_entries.iter().map(decode_index_entry).collect(),
        }
    }
}

/// Position of a page relative to the first page.
pub const fn start_of(number: usize, index_entries_before: u32) -> usize {
    number * SEAL_BYTES + index_entries_before as usize * INDEX_ENTRY_BYTES
}

/// Lays out all pages of an index.
pub fn encode(index: &SegmentIndex, nonce: u64) -> Vec<u8> {
    let lane_index_entries = lane_index_entries(index);
    let index_entry_count = (index.index_entries.len() + lane_index_entries.len()) as u32;
    let mut bytes = Vec::with_capacity(start_of(index.partitions.len() + 1, index_entry_count));

    let of_partitions = index.partitions.iter().map(|partition| index.index_entries_of(partition));
    for (number, index_entries) in of_partitions.chain([&lane_index_entries[..]]).enumerate() {
        let start = bytes.len();
        for index_entry in index_entries {
            bytes.extend_from_slice(&encode_index_entry(index_entry));
        }
        let seal = seal(&bytes[start..], nonce, number);
        bytes.extend_from_slice(&seal);
    }
    bytes
}

/// True if these bytes are the page with this number, in the segment with this nonce and `write_groups_end`.
pub fn is_intact(page: &[u8], nonce: u64, number: usize, write_groups_end: u64) -> bool {
    let (index_entries, stored_seal) = page.as_chunks::<INDEX_ENTRY_BYTES>();
    stored_seal == seal(index_entries.as_flattened(), nonce, number)
        && index_entries
            .iter()
            .all(|index_entry| decode_index_entry(index_entry).is_within(write_groups_end))
}

fn lane_index_entries(index: &SegmentIndex) -> Vec<IndexEntry> {
    let mut firsts =
        vec![None; index.write_groups_end.div_ceil(LANE_INDEX_ENTRY_EVERY_BYTES) as usize];
    for index_entry in &index.index_entries {
        let part = u64::from(index_entry.position) / LANE_INDEX_ENTRY_EVERY_BYTES;
        if let Some(first) = firsts.get_mut(part as usize)
            && first.is_none_or(|first: &IndexEntry| index_entry.position < first.position)
        {
            *first = Some(index_entry);
        }
    }
    firsts.into_iter().flatten().copied().collect()
}

/// Returns the page number and checksum that end a page. The checksum covers the nonce, because a reused file may still
/// have a page from its previous use at the same position.
fn seal(index_entries: &[u8], nonce: u64, number: usize) -> [u8; SEAL_BYTES] {
    let mut crc = Crc::new();
    crc.update(&nonce.to_le_bytes());
    crc.update(index_entries);

    let mut seal = [0; SEAL_BYTES];
    put(&mut seal, 0, &(number as u32).to_le_bytes());
    put(&mut seal, 4, &crc.value().to_le_bytes());
    seal
}

fn encode_index_entry(index_entry: &IndexEntry) -> [u8; INDEX_ENTRY_BYTES] {
    let mut bytes = [0; INDEX_ENTRY_BYTES];
    put(&mut bytes, 0, &index_entry.offset.to_le_bytes());
    put(&mut bytes, 8, &index_entry.lsn.to_le_bytes());
    put(&mut bytes, 16, &index_entry.position.to_le_bytes());
    put(&mut bytes, 20, &index_entry.length.to_le_bytes());
    put(&mut bytes, 24, &index_entry.time.to_le_bytes());
    put(&mut bytes, 32, &index_entry.timestamp_max.to_le_bytes());
    bytes
}

fn decode_index_entry(bytes: &[u8; INDEX_ENTRY_BYTES]) -> IndexEntry {
    IndexEntry {
        offset: u64_at(bytes, 0),
        lsn: u64_at(bytes, 8),
        position: u32_at(bytes, 16),
        length: u32_at(bytes, 20),
        time: u64_at(bytes, 24) as i64,
        timestamp_max: u64_at(bytes, 32) as i64,
    }
}
