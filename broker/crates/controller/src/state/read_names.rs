//! Remembers the topic names that Kafka consumers have read lately.
//!
//! A Kafka consumer keeps its position by name. If its topic is deleted and created again, it applies that position to
//! the new topic, and skips the records below it. The new topic therefore starts above every such position, with an offset
//! jump. Leaders report the topics that are read in advance, because a producer can recreate a topic within milliseconds
//! of its deletion.

use corelog_base::codec::fields;
use corelog_base::io::time::Wall;
use corelog_base::limits::{CLUSTER_VERSION_0_7, TOPICS_MAX};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::ids::{Offset, TopicId};

use super::{Outcome, State};
use crate::command::Command;
use crate::topic::Topic;

/// How long a report is valid. It is renewed after half of that time, so it covers a consumer that does not fetch for
/// half an hour.
const VALID_MS: i64 = 3_600_000;
/// Expired reports are removed together, at most this often.
const EXPIRY_DELAY_MS: i64 = 60_000;
/// A bound is a multiple of this, at least half as much above the partition's end. So a busy topic rarely needs a new one.
const BOUND_STEP: u64 = 1_000_000_000;
pub(super) const BOUND_MAX: Offset = Offset(1 << 60);
/// Enough for all live topics and many deleted ones. More would not fit into a snapshot of the largest state.
pub(super) const NAMES_MAX: usize = TOPICS_MAX * 7 / 5;

/// The checksum of a name, and a topic that was read under it. A collision only causes a needless offset jump.
pub(super) type NameKey = (u32, TopicId);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ReadName {
    /// No consumer of the topic has a position above this.
    bound: Offset,
    until: Wall,
}

fields!(ReadName { bound, until } if |read| read.bound <= BOUND_MAX);

impl State {
    /// Whether the leader of a partition that ends at `end` has to report that a Kafka consumer reads it.
    pub fn lacks_read_report(&self, topic: &Topic, end: Offset, now: Wall) -> bool {
        let has_room = self.read_names.size() < NAMES_MAX;
        let is_outdated = |read: &ReadName| {
            read.until.0.saturating_sub(now.0) < VALID_MS / 2
                || read.bound < end.advance(BOUND_STEP / 4)
        };
        self.settings.version >= CLUSTER_VERSION_0_7
            && self.read_names.get(&key_of(topic)).map_or(has_room, is_outdated)
    }

    /// Builds the command that records these reports, unless they are all known. Each has a topic and a partition's end.
    pub(crate) fn topics_read(
        &self,
        ends: &[(TopicId, Offset)],
        now: Wall,
    ) -> Result<Command, Outcome> {
        let is_new = |(id, end): &&(TopicId, Offset)| {
            self.stored_topic(*id).is_some_and(|topic| self.lacks_read_report(topic, *end, now))
        };
        let ends: Vec<_> = ends.iter().filter(is_new).copied().collect();
        if ends.is_empty() { Err(Outcome::Applied) } else { Ok(Command::TopicsRead { ends, now }) }
    }

    /// Builds the command that removes the expired reports, if one is due.
    pub fn read_names_expiry(&self, now: Wall) -> Option<Command> {
        let due_since = Wall(now.0.saturating_sub(EXPIRY_DELAY_MS));
        let is_due =
            self.read_names.iter().any(|(key, read)| !self.is_read_valid(key, read, due_since));
        is_due.then(|| Command::TopicsRead { ends: Vec::new(), now })
    }

    /// The consumers of a deleted topic cannot renew its report, but keep their positions. So the report lasts as long as
    /// the topic's grace period.
    fn is_read_valid(&self, (_, topic): &NameKey, read: &ReadName, now: Wall) -> bool {
        read.until > now || self.deleted_topics().get(*topic).is_some()
    }

    /// Records the reports. Without any, removes the expired ones.
    pub(super) fn note_reads(&mut self, ends: &[(TopicId, Offset)], now: Wall) -> Outcome {
        if ends.is_empty() {
            let valid =
                self.read_names.iter().filter(|(key, read)| self.is_read_valid(key, read, now));
            self.read_names = valid.map(|(key, read)| (*key, *read)).collect();
        }
        for &(id, end) in ends {
            let topic =
                self.stored_topic(id).filter(|topic| self.lacks_read_report(topic, end, now));
            let Some(key) = topic.map(|topic| key_of(topic)) else { continue };

            let above_end = (end.min(BOUND_MAX).0 + BOUND_STEP / 2).next_multiple_of(BOUND_STEP);
            let known = self.read_names.get(&key).map_or(Offset(0), |read| read.bound);
            let bound = known.max(Offset(above_end)).min(BOUND_MAX);
            self.read_names
                .insert_mut(key, ReadName { bound, until: Wall(now.0.saturating_add(VALID_MS)) });
        }
        Outcome::Applied
    }

    /// A bound on the positions that Kafka consumers may have under this name from topics other than `own`.
    pub fn foreign_position_bound(&self, name: &str, own: TopicId) -> Offset {
        let checksum = crc32c(name.as_bytes());
        let reads = self.read_names.range((checksum, TopicId(0))..=(checksum, TopicId(u32::MAX)));
        reads
            .filter(|((_, id), _)| *id != own)
            .map(|(_, read)| read.bound)
            .max()
            .unwrap_or_default()
    }
}

fn key_of(topic: &Topic) -> NameKey {
    (crc32c(topic.name.as_bytes()), topic.id)
}
