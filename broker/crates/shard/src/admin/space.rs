//! Space requests. They report disk usage by category and by topic, and let the operator pause the cleaner.
//!
//! Each shard reports its own lanes. The shard that received the request adds up the reports (see `route`).

use std::collections::BTreeMap;

use corelog_api::{DirectoryReport, ReplicaSize, SpacePage, Volume};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::PARTITIONS_PER_TOPIC_MAX;
use corelog_controller::Topic;
use corelog_lanes::Lanes;
use corelog_lanes::lane::{Lane, LaneState};
use corelog_log::{LogSpace, PartitionBytes};
use corelog_protocol::ids::{LaneId, PartitionId, TopicId};
use corelog_protocol::message::{
    DirectoryFiles, DirectorySpace, Space, SpaceReply, TOPIC_LIST_MAX, TopicSpace,
};
use corelog_replica::DeletedUsage;
use corelog_step::Cx;
use corelog_step::event::DirectoryMeasure;
use corelog_step::log_config::reserve_bytes;

/// Growth in disk usage is averaged over one to two periods of this length.
const GROWTH_PERIOD: Nanos = Nanos::from_millis(5 * 60_000);

/// A sentinel id that no topic has.
const NO_TOPIC: TopicId = TopicId(u32::MAX);

/// Chooses a page of topics. The page fills at most half a frame, and its total partition count stays within the limit
/// for a single topic.
pub(crate) fn page(cx: &Cx<'_>, request: Space) -> SpacePage {
    let from = request.topics_from.unwrap_or(NO_TOPIC);
    let count_max = TOPIC_LIST_MAX.min(cx.config.frame_bytes_max / 2 / size_of::<TopicSpace>());
    let (mut end, mut partitions) = (NO_TOPIC, 0);
    for (count, topic) in cx.view.state().stored_topics_from(from).enumerate() {
        partitions += topic.settings.partitions;
        if count == count_max || partitions > PARTITIONS_PER_TOPIC_MAX {
            end = topic.id;
            break;
        }
    }
    SpacePage {
        pause_cleaner: request.pause_cleaner,
        topics: from..end,
        in_bucket: request.in_bucket,
    }
}

/// Reports what each of this shard's replicas stores of the deleted topics. Empty if there are no such topics.
pub(crate) fn deleted_usage(cx: &Cx<'_>, lanes: &Lanes) -> Vec<DeletedUsage> {
    let deleted = cx.view.state().deleted_topics();
    if deleted.count() == 0 {
        return Vec::new();
    }

    let mut reports = BTreeMap::new();
    for index in lanes.data_lanes().into_iter().filter(|index| !lanes.is_removed(*index)) {
        let lane = &lanes[index];
        if lane.state() == LaneState::Serving {
            let cleanable_bytes = lane.log().space_with(0).cleanable;
            let usage = DeletedUsage {
                lane: lane.id(),
                version: cx.view.version(),
                cleanable_bytes,
                topics: Vec::new(),
            };
            reports.insert(lane.id(), (lane.log(), usage));
        }
    }

    for topic in deleted.iter().map(|deleted| &deleted.topic) {
        for (partition, assignment) in topic.partitions() {
            let Some((log, usage)) = reports.get_mut(&assignment.lane) else { continue };
            for id in [partition, partition.queue_state()] {
                // The offsets decide whether a topic is empty, because its records may be in the bucket only.
                if log.partition(id).is_none_or(|bounds| bounds.log_start >= bounds.next_offset) {
                    continue;
                }
                // Eviction frees the same space as a purge, and loses nothing.
                let sizes = log.partition_bytes(id).filter(|_| !log.is_evictable(id));
                let bytes = sizes.map_or(0, |bytes| bytes.live);
                match usage.topics.last_mut() {
                    Some((last, sum)) if *last == topic.id => *sum += bytes,
                    _ => usage.topics.push((topic.id, bytes)),
                }
            }
        }
    }
    reports.into_values().map(|(_, usage)| usage).collect()
}

#[derive(Debug, Default)]
pub(crate) struct DiskSpace {
    /// Whether the operator has paused the cleaner. The pause also applies to logs that are opened later.
    is_cleaner_paused: bool,
    /// Each data directory, as the driver last measured it.
    measures: Vec<DirectoryMeasure>,
    /// Directory usage at the start of the previous and the current period.
    samples: Vec<(Monotonic, Vec<DirectorySpace>)>,
    /// See [`DirectorySpace::retention_ms`]. Updated by each inventory.
    retention_ms: u64,
}

impl DiskSpace {
    pub fn is_cleaner_paused(&self) -> bool {
        self.is_cleaner_paused
    }

    /// Free space of a directory's file system. `None` until the first measurement.
    pub fn free_bytes(&self, directory: usize) -> Option<u64> {
        self.measures.get(directory).map(|measure| measure.free_bytes)
    }

    pub fn on_measured(&mut self, cx: &Cx<'_>, lanes: &Lanes, measures: Vec<DirectoryMeasure>) {
        self.measures = measures;
        let now = cx.now.monotonic;
        if cx.view.version() == 0 || lanes.iter().any(|lane| lane.state() == LaneState::Recovering)
        {
            // Data that recovery finds does not count as growth.
            self.samples.clear();
        } else if self.samples.last().is_none_or(|(at, _)| now - *at >= GROWTH_PERIOD) {
            self.samples.drain(..self.samples.len().saturating_sub(1));
            let sample = self.directories(cx, lanes);
            self.samples.push((now, sample));
        }
    }

    /// Called with this shard's live bytes, by the retention of their topics.
    pub fn on_inventory(&mut self, bytes_by_retention: &BTreeMap<u64, u64>) {
        // Nearly every cluster has small topics that never expire, such as the internal ones.
        let mut needed_bytes = bytes_by_retention.values().sum::<u64>() * 99 / 100;
        for (&retention_ms, &bytes) in bytes_by_retention {
            self.retention_ms = retention_ms;
            if bytes >= needed_bytes {
                return;
            }
            needed_bytes -= bytes;
        }
    }

    /// Pauses or resumes the cleaner as requested, and returns this shard's report.
    pub fn report(&mut self, cx: &Cx<'_>, lanes: &mut Lanes, page: &SpacePage) -> SpaceReply {
        if let Some(is_paused) =
            page.pause_cleaner.filter(|is_paused| *is_paused != self.is_cleaner_paused)
        {
            self.is_cleaner_paused = is_paused;
            for lane in lanes.iter_mut() {
                lane.log_mut().pause_cleaning(is_paused);
            }
        }

        let mut counted = BTreeMap::new();
        if page.in_bucket {
            for lane in lanes
                .iter_mut()
                .filter(|lane| lane.id() != LaneId::METADATA && lane.serves_as_leader())
            {
                let id = lane.id();
                counted
                    .extend(lane.log_mut().bucket_usage(cx.now.monotonic).map(|usage| (id, usage)));
            }
        }
        let bytes_of = |lane, partition: PartitionId| {
            if !page.in_bucket {
                return lanes[lanes.index_of(lane)?].log().partition_bytes(partition);
            }
            let live = *counted.get(&lane)?.get(&partition)?;
            Some(PartitionBytes { live, dead: 0 })
        };

        let topics = cx.view.state().stored_topics_from(page.topics.start);
        let topics = topics.take_while(|topic| topic.id < page.topics.end);
        let files = |(volume, measure): (&Volume, &DirectoryMeasure)| DirectoryFiles {
            path: volume.path.clone(),
            bytes: measure.file_bytes,
        };
        SpaceReply {
            is_cleaner_paused: self.is_cleaner_paused,
            directories: self.directories(cx, lanes),
            files: cx.config.volumes.iter().zip(&self.measures).map(files).collect(),
            topics: topics.filter_map(|topic| topic_space(topic, bytes_of)).collect(),
            lanes_counted: counted.len() as u32,
            topics_next: Some(page.topics.end).filter(|end| *end != NO_TOPIC),
        }
    }

    /// Describes each data directory, and lists this shard's replicas of `partitions` in it.
    pub fn report_directories(
        &self,
        cx: &Cx<'_>,
        lanes: &Lanes,
        partitions: &[PartitionId],
    ) -> Vec<DirectoryReport> {
        let directory_of = |lane: &Lane| usize::from(lane.log().config().directory.0);
        let describe = |at: usize| DirectoryReport {
            volume: cx.config.volumes.get(at).cloned(),
            free_bytes: self.free_bytes(at),
            has_failed: lanes
                .iter()
                .any(|lane| directory_of(lane) == at && lane.state() == LaneState::Failed),
            replicas: Vec::new(),
        };
        let mut reports: Vec<_> = (0..usize::from(cx.config.directories)).map(describe).collect();
        for &partition in partitions {
            let topic = cx.view.state().topic_of(partition);
            let assignment = topic.and_then(|topic| topic.assignment(partition));
            let Some(at) = assignment.and_then(|assignment| lanes.index_of(assignment.lane)) else {
                continue;
            };
            let stored = lanes[at].log().partition_bytes(partition);
            let bytes = stored.map_or(0, |stored| stored.live + stored.dead);
            if let Some(report) = reports.get_mut(directory_of(&lanes[at])) {
                report.replicas.push(ReplicaSize { partition, bytes });
            }
        }
        reports
    }

    fn directories(&self, cx: &Cx<'_>, lanes: &Lanes) -> Vec<DirectorySpace> {
        self.directories_with(cx, lanes, |lane| lane.log().space())
    }

    /// Adds up the space of the lanes in each data directory.
    pub fn directories_with(
        &self,
        cx: &Cx<'_>,
        lanes: &Lanes,
        space_of: impl Fn(&Lane) -> LogSpace,
    ) -> Vec<DirectorySpace> {
        let directory = |at: usize| {
            let free = self.free_bytes(at).unwrap_or(0).saturating_sub(reserve_bytes(cx.config));
            let mut sum = DirectorySpace { free, ..DirectorySpace::default() };
            for lane in
                lanes.iter().filter(|lane| usize::from(lane.log().config().directory.0) == at)
            {
                let LogSpace { live, dead, reserved, cleanable } = space_of(lane);
                sum.add(DirectorySpace {
                    live,
                    dead,
                    reserved,
                    cleanable,
                    free,
                    growth_per_hour: 0,
                    retention_ms: if self.is_cleaner_paused { u64::MAX } else { self.retention_ms },
                });
            }
            if let Some((since, before)) = self.samples.first() {
                let grown_bytes = lasting_growth(&before[at], &sum, self.is_cleaner_paused);
                let ms = (cx.now.monotonic - *since).as_millis().max(1_000);
                sum.growth_per_hour = (grown_bytes * 3_600_000 / i128::from(ms)) as i64;
            }
            sum
        };
        (0..usize::from(cx.config.directories)).map(directory).collect()
    }
}

/// The part of a directory's growth that the cleaner will not reclaim, in bytes.
fn lasting_growth(before: &DirectorySpace, now: &DirectorySpace, is_cleaner_paused: bool) -> i128 {
    let live = i128::from(now.live) - i128::from(before.live);
    let dead = i128::from(now.dead) - i128::from(before.dead);

    // The cleaner rewrites segments that are at most half live (I16). A trickle of records creates segments that are
    // mostly dead, since each write group is padded to a block.
    if dead >= live && !is_cleaner_paused { live } else { live + dead }
}

/// Returns `None` if the topic has no data on this shard.
fn topic_space(
    topic: &Topic,
    bytes_of: impl Fn(LaneId, PartitionId) -> Option<PartitionBytes>,
) -> Option<TopicSpace> {
    let here = topic
        .partitions()
        .filter_map(|(partition, assignment)| bytes_of(assignment.lane, partition));
    let (live, dead) =
        here.fold((0, 0), |(live, dead), bytes| (live + bytes.live, dead + bytes.dead));
    (live + dead > 0).then_some(TopicSpace { topic: topic.id, live, dead })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_topics_without_retention_do_not_prolong_the_growth() {
        let retention_with = |unlimited_bytes| {
            let mut space = DiskSpace::default();
            space.on_inventory(&[(7, 500), (30, 500), (u64::MAX, unlimited_bytes)].into());
            space.retention_ms
        };
        assert_eq!([retention_with(9), retention_with(20)], [30, u64::MAX]);
    }

    #[test]
    fn padding_counts_as_growth_only_if_the_cleaner_will_leave_it() {
        let empty = DirectorySpace::default();
        let growth = |live, dead, is_paused| {
            lasting_growth(&empty, &DirectorySpace { live, dead, ..empty }, is_paused)
        };
        assert_eq!(growth(257, 20_000, false), 257);
        assert_eq!(growth(257, 20_000, true), 20_257);
        assert_eq!(growth(3_000, 1_000, false), 4_000);
    }
}
