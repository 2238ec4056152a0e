//! Corrects a single flipped bit in a header that has a checksum.

/// Flips each bit of `bytes` in turn, and returns the first result that `decode` accepts.
///
/// The CRC32C of a 64-byte header has a Hamming distance of 6, so a correction that passes the checksum is the original
/// header. Call this only where a header is known to have been written. At any other position, the bytes may be a
/// record's contents.
pub fn correct<const N: usize, T>(
    mut bytes: [u8; N],
    decode: impl Fn(&[u8]) -> Option<T>,
) -> Option<T> {
    for bit in 0..N * 8 {
        bytes[bit / 8] ^= 1 << (bit % 8);
        if let Some(found) = decode(&bytes) {
            return Some(found);
        }
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
    None
}
