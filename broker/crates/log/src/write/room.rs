//! Finds room for the next entry: in the open commit, in a new commit, or in the next segment. An
//! entry without room is refused, and never queued.

use corelog_protocol::entry::entry_bytes;

use super::Appender;
use crate::format::commit_header::COMMIT_HEADER_BYTES;
use crate::format::{blocks, log_start};
use crate::step::{AppendError, Io};
use crate::store::reserve::{ReserveAccess, is_reserve_spent};
use crate::store::sizes::SegmentSizes;

impl Appender<'_> {
    /// Makes room in the open commit for an entry of `bytes`. Closes the commit or changes the
    /// segment if necessary. `bytes_expected`: bytes of this entry and of those that are expected
    /// behind it. A new segment of reserved space should hold them all.
    pub fn make_room(
        &mut self,
        io: &mut Io<'_>,
        bytes: usize,
        bytes_expected: usize,
        access: ReserveAccess,
    ) -> Result<(), AppendError> {
        // At most three passes change something: close a full commit, change the segment, close the commit that the
        // checkpoint has filled.
        for _ in 0..4 {
            let Some(active) = self.segments.active() else { break };
            let has_next = self.segments.preparer.has_next();

            // The reserve is free disk space that new records must leave. A segment made of it is
            // closed to them until a regular next segment shows that the disk has room again.
            let is_closed = access == ReserveAccess::None && active.is_reserved;
            if is_closed && !has_next {
                break;
            }

            let begun = self.writer.begun();
            if begun.is_some_and(|commit| !commit.has_room_for(bytes)) {
                if !self.writer.has_room(&self.common.config) {
                    break;
                }
                self.write_commit(io);
                continue;
            }

            // The segment must keep room for its footer. While no next segment is ready, it also keeps room for the log
            // starts that free a full disk.
            let len = begun.map_or(COMMIT_HEADER_BYTES, |commit| commit.len) + bytes;
            let takes_all = access == ReserveAccess::All || has_next;
            let kept_for_log_starts = if takes_all { 0 } else { self.log_start_reserve_bytes() };
            let footer = active.footer_bound(self.partitions.live_count(), self.tail.epochs.len());
            let end = active.position + blocks(len as u64) + kept_for_log_starts + blocks(footer);
            // The entry fits the file. A full index ends the segment early, but only if the next
            // segment is ready: appends never wait because of the index.
            if end <= active.file_bytes && !(has_next && active.is_index_full()) {
                self.writer.ensure_open(io, active.position, self.tail.next_lsn);
                return Ok(());
            }

            // The segment is full. Its last commit is written first, and the next pass rolls.
            if begun.is_some() {
                if !self.writer.has_room(&self.common.config) {
                    break;
                }
                self.write_commit(io);
            } else if !self.roll(io, bytes, bytes_expected, access) {
                break;
            }
        }

        let has_room = self.writer.is_ready(&self.common.config, self.segments);
        Err(self.refused.refuse(self.common, self.segments, has_room, access))
    }

    /// Bytes that stay free at the end of a segment while no other one is ready. They are for log start entries: a full
    /// disk can only free itself by retention, which has to append one.
    fn log_start_reserve_bytes(&self) -> u64 {
        let parts = self.segments.sealed().front().map_or(0, |oldest| oldest.parts.len());
        let entry = entry_bytes(log_start::body_bytes(parts)) + COMMIT_HEADER_BYTES;
        2 * blocks(entry as u64)
    }

    /// Writes the open commit. The writer must have room.
    pub fn write_commit(&mut self, io: &mut Io<'_>) {
        self.writer.write(self.common, io, self.tail, self.segments);
    }

    pub fn segment_sizes(&self) -> SegmentSizes<'_> {
        SegmentSizes::new(&self.common.config, self.partitions, self.producers, self.tail)
    }

    pub fn is_reserve_spent(&self) -> bool {
        is_reserve_spent(self.common, self.segments, &self.segment_sizes())
    }
}
