//! Parses the writes of a redo journal by their published layout (`log/FORMAT.md`), not with the log's own code.

use corelog_base::io::disk::DiskPath;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};

use super::entries::entries;
use super::medium::{u32_at, u64_at};
use crate::trace::Violation;

const FIXED_BYTES: usize = 48;
const ROW_BYTES: usize = 84;
/// Offset of the write group header in a row.
const ROW_HEADER: usize = 20;

/// Identifies a write group by its segment's nonce and its position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WriteGroupId(u64, u64);

impl WriteGroupId {
    pub fn of_header(header: &[u8]) -> Self {
        Self(u64_at(header, 8), u64_at(header, 24))
    }
}

/// Consecutive entries of a write group.
#[derive(Debug)]
pub struct Fragment<'a> {
    pub write_group: WriteGroupId,
    pub entries: &'a [u8],
}

pub fn is_journal(path: &DiskPath) -> bool {
    path.relative.ends_with(".redo")
}

/// Returns the fragments of a journal write.
///
/// # Errors
/// If the write contains anything but its two tables, whole entries and zeros. Process memory must never leak to disk.
pub fn fragments(write: &[u8]) -> Result<Vec<Fragment<'_>>, Violation> {
    let table_bytes = FIXED_BYTES + u32_at(write, 44) as usize * ROW_BYTES;
    let (table, mut rest) = write[..write.len() - table_bytes].split_at(table_bytes);

    let mut fragments = Vec::new();
    for row in table[FIXED_BYTES..].as_chunks::<ROW_BYTES>().0 {
        let header = &row[ROW_HEADER..];
        let (bytes, after) = rest.split_at((u32_at(header, 32) - u32_at(row, 16)) as usize);
        if entries(bytes).map(|(entry, _)| entry.entry_bytes()).sum::<usize>() != bytes.len() {
            return Err(Violation::new("format", "a fragment does not consist of whole entries"));
        }
        fragments.push(Fragment { write_group: WriteGroupId::of_header(header), entries: bytes });
        rest = after;
    }
    if rest.iter().any(|byte| *byte != 0) {
        return Err(Violation::new("format", "a journal write is padded with garbage"));
    }
    Ok(fragments)
}

/// Returns every entry header in a journal's file, including those in the remains of overwritten writes.
pub fn entry_headers(file: &[u8]) -> impl Iterator<Item = EntryHeader> {
    let candidates = file.windows(ENTRY_HEADER_BYTES).step_by(4);
    candidates
        .filter(|bytes| u64_at(bytes, 0) != 0)
        .filter_map(|bytes| EntryHeader::decode(bytes).ok())
}
