//! Kafka's requests about topics and their configs.

use std::collections::BTreeMap;

use corelog_base::io::time::Nanos;
use corelog_controller::nodes::{KafkaEndpoint, NodeLayout};
use corelog_kafka::KafkaError;
use corelog_kafka::codec::Uuid;
use corelog_kafka::message::*;
use corelog_protocol::ErrorCode;
use corelog_protocol::message::{
    CleanupPolicy, ConfigAction, ConfigChange, PROTECTED_CONFIG, QueueConfigure, QueueSettings,
    TopicAlter, TopicChanges, TopicDelete,
};
use corelog_shard::ShardConfig;
use corelog_sim::cluster::Cluster;

use super::pools::{reserve, shards_of};
use super::world::{Client, World};

const OK: KafkaError = KafkaError::NONE;
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const GROUP: i8 = 32;
const SET_FOR_TOPIC: i8 = 1;
const DEFAULT: i8 = 5;

fn listen(config: &mut ShardConfig) {
    config.kafka_endpoint =
        Some(KafkaEndpoint { host: "kafka".into(), port: 9092, layout: NodeLayout::Brokers });
    config.kafka.default_partitions = 3;
}

fn lone_broker() -> World {
    World::with(2, listen)
}

/// Sends a request in its newest version to the last shard, which has to forward it if it is not shard 0.
fn send<R: Api>(world: &mut World, request: &R) -> Client {
    let client = world.connect_kafka(world.nodes.len() - 1);
    world.send(client, &encode_request(request, *R::VERSIONS.end(), 1, "test"));
    client
}

fn take<R: Api>(world: &mut World, client: Client) -> R::Response {
    let bytes = world.take_bytes(client);
    world.hang_up(client);
    decode_response::<R>(&bytes[4..], *R::VERSIONS.end()).unwrap().1
}

fn call<R: Api>(world: &mut World, request: &R) -> R::Response {
    let client = send(world, request);
    world.pass(Nanos::from_millis(100));
    take::<R>(world, client)
}

fn new_topic(
    name: &str,
    partitions: i32,
    replicas: i16,
    configs: &[(&str, &str)],
) -> CreateTopicsRequestCreatableTopic {
    let config = |&(name, value): &(&str, &str)| NamedConfig {
        name: name.into(),
        value: Some(value.into()),
    };
    CreateTopicsRequestCreatableTopic {
        name: name.into(),
        num_partitions: partitions,
        replication_factor: replicas,
        assignments: Vec::new(),
        configs: configs.iter().map(config).collect(),
    }
}

fn creation(topics: Vec<CreateTopicsRequestCreatableTopic>) -> CreateTopicsRequest {
    CreateTopicsRequest { topics, ..Default::default() }
}

/// Creates the topic "t" with one partition.
fn create(world: &mut World, configs: &[(&str, &str)]) -> Uuid {
    let topic = call(world, &creation(vec![new_topic("t", 1, 1, configs)])).topics.remove(0);
    assert_eq!(topic.error_code, OK, "{topic:?}");
    topic.topic_id
}

fn topic_count(world: &World) -> usize {
    world.nodes[0].shard.view().state().topics().size()
}

fn settings(world: &World) -> corelog_controller::TopicSettings {
    world.nodes[0].shard.view().topic("t").unwrap().settings
}

fn describe(world: &mut World, resource_type: i8, name: &str) -> DescribeConfigsResponseResult {
    let resource = DescribeConfigsRequestResource {
        resource_type,
        resource_name: name.into(),
        configuration_keys: None,
    };
    let request = DescribeConfigsRequest {
        resources: vec![resource],
        include_synonyms: true,
        ..Default::default()
    };
    call(world, &request).results.remove(0)
}

/// The configs that are set for "t", as `name=value`.
fn set_configs(world: &mut World) -> Vec<String> {
    let configs = describe(world, TOPIC, "t").configs.into_iter();
    let set = configs.filter(|config| config.config_source == SET_FOR_TOPIC);
    set.map(|config| format!("{}={}", config.name, config.value.unwrap())).collect()
}

fn alteration(
    resource_type: i8,
    name: &str,
    changes: &[(ConfigAction, &str, &str)],
) -> IncrementalAlterConfigsRequest {
    let change = |&(action, name, value): &(ConfigAction, &str, &str)| {
        IncrementalAlterConfigsRequestAlterableConfig {
            name: name.into(),
            config_operation: action as i8,
            value: Some(value.into()),
        }
    };
    let resource = IncrementalAlterConfigsRequestAlterConfigsResource {
        resource_type,
        resource_name: name.into(),
        configs: changes.iter().map(change).collect(),
    };
    IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }
}

fn alter(world: &mut World, changes: &[(ConfigAction, &str, &str)]) -> KafkaError {
    call(world, &alteration(TOPIC, "t", changes)).responses[0].error_code
}

fn grow(world: &mut World, name: &str, count: i32, validate_only: bool) -> KafkaError {
    let topic = CreatePartitionsRequestTopic { name: name.into(), count, assignments: None };
    call(world, &CreatePartitionsRequest { topics: vec![topic], timeout_ms: 0, validate_only })
        .results[0]
        .error_code
}

#[test]
fn each_new_topic_gets_its_own_result_and_a_dry_run_the_same_one() {
    let assigned = |name, node| CreateTopicsRequestCreatableTopic {
        assignments: vec![CreateTopicsRequestCreatableReplicaAssignment {
            partition_index: 0,
            broker_ids: vec![node],
        }],
        ..new_topic(name, -1, -1, &[])
    };
    let lags = [("min.compaction.lag.ms", "2"), ("max.compaction.lag.ms", "1")];
    let table = [
        (new_topic("defaults", -1, -1, &[]), OK),
        (new_topic("three-replicas", 1, 3, &[]), OK),
        (assigned("here", 1), OK),
        (assigned("elsewhere", 2), KafkaError::INVALID_REPLICA_ASSIGNMENT),
        (new_topic("t", 0, 1, &[]), KafkaError::TOPIC_ALREADY_EXISTS),
        (new_topic("a b", 1, 1, &[]), KafkaError::INVALID_TOPIC_EXCEPTION),
        (new_topic("__groups", 1, 1, &[]), KafkaError::INVALID_TOPIC_EXCEPTION),
        (new_topic("empty", 0, 1, &[]), KafkaError::INVALID_PARTITIONS),
        (new_topic("huge", 10_001, 1, &[]), KafkaError::POLICY_VIOLATION),
        (new_topic("no-replica", 1, 0, &[]), KafkaError::INVALID_REPLICATION_FACTOR),
        (new_topic("unknown", 1, 1, &[("retention", "1")]), KafkaError::INVALID_CONFIG),
        (new_topic("lags", 1, 1, &lags), KafkaError::INVALID_CONFIG),
        (new_topic("unsafe", 1, 3, &[("min.insync.replicas", "2")]), KafkaError::INVALID_CONFIG),
        (new_topic("twice", 1, 1, &[]), KafkaError::INVALID_REQUEST),
    ];
    let mut request = creation(table.iter().map(|(topic, _)| topic.clone()).collect());
    request.topics.push(new_topic("twice", 2, 1, &[]));
    let expected: Vec<_> = table.iter().map(|(topic, code)| (topic.name.clone(), *code)).collect();
    let mut world = lone_broker();
    create(&mut world, &[]);
    for (validate_only, topics_after) in [(true, 1), (false, 4)] {
        request.validate_only = validate_only;
        let topics = call(&mut world, &request).topics;
        let results: Vec<_> =
            topics.iter().map(|topic| (topic.name.clone(), topic.error_code)).collect();
        assert_eq!(results, expected);
        assert_eq!((topics[0].num_partitions, topics[1].replication_factor), (3, 1));
        let retention = topics[0]
            .configs
            .iter()
            .flatten()
            .find(|config| config.name == "retention.ms")
            .unwrap();
        assert_eq!(
            (retention.value.as_deref(), retention.config_source),
            (Some("2592000000"), DEFAULT)
        );
        assert_eq!(topic_count(&world), topics_after);
    }
}

#[test]
fn one_request_creates_and_deletes_more_topics_than_the_controller_queues() {
    let mut world = World::with(2, |config| config.has_small_metadata = false);
    let names: Vec<String> = (0..1_100).map(|number| format!("t{number}")).collect();
    let mut topics: Vec<_> = names.iter().map(|name| new_topic(name, 1, 1, &[])).collect();
    topics[0].num_partitions = 5_000;
    let client = send(&mut world, &creation(topics));
    world.pass(Nanos::from_secs(2));
    assert!(
        take::<CreateTopicsRequest>(&mut world, client)
            .topics
            .iter()
            .all(|topic| topic.error_code == OK)
    );
    assert_eq!(topic_count(&world), names.len());

    let by_name =
        |name| DeleteTopicsRequestDeleteTopicState { name: Some(name), ..Default::default() };
    let client = send(
        &mut world,
        &DeleteTopicsRequest {
            topics: names.into_iter().map(by_name).collect(),
            ..Default::default()
        },
    );
    world.pass(Nanos::from_secs(2));
    assert_eq!(take::<DeleteTopicsRequest>(&mut world, client).responses.len(), 1_100);
    assert_eq!(topic_count(&world), 0);
}

#[test]
fn topics_that_are_created_at_once_spread_over_all_lanes() {
    let mut world = lone_broker();
    let lanes = world.nodes[0].shard.view().state().lanes().len();
    let topics = (0..4 * lanes).map(|number| new_topic(&format!("t{number}"), 1, 1, &[]));
    call(&mut world, &creation(topics.collect()));
    let mut counts = BTreeMap::new();
    for topic in world.nodes[0].shard.view().state().topics().values() {
        *counts.entry(topic.assignments[0].lane).or_insert(0) += 1;
    }
    assert!(lanes > 1);
    assert_eq!(counts.into_values().collect::<Vec<_>>(), vec![4; lanes]);
}

#[test]
fn deletion_by_id_spares_a_newer_topic_of_the_same_name() {
    let mut world = lone_broker();
    let delete = |world: &mut World, name: Option<&str>, topic_id| {
        let topic = DeleteTopicsRequestDeleteTopicState { name: name.map(String::from), topic_id };
        call(world, &DeleteTopicsRequest { topics: vec![topic], ..Default::default() })
            .responses
            .remove(0)
    };
    let old = create(&mut world, &[]);
    assert_eq!(delete(&mut world, Some("t"), old).error_code, KafkaError::INVALID_REQUEST);
    assert_eq!(delete(&mut world, Some("t"), Uuid::default()).topic_id, old);
    assert_eq!(
        delete(&mut world, Some("t"), Uuid::default()).error_code,
        KafkaError::UNKNOWN_TOPIC_OR_PARTITION
    );
    let new = create(&mut world, &[]);
    assert_eq!(delete(&mut world, None, old).error_code, KafkaError::UNKNOWN_TOPIC_ID);
    assert_eq!(delete(&mut world, None, new).name.as_deref(), Some("t"));
    assert_eq!(topic_count(&world), 0);
}

#[test]
fn protected_topic_outlasts_deletions_rewrites_and_restarts_until_the_protection_is_lifted() {
    let mut world = lone_broker();
    let topic_id = create(&mut world, &[]);
    let change_natively = |world: &mut World, change| {
        let (changes, configs) = (TopicChanges::default(), vec![change]);
        let client = world.client(0);
        world.call(client, 1, &TopicAlter { name: "t".into(), changes, configs, timeout_ms: 0 });
    };
    let delete = |world: &mut World, name: Option<&str>, topic_id| {
        let topic = DeleteTopicsRequestDeleteTopicState { name: name.map(String::from), topic_id };
        let request = DeleteTopicsRequest { topics: vec![topic], ..Default::default() };
        call(world, &request).responses[0].error_code
    };
    change_natively(&mut world, ConfigChange::set(PROTECTED_CONFIG, "true"));
    assert_eq!(set_configs(&mut world), [""; 0], "a tool would see drift");

    let lift = |action| [(action, PROTECTED_CONFIG, "false")];
    assert_eq!(alter(&mut world, &lift(ConfigAction::Set)), KafkaError::INVALID_CONFIG);
    alter(&mut world, &lift(ConfigAction::Delete));
    let resource = AlterConfigsRequestResource {
        resource_type: TOPIC,
        resource_name: "t".into(),
        configs: Vec::new(),
    };
    let rewrite = AlterConfigsRequest { resources: vec![resource], validate_only: false };
    assert_eq!(call(&mut world, &rewrite).responses[0].error_code, OK);
    world.crash_and_restart(2);

    assert_eq!(delete(&mut world, Some("t"), Uuid::default()), KafkaError::POLICY_VIOLATION);
    assert_eq!(delete(&mut world, None, topic_id), KafkaError::POLICY_VIOLATION);
    let native = world.client(1);
    let refused = world.call(native, 1, &TopicDelete::of("t"));
    assert_eq!(refused.error().code, ErrorCode::TopicProtected);

    change_natively(&mut world, ConfigChange::delete(PROTECTED_CONFIG));
    assert_eq!(delete(&mut world, None, topic_id), OK);
}

#[test]
fn keys_of_a_compacted_topic_with_records_never_move() {
    let mut world = lone_broker();
    create(&mut world, &[]);
    assert_eq!(grow(&mut world, "t", 2, false), OK);
    let set_policy =
        |world: &mut World, policy| alter(world, &[(ConfigAction::Set, "cleanup.policy", policy)]);

    let client = world.client(0);
    let partition = world.describe(client, "t").places[1].partition;
    world.commit(client, partition, &corelog_sim::scene::batch("record", 1));
    assert_eq!(set_policy(&mut world, "compact"), KafkaError::POLICY_VIOLATION);

    let changes = corelog_protocol::message::TopicChanges { force: true, ..Default::default() };
    let configs = vec![corelog_protocol::message::ConfigChange::set("cleanup.policy", "compact")];
    world.call(
        client,
        1,
        &corelog_protocol::message::TopicAlter {
            name: "t".into(),
            changes,
            configs,
            timeout_ms: 0,
        },
    );
    let topics =
        vec![CreatePartitionsRequestTopic { name: "t".into(), count: 3, assignments: None }];
    let refused = call(&mut world, &CreatePartitionsRequest { topics, ..Default::default() })
        .results
        .remove(0);
    assert_eq!(
        (refused.error_code, settings(&world).partitions),
        (KafkaError::POLICY_VIOLATION, 2)
    );
    assert!(refused.error_message.unwrap().contains("`corelog topic alter` with `--force`"));
}

#[test]
fn partitions_are_added_to_an_empty_compacted_topic_but_not_under_an_ordered_queue() {
    let mut world = lone_broker();
    create(&mut world, &[("cleanup.policy", "compact")]);
    assert_eq!(grow(&mut world, "other", 2, false), KafkaError::UNKNOWN_TOPIC_OR_PARTITION);
    for count in [-1, 1, 10_001] {
        assert_eq!(grow(&mut world, "t", count, false), KafkaError::INVALID_PARTITIONS);
    }
    for (validate_only, partitions) in [(true, 1), (false, 2)] {
        assert_eq!(grow(&mut world, "t", 2, validate_only), OK);
        assert_eq!(settings(&world).partitions, partitions);
    }
    let (client, partitions) = world.orders(1);
    let configure = QueueConfigure {
        partition: partitions[0],
        queue: "jobs".into(),
        settings: Some(QueueSettings { order_by_key: true, ..Default::default() }),
        ..Default::default()
    };
    for _ in 0..3 {
        world.ask(client, 5, &configure);
        world.pass(Nanos::from_secs(1));
    }
    assert_eq!(grow(&mut world, "orders", 2, false), KafkaError::POLICY_VIOLATION);
}

#[test]
fn both_protocols_change_and_see_the_same_configs() {
    use ConfigAction::{Append, Delete, Set};
    let mut world = lone_broker();
    create(
        &mut world,
        &[("cleanup.policy", "compact"), ("retention.ms", "0"), ("segment.ms", "5")],
    );
    assert_eq!(settings(&world).retention_ms, None);
    assert_eq!(
        alter(&mut world, &[(Append, "cleanup.policy", "delete"), (Delete, "segment.ms", "")]),
        OK
    );
    assert_eq!(
        (settings(&world).cleanup.policy, settings(&world).retention_ms),
        (CleanupPolicy::CompactDelete, Some(1))
    );
    assert_eq!(
        alter(&mut world, &[(Set, "retention.ms", "7"), (Append, "segment.ms", "1")]),
        KafkaError::INVALID_CONFIG
    );
    assert_eq!(
        alter(&mut world, &[(Set, "retention.ms", "7"), (Delete, "retention.ms", "")]),
        KafkaError::INVALID_REQUEST
    );
    let dry_run = IncrementalAlterConfigsRequest {
        validate_only: true,
        ..alteration(TOPIC, "t", &[(Set, "retention.ms", "7")])
    };
    assert_eq!(call(&mut world, &dry_run).responses[0].error_code, OK);

    let native = world.client(0);
    let changes = TopicChanges { retention_bytes: Some(9), ..TopicChanges::default() };
    world.call(
        native,
        1,
        &TopicAlter { name: "t".into(), changes, configs: Vec::new(), timeout_ms: 0 },
    );
    assert_eq!(
        set_configs(&mut world),
        ["cleanup.policy=compact,delete", "retention.ms=0", "retention.bytes=9"]
    );
    let policy = describe(&mut world, TOPIC, "t").configs.remove(0);
    let synonyms: Vec<_> =
        policy.synonyms.iter().map(|synonym| (&*synonym.name, synonym.source)).collect();
    assert_eq!(synonyms, [("cleanup.policy", SET_FOR_TOPIC), ("log.cleanup.policy", DEFAULT)]);

    let config = NamedConfig { name: "flush.ms".into(), value: Some("8".into()) };
    let resource = AlterConfigsRequestResource {
        resource_type: TOPIC,
        resource_name: "t".into(),
        configs: vec![config],
    };
    call(&mut world, &AlterConfigsRequest { resources: vec![resource], validate_only: false });
    assert_eq!(set_configs(&mut world), ["flush.ms=8"], "the older request replaces all configs");
}

#[test]
fn two_clients_that_change_different_configs_at_once_both_succeed() {
    let mut world = lone_broker();
    create(&mut world, &[]);
    world.is_disk_held = true;
    let clients = ["retention.ms", "segment.ms"]
        .map(|name| send(&mut world, &alteration(TOPIC, "t", &[(ConfigAction::Set, name, "5")])));
    world.pass(Nanos::from_millis(100));
    assert!(
        clients.iter().all(|&client| world.take_bytes(client).is_empty()),
        "answered before the flush"
    );
    world.release_disk();
    world.pass(Nanos::from_millis(100));
    world.crash_and_restart(2);
    assert_eq!(set_configs(&mut world), ["retention.ms=5", "segment.ms=5"]);
}

#[test]
fn nodes_and_topics_are_listed_as_resources_by_type() {
    let mut world = lone_broker();
    create(&mut world, &[]);
    for (resource_types, expected) in
        [(vec![], &["1", "t"][..]), (vec![TOPIC], &["t"]), (vec![GROUP], &[])]
    {
        let listed =
            call(&mut world, &ListConfigResourcesRequest { resource_types }).config_resources;
        let names: Vec<&str> = listed.iter().map(|resource| &*resource.resource_name).collect();
        assert_eq!(names, expected);
    }
}

#[test]
fn configs_of_brokers_and_groups_are_read_only() {
    let mut world = lone_broker();
    let configs = describe(&mut world, BROKER, "1").configs;
    assert!(configs.iter().all(|config| config.read_only));
    let values: BTreeMap<_, _> =
        configs.iter().map(|config| (&*config.name, config.value.as_deref())).collect();
    assert_eq!(
        (values["num.partitions"], values["default.replication.factor"]),
        (Some("3"), Some("1"))
    );
    assert_eq!(describe(&mut world, BROKER, "2").error_code, KafkaError::INVALID_REQUEST);
    for (resource_type, name, value, code) in [
        (BROKER, "num.partitions", "4", KafkaError::INVALID_REQUEST),
        (GROUP, "consumer.session.timeout.ms", "50000", KafkaError::INVALID_CONFIG),
        (GROUP, "consumer.session.timeout.ms", "45000", OK),
    ] {
        let request = alteration(resource_type, "1", &[(ConfigAction::Set, name, value)]);
        assert_eq!(call(&mut world, &request).responses[0].error_code, code, "{name}={value}");
    }
}

#[test]
fn cluster_of_one_broker_accepts_three_replicas_as_a_lone_broker_does() {
    let mut cluster = Cluster::with(&[1], listen);
    cluster.pass(Nanos::from_secs(3));
    let client = send(cluster.world(0), &creation(vec![new_topic("three", 1, 3, &[])]));
    cluster.pass(Nanos::from_secs(1));
    assert_eq!(take::<CreateTopicsRequest>(cluster.world(0), client).topics[0].error_code, OK);
}

#[test]
fn cluster_refuses_more_replicas_than_it_has_and_outlasts_the_loss_of_its_controller() {
    let mut cluster = Cluster::with(&[1, 1, 1], listen);
    cluster.pass(Nanos::from_secs(3));
    let leader = cluster.metadata_leader().unwrap();
    let broker = (leader + 1) % 3;
    cluster.kill(leader);
    let request = creation(vec![
        new_topic("one", 1, 1, &[("min.insync.replicas", "2")]),
        new_topic("four", 1, 4, &[]),
        new_topic("all", 1, 3, &[("min.insync.replicas", "3")]),
    ]);
    let client = send(cluster.world(broker), &request);
    cluster.pass(Nanos::from_secs(3));
    let topics = take::<CreateTopicsRequest>(cluster.world(broker), client).topics;
    let results: Vec<_> =
        topics.iter().map(|topic| (topic.error_code, topic.replication_factor)).collect();
    assert_eq!(
        results,
        [(OK, 1), (KafkaError::INVALID_REPLICATION_FACTOR, -1), (KafkaError::INVALID_CONFIG, -1)]
    );
}

#[test]
fn broker_that_is_cut_off_gives_no_final_answer_about_a_topic() {
    let mut cluster = Cluster::with(&[1, 1, 1], listen);
    cluster.pass(Nanos::from_secs(3));
    cluster.isolate(0);
    let deletion = DeleteTopicsRequest {
        topics: vec![DeleteTopicsRequestDeleteTopicState {
            name: Some("t".into()),
            ..Default::default()
        }],
        ..Default::default()
    };
    let resource = DescribeConfigsRequestResource {
        resource_type: TOPIC,
        resource_name: "t".into(),
        configuration_keys: None,
    };
    let deleting = send(cluster.world(0), &deletion);
    let describing = send(
        cluster.world(0),
        &DescribeConfigsRequest { resources: vec![resource], ..Default::default() },
    );
    cluster.pass(Nanos::from_secs(10));
    let response = take::<DeleteTopicsRequest>(cluster.world(0), deleting);
    assert_eq!(response.responses[0].error_code, KafkaError::NOT_CONTROLLER);
    assert!(cluster.world(0).is_closed(describing));
}

#[test]
fn brokers_default_size_limit_is_described_as_a_static_broker_config() {
    const BROKER_FILE: i8 = 4;
    let mut world = World::with(2, |config| {
        listen(config);
        config.log.message_bytes_max = 5_000_000;
    });
    create(&mut world, &[]);
    for (kind, resource, name) in
        [(TOPIC, "t", "max.message.bytes"), (BROKER, "1", "message.max.bytes")]
    {
        let configs = describe(&mut world, kind, resource).configs;
        let config = configs.iter().find(|config| config.name == name).unwrap();
        assert_eq!((config.value.as_deref(), config.config_source), (Some("5000000"), BROKER_FILE));
        let synonym = &config.synonyms[0];
        assert_eq!((&*synonym.name, &synonym.value), ("message.max.bytes", &config.value));
    }
}

#[test]
fn error_message_names_the_config_that_is_wrong() {
    let mut world = lone_broker();
    let misspelled = new_topic("t", 1, 1, &[("retension.bytes", "5")]);
    let mut null = new_topic("t", 1, 1, &[("flush.ms", "")]);
    null.configs[0].value = None;

    for topic in [misspelled, null] {
        let name = topic.configs[0].name.clone();
        let answer = call(&mut world, &creation(vec![topic])).topics.remove(0);
        assert_eq!(answer.error_code, KafkaError::INVALID_CONFIG);
        assert!(answer.error_message.as_ref().unwrap().contains(&name), "{answer:?}");
    }
}

#[test]
fn pool_is_set_at_the_creation_and_no_assignment_crosses_its_border() {
    let mut world = World::with(2, |config| {
        listen(config);
        reserve(config);
    });
    let assignment = |partition_index| CreateTopicsRequestCreatableReplicaAssignment {
        partition_index,
        broker_ids: vec![1],
    };
    for (name, configs, shard) in [("t", &[("pool", "fast")][..], 1), ("other", &[], 0)] {
        let mut topic = new_topic(name, -1, -1, configs);
        topic.assignments = (0..4).map(assignment).collect();
        assert_eq!(call(&mut world, &creation(vec![topic])).topics[0].error_code, OK);
        assert_eq!(shards_of(&mut world, name), [shard]);
    }

    assert_eq!(set_configs(&mut world), ["pool=fast"]);
    assert_eq!(alter(&mut world, &[(ConfigAction::Set, "pool", "fast")]), OK);
    assert_eq!(
        alter(&mut world, &[(ConfigAction::Set, "pool", "slow")]),
        KafkaError::INVALID_CONFIG
    );
}

#[test]
fn dead_letter_topic_has_no_retention_unless_its_creator_sets_one() {
    let mut world = lone_broker();
    let month = [("retention.ms", "2592000000")];
    let topics = vec![new_topic("a.dead", 1, 1, &[]), new_topic("b.dead", 1, 1, &month)];
    call(&mut world, &creation(topics));
    let retention = |name| world.nodes[0].shard.view().topic(name).unwrap().settings.retention_ms;
    assert_eq!([retention("a.dead"), retention("b.dead")], [None, Some(2_592_000_000)]);
}

#[test]
fn tombstones_last_as_long_as_other_records_by_default() {
    let mut world = lone_broker();
    create(&mut world, &[]);
    let retention_ms = settings(&world).retention_ms;
    assert_eq!(alter(&mut world, &[(ConfigAction::Set, "cleanup.policy", "compact")]), OK);
    assert_eq!(Some(settings(&world).cleanup.tombstone_ms), retention_ms);
}
