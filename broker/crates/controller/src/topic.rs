//! The metadata of one topic: settings, partitions, and the lane of each partition.

use corelog_base::limits::{BODY_BYTES_HARD, PARTITIONS_PER_TOPIC_MAX, TOPIC_NAME_BYTES_MAX};
use corelog_protocol::compression::UNPACKED_BYTES_MAX;
use corelog_protocol::ids::{Epoch, LaneId, NameTag, Offset, PartitionId, TopicId};
pub use corelog_protocol::message::TopicChanges;
use corelog_protocol::message::{Cleanup, CleanupPolicy};

use crate::config::{ConfigEdit, ConfigKey, TopicConfigs};

/// The name suffix of dead-letter topics.
pub(crate) const DEAD_LETTER_SUFFIX: &str = ".dead";

/// A topic's partition count, and its effective retention and compaction settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TopicSettings {
    /// Number of partitions, from 1 to `PARTITIONS_PER_TOPIC_MAX`.
    pub partitions: u32,
    /// Records older than this may be deleted. `None` means no time limit.
    pub retention_ms: Option<u64>,
    /// Each partition keeps at least this many of its newest bytes. `None` means no size limit.
    pub retention_bytes: Option<u64>,
    pub cleanup: Cleanup,
}

impl TopicSettings {
    /// Settings that keep all records forever.
    pub fn unlimited(partitions: u32) -> Self {
        Self { partitions, retention_ms: None, retention_bytes: None, cleanup: Cleanup::default() }
    }

    pub fn is_valid(&self) -> bool {
        self.broken_rule().is_none()
    }

    /// Returns a user-facing message for the first rule that these settings break, if any.
    pub fn broken_rule(&self) -> Option<&'static str> {
        let Cleanup { policy, lag_ms_min, lag_ms_max, tombstone_ms } = self.cleanup;
        let is_too_long = |ms: u64| i64::try_from(ms).is_err();
        let is_invalid_limit = |ms: u64| ms == 0 || is_too_long(ms);
        const { assert!(PARTITIONS_PER_TOPIC_MAX == 10_000, "a text below names this bound") };

        if !(1..=PARTITIONS_PER_TOPIC_MAX).contains(&self.partitions) {
            Some("a topic has 1 to 10,000 partitions")
        } else if self.retention_ms.is_some_and(is_invalid_limit) {
            Some("the retention by age must be at least 1 ms, and below 2^63 ms")
        } else if self.retention_bytes == Some(0) {
            Some("the retention by size must be at least 1 byte")
        } else if is_too_long(lag_ms_min) {
            Some("the minimum compaction lag must be below 2^63 ms")
        } else if lag_ms_max.is_some_and(is_invalid_limit) {
            Some("the maximum compaction lag must be at least 1 ms, and below 2^63 ms")
        } else if is_too_long(tombstone_ms) {
            Some("the retention of tombstones must be below 2^63 ms")
        } else if lag_ms_max.is_some_and(|ms| ms < lag_ms_min) {
            Some("the maximum compaction lag is below the minimum")
        } else if policy == CleanupPolicy::Compact
            && self.retention_ms.or(self.retention_bytes).is_some()
        {
            Some("the policy compact has no retention by age or size: use compact,delete")
        } else {
            None
        }
    }

    /// Returns the settings after these changes.
    pub fn with(self, changes: TopicChanges) -> Self {
        let keeps_limits =
            !matches!(changes.cleanup.policy, Some(CleanupPolicy::Compact | CleanupPolicy::Queue));
        let limit = |new: Option<u64>, old: Option<u64>| {
            new.or(old.filter(|_| keeps_limits)).filter(|&limit| limit > 0)
        };
        Self {
            partitions: changes.partitions.unwrap_or(self.partitions),
            retention_ms: limit(changes.retention_ms, self.retention_ms),
            retention_bytes: limit(changes.retention_bytes, self.retention_bytes),
            cleanup: self.cleanup.with(changes.cleanup),
        }
    }
}

/// Which time consumers see as a record's timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TimestampType {
    /// The timestamp that the producer set on the record.
    #[default]
    CreateTime,
    /// The time at which the leader appended the batch.
    LogAppendTime,
}

/// The topic limits that can only be checked by looking at a batch's individual records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordLimits {
    /// How far a timestamp may be behind the leader's clock.
    pub before_ms_max: i64,
    /// How far a timestamp may be ahead of the leader's clock.
    pub after_ms_max: i64,
    /// Maximum size of a record in a compressed batch, after decompression.
    pub unpacked_bytes_max: u32,
}

/// The topic that holds the audit log in a cluster with a cluster key.
pub const AUDIT_TOPIC: &str = "__audit";

/// Whether this topic is internal to the brokers. Listings and patterns skip internal topics.
pub fn is_internal_name(name: &str) -> bool {
    corelog_protocol::message::is_state_topic(name) || name == AUDIT_TOPIC
}

/// Accepts 1 to 249 bytes of `[a-zA-Z0-9._-]`, except `.` and `..`.
pub fn is_valid_name(name: &str) -> bool {
    (1..=TOPIC_NAME_BYTES_MAX).contains(&name.len())
        && name != "."
        && name != ".."
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Serialized size of one item of [`Topic::other_lanes`].
pub(crate) const OTHER_LANE_BYTES: usize = 8;

/// The lane that stores a partition. Only a move changes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LaneAssignment {
    pub lane: LaneId,
    /// Added to the lane's epoch to get the partition's leader epoch for Kafka clients. A move raises it, so that the
    /// leader epoch never decreases. 0 if the partition has never moved.
    pub epoch_base: u32,
}

impl LaneAssignment {
    /// Converts an epoch of the lane to the partition's leader epoch for Kafka clients. `None` if that overflows.
    pub fn kafka_epoch(self, lane_epoch: Epoch) -> Option<i32> {
        lane_epoch.0.checked_add(self.epoch_base.into())?.try_into().ok()
    }
}

/// Consecutive partition ids: `first..first + count`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartitionRange {
    pub first: PartitionId,
    pub count: u32,
}

impl PartitionRange {
    /// Position of an id within the range.
    pub fn index_of(&self, partition: PartitionId) -> Option<u32> {
        partition.0.checked_sub(self.first.0).filter(|&index| index < self.count)
    }

    /// One past the last id. `None` on overflow.
    pub fn end(&self) -> Option<u32> {
        self.first.0.checked_add(self.count)
    }
}

/// A topic. Each time partitions are added, they are assigned a new range of consecutive ids, which follows the earlier
/// ranges.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Topic {
    pub id: TopicId,
    pub name: Box<str>,
    /// The effective settings, derived from `configs` and the number of partitions.
    pub settings: TopicSettings,
    pub configs: TopicConfigs,
    /// The ranges of partition ids. There is at least one range, and no range is empty. Their counts add up to the
    /// length of `assignments`.
    pub ranges: Vec<PartitionRange>,
    /// Lane of each partition, in the order of `ranges`.
    pub assignments: Vec<LaneAssignment>,
    /// The lanes that have held a copy of a partition, besides its assigned lane: the lanes that it has left, and the
    /// targets of its started or canceled moves. Sorted.
    pub other_lanes: Vec<(PartitionId, LaneId)>,
    /// Whether one of the topic's queues delivers in key order. The leader of partition 0 keeps this up to date.
    pub has_ordered_queue: bool,
    /// A checksum of the topic's queue names, or 0 if unknown. The leader of partition 0 keeps this up to date.
    pub queues_digest: u32,
    /// A keyed hash of each name covered by `queues_digest`. Empty if there is no cluster key, if the cluster version
    /// is below 3, or if the topic's holder has used up its share of config bytes.
    pub queue_marks: Vec<u64>,
    /// Orders the topics that have had the same name, so that a client can recognize an outdated description. It equals
    /// the id at first, and an undelete replaces it with the next unused topic id.
    pub generation: u32,
    /// How often the topic has been undeleted under another name, modulo 256. A client that still knows the topic by an
    /// earlier name must not reach it by its ids.
    pub renames: u8,
    /// The offset of the first record in each partition. It is above 0 only if Kafka consumers were reading an earlier
    /// topic of this name. The offsets below it are an offset jump.
    pub first_offset: Offset,
}

/// Why a change is rejected unless forced. In each case, records with the same key would end up in two partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyConflict {
    /// Partitions would be added to a compacted topic.
    Compacted,
    /// Partitions would be added to a topic that has a key-ordered queue.
    OrderedQueue,
    /// Compaction would be enabled on a topic that has gained partitions.
    AlreadyMoved,
}

/// Kafka's `local.retention.ms` and `local.retention.bytes`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LocalRetention {
    /// How long records stay on local disk, in ms. If `None`, the tiered storage settings apply.
    pub age_ms: Option<u64>,
    /// Limit on the bytes that stay on local disk, or `None` for no limit.
    pub bytes: Option<u64>,
}

impl Topic {
    /// The number of bytes that this topic counts toward `CONFIG_BYTES_MAX`.
    pub(crate) fn config_bytes(&self) -> usize {
        let other_lane_bytes = match self.other_lanes.len() {
            0 => 0,
            count => size_of::<u32>() + count * OTHER_LANE_BYTES,
        };
        self.configs.stored_bytes() + self.mark_bytes() + other_lane_bytes
    }

    pub(crate) fn mark_bytes(&self) -> usize {
        match self.queue_marks.len() {
            0 => 0,
            count => size_of::<u32>() + count * size_of::<u64>(),
        }
    }

    /// The value that a native producer sends to show under which name it knows the topic.
    pub fn name_tag(&self) -> NameTag {
        NameTag::after_renames(self.renames)
    }

    pub fn timestamp_type(&self) -> TimestampType {
        match self.configs.value(ConfigKey::MESSAGE_TIMESTAMP_TYPE) {
            "LogAppendTime" => TimestampType::LogAppendTime,
            _ => TimestampType::CreateTime,
        }
    }

    /// The size of the largest batch that the topic accepts, measured after compression and including the header.
    pub fn batch_bytes_max(&self) -> u32 {
        self.configs.integer(ConfigKey::MAX_MESSAGE_BYTES).min(BODY_BYTES_HARD as i64) as u32
    }

    /// Returns the limits on individual records, or `None` if the topic accepts any record. In that case batches need
    /// not be parsed for this check.
    pub fn record_limits(&self) -> Option<RecordLimits> {
        let time_limit = |key| match self.timestamp_type() {
            TimestampType::CreateTime => self.configs.integer(key),
            TimestampType::LogAppendTime => i64::MAX,
        };
        let limits = RecordLimits {
            before_ms_max: time_limit(ConfigKey::TIMESTAMP_BEFORE_MAX_MS),
            after_ms_max: time_limit(ConfigKey::TIMESTAMP_AFTER_MAX_MS),
            unpacked_bytes_max: self.configs.integer(ConfigKey::MAX_DECOMPRESSED_MESSAGE_BYTES)
                as u32,
        };
        let has_limit = limits.before_ms_max.min(limits.after_ms_max) < i64::MAX
            || (limits.unpacked_bytes_max as usize) < UNPACKED_BYTES_MAX;
        has_limit.then_some(limits)
    }

    /// A compacted partition is compacted again only when new data makes up at least this fraction of it, in
    /// thousandths.
    pub fn dirty_permille_min(&self) -> u16 {
        let ratio: f64 =
            self.configs.value(ConfigKey::MIN_CLEANABLE_DIRTY_RATIO).parse().unwrap_or(0.5);
        (ratio * 1_000.0).round() as u16
    }

    /// The `segment.ms` config, if the topic sets it.
    pub fn segment_ms(&self) -> Option<u64> {
        self.configs.get(ConfigKey::SEGMENT_MS)?.parse().ok()
    }

    /// How much of each partition stays on local disk when tiered storage is enabled. `None` means that all records
    /// stay.
    pub fn local_retention(&self) -> Option<LocalRetention> {
        // An admin chooses the bucket and could tamper with its contents, so the audit log stays on local disk and is
        // never read from the bucket.
        let is_audit_log = *self.name == *AUDIT_TOPIC;
        if is_audit_log || self.configs.get(ConfigKey::REMOTE_STORAGE_ENABLE) == Some("false") {
            return None;
        }
        let age_ms = match self.configs.integer(ConfigKey::LOCAL_RETENTION_MS) {
            -2 => None,
            ms => Some(u64::try_from(ms).unwrap_or(u64::MAX)),
        };
        let bytes = u64::try_from(self.configs.integer(ConfigKey::LOCAL_RETENTION_BYTES)).ok();
        Some(LocalRetention { age_ms, bytes })
    }

    /// Whether the topic is protected against deletion.
    pub fn is_protected(&self) -> bool {
        self.configs.value(ConfigKey::PROTECTED) == "true"
    }

    pub fn accepts_dead_letters(&self) -> bool {
        self.configs.value(ConfigKey::DEAD_LETTER_GROUP_ENABLE) == "true"
    }

    /// Returns the settings and configs after an alteration.
    ///
    /// # Errors
    /// Returns a user-facing message for the first rule that the new settings and configs would break.
    pub fn altered(
        &self,
        changes: TopicChanges,
        edits: &[ConfigEdit],
    ) -> Result<(TopicSettings, TopicConfigs), &'static str> {
        let checked = |settings: TopicSettings| settings.broken_rule().map_or(Ok(settings), Err);
        let changed = checked(self.settings.with(changes))?;
        let mut configs = self.configs.clone();
        configs.adopt(changed);
        for edit in edits {
            configs.edit(edit).map_err(crate::ConfigError::message)?;
        }
        if configs.pool() != self.configs.pool() {
            return Err(
                "the pool cannot be altered directly: run `corelog topic move TOPIC` with `--pool POOL` or `--no-pool`",
            );
        }
        let settings = checked(configs.settings(changed.partitions))?;
        Ok((settings, configs))
    }

    /// The lane that stores the partition's new records. `None` if the topic does not have this partition.
    pub fn assignment(&self, partition: PartitionId) -> Option<LaneAssignment> {
        self.assignments.get(self.index_of(partition)? as usize).copied()
    }

    pub fn has_other_lane(&self, partition: PartitionId, lane: LaneId) -> bool {
        self.other_lanes.binary_search(&(partition, lane)).is_ok()
    }

    /// The partition's assigned lane, followed by its [`Self::other_lanes`].
    pub fn lanes_of(&self, partition: PartitionId) -> impl Iterator<Item = LaneId> {
        let first = self.other_lanes.partition_point(|(id, _)| *id < partition);
        let others = self.other_lanes[first..].iter().take_while(move |(id, _)| *id == partition);
        let assigned = self.assignment(partition).map(|assignment| assignment.lane);
        assigned.into_iter().chain(others.map(|(_, lane)| *lane))
    }

    /// The partition's number within this topic.
    pub fn index_of(&self, partition: PartitionId) -> Option<u32> {
        let mut before = 0;
        for range in &self.ranges {
            if let Some(index) = range.index_of(partition) {
                return Some(before + index);
            }
            before += range.count;
        }
        None
    }

    /// The partition with this number in the topic.
    pub fn partition(&self, mut index: u32) -> Option<PartitionId> {
        for range in &self.ranges {
            if index < range.count {
                return range.first.0.checked_add(index).map(PartitionId);
            }
            index -= range.count;
        }
        None
    }

    /// The topic's first partition in this lane.
    pub fn partition_in(&self, lane: LaneId) -> Option<PartitionId> {
        self.partitions().find(|(_, assignment)| assignment.lane == lane).map(|(id, _)| id)
    }

    /// The guarantee about keys that these new settings would break, if any.
    pub fn key_conflict(&self, new: TopicSettings) -> Option<KeyConflict> {
        let grows = new.partitions > self.settings.partitions;
        let (compacts, compacted) =
            (new.cleanup.policy.compacts(), self.settings.cleanup.policy.compacts());
        if grows && compacts {
            Some(KeyConflict::Compacted)
        } else if grows && self.has_ordered_queue {
            Some(KeyConflict::OrderedQueue)
        } else if compacts && !compacted && self.ranges.len() > 1 {
            Some(KeyConflict::AlreadyMoved)
        } else {
            None
        }
    }

    /// Whether brokers may add partitions for dead letters. Doing so remaps keys, so the topic must opt in through its
    /// name or a config.
    pub fn grows_for_dead_letters(&self) -> bool {
        let is_declared = self.configs.get(ConfigKey::DEAD_LETTER_GROUP_ENABLE) == Some("true");
        (self.name.ends_with(DEAD_LETTER_SUFFIX) || is_declared)
            && !self.settings.cleanup.policy.compacts()
            && !self.has_ordered_queue
    }

    /// All partitions, each with the lane that stores its new records.
    pub fn partitions(&self) -> impl Iterator<Item = (PartitionId, LaneAssignment)> + '_ {
        let ids = self.ranges.iter().flat_map(|range| {
            (range.first.0..range.first.0.saturating_add(range.count)).map(PartitionId)
        });
        ids.zip(self.assignments.iter().copied())
    }
}

#[cfg(test)]
mod tests {
    use corelog_protocol::message::CleanupChanges;

    use super::*;

    #[test]
    fn topic_names_outside_charset_or_length_are_invalid() {
        let long = "x".repeat(249);
        for good in ["a", "orders.v2", "A-b_c.9", "...", long.as_str()] {
            assert!(is_valid_name(good), "{good}");
        }
        let longer = "x".repeat(250);
        for bad in ["", ".", "..", "a b", "a/b", "ä", "a\0", "a\n", longer.as_str()] {
            assert!(!is_valid_name(bad), "{bad}");
        }
    }

    #[test]
    fn policy_compact_drops_the_retention_and_refuses_a_new_one() {
        let change = |policy, retention_ms| {
            let cleanup = CleanupChanges { policy, ..CleanupChanges::default() };
            TopicChanges { retention_ms, cleanup, ..TopicChanges::default() }
        };
        let limited = TopicSettings::unlimited(1).with(change(None, Some(5)));
        let compact = limited.with(change(Some(CleanupPolicy::Compact), None));
        assert_eq!((compact.retention_ms, compact.broken_rule()), (None, None));
        assert!(!compact.with(change(None, Some(5))).is_valid());
        let mut both = limited.with(change(Some(CleanupPolicy::CompactDelete), None));
        assert_eq!((both.retention_ms, both.broken_rule()), (Some(5), None));
        (both.cleanup.lag_ms_min, both.cleanup.lag_ms_max) = (2, Some(1));
        assert!(!both.is_valid());
    }

    #[test]
    fn settings_out_of_range_are_invalid() {
        let good = TopicSettings {
            partitions: 1,
            retention_ms: None,
            retention_bytes: Some(1),
            cleanup: Default::default(),
        };
        assert!(good.is_valid());
        assert!(!TopicSettings { partitions: 0, ..good }.is_valid());
        assert!(!TopicSettings { partitions: PARTITIONS_PER_TOPIC_MAX + 1, ..good }.is_valid());
        assert!(!TopicSettings { retention_ms: Some(0), ..good }.is_valid());
        assert!(!TopicSettings { retention_ms: Some(u64::MAX), ..good }.is_valid());
        assert!(!TopicSettings { retention_bytes: Some(0), ..good }.is_valid());
    }
}
