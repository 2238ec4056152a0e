//! Decides what an `Event::Turn` does, and when the shard needs the next one.
//!
//! Effects are applied only after the step that produced them, so running a time slice would delay the writes of the
//! same turn. If write groups are due, the turn therefore does nothing else. The following turn then goes to the
//! waiters, even if more write groups are due by then.

use corelog_base::io::time::Monotonic;
use corelog_step::Cx;
use corelog_step::turns::Demand;

use super::ShardState;
use super::waiters::each_waiter;

#[derive(Debug, Default)]
pub(super) struct TurnOrder {
    /// Whether a waiter had work at the end of the last step.
    has_demand: bool,
    /// True if, since the last slice, a turn has only closed write groups although a waiter had work.
    has_skipped_waiters: bool,
    /// Position of the waiter with which the next slice begins.
    first_waiter: usize,
    /// Number of slices given so far to the batches in the lanes' queues.
    batch_slices: u64,
}

impl TurnOrder {
    /// Returns the sequence number of the next slice for waiting batches.
    pub fn next_batch_slice(&mut self) -> u64 {
        self.batch_slices += 1;
        self.batch_slices
    }
}

impl ShardState {
    pub(super) fn on_turn(&mut self, cx: &mut Cx<'_>) {
        cx.counters.turns += 1;
        self.timers.on_turn();
        cx.work.begin_pass();

        if self.lanes.are_writes_due() && !self.turn_order.has_skipped_waiters {
            self.turn_order.has_skipped_waiters = self.turn_order.has_demand;
        } else {
            self.run_waiters(cx);
        }

        self.lanes.submit_writes(cx);
    }

    /// Runs one time slice, shared by all waiters. The next slice starts after the waiter that used up this slice.
    #[inline(never)]
    fn run_waiters(&mut self, cx: &mut Cx<'_>) {
        cx.work.begin_slice(cx.now.monotonic);
        // During a pause the backlogs get no slice, so keep the flag set until they do get one. Otherwise alternating
        // pauses and write groups could starve them.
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

    /// Asks the driver for a turn if work can proceed now, and reports the earliest deadline to the driver.
    pub(super) fn request_turn_and_wake(&mut self, cx: &mut Cx<'_>) {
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
            // A leader waits for the commit, but a follower is done once its own fsync completes.
            let log = self.lanes[commit.lane].log();
            let is_leader = commit.producer.is_some();
            commit.end <= if is_leader { log.commit_index() } else { log.durable_end() }
        });
        if demand == Demand::Slice
            && let Some(pause_end) = pause_end
        {
            demand = Demand::None;
            earliest = earliest.min(pause_end);
        }

        let journal_due_at = self.lanes.journals().due_at();
        let is_journal_due = journal_due_at <= cx.now.monotonic;
        if !is_journal_due {
            earliest = earliest.min(journal_due_at);
        }

        if demand != Demand::None || is_journal_due || self.lanes.are_writes_due() {
            self.timers.request_turn(cx);
        }
        self.timers.request_wake(cx, earliest);
    }
}
