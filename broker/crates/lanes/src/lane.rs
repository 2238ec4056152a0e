//! A lane with a replica on this shard. Holds the log and the requests that are waiting for the log.
//!
//! The log decides when to write and fsync. `pending` tracks which producers to acknowledge afterwards.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use corelog_api::Refusal;
use corelog_api::refusal::{Detail, NOT_LEADER};
use corelog_base::account::Account;
use corelog_base::io::jobs::JobId;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::view::View;
use corelog_health::report::Fault;
use corelog_log::{Appended, LoadId, Log, LossKind, LostFile, Read, ReadId, Requester};
use corelog_protocol::ids::{BrokerId, LaneId, Lsn, Offset, PartitionId};
use corelog_protocol::produce::StageTimes;
use corelog_protocol::{Durability, ErrorCode};
use corelog_replica::{Leader, Meter, Replica, Traffic};
use corelog_step::Cx;
use corelog_step::work::Inflow;

use super::bulk::BulkWindow;
use super::disk_move::RunningMove;
use super::lost_ranges::LostRanges;
use super::pending::{PendingAck, PendingAcks};
use super::replication::{ReplicaContext, SendBuffers};
use super::stage_clock::StageClock;
use super::waiting::{Awaited, Source, WaitingBatches};
use crate::leaderless::Leaderless;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LaneState {
    Recovering,
    Serving,
    /// The data directory failed: no more appends in this process. Reads continue if recovery was complete.
    Failed,
    Stopped,
}

/// Whether a read is served as leader or as follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadRole {
    /// The partition bounds in the reply are authoritative.
    Leader,
    /// All returned records are committed, but the leader may also have earlier or later records.
    Follower,
}

/// A job that is waiting for a disk read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ReadOwner {
    Fetch(JobId),
    Offsets(JobId),
    /// The replay of this group coordinator partition.
    Groups(PartitionId),
    /// The replay of this transaction coordinator partition.
    Transactions(PartitionId),
    /// The work queues of this partition.
    Queues(PartitionId),
    /// The export of a moving partition.
    Export,
    /// The comparison of a possible retry with its original.
    Comparison(u64),
}

/// A lane with a replica on this shard. Its fields are visible only within this folder, whose files implement the
/// lane's methods.
pub struct Lane {
    pub(super) id: LaneId,
    pub(super) log: Log,
    pub(super) state: LaneState,
    /// Whether recovery is complete. From then on the log may be read, even if its directory fails later.
    pub(super) is_recovered: bool,
    /// Set when the log refused an append either because the in-flight write groups are full or because the next
    /// segment is not ready. This does not mean that the disk is full. Cleared by `LogEvent::Room`.
    is_busy: bool,
    pending: PendingAcks,
    waiting: WaitingBatches,
    bulk: BulkWindow,
    /// The entries that this replica receives as a follower.
    copy_inflow: Inflow,
    pub(super) times: StageClock,
    /// In-flight disk reads, with the jobs that are waiting for them.
    pub(super) reads: BTreeMap<ReadId, ReadOwner>,
    /// The jobs that each load wakes.
    load_readers: BTreeMap<LoadId, BTreeSet<ReadOwner>>,
    /// Reads that the log refused because too many were in flight.
    reads_to_retry: VecDeque<ReadOwner>,
    /// Counts the bytes and records that were appended and served here. While this replica is the leader, also tracks
    /// their rates per second.
    pub(super) traffic: Traffic,
    served_at: Option<Monotonic>,
    pub(super) meter: Option<Meter>,
    lost: LostRanges,
    /// The disk move for which this log has started copying.
    pub(super) disk_move: Option<RunningMove>,
    /// Bytes that the log had written when the last copy allowance was granted.
    pub(super) written_at_allowance: Option<u64>,
    /// Replication state. `None` for a single-replica lane.
    pub(super) replica_context: Option<Box<ReplicaContext>>,
    pub(super) send_buffers: SendBuffers,
}

impl Lane {
    pub fn new(id: LaneId, log: Log) -> Self {
        Self {
            id,
            log,
            state: LaneState::Recovering,
            is_recovered: false,
            pending: PendingAcks::default(),
            times: StageClock::default(),
            is_busy: false,
            waiting: WaitingBatches::default(),
            bulk: BulkWindow::default(),
            copy_inflow: Inflow::default(),
            reads: BTreeMap::new(),
            load_readers: BTreeMap::new(),
            reads_to_retry: VecDeque::new(),
            traffic: Traffic::default(),
            served_at: None,
            meter: None,
            lost: LostRanges::default(),
            disk_move: None,
            written_at_allowance: None,
            replica_context: None,
            send_buffers: SendBuffers::default(),
        }
    }

    #[inline]
    pub fn id(&self) -> LaneId {
        self.id
    }

    #[inline]
    pub fn state(&self) -> LaneState {
        self.state
    }

    #[inline]
    pub fn log(&self) -> &Log {
        &self.log
    }

    #[inline]
    pub fn log_mut(&mut self) -> &mut Log {
        &mut self.log
    }

    /// Whether the lane has work left for the next step. This function must cover every condition that a caller tests
    /// through `Lanes::active`, except deadlines and ticks. A condition may depend only on the lane.
    #[inline]
    pub(super) fn stays_active(&self) -> bool {
        self.log.wants_turn(false)
            || self.log.has_events()
            || !self.waiting.is_empty()
            || self.has_entries_to_send()
            || self.log.transactions().has_unfinished()
            || self.log.is_roll_waiting()
            || self.log.is_cleaning()
    }

    #[inline]
    pub fn pending(&self) -> &PendingAcks {
        &self.pending
    }

    #[inline]
    pub fn pending_mut(&mut self) -> &mut PendingAcks {
        &mut self.pending
    }

    #[inline]
    pub fn waiting(&self) -> &WaitingBatches {
        &self.waiting
    }

    #[inline]
    pub fn waiting_mut(&mut self) -> &mut WaitingBatches {
        &mut self.waiting
    }

    #[inline]
    pub fn copy_inflow(&self) -> &Inflow {
        &self.copy_inflow
    }

    /// Called when the log has been recovered and can be read.
    pub fn on_recovered(&mut self) {
        self.is_recovered = true;
        if self.state == LaneState::Recovering {
            self.state = LaneState::Serving;
        }
    }

    /// Called when the log has failed. Batches that are waiting for space are retried, and then refused.
    pub fn on_failed(&mut self) {
        (self.state, self.is_busy) = (LaneState::Failed, false);
    }

    /// Whether the reported loss is only the result of starting on empty data directories that replace lost ones.
    pub fn is_first_copy(&self, lost: LostFile) -> bool {
        let config = self.log.config();
        config.replicated
            && config.must_exist
            && lost == LostFile { sequence: 0, kind: LossKind::Missing }
    }

    /// Logs a loss that recovery has found, and its consequence.
    pub fn log_lost_file(&self, lost: LostFile) {
        if self.is_first_copy(lost) {
            return tracing::info!(lane = self.id.0, "copying a replica from the other brokers");
        }

        let config = self.log.config();
        let consequence = match (self.id == LaneId::METADATA, config.accepts_lost_files) {
            _ if config.replicated => {
                "this replica does not count in elections until it has copied the entries from the others"
            }
            (true, true) => "the broker needs the metadata of the other brokers",
            (true, false) => {
                "topics cannot be changed; put the file back, or save the topics that are still \
                 known and start with an empty data directory"
            }
            (false, true) => {
                "continuing without its records because of --accept-loss; omit that option at the next start"
            }
            (false, false) => {
                "the lane is not served; put the file back, or start once with \
                 --accept-loss to give its records up"
            }
        };
        tracing::error!(
            lane = self.id.0,
            directory = config.directory.0,
            "{} {}: {consequence}",
            self.log.lost_file_name(lost),
            lost.kind.predicate(),
        );
    }

    /// Puts the lane into the state that results when its log fails during recovery. Used only by tests.
    pub fn fail_recovery(&mut self) {
        (self.state, self.is_recovered) = (LaneState::Failed, false);
    }

    pub fn on_stopped(&mut self) {
        (self.state, self.is_busy) = (LaneState::Stopped, false);
    }

    /// Called when the lane has been removed from this broker. Drops the entries waiting for its log, and stops the
    /// log.
    pub fn on_removed(&mut self, cx: &mut Cx<'_>) {
        self.is_busy = false;
        if let Some(context) = &mut self.replica_context {
            context.discard_pending(cx.memory);
        }
        self.log.stop(&mut cx.io());
    }

    /// Whether the log refused an append as busy, and has not reported free space since.
    #[inline]
    pub fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Records that the log refused an append as busy, so that later batches wait.
    pub fn mark_busy(&mut self) {
        self.is_busy = true;
    }

    /// Lets the waiting batches retry, because the log now either has space or will refuse them permanently.
    pub fn clear_busy(&mut self) {
        self.is_busy = false;
    }

    /// Registers a job as waiting for this disk read.
    pub fn await_read(&mut self, read: ReadId, owner: ReadOwner) {
        self.reads.insert(read, owner);
    }

    /// Returns the job that is still waiting for a completed read.
    pub fn take_read_owner(&mut self, read: ReadId) -> Option<ReadOwner> {
        self.reads.remove(&read)
    }

    /// Runs `call`, attributing the reads, loads and searches that it starts to `requester`.
    pub fn read_for<T>(&mut self, requester: Requester, call: impl FnOnce(&mut Self) -> T) -> T {
        self.log.set_requester(requester);
        let result = call(self);
        self.log.set_requester(Requester::default());
        result
    }

    pub fn cancel_read(&mut self, read: ReadId) {
        self.reads.remove(&read);
        self.log.cancel_read(read);
    }

    /// Registers a job as waiting for this load from disk or from the bucket.
    pub fn await_load(&mut self, load: LoadId, owner: ReadOwner) {
        self.load_readers.entry(load).or_default().insert(owner);
    }

    pub fn leave_load(&mut self, load: LoadId, owner: ReadOwner) {
        if let Some(readers) = self.load_readers.get_mut(&load) {
            readers.remove(&owner);
        }
    }

    /// Called when a load has delivered batches or finished. Returns the jobs that are still waiting for that load.
    pub fn take_load_readers(&mut self, load: LoadId) -> BTreeSet<ReadOwner> {
        self.load_readers.remove(&load).unwrap_or_default()
    }

    /// Postpones a job's read because the log has too many reads in flight. The job retries when the next read
    /// completes.
    pub fn postpone_read(&mut self, owner: ReadOwner) {
        self.reads_to_retry.push_back(owner);
    }

    pub fn take_postponed_reads(&mut self) -> VecDeque<ReadOwner> {
        std::mem::take(&mut self.reads_to_retry)
    }

    #[inline]
    pub fn count_appended(&mut self, bytes: u64, records: u64) {
        self.traffic.on_taken(bytes, records);
    }

    pub fn count_served(&mut self, now: Monotonic, bytes: u64) {
        self.traffic.on_served(bytes);
        self.served_at = Some(now);
    }

    /// When a consumer last got records from this replica.
    pub(crate) fn served_at(&self) -> Option<Monotonic> {
        self.served_at
    }

    /// Notes that a reader has reached records that are missing from every replica.
    pub fn add_lost_range(&mut self, partition: PartitionId, offsets: Range<Offset>) {
        self.lost.add(partition, offsets);
    }

    /// Turns a read result into a retriable failure if the records are lost on disk but may exist in the bucket. The
    /// next read is then served from the bucket.
    pub fn fall_back_to_bucket(&mut self, partition: PartitionId, read: Read) -> Read {
        let lost = match read {
            Read::Corrupt { from, to } if !self.is_replicated() => from..to,
            Read::MarkedLost { from, to } => from..to,
            _ => return read,
        };
        if self.log.fall_back_to_bucket(partition, lost) { Read::Failed } else { read }
    }

    /// The lost ranges that have not expired yet, for the health report.
    pub fn lost_range_faults(&mut self) -> impl Iterator<Item = Fault> {
        self.lost.faults(&self.log)
    }

    /// Adds a batch that is in the log and waiting to be committed.
    #[inline(always)]
    pub fn push_pending(&mut self, pending: PendingAck) {
        self.pending.push(pending, self.log.first_pending_lsn());
    }

    /// Adds a batch that the broker itself appended. No producer is waiting, but the batch's commit must wake the
    /// partition's consumers and queues as if `bytes` bytes of records had arrived.
    pub fn push_own_batch(
        &mut self,
        partition: PartitionId,
        appended: &Appended,
        record_count: u32,
        bytes: u32,
        now: Monotonic,
    ) {
        let Appended { lsn, base_offset, epoch, append_time, .. } = *appended;
        self.push_pending(PendingAck {
            lsn,
            caller: None,
            base_offset,
            epoch,
            append_time,
            partition,
            level: Durability::QuorumDurable,
            record_count,
            bytes,
            socket_ns: 0,
            queue_ns: 0,
            want_stages: false,
            appended_at: now,
            deadline: Monotonic::NEVER,
        });
    }

    /// Called when the pending batches up to and including this LSN have been acknowledged. Drops their stage times.
    #[inline]
    pub fn on_answered_through(&mut self, through: Lsn) {
        if self.pending.is_empty() {
            self.pending.reset();
            self.times.forget_below(Lsn(u64::MAX));
        } else {
            self.times.forget_below(through.next());
        }
    }

    /// Returns the time that a pending batch has spent in each stage so far.
    #[inline]
    pub fn stage_times(&self, pending: &PendingAck, now: Monotonic) -> StageTimes {
        self.times.stages(pending, self.is_replicated(), now)
    }

    /// Returns the duration of the last election, if the batch appended at `appended_at` is the first batch that waited
    /// for that election.
    #[inline]
    pub fn take_election_time(&mut self, appended_at: Monotonic) -> Nanos {
        self.times.leaderless.take(appended_at)
    }

    /// Whether the log's files and the vote file are closed.
    pub fn is_closed(&self) -> bool {
        let is_vote_closed =
            self.replica_context.as_ref().is_none_or(|context| context.is_closed());
        self.state == LaneState::Stopped && is_vote_closed
    }

    /// Returns the reason, if any, why this replica cannot serve reads as leader. A log that failed during recovery
    /// knows its partitions but not their contents.
    pub fn read_error(&self) -> Option<ErrorCode> {
        match self.state {
            _ if self.is_led_elsewhere() => Some(ErrorCode::NotLeader),
            _ if self.is_recovered => None,
            LaneState::Recovering => Some(ErrorCode::Recovering),
            _ => Some(ErrorCode::StorageUnavailable),
        }
    }

    /// Whether this shard leads the lane, and its log is open.
    pub fn serves_as_leader(&self) -> bool {
        self.state == LaneState::Serving && self.read_error().is_none()
    }

    /// Whether a read can be served now, and in which role. `any_replica` means that the reader accepts a follower.
    pub fn read_role(&self, any_replica: bool, now: Monotonic) -> Result<ReadRole, ErrorCode> {
        let follows =
            || self.replica_context.as_ref().is_some_and(|context| context.serves_as_follower(now));
        match self.read_error() {
            None => Ok(ReadRole::Leader),
            Some(ErrorCode::NotLeader) if any_replica && self.is_recovered && follows() => {
                Ok(ReadRole::Follower)
            }
            Some(code) => Err(code),
        }
    }

    /// Whether the lane was opened as a replicated one.
    #[inline]
    pub fn is_replicated(&self) -> bool {
        self.replica_context.is_some()
    }

    /// Leader state, if this replica leads.
    pub fn leader(&self) -> Option<&Leader> {
        self.replica_context.as_ref()?.replica()?.leader()
    }

    /// Records that a producer is waiting for a `quorum_memory` acknowledgment of this entry.
    pub fn await_quorum_memory(&mut self, lsn: Lsn) {
        if let Some(leader) = self.leader_mut() {
            leader.awaited_memory_end = leader.awaited_memory_end.max(lsn.next());
            self.log.replicate_early();
        }
    }

    /// Every entry below this LSN is in the memory of a quorum.
    pub fn quorum_memory_end(&self) -> Lsn {
        self.leader().map_or(Lsn(0), |leader| leader.quorum_memory_end)
    }

    /// Whether this replica is the leader and its disk is stalled, while its followers' disks are working.
    pub fn is_disk_stalled(&self) -> bool {
        self.leader().is_some_and(Leader::is_disk_stalled)
    }

    /// Whether this replica is the leader, its followers have committed the whole log, and further appends are waiting
    /// for this replica's disk.
    pub fn is_blocked_by_own_disk(&self) -> bool {
        self.leader().is_some_and(|leader| leader.committed == self.log.next_lsn())
            && self.log.durable_end() < self.log.next_lsn()
            && self.log.awaited_request().is_some()
    }

    pub(crate) fn leader_mut(&mut self) -> Option<&mut Leader> {
        self.replica_mut()?.leader_mut()
    }

    /// Returns `None` for a single-replica lane, and until the replica's vote is known.
    pub fn replica_mut(&mut self) -> Option<&mut Replica> {
        self.replica_context.as_mut()?.replica_mut()
    }

    /// Whether the lane has several replicas and this one is not serving as leader.
    pub fn is_led_elsewhere(&self) -> bool {
        self.replica_context.as_ref().is_some_and(|context| !context.is_serving())
    }

    /// The refusal for a batch that belongs on another broker. It names the new leader from that leader's announcement,
    /// because a broker with a slow disk applies metadata late, so its view may be outdated.
    pub fn redirect(&self) -> Refusal {
        let replica = self.replica_context.as_ref().and_then(|context| context.replica());
        match replica.and_then(Replica::announced_leader) {
            Some((leader, epoch)) => NOT_LEADER.about(Detail::Leader(leader, epoch)),
            None => NOT_LEADER,
        }
    }

    /// True if the lane has several replicas and this one refuses batches, either because it is not the leader or
    /// because it is transferring leadership.
    pub fn is_refusing_batches(&self) -> bool {
        self.replica_context.as_ref().is_some_and(|context| !context.accepts_batches())
    }

    /// Whether the number of uncommitted batches has reached its limit. New batches are refused until some are
    /// committed.
    pub fn is_commit_backlog_full(&self) -> bool {
        // Duplicates add nothing to the log, but they wait for a commit as well.
        self.log.uncommitted().max(self.pending.len()) >= self.log.config().uncommitted_max
    }

    /// Called when the log writes everything appended so far. Records a timestamp for computing the stage times.
    pub fn on_turn(&mut self, now: Monotonic) {
        if !self.pending.is_empty() {
            self.times.turns.reach(self.log.next_lsn(), now);
        }
    }

    /// Called when the entries up to and including this LSN are durable here. Records timestamps for computing the
    /// stage times.
    pub fn on_flushed(&mut self, through: Lsn, write_done_at: Monotonic, flush_done_at: Monotonic) {
        if !self.pending.is_empty() {
            self.times.flushes.reach(through.next(), (write_done_at, flush_done_at));
        }
    }

    /// Records a message's arrival time, if the message came from this follower's leader.
    pub fn record_leader_contact(&mut self, from: BrokerId, now: Monotonic) {
        let follower = self.replica_mut().and_then(|replica| replica.follower());
        if follower.is_some_and(|follower| follower.leader == from) {
            self.times.leaderless = Leaderless::LedAt(now);
        }
    }

    /// Records the time if more entries have been sent to a quorum since the last call.
    pub(crate) fn record_replication_time(&mut self, now: Monotonic) {
        let Some(end) = self.leader().map(|leader| leader.quorum_sent_end(self.log.next_lsn()))
        else {
            return;
        };
        if !self.pending.is_empty() {
            self.times.replications.reach(end, now);
        }
    }

    /// Drops the partitions that the log still contains although their topic was purged, or they have left this lane.
    pub fn drop_purged_partitions(&mut self, view: &View) {
        // Iterate over the log's partitions, because the metadata may list far more purged partitions.
        let known = self.log.partitions().map(|(id, _)| id);
        let state = view.state();
        let is_gone = |id: &PartitionId| state.is_purged(*id) || state.is_former_lane(*id, self.id);
        let purged: Vec<_> = known.filter(is_gone).collect();
        purged.into_iter().for_each(|id| self.log.delete_partition(id));
    }

    /// Whether a waiting batch could be appended now.
    pub fn can_serve_waiting(&self) -> bool {
        self.can_serve(Awaited::Space) || self.can_serve(Awaited::Window)
    }

    #[inline]
    pub fn can_serve(&self, awaited: Awaited) -> bool {
        self.waiting.has(awaited)
            && !self.is_busy
            && (awaited == Awaited::Space || self.has_room_for_bulk())
    }

    /// Queues a batch's source after the lane has told the batch to wait.
    pub fn queue_up(&mut self, account: &Account, source: Source) {
        let awaited = if self.is_busy { Awaited::Space } else { Awaited::Window };
        self.waiting.push(awaited, account, source);
    }

    /// Whether the bulk window has space. Also returns true if the lane would refuse the batch, because the batch might
    /// otherwise wait for an fsync that never happens.
    pub fn has_room_for_bulk(&self) -> bool {
        self.bulk.has_room(&self.log) || self.state != LaneState::Serving || self.is_led_elsewhere()
    }

    /// Lets this lane's next batch become durable before the next bulk window opens.
    #[inline]
    pub fn on_quiet_batch(&mut self) {
        self.bulk.on_quiet_batch(&self.log);
    }

    /// Counts a batch against the bulk window. Returns false if the batch must wait for an fsync instead.
    pub fn enter_bulk_window(&mut self, bytes: u32) -> bool {
        let has_room = self.has_room_for_bulk();
        if has_room {
            self.bulk.add(&self.log, bytes);
        } else {
            self.log.flush_now();
        }
        has_room
    }
}

impl std::fmt::Debug for Lane {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lane")
            .field("id", &self.id)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}
