//! The entry format, as far as checks believe it: batches at their places, and the entries in bytes.

use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};
use corelog_protocol::ids::{Offset, PartitionId};

/// A batch at its place.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Placed {
    pub partition: PartitionId,
    pub base_offset: Offset,
    pub record_count: u32,
    pub body_crc: u32,
}

/// The whole entries at the start of `bytes`, header and body.
pub fn entries(mut bytes: &[u8]) -> impl Iterator<Item = (EntryHeader, &[u8])> {
    std::iter::from_fn(move || {
        let header = EntryHeader::decode(bytes).ok()?;
        let body = bytes.get(ENTRY_HEADER_BYTES..ENTRY_HEADER_BYTES + header.body_len as usize)?;
        bytes = bytes.get(header.entry_bytes()..).unwrap_or_default();
        Some((header, body))
    })
}
