//! Generates the nonces for a log's segments.

use corelog_protocol::secret::Secret;

/// Generates the nonces that mark write group headers and footers as written by the broker (I34).
///
/// A client that could predict a nonce could embed a valid write group in a record. The state of the shard's random
/// number generator can be derived from any one of its outputs, such as a group member id, so nonces do not come from
/// that generator.
#[derive(Debug)]
pub struct SegmentNonces {
    secret: Secret,
    /// Makes the nonces differ between logs that share a secret.
    salt: u64,
    count: u64,
}

impl SegmentNonces {
    pub fn new(secret: Secret, salt: u64) -> Self {
        Self { secret, salt, count: 0 }
    }

    pub fn draw(&mut self) -> u64 {
        self.count += 1;
        let [b0, b1, b2, b3, b4, b5, b6, b7, ..] =
            self.secret.derive(&[b"segment", &self.salt.to_le_bytes(), &self.count.to_le_bytes()]);
        u64::from_le_bytes([b0, b1, b2, b3, b4, b5, b6, b7])
    }
}
