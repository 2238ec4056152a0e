//! Fuzzes tokens, an identity provider's key set, and the cluster key file.
//!
//! This target needs the C cryptography library, which takes minutes to build, so it is behind the `keys` feature.

use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use corelog_keys::testing::TestIssuer;
use corelog_keys::{ClusterKey, KeySet};

static PROVIDER: LazyLock<(TestIssuer, KeySet)> = LazyLock::new(|| {
    let issuer = TestIssuer::generate("a");
    let keys = KeySet::parse(issuer.key_set().as_bytes()).expect("a key set");
    (issuer, keys)
});

fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

/// Parses the input as a token, a header, claims, a key set and a cluster key, one after the other.
pub fn run(input: &[u8]) {
    let (issuer, keys) = &*PROVIDER;
    let verify = |keys: &KeySet, token: &[u8]| {
        keys.verify(token, TestIssuer::ISSUER, TestIssuer::AUDIENCE, now())
    };
    assert!(verify(keys, input).is_err(), "the provider has not signed the input");
    _ = verify(keys, issuer.sign_bytes(input, CLAIMS).as_bytes());
    if let Ok(token) = verify(keys, issuer.sign_bytes(HEADER, input).as_bytes()) {
        assert!(!token.subject.is_empty() && token.expires_at >= now());
    }
    if let Ok(foreign) = KeySet::parse(input) {
        let token = issuer.sign_bytes(HEADER, CLAIMS);
        assert!(
            verify(&foreign, token.as_bytes()).is_err(),
            "the input cannot have the provider's key"
        );
    }
    _ = ClusterKey::parse(Path::new("cluster.key"), input);
}

const HEADER: &[u8] = br#"{"alg":"ES256","typ":"JWT","kid":"a"}"#;
const CLAIMS: &[u8] =
    br#"{"iss":"https://login.example.org","aud":["corelog"],"sub":"shop","exp":1900000000,"nbf":1.5}"#;

/// One input of each kind. Their keys are not the provider's.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let stranger = TestIssuer::generate("a");
    let key_file =
        "format = 1\nserver_name = 'a'\nsecret = ''\n[authority]\ncertificate = ''\nkey = ''\n";
    vec![
        HEADER.to_vec(),
        CLAIMS.to_vec(),
        stranger.sign_bytes(HEADER, CLAIMS).into(),
        stranger.key_set().into(),
        key_file.into(),
    ]
}
