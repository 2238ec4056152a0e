//! A group member. It finds the coordinator, resumes from the committed offsets, reads, and commits.
//!
//! Occasionally it seeks back and commits the lower offset, or fetches the offsets of all partitions. It has one
//! request at a time in flight to its coordinator. `classic.rs` and `incremental.rs` decide which partitions it owns.

use std::collections::{BTreeMap, BTreeSet};

use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, FindCoordinatorRequest, NamedPartitions, OffsetCommitRequest,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetFetchRequest,
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};

use super::classic::Classic;
use super::client::{Age, Client, Node, Reply, Route};
use super::incremental::Incremental;
use super::metadata::by_topic;
use super::reader::{Position, Reader};
use super::{BACKOFF, MILLIS};
use crate::check::history::PartitionRef;
use crate::check::kafka_groups::KafkaGroupCheck;
use crate::trace::{Checked, Violation};
use crate::workload::topic_name;
use crate::world::Cx;
use crate::world::plan::Theme;

/// A run has one group of each kind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum GroupKind {
    Classic,
    /// KIP-848.
    Incremental,
}

#[derive(Debug)]
pub struct Member {
    protocol: Protocol,
    life: Life,
    reader: Reader,
    coordinator: Option<Node>,
    /// The correlation id of the pending group request.
    request: Option<i32>,
    retry_at: u64,
    commit_at: u64,
    committing: Option<OpenWriteGroup>,
    /// The offsets that the member last committed or fetched for its partitions.
    stored: BTreeMap<PartitionRef, u64>,
    /// Whether the member should fetch all offsets next, for the checker.
    wants_audit: bool,
}

#[derive(Debug)]
enum Protocol {
    Classic(Classic),
    Incremental(Incremental),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Life {
    Active,
    WantsToLeave,
    Leaving,
    Ended,
}

#[derive(Debug)]
struct OpenWriteGroup {
    /// The offset and the serial number of each partition.
    parts: BTreeMap<PartitionRef, (u64, usize)>,
    /// Whether some member had already received an assignment of a later generation when this commit was sent.
    is_stale: bool,
}

/// The fields that identify the member in an offset commit.
#[derive(Debug)]
pub struct Identity {
    pub member: String,
    pub instance: Option<String>,
    pub generation: i32,
}

/// The effect of a reply on the membership.
#[derive(Debug)]
pub enum Change {
    None,
    /// The member owns exactly these partitions now.
    Owns(BTreeSet<PartitionRef>),
    /// A newer member has taken over this member's instance id.
    Fenced,
    /// An error unrelated to membership.
    Failed(KafkaError),
}

impl GroupKind {
    pub const ALL: [Self; 2] = [Self::Classic, Self::Incremental];

    pub fn name(self) -> &'static str {
        match self {
            Self::Classic => "kafka-classic",
            Self::Incremental => "kafka-incremental",
        }
    }
}

/// Reports a violated group guarantee, unless the disks may have lost the group's records.
pub fn check_unless_lost(cx: &mut Cx, checked: Checked) {
    let has_losses = || {
        cx.counted("group_losses") > 0 || cx.shards().any(|shard| shard.counters().group_losses > 0)
    };
    let is_excused = cx.is_damaged() || cx.plan().theme == Theme::Decay && has_losses();
    if !is_excused {
        cx.check(checked);
    }
}

impl Member {
    pub fn new(cx: &mut Cx, kind: GroupKind, age: Age) -> Self {
        Self {
            protocol: match kind {
                GroupKind::Classic => Protocol::Classic(Classic::new(cx, age)),
                GroupKind::Incremental => Protocol::Incremental(Incremental::new(cx)),
            },
            life: Life::Active,
            reader: Reader::new(cx),
            coordinator: None,
            request: None,
            retry_at: 0,
            commit_at: 0,
            committing: None,
            stored: BTreeMap::new(),
            wants_audit: false,
        }
    }

    pub fn kind(&self) -> GroupKind {
        match self.protocol {
            Protocol::Classic(_) => GroupKind::Classic,
            Protocol::Incremental(_) => GroupKind::Incremental,
        }
    }

    pub fn leave(&mut self) {
        if self.life == Life::Active {
            self.life = Life::WantsToLeave;
        }
    }

    pub fn has_ended(&self) -> bool {
        self.life == Life::Ended
    }

    /// Whether the member owns this partition, and has read and committed everything below `end`.
    pub fn has_finished(&self, place: PartitionRef, end: u64) -> bool {
        self.reader.has_reached(place, end)
            && self.stored.get(&place).is_some_and(|offset| *offset >= end)
    }

    pub fn send_due(&mut self, cx: &mut Cx, client: &mut Client, check: &mut KafkaGroupCheck) {
        if !client.metadata.has_all_topics(cx) {
            return client.doubt_metadata(cx.now());
        }
        if self.request.is_none() && self.retry_at <= cx.now() {
            self.request = self.send_group_request(cx, client, check);
        }
        self.reader.send_due(cx, client);
    }

    /// Sends the most urgent group request, if any, and returns its correlation id.
    fn send_group_request(
        &mut self,
        cx: &mut Cx,
        client: &mut Client,
        check: &mut KafkaGroupCheck,
    ) -> Option<i32> {
        let Some(route) = self.coordinator.map(Route::Coordinator) else {
            let key = self.kind().name().to_owned();
            let request =
                FindCoordinatorRequest { coordinator_keys: vec![key.clone()], key, key_type: 0 };
            return Some(client.send(cx, client.any_route(), &request));
        };
        // Commit an offset first, because a group without members and offsets is forgotten and its generations start
        // over.
        if !check.offsets.has_acknowledged() {
            let stranger = Identity { member: String::new(), instance: None, generation: -1 };
            let first =
                (PartitionRef { topic: 0, partition: 0 }, Position { offset: 0, epoch: -1 });
            return Some(self.commit(cx, client, check, route, stranger, vec![first]));
        }
        if self.life == Life::WantsToLeave {
            cx.count("Kafka members left");
            self.life = Life::Leaving;
            self.reader.assign(&BTreeSet::new());
            return Some(match &self.protocol {
                Protocol::Classic(classic) => classic.send_leave(cx, client, route),
                Protocol::Incremental(incremental) => {
                    incremental.send_leave(cx, client, check, route)
                }
            });
        }
        let (sent, identity) = match &mut self.protocol {
            Protocol::Classic(classic) => (classic.send_due(cx, client, route), classic.identity()),
            Protocol::Incremental(incremental) => {
                (incremental.send_due(cx, client, route), incremental.identity())
            }
        };
        let (None, Some(identity)) = (sent, identity) else { return sent };
        if std::mem::take(&mut self.wants_audit) || self.reader.unstarted().next().is_some() {
            return Some(self.fetch_offsets(cx, client, route));
        }
        if cx.now() < self.commit_at {
            return None;
        }
        self.commit_at = cx.now() + cx.below(300 * MILLIS);
        self.seek_back_sometimes(cx);
        let is_new = |(place, position): &(PartitionRef, Position)| {
            self.stored.get(place) != Some(&position.offset)
        };
        let positions: Vec<_> = self.reader.positions().filter(is_new).collect();
        (!positions.is_empty()).then(|| self.commit(cx, client, check, route, identity, positions))
    }

    fn seek_back_sometimes(&mut self, cx: &mut Cx) {
        if cx.is_ending() || !cx.chance(1, 4) {
            return;
        }
        self.wants_audit = true;
        let chosen = cx.below(self.stored.len().max(1) as u64) as usize;
        if let Some((place, stored @ 1..)) = self.stored.iter().nth(chosen) {
            cx.count("Kafka commits that go back");
            let offset = stored.saturating_sub(1 + cx.below(10));
            self.reader.start_at(*place, Some(Position { offset, epoch: -1 }));
        }
    }

    fn commit(
        &mut self,
        cx: &mut Cx,
        client: &mut Client,
        check: &mut KafkaGroupCheck,
        route: Route,
        identity: Identity,
        positions: Vec<(PartitionRef, Position)>,
    ) -> i32 {
        let mut parts = BTreeMap::new();
        let partitions = positions.into_iter().map(|(place, position)| {
            let serial = check.offsets.on_sent(place, position.offset, cx.now());
            parts.insert(place, (position.offset, serial));
            let partition = OffsetCommitRequestPartition {
                partition_index: place.partition as i32,
                committed_offset: position.offset as i64,
                committed_leader_epoch: position.epoch,
                committed_metadata: Some(serial.to_string()),
            };
            (place, partition)
        });
        let topics =
            by_topic(partitions).into_iter().map(|(topic, partitions)| OffsetCommitRequestTopic {
                name: topic_name(topic),
                topic_id: client.metadata.topic_id(topic),
                partitions,
            });
        let request = OffsetCommitRequest {
            group_id: self.kind().name().into(),
            generation_id_or_member_epoch: identity.generation,
            member_id: identity.member,
            group_instance_id: identity.instance,
            topics: topics.collect(),
            ..Default::default()
        };
        let is_stale =
            identity.generation >= 0 && Some(identity.generation) < check.generations.latest();
        self.committing = Some(OpenWriteGroup { parts, is_stale });
        client.send(cx, route, &request)
    }

    /// Requests the offsets of all partitions, filling in the fields of both the old and the new request versions.
    fn fetch_offsets(&self, cx: &mut Cx, client: &mut Client, route: Route) -> i32 {
        let group_id = self.kind().name().to_owned();
        let places = cx.places().into_iter().map(|place| (place, place.partition as i32));
        let (mut old, mut new) = (Vec::new(), Vec::new());
        for (topic, partition_indexes) in by_topic(places) {
            let (name, topic_id) = (topic_name(topic), client.metadata.topic_id(topic));
            old.push(NamedPartitions {
                name: name.clone(),
                partition_indexes: partition_indexes.clone(),
            });
            new.push(OffsetFetchRequestTopics { name, topic_id, partition_indexes });
        }
        let group = OffsetFetchRequestGroup {
            group_id: group_id.clone(),
            topics: Some(new),
            ..Default::default()
        };
        let request = OffsetFetchRequest {
            group_id,
            topics: Some(old),
            groups: vec![group],
            require_stable: true,
        };
        client.send(cx, route, &request)
    }

    pub fn on_reply(
        &mut self,
        cx: &mut Cx,
        client: &mut Client,
        check: &mut KafkaGroupCheck,
        reply: &Reply,
    ) {
        if self.request.take_if(|request| *request == reply.correlation).is_none() {
            return self.reader.on_reply(cx, client, reply);
        }
        if self.life == Life::Leaving {
            self.life = Life::Ended;
            return;
        }
        let change = match (reply.key, &mut self.protocol) {
            (FindCoordinatorRequest::KEY, _) => self.on_coordinator(reply),
            (OffsetCommitRequest::KEY, _) => self.on_committed(cx, client, check, reply),
            (OffsetFetchRequest::KEY, _) => self.on_offsets(cx, client, check, reply),
            (_, Protocol::Classic(classic)) => classic.on_reply(cx, check, reply),
            (_, Protocol::Incremental(incremental)) => {
                incremental.on_reply(cx, client, check, reply)
            }
        };
        // A closed connection is treated as an unavailable coordinator.
        match change.unwrap_or(Change::Failed(KafkaError::COORDINATOR_NOT_AVAILABLE)) {
            Change::None => {}
            Change::Owns(places) => {
                self.stored.retain(|place, _| places.contains(place));
                self.reader.assign(&places);
            }
            Change::Fenced => self.life = Life::Ended,
            Change::Failed(error) => self.on_error(cx, reply, error),
        }
    }

    fn on_error(&mut self, cx: &mut Cx, reply: &Reply, error: KafkaError) {
        self.retry_at = cx.now() + BACKOFF;
        match error {
            KafkaError::COORDINATOR_NOT_AVAILABLE
            | KafkaError::NOT_COORDINATOR
            | KafkaError::REQUEST_TIMED_OUT => self.coordinator = None,
            KafkaError::COORDINATOR_LOAD_IN_PROGRESS => {}
            _ if reply.key == OffsetCommitRequest::KEY && is_refusal(error) => {}
            _ => reply.unexpected(cx, error),
        }
    }

    fn on_coordinator(&mut self, reply: &Reply) -> Option<Change> {
        let response = reply.response::<FindCoordinatorRequest>()?;
        let (error, host, port) = match response.coordinators.first() {
            Some(found) => (found.error_code, &found.host, found.port),
            None => (response.error_code, &response.host, response.port),
        };
        if error != KafkaError::NONE {
            return Some(Change::Failed(error));
        }
        self.coordinator = Some(Node::at(host, port));
        Some(Change::None)
    }

    fn on_committed(
        &mut self,
        cx: &mut Cx,
        client: &Client,
        check: &mut KafkaGroupCheck,
        reply: &Reply,
    ) -> Option<Change> {
        let commit = self.committing.take().expect("a commit is open");
        // The coordinator may or may not have the new offsets.
        self.stored.retain(|place, _| !commit.parts.contains_key(place));
        let mut change = Change::None;
        for topic in reply.response::<OffsetCommitRequest>()?.topics {
            for answer in &topic.partitions {
                let place =
                    client.metadata.place(&topic.name, topic.topic_id, answer.partition_index);
                let (offset, serial) = commit.parts[&place];
                if answer.error_code != KafkaError::NONE {
                    if is_refusal(answer.error_code) {
                        check.offsets.on_refused(place, serial);
                    }
                    change = Change::Failed(answer.error_code);
                    continue;
                }
                check.offsets.on_acknowledged(place, serial, cx.now());
                if self.reader.positions().any(|(owned, _)| owned == place) {
                    self.stored.insert(place, offset);
                }
                if commit.is_stale {
                    let text = format!("{commit:?} of an earlier generation was accepted");
                    check_unless_lost(cx, Err(Violation::new("I11", text)));
                }
            }
        }
        Some(change)
    }

    fn on_offsets(
        &mut self,
        cx: &mut Cx,
        client: &mut Client,
        check: &KafkaGroupCheck,
        reply: &Reply,
    ) -> Option<Change> {
        let response = reply.response::<OffsetFetchRequest>()?;
        let mut errors = vec![response.error_code];
        let mut found = Vec::new();
        for topic in response.topics {
            for answer in topic.partitions {
                let place =
                    client.metadata.place(&topic.name, Default::default(), answer.partition_index);
                errors.push(answer.error_code);
                found.push((
                    place,
                    answer.committed_offset,
                    answer.committed_leader_epoch,
                    answer.metadata,
                ));
            }
        }
        for group in response.groups {
            errors.push(group.error_code);
            for topic in group.topics {
                for answer in topic.partitions {
                    let place =
                        client.metadata.place(&topic.name, topic.topic_id, answer.partition_index);
                    errors.push(answer.error_code);
                    found.push((
                        place,
                        answer.committed_offset,
                        answer.committed_leader_epoch,
                        answer.metadata,
                    ));
                }
            }
        }
        if let Some(&error) = errors.iter().find(|error| **error != KafkaError::NONE) {
            // Java clients before 3.9 throw on `COORDINATOR_NOT_AVAILABLE`. After `NOT_COORDINATOR`, librdkafka never
            // reads its partitions.
            let stalls = error == KafkaError::NOT_COORDINATOR
                && client.is_librdkafka()
                && client.version::<OffsetFetchRequest>() >= 2
                && !errors.contains(&KafkaError::UNSTABLE_OFFSET_COMMIT);
            if error == KafkaError::COORDINATOR_NOT_AVAILABLE || stalls {
                reply.unexpected(cx, error);
            }
            return Some(Change::Failed(error));
        }
        for (place, offset, epoch, metadata) in found {
            let offset = u64::try_from(offset).ok();
            cx.count("checked Kafka offsets fetched");
            let commit = offset.map(|offset| (offset, metadata.as_deref().unwrap_or_default()));
            // A member's commit always has metadata. A position without is the log start, in place of no commit.
            if commit
                .is_some_and(|(start, text)| text.is_empty() && start > 0 && !cx.may_expire(place))
            {
                cx.violated(Violation::new(
                    "no skip",
                    format!("{place:?} has no commit, and starts at {offset:?}"),
                ));
            }
            let commit = commit.filter(|(_, text)| !text.is_empty());
            check_unless_lost(cx, check.offsets.check_fetched(place, reply.sent_at, commit));
            if self.reader.unstarted().any(|unstarted| unstarted == place) {
                client.metadata.on_committed_epoch(place, epoch);
                self.stored.extend(offset.map(|offset| (place, offset)));
                self.reader.start_at(place, offset.map(|offset| Position { offset, epoch }));
            }
        }
        Some(Change::None)
    }
}

/// Whether this error means that a commit was not stored. The next heartbeat tells the member what to do.
fn is_refusal(error: KafkaError) -> bool {
    matches!(
        error,
        KafkaError::ILLEGAL_GENERATION
            | KafkaError::UNKNOWN_MEMBER_ID
            | KafkaError::REBALANCE_IN_PROGRESS
            | KafkaError::FENCED_INSTANCE_ID
            | KafkaError::FENCED_MEMBER_EPOCH
            | KafkaError::STALE_MEMBER_EPOCH
            | KafkaError::UNKNOWN_TOPIC_OR_PARTITION
            | KafkaError::UNKNOWN_TOPIC_ID
    )
}
