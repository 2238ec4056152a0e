//! [`RevocationList`]: one certificate revocation list from `tls.client_crl`.

use std::cmp::Reverse;
use std::time::SystemTime;

use corelog_protocol::text_file::PemPart;
use rustls::pki_types::CertificateRevocationListDer;
use x509_cert::crl::{CertificateList, TbsCertList};
use x509_cert::der::Decode;
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::name::Name;

use super::{Authority, AuthorityId, signer, verifier};
use crate::KeyError;
use crate::certificate::pem_sections;
use crate::watched::Content;

const NUMBER: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.20");
const DISTRIBUTION_POINT: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.28");
const AUTHORITY_KEY: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.35");

pub(super) struct RevocationList {
    pub der: CertificateRevocationListDer<'static>,
    pub signer: Option<AuthorityId>,
    fields: TbsCertList,
}

impl RevocationList {
    pub(super) fn issuer(&self) -> &Name {
        &self.fields.issuer
    }

    pub(super) fn revokes(&self, authority: &Authority) -> bool {
        let serial = authority.certificate.tbs_certificate().serial_number();
        let mut entries = self.fields.revoked_certificates.iter().flatten();
        self.issuer() == authority.issuer()
            && self.signer == authority.signer
            && entries.any(|entry| entry.serial_number == *serial)
    }

    /// Returns a warning if the list is out of date. An outdated list stays in use, because a late update would
    /// otherwise lock out all of the issuer's clients.
    pub(super) fn problem(&self, now: SystemTime) -> Option<String> {
        let due = self.fields.next_update.filter(|due| now > due.to_system_time())?;
        Some(format!(
            "The list of \"{}\" in `tls.client_crl` has been out of date since {due}, and is still used: add a \
             newer one.",
            self.issuer()
        ))
    }

    /// Whether both lists have the same scope, so that the newer one replaces the older one.
    fn has_scope_of(&self, other: &Self) -> bool {
        let agree_on = |id| self.extension(id) == other.extension(id);
        self.issuer() == other.issuer()
            && self.signer == other.signer
            && (self.signer.is_some() || agree_on(AUTHORITY_KEY))
            && agree_on(DISTRIBUTION_POINT)
    }

    fn extension(&self, id: ObjectIdentifier) -> Option<&[u8]> {
        let mut extensions = self.fields.crl_extensions.iter().flatten();
        Some(extensions.find(|extension| extension.extn_id == id)?.extn_value.as_bytes())
    }
}

/// Returns the newest list of each issuer and distribution point, newest first.
pub(super) fn parse_newest(
    file: &Content,
    authorities: &[Authority],
) -> Result<Vec<RevocationList>, KeyError> {
    let wrong = |error: String| {
        KeyError::content(&file.path, format!("cannot be used ({error}): replace it"))
    };
    let sections: Vec<CertificateRevocationListDer<'static>> =
        pem_sections(&file.path, file.bytes(), PemPart::Public, "revocation list")?;
    let mut lists = Vec::new();
    // If two lists have the same time and number, the one that comes later in the file wins.
    for der in sections.into_iter().rev() {
        let list: CertificateList =
            CertificateList::from_der(&der).map_err(|error| wrong(error.to_string()))?;
        let fields = list.tbs_cert_list;
        let signer = signer(authorities, &fields.issuer, &der);
        lists.push(RevocationList { der, signer, fields });
    }
    // A list's number is encoded with its length first, so comparing the bytes gives numeric order.
    lists.sort_by_cached_key(|list| {
        let number = list.extension(NUMBER).map(<[u8]>::to_vec);
        Reverse((list.fields.this_update.to_system_time(), number))
    });
    // Let rustls validate the lists first. rustls rejects some kinds of list that our parser accepts, such as delta
    // lists. A list of that kind must not replace a complete list.
    let all: Vec<_> = authorities.iter().collect();
    verifier::build(&all, lists.iter()).map_err(|error| wrong(error.to_string()))?;

    let mut newest: Vec<RevocationList> = Vec::new();
    for list in lists {
        if !newest.iter().any(|newer| newer.has_scope_of(&list)) {
            newest.push(list);
        }
    }
    Ok(newest)
}
