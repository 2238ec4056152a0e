//! The nonces of a log's segments.

use corelog_protocol::secret::Secret;

/// Draws the nonces that mark commit headers and footers as the broker's own (I34).
///
/// A client that could predict a nonce could hide a valid commit in a record. So nonces do not come from the shard's
/// generator of random numbers, whose state follows from any one of its outputs, such as the id of a group member.
#[derive(Debug)]
pub struct SegmentNonces {
    secret: Secret,
    /// Keeps the logs that share a secret apart.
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
