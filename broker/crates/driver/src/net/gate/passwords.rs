//! Caches verified SASL PLAIN passwords, so that a client's later connections skip PBKDF2.

use std::collections::{HashSet, VecDeque};

use corelog_base::io::verify::{PasswordCheck, Verdict};
use corelog_keys::random_bytes;
use corelog_protocol::scram::Verifier;
use corelog_protocol::secret::{ExposeSecret, Secret};

/// The most passwords that are cached. At the limit, a new password replaces the oldest.
const PASSWORDS_MAX: usize = 4_096;

/// A keyed hash that covers both a password and the verifier that the password matches.
type Fingerprint = [u8; 32];

/// A cache of successful password checks. Entries never go stale, because each check supplies the user's current
/// verifiers.
pub struct KnownPasswords {
    /// The hash key. It is random for each process, so that lookup timing reveals nothing about a password.
    key: Secret,
    known: HashSet<Fingerprint>,
    /// The cached fingerprints, oldest first.
    order: VecDeque<Fingerprint>,
}

impl KnownPasswords {
    pub fn new() -> Self {
        Self { key: Secret::new(random_bytes()), known: HashSet::new(), order: VecDeque::new() }
    }

    /// Returns the same verdict as [`PasswordCheck::run`].
    pub fn verify(&mut self, check: &PasswordCheck) -> Verdict {
        if let Some(verifier) = self.find(check) {
            return Verdict::Password { verifier };
        }
        let verdict = check.run();
        if let Verdict::Password { verifier } = verdict
            && let Some(verifier) = check.verifiers.get(verifier)
        {
            self.remember(self.fingerprint(check, verifier));
        }
        verdict
    }

    /// Returns the index of the verifier that the password has matched before.
    fn find(&self, check: &PasswordCheck) -> Option<usize> {
        check
            .verifiers
            .iter()
            .position(|verifier| self.known.contains(&self.fingerprint(check, verifier)))
    }

    fn remember(&mut self, fingerprint: Fingerprint) {
        if self.order.len() == PASSWORDS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.known.remove(&oldest);
        }
        self.known.insert(fingerprint);
        self.order.push_back(fingerprint);
    }

    fn fingerprint(&self, check: &PasswordCheck, verifier: &Verifier) -> Fingerprint {
        self.key.derive(&[
            check.mechanism.name().as_bytes(),
            &verifier.salt,
            &verifier.iterations.to_le_bytes(),
            &verifier.stored_key,
            &verifier.server_key,
            check.password.expose_secret(),
        ])
    }
}

#[cfg(test)]
mod tests {
    use corelog_protocol::scram::{ITERATIONS_MIN, Mechanism};

    use super::*;

    #[test]
    fn password_is_known_only_after_a_success_and_only_with_its_verifier() {
        let mechanism = Mechanism::Sha256;
        let [old, new] = [b"old", b"new"]
            .map(|password| Verifier::from_password(mechanism, password, &[1; 16], ITERATIONS_MIN));
        let check = |password: &[u8], verifiers: &[&Verifier]| PasswordCheck {
            password: password.to_vec().into(),
            mechanism,
            verifiers: verifiers.iter().copied().cloned().collect(),
        };
        let mut passwords = KnownPasswords::new();
        assert!(matches!(passwords.verify(&check(b"guess", &[&old])), Verdict::Refused { .. }));
        assert_eq!(passwords.find(&check(b"old", &[&old])), None);
        assert_eq!(passwords.verify(&check(b"old", &[&old])), Verdict::Password { verifier: 0 });
        assert_eq!(passwords.find(&check(b"guess", &[&old])), None);
        assert_eq!(passwords.find(&check(b"old", &[&new, &old])), Some(1), "during a rotation");
        assert!(matches!(passwords.verify(&check(b"old", &[&new])), Verdict::Refused { .. }));

        for number in 0..PASSWORDS_MAX {
            passwords.remember(passwords.key.derive(&[&number.to_le_bytes()]));
        }
        assert_eq!(passwords.find(&check(b"old", &[&old])), None);
        assert_eq!(passwords.known.len(), PASSWORDS_MAX);
    }
}
