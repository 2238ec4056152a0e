//! Login checks that are too slow for a shard's step. The shard requests them with `Effect::Verify`, and gets the
//! result in `Event::Verified`.

use corelog_protocol::scram::{Mechanism, Verifier};
use corelog_protocol::secret::{ExposeSecret, SecretSlice, SecretString};

use super::time::Wall;

/// A secret that a client has sent.
#[derive(Debug)]
pub enum Credential {
    /// A SASL/PLAIN password.
    Password(PasswordCheck),
    /// A SASL/OAUTHBEARER token.
    Token(SecretString),
}

/// A password, with the verifiers of the user that the client claims to be.
#[derive(Debug)]
pub struct PasswordCheck {
    pub password: SecretSlice<u8>,
    pub mechanism: Mechanism,
    /// The current verifier, plus the previous one during a rotation. If the user is unknown, this holds a verifier
    /// that matches no password.
    pub verifiers: Vec<Verifier>,
}

impl PasswordCheck {
    /// Runs PBKDF2 for each verifier until one matches. This call takes milliseconds.
    pub fn run(&self) -> Verdict {
        let password = self.password.expose_secret();
        match self
            .verifiers
            .iter()
            .position(|verifier| verifier.matches_password(self.mechanism, password))
        {
            Some(verifier) => Verdict::Password { verifier },
            None => Verdict::Refused { reason: "wrong password or unknown user".into() },
        }
    }
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The password matches the verifier with this index.
    Password { verifier: usize },
    /// The token is valid. `subject` is its `sub` claim.
    Token { subject: String, expires_at: Wall },
    /// The credential is wrong. The reason is only for the broker's log, and contains no part of the secret.
    Refused { reason: String },
    /// The driver could not run the check right now. The client may retry.
    Busy,
}
