//! The queue workload. Workers accept, release, reject, renew, detach, stall, leave and crash. A supervisor starts
//! them, and reads the status of the queues after the faults. One queue consumes the dead letters of the others.

use core::time::Duration;
use std::collections::BTreeMap;

use corelog::Offset;
use corelog::engine::{
    Ack, AdminRequest, ConsumerId, QueueConfig, QueueError, Receipt, RequestId, Worker,
};
use corelog_protocol::frame::FrameHeader;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::queue_headers::{DELAY_MS, NOT_BEFORE_MS, ORIGIN};
use corelog_protocol::message::{
    LeaseEnd, QueueDescribe, QueueRecord, QueueReply, QueueRequest, QueueSettings, QueueStatus,
    TopicSettings,
};

use super::{Role, topic_name, topic_number};
use crate::check::history::{Kept, PartitionRef};
use crate::check::queues::{Moment, QueueCheck};
use crate::check::record::{RecordId, read_value};
use crate::trace::{Checked, Violation};
use crate::world::Cx;
use crate::world::plan::{Plan, Theme};

const MILLIS: u64 = 1_000_000;
const LEASE: u64 = 200 * MILLIS;
/// A lease that outlasts both a failover and the grace period of a crashed worker.
const LONG_LEASE: u64 = 8_000 * MILLIS;
const DEAD_LETTERS: &str = "jobs.dead";
const WORKERS_MAX: usize = 8;
/// Time limit after the faults for every queue to finish all records.
const RECOVERY: u64 = 30_000 * MILLIS;

#[derive(Debug, Default)]
pub struct Queues {
    /// A queue's name is its index. The last queue reads the dead letters.
    configs: Vec<QueueConfig>,
    /// The workers that have neither left nor crashed, by client.
    workers: BTreeMap<usize, Application>,
    /// Checkers, by queue and partition number.
    checks: BTreeMap<(usize, u32), QueueCheck>,
    /// The latest status, and the time at which it was requested.
    audits: BTreeMap<(usize, u32), (u64, QueueStatus)>,
    /// Pending requests, by stream and correlation id.
    asked: BTreeMap<(usize, u64), (QueueRequest, Moment)>,
}

#[derive(Debug)]
struct Application {
    id: ConsumerId,
    queue: usize,
    held: Vec<Receipt>,
    /// The final acknowledgments whose outcome is still pending.
    answered: BTreeMap<RequestId, Receipt>,
}

impl Queues {
    fn draw_queues(&mut self, cx: &mut Cx) {
        for number in 0..cx.plan().queues {
            let settings = QueueSettings {
                lease_ms: (if cx.chance(1, 3) { LONG_LEASE } else { LEASE } / MILLIS) as u32,
                deliveries_max: cx.below(5) as u32,
                leases_max: 16 << cx.below(5),
                backoff_ms: 20,
                backoff_ms_max: 100,
                delay_ms: 30 * u32::from(cx.chance(1, 4)),
                order_by_key: cx.chance(1, 2),
                dead_letter_topic: DEAD_LETTERS.into(),
                window_bytes: (8 << (10 + 2 * cx.below(4))).max(cx.plan().window_bytes_min()),
            };
            let topic = topic_name(cx.below(cx.plan().topics.len() as u64) as usize);
            // Without renewals, the leases of a stalled worker expire.
            let processing_max = Duration::from_nanos(LEASE * cx.below(4) / 2);
            let queue = number.to_string();
            self.configs.push(
                QueueConfig::named(&topic, &queue)
                    .settings(settings)
                    .processing_max(processing_max),
            );
        }
        let settings = QueueSettings {
            lease_ms: (LEASE / MILLIS) as u32,
            deliveries_max: 0,
            ..QueueSettings::default()
        };
        let letters = QueueConfig::named(DEAD_LETTERS, &cx.plan().queues.to_string());
        self.configs.push(letters.settings(settings));
    }

    pub fn supervisor_work(&mut self, cx: &mut Cx, client: usize) {
        if self.configs.is_empty() {
            self.draw_queues(cx);
        }
        let has_letters = cx.checks().commits.expired.state().topic(DEAD_LETTERS).is_some();
        for queue in 0..cx.plan().queues + usize::from(has_letters) {
            if self.workers.values().all(|it| it.queue != queue) {
                self.add_worker(cx, queue);
            }
        }
        if !cx.is_ending() {
            self.disturb_workers(cx);
            let pause = 1 + cx.below(120 * MILLIS);
            return cx.plan_work(client, pause);
        }
        for (queue, place) in self.queue_places(cx) {
            let request = QueueRequest::Describe(QueueDescribe {
                queue: queue.to_string(),
                oldest_max: 3,
                ..QueueDescribe::default()
            });
            cx.ask(client, AdminRequest::queue(&topic_name(place.topic), place.partition, request));
        }
        cx.plan_work(client, 400 * MILLIS);
    }

    /// Returns every combination of a planned queue and one of its partitions.
    fn queue_places(&self, cx: &Cx) -> Vec<(usize, PartitionRef)> {
        let all = self.configs.iter().enumerate().flat_map(|(queue, config)| {
            let places =
                cx.places().into_iter().filter(|it| Some(it.topic) == topic_number(&config.topic));
            places.map(move |place| (queue, place))
        });
        all.collect()
    }

    fn disturb_workers(&mut self, cx: &mut Cx) {
        let count = self.workers.len();
        let chosen = cx.below(count as u64) as usize;
        let Some(&client) = self.workers.keys().nth(chosen) else { return };
        match cx.below(16) {
            0..=5 if count < WORKERS_MAX => self.add_worker(cx, chosen % cx.plan().queues),
            6 => self.end_worker(cx, client),
            7 => {
                cx.count("workers crashed");
                cx.with_client(client, |engine, now, effects| engine.close(now, effects));
                self.workers.remove(&client);
            }
            _ => {}
        }
    }

    fn add_worker(&mut self, cx: &mut Cx, queue: usize) {
        let (client, config) = (cx.add_client(Role::Worker, |_| {}), self.configs[queue].clone());
        let id = cx
            .with_client(client, |engine, _, _| engine.add_worker(config))
            .expect("the settings are valid");
        self.workers
            .insert(client, Application { id, queue, held: Vec::new(), answered: BTreeMap::new() });
        cx.plan_work(client, 1);
    }

    fn end_worker(&mut self, cx: &mut Cx, client: usize) {
        cx.count("workers left");
        self.with_worker(cx, client, |worker| worker.end());
        self.workers.remove(&client);
    }

    fn with_worker<R>(
        &mut self,
        cx: &mut Cx,
        client: usize,
        act: impl FnOnce(&mut Worker<'_, RecordId>) -> R,
    ) -> Option<R> {
        let id = self.workers.get(&client)?.id;
        cx.with_client(client, |engine, now, effects| engine.worker(now, id, effects, act))
    }

    /// Acknowledges the records that the application holds, and requests more.
    pub fn worker_work(&mut self, cx: &mut Cx, client: usize) {
        let Some(application) = self.workers.get_mut(&client) else { return };
        let (queue, mut held) = (application.queue, std::mem::take(&mut application.held));
        let is_calm = cx.is_ending() || queue == cx.plan().queues;
        let renews = !is_calm && !held.is_empty() && cx.chance(1, 8);
        if renews {
            cx.count("leases renewed");
            self.with_worker(cx, client, |worker| worker.ack(&held, &Ack::Renew(None)));
        } else {
            for receipt in held.drain(..) {
                let ack = match cx.below(24) {
                    _ if is_calm => Ack::Accept,
                    0..=2 => Ack::Release(None),
                    3 => Ack::Reject("drawn".into()),
                    4 => Ack::Return,
                    _ => Ack::Accept,
                };
                let call = self.with_worker(cx, client, |worker| worker.ack(&[receipt], &ack));
                (self.workers.entry(client))
                    .and_modify(|it| it.answered.extend(call.zip(Some(receipt))));
            }
            if cx.chance(1, 16) {
                self.with_worker(cx, client, |worker| worker.flush());
            }
            let count = if is_calm { 500 } else { 1 << cx.below(6) };
            match self.with_worker(cx, client, |worker| worker.take(count)).flatten() {
                Some(Ok(leased)) => {
                    leased
                        .iter()
                        .for_each(|(receipt, record)| self.on_job(cx, queue, *receipt, record));
                    held = leased.into_iter().map(|it| it.0).collect();
                }
                Some(Err(error)) => self.on_queue_error(cx, client, &error),
                None => return,
            }
        }
        self.workers.entry(client).and_modify(|it| it.held = held);
        let stalls = !is_calm && cx.chance(1, if renews { 2 } else { 12 });
        let pause = if stalls { 1 + cx.below(LEASE * 3 / 2) } else { cx.draw_delay(8 * MILLIS) };
        cx.plan_work(client, pause);
    }

    /// Checks that a worker reports an acknowledgment as durable only after a leader has confirmed it.
    pub fn on_answer_ended(
        &mut self,
        cx: &mut Cx,
        client: usize,
        call: RequestId,
        is_durable: bool,
    ) {
        let Some(application) = self.workers.get_mut(&client) else { return };
        let queue = application.queue;
        if let Some(receipt) = application.answered.remove(&call).filter(|_| is_durable) {
            let check = self.queue_check(cx, queue, receipt.partition);
            let checked = check.on_completed(receipt.offset, receipt.lease);
            self.check_unless_unreadable(cx, checked);
        }
    }

    /// Compares a job, or a dead letter, with the record that was sent.
    fn on_job(&mut self, cx: &mut Cx, queue: usize, receipt: Receipt, record: &QueueRecord) {
        let (mut queue, mut partition, mut offset) = (queue, receipt.partition, receipt.offset);
        if let Some(origin) = record.header(ORIGIN) {
            let numbers: Vec<u64> = origin.split('/').filter_map(|it| it.parse().ok()).collect();
            (queue, partition, offset) =
                (numbers[0] as usize, numbers[1] as u32, Offset(numbers[2]));
            cx.count("checked dead letters");
            self.queue_check(cx, queue, partition).dead_letters.insert(offset);
        }
        let value = record
            .value
            .as_deref()
            .or_else(|| record.headers.first()?.value.as_deref())
            .unwrap_or_default();
        let checked =
            match (read_value(value, &mut Vec::new()), topic_number(&self.configs[queue].topic)) {
                (Some(id), Some(topic)) => cx.checks_mut().history.on_seen(
                    id,
                    value.len(),
                    PartitionRef { topic, partition },
                    offset.0,
                ),
                _ => Err(Violation::new(
                    "I10",
                    format!("queue {queue} delivers bytes that no producer sent: {receipt}"),
                )),
            };
        cx.check(checked);
    }

    fn on_queue_error(&mut self, cx: &mut Cx, client: usize, error: &QueueError) {
        cx.line(|| format!("client {client}: {error}"));
        if error.error.may_retry() || !error.error.is_definite() {
            return;
        }
        self.check_unless_unreadable(cx, Err(Violation::new("queues", error.to_string())));
        self.end_worker(cx, client);
    }

    fn queue_check(&mut self, cx: &Cx, queue: usize, partition: u32) -> &mut QueueCheck {
        let config = &self.configs[queue];
        let plan = topic_number(&config.topic).map(|topic| cx.plan().topics.get(topic));
        let may_expire = plan.is_some_and(|plan| {
            plan.is_none_or(|plan| ![Kept::default(), kept_for_queues()].contains(&plan.kept))
        });
        self.checks
            .entry((queue, partition))
            .or_insert_with(|| QueueCheck::new(config.settings.clone(), may_expire))
    }

    fn check_unless_unreadable(&mut self, cx: &mut Cx, checked: Checked) {
        if !has_unreadable_records(cx) {
            cx.check(checked);
        }
    }

    pub fn overhear_request(
        &mut self,
        cx: &mut Cx,
        stream: usize,
        header: &FrameHeader,
        frame: &[u8],
    ) {
        let Ok(request) =
            QueueRequest::decode(header.kind, header.control(frame).unwrap_or_default())
        else {
            return;
        };
        if let QueueRequest::Fetch(fetch) = &request
            && let Some((queue, partition)) = queue_key(cx, &fetch.queue, fetch.partition)
        {
            self.queue_check(cx, queue, partition).on_request(fetch);
        }
        self.asked.insert((stream, header.correlation), (request, moment(cx)));
    }

    pub fn overhear_answer(
        &mut self,
        cx: &mut Cx,
        stream: usize,
        header: &FrameHeader,
        control: &[u8],
    ) {
        let Some((request, asked)) = self.asked.remove(&(stream, header.correlation)) else {
            return;
        };
        let sent = moment(cx);
        match (request, QueueReply::decode(header.kind, control)) {
            (QueueRequest::Fetch(fetch), Ok(QueueReply::Fetch(reply))) => {
                let Some((queue, partition)) = queue_key(cx, &fetch.queue, fetch.partition) else {
                    return;
                };
                cx.line(|| {
                    let records: Vec<_> =
                        reply.records.iter().map(|it| (it.offset.0, it.deliveries)).collect();
                    format!(
                        "{fetch:?}: refused {:?}, lease {} on {records:?}",
                        reply.refused, reply.lease
                    )
                });
                let repeated = reply.causes.iter().filter(|cause| **cause == LeaseEnd::Answered);
                cx.count_many("answers repeated", repeated.count() as u64);
                cx.count_many("jobs isolated", reply.is_isolated.into());
                cx.count_many("checked I17 deliveries", reply.records.len() as u64);
                let checked =
                    self.queue_check(cx, queue, partition).on_reply(&fetch, asked, &reply, sent);
                self.check_unless_unreadable(cx, checked);
            }
            (QueueRequest::Describe(it), Ok(QueueReply::Describe(mut reply))) => {
                let audit = reply.queues.pop().map(|status| (asked.now, status));
                if let Some((queue, partition)) = queue_key(cx, &it.queue, it.partition)
                    && let Some((_, status)) = &audit
                {
                    let checked = self.queue_check(cx, queue, partition).on_status(status);
                    self.check_unless_unreadable(cx, checked);
                }
                self.audits.extend(queue_key(cx, &it.queue, it.partition).zip(audit));
            }
            _ => {}
        }
    }

    /// Whether audits within the last `waited` ns show that all records are finished, and that each was accepted, has a
    /// dead letter, or may have expired. Reports a violation if that takes too long.
    pub fn have_recovered(&mut self, cx: &mut Cx, waited: u64) -> bool {
        for (queue, place) in self.queue_places(cx) {
            let end = if has_unreadable_records(cx) {
                0
            } else {
                cx.checks().history.end_at_least(place)
            };
            let unexplained = self.queue_check(cx, queue, place.partition).first_unexplained(end);
            let audit = self.audits.get(&(queue, place.partition));
            let is_finished = audit
                .is_some_and(|(at, status)| at + waited > cx.now() && status.unfinished() == 0);
            if is_finished && unexplained.is_none() {
                continue;
            }
            if waited > RECOVERY {
                let text = format!(
                    "queue {queue} of {place:?}: first offset without a fate: {unexplained:?}; {audit:?}"
                );
                cx.violated(Violation::new(if is_finished { "I17" } else { "stuck" }, text));
            }
            return false;
        }
        if let Some(worker) = self.workers.values().find(|it| !it.answered.is_empty()) {
            if waited > RECOVERY {
                let text = format!("answers without an outcome: {:?}", worker.answered);
                cx.violated(Violation::new("stuck", text));
            }
            return false;
        }
        if cx.plan().queues > 0 {
            cx.count("checked queues not stuck");
        }
        true
    }
}

/// Occasionally returns the name and value of a header that delays a new record. Brokers reject a delay beyond the
/// topic's retention.
pub(super) fn draw_due(cx: &mut Cx, topic: usize) -> Option<(&'static str, String)> {
    let age_ms = cx.plan().topics.get(topic)?.kept.age_ms.unwrap_or(u64::MAX);
    let is_delayed = cx.plan().queues > 0 && cx.chance(1, 8);
    let delay_ms = is_delayed.then(|| cx.below(400.min(age_ms / 2 + 1)) as i64)?;
    Some(match steady_wall_ms(cx).filter(|_| cx.chance(1, 2)) {
        Some(now) => (NOT_BEFORE_MS, (now + delay_ms).to_string()),
        None => (DELAY_MS, delay_ms.to_string()),
    })
}

pub(super) fn kept_for_queues() -> Kept {
    Kept { cleanup: TopicSettings::queue(1).cleanup, ..Kept::default() }
}

fn steady_wall_ms(cx: &Cx) -> Option<i64> {
    (!cx.plan().has_clock_jumps()).then(|| cx.wall_ms())
}

pub(super) fn has_unreadable_records(cx: &Cx) -> bool {
    // The counts include those of processes that have exited.
    let has_losses = cx.counted("queue_losses") > 0
        || cx.shards().any(|shard| shard.counters().queue_losses > 0);
    cx.is_damaged() || cx.plan().theme == Theme::Decay && has_losses
}

fn moment(cx: &Cx) -> Moment {
    Moment { now: cx.now(), wall_ms: steady_wall_ms(cx) }
}

fn queue_key(cx: &Cx, queue: &str, partition: PartitionId) -> Option<(usize, u32)> {
    let topic = cx.checks().commits.expired.state().topic_of(partition)?;
    Some((queue.parse().ok()?, topic.index_of(partition)?))
}

impl Plan {
    /// Adds work queues to the workload.
    #[must_use]
    pub fn with_queues(mut self) -> Self {
        self.queues = 1 + (self.seed / 2 % 2) as usize;
        // A second queue might be created after the first one has finished records, and would legitimately miss them.
        if self.queues == 1 && !self.seed.is_multiple_of(3) {
            for topic in self.topics.iter_mut().filter(|topic| topic.kept == Kept::default()) {
                topic.kept = kept_for_queues();
            }
        }
        self.with_full_disks()
    }
}
