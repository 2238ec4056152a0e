//! `corelog topic`: create, list, describe, alter, trim, copy, move, protect, delete and undelete.

mod copy;
mod moves;

use clap::Subcommand;
use corelog_admin::topic::{
    AlterTopic, BrokerAddress, CreateTopic, Created, DeleteTopic, DescribeTopic, ListTopics,
    ListedTopic, ProtectTopic, Topic, TopicDeletion, TopicDescription, TrimTopic, Trimmed,
    UndeleteTopic, UnprotectTopic,
};
use corelog_admin::units::{age, bytes, count, counted, millis, time};
use corelog_protocol::command;
use corelog_protocol::message::{KAFKA_FACTOR_CONFIG, PROTECTED_CONFIG};
use corelog_protocol::pool::POOL_CONFIG;
use serde_json::json;

use crate::cluster::erase;
use crate::failure::{Failure, Result, of_topic};
use crate::operation::{Guarded, Runner};
use crate::output::{cell, lines, row, table};

#[derive(Subcommand, Debug)]
pub enum TopicCommand {
    Create(Guarded<CreateTopic>),
    List(ListTopics),
    Describe(DescribeTopic),
    Alter(Guarded<AlterTopic>),
    Trim(Guarded<TrimTopic>),
    Copy(copy::CopyTopic),
    Move(moves::MoveTopic),
    Protect(Guarded<ProtectTopic>),
    Unprotect(Guarded<UnprotectTopic>),
    Delete {
        #[command(flatten)]
        delete: Guarded<DeleteTopic>,
        /// Like --purge, but also remove the topic's data from every file of every replica now, and wait until that is
        /// done. Rewrites the topic's lanes.
        #[arg(long)]
        erase: bool,
    },
    Undelete(Guarded<UndeleteTopic>),
}

pub fn run(runner: Runner<'_>, command: &TopicCommand) -> Result<()> {
    match command {
        TopicCommand::Create(create) => {
            runner.change(create, of_topic(&create.topic), created_text)
        }
        TopicCommand::List(list) if list.deleted => {
            runner.report(list, Failure::from, |topics| deleted_list_text(topics))
        }
        TopicCommand::List(list) => runner.report(list, Failure::from, |topics| list_text(topics)),
        TopicCommand::Describe(describe) => {
            runner.report(describe, of_topic(&describe.topic), description_text)
        }
        TopicCommand::Alter(alter) => runner.change(alter, of_topic(&alter.topic), |topic| {
            format!("topic {} now has {}", topic.name, settings_text(topic))
        }),
        TopicCommand::Trim(trim) => runner.change(trim, of_topic(&trim.topic), |all| {
            lines(all.iter().map(|Trimmed { partition, log_start }| {
                format!(
                    "topic {}, partition {partition} now starts at offset {log_start}",
                    trim.topic
                )
            }))
        }),
        TopicCommand::Copy(command) => copy::run(runner, command),
        TopicCommand::Move(command) => moves::run(runner, command),
        TopicCommand::Protect(protect) => {
            runner.change(protect, of_topic(&protect.topic), |topic| {
                format!("topic {} is protected against deletion", topic.name)
            })
        }
        TopicCommand::Unprotect(lift) => runner.change(lift, of_topic(&lift.topic), |topic| {
            format!("topic {} can be deleted again", topic.name)
        }),
        TopicCommand::Delete { delete, erase: true } => erase::delete(runner, delete),
        TopicCommand::Delete { delete, .. } => {
            runner.change(delete, of_topic(&delete.topic), deletion_text)
        }
        TopicCommand::Undelete(undelete) => {
            runner.change(undelete, of_topic(&undelete.topic), |topic| {
                format!("undeleted topic {} with {}", topic.name, settings_text(topic))
            })
        }
    }
}

fn deletion_text(TopicDeletion { deleted, grace_ms }: &TopicDeletion) -> String {
    match *grace_ms {
        0 => format!("deleted topic {deleted}; it cannot be undeleted"),
        ms => format!(
            "deleted topic {deleted}; {command} brings it back within {}",
            millis(ms),
            command = command!("corelog topic undelete {}", deleted)
        ),
    }
}

fn created_text(Created { topic, existed }: &Created) -> String {
    match existed {
        true => format!("topic {} already exists, with {}", topic.name, settings_text(topic)),
        false => format!("created topic {} with {}", topic.name, settings_text(topic)),
    }
}

fn list_text(topics: &[ListedTopic]) -> String {
    if topics.is_empty() {
        return "no topics yet: create one with `corelog topic create NAME`".into();
    }
    let columns = ["TOPIC", ">PARTITIONS", ">REPLICAS", ">ON DISK"];
    let rows = topics
        .iter()
        .map(|topic| row![topic.name, topic.partitions, topic.replicas, size_text(topic)]);
    table(&columns, rows)
}

fn deleted_list_text(topics: &[ListedTopic]) -> String {
    if topics.is_empty() {
        return "no deleted topic is in its grace period".into();
    }
    let columns = ["TOPIC", ">ID", ">PARTITIONS", ">ON DISK", "DELETED", "EXPIRES"];
    let rows = topics.iter().filter_map(|topic| {
        let deletion = topic.deletion.as_ref()?;
        let (deleted, expires) = (time(deletion.deleted_at_ms), time(deletion.expires_at_ms));
        Some(row![topic.name, topic.id, topic.partitions, size_text(topic), deleted, expires])
    });
    table(&columns, rows)
}

fn size_text(topic: &ListedTopic) -> String {
    let is_unknown = topic.disk_bytes == 0 && !topic.disk_bytes_complete;
    if is_unknown { "-".into() } else { bytes(topic.disk_bytes) }
}

fn description_text(TopicDescription { topic, brokers, places }: &TopicDescription) -> String {
    let is_cluster = !brokers.is_empty();
    let mut text = vec![format!("topic {}: {}", topic.name, settings_text(topic))];
    for (name, reason) in &topic.configs_without_effect {
        text.push(format!("{name} has no effect: {reason}"));
    }
    let mut columns = vec![">PARTITION"];
    if is_cluster {
        text.push(brokers_text(brokers));
        columns.extend([">LEADER", "REPLICAS", ">EPOCH"]);
    }
    // After compaction, some offsets have no record.
    let unit = if topic.policy == "delete" { ">RECORDS" } else { ">OFFSETS" };
    columns.extend([">SHARD", ">LANE", ">START", ">END", unit]);

    let rows = places.iter().map(|place| {
        let mut row = row![place.partition];
        if is_cluster {
            let replication = json!(place.replication);
            row.extend(["leader", "replicas", "epoch"].map(|field| cell(&replication[field])));
        }
        row.extend(row![place.shard, place.lane]);
        row.extend(match (place.log_start, place.committed_end, place.offset_count) {
            (Some(start), Some(end), Some(offsets)) => row![start, end, count(offsets)],
            _ => row!["?", "?", "?"],
        });
        row
    });
    text.push(table(&columns, rows));
    lines(text)
}

/// Formats the list of brokers: `brokers: 1 at 10.0.0.1:7420, 2 at 10.0.0.2:7420 in eu-1a`.
pub fn brokers_text(brokers: &[BrokerAddress]) -> String {
    let place = |broker: &BrokerAddress| match broker.rack.as_str() {
        "" => format!("{} at {}", broker.id, broker.address),
        rack => format!("{} at {} in {rack}", broker.id, broker.address),
    };
    let places: Vec<String> = brokers.iter().map(place).collect();
    format!("brokers: {}", places.join(", "))
}

/// Describes the settings in words, followed by the other configs that are set.
fn settings_text(topic: &Topic) -> String {
    const IN_WORDS: [&str; 6] = [
        "cleanup.policy",
        "retention.ms",
        "retention.bytes",
        "delete.retention.ms",
        "min.compaction.lag.ms",
        "max.compaction.lag.ms",
    ];
    let mut parts = vec![retention_text(topic)];
    for (name, value) in &topic.configs {
        match name.as_str() {
            KAFKA_FACTOR_CONFIG if *value == topic.replicas.to_string() => {}
            KAFKA_FACTOR_CONFIG => parts.push(format!(
                "{} (Kafka clients have asked for {value})",
                counted(topic.replicas.into(), "replica")
            )),
            PROTECTED_CONFIG if topic.protected => parts.push("protected against deletion".into()),
            POOL_CONFIG => parts.push(format!("in pool {value}")),
            name if IN_WORDS.contains(&name) => {}
            name if topic.configs_without_effect.contains_key(name) => {
                parts.push(format!("{name}={value} (without effect)"));
            }
            name => parts.push(format!("{name}={value}")),
        }
    }
    parts.join(", ")
}

fn retention_text(topic: &Topic) -> String {
    let partitions = counted(topic.partitions.into(), "partition");
    let kept = match (topic.retention_ms, topic.retention_bytes) {
        (None, None) => "records kept forever".to_owned(),
        (Some(ms), None) => format!("records kept {}", millis(ms)),
        (None, Some(size)) => format!("the newest {} of each partition kept", bytes(size)),
        (Some(ms), Some(size)) => {
            format!(
                "records kept {} or the newest {} of each partition, whichever is less",
                millis(ms),
                bytes(size)
            )
        }
    };
    let policy = topic.policy;
    if policy == "queue" {
        let has_limit = topic.retention_ms.or(topic.retention_bytes).is_some();
        let limit = if has_limit { format!(", and at most: {kept}") } else { String::new() };
        return format!(
            "{partitions}, policy queue: jobs kept until all queues have finished them{limit}"
        );
    }
    if policy == "delete" {
        return format!("{partitions}, {kept}");
    }
    let lag = match (topic.compaction_lag_ms_min, topic.compaction_lag_ms_max) {
        (0, None) => String::new(),
        (least, None) => format!(" after {} or more", millis(least)),
        (least, most) => format!(" after {} to {}", millis(least), age(most)),
    };
    let grace = millis(topic.tombstone_grace_ms);
    format!("{partitions}, policy {policy}: {kept}, compacted by key{lag}, tombstones kept {grace}")
}

#[cfg(test)]
mod tests {
    use corelog::{BrokerId, BrokerPlace};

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
        let brokers = [1, 2].map(|id| BrokerAddress::of(&broker(id)));
        let text = "brokers: 1 at 10.0.0.1:7420, 2 at 10.0.0.2:7420 in eu-1a";
        assert_eq!(brokers_text(&brokers), text);
        let first = &json!(brokers)[0];
        let plain = json!({ "id": 1, "address": "10.0.0.1:7420", "shards": 2, "rack": "" });
        assert_eq!(*first, plain);
    }
}
