//! Pooled memory that the driver owns and the state machines borrow.
//!
//! Payloads are passed between driver and state machine as a [`Piece`]: a range of a [`Slot`]. Slots are aligned for
//! direct I/O (4 KiB) and reference counted. Each effect that names a slot owns one reference, which the driver
//! releases when the effect is complete. The pool has no limit of its own: the state machines check
//! [`Memory::used_bytes`] against their budget before they allocate.

use crate::limits::SLOT_BYTES_MIN;

/// A handle to a buffer in the pool. Using a stale generation is a bug, and panics.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Slot {
    pub index: u32,
    pub generation: u32,
}

/// A range of a slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Piece {
    pub slot: Slot,
    pub start: u32,
    pub len: u32,
}

impl Piece {
    #[inline]
    pub fn new(slot: Slot, start: usize, len: usize) -> Self {
        let narrow = |value: usize| u32::try_from(value).expect("slots are far below 4 GiB");
        Self { slot, start: narrow(start), len: narrow(len) }
    }

    #[inline]
    pub fn range(self) -> std::ops::Range<usize> {
        self.start as usize..self.start as usize + self.len as usize
    }
}

/// The part of a slot that in-flight writes and sends are reading, and that therefore must not change.
#[derive(Clone, Copy, Default, Debug)]
pub struct LentRange {
    loans: u32,
    /// The smallest range that covers all loans since the count was last zero.
    start: u32,
    end: u32,
}

impl LentRange {
    #[inline]
    pub fn lend(&mut self, piece: Piece) {
        let (start, end) = (piece.start, piece.start + piece.len);
        (self.start, self.end) = match self.loans {
            0 => (start, end),
            _ => (self.start.min(start), self.end.max(end)),
        };
        self.loans += 1;
    }

    #[inline]
    pub fn give_back(&mut self) {
        self.loans = self.loans.checked_sub(1).expect("the slot is lent");
    }

    #[inline]
    pub fn loans(self) -> u32 {
        self.loans
    }

    #[inline]
    pub fn overlaps(self, piece: Piece) -> bool {
        self.loans > 0 && piece.start < self.end && self.start < piece.start + piece.len
    }
}

/// The host's spare memory that a pool may use for cached slots, in addition to the budget.
#[derive(Clone, Copy, Default, Debug)]
pub struct Spare {
    pub used_bytes: usize,
    pub free_bytes: usize,
}

/// The pool as a state machine sees it. The driver implements it with DMA buffers, and the simulator implements it with
/// plain vectors.
pub trait Memory {
    /// Returns a slot of at least `bytes` (rounded up to [`slot_bytes`]). The slot has one reference, and its contents
    /// are unspecified. Never fails, because the caller is responsible for enforcing budgets.
    fn allocate(&mut self, bytes: usize) -> Slot;

    /// Size of the slot in bytes.
    fn capacity(&self, slot: Slot) -> usize;

    /// The contents of the slot. After a disk read into the slot, or after [`Self::move_in`], the slice may cover only
    /// the bytes that were read or moved in, rather than the whole capacity.
    fn bytes(&self, slot: Slot) -> &[u8];

    /// # Panics
    /// If a write or send of the slot is in flight.
    fn bytes_mut(&mut self, slot: Slot) -> &mut [u8];

    /// Borrows one slot for reading and another for writing, to copy between them directly. The two must differ.
    fn pair(&mut self, source: Slot, target: Slot) -> (&[u8], &mut [u8]);

    /// Borrows one range of a slot for writing. Unlike [`Self::bytes_mut`], this is allowed while other parts of the slot
    /// are being sent, so a buffer can keep growing after its beginning was handed to readers.
    ///
    /// # Panics
    /// If a write of the slot is in flight, or if the range is neither before nor after all ranges that are being sent.
    fn piece_mut(&mut self, piece: Piece) -> &mut [u8] {
        &mut self.bytes_mut(piece.slot)[piece.range()]
    }

    /// Copies `source` to position `start` in another slot, under the same conditions as [`Self::piece_mut`].
    fn copy(&mut self, source: Piece, target: Slot, start: usize) {
        let (from, to) = self.pair(source.slot, target);
        to[start..][..source.len as usize].copy_from_slice(&from[source.range()]);
    }

    /// Adds a reference.
    fn retain(&mut self, slot: Slot);

    /// Releases a reference. Releasing the last reference frees the slot.
    fn release(&mut self, slot: Slot);

    /// Total size of all slots that are still referenced, in bytes, without those that are in the host's spare memory.
    fn used_bytes(&self) -> usize;

    /// Lets the pool count this slot of a tail cache against the host's spare memory instead of the budget. The mark
    /// lasts until the slot is freed, so an evicted slot that a slow reader pins makes the cache smaller.
    fn mark_cached(&mut self, _slot: Slot) {}

    fn spare(&self) -> Spare {
        Spare::default()
    }

    /// Whether the tail caches should free their oldest slots for reuse, because the pool has no other memory ready.
    fn needs_cached_slots(&self) -> bool {
        false
    }

    /// Returns a copy of `bytes` in a new slot. The caller owns its reference.
    fn copy_in(&mut self, bytes: &[u8]) -> Piece {
        let slot = self.allocate(bytes.len().max(1));
        self.bytes_mut(slot)[..bytes.len()].copy_from_slice(bytes);
        Piece::new(slot, 0, bytes.len())
    }

    /// Like [`Self::copy_in`], for bytes that came from another shard. A pool may keep the vector instead of copying
    /// it.
    fn move_in(&mut self, bytes: Vec<u8>) -> Piece {
        self.copy_in(&bytes)
    }

    #[inline]
    fn piece(&self, piece: Piece) -> &[u8] {
        &self.bytes(piece.slot)[piece.range()]
    }
}

impl dyn Memory + '_ {
    /// Releases one reference for each piece.
    #[inline]
    pub fn release_all(&mut self, pieces: impl IntoIterator<Item = Piece>) {
        pieces.into_iter().for_each(|piece| self.release(piece.slot));
    }
}

/// Size of the slot that is allocated for a request of `bytes`: a power of two, at least 4 KiB. Rounding up wastes less
/// than half a slot and keeps the number of free lists small.
pub const fn slot_bytes(bytes: usize) -> usize {
    if bytes <= SLOT_BYTES_MIN { SLOT_BYTES_MIN } else { bytes.next_power_of_two() }
}

/// Loads scattered ranges into the CPU's cache. These loads overlap, whereas code that works on one range after the other
/// waits for the memory each time.
#[inline]
pub fn preload<'a>(ranges: impl IntoIterator<Item = &'a [u8]>) {
    const CACHE_LINE_BYTES: usize = 64;
    let mut sum = 0;
    for range in ranges {
        let mut at = 0;
        while let Some(byte) = range.get(at) {
            sum ^= byte;
            at += CACHE_LINE_BYTES;
        }
        sum ^= range.last().unwrap_or(&0);
    }
    std::hint::black_box(sum);
}
