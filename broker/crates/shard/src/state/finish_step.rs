//! The end of each step: handles log events, runs fetches, sends replies, and requests the next turn and deadline. If
//! the step has no time slice, only prompt work runs here (see `step/src/turns.rs`).

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::jobs::JobId;
use corelog_base::io::memory::Piece;
use corelog_control_plane::Controller;
use corelog_lanes::LaneCursor;
use corelog_lanes::lane::{LaneState, ReadOwner, ReadRole};
use corelog_log::{LoadId, LogEvent, LogFailure, Read, ReadId, RecoveryReport};
use corelog_protocol::ids::LaneId;
use corelog_step::message::ShardMessage;
use corelog_step::timers::Tick;
use corelog_step::turns::Demand;
use corelog_step::work::cost;
use corelog_step::{Cx, LaneIndex};

use super::ShardState;
use crate::data::fetch::DamagedRead;

impl ShardState {
    pub(super) fn finish_step(&mut self, cx: &mut Cx<'_>) {
        if self.intake.is_reviewing() {
            self.intake.continue_review(cx, &mut self.connections);
        }
        if self.connections.exchanges().demand() == Demand::Prompt {
            self.run_exchanges(cx);
        }
        if cx.bucket.take_wake() {
            self.poll_bucket_work(cx);
        }
        // An event in one lane can cause an event in an earlier lane, for example when a directory fails.
        while self.handle_log_events(cx) {}
        let mut has_read = self.watches.has_work(&self.partitions, cx.now.monotonic);
        if has_read {
            self.watches().run(cx);
            // A fetch session reads its changed partitions in the same step in which the changes were committed.
            self.run_exchanges(cx);
        }
        if self.unconfirmed.demand() == Demand::Prompt {
            self.run_confirmed(cx);
            has_read = true;
        }
        if self.have_transactions_work(cx) {
            self.run_transactions(cx);
            has_read = true;
        }
        if self.fetches.demand() == Demand::Prompt {
            self.run_ready_fetches(cx);
            has_read = true;
        }
        if self.offsets.demand() == Demand::Prompt {
            self.run_lookups(cx);
            has_read = true;
        }
        if self.groups().finish_step(cx) {
            while let Some(lane) = self.groups.take_damaged_lane(cx.now.monotonic) {
                self.steps_down_for_damage(cx, lane);
            }
            has_read = true;
        }
        if !self.moves.is_idle() {
            self.run_moves(cx);
            has_read = true;
        }
        if has_read {
            self.handle_log_events(cx);
        }
        self.replicate_lanes(cx);
        self.run_controller(cx);
        self.check_ready(cx);
        self.dial_due_links(cx);
        self.disconnect_clients(cx);
        if self.progress_controlled_shutdown(cx) {
            self.handle_log_events(cx);
        }
        while let Some(conn) = self.connections.sessions_mut().take_leaving() {
            self.on_client_leaving(cx, conn);
        }
        self.connections.metering().charge_reads(cx);
        self.deletions().answer_finished(cx);
        self.merge_parts(cx);
        if self.connections.exchanges().demand() == Demand::Prompt {
            self.answer_exchanges(cx);
        }
        self.progress_stop(cx);
        self.connections.sessions_mut().flush_dirty(cx);
        if cx.view.state().bucket().is_some() {
            self.submit_to_bucket(cx);
        }
        self.lanes.trim_caches(cx);
        self.intake.claims_mut().grant_freed_memory(cx, self.connections.sessions_mut());
        self.recorder.on_step_end(cx, &self.lanes, !self.intake.claims().is_empty());
        self.schedule_ticks(cx);
        self.request_turn_and_wake(cx);
        self.lanes.rest();
        cx.work.end_step();
    }

    /// Runs the queues that are due. One run serves all requests since the last turn, with one journal batch.
    pub(super) fn run_queues(&mut self, cx: &mut Cx<'_>) {
        let follow_up = self.queues().run_due(cx);
        for lane in follow_up.damaged_lanes {
            self.steps_down_for_damage(cx, lane);
        }
        for change in follow_up.changes {
            self.propose_change(cx, change);
        }
    }

    fn run_moves(&mut self, cx: &mut Cx<'_>) {
        let follow_up = self.moves.advance(cx, &mut self.connections, &mut self.lanes);
        for lane in follow_up.damaged_lanes {
            self.steps_down_for_damage(cx, lane);
        }
        // If a proposal is lost, the seal times out and the client tries again.
        for change in follow_up.switches {
            self.propose_change(cx, change);
        }
    }

    /// Handles the events of all logs. Returns whether there were any.
    #[inline]
    fn handle_log_events(&mut self, cx: &mut Cx<'_>) -> bool {
        let mut has_events = false;
        let mut cursor = LaneCursor::default();
        while let Some(lane) = self.lanes.next_active(&mut cursor) {
            while let Some(event) = self.lanes[lane].log_mut().poll_event() {
                has_events = true;
                self.on_log_event(cx, lane, event);
            }
        }
        has_events
    }

    fn on_log_event(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, event: LogEvent) {
        let is_metadata = self.lanes[lane].id() == LaneId::METADATA;
        match event {
            LogEvent::Durable { through, times } => {
                self.lanes.record_write(lane, times);
                cx.counters.commits_led += u64::from(!self.lanes[lane].pending().is_empty());
                self.lanes[lane].on_flushed(through, times.written_at, times.durable_at);
                if is_metadata {
                    self.on_metadata_durable(cx, through);
                } else if self.lanes[lane].is_replicated() {
                    self.on_replica_durable(cx, lane);
                } else {
                    self.produce().on_committed(cx, lane, through);
                }
            }
            LogEvent::Room => {
                self.lanes[lane].clear_busy();
                if let Some(controller) = self.controller.as_mut().filter(|_| is_metadata) {
                    controller.on_room();
                }
                self.on_log_room(cx, lane);
            }
            LogEvent::ReadDone { read, answer, pieces } => {
                self.on_read_done(cx, lane, read, answer, pieces)
            }
            LogEvent::LookupDone { read, answer } => {
                if let Some(ReadOwner::Offsets(id)) = self.lanes[lane].take_read_owner(read) {
                    self.offsets.on_lookup(cx, id, answer);
                }
            }
            LogEvent::Loaded(load) => self.on_loaded(lane, load),
            LogEvent::ReadRoom => {
                self.retry_reads(lane);
                self.replicate_lane(cx, lane);
            }
            LogEvent::Replayed(entry) => self.on_replayed(cx, lane, &entry),
            LogEvent::Recovered(report) => {
                self.lanes[lane].on_recovered();
                if is_metadata {
                    self.on_metadata_recovered(cx, &report);
                } else {
                    self.on_data_lane_recovered(cx, lane);
                }
            }
            LogEvent::Rolled { first_lsn } => match &mut self.controller {
                Some(controller) if is_metadata => controller.on_segment_rolled(),
                // The shard rebuilds no state from the entries of a data lane, so the log does not have to retain older
                // entries for a replay.
                _ => {
                    self.lanes[lane].log_mut().set_needed_from(first_lsn);
                    // A follower may have copied batches of a topic that has since been deleted.
                    self.lanes[lane].drop_purged_partitions(cx.view);
                }
            },
            LogEvent::LogStartMoved => {}
            LogEvent::JobsAged(partition) => self.queues().on_jobs_aged(cx, lane, partition),
            LogEvent::Resumed => self.on_log_open(cx, lane),
            LogEvent::LaneReadDone { read, from, answer, pieces } => {
                self.on_follower_read(cx, lane, read, from, answer, pieces);
            }
            LogEvent::Damaged { lsn, sequence } => self.on_damaged(cx, lane, lsn, sequence),
            LogEvent::EntryMissing { lsn } => {
                self.lanes[lane].on_missing_entry(
                    cx,
                    &mut self.links.sender(&mut self.connections),
                    lsn,
                );
            }
            LogEvent::Repaired { sequence, filled, marked_lost, needs_reopen } => {
                self.on_repaired(cx, lane, sequence, filled, marked_lost, needs_reopen);
            }
            LogEvent::Unrepairable { lsn, sequence } => {
                self.on_unrepairable(cx, lane, lsn, sequence)
            }
            LogEvent::FileLost(lost) => self.lanes[lane].log_lost_file(lost),
            LogEvent::Failed(failure) => self.on_lane_failed(cx, lane, failure),
            LogEvent::Stopped if self.reopen_log(cx, lane) => {
                self.lanes[lane].log_mut().pause_cleaning(self.space.is_cleaner_paused());
            }
            LogEvent::Stopped => {
                self.lanes[lane].on_stopped();
                self.place_lanes(cx);
            }
        }
    }

    fn on_read_done(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        read: ReadId,
        answer: Read,
        pieces: Vec<Piece>,
    ) {
        match self.lanes[lane].take_read_owner(read) {
            Some(ReadOwner::Fetch(id)) => self.on_fetch_read(cx, id, answer, pieces),
            Some(ReadOwner::Queues(partition)) => {
                self.queues.on_read(cx, &mut self.lanes[lane], partition, read, answer, pieces)
            }
            Some(ReadOwner::Groups(partition)) => {
                self.groups.on_read(cx, &self.lanes[lane], partition, read, answer, pieces)
            }
            Some(ReadOwner::Transactions(partition)) => {
                self.coordinators.on_read(cx, &self.lanes[lane], partition, read, answer, pieces)
            }
            Some(ReadOwner::Offsets(id)) => {
                self.offsets.on_read(cx, &self.lanes[lane], id, answer, pieces)
            }
            Some(ReadOwner::Export) => {
                self.moves.on_read(cx, &mut self.lanes, (lane, read), answer, pieces)
            }
            Some(ReadOwner::Comparison(number)) => {
                self.inspector.comparisons.on_read(cx, number, answer, pieces)
            }
            None => {
                cx.memory.release_all(pieces);
            }
        }
    }

    fn on_data_lane_recovered(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        let next = self.lanes[lane].log().next_lsn();
        self.lanes[lane].log_mut().set_needed_from(next);
        self.lanes[lane].drop_purged_partitions(cx.view);
        self.on_log_open(cx, lane);
        self.place_lanes(cx);
    }

    #[inline(never)]
    pub(super) fn run_ready_fetches(&mut self, cx: &mut Cx<'_>) {
        while let Some((turn, id)) = self.fetches.begin_turn(cx) {
            cx.work.add(cost::REQUEST);
            while let Some(damaged) = self.fetches().run_fetch(cx, id) {
                self.on_damaged_read(cx, damaged);
            }
            self.merge_parts(cx);
            self.fetches.end_turn(cx, turn);
        }
        while let Some(report) = self.fetches.kafka_readers.take_report(cx) {
            self.propose_change(cx, report);
        }
    }

    #[inline(never)]
    pub(super) fn run_lookups(&mut self, cx: &mut Cx<'_>) {
        self.offsets().run_ready(cx);
        while let Some((id, lane)) = self.offsets.take_damaged() {
            let is_retriable = self.steps_down_for_damage(cx, lane);
            self.offsets.end_at_corruption(id, is_retriable);
        }
    }

    /// Called when a disk read completes.
    pub(super) fn on_fetch_read(
        &mut self,
        cx: &mut Cx<'_>,
        id: JobId,
        read: Read,
        pieces: Vec<Piece>,
    ) {
        if let Some(damaged) = self.fetches().on_fetch_read(cx, id, read, pieces) {
            self.on_damaged_read(cx, damaged);
            self.fetches.push_ready(id);
        }
    }

    /// Starts repairing the replica. If this replica is the leader and another replica has the entries intact, this
    /// replica steps down.
    fn on_damaged_read(&mut self, cx: &mut Cx<'_>, damaged: DamagedRead) {
        let is_led_elsewhere = match damaged.role {
            ReadRole::Leader => self.steps_down_for_damage(cx, damaged.lane),
            ReadRole::Follower => {
                self.resolve_damage(cx, damaged.lane);
                true
            }
        };
        self.fetches().add_damaged(damaged, is_led_elsewhere);
    }

    fn on_lane_failed(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, failure: LogFailure) {
        tracing::error!(
            lane = self.lanes[lane].id().0,
            ?failure,
            "log failed: it accepts no writes until the broker is restarted"
        );
        let was_recovering = self.lanes[lane].state() == LaneState::Recovering;
        self.lanes[lane].on_failed();
        self.produce().fail_pending(cx, lane);
        self.on_replica_failed(cx, lane);
        if self.lanes[lane].id() == LaneId::METADATA {
            if failure == LogFailure::LostFile {
                // Continue with the metadata that was recovered, so that the operator can still read the topics listed
                // there and rescue their records.
                let report = RecoveryReport { entries_corrupt: 1, ..RecoveryReport::default() };
                self.on_metadata_recovered(cx, &report);
            }
            self.fail_controller(cx);
            if was_recovering {
                self.publish_view(cx);
            }
        }
        if matches!(failure, LogFailure::Write | LogFailure::Flush) {
            let directory = self.lanes[lane].log().config().directory;
            self.fail_directory_everywhere(cx, directory);
        }
    }

    /// Stops all shards from writing to this directory, because a write or fsync in it failed.
    pub(super) fn fail_directory_everywhere(&mut self, cx: &mut Cx<'_>, directory: DirectoryId) {
        self.lanes.fail_directory(directory);
        for shard in cx.other_shards() {
            cx.send_to_shard(shard, ShardMessage::DirectoryFailed { directory });
        }
    }

    /// Wakes the readers of a load. Hosted state machines retry on their own.
    fn on_loaded(&mut self, lane: LaneIndex, load: LoadId) {
        for reader in self.lanes[lane].take_load_readers(load) {
            match reader {
                ReadOwner::Fetch(id) => self.fetches.on_loaded(id, lane, load),
                ReadOwner::Offsets(id) => self.offsets.retry(id),
                ReadOwner::Groups(_)
                | ReadOwner::Queues(_)
                | ReadOwner::Transactions(_)
                | ReadOwner::Export
                | ReadOwner::Comparison(_) => {}
            }
        }
    }

    /// After a read completes, retries the reads that the log refused for lack of capacity.
    fn retry_reads(&mut self, lane: LaneIndex) {
        for reader in self.lanes[lane].take_postponed_reads() {
            match reader {
                ReadOwner::Fetch(id) => self.fetches.retry_fetch(id),
                ReadOwner::Offsets(id) => self.offsets.retry(id),
                ReadOwner::Groups(_)
                | ReadOwner::Queues(_)
                | ReadOwner::Transactions(_)
                | ReadOwner::Export
                | ReadOwner::Comparison(_) => {}
            }
        }
    }

    /// Schedules the ticks that are needed. Checking the active lanes is enough, because each tick activates all lanes.
    /// An otherwise inactive lane therefore schedules its next tick during the current tick.
    fn schedule_ticks(&mut self, cx: &Cx<'_>) {
        let (now, is_stopping) = (cx.now.monotonic, self.lifecycle.is_stopping());
        self.timers.schedule(Tick::Connections, now, || {
            self.intake.wants_ticks(&self.connections)
                || self.lanes.active().any(|lane| !lane.waiting().is_empty())
        });
        self.timers.schedule(Tick::Metadata, now, || {
            self.controller.as_ref().is_some_and(Controller::wants_ticks)
        });
        self.timers.schedule(Tick::Replicas, now, || {
            !is_stopping
                && self.lanes.active().any(|lane| lane.is_replicated() && !lane.is_closed())
        });
        self.timers.schedule(Tick::Placement, now, || {
            self.placement.is_unsettled() && !is_stopping && self.lifecycle.are_lanes_created()
        });
        let wants_bucket_ticks = !is_stopping && self.wants_bucket_ticks(cx);
        self.timers.schedule(Tick::Bucket, now, || wants_bucket_ticks);
    }
}
