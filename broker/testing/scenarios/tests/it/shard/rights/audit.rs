//! The events that shards report for the audit log, and the protection of its topic.

use corelog_base::io::connection::Transport;
use corelog_controller::topic::AUDIT_TOPIC;
use corelog_kafka::message::{MetadataRequest, MetadataRequestTopic};
use corelog_protocol::ErrorCode::{AccessDenied, InvalidTopic, UnknownTopic};
use corelog_protocol::access::Membership;
use corelog_protocol::access::Operation::{All, Create, Read, Write};
use corelog_protocol::access::ResourceKind::{Cluster, Topic};
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{
    AccessEdit, BucketAction, BucketOperate, DeleteRecords, Hello, OffsetSearch, Offsets,
    OffsetsQuery, OffsetsReply, QueueConfigure, QueueSettings, TopicAlter, TopicChanges,
    TopicCreate, TopicDelete, TopicDescribe, TopicList, TopicSettings,
};
use corelog_protocol::scram::Mechanism;
use corelog_sim::scene::{ADMIN, World, batch, kafka_fetch, kafka_produce, security};

use super::{MOMENT, Scene, contains, principal, refusal, with};
use crate::shard::bucket::scene::{EVICTION, attachment};
use crate::shard::data::fetch_of;

/// Takes the events so far. Each consists of its port, principal, mechanism, operation, resource, result and ACL rule.
fn take_events(world: &mut World) -> Vec<String> {
    let events = world.audit.drain(..).map(|event| {
        let fields = [
            event.actor.port,
            &event.actor.principal,
            event.actor.mechanism,
            &event.operation,
            &event.resource,
            event.result.name(),
            &event.rule,
        ];
        fields.map(|field| if field.is_empty() { "-" } else { field }).join(" | ")
    });
    events.collect()
}

#[test]
fn logins_and_revocations_are_audited_and_an_unknown_name_is_left_out() {
    let mut world = World::secured(1);
    world.add_user("shop", &[]);
    world.audit.clear();
    world.kafka_user(0, "shop");
    for user in ["shop", "typed-in-the-wrong-field"] {
        let client = world.connect_with(0, Transport::Tls);
        world.log_in(client, Hello::new("test"), Mechanism::Sha512, user, "guess").unwrap_err();
    }
    world.change_access(&[AccessEdit::DeleteUser { name: "shop".into() }]);
    world.pass(MOMENT);
    let mut events = take_events(&mut world);
    events.sort();
    assert_eq!(
        events,
        [
            "kafka | User:shop | SCRAM-SHA-256 | login | - | allowed | -",
            "kafka | User:shop | SCRAM-SHA-256 | session | - | revoked | -",
            "native | - | SCRAM-SHA-512 | login | - | failed | -",
            "native | User:shop | SCRAM-SHA-512 | login | - | failed | -",
            "native | superuser | certificate | delete user | User:shop | done | -",
            "native | superuser | certificate | delete user | User:shop | requested | -",
            "native | superuser | certificate | login | - | allowed | -",
        ]
    );
}

#[test]
fn first_access_is_audited_once_and_a_denial_has_the_name_that_the_client_does_not_get() {
    let mut scene = Scene::new();
    scene.allow("shop", &[(Read, Topic, "ord*")]);
    scene.deny("shop", (All, Topic, "secret"));
    let (client, orders, secret) = (scene.native(0, "shop"), scene.orders.clone(), scene.secret[0]);
    scene.world.audit.clear();
    for _ in 0..2 {
        assert_eq!(scene.fetch(client, &orders), [Ok(true); 2]);
    }
    assert_eq!(scene.fetch(client, &[secret]), [Err(AccessDenied)]);
    assert_eq!(
        take_events(&mut scene.world),
        [
            "native | User:CN=shop | certificate | Read | Topic:orders | allowed | allow \
             User:CN=shop Read on Topic ord*",
            "native | User:CN=shop | certificate | Read | Topic:secret | denied | deny \
             User:CN=shop All on Topic secret",
        ]
    );
}

#[test]
fn denials_that_kafkas_translations_answer_by_themselves_are_audited() {
    let mut scene = Scene::new();
    scene.allow("shop", &[(Write, Topic, "orders")]);
    let client = scene.kafka(0, "shop");
    // Filtering a list does not count as a denial.
    scene.kafka_call(client, 9, &MetadataRequest { topics: None, ..Default::default() });
    assert!(take_events(&mut scene.world).iter().all(|event| !event.contains("denied")));

    for topic in ["orders", "orders", "secret"] {
        scene.kafka_call(client, 9, &kafka_produce(topic, 0, &batch("record", 1)));
    }
    scene.kafka_call(client, 12, &kafka_fetch("orders", 0, 0));
    let topics = Some(vec![with!(MetadataRequestTopic { name: Some("missing".into()) })]);
    scene.kafka_call(client, 9, &with!(MetadataRequest { topics }));
    assert_eq!(
        take_events(&mut scene.world),
        [
            "kafka | User:CN=shop | certificate | Write | Topic:orders | allowed | allow \
             User:CN=shop Write on Topic orders",
            "kafka | User:CN=shop | certificate | Write | Topic:secret | denied | -",
            "kafka | User:CN=shop | certificate | Read | Topic:orders | denied | -",
            "kafka | User:CN=shop | certificate | Describe | Topic:missing | denied | -",
        ]
    );
}

#[test]
fn only_an_admin_reads_the_audit_topic_and_only_the_key_changes_it() {
    let mut scene = Scene::new();
    scene.allow(
        "shop",
        &[(All, Topic, "*"), (All, Topic, AUDIT_TOPIC), (Create, Cluster, "kafka-cluster")],
    );
    scene.change([AccessEdit::AddMember(Membership::new("admin", principal("boss")).unwrap())]);
    let [shop, boss] = ["shop", "boss"].map(|user| scene.native(0, user));
    let name = || AUDIT_TOPIC.to_owned();
    let create = TopicCreate {
        name: name(),
        settings: TopicSettings::new(1),
        configs: Vec::new(),
        timeout_ms: 0,
    };
    assert_eq!(refusal(&scene.call(shop, &create)), Some(InvalidTopic));
    assert_eq!(refusal(&scene.call(shop, &TopicDescribe { name: name() })), Some(AccessDenied));
    scene.call(scene.superuser, &TopicDescribe { name: name() });
    scene.world.pass(MOMENT);
    let topic = scene.world.describe(boss, AUDIT_TOPIC);
    assert_eq!(topic.settings.retention_ms, Some(30 * 86_400_000));
    let partition = topic.places[0].partition;
    scene.world.commit(scene.superuser, partition, &batch("line", 1));

    assert_eq!(scene.fetch(shop, &[partition]), [Err(AccessDenied)]);
    assert_eq!(scene.fetch(boss, &[partition]), [Ok(true)]);
    assert!(!contains(&scene.call(boss, &TopicList::default()).control, AUDIT_TOPIC));
    let before = scene.stored();
    let changes = with!(TopicChanges { retention_ms: Some(1) });
    let settings = Some(with!(QueueSettings { dead_letter_topic: name() }));
    let queue = with!(QueueConfigure { partition: scene.orders[0], queue: "q".into(), settings });
    for reply in [
        scene.call(boss, &TopicDelete { name: name(), timeout_ms: 0, purge: false }),
        scene.call(boss, &TopicAlter { name: name(), changes, configs: Vec::new(), timeout_ms: 0 }),
        scene.call(boss, &DeleteRecords { partition, before: Offset(1), timeout_ms: 0 }),
        scene.call(boss, &queue),
    ] {
        assert_eq!(refusal(&reply), Some(AccessDenied));
    }
    assert_eq!(refusal(&scene.call(scene.superuser, &queue)), Some(InvalidTopic));
    let kafka = scene.kafka(0, "boss");
    scene.kafka_call(kafka, 9, &kafka_produce(AUDIT_TOPIC, 0, &batch("forged", 1)));
    assert_eq!(scene.stored(), before);
}

#[test]
fn audit_log_stays_on_the_disks_whatever_an_admin_does_with_the_bucket() {
    const BATCHES: u64 = 60;
    let mut world = World::with(1, |config| {
        config.security = Some(security());
        (config.log.segment_bytes, config.frame_bytes_max) = (256 << 10, 64 << 10);
    });
    let (superuser, admin) = (world.superuser(0), world.user(0, ADMIN));
    world.call(superuser, 1, &TopicDescribe { name: AUDIT_TOPIC.into() });
    world.pass(MOMENT);
    let audit = world.describe(superuser, AUDIT_TOPIC).places[0].partition;
    let orders = world.create_topic(admin, "orders", 1).places[0].partition;
    let administer = |world: &mut World, request: BucketOperate| {
        world.ask(admin, 1, &request);
        world.pass(EVICTION);
        assert_eq!(refusal(&world.take_one(admin)), None);
    };

    administer(&mut world, attachment());
    for _ in 0..BATCHES {
        for partition in [audit, orders] {
            world.commit(superuser, partition, &batch(&"x".repeat(20_000), 1));
        }
    }
    administer(&mut world, BucketOperate::of(BucketAction::Checkpoint));
    let local_start = |world: &mut World, partition| {
        let search = Some(OffsetSearch::LocalStart);
        let query = OffsetsQuery { partition, search, search_start: Offset(0) };
        let reply = world.call(admin, 1, &Offsets { partitions: vec![query] });
        OffsetsReply::decode(&reply.control).unwrap().partitions[0].offset_at
    };
    assert!(local_start(&mut world, orders) > Some(Offset(0)), "other records leave the disks");
    assert_eq!(local_start(&mut world, audit), Some(Offset(0)));

    // Nor can the admin shorten the log by accepting the loss of its objects.
    world.bucket.names("lanes/").iter().for_each(|name| world.bucket.tamper(name, None));
    administer(&mut world, BucketOperate::of(BucketAction::Verify));
    administer(&mut world, BucketOperate::of(BucketAction::AcceptLoss));
    for offset in 0..BATCHES {
        world.ask(admin, 1, &fetch_of(&[(audit, offset)], 0, 0));
        world.pass(MOMENT);
        let reply = world.take_one(admin);
        let (header, _) = Entries::new(&reply.payload).next().expect("a line").unwrap();
        assert_eq!(header.base_offset, Offset(offset));
    }
}

#[test]
fn broker_without_a_key_has_no_audit_log() {
    let mut world = World::new(1);
    let client = world.client(0);
    world.create_topic(client, "orders", 1);
    let reply = world.call(client, 1, &TopicDescribe { name: AUDIT_TOPIC.into() });
    assert_eq!((refusal(&reply), world.audit.len()), (Some(UnknownTopic), 0));
}

#[test]
fn reads_writes_and_changes_with_the_cluster_key_name_their_resource() {
    let mut scene = Scene::new();
    let partition = scene.secret[0];
    let client = scene.world.superuser(0);
    assert_eq!(scene.world.audit.last().unwrap().details["client"], "test");
    scene.world.audit.clear();

    for _ in 0..2 {
        assert_eq!(scene.fetch(client, &[partition]), [Ok(true)]);
        scene.world.commit(client, partition, &batch("record", 1));
    }
    let changes = with!(TopicChanges { retention_ms: Some(7_000) });
    scene.call(
        client,
        &TopicAlter { name: "secret".into(), changes, configs: Vec::new(), timeout_ms: 0 },
    );

    let details = &scene.world.audit.last().unwrap().details;
    assert_eq!(*details, [("retention_ms".to_owned(), "7000".to_owned())].into());
    assert_eq!(
        take_events(&mut scene.world),
        [
            "native | superuser | certificate | Read | Topic:secret | allowed | -",
            "native | superuser | certificate | Write | Topic:secret | allowed | -",
            "native | superuser | certificate | alter topic | Topic:secret | requested | -",
            "native | superuser | certificate | alter topic | Topic:secret | done | -",
        ]
    );
}
