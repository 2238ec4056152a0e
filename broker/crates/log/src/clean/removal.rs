//! Removes the files of segments that were removed from the log, or renames them for reuse. Each removal is durable
//! before the next one begins, so that no crash leaves a hole in the series of segments.
//!
//! ```text
//! [sync the folder] ─┬─ close ─ remove ───┬─ sync the folder
//!                    └─ rename to `.new` ─┘
//! ```

use std::collections::VecDeque;

use corelog_base::io::disk::{DiskDone, DiskRequest};
use corelog_base::io::time::Monotonic;

use crate::format::name;
use crate::step::{Common, Io, LogFailure, Purpose};
use crate::store::prepare::Spare;
use crate::store::segment::SealedSegment;

#[derive(Debug, Default)]
pub struct Removals {
    queue: VecDeque<Removal>,
    /// The in-flight disk request for the file at the front of the queue.
    step: Option<Step>,
}

#[derive(Clone, Copy, Debug)]
struct Removal {
    spare: Spare,
    is_reused: bool,
    /// Whether recovery found the segment to be obsolete, because another segment's header says that its entries were
    /// truncated or replaced. That other file's directory entry may not be durable yet.
    is_void: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    SyncingBefore,
    Closing,
    Renaming,
    Removing,
    Syncing,
}

impl Removals {
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub fn bytes(&self) -> u64 {
        self.queue.iter().map(|removal| removal.spare.file_bytes).sum()
    }

    /// `is_reused` means that the file is worth keeping for reuse, until `kept_until`.
    pub fn push(&mut self, sealed: &SealedSegment, is_reused: bool, kept_until: Monotonic) {
        let SealedSegment { sequence, file, file_bytes, is_unused: is_void, .. } = *sealed;
        let spare = Spare {
            sequence,
            file,
            file_bytes,
            written_bytes: sealed.write_groups_end,
            kept_until,
        };
        self.queue.push_back(Removal { spare, is_reused, is_void });
    }

    /// Begins the next removal, if none is in progress.
    pub fn advance(&mut self, common: &mut Common, io: &mut Io<'_>) {
        if let (None, Some(next)) = (self.step, self.queue.front()) {
            // An obsolete segment may be removed only once the file that made it obsolete is sure to survive a crash,
            // so fsync the directory first.
            let step = if next.is_void { Step::SyncingBefore } else { next.first_step() };
            self.request(common, io, step);
        }
    }

    fn request(&mut self, common: &mut Common, io: &mut Io<'_>, step: Step) {
        let directory = common.config.directory;
        let lane = common.config.lane;
        let Spare { sequence, file, .. } = self.queue[0].spare;
        let request = match step {
            Step::Closing => DiskRequest::Close { file },
            Step::Renaming => {
                DiskRequest::Rename { file, to: name::preparation(directory, lane, sequence) }
            }
            Step::Removing => {
                DiskRequest::Remove { path: name::segment(directory, lane, sequence) }
            }
            Step::SyncingBefore | Step::Syncing => {
                DiskRequest::SyncFolder { path: name::folder(directory, lane) }
            }
        };
        self.step = Some(step);
        common.request(io, Purpose::Removal, request);
    }

    /// Called when the disk request completes. Returns a file that may be reused.
    pub fn on_done(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        done: &DiskDone,
    ) -> Option<Spare> {
        let step = match self.step.take()? {
            _ if matches!(done, DiskDone::Failed(_)) => {
                // The file may still exist under its segment name, so it must not be reused.
                common.fail(LogFailure::Write);
                self.queue.pop_front();
                return None;
            }
            Step::SyncingBefore => self.queue[0].first_step(),
            Step::Closing => Step::Removing,
            Step::Renaming | Step::Removing => Step::Syncing,
            Step::Syncing => {
                return self
                    .queue
                    .pop_front()
                    .filter(|removal| removal.is_reused)
                    .map(|removal| removal.spare);
            }
        };
        self.request(common, io, step);
        None
    }

    /// Forgets all files. The log closes them, and the next startup removes them.
    pub fn abandon(&mut self) {
        self.queue.clear();
    }
}

impl Removal {
    fn first_step(&self) -> Step {
        if self.is_reused { Step::Renaming } else { Step::Closing }
    }
}
