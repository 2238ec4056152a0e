//! The memory in which the log lays out segments, outside a shard.

use corelog_base::io::memory::{Memory, Slot, slot_bytes};

/// Plain vectors, each with its reference count. A vector without references can be reused for the next slot.
#[derive(Debug, Default)]
pub struct HeapMemory(Vec<(Vec<u8>, u32)>);

impl Memory for HeapMemory {
    fn allocate(&mut self, bytes: usize) -> Slot {
        let index =
            self.0.iter().position(|(_, references)| *references == 0).unwrap_or(self.0.len());
        if index == self.0.len() {
            self.0.push(Default::default());
        }
        self.0[index] = (vec![0; slot_bytes(bytes)], 1);
        Slot { index: index as u32, generation: 0 }
    }

    fn capacity(&self, slot: Slot) -> usize {
        self.bytes(slot).len()
    }

    fn bytes(&self, slot: Slot) -> &[u8] {
        &self.0[slot.index as usize].0
    }

    fn bytes_mut(&mut self, slot: Slot) -> &mut [u8] {
        &mut self.0[slot.index as usize].0
    }

    fn pair(&mut self, source: Slot, target: Slot) -> (&[u8], &mut [u8]) {
        let slots = self.0.get_disjoint_mut([source.index as usize, target.index as usize]);
        let [(source, _), (target, _)] = slots.expect("the two slots differ");
        (source, target)
    }

    fn retain(&mut self, slot: Slot) {
        self.0[slot.index as usize].1 += 1;
    }

    fn release(&mut self, slot: Slot) {
        let (bytes, references) = &mut self.0[slot.index as usize];
        *references -= 1;
        if *references == 0 {
            *bytes = Vec::new();
        }
    }

    fn used_bytes(&self) -> usize {
        self.0.iter().map(|(bytes, _)| bytes.len()).sum()
    }
}
