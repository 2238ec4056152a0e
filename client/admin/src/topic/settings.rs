//! Creates topics and changes their settings. Changing the settings can also delete records.

use clap::Args;
use clap::builder::RangedI64ValueParser;
use corelog::{
    Cleanup, CleanupChanges, CleanupPolicy, ConfigChange, ErrorCode, NoEffect,
    PARTITIONS_PER_TOPIC_MAX, Position, TopicChanges, TopicConfig, TopicInfo, TopicSettings,
};
use corelog_protocol::message::{RETENTION_MS_DEFAULT, TopicCreate};
use schemars::JsonSchema;
use serde::Deserialize;

use super::Topic;
use super::removal::count_records;
use crate::place::wall_ms;
use crate::units::{Age, Bytes, Pair, Policy, Span, age, bytes, millis};
use crate::{Change, ErrorKind, Operation, Preview, Result, Session, input, results};

#[derive(Args, Debug, Deserialize, JsonSchema)]
struct Retention {
    /// How long records are kept, as in 12h or 7d, or "forever". Unless its policy is compact or queue, a new topic
    /// uses the cluster's default, normally 30d.
    #[arg(long, value_name = "TIME")]
    retention: Option<Age>,
    /// Size-based retention: each partition keeps at least this much, as in 500MiB or 10GiB, or "unlimited".
    #[arg(long, value_name = "BYTES")]
    retention_bytes: Option<Bytes>,
    /// Which records are removed: delete (beyond the retention; default), compact (all but the latest of each key),
    /// compact,delete (both), or queue (those that all work queues have finished). Compacted topics refuse records
    /// without a key.
    #[arg(long, value_name = "POLICY")]
    policy: Option<Policy>,
    /// Records younger than this are not compacted. Default 0s.
    #[arg(long, value_name = "TIME")]
    compaction_lag_min: Option<Span>,
    /// Records of this age are due for compaction. Default "forever": compact once enough new data has accumulated.
    #[arg(long, value_name = "TIME")]
    compaction_lag_max: Option<Age>,
    /// Minimum time for which compaction keeps a tombstone (a record with a null value). Default 30d.
    #[arg(long, value_name = "TIME")]
    tombstone_grace: Option<Span>,
}

impl Retention {
    fn changes(&self) -> TopicChanges {
        TopicChanges {
            retention_ms: self.retention.map(|age| age.ms),
            retention_bytes: self.retention_bytes.map(|size| size.bytes),
            cleanup: CleanupChanges {
                policy: self.policy.map(|Policy(policy)| policy),
                lag_ms_min: self.compaction_lag_min.map(|span| span.ms),
                lag_ms_max: self.compaction_lag_max.map(|age| age.ms),
                tombstone_ms: self.tombstone_grace.map(|span| span.ms),
            },
            ..TopicChanges::default()
        }
    }

    fn applied_to(&self, old: TopicSettings) -> TopicSettings {
        let changes = self.changes();
        // Switching to the policy `compact` or `queue` drops the old retention limits. The protocol represents
        // unlimited retention as an absent value.
        let keeps_limits =
            !matches!(changes.cleanup.policy, Some(CleanupPolicy::Compact | CleanupPolicy::Queue));
        let limit = |new: Option<u64>, old: Option<u64>| {
            new.or(old.filter(|_| keeps_limits)).filter(|&limit| limit > 0)
        };
        TopicSettings {
            retention_ms: limit(changes.retention_ms, old.retention_ms),
            retention_bytes: limit(changes.retention_bytes, old.retention_bytes),
            cleanup: old.cleanup.with(changes.cleanup),
            ..old
        }
    }
}

/// Warns about configs that the broker accepts but ignores. Warns only if ignoring the config may make the topic use
/// more space than its owner expects.
fn warn_of_costly(session: &Session, configs: &[Pair], topic: &TopicInfo) {
    for Pair { name, value } in configs {
        if let Some(NoEffect::Costly(reason)) =
            NoEffect::of(name, &value.trim().to_lowercase(), topic.has_bucket)
        {
            session.warn(format!("{name} has no effect: {reason}"));
        }
    }
}

/// Parses a partition count, up to the per-topic limit.
fn partitions() -> RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(PARTITIONS_PER_TOPIC_MAX))
}

input! {
    /// Create a topic.
    pub struct CreateTopic {
        /// Name of the topic: 1 to 249 letters, digits, dots, hyphens and underscores.
        pub topic: String,
        /// Number of partitions, by default 1. It can be increased later, but not reduced.
        #[arg(long, value_name = "COUNT", value_parser = partitions())]
        partitions: Option<u32>,
        #[command(flatten)]
        #[serde(flatten)]
        retention: Retention,
        /// Set a config under Kafka's name, as in max.message.bytes=2000000. May be repeated.
        #[arg(long = "config", value_name = "NAME=VALUE")]
        #[serde(default)]
        configs: Vec<Pair>,
        /// Put each partition into the same lane as the corresponding partition of the given topic, so that one atomic
        /// write can cover both partitions. If the given topic has fewer partitions, its lanes are reused in order.
        #[arg(long, value_name = "TOPIC")]
        beside: Option<String>,
        /// Serve the topic on the cores that the brokers reserve under this name. `corelog topic move` changes the pool later.
        #[arg(long, value_name = "NAME")]
        pool: Option<String>,
        /// Succeed if the topic already exists, regardless of its settings.
        #[arg(long)]
        #[serde(default)]
        if_missing: bool,
    }
}

results! {
    struct Created(info: &TopicInfo, existed: bool) {
        #[serde(flatten)]
        topic: Topic = info.into(),
        /// Whether the topic already existed, in which case it keeps its settings.
        existed: bool,
    }
}

impl CreateTopic {
    fn settings(&self) -> Result<TopicSettings> {
        let settings = self.retention.applied_to(TopicSettings::new(self.partitions.unwrap_or(1)));
        let policy = settings.cleanup.policy;
        if !policy.compacts() && settings.cleanup != (Cleanup { policy, ..Cleanup::default() }) {
            return Err(ErrorKind::Input.error(
                "compaction times are given, but the topic is not compacted",
                "add --policy compact or --policy compact,delete",
            ));
        }
        Ok(settings)
    }
}

impl Operation for CreateTopic {
    type Output = Created;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let configs =
            self.configs.iter().cloned().map(|Pair { name, value }| TopicConfig { name, value });
        // In the typed settings, a retention of 30 days means "use the cluster's default". If the user asked for
        // exactly 30 days, set `retention.ms` explicitly.
        let pinned = self.retention.retention.filter(|age| age.ms == RETENTION_MS_DEFAULT);
        let pinned = pinned
            .map(|age| TopicConfig { name: "retention.ms".into(), value: age.ms.to_string() });
        let pinned = pinned.filter(|pinned| self.configs.iter().all(|it| it.name != pinned.name));
        let beside = self.beside.as_deref().map(corelog::transaction::beside);
        let pool = self.pool.as_deref().map(TopicConfig::pool);
        let configs: Vec<_> = configs.chain(pinned).chain(beside).chain(pool).collect();
        let name = self.topic.clone();
        let request = TopicCreate { name, settings: self.settings()?, configs, timeout_ms: 0 };
        match session.admin.call(request) {
            Err(error) if self.if_missing && error.code() == Some(ErrorCode::TopicExists) => {
                Ok(Created::of(&session.admin.describe_topic(&self.topic)?, true))
            }
            Err(error) => Err(error.into()),
            Ok(created) => {
                warn_of_costly(session, &self.configs, &created.topic);
                Ok(Created::of(&created.topic, false))
            }
        }
    }
}

impl Change for CreateTopic {
    fn check(&self, session: &Session) -> Result<()> {
        if !self.if_missing && session.admin.describe_topic(&self.topic).is_ok() {
            let message = format!("topic {} already exists", self.topic);
            return Err(ErrorKind::Refused.error(message, "choose another name"));
        }
        Ok(())
    }

    fn preview(&self, _: &Session) -> Result<Preview> {
        self.settings()?;
        if corelog_protocol::message::check_topic_name(&self.topic).is_err() {
            let message = format!("topic {}: a topic name has 1 to 249 characters", self.topic);
            return Err(ErrorKind::Refused
                .error(message, "use letters, digits, dots, hyphens and underscores"));
        }
        Ok(Preview::default())
    }
}

input! {
    /// Change the settings of a topic, even while it is in use.
    pub struct AlterTopic {
        /// Name of the topic.
        pub topic: String,
        /// New number of partitions, which cannot be lower than the current one. Keyed records may go to a different
        /// partition afterwards.
        #[arg(long, value_name = "COUNT", value_parser = partitions())]
        partitions: Option<u32>,
        #[command(flatten)]
        #[serde(flatten)]
        retention: Retention,
        /// Set a config under Kafka's name, as in message.timestamp.type=LogAppendTime. May be repeated.
        #[arg(long = "config", value_name = "NAME=VALUE")]
        #[serde(default)]
        configs: Vec<Pair>,
        /// Reset a config to its default. May be repeated.
        #[arg(long = "delete-config", value_name = "NAME")]
        #[serde(default)]
        deleted_configs: Vec<String>,
        /// Make the change even though a key may then have records in two partitions, which breaks compaction and a
        /// queue's per-key ordering.
        #[arg(long)]
        #[serde(default)]
        force: bool,
    }
}

impl AlterTopic {
    fn changes(&self) -> Result<TopicChanges> {
        let changes = TopicChanges { partitions: self.partitions, ..self.retention.changes() };
        if changes == TopicChanges::default()
            && self.configs.is_empty()
            && self.deleted_configs.is_empty()
        {
            let fix = "change the retention, the policy, the partitions or a config";
            return Err(ErrorKind::Input.error("no changes given", fix));
        }
        Ok(TopicChanges { force: self.force, ..changes })
    }

    /// Predicts the settings that decide which records are kept. The controller applies the typed settings, then the
    /// config deletions, then the new configs. A test compares this prediction with a real broker's result.
    pub fn settings_after(&self, info: &TopicInfo) -> TopicSettings {
        let typed = self.retention.applied_to(info.settings);
        let defaults = TopicSettings::new(1);
        let stored =
            |name: &str| Some(&*info.configs.iter().find(|config| config.name == name)?.value);
        let given = |name: &str| {
            Some(self.configs.iter().rfind(|config| config.name == name)?.value.trim())
        };
        let is_deleted = |name: &str| self.deleted_configs.iter().any(|deleted| deleted == name);

        // A limit has an effect only while the list of policies contains `delete`.
        let typed_policies = match typed.cleanup.policy {
            CleanupPolicy::Queue if typed.retention_ms.or(typed.retention_bytes).is_some() => {
                "queue,delete"
            }
            policy if policy != info.settings.cleanup.policy => policy.name(),
            policy if typed.retention_ms.or(typed.retention_bytes).is_some() => policy.name(),
            _ => stored("cleanup.policy").unwrap_or("delete"),
        };
        let kept_policies = if is_deleted("cleanup.policy") { "delete" } else { typed_policies };
        let policies = given("cleanup.policy").unwrap_or(kept_policies);

        // A negative number means no limit. The broker rejects any value that does not parse.
        let parse = |text: &str| u64::try_from(text.parse::<i64>().ok()?).ok();
        let number = |name, old: Option<u64>, default: Option<u64>| {
            given(name).map_or(if is_deleted(name) { default } else { old }, parse)
        };
        // A limit that has no effect is still stored, and a new policy can reactivate it.
        let limit = |name, typed: Option<u64>, default: Option<u64>| {
            let old = if typed_policies.contains("delete") {
                typed
            } else {
                stored(name).map_or(default, parse)
            };
            number(name, old, default)
                .filter(|_| policies.contains("delete"))
                .map(|limit| limit.max(1))
        };
        let time = |name, old, default| number(name, Some(old), Some(default)).unwrap_or(old);

        let cleanup = Cleanup {
            policy: match (policies.contains("compact"), policies.contains("delete")) {
                (true, true) => CleanupPolicy::CompactDelete,
                (true, false) => CleanupPolicy::Compact,
                _ if policies.contains("queue") => CleanupPolicy::Queue,
                _ => CleanupPolicy::Delete,
            },
            lag_ms_min: time(
                "min.compaction.lag.ms",
                typed.cleanup.lag_ms_min,
                defaults.cleanup.lag_ms_min,
            ),
            tombstone_ms: time(
                "delete.retention.ms",
                typed.cleanup.tombstone_ms,
                defaults.cleanup.tombstone_ms,
            ),
            ..typed.cleanup
        };
        TopicSettings {
            retention_ms: limit("retention.ms", typed.retention_ms, defaults.retention_ms),
            retention_bytes: limit(
                "retention.bytes",
                typed.retention_bytes,
                defaults.retention_bytes,
            ),
            cleanup,
            ..typed
        }
    }
}

impl Operation for AlterTopic {
    type Output = Topic;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let deleted = self.deleted_configs.iter().map(|name| ConfigChange::delete(name));
        let set = self.configs.iter().map(|config| ConfigChange::set(&config.name, &config.value));
        let configs: Vec<_> = deleted.chain(set).collect();
        let altered =
            session.admin.alter_topic_with_configs(&self.topic, self.changes()?, &configs)?;

        warn_of_costly(session, &self.configs, &altered);
        Ok(Topic::from(&altered))
    }
}

impl Change for AlterTopic {
    fn check(&self, session: &Session) -> Result<()> {
        for Pair { name, value } in &self.configs {
            let is_number = name.ends_with(".ms") || name.ends_with(".bytes");
            if is_number && value.trim().parse::<i64>().is_err() {
                let message = format!("config {name:?} has the value {value:?}");
                return Err(ErrorKind::Input.error(message, "give a whole number without a unit"));
            }
        }

        let old = session.admin.describe_topic(&self.topic)?.settings;
        let partitions = self.partitions.unwrap_or(old.partitions);
        if partitions < old.partitions {
            let message = format!("topic {} has {} partitions", self.topic, old.partitions);
            return Err(ErrorKind::Refused.error(message, "partitions cannot be removed"));
        }
        Ok(())
    }

    fn preview(&self, session: &Session) -> Result<Preview> {
        let changes = self.changes()?;
        let info = session.admin.describe_topic(&self.topic)?;
        let old = info.settings;
        let new = self.settings_after(&info);
        let mut preview = Preview::of_topic(&self.topic);

        if let Some(ms) = lowered(old.retention_ms, new.retention_ms) {
            let oldest_kept = Position::AppendTime(wall_ms().saturating_sub_unsigned(ms).max(0));
            let (count, records) = count_records(session, &info, oldest_kept);
            let text = format!("Deletes all records older than {}: {records} now.", millis(ms));
            preview = preview.loss(count, "records", text);
        }
        for victims in uncountable_losses(old, new) {
            let (count, records) = count_records(session, &info, Position::End);
            preview =
                preview.loss(count, "records", format!("Deletes {victims}, out of {records} now."));
        }

        if new.retention_ms != old.retention_ms && changes.retention_ms.is_none() {
            preview = preview.note(format!("The retention becomes: {}.", age(new.retention_ms)));
        }
        if changes.partitions > Some(old.partitions) {
            preview = preview.note(
                "Records with a key may go to another partition from now on. Partitions cannot be removed again.",
            );
        }
        Ok(preview)
    }
}

/// The new limit, if it is below the old one. `None` means no limit.
fn lowered(old: Option<u64>, new: Option<u64>) -> Option<u64> {
    new.filter(|new| *new < old.unwrap_or(u64::MAX))
}

/// Describes the kinds of records that the new settings would delete. Covers only the records that cannot be counted
/// without reading the whole topic.
fn uncountable_losses(old: TopicSettings, new: TopicSettings) -> Vec<String> {
    let mut losses = Vec::new();
    if let Some(limit) = lowered(old.retention_bytes, new.retention_bytes) {
        losses.push(format!("all but the newest {} of each partition", bytes(limit)));
    }

    let old = old.cleanup;
    let new = new.cleanup;
    let is_sooner = new.lag_ms_min < old.lag_ms_min || new.tombstone_ms < old.tombstone_ms;
    if new.policy.compacts() && !old.policy.compacts() {
        losses.push("all but the latest record of each key".into());
    } else if new.policy.compacts() && is_sooner {
        losses.push("replaced records or tombstones sooner".into());
    } else if new.policy == CleanupPolicy::Queue && old.policy != CleanupPolicy::Queue {
        losses.push("the records that all queues have finished, also for groups".into());
    }
    losses
}
