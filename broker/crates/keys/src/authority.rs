//! [`Authority`]: a cluster's certificate authority (CA), and the two kinds of certificates that it issues.
//!
//! | Certificate | Presented to | Names | Valid | May log in |
//! | --- | --- | --- | --- | --- |
//! | server | clients and browsers | the cluster's server name, the broker's hosts | 90 days | no |
//! | key holder | other holders of the cluster key | the holder's role; for a broker, also the server name and its link name | always | yes |
//!
//! A key holder's certificate never expires, so that a wrong clock cannot stop replication. The certificate exists only
//! in the memory of a process that has the key anyway. Rotating the key revokes the certificate.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use corelog_base::io::connection::KeyHolder;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::secret::SecretString;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;

use crate::certificate::Parsed;
use crate::{KeyError, hex};

pub(crate) const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const AUTHORITY_DAYS: u32 = 20 * 365;
const SERVER_DAYS: u32 = 90;

/// The public part of a CA.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Root {
    pub pem: String,
    pub der: CertificateDer<'static>,
}

impl Root {
    pub(crate) fn from_pem(pem: &str) -> Option<Self> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        Parsed::new(&der).ok()?;
        Some(Self { pem: format!("{}\n", pem.trim()), der })
    }
}

/// A CA with its private key.
pub(crate) struct Authority {
    root: Root,
    issuer: Issuer<'static, KeyPair>,
}

/// A new certificate with its private key.
pub(crate) struct Issued {
    pub certificate: rcgen::Certificate,
    pub key: KeyPair,
}

impl Authority {
    pub(crate) fn generate(now: SystemTime) -> Result<Self, KeyError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = authority_params(&key);
        set_validity(&mut params, now - DAY, now + DAY * AUTHORITY_DAYS);
        let certificate = params.self_signed(&key)?;
        let root = Root { pem: certificate.pem(), der: certificate.der().clone() };
        Ok(Self { root, issuer: Issuer::new(params, key) })
    }

    /// Parses a CA from its certificate and key. Returns `None` if either is damaged, or if they do not belong
    /// together.
    pub(crate) fn from_pem(certificate: &str, key: &str) -> Option<Self> {
        let root = Root::from_pem(certificate)?;
        let key = KeyPair::from_pem(key).ok()?;
        let is_pair = Parsed::new(&root.der).ok()?.public_key() == key.public_key_raw();
        is_pair.then(|| Self { root, issuer: Issuer::new(authority_params(&key), key) })
    }

    pub(crate) fn root(&self) -> &Root {
        &self.root
    }

    pub(crate) fn key_pem(&self) -> SecretString {
        self.issuer.key().serialize_pem().into()
    }

    /// Issues the certificate that clients see. It is backdated by a day, for clients whose clock is behind.
    pub(crate) fn issue_for_server(
        &self,
        broker: BrokerId,
        names: Vec<String>,
        now: SystemTime,
    ) -> Result<Issued, KeyError> {
        let mut params = leaf_params(&format!("Corelog broker {}", broker.0), names)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        set_validity(&mut params, now - DAY, now + DAY * SERVER_DAYS);
        self.sign(&params)
    }

    pub(crate) fn issue_for_holder(
        &self,
        holder: KeyHolder,
        server_name: &str,
    ) -> Result<Issued, KeyError> {
        let mut usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let mut names = Vec::new();
        if let KeyHolder::Broker(broker) = holder {
            usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            names = vec![server_name.to_owned(), link_name(broker, server_name)];
        }
        let mut params = leaf_params(&holder_name(holder), names)?;
        params.extended_key_usages = usages;
        params.not_before = rcgen::date_time_ymd(1970, 1, 1);
        params.not_after = rcgen::date_time_ymd(9999, 12, 31);
        self.sign(&params)
    }

    fn sign(&self, params: &CertificateParams) -> Result<Issued, KeyError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok(Issued { certificate: params.signed_by(&key, &self.issuer)?, key })
    }
}

impl Issued {
    pub(crate) fn certified(
        &self,
        provider: &CryptoProvider,
    ) -> Result<Arc<CertifiedKey>, KeyError> {
        let chain = vec![self.certificate.der().clone()];
        let key = PrivatePkcs8KeyDer::from(self.key.serialize_der());
        Ok(Arc::new(CertifiedKey::from_der(chain, key.into(), provider)?))
    }
}

/// The name that a broker verifies when it dials `broker`. Only the certificate of `broker` contains this name.
pub(crate) fn link_name(broker: BrokerId, server_name: &str) -> String {
    format!("broker-{}.{server_name}", broker.0)
}

/// The common name in the certificate of a key holder.
fn holder_name(holder: KeyHolder) -> String {
    match holder {
        KeyHolder::Broker(broker) => format!("broker-{}", broker.0),
        KeyHolder::Superuser => "superuser".into(),
        KeyHolder::AdminPort => "admin-port".into(),
    }
}

/// The inverse of `holder_name`.
pub(crate) fn holder_named(name: &str) -> Option<KeyHolder> {
    match name {
        "superuser" => Some(KeyHolder::Superuser),
        "admin-port" => Some(KeyHolder::AdminPort),
        _ => Some(KeyHolder::Broker(BrokerId(name.strip_prefix("broker-")?.parse().ok()?))),
    }
}

/// Returns the parameters of a CA's certificate. The CA's name is derived from its key, so reloading the key keeps the
/// name, whereas a rotation changes it.
fn authority_params(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    let id: Vec<u8> = params.key_identifier(key).into_iter().take(8).collect();
    params.distinguished_name = common_name(&format!("Corelog authority {}", hex(&id)));
    // No certificate issued by this CA can itself be a CA.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

pub(crate) fn leaf_params(name: &str, hosts: Vec<String>) -> Result<CertificateParams, KeyError> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = common_name(name);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

pub(crate) fn common_name(name: &str) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}

pub(crate) fn set_validity(params: &mut CertificateParams, from: SystemTime, until: SystemTime) {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + from.duration_since(UNIX_EPOCH).unwrap_or_default();
    params.not_after = epoch + until.duration_since(UNIX_EPOCH).unwrap_or_default();
}
