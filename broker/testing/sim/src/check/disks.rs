//! Tracks each disk's durable entries, by lane and LSN. Parses writes as they become durable, and whole files after a
//! power cut. Relies only on the protocol's entry format.
//!
//! Checks part of I7: the leader of an epoch writes one log, so (lane, epoch, LSN) identifies the same entry on every
//! disk and in every message.

use std::collections::btree_map::Entry as Slot;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_protocol::batch::BatchView;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, Offset, PartitionId, ProducerId};

use super::expired::{Content, Expired};
use super::forgeries::is_forged;
use super::journal::{Fragment, WriteGroupId};
use crate::check::entries::{Placed, commit_positions, entries};
use crate::check::record::{StoredRecord, record_ids};
use crate::trace::{Checked, Violation};

/// Size of the write group header that precedes the entries.
const WRITE_GROUP_HEADER_BYTES: usize = 64;
/// The nonce in that header, which changes each time a file is reused.
const NONCE: Range<usize> = 8..16;

/// Identifies an entry by all of its bytes, so entries with the same id are equal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Id {
    pub epoch: u64,
    header_crc: u32,
    body_crc: u32,
}

/// A batch with a producer sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Sequence {
    pub partition: u32,
    pub producer: u64,
    pub epoch: u16,
    pub first: u32,
}

#[derive(Debug)]
pub struct Known {
    pub header: EntryHeader,
    pub id: Id,
    pub sequence: Option<Sequence>,
    pub content: Content,
}

#[derive(Debug)]
pub struct Disks {
    /// The entry that most recently became durable, by broker, then by lane and LSN.
    held: Vec<BTreeMap<(u32, u64), Id>>,
    /// Every entry that was ever durable, indexed in the same way.
    seen: Vec<BTreeMap<(u32, u64), BTreeSet<Id>>>,
    /// The write groups that are durable in their segments, by broker.
    stored: Vec<BTreeSet<WriteGroupId>>,
    /// By lane, epoch and LSN: every entry that was ever durable or sent.
    known: BTreeMap<(u32, u64, u64), Known>,
    /// The lane, LSN and epoch at which each batch is stored.
    places: BTreeMap<Placed, BTreeSet<(u32, u64, u64)>>,
    /// The records of each batch, if the medium may lose them in this run.
    records: Option<BTreeMap<(u32, u64, u64), Vec<StoredRecord>>>,
    /// The original of each batch from which compaction has removed records.
    originals: BTreeMap<Id, Id>,
    /// Whether a single broker has lost entries, in which case the committed entries are no longer known.
    pub is_damaged: bool,
    pub gaps_looked: u64,
    pub compared: u64,
    /// Number of write groups that were repaired in place.
    pub written_again: u64,
}

pub fn id_of(header: &EntryHeader) -> Id {
    Id {
        epoch: header.epoch.0,
        header_crc: crc32c::crc32c(&header.encode()),
        body_crc: header.body_crc,
    }
}

pub fn placed_of(header: &EntryHeader) -> Placed {
    Placed {
        partition: header.partition,
        base_offset: header.base_offset,
        record_count: header.offsets,
        body_crc: header.body_crc,
    }
}

fn sequence_of(header: &EntryHeader, body: &[u8]) -> Option<Sequence> {
    if header.kind != EntryKind::Batch {
        return None;
    }
    let batch = *BatchView::check_header(body).ok()?.header();
    (batch.producer_id != ProducerId::NONE && !batch.flags.is_control()).then_some(Sequence {
        partition: header.partition.0,
        producer: batch.producer_id.0,
        epoch: batch.producer_epoch,
        first: batch.base_sequence,
    })
}

/// The lost records of a partition.
#[derive(Debug)]
pub struct Lost {
    /// Lowest lost offset.
    pub first: u64,
    pub records: Vec<StoredRecord>,
}

/// The first LSN of the lane's lost entries.
pub fn end_of(ends: &BTreeMap<u32, u64>, lane: u32) -> u64 {
    ends.get(&lane).copied().unwrap_or_default()
}

/// Checks that a write group contains only entries with their own bodies, and zeros everywhere else. Process memory
/// must never leak to disk.
pub fn check_padding(bytes: &[u8]) -> Checked {
    let mut end = WRITE_GROUP_HEADER_BYTES;
    for (header, body) in entries(bytes.get(WRITE_GROUP_HEADER_BYTES..).unwrap_or_default()) {
        if header.check_body(body).is_err() && !header.is_lost(body) {
            let text = format!("{header:?} was written with a body that is not its own");
            return Err(Violation::new("I10", text));
        }
        let padding = end + ENTRY_HEADER_BYTES + body.len()..end + header.entry_bytes();
        end = padding.end;
        if bytes.get(padding).unwrap_or_default().iter().any(|byte| *byte != 0) {
            return Err(Violation::new("format", format!("{header:?} is padded with garbage")));
        }
    }
    let rest = bytes.get(end..).unwrap_or_default();
    if end > WRITE_GROUP_HEADER_BYTES && rest.iter().any(|byte| *byte != 0) {
        return Err(Violation::new("format", "a commit is padded with garbage"));
    }
    Ok(())
}

/// Whether a write group overwrites one from the same use of the file, which means that it is an in-place repair.
fn is_written_again(before: &[u8], bytes: &[u8]) -> bool {
    let nonce = bytes.get(NONCE).filter(|nonce| nonce.iter().any(|byte| *byte != 0));
    nonce.is_some() && nonce == before.get(NONCE) && replicated(bytes).next().is_some()
}

/// The intact data lane entries that have an LSN, starting in this block.
fn replicated(bytes: &[u8]) -> impl Iterator<Item = (EntryHeader, &[u8])> {
    replicated_entries(bytes.get(WRITE_GROUP_HEADER_BYTES..).unwrap_or_default())
}

fn replicated_entries(inside: &[u8]) -> impl Iterator<Item = (EntryHeader, &[u8])> {
    // A torn write group may be followed by stale values in its file.
    entries(inside).take_while(|(header, _)| !is_forged(header)).filter(|(header, body)| {
        header.lane.0 != 0 && !header.is_local() && header.check_body(body).is_ok()
    })
}

impl Disks {
    pub fn new(brokers: usize) -> Self {
        Self {
            held: vec![BTreeMap::new(); brokers],
            seen: vec![BTreeMap::new(); brokers],
            stored: vec![BTreeSet::new(); brokers],
            known: BTreeMap::new(),
            places: BTreeMap::new(),
            records: None,
            originals: BTreeMap::new(),
            is_damaged: false,
            gaps_looked: 0,
            compared: 0,
            written_again: 0,
        }
    }

    /// Keeps the records of batches, for [`Disks::lost_from`].
    pub fn remember_records(&mut self) {
        self.records = Some(BTreeMap::new());
    }

    /// Returns, by partition, all batches that were ever durable at or above these LSNs.
    pub fn lost_from(&self, ends: &BTreeMap<u32, u64>) -> impl Iterator<Item = Lost> + use<> {
        let mut lost: BTreeMap<PartitionId, Lost> = BTreeMap::new();
        for (key @ (lane, _, lsn), known) in &self.known {
            if known.header.kind == EntryKind::Batch && *lsn >= end_of(ends, *lane) {
                let first = known.header.base_offset.0;
                let lost = lost.entry(known.header.partition);
                let lost = lost.or_insert(Lost { first, records: Vec::new() });
                lost.first = first.min(lost.first);
                let records = self.records.as_ref().and_then(|records| records.get(key));
                lost.records.extend(records.into_iter().flatten());
            }
        }
        lost.into_values()
    }

    /// Records a write that has just been fsynced, given the bytes that were durable there before. Returns its entries.
    pub fn on_durable_write(
        &mut self,
        broker: usize,
        before: &[u8],
        bytes: &[u8],
        expired: &Expired,
    ) -> Result<Vec<(EntryHeader, Id)>, Violation> {
        let mut found = Vec::new();
        let is_again = is_written_again(before, bytes);
        self.written_again += u64::from(is_again);
        self.stored[broker].insert(WriteGroupId::of_header(bytes));
        for (header, body) in replicated(bytes) {
            self.note(&header, body, expired)?;
            found.extend(self.originals_of(&header));
        }
        // A repaired entry counts from its first write, and may have been replaced since.
        for (header, id) in found.iter().filter(|_| !is_again) {
            self.hold(broker, (header.lane.0, header.lsn.0), *id);
        }
        Ok(found)
    }

    /// Records a fragment that has become durable in a redo journal. Returns its entries.
    pub fn on_durable_fragment(
        &mut self,
        broker: usize,
        fragment: &Fragment<'_>,
        expired: &Expired,
    ) -> Result<Vec<(EntryHeader, Id)>, Violation> {
        let mut found = Vec::new();
        // If the write group was faster than the journal, its entries may have been replaced since.
        if !self.stored[broker].contains(&fragment.write_group) {
            for (header, body) in replicated_entries(fragment.entries) {
                self.note(&header, body, expired)?;
                found.extend(self.originals_of(&header));
            }
        }
        for (header, id) in &found {
            self.hold(broker, (header.lane.0, header.lsn.0), *id);
        }
        Ok(found)
    }

    /// Treats the whole files as durable, as after a power cut. If several entries are found for an LSN, the last write wins: an
    /// entry that was not known to be durable is a write that survived the power cut without an fsync. An entry that is
    /// missing because it was corrupted or has expired is still the last write, so older entries do not replace it.
    pub fn on_durable_files<'a>(
        &mut self,
        broker: usize,
        expired: &Expired,
        files: impl Iterator<Item = &'a [u8]>,
    ) -> Checked {
        let mut found: BTreeMap<(u32, u64), BTreeSet<Id>> = BTreeMap::new();
        for file in files {
            for block in commit_positions(file) {
                for (header, body) in replicated(&file[block..]) {
                    self.note(&header, body, expired)?;
                    for (header, id) in self.originals_of(&header) {
                        found.entry((header.lane.0, header.lsn.0)).or_default().insert(id);
                    }
                }
            }
        }
        for (key, ids) in found {
            let held = self.held[broker].get(&key).copied();
            let seen = self.seen[broker].get(&key);
            let is_fresh = |id: &&Id| seen.is_none_or(|seen| !seen.contains(id));
            let fresh = ids.iter().rev().find(is_fresh).copied();
            if let Some(last) = fresh.or(held).or(ids.last().copied()) {
                self.hold(broker, key, last);
            }
        }
        Ok(())
    }

    /// Allows a single broker to leave this LSN without an entry. The placeholder id matches no entry, so the broker
    /// can neither acknowledge nor serve this LSN until it has made a real entry durable there.
    pub fn allow_skipping(&mut self, lane: u32, lsn: u64) {
        self.held[0].entry((lane, lsn)).or_insert(Id { epoch: 0, header_crc: 0, body_crc: 0 });
    }

    fn hold(&mut self, broker: usize, key: (u32, u64), id: Id) {
        self.held[broker].insert(key, id);
        self.seen[broker].entry(key).or_default().insert(id);
    }

    /// The id of an entry as its leader appended it.
    pub fn original_id(&self, header: &EntryHeader) -> Id {
        let id = id_of(header);
        self.originals.get(&id).copied().unwrap_or(id)
    }

    /// The appended entries that a recorded entry stands for, which can be several if it is a gap.
    fn originals_of(&self, header: &EntryHeader) -> impl Iterator<Item = (EntryHeader, Id)> {
        let known = (header.lsn.0..header.next_lsn().0)
            .filter_map(|lsn| self.known(header.lane.0, header.epoch.0, lsn));
        known.map(|known| (known.header, known.id))
    }

    /// I1: a gap stands only for entries of its epoch that no consumer needs.
    fn check_gap(&mut self, gap: &EntryHeader, expired: &Expired) -> Checked {
        self.gaps_looked += 1;
        for lsn in gap.lsn.0..gap.next_lsn().0 {
            let header = self.known(gap.lane.0, gap.epoch.0, lsn).map(|known| known.header);
            if !self.is_damaged && !header.is_some_and(|header| expired.may_be_gap(&header)) {
                return Err(Violation::new(
                    "I1",
                    format!("{gap:?} stands for LSN {lsn}: {header:?}"),
                ));
            }
        }
        Ok(())
    }

    /// Copies of a compacted batch are compared by record: each must contain all of the original's records that may not
    /// be removed.
    fn is_compacted(
        known: &Known,
        header: &EntryHeader,
        body: &[u8],
        expired: &Expired,
        may_be_removed: impl Fn(u64) -> bool,
    ) -> bool {
        let (kept, all) = (Content::of(header, body).records, &known.content.records);
        let EntryHeader { body_len, body_crc, offsets, .. } = known.header;
        // A move copies batches that have already been compacted.
        let topic = expired.state().stored_topic_of(header.partition.without_queue_state());
        let is_original = all.len() == offsets as usize
            || topic.is_none_or(|topic| !topic.other_lanes.is_empty());
        known.header == EntryHeader { body_len, body_crc, ..*header }
            && is_original
            && kept.len() < all.len()
            && kept.iter().all(|record| all.contains(record))
            && all.iter().all(|record| kept.contains(record) || may_be_removed(record.offset))
    }

    /// Records an entry that is durable somewhere or was sent. It must be the only entry with its epoch and LSN, apart
    /// from the cleaner's changes.
    pub fn note(&mut self, header: &EntryHeader, body: &[u8], expired: &Expired) -> Checked {
        if header.kind == EntryKind::Gap {
            return self.check_gap(header, expired);
        }
        let (lane, epoch, lsn) = (header.lane.0, header.epoch.0, header.lsn.0);
        let id = self.original_id(header);
        match self.known.entry((lane, epoch, lsn)) {
            Slot::Vacant(slot) => {
                slot.insert(Known {
                    header: *header,
                    id,
                    sequence: sequence_of(header, body),
                    content: Content::of(header, body),
                });
            }
            Slot::Occupied(slot) => {
                self.compared += 1;
                // As for a gap, the removal cannot be judged once the committed entries are no longer known.
                let may_be_removed =
                    |offset| self.is_damaged || expired.may_be_compacted(header.partition, offset);
                if slot.get().id != id
                    && Self::is_compacted(slot.get(), header, body, expired, may_be_removed)
                {
                    self.originals.insert(id, slot.get().id);
                    return Ok(());
                }
                if slot.get().id != id && self.held.len() == 1 {
                    // A single broker derives its epoch from its disk, so after an entry is lost, the same epoch and
                    // LSN may identify a different entry.
                    slot.remove();
                    return self.note(header, body, expired);
                }
                if slot.get().id != id {
                    let text = format!("two entries of one epoch: {:?}, {header:?}", slot.get());
                    return Err(Violation::new("I7", text));
                }
                return Ok(());
            }
        }
        if header.kind == EntryKind::Batch {
            self.places.entry(placed_of(header)).or_default().insert((lane, lsn, epoch));
            if let Some(records) = &mut self.records
                && let Ok(batch) = BatchView::parse_stored(body)
            {
                let stored = |(delta, id)| (header.base_offset.0 + u64::from(delta), id);
                records.insert((lane, epoch, lsn), record_ids(&batch).map(stored).collect());
            }
        }
        Ok(())
    }

    /// A lane's entries, newest first.
    pub fn newest_of(&self, lane: u32) -> impl Iterator<Item = &EntryHeader> {
        let entries = self.known.range((lane, 0, 0)..=(lane, u64::MAX, u64::MAX));
        entries.rev().map(|(_, known)| &known.header)
    }

    pub fn known(&self, lane: u32, epoch: u64, lsn: u64) -> Option<&Known> {
        self.known.get(&(lane, epoch, lsn))
    }

    /// Finds where an acknowledged batch is stored.
    pub fn find(&self, placed: &Placed, epoch: Epoch) -> Option<(u32, u64, Id)> {
        self.find_all(placed).filter(|(_, _, id)| id.epoch == epoch.0).last()
    }

    /// Every lane, LSN and entry at which a batch has been stored.
    pub fn find_all(&self, placed: &Placed) -> impl Iterator<Item = (u32, u64, Id)> {
        self.places.get(placed).into_iter().flatten().filter_map(move |(lane, lsn, epoch)| {
            let known = self.known(*lane, *epoch, *lsn)?;
            (placed_of(&known.header) == *placed).then_some((*lane, *lsn, known.id))
        })
    }

    /// Whether a batch with these bytes was ever durable on a disk, or sent to a follower.
    pub fn has_had_batch(&self, batch: &[u8]) -> bool {
        let crc = BatchView::check_header(batch).map(|batch| batch.stored_crc());
        self.places.keys().any(|placed| Ok(placed.body_crc) == crc)
    }

    /// Like [`Self::has_had_batch`], within one partition. That makes a checksum collision with another batch unlikely.
    pub fn has_had_batch_in(&self, partition: PartitionId, batch: &[u8]) -> bool {
        let crc = BatchView::check_header(batch).map(|batch| batch.stored_crc());
        let first = Placed { partition, base_offset: Offset(0), record_count: 0, body_crc: 0 };
        let later = self.places.range(first..).map(|(placed, _)| placed);
        later
            .take_while(|placed| placed.partition == partition)
            .any(|placed| Ok(placed.body_crc) == crc)
    }

    pub fn at(&self, broker: usize, lane: u32, lsn: u64) -> Option<Id> {
        self.held[broker].get(&(lane, lsn)).copied()
    }

    /// The entry that the most disks hold at an LSN, and the number of those disks.
    pub fn most_held(&self, lane: u32, lsn: u64) -> Option<(Id, usize)> {
        let mut counts: BTreeMap<Id, usize> = BTreeMap::new();
        for held in &self.held {
            if let Some(id) = held.get(&(lane, lsn)) {
                *counts.entry(*id).or_default() += 1;
            }
        }
        counts.into_iter().max_by_key(|(_, count)| *count)
    }

    /// Which entry each broker holds at an LSN, for error messages.
    pub fn holders(&self, lane: u32, lsn: u64) -> Vec<Option<Id>> {
        (0..self.held.len()).map(|broker| self.at(broker, lane, lsn)).collect()
    }
}
