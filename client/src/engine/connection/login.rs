//! The client side of a login. Each link logs in separately, as part of its hello.
//!
//! ```text
//! password:  Hello ─► AuthChallenge ─► AuthResponse ─► HelloReply with the broker's proof
//! token:     Hello ─► HelloReply with a lifetime ··· Reauthenticate with a newer token ─► HelloReply
//! ```

use std::fmt;

use corelog_protocol::message::{AuthChallenge, AuthResponse, HelloReply};
use corelog_protocol::sasl::Mechanism;
use corelog_protocol::scram::{
    ClientExchange, SaltedPassword, ScramError, {self},
};
use corelog_protocol::secret::ExposeSecret;

use crate::Refusal;
use crate::engine::Credentials;
use crate::engine::step::time::{MILLIS, Monotonic};

/// The SCRAM mechanism that the client uses. Corelog's own tools create every user with credentials for this mechanism,
/// and it is the faster of the two SCRAM mechanisms.
const SCRAM: scram::Mechanism = scram::Mechanism::Sha256;

/// Minimum and maximum interval between checks for a newer token, in ns.
const TOKEN_POLL_NANOS_MIN: u64 = 50 * MILLIS;
const TOKEN_POLL_NANOS_MAX: u64 = 60_000 * MILLIS;

/// State that the logins of all links share.
#[derive(Debug)]
pub(crate) struct Authenticator {
    credentials: Option<Credentials>,
    /// Number of SCRAM exchanges started so far, which makes each nonce unique.
    exchanges: u64,
    /// The cached result of the last PBKDF2, which takes milliseconds to compute. All brokers have the same salt, so
    /// all links can use the result.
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

/// Keeps a token-based session alive.
pub(crate) struct Renewal {
    /// The last message that the broker has verified or is verifying. Resending the same token would not extend the
    /// session.
    sent: Vec<u8>,
    /// End of the session.
    expires_at: Monotonic,
    /// Time of the next check for a newer token. None if a login is in flight, or the session never expires.
    poll_at: Option<Monotonic>,
}

impl fmt::Debug for Renewal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renewal").field("expires_at", &self.expires_at).finish_non_exhaustive()
    }
}

impl Renewal {
    /// Schedules the next check for a newer token. Checks become more frequent as expiry approaches, because some
    /// issuers renew a token only shortly before it expires.
    fn plan_poll(&mut self, now: Monotonic) {
        let quarter = self.expires_at.since(now) / 4;
        self.poll_at = Some(now.after(quarter.clamp(TOKEN_POLL_NANOS_MIN, TOKEN_POLL_NANOS_MAX)));
    }
}

impl LinkLogin {
    /// The mechanism's name, or an empty string if there is none.
    pub(crate) fn mechanism(&self) -> &'static str {
        match self {
            Self::None => "",
            Self::Password(_) => SCRAM.name(),
            Self::Token(_) => Mechanism::OauthBearer.name(),
        }
    }

    /// Checks the broker's proof, and schedules token renewal.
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

    /// Schedules the next attempt. After a retriable refusal, that attempt may send the same token again.
    pub(crate) fn on_token_refused(&mut self, refusal: &Refusal, now: Monotonic) {
        if let Self::Token(renewal) = self {
            if refusal.code.may_retry() {
                renewal.sent.clear();
            }
            renewal.plan_poll(now);
        }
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

    pub(crate) fn set_credentials(&mut self, credentials: Credentials) {
        self.credentials = Some(credentials);
        // The cached hash would otherwise be reused, because a new password may have the same salt as the old one.
        self.salted_password = None;
    }

    pub(crate) fn set_salted_password(&mut self, salted_password: SaltedPassword) {
        self.salted_password = Some(salted_password);
    }

    /// Returns the credentials for a `Reauthenticate`, if the session is due for renewal and there is a newer token.
    pub(crate) fn newer_token(&self, login: &mut LinkLogin, now: Monotonic) -> Option<Vec<u8>> {
        let Some(Credentials::Token(source)) = &self.credentials else { return None };
        let LinkLogin::Token(renewal) = login else { return None };
        renewal.poll_at.take_if(|at| *at <= now)?;

        match source.message() {
            Ok(message) if message != renewal.sent => {
                renewal.sent.clone_from(&message);
                return Some(message);
            }
            Ok(_) => {}
            Err(cause) => tracing::warn!(cause, "cannot renew the session"),
        }
        renewal.plan_poll(now);
        None
    }

    /// Begins the login of a link. Returns the login state, and the credentials for the link's hello.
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

    /// Responds to an `AuthChallenge`. The caller passes the control part of the challenge's frame.
    pub(crate) fn respond(
        &mut self,
        login: &mut LinkLogin,
        control: &[u8],
    ) -> Result<AuthResponse, String> {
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
