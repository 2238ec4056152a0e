//! Tests each mechanism in the native protocol, and that attempts to bypass it fail.

use std::sync::Arc;

use corelog_base::io::connection::{KeyHolder, Transport};
use corelog_controller::view::View;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{Operation, Pattern, Principal, ResourceKind, Rule};
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::message::{
    AccessEdit, AuthResponse, ClusterStatus, Hello, PasswordVerifier, Reauthenticate,
};
use corelog_protocol::sasl::Plain;
use corelog_protocol::scram::{ClientExchange, Mechanism, Verifier};
use corelog_protocol::secret::Secret;
use corelog_shard::SecurityConfig;
use corelog_shard::event::Event;
use corelog_shard::message::ShardMessage;
use corelog_sim::scene::{ADMIN, PASSWORD, World, respond, security, verifier};

use super::{
    SHA_256, bearer, certificate, hello, log_in, log_in_once, make_admin, may_describe_cluster,
    with_shop,
};

#[test]
fn each_mechanism_gives_the_session_its_principal_and_its_rights() {
    let mut world = with_shop(2);
    for (user, is_admin) in [(ADMIN, true), ("shop", false)] {
        for mechanism in Mechanism::ALL {
            let client = world.connect_with(1, Transport::Tls);
            let reply =
                world.log_in(client, Hello::new("test"), mechanism, user, PASSWORD).unwrap();
            assert_eq!((reply.principal, reply.lifetime_ms), (format!("User:{user}"), 0));
            assert_eq!(may_describe_cluster(&mut world, client), is_admin);
        }
    }
    let (client, reply) =
        log_in_once(&mut world, &hello("PLAIN", Plain::encode(ADMIN, PASSWORD.as_bytes())));
    assert_eq!(reply.unwrap().principal, "User:admin");
    assert!(may_describe_cluster(&mut world, client));

    world.change_access(&[make_admin("User:JWT=robot"), make_admin("User:CN=robot")]);
    let with_token = hello("OAUTHBEARER", bearer(&world, "robot", 60_000));
    let (client, reply) = log_in_once(&mut world, &with_token);
    assert_eq!(reply.unwrap().principal, "User:JWT=robot");
    assert!(may_describe_cluster(&mut world, client));

    let client = world.connect_with(0, certificate(&world, "CN=robot", 60_000));
    assert_eq!(
        world.call(client, 1, &Hello::new("test")).login().unwrap().principal,
        "User:CN=robot"
    );
    assert!(may_describe_cluster(&mut world, client));

    // SASL determines the principal even if the certificate could.
    let client = world.connect_with(0, certificate(&world, "CN=robot", 60_000));
    world.log_in(client, Hello::new("test"), SHA_256, "shop", PASSWORD).unwrap();
    assert!(!may_describe_cluster(&mut world, client));
}

#[test]
fn hello_without_credentials_is_refused_unless_it_is_the_superusers() {
    let mut world = World::secured(1);
    let holders = [KeyHolder::AdminPort, KeyHolder::Broker(BrokerId(2))].map(Transport::ClusterKey);
    for transport in [Transport::Plain, Transport::Tls].into_iter().chain(holders) {
        let client = world.connect_with(0, transport);
        assert_eq!(
            world.call(client, 1, &Hello::new("test")).login(),
            Err(ErrorCode::AuthRequired)
        );
        assert!(world.is_closed(client));
    }
    let client = world.superuser(0);
    assert!(may_describe_cluster(&mut world, client));
}

#[test]
fn request_in_the_middle_of_a_login_is_refused() {
    let mut world = World::secured(1);
    let client = world.connect_with(0, Transport::Tls);
    world.call(client, 1, &hello(SHA_256.name(), "n,,n=admin,r=abc")).challenge().unwrap();
    assert_eq!(
        world.call(client, 2, &ClusterStatus::default()).error().code,
        ErrorCode::AuthRequired
    );
    assert!(world.is_closed(client));

    // The driver is still checking a valid token.
    world.held_verdicts = Some(Vec::new());
    let client = world.connect_with(0, Transport::Tls);
    world.ask(client, 1, &hello("OAUTHBEARER", bearer(&world, "robot", 60_000)));
    assert_eq!(
        world.call(client, 2, &ClusterStatus::default()).error().code,
        ErrorCode::AuthRequired
    );
    // The closed connection's verdict must not reach the next connection with the same index.
    let next = world.connect_with(0, Transport::Tls);
    assert_eq!(next, client);
    world.ask(next, 1, &hello("OAUTHBEARER", "n,,\x01auth=Bearer forged\x01\x01"));
    for (shard, event) in world.held_verdicts.take().unwrap() {
        world.tell(shard, event);
    }
    assert_eq!(world.take_one(next).login(), Err(ErrorCode::AuthFailed));
}

#[test]
fn connection_without_tls_may_use_only_scram_and_only_if_that_is_allowed() {
    for plaintext_clients in [false, true] {
        let mut world = World::with(1, move |config| {
            config.security =
                Some(SecurityConfig { plaintext_clients, accepts_tokens: false, ..security() });
        });
        let client = world.connect(0);
        let result = world.log_in(client, Hello::new("test"), SHA_256, ADMIN, PASSWORD);
        assert_eq!(result.err(), (!plaintext_clients).then_some(ErrorCode::AuthRequired));

        let client = world.connect(0);
        let plain = hello("PLAIN", Plain::encode(ADMIN, PASSWORD.as_bytes()));
        assert_eq!(world.call(client, 1, &plain).login(), Err(ErrorCode::AuthRequired));

        for mechanism in ["OAUTHBEARER", "GSSAPI"] {
            let not_offered = hello(mechanism, bearer(&world, "robot", 60_000));
            assert_eq!(log_in_once(&mut world, &not_offered).1, Err(ErrorCode::AuthFailed));
        }
    }
}

/// The messages of a successful exchange are replayed, on the same shard and on another.
#[test]
fn replayed_exchange_fails() {
    let mut world = World::secured(2);
    let (mut exchange, first) = ClientExchange::start(SHA_256, ADMIN, &[3; 16]);
    let first = hello(SHA_256.name(), first);
    let client = world.connect_with(0, Transport::Tls);
    let challenge = world.call(client, 1, &first).challenge().unwrap();
    let response = AuthResponse { data: respond(&mut exchange, SHA_256, &challenge, PASSWORD) };
    world.call(client, 2, &response).login().unwrap();

    for shard in [1, 0] {
        let client = world.connect_with(shard, Transport::Tls);
        world.call(client, 1, &first).challenge().unwrap();
        assert_eq!(world.call(client, 2, &response).login(), Err(ErrorCode::AuthFailed));
        assert!(world.is_closed(client));
    }
    // The exchange is also over for the connection that performed it.
    assert_eq!(world.call(client, 3, &response).login(), Err(ErrorCode::AuthFailed));
}

/// Valid credentials with the authorization id `admin`.
#[test]
fn authorization_id_of_another_user_fails_in_each_mechanism() {
    let mut world = with_shop(1);
    let with_token = String::from_utf8(bearer(&world, "shop", 60_000)).unwrap();
    for (id, expected) in [("admin", Some(ErrorCode::AuthFailed)), ("shop", None)] {
        for mechanism in Mechanism::ALL {
            let client = world.connect_with(0, Transport::Tls);
            let first = hello(mechanism.name(), format!("n,a={id},n=shop,r=abc"));
            assert_eq!(world.call(client, 1, &first).challenge().err(), expected);
        }
        let plain = hello("PLAIN", format!("{id}\0shop\0{PASSWORD}"));
        assert_eq!(log_in_once(&mut world, &plain).1.err(), expected);
        let oauth = hello("OAUTHBEARER", with_token.replace("n,,", &format!("n,a={id},")));
        assert_eq!(log_in_once(&mut world, &oauth).1.err(), expected);
    }
}

/// A certificate with `CN=admin`, and a token with `sub=admin`.
#[test]
fn certificate_or_token_named_admin_is_not_the_user_admin() {
    let mut world = World::secured(1);
    let client = world.connect_with(0, certificate(&world, "CN=admin", 60_000));
    world.call(client, 1, &Hello::new("test")).login().unwrap();
    assert!(!may_describe_cluster(&mut world, client));

    let with_token = hello("OAUTHBEARER", bearer(&world, ADMIN, 60_000));
    let (client, reply) = log_in_once(&mut world, &with_token);
    assert_eq!(reply.unwrap().principal, "User:JWT=admin");
    assert!(!may_describe_cluster(&mut world, client));
}

/// Returns the challenge for a user, and the bytes of the response to a wrong password.
fn transcript(world: &mut World, user: &str) -> (String, Vec<u8>) {
    let client = world.connect_with(0, Transport::Tls);
    let challenge =
        world.call(client, 1, &hello(SHA_256.name(), format!("n,,n={user},r=abc"))).challenge();
    let challenge = String::from_utf8(challenge.unwrap()).unwrap();
    let nonce = challenge.split(',').next().unwrap();
    let data = format!("c=biws,{nonce},p={}=", "A".repeat(43)).into_bytes();
    let refusal = world.call(client, 2, &AuthResponse { data });
    assert_eq!(refusal.error().code, ErrorCode::AuthFailed);
    (challenge, refusal.control)
}

/// Java's tools choose a salt of 26 digits, and Kafka's documentation suggests 8,192 iterations.
#[test]
fn user_from_kafkas_tools_looks_like_some_of_the_unknown_names() {
    let mut world = with_shop(1);
    let salt = b"1cq9x0ahz5k2m7w4e8rt3yb6nd".to_vec();
    let verifier = Verifier { salt, iterations: 8_192, ..verifier(SHA_256) };
    let verifier = PasswordVerifier { mechanism: SHA_256, verifier };
    world.change_access(&[AccessEdit::SetVerifier { name: "java".into(), verifier }]);
    // Returns the salt in base64, and the iterations.
    let mut parameters = |user: &str| {
        let client = world.connect_with(0, Transport::Tls);
        let first = hello(SHA_256.name(), format!("n,,n={user},r=abc"));
        let challenge =
            String::from_utf8(world.call(client, 1, &first).challenge().unwrap()).unwrap();
        let parts: Vec<_> = challenge.split(',').collect();
        (parts[1].to_owned(), parts[2].to_owned())
    };
    let shape = |(salt, iterations): &(String, String)| (salt.len(), iterations.clone());
    let (java, shop) = (parameters("java"), parameters("shop"));
    let unknown: Vec<_> = (0..24).map(|number| parameters(&format!("user{number}"))).collect();
    let (like_java, rest): (Vec<_>, Vec<_>) =
        unknown.iter().partition(|found| shape(found) == shape(&java));
    assert!(!like_java.is_empty() && !rest.is_empty());
    assert!(rest.iter().all(|found| shape(found) == shape(&shop)));
    // "MW" is the base64 of the leading digits.
    assert!(like_java.iter().all(|(salt, _)| salt.starts_with("s=MW") && *salt != java.0));
}

/// An unknown user and a wrong password.
#[test]
fn unknown_user_looks_like_a_wrong_password_on_every_broker() {
    let salt_of = |challenge: &str| challenge.split(',').nth(1).unwrap().to_owned();
    let mut world = with_shop(1);
    let (known, known_refusal) = transcript(&mut world, "shop");
    let (unknown, unknown_refusal) = transcript(&mut world, "shoe");
    assert_eq!((known.len(), &known_refusal), (unknown.len(), &unknown_refusal));
    assert!(known.ends_with(",i=4096") && unknown.ends_with(",i=4096"));
    assert_ne!(salt_of(&unknown), salt_of(&transcript(&mut world, "shot").0));

    // Another process has a different secret, but the same cluster key.
    let mut other = World::with(1, |config| {
        config.security = Some(security());
        config.secret = Secret::new([9; 32]);
    });
    assert_eq!(salt_of(&unknown), salt_of(&transcript(&mut other, "shoe").0));

    world.held_verdicts = Some(Vec::new());
    let clients = ["shop", "shoe"].map(|user| {
        let client = world.connect_with(0, Transport::Tls);
        world.ask(client, 1, &hello("PLAIN", Plain::encode(user, b"wrong")));
        client
    });
    let verdicts = world.held_verdicts.take().unwrap();
    assert_eq!(verdicts.len(), 2, "an unknown user costs the driver the same work");
    verdicts.into_iter().for_each(|(shard, event)| world.tell(shard, event));
    let [known, unknown] = clients.map(|client| world.take_one(client));
    assert_eq!(known.error().code, ErrorCode::AuthFailed);
    assert_eq!(known, unknown);
}

#[test]
fn unknown_users_cost_the_same_hashes_as_a_user_with_only_sha_512() {
    let mut world = World::secured(1);
    let mechanism = Mechanism::Sha512;
    let verifiers = vec![PasswordVerifier { mechanism, verifier: verifier(mechanism) }];
    world.change_access(&[AccessEdit::CreateUser { name: "shop".into(), verifiers }]);

    for number in 0..8 {
        let plain = hello("PLAIN", Plain::encode(&format!("unknown-{number}"), b"wrong"));
        assert_eq!(log_in_once(&mut world, &plain).1, Err(ErrorCode::AuthFailed));
    }
    assert!(Mechanism::ALL.iter().all(|mechanism| world.password_checks.contains(mechanism)));
}

#[test]
fn connection_is_replaced_only_by_the_same_principal_after_its_login() {
    let mut world = with_shop(1);
    let (first, reply) = log_in(&mut world, "shop", PASSWORD);
    let replaces = reply.unwrap().connection;
    for (user, password) in [("shop", "wrong"), (ADMIN, PASSWORD), ("shop", PASSWORD)] {
        assert!(!world.is_closed(first));
        let second = world.connect_with(0, Transport::Tls);
        let result =
            world.log_in(second, Hello { replaces, ..Hello::new("test") }, SHA_256, user, password);
        assert_eq!(result.is_ok(), password == PASSWORD);
    }
    assert!(world.is_closed(first));
}

#[test]
fn second_login_cannot_change_the_principal() {
    let mut world = World::secured(1);
    let with_token = hello("OAUTHBEARER", bearer(&world, "robot", 60_000));
    let (client, _) = log_in_once(&mut world, &with_token);
    let other = Reauthenticate {
        mechanism: "OAUTHBEARER".into(),
        credentials: bearer(&world, "boss", 60_000),
    };
    assert_eq!(world.call(client, 2, &other).login(), Err(ErrorCode::AuthFailed));
    assert!(world.is_closed(client));
}

#[test]
fn only_the_admin_port_may_state_its_clients_address() {
    let browser = [192, 0, 2, 7].into();
    let rule = Rule::allow(
        Principal::user("shop").unwrap(),
        Operation::Describe,
        ResourceKind::Cluster,
        Pattern::cluster(),
    );
    let mut world = with_shop(1);
    world.change_access(&[AccessEdit::AddRule(Rule { host: Some(browser), ..rule })]);
    for (transport, is_believed) in
        [(Transport::Tls, false), (Transport::ClusterKey(KeyHolder::AdminPort), true)]
    {
        let client = world.connect_with(0, transport);
        let hello = Hello { on_behalf_of: Some(browser), ..Hello::new("test") };
        world.log_in(client, hello, SHA_256, "shop", PASSWORD).unwrap();
        assert_eq!(may_describe_cluster(&mut world, client), is_believed);
    }
}

#[test]
fn broker_that_does_not_know_its_users_yet_admits_only_the_superuser() {
    let mut world = World::unstarted(1, |config| config.security = Some(security()));
    assert_eq!(log_in(&mut world, ADMIN, PASSWORD).1, Err(ErrorCode::Recovering));
    let client = world.connect_with(0, certificate(&world, "CN=robot", 60_000));
    assert_eq!(world.call(client, 1, &Hello::new("test")).login(), Err(ErrorCode::Recovering));
    world.superuser(0);
    assert_eq!((world.counter(0, "logins_postponed"), world.counter(0, "logins_failed")), (2, 0));
}

#[test]
fn broker_with_damaged_metadata_admits_only_the_superuser() {
    let mut world = World::secured(2);
    world.user(1, ADMIN);
    let view = View::incomplete(BrokerId(1), world.nodes[1].shard.view().state().clone());
    let message = Box::new(ShardMessage::View(Arc::new(view)));
    world.tell(1, Event::FromShard { from: ShardId(0), message });

    let client = world.connect_with(1, Transport::Tls);
    let result = world.log_in(client, Hello::new("test"), SHA_256, ADMIN, PASSWORD);
    assert_eq!(result, Err(ErrorCode::Recovering));
    world.superuser(1);
}
