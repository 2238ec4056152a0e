//! Caches the index pages that reads have loaded from segment footers. The pages are stored in buffer pool slots, so
//! they count against the shard's memory budget.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::io::time::{Monotonic, Nanos};

use super::{ReadContext, block_start};
use crate::format::{blocks, pages};
use crate::store::segment::SealedSegment;

/// Pages that no read has used for this long are evicted.
const LIFETIME: Nanos = Nanos::from_secs(2);

#[derive(Debug, Default)]
pub struct PageCache {
    /// The cached extents. No page is in more than one extent.
    extents: BTreeMap<Key, Extent>,
    by_expiry: BTreeSet<(Monotonic, Key)>,
    slot_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Key {
    sequence: u64,
    first_page: usize,
}

/// Adjacent pages that were read and verified together.
#[derive(Debug)]
struct Extent {
    end_page: usize,
    /// Sorted numbers of the pages that failed their checksums. They count as not cached.
    damaged: Vec<usize>,
    piece: Piece,
    expires: Monotonic,
}

/// The pages returned by a read.
struct Verified {
    numbers: Range<usize>,
    damaged: Vec<usize>,
    piece: Piece,
}

impl PageCache {
    /// Returns a page if it is cached. The slot's reference count is not incremented.
    pub fn get(&mut self, now: Monotonic, sealed: &SealedSegment, number: usize) -> Option<Piece> {
        let (&key, extent) =
            self.extents.range_mut(keys_below(sealed.sequence, number + 1)).next_back()?;
        if number >= extent.end_page || extent.damaged.binary_search(&number).is_ok() {
            return None;
        }

        if extent.expires != now + LIFETIME {
            self.by_expiry.remove(&(extent.expires, key));
            extent.expires = now + LIFETIME;
            self.by_expiry.insert((extent.expires, key));
        }
        Some(page_in(extent.piece, sealed, key.first_page, number))
    }

    /// Caches the pages in `slot`, which holds the blocks that [`blocks_of`] returned for them. Returns false if all of
    /// the pages are damaged. The intact pages stay cached at least until the next call, regardless of their size.
    pub fn insert(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        sequence: u64,
        numbers: Range<usize>,
        slot: Slot,
    ) -> bool {
        let sealed = cx.segments.find_sealed(sequence);
        let verified = sealed.and_then(|sealed| verify(cx.io.memory, sealed, numbers, slot));
        let Some(Verified { numbers, damaged, piece }) = verified else {
            cx.common.counters.footers_unreadable += 1;
            return false;
        };
        cx.common.counters.index_pages_read += numbers.len() as u64;

        // Drop older copies of these pages, then evict the least recently used extents until the cache is within
        // budget. The new extent already counts toward the size, but is inserted only afterward, so it cannot be
        // evicted here.
        self.remove_pages(cx.io.memory, sequence, numbers.clone());
        self.slot_bytes += cx.io.memory.capacity(piece.slot);
        while self.slot_bytes > cx.common.config.read_bytes_max
            && let Some(&(_, oldest)) = self.by_expiry.first()
        {
            self.remove(cx.io.memory, oldest);
        }

        let key = Key { sequence, first_page: numbers.start };
        let expires = cx.io.now.monotonic + LIFETIME;
        self.extents.insert(key, Extent { end_page: numbers.end, damaged, piece, expires });
        self.by_expiry.insert((expires, key));
        true
    }

    /// Evicts the expired pages. If `is_needed` returns true for a segment's sequence number, that segment's pages are
    /// kept for another `LIFETIME` instead.
    #[inline]
    pub fn expire(
        &mut self,
        memory: &mut dyn Memory,
        now: Monotonic,
        is_needed: impl Fn(u64) -> bool,
    ) {
        while self.slot_bytes > 0
            && let Some(&(expires, key)) = self.by_expiry.first()
            && expires <= now
        {
            if let Some(extent) = self.extents.get_mut(&key).filter(|_| is_needed(key.sequence)) {
                extent.expires = now + LIFETIME;
                self.by_expiry.pop_first();
                self.by_expiry.insert((extent.expires, key));
            } else {
                self.remove(memory, key);
            }
        }
    }

    /// Removes the extents that contain any of these pages.
    pub fn remove_pages(&mut self, memory: &mut dyn Memory, sequence: u64, numbers: Range<usize>) {
        while let Some((&key, extent)) =
            self.extents.range(keys_below(sequence, numbers.end)).next_back()
            && extent.end_page > numbers.start
        {
            self.remove(memory, key);
        }
    }

    fn remove(&mut self, memory: &mut dyn Memory, key: Key) {
        let Some(extent) = self.extents.remove(&key) else { return };
        self.by_expiry.remove(&(extent.expires, key));
        self.slot_bytes -= memory.capacity(extent.piece.slot);
        memory.release(extent.piece.slot);
    }
}

fn keys_below(sequence: u64, end_page: usize) -> Range<Key> {
    Key { sequence, first_page: 0 }..Key { sequence, first_page: end_page }
}

/// The file blocks that must be read for these pages, or `None` if the segment has no footer.
pub fn blocks_of(sealed: &SealedSegment, numbers: Range<usize>) -> Option<Range<u64>> {
    let bytes = bytes_of(sealed, numbers)?;
    Some(block_start(bytes.start)..blocks(bytes.end))
}

fn bytes_of(sealed: &SealedSegment, numbers: Range<usize>) -> Option<Range<u64>> {
    let trailer = sealed.trailer()?;
    let image_end = trailer.image_position + trailer.image_bytes;

    let start = sealed.page_start(numbers.start)?;
    let end = sealed.page_start(numbers.end).unwrap_or(trailer.pages_bytes as usize);
    Some(image_end + start as u64..image_end + end as u64)
}

/// Verifies and returns the pages from a read, with a new reference to their slot.
fn verify(
    memory: &mut dyn Memory,
    sealed: &SealedSegment,
    numbers: Range<usize>,
    slot: Slot,
) -> Option<Verified> {
    let bytes = bytes_of(sealed, numbers.clone())?;
    let start = bytes.start - block_start(bytes.start);
    let piece = Piece::new(slot, start as usize, (bytes.end - bytes.start) as usize);

    let is_damaged = |&number: &usize| {
        let page = memory.piece(page_in(piece, sealed, numbers.start, number));
        !pages::is_intact(page, sealed.nonce, number, sealed.write_groups_end)
    };
    let damaged: Vec<_> = numbers.clone().filter(is_damaged).collect();
    if damaged.len() == numbers.len() {
        return None;
    }

    memory.retain(slot);
    Some(Verified { numbers, damaged, piece })
}

/// One page of an extent that begins with `first_page`.
fn page_in(extent: Piece, sealed: &SealedSegment, first_page: usize, number: usize) -> Piece {
    let base = sealed.page_start(first_page).unwrap_or_default();
    let start_of =
        |number| sealed.page_start(number).map_or(extent.len as usize, |start| start - base);
    let start = start_of(number);
    Piece::new(extent.slot, extent.start as usize + start, start_of(number + 1) - start)
}
