//! The methods of [`Log`]. They forward each call from the shard to the log's components, in the right order. No other
//! module refers to `Log`.
//!
//! Each component, such as the `Writer` or the `Cleaner`, is a field of `Log`. A handler or context borrows the
//! components that one kind of work needs, and borrows mutably only those that it may change. This file builds the
//! handlers and contexts.
//!
//! Read `events` first: it handles disk completions and the work that follows every event. `start`, `tick` and `stop`
//! contain the other sequences.

mod append;
mod bucket;
mod disk_copy;
mod events;
mod housekeeping;
mod lane_log;
mod manifest;
mod memory;
mod moves;
mod partitions;
mod reads;
mod redo;
mod repair;
mod replica;
mod start;
mod status;
mod stop;
mod tick;
mod transactions;

pub use redo::Logs;

use crate::Log;
use crate::clean::{CleanContext, Cleaner};
use crate::housekeeping::CheckpointHandler;
use crate::step::Io;
use crate::store::sizes::SegmentSizes;
use crate::tier::{LogView, UploadHandler};
use crate::write::Appender;

impl Log {
    #[inline]
    pub(crate) fn appender(&mut self) -> Appender<'_> {
        self.checkpoints().appender
    }

    #[inline]
    fn checkpoints(&mut self) -> CheckpointHandler<'_> {
        let appender = Appender {
            common: &mut self.common,
            writer: &mut self.writer,
            segments: &mut self.segments,
            refused: &mut self.refused,
            tail: &mut self.tail,
            partitions: &mut self.partitions,
            producers: &mut self.producers,
            replica: &mut self.replica,
            manifest: &mut self.manifest,
            ticks: &mut self.ticks,
        };
        CheckpointHandler {
            appender,
            schedule: &mut self.checkpoint_schedule,
            starts: &mut self.starts,
        }
    }

    /// The cleaner, and the parts of the log that it uses.
    fn cleaning<'a, 'i>(
        &'a mut self,
        io: &'a mut Io<'i>,
    ) -> (&'a mut Cleaner, CleanContext<'a, 'i>) {
        let cx = CleanContext {
            commit_index: self.replica.certain_end(&self.common.config, &self.tail),
            cleanable_end: self.cleanable_end(),
            reusable_bytes: self.segment_sizes().min(),
            io,
            common: &mut self.common,
            tail: &mut self.tail,
            writer: &mut self.writer,
            segments: &mut self.segments,
            manifest: &mut self.manifest,
            partitions: &mut self.partitions,
            reads: &mut self.reads,
            damage: &mut self.damage,
            compactor: &mut self.compactor,
            retention: &self.retention,
            cut_segments: self.uploader.point().unread_segments(),
        };
        (&mut self.cleaner, cx)
    }

    fn uploads(&mut self) -> UploadHandler<'_> {
        let Self {
            lifecycle, replica, tail, partitions, segments, writer, compactor, cleaner, ..
        } = self;
        let log =
            LogView { lifecycle, replica, tail, partitions, segments, writer, compactor, cleaner };
        let Self { uploader, common, reads, ticks, .. } = self;
        UploadHandler { uploader, common, reads, ticks, log }
    }

    fn view(&self) -> LogView<'_> {
        let Self {
            lifecycle, replica, tail, partitions, segments, writer, compactor, cleaner, ..
        } = self;
        LogView { lifecycle, replica, tail, partitions, segments, writer, compactor, cleaner }
    }

    pub(crate) fn segment_sizes(&self) -> SegmentSizes<'_> {
        SegmentSizes::new(&self.common.config, &self.partitions, &self.producers, &self.tail)
    }
}
