//! A broker with a cluster key, and logins to it. There is no TLS here: a test states what the handshake has proved.

use std::sync::LazyLock;

use corelog_base::io::connection::Conn;
use corelog_base::io::time::Wall;
use corelog_base::io::verify::{Credential, Verdict};
use corelog_protocol::scram::{ITERATIONS_MIN, Mechanism, SALT_BYTES, SaltedPassword, Verifier};
use corelog_protocol::secret::{ExposeSecret, Secret};
use corelog_shard::event::Event;
use corelog_shard::{FirstAdmin, SecurityConfig};

use super::World;

/// Name of the first admin.
pub const ADMIN: &str = "admin";

/// The password of every user, so that a test program runs PBKDF2 only once for each mechanism.
pub const PASSWORD: &str = "correct horse";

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

/// Settings of a broker that takes every mechanism under TLS, and none without.
pub fn security() -> SecurityConfig {
    SecurityConfig {
        secret: Secret::new([1; 32]),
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

/// A token that the scene takes for well signed. The driver checks real signatures, and has its own tests.
pub fn token(subject: &str, expires_at: Wall) -> String {
    format!("{}.{subject}", expires_at.0)
}

fn verify_token(token: &str) -> Option<Verdict> {
    let (expires_at, subject) = token.split_once('.')?;
    Some(Verdict::Token { subject: subject.into(), expires_at: Wall(expires_at.parse().ok()?) })
}

impl World {
    /// A broker with [`security`] that has started for the first time and is ready.
    pub fn secured(shards: u16) -> Self {
        Self::with(shards, |config| config.security = Some(security()))
    }

    /// Carries out `Effect::Verify`.
    pub(super) fn verify(&mut self, shard: usize, conn: Conn, credential: &Credential) {
        let verdict = match credential {
            Credential::Password(check) => check.run(),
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
