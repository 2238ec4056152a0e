//! The *shelf* keeps the batches that gathers have read for fetches, for a moment. So a fetch need not wait for its cold
//! partitions: the next one finds their batches here. The shelf has only committed entries with verified checksums.

use std::collections::BTreeSet;

use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Offset, PartitionId};

use super::hand_out;
use super::sieve::{Batches, Output};

/// Time after which a load is dropped, whether it was fetched or not.
const LIFETIME: Nanos = Nanos::from_secs(1);
/// Loads at which the shelf is full, however small they are. Each lookup goes through all of them.
const LOADS_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct Shelf {
    /// Oldest first.
    loads: Vec<Load>,
    /// Partitions for which a fetch has asked in vain. The next fetch waits for them. Otherwise a slow consumer with one
    /// busy partition would never get its cold ones.
    overdue: BTreeSet<PartitionId>,
}

/// The result of one gather.
#[derive(Debug)]
struct Load {
    sequence: u64,
    /// Sorted by partition.
    items: Vec<Item>,
    /// The partition of each item. A fetch searches the loads for each of its partitions, and the items are too large
    /// to stay in the processor's cache.
    partitions: Vec<PartitionId>,
    output: Output,
    /// Number of items with batches that no fetch has taken.
    unserved_count: usize,
    /// A fetch has asked for these batches. False for read-ahead.
    is_asked_for: bool,
    expires: Monotonic,
}

#[derive(Debug)]
struct Item {
    batches: Batches,
    /// Bytes up to the end of the last batch that a fetch has taken.
    served_bytes: u32,
}

/// The batches that the shelf has of a partition, from some offset on and without a hole.
pub struct Stock {
    pub end: Offset,
    pub unserved_bytes: u32,
    /// The index has not led to the batch at `end`.
    pub needs_cursor: bool,
}

impl Load {
    fn index_of(&self, partition: PartitionId) -> Option<usize> {
        self.partitions.binary_search(&partition).ok()
    }

    /// Index of the item that has the batch with this offset, or says that the gather has not found it.
    fn find(&self, partition: PartitionId, offset: Offset) -> Option<usize> {
        let at = self.index_of(partition)?;
        let batches = &self.items[at].batches;
        (batches.want.asked == offset || (batches.want.asked..batches.end()).contains(&offset))
            .then_some(at)
    }
}

impl Shelf {
    pub fn memory_bytes(&self) -> usize {
        self.loads.iter().map(|load| load.output.slot_bytes()).sum()
    }

    pub fn put(
        &mut self,
        now: Monotonic,
        sequence: u64,
        found: Vec<Batches>,
        output: Output,
        is_asked_for: bool,
    ) {
        let unserved_count = found.iter().filter(|batches| batches.bytes > 0).count();
        let partitions = found.iter().map(|batches| batches.want.partition).collect();
        let items = found.into_iter().map(|batches| Item { batches, served_bytes: 0 }).collect();
        self.loads.push(Load {
            sequence,
            items,
            partitions,
            output,
            unserved_count,
            is_asked_for,
            expires: now + LIFETIME,
        });
    }

    pub fn stock(&self, partition: PartitionId, offset: Offset) -> Stock {
        let mut stock = Stock { end: offset, unserved_bytes: 0, needs_cursor: false };
        while let Some(item) =
            self.loads.iter().find_map(|load| load.items.get(load.find(partition, stock.end)?))
        {
            if item.batches.bytes == 0 {
                stock.needs_cursor = true;
                break;
            }
            stock.end = item.batches.end();
            stock.unserved_bytes += item.batches.bytes - item.served_bytes;
        }
        stock
    }

    /// True if a fetch at this offset continues a recent one.
    pub fn is_continued_at(&self, partition: PartitionId, offset: Offset) -> bool {
        let mut items =
            self.loads.iter().filter_map(|load| load.items.get(load.index_of(partition)?));
        items.any(|item| {
            item.served_bytes > 0
                && item.batches.want.asked < offset
                && offset <= item.batches.end()
        })
    }

    /// Hands out the entries from the one with offset `next` on: up to `bytes_max`, or one entry. Returns their bytes.
    /// They stay on the shelf, since the fetch may drop them and ask again.
    pub fn serve(
        &mut self,
        memory: &mut dyn Memory,
        partition: PartitionId,
        mut next: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> u32 {
        let mut bytes = 0;
        while let Some((at, load)) =
            self.loads.iter_mut().find_map(|load| Some((load.find(partition, next)?, load)))
        {
            self.overdue.remove(&partition);
            let Item { batches, served_bytes } = &mut load.items[at];

            // Mostly a fetch takes all batches. Then their headers, which have left the processor's cache, are not read.
            if next == batches.want.asked && batches.bytes > 0 && bytes + batches.bytes <= bytes_max
            {
                batches.pieces.iter().for_each(|piece| hand_out(memory, *piece, pieces));
                load.unserved_count -= usize::from(*served_bytes < batches.bytes);
                *served_bytes = batches.bytes;
                bytes += batches.bytes;
                next = batches.end();
                continue;
            }

            let mut passed_bytes = 0;
            for piece in &batches.pieces {
                // `run` moves past the earlier entries, and then grows over the wanted ones.
                let mut run = Piece { len: 0, ..*piece };
                let mut rest = memory.piece(*piece);
                while let Ok(header) = EntryHeader::decode(rest) {
                    let len = header.entry_bytes() as u32;
                    if header.next_offset() <= next {
                        run.start += len;
                    } else if bytes > 0 && bytes + len > bytes_max {
                        break;
                    } else {
                        run.len += len;
                        bytes += len;
                        next = header.next_offset();
                    }
                    passed_bytes += len;
                    rest = rest.get(len as usize..).unwrap_or_default();
                }

                let is_full = !rest.is_empty();
                if run.len > 0 {
                    hand_out(memory, run, pieces);
                }
                if is_full {
                    break;
                }
            }

            load.unserved_count -=
                usize::from(*served_bytes < passed_bytes && passed_bytes == batches.bytes);
            *served_bytes = passed_bytes.max(*served_bytes);
            if batches.bytes == 0 || passed_bytes < batches.bytes {
                break;
            }
        }
        bytes
    }

    pub fn is_overdue(&self, partition: PartitionId) -> bool {
        self.overdue.contains(&partition)
    }

    pub fn set_overdue(&mut self, partition: PartitionId) {
        self.overdue.insert(partition);
    }

    /// Drops loads until at most `bytes_max` are left: first those that were served, then for a fetch that `is_asking`
    /// those that were only read ahead. False if the shelf still has too many loads.
    pub fn make_room(
        &mut self,
        memory: &mut dyn Memory,
        bytes_max: usize,
        is_asking: bool,
    ) -> bool {
        while self.loads.len() >= LOADS_MAX || self.memory_bytes() > bytes_max {
            let served = self.loads.iter().position(|load| load.unserved_count == 0);
            let ahead = || self.loads.iter().position(|load| is_asking && !load.is_asked_for);
            let Some(at) = served.or_else(ahead) else { break };
            self.drop_load(memory, at);
        }
        self.loads.len() < LOADS_MAX
    }

    #[inline]
    pub fn expire(&mut self, memory: &mut dyn Memory, now: Monotonic) {
        while self.loads.first().is_some_and(|oldest| oldest.expires <= now) {
            self.drop_load(memory, 0);
        }
    }

    /// Drops the batches of a segment. They must not bring back a record that the cleaner has removed.
    pub fn forget_segment(&mut self, memory: &mut dyn Memory, sequence: u64) {
        while let Some(at) = self.loads.iter().position(|load| load.sequence == sequence) {
            self.drop_load(memory, at);
        }
    }

    fn drop_load(&mut self, memory: &mut dyn Memory, at: usize) {
        let load = self.loads.remove(at);
        let missed = load.items.iter().filter(|item| load.is_asked_for && item.served_bytes == 0);
        self.overdue.extend(missed.map(|item| item.batches.want.partition));
        load.output.release(memory);
    }
}
