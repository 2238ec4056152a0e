//! Each Kafka 4.4 topic config is honored, refused, or marked as having no effect.

use std::path::Path;

use corelog_base::io::disk::DirectoryId;
use corelog_controller::{Command, ConfigEdit, ConfigKey, LaneReplica, State, TopicConfigs};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{
    ConfigAction, ConfigChange, NoEffect, RETENTION_MS_DEFAULT, TopicAlter, TopicChanges,
    TopicConfig, TopicCreate, TopicSettings,
};
use corelog_sim::scene::{Client, World};

use self::Fate::{Marked, Obeyed, Refused, Warned};

#[derive(Clone, Copy, Debug)]
enum Fate {
    /// Holds the file and name of the test that shows the effect.
    Obeyed(&'static str, &'static str),
    Refused,
    Marked,
    Warned,
}

const BATCHES: &str = "testing/scenarios/tests/it/shard/batch_rules.rs";
const COMPACTION: &str = "crates/log/src/tests/compaction.rs";
const SPACE: &str = "tests/it/space.rs";

const COMPACTS: Fate = Obeyed(
    SPACE,
    "compaction_keeps_the_latest_value_of_each_key_and_drops_tombstones_after_their_grace",
);
const LIMITS_TIMESTAMPS: Fate =
    Obeyed(BATCHES, "timestamp_outside_the_topics_limits_is_refused_in_both_protocols");

/// The names are those of `LogConfig.configKeys()` in Kafka 4.4. Each has a valid value that is not its default.
#[rustfmt::skip]
const KAFKA_CONFIGS: [(&str, &str, Fate); 38] = [
    ("cleanup.policy", "compact,delete", COMPACTS),
    ("compression.gzip.level", "5", Warned),
    ("compression.lz4.level", "5", Warned),
    ("compression.type", "zstd", Warned),
    ("compression.zstd.level", "5", Warned),
    ("delete.retention.ms", "5", COMPACTS),
    ("errors.deadletterqueue.group.enable", "false", Obeyed("testing/scenarios/tests/it/shard/dead_letters.rs", "topic_that_forbids_dead_letters_gets_none")),
    ("file.delete.delay.ms", "5", Marked),
    ("flush.messages", "1", Marked),
    ("flush.ms", "5", Marked),
    ("follower.replication.throttled.replicas", "*", Refused),
    ("index.interval.bytes", "5", Marked),
    ("internal.segment.bytes", "5", Marked),
    ("leader.replication.throttled.replicas", "0:1", Refused),
    ("local.retention.bytes", "5", Warned),
    ("local.retention.ms", "5", Warned),
    ("max.compaction.lag.ms", "50", Obeyed(COMPACTION, "latest_value_of_each_key_stays_at_its_offset")),
    ("max.decompressed.message.bytes", "5", Obeyed(BATCHES, "record_above_the_decompressed_limit_is_refused_in_both_protocols")),
    ("max.message.bytes", "5", Obeyed(BATCHES, "limit_of_a_topic_counts_kafkas_prefix_in_both_protocols")),
    ("message.timestamp.after.max.ms", "5", LIMITS_TIMESTAMPS),
    ("message.timestamp.before.max.ms", "5", LIMITS_TIMESTAMPS),
    ("message.timestamp.type", "LogAppendTime", Obeyed(BATCHES, "append_time_is_in_every_record_and_every_acknowledgment_also_of_a_retry")),
    ("min.cleanable.dirty.ratio", "0.01", Obeyed(COMPACTION, "partition_is_compacted_again_once_its_dirty_ratio_is_reached")),
    ("min.compaction.lag.ms", "5", Obeyed(COMPACTION, "records_younger_than_the_least_lag_supersede_nothing")),
    // Any value up to the quorum size is satisfied automatically. A single broker has a quorum of 1.
    ("min.insync.replicas", "2", Refused),
    ("preallocate", "true", Marked),
    ("remote.copy.lag.bytes", "5", Marked),
    ("remote.copy.lag.ms", "5", Marked),
    ("remote.log.copy.disable", "true", Marked),
    ("remote.log.delete.on.disable", "true", Marked),
    ("remote.storage.enable", "true", Warned),
    ("retention.bytes", "5", Obeyed("crates/log/src/tests/space.rs", "retention_by_size_keeps_at_least_the_configured_bytes")),
    ("retention.ms", "5", Obeyed(SPACE, "expired_and_deleted_records_free_their_space_beside_records_that_stay")),
    ("segment.bytes", "1048576", Marked),
    ("segment.index.bytes", "5", Marked),
    ("segment.jitter.ms", "5", Marked),
    ("segment.ms", "5", Obeyed(COMPACTION, "small_partition_is_compacted_within_the_active_segment_once_in_each_period")),
    ("unclean.leader.election.enable", "true", Refused),
];

/// Sets configs of the topic "orders". Returns the code and the message of a refusal.
fn set(world: &mut World, client: Client, configs: &[(&str, &str)]) -> Option<(ErrorCode, String)> {
    let configs = configs.iter().map(|(name, value)| ConfigChange::set(name, value)).collect();
    let changes = TopicChanges::default();
    let alter = TopicAlter { name: "orders".into(), changes, configs, timeout_ms: 0 };
    let reply = world.call(client, 1, &alter);
    (reply.kind == FrameKind::Error).then(|| (reply.error().code, reply.error().message))
}

#[test]
fn each_topic_config_of_kafka_is_obeyed_refused_or_marked() {
    let mut known: Vec<&str> = ConfigKey::all_of_kafka().map(ConfigKey::name).collect();
    known.sort_unstable();
    assert_eq!(known, KAFKA_CONFIGS.map(|(name, ..)| name));

    let mut world = World::new(1);
    let (client, _) = world.orders(1);
    for (name, value, fate) in KAFKA_CONFIGS {
        let refusal = set(&mut world, client, &[(name, value)]);
        let stored = world.describe(client, "orders").configs;
        let stored = stored.iter().find(|config| config.name == name).map(|config| &*config.value);
        assert_eq!(stored, refusal.is_none().then_some(value), "{name}");

        match (fate, refusal, NoEffect::of(name, value, false)) {
            (Obeyed(file, test), None, None) => {
                let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file);
                let source = std::fs::read_to_string(path).unwrap();
                assert!(source.contains(&format!("fn {test}() {{")), "{file} lacks {test}");
            }
            (Refused, Some((ErrorCode::InvalidConfig, message)), _) if message.contains(name) => {}
            (Marked, None, Some(NoEffect::Harmless(_))) => {}
            (Warned, None, Some(NoEffect::Costly(_))) => {}
            other => panic!("{name}: {other:?}"),
        }
    }
    assert_eq!(world.nodes[0].shard.view().topic("orders").unwrap().dirty_permille_min(), 10);
}

#[test]
fn value_that_an_earlier_release_has_stored_blocks_no_other_change() {
    let stored = [
        ("unclean.leader.election.enable", "true"),
        ("leader.replication.throttled.replicas", "0:1"),
        ("min.insync.replicas", "2"),
    ];
    let mut configs = TopicConfigs::default();
    for (name, value) in stored {
        configs.edit(&ConfigEdit::new(name, ConfigAction::Set, value).unwrap()).unwrap();
    }
    let mut state = State::default();
    let replica = LaneReplica { broker: BrokerId(1), directory: DirectoryId(0) };
    state.apply(&Command::Boot { lanes: vec![[replica].into()] });
    state.apply(&Command::TopicCreate { name: "orders".into(), configs, lanes: vec![LaneId(1)] });
    state.apply(&Command::Upgrade { version: 3 });
    let state = State::from_image(&state.image()).expect("stored values decode");

    let mut world = World::with(1, move |config| config.recovered_metadata = Some(state.clone()));
    let client = world.client(0);
    assert_eq!(set(&mut world, client, &[("retention.ms", "5")]), None);
    assert_eq!(set(&mut world, client, &[&stored[..], &[("retention.ms", "6")]].concat()), None);
    assert!(set(&mut world, client, &[(stored[1].0, "0:2")]).is_some());
}

#[test]
fn new_topic_gets_the_operators_retention_unless_it_has_its_own_or_none() {
    let month = Some(RETENTION_MS_DEFAULT);
    for (default, after_deletion) in [(Some(5_000), month), (None, None)] {
        let mut world =
            World::with(1, move |config| config.log.retention_ms = default.unwrap_or(0));
        let client = world.client(0);
        let (usual, month_text) = (TopicSettings::new(1), RETENTION_MS_DEFAULT.to_string());
        for (name, settings, config, expected) in [
            ("orders", usual, None, default),
            ("own", TopicSettings { retention_ms: Some(7), ..usual }, None, Some(7)),
            ("month", usual, Some(("retention.ms", month_text.as_str())), month),
            ("endless", TopicSettings::unlimited(1), None, None),
            ("compacted", usual, Some(("cleanup.policy", "compact")), None),
        ] {
            let config =
                config.map(|(name, value)| TopicConfig { name: name.into(), value: value.into() });
            let configs = config.into_iter().collect();
            world.call(
                client,
                1,
                &TopicCreate { name: name.into(), settings, configs, timeout_ms: 0 },
            );
            assert_eq!(world.describe(client, name).settings.retention_ms, expected, "{name}");
        }

        let configs = vec![ConfigChange::set("cleanup.policy", "compact,delete")];
        let changes = TopicChanges::default();
        world.call(
            client,
            1,
            &TopicAlter { name: "compacted".into(), changes, configs, timeout_ms: 0 },
        );
        assert_eq!(world.describe(client, "compacted").settings.retention_ms, default);

        let deletion =
            ConfigChange { action: ConfigAction::Delete, ..ConfigChange::set("retention.ms", "") };
        let (changes, configs) = (TopicChanges::default(), vec![deletion]);
        world.call(client, 1, &TopicAlter { name: "own".into(), changes, configs, timeout_ms: 0 });
        assert_eq!(world.describe(client, "own").settings.retention_ms, after_deletion);
    }
}

#[test]
fn message_limit_above_the_largest_batch_gets_a_warning() {
    let largest = corelog_base::limits::BODY_BYTES_HARD;
    let effects = [largest, largest + 1]
        .map(|bytes| NoEffect::of("max.message.bytes", &bytes.to_string(), false));
    assert!(matches!(effects, [None, Some(NoEffect::Costly(_))]));
}
