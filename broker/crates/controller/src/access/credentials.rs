//! The verifiers of one user.

use corelog_base::codec::{fields, values};
use corelog_base::io::time::Wall;
use corelog_protocol::message::{PasswordInfo, PasswordVerifier};
use corelog_protocol::scram::{Mechanism, Verifier};

use super::AccessError;

/// The expiry time of a credential that has not been replaced.
const NEVER: Wall = Wall(i64::MAX);

/// Identifies one verifier over the lifetime of a cluster. A user who is deleted and recreated gets new ids.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct CredentialId(pub u64);

/// The verifier of one password for one mechanism.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Credential {
    pub id: CredentialId,
    pub mechanism: Mechanism,
    pub verifier: Verifier,
    /// The credential is accepted before this time.
    valid_until: Wall,
}

/// The credentials of one user. Each mechanism has at most two: the current one and the previous one. The two share the
/// same salt and iteration count.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Credentials {
    /// The credentials, sorted by mechanism. The current credential comes before the previous one.
    list: Vec<Credential>,
}

impl Credential {
    pub(super) fn new(id: CredentialId, verifier: &PasswordVerifier) -> Self {
        let PasswordVerifier { mechanism, verifier } = verifier.clone();
        Self { id, mechanism, verifier, valid_until: NEVER }
    }

    fn is_current(&self) -> bool {
        self.valid_until == NEVER
    }

    fn has_salt_of(&self, other: &Self) -> bool {
        let (own, other) = (&self.verifier, &other.verifier);
        own.salt == other.salt && own.iterations == other.iterations
    }
}

impl Credentials {
    /// The credentials that a login with this mechanism may match now: the current one, followed by the previous one if
    /// it is still valid.
    pub fn accepted(&self, mechanism: Mechanism, now: Wall) -> impl Iterator<Item = &Credential> {
        self.of(mechanism).filter(move |credential| now < credential.valid_until)
    }

    /// Returns the time at which a credential expires. For a current credential, that time is `Wall(i64::MAX)`. Returns
    /// `None` if the user has no credential with this id.
    pub fn valid_until(&self, id: CredentialId) -> Option<Wall> {
        let found = self.list.iter().find(|credential| credential.id == id);
        found.map(|credential| credential.valid_until)
    }

    /// The public part of the credentials, for each mechanism.
    pub fn describe(&self, now: Wall) -> Vec<PasswordInfo> {
        let describe = |mechanism| {
            let mut accepted = self.accepted(mechanism, now);
            let current = &accepted.next()?.verifier;
            Some(PasswordInfo {
                mechanism,
                iterations: current.iterations,
                salt: current.salt.clone(),
                previous_until_ms: accepted.next().map(|previous| previous.valid_until.0),
            })
        };
        Mechanism::ALL.into_iter().filter_map(describe).collect()
    }

    fn of(&self, mechanism: Mechanism) -> impl Iterator<Item = &Credential> {
        self.list.iter().filter(move |credential| credential.mechanism == mechanism)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Makes this the only credential of its mechanism.
    pub(super) fn set(&mut self, credential: Credential) {
        self.remove(credential.mechanism);
        let at = self.list.partition_point(|other| other.mechanism < credential.mechanism);
        self.list.insert(at, credential);
    }

    /// Like [`Self::set`], for a request that covers only one mechanism. If the request replaces a password, the other
    /// mechanism's credentials are removed too, provided that their ids are at most `last_old`. Those credentials may
    /// have been derived from the old password, which may have leaked.
    ///
    /// If a user sets a password for one mechanism and then for the other, both credentials are kept, because the
    /// second request replaces nothing.
    pub(super) fn set_and_retire(&mut self, credential: Credential, last_old: CredentialId) {
        let current = self.of(credential.mechanism).next();
        // A retried request has the same verifier, and does not count as replacing the password.
        if current.is_some_and(|current| current.verifier != credential.verifier) {
            self.list.retain(|other| other.id > last_old);
        }
        self.set(credential);
    }

    /// Removes the credentials of a mechanism. Returns false if there were none.
    pub(super) fn remove(&mut self, mechanism: Mechanism) -> bool {
        let before = self.list.len();
        self.list.retain(|credential| credential.mechanism != mechanism);
        self.list.len() < before
    }

    /// Takes the current credentials from `before`, and adds them as previous credentials that expire at `until`.
    pub(super) fn keep_previous(&mut self, before: &Self, until: Wall) -> Result<(), AccessError> {
        let valid_until = until.min(Wall(NEVER.0 - 1));
        for previous in before.list.iter().filter(|credential| credential.is_current()) {
            let is_successor = |current: &Credential| {
                current.mechanism == previous.mechanism && current.has_salt_of(previous)
            };
            let at = self.list.iter().position(is_successor).ok_or(AccessError::OtherSalt)?;
            self.list.insert(at + 1, Credential { valid_until, ..previous.clone() });
        }
        Ok(())
    }

    /// Whether edits could have produced these credentials, given that no id is above `last`.
    pub(super) fn is_possible(&self, last: CredentialId) -> bool {
        let is_valid = |credential: &Credential| {
            credential.id <= last && credential.verifier.check(credential.mechanism).is_ok()
        };
        let is_in_order = |of_mechanism: &[Credential]| match of_mechanism {
            [current] => current.is_current(),
            [current, previous] => {
                current.is_current() && !previous.is_current() && current.has_salt_of(previous)
            }
            _ => false,
        };
        !self.is_empty()
            && self.list.iter().all(is_valid)
            && self.list.is_sorted_by_key(|credential| credential.mechanism)
            && self.list.chunk_by(|one, next| one.mechanism == next.mechanism).all(is_in_order)
    }
}

values! {
    CredentialId: |writer, id| writer.u64(id.0), |reader| reader.u64().map(Self);
}
fields!(Credential { id, mechanism, verifier, valid_until });
fields!(Credentials { list });
