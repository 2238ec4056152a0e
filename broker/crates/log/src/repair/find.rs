//! Finds a segment's first damaged range from a scan of its write groups. Missing entries are either between two intact
//! write groups or after the last one.

use corelog_protocol::ids::{Epoch, LaneId, Lsn};

use super::rebuild::{DamagedRange, Rebuild};
use crate::format::WRITE_GROUPS_START;
use crate::recover::scan::ScannedWriteGroup;

/// Follows the scan up to the first damaged range.
#[derive(Debug)]
pub struct DamageFinder {
    lane: LaneId,
    nonce: u64,
    /// Next entry that the scan should find.
    next: Lsn,
    /// The LSN after the last entry that the segment should hold. Those entries end at `end_position` in the file.
    end: Lsn,
    end_position: u64,
    /// The file position after the last intact write group. The next field is the number of the write group that should
    /// follow.
    position: u64,
    number: u64,
    /// Epochs of the entries before and after the missing ones.
    epoch_before: u64,
    epoch_after: Option<u64>,
    found: Option<DamagedRange>,
}

impl DamageFinder {
    pub fn new(lane: LaneId, nonce: u64, first: Lsn, end: Lsn, end_position: u64) -> Self {
        Self {
            lane,
            nonce,
            next: first,
            end,
            end_position,
            position: WRITE_GROUPS_START,
            number: 0,
            epoch_before: 0,
            epoch_after: None,
            found: None,
        }
    }

    /// True if a damaged range was found, or all entries are intact.
    pub fn is_done(&self) -> bool {
        self.found.is_some() || self.next >= self.end
    }

    /// Handles the next write group from the scan.
    pub fn on_write_group(&mut self, write_group: &ScannedWriteGroup) {
        if self.is_done() {
            return;
        }

        let is_next = write_group.first_lsn == self.next;
        // There is a hole in the LSNs, so the missing entries were between the last intact write group and this one.
        if write_group.first_lsn > self.next
            && (write_group.is_whole() || write_group.header.is_some())
        {
            // The epoch of this write group's first entry bounds the epoch of the missing entries. That works even if
            // the first entry is a local one, such as padding, because a local entry has the epoch of the entry before
            // it.
            self.epoch_after = (write_group.epoch_first > 0).then_some(write_group.epoch_first);
            return self.miss(write_group.first_lsn, write_group.position, Some(write_group));
        }
        // A truncation leaves its entries in the file, so a write group can extend beyond `end`. Only the entries below
        // `end` must be intact. `whole_end` is where the write group's intact prefix ends.
        if is_next && write_group.end_lsn > self.end && write_group.whole_end >= self.end {
            self.next = self.end;
            return;
        }
        // Ignore a write group if it is stale, or if it has no header to prove where it belongs. If entries are
        // missing, a later write group will mark the end of the damaged range.
        if !is_next {
            return;
        }

        let is_local = write_group.end_lsn == write_group.first_lsn;
        // Skip an intact write group. Also skip a damaged group that has only local entries, because no other replica
        // could supply those entries. Skipping a damaged group requires a readable group header, which says where the
        // group ends.
        if write_group.is_whole() || is_local && write_group.header.is_some() {
            self.next = write_group.end_lsn;
            self.position = write_group.end_position;
            self.number = write_group.number + 1;
            self.epoch_before = write_group.epoch_last.max(self.epoch_before);
        } else if let Some(header) = write_group.header {
            // A write group with an intact header is repaired individually.
            self.found = Some(DamagedRange {
                lane: self.lane,
                nonce: self.nonce,
                position: write_group.position,
                room: write_group.end_position - write_group.position,
                first: write_group.first_lsn,
                end: write_group.end_lsn,
                void_from: self.end,
                is_closed: true,
                header: Some(header),
                number: write_group.number,
                is_one_write_group: true,
            });
        }
    }

    /// Called when the scan reaches the end of the segment. Any entries not found by then are missing.
    pub fn on_end(&mut self) {
        if !self.is_done() {
            let end = self.end;
            let position = self.end_position;
            self.miss(end, position, None);
        }
    }

    /// Records a range that contains no intact write group. `behind` is the write group that starts where the range
    /// ends.
    fn miss(&mut self, end: Lsn, end_position: u64, behind: Option<&ScannedWriteGroup>) {
        self.found = Some(DamagedRange {
            lane: self.lane,
            nonce: self.nonce,
            position: self.position,
            room: end_position.saturating_sub(self.position),
            first: self.next,
            end: end.min(self.end),
            void_from: self.end,
            is_closed: behind.is_some() && end <= self.end,
            header: None,
            number: self.number,
            is_one_write_group: behind
                .is_some_and(|write_group| write_group.number == self.number + 1),
        });
    }

    /// The first damaged range, if there is one.
    pub fn take_found(&mut self) -> Option<DamagedRange> {
        self.found.take()
    }

    /// The file position after the last intact write group.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Epoch of the entry before the missing ones.
    pub fn epoch_before(&self) -> Epoch {
        Epoch(self.epoch_before)
    }

    /// Continues the search just past a rebuilt write group that is `bytes` long.
    pub fn go_on_behind(&mut self, rebuild: &Rebuild, bytes: u64) {
        self.next = rebuild.end();
        self.position = rebuild.position() + bytes;
        self.number += 1;
        self.epoch_before = rebuild.epoch().0;
        self.epoch_after = None;
    }

    /// Epoch of the missing entries, if the entries before and after them have the same epoch.
    pub fn epoch(&self) -> Option<u64> {
        self.epoch_after.filter(|after| *after == self.epoch_before)
    }
}
