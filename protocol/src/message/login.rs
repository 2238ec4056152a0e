//! Login messages that follow the [`Hello`](super::Hello). They carry the bytes of a [SASL mechanism](crate::sasl).
//! Their `Debug` output omits those bytes.

use std::fmt;

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, Vector, WIPOffset};

use super::{TABLES_MAX, check, message, read_root, sealed, text};
use crate::generated::session as wire;
use crate::malformed::MalformedError;

/// Maximum length of one SASL message, large enough for a token with many claims.
pub const CREDENTIALS_BYTES_MAX: usize = 12 << 10;

/// Defines a message that contains only SASL bytes.
macro_rules! sasl_message {
    ($(#[$doc:meta])* $name:ident, $args:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq)]
        pub struct $name {
            /// One SASL message. At most [`CREDENTIALS_BYTES_MAX`].
            pub data: Vec<u8>,
        }

        impl $name {
            /// Reads a control part.
            pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
                let table = read_root::<wire::$name>(control, TABLES_MAX)?;
                Ok(Self { data: login_bytes(table.data(), "login: length of data")? })
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }

        impl sealed::Table for $name {
            fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
                let args = wire::$args { data: Some(builder.create_vector(&self.data)) };
                wire::$name::create(builder, &args).as_union_value()
            }
        }

        message!($name);
    };
}

sasl_message! {
    /// The broker's reply to a [`Hello`](super::Hello) or a [`Reauthenticate`] whose mechanism needs another round.
    AuthChallenge, AuthChallengeArgs
}

sasl_message! {
    /// The client's response to an [`AuthChallenge`]. The broker replies with a [`HelloReply`](super::HelloReply).
    AuthResponse, AuthResponseArgs
}

/// Logs in again as the same principal on an open connection, which renews the session's lifetime.
#[derive(Clone, PartialEq, Eq)]
pub struct Reauthenticate {
    /// Name of a [SASL mechanism](crate::sasl::Mechanism).
    pub mechanism: String,
    /// The first message of the mechanism. At most [`CREDENTIALS_BYTES_MAX`].
    pub credentials: Vec<u8>,
}

impl Reauthenticate {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::Reauthenticate>(control, TABLES_MAX)?;
        Ok(Self {
            mechanism: text(table.mechanism(), "reauthenticate: length of mechanism")?,
            credentials: login_bytes(table.credentials(), "reauthenticate: length of credentials")?,
        })
    }
}

impl fmt::Debug for Reauthenticate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reauthenticate").field("mechanism", &self.mechanism).finish_non_exhaustive()
    }
}

impl sealed::Table for Reauthenticate {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let args = wire::ReauthenticateArgs {
            mechanism: Some(builder.create_string(&self.mechanism)),
            credentials: Some(builder.create_vector(&self.credentials)),
        };
        wire::Reauthenticate::create(builder, &args).as_union_value()
    }
}

message!(Reauthenticate);

/// Returns a SASL message after checking its length. An absent message is returned as empty.
pub(super) fn login_bytes(
    value: Option<Vector<'_, u8>>,
    reason: &'static str,
) -> Result<Vec<u8>, MalformedError> {
    let bytes = value.map(|vector| vector.bytes()).unwrap_or_default();
    check(bytes.len() <= CREDENTIALS_BYTES_MAX, reason)?;
    Ok(bytes.to_vec())
}
