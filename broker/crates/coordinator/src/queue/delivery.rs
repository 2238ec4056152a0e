//! The lease lifecycle. How a lease ends determines whether the delivery counts against the record's delivery limit.
//!
//! A lease belongs to its worker, not to the leader: it is stored in the journal, and the next leader honors it. A
//! detached lease has no worker, and ends only with an acknowledgment or at its deadline.
//!
//! | The lease ends by | The delivery counts | Then the record is |
//! | --- | --- | --- |
//! | a release | yes | retried after its backoff, or rejected at the delivery limit |
//! | the expiry of a detached lease | yes | retried immediately, or rejected at the limit |
//! | a worker's death or silence, before the last delivery | yes | retried immediately after delivery 1, and isolated after a later one |
//! | the same, in the last delivery | no | isolated |
//! | the same, in the last delivery of an isolated record | yes | rejected |
//! | a return, a lost reply or an operator | no | retried immediately |
//!
//! A worker that dies may hold many records, but at most one of them caused the death. Suspect records are therefore
//! isolated: a worker receives only one of them at a time. A record is dead-lettered after a worker's death only if it
//! was isolated. If a worker dies during a record's first delivery, the record is isolated only if the limit is 1. Most
//! deaths are restarts of the worker's host, and the records should run concurrently again afterwards.

use std::ops::Range;

use corelog_base::invariant;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_base::offset_set::word_of;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{AckAction, LEASE_MS_MAX, LeaseEnd, QueueAck, QueueRecord};

use super::due::{precision_ms, round_down};
use super::leases::Expiry;
use super::record::{
    ATTEMPTS_MAX, Attempt, AttemptWord, Lease, Outcome, RANGES_MAX, Record, Stage, push_range,
};
use super::roster::{Allowance, Failure};
use super::{ATTEMPTS_MIN, Availability, Context, Journal, Queue};

/// The worker that asks for records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Fetcher {
    /// `None` requests a detached lease, which is not tied to a worker.
    pub worker: Option<u64>,
    /// The number that the worker assigned to this fetch.
    pub number: u64,
    /// The worker already holds an isolated record, so it does not get a second one.
    pub holds_isolated: bool,
}

/// A new lease with its records.
#[derive(Debug, Default)]
pub struct Grant {
    pub id: u64,
    pub length_ms: u32,
    pub is_isolated: bool,
    pub records: Vec<QueueRecord>,
}

/// The acknowledgments that were rejected because their lease had ended.
#[derive(Debug, Default)]
pub struct Refused {
    /// The positions of the rejected acknowledgments, counted across all offsets in the request.
    pub positions: Vec<u32>,
    pub causes: Vec<LeaseEnd>,
}

/// New states of records.
type Changes = Vec<(Offset, Attempt)>;

impl Queue {
    /// Restarts the timer of each lease inherited from an earlier leader. Each lease gets its full length again, so
    /// that two brokers' clocks never have to be compared.
    pub(super) fn resume_leases(&mut self, cx: &Context<'_>) {
        for word in self.progress.attempts.words() {
            let Stage::Held(lease) = word.attempt.stage else { continue };
            let deadline = cx.now.monotonic + Nanos::from_millis(lease.length_ms.into());
            for offset in word.offsets() {
                self.leases.insert(offset, lease);
                self.leases.extend(offset, lease.id, deadline);
            }
        }
    }

    /// Whether records are available to a worker that holds no isolated record.
    pub fn availability(&self, cx: &Context<'_>) -> Availability {
        self.availability_for(cx, Fetcher::default())
    }

    pub fn availability_for(&self, cx: &Context<'_>, fetcher: Fetcher) -> Availability {
        self.availability_within(cx, fetcher, self.allowance(cx, fetcher))
    }

    fn allowance(&self, cx: &Context<'_>, fetcher: Fetcher) -> Allowance {
        let Some(worker) = fetcher.worker else { return Allowance::FULL };
        let lease_time = Nanos::from_millis(self.settings().lease_ms.into());
        self.roster.allowance(cx.now.monotonic, worker, &self.leases, lease_time)
    }

    /// The failed record that this worker would get now. Isolated records go first.
    fn next_failed(&self, now: Wall, fetcher: Fetcher, allowance: Allowance) -> Option<Offset> {
        let last_wait = |offset| allowance.last_wait.filter(|_| self.has_one_retry_left(offset));
        if let Some(isolated) = self.failed.first_isolated()
            && !fetcher.holds_isolated
            && last_wait(isolated).is_none()
        {
            return Some(isolated);
        }

        let retry = self.failed.first_retry().filter(|retry| retry.due <= now)?;
        let wait = last_wait(retry.offset).unwrap_or(allowance.retry_wait);
        (now.0.abs_diff(retry.due.0) >= wait.as_millis()).then_some(retry.offset)
    }

    fn has_one_retry_left(&self, offset: Offset) -> bool {
        let next_delivery = self.progress.deliveries(offset).saturating_add(1);
        (2..=next_delivery).contains(&self.settings().deliveries_max)
    }

    fn availability_within(
        &self,
        cx: &Context<'_>,
        fetcher: Fetcher,
        allowance: Allowance,
    ) -> Availability {
        let now = cx.now.wall;
        match self.next_failed(now, fetcher, allowance) {
            _ if allowance.records_max == 0 => Availability::Empty,
            _ if self.leases.count() >= self.settings().leases_max as usize => Availability::Empty,
            Some(retry) if self.failed.get(retry).is_some() => Availability::Ready,
            Some(_) => Availability::Reading,
            None if !self.has_room(cx) && self.progress.attempts.count() >= ATTEMPTS_MIN => {
                Availability::Empty
            }
            None if self.window.available(now).next().is_some() => Availability::Ready,
            None if self.window.may_find_more(now) => Availability::Reading,
            None => Availability::Empty,
        }
    }

    /// The known records that are due and can be leased, in delivery order.
    pub fn available(&self, now: Wall) -> impl Iterator<Item = Offset> {
        let room = (self.settings().leases_max as usize).saturating_sub(self.leases.count());
        self.failed.due(now).chain(self.window.available(now)).take(room)
    }

    /// The record that this worker would get now.
    fn peek(
        &self,
        cx: &Context<'_>,
        fetcher: Fetcher,
        allowance: Allowance,
    ) -> Option<&QueueRecord> {
        if self.availability_within(cx, fetcher, allowance) != Availability::Ready {
            return None;
        }
        match self.next_failed(cx.now.wall, fetcher, allowance) {
            Some(retry) => self.failed.get(retry),
            None => self.window.get(self.window.available(cx.now.wall).next()?),
        }
    }

    /// Leases records. The lease cannot expire until [`Self::on_delivered`] has been called.
    pub fn lease(
        &mut self,
        cx: &mut Context<'_>,
        fetcher: Fetcher,
        records_max: u32,
        bytes_max: usize,
    ) -> Grant {
        let id = cx.next_lease_id();
        let length_ms = self.settings().lease_ms;
        let allowance = self.allowance(cx, fetcher);
        let is_isolated = self
            .peek(cx, fetcher, allowance)
            .is_some_and(|next| self.failed.is_isolated(next.offset));
        let Fetcher { worker, number: fetch, .. } = fetcher;
        let lease = Lease { id, worker, fetch, length_ms, is_isolated };
        // An isolated record is delivered alone, so that it can be blamed if its worker dies.
        let records_max = records_max.min(if is_isolated { 1 } else { allowance.records_max });

        let mut records = Vec::new();
        let mut ranges = Vec::new();
        let mut bytes = 0;
        while records.len() < records_max as usize
            && let Some(next) = self.peek(cx, fetcher, allowance)
        {
            let offset = next.offset;
            // Stop if the queue is out of memory. `availability` applies the same limit, but cannot count the records
            // in this lease, whose attempts are not stored yet.
            if !self.has_room(cx) && records.len() as u64 >= ATTEMPTS_MIN {
                break;
            }
            // The first record is leased regardless of its size, because a large record would otherwise block the
            // queue.
            bytes += next.heap_bytes();
            if bytes > bytes_max && !records.is_empty() {
                break;
            }

            let Some(record) = self.window.take(offset).or_else(|| self.failed.pop(offset)) else {
                break;
            };
            self.leases.insert(offset, lease);
            invariant!(self.leases.count() <= self.settings().leases_max as usize);
            push_range(&mut ranges, offset..offset.next());
            let deliveries = self.progress.deliveries(offset).saturating_add(1);
            records.push(QueueRecord { deliveries, ..record });
        }

        // Journal the lease so that the next leader honors it.
        for chunk in ranges.chunks(RANGES_MAX) {
            self.write(cx.journal, Record::Granted { lease, ranges: chunk.into() });
        }
        Grant { id, length_ms, is_isolated, records }
    }

    /// Called when the reply that carries this grant is sent. Starts the lease timer.
    pub fn on_delivered(&mut self, now: Monotonic, grant: &Grant) {
        let divisor = if is_planted(Bug::LeaseEndsEarly) { 2 } else { 1 };
        let deadline = now + Nanos::from_millis((grant.length_ms / divisor).into());
        for record in &grant.records {
            self.leases.extend(record.offset, grant.id, deadline);
        }
    }

    /// Ends a lease whose reply was never sent.
    pub fn give_back(&mut self, now: Wall, journal: &mut Journal, grant: Grant) {
        let mut returned = Changes::new();
        for record in grant.records {
            let offset = record.offset;
            if self.leases.get(offset, grant.id).is_some() {
                returned.push((offset, self.uncounted(now, offset)));
                self.keep_failed(offset, || record);
            }
        }
        self.write_attempts(journal, &returned, None);
    }

    /// Ends the leases that were granted in replies that the worker never received.
    ///
    /// The worker names the lost fetches, because a list of the leases that it still holds would be wrong as soon as a
    /// later reply overtook the list. A lost fetch stays lost, so a late report is harmless.
    pub fn on_replies_lost(&mut self, cx: &mut Context<'_>, worker: u64, fetches: Range<u64>) {
        let lost = self.leases.held_by(worker, fetches);
        let returned: Changes =
            lost.map(|offset| (offset, self.uncounted(cx.now.wall, offset))).collect();
        self.write_attempts(cx.journal, &returned, None);
    }

    /// Applies a worker's acknowledgments.
    pub fn acknowledge(
        &mut self,
        cx: &mut Context<'_>,
        worker: Option<u64>,
        acks: &[QueueAck],
    ) -> Refused {
        let mut refused = Refused::default();
        let mut accepted = Vec::new();
        let mut failed = Changes::new();
        // The modified leases. A later acknowledgment in the same request may still end them.
        let mut changed = Vec::new();

        let offsets = acks.iter().flat_map(|ack| ack.offsets().map(move |offset| (ack, offset)));
        for (position, (ack, offset)) in (0..).zip(offsets) {
            // Kafka share consumers have no lease ids, so their leases are looked up by worker.
            let lease = match ack.lease {
                0 => worker.and_then(|worker| self.leases.get_of_worker(offset, worker)),
                id => self.leases.get(offset, id),
            };
            let Some(lease) = lease else {
                let is_known = (1..cx.next_lease_id()).contains(&ack.lease);
                let cause = self.progress.revocations.cause(ack.lease, offset);
                refused.positions.push(position);
                refused.causes.push(if is_known { cause } else { LeaseEnd::Unknown });
                continue;
            };

            let now = cx.now.wall;
            match ack.action {
                AckAction::Accept => push_range(&mut accepted, offset..offset.next()),
                AckAction::Release => {
                    self.note_failure(cx.now.monotonic, lease.worker, offset, ack.time_ms > 0);
                    failed.push((offset, self.released(now, offset, ack)));
                }
                AckAction::Reject => {
                    failed.push((offset, self.rejected(offset, ack.reason.clone())))
                }
                AckAction::Return => failed.push((offset, self.uncounted(now, offset))),
                AckAction::Renew | AckAction::Detach => {
                    let new = self.keep_lease(cx.now.monotonic, offset, lease, ack);
                    changed.extend((new != lease).then_some((offset, lease.id)));
                }
            }
            // End the lease immediately, so that a second acknowledgment of this offset in the same request is
            // rejected.
            if ack.action.is_final() {
                self.leases.end(offset..offset.next());
            }
        }

        // A single accepted record shows that the worker is not broken, whatever its other acknowledgments say.
        if !accepted.is_empty() {
            self.roster.on_accepted(worker);
        }

        // A refused acknowledgment or a renewal may write no journal record, so without a barrier nothing would stop a
        // deposed leader from replying. The barrier makes the reply wait for a commit.
        if !refused.positions.is_empty() || acks.iter().any(|ack| !ack.action.is_final()) {
            cx.write_barrier();
        }

        let held = |(offset, id)| {
            let stage = Stage::Held(self.leases.get(offset, id)?);
            Some((offset, Attempt { deliveries: self.progress.deliveries(offset), stage }))
        };
        failed.extend(changed.into_iter().filter_map(held));
        self.finish(cx, Outcome::Accepted, &accepted);
        self.write_attempts(cx.journal, &failed, None);
        refused
    }

    fn note_failure(
        &mut self,
        now: Monotonic,
        worker: Option<u64>,
        offset: Offset,
        is_postponement: bool,
    ) {
        let has_idle_workers = self.interest.has_idle_workers;
        self.roster.on_failed(now, worker, Failure { offset, is_postponement, has_idle_workers });
    }

    /// Renews or detaches a lease, and returns the updated lease.
    fn keep_lease(
        &mut self,
        now: Monotonic,
        offset: Offset,
        mut lease: Lease,
        ack: &QueueAck,
    ) -> Lease {
        if ack.action == AckAction::Detach {
            lease.worker = None;
        } else {
            let asked_ms = if ack.time_ms > 0 { ack.time_ms } else { self.settings().lease_ms };
            let length_ms = asked_ms.min(LEASE_MS_MAX);
            lease.length_ms = lease.length_ms.max(length_ms);
            self.leases.extend(offset, lease.id, now + Nanos::from_millis(length_ms.into()));
        }
        self.leases.update(offset, lease);
        lease
    }

    pub(super) fn expire_leases(&mut self, cx: &mut Context<'_>) {
        let mut expired = Changes::new();
        while let Some(Expiry { at, offset }) = self.leases.next_expiry()
            && at <= cx.now.monotonic
        {
            self.leases.end(offset..offset.next());
            let worker = self.lease_of(offset).and_then(|lease| lease.worker);
            self.note_failure(cx.now.monotonic, worker, offset, false);
            expired.push((offset, self.abandoned(cx.now.wall, offset, "the lease expired")));
        }
        self.write_attempts(cx.journal, &expired, Some(LeaseEnd::Expired));
    }

    /// Ends the leases of a worker that did not reconnect after its connection closed.
    pub fn on_worker_gone(&mut self, cx: &mut Context<'_>, worker: u64) {
        self.roster.on_gone(worker);
        let abandoned = |offset| (offset, self.abandoned(cx.now.wall, offset, "the worker died"));
        let ended: Changes = self.leases.held_by(worker, 0..u64::MAX).map(abandoned).collect();
        self.write_attempts(cx.journal, &ended, Some(LeaseEnd::WorkerGone));
    }

    /// Whether this worker has a lease that is not detached.
    pub fn is_holder(&self, worker: u64) -> bool {
        self.leases.is_holder(worker)
    }

    /// Postpones all deadlines to make up for a period in which the leader could not process renewals.
    pub fn prolong_leases(&mut self, time: Nanos) {
        self.leases.prolong(time);
    }

    /// On behalf of an operator, makes a range's leased and retrying records due immediately. Returns the number of
    /// such records.
    pub(super) fn release_now(&mut self, cx: &mut Context<'_>, offsets: Range<Offset>) -> u64 {
        let now = cx.now.wall;
        let mut leased = Changes::new();
        let mut retrying = Vec::new();
        for mut word in self.progress.attempts.words_in(offsets) {
            match word.attempt.stage {
                Stage::Held(_) => leased
                    .extend(word.offsets().map(|offset| (offset, self.uncounted(now, offset)))),
                Stage::Released { .. } => {
                    word.attempt.stage = retry(now, 0);
                    retrying.push(word);
                }
                _ => {}
            }
        }
        self.write_attempts(cx.journal, &leased, Some(LeaseEnd::Withdrawn));
        for chunk in retrying.chunks(ATTEMPTS_MAX) {
            self.write(cx.journal, Record::AttemptWords { words: chunk.into() });
        }
        if !retrying.is_empty() {
            self.reschedule_failed();
        }
        let count = |word: &AttemptWord| u64::from(word.bits.count_ones());
        leased.len() as u64 + retrying.iter().map(count).sum::<u64>()
    }

    /// Whether the record is rejected if its current delivery fails. A limit of 0 means unlimited deliveries.
    fn is_last_delivery(&self, offset: Offset) -> bool {
        (1..=self.progress.deliveries(offset)).contains(&self.settings().deliveries_max)
            && !is_planted(Bug::DeliveryLimitIgnored)
    }

    fn lease_of(&self, offset: Offset) -> Option<Lease> {
        self.progress.attempts.get(offset)?.lease()
    }

    /// The state of a record that is returned unprocessed: due immediately, with its delivery count decremented.
    fn uncounted(&self, now: Wall, offset: Offset) -> Attempt {
        let is_isolated = self.lease_of(offset).is_some_and(|lease| lease.is_isolated);
        let stage = if is_isolated { Stage::Isolated } else { retry(now, 0) };
        Attempt { deliveries: self.progress.deliveries(offset).saturating_sub(1), stage }
    }

    fn rejected(&self, offset: Offset, reason: String) -> Attempt {
        Attempt { deliveries: self.progress.deliveries(offset), stage: Stage::Rejecting { reason } }
    }

    /// The state of a record after its worker has reported a failure. If the delay is 0, the queue's backoff applies.
    fn released(&self, now: Wall, offset: Offset, ack: &QueueAck) -> Attempt {
        if self.is_last_delivery(offset) {
            let cause =
                if ack.reason.is_empty() { "the worker released the record" } else { &ack.reason };
            return self.rejected(offset, limit_reached(cause));
        }
        let deliveries = self.progress.deliveries(offset);
        let delay_ms = if ack.time_ms > 0 { ack.time_ms } else { self.backoff_ms(deliveries) };
        Attempt { deliveries, stage: retry(now, delay_ms) }
    }

    /// The state of a record whose worker never acknowledged it.
    pub(super) fn abandoned(&self, now: Wall, offset: Offset, cause: &str) -> Attempt {
        let deliveries = self.progress.deliveries(offset);
        let lease = self.lease_of(offset);
        let was_isolated = lease.is_some_and(|lease| lease.is_isolated);
        let is_detached = lease.is_none_or(|lease| lease.worker.is_none());
        if !self.is_last_delivery(offset) {
            let isolates = was_isolated || !is_detached && deliveries > 1;
            let stage = if isolates { Stage::Isolated } else { retry(now, 0) };
            Attempt { deliveries, stage }
        } else if was_isolated || is_detached {
            self.rejected(offset, limit_reached(cause))
        } else {
            // Another of the worker's records may be to blame, so repeat this record's last delivery in isolation.
            Attempt { deliveries: deliveries - 1, stage: Stage::Isolated }
        }
    }

    fn backoff_ms(&self, deliveries: u32) -> u32 {
        let factor = if is_planted(Bug::BackoffIgnored) {
            0
        } else {
            2u32.saturating_pow(deliveries.saturating_sub(1))
        };
        self.settings().backoff_ms.saturating_mul(factor).min(self.settings().backoff_ms_max)
    }

    /// Stores the new states of leased records, and ends their leases unless the records stay held. If the worker did
    /// not give up the records voluntarily, `revoked` states the cause.
    pub(super) fn write_attempts(
        &mut self,
        journal: &mut Journal,
        changes: &[(Offset, Attempt)],
        revoked: Option<LeaseEnd>,
    ) {
        for (offset, attempt) in changes.iter().filter(|(_, attempt)| attempt.lease().is_none()) {
            let (index, bit) = word_of(*offset);
            self.leases.end(*offset..offset.next());
            self.failed.schedule(&self.clock, index, bit, &attempt.stage);
        }
        for chunk in changes.chunks(ATTEMPTS_MAX) {
            let attempts = chunk.into();
            let record = match revoked {
                Some(cause) => Record::Revoked { cause, attempts },
                None => Record::Attempts { attempts },
            };
            self.write(journal, record);
        }
    }
}

/// The stage of a record that is due after a delay. A long delay is extended by up to 1/64, so that records have equal
/// states if they fail at about the same time.
fn retry(now: Wall, delay_ms: u32) -> Stage {
    let unit_ms = precision_ms(delay_ms.into());
    let delay_ms = delay_ms.saturating_add(unit_ms as u32 - 1);
    Stage::Released { at: round_down(now, unit_ms), delay_ms }
}

fn limit_reached(cause: &str) -> String {
    format!("delivery limit reached: {cause}")
}
