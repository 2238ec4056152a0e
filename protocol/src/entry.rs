//! Entry headers: the header before each entry of a lane, on disk and in fetch replies.
//!
//! The broker writes the header. The body follows the header, and holds the records as the producer sent them, never
//! re-encoded. Each body starts with the CRC32C of its remaining bytes, and the header repeats this value, so header
//! and body cannot be mixed up. Entries are aligned to 8 bytes: the next entry starts after
//! [`entry_bytes`]`(body_len)`.
//!
//! The header ends with the first 17 bytes of Kafka's record batch. In a batch entry, the body is the rest of that
//! record batch:
//!
//! ```text
//! 0                   47                                          64
//! │ little-endian     │ base offset, length, leader epoch, magic  │ body │ padding
//!                     └────── a Kafka record batch, big-endian ──────────┘
//! ```

use std::iter::FusedIterator;
use std::ops::Range;

use crate::batch::BATCH_FORMAT;
use crate::checksum::{Crc, crc32c};
use crate::ids::{Epoch, LaneId, Lsn, Offset, PartitionId};
use crate::layout::{field, i64_at, pad8, put, u16_at, u32_at, u64_at};
use crate::wire_enum::wire_enum;

/// Length of an entry header.
pub const ENTRY_HEADER_BYTES: usize = 64;

/// Alignment of entries, in bytes.
pub const ENTRY_ALIGNMENT: usize = 8;

/// Minimum length of a body, which starts with its checksum.
pub const ENTRY_BODY_BYTES_MIN: usize = 4;

/// Partition number in the header of a replica's own checkpoints.
pub const LOCAL_PARTITION: PartitionId = PartitionId(u32::MAX);

/// Maximum number of LSNs that one gap can stand for.
pub const GAP_LSNS_MAX: u64 = 1 << 30;
/// The body of every gap: the checksum of an empty input.
pub const GAP_BODY: [u8; 4] = [0; 4];
/// The first two bytes of an entry: `CE` when read in order.
pub const ENTRY_MAGIC: u16 = u16::from_le_bytes(*b"CE");

/// The version of entry headers that this crate writes and reads.
pub const ENTRY_VERSION: u8 = 2;

/// Position in the header at which Kafka's record batch starts.
const KAFKA_START: usize = 47;

/// Kafka's length field counts the leader epoch and the magic byte in addition to the body.
const KAFKA_LENGTH_EXTRA: u32 = 5;

/// Kafka's leader epoch is a signed 32-bit number, so it holds this many low bits of an epoch.
const KAFKA_EPOCH_BITS: u32 = 31;

/// Returns the length of an entry with a body of `body_len` bytes, including header and padding to 8 bytes.
#[inline]
#[must_use]
pub const fn entry_bytes(body_len: usize) -> usize {
    ENTRY_HEADER_BYTES + pad8(body_len)
}

wire_enum! {
    /// Type of an entry's body.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
    pub enum EntryKind {
        /// A batch of records, as its producer sent it.
        Batch = 1,
        /// Start of a leader's epoch.
        EpochStart = 2,
        /// Offsets and state of consumer groups.
        GroupOffsets = 3,
        /// Leases and redelivery state of queues.
        QueueState = 4,
        /// Sequences of producers, for deduplication.
        ProducerState = 5,
        /// New log start offsets of partitions.
        LogStart = 6,
        /// Snapshot of the lane's state before this entry. It is a local entry if its partition is [`LOCAL_PARTITION`].
        Checkpoint = 9,
        /// A local entry without content. It is written when a lane becomes idle, and records the lane's durable LSN.
        Padding = 10,
        /// A metadata change in the format that predates the Raft group. No longer read.
        Metadata = 11,
        /// A record of the metadata Raft group.
        Consensus = 12,
        /// Stands for committed entries that the cleaner has removed. All those entries belong to one epoch. See
        /// [`EntryHeader::gap`].
        Gap = 13,
        /// The lane's full state, written by its leader. It replaces the entries that earlier gaps stand for.
        LaneCheckpoint = 14,
        /// The start or end of a transaction in the lane.
        Transaction = 15,
    }
}

/// Position and type of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryHeader {
    /// Type of the body.
    pub kind: EntryKind,
    /// Length of the body without padding, in bytes. At least 4, and below 2 GiB.
    pub body_len: u32,
    /// Number of offsets that the entry covers: 0 for all kinds but [`EntryKind::Batch`]. A compacted batch holds fewer
    /// records, or none.
    pub offsets: u32,
    /// The partition. 0 for entries that concern the whole lane.
    pub partition: PartitionId,
    /// The first four bytes of the body: the CRC32C of its remaining bytes.
    pub body_crc: u32,
    /// Position in the lane.
    pub lsn: Lsn,
    /// The epoch in which the entry was appended. Below 2^63.
    pub epoch: Epoch,
    /// The first offset that the entry covers. For a gap, this holds the first LSN after the gap.
    pub base_offset: Offset,
    /// Append time in ms since 1970.
    pub append_time: i64,
    /// The lane.
    pub lane: LaneId,
}

/// Why bytes are not a valid entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the fields' names say it")]
pub enum EntryError {
    /// Fewer bytes than an entry of this size requires.
    #[error("{have} of {need} entry bytes")]
    Incomplete { have: usize, need: usize },
    /// The checksum of the header does not match.
    #[error("entry header checksum does not match")]
    HeaderCrc,
    /// A header with a valid checksum but the wrong magic number.
    #[error("not an entry")]
    Magic,
    /// A version that is unknown to this crate.
    #[error("entry version {version} is not known")]
    Version { version: u8 },
    /// A kind that is unknown to this crate.
    #[error("entry kind {kind} is not known")]
    Kind { kind: u8 },
    /// A reserved field is not zero.
    #[error("a reserved entry field is not zero")]
    Reserved,
    /// The body is shorter than its checksum or too long, or the number of offsets is invalid for the entry kind.
    #[error("entry counts contradict each other")]
    Counts,
    /// The padding after the body is not zero.
    #[error("entry padding is not zero")]
    Padding,
    /// The body is damaged, or belongs to another header.
    #[error("entry body checksum is {computed:#010x}, header says {stored:#010x}")]
    BodyCrc { stored: u32, computed: u32 },
}

impl EntryHeader {
    /// The lane's time after this entry, given its time before. A batch never sets that time back, because it keeps its
    /// append time when its partition moves to another lane.
    #[inline]
    #[must_use]
    pub fn lane_time_after(&self, before: i64) -> i64 {
        if self.kind == EntryKind::Batch { before.max(self.append_time) } else { self.append_time }
    }

    /// The header of a gap for 1 to [`GAP_LSNS_MAX`] entries of one epoch.
    #[must_use]
    pub const fn gap(lane: LaneId, epoch: Epoch, lsns: Range<Lsn>) -> Self {
        Self {
            kind: EntryKind::Gap,
            body_len: GAP_BODY.len() as u32,
            offsets: 0,
            partition: PartitionId(0),
            body_crc: 0,
            lsn: lsns.start,
            epoch,
            base_offset: Offset(lsns.end.0),
            append_time: 0,
            lane,
        }
    }

    /// Returns the encoded header.
    #[inline]
    pub fn encode(&self) -> [u8; ENTRY_HEADER_BYTES] {
        let mut bytes = [0; ENTRY_HEADER_BYTES];
        put(&mut bytes, 0, ENTRY_MAGIC.to_le_bytes());
        bytes[2] = ENTRY_VERSION;
        bytes[3] = self.kind.to_wire();
        put(&mut bytes, 8, self.offsets.to_le_bytes());
        put(&mut bytes, 12, self.partition.0.to_le_bytes());
        put(&mut bytes, 16, self.body_crc.to_le_bytes());
        put(&mut bytes, 20, self.lsn.0.to_le_bytes());
        put(&mut bytes, 28, self.append_time.to_le_bytes());
        put(&mut bytes, 36, self.lane.0.to_le_bytes());
        // An out-of-range epoch or length saturates, so that it cannot be misread as a small one.
        let epoch_high = u32::try_from(self.epoch.0 >> KAFKA_EPOCH_BITS).unwrap_or(u32::MAX);
        let epoch_low = (self.epoch.0 % (1 << KAFKA_EPOCH_BITS)) as u32;
        put(&mut bytes, 40, epoch_high.to_le_bytes());
        put(&mut bytes, KAFKA_START, self.base_offset.0.to_be_bytes());
        put(&mut bytes, 55, self.body_len.saturating_add(KAFKA_LENGTH_EXTRA).to_be_bytes());
        put(&mut bytes, 59, epoch_low.to_be_bytes());
        bytes[63] = BATCH_FORMAT;
        let crc = header_crc(&bytes);
        put(&mut bytes, 4, crc.to_le_bytes());
        bytes
    }

    /// Reads a header from the start of `bytes`. Does not check the body.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Result<Self, EntryError> {
        if bytes.first_chunk().is_some_and(|bytes| u32_at(bytes, 4) != header_crc(bytes)) {
            return Err(EntryError::HeaderCrc);
        }
        Self::decode_verified(bytes)
    }

    /// Like [`Self::decode`], for bytes that this process has written or verified, so it skips the checksum.
    ///
    /// # Errors
    /// The bytes are too short, or a field is invalid.
    #[inline]
    pub fn decode_verified(bytes: &[u8]) -> Result<Self, EntryError> {
        let Some(bytes) = bytes.first_chunk::<ENTRY_HEADER_BYTES>() else {
            let need = ENTRY_HEADER_BYTES;
            return Err(EntryError::Incomplete { have: bytes.len(), need });
        };
        if u16_at(bytes, 0) != ENTRY_MAGIC {
            return Err(EntryError::Magic);
        }
        if bytes[2] != ENTRY_VERSION {
            return Err(EntryError::Version { version: bytes[2] });
        }
        let Some(kind) = EntryKind::from_wire(bytes[3]) else {
            return Err(EntryError::Kind { kind: bytes[3] });
        };
        if bytes[63] != BATCH_FORMAT {
            return Err(EntryError::Magic);
        }
        let epoch_low = u32::from_be_bytes(field(bytes, 59));
        if field(bytes, 44) != [0; 3] || epoch_low >> KAFKA_EPOCH_BITS != 0 {
            return Err(EntryError::Reserved);
        }
        let Ok(length) = u32::try_from(i32::from_be_bytes(field(bytes, 55))) else {
            return Err(EntryError::Counts);
        };
        let header = Self {
            kind,
            body_len: length.saturating_sub(KAFKA_LENGTH_EXTRA),
            offsets: u32_at(bytes, 8),
            partition: PartitionId(u32_at(bytes, 12)),
            body_crc: u32_at(bytes, 16),
            lsn: Lsn(u64_at(bytes, 20)),
            epoch: Epoch(u64::from(u32_at(bytes, 40)) << KAFKA_EPOCH_BITS | u64::from(epoch_low)),
            base_offset: Offset(u64::from_be_bytes(field(bytes, KAFKA_START))),
            append_time: i64_at(bytes, 28),
            lane: LaneId(u32_at(bytes, 36)),
        };
        let is_batch = kind == EntryKind::Batch;
        if (header.body_len as usize) < ENTRY_BODY_BYTES_MIN
            || is_batch != (header.offsets > 0)
            || header.base_offset.0.checked_add(u64::from(header.offsets)).is_none()
            || header.lsn.0 == u64::MAX
            || kind == EntryKind::Gap
                && !(1..=GAP_LSNS_MAX).contains(&header.base_offset.0.saturating_sub(header.lsn.0))
        {
            return Err(EntryError::Counts);
        }
        Ok(header)
    }

    /// Checks the body against its own checksum and against this header. `body` must have `body_len` bytes, without
    /// padding.
    #[inline]
    pub fn check_body(&self, body: &[u8]) -> Result<(), EntryError> {
        let need = self.body_len as usize;
        let Some((stored, rest)) = body.split_first_chunk::<4>() else {
            return Err(EntryError::Incomplete { have: body.len(), need });
        };
        if body.len() != need {
            return Err(EntryError::Incomplete { have: body.len(), need });
        }
        let stored = u32::from_be_bytes(*stored);
        let computed = crc32c(rest);
        if stored != computed || stored != self.body_crc {
            return Err(EntryError::BodyCrc { stored: self.body_crc, computed });
        }
        Ok(())
    }

    /// Length of the whole entry in bytes, including header and padding.
    #[inline]
    pub const fn entry_bytes(&self) -> usize {
        entry_bytes(self.body_len as usize)
    }

    /// The byte range of a batch entry that forms a complete Kafka record batch, relative to the start of the entry.
    #[must_use]
    pub const fn kafka_range(&self) -> Range<usize> {
        KAFKA_START..ENTRY_HEADER_BYTES + self.body_len as usize
    }

    /// Whether this is a local entry, which one replica wrote only for its own files. A local entry has no LSN of its
    /// own, and carries the next entry's LSN. LSNs therefore agree across replicas, even though each replica starts its
    /// segments at different entries.
    #[inline]
    #[must_use]
    pub const fn is_local(&self) -> bool {
        match self.kind {
            EntryKind::Padding => true,
            EntryKind::Checkpoint => self.partition.0 == LOCAL_PARTITION.0,
            _ => false,
        }
    }

    /// Returns the LSN of the next entry.
    #[inline]
    #[must_use]
    pub const fn next_lsn(&self) -> Lsn {
        match self.kind {
            EntryKind::Gap => Lsn(self.base_offset.0),
            _ if self.is_local() => self.lsn,
            _ => self.lsn.next(),
        }
    }

    /// The LSNs that the entry occupies: one, none if it is local, or several if it is a gap.
    #[inline]
    #[must_use]
    pub const fn lsns(&self) -> Range<Lsn> {
        self.lsn..self.next_lsn()
    }

    /// Whether a read that starts at this LSN skips the entry, because the entry comes earlier.
    #[inline]
    #[must_use]
    pub const fn is_before(&self, lsn: Lsn) -> bool {
        self.lsn.0 < lsn.0 && self.next_lsn().0 <= lsn.0
    }

    /// Returns the offset after the last one that the entry covers.
    #[inline]
    pub const fn next_offset(&self) -> Offset {
        self.base_offset.advance(self.offsets as u64)
    }
}

/// Computes the checksum over the whole header except the checksum field.
#[inline]
fn header_crc(bytes: &[u8; ENTRY_HEADER_BYTES]) -> u32 {
    let mut crc = Crc::new();
    crc.update(&bytes[..4]);
    crc.update(&bytes[8..]);
    crc.value()
}

/// Iterates over consecutive entries with their padding: the payload of a fetch, or the contents of a write group.
/// Checks each entry's header, body and padding. Ends after the first error.
#[derive(Clone, Debug)]
pub struct Entries<'a> {
    rest: &'a [u8],
}

impl<'a> Entries<'a> {
    /// Starts at the first entry in `bytes`. `bytes` must end with the last entry's padding.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    fn take(&mut self) -> Result<(EntryHeader, &'a [u8]), EntryError> {
        let header = EntryHeader::decode(self.rest)?;
        let need = header.entry_bytes();
        let Some((entry, rest)) = self.rest.split_at_checked(need) else {
            return Err(EntryError::Incomplete { have: self.rest.len(), need });
        };
        // `need` covers header, body and padding.
        let (body, padding) = entry[ENTRY_HEADER_BYTES..].split_at(header.body_len as usize);
        header.check_body(body)?;
        if padding.iter().any(|&byte| byte != 0) {
            return Err(EntryError::Padding);
        }
        self.rest = rest;
        Ok((header, body))
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<(EntryHeader, &'a [u8]), EntryError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let entry = self.take();
        if entry.is_err() {
            self.rest = &[];
        }
        Some(entry)
    }
}

impl FusedIterator for Entries<'_> {}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a body that starts with the checksum of `rest`.
    fn body_of(rest: &[u8]) -> Vec<u8> {
        [&crc32c(rest).to_be_bytes(), rest].concat()
    }

    fn header_of(body: &[u8], lsn: u64) -> EntryHeader {
        EntryHeader {
            kind: EntryKind::Batch,
            body_len: body.len() as u32,
            offsets: 2,
            partition: PartitionId(7),
            body_crc: u32::from_be_bytes(*body.first_chunk().unwrap()),
            lsn: Lsn(lsn),
            epoch: Epoch(3),
            base_offset: Offset(2 * lsn),
            append_time: -1,
            lane: LaneId(5),
        }
    }

    fn entry_of(body: &[u8], lsn: u64) -> Vec<u8> {
        let mut entry = [&header_of(body, lsn).encode(), body].concat();
        entry.resize(entry_bytes(body.len()), 0);
        entry
    }

    /// Decodes a header with one byte replaced and a corrected checksum.
    fn decode_with(at: usize, value: u8) -> Result<EntryHeader, EntryError> {
        let mut bytes = header_of(&body_of(b"some"), 9).encode();
        bytes[at] = value;
        let crc = header_crc(&bytes);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        EntryHeader::decode(&bytes)
    }

    #[test]
    fn intact_body_with_the_header_of_another_entry_is_rejected() {
        let (ours, other) = (body_of(b"ours"), body_of(b"othe"));
        let header = header_of(&ours, 0);
        assert_eq!(header.check_body(&ours), Ok(()));
        let verdict = header.check_body(&other);
        assert!(
            matches!(verdict, Err(EntryError::BodyCrc { stored, .. }) if stored == header.body_crc)
        );
        let have = ours.len() - 1;
        let need = ours.len();
        assert_eq!(header.check_body(&ours[..have]), Err(EntryError::Incomplete { have, need }));
        assert_eq!(header.check_body(&[]), Err(EntryError::Incomplete { have: 0, need }));
    }

    #[test]
    fn unsupported_headers_are_distinguished_from_damaged_ones() {
        assert!(decode_with(3, EntryKind::Batch.to_wire()).is_ok());
        assert_eq!(decode_with(0, b'X'), Err(EntryError::Magic));
        assert_eq!(decode_with(2, 1), Err(EntryError::Version { version: 1 }));
        assert_eq!(decode_with(3, 0), Err(EntryError::Kind { kind: 0 }));
        assert_eq!(decode_with(3, 200), Err(EntryError::Kind { kind: 200 }));
        assert_eq!(decode_with(44, 1), Err(EntryError::Reserved));
        // Kafka's fields: a negative length, a negative epoch, a wrong magic byte.
        assert_eq!(decode_with(55, 0x80), Err(EntryError::Counts));
        assert_eq!(decode_with(59, 0x80), Err(EntryError::Reserved));
        assert_eq!(decode_with(63, 1), Err(EntryError::Magic));
        // Offsets in an entry that is not a batch, and a batch without offsets.
        assert_eq!(decode_with(3, EntryKind::LogStart.to_wire()), Err(EntryError::Counts));
        assert_eq!(decode_with(8, 0), Err(EntryError::Counts));
        let mut header = header_of(&body_of(b"some"), 9);
        header.base_offset = Offset(u64::MAX - 1);
        assert_eq!(EntryHeader::decode(&header.encode()), Err(EntryError::Counts));
        for kind in EntryKind::ALL {
            assert_eq!(EntryKind::from_wire(kind.to_wire()), Some(kind));
        }
    }

    #[test]
    fn epoch_above_31_bits_round_trips_and_stays_positive_for_kafka() {
        for (epoch, low) in [((1 << 31) - 1, i32::MAX), (1 << 31, 0), ((1 << 62) + 5, 5)] {
            let header = EntryHeader { epoch: Epoch(epoch), ..header_of(&body_of(b"some"), 9) };
            assert_eq!(EntryHeader::decode(&header.encode()), Ok(header));
            assert_eq!(header.encode()[59..63], low.to_be_bytes());
        }
    }

    #[test]
    fn iteration_ends_at_the_first_invalid_entry() {
        let bodies = [body_of(b""), body_of(b"1"), body_of(b"1234"), body_of(b"12345")];
        let mut bytes = Vec::new();
        for (lsn, body) in (0..).zip(&bodies) {
            bytes.extend(entry_of(body, lsn));
            assert!(bytes.len().is_multiple_of(8));
        }
        let walked: Vec<_> = Entries::new(&bytes).map(Result::unwrap).collect();
        assert!(walked.iter().map(|(_, body)| *body).eq(bodies.iter().map(Vec::as_slice)));
        assert_eq!(walked[2].0.next_offset(), Offset(6));

        // The last byte of the last entry's padding.
        let last = bytes.len() - 1;
        bytes[last] = 1;
        let walked: Vec<_> = Entries::new(&bytes).collect();
        assert_eq!(walked.len(), 4);
        assert_eq!(walked[3], Err(EntryError::Padding));
        let walked: Vec<_> = Entries::new(&bytes[..last]).collect();
        assert!(matches!(walked[..], [Ok(_), Ok(_), Ok(_), Err(EntryError::Incomplete { .. })]));
    }
}
