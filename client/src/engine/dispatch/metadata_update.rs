//! Applies the replies to describe requests. When a partition has a new leader, the partition's batches, readers and
//! requests move to that leader's connection and keep their order.

use std::collections::BTreeSet;
use std::sync::Arc;

use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::{PartitionPlace, TopicInfo};

use crate::engine::cluster::context::{Context, RETRY_NANOS};
use crate::engine::cluster::topics::PartitionUpdate;
use crate::engine::connection::wire::ProtocolViolation;
use crate::engine::consumer::consumers::Consumers;
use crate::engine::consumer::state::State;
use crate::engine::producer::produce::Producer;
use crate::engine::producer::queue::Queue;
use crate::engine::step::config::Position;
use crate::engine::{Effects, Engine, OutOfRange};
use crate::{Error, Refusal};

impl<T> Engine<T> {
    pub(crate) fn on_described(
        &mut self,
        connection: usize,
        topic: usize,
        answer: Result<TopicInfo, Refusal>,
        effects: &mut Effects<T>,
    ) -> Result<(), ProtocolViolation> {
        let refusal = match answer {
            Ok(info) => {
                if *info.name != *self.context.topics[topic].name || info.places.is_empty() {
                    return Err("description of another topic");
                }
                // The refresh remains active while the metadata is applied. Otherwise each partition without a leader
                // would request the metadata again immediately.
                match self.on_topic_info(connection, topic, &info, effects) {
                    true => self.finish_refresh(topic),
                    false => self.context.retry_describe(topic, 0),
                }
                return Ok(());
            }
            Err(refusal) => refusal,
        };
        let cx = &mut self.context;
        cx.note_refusal(&refusal);
        // The topic name was validated before it was sent, so `Malformed` means that the request was damaged in
        // transit.
        let was_damaged = refusal.code == ErrorCode::Malformed;
        if was_damaged || refusal.code.may_retry() || cx.must_ask_another_broker(&refusal) {
            let wait = cx.hint_nanos(&refusal).max(RETRY_NANOS);
            cx.retry_describe(topic, wait);
            self.try_next_address(&refusal, effects);
        } else if refusal.code == ErrorCode::UnknownTopic {
            let error = Error::UnknownTopic(Arc::clone(&cx.topics[topic].name));
            self.consumers.await_creation(topic);
            self.fail_topic(topic, &error, effects);
        } else {
            self.fail_topic(topic, &Error::Refused(refusal), effects);
        }
        Ok(())
    }

    fn finish_refresh(&mut self, topic: usize) {
        let was_scout = self.context.topics[topic].is_scout();
        self.context.topics[topic].finish_refresh();
        if was_scout {
            self.replace_scout();
        }
    }

    /// Fails everything that waits for a topic. Called if the topic does not exist or cannot be described.
    pub(crate) fn fail_topic(&mut self, topic: usize, error: &Error, effects: &mut Effects<T>) {
        let Self { context: cx, producer, consumers, .. } = self;
        let was_scout = cx.topics[topic].is_scout();
        cx.topics[topic].on_denied();
        let of_records = cx.needing(error, Operation::Write, topic);
        producer.fail_pending(cx, topic, &of_records, effects);
        for partition in cx.topics[topic].partitions.clone() {
            producer.fail_waiting(cx, partition, &of_records, effects);
        }
        let for_readers = cx.needing(error, Operation::Read, topic);
        consumers.fail_topic(cx, topic, &for_readers, effects);
        cx.fail_requests(topic, error, effects);
        if was_scout {
            self.replace_scout();
        }
    }

    /// Applies a topic description. Returns false if the topic must be described again.
    pub(crate) fn on_topic_info(
        &mut self,
        connection: usize,
        topic: usize,
        info: &TopicInfo,
        effects: &mut Effects<T>,
    ) -> bool {
        self.context.update_brokers(connection, info)
            && self.apply_topic_info(topic, info, effects)
            && self.is_complete(topic)
    }

    /// Applies a topic description: partitions, lanes and leaders. Returns false if the topic must be described again.
    /// That is necessary if the reply is older than the known metadata, or if a record or reader is waiting for a
    /// partition that the reply lacks.
    fn apply_topic_info(
        &mut self,
        topic: usize,
        info: &TopicInfo,
        effects: &mut Effects<T>,
    ) -> bool {
        let Self { context: cx, producer, consumers, .. } = self;
        if cx.cluster.is_known() && cx.topics[topic].is_newer_than(info) {
            return false;
        }
        let is_alone = !cx.cluster.has_other_broker(info.brokers.me);
        let is_recreated = cx.topics[topic].begin_update(cx.now, info, is_alone);
        let is_new = producer.update_partitions(cx, topic, info);
        cx.topics[topic].is_known = true;
        producer.fail_removed_partitions(cx, topic, effects);
        consumers.fail_missing_partitions(cx, topic, effects);
        if is_recreated {
            consumers.restart_readers(cx, topic, effects);
        }
        consumers.follow_leaders(cx, topic, effects);
        cx.move_requests(topic, effects);
        self.close_suspect_links(topic, effects);
        if self.context.topics[topic].is_scout() {
            self.spread_leaders(topic, info, effects);
        }
        let Self { context: cx, producer, consumers, .. } = self;
        producer.append_pending(cx, topic, effects);
        consumers.start_waiting(cx, topic, effects);
        consumers.assign_to_subscribers(cx, topic, effects);
        cx.enqueue_waiting_requests(topic, effects);
        cx.topics[topic].end_update() && is_new
    }

    /// If a partition has a new leader and its previous connection is suspected, closes that connection. The batches
    /// that were in flight can then be sent to the new leader.
    pub(super) fn close_suspect_links(&mut self, topic: usize, effects: &mut Effects<T>) {
        for at in self.context.topics[topic].partitions.clone() {
            let queue = &self.producer.queues[at];
            let connection = queue.connection;
            if queue.is_moving(&self.context.topics.partitions[at])
                && self.context.connections[connection].is_suspect()
            {
                self.close_link(connection, effects);
            }
        }
    }

    /// Whether the metadata is complete: every partition with waiting records, readers or requests has a leader that
    /// can be reached.
    fn is_complete(&self, topic: usize) -> bool {
        let requested =
            self.context.requests.about(topic).into_iter().map(|(_, partition)| partition);
        self.stranded_lanes(topic, requested).is_empty()
    }

    /// The lanes that have no reachable leader, although the topic has work waiting in them: records, readers or
    /// `requested` partitions.
    pub(super) fn stranded_lanes(
        &self,
        topic: usize,
        requested: impl Iterator<Item = u32>,
    ) -> BTreeSet<LaneId> {
        let cx = &self.context;
        let mut stranded = BTreeSet::new();
        if !cx.cluster.is_known() {
            return stranded;
        }

        let readers = self.consumers.readers_of(topic);
        let read = readers.iter().filter_map(|id| self.consumers.assignments.get(id));
        let read = read.filter(|at| at.state() != State::Failed).map(|at| at.partition);
        let wanted: BTreeSet<u32> = read.chain(requested).collect();

        for &at in &cx.topics[topic].partitions {
            let partition = &cx.topics.partitions[at];
            let is_reachable = partition.leader().is_some_and(|leader| {
                let connection = &cx.connections[leader];
                match &connection.link {
                    Some(link) => !link.is_suspect(),
                    None => connection.failures == 0,
                }
            });
            let is_awaited =
                !self.producer.queues[at].is_empty() || wanted.contains(&partition.number);
            if is_awaited && !is_reachable {
                stranded.insert(partition.lane);
            }
        }
        stranded
    }
}

impl<T> Producer<T> {
    /// Updates a topic's partitions and their leaders. Returns false if part of the description is older than the known
    /// metadata.
    fn update_partitions(&mut self, cx: &mut Context, topic: usize, info: &TopicInfo) -> bool {
        let mut is_new = true;
        for (number, place) in info.places.iter().enumerate() {
            let leader = cx.connection_to_leader(place);
            match cx.topics[topic].partitions.get(number) {
                Some(&at) => is_new &= self.update_partition(cx, at, place, leader),
                None => {
                    // A queue needs a connection even while its partition has no leader.
                    let connection = leader.unwrap_or_else(|| cx.metadata_connection());
                    cx.topics.add_partition(topic, place, leader.is_some(), connection);
                    self.queues.push(Queue::new(connection));
                }
            }
        }
        is_new
    }

    pub(super) fn update_partition(
        &mut self,
        cx: &mut Context,
        at: usize,
        place: &PartitionPlace,
        leader: Option<usize>,
    ) -> bool {
        let update = cx.topics.partitions[at].update(place, leader, cx.cluster.is_known());
        let (is_elected, is_moved) = match update {
            PartitionUpdate::Applied { is_elected, is_moved } => (is_elected, is_moved),
            PartitionUpdate::Unchanged => return true,
            PartitionUpdate::Older => return false,
        };
        let queue = &mut self.queues[at];
        if is_elected {
            queue.redirects.reset_on_election(cx.now);
        }
        if let Some(leader) = leader {
            if (is_elected || is_moved) && queue.redirects.may_retry_now() {
                queue.not_before = cx.now;
            }
            if is_elected {
                // The broker has just been elected, so it is alive: skip the remaining reconnect backoff.
                cx.connections[leader].not_before = cx.now;
            }
        }
        self.wake_queue(cx, at);
        true
    }

    /// Fails the records of partitions that the topic no longer has, because the topic was recreated with fewer
    /// partitions. The removed partitions' queues remain, with their producer sequences.
    fn fail_removed_partitions(
        &mut self,
        cx: &mut Context,
        topic: usize,
        effects: &mut Effects<T>,
    ) {
        let count = cx.topics[topic].partition_count as usize;
        for removed in count..cx.topics[topic].partitions.len() {
            let at = cx.topics[topic].partitions[removed];
            let partition = cx.topics.partitions[at].number;
            let error =
                Error::UnknownPartition { topic: Arc::clone(&cx.topics[topic].name), partition };
            self.fail_waiting(cx, at, &error, effects);
        }
    }
}

impl Consumers {
    /// Fails the readers of partitions that the topic does not have.
    fn fail_missing_partitions<T>(
        &mut self,
        cx: &mut Context,
        topic: usize,
        effects: &mut Effects<T>,
    ) {
        for id in self.readers_of(topic) {
            let Some(at) = self.assignments.get(&id) else { continue };
            let (partition, state) = (at.partition, at.state());
            if partition < cx.topics[topic].partition_count || state == State::Failed {
                continue;
            }
            let is_waiting = matches!(state, State::AwaitingMetadata(_));
            if !(is_waiting && cx.topics[topic].must_wait_for(Some(partition))) {
                let topic = Arc::clone(&at.name);
                self.fail(cx, id, Error::UnknownPartition { topic, partition }, effects);
            }
        }
    }

    /// Restarts the readers of a recreated topic, since offsets of the old topic mean nothing in the new one.
    fn restart_readers<T>(&mut self, cx: &mut Context, topic: usize, effects: &mut Effects<T>) {
        for id in self.readers_of(topic) {
            let Some(at) = self.assignments.get(&id) else { continue };
            let consumer = at.consumer;
            if matches!(at.state(), State::AwaitingMetadata(_) | State::Failed) {
                continue;
            }
            let position = match (at.state().unresolved(), self[consumer].config.out_of_range) {
                (Some(position), _) => position,
                // No broker has confirmed this offset yet, so it may be meant for the new topic.
                (None, _) if !at.offset_confirmed => Position::Offset(at.next_offset),
                (None, OutOfRange::Earliest) => Position::Beginning,
                (None, OutOfRange::Latest) => Position::End,
                (None, OutOfRange::Error) => {
                    let error = Error::TopicRecreated(Arc::clone(&at.name));
                    self.fail(cx, id, error, effects);
                    continue;
                }
            };
            cx.counters.positions_moved += u64::from(at.offset_confirmed);
            let Some(at) = self.assignments.get_mut(&id) else { continue };
            let bytes = at.drop_fetched();
            self[consumer].used -= bytes;
            self.start(cx, id, position, effects);
        }
    }
}

impl Context {
    /// Returns the connection to a partition's leader, or None if the partition has no leader or its leader is not in
    /// the broker list.
    pub(super) fn connection_to_leader(&mut self, place: &PartitionPlace) -> Option<usize> {
        if self.cluster.is_known() {
            self.cluster.get(place.broker)?;
        }
        Some(self.connection_to(place.broker, place.shard))
    }
}
