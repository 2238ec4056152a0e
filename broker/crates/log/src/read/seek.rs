//! Finds the next readable commit or entry of a segment behind a damaged part.

use corelog_protocol::entry::{ENTRY_ALIGNMENT, EntryHeader};
use corelog_protocol::ids::{LaneId, Lsn};

use crate::format::commit_header::{COMMIT_HEADER_BYTES, CommitHeader};
use crate::format::header_repair;

/// Content at the beginning of a block.
pub enum BlockStart {
    Commit(CommitHeader),
    /// A commit whose header is damaged, but which begins with the expected entry.
    Entries,
    Nothing,
}

/// A block of a segment, and the entry that is expected there.
#[derive(Clone, Copy, Debug)]
pub struct Expected {
    pub lane: LaneId,
    /// Nonce of the segment.
    pub nonce: u64,
    /// Position of the block in the file.
    pub position: u64,
    pub next_lsn: Lsn,
}

/// Examines the beginning of a block.
pub fn block_start(bytes: &[u8], expected: Expected) -> BlockStart {
    let Expected { lane, nonce, position, next_lsn } = expected;
    let header = CommitHeader::decode(bytes)
        .or_else(|| header_repair::commit_header(bytes, nonce, position));
    match header {
        Some(header) if header.nonce == nonce && header.position == position => {
            BlockStart::Commit(header)
        }
        // The commit belongs to an earlier use of the file, or was written to the wrong position. So do its entries.
        Some(_) => BlockStart::Nothing,
        None => {
            let entries = bytes.get(COMMIT_HEADER_BYTES..).unwrap_or_default();
            match entry_header(entries, lane, next_lsn) {
                Some(_) => BlockStart::Entries,
                None => BlockStart::Nothing,
            }
        }
    }
}

/// Reads the header of the entry with this LSN. True: a single wrong bit was corrected, and the reader must serve the
/// corrected header.
pub fn entry_header(bytes: &[u8], lane: LaneId, lsn: Lsn) -> Option<(EntryHeader, bool)> {
    let (header, is_corrected) = match EntryHeader::decode(bytes) {
        Ok(header) => (header, false),
        Err(_) => (header_repair::entry_header(bytes, lane, lsn)?, true),
    };
    (header.lane == lane && header.lsn == lsn).then_some((header, is_corrected))
}

/// Searches a block for the entry with this LSN, when the entries in front of it are unreadable. `bytes` extend beyond
/// the block, since a header may cross its end.
pub fn find_entry(bytes: &[u8], block_bytes: usize, lane: LaneId, lsn: Lsn) -> Option<usize> {
    let mut places = (0..block_bytes.min(bytes.len())).step_by(ENTRY_ALIGNMENT);
    places.find(|at| {
        let header = EntryHeader::decode(&bytes[*at..]);
        header.is_ok_and(|header| header.lane == lane && header.lsn == lsn && !header.is_local())
    })
}
