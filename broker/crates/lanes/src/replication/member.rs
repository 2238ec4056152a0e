//! Drives a lane's replica on behalf of the shard: creates the replica once its vote is known, and holds the state that
//! must persist between the replica's actions.

use corelog_base::io::disk::DiskDone;
use corelog_base::io::time::Monotonic;
use corelog_base::lane_log::Resume;
use corelog_log::{AppendError, Log};
use corelog_protocol::ids::{BrokerId, Epoch, Lsn, ShardId};
use corelog_replica::{LaneLoad, Meter, Replica, Vote};
use corelog_step::{Cx, LaneIndex};

use super::context::{Member, Reopen, ReplicaContext, StoredVote};
use super::sending::peer_shard;
use super::vote_file::{VoteEvent, VoteFile};
use crate::lane::{Lane, LaneState};
use crate::leaderless::Leaderless;

/// This flag is set in a disk request's owner field if the request is for a vote file. The other bits are the lane
/// index.
const VOTE_OWNER: u16 = 0x8000;

/// If a disk request with this owner is for a vote file, returns that file's lane.
pub fn lane_of_vote(owner: u16) -> Option<LaneIndex> {
    (owner & VOTE_OWNER != 0).then_some(LaneIndex(owner & !VOTE_OWNER))
}

/// Result of an attempt to append the entry that starts an epoch.
pub enum EpochStart {
    Appended(Lsn),
    /// The entry is no longer needed, or is waiting for space in the log.
    NotNow,
    Failed,
}

impl Lane {
    /// Makes this a replicated lane, and reads its vote.
    pub fn open_replica(&mut self, cx: &mut Cx<'_>, index: LaneIndex) {
        let directory = self.log.config().directory;
        let mut vote =
            VoteFile::new(self.id, directory, cx.config.incarnation, VOTE_OWNER | index.0);
        if self.state != LaneState::Failed {
            vote.start(cx);
        }
        self.replica_context = Some(Box::new(ReplicaContext::new(vote)));
    }

    /// Called when a disk request for the vote file completes.
    pub fn on_vote_disk(&mut self, cx: &mut Cx<'_>, done: DiskDone) -> VoteEvent {
        self.replica_context
            .as_mut()
            .map_or(VoteEvent::None, |context| context.vote.on_done(cx, done))
    }

    pub fn on_vote_read(&mut self, vote: StoredVote) {
        if let Some(context) = &mut self.replica_context
            && let Member::AwaitingVote { stored, .. } = &mut context.member
        {
            *stored = vote;
        }
    }

    pub fn store_vote(&mut self, cx: &mut Cx<'_>, vote: Vote) {
        self.log.step_down();
        if let Some(context) = &mut self.replica_context {
            context.vote.store(cx, vote);
        }
    }

    /// The replica and the log that it queries. Returns `None` for a single-replica lane, and until the vote is known.
    #[inline]
    pub fn replica_with_log(&mut self) -> Option<(&mut Replica, &Log)> {
        Some((self.replica_context.as_mut()?.replica_mut()?, &self.log))
    }

    /// Whether this lane is replicated, and has a replica on the given shard of the given broker.
    pub fn is_shared_with(&self, cx: &Cx<'_>, broker: BrokerId, shard: ShardId) -> bool {
        self.is_replicated() && peer_shard(cx, broker, self.id) == Some(shard)
    }

    /// Called when the log has been recovered, or reopened as requested. Returns whether the replica is still waiting
    /// for its vote.
    pub fn on_log_open(&mut self, cx: &mut Cx<'_>) -> bool {
        let Some(context) = &mut self.replica_context else { return false };
        if context.end_before_reopen.take() == Some(self.log.next_lsn()) {
            // The log was repaired and reopened, and ends where it did before. Another repair would not help.
            self.log.give_up_missing(&mut cx.io());
        }
        if let Some(replica) = context.replica() {
            // The replica may have promised an epoch while its log was closed.
            self.log.on_promised(cx.now.monotonic, replica.vote().promised);
        }
        let Member::AwaitingVote { is_log_open, .. } = &mut context.member else { return false };
        *is_log_open = true;
        true
    }

    /// Appends the epoch-start entry, if this replica is still the leader in that epoch and has not appended the entry
    /// yet.
    pub fn begin_epoch(&mut self, cx: &mut Cx<'_>, epoch: Epoch) -> EpochStart {
        let Some(context) = &mut self.replica_context else { return EpochStart::NotNow };
        context.pending_epoch_start = None;
        let leader = context.replica().and_then(Replica::leader);
        if leader.is_none_or(|leader| leader.epoch != epoch || leader.epoch_start.is_some()) {
            return EpochStart::NotNow;
        }
        match self.log.begin_epoch(&mut cx.io(), epoch) {
            Ok(appended) => EpochStart::Appended(appended.lsn),
            Err(AppendError::Busy | AppendError::Full) => {
                context.pending_epoch_start = Some(epoch);
                EpochStart::NotNow
            }
            Err(_) => EpochStart::Failed,
        }
    }

    /// The epoch whose start entry is waiting for space in the log.
    pub fn pending_epoch_start(&self) -> Option<Epoch> {
        self.replica_context.as_ref()?.pending_epoch_start
    }

    pub fn on_start_serving(&mut self, cx: &Cx<'_>, epoch: Epoch) {
        // Batches of a deleted topic may have arrived since this log was opened.
        self.drop_purged_partitions(cx.view);
        self.times.leaderless.on_elected(cx.now.monotonic);
        self.meter = Some(Meter::new(self.traffic, cx.now.monotonic));
        tracing::info!(lane = self.id.0, epoch = epoch.0, "became leader");
    }

    pub fn on_stop_serving(&mut self, now: Monotonic, epoch: Epoch, reason: &str) {
        if self.meter.take().is_some() {
            self.times.leaderless = Leaderless::LedAt(now);
            tracing::info!(lane = self.id.0, epoch = epoch.0, reason, "stepped down as leader");
        }
    }

    /// Returns the lane's traffic load, once this leader has measured it.
    pub fn measure_load(&mut self, now: Monotonic, epoch: Epoch) -> Option<LaneLoad> {
        let meter = self.meter.as_mut()?;
        meter.update(self.traffic, now);
        Some(LaneLoad { lane: self.id, epoch, rates: meter.rates()? })
    }

    /// Returns how the log must be reopened in order to install the snapshot that the replica has just accepted.
    pub fn take_accepted_snapshot(&mut self, resume: Resume) -> Reopen {
        let snapshot =
            self.replica_context.as_mut().and_then(|context| context.accepted_snapshot.take());
        Reopen::FromSnapshot(resume, snapshot.expect("kept when the replica accepted it"))
    }

    /// Whether entries from the leader are waiting for space in the log.
    pub fn has_held_entries(&self) -> bool {
        self.replica_context.as_ref().is_some_and(|context| !context.inbox.is_empty())
    }

    /// Whether, since the last call, entries from the leader were dropped for lack of space.
    pub fn take_entries_dropped(&mut self) -> bool {
        self.replica_context.as_mut().is_some_and(|context| context.inbox.take_dropped())
    }

    /// Whether this follower has stopped serving consumers since the last call.
    pub fn take_end_of_service(&mut self, now: Monotonic) -> bool {
        self.replica_context.as_mut().is_some_and(|context| context.take_end_of_service(now))
    }

    /// Whether another replica will probably send the missing entries soon.
    pub fn may_be_repaired_soon(&self, now: Monotonic) -> bool {
        self.replica_context.as_ref().is_some_and(|context| context.repair.may_succeed_soon(now))
    }

    /// Called at shutdown. Closes the vote file and drops the waiting entries. Returns true once the file is closed.
    pub(crate) fn close_vote(&mut self, cx: &mut Cx<'_>) -> bool {
        let Some(context) = &mut self.replica_context else { return true };
        let is_closed = context.close(cx);
        context.inbox.clear(cx.memory);
        is_closed
    }
}
