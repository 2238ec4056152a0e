//! Keeps new records from reusing the offsets of committed entries that an operator has given up.
//!
//! The metadata notes such a loss before the lane gets a leader. While the note is there, a leader serves no client.
//! It appends an offset jump to each partition, as a restore does, and reports when these are committed. If the leader
//! fails before the note is removed, its successor only adds more jumps.

use corelog_protocol::batch::{EMPTY_BATCH_OFFSETS_MAX, empty_batch};
use corelog_protocol::entry::entry_bytes;
use corelog_protocol::ids::{Epoch, Lsn};
use corelog_replica::LaneReport;
use corelog_restore::{LaneJumps, OffsetJumps};
use corelog_step::Cx;

use crate::lane::Lane;
use crate::own_batch::{self, Contents};

#[derive(Debug)]
pub(super) struct LossJumps {
    epoch: Epoch,
    jumps: LaneJumps,
    /// The end of the log once all jumps are appended and listed.
    end: Option<Lsn>,
}

impl Lane {
    /// Continues the offset jumps, if this replica leads a lane with a loss. Returns the report once they are committed.
    pub fn skip_lost_offsets(&mut self, cx: &mut Cx<'_>) -> Option<LaneReport> {
        let context = self.replica_context.as_mut()?;
        let begun = context.loss_jumps.take();
        let replica = context.replica().filter(|replica| replica.view().has_loss)?;
        let epoch = replica.leader().filter(|leader| leader.committed > Lsn(0))?.epoch;

        let mut plan =
            begun.filter(|plan| plan.epoch == epoch).unwrap_or_else(|| self.plan_jumps(cx, epoch));
        if plan.end.is_none()
            && self.append_jumps(cx, &plan.jumps).is_some()
            && self.log.list_jumps(&mut cx.io(), &plan.jumps.ranges)
        {
            plan.end = Some(self.log.next_lsn());
        }

        let is_committed = plan.end.is_some_and(|end| end <= self.log.commit_index());
        self.replica_context.as_mut()?.loss_jumps = Some(plan);
        is_committed.then_some(LaneReport::LostOffsetsSkipped { lane: self.id, epoch })
    }

    fn plan_jumps(&self, cx: &Cx<'_>, epoch: Epoch) -> LossJumps {
        let metadata = cx.view.state();
        let size = OffsetJumps::new(1).aged(self.log.recovered_append_time(), cx.now.wall);
        tracing::error!(
            lane = self.id.0,
            skipped_offsets = size.offsets(),
            "continuing without the lost entries because of --accept-loss; omit that option at the next start"
        );
        let end_of = |partition| Some(self.log.partition(partition)?.next_offset);
        LossJumps { epoch, jumps: size.in_lane(metadata, self.id, end_of), end: None }
    }

    /// Appends the empty batches that are still missing. Returns `None` if the log takes no more for now.
    fn append_jumps(&mut self, cx: &mut Cx<'_>, jumps: &LaneJumps) -> Option<()> {
        for &(partition, ref jump) in &jumps.ranges {
            while let Some(bounds) = self.log.partition(partition)
                && bounds.next_offset < jump.end
            {
                if self.is_busy() || self.is_commit_backlog_full() {
                    return None;
                }
                let offsets =
                    (jump.end.0 - bounds.next_offset.0).min(EMPTY_BATCH_OFFSETS_MAX.into()) as u32;
                let batch = empty_batch(offsets);
                let appended =
                    own_batch::append(cx, self, partition, Contents::State, offsets, &batch)
                        .ok()??;
                let bytes = entry_bytes(batch.len()) as u32;
                self.push_own_batch(partition, &appended, offsets, bytes, cx.now.monotonic);
            }
        }
        Some(())
    }
}
