//! Some topics fill their disk space quota, while other topics are still served.

use std::sync::Arc;

use corelog_base::io::time::Nanos;
use corelog_health::observation::Depth;
use corelog_health::{Condition, Evaluator, Reporter};
use corelog_kafka::KafkaError;
use corelog_protocol::access::{Pattern, Quota, QuotaEntity, QuotaKind};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, Offset, PartitionId};
use corelog_protocol::message::{
    AccessChange, AccessEdit, AckAction, DeleteRecords, QueueAck, QueueConfigure, QueueFetch,
    QueueFetchReply, QueueSettings,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::event::Event;
use corelog_sim::scene::{Client, World, batch, batch_of, kafka_produce, produce};

const INVENTORY: Depth = Depth::Inventory { groups_max: 0 };

/// A broker without a key, whose topics `logs*` may keep 100,000 bytes.
struct Scene {
    world: World,
    client: Client,
    reporter: Reporter,
    evaluator: Evaluator,
}

impl Scene {
    fn new(shards: u16) -> Self {
        let mut world = World::with(shards, |config| config.log.lanes_per_shard = 1);
        let client = world.client(0);
        let mut scene =
            Self { world, client, reporter: Reporter::default(), evaluator: Evaluator::default() };
        scene.set_limit(100_000);
        scene
    }

    fn set_limit(&mut self, limit: u64) {
        let entity = QuotaEntity::Topics(Pattern::from_text("logs*"));
        let edits = vec![AccessEdit::SetQuota(Quota { entity, kind: QuotaKind::Disk, limit })];
        let reply = self.world.call(self.client, 1, &AccessChange { edits });
        assert_eq!(reply.kind, FrameKind::AccessChangeReply, "{:?}", reply.error());
    }

    fn create(&mut self, name: &str) -> PartitionId {
        self.world.create_topic(self.client, name, 1).places[0].partition
    }

    fn send(&mut self, partition: PartitionId, batch: &[u8]) -> Result<Offset, ErrorCode> {
        self.world.send(self.client, &produce(partition, Durability::QuorumDurable, 1, batch));
        self.world.take_one(self.client).offset()
    }

    /// Runs one evaluation of the driver's monitor. Returns the problem reported for the quota.
    fn evaluate(&mut self, depth: Depth) -> Option<Condition> {
        self.world.pass(Nanos::from_secs(1));
        let now = self.world.now;
        let nodes = self.world.nodes.iter_mut();
        let mut shards: Vec<_> =
            nodes.map(|node| node.shard.observe(now, &mut node.memory, depth)).collect();
        let facts = shards[0].cluster.take().unwrap();
        self.evaluator.evaluate(&facts, self.reporter.report(&facts, shards));

        for shard in 0..self.world.nodes.len() {
            let quotas = Arc::clone(self.evaluator.disk_quotas());
            self.world.tell(shard, Event::DiskQuotasMeasured { quotas });
        }
        self.world.run();

        let conditions = [Condition::DiskQuotaFull, Condition::DiskQuotaNearlyFull];
        conditions.into_iter().find(|condition| self.evaluator.count(*condition) > 0)
    }
}

#[test]
fn full_disk_quota_refuses_only_its_topics_until_records_are_deleted() {
    let mut scene = Scene::new(2);
    let [first, second, other] = ["logs", "logs-b", "orders"].map(|name| scene.create(name));
    let text = "x".repeat(42_000);
    let large = batch(&text, 1);
    for partition in [first, other, other] {
        scene.send(partition, &large).unwrap();
    }
    assert_eq!(scene.evaluate(INVENTORY), None);

    // Growth shows up in the next evaluation, even without an inventory.
    scene.send(second, &large).unwrap();
    assert_eq!(scene.evaluate(Depth::Lanes), Some(Condition::DiskQuotaNearlyFull));
    let idempotent = batch_of((1, 0, 0), &text, 1);
    assert_eq!(scene.send(second, &idempotent), Ok(Offset(1)));
    assert_eq!(scene.evaluate(Depth::Lanes), Some(Condition::DiskQuotaFull));

    assert_eq!(scene.send(first, &large), Err(ErrorCode::LimitReached));
    assert_eq!(scene.send(second, &idempotent), Ok(Offset(1)), "a retry learns that it is stored");
    assert_eq!(scene.send(other, &large), Ok(Offset(2)));
    let kafka = scene.world.connect_kafka(0);
    let response = scene.world.kafka_call(kafka, 9, &kafka_produce("logs-b", 0, &large));
    assert_eq!(
        response.responses[0].partition_responses[0].error_code,
        KafkaError::POLICY_VIOLATION
    );

    let trim = DeleteRecords { partition: second, before: Offset(2), timeout_ms: 0 };
    scene.world.call(scene.client, 1, &trim);
    assert_eq!(scene.evaluate(INVENTORY), None);
    assert_eq!(scene.send(first, &large), Ok(Offset(1)));
}

#[test]
fn raised_disk_quota_takes_effect_before_the_next_measurement() {
    let mut scene = Scene::new(1);
    let partition = scene.create("logs");
    scene.set_limit(1);
    scene.send(partition, &batch("x", 1)).unwrap();
    scene.evaluate(INVENTORY);
    assert_eq!(scene.send(partition, &batch("x", 1)), Err(ErrorCode::LimitReached));

    scene.set_limit(100_000);
    assert_eq!(scene.send(partition, &batch("x", 1)), Ok(Offset(1)));
}

#[test]
fn use_of_another_broker_counts_unless_it_knows_other_leaders() {
    let mut scene = Scene::new(1);
    let partition = scene.create("logs");
    scene.send(partition, &batch(&"x".repeat(60_000), 1)).unwrap();
    let node = &mut scene.world.nodes[0];
    let mut observed = node.shard.observe(scene.world.now, &mut node.memory, INVENTORY);
    let mut facts = observed.cluster.take().unwrap();
    let own = scene.reporter.report(&facts, vec![observed]);

    let peer = BrokerId(2);
    facts.brokers.push((peer, None));
    facts.linked.push(peer);
    for (epochs_ahead, findings) in [(0, 1), (1, 0)] {
        let mut report = own.clone();
        report.led_bytes.epoch_sum += epochs_ahead;
        facts.reports = vec![(peer, (facts.now.wall, report.encode()))];
        scene.evaluator.evaluate(&facts, own.clone());
        assert_eq!(scene.evaluator.count(Condition::DiskQuotaFull), findings);
    }
}

#[test]
fn dead_letter_waits_while_the_quota_of_its_topic_is_full() {
    let mut scene = Scene::new(1);
    let [partition, dead] = ["jobs", "logs.dead"].map(|name| scene.create(name));
    scene.set_limit(1);
    for partition in [partition, dead] {
        scene.send(partition, &batch("x", 1)).unwrap();
    }

    // The first request starts the replay of the queues.
    let settings =
        Some(QueueSettings { dead_letter_topic: "logs.dead".into(), ..Default::default() });
    let configure = QueueConfigure { partition, queue: "q".into(), settings, ..Default::default() };
    for _ in 0..2 {
        scene.world.ask(scene.client, 1, &configure);
        scene.evaluate(INVENTORY);
        scene.world.take(scene.client);
    }

    let fetch = QueueFetch { partition, queue: "q".into(), records_max: 1, ..Default::default() };
    let lease =
        QueueFetchReply::decode(&scene.world.call(scene.client, 1, &fetch).control).unwrap().lease;
    let acks = vec![QueueAck { lease, count: 1, action: AckAction::Reject, ..Default::default() }];
    scene.world.call(scene.client, 1, &QueueFetch { acks, records_max: 0, ..fetch });
    for (limit, dead_letters) in [(1, 0), (100_000, 1)] {
        scene.set_limit(limit);
        scene.world.pass(Nanos::from_secs(3));
        assert_eq!(scene.world.counter(0, "queue_dead_letters"), dead_letters);
    }
}
