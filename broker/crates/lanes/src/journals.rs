//! The shard's redo journals, one for each data directory with a data lane, and their replay at startup.
//!
//! Shard 0 replays the journals of all shards before it recovers the metadata. The other shards open their lanes only when
//! they get the metadata, so no log sees a segment before its replay, even if the number of shards has changed.

use corelog_base::io::disk::{DirectoryId, DiskDone};
use corelog_base::io::time::Monotonic;
use corelog_log::{
    Disk, DiskJob, JournalConfig, Log, Logs, RedoJournal, ReplayConfig, ReplayError, ReplayReport,
    replay,
};
use corelog_step::log_config::reserve_bytes;
use corelog_step::{Cx, LaneIndex};

use super::lane::Lane;
use super::lane_set::LaneSet;

/// The owner number in the replay's disk request ids. No lane has this index or a higher one.
pub const REPLAY_OWNER: u16 = 0x7eff;
/// A journal's owner number is this plus the number of its data directory.
const JOURNAL_OWNERS_START: u16 = 0x7f00;

type ReplayResults = Vec<(DirectoryId, Result<ReplayReport, ReplayError>)>;

/// If a disk request with this owner is for a journal, returns that journal's data directory.
pub fn directory_of_journal(owner: u16) -> Option<DirectoryId> {
    owner.checked_sub(JOURNAL_OWNERS_START).filter(|number| *number <= 0xff).map(DirectoryId)
}

#[derive(Debug, Default)]
pub struct Journals {
    list: Vec<RedoJournal>,
    replay: Option<DiskJob<ReplayResults>>,
    /// The first data directory whose journals could not be replayed.
    replay_error: Option<(DirectoryId, ReplayError)>,
}

/// The lanes' logs as a journal sees them. Changing a log activates its lane.
pub(super) struct LaneLogs<'a> {
    pub list: &'a mut [Lane],
    pub active: &'a mut LaneSet,
}

impl Logs for LaneLogs<'_> {
    fn all(&self) -> impl Iterator<Item = &Log> {
        self.list.iter().map(Lane::log)
    }

    fn get_mut(&mut self, owner: u16) -> &mut Log {
        self.active.insert(LaneIndex(owner));
        self.list[usize::from(owner)].log_mut()
    }
}

impl Journals {
    /// Starts replaying the journals in all data directories.
    pub fn begin_replay(&mut self, cx: &mut Cx<'_>) {
        let (incarnation, accepts_lost_files) =
            (cx.config.incarnation, cx.config.accepts_lost_files);
        let directories: Vec<_> = cx.config.present_directories().collect();
        self.replay = Some(DiskJob::start(&mut cx.io(), REPLAY_OWNER, async move |disk: Disk| {
            let mut results = Vec::new();
            for directory in directories {
                let config = ReplayConfig { directory, incarnation, accepts_lost_files };
                results.push((directory, replay(&disk, config).await));
            }
            results
        }));
    }

    /// Called when one of the replay's disk requests completes. At the end of the replay, returns the data directories in
    /// which it has failed.
    pub fn on_replay_disk(&mut self, cx: &mut Cx<'_>, done: DiskDone) -> Option<Vec<DirectoryId>> {
        let results = self.replay.as_mut()?.on_done(&mut cx.io(), done)?;
        self.replay = None;

        let mut failed = Vec::new();
        for (directory, result) in results {
            match result {
                Ok(ReplayReport { journals: 0, .. }) => {}
                Ok(ReplayReport { journals, write_groups_restored }) => {
                    cx.counters.journals_replayed += journals;
                    cx.counters.write_groups_restored += write_groups_restored;
                    tracing::info!(
                        directory = directory.0,
                        journals,
                        write_groups_restored,
                        "replayed the redo journals"
                    );
                }
                Err(error) => {
                    failed.push(directory);
                    tracing::error!(
                        directory = directory.0,
                        "cannot replay the redo journals: {error}"
                    );
                    self.replay_error.get_or_insert((directory, error));
                }
            }
        }
        Some(failed)
    }

    /// Creates the journal for this directory, unless it exists.
    pub fn open(&mut self, cx: &mut Cx<'_>, directory: DirectoryId) {
        let Some(bytes) = cx.config.journal_bytes else { return };
        if self.get(directory).is_none() {
            let owner = JOURNAL_OWNERS_START + directory.0;
            // All shards check the free space at the same time.
            let reserve_bytes = reserve_bytes(cx.config) + bytes * u64::from(cx.config.shards - 1);
            let config =
                JournalConfig { directory, shard: cx.config.shard, owner, bytes, reserve_bytes };
            self.list.push(RedoJournal::new(
                config,
                cx.config.secret.clone(),
                cx.random.next_u64(),
            ));
        }
    }

    #[inline]
    pub fn get(&self, directory: DirectoryId) -> Option<&RedoJournal> {
        self.list.iter().find(|journal| journal.directory() == directory)
    }

    #[inline]
    pub fn get_mut(&mut self, directory: DirectoryId) -> Option<&mut RedoJournal> {
        self.list.iter_mut().find(|journal| journal.directory() == directory)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut RedoJournal> {
        self.list.iter_mut()
    }

    /// The time from which a journal needs a turn even if no log has a fragment.
    #[inline]
    pub fn due_at(&self) -> Monotonic {
        self.list.iter().map(RedoJournal::due_at).fold(Monotonic::NEVER, Monotonic::min)
    }

    /// Overwrites the fragments from this time or before in all journals, because a lane may have moved between them.
    /// Returns true once they are gone.
    pub fn wipe(&mut self, through: Monotonic) -> bool {
        self.list.iter_mut().for_each(|journal| journal.wipe(through));
        !self.list.iter().any(|journal| journal.has_fragments_through(through))
    }

    pub fn replay_error(&self) -> Option<&(DirectoryId, ReplayError)> {
        self.replay_error.as_ref()
    }

    pub(super) fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }

    pub fn each_counter(&self, mut visit: impl FnMut(&str, u64)) {
        let sum = |of: fn(&RedoJournal) -> u64| self.list.iter().map(of).sum();
        visit("journals_ready", sum(|journal| journal.is_ready().into()));
        visit("journal_writes", sum(|journal| journal.counters().writes));
        visit("journal_bytes", sum(|journal| journal.counters().bytes));
        visit("journal_wipes", sum(|journal| journal.counters().wipes));
    }
}
