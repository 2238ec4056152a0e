//! The read-ahead cache holds the batches that loads have read from disk until their consumers fetch them. It contains
//! only committed entries with verified checksums.
//!
//! The batches from one batched read share their buffers, so they are cached and evicted together as a `Lot`. A lot has
//! one `Item` per partition, and counts as unread until all its items have been fetched. The shard decides when to drop
//! an unread lot.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Offset, PartitionId};

use super::filter::{Batches, Output};
use super::{ColdPartition, hand_out};

/// A `Lot` is kept for this long after it has been fetched, since other consumers may soon need the same batches.
const FETCHED_LIFETIME: Nanos = Nanos::from_secs(1);
/// Heap bytes of an item, including its keys and a few pieces.
const ITEM_BYTES: usize = 256;
/// After this many consecutive fetches of the same offset, the consumer is considered stuck in that partition.
const STUCK_AFTER_FETCHES: u32 = 16;
/// Maximum size of `ReadAheadCache::misses`. Dropping an element is harmless: the fetch just starts another load for
/// that offset.
const MISSES_MAX: usize = 4_096;
/// Maximum size of `ReadAheadCache::fetched_ends`. Dropping an element is harmless: read-ahead for that consumer just
/// starts one fetch later.
const FETCHED_ENDS_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub struct ReadAheadCache {
    /// The cached items, sorted by end offset within each partition. No item's range contains another's, so the items
    /// are also sorted by start offset.
    items: BTreeMap<Key, Item>,
    lots: Lots,
    /// Offsets that a fetch must read directly instead of starting a load. An offset is added if an earlier load did
    /// not find its batch, or if the batch was evicted unread.
    misses: BTreeSet<(PartitionId, Offset)>,
    /// One end offset from each `Lot` that was evicted after being fetched. If a slow consumer later fetches from such
    /// an offset, it is still recognized as reading sequentially.
    fetched_ends: BTreeSet<Key>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Key {
    partition: PartitionId,
    /// The offset after the item's last batch.
    end: Offset,
}

/// All batches of a partition from `start` up to the end offset in the item's key.
#[derive(Debug)]
struct Item {
    lot: LotNumber,
    start: Offset,
    pieces: Vec<Piece>,
    bytes: u32,
    is_fetched: bool,
    /// Where the latest partial read of the item ended, so that the next read can skip decoding the earlier headers.
    bookmark: Bookmark,
    /// The latest read that started in this item.
    served: Option<Served>,
}

#[derive(Clone, Copy, Debug)]
struct Bookmark {
    offset: Offset,
    /// Number of bytes in the item before the batch at `offset`.
    position: u32,
}

#[derive(Clone, Copy, Debug)]
struct Served {
    from: Offset,
    end: Offset,
    /// Number of consecutive reads that started at `from`.
    count: u32,
}

/// Identifies a `Lot`. The number increases with each batched read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct LotNumber(u64);

#[derive(Debug, Default)]
struct Lots {
    unread: BTreeMap<LotNumber, Lot>,
    fetched: BTreeMap<LotNumber, Lot>,
    unread_bytes: usize,
    fetched_bytes: usize,
    latest: LotNumber,
}

#[derive(Debug)]
struct Lot {
    sequence: u64,
    /// Keys of the items that this lot added. A later lot may have replaced some of those items.
    keys: Vec<Key>,
    output: Output,
    unread_count: usize,
    /// When the lot was created, or when it last switched between the unread and the fetched state.
    since: Monotonic,
}

/// A partition's contiguous cached batches, starting at some offset.
#[derive(Clone, Copy, Debug)]
pub struct Stock {
    pub end: Offset,
    /// Total size of the batches. It is only an estimate if the start offset is in the middle of an item.
    pub bytes: usize,
}

/// The keys of a partition's items that end at this offset or later.
fn ending_from(partition: PartitionId, end: Offset) -> RangeInclusive<Key> {
    Key { partition, end }..=Key { partition, end: Offset(u64::MAX) }
}

fn ending_after(partition: PartitionId, offset: Offset) -> RangeInclusive<Key> {
    ending_from(partition, Offset(offset.0.saturating_add(1)))
}

impl ReadAheadCache {
    pub fn unread_bytes(&self) -> usize {
        self.lots.unread_bytes
    }

    /// When the oldest unread `Lot` became unread.
    pub fn unread_since(&self) -> Option<Monotonic> {
        self.lots.unread.first_key_value().map(|(_, lot)| lot.since)
    }

    pub fn has_unread_of(&self, sequence: u64) -> bool {
        self.lots.unread.values().any(|lot| lot.sequence == sequence)
    }

    /// Stores the result of a batched read.
    pub fn put(&mut self, now: Monotonic, sequence: u64, found: Vec<Batches>, output: Output) {
        self.lots.latest.0 += 1;
        let lot = self.lots.latest;

        let mut keys = Vec::with_capacity(found.len());
        for batches in found {
            let key = Key { partition: batches.want.partition, end: batches.end() };
            let start = batches.want.asked;
            if batches.bytes == 0 {
                self.add_miss(key.partition, start);
            } else if self.make_room(now, key, start) {
                let Batches { pieces, bytes, .. } = batches;
                let bookmark = Bookmark { offset: start, position: 0 };
                let item =
                    Item { lot, start, pieces, bytes, is_fetched: false, bookmark, served: None };
                self.items.insert(key, item);
                keys.push(key);
            }
        }
        self.lots.insert(lot, Lot { sequence, unread_count: keys.len(), keys, output, since: now });
    }

    /// Removes the items whose offsets a new item covers. Returns false if an existing item already covers the new
    /// item.
    fn make_room(&mut self, now: Monotonic, key: Key, start: Offset) -> bool {
        let later = self.items.range(ending_from(key.partition, key.end)).next();
        if later.is_some_and(|(_, later)| later.start <= start) {
            return false;
        }

        let within = Key { end: start, ..key }..=key;
        for (_, mut covered) in self.items.extract_if(within, |_, item| item.start >= start) {
            self.lots.set_fetched(now, &mut covered, true);
        }
        true
    }

    /// Outputs entries starting with the one that contains this offset: up to `bytes_max`, but at least one entry.
    /// Returns their total size.
    ///
    /// The entries count as fetched only after [`Self::on_fetched`], because the reply may not have space for them.
    pub fn serve(
        &mut self,
        memory: &mut dyn Memory,
        partition: PartitionId,
        from: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> u32 {
        let mut serving = Serving { next: from, bytes: 0, bytes_max, pieces };
        let mut first = None;
        for (key, item) in self.items.range_mut(ending_after(partition, from)) {
            if item.start > serving.next {
                break;
            }
            serving.take(memory, item, key.end);
            first.get_or_insert(item);
            if serving.next < key.end {
                break;
            }
        }

        if let Some(first) = first {
            let repeated = first.served.filter(|served| served.from == from);
            let count = repeated.map_or(1, |served| served.count.saturating_add(1));
            first.served = Some(Served { from, end: serving.next, count });
        }
        serving.bytes
    }

    /// Records how far a fetch got in a partition. Returns the batches cached for its consumer's next fetch.
    ///
    /// Returns `None` if the partition needs no load, because the fetch read it directly or keeps asking for the same
    /// batches.
    pub fn on_fetched(&mut self, now: Monotonic, cold: &ColdPartition) -> Option<Stock> {
        // Find the offset of the consumer's next fetch. If this fetch got its batches from this cache, `serve` has
        // recorded their end in the first item. If no end was recorded, the fetch read the batches directly.
        let mut next = cold.offset;
        if cold.found_bytes > 0 {
            let (_, first) = self.items.range(ending_after(cold.partition, next)).next()?;
            let served = first.served.filter(|served| served.from == cold.offset)?;
            if served.count > STUCK_AFTER_FETCHES {
                return None;
            }
            next = served.end;
        }

        // Mark the items up to `next` as fetched. Mark the later items as unread, even if they were fetched before,
        // because this consumer still needs them.
        let mut end = cold.offset;
        for (key, item) in self.items.range_mut(ending_from(cold.partition, cold.offset)) {
            if item.start > end {
                break;
            }
            self.lots.set_fetched(now, item, key.end <= next);
            end = key.end;
        }
        Some(self.stock(cold.partition, next))
    }

    pub fn stock(&self, partition: PartitionId, offset: Offset) -> Stock {
        let mut stock = Stock { end: offset, bytes: 0 };
        for (key, item) in self.items.range(ending_after(partition, offset)) {
            if item.start > stock.end {
                break;
            }
            // Count only the fraction of the item's bytes that corresponds to its offsets from `stock.end` on.
            let weighted_bytes = u64::from(item.bytes).saturating_mul(key.end.0 - stock.end.0);
            stock.bytes += weighted_bytes.div_ceil(key.end.0 - item.start.0) as usize;
            stock.end = key.end;
        }
        stock
    }

    /// Whether the batch just before this offset is, or was, in the cache. If so, a fetch at this offset continues an
    /// earlier one.
    pub fn leads_to(&self, partition: PartitionId, offset: Offset) -> bool {
        let first = self.items.range(ending_from(partition, offset)).next();
        first.is_some_and(|(_, item)| item.start < offset)
            || self.fetched_ends.contains(&Key { partition, end: offset })
    }

    pub fn add_miss(&mut self, partition: PartitionId, offset: Offset) {
        if self.misses.len() >= MISSES_MAX {
            self.misses.pop_first();
        }
        self.misses.insert((partition, offset));
    }

    pub fn has_miss(&self, partition: PartitionId, offset: Offset) -> bool {
        self.misses.contains(&(partition, offset))
    }

    pub fn take_miss(&mut self, partition: PartitionId, offset: Offset) -> bool {
        self.misses.remove(&(partition, offset))
    }

    #[inline]
    pub fn expire(&mut self, memory: &mut dyn Memory, now: Monotonic) {
        while let Some((&number, oldest)) = self.lots.fetched.first_key_value()
            && oldest.since + FETCHED_LIFETIME <= now
        {
            self.drop_lot(memory, number);
        }
    }

    /// Drops the oldest fetched lots until the remaining ones total at most `kept_bytes`.
    pub fn drop_fetched(&mut self, memory: &mut dyn Memory, kept_bytes: usize) {
        while self.lots.fetched_bytes > kept_bytes
            && let Some((&number, _)) = self.lots.fetched.first_key_value()
        {
            self.drop_lot(memory, number);
        }
    }

    /// Drops the oldest unread lot. Returns its memory in bytes.
    pub fn drop_unread(&mut self, memory: &mut dyn Memory) -> usize {
        let Some((&number, lot)) = self.lots.unread.first_key_value() else { return 0 };
        let bytes = lot.memory_bytes();

        // A fetch that has found recent records in another partition does not wait for loads. If the loaded batches
        // were always evicted before the next fetch, a slow consumer would never receive those batches. So record a
        // miss, which makes the next fetch read one of the partitions directly.
        let mut items = lot.keys.iter().filter_map(|key| self.items.get_key_value(key));
        if let Some((key, unread)) = items.find(|(_, item)| !item.is_fetched) {
            self.add_miss(key.partition, unread.bookmark.offset);
        }
        self.drop_lot(memory, number);
        bytes
    }

    /// Drops the batches from these segments, so that they cannot bring back a record that the cleaner has removed.
    pub fn forget_segments(&mut self, memory: &mut dyn Memory, sequences: RangeInclusive<u64>) {
        let lots = self.lots.unread.iter().chain(&self.lots.fetched);
        let affected = lots.filter(|(_, lot)| sequences.contains(&lot.sequence));
        for number in affected.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.drop_lot(memory, number);
        }
    }

    fn drop_lot(&mut self, memory: &mut dyn Memory, number: LotNumber) {
        let lot = self.lots.remove(number);
        for key in &lot.keys {
            if self.items.get(key).is_some_and(|item| item.lot == number) {
                self.items.remove(key);
            }
        }
        lot.output.release(memory);

        if self.fetched_ends.len() >= FETCHED_ENDS_MAX {
            self.fetched_ends.clear();
        }
        // If all of the lot's items were fetched, remember one end offset, so that `leads_to` still recognizes the
        // consumer as sequential.
        self.fetched_ends.extend(lot.keys.first().filter(|_| lot.unread_count == 0));
    }
}

impl Lots {
    fn insert(&mut self, number: LotNumber, lot: Lot) {
        if lot.unread_count > 0 {
            self.unread_bytes += lot.memory_bytes();
            self.unread.insert(number, lot);
        } else {
            self.fetched_bytes += lot.memory_bytes();
            self.fetched.insert(number, lot);
        }
    }

    fn remove(&mut self, number: LotNumber) -> Lot {
        if let Some(lot) = self.unread.remove(&number) {
            self.unread_bytes -= lot.memory_bytes();
            return lot;
        }
        let lot = self.fetched.remove(&number).expect("items leave with their lot");
        self.fetched_bytes -= lot.memory_bytes();
        lot
    }

    fn set_fetched(&mut self, now: Monotonic, item: &mut Item, is_fetched: bool) {
        if std::mem::replace(&mut item.is_fetched, is_fetched) == is_fetched {
            return;
        }

        match self.unread.get_mut(&item.lot) {
            Some(lot) if !is_fetched => lot.unread_count += 1,
            Some(lot) if lot.unread_count > 1 => lot.unread_count -= 1,
            // Either the lot's last unread item was fetched, or an item of a fetched lot became unread. Move the lot
            // between the map of unread lots and the map of fetched lots.
            _ => {
                let lot = self.remove(item.lot);
                let unread_count = usize::from(!is_fetched);
                self.insert(item.lot, Lot { unread_count, since: now, ..lot });
            }
        }
    }
}

impl Lot {
    fn memory_bytes(&self) -> usize {
        self.output.slot_bytes() + self.keys.len() * ITEM_BYTES
    }
}

/// The state of a read from the cache as it moves through a partition's items.
struct Serving<'a> {
    next: Offset,
    bytes: u32,
    bytes_max: u32,
    pieces: &'a mut Vec<Piece>,
}

impl Serving<'_> {
    /// Takes as many of an item's batches as fit. `end` is the offset after the item.
    fn take(&mut self, memory: &mut dyn Memory, item: &mut Item, end: Offset) {
        // A fetch usually takes all batches. In that case, avoid reading their headers, which are no longer in the CPU
        // cache.
        if self.next == item.start && self.bytes + item.bytes <= self.bytes_max {
            item.pieces.iter().for_each(|piece| hand_out(memory, *piece, self.pieces));
            self.bytes += item.bytes;
            self.next = end;
            return;
        }

        let mut position =
            if item.bookmark.offset <= self.next { item.bookmark.position } else { 0 };
        let mut piece_end = 0;
        for piece in &item.pieces {
            piece_end += piece.len;
            if position < piece_end {
                let len = piece_end - position;
                let rest = Piece { start: piece.start + piece.len - len, len, ..*piece };
                position += self.take_entries(memory, rest);
            }
            if position < piece_end {
                break;
            }
        }
        item.bookmark = Bookmark { offset: self.next, position };
    }

    /// Takes the wanted entries from a piece. Returns the number of bytes before the first entry that does not fit.
    fn take_entries(&mut self, memory: &mut dyn Memory, piece: Piece) -> u32 {
        // Advance the start of `run` past the entries before the wanted offset, then extend it over the wanted entries.
        let mut run = Piece { len: 0, ..piece };
        let mut rest = memory.piece(piece);
        while let Ok(header) = EntryHeader::decode(rest) {
            let len = header.entry_bytes() as u32;
            if header.next_offset() <= self.next {
                run.start += len;
            } else if self.bytes > 0 && self.bytes + len > self.bytes_max {
                break;
            } else {
                run.len += len;
                self.bytes += len;
                self.next = header.next_offset();
            }
            rest = rest.get(len as usize..).unwrap_or_default();
        }

        if run.len > 0 {
            hand_out(memory, run, self.pieces);
        }
        run.start + run.len - piece.start
    }
}
