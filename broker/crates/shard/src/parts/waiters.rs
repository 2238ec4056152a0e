//! The single list of all pending work in a shard. Turns, the timer and the idle check are all derived from it.
//!
//! Each waiter represents one kind of pending work. It is polled after each step, so no handler has to remember to wake
//! it.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::LANE_WAKE_MS_MIN;

use super::Parts;
use crate::Cx;
use crate::cluster::Controller;
use crate::lanes::lane::Lane;
use crate::step::turns::Demand;

pub(super) struct Waiter {
    /// Runs in each step, as does `deadline`. When there is no work, both must read no more than a few fields.
    pub demand: fn(&Parts, &Cx<'_>) -> Demand,
    /// Continues the work in a turn that meets its demand.
    pub on_turn: fn(&mut Parts, &mut Cx<'_>),
    pub deadline: fn(&Parts, &Cx<'_>) -> Option<Monotonic>,
    /// Runs when the deadline of any waiter has passed.
    pub on_woken: fn(&mut Parts, &mut Cx<'_>),
    /// Whether no request is in flight here.
    pub is_idle: fn(&Parts) -> bool,
}

/// Visits the waiters in the order in which a request passes through them, so that one slice can take it all the way.
///
/// These are calls rather than an array, so that the compiler inlines each function and drops the empty ones.
#[inline(always)]
pub(super) fn each_waiter(mut visit: impl FnMut(Waiter)) {
    // The queues come right before the batches, so that waiting producers cannot lock the queues' journal out of a busy
    // log.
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
    visit(ROUTED);
    visit(LOGINS);
    visit(LOGS);
    visit(BUCKET);
    visit(CLUSTER);
    visit(SHUTDOWN);
}

/// A waiter without `on_turn` or `on_woken` only needs any step to run, because `finish_step` continues its work.
const DEFAULTS: Waiter = Waiter {
    demand: |_, _| Demand::None,
    on_turn: |_, _| {},
    deadline: |_, _| None,
    on_woken: |_, _| {},
    is_idle: |_| true,
};

const QUEUES: Waiter = Waiter {
    demand: |parts, cx| parts.queues.demand(cx.now.monotonic),
    on_turn: Parts::run_queues,
    // Queues that are due get a turn instead.
    deadline: |parts, cx| {
        unless_stopping(parts, parts.queues.next_run().filter(|at| *at > cx.now.monotonic))
    },
    ..DEFAULTS
};

const BATCHES: Waiter = Waiter {
    demand: |parts, _| Demand::slice_if(parts.lanes.active().any(Lane::can_serve_waiting)),
    on_turn: Parts::resume_waiting,
    ..DEFAULTS
};

const CONNECTIONS: Waiter = Waiter {
    demand: |parts, _| parts.connections.sessions().demand(),
    on_turn: Parts::resume_connections,
    deadline: |parts, _| parts.connections.quotas().next_wake(),
    on_woken: |parts, cx| parts.connections.metering().wake(cx),
    is_idle: |parts| parts.connections.open_request_count() == 0,
};

const TRANSACTIONS: Waiter = Waiter {
    demand: |parts, _| Demand::slice_if(parts.inspector.wants_turn()),
    on_turn: |parts, cx| {
        parts.inspector.on_turn();
        parts.run_transactions(cx);
    },
    deadline: |parts, _| {
        let tick = earlier(parts.coordinators.next_tick(), parts.participants.next_tick());
        unless_stopping(parts, tick)
    },
    is_idle: |parts| parts.participants.is_idle(),
    ..DEFAULTS
};

const GROUPS: Waiter = Waiter {
    demand: |parts, _| Demand::slice_if(parts.groups.wants_turn()),
    on_turn: |parts, cx| parts.groups.on_turn(cx),
    deadline: |parts, _| unless_stopping(parts, parts.groups.next_tick()),
    ..DEFAULTS
};

/// Exchanges that have asked for another slice, or for the list of all topics.
const LONG_EXCHANGES: Waiter = Waiter {
    demand: |parts, cx| Demand::slice_if(parts.connections.pacing().has_work(cx)),
    on_turn: |parts, cx| parts.connections.pacer().run_turn(cx),
    ..DEFAULTS
};

const EXCHANGES: Waiter = Waiter {
    demand: |parts, _| parts.connections.exchanges().demand(),
    on_turn: Parts::run_exchanges,
    deadline: |parts, _| parts.connections.exchanges().next_wake(),
    on_woken: |parts, cx| parts.connections.exchange_runner().wake(cx.now.monotonic),
    is_idle: |parts| {
        parts.connections.exchanges().runnable_count() == 0
            && parts.connections.exchanges().next_wake().is_none()
    },
};

const UNCONFIRMED: Waiter = Waiter {
    demand: |parts, _| parts.unconfirmed.demand(),
    on_turn: Parts::run_confirmed,
    is_idle: |parts| parts.unconfirmed.is_empty(),
    ..DEFAULTS
};

const BUCKET_READS: Waiter = Waiter {
    demand: |parts, _| parts.bucket_reads.demand(),
    on_turn: Parts::take_bucket_reads,
    ..DEFAULTS
};

const FETCHES: Waiter = Waiter {
    demand: |parts, _| parts.fetches.demand(),
    on_turn: Parts::run_ready_fetches,
    deadline: |parts, _| parts.fetches.next_deadline(),
    on_woken: |parts, cx| parts.fetches.expire(cx.now.monotonic),
    is_idle: |parts| parts.fetches.is_empty(),
};

const LOOKUPS: Waiter = Waiter {
    demand: |parts, _| parts.offsets.demand(),
    on_turn: Parts::run_lookups,
    deadline: |parts, _| parts.offsets.next_wake(),
    on_woken: |parts, cx| parts.offsets.wake(cx.now.monotonic),
    is_idle: |parts| parts.offsets.is_empty(),
};

const WATCHES: Waiter = Waiter {
    demand: |parts, cx| {
        Demand::prompt_if(parts.watches.has_work(&parts.partitions, cx.now.monotonic))
    },
    deadline: |parts, cx| Some(parts.watches.next_run()).filter(|at| *at > cx.now.monotonic),
    ..DEFAULTS
};

const DELETIONS: Waiter = Waiter {
    deadline: |parts, _| parts.deletions.iter().map(|deletion| deletion.deadline()).min(),
    is_idle: |parts| parts.deletions.is_empty(),
    ..DEFAULTS
};

/// Requests that other shards or brokers answer.
const ROUTED: Waiter = Waiter {
    deadline: |parts, _| parts.relays.next_deadline(),
    on_woken: |parts, cx| parts.relays.fail_unanswered(cx, &mut parts.connections, None),
    is_idle: |parts| parts.fan_outs.is_empty() && parts.forwards.is_empty(),
    ..DEFAULTS
};

const LOGINS: Waiter = Waiter {
    // A pause must not delay revoking a permission.
    demand: |parts, _| Demand::prompt_if(parts.intake.is_reviewing()),
    deadline: |parts, _| parts.intake.logins().next_wake(),
    on_woken: |parts, cx| parts.intake.login(&mut parts.connections).wake(cx),
    ..DEFAULTS
};

/// Log housekeeping, and the batches that are waiting to be committed.
const LOGS: Waiter = Waiter {
    deadline: |parts, cx| {
        parts.lanes.active().map(|lane| lane_deadline(lane, cx.now.monotonic)).min()
    },
    // The timer has forgotten the deadlines of the inactive lanes. This activates all lanes, so the timer picks them up
    // again.
    on_woken: |parts, cx| {
        parts.lanes.check_resting();
        for lane in parts.lanes.indexes() {
            parts.lanes[lane].log_mut().on_wake(&mut cx.io());
            parts.produce().expire_pending(cx, lane);
        }
    },
    is_idle: |parts| parts.lanes.iter().all(|lane| lane.pending().is_empty()),
    ..DEFAULTS
};

const BUCKET: Waiter =
    Waiter { demand: |_, cx| Demand::prompt_if(cx.bucket.has_wake()), ..DEFAULTS };

const CLUSTER: Waiter = Waiter {
    deadline: |parts, _| unless_stopping(parts, Some(parts.links.next_dial_at())),
    is_idle: |parts| !parts.controller.as_ref().is_some_and(Controller::has_callers),
    ..DEFAULTS
};

const SHUTDOWN: Waiter =
    Waiter { deadline: |parts, cx| parts.lifecycle.next_deadline(cx.now.monotonic), ..DEFAULTS };

#[inline]
fn lane_deadline(lane: &Lane, now: Monotonic) -> Monotonic {
    let mut due = lane.log().next_deadline().unwrap_or(Monotonic::NEVER);
    if due <= now {
        // A log whose deadline has passed is waiting for the disk. Waking it immediately would change nothing.
        due = now + Nanos::from_millis(LANE_WAKE_MS_MIN);
    }
    due.min(lane.pending().deadline_min())
}

/// A stopping broker dials no other brokers, and begins no periodic work.
#[inline]
fn unless_stopping(parts: &Parts, deadline: Option<Monotonic>) -> Option<Monotonic> {
    deadline.filter(|_| !parts.lifecycle.is_stopping())
}

#[inline]
fn earlier(first: Option<Monotonic>, second: Option<Monotonic>) -> Option<Monotonic> {
    first.into_iter().chain(second).min()
}
