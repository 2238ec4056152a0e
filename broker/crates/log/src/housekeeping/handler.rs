//! Appends a lane checkpoint on the leader, and applies it on a follower. Both end up with the same state.
//!
//! A lane checkpoint can also carry a clock step, which records a jump in the leader's wall clock so that older records
//! keep their true age.

use std::ops::Range;

use corelog_base::limits::BODY_BYTES_HARD;
use corelog_protocol::entry::{EntryKind, entry_bytes};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::CheckpointSchedule;
use super::proposal::Proposal;
use crate::format::checkpoint;
use crate::format::checkpoint::CheckpointImage;
use crate::format::housekeeping::ClockStep;
use crate::state::clock;
use crate::state::starts::PendingStarts;
use crate::step::{Io, NO_PARTITION};
use crate::store::reserve::ReserveAccess;
use crate::write::Appender;
use crate::write::append::EntrySpec;

/// Borrows the parts of the log that a lane checkpoint may change.
pub struct CheckpointHandler<'a> {
    pub appender: Appender<'a>,
    pub schedule: &'a mut CheckpointSchedule,
    pub starts: &'a mut PendingStarts,
}

impl CheckpointHandler<'_> {
    /// Appends a lane checkpoint with these decisions, and returns its LSN. Returns `None` if the log has no space.
    pub fn append_proposal(&mut self, io: &mut Io<'_>, proposal: Proposal) -> Option<Lsn> {
        if !self.may_have_room(io) {
            return None;
        }
        let Appender { tail, partitions, producers, .. } = &mut self.appender;
        tail.transactions.drop_expired(partitions);
        let mut image = tail.checkpoint_image(partitions, producers);
        proposal.apply_to(&mut image);
        self.append(io, image, None)
    }

    /// Appends a lane checkpoint that lists these offset jumps. Returns `None` if the log has no space.
    pub fn append_jumps(
        &mut self,
        io: &mut Io<'_>,
        jumps: &[(PartitionId, Range<Offset>)],
    ) -> Option<Lsn> {
        let Appender { tail, partitions, producers, .. } = &self.appender;
        let mut image = tail.checkpoint_image(partitions, producers);
        for (partition, jump) in jumps {
            image.housekeeping.jumps.add(*partition, jump.clone());
        }
        self.append(io, image, None)
    }

    /// Records a wall clock jump, if there was one. Returns the lane's time.
    #[inline]
    pub fn follow_clock(mut self, io: &mut Io<'_>) -> i64 {
        let time = self.appender.tail.read_clock(io.now);
        if time == io.now.wall.0 { time } else { self.record_jump(io, time) }
    }

    #[cold]
    fn record_jump(&mut self, io: &mut Io<'_>, time: i64) -> i64 {
        // If the jump cannot be recorded, the lane stays on its old clock.
        if !self.appender.common.config.has_topics() || !self.may_have_room(io) {
            return time;
        }
        let Appender { tail, partitions, producers, segments, .. } = &self.appender;
        let wall = io.now.wall.0;
        let step =
            ClockStep { lsn: tail.next_lsn.0, time: wall, jump_ms: wall.saturating_sub(time) };
        let mut image = tail.checkpoint_image(partitions, producers);
        image.shift_times(step);

        // A clock step is needed as long as there are records from before the jump. With tiered storage, keep all
        // steps, because the bucket has records older than the first segment.
        if image.housekeeping.tier.is_none() {
            image.housekeeping.clock_steps.retain(|step| Lsn(step.lsn) > segments.first_lsn());
        }
        clock::push_step(&mut image.housekeeping.clock_steps, step);
        // The append sets the lane's clock to the wall time. If the log has no space, the clock is unchanged, and the
        // old time is returned.
        self.append(io, image, Some(step));
        self.appender.tail.read_clock(io.now)
    }

    /// Returns false if the previous checkpoint was rejected for lack of space and still would not fit. This avoids
    /// serializing several megabytes of state in vain.
    fn may_have_room(&mut self, io: &mut Io<'_>) -> bool {
        self.schedule.refused_bytes.is_none_or(|bytes| self.make_room(io, bytes))
    }

    fn make_room(&mut self, io: &mut Io<'_>, bytes: usize) -> bool {
        let has_room = self.appender.make_room(io, bytes, bytes, ReserveAccess::All).is_ok();
        self.schedule.refused_bytes = (!has_room).then_some(bytes);
        has_room
    }

    /// Appends a lane checkpoint if there is space, and returns its LSN. If `step` is given, the lane's clock jumps
    /// with this checkpoint.
    fn append(
        &mut self,
        io: &mut Io<'_>,
        mut image: CheckpointImage,
        step: Option<ClockStep>,
    ) -> Option<Lsn> {
        image.housekeeping.checkpoint_end = self.appender.tail.next_lsn.0 + 1;
        let body = checkpoint::encode(&image);

        // Make space before switching to the new time. Making space may roll the segment, which writes a local
        // checkpoint, and that checkpoint must still record the old time.
        let bytes = entry_bytes(body.len());
        if body.len() > BODY_BYTES_HARD || !self.make_room(io, bytes) {
            return None;
        }

        if let Some(ClockStep { time, jump_ms, .. }) = step {
            let Appender { common, tail, partitions, producers, .. } = &mut self.appender;
            tracing::warn!(
                lane = common.config.lane.0,
                jump_ms,
                "the clock has jumped: new records get the new time, old ones keep their age"
            );
            common.counters.clock_steps += 1;
            tail.clock.set(Some(io.now));
            tail.append_time = time;
            producers.load(&image.producers);
            partitions.forget_ages();
        }

        let entry = EntrySpec::own(EntryKind::LaneCheckpoint, NO_PARTITION, &body);
        let appended = self.appender.append_entry(io, entry).expect("room was made for the entry");
        self.apply_decisions(appended.lsn, image);
        self.schedule.has_unlisted_deletion = false;
        self.schedule.pause(&self.appender.common.config, io.now.monotonic, bytes);
        Some(appended.lsn)
    }

    /// Installs the state from a leader's lane checkpoint. This matters for a follower that received gaps instead of
    /// some entries. Any other follower already has the same state. Returns the partitions that the caller has to
    /// delete.
    pub fn install(&mut self, lsn: Lsn, image: CheckpointImage) -> Vec<PartitionId> {
        let Appender { partitions, producers, .. } = &mut self.appender;
        producers.load(&image.producers);

        // Take the log start offsets from the checkpoint, because the entries that advanced them may have been replaced
        // by gaps.
        let mut log_starts = Vec::new();
        let mut deleted = partitions.unlisted(lsn, &image.partitions);
        for state in
            image.partitions.iter().filter(|state| state.next_offset > 0 || state.deleted == 1)
        {
            let id = PartitionId(state.partition);
            if state.deleted == 1 {
                deleted.push(id);
            } else if partitions.ensure(id).log_start.0 < state.log_start {
                log_starts.push((id, Offset(state.log_start)));
            }
        }
        self.starts.announce_log_starts(partitions, lsn, log_starts);
        self.apply_decisions(lsn, image);
        deleted
    }

    fn apply_decisions(&mut self, lsn: Lsn, image: CheckpointImage) {
        let Appender { tail, partitions, segments, .. } = &mut self.appender;
        self.schedule.on_checkpoint(lsn, segments.preparer.is_full());
        // A checkpoint that ends a purge (the removal of aborted records from all replicas) omits the aborted ranges of
        // those records. Loading the checkpoint's transactions drops the ranges on this replica too.
        tail.transactions.load(&image.transactions);
        tail.housekeeping = image.housekeeping;
        partitions.follow_restorable_starts(tail.housekeeping.tier.as_deref(), false);
        self.starts.announce_local_starts(partitions, tail, lsn);
    }
}
