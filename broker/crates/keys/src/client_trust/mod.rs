//! [`ClientTrust`]: the operator's CAs for client certificates, and their revocation lists.
//!
//! rustls trusts every CA that it is given, even an expired or revoked one. It also uses only the first list that has a
//! given issuer name. So this module selects the CAs and the lists, and `verifier` passes them to rustls.

mod list;
mod verifier;

use std::sync::Arc;
use std::time::SystemTime;

use corelog_protocol::text_file::PemPart;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use x509_cert::Certificate;
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::{self, Decode, Reader, SliceReader};
use x509_cert::name::Name;

use self::list::RevocationList;
use self::verifier::ClientVerifier;
use crate::certificate::{first_expiry, pem_sections};
use crate::tls::PROVIDER;
use crate::watched::Content;
use crate::{Expiry, KeyError};

/// The content of `tls.client_ca` and `tls.client_crl`.
pub(crate) struct ClientTrust {
    authorities: Vec<Authority>,
    /// The newest list of each issuer and distribution point, newest first. Empty without `tls.client_crl`.
    lists: Vec<RevocationList>,
}

/// Why a CA is not trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Distrust {
    Expired,
    Revoked,
    /// The CA that signed this CA is not trusted.
    Signer,
}

/// Identifies a CA by a position in the file: that of the first certificate with the CA's name and key. A certificate
/// renewed with the same key therefore has the same id.
#[derive(Clone, Copy, PartialEq, Eq)]
struct AuthorityId(usize);

struct Authority {
    der: CertificateDer<'static>,
    certificate: Certificate,
    id: AuthorityId,
    signer: Option<AuthorityId>,
    is_revoked: bool,
}

impl ClientTrust {
    /// Parses the files. `contents` holds the CAs, optionally followed by the revocation lists.
    pub(crate) fn parse(contents: &[Content]) -> Result<Self, KeyError> {
        let mut authorities = parse_authorities(&contents[0])?;
        let lists = contents.get(1).map(|file| list::parse_newest(file, &authorities));
        let lists = lists.transpose()?.unwrap_or_default();
        for authority in &mut authorities {
            authority.is_revoked = lists.iter().any(|list| list.revokes(authority));
        }
        Ok(Self { authorities, lists })
    }

    /// For each CA in file order, returns the reason it is not trusted at `now`, if any.
    pub(crate) fn distrust(&self, now: SystemTime) -> Vec<Option<Distrust>> {
        let mut reasons: Vec<_> = self.authorities.iter().map(|one| one.distrust(now)).collect();
        // If a CA's signer is untrusted, the CA is untrusted too. Each pass propagates this at least one level down the
        // certificate chains.
        loop {
            let trusted: Vec<_> = self.trusted(&reasons).map(|authority| authority.id).collect();
            let mut has_changed = false;
            for (authority, reason) in self.authorities.iter().zip(&mut reasons) {
                if reason.is_none() && authority.signer.is_some_and(|id| !trusted.contains(&id)) {
                    *reason = Some(Distrust::Signer);
                    has_changed = true;
                }
            }
            if !has_changed {
                return reasons;
            }
        }
    }

    /// Returns a verifier for the CAs that are trusted at `now`.
    pub(crate) fn verifier(
        &self,
        now: SystemTime,
    ) -> Result<Arc<dyn ClientCertVerifier>, KeyError> {
        Ok(Arc::new(ClientVerifier::new(self.trusted(&self.distrust(now)), &self.lists)?))
    }

    /// The expiry of the trusted CA that expires first. If no CA is trusted, no client can log in with a certificate.
    /// In that case the untrusted CAs are considered instead.
    pub(crate) fn expiry(&self, now: SystemTime) -> Option<Expiry> {
        let reasons = self.distrust(now);
        let trusted = self.trusted(&reasons).map(|authority| &authority.der);
        let all = self.authorities.iter().map(|authority| &authority.der);
        first_expiry("tls.client_ca", trusted).or_else(|| first_expiry("tls.client_ca", all))
    }

    /// Returns one sentence for each untrusted CA and each outdated revocation list.
    pub(crate) fn problems(&self, now: SystemTime) -> Vec<String> {
        let mut problems = Vec::new();
        for (authority, reason) in self.authorities.iter().zip(self.distrust(now)) {
            let reason = match reason {
                None => continue,
                Some(Distrust::Expired) => "it has expired",
                Some(Distrust::Revoked) => "it is revoked",
                Some(Distrust::Signer) => "its issuer is not trusted",
            };
            problems.push(format!(
                "The authority \"{}\" in `tls.client_ca` is not trusted, since {reason}: remove or replace it.",
                authority.subject()
            ));
        }
        problems.extend(self.lists.iter().filter_map(|list| list.problem(now)));
        problems
    }

    fn trusted<'a>(
        &'a self,
        reasons: &'a [Option<Distrust>],
    ) -> impl Iterator<Item = &'a Authority> {
        let judged = self.authorities.iter().zip(reasons);
        judged.filter_map(|(authority, reason)| reason.is_none().then_some(authority))
    }
}

impl Authority {
    fn subject(&self) -> &Name {
        self.certificate.tbs_certificate().subject()
    }

    fn issuer(&self) -> &Name {
        self.certificate.tbs_certificate().issuer()
    }

    fn public_key(&self) -> &[u8] {
        self.certificate.tbs_certificate().subject_public_key_info().subject_public_key.raw_bytes()
    }

    /// Returns the reason why this CA is not trusted, if any, without considering the CA that signed it.
    fn distrust(&self, now: SystemTime) -> Option<Distrust> {
        if self.is_revoked {
            return Some(Distrust::Revoked);
        }
        let end = self.certificate.tbs_certificate().validity().not_after.to_system_time();
        (now > end).then_some(Distrust::Expired)
    }
}

fn parse_authorities(file: &Content) -> Result<Vec<Authority>, KeyError> {
    let wrong = |error: String| {
        KeyError::content(&file.path, format!("has an invalid certificate ({error}): replace it"))
    };
    let mut authorities: Vec<Authority> = Vec::new();
    for der in pem_sections::<CertificateDer<'static>>(
        &file.path,
        file.bytes(),
        PemPart::Public,
        "certificate",
    )? {
        RootCertStore::empty().add(der.clone()).map_err(|error| wrong(error.to_string()))?;
        let certificate = Certificate::from_der(&der).map_err(|error| wrong(error.to_string()))?;
        let id = AuthorityId(authorities.len());
        let mut new = Authority { der, certificate, id, signer: None, is_revoked: false };
        let same = authorities
            .iter()
            .find(|old| old.subject() == new.subject() && old.public_key() == new.public_key());
        new.id = same.map_or(id, |old| old.id);
        authorities.push(new);
    }
    let signer_of =
        |authority: &Authority| signer(&authorities, authority.issuer(), &authority.der);
    let signers: Vec<_> = authorities.iter().map(signer_of).collect();
    for (authority, signer) in authorities.iter_mut().zip(signers) {
        authority.signer = signer;
    }
    Ok(authorities)
}

/// Returns the CA in `tls.client_ca` whose key signed `signed`, if any. `signed` is a certificate or revocation list
/// that names `issuer` as its issuer.
fn signer(authorities: &[Authority], issuer: &Name, signed: &[u8]) -> Option<AuthorityId> {
    let (message, signature) = split_signed(signed).ok()?;
    let algorithms = PROVIDER.signature_verification_algorithms.all;
    let has_signed = |authority: &&Authority| {
        let key = authority.public_key();
        algorithms.iter().any(|one| one.verify_signature(key, message, signature).is_ok())
    };
    let mut named = authorities.iter().filter(|authority| authority.subject() == issuer);
    named.find(has_signed).map(|authority| authority.id)
}

/// Returns the signed bytes and the signature of a certificate or a list.
fn split_signed(signed: &[u8]) -> der::Result<(&[u8], &[u8])> {
    let mut fields = SliceReader::new(AnyRef::from_der(signed)?.value())?;
    let message = fields.tlv_bytes()?;
    let _algorithm = fields.tlv_bytes()?;
    Ok((message, BitStringRef::decode(&mut fields)?.raw_bytes()))
}
