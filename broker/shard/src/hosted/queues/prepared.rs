//! Leases that a leader commits before a worker asks for them. A quick worker then gets its next record without waiting
//! for a flush, and still holds one record at a time. Decision 13 has the reasons.
//!
//! A deposed leader may still have such leases. They expire before its successor serves a fetch. So no fetch that arrives
//! after the successor has finished a record can get it (I17):
//!
//! ```text
//! old leader:  prepare ──── LIFETIME ────┤
//! new leader:              load ──────── LOAD_WAIT ───────┤ first lease
//! ```

use std::collections::VecDeque;

use corelog_base::io::time::{Monotonic, Nanos, Now};
use corelog_base::planted::{Bug, is_planted};
use corelog_coordinator::queue::{Context, Queue, record_bytes};
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{QueueFetch, QueueRecord};

/// A prepared lease is given back if no worker asks for it within this time.
const LIFETIME_MS: u64 = 50;
/// Time after a load in which a leader leases nothing. The factor allows for clocks of different speed.
pub const LOAD_WAIT: Nanos = Nanos::from_millis(2 * LIFETIME_MS);
/// A change of leaders counts a delivery for each prepared lease, so there are few.
const LEASES_MAX: usize = 16;
/// Total size of the prepared records.
const BYTES_MAX: usize = 64 << 10;

/// The prepared leases of one queue, oldest first. Each has one record.
#[derive(Debug, Default)]
pub struct PreparedLeases {
    /// Each lease and the time at which it was prepared.
    leases: VecDeque<(Now, Grant)>,
    bytes: usize,
}

/// The records of a lease that is not sent yet.
#[derive(Debug, Default)]
pub struct Grant {
    pub id: u64,
    pub records: Vec<QueueRecord>,
    /// The records may be sent once the state partition is committed up to here.
    pub end: Offset,
}

/// The commit that the reply to a fetch waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pipelining {
    /// The reply waits until the whole journal is committed.
    Off,
    /// The reply waits only for the commit of its lease.
    On,
    /// The same, and the next lease is prepared. It shares the commit that the acknowledgments need anyway.
    Preparing,
}

impl Pipelining {
    /// `refused`: the acknowledgments whose lease had ended. A refusal is final, so its reply waits for the commit.
    pub fn of(fetch: &QueueFetch, refused: &[u32]) -> Self {
        if !fetch.pipelined || fetch.records_max > 1 || !refused.is_empty() {
            Self::Off
        } else if fetch.acks.iter().all(|it| it.count == 0) {
            Self::On
        } else {
            Self::Preparing
        }
    }
}

impl Grant {
    /// Leases the next records of the queue. There may be none.
    pub fn new(
        context: &mut Context<'_>,
        queue: &mut Queue,
        records_max: u32,
        bytes_max: usize,
    ) -> Self {
        let id = context.id_of(context.journal.end());
        let records = queue.lease(context, id, records_max, bytes_max);
        Self { id, records, end: context.journal.end() }
    }

    fn bytes(&self) -> usize {
        self.records.iter().map(record_bytes).sum()
    }
}

impl PreparedLeases {
    /// Prepares one lease, if the limits allow it. A record's last delivery is never prepared: a change of leaders would
    /// make the record a dead letter.
    pub fn prepare(&mut self, context: &mut Context<'_>, queue: &mut Queue) {
        if self.leases.len() < LEASES_MAX
            && let Some(record) = queue.peek(context)
            && self.bytes + record_bytes(record) <= BYTES_MAX
            && !queue.has_one_delivery_left(record.offset)
        {
            let mut grant = Grant::new(context, queue, 1, 0);
            if is_planted(Bug::PreparedLeaseSentBeforeCommit) {
                grant.end = Offset(0);
            }
            self.bytes += grant.bytes();
            self.leases.push_back((context.now, grant));
        }
    }

    /// Gives back all leases if the oldest is too old or has ended. Younger ones would overtake its record. Call this before
    /// each [`Self::take`].
    pub fn expire(&mut self, context: &mut Context<'_>, queue: &mut Queue) {
        let Some((prepared_at, oldest)) = self.leases.front() else { return };
        // The monotonic clock stands still while a machine is suspended.
        let is_old = self.next_expiry().is_some_and(|at| at <= context.now.monotonic)
            || prepared_at.wall.0.abs_diff(context.now.wall.0) > LIFETIME_MS;
        if is_old || !oldest.records.iter().all(|it| queue.is_held(oldest.id, it)) {
            if is_planted(Bug::ExpiredPreparedLeaseKept) {
                self.take();
            }
            self.give_back_all(context, queue);
        }
    }

    pub fn give_back_all(&mut self, context: &mut Context<'_>, queue: &mut Queue) {
        while let Some(grant) = self.take() {
            queue.give_back(context, grant.id, grant.records);
        }
    }

    pub fn take(&mut self) -> Option<Grant> {
        let (_, grant) = self.leases.pop_front()?;
        self.bytes -= grant.bytes();
        Some(grant)
    }

    pub fn next_expiry(&self) -> Option<Monotonic> {
        self.leases.front().map(|it| it.0.monotonic + Nanos::from_millis(LIFETIME_MS))
    }

    pub fn count(&self) -> usize {
        self.leases.len()
    }

    /// Estimate of heap bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
