//! A lane's role in creating a restore point. The lane's cut is the end of its log at the moment of the restore point.
//! The controller drives all lanes through these steps together:
//!
//! ```text
//! None ─ Preparing ─ Taken ─ Released ─ Storing ─ Stored
//! ```
//! The cuts of all lanes must be consistent, so the controller asks the lanes to take them at about the same moment. It
//! checks the cuts before any of them is uploaded. The restore point is abandoned if an upload fails or the leadership
//! ends.

use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::Lsn;
use corelog_remote_log::LogStarts;
use corelog_remote_log::point::LanePoint;

use crate::format::checkpoint::CheckpointImage;
use crate::format::tier::RestorableStarts;
use crate::state::partitions::Partitions;
use crate::state::producers::Producers;
use crate::state::tail::Tail;
use crate::store::segments::Segments;
use crate::tier::scan::Goal;

/// The result of [`crate::Log::store_cut`].
#[derive(Clone, Copy, Debug)]
pub enum CutProgress {
    Abandoned,
    Uploading,
    Stored(LanePoint),
}

#[derive(Debug, Default)]
pub struct RestorePoint {
    step: Step,
    /// Set until the cut is taken: the time until which the state of groups and queues waits for the cut.
    holds_journals_until: Option<Monotonic>,
    /// The last attempt whose cut this leader has uploaded, and the log start offsets at that cut.
    last_stored: Option<(u64, RestorableStarts)>,
}

#[derive(Debug, Default)]
enum Step {
    #[default]
    None,
    /// The backlog is being uploaded, so that little remains to be uploaded once the cut is taken.
    Preparing,
    /// The cut, with the lane's state at that LSN, is waiting for the controller's check.
    Taken(Cut, Box<CheckpointImage>),
    /// The controller has asked for the upload.
    Released(Cut, Box<CheckpointImage>),
    Storing(Cut),
    Stored(LanePoint),
}

#[derive(Debug)]
struct Cut {
    attempt: u64,
    end: Lsn,
    /// The nonces of the segments that were not fully uploaded when the cut was taken. The cleaner must not rewrite
    /// these segments until the upload has read them. Otherwise the cleaner could remove records that were live at the
    /// cut, for example because they were superseded or expired afterwards.
    segments: Vec<u64>,
    restorable_starts: LogStarts,
    /// These become the restorable starts once the restore point is stored.
    log_starts: RestorableStarts,
}

impl RestorePoint {
    pub fn is_begun(&self) -> bool {
        !matches!(self.step, Step::None)
    }

    pub fn prepare(&mut self) {
        if !self.is_begun() {
            self.step = Step::Preparing;
        }
    }

    pub fn is_preparing(&self) -> bool {
        matches!(self.step, Step::Preparing)
    }

    pub fn hold_journals(&mut self, until: Monotonic) {
        self.holds_journals_until = self.is_preparing().then_some(until);
    }

    pub fn holds_journals(&self) -> bool {
        self.holds_journals_until.is_some()
    }

    /// Whether the state of a group or a queue may be appended now. If the cut is overdue, it is abandoned instead.
    pub fn admit_journal(&mut self, now: Monotonic) -> bool {
        if self.holds_journals_until.is_some_and(|until| until <= now) {
            self.abandon();
        }
        !self.holds_journals()
    }

    /// Takes the cut at the end of the log. Returns false if the restore point is abandoned.
    pub fn take_cut(
        &mut self,
        attempt: u64,
        tail: &Tail,
        segments: &Segments,
        partitions: &Partitions,
        producers: &Producers,
    ) -> bool {
        self.holds_journals_until = None;
        let (Step::Preparing, Some(image)) = (&self.step, &tail.housekeeping.tier) else {
            return false;
        };

        // Remember each segment that is not fully uploaded yet. A rewrite changes a segment's nonce, so `on_scanned`
        // can detect whether the cleaner rewrote the segment before the upload read it.
        let sealed =
            segments.sealed_with_entries().filter(|sealed| sealed.end_lsn > image.uploaded_end);
        let active = segments.active().map(|active| active.nonce);
        let cut = Cut {
            attempt,
            end: tail.next_lsn,
            segments: sealed.map(|sealed| sealed.nonce).chain(active).collect(),
            restorable_starts: self.restorable_starts(partitions),
            log_starts: partitions
                .existing()
                .map(|partition| (partition.id, partition.log_start))
                .collect(),
        };
        self.step = Step::Taken(cut, Box::new(tail.checkpoint_image(partitions, producers)));
        true
    }

    fn cut(&self) -> Option<&Cut> {
        match &self.step {
            Step::Taken(cut, _) | Step::Released(cut, _) | Step::Storing(cut) => Some(cut),
            Step::None | Step::Preparing | Step::Stored(_) => None,
        }
    }

    /// The nonces of the segments that the cut's upload still has to read.
    pub fn unread_segments(&self) -> &[u64] {
        self.cut().map_or(&[], |cut| &cut.segments)
    }

    /// Whether a cut has been taken but not stored yet.
    pub fn has_cut(&self) -> bool {
        self.cut().is_some()
    }

    /// The offsets below which an upload skips records. While a cut is pending, these are the offsets at the
    /// time of the cut, because a record that has expired since then still belongs to the restore point.
    pub fn restorable_starts(&self, partitions: &Partitions) -> LogStarts {
        if let Some(cut) = self.cut() {
            return cut.restorable_starts.clone();
        }
        LogStarts(
            partitions
                .existing()
                .map(|partition| (partition.id, partition.restorable_start()))
                .collect(),
        )
    }

    /// The log start offsets at the cut of this attempt, if that is the last cut that this leader has uploaded.
    pub fn log_starts_of(&self, attempt: Option<u64>) -> Option<&RestorableStarts> {
        let (stored, starts) = self.last_stored.as_ref()?;
        (attempt == Some(*stored)).then_some(starts)
    }

    /// Allows the cut to be uploaded. Returns whether a cut was waiting for that permission.
    pub fn release(&mut self) -> bool {
        let has_waited = matches!(self.step, Step::Taken(..));
        self.step = match std::mem::take(&mut self.step) {
            Step::Taken(cut, state) => Step::Released(cut, state),
            step => step,
        };
        has_waited
    }

    pub fn is_upload_due(&self, commit_index: Lsn) -> bool {
        matches!(&self.step, Step::Released(cut, _) if cut.end <= commit_index)
    }

    /// Returns the upload's goal, and the LSN at which the upload ends.
    pub fn begin_upload(&mut self) -> (Goal, Lsn) {
        let Step::Released(cut, state) = std::mem::take(&mut self.step) else {
            unreachable!("a cut is due only once it is released");
        };
        let end = cut.end;
        self.step = Step::Storing(cut);
        (Goal::Cut(state), end)
    }

    /// Called when an upload has read all its entries. Abandons the restore point if the cleaner may have removed some
    /// entries before the upload read them.
    pub fn on_scanned(&mut self, segments: &Segments) {
        let Step::Storing(cut) = &mut self.step else { return };
        // A rewritten segment has a different nonce.
        let is_unchanged = |nonce: &u64| {
            segments.active().is_some_and(|active| active.nonce == *nonce)
                || segments.sealed().iter().rev().any(|sealed| sealed.nonce == *nonce)
        };
        if !std::mem::take(&mut cut.segments).iter().all(is_unchanged) {
            self.abandon();
        }
    }

    pub fn on_upload_failed(&mut self) {
        if matches!(self.step, Step::Storing(_)) {
            self.abandon();
        }
    }

    pub fn on_upload_committed(&mut self, point: LanePoint) {
        // The restore point may have been abandoned, and a new one begun, while this upload was running. In that case
        // the result belongs to the old cut and is ignored.
        if let Step::Storing(cut) = &mut self.step {
            self.last_stored = Some((cut.attempt, std::mem::take(&mut cut.log_starts)));
            self.step = Step::Stored(point);
        }
    }

    pub fn progress(&self) -> CutProgress {
        match self.step {
            Step::None | Step::Preparing => CutProgress::Abandoned,
            Step::Taken(..) | Step::Released(..) | Step::Storing(_) => CutProgress::Uploading,
            Step::Stored(point) => CutProgress::Stored(point),
        }
    }

    pub fn abandon(&mut self) {
        (self.step, self.holds_journals_until) = (Step::None, None);
    }
}
