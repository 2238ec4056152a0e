//! Decides what an `Event::Turn` does, and when the shard needs the next one.
//!
//! Effects apply only after their step, so a slice would delay the writes of its turn. A turn therefore does nothing else
//! if commits are due. The following turn then belongs to the waiters, however many commits are due again.

use corelog_base::io::time::Monotonic;

use super::Parts;
use super::waiters::each_waiter;
use crate::Cx;
use crate::step::turns::Demand;

#[derive(Debug, Default)]
pub(super) struct TurnOrder {
    /// Whether a waiter had work at the end of the last step.
    has_demand: bool,
    /// Since the last slice, a turn has only closed commits, although a waiter had work.
    has_skipped_waiters: bool,
    /// Position of the waiter with which the next slice begins.
    first_waiter: usize,
    /// Slices that the batches in the lanes' queues have had.
    batch_slices: u64,
}

impl TurnOrder {
    /// Numbers a slice for waiting batches.
    pub fn next_batch_slice(&mut self) -> u64 {
        self.batch_slices += 1;
        self.batch_slices
    }
}

impl Parts {
    pub(super) fn on_turn(&mut self, cx: &mut Cx<'_>) {
        cx.counters.turns += 1;
        self.timers.on_turn();
        cx.work.begin_round();

        if self.are_commits_due() && !self.turn_order.has_skipped_waiters {
            self.turn_order.has_skipped_waiters = self.turn_order.has_demand;
        } else {
            self.run_waiters(cx);
        }

        self.lanes.close_commits(cx);
    }

    /// Whether a log wants to write its open commit, or to offer it to the followers.
    #[inline]
    fn are_commits_due(&self) -> bool {
        self.lanes.active().any(|lane| lane.log().wants_turn())
    }

    /// Gives one slice to all waiters together. The next slice begins behind the waiter that has used this one up.
    #[inline(never)]
    fn run_waiters(&mut self, cx: &mut Cx<'_>) {
        cx.work.begin_slice(cx.now.monotonic);
        // During a pause the backlogs get no slice, so they are still owed one. Otherwise pauses and commits could starve them.
        if cx.work.has_slice() {
            self.turn_order.has_skipped_waiters = false;
        }

        // Visit each waiter once: from `first` to the end, and then from the start.
        let first = self.turn_order.first_waiter;
        for positions in [first..usize::MAX, 0..first] {
            let mut position = 0;
            each_waiter(|waiter| {
                let had_slice = cx.work.has_slice();
                let demand_min = if had_slice { Demand::Slice } else { Demand::Prompt };
                if positions.contains(&position) && (waiter.demand)(self, cx) >= demand_min {
                    (waiter.on_turn)(self, cx);
                    if had_slice && !cx.work.has_slice() {
                        self.turn_order.first_waiter = position + 1;
                    }
                }
                position += 1;
            });
        }

        if cx.work.has_slice() {
            self.turn_order.first_waiter = 0;
        }
    }

    /// Asks the driver for a turn if work can go on now, and tells it the earliest deadline.
    pub(super) fn order_turn_and_wake(&mut self, cx: &mut Cx<'_>) {
        let mut demand = Demand::None;
        let mut earliest = Monotonic::NEVER;
        each_waiter(
            #[inline(always)]
            |waiter| {
                demand = demand.max((waiter.demand)(self, cx));
                earliest = earliest.min((waiter.deadline)(self, cx).unwrap_or(Monotonic::NEVER));
            },
        );
        self.turn_order.has_demand = demand != Demand::None;

        let pause_end = cx.work.review_pause(cx.now.monotonic, |commit| {
            // A follower has done its part with its own flush.
            let log = self.lanes[commit.lane].log();
            let is_leader = commit.producer.is_some();
            commit.end <= if is_leader { log.committed_end() } else { log.durable_end() }
        });
        if demand == Demand::Slice
            && let Some(pause_end) = pause_end
        {
            demand = Demand::None;
            earliest = earliest.min(pause_end);
        }

        if demand != Demand::None || self.are_commits_due() {
            self.timers.order_turn(cx);
        }
        self.timers.order_wake(cx, earliest);
    }
}
