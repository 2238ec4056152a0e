//! The pages of a footer. Each partition's index entries form one page with its own checksum, so a reader loads only
//! the pages for its partitions. The last page is the lane page, a sample of index entries from any partition that
//! serves lookups by LSN.
//!
//! ```text
//! page = point … point | number of the page u32 | CRC32C u32
//! ```

use std::borrow::Cow;

use corelog_protocol::checksum::Crc;

use super::footer::{IndexPoint, SegmentIndex};
use super::{put, u32_at, u64_at};

pub const POINT_BYTES: usize = 40;
/// Bytes after a page's index entries.
pub const SEAL_BYTES: usize = 8;
/// The lane page holds the first index entry from each file region of this size.
pub const LANE_POINT_EVERY_BYTES: u64 = 32 << 10;

/// One page's index entries, in file order.
#[derive(Debug)]
pub enum Points<'a> {
    Decoded(&'a [IndexPoint]),
    /// The active segment keeps the index entries of all partitions in one list. `numbers` are indexes into that list.
    Listed {
        all: &'a [IndexPoint],
        numbers: &'a [u32],
    },
    Stored(&'a [[u8; POINT_BYTES]]),
}

impl<'a> Points<'a> {
    /// The index entries of a page that has passed [`is_intact`].
    pub fn of_page(page: &'a [u8]) -> Self {
        Self::Stored(page.as_chunks().0)
    }

    pub fn get(&self, at: usize) -> Option<IndexPoint> {
        match self {
            Self::Decoded(points) => points.get(at).copied(),
            Self::Listed { all, numbers } => numbers.get(at).map(|number| all[*number as usize]),
            Self::Stored(points) => points.get(at).map(decode_point),
        }
    }

    /// Position of the last index entry that satisfies `is_reached`. The predicate must hold only for a prefix of the
    /// entries.
    pub fn last_reached(&self, is_reached: impl Fn(&IndexPoint) -> bool) -> Option<usize> {
        let after = match self {
            Self::Decoded(points) => points.partition_point(is_reached),
            Self::Listed { all, numbers } => {
                numbers.partition_point(|number| is_reached(&all[*number as usize]))
            }
            Self::Stored(points) => {
                points.partition_point(|point| is_reached(&decode_point(point)))
            }
        };
        after.checked_sub(1)
    }

    pub fn iter(&self) -> impl Iterator<Item = IndexPoint> {
        (0..).map_while(|at| self.get(at))
    }

    pub fn decoded(self) -> Cow<'a, [IndexPoint]> {
        match self {
            Self::Decoded(points) => points.into(),
            Self::Listed { .. } => self.iter().collect(),
            Self::Stored(points) => points.iter().map(decode_point).collect(),
        }
    }
}

/// Position of a page relative to the first page.
pub const fn start_of(number: usize, points_before: u32) -> usize {
    number * SEAL_BYTES + points_before as usize * POINT_BYTES
}

/// Lays out all pages of an index.
pub fn encode(index: &SegmentIndex, nonce: u64) -> Vec<u8> {
    let lane_points = lane_points(index);
    let point_count = (index.points.len() + lane_points.len()) as u32;
    let mut bytes = Vec::with_capacity(start_of(index.partitions.len() + 1, point_count));

    let of_partitions = index.partitions.iter().map(|partition| index.points_of(partition));
    for (number, points) in of_partitions.chain([&lane_points[..]]).enumerate() {
        let start = bytes.len();
        for point in points {
            bytes.extend_from_slice(&encode_point(point));
        }
        let seal = seal(&bytes[start..], nonce, number);
        bytes.extend_from_slice(&seal);
    }
    bytes
}

/// True if these bytes are the page with this number, in the segment with this nonce and end.
pub fn is_intact(page: &[u8], nonce: u64, number: usize, commits_end: u64) -> bool {
    let (points, stored_seal) = page.as_chunks::<POINT_BYTES>();
    stored_seal == seal(points.as_flattened(), nonce, number)
        && points.iter().all(|point| decode_point(point).is_within(commits_end))
}

fn lane_points(index: &SegmentIndex) -> Vec<IndexPoint> {
    let mut firsts = vec![None; index.commits_end.div_ceil(LANE_POINT_EVERY_BYTES) as usize];
    for point in &index.points {
        let part = u64::from(point.position) / LANE_POINT_EVERY_BYTES;
        if let Some(first) = firsts.get_mut(part as usize)
            && first.is_none_or(|first: &IndexPoint| point.position < first.position)
        {
            *first = Some(point);
        }
    }
    firsts.into_iter().flatten().copied().collect()
}

/// The checksum covers the nonce, because a reused file may still have a page from its previous use at the same
/// position.
fn seal(points: &[u8], nonce: u64, number: usize) -> [u8; SEAL_BYTES] {
    let mut crc = Crc::new();
    crc.update(&nonce.to_le_bytes());
    crc.update(points);

    let mut seal = [0; SEAL_BYTES];
    put(&mut seal, 0, &(number as u32).to_le_bytes());
    put(&mut seal, 4, &crc.value().to_le_bytes());
    seal
}

fn encode_point(point: &IndexPoint) -> [u8; POINT_BYTES] {
    let mut bytes = [0; POINT_BYTES];
    put(&mut bytes, 0, &point.offset.to_le_bytes());
    put(&mut bytes, 8, &point.lsn.to_le_bytes());
    put(&mut bytes, 16, &point.position.to_le_bytes());
    put(&mut bytes, 20, &point.length.to_le_bytes());
    put(&mut bytes, 24, &point.time.to_le_bytes());
    put(&mut bytes, 32, &point.timestamp_max.to_le_bytes());
    bytes
}

fn decode_point(bytes: &[u8; POINT_BYTES]) -> IndexPoint {
    IndexPoint {
        offset: u64_at(bytes, 0),
        lsn: u64_at(bytes, 8),
        position: u32_at(bytes, 16),
        length: u32_at(bytes, 20),
        time: u64_at(bytes, 24) as i64,
        timestamp_max: u64_at(bytes, 32) as i64,
    }
}
