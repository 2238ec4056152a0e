//! Logins for the clients that have no engine: the Kafka clients and the intruder. Each picks SCRAM or PLAIN at random.

use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    SaslAuthenticateRequest, SaslHandshakeRequest, decode_response, encode_request,
};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{AuthChallenge, AuthResponse, Hello};
use corelog_protocol::sasl::{Mechanism, Plain};
use corelog_protocol::scram::{ClientExchange, ITERATIONS_MIN};

use crate::kafka::{LOGIN_CHALLENGE, LOGIN_END, LOGIN_HANDSHAKE, SASL_VERSION, correlation_of};
use crate::users::{Password, SALT_ATTRIBUTE, SCRAM};
use crate::world::Cx;

/// The correlation ids of a native login, above those of all requests.
pub const HELLO: u64 = 1 << 40;
const RESPONSE: u64 = HELLO + 1;

/// One login in progress.
#[derive(Debug)]
pub struct Login {
    stream: usize,
    password: Password,
    /// `None` if the mechanism is PLAIN.
    exchange: Option<ClientExchange>,
}

/// The state of a login after a message from the broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    Waiting,
    LoggedIn,
    Refused,
}

impl Login {
    /// Returns the login, the name of its mechanism, and the first message.
    fn draw(cx: &mut Cx, stream: usize, user: &str, password: Password) -> (Self, String, Vec<u8>) {
        if cx.chance(1, 3) {
            let first = Plain::encode(user, password.text().as_bytes());
            return (
                Self { stream, password, exchange: None },
                Mechanism::Plain.name().into(),
                first,
            );
        }
        let random = u128::from(cx.random().next_u64()).to_le_bytes();
        let (exchange, first) = ClientExchange::start(SCRAM, user, &random);
        (Self { stream, password, exchange: Some(exchange) }, SCRAM.name().into(), first)
    }

    /// Responds to the SCRAM challenge. The fake salt of an unknown user would require running PBKDF2, so the proof
    /// always uses the simulator's salt. The proof is wrong in that case anyway.
    fn respond(&mut self, challenge: &[u8]) -> Vec<u8> {
        let exchange = self.exchange.as_mut().expect("only SCRAM has a challenge");
        let challenge = String::from_utf8_lossy(challenge);
        let nonces = challenge.split(',').next().unwrap_or_default();
        let challenge = format!("{nonces},{SALT_ATTRIBUTE},i={ITERATIONS_MIN}");
        let (text, salted) = (self.password.text().as_bytes(), self.password.salted());
        exchange.respond(challenge.as_bytes(), text, &mut Some(salted)).expect("a valid challenge")
    }

    /// Sends the hello on a native connection whose preamble has already been sent.
    pub fn begin_native(cx: &mut Cx, stream: usize, user: &str, password: Password) -> Self {
        let (login, mechanism, credentials) = Self::draw(cx, stream, user, password);
        let mut bytes = Vec::new();
        Hello { mechanism, credentials, ..Hello::new("simulator") }.encode(HELLO, &mut bytes);
        cx.send(stream, &bytes);
        login
    }

    pub fn on_frame(&mut self, cx: &mut Cx, kind: FrameKind, control: &[u8]) -> Progress {
        match kind {
            FrameKind::AuthChallenge => {
                let challenge = AuthChallenge::decode(control).expect("a valid challenge");
                let mut bytes = Vec::new();
                AuthResponse { data: self.respond(&challenge.data) }.encode(RESPONSE, &mut bytes);
                cx.send(self.stream, &bytes);
                Progress::Waiting
            }
            FrameKind::HelloReply => Progress::LoggedIn,
            _ => Progress::Refused,
        }
    }

    /// Sends SaslHandshake and the first message of the mechanism.
    pub fn begin_kafka(cx: &mut Cx, stream: usize, user: &str, password: Password) -> Self {
        let (login, mechanism, first) = Self::draw(cx, stream, user, password);
        let handshake = SaslHandshakeRequest { mechanism };
        cx.send(stream, &encode_request(&handshake, 1, LOGIN_HANDSHAKE, "simulator"));
        let correlation = if login.exchange.is_some() { LOGIN_CHALLENGE } else { LOGIN_END };
        login.authenticate(cx, correlation, first);
        login
    }

    fn authenticate(&self, cx: &mut Cx, correlation: i32, auth_bytes: Vec<u8>) {
        let request = SaslAuthenticateRequest { auth_bytes };
        cx.send(self.stream, &encode_request(&request, SASL_VERSION, correlation, "simulator"));
    }

    /// Handles a response, given without its length prefix.
    pub fn on_kafka_response(&mut self, cx: &mut Cx, message: &[u8]) -> Progress {
        if correlation_of(message) == Some(LOGIN_HANDSHAKE) {
            return Progress::Waiting;
        }
        let decoded = decode_response::<SaslAuthenticateRequest>(message, SASL_VERSION);
        let (correlation, response) = decoded.expect("a valid response");
        if response.error_code != KafkaError::NONE {
            return Progress::Refused;
        }
        if correlation == LOGIN_END {
            return Progress::LoggedIn;
        }
        let proof = self.respond(&response.auth_bytes);
        self.authenticate(cx, LOGIN_END, proof);
        Progress::Waiting
    }
}
