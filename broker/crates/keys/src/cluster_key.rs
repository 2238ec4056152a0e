//! [`ClusterKey`]: a cluster's only secret, and its three-step rotation. The file format is in `key_file.rs`.

use std::fmt;
use std::path::Path;
use std::time::SystemTime;

use aws_lc_rs::digest;
use corelog_base::io::connection::KeyHolder;
use corelog_protocol::scram::{ITERATIONS_MIN, Mechanism, SALT_BYTES, Verifier};
use corelog_protocol::secret::{ExposeSecret, Secret, SecretSlice, SecretString};

use crate::authority::{Authority, Root};
use crate::{KeyError, files, hex, key_file, random_bytes};

/// The content of `cluster.key`. Every holder is fully trusted: it can act as any broker, and as the superuser.
pub struct ClusterKey {
    pub(crate) server_name: String,
    /// The cluster secret. It has 32 bytes, and rotation does not change it.
    pub(crate) secret: SecretSlice<u8>,
    pub(crate) first_admin: AdminVerifiers,
    /// The CA that signs all certificates.
    pub(crate) authority: Authority,
    pub(crate) rotation: Rotation,
}

/// The second CA that is trusted during a rotation.
pub(crate) enum Rotation {
    None,
    /// The new CA does not sign anything yet, because some brokers and clients may not know it.
    Next(Box<Authority>),
    /// The old CA no longer signs anything, but some brokers may still present certificates that it issued.
    Previous(Root),
}

/// The step that [`ClusterKey::rotate`] performed. All brokers must have the resulting key before the next step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RotationStep {
    /// A new CA is trusted alongside the old one.
    TrustNew,
    /// The new CA signs, and the old one is still trusted.
    SignWithNew,
    /// The old CA has been removed.
    DropOld,
}

/// A cluster's first admin user. The key stores the user's password verifiers, never the password.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AdminVerifiers {
    /// The name, without `User:`.
    pub user: String,
    pub sha256: Verifier,
    pub sha512: Verifier,
}

/// A key holder's certificate, with everything needed to connect to a broker.
#[derive(Clone, Debug)]
pub struct Identity {
    pub certificate_pem: String,
    pub key_pem: SecretString,
    /// The CAs used to verify the brokers.
    pub authorities_pem: String,
    /// The name in the certificate of every broker.
    pub server_name: String,
}

impl ClusterKey {
    /// Creates the key of a new cluster, whose first admin is `user` with this `password`.
    ///
    /// # Errors
    /// If the cryptographic library fails.
    pub fn generate(user: &str, password: &SecretString) -> Result<Self, KeyError> {
        let verifier = |mechanism| {
            let salt = random_bytes::<SALT_BYTES>();
            Verifier::from_password(
                mechanism,
                password.expose_secret().as_bytes(),
                &salt,
                ITERATIONS_MIN,
            )
        };
        Ok(Self {
            // `.internal` is reserved, so no DNS server resolves this name.
            server_name: format!("c{}.corelog.internal", hex(&random_bytes::<8>())),
            secret: random_bytes::<32>().to_vec().into(),
            first_admin: AdminVerifiers {
                user: user.to_owned(),
                sha256: verifier(Mechanism::Sha256),
                sha512: verifier(Mechanism::Sha512),
            },
            authority: Authority::generate(SystemTime::now())?,
            rotation: Rotation::None,
        })
    }

    /// Reads a key from its file.
    ///
    /// # Errors
    /// If the file cannot be read, or is not a cluster key.
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        Self::parse(path, files::read(path)?.expose_secret())
    }

    /// Parses the `content` of a file. `path` is used only in error messages.
    ///
    /// # Errors
    /// If the content is not a cluster key.
    pub fn parse(path: &Path, content: &[u8]) -> Result<Self, KeyError> {
        key_file::decode(content).map_err(|reason| {
            let fix = "copy the file that `corelogd init` wrote";
            KeyError::content(path, format!("is not a cluster key ({reason}): {fix}"))
        })
    }

    /// Writes the key, as [`replace_file`](crate::replace_file) does.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), KeyError> {
        files::replace_file(path, key_file::encode(self).expose_secret().as_bytes())
    }

    /// The name that clients verify. It is the same for all brokers, regardless of their addresses.
    pub fn server_name(&self) -> &str {
        &self.server_name
    }

    /// The certificates of the trusted CAs: one, or two during a rotation. They are not secret.
    pub fn authorities_pem(&self) -> String {
        self.roots().map(|root| root.pem.as_str()).collect()
    }

    /// The user that a new cluster starts with.
    pub fn first_admin(&self) -> &AdminVerifiers {
        &self.first_admin
    }

    /// A secret shared by all brokers. Rotation does not change it.
    pub fn cluster_secret(&self) -> Secret {
        Secret::new(self.secret.expose_secret().try_into().expect("checked when the key is parsed"))
    }

    /// Issues a certificate that proves that its `holder` has this key. The certificate should never be written to a
    /// file.
    ///
    /// # Errors
    /// If the cryptographic library fails.
    pub fn issue(&self, holder: KeyHolder) -> Result<Identity, KeyError> {
        let issued = self.authority.issue_for_holder(holder, &self.server_name)?;
        Ok(Identity {
            certificate_pem: issued.certificate.pem(),
            key_pem: issued.key.serialize_pem().into(),
            authorities_pem: self.authorities_pem(),
            server_name: self.server_name.clone(),
        })
    }

    /// Performs the next step of a rotation. Brokers whose keys are at most one step apart trust each other.
    ///
    /// # Errors
    /// If the cryptographic library fails.
    pub fn rotate(&mut self) -> Result<RotationStep, KeyError> {
        match std::mem::replace(&mut self.rotation, Rotation::None) {
            Rotation::None => {
                self.rotation = Rotation::Next(Box::new(Authority::generate(SystemTime::now())?));
                Ok(RotationStep::TrustNew)
            }
            Rotation::Next(next) => {
                let previous = std::mem::replace(&mut self.authority, *next);
                self.rotation = Rotation::Previous(previous.root().clone());
                Ok(RotationStep::SignWithNew)
            }
            Rotation::Previous(_) => Ok(RotationStep::DropOld),
        }
    }

    /// The hex-encoded SHA-256 of the trusted CAs. It is public, and changes with each rotation step.
    pub fn fingerprint(&self) -> String {
        let hash = digest::digest(&digest::SHA256, self.authorities_pem().as_bytes());
        hex(hash.as_ref())
    }

    /// The trusted CAs, starting with the one that signs.
    pub(crate) fn roots(&self) -> impl Iterator<Item = &Root> {
        let second = match &self.rotation {
            Rotation::None => None,
            Rotation::Next(next) => Some(next.root()),
            Rotation::Previous(previous) => Some(previous),
        };
        [self.authority.root()].into_iter().chain(second)
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterKey").field("server_name", &self.server_name).finish_non_exhaustive()
    }
}
