//! The preamble: the first 16 bytes of a connection, or of its plaintext if it has TLS. They name the shard that shall serve the
//! connection.
//!
//! The broker reads these bytes, and then passes the connection to the wanted shard.

use crate::checksum::crc32c;
use crate::ids::ShardId;
use crate::layout::{put, u16_at, u32_at};

/// Length of a preamble.
pub const PREAMBLE_BYTES: usize = 16;

/// The first four bytes of a preamble.
pub const PREAMBLE_MAGIC: [u8; 4] = *b"CRLG";

/// The version of the preamble that this crate writes and reads.
pub const PREAMBLE_VERSION: u16 = 1;

/// First byte of a TLS handshake record. A broker without a cluster key serves no TLS.
pub const TLS_HANDSHAKE: u8 = 0x16;

/// The preamble of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Preamble {
    /// The wanted shard. [`ShardId::ANY`] and numbers that do not exist (any more) mean "any shard".
    pub shard: ShardId,
}

/// Why bytes are not a valid preamble. The connection is closed without an answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the fields' names say it")]
pub enum PreambleError {
    /// Fewer bytes than a preamble has.
    #[error("{have} of {PREAMBLE_BYTES} preamble bytes")]
    Incomplete { have: usize },
    /// A TLS handshake where a preamble is due: this broker has no cluster key, and serves no TLS.
    #[error("a TLS hello without a preamble")]
    Tls,
    /// Another protocol.
    #[error("not a Corelog preamble")]
    Magic,
    /// The checksum does not match.
    #[error("preamble checksum does not match")]
    Crc,
    /// A version that is unknown to this crate.
    #[error("preamble version {version} is not known")]
    Version { version: u16 },
    /// A reserved field is not zero.
    #[error("a reserved preamble field is not zero")]
    Reserved,
}

impl Preamble {
    /// Returns the encoded preamble.
    pub fn encode(self) -> [u8; PREAMBLE_BYTES] {
        let mut bytes = [0; PREAMBLE_BYTES];
        put(&mut bytes, 0, PREAMBLE_MAGIC);
        put(&mut bytes, 4, PREAMBLE_VERSION.to_le_bytes());
        put(&mut bytes, 6, self.shard.0.to_le_bytes());
        let crc = crc32c(&bytes[..12]);
        put(&mut bytes, 12, crc.to_le_bytes());
        bytes
    }

    /// Reads the first 16 of `bytes`. A TLS handshake is recognized by its first byte alone.
    pub fn decode(bytes: &[u8]) -> Result<Self, PreambleError> {
        if bytes.first() == Some(&TLS_HANDSHAKE) {
            return Err(PreambleError::Tls);
        }
        let Some(bytes) = bytes.first_chunk::<PREAMBLE_BYTES>() else {
            return Err(PreambleError::Incomplete { have: bytes.len() });
        };
        if bytes[..4] != PREAMBLE_MAGIC {
            return Err(PreambleError::Magic);
        }
        if u32_at(bytes, 12) != crc32c(&bytes[..12]) {
            return Err(PreambleError::Crc);
        }
        let version = u16_at(bytes, 4);
        if version != PREAMBLE_VERSION {
            return Err(PreambleError::Version { version });
        }
        if u32_at(bytes, 8) != 0 {
            return Err(PreambleError::Reserved);
        }
        Ok(Self { shard: ShardId(u16_at(bytes, 6)) })
    }
}
