//! Tracks the recent results of each worker in a queue, so that a broken worker does not turn healthy records into dead
//! letters.
//!
//! A broken worker fails each record within milliseconds, while healthy workers are still busy, so the broken worker
//! would receive most records and all their retries. A single failure does not show whether the worker or the record is
//! to blame, so the queue compares workers. A worker is outranked if another active worker has fewer failures. Each
//! worker's failures are counted from the last record that it accepted.
//!
//! - A retry waits briefly for a better worker, and a last delivery waits much longer.
//! - A worker that fails several records in a row is paused after each additional failure.
//!
//! At least one worker is never outranked, so a record that fails everywhere still uses up its deliveries. This state
//! is not durable: a new leader rebuilds it from subsequent acknowledgments.

use std::collections::BTreeMap;

use corelog_api::Subject;
use corelog_base::account::Account;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::backoff::Backoff;
use corelog_protocol::ids::Offset;

use super::leases::Leases;
use crate::group::ConnectionId;

/// The maximum number of tracked workers. It bounds both the memory usage and the search for a better worker. At the
/// limit, a new worker replaces the worker that has been silent longest.
const WORKERS_MAX: usize = 256;
/// Estimated heap bytes per worker.
const WORKER_BYTES: usize = 192;
/// A worker without a lease counts as active for one lease time after its last fetch, but no longer than this.
const SILENCE_MAX: Nanos = Nanos::from_secs(30);

/// How long a retry is withheld from a worker that has just failed, so that idle workers can wake up and take the
/// retry. Idle workers wait in anonymous watches, so the queue cannot tell whether they are healthier than the worker
/// that failed.
const IDLE_HEAD_START: Nanos = Nanos::from_millis(100);
/// How long a retry waits for a better worker. The wait is short, because a worker that has recovered can show that
/// only by being given a job.
const RETRY_HEAD_START: Nanos = Nanos::from_secs(2);
/// How long a last delivery waits for a better worker that is busy.
const LAST_HEAD_START: Nanos = Nanos::from_secs(600);

/// A worker is paused once it has failed this many different records in a row.
const PAUSED_FROM_RECORDS: u32 = 3;
/// How long a failing worker is paused. The pause grows only if there is a healthy worker. If no worker is healthy, the
/// records may be to blame, and long pauses would hold up the good records that follow them.
const BACKOFF: Backoff = Backoff { first: Nanos::from_millis(100), longest: Nanos::from_secs(10) };
/// A worker counts as broken after this many pauses. A worker that takes one record at a time reaches this number with
/// its eighth consecutive failure.
const BROKEN_FROM_PAUSES: u32 = 6;
/// The health checks report a broken worker for this long after its last failure.
const REPORTED_FOR: Nanos = Nanos::from_secs(60);

/// The workers that have fetched from one queue and whose connections are still open.
#[derive(Debug, Default)]
pub struct Roster {
    workers: BTreeMap<u64, Worker>,
}

#[derive(Debug)]
struct Worker {
    account: Account,
    connection: ConnectionId,
    fetched_at: Monotonic,
    standing: Standing,
}

#[derive(Clone, Copy, Debug)]
enum Standing {
    /// The worker's latest acknowledgment accepted a record.
    Proven,
    /// The worker has neither accepted nor failed a record.
    New,
    Failing(Streak),
}

/// A worker's failures since it last accepted a record.
#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    deliveries: u32,
    /// A lower bound on the number of distinct records that failed. A record counts only if its offset is the highest
    /// so far.
    records: u32,
    highest: Option<Offset>,
    pause_count: u32,
    /// When the worker's latest pause began. `pause` is its length.
    paused_at: Monotonic,
    pause: Nanos,
    /// Whether some worker was idle, waiting in a watch, at the time of the latest failure.
    had_idle_workers: bool,
}

/// A delivery that ended without an acceptance and that counts against the record's delivery limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Failure {
    pub offset: Offset,
    /// Whether the worker chose the retry delay itself. Postponing a record may be part of a worker's normal work, so
    /// the worker is not paused for it.
    pub is_postponement: bool,
    pub has_idle_workers: bool,
}

/// The records that one fetch may get.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance {
    pub records_max: u32,
    /// How long a retry must have been due before this worker may get it.
    pub retry_wait: Nanos,
    /// Replaces `retry_wait` for a record's last delivery. `None` if the worker is not outranked.
    pub last_wait: Option<Nanos>,
}

impl Allowance {
    pub const FULL: Self = Self { records_max: u32::MAX, retry_wait: Nanos(0), last_wait: None };
}

/// A worker that fails every record.
#[derive(Clone, Copy, Debug)]
pub struct FailingWorker<'a> {
    pub id: u64,
    pub account: &'a Account,
    pub records: u32,
}

impl Standing {
    /// Returns the worker's failures if the worker counts as broken, and `None` otherwise.
    fn if_broken(&self) -> Option<&Streak> {
        let Self::Failing(streak) = self else { return None };
        (streak.pause_count >= BROKEN_FROM_PAUSES).then_some(streak)
    }

    /// The worker's rank, where lower is better. A worker that crashes on every record always looks new, so a proven
    /// worker ranks ahead of a new one.
    fn rank(&self) -> u64 {
        match self {
            Self::Proven => 0,
            Self::New => 1,
            Self::Failing(streak) => 1 + u64::from(streak.deliveries),
        }
    }
}

impl Roster {
    /// Records a worker's request. Call it before applying the request's acknowledgments.
    pub fn on_fetch(
        &mut self,
        now: Monotonic,
        id: u64,
        connection: ConnectionId,
        subject: &Subject,
    ) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.connection = connection;
            worker.fetched_at = now;
            return;
        }

        if self.workers.len() >= WORKERS_MAX
            && let Some((&silent, _)) =
                self.workers.iter().min_by_key(|(_, worker)| worker.fetched_at)
        {
            self.workers.remove(&silent);
        }
        let account = subject.account();
        self.workers
            .insert(id, Worker { account, connection, fetched_at: now, standing: Standing::New });
    }

    pub(super) fn on_accepted(&mut self, id: Option<u64>) {
        if let Some(worker) = id.and_then(|id| self.workers.get_mut(&id)) {
            worker.standing = Standing::Proven;
        }
    }

    pub(super) fn on_failed(&mut self, now: Monotonic, id: Option<u64>, failure: Failure) {
        let Some(worker) = id.and_then(|id| self.workers.get_mut(&id)) else { return };
        let mut streak = match worker.standing {
            Standing::Failing(streak) => streak,
            Standing::Proven | Standing::New => Streak::default(),
        };
        streak.deliveries = streak.deliveries.saturating_add(1);
        streak.had_idle_workers = failure.has_idle_workers;

        if !failure.is_postponement && streak.highest < Some(failure.offset) {
            streak.highest = Some(failure.offset);
            streak.records = streak.records.saturating_add(1);
        }

        // Records that fail together, as in one batch, cause only one pause.
        if !failure.is_postponement && streak.records >= PAUSED_FROM_RECORDS {
            if streak.paused_at + BACKOFF.first <= now {
                streak.pause_count = streak.pause_count.saturating_add(1);
            }
            if streak.paused_at + streak.pause <= now {
                streak.pause = BACKOFF.next_pause(streak.pause);
            }
            streak.paused_at = now;
        }
        worker.standing = Standing::Failing(streak);
    }

    pub(super) fn on_gone(&mut self, id: u64) {
        self.workers.remove(&id);
    }

    pub fn on_connection_closed(&mut self, closed: ConnectionId) {
        self.workers.retain(|_, worker| worker.connection != closed);
    }

    /// Decides which records a worker may get now. `lease_time` is the queue's setting.
    pub(super) fn allowance(
        &self,
        now: Monotonic,
        id: u64,
        leases: &Leases,
        lease_time: Nanos,
    ) -> Allowance {
        let Some(Worker { standing, .. }) = self.workers.get(&id) else { return Allowance::FULL };
        if matches!(standing, Standing::Proven) {
            return Allowance::FULL;
        }

        // A better worker that has not fetched recently may just be busy in another partition. If the worker that is
        // fetching now is broken, count the silent worker as active for much longer, because waiting is better than
        // using a broken worker.
        let is_broken = standing.if_broken().is_some();
        let silence_max = if is_broken { LAST_HEAD_START } else { lease_time.min(SILENCE_MAX) };
        let has_worker_better_than = |rank: u64| {
            let mut better = self.workers.iter().filter(|(_, other)| other.standing.rank() < rank);
            better.any(|(id, other)| now < other.fetched_at + silence_max || leases.is_holder(*id))
        };
        let is_outranked = has_worker_better_than(standing.rank());
        let Standing::Failing(streak) = standing else {
            // Even for a last delivery, a new worker waits only briefly. The worker is probably healthy, and a retry
            // that waits holds up all later retries.
            let last_wait = is_outranked.then_some(RETRY_HEAD_START);
            return Allowance { last_wait, ..Allowance::FULL };
        };

        let last_wait = is_outranked.then_some(LAST_HEAD_START);
        let retry_wait = if is_outranked {
            RETRY_HEAD_START
        } else if streak.had_idle_workers {
            IDLE_HEAD_START
        } else {
            Nanos(0)
        };

        let records_max = if streak.records < PAUSED_FROM_RECORDS {
            u32::MAX
        } else if now < streak.paused_at + BACKOFF.first {
            0
        } else if has_worker_better_than(Standing::New.rank() + 1) {
            // If another worker is healthy, the failing worker gets only a single record after each pause, as a test of
            // whether that worker has recovered.
            u32::from(streak.paused_at + streak.pause <= now && !leases.is_holder(id))
        } else {
            u32::MAX
        };
        Allowance { records_max, retry_wait, last_wait }
    }

    /// The worker that has failed the most records in a row, if the health checks should report it.
    pub fn worst(&self, now: Monotonic) -> Option<FailingWorker<'_>> {
        let failing = self.workers.iter().filter_map(|(&id, worker)| {
            let &Streak { records, paused_at, .. } = worker.standing.if_broken()?;
            let is_reported = now < paused_at + REPORTED_FOR;
            is_reported.then_some(FailingWorker { id, account: &worker.account, records })
        });
        failing.max_by_key(|worker| worker.records)
    }

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        WORKER_BYTES * self.workers.len()
    }
}
