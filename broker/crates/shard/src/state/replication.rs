//! Connects the replicated lanes with the rest of the shard. Feeds every input to the lane's replica
//! ([`ShardState::with_replica`]), and executes the replica's actions immediately. Actions affect producer acknowledgments,
//! consumer long polls, and reports to the controller.

use corelog_api::Refusal;
use corelog_base::io::disk::DiskDone;
use corelog_base::io::memory::Piece;
use corelog_base::io::time::Monotonic;
use corelog_lanes::LaneCursor;
use corelog_lanes::lane::ReadOwner;
use corelog_lanes::replication::{
    AppendOutcome, EpochStart, LeaderState, ReceivedEntries, Reopen, StoredVote, VoteEvent,
    send_heartbeats, view_of,
};
use corelog_log::{LaneRead, Log, Read, ReadId};
use corelog_protocol::ErrorCode;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, Lsn, ShardId};
use corelog_replica::{Action, LaneMessage, LaneReport, Replica};
use corelog_step::pause::QuietWriteGroup;
use corelog_step::{Cx, LaneIndex};

use super::ShardState;

/// The batch's outcome is unknown: the next leader may or may not have the batch.
const LEADER_CHANGED: Refusal = Refusal::new(
    ErrorCode::OutcomeUnknown,
    "leadership changed before the batch was committed: it may or may not be stored",
);

/// Inputs for the replicas.
impl ShardState {
    /// Called when a disk request for a vote file completes.
    pub(super) fn on_vote_disk(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, done: DiskDone) {
        match self.lanes[lane].on_vote_disk(cx, done) {
            VoteEvent::None => {}
            VoteEvent::Loaded { vote } => self.on_vote_read(cx, lane, StoredVote::Read(vote)),
            VoteEvent::Stored { vote } => {
                let log = self.lanes[lane].log_mut();
                log.accept(vote.accepted);
                log.on_promised(cx.now.monotonic, vote.promised);
                self.with_replica(cx, lane, |replica, log, now| replica.on_stored(log, now));
            }
            VoteEvent::Missing => self.on_vote_read(cx, lane, StoredVote::Missing),
            VoteEvent::Unreadable => self.on_vote_read(cx, lane, StoredVote::Unusable),
            VoteEvent::Failed => {
                let directory = self.lanes[lane].log().config().directory;
                self.fail_directory_everywhere(cx, directory);
            }
        }
    }

    fn on_vote_read(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, vote: StoredVote) {
        self.lanes[lane].on_vote_read(vote);
        self.create_replica(cx, lane);
    }

    /// Creates the lane's replica, if the vote and the log are both available by now.
    fn create_replica(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        let is_wanted = !self.lifecycle.is_stopping() && !self.lanes.is_removed(lane);
        if is_wanted && self.lanes[lane].create_replica(cx) {
            self.apply_view_to_lane(cx, lane);
            self.with_replica(cx, lane, |replica, log, now| replica.on_log_open(log, now));
        }
    }

    /// Feeds an input to a lane's replica, then executes its actions.
    pub(super) fn with_replica(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        act: impl FnOnce(&mut Replica, &Log, Monotonic),
    ) {
        let Some((replica, log)) = self.lanes[lane].replica_with_log() else { return };
        act(replica, log, cx.now.monotonic);
        self.execute_actions(cx, lane);
    }

    /// Gives a lane's replica the latest metadata.
    fn apply_view_to_lane(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        if !self.lanes[lane].is_replicated() {
            return;
        }
        let Some(record) = cx.view.lane(self.lanes[lane].id()) else { return };
        let view = view_of(record);
        self.with_replica(cx, lane, |replica, log, now| replica.on_view(view, log, now));
    }

    /// Passes the latest metadata to the replica of each lane that changed in the new view.
    pub(super) fn apply_view_to_lanes(&mut self, cx: &mut Cx<'_>, changed: &[LaneId]) {
        for id in changed {
            if let Some(lane) = self.lanes.index_of(*id) {
                self.apply_view_to_lane(cx, lane);
            }
        }
    }

    /// Called when the log has been recovered, or reopened as requested.
    pub(super) fn on_log_open(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        if self.lanes[lane].on_log_open(cx) {
            return self.create_replica(cx, lane);
        }
        self.with_replica(cx, lane, |replica, log, now| replica.on_log_open(log, now));
    }

    /// Called when the log has stopped. Returns true if the log is being reopened.
    pub(super) fn reopen_log(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) -> bool {
        if self.lifecycle.is_stopping() || self.lanes.is_removed(lane) {
            return false;
        }
        let Some(reads) = self.lanes[lane].reopen(cx) else { return false };
        for read in reads {
            match read {
                ReadOwner::Fetch(id) => self.on_fetch_read(cx, id, Read::Failed, Vec::new()),
                ReadOwner::Offsets(id) => self.offsets.retry(id),
                ReadOwner::Comparison(number) => {
                    self.inspector.comparisons.on_read(cx, number, Read::Failed, Vec::new())
                }
                // These readers need no notification, because coordinators, queues and exports are dropped when their leadership
                // ends.
                ReadOwner::Groups(_)
                | ReadOwner::Queues(_)
                | ReadOwner::Transactions(_)
                | ReadOwner::Export => {}
            }
        }
        true
    }

    /// Called when an fsync of the lane's log has completed.
    pub(super) fn on_replica_durable(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        self.with_replica(cx, lane, |replica, log, now| replica.on_durable(log, now));
        self.produce().on_replication_progress(cx, lane);
        self.on_more_committed(lane);
    }

    /// Called when the log has space for entries again.
    pub(super) fn on_log_room(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        if self.lanes[lane].is_replicated() {
            if let Some(epoch) = self.lanes[lane].pending_epoch_start() {
                self.begin_epoch(cx, lane, epoch);
            }
            self.append_held(cx, lane);
        }
    }

    /// Called when the data directory has failed or the lane was removed from this broker. The lane's replica stops
    /// participating.
    pub(super) fn on_replica_failed(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        self.with_replica(cx, lane, |replica, _, _| replica.fail());
    }

    pub(super) fn on_lanes_peer_up(&mut self, cx: &mut Cx<'_>, broker: BrokerId, shard: ShardId) {
        for lane in self.lanes.indexes() {
            if self.lanes[lane].is_shared_with(cx, broker, shard) {
                self.with_replica(cx, lane, |replica, log, now| {
                    replica.on_contact(broker, now);
                    replica.on_peer_up(broker, log, now);
                });
            }
        }
    }

    pub(super) fn on_lanes_peer_down(&mut self, cx: &mut Cx<'_>, broker: BrokerId, shard: ShardId) {
        for lane in self.lanes.indexes() {
            if self.lanes[lane].is_shared_with(cx, broker, shard) {
                self.with_replica(cx, lane, |replica, _, _| replica.on_peer_down(broker));
            }
        }
    }

    /// Handles a replication message from a shard on another broker.
    pub(super) fn on_lane_message(
        &mut self,
        cx: &mut Cx<'_>,
        from: BrokerId,
        shard: ShardId,
        control: &[u8],
        payload: Piece,
    ) {
        let Ok((id, epoch, message)) = LaneMessage::decode(control) else {
            cx.counters.peer_frames_dropped += 1;
            return;
        };
        if message == LaneMessage::Heartbeat {
            for lane in self.lanes.indexes() {
                if self.lanes[lane].is_shared_with(cx, from, shard)
                    && let Some(replica) = self.lanes[lane].replica_mut()
                {
                    replica.on_contact(from, cx.now.monotonic);
                    self.lanes[lane].record_leader_contact(from, cx.now.monotonic);
                }
            }
            return;
        }
        let lane = self.lanes.index_of(id);
        let Some(lane) = lane.filter(|lane| self.lanes[*lane].is_replicated()) else {
            cx.counters.peer_frames_dropped += 1;
            return;
        };
        let target = &mut self.lanes[lane];
        let links = &mut self.links.sender(&mut self.connections);
        if let LaneMessage::ReplicateFrom { disk, .. } = message
            && disk.is_full()
        {
            target.send_log_starts(cx, links, from);
        }
        match message {
            LaneMessage::LogStarts { cleanable_end } => {
                target.on_log_starts(from, epoch, cleanable_end, cx.memory.piece(payload))
            }
            LaneMessage::Append(append) => {
                target.record_leader_contact(from, cx.now.monotonic);
                let entries = ReceivedEntries { from, epoch, append, piece: payload };
                self.on_entries(cx, lane, entries);
            }
            LaneMessage::InstallSnapshot { first, end } => {
                if target.accept_snapshot(cx, from, epoch, first, end, payload) {
                    self.execute_actions(cx, lane);
                }
            }
            LaneMessage::RepairRequest { lsn } => {
                target.on_repair_request(cx, links, from, lsn);
            }
            LaneMessage::RepairData { lsn } => {
                target.on_repair_data(cx, links, from, lsn, payload);
            }
            LaneMessage::RepairMiss { lsn, had_it } => {
                let header = EntryHeader::decode(cx.memory.piece(payload)).ok();
                target.on_repair_miss(cx, links, from, lsn, had_it, header);
            }
            message => self.with_replica(cx, lane, |replica, log, now| {
                replica.on_contact(from, now);
                replica.on_message(from, epoch, message, log, now);
            }),
        }
    }

    /// Appends entries received from the leader, unless earlier ones are still waiting for space.
    fn on_entries(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, entries: ReceivedEntries) {
        if self.lanes[lane].update_reserve_permission(&entries) {
            self.append_held(cx, lane);
        }
        let target = &mut self.lanes[lane];
        let outcome = match target.has_held_entries() {
            false => target.append_received(cx, &entries),
            true => AppendOutcome::Part(0),
        };

        // A follower does not know the producers, so it assumes that they are quiet unless the lane is receiving bulk
        // data.
        let now = cx.now.monotonic;
        target.copy_inflow().add(now, entries.piece.len);
        let is_awaited = entries.piece.len > 0 && !entries.append.may_linger;
        if matches!(outcome, AppendOutcome::All) && is_awaited && !target.copy_inflow().is_bulk(now)
        {
            let end = target.log().next_lsn();
            cx.work.pause_for(now, QuietWriteGroup { lane, end, producer: None });
        }

        match outcome {
            AppendOutcome::All => self.on_more_committed(lane),
            AppendOutcome::Part(used) => target.hold_received(cx, entries, used),
            AppendOutcome::Rejected => {}
        }
        self.execute_actions(cx, lane);
    }

    /// Called when the log may have space again. Appends the entries that are waiting for space. If any entries were
    /// dropped, requests them from the leader.
    fn append_held(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        while let Some(outcome) = self.lanes[lane].append_held(cx) {
            match outcome {
                AppendOutcome::All => self.on_more_committed(lane),
                AppendOutcome::Rejected => {}
                AppendOutcome::Part(_) => break,
            }
        }
        if self.lanes[lane].take_entries_dropped() {
            return self.with_replica(cx, lane, |replica, log, _| replica.on_disk_room(log));
        }
        self.execute_actions(cx, lane);
    }

    /// Wakes the long polls on this follower when more committed entries become readable.
    fn on_more_committed(&mut self, lane: LaneIndex) {
        let target = &mut self.lanes[lane];
        let commit_index = target.log().commit_index();
        let Some(replica) = target.replica_mut() else { return };
        replica.on_readable(commit_index);
        for (partition, bytes) in target.log_mut().take_newly_committed() {
            self.fetches.wake_waiters(&mut self.partitions, partition, bytes);
        }
    }

    /// Called when a disk read for a follower or for a repair completes.
    pub(super) fn on_follower_read(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        read: ReadId,
        first: Lsn,
        answer: LaneRead,
        pieces: Vec<Piece>,
    ) {
        let target = &mut self.lanes[lane];
        let links = &mut self.links.sender(&mut self.connections);
        let pieces = target.on_repair_read(cx, links, read, answer, pieces);
        let Some(pieces) = pieces else { return };
        let state = target.on_follower_read(cx, links, read, first, answer, pieces);
        if state == LeaderState::MustStepDown {
            self.with_replica(cx, lane, |replica, _, _| replica.step_down("unreadable entry"));
        }
        self.replicate_lane(cx, lane);
    }

    /// Called at the end of a step. Sends new entries to the followers, either before or together with the local disk
    /// write.
    pub(super) fn replicate_lanes(&mut self, cx: &mut Cx<'_>) {
        let mut cursor = LaneCursor::default();
        while let Some(lane) = self.lanes.next_active(&mut cursor) {
            if self.lanes[lane].has_entries_to_send() {
                self.replicate_lane(cx, lane);
            }
        }
    }

    /// Sends missing entries to the lane's followers.
    pub(super) fn replicate_lane(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        let state = self.lanes[lane].replicate(cx, &mut self.links.sender(&mut self.connections));
        if state == LeaderState::MustStepDown {
            self.with_replica(cx, lane, |replica, _, _| replica.step_down("unreadable entry"));
        }
    }

    /// Runs every `REPLICA_TICK_MS` to handle heartbeats, retries and timeouts.
    pub(super) fn tick_replicas(&mut self, cx: &mut Cx<'_>) {
        for lane in self.lanes.iter_mut() {
            lane.send_commit_updates(cx, &mut self.links.sender(&mut self.connections));
            lane.exchange_purged_cycle(cx, &mut self.links.sender(&mut self.connections));
        }
        send_heartbeats(cx, &self.lanes, &mut self.links.sender(&mut self.connections));
        self.offer_transfers(cx);
        for lane in self.lanes.indexes() {
            self.create_replica(cx, lane);
            // The tick also checks whether a follower may still serve consumers.
            self.with_replica(cx, lane, |replica, log, now| replica.on_tick(log, now));
            self.lanes[lane]
                .request_missing_entry(cx, &mut self.links.sender(&mut self.connections));
            if self.lanes[lane].log().is_damaged() {
                // Retry, because the log may have been busy repairing another entry when this damage turned out to be
                // unrepairable.
                self.resolve_damage(cx, lane);
            }
        }
        self.lanes.tick_disk_delays();
        self.step_down_on_stalled_disks(cx);
        self.sample_delays(cx);
        self.unconfirmed.wake();
    }

    /// Tells all replicas whether this broker is draining. If it is, they offer their leaderships to followers.
    pub(super) fn offer_transfers(&mut self, cx: &mut Cx<'_>) {
        let is_draining = self.lifecycle.must_not_lead(cx);
        let unfit = cx.fitness.unfit.clone();
        for lane in self.lanes.indexes() {
            self.with_replica(cx, lane, |replica, _, _| {
                replica.set_unfit(&unfit);
                replica.set_draining(is_draining);
            });
        }
    }

    /// Steps down from all lanes on a stalled disk. If the disk has stalled for one lane, it has stalled for every lane
    /// in the same directory, including lanes that are not writing right now.
    fn step_down_on_stalled_disks(&mut self, cx: &mut Cx<'_>) {
        if self.lanes.iter().all(|lane| !lane.is_disk_stalled() && !lane.is_blocked_by_own_disk()) {
            return;
        }
        for lane in self.lanes.indexes() {
            if self.lanes.is_directory_stalled(self.lanes[lane].log().config().directory) {
                self.delay_sampler.on_disk_stalled();
                self.with_replica(cx, lane, |replica, _, _| replica.on_disk_stalled());
            }
        }
    }
}

/// Actions from the replicas.
impl ShardState {
    /// Executes the replica's actions. Then sends any acknowledgment that is due, and sends entries to the followers.
    /// If this follower has stopped serving the lane, also completes the lane's long polls, so that the consumers
    /// switch to the leader.
    pub(super) fn execute_actions(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        loop {
            let Some(replica) = self.lanes[lane].replica_mut() else { return };
            let Some(action) = replica.poll() else { break };
            self.execute_action(cx, lane, action);
        }
        let is_refusing = self.lanes[lane].is_refusing_batches();
        self.lanes[lane].log_mut().hold_own_appends(is_refusing);
        self.lanes[lane].send_due_ack(cx, &mut self.links.sender(&mut self.connections));
        self.replicate_lane(cx, lane);
        if self.lanes[lane].take_end_of_service(cx.now.monotonic) {
            let waiters = self.partitions.take_waiters_of(lane);
            self.fetches.force_complete_waiters(waiters);
        }
    }

    fn execute_action(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, action: Action) {
        let target = &mut self.lanes[lane];
        let id = target.id();
        match action {
            Action::StoreVote(vote) => target.store_vote(cx, vote),
            Action::ResumeLog(resume) => {
                cx.counters.lane_resumes += 1;
                target.log_mut().resume(&mut cx.io(), resume);
            }
            Action::TruncateLog(resume) => self.stop_to_reopen(cx, lane, Reopen::Truncated(resume)),
            Action::InstallSnapshot(resume) => {
                let reopen = target.take_accepted_snapshot(resume);
                cx.counters.lane_rebuilds += 1;
                tracing::warn!(
                    lane = id.0,
                    at = resume.at.0,
                    "replacing the log with the leader's snapshot: the leader's log starts above the end of this one"
                );
                self.stop_to_reopen(cx, lane, reopen);
            }
            Action::AppendEpochStart(epoch) => self.begin_epoch(cx, lane, epoch),
            Action::Send { to, epoch, message } => {
                target.send_message(
                    cx,
                    &mut self.links.sender(&mut self.connections),
                    to,
                    epoch,
                    &message,
                    &[],
                );
            }
            Action::Report(report) => {
                let progress_in = match &report {
                    LaneReport::Progress(progress) => Some(progress.epoch),
                    _ => None,
                };
                self.report_lane(cx, report);
                let load = progress_in
                    .and_then(|epoch| self.lanes[lane].measure_load(cx.now.monotonic, epoch));
                if let Some(load) = load {
                    self.report_lane(cx, LaneReport::Load(load));
                }
            }
            Action::Commit(end) => {
                target.log_mut().set_committed(end);
                self.produce().on_replication_progress(cx, lane);
            }
            Action::QuorumMemoryAdvanced => self.produce().on_replication_progress(cx, lane),
            Action::Confirmed => self.unconfirmed.wake(),
            Action::StartServing(epoch) => {
                cx.counters.lanes_begun += 1;
                target.on_start_serving(cx, epoch);
            }
            Action::StopServing { epoch, reason } => {
                self.stop_serving_lane(cx, lane, epoch, reason)
            }
        }
    }

    fn stop_to_reopen(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, reopen: Reopen) {
        // If the broker is stopping, the log will not report a second time that it has stopped.
        if !self.lifecycle.is_stopping() {
            cx.counters.lane_truncations += 1;
            self.lanes[lane].stop_to_reopen(cx, reopen);
        }
    }

    /// Appends the epoch-start entry. If the log has no space, retries as soon as space is available.
    fn begin_epoch(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, epoch: Epoch) {
        match self.lanes[lane].begin_epoch(cx, epoch) {
            EpochStart::Appended(lsn) => self.with_replica(cx, lane, |replica, log, now| {
                replica.on_epoch_started(lsn, log, now)
            }),
            EpochStart::NotNow => {}
            EpochStart::Failed => self.on_replica_failed(cx, lane),
        }
    }

    /// Ends this broker's leadership of the lane. Pending appends fail with `OutcomeUnknown`.
    fn stop_serving_lane(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, epoch: Epoch, reason: &str) {
        cx.counters.lanes_yielded += 1;
        self.unconfirmed.wake();
        self.lanes[lane].on_stop_serving(cx.now.monotonic, epoch, reason);
        self.produce().fail_pending_with(cx, lane, LEADER_CHANGED);
        self.fetches.force_complete_waiters(self.partitions.take_waiters_of(lane));
        self.lanes[lane].clear_busy(); // Waiting batches are tried again, and rejected.
    }
}
