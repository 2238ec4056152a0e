//! The requests of a worker. They travel as admin requests about a partition, which find its leader.

use super::Receipt;
use super::acks::PendingAck;
use super::state::{Demand, Worker};
use crate::engine::context::Retry;
use crate::engine::time::MILLIS;
use crate::engine::{AdminReply, AdminRequest, Effect, Monotonic, RequestId};
use crate::{Error, ErrorCode, Refusal};
use corelog_protocol::message::{
    QueueConfigure, QueueDescribe, QueueFetch, QueueFetchReply, QueueReply, QueueRequest,
    QueueWatch,
};

/// A leader answers within 3.4 s, even if it cannot commit.
const REQUEST_NANOS: u64 = 4_000 * MILLIS;
const WATCH_MS_MAX: u64 = 2_000;
/// Pause of a partition after a failed request.
const PAUSE_NANOS: u64 = 100 * MILLIS;
/// A worker stays so long with one partition, where its answers and its next fetch share a flush.
const TURN_NANOS: u64 = 50 * MILLIS;
/// Longest time that records wait for an application which has canceled its call.
const UNCLAIMED_NANOS_MAX: u64 = 5_000 * MILLIS;
/// Longest time between two looks for new partitions.
const DESCRIBE_NANOS_MAX: u64 = 5_000 * MILLIS;

const WRONG_KIND: Error = Error::Protocol("answer of the wrong kind");

/// A partition, as a worker sees it.
#[derive(Debug, Default)]
pub(super) struct Source {
    state: SourceState,
    not_before: Monotonic,
    failing_since: Option<Monotonic>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum SourceState {
    #[default]
    Unknown,
    /// A watch is in flight, or the queue is being created.
    Asking,
    HasRecords,
    /// An overdue fetch no longer holds up fetches from other partitions.
    Fetching {
        overdue_at: Monotonic,
    },
}

#[derive(Debug)]
pub(super) enum Sent {
    Watch,
    Fetch(Vec<PendingAck>),
    Acks(Vec<PendingAck>),
    /// Asks partition 0 for the settings, with which a partition that lacks the queue creates it.
    Settings,
    Create,
}

impl<T> Worker<'_, T> {
    /// Sends the requests that are due, and sets the timer.
    pub(super) fn advance(&mut self) {
        let now = self.cx.now;
        self.return_unclaimed();
        let mut wake_at = None;
        let mut wake = |at: Option<Monotonic>| {
            wake_at = [wake_at, at.filter(|at| *at > now)].into_iter().flatten().min();
        };
        if let Demand::Records(count) = self.state.demand {
            self.find_partitions();
            wake(self.fetch(count));
            wake(self.watch());
        }
        let mut open = self.state.acks.first_unsent_partition(0);
        while let Some(partition) = open {
            wake(self.send_acks(partition));
            open = partition
                .checked_add(1)
                .and_then(|next| self.state.acks.first_unsent_partition(next));
        }
        if !self.state.drains.is_empty() && self.state.is_drained() {
            let done = |request| Effect::Answered { request, answer: Ok(AdminReply::Done) };
            self.effects.extend(self.state.drains.drain(..).map(done));
        }
        wake(self.state.fetched.front().map(|it| it.0));
        let timer = |at| (at, Retry::Member(self.id));
        if let Some(before) = std::mem::replace(&mut self.state.wake_at, wake_at) {
            self.cx.retries.remove(&timer(before));
        }
        self.cx.retries.extend(wake_at.map(timer));
    }

    /// Sends the answers for a partition, unless they linger. Returns the time at which they are due.
    fn send_acks(&mut self, partition: u32) -> Option<Monotonic> {
        let at = self.acks_due_at(partition);
        while at <= self.cx.now && self.state.acks.has_unsent(partition) {
            self.send_fetch(partition, 0, Sent::Acks);
        }
        self.state.acks.has_unsent(partition).then_some(at)
    }

    /// When a request about answers may leave. It lingers only while the application is busy, and may soon fetch anyway.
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

    /// Fetches from one partition, unless a fetch is in flight. Returns when that fetch is overdue.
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
            // An answer may free a key or a lease, and needs a request anyway.
            let is_worth_a_try = source.state == SourceState::Unknown && state.acks.has_unsent(it);
            source.not_before <= now && (source.state == SourceState::HasRecords || is_worth_a_try)
        })?;
        if partition != last || until <= now {
            state.turn = (partition, now.after(TURN_NANOS));
        }
        let overdue_at = now.after(self.cx.config.suspect_nanos);
        state.sources[partition as usize].state = SourceState::Fetching { overdue_at };
        self.send_fetch(partition, count, Sent::Fetch);
        Some(overdue_at)
    }

    /// Watches the partitions whose state is unknown. Returns the end of the next pause.
    fn watch(&mut self) -> Option<Monotonic> {
        // A broker that owes an answer for longer is suspected.
        let wait_ms =
            (self.cx.config.suspect_nanos / MILLIS * 4 / 5).clamp(10, WATCH_MS_MAX) as u32;
        for partition in 0..self.state.sources.len() {
            let source = &mut self.state.sources[partition];
            if source.state == SourceState::Unknown && source.not_before <= self.cx.now {
                source.state = SourceState::Asking;
                let watch = QueueWatch {
                    queue: self.state.config.queue.clone(),
                    wait_ms,
                    ..QueueWatch::default()
                };
                self.send(partition as u32, QueueRequest::Watch(watch), Sent::Watch);
            }
        }
        self.state.sources.iter().map(|it| it.not_before).filter(|at| *at > self.cx.now).min()
    }

    fn send_fetch(&mut self, partition: u32, records_max: u32, sent: fn(Vec<PendingAck>) -> Sent) {
        let (acks, pending) = self.state.acks.take(partition);
        let fetch = QueueFetch {
            queue: self.state.config.queue.clone(),
            acks,
            records_max,
            ..QueueFetch::default()
        };
        self.send(partition, QueueRequest::Fetch(fetch), sent(pending));
    }

    fn send(&mut self, partition: u32, request: QueueRequest, sent: Sent) {
        let asked = if matches!(sent, Sent::Settings) { 0 } else { partition };
        let request = AdminRequest::queue(&self.state.config.topic, asked, request);
        let id =
            self.cx.request(Some(self.id), request, self.cx.now.after(REQUEST_NANOS), self.effects);
        self.state.in_flight.insert(id, (partition, sent));
    }

    pub(in crate::engine) fn on_answer(
        &mut self,
        request: RequestId,
        answer: Result<AdminReply, Error>,
    ) {
        let Some((partition, sent)) = self.state.in_flight.remove(&request) else { return };
        let reply = answer.and_then(|reply| match reply {
            AdminReply::Queue(reply) => Ok(reply),
            _ => Err(WRONG_KIND),
        });
        match (sent, reply) {
            (Sent::Watch, Ok(QueueReply::Fetch(reply))) => self.on_supply(partition, reply.more),
            (Sent::Fetch(acks), Ok(QueueReply::Fetch(reply))) => {
                self.on_acknowledged(partition, acks, &reply);
                self.on_supply(partition, reply.more);
                self.on_records(partition, reply);
            }
            (Sent::Acks(acks), Ok(QueueReply::Fetch(reply))) => {
                self.on_acknowledged(partition, acks, &reply)
            }
            (Sent::Watch, Err(Error::Refused(it))) if it.code == ErrorCode::UnknownQueue => {
                self.ask_settings(partition)
            }
            (Sent::Settings, Ok(QueueReply::Describe(mut reply))) => match reply.queues.pop() {
                Some(status) => {
                    let create = QueueConfigure {
                        settings: status.settings,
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

    fn ask_settings(&mut self, partition: u32) {
        let config = &self.state.config;
        let request = match self.state.has_seen_queue {
            true => QueueRequest::Describe(QueueDescribe {
                queue: config.queue.clone(),
                ..QueueDescribe::default()
            }),
            false => QueueRequest::Configure(config.creation()),
        };
        self.send(partition, request, Sent::Settings);
    }

    fn on_supply(&mut self, partition: u32, has_records: bool) {
        self.state.has_seen_queue = true;
        self.state.error.take_if(|it| it.partition == Some(partition));
        if let Some(source) = self.state.sources.get_mut(partition as usize) {
            source.state = if has_records { SourceState::HasRecords } else { SourceState::Unknown };
            source.failing_since = None;
        }
    }

    fn on_records(&mut self, partition: u32, reply: QueueFetchReply) {
        // The application gets a record only while most of its lease is left.
        let until = self.cx.now.after(
            (u64::from(reply.lease_ms) * MILLIS / 4).clamp(PAUSE_NANOS, UNCLAIMED_NANOS_MAX),
        );
        for record in reply.records {
            let receipt = Receipt { partition, offset: record.offset, lease: reply.lease };
            self.state.lease_ms = reply.lease_ms;
            self.state.fetched.push_back((until, (receipt, record)));
            self.wake_application();
        }
    }

    fn on_acknowledged(&mut self, partition: u32, acks: Vec<PendingAck>, reply: &QueueFetchReply) {
        for (position, pending) in (0..).zip(acks) {
            let error = reply.refused.binary_search(&position).is_ok().then(|| Error::LeaseEnded {
                topic: self.state.config.topic.as_str().into(),
                partition,
                offset: pending.ack.first,
            });
            self.state.acks.finish(pending, error, self.effects);
        }
    }

    fn on_failed(&mut self, partition: u32, sent: Sent, error: Error) {
        // A worker builds only valid requests, so a malformed one was damaged on its way.
        let is_damaged = matches!(&error, Error::Refused(it) if it.code == ErrorCode::Malformed);
        let (now, is_temporary) =
            (self.cx.now, error.may_retry() || !error.is_definite() || is_damaged);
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
            match is_temporary && now < pending.deadline {
                true => self.state.acks.push(partition, pending),
                false => self.state.acks.finish(pending, Some(error.clone()), self.effects),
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
