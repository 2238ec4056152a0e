//! The shard's reaction to unreadable entries. The shard writes a log line about them. If they cannot be repaired, the
//! replica steps down or truncates its log.

use corelog_lanes::replication::Reopen;
use corelog_protocol::ids::Lsn;
use corelog_step::{Cx, LaneIndex};

use super::ShardState;

impl ShardState {
    /// Called when an entry that was durable can no longer be read.
    pub(super) fn on_damaged(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, lsn: Lsn, sequence: u64) {
        tracing::error!(
            lane = self.lanes[lane].id().0,
            lsn = lsn.0,
            file = &*self.lanes[lane].log().file_name(sequence),
            "a durable entry became unreadable"
        );
        self.resolve_damage(cx, lane);
    }

    /// Called when the log has repaired a range by copying `filled` entries and marking `marked_lost` entries as lost.
    pub(super) fn on_repaired(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        sequence: u64,
        filled: u64,
        marked_lost: u64,
        needs_reopen: bool,
    ) {
        cx.counters.repairs += 1;
        let target = &mut self.lanes[lane];
        tracing::warn!(
            lane = target.id().0,
            file = &*target.log().file_name(sequence),
            entries = filled,
            lost = marked_lost,
            "repaired unreadable entries with copies from other replicas"
        );
        if !needs_reopen || !target.log().is_dormant() {
            self.on_replica_durable(cx, lane);
            self.resolve_damage(cx, lane);
        } else if !self.lifecycle.is_stopping() {
            // Recover a dormant log a second time, since recovery will now find more entries.
            target.stop_to_reopen(cx, Reopen::Unchanged);
        }
    }

    /// Called when an entry cannot be repaired in place.
    pub(super) fn on_unrepairable(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        lsn: Lsn,
        sequence: u64,
    ) {
        tracing::warn!(
            lane = self.lanes[lane].id().0,
            lsn = lsn.0,
            file = &*self.lanes[lane].log().file_name(sequence),
            "an unreadable entry cannot be repaired in place"
        );
        self.resolve_damage(cx, lane);
    }

    /// Handles damage that has been located and cannot be repaired in place. A leader steps down, and a follower
    /// truncates its log.
    pub(super) fn resolve_damage(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        let mut is_resolved = false;
        self.with_replica(cx, lane, |replica, log, now| {
            is_resolved = log.is_damaged() && !log.is_repairing() && replica.on_damaged(log, now);
        });
        cx.counters.repairs += u64::from(is_resolved);
    }

    /// Runs on each tick of the replicas. Continues the offset jumps that follow an accepted loss.
    pub(super) fn skip_lost_offsets(&mut self, cx: &mut Cx<'_>) {
        for lane in self.lanes.indexes() {
            if let Some(report) = self.lanes[lane].skip_lost_offsets(cx) {
                self.report_lane(cx, report);
            }
        }
    }

    /// Called when a consumer hits an unreadable entry on this leader. Returns true if the consumer should retry
    /// instead of getting an error. That is the case if the entry may soon be repaired, or if a replica that has the
    /// entry will take over.
    pub(super) fn steps_down_for_damage(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) -> bool {
        let target = &self.lanes[lane];
        if target.log().is_repairing() || target.log().is_locating_damage() {
            return target.may_be_repaired_soon(cx.now.monotonic);
        }
        let mut steps_down = false;
        self.with_replica(cx, lane, |replica, log, now| {
            steps_down = log.is_damaged() && replica.has_complete_follower();
            if steps_down {
                // No follower could take over when the damage was first found. A follower can take over now, so report
                // the damage again.
                replica.on_damaged(log, now);
            }
        });
        steps_down
    }
}
