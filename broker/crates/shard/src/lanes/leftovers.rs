//! Deletes the files of replicas that have moved out of a data directory, to another broker or another disk.
//!
//! Every log creates its manifest before any other file, so the manifests show which lanes a directory contains. The
//! manifest is deleted last. Until then, the leftovers look like a log that has lost files, and the next startup finds
//! them again.

use std::collections::BTreeMap;

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskError, DiskPath, DiskRequest};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_log::format::name;
use corelog_protocol::ids::LaneId;

use super::replication::vote_folder;
use crate::Cx;
use crate::step::effect::Effect;

/// The owner field in the ids of this module's disk requests. No lane has this index.
pub(crate) const LEFTOVERS_OWNER: u16 = u16::MAX;

/// How long unused files are kept, so that an interrupted reassignment can resume with them: 30 log ticks, or 30 s. A
/// failed deletion is retried after the same time.
fn grace(cx: &Cx<'_>) -> Nanos {
    Nanos(30 * cx.config.retention_every.0)
}

/// The files of one lane in one data directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct LaneFolder {
    pub lane: LaneId,
    pub directory: DirectoryId,
}

/// What to do with the files in a [`LaneFolder`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Disposal {
    Keep,
    /// The replica may come back soon.
    DeleteAfterGrace,
    DeleteNow,
}

#[derive(Debug, Default)]
enum Job {
    #[default]
    None,
    /// Listing the manifests in this directory.
    Searching(DirectoryId),
    Listing(LaneFolder),
    /// The remaining disk requests, in reverse order.
    Deleting(LaneFolder, Vec<DiskRequest>),
}

#[derive(Debug, Default)]
pub(crate) struct Leftovers {
    /// All folders that may contain files, each with the time since which it has been unused.
    folders: BTreeMap<LaneFolder, Option<Monotonic>>,
    /// Directories below this number have been searched.
    searched: u16,
    /// After a failed deletion, the next one starts no earlier than this.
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
        matches!(self.job, Job::Listing(busy) | Job::Deleting(busy, _) if busy == folder)
    }

    /// Whether no disk request is in flight.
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
                self.give(
                    cx,
                    Job::Searching(directory),
                    DiskRequest::List { path: name::manifests(directory) },
                );
            }
            (None, Some(folder)) => {
                let path = name::folder(folder.directory, folder.lane);
                self.give(cx, Job::Listing(folder), DiskRequest::List { path });
            }
            (None, None) => {}
        }
        unsearched.is_some() || self.folders.values().any(Option::is_some)
    }

    fn give(&mut self, cx: &mut Cx<'_>, job: Job, request: DiskRequest) {
        self.job = job;
        let op = cx.ops.next(LEFTOVERS_OWNER);
        cx.effects.push(Effect::Disk { op, request });
    }

    /// Called when the in-flight disk request completes. If `is_stopping`, no further request is submitted.
    pub fn on_done(&mut self, cx: &mut Cx<'_>, done: DiskDone, is_stopping: bool) {
        let (folder, mut requests) = match (std::mem::take(&mut self.job), done) {
            (Job::Searching(directory), done) => return self.on_searched(cx, directory, done),
            (Job::Listing(folder), DiskDone::Listed { files }) => {
                (folder, deletion(folder, files.iter().map(|file| &*file.name)))
            }
            // A single-replica lane has no vote folder, and a partial copy may not have a segment folder yet.
            (
                Job::Deleting(folder, requests),
                DiskDone::Done | DiskDone::Failed(DiskError::Missing),
            ) => (folder, requests),
            _ => {
                self.retry_at = cx.now.monotonic + grace(cx);
                return;
            }
        };

        match requests.pop() {
            Some(_) if is_stopping => {}
            Some(request) => self.give(cx, Job::Deleting(folder, requests), request),
            None => {
                self.folders.remove(&folder);
                cx.counters.replicas_freed += 1;
                tracing::info!(
                    lane = folder.lane.0,
                    directory = folder.directory.0,
                    "deleted the files of a replica that has left"
                );
            }
        }
    }

    /// Records this shard's lanes that have a manifest in the directory. A directory that cannot be listed is treated
    /// as empty, which is safe because copying a replica to it would fail too.
    fn on_searched(&mut self, cx: &Cx<'_>, directory: DirectoryId, done: DiskDone) {
        self.searched = directory.0 + 1;
        let DiskDone::Listed { files } = done else { return };
        let lanes = files
            .iter()
            .filter_map(|file| file.name.strip_suffix(".manifest")?.parse().ok())
            .map(LaneId);
        // Without a lane's metadata record, its shard is unknown. So every shard keeps track of such a lane.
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

/// The disk requests that delete a lane's segments with these names, then its vote, and then its manifest. They are
/// returned in reverse order.
fn deletion<'a>(
    LaneFolder { lane, directory }: LaneFolder,
    names: impl Iterator<Item = &'a str>,
) -> Vec<DiskRequest> {
    let inside = |folder: &DiskPath, name: &str| DiskPath {
        directory,
        relative: format!("{}/{name}", folder.relative).into(),
    };
    let (segments, votes) = (name::folder(directory, lane), vote_folder(directory));
    let mut requests: Vec<_> =
        names.map(|name| DiskRequest::Remove { path: inside(&segments, name) }).collect();
    requests.extend([
        DiskRequest::SyncFolder { path: segments },
        DiskRequest::Remove { path: inside(&votes, &format!("{lane}.vote")) },
        // A power cut may have interrupted the creation of the vote.
        DiskRequest::Remove { path: inside(&votes, &format!("{lane}.new")) },
        DiskRequest::SyncFolder { path: votes },
        DiskRequest::Remove { path: name::manifest(directory, lane) },
        DiskRequest::SyncFolder { path: name::manifests(directory) },
    ]);
    requests.reverse();
    requests
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletion_takes_an_unfinished_vote_too_and_the_manifest_last() {
        let folder = LaneFolder { lane: LaneId(5), directory: DirectoryId(0) };
        let mut removed = Vec::new();
        for request in deletion(folder, ["1.seg"].into_iter()).iter().rev() {
            if let DiskRequest::Remove { path } = request {
                removed.push(path.relative.to_string());
            }
        }
        assert_eq!(
            removed,
            ["lanes/5/1.seg", "votes/5.vote", "votes/5.new", "manifests/5.manifest"]
        );
    }
}
