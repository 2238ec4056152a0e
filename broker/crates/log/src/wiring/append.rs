//! The shard's appends, and the turn in which their commit is written. `crate::write` does the
//! work.
//!
//! The *open commit* gathers the entries for the next write. It *lingers* for more entries while no
//! client waits for it. To *offer* it is to let followers read its entries before it is written.
//! *State* means the batches of consumer groups and queues. They may use the *reserve*: free disk
//! space that new records must leave.

use corelog_base::io::time::Monotonic;
use corelog_base::lane_log::DiskState;
use corelog_protocol::batch::BATCH_HEADER_BYTES;
use corelog_protocol::entry::entry_bytes;

use crate::Log;
use crate::step::{AppendError, Appended, Body, Io, NewEntry, Phase};
use crate::store::reserve::{ReserveAccess, is_reserve_spent};

impl Log {
    /// Appends an entry to the open commit, copying the body once. The shard must call `on_turn` afterwards.
    pub fn append(
        &mut self,
        io: &mut Io<'_>,
        entry: NewEntry<'_>,
    ) -> Result<Appended, AppendError> {
        self.check_open()?;
        let records_max = self.common.config.records_per_entry_max;
        // Only the empty batch with which a recovery skips offsets may cover more.
        let is_empty =
            || matches!(entry.body, Body::Bytes(body) if body.len() == BATCH_HEADER_BYTES);
        if entry.record_count > records_max && !is_empty() {
            return Err(AppendError::TooManyRecords { records_max });
        }

        // A jump of the clock is an entry of its own, and must precede the first entry with the new time.
        self.checkpoints().follow_clock(io);
        self.appender().append(io, &entry)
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
            // A follower takes no appends either. `Recovering` also stands for "not the leader".
            Phase::Running if self.common.config.replicated && !self.replica.is_leading() => {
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
        self.appender().make_room(io, bytes, bytes, ReserveAccess::None)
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
        self.appender().make_room(io, bytes, bytes, ReserveAccess::None)?;
        // `make_room` may have opened a commit without entries. It is dropped again, since a log
        // with an open commit does not count as idle.
        if self.writer.begun().is_none() {
            self.writer.drop_open(io.memory);
        }
        Ok(())
    }

    /// The shard has handled the input of this round. Writes the open commit if one is due, or offers it to followers.
    pub fn on_turn(&mut self, io: &mut Io<'_>) {
        if self.common.failure.is_none() && self.writer.is_write_due(&self.common.config) {
            self.appender().write_commit(io);
        } else {
            self.writer.extend_offer();
        }
        self.advance(io);
    }

    /// True if `on_turn` has something to do: the shard then asks for `Effect::Turn`.
    #[inline]
    pub fn wants_turn(&self) -> bool {
        self.common.failure.is_none()
            && (self.writer.is_offer_due() || self.writer.is_write_due(&self.common.config))
    }

    /// True if `on_turn` would write a small commit, which would be the only one in flight.
    #[inline]
    pub fn is_small_commit_due(&self) -> bool {
        self.common.failure.is_none() && self.writer.is_small_commit_due(&self.common.config)
    }

    /// Keeps the open commit open until this time, or until it is large. `None` ends the hold.
    pub fn hold_commit(&mut self, until: Option<Monotonic>) {
        self.writer.hold_commit(until);
    }

    /// A client now waits for an entry in the open commit, so the commit no longer lingers.
    pub fn flush_now(&mut self) {
        self.writer.flush_now();
    }

    /// An append was refused because the disk is full, and there is still no room for new records. A small entry may yet
    /// fit the rest of the active segment.
    pub fn is_disk_full(&self) -> bool {
        self.refused.is_disk_full()
    }

    /// Which batches the disk has room for. While it is [`DiskState::Full`], state that was refused as
    /// [`crate::AppendError::Full`] only waits for its next segment.
    pub fn disk_state(&self) -> DiskState {
        if !self.is_disk_full() {
            DiskState::HasRoom
        } else if is_reserve_spent(&self.common, &self.segments, &self.segment_sizes()) {
            DiskState::ReserveSpent
        } else {
            DiskState::Full
        }
    }

    /// The leader has appended a batch of state while its own disk, or those of its followers, are full. Each replica can
    /// clean only below a lane checkpoint, so these come sooner now.
    pub fn on_state_in_reserve(&mut self, body_len: usize) {
        self.checkpoint_schedule.on_state_in_reserve(body_len);
        if self.checkpoint_schedule.is_due_for_state(&self.segment_sizes()) {
            self.ticks.tick_at_once();
        }
    }
}
