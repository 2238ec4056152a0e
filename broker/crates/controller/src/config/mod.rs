//! The configs that are set for a topic, under Kafka's names.
//!
//! The metadata stores only this list. A topic's [`TopicSettings`] are derived from it, and changes to the settings are
//! written back into it, so both protocols always see the same topic:
//!
//! ```text
//! configs by name ─────────────── edit ─▶ TopicConfigs ─ settings ─▶ TopicSettings ─▶ retention, compaction
//! settings of the native protocol ─ adopt ─▶
//! ```
//! `key.rs` has the names and their rules. `NoEffect` in the protocol crate lists the values that have no effect.

mod key;

use corelog_base::codec::{DecodeError, Field, Reader, Writer};
use corelog_protocol::message::{Cleanup, CleanupPolicy, ConfigAction, RETENTION_MS_DEFAULT};
use corelog_protocol::pool::PoolName;
use key::items;
pub use key::{ConfigKey, ConfigType};

use crate::topic::{DEAD_LETTER_SUFFIX, TopicSettings};

/// The configs that are set for one topic. Every other config has its default.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TopicConfigs {
    /// The configs, sorted by key and without duplicates. The values are valid and normalized.
    entries: Vec<(ConfigKey, Box<str>)>,
}

/// A change to one config, with a known key and a valid value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigEdit {
    key: ConfigKey,
    action: ConfigAction,
    /// The normalized value, or empty for a deletion.
    value: Box<str>,
}

/// Why a config was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigError {
    UnknownName,
    /// The value violates this key's rule.
    Value(ConfigKey),
    NotAList,
}

impl ConfigError {
    /// The reason, as a message for the user.
    pub fn message(self) -> &'static str {
        match self {
            Self::UnknownName => "unknown topic config",
            Self::Value(key) => key.expected(),
            Self::NotAList => "items can be appended and subtracted only if the config is a list",
        }
    }
}

impl ConfigEdit {
    /// # Errors
    /// If the change is invalid for every topic.
    pub fn new(name: &str, action: ConfigAction, value: &str) -> Result<Self, ConfigError> {
        Self::of_key(ConfigKey::with_name(name).ok_or(ConfigError::UnknownName)?, action, value)
    }

    fn of_key(key: ConfigKey, action: ConfigAction, value: &str) -> Result<Self, ConfigError> {
        let value = match action {
            ConfigAction::Delete => Box::default(),
            ConfigAction::Append | ConfigAction::Subtract
                if key.value_type() != ConfigType::List =>
            {
                return Err(ConfigError::NotAList);
            }
            _ => key.normalize(value)?,
        };
        Ok(Self { key, action, value })
    }

    pub fn key(&self) -> ConfigKey {
        self.key
    }

    /// Handles an edit that deletes the retention config. If the operator's default retention is longer than the
    /// built-in default, the deletion is replaced by an edit that sets the retention to the operator's default. The
    /// topic thus gets the longer of the two defaults, so a client loses no records, whichever default it expected.
    pub fn with_default_retention(self, retention_ms: Option<u64>) -> Self {
        let is_longer = retention_ms.is_none_or(|ms| ms > RETENTION_MS_DEFAULT);
        if !is_longer || (self.key, self.action) != (ConfigKey::RETENTION_MS, ConfigAction::Delete)
        {
            return self;
        }
        Self { action: ConfigAction::Set, value: retention_text(retention_ms), ..self }
    }
}

impl TopicConfigs {
    /// Returns the configs for a new topic that has these settings. Settings that have their default value are left
    /// unset.
    pub fn of(settings: TopicSettings) -> Self {
        let mut configs = Self::default();
        configs.adopt(settings);
        configs
    }

    /// Gives a new topic the operator's default retention, unless the topic sets its own. The retention takes effect
    /// only once the topic's policy includes `delete`. Dead letters wait for a redrive, so their topic gets none.
    pub fn with_default_retention(mut self, name: &str, retention_ms: Option<u64>) -> Self {
        let retention_ms = retention_ms.filter(|_| !name.ends_with(DEAD_LETTER_SUFFIX));
        let key = ConfigKey::RETENTION_MS;
        if self.get(key).is_none() && retention_ms != Some(RETENTION_MS_DEFAULT) {
            self.set(key, retention_text(retention_ms));
        }
        self
    }

    /// The value of a config, if it is set.
    pub fn get(&self, key: ConfigKey) -> Option<&str> {
        self.iter().find(|(set, _)| *set == key).map(|(_, value)| value)
    }

    /// The value of a config, or its default.
    pub fn value(&self, key: ConfigKey) -> &str {
        self.get(key).unwrap_or(key.default_value())
    }

    /// The value of an integer config, or its default.
    pub(crate) fn integer(&self, key: ConfigKey) -> i64 {
        self.value(key).parse().expect("values are checked before they are stored")
    }

    /// Maximum number of replicas that the Kafka port lists for a partition. If a Kafka client requested a replication
    /// factor, this is that factor.
    pub fn listed_replicas_max(&self) -> usize {
        self.integer(ConfigKey::KAFKA_FACTOR) as usize
    }

    /// The pool whose lanes hold the topic's partitions.
    pub fn pool(&self) -> Option<PoolName> {
        self.get(ConfigKey::POOL)?.parse().ok()
    }

    /// Lets brokers add partitions for dead letters, regardless of the topic's name.
    pub(crate) fn declare_dead_letters(&mut self) {
        self.set(ConfigKey::DEAD_LETTER_GROUP_ENABLE, "true".into());
    }

    pub fn set_pool(&mut self, pool: Option<PoolName>) {
        match pool {
            Some(pool) => self.set(ConfigKey::POOL, pool.as_str().into()),
            None => self.entries.retain(|(key, _)| *key != ConfigKey::POOL),
        }
    }

    /// The configs that are set, by key.
    pub fn iter(&self) -> impl Iterator<Item = (ConfigKey, &str)> {
        self.entries.iter().map(|(key, value)| (*key, &**value))
    }

    /// Size in a metadata snapshot, excluding the count.
    pub fn stored_bytes(&self) -> usize {
        self.iter().map(|(_, value)| 3 + value.len()).sum()
    }

    /// Applies one edit.
    ///
    /// # Errors
    /// If a list would become invalid, for example too long. Nothing is changed then.
    pub fn edit(&mut self, edit: &ConfigEdit) -> Result<(), ConfigError> {
        let old = self.value(edit.key);
        let new: Vec<&str> = match edit.action {
            ConfigAction::Set => vec![&edit.value],
            ConfigAction::Append => items(old).chain(items(&edit.value)).collect(),
            ConfigAction::Subtract => items(old)
                .filter(|item| items(&edit.value).all(|removed| removed != *item))
                .collect(),
            ConfigAction::Delete => {
                self.entries.retain(|(key, _)| *key != edit.key);
                return Ok(());
            }
        };
        let value = edit.key.normalize(&new.join(","))?;
        self.set(edit.key, value);
        Ok(())
    }

    fn set(&mut self, key: ConfigKey, value: Box<str>) {
        match self.entries.binary_search_by_key(&key, |(set, _)| *set) {
            Ok(at) => self.entries[at].1 = value,
            Err(at) => self.entries.insert(at, (key, value)),
        }
    }

    /// The settings that are in effect for a topic with these configs.
    pub fn settings(&self, partitions: u32) -> TopicSettings {
        let compacts = self.has_policy("compact");
        let deletes = self.has_policy("delete");
        // A negative retention means unlimited. A retention of 0 means "keep nothing". It is mapped to 1, which is the
        // smallest retention that the log supports. Without the delete policy, a retention config stays in the list but
        // has no effect.
        let retention = |key| {
            let limit = u64::try_from(self.integer(key)).ok();
            limit.filter(|_| deletes).map(|limit| limit.max(1))
        };
        let lag_ms_max = self.integer(ConfigKey::MAX_COMPACTION_LAG_MS);
        TopicSettings {
            partitions,
            retention_ms: retention(ConfigKey::RETENTION_MS),
            retention_bytes: retention(ConfigKey::RETENTION_BYTES),
            cleanup: Cleanup {
                policy: match (compacts, deletes) {
                    (true, true) => CleanupPolicy::CompactDelete,
                    (true, false) => CleanupPolicy::Compact,
                    (false, _) if self.has_policy("queue") => CleanupPolicy::Queue,
                    (false, _) => CleanupPolicy::Delete,
                },
                lag_ms_min: self.integer(ConfigKey::MIN_COMPACTION_LAG_MS).cast_unsigned(),
                lag_ms_max: (lag_ms_max < i64::MAX).then_some(lag_ms_max.cast_unsigned()),
                tombstone_ms: self.integer(ConfigKey::DELETE_RETENTION_MS).cast_unsigned(),
            },
        }
    }

    fn has_policy(&self, policy: &str) -> bool {
        items(self.value(ConfigKey::CLEANUP_POLICY)).any(|item| item == policy)
    }

    /// Sets the fewest configs needed to put these settings into effect. The settings must be valid.
    pub(crate) fn adopt(&mut self, new: TopicSettings) {
        // The policy comes first, since it decides whether a stored retention has an effect.
        let policy = new.cleanup.policy;
        let has_retention = new.retention_ms.or(new.retention_bytes).is_some();
        if self.settings(new.partitions).cleanup.policy != policy
            || (has_retention && !self.has_policy("delete"))
        {
            let is_limited_queue = policy == CleanupPolicy::Queue && has_retention;
            let name = if is_limited_queue { "queue,delete" } else { policy.name() };
            self.set(ConfigKey::CLEANUP_POLICY, name.into());
        }
        let old = self.settings(new.partitions);
        let mut update = |key, old: Option<u64>, new: Option<u64>, unlimited: i64| {
            if old != new {
                let number = new.map_or(unlimited, |new| i64::try_from(new).unwrap_or(i64::MAX));
                self.set(key, number.to_string().into());
            }
        };
        update(ConfigKey::RETENTION_MS, old.retention_ms, new.retention_ms, -1);
        update(ConfigKey::RETENTION_BYTES, old.retention_bytes, new.retention_bytes, -1);
        let (old, new) = (old.cleanup, new.cleanup);
        update(ConfigKey::MIN_COMPACTION_LAG_MS, Some(old.lag_ms_min), Some(new.lag_ms_min), 0);
        update(ConfigKey::MAX_COMPACTION_LAG_MS, old.lag_ms_max, new.lag_ms_max, i64::MAX);
        update(ConfigKey::DELETE_RETENTION_MS, Some(old.tombstone_ms), Some(new.tombstone_ms), 0);
    }
}

/// The value of `retention.ms`, in which -1 is unlimited.
fn retention_text(retention_ms: Option<u64>) -> Box<str> {
    retention_ms.map_or("-1".into(), |ms| ms.to_string().into())
}

impl Field for TopicConfigs {
    fn write(&self, writer: &mut Writer) {
        writer.u8(self.entries.len() as u8);
        for (key, value) in self.iter() {
            writer.u8(key.number());
            writer.text(value);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut entries: Vec<(ConfigKey, Box<str>)> = Vec::new();
        for _ in 0..reader.u8()? {
            let ConfigEdit { key, value, .. } = read_edit(reader, ConfigAction::Set)?;
            if entries.last().is_some_and(|(previous, _)| *previous >= key) {
                return Err(DecodeError);
            }
            entries.push((key, value));
        }
        Ok(Self { entries })
    }
}

impl Field for ConfigEdit {
    fn write(&self, writer: &mut Writer) {
        writer.u8(self.action as u8);
        writer.u8(self.key.number());
        writer.text(&self.value);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let action = ConfigAction::from_wire(reader.u8()?).ok_or(DecodeError)?;
        read_edit(reader, action)
    }
}

/// Reads a key and a value. Rejects a value that is not normalized, so that each command has exactly one encoding.
fn read_edit(reader: &mut Reader<'_>, action: ConfigAction) -> Result<ConfigEdit, DecodeError> {
    let key = ConfigKey::with_number(reader.u8()?).ok_or(DecodeError)?;
    let value = reader.text()?;
    let edit = ConfigEdit::of_key(key, action, value).ok();
    edit.filter(|edit| *edit.value == *value).ok_or(DecodeError)
}

#[cfg(test)]
pub(crate) mod tests;
