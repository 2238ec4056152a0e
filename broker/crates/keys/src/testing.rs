//! A certificate authority and an identity provider for use in tests. Their methods panic instead of returning errors.

use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
    DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair,
    KeyUsagePurpose, RevokedCertParams, SanType, SerialNumber,
};
use serde_json::{Value, json};

use crate::authority::{DAY, common_name, leaf_params, set_validity};
use crate::{hex, random_bytes};

/// A CA unrelated to any cluster key.
pub struct TestAuthority(CertifiedIssuer<'static, KeyPair>, SerialNumber);

/// A certificate issued by a [`TestAuthority`].
#[derive(Clone)]
pub struct TestCertificate {
    pub certificate_pem: String,
    pub key_pem: String,
    pub(crate) serial: SerialNumber,
}

impl TestAuthority {
    /// Creates a CA with a random name.
    pub fn generate() -> Self {
        let name = format!("Test {}", hex(&random_bytes::<4>()));
        Self::named(&name, None, SystemTime::now() + DAY * 36_500)
    }

    /// Creates a root CA, or an intermediate CA signed by `issuer`.
    pub(crate) fn named(name: &str, issuer: Option<&Self>, until: SystemTime) -> Self {
        let serial = SerialNumber::from(u64::from_le_bytes(random_bytes()));
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(name);
        params.serial_number = Some(serial.clone());
        set_validity(&mut params, SystemTime::UNIX_EPOCH, until);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().expect("a key");
        let certified = match issuer {
            Some(issuer) => CertifiedIssuer::signed_by(params, key, &issuer.0),
            None => CertifiedIssuer::self_signed(params, key),
        };
        Self(certified.expect("a certificate"), serial)
    }

    /// The serial number of the CA's own certificate.
    pub fn serial(&self) -> SerialNumber {
        self.1.clone()
    }

    /// The CA's own certificate.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a server certificate for these host names or IP addresses, valid for 90 days.
    pub fn server(&self, hosts: &[&str]) -> TestCertificate {
        let hosts = hosts.iter().map(|host| host.to_string()).collect();
        let mut params = leaf_params("server", hosts).expect("valid names");
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.sign(params, SystemTime::now() + DAY * 90)
    }

    /// Issues a client certificate with this common name and these URIs.
    pub fn client(&self, name: &str, uris: &[&str], until: SystemTime) -> TestCertificate {
        let mut params = leaf_params(name, Vec::new()).expect("no names");
        let uri = |uri: &&str| SanType::URI((*uri).try_into().expect("ASCII"));
        params.subject_alt_names = uris.iter().map(uri).collect();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(params, until)
    }

    /// Issues a client certificate with the subject `CN=name,OU=unit,O=acme`, valid for 90 days.
    pub fn client_in_unit(&self, name: &str, unit: &str) -> TestCertificate {
        let mut params = leaf_params(name, Vec::new()).expect("no names");
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "acme");
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(params, SystemTime::now() + DAY * 90)
    }

    /// Returns a revocation list as PEM.
    pub fn revocation_list(&self, revoked: &[&TestCertificate]) -> String {
        let serials: Vec<_> = revoked.iter().map(|revoked| revoked.serial.clone()).collect();
        self.list_until(&serials, SystemTime::now() + DAY * 36_500)
    }

    /// Returns a list whose next update is due at `until`. A longer list has a higher number.
    pub(crate) fn list_until(&self, revoked: &[SerialNumber], until: SystemTime) -> String {
        let start = rcgen::date_time_ymd(2020, 1, 1);
        let since_1970 = until.duration_since(SystemTime::UNIX_EPOCH).expect("after 1970");
        let entry = |serial: &SerialNumber| RevokedCertParams {
            serial_number: serial.clone(),
            revocation_time: start,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: start,
            next_update: rcgen::date_time_ymd(1970, 1, 1) + since_1970,
            crl_number: SerialNumber::from(revoked.len() as u64 + 1),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.0).and_then(|list| list.pem()).expect("a list")
    }

    pub(crate) fn sign(&self, mut params: CertificateParams, until: SystemTime) -> TestCertificate {
        let serial = SerialNumber::from(u64::from_le_bytes(random_bytes()));
        params.serial_number = Some(serial.clone());
        set_validity(&mut params, SystemTime::now() - DAY, until);
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.0).expect("a certificate");
        TestCertificate { certificate_pem: certificate.pem(), key_pem: key.serialize_pem(), serial }
    }
}

/// An identity provider with one key for ES256.
pub struct TestIssuer {
    key_id: String,
    key: KeyPair,
}

impl TestIssuer {
    /// The `iss` claim of [`Self::token`].
    pub const ISSUER: &str = "https://login.example.org";
    /// The `aud` claim of [`Self::token`].
    pub const AUDIENCE: &str = "corelog";

    /// Creates a provider whose key has this `kid`.
    pub fn generate(key_id: &str) -> Self {
        Self {
            key_id: key_id.to_owned(),
            key: KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"),
        }
    }

    /// The content for `oauth.keys`.
    pub fn key_set(&self) -> String {
        // The first byte identifies the encoding of the curve point.
        let (x, y) = self.key.public_key_raw()[1..].split_at(32);
        let (x, y) = (URL_SAFE_NO_PAD.encode(x), URL_SAFE_NO_PAD.encode(y));
        json!({ "keys": [{ "kty": "EC", "crv": "P-256", "kid": self.key_id, "x": x, "y": y }] })
            .to_string()
    }

    /// Returns a valid token.
    pub fn token(&self, subject: &str, until: SystemTime) -> String {
        let end = until.duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs();
        self.sign(
            &json!({ "iss": Self::ISSUER, "aud": Self::AUDIENCE, "sub": subject, "exp": end }),
        )
    }

    /// Returns a token with arbitrary claims.
    pub fn sign(&self, claims: &Value) -> String {
        let header = json!({ "alg": "ES256", "typ": "JWT", "kid": self.key_id });
        self.sign_bytes(header.to_string().as_bytes(), claims.to_string().as_bytes())
    }

    /// Returns a token with a valid signature over arbitrary bytes.
    pub fn sign_bytes(&self, header: &[u8], claims: &[u8]) -> String {
        let message =
            format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims));
        let key = EncodingKey::from_ec_der(self.key.serialized_der());
        let signature = jsonwebtoken::crypto::sign(message.as_bytes(), &key, Algorithm::ES256);
        format!("{message}.{}", signature.expect("a signature"))
    }
}
