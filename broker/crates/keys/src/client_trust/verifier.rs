//! [`ClientVerifier`]: verifies client certificates, even when two CAs have the same name.
//!
//! A rustls verifier looks up revocation lists by name alone. So CAs with the same name but different keys are put in
//! different groups, and each group gets a verifier with its own revocation lists. Usually there is only one group.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};

use super::Authority;
use super::list::RevocationList;
use crate::tls::PROVIDER;

/// Accepts a certificate if the verifier of any CA group accepts it. If there are no groups, every certificate is
/// rejected.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    groups: Vec<Arc<dyn ClientCertVerifier>>,
    subjects: Vec<DistinguishedName>,
}

impl ClientVerifier {
    pub(super) fn new<'a>(
        trusted: impl Iterator<Item = &'a Authority>,
        lists: &[RevocationList],
    ) -> Result<Self, Error> {
        let mut groups: Vec<Vec<&Authority>> = Vec::new();
        for new in trusted {
            let clashes = |old: &&Authority| old.subject() == new.subject() && old.id != new.id;
            match groups.iter_mut().find(|group| !group.iter().any(clashes)) {
                Some(group) => group.push(new),
                None => groups.push(vec![new]),
            }
        }
        let mut verifier = Self { groups: Vec::new(), subjects: Vec::new() };
        for group in groups {
            let fits = |list: &&RevocationList| {
                let named = group.iter().find(|authority| authority.subject() == list.issuer());
                named.is_none_or(|authority| list.signer == Some(authority.id))
            };
            // Revocation lists are configured, but none applies to this group's CAs. Leave the group out, so that its
            // clients are rejected. If the group's verifier were built without a list, rustls would skip revocation
            // checks.
            if !lists.is_empty() && !lists.iter().any(|list| fits(&list)) {
                continue;
            }
            let built = build(&group, lists.iter().filter(fits))?;
            verifier.subjects.extend_from_slice(built.root_hint_subjects());
            verifier.groups.push(built);
        }
        Ok(verifier)
    }
}

/// Builds a rustls verifier.
pub(super) fn build<'a>(
    authorities: &[&Authority],
    lists: impl Iterator<Item = &'a RevocationList>,
) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.der.clone())?;
    }
    WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&PROVIDER))
        .with_crls(lists.map(|list| list.der.clone()))
        .build()
        .map_err(|error| Error::General(error.to_string()))
}

impl ClientCertVerifier for ClientVerifier {
    /// A certificate is optional, because a client without one can log in with a password or a token.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        use CertificateError::{BadSignature, UnknownIssuer};
        let mut refusal = Error::InvalidCertificate(UnknownIssuer);
        for group in &self.groups {
            match group.verify_client_cert(leaf, chain, now) {
                Ok(verified) => return Ok(verified),
                // Keep the error from the group that contains the issuer of the client's certificate.
                Err(error) => {
                    if matches!(refusal, Error::InvalidCertificate(UnknownIssuer | BadSignature)) {
                        refusal = error;
                    }
                }
            }
        }
        Err(refusal)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signed, &PROVIDER.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signed, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
