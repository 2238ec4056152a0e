//! Compares a replica's log with a new leader's, to decide which entries are truncated before the replica follows.

use corelog_base::lane_log::{LaneLog, Resume};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{BrokerId, Epoch, Lsn, Position};

use super::epoch_list::{common_end, epoch_at};

/// A leader's announcement, as received by another replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderAnnounce {
    pub from: BrokerId,
    pub epoch: Epoch,
    /// Each epoch of the leader's log, with the LSN of its first entry.
    pub epoch_list: Vec<(Epoch, Lsn)>,
    /// End of the leader's log. On every replica, all entries from the leader's epoch are below this LSN.
    pub end: Lsn,
}

impl LeaderAnnounce {
    /// LSN of the leader's epoch-start entry.
    fn epoch_start(&self) -> Lsn {
        self.epoch_list.last().map_or(Lsn(0), |(_, first)| *first)
    }
}

/// The change that a replica has to make to its log before it follows a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogMatch {
    /// No change, because the log is a prefix of the leader's.
    Equal,
    /// Continue the recovered log at its end, without truncation.
    ResumeLog(Resume),
    /// Truncate the log.
    TruncateLog(Resume),
}

/// Compares this log with the leader's. `accepted` is the last epoch in which this replica accepted entries or was the
/// leader.
///
/// Implements rules 15 to 18 of the model:
///
/// - Truncate from the first entry that differs from the leader's.
/// - The first time that the logs are compared in the leader's epoch, also truncate everything from the leader's epoch
///   start on.
/// - If entries are unreadable, remember where they end, and keep that bound until they have been fetched again.
///
/// If a log shares no entry with the leader's shortened epoch list, the whole log is truncated. That log is not needed
/// for any election, because the first entry in the leader's list is committed, so a quorum of replicas has more recent
/// logs.
pub fn match_log(leader: &LeaderAnnounce, log: &impl LaneLog, accepted: Epoch) -> LogMatch {
    let unreadable_end = log.unreadable_end();
    // Entries after an unreadable one are fetched again.
    let is_intact = !log.is_dormant() && !log.is_damaged();
    let end = if is_intact { log.next_lsn() } else { log.readable_end().end };
    let is_first_match = accepted < leader.epoch;
    let mut keep = common_end(log.epoch_list(), end, &leader.epoch_list);
    if is_first_match || is_planted(Bug::AckedEntriesTruncated) {
        keep = keep.min(leader.epoch_start());
    }
    // Unreadable entries need to be replaced only if they may have been committed or acknowledged. Entries committed
    // before this epoch are all below the epoch start, and entries acknowledged in this epoch are all below the end of
    // the leader's log.
    let needed_end = if is_first_match { leader.epoch_start() } else { leader.end };
    let unreplaced_end = unreadable_end.map(|unreadable| unreadable.min(needed_end));
    let unreplaced_end = unreplaced_end.filter(|end| *end > keep);
    let resume = Resume::new(keep, leader.epoch, unreplaced_end);
    match log.is_dormant() {
        true if keep == end && unreadable_end.is_none() => LogMatch::ResumeLog(resume),
        false if keep == end && is_intact => LogMatch::Equal,
        _ => LogMatch::TruncateLog(resume),
    }
}

/// Whether the log is being repaired, and the leader also has or had the missing entries. Truncating now would discard
/// intact entries after the missing range. `accepted` is the same as for [`match_log`].
pub fn waits_for_repair(leader: &LeaderAnnounce, log: &impl LaneLog, accepted: Epoch) -> bool {
    // Entries accepted in this epoch are the leader's. Older entries are the leader's only if they are below its epoch
    // start.
    let end = if accepted == leader.epoch { leader.end } else { leader.epoch_start() };
    let readable = log.readable_end();
    let last = readable.end.0.checked_sub(1).map(Lsn);
    let is_shared =
        last.is_none_or(|last| epoch_at(&leader.epoch_list, last) == Some(readable.epoch));
    log.is_repairing() && readable.end < end && is_shared
}

/// Whether this log is readable up to `position`, with the same last entry.
pub fn is_readable_through(log: &impl LaneLog, position: Position) -> bool {
    if position.end > log.readable_end().end {
        return false;
    }
    let Some(last) = position.end.0.checked_sub(1) else { return true };
    epoch_at(log.epoch_list(), Lsn(last)) == Some(position.epoch)
}
