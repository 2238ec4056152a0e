//! Tracks new log starts and local starts until they are applied to the partitions.
//!
//! A new start is announced when its entry is appended, and takes effect when that entry is committed. Until then a new
//! leader may truncate the entry, so the cleaner must not act on it.

use std::collections::VecDeque;

use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::partitions::{Partition, Partitions};
use super::replica::{ReplicaState, WAKES_ALL};
use super::tail::Tail;
use crate::format::log_start;
use crate::step::{Common, LogEvent};

pub type LogStarts = Vec<(PartitionId, Offset)>;

/// The announced starts that are not committed yet.
#[derive(Debug, Default)]
pub struct PendingStarts {
    /// The log starts in each uncommitted entry, with the entry's LSN, oldest first.
    log_starts: VecDeque<(Lsn, LogStarts)>,
    /// LSN of the latest lane checkpoint that has moved a local start.
    local_starts_lsn: Option<Lsn>,
}

impl PendingStarts {
    /// Called when an entry with these log starts is appended, or copied from the leader.
    pub fn announce_log_starts(
        &mut self,
        partitions: &mut Partitions,
        lsn: Lsn,
        starts: LogStarts,
    ) {
        for (partition, start) in &starts {
            let partition = partitions.ensure(*partition);
            partition.log_start_announced = partition.log_start_announced.max(*start);
            partition.next_offset = partition.next_offset.max(*start);
        }
        if !starts.is_empty() {
            self.log_starts.push_back((lsn, starts));
        }
    }

    pub fn has_log_starts(&self) -> bool {
        !self.log_starts.is_empty()
    }

    /// Applies the log starts of the entries below `end`. Returns whether there were any.
    #[inline]
    pub fn commit_log_starts(
        &mut self,
        common: &mut Common,
        partitions: &mut Partitions,
        replica: &mut ReplicaState,
        end: Lsn,
    ) -> bool {
        let mut has_moved = false;
        while let Some((_, starts)) = self.log_starts.pop_front_if(|(lsn, _)| *lsn < end) {
            for (id, start) in starts {
                let partition = partitions.ensure(id);
                partition.log_start = partition.log_start.max(start);
                partition.high_watermark = partition.high_watermark.max(start);
                common.counters.log_starts_moved += 1;
                // Wake the waiting consumers, because their offsets may be out of range now.
                replica.note_newly_committed(id, WAKES_ALL);
            }
            common.events.push_back(LogEvent::LogStartMoved);
            has_moved = true;
        }
        has_moved
    }

    /// Adopts the local starts from the latest lane checkpoint, whose entry is at `lsn`. Reads below the new local
    /// starts go to the bucket immediately, which is safe because the checkpoint refers to a root that is already
    /// uploaded. The cleaner does not remove the local data until the checkpoint is committed.
    pub fn announce_local_starts(&mut self, partitions: &mut Partitions, tail: &Tail, lsn: Lsn) {
        let Some(image) = &tail.housekeeping.tier else { return };

        for (id, listed) in &image.partitions {
            let Some(at) = partitions.find(*id) else { continue };
            let partition = &mut partitions.list[at as usize];
            if listed.local_start > partition.local_start_announced {
                partition.local_start_announced = listed.local_start;
                // A follower may have received only gaps in place of the evicted batches, so its next offset may still
                // be below the local start.
                partition.next_offset = partition.next_offset.max(listed.local_start);
                self.local_starts_lsn = Some(lsn);
            }
        }
    }

    /// Applies the local starts of a recovered log. As with recovered log starts, the cleaner does not act on them
    /// until all recovered entries are committed.
    pub fn on_recovered(&mut self, partitions: &mut Partitions, tail: &Tail) {
        partitions.follow_restorable_starts(tail.housekeeping.tier.as_deref(), true);
        self.announce_local_starts(partitions, tail, Lsn(0));
        self.commit_local_starts(partitions, Lsn(u64::MAX));
    }

    /// Called when all entries below `end` are committed. Returns whether any local start has moved.
    #[inline]
    pub fn commit_local_starts(&mut self, partitions: &mut Partitions, end: Lsn) -> bool {
        if self.local_starts_lsn.take_if(|lsn| *lsn < end).is_none() {
            return false;
        }
        for partition in &mut partitions.list {
            partition.local_start = partition.local_start.max(partition.local_start_announced);
            partition.high_watermark =
                partition.high_watermark.max(partition.local_start_announced);
        }
        true
    }
}

/// Encodes the leader's committed log starts and local starts. The leader sends them to a follower that has no disk
/// space for the entries that announced them. The follower needs them only to free space, so a restorable start stands
/// in for its log start offset.
pub fn encode_committed(partitions: &Partitions, has_bucket: bool) -> Vec<u8> {
    let encode = |start_of: fn(&Partition) -> Offset| {
        let starts = partitions.existing().map(|partition| (partition.id, start_of(partition)));
        log_start::encode(starts.filter(|(_, start)| start.0 > 0))
    };

    let mut body = encode(Partition::restorable_start);
    if has_bucket {
        body.extend(encode(|partition| partition.local_start));
    }
    body
}

/// Applies the result of [`encode_committed`] on the follower.
pub fn adopt_committed(partitions: &mut Partitions, body: &[u8]) {
    let mut adopt = |body, advance: fn(&mut Partition, Offset)| {
        for (id, start) in log_start::decode(body).into_iter().flatten() {
            let Some(at) = partitions.find(id) else { continue };
            let partition = &mut partitions.list[at as usize];
            // The follower may be so far behind that the leader's start is beyond the follower's last record.
            advance(partition, start.min(partition.high_watermark));
        }
    };

    let (log_starts, local_starts) = log_start::split_first(body);
    adopt(log_starts, |partition, start| {
        partition.log_start = partition.log_start.max(start);
        partition.release_before(start);
    });
    adopt(local_starts, |partition, start| {
        partition.local_start = partition.local_start.max(start)
    });
}
