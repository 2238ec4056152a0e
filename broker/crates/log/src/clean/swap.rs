//! Removes segments from the log and inserts rewritten ones. Every component that keeps state about a segment is
//! updated here, within one step. The files are removed later, by `removal`.

use corelog_protocol::ids::Lsn;

use super::rewrite::RewriteContext;
use crate::compact::Compactor;
use crate::read::Reads;
use crate::repair::damage::Damage;
use crate::retention::Retainer;
use crate::state::partitions::Partitions;
use crate::state::tail::Tail;
use crate::step::{Common, Io, Purpose};
use crate::store::manifest::ManifestFile;
use crate::store::segment::SealedSegment;
use crate::store::segments::Segments;
use crate::write::writer::Writer;

/// The parts of the log that change when a segment is removed, and the limits on cleaning.
pub struct CleanContext<'a, 'i> {
    pub io: &'a mut Io<'i>,
    pub common: &'a mut Common,
    pub tail: &'a mut Tail,
    pub writer: &'a mut Writer,
    pub segments: &'a mut Segments,
    pub manifest: &'a mut ManifestFile,
    pub partitions: &'a mut Partitions,
    pub reads: &'a mut Reads,
    pub damage: &'a mut Damage,
    pub compactor: &'a mut Compactor,
    pub retention: &'a Retainer,
    /// Nonces of the segments that a restore point has yet to upload.
    pub cut_segments: &'a [u64],
    /// The commit index: entries below this LSN are committed. `None` after a restart, as long as the recovered log
    /// start offsets could still be undone by a log truncation.
    pub commit_index: Option<Lsn>,
    /// See [`crate::Log::cleanable_end`].
    pub cleanable_end: Lsn,
    /// Smallest file that is worth reusing, in bytes.
    pub reusable_bytes: u64,
}

impl<'i> CleanContext<'_, 'i> {
    pub(super) fn rewriting(&mut self) -> RewriteContext<'_, 'i> {
        let Self { io, common, reads, tail, writer, segments, partitions, compactor, .. } = self;
        RewriteContext { io, common, reads, tail, writer, segments, partitions, compactor }
    }

    /// Whether a disk request may be in flight for the segment's file.
    pub(super) fn is_in_use(&self, sealed: &SealedSegment) -> bool {
        self.reads.is_reading(sealed.sequence)
            || self.retention.is_reading(sealed.sequence)
            || self.damage.is_rewriting(sealed.sequence)
            || self.segments.is_writing_footer(sealed.sequence)
            || self.common.has_request(Purpose::CopyRead(sealed.sequence))
    }

    /// Takes a segment out of the log.
    pub(super) fn take_segment(&mut self, at: usize) -> SealedSegment {
        let sealed = self.segments.remove_sealed(at);
        self.manifest.on_segments_changed();
        self.damage.forget_segment(self.io.memory, &sealed);
        self.reads.forget_positions(self.io.memory, sealed.sequence);
        self.compactor.on_cleaned(&sealed);
        sealed.parts.iter().for_each(|part| self.partitions.drop_part(part));
        sealed
    }

    /// Inserts a rewritten segment into the log, at the index of the segments it replaces.
    pub(super) fn put_segment(&mut self, index: usize, mut new: SealedSegment) {
        for part in 0..new.parts.len() {
            let at = self.partitions.ensure_at(new.parts[part].partition);
            self.partitions.add_bytes(at, new.parts[part].bytes);

            // If a log start offset falls inside a batch, the rewrite had to keep the whole batch. Record the expired
            // part in `stuck_bytes`, because otherwise that part would count as reclaimable and trigger one rewrite
            // after another.
            let is_all_expired = new.count_expired(&mut self.partitions.list[at as usize]);
            if !is_all_expired {
                new.stuck_bytes += new.parts[part].expired_bytes;
            }
        }

        // Evict the rewritten range from the tail cache, which still has the removed records.
        self.writer
            .evict(self.io.memory, self.partitions, |_, oldest| oldest.first_lsn < new.end_lsn);
        self.segments.insert_sealed(index, new);
    }
}
