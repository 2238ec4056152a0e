//! The memory pool of a simulated shard: plain vectors that are counted, poisoned and checked.
//!
//! New and freed slots are both filled with garbage, so padding that was not zeroed, or a read after the last release,
//! shows up as wrong bytes. A stale generation, an extra release, or a write to an in-flight slot causes a panic.

use corelog_base::io::memory::{LentRange, Memory, Piece, Slot, slot_bytes};
use corelog_base::io::random::Random;

#[derive(Debug)]
struct Buffer {
    bytes: Box<[u8]>,
    /// End of the last disk read, unless the slot has changed since. Bytes beyond it must not be accessed.
    read_end: Option<usize>,
    generation: u32,
    references: u32,
    pins: LentRange,
}

impl Buffer {
    fn readable(&self) -> &[u8] {
        &self.bytes[..self.read_end.unwrap_or(self.bytes.len())]
    }

    fn writable(&mut self) -> &mut [u8] {
        self.read_end = None;
        &mut self.bytes
    }
}

/// Slots by index. Freed slots are kept for reuse, by size class.
#[derive(Debug)]
pub struct SimMemory {
    buffers: Vec<Buffer>,
    free: [Vec<u32>; 32],
    garbage: Random,
    used: usize,
    used_max: usize,
    allocations: u64,
}

/// A slot that still has references.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leak {
    pub slot: Slot,
    pub references: u32,
    pub bytes: usize,
}

impl SimMemory {
    pub fn new(seed: u64) -> Self {
        Self {
            buffers: Vec::new(),
            free: Default::default(),
            garbage: Random::new(seed),
            used: 0,
            used_max: 0,
            allocations: 0,
        }
    }

    /// Forbids changes to the slot's bytes until [`SimMemory::unpin`].
    pub fn pin(&mut self, slot: Slot) {
        self.pin_piece(Piece::new(slot, 0, self.capacity(slot)));
    }

    /// Like [`SimMemory::pin`], for the bytes of one send.
    pub fn pin_piece(&mut self, piece: Piece) {
        self.buffer_mut(piece.slot).pins.lend(piece);
    }

    pub fn unpin(&mut self, slot: Slot) {
        self.buffer_mut(slot).pins.give_back();
    }

    /// Writes bytes from a device or a connection into a slot, even if the slot has other references.
    pub fn deliver(&mut self, slot: Slot, start: usize, bytes: &[u8]) {
        self.bytes_mut(slot)[start..start + bytes.len()].copy_from_slice(bytes);
    }

    /// Stores the result of a disk read in the slot. As in the driver, the slot's contents end where the read ends.
    pub fn deliver_read(&mut self, slot: Slot, bytes: &[u8]) {
        self.deliver(slot, 0, bytes);
        self.buffer_mut(slot).read_end = Some(bytes.len());
    }

    /// Returns every slot that has a reference other than those of in-flight writes and sends, in index order.
    pub fn leaks(&self) -> Vec<Leak> {
        let held = self
            .buffers
            .iter()
            .enumerate()
            .filter(|(_, buffer)| buffer.references > buffer.pins.loans());
        held.map(|(index, buffer)| Leak {
            slot: Slot { index: index as u32, generation: buffer.generation },
            references: buffer.references - buffer.pins.loans(),
            bytes: buffer.bytes.len(),
        })
        .collect()
    }

    /// Peak memory usage, in bytes.
    pub fn used_bytes_max(&self) -> usize {
        self.used_max
    }

    /// Bytes of the freed slots that are kept for reuse.
    pub fn free_bytes(&self) -> usize {
        self.free.iter().flatten().map(|index| self.buffers[*index as usize].bytes.len()).sum()
    }

    pub fn allocations(&self) -> u64 {
        self.allocations
    }

    fn buffer(&self, slot: Slot) -> &Buffer {
        let buffer = &self.buffers[slot.index as usize];
        assert_eq!(buffer.generation, slot.generation, "{slot:?} is stale");
        assert!(buffer.references > 0, "{slot:?} was freed");
        buffer
    }

    fn buffer_mut(&mut self, slot: Slot) -> &mut Buffer {
        let buffer = &mut self.buffers[slot.index as usize];
        assert_eq!(buffer.generation, slot.generation, "{slot:?} is stale");
        assert!(buffer.references > 0, "{slot:?} was freed");
        buffer
    }

    /// Returns the bytes of these pieces, and releases them.
    pub fn take_pieces(&mut self, pieces: Vec<Piece>) -> Vec<u8> {
        let mut bytes = Vec::new();
        for piece in pieces {
            bytes.extend_from_slice(self.piece(piece));
            self.release(piece.slot);
        }
        bytes
    }
}

fn poison(bytes: &mut [u8], word: u64) {
    // Avoid zero bytes, because they would hide padding that was not zeroed.
    let word = (word | 0x0101_0101_0101_0101).to_le_bytes();
    let mut done = word.len().min(bytes.len());
    bytes[..done].copy_from_slice(&word[..done]);
    while done < bytes.len() {
        let more = done.min(bytes.len() - done);
        bytes.copy_within(..more, done);
        done += more;
    }
}

impl Memory for SimMemory {
    fn allocate(&mut self, bytes: usize) -> Slot {
        let bytes = slot_bytes(bytes);
        let class = bytes.trailing_zeros() as usize;
        let word = self.garbage.next_u64();
        self.allocations += 1;
        self.used += bytes;
        self.used_max = self.used_max.max(self.used);
        if let Some(index) = self.free[class].pop() {
            let buffer = &mut self.buffers[index as usize];
            assert_eq!(buffer.references, 0);
            (buffer.references, buffer.read_end) = (1, None);
            // For most of a large slot, the bytes from its last use are sufficient as garbage.
            for part in buffer.bytes.chunks_mut(64 << 10) {
                let len = part.len().min(4096);
                poison(&mut part[..len], word);
            }
            return Slot { index, generation: buffer.generation };
        }
        let mut fresh = vec![0; bytes].into_boxed_slice();
        poison(&mut fresh, word);
        self.buffers.push(Buffer {
            bytes: fresh,
            read_end: None,
            generation: 1,
            references: 1,
            pins: LentRange::default(),
        });
        Slot { index: self.buffers.len() as u32 - 1, generation: 1 }
    }

    fn capacity(&self, slot: Slot) -> usize {
        self.buffer(slot).bytes.len()
    }

    fn bytes(&self, slot: Slot) -> &[u8] {
        self.buffer(slot).readable()
    }

    fn bytes_mut(&mut self, slot: Slot) -> &mut [u8] {
        let buffer = self.buffer_mut(slot);
        assert_eq!(buffer.pins.loans(), 0, "{slot:?} is written or sent at this moment");
        buffer.writable()
    }

    fn pair(&mut self, source: Slot, target: Slot) -> (&[u8], &mut [u8]) {
        assert_ne!(source.index, target.index, "a slot cannot be copied onto itself");
        assert_eq!(
            self.buffer(target).pins.loans(),
            0,
            "{target:?} is written or sent at this moment"
        );
        self.buffer(source);
        let indexes = [source.index as usize, target.index as usize];
        let [source, target] = self.buffers.get_disjoint_mut(indexes).expect("two known slots");
        (source.readable(), target.writable())
    }

    fn piece_mut(&mut self, piece: Piece) -> &mut [u8] {
        let buffer = self.buffer_mut(piece.slot);
        assert!(!buffer.pins.overlaps(piece), "{piece:?} is written or sent at this moment");
        &mut buffer.writable()[piece.range()]
    }

    fn copy(&mut self, source: Piece, target: Slot, start: usize) {
        let piece = Piece::new(target, start, source.len as usize);
        self.piece_mut(piece);
        self.buffer(source.slot);
        let indexes = [source.slot.index as usize, target.index as usize];
        let [from, to] = self.buffers.get_disjoint_mut(indexes).expect("two different slots");
        to.bytes[piece.range()].copy_from_slice(&from.readable()[source.range()]);
    }

    fn retain(&mut self, slot: Slot) {
        self.buffer_mut(slot).references += 1;
    }

    fn release(&mut self, slot: Slot) {
        let buffer = self.buffer_mut(slot);
        buffer.references -= 1;
        if buffer.references > 0 {
            return;
        }
        assert_eq!(buffer.pins.loans(), 0, "{slot:?} was freed while it is written or sent");
        buffer.generation += 1;
        let bytes = buffer.bytes.len();
        // Poisoning the start is enough to trip up a late reader. Poisoning everything would double the cost.
        poison(&mut buffer.bytes[..64], 0xdead_dead_dead_dead);
        self.free[bytes.trailing_zeros() as usize].push(slot.index);
        self.used -= bytes;
    }

    fn used_bytes(&self) -> usize {
        self.used
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_lives_as_long_as_its_last_reference_and_leaks_are_named() {
        let mut memory = SimMemory::new(1);
        let slot = memory.allocate(5000);
        assert_eq!(memory.capacity(slot), 8192);
        memory.retain(slot);
        memory.release(slot);
        assert_eq!(memory.leaks(), [Leak { slot, references: 1, bytes: 8192 }]);
        memory.release(slot);
        assert_eq!(memory.leaks(), []);
        assert_eq!((memory.used_bytes(), memory.used_bytes_max()), (0, 8192));
    }

    #[test]
    fn a_new_slot_holds_garbage_without_a_zero_byte_also_in_its_second_life() {
        let mut memory = SimMemory::new(2);
        for _ in 0..2 {
            let slot = memory.allocate(1);
            assert!(memory.bytes(slot).iter().all(|byte| *byte != 0));
            memory.bytes_mut(slot).fill(0);
            memory.release(slot);
        }
    }

    #[test]
    #[should_panic(expected = "is stale")]
    fn a_slot_of_an_earlier_life_panics() {
        let mut memory = SimMemory::new(3);
        let slot = memory.allocate(1);
        memory.release(slot);
        memory.allocate(1);
        memory.bytes(slot);
    }

    #[test]
    #[should_panic(expected = "at this moment")]
    fn a_slot_in_flight_cannot_be_changed() {
        let mut memory = SimMemory::new(4);
        let slot = memory.allocate(1);
        memory.pin(slot);
        memory.bytes_mut(slot);
    }
}
