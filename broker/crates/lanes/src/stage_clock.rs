//! Records when a lane's pending batches passed each stage.

use std::collections::VecDeque;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::Lsn;
use corelog_protocol::produce::StageTimes;

use super::pending::PendingAck;
use crate::leaderless::Leaderless;

#[derive(Debug, Default)]
pub struct StageClock {
    /// The times at which entries were ready to be written.
    pub turns: Milestones<Monotonic>,
    /// The times at which the write and the fsync of entries completed.
    pub flushes: Milestones<(Monotonic, Monotonic)>,
    /// The times by which entries had been sent to enough followers to form a quorum.
    pub replications: Milestones<Monotonic>,
    pub leaderless: Leaderless,
}

/// (LSN, time) pairs, oldest first. Every entry below the LSN had passed the stage by that time.
#[derive(Debug, Default)]
pub struct Milestones<T>(VecDeque<(Lsn, T)>);

impl StageClock {
    /// Returns the stage times of a batch that is being acknowledged now. An unfinished stage is treated as ending now.
    #[inline]
    pub fn stages(&self, pending: &PendingAck, is_replicated: bool, now: Monotonic) -> StageTimes {
        let PendingAck { lsn, appended_at, socket_ns, queue_ns, .. } = *pending;
        // A duplicate batch waits for the original's entry, which may have passed some stages before the duplicate
        // arrived. The times are therefore clamped to `appended_at`.
        let (written_at, flushed_at) = self.flushes.of(lsn).unwrap_or((now, now));
        let (written_at, flushed_at) = (written_at.max(appended_at), flushed_at.max(appended_at));
        let gathered_at = self.turns.of(lsn).unwrap_or(now).clamp(appended_at, written_at);
        // An entry is usually sent to the followers before the leader has fsynced it.
        let sent_at = self.replications.of(lsn).unwrap_or(flushed_at).max(flushed_at);
        let rest = saturating_ns(now - sent_at);
        StageTimes {
            socket_ns,
            queue_ns,
            append_ns: saturating_ns(gathered_at - appended_at),
            write_ns: saturating_ns(written_at - gathered_at),
            flush_ns: saturating_ns(flushed_at - written_at),
            replicate_ns: saturating_ns(sent_at - flushed_at),
            quorum_ns: if is_replicated { rest } else { 0 },
            reply_ns: if is_replicated { 0 } else { rest },
        }
    }

    /// Drops the times of the entries below this LSN.
    pub(crate) fn forget_below(&mut self, lsn: Lsn) {
        self.turns.forget_below(lsn);
        self.flushes.forget_below(lsn);
        self.replications.forget_below(lsn);
    }
}

impl<T: Copy> Milestones<T> {
    /// Records the time, if more entries have passed the stage than before.
    pub(crate) fn reach(&mut self, end: Lsn, time: T) {
        if self.0.back().is_none_or(|&(last, _)| last < end) {
            self.0.push_back((end, time));
        }
    }

    #[inline(always)]
    fn of(&self, lsn: Lsn) -> Option<T> {
        // Two cases need no binary search: a batch that is acknowledged immediately, and the oldest pending batch.
        self.0.back().filter(|(end, _)| lsn < *end)?;
        let oldest = self.0.front().filter(|(end, _)| lsn < *end);
        let found = oldest.or_else(|| self.0.get(self.0.partition_point(|(end, _)| *end <= lsn)));
        found.map(|&(_, time)| time)
    }

    fn forget_below(&mut self, lsn: Lsn) {
        while self.0.front().is_some_and(|&(end, _)| end <= lsn) {
            self.0.pop_front();
        }
    }
}

/// Converts to nanoseconds as stored in stage times. Longer durations saturate at the maximum of 4.3 s.
pub fn saturating_ns(length: Nanos) -> u32 {
    u32::try_from(length.0).unwrap_or(u32::MAX)
}
