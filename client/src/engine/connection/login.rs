//! The client's side of a login. Each link logs in by itself, as part of its hello.
//!
//! ```text
//! password:  Hello ─► AuthChallenge ─► AuthResponse ─► HelloReply with the broker's proof
//! token:     Hello ─► HelloReply with a lifetime ··· Reauthenticate with a newer token ─► HelloReply
//! ```
//! A login that fails for good fails all work that waits for its connection. New work tries again.

use super::link::Link;
use super::link::LinkState;
use super::request_table::ControlRequest;
use super::request_table::Request;
use super::wire::ProtocolViolation;
use super::wire::{self};
use crate::Error;
use crate::Refusal;
use crate::engine::Effect;
use crate::engine::Effects;
use crate::engine::Engine;
use crate::engine::LinkId;
use crate::engine::Outgoing;
use crate::engine::cluster::connections::OPEN_NANOS_MAX;
use crate::engine::cluster::context::Context;
use crate::engine::step::time::MILLIS;
use crate::engine::step::time::Monotonic;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::AuthChallenge;
use corelog_protocol::message::AuthResponse;
use corelog_protocol::message::CREDENTIALS_BYTES_MAX;
use corelog_protocol::message::HelloReply;
use corelog_protocol::message::Reauthenticate;
use corelog_protocol::sasl::Bearer;
use corelog_protocol::sasl::Mechanism;
use corelog_protocol::scram::ClientExchange;
use corelog_protocol::scram::SaltedPassword;
use corelog_protocol::scram::ScramError;
use corelog_protocol::scram::{self};
use corelog_protocol::secret::ExposeSecret;
use corelog_protocol::secret::Secret;
use corelog_protocol::secret::SecretString;
use std::fmt;
use std::sync::Arc;

/// Every user of Corelog's own tools has this mechanism, and it is the faster one.
const SCRAM: scram::Mechanism = scram::Mechanism::Sha256;

/// Shortest and longest time between two looks for a newer token, ns.
const TOKEN_POLL_NANOS_MIN: u64 = 50 * MILLIS;
const TOKEN_POLL_NANOS_MAX: u64 = 60_000 * MILLIS;

/// The credentials of an engine. `Builder::profile` sets them for a [`Client`](crate::Client).
#[derive(Clone, Debug)]
pub enum Credentials {
    /// SCRAM-SHA-256.
    Password {
        /// The user's name, without `User:`.
        user: String,
        /// The user's password.
        password: SecretString,
        /// The source of nonces, different for each engine. The engine's seed is too short, and its generator predictable.
        nonce_key: Secret,
    },
    /// OAUTHBEARER. The engine sends the token itself, so the driver must encrypt its connections.
    Token(TokenSource),
}

/// Supplies the newest token. The engine asks it for each connection, and before a session expires.
#[derive(Clone)]
pub struct TokenSource(Arc<dyn Fn() -> Result<SecretString, String> + Send + Sync>);

impl TokenSource {
    /// `newest` runs inside a step of the engine, so it must be quick. Its error is a cause for people.
    pub fn new(newest: impl Fn() -> Result<SecretString, String> + Send + Sync + 'static) -> Self {
        Self(Arc::new(newest))
    }

    /// Returns the newest token, as the message of its mechanism.
    fn message(&self) -> Result<Vec<u8>, String> {
        let token = (self.0)()?;
        let message = Bearer::encode(token.expose_secret());
        match message.len() {
            _ if token.expose_secret().is_empty() => Err("the token is empty".into()),
            ..=CREDENTIALS_BYTES_MAX => Ok(message),
            _ => Err(format!("the token exceeds the limit of {CREDENTIALS_BYTES_MAX} bytes")),
        }
    }
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSource")
    }
}

/// The result of a login.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Session {
    /// The client's identity, such as `User:shop`. Empty if the cluster is not secured.
    pub principal: String,
}

/// State that the logins of all links share.
#[derive(Debug)]
pub(crate) struct Authenticator {
    credentials: Option<Credentials>,
    /// Exchanges begun so far. Makes each nonce unique.
    exchanges: u64,
    /// Result of the last PBKDF2, which takes milliseconds. All brokers have the same salt.
    salted_password: Option<SaltedPassword>,
}

/// The login of one link.
#[derive(Default, Debug)]
pub(crate) enum LinkLogin {
    /// No mechanism is in use: the cluster is not secured, or the client has a certificate.
    #[default]
    None,
    Password(ClientExchange),
    Token(Renewal),
}

/// Keeps the session of a token alive.
pub(crate) struct Renewal {
    /// The last message that the broker has judged or is judging. The same token would not extend the session.
    sent: Vec<u8>,
    /// End of the session.
    expires_at: Monotonic,
    /// Time of the next look for a newer token. None: a login is in flight, or the session never expires.
    poll_at: Option<Monotonic>,
}

impl fmt::Debug for Renewal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renewal").field("expires_at", &self.expires_at).finish_non_exhaustive()
    }
}

impl Renewal {
    /// Looks more often as the end comes closer, since some issuers renew a token only shortly before it.
    fn plan_poll(&mut self, now: Monotonic) {
        let quarter = self.expires_at.since(now) / 4;
        self.poll_at = Some(now.after(quarter.clamp(TOKEN_POLL_NANOS_MIN, TOKEN_POLL_NANOS_MAX)));
    }
}

impl LinkLogin {
    /// The name of the mechanism. Empty: none.
    pub(crate) fn mechanism(&self) -> &'static str {
        match self {
            Self::None => "",
            Self::Password(_) => SCRAM.name(),
            Self::Token(_) => Mechanism::OauthBearer.name(),
        }
    }

    /// Checks the broker's proof, and plans the renewal of a token.
    pub(crate) fn finish(&mut self, hello: &HelloReply, now: Monotonic) -> Result<(), String> {
        match self {
            Self::Password(exchange) => return exchange.finish(&hello.proof).map_err(distrust),
            Self::Token(renewal) if hello.lifetime_ms > 0 => {
                renewal.expires_at = now.after(hello.lifetime_ms.saturating_mul(MILLIS));
                renewal.plan_poll(now);
            }
            Self::Token(_) | Self::None => {}
        }
        Ok(())
    }

    pub(crate) fn next_wake(&self) -> Option<Monotonic> {
        match self {
            Self::Token(renewal) => renewal.poll_at,
            Self::None | Self::Password(_) => None,
        }
    }
}

fn distrust(error: ScramError) -> String {
    format!("{error}; check that the address is that of the secured cluster")
}

impl Authenticator {
    pub(crate) fn new(credentials: Option<Credentials>) -> Self {
        Self { credentials, exchanges: 0, salted_password: None }
    }

    /// Begins the login of a link. Returns its state, and the credentials for its hello.
    pub(crate) fn begin(&mut self, now: Monotonic) -> Result<(LinkLogin, Vec<u8>), String> {
        match &self.credentials {
            None => Ok((LinkLogin::None, Vec::new())),
            Some(Credentials::Password { user, nonce_key, .. }) => {
                self.exchanges += 1;
                let random = nonce_key.derive(&[b"nonce", &self.exchanges.to_le_bytes()]);
                let (exchange, first) = ClientExchange::start(SCRAM, user, &random);
                Ok((LinkLogin::Password(exchange), first))
            }
            Some(Credentials::Token(source)) => {
                let message = source.message()?;
                let renewal = Renewal { sent: message.clone(), expires_at: now, poll_at: None };
                Ok((LinkLogin::Token(renewal), message))
            }
        }
    }

    /// Answers an `AuthChallenge`, given as its control part.
    fn respond(&mut self, login: &mut LinkLogin, control: &[u8]) -> Result<AuthResponse, String> {
        let (Some(Credentials::Password { password, .. }), LinkLogin::Password(exchange)) =
            (&self.credentials, login)
        else {
            return Err("the broker has sent a challenge, but the client has no password".into());
        };
        let challenge = AuthChallenge::decode(control).map_err(|error| error.to_string())?;
        let password = password.expose_secret().as_bytes();
        let data = exchange.respond(&challenge.data, password, &mut self.salted_password);
        Ok(AuthResponse { data: data.map_err(distrust)? })
    }
}

impl Context {
    /// Answers a challenge on the first or second link of a connection. The error is a cause for people.
    pub(crate) fn answer_challenge<T>(
        &mut self,
        connection: usize,
        id: LinkId,
        control: &[u8],
        effects: &mut Effects<T>,
    ) -> Result<(), String> {
        let Some(link) = self.connections[connection].link_by_id(id) else { return Ok(()) };
        let response = self.authenticator.respond(&mut link.login, control)?;
        // The broker is alive, and may take its time for the verdict.
        link.handshake_deadline = self.now.after(OPEN_NANOS_MAX.min(self.config.request_nanos_max));
        let correlation = link.begin(Request::Hello, self.now.after(self.config.request_nanos_max));
        let mut bytes = Vec::new();
        response.encode(correlation, &mut bytes);
        link.order(correlation, bytes.len());
        self.counters.bytes_sent += bytes.len() as u64;
        effects.push(Effect::Send { link: id, bytes: Outgoing::frames(bytes) });
        Ok(())
    }

    /// Logs in again if the session of a link is due for that, and there is a newer token.
    pub(crate) fn renew_token<T>(&mut self, connection: usize, effects: &mut Effects<T>) {
        let (Some(Credentials::Token(source)), Some(link)) =
            (&self.authenticator.credentials, self.connections[connection].open_link())
        else {
            return;
        };
        let LinkLogin::Token(renewal) = &mut link.login else { return };
        if renewal.poll_at.take_if(|at| *at <= self.now).is_none() {
            return;
        }
        match source.message() {
            Ok(message) if message != renewal.sent => renewal.sent = message,
            Ok(_) => return renewal.plan_poll(self.now),
            Err(cause) => {
                tracing::warn!(cause, "cannot renew the session");
                return renewal.plan_poll(self.now);
            }
        }
        let credentials = renewal.sent.clone();
        let request = Reauthenticate { mechanism: link.login.mechanism().into(), credentials };
        let answer_by = self.now.after(self.config.request_nanos_max);
        let correlation = link.begin(Request::Reauthenticate, answer_by);
        let mut bytes = Vec::new();
        request.encode(correlation, &mut bytes);
        self.send_frames(connection, correlation, bytes, effects);
    }

    /// Handles the answer to a `Reauthenticate`. After a refusal the link stays in use until the broker closes it.
    pub(crate) fn on_token_judged(
        &mut self,
        connection: usize,
        refusal: Option<Refusal>,
        (kind, control): (FrameKind, &[u8]),
    ) -> Result<(), ProtocolViolation> {
        let Some(Link { login, .. }) = self.connections[connection].open_link() else {
            return Ok(());
        };
        let Some(refusal) = refusal else {
            let hello = wire::hello_reply(kind, control)?;
            return login.finish(&hello, self.now).map_err(|_| "wrong proof");
        };
        tracing::warn!(code = %refusal.code, message = %refusal.message, "the broker refused a newer token");
        if let LinkLogin::Token(renewal) = login {
            if refusal.code.may_retry() {
                renewal.sent.clear();
            }
            renewal.plan_poll(self.now);
        }
        Ok(())
    }
}

impl<T> Engine<T> {
    /// Supplies the result of PBKDF2 for the engine's password, which saves its first login some milliseconds. It is
    /// ignored if a broker names another salt or other iterations.
    pub fn set_salted_password(&mut self, salted_password: SaltedPassword) {
        self.context.authenticator.salted_password = Some(salted_password);
    }

    /// Ends a login that the client itself cannot or must not continue.
    pub(crate) fn abandon_login(
        &mut self,
        connection: usize,
        id: LinkId,
        cause: &str,
        effects: &mut Effects<T>,
    ) {
        let Some(link) = self.context.connections[connection].link.as_ref() else { return };
        if link.id != id {
            return self.context.fail_second(connection, cause, effects);
        }
        let address = link.address;
        tracing::warn!(%address, cause, "abandoning the login");
        self.context.note_link_failure(connection, cause);
        self.fail_connection(connection, Error::Login { address, cause: cause.into() }, effects);
    }

    /// Handles a link that TLS has ended.
    ///
    /// Once a broker has accepted the client, the profile is known to be right. A wrong certificate is then an outage of
    /// that broker, which the client rides out like any other. Before that, it gives up when no address is left to try.
    pub(crate) fn on_tls_failed(&mut self, id: LinkId, cause: &str, effects: &mut Effects<T>) {
        let cx = &mut self.context;
        if let Some(connection) = cx.connections.find_link(id)
            && let Some(Link { address, state, .. }) = cx.connections[connection].link
        {
            tracing::warn!(%address, cause, "TLS has failed");
            cx.note_link_failure(connection, cause);
            if state != LinkState::Open && cx.addresses.have_all_always_failed() {
                let error = Error::Tls { address, cause: cause.into() };
                return self.fail_connection(connection, error, effects);
            }
        }
        self.on_closed(id, cause, effects);
    }

    /// Closes a link in its handshake, and fails everything that waits for it, since another attempt would end the same way.
    pub(crate) fn fail_connection(
        &mut self,
        connection: usize,
        error: Error,
        effects: &mut Effects<T>,
    ) {
        // Taken first, since the close would pass them on to the next broker.
        let requests = std::mem::take(&mut self.context.connections[connection].control_requests);
        self.close_link(connection, effects);
        for request in requests {
            match request {
                ControlRequest::Describe(topic) => self.fail_topic(topic, &error, effects),
                ControlRequest::Admin(id) => self.context.answer(id, Err(error.clone()), effects),
                ControlRequest::ResolveOffset(id, generation) => {
                    if self.consumers.needs_offset(id, generation) {
                        self.consumers.fail(id, error.clone(), effects);
                    }
                }
            }
        }
        let Self { context: cx, producer, consumers, .. } = self;
        for partition in std::mem::take(&mut cx.connections[connection].ready) {
            producer.queues[partition].is_ready = false;
            producer.fail_waiting(cx, partition, &error, effects);
        }
        for id in std::mem::take(&mut cx.connections[connection].fetchable) {
            consumers.fail_queued(id, &error, effects);
        }
        cx.connections[connection].rejection = Some(error);
    }
}
