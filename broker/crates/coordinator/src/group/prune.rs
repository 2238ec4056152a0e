//! Removes a dead group, or a group's offsets for one topic, on behalf of an operator.

use corelog_api::kafka_group::ConsumerReply;
use corelog_protocol::ErrorCode;
use corelog_protocol::message::GroupPrune;

use super::handler::GroupHandler;
use super::staging::HAS_STAGED_OFFSETS;
use super::state::Group;
use super::{Context, GroupError};

const NOT_IDLE: GroupError =
    GroupError::new(ErrorCode::GroupNotEmpty, "the group was used within the idle time");
const SUBSCRIBED: GroupError = GroupError::new(
    ErrorCode::GroupNotEmpty,
    "members of the group read this topic: stop them first",
);
const UNKNOWN_TOPIC: GroupError = GroupError::new(ErrorCode::UnknownTopic, "no topic of this name");

impl Group {
    /// Time since the group last had a member, a commit or a reset.
    pub fn idle_ms(&self, cx: &Context<'_>) -> u64 {
        if self.has_members() {
            return 0;
        }
        cx.now.wall.0.saturating_sub(self.header.used_at.0).try_into().unwrap_or(0)
    }
}

impl GroupHandler<'_> {
    pub fn prune(&mut self, request: &GroupPrune) -> Result<(), GroupError> {
        // The operator chose the group from a list, and the group's application may have started running again since
        // then.
        if self.group.idle_ms(self.cx) < request.idle_ms_min {
            return Err(NOT_IDLE);
        }
        if request.topic.is_empty() {
            return self.delete();
        }

        let topic = self.cx.metadata.topic(&request.topic).ok_or(UNKNOWN_TOPIC)?;
        let partitions: Vec<_> = topic.partitions().map(|(id, _)| id).collect();
        if partitions.iter().any(|partition| self.group.has_staged(*partition)) {
            return Err(HAS_STAGED_OFFSETS);
        }
        match self.delete_offsets(partitions)? {
            ConsumerReply::OffsetsChanged { refused } if refused.is_empty() => Ok(()),
            _ => Err(SUBSCRIBED),
        }
    }
}
