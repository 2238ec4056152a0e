//! Recognizes the write groups and entries of a segment for the cursor.

use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{LaneId, Lsn};

use crate::format::header_repair;
use crate::format::write_group_header::WriteGroupHeader;

/// The kind of content found at the beginning of a block.
pub enum BlockStart {
    Commit(WriteGroupHeader),
    /// A write group whose header is damaged.
    DamagedWriteGroup,
    Nothing,
}

/// Examines the block at `position` in the segment with this nonce.
pub fn block_start(bytes: &[u8], nonce: u64, position: u64) -> BlockStart {
    let header = WriteGroupHeader::decode(bytes)
        .or_else(|| header_repair::write_group_header(bytes, nonce, position));
    match header {
        Some(header) if header.nonce == nonce && header.position == position => {
            BlockStart::Commit(header)
        }
        None if header_repair::begins_damaged_write_group(bytes, nonce, position) => {
            BlockStart::DamagedWriteGroup
        }
        _ => BlockStart::Nothing,
    }
}

/// Reads the header of the entry with this LSN. The flag is true if a single flipped bit was corrected, in which case
/// the reader must serve the corrected header.
pub fn entry_header(bytes: &[u8], lane: LaneId, lsn: Lsn) -> Option<(EntryHeader, bool)> {
    let (header, is_corrected) = match EntryHeader::decode(bytes) {
        Ok(header) => (header, false),
        Err(_) => (header_repair::entry_header(bytes, lane, lsn)?, true),
    };
    (header.lane == lane && header.lsn == lsn).then_some((header, is_corrected))
}
