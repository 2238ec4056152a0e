//! Answers the requests that only read a group.

use std::collections::BTreeMap;

use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    CommittedOffset, GroupDescribeReply, GroupMember, GroupOffsetsReply, GroupPartition,
    GroupState, GroupSummary,
};

use super::record::Ownership;
use super::state::{Group, Rebalance};
use super::{Context, PAGE, topics};

impl Group {
    pub fn state(&self, cx: &Context<'_>) -> GroupState {
        let is_long_ago = |at| cx.now.monotonic - at > cx.settings.session_timeout();
        match self.rebalance {
            _ if self.members.is_empty() => GroupState::Empty,
            Rebalance::Done => GroupState::Stable,
            Rebalance::Running if self.progress_at.is_some_and(is_long_ago) => GroupState::Stuck,
            Rebalance::Due | Rebalance::Running => GroupState::Rebalancing,
        }
    }

    pub fn summary(&self, cx: &Context<'_>) -> GroupSummary {
        let (name, members) = (self.name.to_string(), self.members.len() as u32);
        GroupSummary { name, state: self.state(cx), members }
    }

    pub fn describe(&self, cx: &Context<'_>) -> GroupDescribeReply {
        let members = self.members.iter().map(|(id, member)| GroupMember {
            id: id.to_string(),
            instance: member.registration.instance.clone(),
            rack: member.registration.rack.clone(),
            epoch: member.registration.epoch,
            subscription: Some(member.registration.subscription.clone()),
            assigned: member.partitions(Ownership::Assigned).count() as u32,
            revoking: member.partitions(Ownership::Revoking).count() as u32,
            target: member.target.len() as u32,
        });
        let members = members.collect();
        GroupDescribeReply { epoch: self.header.epoch, state: self.state(cx), members }
    }

    /// One page of the partitions that have an owner or an offset.
    pub fn partitions_from(&self, cx: &Context<'_>, first: PartitionId) -> GroupOffsetsReply {
        let committed = self.offsets.range(first..).take(PAGE + 1);
        let mut owners: BTreeMap<_, _> = committed.map(|(id, _)| (*id, "")).collect();
        for (id, member) in &self.members {
            owners.extend(member.owned.range(first..).map(|(partition, _)| (*partition, &**id)));
        }
        let mut all = owners.into_iter().filter_map(|(id, owner)| {
            let committed = self.offsets.get(&id).map(|offset| CommittedOffset::clone(offset));
            let named = topics::name_partition(cx.metadata, id)?;
            Some(GroupPartition { owner: owner.to_owned(), committed, ..named })
        });
        let partitions = all.by_ref().take(PAGE).collect();
        GroupOffsetsReply { partitions, more: all.next().is_some() }
    }
}
