//! The active segment's index entries, in file order and by partition.
//!
//! Each partition has a list of its index entry numbers, which readers search. All lists share one vector, which the
//! next segment reuses, so an append rarely allocates. A full list moves to the end of that vector, where it gets twice
//! the capacity.

use corelog_protocol::ids::Lsn;

use crate::format::footer::IndexEntry;
use crate::format::pages::IndexEntries;
use crate::state::partitions::ActivePart;

#[derive(Debug, Default)]
pub struct ActiveIndex {
    /// The index entries of all partitions, in file order.
    index_entries: Vec<IndexEntry>,
    /// For each index entry, the number of bytes that its partition has stored in this segment before the indexed
    /// batch.
    bytes_before: Vec<u32>,
    /// The lists of all partitions. A relocated list leaves unused space behind. Even so, the vector has fewer than
    /// four elements per index entry.
    lists: Vec<u32>,
}

impl ActiveIndex {
    pub fn index_entry_count(&self) -> usize {
        self.index_entries.len()
    }

    /// Adds an index entry after the part's existing batches.
    pub fn push(&mut self, part: &mut ActivePart, index_entry: IndexEntry) {
        let count = part.index_entries as usize;
        // A list's capacity is not stored. The capacity starts at 1 and doubles, so a list is full whenever its length
        // is a power of two.
        let is_list_full = count == 0 || count.is_power_of_two();
        if is_list_full {
            let former_start = part.list_start as usize;
            let start = self.lists.len();
            self.lists.extend_from_within(former_start..former_start + count);
            self.lists.resize(start + (2 * count).max(1), 0);
            part.list_start = start as u32;
        }

        self.lists[part.list_start as usize + count] = self.index_entries.len() as u32;
        part.index_entries += 1;
        self.index_entries.push(index_entry);
        self.bytes_before.push(part.bytes as u32);
    }

    fn list_of(&self, part: &ActivePart) -> &[u32] {
        &self.lists[part.list_start as usize..][..part.index_entries as usize]
    }

    /// The part's latest index entry, which further batches may extend.
    pub fn latest_mut(&mut self, part: &ActivePart) -> Option<&mut IndexEntry> {
        let number = *self.list_of(part).last()?;
        Some(&mut self.index_entries[number as usize])
    }

    /// A partition's index entries, in offset order.
    pub fn index_entries_of(&self, part: &ActivePart) -> IndexEntries<'_> {
        IndexEntries::Listed { all: &self.index_entries, numbers: self.list_of(part) }
    }

    /// Offset of the latest index entry that is followed by at least `bytes` of this partition's data.
    pub fn offset_with_bytes_behind(&self, part: &ActivePart, bytes: u64) -> Option<u64> {
        let before_max = part.bytes.checked_sub(bytes)?;
        let list = self.list_of(part);
        let after = list
            .partition_point(|number| u64::from(self.bytes_before[*number as usize]) <= before_max);
        Some(self.index_entries[*list[..after].last()? as usize].offset)
    }

    /// The latest index entry at or before this LSN. A reader starts its search for the log entry there.
    pub fn index_entry_before(&self, lsn: Lsn) -> Option<IndexEntry> {
        let after = self.index_entries.partition_point(|index_entry| index_entry.lsn <= lsn.0);
        self.index_entries[..after].last().copied()
    }

    pub fn clear(&mut self) {
        self.index_entries.clear();
        self.bytes_before.clear();
        self.lists.clear();
    }
}
