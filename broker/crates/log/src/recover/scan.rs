//! Scans a segment from the first block to the last, in pieces of any size, and reports all write groups and entries.
//! The bytes may be arbitrary: each step advances by at least one block or entry.
//!
//! At a block boundary, the scanner looks for a write group header that contains this segment's nonce and the current
//! file position. If there is none, it tries the next block, because a power failure can leave a torn write group that
//! is followed by intact ones. A block may hold arbitrary record contents, including a forged header. So a write group
//! is recognized only by the nonce, which no client knows (I34).
//!
//! The scanner is in one of three states: between write groups (`seek`), before an entry's header (`in_write_group`),
//! or inside its body (`in_body`). Each of these functions returns false if it needs the next piece.

use corelog_base::limits::BLOCK_BYTES;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::batch::MARKER_BYTES;
use corelog_protocol::checksum::Crc;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{LaneId, Lsn};
use corelog_protocol::lost::LOST_MARK;

use crate::format::write_group_header::{WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};
use crate::format::{WRITE_GROUPS_START, blocks, header_repair, is_possible};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// An item reported by the scanner.
#[derive(Debug)]
pub enum Item<'a> {
    /// A write group starts.
    Commit { position: u64 },
    /// An entry with an intact header at the expected position. `body` is `None` if the body is damaged or lost. For a
    /// batch, `body` holds only the first bytes, which include the batch header.
    Entry { header: EntryHeader, position: u64, body: Option<&'a [u8]> },
    /// The write group has ended.
    End(ScannedWriteGroup),
}

/// The result of scanning a write group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScannedWriteGroup {
    pub position: u64,
    /// The write group's number within its segment, or 0 if the group has no readable header.
    pub number: u64,
    /// File position at which the write group ends, rounded up to a block boundary.
    pub end_position: u64,
    pub first_lsn: Lsn,
    pub end_lsn: Lsn,
    /// The LSN at which the write group's intact prefix ends.
    pub whole_end: Lsn,
    /// The durable end recorded in the write group's header, or 0 if the group has no readable header.
    pub durable_end: Lsn,
    pub epoch_first: u64,
    /// Epoch of the last entry. If `bound` is false, the later entry headers are not trusted, and this equals
    /// `epoch_first`.
    pub epoch_last: u64,
    /// Number of entries without a readable header. This includes all entries from the first damaged header to the end
    /// of the write group.
    pub lost: u64,
    /// Number of entries with a damaged body.
    pub damaged: u64,
    /// Whether the write group contains an intact log checkpoint.
    pub has_checkpoint: bool,
    /// Whether the write group's header is intact and its digest matches the entries.
    pub bound: bool,
    pub header: Option<WriteGroupHeader>,
}

impl ScannedWriteGroup {
    pub fn is_whole(&self) -> bool {
        self.bound && self.lost == 0 && self.damaged == 0
    }

    /// Whether the entry headers are all well-formed but fail the digest check in the write group header. If so, some
    /// of those headers are really leftover record contents from an earlier use of the file, and there is no way to
    /// tell which ones.
    pub fn has_foreign_entries(&self) -> bool {
        self.header.is_some() && self.lost == 0 && !self.bound
    }
}

/// The write group being scanned.
#[derive(Debug)]
struct Current {
    found: ScannedWriteGroup,
    header: Option<WriteGroupHeader>,
    /// File position at which the entries must end.
    limit: u64,
    digest: Crc,
    entries: u64,
    next_lsn: Lsn,
}

/// The entry whose body is being scanned.
#[derive(Debug)]
struct InBody {
    header: EntryHeader,
    position: u64,
    /// Bytes of the body still to come.
    left: u64,
    /// True until the first byte of the body has been read.
    is_start: bool,
    /// The stored CRC of the body.
    stored: [u8; 4],
    crc: Crc,
    /// Whether the body starts with the lost-entry marker.
    is_marked: bool,
    /// Bytes of the body that are still to be delivered.
    wanted: usize,
}

#[derive(Debug)]
pub struct SegmentScanner {
    lane: LaneId,
    nonce: u64,
    file_end: u64,
    position: u64,
    expected: Option<Lsn>,
    collect: bool,
    current: Option<Current>,
    body: Option<InBody>,
    collected: Vec<u8>,
    /// Whether the last write group found so far has no readable header, or is entirely unreadable.
    has_unreadable_tail: bool,
}

impl SegmentScanner {
    /// Creates a scanner. `expected` is the LSN after the last entry of the previous segments, if known. If `collect`
    /// is set, entry bodies are delivered for the fold.
    pub fn new(
        lane: LaneId,
        nonce: u64,
        file_bytes: u64,
        expected: Option<Lsn>,
        collect: bool,
    ) -> Self {
        Self {
            lane,
            nonce,
            file_end: file_bytes - file_bytes % BLOCK,
            position: WRITE_GROUPS_START,
            expected,
            collect,
            current: None,
            body: None,
            collected: Vec::new(),
            has_unreadable_tail: false,
        }
    }

    /// Whether the last write group with a readable header is followed by an unreadable write group, whose end is
    /// unknown.
    pub fn has_unreadable_tail(&self) -> bool {
        self.has_unreadable_tail
    }

    /// Continues the scan at the block at `position`, where the next entry should have the LSN `expected`.
    pub fn go_on_at(&mut self, position: u64, expected: Lsn) {
        assert!(position.is_multiple_of(BLOCK));
        self.position = position;
        self.expected = Some(expected);
        self.current = None;
        self.body = None;
    }

    /// Position of the next read. `None` at the end of the segment.
    pub fn wants(&self) -> Option<u64> {
        (self.position < self.file_end).then_some(self.position - self.position % BLOCK)
    }

    /// Scans a piece of the file, which starts at or before the position from [`Self::wants`].
    pub fn feed(&mut self, piece_position: u64, piece: &[u8], sink: &mut dyn FnMut(Item<'_>)) {
        let piece_end = piece_position + piece.len() as u64;
        assert!(piece_position <= self.position);
        while self.position < piece_end && self.position < self.file_end {
            let at = (self.position - piece_position) as usize;
            let bytes = &piece[at..];
            let is_last = piece_end >= self.file_end;
            let moved = if self.body.is_some() {
                self.in_body(bytes, sink)
            } else if self.current.is_some() {
                self.in_write_group(bytes, is_last, sink)
            } else {
                self.seek(bytes, is_last, sink)
            };
            if !moved {
                break;
            }
        }
        if self.position >= self.file_end {
            self.end_of_file(sink);
        }
    }

    fn end_of_file(&mut self, sink: &mut dyn FnMut(Item<'_>)) {
        if let Some(body) = self.body.take() {
            // The file is shorter than its header says.
            self.finish_body(&body, false, false, sink);
        }
        if self.current.is_some() {
            self.finish_write_group(sink);
        }
        self.position = self.file_end;
    }

    fn seek(&mut self, bytes: &[u8], is_last: bool, sink: &mut dyn FnMut(Item<'_>)) -> bool {
        assert!(self.position.is_multiple_of(BLOCK));
        if bytes.len() < 2 * WRITE_GROUP_HEADER_BYTES && !is_last {
            return false;
        }

        // A reused file still has the write groups from its previous use. Only the nonce distinguishes those from the
        // write groups of this segment.
        let header = WriteGroupHeader::decode(bytes)
            .or_else(|| header_repair::write_group_header(bytes, self.nonce, self.position))
            .filter(|header| {
                header.nonce == self.nonce
                    && header.position == self.position
                    && header.position + u64::from(header.length) <= self.file_end
            });
        if let Some(header) = header {
            self.begin_write_group(Some(header), header.first_lsn, sink);
            return true;
        }

        // If enough of the header is left to prove that a write group starts here, its entries are scanned without the
        // header.
        let is_commit = header_repair::begins_damaged_write_group(bytes, self.nonce, self.position)
            || is_planted(Bug::ValueTakenForWriteGroup);
        let entries = bytes.get(WRITE_GROUP_HEADER_BYTES..).unwrap_or_default();
        match self.expected {
            Some(expected) if is_commit && self.entry(entries, expected).is_some() => {
                self.begin_write_group(None, expected, sink);
            }
            _ => {
                self.has_unreadable_tail |=
                    header_repair::is_damaged_write_group_header(bytes, self.nonce, self.position);
                self.position += BLOCK;
            }
        }
        true
    }

    fn begin_write_group(
        &mut self,
        header: Option<WriteGroupHeader>,
        first_lsn: Lsn,
        sink: &mut dyn FnMut(Item<'_>),
    ) {
        let position = self.position;
        sink(Item::Commit { position });
        self.has_unreadable_tail = header.is_none();
        self.current = Some(Current {
            found: ScannedWriteGroup {
                position,
                number: header.map_or(0, |header| header.number),
                end_position: position,
                first_lsn,
                end_lsn: header.map_or(first_lsn, |header| header.end_lsn()),
                whole_end: first_lsn,
                durable_end: header.map_or(Lsn(0), |header| header.durable_end),
                epoch_first: 0,
                epoch_last: 0,
                lost: 0,
                damaged: 0,
                has_checkpoint: false,
                bound: false,
                header,
            },
            header,
            limit: header.map_or(self.file_end, |header| position + u64::from(header.length)),
            digest: Crc::new(),
            entries: 0,
            next_lsn: first_lsn,
        });
        self.position += WRITE_GROUP_HEADER_BYTES as u64;
    }

    /// Reads the header of the entry with this LSN. A single wrong bit is corrected.
    fn entry(&self, bytes: &[u8], lsn: Lsn) -> Option<EntryHeader> {
        let header = header_repair::decode_or_correct(bytes, self.lane, lsn);
        header.filter(|header| header.lane == self.lane && header.lsn == lsn && is_possible(header))
    }

    fn in_write_group(
        &mut self,
        bytes: &[u8],
        is_last: bool,
        sink: &mut dyn FnMut(Item<'_>),
    ) -> bool {
        let Some(current) = &self.current else { return false };
        let entry = self.entry(bytes, current.next_lsn);
        let Some(current) = &mut self.current else { return false };

        let is_over = match current.header {
            Some(header) => current.entries == u64::from(header.entry_count),
            // Without a header, the write group's length is unknown. Stop at the next block boundary, because the group
            // may end there, and the bytes after it may be old record contents.
            None => self.position.is_multiple_of(BLOCK),
        };
        if is_over {
            self.finish_write_group(sink);
            return true;
        }
        if bytes.len() < ENTRY_HEADER_BYTES && !is_last {
            return false;
        }

        // Without a usable header, the next entry's position is unknown, so the rest of the write group is lost.
        let fits = |header: &EntryHeader| {
            self.position + header.entry_bytes() as u64 <= current.limit
                && header.epoch.0 >= current.found.epoch_last
        };
        let Some(header) = entry.filter(fits) else {
            self.finish_write_group(sink);
            return true;
        };

        if current.entries == 0 {
            current.found.epoch_first = header.epoch.0;
        }
        current.found.epoch_last = header.epoch.0;
        current.entries += 1;
        current.next_lsn = header.next_lsn();

        // The write group's digest covers the headers as they were written, so a repaired header contributes its
        // corrected CRC.
        let is_repaired = EntryHeader::decode(bytes).is_err();
        let stored: &[u8] = if is_repaired { &header.encode() } else { bytes };
        current.digest.update(&stored[4..8]);

        let wanted = match header.kind {
            _ if !self.collect => 0,
            EntryKind::Padding => 0,
            // The fold needs only the batch header, plus the outcome if the batch is a transaction marker.
            EntryKind::Batch => MARKER_BYTES,
            _ => usize::MAX,
        };
        self.collected.clear();
        self.body = Some(InBody {
            header,
            position: self.position,
            left: u64::from(header.body_len),
            is_start: true,
            stored: [0; 4],
            crc: Crc::new(),
            is_marked: false,
            wanted,
        });
        self.position += ENTRY_HEADER_BYTES as u64;
        true
    }

    fn in_body(&mut self, bytes: &[u8], sink: &mut dyn FnMut(Item<'_>)) -> bool {
        let Some(body) = &mut self.body else { return false };
        let len = bytes.len().min(usize::try_from(body.left).unwrap_or(usize::MAX));
        let mut part = &bytes[..len];
        if body.wanted > 0 {
            let (wanted, _) = part.split_at(part.len().min(body.wanted));
            self.collected.extend_from_slice(wanted);
            body.wanted -= wanted.len();
        }

        if body.is_start {
            // A body is 8-byte aligned and at least 4 bytes long, so the end of a piece never splits the CRC or the
            // lost-entry marker.
            let Some((stored, rest)) = part.split_first_chunk::<4>() else { return false };
            body.stored = *stored;
            body.is_marked = rest.starts_with(&LOST_MARK);
            body.is_start = false;
            part = rest;
        }

        body.crc.update(part);
        body.left -= len as u64;
        self.position += len as u64;

        // A body that is marked as lost matches the CRC stored in the body itself, but not the CRC in the entry header.
        if body.left == 0
            && let Some(body) = self.body.take()
        {
            let stored = u32::from_be_bytes(body.stored);
            let is_sound = stored == body.crc.value();
            let intact = is_sound && stored == body.header.body_crc;
            let is_lost = is_sound && !intact && body.is_marked;
            let intact = intact || is_planted(Bug::BodyChecksumNotChecked);
            self.finish_body(&body, intact, is_lost, sink);
        }
        true
    }

    /// Finishes the entry whose body has been scanned. `is_lost` means that the entry is marked as lost on all
    /// replicas, which does not count as damage.
    fn finish_body(
        &mut self,
        body: &InBody,
        intact: bool,
        is_lost: bool,
        sink: &mut dyn FnMut(Item<'_>),
    ) {
        self.position = body.position + body.header.entry_bytes() as u64;
        if let Some(current) = &mut self.current {
            let is_checkpoint = body.header.is_local() && body.header.kind == EntryKind::Checkpoint;
            current.found.damaged += u64::from(!intact && !is_lost);
            current.found.has_checkpoint |= intact && is_checkpoint;
            // Extend the write group's intact prefix, unless an earlier entry in the group was damaged.
            if (intact || is_lost) && current.found.whole_end == body.header.lsn {
                current.found.whole_end = body.header.next_lsn();
            }
        }
        let bytes = intact.then_some(self.collected.as_slice());
        sink(Item::Entry { header: body.header, position: body.position, body: bytes });
    }

    fn finish_write_group(&mut self, sink: &mut dyn FnMut(Item<'_>)) {
        let Some(current) = self.current.take() else { return };
        let mut found = current.found;
        match current.header {
            Some(header) => {
                let end = header.position + u64::from(header.length);
                found.lost = u64::from(header.entry_count) - current.entries;
                found.bound = found.lost == 0
                    && self.position == end
                    && current.digest.value() == header.entries_digest;
                found.end_position = blocks(end);
            }
            None => {
                // Without a header, the write group ends with its last readable entry.
                found.end_lsn = current.next_lsn;
                found.end_position = blocks(self.position).max(found.position + BLOCK);
            }
        }

        // In a torn write group, old record contents may take the place of the later entries, and only the digest
        // detects that. The first entry header can be trusted, because it is in the same sector as the write group
        // header.
        if !found.bound {
            found.epoch_last = found.epoch_first;
        }
        if found.has_foreign_entries() {
            found.whole_end = found.first_lsn;
            found.has_checkpoint = false;
        }
        self.position = found.end_position;
        self.expected = Some(found.end_lsn);
        sink(Item::End(found));
    }
}
