//! [`ByAge`] keeps the slots of the producer table in LRU order, both for the whole table and per owner.
//!
//! The table-wide order finds the producer entries that have been idle for a day. The per-owner order finds the entry
//! that an account loses when the table is full.

use std::collections::BTreeMap;

use corelog_base::account::Account;

use crate::state::owners::Owners;

/// End of a list.
const NONE: u32 = u32::MAX;

/// Each slot is in two doubly linked lists: one for the whole table, and one for the slot's owner. When a batch
/// arrives, the batch's slot can therefore move to the newest end of both lists without a search.
#[derive(Debug, Default)]
pub struct ByAge {
    all: List,
    links_of_all: Vec<Links>,
    /// One list for each owner. The lists at the positions in `unused_lists` are empty and can be reused.
    lists: Vec<OwnedList>,
    unused_lists: Vec<u32>,
    links_of_owners: Vec<Links>,
    /// The position of each owner's list in `lists`.
    list_of_owner: BTreeMap<Account, u32>,
    list_of_slot: Vec<u32>,
    owners: Owners,
}

#[derive(Debug, Default)]
struct OwnedList {
    owner: Account,
    list: List,
}

#[derive(Debug)]
struct List {
    oldest: u32,
    newest: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Links {
    older: u32,
    newer: u32,
}

impl ByAge {
    /// Adds a slot as the most recently used one. `slot` must either have been removed earlier, or be one above the
    /// highest slot so far.
    pub fn insert(&mut self, slot: u32, owner: &Account) {
        if slot as usize == self.list_of_slot.len() {
            self.list_of_slot.push(NONE);
            self.links_of_all.push(Links::default());
            self.links_of_owners.push(Links::default());
        }

        // If this is the owner's first slot, allocate a list for the owner. A list never changes its position in
        // `lists`, because slots refer to it by that position.
        let position = *self.list_of_owner.entry(owner.clone()).or_insert_with(|| {
            let position = self.unused_lists.pop().unwrap_or_else(|| {
                self.lists.push(OwnedList::default());
                self.lists.len() as u32 - 1
            });
            self.lists[position as usize].owner = owner.clone();
            position
        });
        self.list_of_slot[slot as usize] = position;
        self.owners.add(owner, 1);
        self.link(slot);
    }

    /// Makes a slot the newest one.
    #[inline]
    pub fn touch(&mut self, slot: u32) {
        if slot != self.all.newest {
            self.unlink(slot);
            self.link(slot);
        }
    }

    pub fn remove(&mut self, slot: u32) {
        self.unlink(slot);

        let position = self.list_of_slot[slot as usize];
        let OwnedList { owner, list } = &self.lists[position as usize];
        self.owners.remove_one(owner);
        if list.oldest == NONE {
            self.list_of_owner.remove(owner);
            self.unused_lists.push(position);
        }
    }

    #[inline]
    pub fn owner(&self, slot: u32) -> &Account {
        &self.lists[self.list_of_slot[slot as usize] as usize].owner
    }

    pub fn owners(&self) -> &Owners {
        &self.owners
    }

    #[inline]
    pub fn oldest(&self) -> Option<u32> {
        Some(self.all.oldest).filter(|slot| *slot != NONE)
    }

    pub fn oldest_of(&self, owner: &Account) -> Option<u32> {
        self.list_of_owner.get(owner).map(|position| self.lists[*position as usize].list.oldest)
    }

    pub fn oldest_first(&self) -> impl Iterator<Item = u32> + Clone {
        from_oldest(self.oldest(), &self.links_of_all)
    }

    pub fn oldest_first_of(&self, owner: &Account) -> impl Iterator<Item = u32> + use<'_> {
        from_oldest(self.oldest_of(owner), &self.links_of_owners)
    }

    fn link(&mut self, slot: u32) {
        let owned = &mut self.lists[self.list_of_slot[slot as usize] as usize];
        owned.list.link(&mut self.links_of_owners, slot);
        self.all.link(&mut self.links_of_all, slot);
    }

    fn unlink(&mut self, slot: u32) {
        let owned = &mut self.lists[self.list_of_slot[slot as usize] as usize];
        owned.list.unlink(&mut self.links_of_owners, slot);
        self.all.unlink(&mut self.links_of_all, slot);
    }
}

fn from_oldest(oldest: Option<u32>, links: &[Links]) -> impl Iterator<Item = u32> + Clone {
    std::iter::successors(oldest, |slot| {
        Some(links[*slot as usize].newer).filter(|newer| *newer != NONE)
    })
}

impl Default for List {
    fn default() -> Self {
        Self { oldest: NONE, newest: NONE }
    }
}

impl List {
    fn link(&mut self, links: &mut [Links], slot: u32) {
        let older = std::mem::replace(&mut self.newest, slot);
        links[slot as usize] = Links { older, newer: NONE };
        // `NONE` is out of bounds for `links`, so the lookup finds no neighbour.
        match links.get_mut(older as usize) {
            Some(before) => before.newer = slot,
            None => self.oldest = slot,
        }
    }

    fn unlink(&mut self, links: &mut [Links], slot: u32) {
        let Links { older, newer } = links[slot as usize];
        match links.get_mut(older as usize) {
            Some(before) => before.newer = newer,
            None => self.oldest = newer,
        }
        match links.get_mut(newer as usize) {
            Some(after) => after.older = older,
            None => self.newest = older,
        }
    }
}
