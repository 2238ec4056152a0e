//! Replays the records on disk into hard state, snapshot and log.
//!
//! ```text
//! records   S(1)  H  E2  E3  E4  E3'  E4'   S(3)  H  E4'
//! log                [2, 3,  4]→[2,  3',4']→[4']        a checkpoint repeats the entries after its snapshot
//! ```
//! If the log already has an entry at the same index but with a different term, the replayed entry replaces the
//! existing entry and all later ones. An entry with the same term is a duplicate and leaves later entries alone,
//! because a checkpoint interrupted by a crash must not truncate acknowledged entries. If the log matches a snapshot,
//! the entries after the snapshot are kept. Otherwise the snapshot replaces the whole log.
//!
//! Old segments are deleted from the front, so the first records may be entries without their predecessors. A complete
//! checkpoint always follows.

use std::collections::VecDeque;

use corelog_base::codec::DecodeError;

use super::entry::{LogEntry, Snapshot};
use super::record::{HardState, Record};

/// A member's state at the time it stopped.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovered {
    pub hard: HardState,
    /// The latest snapshot, or `None` on a member that has not joined yet.
    pub snapshot: Option<Snapshot>,
    /// The consecutive entries after the snapshot.
    pub log: VecDeque<LogEntry>,
}

/// An inconsistency in the records, which proves that this member did not write them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReplayError {
    /// The record is malformed or was written by a newer version.
    #[error("corrupt record, or one of a newer version")]
    BadRecord,
    /// The predecessor of an entry is missing.
    #[error("entry {expected} is missing before entry {found}")]
    MissingEntries { expected: u64, found: u64 },
    /// An entry has a lower term than its predecessor.
    #[error("the term decreases at entry {index}")]
    TermDecreased { index: u64 },
    /// There are entries, but no snapshot before them.
    #[error("entries without a preceding snapshot")]
    NoSnapshot,
}

/// Replays records in the order in which they were written.
#[derive(Clone, Debug, Default)]
pub struct LogReplay {
    recovered: Recovered,
    error: Option<ReplayError>,
    has_records: bool,
}

impl LogReplay {
    /// Replays one record.
    pub fn on_record(&mut self, body: &[u8]) {
        self.has_records = true;
        match Record::decode(body) {
            Ok(Record::HardState(state)) => self.on_hard_state(state),
            Ok(Record::Entry { commit, entry }) => self.on_entry(commit, entry),
            Ok(Record::Snapshot(snapshot)) => self.on_snapshot(snapshot),
            Err(DecodeError) => self.fail(ReplayError::BadRecord),
        }
    }

    /// True if there was no record.
    pub fn is_empty(&self) -> bool {
        !self.has_records
    }

    /// Returns the readable part of a log that [`Self::finish`] rejects: the last snapshot and the entries after it, in
    /// order but possibly with some missing. This is for inspection only, and a member must not resume from it.
    pub fn salvage(&self) -> (Option<&Snapshot>, impl Iterator<Item = &LogEntry>) {
        (self.recovered.snapshot.as_ref(), self.recovered.log.iter())
    }

    /// Returns the result after the last record.
    pub fn finish(self) -> Result<Recovered, ReplayError> {
        if let Some(error) = self.error {
            return Err(error);
        }
        let mut recovered = self.recovered;
        let base = match &recovered.snapshot {
            Some(snapshot) => (snapshot.index, snapshot.term),
            None if recovered.log.is_empty() => (0, 0),
            None => return Err(ReplayError::NoSnapshot),
        };
        let first = recovered.log.front().map_or(base.0 + 1, |entry| entry.index);
        if first != base.0 + 1 {
            return Err(ReplayError::MissingEntries { expected: base.0 + 1, found: first });
        }
        let last = recovered.log.back().map_or(base, |entry| (entry.index, entry.term));
        let hard = &mut recovered.hard;
        if hard.term < last.1 {
            // The hard state is behind the log's term only if the first startup wrote its first record (the snapshot)
            // and was then interrupted. No other member can have asked for a vote by then, so no vote was lost.
            *hard = HardState { term: last.1, vote: None, commit: hard.commit };
        }
        // Any committed entries beyond the end of this log are stored on other members and will arrive again.
        hard.commit = hard.commit.max(base.0).min(last.0);
        Ok(recovered)
    }

    fn on_hard_state(&mut self, state: HardState) {
        let hard = &mut self.recovered.hard;
        let commit = hard.commit.max(state.commit);
        if state.term >= hard.term {
            *hard = state;
        }
        hard.commit = commit;
    }

    fn on_entry(&mut self, commit: u64, entry: LogEntry) {
        let Recovered { hard, snapshot, log } = &mut self.recovered;
        hard.commit = hard.commit.max(commit);
        if snapshot.as_ref().is_some_and(|snapshot| entry.index <= snapshot.index) {
            return;
        }

        if let Some(at) = position(log, entry.index) {
            if log[at].term == entry.term {
                return;
            }
            log.truncate(at);
        }

        let base = snapshot.as_ref().map(|snapshot| (snapshot.index, snapshot.term));
        let last = log.back().map(|last| (last.index, last.term)).or(base);
        let follows = last.is_none_or(|(index, _)| index + 1 == entry.index);
        let error = match last {
            Some((_, term)) if follows && term > entry.term => {
                Some(ReplayError::TermDecreased { index: entry.index })
            }
            Some((index, _)) if !follows && base.is_some() => {
                Some(ReplayError::MissingEntries { expected: index + 1, found: entry.index })
            }
            _ => None,
        };

        if !follows && base.is_none() {
            // The segment that held this entry's predecessors was deleted, so restart the log from this entry.
            log.clear();
        }
        log.push_back(entry);
        if let Some(error) = error {
            self.fail(error);
        }
    }

    fn on_snapshot(&mut self, new: Snapshot) {
        let Recovered { hard, snapshot, log } = &mut self.recovered;
        if snapshot.as_ref().is_some_and(|had| had.index > new.index) {
            return;
        }
        hard.commit = hard.commit.max(new.index);
        let had =
            snapshot.as_ref().is_some_and(|had| (had.index, had.term) == (new.index, new.term));
        let agrees = had || position(log, new.index).is_some_and(|at| log[at].term == new.term);
        match agrees {
            true => log.retain(|entry| entry.index > new.index),
            false => log.clear(),
        }
        *snapshot = Some(new);
    }

    fn fail(&mut self, error: ReplayError) {
        self.error.get_or_insert(error);
    }
}

/// Position of the entry with this index.
fn position(log: &VecDeque<LogEntry>, index: u64) -> Option<usize> {
    log.binary_search_by_key(&index, |entry| entry.index).ok()
}
