//! Moves a replica to another disk on its broker, and throttles all copying.
//!
//! ```text
//! metadata     move begins ─────────────────────────────────────────► directory is switched
//! old disk     serves ──────────────────► log stops, rest is copied ─┘                        freed
//! new disk     cleared ─ copy, at a limited rate ─────────────────────                        serves
//! ```
//! The switch is a single metadata command, so exactly one of the two copies counts at any time. Once this process has
//! reported a complete copy, it does not reopen the lane until the metadata shows that the move has ended.

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::REPLICA_TICK_MS;
use corelog_controller::{DiskMove, LaneRecord};
use corelog_log::CopyState;
use corelog_replica::LaneReport;
use corelog_step::Cx;

use super::lane::{Lane, LaneState};

/// Timeout for transferring leadership to a follower. After the timeout, the leader pauses even though it still leads
/// the lane.
const TRANSFER_WAIT: Nanos = Nanos::from_secs(5);
/// The end of a move is reported at this interval until the metadata records it.
const REPORT_EVERY: Nanos = Nanos::from_millis(500);

#[derive(Clone, Copy, Debug)]
pub struct RunningMove {
    of: DiskMove,
    nearly_done_since: Option<Monotonic>,
    report_at: Monotonic,
}

impl Lane {
    /// The target directory of this log's copy. The copy may be in progress, or it may be complete and waiting for the
    /// metadata to switch to it.
    pub fn copy_target(&self) -> Option<DirectoryId> {
        self.disk_move.map(|running| running.of.to)
    }

    /// Begins the copy. The target directory must have no files of this lane.
    pub fn begin_disk_move(&mut self, cx: &mut Cx<'_>, record: &LaneRecord, of: DiskMove) {
        self.disk_move = Some(RunningMove { of, nearly_done_since: None, report_at: Monotonic(0) });
        let (lane, from, to) = (self.id.0, self.log.config().directory.0, of.to.0);
        if self.state == LaneState::Failed
            && (record.replicas.len() > 1 || cx.config.accepts_lost_files)
        {
            tracing::warn!(
                lane,
                from,
                to,
                "discarding the files of a failed replica: it starts empty on another disk"
            );
            self.log.begin_empty_copy(&mut cx.io(), of.to, record.epoch);
        } else {
            tracing::info!(lane, from, to, "moving a replica to another disk");
            self.log.begin_copy(&mut cx.io(), of.to, record.epoch);
        }
    }

    /// Forgets the move if the metadata shows that it has ended, or if the copy was interrupted. `wanted` is the move
    /// recorded in the metadata.
    pub fn drop_ended_move(&mut self, cx: &mut Cx<'_>, wanted: Option<DiskMove>) {
        let Some(running) = self.disk_move else { return };
        let is_wanted = wanted == Some(running.of);
        if !is_wanted {
            self.log.cancel_copy(&mut cx.io());
        }
        let has_ended = match self.log.copy_state() {
            // The copy was interrupted because the log was reopened.
            None | Some((CopyState::Cancelled, _)) => true,
            Some((CopyState::Complete | CopyState::Failed, _)) => !is_wanted,
            Some((CopyState::Copying | CopyState::NearlyDone, _)) => false,
        };
        if has_ended {
            self.disk_move = None;
            self.replica_mut().into_iter().for_each(|replica| replica.set_switching_disk(false));
        }
    }

    /// Whether the log should stop now so that the rest of it can be copied. A leader first tries to hand the lane over
    /// to a follower.
    pub fn is_ready_to_switch(&mut self, now: Monotonic) -> bool {
        let is_nearly_done = matches!(self.log.copy_state(), Some((CopyState::NearlyDone, _)));
        let Some(running) = self.disk_move.as_mut().filter(|_| is_nearly_done) else {
            return false;
        };
        let since = *running.nearly_done_since.get_or_insert(now);
        self.replica_mut().into_iter().for_each(|replica| replica.set_switching_disk(true));
        let has_followers =
            self.leader().is_some_and(|leader| leader.voting_followers().next().is_some());
        !has_followers || now >= since + TRANSFER_WAIT
    }

    /// Returns the report that ends the move, if the copy has finished or failed and a report is due.
    pub fn due_move_report(&mut self, cx: &Cx<'_>) -> Option<LaneReport> {
        let is_complete = match self.log.copy_state()?.0 {
            // The vote file must be closed too, because the replica must not make any promise after sending the report.
            CopyState::Complete if self.is_closed() || self.state == LaneState::Failed => true,
            CopyState::Failed => false,
            _ => return None,
        };
        let running =
            self.disk_move.as_mut().filter(|running| cx.now.monotonic >= running.report_at)?;
        running.report_at = cx.now.monotonic + REPORT_EVERY;
        Some(LaneReport::DiskMoveEnded {
            lane: self.id,
            number: running.of.number,
            life: cx.config.life,
            is_complete,
        })
    }

    /// Called on each tick to let learners and a disk move copy more data. Their allowance is the rate limit plus the
    /// bytes that the log has written since the last tick, so they catch up however fast the lane grows.
    pub fn allow_copies(&mut self, cx: &mut Cx<'_>, record: &LaneRecord) {
        let written = self.log.counters().bytes_data + self.log.counters().bytes_padding;
        let is_copied = record.target_replicas.is_some() || self.disk_move.is_some();
        let before =
            std::mem::replace(&mut self.written_at_allowance, is_copied.then_some(written));
        let rate = cx.view.state().settings().copy_bytes_per_second;
        let bytes = (rate / (1_000 / REPLICA_TICK_MS))
            .saturating_add(written.saturating_sub(before.unwrap_or(written)));
        self.log.allow_copy(&mut cx.io(), bytes);
        if let Some(leader) = self.leader_mut() {
            leader.allow_learners(bytes);
        }
    }
}
