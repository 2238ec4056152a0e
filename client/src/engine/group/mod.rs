//! Members of consumer groups. A member is a consumer whose partitions a coordinator assigns.
//!
//! `member` has the state and the application's side, `session` the heartbeats, `commits` the offsets, `positions` where reading
//! starts and continues, `claims` the offsets that transactions commit, and `missing_topics` the topics that do not exist. Requests travel as
//! admin requests about a partition of the internal topic, so they find the coordinator as any request finds a leader.

mod claims;
mod commits;
mod config;
mod member;
mod missing_topics;
mod positions;
mod session;

pub(crate) use claims::Claim;
pub(crate) use claims::ClaimEnd;
pub use config::Commits;
pub use config::GroupConfig;
pub use member::Member;

use super::ConsumedRecord;
use super::ConsumerConfig;
use super::ConsumerId;
use super::Effects;
use super::Engine;
use super::FetchedBatch;
use super::Now;
use super::OutOfRange;
use crate::Error;
use corelog_protocol::message::GROUPS_TOPIC;
use member::MemberState;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// A partition, by the name of its topic and its number there.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TopicPartition {
    /// Name of the topic.
    pub topic: Arc<str>,
    /// Number of the partition, from 0.
    pub partition: u32,
}

/// A change of a member's partitions. Partitions that it does not name are read without a pause.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Rebalance {
    /// The member has gained these partitions. None of their records has been returned yet.
    Assigned(Vec<TopicPartition>),
    /// These partitions are about to go to other members. Commits that begin now still complete first.
    Revoked(Vec<TopicPartition>),
    /// The member was removed from the group, and joins again. It can no longer commit these partitions.
    Lost(Vec<TopicPartition>),
}

/// An error of a member. The member stays usable, and keeps trying to reach its group. Only a refusal with
/// `FencedInstance` is final: every later call returns it too.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupError {
    /// Name of the group.
    pub group: Arc<str>,
    /// The partition that could not be read. If its data or position is at fault, it stops until it is sought.
    /// A position that is out of range continues as [`ConsumerConfig::out_of_range`](crate::ConsumerConfig::out_of_range) says.
    pub partition: Option<TopicPartition>,
    /// The cause.
    pub error: Error,
}

/// Result of [`Member::next_record`] and [`Member::next_batch`].
#[derive(Clone, Debug)]
pub enum GroupEvent<D> {
    /// A [`ConsumedRecord`] or a [`FetchedBatch`].
    Data(D),
    /// The member's partitions change.
    Rebalance(Rebalance),
    /// A request or a partition has failed.
    Error(GroupError),
}

pub(super) type Members = BTreeMap<ConsumerId, MemberState>;

impl<D> GroupEvent<D> {
    /// Converts the data, if this is data.
    pub fn map<E>(self, convert: impl FnOnce(D) -> E) -> GroupEvent<E> {
        match self {
            Self::Data(data) => GroupEvent::Data(convert(data)),
            Self::Rebalance(change) => GroupEvent::Rebalance(change),
            Self::Error(error) => GroupEvent::Error(error),
        }
    }
}

impl fmt::Display for GroupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group {}", self.group)?;
        if let Some(TopicPartition { topic, partition }) = &self.partition {
            write!(f, ", {topic} partition {partition}")?;
        }
        write!(f, ": {}", self.error)
    }
}

impl std::error::Error for GroupError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.error)
    }
}

impl<T> Engine<T> {
    /// Begins to join a group. [`Effect::Readable`](super::Effect::Readable) says when the member has an event.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if a name or the subscription is out of bounds.
    pub fn join(
        &mut self,
        now: Now,
        mut config: GroupConfig,
        effects: &mut Effects<T>,
    ) -> Result<ConsumerId, Error> {
        if self.is_closed {
            return Err(Error::Closed);
        }
        config.consumer.rack = config.consumer.rack.or_else(|| self.context.config.rack.clone());
        self.context.now = now.monotonic;
        let state = MemberState::new(config, &mut self.context);
        let checked = state.config.subscription.check().and(state.heartbeat().check());
        checked.map_err(|error| Error::InvalidArgument(error.reason))?;
        if state.config.subscription.topics.iter().any(|topic| topic == GROUPS_TOPIC) {
            return Err(Error::InvalidArgument("a group cannot read the internal topic __groups"));
        }
        // The member moves a position that is out of range by itself, since it has to report that.
        let reading =
            ConsumerConfig { out_of_range: OutOfRange::Error, ..state.config.consumer.clone() };
        let id = self.consumers.create(reading);
        self.members.insert(id, state);
        self.member(now, id, effects, |member| member.advance());
        Ok(id)
    }

    /// Acts on a member, then sends everything that may be sent. None: the member has left, or the engine is closed.
    pub fn member<R>(
        &mut self,
        now: Now,
        id: ConsumerId,
        effects: &mut Effects<T>,
        act: impl FnOnce(&mut Member<'_, T>) -> R,
    ) -> Option<R> {
        self.context.now = now.monotonic;
        let result = self.with_member(id, effects, act);
        self.pump_all(effects);
        result
    }

    /// Number of members and queue workers, including those that are still leaving.
    #[must_use]
    pub fn member_count(&self) -> usize {
        self.members.len() + self.workers.len()
    }

    fn with_member<R>(
        &mut self,
        id: ConsumerId,
        effects: &mut Effects<T>,
        act: impl FnOnce(&mut Member<'_, T>) -> R,
    ) -> Option<R> {
        let Self { context: cx, consumers, members, .. } = self;
        let state = members.get_mut(&id)?;
        let result = act(&mut Member { id, state, cx, consumers, effects });
        if state.has_left() {
            members.remove(&id);
            consumers.end(id);
        }
        Some(result)
    }

    /// Passes answers and timers to their members and queue workers.
    pub(super) fn advance_members(&mut self, effects: &mut Effects<T>) {
        while let Some((id, answer)) = self.context.requests.for_members.pop_front() {
            if self.workers.contains_key(&id) {
                self.with_worker(id, effects, |worker| {
                    answer.map(|(request, answer)| worker.on_answer(request, answer))
                });
                continue;
            }
            self.with_member(id, effects, |member| {
                if let Some((request, answer)) = answer {
                    member.on_answer(request, answer);
                }
                member.advance();
            });
        }
    }

    pub(super) fn close_members(&mut self, effects: &mut Effects<T>) {
        while let Some(&id) = self.members.keys().next() {
            self.with_member(id, effects, |member| member.end(Err(Error::Closed)));
        }
    }
}
