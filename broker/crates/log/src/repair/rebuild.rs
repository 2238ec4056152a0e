//! Rebuilds a damaged range of a segment. The sources are the range's readable entries and entries fetched from other
//! replicas. It works on two memory buffers and does no I/O.
//!
//! ```text
//! old   │ header │ 41 │ 42 │ ~~ │ 44 │ ~~ │ zeros │        ~~ unreadable
//! new   │ header │ 41 │ 42 │ 43 │ 44 │ 45 │ zeros │        43 and 45 came from another replica
//! ```
//! If the write group's header is readable, the result equals the original, byte for byte, and the header's digest
//! proves that. If the header is unreadable, the range becomes a single write group, even if it originally held
//! several.
//!
//! The old bytes are read only at positions where an entry is known to begin. Any other position may be inside a
//! record's value, where a client may have hidden a well-formed entry (I34).

use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::checksum::Crc;
use corelog_protocol::entry::{
    ENTRY_ALIGNMENT, ENTRY_HEADER_BYTES, EntryHeader, EntryKind, GAP_BODY,
};
use corelog_protocol::ids::{Epoch, LaneId, Lsn};

use crate::format::write_group_header::{WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};
use crate::format::{blocks, header_repair, is_possible};
use crate::state::epochs::Epochs;

/// A damaged range, and the entries that belong there.
#[derive(Clone, Debug)]
pub struct DamagedRange {
    pub lane: LaneId,
    pub nonce: u64,
    /// File position of the range's first block.
    pub position: u64,
    /// Number of bytes from the start of the range to the next intact write group.
    pub room: u64,
    /// Entries that belong here: from `first` up to `end`.
    pub first: Lsn,
    pub end: Lsn,
    /// The log was truncated at this LSN. No other replica has the entries from here on, and no reader needs them.
    pub void_from: Lsn,
    /// Whether the range is known to end at the next intact write group and to hold only these entries. If so, any
    /// space left after the rebuilt entries is zeroed.
    pub is_closed: bool,
    /// Header of the only write group in the range, if it is readable.
    pub header: Option<WriteGroupHeader>,
    /// Number of the write group in the segment, for a new header.
    pub number: u64,
    /// Whether the range is known to have held a single write group. If so, its entries keep their positions.
    pub is_one_write_group: bool,
}

/// Next step of the rebuild.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// The write group is complete. `bytes` is the amount to write, in whole blocks.
    Whole { bytes: u64 },
    /// This entry is missing. `header` is its header, if that is readable.
    EntryMissing { lsn: Lsn, header: Option<EntryHeader> },
    /// The range cannot be rebuilt, because an entry differs from the original or does not fit.
    Wrong,
}

/// The readable part of an entry, for another replica that has requested the entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Salvaged<'a> {
    Whole(&'a [u8]),
    Header(EntryHeader),
}

/// A damaged range that is being rebuilt.
#[derive(Debug)]
pub struct Rebuild {
    range: DamagedRange,
    /// Expected epoch of each entry, if known.
    epochs: Option<Epochs>,
    /// Where the next entry is expected in the old bytes. The next field is where that entry goes in the new bytes.
    source: usize,
    target: usize,
    boundary: Boundary,
    next: Lsn,
    epoch: Epoch,
    count: u32,
    digest: Crc,
}

/// Whether the read position in the damaged bytes is known to be an entry boundary.
///
/// With an intact write group header, each entry's size gives the position of the next one. Without that header, the
/// damage may have hidden the end of a write group and its padding. A computed position is then only a guess, until
/// another replica supplies an entry whose header matches the bytes at that position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Boundary {
    /// The previous entry ended here.
    Certain,
    /// Another replica has supplied the previous entry. If the damaged bytes contain that entry's header at the
    /// position where the entry should begin, the position after that entry is a confirmed boundary.
    Behind(EntryHeader),
    Unknown,
}

impl Rebuild {
    /// Starts rebuilding a range. `epoch` is the epoch of the entry before the range.
    pub fn new(range: DamagedRange, epochs: Option<Epochs>, epoch: Epoch) -> Self {
        let next = range.first;
        let boundary = if range.header.is_some() { Boundary::Certain } else { Boundary::Unknown };
        Self {
            range,
            epochs,
            source: WRITE_GROUP_HEADER_BYTES,
            target: WRITE_GROUP_HEADER_BYTES,
            boundary,
            next,
            epoch,
            count: 0,
            digest: Crc::new(),
        }
    }

    /// File position of the range.
    pub fn position(&self) -> u64 {
        self.range.position
    }

    /// The LSN after the last entry in the range.
    pub fn end(&self) -> Lsn {
        self.range.end
    }

    /// LSN of the first entry of the range.
    pub fn first(&self) -> Lsn {
        self.range.first
    }

    /// Epoch of the last entry so far.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Memory needed after adding an entry of this size, rounded up to whole blocks.
    pub fn bytes_with(&self, entry_bytes: usize) -> u64 {
        blocks((self.target + entry_bytes) as u64)
    }

    fn is_over(&self) -> bool {
        match &self.range.header {
            Some(header) => self.count == header.entry_count,
            None => self.next == self.range.end,
        }
    }

    /// Copies readable entries from the old bytes, up to the first one that is missing. `new` must have space for all
    /// of `old`.
    pub fn advance(&mut self, old: &[u8], new: &mut [u8]) -> Next {
        self.check_boundary(old);
        while !self.is_over() {
            let Some((header, at)) = self.find(old) else {
                if self.next >= self.range.end.min(self.range.void_from) {
                    // The unreadable entry is local or was truncated, so no other replica can supply it.
                    return Next::Wrong;
                }
                return Next::EntryMissing { lsn: self.next, header: None };
            };
            if at != self.source && self.count > 0 {
                // The entry belongs to the next write group, so end the range here and leave that group in place. If
                // that group's entries were moved, a power failure during the write could lose all of them.
                self.range.end = self.next;
                self.range.is_closed = false;
                break;
            }

            let body_start = at + ENTRY_HEADER_BYTES;
            let body = old.get(body_start..body_start + header.body_len as usize);
            // All gap entries have the same body, so a damaged one can be restored without another replica.
            let body = if header.kind == EntryKind::Gap { Some(&GAP_BODY[..]) } else { body };
            let is_sound = |body: &&[u8]| header.check_body(body).is_ok() || header.is_lost(body);
            self.source = at;
            self.boundary = Boundary::Certain;
            let Some(body) = body.filter(is_sound) else {
                if header.is_local() || header.lsn >= self.range.void_from {
                    // No other replica has this entry, but it is not needed either: it is a local entry whose content
                    // is duplicated elsewhere, or it was truncated. Mark it as lost.
                    if !self.put_lost(&header, new) {
                        return Next::Wrong;
                    }
                    continue;
                }
                return Next::EntryMissing { lsn: header.lsn, header: Some(header) };
            };

            if !self.put(&header, body, new) {
                return Next::Wrong;
            }
        }
        self.finish(new)
    }

    /// Determines whether an entry starts at `source`, if that is still undecided.
    fn check_boundary(&mut self, old: &[u8]) {
        let is_certain = match self.boundary {
            Boundary::Certain => true,
            Boundary::Behind(previous) => {
                let start = self.source - previous.entry_bytes();
                self.header_at(old, start, previous.lsn) == Some(previous)
            }
            Boundary::Unknown => self.count == 0 && self.begins_damaged_write_group(old, 0),
        };
        self.boundary = if is_certain { Boundary::Certain } else { Boundary::Unknown };
    }

    /// Called when another replica has only the header of the missing entry. Returns true if the same header is found
    /// at the guessed position, which confirms the guess. The body can then be read from there, and it may be the only
    /// intact copy left.
    pub fn locate(&mut self, old: &[u8], header: &EntryHeader) -> bool {
        let is_found = self.boundary == Boundary::Unknown
            && self.continues_at(self.source)
            && self.header_at(old, self.source, self.next) == Some(*header)
            && self.may_be_next(header);
        if is_found {
            self.boundary = Boundary::Certain;
        }
        is_found
    }

    fn begins_damaged_write_group(&self, old: &[u8], block: usize) -> bool {
        let bytes = old.get(block..).unwrap_or_default();
        header_repair::begins_damaged_write_group(
            bytes,
            self.range.nonce,
            self.range.position + block as u64,
        )
    }

    /// Reads an entry header in the old bytes. A single wrong bit is corrected.
    fn header_at(&self, old: &[u8], at: usize, lsn: Lsn) -> Option<EntryHeader> {
        header_repair::decode_or_correct(old.get(at..)?, self.range.lane, lsn)
    }

    /// Whether the write group is known to continue at `at`, where one of its entries ended. Without the group's
    /// header, any block boundary could be the end of the group.
    fn continues_at(&self, at: usize) -> bool {
        self.range.header.is_some() || !at.is_multiple_of(BLOCK_BYTES)
    }

    /// Finds the next entry's header in the old bytes, either after the last entry or at the start of another write
    /// group.
    fn find(&self, old: &[u8]) -> Option<(EntryHeader, usize)> {
        let is_here = self.boundary == Boundary::Certain && self.continues_at(self.source);
        let block = self.source.next_multiple_of(BLOCK_BYTES);
        let is_in_next_write_group =
            self.range.header.is_none() && self.begins_damaged_write_group(old, block);

        let places = [
            is_here.then_some(self.source),
            is_in_next_write_group.then_some(block + WRITE_GROUP_HEADER_BYTES),
        ];
        places.into_iter().flatten().find_map(|at| {
            let header = self.header_at(old, at, self.next)?;
            self.may_be_next(&header).then_some((header, at))
        })
    }

    fn may_be_next(&self, header: &EntryHeader) -> bool {
        let epochs = self.epochs.as_ref();
        // The entry must have the epoch that the log knows for its LSN. Truncated entries and local entries cannot be
        // checked in this way. A local entry concerns only this replica's files and takes no LSN.
        let is_of_epoch = header.is_local()
            || header.lsn >= self.range.void_from
            || epochs.is_none_or(|epochs| epochs.of(header.lsn) == Some(header.epoch));
        header.lane == self.range.lane
            && header.lsn == self.next
            && header.epoch >= self.epoch
            && is_possible(header)
            && is_of_epoch
    }

    /// The readable part of an entry, from the rebuilt or the old bytes. Returns `None` if an earlier header is
    /// unreadable.
    pub fn salvaged_entry<'a>(
        &self,
        old: &'a [u8],
        new: &'a [u8],
        lsn: Lsn,
    ) -> Option<Salvaged<'a>> {
        let is_put = lsn < self.next && self.range.first <= lsn;
        let (bytes, mut at) = match is_put {
            true => (new.get(..self.target)?, WRITE_GROUP_HEADER_BYTES),
            false if self.boundary == Boundary::Certain => (old, self.source),
            false => return None,
        };
        if !(self.range.first..self.range.end).contains(&lsn) {
            return None;
        }

        while is_put || self.continues_at(at) {
            let rest = bytes.get(at..)?;
            let header = EntryHeader::decode(rest).ok()?;
            let entry = rest.get(..header.entry_bytes())?;
            if header.lsn == lsn && header.lane == self.range.lane && !header.is_local() {
                let body = &entry[ENTRY_HEADER_BYTES..][..header.body_len as usize];
                return Some(match header.check_body(body) {
                    Ok(()) => Salvaged::Whole(entry),
                    Err(_) => Salvaged::Header(header),
                });
            }
            at += header.entry_bytes();
        }
        None
    }

    /// Adds a missing entry from another replica. Returns false if the supplied entry is not the one that this replica
    /// had.
    pub fn fill_missing(
        &mut self,
        known: Option<&EntryHeader>,
        entry: &[u8],
        new: &mut [u8],
    ) -> bool {
        let Ok(header) = EntryHeader::decode(entry) else { return false };
        let body = entry.get(ENTRY_HEADER_BYTES..ENTRY_HEADER_BYTES + header.body_len as usize);
        let Some(body) = body.filter(|body| header.check_body(body).is_ok()) else { return false };
        let is_it = known.is_none_or(|known| *known == header) && self.may_be_next(&header);
        // Only the write group's digest or the entry's epoch can prove that the supplied entry is the one that this
        // replica had.
        let is_provable = known.is_some() || self.epochs.is_some() || self.range.header.is_some();
        // A gap entry stands for entries that a cleaner has removed, and each replica cleans independently. Only the
        // digest in the write group header can prove that this replica had the same gap.
        let is_shared = header.kind != EntryKind::Gap || self.range.header.is_some();
        let is_put =
            is_it && is_provable && is_shared && !header.is_local() && self.put(&header, body, new);
        if is_put {
            self.on_supplied(header);
        }
        is_put
    }

    /// Called after adding an entry that did not come from the old bytes. Without a write group header, the original
    /// may have been at a different position, so the next entry boundary is no longer certain.
    fn on_supplied(&mut self, header: EntryHeader) {
        if self.range.header.is_none() {
            self.boundary = Boundary::Behind(header);
        }
    }

    /// Adds an entry that is lost on all replicas. The entry keeps its header, and its body is replaced with a
    /// lost-entry marker. Returns false if the body is too short to hold the marker.
    pub fn mark_lost(&mut self, header: &EntryHeader, new: &mut [u8]) -> bool {
        let is_put = self.put_lost(header, new);
        if is_put {
            self.on_supplied(*header);
        }
        is_put
    }

    fn put_lost(&mut self, header: &EntryHeader, new: &mut [u8]) -> bool {
        let mut body = vec![0; header.body_len as usize];
        self.may_be_next(header)
            && header.write_lost_body(&mut body)
            && self.put(header, &body, new)
    }

    fn put(&mut self, header: &EntryHeader, body: &[u8], new: &mut [u8]) -> bool {
        let bytes = header.entry_bytes();
        let end = self.target + bytes;
        // The new write group must not extend into the intact write group that follows.
        let room = match &self.range.header {
            Some(header) => header.length as usize,
            None => self.range.room as usize,
        };
        let Some(target) = new.get_mut(self.target..end).filter(|_| end <= room) else {
            return false;
        };

        let encoded = header.encode();
        let (head, rest) = target.split_at_mut(ENTRY_HEADER_BYTES);
        head.copy_from_slice(&encoded);
        rest.fill(0);
        rest[..body.len()].copy_from_slice(body);

        // The write group's digest covers the checksum of each entry's header.
        self.digest.update(&encoded[4..8]);
        self.source += bytes;
        self.target = end;
        self.next = header.next_lsn();
        self.epoch = header.epoch;
        self.count += 1;

        true
    }

    /// True if a record in the rebuilt entries contains what looks like an entry header.
    fn has_hidden_header(&self, new: &[u8]) -> bool {
        let mut next_entry = WRITE_GROUP_HEADER_BYTES;
        for at in (WRITE_GROUP_HEADER_BYTES..self.target).step_by(ENTRY_ALIGNMENT) {
            if at == next_entry {
                let Ok(header) = EntryHeader::decode(&new[at..]) else { return true };
                next_entry += header.entry_bytes();
            } else if header_repair::resembles_entry_header(&new[at..self.target], self.range.lane)
            {
                return true;
            }
        }
        false
    }

    /// Completes the write group by writing the header before the entries and zeros after them.
    fn finish(&mut self, new: &mut [u8]) -> Next {
        // If the rebuilt entries have moved, the segment's index may point into the middle of an entry, and a reader
        // would accept any valid header that it finds there. So if a record contains something that looks like an entry
        // header, give up on the in-place repair. The whole segment is then replaced instead.
        let is_in_place = self.range.is_one_write_group
            || self.boundary == Boundary::Certain && self.source == self.target;
        if !is_in_place && self.has_hidden_header(new) {
            return Next::Wrong;
        }

        let header = match self.range.header {
            Some(header) => {
                // The old header stays, so it must describe exactly the rebuilt entries.
                let is_as_it_was = header.length as usize == self.target
                    && header.entries_digest == self.digest.value()
                    && header.end_lsn() == self.next;
                if !is_as_it_was {
                    return Next::Wrong;
                }
                header
            }
            None => WriteGroupHeader {
                nonce: self.range.nonce,
                number: self.range.number,
                position: self.range.position,
                length: self.target as u32,
                entry_count: self.count,
                lsn_count: match u32::try_from(self.next.0 - self.range.first.0) {
                    Ok(count) => count,
                    Err(_) => return Next::Wrong,
                },
                first_lsn: self.range.first,
                durable_end: self.range.first,
                entries_digest: self.digest.value(),
            },
        };

        let bytes = blocks(self.target as u64);
        // The write covers the whole range, including blocks that the device could not read.
        let bytes = if self.range.is_closed { bytes.max(self.range.room) } else { bytes };
        let Some(new) = new.get_mut(..bytes as usize) else { return Next::Wrong };
        new[..WRITE_GROUP_HEADER_BYTES].copy_from_slice(&header.encode());
        new[self.target..].fill(0);
        Next::Whole { bytes }
    }
}
