//! Appends. An entry gets its LSN and offset, and its body is copied once, into the open commit. The commit is written,
//! and it is durable when a flush has covered it and all commits before it.
//!
//! No allocation per append or commit in steady state: slots come from the pool, and lists are reused.

use corelog_base::invariant;
use corelog_base::io::memory::Memory;
use corelog_base::io::time::Nanos;
use corelog_base::limits::BODY_BYTES_HARD;
use corelog_protocol::batch::BatchFlags;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::entry::{
    ENTRY_BODY_BYTES_MIN, EntryHeader, EntryKind, LOCAL_PARTITION, entry_bytes,
};
use corelog_protocol::ids::{Epoch, Lsn, Offset, PartitionId};

use super::cache::PartitionEnd;
use crate::format::checkpoint::CheckpointImage;
use crate::format::commit_header::COMMIT_HEADER_BYTES;
use crate::format::producers::KnownBatch;
use crate::format::{blocks, checkpoint, epoch_start, log_start};
use crate::state::partitions::CachedEntry;
use crate::step::{AppendError, Appended, Body, Io, LogEvent, NO_PARTITION, NewEntry, Phase};
use crate::store::prepare::{Prepared, ReserveRequest};
use crate::store::reserve::ReserveAccess;
use crate::store::segment::{Indexed, states};
use crate::store::segments::SegmentSizes;
use crate::wiring::replica::Uncommitted;
use crate::{Log, is_replayed_to_shard};

/// Delay after a roll at which retention checks again. By then the new checkpoint is nearly always durable.
const LOOK_AFTER_ROLL: Nanos = Nanos::from_millis(10);

/// An entry that gets its LSN and offset here.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntrySpec<'a> {
    pub kind: EntryKind,
    pub partition: PartitionId,
    /// Where the partition probably is in the list.
    pub partition_at: u32,
    pub record_count: u32,
    pub body: Body<'a>,
    pub crc_checked: bool,
    /// Batches with the state of groups and queues get more access than is named here.
    pub access: ReserveAccess,
}

impl<'a> EntrySpec<'a> {
    /// An entry that the log writes by itself.
    pub fn own(kind: EntryKind, partition: PartitionId, body: &'a [u8]) -> Self {
        let body = Body::Bytes(body);
        let partition_at = 0;
        let record_count = 0;
        let crc_checked = true;
        let access = ReserveAccess::All;
        Self { kind, partition, partition_at, record_count, body, crc_checked, access }
    }
}

impl Log {
    /// Appends an entry to the open commit, copying the body once. The shard must call `on_turn` afterwards.
    pub fn append(
        &mut self,
        io: &mut Io<'_>,
        entry: NewEntry<'_>,
    ) -> Result<Appended, AppendError> {
        self.check_open()?;
        let records_max = self.common.config.records_per_entry_max;
        if entry.record_count > records_max {
            return Err(AppendError::TooManyRecords { records_max });
        }

        let Some(kind) = EntryKind::from_wire(entry.kind) else {
            unreachable!("the shard writes kinds that it can read");
        };
        let is_batch = kind == EntryKind::Batch;
        assert_eq!(is_batch, entry.record_count > 0, "records come in batches");
        assert_ne!(entry.partition, LOCAL_PARTITION);

        let NewEntry { partition, partition_at, record_count, body, crc_checked, .. } = entry;
        let access = ReserveAccess::None;
        let entry_spec =
            EntrySpec { kind, partition, partition_at, record_count, body, crc_checked, access };
        // A jump of the clock is an entry of its own, and must precede the first entry with the new time.
        self.follow_clock(io);
        let appended = self.append_entry(io, entry_spec)?;

        if let Some(commit) = &mut self.writer.open {
            commit.set_linger(entry.awaited, io.now.monotonic + self.common.config.linger);
        }
        if let Some(producer) = &entry.producer {
            let Appended { lsn, base_offset, epoch, append_time, .. } = appended;
            let known = KnownBatch::new(producer, lsn, base_offset, epoch, append_time);
            self.producers.record(producer, known, &self.tail.transactions);
        }
        Ok(appended)
    }

    /// Checks whether the log takes appends now.
    ///
    /// # Errors
    /// The reason why it takes none.
    pub fn check_open(&self) -> Result<(), AppendError> {
        match self.lifecycle.phase() {
            _ if self.common.failure.is_some() => Err(AppendError::Failed),
            Phase::New | Phase::Starting | Phase::Dormant | Phase::Resuming => {
                Err(AppendError::Recovering)
            }
            Phase::Stopping | Phase::Closing | Phase::Stopped => Err(AppendError::Stopping),
            Phase::Running if self.common.config.replicated && !self.replica.epoch_started => {
                Err(AppendError::Recovering)
            }
            Phase::Running => Ok(()),
        }
    }

    /// Makes room for the next [`Self::append`], with a body of at most `body_len` bytes. For callers that must know
    /// before they decide what to append.
    ///
    /// # Errors
    /// The reason why that append would be refused.
    pub fn make_room_for(&mut self, io: &mut Io<'_>, body_len: usize) -> Result<(), AppendError> {
        self.check_open()?;
        let bytes_max = self.common.config.body_bytes_max;
        if body_len > bytes_max as usize {
            return Err(AppendError::TooLarge { bytes_max });
        }
        let bytes = entry_bytes(body_len);
        self.make_room(io, bytes, bytes, ReserveAccess::None)
    }

    /// Checks whether the log has room for a batch of `body_len` bytes now. For callers that would otherwise repeat costly
    /// work after a refusal. They need not append the batch.
    ///
    /// # Errors
    /// The reason why that append would be refused.
    pub fn check_room_for_batch(
        &mut self,
        io: &mut Io<'_>,
        body_len: usize,
    ) -> Result<(), AppendError> {
        self.check_open()?;
        let bytes = entry_bytes(body_len);
        self.make_room(io, bytes, bytes, ReserveAccess::None)?;
        // With an empty open commit, the log would not count as idle.
        if self.writer.begun().is_none() {
            self.writer.drop_open(io.memory);
        }
        Ok(())
    }

    /// Appends an entry, without regard to the state of the log.
    pub(crate) fn append_entry(
        &mut self,
        io: &mut Io<'_>,
        entry: EntrySpec<'_>,
    ) -> Result<Appended, AppendError> {
        let EntrySpec { kind, partition, record_count, body, .. } = entry;
        let body_len = match body {
            Body::Piece(piece) | Body::Stamped(piece) => piece.len as usize,
            Body::Bytes(bytes) => bytes.len(),
        };
        let bytes_max = self.common.config.body_bytes_max;
        if body_len > bytes_max as usize && entry.access != ReserveAccess::All {
            // The limit of a batch is its topic's, which the shard has checked.
            let bytes_max =
                if kind == EntryKind::Batch { BODY_BYTES_HARD as u32 } else { bytes_max };
            if body_len > bytes_max as usize {
                return Err(AppendError::TooLarge { bytes_max });
            }
        }
        if body_len < ENTRY_BODY_BYTES_MIN {
            return Err(AppendError::CorruptBody);
        }

        let bytes = entry_bytes(body_len);
        let mut access = entry.access;
        let at = match kind {
            EntryKind::Batch => {
                let at = self.partitions.find_at(partition, entry.partition_at);
                let at = at.ok_or(AppendError::UnknownPartition)?;
                let partition = &self.partitions.list[at as usize];
                if partition.deleted {
                    return Err(AppendError::UnknownPartition);
                }
                if partition.holds_state && !self.is_reserve_spent() {
                    access = ReserveAccess::State;
                }
                Some(at)
            }
            _ => None,
        };

        let with =
            if access == ReserveAccess::State { bytes + self.state_segment_bytes() } else { bytes };
        self.make_room(io, bytes, with, access)?;
        let Some(commit) = &mut self.writer.open else { return Err(AppendError::Busy) };
        if commit.make_room(io.memory, bytes) {
            self.common.counters.commits_regrown += 1;
        }

        // The copy checks the body, and is the last step that can refuse it. A refused entry takes no LSN and no
        // offset.
        let mut body_crc =
            commit.copy_body(io.memory, body, entry.crc_checked).ok_or(AppendError::CorruptBody)?;

        // Local entries have the time of the entry before them: a follower's clock does not count.
        if kind != EntryKind::Padding && partition != LOCAL_PARTITION {
            self.tail.advance_time(io.now);
        }
        if let Body::Stamped(_) = body {
            body_crc = commit.stamp_body(io.memory, body_len, self.tail.append_time);
        }

        let base_offset = at.map_or(Offset(0), |at| self.partitions.list[at as usize].next_offset);
        let header = EntryHeader {
            kind,
            body_len: body_len as u32,
            offsets: record_count,
            partition,
            body_crc,
            lsn: self.tail.next_lsn,
            epoch: self.tail.epoch,
            base_offset,
            append_time: self.tail.append_time,
            lane: self.common.config.lane,
        };

        let start = commit.push(io.memory, &header);
        self.tail.next_lsn = header.next_lsn();
        self.common.counters.entries_appended += 1;
        let needs_attestation = kind != EntryKind::Padding;
        self.writer.on_appended(&self.common, io.now.monotonic, needs_attestation);
        self.register_entry(io.memory, &header, at, start);

        let EntryHeader { lsn, epoch, append_time, .. } = header;
        let partition_at = at.unwrap_or_default();
        Ok(Appended { lsn, partition_at, base_offset, epoch, append_time })
    }

    /// Adds an entry, which starts at `start` in the open commit, to the index, the tail cache and its partition. `at`:
    /// the partition's index, if the entry is a batch.
    pub(crate) fn register_entry(
        &mut self,
        memory: &dyn Memory,
        header: &EntryHeader,
        at: Option<u32>,
        start: usize,
    ) {
        let (Some(commit), Some(active)) = (&mut self.writer.open, self.segments.active_mut())
        else {
            unreachable!("an entry is in a commit, and that in a segment");
        };
        invariant!(header.next_lsn() == commit.end_lsn(), "the entry is the last of its commit");

        active.note(header);
        let body = commit.body(memory, header, start);
        self.tail.transactions.on_entry(header, body);
        let Some(at) = at else {
            self.producers.on_entry(header, body);
            if is_replayed_to_shard(header) {
                active.replay_end = header.lsn.0 + 1;
            }
            return;
        };

        let partition = &mut self.partitions.list[at as usize];
        let bytes = header.entry_bytes();
        active.index(at, partition, Indexed::of(header, body, commit.position + start as u64));
        let next = header.next_offset();
        partition.next_offset = next;
        partition.cached.push_back(CachedEntry {
            base: header.base_offset,
            next,
            commit: commit.number,
            start: start as u32,
            len: bytes as u32,
            time: header.append_time,
            is_lost: false,
        });
        self.partitions.add_bytes(at, bytes as u64);
        commit.partition_ends.push(PartitionEnd { at, next });

        if self.common.config.replicated {
            // A marker makes a whole transaction readable, so it ends every long poll.
            let bytes = if BatchFlags::of(body).is_control() { u32::MAX } else { bytes as u32 };
            let lsn = header.lsn;
            invariant!(self.replica.uncommitted.back().is_none_or(|last| last.lsn <= lsn));
            self.replica.uncommitted.push_back(Uncommitted { lsn, at, next, bytes });
        }
    }

    /// Makes room in the open commit for an entry of `bytes`. Closes the commit or changes the segment if necessary.
    /// `with`: bytes of this entry and of those that are expected behind it. A new segment of reserved space should hold
    /// them all.
    pub(crate) fn make_room(
        &mut self,
        io: &mut Io<'_>,
        bytes: usize,
        with: usize,
        access: ReserveAccess,
    ) -> Result<(), AppendError> {
        // At most three passes change something: close a full commit, change the segment, close the commit that the
        // checkpoint has filled.
        for _ in 0..4 {
            let Some(active) = self.segments.active() else { break };
            let has_next = self.segments.preparer.has_next();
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
            let reserve = if takes_all { 0 } else { self.log_start_reserve_bytes() };
            let footer = active.footer_bound(self.partitions.live_count(), self.tail.epochs.len());
            let end = active.position + blocks(len as u64) + reserve + blocks(footer);
            if end <= active.file_bytes && !(has_next && active.is_index_full()) {
                self.writer.ensure_open(io, active.position, self.tail.next_lsn);
                return Ok(());
            }

            if begun.is_some() {
                if !self.writer.has_room(&self.common.config) {
                    break;
                }
                self.write_commit(io);
            } else if !self.roll(io, bytes, with, access) {
                break;
            }
        }

        let has_room = self.is_writer_ready();
        Err(self.refused.refuse(&mut self.common, &self.segments, has_room, access))
    }

    /// False while an append may have to wait for commits or zeros in flight.
    pub(crate) fn is_writer_ready(&self) -> bool {
        self.writer.has_room(&self.common.config)
            && !(self.segments.needs_roll() && self.writer.zero_fill.is_in_flight())
    }

    /// Writes the open commit. The writer must have room.
    pub(crate) fn write_commit(&mut self, io: &mut Io<'_>) {
        self.writer.write(&mut self.common, io, &self.tail, &mut self.segments);
    }

    /// Bytes that stay free at the end of a segment while no other one is ready. They are for log start entries: a full
    /// disk can only free itself by retention, which has to append one.
    fn log_start_reserve_bytes(&self) -> u64 {
        let parts = self.segments.sealed().front().map_or(0, |oldest| oldest.parts.len());
        let entry = entry_bytes(log_start::body_bytes(parts)) + COMMIT_HEADER_BYTES;
        2 * blocks(entry as u64)
    }

    /// Writes a commit without entries for readers. Only the durable end in its header matters.
    pub(crate) fn write_padding(&mut self, io: &mut Io<'_>) {
        let body = crc32c(&[]).to_be_bytes();
        let entry = EntrySpec::own(EntryKind::Padding, NO_PARTITION, &body);
        // One attempt is enough. If there is no room, the next commit records the same.
        self.writer.unattested = false;
        self.writer.padding_due = None;
        // Acknowledged batches need the record in reserved space too. Otherwise the few blocks there are saved.
        let has_batches = self.segments.active().is_some_and(|active| active.has_batches());
        let access =
            if has_batches { ReserveAccess::ActiveSegmentOnly } else { ReserveAccess::None };
        if self.append_entry(io, EntrySpec { access, ..entry }).is_ok() {
            self.common.counters.commits_idle_padding += 1;
            self.writer.padding_due = None;
            if self.writer.has_room(&self.common.config) {
                self.write_commit(io);
            }
        }
    }
}

/// The change of segments: the active one is sealed, the prepared one becomes active, and its first entry is a checkpoint.
/// This needs no disk order of its own, but waits for zeros in flight.
impl Log {
    /// Changes to the prepared segment if it is ready and has room for an entry of `bytes`. The other arguments are
    /// those of [`Log::make_room`].
    pub(crate) fn roll(
        &mut self,
        io: &mut Io<'_>,
        bytes: usize,
        with: usize,
        access: ReserveAccess,
    ) -> bool {
        let waits_already = self.segments.needs_roll();
        self.segments.request_roll();
        if self.writer.zero_fill.is_in_flight() {
            self.common.counters.rolls_waited += u64::from(!waits_already);
            return false;
        }

        let may_use_reserve = access.allows_new_segments();
        let sizes = self.segment_sizes();
        let size = sizes.with_entry(bytes);
        let preferred = sizes.with_entry(with);
        // Ordinary batches cannot use a segment in reserved disk space, so it only has to suit this entry.
        let reserved = sizes.reserved(if may_use_reserve { bytes } else { 0 });
        self.segments.preparer.demand(size, reserved);

        let Some(prepared) = self.segments.preparer.take_ready() else {
            self.common.counters.rolls_waited += u64::from(!waits_already);
            if may_use_reserve {
                self.segments.preparer.request_reserve(ReserveRequest {
                    bytes: reserved,
                    bytes_preferred: preferred.min(self.common.config.segment_bytes),
                    access,
                });
            }
            // A prepared segment that is too small is discarded now. No other event may come that would do it.
            self.advance_preparer(io);
            return false;
        };

        // An empty open commit still has its position in the old segment.
        self.writer.drop_open(io.memory);
        self.segments.seal_active(&self.partitions, &self.tail);
        self.common.counters.rolls += 1;
        self.activate(io, prepared);
        true
    }

    /// Makes a prepared segment the active one, and appends its checkpoint.
    fn activate(&mut self, io: &mut Io<'_>, prepared: Prepared) {
        self.refused.on_activated(prepared.is_reserved);
        self.writer.zero_fill.on_activated(prepared.written_bytes);
        self.segments.activate(prepared, self.tail.next_lsn);
        self.manifest.on_segments_changed();
        // There is one segment more, so the oldest may have expired by size, once the new checkpoint is durable.
        self.upkeep.tick_before(io.now.monotonic + LOOK_AFTER_ROLL);
        self.common.events.push_back(LogEvent::Rolled { first_lsn: self.tail.next_lsn });
        let body = checkpoint::encode(&self.checkpoint_image());
        let entry = EntrySpec::own(EntryKind::Checkpoint, LOCAL_PARTITION, &body);
        self.append_entry(io, entry).expect("a prepared segment has room for its checkpoint");
        self.begin_preparation();
    }

    /// Begins the first segment after a start. A lane with one copy also starts its epoch there.
    pub(crate) fn advance_start(&mut self, io: &mut Io<'_>) {
        if self.segments.active().is_some()
            || self.lifecycle.is_closing()
            || self.lifecycle.is_dormant()
        {
            return;
        }
        let bytes = self.segment_sizes().reserved(0);
        self.segments.preparer.demand(bytes, bytes);
        self.segments.preparer.request_reserve(ReserveRequest::of(bytes));
        let Some(prepared) = self.segments.preparer.take_ready() else { return };
        self.activate(io, prepared);
        if !self.common.config.replicated {
            let before = Epoch(self.tail.epoch.0 - 1);
            let appended = self.append_epoch_start(io, before);
            appended.expect("a prepared segment has room for an epoch start");
        }
        self.write_commit(io);
    }

    /// Appends an epoch start. Later appends belong to this epoch.
    pub(crate) fn append_epoch_start(
        &mut self,
        io: &mut Io<'_>,
        before: Epoch,
    ) -> Result<Appended, AppendError> {
        let producers_max = self.common.config.producers_max as u32;
        let body = epoch_start::encode(producers_max, before);
        self.partitions.forget_ages();
        self.retention.clear_wanted();
        self.set_purged_by_followers(Lsn(0));
        let entry = EntrySpec::own(EntryKind::EpochStart, NO_PARTITION, &body);
        let appended = self.append_entry(io, entry)?;
        self.tail.epochs.note(appended.epoch, appended.lsn);
        self.producers.set_count_max(producers_max);
        self.replica.epoch_started = true;
        Ok(appended)
    }

    pub(crate) fn segment_sizes(&self) -> SegmentSizes<'_> {
        SegmentSizes::new(&self.common.config, &self.partitions, &self.producers, &self.tail)
    }

    pub(crate) fn begin_preparation(&mut self) {
        let config = &self.common.config;
        let partitions = &self.partitions;
        let sizes = SegmentSizes::new(config, partitions, &self.producers, &self.tail);
        self.segments.begin_preparation(&sizes);
    }

    pub(crate) fn advance_preparer(&mut self, io: &mut Io<'_>) {
        self.segments.advance_preparer(&mut self.common, io, &self.tail, &self.replica);
    }

    /// The state of the lane in front of its next entry.
    pub(crate) fn checkpoint_image(&self) -> CheckpointImage {
        CheckpointImage {
            partitions: states(&self.partitions),
            producers: self.producers.image(),
            epochs: self.tail.epochs.images(),
            upkeep: self.tail.upkeep.clone(),
            transactions: self.tail.transactions.image(),
        }
    }
}
