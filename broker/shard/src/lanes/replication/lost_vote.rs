//! Recovery of a replica whose vote is lost or unreadable. With an older vote it might obey a leader that a later one
//! has replaced. So it takes part in no epoch until it can promise at least as much as before.
//!
//! The lost promise has an upper bound: a replica promises only epochs that the metadata has entered. A view that
//! includes this process's own registration also includes every earlier epoch. So the lane's epoch in that view is at
//! least as high as the lost promise, and the replica promises that epoch.
//!
//! It also records the epoch as accepted, since it may have been. Then it keeps the entries that it took in that epoch,
//! reports its unreadable entries with it, and does not begin to lead it a second time.

use corelog_protocol::ids::{Epoch, Lsn};
use corelog_replica::Vote;

use super::context::{LostVote, Member};
use crate::Cx;
use crate::lanes::lane::{Lane, LaneState};

impl Lane {
    /// Replaces a lost vote, if its upper bound is known. Called again whenever that may have changed.
    pub fn replace_lost_vote(&mut self, cx: &mut Cx<'_>) {
        let Some(context) = &mut self.replica_context else { return };
        let Member::AwaitingVote { is_log_open: true, lost_vote } = &mut context.member else {
            return;
        };
        if self.state == LaneState::Failed {
            return;
        }
        let Some(reason) = *lost_vote else { return context.vote.retry_creation(cx) };
        let is_log_empty = self.log.next_lsn() == Lsn(0) && self.log.accepted() == Epoch(0);
        let vote = if reason == LostVote::Missing && is_log_empty {
            Vote::default()
        } else if cx.is_view_caught_up()
            && let Some(record) = cx.view.lane(self.id)
        {
            cx.counters.votes_lost += 1;
            tracing::error!(
                lane = self.id.0,
                epoch = record.epoch.0,
                "the vote file could not be read: promising the lane's current epoch instead"
            );
            Vote { promised: record.epoch, accepted: record.epoch }
        } else {
            return;
        };
        *lost_vote = None;
        context.vote.create(cx, vote);
    }
}
