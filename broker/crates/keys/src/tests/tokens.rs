//! Tests token verification, and the sources of the verification keys.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use aws_lc_rs::rsa::{self, KeySize};
use aws_lc_rs::signature::{self, Ed25519KeyPair, KeyPair};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use corelog_object_store::download;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};

use super::*;
use crate::authority::DAY;
use crate::testing::{TestAuthority, TestIssuer};
use crate::{KeySet, KeySetLocation, TokenError, TokenSettings, VerifiedToken};

const NOW: u64 = 1_800_000_000;

fn claims() -> Value {
    json!({ "iss": TestIssuer::ISSUER, "aud": TestIssuer::AUDIENCE, "sub": "shop", "exp": NOW + 1 })
}

fn verify(key_set: &str, token: &str) -> Result<VerifiedToken, TokenError> {
    let (keys, now) =
        (KeySet::parse(key_set.as_bytes()).unwrap(), UNIX_EPOCH + Duration::from_secs(NOW));
    keys.verify(token.as_bytes(), TestIssuer::ISSUER, TestIssuer::AUDIENCE, now)
}

/// A token with valid claims, signed by `sign`.
fn token_with(header: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let message =
        format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(claims().to_string()));
    format!("{message}.{}", BASE64.encode(sign(message.as_bytes())))
}

#[test]
fn tokens_of_all_four_algorithms_are_accepted() {
    let (rsa, edwards) =
        (rsa::KeyPair::generate(KeySize::Rsa2048).unwrap(), Ed25519KeyPair::generate().unwrap());
    let public = rsa::PublicKeyComponents::<Vec<u8>>::from(rsa.public_key());
    let rsa_key =
        json!({ "kty": "RSA", "n": BASE64.encode(public.n), "e": BASE64.encode(public.e) });
    let edwards_key =
        json!({ "kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(edwards.public_key()) });
    let keys = json!({ "keys": [{ "kty": "unknown" }, rsa_key, edwards_key] }).to_string();
    let with_rsa = |name: &str, padding: &'static dyn signature::RsaEncoding| {
        token_with(&json!({ "alg": name }), |message| {
            let mut bytes = vec![0; rsa.public_modulus_len()];
            rsa.sign(padding, &aws_lc_rs::rand::SystemRandom::new(), message, &mut bytes).unwrap();
            bytes
        })
    };
    let accepted = Ok(VerifiedToken {
        subject: "shop".into(),
        expires_at: UNIX_EPOCH + Duration::from_secs(NOW + 1),
    });
    assert_eq!(verify(&keys, &with_rsa("RS256", &signature::RSA_PKCS1_SHA256)), accepted);
    assert_eq!(verify(&keys, &with_rsa("PS256", &signature::RSA_PSS_SHA256)), accepted);
    assert_eq!(
        verify(&keys, &with_rsa("RS512", &signature::RSA_PKCS1_SHA512)),
        Err(TokenError::Algorithm)
    );
    let token =
        token_with(&json!({ "alg": "EdDSA" }), |message| edwards.sign(message).as_ref().to_vec());
    assert_eq!(verify(&keys, &token), accepted);
    let issuer = TestIssuer::generate("a");
    assert_eq!(verify(&issuer.key_set(), &issuer.sign(&claims())), accepted);
}

/// `alg: none`, HS256 keyed with the public key, and a foreign key.
#[test]
fn token_without_the_providers_signature_is_refused() {
    let issuer = TestIssuer::generate("a");
    let keys = issuer.key_set();
    for name in ["none", "None", "NONE"] {
        let token = token_with(&json!({ "alg": name, "kid": "a" }), |_| Vec::new());
        assert_eq!(verify(&keys, &token), Err(TokenError::Malformed));
    }
    let unsigned = token_with(&json!({ "alg": "ES256", "kid": "a" }), |_| Vec::new());
    assert_eq!(verify(&keys, &unsigned), Err(TokenError::Signature));

    let public: Value = serde_json::from_str(&keys).unwrap();
    let coordinate = |name| BASE64.decode(public["keys"][0][name].as_str().unwrap()).unwrap();
    let point = [vec![4], coordinate("x"), coordinate("y")].concat();
    let secret = EncodingKey::from_secret(&point).unwrap();
    let token = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims(), &secret).unwrap();
    assert_eq!(verify(&keys, &token), Err(TokenError::Algorithm));
    assert!(KeySet::parse(br#"{"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}"#).is_err());

    assert_eq!(
        verify(&keys, &TestIssuer::generate("a").sign(&claims())),
        Err(TokenError::Signature)
    );
    assert_eq!(
        verify(&keys, &TestIssuer::generate("b").sign(&claims())),
        Err(TokenError::UnknownKey)
    );
    let foreign = Ed25519KeyPair::generate().unwrap();
    let embedded =
        json!({ "kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(foreign.public_key()) });
    let token = token_with(&json!({ "alg": "EdDSA", "jwk": embedded }), |message| {
        foreign.sign(message).as_ref().to_vec()
    });
    assert_eq!(verify(&keys, &token), Err(TokenError::UnknownKey));
}

/// A correctly signed token with a missing or wrong claim.
#[test]
fn token_with_a_missing_or_wrong_claim_is_refused() {
    let issuer = TestIssuer::generate("a");
    let with = |name: &str, value: Option<Value>| {
        let mut claims = claims();
        claims.as_object_mut().unwrap().remove(name);
        claims.as_object_mut().unwrap().extend(value.map(|value| (name.to_owned(), value)));
        verify(&issuer.key_set(), &issuer.sign(&claims)).map(drop)
    };
    for name in ["iss", "aud", "exp", "sub"] {
        for value in [None, Some(Value::Null), Some(json!(true)), Some(json!({}))] {
            assert_eq!(with(name, value), Err(TokenError::Claims), "{name}");
        }
    }
    for (name, value, expected) in [
        ("iss", json!("https://login.example.org.evil"), Err(TokenError::Issuer)),
        ("iss", json!([TestIssuer::ISSUER]), Err(TokenError::Claims)),
        ("aud", json!("other"), Err(TokenError::Audience)),
        ("aud", json!([]), Err(TokenError::Audience)),
        ("aud", json!(["other", TestIssuer::AUDIENCE]), Ok(())),
        ("sub", json!(""), Err(TokenError::Claims)),
        ("exp", json!(NOW), Err(TokenError::Expired)),
        ("exp", json!(u64::MAX / 2), Ok(())),
        ("nbf", json!(NOW + 61), Err(TokenError::NotYetValid)),
        ("nbf", json!("later"), Err(TokenError::Claims)),
        ("nbf", json!(NOW + 60), Ok(())),
    ] {
        assert_eq!(with(name, Some(value.clone())), expected, "{name} = {value}");
    }
}

fn open_with_keys(host: &mut Host, keys: KeySetLocation) -> Keyring {
    let (issuer, audience) = (TestIssuer::ISSUER.into(), TestIssuer::AUDIENCE.into());
    host.settings.tokens = Some(TokenSettings { issuer, audience, keys });
    host.open()
}

fn login(keyring: &Keyring, issuer: &TestIssuer) -> Result<(), TokenError> {
    let now = SystemTime::now();
    keyring.verify_token(issuer.token("shop", now + DAY).as_bytes(), now).map(drop)
}

#[test]
fn changed_key_file_replaces_the_keys() {
    let (old, new) = (TestIssuer::generate("old"), TestIssuer::generate("new"));
    let mut host = Host::new(&new_key(), 1);
    assert_eq!(login(&host.open(), &old), Err(TokenError::NotConfigured));
    let file = host.write("keys.json", &old.key_set());
    let keyring = open_with_keys(&mut host, KeySetLocation::File(file));
    assert_eq!(
        (login(&keyring, &old), login(&keyring, &new)),
        (Ok(()), Err(TokenError::UnknownKey))
    );
    for content in [&new.key_set(), "{"] {
        host.write("keys.json", content);
        keyring.reload(SystemTime::now());
        assert_eq!(
            (login(&keyring, &old), login(&keyring, &new)),
            (Err(TokenError::UnknownKey), Ok(()))
        );
    }
}

/// An HTTPS server on loopback that responds to every request with `body`.
#[derive(Default)]
struct Provider {
    body: Mutex<String>,
    requests: AtomicUsize,
}

impl Provider {
    /// Returns the server and its address. Its thread runs until the test program exits.
    fn start(certificate: &TestCertificate, body: String) -> (Arc<Self>, String) {
        let chain =
            vec![CertificateDer::from_pem_slice(certificate.certificate_pem.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes()).unwrap();
        let builder = rustls::ServerConfig::builder_with_provider(Arc::clone(&PROVIDER));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = Arc::new(builder.with_single_cert(chain, key).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}/keys", listener.local_addr().unwrap());
        let provider = Arc::new(Self { body: Mutex::new(body), ..Self::default() });
        let served = Arc::clone(&provider);
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let session = ServerConnection::new(Arc::clone(&config)).unwrap();
                _ = served.answer(&mut rustls::StreamOwned::new(session, socket));
            }
        });
        (provider, url)
    }

    fn answer(&self, stream: &mut (impl Read + Write)) -> std::io::Result<()> {
        let (mut request, mut byte) = (Vec::new(), [0]);
        while !request.ends_with(b"\r\n\r\n") {
            stream.read_exact(&mut byte)?;
            request.extend(byte);
        }
        self.requests.fetch_add(1, Ordering::SeqCst);
        let body = self.body.lock().unwrap().clone();
        write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
        stream.flush()
    }
}

#[test]
fn unknown_key_fetches_once_a_minute_and_a_failed_fetch_keeps_the_keys() {
    let [old, new, stranger] = ["old", "new", "stranger"].map(TestIssuer::generate);
    let authority = TestAuthority::generate();
    let (provider, url) = Provider::start(&authority.server(&["127.0.0.1"]), old.key_set());
    let mut host = Host::new(&new_key(), 1);
    let authorities = Some(host.write("provider.pem", &authority.pem()));
    let keyring = open_with_keys(&mut host, KeySetLocation::Https { url, authorities, download });
    let requests_after = |seconds| {
        keyring.fetch_token_keys(Instant::now() + Duration::from_secs(seconds));
        provider.requests.load(Ordering::SeqCst)
    };
    assert_eq!((login(&keyring, &old), requests_after(0)), (Ok(()), 1));

    *provider.body.lock().unwrap() = new.key_set();
    assert_eq!((login(&keyring, &new), requests_after(0)), (Err(TokenError::KeyPending), 2));
    assert_eq!(login(&keyring, &new), Ok(()));
    assert_eq!((login(&keyring, &stranger), requests_after(0)), (Err(TokenError::UnknownKey), 2));

    *provider.body.lock().unwrap() = "maintenance".into();
    assert_eq!((requests_after(301), login(&keyring, &new)), (3, Ok(())));
    assert!(keyring.problems()[0].contains("not a JSON Web Key Set"), "{:?}", keyring.problems());
    *provider.body.lock().unwrap() = old.key_set();
    assert_eq!(
        (requests_after(312), login(&keyring, &old), keyring.problems()),
        (4, Ok(()), vec![])
    );
}

#[test]
fn key_set_above_a_megabyte_is_not_used() {
    let padded = [TestIssuer::generate("a").key_set(), " ".repeat(1 << 20)].concat();
    let authority = TestAuthority::generate();
    let (_, url) = Provider::start(&authority.server(&["127.0.0.1"]), padded);
    let mut host = Host::new(&new_key(), 1);
    let authorities = Some(host.write("provider.pem", &authority.pem()));
    let keyring = open_with_keys(&mut host, KeySetLocation::Https { url, authorities, download });
    assert!(keyring.problems()[0].contains("more than 1048576 bytes"), "{:?}", keyring.problems());
}

#[test]
fn keys_from_a_server_of_another_authority_are_not_used() {
    let issuer = TestIssuer::generate("a");
    let (provider, url) =
        Provider::start(&TestAuthority::generate().server(&["127.0.0.1"]), issuer.key_set());
    let mut host = Host::new(&new_key(), 1);
    let authorities = Some(host.write("provider.pem", &TestAuthority::generate().pem()));
    let keyring = open_with_keys(&mut host, KeySetLocation::Https { url, authorities, download });
    assert_eq!(login(&keyring, &issuer), Err(TokenError::KeyPending));
    assert_eq!(provider.requests.load(Ordering::SeqCst), 0);
}
