//! Acknowledgments, which tell a producer that its batch has reached the requested durability level.
//!
//! Errors in this file are indefinite: the batch may survive even though the directory failed or the deadline passed.

use std::mem::take;

use corelog_api::{Refusal, Reply};
use corelog_base::io::time::Monotonic;
use corelog_lanes::batch::NewBatch;
use corelog_lanes::pending::PendingAck;
use corelog_lanes::stage_clock::saturating_ns;
use corelog_log::{Appended, KnownBatch};
use corelog_protocol::entry::entry_bytes;
use corelog_protocol::ids::Lsn;
use corelog_protocol::message::SlowOutcome;
use corelog_protocol::produce::{ProduceAck, StageTimes};
use corelog_protocol::{Durability, ErrorCode};
use corelog_step::{Cx, LaneIndex};

use super::produce::ProduceHandler;

const STORAGE_FAILED: Refusal = Refusal::new(
    ErrorCode::StorageFailed,
    "the data directory failed before the batch was durable",
);

impl ProduceHandler<'_> {
    /// Acknowledges an appended batch, now or when it reaches the requested level.
    #[inline(always)]
    pub(crate) fn acknowledge(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
        appended: &Appended,
    ) {
        let level = new.produce.durability;
        let bytes = entry_bytes(new.batch.len as usize) as u32;
        let mut pending = new_pending_ack(new, appended, bytes, cx.now.monotonic);
        if self.lanes[lane].is_replicated() {
            return self.await_ack_level(cx, lane, new, pending);
        }
        if !level.is_durable() {
            pending.take_caller();
            // A single replica is its own quorum, so the non-durable levels are reached as soon as the batch is in its
            // memory.
            self.acknowledge_now(cx, lane, new, &pending, Durability::QuorumMemory);
        }
        self.lanes[lane].push_pending(pending);
    }

    /// Acknowledges a batch that is already in the log, either now or when the batch reaches the requested level. The
    /// acknowledgment contains the original offset.
    #[inline(never)]
    pub(crate) fn acknowledge_duplicate(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
        known: &KnownBatch,
    ) {
        let level = new.produce.durability;
        let log = self.lanes[lane].log_mut();
        let is_committed = known.lsn < log.commit_index();
        if level.is_durable() && !is_committed {
            log.flush_now();
        }
        let appended = Appended {
            // The duplicate waits for the last entry in the log, because the original batch may have left the pending
            // queue already.
            lsn: Lsn(log.next_lsn().0 - 1),
            partition_at: 0,
            base_offset: known.base_offset,
            epoch: known.epoch,
            append_time: known.append_time,
        };
        let pending = new_pending_ack(new, &appended, 0, cx.now.monotonic);
        if self.lanes[lane].is_replicated() && !is_committed {
            return self.await_ack_level(cx, lane, new, pending);
        }
        let log = self.lanes[lane].log_mut();
        if level.is_durable() && !is_committed {
            if log.failure().is_some() {
                return self.connections.refuse(cx, new.caller, STORAGE_FAILED);
            }

            return self.lanes[lane].push_pending(pending);
        }
        let reached = match is_committed || level.is_durable() {
            true => Durability::QuorumDurable,
            false => Durability::QuorumMemory,
        };
        self.acknowledge_now(cx, lane, new, &pending, reached);
    }

    /// Tells a producer that its batch is fenced, once the fence is committed. The reply counts no records.
    pub(super) fn acknowledge_fence(
        &mut self,
        cx: &Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
        fence: &Appended,
    ) {
        let pending = new_pending_ack(new, fence, 0, cx.now.monotonic);
        self.lanes[lane].push_pending(PendingAck { record_count: 0, ..pending });
    }

    fn acknowledge_now(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
        pending: &PendingAck,
        reached: Durability,
    ) {
        if new.produce.durability.is_acknowledged() {
            let stages = self.record(cx, lane, pending, SlowOutcome::Acknowledged);
            self.connections.reply(cx, new.caller, Ok(ack_of(pending, reached, stages)));
        } else {
            self.connections.reply(cx, new.caller, Ok(Reply::ProducedWithoutAck));
        }
    }

    /// Records a batch that is being acknowledged now. Returns its stage times, if the recorder or the producer wants
    /// them.
    #[inline]
    fn record(
        &mut self,
        cx: &Cx<'_>,
        lane: LaneIndex,
        pending: &PendingAck,
        outcome: SlowOutcome,
    ) -> StageTimes {
        if !cx.config.records_requests && !pending.want_stages {
            return StageTimes::default();
        }
        let lane = &mut self.lanes[lane];
        let mut stages = lane.stage_times(pending, cx.now.monotonic);
        let is_committed_by_followers =
            (lane.log().durable_end()..lane.log().commit_index()).contains(&pending.lsn);
        if pending.level == Durability::QuorumMemory || is_committed_by_followers {
            // The batch has waited for the followers and not for the leader's disk, so count the disk time as part of the
            // quorum stage.
            let disk_ns = take(&mut stages.write_ns).saturating_add(take(&mut stages.flush_ns));
            stages.quorum_ns = stages.quorum_ns.saturating_add(disk_ns);
        }
        self.recorder.on_answered(cx, lane, pending, stages, outcome);
        stages
    }

    /// Acknowledges the batches that were waiting for a commit, now that every entry up to and including this LSN is
    /// committed.
    pub(crate) fn on_committed(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, through: Lsn) {
        let now = cx.now.monotonic;
        while let Some(pending) = self.lanes[lane].pending_mut().pop_through(through) {
            self.fetches.wake_waiters(self.partitions, pending.partition, pending.bytes);
            self.queues.wake(pending.partition, now);
            let Some(caller) = pending.caller else { continue };
            let stages = self.record(cx, lane, &pending, SlowOutcome::Acknowledged);
            let ack = ack_of(&pending, Durability::QuorumDurable, stages);
            self.connections.reply(cx, caller, Ok(ack));
        }
        self.lanes[lane].on_answered_through(through);
    }

    /// Acknowledges a batch on a replicated lane now if it has already reached its level, which can happen for a
    /// duplicate. Otherwise the batch waits.
    #[inline]
    fn await_ack_level(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
        mut pending: PendingAck,
    ) {
        let is_reached = match pending.level {
            Durability::None | Durability::LeaderMemory => true,
            Durability::LeaderDurable => pending.lsn < self.lanes[lane].log().durable_end(),
            Durability::QuorumMemory => {
                self.lanes[lane].await_quorum_memory(pending.lsn);
                pending.lsn < self.lanes[lane].quorum_memory_end()
            }
            Durability::QuorumDurable => false,
        };
        if is_reached {
            pending.take_caller();
            self.acknowledge_now(cx, lane, new, &pending, pending.level);
        }
        self.lanes[lane].push_pending(pending);
    }

    /// Called on a replicated lane when more entries may be locally durable, in the memory of a quorum, or committed.
    pub(crate) fn on_replication_progress(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        if let Some(through) = self.lanes[lane].log().commit_index().0.checked_sub(1) {
            self.on_committed(cx, lane, Lsn(through));
        }
        if self.lanes[lane].pending().is_empty() {
            return;
        }
        let (durable_end, memory_end) =
            (self.lanes[lane].log().durable_end(), self.lanes[lane].quorum_memory_end());
        self.acknowledge_early(cx, lane, Durability::LeaderDurable, durable_end);
        self.acknowledge_early(cx, lane, Durability::QuorumMemory, memory_end);
    }

    /// Acknowledges the batches below `end` that requested exactly this level. The level must be weaker than a commit.
    fn acknowledge_early(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, level: Durability, end: Lsn) {
        for position in self.lanes[lane].pending_mut().advance_level(level, end) {
            if let Some((caller, reached)) =
                self.lanes[lane].pending_mut().take_at_level(position, level)
            {
                let stages = self.record(cx, lane, &reached, SlowOutcome::Acknowledged);
                self.connections.reply(cx, caller, Ok(ack_of(&reached, level, stages)));
            }
        }
    }

    /// Called when the lane's data directory has failed. Batches that are not yet durable may or may not survive.
    pub(crate) fn fail_pending(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        self.fail_pending_with(cx, lane, STORAGE_FAILED);
    }

    pub(crate) fn fail_pending_with(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, refusal: Refusal) {
        let all = Lsn(u64::MAX);
        while let Some(pending) = self.lanes[lane].pending_mut().pop_through(all) {
            if let Some(caller) = pending.caller {
                self.record(cx, lane, &pending, SlowOutcome::Failed);
                self.connections.refuse(cx, caller, refusal);
            }
        }
        self.lanes[lane].on_answered_through(all);
    }

    /// Tells producers whose deadline has passed that the outcome is unknown. Their batches stay in the log.
    pub(crate) fn expire_pending(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        for (caller, expired) in self.lanes[lane].pending_mut().take_expired(cx.now.monotonic) {
            self.record(cx, lane, &expired, SlowOutcome::Failed);
            cx.counters.requests_expired += 1;
            let late = "the deadline passed before the batch was durable";
            self.connections.refuse(cx, caller, Refusal::new(ErrorCode::DeadlineExceeded, late));
        }
    }
}

/// Builds the pending acknowledgment for a batch. `bytes` is the size of the stored entry, or 0 for a duplicate, which
/// adds no entry.
#[inline]
fn new_pending_ack(new: &NewBatch, appended: &Appended, bytes: u32, now: Monotonic) -> PendingAck {
    PendingAck {
        lsn: appended.lsn,
        caller: Some(new.caller),
        base_offset: appended.base_offset,
        epoch: appended.epoch,
        append_time: appended.append_time,
        partition: new.produce.partition,
        level: new.produce.durability,
        record_count: new.checked.record_count,
        bytes,
        socket_ns: new.socket_ns,
        queue_ns: saturating_ns(now - new.received_at),
        want_stages: new.produce.want_stages,
        appended_at: now,
        deadline: new.deadline(),
    }
}

#[inline]
fn ack_of(pending: &PendingAck, level: Durability, stages: StageTimes) -> Reply {
    Reply::Produced(ProduceAck {
        base_offset: pending.base_offset,
        epoch: pending.epoch,
        append_time: pending.append_time,
        partition: pending.partition,
        record_count: pending.record_count,
        level,
        stages: pending.want_stages.then_some(stages),
    })
}
