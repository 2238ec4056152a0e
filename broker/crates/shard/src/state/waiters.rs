//! The single list of all pending work in a shard. Turns, the timer and the idle check are all derived from it.
//!
//! Each waiter represents one kind of pending work. Every waiter is polled after each step, so no handler has to
//! remember to wake a waiter.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::LANE_WAKE_MS_MIN;
use corelog_control_plane::Controller;
use corelog_lanes::lane::Lane;
use corelog_step::Cx;
use corelog_step::turns::Demand;

use super::ShardState;

pub(super) struct Waiter {
    /// Returns whether the waiter has work, and how urgent that work is. This function and `deadline` run in each step,
    /// so they may read only a few fields when there is no work.
    pub demand: fn(&ShardState, &Cx<'_>) -> Demand,
    /// Continues the work. Runs in a turn that meets the waiter's demand.
    pub on_turn: fn(&mut ShardState, &mut Cx<'_>),
    pub deadline: fn(&ShardState, &Cx<'_>) -> Option<Monotonic>,
    /// Runs when the deadline of any waiter has passed.
    pub on_woken: fn(&mut ShardState, &mut Cx<'_>),
    /// Whether no request is in flight here.
    pub is_idle: fn(&ShardState) -> bool,
}

/// Visits the waiters in the order in which a request passes through them, so that a request can pass through all of
/// them within one slice.
///
/// These are calls rather than an array, so that the compiler inlines each function and drops the empty ones.
#[inline(always)]
pub(super) fn each_waiter(mut visit: impl FnMut(Waiter)) {
    // The queues come right before the batches, so that the queues can still append their journal when producers are
    // competing for a busy log.
    visit(QUEUES);
    visit(BATCHES);
    visit(CONNECTIONS);
    visit(TRANSACTIONS);
    visit(GROUPS);
    visit(LONG_EXCHANGES);
    visit(EXCHANGES);
    visit(UNCONFIRMED);
    visit(BUCKET_READS);
    visit(FETCHES);
    visit(LOOKUPS);
    visit(WATCHES);
    visit(DELETIONS);
    visit(MOVES);
    visit(ROUTED);
    visit(LOGINS);
    visit(LOGS);
    visit(BUCKET);
    visit(CLUSTER);
    visit(SHUTDOWN);
}

/// The defaults, which do nothing. If a waiter has no `on_turn` or `on_woken` of its own, `finish_step` continues its
/// work, so any step will do.
const DEFAULTS: Waiter = Waiter {
    demand: |_, _| Demand::None,
    on_turn: |_, _| {},
    deadline: |_, _| None,
    on_woken: |_, _| {},
    is_idle: |_| true,
};

const QUEUES: Waiter = Waiter {
    demand: |state, cx| state.queues.demand(cx.now.monotonic),
    on_turn: ShardState::run_queues,
    // Only future runs need a deadline, because queues that are already due get a turn.
    deadline: |state, cx| {
        unless_stopping(state, state.queues.next_run().filter(|at| *at > cx.now.monotonic))
    },
    ..DEFAULTS
};

const BATCHES: Waiter = Waiter {
    demand: |state, _| Demand::slice_if(state.lanes.active().any(Lane::can_serve_waiting)),
    on_turn: ShardState::resume_waiting,
    ..DEFAULTS
};

const CONNECTIONS: Waiter = Waiter {
    demand: |state, _| state.connections.sessions().demand(),
    on_turn: ShardState::resume_connections,
    deadline: |state, _| state.connections.quotas().next_wake(),
    on_woken: |state, cx| state.connections.metering().wake(cx),
    is_idle: |state| state.connections.open_request_count() == 0,
};

const TRANSACTIONS: Waiter = Waiter {
    demand: |state, _| Demand::slice_if(state.inspector.wants_turn()),
    on_turn: |state, cx| {
        state.inspector.on_turn();
        state.run_transactions(cx);
    },
    deadline: |state, _| {
        let tick = earlier(state.coordinators.next_tick(), state.participants.next_tick());
        unless_stopping(state, tick)
    },
    is_idle: |state| state.participants.is_idle(),
    ..DEFAULTS
};

const GROUPS: Waiter = Waiter {
    demand: |state, _| Demand::slice_if(state.groups.wants_turn()),
    on_turn: |state, cx| state.groups.on_turn(cx),
    deadline: |state, _| unless_stopping(state, state.groups.next_tick()),
    ..DEFAULTS
};

/// Exchanges that have asked for another slice, or for the list of all topics.
const LONG_EXCHANGES: Waiter = Waiter {
    demand: |state, cx| Demand::slice_if(state.connections.pacing().has_work(cx)),
    on_turn: |state, cx| state.connections.pacer().run_turn(cx),
    ..DEFAULTS
};

const EXCHANGES: Waiter = Waiter {
    demand: |state, _| state.connections.exchanges().demand(),
    on_turn: ShardState::run_exchanges,
    deadline: |state, _| state.connections.exchanges().next_wake(),
    on_woken: |state, cx| state.connections.exchange_runner().wake(cx.now.monotonic),
    is_idle: |state| {
        state.connections.exchanges().runnable_count() == 0
            && state.connections.exchanges().next_wake().is_none()
    },
};

const UNCONFIRMED: Waiter = Waiter {
    demand: |state, _| state.unconfirmed.demand(),
    on_turn: ShardState::run_confirmed,
    is_idle: |state| state.unconfirmed.is_empty(),
    ..DEFAULTS
};

const BUCKET_READS: Waiter = Waiter {
    demand: |state, _| state.bucket_reads.demand(),
    on_turn: ShardState::take_bucket_reads,
    ..DEFAULTS
};

const FETCHES: Waiter = Waiter {
    demand: |state, _| state.fetches.demand(),
    on_turn: ShardState::run_ready_fetches,
    deadline: |state, _| state.fetches.next_deadline(),
    on_woken: |state, cx| state.fetches.expire(cx.now.monotonic),
    is_idle: |state| state.fetches.is_empty(),
};

const LOOKUPS: Waiter = Waiter {
    demand: |state, _| state.offsets.demand(),
    on_turn: ShardState::run_lookups,
    deadline: |state, _| state.offsets.next_wake(),
    on_woken: |state, cx| state.offsets.wake(cx.now.monotonic),
    is_idle: |state| state.offsets.is_empty(),
};

const WATCHES: Waiter = Waiter {
    demand: |state, cx| {
        Demand::prompt_if(state.watches.has_work(&state.partitions, cx.now.monotonic))
    },
    deadline: |state, cx| Some(state.watches.next_run()).filter(|at| *at > cx.now.monotonic),
    ..DEFAULTS
};

const DELETIONS: Waiter = Waiter {
    deadline: |state, _| state.deletions.iter().map(|deletion| deletion.deadline()).min(),
    is_idle: |state| state.deletions.is_empty(),
    ..DEFAULTS
};

const MOVES: Waiter = Waiter {
    deadline: |state, cx| state.moves.next_deadline(cx.now.monotonic),
    is_idle: |state| state.moves.is_idle(),
    ..DEFAULTS
};

/// Requests that are waiting for a reply from another shard or broker.
const ROUTED: Waiter = Waiter {
    deadline: |state, _| state.relays.next_deadline(),
    on_woken: |state, cx| state.relays.fail_unanswered(cx, &mut state.connections, None),
    is_idle: |state| state.fan_outs.is_empty() && state.forwards.is_empty(),
    ..DEFAULTS
};

const LOGINS: Waiter = Waiter {
    // Demand prompt work, because a revoked permission must take effect even while the time slices are paused.
    demand: |state, _| Demand::prompt_if(state.intake.is_reviewing()),
    deadline: |state, _| state.intake.logins().next_wake(),
    on_woken: |state, cx| state.intake.login(&mut state.connections).wake(cx),
    ..DEFAULTS
};

/// Log housekeeping, and the batches that are waiting to be committed.
const LOGS: Waiter = Waiter {
    deadline: |state, cx| {
        state.lanes.active().map(|lane| lane_deadline(lane, cx.now.monotonic)).min()
    },
    // The timer does not keep the deadlines of inactive lanes. Visiting the lanes here activates all of them, so their
    // deadlines are registered again.
    on_woken: |state, cx| {
        state.lanes.check_resting();
        for lane in state.lanes.indexes() {
            state.lanes[lane].log_mut().on_wake(&mut cx.io());
            state.produce().expire_pending(cx, lane);
        }
    },
    is_idle: |state| state.lanes.iter().all(|lane| lane.pending().is_empty()),
    ..DEFAULTS
};

const BUCKET: Waiter =
    Waiter { demand: |_, cx| Demand::prompt_if(cx.bucket.has_wake()), ..DEFAULTS };

const CLUSTER: Waiter = Waiter {
    deadline: |state, _| unless_stopping(state, Some(state.links.next_dial_at())),
    is_idle: |state| !state.controller.as_ref().is_some_and(Controller::has_callers),
    ..DEFAULTS
};

const SHUTDOWN: Waiter =
    Waiter { deadline: |state, cx| state.lifecycle.next_deadline(cx.now.monotonic), ..DEFAULTS };

#[inline]
fn lane_deadline(lane: &Lane, now: Monotonic) -> Monotonic {
    let mut due = lane.log().next_deadline().unwrap_or(Monotonic::NEVER);
    if due <= now {
        // If a log's deadline has passed, the log is waiting for the disk. Waking it immediately would change nothing.
        due = now + Nanos::from_millis(LANE_WAKE_MS_MIN);
    }
    due.min(lane.pending().deadline_min())
}

/// Drops a deadline if the broker is stopping, because a stopping broker dials no other brokers and begins no periodic
/// work.
#[inline]
fn unless_stopping(state: &ShardState, deadline: Option<Monotonic>) -> Option<Monotonic> {
    deadline.filter(|_| !state.lifecycle.is_stopping())
}

#[inline]
fn earlier(first: Option<Monotonic>, second: Option<Monotonic>) -> Option<Monotonic> {
    first.into_iter().chain(second).min()
}
