//! The batch header: the fixed-size part before the records.

use std::str::FromStr;

use super::error::BatchError;
use crate::checksum::seal_body;
use crate::ids::ProducerId;
use crate::layout::{field, put};
use crate::wire_enum::wire_enum;

/// Length of a batch header: Kafka's 61 bytes without the first 17, which are part of the entry header.
pub const BATCH_HEADER_BYTES: usize = 44;

/// The format of batches that this crate writes and reads: Kafka's magic byte.
pub const BATCH_FORMAT: u8 = 2;

/// Size of the shortest record. Its length, attributes, two deltas, null key, null value and header count take one byte
/// each.
pub const RECORD_BYTES_MIN: usize = 7;

/// Maximum number of records in a batch. Without this limit, a tiny compressed batch could claim a huge range of
/// offsets.
pub const RECORDS_PER_BATCH_MAX: u32 = 1 << 20;

/// Maximum number of offsets in a batch without records. A restore uses such a batch to skip offsets.
pub const EMPTY_BATCH_OFFSETS_MAX: u32 = 1 << 30;

/// The maximum epoch of a producer id.
pub const PRODUCER_EPOCH_MAX: u16 = i16::MAX as u16;

/// The maximum sequence number of a record. The next record wraps around to 0.
pub const SEQUENCE_MAX: u32 = i32::MAX as u32;

/// Returns the sequence that is `count` records after `sequence`.
#[inline]
#[must_use]
pub const fn advance_sequence(sequence: u32, count: u32) -> u32 {
    sequence.wrapping_add(count) & SEQUENCE_MAX
}

wire_enum! {
    /// Compression of the records. All records of a batch are compressed as one block.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
    pub enum Compression {
        /// Not compressed.
        #[default]
        None = 0 => "none",
        /// Gzip.
        Gzip = 1 => "gzip",
        /// Snappy.
        Snappy = 2 => "snappy",
        /// LZ4.
        Lz4 = 3 => "lz4",
        /// Zstandard.
        Zstd = 4 => "zstd",
    }
}

/// The name is not a compression codec.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not a compression: expected none, gzip, snappy, lz4 or zstd")]
pub struct UnknownCompression;

impl FromStr for Compression {
    type Err = UnknownCompression;

    fn from_str(name: &str) -> Result<Self, UnknownCompression> {
        Self::ALL.into_iter().find(|known| known.name() == name).ok_or(UnknownCompression)
    }
}

/// The batch attribute bits above the codec bits. A producer may set only [`Self::TRANSACTIONAL`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BatchFlags(u8);

impl BatchFlags {
    /// No flag is set.
    pub const NONE: Self = Self(0);
    /// Every record's timestamp is the append time, which is stored as the batch's maximum timestamp.
    pub const APPEND_TIME: Self = Self(1 << 3);
    /// The batch belongs to a transaction.
    pub const TRANSACTIONAL: Self = Self(1 << 4);
    /// The batch holds a marker that the broker wrote. It holds no records from a producer.
    pub const CONTROL: Self = Self(1 << 5);

    pub(super) const MARKER: Self = Self(Self::TRANSACTIONAL.0 | Self::CONTROL.0);

    const KNOWN_BITS: u8 = Self::APPEND_TIME.0 | Self::TRANSACTIONAL.0 | Self::CONTROL.0;

    /// Whether [`Self::APPEND_TIME`] is set.
    #[inline]
    pub const fn has_append_time(self) -> bool {
        self.0 & Self::APPEND_TIME.0 != 0
    }

    /// Whether [`Self::TRANSACTIONAL`] is set. It is also set in markers.
    #[must_use]
    pub const fn is_transactional(self) -> bool {
        self.0 & Self::TRANSACTIONAL.0 != 0
    }

    /// Whether [`Self::CONTROL`] is set.
    #[must_use]
    pub const fn is_control(self) -> bool {
        self.0 & Self::CONTROL.0 != 0
    }

    /// Reads the flags of the batch that begins with `head`, without any check.
    #[must_use]
    #[inline]
    pub fn of(head: &[u8]) -> Self {
        Self(head.get(5).map_or(0, |attributes| attributes & Self::KNOWN_BITS))
    }

    /// The attribute field of a batch with these flags.
    const fn attributes(self, compression: Compression) -> u16 {
        (self.0 | compression.to_wire()) as u16
    }
}

/// The header of a batch, without its checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchHeader {
    /// Compression of the records.
    pub compression: Compression,
    /// The attributes other than the codec. Compaction and compression preserve them.
    pub flags: BatchFlags,
    /// Length of the records as stored, compressed or not. Derived from the length of the frame or entry.
    pub records_len: u32,
    /// Number of offsets that the batch covers (Kafka's last offset delta + 1). From 1 to [`RECORDS_PER_BATCH_MAX`], or
    /// up to [`EMPTY_BATCH_OFFSETS_MAX`] for a batch without records.
    pub offsets: u32,
    /// Number of records. Equals `offsets` in a producer's batch; compaction may lower it, down to 0.
    pub record_count: u32,
    /// The timestamp that the records' deltas are relative to, in ms since 1970. Usually the first record's timestamp.
    pub base_timestamp: i64,
    /// The maximum record timestamp, or the append time, in ms since 1970. Meaningless if compaction has removed all
    /// records.
    pub max_timestamp: i64,
    /// The producer, for deduplication. With [`ProducerId::NONE`], sequence and epoch have no meaning.
    pub producer_id: ProducerId,
    /// The producer's sequence number for the first offset, counted per partition. At most [`SEQUENCE_MAX`].
    pub base_sequence: u32,
    /// Epoch of the producer id. At most [`PRODUCER_EPOCH_MAX`].
    pub producer_epoch: u16,
}

/// Returns the highest timestamp in the batch that begins with `head`, without any check. Returns `None` if the batch
/// has no records, or `head` is shorter than a header.
#[inline]
pub fn highest_timestamp(head: &[u8]) -> Option<i64> {
    let header = head.first_chunk::<BATCH_HEADER_BYTES>()?;
    let record_count = u32::from_be_bytes(field(header, 40));
    (record_count > 0).then(|| i64::from_be_bytes(field(header, 18)))
}

/// Returns a batch without records that covers the given number of offsets.
///
/// # Panics
/// Unless `offsets` is from 1 to [`EMPTY_BATCH_OFFSETS_MAX`].
#[must_use]
pub fn empty_batch(offsets: u32) -> Vec<u8> {
    assert!((1..=EMPTY_BATCH_OFFSETS_MAX).contains(&offsets));
    let mut batch = vec![0; BATCH_HEADER_BYTES];
    BatchHeader { offsets, ..BatchHeader::BLANK }.seal(Compression::None, &mut batch);
    batch
}

/// Replaces the producer of a finished batch, and updates its checksum.
///
/// # Panics
/// If `batch` is shorter than a header, or the id, epoch or sequence exceeds its maximum.
pub fn set_producer(batch: &mut [u8], id: ProducerId, epoch: u16, base_sequence: u32) {
    assert!(is_producer_in_range(id, epoch, base_sequence));
    batch[26..34].copy_from_slice(&id.0.to_be_bytes());
    batch[34..36].copy_from_slice(&epoch.to_be_bytes());
    batch[36..40].copy_from_slice(&base_sequence.to_be_bytes());
    seal_body(batch);
}

/// Makes a finished batch one without a producer and outside any transaction, and updates its checksum.
///
/// # Panics
/// If `batch` is shorter than a header.
pub fn clear_producer(batch: &mut [u8]) {
    batch[5] &= !BatchFlags::TRANSACTIONAL.0;
    // The id, the epoch and the sequence are all -1.
    batch[26..40].fill(0xff);
    seal_body(batch);
}

/// Replaces the maximum timestamp of a finished batch, and updates its checksum.
///
/// # Panics
/// If `batch` is shorter than a header.
pub fn set_max_timestamp(batch: &mut [u8], max_timestamp: i64) {
    batch[18..26].copy_from_slice(&max_timestamp.to_be_bytes());
    seal_body(batch);
}

/// Sets the timestamp of all records in a finished batch to the append time, and updates its checksum.
///
/// # Panics
/// If `batch` is shorter than a header.
pub fn set_append_time(batch: &mut [u8], append_time: i64) {
    batch[5] |= BatchFlags::APPEND_TIME.0;
    set_max_timestamp(batch, append_time);
}

#[inline]
pub(super) fn is_producer_in_range(id: ProducerId, epoch: u16, sequence: u32) -> bool {
    id <= ProducerId::MAX && epoch <= PRODUCER_EPOCH_MAX && sequence <= SEQUENCE_MAX
}

impl BatchHeader {
    /// The header of a batch that has no records yet. If there is no producer, Kafka writes -1 into all three producer
    /// fields.
    pub(crate) const BLANK: Self = Self {
        compression: Compression::None,
        flags: BatchFlags::NONE,
        records_len: 0,
        offsets: 0,
        record_count: 0,
        base_timestamp: 0,
        max_timestamp: 0,
        producer_id: ProducerId::NONE,
        base_sequence: u32::MAX,
        producer_epoch: u16::MAX,
    };

    /// Writes this header and the checksum into `batch`, whose records are now encoded with `compression`. The records
    /// start at [`BATCH_HEADER_BYTES`].
    ///
    /// # Panics
    /// If `batch` is too short for the header.
    pub fn seal(&self, compression: Compression, batch: &mut [u8]) {
        let bytes = batch.first_chunk_mut::<BATCH_HEADER_BYTES>().expect("room for a header");
        put(bytes, 4, self.flags.attributes(compression).to_be_bytes());
        put(bytes, 6, self.offsets.wrapping_sub(1).to_be_bytes());
        put(bytes, 10, self.base_timestamp.to_be_bytes());
        put(bytes, 18, self.max_timestamp.to_be_bytes());
        put(bytes, 26, self.producer_id.0.to_be_bytes());
        put(bytes, 34, self.producer_epoch.to_be_bytes());
        put(bytes, 36, self.base_sequence.to_be_bytes());
        put(bytes, 40, self.record_count.to_be_bytes());
        seal_body(batch);
    }

    /// Reads the header at the start of `bytes`, and runs the checks that do not need the batch length. `records_len`
    /// is set to the number of bytes that follow the header in `bytes`.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Result<Self, BatchError> {
        let Some((bytes, records)) = bytes.split_first_chunk::<BATCH_HEADER_BYTES>() else {
            return Err(BatchError::TooShort { have: bytes.len() });
        };
        let attributes = u16::from_be_bytes(field(bytes, 4));
        let codec = attributes & !u16::from(BatchFlags::KNOWN_BITS);
        let Some(compression) = u8::try_from(codec).ok().and_then(Compression::from_wire) else {
            return Err(BatchError::Attributes { attributes });
        };
        let header = Self {
            compression,
            flags: BatchFlags(attributes as u8 & BatchFlags::KNOWN_BITS),
            records_len: u32::try_from(records.len()).unwrap_or(u32::MAX),
            offsets: u32::from_be_bytes(field(bytes, 6)).wrapping_add(1),
            base_timestamp: i64::from_be_bytes(field(bytes, 10)),
            max_timestamp: i64::from_be_bytes(field(bytes, 18)),
            producer_id: ProducerId(u64::from_be_bytes(field(bytes, 26))),
            producer_epoch: u16::from_be_bytes(field(bytes, 34)),
            base_sequence: u32::from_be_bytes(field(bytes, 36)),
            record_count: u32::from_be_bytes(field(bytes, 40)),
        };
        let Self { offsets, record_count: count, producer_epoch, base_sequence, .. } = header;
        let is_producer_valid = match header.producer_id {
            // Some Kafka clients write 0 instead of -1.
            ProducerId::NONE => {
                matches!((producer_epoch, base_sequence), (0 | u16::MAX, 0 | u32::MAX))
            }
            // A marker has no sequence.
            id if header.flags.is_control() && base_sequence == u32::MAX => {
                is_producer_in_range(id, producer_epoch, 0)
            }
            id => is_producer_in_range(id, producer_epoch, base_sequence),
        };
        if !is_producer_valid {
            return Err(BatchError::Producer);
        }
        let offsets_max = if count == 0 { EMPTY_BATCH_OFFSETS_MAX } else { RECORDS_PER_BATCH_MAX };
        if offsets == 0 || offsets > offsets_max || count > offsets {
            return Err(BatchError::Offsets { count, offsets });
        }
        Ok(header)
    }

    /// Reads and checks the header at the start of `bytes`, for a batch of `batch_len` bytes in total. Only the header
    /// needs to have arrived. Accepts a compacted batch. Does not verify the checksum.
    #[inline]
    pub fn check(bytes: &[u8], batch_len: usize) -> Result<Self, BatchError> {
        let header = Self::decode(bytes)?;
        let Some(records_len) = batch_len.checked_sub(BATCH_HEADER_BYTES) else {
            return Err(BatchError::TooShort { have: batch_len });
        };
        let count = header.record_count;
        let fits = match header.compression {
            Compression::None => count as usize * RECORD_BYTES_MIN <= records_len,
            _ => records_len > 0,
        };
        match u32::try_from(records_len) {
            Ok(records_len) if fits => Ok(Self { records_len, ..header }),
            len => Err(BatchError::RecordCount { count, records_len: len.unwrap_or(u32::MAX) }),
        }
    }

    /// Checks the header of a producer's batch: there must be a record for every offset, and the only allowed flag is
    /// the transactional one, which requires a producer id.
    #[inline]
    pub fn check_produced(&self) -> Result<(), BatchError> {
        let is_transactional =
            || self.flags == BatchFlags::TRANSACTIONAL && self.producer_id != ProducerId::NONE;
        if self.flags != BatchFlags::NONE && !is_transactional() {
            return Err(BatchError::Attributes {
                attributes: self.flags.attributes(self.compression),
            });
        }
        let Self { offsets, record_count: count, .. } = *self;
        if count == offsets { Ok(()) } else { Err(BatchError::Offsets { count, offsets }) }
    }
}
