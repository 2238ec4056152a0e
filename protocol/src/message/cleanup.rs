//! A topic's cleanup settings: whether records are removed by retention, by key compaction, or once queues have
//! finished them.

use std::str::FromStr;

use flatbuffers::{FlatBufferBuilder, WIPOffset};

use crate::generated::topics as wire;
use crate::malformed::MalformedError;
use crate::wire_enum::wire_enum;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The default retention: 30 days.
///
/// In a request to create a topic, this value stands for the brokers' `log.retention_ms`, which an operator can change.
/// To get 30 days regardless of that setting, a request must also contain the `retention.ms` config. The client adds
/// this config when the caller explicitly asks for a retention of 30 days.
pub const RETENTION_MS_DEFAULT: u64 = 30 * DAY_MS;

wire_enum! {
    /// Which records a topic removes, as Kafka's `cleanup.policy`.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
    pub enum CleanupPolicy {
        /// Records beyond the retention by age or size are removed.
        #[default]
        Delete = 0 => "delete",
        /// A record is removed if a later one has the same key. The topic has no retention by age or size.
        Compact = 1 => "compact",
        /// Records are both compacted and subject to retention, which removes even the latest record of a key.
        CompactDelete = 2 => "compact,delete",
        /// A record is removed when every work queue of the topic has finished it. A topic without queues keeps its
        /// records. If the topic has a retention limit, retention removes even unfinished jobs.
        Queue = 3 => "queue",
    }
}

impl CleanupPolicy {
    /// Whether the topic is compacted, so that every record needs a key.
    pub const fn compacts(self) -> bool {
        matches!(self, Self::Compact | Self::CompactDelete)
    }
}

impl FromStr for CleanupPolicy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = if text == "delete,compact" { "compact,delete" } else { text };
        let found = Self::ALL.into_iter().find(|policy| policy.name() == text);
        found.ok_or("use delete, compact, compact,delete or queue")
    }
}

/// Cleanup settings of a topic. The times are below 2^63 ms, and apply only while the policy includes compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cleanup {
    /// Which records the topic removes. Default: [`CleanupPolicy::Delete`].
    pub policy: CleanupPolicy,
    /// Minimum age at which a record may be compacted. A consumer that lags by less than this sees every record.
    /// Default 0.
    pub lag_ms_min: u64,
    /// Age at which a record is due for compaction. Must be at least 1, and at least `lag_ms_min`. With `None`, the
    /// default, the broker compacts once enough new data has accumulated.
    pub lag_ms_max: Option<u64>,
    /// Minimum time for which a tombstone (a record with a null value) stays readable. The default is 30 days, so a
    /// consumer may fall as far behind as on any other topic without missing a deletion.
    pub tombstone_ms: u64,
}

impl Default for Cleanup {
    fn default() -> Self {
        Self {
            policy: CleanupPolicy::Delete,
            lag_ms_min: 0,
            lag_ms_max: None,
            tombstone_ms: RETENTION_MS_DEFAULT,
        }
    }
}

/// Changes to a topic's [`Cleanup`]. Settings that are `None` stay the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CleanupChanges {
    /// New policy. [`CleanupPolicy::Compact`] and [`CleanupPolicy::Queue`] also remove the retention by age and size,
    /// unless the same change sets a retention.
    pub policy: Option<CleanupPolicy>,
    /// New [`Cleanup::lag_ms_min`].
    pub lag_ms_min: Option<u64>,
    /// New [`Cleanup::lag_ms_max`]. 0 means unlimited.
    pub lag_ms_max: Option<u64>,
    /// New [`Cleanup::tombstone_ms`].
    pub tombstone_ms: Option<u64>,
}

impl Cleanup {
    /// Returns the settings after these changes.
    #[must_use]
    pub fn with(self, changes: CleanupChanges) -> Self {
        Self {
            policy: changes.policy.unwrap_or(self.policy),
            lag_ms_min: changes.lag_ms_min.unwrap_or(self.lag_ms_min),
            lag_ms_max: changes.lag_ms_max.or(self.lag_ms_max).filter(|&ms| ms > 0),
            tombstone_ms: changes.tombstone_ms.unwrap_or(self.tombstone_ms),
        }
    }

    pub(super) fn from_wire(table: Option<wire::Cleanup<'_>>) -> Result<Self, MalformedError> {
        Ok(Self::default().with(CleanupChanges::from_wire(table)?))
    }

    pub(super) fn to_wire<'b>(
        self,
        builder: &mut FlatBufferBuilder<'b>,
    ) -> Option<WIPOffset<wire::Cleanup<'b>>> {
        let all = CleanupChanges {
            policy: Some(self.policy),
            lag_ms_min: Some(self.lag_ms_min),
            lag_ms_max: self.lag_ms_max,
            tombstone_ms: Some(self.tombstone_ms),
        };
        if self == Self::default() { None } else { all.to_wire(builder) }
    }
}

impl CleanupChanges {
    pub(super) fn from_wire(table: Option<wire::Cleanup<'_>>) -> Result<Self, MalformedError> {
        let Some(table) = table else { return Ok(Self::default()) };
        let policy =
            |number| CleanupPolicy::from_wire(number).ok_or(MalformedError::new("cleanup: policy"));
        Ok(Self {
            policy: table.policy().map(policy).transpose()?,
            lag_ms_min: table.lag_ms_min(),
            lag_ms_max: table.lag_ms_max(),
            tombstone_ms: table.tombstone_ms(),
        })
    }

    pub(super) fn to_wire<'b>(
        self,
        builder: &mut FlatBufferBuilder<'b>,
    ) -> Option<WIPOffset<wire::Cleanup<'b>>> {
        let Self { policy, lag_ms_min, lag_ms_max, tombstone_ms } = self;
        let policy = policy.map(|policy| policy as u8);
        let args = wire::CleanupArgs { policy, lag_ms_min, lag_ms_max, tombstone_ms };
        (self != Self::default()).then(|| wire::Cleanup::create(builder, &args))
    }
}
