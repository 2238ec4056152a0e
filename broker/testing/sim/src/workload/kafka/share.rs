//! A share group member that acknowledges its records at random. Like the Java client, it has one session per node, and
//! forgets the records that it holds when their session or their leader changes.
//!
//! Each member first sets the group's configs, as an operator would. After the faults, it also queries the group's
//! offsets.

use std::collections::{BTreeMap, BTreeSet};

use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    AcknowledgementBatch, Api, DescribeShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsRequestGroup, FindCoordinatorRequest, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsRequestAlterConfigsResource,
    IncrementalAlterConfigsRequestAlterableConfig, ShareAcknowledgeRequest, ShareFetchRequest,
    ShareFetchResponsePartition, ShareGroupHeartbeatRequest, ShareRequestPartition,
    ShareRequestTopic, TopicIdPartitions,
};

use super::client::{Client, Node, Reply, Route};
use super::metadata::{by_topic, is_retriable};
use super::{BACKOFF, MILLIS};
use crate::check::history::{Kept, PartitionRef};
use crate::check::record::read_value;
use crate::check::share_groups::ShareCheck;
use crate::kafka::batches_of;
use crate::trace::{Checked, Violation};
use crate::workload::queues::{has_unreadable_records, kept_for_queues};
use crate::workload::topic_name;
use crate::world::Cx;

const GROUP: &str = "share";
const GROUP_RESOURCE: i8 = 32;
const LEASE: u64 = 300 * MILLIS;
/// How long requests to former leaders may still be in flight after a leader change. Such requests release the member's
/// records.
const SETTLING: u64 = 3_000 * MILLIS;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const RENEW: i8 = 4;

#[derive(Debug)]
pub struct ShareMember {
    id: String,
    has_set_configs: bool,
    coordinator: Option<Node>,
    epoch: i32,
    /// When the next request outside the sessions is due. `None` while one is pending.
    control_at: Option<u64>,
    /// The member alternates between heartbeats and offset queries.
    asks_for_offsets: bool,
    assigned: BTreeSet<PartitionRef>,
    sessions: BTreeMap<Node, Session>,
    /// Leases requested from this time on must last their full duration.
    settled_at: u64,
    /// The group's first unfinished offset in each partition, as last described.
    finished: BTreeMap<PartitionRef, u64>,
}

#[derive(Debug, Default)]
struct Session {
    next_epoch: i32,
    partitions: BTreeSet<PartitionRef>,
    held: Vec<Held>,
    /// The acknowledgments in the pending request. `None` if no request is pending.
    answered: Option<Vec<(Held, i8)>>,
    send_at: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Held {
    place: PartitionRef,
    offset: u64,
    asked_at: u64,
}

/// The group's topics. Topics with the `queue` policy are excluded, because a second queue would legitimately miss the
/// jobs that are already gone.
pub fn share_topics(cx: &Cx) -> Vec<usize> {
    let topics = &cx.plan().topics;
    (0..topics.len())
        .filter(|topic| cx.plan().queues > 0 && topics[*topic].kept != kept_for_queues())
        .collect()
}

fn check_unless_unreadable(cx: &mut Cx, checked: Checked) {
    if !has_unreadable_records(cx) {
        cx.check(checked);
    }
}

fn may_expire(cx: &Cx, place: PartitionRef) -> bool {
    cx.plan().topics[place.topic].kept != Kept::default()
}

impl ShareMember {
    pub fn new(cx: &mut Cx) -> Self {
        Self {
            id: format!("{:022x}", cx.random().next_u64()),
            has_set_configs: false,
            coordinator: None,
            epoch: 0,
            control_at: Some(0),
            asks_for_offsets: false,
            assigned: BTreeSet::new(),
            sessions: BTreeMap::new(),
            settled_at: 0,
            finished: BTreeMap::new(),
        }
    }

    /// Whether the coordinator has told this member that the group has finished a partition up to `end`.
    pub fn has_finished(&self, place: PartitionRef, end: u64) -> bool {
        self.finished.get(&place).is_some_and(|finished| *finished >= end)
    }

    pub fn send_due(&mut self, cx: &mut Cx, client: &mut Client, check: &mut ShareCheck) {
        if !client.metadata.has_all_topics(cx) {
            return;
        }
        if self.control_at.take_if(|at| *at <= cx.now()).is_some() {
            self.send_control(cx, client);
        }
        let mut led = BTreeMap::<Node, BTreeSet<PartitionRef>>::new();
        for &place in &self.assigned {
            if let Some(leader) = client.leader(cx, place) {
                led.entry(leader).or_default().insert(place);
            }
        }
        for (node, wanted) in led {
            let session = self.sessions.entry(node).or_default();
            if session.partitions != wanted && session.next_epoch > 0 {
                self.settled_at = self.settled_at.max(cx.now() + SETTLING);
            }
            if session.answered.is_none() && session.send_at <= cx.now() {
                session.send(cx, client, check, (node, &self.id), wanted);
            }
        }
    }

    fn send_control(&mut self, cx: &mut Cx, client: &mut Client) {
        let group_id = String::from(GROUP);
        if !self.has_set_configs {
            let configs = [
                ("share.auto.offset.reset", "earliest".to_owned()),
                ("share.record.lock.duration.ms", (LEASE / MILLIS).to_string()),
                ("share.delivery.count.limit", i16::MAX.to_string()),
            ];
            let configs =
                configs.map(|(name, value)| IncrementalAlterConfigsRequestAlterableConfig {
                    name: name.into(),
                    config_operation: 0,
                    value: Some(value),
                });
            let resource = IncrementalAlterConfigsRequestAlterConfigsResource {
                resource_type: GROUP_RESOURCE,
                resource_name: group_id,
                configs: configs.into(),
            };
            let request =
                IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
            client.send(cx, client.any_route(), &request);
            return;
        }
        let Some(route) = self.coordinator.map(Route::Coordinator) else {
            let request = FindCoordinatorRequest {
                coordinator_keys: vec![group_id.clone()],
                key: group_id,
                key_type: 0,
            };
            client.send(cx, client.any_route(), &request);
            return;
        };
        self.asks_for_offsets =
            !self.asks_for_offsets && self.epoch > 0 && (cx.is_ending() || cx.chance(1, 8));
        if self.asks_for_offsets {
            let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id, topics: None }];
            client.send(cx, route, &DescribeShareGroupOffsetsRequest { groups });
            return;
        }
        let topics =
            (self.epoch == 0).then(|| share_topics(cx).into_iter().map(topic_name).collect());
        let heartbeat = ShareGroupHeartbeatRequest {
            group_id,
            member_id: self.id.clone(),
            member_epoch: self.epoch,
            rack_id: None,
            subscribed_topic_names: topics,
        };
        client.send(cx, route, &heartbeat);
    }

    pub fn on_reply(
        &mut self,
        cx: &mut Cx,
        client: &mut Client,
        check: &mut ShareCheck,
        reply: &Reply,
    ) {
        let error = match reply.key {
            ShareFetchRequest::KEY | ShareAcknowledgeRequest::KEY => {
                return self.on_session_reply(cx, client, check, reply);
            }
            IncrementalAlterConfigsRequest::KEY => {
                let response = reply.response::<IncrementalAlterConfigsRequest>();
                self.has_set_configs =
                    response.is_some_and(|it| it.responses[0].error_code == KafkaError::NONE);
                None
            }
            FindCoordinatorRequest::KEY => self.on_coordinator(reply),
            ShareGroupHeartbeatRequest::KEY => self.on_heartbeat(client, reply),
            _ => self.on_offsets(cx, client, check, reply),
        };
        self.control_at = Some(cx.now() + 3 * BACKOFF);
        match error {
            Some(KafkaError::NONE | KafkaError::COORDINATOR_LOAD_IN_PROGRESS) => {}
            Some(KafkaError::UNKNOWN_MEMBER_ID | KafkaError::FENCED_MEMBER_EPOCH) => self.epoch = 0,
            None | Some(KafkaError::NOT_COORDINATOR | KafkaError::COORDINATOR_NOT_AVAILABLE) => {
                self.coordinator = None
            }
            Some(error) => reply.unexpected(cx, error),
        }
    }

    /// Like the next two functions, returns the response's error code, or `None` if the connection has closed.
    fn on_coordinator(&mut self, reply: &Reply) -> Option<KafkaError> {
        let response = reply.response::<FindCoordinatorRequest>()?;
        let (error, host, port) = match response.coordinators.first() {
            Some(found) => (found.error_code, &found.host, found.port),
            None => (response.error_code, &response.host, response.port),
        };
        self.coordinator = (error == KafkaError::NONE).then(|| Node::at(host, port));
        Some(error)
    }

    fn on_heartbeat(&mut self, client: &Client, reply: &Reply) -> Option<KafkaError> {
        let response = reply.response::<ShareGroupHeartbeatRequest>()?;
        if response.error_code == KafkaError::NONE {
            self.epoch = response.member_epoch;
        }
        if let Some(assignment) = response.assignment {
            self.assigned.clear();
            for topic in assignment.topic_partitions {
                let place = |index: &i32| client.metadata.place("", topic.topic_id, *index);
                self.assigned.extend(topic.partitions.iter().map(place));
            }
        }
        Some(response.error_code)
    }

    fn on_offsets(
        &mut self,
        cx: &mut Cx,
        client: &Client,
        check: &ShareCheck,
        reply: &Reply,
    ) -> Option<KafkaError> {
        let group = reply.response::<DescribeShareGroupOffsetsRequest>()?.groups.remove(0);
        for topic in &group.topics {
            for answer in &topic.partitions {
                let place = client.metadata.place(
                    &topic.topic_name,
                    topic.topic_id,
                    answer.partition_index,
                );
                if answer.error_code != KafkaError::NONE && !is_retriable(answer.error_code) {
                    reply.unexpected(cx, answer.error_code);
                }
                let Ok(start) = u64::try_from(answer.start_offset) else { continue };
                self.finished.insert(place, start);
                if !may_expire(cx, place) {
                    check_unless_unreadable(cx, check.on_finished_below(place, start));
                }
            }
        }
        Some(group.error_code)
    }

    fn on_session_reply(
        &mut self,
        cx: &mut Cx,
        client: &mut Client,
        check: &mut ShareCheck,
        reply: &Reply,
    ) {
        let (Route::Data(node) | Route::Coordinator(node)) = reply.route;
        let session = self.sessions.get_mut(&node).expect("it has sent the request");
        let answered = session.answered.take().expect("a request is open");
        let response = match reply.key {
            ShareFetchRequest::KEY => reply.response::<ShareFetchRequest>().map(|response| {
                let topics =
                    response.responses.into_iter().map(|topic| (topic.topic_id, topic.partitions));
                (response.error_code, topics.collect::<Vec<_>>())
            }),
            _ => reply.response::<ShareAcknowledgeRequest>().map(|response| {
                let topics = response.responses.into_iter().map(|topic| {
                    let partitions =
                        topic.partitions.into_iter().map(|answer| ShareFetchResponsePartition {
                            partition_index: answer.partition_index,
                            acknowledge_error_code: answer.error_code,
                            ..Default::default()
                        });
                    (topic.topic_id, partitions.collect())
                });
                (response.error_code, topics.collect())
            }),
        };
        let topics = match response {
            Some((KafkaError::NONE, topics)) => topics,
            failure => {
                if let Some((error, _)) =
                    failure.filter(|(error, _)| *error != KafkaError::SHARE_SESSION_NOT_FOUND)
                {
                    reply.unexpected(cx, error);
                }
                // A request of the old session may arrive at any later time.
                self.settled_at = u64::MAX;
                client.doubt_metadata(cx.now());
                *session = Session { send_at: cx.now() + BACKOFF, ..Session::default() };
                return;
            }
        };
        let mut unanswered: BTreeSet<_> = answered.iter().map(|(held, _)| held.place).collect();
        for (topic_id, answer) in
            topics.iter().flat_map(|(id, all)| all.iter().map(move |answer| (id, answer)))
        {
            let place = client.metadata.place("", *topic_id, answer.partition_index);
            unanswered.remove(&place);
            for error in [answer.error_code, answer.acknowledge_error_code] {
                if is_retriable(error) {
                    client.doubt_metadata(cx.now());
                    session.held.retain(|held| held.place != place);
                    self.settled_at = self.settled_at.max(cx.now() + SETTLING);
                } else if ![KafkaError::NONE, KafkaError::INVALID_RECORD_STATE].contains(&error) {
                    reply.unexpected(cx, error);
                }
            }
            let own: Vec<_> = answered.iter().filter(|(held, _)| held.place == place).collect();
            check_answers(cx, check, &own, answer.acknowledge_error_code, self.settled_at);
            session.on_records(cx, check, place, answer, reply.sent_at);
        }
        if !unanswered.is_empty() {
            cx.violated(Violation::new(
                "Kafka error",
                format!("the answers in {unanswered:?} have no result"),
            ));
        }
        let stalls = !cx.is_ending() && !session.held.is_empty() && cx.chance(1, 12);
        session.send_at = cx.now() + if stalls { cx.below(LEASE * 3 / 2) } else { 0 };
    }
}

/// Checks the result of the acknowledgments for one partition.
fn check_answers(
    cx: &mut Cx,
    check: &mut ShareCheck,
    answers: &[&(Held, i8)],
    error: KafkaError,
    settled_at: u64,
) {
    let sealed_at = |place: PartitionRef| {
        let topic = cx.latest_metadata().topic(&crate::workload::topic_name(place.topic))?;
        cx.checks().sealed_at.get(&topic.partition(place.partition)?).copied()
    };
    let is_certain = |held: &Held| {
        (settled_at..cx.now()).contains(&held.asked_at)
            && sealed_at(held.place) < Some(held.asked_at)
            && cx.now() < held.asked_at + LEASE
            && !may_expire(cx, held.place)
    };
    let are_certain = !answers.is_empty() && answers.iter().all(|(held, _)| is_certain(held));
    cx.count_many("checked share leases", are_certain.into());
    if error == KafkaError::INVALID_RECORD_STATE {
        cx.count("share answers refused");
        if are_certain {
            let text = format!("answers within their leases are refused, from {:?} on", answers[0]);
            check_unless_unreadable(cx, Err(Violation::new("one holder", text)));
        }
    }
    for (held, action) in answers {
        if error == KafkaError::NONE && [ACCEPT, REJECT].contains(action) {
            let checked = check.on_finish_confirmed(held.place, held.offset, cx.now());
            check_unless_unreadable(cx, checked);
        }
    }
}

impl Session {
    /// Acknowledges most of the held records, either with a fetch or in a separate request. Occasionally closes the
    /// session.
    fn send(
        &mut self,
        cx: &mut Cx,
        client: &mut Client,
        check: &mut ShareCheck,
        (node, member): (Node, &str),
        wanted: BTreeSet<PartitionRef>,
    ) {
        self.held.retain(|held| wanted.contains(&held.place));
        let is_calm = cx.is_ending();
        let mut batches = self.choose_answers(cx, check);
        let closes = self.next_epoch > 0 && !is_calm && cx.chance(1, 40);
        let only_answers = closes || !batches.is_empty() && cx.chance(1, 4);
        if !only_answers {
            wanted
                .difference(&self.partitions)
                .for_each(|place| _ = batches.entry(*place).or_default());
        }
        let parts = batches.into_iter().map(|(place, acknowledgement_batches)| {
            (
                place,
                ShareRequestPartition {
                    partition_index: place.partition as i32,
                    acknowledgement_batches,
                },
            )
        });
        let topics = by_topic(parts).into_iter();
        let topics = topics
            .map(|(topic, partitions)| ShareRequestTopic {
                topic_id: client.metadata.topic_id(topic),
                partitions,
            })
            .collect();
        let (group_id, member_id) = (Some(GROUP.into()), Some(member.into()));
        let share_session_epoch = if closes { -1 } else { self.next_epoch };
        self.next_epoch = share_session_epoch + 1;
        if closes {
            cx.count("share sessions closed");
            (self.partitions, self.held) = Default::default();
        }
        if only_answers {
            let request = ShareAcknowledgeRequest {
                group_id,
                member_id,
                share_session_epoch,
                is_renew_ack: false,
                topics,
            };
            client.send(cx, Route::Data(node), &request);
            return;
        }
        let forgotten = by_topic(
            self.partitions.difference(&wanted).map(|place| (*place, place.partition as i32)),
        );
        let forgotten = forgotten.into_iter().map(|(topic, partitions)| TopicIdPartitions {
            topic_id: client.metadata.topic_id(topic),
            partitions,
        });
        let request = ShareFetchRequest {
            group_id,
            member_id,
            share_session_epoch,
            max_wait_ms: if cx.chance(1, 5) { 0 } else { 10 << cx.below(4) },
            max_records: if is_calm { 500 } else { 1 << cx.below(9) },
            topics,
            forgotten_topics_data: forgotten.collect(),
            ..Default::default()
        };
        self.partitions = wanted;
        client.send(cx, Route::Data(node), &request);
    }

    /// Picks random acknowledgments for most of the held records. After the faults, accepts all of them.
    fn choose_answers(
        &mut self,
        cx: &mut Cx,
        check: &mut ShareCheck,
    ) -> BTreeMap<PartitionRef, Vec<AcknowledgementBatch>> {
        self.held.sort_unstable();
        let is_calm = cx.is_ending();
        let (mut answered, mut batches) =
            (Vec::new(), BTreeMap::<PartitionRef, Vec<AcknowledgementBatch>>::new());
        for held in std::mem::take(&mut self.held) {
            let action = match cx.below(24) {
                _ if is_calm => ACCEPT,
                0..=2 => RELEASE,
                3 => REJECT,
                4 => RENEW,
                5 | 6 => {
                    self.held.push(held);
                    continue;
                }
                _ => ACCEPT,
            };
            match action {
                RENEW => self.held.push(held),
                ACCEPT | REJECT => check.on_finish_requested(held.place, held.offset),
                _ => {}
            }
            let offset = held.offset as i64;
            let batch = AcknowledgementBatch {
                first_offset: offset,
                last_offset: offset,
                acknowledge_types: vec![action],
            };
            batches.entry(held.place).or_default().push(batch);
            answered.push((held, action));
        }
        self.answered = Some(answered);
        batches
    }

    /// Compares the records with those that were sent, and with the acquired offsets.
    fn on_records(
        &mut self,
        cx: &mut Cx,
        check: &ShareCheck,
        place: PartitionRef,
        answer: &ShareFetchResponsePartition,
        asked_at: u64,
    ) {
        let mut acquired =
            answer.acquired_records.iter().flat_map(|range| range.first_offset..=range.last_offset);
        for batch in batches_of(&answer.records) {
            for record in batch.view.records().map(|record| record.expect("an intact record")) {
                let offset = batch.base_offset + u64::from(record.offset_delta);
                assert_eq!(
                    acquired.next(),
                    Some(offset as i64),
                    "the acquired offsets are those of the records"
                );
                cx.count("checked share deliveries");
                let value =
                    record.value.or_else(|| record.headers().next()?.value).unwrap_or_default();
                let checked = match read_value(value, &mut Vec::new()) {
                    Some(id) => cx.checks_mut().history.on_seen(id, value.len(), place, offset),
                    None => Err(Violation::new(
                        "I10",
                        format!("no producer has sent offset {offset} of {place:?}"),
                    )),
                };
                cx.check(checked);
                check_unless_unreadable(cx, check.on_delivered(place, offset, asked_at));
                // A record whose lease has expired may be redelivered.
                self.held.retain(|held| (held.place, held.offset) != (place, offset));
                self.held.push(Held { place, offset, asked_at });
            }
        }
        assert_eq!(acquired.next(), None, "each acquired offset has a record");
    }
}
