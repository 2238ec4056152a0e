//! Batch and record errors.

use std::fmt;

use super::header::Compression;
use crate::error_code::ErrorCode;

/// Why bytes are not a valid batch, or why its records cannot be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the fields' names say it")]
pub enum BatchError {
    /// Shorter than a batch header.
    #[error("a batch of {have} bytes has no header")]
    TooShort { have: usize },
    /// An unknown compression, an unknown attribute bit, or a flag that a producer may not set.
    #[error("batch attributes {attributes:#06x} are not supported")]
    Attributes { attributes: u16 },
    /// Producer id, epoch or sequence is out of range, or a batch without a producer has an epoch or a sequence.
    #[error("producer id, epoch or sequence is out of range")]
    Producer,
    /// The batch has no offsets, more than allowed, or fewer offsets than records. A producer's batch must not have
    /// more offsets than records either.
    #[error("batch declares {count} records for {offsets} offsets")]
    Offsets { count: u32, offsets: u32 },
    /// More records than `records_len` bytes can hold.
    #[error("batch declares {count} records in {records_len} bytes")]
    RecordCount { count: u32, records_len: u32 },
    /// The maximum timestamp in the header does not match the records.
    #[error("batch timestamps contradict its records")]
    Timestamps,
    /// The checksum does not match: the batch was damaged in transit or on disk.
    #[error("batch checksum is {computed:#010x}, header says {stored:#010x}")]
    Crc { stored: u32, computed: u32 },
    /// The record at this index is invalid.
    #[error("record {index}: {fault}")]
    Record { index: u32, fault: RecordFault },
    /// Bytes follow the last record.
    #[error("{bytes} bytes after the last record")]
    TrailingBytes { bytes: u64 },
    /// The records are compressed, and must be decompressed before they can be read.
    #[error("records are compressed with {}", .compression.name())]
    Compressed { compression: Compression },
}

/// Why a record is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordFault {
    /// The record ends before it is complete.
    Truncated,
    /// A number is too large for its field.
    Varint,
    /// The offset delta is not increasing, or exceeds the batch's last offset delta.
    OffsetDelta,
    /// The timestamp overflows.
    Timestamp,
    /// A header's name is not UTF-8.
    HeaderName,
    /// The number of headers is negative, or the record is too short for them.
    HeaderCount,
    /// A length is negative, or the parts of the record do not add up to its length.
    Length,
}

impl BatchError {
    /// Error code for the response to the producer.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Crc { .. } => ErrorCode::CorruptBatch,
            Self::Attributes { .. } | Self::Compressed { .. } => ErrorCode::Unsupported,
            _ => ErrorCode::InvalidBatch,
        }
    }
}

impl fmt::Display for RecordFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Truncated => "ends before it is complete",
            Self::Varint => "a number is too large",
            Self::OffsetDelta => "offset delta out of order or out of bounds",
            Self::Timestamp => "timestamp out of bounds",
            Self::HeaderName => "a header name is not UTF-8",
            Self::HeaderCount => "impossible number of headers",
            Self::Length => "its parts do not fill its length",
        })
    }
}
