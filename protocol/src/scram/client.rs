//! The client's side of SCRAM.

use std::fmt;

use base64::Engine;
use subtle::ConstantTimeEq;

use super::{
    BASE64, Mechanism, SaltedPassword, ScramError, attribute, check_parameters, client_key,
    decode_base64, nonce_of, text_of, xor,
};
use crate::sasl::escape_name;

/// The GS2 header for a login without channel binding and without an authorization id.
const HEADER: &str = "n,,";

/// The client-side state of one login.
#[derive(Clone)]
pub struct ClientExchange {
    mechanism: Mechanism,
    state: State,
}

#[derive(Clone)]
enum State {
    AwaitingChallenge {
        nonce: String,
        /// The first message without its header.
        first_bare: String,
    },
    AwaitingProof {
        server_signature: Vec<u8>,
    },
}

impl ClientExchange {
    /// Returns the exchange and its first message. `random` must be at least 16 unpredictable bytes, fresh for each
    /// exchange.
    #[must_use]
    pub fn start(mechanism: Mechanism, user: &str, random: &[u8]) -> (Self, Vec<u8>) {
        Self::with_nonce(mechanism, user, nonce_of(random))
    }

    pub(super) fn with_nonce(mechanism: Mechanism, user: &str, nonce: String) -> (Self, Vec<u8>) {
        let first_bare = format!("n={},r={nonce}", escape_name(user));
        let first = format!("{HEADER}{first_bare}").into_bytes();
        (Self { mechanism, state: State::AwaitingChallenge { nonce, first_bare } }, first)
    }

    /// Responds to the server's challenge with the client's proof.
    ///
    /// `cached` must have been derived from `password`. If `cached` is empty or its parameters differ from the
    /// challenge's, this function runs PBKDF2 and stores the result in `cached`.
    pub fn respond(
        &mut self,
        challenge: &[u8],
        password: &[u8],
        cached: &mut Option<SaltedPassword>,
    ) -> Result<Vec<u8>, ScramError> {
        let State::AwaitingChallenge { nonce, first_bare } = &self.state else {
            return Err(ScramError::Malformed);
        };
        let (mechanism, challenge) = (self.mechanism, text_of(challenge)?);
        let attributes = &mut challenge.split(',');
        let both_nonces = attribute(attributes, "r=")?;
        let salt = decode_base64(attribute(attributes, "s=")?)?;
        let iterations =
            attribute(attributes, "i=")?.parse().map_err(|_| ScramError::Iterations)?;
        if both_nonces.strip_prefix(nonce.as_str()).is_none_or(str::is_empty) {
            return Err(ScramError::Nonce);
        }
        check_parameters(&salt, iterations)?;

        cached.take_if(|old| {
            (old.mechanism, &old.salt, old.iterations) != (mechanism, &salt, iterations)
        });
        let salted = cached
            .get_or_insert_with(|| SaltedPassword::derive(mechanism, password, &salt, iterations));
        let verifier = salted.verifier();
        let without_proof = format!("c={},r={both_nonces}", BASE64.encode(HEADER));
        let transcript = format!("{first_bare},{challenge},{without_proof}");
        let signature = mechanism.hmac(&verifier.stored_key, transcript.as_bytes());
        let proof = xor(&client_key(mechanism, salted.expose()), &signature);
        let server_signature = mechanism.hmac(&verifier.server_key, transcript.as_bytes());
        self.state = State::AwaitingProof { server_signature };
        Ok(format!("{without_proof},p={}", BASE64.encode(proof)).into_bytes())
    }

    /// Checks the server's last message. Also fails if the server skipped its challenge.
    pub fn finish(&self, proof: &[u8]) -> Result<(), ScramError> {
        let State::AwaitingProof { server_signature } = &self.state else {
            return Err(ScramError::ServerProof);
        };
        let received = text_of(proof)
            .and_then(|text| attribute(&mut text.split(','), "v="))
            .and_then(decode_base64);
        match received {
            Ok(received) if bool::from(received.ct_eq(server_signature)) => Ok(()),
            _ => Err(ScramError::ServerProof),
        }
    }
}

impl fmt::Debug for ClientExchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientExchange").field("mechanism", &self.mechanism).finish_non_exhaustive()
    }
}
