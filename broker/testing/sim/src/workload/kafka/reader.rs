//! The positions and fetches of a Kafka consumer. Checks that the consumer skips nothing, and receives only committed
//! batches.
//!
//! Like the Java consumer, it validates its position with each new leader, and resets it after `OFFSET_OUT_OF_RANGE`.
//! Only retention may cause a reset.

use std::collections::{BTreeMap, BTreeSet};

use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, FetchRequest, FetchRequestForgottenTopic, FetchRequestPartition, FetchRequestTopic,
    FetchResponsePartition, ListOffsetsRequest, OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochRequestOffsetForLeaderPartition as EpochPartition,
    OffsetForLeaderEpochRequestOffsetForLeaderTopic as EpochTopic,
};

use super::BACKOFF;
use super::client::{Client, Node, Reply, Route};
use super::fetch_session::FetchSession;
use super::lookups::{EARLIEST, LATEST, list_offset, listed_offset};
use super::metadata::{by_topic, is_retriable};
use crate::check::history::PartitionRef;
use crate::kafka::{FetchedBatch, batches_of};
use crate::trace::Violation;
use crate::workload::records::compacted_partition;
use crate::workload::topic_name;
use crate::world::Cx;
use crate::world::plan::{RACKS, rack_name};

/// The first version of Fetch with sessions.
const SESSIONS_FROM: i16 = 7;

#[derive(Debug)]
pub struct Reader {
    /// If empty, the consumer reads only from leaders.
    rack: String,
    wait_ms: i32,
    partition_bytes_max: i32,
    partitions: BTreeMap<PartitionRef, Partition>,
    /// The nodes with a fetch in flight.
    fetching: BTreeSet<Node>,
    sessions: BTreeMap<Node, FetchSession>,
}

#[derive(Debug, Default)]
struct Partition {
    state: State,
    /// The correlation id of the pending request.
    request: Option<i32>,
    retry_at: u64,
    /// The follower that the leader has recommended.
    follower: Option<Node>,
    /// The epoch of the last leader that has confirmed the position.
    validated_epoch: i32,
    /// Whether a fetch at the current position has succeeded.
    has_fetched: bool,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    /// Waits for [`Reader::start_at`].
    #[default]
    Assigned,
    /// Looking up the log start offset. `refused` is the offset that was out of range.
    Resetting {
        refused: Option<u64>,
    },
    /// Looking up the end offset, because a damaged disk has left a corrupt range. The Kafka protocol cannot report
    /// where that range ends.
    Skipping,
    Reading(Position),
}

/// The next offset to read.
#[derive(Clone, Copy, Debug)]
pub struct Position {
    pub offset: u64,
    /// The leader epoch of the preceding batch, or -1 if unknown.
    pub epoch: i32,
}

impl Reader {
    pub fn new(cx: &mut Cx) -> Self {
        Self {
            rack: if cx.chance(1, 2) { rack_name(cx.below(RACKS)) } else { String::new() },
            wait_ms: [100, 500][cx.below(2) as usize],
            partition_bytes_max: [500, 16 << 10, 1 << 20][cx.below(3) as usize],
            partitions: BTreeMap::new(),
            fetching: BTreeSet::new(),
            sessions: BTreeMap::new(),
        }
    }

    /// Reads exactly these partitions from now on. Partitions that are already assigned keep their positions.
    pub fn assign(&mut self, places: &BTreeSet<PartitionRef>) {
        self.partitions.retain(|place, _| places.contains(place));
        for place in places {
            self.partitions.entry(*place).or_default();
        }
    }

    /// The partitions that wait for [`Self::start_at`].
    pub fn unstarted(&self) -> impl Iterator<Item = PartitionRef> {
        let is_unstarted = |partition: &Partition| matches!(partition.state, State::Assigned);
        self.partitions
            .iter()
            .filter_map(move |(place, partition)| is_unstarted(partition).then_some(*place))
    }

    /// Sets the position of an assigned partition. `None` means the log start offset.
    pub fn start_at(&mut self, place: PartitionRef, position: Option<Position>) {
        let state = position.map_or(State::Resetting { refused: None }, State::Reading);
        self.partitions.insert(place, Partition { state, ..Partition::default() });
    }

    pub fn positions(&self) -> impl Iterator<Item = (PartitionRef, Position)> {
        self.partitions.iter().filter_map(|(place, partition)| match partition.state {
            State::Reading(position) => Some((*place, position)),
            _ => None,
        })
    }

    /// Whether the reader has fetched from this partition, and has read everything below `end`.
    pub fn has_reached(&self, place: PartitionRef, end: u64) -> bool {
        self.partitions.get(&place).is_some_and(|partition| {
            partition.has_fetched
                && matches!(partition.state, State::Reading(position) if position.offset >= end)
        })
    }

    pub fn send_due(&mut self, cx: &mut Cx, client: &mut Client) {
        let mut fetches = BTreeMap::<Node, Vec<(PartitionRef, FetchRequestPartition)>>::new();
        for (place, partition) in &mut self.partitions {
            if partition.request.is_some() || cx.now() < partition.retry_at {
                continue;
            }

            let Some(leader) = client.leader(cx, *place) else { continue };
            let current_leader_epoch = client.metadata.epoch(*place);
            match partition.state {
                State::Assigned => {}
                State::Skipping => {
                    partition.request = Some(list_offset(cx, client, leader, *place, LATEST))
                }
                State::Resetting { .. } => {
                    partition.request = Some(list_offset(cx, client, leader, *place, EARLIEST))
                }
                State::Reading(position)
                    if position.epoch >= 0 && partition.validated_epoch < current_leader_epoch =>
                {
                    let partitions = vec![EpochPartition {
                        partition: place.partition as i32,
                        current_leader_epoch,
                        leader_epoch: position.epoch,
                    }];
                    let topics = vec![EpochTopic { topic: topic_name(place.topic), partitions }];
                    let request = OffsetForLeaderEpochRequest { replica_id: -1, topics };
                    partition.request = Some(client.send(cx, Route::Data(leader), &request));
                }
                State::Reading(position) => {
                    let wanted = FetchRequestPartition {
                        partition: place.partition as i32,
                        current_leader_epoch,
                        fetch_offset: position.offset as i64,
                        partition_max_bytes: self.partition_bytes_max,
                        ..Default::default()
                    };
                    fetches
                        .entry(partition.follower.unwrap_or(leader))
                        .or_default()
                        .push((*place, wanted));
                }
            }
        }

        for (node, parts) in fetches {
            if self.fetching.insert(node) {
                self.send_fetch(cx, client, node, parts);
            }
        }
    }

    fn send_fetch(
        &mut self,
        cx: &mut Cx,
        client: &mut Client,
        node: Node,
        mut parts: Vec<(PartitionRef, FetchRequestPartition)>,
    ) {
        let places: Vec<PartitionRef> = parts.iter().map(|(place, _)| *place).collect();
        let session = self.sessions.entry(node).or_default();
        let forgotten =
            session.keep_changes(&mut parts).into_iter().map(|place| FetchRequestForgottenTopic {
                topic: topic_name(place.topic),
                topic_id: client.metadata.topic_id(place.topic),
                partitions: vec![place.partition as i32],
            });
        let has_sessions = client.version::<FetchRequest>() >= SESSIONS_FROM;

        let topics = by_topic(parts).into_iter().map(|(topic, mut partitions)| {
            // Only the first partition may exceed the limits, so each partition must come first occasionally.
            let first = cx.below(partitions.len() as u64) as usize;
            partitions.rotate_left(first);
            FetchRequestTopic {
                topic: topic_name(topic),
                topic_id: client.metadata.topic_id(topic),
                partitions,
            }
        });
        let request = FetchRequest {
            max_wait_ms: self.wait_ms,
            min_bytes: 1,
            max_bytes: 64 << 10,
            session_id: session.id(),
            session_epoch: if has_sessions { session.epoch() } else { -1 },
            forgotten_topics_data: forgotten.collect(),
            topics: topics.collect(),
            rack_id: self.rack.clone(),
            ..Default::default()
        };

        let correlation = client.send(cx, Route::Data(node), &request);
        for place in places {
            self.partitions
                .entry(place)
                .and_modify(|partition| partition.request = Some(correlation));
        }
    }

    /// Ignores a reply for a partition that was revoked or has a new position.
    pub fn on_reply(&mut self, cx: &mut Cx, client: &mut Client, reply: &Reply) {
        let mut fetched = BTreeMap::new();
        let mut is_incremental = false;
        if let (FetchRequest::KEY, Route::Data(node)) = (reply.key, reply.route) {
            self.fetching.remove(&node);
            let response = reply.response::<FetchRequest>().unwrap_or_default();
            is_incremental = self.sessions.entry(node).or_default().on_response(&response);
            cx.count_many("Kafka fetches in sessions", is_incremental.into());
            if response.error_code == KafkaError::INVALID_FETCH_SESSION_EPOCH {
                reply.unexpected(cx, response.error_code);
            }
            for topic in response.responses {
                for answer in topic.partitions {
                    fetched.insert(
                        client.metadata.place(&topic.topic, topic.topic_id, answer.partition_index),
                        answer,
                    );
                }
            }
        }
        for (place, partition) in &mut self.partitions {
            if partition.request.take_if(|request| *request == reply.correlation).is_none() {
                continue;
            }

            let has_succeeded = match reply.key {
                FetchRequest::KEY if is_incremental && !fetched.contains_key(place) => {
                    partition.has_fetched = true;
                    true
                }
                FetchRequest::KEY => fetched
                    .get(place)
                    .is_some_and(|answer| partition.on_fetched(cx, client, *place, reply, answer)),
                ListOffsetsRequest::KEY => partition.on_listed_offset(cx, *place, reply),
                _ => partition.on_validated(cx, *place, reply, client.metadata.epoch(*place)),
            };
            if !has_succeeded {
                (partition.retry_at, partition.follower) = (cx.now() + BACKOFF, None);
                client.doubt_metadata(cx.now());
            }
        }
    }
}

/// Each handler returns whether its request has succeeded.
impl Partition {
    fn on_listed_offset(&mut self, cx: &mut Cx, place: PartitionRef, reply: &Reply) -> bool {
        let refused = if let State::Resetting { refused } = self.state { refused } else { None };
        let Some(answer) = listed_offset(cx, reply) else { return false };
        let offset = u64::try_from(answer.offset).expect("every partition has a start and an end");
        let is_explained =
            refused.is_none_or(|refused| refused < offset) && (offset == 0 || cx.may_expire(place));
        if !is_explained && !cx.is_damaged() {
            let text = format!(
                "{place:?} starts at {offset}, and a Kafka consumer has lost its position {refused:?}"
            );
            cx.violated(Violation::new("no skip", text));
        }
        self.state = State::Reading(Position { offset, epoch: -1 });
        true
    }

    fn on_validated(
        &mut self,
        cx: &mut Cx,
        place: PartitionRef,
        reply: &Reply,
        leader_epoch: i32,
    ) -> bool {
        let State::Reading(position) = self.state else { return false };
        let Some(response) = reply.response::<OffsetForLeaderEpochRequest>() else { return false };
        let answer = &response.topics[0].partitions[0];
        // The Java client retries this request after any error.
        if answer.error_code != KafkaError::NONE {
            return false;
        }
        cx.count("checked Kafka positions at new leaders");
        let is_kept = answer.leader_epoch >= 0 && answer.end_offset >= position.offset as i64;
        if !is_kept && !cx.is_damaged() {
            let text =
                format!("a Kafka consumer at {position:?} of {place:?} is sent back by {answer:?}");
            cx.violated(Violation::new("I3", text));
        }
        (self.validated_epoch, self.follower) = (leader_epoch, None);
        true
    }

    fn on_fetched(
        &mut self,
        cx: &mut Cx,
        client: &mut Client,
        place: PartitionRef,
        reply: &Reply,
        answer: &FetchResponsePartition,
    ) -> bool {
        let State::Reading(position) = &mut self.state else { return false };
        match answer.error_code {
            KafkaError::NONE if answer.preferred_read_replica >= 0 => {
                cx.count("Kafka fetches sent to followers");
                self.follower = client.metadata.node(answer.preferred_read_replica);
                return self.follower.is_some();
            }
            KafkaError::NONE => {
                self.has_fetched = true;
                for batch in batches_of(&answer.records) {
                    position.read(cx, place, &batch, answer.high_watermark);
                }
            }
            // The Java client checks with the leader before it trusts a follower's error.
            KafkaError::OFFSET_OUT_OF_RANGE if self.follower.is_some() => return false,
            KafkaError::OFFSET_OUT_OF_RANGE => {
                cx.count("Kafka positions reset");
                self.state = State::Resetting { refused: Some(position.offset) };
            }
            KafkaError::CORRUPT_MESSAGE if cx.is_damaged() => self.state = State::Skipping,
            // The application skips the record.
            KafkaError::CORRUPT_MESSAGE => {
                let checked =
                    cx.check_corrupt(place, position.offset, position.offset..position.offset + 1);
                cx.check(checked);
                *position = Position { offset: position.offset + 1, epoch: -1 };
            }
            error => {
                if !is_retriable(error) {
                    reply.unexpected(cx, error);
                }
                let leader = &answer.current_leader;
                client.metadata.on_leader_hint(place, leader.leader_id, leader.leader_epoch);
                return false;
            }
        }
        true
    }
}

impl Position {
    /// Checks the records of a batch from this position on, and advances past the batch.
    fn read(
        &mut self,
        cx: &mut Cx,
        place: PartitionRef,
        batch: &FetchedBatch,
        high_watermark: i64,
    ) {
        let end = batch.base_offset + u64::from(batch.view.header().offsets);
        if end <= self.offset || end as i64 > high_watermark {
            let text = format!(
                "a fetch at {self:?} of {place:?} gets a batch up to {end}, with the high watermark {high_watermark}"
            );
            return cx.violated(Violation::new("I3", text));
        }

        // Compaction and damage change what is on the disks.
        if compacted_partition(&cx.checks().commits.expired, place).is_none() && !cx.is_damaged() {
            let checked = cx.checks_mut().on_served_to_kafka(
                &topic_name(place.topic),
                place.partition,
                batch,
            );
            cx.check(checked);
        }

        let mut scratch = Vec::new();
        for record in batch.view.records() {
            let record = record.expect("the batch was checked");
            let offset = batch.base_offset + u64::from(record.offset_delta);
            if offset >= self.offset {
                self.skip_to(cx, place, offset);
                // A tombstone carries its identity in a header.
                let value = record.value.or_else(|| record.headers().next()?.value);
                cx.read_record(
                    place,
                    offset,
                    (record.key, value.unwrap_or_default()),
                    &mut scratch,
                );
                cx.count("checked Kafka records read");
                self.offset = offset + 1;
            }
        }

        self.skip_to(cx, place, end);
        *self = Self { offset: end, epoch: batch.leader_epoch };
    }

    /// Checks that compaction may have removed every record from this position up to `offset`.
    fn skip_to(&self, cx: &mut Cx, place: PartitionRef, offset: u64) {
        let expired = &cx.checks().commits.expired;
        let is_compacted = |skipped| {
            compacted_partition(expired, place)
                .is_some_and(|id| expired.may_be_compacted(id, skipped))
        };
        if !(self.offset..offset).all(is_compacted) {
            let text = format!("a Kafka consumer at {self:?} of {place:?} goes on at {offset}");
            cx.violated(Violation::new("no skip", text));
        }
    }
}
