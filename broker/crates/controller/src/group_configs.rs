//! The configs that are set for a share group, under Kafka's names.
//!
//! They are stored in the metadata, because Kafka's tools set them before the group exists, and the leader of every
//! partition needs them. A config that is set overrides the corresponding setting in every queue that has the same name
//! as the group.

use std::collections::BTreeMap;

use corelog_base::codec::{DecodeError, Field, Reader, Writer};
use corelog_protocol::message::{LEASE_MS_MAX, LEASE_MS_MIN, QueueSettings};
use corelog_protocol::wire_enum;

use crate::config::ConfigType;
use crate::topic::{is_internal_name, is_valid_name};

/// Longer values are rejected before they are parsed. A topic name can be up to 249 bytes long.
const VALUE_BYTES_MAX: usize = 249;

wire_enum! {
    /// A group config. The discriminants are stored in the metadata.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum GroupConfigKey {
        OffsetReset = 0 => "share.auto.offset.reset",
        LockDuration = 1 => "share.record.lock.duration.ms",
        DeliveryLimit = 2 => "share.delivery.count.limit",
        RecordLocks = 3 => "share.partition.max.record.locks",
        DeadLetterTopic = 4 => "errors.deadletterqueue.topic.name",
        /// This config has no effect, because a queue always reads committed records.
        IsolationLevel = 5 => "share.isolation.level",
    }
}

/// Where a share group's new queues begin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OffsetReset {
    Earliest,
    Latest,
    /// The queues begin at the first record that is at most this old, in ms.
    Ago(u64),
}

/// The configs that are set for one group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupConfigs {
    /// The value of each config that is set. All values are valid.
    values: BTreeMap<GroupConfigKey, Box<str>>,
}

/// A valid change to one config.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupConfigEdit {
    key: GroupConfigKey,
    /// The new value, or `None` to delete the config.
    value: Option<Box<str>>,
}

impl GroupConfigKey {
    pub fn with_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|key| key.name() == name)
    }

    pub fn value_type(self) -> ConfigType {
        match self {
            Self::LockDuration | Self::DeliveryLimit | Self::RecordLocks => ConfigType::Int,
            Self::OffsetReset | Self::DeadLetterTopic | Self::IsolationLevel => ConfigType::String,
        }
    }

    /// The default value, which applies to the queues that a share group creates itself.
    pub fn default_value(self) -> String {
        let settings = QueueSettings::default();
        match self {
            Self::OffsetReset => "earliest".into(),
            Self::LockDuration => settings.lease_ms.to_string(),
            Self::DeliveryLimit => settings.deliveries_max.to_string(),
            Self::RecordLocks => settings.leases_max.to_string(),
            Self::DeadLetterTopic => settings.dead_letter_topic,
            Self::IsolationLevel => "read_committed".into(),
        }
    }

    /// The rule for the key's values, as a message for the user.
    fn expected(self) -> &'static str {
        match self {
            Self::OffsetReset => {
                "share.auto.offset.reset must be earliest, latest, or by_duration: with a time such as P1DT2H30M"
            }
            Self::LockDuration => "share.record.lock.duration.ms must be from 100 ms to 12 hours",
            Self::DeliveryLimit => "share.delivery.count.limit must be from 1 to 32,767",
            Self::RecordLocks => "share.partition.max.record.locks must be from 1 to 100,000",
            Self::DeadLetterTopic => {
                "errors.deadletterqueue.topic.name must be empty, or the name of a topic that is not internal"
            }
            Self::IsolationLevel => {
                "share.isolation.level must be read_committed or read_uncommitted"
            }
        }
    }

    fn allows(self, value: &str) -> bool {
        let is_within =
            |min, max| value.parse::<u32>().is_ok_and(|number| (min..=max).contains(&number));
        match self {
            _ if value.len() > VALUE_BYTES_MAX => false,
            Self::OffsetReset => OffsetReset::parse(value).is_some(),
            Self::LockDuration => is_within(LEASE_MS_MIN, LEASE_MS_MAX),
            Self::DeliveryLimit => is_within(1, i16::MAX as u32),
            Self::RecordLocks => is_within(1, 100_000),
            Self::DeadLetterTopic => {
                value.is_empty() || is_valid_name(value) && !is_internal_name(value)
            }
            Self::IsolationLevel => matches!(value, "read_committed" | "read_uncommitted"),
        }
    }
}

impl OffsetReset {
    fn parse(value: &str) -> Option<Self> {
        match value {
            "earliest" => Some(Self::Earliest),
            "latest" => Some(Self::Latest),
            _ => parse_duration_ms(value.strip_prefix("by_duration:")?).map(Self::Ago),
        }
    }
}

/// Parses an ISO 8601 duration in whole days, hours, minutes and seconds, such as `P1DT30M`.
fn parse_duration_ms(text: &str) -> Option<u64> {
    let text = text.strip_prefix('P').filter(|rest| !rest.is_empty() && !rest.ends_with('T'))?;
    let (date, time) = text.split_once('T').unwrap_or((text, ""));
    let sum = |mut rest: &str, units: &[(char, u64)]| {
        let mut total_ms = 0;
        for &(letter, unit_ms) in units {
            if let Some((count, after)) = rest.split_once(letter) {
                total_ms += u64::from(count.parse::<u32>().ok()?) * unit_ms;
                rest = after;
            }
        }
        rest.is_empty().then_some(total_ms)
    };
    let days_ms = sum(date, &[('D', 86_400_000)])?;
    Some(days_ms + sum(time, &[('H', 3_600_000), ('M', 60_000), ('S', 1_000)])?)
}

impl GroupConfigEdit {
    /// Sets a config, or deletes it if there is no value.
    ///
    /// # Errors
    /// The rule that the value breaks.
    pub fn new(key: GroupConfigKey, value: Option<&str>) -> Result<Self, &'static str> {
        match value {
            Some(value) if !key.allows(value) => Err(key.expected()),
            _ => Ok(Self { key, value: value.map(Box::from) }),
        }
    }

    /// Whether this change sets a config that overrides a queue setting.
    pub fn overrides_setting(&self) -> bool {
        self.value.is_some()
            && !matches!(self.key, GroupConfigKey::OffsetReset | GroupConfigKey::IsolationLevel)
    }

    /// The dead-letter topic that this change sets, if any.
    pub fn dead_letter_topic(&self) -> Option<&str> {
        let is_target =
            |name: &&str| self.key == GroupConfigKey::DeadLetterTopic && !name.is_empty();
        self.value.as_deref().filter(is_target)
    }
}

impl std::fmt::Display for GroupConfigEdit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.value {
            Some(value) => write!(f, "{}={value}", self.key.name()),
            None => write!(f, "delete {}", self.key.name()),
        }
    }
}

impl GroupConfigs {
    /// The value of a config, if it is set.
    pub fn get(&self, key: GroupConfigKey) -> Option<&str> {
        self.values.get(&key).map(|value| &**value)
    }

    pub fn offset_reset(&self) -> Option<OffsetReset> {
        OffsetReset::parse(self.get(GroupConfigKey::OffsetReset)?)
    }

    /// The settings that are in effect for the group's queue on this topic.
    pub fn applied_to(&self, settings: &QueueSettings, topic: &str) -> QueueSettings {
        let number = |key| self.get(key).and_then(|value| value.parse().ok());
        // A group may also consume its own dead-letter topic. Ignore the config for the queue on that topic, so that
        // dead letters cannot loop.
        let target = self.get(GroupConfigKey::DeadLetterTopic).filter(|target| *target != topic);
        QueueSettings {
            lease_ms: number(GroupConfigKey::LockDuration).unwrap_or(settings.lease_ms),
            deliveries_max: number(GroupConfigKey::DeliveryLimit)
                .unwrap_or(settings.deliveries_max),
            leases_max: number(GroupConfigKey::RecordLocks).unwrap_or(settings.leases_max),
            dead_letter_topic: target.unwrap_or(&settings.dead_letter_topic).into(),
            ..settings.clone()
        }
    }

    /// Whether a config would override a change to a queue's settings, so that the change has no effect.
    pub fn hides_change(&self, old: &QueueSettings, new: &QueueSettings) -> bool {
        self.values.keys().any(|key| match key {
            GroupConfigKey::LockDuration => old.lease_ms != new.lease_ms,
            GroupConfigKey::DeliveryLimit => old.deliveries_max != new.deliveries_max,
            GroupConfigKey::RecordLocks => old.leases_max != new.leases_max,
            GroupConfigKey::DeadLetterTopic => old.dead_letter_topic != new.dead_letter_topic,
            GroupConfigKey::OffsetReset | GroupConfigKey::IsolationLevel => false,
        })
    }

    pub(crate) fn edit(&mut self, edit: &GroupConfigEdit) {
        match &edit.value {
            Some(value) => self.values.insert(edit.key, value.clone()),
            None => self.values.remove(&edit.key),
        };
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Size in a metadata snapshot, including the group's name. A group without configs is not stored.
    pub(crate) fn stored_bytes(&self, group: &str) -> usize {
        let values: usize = self.values.values().map(|value| 4 + value.len()).sum();
        if self.is_empty() { 0 } else { 6 + group.len() + values }
    }
}

/// `key u8 | is set u8 | value, if it is set`
impl Field for GroupConfigEdit {
    fn write(&self, writer: &mut Writer) {
        writer.u8(self.key as u8);
        writer.put(&self.value.is_some());
        writer.items(self.value.as_slice());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let key = GroupConfigKey::from_wire(reader.u8()?).ok_or(DecodeError)?;
        let value = if reader.get()? { Some(reader.text()?) } else { None };
        Self::new(key, value).or(Err(DecodeError))
    }
}

/// Encoded as the list of edits that set the configs, in key order.
impl Field for GroupConfigs {
    fn write(&self, writer: &mut Writer) {
        let edits = self
            .values
            .iter()
            .map(|(key, value)| GroupConfigEdit { key: *key, value: Some(value.clone()) });
        writer.put(&edits.collect::<Vec<_>>());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let edits = reader.get_if(|edits: &Vec<GroupConfigEdit>| {
            edits.is_sorted_by(|one, next| one.key < next.key)
                && edits.iter().all(|edit| edit.value.is_some())
        })?;
        let mut configs = Self::default();
        edits.iter().for_each(|edit| configs.edit(edit));
        Ok(configs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, State};

    #[test]
    fn offset_reset_takes_durations_of_whole_units_in_their_order() {
        let parse = |text| OffsetReset::parse(&format!("by_duration:{text}"));
        assert_eq!(parse("PT0S"), Some(OffsetReset::Ago(0)));
        assert_eq!(parse("P2D"), Some(OffsetReset::Ago(172_800_000)));
        assert_eq!(parse("P1DT1H1M1S"), Some(OffsetReset::Ago(90_061_000)));
        for invalid in ["", "P", "PT", "P1DT", "P1H", "PT1S1M", "PT-1S", "1D", "PT99999999999S"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn configs_survive_an_image_and_a_group_without_any_leaves_no_trace() {
        let alter = |value| Command::GroupAlter {
            group: "mails".into(),
            edits: vec![GroupConfigEdit::new(GroupConfigKey::LockDuration, value).unwrap()],
        };
        let mut state = State::default();
        let empty_bytes = state.image().len();
        state.apply(&Command::decode(&alter(Some("15000")).encode()).unwrap());
        let configs = state.group_configs("mails").unwrap();
        assert_eq!(configs.applied_to(&QueueSettings::default(), "jobs").lease_ms, 15_000);
        assert_eq!(State::from_image(&state.image()).as_ref(), Ok(&state));
        state.apply(&alter(None));
        assert_eq!((state.group_configs("mails"), state.image().len()), (None, empty_bytes));
        assert_eq!(State::from_image(&state.image()), Ok(state));
    }
}
