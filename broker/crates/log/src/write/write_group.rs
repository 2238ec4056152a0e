//! The open write group: a memory slot into which entries are copied back to back, after the space for the write group
//! header. Direct I/O writes whole blocks, and a block with durable bytes is never rewritten, so each write group is
//! padded to the end of its last block. This module knows nothing about files.
//!
//! Entries never change once they are in the slot, so readers send them from there while the group keeps growing. The
//! group's entries may also become durable before it is written, as fragments in the redo journal:
//!
//! ```text
//! │ header │ fragment │ fragment │ pending entries │ free │
//! ```

use std::ops::Range;

use corelog_base::invariant;
use corelog_base::io::memory::{Memory, Piece, Slot, slot_bytes};
use corelog_base::io::time::Monotonic;
use corelog_base::limits::{BLOCK_BYTES, WRITE_GROUP_BYTES_TARGET};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::batch::set_append_time;
use corelog_protocol::checksum::{Crc, crc32c};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, GAP_LSNS_MAX};
use corelog_protocol::ids::Lsn;

use super::cache::PartitionEnd;
use crate::format::write_group_header::{WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};
use crate::step::Body;

/// A write group that still accepts entries.
#[derive(Debug)]
pub struct OpenWriteGroup {
    pub slot: Slot,
    pub capacity: usize,
    /// Bytes of the header and all entries so far.
    pub len: usize,
    /// Position of the last entry in the slot.
    last_entry_start: usize,
    pub number: u64,
    /// Position in the segment file.
    pub position: u64,
    pub first_lsn: Lsn,
    pub entry_count: u32,
    /// Number of LSNs that the entries use.
    lsn_count: u32,
    /// The deadline for making the pending entries durable. It applies only while no client is waiting for any of them.
    /// If `None`, they are written as soon as possible.
    pub linger_until: Option<Monotonic>,
    /// To stay below the disk's IOPS limit, the shard may hold back a small write until this time, even if a client is
    /// waiting for it.
    pub held_until: Option<Monotonic>,
    /// CRC32C over the header CRCs of all entries, in order.
    digest: Crc,
    /// For each batch in the write group, the new end of that batch's partition.
    pub partition_ends: Vec<PartitionEnd>,
    offer: Offer,
    /// The end of the latest fragment. The entries after it are pending.
    journaled: Boundary,
    pub first_fragment: Option<FirstFragment>,
    /// Set when the journal has refused a fragment. The pending entries then become durable with the whole group.
    pub bypasses_journal: bool,
}

/// Where and when a write group began to depend on the journal.
#[derive(Clone, Copy, Debug)]
pub struct FirstFragment {
    /// Position of the journal write.
    pub position: u64,
    pub at: Monotonic,
}

/// The entries of an open write group that may be sent to followers before the group is written.
#[derive(Debug)]
struct Offer {
    end: Boundary,
    /// The value of `end` before the offer was last extended. A follower that keeps up reads its next entries from that
    /// position.
    previous_end: Boundary,
    /// Set when a client is waiting for an entry to reach the followers, so that the entry is offered even if it lingers.
    is_requested: bool,
}

/// The point between two entries of a write group.
#[derive(Clone, Copy, Debug)]
struct Boundary {
    lsn: Lsn,
    /// Position in the write group's slot.
    position: usize,
    /// Number of batches before this point.
    batches: usize,
}

impl OpenWriteGroup {
    pub fn open(
        memory: &mut dyn Memory,
        number: u64,
        position: u64,
        first_lsn: Lsn,
        bytes_expected: usize,
        partition_ends: Vec<PartitionEnd>,
    ) -> Self {
        let slot = memory.allocate(bytes_expected);
        let start = Boundary { lsn: first_lsn, position: WRITE_GROUP_HEADER_BYTES, batches: 0 };
        Self {
            slot,
            capacity: memory.capacity(slot),
            len: WRITE_GROUP_HEADER_BYTES,
            last_entry_start: 0,
            number,
            position,
            first_lsn,
            entry_count: 0,
            lsn_count: 0,
            linger_until: None,
            held_until: None,
            digest: Crc::new(),
            partition_ends,
            offer: Offer { end: start, previous_end: start, is_requested: false },
            journaled: start,
            first_fragment: None,
            bypasses_journal: false,
        }
    }

    /// Whether an entry of this size still fits within the target size. An entry that is larger than the target gets
    /// its own write group.
    pub fn has_room_for(&self, entry_bytes: usize) -> bool {
        // The write group header counts LSNs in 32 bits. The next entry may be a gap, which stands for up to
        // `GAP_LSNS_MAX` entries that the cleaner has removed.
        let has_lsns_left = u64::from(self.lsn_count) + GAP_LSNS_MAX <= u64::from(u32::MAX);
        self.entry_count == 0 || self.len + entry_bytes <= WRITE_GROUP_BYTES_TARGET && has_lsns_left
    }

    /// Makes room for an entry in the slot. Returns true if earlier entries had to be copied to a larger slot.
    pub fn make_room(&mut self, memory: &mut dyn Memory, entry_bytes: usize) -> bool {
        let need = (self.len + entry_bytes).next_multiple_of(BLOCK_BYTES);
        if need <= self.capacity {
            return false;
        }
        // Quadruple the size, up to the target, so that a burst is copied only a few times.
        let generous = slot_bytes(self.capacity * 4).min(WRITE_GROUP_BYTES_TARGET);
        let larger = memory.allocate(need.max(generous));
        memory.copy(Piece::new(self.slot, 0, self.len), larger, 0);
        memory.release(self.slot);
        self.slot = larger;
        self.capacity = memory.capacity(larger);
        self.entry_count > 0
    }

    /// Copies the body into the slot, leaving space for the entry's header, and returns the body's CRC. Returns `None`
    /// and changes nothing if the body does not match its CRC. Call `make_room` before this method, and `push` after
    /// it.
    pub fn copy_body(
        &mut self,
        memory: &mut dyn Memory,
        body: Body<'_>,
        crc_checked: bool,
    ) -> Option<u32> {
        let start = self.len + ENTRY_HEADER_BYTES;
        let len = body.len();
        let padded = Piece::new(self.slot, start, len.next_multiple_of(8));
        match body {
            Body::Piece(piece) | Body::Stamped(piece) => memory.copy(piece, self.slot, start),
            Body::Bytes(source) => memory.piece_mut(padded)[..len].copy_from_slice(source),
        }
        let target = memory.piece_mut(padded);

        // A body begins with the CRC of its other bytes.
        let crc = u32::from_be_bytes(*target[..len].first_chunk()?);
        if !crc_checked
            && crc != crc32c(&target[4..len])
            && !is_planted(Bug::BodyChecksumNotChecked)
        {
            return None;
        }

        // The slot is reused memory, and its old bytes must not reach the disk as padding.
        target[len..].fill(0);
        Some(crc)
    }

    /// Writes the append time into the batch of `len` bytes that was just copied. Returns the batch's new CRC.
    #[inline(never)]
    pub fn stamp_body(&mut self, memory: &mut dyn Memory, len: usize, append_time: i64) -> u32 {
        let batch = memory.piece_mut(Piece::new(self.slot, self.len + ENTRY_HEADER_BYTES, len));
        set_append_time(batch, append_time);
        u32::from_be_bytes([batch[0], batch[1], batch[2], batch[3]])
    }

    /// Adds the entry header for the body that was just copied. Returns the entry's start position in the slot.
    pub fn push(&mut self, memory: &mut dyn Memory, header: &EntryHeader) -> usize {
        invariant!(self.len + header.entry_bytes() <= self.capacity, "`make_room` comes first");
        let start = self.len;
        let bytes = header.encode();
        memory.piece_mut(Piece::new(self.slot, start, ENTRY_HEADER_BYTES)).copy_from_slice(&bytes);
        // Bytes 4 to 8 of an entry's header are its CRC.
        self.digest.update(&bytes[4..8]);
        self.last_entry_start = start;
        self.len += header.entry_bytes();
        self.entry_count += 1;
        self.lsn_count += (header.next_lsn().0 - header.lsn.0) as u32;
        start
    }

    /// The body of the entry that [`Self::push`] has put at `start`.
    #[inline]
    pub fn body<'m>(&self, memory: &'m dyn Memory, header: &EntryHeader, start: usize) -> &'m [u8] {
        &memory.bytes(self.slot)[start + ENTRY_HEADER_BYTES..][..header.body_len as usize]
    }

    /// Called after `push`. If `awaited` is set, a client is waiting for the entry, so the
    /// write group must not linger. Otherwise the first pending entry makes it linger until the given time.
    pub fn set_linger(&mut self, awaited: bool, until: Monotonic) {
        let is_first_pending = self.last_entry_start == self.journaled.position;
        if awaited {
            self.linger_until = None;
        } else if is_first_pending {
            self.linger_until = Some(until);
        }
    }

    /// Called when a client is waiting for the followers to receive the last entry.
    pub fn request_offer(&mut self) {
        self.offer.is_requested = true;
    }

    /// Whether there are entries that should be offered now. Lingering entries wait, so that the followers get them in
    /// fewer messages.
    pub fn is_offer_due(&self) -> bool {
        self.offer.end.position < self.len
            && (self.linger_until.is_none() || self.offer.is_requested)
    }

    /// Offers all entries so far to the followers.
    pub fn extend_offer(&mut self) {
        if self.offer.end.position < self.len {
            self.offer =
                Offer { end: self.end(), previous_end: self.offer.end, is_requested: false };
        }
    }

    pub fn offered_end(&self) -> Lsn {
        self.offer.end.lsn
    }

    /// Returns a piece with the offered entries from this LSN on. The piece may begin with some earlier entries.
    pub fn offered_from(&self, from: Lsn) -> Piece {
        let Boundary { lsn, position, .. } = self.offer.previous_end;
        let start = if from >= lsn { position } else { WRITE_GROUP_HEADER_BYTES };
        Piece::new(self.slot, start, self.offer.end.position - start)
    }

    /// LSN after the last entry.
    pub fn end_lsn(&self) -> Lsn {
        Lsn(self.first_lsn.0 + u64::from(self.lsn_count))
    }

    /// Size on disk, in whole blocks.
    pub fn disk_bytes(&self) -> usize {
        self.len.next_multiple_of(BLOCK_BYTES)
    }

    fn end(&self) -> Boundary {
        Boundary { lsn: self.end_lsn(), position: self.len, batches: self.partition_ends.len() }
    }

    /// The entries that are in no fragment yet.
    #[inline]
    pub fn pending(&self) -> Piece {
        Piece::new(self.slot, self.journaled.position, self.len - self.journaled.position)
    }

    pub fn first_pending_lsn(&self) -> Lsn {
        self.journaled.lsn
    }

    /// Called when the journal has accepted the pending entries as a fragment. Also offers them to the followers. Returns
    /// the fragment's range in `partition_ends`.
    pub fn on_journaled(&mut self, position: u64, now: Monotonic) -> Range<usize> {
        self.first_fragment.get_or_insert(FirstFragment { position, at: now });
        self.linger_until = None;
        self.held_until = None;
        self.extend_offer();

        let end = self.end();
        std::mem::replace(&mut self.journaled, end).batches..end.batches
    }

    /// The header for the entries so far. `number` is the write group's number within its segment.
    pub fn header(&self, nonce: u64, number: u64, durable_end: Lsn) -> WriteGroupHeader {
        assert!(self.entry_count > 0, "an empty write group carries no information");
        WriteGroupHeader {
            nonce,
            number,
            position: self.position,
            length: u32::try_from(self.len).expect("a write group fits a slot"),
            entry_count: self.entry_count,
            lsn_count: self.lsn_count,
            first_lsn: self.first_lsn,
            durable_end,
            entries_digest: self.digest.value(),
        }
    }

    /// Writes the header and zeroes the padding.
    pub fn finish(&self, memory: &mut dyn Memory, header: &WriteGroupHeader) {
        let start = Piece::new(self.slot, 0, WRITE_GROUP_HEADER_BYTES);
        memory.piece_mut(start).copy_from_slice(&header.encode());
        if !is_planted(Bug::PaddingNotZeroed) {
            memory.piece_mut(Piece::new(self.slot, self.len, self.disk_bytes() - self.len)).fill(0);
        }
    }
}

/// Predicts the size of the next write group, so that a small one does not pin a large slot.
#[derive(Debug)]
pub struct SizeForecast {
    /// The expected size of the next write group. It rises immediately, but falls slowly.
    bytes: usize,
}

impl SizeForecast {
    pub fn new() -> Self {
        Self { bytes: 4 * BLOCK_BYTES }
    }

    pub fn observe(&mut self, write_group_bytes: usize) {
        // Lower the forecast only slowly. A slot that is too large wastes memory, but a slot that is too small forces a
        // copy.
        let lower = self.bytes - self.bytes / 8;
        self.bytes = write_group_bytes.max(lower);
    }

    /// Bytes to allocate for the next write group.
    pub fn slot_bytes(&self) -> usize {
        slot_bytes(self.bytes).min(WRITE_GROUP_BYTES_TARGET)
    }
}
