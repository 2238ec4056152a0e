//! Reads names and dates from certificates. It verifies nothing: rustls does that.

use std::path::Path;
use std::time::SystemTime;

use corelog_base::io::connection::CertificateNames;
use corelog_protocol::text_file::{PemPart, pem_blocks};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::{DirectoryString, GeneralName};

use crate::{KeyError, subject};

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");

/// Why the peer could not be identified from the handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum IdentifyError {
    #[error("the TLS handshake is not complete")]
    Incomplete,
    #[error("the client's certificate cannot be parsed")]
    Malformed,
    #[error("the certificate of the cluster key names no broker and no other known holder")]
    UnknownHolder,
}

/// The validity period of a certificate that the operator must replace before it expires.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Expiry {
    /// The setting that names the certificate's file, such as `tls.certificate`.
    pub setting: &'static str,
    /// Start of the validity period.
    pub not_before: SystemTime,
    /// End of the validity period.
    pub not_after: SystemTime,
}

/// A parsed certificate.
pub(crate) struct Parsed(Certificate);

impl Parsed {
    pub(crate) fn new(der: &CertificateDer<'_>) -> Result<Self, IdentifyError> {
        Certificate::from_der(der).map(Self).map_err(|_| IdentifyError::Malformed)
    }

    /// The subject's common name, if there is exactly one. If there were two, different programs might pick different
    /// names.
    pub(crate) fn common_name(&self) -> Option<String> {
        let subject = self.0.tbs_certificate().subject();
        let name = only(subject.iter().filter(|attribute| attribute.oid == COMMON_NAME))?;
        let name = DirectoryString::try_from(&name.value).ok()?;
        Some(name.value().into_owned())
    }

    /// The URI among the subject alternative names, if there is exactly one.
    fn uri(&self) -> Option<String> {
        let extension = self.0.tbs_certificate().get_extension::<SubjectAltName>();
        let (_is_critical, names) = extension.ok()??;
        let uris = names.0.iter().filter_map(|name| match name {
            GeneralName::UniformResourceIdentifier(uri) => Some(uri.as_str().to_owned()),
            _ => None,
        });
        only(uris)
    }

    pub(crate) fn names(&self) -> Result<CertificateNames, IdentifyError> {
        let subject = subject::print(self.0.tbs_certificate().subject());
        Ok(CertificateNames {
            subject: subject.ok_or(IdentifyError::Malformed)?,
            common_name: self.common_name(),
            uri: self.uri(),
        })
    }

    pub(crate) fn not_after(&self) -> SystemTime {
        self.0.tbs_certificate().validity().not_after.to_system_time()
    }

    pub(crate) fn expiry(&self, setting: &'static str) -> Expiry {
        let not_before = self.0.tbs_certificate().validity().not_before.to_system_time();
        Expiry { setting, not_before, not_after: self.not_after() }
    }

    pub(crate) fn public_key(&self) -> &[u8] {
        self.0.tbs_certificate().subject_public_key_info().subject_public_key.raw_bytes()
    }
}

/// The validity period of the certificate that expires first.
pub(crate) fn first_expiry<'a>(
    setting: &'static str,
    certificates: impl IntoIterator<Item = &'a CertificateDer<'static>>,
) -> Option<Expiry> {
    let parsed = certificates.into_iter().filter_map(|der| Parsed::new(der).ok());
    parsed.map(|certificate| certificate.expiry(setting)).min_by_key(|expiry| expiry.not_after)
}

/// Returns all PEM sections of one `kind` from the content of a file. There must be at least one.
pub(crate) fn pem_sections<T: PemObject>(
    path: &Path,
    content: &[u8],
    part: PemPart,
    kind: &str,
) -> Result<Vec<T>, KeyError> {
    let blocks = pem_blocks(&String::from_utf8_lossy(content), part);
    // Discard the parser's error, because it quotes the file, which may hold a key.
    match blocks
        .iter()
        .map(|block| T::from_pem_slice(block.as_bytes()))
        .collect::<Result<Vec<T>, _>>()
    {
        Ok(sections) if !sections.is_empty() => Ok(sections),
        Err(_) if blocks.len() > 1 => Err(KeyError::content(
            path,
            format!(
                "holds a PEM block that is not a complete {kind}: move it to a file of its own, or remove it"
            ),
        )),
        _ => Err(KeyError::content(
            path,
            format!("holds no complete {kind} in PEM format: check the path, or convert the file"),
        )),
    }
}

fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.next().is_none().then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_block_of_a_bundle_is_used_or_the_file_is_refused() {
        let block = |label: &str| format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----");
        let count = |text: String| {
            let sections = pem_sections::<CertificateDer<'_>>(
                Path::new("ca.pem"),
                text.as_bytes(),
                PemPart::Public,
                "certificate",
            );
            sections.map(|sections| sections.len()).ok()
        };
        let one = block("CERTIFICATE");
        for joint in ["\n", "", "\u{feff}", "\n\u{feff}", "\r\n  ", &block("PRIVATE KEY")] {
            assert_eq!(count(format!("{joint}{one}{joint}{one}")), Some(2), "{joint:?}");
        }
        for label in ["TRUSTED CERTIFICATE", "X509 CRL", "PKCS7"] {
            assert_eq!(count(format!("{one}\n{}", block(label))), None, "{label}");
        }
        assert_eq!(count(format!("-----BEGIN CERTIFICATE-----\nAAAA\n{one}")), None);
    }
}
