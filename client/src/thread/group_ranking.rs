//! Finds the consumer groups that are furthest behind. The search handles thousands of groups within a time limit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    GroupOffsets, GroupPartition, GroupReply, GroupRequest, GroupState, GroupSummary,
};

use super::async_admin::AsyncAdmin;
use super::group_admin::{LOOKUPS_MAX, PartitionLag};
use crate::engine::{AdminReply, AdminRequest, PartitionOffsets};
use crate::{Error, Offset, Position};

/// How far a group is behind in several partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Lag {
    /// Sum of the known [`PartitionLag::lag`]s.
    pub records: u64,
    /// Maximum of the known [`PartitionLag::lag_time`]s.
    pub time: Duration,
    /// Whether the time lag of some partition is unknown, for example because its records are only in the bucket.
    pub has_unknown_time: bool,
    /// Sum of [`PartitionLag::lost`].
    pub lost: u64,
    /// Sum of [`PartitionLag::skipped`].
    pub skipped: u64,
}

/// A group with its lag.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RankedGroup {
    /// Name, state and number of members.
    pub group: GroupSummary,
    /// The lag by topic, or `None` if the coordinator or a leader did not respond in time.
    pub topics: Option<BTreeMap<String, Lag>>,
}

impl Lag {
    /// Returns the combined lag.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            records: self.records.saturating_add(other.records),
            time: self.time.max(other.time),
            has_unknown_time: self.has_unknown_time || other.has_unknown_time,
            lost: self.lost.saturating_add(other.lost),
            skipped: self.skipped.saturating_add(other.skipped),
        }
    }
}

impl From<&PartitionLag> for Lag {
    fn from(partition: &PartitionLag) -> Self {
        Self {
            records: partition.lag.unwrap_or(0),
            time: partition.lag_time.unwrap_or_default(),
            has_unknown_time: partition.lag > Some(0) && partition.lag_time.is_none(),
            lost: partition.lost,
            skipped: partition.skipped,
        }
    }
}

impl RankedGroup {
    /// The lag in all topics. `None` if it is unknown.
    #[must_use]
    pub fn lag(&self) -> Option<Lag> {
        Some(self.topics.as_ref()?.values().copied().fold(Lag::default(), Lag::and))
    }

    /// Sort key. A group that needs more attention has a greater key. Time is rounded to whole seconds, so that the
    /// order of up-to-date groups does not change with every call.
    fn urgency(&self) -> impl Ord + use<> {
        let Lag { records, time, has_unknown_time, lost, skipped } = self.lag().unwrap_or_default();
        let is_stuck = self.group.state == GroupState::Stuck;
        (
            is_stuck,
            has_unknown_time,
            time.as_secs(),
            records,
            self.topics.is_none(),
            lost > 0 || skipped > 0,
            self.group.members > 0,
        )
    }
}

/// Caches partition leaders' replies during one ranking. Groups at the same offset share a reply.
#[derive(Default)]
struct Lookups {
    answers: BTreeMap<(PartitionId, Offset), PartitionOffsets>,
    /// Partitions whose lookup has failed. They are not retried, because each attempt may take the full timeout.
    failed: BTreeSet<PartitionId>,
}

impl AsyncAdmin {
    /// Looks up the lag of these groups, and sorts them: stuck groups first, then those with a lag of unknown age, then
    /// by lag in seconds, then by lag in records. Groups whose lag is unknown come before those without a lag.
    ///
    /// No more requests are sent after `time_max`, so the lag of the remaining groups stays unknown.
    ///
    /// # Errors
    /// Only the blocking form fails, with [`Error::WouldDeadlock`].
    pub async fn rank_groups(
        &self,
        groups: &[GroupSummary],
        time_max: Duration,
    ) -> Result<Vec<RankedGroup>, Error> {
        let begun = Instant::now();
        let has_time = || begun.elapsed() < time_max;
        let (mut ranked, mut lookups) = (Vec::new(), Lookups::default());
        for chunk in groups.chunks(LOOKUPS_MAX) {
            let offsets = match has_time() {
                true => self.offsets_of_groups(chunk).await,
                false => vec![None; chunk.len()],
            };
            let partitions = offsets.iter().flatten().flatten().collect();
            lookups.ask(self, partitions, has_time).await;
            for (group, partitions) in chunk.iter().zip(offsets) {
                let topics = partitions.and_then(|partitions| lookups.lag_by_topic(partitions));
                ranked.push(RankedGroup { group: group.clone(), topics });
            }
        }
        ranked.sort_by_cached_key(|group| Reverse(group.urgency()));
        Ok(ranked)
    }

    /// Requests the offsets of all groups concurrently. An element is `None` if there was no reply.
    async fn offsets_of_groups(&self, groups: &[GroupSummary]) -> Vec<Option<Vec<GroupPartition>>> {
        let ask = |group: &GroupSummary| {
            let first_page = GroupOffsets { group: group.name.clone(), first: PartitionId(0) };
            self.ask(AdminRequest::Group(Box::new(GroupRequest::Offsets(first_page))))
        };
        let asked: Vec<_> = groups.iter().map(ask).collect();
        let mut all = Vec::new();
        for (group, answer) in groups.iter().zip(asked) {
            all.push(match answer.await {
                Ok(AdminReply::Group(GroupReply::Offsets(page))) if page.more => {
                    self.group_offsets(&group.name).await.ok()
                }
                Ok(AdminReply::Group(GroupReply::Offsets(page))) => Some(page.partitions),
                _ => None,
            });
        }
        all
    }
}

impl Lookups {
    fn key(partition: &GroupPartition) -> (PartitionId, Offset) {
        (partition.id, PartitionLag::position(partition))
    }

    /// Queries the leaders for the positions that have not been looked up yet.
    async fn ask(
        &mut self,
        admin: &AsyncAdmin,
        mut partitions: Vec<&GroupPartition>,
        has_time: impl Fn() -> bool,
    ) {
        partitions.retain(|partition| !self.answers.contains_key(&Self::key(partition)));
        partitions.sort_by_key(|partition| Self::key(partition));
        partitions.dedup_by_key(|partition| Self::key(partition));
        for chunk in partitions.chunks(LOOKUPS_MAX) {
            if !has_time() {
                return;
            }
            let mut asked = Vec::new();
            for &partition in chunk {
                if !self.failed.contains(&partition.id) {
                    let at = Position::Offset(PartitionLag::position(partition));
                    let topic = partition.topic.clone();
                    let request = AdminRequest::Offsets { topic, partition: partition.index, at };
                    asked.push((partition, admin.ask(request)));
                }
            }
            for (partition, answer) in asked {
                match answer.await {
                    Ok(AdminReply::Offsets(bounds)) => {
                        _ = self.answers.insert(Self::key(partition), bounds)
                    }
                    _ => _ = self.failed.insert(partition.id),
                }
            }
        }
    }

    /// Returns `None` if the reply for any partition is missing.
    fn lag_by_topic(&self, partitions: Vec<GroupPartition>) -> Option<BTreeMap<String, Lag>> {
        let mut topics: BTreeMap<String, Lag> = BTreeMap::new();
        for partition in partitions {
            let bounds = *self.answers.get(&Self::key(&partition))?;
            let lag = PartitionLag::new(partition, bounds);
            let of_partition = Lag::from(&lag);
            let sum = topics.entry(lag.partition.topic).or_default();
            *sum = sum.and(of_partition);
        }
        Some(topics)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_of_unknown_age_ranks_above_a_known_one() {
        let urgency = |lag| {
            let topics = Some(BTreeMap::from([("orders".to_owned(), lag)]));
            RankedGroup { group: GroupSummary::default(), topics }.urgency()
        };
        let known = Lag { records: 9, time: Duration::from_secs(60), ..Lag::default() };
        let unknown = Lag { records: 1, has_unknown_time: true, ..Lag::default() };
        assert!(urgency(unknown) > urgency(known));
    }
}
