//! Finds space for the next entry: in the open write group, in a new write group, or in the next segment. If there is
//! no space, the entry is rejected, never queued.

use corelog_protocol::entry::entry_bytes;

use super::Appender;
use crate::format::write_group_header::WRITE_GROUP_HEADER_BYTES;
use crate::format::{blocks, log_start};
use crate::step::{AppendError, Io};
use crate::store::reserve::{ReserveAccess, is_reserve_spent};
use crate::store::sizes::SegmentSizes;

impl Appender<'_> {
    /// Makes space in the open write group for an entry of `bytes`, closing the write group or rolling the segment if
    /// necessary. `bytes_expected` is the size of this entry plus those expected to follow it. A new segment in the
    /// disk reserve should hold them all.
    pub fn make_room(
        &mut self,
        io: &mut Io<'_>,
        bytes: usize,
        bytes_expected: usize,
        access: ReserveAccess,
    ) -> Result<(), AppendError> {
        // At most three iterations change anything: close a full write group, roll the segment, and close the write
        // group that the checkpoint has filled.
        for _ in 0..4 {
            let Some(active) = self.segments.active() else { break };
            let has_next = self.segments.preparer.has_next();

            // A segment in the disk reserve is closed to new records until a regular next segment is ready, which
            // proves that the disk has space again.
            let is_closed = access == ReserveAccess::None && active.is_reserved;
            if is_closed && !has_next {
                break;
            }

            let begun = self.writer.begun();
            if begun.is_some_and(|write_group| !write_group.has_room_for(bytes)) {
                if !self.may_close_write_group() {
                    break;
                }
                self.write_write_group(io);
                continue;
            }

            // The active segment must keep space for its footer. Until the next segment is ready, it also keeps space
            // for the log start entries that free up a full disk.
            let len = begun.map_or(WRITE_GROUP_HEADER_BYTES, |write_group| write_group.len) + bytes;
            let takes_all = access == ReserveAccess::All || has_next;
            let kept_for_log_starts = if takes_all { 0 } else { self.log_start_reserve_bytes() };
            let footer = active.footer_bound(self.partitions.live_count(), self.tail.epochs.len());
            let end = active.position + blocks(len as u64) + kept_for_log_starts + blocks(footer);
            // The entry fits in the file. If the index is full, the segment is sealed early, but only if the next
            // segment is ready. So appends never wait because of the index.
            if end <= active.file_bytes && !(has_next && active.is_index_full()) {
                self.writer.ensure_open(io, active.position, self.tail.next_lsn);
                return Ok(());
            }

            // The segment is full. Write its last write group first, and roll in the next iteration.
            if begun.is_some() {
                if !self.may_close_write_group() {
                    break;
                }
                self.write_write_group(io);
            } else if !self.roll(io, bytes, bytes_expected, access) {
                break;
            }
        }

        let has_room = self.may_close_write_group();
        Err(self.refused.refuse(self.common, self.segments, has_room, access))
    }

    /// Whether the open write group may be closed to make space for another entry.
    pub fn may_close_write_group(&self) -> bool {
        let config = &self.common.config;
        let commit_index = || self.replica.commit_index(config, self.tail);
        let has_followers = config.replicated && self.replica.is_leading();
        self.writer.has_room(config)
            || has_followers && self.writer.has_room_in_backlog(config, commit_index())
    }

    /// Bytes to keep free at the end of the active segment until the next segment is ready. The space is for log start
    /// entries: only retention can free a full disk, and to do so it has to append such an entry.
    fn log_start_reserve_bytes(&self) -> u64 {
        let parts = self.segments.sealed().front().map_or(0, |oldest| oldest.parts.len());
        let entry = entry_bytes(log_start::body_bytes(parts)) + WRITE_GROUP_HEADER_BYTES;
        2 * blocks(entry as u64)
    }

    /// Writes the open write group. The writer must have capacity for it.
    pub fn write_write_group(&mut self, io: &mut Io<'_>) {
        self.writer.write(self.common, io, self.tail, self.segments);
    }

    pub fn segment_sizes(&self) -> SegmentSizes<'_> {
        SegmentSizes::new(&self.common.config, self.partitions, self.producers, self.tail)
    }

    pub fn is_reserve_spent(&self) -> bool {
        is_reserve_spent(self.common, self.segments, &self.segment_sizes())
    }
}
