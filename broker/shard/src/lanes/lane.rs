//! A lane with a replica on this shard: its log, and the requests that wait for it.
//!
//! The log decides when to write and flush. This file remembers which producers to acknowledge after that.

use std::collections::{BTreeMap, VecDeque};

use corelog_api::Caller;
use corelog_base::io::connection::Conn;
use corelog_base::io::jobs::JobId;
use corelog_base::io::time::Monotonic;
use corelog_controller::view::View;
use corelog_log::{Log, ReadId};
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, Lsn, Offset, PartitionId};
use corelog_protocol::{Durability, ErrorCode};
use corelog_replica::{Leader, Meter, Replica, Traffic};

use super::batch::NewBatch;
use super::lost_ranges::LostRanges;
use super::replication::ReplicaContext;
use super::stage_clock::StageClock;
use crate::lanes::leaderless::Leaderless;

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
    /// All returned records are committed, but the leader may have earlier and later ones.
    Follower,
}

/// A batch in the log that is not committed yet.
#[derive(Clone, Copy, Debug)]
pub struct PendingAck {
    pub lsn: Lsn,
    /// `None` if the producer was acknowledged already, or wants no acknowledgment.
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
    /// `Monotonic::NEVER` if there is no deadline, or if the producer has been told that it passed.
    pub deadline: Monotonic,
}

/// Job that waits for a read from the disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ReadOwner {
    Fetch(JobId),
    Offsets(JobId),
    /// The replay of this home of consumer groups.
    Groups(PartitionId),
    /// The work queues of this partition.
    Queues(PartitionId),
}

pub struct Lane {
    pub id: LaneId,
    pub log: Log,
    pub state: LaneState,
    /// Recovery is complete: the log may be read, even if its directory fails later.
    pub is_recovered: bool,
    /// Batches that are not committed, in LSN order.
    pub pending: VecDeque<PendingAck>,
    pub times: StageClock,
    /// The log refused an append for lack of space. Cleared by `LogEvent::Room`.
    pub is_busy: bool,
    pub waiting: WaitingBatches,
    pub reads: BTreeMap<ReadId, ReadOwner>,
    /// Reads that the log refused because too many were in flight.
    pub reads_to_retry: VecDeque<ReadOwner>,
    /// Lower bound of all deadlines in `pending`.
    pub deadline_min: Monotonic,
    /// Ends of the entries acknowledged before their commit: at level `leader_durable`, and at level `quorum_memory`.
    pub early_acked: (Lsn, Lsn),
    /// Bytes and records appended and served here, and their rates per second while this replica leads.
    pub traffic: Traffic,
    pub meter: Option<Meter>,
    pub lost: LostRanges,
    /// State of replication. `None` for a lane with a single replica.
    pub replica_context: Option<Box<ReplicaContext>>,
}

/// Batches that wait for space in a lane's log.
#[derive(Debug, Default)]
pub struct WaitingBatches {
    /// Connections with a batch for this lane that wait for space, oldest first.
    pub conns: VecDeque<Conn>,
    /// Batches from other shards that wait for space.
    pub forwarded: VecDeque<NewBatch>,
    /// Whether the last batch that got space came from another shard. Local and forwarded batches take turns.
    last_was_forwarded: bool,
}

impl WaitingBatches {
    pub fn is_empty(&self) -> bool {
        self.conns.is_empty() && self.forwarded.is_empty()
    }

    /// Takes the connection that is next. `None` if a forwarded batch is next. The two kinds alternate: otherwise a busy
    /// client at the wrong shard would block all local ones.
    pub fn next_connection(&mut self) -> Option<Conn> {
        let is_turn_of_forwarded = self.conns.is_empty() || !self.last_was_forwarded;
        self.last_was_forwarded = is_turn_of_forwarded && !self.forwarded.is_empty();
        if self.last_was_forwarded { None } else { self.conns.pop_front() }
    }

    /// A connection was served without progress, and has queued up again: it stays first.
    pub fn keep_first(&mut self, conn: Conn) {
        if self.conns.back() == Some(&conn) {
            self.conns.rotate_right(1);
        }
    }
}

impl Lane {
    pub fn new(id: LaneId, log: Log) -> Self {
        Self {
            id,
            log,
            state: LaneState::Recovering,
            is_recovered: false,
            pending: VecDeque::new(),
            times: StageClock::default(),
            is_busy: false,
            waiting: WaitingBatches::default(),
            reads: BTreeMap::new(),
            reads_to_retry: VecDeque::new(),
            deadline_min: Monotonic::NEVER,
            early_acked: (Lsn(0), Lsn(0)),
            traffic: Traffic::default(),
            meter: None,
            lost: LostRanges::default(),
            replica_context: None,
        }
    }

    /// Whether the log's files and the vote file are closed.
    pub fn is_closed(&self) -> bool {
        let is_vote_closed =
            self.replica_context.as_ref().is_none_or(|context| context.is_closed());
        matches!(self.state, LaneState::Stopped | LaneState::Failed) && is_vote_closed
    }

    /// Why partitions of this lane cannot be read as leader, if so. A log that failed during recovery knows its
    /// partitions but not their contents.
    pub fn read_error(&self) -> Option<ErrorCode> {
        match self.state {
            _ if self.is_led_elsewhere() => Some(ErrorCode::NotLeader),
            _ if self.is_recovered => None,
            LaneState::Recovering => Some(ErrorCode::Recovering),
            _ => Some(ErrorCode::StorageUnavailable),
        }
    }

    /// Whether a read can be served now, and in which role. `any_replica`: the reader accepts a follower.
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

    /// Whether the lane has several replicas.
    #[inline]
    pub fn is_replicated(&self) -> bool {
        self.replica_context.is_some()
    }

    /// Leader state, if this replica leads.
    pub fn leader(&self) -> Option<&Leader> {
        self.replica_context.as_ref()?.replica()?.leader()
    }

    /// A producer waits for a `quorum_memory` acknowledgment of this entry.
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

    /// Whether this replica leads with a stalled disk, while the disks of its followers work.
    pub fn is_disk_stalled(&self) -> bool {
        self.leader().is_some_and(Leader::is_disk_stalled)
    }

    pub fn leader_mut(&mut self) -> Option<&mut Leader> {
        self.replica_mut()?.leader_mut()
    }

    /// `None` for a lane with a single replica, and until the replica's vote is known.
    pub fn replica_mut(&mut self) -> Option<&mut Replica> {
        self.replica_context.as_mut()?.replica_mut()
    }

    /// Whether this is one of several replicas and does not serve as leader.
    pub fn is_led_elsewhere(&self) -> bool {
        self.replica_context.as_ref().is_some_and(|context| !context.is_serving())
    }

    /// Whether this is one of several replicas and takes no batches: it does not lead, or it is transferring
    /// leadership.
    pub fn is_refusing_batches(&self) -> bool {
        self.replica_context.as_ref().is_some_and(|context| !context.accepts_batches())
    }

    /// Whether the number of uncommitted batches has reached its limit. New batches are refused until some are
    /// committed.
    pub fn is_commit_backlog_full(&self) -> bool {
        // Duplicates add nothing to the log, but they wait for a commit as well.
        self.log.uncommitted().max(self.pending.len()) >= self.log.config().uncommitted_max
    }

    pub fn push_pending(&mut self, pending: PendingAck) {
        let commit_begins = self.log.open_commit_first_lsn();
        if let Some(last) = self.pending.back_mut() {
            assert!(pending.lsn >= last.lsn);
            // Entries without a caller only wake consumers of the partition: once per commit is enough.
            if last.caller.is_none()
                && pending.caller.is_none()
                && last.partition == pending.partition
                && commit_begins.is_some_and(|first| last.lsn >= first)
            {
                last.lsn = pending.lsn;
                last.bytes = last.bytes.saturating_add(pending.bytes);
                return;
            }
        }
        self.deadline_min = self.deadline_min.min(pending.deadline);
        self.pending.push_back(pending);
    }

    /// The log writes everything appended so far. Records the time for the stage times.
    pub fn on_turn(&mut self, now: Monotonic) {
        if !self.pending.is_empty() {
            self.times.turns.reach(self.log.next_lsn(), now);
        }
    }

    /// Entries up to and including this LSN are durable here. Records the times for the stage times.
    pub fn on_flushed(&mut self, through: Lsn, write_done_at: Monotonic, flush_done_at: Monotonic) {
        if !self.pending.is_empty() {
            self.times.flushes.reach(through.next(), (write_done_at, flush_done_at));
        }
    }

    /// Records the time of a message if it came from this follower's leader.
    pub fn record_leader_contact(&mut self, from: BrokerId, now: Monotonic) {
        if self.replica_mut().and_then(|it| it.follower()).is_some_and(|it| it.leader == from) {
            self.times.leaderless = Leaderless::LedAt(now);
        }
    }

    /// Records the time if more entries have been sent to a quorum since the last call.
    pub fn record_replication_time(&mut self, now: Monotonic) {
        let Some(end) = self.leader().map(|leader| leader.quorum_sent_end(self.log.next_lsn()))
        else {
            return;
        };
        if !self.pending.is_empty() {
            self.times.replications.reach(end, now);
        }
    }

    /// No batch waits for an acknowledgment: resets the state kept for them.
    pub fn on_no_pending_acks(&mut self) {
        self.times.forget_below(Lsn(u64::MAX));
        // After a truncation, new entries may have lower LSNs.
        self.early_acked = (Lsn(0), Lsn(0));
        self.deadline_min = Monotonic::NEVER;
    }

    /// Drops partitions of deleted topics that a recovered log still contains.
    pub fn drop_deleted_partitions(&mut self, view: &View) {
        // Iterates over the log's partitions: the metadata may list far more deleted ones.
        let known = self.log.partitions().map(|(id, _)| id);
        let deleted: Vec<_> = known.filter(|id| view.state().is_deleted(*id)).collect();
        deleted.into_iter().for_each(|id| self.log.delete_partition(id));
    }

    /// Whether a waiting batch could be appended now.
    pub fn can_serve_waiting(&self) -> bool {
        let is_wanted = !self.waiting.is_empty();
        is_wanted && !self.is_busy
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
