//! CRC32C (Castagnoli) over whole buffers or piece by piece. 10 to 12 GB/s with the CPU's instruction.

/// An incremental CRC32C, for a body that arrives in pieces.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Crc {
    value: u32,
}

impl Crc {
    /// Starts a checksum over no bytes.
    #[must_use]
    pub const fn new() -> Self {
        Self { value: 0 }
    }

    /// Continues from the checksum of all previous pieces.
    #[must_use]
    pub const fn resume(value: u32) -> Self {
        Self { value }
    }

    /// Adds the next piece.
    #[inline]
    pub fn update(&mut self, bytes: &[u8]) {
        self.value = crc32c::crc32c_append(self.value, bytes);
    }

    /// Returns the checksum of all pieces so far.
    #[must_use]
    pub const fn value(self) -> u32 {
        self.value
    }
}

/// Returns the checksum of `bytes`.
#[inline]
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}

/// Writes the checksum that starts every body of an entry: the CRC32C of the remaining bytes, big-endian.
///
/// # Panics
/// If `body` has fewer than 4 bytes.
#[inline]
pub fn seal_body(body: &mut [u8]) {
    let (crc, rest) = body.split_at_mut(4);
    crc.copy_from_slice(&crc32c(rest).to_be_bytes());
}

/// Whether `body` starts with the checksum that [`seal_body`] writes.
#[inline]
#[must_use]
pub fn is_body_intact(body: &[u8]) -> bool {
    body.split_first_chunk().is_some_and(|(crc, rest)| u32::from_be_bytes(*crc) == crc32c(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_of_pieces_equals_checksum_of_the_whole() {
        // The check value of CRC-32C in the catalog of parametrized CRC algorithms.
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        for cut in 0..=9 {
            let mut crc = Crc::new();
            crc.update(&b"123456789"[..cut]);
            let mut crc = Crc::resume(crc.value());
            crc.update(&b"123456789"[cut..]);
            assert_eq!(crc.value(), 0xe306_9283);
        }
    }
}
