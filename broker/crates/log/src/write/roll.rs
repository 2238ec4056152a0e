//! Rolls to the next segment: the active one is sealed, and the prepared one becomes active with a checkpoint as its
//! first entry. The roll needs no disk request of its own, since `store/prepare.rs` has created the file ahead of time.

use corelog_base::io::time::Nanos;
use corelog_protocol::entry::{EntryKind, LOCAL_PARTITION};
use corelog_protocol::ids::Epoch;

use super::Appender;
use super::append::EntrySpec;
use crate::format::checkpoint;
use crate::step::{Io, LogEvent};
use crate::store::prepare::{Prepared, ReserveRequest};
use crate::store::reserve::ReserveAccess;
use crate::store::sizes::SegmentSizes;

/// Delay between a roll and the next retention check. By then the new segment's checkpoint is nearly always durable.
const LOOK_AFTER_ROLL: Nanos = Nanos::from_millis(10);

impl Appender<'_> {
    /// Begins the first segment after startup. A single-replica lane also starts its epoch there.
    pub fn begin_first_segment(&mut self, io: &mut Io<'_>) {
        // Only a log with an active segment can free space, so the first segment may use the disk reserve.
        let bytes = self.segment_sizes().reserved(0);
        self.segments.preparer.demand(bytes, bytes);
        self.segments.preparer.request_reserve(ReserveRequest::of(bytes));
        let Some(prepared) = self.segments.preparer.take_ready() else { return };
        self.activate(io, prepared);
        if !self.common.config.replicated {
            // Recovery has set the epoch to one above the highest that it found.
            let before = Epoch(self.tail.epoch.0 - 1);
            let appended = self.append_epoch_start(io, before);
            appended.expect("a prepared segment has room for an epoch start");
        }
        self.write_write_group(io);
    }

    /// Rolls to the prepared segment if it is ready and has space for an entry of `bytes`. The other arguments are the
    /// same as for [`Self::make_room`].
    pub fn roll(
        &mut self,
        io: &mut Io<'_>,
        bytes: usize,
        bytes_expected: usize,
        access: ReserveAccess,
    ) -> bool {
        let waits_already = self.segments.needs_roll();
        self.segments.request_roll();

        let may_use_reserve = access.allows_new_segments();
        let sizes = self.segment_sizes();
        // `size` is the minimum size of a regular segment. On a full disk, the log tries to allocate a segment from the
        // reserve, first of size `preferred` and then of size `reserved`.
        let size = sizes.with_entry(bytes);
        let preferred = sizes.with_entry(bytes_expected);
        // Producers' batches cannot use a segment in the disk reserve, so such a segment only has to be large enough
        // for this entry.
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
            // If `demand` found the prepared segment too small, start discarding it right away, because there may be no
            // later event to trigger the discard.
            self.advance_preparer(io);
            return false;
        };

        // Drop the open write group, if any. It is empty, but its file position refers to the old segment.
        self.writer.drop_open(io.memory);
        self.segments.seal_active(self.partitions, self.tail);
        self.common.counters.rolls += 1;
        self.activate(io, prepared);
        true
    }

    /// Whether a roll to a regular segment can happen without waiting.
    pub fn is_next_segment_ready(&self) -> bool {
        self.segments.preparer.has_next()
    }

    /// Seals the active segment before it is full, if that is possible now.
    pub fn roll_early(&mut self, io: &mut Io<'_>) {
        if !self.is_next_segment_ready() || !self.writer.has_room(&self.common.config) {
            return;
        }
        if self.writer.begun().is_some() {
            self.write_write_group(io);
        }
        self.roll(io, 0, 0, ReserveAccess::None);
    }

    /// Makes a prepared segment the active one, and appends its checkpoint.
    fn activate(&mut self, io: &mut Io<'_>, prepared: Prepared) {
        self.refused.on_activated(prepared.is_reserved);
        self.segments.activate(prepared, self.tail.next_lsn);
        self.manifest.on_segments_changed();
        // Schedule a retention check. The additional segment may push the oldest one beyond the size limit. The oldest
        // segment can then expire once the new checkpoint is durable.
        self.ticks.tick_before(io.now.monotonic + LOOK_AFTER_ROLL);
        self.common.events.push_back(LogEvent::Rolled { first_lsn: self.tail.next_lsn });

        // With this checkpoint, recovery can rebuild the lane's state without any entry from an older segment.
        let body = checkpoint::encode(&self.tail.checkpoint_image(self.partitions, self.producers));
        let entry = EntrySpec::own(EntryKind::Checkpoint, LOCAL_PARTITION, &body);
        self.append_entry(io, entry).expect("a prepared segment has room for its checkpoint");
        self.begin_preparation();
    }

    pub fn begin_preparation(&mut self) {
        let sizes =
            SegmentSizes::new(&self.common.config, self.partitions, self.producers, self.tail);
        self.segments.begin_preparation(&sizes);
    }

    pub fn advance_preparer(&mut self, io: &mut Io<'_>) {
        self.segments.advance_preparer(self.common, io, self.tail, self.replica);
    }
}
