//! SCRAM (RFC 5802, RFC 7677): a login in which both sides prove that they know the password, and neither sends it.
//!
//! ```text
//! ClientExchange                                                ServerExchange
//!   start     ── n,,n=user,r=client nonce ─────────────────▶     ClientFirst::parse
//!             ◀─ r=both nonces,s=salt,i=iterations ─────────     start
//!   respond   ── c=biws,r=both nonces,p=client's proof ────▶
//!   finish    ◀─ v=server's proof ──────────────────────────     finish
//! ```
//! The server stores only a [`Verifier`]. Randomness comes from the caller. As in Kafka, names and passwords are used as
//! they are, without SASLprep, and there is no channel binding.

mod client;
mod server;
#[cfg(test)]
mod tests;

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
pub use client::ClientExchange;
use hmac::{Hmac, KeyInit, Mac};
pub use server::{ClientFirst, ServerExchange};
use sha2::{Digest, Sha256, Sha512};
use subtle::ConstantTimeEq;

use crate::secret::{ExposeSecret, SecretSlice};
use crate::wire_enum::wire_enum;

/// Minimum PBKDF2 iteration count, which is also the count for new passwords. Corelog's passwords are random, so more
/// iterations would add nothing.
pub const ITERATIONS_MIN: u32 = 4_096;

/// Maximum PBKDF2 iteration count. This bounds the CPU time that the other side can demand.
pub const ITERATIONS_MAX: u32 = 16_384;

/// Length of a new salt. The fake salts for unknown users have the same length.
pub const SALT_BYTES: usize = 16;

/// Maximum length of a salt.
pub const SALT_BYTES_MAX: usize = 128;

/// Maximum length of a message. This bounds the memory of an exchange.
const MESSAGE_BYTES_MAX: usize = 2_048;

wire_enum! {
    /// The hash function of an exchange.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
    pub enum Mechanism {
        /// SCRAM-SHA-256.
        Sha256 = 1 => "SCRAM-SHA-256",
        /// SCRAM-SHA-512.
        Sha512 = 2 => "SCRAM-SHA-512",
    }
}

impl Mechanism {
    /// Returns the mechanism with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mechanism| mechanism.name() == name)
    }

    /// Length of each key and proof, and of the salted password.
    #[must_use]
    pub const fn key_bytes(self) -> usize {
        match self {
            Self::Sha256 => 32,
            Self::Sha512 => 64,
        }
    }

    fn hash(self, bytes: &[u8]) -> Vec<u8> {
        match self {
            Self::Sha256 => Sha256::digest(bytes).to_vec(),
            Self::Sha512 => Sha512::digest(bytes).to_vec(),
        }
    }

    fn hmac(self, key: &[u8], message: &[u8]) -> Vec<u8> {
        fn with<M: Mac + KeyInit>(key: &[u8], message: &[u8]) -> Vec<u8> {
            let mac = M::new_from_slice(key).expect("HMAC takes a key of any length");
            mac.chain_update(message).finalize().into_bytes().to_vec()
        }
        match self {
            Self::Sha256 => with::<Hmac<Sha256>>(key, message),
            Self::Sha512 => with::<Hmac<Sha512>>(key, message),
        }
    }
}

/// Why an exchange failed, or a verifier is invalid. No variant holds any message bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ScramError {
    /// A message does not have the form of RFC 5802, or came out of order.
    #[error("the message is not the next one of SCRAM")]
    Malformed,
    /// The client wants to act as another user.
    #[error("the authorization id differs from the user's name")]
    AuthorizationId,
    /// The client's last message does not repeat the header from the first message.
    #[error("the channel binding differs from that of the first message")]
    ChannelBinding,
    /// The message belongs to another exchange.
    #[error("the nonce does not belong to this exchange")]
    Nonce,
    /// The number of iterations is out of bounds.
    #[error("SCRAM needs {ITERATIONS_MIN} to {ITERATIONS_MAX} iterations")]
    Iterations,
    /// The salt is empty or too long.
    #[error("a salt must have 1 to {SALT_BYTES_MAX} bytes")]
    Salt,
    /// A key's length differs from the length of the mechanism's hash.
    #[error("a key does not have the length of the mechanism's hash")]
    KeyLength,
    /// The client does not know the password.
    #[error("the client's proof is wrong")]
    ClientProof,
    /// The server does not know the verifier.
    #[error("the server has not proved that it knows the user")]
    ServerProof,
}

/// The result of PBKDF2, with its parameters. It takes milliseconds to compute, so a client keeps it for its next login.
#[derive(Clone, Debug)]
pub struct SaltedPassword {
    mechanism: Mechanism,
    salt: Vec<u8>,
    iterations: u32,
    key: SecretSlice<u8>,
}

impl SaltedPassword {
    /// Runs PBKDF2. The caller has checked `iterations`.
    #[must_use]
    pub fn derive(mechanism: Mechanism, password: &[u8], salt: &[u8], iterations: u32) -> Self {
        let mut key = vec![0; mechanism.key_bytes()];
        match mechanism {
            Mechanism::Sha256 => {
                pbkdf2::pbkdf2::<Hmac<Sha256>>(password, salt, iterations, &mut key)
            }
            Mechanism::Sha512 => {
                pbkdf2::pbkdf2::<Hmac<Sha512>>(password, salt, iterations, &mut key)
            }
        }
        .expect("HMAC takes a key of any length");
        Self { mechanism, salt: salt.to_vec(), iterations, key: key.into() }
    }

    /// Returns the verifier that a server stores for this password.
    #[must_use]
    pub fn verifier(&self) -> Verifier {
        Verifier::from_salted_password(self.mechanism, self.expose(), &self.salt, self.iterations)
    }

    /// The secret bytes. For logging in, they are equivalent to the password.
    #[must_use]
    pub fn expose(&self) -> &[u8] {
        self.key.expose_secret()
    }
}

/// The data that a server stores for a password, for one mechanism. Knowing the verifier is not enough to log in.
///
/// `==` is only for tests and for the metadata. A login uses a constant-time comparison instead.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Verifier {
    /// PBKDF2 salt. Any client may learn it.
    pub salt: Vec<u8>,
    /// PBKDF2 iteration count. Any client may learn it.
    pub iterations: u32,
    /// The key with which the server checks the client's proof.
    pub stored_key: Vec<u8>,
    /// The key with which the server signs its own proof.
    pub server_key: Vec<u8>,
}

impl Verifier {
    /// Computes the verifier of a password, which takes milliseconds.
    #[must_use]
    pub fn from_password(
        mechanism: Mechanism,
        password: &[u8],
        salt: &[u8],
        iterations: u32,
    ) -> Self {
        SaltedPassword::derive(mechanism, password, salt, iterations).verifier()
    }

    /// Computes the verifier from a PBKDF2 result. Kafka's tools send such a result.
    #[must_use]
    pub fn from_salted_password(
        mechanism: Mechanism,
        salted_password: &[u8],
        salt: &[u8],
        iterations: u32,
    ) -> Self {
        Self {
            salt: salt.to_vec(),
            iterations,
            stored_key: mechanism.hash(&client_key(mechanism, salted_password)),
            server_key: mechanism.hmac(salted_password, b"Server Key"),
        }
    }

    /// Checks the bounds of an untrusted verifier.
    pub fn check(&self, mechanism: Mechanism) -> Result<(), ScramError> {
        check_parameters(&self.salt, self.iterations)?;
        let key_bytes = mechanism.key_bytes();
        if self.stored_key.len() != key_bytes || self.server_key.len() != key_bytes {
            return Err(ScramError::KeyLength);
        }
        Ok(())
    }

    /// Whether this is the verifier of `password`. Takes milliseconds, so a shard must not call it.
    #[must_use]
    pub fn matches_password(&self, mechanism: Mechanism, password: &[u8]) -> bool {
        let computed = Self::from_password(mechanism, password, &self.salt, self.iterations);
        self.stored_key.ct_eq(&computed.stored_key).into()
    }
}

/// Formats the verifier without its keys.
impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier").field("iterations", &self.iterations).finish_non_exhaustive()
    }
}

fn check_parameters(salt: &[u8], iterations: u32) -> Result<(), ScramError> {
    if !(ITERATIONS_MIN..=ITERATIONS_MAX).contains(&iterations) {
        return Err(ScramError::Iterations);
    }
    if !(1..=SALT_BYTES_MAX).contains(&salt.len()) {
        return Err(ScramError::Salt);
    }
    Ok(())
}

fn client_key(mechanism: Mechanism, salted_password: &[u8]) -> Vec<u8> {
    mechanism.hmac(salted_password, b"Client Key")
}

fn xor(left: &[u8], right: &[u8]) -> Vec<u8> {
    left.iter().zip(right).map(|(left, right)| left ^ right).collect()
}

fn text_of(message: &[u8]) -> Result<&str, ScramError> {
    if message.len() > MESSAGE_BYTES_MAX {
        return Err(ScramError::Malformed);
    }
    str::from_utf8(message).map_err(|_| ScramError::Malformed)
}

/// Returns the value of the next attribute, which must begin with `prefix`, such as `r=`.
fn attribute<'a>(
    attributes: &mut impl Iterator<Item = &'a str>,
    prefix: &str,
) -> Result<&'a str, ScramError> {
    attributes.next().and_then(|text| text.strip_prefix(prefix)).ok_or(ScramError::Malformed)
}

fn decode_base64(text: &str) -> Result<Vec<u8>, ScramError> {
    BASE64.decode(text).map_err(|_| ScramError::Malformed)
}

/// Turns random bytes into a nonce. The nonce has only letters and digits, since some clients cannot parse other
/// characters.
fn nonce_of(random: &[u8]) -> String {
    random.iter().map(|byte| format!("{byte:02x}")).collect()
}
