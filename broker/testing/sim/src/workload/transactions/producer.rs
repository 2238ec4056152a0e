//! A transactional producer. It makes one call at a time, and repeats it until the answer is definite.

use std::collections::{BTreeMap, VecDeque};

use corelog::Error;
use corelog::engine::{AdminReply, AdminRequest, RequestId};
use corelog_base::io::time::Wall;
use corelog_base::producer::ProducerEpoch;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::ids::ProducerId;
use corelog_protocol::message::{
    GroupHeartbeat, GroupOffsets, GroupPartition, GroupReply, GroupRequest, QueueFetch, QueueReply,
    QueueRequest, Subscription, TransactionAcceptance,
};

use super::calls::{Answer, Call, Sender, native_answer};
use super::wire::Wire;
use super::{GROUPS, KEYED, MILLIS, PARTITIONS, PLAIN, QUEUE, judge, partition_id};
use crate::check::transactions::{Fate, Input, TransactionCheck};
use crate::trace::Violation;
use crate::workload::kafka::StreamEvent;
use crate::world::Cx;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialect {
    Native,
    Atomic,
    KafkaOne,
    KafkaTwo,
}

#[derive(Clone, Debug)]
enum Step {
    Call(Call),
    /// A native member learns its partitions and their offsets.
    Heartbeat,
    /// One of Kafka's producers learns the offsets of its own group.
    ReadOffsets,
    /// Takes jobs from the partition with this number.
    Lease(u32),
    /// Draws a transaction.
    Begin,
}

#[derive(Debug)]
pub struct Producer {
    client: usize,
    dialect: Dialect,
    id: &'static str,
    producer: ProducerEpoch,
    atomic_number: u64,
    sequences: BTreeMap<(&'static str, u32), u32>,
    steps: VecDeque<Step>,
    /// The first step was sent before, and may have taken effect.
    is_repeated: bool,
    /// The native request of the first step, and when it was sent.
    asked: Option<(RequestId, u64)>,
    resume_at: u64,
    wire: Wire,
    /// The checker's number of the open transaction, and the partition whose offset it moves.
    open: Option<(u32, Option<u32>)>,
    jobs: Vec<TransactionAcceptance>,
    /// Name and epoch in the group, and the committed offset of each own partition, by its number.
    member: (String, i32),
    positions: BTreeMap<u32, u64>,
    /// Native requests that the network may deliver again.
    echoes: Vec<(u64, AdminRequest)>,
}

impl Producer {
    pub fn new(cx: &mut Cx, client: usize, dialect: Dialect) -> Self {
        let id = match dialect {
            Dialect::Native | Dialect::Atomic => {
                ["native-0", "native-1", "native-2"][cx.below(3) as usize]
            }
            Dialect::KafkaOne | Dialect::KafkaTwo => GROUPS[1 + cx.below(3) as usize],
        };
        let producer = draw_producer(cx);
        let (sequences, steps, wire, jobs, member, positions, echoes) = Default::default();
        let mut new = Self {
            client,
            dialect,
            id,
            producer,
            atomic_number: 0,
            sequences,
            steps,
            is_repeated: false,
            asked: None,
            resume_at: 0,
            wire,
            open: None,
            jobs,
            member,
            positions,
            echoes,
        };
        new.start_over(cx, None);
        new
    }

    pub fn is_idle(&self) -> bool {
        self.open.is_none() && self.asked.is_none() && !self.wire.is_waiting()
    }

    fn is_kafka(&self) -> bool {
        matches!(self.dialect, Dialect::KafkaOne | Dialect::KafkaTwo)
    }

    /// Forgets the open transaction and all positions, as a restarted program does.
    fn start_over(&mut self, cx: &mut Cx, current: Option<ProducerEpoch>) {
        (self.open, self.is_repeated, self.member) =
            (None, false, (format!("member-{}", cx.random().next_u64()), GroupHeartbeat::JOIN));
        self.positions.clear();
        self.steps.clear();
        if self.dialect != Dialect::Atomic {
            self.steps.push_back(Step::Call(Call::Init {
                timeout_ms: [150, 600, 2_000][cx.below(3) as usize],
                current,
            }));
        }
        self.steps.extend(self.is_kafka().then_some(Step::ReadOffsets));
    }

    pub fn work(&mut self, cx: &mut Cx, check: &mut TransactionCheck) {
        if self.wire.poll(cx) {
            self.on_answer(cx, check, Answer::Again);
        }
        let now = cx.now();
        for (_, request) in self.echoes.extract_if(.., |(at, _)| *at <= now).collect::<Vec<_>>() {
            cx.count("requests of transactions repeated later");
            cx.ask(self.client, request);
        }
        if cx.is_ending() && self.is_idle() {
            return self.wire.close(cx);
        }
        if self.asked.is_none() && !self.wire.is_waiting() && now >= self.resume_at {
            self.take_step(cx, check);
        }
        let pause = 1 + cx.below(6 * MILLIS);
        cx.plan_work(self.client, pause);
    }

    fn take_step(&mut self, cx: &mut Cx, check: &mut TransactionCheck) {
        if self.steps.is_empty() {
            self.steps.extend((self.dialect == Dialect::Native).then_some(Step::Heartbeat));
            self.steps.extend(
                (!self.is_kafka() && cx.chance(2, 3))
                    .then(|| Step::Lease(cx.below(PARTITIONS.into()) as u32)),
            );
            self.steps.push_back(Step::Begin);
        }
        let request = match self.steps[0].clone() {
            Step::Begin => return self.begin(cx, check),
            Step::Heartbeat => {
                AdminRequest::Group(Box::new(GroupRequest::Heartbeat(GroupHeartbeat {
                    group: GROUPS[0].into(),
                    member: self.member.0.clone(),
                    epoch: self.member.1,
                    subscription: Some(Subscription {
                        topics: vec![PLAIN.into()],
                        pattern: String::new(),
                    }),
                    owned: Some(
                        self.positions
                            .keys()
                            .map(|index| partition_id(cx, PLAIN, *index))
                            .collect(),
                    ),
                    session_timeout_ms: 200,
                    ..Default::default()
                })))
            }
            Step::ReadOffsets => {
                AdminRequest::Group(Box::new(GroupRequest::Offsets(GroupOffsets {
                    group: self.id.into(),
                    ..Default::default()
                })))
            }
            Step::Lease(index) => {
                let fetch = QueueFetch {
                    queue: QUEUE.into(),
                    records_max: 1 + cx.below(3) as u32,
                    bytes_max: 1 << 14,
                    ..Default::default()
                };
                AdminRequest::queue(PLAIN, index, QueueRequest::Fetch(fetch))
            }
            Step::Call(call) => {
                let commits =
                    matches!(call, Call::End { commit: true }) || self.dialect == Dialect::Atomic;
                self.tell(cx, check, commits.then_some(Fate::InDoubt));
                let Self { client, id, producer, atomic_number, is_repeated: sent_before, .. } =
                    *self;
                let sender = Sender {
                    client,
                    id,
                    producer,
                    member: (&self.member.0, self.member.1),
                    atomic_number,
                    sent_before,
                };
                if self.is_kafka() {
                    return call.send_kafka(
                        cx,
                        &mut self.wire,
                        &sender,
                        self.dialect == Dialect::KafkaTwo,
                    );
                }
                // A copy that does not say `sent_before` would be stored again by a lane that has forgotten its producer.
                if cx.chance(1, 12) && !cx.is_ending() {
                    self.echoes.push((
                        cx.now() + cx.below(150 * MILLIS),
                        call.native(cx, &Sender { sent_before: true, ..sender }),
                    ));
                    self.is_repeated = true;
                }
                call.native(cx, &Sender { sent_before: self.is_repeated, ..sender })
            }
        };
        cx.line(|| {
            format!(
                "client {} with {:?} asks {:.300}",
                self.client,
                self.open,
                format!("{request:?}")
            )
        });
        self.asked = Some((cx.ask(self.client, request), cx.now()));
    }

    /// Draws the parts and the end of a transaction.
    fn begin(&mut self, cx: &mut Cx, check: &mut TransactionCheck) {
        self.steps.clear();
        let number = check.begin();
        let mut jobs = std::mem::take(&mut self.jobs);
        jobs.iter().for_each(|job| {
            check.add_input(number, Input::Job { partition: job.partition, offset: job.offset.0 })
        });
        let of_jobs = (0..PARTITIONS)
            .find(|index| jobs.iter().any(|job| job.partition == partition_id(cx, PLAIN, *index)));
        let first = of_jobs.unwrap_or_else(|| cx.below(PARTITIONS.into()) as u32);
        let is_atomic = self.dialect == Dialect::Atomic;
        self.atomic_number += u64::from(is_atomic);
        for step in 0..if is_atomic { 1 } else { 1 + cx.below(4) as u32 } {
            let index = (first + step) % PARTITIONS;
            let topics = [PLAIN, KEYED].into_iter().take(1 + cx.below(2) as usize);
            let batches: Vec<_> = topics
                .map(|topic| (topic, self.build_batch(cx, check, number, topic, index)))
                .collect();
            for batches in batches.chunks(if self.is_kafka() { 1 } else { 2 }) {
                self.add(
                    self.dialect == Dialect::KafkaOne,
                    Call::AddPartition(batches[0].0, index),
                );
                self.add(
                    true,
                    Call::Write { index, batches: batches.into(), jobs: std::mem::take(&mut jobs) },
                );
            }
        }
        let moved = self
            .positions
            .iter()
            .nth(cx.below(self.positions.len() as u64 + 1) as usize)
            .map(|(index, offset)| (*index, *offset));
        if let Some((index, offset)) = moved {
            let group = if self.is_kafka() { self.id } else { GROUPS[0] };
            check.add_input(
                number,
                Input::Offset {
                    group: group.into(),
                    partition: partition_id(cx, PLAIN, index),
                    offset,
                },
            );
            self.add(self.dialect == Dialect::KafkaOne, Call::AddOffsets);
            self.add(true, Call::Offset { index, offset: offset + 1 });
        }
        self.add(!is_atomic, Call::End { commit: cx.chance(3, 4) });
        self.open = Some((number, moved.map(|(index, _)| index)));
    }

    fn add(&mut self, is_wanted: bool, call: Call) {
        self.steps.extend(is_wanted.then_some(Step::Call(call)));
    }

    fn build_batch(
        &mut self,
        cx: &mut Cx,
        check: &mut TransactionCheck,
        number: u32,
        topic: &'static str,
        index: u32,
    ) -> Vec<u8> {
        let (mut batch, count) = (BatchBuilder::new(1 << 14, 8), 1 + cx.below(3) as u32);
        let sequence = self.sequences.entry((topic, index)).or_default();
        batch.set_producer(self.producer.id, self.producer.epoch, *sequence);
        batch.set_transactional();
        *sequence += count;
        for _ in 0..count {
            let value =
                check.add_record(number, partition_id(cx, topic, index), topic == KEYED).value();
            // Some keys come again soon, and others never.
            let key = (cx.below(4) + u64::from(number / 8)).to_le_bytes();
            batch
                .push(&NewRecord {
                    timestamp: cx.wall_ms(),
                    key: Some(&key),
                    value: Some(&value),
                    headers: &[],
                })
                .expect("it fits");
        }
        batch.take(Vec::new())
    }

    fn tell(&self, cx: &mut Cx, check: &mut TransactionCheck, fate: Option<Fate>) {
        if let Some(((number, _), fate)) = self.open.zip(fate) {
            judge(cx, check.on_fate(number, fate, cx.now()));
        }
    }

    pub fn on_stream_event(
        &mut self,
        cx: &mut Cx,
        check: &mut TransactionCheck,
        stream: usize,
        event: StreamEvent,
    ) {
        if let (Some(response), Some(Step::Call(call))) =
            (self.wire.on_event(stream, event), self.steps.front())
        {
            let answer = call.kafka_answer(&response, self.dialect == Dialect::KafkaTwo);
            self.on_answer(cx, check, answer);
        }
    }

    pub fn on_answered(
        &mut self,
        cx: &mut Cx,
        check: &mut TransactionCheck,
        id: RequestId,
        answer: Result<AdminReply, Error>,
    ) {
        let Some((_, asked_at)) = self.asked.take_if(|(asked, _)| *asked == id) else { return };
        let code =
            if let Err(Error::Refused(refusal)) = &answer { Some(refusal.code) } else { None };
        match (&self.steps[0], &answer) {
            (Step::Call(_), _) => return self.on_answer(cx, check, native_answer(&answer)),
            (Step::Heartbeat, Ok(AdminReply::Group(GroupReply::Heartbeat(reply)))) => {
                self.member.1 = reply.epoch;
                if let Some(assignment) = &reply.assignment {
                    let committed =
                        |it: &GroupPartition| it.committed.as_ref().map_or(0, |it| it.offset.0);
                    let start = |it: &GroupPartition| {
                        self.positions.get(&it.index).copied().unwrap_or(committed(it))
                    };
                    self.positions = assignment.iter().map(|it| (it.index, start(it))).collect();
                }
            }
            (Step::Heartbeat, _)
                if matches!(
                    code,
                    Some(ErrorCode::UnknownMember | ErrorCode::FencedMemberEpoch)
                ) =>
            {
                self.member = (format!("member-{}", cx.random().next_u64()), GroupHeartbeat::JOIN);
                self.positions.clear();
            }
            (Step::ReadOffsets, Ok(AdminReply::Group(GroupReply::Offsets(reply)))) => {
                self.positions = [(
                    0,
                    reply
                        .partitions
                        .first()
                        .and_then(|it| it.committed.as_ref())
                        .map_or(0, |it| it.offset.0),
                )]
                .into();
            }
            (Step::ReadOffsets, _) if code == Some(ErrorCode::UnknownGroup) => {
                self.positions = [(0, 0)].into()
            }
            (Step::ReadOffsets, _) => return,
            (Step::Lease(index), Ok(AdminReply::Queue(QueueReply::Fetch(reply)))) => {
                let partition = partition_id(cx, PLAIN, *index);
                for job in &reply.records {
                    judge(
                        cx,
                        check.on_job(partition, job.offset.0, job.value.as_deref(), asked_at),
                    );
                    self.jobs.push(TransactionAcceptance {
                        partition,
                        queue: QUEUE.into(),
                        lease: reply.lease,
                        offset: job.offset,
                    });
                }
                cx.count_many("checked T4 jobs", reply.records.len() as u64);
            }
            _ => {}
        }
        self.steps.pop_front();
    }

    fn on_answer(&mut self, cx: &mut Cx, check: &mut TransactionCheck, answer: Answer) {
        let Some(Step::Call(call)) = self.steps.front().cloned() else { return };
        cx.line(|| format!("client {} with {:?} gets {answer:?}", self.client, self.open));
        let was_repeated = std::mem::replace(&mut self.is_repeated, answer == Answer::Again);
        let is_end = matches!(call, Call::End { .. }) || self.dialect == Dialect::Atomic;
        let commits = is_end && !matches!(call, Call::End { commit: false });
        // Kafka's retry would be stored twice by a lane that has forgotten its producer. Its offsets have no sequence at all.
        let must_give_up = match call {
            Call::Write { .. } => self.is_kafka() && cx.plan().may_forget_producers(),
            Call::Offset { .. } => self.dialect == Dialect::KafkaOne,
            _ => false,
        };
        match answer {
            Answer::Again if !must_give_up => self.resume_at = cx.now() + 20 * MILLIS,
            Answer::Done(next) => {
                self.steps.pop_front();
                if let Some(next) = next.filter(|next| *next != self.producer) {
                    cx.count_many(
                        "producer ids used up",
                        u64::from(is_end && next.id != self.producer.id),
                    );
                    self.producer = next;
                    self.sequences.clear();
                }
                if is_end {
                    self.finish(cx, check, if commits { Fate::Committed } else { Fate::Aborted });
                } else if self.open.is_some() && !cx.is_ending() && cx.chance(1, 40) {
                    // The producer stalls beyond its timeout or its session, or dies.
                    self.resume_at = cx.now() + cx.below(700 * MILLIS);
                    if cx.chance(1, 3) {
                        self.start_over(cx, None);
                    }
                }
            }
            Answer::Forgotten => self.on_forgotten(cx),
            _ if self.dialect == Dialect::Atomic => self.finish(cx, check, Fate::Aborted),
            Answer::Refused if is_end || self.open.is_none() => {
                judge(
                    cx,
                    Err(Violation::new(
                        "T3",
                        format!("{call:?} of {:?} is refused: {:?}", self.producer, self.open),
                    )),
                );
                self.start_over(cx, None);
            }
            Answer::Again | Answer::Refused if self.dialect != Dialect::KafkaOne => {
                (self.steps, self.is_repeated) =
                    ([Step::Call(Call::End { commit: false })].into(), false);
            }
            // Only a new epoch keeps a write that is still in flight out of the next transaction.
            Answer::Again | Answer::Refused => self.start_over(cx, Some(self.producer)),
            Answer::Aborted | Answer::Fenced => {
                cx.count(if answer == Answer::Aborted {
                    "transactions aborted by the broker"
                } else {
                    "transactional producers fenced"
                });
                let is_certain = answer == Answer::Aborted || !commits || !was_repeated;
                self.tell(cx, check, is_certain.then_some(Fate::Aborted));
                self.resume_at = cx.now() + cx.below(200 * MILLIS);
                let keeps_id = self.open.is_some() && cx.chance(1, 2);
                self.start_over(cx, keeps_id.then_some(self.producer));
            }
        }
    }

    /// The transaction keeps its fate: an atomic write stays in doubt until the full read. Like the client, its producer draws a new id.
    fn on_forgotten(&mut self, cx: &mut Cx) {
        cx.count("writes of transactions forgotten");
        if !cx.plan().may_forget_producers() {
            let text = format!("a lane has forgotten a write of {:?}", self.producer);
            judge(cx, Err(Violation::new("I6", text)));
        }
        if self.dialect == Dialect::Atomic {
            self.producer = draw_producer(cx);
            self.sequences.clear();
        }
        self.start_over(cx, None);
    }

    fn finish(&mut self, cx: &mut Cx, check: &mut TransactionCheck, fate: Fate) {
        self.tell(cx, check, Some(fate));
        self.steps.clear();
        let moved =
            self.open.take().and_then(|(_, moved)| moved).filter(|_| fate == Fate::Committed);
        if let Some(position) = moved.and_then(|index| self.positions.get_mut(&index)) {
            *position += 1;
            cx.count("checked T4 offsets");
        }
        cx.count(match (fate, self.dialect) {
            (Fate::Committed, Dialect::Native) => "native transactions committed",
            (Fate::Committed, Dialect::Atomic) => "atomic writes committed",
            (Fate::Committed, Dialect::KafkaOne) => "transactions of version 1 committed",
            (Fate::Committed, Dialect::KafkaTwo) => "transactions of version 2 committed",
            _ => "transactions aborted",
        });
    }
}

fn draw_producer(cx: &mut Cx) -> ProducerEpoch {
    ProducerEpoch { id: ProducerId::draw(Wall(cx.wall_ms()), cx.random().next_u64()), epoch: 0 }
}
