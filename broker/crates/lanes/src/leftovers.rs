//! Deletes the files of replicas that have moved out of a data directory, to another broker or another disk.
//!
//! Every log creates its manifest before any other file, so the manifests show which lanes a directory contains. The
//! manifest is deleted last. Until then, the leftovers look like a log that has lost files, and the next startup finds
//! the leftovers again.

use std::collections::BTreeMap;

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskError, ListedFile};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_log::format::name;
use corelog_log::{Disk, DiskJob};
use corelog_protocol::ids::LaneId;
use corelog_step::Cx;

use super::replication::vote_folder;

/// The owner number that this module uses in its disk request ids. No lane has this index.
pub const LEFTOVERS_OWNER: u16 = u16::MAX;

/// How long unused files are kept, so that an interrupted reassignment can resume with them: 30 log ticks, or 30 s. A
/// failed deletion is retried after the same time.
fn grace(cx: &Cx<'_>) -> Nanos {
    Nanos(30 * cx.config.retention_every.0)
}

/// The files of one lane in one data directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LaneFolder {
    pub lane: LaneId,
    pub directory: DirectoryId,
}

/// The action to take for the files in a [`LaneFolder`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Disposal {
    Keep,
    /// Delete the files after the grace period, because the replica may come back soon.
    DeleteAfterGrace,
    DeleteNow,
}

#[derive(Debug, Default)]
enum Job {
    #[default]
    None,
    /// Listing the manifests in this directory.
    Searching(DirectoryId, DiskJob<Result<Vec<ListedFile>, DiskError>>),
    Deleting(LaneFolder, DiskJob<Result<(), DiskError>>),
}

#[derive(Debug, Default)]
pub struct Leftovers {
    /// All folders that may contain files, each with the time at which it became unused.
    folders: BTreeMap<LaneFolder, Option<Monotonic>>,
    /// Directories below this number have been searched.
    searched: u16,
    /// Earliest time for the next deletion after a deletion has failed.
    retry_at: Monotonic,
    job: Job,
}

impl Leftovers {
    /// Called when a log is about to write to this folder.
    pub fn on_used(&mut self, folder: LaneFolder) {
        self.folders.insert(folder, None);
    }

    /// True if the folder is known to have no files.
    pub fn is_empty(&self, folder: LaneFolder) -> bool {
        folder.directory.0 < self.searched && !self.folders.contains_key(&folder)
    }

    /// True if the lane may have files in more than one directory.
    pub fn has_several(&self, lane: LaneId) -> bool {
        self.folders.keys().filter(|folder| folder.lane == lane).nth(1).is_some()
    }

    pub fn is_deleting(&self, folder: LaneFolder) -> bool {
        matches!(self.job, Job::Deleting(busy, _) if busy == folder)
    }

    /// True if no disk request is in flight.
    pub fn is_idle(&self) -> bool {
        matches!(self.job, Job::None)
    }

    /// Starts the next search or deletion that is due. Returns true if any files are waiting to be deleted.
    pub fn advance(
        &mut self,
        cx: &mut Cx<'_>,
        disposal_of: impl Fn(&Cx<'_>, LaneFolder) -> Disposal,
    ) -> bool {
        let now = cx.now.monotonic;
        let grace = grace(cx);
        let mut due = None;
        for (folder, unused_since) in &mut self.folders {
            let disposal = disposal_of(cx, *folder);
            // The grace period begins again whenever the folder is back in use.
            *unused_since = (disposal != Disposal::Keep).then(|| unused_since.unwrap_or(now));
            if disposal == Disposal::DeleteNow
                || unused_since.is_some_and(|since| now >= since + grace)
            {
                due = due.or(Some(*folder));
            }
        }

        let unsearched = cx.config.present_directories().find(|id| id.0 >= self.searched);
        match (unsearched, due) {
            _ if !self.is_idle() || now < self.retry_at => {}
            (Some(directory), _) => {
                let work = async move |disk: Disk| disk.list(name::manifests(directory)).await;
                self.job =
                    Job::Searching(directory, DiskJob::start(&mut cx.io(), LEFTOVERS_OWNER, work));
            }
            (None, Some(folder)) => {
                let work = async move |disk| delete(disk, folder).await;
                self.job =
                    Job::Deleting(folder, DiskJob::start(&mut cx.io(), LEFTOVERS_OWNER, work));
            }
            (None, None) => {}
        }
        unsearched.is_some() || self.folders.values().any(Option::is_some)
    }

    /// Called when the in-flight disk request completes. If `is_stopping`, no further request is submitted.
    pub fn on_done(&mut self, cx: &mut Cx<'_>, done: DiskDone, is_stopping: bool) {
        match std::mem::take(&mut self.job) {
            Job::None => {}
            Job::Searching(directory, mut job) => {
                let files = job.on_done(&mut cx.io(), done).and_then(Result::ok);
                self.on_searched(cx, directory, &files.unwrap_or_default());
            }
            Job::Deleting(_, job) if is_stopping => job.cancel(cx.memory),
            Job::Deleting(folder, mut job) => match job.on_done(&mut cx.io(), done) {
                None => self.job = Job::Deleting(folder, job),
                Some(Err(_)) => self.retry_at = cx.now.monotonic + grace(cx),
                Some(Ok(())) => {
                    self.folders.remove(&folder);
                    cx.counters.replicas_freed += 1;
                    tracing::info!(
                        lane = folder.lane.0,
                        directory = folder.directory.0,
                        "deleted the files of a replica that has left"
                    );
                }
            },
        }
    }

    /// Records this shard's lanes that have a manifest in the directory. A directory that cannot be listed is treated
    /// as empty, which is safe because any attempt to copy a replica into that directory would fail too.
    fn on_searched(&mut self, cx: &Cx<'_>, directory: DirectoryId, files: &[ListedFile]) {
        self.searched = directory.0 + 1;
        let lanes = files.iter().filter_map(|file| name::lane_of_manifest(&file.name));
        // If a lane has no metadata record, its shard is unknown, so every shard keeps track of that lane.
        let may_be_own = |lane| {
            cx.view
                .lane(lane)
                .is_none_or(|record| record.shard_in(cx.config.layout()) == cx.config.shard)
        };
        for lane in lanes.filter(|lane| *lane != LaneId::METADATA && may_be_own(*lane)) {
            self.folders.entry(LaneFolder { lane, directory }).or_default();
        }
    }
}

/// Deletes a lane's segments, then its vote, and then its manifest.
async fn delete(disk: Disk, LaneFolder { lane, directory }: LaneFolder) -> Result<(), DiskError> {
    // A single-replica lane has no vote folder, and a partial copy may not have a segment folder yet.
    let sync_if_present = async |folder| match disk.sync_folder(folder).await {
        Err(DiskError::Missing) => Ok(()),
        synced => synced,
    };

    let segments = name::folder(directory, lane);
    for file in disk.list(segments.clone()).await? {
        disk.remove(segments.join(&file.name)).await?;
    }
    sync_if_present(segments).await?;

    let votes = vote_folder(directory);
    disk.remove(votes.join(&format!("{lane}.vote"))).await?;
    // A power cut may have interrupted the creation of the vote file.
    disk.remove(votes.join(&format!("{lane}.new"))).await?;
    sync_if_present(votes).await?;

    disk.remove(name::manifest(directory, lane)).await?;
    sync_if_present(name::manifests(directory)).await
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use corelog_base::io::disk::DiskRequest;
    use corelog_base::io::time::{Now, Wall};
    use corelog_log::{Io, OpIds};
    use corelog_testkit::SimMemory;

    use super::*;

    #[test]
    fn deletion_takes_an_unfinished_vote_too_and_the_manifest_last() {
        let (mut memory, mut ops) = (SimMemory::new(1), OpIds::default());
        let mut requests = VecDeque::new();
        let now = Now { monotonic: Monotonic(1), wall: Wall(1) };
        let io = &mut Io { now, memory: &mut memory, disk_queue: &mut requests, ops: &mut ops };

        let folder = LaneFolder { lane: LaneId(5), directory: DirectoryId(0) };
        let mut job =
            DiskJob::start(io, LEFTOVERS_OWNER, async move |disk| delete(disk, folder).await);
        let mut done =
            DiskDone::Listed { files: vec![ListedFile { name: "1.seg".into(), bytes: 0 }] };
        while job.on_done(io, done).is_none() {
            done = DiskDone::Done;
        }

        let removed = requests.iter().filter_map(|(_, request)| match request {
            DiskRequest::Remove { path } => Some(&*path.relative),
            _ => None,
        });
        assert_eq!(
            removed.collect::<Vec<_>>(),
            ["lanes/5/1.seg", "votes/5.vote", "votes/5.new", "manifests/5.manifest"]
        );
    }
}
