//! A worker's requests. They are sent as admin requests for a partition, which routes them to its leader.

use std::collections::BTreeSet;

use corelog_protocol::message::{
    AckAction, LEASE_MS_MAX, LeaseEnd, QueueConfigure, QueueDescribe, QueueDescribeReply,
    QueueFetch, QueueFetchReply, QueueReply, QueueRequest, QueueWatch, WORKER_GRACE_MS,
};

use super::acks::PendingAck;
use super::fetch_numbers::FetchNumbers;
use super::held::Terms;
use super::state::{Demand, Fetched, SettingsCheck, Worker};
use super::{QueueConfig, Receipt};
use crate::engine::cluster::context::Retry;
use crate::engine::step::time::MILLIS;
use crate::engine::{AdminReply, AdminRequest, Effect, Monotonic, RequestId};
use crate::error::WRONG_KIND;
use crate::{Error, ErrorCode, Refusal};

/// Request timeout. A leader replies within 3.4 s, even if it cannot commit.
const REQUEST_NANOS: u64 = 4_000 * MILLIS;
const WATCH_MS_MAX: u64 = 2_000;
/// If a queue has more partitions than this, the wait doubles after each watch that finds nothing, up to a minute.
const SHORT_WATCHES_MAX: usize = 8;
const LONG_WATCH_MS_MAX: u32 = 60_000;
/// Backoff for a partition after a failed request.
const PAUSE_NANOS: u64 = 100 * MILLIS;
/// How long a worker keeps fetching from one partition before it moves on. While the worker stays on a partition, its
/// acks and its next fetch can share one fsync.
const TURN_NANOS: u64 = 50 * MILLIS;
/// Maximum interval between checks for new partitions.
const DESCRIBE_NANOS_MAX: u64 = 5_000 * MILLIS;

/// A partition, as a worker sees it.
#[derive(Debug, Default)]
pub(super) struct Source {
    state: SourceState,
    not_before: Monotonic,
    /// The end of the fetch backoff. This backoff applies only to fetches, because renewals must not be delayed.
    fetch_not_before: Monotonic,
    failing_since: Option<Monotonic>,
    fetches: FetchNumbers,
    /// How long the latest watch was allowed to wait, in ms. Reset to 0 when the partition has records.
    watch_ms: u32,
}

impl Source {
    /// The earliest time for the next fetch.
    fn ready_at(&self) -> Monotonic {
        self.not_before.max(self.fetch_not_before)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum SourceState {
    #[default]
    Unknown,
    /// A watch is in flight, or the queue is being created.
    Asking,
    HasRecords,
    /// A fetch is in flight. Once that fetch is overdue, the worker may fetch from other partitions.
    Fetching {
        overdue_at: Monotonic,
    },
}

#[derive(Debug)]
pub(super) struct InFlight {
    partition: u32,
    pub sent: Sent,
    /// No broker can have received the request before this time.
    made_at: Monotonic,
    /// Set if the request is the first to report lost fetches. See `WorkerState::unreported`.
    pub report_deadline: Option<Monotonic>,
}

#[derive(Debug)]
pub(super) enum Sent {
    /// Asks partition 0 for the settings, to compare them with the requested ones.
    Check,
    Watch,
    Fetch(Vec<PendingAck>),
    Acks(Vec<PendingAck>),
    /// Asks partition 0 for the settings, in order to create the queue in a partition that lacks it.
    Settings,
    Create,
}

impl<T> Worker<'_, T> {
    /// Sends the requests that are due, and sets the timer.
    pub(crate) fn advance(&mut self) {
        let now = self.cx.now;
        self.return_unclaimed();
        self.keep_leases();
        let mut wake_at = None;
        let mut wake = |at: Option<Monotonic>| {
            wake_at = [wake_at, at.filter(|at| *at > now)].into_iter().flatten().min();
        };
        if let Demand::Records(count) = self.state.demand {
            self.find_partitions();
            if self.state.settings_check == SettingsCheck::Done {
                wake(self.fetch(count));
                wake(self.watch());
            } else {
                wake(self.check_settings());
            }
        }
        let mut open = self.state.acks.first_unsent_partition(0);
        while let Some(partition) = open {
            wake(self.send_acks(partition));
            open = partition
                .checked_add(1)
                .and_then(|next| self.state.acks.first_unsent_partition(next));
        }
        wake(self.report_lost_fetches());
        if !self.state.drains.is_empty() && self.state.is_drained() {
            let answer = self.state.abandoned.clone().map_or(Ok(AdminReply::Done), Err);
            let done = |request| Effect::Answered { request, answer: answer.clone() };
            self.effects.extend(self.state.drains.drain(..).map(done));
            self.state.drain_deadline = None;
        }
        wake(self.state.drain_deadline);
        wake(self.state.fetched.front().map(|first| first.return_at));
        wake(self.state.held.next_deadline());
        let timer = |at| (at, Retry::Member(self.id));
        if let Some(before) = std::mem::replace(&mut self.state.wake_at, wake_at) {
            self.cx.retries.remove(&timer(before));
        }
        self.cx.retries.extend(wake_at.map(timer));
    }

    /// Sends a partition's acks, unless they are still lingering. Returns the time at which the lingering acks are due.
    fn send_acks(&mut self, partition: u32) -> Option<Monotonic> {
        let at = self.acks_due_at(partition);
        while at <= self.cx.now && self.state.acks.has_unsent(partition) {
            self.send_fetch(partition, 0, Sent::Acks);
        }
        self.state.acks.has_unsent(partition).then_some(at)
    }

    /// Reports each partition's lost fetches, unless another request has already carried the report. Returns the time
    /// at which the next report is due.
    fn report_lost_fetches(&mut self) -> Option<Monotonic> {
        let mut next = None;
        for partition in self.state.unreported.keys().copied().collect::<Vec<_>>() {
            let source = self.state.sources.get(partition as usize);
            match source.map(|source| source.not_before).filter(|at| *at > self.cx.now) {
                Some(at) => next = Some(next.map_or(at, |next: Monotonic| next.min(at))),
                None => self.send_fetch(partition, 0, Sent::Acks),
            }
        }
        next
    }

    /// Requests the queue's settings, if the check is due and partition 0 is not in backoff. Returns the time at which
    /// that backoff ends.
    fn check_settings(&mut self) -> Option<Monotonic> {
        let not_before = self.state.sources.first()?.not_before;
        if self.state.settings_check == SettingsCheck::Due && not_before <= self.cx.now {
            self.state.settings_check = SettingsCheck::InFlight;
            self.send(0, self.description(), Sent::Check);
        }
        Some(not_before)
    }

    fn description(&self) -> QueueRequest {
        let queue = self.state.config.queue.clone();
        QueueRequest::Describe(QueueDescribe { queue, ..QueueDescribe::default() })
    }

    /// The earliest time at which a partition's acks may be sent. Acks linger only while the application is busy,
    /// because the application may soon fetch again, and the fetch can then carry them.
    fn acks_due_at(&self, partition: u32) -> Monotonic {
        let linger_until = self.state.acks.linger_until;
        let at = if self.state.demand == Demand::None { linger_until } else { self.cx.now };
        self.state.sources.get(partition as usize).map_or(at, |it| it.not_before.max(at))
    }

    fn find_partitions(&mut self) {
        let count = self.cx.topics[self.state.topic].partition_count.max(1);
        self.state.sources.resize_with(count as usize, Source::default);
        if self.state.describe_at <= self.cx.now {
            self.state.describe_at =
                self.cx.now.after(self.cx.config.topic_nanos_max.min(DESCRIBE_NANOS_MAX));
            self.cx.describe_topic(self.state.topic);
        }
    }

    /// Fetches from one partition, unless a fetch is already in flight. Returns the time at which the fetch in flight
    /// becomes overdue.
    fn fetch(&mut self, count: u32) -> Option<Monotonic> {
        let (now, state) = (self.cx.now, &mut *self.state);
        for source in &state.sources {
            match source.state {
                SourceState::Fetching { overdue_at } if overdue_at > now => {
                    return Some(overdue_at);
                }
                _ => {}
            }
        }
        let ((last, until), partitions) = (state.turn, state.sources.len() as u32);
        let first = last + u32::from(until <= now);
        let partition = (first..first + partitions).map(|it| it % partitions).find(|&it| {
            let source = &state.sources[it as usize];
            // If there are acks to send to this partition, a request is needed anyway, so make it a fetch. An ack may
            // also unblock a key or free a lease, which makes more records available.
            let is_worth_a_try = source.state == SourceState::Unknown && state.acks.has_unsent(it);
            source.ready_at() <= now && (source.state == SourceState::HasRecords || is_worth_a_try)
        })?;
        if partition != last || until <= now {
            state.turn = (partition, now.after(TURN_NANOS));
        }
        let overdue_at = now.after(self.cx.config.suspect_nanos);
        state.sources[partition as usize].state = SourceState::Fetching { overdue_at };
        self.send_fetch(partition, count, Sent::Fetch);
        Some(overdue_at)
    }

    /// Watches the partitions whose state is unknown. Returns the time at which the next backoff ends.
    fn watch(&mut self) -> Option<Monotonic> {
        // Keep the wait below `suspect_nanos`, because the client suspects a broker of having failed if a reply takes
        // longer than that.
        let short_ms =
            (self.cx.config.suspect_nanos / MILLIS * 4 / 5).clamp(10, WATCH_MS_MAX) as u32;
        let is_wide = self.state.sources.len() > SHORT_WATCHES_MAX;
        let mut leaders = BTreeSet::new();

        for partition in 0..self.state.sources.len() {
            // One watch per leader always stays short, so that long watches do not delay the detection of an
            // unresponsive broker.
            let place = self.cx.topics.partition(self.state.topic, partition as u32);
            let may_wait_long = is_wide && !leaders.insert(place.map(|place| place.connection));
            let source = &mut self.state.sources[partition];
            if source.state == SourceState::Unknown && source.not_before <= self.cx.now {
                source.state = SourceState::Asking;
                let wait_ms_max = if may_wait_long { LONG_WATCH_MS_MAX } else { short_ms };
                source.watch_ms = (2 * source.watch_ms).clamp(short_ms, wait_ms_max);
                let watch = QueueWatch {
                    queue: self.state.config.queue.clone(),
                    wait_ms: source.watch_ms,
                    ..QueueWatch::default()
                };
                self.send(partition as u32, QueueRequest::Watch(watch), Sent::Watch);
            }
        }
        self.state.sources.iter().map(Source::ready_at).filter(|at| *at > self.cx.now).min()
    }

    fn send_fetch(&mut self, partition: u32, records_max: u32, sent: fn(Vec<PendingAck>) -> Sent) {
        let (acks, pending) = self.state.acks.take(partition);
        let mut fetch = QueueFetch {
            queue: self.state.config.queue.clone(),
            acks,
            records_max,
            worker: self.state.worker_id,
            holds_isolated: self.state.held.has_isolated(),
            ..QueueFetch::default()
        };
        if let Some(Source { fetches, .. }) = self.state.sources.get_mut(partition as usize) {
            (fetch.lost_start, fetch.lost_end) = (fetches.lost().start, fetches.lost().end);
            if records_max > 0 {
                fetch.number = fetches.begin();
            }
        }
        self.send(partition, QueueRequest::Fetch(fetch), sent(pending));
    }

    fn send(&mut self, partition: u32, request: QueueRequest, sent: Sent) {
        let asked = if matches!(sent, Sent::Settings) { 0 } else { partition };
        let is_fetch = matches!(request, QueueRequest::Fetch(_));
        let report_deadline = is_fetch.then(|| self.state.unreported.remove(&partition)).flatten();
        let request = AdminRequest::queue(&self.state.config.topic, asked, request);
        let long_wait = request
            .long_wait_nanos(self.cx.config.suspect_nanos.min(WATCH_MS_MAX * MILLIS))
            .unwrap_or(0);
        let deadline = self.cx.now.after(REQUEST_NANOS + long_wait);
        let id = self.cx.request(Some(self.id), request, deadline, self.effects);
        let made_at = self.cx.now;
        self.state.in_flight.insert(id, InFlight { partition, sent, made_at, report_deadline });
    }

    pub(in crate::engine) fn on_answer(
        &mut self,
        request: RequestId,
        answer: Result<AdminReply, Error>,
    ) {
        let Some(request) = self.state.in_flight.remove(&request) else { return };
        let InFlight { partition, sent, made_at, report_deadline } = request;
        let reply = answer.and_then(|reply| match reply {
            AdminReply::Queue(reply) => Ok(reply),
            _ => Err(WRONG_KIND),
        });
        if let Err(error) = &reply {
            self.note_lost_fetch(partition, &sent, error, report_deadline);
        }
        match (sent, reply) {
            (Sent::Check, Ok(QueueReply::Describe(reply))) => {
                self.state.settings_check = SettingsCheck::Done;
                self.compare_settings(&reply);
            }
            (Sent::Watch, Ok(QueueReply::Fetch(reply))) => self.on_supply(partition, reply.more),
            (Sent::Fetch(acks), Ok(QueueReply::Fetch(reply))) => {
                self.on_acknowledged(partition, acks, made_at, &reply);
                self.on_supply(partition, reply.more);
                self.on_records(partition, made_at, reply);
            }
            (Sent::Acks(acks), Ok(QueueReply::Fetch(reply))) => {
                self.on_acknowledged(partition, acks, made_at, &reply)
            }
            (Sent::Watch, Err(Error::Refused(it))) if it.code == ErrorCode::UnknownQueue => {
                self.ask_settings(partition)
            }
            (Sent::Settings, Ok(QueueReply::Describe(reply))) => match reply.queues.first() {
                Some(status) => {
                    // Another worker may have created the queue since the check.
                    if !self.state.has_seen_queue {
                        self.compare_settings(&reply);
                    }
                    let create = QueueConfigure {
                        settings: status.stored_settings(),
                        ..self.state.config.creation()
                    };
                    self.send(partition, QueueRequest::Configure(create), Sent::Create);
                }
                None => {
                    let refusal = Refusal {
                        message: "the queue was deleted".into(),
                        ..Refusal::new(ErrorCode::UnknownQueue)
                    };
                    self.on_failed(partition, Sent::Settings, Error::Refused(refusal));
                }
            },
            (Sent::Create, Ok(QueueReply::Describe(_))) => self.on_supply(partition, false),
            (sent, reply) => self.on_failed(partition, sent, reply.err().unwrap_or(WRONG_KIND)),
        }
    }

    fn compare_settings(&mut self, reply: &QueueDescribeReply) {
        let Some(actual) = reply.queues.first().and_then(|status| status.settings.as_ref()) else {
            return;
        };
        self.state.has_seen_queue = true;
        if let Err(error) = self.state.config.check_chosen_settings(actual) {
            self.state.error = Some(self.state.config.error(None, error));
            self.wake_application();
        }
    }

    /// Schedules a report of lost fetches after a request has failed. A report is needed if the request was a fetch
    /// that may have leased jobs, or if the request was carrying such a report itself.
    fn note_lost_fetch(
        &mut self,
        partition: u32,
        sent: &Sent,
        error: &Error,
        mut report_deadline: Option<Monotonic>,
    ) {
        let (now, is_stopping) = (self.cx.now, self.state.is_stopping());
        report_deadline
            .take_if(|deadline| !error.is_temporary() || is_stopping && *deadline <= now);
        let Some(source) = self.state.sources.get_mut(partition as usize) else { return };
        if matches!(sent, Sent::Fetch(_)) && !error.is_definite() {
            source.fetches.on_lost();
            report_deadline = Some(now.after(self.cx.config.request_nanos_max));
        }
        self.state.unreported.extend(report_deadline.map(|deadline| (partition, deadline)));
    }

    fn ask_settings(&mut self, partition: u32) {
        let request = match self.state.has_seen_queue {
            true => self.description(),
            false => QueueRequest::Configure(self.state.config.creation()),
        };
        self.send(partition, request, Sent::Settings);
    }

    fn on_supply(&mut self, partition: u32, has_records: bool) {
        self.state.has_seen_queue = true;
        self.state.error.take_if(|it| it.partition == Some(partition));
        if let Some(source) = self.state.sources.get_mut(partition as usize) {
            source.state = if has_records { SourceState::HasRecords } else { SourceState::Unknown };
            source.failing_since = None;
            if has_records {
                source.watch_ms = 0;
            }
        }
    }

    fn on_records(&mut self, partition: u32, made_at: Monotonic, reply: QueueFetchReply) {
        let now = self.cx.now;
        if let Some(source) = self.state.sources.get_mut(partition as usize) {
            source.fetches.on_answered();
            // The leader has records, but is saving them for other workers: either the records are isolated because
            // they may have crashed a worker, or this worker has failed too often. Back off before fetching again.
            if reply.records.is_empty() && reply.more {
                source.fetch_not_before = now.after(PAUSE_NANOS);
            }
        }
        // Measure the lease from the request, not from the arrival of the reply. If this process was suspended, the
        // reply may have been waiting in the socket for a long time.
        let began_at = made_at.after(u64::from(reply.waited_ms) * MILLIS).min(now);
        let length = u64::from(reply.lease_ms) * MILLIS;
        let (length_ms, is_isolated) = (reply.lease_ms, reply.is_isolated);
        let terms = Terms { length_ms, ends_at: began_at.after(length), is_isolated };
        // Hand a record to the application only while there is still time to renew its lease. If the connection has
        // closed in the meantime, the broker keeps the lease only for the worker's grace period. Use the shorter of the
        // lease time and the grace period.
        let safe_nanos = length.min(u64::from(WORKER_GRACE_MS) * MILLIS) / 4 * 3;
        let return_at = began_at.after(safe_nanos).min(now.after((length / 4).max(PAUSE_NANOS)));
        let first_at = self.state.fetched.partition_point(|other| other.return_at <= return_at);
        for (at, record) in (first_at..).zip(reply.records) {
            let receipt = Receipt { partition, offset: record.offset, lease: reply.lease };
            self.state.lease_ms = reply.lease_ms;
            self.state.fetched.insert(at, Fetched { return_at, terms, leased: (receipt, record) });
            self.wake_application();
        }
    }

    fn on_acknowledged(
        &mut self,
        partition: u32,
        acks: Vec<PendingAck>,
        made_at: Monotonic,
        reply: &QueueFetchReply,
    ) {
        for (position, pending) in (0..).zip(acks) {
            let (offset, time_ms) = (pending.ack.first, pending.ack.time_ms.min(LEASE_MS_MAX));
            let receipt = Receipt { partition, offset, lease: pending.ack.lease };
            let refusal = reply.refusal_at(position);
            if refusal.is_some() {
                self.state.held.remove(receipt);
            } else if pending.ack.action == AckAction::Renew {
                self.state.held.on_renewed(receipt, made_at.after(u64::from(time_ms) * MILLIS));
            }
            let QueueConfig { topic, queue, .. } = &self.state.config;
            let cause = refusal.filter(|cause| !pending.has_succeeded_before(*cause));
            // Log a warning, because an application that does not wait for its acks would otherwise never learn that a
            // job is running twice.
            if let Some(cause @ (LeaseEnd::Expired | LeaseEnd::WorkerGone)) = cause
                && pending.ack.action == AckAction::Accept
            {
                tracing::warn!(topic, queue, %receipt, %cause, "a job was accepted after its lease had ended");
            }
            let error = cause.map(|cause| Error::LeaseEnded {
                topic: topic.as_str().into(),
                partition,
                offset,
                cause,
            });
            self.state.acks.finish(pending, error, self.effects);
        }
    }

    fn on_failed(&mut self, partition: u32, sent: Sent, error: Error) {
        let (now, is_temporary) = (self.cx.now, error.is_temporary());
        if matches!(sent, Sent::Check) {
            self.state.settings_check = SettingsCheck::Due;
        }
        if let Some(source) = self.state.sources.get_mut(partition as usize) {
            source.not_before = now.after(PAUSE_NANOS);
            if !matches!(sent, Sent::Acks(_)) {
                source.state = SourceState::Unknown;
                let failing = now.since(*source.failing_since.get_or_insert(now));
                if !is_temporary || failing >= self.cx.config.request_nanos_max {
                    source.failing_since = None;
                    self.state.error =
                        Some(self.state.config.error(Some(partition), error.clone()));
                    self.wake_application();
                }
            }
        }
        let (Sent::Fetch(acks) | Sent::Acks(acks)) = sent else { return };
        for mut pending in acks {
            pending.unknown =
                pending.unknown.or_else(|| (!error.is_definite()).then(|| error.clone()));
            let has_limit = pending.ack.action == AckAction::Renew || self.state.is_stopping();
            match is_temporary && !(has_limit && pending.deadline <= now) {
                true => self.state.acks.push(partition, pending),
                false => {
                    if is_temporary && pending.ack.action != AckAction::Renew {
                        self.state.abandoned.get_or_insert_with(|| error.clone());
                    }
                    self.state.acks.finish(pending, Some(error.clone()), self.effects)
                }
            }
        }
    }

    fn wake_application(&mut self) {
        if let Demand::Records(_) = self.state.demand {
            self.state.demand = Demand::None;
            self.effects.push(Effect::Readable { consumer: self.id });
        }
    }
}
