//! The pool of buffers that the state machines borrow: DMA memory in power-of-two size classes, each with a free list.
//!
//! A freed buffer stays in its free list until it has been unused for a long time, or until the idle buffers together
//! exceed `IDLE_BYTES_MAX`. A lane that closes can release gigabytes in one step, so the excess is freed in portions.
//!
//! A slot keeps the vector in which bytes arrived from another shard, so that they reach the socket without a copy.

use std::time::Duration;

use corelog_base::io::memory::{LentRange, Memory, Piece, Slot, Spare, slot_bytes};
use corelog_base::limits::SLOT_BYTES_MIN;
use corelog_runtime::Buffer;

use super::cache_growth::CacheGrowth;
use super::heap;
use super::spare_memory::{Offer, SpareMemory};

/// The limit on idle bytes across all size classes. The memory budget does not count idle bytes, so they must stay
/// small relative to the budget.
const IDLE_BYTES_MAX: usize = 24 << 20;
/// One call to [`DmaMemory::free_unused`] frees up to this many bytes from each class, or a single block if the block
/// is larger. This limit keeps the call short.
const FREED_BYTES_MAX: usize = 1 << 20;
/// The excess of idle bytes that one pass of the event loop frees. That takes about 0.2 ms.
const EXCESS_BYTES_PER_PASS: usize = 8 << 20;
/// A new block of at least this size is unlikely to fit into a hole in the heap, so it makes the process grow.
const LARGE_BLOCK_BYTES: usize = 4 << 20;
const MEDIUM_BLOCK_BYTES: [usize; 2] = [32 << 10, 64 << 10];

/// The memory of a slot.
enum Contents {
    /// The slot is free, or a disk read has its block.
    None,
    Block(Buffer),
    /// Bytes from another shard, which may be shorter than the slot. They are copied into a block before they are changed
    /// or written to disk.
    Moved(Vec<u8>),
}

impl Contents {
    #[inline]
    fn bytes(&self) -> &[u8] {
        match self {
            Self::None => unreachable!("a used slot has a buffer"),
            Self::Block(block) => block,
            Self::Moved(bytes) => bytes,
        }
    }
}

struct SlotState {
    contents: Contents,
    capacity: usize,
    generation: u32,
    references: u32,
    lent: LentRange,
    /// See [`Memory::mark_cached`].
    is_cached: bool,
}

/// The pool of one shard.
pub struct DmaMemory {
    slots: Vec<SlotState>,
    free_slots: Vec<u32>,
    idle: IdleBlocks,
    used_bytes: usize,
    spare: SpareMemory,
    growth: CacheGrowth,
    /// See `ShardConfig::caching_bytes_max`.
    caching_bytes_max: usize,
    /// The broker's number of shards.
    shards: usize,
}

/// Blocks that no slot uses, by size class.
#[derive(Default)]
struct IdleBlocks {
    classes: Vec<FreeList>,
    /// The total size of the idle blocks in all classes.
    bytes: usize,
    /// See [`DmaMemory::set_budget`]. Without a budget, the pool never trims the heap.
    process_budget_bytes: Option<usize>,
    /// See [`CacheGrowth::wants_medium_on_huge_pages`].
    maps_medium: bool,
}

/// The idle blocks of one size, as a stack.
#[derive(Default)]
struct FreeList {
    blocks: Vec<Buffer>,
    /// Number of blocks at the bottom of the stack that were not taken since the last `free_unused`.
    unused: usize,
}

impl FreeList {
    fn pop(&mut self) -> Option<Buffer> {
        let block = self.blocks.pop();
        self.unused = self.unused.min(self.blocks.len());
        block
    }

    fn bytes(&self) -> usize {
        self.blocks.first().map_or(0, |block| block.len() * self.blocks.len())
    }

    fn free_unused(&mut self) {
        let Some(block) = self.blocks.first() else { return };
        let count = self.unused.min(FREED_BYTES_MAX.div_ceil(block.len()));
        self.blocks.drain(..count);
        self.unused = self.blocks.len();
    }
}

impl IdleBlocks {
    /// Returns an idle block of this size, or a new one.
    fn take(&mut self, bytes: usize) -> Buffer {
        let class = class_of(bytes);
        if self.classes.len() <= class {
            self.classes.resize_with(class + 1, FreeList::default);
        }

        let Some(block) = self.classes[class].pop() else {
            self.free_excess(bytes);
            if bytes >= LARGE_BLOCK_BYTES
                && let Some(budget_bytes) = self.process_budget_bytes
            {
                heap::trim_if_needed(budget_bytes);
            }
            let is_mapped = self.maps_medium && MEDIUM_BLOCK_BYTES.contains(&bytes);
            return if is_mapped { Buffer::on_huge_pages(bytes) } else { Buffer::new(bytes) };
        };
        self.bytes -= block.len();
        block
    }

    /// Keeps the buffer if it is a block.
    fn put(&mut self, contents: Contents) {
        let Contents::Block(block) = contents else { return };
        self.bytes += block.len();
        self.classes[class_of(block.len())].blocks.push(block);
    }

    /// Frees about `bytes_max` of the blocks that exceed the limit.
    fn free_excess(&mut self, bytes_max: usize) {
        // Evict from the fullest class, so that blocks from an earlier workload cannot crowd out those of the current
        // one.
        let kept_bytes = self.bytes.saturating_sub(bytes_max).max(IDLE_BYTES_MAX);
        while self.bytes > kept_bytes
            && let Some(fullest) = self.classes.iter_mut().max_by_key(|class| class.bytes())
            && let Some(block) = fullest.pop()
        {
            self.bytes -= block.len();
        }
    }

    fn free_unused(&mut self) {
        self.classes.iter_mut().for_each(FreeList::free_unused);
        self.bytes = self.classes.iter().map(FreeList::bytes).sum();
    }
}

impl SlotState {
    /// Returns the slot's block. Moved bytes are first copied into a block.
    #[inline]
    fn block(&mut self, idle: &mut IdleBlocks) -> &mut Buffer {
        if !matches!(self.contents, Contents::Block(_)) {
            let (mut block, bytes) = (idle.take(self.capacity), self.contents.bytes());
            block[..bytes.len()].copy_from_slice(bytes);
            self.contents = Contents::Block(block);
        }
        let Contents::Block(block) = &mut self.contents else {
            unreachable!("a used slot has a buffer")
        };
        block
    }
}

#[inline]
fn class_of(bytes: usize) -> usize {
    (bytes.trailing_zeros() - SLOT_BYTES_MIN.trailing_zeros()) as usize
}

impl DmaMemory {
    pub fn new() -> Self {
        Self {
            slots: Vec::new(),
            free_slots: Vec::new(),
            idle: IdleBlocks::default(),
            used_bytes: 0,
            spare: SpareMemory::default(),
            growth: CacheGrowth::default(),
            caching_bytes_max: 0,
            shards: 1,
        }
    }

    /// Sets the budget of each of the broker's shards. If the process is larger than their sum and their spare memory,
    /// the pool trims the heap before it allocates a large block.
    pub fn set_budget(&mut self, shard_bytes: usize, caching_bytes_max: usize, shards: usize) {
        self.spare = SpareMemory::beside(shard_bytes);
        if shards > 1 {
            heap::keep_freed_pages();
        }
        (self.caching_bytes_max, self.shards) = (caching_bytes_max, shards);
        self.on_sample(Duration::ZERO);
    }

    pub fn accept(&mut self, offer: Offer) {
        self.spare.accept(offer);
    }

    /// Called ten times a second, with the time that may be spent on new pages until the next call.
    pub fn on_sample(&mut self, spare_time: Duration) {
        self.spare.on_sample();
        let room =
            (self.caching_bytes_max + self.spare.free_bytes()).saturating_sub(self.used_bytes());
        self.growth.on_sample(room, spare_time);

        let process_bytes = self.spare.total_bytes_max().saturating_mul(self.shards);
        self.idle.process_budget_bytes = (process_bytes > 0).then_some(process_bytes);
    }

    #[inline]
    pub fn has_excess(&self) -> bool {
        self.idle.bytes > IDLE_BYTES_MAX
    }

    /// Frees some of the idle blocks that exceed the limit.
    pub fn free_excess(&mut self) {
        self.idle.free_excess(EXCESS_BYTES_PER_PASS);
    }

    /// Frees some of the blocks that have been idle since the last call. Otherwise each class would keep the blocks
    /// from its largest burst.
    pub fn free_unused(&mut self) {
        self.idle.free_unused();
    }

    /// Puts `contents` in a free slot, with a reference count of one.
    fn occupy(&mut self, contents: Contents, capacity: usize) -> Slot {
        let index = self.free_slots.pop().unwrap_or_else(|| {
            let contents = Contents::None;
            self.slots.push(SlotState {
                contents,
                capacity,
                generation: 0,
                references: 0,
                lent: LentRange::default(),
                is_cached: false,
            });
            u32::try_from(self.slots.len() - 1).expect("fewer than 4 billion slots")
        });
        self.used_bytes += capacity;
        let state = &mut self.slots[index as usize];
        assert_eq!((state.references, state.lent.loans()), (0, 0));
        (state.contents, state.capacity, state.references) = (contents, capacity, 1);
        Slot { index, generation: state.generation }
    }

    #[inline]
    fn state(&self, slot: Slot) -> &SlotState {
        let state = &self.slots[slot.index as usize];
        assert_eq!(state.generation, slot.generation, "a stale slot");
        assert!(state.references > 0, "a freed slot");
        state
    }

    #[inline]
    fn state_mut(&mut self, slot: Slot) -> &mut SlotState {
        let state = &mut self.slots[slot.index as usize];
        assert_eq!(state.generation, slot.generation, "a stale slot");
        assert!(state.references > 0, "a freed slot");
        state
    }

    /// Shares the block of a lent slot for a disk write.
    pub fn share(&mut self, slot: Slot) -> Buffer {
        assert!(self.state(slot).lent.loans() > 0, "only a lent slot can be written");
        self.slots[slot.index as usize].block(&mut self.idle).clone()
    }

    /// Takes a slot's block for a disk read. The slot must not be used until [`Self::put_block`].
    pub fn take_block(&mut self, slot: Slot) -> Buffer {
        assert_eq!(self.state(slot).lent.loans(), 0, "a slot is read into while lent");
        let state = &mut self.slots[slot.index as usize];
        let block = state.block(&mut self.idle).clone();
        state.contents = Contents::None;
        block
    }

    pub fn put_block(&mut self, slot: Slot, block: Buffer) {
        self.state_mut(slot).contents = Contents::Block(block);
    }

    /// Marks the piece as being read by the kernel until [`Self::give_back`]. It must not change in the meantime.
    ///
    /// A disk write must lend the whole slot, because the kernel reads it while the shard runs. A send may lend just its
    /// piece, because the kernel reads that only during the system call.
    pub fn lend(&mut self, piece: Piece) {
        self.state_mut(piece.slot).lent.lend(piece);
    }

    /// Counts a connection's TLS buffers, which are allocated outside the pool, as used memory. `bytes` is their
    /// current size. `counted` holds the previously counted size, and this call updates it.
    #[inline]
    pub fn count_external(&mut self, counted: &mut usize, bytes: usize) {
        self.used_bytes = self.used_bytes - *counted + bytes;
        *counted = bytes;
    }

    /// Ends the loan started by [`Self::lend`].
    pub fn give_back(&mut self, slot: Slot) {
        self.state_mut(slot).lent.give_back();
    }

    #[inline]
    fn source_and_target(&mut self, source: Slot, target: Slot) -> (&[u8], &mut [u8]) {
        assert_ne!(source.index, target.index, "a slot cannot be copied onto itself");
        _ = self.state(source);
        let (source, target) = (source.index as usize, target.index as usize);
        let [source, target] =
            self.slots.get_disjoint_mut([source, target]).expect("both exist and differ");
        (source.contents.bytes(), target.block(&mut self.idle))
    }
}

impl Memory for DmaMemory {
    fn allocate(&mut self, bytes: usize) -> Slot {
        let capacity = slot_bytes(bytes);
        let block = self.idle.take(capacity);
        self.occupy(Contents::Block(block), capacity)
    }

    fn move_in(&mut self, bytes: Vec<u8>) -> Piece {
        // Callers reserve memory by length. A vector with a lot of spare capacity would use more than the reserved
        // amount, so copy such a vector.
        let (len, capacity) = (bytes.len(), slot_bytes(bytes.capacity()));
        if capacity > slot_bytes(len) {
            return self.copy_in(&bytes);
        }
        Piece::new(self.occupy(Contents::Moved(bytes), capacity), 0, len)
    }

    #[inline]
    fn capacity(&self, slot: Slot) -> usize {
        self.state(slot).capacity
    }

    #[inline]
    fn bytes(&self, slot: Slot) -> &[u8] {
        self.state(slot).contents.bytes()
    }

    #[inline]
    fn bytes_mut(&mut self, slot: Slot) -> &mut [u8] {
        let lent = self.state(slot).lent.loans();
        assert_eq!(lent, 0, "a slot is changed while a write or send of it is in flight");
        self.slots[slot.index as usize].block(&mut self.idle)
    }

    #[inline]
    fn pair(&mut self, source: Slot, target: Slot) -> (&[u8], &mut [u8]) {
        assert_eq!(self.state(target).lent.loans(), 0, "a slot is changed while lent");
        self.source_and_target(source, target)
    }

    #[inline]
    fn piece_mut(&mut self, piece: Piece) -> &mut [u8] {
        assert!(!self.state(piece.slot).lent.overlaps(piece), "bytes are changed while lent");
        &mut self.slots[piece.slot.index as usize].block(&mut self.idle)[piece.range()]
    }

    #[inline]
    fn copy(&mut self, source: Piece, target: Slot, start: usize) {
        let piece = Piece::new(target, start, source.len as usize);
        assert!(!self.state(target).lent.overlaps(piece), "bytes are changed while lent");
        let (from, to) = self.source_and_target(source.slot, target);
        to[piece.range()].copy_from_slice(&from[source.range()]);
    }

    #[inline]
    fn retain(&mut self, slot: Slot) {
        self.state_mut(slot).references += 1;
    }

    fn release(&mut self, slot: Slot) {
        let state = self.state_mut(slot);
        state.references -= 1;
        if state.references > 0 {
            return;
        }
        assert_eq!(state.lent.loans(), 0, "the last reference is given back before the loan");
        state.generation = state.generation.wrapping_add(1);
        let (contents, capacity) =
            (std::mem::replace(&mut state.contents, Contents::None), state.capacity);
        if std::mem::take(&mut state.is_cached)
            && let Contents::Block(block) = &contents
        {
            self.spare.cached_bytes -= capacity;
            self.growth.on_freed(block);
            self.idle.maps_medium = self.growth.wants_medium_on_huge_pages();
        }
        self.used_bytes -= capacity;
        self.idle.put(contents);
        self.free_slots.push(slot.index);
    }

    #[inline]
    fn used_bytes(&self) -> usize {
        self.used_bytes - self.spare.used_bytes()
    }

    fn mark_cached(&mut self, slot: Slot) {
        if !std::mem::replace(&mut self.state_mut(slot).is_cached, true) {
            self.spare.cached_bytes += self.capacity(slot);
            self.growth.on_cached(self.slots[slot.index as usize].block(&mut self.idle));
            self.idle.maps_medium = self.growth.wants_medium_on_huge_pages();
        }
    }

    #[inline]
    fn spare(&self) -> Spare {
        Spare { used_bytes: self.spare.used_bytes(), free_bytes: self.spare.free_bytes() }
    }

    #[inline]
    fn needs_cached_slots(&self) -> bool {
        self.growth.must_pause()
    }
}

#[cfg(test)]
mod tests {
    use corelog_runtime::{huge_pages, sleep};

    use super::*;
    use crate::tests::{on_both_executors, on_threads};

    #[test]
    fn slot_keeps_its_capacity_after_two_writes() {
        on_both_executors(async || {
            let mut memory = DmaMemory::new();
            let slot = memory.allocate(10_000);
            assert_eq!(memory.capacity(slot), 16 << 10);
            memory.bytes_mut(slot)[0] = 7;
            memory.lend(Piece::new(slot, 0, 1));
            memory.lend(Piece::new(slot, 0, 1));
            let [first, second] = [(); 2].map(|()| memory.share(slot));
            assert!(std::ptr::eq(&*first, memory.bytes(slot)) && std::ptr::eq(&*first, &*second));
            assert_eq!(memory.bytes(slot)[0], 7);
            assert_eq!(first.as_ptr().addr() % 4096, 0);
            drop((first, second));
            memory.give_back(slot);
            memory.give_back(slot);
            assert_eq!(memory.capacity(slot), 16 << 10);
            memory.release(slot);
            assert_eq!(memory.used_bytes(), 0);
            let again = memory.allocate(16 << 10);
            assert_eq!(again.index, slot.index);
            assert_ne!(again.generation, slot.generation);
            memory.release(again);
        });
    }

    #[test]
    fn moved_vector_is_served_in_place_and_copied_before_a_change() {
        on_both_executors(async || {
            let mut memory = DmaMemory::new();
            let bytes = vec![7; 10_000];
            let address = bytes.as_ptr();
            let piece = memory.move_in(bytes);
            assert_eq!(memory.piece(piece).as_ptr(), address);
            assert_eq!(memory.used_bytes(), 16 << 10);
            memory.bytes_mut(piece.slot)[0] = 8;
            assert_eq!(memory.piece(piece)[..2], [8, 7]);
            assert_eq!(memory.bytes(piece.slot).len(), 16 << 10);
            memory.release(piece.slot);
            assert_eq!(memory.used_bytes(), 0);
        });
    }

    #[test]
    fn cache_of_medium_write_groups_outgrows_the_limit_of_the_heap() {
        on_both_executors(async || {
            let mut memory = DmaMemory::new();
            memory.set_budget(1 << 30, 384 << 20, 1);
            let mut cached_kib = 0;
            while !memory.needs_cached_slots() {
                let slot = memory.allocate(64 << 10);
                memory.mark_cached(slot);
                cached_kib += 64;
            }

            memory.on_sample(Duration::from_secs(600));
            while huge_pages::prepared_bytes() < 16 << 20 {
                sleep(Duration::from_millis(1)).await;
            }
            memory.on_sample(Duration::ZERO);
            assert!(cached_kib > 96 << 10 && !memory.needs_cached_slots());
        });
    }

    #[test]
    fn large_cache_reuses_its_slots_until_pages_are_prepared() {
        on_both_executors(async || {
            let mut memory = DmaMemory::new();
            memory.set_budget(1 << 30, 384 << 20, 1);
            // Idle buffers of another size are of no use to the cache.
            let other = memory.allocate(16 << 20);
            memory.release(other);
            let mut cached_mib = 0;
            while !memory.needs_cached_slots() {
                let slot = memory.allocate(1 << 20);
                memory.mark_cached(slot);
                cached_mib += 1;
            }
            assert_eq!(cached_mib, 49);

            memory.on_sample(Duration::from_secs(600));
            while huge_pages::prepared_bytes() < 40 << 20 {
                sleep(Duration::from_millis(1)).await;
            }
            memory.on_sample(Duration::ZERO);
            assert!(!memory.needs_cached_slots());

            // Requests take the rest of the cache's part of the budget.
            let _held = [(); 21].map(|()| memory.allocate(16 << 20));
            memory.on_sample(Duration::ZERO);
            assert!(huge_pages::prepared_bytes() < 8 << 20);
        });
    }

    #[test]
    fn cached_slots_on_the_heap_have_a_fixed_limit() {
        let mut memory = DmaMemory::new();
        let slots = [(); 96 * 16 + 1].map(|()| memory.allocate(64 << 10));
        for slot in slots {
            assert!(!memory.needs_cached_slots());
            memory.mark_cached(slot);
        }
        assert!(memory.needs_cached_slots());
        memory.release(slots[0]);
        assert!(!memory.needs_cached_slots());
    }

    #[test]
    fn pool_shrinks_after_a_burst_to_the_blocks_of_the_steady_load() {
        on_both_executors(async || {
            let bytes = FREED_BYTES_MAX / 4;
            let mut memory = DmaMemory::new();
            let idle_counts = [12, 2, 2, 2, 2, 0].map(|count| {
                let slots: Vec<Slot> = (0..count).map(|_| memory.allocate(bytes)).collect();
                slots.into_iter().for_each(|slot| memory.release(slot));
                memory.free_unused();
                memory.idle.classes[class_of(bytes)].blocks.len()
            });
            assert_eq!(idle_counts, [12, 8, 4, 2, 2, 0]);
        });
    }

    #[test]
    fn burst_in_several_sizes_leaves_one_limit_of_idle_blocks() {
        on_both_executors(async || {
            let sizes = [256 << 10, 512 << 10, 1 << 20];
            let mut memory = DmaMemory::new();
            let burst = sizes.iter().flat_map(|&bytes| vec![bytes; IDLE_BYTES_MAX / bytes]);
            let slots: Vec<Slot> = burst.map(|bytes| memory.allocate(bytes)).collect();
            slots.into_iter().for_each(|slot| memory.release(slot));
            while memory.has_excess() {
                memory.free_excess();
            }

            let kept = sizes.map(|bytes| memory.idle.classes[class_of(bytes)].bytes());
            assert!(kept.iter().sum::<usize>() <= IDLE_BYTES_MAX, "{kept:?}");
            assert!(kept.iter().all(|&bytes| bytes >= IDLE_BYTES_MAX / 4), "{kept:?}");
        });
    }

    #[test]
    #[cfg(target_env = "gnu")]
    fn large_allocation_above_the_budget_trims_the_heap() {
        let is_resident = |page: &&usize| {
            let mut state = 0;
            // SAFETY: the call does not access the page, and writes one byte for it.
            unsafe { libc::mincore(**page as *mut _, 1, &raw mut state) == 0 && state & 1 == 1 }
        };
        // Only the first trim of a process is certain to happen, so this test runs on one executor.
        on_threads(async {
            let mut memory = DmaMemory::new();
            memory.set_budget(1 << 20, 0, 1);

            // Every eighth allocation stays alive, so that `free` cannot shrink the heap.
            let mut burst: Vec<Vec<u8>> =
                (0..512).map(|_| std::hint::black_box(vec![1; 96 << 10])).collect();
            let _alive: Vec<Vec<u8>> = burst.iter_mut().step_by(8).map(std::mem::take).collect();
            let freed = burst.into_iter().filter(|bytes| !bytes.is_empty());
            let pages: Vec<usize> =
                freed.map(|bytes| bytes.as_ptr().addr().next_multiple_of(64 << 10)).collect();

            let slot = memory.allocate(LARGE_BLOCK_BYTES);
            assert!(pages.iter().filter(is_resident).count() < pages.len() / 2);
            memory.release(slot);
        });
    }
}
