//! Prepares the topics, and repeatedly reads their committed records from any replica. It uses its own code to filter
//! the records.
//!
//! After the faults, it reads everything once, and compares the records, the groups and the queue with the committed
//! transactions.

use std::collections::{BTreeMap, BTreeSet};

use corelog::Error;
use corelog::engine::{AdminReply, AdminRequest};
use corelog_kafka::KafkaError;
use corelog_kafka::message::{FetchRequest, FetchResponsePartition, decode_response};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    BESIDE_CONFIG, GROUPS_TOPIC, GroupOffsets, GroupReply, GroupRequest, QueueConfigure,
    QueueDescribe, QueueReply, QueueRequest, QueueSettings, TRANSACTIONS_TOPIC, TopicConfig,
    TopicCreate, TopicDescribe, TopicSettings,
};

use super::wire::Wire;
use super::{GROUPS, KEYED, MILLIS, PARTITIONS, PLAIN, QUEUE, judge, leader_of, partition_id};
use crate::check::transactions::TransactionCheck;
use crate::kafka::batches_of;
use crate::scene::kafka_fetch;
use crate::trace::{Checked, Violation};
use crate::workload::kafka::StreamEvent;
use crate::world::Cx;

const FETCH_VERSION: i16 = 12;
/// Time limit after the faults for everything to finish. It covers the longest timeout, the 5 s of T5, and the full
/// read.
const RECOVERY: u64 = 20_000 * MILLIS;
/// Time that the audit itself needs. It may start late, after the audits of other workloads. Its own request may also
/// load a queue, which restarts the queue's leases.
const AUDIT: u64 = 2_000 * MILLIS;

type Place = (&'static str, u32);

#[derive(Debug)]
pub struct Auditor {
    client: usize,
    /// The native requests that still need a response, in reverse order.
    requests: Vec<AdminRequest>,
    is_asking: bool,
    /// The audit's responses, in request order. `None` means that the group is unknown.
    answers: Vec<Option<AdminReply>>,
    phase: Phase,
    wire: Wire,
    /// The partition of the fetch in flight.
    fetching: Place,
    positions: BTreeMap<Place, u64>,
    /// How long the world had been waiting when it last called `audit`. A lower value starts the next audit.
    waited: u64,
    /// The value of `waited` at the beginning of the latest audit.
    begun_after: u64,
}

#[derive(Debug)]
enum Phase {
    Preparing,
    Sampling,
    /// Reads these partitions to their end, starting with the last one in the list.
    FullRead {
        unread: Vec<Place>,
        found: BTreeSet<(PartitionId, u64)>,
    },
    /// Queries the groups and the queue.
    Comparing,
    Satisfied,
}

impl Auditor {
    pub fn new(client: usize) -> Self {
        let config =
            |name: &str, value: &str| TopicConfig { name: name.into(), value: value.into() };
        let create = |name: &str, configs| {
            AdminRequest::call(TopicCreate {
                name: name.into(),
                settings: TopicSettings::unlimited(PARTITIONS),
                configs,
                timeout_ms: 0,
            })
        };
        let compacted = [
            ("cleanup.policy", "compact"),
            ("delete.retention.ms", "200"),
            ("max.compaction.lag.ms", "500"),
            (BESIDE_CONFIG, PLAIN),
        ];
        let mut requests = vec![
            create(PLAIN, Vec::new()),
            create(KEYED, compacted.map(|(name, value)| config(name, value)).into()),
        ];
        requests.extend(
            [GROUPS_TOPIC, TRANSACTIONS_TOPIC]
                .map(|name| AdminRequest::call(TopicDescribe { name: name.into() })),
        );
        let settings =
            Some(QueueSettings { lease_ms: 200, deliveries_max: 0, ..QueueSettings::default() });
        let configure = QueueRequest::Configure(QueueConfigure {
            queue: QUEUE.into(),
            settings,
            ..Default::default()
        });
        requests.extend(
            (0..PARTITIONS).map(|index| AdminRequest::queue(PLAIN, index, configure.clone())),
        );
        requests.reverse();
        let (answers, wire, positions) = Default::default();
        Self {
            client,
            requests,
            is_asking: false,
            answers,
            phase: Phase::Preparing,
            wire,
            fetching: (PLAIN, 0),
            positions,
            waited: u64::MAX,
            begun_after: 0,
        }
    }

    pub fn is_prepared(&self) -> bool {
        !matches!(self.phase, Phase::Preparing)
    }

    pub fn work(&mut self, cx: &mut Cx) {
        self.wire.poll(cx);
        if let Some(request) = self.requests.last().filter(|_| !self.is_asking) {
            self.is_asking = true;
            cx.ask(self.client, request.clone());
        }
        match &self.phase {
            Phase::Preparing if self.requests.is_empty() => self.phase = Phase::Sampling,
            Phase::Sampling if cx.is_ending() => return self.wire.close(cx),
            Phase::Sampling if !self.wire.is_waiting() => {
                let place =
                    ([PLAIN, KEYED][cx.below(2) as usize], cx.below(PARTITIONS.into()) as u32);
                if cx.chance(1, 16) {
                    self.positions
                        .entry(place)
                        .and_modify(|position| *position = cx.below(*position + 1));
                }
                let broker = cx.below(cx.plan().brokers as u64) as usize;
                self.fetch(cx, place, broker, "no rack of a broker");
            }
            Phase::FullRead { unread, .. } if !self.wire.is_waiting() => {
                if let Some(&place) = unread.last() {
                    let leader = leader_of(cx, place.0, place.1);
                    self.fetch(cx, place, leader, "");
                }
            }
            Phase::Satisfied => return self.wire.close(cx),
            _ => {}
        }
        let pause = 1 + cx.below(10 * MILLIS);
        cx.plan_work(self.client, pause);
    }

    /// With a rack, followers serve the fetch too.
    fn fetch(&mut self, cx: &mut Cx, place: Place, broker: usize, rack: &str) {
        let mut request = kafka_fetch(
            place.0,
            place.1.cast_signed(),
            self.positions.entry(place).or_default().cast_signed(),
        );
        (request.isolation_level, request.rack_id, request.min_bytes) = (1, rack.into(), 1);
        request.max_wait_ms = cx.below(10) as i32;
        request.topics[0].partitions[0].partition_max_bytes =
            if rack.is_empty() { 1 << 16 } else { 1 << (8 + cx.below(8)) };
        self.fetching = place;
        self.wire.send(cx, self.client, broker, FETCH_VERSION, &request, false);
    }

    pub fn on_answered(&mut self, answer: Result<AdminReply, Error>) {
        self.is_asking = false;
        let is_final = |error: &Error| matches!(error, Error::Refused(refusal) if matches!(refusal.code, ErrorCode::TopicExists | ErrorCode::UnknownGroup));
        if answer.as_ref().err().is_none_or(is_final) {
            self.requests.pop();
            self.answers.push(answer.ok());
        }
    }

    pub fn on_stream_event(
        &mut self,
        cx: &mut Cx,
        check: &mut TransactionCheck,
        stream: usize,
        event: StreamEvent,
    ) {
        let Some(response) = self.wire.on_event(stream, event) else { return };
        let response =
            decode_response::<FetchRequest>(&response, FETCH_VERSION).expect("a valid response").1;
        let answer = response.responses.first().and_then(|topic| topic.partitions.first());
        if let Some(answer) = answer
            .filter(|answer| answer.error_code == KafkaError::NONE && answer.high_watermark >= 0)
        {
            let checked = self.on_fetched(cx, check, answer);
            judge(cx, checked);
        }
    }

    fn on_fetched(
        &mut self,
        cx: &mut Cx,
        check: &mut TransactionCheck,
        answer: &FetchResponsePartition,
    ) -> Checked {
        let (place, partition) =
            (self.fetching, partition_id(cx, self.fetching.0, self.fetching.1));
        let (from, mut offsets) = (self.positions[&place], Vec::new());
        let mut next = from;
        // As in Kafka clients, a producer counts as aborted from the first offset of its range up to its abort marker.
        let mut listed = answer.aborted_transactions.clone().unwrap_or_default();
        let mut aborted = BTreeSet::new();
        for batch in batches_of(&answer.records) {
            let header = batch.view.header();
            next = batch.base_offset + u64::from(header.offsets);
            if batch.base_offset.cast_signed() >= answer.last_stable_offset {
                return Err(Violation::new(
                    "T2",
                    format!(
                        "{place:?} serves offset {} and is stable below {}",
                        batch.base_offset, answer.last_stable_offset
                    ),
                ));
            }
            aborted.extend(
                listed
                    .extract_if(.., |range| range.first_offset < next.cast_signed())
                    .map(|range| range.producer_id),
            );
            let producer = header.producer_id.0.cast_signed();
            if header.flags.is_control() {
                let key = batch.view.records().find_map(|record| record.ok()?.key);
                if key == Some(&[0, 0, 0, TransactionOutcome::Abort as u8]) {
                    aborted.remove(&producer);
                }
            } else if header.flags.is_transactional() && aborted.contains(&producer) {
                cx.count("aborted batches skipped");
            } else {
                for record in batch.view.records().map_while(Result::ok) {
                    let offset = batch.base_offset + u64::from(record.offset_delta);
                    check.on_record(partition, offset, record.value, cx.now())?;
                    offsets.extend((offset >= from).then_some(offset));
                }
            }
        }
        cx.count_many("checked T2 records", offsets.len() as u64);
        cx.count_many(
            "reads that ended at an open transaction",
            u64::from(answer.last_stable_offset < answer.high_watermark),
        );
        if place.0 == PLAIN && next > from {
            check.on_read(partition, from..next, offsets.len());
        }
        self.positions.insert(place, next);
        if let Phase::FullRead { unread, found } = &mut self.phase {
            found.extend(offsets.into_iter().map(|offset| (partition, offset)));
            unread.pop_if(|_| next.cast_signed() >= answer.high_watermark);
        }
        Ok(())
    }

    /// Returns true when the audit has passed. `busy` describes a producer that has not finished.
    pub fn audit(
        &mut self,
        cx: &mut Cx,
        check: &TransactionCheck,
        waited: u64,
        busy: Option<String>,
    ) -> bool {
        let is_new = waited < self.waited && self.is_prepared() && busy.is_none();
        if is_new || waited > self.waited {
            self.waited = waited;
        }
        if is_new {
            self.begun_after = waited;
        }
        let has_had_time = waited > self.begun_after + AUDIT;

        let mut obstacle = busy.unwrap_or_else(|| {
            format!("{:.300} at {:?}", format!("{:?}", self.phase), self.positions)
        });
        match &self.phase {
            _ if is_new => {
                self.wire.close(cx);
                self.positions.clear();
                let unread = [PLAIN, KEYED]
                    .into_iter()
                    .flat_map(|topic| (0..PARTITIONS).map(move |index| (topic, index)))
                    .collect();
                self.phase = Phase::FullRead { unread, found: BTreeSet::new() };
                cx.plan_work(self.client, 1);
            }
            Phase::FullRead { unread, found } if unread.is_empty() => {
                judge(cx, check.check_full_read(found, &cx.checks().commits.expired));
                judge(cx, check.check_consumed(GROUPS[0], found));
                self.ask_for_state();
            }
            // The outcome reaches groups and queues in a separate commit.
            Phase::Comparing if self.requests.is_empty() => match self.difference(cx, check) {
                Some(difference) if has_had_time && waited > RECOVERY / 2 => {
                    cx.violated(Violation::new("T1", difference))
                }
                Some(difference) => {
                    obstacle = difference;
                    self.ask_for_state();
                }
                None => {
                    cx.count("checked T5 transactions ended");
                    self.phase = Phase::Satisfied;
                }
            },
            _ => {}
        }
        let is_satisfied = matches!(self.phase, Phase::Satisfied);
        if !is_satisfied && has_had_time && waited > RECOVERY {
            cx.violated(Violation::new(
                "T5",
                format!("transactions have not ended: {obstacle:.900}"),
            ));
        }
        is_satisfied
    }

    fn ask_for_state(&mut self) {
        let offsets = |group: &str| {
            AdminRequest::Group(Box::new(GroupRequest::Offsets(GroupOffsets {
                group: group.into(),
                ..Default::default()
            })))
        };
        let status = |index| {
            AdminRequest::queue(
                PLAIN,
                index,
                QueueRequest::Describe(QueueDescribe { queue: QUEUE.into(), ..Default::default() }),
            )
        };
        self.requests =
            GROUPS.map(offsets).into_iter().chain((0..PARTITIONS).map(status)).rev().collect();
        (self.phase, self.answers) = (Phase::Comparing, Vec::new());
    }

    fn difference(&self, cx: &Cx, check: &TransactionCheck) -> Option<String> {
        for (group, answer) in GROUPS.into_iter().zip(&self.answers) {
            let mut found = BTreeMap::new();
            if let Some(AdminReply::Group(GroupReply::Offsets(reply))) = answer {
                found.extend(
                    reply
                        .partitions
                        .iter()
                        .filter_map(|it| Some((it.id, it.committed.as_ref()?.offset.0))),
                );
            }
            if found != check.offsets_of(group) {
                return Some(format!(
                    "group {group} has {found:?}, and its transactions have committed {:?}",
                    check.offsets_of(group)
                ));
            }
        }
        (0..).zip(&self.answers[GROUPS.len()..]).find_map(|(index, answer)| {
            let Some(AdminReply::Queue(QueueReply::Describe(reply))) = answer else {
                return Some(format!("{answer:?}"));
            };
            let accepted = check.accepted_count(partition_id(cx, PLAIN, index));
            let is_right = reply
                .queues
                .first()
                .is_some_and(|status| (status.accepted, status.leased) == (accepted, 0));
            (!is_right).then(|| {
                format!(
                    "transactions have accepted {accepted} jobs of partition {index}: {reply:?}"
                )
            })
        })
    }
}
