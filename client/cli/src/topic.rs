//! `corelog topic`: create, list, describe, alter, trim and delete.

use std::io::{self, BufRead, IsTerminal, Write};
use std::time::Duration;

use corelog::{
    BrokerId, BrokerPlace, Brokers, Cleanup, CleanupChanges, CleanupPolicy, ConfigChange, Position,
    TopicChanges, TopicConfig, TopicInfo, TopicSettings, TopicSummary,
};
use corelog_admin::units::{age, bytes, count};
use serde_json::{Value, json};

use crate::arguments::{Retention, TopicCommand};
use crate::cluster::erase;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::{Column, Output};
use crate::space::topic_bytes;

/// Time for a leader to report its offsets. An election takes less.
const LEADER_PATIENCE: Duration = Duration::from_secs(5);

pub fn run(context: &Context, output: &mut Output, command: TopicCommand) -> Result<(), Failure> {
    match command {
        TopicCommand::Create { topic, partitions, retention, mut configs, beside, if_missing } => {
            configs.extend(beside.as_deref().map(corelog::transaction::beside));
            let settings = new_settings(partitions, &retention)?;
            create(context, output, &topic, settings, &configs, if_missing)
        }
        TopicCommand::List => list(context, output),
        TopicCommand::Describe { topic } => describe(context, output, &topic),
        TopicCommand::Alter { topic, partitions, retention, configs, deleted_configs, force } => {
            let changes = TopicChanges { partitions, force, ..changes_of(&retention) };
            let deleted = deleted_configs.iter().map(|name| ConfigChange::delete(name));
            let set = configs.iter().map(|config| ConfigChange::set(&config.name, &config.value));
            alter(context, output, &topic, changes, &deleted.chain(set).collect::<Vec<_>>())
        }
        TopicCommand::Trim { topic, before, partition, yes } => {
            confirm(&topic, "the records before this position in topic", yes)?;
            trim(context, output, &topic, before.position(), partition)
        }
        TopicCommand::Delete { topic, erase, dry_run: true, .. } => {
            erase::preview(context, output, &topic, erase)
        }
        TopicCommand::Delete { topic, yes, erase: true, .. } => {
            erase::delete(context, output, &topic, yes)
        }
        TopicCommand::Delete { topic, yes, .. } => delete(context, output, &topic, yes),
    }
}

fn changes_of(retention: &Retention) -> TopicChanges {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    TopicChanges {
        partitions: None,
        force: false,
        retention_ms: retention.retention.map(|age| age.ms),
        retention_bytes: retention.retention_bytes.map(|size| size.bytes),
        cleanup: CleanupChanges {
            policy: retention.policy,
            lag_ms_min: retention.compaction_lag_min.map(ms),
            lag_ms_max: retention.compaction_lag_max.map(|age| age.ms),
            tombstone_ms: retention.tombstone_grace.map(ms),
        },
    }
}

fn new_settings(partitions: u32, retention: &Retention) -> Result<TopicSettings, Failure> {
    let settings = corelog_admin::topic::new_settings(partitions, changes_of(retention));
    let policy = settings.cleanup.policy;
    if !policy.compacts() && settings.cleanup != (Cleanup { policy, ..Cleanup::default() }) {
        let what = "times of compaction are given, but the topic is not compacted";
        return Err(
            Failure::new(Exit::Input, what).fix("add --policy compact or --policy compact,delete")
        );
    }
    Ok(settings)
}

fn create(
    context: &Context,
    output: &mut Output,
    topic: &str,
    settings: TopicSettings,
    configs: &[TopicConfig],
    if_missing: bool,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let made = context.admin(&client).create_topic_with_configs(topic, settings, configs);
    match made.map_err(context.of_topic(topic)) {
        Ok(info) if output.json => output.json(&topic_json(&info)),
        Ok(info) => output.line(&format!("created topic {topic} with {}", settings_text(&info))),
        Err(Failure { exit: Exit::Exists, .. }) if if_missing => {
            let info =
                context.admin(&client).describe_topic(topic).map_err(context.of_topic(topic))?;
            match output.json {
                true => output.json(&topic_json(&info)),
                false => output
                    .line(&format!("topic {topic} exists already, with {}", settings_text(&info))),
            }
        }
        Err(failure) => Err(failure),
    }
}

fn list(context: &Context, output: &mut Output) -> Result<(), Failure> {
    let client = context.connect()?;
    let topics = context.admin(&client).list_topics().map_err(|error| context.of_broker(&error))?;
    let (sizes, are_sizes_complete) = topic_bytes(context, output, &context.admin(&client));
    let size = |topic: &TopicSummary| sizes.get(&topic.id).copied().unwrap_or(0);
    if output.json {
        let topic = |topic: &TopicSummary| {
            json!({
                "name": topic.name, "id": topic.id.0,
                "partitions": topic.partitions, "replicas": topic.replicas,
                "disk_bytes": size(topic), "disk_bytes_complete": are_sizes_complete,
            })
        };
        return output.json(&topics.iter().map(topic).collect::<Vec<Value>>());
    }
    if topics.is_empty() {
        return output.line("no topics yet: create one with `corelog topic create NAME`");
    }
    let columns = [
        ("TOPIC", Column::Text),
        ("PARTITIONS", Column::Number),
        ("REPLICAS", Column::Number),
        ("ON DISK", Column::Number),
    ];
    let rows = topics.into_iter().map(|topic| {
        // No broker has answered, or the user may not see the sizes.
        let is_unknown = sizes.is_empty() && !are_sizes_complete;
        let size = if is_unknown { "-".into() } else { bytes(Some(size(&topic))) };
        vec![topic.name, topic.partitions.to_string(), topic.replicas.to_string(), size]
    });
    output.table(&columns, rows)
}

fn describe(context: &Context, output: &mut Output, topic: &str) -> Result<(), Failure> {
    let client = context.connect()?;
    let admin = context.admin(&client);
    let info = admin.describe_topic(topic).map_err(context.of_topic(topic))?;
    let bounds = partition_bounds(context, &admin, &info);
    print_description(output, &info, &bounds)?;
    let mut failed =
        (0u32..).zip(&bounds).filter_map(|(number, bounds)| Some((number, bounds.as_ref().err()?)));
    let Some((first, error)) = failed.next() else { return Ok(()) };
    output.flush()?;
    let cause = error.as_ref().map_or("it has no leader".into(), ToString::to_string);
    let (unknown, all) = (1 + failed.count(), bounds.len());
    let what = format!(
        "topic {topic}: the offsets of {unknown} of {all} partitions are unknown; partition {first}: {cause}"
    );
    Err(Failure::new(Exit::Unreachable, what)
        .fix("see what is wrong with `corelog cluster status`"))
}

/// The offsets of a partition, or the error of its leader. `Err(None)`: it has no leader.
type Bounds = Result<corelog::engine::PartitionOffsets, Option<corelog::Error>>;

/// Asks the leaders for the offsets of all partitions. An error of one partition does not hide the rest.
fn partition_bounds(context: &Context, admin: &corelog::Admin, info: &TopicInfo) -> Vec<Bounds> {
    let admin = admin.clone().timeout(context.timeout.min(LEADER_PATIENCE));
    let is_cluster = !info.brokers.places.is_empty();
    // A lane or broker that fails costs one timeout, not one per partition.
    let mut failures: Vec<(&corelog::PartitionPlace, corelog::Error)> = Vec::new();
    let mut bounds = Vec::new();
    for (number, place) in (0u32..).zip(&info.places) {
        let known = failures.iter().find(|(failed, error)| match error {
            corelog::Error::QuorumLost { .. } => true,
            corelog::Error::Unreachable(_) => failed.broker == place.broker,
            _ => failed.lane == place.lane,
        });
        bounds.push(match known {
            _ if is_cluster && place.broker == BrokerId(0) => Err(None),
            Some((_, error)) => Err(Some(error.clone())),
            None => admin.offsets(&info.name, number, Position::End).map_err(|error| {
                failures.push((place, error.clone()));
                Some(error)
            }),
        });
    }
    bounds
}

fn print_description(
    output: &mut Output,
    info: &TopicInfo,
    bounds: &[Bounds],
) -> Result<(), Failure> {
    let (topic, is_cluster) = (&info.name, !info.brokers.places.is_empty());
    if output.json {
        let place = |(number, place): (usize, &corelog::PartitionPlace)| {
            let bounds = bounds.get(number).and_then(|bounds| bounds.as_ref().ok());
            let mut object = json!({
                "partition": number, "id": place.partition.0,
                "shard": place.shard.0, "lane": place.lane.0,
                "log_start": bounds.map(|bounds| bounds.log_start.0),
                "committed_end": bounds.map(|bounds| bounds.committed_end.0),
            });
            if is_cluster {
                object["leader"] = json!((place.broker != BrokerId(0)).then_some(place.broker.0));
                object["epoch"] = json!(place.epoch.0);
                let replicas = info.replicas_of(place.lane).map(|broker| broker.0);
                object["replicas"] = json!(replicas.collect::<Vec<u32>>());
            }
            object
        };
        let mut object = topic_json(info);
        if is_cluster {
            object["brokers"] = brokers_json(&info.brokers);
        }
        object["places"] = info.places.iter().enumerate().map(place).collect();
        return output.json(&object);
    }
    output.line(&format!("topic {topic}: {}", settings_text(info)))?;
    let mut columns = vec![("PARTITION", Column::Number)];
    if is_cluster {
        output.line(&brokers_text(&info.brokers))?;
        columns.extend([
            ("LEADER", Column::Number),
            ("REPLICAS", Column::Text),
            ("EPOCH", Column::Number),
        ]);
    }
    columns.extend([
        ("SHARD", Column::Number),
        ("LANE", Column::Number),
        ("START", Column::Number),
        ("END", Column::Number),
        // After compaction, some offsets have no record.
        (
            if info.settings.cleanup.policy == CleanupPolicy::Delete {
                "RECORDS"
            } else {
                "OFFSETS"
            },
            Column::Number,
        ),
    ]);
    let rows = info.places.iter().zip(bounds).enumerate().map(|(number, (place, bounds))| {
        let mut row = vec![number.to_string()];
        if is_cluster {
            let leader = match place.broker {
                BrokerId(0) => "-".to_owned(),
                leader => leader.to_string(),
            };
            let replicas = info.replicas_of(place.lane).map(|broker| broker.to_string());
            let replicas = replicas.collect::<Vec<String>>().join(",");
            row.extend([leader, replicas, place.epoch.to_string()]);
        }
        row.extend([place.shard.to_string(), place.lane.0.to_string()]);
        match bounds {
            Ok(bounds) => {
                let (start, end) = (bounds.log_start.0, bounds.committed_end.0);
                row.extend([start.to_string(), end.to_string(), count(end.saturating_sub(start))]);
            }
            Err(_) => row.extend(["?", "?", "?"].map(String::from)),
        }
        row
    });
    output.table(&columns, rows)
}

fn alter(
    context: &Context,
    output: &mut Output,
    topic: &str,
    changes: TopicChanges,
    configs: &[ConfigChange],
) -> Result<(), Failure> {
    if configs.is_empty()
        && changes == (TopicChanges { force: changes.force, ..TopicChanges::default() })
    {
        return Err(Failure::new(Exit::Input, "no changes given")
            .fix("use --retention, --retention-bytes, --policy, --partitions or --config"));
    }
    let client = context.connect()?;
    let altered = context.admin(&client).alter_topic_with_configs(topic, changes, configs);
    let info = altered.map_err(context.of_topic(topic))?;
    match output.json {
        true => output.json(&topic_json(&info)),
        false => output.line(&format!("topic {topic} now has {}", settings_text(&info))),
    }
}

fn trim(
    context: &Context,
    output: &mut Output,
    topic: &str,
    before: Position,
    partition: Option<u32>,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let admin = context.admin(&client);
    let all = admin.describe_topic(topic).map_err(context.of_topic(topic))?.settings.partitions;
    // All positions are checked before the first record is deleted.
    let mut starts = Vec::new();
    for partition in partition.map_or(0..=all - 1, |one| one..=one) {
        let offsets = admin.offsets(topic, partition, before).map_err(context.of_topic(topic))?;
        let (start, end) = (offsets.found, offsets.committed_end);
        if start > end {
            let what = format!(
                "topic {topic}, partition {partition}: offset {start} is beyond the end, {end}"
            );
            return Err(Failure::new(Exit::Unreadable, what)
                .fix("nothing was deleted; use --partition, or --before end"));
        }
        starts.push((partition, start));
    }
    for (partition, start) in starts {
        let start =
            admin.delete_records(topic, partition, start).map_err(context.of_topic(topic))?;
        match output.json {
            true => output.json(&json!({ "partition": partition, "log_start": start.0 }))?,
            false => output.line(&format!(
                "topic {topic}, partition {partition} now starts at offset {start}"
            ))?,
        }
    }
    Ok(())
}

fn delete(context: &Context, output: &mut Output, topic: &str, yes: bool) -> Result<(), Failure> {
    confirm(topic, "all records and the topic", yes)?;
    let client = context.connect()?;
    context.admin(&client).delete_topic(topic).map_err(context.of_topic(topic))?;
    match output.json {
        true => output.json(&json!({ "deleted": topic })),
        false => output.line(&format!("deleted topic {topic}")),
    }
}

pub fn confirm(topic: &str, what: &str, yes: bool) -> Result<(), Failure> {
    if yes || is_confirmed(topic, what)? {
        return Ok(());
    }
    Err(Failure::new(Exit::Input, format!("topic {topic}: nothing was deleted: not confirmed"))
        .fix("use --yes to delete without confirmation"))
}

/// Asks for confirmation, if stdin is a terminal.
fn is_confirmed(topic: &str, what: &str) -> Result<bool, Failure> {
    if !io::stdin().is_terminal() {
        return Ok(false);
    }
    let mut stderr = io::stderr().lock();
    write!(stderr, "Delete {what} {topic}? Enter its name to confirm: ")?;
    stderr.flush()?;
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    Ok(read.is_ok() && answer.trim() == topic)
}

/// Formats the list of brokers: `brokers: 1 at 10.0.0.1:7420, 2 at 10.0.0.2:7420 in eu-1a`.
pub fn brokers_text(brokers: &Brokers) -> String {
    let place = |broker: &BrokerPlace| match broker.rack.as_str() {
        "" => format!("{} at {}", broker.id, broker.address),
        rack => format!("{} at {} in {rack}", broker.id, broker.address),
    };
    let places: Vec<String> = brokers.places.iter().map(place).collect();
    format!("brokers: {}", places.join(", "))
}

pub fn brokers_json(brokers: &Brokers) -> Value {
    let place = |broker: &BrokerPlace| json!({ "id": broker.id.0, "address": broker.address.to_string(), "shards": broker.shards, "rack": broker.rack });
    brokers.places.iter().map(place).collect()
}

fn topic_json(info: &TopicInfo) -> Value {
    let config = |config: &TopicConfig| (config.name.clone(), json!(config.value));
    json!({
        "name": info.name, "id": info.id.0,
        "partitions": info.settings.partitions, "replicas": info.settings.replicas,
        "retention_ms": info.settings.retention_ms,
        "retention_bytes": info.settings.retention_bytes,
        "policy": info.settings.cleanup.policy.name(),
        "compaction_lag_ms_min": info.settings.cleanup.lag_ms_min,
        "compaction_lag_ms_max": info.settings.cleanup.lag_ms_max,
        "tombstone_grace_ms": info.settings.cleanup.tombstone_ms,
        "configs": Value::Object(info.configs.iter().map(config).collect()),
    })
}

/// Describes the settings in words, followed by the other configs that are set.
fn settings_text(info: &TopicInfo) -> String {
    const IN_WORDS: [&str; 6] = [
        "cleanup.policy",
        "retention.ms",
        "retention.bytes",
        "delete.retention.ms",
        "min.compaction.lag.ms",
        "max.compaction.lag.ms",
    ];
    let mut parts = vec![retention_text(info)];
    for TopicConfig { name, value } in &info.configs {
        if !IN_WORDS.contains(&name.as_str()) {
            parts.push(format!("{name}={value}"));
        }
    }
    parts.join(", ")
}

fn retention_text(info: &TopicInfo) -> String {
    let partitions = match info.settings.partitions {
        1 => "1 partition".to_owned(),
        many => format!("{} partitions", count(u64::from(many))),
    };
    let kept = match (info.settings.retention_ms, info.settings.retention_bytes) {
        (None, None) => "records kept forever".to_owned(),
        (Some(ms), None) => format!("records kept {}", age(Some(ms))),
        (None, Some(size)) => format!("the newest {} of each partition kept", bytes(Some(size))),
        (Some(ms), Some(size)) => {
            format!(
                "records kept {} or the newest {} of each partition, whichever is less",
                age(Some(ms)),
                bytes(Some(size))
            )
        }
    };
    let Cleanup { policy, lag_ms_min, lag_ms_max, tombstone_ms } = info.settings.cleanup;
    if policy == CleanupPolicy::Queue {
        let has_limit = info.settings.retention_ms.or(info.settings.retention_bytes).is_some();
        let limit = if has_limit { format!(", and at most: {kept}") } else { String::new() };
        return format!(
            "{partitions}, policy queue: jobs kept until all queues have finished them{limit}"
        );
    }
    if !policy.compacts() {
        return format!("{partitions}, {kept}");
    }
    let lag = match (lag_ms_min, lag_ms_max) {
        (0, None) => String::new(),
        (least, None) => format!(" after {} or more", age(Some(least))),
        (least, most) => format!(" after {} to {}", age(Some(least)), age(most)),
    };
    let grace = age(Some(tombstone_ms));
    format!("{partitions}, policy {policy}: {kept}, compacted by key{lag}, tombstones kept {grace}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brokers_are_listed_with_address_and_rack() {
        let broker = |id| BrokerPlace {
            id: BrokerId(id),
            address: ([10, 0, 0, id as u8], 7420).into(),
            shards: 2,
            incarnation: Default::default(),
            rack: if id == 2 { "eu-1a".into() } else { String::new() },
        };
        let brokers = Brokers { me: BrokerId(2), places: vec![broker(1), broker(2)] };
        let text = "brokers: 1 at 10.0.0.1:7420, 2 at 10.0.0.2:7420 in eu-1a";
        assert_eq!(brokers_text(&brokers), text);
        let first = &brokers_json(&brokers)[0];
        let plain = json!({ "id": 1, "address": "10.0.0.1:7420", "shards": 2, "rack": "" });
        assert_eq!(*first, plain);
    }
}
