//! The cluster key, and everything that a broker derives from it, plus the other credentials that a broker checks.
//!
//! A [`ClusterKey`] is a cluster's only secret file. It contains a certificate authority (CA), which each broker uses
//! to issue its own certificates in memory. A [`Keyring`] holds these certificates for a running broker, as rustls
//! configurations. This crate accepts no connections and runs no threads: the driver does both.
//!
//! | To read about | see |
//! | --- | --- |
//! | the key file and its rotation | `cluster_key`, `key_file` |
//! | the certificates that are issued | `authority` |
//! | what each port offers and accepts | `tls` |
//! | the CAs and revocation lists for clients | `client_trust` |
//! | renewal, and files that change | `keyring`, `watched` |
//! | tokens from an identity provider | `token`, `key_source` |

mod authority;
mod certificate;
mod client_trust;
mod cluster_key;
mod error;
mod files;
mod key_file;
mod key_source;
mod keyring;
mod subject;
pub mod testing;
#[cfg(test)]
mod tests;
mod tls;
mod token;
mod watched;

pub use certificate::{Expiry, IdentifyError};
pub use cluster_key::{AdminVerifiers, ClusterKey, Identity, RotationStep};
pub use corelog_base::io::connection::KeyHolder;
pub use error::KeyError;
pub use files::replace_file;
pub use key_source::{Download, KeySetLocation, TokenSettings};
pub use keyring::{ClientAuthority, Keyring, KeyringSettings, OwnCertificate, TrustVersions};
pub use tls::{ALPN_CLIENT, ALPN_KEY, Port};
pub use token::{KeySet, TokenError, VerifiedToken};

/// Returns bytes from the operating system's random number generator.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the operating system has random bytes");
    bytes
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
