//! Drives a repair, advancing on each disk completion or response from another replica.
//!
//! ```text
//! Scanning ─ Reading the damaged range ─ Waiting, for each missing entry ─ Writing
//!    ▲─────────────────────────────────────────────────────────────────────┘
//! ```
//! The repair is finished when a scan reaches the end of the segment, or a range cannot be rebuilt.

use corelog_base::io::disk::{DiskDone, DiskRequest};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::limits::{BLOCK_BYTES, FRAME_BYTES_HARD};
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Epoch, Lsn};

use super::rebuild::{Next, Rebuild};
use super::{Outcome, Repair, RepairContext, Stage};
use crate::format::{WRITE_GROUPS_START, blocks};
use crate::recover::scan::Item;
use crate::state::epochs::Epochs;
use crate::step::{Disk, LogEvent, LogFailure, Purpose};
use crate::store::part_reader::{Part, SCAN_BYTES, read_part};

/// Largest range that is rebuilt in one go, in bytes.
const RANGE_BYTES_MAX: u64 = FRAME_BYTES_HARD as u64 + (1 << 20);
/// If the end of a segment is missing, this many bytes are searched for readable entries.
const TAIL_BYTES: u64 = 1 << 20;

impl Repair {
    /// Continues the scan to the next damaged range.
    pub fn scan_on(&mut self, cx: &mut RepairContext<'_, '_>) {
        self.stage = Stage::Scanning;
        let end = blocks(self.target.end_position);
        match self.scanner.wants().filter(|_| !self.finder.is_done()) {
            Some(position) => self.read(cx, position, SCAN_BYTES.min(end - position)),
            None => self.on_scanned(cx),
        }
    }

    fn read(&mut self, cx: &mut RepairContext<'_, '_>, position: u64, bytes: u64) {
        let file = self.target.file;
        self.job.start(cx.common, cx.io, Purpose::Repair, async move |disk| {
            Ok(Some(read_part(&disk, file, position, bytes).await))
        });
    }

    /// Overwrites a range with the first `len` bytes of `slot`. The disk request takes ownership of the slot.
    fn write(&mut self, cx: &mut RepairContext<'_, '_>, position: u64, slot: Slot, len: u32) {
        self.stage = Stage::Writing;
        let file = self.target.file;
        self.job.start(cx.common, cx.io, Purpose::Repair, async move |disk: Disk| {
            disk.run(DiskRequest::Write { file, position, slot, len }).await?;
            disk.fsync(file).await.or(Err(LogFailure::Flush))?;
            Ok(None)
        });
    }

    /// Called when the in-flight disk request completes.
    pub fn on_done(&mut self, cx: &mut RepairContext<'_, '_>, done: DiskDone) {
        if self.is_abandoned {
            self.job.cancel(cx.io.memory);
        }
        let Some(read) = self.job.on_done(cx.common, cx.io, done) else {
            if !self.job.is_running() {
                self.stage = Stage::Over(Outcome::Abandoned);
            }
            return;
        };
        if let Some(part) = read {
            return self.on_read(cx, &part);
        }
        self.counts.rewritten += 1;
        self.scan_on(cx);
    }

    fn on_read(&mut self, cx: &mut RepairContext<'_, '_>, part: &Part) {
        // Unreadable blocks count as missing. The device may remap them when they are rewritten.
        self.bad_blocks.extend(&part.bad_blocks);
        if self.stage == Stage::Reading {
            // The repair may wait a long time for another replica, so the range counts against the shard's memory.
            if let Some(earlier) = self.old.replace(cx.io.memory.copy_in(&part.bytes)) {
                cx.io.memory.release(earlier.slot);
            }
            return self.rebuild_write_group(cx);
        }

        // Pass each scanned write group to the finder, which checks whether the group is intact and continues the
        // previous group.
        let finder = &mut self.finder;
        self.scanner.feed(part.position, &part.bytes, &mut |item| {
            if let Item::End(write_group) = item {
                finder.on_write_group(&write_group);
            }
        });
        self.scan_on(cx);
    }

    /// Handles the end of the scan, whether or not it found a damaged range.
    fn on_scanned(&mut self, cx: &mut RepairContext<'_, '_>) {
        self.finder.on_end();
        let Some(range) = self.finder.take_found() else {
            // All entries are intact. Blocks between them may still be unreadable.
            let end = self.finder.position();
            match self.bad_blocks.iter().position(|block| *block < end) {
                Some(at) => self.write_zeros(cx, at),
                None => self.stage = Stage::Over(Outcome::Intact),
            }
            return;
        };

        // If the end of the damaged range is unknown, the range extends to the end of the file. Most of that space is
        // unused, so read only the beginning of the range.
        let bytes = if range.is_closed { range.room } else { range.room.min(TAIL_BYTES) };
        let known = self.finder.epoch().map(|epoch| Epochs::of_one(Epoch(epoch)));
        let epochs = self.target.epochs.clone().or(known);
        let position = range.position;
        let has_header = range.header.is_some();

        // A repair needs proof that the entries from another replica are the same ones that were here. The digest in an
        // intact write group header is such proof. Without the header, LSN and epoch identify an entry, as in Raft.
        // There are two places where LSN and epoch are not enough: a segment that the cleaner has rewritten, and a
        // segment's first write group, which holds this replica's own checkpoint.
        let is_provable = has_header
            || epochs.is_some() && position > WRITE_GROUPS_START && !self.target.is_rewritten;
        self.rebuild = Some(Rebuild::new(range, epochs, self.finder.epoch_before()));
        self.first_missing = None;
        if !is_provable || bytes == 0 || bytes > RANGE_BYTES_MAX {
            return self.give_up();
        }

        self.stage = Stage::Reading;
        self.read(cx, position, bytes);
    }

    /// Writes zeros to an unreadable block that contained no entries. This makes the block readable again, so that
    /// larger reads that span the block no longer fail.
    fn write_zeros(&mut self, cx: &mut RepairContext<'_, '_>, at: usize) {
        let position = self.bad_blocks.swap_remove(at);
        self.bad_blocks.retain(|block| *block != position);
        let zeros = cx.io.memory.copy_in(&[0; BLOCK_BYTES]);
        self.write(cx, position, zeros.slot, zeros.len);
    }

    /// Rebuilds the range as far as possible. Then requests the next missing entry, or writes the write group.
    fn rebuild_write_group(&mut self, cx: &mut RepairContext<'_, '_>) {
        self.missing_entry = None;
        let Some(old) = self.old else { return };
        let new = self.room_to_write(cx.io.memory, old.len.into());
        let Some(rebuild) = &mut self.rebuild else { return };
        let (source, target) = cx.io.memory.pair(old.slot, new);

        match rebuild.advance(&source[old.range()], &mut target[..self.new_bytes as usize]) {
            // Recovery found this damage (`is_missing_range`), so the log serves no entry beyond it, not even the ones
            // repaired so far. But another replica may need those repaired entries for its own repair. So stop here,
            // and continue after the log has been reopened.
            Next::EntryMissing { .. }
                if self.target.is_missing_range && self.counts.rewritten > 0 =>
            {
                self.stage = Stage::Over(Outcome::Partial);
            }
            Next::EntryMissing { lsn, header } => {
                self.stage = Stage::Waiting;
                self.first_missing.get_or_insert(lsn);
                self.missing_entry = Some((lsn, header));
                cx.common.events.push_back(LogEvent::EntryMissing { lsn });
            }
            Next::Wrong => self.give_up(),
            Next::Whole { bytes } => {
                let position = rebuild.position();
                self.finder.go_on_behind(rebuild, bytes);
                self.scanner.go_on_at(position + bytes, rebuild.end());
                // The disk request now owns the slot.
                self.new = None;
                self.new_bytes = 0;
                cx.common.counters.bytes_repaired += bytes;

                // Forget the cached positions, because the rebuilt entries may have moved. The write also makes any bad
                // blocks that it covers readable again.
                cx.reads.forget_positions(cx.io.memory, self.target.sequence);
                let written = position..position + bytes;
                self.bad_blocks.retain(|block| !written.contains(block));
                self.write(cx, position, new, bytes as u32);
            }
        }
    }

    /// Accepts the missing entry from another replica. Returns false if the supplied entry is not the one that this
    /// replica had.
    pub fn fill_missing(&mut self, cx: &mut RepairContext<'_, '_>, entry: Piece) -> bool {
        let Some((_, known)) = self.missing_entry else { return false };
        let Some(bytes) = self.bytes_with(entry.len as usize) else { return false };
        if bytes > RANGE_BYTES_MAX {
            self.give_up();
            return false;
        }
        let new = self.room_to_write(cx.io.memory, bytes);
        let (source, target) = cx.io.memory.pair(entry.slot, new);
        let target = &mut target[..self.new_bytes as usize];
        let Some(rebuild) = &mut self.rebuild else { return false };
        let is_filled = rebuild.fill_missing(known.as_ref(), &source[entry.range()], target);
        if is_filled {
            self.counts.filled += 1;
            self.rebuild_write_group(cx);
        }
        is_filled
    }

    /// Called when another replica has only the header of the missing entry. The repair continues if that header
    /// confirms where the entry starts in this replica's file.
    pub fn offer_header(&mut self, cx: &mut RepairContext<'_, '_>, header: &EntryHeader) {
        let old = self.old.map_or(&[][..], |old| cx.io.memory.piece(old));
        if self.rebuild.as_mut().is_some_and(|rebuild| rebuild.locate(old, header)) {
            self.rebuild_write_group(cx);
        }
    }

    /// Marks the missing entry as lost, because no replica has it. `header` is the entry's header, if another replica
    /// can still read it. Returns false and leaves the range unchanged if the marker does not fit or no header is
    /// known.
    pub fn mark_lost(
        &mut self,
        cx: &mut RepairContext<'_, '_>,
        header: Option<EntryHeader>,
    ) -> bool {
        let header = self.missing_entry.and_then(|(_, known)| known).or(header);
        let is_marked = header.is_some_and(|header| self.write_mark(cx.io.memory, &header));
        if is_marked {
            self.counts.marked_lost += 1;
            self.rebuild_write_group(cx);
        } else {
            self.give_up();
        }
        is_marked
    }

    fn write_mark(&mut self, memory: &mut dyn Memory, header: &EntryHeader) -> bool {
        let Some(bytes) = self.bytes_with(header.entry_bytes()) else { return false };
        let new = self.room_to_write(memory, bytes);
        let target = &mut memory.bytes_mut(new)[..self.new_bytes as usize];
        self.rebuild.as_mut().is_some_and(|rebuild| rebuild.mark_lost(header, target))
    }

    /// Size of the write group after adding an entry of this size.
    fn bytes_with(&self, entry_bytes: usize) -> Option<u64> {
        self.rebuild.as_ref().map(|rebuild| rebuild.bytes_with(entry_bytes))
    }

    /// Abandons the damaged range. The range and all entries above it are left unchanged.
    pub fn give_up(&mut self) {
        let range = self.rebuild.as_ref().map(Rebuild::first);
        let from: Lsn = self.first_missing.or(range).unwrap_or(self.target.first);
        self.stage = Stage::Over(Outcome::GivenUp(from));
    }
}
