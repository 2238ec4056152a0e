//! The parts of the entry format that the checkers rely on: batch locations, and parsing entries from bytes.

use corelog_base::limits::BLOCK_BYTES;
use corelog_log::format::write_group_header::WRITE_GROUP_HEADER_BYTES;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};
use corelog_protocol::ids::{Offset, PartitionId};

use super::forgeries::is_forged;

/// A batch, with its partition and offsets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Placed {
    pub partition: PartitionId,
    pub base_offset: Offset,
    pub record_count: u32,
    pub body_crc: u32,
}

/// The header and body of each complete entry at the start of `bytes`.
pub fn entries(mut bytes: &[u8]) -> impl Iterator<Item = (EntryHeader, &[u8])> {
    std::iter::from_fn(move || {
        let header = EntryHeader::decode(bytes).ok()?;
        let body = bytes.get(ENTRY_HEADER_BYTES..ENTRY_HEADER_BYTES + header.body_len as usize)?;
        bytes = bytes.get(header.entry_bytes()..).unwrap_or_default();
        Some((header, body))
    })
}

/// The positions in a segment file at which a broker has written a write group, in any use of the file.
///
/// The forger's records contain write groups too. Those that it made up are marked, and those that it copied from
/// another file have neither this file's nonce nor their own position. A corrupt byte can affect only one of these two
/// fields.
pub fn commit_positions(file: &[u8]) -> impl Iterator<Item = usize> {
    (0..file.len()).step_by(BLOCK_BYTES).filter(|block| {
        let field = |at: usize| file.get(block + at..block + at + 8);
        let is_in_place =
            field(8) == file.get(48..56) || field(24) == Some(&(*block as u64).to_le_bytes()[..]);
        let first = file.get(block + WRITE_GROUP_HEADER_BYTES..).map(EntryHeader::decode);
        is_in_place && !first.is_some_and(|first| first.is_ok_and(|header| is_forged(&header)))
    })
}

/// The positions of the consecutive entries starting at `first`.
pub fn entry_positions(bytes: &[u8], first: usize) -> impl Iterator<Item = usize> {
    let mut next = first;
    entries(bytes.get(first..).unwrap_or_default()).map(move |(header, _)| {
        next += header.entry_bytes();
        next - header.entry_bytes()
    })
}
