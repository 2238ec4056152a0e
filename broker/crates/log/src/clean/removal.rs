//! After segments have been taken out of the log, this module removes their files or renames the files for reuse. Each
//! removal is durable before the next one begins, so that no crash leaves a hole in the series of segments.

use std::collections::VecDeque;

use corelog_base::io::disk::DiskDone;
use corelog_base::io::time::Monotonic;

use crate::format::name;
use crate::step::{Common, Disk, Io, LogConfig, LogJob, Purpose};
use crate::store::prepare::Spare;
use crate::store::segment::SealedSegment;

#[derive(Debug, Default)]
pub struct Removals {
    queue: VecDeque<Removal>,
    /// Removes the file at the front of the queue.
    job: LogJob<()>,
}

#[derive(Clone, Copy, Debug)]
struct Removal {
    spare: Spare,
    is_reused: bool,
    /// Whether recovery found the segment to be obsolete, because another segment's header says that this segment's
    /// entries were truncated or replaced. That other file's directory entry may not be durable yet.
    is_void: bool,
}

impl Removals {
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub fn bytes(&self) -> u64 {
        self.queue.iter().map(|removal| removal.spare.file_bytes).sum()
    }

    /// Queues a segment's file for removal. If `is_reused` is set, the file is instead kept as a spare until
    /// `kept_until`.
    pub fn push(&mut self, sealed: &SealedSegment, is_reused: bool, kept_until: Monotonic) {
        let SealedSegment { sequence, file, file_bytes, is_unused: is_void, .. } = *sealed;
        let spare = Spare { sequence, file, file_bytes, kept_until };
        self.queue.push_back(Removal { spare, is_reused, is_void });
    }

    /// Begins the next removal, if none is in progress.
    pub fn advance(&mut self, common: &mut Common, io: &mut Io<'_>) {
        let next = self.queue.front().filter(|_| !self.job.is_running());
        let Some(&Removal { spare, is_reused, is_void }) = next else { return };
        let LogConfig { directory, lane, .. } = common.config;

        self.job.start(common, io, Purpose::Removal, async move |disk: Disk| {
            // An obsolete segment may be removed only once the file that made it obsolete is sure to survive a crash.
            if is_void {
                disk.sync_folder(name::folder(directory, lane)).await?;
            }
            if is_reused {
                disk.rename(spare.file, name::preparation(directory, lane, spare.sequence)).await?;
            } else {
                disk.close(spare.file).await;
                disk.remove(name::segment(directory, lane, spare.sequence)).await?;
            }
            Ok(disk.sync_folder(name::folder(directory, lane)).await?)
        });
    }

    /// Called when the disk request completes. Returns a file that may be reused.
    pub fn on_done(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        done: DiskDone,
    ) -> Option<Spare> {
        self.job.on_done(common, io, done)?;
        self.queue.pop_front().filter(|removal| removal.is_reused).map(|removal| removal.spare)
    }

    /// Forgets all files. The log closes them, and the next startup removes them.
    pub fn abandon(&mut self) {
        self.queue.clear();
    }
}
