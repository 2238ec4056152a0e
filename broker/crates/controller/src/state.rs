//! The replicated metadata state machine. [`State::apply`] is the only way to change it.
//!
//! This file handles topics and partitions. `brokers.rs` and `lanes.rs` hold the rules for brokers and lanes,
//! `files.rs` those for disks and erasure, `deletion.rs` and `read_names.rs` those for deleted topics, `creators.rs` the partition quota,
//! and `shares.rs` the per-account shares. `moves.rs` moves partitions between lanes, `admissions.rs` lets empty disks replace lost ones, `naming.rs` decides how
//! certificates map to principals, and `image.rs` serializes the state for snapshots.

mod admissions;
mod brokers;
mod creators;
mod deletion;
mod files;
mod image;
mod lanes;
mod moves;
mod naming;
mod pools;
mod read_names;
mod shares;

use std::sync::Arc;

use corelog_base::limits::{CONFIG_BYTES_MAX, PARTITIONS_MAX, TOPICS_MAX};
use corelog_protocol::ids::{BrokerId, LaneId, PartitionId, TopicId};
use corelog_protocol::message::FailedPrecondition;
use rpds::RedBlackTreeMapSync;

use self::admissions::Admission;
pub use self::naming::NamingRefusal;
use self::read_names::{NameKey, ReadName};
use self::shares::{Holders, Item};
pub use self::shares::{Resource, Share};
use super::access::{AccessError, AccessTable};
use super::broker::BrokerRecord;
use super::bucket::{BucketChange, BucketRecord};
use super::command::Command;
use super::config::{ConfigEdit, ConfigKey, TopicConfigs};
use super::deleted::{DeletedTopics, Purge};
use super::group_configs::{GroupConfigEdit, GroupConfigs};
use super::lane::LaneRecord;
use super::placement::place_partitions;
use super::settings::ClusterSettings;
use super::topic::{
    DEAD_LETTER_SUFFIX, KeyConflict, LaneAssignment, PartitionRange, Topic, TopicChanges,
    TopicSettings, is_valid_name,
};

/// Result of a command. It is known only when the command is applied, because another command may have been committed
/// first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Done(TopicId),
    /// The purge, or the change to brokers, lanes, access control or a group's configs, has taken effect.
    Applied,
    TopicExists,
    UnknownTopic,
    /// The command is not valid in the current state, for example because it is a second `Boot` or refers to an unknown
    /// lane or a stale epoch.
    Invalid,
    /// The topic has more partitions than requested. The partition count never decreases.
    FewerPartitions,
    /// The change would break a guarantee about keys, and was not forced.
    KeysWouldMove(KeyConflict),
    /// The topic is protected against deletion.
    Protected,
    /// `min.insync.replicas` is larger than the quorum that acknowledges a record.
    QuorumTooSmall,
    /// The limit on topics, partitions, configs or brokers has been reached.
    LimitReached,
    /// The account that holds the topic or group has used up its share of topics, partitions or configs.
    ShareUsedUp,
    /// A dry run found no failed precondition. Nothing was changed.
    CheckPassed,
    /// An operator's command was rejected for this reason.
    PreconditionFailed(FailedPrecondition),
    /// A change to users, roles or ACL rules was rejected for this reason.
    AccessRefused(AccessError),
}

/// The cluster's metadata. Its maps are persistent data structures, so a clone shares every unchanged part. The cost of
/// publishing a new view to all shards therefore depends on the size of the change, and not on the number of topics,
/// which can reach 20,000.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct State {
    /// Number of applied commands, including rejected ones.
    version: u64,
    /// Lanes 1, 2, 3, … in this order.
    lanes: Arc<Vec<LaneRecord>>,
    /// The registered brokers, sorted by id.
    brokers: Arc<Vec<BrokerRecord>>,
    /// Removed brokers, sorted. Their ids can register again only after an admission.
    removed_brokers: Vec<BrokerId>,
    /// The admissions of empty data directories, sorted by broker.
    admissions: Vec<Admission>,
    /// Number of lanes that the cluster was created with. Their files existed before the first topic.
    first_lanes: u32,
    settings: ClusterSettings,
    is_healing_paused: bool,
    bucket: Option<Arc<BucketRecord>>,
    /// Registered brokers that should not lead any lane, sorted.
    draining: Vec<BrokerId>,
    topics: RedBlackTreeMapSync<TopicId, Arc<Topic>>,
    topic_by_name: RedBlackTreeMapSync<Box<str>, TopicId>,
    /// The topics that are in their grace period.
    deleted: DeletedTopics,
    /// See [`Self::founding`].
    founding: u64,
    /// The names under which Kafka consumers may have positions.
    read_names: RedBlackTreeMapSync<NameKey, ReadName>,
    /// See [`Self::last_undelete`].
    last_undelete: u32,
    /// The live or deleted topic that owns each partition range, keyed by the range's first id.
    topic_by_range: RedBlackTreeMapSync<PartitionId, TopicId>,
    /// Number of partitions per lane, excluding deleted ones. Indexed like `lanes`.
    partition_counts: Vec<u32>,
    /// The configs of each group. Groups without configs have no entry.
    group_configs: RedBlackTreeMapSync<Box<str>, GroupConfigs>,
    /// The combined serialized size of all topic configs, all group configs, and the list of accounts that hold them.
    config_bytes: usize,
    holders: Holders,
    next_topic: u32,
    next_partition: u32,
    /// Partitions of purged topics, sorted and merged. A partition's data is removed only if the partition is listed
    /// here, never merely because the partition is missing elsewhere.
    purged: Vec<PartitionRange>,
    access: AccessTable,
    moves: crate::moves::Moves,
}

impl State {
    pub fn version(&self) -> u64 {
        self.version
    }
    /// Users, roles and ACL rules.
    #[inline]
    pub fn access(&self) -> &AccessTable {
        &self.access
    }
    /// Increases with each change to users, roles or ACL rules.
    #[inline]
    pub fn security_version(&self) -> u64 {
        self.access.version()
    }
    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }
    pub fn is_healing_paused(&self) -> bool {
        self.is_healing_paused
    }
    /// The bucket's record, or `None` if no operator has ever tried to attach a bucket.
    pub fn bucket(&self) -> Option<&BucketRecord> {
        self.bucket.as_deref()
    }
    /// Whether the cluster writes to a bucket.
    pub fn owns_bucket(&self) -> bool {
        self.bucket().is_some_and(BucketRecord::is_owner)
    }
    /// Whether this is one of the lanes that the cluster was created with.
    pub fn is_first_lane(&self, id: LaneId) -> bool {
        id.0 <= self.first_lanes
    }
    pub fn lanes(&self) -> &[LaneRecord] {
        &self.lanes
    }
    pub fn lane(&self, id: LaneId) -> Option<&LaneRecord> {
        self.lanes.get((id.0 as usize).checked_sub(1)?)
    }
    /// Registered brokers, sorted by id.
    pub fn brokers(&self) -> impl Iterator<Item = &BrokerRecord> {
        self.brokers.iter()
    }
    pub fn broker(&self, id: BrokerId) -> Option<&BrokerRecord> {
        self.brokers.get(self.broker_at(id).ok()?)
    }
    /// True if the broker was removed, and no other incarnation was admitted under its id.
    pub fn is_removed(&self, id: BrokerId) -> bool {
        self.removed_brokers.binary_search(&id).is_ok()
    }
    /// Whether an operator is draining the broker, in which case it should not lead any lane.
    pub fn is_draining(&self, id: BrokerId) -> bool {
        self.draining.binary_search(&id).is_ok()
    }
    /// True if both states have equal lanes. The comparison is cheap if one state is a clone of the other and no lane
    /// has changed since.
    pub fn has_same_lanes(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.lanes, &other.lanes) || self.lanes == other.lanes
    }
    /// The lowest id that a future partition can have. All existing partitions have lower ids.
    pub fn next_partition(&self) -> PartitionId {
        PartitionId(self.next_partition)
    }
    pub fn purged(&self) -> &[PartitionRange] {
        &self.purged
    }
    pub fn topics(&self) -> &RedBlackTreeMapSync<TopicId, Arc<Topic>> {
        &self.topics
    }
    pub fn topic(&self, name: &str) -> Option<&Arc<Topic>> {
        self.topics.get(self.topic_by_name.get(name)?)
    }
    pub fn topic_with_id(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.topics.get(&id)
    }

    /// The group's configs, or `None` if it has none.
    pub fn group_configs(&self, group: &str) -> Option<&GroupConfigs> {
        self.group_configs.get(group)
    }
    /// The names of the groups that have configs, ascending.
    pub fn configured_groups(&self) -> impl Iterator<Item = &str> {
        self.group_configs.keys().map(|name| &**name)
    }

    /// Topics sorted by name, starting after `after`.
    pub fn topics_after<'a>(
        &'a self,
        after: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Topic>> + use<'a> {
        let bounds = (std::ops::Bound::Excluded(after), std::ops::Bound::Unbounded);
        self.topic_by_name.range::<str, _>(bounds).filter_map(|(_, id)| self.topics.get(id))
    }

    /// The topic that this partition belongs to. `None` if the partition was deleted or never existed.
    pub fn topic_of(&self, partition: PartitionId) -> Option<&Arc<Topic>> {
        let (_, id) = self.topic_by_range.range(..=partition).next_back()?;
        self.topics.get(id).filter(|topic| topic.assignment(partition).is_some())
    }

    /// For each range that begins at `first` or later, yields the range's first partition and its topic, in creation
    /// order.
    pub fn partition_ranges_from(
        &self,
        first: PartitionId,
    ) -> impl Iterator<Item = (PartitionId, &Arc<Topic>)> {
        let ranges = self.topic_by_range.range(first..);
        ranges.filter_map(|(first, id)| Some((*first, self.topics.get(id)?)))
    }

    /// Number of partitions of all topics.
    pub fn partition_count(&self) -> u32 {
        self.partition_counts.iter().sum()
    }

    /// Number of partitions in one lane.
    pub fn partition_count_of(&self, lane: LaneId) -> u32 {
        let at = (lane.0 as usize).checked_sub(1);
        at.and_then(|at| self.partition_counts.get(at)).copied().unwrap_or(0)
    }

    /// The replication factor of a new topic. Topics share lanes, so this is the largest replication factor of any
    /// lane.
    pub fn new_topic_replicas(&self) -> u8 {
        let most = self.lanes.iter().map(|lane| lane.replicas.len()).max();
        u8::try_from(most.unwrap_or(1)).unwrap_or(u8::MAX).max(1)
    }

    /// The size of the smallest quorum: how many replicas must store an acknowledged record in the lane with the fewest
    /// replicas.
    pub fn smallest_quorum(&self) -> usize {
        self.lanes.iter().map(|lane| lane.replicas.len() / 2 + 1).min().unwrap_or(1)
    }

    /// Checks that a quorum of `replicas` satisfies `min.insync.replicas` for every topic in the affected lanes.
    ///
    /// # Errors
    /// Returns the precondition that failed.
    pub fn check_quorum(
        &self,
        replicas: usize,
        is_affected: impl Fn(LaneId) -> bool,
    ) -> Result<(), FailedPrecondition> {
        for topic in self.topics.values() {
            let count =
                u64::try_from(topic.configs.integer(ConfigKey::MIN_INSYNC_REPLICAS)).unwrap_or(0);
            if count > replicas as u64 / 2 + 1
                && topic.assignments.iter().any(|assignment| is_affected(assignment.lane))
            {
                return Err(FailedPrecondition::QuorumTooSmall { count });
            }
        }
        Ok(())
    }

    fn has_quorum_for(&self, configs: &TopicConfigs) -> bool {
        configs.integer(ConfigKey::MIN_INSYNC_REPLICAS) <= self.smallest_quorum() as i64
    }

    /// Like [`Self::topic_create_with`], for a topic with no configs other than these settings.
    pub fn topic_create(&self, name: &str, settings: TopicSettings) -> Result<Command, Outcome> {
        if !settings.is_valid() {
            return Err(Outcome::Invalid);
        }
        self.topic_create_with(name, settings.partitions, TopicConfigs::of(settings))
    }

    /// Builds the command that creates this topic, and chooses the lanes of its partitions.
    pub fn topic_create_with(
        &self,
        name: &str,
        partitions: u32,
        configs: TopicConfigs,
    ) -> Result<Command, Outcome> {
        let settings = configs.settings(partitions);
        if !is_valid_name(name) || !settings.is_valid() || self.lanes.is_empty() {
            return Err(Outcome::Invalid);
        }
        if self.topic_by_name.contains_key(name) {
            return Err(Outcome::TopicExists);
        }
        if !self.has_quorum_for(&configs) {
            return Err(Outcome::QuorumTooSmall);
        }
        let lanes = place_partitions(self, configs.pool(), &[], partitions);
        Ok(Command::TopicCreate { name: name.into(), configs, lanes })
    }

    /// Builds the command that alters this topic, and chooses lanes for additional partitions.
    pub fn topic_alter(
        &self,
        name: &str,
        changes: TopicChanges,
        edits: &[ConfigEdit],
    ) -> Result<Command, Outcome> {
        let topic = self.topic(name).ok_or(Outcome::UnknownTopic)?;
        let lanes_from = topic.settings.partitions;
        let partitions = changes.partitions.unwrap_or(lanes_from);
        let added = partitions.checked_sub(lanes_from).ok_or(Outcome::FewerPartitions)?;
        let (_, configs) = topic.altered(changes, edits).or(Err(Outcome::Invalid))?;
        // A lane may have lost replicas since the config was set. That must not block other changes.
        let key = ConfigKey::MIN_INSYNC_REPLICAS;
        if configs.get(key) != topic.configs.get(key) && !self.has_quorum_for(&configs) {
            return Err(Outcome::QuorumTooSmall);
        }
        Ok(Command::TopicAlter {
            topic: topic.id,
            changes,
            edits: edits.to_vec(),
            lanes_from,
            lanes: place_partitions(self, configs.pool(), &topic.assignments, added),
        })
    }

    /// Builds the command that gives a dead-letter topic a partition in this lane. A newly created topic has unlimited
    /// retention.
    ///
    /// If the topic is new and its name lacks the dead-letter suffix, the command also creates a partition in every
    /// ordinary lane, because 0.4.0 brokers do not add partitions to such a topic.
    pub fn topic_extend(&self, name: &str, lane: LaneId) -> Result<Command, Outcome> {
        self.lane(lane).ok_or(Outcome::Invalid)?;

        let is_new = self.topic(name).is_none();
        let mut configs = TopicConfigs::of(TopicSettings::unlimited(1));
        let added = if is_new && !name.ends_with(DEAD_LETTER_SUFFIX) {
            configs.declare_dead_letters();
            let is_open = |other: &&LaneRecord| other.id == lane || other.pool().is_none();
            self.lanes.iter().filter(is_open).map(|lane| lane.id).collect()
        } else {
            vec![lane]
        };
        let count = added.len() as u32;

        let mut command = match self.topic(name) {
            None => self.topic_create_with(name, count, configs.clone())?,
            Some(topic) if topic.partition_in(lane).is_some() => return Err(Outcome::TopicExists),
            // The sender has made the same check, but its view may be older.
            Some(topic) if !topic.grows_for_dead_letters() => return Err(Outcome::Invalid),
            Some(topic) => {
                let partitions = Some(topic.settings.partitions + count);
                self.topic_alter(name, TopicChanges { partitions, ..TopicChanges::default() }, &[])?
            }
        };

        // Do not propose a command that is bound to fail, because the sender's retries would fill the log.
        if !self.has_room_for(count) || is_new && !self.has_room_for_topic(&configs) {
            return Err(Outcome::LimitReached);
        }
        if let Command::TopicCreate { lanes, .. } | Command::TopicAlter { lanes, .. } = &mut command
        {
            *lanes = added;
        }
        Ok(command)
    }

    /// Applies a committed command. A rejected command changes only the version.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        self.apply_and_list_purges(command, &mut Vec::new())
    }

    /// Like [`Self::apply`], and adds the deleted topics that the command has purged to `purges`.
    pub(crate) fn apply_and_list_purges(
        &mut self,
        command: &Command,
        purges: &mut Vec<Purge>,
    ) -> Outcome {
        self.version += 1;
        let outcome = self.execute(command, purges);
        self.purge_to_fit(purges);
        outcome
    }

    fn execute(&mut self, command: &Command, purges: &mut Vec<Purge>) -> Outcome {
        match command {
            Command::Boot { lanes } => self.boot(0, lanes),
            Command::Found { founding, lanes } => self.boot(*founding, lanes),
            Command::LanesAdd { first, lanes } => self.add_lanes(None, *first, lanes),
            Command::PoolLanesAdd { pool, first, lanes } => {
                self.add_lanes(Some(*pool), *first, lanes)
            }
            Command::LaneGive { lane, pool } => self.give_lane(*lane, *pool),
            Command::TopicCreate { name, configs, lanes } => self.create(name, configs, lanes),
            Command::TopicCreateAs { creator, name, configs, lanes } => {
                self.create_as(creator, name, configs, lanes)
            }
            Command::Charged { account, command } => self.apply_charged(account, command, purges),
            &Command::TopicDelete { topic, deleted_at, grace_ms } => {
                self.delete(topic, deleted_at, grace_ms)
            }
            Command::TopicDeleteAndPurge { name } => self.delete_and_purge(name),
            Command::TopicUndelete { topic, name } => self.undelete(*topic, name),
            Command::TopicsRead { ends, now } => self.note_reads(ends, *now),
            Command::TopicsPurge { topics, reason, version_max } => {
                self.purge(topics, *reason, *version_max, purges)
            }
            Command::MovesPlan { routes } => self.plan_moves(routes),
            &Command::MoveStep { id, step } => self.step_move(id, step),
            Command::TopicAlter { topic, changes, edits, lanes_from, lanes } => {
                self.alter(*topic, *changes, edits, *lanes_from, lanes)
            }
            Command::TopicSetOrdered { topic, is_ordered } => {
                self.mark_topic(*topic, |topic| topic.has_ordered_queue = *is_ordered)
            }
            Command::TopicSetQueues { topic, digest } => self.set_queues(*topic, *digest, &[]),
            Command::TopicMarkQueues { topic, digest, marks } => {
                self.set_queues(*topic, *digest, marks)
            }
            Command::GroupAlter { group, edits } => self.alter_group(group, edits),
            Command::BrokerRegister { record } => self.register(record),
            Command::BrokerAdmit { id, incarnation } => self.admit(*id, *incarnation),
            Command::BrokerRemove { id } => self.remove_broker(*id),
            Command::LaneFence { lane, epoch } => self.fence_lane(*lane, *epoch),
            Command::LaneLeader { lane, epoch, broker, position } => {
                self.appoint_leader(*lane, *epoch, *broker, *position)
            }
            &Command::LaneSetLoss { lane, epoch, has_loss } => self.set_loss(lane, epoch, has_loss),
            Command::LaneReassigned { lane, epoch } => self.finish_reassignment(*lane, *epoch),
            Command::LaneSetTransfer { lane, epoch, to } => self.set_transfer(*lane, *epoch, *to),
            Command::LanePreferLeader { lane, epoch, to } => self.prefer_leader(*lane, *epoch, *to),
            Command::LaneReassign { lane, epoch, replicas } => {
                self.reassign_replicas(*lane, *epoch, replicas)
            }
            Command::LaneFinishTransfer { lane, epoch, number } => {
                self.finish_transfer(*lane, *epoch, *number)
            }
            Command::BrokerDrain { id, is_draining } => self.set_draining(*id, *is_draining),
            Command::LaneMoveDisk { lane, broker, to } => self.begin_disk_move(*lane, *broker, *to),
            Command::LaneEndDiskMove { lane, number, life, is_complete } => {
                self.end_disk_move(*lane, *number, *life, *is_complete)
            }
            Command::LanesErase { lanes } => self.begin_erasure(lanes),
            Command::LaneErased { lane, number } => self.end_erasure(*lane, *number),
            &Command::SetReplicas { count } => {
                self.set_settings(ClusterSettings { replicas: Some(count), ..self.settings })
            }
            &Command::SetCopyRate { bytes_per_second: copy_bytes_per_second } => {
                self.set_settings(ClusterSettings { copy_bytes_per_second, ..self.settings })
            }
            &Command::PauseHealing { is_paused } => {
                self.is_healing_paused = is_paused;
                Outcome::Applied
            }
            Command::Bucket { change } => self.change_bucket(change),
            Command::Upgrade { version } => self.upgrade(*version),
            Command::FirstAdmin { name, verifiers } => {
                self.set_access(self.access.with_first_admin(name, verifiers))
            }
            Command::Access { now, edits } => self.set_access(self.access.edited(edits, *now)),
            Command::SetCertificateNaming { naming } => self.set_naming(naming),
        }
    }

    fn set_settings(&mut self, settings: ClusterSettings) -> Outcome {
        if !settings.is_valid() {
            return Outcome::Invalid;
        }
        self.settings = settings;
        Outcome::Applied
    }

    fn change_bucket(&mut self, change: &BucketChange) -> Outcome {
        let changed =
            BucketRecord::changed(self.bucket(), change, self.version, self.settings.version);
        let Some(record) = changed else {
            return Outcome::Invalid;
        };
        self.bucket = Some(Arc::new(record));
        Outcome::Applied
    }

    fn set_access(&mut self, next: Result<AccessTable, AccessError>) -> Outcome {
        match next {
            Ok(table) => {
                self.access = table;
                Outcome::Applied
            }
            Err(error) => Outcome::AccessRefused(error),
        }
    }

    fn create(&mut self, name: &str, configs: &TopicConfigs, lanes: &[LaneId]) -> Outcome {
        if self.topic_by_name.contains_key(name) {
            return Outcome::TopicExists;
        }
        let settings = configs.settings(u32::try_from(lanes.len()).unwrap_or(u32::MAX));
        if !settings.is_valid() || !self.are_known(lanes) {
            return Outcome::Invalid;
        }
        if !self.has_room_for_topic(configs) || !self.has_room_for(settings.partitions) {
            return Outcome::LimitReached;
        }

        // Id 0 is never assigned, so that zeroed bytes are not a valid topic id.
        let id = TopicId(self.next_topic.max(1));
        let (range, links) = self.allocate_partitions(id, lanes);
        let first_offset = self.foreign_position_bound(name, id);
        let name: Box<str> = name.into();
        self.topic_by_name.insert_mut(name.clone(), id);
        let topic = Topic {
            id,
            name,
            settings,
            configs: configs.clone(),
            ranges: vec![range],
            assignments: links,
            other_lanes: Vec::new(),
            has_ordered_queue: false,
            queues_digest: 0,
            queue_marks: Vec::new(),
            generation: id.0,
            renames: 0,
            first_offset,
        };
        self.topics.insert_mut(id, Arc::new(topic));
        self.config_bytes += configs.stored_bytes();
        self.next_topic = id.0 + 1;
        Outcome::Done(id)
    }

    fn alter(
        &mut self,
        id: TopicId,
        changes: TopicChanges,
        edits: &[ConfigEdit],
        lanes_from: u32,
        lanes: &[LaneId],
    ) -> Outcome {
        let Some(topic) = self.topics.get(&id) else { return Outcome::UnknownTopic };
        let had = topic.settings.partitions;
        let Some(added) = changes.partitions.unwrap_or(had).checked_sub(had) else {
            return Outcome::FewerPartitions;
        };
        let Ok((settings, configs)) = topic.altered(changes, edits) else {
            return Outcome::Invalid;
        };

        // The topic may have gained partitions since the command was proposed. Skip the lanes that the command lists
        // for those partitions. They come first in the list, because the partition count never decreases.
        let passed = had.saturating_sub(lanes_from) as usize;
        let lanes = lanes.get(passed..).unwrap_or(&[]);
        if lanes_from > had || !self.are_known(lanes) {
            return Outcome::Invalid;
        }
        let Some(lanes) = lanes.get(..added as usize) else { return Outcome::Invalid };

        // Key conflicts are checked only when the command is applied, because compaction or an ordered queue may have
        // been added since it was proposed.
        if let Some(conflict) = topic.key_conflict(settings).filter(|_| !changes.force) {
            return Outcome::KeysWouldMove(conflict);
        }
        let config_bytes =
            self.config_bytes - topic.configs.stored_bytes() + configs.stored_bytes();
        if !self.has_room_for(added) || config_bytes > CONFIG_BYTES_MAX {
            return Outcome::LimitReached;
        }
        if !self.may_grow(id, lanes.len()) {
            return creators::OVER_QUOTA;
        }

        // All checks are above this line, because a rejected command must change nothing.
        let mut topic = Topic::clone(topic);
        self.config_bytes = config_bytes;
        // Marks exist only under the `queue` policy, so a policy change clears them and the digest. The leader of
        // partition 0 then sends both again.
        if topic.settings.cleanup.policy != settings.cleanup.policy {
            self.config_bytes -= topic.mark_bytes();
            topic.queues_digest = 0;
            topic.queue_marks.clear();
        }
        topic.settings = settings;
        topic.configs = configs;
        if !lanes.is_empty() {
            let (range, links) = self.allocate_partitions(id, lanes);
            topic.ranges.push(range);
            topic.assignments.extend(links);
        }
        self.topics.insert_mut(id, Arc::new(topic));
        self.recount(Item::Topic(id));
        Outcome::Done(id)
    }

    fn alter_group(&mut self, group: &str, edits: &[GroupConfigEdit]) -> Outcome {
        let mut configs = self.group_configs(group).cloned().unwrap_or_default();
        let others_bytes = self.config_bytes - configs.stored_bytes(group);
        edits.iter().for_each(|edit| configs.edit(edit));
        let config_bytes = others_bytes + configs.stored_bytes(group);
        if config_bytes > CONFIG_BYTES_MAX {
            return Outcome::LimitReached;
        }
        self.config_bytes = config_bytes;
        if configs.is_empty() {
            self.group_configs.remove_mut(group);
        } else {
            self.group_configs.insert_mut(group.into(), configs);
        }
        self.recount(Item::GroupConfigs(group.into()));
        Outcome::Applied
    }

    /// Updates the metadata about a topic's queues.
    fn mark_topic(&mut self, id: TopicId, change: impl FnOnce(&mut Topic)) -> Outcome {
        let Some(topic) = self.topics.get(&id) else { return Outcome::UnknownTopic };
        let mut topic = Topic::clone(topic);
        change(&mut topic);
        self.topics.insert_mut(id, Arc::new(topic));
        Outcome::Done(id)
    }

    fn are_known(&self, lanes: &[LaneId]) -> bool {
        lanes.iter().all(|lane| (1..=self.lanes.len()).contains(&(lane.0 as usize)))
    }

    fn has_room_for_topic(&self, configs: &TopicConfigs) -> bool {
        self.topics.size() < TOPICS_MAX
            && self.next_topic < u32::MAX
            && self.config_bytes + configs.stored_bytes() <= CONFIG_BYTES_MAX
    }

    fn has_room_for(&self, partitions: u32) -> bool {
        let living: u64 = self.partition_counts.iter().map(|&count| u64::from(count)).sum();
        living + u64::from(partitions) <= u64::from(PARTITIONS_MAX)
            && self
                .next_partition
                .max(1)
                .checked_add(partitions)
                .is_some_and(|end| end <= PartitionId::END.0)
    }

    /// Assigns new partition ids in these lanes. Id 0 is never assigned, so that zeroed bytes are not a valid partition
    /// id.
    fn allocate_partitions(
        &mut self,
        topic: TopicId,
        lanes: &[LaneId],
    ) -> (PartitionRange, Vec<LaneAssignment>) {
        let first = PartitionId(self.next_partition.max(1));
        let range = PartitionRange { first, count: lanes.len() as u32 };
        self.next_partition = first.0 + range.count;
        self.topic_by_range.insert_mut(first, topic);
        for lane in lanes {
            self.partition_counts[lane.0 as usize - 1] += 1;
        }
        let links = lanes.iter().map(|&lane| LaneAssignment { lane, epoch_base: 0 }).collect();
        (range, links)
    }
}

/// Inserts a range into a sorted list and merges it with adjacent ranges.
fn insert_merged(ranges: &mut Vec<PartitionRange>, new: PartitionRange) {
    let at = ranges.partition_point(|range| range.first < new.first);
    ranges.insert(at, new);
    let end = |range: &PartitionRange| range.first.0 + range.count;
    if ranges.get(at + 1).is_some_and(|next| next.first.0 == end(&ranges[at])) {
        ranges[at].count += ranges[at + 1].count;
        ranges.remove(at + 1);
    }
    if at > 0 && end(&ranges[at - 1]) == ranges[at].first.0 {
        ranges[at - 1].count += ranges[at].count;
        ranges.remove(at);
    }
}

#[cfg(test)]
mod tests;
