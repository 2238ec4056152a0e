//! Finds partitions that members have subscribed to but that no member owns.
//!
//! Every rebalance leaves some partitions unowned briefly. They stay unowned if the shard is out of memory, if a client
//! cannot accept more partitions, or if a classic group's leader has omitted them. If they stay unowned for a full
//! session timeout, the health checks report a problem.

use std::ops::Range;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::Topic;
use corelog_protocol::ids::PartitionId;

use super::budget::ITEM_UNITS;
use super::state::Group;
use super::{Context, topics};

/// A count has to decode every member's data in a classic group, so metadata changes trigger at most one count per
/// interval.
const RECOUNT_INTERVAL: Nanos = Nanos::from_secs(10);
/// The default of `metadata.max.age.ms`. A classic group's leader may take this long to notice new partitions.
const CLIENT_REFRESH: Nanos = Nanos::from_secs(300);

/// All partitions of a set of topics.
#[derive(Debug, Default)]
pub struct Subscribed {
    /// The partition ids, as ranges in ascending order.
    ranges: Box<[Range<u32>]>,
    count: usize,
}

impl Subscribed {
    pub fn of<'a>(topics: impl Iterator<Item = &'a Topic>) -> Self {
        let ranges = topics.flat_map(|topic| &topic.ranges);
        let mut ranges: Box<[_]> =
            ranges.filter_map(|range| Some(range.first.0..range.end()?)).collect();
        ranges.sort_unstable_by_key(|range| range.start);
        Self { count: ranges.iter().map(ExactSizeIterator::len).sum(), ranges }
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// The partitions from `first` on, ascending.
    pub fn starting_at(&self, first: PartitionId) -> impl Iterator<Item = PartitionId> {
        let passed = self.ranges.partition_point(|range| range.end <= first.0);
        let ranges = self.ranges.iter().skip(passed);
        ranges.flat_map(move |range| range.start.max(first.0)..range.end).map(PartitionId)
    }

    /// Heap usage in bytes.
    pub fn bytes(&self) -> usize {
        size_of_val(&*self.ranges)
    }
}

/// The unowned partitions that the periodic sweeps have found in one group.
#[derive(Debug, Default)]
pub struct Coverage {
    /// The time since which every sweep has found unowned partitions.
    incomplete_since: Option<Monotonic>,
    classic: Option<ClassicCount>,
}

/// The number of unowned partitions in one generation of a classic group.
#[derive(Clone, Copy, Debug)]
struct ClassicCount {
    generation: i32,
    metadata_version: u64,
    counted_at: Monotonic,
    unowned: usize,
    /// Whether all partitions had owners at some point in this generation. If so, any unowned partitions were created
    /// after that point, and the group's leader needs time to notice them.
    was_complete: bool,
}

impl Group {
    pub fn watch_coverage(&mut self, cx: &Context<'_>) {
        if !self.has_members() {
            self.subscribed = Subscribed::default();
        }
        self.count_classic(cx);
        if self.unowned_count() == 0 {
            self.coverage.incomplete_since = None;
        } else {
            self.coverage.incomplete_since.get_or_insert(cx.now.monotonic);
        }
    }

    /// The number of unowned partitions, if some have been unowned for a full session timeout.
    pub fn long_unowned(&self, cx: &Context<'_>) -> Option<usize> {
        let since = self.coverage.incomplete_since?;
        let are_new = self.classic_count().is_some_and(|count| count.was_complete);
        let noticed_at = if are_new { since + CLIENT_REFRESH } else { since };
        let is_overdue = cx.now.monotonic > noticed_at + cx.settings.session_timeout();
        is_overdue.then(|| self.unowned_count()).filter(|count| *count > 0)
    }

    fn unowned_count(&self) -> usize {
        if self.members.is_empty() {
            return self.classic_count().map_or(0, |count| count.unowned);
        }
        // This count is too low while a member still owns partitions of a topic that has no subscribers left.
        let owned = self.members.values().map(|member| member.owned.len()).sum();
        self.subscribed.count().saturating_sub(owned)
    }

    fn classic_count(&self) -> Option<ClassicCount> {
        self.coverage
            .classic
            .filter(|count| Some(count.generation) == self.classic.stable_generation())
    }

    fn count_classic(&mut self, cx: &Context<'_>) {
        let Some(generation) = self.classic.stable_generation() else { return };
        let metadata_version = cx.metadata.version();
        let is_recent = self.classic_count().is_some_and(|count| {
            count.metadata_version == metadata_version
                || cx.now.monotonic - count.counted_at < RECOUNT_INTERVAL
        });
        if is_recent || cx.budget.is_spent() {
            return;
        }

        let topic_ids = self.classic.existing_topics(cx.metadata);
        let subscribed = Subscribed::of(topics::existing(cx.metadata, &topic_ids));
        let owners = self.classic.owners(cx.metadata);
        cx.budget.spend(self.classic.bytes() + (subscribed.count() + owners.len()) * ITEM_UNITS);

        let unowned =
            subscribed.starting_at(PartitionId(0)).filter(|id| !owners.contains_key(id)).count();
        let was_complete =
            unowned == 0 || self.classic_count().is_some_and(|count| count.was_complete);
        let counted_at = cx.now.monotonic;
        self.coverage.classic =
            Some(ClassicCount { generation, metadata_version, counted_at, unowned, was_complete });
        self.subscribed = subscribed;
    }
}
