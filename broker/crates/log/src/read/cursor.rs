//! Scans one segment for a read, entry by entry and piece by piece. The cursor verifies every entry and collects those
//! that a [`Selection`] wants: `partition.rs` selects one partition's batches, and `entries.rs` selects all entries.
//!
//! After a damaged header, the cursor resumes at the next readable write group. It never searches the bytes in between,
//! because they are record contents, in which a client may have hidden well-formed entries (I34).

use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::limits::BLOCK_BYTES;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};
use corelog_protocol::ids::{LaneId, Lsn};

use super::hand_out;
use super::large::Large;
use super::seek::{BlockStart, block_start, entry_header};
use crate::format::write_group_header::WRITE_GROUP_HEADER_BYTES;
use crate::format::{WRITE_GROUPS_START, blocks};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Largest single read, in bytes. Larger entries are assembled from several reads.
pub const READ_BYTES_MAX: u64 = 1 << 20;

/// Part of a segment file in memory.
#[derive(Clone, Copy, Debug)]
pub struct FilePart {
    pub slot: Slot,
    /// Position in the file.
    pub position: u64,
    pub bytes: u64,
}

/// Result of scanning part of the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress<End> {
    /// The next part is needed.
    More,
    /// The read is complete, and has found entries.
    Ready,
    /// The read is complete, but has found no entries.
    Ended(End),
}

/// Decision on one entry.
pub enum Choice<End> {
    Take,
    Skip,
    /// The read has taken enough entries, and ends before this entry.
    Enough,
    /// The read ends here. The reason is reported only if the read has not taken any entry yet.
    End(End),
}

/// Decides which entries a read wants, and provides the reason if the read ends without finding any.
pub trait Selection {
    type End;

    /// Decides what the read does with this entry. `found_bytes` is the total size of the entries taken so far.
    fn choose(&mut self, header: &EntryHeader, found_bytes: u32) -> Choice<Self::End>;

    /// Called when the entry is taken.
    fn on_taken(&mut self, header: &EntryHeader);

    /// Called when the wanted entry is corrupt.
    fn on_corrupt(&self, header: &EntryHeader) -> Self::End;

    /// Called when the wanted entry is marked as lost on all replicas. If this returns `None`, the read takes the
    /// marker like any other entry.
    fn on_marked_lost(&self, header: &EntryHeader) -> Option<Self::End>;

    /// Called when the entries from `next` up to `found` are missing. Returning `None` continues the read after them.
    fn on_missing(&mut self, next: Lsn, found: Lsn) -> Option<Self::End>;

    /// Called when the readable part of the segment ends without reaching the entry `next`.
    fn on_end(&self, next: Lsn) -> Self::End;

    /// True if the entry `next` and all later entries must not be served.
    fn is_past_end(&self, next: Lsn) -> bool;
}

#[derive(Debug)]
pub struct SegmentCursor {
    lane: LaneId,
    nonce: u64,
    position: u64,
    /// File position at which the readable part of the segment ends.
    end_position: u64,
    /// LSN of the entry at `position`, or of the next write group.
    next_lsn: Lsn,
    expects: Expects,
    /// Set if the cursor's position came from an index entry and has not been verified yet. A repair may have moved the
    /// log entry that the index points to. In that case the cursor restarts at the segment's first write group. The
    /// value is the first LSN of that write group.
    is_at_index_entry: Option<Lsn>,
    /// Minimum size of the next read, in bytes.
    read_bytes_min: u64,
    /// Bytes of the entries taken so far.
    found_bytes: u32,
    large: Option<Large>,
}

/// The kind of header that the cursor expects at its position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Expects {
    /// The next write group. The position is a block boundary.
    Commit,
    /// The next entry in a write group. The group's end position is known if the cursor has read its header.
    Entry { write_group_end: Option<u64> },
}

/// Where a cursor stopped. The position alone is not enough to resume, because after damage it may be inside a record.
#[derive(Clone, Copy, Debug)]
pub struct Bookmark {
    position: u64,
    next_lsn: Lsn,
    expects: Expects,
}

impl Bookmark {
    pub fn next_lsn(&self) -> Lsn {
        self.next_lsn
    }
}

impl SegmentCursor {
    pub fn new(lane: LaneId, nonce: u64, end_position: u64) -> Self {
        Self {
            lane,
            nonce,
            position: end_position,
            end_position,
            next_lsn: Lsn(0),
            expects: Expects::Commit,
            is_at_index_entry: None,
            read_bytes_min: 0,
            found_bytes: 0,
            large: None,
        }
    }

    /// Resumes where another cursor stopped.
    pub fn start_at(&mut self, Bookmark { position, next_lsn, expects }: Bookmark) {
        self.position = position;
        self.next_lsn = next_lsn;
        self.expects = expects;
    }

    /// Starts at an index entry. `first_lsn` is the segment's first LSN.
    pub fn start_at_index_entry(&mut self, position: u64, next_lsn: Lsn, first_lsn: Lsn) {
        self.start_at(Bookmark {
            position,
            next_lsn,
            expects: Expects::Entry { write_group_end: None },
        });
        self.is_at_index_entry = Some(first_lsn);
    }

    /// Starts at the segment's first write group, which begins at `first_lsn`.
    pub fn start_at_first_write_group(&mut self, first_lsn: Lsn) {
        self.position = WRITE_GROUPS_START;
        self.next_lsn = first_lsn;
        self.expects = Expects::Commit;
    }

    /// Returns the position for a later read to resume at, or `None` if the cursor is past the last write group. If the
    /// result is `None` although more entries were expected, the next entry's header is damaged.
    pub fn bookmark(&self) -> Option<Bookmark> {
        let Self { position, next_lsn, expects, .. } = *self;
        (position < self.end_position).then_some(Bookmark { position, next_lsn, expects })
    }

    pub fn end_position(&self) -> u64 {
        self.end_position
    }

    pub fn next_lsn(&self) -> Lsn {
        self.next_lsn
    }

    /// The block-aligned position of the next read, and the minimum number of bytes to read.
    pub fn next_read(&self) -> (u64, u64) {
        (self.position - self.position % BLOCK, self.read_bytes_min)
    }

    /// Scans part of the file, and adds the wanted entries to `pieces`.
    pub fn feed<S: Selection>(
        &mut self,
        selection: &mut S,
        memory: &mut dyn Memory,
        part: FilePart,
        pieces: &mut Vec<Piece>,
    ) -> Progress<S::End> {
        self.read_bytes_min = 0;
        if let Some(large) = self.large.take() {
            return self.feed_large(selection, memory, part, large, pieces);
        }

        let mut run: Option<Piece> = None;
        let progress = loop {
            match self.step(selection, memory, part) {
                Step::Moved => {}
                Step::Take(entry) => match &mut run {
                    // Adjacent entries are returned as one piece.
                    Some(piece) if piece.range().end == entry.range().start => {
                        piece.len += entry.len
                    }
                    _ => {
                        if let Some(piece) = run.replace(entry) {
                            hand_out(memory, piece, pieces);
                        }
                    }
                },
                Step::Done(progress) => break progress,
            }
        };

        if let Some(piece) = run {
            hand_out(memory, piece, pieces);
        }
        if matches!(progress, Progress::Ready) {
            compact(memory, part.slot, self.found_bytes as usize, pieces);
        }
        progress
    }

    /// Handles the next write group header or entry.
    fn step<S: Selection>(
        &mut self,
        selection: &mut S,
        memory: &mut dyn Memory,
        part: FilePart,
    ) -> Step<S::End> {
        if selection.is_past_end(self.next_lsn) || self.position >= self.end_position {
            return self.end(selection.on_end(self.next_lsn));
        }
        let part_end = part.position + part.bytes;
        if self.position >= part_end {
            return self.need_more();
        }

        let at = (self.position - part.position) as usize;
        let bytes = &memory.bytes(part.slot)[at..part.bytes as usize];
        let is_last = part_end >= self.end_position;
        match self.expects {
            Expects::Commit => return self.seek(selection, bytes),
            Expects::Entry { write_group_end: Some(end) } if self.position >= end => {
                return self.leave_write_group();
            }
            Expects::Entry { .. } => {}
        }
        if bytes.len() < ENTRY_HEADER_BYTES && !is_last {
            return self.need_more();
        }

        // If the index entry turns out to be wrong, restart at the segment's first write group, so that a bad index
        // never makes a log entry unreadable.
        let found = entry_header(bytes, self.lane, self.next_lsn);
        if let Some(first_lsn) = self.is_at_index_entry.take()
            && found.is_none()
        {
            self.start_at_first_write_group(first_lsn);
            return Step::Done(Progress::More);
        }
        let Some((header, is_corrected)) = found else {
            // The write group ends here, or a header is damaged. Continue with the next write group.
            return self.leave_write_group();
        };

        match selection.choose(&header, self.found_bytes) {
            Choice::Take => {}
            Choice::Skip => {
                self.step_over(&header);
                return Step::Moved;
            }
            Choice::Enough => return Step::Done(Progress::Ready),
            Choice::End(end) => return self.end(end),
        }

        let entry_bytes = header.entry_bytes();
        if entry_bytes > bytes.len() {
            return self.want_whole(selection, memory, &header);
        }
        let body = &bytes[ENTRY_HEADER_BYTES..ENTRY_HEADER_BYTES + header.body_len as usize];
        if header.check_body(body).is_err() && !is_planted(Bug::BodyChecksumNotChecked) {
            // A batch that was lost on all replicas has a marker in place of its body, and the marker also fails the
            // checksum. A consumer's read ends at the marker, but a follower's read copies it.
            let end = match header.is_lost(body) {
                true => selection.on_marked_lost(&header),
                false => Some(selection.on_corrupt(&header)),
            };
            if let Some(end) = end {
                return self.end(end);
            }
        }

        // No checksum covers the padding, and readers expect zeros there.
        let padding = at + ENTRY_HEADER_BYTES + header.body_len as usize..at + entry_bytes;
        memory.bytes_mut(part.slot)[padding].fill(0);
        if is_corrected {
            // The corrected header is served, not the damaged one.
            let target = &mut memory.bytes_mut(part.slot)[at..at + ENTRY_HEADER_BYTES];
            target.copy_from_slice(&header.encode());
        }

        self.found_bytes += entry_bytes as u32;
        self.step_over(&header);
        selection.on_taken(&header);
        Step::Take(Piece::new(part.slot, at, entry_bytes))
    }

    /// Ends the read. The result is `Ready` if any entry was taken, and otherwise carries the reason `end`.
    fn end<End>(&self, end: End) -> Step<End> {
        Step::Done(if self.found_bytes > 0 { Progress::Ready } else { Progress::Ended(end) })
    }

    /// Ends the read if it has found any entry, else asks for the next part of the file.
    fn need_more<End>(&self) -> Step<End> {
        Step::Done(if self.found_bytes > 0 { Progress::Ready } else { Progress::More })
    }

    fn step_over(&mut self, header: &EntryHeader) {
        self.position += header.entry_bytes() as u64;
        self.next_lsn = header.next_lsn();
    }

    /// Looks for a write group at this block.
    fn seek<S: Selection>(&mut self, selection: &mut S, bytes: &[u8]) -> Step<S::End> {
        let write_group_end = match block_start(bytes, self.nonce, self.position) {
            BlockStart::Commit(header) => {
                if header.first_lsn < self.next_lsn && header.end_lsn() <= self.next_lsn {
                    // Skip the write group, because the cursor has already seen all its entries.
                    self.position += blocks(u64::from(header.length));
                    return Step::Moved;
                }
                if header.first_lsn > self.next_lsn
                    && let Some(end) = selection.on_missing(self.next_lsn, header.first_lsn)
                {
                    return self.end(end);
                }
                self.next_lsn = header.first_lsn;
                Some(self.position + u64::from(header.length))
            }
            BlockStart::DamagedWriteGroup => None,
            BlockStart::Nothing => {
                self.position += BLOCK;
                return Step::Moved;
            }
        };
        self.position += WRITE_GROUP_HEADER_BYTES as u64;
        self.expects = Expects::Entry { write_group_end };
        Step::Moved
    }

    /// Moves to the next block boundary, where another write group may begin.
    fn leave_write_group<End>(&mut self) -> Step<End> {
        self.position = blocks(self.position);
        self.expects = Expects::Commit;
        Step::Moved
    }

    /// Called when a wanted entry extends beyond the part of the file that is in memory. Arranges to read the entry
    /// again from its first block, in several parts if it is very large.
    fn want_whole<S: Selection>(
        &mut self,
        selection: &S,
        memory: &mut dyn Memory,
        header: &EntryHeader,
    ) -> Step<S::End> {
        let entry_bytes = header.entry_bytes() as u64;
        // The read ends here in two cases. If the read has already taken entries, `end` returns them and ignores the
        // `on_corrupt` result, and the next read starts with this entry. The read also ends if the entry extends beyond
        // the segment's readable part. In that case the entry really is corrupt.
        if self.found_bytes > 0 || self.position + entry_bytes > self.end_position {
            return self.end(selection.on_corrupt(header));
        }
        let need = blocks(self.position % BLOCK + entry_bytes);
        self.read_bytes_min = need.min(READ_BYTES_MAX);
        if need > READ_BYTES_MAX {
            self.large = Some(Large::new(memory, header));
        }
        Step::Done(Progress::More)
    }

    fn feed_large<S: Selection>(
        &mut self,
        selection: &mut S,
        memory: &mut dyn Memory,
        part: FilePart,
        mut large: Large,
        pieces: &mut Vec<Piece>,
    ) -> Progress<S::End> {
        let at = (self.position - part.position) as usize;
        self.position += large.feed(memory, Piece::new(part.slot, at, part.bytes as usize - at));
        if !large.is_whole() {
            self.large = Some(large);
            self.read_bytes_min = READ_BYTES_MAX;
            return Progress::More;
        }

        let header = large.header;
        large.rewrite_header_and_padding(memory);
        if !large.is_intact(memory) {
            let end = match large.is_lost(memory) {
                true => selection.on_marked_lost(&header),
                false => Some(selection.on_corrupt(&header)),
            };
            if let Some(end) = end {
                memory.release(large.slot);
                return Progress::Ended(end);
            }
        }

        self.found_bytes = header.entry_bytes() as u32;
        self.next_lsn = header.next_lsn();
        selection.on_taken(&header);
        pieces.push(Piece::new(large.slot, 0, header.entry_bytes()));
        Progress::Ready
    }

    /// Releases the memory of an entry that is being assembled.
    pub fn release(&mut self, memory: &mut dyn Memory) {
        if let Some(large) = self.large.take() {
            memory.release(large.slot);
        }
    }
}

/// Result of one step of the cursor.
enum Step<End> {
    Moved,
    Take(Piece),
    Done(Progress<End>),
}

/// Copies the entries to a smaller slot if they fill at most half of their current slot, so that a slow reader does not
/// pin a large slot for a few entries.
fn compact(memory: &mut dyn Memory, slot: Slot, bytes: usize, pieces: &mut Vec<Piece>) {
    if bytes * 2 > memory.capacity(slot) {
        return;
    }
    let target = memory.allocate(bytes);
    let mut at = 0;
    for piece in pieces.drain(..) {
        let (source, copy) = memory.pair(piece.slot, target);
        let part = &source[piece.range()];
        copy[at..at + part.len()].copy_from_slice(part);
        at += part.len();
        memory.release(piece.slot);
    }
    pieces.push(Piece::new(target, 0, at));
}
