//! A decoy verifier that stands in for an unknown user. No password matches the decoy.
//!
//! SCRAM reveals the salt and iteration count to any unauthenticated client, and each tool that sets passwords has its
//! own conventions for both. A decoy therefore imitates the salt format and iteration count of a real verifier, which
//! is called its model. As a result, every real user looks the same as many unknown names.

use corelog_base::io::random::Random;
use corelog_base::io::time::Wall;
use corelog_base::io::verify::PasswordCheck;
use corelog_protocol::scram::{ITERATIONS_MIN, Mechanism, SALT_BYTES, Verifier};
use corelog_protocol::secret::Secret;

use super::{AccessTable, CredentialId, Credentials};

/// At most this many users can serve as models. The limit bounds the work that an unauthenticated client can cause.
const MODELS_MAX: usize = 1_024;

/// Kafka's Java tools generate a salt by writing a random number in base 36.
const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// The leading digits of a base-36 salt from Kafka's Java tools are not uniformly distributed, so a decoy copies this
/// many digits from its model's salt.
const COPIED_DIGITS: usize = 2;

/// A verifier that a login is checked against.
pub struct Candidate {
    /// The id of the verifier's credential. `None` for a decoy verifier.
    pub id: Option<CredentialId>,
    pub verifier: Verifier,
}

/// Returns the verifiers to check the user's password against, starting with the current one. The list is never empty.
pub fn candidates(
    secret: &Secret,
    access: &AccessTable,
    now: Wall,
    mechanism: Mechanism,
    user: &str,
) -> Vec<Candidate> {
    // Compute the decoy for a known user too, so that known and unknown users take the same time.
    let decoy = false_verifier(secret, access, now, mechanism, user);
    let accepted = access.credentials(user).into_iter().flat_map(|it| it.accepted(mechanism, now));
    let mut candidates: Vec<_> =
        accepted.map(|it| Candidate { id: Some(it.id), verifier: it.verifier.clone() }).collect();
    if candidates.is_empty() {
        candidates.push(Candidate { id: None, verifier: decoy });
    }
    candidates
}

/// Prepares the check of a plaintext password. Also returns the credential id of each of its verifiers but a decoy.
pub fn password_check(
    secret: &Secret,
    access: &AccessTable,
    now: Wall,
    user: &str,
    password: &[u8],
) -> (PasswordCheck, Vec<CredentialId>) {
    let mechanism = plain_mechanism(secret, access, now, user);
    let candidates = candidates(secret, access, now, mechanism, user);
    let credentials = candidates.iter().filter_map(|candidate| candidate.id).collect();
    let verifiers = candidates.into_iter().map(|candidate| candidate.verifier).collect();
    (PasswordCheck { password: password.to_vec().into(), mechanism, verifiers }, credentials)
}

/// Returns the decoy verifier for a name. Like a real verifier, the decoy is the same on all brokers and after a
/// restart.
fn false_verifier(
    secret: &Secret,
    access: &AccessTable,
    now: Wall,
    mechanism: Mechanism,
    user: &str,
) -> Verifier {
    let model = model_of(secret, access, user, |credentials| {
        Some(&credentials.accepted(mechanism, now).next()?.verifier)
    });
    let block = |number: u8| {
        secret.derive(&[b"salt", mechanism.name().as_bytes(), user.as_bytes(), &[number]])
    };
    let salt_bytes = model.map_or(SALT_BYTES, |model| model.salt.len());
    let mut salt: Vec<u8> = (0..=u8::MAX).flat_map(block).take(salt_bytes).collect();
    if let Some(model) = model.filter(|model| model.salt.iter().all(|byte| DIGITS.contains(byte))) {
        for (index, (byte, real)) in salt.iter_mut().zip(&model.salt).enumerate() {
            let digit = DIGITS[usize::from(*byte) % DIGITS.len()];
            *byte = if index < COPIED_DIGITS { *real } else { digit };
        }
    }
    let key = vec![0; mechanism.key_bytes()];
    let iterations = model.map_or(ITERATIONS_MIN, |model| model.iterations);
    Verifier { salt, iterations, stored_key: key.clone(), server_key: key }
}

/// The mechanism whose verifier checks a PLAIN password, since Kafka's tools can give a user only one. The mechanisms
/// differ in their cost, so an unknown user gets that of its model.
fn plain_mechanism(secret: &Secret, access: &AccessTable, now: Wall, user: &str) -> Mechanism {
    let first_of = |credentials: &Credentials| {
        Mechanism::ALL
            .into_iter()
            .find(|mechanism| credentials.accepted(*mechanism, now).next().is_some())
    };
    let of_model = model_of(secret, access, user, first_of);
    access.credentials(user).and_then(first_of).or(of_model).unwrap_or(Mechanism::Sha256)
}

/// Chooses the model by rendezvous hashing, among the users for which `select` returns something. Adding or deleting a
/// user then changes the model for only a few names.
fn model_of<'a, T>(
    secret: &Secret,
    access: &'a AccessTable,
    user: &str,
    select: impl Fn(&'a Credentials) -> Option<T>,
) -> Option<T> {
    let mix = |hash: u64, byte: u8| Random::new(hash ^ u64::from(byte)).next_u64();
    let seed = secret.derive(&[b"model", user.as_bytes()]).into_iter().fold(0, mix);
    let users = access.users().take(MODELS_MAX);
    let models = users.filter_map(|(name, credentials)| {
        Some((name.bytes().fold(seed, mix), select(credentials)?))
    });
    models.max_by_key(|(rank, _)| *rank).map(|(_, selected)| selected)
}
