//! An application built on the real client library. It runs one task (a future of that client) at a time, and passes
//! each outcome that the client reports to the checker. It never retries a request itself.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use corelog::ErrorCode;
use corelog::engine::transaction::{
    HeldJob, Outcome, PendingCommit, TransactionalConfig, TransactionalProducer,
};
use corelog::engine::{Commits, ConsumerId, GroupConfig, GroupEvent, Member, RequestId};
use corelog_protocol::ids::{PartitionId, ProducerId};
use corelog_protocol::message::TransactionMessage;

use super::driver::{Answer, Attempt, Job, SimDriver};
use super::script::Script;
use super::transport::{Transport, final_code};
use super::{GROUPS, MILLIS, PARTITIONS, PLAIN, draw_timeout_ms, judge, partition_id};
use crate::check::record::RecordId;
use crate::check::transactions::{Fate, Input, TransactionCheck};
use crate::trace::Violation;
use crate::workload::Role;
use crate::world::Cx;

type Producer = TransactionalProducer<SimDriver>;

pub struct Application {
    client: usize,
    /// `None` if the application makes atomic writes.
    transactional_id: Option<String>,
    driver: SimDriver,
    transport: Transport,
    task: Option<Pin<Box<dyn Future<Output = TaskResult>>>>,
    resume_at: u64,
    /// `None` before the producer has started, and while a task owns it.
    producer: Option<Producer>,
    member: Option<ConsumerId>,
    /// The transaction that holds the member's latest records, until it is reported as committed.
    claimed_by: Option<u32>,
    /// Commits with an unknown outcome, each with its transaction number.
    pending: Vec<(u32, PendingCommit<SimDriver>)>,
    /// The number of the latest transaction.
    latest: u32,
    /// The transaction that has written under each producer id and epoch.
    by_epoch: BTreeMap<(ProducerId, u16), u32>,
    /// The sequences that lanes must remember for this application.
    sequences: BTreeSet<(ProducerId, PartitionId)>,
}

enum TaskResult {
    /// `None` if the coordinator has not responded.
    Started(Option<Producer>),
    Leased {
        jobs: Vec<Job>,
        asked_at: u64,
    },
    /// A transaction has ended, and returns its producer.
    Ended(Producer, Option<Outcome<SimDriver>>),
    /// An atomic write, or the retried commit of the transaction with this number, has returned.
    Reported(u32, Outcome<SimDriver>),
}

impl Application {
    /// Adds a client, and returns its number and its application.
    pub fn new(cx: &mut Cx, is_atomic: bool) -> (usize, Self) {
        // The short timeouts expire during an outage, which leaves outcomes unknown.
        let delivery_nanos = [100, 400, 3_000][cx.below(3) as usize] * MILLIS;
        let client = cx.add_client(Role::Transactions, |config| {
            config.producer.delivery_nanos_max = delivery_nanos
        });
        let application = Self {
            client,
            transactional_id: (!is_atomic).then(|| format!("native-{}", cx.below(3))),
            driver: SimDriver::new(cx, client),
            transport: Transport::default(),
            task: None,
            resume_at: 0,
            producer: None,
            member: None,
            claimed_by: None,
            pending: Vec::new(),
            latest: 0,
            by_epoch: BTreeMap::new(),
            sequences: BTreeSet::new(),
        };
        (client, application)
    }

    pub fn is_idle(&self) -> bool {
        self.task.is_none() && self.pending.is_empty() && self.transport.is_idle()
    }

    fn is_atomic(&self) -> bool {
        self.transactional_id.is_none()
    }

    pub fn work(&mut self, cx: &mut Cx, check: &mut TransactionCheck) {
        if cx.is_ending() && self.is_idle() {
            return self.leave_group(cx);
        }

        self.transport.deliver_late_requests(cx, self.client);
        if !self.is_atomic() && !cx.is_ending() && cx.chance(1, 600) {
            self.crash(cx);
        }
        if self.task.is_none() && cx.now() >= self.resume_at {
            self.choose_task(cx, check);
            self.poll(cx, check);
        }

        let pause = 1 + cx.below(6 * MILLIS);
        cx.plan_work(self.client, pause);
    }

    pub fn on_answered(
        &mut self,
        cx: &mut Cx,
        check: &mut TransactionCheck,
        id: RequestId,
        answer: Answer,
    ) {
        self.transport.on_answered(cx, self.client, id, answer);
        self.poll(cx, check);
    }

    fn spawn(&mut self, task: impl Future<Output = TaskResult> + 'static) {
        assert!(self.task.is_none());
        self.task = Some(Box::pin(task));
    }

    fn choose_task(&mut self, cx: &mut Cx, check: &mut TransactionCheck) {
        // A producer may also continue without resolving first. Its next transaction then queries the outcome, and must
        // keep it for this call.
        let resolves = self.is_atomic() || cx.is_ending() || cx.chance(2, 3);
        if resolves && let Some((number, pending)) = self.pending.pop() {
            return self
                .spawn(async move { TaskResult::Reported(number, pending.resolve().await) });
        }
        if cx.is_ending() || self.would_overfill_lanes(cx) {
            return;
        }

        let driver = self.driver.clone();
        if let (Some(id), None) = (&self.transactional_id, &self.producer) {
            let timeout = Duration::from_millis(draw_timeout_ms(cx).into());
            let config = TransactionalConfig::new(id).timeout(timeout);
            self.spawn(
                async move { TaskResult::Started(Producer::new(&driver, config).await.ok()) },
            );
            self.join_group(cx);
        } else if cx.chance(2, 3) {
            let partition = cx.below(PARTITIONS.into()) as u32;
            let count = 1 + cx.below(3) as u32;
            let asked_at = cx.now();
            self.spawn(async move {
                TaskResult::Leased { jobs: driver.lease(partition, count).await, asked_at }
            });
        } else {
            self.begin(cx, check, Vec::new());
        }
    }

    /// The client picks a new producer id after each failed atomic write. That must not evict producers from a lane if
    /// the plan guarantees that none is forgotten.
    fn would_overfill_lanes(&self, cx: &Cx) -> bool {
        let Some(spare) = cx.plan().spare_sequences() else { return false };
        // The plan already counts one id in both topics. A run has up to two atomic writers, and a write has up to two
        // batches.
        let share = 2 * PARTITIONS as usize + spare / 2;
        self.is_atomic() && self.sequences.len() + 2 > share
    }

    fn begin(&mut self, cx: &mut Cx, check: &mut TransactionCheck, jobs: Vec<Job>) {
        let driver = self.driver.clone();
        let Some(mut producer) = self.producer.take() else {
            assert!(self.is_atomic());
            let script = Script::in_one_lane(cx, check, jobs);
            self.latest = script.number;
            return self.spawn(async move {
                TaskResult::Reported(script.number, script.run_atomic(&driver).await)
            });
        };

        let script = Script::coordinated(cx, check, jobs);
        self.latest = script.number;
        cx.line(|| format!("client {} begins {} to {:?}", self.client, script.number, script.end));
        if script.end.is_abort() {
            cx.count("transactions aborted");
            judge(cx, check.on_fate(script.number, Fate::Aborted, cx.now()));
        }

        let member = self.member.filter(|_| cx.chance(3, 4));
        if member.is_some() {
            self.consume(cx, check);
        }
        self.spawn(async move {
            let outcome = script.run_coordinated(&driver, &mut producer, member).await;
            TaskResult::Ended(producer, outcome)
        });
    }

    /// Takes a few records from the member, as inputs of the latest transaction.
    fn consume(&mut self, cx: &mut Cx, check: &mut TransactionCheck) {
        if self.claimed_by.replace(self.latest).is_some() {
            self.with_member(cx, |member| member.rewind_to_committed());
        }

        for _ in 0..1 + cx.below(4) {
            let event = self.with_member(cx, |member| member.next_record()).flatten();
            cx.line(|| format!("client {} reads {event:?}", self.client));
            let Some(GroupEvent::Data(record)) = event else { continue };
            let partition = partition_id(cx, PLAIN, record.partition());
            let offset = record.offset().0;
            judge(cx, check.on_record(partition, offset, record.value(), cx.now()));
            check.add_input(self.latest, Input::Offset { group: GROUPS[0], partition, offset });
            cx.count("checked T2 records of members");
        }
    }

    /// Runs the task until it blocks on the world. The transport may fail a request immediately, so each request needs
    /// another poll.
    fn poll(&mut self, cx: &mut Cx, check: &mut TransactionCheck) {
        while let Some(task) = &mut self.task {
            let polled = self
                .driver
                .enter(cx, || task.as_mut().poll(&mut Context::from_waker(Waker::noop())));

            let attempts = self.driver.take_unsent();
            if attempts.is_empty() && polled.is_pending() {
                return;
            }
            for attempt in attempts {
                self.overhear(cx, check, &attempt);
                self.transport.send(cx, self.client, attempt);
            }

            if let Poll::Ready(result) = polled {
                self.task = None;
                self.on_task_ended(cx, check, result);
            }
        }
    }

    /// Tells the checker which offsets the client stages, and the earliest time at which a transaction may take effect.
    fn overhear(&mut self, cx: &mut Cx, check: &mut TransactionCheck, attempt: &Attempt) {
        let number = match attempt.message() {
            Some(TransactionMessage::Write(write)) => {
                self.by_epoch.insert((write.producer, write.epoch), self.latest);
                self.sequences
                    .extend(write.batches.iter().map(|batch| (write.producer, batch.partition)));
                for staged in &write.offsets {
                    check.add_position(self.latest, GROUPS[0], staged.partition, staged.offset.0);
                }
                Some(self.latest)
            }
            Some(TransactionMessage::End(end)) => {
                self.by_epoch.get(&(end.producer, end.epoch)).copied()
            }
            _ => None,
        };
        if let Some(number) = number.filter(|_| attempt.is_commit()) {
            judge(cx, check.on_fate(number, Fate::InDoubt, cx.now()));
        }
    }

    fn on_task_ended(&mut self, cx: &mut Cx, check: &mut TransactionCheck, result: TaskResult) {
        match result {
            TaskResult::Started(producer) => self.producer = producer,
            TaskResult::Leased { jobs, asked_at } => {
                for job in &jobs {
                    let partition = partition_id(cx, PLAIN, job.receipt().partition);
                    let offset = job.receipt().offset.0;
                    judge(cx, check.on_job(partition, offset, job.value.as_deref(), asked_at));
                    cx.count("checked T4 jobs");
                }
                self.begin(cx, check, jobs);
            }
            TaskResult::Ended(producer, outcome) => {
                self.producer = Some(producer);
                if let Some(outcome) = outcome {
                    self.on_outcome(cx, check, self.latest, outcome);
                }
            }
            TaskResult::Reported(number, outcome) => self.on_outcome(cx, check, number, outcome),
        }
    }

    fn on_outcome(
        &mut self,
        cx: &mut Cx,
        check: &mut TransactionCheck,
        number: u32,
        outcome: Outcome<SimDriver>,
    ) {
        let (fate, counter) = match outcome {
            Outcome::Committed if self.is_atomic() => (Fate::Committed, "atomic writes committed"),
            Outcome::Committed => {
                self.claimed_by.take_if(|claimant| *claimant == number);
                (Fate::Committed, "native transactions committed")
            }
            Outcome::Aborted(_) => (Fate::Aborted, "commits reported as aborted"),
            Outcome::Fenced => {
                self.producer = None;
                self.resume_at = cx.now() + cx.below(200 * MILLIS);
                (Fate::Aborted, "commits reported as fenced")
            }
            Outcome::Unknown(pending) => {
                self.pending.push((number, pending));
                (Fate::InDoubt, "commits reported as unknown")
            }
            Outcome::Indeterminate(cause) => {
                let fate = match final_code(&cause) {
                    Some(ErrorCode::DuplicateForgotten) => Fate::InDoubt,
                    // A lane must recognize the retry of a committed write before it looks for a reason to reject it.
                    Some(_) if self.is_atomic() => Fate::Aborted,
                    None | Some(ErrorCode::TransactionAborted) => {
                        let text = format!(
                            "transaction {number} is given up, though its outcome can be known: {cause}"
                        );
                        judge(cx, Err(Violation::new("T1", text)));
                        Fate::InDoubt
                    }
                    Some(_) => Fate::InDoubt,
                };
                (fate, "commits reported as indeterminate")
            }
        };

        cx.line(|| format!("client {} counts {number} among the {counter}", self.client));
        cx.count(counter);
        judge(cx, check.on_reported(number, fate, cx.now()));
    }

    /// Loses all state in the middle of a task. The destructors run, but their aborts and releases are not sent.
    fn crash(&mut self, cx: &mut Cx) {
        cx.count("transactional applications crashed");
        self.driver.enter(cx, || {
            self.task = None;
            self.producer = None;
            self.pending.clear();
        });
        self.driver.take_unsent();
        self.leave_group(cx);
        self.resume_at = cx.now() + cx.draw_delay(700 * MILLIS);
    }

    fn join_group(&mut self, cx: &mut Cx) {
        self.member.get_or_insert_with(|| {
            let config = GroupConfig::new(GROUPS[0], [PLAIN])
                .commits(Commits::Manual)
                .processing_max(Duration::from_millis(400));
            cx.with_client(self.client, |engine, now, effects| engine.join(now, config, effects))
                .expect("the settings are valid")
        });
    }

    fn leave_group(&mut self, cx: &mut Cx) {
        self.with_member(cx, |member| member.leave());
        self.member = None;
        self.claimed_by = None;
    }

    fn with_member<R>(
        &self,
        cx: &mut Cx,
        act: impl FnOnce(&mut Member<'_, RecordId>) -> R,
    ) -> Option<R> {
        let id = self.member?;
        cx.with_client(self.client, |engine, now, effects| engine.member(now, id, effects, act))
    }
}

impl fmt::Debug for Application {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Application")
            .field("client", &self.client)
            .field("latest", &self.latest)
            .field("transport", &self.transport)
            .finish_non_exhaustive()
    }
}
