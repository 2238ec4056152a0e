//! [`KeySet`]: the public keys of an identity provider, and the verification of its JSON Web Tokens.
//!
//! The key decides which algorithms are possible, and the token only chooses among those. A key or URL embedded in a
//! token is never used.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyAlgorithm, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use serde::Deserialize;

/// Maximum number of keys tried for one token. There is only one candidate key, unless the token or a key has no id.
const CANDIDATES_MAX: usize = 4;

/// How far the issuer's clock may be ahead, in seconds. This does not extend a token's lifetime.
const CLOCK_LEEWAY_SECONDS: f64 = 60.0;

/// The end of the year 9999. A later expiry is clamped to this.
const EXPIRY_SECONDS_MAX: f64 = 253_402_300_799.0;

/// A token that the identity provider has issued for this cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifiedToken {
    /// The `sub` claim.
    pub subject: String,
    /// The `exp` claim.
    pub expires_at: SystemTime,
}

/// Why a token was rejected. No message contains any part of the token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TokenError {
    #[error("this broker accepts no tokens: set `oauth.keys`")]
    NotConfigured,
    #[error("the token is not a signed JSON Web Token")]
    Malformed,
    #[error("the token's algorithm is not RS256, PS256, ES256 or EdDSA")]
    Algorithm,
    #[error("`oauth.keys` has no key for the token's `kid` and algorithm")]
    UnknownKey,
    /// The token's key is not known yet, but the identity provider may have it. The client should try again.
    #[error("the token's key is not known yet: the keys are being fetched")]
    KeyPending,
    #[error("the token's signature is invalid")]
    Signature,
    #[error("the token's `iss` is not `oauth.issuer`")]
    Issuer,
    #[error("the token's `aud` does not include `oauth.audience`")]
    Audience,
    #[error("the token's `iss`, `aud`, `sub` or `exp` is missing, or a claim has a wrong type")]
    Claims,
    #[error("the token has expired")]
    Expired,
    #[error("the token's `nbf` is in the future")]
    NotYetValid,
}

impl TokenError {
    /// Whether the same token may be accepted in a moment.
    pub fn is_temporary(self) -> bool {
        self == Self::KeyPending
    }
}

/// The usable keys of a JSON Web Key Set.
#[derive(Debug, Default)]
pub struct KeySet(Vec<Key>);

#[derive(Debug)]
struct Key {
    id: Option<String>,
    algorithms: &'static [Algorithm],
    public: DecodingKey,
}

#[derive(Deserialize)]
struct Claims {
    iss: String,
    sub: String,
    exp: f64,
    nbf: Option<f64>,
}

impl KeySet {
    /// Parses a key set. Skips encryption keys, shared secrets, and keys for other algorithms.
    ///
    /// # Errors
    /// If `json` is not a key set, or no usable key remains.
    pub fn parse(json: &[u8]) -> Result<Self, &'static str> {
        #[derive(Deserialize)]
        struct Document {
            keys: Vec<serde_json::Value>,
        }
        let document: Document =
            serde_json::from_slice(json).map_err(|_| "it is not a JSON Web Key Set")?;
        let keys = document.keys.into_iter().filter_map(|key| serde_json::from_value(key).ok());
        let keys: Vec<Key> = keys.filter_map(Key::new).collect();
        if keys.is_empty() {
            return Err("it has no key for RS256, PS256, ES256 or EdDSA");
        }
        Ok(Self(keys))
    }

    /// Verifies that `token` is signed by one of these keys and that its claims are acceptable.
    ///
    /// # Errors
    /// If either check fails.
    pub fn verify(
        &self,
        token: &[u8],
        issuer: &str,
        audience: &str,
        now: SystemTime,
    ) -> Result<VerifiedToken, TokenError> {
        let header = jsonwebtoken::decode_header(token).map_err(|_| TokenError::Malformed)?;
        if !matches!(
            header.alg,
            Algorithm::RS256 | Algorithm::PS256 | Algorithm::ES256 | Algorithm::EdDSA
        ) {
            return Err(TokenError::Algorithm);
        }
        let mut validation = Validation::new(header.alg);
        // By default the library accepts a token without `iss` or `aud`.
        validation.set_required_spec_claims(&["iss", "aud", "sub", "exp"]);
        validation.set_audience(&[audience]);
        // Disable the library's expiry check, because the library would read the clock itself.
        validation.validate_exp = false;

        let candidates = self.0.iter().filter(|key| {
            let ids = key.id.as_ref().zip(header.kid.as_ref());
            key.algorithms.contains(&header.alg) && ids.is_none_or(|(own, wanted)| own == wanted)
        });
        let mut refusal = TokenError::UnknownKey;
        for key in candidates.take(CANDIDATES_MAX) {
            let error = match jsonwebtoken::decode::<Claims>(token, &key.public, &validation) {
                Ok(decoded) => return decoded.claims.check(issuer, now),
                Err(error) => error,
            };
            match error.kind() {
                ErrorKind::InvalidSignature => refusal = TokenError::Signature,
                ErrorKind::InvalidAudience => return Err(TokenError::Audience),
                ErrorKind::MissingRequiredClaim(_)
                | ErrorKind::InvalidClaimFormat(_)
                | ErrorKind::Json(_) => return Err(TokenError::Claims),
                _ => return Err(TokenError::Malformed),
            }
        }
        Err(refusal)
    }
}

impl Key {
    fn new(jwk: Jwk) -> Option<Self> {
        if jwk.common.public_key_use.as_ref().is_some_and(|usage| *usage != PublicKeyUse::Signature)
        {
            return None;
        }
        use AlgorithmParameters::{EllipticCurve as Ec, OctetKeyPair, RSA};
        let algorithms: &[Algorithm] = match (&jwk.algorithm, &jwk.common.key_algorithm) {
            (RSA(_), None) => &[Algorithm::RS256, Algorithm::PS256],
            (RSA(_), Some(KeyAlgorithm::RS256)) => &[Algorithm::RS256],
            (RSA(_), Some(KeyAlgorithm::PS256)) => &[Algorithm::PS256],
            (Ec(key), None | Some(KeyAlgorithm::ES256)) if key.curve == EllipticCurve::P256 => {
                &[Algorithm::ES256]
            }
            (OctetKeyPair(key), None | Some(KeyAlgorithm::EdDSA))
                if key.curve == EllipticCurve::Ed25519 =>
            {
                &[Algorithm::EdDSA]
            }
            _ => return None,
        };
        let public = DecodingKey::from_jwk(&jwk).ok()?;
        Some(Self { id: jwk.common.key_id, algorithms, public })
    }
}

impl Claims {
    fn check(self, issuer: &str, now: SystemTime) -> Result<VerifiedToken, TokenError> {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        if self.iss != issuer {
            return Err(TokenError::Issuer);
        }
        if self.sub.is_empty() {
            return Err(TokenError::Claims);
        }
        if self.exp <= now {
            return Err(TokenError::Expired);
        }
        if self.nbf.is_some_and(|start| start > now + CLOCK_LEEWAY_SECONDS) {
            return Err(TokenError::NotYetValid);
        }
        let end = Duration::try_from_secs_f64(self.exp.min(EXPIRY_SECONDS_MAX));
        let expires_at = UNIX_EPOCH + end.map_err(|_| TokenError::Claims)?;
        Ok(VerifiedToken { subject: self.sub, expires_at })
    }
}
