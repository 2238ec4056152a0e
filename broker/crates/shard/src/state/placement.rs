//! Reconciles this shard's replicas with the placement in the metadata: opens, closes, moves and deletes replicas, and
//! reports their disk usage.
//!
//! A replica is open in one directory, either replicated or as the only replica. If the metadata changes the directory
//! or the mode, the log stops and the lane is opened anew. The closed lane keeps its entry in the list until the
//! process exits, because disk requests refer to the lane by index. The assignment of lanes to shards depends on the
//! configured shards and pools, so it may change from one startup to the next.

use std::sync::Arc;

use corelog_base::io::disk::{DirectoryId, DiskDone};
use corelog_base::io::random::Random;
use corelog_base::limits::{CLUSTER_VERSION, REPLICA_TICK_MS};
use corelog_controller::{LaneRecord, Placement};
use corelog_lanes::Lanes;
use corelog_lanes::lane::{Lane, LaneState};
use corelog_lanes::leftovers::{Disposal, LaneFolder, Leftovers};
use corelog_log::Log;
use corelog_protocol::ids::{LaneId, ShardId};
use corelog_replica::{DiskUsage, ErasureProgress, LaneReport, ReplicaUsage};
use corelog_step::log_config::{LaneCounts, log_config, reserve_bytes};
use corelog_step::{Cx, LaneIndex};

use super::ShardState;
use super::bucket::bucket_access;
use crate::admin::space::deleted_usage;

/// Ticks between reports about a replica that is being copied or erased (one second).
const REPORT_TICKS: u64 = 1_000 / REPLICA_TICK_MS;

#[derive(Debug, Default)]
pub(super) struct PlacementState {
    leftovers: Leftovers,
    /// True if the replicas match the metadata, and no replica is being copied, erased or deleted. No ticks are needed
    /// then.
    is_settled: bool,
    ticks: u64,
    /// The lane counts that were used to compute each open log's memory share.
    counts: LaneCounts,
}

impl PlacementState {
    pub fn is_unsettled(&self) -> bool {
        !self.is_settled
    }

    /// True if no disk request is in flight, ignoring the lanes' own requests.
    pub fn is_idle(&self) -> bool {
        self.leftovers.is_idle()
    }
}

/// Whether the view may be used to decide where lanes are opened.
/// A restarted broker may have acted on commands that it does not yet know to be committed, so it must catch up first.
fn may_open_lanes(cx: &Cx<'_>) -> bool {
    let is_current = !cx.view.may_have_stale_placement() || cx.is_view_caught_up();
    // Corrupt metadata may simply have lost the command that set the version.
    let is_too_old = cx.view.state().is_too_old() && !cx.view.is_incomplete();
    is_current
        && !is_too_old
        && !cx.view.state().lanes().is_empty()
        && cx.view.state().settings().version <= CLUSTER_VERSION
}

/// Whether the replicas of this lane are being copied or erased.
fn is_busy(record: &LaneRecord) -> bool {
    record.target_replicas.is_some() || record.disk_move.is_some() || record.erasure.is_some()
}

impl ShardState {
    /// Takes the next steps towards the placement in the view.
    pub(super) fn place_lanes(&mut self, cx: &mut Cx<'_>) {
        if !self.lifecycle.is_started() || self.lifecycle.is_stopping() || !may_open_lanes(cx) {
            return;
        }
        let is_first = !self.lifecycle.are_lanes_created();
        // If the metadata is not fully readable, it may be outdated, so it is used only to open the lanes at startup.
        if cx.view.is_incomplete() && !is_first {
            self.placement.is_settled = true;
            return;
        }
        self.lifecycle.on_lanes_created();
        let view = Arc::clone(cx.view);
        // Close replicas first, because a lane is reopened only after its old log has stopped. Delete files last, after
        // every replica that needs its files has been opened.
        for lane in self.lanes.data_lanes() {
            if let Some(record) = view.lane(self.lanes[lane].id()) {
                self.reconcile_replica(cx, lane, record);
            }
        }
        self.lanes.close_votes_of_removed(cx);
        self.divide_memory(cx);
        let mut is_settled = self.report_ended_moves(cx);
        let placed: Vec<_> = view.lanes_of(cx.config.shard, cx.config.layout()).collect();
        for record in placed {
            if self.lanes.index_of(record.id).is_none() && self.open_lane(cx, record) {
                cx.counters.lanes_adopted += u64::from(!is_first);
            }
            is_settled &= self.lanes.index_of(record.id).is_some() && !is_busy(record);
        }
        self.lanes.open_journals(cx);
        if cx.is_view_caught_up() && !view.is_incomplete() {
            let lanes = &self.lanes;
            is_settled &=
                !self.placement.leftovers.advance(cx, |cx, folder| disposal_of(cx, lanes, folder));
        }
        self.placement.is_settled =
            is_settled && (cx.is_view_caught_up() || view.is_self_removed());
    }

    /// Redistributes memory among the open logs if lanes were added or removed.
    fn divide_memory(&mut self, cx: &Cx<'_>) {
        let counts = LaneCounts::of(cx.config, cx.view);
        if std::mem::replace(&mut self.placement.counts, counts) == counts {
            return;
        }
        for index in self.lanes.data_lanes() {
            let log = self.lanes[index].log_mut();
            let (id, directory) = (log.config().lane, log.config().directory);
            log.take_shares_of(&log_config(cx.config, id, directory, index.0, counts));
        }
    }

    /// Reports the disk moves that have finished. Returns true if no copy is running and all removed lanes are closed.
    fn report_ended_moves(&mut self, cx: &mut Cx<'_>) -> bool {
        let mut is_settled = true;
        for index in self.lanes.indexes() {
            let lane = &mut self.lanes[index];
            let record = cx.view.lane(lane.id());
            let disk_move = record.and_then(|record| record.placement(cx.view.me())?.disk_move);
            lane.drop_ended_move(cx, disk_move);
            is_settled &= lane.copy_target().is_none();
            if let Some(report) = lane.due_move_report(cx) {
                self.report_lane(cx, report);
            }
            is_settled &= !self.lanes.is_removed(index) || self.lanes[index].is_closed();
        }
        is_settled
    }

    /// Closes an open lane if its placement has changed. Otherwise advances the lane's disk move and erasure.
    fn reconcile_replica(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, record: &LaneRecord) {
        let replica = &mut self.lanes[lane];
        let is_as_opened = |placement: &Placement| {
            placement.directory == replica.log().config().directory
                && placement.is_replicated == replica.is_replicated()
        };
        let Some(placement) = record.placement(cx.config.broker).filter(is_as_opened) else {
            tracing::info!(
                lane = record.id.0,
                "closing a replica: it has left this broker or disk, or its replication factor is changing"
            );
            cx.counters.lanes_parted += 1;
            return self.remove_lane(cx, lane);
        };
        let rate = cx.view.state().settings().copy_bytes_per_second;
        if record.erasure.is_some() {
            // A follower may have copied batches of a purged topic since its log last rolled.
            replica.drop_purged_partitions(cx.view);
        }
        replica.log_mut().set_erasure(&mut cx.io(), record.erasure, rate);
        replica.drop_ended_move(cx, placement.disk_move);
        let Some(disk_move) = placement.disk_move else { return };
        let folder = LaneFolder { lane: record.id, directory: disk_move.to };
        if replica.is_ready_to_switch(cx.now.monotonic) {
            replica.log_mut().stop_with_copy(&mut cx.io());
            self.remove_lane(cx, lane);
        } else if self.lanes.is_unusable(cx.config, disk_move.to) {
            let (number, life) = (disk_move.number, cx.config.life);
            self.report_lane(
                cx,
                LaneReport::DiskMoveEnded { lane: record.id, number, life, is_complete: false },
            );
        } else if self.placement.leftovers.is_empty(folder)
            && self.lanes[lane].copy_target().is_none()
            && matches!(self.lanes[lane].state(), LaneState::Serving | LaneState::Failed)
        {
            self.placement.leftovers.on_used(folder);
            self.lanes[lane].begin_disk_move(cx, record, disk_move);
        }
    }

    /// Opens the lane's replica here, unless it has to wait. Returns true if it was opened.
    fn open_lane(&mut self, cx: &mut Cx<'_>, record: &LaneRecord) -> bool {
        let Some(Placement { directory, is_replicated, disk_move }) =
            record.placement(cx.config.broker)
        else {
            return false;
        };
        let is_in_the_way = |lane: &Lane| {
            lane.id() == record.id && (!lane.is_closed() || lane.copy_target().is_some())
        };
        let folder = LaneFolder { lane: record.id, directory };
        // An earlier process may have reported the disk move as complete, so the controller could still switch
        // directories. Wait until the view contains this process's registration, because the registration invalidates
        // that report.
        let may_be_switched = disk_move.is_some() && !cx.is_view_caught_up();
        if self.lanes.iter().any(is_in_the_way)
            || self.placement.leftovers.is_deleting(folder)
            || may_be_switched
        {
            return false;
        }
        self.placement.leftovers.on_used(folder);
        self.make_lane(cx, record.id, directory, is_replicated);
        self.assignment().open_partitions_in(cx, record.id);
        true
    }

    /// Creates a lane, and starts the recovery of its log. The metadata lane's recovery starts after the journal replay.
    pub(super) fn make_lane(
        &mut self,
        cx: &mut Cx<'_>,
        id: LaneId,
        directory: DirectoryId,
        is_replicated: bool,
    ) {
        let (index, state) = (self.lanes.next_index(), cx.view.state());
        let counts = LaneCounts::of(cx.config, cx.view);
        let mut config = log_config(cx.config, id, directory, index.0, counts);
        config.replicated = is_replicated;
        config.is_clock_confirmed = cx.fitness.is_clock_confirmed;
        config.bucket = bucket_access(cx).filter(|_| id != LaneId::METADATA);
        // A standalone broker accepts its first topic only after its first lanes have started. So if a topic exists,
        // the files of those lanes must exist too.
        let has_served_alone = !cx.config.is_clustered()
            && state.is_first_lane(id)
            && state.stored_topics().next().is_some();
        config.must_exist = has_served_alone || cx.is_inherited(id);
        let mut log = Log::new(config, Random::new(cx.random.next_u64()), cx.config.secret.clone());
        log.pause_cleaning(self.space.is_cleaner_paused());
        let is_unusable = self.lanes.is_unusable(cx.config, directory);
        if is_unusable {
            log.fail();
        } else if id != LaneId::METADATA {
            log.start(&mut cx.io());
        }
        self.lanes.push(Lane::new(id, log));
        if is_unusable {
            self.lanes[index].on_failed();
        }
        if is_replicated {
            self.lanes[index].open_replica(cx, index);
        }
    }

    fn remove_lane(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        let id = self.lanes[lane].id();
        self.on_replica_failed(cx, lane);
        self.lanes.mark_removed(id);
        let view = Arc::clone(cx.view);
        for topic in view.state().topics().values() {
            for (partition, _) in topic.partitions().filter(|(_, link)| link.lane == id) {
                if let Some(closed) = self.partitions.remove(partition) {
                    self.fetches.force_complete_waiters(closed.into_waiters());
                }
            }
        }
        self.lanes[lane].on_removed(cx);
        // An erasure does not wait for brokers that no longer have a replica, so their journals must not keep its records.
        self.lanes.journals_mut().wipe(cx.now.monotonic);
    }

    pub(super) fn on_leftovers_disk(&mut self, cx: &mut Cx<'_>, done: DiskDone) {
        self.placement.leftovers.on_done(cx, done, self.lifecycle.is_stopping());
        if self.placement.leftovers.is_idle() {
            self.place_lanes(cx);
        }
    }

    /// Runs every `REPLICA_TICK_MS` while the placement is not settled.
    pub(super) fn tick_placement(&mut self, cx: &mut Cx<'_>) {
        self.placement.ticks += 1;
        let view = Arc::clone(cx.view);
        for lane in self.lanes.data_lanes() {
            let Some(record) = view.lane(self.lanes[lane].id()) else { continue };
            self.lanes[lane].allow_copies(cx, record);
            if is_busy(record) && self.placement.ticks.is_multiple_of(REPORT_TICKS) {
                self.report_replica(cx, lane);
            }
        }
        self.place_lanes(cx);
    }

    /// Reports the disk usage of this shard's replicas to the controller. Shard 0 also reports how much space the disks
    /// have.
    pub(super) fn report_usage(&mut self, cx: &mut Cx<'_>) {
        if !self.lifecycle.is_ready() || self.lifecycle.is_stopping() {
            return;
        }
        let usage = |directory: DirectoryId| {
            let free_bytes = self
                .space
                .free_bytes(usize::from(directory.0))?
                .saturating_sub(reserve_bytes(cx.config));
            let free_bytes = (!self.lanes.is_unusable(cx.config, directory)).then_some(free_bytes);
            Some(DiskUsage { directory, free_bytes })
        };
        let Some(disks) = cx.config.present_directories().map(usage).collect() else { return };
        for lane in self.lanes.data_lanes() {
            self.report_replica(cx, lane);
        }
        for usage in deleted_usage(cx, &self.lanes) {
            self.report_lane(cx, LaneReport::Deleted(usage));
        }
        if cx.config.shard == ShardId(0) {
            self.report_lane(cx, LaneReport::Disks(disks));
        }
    }

    fn report_replica(&mut self, cx: &mut Cx<'_>, index: LaneIndex) {
        if self.lanes.is_removed(index) || self.lanes[index].state() == LaneState::Recovering {
            return;
        }
        let lane = &mut self.lanes[index];
        if lane.log().erasure_state().is_some() {
            // A follower may have copied batches of a purged topic since the last report.
            lane.drop_purged_partitions(cx.view);
        }
        let erased_segments = lane.log().erasure_state().filter(|state| state.bytes_left == 0);
        let is_in_journal = erased_segments
            .is_some_and(|state| !self.lanes.journals_mut().wipe(state.last_erased_at));
        let lane = &self.lanes[index];
        let (id, log) = (lane.id(), lane.log());
        // The erased bytes may also remain in a journal, in the bucket, or in the old files that a disk move left behind.
        let is_elsewhere = |number| {
            let is_in_bucket =
                cx.view.state().bucket().is_some_and(|bucket| bucket.awaits_erasure(id, number));
            is_in_journal || is_in_bucket || self.placement.leftovers.has_several(id)
        };
        let erasure = log.erasure_state().map(|state| ErasureProgress {
            number: state.number,
            bytes_left: state.bytes_left.max(u64::from(is_elsewhere(state.number))),
            start_lsn: state.start_lsn,
            end: log.next_lsn(),
        });
        let usage = ReplicaUsage {
            lane: id,
            directory: log.config().directory,
            bytes: log.stored_bytes(),
            moved_bytes: log
                .copy_state()
                .filter(|_| lane.copy_target().is_some())
                .map_or(0, |(_, bytes)| bytes),
            erasure,
            is_damaged: log.failure().is_some() || log.is_damaged() || log.has_incomplete_segment(),
            accepts_loss: cx.config.accepts_lost_files,
        };
        self.report_lane(cx, LaneReport::Files(usage));
    }
}

/// Decides whether the files in a folder are needed. The view must be current.
fn disposal_of(cx: &Cx<'_>, lanes: &Lanes, folder: LaneFolder) -> Disposal {
    // If a lane is missing from the metadata, keep its files, because after a restore the files may be newer than the
    // metadata.
    let Some(record) = cx.view.lane(folder.lane) else { return Disposal::Keep };
    // Only the lane's own shard knows whether the files are in use.
    if record.shard_in(cx.config.layout()) != cx.config.shard {
        return Disposal::Keep;
    }
    let uses_it = |lane: &Lane| {
        let is_open = lane.log().config().directory == folder.directory && !lane.is_closed();
        lane.id() == folder.lane && (is_open || lane.copy_target() == Some(folder.directory))
    };
    if lanes.iter().any(uses_it) || lanes.is_unusable(cx.config, folder.directory) {
        return Disposal::Keep;
    }
    let Some(placement) = record.placement(cx.config.broker) else {
        return if record.erasure.is_some() {
            Disposal::DeleteNow
        } else {
            Disposal::DeleteAfterGrace
        };
    };
    let is_intact = |lane: LaneIndex| {
        lanes[lane].log().is_recovered() && lanes[lane].log().lost_file().is_none()
    };
    if placement.directory == folder.directory {
        return Disposal::Keep;
    }
    // An earlier attempt at this disk move has left a partial copy.
    if placement.disk_move.is_some_and(|disk_move| disk_move.to == folder.directory) {
        return Disposal::DeleteNow;
    }
    // After a disk move, keep the old files until the new ones have proved to be intact.
    match lanes.index_of(folder.lane).is_some_and(is_intact) {
        true => Disposal::DeleteNow,
        false => Disposal::Keep,
    }
}
