//! Encodes and decodes the parts of a segment file, except for the entries (`corelog_protocol::entry`). Decoding
//! arbitrary bytes is safe: garbage yields `None` or an error, never a panic. `FORMAT.md` describes the layout.
//!
//! ```text
//! a segment       │ segment header, twice │ write group │ write group │ … │ unused │ footer │
//! a write group   │ header │ entry │ entry │ … │ zeros up to the end of the block │
//! ```
//! All reads and writes are in 4 KiB blocks. Each use of a file gets a secret random nonce, which distinguishes the
//! structures that the broker wrote from stale bytes and from record contents. A checksum does not stop forged bytes,
//! so decoders also check that values are in the range that a broker would write.
//!
//! Some structures are serialized with the `rkyv` crate and validated by its bytecheck. The others list their fields in
//! `fields!` or `variants!` of `corelog_base::codec`. In those macros, `field(read, write)` names a field's custom read
//! and write functions, and `if` adds a check for the decoder.

pub mod checkpoint;
pub mod epoch_start;
pub mod footer;
pub mod header_repair;
pub mod housekeeping;
pub mod journal;
pub mod jumps;
pub mod log_start;
pub mod manifest;
pub mod name;
pub mod owners;
pub mod pages;
pub mod producers;
pub mod segment_header;
pub mod tier;
pub mod transactions;
pub mod write_group_header;

use corelog_protocol::entry::EntryHeader;

/// File position of a segment's first write group, after the two copies of the segment header.
pub const WRITE_GROUPS_START: u64 = 2 * corelog_base::limits::BLOCK_BYTES as u64;

/// Upper limit on every LSN, offset and sequence number in a segment. Larger values are forged, and arithmetic on them
/// could overflow.
pub const POSITION_MAX: u64 = 1 << 62;

/// Every epoch in a segment is below this one. The limit is higher than [`POSITION_MAX`] because release 0.5.0 could
/// mistake a record's contents for an epoch just below that value, and then keep counting up from there.
pub const EPOCH_END: u64 = POSITION_MAX + POSITION_MAX / 2;

/// Returns false if an entry header has an intact checksum but out-of-range values.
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
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

fn put(bytes: &mut [u8], at: usize, field: &[u8]) {
    bytes[at..at + field.len()].copy_from_slice(field);
}
