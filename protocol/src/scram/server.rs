//! The server's side of SCRAM. It needs only a few hashes, so it can run in a shard's step.

use base64::Engine;
use subtle::ConstantTimeEq;

use super::{
    BASE64, Mechanism, ScramError, Verifier, attribute, decode_base64, nonce_of, text_of, xor,
};
use crate::sasl::{Gs2Header, unescape_name};

/// The first message of a client.
#[derive(Clone, Debug)]
pub struct ClientFirst {
    user: String,
    nonce: String,
    header: String,
    /// The message without its header.
    bare: String,
}

impl ClientFirst {
    /// Reads the message. Optional extensions are ignored; a mandatory one (`m=`) is refused.
    pub fn parse(message: &[u8]) -> Result<Self, ScramError> {
        let header = Gs2Header::parse(text_of(message)?).ok_or(ScramError::Malformed)?;
        let attributes = &mut header.rest.split(',');
        let user = unescape_name(attribute(attributes, "n=")?).ok_or(ScramError::Malformed)?;
        let nonce = attribute(attributes, "r=")?;
        if nonce.is_empty() || !nonce.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(ScramError::Malformed);
        }
        if header.authorization_id.is_some_and(|id| id != user) {
            return Err(ScramError::AuthorizationId);
        }
        Ok(Self { user, nonce: nonce.into(), header: header.text.into(), bare: header.rest.into() })
    }

    /// The name that the client claims. It may be any text.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }
}

/// The server-side state of one login, between the challenge and the client's proof.
#[derive(Clone, Debug)]
pub struct ServerExchange {
    mechanism: Mechanism,
    first: ClientFirst,
    both_nonces: String,
    challenge: String,
}

impl ServerExchange {
    /// Starts an exchange with the user's salt and iterations. `random` must be at least 16 unpredictable bytes, fresh
    /// for each exchange.
    #[must_use]
    pub fn start(
        mechanism: Mechanism,
        first: ClientFirst,
        salt: &[u8],
        iterations: u32,
        random: &[u8],
    ) -> Self {
        Self::with_nonce(mechanism, first, salt, iterations, &nonce_of(random))
    }

    pub(super) fn with_nonce(
        mechanism: Mechanism,
        first: ClientFirst,
        salt: &[u8],
        iterations: u32,
        server_nonce: &str,
    ) -> Self {
        let both_nonces = format!("{}{server_nonce}", first.nonce);
        let challenge = challenge_of(&both_nonces, salt, iterations);
        Self { mechanism, first, both_nonces, challenge }
    }

    /// The hash function of this exchange.
    #[must_use]
    pub fn mechanism(&self) -> Mechanism {
        self.mechanism
    }

    /// The name that the client claims.
    #[must_use]
    pub fn user(&self) -> &str {
        self.first.user()
    }

    /// The server's first message.
    #[must_use]
    pub fn challenge(&self) -> &[u8] {
        self.challenge.as_bytes()
    }

    /// Whether the challenge used this verifier's salt and iteration count. If not, no proof can match the verifier.
    #[must_use]
    pub fn has_salt_of(&self, verifier: &Verifier) -> bool {
        self.challenge == challenge_of(&self.both_nonces, &verifier.salt, verifier.iterations)
    }

    /// Checks the client's last message against a verifier, and returns the server's last message.
    ///
    /// While a password is being rotated, the caller tries both the old and the new verifier.
    pub fn finish(&self, response: &[u8], verifier: &Verifier) -> Result<Vec<u8>, ScramError> {
        let (without_proof, proof) =
            text_of(response)?.rsplit_once(",p=").ok_or(ScramError::Malformed)?;
        let attributes = &mut without_proof.split(',');
        if decode_base64(attribute(attributes, "c=")?)? != self.first.header.as_bytes() {
            return Err(ScramError::ChannelBinding);
        }
        if !self.is_own_nonce(attribute(attributes, "r=")?) {
            return Err(ScramError::Nonce);
        }
        let (mechanism, proof) = (self.mechanism, decode_base64(proof)?);
        if proof.len() != mechanism.key_bytes() {
            return Err(ScramError::Malformed);
        }
        let transcript = format!("{},{},{without_proof}", self.first.bare, self.challenge);
        let signature = mechanism.hmac(&verifier.stored_key, transcript.as_bytes());
        let stored_key = mechanism.hash(&xor(&proof, &signature));
        if !bool::from(stored_key.ct_eq(&verifier.stored_key)) {
            return Err(ScramError::ClientProof);
        }
        let server_signature = mechanism.hmac(&verifier.server_key, transcript.as_bytes());
        Ok(format!("v={}", BASE64.encode(server_signature)).into_bytes())
    }

    /// Whether the nonce in the client's last message belongs to this exchange. librdkafka before 2.6.1 (and therefore
    /// Debian's kcat) sends its own nonce a second time, followed by the nonce from the challenge. That is safe to
    /// accept: the server's fresh nonce is still there, and the proof covers the bytes as they were sent.
    fn is_own_nonce(&self, nonce: &str) -> bool {
        nonce == self.both_nonces
            || nonce.strip_prefix(self.first.nonce.as_str()) == Some(self.both_nonces.as_str())
    }
}

fn challenge_of(both_nonces: &str, salt: &[u8], iterations: u32) -> String {
    format!("r={both_nonces},s={},i={iterations}", BASE64.encode(salt))
}
