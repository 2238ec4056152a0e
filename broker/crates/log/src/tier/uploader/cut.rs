//! The steps of a restore point, in their order. A step that fails, and the end of the leadership, abandon the point.

use corelog_history::point::LanePoint;

use super::{Cut, Point, Stage};
use crate::Log;
use crate::step::Io;

/// The answer of [`Log::store_cut`].
#[derive(Clone, Copy, Debug)]
pub enum CutProgress {
    Abandoned,
    Uploading,
    Stored(LanePoint),
}

impl Log {
    /// Uploads the backlog. Returns true once the rest can be uploaded at short notice.
    pub fn prepare_point(&mut self, io: &mut Io<'_>, generation: u64) -> bool {
        self.advance_uploader(io);
        let uploader = &mut self.tier.uploader;
        if uploader.term.is_none_or(|(_, own)| own != generation) {
            return false;
        }
        if matches!(uploader.point, Point::None) {
            uploader.point = Point::Preparing;
        }

        let excludes_cut = match &uploader.stage {
            Stage::Scanning(_, turn) | Stage::Writing(_, turn) => turn.excludes_cut,
            _ => false,
        };
        let (Some(image), Some(access)) = (&self.tail.upkeep.tier, &self.common.config.bucket)
        else {
            return false;
        };
        !excludes_cut && image.backup.generation == generation && !self.is_behind(access)
    }

    /// Takes the cut at the end of the log. Returns false if the point is abandoned.
    pub fn take_cut(&mut self, io: &mut Io<'_>) -> bool {
        self.advance_uploader(io);
        let (Point::Preparing, Some(image)) = (&self.tier.uploader.point, &self.tail.upkeep.tier)
        else {
            return false;
        };

        let sealed = self
            .segments
            .sealed_with_entries()
            .filter(|sealed| sealed.end_lsn > image.uploaded_end);
        let active = self.segments.active().map(|active| active.nonce);
        let segments = sealed.map(|sealed| sealed.nonce).chain(active).collect();

        let cut =
            Cut { end: self.tail.next_lsn, segments, log_starts: self.log_starts_for_upload() };
        let state = Box::new(self.checkpoint_image());
        self.tier.uploader.point = Point::Taken { state, cut, is_released: false };
        self.flush_now();
        true
    }

    /// Uploads up to the cut. The caller asks again until that has ended.
    pub fn store_cut(&mut self, io: &mut Io<'_>) -> CutProgress {
        let uploader = &mut self.tier.uploader;
        if let Point::Taken { is_released: is_released @ false, .. } = &mut uploader.point {
            *is_released = true;
            uploader.look_at = io.now.monotonic;
        }
        self.advance_uploader(io);

        match self.tier.uploader.point {
            Point::None | Point::Preparing => CutProgress::Abandoned,
            Point::Taken { .. } | Point::Storing(_) => CutProgress::Uploading,
            Point::Stored(point) => CutProgress::Stored(point),
        }
    }

    pub fn abandon_point(&mut self) {
        self.tier.uploader.point = Point::None;
    }
}
