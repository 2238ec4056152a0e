//! A follower's append path. It copies a leader's entry unchanged, including the LSN, offset, epoch and time.
//!
//! The bytes come from the network, so the follower checks that each entry is intact and continues this log.

use corelog_base::io::memory::Piece;
use corelog_base::limits::{FRAME_BYTES_HARD, REPLICATION_WINDOW_BYTES};
use corelog_protocol::batch::BatchFlags;
use corelog_protocol::entry::{
    ENTRY_HEADER_BYTES, EntryError, EntryHeader, EntryKind, LOCAL_PARTITION,
};

use super::Appender;
use crate::format::producers::KnownBatch;
use crate::format::{epoch_start, is_possible};
use crate::step::{AppendError, Body, CopyError, Io, ProducerInfo};
use crate::store::reserve::ReserveAccess;

/// A follower copies at most this many bytes of the leader's records into the disk reserve. This is enough for the
/// records that the leader appended before it learned that the follower's disk is full. A follower that is further
/// behind stops at this limit, to leave the reserve to other lanes.
const COPIES_RESERVED_BYTES_MAX: u64 = 2 * REPLICATION_WINDOW_BYTES as u64;

impl Appender<'_> {
    /// Copies the entry at the beginning of `piece`, and returns its header. The caller applies log
    /// starts and lane checkpoints.
    pub fn copy_entry(
        &mut self,
        io: &mut Io<'_>,
        piece: Piece,
        may_use_reserve: bool,
    ) -> Result<EntryHeader, CopyError> {
        let mut header = EntryHeader::decode(io.memory.piece(piece)).map_err(CopyError::Entry)?;
        if header.lsns().contains(&self.tail.next_lsn) {
            // A gap entry stands for a range of LSNs whose entries the leader's cleaner has removed. This log may
            // already have the first entries of that range, so shorten the gap to begin at this log's next LSN.
            header.lsn = self.tail.next_lsn;
        }
        let bytes = header.entry_bytes();
        if bytes > piece.len as usize {
            let have = piece.len as usize;
            return Err(CopyError::Entry(EntryError::Incomplete { have, need: bytes }));
        }
        self.check_copy(&header)?;

        // Skip local entries, which describe the leader's own files. This log writes its own local entries.
        if header.is_local() {
            return Ok(header);
        }

        let at = match header.kind {
            EntryKind::Batch => Some(self.place_of_copy(&header)?),
            _ => None,
        };
        let is_marker =
            || BatchFlags::of(&io.memory.piece(piece)[ENTRY_HEADER_BYTES..]).is_control();
        // Transaction markers, and batches that hold consumer group or queue state, may use more of the disk reserve
        // than ordinary records.
        let is_state =
            at.is_some_and(|at| self.partitions.list[at as usize].holds_state || is_marker());
        let (access, bytes_expected) =
            self.access_of_copy(&header, is_state, may_use_reserve, piece.len as usize);
        self.make_room(io, bytes, bytes_expected, access).map_err(CopyError::Refused)?;
        let Some(write_group) = self.writer.open_mut() else {
            return Err(CopyError::Refused(AppendError::Busy));
        };
        if write_group.make_room(io.memory, bytes) {
            self.common.counters.commits_regrown += 1;
        }

        // The body has crossed the network, so it is checked again. A body that is marked as lost is copied like any
        // other.
        let start = piece.start as usize + ENTRY_HEADER_BYTES;
        let len = header.body_len as usize;
        let body = Body::Piece(Piece::new(piece.slot, start, len));
        let body_crc = write_group.copy_body(io.memory, body, false);
        // When no replica can read an entry, a repair replaces the entry's body with a placeholder. The placeholder
        // matches its own CRC, but not the original CRC in the header.
        let is_lost = body_crc.is_some_and(|crc| crc != header.body_crc)
            && header.is_lost(&io.memory.piece(piece)[ENTRY_HEADER_BYTES..][..len]);
        let is_sound = body_crc == Some(header.body_crc) || is_lost;
        if !is_sound {
            let stored = header.body_crc;
            let computed = body_crc.unwrap_or_default();
            return Err(CopyError::Entry(EntryError::BodyCrc { stored, computed }));
        }

        let start = write_group.push(io.memory, &header);
        let body = write_group.body(io.memory, &header, start);
        self.tail.next_lsn = header.next_lsn();
        self.tail.epoch = header.epoch;
        self.tail.epochs.note(header.epoch, header.lsn);
        match header.kind {
            EntryKind::Gap => self.common.counters.gaps_copied += 1,
            _ => self.tail.append_time = header.lane_time_after(self.tail.append_time),
        }
        self.common.counters.entries_copied += 1;
        if at.is_some() && !is_state {
            self.segments.on_records_copied(bytes as u64);
        }

        self.writer.on_appended(self.common, io.now.monotonic, true);
        self.register_entry(io.memory, &header, at, start);
        if let Some(at) = at.filter(|_| is_lost)
            && let Some(cached) = self.partitions.list[at as usize].cached.back_mut()
        {
            cached.is_lost = true;
        }

        self.on_copied(&header, body);
        Ok(header)
    }

    /// Derives from a copied entry the same state that the leader derived, since this follower may be the next leader.
    fn on_copied(&mut self, header: &EntryHeader, body: &[u8]) {
        match header.kind {
            EntryKind::Batch => {
                if let Some(info) = ProducerInfo::read(header.partition, body) {
                    let EntryHeader { lsn, base_offset, epoch, append_time, .. } = *header;
                    let known = KnownBatch::new(&info, lsn, base_offset, epoch, append_time);
                    self.producers.record(&info, known, &self.tail.transactions);
                }
            }
            EntryKind::EpochStart => self.producers.set_count_max(epoch_start::producers_max(body)),
            _ => {}
        }
    }

    /// How much of the reserve a leader's entry may use, and how many bytes a new segment in the reserve should hold.
    ///
    /// All entries in the frame should share a segment, because a segment created for a single batch would contain
    /// little but its own checkpoint.
    fn access_of_copy(
        &self,
        header: &EntryHeader,
        is_state: bool,
        may_use_reserve: bool,
        frame_bytes: usize,
    ) -> (ReserveAccess, usize) {
        let bytes = header.entry_bytes();
        let has_enough = self.segments.reserved_bytes() >= COPIES_RESERVED_BYTES_MAX;
        match header.kind {
            EntryKind::Batch if !may_use_reserve => (ReserveAccess::None, bytes),
            EntryKind::Batch if is_state => (
                ReserveAccess::FollowerBatch,
                frame_bytes + self.segment_sizes().state_segment_bytes(),
            ),
            EntryKind::Batch if has_enough => (ReserveAccess::ActiveSegmentOnly, bytes),
            EntryKind::Batch => (ReserveAccess::FollowerBatch, frame_bytes),
            // Entries other than batches may free disk space, so they may use all of the reserve, as on the leader.
            _ if may_use_reserve && !has_enough => (ReserveAccess::All, frame_bytes),
            _ => (ReserveAccess::All, bytes),
        }
    }

    fn check_copy(&self, header: &EntryHeader) -> Result<(), CopyError> {
        if header.lane != self.common.config.lane {
            return Err(CopyError::Lane(header.lane));
        }
        if header.lsn != self.tail.next_lsn {
            return Err(CopyError::Lsn { expected: self.tail.next_lsn, found: header.lsn });
        }
        let last = self.tail.epochs.last();
        let accepted = self.replica.accepted();
        let found = header.epoch;
        if found < last || found > accepted {
            return Err(CopyError::Epoch { last, accepted, found });
        }
        if !is_possible(header) || header.partition == LOCAL_PARTITION && !header.is_local() {
            return Err(CopyError::Entry(EntryError::Counts));
        }
        if header.body_len as usize > FRAME_BYTES_HARD {
            let bytes_max = FRAME_BYTES_HARD as u32;
            return Err(CopyError::Refused(AppendError::TooLarge { bytes_max }));
        }
        Ok(())
    }

    /// Returns the index of the batch's partition, adding the partition if it is new here.
    fn place_of_copy(&mut self, header: &EntryHeader) -> Result<u32, CopyError> {
        let partition = header.partition;
        let found = header.base_offset;
        let at = self.partitions.ensure_at(partition);
        let state = &self.partitions.list[at as usize];
        let expected = state.next_offset;
        // Offsets may jump forward only after a gap entry, which replaces removed batches. So allow a jump if this log
        // has copied a gap since startup. Also allow a jump if the partition has no cached batch, because there may
        // then have been a gap before startup.
        let may_jump = state.cached.is_empty() || self.common.counters.gaps_copied > 0;
        let is_next = found == expected || found > expected && may_jump;
        if !is_next {
            return Err(CopyError::Offset { partition, expected, found });
        }
        Ok(at)
    }
}
