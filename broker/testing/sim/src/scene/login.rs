//! A broker with a cluster key, and logins to it. There is no real TLS here: a test specifies the outcome of the
//! handshake.

use std::sync::LazyLock;

use corelog_base::io::connection::{Conn, KeyHolder, Transport};
use corelog_base::io::time::Wall;
use corelog_base::io::verify::{Credential, Verdict};
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{
    AccessChange, AccessEdit, AuthChallenge, AuthResponse, Hello, HelloReply, PasswordVerifier,
};
use corelog_protocol::scram::{
    ClientExchange, ITERATIONS_MIN, Mechanism, SALT_BYTES, SaltedPassword, Verifier,
};
use corelog_protocol::secret::{ExposeSecret, Secret};
use corelog_shard::event::Event;
use corelog_shard::{FirstAdmin, SecurityConfig};

use super::{Client, Frame, World};

/// Name of the first admin.
pub const ADMIN: &str = "admin";

/// The password of every user, so that a test program runs PBKDF2 only once for each mechanism.
pub const PASSWORD: &str = "correct horse";

/// The random bytes of every client's nonce.
const CLIENT_RANDOM: [u8; 16] = [9; 16];

fn salted_password(mechanism: Mechanism) -> &'static SaltedPassword {
    fn derive(mechanism: Mechanism) -> SaltedPassword {
        SaltedPassword::derive(mechanism, PASSWORD.as_bytes(), &[5; SALT_BYTES], ITERATIONS_MIN)
    }
    static SHA_256: LazyLock<SaltedPassword> = LazyLock::new(|| derive(Mechanism::Sha256));
    static SHA_512: LazyLock<SaltedPassword> = LazyLock::new(|| derive(Mechanism::Sha512));
    match mechanism {
        Mechanism::Sha256 => &SHA_256,
        Mechanism::Sha512 => &SHA_512,
    }
}

/// The verifier of [`PASSWORD`].
pub fn verifier(mechanism: Mechanism) -> Verifier {
    salted_password(mechanism).verifier()
}

/// Settings of a broker that accepts every mechanism over TLS, and none without TLS.
pub fn security() -> SecurityConfig {
    SecurityConfig {
        cluster_secret: Secret::new([2; 32]),
        first_admin: FirstAdmin {
            user: ADMIN.into(),
            sha256: verifier(Mechanism::Sha256),
            sha512: verifier(Mechanism::Sha512),
        },
        plaintext_clients: false,
        accepts_tokens: true,
    }
}

/// A token that the scene treats as validly signed. The driver checks real signatures, and has its own tests.
pub fn token(subject: &str, expires_at: Wall) -> String {
    format!("{}.{subject}", expires_at.0)
}

fn verify_token(token: &str) -> Option<Verdict> {
    let (expires_at, subject) = token.split_once('.')?;
    Some(Verdict::Token { subject: subject.into(), expires_at: Wall(expires_at.parse().ok()?) })
}

/// Responds to a challenge. With [`PASSWORD`], this does not need to run PBKDF2.
pub fn respond(
    exchange: &mut ClientExchange,
    mechanism: Mechanism,
    challenge: &[u8],
    password: &str,
) -> Vec<u8> {
    let mut cached = (password == PASSWORD).then(|| salted_password(mechanism).clone());
    exchange.respond(challenge, password.as_bytes(), &mut cached).expect("a valid challenge")
}

impl Frame {
    /// The bytes of an `AuthChallenge`, or the error code of a rejection.
    pub fn challenge(&self) -> Result<Vec<u8>, ErrorCode> {
        match self.kind {
            FrameKind::AuthChallenge => {
                Ok(AuthChallenge::decode(&self.control).expect("a challenge").data)
            }
            _ => Err(self.error().code),
        }
    }

    /// A `HelloReply`, or the error code of a rejection.
    pub fn login(&self) -> Result<HelloReply, ErrorCode> {
        match self.kind {
            FrameKind::HelloReply => Ok(HelloReply::decode(&self.control).expect("a reply")),
            _ => Err(self.error().code),
        }
    }
}

impl World {
    /// A broker with [`security`] that has started for the first time and is ready.
    pub fn secured(shards: u16) -> Self {
        Self::with(shards, |config| config.security = Some(security()))
    }

    /// Opens a connection that is authenticated by the cluster key.
    pub fn superuser(&mut self, shard: usize) -> Client {
        let client = self.connect_with(shard, Transport::ClusterKey(KeyHolder::Superuser));
        self.call(client, 1, &Hello::new("test")).login().expect("the superuser needs no login");
        client
    }

    /// Changes users, ACL rules or roles as the superuser.
    pub fn change_access(&mut self, edits: &[AccessEdit]) {
        let client = self.superuser(0);
        let frame = self.call(client, 2, &AccessChange { edits: edits.to_vec() });
        assert_eq!(frame.kind, FrameKind::AccessChangeReply, "{:?}", frame.error());
        self.hang_up(client);
    }

    /// Creates a user with [`PASSWORD`], and applies `edits` too.
    pub fn add_user(&mut self, name: &str, edits: &[AccessEdit]) {
        let verifiers = Mechanism::ALL
            .map(|mechanism| PasswordVerifier { mechanism, verifier: verifier(mechanism) });
        let create = AccessEdit::CreateUser { name: name.into(), verifiers: verifiers.into() };
        self.change_access(&[&[create], edits].concat());
    }

    /// A connection that has logged in as this user.
    pub fn user(&mut self, shard: usize, name: &str) -> Client {
        let client = self.connect_with(shard, Transport::Tls);
        self.log_in(client, Hello::new("test"), Mechanism::Sha256, name, PASSWORD)
            .expect("a login");
        client
    }

    /// Sends `hello` with SCRAM, runs the whole exchange, and checks the broker's proof.
    pub fn log_in(
        &mut self,
        client: Client,
        hello: Hello,
        mechanism: Mechanism,
        user: &str,
        password: &str,
    ) -> Result<HelloReply, ErrorCode> {
        let (mut exchange, credentials) = ClientExchange::start(mechanism, user, &CLIENT_RANDOM);
        let frame = self.call(
            client,
            1,
            &Hello { mechanism: mechanism.name().into(), credentials, ..hello },
        );
        let data = respond(&mut exchange, mechanism, &frame.challenge()?, password);
        let reply = self.call(client, 2, &AuthResponse { data }).login()?;
        exchange.finish(&reply.proof).expect("the broker's proof");
        Ok(reply)
    }

    /// A Kafka client connection that has logged in as this user.
    pub fn kafka_user(&mut self, shard: usize, name: &str) -> Client {
        let client = self.connect_kafka_with(shard, Transport::Tls);
        let response = self.kafka_log_in(client, Mechanism::Sha256, name, PASSWORD);
        assert_eq!(response.error_code, KafkaError::NONE, "{:?}", response.error_message);
        client
    }

    /// Runs a whole SCRAM exchange over the Kafka protocol, and returns the last response.
    pub fn kafka_log_in(
        &mut self,
        client: Client,
        mechanism: Mechanism,
        user: &str,
        password: &str,
    ) -> SaslAuthenticateResponse {
        let (mut exchange, first) = ClientExchange::start(mechanism, user, &CLIENT_RANDOM);
        let challenge = self.kafka_sasl(client, mechanism.name(), first).auth_bytes;
        let auth_bytes = respond(&mut exchange, mechanism, &challenge, password);
        let response = self.kafka_call(client, 2, &SaslAuthenticateRequest { auth_bytes });
        if response.error_code == KafkaError::NONE {
            exchange.finish(&response.auth_bytes).expect("the broker's proof");
        }
        response
    }

    /// Sends SaslHandshake and the mechanism's first message, and returns the response to the latter.
    pub fn kafka_sasl(
        &mut self,
        client: Client,
        mechanism: &str,
        auth_bytes: Vec<u8>,
    ) -> SaslAuthenticateResponse {
        let handshake =
            self.kafka_call(client, 1, &SaslHandshakeRequest { mechanism: mechanism.into() });
        assert_eq!(handshake.error_code, KafkaError::NONE);
        self.kafka_call(client, 2, &SaslAuthenticateRequest { auth_bytes })
    }

    /// Executes `Effect::Verify`.
    pub(super) fn verify(&mut self, shard: usize, conn: Conn, credential: &Credential) {
        let verdict = match credential {
            Credential::Password(check) => {
                self.password_checks.push(check.mechanism);
                check.run()
            }
            Credential::Token(token) => verify_token(token.expose_secret())
                .unwrap_or_else(|| Verdict::Refused { reason: "not a token".into() }),
        };
        let event = (shard, Event::Verified { conn, verdict });
        match &mut self.held_verdicts {
            Some(held) => held.push(event),
            None => self.events.push_back(event),
        }
    }
}
