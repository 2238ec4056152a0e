//! Messages for creating, listing, describing, altering, deleting and undeleting topics.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::brokers::{
    BROKERS_MAX, Brokers, ReplicaPlace, brokers_from_wire, brokers_to_wire, replicas_from_wire,
    replicas_to_wire,
};
use super::cleanup::{Cleanup, CleanupChanges, CleanupPolicy, RETENTION_MS_DEFAULT};
use super::configs::{
    ConfigChange, TOPIC_CONFIGS_MAX, TopicConfig, changes_from_wire, changes_to_wire,
    configs_from_wire, configs_to_wire,
};
use super::fields::{Field, Mirror, messages, tables};
use super::{
    STRING_BYTES_MAX, TABLES_MAX, check, message, read_root, read_root_within, sealed, text,
};
use crate::generated::topics as wire;
use crate::ids::{BrokerId, Epoch, LaneId, NameTag, PartitionId, ShardId, TopicId};
use crate::malformed::MalformedError;

/// Maximum length of a topic name.
pub const TOPIC_NAME_BYTES_MAX: usize = 249;

/// Maximum number of partitions of a topic. A topic description with 10,000 partitions takes 240 KB.
pub const PARTITIONS_PER_TOPIC_MAX: u32 = 10_000;

/// Maximum number of topics in one reply to [`TopicList`].
pub const TOPIC_LIST_MAX: usize = 1000;

/// Why a string is not a valid topic name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the fields' names say it")]
pub enum TopicNameError {
    /// The name is empty.
    #[error("a topic name is empty")]
    Empty,
    /// The name is longer than [`TOPIC_NAME_BYTES_MAX`].
    #[error("a topic name has {bytes} bytes, above {TOPIC_NAME_BYTES_MAX}")]
    TooLong { bytes: usize },
    /// The byte at this position is not allowed. Only ASCII letters, digits, `.`, `_` and `-` are allowed.
    #[error("byte {at} of a topic name is none of: letters, digits, dot, underscore, hyphen")]
    Character { at: usize },
    /// The names `.` and `..` have a special meaning in file systems.
    #[error("a topic name is . or ..")]
    Dots,
}

/// Checks whether a topic may have this name.
pub fn check_topic_name(name: &str) -> Result<(), TopicNameError> {
    if name.is_empty() {
        return Err(TopicNameError::Empty);
    }
    if name.len() > TOPIC_NAME_BYTES_MAX {
        return Err(TopicNameError::TooLong { bytes: name.len() });
    }
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    if let Some(at) = name.bytes().position(|byte| !allowed(byte)) {
        return Err(TopicNameError::Character { at });
    }
    if matches!(name, "." | "..") { Err(TopicNameError::Dots) } else { Ok(()) }
}

/// Settings of a topic. This list is closed: any other setting is a named [`TopicConfig`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TopicSettings {
    /// Number of partitions: 1 to [`PARTITIONS_PER_TOPIC_MAX`].
    pub partitions: u32,
    /// Replication factor: 1, 3 or 5. In a request, 0 means the cluster's default.
    pub replicas: u8,
    /// Minimum time for which records are kept. `None` means unlimited.
    pub retention_ms: Option<u64>,
    /// Minimum number of bytes kept per partition. `None` means unlimited.
    pub retention_bytes: Option<u64>,
    /// Cleanup policy and compaction timing. With [`CleanupPolicy::Compact`], both retention limits must be `None`.
    pub cleanup: Cleanup,
}

impl TopicSettings {
    /// The default settings: records are kept for 30 days.
    #[must_use]
    pub fn new(partitions: u32) -> Self {
        Self { retention_ms: Some(RETENTION_MS_DEFAULT), ..Self::unlimited(partitions) }
    }

    /// Settings that keep all records forever.
    #[must_use]
    pub fn unlimited(partitions: u32) -> Self {
        let cleanup = Cleanup::default();
        Self { partitions, replicas: 0, retention_ms: None, retention_bytes: None, cleanup }
    }

    /// Settings that keep each record only until all of the topic's work queues have finished it.
    #[must_use]
    pub fn queue(partitions: u32) -> Self {
        let cleanup = Cleanup { policy: CleanupPolicy::Queue, ..Cleanup::default() };
        Self { cleanup, ..Self::unlimited(partitions) }
    }

    /// Settings that keep the latest record of each key forever.
    #[must_use]
    pub fn compacted(partitions: u32) -> Self {
        let cleanup = Cleanup { policy: CleanupPolicy::Compact, ..Cleanup::default() };
        Self { cleanup, ..Self::unlimited(partitions) }
    }
}

/// Request to create a topic.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopicCreate {
    /// Name of the topic: see [`check_topic_name`].
    pub name: String,
    /// Settings of the topic. Invalid values get their own error codes, not `Malformed`.
    pub settings: TopicSettings,
    /// Configs by name. They take precedence over `settings`.
    pub configs: Vec<TopicConfig>,
    /// Timeout on the broker. 0 means no limit.
    pub timeout_ms: u32,
}

impl TopicCreate {
    /// Reads a control part. Does not validate the name or settings.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::TopicCreate>(control, TABLES_MAX + TOPIC_CONFIGS_MAX)?;
        Ok(Self {
            name: text(table.name(), "topic create: length of name")?,
            settings: TopicSettings {
                partitions: table.partitions(),
                replicas: table.replicas(),
                retention_ms: table.retention_ms(),
                retention_bytes: table.retention_bytes(),
                cleanup: Cleanup::from_wire(table.cleanup())?,
            },
            configs: configs_from_wire(table.configs())?,
            timeout_ms: table.timeout_ms(),
        })
    }
}

impl sealed::Table for TopicCreate {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let args = wire::TopicCreateArgs {
            name: Some(builder.create_string(&self.name)),
            partitions: self.settings.partitions,
            replicas: self.settings.replicas,
            retention_ms: self.settings.retention_ms,
            retention_bytes: self.settings.retention_bytes,
            cleanup: self.settings.cleanup.to_wire(builder),
            configs: configs_to_wire(&self.configs, builder),
            timeout_ms: self.timeout_ms,
        };
        wire::TopicCreate::create(builder, &args).as_union_value()
    }
}

/// A topic with the location of its partitions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopicInfo {
    /// Id of the topic.
    pub id: TopicId,
    /// Name of the topic.
    pub name: String,
    /// Settings of the topic. `partitions` is the length of `places`.
    pub settings: TopicSettings,
    /// The configs that are set, including those that correspond to `settings`. All others have their defaults.
    pub configs: Vec<TopicConfig>,
    /// The partitions, ordered by their number in the topic.
    pub places: Vec<PartitionPlace>,
    /// The responding broker, and all brokers of the cluster.
    pub brokers: Brokers,
    /// Replicas of the topic's lanes, ordered by lane. Within each lane, the preferred leader comes first. Empty
    /// without a cluster. At most [`REPLICA_PLACES_MAX`](super::REPLICA_PLACES_MAX).
    pub replica_places: Vec<ReplicaPlace>,
    /// Whether the cluster writes to a bucket, in which case the tiered storage configs are in effect.
    pub has_bucket: bool,
    /// Orders the topics that have had this name: a later one has a higher generation. It equals the id, unless the
    /// topic has been undeleted.
    pub generation: u32,
    /// The tag that producers send with their batches.
    pub name_tag: NameTag,
    /// How long the topic could be undeleted if it were deleted now, in ms. 0 means that a deletion is final.
    pub delete_grace_ms: u64,
    /// A random number that was drawn when the cluster was founded, or 0 if that was below cluster version 6. Ids and
    /// offsets from another founding mean nothing here. A restore keeps the number.
    pub founding: u64,
}

impl TopicInfo {
    /// Returns the brokers with a replica of a lane, the preferred leader first. Empty without a cluster.
    pub fn replicas_of(&self, lane: LaneId) -> impl Iterator<Item = BrokerId> + '_ {
        self.replica_places.iter().filter(move |at| at.lane == lane).map(|at| at.broker)
    }
}

/// Location of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartitionPlace {
    /// Id of the partition.
    pub partition: PartitionId,
    /// The lane that stores the partition.
    pub lane: LaneId,
    /// The lane's leader, or 0 if the lane currently has no leader. If `brokers` is empty, 0 instead means that the
    /// responding broker is the leader.
    pub broker: BrokerId,
    /// The leader's shard for this lane. Clients put it into the preamble.
    pub shard: ShardId,
    /// Epoch of the lane when this reply was created.
    pub epoch: Epoch,
}

/// Maximum number of tables in a topic reply: the reply itself, the topic, its cleanup settings, its configs, and the
/// brokers.
const TOPIC_TABLES_MAX: usize = 3 + TOPIC_CONFIGS_MAX + BROKERS_MAX;

fn topic_from_wire(topic: Option<wire::TopicInfo<'_>>) -> Result<TopicInfo, MalformedError> {
    let Some(topic) = topic else {
        return Err(MalformedError::new("topic info: absent"));
    };
    let places = topic.partitions().unwrap_or_default();
    check(!places.is_empty(), "topic info: no partitions")?;
    check(places.len() <= PARTITIONS_PER_TOPIC_MAX as usize, "topic info: too many partitions")?;
    let places = places
        .iter()
        .map(|place| {
            check(place.reserved() == 0, "topic info: reserved field not zero")?;
            Ok(PartitionPlace {
                partition: PartitionId(place.partition()),
                lane: LaneId(place.lane()),
                broker: BrokerId(place.broker()),
                shard: ShardId(place.shard()),
                epoch: Epoch(place.epoch()),
            })
        })
        .collect::<Result<Vec<_>, _>>()?;
    Ok(TopicInfo {
        id: TopicId(topic.id()),
        name: text(topic.name(), "topic info: length of name")?,
        settings: TopicSettings {
            partitions: places.len() as u32,
            replicas: topic.replicas(),
            retention_ms: topic.retention_ms(),
            retention_bytes: topic.retention_bytes(),
            cleanup: Cleanup::from_wire(topic.cleanup())?,
        },
        configs: configs_from_wire(topic.configs())?,
        places,
        brokers: brokers_from_wire(&topic)?,
        replica_places: replicas_from_wire(&topic)?,
        has_bucket: topic.has_bucket(),
        generation: topic.generation().max(topic.id()),
        name_tag: Field::read(topic.name_tag())?,
        delete_grace_ms: topic.delete_grace_ms(),
        founding: topic.founding(),
    })
}

fn topic_to_wire<'b>(
    topic: &TopicInfo,
    builder: &mut FlatBufferBuilder<'b>,
) -> WIPOffset<wire::TopicInfo<'b>> {
    let partitions = builder.create_vector_from_iter(topic.places.iter().map(|place| {
        wire::PartitionPlace::new(
            place.epoch.0,
            place.partition.0,
            place.lane.0,
            place.broker.0,
            place.shard.0,
            0,
        )
    }));
    // Omit empty lists, so that a standalone broker replies the same way as versions that predate clusters.
    let brokers = brokers_to_wire(&topic.brokers, builder);
    let replica_places = replicas_to_wire(&topic.replica_places, builder);
    let shards: Vec<u16> =
        topic.replica_places.iter().map_while(|place| Some(place.shard?.0)).collect();
    let replica_shards = (!shards.is_empty()).then(|| builder.create_vector(&shards));
    let args = wire::TopicInfoArgs {
        id: topic.id.0,
        name: Some(builder.create_string(&topic.name)),
        replicas: topic.settings.replicas,
        retention_ms: topic.settings.retention_ms,
        retention_bytes: topic.settings.retention_bytes,
        cleanup: topic.settings.cleanup.to_wire(builder),
        configs: configs_to_wire(&topic.configs, builder),
        partitions: Some(partitions),
        brokers,
        me: topic.brokers.me.0,
        replica_places,
        has_bucket: topic.has_bucket,
        replica_shards,
        generation: if topic.generation == topic.id.0 { 0 } else { topic.generation },
        name_tag: topic.name_tag.to_wire(),
        delete_grace_ms: topic.delete_grace_ms,
        founding: topic.founding,
    };
    wire::TopicInfo::create(builder, &args)
}

/// Defines a reply that consists of the description of a topic.
macro_rules! topic_reply {
    ($(#[$doc:meta])* $name:ident, $args:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct $name {
            /// The topic.
            pub topic: TopicInfo,
        }

        impl $name {
            /// Reads a control part.
            pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
                let table = read_root::<wire::$name>(control, TOPIC_TABLES_MAX)?;
                Ok(Self { topic: topic_from_wire(table.topic())? })
            }
        }

        impl sealed::Table for $name {
            fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
                let topic = Some(topic_to_wire(&self.topic, builder));
                wire::$name::create(builder, &wire::$args { topic }).as_union_value()
            }
        }

        message!($name);
    };
}

topic_reply! {
    /// The reply to a [`TopicCreate`].
    TopicCreateReply, TopicCreateReplyArgs
}

tables! {
    /// Request for a page of topics, ordered by name.
    TopicList, TopicListArgs {
        /// Return only names after this one. If empty, start with the first topic.
        after: String as present,
        /// Maximum number of topics. With 0 or a value above [`TOPIC_LIST_MAX`], the broker decides.
        count_max: u32,
    } where it {
        it.after.len() <= STRING_BYTES_MAX => "topic list: length of name",
    };

    /// An entry in a list of topics.
    TopicSummary, TopicSummaryArgs {
        /// Id of the topic.
        id: TopicId,
        /// Name of the topic.
        name: String as present,
        /// Number of partitions.
        partitions: u32,
        /// Number of replicas.
        replicas: u8,
    } where it {
        it.name.len() <= STRING_BYTES_MAX => "topic list reply: length of name",
    };

    /// A page of topics.
    TopicListReply, TopicListReplyArgs {
        /// The topics, ordered by name. At most [`TOPIC_LIST_MAX`].
        topics: Vec<TopicSummary>,
        /// Whether more topics follow. Request them with the last name as `after`.
        more: bool,
    } where it {
        it.topics.len() <= TOPIC_LIST_MAX => "topic list reply: too many topics",
    };

    /// Request for the location of a topic's partitions.
    TopicDescribe, TopicDescribeArgs {
        /// Name of the topic.
        name: String as present,
    } where it {
        it.name.len() <= STRING_BYTES_MAX => "topic describe: length of name",
    };

    /// Request to delete a topic. Its data is kept for a grace period, in which [`TopicUndelete`] can bring it back.
    TopicDelete, TopicDeleteArgs {
        /// Name of the topic.
        name: String as present,
        /// Timeout on the broker. 0 means no limit.
        timeout_ms: u32,
        /// Whether to skip the grace period.
        purge: bool,
    } where it {
        it.name.len() <= STRING_BYTES_MAX => "topic delete: length of name",
    };

    /// Confirms that the topic was deleted.
    #[derive(Copy)]
    TopicDeleteReply, TopicDeleteReplyArgs {
        /// Id of the deleted topic.
        id: TopicId,
    };

    /// Request for a page of the topics that are in their grace period, ordered by id.
    #[derive(Copy)]
    DeletedTopicList, DeletedTopicListArgs {
        /// Return only ids after this one. If 0, start with the first topic.
        after: TopicId,
    };

    /// A topic that has been deleted, and can still be undeleted.
    DeletedTopicSummary, DeletedTopicSummaryArgs {
        /// Id of the topic. Several deleted topics may have the same name, but not the same id.
        id: TopicId,
        /// The name that the topic had.
        name: String as present,
        /// Number of partitions.
        partitions: u32,
        /// Number of replicas.
        replicas: u8,
        /// Time of the deletion, in ms since 1970.
        deleted_at_ms: i64,
        /// End of the grace period, in ms since 1970.
        expires_at_ms: i64,
    } where it {
        it.name.len() <= STRING_BYTES_MAX => "deleted topic list reply: length of name",
    };

    /// A page of deleted topics.
    DeletedTopicListReply, DeletedTopicListReplyArgs {
        /// The topics, ordered by id. At most [`TOPIC_LIST_MAX`].
        topics: Vec<DeletedTopicSummary>,
        /// Whether more topics follow. Request them with the last id as `after`.
        more: bool,
    } where it {
        it.topics.len() <= TOPIC_LIST_MAX => "deleted topic list reply: too many topics",
    };

    /// Request to bring back a deleted topic with its records, configs, group offsets and queues.
    TopicUndelete, TopicUndeleteArgs {
        /// Id of the deleted topic.
        id: TopicId,
        /// The topic's old name or a new one. No live topic may have this name.
        name: String as present,
        /// Whether to use the name even if Kafka consumers have lately read another topic under it.
        force: bool,
    } where it {
        it.name.len() <= STRING_BYTES_MAX => "topic undelete: length of name",
    };

    /// Request to end the grace period of deleted topics, which frees their data.
    TopicPurge, TopicPurgeArgs {
        /// Ids of deleted topics, at most [`TOPIC_LIST_MAX`]. Ids of live or purged topics are ignored.
        ids: Vec<TopicId>,
    } where it {
        it.ids.len() <= TOPIC_LIST_MAX => "topic purge: too many topics",
    };

    /// Confirms a purge.
    #[derive(Copy)]
    TopicPurgeReply, TopicPurgeReplyArgs {
        /// The metadata version in which the topics were purged.
        version: u64,
    };
}

impl TopicDelete {
    /// A deletion with the usual grace period, and without a timeout.
    #[must_use]
    pub fn of(name: &str) -> Self {
        Self { name: name.into(), timeout_ms: 0, purge: false }
    }
}

messages! {
    TopicList,
    TopicListReply: TOPIC_LIST_MAX,
    TopicDescribe,
    TopicDelete,
    TopicDeleteReply,
    DeletedTopicList,
    DeletedTopicListReply: TOPIC_LIST_MAX,
    TopicUndelete,
    TopicPurge,
    TopicPurgeReply,
}

topic_reply! {
    /// The reply to a [`TopicUndelete`].
    TopicUndeleteReply, TopicUndeleteReplyArgs
}

topic_reply! {
    /// The reply to a [`TopicDescribe`].
    TopicDescribeReply, TopicDescribeReplyArgs
}

/// Changes to a topic's settings. Settings that are `None` stay the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TopicChanges {
    /// New number of partitions: up to [`PARTITIONS_PER_TOPIC_MAX`], and not below the current one. Keys may then hash
    /// to different partitions than before.
    pub partitions: Option<u32>,
    /// Minimum time for which records are kept, in ms. 0 means unlimited.
    pub retention_ms: Option<u64>,
    /// Minimum number of bytes kept per partition. 0 means unlimited.
    pub retention_bytes: Option<u64>,
    /// Cleanup policy and compaction timing.
    pub cleanup: CleanupChanges,
    /// Applies the change even if it breaks a guarantee that relies on each key staying in one partition: compaction,
    /// or a queue's ordering by key. Without this flag, such a change is refused with `KeysWouldMove`.
    pub force: bool,
}

/// Request to change a topic's settings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopicAlter {
    /// Name of the topic.
    pub name: String,
    /// The changes. Invalid values get their own error codes, not `Malformed`.
    pub changes: TopicChanges,
    /// Changes to named configs. They are applied in this order after `changes`. Either all are applied, or none.
    pub configs: Vec<ConfigChange>,
    /// Timeout on the broker. 0 means no limit.
    pub timeout_ms: u32,
}

impl TopicAlter {
    /// Reads a control part. Does not validate the name or changes.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::TopicAlter>(control, TABLES_MAX + TOPIC_CONFIGS_MAX)?;
        Ok(Self {
            name: text(table.name(), "topic alter: length of name")?,
            changes: TopicChanges {
                partitions: table.partitions(),
                retention_ms: table.retention_ms(),
                retention_bytes: table.retention_bytes(),
                cleanup: CleanupChanges::from_wire(table.cleanup())?,
                force: table.force(),
            },
            configs: changes_from_wire(table.configs())?,
            timeout_ms: table.timeout_ms(),
        })
    }
}

impl sealed::Table for TopicAlter {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let args = wire::TopicAlterArgs {
            name: Some(builder.create_string(&self.name)),
            partitions: self.changes.partitions,
            retention_ms: self.changes.retention_ms,
            retention_bytes: self.changes.retention_bytes,
            cleanup: self.changes.cleanup.to_wire(builder),
            force: self.changes.force,
            configs: changes_to_wire(&self.configs, builder),
            timeout_ms: self.timeout_ms,
        };
        wire::TopicAlter::create(builder, &args).as_union_value()
    }
}

topic_reply! {
    /// The reply with the altered topic. All shards already use the new settings.
    TopicAlterReply, TopicAlterReplyArgs
}

message!(TopicCreate);
message!(TopicAlter);
