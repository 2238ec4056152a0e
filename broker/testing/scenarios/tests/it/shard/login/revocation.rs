//! Sessions are closed when their credentials expire or are revoked (I21).

use corelog_base::io::connection::Transport;
use corelog_base::io::time::Nanos;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{
    AccessChange, AccessEdit, AuthResponse, Fetch, FetchPartition, Hello, PasswordVerifier,
    Reauthenticate,
};
use corelog_protocol::sasl::Plain;
use corelog_protocol::scram::{ClientExchange, ITERATIONS_MIN, Mechanism, Verifier};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::scene::{ADMIN, PASSWORD, World, batch, produce, respond};

use super::{
    SHA_256, bearer, certificate, hello, log_in, log_in_once, make_admin, set_password, with_shop,
};

fn delete_shop() -> AccessEdit {
    AccessEdit::DeleteUser { name: "shop".into() }
}

/// A user is deleted while it has idle and waiting connections in both protocols, on every shard.
#[test]
fn deleted_user_loses_all_its_connections_and_others_keep_theirs() {
    let mut world = with_shop(2);
    world.change_access(&[make_admin("User:shop")]);
    let admin = world.user(0, ADMIN);
    let partition = world.create_topic(admin, "orders", 1).places[0].partition;
    let partitions = vec![FetchPartition { partition, offset: Offset(0), bytes_max: 1 << 10 }];
    let fetch = Fetch { wait_max_ms: 20_000, bytes_min: 1, partitions, ..Fetch::default() };
    let mut clients = Vec::new();
    for shard in 0..2 {
        let waiting = world.user(shard, "shop");
        world.ask(waiting, 5, &fetch);
        clients.extend([waiting, world.kafka_user(shard, "shop")]);
    }
    // More sessions than a single step checks.
    clients.extend((0..100).map(|_| world.user(1, "shop")));

    assert_eq!(
        world.call(admin, 2, &AccessChange { edits: vec![delete_shop()] }).kind,
        FrameKind::AccessChangeReply
    );
    world.commit(admin, partition, &batch("too late", 1));
    for client in clients {
        assert!(world.is_closed(client) && world.take_bytes(client).is_empty());
    }
    assert_eq!(log_in(&mut world, "shop", PASSWORD).1, Err(ErrorCode::AuthFailed));
}

/// Applies a change in the middle of two logins by "shop". Returns the errors from the SCRAM login and the PLAIN login.
fn errors_of_logins_across(world: &mut World, change: impl FnOnce(&mut World)) -> [ErrorCode; 2] {
    let (mut exchange, first) = ClientExchange::start(SHA_256, "shop", &[3; 16]);
    let with_scram = world.connect_with(0, Transport::Tls);
    let challenge = world.call(with_scram, 1, &hello(SHA_256.name(), first)).challenge().unwrap();
    world.held_verdicts = Some(Vec::new());
    let with_plain = world.connect_with(0, Transport::Tls);
    world.ask(with_plain, 1, &hello("PLAIN", Plain::encode("shop", PASSWORD.as_bytes())));

    change(world);
    let response = AuthResponse { data: respond(&mut exchange, SHA_256, &challenge, PASSWORD) };
    let scram = world.call(with_scram, 2, &response).login();
    let (shard, verdict) = world.held_verdicts.take().unwrap().remove(0);
    world.tell(shard, verdict);
    [scram.unwrap_err(), world.take_one(with_plain).login().unwrap_err()]
}

#[test]
fn user_deleted_in_the_middle_of_its_login_does_not_get_in() {
    let mut world = with_shop(1);
    errors_of_logins_across(&mut world, |world| world.change_access(&[delete_shop()]));
    assert_eq!(log_in(&mut world, "shop", PASSWORD).1, Err(ErrorCode::AuthFailed));
}

/// A deployment tool may set the same password on each run. Clients give up after a non-retriable error.
#[test]
fn login_may_be_retried_if_the_same_password_is_set_again_in_its_middle() {
    let mut world = with_shop(1);
    let verifiers = Mechanism::ALL.map(|mechanism| {
        let verifier =
            Verifier::from_password(mechanism, PASSWORD.as_bytes(), &[9; 16], ITERATIONS_MIN);
        PasswordVerifier { mechanism, verifier }
    });
    let (name, verifiers) = ("shop".into(), verifiers.into());
    let set_again = AccessEdit::SetPassword { name, verifiers, keep_previous_ms: 0 };
    let errors = errors_of_logins_across(&mut world, |world| world.change_access(&[set_again]));
    assert_eq!(errors.map(ErrorCode::may_retry), [true, true]);
    assert_eq!(world.counter(0, "logins_failed"), 0);
    log_in(&mut world, "shop", PASSWORD).1.unwrap();
}

#[test]
fn verdict_for_a_deleted_user_does_not_log_in_a_new_user_of_the_same_name() {
    let mut world = with_shop(1);
    world.held_verdicts = Some(Vec::new());
    let client = world.connect_with(0, Transport::Tls);
    world.ask(client, 1, &hello("PLAIN", Plain::encode("shop", PASSWORD.as_bytes())));
    world.change_access(&[delete_shop()]);
    world.add_user("shop", &[]);
    let (shard, verdict) = world.held_verdicts.take().unwrap().remove(0);
    world.tell(shard, verdict);
    world.take_one(client).login().unwrap_err();
}

#[test]
fn previous_password_and_its_sessions_end_at_the_chosen_time() {
    let mut world = with_shop(1);
    let before = world.user(0, "shop");
    world.change_access(&[set_password("shop", "new", 60_000)]);
    let (with_old, reply) = log_in(&mut world, "shop", PASSWORD);
    assert_eq!(reply.unwrap().lifetime_ms, 60_000);
    let (with_new, reply) = log_in(&mut world, "shop", "new");
    assert_eq!(reply.unwrap().lifetime_ms, 0);

    world.pass(Nanos::from_secs(59));
    assert_eq!([before, with_old, with_new].map(|client| world.is_closed(client)), [false; 3]);
    world.pass(Nanos::from_secs(2));
    assert_eq!(
        [before, with_old, with_new].map(|client| world.is_closed(client)),
        [true, true, false]
    );
    assert_eq!(log_in(&mut world, "shop", PASSWORD).1, Err(ErrorCode::AuthFailed));
}

#[test]
fn administrator_who_changes_the_own_password_gets_the_reply_before_the_close() {
    let mut world = World::secured(3);
    for (shard, name) in ["first", "second"].into_iter().enumerate() {
        world.add_user(name, &[make_admin(&format!("User:{name}"))]);
        let client = world.user(shard, name);
        let reply =
            world.call(client, 2, &AccessChange { edits: vec![set_password(name, "new", 0)] });
        assert_eq!(reply.kind, FrameKind::AccessChangeReply);
        if !world.is_closed(client) {
            assert!(!super::may_describe_cluster(&mut world, client));
        }
        world.pass(Nanos::from_secs(1));
        assert!(world.is_closed(client));
        assert_eq!(world.counter(shard, "connections_revoked"), 1);
    }
}

/// A token or a certificate expires while the connection is idle.
#[test]
fn session_ends_when_its_token_or_its_certificate_expires() {
    let mut world = with_shop(2);
    let mut clients = Vec::new();
    for shard in 0..2 {
        let native = world.connect_with(shard, Transport::Tls);
        let reply =
            world.call(native, 1, &hello("OAUTHBEARER", bearer(&world, "robot", 30_000))).login();
        assert_eq!(reply.unwrap().lifetime_ms, 30_000);
        let kafka = world.connect_kafka_with(shard, Transport::Tls);
        world.kafka_sasl(kafka, "OAUTHBEARER", bearer(&world, "robot", 30_000));
        let by_certificate = world.connect_with(shard, certificate(&world, "CN=robot", 30_000));
        world.call(by_certificate, 1, &Hello::new("test")).login().unwrap();
        let with_both = world.connect_with(shard, certificate(&world, "CN=robot", 30_000));
        world.log_in(with_both, Hello::new("test"), SHA_256, "shop", PASSWORD).unwrap();
        clients.extend([native, kafka, by_certificate, with_both]);
    }
    world.pass(Nanos::from_millis(29_900));
    assert!(clients.iter().all(|client| !world.is_closed(*client)));
    world.pass(Nanos::from_millis(200));
    assert!(clients.iter().all(|client| world.is_closed(*client)));
    assert_eq!(world.counter(1, "connections_expired"), 4);

    let expired = hello("OAUTHBEARER", bearer(&world, "robot", 0));
    assert_eq!(log_in_once(&mut world, &expired).1, Err(ErrorCode::AuthFailed));
}

/// Renewing a token loses no records.
#[test]
fn batches_flow_while_a_token_is_renewed() {
    let mut world = World::secured(1);
    world.change_access(&[make_admin("User:JWT=robot")]);
    let with_token = hello("OAUTHBEARER", bearer(&world, "robot", 10_000));
    let (client, _) = log_in_once(&mut world, &with_token);
    let partition = world.create_topic(client, "orders", 1).places[0].partition;
    for round in 0..3 {
        world.pass(Nanos::from_secs(9));
        world.held_verdicts = Some(Vec::new());
        let credentials = bearer(&world, "robot", 10_000);
        world.ask(client, 7, &Reauthenticate { mechanism: "OAUTHBEARER".into(), credentials });
        world.send(client, &produce(partition, Durability::QuorumDurable, 8, &batch("record", 1)));
        assert_eq!(world.take_one(client).offset(), Ok(Offset(round)));

        let (shard, verdict) = world.held_verdicts.take().unwrap().remove(0);
        world.tell(shard, verdict);
        let reply = world.take_one(client);
        assert_eq!((reply.correlation, reply.login().unwrap().lifetime_ms), (7, 10_000));
    }
    world.pass(Nanos::from_secs(11));
    assert!(world.is_closed(client));
}
