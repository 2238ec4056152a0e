//! Certificate naming: how a client's certificate is mapped to a principal.
//!
//! Each broker has its own `tls.principal` setting, but all brokers use the single naming stored in the metadata.
//! Otherwise a client could evade an ACL rule by choosing its broker. `state/naming.rs` decides when the setting takes
//! effect, and `mapping.rs` implements Kafka's mapping rules.

mod mapping;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;

use corelog_base::codec::{DecodeError, Field, Reader, Writer};
use corelog_base::io::connection::CertificateNames;
use corelog_protocol::access::Principal;
pub use mapping::Mapping;

/// How a certificate's principal is derived. The string form is the value of `tls.principal`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum CertificateNaming {
    /// Uses the common name, as in `User:CN=shop`.
    #[default]
    CommonName,
    /// Uses the URI, as in `User:URI=spiffe://example.org/shop`.
    Uri,
    /// The result of Kafka's mapping rules for the whole subject.
    Subject(Mapping),
}

impl CertificateNaming {
    /// Returns the principal of a certificate. The caller must check that the principal does not belong to a user with
    /// a password.
    ///
    /// # Errors
    /// The reason, for the broker's log.
    pub fn principal_of(&self, names: &CertificateNames) -> Result<Principal, String> {
        let name = match self {
            Self::CommonName => names.common_name.as_ref().map(|name| format!("CN={name}")),
            Self::Uri => names.uri.as_ref().map(|uri| format!("URI={uri}")),
            Self::Subject(mapping) => mapping.name_of(&names.subject),
        };
        let Some(name) = name else {
            let lack = match self {
                Self::CommonName => "exactly one common name",
                Self::Uri => "exactly one URI",
                Self::Subject(_) => "a subject that matches a mapping rule",
            };
            return Err(format!(
                "`tls.principal` needs {lack} in the certificate {:?}",
                names.subject
            ));
        };

        // Neither constructor yields `User:*` or the name of a token.
        let principal =
            if name.contains('=') { Principal::certificate(&name) } else { Principal::user(&name) };
        principal
            .map_err(|error| format!("`tls.principal` names a certificate {name:?}, but {error}"))
    }

    /// Whether any certificate could map to this principal. Mapping rules cannot be inverted, so this returns true when
    /// in doubt.
    pub fn may_yield(&self, principal: &Principal) -> bool {
        let Some(name) = name_of(principal) else { return false };
        match self {
            Self::CommonName => name.strip_prefix("CN=").is_some_and(|rest| !has_attribute(rest)),
            Self::Uri => name.starts_with("URI="),
            Self::Subject(mapping) => mapping.may_yield(name),
        }
    }

    /// Detects a subject that was probably written in the wrong order. If the principal must be a whole subject, and it
    /// ends with a `CN=...` attribute, returns that attribute. Few real subjects end with their common name, but
    /// openssl prints typical subjects that way.
    pub fn trailing_common_name<'a>(&self, principal: &'a Principal) -> Option<&'a str> {
        let Self::Subject(mapping) = self else { return None };
        let name =
            principal.certificate_name().filter(|name| mapping.yields_only_as_subject(name))?;
        name.rsplit(',').next().filter(|last| last.starts_with("CN="))
    }

    /// Whether every certificate that maps to this principal is guaranteed to map to it under `next` too.
    pub fn is_kept_by(&self, next: &Self, principal: &Principal) -> bool {
        match (self, next, name_of(principal)) {
            (Self::Subject(old), Self::Subject(new), Some(name)) => old.is_kept_by(new, name),
            _ => self == next || !self.may_yield(principal),
        }
    }
}

fn name_of(principal: &Principal) -> Option<&str> {
    principal.certificate_name().or_else(|| principal.user_name())
}

/// Whether a supposed common name is followed by another attribute, as in `shop,OU=test` and `shop/OU=test`.
fn has_attribute(text: &str) -> bool {
    let mut parts = text.split([',', '+', '/', ';']).skip(1);
    parts.any(|part| part.split_once('=').is_some_and(|(key, _)| is_attribute_type(key.trim())))
}

fn is_attribute_type(key: &str) -> bool {
    !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.')
}

impl FromStr for CertificateNaming {
    /// A sentence fragment that completes an error message for the operator.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "cn" => Ok(Self::CommonName),
            "uri" => Ok(Self::Uri),
            rules => Mapping::parse(rules).map(Self::Subject),
        }
    }
}

impl fmt::Display for CertificateNaming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CommonName => "cn",
            Self::Uri => "uri",
            Self::Subject(mapping) => mapping.text(),
        })
    }
}

impl Field for CertificateNaming {
    fn write(&self, writer: &mut Writer) {
        writer.text(&self.to_string());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.text()?.parse().or(Err(DecodeError))
    }
}
