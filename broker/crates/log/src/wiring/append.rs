//! Handles the shard's appends, and writes their write group during the shard's turn. `crate::write` does the work.
//!
//! The open write group accumulates the entries for the next write. As long as no client is waiting for those entries,
//! the write is delayed so that more can accumulate (linger). The open write group can also be offered to followers, so
//! that they can read its entries before the group is written.
//!
//! State batches, which belong to consumer groups and queues, may use the disk reserve.

use corelog_base::io::time::Monotonic;
use corelog_base::lane_log::DiskState;
use corelog_protocol::batch::BATCH_HEADER_BYTES;
use corelog_protocol::entry::entry_bytes;

use crate::Log;
use crate::redo::RedoJournal;
use crate::step::{AppendError, Appended, Body, Io, NewEntry, Phase};
use crate::store::reserve::{ReserveAccess, is_reserve_spent};
use crate::write::writer::Due;

impl Log {
    /// Appends an entry to the open write group, copying the body once. The shard must call `on_turn` afterwards.
    pub fn append(
        &mut self,
        io: &mut Io<'_>,
        entry: NewEntry<'_>,
    ) -> Result<Appended, AppendError> {
        self.check_open()?;
        let records_max = self.common.config.records_per_entry_max;
        // Only one kind of entry may cover more than `records_max` offsets: the empty batch that a recovery appends in
        // order to skip offsets.
        let is_empty =
            || matches!(entry.body, Body::Bytes(body) if body.len() == BATCH_HEADER_BYTES);
        if entry.record_count > records_max && !is_empty() {
            return Err(AppendError::TooManyRecords { records_max });
        }

        // A clock jump is recorded in its own entry, which must precede the first entry with the new time.
        self.checkpoints().follow_clock(io);
        self.appender().append(io, &entry)
    }

    /// Checks whether the log currently accepts appends.
    ///
    /// # Errors
    /// The reason why the log does not accept appends.
    pub fn check_open(&self) -> Result<(), AppendError> {
        match self.lifecycle.phase() {
            _ if self.common.failure.is_some() => Err(AppendError::Failed),
            Phase::New | Phase::Starting | Phase::Dormant | Phase::Resuming => {
                Err(AppendError::Recovering)
            }
            Phase::Stopping | Phase::Closing | Phase::Stopped => Err(AppendError::Stopping),
            // A follower does not accept appends either. `Recovering` also means "not the leader".
            Phase::Running if self.common.config.replicated && !self.replica.is_leading() => {
                Err(AppendError::Recovering)
            }
            Phase::Running => Ok(()),
        }
    }

    /// Makes space for the next [`Self::append`], with a body of at most `body_len` bytes. Use this to make sure that
    /// there is space before deciding what to append.
    ///
    /// # Errors
    /// The reason why that append would be rejected.
    pub fn make_room_for(&mut self, io: &mut Io<'_>, body_len: usize) -> Result<(), AppendError> {
        self.check_open()?;
        let bytes_max = self.common.config.body_bytes_max;
        if body_len > bytes_max as usize {
            return Err(AppendError::TooLarge { bytes_max });
        }
        let bytes = entry_bytes(body_len);
        self.appender().make_room(io, bytes, bytes, ReserveAccess::None)
    }

    /// Checks whether the log currently has space for a batch of `body_len` bytes. This lets a caller avoid costly work
    /// that it would have to repeat if the append were rejected. The caller is not obliged to append the batch.
    ///
    /// # Errors
    /// The reason why that append would be rejected.
    pub fn check_room_for_batch(
        &mut self,
        io: &mut Io<'_>,
        body_len: usize,
    ) -> Result<(), AppendError> {
        self.check_open()?;
        let bytes = entry_bytes(body_len);
        self.appender().make_room(io, bytes, bytes, ReserveAccess::None)?;
        // `make_room` may have opened an empty write group. Drop it again, since a log with an open write group does
        // not count as idle.
        if self.writer.begun().is_none() {
            self.writer.drop_open(io.memory);
        }
        Ok(())
    }

    /// Called when the shard has handled this pass's input. If the pending entries are due, adds them to `journal` or
    /// writes their write group. A leader also offers them to its followers. `journal` is the redo journal of this shard
    /// in the log's data directory, if there is one.
    pub fn on_turn(&mut self, io: &mut Io<'_>, mut journal: Option<&mut RedoJournal>) {
        if self.due() == Due::Fragment
            && let Some(journal) = journal.as_mut().filter(|journal| !journal.is_writing())
        {
            self.add_fragment(io, journal);
        }
        if self.due() == Due::WriteGroup {
            self.appender().write_write_group(io);
            journal.inspect(|journal| self.consider_attaching(journal));
        }
        if self.is_offer_due() {
            self.writer.extend_offer();
        }
        self.advance(io);
    }

    #[inline]
    fn due(&self) -> Due {
        match self.common.failure {
            None => self.writer.due(&self.common.config, self.manifest.attachment().is_attached()),
            Some(_) => Due::Nothing,
        }
    }

    /// Whether `on_turn` has work to do, in which case the shard requests `Effect::Turn`. While `is_journal_writing`, a
    /// fragment has to wait.
    #[inline]
    pub fn wants_turn(&self, is_journal_writing: bool) -> bool {
        match self.due() {
            Due::WriteGroup => true,
            Due::Fragment if !is_journal_writing => true,
            Due::Fragment | Due::Nothing => self.is_offer_due(),
        }
    }

    /// Whether the leader has new entries for its followers. Replication never waits for the leader's disk.
    #[inline]
    fn is_offer_due(&self) -> bool {
        self.common.config.replicated
            && self.replica.is_leading()
            && self.common.failure.is_none()
            && self.writer.is_offer_due()
    }

    /// If the next turn would make a small write, delays that write until this time, or until it is large.
    pub fn hold_small_write(&mut self, until: Monotonic) {
        if self.due() != Due::Nothing {
            self.writer.hold_pending(until);
        }
    }

    /// Called when a client starts waiting for an entry in the open write group, so that the group stops lingering.
    pub fn flush_now(&mut self) {
        self.writer.flush_now();
    }

    /// Whether an append was rejected because the disk is full, and there is still no space for new records. A small
    /// entry may still fit in the rest of the active segment.
    pub fn is_disk_full(&self) -> bool {
        self.refused.is_disk_full()
    }

    /// Which kinds of batches the disk has space for. In [`DiskState::Full`], state batches are still accepted, so a
    /// state batch that is rejected with [`crate::AppendError::Full`] only has to wait for the next segment.
    pub fn disk_state(&self) -> DiskState {
        if !self.is_disk_full() {
            DiskState::HasRoom
        } else if is_reserve_spent(&self.common, &self.segments, &self.segment_sizes()) {
            DiskState::ReserveSpent
        } else {
            DiskState::Full
        }
    }

    /// Called when the leader has appended a state batch while its own disk or its followers' disks are full. Replicas
    /// can reclaim that space only up to the latest lane checkpoint, so this call schedules the next lane checkpoint
    /// earlier.
    pub fn on_state_in_reserve(&mut self, body_len: usize) {
        self.checkpoint_schedule.on_state_in_reserve(body_len);
        if self.checkpoint_schedule.is_due_for_state(&self.segment_sizes()) {
            self.ticks.tick_at_once();
        }
    }
}
