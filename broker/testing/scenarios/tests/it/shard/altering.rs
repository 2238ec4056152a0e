//! Tests changing a topic's retention and partition count while the broker is running.

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    CleanupPolicy, ConfigAction, ConfigChange, Offsets, OffsetsQuery, OffsetsReply, QueueConfigure,
    QueueDelete, QueueSettings, TopicAlter, TopicAlterReply, TopicChanges, TopicConfig, TopicInfo,
};

use super::data::{fetch_of, records};
use super::world::{Client, World, batch, codes, topic_create};

fn alter(world: &mut World, client: Client, changes: TopicChanges) -> TopicInfo {
    let frame = world.call(
        client,
        9,
        &TopicAlter { name: "orders".into(), changes, configs: Vec::new(), timeout_ms: 0 },
    );
    assert_eq!(frame.kind, FrameKind::TopicAlterReply, "{:?}", frame.error());
    TopicAlterReply::decode(&frame.control).unwrap().topic
}

fn log_start(world: &mut World, client: Client, partition: PartitionId) -> u64 {
    let partitions = vec![OffsetsQuery::bounds(partition)];
    world.ask(client, 8, &Offsets { partitions });
    OffsetsReply::decode(&world.take_one(client).control).unwrap().partitions[0].log_start.0
}

#[test]
fn altered_retention_applies_to_existing_data_on_every_shard() {
    let mut world = World::with(2, |config| {
        config.log.segment_bytes = 64 << 10;
        config.frame_bytes_max = 16 << 10;
    });
    let client = world.client(1);
    let topic = world.create_topic(client, "orders", 2);
    let text = "x".repeat(8_000);
    for place in &topic.places {
        for _ in 0..40 {
            world.commit(client, place.partition, &batch(&text, 1));
        }
    }
    world.pass(Nanos::from_secs(10));
    for place in &topic.places {
        assert_eq!(log_start(&mut world, client, place.partition), 0, "kept for ever so far");
    }
    let changes = TopicChanges { retention_bytes: Some(100_000), ..TopicChanges::default() };
    let altered = alter(&mut world, client, changes);
    assert_eq!(altered.settings.retention_bytes, Some(100_000));
    assert_eq!(altered.settings.retention_ms, None);
    world.pass(Nanos::from_secs(10));
    let mut starts = Vec::new();
    for place in &topic.places {
        let start = log_start(&mut world, client, place.partition);
        assert!((1..=28).contains(&start), "100,000 bytes stay, and are 12 records: {start}");
        starts.push(start);
    }
    let changes = TopicChanges { retention_bytes: Some(0), ..TopicChanges::default() };
    assert_eq!(alter(&mut world, client, changes).settings.retention_bytes, None);
    world.crash_and_restart(2);
    let client = world.client(0);
    let described = world.describe(client, "orders");
    assert_eq!(described.settings.retention_bytes, None);
    for (place, start) in topic.places.iter().zip(starts) {
        assert_eq!(log_start(&mut world, client, place.partition), start);
    }
}

#[test]
fn added_partitions_and_existing_records_survive_a_restart() {
    let mut world = World::new(2);
    let client = world.client(0);
    let before = world.create_topic(client, "orders", 2);
    world.create_topic(client, "between", 3);
    let old = before.places[1].partition;
    world.commit(client, old, &batch("old", 1));
    let changes = TopicChanges { partitions: Some(5), ..TopicChanges::default() };
    let after = alter(&mut world, client, changes);
    assert_eq!(after.settings.partitions, 5);
    assert_eq!(after.places[..2], before.places[..]);
    for (at, place) in after.places.iter().enumerate().skip(2) {
        let text = format!("new {at}");
        assert_eq!(world.commit(client, place.partition, &batch(&text, 1)).base_offset.0, 0);
    }
    world.crash_and_restart(1);
    let client = world.client(0);
    let described = world.describe(client, "orders");
    let ids = |topic: &TopicInfo| -> Vec<u32> {
        topic.places.iter().map(|place| place.partition.0).collect()
    };
    assert_eq!(ids(&described), ids(&after));
    let value = |world: &mut World, partition| {
        world.ask(client, 2, &fetch_of(&[(partition, 0)], 0, 1));
        records(&world.take_one(client))[0].1.clone()
    };
    assert_eq!(value(&mut world, old), [(0, "old".to_owned())]);
    for (at, place) in after.places.iter().enumerate().skip(2) {
        assert_eq!(value(&mut world, place.partition), [(0, format!("new {at}"))]);
    }
}

#[test]
fn invalid_topic_changes_are_refused_with_a_specific_error_and_change_nothing() {
    let mut world = World::new(2);
    let client = world.client(1);
    let before = world.create_topic(client, "orders", 2);
    let none = TopicChanges::default();
    let table = [
        ("other", none, ErrorCode::UnknownTopic),
        ("", none, ErrorCode::UnknownTopic),
        ("orders", TopicChanges { partitions: Some(1), ..none }, ErrorCode::InvalidConfig),
        ("orders", TopicChanges { partitions: Some(0), ..none }, ErrorCode::InvalidConfig),
        ("orders", TopicChanges { partitions: Some(10_001), ..none }, ErrorCode::InvalidConfig),
        ("orders", TopicChanges { retention_ms: Some(u64::MAX), ..none }, ErrorCode::InvalidConfig),
    ];
    for (name, changes, code) in table {
        world.ask(
            client,
            1,
            &TopicAlter { name: name.into(), changes, configs: Vec::new(), timeout_ms: 0 },
        );
        assert_eq!(codes(&world.take(client)), [(1, code)], "{name} {changes:?}");
    }
    assert_eq!(alter(&mut world, client, none), before);
}

/// Returns the reason if the change is refused because it would move keys.
fn key_refusal(world: &mut World, client: Client, changes: TopicChanges) -> Option<String> {
    let reply = world.call(
        client,
        9,
        &TopicAlter { name: "orders".into(), changes, configs: Vec::new(), timeout_ms: 0 },
    );
    let error = (reply.kind == FrameKind::Error).then(|| reply.error())?;
    assert_eq!(error.code, ErrorCode::KeysWouldMove);
    Some(error.message)
}

fn grow_to(partitions: u32) -> TopicChanges {
    TopicChanges { partitions: Some(partitions), ..TopicChanges::default() }
}

#[test]
fn compaction_and_added_partitions_go_together_only_by_force() {
    let mut world = World::new(1);
    let (client, _) = world.orders(2);
    let mut compact = TopicChanges::default();
    compact.cleanup.policy = Some(CleanupPolicy::Compact);
    let mut refusal = |changes| key_refusal(&mut world, client, changes);
    assert!(refusal(TopicChanges { partitions: Some(3), ..compact }).is_some());
    assert_eq!(refusal(grow_to(3)), None);
    assert!(refusal(compact).unwrap().contains("partitions were added"));
    assert_eq!(refusal(TopicChanges { force: true, ..compact }), None);
    assert!(refusal(grow_to(4)).unwrap().contains("compacted topic"));
    assert_eq!(refusal(TopicChanges { partitions: Some(3), ..compact }), None, "nothing changes");
    assert_eq!(refusal(TopicChanges { force: true, ..grow_to(4) }), None);
    assert_eq!(world.describe(client, "orders").places.len(), 4);
}

#[test]
fn partitions_are_not_added_while_a_queue_is_ordered_by_key() {
    let mut world = World::new(2);
    let (client, partitions) = world.orders(2);
    let (partition, queue) = (partitions[0], String::from("q"));
    let settings = Some(QueueSettings { order_by_key: true, ..QueueSettings::default() });
    let create = QueueConfigure { partition, queue: queue.clone(), settings, ..Default::default() };
    assert_eq!(world.call(client, 1, &create).error().code, ErrorCode::Recovering);
    assert_eq!(world.call(client, 1, &create).kind, FrameKind::QueueDescribeReply);
    assert!(key_refusal(&mut world, client, grow_to(3)).unwrap().contains("order by key"));
    world.crash_and_restart(2);
    let client = world.client(0);
    assert!(key_refusal(&mut world, client, grow_to(3)).is_some());
    // The first request loads the queue, and may be refused while it loads.
    world.call(client, 1, &QueueDelete { partition, queue: queue.clone(), forget: false });
    world.pass(Nanos::from_secs(1));
    world.call(client, 1, &QueueDelete { partition, queue, forget: false });
    world.pass(Nanos::from_secs(1));
    assert_eq!(key_refusal(&mut world, client, grow_to(3)), None);
}

#[test]
fn configs_by_name_are_changed_together_or_not_at_all() {
    let mut world = World::new(2);
    let client = world.client(1);
    world.create_topic(client, "orders", 1);
    let request = |second: ConfigChange| TopicAlter {
        name: "orders".into(),
        changes: TopicChanges::default(),
        configs: vec![ConfigChange::set("retention.bytes", "0"), second],
        timeout_ms: 0,
    };
    for (name, value) in [("unknown", "1"), ("segment.ms", "x"), ("min.insync.replicas", "2")] {
        let frame = world.call(client, 9, &request(ConfigChange::set(name, value)));
        assert_eq!(codes(&[frame]), [(9, ErrorCode::InvalidConfig)], "{name}");
    }
    assert_eq!(alter(&mut world, client, TopicChanges::default()).settings.retention_bytes, None);

    world.call(client, 9, &request(ConfigChange::set("segment.ms", "5")));
    let changes = TopicChanges { retention_ms: Some(60_000), ..TopicChanges::default() };
    let topic = alter(&mut world, client, changes);
    assert_eq!(topic.settings.retention_bytes, Some(1));
    let configs: Vec<_> =
        topic.configs.iter().map(|config| (&*config.name, &*config.value)).collect();
    assert_eq!(configs, [("retention.ms", "60000"), ("retention.bytes", "0"), ("segment.ms", "5")]);
}

#[test]
fn refusal_names_the_config_that_is_wrong() {
    let mut world = World::new(2);
    let client = world.client(1);
    world.create_topic(client, "orders", 1);

    let appended =
        ConfigChange { action: ConfigAction::Append, ..ConfigChange::set("flush.ms", "5") };
    for wrong in
        [ConfigChange::set("retension.bytes", "5"), ConfigChange::set("flush.ms", "x"), appended]
    {
        let configs = vec![ConfigChange::set("retention.ms", "5"), wrong.clone()];
        let changes = TopicChanges::default();
        let alter = TopicAlter { name: "orders".into(), changes, configs, timeout_ms: 0 };
        let error = world.call(client, 1, &alter).error();
        assert_eq!(error.code, ErrorCode::InvalidConfig);
        assert_eq!(error.message.matches(&wrong.name).count(), 1, "{error:?}");
    }

    // These refusals come from shard 0.
    let changes = TopicChanges { retention_ms: Some(u64::MAX), ..TopicChanges::default() };
    let alter = TopicAlter { name: "orders".into(), changes, configs: Vec::new(), timeout_ms: 0 };
    let error = world.call(client, 2, &alter).error();
    assert!(error.message.starts_with("the retention by age"), "{error:?}");

    let mut create = topic_create("new", 1);
    create.configs.push(TopicConfig { name: "beside".into(), value: "odrers".into() });
    let error = world.call(client, 2, &create).error();
    assert!(error.message.contains("odrers"), "{error:?}");
}
