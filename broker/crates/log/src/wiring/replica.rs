//! The log of a replica in a lane with several replicas (`LogConfig::replicated`). It differs from the log of a lane
//! with one copy:
//!
//! - A start ends **dormant**. The log serves all entries up to the first gap, and writes nothing.
//!   [`Log::readable_end`] and [`Log::acked_bound`] say where it ends. Entries above the gap are neither served nor
//!   voided.
//! - [`Log::resume`] begins a new segment; [`Log::start_at`] does so after a truncation. The segment's header is the
//!   one durable record of the truncation, the accepted epoch, and the upper bound of acknowledged entries that are not
//!   replaced yet.
//! - A follower copies entries from its leader ([`Log::append_copy`]). A leader appends them, after
//!   [`Log::begin_epoch`].
//! - An entry that is durable here is not yet committed. [`Log::set_committed`] says up to where entries are.
//!
//! The epoch, the leader and the point of truncation are decided by the replica (`corelog_replica`), by the rules in
//! `broker/testing/model/README.md`.

use std::collections::VecDeque;

use corelog_base::io::memory::Piece;
use corelog_base::io::time::Monotonic;
use corelog_base::lane_log::Resume;
use corelog_base::limits::{FRAME_BYTES_HARD, REPLICATION_WINDOW_BYTES};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::batch::BatchFlags;
use corelog_protocol::entry::{
    ENTRY_HEADER_BYTES, EntryError, EntryHeader, EntryKind, LOCAL_PARTITION,
};
use corelog_protocol::ids::{Epoch, Lsn, Offset, PartitionId, Position};

use crate::Log;
use crate::format::producers::KnownBatch;
use crate::format::{COMMITS_START, checkpoint, epoch_start, is_possible, log_start};
use crate::retention::Retainer;
use crate::state::partitions::Partitions;
use crate::state::producers::ProducerInfo;
use crate::state::snapshot::LaneSnapshot;
use crate::step::{
    AppendError, Appended, Body, Common, CopyError, Io, LogEvent, LogFailure, Phase,
};
use crate::store::reserve::ReserveAccess;

/// Bytes of the leader's records that may go into reserved disk space. That covers what a leader had appended before it
/// learned that the follower's disk is full. A follower that misses more leaves the reserve to other lanes.
const COPIES_RESERVED_BYTES_MAX: u64 = 2 * REPLICATION_WINDOW_BYTES as u64;

/// A batch of `bytes` that waits for its commit. Then the high watermark of the partition with index `at` advances to `next`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Uncommitted {
    pub lsn: Lsn,
    pub at: u32,
    pub next: Offset,
    pub bytes: u32,
}

/// State of this replica within its lane. A lane with one copy uses only `epoch_started`.
#[derive(Debug, Default)]
pub struct ReplicaState {
    /// This log has appended the epoch start of its epoch itself. In a replicated lane: this replica leads, and takes
    /// appends.
    pub epoch_started: bool,
    /// Highest epoch in which this log may hold entries. Entries of a later epoch are refused.
    pub accepted: Epoch,
    /// Entries below this position may have been acknowledged by this replica. They cannot be read, and the leader has
    /// not replaced them yet. The header of each new segment repeats the position.
    pub unreplaced: Option<Position>,
    /// Every entry below this LSN is durable on a quorum. May be above this log's durable end.
    pub committed: Lsn,
    /// End of the log when recovery was done. Entries below it may still be uncommitted, and then be truncated.
    pub recovered_end: Lsn,
    /// High watermarks that take effect when their entry is committed, in the order of LSNs.
    pub(crate) uncommitted: VecDeque<Uncommitted>,
    /// Partitions with newly committed entries, and the bytes of those entries: wakes consumers that wait at this
    /// follower. `None` until one has waited.
    newly_committed: Option<Vec<(PartitionId, u32)>>,
}

impl ReplicaState {
    /// Applies everything that takes effect with the entries below `end`.
    fn advance_committed(
        &mut self,
        common: &mut Common,
        partitions: &mut Partitions,
        retention: &mut Retainer,
        end: Lsn,
    ) {
        while let Some(batch) = self.uncommitted.pop_front_if(|batch| batch.lsn < end) {
            let partition = &mut partitions.list[batch.at as usize];
            partition.committed_end = partition.committed_end.max(batch.next);
            self.note_newly_committed(partition.id, batch.bytes);
        }
        while let Some(starts) = retention.pop_committed(end) {
            for (id, start) in starts {
                let partition = partitions.ensure(id);
                partition.log_start = partition.log_start.max(start);
                partition.committed_end = partition.committed_end.max(start);
                common.counters.log_starts_moved += 1;
                self.note_newly_committed(id, u32::MAX);
            }
            common.events.push_back(LogEvent::LogStartMoved);
        }
    }

    fn note_newly_committed(&mut self, partition: PartitionId, bytes: u32) {
        // A leader learns of new records from its own acknowledgments.
        let Some(list) = self.newly_committed.as_mut().filter(|_| !self.epoch_started) else {
            return;
        };
        match list.last_mut().filter(|(last, _)| *last == partition) {
            Some((_, sum)) => *sum = sum.saturating_add(bytes),
            None => list.push((partition, bytes)),
        }
    }
}

impl Log {
    /// As [`Self::start`], but entries from LSN `resume.at` on are void, and the log continues there.
    /// [`LogEvent::Recovered`] is sent when everything in `resume` is durable. If the log is not readable that far, or
    /// has accepted a later epoch, it stays dormant, and the report says so.
    pub fn start_at(&mut self, io: &mut Io<'_>, resume: Resume) {
        assert!(self.common.config.replicated);
        self.begin_recovery(io, Some(resume), None);
    }

    /// As [`Self::start_at`], but the log begins with `snapshot` instead of the entries on disk. Their space is freed
    /// once the first segment of the new log is durable.
    ///
    /// # Panics
    /// If `resume` does not continue where the snapshot ends.
    pub fn start_from_snapshot(&mut self, io: &mut Io<'_>, resume: Resume, snapshot: LaneSnapshot) {
        assert!(self.common.config.replicated);
        assert_eq!(resume.at, snapshot.first());
        self.begin_recovery(io, Some(resume), Some(Box::new(snapshot)));
    }

    /// Opens a dormant log where it ends. [`LogEvent::Resumed`] is sent when that is durable.
    pub fn resume(&mut self, io: &mut Io<'_>, resume: Resume) {
        assert_eq!(self.lifecycle.phase(), Phase::Dormant);
        assert_eq!(resume.at, self.tail.next_lsn);
        assert!(resume.accepted >= self.replica.accepted);
        self.damage.abandon_repair(io.memory);
        self.continue_at(resume);
        self.advance(io);
    }

    fn continue_at(&mut self, resume: Resume) {
        self.lifecycle.become_resuming();
        self.replica.accepted = resume.accepted;
        self.replica.unreplaced = resume.unreplaced.filter(|bound| bound.end > resume.at);
        self.begin_preparation();
    }

    /// Recovery is done. The log stays dormant, or prepares its first segment if it was told where to continue.
    pub(crate) fn on_replica_recovered(&mut self, resume: Option<Resume>) {
        self.replica.recovered_end = self.tail.next_lsn;
        let lsn = Lsn(self.tail.next_lsn.0.saturating_sub(1));
        for (at, partition) in (0..).zip(&mut self.partitions.list) {
            let next = partition.next_offset;
            partition.committed_end = partition.log_start.max(partition.local_start);
            if next > partition.log_start {
                let bytes = u32::MAX;
                self.replica.uncommitted.push_back(Uncommitted { lsn, at, next, bytes });
            }
        }
        if let Some(resume) = resume {
            if resume.accepted < self.replica.accepted {
                // The caller did not know this log's accepted epoch, and recovery has already left out entries for it.
                self.common.fail(LogFailure::Recovery);
                return;
            }
            if resume.at == self.tail.next_lsn {
                self.continue_at(resume);
                return;
            }
        }
        self.lifecycle.become_dormant(&mut self.common);
    }

    /// Reports that the log continues, if the first commit of its new segment is durable.
    pub(crate) fn complete_resume(&mut self) {
        let active = self.segments.active();
        let is_begun = active.is_some_and(|active| active.durable_position > COMMITS_START);
        if self.lifecycle.phase() == Phase::Resuming && is_begun {
            self.lifecycle.announce_resumed(&mut self.common);
        }
    }

    /// Every entry below `end` is durable on a quorum. `end` may be above this log's durable end, or even above its
    /// last entry.
    pub fn set_committed(&mut self, end: Lsn) {
        assert!(self.common.config.replicated);
        self.replica.committed = self.replica.committed.max(end);
        self.advance_committed();
    }

    pub(crate) fn advance_committed(&mut self) {
        let (end, moved) = (self.committed_end(), self.common.counters.log_starts_moved);
        self.replica.advance_committed(
            &mut self.common,
            &mut self.partitions,
            &mut self.retention,
            end,
        );
        self.tail.transactions.on_committed(end);
        let may_clean_more = self.upkeep.awaited_checkpoint.take_if(|lsn| *lsn < end).is_some();
        let has_evicted = self.commit_eviction(end);
        if self.common.counters.log_starts_moved > moved || may_clean_more || has_evicted {
            self.upkeep.tick_before(Monotonic(0));
        }
    }

    /// Begins to collect the partitions with newly committed entries: a consumer waits for records at this follower.
    pub fn watch_commits(&mut self) {
        self.replica.newly_committed.get_or_insert_default();
    }

    /// Returns the partitions with newly committed entries since the last call, and the bytes of these entries. Empty
    /// before [`Self::watch_commits`]. A partition may occur more than once.
    pub fn take_newly_committed(&mut self) -> Vec<(PartitionId, u32)> {
        self.replica.newly_committed.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Every entry below this LSN is committed, and durable here.
    pub fn committed_end(&self) -> Lsn {
        match self.common.config.replicated {
            true if is_planted(Bug::UncommittedServed) => self.tail.durable_end,
            true => self.replica.committed.min(self.tail.durable_end),
            false => self.tail.durable_end,
        }
    }

    /// Number of entries that wait to be committed.
    pub fn uncommitted(&self) -> usize {
        self.replica.uncommitted.len()
    }

    /// Makes this log the leader's: appends the epoch start. From now on the log takes appends, which belong to this
    /// epoch, and no more copies.
    ///
    /// # Errors
    /// The reason why the epoch start was not appended.
    ///
    /// # Panics
    /// If another epoch was accepted, or this one already has entries. An epoch has one log.
    pub fn begin_epoch(&mut self, io: &mut Io<'_>, epoch: Epoch) -> Result<Appended, AppendError> {
        assert!(self.common.config.replicated);
        match self.check_open() {
            Err(AppendError::Recovering) if self.lifecycle.is_running() => {}
            Err(error) => return Err(error),
            Ok(()) => unreachable!("an epoch is begun once"),
        }
        assert_eq!(epoch, self.replica.accepted);
        let before = self.tail.epochs.last();
        assert!(before < epoch);
        let follower = std::mem::replace(&mut self.tail.epoch, epoch);
        let appended = self.append_epoch_start(io, before);
        if appended.is_err() {
            self.tail.epoch = follower;
        }
        appended
    }

    /// Up to this position the log is durable and readable without a gap. During a truncation, until
    /// [`LogEvent::Resumed`] or [`LogEvent::Recovered`], this must not be used to answer a fence.
    pub fn readable_end(&self) -> Position {
        self.tail.epochs.position_at(self.durable_from(Lsn(0)))
    }

    /// All entries from `start` up to this LSN are durable and readable.
    pub fn durable_from(&self, start: Lsn) -> Lsn {
        let durable_end = self.tail.durable_end;
        self.damage.next_corrupt(start).map_or(durable_end, |corrupt| corrupt.min(durable_end))
    }

    /// Upper bound of the entries that this replica has ever acknowledged. Equal to [`Self::readable_end`] if no entry
    /// is damaged or missing. `end` is `u64::MAX` if the bound is unknown.
    pub fn acked_bound(&self) -> Position {
        let unreplaced = self.replica.unreplaced.unwrap_or_default();
        let durable = || self.tail.epochs.position_at(self.tail.durable_end);
        let damaged = self.damage.first_corrupt().map(|_| durable()).unwrap_or_default();
        self.readable_end().max(unreplaced).max(damaged)
    }

    /// Upper bound of the entries that are unreadable, or lost and not replaced yet. `None`: there are none.
    /// `u64::MAX`: the bound is unknown.
    pub fn unreadable_end(&self) -> Option<Lsn> {
        let unreplaced = self.replica.unreplaced.map(|bound| bound.end);
        unreplaced.max(self.damage.first_corrupt().map(|_| self.tail.durable_end))
    }

    /// Raises the accepted epoch of a running log, without a truncation. The caller has made the epoch durable
    /// elsewhere. If this log was a leader's, it takes no more appends.
    pub fn accept(&mut self, epoch: Epoch) {
        if epoch > self.replica.accepted {
            self.replica.accepted = epoch;
            self.replica.epoch_started = false;
        }
    }

    /// Takes no more appends: this replica is about to promise or accept another epoch.
    pub fn step_down(&mut self) {
        // The answer to the fence waits for this flush.
        self.writer.flush_now();
        self.replica.epoch_started = false;
    }

    /// A client waits for the followers to have the last entry in memory. They may get it at the next turn, even if its
    /// commit stays open.
    pub fn replicate_early(&mut self) {
        if let Some(open) = &mut self.writer.open {
            open.request_offer();
        }
    }

    /// End of the entries that [`Self::read_lane`] hands out.
    pub fn sendable_end(&self) -> Lsn {
        self.writer.sendable_end(&self.tail)
    }

    /// True if the entry is in a commit whose flush no client waits for.
    pub fn is_lingering(&self, lsn: Lsn) -> bool {
        self.writer.begun().is_some_and(|open| lsn >= open.first_lsn && open.linger_until.is_some())
    }

    /// True if the log is recovered but has begun no segment since the start.
    pub fn is_dormant(&self) -> bool {
        self.lifecycle.is_dormant()
    }

    /// Highest epoch in which this log may hold entries.
    pub fn accepted(&self) -> Epoch {
        self.replica.accepted
    }

    /// The epochs with entries in this log, each with the LSN of its first entry, ascending. The epochs of dropped
    /// entries are left out, except for the last one.
    pub fn epoch_history(&self) -> &[(Epoch, Lsn)] {
        self.tail.epochs.list()
    }

    /// Epoch of an entry. `None` if the log has no such entry.
    pub fn epoch_of(&self, lsn: Lsn) -> Option<Epoch> {
        self.tail.epochs.of(lsn).filter(|_| lsn < self.tail.next_lsn)
    }

    /// Position of this log if it ended at this LSN.
    pub fn position_at(&self, end: Lsn) -> Position {
        self.tail.epochs.position_at(end)
    }

    /// Appends the complete entries at the beginning of `bytes`, as many as fit. Returns the number of bytes taken. If
    /// these are not all, the next call returns the reason. `may_use_reserve`: the leader takes no new records, so these
    /// entries may use reserved disk space. `may_linger`: no client waits for their flush.
    /// The shard must call `on_turn` afterwards.
    ///
    /// # Errors
    /// Nothing was taken.
    pub fn append_copy(
        &mut self,
        io: &mut Io<'_>,
        bytes: Piece,
        may_use_reserve: bool,
        may_linger: bool,
    ) -> Result<u32, CopyError> {
        assert!(self.common.config.replicated);

        // A log that takes appends leads. A follower's log runs without an epoch start of its own, which `check_open`
        // reports as `Recovering`.
        match self.check_open() {
            Ok(()) => return Err(CopyError::Leading),
            Err(AppendError::Recovering) if self.lifecycle.is_running() => {}
            Err(error) => return Err(CopyError::Refused(error)),
        }

        let mut used = 0;
        while used < bytes.len {
            let rest = Piece { slot: bytes.slot, start: bytes.start + used, len: bytes.len - used };
            let entries = self.writer.begun().map_or(0, |open| open.entry_count);
            match self.copy_entry(io, rest, may_use_reserve) {
                Ok(len) => used += len,
                Err(error) if used == 0 => return Err(error),
                Err(_) => break,
            }
            if let Some(open) = &mut self.writer.open
                && open.entry_count > entries
            {
                open.set_linger(false, io.now.monotonic + self.common.config.linger);
            }
        }

        if used > 0 && !may_linger {
            self.writer.flush_now();
        }
        Ok(used)
    }

    fn copy_entry(
        &mut self,
        io: &mut Io<'_>,
        piece: Piece,
        may_use_reserve: bool,
    ) -> Result<u32, CopyError> {
        let mut header = EntryHeader::decode(io.memory.piece(piece)).map_err(CopyError::Entry)?;
        if header.lsns().contains(&self.tail.next_lsn) {
            // This log may end inside a gap of the leader's.
            header.lsn = self.tail.next_lsn;
        }
        let bytes = header.entry_bytes();
        if bytes > piece.len as usize {
            let have = piece.len as usize;
            return Err(CopyError::Entry(EntryError::Incomplete { have, need: bytes }));
        }
        self.check_copy(&header)?;

        // Local entries describe the leader's own files. This log writes its own.
        if header.is_local() {
            return Ok(bytes as u32);
        }

        let at = match header.kind {
            EntryKind::Batch => Some(self.place_of_copy(&header)?),
            _ => None,
        };
        let is_marker =
            || BatchFlags::of(&io.memory.piece(piece)[ENTRY_HEADER_BYTES..]).is_control();
        let is_state =
            at.is_some_and(|at| self.partitions.list[at as usize].holds_state || is_marker());
        let (access, with) =
            self.access_of_copy(&header, is_state, may_use_reserve, piece.len as usize);
        self.make_room(io, bytes, with, access).map_err(CopyError::Refused)?;
        let Some(commit) = &mut self.writer.open else {
            return Err(CopyError::Refused(AppendError::Busy));
        };
        if commit.make_room(io.memory, bytes) {
            self.common.counters.commits_regrown += 1;
        }

        // The body has crossed the network, so it is checked again. A body that is marked as lost is copied like any
        // other.
        let start = piece.start as usize + ENTRY_HEADER_BYTES;
        let len = header.body_len as usize;
        let body = Body::Piece(Piece::new(piece.slot, start, len));
        let body_crc = commit.copy_body(io.memory, body, false);
        let is_lost = body_crc.is_some_and(|crc| crc != header.body_crc)
            && header.is_lost(&io.memory.piece(piece)[ENTRY_HEADER_BYTES..][..len]);
        let is_sound = body_crc == Some(header.body_crc) || is_lost;
        if !is_sound {
            let stored = header.body_crc;
            let computed = body_crc.unwrap_or_default();
            return Err(CopyError::Entry(EntryError::BodyCrc { stored, computed }));
        }

        let start = commit.push(io.memory, &header);
        let body = commit.body(io.memory, &header, start);
        self.tail.next_lsn = header.next_lsn();
        self.tail.epoch = header.epoch;
        self.tail.epochs.note(header.epoch, header.lsn);
        match header.kind {
            EntryKind::Gap => self.common.counters.gaps_copied += 1,
            _ => self.tail.append_time = header.append_time,
        }
        self.common.counters.entries_copied += 1;
        if at.is_some() && !is_state {
            self.segments.on_records_copied(bytes as u64);
        }

        self.writer.on_appended(&self.common, io.now.monotonic, true);
        self.register_entry(io.memory, &header, at, start);
        if let Some(at) = at.filter(|_| is_lost)
            && let Some(cached) = self.partitions.list[at as usize].cached.back_mut()
        {
            cached.is_lost = true;
        }

        // A follower derives the same state from an entry as its leader did, since it may be the next leader.
        match header.kind {
            EntryKind::Batch => {
                if let Some(info) = ProducerInfo::read(header.partition, body) {
                    let EntryHeader { lsn, base_offset, epoch, append_time, .. } = header;
                    let known = KnownBatch::new(&info, lsn, base_offset, epoch, append_time);
                    self.producers.record(&info, known, &self.tail.transactions);
                }
            }
            EntryKind::EpochStart => self.producers.set_count_max(epoch_start::producers_max(body)),
            EntryKind::LogStart => {
                let starts = log_start::decode(body).into_iter().flatten().collect();
                self.retention.on_appended(&mut self.partitions, header.lsn, starts);
            }
            EntryKind::LaneCheckpoint => {
                if let Some(image) = checkpoint::decode(body) {
                    self.install_lane_checkpoint(header.lsn, image);
                }
            }
            _ => {}
        }
        Ok(bytes as u32)
    }

    /// How much of the reserve a leader's entry may use, and the bytes for which a new segment there should have room.
    ///
    /// All entries of the frame should share a segment. One made for a single batch would contain little but its own
    /// checkpoint.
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
            EntryKind::Batch if is_state => {
                (ReserveAccess::FollowerBatch, frame_bytes + self.state_segment_bytes())
            }
            EntryKind::Batch if has_enough => (ReserveAccess::ActiveSegmentOnly, bytes),
            EntryKind::Batch => (ReserveAccess::FollowerBatch, frame_bytes),
            // Entries other than batches may free disk space, so they may use all of the reserve, as at the leader.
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
        let (last, accepted, found) =
            (self.tail.epochs.last(), self.replica.accepted, header.epoch);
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

    /// Index of the batch's partition, which is added if it is new here.
    fn place_of_copy(&mut self, header: &EntryHeader) -> Result<u32, CopyError> {
        let (partition, found) = (header.partition, header.base_offset);
        let at = self.partitions.ensure_at(partition);
        let state = &self.partitions.list[at as usize];
        let expected = state.next_offset;
        // Offsets jump only behind a gap. One may have come before the cached entries, or before this start.
        let may_jump = state.cached.is_empty() || self.common.counters.gaps_copied > 0;
        let is_next = found == expected || found > expected && may_jump;
        if !is_next {
            return Err(CopyError::Offset { partition, expected, found });
        }
        Ok(at)
    }
}
