//! Administration of consumer groups: list, describe, lag, reset, remove a member, delete, prune.

use std::collections::BTreeMap;
use std::time::Duration;

use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    CommittedOffset, GROUP_HOMES, GROUP_PAGE_MAX, GroupDelete, GroupDescribe, GroupDescribeReply,
    GroupList, GroupOffsets, GroupPartition, GroupPrune, GroupRemoveMember, GroupReply,
    GroupRequest, GroupReset, GroupSummary,
};

use super::async_admin::AsyncAdmin;
use crate::engine::{AdminReply, AdminRequest, PartitionOffsets, TopicPartition};
use crate::error::WRONG_KIND;
use crate::{Error, ErrorCode, Offset, Position};

/// Maximum concurrent offset lookups. A broker accepts 256 outstanding requests per connection.
pub(super) const LOOKUPS_MAX: usize = 64;

/// How far a group is behind in one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionLag {
    /// The partition, its owner and its committed offset.
    pub partition: GroupPartition,
    /// High watermark of the partition.
    pub end: Offset,
    /// Last stable offset. If it is below `end`, an open transaction is blocking read-committed members at this offset.
    pub stable_end: Offset,
    /// Number of records that the group has yet to read, as in [`PartitionOffsets::backlog`]. All records count if
    /// there is no committed offset, or if it is beyond the end. `None` if a Kafka client owns the partition and has
    /// committed nothing, because it may have started anywhere.
    pub lag: Option<u64>,
    /// Time since the first unread record was appended, by the leader's clock. Zero if there is no lag. `None` if that
    /// record is unreadable, the lag is unknown, or the committed offset is beyond the end.
    pub lag_time: Option<Duration>,
    /// Number of offsets that retention or a trim deleted before the group read them. Counts from the group's last
    /// reset, and includes deleted offsets that no member has encountered yet.
    pub lost: u64,
    /// Number of retained records that a Kafka consumer jumped over when it found its position deleted.
    /// [`ResetTo::Skipped`] goes back to them.
    pub skipped: u64,
}

impl PartitionLag {
    /// The position to look up in order to get the offsets for [`Self::new`].
    pub(super) fn position(partition: &GroupPartition) -> Offset {
        partition.committed.as_ref().map(|committed| committed.offset).unwrap_or_default()
    }

    pub(super) fn new(partition: GroupPartition, bounds: PartitionOffsets) -> Self {
        let end = bounds.committed_end;
        let backlog = match Self::position(&partition) > end {
            true => bounds.count_before(end),
            false => bounds.backlog,
        };
        let is_known = partition.committed.is_some() || !partition.owner_is_kafka;
        let lag = is_known.then_some(backlog);
        let lag_time = lag.and_then(|lag| if lag == 0 { Some(Duration::ZERO) } else { bounds.age });
        let (lost, skipped) = partition.committed.as_ref().map_or((0, 0), |committed| {
            let CommittedOffset { offset, lost, skipped_start, skipped_end, .. } = *committed;
            let (start, count) = (bounds.log_start, |offsets| bounds.jumps.count(offsets));
            let deleted = count(offset..start) + count(skipped_start..skipped_end.min(start));
            (lost.saturating_add(deleted), count(skipped_start.max(start)..skipped_end))
        });
        Self { partition, end, stable_end: bounds.stable_end, lag, lag_time, lost, skipped }
    }

    /// Whether the committed offset is beyond the partition's end, so that the group would skip the next records.
    /// Resetting the group's offset fixes this.
    #[must_use]
    pub fn is_beyond_end(&self) -> bool {
        Self::position(&self.partition) > self.end
    }
}

/// Target of a reset. The result is clamped to the offsets that the partition has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ResetTo {
    /// The beginning, the end, a time or an offset.
    Position(Position),
    /// Distance from the committed offset without offset jumps, negative to go back. Counts from the log start if no offset is committed.
    Shift(i64),
    /// The first record in [`PartitionLag::skipped`]. Partitions without skipped records are left out of the plan.
    Skipped,
}

/// The change of one committed offset.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Reset {
    /// The partition.
    pub partition: TopicPartition,
    /// The committed offset when the reset was planned.
    pub from: Option<Offset>,
    /// The new offset.
    pub to: Offset,
    /// How many retained records the group skips. Without a committed offset, they count from the log start.
    pub skips: u64,
    /// How many records the group goes back by.
    pub repeats: u64,
    id: PartitionId,
}

impl AsyncAdmin {
    /// Lists all groups, sorted by name.
    ///
    /// # Errors
    /// Fails if one of the coordinators cannot be reached.
    pub async fn list_groups(&self) -> Result<Vec<GroupSummary>, Error> {
        let mut all = Vec::new();
        for home in 0..GROUP_HOMES {
            all.extend(self.list_groups_of_home(home).await?);
        }
        all.sort_unstable();
        Ok(all)
    }

    /// Lists the groups stored in one partition of the `__groups` topic, sorted by name.
    ///
    /// # Errors
    /// Fails if that partition's leader cannot be reached.
    pub async fn list_groups_of_home(&self, home: u32) -> Result<Vec<GroupSummary>, Error> {
        let (mut all, mut next) = (Vec::new(), Some(String::new()));
        while let Some(after) = next {
            let request = GroupRequest::List(GroupList { home, after: after.clone() });
            let GroupReply::List(page) = self.ask_group(request).await? else {
                return Err(WRONG_KIND);
            };
            next =
                page.groups.last().map(|it| it.name.clone()).filter(|it| page.more && *it > after);
            all.extend(page.groups);
        }
        Ok(all)
    }

    /// Returns the state and the members of a group.
    ///
    /// # Errors
    /// Fails if the coordinator refuses with `UnknownGroup`, or cannot be reached.
    pub async fn describe_group(&self, group: &str) -> Result<GroupDescribeReply, Error> {
        match self.ask_group(GroupRequest::Describe(GroupDescribe { group: group.into() })).await? {
            GroupReply::Describe(reply) => Ok(reply),
            _ => Err(WRONG_KIND),
        }
    }

    /// Returns a group's partitions, sorted by topic and number. A partition is included if it has a subscriber or
    /// an owner, or if the group has a committed offset anywhere in its topic.
    ///
    /// # Errors
    /// As for [`describe_group`](Self::describe_group).
    pub async fn group_offsets(&self, group: &str) -> Result<Vec<GroupPartition>, Error> {
        let (mut all, mut next) = (Vec::new(), Some(PartitionId(0)));
        while let Some(first) = next {
            let request = GroupRequest::Offsets(GroupOffsets { group: group.into(), first });
            let GroupReply::Offsets(page) = self.ask_group(request).await? else {
                return Err(WRONG_KIND);
            };
            let last = page.partitions.last().filter(|it| page.more && it.id >= first);
            next = last.and_then(|it| it.id.0.checked_add(1)).map(PartitionId);
            all.extend(page.partitions);
        }
        all.sort_unstable_by(|a, b| (&a.topic, a.index).cmp(&(&b.topic, b.index)));
        Ok(all)
    }

    /// Like [`group_offsets`](Self::group_offsets), but also returns each partition's end offset and lag. The lag is
    /// given in records and in time.
    ///
    /// # Errors
    /// As for [`describe_group`](Self::describe_group). Also fails if a leader cannot be reached.
    pub async fn group_lag(&self, group: &str) -> Result<Vec<PartitionLag>, Error> {
        let partitions = self.group_offsets(group).await?;
        let query = |it| Position::Offset(PartitionLag::position(it));
        let queries: Vec<_> =
            partitions.iter().map(|it| (&*it.topic, it.index, query(it))).collect();
        let bounds = self.look_up(&queries).await?;
        let lags = partitions.into_iter().zip(bounds);
        Ok(lags.map(|(partition, bounds)| PartitionLag::new(partition, bounds)).collect())
    }

    /// Computes an offset reset for all partitions of a topic, without applying it. Pass the result, or a part of it,
    /// to [`reset_group`](Self::reset_group). The group need not exist.
    ///
    /// # Errors
    /// Fails with [`Error::UnknownTopic`], or if the coordinator or a leader cannot be reached.
    pub async fn plan_reset(
        &self,
        group: &str,
        topic: &str,
        to: ResetTo,
    ) -> Result<Vec<Reset>, Error> {
        let places = self.describe_topic(topic).await?.places;
        let known = match self.group_offsets(group).await {
            Err(Error::Refused(refusal)) if refusal.code == ErrorCode::UnknownGroup => Vec::new(),
            known => known?,
        };
        let known: BTreeMap<_, _> =
            known.into_iter().filter_map(|it| Some((it.id, it.committed?))).collect();
        let at = if let ResetTo::Position(at) = to { at } else { Position::Beginning };
        let queries: Vec<_> = (0..places.len() as u32).map(|index| (topic, index, at)).collect();
        let bounds = self.look_up(&queries).await?;
        let resets = (0..).zip(places).zip(bounds).filter_map(|((partition, place), bounds)| {
            let committed = known.get(&place.partition);
            let from = committed.map(|committed| committed.offset);
            let clamped = |offset: Offset| offset.max(bounds.log_start).min(bounds.committed_end);
            let position = clamped(from.unwrap_or_default());
            let to = clamped(match to {
                ResetTo::Position(_) => bounds.found,
                ResetTo::Shift(by) => bounds.jumps.shift(from.unwrap_or(bounds.found), by),
                ResetTo::Skipped => {
                    committed.filter(|it| it.skipped_end > bounds.log_start)?.skipped_start
                }
            });
            Some(Reset {
                partition: TopicPartition { topic: topic.into(), partition },
                from,
                to,
                skips: bounds.jumps.count(position..to),
                repeats: bounds.jumps.count(to..position),
                id: place.partition,
            })
        });
        Ok(resets.collect())
    }

    /// Sets committed offsets, forward or backward. The group must have no members.
    ///
    /// # Errors
    /// Fails if the coordinator refuses with `GroupNotEmpty`, or cannot be reached. Some of the offsets may already
    /// have been set, so retry with the same plan.
    pub async fn reset_group(&self, group: &str, plan: &[Reset]) -> Result<(), Error> {
        for part in plan.chunks(GROUP_PAGE_MAX) {
            let offset = |it: &Reset| CommittedOffset {
                partition: it.id,
                offset: it.to,
                ..Default::default()
            };
            let offsets = part.iter().map(offset).collect();
            self.ask_group(GroupRequest::Reset(GroupReset { group: group.into(), offsets }))
                .await?;
        }
        Ok(())
    }

    /// Removes the member with this id or instance id, so that other members get its partitions immediately. A member
    /// that is still running will rejoin.
    ///
    /// # Errors
    /// Fails if the coordinator refuses with `UnknownGroup` or `UnknownMember`, or cannot be reached.
    pub async fn remove_group_member(&self, group: &str, member: &str) -> Result<(), Error> {
        let removal = GroupRemoveMember { group: group.into(), member: member.into() };
        removal.check().map_err(|error| Error::InvalidArgument(error.reason))?;
        self.ask_group(GroupRequest::RemoveMember(removal)).await.map(drop)
    }

    /// Deletes an empty group and its offsets.
    ///
    /// # Errors
    /// Fails if the coordinator refuses with `UnknownGroup` or `GroupNotEmpty`, or cannot be reached.
    pub async fn delete_group(&self, group: &str) -> Result<(), Error> {
        self.ask_group(GroupRequest::Delete(GroupDelete { group: group.into() })).await.map(drop)
    }

    /// Deletes dead groups in bulk, or deletes only their offsets for one topic. Returns the groups that were kept
    /// because they are in use.
    ///
    /// # Errors
    /// Fails if a coordinator cannot be reached. Some groups may already have been pruned, so retry the call.
    pub async fn prune_groups(&self, requests: &[GroupPrune]) -> Result<Vec<String>, Error> {
        requests
            .iter()
            .try_for_each(GroupPrune::check)
            .map_err(|error| Error::InvalidArgument(error.reason))?;

        let mut kept = Vec::new();
        for part in requests.chunks(LOOKUPS_MAX) {
            let mut asked = Vec::new();
            for request in part {
                asked.push(
                    self.ask(AdminRequest::Group(Box::new(GroupRequest::Prune(request.clone())))),
                );
            }

            for (request, answer) in part.iter().zip(asked) {
                let Err(error) = answer.await else { continue };
                match error.code() {
                    Some(ErrorCode::GroupNotEmpty) => kept.push(request.group.clone()),
                    // The group has expired in the meantime, or an earlier call deleted it.
                    Some(ErrorCode::UnknownGroup) => {}
                    _ => return Err(error),
                }
            }
        }
        Ok(kept)
    }

    async fn ask_group(&self, request: GroupRequest) -> Result<GroupReply, Error> {
        match self.ask(AdminRequest::Group(Box::new(request))).await? {
            AdminReply::Group(reply) => Ok(reply),
            _ => Err(WRONG_KIND),
        }
    }

    async fn look_up(
        &self,
        partitions: &[(&str, u32, Position)],
    ) -> Result<Vec<PartitionOffsets>, Error> {
        let mut all = Vec::new();
        for part in partitions.chunks(LOOKUPS_MAX) {
            let mut asked = Vec::new();
            for &(topic, partition, at) in part {
                asked.push(self.ask(AdminRequest::Offsets { topic: topic.into(), partition, at }));
            }
            for answer in asked {
                let AdminReply::Offsets(offsets) = answer.await? else { return Err(WRONG_KIND) };
                all.push(offsets);
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_unknown_only_for_a_kafka_consumer_without_a_commit() {
        let lag = |owner_is_kafka, offset: Option<u64>| {
            let committed = offset
                .map(|offset| CommittedOffset { offset: Offset(offset), ..Default::default() });
            let partition = GroupPartition { owner_is_kafka, committed, ..Default::default() };
            let bounds = PartitionOffsets {
                log_start: Offset(2),
                committed_end: Offset(9),
                stable_end: Offset(9),
                found: Offset(2),
                backlog: 9 - offset.unwrap_or(2),
                age: None,
                timestamp_ms: None,
                jumps: Default::default(),
            };
            PartitionLag::new(partition, bounds).lag
        };
        assert_eq!(
            [lag(true, None), lag(true, Some(5)), lag(false, None)],
            [None, Some(4), Some(7)]
        );
    }
}
