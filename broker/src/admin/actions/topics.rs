//! Actions on topics: produce, create, alter and delete.

use corelog::access::{Operation, ResourceKind};
use corelog::engine::PartitionOffsets;
use corelog::{
    Admin, CleanupChanges, CleanupPolicy, ConfigChange, Header, Position, Record, TopicChanges,
    TopicConfig,
};
use corelog_admin::topic::new_settings;
use corelog_admin::units::{self, Age, Bytes};
use corelog_controller::topic::Topic;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Action, CommandLine, Context, Preview, counted, parse};
use crate::admin::clients::OpenClient;
use crate::admin::http::HttpError;
use crate::admin::topics::partition_offsets;
use crate::admin::unix_ms;

/// These configs can delete records. They have fields of their own, for which the preview says so.
const CONFIGS_WITH_FIELDS: [&str; 3] = ["retention.ms", "retention.bytes", "cleanup.policy"];

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Produce {
    topic: String,
    partition: String,
    /// Empty: null.
    key: String,
    value: String,
    /// Not empty: the value is null.
    tombstone: String,
    /// Lines of `NAME=VALUE`.
    headers: String,
}

impl Produce {
    fn key(&self) -> Option<&str> {
        Some(self.key.as_str()).filter(|key| !key.is_empty())
    }

    fn value(&self) -> Option<&str> {
        self.tombstone.is_empty().then_some(&self.value)
    }

    fn headers(&self) -> Result<Vec<(String, String)>, HttpError> {
        let headers = lines(&self.headers).map(units::header).collect::<Result<_, _>>();
        headers.map_err(|why| HttpError::Input(format!("headers: {why}")))
    }
}

impl Action for Produce {
    fn preview(&self, context: &Context<'_>) -> Result<Preview, HttpError> {
        context.viewer.rights().require(Operation::Write, ResourceKind::Topic, &self.topic)?;
        parse::<u32>("partition", &self.partition)?;
        let mut line = json!({ "key": self.key(), "value": self.value() });
        let headers = self.headers()?;
        if !headers.is_empty() {
            line["headers"] = headers
                .iter()
                .map(|(name, value)| json!({ "name": name, "value": value }))
                .collect::<Value>();
        }
        let command = CommandLine::new("produce", &[&self.topic]).input(&line.to_string());
        let mut preview =
            Preview::from(command.option("format", "json").option("partition", &self.partition));
        if context.site.topic(&self.topic)?.settings.cleanup.policy.compacts() {
            preview.destroys.push(
                "The topic is compacted: the earlier records with this key will be removed.".into(),
            );
        }
        Ok(preview)
    }

    fn run(&self, OpenClient { client, .. }: &OpenClient) -> Result<String, HttpError> {
        let headers = self.headers()?;
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| Header { name, value: Some(value.as_bytes()) })
            .collect();
        let mut record = Record::to(&self.topic).headers(&headers);
        record.partition = parse("partition", &self.partition)?;
        (record.key, record.value) =
            (self.key().map(str::as_bytes), self.value().map(str::as_bytes));
        let report = client.producer().send(&record)?.wait()?;
        let offset = report.offset.map_or(String::new(), |offset| format!(" at offset {offset}"));
        Ok(format!("Stored the record in partition {}{offset}.", report.partition))
    }
}

/// The form with a topic's settings.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    topic: String,
    partitions: String,
    policy: String,
    retention: String,
    retention_bytes: String,
    /// Lines of `NAME=VALUE` with Kafka's names. A `NAME` alone returns to the default.
    configs: String,
}

impl Settings {
    fn changes(&self) -> Result<TopicChanges, HttpError> {
        Ok(TopicChanges {
            partitions: parse("partitions", &self.partitions)?,
            retention_ms: parse::<Age>("retention", &self.retention)?.map(|age| age.ms),
            retention_bytes: parse::<Bytes>("size", &self.retention_bytes)?.map(|size| size.bytes),
            cleanup: CleanupChanges {
                policy: parse("policy", &self.policy)?,
                ..CleanupChanges::default()
            },
            force: false,
        })
    }

    /// Names and values. The configs to delete come first, as on the command line.
    fn configs(&self) -> Result<Vec<(&str, Option<&str>)>, HttpError> {
        let split = |line| {
            str::split_once(line, '=').map_or((line, None), |(name, value)| (name, Some(value)))
        };
        let mut configs: Vec<_> = lines(&self.configs).map(split).collect();
        configs.sort_by_key(|(_, value)| value.is_some());
        match configs.iter().find(|(name, _)| CONFIGS_WITH_FIELDS.contains(name)) {
            Some((name, _)) => {
                Err(HttpError::Input(format!("{name} has a field of its own: use that")))
            }
            None => Ok(configs),
        }
    }

    fn command(&self, subcommand: &'static str) -> Result<CommandLine, HttpError> {
        let mut command = CommandLine::new(subcommand, &[&self.topic])
            .option("partitions", &self.partitions)
            .option("policy", &self.policy)
            .option("retention", &self.retention)
            .option("retention-bytes", &self.retention_bytes);
        for (name, value) in self.configs()? {
            command = match value {
                Some(value) => command.option("config", &format!("{name}={value}")),
                None => command.option("delete-config", name),
            };
        }
        Ok(command)
    }
}

#[derive(Deserialize)]
pub struct CreateTopic(Settings);

impl CreateTopic {
    fn configs(&self) -> Result<Vec<TopicConfig>, HttpError> {
        let config = |(name, value): (&str, Option<&str>)| match value {
            Some(value) => Ok(TopicConfig { name: name.into(), value: value.into() }),
            None => {
                Err(HttpError::Input(format!("the config {name} has no value: use NAME=VALUE")))
            }
        };
        self.0.configs()?.into_iter().map(config).collect()
    }
}

impl Action for CreateTopic {
    fn preview(&self, context: &Context<'_>) -> Result<Preview, HttpError> {
        if !corelog_controller::topic::is_valid_name(&self.0.topic) {
            return Err(HttpError::Input(
                "a name has 1 to 249 letters, digits, dots, hyphens and underscores".into(),
            ));
        }
        context.viewer.rights().require_creation(&self.0.topic)?;
        self.0.changes()?;
        self.configs()?;
        Ok(self.0.command("topic create")?.into())
    }

    fn run(&self, OpenClient { admin, .. }: &OpenClient) -> Result<String, HttpError> {
        let changes = self.0.changes()?;
        let settings = new_settings(changes.partitions.unwrap_or(1), changes);
        let info = admin.create_topic_with_configs(&self.0.topic, settings, &self.configs()?)?;
        Ok(format!(
            "Created topic {} with {}.",
            info.name,
            counted(info.settings.partitions.into(), "partition")
        ))
    }
}

#[derive(Deserialize)]
pub struct AlterTopic(Settings);

impl Action for AlterTopic {
    fn preview(&self, context: &Context<'_>) -> Result<Preview, HttpError> {
        context.viewer.rights().require(Operation::Describe, ResourceKind::Topic, &self.0.topic)?;
        let (topic, changes) = (context.site.topic(&self.0.topic)?, self.0.changes()?);
        if changes == TopicChanges::default() && self.0.configs()?.is_empty() {
            return Err(HttpError::Input("change at least one setting".into()));
        }
        let (old, new) = (topic.settings, topic.settings.with(changes));
        let mut preview = Preview::from(self.0.command("topic alter")?);
        let lowered =
            |old: Option<u64>, new: Option<u64>| new.filter(|new| *new < old.unwrap_or(u64::MAX));
        if let Some(ms) = lowered(old.retention_ms, new.retention_ms) {
            let from = Position::AppendTime(unix_ms().saturating_sub(ms) as i64);
            let count =
                count_records(&context.open()?.admin, &topic, from, |offsets| offsets.found.0);
            preview.destroys.push(format!(
                "Deletes all records older than {}: {count} now.",
                units::age(Some(ms))
            ));
        }
        if let Some(bytes) = lowered(old.retention_bytes, new.retention_bytes) {
            preview.destroys.push(format!(
                "Deletes all but the newest {} of each partition.",
                units::bytes(Some(bytes))
            ));
        }
        if new.cleanup.policy.compacts() && !old.cleanup.policy.compacts() {
            preview.destroys.push("Deletes all but the latest record of each key.".into());
        }
        if new.cleanup.policy == CleanupPolicy::Queue && old.cleanup.policy != CleanupPolicy::Queue
        {
            preview
                .destroys
                .push("Deletes the records that all queues have finished, also for groups.".into());
        }
        let compaction_times = ["min.compaction.lag.ms", "delete.retention.ms"];
        if new.cleanup.policy.compacts()
            && self.0.configs()?.iter().any(|(name, _)| compaction_times.contains(name))
        {
            preview.destroys.push("If a time of compaction gets shorter, replaced records and tombstones are deleted earlier.".into());
        }
        if new.retention_ms != old.retention_ms && changes.retention_ms.is_none() {
            preview.notes.push(format!(
                "With this policy, the retention becomes: {}.",
                units::age(new.retention_ms)
            ));
        }
        if new.partitions > old.partitions {
            preview.notes.push("Records with a key may go to another partition from now on. Partitions cannot be removed again.".into());
        }
        Ok(preview)
    }

    fn run(&self, OpenClient { admin, .. }: &OpenClient) -> Result<String, HttpError> {
        let change = |(name, value)| match value {
            Some(value) => ConfigChange::set(name, value),
            None => ConfigChange::delete(name),
        };
        let configs: Vec<_> = self.0.configs()?.into_iter().map(change).collect();
        admin.alter_topic_with_configs(&self.0.topic, self.0.changes()?, &configs)?;
        Ok(format!("Changed topic {}.", self.0.topic))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteTopic {
    topic: String,
}

impl Action for DeleteTopic {
    fn preview(&self, context: &Context<'_>) -> Result<Preview, HttpError> {
        context.viewer.rights().require(Operation::Delete, ResourceKind::Topic, &self.topic)?;
        let (topic, session) = (context.site.topic(&self.topic)?, context.open()?);
        let records =
            count_records(&session.admin, &topic, Position::End, |offsets| offsets.committed_end.0);
        let partitions = counted(topic.settings.partitions.into(), "partition");
        let mut preview =
            Preview::from(CommandLine::new("topic delete", &[&self.topic]).flag("yes", true));
        preview
            .destroys
            .push(format!("Deletes topic {} with {records} in {partitions}.", self.topic));
        preview.destroys.push(match session.admin.list_queues(&self.topic) {
            Ok(queues) if !queues.is_empty() => {
                format!(
                    "Deletes the offsets of all groups in it, and all its queues with their jobs, such as {}.",
                    queues.join(", ")
                )
            }
            _ => "Deletes the offsets of all groups in it, and any queues on it.".into(),
        });
        Ok(preview)
    }

    fn run(&self, OpenClient { admin, .. }: &OpenClient) -> Result<String, HttpError> {
        admin.delete_topic(&self.topic)?;
        Ok(format!("Deleted topic {}.", self.topic))
    }
}

/// The number of records from the start of each partition up to `end`, in words.
fn count_records(
    admin: &Admin,
    topic: &Topic,
    at: Position,
    end: fn(&PartitionOffsets) -> u64,
) -> String {
    let all = partition_offsets(admin, topic, 0..topic.settings.partitions, at);
    let count =
        all.iter().flatten().map(|offsets| end(offsets).saturating_sub(offsets.log_start.0)).sum();
    let is_dense = topic.settings.cleanup.policy == CleanupPolicy::Delete;
    let records = counted(count, if is_dense { "record" } else { "offset" });
    if all.contains(&None) { format!("at least {records}") } else { records }
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.trim().is_empty())
}
