//! The state of one replicated lane on this shard, other than its log.

use corelog_base::io::memory::Memory;
use corelog_base::io::time::Monotonic;
use corelog_base::lane_log::Resume;
use corelog_controller::LaneRecord;
use corelog_log::LaneSnapshot;
use corelog_protocol::ids::{Epoch, Lsn};
use corelog_replica::{LaneView, Replica, Transfer, Vote};
use corelog_step::Cx;

use super::accepted_loss::LossJumps;
use super::incoming::Inbox;
use super::repair::Repair;
use super::sending::FollowerRead;
use super::vote_file::VoteFile;

pub(crate) struct ReplicaContext {
    pub(super) member: Member,
    pub(super) vote: VoteFile,
    /// Set while the log is stopping so that it can be reopened.
    pub(super) reopen: Option<Reopen>,
    /// The leader's snapshot. It is held from the time it is accepted until the replica emits the action that installs
    /// it.
    pub(super) accepted_snapshot: Option<Box<LaneSnapshot>>,
    /// The end that the log had just before its latest reopening after a repair.
    pub(super) end_before_reopen: Option<Lsn>,
    /// The epoch whose start entry is waiting for space in the log.
    pub(super) pending_epoch_start: Option<Epoch>,
    pub(super) inbox: Inbox,
    /// Disk reads for followers that are behind.
    pub(super) follower_reads: Vec<FollowerRead>,
    pub(super) repair: Repair,
    /// The offset jumps that this leader is appending after an accepted loss.
    pub(super) loss_jumps: Option<LossJumps>,
    /// Whether this follower was serving consumers at the last check.
    served_as_follower: bool,
}

/// The replica, which exists as soon as its vote is known.
#[allow(clippy::large_enum_variant, reason = "one per lane, and nearly always `Ready`")]
pub(super) enum Member {
    AwaitingVote {
        /// Whether the log is recovered.
        is_log_open: bool,
        stored: StoredVote,
    },
    Ready(Replica),
}

/// The contents of the vote file. They are kept here until the replica has been created.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoredVote {
    /// The file is being read or created.
    Pending,
    /// The vote has been read. It is trusted only once the recovered log confirms that the vote file is not a stale
    /// copy.
    Read(Vote),
    /// There is no vote file. If the log is also new, the replica has promised nothing.
    Missing,
    /// The vote file is unreadable or a stale copy.
    Unusable,
}

/// How the log is reopened.
pub enum Reopen {
    /// The log is truncated from the given position on.
    Truncated(Resume),
    /// The log is replaced by the leader's snapshot.
    FromSnapshot(Resume, Box<LaneSnapshot>),
    /// The log is reopened unchanged, so that recovery finds the repaired entries.
    Unchanged,
}

impl ReplicaContext {
    pub(super) fn new(vote: VoteFile) -> Self {
        Self {
            member: Member::AwaitingVote { is_log_open: false, stored: StoredVote::Pending },
            vote,
            reopen: None,
            accepted_snapshot: None,
            end_before_reopen: None,
            pending_epoch_start: None,
            inbox: Inbox::default(),
            follower_reads: Vec::new(),
            repair: Repair::default(),
            loss_jumps: None,
            served_as_follower: false,
        }
    }

    pub fn replica(&self) -> Option<&Replica> {
        match &self.member {
            Member::AwaitingVote { .. } => None,
            Member::Ready(replica) => Some(replica),
        }
    }

    pub fn replica_mut(&mut self) -> Option<&mut Replica> {
        match &mut self.member {
            Member::AwaitingVote { .. } => None,
            Member::Ready(replica) => Some(replica),
        }
    }

    /// Whether appends are accepted here now.
    pub fn accepts_batches(&self) -> bool {
        self.replica().is_some_and(Replica::accepts_batches)
    }

    /// Whether this replica serves as leader now.
    pub fn is_serving(&self) -> bool {
        self.replica().is_some_and(|replica| replica.serving_epoch().is_some())
    }

    /// Whether this follower serves consumers that accept any replica.
    pub fn serves_as_follower(&self, now: Monotonic) -> bool {
        self.replica().is_some_and(|replica| replica.serves_as_follower(now))
    }

    /// Whether this follower has stopped serving consumers since the last call.
    pub(super) fn take_end_of_service(&mut self, now: Monotonic) -> bool {
        let serves = self.serves_as_follower(now);
        std::mem::replace(&mut self.served_as_follower, serves) && !serves
    }

    /// Discards everything that is waiting for the log, because the lane is being removed from this broker.
    pub fn discard_pending(&mut self, memory: &mut dyn Memory) {
        self.reopen = None;
        self.pending_epoch_start = None;
        self.inbox.clear(memory);
    }

    /// Closes the vote file, unless a write to it is in flight. Returns true if it is closed.
    pub fn close(&mut self, cx: &mut Cx<'_>) -> bool {
        self.vote.close(cx)
    }

    pub fn is_closed(&self) -> bool {
        self.vote.is_closed()
    }
}

/// Reduces a lane's metadata to the part that its replica needs.
pub fn view_of(record: &LaneRecord) -> LaneView {
    let target_replicas = record.target_replicas.as_deref().unwrap_or_default();
    LaneView {
        epoch: record.epoch,
        leader: record.leader.map(|leader| (leader.broker, leader.position)),
        members: record.replicas.iter().map(|replica| replica.broker).collect(),
        previous_set_counts: record.previous_replicas.is_some(),
        target_replicas: target_replicas.iter().map(|replica| replica.broker).collect(),
        has_loss: record.has_loss,
        transfer: record
            .transfer
            .map(|transfer| Transfer { to: transfer.to, number: transfer.number }),
    }
}
