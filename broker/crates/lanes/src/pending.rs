//! A lane's batches that are in the log but not committed yet, together with the producers that are waiting for them.

use std::collections::VecDeque;
use std::ops::Range;

use corelog_api::Caller;
use corelog_base::io::time::Monotonic;
use corelog_protocol::Durability;
use corelog_protocol::ids::{Epoch, Lsn, Offset, PartitionId};

/// A batch in the log that is not committed yet.
#[derive(Clone, Copy, Debug)]
pub struct PendingAck {
    pub lsn: Lsn,
    /// The producer that is waiting. `None` if the producer was acknowledged already, or wants no acknowledgment.
    pub caller: Option<Caller>,
    pub base_offset: Offset,
    pub epoch: Epoch,
    pub append_time: i64,
    pub partition: PartitionId,
    pub level: Durability,
    pub record_count: u32,
    /// Size of the stored entry.
    pub bytes: u32,
    pub socket_ns: u32,
    pub queue_ns: u32,
    pub want_stages: bool,
    pub appended_at: Monotonic,
    /// The producer's deadline. `Monotonic::NEVER` if there is no deadline, or if the producer has already been told
    /// that the deadline passed.
    pub deadline: Monotonic,
}

impl PendingAck {
    /// Takes the waiting producer in order to reply to it. The batch stays pending for the consumers.
    #[inline]
    pub fn take_caller(&mut self) -> Option<Caller> {
        self.deadline = Monotonic::NEVER;
        self.caller.take()
    }
}

#[derive(Debug)]
pub struct PendingAcks {
    /// The pending batches, in LSN order.
    batches: VecDeque<PendingAck>,
    /// Lower bound of all deadlines in `batches`.
    deadline_min: Monotonic,
    /// For the levels `leader_durable` and `quorum_memory`, the end LSN of the entries that were acknowledged before
    /// their commit.
    leader_durable_end: Lsn,
    quorum_memory_end: Lsn,
}

impl Default for PendingAcks {
    fn default() -> Self {
        Self {
            batches: VecDeque::new(),
            deadline_min: Monotonic::NEVER,
            leader_durable_end: Lsn(0),
            quorum_memory_end: Lsn(0),
        }
    }
}

impl PendingAcks {
    #[inline]
    pub fn len(&self) -> usize {
        self.batches.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Returns a lower bound on the deadlines of all pending batches.
    #[inline]
    pub fn deadline_min(&self) -> Monotonic {
        self.deadline_min
    }

    /// Adds a pending batch. `first_pending` is the LSN from which the log's entries will become durable together.
    #[inline(always)]
    pub(super) fn push(&mut self, pending: PendingAck, first_pending: Option<Lsn>) {
        if let Some(last) = self.batches.back_mut() {
            assert!(pending.lsn >= last.lsn);
            // Entries without a caller only wake the partition's consumers, so merge them into one entry per disk
            // write.
            if last.caller.is_none()
                && pending.caller.is_none()
                && last.partition == pending.partition
                && first_pending.is_some_and(|first| last.lsn >= first)
            {
                last.lsn = pending.lsn;
                last.bytes = last.bytes.saturating_add(pending.bytes);
                return;
            }
        }
        self.deadline_min = self.deadline_min.min(pending.deadline);
        self.batches.push_back(pending);
    }

    /// Removes the oldest batch, if its LSN is at most `through`.
    #[inline]
    pub fn pop_through(&mut self, through: Lsn) -> Option<PendingAck> {
        self.batches.pop_front_if(|pending| pending.lsn <= through)
    }

    /// Records that all entries below `end` have reached a level weaker than a commit. Returns the positions of the
    /// batches that have just reached that level. Does not visit the other batches, because there may be very many.
    pub fn advance_level(&mut self, level: Durability, end: Lsn) -> Range<usize> {
        let known_end = match level {
            Durability::LeaderDurable => &mut self.leader_durable_end,
            Durability::QuorumMemory => &mut self.quorum_memory_end,
            level => unreachable!("{level:?} is reached at the append or at the commit"),
        };
        let start = std::mem::replace(known_end, end);
        let position = |lsn| self.batches.partition_point(|pending| pending.lsn < lsn);
        if start < end { position(start)..position(end) } else { 0..0 }
    }

    /// Takes the producer of the batch at this position, if the producer is waiting for exactly this level.
    pub fn take_at_level(
        &mut self,
        position: usize,
        level: Durability,
    ) -> Option<(Caller, PendingAck)> {
        let pending = self.batches.get_mut(position).filter(|pending| pending.level == level)?;
        Some((pending.take_caller()?, *pending))
    }

    /// Takes the producers whose deadline has passed.
    pub fn take_expired(&mut self, now: Monotonic) -> Vec<(Caller, PendingAck)> {
        let mut expired = Vec::new();
        if self.deadline_min > now {
            return expired;
        }
        self.deadline_min = Monotonic::NEVER;
        for pending in &mut self.batches {
            if pending.deadline > now {
                self.deadline_min = self.deadline_min.min(pending.deadline);
            } else if let Some(caller) = pending.take_caller() {
                expired.push((caller, *pending));
            }
        }
        expired
    }

    /// Called when no batch is pending. After a truncation, new entries may have lower LSNs than the entries that were
    /// already acknowledged.
    #[inline]
    pub(super) fn reset(&mut self) {
        (self.leader_durable_end, self.quorum_memory_end) = (Lsn(0), Lsn(0));
        self.deadline_min = Monotonic::NEVER;
    }
}
