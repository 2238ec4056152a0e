//! Replicated lanes on this shard.
//!
//! Each has a [`ReplicaContext`] beside its log: the [`Replica`] that decides, the file with its vote, and the work
//! that waits for the log. The steps of a single lane are methods of [`Lane`] in the files of this folder. They may
//! send messages, and know nothing else of the shard:
//!
//! | file | steps |
//! | --- | --- |
//! | `vote_file`, `lost_vote` | keep the durable promise of a replica, or replace a lost one |
//! | `sending` | send entries and snapshots to followers |
//! | `incoming` | append the entries of a leader |
//! | `damage`, `repair` | react to unreadable entries, and exchange them with other replicas |
//! | `reopen` | truncate a log, or recover it a second time |
//!
//! This file connects them with the rest of the shard. It gives every input to the replica ([`Parts::with_replica`])
//! and executes the replica's orders at once. Orders concern acknowledgments to producers, long polls of consumers, and
//! reports to the controller. A lane with a single copy has no `ReplicaContext`, and passes through none of this.

mod context;
mod damage;
mod incoming;
mod lost_vote;
mod reopen;
mod repair;
mod sending;
mod vote_file;

pub(crate) use context::ReplicaContext;
use context::{LostVote, Member, Reopen, view_of};
use corelog_base::io::disk::{DirectoryId, DiskDone};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::REPLICA_TICK_MS;
use corelog_log::{AppendError, LaneRead, Log, Read, ReadId};
use corelog_protocol::ErrorCode;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, Lsn, ShardId};
use corelog_replica::{LaneLoad, LaneMessage, LaneReport, Meter, Order, Replica, Vote};
use incoming::{AppendOutcome, ReceivedEntries};
use sending::{LeaderState, peer_shard, send_heartbeats};
use vote_file::{VoteEvent, VoteFile};

use super::lane::{Lane, LaneState, ReadOwner};
use crate::observe::recorder::Leaderless;
use crate::parts::receive::Flow;
use crate::step::message::Refusal;
use crate::{Cx, Parts};

/// Flag in the owner of a disk order: the order is for a vote file. The other bits are the lane's index.
const VOTE_OWNER: u16 = 0x8000;

/// The outcome of the batch is open: the next leader may have it or not.
const LEADER_CHANGED: Refusal = Refusal {
    code: ErrorCode::OutcomeUnknown,
    retry_after_ms: 0,
    message: "leadership changed before the batch was committed: it may or may not be stored",
};

/// Inputs for the replicas.
impl Parts {
    /// Creates the context of a replicated lane, and reads its vote.
    pub(crate) fn open_replica(&mut self, cx: &mut Cx<'_>, lane: usize) {
        let target = &mut self.lanes[lane];
        let directory = target.log.config().directory;
        let owner = VOTE_OWNER | lane as u16;
        let mut vote = VoteFile::new(target.id, directory, cx.config.incarnation, owner);
        if target.state != LaneState::Failed {
            vote.start(cx);
        }
        target.replica_context = Some(Box::new(ReplicaContext::new(vote)));
    }

    /// The lane whose vote file this disk order is for, if it is for one.
    pub(crate) fn lane_of_vote(owner: u16) -> Option<usize> {
        (owner & VOTE_OWNER != 0).then_some(usize::from(owner & !VOTE_OWNER))
    }

    /// A disk order for a vote file is complete.
    pub(crate) fn on_vote_disk(&mut self, cx: &mut Cx<'_>, lane: usize, done: DiskDone) {
        let Some(context) = &mut self.lanes[lane].replica_context else { return };
        match context.vote.on_done(cx, done) {
            VoteEvent::None => {}
            VoteEvent::Loaded { vote } => self.on_vote_known(cx, lane, vote),
            VoteEvent::Stored { vote } => {
                self.lanes[lane].log.accept(vote.accepted);
                self.with_replica(cx, lane, |replica, log, now| replica.on_stored(log, now));
            }
            VoteEvent::Missing => self.on_vote_lost(cx, lane, LostVote::Missing),
            VoteEvent::Unreadable => self.on_vote_lost(cx, lane, LostVote::Unreadable),
            VoteEvent::Failed => {
                let directory = self.lanes[lane].log.config().directory;
                self.fail_directory_everywhere(cx, directory);
            }
        }
    }

    fn on_vote_known(&mut self, cx: &mut Cx<'_>, lane: usize, vote: Vote) {
        if self.lanes.is_removed(lane) {
            // The lane left this broker before its vote was read.
            return;
        }
        let target = &mut self.lanes[lane];
        let Some(context) = &mut target.replica_context else { return };
        let replica = Replica::new(target.id, cx.config.broker, vote);
        let before = std::mem::replace(&mut context.member, Member::Ready(replica));
        self.apply_view_to_lane(cx, lane);
        if let Member::AwaitingVote { is_log_open: true, .. } = before {
            self.with_replica(cx, lane, |replica, log, now| replica.on_log_open(log, now));
        }
    }

    fn on_vote_lost(&mut self, cx: &mut Cx<'_>, lane: usize, reason: LostVote) {
        if let Some(context) = &mut self.lanes[lane].replica_context
            && let Member::AwaitingVote { lost_vote, .. } = &mut context.member
        {
            *lost_vote = Some(reason);
        }
        self.replace_lost_vote(cx, lane);
    }

    fn replace_lost_vote(&mut self, cx: &mut Cx<'_>, lane: usize) {
        if !self.lifecycle.is_stopping() && !self.lanes.is_removed(lane) {
            self.lanes[lane].replace_lost_vote(cx);
        }
    }

    /// Gives a lane's replica an input, then executes its orders.
    fn with_replica(
        &mut self,
        cx: &mut Cx<'_>,
        lane: usize,
        act: impl FnOnce(&mut Replica, &Log, Monotonic),
    ) {
        let target = &mut self.lanes[lane];
        let context = target.replica_context.as_mut();
        let Some(replica) = context.and_then(|context| context.replica_mut()) else { return };
        act(replica, &target.log, cx.now.monotonic);
        self.execute_orders(cx, lane);
    }

    /// Gives a lane's replica the latest metadata.
    fn apply_view_to_lane(&mut self, cx: &mut Cx<'_>, lane: usize) {
        if self.lanes[lane].replica_context.is_none() {
            return;
        }
        let Some(record) = cx.view.lane(self.lanes[lane].id) else { return };
        let view = view_of(record);
        self.with_replica(cx, lane, |replica, log, now| replica.on_view(view, log, now));
    }

    /// The same for all lanes that a new view has changed.
    pub(crate) fn apply_view_to_lanes(&mut self, cx: &mut Cx<'_>, changed: &[LaneId]) {
        for id in changed {
            if let Some(lane) = self.lanes.index_of(*id) {
                self.apply_view_to_lane(cx, usize::from(lane));
            }
        }
    }

    /// The log is recovered, or was reopened as ordered.
    pub(crate) fn on_log_open(&mut self, cx: &mut Cx<'_>, lane: usize) {
        let target = &mut self.lanes[lane];
        let Some(context) = &mut target.replica_context else { return };
        if context.end_before_reopen.take() == Some(target.log.next_lsn()) {
            // The log was repaired and reopened, and ends where it did before. Another repair would not help.
            target.log.give_up_missing(&mut cx.io());
        }
        if let Member::AwaitingVote { is_log_open, .. } = &mut context.member {
            *is_log_open = true;
            return self.replace_lost_vote(cx, lane);
        }
        self.with_replica(cx, lane, |replica, log, now| replica.on_log_open(log, now));
    }

    /// The log has stopped. True if it is being opened again.
    pub(crate) fn reopen_log(&mut self, cx: &mut Cx<'_>, lane: usize) -> bool {
        if self.lifecycle.is_stopping() {
            return false;
        }
        let Some(reads) = self.lanes[lane].reopen(cx) else { return false };
        for read in reads {
            match read {
                ReadOwner::Fetch(id) => self.on_fetch_read(cx, id, Read::Failed, Vec::new()),
                ReadOwner::Offsets(id) => self.reads().run_offsets(cx, id),
                // Coordinators and queues end with their leadership.
                ReadOwner::Groups | ReadOwner::Queues(_) => {}
            }
        }
        true
    }

    /// A flush of the lane's log has completed.
    pub(crate) fn on_replica_durable(&mut self, cx: &mut Cx<'_>, lane: usize) {
        self.with_replica(cx, lane, |replica, log, now| replica.on_durable(log, now));
        self.produce().on_replication_progress(cx, lane);
        self.on_more_committed(lane);
    }

    /// The log has room for entries again.
    pub(crate) fn on_log_room(&mut self, cx: &mut Cx<'_>, lane: usize) {
        if let Some(context) = &self.lanes[lane].replica_context {
            if let Some(epoch) = context.pending_epoch_start {
                self.begin_epoch(cx, lane, epoch);
            }
            self.append_held(cx, lane);
        }
    }

    /// The data directory failed, or the lane left this broker: its replica takes no part any more.
    pub(crate) fn on_replica_failed(&mut self, cx: &mut Cx<'_>, lane: usize) {
        self.with_replica(cx, lane, |replica, _, _| replica.fail());
    }

    /// Whether this lane is replicated, and has a replica on that shard of another broker.
    fn is_shared_with(&self, cx: &Cx<'_>, lane: usize, broker: BrokerId, shard: ShardId) -> bool {
        let lane = &self.lanes[lane];
        lane.replica_context.is_some() && peer_shard(cx, broker, lane.id) == Some(shard)
    }

    pub(crate) fn on_lanes_peer_up(&mut self, cx: &mut Cx<'_>, broker: BrokerId, shard: ShardId) {
        for lane in 0..self.lanes.len() {
            if self.is_shared_with(cx, lane, broker, shard) {
                self.with_replica(cx, lane, |replica, log, now| {
                    replica.on_contact(broker, now);
                    replica.on_peer_up(broker, log, now);
                });
            }
        }
    }

    pub(crate) fn on_lanes_peer_down(&mut self, cx: &mut Cx<'_>, broker: BrokerId, shard: ShardId) {
        for lane in 0..self.lanes.len() {
            if self.is_shared_with(cx, lane, broker, shard) {
                self.with_replica(cx, lane, |replica, _, _| replica.on_peer_down(broker));
            }
        }
    }

    /// Handles a replication message from the shard of another broker.
    pub(crate) fn on_lane_message(
        &mut self,
        cx: &mut Cx<'_>,
        from: BrokerId,
        shard: ShardId,
        control: &[u8],
        payload: Piece,
    ) -> Flow {
        let Ok((id, epoch, message)) = LaneMessage::decode(control) else {
            cx.counters.peer_frames_dropped += 1;
            return Flow::Done;
        };
        if message == LaneMessage::Heartbeat {
            for lane in 0..self.lanes.len() {
                if self.is_shared_with(cx, lane, from, shard)
                    && let Some(replica) = self.lanes[lane].replica_mut()
                {
                    replica.on_contact(from, cx.now.monotonic);
                    self.lanes[lane].record_leader_contact(from, cx.now.monotonic);
                }
            }
            return Flow::Done;
        }
        let lane = self.lanes.index_of(id).map(usize::from);
        let Some(lane) = lane.filter(|lane| self.lanes[*lane].replica_context.is_some()) else {
            cx.counters.peer_frames_dropped += 1;
            return Flow::Done;
        };
        let (target, connections) = (&mut self.lanes[lane], &mut self.connections);
        if let LaneMessage::ReplicateFrom { is_disk_full: true, .. } = message {
            target.send_log_starts(cx, connections, from);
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
                    self.execute_orders(cx, lane);
                }
            }
            LaneMessage::RepairRequest { lsn } => {
                target.on_repair_request(cx, connections, from, lsn);
            }
            LaneMessage::RepairData { lsn } => {
                target.on_repair_data(cx, connections, from, lsn, payload);
            }
            LaneMessage::RepairMiss { lsn, had_it } => {
                let header = EntryHeader::decode(cx.memory.piece(payload)).ok();
                target.on_repair_miss(cx, connections, from, lsn, had_it, header);
            }
            message => self.with_replica(cx, lane, |replica, log, now| {
                replica.on_contact(from, now);
                replica.on_message(from, epoch, message, log, now);
            }),
        }
        Flow::Done
    }

    /// Entries of the leader have arrived. They are appended, unless earlier ones still wait for room.
    fn on_entries(&mut self, cx: &mut Cx<'_>, lane: usize, entries: ReceivedEntries) {
        if self.lanes[lane].update_reserve_permission(&entries) {
            self.append_held(cx, lane);
        }
        let target = &mut self.lanes[lane];
        let Some(context) = &target.replica_context else { return };
        let outcome = match context.inbox.is_empty() {
            true => target.append_received(cx, &entries),
            false => AppendOutcome::Part(0),
        };
        match outcome {
            AppendOutcome::All => self.on_more_committed(lane),
            AppendOutcome::Part(used) => target.hold_received(cx, entries, used),
            AppendOutcome::Rejected => {}
        }
        self.execute_orders(cx, lane);
    }

    /// The log may have room again: appends the entries that wait for it. If any were dropped, requests them from the
    /// leader.
    fn append_held(&mut self, cx: &mut Cx<'_>, lane: usize) {
        while let Some(outcome) = self.lanes[lane].append_held(cx) {
            match outcome {
                AppendOutcome::All => self.on_more_committed(lane),
                AppendOutcome::Rejected => {}
                AppendOutcome::Part(_) => break,
            }
        }
        let context = self.lanes[lane].replica_context.as_mut();
        if context.is_some_and(|context| context.inbox.take_dropped()) {
            return self.with_replica(cx, lane, |replica, log, _| replica.on_disk_room(log));
        }
        self.execute_orders(cx, lane);
    }

    /// More committed entries are readable on this follower: wakes the long polls that wait for them.
    fn on_more_committed(&mut self, lane: usize) {
        let target = &mut self.lanes[lane];
        let committed_end = target.log.committed_end();
        let Some(replica) = target.replica_mut() else { return };
        replica.on_readable(committed_end);
        for (partition, bytes) in target.log.take_newly_committed() {
            self.fetches.wake_waiters(&mut self.partitions, partition, bytes);
        }
    }

    /// A disk read for a follower, or for a repair, is complete.
    pub(crate) fn on_follower_read(
        &mut self,
        cx: &mut Cx<'_>,
        lane: usize,
        read: ReadId,
        first: Lsn,
        answer: LaneRead,
        pieces: Vec<Piece>,
    ) {
        let (target, connections) = (&mut self.lanes[lane], &mut self.connections);
        let pieces = target.on_repair_read(cx, connections, read, answer, pieces);
        let Some(pieces) = pieces else { return };
        let state = target.on_follower_read(cx, connections, read, first, answer, pieces);
        if state == LeaderState::MustStepDown {
            self.with_replica(cx, lane, |replica, _, _| replica.step_down("unreadable entry"));
        }
        self.replicate_lane(cx, lane);
    }

    /// At the end of a step: sends new entries to followers at the latest when they go to the disk.
    pub(crate) fn replicate_lanes(&mut self, cx: &mut Cx<'_>) {
        for lane in 0..self.lanes.len() {
            if self.lanes[lane].has_entries_to_send() {
                self.replicate_lane(cx, lane);
            }
        }
    }

    /// Sends missing entries to the lane's followers.
    pub(crate) fn replicate_lane(&mut self, cx: &mut Cx<'_>, lane: usize) {
        let state = self.lanes[lane].replicate(cx, &mut self.connections);
        if state == LeaderState::MustStepDown {
            self.with_replica(cx, lane, |replica, _, _| replica.step_down("unreadable entry"));
        }
    }

    /// Runs every `REPLICA_TICK_MS`: heartbeats, repeated messages, timeouts.
    pub(crate) fn tick_replicas(&mut self, cx: &mut Cx<'_>) {
        if self.lanes.has_removed() {
            self.lanes.close_votes_of_removed(cx);
            // A removed lane may have been assigned to this broker again.
            self.apply_lane_assignment(cx);
        }
        for lane in self.lanes.iter_mut() {
            lane.send_commit_updates(cx, &mut self.connections);
            lane.exchange_purged_round(cx, &mut self.connections);
        }
        send_heartbeats(cx, &self.lanes, &mut self.connections);
        self.offer_transfers(cx);
        for lane in 0..self.lanes.len() {
            self.replace_lost_vote(cx, lane);
            // Also checks whether a follower may still serve consumers.
            self.with_replica(cx, lane, |replica, log, now| replica.on_tick(log, now));
            self.lanes[lane].request_missing_entry(cx, &mut self.connections);
            if self.lanes[lane].log.is_damaged() {
                // This damage may have been found beyond repair while another entry was being repaired.
                self.resolve_damage(cx, lane);
            }
        }
        self.step_down_on_stalled_disks(cx);
    }

    /// When the next tick is due.
    pub(crate) fn next_replica_tick(&self, now: Monotonic) -> Monotonic {
        now + Nanos::from_millis(REPLICA_TICK_MS)
    }

    /// Tells all replicas whether this broker is draining. If it is, they offer their leaderships to followers.
    pub(crate) fn offer_transfers(&mut self, cx: &mut Cx<'_>) {
        let is_draining = self.lifecycle.must_not_lead(cx);
        for lane in 0..self.lanes.len() {
            self.with_replica(cx, lane, |replica, _, _| replica.set_draining(is_draining));
        }
    }

    /// A disk that stalls for one lane stalls for all lanes in the same directory, including those without writes now.
    /// Steps down for all of them.
    fn step_down_on_stalled_disks(&mut self, cx: &mut Cx<'_>) {
        if self.lanes.iter().all(|lane| !lane.is_disk_stalled()) {
            return;
        }
        for lane in 0..self.lanes.len() {
            if self.is_directory_stalled(self.lanes[lane].log.config().directory) {
                self.with_replica(cx, lane, |replica, _, _| replica.on_disk_stalled());
            }
        }
    }

    /// Whether the disk of this directory is stalled, as seen by a leader here whose followers keep flushing.
    pub(crate) fn is_directory_stalled(&self, directory: DirectoryId) -> bool {
        let is_there = |lane: &&Lane| lane.log.config().directory == directory;
        self.lanes.iter().filter(is_there).any(Lane::is_disk_stalled)
    }

    pub(crate) fn has_replicated_lanes(&self) -> bool {
        self.lanes.iter().any(|lane| lane.replica_context.is_some())
    }

    /// Closes all vote files. True when none is open.
    pub(crate) fn close_votes(&mut self, cx: &mut Cx<'_>) -> bool {
        let mut is_closed = true;
        for context in self.lanes.iter_mut().filter_map(|lane| lane.replica_context.as_mut()) {
            is_closed &= context.close(cx);
            context.inbox.clear(cx.memory);
        }
        is_closed
    }
}

/// Orders of the replicas.
impl Parts {
    /// Executes the replica's orders. Then sends a due acknowledgment and entries for followers, and completes the long
    /// polls of a lane that this follower no longer serves. Their consumers go to the leader.
    fn execute_orders(&mut self, cx: &mut Cx<'_>, lane: usize) {
        loop {
            let Some(replica) = self.lanes[lane].replica_mut() else { return };
            let Some(order) = replica.poll() else { break };
            self.execute_order(cx, lane, order);
        }
        let is_refusing = self.lanes[lane].is_refusing_batches();
        self.lanes[lane].log.hold_own_appends(is_refusing);
        self.lanes[lane].send_due_ack(cx, &mut self.connections);
        self.replicate_lane(cx, lane);
        let context = self.lanes[lane].replica_context.as_mut();
        if context.is_some_and(|context| context.take_end_of_service(cx.now.monotonic)) {
            let waiters = self.partitions.take_waiters_of(lane as u16);
            self.fetches.force_complete_waiters(waiters);
        }
    }

    fn execute_order(&mut self, cx: &mut Cx<'_>, lane: usize, order: Order) {
        let target = &mut self.lanes[lane];
        let id = target.id;
        match order {
            Order::StoreVote(vote) => {
                target.log.step_down();
                if let Some(context) = &mut target.replica_context {
                    context.vote.store(cx, vote);
                }
            }
            Order::ResumeLog(resume) => {
                cx.counters.lane_resumes += 1;
                target.log.resume(&mut cx.io(), resume);
            }
            Order::TruncateLog(resume) => self.stop_to_reopen(cx, lane, Reopen::Truncated(resume)),
            Order::InstallSnapshot(resume) => {
                let context = target.replica_context.as_mut();
                let snapshot = context.and_then(|context| context.accepted_snapshot.take());
                let snapshot = snapshot.expect("kept when the replica accepted it");
                cx.counters.lane_rebuilds += 1;
                tracing::warn!(
                    lane = id.0,
                    at = resume.at.0,
                    "replacing the log by the leader's snapshot: the leader's log starts above the end of this one"
                );
                self.stop_to_reopen(cx, lane, Reopen::FromSnapshot(resume, snapshot));
            }
            Order::AppendEpochStart(epoch) => self.begin_epoch(cx, lane, epoch),
            Order::Send { to, epoch, message } => {
                target.send_message(cx, &mut self.connections, to, epoch, &message, &[]);
            }
            Order::Report(report) => {
                let progress_in = match &report {
                    LaneReport::Progress(progress) => Some(progress.epoch),
                    _ => None,
                };
                self.report_lane(cx, report);
                if let Some(epoch) = progress_in {
                    self.report_load(cx, lane, epoch);
                }
            }
            Order::Commit(end) => {
                target.log.set_committed(end);
                self.produce().on_replication_progress(cx, lane);
            }
            Order::QuorumMemoryAdvanced => self.produce().on_replication_progress(cx, lane),
            Order::StartServing(epoch) => {
                cx.counters.lanes_begun += 1;
                // Batches of a deleted topic may have arrived since this log was opened.
                self.lanes[lane].drop_deleted_partitions(cx.view);
                let target = &mut self.lanes[lane];
                target.times.leaderless.on_elected(cx.now.monotonic);
                target.meter = Some(Meter::new(target.traffic, cx.now.monotonic));
                tracing::info!(lane = id.0, epoch = epoch.0, "became leader");
            }
            Order::StopServing { epoch, reason } => self.stop_serving_lane(cx, lane, epoch, reason),
        }
    }

    fn stop_to_reopen(&mut self, cx: &mut Cx<'_>, lane: usize, reopen: Reopen) {
        // If the broker is stopping, the log will not report a second time that it has stopped.
        if !self.lifecycle.is_stopping() {
            cx.counters.lane_truncations += 1;
            self.lanes[lane].stop_to_reopen(cx, reopen);
        }
    }

    /// Appends the epoch-start entry. If the log has no room, tries again as soon as it has.
    fn begin_epoch(&mut self, cx: &mut Cx<'_>, lane: usize, epoch: Epoch) {
        let target = &mut self.lanes[lane];
        let Some(context) = &mut target.replica_context else { return };
        context.pending_epoch_start = None;
        let leader = context.replica().and_then(|replica| replica.leader());
        if leader.is_none_or(|it| it.epoch != epoch || it.epoch_start.is_some()) {
            return;
        }
        match target.log.begin_epoch(&mut cx.io(), epoch) {
            Ok(appended) => self.with_replica(cx, lane, |replica, log, now| {
                replica.on_epoch_started(appended.lsn, log, now);
            }),
            Err(AppendError::Busy | AppendError::Full) => context.pending_epoch_start = Some(epoch),
            Err(_) => self.on_replica_failed(cx, lane),
        }
    }

    /// Reports the lane's load to the controller, once it is measured.
    fn report_load(&mut self, cx: &mut Cx<'_>, lane: usize, epoch: Epoch) {
        let target = &mut self.lanes[lane];
        let Some(meter) = &mut target.meter else { return };
        meter.update(target.traffic, cx.now.monotonic);
        if let Some(rates) = meter.rates() {
            let load = LaneLoad { lane: target.id, epoch, rates };
            self.report_lane(cx, LaneReport::Load(load));
        }
    }

    /// Ends this broker's leadership of the lane. Pending appends fail with `OutcomeUnknown`.
    fn stop_serving_lane(&mut self, cx: &mut Cx<'_>, lane: usize, epoch: Epoch, reason: &str) {
        cx.counters.lanes_yielded += 1;
        let target = &mut self.lanes[lane];
        if target.meter.take().is_some() {
            target.times.leaderless = Leaderless::LedAt(cx.now.monotonic);
            tracing::info!(lane = target.id.0, epoch = epoch.0, reason, "stepped down as leader");
        }
        self.produce().fail_pending_with(cx, lane, LEADER_CHANGED);
        self.fetches.force_complete_waiters(self.partitions.take_waiters_of(lane as u16));
        self.lanes[lane].is_busy = false; // Waiting batches are tried again, and rejected.
    }
}
