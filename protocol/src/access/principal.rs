//! Principals, roles and their names.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// Maximum length of a user or role name.
pub const USER_NAME_BYTES_MAX: usize = 128;

/// Maximum length of a whole principal. Names from certificates and tokens may be longer than user names.
pub const PRINCIPAL_BYTES_MAX: usize = 512;

const USER: &str = "User:";
const ROLE: &str = "Role:";

/// Prefix of a token holder's name. User names cannot contain `=`, so a token holder can never impersonate a password
/// user.
const TOKEN_PREFIX: &str = "JWT=";

/// An invalid name. The message states the violated rule. It never quotes the name, because the name may come from an
/// unauthenticated client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{rule}")]
pub struct NameError {
    /// Human-readable description of the violated rule.
    pub rule: &'static str,
}

/// Validates a user or role name.
///
/// # Errors
/// Fails unless the name consists of 1 to [`USER_NAME_BYTES_MAX`] bytes from `A-Za-z0-9._@-`.
pub fn check_user_name(name: &str) -> Result<(), NameError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._@-".contains(&byte);
    if (1..=USER_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(NameError {
        rule: "the name of a user or a role has 1 to 128 of the characters A-Z, a-z, 0-9, '.', '_', '@' and '-'",
    })
}

/// An identity or a role. Clones share the same string. The string contains no control characters.
///
/// | Text | Meaning |
/// | --- | --- |
/// | `User:shop` | a user with a password, or a certificate that the cluster maps to this name |
/// | `User:CN=shop`, `User:CN=shop,O=acme`, `User:URI=spiffe://shop` | the holder of a client certificate |
/// | `User:JWT=shop` | the holder of a token with this subject |
/// | `User:*` | in a rule: every client that has logged in |
/// | `Role:billing` | in a rule: the members of a role |
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Principal(Arc<str>);

impl Principal {
    /// The text of [`Self::everyone`].
    pub const EVERYONE: &str = "User:*";

    /// Parses a principal in one of the forms in the table above.
    ///
    /// # Errors
    /// If the text has none of these forms.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        match (text.strip_prefix(USER), text.strip_prefix(ROLE)) {
            _ if text == Self::EVERYONE => {}
            (Some(name), _) if name.contains('=') => check_external_name(name)?,
            (Some(name), _) | (_, Some(name)) => check_user_name(name)?,
            (None, None) => {
                return Err(NameError { rule: "a principal begins with User: or Role:" });
            }
        }
        Ok(Self(text.into()))
    }

    /// The principal of a user with a password.
    ///
    /// # Errors
    /// As [`check_user_name`].
    pub fn user(name: &str) -> Result<Self, NameError> {
        check_user_name(name).map(|()| Self([USER, name].concat().into()))
    }

    /// The principal that stands for the members of a role.
    ///
    /// # Errors
    /// As [`check_user_name`].
    pub fn role(name: &str) -> Result<Self, NameError> {
        check_user_name(name).map(|()| Self([ROLE, name].concat().into()))
    }

    /// The principal of a client certificate. `name` looks like `CN=shop`, `CN=shop,O=acme` or `URI=spiffe://shop`.
    ///
    /// # Errors
    /// If the name is a user or token name, is empty or too long, or has a control character.
    pub fn certificate(name: &str) -> Result<Self, NameError> {
        if !name.contains('=') || name.starts_with(TOKEN_PREFIX) {
            return Err(NameError { rule: "the name of a certificate begins like CN= or URI=" });
        }
        Self::parse(&[USER, name].concat())
    }

    /// The principal of a token with this subject.
    ///
    /// # Errors
    /// If the subject is empty or too long, or has a control character.
    pub fn token(subject: &str) -> Result<Self, NameError> {
        Self::parse(&[USER, TOKEN_PREFIX, subject].concat())
    }

    /// The principal that an ACL rule uses to match every authenticated client.
    #[must_use]
    pub fn everyone() -> Self {
        Self(Self::EVERYONE.into())
    }

    /// The whole text, with `User:` or `Role:`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name if it is valid for a password user.
    #[must_use]
    pub fn user_name(&self) -> Option<&str> {
        self.0.strip_prefix(USER).filter(|name| check_user_name(name).is_ok())
    }

    /// Returns the name if it can only come from a certificate.
    #[must_use]
    pub fn certificate_name(&self) -> Option<&str> {
        let name = self.0.strip_prefix(USER)?;
        (name.contains('=') && !name.starts_with(TOKEN_PREFIX)).then_some(name)
    }

    /// The name, if this is a role.
    #[must_use]
    pub fn role_name(&self) -> Option<&str> {
        self.0.strip_prefix(ROLE)
    }

    /// Whether a client can log in as this principal. False for roles and for [`Self::everyone`].
    #[must_use]
    pub fn is_identity(&self) -> bool {
        self.role_name().is_none() && self.as_str() != Self::EVERYONE
    }
}

/// Checks a name from a certificate or a token. The name includes its prefix.
fn check_external_name(name: &str) -> Result<(), NameError> {
    let (prefix, value) = name.split_once('=').unwrap_or_default();
    // A subject starts with an attribute's keyword or numeric OID.
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'.';
    if prefix.is_empty() || !prefix.bytes().all(is_allowed) {
        return Err(NameError { rule: "a name with a '=' begins like CN=, URI= or JWT=" });
    }
    if value.is_empty() || USER.len() + name.len() > PRINCIPAL_BYTES_MAX {
        return Err(NameError { rule: "a principal has a name, and at most 512 bytes" });
    }
    if value.chars().any(char::is_control) {
        return Err(NameError { rule: "a principal has no control characters" });
    }
    Ok(())
}

impl FromStr for Principal {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        Self::parse(text)
    }
}

impl Borrow<str> for Principal {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// A role whose permissions need no ACL rules.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum BuiltInRole {
    /// Passes every check, even if a deny rule matches.
    Admin,
    /// May describe every resource and its configs.
    Monitor,
    /// Has the permissions of `Monitor`, plus AlterConfigs on the cluster. Operations such as a drain require
    /// AlterConfigs.
    Operator,
}

impl BuiltInRole {
    /// All built-in roles.
    pub const ALL: [Self; 3] = [Self::Admin, Self::Monitor, Self::Operator];

    /// The name, without `Role:`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Monitor => "monitor",
            Self::Operator => "operator",
        }
    }

    /// Returns the built-in role with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }

    /// Returns the role as a principal.
    #[must_use]
    pub fn principal(self) -> Principal {
        Principal([ROLE, self.name()].concat().into())
    }
}

/// One member of one role. A role exists as long as a membership or an ACL rule refers to it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Membership {
    /// A principal like `Role:admin`.
    pub role: Principal,
    /// An [identity](Principal::is_identity).
    pub member: Principal,
}

impl Membership {
    /// Makes `member` a member of the role with this name.
    ///
    /// # Errors
    /// If the name is invalid, or the member is not an identity.
    pub fn new(role: &str, member: Principal) -> Result<Self, NameError> {
        let membership = Self { role: Principal::role(role)?, member };
        membership.check().map(|()| membership)
    }

    /// Checks the kinds of both principals, as the broker does.
    ///
    /// # Errors
    /// If `role` is not a role, or `member` is not an identity.
    pub fn check(&self) -> Result<(), NameError> {
        if self.role.role_name().is_none() {
            return Err(NameError { rule: "only a role has members" });
        }
        if !self.member.is_identity() {
            return Err(NameError { rule: "neither a role nor User:* can be a member of a role" });
        }
        Ok(())
    }
}
