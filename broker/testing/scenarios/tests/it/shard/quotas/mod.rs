//! Quotas for users and client ids: rates, connections and partitions.

mod engine;
mod kafka;
mod reads;

use corelog_base::io::connection::{CertificateNames, Transport};
use corelog_base::io::time::{Nanos, Wall};
use corelog_protocol::access::{
    Membership, Operation, Pattern, Principal, Quota, QuotaEntity, QuotaKind, ResourceKind, Rule,
};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    AccessChange, AccessDescribe, AccessDescribeReply, AccessEdit, AccessSubject, Hello, QueueAck,
    QueueConfigure, QueueFetch, QueueFetchReply, QueueSettings, TopicAlter, TopicChanges,
    TopicDelete,
};
use corelog_protocol::{Durability, ErrorCode};

use super::world::{Client, World, batch, batch_of, produce, topic_create};

const DURABLE: Durability = Durability::QuorumDurable;
const MOMENT: Nanos = Nanos::from_millis(60);

fn shop() -> Principal {
    Principal::certificate("CN=shop").unwrap()
}

fn certificate() -> Transport {
    Transport::ClientCertificate {
        names: CertificateNames::for_test("CN=shop"),
        expires_at: Wall(i64::MAX),
    }
}

fn set(kind: QuotaKind, limit: u64) -> AccessEdit {
    AccessEdit::SetQuota(Quota { entity: shop().into(), kind, limit })
}

fn remove(kind: QuotaKind) -> AccessEdit {
    AccessEdit::RemoveQuota { entity: shop().into(), kind }
}

/// A broker with the topic `orders`, on which `shop` may do everything to topics and groups.
fn broker(shards: u16, partitions: u32) -> (World, Vec<PartitionId>) {
    let mut world = World::secured(shards);
    let allow = |kind| {
        AccessEdit::AddRule(Rule::allow(shop(), Operation::All, kind, Pattern::from_text("*")))
    };
    world.change_access(&[ResourceKind::Topic, ResourceKind::Group].map(allow));
    let superuser = world.superuser(0);
    let topic = world.create_topic(superuser, "orders", partitions);
    (world, topic.places.iter().map(|place| place.partition).collect())
}

fn log_in(world: &mut World, shard: usize) -> Result<Client, ErrorCode> {
    let client = world.connect_with(shard, certificate());
    world.call(client, 1, &Hello::new("test")).login().map(|_| client)
}

fn send(
    world: &mut World,
    client: Client,
    partition: PartitionId,
    batch: &[u8],
) -> Result<Offset, ErrorCode> {
    world.send(client, &produce(partition, DURABLE, 1, batch));
    world.take_one(client).offset()
}

fn total(world: &World, counter: &str) -> u64 {
    (0..world.nodes.len()).map(|shard| world.counter(shard, counter)).sum()
}

#[test]
fn debt_holds_on_other_shards_and_new_connections_until_the_quota_changes() {
    let (mut world, partitions) = broker(2, 1);
    let large = batch(&"x".repeat(5_000), 1);
    // The session is opened before the default quota is set.
    let first = log_in(&mut world, 0).unwrap();
    let default =
        Quota { entity: Principal::everyone().into(), kind: QuotaKind::BytesIn, limit: 1_000 };
    world.change_access(&[AccessEdit::SetQuota(default)]);
    assert_eq!(send(&mut world, first, partitions[0], &large), Ok(Offset(0)));
    world.hang_up(first);
    world.pass(MOMENT);

    // Another user gets its own default quota. Its login also drops the unused allowances.
    world.add_user(
        "other",
        &[AccessEdit::AddMember(
            Membership::new("admin", Principal::user("other").unwrap()).unwrap(),
        )],
    );
    let other = world.user(1, "other");
    assert_eq!(send(&mut world, other, partitions[0], &large), Ok(Offset(1)));

    let second = log_in(&mut world, 1).unwrap();
    world.send(second, &produce(partitions[0], DURABLE, 1, &large));
    let error = world.take_one(second).error();
    assert_eq!(error.code, ErrorCode::QuotaExceeded);
    assert!((4_600..5_000).contains(&error.retry_after_ms), "{error:?}");
    world.change_access(&[set(QuotaKind::BytesIn, 2_000)]);
    assert_eq!(send(&mut world, second, partitions[0], &large), Ok(Offset(2)));
}

#[test]
fn batches_of_level_none_wait_for_any_time_and_connections_take_turns() {
    let (mut world, partitions) = broker(1, 2);
    world.change_access(&[set(QuotaKind::Requests, 2)]);
    for partition in &partitions {
        let client = log_in(&mut world, 0).unwrap();
        world.send(client, &produce(*partition, Durability::None, 1, &batch("x", 1)).repeat(10));
    }
    let observer = world.superuser(0);
    for (seconds, each) in [(5, 5..=6), (6, 10..=10)] {
        world.pass(Nanos::from_secs(seconds));
        for partition in &partitions {
            let appended = world.committed_end(observer, *partition);
            assert!(each.contains(&appended), "{appended}");
        }
    }
    assert_eq!(total(&world, "quota_refusals"), 0);
}

#[test]
fn work_of_a_client_is_held_to_its_percent_of_a_core() {
    let batches_in_a_second = |percent| {
        let (mut world, partitions) = broker(1, 1);
        world.change_access(&[set(QuotaKind::CpuPercent, percent)]);
        let client = log_in(&mut world, 0).unwrap();
        let frame = produce(partitions[0], Durability::None, 1, &batch(&"x".repeat(200_000), 1));
        for _ in 0..400 {
            world.send(client, &frame);
        }
        (0..100).for_each(|_| world.pass(Nanos::from_millis(10)));
        total(&world, "batches_in")
    };

    // A batch is about 0.1 ms of work. One percent gives 12.5 ms, including the burst.
    let [one, two] = [1, 2].map(batches_in_a_second);
    assert!((60..140).contains(&one), "{one}");
    assert!(two.abs_diff(2 * one) < 10, "{one} and {two}");
}

#[test]
fn new_producers_are_refused_while_known_ones_go_on() {
    let (mut world, partitions) = broker(1, 1);
    world.change_access(&[set(QuotaKind::ProducerIds, 2)]);
    let client = log_in(&mut world, 0).unwrap();
    world.pass(Nanos::from_secs(60));
    let send_as = |world: &mut World, id, sequence| {
        send(world, client, partitions[0], &batch_of((id, 0, sequence), "x", 1)).err()
    };
    // The last use before going into debt may overdraw the token bucket.
    assert_eq!([1, 2, 3].map(|id| send_as(&mut world, id, 0)), [None; 3]);
    assert_eq!(send_as(&mut world, 4, 0), Some(ErrorCode::QuotaExceeded));
    assert_eq!(send_as(&mut world, 1, 1), None);
    world.pass(Nanos::from_secs(30));
    assert_eq!(send_as(&mut world, 4, 0), None);
}

#[test]
fn worker_in_debt_acknowledges_its_jobs_but_gets_no_new_ones() {
    let (mut world, partitions) = broker(1, 1);
    let (client, partition, queue) =
        (log_in(&mut world, 0).unwrap(), partitions[0], String::from("jobs"));
    world.commit(client, partition, &batch(&"x".repeat(5_000), 3));
    let settings = Some(QueueSettings::default());
    let configure =
        QueueConfigure { partition, queue: queue.clone(), settings, ..Default::default() };
    // The first request starts the replay of the queues.
    world.ask(client, 1, &configure);
    world.pass(MOMENT);
    world.take(client);
    assert_eq!(world.call(client, 1, &configure).kind, FrameKind::QueueDescribeReply);
    world.change_access(&[set(QuotaKind::BytesOut, 1_000)]);

    let fetch = QueueFetch { partition, queue, records_max: 1, ..Default::default() };
    let leased = QueueFetchReply::decode(&world.call(client, 2, &fetch).control).unwrap();
    assert_eq!(leased.records.len(), 1);
    assert_eq!(world.call(client, 3, &fetch).error().code, ErrorCode::QuotaExceeded);
    let acks =
        vec![QueueAck { first: Offset(0), count: 1, lease: leased.lease, ..Default::default() }];
    let frame = world.call(client, 4, &QueueFetch { acks, ..fetch });
    assert_eq!(frame.kind, FrameKind::QueueFetchReply);
    let reply = QueueFetchReply::decode(&frame.control).unwrap();
    assert!(reply.refused.is_empty() && reply.records.is_empty(), "{reply:?}");
    assert!(reply.more, "a redrive would take the queue for empty");
}

#[test]
fn connections_are_counted_over_all_shards_and_the_newest_go() {
    let (mut world, _) = broker(3, 1);
    world.change_access(&[set(QuotaKind::Connections, 2)]);
    let oldest = log_in(&mut world, 0).unwrap();
    world.pass(Nanos::from_secs(1));
    // Neither shard knows of the other's login yet.
    let racing = [1, 2].map(|shard| log_in(&mut world, shard).unwrap());
    world.pass(MOMENT);
    assert!(racing.iter().any(|client| world.is_closed(*client)));
    assert!(!world.is_closed(oldest));

    for client in racing {
        if !world.is_closed(client) {
            world.hang_up(client);
        }
    }
    world.pass(MOMENT);
    let second = log_in(&mut world, 1).unwrap();
    world.pass(MOMENT);
    assert_eq!(log_in(&mut world, 2), Err(ErrorCode::QuotaExceeded));
    world.hang_up(second);
    world.pass(MOMENT);
    assert!(log_in(&mut world, 2).is_ok());
}

#[test]
fn partitions_count_for_their_creator_also_after_a_restart() {
    let (mut world, _) = broker(2, 4);
    let client = log_in(&mut world, 1).unwrap();
    world.create_topic(client, "first", 3);
    world.change_access(&[set(QuotaKind::Partitions, 5)]);
    world.create_topic(client, "second", 2);
    world.crash_and_restart(2);

    let (client, superuser) = (log_in(&mut world, 1).unwrap(), world.superuser(0));
    let error = world.call(client, 1, &topic_create("third", 1)).error();
    assert_eq!(error.code, ErrorCode::LimitReached);
    assert!(error.message.contains("quota of partitions"), "{error:?}");
    let changes = TopicChanges { partitions: Some(4), ..Default::default() };
    let grow = TopicAlter { name: "first".into(), changes, configs: Vec::new(), timeout_ms: 0 };
    assert_eq!(world.call(superuser, 2, &grow).error().code, ErrorCode::LimitReached);
    let delete = TopicDelete::of("second");
    assert_eq!(world.call(client, 3, &delete).kind, FrameKind::TopicDeleteReply);
    assert_eq!(world.call(client, 4, &grow).kind, FrameKind::TopicAlterReply);
}

#[test]
fn operator_changes_quotas_but_cannot_add_a_rule_beside_them() {
    let (mut world, _) = broker(1, 1);
    let client = log_in(&mut world, 0).unwrap();
    let join = |role| AccessEdit::AddMember(Membership::new(role, shop()).unwrap());
    let change = AccessChange { edits: vec![set(QuotaKind::Requests, 1_000)] };
    assert_eq!(world.call(client, 1, &change).error().code, ErrorCode::AccessDenied);
    world.change_access(&[join("operator")]);
    assert_eq!(world.call(client, 2, &change).kind, FrameKind::AccessChangeReply);
    let mixed = AccessChange { edits: vec![remove(QuotaKind::Requests), join("admin")] };
    assert_eq!(world.call(client, 3, &mixed).error().code, ErrorCode::AccessDenied);
}

#[test]
fn most_specific_quota_of_each_kind_holds_and_decides_which_clients_share_it() {
    let (mut world, partitions) = broker(1, 1);
    let clients = ["loader", "web", "app"].map(|name| {
        let client = world.connect_with(0, certificate());
        world.call(client, 1, &Hello::new(name)).login().unwrap();
        client
    });
    let large = batch(&"x".repeat(5_000), 1);
    let accepted = |world: &mut World| {
        clients.map(|client| send(world, client, partitions[0], &large).is_ok())
    };
    let of_client = |user, id: &str, kind, limit| {
        AccessEdit::SetQuota(Quota {
            entity: QuotaEntity::Client { user, id: id.into() },
            kind,
            limit,
        })
    };

    // Each client id gets its own default quota.
    world.change_access(&[of_client(None, "*", QuotaKind::BytesIn, 1_000)]);
    assert_eq!(accepted(&mut world), [true; 3]);
    assert_eq!(accepted(&mut world), [false; 3]);

    // The user's quota takes precedence, and its clients share it.
    world.change_access(&[set(QuotaKind::BytesIn, 1_000)]);
    assert_eq!(accepted(&mut world), [true, false, false]);

    // A quota of a different kind does not exempt a client from the user's quota.
    world.change_access(&[
        of_client(Some(shop()), "web", QuotaKind::BytesIn, 1 << 20),
        of_client(Some(shop()), "app", QuotaKind::BytesOut, 1 << 20),
    ]);
    assert_eq!(accepted(&mut world), [false, true, false]);

    // A client can ask for just the user quotas.
    let admin = world.superuser(0);
    for (subject, count) in [(AccessSubject::UserQuotas, 1), (AccessSubject::Quotas, 4)] {
        let frame = world.call(admin, 1, &AccessDescribe { subject, skip: 0 });
        assert_eq!(AccessDescribeReply::decode(&frame.control).unwrap().quotas.len(), count);
    }
}
