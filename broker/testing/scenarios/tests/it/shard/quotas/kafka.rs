//! Tests quotas for Kafka clients, and Kafka's quota requests.

use corelog_base::io::time::Nanos;
use corelog_kafka::KafkaError;
use corelog_kafka::message::*;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::QuotaKind;
use corelog_sim::scene::{ADMIN, batch, kafka_fetch, kafka_produce};

use super::{Client, MOMENT, World, batch_of, broker, certificate, send, set};

fn alter(
    world: &mut World,
    client: Client,
    entity: &[(&str, Option<&str>)],
    key: &str,
    value: Option<f64>,
) -> KafkaError {
    let part = |&(entity_type, name): &(&str, Option<&str>)| ClientQuotasEntity {
        entity_type: entity_type.into(),
        entity_name: name.map(Into::into),
    };
    let value_bits = value.unwrap_or(0.0).to_bits().cast_signed();
    let ops =
        vec![AlterClientQuotasRequestOp { key: key.into(), value_bits, remove: value.is_none() }];
    let entries =
        vec![AlterClientQuotasRequestEntry { entity: entity.iter().map(part).collect(), ops }];
    let request = AlterClientQuotasRequest { entries, validate_only: false };
    world.kafka_call(client, 1, &request).entries[0].error_code
}

/// Lines of the form `name key value`.
fn describe(world: &mut World, client: Client, match_type: i8, name: Option<&str>) -> Vec<String> {
    let match_name = name.map(Into::into);
    let components = vec![DescribeClientQuotasRequestComponent {
        entity_type: "user".into(),
        match_type,
        match_name,
    }];
    let response =
        world.kafka_call(client, 1, &DescribeClientQuotasRequest { components, strict: true });
    let mut lines = Vec::new();
    for entry in response.entries.unwrap() {
        let name = entry.entity[0].entity_name.as_deref().unwrap_or("default");
        for value in &entry.values {
            lines.push(format!(
                "{name} {} {}",
                value.key,
                f64::from_bits(value.value_bits.cast_unsigned())
            ));
        }
    }
    lines
}

#[test]
fn kafka_tools_set_find_and_remove_quotas_of_users() {
    const RATE: &str = "producer_byte_rate";
    let mut world = World::secured(2);
    let admin = world.kafka_user(1, ADMIN);
    let (shop, default) = (("user", Some("shop")), ("user", None));
    assert_eq!(alter(&mut world, admin, &[shop], RATE, Some(2e6)), KafkaError::NONE);
    assert_eq!(
        alter(&mut world, admin, &[default], "consumer_byte_rate", Some(5.0)),
        KafkaError::NONE
    );
    let (own, of_default) = ("shop producer_byte_rate 2000000", "default consumer_byte_rate 5");
    assert_eq!(describe(&mut world, admin, 0, Some("shop")), [own]);
    assert_eq!(describe(&mut world, admin, 1, None), [of_default]);

    for (entity, key, value) in [
        (&[shop, ("client-id", Some("a"))][..], "connection_count", 1.0),
        (&[("ip", None)], RATE, 1.0),
        (&[("user", Some("*"))], RATE, 1.0),
        (&[shop], "controller_mutation_rate", 1.0),
        (&[shop], RATE, 0.0),
        (&[shop], RATE, 1.5),
        (&[shop], RATE, f64::NAN),
    ] {
        assert_eq!(alter(&mut world, admin, entity, key, Some(value)), KafkaError::INVALID_REQUEST);
    }
    assert_eq!(describe(&mut world, admin, 2, None), [of_default, own]);
    assert_eq!(alter(&mut world, admin, &[shop], RATE, None), KafkaError::NONE);
    assert_eq!(describe(&mut world, admin, 2, None), [of_default]);
}

#[test]
fn kafka_producer_in_debt_is_told_its_throttle_time_and_waits_unless_it_would_time_out() {
    let (mut world, _) = broker(1, 1);
    world.change_access(&[set(QuotaKind::BytesIn, 10_000)]);
    let client = world.connect_kafka_with(0, certificate());
    let request = kafka_produce("orders", 0, &batch(&"x".repeat(30_000), 1));
    let throttle_ms = world.kafka_call(client, 9, &request).throttle_time_ms;
    assert!((2_700..2_800).contains(&throttle_ms), "{throttle_ms}");

    let hasty =
        world.kafka_call(client, 9, &ProduceRequest { timeout_ms: 1_000, ..request.clone() });
    assert_eq!(
        hasty.responses[0].partition_responses[0].error_code,
        KafkaError::NOT_ENOUGH_REPLICAS
    );
    world.kafka_ask(client, 9, 2, &request);
    world.pass(Nanos::from_millis(2_600));
    assert_eq!(world.counter(0, "batches_in"), 1);
    world.pass(Nanos::from_millis(300));
    let (_, response) = world.kafka_take::<ProduceRequest>(client, 9).unwrap();
    assert_eq!(response.responses[0].partition_responses[0].base_offset, 1);
}

#[test]
fn kafka_consumer_in_debt_gets_one_burst_and_waits_while_its_heartbeats_pass() {
    let (mut world, partitions) = broker(1, 1);
    let writer = world.superuser(0);
    for _ in 0..3 {
        world.commit(writer, partitions[0], &batch(&"x".repeat(10_000), 1));
    }
    world.change_access(&[set(QuotaKind::BytesOut, 10_000)]);
    let client = world.connect_kafka_with(0, certificate());
    let response = world.kafka_call(client, 12, &kafka_fetch("orders", 0, 0));
    assert!((10_000..11_000).contains(&response.responses[0].partitions[0].records.bytes().len()));
    assert!((700..800).contains(&response.throttle_time_ms), "{}", response.throttle_time_ms);

    world.kafka_ask(client, 12, 2, &kafka_fetch("orders", 0, 1));
    world.pass(Nanos::from_millis(600));
    assert!(world.kafka_take::<FetchRequest>(client, 12).is_none());
    world.pass(Nanos::from_millis(300));
    assert!(world.kafka_take::<FetchRequest>(client, 12).is_some());

    world.change_access(&[set(QuotaKind::Requests, 1)]);
    world.kafka_call(client, 0, &ApiVersionsRequest::default());
    world.kafka_call(
        client,
        4,
        &HeartbeatRequest { group_id: "shop".into(), ..Default::default() },
    );
    world.kafka_ask(client, 0, 3, &ApiVersionsRequest::default());
    assert!(world.kafka_take::<ApiVersionsRequest>(client, 0).is_none());
}

#[test]
fn kafka_fetch_in_long_debt_is_answered_without_records_after_a_short_pause() {
    let (mut world, partitions) = broker(1, 1);
    let writer = world.superuser(0);
    world.commit(writer, partitions[0], &batch(&"x".repeat(50_000), 1));
    world.change_access(&[set(QuotaKind::BytesOut, 1_000)]);
    let client = world.connect_kafka_with(0, certificate());
    let fetch = kafka_fetch("orders", 0, 0);
    assert_eq!(world.kafka_call(client, 12, &fetch).responses.len(), 1);

    // Each fetch is throttled separately.
    for correlation in [2, 3] {
        world.kafka_ask(client, 12, correlation, &fetch);
        world.pass(Nanos::from_millis(900));
        assert!(world.kafka_take::<FetchRequest>(client, 12).is_none());
        world.pass(Nanos::from_millis(200));
        let (_, response) = world.kafka_take::<FetchRequest>(client, 12).unwrap();
        assert!(response.responses.is_empty());
        assert_eq!((response.error_code, response.throttle_time_ms), (KafkaError::NONE, 10_000));
    }
    world.pass(Nanos::from_secs(48));
    assert_eq!(world.kafka_call(client, 12, &fetch).responses.len(), 1);
}

#[test]
fn other_kafka_requests_run_after_a_short_pause_however_many_connections_wait() {
    let (mut world, _) = broker(1, 1);
    let clients = [(); 5].map(|()| world.connect_kafka_with(0, certificate()));
    for client in clients {
        world.kafka_call(client, 1, &MetadataRequest::default());
    }
    world.change_access(&[set(QuotaKind::Requests, 1)]);
    for client in clients {
        world.kafka_ask(client, 1, 2, &MetadataRequest::default());
    }
    assert!(world.kafka_take::<MetadataRequest>(clients[4], 1).is_none());
    world.pass(Nanos::from_millis(1_100));
    for client in clients {
        assert!(world.kafka_take::<MetadataRequest>(client, 1).is_some());
    }
}

#[test]
fn kafka_producer_pays_once_for_each_partition_at_any_sequence() {
    let (mut world, _) = broker(1, 4);
    world.change_access(&[set(QuotaKind::ProducerIds, 2)]);
    world.pass(Nanos::from_secs(60));
    let client = world.connect_kafka_with(0, certificate());
    let mut send = |partition, sequence| {
        let request = kafka_produce("orders", partition, &batch_of((1, 0, sequence), "x", 1));
        let response =
            world.kafka_call(client, 9, &ProduceRequest { timeout_ms: 1_000, ..request });
        response.responses[0].partition_responses[0].error_code
    };
    // The last use before going into debt may overdraw the token bucket.
    assert_eq!([0, 1, 2].map(|partition| send(partition, 1)), [KafkaError::NONE; 3]);
    assert_eq!(send(3, 1), KafkaError::NOT_ENOUGH_REPLICAS);
    assert_eq!([0, 1, 2].map(|partition| send(partition, 2)), [KafkaError::NONE; 3]);
}

#[test]
fn client_id_is_slowed_without_a_key_on_all_shards_and_after_a_restart() {
    const RATE: &str = "producer_byte_rate";
    let mut world = World::new(2);
    let (_, partitions) = world.orders(1);
    let admin = world.connect_kafka(0);
    let mut set_rate = |part| alter(&mut world, admin, &[part], RATE, Some(10_000.0));
    assert_eq!(set_rate(("client-id", Some("test"))), KafkaError::NONE);
    assert_eq!(set_rate(("user", None)), KafkaError::SECURITY_DISABLED);

    let state = world.nodes[0].shard.view().state();
    assert_eq!(corelog_controller::State::from_image(&state.image()).as_ref(), Ok(state));
    assert!(!state.access().is_initialized(), "a later key must still bring the first admin");
    world.crash_and_restart(2);

    let large = batch(&"x".repeat(30_000), 1);
    let request = kafka_produce("orders", 0, &large);
    for (client_id, is_slowed) in [("test", true), ("other", false)] {
        let client = world.connect_kafka(0);
        world.send(client, &encode_request(&request, 9, 1, client_id));
        let (_, response) = world.kafka_take::<ProduceRequest>(client, 9).unwrap();
        assert_eq!(response.throttle_time_ms > 2_000, is_slowed, "{client_id}");
    }

    // A native client of the same name shares the debt.
    world.pass(MOMENT);
    let native = world.client(1);
    assert_eq!(send(&mut world, native, partitions[0], &large), Err(ErrorCode::QuotaExceeded));
}

#[test]
fn first_request_of_a_connection_has_the_quota_of_its_client_id() {
    let mut world = World::new(1);
    let (writer, partitions) = world.orders(1);
    world.commit(writer, partitions[0], &batch(&"x".repeat(50_000), 1));
    let admin = world.connect_kafka(0);
    let entity = [("client-id", Some("test"))];
    assert_eq!(
        alter(&mut world, admin, &entity, "consumer_byte_rate", Some(1e3)),
        KafkaError::NONE
    );

    let topic_counts = [(); 2].map(|()| {
        let client = world.connect_kafka(0);
        world.send(client, &encode_request(&kafka_fetch("orders", 0, 0), 12, 1, "test"));
        world.pass(Nanos::from_millis(1_100));
        let (_, response) = world.kafka_take::<FetchRequest>(client, 12).unwrap();
        response.responses.len()
    });
    assert_eq!(topic_counts, [1, 0]);
}

#[test]
fn strict_filter_finds_only_entities_with_exactly_its_types() {
    let mut world = World::secured(1);
    let admin = world.kafka_user(0, ADMIN);
    let user = ("user", Some("shop"));
    let any_client = ("client-id", None);
    for entity in [&[user][..], &[any_client], &[any_client, user]] {
        assert_eq!(
            alter(&mut world, admin, entity, "consumer_byte_rate", Some(5.0)),
            KafkaError::NONE
        );
    }

    for (strict, part_counts) in [(true, vec![1]), (false, vec![1, 2])] {
        let components = vec![DescribeClientQuotasRequestComponent {
            entity_type: "client-id".into(),
            match_type: 1,
            match_name: None,
        }];
        let response =
            world.kafka_call(admin, 1, &DescribeClientQuotasRequest { components, strict });
        let found: Vec<_> =
            response.entries.unwrap().iter().map(|entry| entry.entity.len()).collect();
        assert_eq!(found, part_counts);
    }
}
