//! Tests dead-letter topics that cannot accept the dead letters, whether that is known when the queue is configured or
//! only later.

use corelog_base::io::time::Nanos;
use corelog_health::report::Fault;
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchBuilder, Header, NewRecord};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    AckAction, CleanupPolicy, ConfigChange, Offsets, OffsetsQuery, OffsetsReply, QueueAck,
    QueueConfigure, QueueDescribe, QueueDescribeReply, QueueFetch, QueueFetchReply, QueueSettings,
    Status, StatusReply, TopicAlter, TopicChanges,
};
use corelog_sim::scene::{Client, World, batch, topic_create};

/// One shard with two lanes, and the topic "orders" with a partition in each. Each partition has one job without a key.
struct Scene {
    world: World,
    client: Client,
    partitions: Vec<PartitionId>,
}

impl Scene {
    fn new() -> Self {
        let mut world = World::with(1, |config| config.log.lanes_per_shard = 2);
        let (client, partitions) = world.orders(2);
        for partition in &partitions {
            world.commit(client, *partition, &batch("job", 1));
        }
        Self { world, client, partitions }
    }

    fn create_topic(&mut self, name: &str, partitions: u32, policy: CleanupPolicy) {
        let mut settings = topic_create(name, partitions).settings;
        settings.cleanup.policy = policy;
        self.world.create_topic_with(self.client, name, settings);
    }

    fn alter_topic(&mut self, name: &str, change: impl FnOnce(&mut TopicChanges)) {
        let mut changes = TopicChanges::default();
        change(&mut changes);
        let alter = TopicAlter { name: name.into(), changes, configs: Vec::new(), timeout_ms: 0 };
        assert_eq!(self.world.call(self.client, 1, &alter).kind, FrameKind::TopicAlterReply);
    }

    /// Configures the queue in both partitions. Returns their errors.
    fn configure(&mut self, dead_letter_topic: &str, replace: bool) -> Vec<ErrorCode> {
        let mut errors = Vec::new();
        for &partition in &self.partitions {
            let dead_letter_topic = dead_letter_topic.into();
            let settings = Some(QueueSettings { dead_letter_topic, ..QueueSettings::default() });
            let queue = "q".into();
            let request =
                QueueConfigure { partition, queue, settings, replace, ..QueueConfigure::default() };
            let reply = self.world.call(self.client, 1, &request);
            if reply.kind == FrameKind::Error {
                // Stop at the first error and skip the remaining partitions, as a client does.
                errors.push(reply.error().code);
                break;
            }
        }
        errors
    }

    fn reject_both_jobs(&mut self) {
        for &partition in &self.partitions {
            let fetch = QueueFetch { partition, queue: "q".into(), ..QueueFetch::default() };
            let reply =
                self.world.call(self.client, 1, &QueueFetch { records_max: 1, ..fetch.clone() });
            let QueueFetchReply { lease, records, .. } =
                QueueFetchReply::decode(&reply.control).unwrap();
            let (first, action) = (records[0].offset, AckAction::Reject);
            let acks = vec![QueueAck { lease, first, count: 1, action, ..QueueAck::default() }];
            self.world.call(self.client, 1, &QueueFetch { acks, ..fetch });
        }
    }

    /// Waits, then checks how many jobs are still waiting for their dead letter. The other jobs must have one.
    fn assert_waiting(&mut self, dead_letter_topic: &str, expected: u64) {
        self.world.pass(Nanos::from_secs(10));
        let (mut rejecting, mut letters) = (0, 0);
        for &partition in &self.partitions {
            let reply =
                self.world.call(self.client, 1, &QueueDescribe { partition, ..Default::default() });
            rejecting += QueueDescribeReply::decode(&reply.control).unwrap().queues[0].rejecting;
        }
        for place in self.world.describe(self.client, dead_letter_topic).places {
            letters += self.world.committed_end(self.client, place.partition);
        }
        assert_eq!((rejecting, letters), (expected, 2 - expected));
        let status = self.world.call(self.client, 1, &Status::default());
        let stalled = StatusReply::decode(&status.control).unwrap().total("queues_stalled");
        assert_eq!(stalled, Some(expected));
    }

    fn partition_count(&mut self, topic: &str) -> usize {
        self.world.describe(self.client, topic).places.len()
    }
}

#[test]
fn unfit_dead_letter_topic_is_refused_before_any_partition_has_the_queue() {
    let mut scene = Scene::new();
    scene.create_topic("compacted.dead", 2, CleanupPolicy::Compact);
    scene.create_topic("users", 1, CleanupPolicy::Delete);
    for topic in ["compacted.dead", "users"] {
        assert_eq!(scene.configure(topic, false), [ErrorCode::InvalidConfig], "{topic}");
    }
    assert_eq!(scene.configure("orders.dead", false), []);
    assert_eq!(scene.configure("users", true), [ErrorCode::InvalidConfig]);
    assert_eq!(scene.configure("users", false), [], "an existing queue ignores these settings");
}

#[test]
fn topic_that_forbids_dead_letters_gets_none() {
    let mut scene = Scene::new();
    scene.create_topic("orders.dead", 2, CleanupPolicy::Delete);
    let enable = |scene: &mut Scene, value| {
        let configs = vec![ConfigChange::set("errors.deadletterqueue.group.enable", value)];
        let changes = TopicChanges::default();
        let alter = TopicAlter { name: "orders.dead".into(), changes, configs, timeout_ms: 0 };
        scene.world.call(scene.client, 1, &alter);
    };
    enable(&mut scene, "false");
    assert_eq!(scene.configure("orders.dead", false), [ErrorCode::InvalidConfig]);

    enable(&mut scene, "true");
    assert_eq!(scene.configure("orders.dead", false), []);
    enable(&mut scene, "false");
    scene.reject_both_jobs();
    scene.assert_waiting("orders.dead", 2);
}

#[test]
fn rejected_jobs_wait_while_their_dead_letter_topic_is_compacted() {
    let mut scene = Scene::new();
    scene.create_topic("orders.dead", 1, CleanupPolicy::Delete);
    assert_eq!(scene.configure("orders.dead", false), []);
    scene.alter_topic("orders.dead", |changes| {
        changes.cleanup.policy = Some(CleanupPolicy::Compact)
    });
    scene.reject_both_jobs();
    scene.assert_waiting("orders.dead", 2);
    assert_eq!(scene.partition_count("orders.dead"), 1);

    scene
        .alter_topic("orders.dead", |changes| changes.cleanup.policy = Some(CleanupPolicy::Delete));
    scene.assert_waiting("orders.dead", 0);
    assert_eq!(scene.partition_count("orders.dead"), 2);
}

#[test]
fn topic_created_after_the_queue_is_not_grown_and_its_job_waits_through_a_restart() {
    let mut scene = Scene::new();
    assert_eq!(scene.configure("users", false), []);
    scene.create_topic("users", 1, CleanupPolicy::Delete);
    scene.reject_both_jobs();
    scene.assert_waiting("users", 1);
    assert_eq!(scene.partition_count("users"), 1);

    scene.world.crash_and_restart(1);
    scene.client = scene.world.client(0);
    scene.alter_topic("users", |changes| changes.partitions = Some(2));
    // A request reloads its partition's queues, and may be refused while they load.
    for &partition in &scene.partitions {
        scene.world.call(scene.client, 1, &QueueDescribe { partition, ..Default::default() });
    }
    scene.assert_waiting("users", 0);
}

#[test]
fn missing_dead_letter_topic_of_any_name_is_created_for_all_lanes() {
    let mut scene = Scene::new();
    assert_eq!(scene.configure("failures", false), []);
    scene.reject_both_jobs();
    scene.assert_waiting("failures", 0);
}

#[test]
fn existing_queue_reaches_a_new_partition_that_its_dead_letter_topic_cannot_serve() {
    let mut world = World::with(1, |config| config.log.lanes_per_shard = 4);
    let client = world.client(0);
    let first = world.create_topic(client, "orders", 1).places[0].partition;
    // New partitions are assigned to lanes round-robin, so the dead-letter topic gets the first partition's lane.
    world.create_topic(client, "filler", 3);
    world.create_topic(client, "failed", 1);
    let create = |partition| {
        let settings =
            Some(QueueSettings { dead_letter_topic: "failed".into(), ..QueueSettings::default() });
        QueueConfigure { partition, queue: "q".into(), settings, ..QueueConfigure::default() }
    };
    assert_eq!(world.call(client, 1, &create(first)).kind, FrameKind::QueueDescribeReply);
    let changes = TopicChanges { partitions: Some(4), ..TopicChanges::default() };
    world.call(
        client,
        2,
        &TopicAlter { name: "orders".into(), changes, configs: Vec::new(), timeout_ms: 0 },
    );
    let places = world.describe(client, "orders").places;
    assert_eq!(places.len(), 4);
    for place in &places[1..] {
        assert_eq!(
            world.call(client, 3, &create(place.partition)).kind,
            FrameKind::QueueDescribeReply
        );
    }
}

#[test]
fn retention_waits_for_an_unfinished_job_even_if_no_worker_runs() {
    let mut scene = Scene::new();
    scene.configure("", false);
    scene.alter_topic("orders", |changes| changes.retention_ms = Some(60_000));
    let log_start = |scene: &mut Scene| {
        let query = Offsets { partitions: vec![OffsetsQuery::bounds(scene.partitions[0])] };
        let reply = scene.world.call(scene.client, 1, &query);
        OffsetsReply::decode(&reply.control).unwrap().partitions[0].log_start.0
    };
    let holds_retention = |scene: &mut Scene| {
        scene
            .world
            .consumer_faults()
            .iter()
            .any(|fault| matches!(fault, Fault::QueueHoldsRetention { .. }))
    };

    scene.world.crash_and_restart(1);
    scene.world.pass(Nanos::from_secs(120));
    scene.client = scene.world.client(0);
    assert!(holds_retention(&mut scene));
    assert_eq!(log_start(&mut scene), 0);

    scene.reject_both_jobs();
    scene.world.pass(Nanos::from_secs(5));
    assert!(!holds_retention(&mut scene));
    assert_eq!(log_start(&mut scene), 1);
}

#[test]
fn retention_waits_for_a_queue_that_has_not_reached_an_added_partition() {
    let mut scene = Scene::new();
    scene.configure("", false);
    scene.reject_both_jobs();
    scene.alter_topic("orders", |changes| {
        (changes.partitions, changes.retention_ms) = (Some(3), Some(60_000))
    });
    let added = scene.world.describe(scene.client, "orders").places[2].partition;
    scene.world.commit(scene.client, added, &batch("job", 1));
    scene.world.pass(Nanos::from_secs(120));
    assert!(matches!(
        scene.world.consumer_faults()[..],
        [Fault::QueueHoldsRetention { index: 2, .. }]
    ));

    // This fails if the job is gone.
    scene.partitions = vec![added];
    scene.configure("", false);
    scene.reject_both_jobs();
    scene.world.pass(Nanos::from_secs(5));
    assert_eq!(scene.world.consumer_faults(), []);
}

#[test]
fn retention_keeps_a_job_that_was_too_large_for_its_dead_letter() {
    let mut world = World::with(1, |config| config.memory_bytes = 8 << 20);
    let (client, partitions) = world.orders(1);
    let partition = partitions[0];
    let mut job = BatchBuilder::new(1 << 20, 1);
    let headers = vec![Header { name: "h", value: None }; 40_000];
    job.push(&NewRecord { timestamp: 0, key: None, value: None, headers: &headers }).unwrap();
    world.commit(client, partition, &job.take(Vec::new()));

    let mut scene = Scene { world, client, partitions };
    scene.configure("orders.dead", false);
    let fetch = QueueFetch { partition, queue: "q".into(), records_max: 1, ..Default::default() };
    scene.world.call(client, 1, &fetch);
    scene.alter_topic("orders", |changes| changes.retention_ms = Some(60_000));
    scene.world.pass(Nanos::from_secs(120));

    let letters = scene.world.describe(client, "orders.dead").places[0].partition;
    assert_eq!(scene.world.committed_end(client, letters), 1);
    let reply =
        scene.world.call(client, 1, &Offsets { partitions: vec![OffsetsQuery::bounds(partition)] });
    assert_eq!(OffsetsReply::decode(&reply.control).unwrap().partitions[0].log_start.0, 0);
}
