//! Consumers that read all partitions of a topic without joining a group. They also read partitions that are added
//! later.

use super::assignment::Assignment;
use super::consumers::Consumers;
use super::state::State;
use crate::engine::cluster::context::{Context, Retry};
use crate::engine::step::time::MILLIS;
use crate::engine::{AssignmentId, ConsumerId, Effects, Position};

/// Maximum interval between checks for new partitions, in ns.
const LOOK_NANOS_MAX: u64 = 5_000 * MILLIS;

#[derive(Debug)]
pub(crate) struct Subscriber {
    pub consumer: ConsumerId,
    /// Number of partitions in the last topic description, or 0 if there has been none yet.
    assigned: u32,
    /// The start position for the partitions that are assigned next.
    position: Position,
}

impl Consumers {
    /// Subscribes a consumer to all current and future partitions of a topic.
    pub(crate) fn subscribe(
        &mut self,
        cx: &mut Context,
        consumer: ConsumerId,
        topic: usize,
        position: Position,
    ) {
        let subscriber = Subscriber { consumer, assigned: 0, position };
        self.readers.entry(topic).or_default().subscribers.push(subscriber);
        cx.retries.retain(|(_, retry)| *retry != Retry::Subscribers(topic));
        self.look_for_partitions(cx, topic);
    }

    pub(crate) fn find(
        &self,
        consumer: ConsumerId,
        topic: usize,
        partition: u32,
    ) -> Option<AssignmentId> {
        let of_partition = (partition, AssignmentId(0))..=(partition, AssignmentId(u64::MAX));
        let mut readers = self.readers.get(&topic)?.all.range(of_partition).map(|&(_, id)| id);
        readers.find(|id| self.assignments.get(id).is_some_and(|at| at.consumer == consumer))
    }

    /// Refreshes a topic's metadata periodically while it has subscribers.
    pub(crate) fn look_for_partitions(&self, cx: &mut Context, topic: usize) {
        if self.readers.get(&topic).is_some_and(|it| !it.subscribers.is_empty()) {
            cx.describe_topic(topic);
            let wait = cx.config.topic_nanos_max.clamp(10 * MILLIS, LOOK_NANOS_MAX);
            cx.retry_after(wait, Retry::Subscribers(topic));
        }
    }

    /// Called when the topic does not exist. If the topic is created later, its partitions count as newly added, so the
    /// subscribers read them from the beginning.
    pub(crate) fn await_creation(&mut self, topic: usize) {
        let Some(readers) = self.readers.get_mut(&topic) else { return };
        readers.subscribers.iter_mut().for_each(|it| it.position = Position::Beginning);
    }

    /// Assigns the partitions that a new description has revealed.
    pub(crate) fn assign_to_subscribers<T>(
        &mut self,
        cx: &mut Context,
        topic: usize,
        effects: &mut Effects<T>,
    ) {
        let Some(readers) = self.readers.get_mut(&topic) else { return };
        let (name, count) = (cx.topics[topic].name.clone(), cx.topics[topic].partition_count);
        let advance = |it: &mut Subscriber| {
            std::mem::replace(
                it,
                Subscriber { assigned: count, position: Position::Beginning, ..*it },
            )
        };
        for old in readers.subscribers.iter_mut().map(advance).collect::<Vec<_>>() {
            let never_began =
                |it: &Assignment| it.state() == State::Failed && it.connection.is_none();
            if old.assigned == 0
                && let Some(first) = self.find(old.consumer, topic, 0)
                && self.assignments.get(&first).is_some_and(never_began)
            {
                self.seek(cx, first, old.position, effects);
            }
            for partition in old.assigned.max(1)..count {
                if self.find(old.consumer, topic, partition).is_none() {
                    self.assign(cx, old.consumer, &name, partition, old.position, effects);
                }
            }
        }
    }
}
