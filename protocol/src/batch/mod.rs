//! Batches: the unit in which records are sent and stored. A batch is built once, by the producer.
//!
//! A batch is a Kafka v2 record batch from the checksum onward. The broker writes the 17 bytes before the checksum, as
//! the end of the [entry header](crate::entry).
//!
//! ```text
//! ┌──────────────┬────────┬────────┬───
//! │ header, 44 B │ record │ record │ …       the same bytes on the wire, on disk and in a fetch
//! └──────────────┴────────┴────────┴───
//! ```
//! - [`BatchBuilder`] writes a batch into a buffer that it reuses.
//! - [`BatchView`] reads a batch without copying. Its checks are separate calls, so that the broker runs each exactly
//!   once. The broker calls [`BatchView::check_header`] when the header has arrived, and then [`BatchView::check_crc`]
//!   and [`BatchView::check_produced`] when the whole batch has arrived.
//!
//! The offset of a record is the entry's base offset plus the record's offset delta. A producer's batch has a record
//! for every offset. Compaction leaves holes in the offsets, so readers of a log use [`BatchView::parse_stored`].

mod builder;
mod check;
mod effort;
mod error;
mod header;
mod marker;
mod record;
#[cfg(test)]
mod tests;
mod varint;
mod view;

pub use builder::{BatchBuilder, PushError};
pub use check::{Delays, RecordCheck, RecordSummary};
pub use effort::Effort;
pub use error::{BatchError, RecordFault};
pub use header::{
    BATCH_FORMAT, BATCH_HEADER_BYTES, BatchFlags, BatchHeader, Compression,
    EMPTY_BATCH_OFFSETS_MAX, PRODUCER_EPOCH_MAX, RECORD_BYTES_MIN, RECORDS_PER_BATCH_MAX,
    SEQUENCE_MAX, UnknownCompression, advance_sequence, clear_producer, empty_batch,
    highest_timestamp, set_append_time, set_max_timestamp, set_producer,
};
pub use marker::{MARKER_BYTES, TransactionOutcome};
pub use record::{Header, Headers, NewRecord, Record, record_bytes_max};
pub use varint::{put_varint, take_varint, unzigzag, zigzag};
pub use view::{BatchView, RecordCursor, Records};
