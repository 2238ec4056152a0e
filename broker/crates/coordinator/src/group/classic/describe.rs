//! Describes a classic group. Kafka tools get a description in Kafka's terms. The command line, the health checks and
//! the console get one in Corelog's terms.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corelog_api::kafka_group::classic::{ClassicError, DescribedMember, Description, Opaque};
use corelog_controller::State;
use corelog_controller::topic::is_valid_name;
use corelog_protocol::access::{Operation, ResourceKind};
use corelog_protocol::ids::{PartitionId, TopicId};
use corelog_protocol::message::{
    GroupDescribeReply, GroupMember, GroupState, MISSING_TOPICS_MAX, SMALL_SUBSCRIPTION_BYTES_MAX,
    SUBSCRIPTION_TOPICS_MAX, Subscription,
};

use super::consumer_data::{self, Assigned, CONSUMER};
use super::{Classic, Member, Phase};
use crate::group::state::Group;
use crate::group::{Context, topics};

/// A cache of a classic group's decoded assignments. Without the cache, every page of offsets would decode all
/// assignments again.
#[derive(Debug)]
pub(super) struct Owners {
    metadata_version: u64,
    members: BTreeMap<PartitionId, Arc<str>>,
}

impl Owners {
    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        self.members.len() * size_of::<(PartitionId, Arc<str>)>()
    }
}

impl Group {
    pub(super) fn describe_classic(&self, cx: &Context<'_>) -> Result<Description, ClassicError> {
        if self.is_void() {
            return Err(ClassicError::UnknownGroup);
        }
        if self.is_consumer_group() {
            return Err(ClassicError::NotClassic);
        }
        let classic = &self.classic;
        let is_stable = classic.phase == Phase::Stable;
        let shows_data = is_stable && classic.is_data_visible(cx);
        let if_shown =
            |data: Option<&Opaque>| data.filter(|_| shows_data).cloned().unwrap_or_default();
        let members = classic.members.iter().map(|(id, member)| DescribedMember {
            name: member.name(id),
            client_id: member.profile.client_id.clone(),
            client_host: member.profile.client_host.clone(),
            metadata: if_shown(member.profile.metadata(&classic.protocol)),
            assignment: if_shown(Some(&member.assignment)),
        });
        Ok(Description {
            state: classic.kafka_state(),
            protocol_type: classic.protocol_type.clone(),
            protocol: if is_stable { classic.protocol.clone() } else { String::new() },
            members: members.collect(),
        })
    }
}

impl Classic {
    /// The group's protocol type, which is empty unless the group is classic.
    pub fn protocol_type(&self) -> &str {
        &self.protocol_type
    }

    /// The current generation, if its members have received their assignments.
    pub fn stable_generation(&self) -> Option<i32> {
        (self.phase == Phase::Stable).then_some(self.generation)
    }

    /// Kafka's name for the group's state.
    pub fn kafka_state(&self) -> &'static str {
        match self.phase {
            Phase::Empty => "Empty",
            Phase::Gathering { .. } | Phase::Preparing { .. } | Phase::Overdue => {
                "PreparingRebalance"
            }
            Phase::Completing => "CompletingRebalance",
            Phase::Stable => "Stable",
        }
    }

    /// Returns the group's state. A rebalance counts as stuck once it has lasted longer than the longest session
    /// timeout, because a dead member cannot delay a rebalance for that long.
    pub fn state(&self, cx: &Context<'_>) -> GroupState {
        let Some(since) = self.unstable_since else {
            return if self.has_members() { GroupState::Stable } else { GroupState::Empty };
        };
        let sessions = self.members.values().map(Member::session_timeout);
        let session_timeout_max = sessions.fold(cx.settings.session_timeout(), Ord::max);
        if cx.now.monotonic - since > session_timeout_max {
            GroupState::Stuck
        } else {
            GroupState::Rebalancing
        }
    }

    pub fn describe(&self, cx: &Context<'_>) -> GroupDescribeReply {
        let mut members = Vec::new();
        let mut missing = BTreeSet::new();
        for (id, member) in &self.members {
            let mut subscription = self.subscription_to_show(member);
            subscription.topics.retain(|name| cx.may_see_topic(name));
            let lacking = topics::missing(cx.metadata, &subscription);
            missing.extend(lacking.take(MISSING_TOPICS_MAX).cloned());
            let assigned = self.assigned_partitions(member).len() as u32;
            // This shows an operator which members a rebalance is waiting for.
            let is_awaited = self.phase.awaits_joins() && !member.has_joined();
            members.push(GroupMember {
                id: id.to_string(),
                instance: member.profile.instance.clone().unwrap_or_default(),
                epoch: if member.is_new { 0 } else { self.generation },
                subscription: Some(subscription),
                assigned,
                revoking: if is_awaited { assigned } else { 0 },
                target: assigned,
                session_timeout_ms: member.profile.session_timeout_ms,
                client_id: member.profile.client_id.clone(),
                client_host: member.profile.client_host.clone(),
                ..GroupMember::default()
            });
        }

        GroupDescribeReply {
            epoch: self.generation,
            state: self.state(cx),
            members,
            missing_topics: missing.into_iter().take(MISSING_TOPICS_MAX).collect(),
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            ..GroupDescribeReply::default()
        }
    }

    /// Whether the sender may see the consumers' data. The data is opaque and contains topic names, so access is all or
    /// nothing.
    fn is_data_visible(&self, cx: &Context<'_>) -> bool {
        if self.protocol_type != CONSUMER
            || cx.rights().on_every(Operation::Describe, ResourceKind::Topic)
        {
            return true;
        }
        let Some(mut topics) = self.subscribed_topics() else { return false };
        let assigned = self.members.values().flat_map(|member| self.assigned_partitions(member));
        topics.extend(assigned.map(|partition| partition.topic));
        topics.into_iter().all(|name| cx.may_see_topic(name))
    }

    /// The topics that the members read. Returns `None` if the members are not consumers or a subscription cannot be
    /// decoded.
    pub fn subscribed_topics(&self) -> Option<BTreeSet<&str>> {
        let mut topics = BTreeSet::new();
        for member in self.members.values() {
            topics.extend(self.topics_of(member)?);
        }
        Some(topics)
    }

    /// The existing topics that the members subscribe to.
    pub fn existing_topics(&self, metadata: &State) -> BTreeSet<TopicId> {
        let mut ids = BTreeSet::new();
        let mut previous = Vec::new();
        for names in self.members.values().filter_map(|member| self.topics_of(member)) {
            // Skip the lookups if this member lists the same topic names as the previous one. Most members do, and
            // comparing the names is far cheaper than looking them up.
            if names != previous {
                let existing = names
                    .iter()
                    .take(SUBSCRIPTION_TOPICS_MAX)
                    .filter_map(|name| metadata.topic(name));
                ids.extend(existing.map(|topic| topic.id));
            }
            previous = names;
        }
        ids
    }

    /// The existing partitions that the group leader has assigned, each with its owner's member id.
    pub fn owners(&self, metadata: &State) -> BTreeMap<PartitionId, &Arc<str>> {
        let mut owners = BTreeMap::new();
        for (id, member) in &self.members {
            for Assigned { topic, index } in self.assigned_partitions(member) {
                let partition = metadata.topic(topic).and_then(|topic| topic.partition(index));
                owners.extend(partition.map(|partition| (partition, id)));
            }
        }
        owners
    }

    /// Decodes and caches the assignments for [`Self::owners_from`].
    pub fn decode_owners(&mut self, metadata: &State) {
        let metadata_version = metadata.version();
        if self.owners.as_ref().is_none_or(|owners| owners.metadata_version != metadata_version) {
            let owners = self.owners(metadata).into_iter();
            let members = owners.map(|(partition, id)| (partition, Arc::clone(id))).collect();
            self.owners = Some(Owners { metadata_version, members });
        }
    }

    pub fn owners_from(&self, first: PartitionId) -> impl Iterator<Item = (PartitionId, &str)> {
        let all = self.owners.iter().flat_map(move |owners| owners.members.range(first..));
        all.map(|(partition, id)| (*partition, &**id))
    }

    pub fn forget_owners(&mut self) {
        self.owners = None;
    }

    /// Returns a member's topics. Reads only the member's first protocol, because all of a member's protocols list the
    /// same topics.
    fn topics_of<'a>(&self, member: &'a Member) -> Option<Vec<&'a str>> {
        let protocol =
            member.profile.protocols.first().filter(|_| self.protocol_type == CONSUMER)?;
        consumer_data::subscribed_topics(&protocol.metadata)
    }

    /// Returns a member's topics, truncated to the size that a native description allows.
    fn subscription_to_show(&self, member: &Member) -> Subscription {
        let mut subscription = Subscription::default();
        let mut bytes = 0;
        for topic in self.topics_of(member).unwrap_or_default() {
            bytes += topic.len() + 2;
            if bytes <= SMALL_SUBSCRIPTION_BYTES_MAX && is_valid_name(topic) {
                subscription.topics.push(topic.into());
            }
        }
        subscription
    }

    fn assigned_partitions<'a>(&self, member: &'a Member) -> Vec<Assigned<'a>> {
        if self.protocol_type != CONSUMER {
            return Vec::new();
        }
        consumer_data::assigned_partitions(&member.assignment).unwrap_or_default()
    }
}
