//! The credentials with which an engine logs in, and the result of a login.

use std::fmt;
use std::sync::Arc;

use corelog_protocol::message::CREDENTIALS_BYTES_MAX;
use corelog_protocol::sasl::Bearer;
use corelog_protocol::secret::{ExposeSecret, Secret, SecretString};

/// The credentials of an engine. `Builder::profile` sets them for a [`Client`](crate::Client).
#[derive(Clone, Debug)]
pub enum Credentials {
    /// SCRAM-SHA-256.
    Password {
        /// The user's name, without `User:`.
        user: String,
        /// The user's password.
        password: SecretString,
        /// The source of nonces, different for each engine. The engine's seed is too short for nonces, and the engine's
        /// random number generator is predictable.
        nonce_key: Secret,
    },
    /// OAUTHBEARER. The engine sends the token itself, so the driver must encrypt its connections.
    Token(TokenSource),
}

/// Supplies the newest token. The engine calls it for each connection, and before a session expires.
#[derive(Clone)]
pub struct TokenSource(Arc<dyn Fn() -> Result<SecretString, String> + Send + Sync>);

impl TokenSource {
    /// `newest` runs inside an engine step, so it must be fast. Its error is a human-readable cause.
    pub fn new(newest: impl Fn() -> Result<SecretString, String> + Send + Sync + 'static) -> Self {
        Self(Arc::new(newest))
    }

    /// Returns the newest token, encoded as its mechanism's message.
    pub(crate) fn message(&self) -> Result<Vec<u8>, String> {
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
