//! Generates the book's reference pages for the settings, the topic configs and the health checks.

mod limits;

use corelog_controller::{ConfigError, ConfigKey};
use corelog_driver::config::DOCUMENTED;
use corelog_health::Condition;
use corelog_manual::reference::{assert_part, prose, table};
use corelog_protocol::message::NoEffect;

/// The settings that nobody should need to change. The page lists them last.
const ADVANCED_SETTINGS: [&str; 10] = [
    "log.commits_in_flight",
    "memory.io_bytes",
    "network.preambles_per_address_max",
    "network.preamble_ms_max",
    "groups.member_timeout_ms_min",
    "groups.member_timeout_ms_max",
    "groups.snapshot_bytes",
    "runtime.share_cores",
    "runtime.spin_us",
    "runtime.watchdog_ms",
];

/// The driver's tests check that `corelogd.toml` is complete and matches the defaults.
#[test]
fn reference_of_settings_is_current() {
    let (mut text, mut prefix, mut comment) = (String::new(), String::new(), String::new());
    let mut advanced = String::from("## Advanced\n\nYou should not need to change these.\n\n");
    for line in DOCUMENTED.lines() {
        if let Some(words) = line.strip_prefix('#') {
            comment += &format!("{}\n", words.trim());
            continue;
        }

        if let Some(section) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            text += &format!("## `{line}`\n\n");
            prefix = format!("{section}.");
        } else if let Some((key, default)) = line.split_once(" = ") {
            let name = format!("{prefix}{key}");
            let variable = name.replace('.', "_").to_uppercase();
            let is_advanced = ADVANCED_SETTINGS.contains(&name.as_str());
            let section = if is_advanced { &mut advanced } else { &mut text };
            *section += &format!("### `{name}`\n\n{}\n", prose(&comment));
            *section += &format!("Default: `{default}`. Variable: `CORELOG_{variable}`.\n\n");
        }
        comment.clear();
    }
    assert_part("settings.md", "settings", &(text + &advanced));
}

#[test]
fn reference_of_health_checks_is_current() {
    let mut text = String::new();
    for condition in Condition::ALL {
        let (name, severity) = (condition.name(), condition.severity().name());
        text += &format!("## {name}\n\nSeverity: {severity}.\n\n");
        for &line in condition.description() {
            // A doc comment keeps the space after its slashes.
            text += line.strip_prefix(' ').unwrap_or(line);
            text.push('\n');
        }
        text.push('\n');
    }
    assert_part("health-checks.md", "checks", &text);
}

#[test]
fn reference_of_topic_configs_is_current() {
    let mut keys: Vec<_> = ConfigKey::all().collect();
    keys.sort_by_key(|key| key.name());

    let (mut in_force, mut without_effect) = (String::new(), Vec::new());
    for key in keys {
        let name = format!("`{}`", key.name());
        let (_, values) = ConfigError::Value(key).message().split_once(" must be ").unwrap();
        let default = match key.default_value() {
            "" => "empty".to_owned(),
            value if value.parse() == Ok(i64::MAX) => "unlimited".to_owned(),
            value => format!("`{value}`"),
        };

        match treatment(key) {
            Some(text) => without_effect.push([name, default, format!("{text} Values: {values}.")]),
            None => {
                in_force += &format!(
                    "### {name}\n\n{}\n\nDefault: {default}. Values: {values}.\n\n",
                    effect(key)
                )
            }
        }
    }

    assert_part("topic-configs.md", "in force", &in_force);
    let text = table(["Config", "Default", "Another value is"], without_effect);
    assert_part("topic-configs.md", "without effect", &text);
}

/// Describes how a cluster with tiered storage treats a non-default value. Returns `None` if the cluster honors the
/// value.
fn treatment(key: ConfigKey) -> Option<String> {
    // "true" serves as an arbitrary non-default value. `NoEffect` does not parse values, and none of its configs
    // defaults to "true".
    Some(match NoEffect::of(key.name(), "true", true)? {
        NoEffect::Harmless(reason) => format!("Accepted: {reason}."),
        NoEffect::Costly(reason) => format!("Accepted with a warning: {reason}."),
        NoEffect::Refused(reason) => format!("Refused: {reason}."),
    })
}

fn effect(key: ConfigKey) -> &'static str {
    match key {
        ConfigKey::CLEANUP_POLICY => {
            "`delete` removes records beyond the retention, `compact` all but the latest of each \
             key, and `queue` the jobs that all queues have finished. Without `delete`, a \
             retention has no effect."
        }
        ConfigKey::RETENTION_MS => {
            "Time for which a record is kept after its append. -1 is unlimited. The brokers' \
             `log.retention_ms` replaces the default for new topics."
        }
        ConfigKey::RETENTION_BYTES => {
            "Size up to which each partition is kept. It may exceed that by the same size again, or \
             by a second of its writes, but by no more than one segment. -1 is unlimited."
        }
        ConfigKey::DELETE_RETENTION_MS => {
            "Time for which a tombstone stays after the older values of its key have left all \
             replicas."
        }
        ConfigKey::MIN_COMPACTION_LAG_MS => {
            "Compaction spares younger records, so a consumer that lags less sees every change."
        }
        ConfigKey::MAX_COMPACTION_LAG_MS => {
            "Records of this age are due for compaction, whatever the rewrite costs."
        }
        ConfigKey::MAX_MESSAGE_BYTES => {
            "The largest batch, after compression. Values above 15.8 MiB count as that, with a \
             warning. Corelog's own client is also limited by `network.frame_bytes_max`. The \
             brokers' `log.message_bytes_max` replaces the default."
        }
        ConfigKey::MESSAGE_TIMESTAMP_TYPE => {
            "With `LogAppendTime`, readers get the time of the append as a record's timestamp."
        }
        ConfigKey::MIN_INSYNC_REPLICAS => {
            "A value above the majority of the replicas is refused. A lower one changes nothing: \
             `acks=all` always waits for a majority."
        }
        ConfigKey::REMOTE_STORAGE_ENABLE => {
            "Lets old records be evicted from the disks. With a bucket the default is `true`, and a topic \
             with `false` is still uploaded."
        }
        ConfigKey::DEAD_LETTER_GROUP_ENABLE => {
            "With `false`, no queue or share group writes dead letters to the topic. If `true` is set \
             explicitly, brokers add partitions where dead letters need them, which moves keys."
        }
        ConfigKey::LOCAL_RETENTION_BYTES => {
            "Bytes that the disks keep of each partition, up to a segment more. -2 and -1 are \
             unlimited."
        }
        ConfigKey::LOCAL_RETENTION_MS => {
            "Time for which the disks keep a record. -2 is the cluster's local retention, and -1 \
             is unlimited."
        }
        ConfigKey::MAX_DECOMPRESSED_MESSAGE_BYTES => {
            "The largest record in a compressed batch. A limit makes the leader open every batch."
        }
        ConfigKey::TIMESTAMP_AFTER_MAX_MS => {
            "With `CreateTime`, a record that is further ahead of the leader's clock is refused. \
             A limit makes the leader open every batch."
        }
        ConfigKey::TIMESTAMP_BEFORE_MAX_MS => {
            "With `CreateTime`, a record that is further behind the leader's clock is refused. A \
             limit makes the leader open every batch."
        }
        ConfigKey::MIN_CLEANABLE_DIRTY_RATIO => {
            "The part of a partition that must be new before it is compacted again."
        }
        ConfigKey::SEGMENT_MS => {
            "If it is set, the interval of forced compactions, rounded down to a multiple of 30 s, and at \
             least 30 s. One runs if the superseded share of a partition reaches \
             `min.cleanable.dirty.ratio`. Retention never waits for it."
        }
        ConfigKey::KAFKA_FACTOR => {
            "The most replicas that Kafka's port lists for a partition. It does not change the \
             replication factor."
        }
        ConfigKey::POOL => {
            "The [pool of reserved cores](../tuning.md#reserve-cores-for-a-topic) that serves the topic. It is set \
             at the creation, also with Kafka's tools, and needs AlterConfigs on the cluster."
        }
        ConfigKey::PROTECTED => {
            "With `true`, no client can delete the topic. Its records still expire, and can be \
             trimmed."
        }
        _ => panic!("describe {key:?} here, or give it a reason in `NoEffect`"),
    }
}
