//! The segment header, stored twice in the first two blocks. It is written in advance, while the segment is being
//! prepared, so that a roll does not have to wait for the write. The segment's first LSN is not known at that time, so
//! it is stored in the first write group instead.

use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::ids::{ClusterId, Epoch, Incarnation, LaneId, Lsn, Position};

use super::{EPOCH_END, POSITION_MAX, put, u32_at, u64_at};

const MAGIC: u64 = u64::from_le_bytes(*b"CRLGSEGM");
/// Format version. 2: local entries take no LSN. 3: upper bound of unreplaced entries.
const VERSION: u32 = 3;
/// Header version used when a log starts from a snapshot. Brokers that do not know this version reject the segment.
const VERSION_FROM_SNAPSHOT: u32 = 4;
/// Bytes that the checksum covers. The rest of the block is zero and has no meaning.
const CRC_COVERED_BYTES: usize = 124;
const NONE: u64 = u64::MAX;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    pub lane: LaneId,
    pub cluster: ClusterId,
    pub incarnation: Incarnation,
    pub sequence: u64,
    /// Random number that distinguishes this use of the file from earlier ones. It never leaves the broker.
    pub nonce: u64,
    /// In older segments, entries from this LSN on are truncated.
    pub supersedes: Option<Lsn>,
    /// Whether the log restarts with this segment, from a snapshot at `supersedes`. If so, all older segments are
    /// invalid.
    pub is_from_snapshot: bool,
    /// Every entry below this LSN was durable on this broker when the header was written.
    pub durable_end: Lsn,
    /// The log's epoch when the header was written. In a replicated lane, this is the accepted epoch.
    pub epoch: Epoch,
    /// Set if this replica can no longer read entries that it may have acknowledged, and those entries have not been
    /// replaced yet. The value is an upper bound on the position of those entries.
    pub unreplaced: Option<Position>,
    pub file_bytes: u64,
    /// Set if the cleaner wrote this segment. The segment then replaces all segments from its own sequence number up to
    /// and including this value.
    pub replaces_through: Option<u64>,
    /// Number of rewrites that led to this segment, including those of all the segments it replaces.
    pub rewrites: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SegmentHeaderError {
    /// The header is damaged, or was never written.
    Garbage,
    /// The header is intact, but this broker does not know its version.
    Version(u32),
}

impl SegmentHeader {
    /// One copy of the header, without the zeros up to the end of its block.
    pub fn encode(&self) -> [u8; CRC_COVERED_BYTES + 4] {
        let mut bytes = [0; CRC_COVERED_BYTES + 4];
        put(&mut bytes, 0, &MAGIC.to_le_bytes());
        let version = if self.is_from_snapshot { VERSION_FROM_SNAPSHOT } else { VERSION };
        put(&mut bytes, 8, &version.to_le_bytes());
        put(&mut bytes, 12, &self.lane.0.to_le_bytes());
        put(&mut bytes, 16, &self.cluster.0.to_le_bytes());
        put(&mut bytes, 32, &self.incarnation.0.to_le_bytes());
        put(&mut bytes, 40, &self.sequence.to_le_bytes());
        put(&mut bytes, 48, &self.nonce.to_le_bytes());
        put(&mut bytes, 56, &self.supersedes.map_or(NONE, |lsn| lsn.0).to_le_bytes());
        put(&mut bytes, 64, &self.durable_end.0.to_le_bytes());
        put(&mut bytes, 72, &self.epoch.0.to_le_bytes());
        put(&mut bytes, 80, &self.file_bytes.to_le_bytes());
        let bound = self.unreplaced.unwrap_or_default();
        put(&mut bytes, 88, &bound.epoch.0.to_le_bytes());
        put(&mut bytes, 96, &bound.end.0.to_le_bytes());
        // Stored as the value plus one, so that 0 can mean `None`.
        put(&mut bytes, 104, &self.replaces_through.map_or(0, |last| last + 1).to_le_bytes());
        put(&mut bytes, 112, &self.rewrites.to_le_bytes());
        let crc = crc32c(&bytes[..CRC_COVERED_BYTES]);
        put(&mut bytes, CRC_COVERED_BYTES, &crc.to_le_bytes());
        bytes
    }

    /// Fills the two header blocks.
    pub fn write_blocks(&self, blocks: &mut [u8]) {
        blocks[..2 * BLOCK_BYTES].fill(0);
        let copy = self.encode();
        put(blocks, 0, &copy);
        put(blocks, BLOCK_BYTES, &copy);
    }

    fn decode(bytes: &[u8]) -> Result<Self, SegmentHeaderError> {
        if bytes.len() < CRC_COVERED_BYTES + 4
            || u64_at(bytes, 0) != MAGIC
            || u32_at(bytes, CRC_COVERED_BYTES) != crc32c(&bytes[..CRC_COVERED_BYTES])
        {
            return Err(SegmentHeaderError::Garbage);
        }
        let version = u32_at(bytes, 8);
        if !matches!(version, VERSION | VERSION_FROM_SNAPSHOT) {
            return Err(SegmentHeaderError::Version(version));
        }
        let supersedes = u64_at(bytes, 56);
        let bound = Position { epoch: Epoch(u64_at(bytes, 88)), end: Lsn(u64_at(bytes, 96)) };
        let low = u128::from(u64_at(bytes, 16));
        let high = u128::from(u64_at(bytes, 24));
        let header = Self {
            lane: LaneId(u32_at(bytes, 12)),
            cluster: ClusterId(high << 64 | low),
            incarnation: Incarnation(u64_at(bytes, 32)),
            sequence: u64_at(bytes, 40),
            nonce: u64_at(bytes, 48),
            supersedes: (supersedes != NONE).then_some(Lsn(supersedes)),
            is_from_snapshot: version == VERSION_FROM_SNAPSHOT,
            durable_end: Lsn(u64_at(bytes, 64)),
            epoch: Epoch(u64_at(bytes, 72)),
            unreplaced: (bound != Position::default()).then_some(bound),
            file_bytes: u64_at(bytes, 80),
            replaces_through: u64_at(bytes, 104).checked_sub(1),
            rewrites: u32_at(bytes, 112),
        };
        // A checksum does not stop forged bytes, so numbers that could overflow are rejected. The end of `unreplaced`
        // may also be `u64::MAX`, which means "unknown".
        let is_possible = header.sequence < POSITION_MAX
            && header.epoch.0 < EPOCH_END
            && header
                .replaces_through
                .is_none_or(|last| (header.sequence..POSITION_MAX).contains(&last))
            && bound.epoch.0 < EPOCH_END
            && (bound.end.0 <= POSITION_MAX || bound.end == Lsn(u64::MAX))
            && header.durable_end.0 <= POSITION_MAX
            && header.supersedes.is_none_or(|lsn| lsn.0 <= POSITION_MAX)
            && !(header.is_from_snapshot && header.supersedes.is_none());
        if is_possible { Ok(header) } else { Err(SegmentHeaderError::Garbage) }
    }

    /// The first intact copy in the two header blocks.
    pub fn decode_blocks(blocks: &[u8]) -> Result<Self, SegmentHeaderError> {
        let first = Self::decode(blocks);
        let second = Self::decode(blocks.get(BLOCK_BYTES..).unwrap_or_default());
        match (first, second) {
            (Ok(header), _) | (_, Ok(header)) => Ok(header),
            (Err(SegmentHeaderError::Version(_)), _) => first,
            _ => second,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> SegmentHeader {
        SegmentHeader {
            lane: LaneId(7),
            cluster: ClusterId(1 << 100 | 5),
            incarnation: Incarnation(3),
            sequence: 17,
            nonce: 0x1234_5678_9abc_def0,
            supersedes: Some(Lsn(99)),
            is_from_snapshot: true,
            durable_end: Lsn(98),
            epoch: Epoch(4),
            unreplaced: Some(Position { epoch: Epoch(3), end: Lsn(u64::MAX) }),
            file_bytes: 4 << 20,
            replaces_through: Some(1 << 40),
            rewrites: 6,
        }
    }

    #[test]
    fn segment_header_is_read_from_either_copy_and_rejects_any_flipped_bit() {
        let mut blocks = vec![0xaa; 2 * BLOCK_BYTES];
        header().write_blocks(&mut blocks);
        assert_eq!(SegmentHeader::decode_blocks(&blocks), Ok(header()));
        for bit in 0..(CRC_COVERED_BYTES + 4) * 8 {
            let mut damaged = blocks.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                SegmentHeader::decode_blocks(&damaged),
                Ok(header()),
                "copy 1 without bit {bit}"
            );
            damaged[BLOCK_BYTES + bit / 8] ^= 1 << (bit % 8);
            assert!(SegmentHeader::decode_blocks(&damaged).is_err(), "both without bit {bit}");
        }
        assert_eq!(SegmentHeader::decode_blocks(&[]), Err(SegmentHeaderError::Garbage));
    }
}
