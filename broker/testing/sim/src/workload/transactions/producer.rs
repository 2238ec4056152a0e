//! A transactional producer that uses the Kafka protocol. It makes one call at a time, and retries it until the
//! response is definite.

use std::collections::{BTreeMap, VecDeque};

use corelog::Error;
use corelog::engine::{AdminReply, AdminRequest};
use corelog_base::producer::ProducerEpoch;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::ids::ProducerId;
use corelog_protocol::message::{GroupOffsets, GroupReply, GroupRequest};

use super::calls::{Answer, Call, Sender};
use super::wire::Wire;
use super::{
    GROUPS, KEYED, MILLIS, PARTITIONS, PLAIN, draw_records, draw_timeout_ms, judge, partition_id,
};
use crate::check::transactions::{Fate, Input, TransactionCheck};
use crate::trace::Violation;
use crate::workload::kafka::StreamEvent;
use crate::world::Cx;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialect {
    KafkaOne,
    KafkaTwo,
}

/// The committed offset of the producer's own group, in partition 0 of `PLAIN`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Position {
    Unknown,
    Asked,
    At(u64),
}

#[derive(Clone, Copy, Debug)]
struct OpenTransaction {
    /// The transaction's number in the checker.
    number: u32,
    /// The offset that the transaction commits for the group.
    next_offset: Option<u64>,
}

#[derive(Debug)]
pub struct Producer {
    sender: Sender,
    dialect: Dialect,
    sequences: BTreeMap<(&'static str, u32), u32>,
    calls: VecDeque<Call>,
    /// Whether the first call was sent before, and so may have taken effect.
    is_repeated: bool,
    resume_at: u64,
    wire: Wire,
    open: Option<OpenTransaction>,
    position: Position,
}

impl Producer {
    pub fn new(cx: &mut Cx, client: usize, dialect: Dialect) -> Self {
        let id = GROUPS[1 + cx.below(3) as usize];
        let producer = ProducerEpoch { id: ProducerId::NONE, epoch: 0 };
        let mut new = Self {
            sender: Sender { client, id, producer },
            dialect,
            sequences: BTreeMap::new(),
            calls: VecDeque::new(),
            is_repeated: false,
            resume_at: 0,
            wire: Wire::default(),
            open: None,
            position: Position::Unknown,
        };
        new.start_over(cx, None);
        new
    }

    pub fn is_idle(&self) -> bool {
        self.open.is_none() && self.position != Position::Asked && !self.wire.is_waiting()
    }

    /// Forgets the open transaction and the position, as a restarted program does.
    fn start_over(&mut self, cx: &mut Cx, current: Option<ProducerEpoch>) {
        self.open = None;
        self.is_repeated = false;
        self.position = Position::Unknown;
        self.calls = [Call::Init { timeout_ms: draw_timeout_ms(cx), current }].into();
    }

    pub fn work(&mut self, cx: &mut Cx, check: &mut TransactionCheck) {
        if self.wire.poll(cx) {
            self.on_answer(cx, check, Answer::Again);
        }
        if cx.is_ending() && self.is_idle() {
            return self.wire.close(cx);
        }
        if !self.wire.is_waiting() && cx.now() >= self.resume_at {
            self.take_step(cx, check);
        }
        let pause = 1 + cx.below(6 * MILLIS);
        cx.plan_work(self.sender.client, pause);
    }

    fn take_step(&mut self, cx: &mut Cx, check: &mut TransactionCheck) {
        match (self.calls.front(), self.position) {
            (Some(call), _) => {
                if matches!(call, Call::End { commit: true }) {
                    self.tell(cx, check, Fate::InDoubt);
                }
                call.send(cx, &mut self.wire, &self.sender, self.dialect == Dialect::KafkaTwo);
            }
            (None, Position::Unknown) => {
                let offsets = GroupOffsets { group: self.sender.id.into(), ..Default::default() };
                cx.ask(
                    self.sender.client,
                    AdminRequest::Group(Box::new(GroupRequest::Offsets(offsets))),
                );
                self.position = Position::Asked;
            }
            (None, Position::Asked) => {}
            (None, Position::At(offset)) => self.begin(cx, check, offset),
        }
    }

    pub fn on_offsets(&mut self, answer: Result<AdminReply, Error>) {
        self.position = match answer {
            Ok(AdminReply::Group(GroupReply::Offsets(reply))) => {
                let committed = reply.partitions.first().and_then(|first| first.committed.as_ref());
                Position::At(committed.map_or(0, |committed| committed.offset.0))
            }
            Err(Error::Refused(refusal)) if refusal.code == ErrorCode::UnknownGroup => {
                Position::At(0)
            }
            _ => Position::Unknown,
        };
    }

    /// Draws the parts of a transaction and how it ends. The group is at `offset`.
    fn begin(&mut self, cx: &mut Cx, check: &mut TransactionCheck, offset: u64) {
        let number = check.begin();
        let must_add = self.dialect == Dialect::KafkaOne;

        let first = cx.below(PARTITIONS.into()) as u32;
        for step in 0..1 + cx.below(4) as u32 {
            let index = (first + step) % PARTITIONS;
            for topic in [PLAIN, KEYED].into_iter().take(1 + cx.below(2) as usize) {
                let batch = self.build_batch(cx, check, number, topic, index);
                self.calls.extend(must_add.then_some(Call::AddPartition(topic, index)));
                self.calls.push_back(Call::Write { topic, index, batch });
            }
        }

        let next_offset = cx.chance(1, 2).then_some(offset + 1);
        if let Some(next) = next_offset {
            let group = self.sender.id;
            let partition = partition_id(cx, PLAIN, 0);
            check.add_input(number, Input::Offset { group, partition, offset });
            check.add_position(number, group, partition, next);
            self.calls.extend(must_add.then_some(Call::AddOffsets));
            self.calls.push_back(Call::Offset { index: 0, offset: next });
        }

        self.calls.push_back(Call::End { commit: cx.chance(3, 4) });
        self.open = Some(OpenTransaction { number, next_offset });
    }

    fn build_batch(
        &mut self,
        cx: &mut Cx,
        check: &mut TransactionCheck,
        number: u32,
        topic: &'static str,
        index: u32,
    ) -> Vec<u8> {
        let mut batch = BatchBuilder::new(1 << 14, 8);
        let sequence = self.sequences.entry((topic, index)).or_default();
        batch.set_producer(self.sender.producer.id, self.sender.producer.epoch, *sequence);
        batch.set_transactional();

        for drawn in draw_records(cx, check, number, topic, index) {
            let record = NewRecord {
                timestamp: cx.wall_ms(),
                key: Some(&drawn.key),
                value: Some(&drawn.value),
                headers: &[],
            };
            batch.push(&record).expect("it fits");
            *sequence += 1;
        }
        batch.take(Vec::new())
    }

    fn tell(&self, cx: &mut Cx, check: &mut TransactionCheck, fate: Fate) {
        if let Some(open) = self.open {
            judge(cx, check.on_fate(open.number, fate, cx.now()));
        }
    }

    pub fn on_stream_event(
        &mut self,
        cx: &mut Cx,
        check: &mut TransactionCheck,
        stream: usize,
        event: StreamEvent,
    ) {
        if let (Some(response), Some(call)) =
            (self.wire.on_event(stream, event), self.calls.front())
        {
            let answer = call.answer(&response, self.dialect == Dialect::KafkaTwo);
            self.on_answer(cx, check, answer);
        }
    }

    fn on_answer(&mut self, cx: &mut Cx, check: &mut TransactionCheck, answer: Answer) {
        let Some(call) = self.calls.front().cloned() else { return };
        let Sender { client, producer, .. } = self.sender;
        cx.line(|| format!("client {client} with {:?} gets {answer:?}", self.open));

        let was_repeated = std::mem::replace(&mut self.is_repeated, answer == Answer::Again);
        let is_end = matches!(call, Call::End { .. });
        let commits = matches!(call, Call::End { commit: true });
        // A lane that has forgotten the producer would store a Kafka retry twice, and offset commits have no sequence
        // number at all.
        let must_give_up = match call {
            Call::Write { .. } => cx.plan().may_forget_producers(),
            Call::Offset { .. } => self.dialect == Dialect::KafkaOne,
            _ => false,
        };

        match answer {
            Answer::Again if !must_give_up => self.resume_at = cx.now() + 20 * MILLIS,
            Answer::Done(next) => {
                self.calls.pop_front();
                if let Some(next) = next.filter(|next| *next != producer) {
                    cx.count_many(
                        "producer ids used up",
                        u64::from(is_end && next.id != producer.id),
                    );
                    self.sender.producer = next;
                    self.sequences.clear();
                }
                if is_end {
                    self.finish(cx, check, if commits { Fate::Committed } else { Fate::Aborted });
                } else if self.open.is_some() && !cx.is_ending() && cx.chance(1, 40) {
                    // The producer stalls beyond its timeout, or dies.
                    self.resume_at = cx.now() + cx.below(700 * MILLIS);
                    if cx.chance(1, 3) {
                        self.start_over(cx, None);
                    }
                }
            }
            Answer::Refused if is_end || self.open.is_none() => {
                let text = format!("{call:?} of {producer:?} is refused: {:?}", self.open);
                judge(cx, Err(Violation::new("T3", text)));
                self.start_over(cx, None);
            }
            Answer::Again | Answer::Refused if self.dialect == Dialect::KafkaTwo => {
                self.calls = [Call::End { commit: false }].into();
                self.is_repeated = false;
            }
            // Only a new epoch keeps a write that is still in flight out of the next transaction.
            Answer::Again | Answer::Refused => self.start_over(cx, Some(producer)),
            Answer::Fenced => {
                cx.count("transactional producers fenced");
                if !commits || !was_repeated {
                    self.tell(cx, check, Fate::Aborted);
                }
                self.resume_at = cx.now() + cx.below(200 * MILLIS);
                let keeps_id = self.open.is_some() && cx.chance(1, 2);
                self.start_over(cx, keeps_id.then_some(producer));
            }
        }
    }

    fn finish(&mut self, cx: &mut Cx, check: &mut TransactionCheck, fate: Fate) {
        self.tell(cx, check, fate);
        let next_offset = self.open.take().and_then(|open| open.next_offset);
        if let Some(offset) = next_offset.filter(|_| fate == Fate::Committed) {
            self.position = Position::At(offset);
            cx.count("checked T4 offsets");
        }
        cx.count(match (fate, self.dialect) {
            (Fate::Committed, Dialect::KafkaOne) => "transactions of version 1 committed",
            (Fate::Committed, Dialect::KafkaTwo) => "transactions of version 2 committed",
            _ => "transactions aborted",
        });
    }
}
