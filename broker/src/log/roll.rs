//! Changes segments: the active one is sealed, the prepared one becomes active, and its first entry is a checkpoint.
//! This needs no disk order, and delays no acknowledgment. Old segments are dropped when retention says so.

use corelog_protocol::checksum::seal_body;
use corelog_protocol::entry::EntryKind;
use corelog_protocol::ids::{Epoch, Offset};

use super::append::{EntrySpec, ReserveAccess};
use super::event::{AppendError, Appended, LogEvent, NO_PARTITION};
use super::format::checkpoint::{self, CheckpointImage};
use super::format::log_start;
use super::prepare::{Prepared, ReserveRequest};
use super::retention::{Decision, RetentionView};
use super::segment::states;
use super::segments::SegmentSizes;
use super::{Io, LOCAL_PARTITION, Log, State};
use crate::io::memory::Memory;
use crate::io::time::Nanos;

/// Delay after a roll at which retention checks again. By then the new checkpoint is nearly always durable.
const LOOK_AFTER_ROLL: Nanos = Nanos::from_millis(10);

impl Log {
    /// Changes to the prepared segment if it is ready and has room for an entry of `bytes`. The other arguments are
    /// those of [`Log::make_room`].
    pub(super) fn roll<M: Memory>(
        &mut self,
        io: &mut Io<'_, M>,
        bytes: usize,
        with: usize,
        access: ReserveAccess,
    ) -> bool {
        let waits_already = std::mem::replace(&mut self.segments.needs_roll, true);
        let may_use_reserve = access.allows_new_segments();
        let sizes = self.segment_sizes();
        let (size, preferred) = (sizes.with_entry(bytes), sizes.with_entry(with));
        // Ordinary batches cannot use a segment in reserved disk space, so it only has to suit this entry.
        let reserved = sizes.reserved(if may_use_reserve { bytes } else { 0 });
        self.segments.preparer.demand(size, reserved);
        let Some(prepared) = self.segments.preparer.take_ready(false) else {
            self.common.counters.rolls_waited += u64::from(!waits_already);
            if may_use_reserve {
                self.segments.preparer.request_reserve(ReserveRequest {
                    bytes: reserved,
                    bytes_preferred: preferred.min(self.common.config.segment_bytes),
                    is_copy: access == ReserveAccess::Most,
                });
            }
            // A prepared segment that is too small is discarded now. No other event may come that would do it.
            self.advance_preparer(io);
            return false;
        };
        self.writer.drop_open(io.memory);
        self.segments.seal_active(&self.partitions, &self.tail);
        self.common.counters.rolls += 1;
        self.activate(io, prepared);
        true
    }

    /// Makes a prepared segment the active one, and appends its checkpoint.
    fn activate<M: Memory>(&mut self, io: &mut Io<'_, M>, prepared: Prepared) {
        self.refused.on_activated(prepared.is_reserved);
        self.segments.activate(prepared, self.tail.next_lsn);
        // There is one segment more, so the oldest may have expired by size, once the new checkpoint is durable.
        self.retention.look_before(io.now.monotonic + LOOK_AFTER_ROLL);
        self.common.events.push_back(LogEvent::Rolled { first_lsn: self.tail.next_lsn });
        let image = CheckpointImage {
            partitions: states(&self.partitions),
            producers: self.producers.images(),
            epochs: self.tail.epochs.images(),
            forgotten_time: self.producers.forgotten_time(),
        };
        let body = checkpoint::encode(&image);
        let entry = EntrySpec::own(EntryKind::Checkpoint, LOCAL_PARTITION, &body);
        self.append_entry(io, entry).expect("a prepared segment has room for its checkpoint");
        self.begin_preparation();
    }

    /// Begins the first segment after a start. A lane with one copy also starts its epoch there.
    pub(super) fn advance_start<M: Memory>(&mut self, io: &mut Io<'_, M>) {
        if self.segments.active.is_some() || self.is_closing() || self.state == State::Dormant {
            return;
        }
        let bytes = self.segment_sizes().reserved(0);
        self.segments.preparer.demand(bytes, bytes);
        self.segments.preparer.request_reserve(ReserveRequest::of(bytes));
        let Some(prepared) = self.segments.preparer.take_ready(true) else { return };
        self.activate(io, prepared);
        if !self.common.config.replicated {
            let before = Epoch(self.tail.epoch.0 - 1);
            let appended = self.append_epoch_start(io, before);
            appended.expect("a prepared segment has room for an epoch start");
        }
        self.write_commit(io);
    }

    /// Appends an epoch start. Later appends belong to this epoch.
    pub(super) fn append_epoch_start<M: Memory>(
        &mut self,
        io: &mut Io<'_, M>,
        before: Epoch,
    ) -> Result<Appended, AppendError> {
        let mut body = [0; 16];
        body[8..].copy_from_slice(&before.0.to_le_bytes());
        seal_body(&mut body);
        let entry = EntrySpec::own(EntryKind::EpochStart, NO_PARTITION, &body);
        let appended = self.append_entry(io, entry)?;
        self.tail.epochs.note(appended.epoch, appended.lsn);
        self.replica.epoch_started = true;
        Ok(appended)
    }

    pub(super) fn segment_sizes(&self) -> SegmentSizes<'_> {
        SegmentSizes::new(&self.common.config, &self.partitions, &self.producers, &self.tail)
    }

    pub(super) fn begin_preparation(&mut self) {
        let (config, partitions) = (&self.common.config, &self.partitions);
        let sizes = SegmentSizes::new(config, partitions, &self.producers, &self.tail);
        self.segments.begin_preparation(&sizes);
    }

    pub(super) fn advance_preparer<M: Memory>(&mut self, io: &mut Io<'_, M>) {
        let (writer, replica) = (&self.writer, &self.replica);
        self.segments.advance_preparer(&mut self.common, io, &self.tail, writer, replica);
    }

    /// Drops the oldest segment if all its data has expired.
    pub(super) fn advance_retention<M: Memory>(&mut self, io: &mut Io<'_, M>) {
        let view = RetentionView {
            config: &self.common.config,
            segments: &self.segments,
            partitions: &self.partitions,
            pipeline: &self.writer.pipeline,
            reads: &self.reads,
            damage: &self.damage,
            replica: &self.replica,
            committed_end: self.committed_end(),
            now: io.now,
        };
        match self.retention.advance(&view) {
            None => {}
            Some(Decision::Drop(at)) => self.drop_segment(io, at),
            Some(Decision::MoveLogStarts(starts)) => {
                let body = log_start::encode(starts.iter().copied());
                let entry = EntrySpec::own(EntryKind::LogStart, NO_PARTITION, &body);
                let Ok(appended) = self.append_entry(io, entry) else { return };
                for (partition, start) in starts {
                    if let Some(partition) = self.partitions.get_mut(partition) {
                        partition.log_start_announced = partition.log_start_announced.max(start);
                    }
                }
                self.retention.on_announced(appended.lsn);
            }
            Some(Decision::ApplyLogStarts) => {
                self.apply_log_starts();
                self.drop_segment(io, 0);
            }
        }
    }

    /// Applies the log starts that the committed entry has announced for the oldest segment.
    fn apply_log_starts(&mut self) {
        let Some(oldest) = self.segments.sealed.front() else { return };
        for part in &oldest.parts {
            if let Some(partition) = self.partitions.get_mut(part.partition) {
                partition.log_start = partition.log_start.max(Offset(part.next));
                self.common.counters.log_starts_moved += 1;
            }
        }
        self.common.events.push_back(LogEvent::LogStartMoved);
    }

    /// Drops a segment, unless a read or a repair uses it. Then it is dropped later.
    fn drop_segment<M: Memory>(&mut self, io: &mut Io<'_, M>, at: usize) {
        let is_in_use =
            |sequence| self.reads.is_reading(sequence) || self.damage.is_rewriting(sequence);
        if self.segments.sealed.get(at).is_none_or(|sealed| is_in_use(sealed.sequence)) {
            return;
        }
        let Some(sealed) = self.segments.sealed.remove(at) else { return };
        self.damage.forget_segment(io.memory, &sealed);
        for part in &sealed.parts {
            self.partitions.drop_bytes(part.partition, part.bytes);
        }
        self.common.counters.segments_dropped += 1;
        self.tail.epochs.forget_below(sealed.end_lsn);
        let reusable_bytes = self.segment_sizes().min();
        self.retention.remove(&mut self.common, io, &sealed, reusable_bytes);
    }
}
