//! An index of due times for records that a queue has read but dropped from memory. The queue drops these records
//! because they will be delivered later than the records in its window.
//!
//! Each record takes 24 bytes. Offsets are grouped into zones of 1,024, each with its own sorted list, and a tree holds
//! the first record of each list. This makes lookups fast both by rank and by offset.
//!
//! The index is not stored, because that would cost a write per record, and make each snapshot as large as the index.
//! When it is full, the queue stops reading, and later records stay in the log until earlier ones have run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_protocol::ids::Offset;

use super::due::Rank;
use super::place::Place;

const ZONE_OFFSETS: u64 = 1_024;
/// Estimated heap bytes of a zone, excluding its list.
const ZONE_BYTES: usize = 320;

/// A record without its contents.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Indexed {
    pub rank: Rank,
    /// The heap bytes that the record's contents will take once they are loaded.
    pub bytes: usize,
    pub place: Option<Place>,
}

#[derive(Debug, Default)]
pub struct DueIndex {
    /// The zones, keyed by first offset. No zone is empty.
    zones: BTreeMap<Offset, Zone>,
    /// The lowest rank of each zone.
    firsts: BTreeSet<Rank>,
    heap_bytes: usize,
}

#[derive(Debug, Default)]
struct Zone {
    /// The zone's entries, in sorted order.
    entries: VecDeque<Entry>,
    /// A bit for each slot that has an entry.
    slots: [u64; ZONE_OFFSETS as usize / 64],
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// Packs the due time together with the slot, which is the record's offset within its zone. Keys sort in rank
    /// order.
    key: i64,
    contents: Contents,
}

const _: () = assert!(size_of::<Entry>() == 24, "a million records must fit into 24 MiB");

#[derive(Clone, Copy, Debug)]
enum Contents {
    At(Place),
    /// The record can be read only by reading its whole batch.
    InBatch {
        heap_bytes: u32,
    },
}

impl Entry {
    fn new(record: Indexed) -> Self {
        let (_, slot) = zone_of(record.rank.offset);
        let heap_bytes = u32::try_from(record.bytes).unwrap_or(u32::MAX);
        Self {
            key: record.rank.due.0 * ZONE_OFFSETS as i64 + i64::from(slot),
            contents: record.place.map_or(Contents::InBatch { heap_bytes }, Contents::At),
        }
    }

    fn due(&self) -> Wall {
        Wall(self.key.div_euclid(ZONE_OFFSETS as i64))
    }

    fn slot(&self) -> u16 {
        self.key.rem_euclid(ZONE_OFFSETS as i64) as u16
    }
}

/// Returns the start of an offset's zone, and the offset's slot within that zone.
fn zone_of(offset: Offset) -> (Offset, u16) {
    let slot = offset.0 % ZONE_OFFSETS;
    (Offset(offset.0 - slot), slot as u16)
}

impl DueIndex {
    /// Adds a record that is not in the index yet.
    pub fn insert(&mut self, record: Indexed) {
        let (start, _) = zone_of(record.rank.offset);
        self.change_zone(start, |zone| zone.insert(Entry::new(record)));
    }

    /// Updates the segment location of a record that is already in the index.
    pub fn update(&mut self, record: Indexed) {
        let (start, _) = zone_of(record.rank.offset);
        let entry = Entry::new(record);
        if let Some(zone) = self.zones.get_mut(&start)
            && let Ok(at) = zone.entries.binary_search_by_key(&entry.key, |known| known.key)
        {
            zone.entries[at] = entry;
        }
    }

    pub fn contains(&self, offset: Offset) -> bool {
        let (start, slot) = zone_of(offset);
        self.zones.get(&start).is_some_and(|zone| zone.has(slot))
    }

    pub fn due_of(&self, offset: Offset) -> Option<Wall> {
        let (start, slot) = zone_of(offset);
        let entry = self.zones.get(&start)?.entries.iter().find(|entry| entry.slot() == slot)?;
        Some(entry.due())
    }

    pub fn first(&self) -> Option<Rank> {
        self.firsts.first().copied()
    }

    pub fn pop_first(&mut self) -> Option<Indexed> {
        let rank = self.first()?;
        let (start, _) = zone_of(rank.offset);
        let entry = self.change_zone(start, Zone::pop_first)?;
        Some(match entry.contents {
            Contents::At(place) => Indexed { rank, bytes: place.heap_bytes(), place: Some(place) },
            Contents::InBatch { heap_bytes } => {
                Indexed { rank, bytes: heap_bytes as usize, place: None }
            }
        })
    }

    /// Removes the records with these offsets, and returns them.
    pub fn extract(&mut self, offsets: Range<Offset>) -> Self {
        let mut extracted = Self::default();
        let (mut next, _) = zone_of(offsets.start);

        while next < offsets.end
            && let Some((&start, zone)) = self.zones.range(next..offsets.end).next()
        {
            next = start.advance(ZONE_OFFSETS);
            let slot_of = |offset: Offset| (offset.clamp(start, next).0 - start.0) as u16;
            let slots = slot_of(offsets.start)..slot_of(offsets.end);

            // Check the slots first. This code runs for every accepted record, and such records were removed from the
            // index long ago.
            if slots.clone().any(|slot| zone.has(slot)) {
                let part = self.change_zone(start, |zone| zone.extract(slots));
                extracted.change_zone(start, |zone| *zone = part);
            }
        }
        extracted
    }

    /// Merges in another index, which must have no records in common with this one.
    pub fn append(&mut self, other: Self) {
        for (start, added) in other.zones {
            self.change_zone(start, |zone| {
                let present = std::mem::replace(zone, added);
                present.entries.into_iter().for_each(|entry| zone.insert(entry));
            });
        }
    }

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        self.heap_bytes
    }

    /// Every change to a zone goes through here, to keep `firsts` and `heap_bytes` accurate.
    fn change_zone<T>(&mut self, start: Offset, change: impl FnOnce(&mut Zone) -> T) -> T {
        let zone = self.zones.entry(start).or_default();
        let first_before = zone.first(start);
        self.heap_bytes -= zone.bytes();

        let result = change(zone);

        self.heap_bytes += zone.bytes();
        let first = zone.first(start);
        if first != first_before {
            if let Some(former) = first_before {
                self.firsts.remove(&former);
            }
            self.firsts.extend(first);
        }
        if first.is_none() {
            self.zones.remove(&start);
        }
        result
    }
}

impl Zone {
    fn insert(&mut self, entry: Entry) {
        assert!(!self.has(entry.slot()), "a record with two entries would be delivered twice");

        // Grow in small steps, because doubling the capacity could make the list take twice the memory that it needs.
        let len = self.entries.len();
        if len == self.entries.capacity() {
            self.entries.reserve_exact((len / 8 + 4).min(ZONE_OFFSETS as usize - len));
        }
        self.entries.insert(self.entries.partition_point(|other| other.key < entry.key), entry);
        self.toggle(entry.slot());
    }

    fn first(&self, start: Offset) -> Option<Rank> {
        let entry = self.entries.front()?;
        Some(Rank { due: entry.due(), offset: start.advance(entry.slot().into()) })
    }

    fn pop_first(&mut self) -> Option<Entry> {
        let entry = self.entries.pop_front()?;
        self.toggle(entry.slot());
        self.shrink();
        Some(entry)
    }

    fn extract(&mut self, slots: Range<u16>) -> Self {
        if slots.len() == ZONE_OFFSETS as usize {
            return std::mem::take(self);
        }

        let mut extracted = Self::default();
        self.entries.retain(|entry| {
            let is_extracted = slots.contains(&entry.slot());
            if is_extracted {
                extracted.insert(*entry);
            }
            !is_extracted
        });
        extracted.entries.iter().for_each(|entry| self.toggle(entry.slot()));
        self.shrink();
        extracted
    }

    fn shrink(&mut self) {
        let len = self.entries.len();
        if self.entries.capacity() > len + len / 4 + 8 {
            self.entries.shrink_to_fit();
        }
    }

    fn has(&self, slot: u16) -> bool {
        self.slots[usize::from(slot / 64)] & (1 << (slot % 64)) != 0
    }

    fn toggle(&mut self, slot: u16) {
        self.slots[usize::from(slot / 64)] ^= 1 << (slot % 64);
    }

    fn bytes(&self) -> usize {
        if self.entries.is_empty() {
            return 0;
        }
        ZONE_BYTES + self.entries.capacity() * size_of::<Entry>()
    }
}
