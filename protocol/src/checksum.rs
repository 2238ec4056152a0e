//! CRC32C (Castagnoli) over whole buffers or incrementally. Runs at 10 to 16 GB/s with the CPU's CRC instruction.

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

    /// Adds the next piece.
    #[inline]
    pub fn update(&mut self, bytes: &[u8]) {
        self.value = append(self.value, bytes);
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
    append(0, bytes)
}

/// Minimum length at which the `crc32c` crate processes three streams in parallel. For shorter inputs, aligning the
/// input only costs time.
#[cfg(target_arch = "x86_64")]
const PARALLEL_BYTES_MIN: usize = 768;

#[inline]
fn append(crc: u32, bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() < PARALLEL_BYTES_MIN && is_x86_feature_detected!("sse4.2") {
        #[allow(unsafe_code)]
        // SAFETY: the CPU supports SSE 4.2, which is all that the function requires.
        return unsafe { append_short(crc, bytes) };
    }
    crc32c::crc32c_append(crc, bytes)
}

/// Checksums a header or a small batch. A request with one record needs several such checksums.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn append_short(crc: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64};
    let (words, mut rest) = bytes.as_chunks();
    let mut wide = u64::from(!crc);
    for word in words {
        wide = _mm_crc32_u64(wide, u64::from_le_bytes(*word));
    }
    let mut crc = wide as u32;
    if let Some((half, behind)) = rest.split_first_chunk() {
        (crc, rest) = (_mm_crc32_u32(crc, u32::from_le_bytes(*half)), behind);
    }
    for byte in rest {
        crc = _mm_crc32_u8(crc, *byte);
    }
    !crc
}

/// Writes the checksum with which every entry body starts: the CRC32C of the remaining bytes, big-endian.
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
    fn checksum_equals_that_of_the_crate_at_every_length_and_alignment() {
        let bytes: Vec<u8> = (0..1_000_u32).map(|at| ((at * at) >> 3) as u8).collect();
        for start in 0..8 {
            for end in start..bytes.len() {
                let (part, crc) = (&bytes[start..end], end as u32);
                assert_eq!(append(crc, part), crc32c::crc32c_append(crc, part), "{start}..{end}");
            }
        }
    }

    #[test]
    fn checksum_of_pieces_equals_checksum_of_the_whole() {
        // The check value of CRC-32C in the catalog of parametrized CRC algorithms.
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        for cut in 0..=9 {
            let mut crc = Crc::new();
            crc.update(&b"123456789"[..cut]);
            crc.update(&b"123456789"[cut..]);
            assert_eq!(crc.value(), 0xe306_9283);
        }
    }
}
