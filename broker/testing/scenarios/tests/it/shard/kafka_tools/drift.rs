//! A tool compares what it has declared with what it reads back, and must find no difference.

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::time::Nanos;
use corelog_kafka::KafkaError;
use corelog_kafka::message::*;

use super::{Brokers, OK, new_topic};

const SET_FOR_TOPIC: i8 = 1;
const ANY: i8 = 1;

/// Some are set to their default value, and some have no effect.
const CONFIGS: [(&str, &str); 9] = [
    ("cleanup.policy", "delete,compact"),
    ("compression.type", "zstd"),
    ("message.timestamp.after.max.ms", "3600000"),
    ("min.cleanable.dirty.ratio", "0.01"),
    ("min.insync.replicas", "1"),
    ("retention.bytes", "-1"),
    ("retention.ms", "2592000000"),
    ("segment.ms", "20000"),
    ("unclean.leader.election.enable", "false"),
];

fn declared_rules() -> Vec<CreateAclsRequestAclCreation> {
    // Kafka's numbers: topic 2, group 3, cluster 4; literal 3, prefixed 4; deny 2, allow 3.
    let rules = [
        (2, "orders", 3, "User:shop", "*", 4, 3),
        (2, "orders", 3, "User:shop", "*", 2, 3),
        (2, "logs-", 4, "User:*", "10.0.0.7", 3, 2),
        (3, "*", 3, "User:shop", "*", 3, 3),
        (4, "kafka-cluster", 3, "User:shop", "*", 12, 3),
    ];
    let rule = |(resource_type, name, pattern, principal, host, operation, permission_type)| {
        CreateAclsRequestAclCreation {
            resource_type,
            resource_name: String::from(name),
            resource_pattern_type: pattern,
            principal: String::from(principal),
            host: String::from(host),
            operation,
            permission_type,
        }
    };
    rules.map(rule).into()
}

fn declared_quotas() -> Vec<AlterClientQuotasRequestEntry> {
    let quota = |entity_type: &str, name: Option<&str>, key: &str, value: f64| {
        let entity_name = name.map(String::from);
        let value_bits = value.to_bits().cast_signed();
        AlterClientQuotasRequestEntry {
            entity: vec![ClientQuotasEntity { entity_type: entity_type.into(), entity_name }],
            ops: vec![AlterClientQuotasRequestOp { key: key.into(), value_bits, remove: false }],
        }
    };
    vec![
        quota("user", Some("shop"), "producer_byte_rate", 4_000_000.0),
        quota("client-id", Some("loader"), "consumer_byte_rate", 2_500_000.0),
        quota("client-id", Some("reports"), "request_percentage", 20.0),
        quota("client-id", None, "producer_byte_rate", 9_000_000.0),
    ]
}

fn declare_topic(brokers: &mut Brokers, factor: i16) -> KafkaError {
    let config =
        |(name, value): (&str, &str)| NamedConfig { name: name.into(), value: Some(value.into()) };
    let topic = new_topic(&format!("factor-{factor}"), 4, factor);
    brokers
        .create(CreateTopicsRequestCreatableTopic { configs: CONFIGS.map(config).into(), ..topic })
}

fn declare_access(brokers: &mut Brokers) {
    let results = brokers.call(&CreateAclsRequest { creations: declared_rules() }).results;
    assert!(results.iter().all(|result| result.error_code == OK), "{results:?}");
    let request = AlterClientQuotasRequest { entries: declared_quotas(), validate_only: false };
    let results = brokers.call(&request).entries;
    assert!(results.iter().all(|result| result.error_code == OK), "{results:?}");
}

fn assert_no_drift(brokers: &mut Brokers, factors: &[usize]) {
    for &factor in factors {
        let name = format!("factor-{factor}");
        let counts: Vec<usize> = brokers.replicas(&name).iter().map(Vec::len).collect();
        assert_eq!(counts, [factor; 4]);

        let configs = brokers.configs(&name);
        let set = configs.iter().filter(|config| config.config_source == SET_FOR_TOPIC);
        let set = set.map(|config| (&*config.name, config.value.as_deref().unwrap()));
        assert_eq!(set.collect::<BTreeMap<_, _>>(), CONFIGS.into());
    }
    assert_eq!(texts(read_rules(brokers)), texts(declared_rules()));
    assert_eq!(texts(read_quotas(brokers)), texts(declared_quotas()));
}

/// Makes two lists comparable regardless of their order.
fn texts(items: Vec<impl std::fmt::Debug>) -> BTreeSet<String> {
    items.iter().map(|item| format!("{item:?}")).collect()
}

fn read_rules(brokers: &mut Brokers) -> Vec<CreateAclsRequestAclCreation> {
    let all = DescribeAclsRequest {
        resource_type_filter: ANY,
        pattern_type_filter: ANY,
        operation: ANY,
        permission_type: ANY,
        ..Default::default()
    };
    let mut rules = Vec::new();
    for resource in brokers.call(&all).resources {
        rules.extend(resource.acls.into_iter().map(|acl| CreateAclsRequestAclCreation {
            resource_type: resource.resource_type,
            resource_name: resource.resource_name.clone(),
            resource_pattern_type: resource.pattern_type,
            principal: acl.principal,
            host: acl.host,
            operation: acl.operation,
            permission_type: acl.permission_type,
        }));
    }
    rules
}

fn read_quotas(brokers: &mut Brokers) -> Vec<AlterClientQuotasRequestEntry> {
    let mut quotas = Vec::new();
    for entry in brokers.call(&DescribeClientQuotasRequest::default()).entries.unwrap() {
        let ops = entry.values.into_iter().map(|value| AlterClientQuotasRequestOp {
            key: value.key,
            value_bits: value.value_bits,
            remove: false,
        });
        quotas.push(AlterClientQuotasRequestEntry { entity: entry.entity, ops: ops.collect() });
    }
    quotas
}

#[test]
fn lone_broker_reads_back_what_was_declared_apart_from_a_higher_factor() {
    let mut brokers = Brokers::lone();
    declare_access(&mut brokers);
    assert_eq!([1, 3].map(|factor| declare_topic(&mut brokers, factor)), [OK; 2]);
    assert_no_drift(&mut brokers, &[1]);
    assert_eq!(brokers.replicas("factor-3"), [[1]; 4]);

    // Terraform's provider replaces a topic whose replication factor differs, unless the broker announces both of these
    // APIs.
    let announced = brokers.call_in(3, &ApiVersionsRequest::default()).api_keys;
    for key in [AlterPartitionReassignmentsRequest::KEY, ListPartitionReassignmentsRequest::KEY] {
        assert!(announced.iter().any(|api| api.api_key == key));
    }
}

#[test]
fn three_brokers_read_back_what_was_declared_also_with_more_copies_and_a_dead_broker() {
    let mut brokers = Brokers::cluster(3, 1);
    declare_access(&mut brokers);
    assert_eq!(declare_topic(&mut brokers, 1), OK);
    assert_eq!(declare_topic(&mut brokers, 2), KafkaError::INVALID_REPLICATION_FACTOR);
    assert_no_drift(&mut brokers, &[1]);

    brokers.grow_to_three_copies();
    assert_eq!([2, 3].map(|factor| declare_topic(&mut brokers, factor)), [OK; 2]);
    assert_no_drift(&mut brokers, &[1, 2, 3]);

    brokers.members().kill(2);
    brokers.pass(Nanos::from_secs(5));
    assert_no_drift(&mut brokers, &[1, 2, 3]);
}
