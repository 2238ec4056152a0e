//! Encodes and decodes the parts of a segment file, except for the entries (`corelog_protocol::entry`). Any bytes may
//! be decoded: garbage gives `None` or an error, never a panic. `FORMAT.md` describes the layout.
//!
//! ```text
//! a segment   │ segment header, twice │ commit │ commit │ … │ unused │ footer │
//! a commit    │ commit header │ entry │ entry │ … │ zeros up to the end of the block │
//! ```
//! | word | meaning |
//! | --- | --- |
//! | block | 4 KiB, the unit of every read and write. |
//! | sequence | The number of a segment. In `producers` it is Kafka's sequence number instead. |
//! | nonce | A secret random number for each use of a file. It tells the structure that the broker wrote from old bytes, and from record contents. |
//! | local entry | An entry about one replica's own files, such as padding. It takes no LSN. |
//! | gap | An entry that stands for entries which the cleaner has removed. |
//! | void | Truncated, but still in its file. |
//! | checkpoint | An entry with the whole state of the lane. A *lane checkpoint* is one that the leader replicates. |
//! | image | A part of that state, or of an index, as plain data for encoding. |
//! | point | An item of a segment's index: some neighboring batches of one partition. |
//! | possible | Within the ranges that a broker writes. A checksum does not stop forged bytes, so decoders check this too. |
//!
//! Some images are encoded by the crate `rkyv`, whose *bytecheck* validates them. The others list
//! their fields in `fields!` or `variants!` of `corelog_base::codec`. There `field(read, write)`
//! names special functions for a field, and `if` adds a check for the decoder.

pub mod checkpoint;
pub mod commit_header;
pub mod epoch_start;
pub mod footer;
pub mod header_repair;
pub mod log_start;
pub mod manifest;
pub mod name;
pub mod owners;
pub mod pages;
pub mod producers;
pub mod segment_header;
pub mod tier;
pub mod transactions;
pub mod upkeep;

use corelog_protocol::entry::EntryHeader;

/// File position of a segment's first commit, behind the two copies of the segment header.
pub const COMMITS_START: u64 = 2 * corelog_base::limits::BLOCK_BYTES as u64;

/// Upper limit of every LSN, offset and sequence in a segment. Larger values are forged, and calculations with
/// them could overflow.
pub const POSITION_MAX: u64 = 1 << 62;

/// Every epoch in a segment is below this one. The limit is higher than [`POSITION_MAX`] because release 0.5.0 could
/// take an epoch just below that from a record's value, and went on counting from there.
pub const EPOCH_END: u64 = POSITION_MAX + POSITION_MAX / 2;

/// False if an entry header has an intact checksum, but impossible values.
pub const fn is_possible(header: &EntryHeader) -> bool {
    header.lsn.0 < POSITION_MAX
        && header.epoch.0 < EPOCH_END
        && header.next_offset().0 <= POSITION_MAX
}

/// Rounds up to whole blocks.
pub const fn blocks(bytes: u64) -> u64 {
    bytes.next_multiple_of(corelog_base::limits::BLOCK_BYTES as u64)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut field = [0; 4];
    field.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(field)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut field = [0; 8];
    field.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(field)
}

fn put(bytes: &mut [u8], at: usize, field: &[u8]) {
    bytes[at..at + field.len()].copy_from_slice(field);
}
