//! The jobs that the application holds. The worker renews their leases until the jobs are acked or detached.
//!
//! All times are on the client's clock. The worker measures a lease from the time of the request, so the actual lease
//! lasts at least as long as the worker assumes.

use std::collections::{BTreeMap, BTreeSet};

use super::Receipt;
use crate::engine::step::time::MILLIS;
use crate::engine::{Monotonic, RequestId};

/// Maximum interval between lease renewals. A renewal also tells the broker that the worker has reconnected, so this
/// interval is well below the worker's grace period.
const RENEWAL_NANOS_MAX: u64 = 1_000 * MILLIS;

#[derive(Debug, Default)]
pub(super) struct Held {
    jobs: BTreeMap<Receipt, HeldJob>,
    /// The isolated job, if the application holds one. A job is isolated if it may have crashed earlier workers.
    /// Brokers give a worker only one such job at a time.
    isolated: Option<Receipt>,
    /// When the next batch of renewals is due. `None` if the worker held no job at the time of the previous batch.
    renew_at: Option<Monotonic>,
    /// The calls that wait for the loss of a lease.
    watchers: BTreeMap<RequestId, Receipt>,
    /// Lower bound on the time at which the first watched lease ends.
    watch_at: Option<Monotonic>,
    /// Jobs whose detachment has not been reported to the broker yet. An ack often follows immediately, which makes the
    /// report unnecessary.
    detached: BTreeSet<Receipt>,
    /// When the jobs in `detached` are reported to the broker.
    detach_at: Monotonic,
}

/// A lease, as described by the reply that granted it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub length_ms: u32,
    /// The lease is guaranteed to last until this time.
    pub ends_at: Monotonic,
    pub is_isolated: bool,
}

#[derive(Debug)]
struct HeldJob {
    terms: Terms,
    /// When the job reaches `processing_max` and renewals stop. `None` after that, while the lease runs out.
    renewed_until: Option<Monotonic>,
}

/// The result of one batch of renewals.
#[derive(Debug, Default)]
pub(super) struct DueRenewals {
    /// The jobs to renew, keyed by lease length in ms.
    pub renewals: BTreeMap<u32, Vec<Receipt>>,
    /// The jobs that have just reached `processing_max`.
    pub overdue: Vec<Receipt>,
}

impl Terms {
    /// Time between renewals. It is short enough that the lease survives two failed renewals in a row.
    fn renewal_nanos(&self) -> u64 {
        (u64::from(self.length_ms) * MILLIS / 4).clamp(MILLIS, RENEWAL_NANOS_MAX)
    }

    /// When the next renewal is due. This time may be in the past.
    fn stale_at(&self) -> Monotonic {
        let start = self.ends_at.0.saturating_sub(u64::from(self.length_ms) * MILLIS);
        Monotonic(start).after(self.renewal_nanos())
    }
}

impl Held {
    pub fn insert(&mut self, receipt: Receipt, terms: Terms, renewed_until: Monotonic) {
        let at = terms.stale_at().min(renewed_until);
        self.renew_at = Some(self.renew_at.map_or(at, |planned| planned.min(at)));
        self.isolated = terms.is_isolated.then_some(receipt).or(self.isolated);
        self.jobs.insert(receipt, HeldJob { terms, renewed_until: Some(renewed_until) });
    }

    /// Called when the job is acked or its lease is lost.
    pub fn remove(&mut self, receipt: Receipt) {
        self.jobs.remove(&receipt);
        self.detached.remove(&receipt);
        self.isolated.take_if(|isolated| *isolated == receipt);
        if !self.watchers.is_empty() {
            self.watch_at = Some(Monotonic(0));
        }
    }

    /// Stops renewing a job. The broker is notified at `at`, unless the job is acked first.
    pub fn detach(&mut self, receipt: Receipt, at: Monotonic) {
        self.remove(receipt);
        if self.detached.is_empty() {
            self.detach_at = at;
        }
        self.detached.insert(receipt);
    }

    /// Takes the detached jobs that are due by `now`.
    pub fn take_detached(&mut self, now: Monotonic) -> Vec<Receipt> {
        match self.detach_at <= now {
            true => std::mem::take(&mut self.detached).into_iter().collect(),
            false => Vec::new(),
        }
    }

    /// Called when a broker has confirmed that the lease lasts until `ends_at`.
    pub fn on_renewed(&mut self, receipt: Receipt, ends_at: Monotonic) {
        if let Some(HeldJob { terms, .. }) = self.jobs.get_mut(&receipt) {
            terms.ends_at = terms.ends_at.max(ends_at);
        }
    }

    /// Returns the renewals that are due. A failed renewal is not retried, because the next batch includes another one.
    pub fn take_due_renewals(&mut self, now: Monotonic) -> Option<DueRenewals> {
        self.renew_at.take_if(|at| *at <= now)?;
        let mut due = DueRenewals::default();
        for (&receipt, job) in &mut self.jobs {
            let Some(until) = job.renewed_until else { continue };
            if until <= now {
                job.renewed_until = None;
                due.overdue.push(receipt);
                // Stop counting the job as isolated, so that a hung handler does not keep the worker from taking other
                // jobs.
                self.isolated.take_if(|isolated| *isolated == receipt);
                continue;
            }
            // Also include the jobs that will need a renewal soon, so that batches of renewals are at least half a
            // period apart.
            let (period, stale_at) = (job.terms.renewal_nanos(), job.terms.stale_at());
            let mut next = now.after(period);
            if stale_at <= now.after(period / 2) || job.is_renewed_by_hand(now) {
                due.renewals.entry(job.terms.length_ms).or_default().push(receipt);
            } else {
                next = next.min(stale_at);
            }
            self.renew_at = Some(self.renew_at.map_or(next, |planned| planned.min(next)));
        }
        Some(due)
    }

    /// The time until which the lease is guaranteed to last, or `None` if it has ended.
    pub fn ends_at(&self, receipt: Receipt) -> Option<Monotonic> {
        self.jobs.get(&receipt).map(|job| job.terms.ends_at)
    }

    pub fn has_isolated(&self) -> bool {
        self.isolated.is_some()
    }

    pub fn watch(&mut self, call: RequestId, receipt: Receipt) {
        self.watchers.insert(call, receipt);
        self.watch_at = Some(Monotonic(0));
    }

    /// Removes a call that waits for the loss of a lease. Returns whether the call was still waiting.
    pub fn unwatch(&mut self, call: RequestId) -> bool {
        self.watchers.remove(&call).is_some()
    }

    /// Takes the calls whose lease has ended or may have ended.
    pub fn take_watchers(&mut self, now: Monotonic) -> Vec<RequestId> {
        if self.watch_at.take_if(|at| *at <= now).is_none() {
            return Vec::new();
        }
        let ends_at = |receipt: &Receipt| self.jobs.get(receipt).map(|job| job.terms.ends_at);
        let ended = self.watchers.extract_if(.., |_, receipt| ends_at(receipt) <= Some(now));
        let calls = ended.map(|(call, _)| call).collect();
        self.watch_at = self.watchers.values().filter_map(ends_at).min();
        calls
    }

    pub fn watchers(&self) -> impl Iterator<Item = RequestId> {
        self.watchers.keys().copied()
    }

    pub fn next_deadline(&self) -> Option<Monotonic> {
        let detach_at = (!self.detached.is_empty()).then_some(self.detach_at);
        [self.renew_at, self.watch_at, detach_at].into_iter().flatten().min()
    }
}

impl HeldJob {
    /// Whether the application has renewed the lease beyond its normal length. The job is still included in periodic
    /// renewals, because a renewal also tells the broker that the worker has reconnected.
    fn is_renewed_by_hand(&self, now: Monotonic) -> bool {
        self.terms.ends_at > now.after(u64::from(self.terms.length_ms) * MILLIS)
    }
}
