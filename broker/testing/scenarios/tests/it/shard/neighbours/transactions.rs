//! Tests the transaction and producer tables, and ownership of producer ids.

use corelog_base::io::connection::{CertificateNames, Transport};
use corelog_base::io::time::{Nanos, Wall};
use corelog_health::report::{CrowdingCause, Fault};
use corelog_protocol::access::{self, Pattern, Principal, Quota, QuotaKind, ResourceKind, Rule};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    AccessEdit, Hello, Message, TRANSACTIONS_TOPIC, TopicConfig, TopicCreate, TopicDelete,
    TopicDescribe, TopicSettings, TransactionInit, TransactionWrite,
};
use corelog_protocol::produce::Produce;
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::ShardConfig;
use corelog_sim::scene::{
    Client, Frame, World, batch_of, produce, produce_with, security, topic_create,
};

use crate::shard::transactions::producer::Producer;
use crate::shard::transactions::scene::{Connection, MOMENT, Scene};

const DURABLE: Durability = Durability::QuorumDurable;
/// With this segment size, a lane remembers 39 producer entries.
const SEGMENT_BYTES: u64 = 64 << 10;

/// A broker with a key and one lane. The user "shop" may write the topic "orders", and "other" also the topic "own".
/// Both may use transactional ids that begin with their name, or with "shared".
struct Users {
    world: World,
    shop: Client,
    other: Client,
    orders: PartitionId,
    own: PartitionId,
}

impl Users {
    fn with(config: impl Fn(&mut ShardConfig) + 'static) -> Self {
        let mut world = World::with(1, move |shard| {
            shard.security = Some(security());
            shard.log.lanes_per_shard = 1;
            shard.log.segment_bytes = SEGMENT_BYTES;
            config(shard);
        });

        let superuser = world.superuser(0);
        let [orders, own] = ["orders", "own"]
            .map(|name| world.create_topic(superuser, name, 1).places[0].partition);
        world.call(superuser, 1, &TopicDescribe { name: TRANSACTIONS_TOPIC.into() });
        world.pass(MOMENT);

        let rules = [
            ("shop", ResourceKind::Topic, "orders"),
            ("shop", ResourceKind::TransactionalId, "shop*"),
            ("shop", ResourceKind::TransactionalId, "shared*"),
            ("other", ResourceKind::Topic, "*"),
            ("other", ResourceKind::TransactionalId, "other*"),
            ("other", ResourceKind::TransactionalId, "shared*"),
        ];
        world.change_access(&rules.map(|(user, kind, names)| {
            let names = Pattern::from_text(names);
            AccessEdit::AddRule(Rule::allow(principal(user), access::Operation::Write, kind, names))
        }));

        let [shop, other] = ["shop", "other"].map(|user| log_in(&mut world, user));
        Self { world, shop, other, orders, own }
    }

    /// Restarts twice, so that the state comes once from the entries, and once from a checkpoint.
    fn restart(&mut self) {
        for _ in 0..2 {
            self.world.crash_and_restart(1);
            self.world.pass(Nanos::from_secs(1));
        }
        [self.shop, self.other] = ["shop", "other"].map(|user| log_in(&mut self.world, user));
    }

    /// No time passes, so this fails if the request has to wait for another one.
    fn call(&mut self, client: Client, request: &impl Message) -> Result<Frame, ErrorCode> {
        let reply = self.world.call(client, 1, request);
        if reply.kind == FrameKind::Error { Err(reply.error().code) } else { Ok(reply) }
    }

    fn init(&mut self, client: Client, id: &str) -> Result<Producer, ErrorCode> {
        let init = TransactionInit { id: id.into(), timeout_ms: 600_000, ..Default::default() };
        let mut producer = Producer::default();
        producer.name = id.into();
        producer.adopt(&self.call(client, &init)?);
        Ok(producer)
    }

    /// Writes to "orders".
    fn write(&mut self, client: Client, producer: &mut Producer) -> Result<(), ErrorCode> {
        self.call(client, &producer.write(&[(self.orders, "record")])).map(drop)
    }

    #[track_caller]
    fn write_and_commit(&mut self, client: Client, producer: &mut Producer) {
        self.write(client, producer).unwrap();
        producer.adopt(&self.call(client, &producer.end(true)).unwrap());
    }

    /// Sends the first batch of an idempotent producer as a retry.
    fn produce(&mut self, client: Client, id: u64) -> Result<Offset, ErrorCode> {
        let head = Produce { sent_before: true, ..Produce::new(self.orders, DURABLE) };
        self.world.send(client, &produce_with(head, 1, &batch_of((id, 0, 0), "record", 1)));
        self.world.take_one(client).offset()
    }
}

fn principal(user: &str) -> Principal {
    Principal::certificate(&format!("CN={user}")).unwrap()
}

fn log_in(world: &mut World, user: &str) -> Client {
    let certificate = Transport::ClientCertificate {
        names: CertificateNames::for_test(&format!("CN={user}")),
        expires_at: Wall(i64::MAX),
    };
    let client = world.connect_with(0, certificate);
    world.call(client, 1, &Hello::new("test")).login().unwrap();
    client
}

fn atomic(id: u64, atomic_number: u64, partition: PartitionId) -> TransactionWrite {
    TransactionWrite { atomic_number, ..Producer::atomic(id).write(&[(partition, "record")]) }
}

/// The account, topic and cause that are reported to the health checks.
fn crowding(world: &mut World) -> Option<(String, String, CrowdingCause)> {
    world.consumer_faults().into_iter().find_map(|fault| match fault {
        Fault::TransactionsCrowd { account, topic, cause, .. } => {
            Some((account.into(), topic.into(), cause))
        }
        _ => None,
    })
}

/// Both producers have one account, as two programs on a host with the default client id do.
#[test]
fn aborts_hold_up_only_their_own_topic() {
    let mut lagging = TopicSettings::compacted(3);
    lagging.cleanup.lag_ms_min = 86_400_000;

    for (settings, cause) in [
        (lagging, CrowdingCause::CompactionLag),
        (TopicSettings::unlimited(3), CrowdingCause::Purge),
    ] {
        let mut scene = Scene::with(TopicSettings::unlimited(3), |config| {
            config.transactions.lane_items_max = 64
        });
        let quiet = scene.partitions[1];
        let wide = scene.create(&TopicCreate { settings, ..topic_create("wide", 3) })[1];
        if cause == CrowdingCause::Purge {
            scene.fail_over(2);
        }

        let [mut careless, mut victim] =
            ["careless", "victim"].map(|name| scene.init(name, 60_000));
        let refusal = (0..100).find_map(|_| {
            let result = scene.try_write(&mut careless, wide, "k=aborted");
            scene.abort(&mut careless);
            result.err()
        });
        assert_eq!(refusal, Some(ErrorCode::TransactionBusy));

        let leader = scene.leader(wide);
        scene.cluster.kill(leader);
        scene.restart(leader);
        scene.write(&mut victim, quiet, "committed");
        scene.commit(&mut victim);
        scene.assert_settled(quiet, &["committed"]);

        assert_eq!(scene.try_write(&mut careless, wide, "k=more"), Err(ErrorCode::TransactionBusy));
        let leader = scene.leader(wide);
        let (_, topic, reported) = crowding(scene.cluster.world(leader)).unwrap();
        assert_eq!((topic.as_str(), reported), ("wide", cause));
    }
}

#[test]
fn aborted_atomic_writes_hold_up_only_their_user_until_their_topic_is_deleted() {
    let mut users = Users::with(|config| config.transactions.lane_items_max = 64);
    let superuser = users.world.superuser(0);
    let mut lagging = TopicSettings::compacted(2);
    lagging.cleanup.lag_ms_min = 365 * 86_400_000;
    let places = users.world.create_topic_with(superuser, "table", lagging).places;

    // The last batch is too large for its topic, so the lane has stored the first two when it aborts.
    let configs = vec![TopicConfig { name: "max.message.bytes".into(), value: "1000".into() }];
    users.call(superuser, &TopicCreate { configs, ..topic_create("small", 1) }).unwrap();
    let small = users.world.describe(superuser, "small").places[0].partition;
    let large = format!("k={}", "x".repeat(2_000));
    let records = [(places[0].partition, "k=a"), (places[1].partition, "k=b"), (small, &large)];
    let abort = |users: &mut Users, id| {
        let write = TransactionWrite { atomic_number: 1, ..Producer::atomic(id).write(&records) };
        users.call(users.other, &write).unwrap_err()
    };
    assert_eq!(abort(&mut users, 1), ErrorCode::BatchTooLarge);
    (2..100).for_each(|id| _ = abort(&mut users, id));

    users.restart();
    assert_ne!(abort(&mut users, 100), ErrorCode::BatchTooLarge, "the user has no room");
    let expected =
        (principal("other").as_str().into(), "table".into(), CrowdingCause::CompactionLag);
    assert_eq!(crowding(&mut users.world), Some(expected));
    let mut victim = users.init(users.shop, "shop").unwrap();
    users.write_and_commit(users.shop, &mut victim);
    users.call(users.shop, &atomic(200, 1, users.orders)).unwrap();

    let superuser = users.world.superuser(0);
    users.call(superuser, &TopicDelete { purge: true, ..TopicDelete::of("table") }).unwrap();
    users.world.pass(Nanos::from_secs(301));
    assert_eq!(crowding(&mut users.world), None);
    users.call(users.other, &atomic(101, 1, users.own)).unwrap();
}

#[test]
fn open_transactions_of_one_account_leave_room_in_the_same_topic() {
    let mut users = Users::with(|config| config.transactions.lane_items_max = 32);
    let refusal = (0..32).find_map(|number| {
        let mut producer = users.init(users.other, &format!("other-{number}")).unwrap();
        users.write(users.other, &mut producer).err()
    });
    assert_eq!(refusal, Some(ErrorCode::TransactionBusy));

    users.restart();
    let mut victim = users.init(users.shop, "shop").unwrap();
    users.write_and_commit(users.shop, &mut victim);
    let expected = (principal("other").as_str().into(), "orders".into(), CrowdingCause::Open);
    assert_eq!(crowding(&mut users.world), Some(expected));
}

#[test]
fn waiting_writes_of_one_account_leave_memory_for_another() {
    let mut users = Users::with(|config| config.memory_bytes = 16 << 20);
    let mut victim = users.init(users.shop, "shop").unwrap();
    users.write(users.shop, &mut victim).unwrap();

    // These writes wait, since the victim has a transaction open under their id.
    let large = format!("k={}", "x".repeat(30_000));
    let mut blocked = Producer::atomic(victim.id.0).write(&[(users.own, &large)]);
    blocked.atomic_number = 1;
    for client in [(); 6].map(|()| log_in(&mut users.world, "other")) {
        (0..100).for_each(|correlation| users.world.ask(client, correlation, &blocked));
    }

    users.call(users.shop, &victim.write(&[(users.orders, &large)])).unwrap();
}

#[test]
fn flood_of_transactional_ids_is_refused_and_drops_no_id() {
    let mut users = Users::with(|config| config.memory_bytes = 8 << 20);
    let mut victim = users.init(users.shop, "shop").unwrap();
    let name = |number: usize| format!("other-{number:01000}");
    let mut first = users.init(users.other, &name(0)).unwrap();
    users.world.advance(Nanos::from_secs(3_600));
    users.restart();

    let refused =
        (1..5_000).find(|number| users.init(users.other, &name(*number)).is_err()).unwrap();
    users.restart();
    assert_eq!(users.init(users.other, &name(refused)).err(), Some(ErrorCode::Overloaded));

    users.write_and_commit(users.shop, &mut victim);
    users.write_and_commit(users.other, &mut first);
    users.init(users.shop, "shop-new").unwrap();
    users.init(users.other, "other-program").unwrap();
}

#[test]
fn transactional_id_expires_after_the_configured_time() {
    let mut users = Users::with(|config| {
        config.groups.transactional_id_retention_ms = 5_000;
        // This shortens the time for which a new broker distrusts its clock.
        config.groups.offsets_retention_ms = 1_000;
    });
    let mut producer = users.init(users.shop, "shop").unwrap();
    users.world.pass(Nanos::from_secs(4));
    users.write_and_commit(users.shop, &mut producer);

    users.world.pass(Nanos::from_secs(6));
    assert_eq!(users.write(users.shop, &mut producer), Err(ErrorCode::UnknownTransactionalId));
}

#[test]
fn flood_of_producers_delays_only_its_own() {
    let mut users = Users::with(|_| {});
    // The victim's ids are interleaved with the flood's.
    let ids = || (0..2).map(|number| 8 * number + 1);
    let offsets: Vec<_> = ids().map(|id| users.produce(users.shop, id).unwrap()).collect();

    for (first, expected) in [(0, 37), (200, 0)] {
        let mut stored = 0;
        for id in (first..first + 200).step_by(4) {
            let written = users.call(users.other, &atomic(id + 2, 1, users.own));
            for result in [users.produce(users.other, id).map(drop), written.map(drop)] {
                assert!(matches!(result, Ok(()) | Err(ErrorCode::Overloaded)), "{result:?}");
                stored += usize::from(result.is_ok());
            }
        }
        assert_eq!(stored, expected);
        users.restart();
    }
    users.produce(users.shop, 101).expect("a small account uses the overdraft");

    // The victim's entries are the oldest, but the flood evicts its own first.
    users.world.pass(Nanos::from_secs(301));
    for id in 1_000..1_020 {
        users.produce(users.other, id).unwrap();
    }
    let retried: Vec<_> = ids().map(|id| users.produce(users.shop, id).unwrap()).collect();
    assert_eq!(retried, offsets);
    assert_eq!(users.produce(users.other, 4), Err(ErrorCode::UnknownProducer));
    users.produce(users.shop, 4).expect("the evictions of others cast no doubt on a retry");
}

#[test]
fn next_leader_keeps_the_producers_of_an_application_beside_a_flood() {
    let mut scene =
        Scene::with(TopicSettings::unlimited(3), |config| config.log.segment_bytes = SEGMENT_BYTES);
    let partition = scene.partitions[1];
    let send = |scene: &mut Scene, client_id: &str, id: u64| {
        let broker = scene.leader(partition);
        let world = scene.cluster.world(broker);
        let client = world.connect(0);
        world.call(client, 1, &Hello::new(client_id));
        world.send(client, &produce(partition, DURABLE, 1, &batch_of((id, 0, 0), "record", 1)));
        scene.wait(Connection { broker, client }).map(|reply| reply.ack().base_offset)
    };

    let offset = send(&mut scene, "shop", 0).unwrap();
    for id in 1..100 {
        assert_eq!(send(&mut scene, "flood", id).is_ok(), id < 39, "{id}");
        if id == 20 {
            scene.fail_over(1);
        }
    }
    assert_eq!(send(&mut scene, "shop", 0), Ok(offset));
    assert_eq!(send(&mut scene, "shop", 100), Ok(Offset(39)));
}

#[test]
fn transactional_and_atomic_writes_pay_once_for_each_new_pair() {
    let mut users = Users::with(|_| {});
    let quota = Quota { entity: principal("other").into(), kind: QuotaKind::ProducerIds, limit: 2 };
    users.world.change_access(&[AccessEdit::SetQuota(quota)]);
    users.world.pass(Nanos::from_secs(60));

    // The last use before going into debt may overdraw the token bucket.
    let mut producer = users.init(users.other, "other").unwrap();
    for number in 1..5 {
        users.write_and_commit(users.other, &mut producer);
        users.call(users.other, &atomic(1, number, users.own)).unwrap();
        users.call(users.other, &atomic(2, number, users.own)).unwrap();
    }

    for new in [atomic(3, 1, users.own), producer.write(&[(users.own, "record")])] {
        assert_eq!(users.call(users.other, &new).err(), Some(ErrorCode::QuotaExceeded));
    }
}

#[test]
fn stranger_neither_holds_up_nor_extends_a_transaction() {
    let mut users = Users::with(|_| {});
    let mut victim = users.init(users.shop, "shop").unwrap();
    // The other user is the first to use the id in the partition, and uses a later epoch.
    users.world.commit(users.other, users.orders, &batch_of((victim.id.0, 9, 0), "early", 1));
    users.write(users.shop, &mut victim).unwrap();
    users.restart();

    for partition in [users.orders, users.own] {
        let write = victim.clone().write(&[(partition, "foreign")]);
        assert_eq!(users.call(users.other, &write).err(), Some(ErrorCode::AccessDenied));
    }
    users.world.ask(users.other, 1, &atomic(victim.id.0, 1, users.own));
    users.write_and_commit(users.shop, &mut victim);
    users.write_and_commit(users.shop, &mut victim);
}

#[test]
fn costly_atomic_write_under_a_foreign_id_does_not_hold_up_its_producer() {
    let mut users = Users::with(|config| config.batch_work_max = 2_000);
    users.world.held_tasks = Some(Vec::new());
    let mut foreign = atomic(7, 1, users.own);
    foreign.batches[0].bytes = Some(Producer::atomic(7).batch(users.own, &["costly"; 100]));
    users.world.ask(users.other, 1, &foreign);
    assert_eq!(users.world.counter(0, "batches_offloaded"), 1);

    for number in 1..=3 {
        users.call(users.shop, &atomic(7, number, users.orders)).unwrap();
    }

    for (shard, task) in users.world.held_tasks.take().unwrap() {
        users.world.run_task(shard, task);
    }
    users.world.run();
    assert_ne!(users.world.take_one(users.other).kind, FrameKind::Error);
}

#[test]
fn stranger_changes_neither_the_outcomes_nor_the_sequences_of_a_producer() {
    let mut users = Users::with(|_| {});
    // The other user uses the victim's next number, and then the highest one.
    for (number, foreign_number) in [(1, 1), (2, u64::MAX)] {
        users.call(users.other, &atomic(7, foreign_number, users.own)).unwrap();
        for sent_before in [false, true] {
            let write = TransactionWrite { sent_before, ..atomic(7, number, users.orders) };
            users.call(users.shop, &write).unwrap();
            users.restart();
        }
    }
    assert_eq!(users.produce(users.shop, 8), Ok(Offset(4)), "two records with their markers");

    assert_eq!(users.produce(users.other, 8), Ok(Offset(5)));
    users.call(users.other, &atomic(8, 1, users.orders)).unwrap();
    assert_eq!(users.produce(users.shop, 8), Ok(Offset(4)));
}

#[test]
fn stranger_that_is_first_with_a_producer_id_in_a_partition_does_not_keep_its_producer_out() {
    let mut users = Users::with(|_| {});
    let send = |users: &mut Users, client, epoch, sequence| {
        let batch = batch_of((7, epoch, sequence), "record", 1);
        users.world.send(client, &produce(users.orders, DURABLE, 1, &batch));
        users.world.take_one(client).offset()
    };

    // The other user has a later epoch. Each batch is retried before and after a restart.
    for sequence in 0..3 {
        let offsets = [0, 1].map(|place| Ok(Offset(u64::from(2 * sequence + place))));
        for _ in 0..2 {
            let senders = [(users.other, 9), (users.shop, 0)];
            assert_eq!(
                senders.map(|(client, epoch)| send(&mut users, client, epoch, sequence)),
                offsets
            );
            users.restart();
        }
    }

    users.call(users.other, &atomic(8, 1, users.orders)).unwrap();
    users.call(users.shop, &atomic(8, 1, users.orders)).unwrap();
}

#[test]
fn refused_batch_of_a_stranger_does_not_claim_the_next_batch_of_a_producer() {
    let mut users = Users::with(|_| {});
    let superuser = users.world.superuser(0);
    let configs = vec![TopicConfig { name: "max.message.bytes".into(), value: "1000".into() }];
    let create = TopicCreate { configs, ..topic_create("orders-small", 1) };
    users.call(superuser, &create).unwrap();
    let partition = users.world.describe(superuser, "orders-small").places[0].partition;
    let rule = Rule::allow(
        principal("shop"),
        access::Operation::Write,
        ResourceKind::Topic,
        Pattern::from_text("orders-small"),
    );
    users.world.change_access(&[AccessEdit::AddRule(rule)]);

    // The lane announces the other user as an owner before it finds that the batch is too large.
    let large = produce(partition, DURABLE, 1, &batch_of((7, 0, 0), &"x".repeat(2_000), 1));
    for sequence in [0, 1, 1, 2] {
        let ack =
            users.world.commit(users.shop, partition, &batch_of((7, 0, sequence), "record", 1));
        assert_eq!(ack.base_offset, Offset(sequence.into()));
        users.world.send(users.other, &large);
        assert_eq!(users.world.take_one(users.other).offset(), Err(ErrorCode::BatchTooLarge));
    }
}

#[test]
fn user_with_the_right_on_a_transactional_id_takes_it_over_only_by_init() {
    let mut users = Users::with(|_| {});
    let mut former = users.init(users.shop, "shared").unwrap();
    users.write(users.shop, &mut former).unwrap();
    assert_eq!(users.write(users.other, &mut former.clone()), Err(ErrorCode::ProducerFenced));

    let mut successor = users.init(users.other, "shared").unwrap();
    users.write_and_commit(users.other, &mut successor);
    users.restart();
    assert_eq!(users.write(users.shop, &mut former), Err(ErrorCode::ProducerFenced));
    users.write_and_commit(users.other, &mut successor);
}
