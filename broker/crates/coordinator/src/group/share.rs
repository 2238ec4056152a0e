//! Kafka's share groups (KIP-932). Their records are delivered by queues named after the group; see `crate::queue`.
//!
//! Every member gets all partitions of its topics, so partitions have no owners and nothing is rebalanced. The group
//! has only two jobs: it tells its members which partitions exist, and it lets tools list the members and the topics on
//! which the group has queues.

use std::sync::Arc;

use corelog_api::kafka_group::{
    AssignedTopic, ConsumerGroup, ConsumerHeartbeat, ConsumerHeartbeatReply, ConsumerReply,
    ShareRequest,
};
use corelog_controller::{State, Topic};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::TopicId;
use corelog_protocol::message::{Assigner, GroupHeartbeat};

use super::handler::{GroupHandler, NOT_EMPTY, UNKNOWN_GROUP, UNKNOWN_MEMBER};
use super::heartbeat::FENCED_EPOCH;
use super::record::{Header, Record};
use super::room::NO_MEMORY;
use super::setbacks::Removal;
use super::state::{Group, MEMBER_BYTES, Rebalance, SHARE_TOPIC_BYTES};
use super::{Context, GroupError, topics};

pub const IS_SHARE_GROUP: GroupError = GroupError::new(
    ErrorCode::UnsupportedAssigner,
    "the group is a share group, which has queues instead of offsets: use another name",
);
const NO_SHARE_GROUP: GroupError = GroupError::new(
    ErrorCode::UnknownGroup,
    "the group is not a share group: use another name, or delete the group",
);

/// A hash of the assignment that was last sent to a member. It covers each topic's id and partition count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AssignmentDigest(u64);

impl AssignmentDigest {
    pub fn of<'a>(topics: impl Iterator<Item = &'a Topic>) -> Self {
        let words = topics.flat_map(|topic| [topic.id.0, topic.settings.partitions]);
        Self(
            words
                .fold(1, |hash, word| (hash ^ u64::from(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15)),
        )
    }
}

impl GroupHandler<'_> {
    pub fn on_share_request(&mut self, request: ShareRequest) -> Result<ConsumerReply, GroupError> {
        if !self.group.is_void() && !self.group.is_share_group() {
            return Err(NO_SHARE_GROUP);
        }

        match request {
            ShareRequest::Heartbeat(heartbeat) => {
                return self.share_heartbeat(&heartbeat).map(ConsumerReply::Heartbeat);
            }
            ShareRequest::AddTopics(_) | ShareRequest::RemoveTopics(_)
                if self.group.has_members() =>
            {
                return Err(NOT_EMPTY);
            }
            ShareRequest::AddTopics(topics) => {
                if !self.may_add_share_topics(topics.iter().copied()) {
                    return Err(NO_MEMORY);
                }
                self.become_share_group();
                self.add_share_topics(topics);
            }
            _ if self.group.is_void() => return Err(UNKNOWN_GROUP),
            ShareRequest::RemoveTopics(topics) => {
                for topic in topics {
                    if self.group.share_topics.contains(&topic) {
                        self.write(Record::ShareTopic { topic, is_used: false });
                    }
                }
            }
            ShareRequest::Describe => {
                return Ok(ConsumerReply::Described(self.group.describe_share_group(self.cx)));
            }
            ShareRequest::Topics => {}
        }
        Ok(ConsumerReply::ShareTopics(self.group.share_topics.iter().copied().collect()))
    }

    /// Turns a group that does not exist yet into a share group.
    fn become_share_group(&mut self) {
        if self.group.is_void() {
            let header = Header {
                assigner: Assigner::Shared,
                used_at: self.cx.now.wall,
                ..self.group.header
            };
            self.write(Record::Header(header));
        }
    }

    fn may_add_share_topics(&self, topics: impl Iterator<Item = TopicId>) -> bool {
        let added = topics.filter(|topic| !self.group.share_topics.contains(topic)).count();
        // A request creates its group even if the request names no topics, so charge a new group as if it were one more
        // topic.
        self.may_grow((added + usize::from(self.group.is_void())) * SHARE_TOPIC_BYTES)
    }

    fn add_share_topics(&mut self, topics: impl IntoIterator<Item = TopicId>) {
        for topic in topics {
            if !self.group.share_topics.contains(&topic) {
                self.write(Record::ShareTopic { topic, is_used: true });
            }
        }
    }

    fn share_heartbeat(
        &mut self,
        request: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatReply, GroupError> {
        self.check_sender(&request.member)?;
        let known = self.group.members.get_key_value(&*request.member);
        let known = known.map(|(id, member)| (Arc::clone(id), Arc::clone(&member.registration)));

        if request.epoch == GroupHeartbeat::LEAVE {
            if let Some((id, _)) = known {
                // Record the member's topics one last time, because it may have read a topic that was created since its
                // last heartbeat.
                let topics: Vec<_> = self.group.share_topics_of(self.cx.metadata, &id).collect();
                if self.may_add_share_topics(topics.iter().map(|topic| topic.id)) {
                    self.add_share_topics(topics.iter().map(|topic| topic.id));
                }
                self.remove_member(id, Removal::Left);
            }
            return Ok(ConsumerHeartbeatReply {
                epoch: request.epoch,
                interval_ms: 0,
                assignment: None,
            });
        }

        let id = match known {
            Some((id, registration)) => {
                let epochs =
                    [GroupHeartbeat::JOIN, registration.previous_epoch, registration.epoch];
                if !epochs.contains(&request.epoch) {
                    return Err(FENCED_EPOCH);
                }
                self.update_consumer(&id, &registration, request)?;
                self.adopt_subject(&id)?;
                id
            }
            None if request.epoch != GroupHeartbeat::JOIN => return Err(UNKNOWN_MEMBER),
            None if !self.may_grow(MEMBER_BYTES) => return Err(NO_MEMORY),
            None => {
                self.become_share_group();
                self.add_consumer(request)?
            }
        };

        self.renew_session(&id);
        // For a share group, `rebalance` computes no targets. It only looks up the topics of a new member or a new
        // subscription.
        self.rebalance();
        let assignment = self.share_assignment(&id, request)?;
        let interval_ms = self.schedule_heartbeat(&id);
        Ok(ConsumerHeartbeatReply {
            epoch: self.member(&id).registration.epoch,
            interval_ms,
            assignment,
        })
    }

    /// Returns the member's partitions, unless the member already knows them.
    ///
    /// A changed assignment comes with a new epoch, so if a member misses the response, the old epoch in its next
    /// heartbeat reveals the loss.
    fn share_assignment(
        &mut self,
        id: &Arc<str>,
        request: &ConsumerHeartbeat,
    ) -> Result<Option<Vec<AssignedTopic>>, GroupError> {
        let Some(member) = self.group.members.get(id) else { return Err(UNKNOWN_MEMBER) };
        let is_current = request.epoch == member.registration.epoch;
        let digest = self.group.selections.digest_of(member);
        let Some(digest) = digest.filter(|_| self.group.rebalance != Rebalance::Due) else {
            // The member's topics are still being looked up. If the member expects its assignment now, arrange to send
            // the assignment in response to a later heartbeat.
            if !is_current || request.topics.is_some() {
                self.member(id).assignment_digest = None;
            }
            return Ok(None);
        };

        let is_changed = self.member(id).assignment_digest != Some(digest);
        // After an error, a client resends its topics and expects its assignment in response.
        if is_current && !is_changed && request.topics.is_none() {
            return Ok(None);
        }

        let topics = assignment(self.group.share_topics_of(self.cx.metadata, id));
        if is_changed {
            if !self.may_add_share_topics(topics.iter().map(|topic| topic.id)) {
                return if is_current { Ok(None) } else { Err(NO_MEMORY) };
            }
            self.add_share_topics(topics.iter().map(|topic| topic.id));
            if is_current {
                self.raise_epoch(id);
            }
            self.member(id).assignment_digest = Some(digest);
        }
        Ok(Some(topics))
    }
}

impl Group {
    pub fn is_share_group(&self) -> bool {
        self.header.assigner == Assigner::Shared
    }

    fn describe_share_group(&self, cx: &Context<'_>) -> ConsumerGroup {
        let mut described = self.describe_members(cx);
        for (id, shown) in self.members.keys().zip(&mut described.members) {
            let mut bytes = 0;
            let fitting = self.share_topics_of(cx.metadata, id).take_while(|topic| {
                let has_room = bytes < self.described_bytes_per_member();
                bytes += size_of::<AssignedTopic>()
                    + topic.name.len()
                    + topic.assignments.len() * size_of::<u32>();
                has_room
            });
            shown.assigned = assignment(fitting.filter(|topic| cx.may_see_topic(&topic.name)));
        }
        described
    }

    fn share_topics_of<'a>(
        &self,
        metadata: &'a State,
        id: &str,
    ) -> impl Iterator<Item = &'a Topic> {
        let member = self.members.get(id).into_iter();
        member.flat_map(|member| topics::existing(metadata, self.selections.topics_of(member)))
    }
}

/// All partitions of these topics, by name.
fn assignment<'a>(topics: impl Iterator<Item = &'a Topic>) -> Vec<AssignedTopic> {
    let mut assigned: Vec<_> = topics.map(all_partitions).collect();
    assigned.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    assigned
}

fn all_partitions(topic: &Topic) -> AssignedTopic {
    let indexes = (0..topic.settings.partitions).collect();
    AssignedTopic { id: topic.id, renames: topic.renames, name: topic.name.to_string(), indexes }
}
