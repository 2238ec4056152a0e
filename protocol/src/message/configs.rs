//! Kafka-style named topic configs, such as `max.message.bytes=2000000`. Only the broker knows which values are valid.

use flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};

use super::{check, text};
use crate::generated::topics as wire;
use crate::malformed::MalformedError;
use crate::wire_enum::wire_enum;

/// Maximum number of configs or config changes in a message.
pub const TOPIC_CONFIGS_MAX: usize = 64;

/// The topic config that holds the replication factor requested by a Kafka client. The Kafka port lists at most that
/// many replicas, although the topic still has all the replicas of its lanes.
pub const KAFKA_FACTOR_CONFIG: &str = "kafka.replication.factor";

/// While this topic config is `true`, brokers refuse to delete the topic. The config cannot be changed through the
/// Kafka port.
pub const PROTECTED_CONFIG: &str = "deletion.protected";

/// A config that is set for a topic.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopicConfig {
    /// Name of the config, such as `message.timestamp.type`.
    pub name: String,
    /// The value as text. Commas separate the items of a list.
    pub value: String,
}

/// Why a value of a Kafka topic config has no effect. Each variant holds the reason as a message for the user.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoEffect {
    /// The config only tunes Kafka's files. A broker accepts it.
    Harmless(&'static str),
    /// The topic may use more space, or accept only smaller batches, than its owner expects. A broker accepts the
    /// value, with a warning.
    Costly(&'static str),
    /// A broker refuses the value. A topic can only have such a value if an earlier release stored it.
    Refused(&'static str),
}

impl NoEffect {
    /// Returns why this value has no effect, or `None` if a broker honors the value or does not know the name.
    /// `has_bucket` says whether the cluster writes to a bucket.
    #[must_use]
    pub fn of(name: &str, value: &str, has_bucket: bool) -> Option<Self> {
        Some(match (name, value) {
            ("compression.type", "producer")
            | ("segment.ms", _)
            | ("local.retention.bytes" | "local.retention.ms", "-2")
            | ("unclean.leader.election.enable", "false")
            | ("remote.storage.enable" | "remote.log.copy.disable", "false") => return None,
            _ if name.starts_with("compression.") => {
                Self::Costly("batches are stored as they are sent, so let the producers compress")
            }
            ("remote.storage.enable" | "local.retention.bytes" | "local.retention.ms", _) => {
                return (!has_bucket).then_some(Self::Costly(
                    "records stay on the brokers' disks until `corelog bucket attach` gives the cluster a bucket",
                ));
            }
            ("remote.log.copy.disable" | "remote.log.delete.on.disable", "true") if has_bucket => {
                Self::Costly(
                    "the bucket keeps a copy of every topic, because restore points need it",
                )
            }
            ("max.message.bytes", _)
                if value.parse().is_ok_and(|bytes: u64| bytes > MESSAGE_BYTES_HARD) =>
            {
                Self::Costly(
                    "a batch has at most 15.8 MiB, so put larger values into an object store",
                )
            }
            ("unclean.leader.election.enable", _) => Self::Refused(
                "only a replica with all committed records is elected, so leave it at false",
            ),
            _ if name.ends_with(".throttled.replicas") && !value.is_empty() => Self::Refused(
                "replicas are copied by lane, and `corelog cluster copy-rate` limits their speed",
            ),
            ("flush.messages" | "flush.ms", _) => Self::Harmless(
                "a Kafka producer is acknowledged after an fsync, and a native one at the level that it asks for",
            ),
            _ if name.starts_with("remote.") => {
                Self::Harmless("a bucket gets all records of all topics, by the next restore point")
            }
            _ if name.starts_with("segment.") => Self::Harmless(SHARED_FILES),
            (
                "file.delete.delay.ms"
                | "index.interval.bytes"
                | "internal.segment.bytes"
                | "preallocate",
                _,
            ) => Self::Harmless(SHARED_FILES),
            _ => return None,
        })
    }

    /// The reason, as a message for the user.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            Self::Harmless(reason) | Self::Costly(reason) | Self::Refused(reason) => reason,
        }
    }
}

/// The largest batch that a broker stores: the frame size, minus space for the rest of a fetch reply.
const MESSAGE_BYTES_HARD: u64 = (16 << 20) - (128 << 10);

const SHARED_FILES: &str = "partitions share their files, which the broker sizes automatically";

/// A change to one config.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigChange {
    /// Name of the config.
    pub name: String,
    /// The kind of change.
    pub action: ConfigAction,
    /// The value as text. Ignored by [`ConfigAction::Delete`].
    pub value: String,
}

wire_enum! {
    /// The kind of a [`ConfigChange`]. The numbers are those of Kafka's IncrementalAlterConfigs.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum ConfigAction {
        /// Replaces the value.
        Set = 0,
        /// Resets the config to its default.
        Delete = 1,
        /// Adds items to a list, unless they are already present.
        Append = 2,
        /// Removes items from a list.
        Subtract = 3,
    }
}

impl ConfigChange {
    /// The change that sets a config to this value.
    #[must_use]
    pub fn set(name: &str, value: &str) -> Self {
        Self { name: name.into(), action: ConfigAction::Set, value: value.into() }
    }

    /// The change that resets a config to its default.
    #[must_use]
    pub fn delete(name: &str) -> Self {
        Self { name: name.into(), action: ConfigAction::Delete, value: String::new() }
    }
}

type WireConfigs<'a> = Vector<'a, ForwardsUOffset<wire::Config<'a>>>;

pub(super) fn changes_from_wire(
    list: Option<WireConfigs<'_>>,
) -> Result<Vec<ConfigChange>, MalformedError> {
    let list = list.unwrap_or_default();
    check(list.len() <= TOPIC_CONFIGS_MAX, "config: too many")?;
    let read = |table: wire::Config<'_>| {
        Ok(ConfigChange {
            name: text(table.name(), "config: length of name")?,
            action: ConfigAction::from_wire(table.action())
                .ok_or(MalformedError::new("config: action"))?,
            value: text(table.value(), "config: length of value")?,
        })
    };
    list.iter().map(read).collect()
}

pub(super) fn configs_from_wire(
    list: Option<WireConfigs<'_>>,
) -> Result<Vec<TopicConfig>, MalformedError> {
    let config = |ConfigChange { name, action, value }| {
        check(action == ConfigAction::Set, "config: action")?;
        Ok(TopicConfig { name, value })
    };
    changes_from_wire(list)?.into_iter().map(config).collect()
}

pub(super) fn changes_to_wire<'b>(
    changes: &[ConfigChange],
    builder: &mut FlatBufferBuilder<'b>,
) -> Option<WIPOffset<WireConfigs<'b>>> {
    to_wire(changes.iter().map(|change| (&*change.name, change.action, &*change.value)), builder)
}

pub(super) fn configs_to_wire<'b>(
    configs: &[TopicConfig],
    builder: &mut FlatBufferBuilder<'b>,
) -> Option<WIPOffset<WireConfigs<'b>>> {
    to_wire(
        configs.iter().map(|config| (&*config.name, ConfigAction::Set, &*config.value)),
        builder,
    )
}

/// Builds the list from each config's name, action and value. An empty list is left out.
fn to_wire<'a, 'b>(
    configs: impl Iterator<Item = (&'a str, ConfigAction, &'a str)>,
    builder: &mut FlatBufferBuilder<'b>,
) -> Option<WIPOffset<WireConfigs<'b>>> {
    let mut tables = Vec::new();
    for (name, action, value) in configs {
        let args = wire::ConfigArgs {
            name: Some(builder.create_string(name)),
            value: Some(builder.create_string(value)),
            action: action as u8,
        };
        tables.push(wire::Config::create(builder, &args));
    }
    (!tables.is_empty()).then(|| builder.create_vector(&tables))
}

impl TopicConfig {
    /// The config that places a new topic in a pool of reserved cores. Setting it requires AlterConfigs on the cluster.
    #[must_use]
    pub fn pool(name: &str) -> Self {
        Self { name: crate::pool::POOL_CONFIG.into(), value: name.into() }
    }
}
