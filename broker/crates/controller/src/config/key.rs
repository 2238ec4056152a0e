//! The table of topic configs. It contains Kafka's configs and a few of Corelog's own. Each config has a validation
//! rule, a default, and a number that identifies it in the metadata.

use corelog_protocol::message::STRING_BYTES_MAX;
use corelog_protocol::pool::PoolName;

use super::ConfigError;

/// One of the known topic configs. The number is stored in the metadata.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigKey(u8);

/// The type of a config's values, as reported to Kafka clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigType {
    Boolean,
    Int,
    Long,
    Double,
    String,
    List,
}

/// The values that a config accepts.
#[derive(Clone, Copy)]
enum Rule {
    Boolean,
    /// A 32-bit integer between these two bounds.
    Int(i32, i32),
    /// A 64-bit integer with this lower bound.
    Long(i64),
    /// A number from 0 to 1.
    Ratio,
    OneOf(&'static [&'static str]),
    ListOf(&'static [&'static str]),
    /// `*`, or a list of `partition:broker`.
    Replicas,
    Pool,
}

struct Definition {
    name: &'static str,
    rule: Rule,
    default: &'static str,
    /// The error message for a value that violates the rule.
    expected: &'static str,
}

/// Defines the keys from rows `number CONSTANT name default: rule, description of the rule;`.
macro_rules! keys {
    ($($number:literal $key:ident $name:literal $default:tt: $rule:expr, $expected:literal;)*) => {
        impl ConfigKey {
            $(pub const $key: Self = Self($number);)*
        }

        /// Indexed by the number of the key.
        const DEFINITIONS: &[Definition] = &[$(Definition {
            name: $name,
            rule: $rule,
            default: $default,
            expected: concat!("the config ", $name, " must be ", $expected),
        }),*];

        const _: () = {
            let mut index = 0;
            $(assert!($number == index); index += 1;)*
            assert!(index as usize <= corelog_protocol::message::TOPIC_CONFIGS_MAX);
        };
    };
}

const NEVER: &str = "9223372036854775807";
const CODECS: &[&str] = &["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"];

// A new key gets the next number. The defaults are Kafka's, except `retention.ms`, `message.timestamp.after.max.ms` and
// `errors.deadletterqueue.group.enable`. A rule must never get stricter, because stored values must still decode: see
// `NoEffect`.
keys! {
    0 CLEANUP_POLICY "cleanup.policy" "delete": Rule::ListOf(&["compact", "delete", "queue"]), "a list of delete and either compact or queue";
    1 RETENTION_MS "retention.ms" "2592000000": Rule::Long(-1), "an integer from -1";
    2 RETENTION_BYTES "retention.bytes" "-1": Rule::Long(i64::MIN), "an integer";
    3 DELETE_RETENTION_MS "delete.retention.ms" "2592000000": Rule::Long(0), "an integer from 0";
    4 MIN_COMPACTION_LAG_MS "min.compaction.lag.ms" "0": Rule::Long(0), "an integer from 0";
    5 MAX_COMPACTION_LAG_MS "max.compaction.lag.ms" NEVER: Rule::Long(1), "an integer from 1";
    6 MAX_MESSAGE_BYTES "max.message.bytes" "1048588": Rule::Int(0, i32::MAX), "a 32-bit integer from 0";
    7 MESSAGE_TIMESTAMP_TYPE "message.timestamp.type" "CreateTime": Rule::OneOf(&["CreateTime", "LogAppendTime"]), "CreateTime or LogAppendTime";
    8 MIN_INSYNC_REPLICAS "min.insync.replicas" "1": Rule::Int(1, i32::MAX), "a 32-bit integer from 1";
    9 FLUSH_MESSAGES "flush.messages" NEVER: Rule::Long(1), "an integer from 1";
    10 FLUSH_MS "flush.ms" NEVER: Rule::Long(0), "an integer from 0";
    11 REMOTE_STORAGE_ENABLE "remote.storage.enable" "false": Rule::Boolean, "true or false";
    12 COMPRESSION_TYPE "compression.type" "producer": Rule::OneOf(CODECS), "uncompressed, zstd, lz4, snappy, gzip or producer";
    13 COMPRESSION_GZIP_LEVEL "compression.gzip.level" "-1": Rule::Int(-1, 9), "-1, or an integer from 1 to 9";
    14 COMPRESSION_LZ4_LEVEL "compression.lz4.level" "9": Rule::Int(1, 17), "an integer from 1 to 17";
    15 COMPRESSION_ZSTD_LEVEL "compression.zstd.level" "3": Rule::Int(-131_072, 22), "an integer from -131072 to 22";
    16 DEAD_LETTER_GROUP_ENABLE "errors.deadletterqueue.group.enable" "true": Rule::Boolean, "true or false";
    17 FILE_DELETE_DELAY_MS "file.delete.delay.ms" "60000": Rule::Long(0), "an integer from 0";
    18 FOLLOWER_THROTTLED_REPLICAS "follower.replication.throttled.replicas" "": Rule::Replicas, "* or a list of partition:broker, up to 1,024 bytes";
    19 LEADER_THROTTLED_REPLICAS "leader.replication.throttled.replicas" "": Rule::Replicas, "* or a list of partition:broker, up to 1,024 bytes";
    20 INDEX_INTERVAL_BYTES "index.interval.bytes" "4096": Rule::Int(0, i32::MAX), "a 32-bit integer from 0";
    21 LOCAL_RETENTION_BYTES "local.retention.bytes" "-2": Rule::Long(-2), "an integer from -2";
    22 LOCAL_RETENTION_MS "local.retention.ms" "-2": Rule::Long(-2), "an integer from -2";
    23 MAX_DECOMPRESSED_MESSAGE_BYTES "max.decompressed.message.bytes" "2147483639": Rule::Int(1, 2_147_483_639), "an integer from 1 to 2147483639";
    24 TIMESTAMP_AFTER_MAX_MS "message.timestamp.after.max.ms" NEVER: Rule::Long(0), "an integer from 0";
    25 TIMESTAMP_BEFORE_MAX_MS "message.timestamp.before.max.ms" NEVER: Rule::Long(0), "an integer from 0";
    26 MIN_CLEANABLE_DIRTY_RATIO "min.cleanable.dirty.ratio" "0.5": Rule::Ratio, "a number from 0 to 1";
    27 PREALLOCATE "preallocate" "false": Rule::Boolean, "true or false";
    28 REMOTE_COPY_LAG_BYTES "remote.copy.lag.bytes" "-1": Rule::Long(-1), "an integer from -1";
    29 REMOTE_COPY_LAG_MS "remote.copy.lag.ms" "0": Rule::Long(-1), "an integer from -1";
    30 REMOTE_LOG_COPY_DISABLE "remote.log.copy.disable" "false": Rule::Boolean, "true or false";
    31 REMOTE_LOG_DELETE_ON_DISABLE "remote.log.delete.on.disable" "false": Rule::Boolean, "true or false";
    32 SEGMENT_BYTES "segment.bytes" "1073741824": Rule::Int(1 << 20, i32::MAX), "a 32-bit integer from 1048576";
    33 SEGMENT_INDEX_BYTES "segment.index.bytes" "10485760": Rule::Int(4, i32::MAX), "a 32-bit integer from 4";
    34 SEGMENT_JITTER_MS "segment.jitter.ms" "0": Rule::Long(0), "an integer from 0";
    35 SEGMENT_MS "segment.ms" "604800000": Rule::Long(1), "an integer from 1";
    36 UNCLEAN_LEADER_ELECTION_ENABLE "unclean.leader.election.enable" "false": Rule::Boolean, "true or false";
    37 INTERNAL_SEGMENT_BYTES "internal.segment.bytes" "": Rule::Int(i32::MIN, i32::MAX), "a 32-bit integer";
    38 KAFKA_FACTOR "kafka.replication.factor" "32767": Rule::Int(1, 32_767), "an integer from 1 to 32767";
    39 PROTECTED "deletion.protected" "false": Rule::Boolean, "true or false";
    40 POOL "pool" "": Rule::Pool, "a name of 1 to 32 characters of [a-z0-9_-]";
}

impl ConfigKey {
    /// All keys, by number.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..DEFINITIONS.len() as u8).map(Self)
    }

    /// The keys that Kafka also has. The Kafka port neither shows nor changes any other key, so that Kafka tools see no
    /// config drift. The exception is `pool`, which Kafka tools can set at creation and then read.
    pub fn all_of_kafka() -> impl Iterator<Item = Self> {
        Self::all().filter(|key| key.is_of_kafka())
    }

    pub fn is_of_kafka(self) -> bool {
        !matches!(self, Self::KAFKA_FACTOR | Self::PROTECTED | Self::POOL)
    }

    pub fn with_name(name: &str) -> Option<Self> {
        Self::all().find(|key| key.name() == name)
    }

    pub(super) fn with_number(number: u8) -> Option<Self> {
        (usize::from(number) < DEFINITIONS.len()).then_some(Self(number))
    }

    pub(super) fn number(self) -> u8 {
        self.0
    }

    fn definition(self) -> &'static Definition {
        &DEFINITIONS[usize::from(self.0)]
    }

    pub fn name(self) -> &'static str {
        self.definition().name
    }

    /// The value for a topic that does not set this config.
    pub fn default_value(self) -> &'static str {
        self.definition().default
    }

    /// Says which values the config accepts.
    pub(super) fn expected(self) -> &'static str {
        self.definition().expected
    }

    pub fn value_type(self) -> ConfigType {
        match self.definition().rule {
            Rule::Boolean => ConfigType::Boolean,
            Rule::Int(..) => ConfigType::Int,
            Rule::Long(_) => ConfigType::Long,
            Rule::Ratio => ConfigType::Double,
            Rule::OneOf(_) | Rule::Pool => ConfigType::String,
            Rule::ListOf(_) | Rule::Replicas => ConfigType::List,
        }
    }

    /// Validates a value, and returns the canonical form that is stored: `+07` becomes `7`, and `TRUE` becomes `true`.
    pub(super) fn normalize(self, value: &str) -> Result<Box<str>, ConfigError> {
        let fits = |value: &String| value.len() <= STRING_BYTES_MAX;
        // Check the length before normalizing as well as after, to bound the work spent on a list.
        let normal = match value.len() <= STRING_BYTES_MAX {
            true => self.definition().rule.normalize(value.trim()).filter(fits),
            false => None,
        };
        match (self, normal.as_deref()) {
            (_, None) | (Self::COMPRESSION_GZIP_LEVEL, Some("0")) => Err(ConfigError::Value(self)),
            (Self::CLEANUP_POLICY, Some(list))
                if list.contains("compact") && list.contains("queue") =>
            {
                Err(ConfigError::Value(self))
            }
            (_, Some(normal)) => Ok(normal.into()),
        }
    }
}

impl std::fmt::Debug for ConfigKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

impl Rule {
    fn normalize(self, value: &str) -> Option<String> {
        match self {
            Self::Boolean => {
                let flag =
                    ["true", "false"].into_iter().find(|flag| flag.eq_ignore_ascii_case(value));
                flag.map(String::from)
            }
            Self::Int(min, max) => {
                let number: i32 = value.parse().ok()?;
                (min..=max).contains(&number).then(|| number.to_string())
            }
            Self::Long(min) => {
                let number: i64 = value.parse().ok()?;
                (number >= min).then(|| number.to_string())
            }
            Self::Ratio => {
                let number: f64 = value.parse().ok()?;
                (0.0..=1.0).contains(&number).then(|| format!("{number:?}"))
            }
            Self::Pool => value.parse::<PoolName>().is_ok().then(|| value.into()),
            Self::OneOf(words) => words.contains(&value).then(|| value.into()),
            Self::ListOf(words) => normalize_list(value, |item| words.contains(&item)),
            Self::Replicas if value == "*" => Some(value.into()),
            Self::Replicas => normalize_list(value, |item| {
                let is_number = |text: &str| text.parse::<u32>().is_ok();
                let pair = item.split_once(':');
                pair.is_some_and(|(partition, broker)| is_number(partition) && is_number(broker))
            }),
        }
    }
}

/// The items of a list. An empty string has none.
pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(move |_| !list.is_empty())
}

/// Removes whitespace and duplicate items. Returns `None` if an item is invalid.
fn normalize_list(list: &str, is_valid: impl Fn(&str) -> bool) -> Option<String> {
    let mut distinct = Vec::new();
    for item in items(list) {
        if !is_valid(item) {
            return None;
        }
        if !distinct.contains(&item) {
            distinct.push(item);
        }
    }
    Some(distinct.join(","))
}
