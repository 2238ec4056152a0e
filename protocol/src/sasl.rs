//! The SASL login mechanisms, and the message formats of PLAIN and OAUTHBEARER, which need only one message each. SCRAM
//! is in [`scram`]. The native protocol and the Kafka protocol carry the same bytes.
//!
//! SASL lets a client specify an authorization id, which is another user to act as. Corelog only accepts the client's
//! own name there.

use crate::scram;

/// A way to log in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mechanism {
    /// Proof of knowledge of the password.
    Scram(scram::Mechanism),
    /// The client sends the password itself (RFC 4616). Allowed only over TLS.
    Plain,
    /// The client sends a signed token (RFC 7628). Allowed only over TLS.
    OauthBearer,
}

impl Mechanism {
    /// All mechanisms.
    pub const ALL: [Self; 4] = [
        Self::Scram(scram::Mechanism::Sha256),
        Self::Scram(scram::Mechanism::Sha512),
        Self::Plain,
        Self::OauthBearer,
    ];

    /// The name on the wire.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Scram(mechanism) => mechanism.name(),
            Self::Plain => "PLAIN",
            Self::OauthBearer => "OAUTHBEARER",
        }
    }

    /// Returns the mechanism with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mechanism| mechanism.name() == name)
    }
}

/// Why a PLAIN or OAUTHBEARER message is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SaslError {
    /// The message does not have the form that its mechanism defines.
    #[error("the message does not have the form of its SASL mechanism")]
    Malformed,
    /// The client wants to act as another user.
    #[error("the authorization id differs from the user's name")]
    AuthorizationId,
}

/// A PLAIN message.
#[derive(Clone, Copy)]
pub struct Plain<'a> {
    /// The user's name.
    pub user: &'a str,
    /// The user's password.
    pub password: &'a [u8],
}

impl<'a> Plain<'a> {
    /// Returns the message for this user.
    #[must_use]
    pub fn encode(user: &str, password: &[u8]) -> Vec<u8> {
        [b"\0", user.as_bytes(), b"\0", password].concat()
    }

    /// Reads a message: authorization id, user and password, separated by zero bytes.
    pub fn parse(message: &'a [u8]) -> Result<Self, SaslError> {
        let mut parts = message.split(|byte| *byte == 0);
        let (Some(authorization_id), Some(user), Some(password), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(SaslError::Malformed);
        };
        if user.is_empty() || password.is_empty() {
            return Err(SaslError::Malformed);
        }
        if !authorization_id.is_empty() && authorization_id != user {
            return Err(SaslError::AuthorizationId);
        }
        Ok(Self { user: str::from_utf8(user).map_err(|_| SaslError::Malformed)?, password })
    }
}

/// An OAUTHBEARER message.
#[derive(Clone)]
pub struct Bearer<'a> {
    /// The authorization id. If present, it must equal the token's subject. Only the code that verifies the token can
    /// check this.
    pub authorization_id: Option<String>,
    /// The token, not verified yet.
    pub token: &'a str,
}

impl<'a> Bearer<'a> {
    /// Returns the message for this token.
    #[must_use]
    pub fn encode(token: &str) -> Vec<u8> {
        format!("n,,\x01auth=Bearer {token}\x01\x01").into_bytes()
    }

    /// Reads a message. Extensions are ignored.
    pub fn parse(message: &'a [u8]) -> Result<Self, SaslError> {
        Self::parse_text(str::from_utf8(message).map_err(|_| SaslError::Malformed)?)
            .ok_or(SaslError::Malformed)
    }

    fn parse_text(message: &'a str) -> Option<Self> {
        let header = Gs2Header::parse(message)?;
        let pairs = header.rest.strip_prefix('\x01')?.strip_suffix("\x01\x01")?;
        let mut values = pairs.split('\x01').filter_map(|pair| pair.strip_prefix("auth="));
        let (scheme, token) = values.next()?.split_once(' ')?;
        let token = token.trim_start_matches(' ');
        let is_valid =
            values.next().is_none() && scheme.eq_ignore_ascii_case("bearer") && !token.is_empty();
        is_valid.then_some(Self { authorization_id: header.authorization_id, token })
    }
}

/// The start of a client's first message in SCRAM and OAUTHBEARER, such as `n,,` or `n,a=shop,` (RFC 5801).
pub(crate) struct Gs2Header<'a> {
    /// The header as it was sent.
    pub text: &'a str,
    pub authorization_id: Option<String>,
    /// The message after the header.
    pub rest: &'a str,
}

impl<'a> Gs2Header<'a> {
    /// Parses the header. Returns `None` if it is malformed, or if the client requires channel binding, which none of
    /// the offered mechanisms supports.
    pub fn parse(message: &'a str) -> Option<Self> {
        let after_flag = message.strip_prefix("n,").or_else(|| message.strip_prefix("y,"))?;
        let (attribute, rest) = after_flag.split_once(',')?;
        let authorization_id = match attribute {
            "" => None,
            attribute => Some(unescape_name(attribute.strip_prefix("a=")?)?),
        };
        Some(Self { text: message.strip_suffix(rest)?, authorization_id, rest })
    }
}

/// Writes `=` as `=3D`, and `,` as `=2C`.
pub(crate) fn escape_name(name: &str) -> String {
    name.replace('=', "=3D").replace(',', "=2C")
}

/// Reverses [`escape_name`]. Returns `None` if the name is empty, or contains any other `=`.
pub(crate) fn unescape_name(escaped: &str) -> Option<String> {
    let name = escaped.replace("=2C", ",").replace("=3D", "=");
    (!name.is_empty() && escape_name(&name) == escaped).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_message_has_exactly_three_parts_and_no_foreign_authorization_id() {
        let message = Plain::encode("shop", b"secret");
        let plain = Plain::parse(&message).unwrap();
        assert_eq!((plain.user, plain.password), ("shop", &b"secret"[..]));
        assert!(Plain::parse(b"shop\0shop\0secret").is_ok());
        assert_eq!(Plain::parse(b"admin\0shop\0secret").err(), Some(SaslError::AuthorizationId));
        for bad in
            [&b""[..], b"shop\0secret", b"\0\0secret", b"\0shop\0", b"\0a\0b\0", b"\0\xff\0b"]
        {
            assert_eq!(Plain::parse(bad).err(), Some(SaslError::Malformed), "{bad:?}");
        }
    }

    #[test]
    fn bearer_message_has_exactly_one_token() {
        assert_eq!(Bearer::parse(&Bearer::encode("a.b.c")).unwrap().token, "a.b.c");
        let bearer =
            Bearer::parse(b"n,a=x=2Cy,\x01host=h\x01auth=bearer t\x01e=1\x01\x01").unwrap();
        assert_eq!((bearer.authorization_id.as_deref(), bearer.token), (Some("x,y"), "t"));
        for bad in [
            "",
            "n,,\x01auth=Bearer t\x01",
            "n,,\x01auth=Basic t\x01\x01",
            "n,,\x01auth=Bearer \x01\x01",
            "n,,\x01auth=Bearer t\x01auth=Bearer u\x01\x01",
            "p=tls-unique,,\x01auth=Bearer t\x01\x01",
            "n,a=x=y,\x01auth=Bearer t\x01\x01",
        ] {
            assert!(Bearer::parse(bad.as_bytes()).is_err(), "{bad:?}");
        }
    }
}
