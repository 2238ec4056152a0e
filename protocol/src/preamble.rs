//! The preamble: the first 16 bytes of a connection, or the first 16 plaintext bytes if the connection uses TLS. The
//! preamble names the shard that should serve the connection.
//!
//! The broker reads these bytes, and then hands the connection to the requested shard.

use crate::checksum::crc32c;
use crate::ids::ShardId;
use crate::layout::{put, u16_at, u32_at};

/// Length of a preamble.
pub const PREAMBLE_BYTES: usize = 16;

/// The first four bytes of a preamble.
pub const PREAMBLE_MAGIC: [u8; 4] = *b"CRLG";

/// The version of the preamble that this crate writes and reads.
pub const PREAMBLE_VERSION: u16 = 1;

/// First byte of a TLS handshake record. A broker without a cluster key does not support TLS.
pub const TLS_HANDSHAKE: u8 = 0x16;

/// The preamble of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Preamble {
    /// The requested shard. [`ShardId::ANY`] means "any shard", and so does the number of a shard that does not exist
    /// or no longer exists.
    pub shard: ShardId,
}

/// Why bytes are not a valid preamble. The connection is closed without a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the fields' names say it")]
pub enum PreambleError {
    /// The input is shorter than a preamble.
    #[error("{have} of {PREAMBLE_BYTES} preamble bytes")]
    Incomplete { have: usize },
    /// A TLS handshake arrived instead of a preamble, but this broker has no cluster key and so does not support TLS.
    #[error("a TLS hello without a preamble")]
    Tls,
    /// The peer speaks a different protocol.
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

    /// Reads the first 16 bytes of `bytes`. A TLS handshake is recognized by its first byte alone.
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
