//! Logins in Kafka's protocol.

use corelog_base::io::connection::Transport;
use corelog_base::io::time::Nanos;
use corelog_kafka::message::{
    Api, ApiVersionsRequest, DescribeAclsRequest, MetadataRequest, SaslAuthenticateRequest,
    SaslHandshakeRequest, encode_request,
};
use corelog_kafka::{KafkaError, translations};
use corelog_protocol::sasl::Plain;
use corelog_protocol::scram::{ClientExchange, Mechanism};
use corelog_sim::scene::{ADMIN, Client, PASSWORD, World, respond, security};

use super::{SHA_256, bearer, certificate, make_admin, with_shop};

/// Whether a session has a permission that only some principals have.
fn may_list_rules(world: &mut World, client: Client) -> bool {
    let any = DescribeAclsRequest {
        resource_type_filter: 1,
        pattern_type_filter: 1,
        operation: 1,
        permission_type: 1,
        ..Default::default()
    };
    world.kafka_call(client, 3, &any).error_code != KafkaError::CLUSTER_AUTHORIZATION_FAILED
}

fn handshake(mechanism: &str) -> SaslHandshakeRequest {
    SaslHandshakeRequest { mechanism: mechanism.into() }
}

#[test]
fn only_a_broker_with_a_key_announces_sasl() {
    for (mut world, has_key) in [(World::new(1), false), (World::secured(1), true)] {
        let client = world.connect_kafka_with(0, Transport::Tls);
        let keys = world.kafka_call(client, 3, &ApiVersionsRequest::default()).api_keys;
        for key in [SaslHandshakeRequest::KEY, SaslAuthenticateRequest::KEY] {
            assert_eq!(keys.iter().any(|api| api.api_key == key), has_key);
        }
    }
}

#[test]
fn each_mechanism_gives_the_session_its_rights() {
    let mut world = with_shop(1);
    for mechanism in Mechanism::ALL {
        for (user, is_admin) in [(ADMIN, true), ("shop", false)] {
            let client = world.connect_kafka_with(0, Transport::Tls);
            let response = world.kafka_log_in(client, mechanism, user, PASSWORD);
            assert_eq!((response.error_code, response.session_lifetime_ms), (KafkaError::NONE, 0));
            assert_eq!(may_list_rules(&mut world, client), is_admin);
        }
    }
    world.change_access(&[make_admin("User:JWT=robot")]);
    let messages = [
        ("PLAIN", Plain::encode(ADMIN, PASSWORD.as_bytes())),
        ("OAUTHBEARER", bearer(&world, "robot", 60_000)),
    ];
    for (mechanism, message) in messages {
        let client = world.connect_kafka_with(0, Transport::Tls);
        assert_eq!(world.kafka_sasl(client, mechanism, message).error_code, KafkaError::NONE);
        assert!(may_list_rules(&mut world, client));
    }
}

#[test]
fn failed_login_gets_its_error_code_and_no_second_attempt() {
    let mut world = World::secured(1);
    let responses = [ADMIN, "nobody"].map(|user| {
        let client = world.connect_kafka_with(0, Transport::Tls);
        let response = world.kafka_log_in(client, SHA_256, user, "wrong");
        assert!(world.is_closed(client));
        response
    });
    assert_eq!(responses[0].error_code, KafkaError::SASL_AUTHENTICATION_FAILED);
    assert_eq!(responses[0], responses[1]);

    let client = world.connect_kafka_with(0, Transport::Tls);
    let response = world.kafka_call(client, 1, &handshake("GSSAPI"));
    assert_eq!(response.error_code, KafkaError::UNSUPPORTED_SASL_MECHANISM);
    assert_eq!(response.mechanisms, ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN", "OAUTHBEARER"]);
    assert!(world.is_closed(client));

    let client = world.connect_kafka_with(0, Transport::Tls);
    let without_handshake =
        SaslAuthenticateRequest { auth_bytes: Plain::encode(ADMIN, PASSWORD.as_bytes()) };
    assert_eq!(
        world.kafka_call(client, 2, &without_handshake).error_code,
        KafkaError::SASL_AUTHENTICATION_FAILED
    );
    assert!(world.is_closed(client));
}

#[test]
fn recovering_broker_closes_without_an_error_so_that_the_client_retries() {
    let mut world = World::unstarted(1, |config| config.security = Some(security()));
    let client = world.connect_kafka_with(0, Transport::Tls);
    world.kafka_call(client, 1, &handshake(SHA_256.name()));
    world.kafka_ask(
        client,
        2,
        2,
        &SaslAuthenticateRequest { auth_bytes: b"n,,n=admin,r=abc".to_vec() },
    );
    assert!(world.take_bytes(client).is_empty() && world.is_closed(client));
}

#[test]
fn every_request_but_api_versions_closes_a_connection_before_and_during_its_login() {
    let mut world = World::secured(1);
    let keys = translations().iter().map(|api| (api.key, *api.versions.start())).chain([(0, 3)]);
    for (number, (key, version)) in
        keys.filter(|(key, _)| *key != ApiVersionsRequest::KEY).enumerate()
    {
        let client = world.connect_kafka_with(0, Transport::Tls);
        if number % 2 == 1 {
            world.kafka_call(client, 1, &handshake("PLAIN"));
        }
        let mut request = encode_request(&MetadataRequest::default(), 1, 1, "test");
        request[4..8].copy_from_slice(&[key.to_be_bytes(), version.to_be_bytes()].concat());
        world.send(client, &request);
        assert!(world.take_bytes(client).is_empty() && world.is_closed(client), "key {key}");
        assert_eq!(world.counter(0, "logins_failed"), number as u64 + 1, "key {key}");
    }
}

#[test]
fn handshake_of_version_0_is_followed_by_bare_messages() {
    fn call(world: &mut World, client: Client, message: &[u8]) -> Vec<u8> {
        world.send(client, &[&(message.len() as u32).to_be_bytes(), message].concat());
        let answer = world.take_bytes(client);
        assert_eq!(answer[..4], (answer.len() as u32 - 4).to_be_bytes());
        answer[4..].to_vec()
    }
    let mut world = World::secured(1);
    let client = world.connect_kafka_with(0, Transport::Tls);
    world.kafka_call(client, 0, &handshake(SHA_256.name()));
    let (mut exchange, first) = ClientExchange::start(SHA_256, ADMIN, &[3; 16]);
    let challenge = call(&mut world, client, &first);
    let proof = call(&mut world, client, &respond(&mut exchange, SHA_256, &challenge, PASSWORD));
    exchange.finish(&proof).unwrap();
    assert!(may_list_rules(&mut world, client));
}

#[test]
fn request_behind_a_login_waits_for_its_verdict() {
    let mut world = World::secured(1);
    for (subject, is_valid) in [("robot", true), ("", false)] {
        world.held_verdicts = Some(Vec::new());
        let client = world.connect_kafka_with(0, Transport::Tls);
        world.kafka_call(client, 1, &handshake("OAUTHBEARER"));
        let login = SaslAuthenticateRequest { auth_bytes: bearer(&world, subject, 60_000) };
        let both = [
            encode_request(&login, 2, 2, "test"),
            encode_request(&MetadataRequest::default(), 12, 3, "test"),
        ];
        // Single bytes, so that every prefix of a request is seen.
        both.concat().iter().for_each(|byte| world.send(client, &[*byte]));
        assert!(world.take_bytes(client).is_empty());

        let (shard, verdict) = world.held_verdicts.take().unwrap().remove(0);
        world.tell(shard, verdict);
        let (_, response) = world.kafka_take::<SaslAuthenticateRequest>(client, 2).unwrap();
        assert_eq!(response.error_code == KafkaError::NONE, is_valid);
        assert_eq!(world.kafka_take::<MetadataRequest>(client, 12).is_some(), is_valid);
    }
}

#[test]
fn certificate_names_the_client_unless_it_uses_sasl() {
    let mut world = with_shop(1);
    world.change_access(&[make_admin("User:CN=robot")]);
    let [busy, idle, with_sasl] = [0; 3].map(|_| {
        let client = world.connect_kafka_with(0, certificate(&world, "CN=robot", 60_000));
        world.kafka_call(client, 3, &ApiVersionsRequest::default());
        client
    });
    assert!(may_list_rules(&mut world, busy));
    world.kafka_log_in(with_sasl, SHA_256, "shop", PASSWORD);
    assert!(!may_list_rules(&mut world, with_sasl));
    world.pass(Nanos::from_secs(20));
    assert!(may_list_rules(&mut world, idle));
}

/// A client renews its token on the open connection (KIP-368).
#[test]
fn renewed_token_extends_the_session_of_the_same_principal() {
    let mut world = World::secured(1);
    let client = world.connect_kafka_with(0, Transport::Tls);
    for _ in 0..3 {
        let response = world.kafka_sasl(client, "OAUTHBEARER", bearer(&world, "robot", 10_000));
        assert_eq!((response.error_code, response.session_lifetime_ms), (KafkaError::NONE, 10_000));
        world.pass(Nanos::from_secs(9));
        world.kafka_call(client, 12, &MetadataRequest::default());
    }
    let response = world.kafka_sasl(client, "OAUTHBEARER", bearer(&world, "boss", 10_000));
    assert_eq!(response.error_code, KafkaError::SASL_AUTHENTICATION_FAILED);
    assert!(world.is_closed(client));
}
