//! Types for secrets. They have no `Display`, their `Debug` shows nothing, and their memory is zeroed when it is freed.

use hmac::{Hmac, KeyInit, Mac};
pub use secrecy::{ExposeSecret, SecretSlice, SecretString};
use sha2::Sha256;

/// A random key, from which pure code derives values that an attacker cannot predict, such as nonces.
#[derive(Clone, Debug)]
pub struct Secret(SecretSlice<u8>);

impl Secret {
    /// Wraps random bytes. Outside of tests they must come from the operating system.
    #[must_use]
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(bytes.to_vec().into())
    }

    /// Returns the HMAC-SHA-256 of `parts`. The first part should name the purpose, so that two uses never share a value.
    #[must_use]
    pub fn derive(&self, parts: &[&[u8]]) -> [u8; 32] {
        let mut mac = Hmac::<Sha256>::new_from_slice(self.0.expose_secret())
            .expect("HMAC takes a key of any length");
        for part in parts {
            // The length prefix distinguishes "ab", "c" from "a", "bc".
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part);
        }
        mac.finalize().into_bytes().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_value_depends_on_the_key_and_on_the_boundaries_of_parts() {
        let secret = Secret::new([7; 32]);
        let value = secret.derive(&[b"ab", b"c"]);
        assert_eq!(value, secret.derive(&[b"ab", b"c"]));
        assert_ne!(value, secret.derive(&[b"a", b"bc"]));
        assert_ne!(value, Secret::new([8; 32]).derive(&[b"ab", b"c"]));
        assert!(!format!("{secret:?}").contains('7'));
    }
}
