//! Handles read-only group requests.

use std::collections::{BTreeMap, BTreeSet};

use corelog_controller::topic::PartitionRange;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    CommittedOffset, GroupDescribeReply, GroupMember, GroupOffsetsReply, GroupPartition,
    GroupState, GroupSummary, MISSING_TOPICS_MAX, SHARE_PROTOCOL_TYPE,
};

use super::budget::CHECK_UNITS;
use super::handler::GroupHandler;
use super::record::Ownership;
use super::state::{Contact, Group, Rebalance};
use super::timing::Timing;
use super::{Context, GroupError, PAGE, Problem, topics};

pub const METADATA_BEHIND: GroupError = GroupError::new(
    ErrorCode::Recovering,
    "the coordinator does not know all partitions of the group yet: try again",
);

impl GroupHandler<'_> {
    /// One page of the partitions that have a subscriber or an owner, or whose topic has an offset.
    pub fn offsets_page(&mut self, first: PartitionId) -> Result<GroupOffsetsReply, GroupError> {
        self.group.watch_coverage(self.cx);
        self.group.classic.decode_owners(self.cx.metadata);
        let page = self.group.partitions_from(self.cx, first);

        let has_next_page = page.as_ref().is_ok_and(|page| page.more);
        if !has_next_page || self.room_for_members() == 0 {
            self.group.classic.forget_owners();
        }
        page
    }
}

impl Group {
    pub fn state(&self, cx: &Context<'_>) -> GroupState {
        // Unowned partitions do not affect the reported state of a classic group. A classic member may subscribe to any
        // topic name, including names that it has no permission to see. It could otherwise use the state to find out
        // whether such a topic exists (I20).
        if self.classic.has_members() {
            return self.classic.state(cx);
        }
        let is_long_ago = |at| cx.now.monotonic - at > cx.settings.session_timeout();
        match self.rebalance {
            _ if self.setbacks.standstill(cx.metadata).is_some() => GroupState::Stuck,
            _ if self.long_unowned(cx).is_some() => GroupState::Stuck,
            _ if self.members.is_empty() => GroupState::Empty,
            Rebalance::Done => GroupState::Stable,
            _ if self.progress_at.is_some_and(is_long_ago) => GroupState::Stuck,
            Rebalance::Due | Rebalance::Running => GroupState::Rebalancing,
        }
    }

    pub fn summary(&self, cx: &Context<'_>) -> GroupSummary {
        let (name, members) = (self.name.to_string(), self.member_count() as u32);
        GroupSummary {
            name,
            state: self.state(cx),
            members,
            protocol_type: self.protocol_type().into(),
            account: self.account().to_string(),
            idle_ms: self.idle_ms(cx),
        }
    }

    fn protocol_type(&self) -> &str {
        if self.is_share_group() { SHARE_PROTOCOL_TYPE } else { self.classic.protocol_type() }
    }

    pub fn describe(&self, cx: &Context<'_>) -> GroupDescribeReply {
        if self.classic.is_in_use() {
            return self.classic.describe(cx);
        }

        let members = self.members.iter().map(|(id, member)| GroupMember {
            id: id.to_string(),
            instance: member.registration.instance.clone(),
            rack: member.registration.rack.clone(),
            epoch: member.registration.epoch,
            subscription: Some(topics::visible_and_small(cx, &member.registration)),
            assigned: member.partitions(Ownership::Assigned).count() as u32,
            revoking: member.partitions(Ownership::Revoking).count() as u32,
            target: member.target.len() as u32,
            session_timeout_ms: Timing::of(&member.registration, cx).session.as_millis() as u32,
            is_disconnected: member.contact == Contact::Closed || member.registration.is_away,
            client_id: member
                .registration
                .kafka
                .as_ref()
                .map_or("", |client| &client.client_id)
                .into(),
            client_host: member
                .registration
                .kafka
                .as_ref()
                .map_or("", |client| &client.host)
                .into(),
        });

        let missing: BTreeSet<_> = self
            .members
            .values()
            .flat_map(|member| self.selections.missing_of(member).take(MISSING_TOPICS_MAX))
            .filter(|name| cx.may_see_topic(name))
            .collect();

        GroupDescribeReply {
            epoch: self.header.epoch,
            state: self.state(cx),
            members: members.collect(),
            missing_topics: missing.into_iter().take(MISSING_TOPICS_MAX).cloned().collect(),
            standstill: self
                .setbacks
                .standstill(cx.metadata)
                .filter(|at| cx.may_see_topic(&at.topic)),
            loss: self.setbacks.loss(cx.metadata).filter(|loss| cx.may_see_topic(&loss.topic)),
            protocol_type: self.protocol_type().into(),
            protocol: String::new(),
        }
    }

    /// The group's problems, for the health checks.
    pub fn problems(&self, cx: &Context<'_>) -> impl Iterator<Item = Problem> + use<> {
        let stuck = match self.setbacks.standstill(cx.metadata) {
            Some(standstill) => Some(Problem::Standstill(standstill)),
            None if let Some(partitions) = self.long_unowned(cx) => {
                Some(Problem::Unowned { partitions })
            }
            None => (self.state(cx) == GroupState::Stuck).then_some(Problem::RebalanceStuck),
        };
        let loss = self.setbacks.loss(cx.metadata).map(Problem::Loss);
        stuck.into_iter().chain(loss).chain(self.skipped(cx.metadata).map(Problem::Skip))
    }

    /// The first partitions from `first` on of the visible topics in which the group has an offset. The group has to read
    /// them all, even if it has no member now, and has not committed in some of them.
    fn partitions_of_committed_topics(
        &self,
        cx: &Context<'_>,
        first: PartitionId,
    ) -> BTreeSet<PartitionId> {
        let mut found = BTreeSet::new();
        let mut next = self.offsets.keys().next();
        while let Some(&id) = next {
            cx.budget.spend(CHECK_UNITS);
            let topic = cx.metadata.topic_of(id).filter(|topic| cx.may_see_topic(&topic.name));
            let ranges = topic.iter().flat_map(|topic| &topic.ranges);
            let ids =
                |range: &PartitionRange| range.first.max(first).0..range.first.0 + range.count;
            found.extend(ranges.clone().flat_map(ids).take(PAGE + 1).map(PartitionId));
            while found.len() > PAGE + 1 {
                found.pop_last();
            }

            // One offset in each range of partitions is enough.
            let range_end =
                ranges.filter(|range| range.index_of(id).is_some()).find_map(PartitionRange::end);
            next = self
                .offsets
                .range(PartitionId(range_end.unwrap_or(id.0.saturating_add(1)))..)
                .map(|(id, _)| id)
                .find(|later| **later > id);
        }
        found
    }

    fn partitions_from(
        &self,
        cx: &Context<'_>,
        first: PartitionId,
    ) -> Result<GroupOffsetsReply, GroupError> {
        // Keep partitions that the metadata does not know at all, because the code below has to find them when it checks
        // for newer partitions.
        let is_hidden = |id: PartitionId| match cx.metadata.topic_of(id) {
            Some(_) => !cx.may_see_partition(id),
            None => cx.metadata.is_deleted(id),
        };
        let is_shown =
            |id: PartitionId| cx.may_see_partition(id) && cx.metadata.topic_of(id).is_some();
        let committed =
            self.offsets.range(first..).filter(|(id, _)| !is_hidden(**id)).take(PAGE + 1);
        let mut owners: BTreeMap<_, _> = committed.map(|(id, _)| (*id, "")).collect();
        owners
            .extend(self.partitions_of_committed_topics(cx, first).into_iter().map(|id| (id, "")));
        let subscribed = self.subscribed.starting_at(first).filter(|id| is_shown(*id));
        owners.extend(subscribed.take(PAGE + 1).map(|id| (id, "")));

        // The page ends here at the latest, so the owners of later partitions are not needed.
        let last = owners
            .keys()
            .copied()
            .filter(|id| is_shown(*id))
            .nth(PAGE)
            .unwrap_or(PartitionId(u32::MAX));
        for (id, member) in &self.members {
            owners
                .extend(member.owned.range(first..=last).map(|(partition, _)| (*partition, &**id)));
        }
        owners
            .extend(self.classic.owners_from(first).filter(|(id, _)| is_shown(*id)).take(PAGE + 1));

        // An earlier coordinator with newer metadata may have stored offsets for partitions that this broker does not
        // know yet. Fail the request, because omitting those offsets would give a wrong response.
        let mut newer = owners.range(cx.metadata.next_partition()..);
        if newer.any(|(id, _)| cx.metadata.topic_of(*id).is_none()) {
            return Err(METADATA_BEHIND);
        }

        let mut all =
            owners.into_iter().filter(|(id, _)| !is_hidden(*id)).filter_map(|(id, owner)| {
                let committed = self.offsets.get(&id).map(|offset| CommittedOffset::clone(offset));
                let named = topics::name_partition(cx.metadata, id)?;
                // An owner that is not among these members uses the classic protocol.
                let owner_is_kafka = !owner.is_empty()
                    && self
                        .members
                        .get(owner)
                        .is_none_or(|member| member.registration.kafka.is_some());
                Some(GroupPartition { owner: owner.to_owned(), committed, owner_is_kafka, ..named })
            });
        let partitions = all.by_ref().take(PAGE).collect();
        Ok(GroupOffsetsReply { partitions, more: all.next().is_some() })
    }
}
