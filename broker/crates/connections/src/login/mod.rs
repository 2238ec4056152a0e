//! Logins on a broker with a cluster key: one state machine for both protocols.
//!
//! ```text
//!  Hello, Reauthenticate, AuthResponse ─ native ─┐                    ┌─ Challenge ─▶ the client's next message
//!                                                ├─ on_login_message ─┼─ Verify ────▶ driver ─▶ on_verified
//!  SaslHandshake, SaslAuthenticate ───── kafka ──┘   (may be delayed) ├─ Proved ────▶ the session gets its subject
//!                                                                     └─ Failure ───▶ an error, then the close
//! ```
//! A successful login attempt yields an identity, which consists of a principal and the credential that proved it. A
//! session has no subject before its first identity, so `dispatch` would deny all its requests.
//!
//! | file | subject |
//! | --- | --- |
//! | `mechanisms` | the steps of SCRAM, PLAIN and OAUTHBEARER, and logins by certificate |
//! | `native`, `kafka` | the messages of each protocol |
//! | `revocation` | closes the sessions whose credential has expired or is gone (I21) |

pub(super) mod kafka;
mod mechanisms;
mod native;
mod revocation;

use std::collections::BTreeSet;
use std::net::IpAddr;

use corelog_api::address::{FailedLogins, Slowdown};
use corelog_api::audit::{Actor, AuditEvent, AuditResult};
use corelog_api::{Subject, Ticket};
use corelog_base::io::connection::{Conn, RemoteAddr};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::io::verify::Verdict;
use corelog_base::log_limit::OncePerMinute;
use corelog_protocol::access::Principal;
use corelog_protocol::sasl::Mechanism;
use corelog_protocol::secret::{ExposeSecret, SecretSlice};
use corelog_step::Cx;
use corelog_step::effect::Effect;

use self::mechanisms::{Authenticator, Failure, Identity, Input, Progress, Stage};
use super::connection_slots::ConnectionSlots;
use super::hello::Greeter;
use super::quotas::Quotas;
use super::rights::GrantMemory;
use super::session::Session;
use super::session::table::Sessions;

/// Per-shard login rate for an address with many failed logins. The delay must fit within the login deadline
/// (`LOGIN_TICKS_MAX`).
const SLOWDOWN: Slowdown =
    Slowdown { interval: Nanos::from_millis(100), delay_max: Nanos::from_secs(3) };

/// The state that is shared by all logins on a shard.
#[derive(Debug, Default)]
pub struct Logins {
    /// Number of nonces issued. Each is an HMAC of this counter.
    nonces: u64,
    grant_memory: GrantMemory,
    failures: FailedLogins,
    /// The attempts whose message is delayed because many logins from their address have failed. Ordered by the time at
    /// which they resume.
    delayed: BTreeSet<(Monotonic, Conn)>,
    /// Sessions by the time at which they must be closed.
    expiring: BTreeSet<(Monotonic, Conn)>,
    failure_warning: OncePerMinute,
}

/// The login of one session.
#[derive(Debug, Default)]
pub struct SessionLogin {
    attempt: Option<Box<Attempt>>,
    identity: Option<Box<Identity>>,
    /// The time under which the session is listed in [`Logins::expiring`].
    expires_at: Option<Monotonic>,
    /// If the admin port connected on behalf of a browser, the browser's address.
    on_behalf_of: Option<IpAddr>,
    /// The mechanism of the latest attempt.
    mechanism: &'static str,
    /// Number of requests that a Kafka client has made before its login.
    early_requests: u8,
}

#[derive(Debug)]
struct Attempt {
    stage: Stage,
    answer_to: AnswerTo,
    /// The client's message, while the attempt is in [`Logins::delayed`].
    delayed_message: Option<SecretSlice<u8>>,
}

/// The parts of the client's latest login message that the reply depends on.
#[derive(Clone, Copy, Debug)]
enum AnswerTo {
    Native(Ticket),
    Kafka(kafka::Envelope),
}

/// The reply to a login message, in either protocol.
enum Answer {
    Challenge(Vec<u8>),
    /// The session has its identity. SCRAM ends with a final message, the server's proof.
    Success {
        proof: Vec<u8>,
    },
    Failure(Failure),
}

impl SessionLogin {
    /// Whether both sessions have logged in as the same principal. Also true if the broker has no logins.
    pub(crate) fn has_principal_of(&self, other: &Self) -> bool {
        match (&self.identity, &other.identity) {
            (Some(own), Some(other)) => own.principal == other.principal,
            (own, other) => own.is_none() && other.is_none(),
        }
    }

    /// The principal's name as shown to the client and in the log. Empty if the session has not logged in.
    pub(crate) fn principal_name(&self) -> &str {
        self.identity.as_ref().map_or("", |identity| identity.name())
    }

    /// The mechanism of the latest attempt, or `certificate`. Empty before the first attempt.
    pub fn mechanism(&self) -> &'static str {
        self.mechanism
    }

    /// The address that identifies this session in ACL rules, limits and logs, given the session's `peer`.
    pub fn address(&self, peer: RemoteAddr) -> IpAddr {
        self.on_behalf_of.unwrap_or_else(|| peer.socket_address().ip())
    }

    /// Time until the session is closed. As in both protocols, 0 means never.
    pub(crate) fn lifetime_ms(&self, now: Monotonic) -> u64 {
        self.expires_at.map_or(0, |at| (at - now).as_millis().max(1))
    }

    /// Whether the attempt is waiting for the client's next message.
    fn awaits_message(&self) -> bool {
        let attempt = self.attempt.as_ref();
        attempt.is_some_and(|attempt| {
            attempt.stage.awaits_message() && attempt.delayed_message.is_none()
        })
    }
}

fn address_of(session: &Session) -> IpAddr {
    session.login.address(session.peer)
}

impl Logins {
    /// The time at which a delayed attempt continues, or a session expires.
    #[inline]
    pub fn next_wake(&self) -> Option<Monotonic> {
        let first = [self.delayed.first(), self.expiring.first()];
        first.into_iter().flatten().map(|(at, _)| *at).min()
    }

    /// Counts, logs and audits a failure.
    fn record_failure(&mut self, cx: &mut Cx<'_>, mut actor: Actor, failure: &Failure) {
        let client = actor.address;
        if failure.is_temporary() {
            cx.counters.logins_postponed += 1;
            return tracing::debug!(%client, reason = failure.reason(), "login postponed");
        }
        cx.counters.logins_failed += 1;
        if let Failure::Wrong { user: Some(user), .. } = failure {
            actor.principal = user.to_string();
        }
        cx.effects.audit(AuditEvent::new(actor, "login", AuditResult::Failed, failure.reason()));
        if matches!(failure, Failure::Wrong { .. }) {
            self.failures.add(client, cx.now.monotonic);
        }
        if self.failure_warning.is_due(cx.now.monotonic) {
            tracing::warn!(%client, reason = failure.reason(), "login failed")
        } else {
            tracing::debug!(%client, reason = failure.reason(), "login failed")
        }
    }

    /// Brings the budget up to date with the grants of all sessions.
    pub(super) fn recount_grants(&mut self, cx: &mut Cx<'_>) {
        self.grant_memory.recount(cx);
    }
}

/// Runs logins. After a successful login, the session is assigned a connection slot and quotas.
pub struct LoginHandler<'a> {
    pub(super) sessions: &'a mut Sessions,
    pub(super) slots: &'a mut ConnectionSlots,
    pub(super) quotas: &'a mut Quotas,
    pub(super) logins: &'a mut Logins,
}

impl LoginHandler<'_> {
    /// Starts an attempt with the mechanism that the client has named.
    fn begin_attempt(
        &mut self,
        cx: &Cx<'_>,
        conn: Conn,
        mechanism: &str,
        answer_to: AnswerTo,
    ) -> Result<(), Failure> {
        let session = self.sessions.answerable(conn).ok_or(Failure::NoLogin)?;
        let offered = mechanisms::offered(cx.config, &session.transport);
        let mechanism = Mechanism::from_name(mechanism);
        session.login.mechanism = mechanism.map_or("", Mechanism::name);
        let stage = match mechanism {
            Some(mechanism) if offered.contains(&mechanism) => Stage::Chosen(mechanism),
            _ => return Err(Failure::not_offered(&session.transport)),
        };
        session.login.attempt = Some(Box::new(Attempt { stage, answer_to, delayed_message: None }));
        Ok(())
    }

    /// Handles the client's next message in its login attempt.
    fn on_login_message(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        answer_to: AnswerTo,
        message: &[u8],
    ) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        let (address, is_expected) = (address_of(session), session.login.awaits_message());
        let Some(attempt) = session.login.attempt.as_mut().filter(|_| is_expected) else {
            return self.fail_login(cx, conn, answer_to, Failure::wrong("a message out of order"));
        };
        attempt.answer_to = answer_to;
        // Delay the check itself, not just the error. Otherwise an attacker could infer from a slow reply that the
        // password was wrong.
        let now = cx.now.monotonic;
        let turn = if attempt.stage.checks_secret() {
            self.logins.failures.take_turn(address, now, SLOWDOWN)
        } else {
            Some(now)
        };
        match turn {
            Some(at) if at <= now => self.advance_attempt(cx, conn, Input::Message(message)),
            Some(at) => {
                cx.counters.logins_delayed += 1;
                attempt.delayed_message = Some(message.to_vec().into());
                self.logins.delayed.insert((at, conn));
            }
            None => self.fail_login(cx, conn, answer_to, Failure::TooManyFailures),
        }
    }

    /// Handles the result of `Effect::Verify`.
    pub fn on_verified(&mut self, cx: &mut Cx<'_>, conn: Conn, verdict: Verdict) {
        self.advance_attempt(cx, conn, Input::Verdict(verdict));
    }

    /// Closes the sessions that have expired, and continues the attempts whose delay is over.
    pub fn wake(&mut self, cx: &mut Cx<'_>) {
        self.close_expired(cx);
        while let Some(&(at, conn)) = self.logins.delayed.first()
            && at <= cx.now.monotonic
        {
            self.logins.delayed.pop_first();
            let attempt =
                self.sessions.answerable(conn).and_then(|session| session.login.attempt.as_mut());
            if let Some(message) = attempt.and_then(|attempt| attempt.delayed_message.take()) {
                self.advance_attempt(cx, conn, Input::Message(message.expose_secret()));
            }
        }
    }

    /// Advances a session's login attempt by one step.
    fn advance_attempt(&mut self, cx: &mut Cx<'_>, conn: Conn, input: Input<'_>) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        let Some(attempt) = session.login.attempt.take() else { return };
        let Attempt { stage, answer_to, .. } = *attempt;
        let nonces = &mut self.logins.nonces;
        let progress = Authenticator::new(cx)
            .and_then(|authenticator| authenticator.advance(stage, input, nonces));
        let waiting_in =
            |stage| Some(Box::new(Attempt { stage, answer_to, delayed_message: None }));
        match progress {
            Ok(Progress::Challenge(stage, challenge)) => {
                session.login.attempt = waiting_in(stage);
                self.answer_login(cx, conn, answer_to, Answer::Challenge(challenge));
            }
            Ok(Progress::Verify(stage, credential)) => {
                session.login.attempt = waiting_in(stage);
                let credential = Box::new(credential);
                cx.effects.push(Effect::Verify { conn, peer: session.peer, credential });
            }
            Ok(Progress::Proved(identity, proof)) => {
                match self.adopt_identity(cx, conn, identity) {
                    Ok(()) => self.answer_login(cx, conn, answer_to, Answer::Success { proof }),
                    Err(failure) => self.fail_login(cx, conn, answer_to, failure),
                }
            }
            Err(failure) => self.fail_login(cx, conn, answer_to, failure),
        }
    }

    /// Logs a session in with the identity from its client's certificate.
    fn log_in_by_certificate(&mut self, cx: &mut Cx<'_>, conn: Conn) -> Result<(), Failure> {
        let session = self.sessions.answerable(conn).ok_or(Failure::NoLogin)?;
        let identity = mechanisms::identify_certificate(cx, &session.transport)?;
        session.login.mechanism = "certificate";
        self.adopt_identity(cx, conn, identity)
    }

    /// Completes a successful attempt by giving the session its subject and its lifetime.
    fn adopt_identity(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        identity: Identity,
    ) -> Result<(), Failure> {
        self.check_kafka_connection_limit(cx, conn)?;
        let session = self.sessions.answerable(conn).ok_or(Failure::NoLogin)?;
        // Open requests and group memberships belong to the principal that created them.
        if session.login.identity.as_ref().is_some_and(|old| old.principal != identity.principal) {
            return Err(Failure::wrong("a session cannot change its principal"));
        }
        let expires_at = revocation::end_of_session(cx, &session.transport, &identity);
        if expires_at.is_some_and(|at| at <= cx.now.monotonic) {
            return Err(Failure::wrong("the credential has expired or was removed"));
        }
        if let Some(principal) = &identity.principal
            && !self.quotas.admit_login(cx, session, principal)
        {
            return Err(Failure::TooManyConnections);
        }
        let address = address_of(session);
        if session.grants.subject().is_none() {
            let subject = match identity.principal.clone() {
                Some(principal) => Subject::User { principal, address },
                None => Subject::Superuser,
            };
            session.grants = self.logins.grant_memory.new_grants(cx, subject);
            session.follow_subject();
            self.quotas.review(cx, session);
        }
        cx.counters.logins += 1;
        tracing::debug!(client = %address, principal = ?identity.name(), "logged in");
        session.login.identity = Some(Box::new(identity));
        session.audit_login(cx);
        self.slots.forget_stranger(session);
        self.logins.set_expiry(session, expires_at);
        let is_kafka = session.kafka.is_some();
        self.sessions.count_as_client(conn);

        // A native client gets its connection slot at the end of its hello instead.
        if is_kafka {
            self.slots.take_slot(cx, self.sessions, conn, false).or(Err(Failure::Busy))?;
        }
        Ok(())
    }

    /// Replies to a failed attempt and closes its connection, so that each guess costs a new connection.
    fn fail_login(&mut self, cx: &mut Cx<'_>, conn: Conn, answer_to: AnswerTo, failure: Failure) {
        self.note_failure(cx, conn, &failure);
        self.answer_login(cx, conn, answer_to, Answer::Failure(failure));
        self.sessions.close(cx, conn, true);
    }

    /// Fails the login attempt of an open session.
    fn note_failure(&mut self, cx: &mut Cx<'_>, conn: Conn, failure: &Failure) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        // Clear the attempt. Otherwise `on_closed` could count the failure again.
        session.login.attempt = None;
        let actor = session.actor();
        self.logins.record_failure(cx, actor, failure);
    }

    fn answer_login(&mut self, cx: &mut Cx<'_>, conn: Conn, answer_to: AnswerTo, answer: Answer) {
        match answer_to {
            AnswerTo::Native(ticket) => self.answer_native_login(cx, conn, ticket, answer),
            AnswerTo::Kafka(envelope) => self.answer_kafka_login(cx, conn, envelope, answer),
        }
    }

    /// Forgets a closed session. The session's entry in `delayed` expires on its own within seconds.
    pub(super) fn on_closed(&mut self, cx: &mut Cx<'_>, session: &Session) {
        if session.login.identity.is_none() {
            self.slots.forget_stranger(session);
        }
        // Count a disconnect during a password check as a failure. The reply to a correct, cached password is fast. An
        // attacker could therefore disconnect whenever the reply is slow, and so avoid the slowdown.
        let stage = session.login.attempt.as_ref().map(|attempt| &attempt.stage);
        if let Some(Stage::VerifyingPassword { user, .. }) = stage {
            let exists = cx.view.access().credentials(user).is_some();
            let user = Principal::user(user).ok().filter(|_| exists);
            let failure =
                Failure::Wrong { reason: "disconnected before the login finished".into(), user };
            self.logins.record_failure(cx, session.actor(), &failure);
        }
        if let Some(at) = session.login.expires_at {
            self.logins.expiring.remove(&(at, session.conn));
        }
    }

    fn greeter(&mut self) -> Greeter<'_> {
        Greeter { sessions: self.sessions, slots: self.slots, quotas: self.quotas }
    }
}
