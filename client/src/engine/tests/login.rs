//! Logins with passwords and tokens, and the failures that stop all retries.

use std::sync::{Arc, LazyLock, Mutex};

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::*;
use corelog_protocol::sasl::Bearer;
use corelog_protocol::scram::{ClientFirst, ITERATIONS_MIN, Mechanism, ServerExchange, Verifier};
use corelog_protocol::secret::Secret;

use super::peer::*;
use crate::engine::*;
use crate::{Durability, Error};

const PASSWORD: &str = "correct horse";

static VERIFIER: LazyLock<Verifier> = LazyLock::new(|| {
    Verifier::from_password(Mechanism::Sha256, PASSWORD.as_bytes(), &[3; 16], ITERATIONS_MIN)
});

fn with_password(config: Config) -> Scene {
    let (user, password, nonce_key) = ("shop".into(), PASSWORD.into(), Secret::new([1; 32]));
    let credentials = Some(Credentials::Password { user, password, nonce_key });
    Scene::new(Config { credentials, ..config })
}

/// A client whose token the test can replace.
fn with_token() -> (Scene, Arc<Mutex<Result<&'static str, String>>>) {
    let token = Arc::new(Mutex::new(Ok("first")));
    let read = Arc::clone(&token);
    let source = TokenSource::new(move || read.lock().unwrap().clone().map(Into::into));
    (Scene::new(Config { credentials: Some(Credentials::Token(source)), ..config() }), token)
}

#[track_caller]
fn only_request(scene: &mut Scene, kind: FrameKind) -> ClientRequest {
    let mut requests = scene.requests();
    assert_eq!(requests.iter().map(|it| it.header.kind).collect::<Vec<_>>(), [kind]);
    requests.remove(0)
}

/// Establishes the newest connection, and returns its hello.
fn hello(scene: &mut Scene) -> ClientRequest {
    let link = *scene.open_links().last().unwrap();
    scene.event(Event::Connected { link });
    only_request(scene, FrameKind::Hello)
}

fn exchange(hello: &ClientRequest) -> ServerExchange {
    let hello = Hello::decode(&hello.control).unwrap();
    assert_eq!(hello.mechanism, "SCRAM-SHA-256");
    let first = ClientFirst::parse(&hello.credentials).unwrap();
    ServerExchange::start(Mechanism::Sha256, first, &VERIFIER.salt, ITERATIONS_MIN, &[9; 16])
}

/// Acts as the broker until it has the client's proof. Returns that request, and the correct response.
fn challenge(scene: &mut Scene, hello: &ClientRequest) -> (ClientRequest, HelloReply) {
    let exchange = exchange(hello);
    scene.answer(hello, &AuthChallenge { data: exchange.challenge().to_vec() });
    let request = only_request(scene, FrameKind::AuthResponse);
    let response = AuthResponse::decode(&request.control).unwrap();
    let proof = exchange.finish(&response.data, &VERIFIER).unwrap();
    (request, HelloReply { proof, principal: "User:shop".into(), ..hello_reply(ShardId(0)) })
}

/// Accepts the newest connection, and returns its hello.
fn accept(scene: &mut Scene) -> Hello {
    let hello = hello(scene);
    let (request, reply) = challenge(scene, &hello);
    scene.answer(&request, &HelloReply { connection: 77, ..reply });
    Hello::decode(&hello.control).unwrap()
}

/// Returns the error of the only report, after checking that the client has stopped trying.
#[track_caller]
fn final_error(scene: &mut Scene) -> Error {
    let [Report::Failed { error, .. } | Report::Answered(Err(error))] = &scene.reports()[..] else {
        panic!("one failure is reported at once");
    };
    assert!(error.is_definite() && !error.may_retry(), "{error}");
    scene.sleep(60_000);
    assert_eq!(scene.open_links(), []);
    error.clone()
}

#[test]
fn requests_wait_for_the_brokers_proof_and_the_session_names_the_principal() {
    let mut scene = with_password(config());
    scene.ask(AdminRequest::Session);
    accept(&mut scene);
    let ping = only_request(&mut scene, FrameKind::Ping);
    scene.pong(&ping);
    let session = Session { principal: "User:shop".into() };
    assert_eq!(scene.reports(), [Report::Answered(Ok(AdminReply::Session(session)))]);
    assert!(!format!("{:?}", scene.engine).contains(PASSWORD));
}

/// A server asks for too few or too many iterations. The client sends no proof.
#[test]
fn challenge_with_iterations_out_of_bounds_fails_at_once() {
    for iterations in ["i=1", "i=2147483648"] {
        let mut scene = with_password(config());
        scene.produce("secret", 1);
        let hello = hello(&mut scene);
        let honest = String::from_utf8(exchange(&hello).challenge().to_vec()).unwrap();
        let sent_before = scene.engine.counters().bytes_sent;
        scene.answer(&hello, &AuthChallenge { data: honest.replace("i=4096", iterations).into() });
        assert_eq!(scene.engine.counters().bytes_sent, sent_before);
        let error = final_error(&mut scene);
        assert!(
            matches!(&error, Error::Login { cause, .. } if cause.contains("iterations")),
            "{error}"
        );
    }
}

/// A server skips the challenge, skips its proof, or forges it.
#[test]
fn broker_without_a_valid_proof_gets_no_request() {
    let forged = format!("v={}=", "A".repeat(43));
    for proof in [None, Some(""), Some(&forged)] {
        let mut scene = with_password(config());
        scene.produce("secret", 1);
        let mut request = hello(&mut scene);
        if proof.is_some() {
            request = challenge(&mut scene, &request).0;
        }
        let sent_before = scene.engine.counters().bytes_sent;
        let proof = proof.unwrap_or_default().into();
        scene.answer(&request, &HelloReply { proof, ..hello_reply(ShardId(0)) });
        assert_eq!(scene.engine.counters().bytes_sent, sent_before);
        assert!(matches!(final_error(&mut scene), Error::Login { .. }));
    }
}

#[test]
fn refused_login_fails_at_once_and_new_work_tries_again() {
    for code in [ErrorCode::AuthFailed, ErrorCode::AuthRequired] {
        let mut scene = with_password(config());
        scene.ask(AdminRequest::ListTopics);
        let hello = hello(&mut scene);
        scene.refuse(&hello, code, 0);
        assert!(matches!(final_error(&mut scene), Error::Refused(refusal) if refusal.code == code));
        scene.ask(AdminRequest::ListTopics);
        accept(&mut scene);
        only_request(&mut scene, FrameKind::TopicList);
    }
}

#[test]
fn login_that_gets_no_answer_moves_on_soon_unless_no_address_is_left() {
    let addresses = [2, 3].map(|host| ([127, 0, 0, host], 1).into());
    let mut scene = with_password(Config::new(addresses.to_vec()));
    scene.ask(AdminRequest::ListTopics);
    let unanswered = hello(&mut scene);
    scene.sleep(1_100);
    let second = hello(&mut scene);
    assert_ne!(scene.links[&unanswered.link].address, scene.links[&second.link].address);
    scene.sleep(3_000);
    assert!(scene.open_links().contains(&second.link));
}

#[test]
fn hanging_broker_does_not_keep_a_new_client_from_one_that_was_recovering() {
    let addresses = [1, 2].map(super::three_brokers::address).into();
    let mut scene = with_password(Config { addresses, ..config() });
    scene.ask(AdminRequest::ListTopics);
    let recovering = hello(&mut scene);
    scene.refuse(&recovering, ErrorCode::Recovering, 0);
    scene.sleep(20);
    let unanswered = hello(&mut scene);
    scene.sleep(1_500);
    assert!(!scene.open_links().contains(&unanswered.link));
}

#[test]
fn login_at_a_recovering_broker_is_repeated_with_a_new_nonce() {
    let mut scene = with_password(config());
    scene.ask(AdminRequest::ListTopics);
    let first = hello(&mut scene);
    scene.refuse(&first, ErrorCode::Recovering, 0);
    scene.sleep(20);
    assert_ne!(accept(&mut scene).credentials, Hello::decode(&first.control).unwrap().credentials);
    only_request(&mut scene, FrameKind::TopicList);
}

#[test]
fn refused_login_at_a_leader_fails_its_records_and_readers() {
    let mut scene = with_password(config());
    scene.produce("waits", 1);
    let consumer = scene.consume(ConsumerConfig::default(), [0], 0);
    accept(&mut scene);
    let describe = only_request(&mut scene, FrameKind::TopicDescribe);
    scene.answer(&describe, &TopicDescribeReply { topic: topic("t", &[1]) });
    let hello = hello(&mut scene);
    scene.refuse(&hello, ErrorCode::AuthFailed, 0);
    let [Report::Failed { error, .. }] = &scene.reports()[..] else { panic!("the record fails") };
    let taken = scene.engine.take(scene.now, consumer, &mut scene.effects);
    assert!(matches!(taken, Some(Fetched::Error { error: of_reader, .. }) if of_reader == *error));
    scene.sleep(10_000);
    assert_eq!(scene.links.len(), 2, "no further attempt");
}

#[test]
fn second_link_logs_in_before_it_replaces_a_silent_one() {
    let mut scene = with_password(Config::new(config().addresses));
    scene.ask(AdminRequest::ListTopics);
    accept(&mut scene);
    let first = scene.open_links()[0];
    scene.sleep(1_200);
    scene.requests();
    assert_eq!(accept(&mut scene).replaces, 77);
    assert!(scene.links[&first].closed);
    only_request(&mut scene, FrameKind::TopicList);
}

#[test]
fn session_is_renewed_with_each_newer_token_and_requests_go_on_meanwhile() {
    let (mut scene, token) = with_token();
    let lasting = HelloReply { lifetime_ms: 10_000, ..hello_reply(ShardId(0)) };
    scene.send("t", Some(0), "one", Durability::None, 1).unwrap();
    let hello = hello(&mut scene);
    assert_eq!(Hello::decode(&hello.control).unwrap().credentials, Bearer::encode("first"));
    scene.answer(&hello, &lasting);
    let describe = only_request(&mut scene, FrameKind::TopicDescribe);
    scene.answer(&describe, &TopicDescribeReply { topic: topic("t", &[0]) });
    only_request(&mut scene, FrameKind::Produce);
    for (newer, refusal) in [("second", None), ("third", Some(ErrorCode::Overloaded))] {
        scene.sleep(5_000);
        *token.lock().unwrap() = Err("the file is being replaced".into());
        scene.sleep(2_000);
        assert!(scene.requests().is_empty(), "the same token would not extend the session");
        *token.lock().unwrap() = Ok(newer);
        scene.sleep(1_000);
        let mut renewal = only_request(&mut scene, FrameKind::Reauthenticate);
        if let Some(code) = refusal {
            scene.refuse(&renewal, code, 0);
            scene.sleep(1_000);
            renewal = only_request(&mut scene, FrameKind::Reauthenticate);
        }
        assert_eq!(
            Reauthenticate::decode(&renewal.control).unwrap().credentials,
            Bearer::encode(newer)
        );
        scene.send("t", Some(0), "more", Durability::None, 2).unwrap();
        only_request(&mut scene, FrameKind::Produce);
        scene.answer(&renewal, &lasting);
    }
    assert_eq!(scene.links.len(), 1);
}

#[test]
fn missing_token_fails_at_once_with_its_cause() {
    let (mut scene, token) = with_token();
    *token.lock().unwrap() = Err("no such file".into());
    scene.ask(AdminRequest::ListTopics);
    scene.connect();
    assert!(final_error(&mut scene).to_string().ends_with("no such file"));
}

fn fail_tls(scene: &mut Scene) {
    let [link] = scene.open_links()[..] else { panic!("one connection is tried") };
    scene.links.get_mut(&link).unwrap().closed = true;
    scene.event(Event::TlsFailed { link, cause: "unknown issuer" });
}

#[test]
fn wrong_certificate_is_final_when_every_address_has_failed() {
    let mut config = config();
    config.addresses.push("127.0.0.2:7000".parse().unwrap());
    let mut scene = Scene::new(config);
    scene.produce("secret", 1);
    fail_tls(&mut scene);
    assert_eq!(scene.reports(), []);
    scene.sleep(20);
    fail_tls(&mut scene);
    assert!(matches!(final_error(&mut scene), Error::Tls { .. }));
}

#[test]
fn wrong_certificate_after_a_successful_connection_is_only_an_outage() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.cut();
    scene.produce("patient", 1);
    scene.sleep(20);
    fail_tls(&mut scene);
    scene.sleep(50);
    assert_eq!(scene.resent()[0].values(), ["patient"]);
}

#[test]
fn denial_names_the_topic_and_the_operation_that_the_caller_needs() {
    let mut scene = with_password(config());
    let lacks = |error: &Error| match error {
        Error::Refused(refusal) => refusal.denial.as_ref().unwrap().to_string(),
        other => panic!("{other}"),
    };
    for may_describe in [false, true] {
        scene.produce("forbidden", 1);
        let consumer = scene.consume(ConsumerConfig::default(), [0], 0);
        if !may_describe {
            accept(&mut scene);
        }
        let describe = only_request(&mut scene, FrameKind::TopicDescribe);
        if may_describe {
            scene.answer(&describe, &TopicDescribeReply { topic: topic("t", &[0]) });
            let [produce, fetch] = &scene.requests()[..] else { panic!("two requests") };
            scene.refuse(produce, ErrorCode::AccessDenied, 0);
            scene.refuse_partition(fetch, 0, ErrorCode::AccessDenied);
        } else {
            scene.refuse(&describe, ErrorCode::AccessDenied, 0);
        }
        let [Report::Failed { error, .. }] = &scene.reports()[..] else {
            panic!("the record fails")
        };
        assert_eq!(lacks(error), r#"User:shop lacks Write on Topic "t""#);
        let taken = scene.engine.take(scene.now, consumer, &mut scene.effects);
        let Some(Fetched::Error { error, .. }) = taken else { panic!("the reader fails") };
        assert_eq!(lacks(&error), r#"User:shop lacks Read on Topic "t""#);
    }
}
