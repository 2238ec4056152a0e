//! [`Slots`] is paged table storage that grows without moving its items.
//!
//! A full producer table takes 18 MB. If the table were a single vector, growing it would copy half of that at once and
//! leave a hole in the heap.

use std::ops::{Index, IndexMut};

/// Number of slots per page. A page of producer entries takes about 48 KB.
const PAGE_SLOTS: usize = 256;

#[derive(Debug)]
pub struct Slots<T> {
    /// The pages of slots. All pages but the last are full.
    pages: Vec<Vec<T>>,
    /// Slots in all pages, including the free ones.
    count: u32,
    free: Vec<u32>,
}

impl<T> Slots<T> {
    pub fn new() -> Self {
        Self { pages: Vec::new(), count: 0, free: Vec::new() }
    }

    /// Stores an item and returns its slot. A free slot is reused if there is one. Otherwise a new slot is added at the
    /// end.
    pub fn insert(&mut self, item: T) -> u32 {
        if let Some(slot) = self.free.pop() {
            self[slot] = item;
            return slot;
        }

        match self.pages.last_mut().filter(|page| page.len() < PAGE_SLOTS) {
            Some(page) => page.push(item),
            None => self.pages.push(vec![item]),
        }
        self.count += 1;
        self.count - 1
    }

    /// Whether several pages' worth of slots are free, and less than a quarter are used.
    pub fn is_sparse(&self) -> bool {
        self.free.len() > (4 * PAGE_SLOTS).max(self.count as usize / 4 * 3)
    }

    /// Frees this slot for reuse.
    pub fn free(&mut self, slot: u32) {
        self.free.push(slot);
    }
}

impl<T> Index<u32> for Slots<T> {
    type Output = T;

    #[inline]
    fn index(&self, slot: u32) -> &T {
        &self.pages[slot as usize / PAGE_SLOTS][slot as usize % PAGE_SLOTS]
    }
}

impl<T> IndexMut<u32> for Slots<T> {
    #[inline]
    fn index_mut(&mut self, slot: u32) -> &mut T {
        &mut self.pages[slot as usize / PAGE_SLOTS][slot as usize % PAGE_SLOTS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_keep_their_slots_across_pages_and_a_free_slot_is_taken_first() {
        let mut slots = Slots::new();
        for item in 0..1_000 {
            assert_eq!(slots.insert(item), item);
        }
        assert!((0..1_000).all(|slot| slots[slot] == slot));

        slots.free(300);
        assert_eq!([slots.insert(7), slots.insert(8)], [300, 1_000]);
        assert_eq!([slots[300], slots[1_000]], [7, 8]);
    }
}
