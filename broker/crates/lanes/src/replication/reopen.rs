//! Stops a lane's log at runtime and reopens it, either truncated or, after a repair, unchanged. A replica needs this
//! only if its disk is damaged or some of its entries never reached a quorum.

use corelog_base::io::random::Random;
use corelog_log::Log;
use corelog_step::Cx;

use super::context::{Member, Reopen};
use crate::lane::{Lane, LaneState, ReadOwner};
use crate::partitions::open_in_log;

impl Lane {
    /// Stops the log so that it can be reopened.
    pub fn stop_to_reopen(&mut self, cx: &mut Cx<'_>, reopen: Reopen) {
        let Some(context) = &mut self.replica_context else { return };
        match reopen {
            Reopen::Truncated(_) | Reopen::FromSnapshot(..) => context.reopen = Some(reopen),
            Reopen::Unchanged => {
                // A truncation that is already under way will find the repaired entries as well.
                context.reopen.get_or_insert(reopen);
                context.end_before_reopen = Some(self.log.next_lsn());
                match &mut context.member {
                    Member::AwaitingVote { is_log_open, .. } => *is_log_open = false,
                    Member::Ready(replica) => replica.on_log_closed(),
                }
            }
        }
        context.pending_epoch_start = None;
        context.repair.abandon();
        context.inbox.clear(cx.memory);
        self.state = LaneState::Recovering;
        self.log.stop(&mut cx.io());
    }

    /// Called when the log has stopped. If the log was stopped in order to be reopened, reopens it and returns the
    /// requests whose reads were lost.
    pub fn reopen(&mut self, cx: &mut Cx<'_>) -> Option<Vec<ReadOwner>> {
        let context = self.replica_context.as_mut()?;
        let reopen = context.reopen.take()?;
        if self.log.failure().is_some() {
            return None;
        }
        context.follower_reads.clear();
        context.repair.forget_reads();
        let random = Random::new(cx.random.next_u64());
        self.log = Log::new(self.log.config().clone(), random, cx.config.secret.clone());
        self.state = LaneState::Recovering;
        self.is_recovered = false;
        self.open_partitions(cx);
        match reopen {
            Reopen::Unchanged => self.log.start(&mut cx.io()),
            Reopen::Truncated(resume) => self.log.start_at(&mut cx.io(), resume),
            Reopen::FromSnapshot(resume, snapshot) => {
                self.log.start_from_snapshot(&mut cx.io(), resume, *snapshot);
            }
        }
        Some(std::mem::take(&mut self.reads).into_values().collect())
    }

    /// Tells a new log which partitions it holds according to the view.
    pub fn open_partitions(&mut self, cx: &Cx<'_>) {
        for topic in cx.view.state().stored_topics() {
            for (partition, assignment) in topic.partitions() {
                if assignment.lane == self.id {
                    open_in_log(&mut self.log, cx.view.state(), partition, topic);
                }
            }
            for (partition, _) in topic.other_lanes.iter().filter(|(_, lane)| *lane == self.id) {
                open_in_log(&mut self.log, cx.view.state(), *partition, topic);
            }
        }
    }
}
