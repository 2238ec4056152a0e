//! Read committed: a read stops at the last stable offset, and lists the aborted transactions among its batches.
//!
//! Clients drop those batches themselves, so a fetch remains zero-copy.

use corelog_base::io::memory::{Memory, Piece};
use corelog_log::{Log, PartitionBounds};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::AbortedRange;

/// Bytes of an aborted range in a native reply.
pub const RANGE_BYTES: usize = 32;
/// Maximum number of aborted ranges per read. A read stops early to stay within this limit, so that a partition's
/// ranges and batches fit into one frame.
const RANGES_MAX: usize = 1_024;

/// Trims a completed read. The read consists of `bytes` bytes, in the pieces from index `first` onward. Returns the
/// number of bytes kept, and the aborted ranges within those bytes.
pub fn select(
    memory: &mut dyn Memory,
    log: &Log,
    partition: PartitionId,
    bounds: PartitionBounds,
    pieces: &mut Vec<Piece>,
    first: usize,
    bytes: u32,
) -> (u32, Vec<AbortedRange>) {
    let stable_end = log.stable_end(partition, bounds.high_watermark);
    if stable_end == bounds.high_watermark && !log.has_aborted(partition) {
        return (bytes, Vec::new());
    }

    let mut kept_bytes = 0;
    let mut aborted = Vec::<AbortedRange>::new();
    for at in first..pieces.len() {
        let mut rest = memory.piece(pieces[at]);
        while let Ok(header) = EntryHeader::decode(rest) {
            let range =
                log.aborted_range(partition, header.base_offset, &rest[ENTRY_HEADER_BYTES..]);
            let range = range.filter(|range| !aborted.iter().rev().any(|known| known == range));
            if header.base_offset >= stable_end || range.is_some() && aborted.len() == RANGES_MAX {
                break;
            }
            aborted.extend(range);
            rest = rest.get(header.entry_bytes()..).unwrap_or_default();
        }

        // A reply cannot have holes, so also drop all pieces after the cut.
        let cut_bytes = rest.len() as u32;
        pieces[at].len -= cut_bytes;
        kept_bytes += pieces[at].len;
        if cut_bytes > 0 {
            let end = at + usize::from(pieces[at].len > 0);
            memory.release_all(pieces.drain(end..));
            break;
        }
    }

    aborted.sort_by_key(|range| range.first);
    (kept_bytes, aborted)
}
