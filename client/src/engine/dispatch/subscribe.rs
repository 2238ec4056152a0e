//! Commands for consumers that read all partitions of a topic without joining a group.

use crate::engine::{AssignmentId, ConsumerId, Effects, Engine, Now, Position};

impl<T> Engine<T> {
    /// Assigns all partitions of a topic, and reads each of them from `position`. Partitions that are added later are
    /// found within 5 s, and read from their beginning. Partitions that are already assigned are left unchanged.
    ///
    /// # Panics
    /// If there is no such consumer.
    pub fn subscribe(
        &mut self,
        now: Now,
        consumer: ConsumerId,
        name: &str,
        position: Position,
        effects: &mut Effects<T>,
    ) {
        // Every topic has a partition 0, so assign it right away. Its reader then reports the error if the topic is
        // invalid or unknown.
        if self.assignment(consumer, name, 0).is_none() {
            self.assign(now, consumer, name, 0, position, effects);
        }
        if let Some(topic) = self.context.topics.find(name) {
            self.context.now = now.monotonic;
            self.consumers.subscribe(&mut self.context, consumer, topic, position);
            self.pump_all(effects);
        }
    }

    /// The assignment through which a consumer reads a partition.
    #[must_use]
    pub fn assignment(
        &self,
        consumer: ConsumerId,
        topic: &str,
        partition: u32,
    ) -> Option<AssignmentId> {
        self.consumers.find(consumer, self.context.topics.find(topic)?, partition)
    }
}
