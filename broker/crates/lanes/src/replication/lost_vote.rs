//! Recovers a replica whose vote is lost, unreadable or a stale copy. With an older vote, the replica might follow a
//! leader that has since been replaced. The replica therefore participates in no epoch until it can promise at least as
//! much as before.
//!
//! The lost promise has an upper bound, because a replica promises only epochs that are recorded in the metadata. A
//! view that includes this process's own registration also includes every earlier epoch. So the lane's epoch in that
//! view is at least as high as the lost promise, and the replica promises that epoch.
//!
//! The replica also records the epoch as accepted, because the lost vote may have done so. As a result, the replica
//! keeps the entries that it received in that epoch, reports its unreadable entries with that epoch, and never becomes
//! that epoch's leader a second time.
//!
//! The same applies when a replica starts on empty data directories that replace lost ones.
//!
//! Two kinds of logs get a vote this way without having lost one. A log that was moved from another disk made its last
//! promise before the metadata switched to the new copy. A formerly single-replica log numbered its epochs itself,
//! possibly beyond the epoch in the metadata.

use corelog_controller::LaneRecord;
use corelog_protocol::ids::{Epoch, Lsn};
use corelog_replica::{Replica, Vote};
use corelog_step::Cx;

use super::context::{Member, StoredVote};
use crate::lane::{Lane, LaneState};

impl Lane {
    /// Creates the replica once its log is open and its vote is known. Returns true if this call created the replica.
    /// Also replaces a lost vote once the vote's upper bound is known. Called again whenever any of these conditions
    /// may have changed.
    pub fn create_replica(&mut self, cx: &mut Cx<'_>) -> bool {
        let Some(context) = &mut self.replica_context else { return false };
        let Member::AwaitingVote { is_log_open: true, stored } = &mut context.member else {
            return false;
        };
        if self.state == LaneState::Failed {
            return false;
        }

        let is_outdated = |vote: Vote| self.log.is_vote_outdated(vote.promised, vote.accepted);
        let is_new = self.log.next_lsn() == Lsn(0)
            && !is_outdated(Vote::default())
            && !cx.is_inherited(self.id);
        match *stored {
            StoredVote::Pending => context.vote.retry_creation(cx),
            StoredVote::Read(vote) if is_outdated(vote) => {
                *stored = StoredVote::Pending;
                context.vote.discard(cx);
            }
            StoredVote::Read(vote) => {
                self.log.on_vote_found(vote.promised);
                self.log.on_promised(cx.now.monotonic, vote.promised);
                context.member = Member::Ready(Replica::new(self.id, cx.config.broker, vote));
                return true;
            }
            // A new replica has promised nothing. Its manifest is written first, so that a vote without a manifest
            // proves that files were lost.
            StoredVote::Missing if is_new => {
                if self.log.ensure_manifest(&mut cx.io()) {
                    *stored = StoredVote::Pending;
                    context.vote.create(cx, Vote::default());
                }
            }
            StoredVote::Missing | StoredVote::Unusable => {
                let record = cx.view.lane(self.id).filter(|_| cx.is_view_caught_up());
                let had_one_replica = record.is_some_and(LaneRecord::is_leaving_one_replica);
                let own_epoch = match had_one_replica {
                    true => self.log.accepted().max(self.log.promised()),
                    false => Epoch(0),
                };
                let epoch = record.map(|record| record.epoch.max(own_epoch));
                let vote = epoch.map(|epoch| Vote { promised: epoch, accepted: epoch });
                // Do not use a vote that is older than the log. Such a vote can result from restoring the metadata from
                // a backup.
                let Some(vote) = vote.filter(|vote| !is_outdated(*vote)) else { return false };

                if !had_one_replica && self.log.promised() > Epoch(0) {
                    cx.counters.votes_lost += 1;
                    tracing::error!(
                        lane = self.id.0,
                        epoch = vote.promised.0,
                        "votes/{}.vote is missing, unreadable or an old copy: promising the \
                         lane's current epoch instead",
                        self.id
                    );
                }
                *stored = StoredVote::Pending;
                context.vote.create(cx, vote);
            }
        }
        false
    }
}
