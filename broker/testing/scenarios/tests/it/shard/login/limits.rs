//! Tests the limits on memory, time and password guesses before a client has logged in.

use corelog_base::io::connection::{CertificateNames, Transport};
use corelog_base::io::memory::Memory;
use corelog_base::io::time::{Nanos, Wall};
use corelog_base::limits::FRAME_BYTES_PRE_HELLO;
use corelog_kafka::message::{
    Api, ApiVersionsRequest, MetadataRequest, SaslAuthenticateRequest, SaslHandshakeRequest,
    encode_request,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameKind};
use corelog_protocol::message::{AuthResponse, CREDENTIALS_BYTES_MAX, Hello};
use corelog_protocol::scram::ClientExchange;
use corelog_sim::scene::{ADMIN, Client, PASSWORD, World, frame, respond, security};

use super::{SHA_256, hello, log_in, log_in_once};

/// A connection that has received the SCRAM challenge.
fn challenged(world: &mut World) -> Client {
    let client = world.connect_with(0, Transport::Tls);
    world.call(client, 1, &hello(SHA_256.name(), "n,,n=admin,r=abc")).challenge().unwrap();
    client
}

fn kafka_start(len: usize, key: i16) -> Vec<u8> {
    [&(len as u32).to_be_bytes()[..], &key.to_be_bytes()].concat()
}

/// Tests the maximum frame lengths before login.
#[test]
fn frame_above_the_limit_of_a_login_is_refused_at_its_header() {
    let mut world = World::secured(1);
    let client = challenged(&mut world);
    let large = frame(FrameKind::AuthResponse, 2, &[0; FRAME_BYTES_PRE_HELLO + 1], &[]);
    world.send(client, &large[..FRAME_HEADER_BYTES]);
    assert_eq!(world.take_one(client).error().code, ErrorCode::FrameTooLarge);
    assert!(world.is_closed(client));

    let too_long = hello("PLAIN", vec![b'x'; CREDENTIALS_BYTES_MAX + 1]);
    assert_eq!(log_in_once(&mut world, &too_long).1, Err(ErrorCode::Malformed));

    for key in [0, ApiVersionsRequest::KEY, SaslHandshakeRequest::KEY, SaslAuthenticateRequest::KEY]
    {
        for len in [FRAME_BYTES_PRE_HELLO + 1, u32::MAX as usize] {
            let client = world.connect_kafka_with(0, Transport::Tls);
            world.send(client, &kafka_start(len, key));
            assert!(world.is_closed(client), "key {key} with {len} bytes");
        }
    }
}

/// Covers frames that never complete, and logins that never continue.
#[test]
fn unfinished_logins_hold_little_memory_and_end_after_thirty_seconds() {
    let mut world = World::secured(1);
    let before = world.nodes[0].memory.used_bytes();
    let clients = [challenged(&mut world), challenged(&mut world)];
    let kafka_clients = [0; 2].map(|_| world.connect_kafka_with(0, Transport::Tls));
    let endless = frame(FrameKind::AuthResponse, 2, &[0; FRAME_BYTES_PRE_HELLO], &[]);
    world.send(clients[0], &endless[..endless.len() - 1]);
    world.send(kafka_clients[0], &kafka_start(FRAME_BYTES_PRE_HELLO, SaslAuthenticateRequest::KEY));
    world.send(kafka_clients[0], &[0; FRAME_BYTES_PRE_HELLO - 3]);
    // Two buffers, each rounded up to the pool's next size class.
    assert!(world.nodes[0].memory.used_bytes() - before <= 4 * FRAME_BYTES_PRE_HELLO);

    let all = [clients, kafka_clients].concat();
    world.pass(Nanos::from_secs(29));
    assert!(all.iter().all(|client| !world.is_closed(*client)));
    world.pass(Nanos::from_secs(3));
    assert!(all.iter().all(|client| world.is_closed(*client)));
    assert_eq!(world.counter(0, "connections_timed_out"), 4);
}

/// An unauthenticated client sends requests endlessly, and never reads.
#[test]
fn kafka_client_gets_only_a_few_responses_before_its_login() {
    let mut world = World::secured(1);
    let client = world.connect_kafka_with(0, Transport::Tls);
    world.send(client, &encode_request(&ApiVersionsRequest::default(), 3, 1, "test").repeat(1_000));
    assert!(world.is_closed(client));
    let responses =
        std::iter::from_fn(|| world.kafka_take::<ApiVersionsRequest>(client, 3)).count();
    assert!((3..=4).contains(&responses), "{responses}");
}

#[test]
fn flood_of_strangers_displaces_only_sessions_of_its_own_address() {
    // This budget holds 64 unauthenticated clients.
    let mut world = World::with(1, |config| {
        config.security = Some(security());
        config.memory_bytes = 8 << 20;
    });
    let logged_in = world.user(0, ADMIN);
    let neighbor = world.connect_from(0, [2; 16], Transport::Tls);
    for _ in 0..200 {
        world.connect_with(0, Transport::Tls);
    }
    assert_eq!(world.counter(0, "connections_refused"), 201 - 64);
    assert!(!world.is_closed(logged_in));
    world.log_in(neighbor, Hello::new("test"), SHA_256, ADMIN, PASSWORD).unwrap();
}

fn with_four_connections() -> World {
    World::with(1, |config| {
        config.security = Some(security());
        config.connections_max = 4;
    })
}

#[test]
fn strangers_from_many_addresses_take_no_place_from_a_user_of_either_protocol() {
    let mut world = with_four_connections();
    let mut hosts = 1..;
    let mut flood = |world: &mut World, count: usize| {
        for host in hosts.by_ref().take(count) {
            world.connect_from(0, [host; 16], Transport::Tls);
        }
    };
    flood(&mut world, 50);
    let slow = world.connect_from(0, [255; 16], Transport::Tls);
    flood(&mut world, 3);
    world.log_in(slow, Hello::new("test"), SHA_256, ADMIN, PASSWORD).unwrap();
    world.user(0, ADMIN);
    world.kafka_user(0, ADMIN);
    flood(&mut world, 50);
    // Three unauthenticated clients remain: one in the free slot, and two in spare slots.
    assert_eq!(world.counter(0, "connections_refused"), 103 - 3);
    assert_eq!(world.counter(0, "connections_closed"), 103 - 3, "no user was closed");
}

#[test]
fn guesser_that_leaves_before_each_verdict_is_slowed_down() {
    let mut world = World::secured(1);
    world.held_verdicts = Some(Vec::new());
    for _ in 0..12 {
        let client = world.connect_with(0, Transport::Tls);
        world.ask(client, 1, &hello("PLAIN", "\0admin\0guess"));
        world.hang_up(client);
    }
    assert_eq!(world.counter(0, "logins_delayed"), 1, "ten are free, and one has its turn at once");
}

#[test]
fn guesser_that_leaves_before_the_verdict_is_counted_and_audited() {
    let mut world = World::secured(1);
    world.held_verdicts = Some(Vec::new());
    world.audit.clear();
    for message in ["\0admin\0guess", "\0unknown\0guess"] {
        let client = world.connect_with(0, Transport::Tls);
        world.ask(client, 1, &hello("PLAIN", message));
        world.hang_up(client);
    }
    assert_eq!(world.counter(0, "logins_failed"), 2);
    let events = world.audit.iter().map(|event| (&*event.actor.principal, event.result.name()));
    assert_eq!(events.collect::<Vec<_>>(), [("User:admin", "failed"), ("", "failed")]);
}

#[test]
fn login_is_refused_if_users_have_reached_the_connection_limit_meanwhile() {
    let mut world = with_four_connections();
    let native = world.connect_with(0, Transport::Tls);
    let certificate = Transport::ClientCertificate {
        names: CertificateNames::for_test("CN=shop"),
        expires_at: Wall(i64::MAX),
    };
    let kafka = world.connect_kafka_with(0, certificate);
    for _ in 0..4 {
        world.user(0, ADMIN);
    }
    let login = world.log_in(native, Hello::new("test"), SHA_256, ADMIN, PASSWORD);
    assert_eq!(login.err(), Some(ErrorCode::Overloaded));
    assert!(!world.is_closed(kafka));
    world.kafka_ask(kafka, 1, 1, &MetadataRequest::default());
    assert!(world.is_closed(kafka));
    assert_eq!(world.counter(0, "connections_refused"), 2);
}

#[test]
fn failures_slow_down_their_address_and_lock_no_account() {
    let mut world = World::secured(1);
    let guess = AuthResponse { data: b"c=biws,r=abc,p=".to_vec() };
    for _ in 0..11 {
        let client = challenged(&mut world);
        assert_eq!(world.call(client, 2, &guess).login(), Err(ErrorCode::AuthFailed));
    }
    let neighbor = world.connect_from(0, [2; 16], Transport::Tls);
    world.log_in(neighbor, Hello::new("test"), SHA_256, ADMIN, PASSWORD).unwrap();

    // A correct password is delayed like a wrong one, so that the delay reveals nothing to an attacker.
    let (mut exchange, first) = ClientExchange::start(SHA_256, ADMIN, &[3; 16]);
    let owner = world.connect_with(0, Transport::Tls);
    let challenge = world.call(owner, 1, &hello(SHA_256.name(), first)).challenge().unwrap();
    world.ask(
        owner,
        2,
        &AuthResponse { data: respond(&mut exchange, SHA_256, &challenge, PASSWORD) },
    );
    assert!(world.take(owner).is_empty());

    let guessers = [0; 40].map(|_| challenged(&mut world));
    guessers.iter().for_each(|client| world.ask(*client, 2, &guess));
    assert_eq!(world.take_one(guessers[39]).error().code, ErrorCode::Overloaded);
    world.pass(Nanos::from_millis(1_050));
    assert!(world.take_one(owner).login().is_ok());
    assert_eq!(world.counter(0, "logins_failed"), 11 + 9, "ten checks in a second");

    world.pass(Nanos::from_secs(65));
    for _ in 0..2 {
        assert!(log_in(&mut world, ADMIN, PASSWORD).1.is_ok());
    }
}
