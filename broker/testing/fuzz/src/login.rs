//! Fuzzes logins to a broker with a cluster key, in both protocols, and the client side of SCRAM.
//!
//! The clients know a user's name, but no password. None of them may ever log in as that user, and each must be
//! disconnected by the login deadline unless it has presented a token.

use corelog_base::io::connection::Transport;
use corelog_base::io::time::{Nanos, Wall};
use corelog_base::limits::LOGIN_TICKS_MAX;
use corelog_kafka::message::{ApiVersionsRequest, SaslAuthenticateRequest, SaslHandshakeRequest};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{AuthResponse, Hello, Reauthenticate};
use corelog_protocol::sasl::{Bearer, Mechanism, Plain};
use corelog_protocol::scram::{self, ClientExchange};
use corelog_sim::scene::{ADMIN, Client, World, token};

use crate::tape::{Script, Tape};

/// Kept low, since each action may cost a PBKDF2 run.
const ACTIONS_MAX: usize = 12;

/// Runs one input.
pub fn run(input: &[u8]) {
    let mut tape = Tape::new(input);
    let mut world = World::secured(1);
    let native = world.connect_with(0, Transport::Tls);
    let kafka = world.connect_kafka_with(0, Transport::Tls);
    for _ in 0..ACTIONS_MAX {
        if tape.is_over() {
            break;
        }
        act(&mut world, native, kafka, &mut tape);
        for frame in world.take(native).iter().filter(|frame| frame.kind == FrameKind::HelloReply) {
            // The test setup accepts any well-formed text as a valid token.
            assert!(frame.login().is_ok_and(|reply| reply.principal.starts_with("User:JWT=")));
        }
    }
    world.pass(Nanos::from_secs(u64::from(LOGIN_TICKS_MAX) + 2));
    let open = [native, kafka].into_iter().filter(|client| !world.is_closed(*client)).count();
    assert!(open as u64 <= world.counter(0, "logins"));
    assert!(world.nodes[0].shard.is_idle());
}

fn act(world: &mut World, native: Client, kafka: Client, tape: &mut Tape<'_>) {
    let (action, choice, bytes) = (tape.u8() % 10, tape.u8(), tape.bytes().to_vec());
    let mechanism = Mechanism::ALL[usize::from(choice) % Mechanism::ALL.len()].name().to_owned();
    let version = i16::from(choice >> 2);
    match action {
        0 => world.ask(native, 1, &Hello { mechanism, credentials: bytes, ..Hello::new("fuzz") }),
        1 => world.ask(native, 2, &AuthResponse { data: bytes }),
        2 => world.ask(native, 3, &Reauthenticate { mechanism, credentials: bytes }),
        3 => world.send(native, &bytes),
        4 => world.kafka_ask(kafka, version % 2, 1, &SaslHandshakeRequest { mechanism }),
        5 => world.kafka_ask(kafka, version % 3, 2, &SaslAuthenticateRequest { auth_bytes: bytes }),
        6 => world.kafka_ask(kafka, version % 4, 3, &ApiVersionsRequest::default()),
        7 => world.send(kafka, &bytes),
        8 => world.pass(Nanos::from_millis(20 * u64::from(choice))),
        _ => {
            // A server that does not know the password can never produce a valid proof.
            let (mut exchange, _) = ClientExchange::start(scram::Mechanism::Sha256, ADMIN, &[0]);
            let _ = exchange.respond(&bytes, b"secret", &mut None);
            assert!(exchange.finish(&bytes).is_err());
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let script = |actions: &[(u8, u8, &[u8])]| {
        let script = Script::default();
        let add = |script: Script, (action, choice, bytes): &(u8, u8, &[u8])| {
            script.numbers(&[*action, *choice]).bytes(bytes)
        };
        actions.iter().fold(script, add).0
    };
    let (first, last) = (b"n,a=admin,n=admin,r=abc", b"c=bixhPWFkbWluLA==,r=abc,p=AAAA");
    let (plain, bearer) =
        (Plain::encode(ADMIN, b"guess"), Bearer::encode(&token("robot", Wall(i64::MAX))));
    vec![
        script(&[
            (0, 0, first),
            (1, 0, last),
            (6, 12, b""),
            (4, 5, b""),
            (5, 8, first),
            (5, 8, last),
        ]),
        script(&[(0, 2, &plain), (4, 0, b""), (7, 0, b"\0\0\0\x0cn,,n=a,r=abc")]),
        script(&[(0, 3, &bearer), (2, 3, &bearer), (4, 7, b""), (5, 4, &bearer), (8, 99, b"")]),
        script(&[(9, 0, b"r=00abc,s=c2FsdA==,i=4096"), (9, 0, b"v=AAAA")]),
    ]
}
