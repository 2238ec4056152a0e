//! Variable-length integers (LEB128). Writers use the shortest form. Readers also accept longer ones, as Kafka does.

use super::error::RecordFault;

/// The longest encoding of a u64.
pub(crate) const VARINT_BYTES_MAX: usize = 10;

/// The longest encoding of a length, a count or an offset delta. Kafka's clients cannot read a longer one.
const SHORT_VARINT_BYTES_MAX: usize = 5;

/// Encoded length of `value` in bytes.
#[inline]
pub(crate) const fn varint_bytes(value: u64) -> usize {
    // 7 bits per byte. 0 takes one byte, like 1.
    (70 - (value | 1).leading_zeros() as usize) / 7
}

/// Appends `value` to `out`.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Reads a number from the front of `bytes`.
#[inline]
pub fn take_varint(bytes: &mut &[u8]) -> Result<u64, RecordFault> {
    take_varint_within::<VARINT_BYTES_MAX>(bytes)
}

/// Reads a number of at most 5 bytes from the front of `bytes`.
#[inline]
pub(crate) fn take_short_varint(bytes: &mut &[u8]) -> Result<u64, RecordFault> {
    take_varint_within::<SHORT_VARINT_BYTES_MAX>(bytes)
}

#[inline]
fn take_varint_within<const BYTES_MAX: usize>(bytes: &mut &[u8]) -> Result<u64, RecordFault> {
    // Two bytes cover lengths and deltas below 8,192.
    let (value, rest) = match **bytes {
        [low @ ..0x80, ref rest @ ..] => (u64::from(low), rest),
        [low, high @ ..0x80, ref rest @ ..] => (u64::from(low & 0x7f) | u64::from(high) << 7, rest),
        _ => split_long_varint::<BYTES_MAX>(bytes)?,
    };
    *bytes = rest;
    Ok(value)
}

#[cold]
fn split_long_varint<const BYTES_MAX: usize>(bytes: &[u8]) -> Result<(u64, &[u8]), RecordFault> {
    let mut value = 0;
    for (index, &byte) in bytes.iter().take(BYTES_MAX).enumerate() {
        // The tenth byte has room for one bit.
        if index == VARINT_BYTES_MAX - 1 && byte > 1 {
            return Err(RecordFault::Varint);
        }
        value |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            return Ok((value, &bytes[index + 1..]));
        }
    }
    Err(if bytes.len() < BYTES_MAX { RecordFault::Truncated } else { RecordFault::Varint })
}

/// Maps signed numbers to unsigned ones, so that small absolute values stay small.
#[inline]
pub const fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}

/// Inverse of [`zigzag`].
#[inline]
pub const fn unzigzag(value: u64) -> i64 {
    (value >> 1).cast_signed() ^ -((value & 1).cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip_in_their_shortest_form() {
        let edges = (0..64).flat_map(|bit| [(1u64 << bit) - 1, 1 << bit, (1 << bit) + 1]);
        for value in edges.chain([u64::MAX]) {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            assert_eq!(out.len(), varint_bytes(value), "{value}");
            let mut bytes = &out[..];
            assert_eq!(take_varint(&mut bytes), Ok(value));
            assert!(bytes.is_empty());
            for cut in 0..out.len() {
                assert_eq!(take_varint(&mut &out[..cut]), Err(RecordFault::Truncated));
            }
        }
        for value in [0, 1, -1, i64::MAX, i64::MIN] {
            assert_eq!(unzigzag(zigzag(value)), value);
        }
    }

    #[test]
    fn padded_varints_are_read_and_overflowing_ones_are_rejected() {
        assert_eq!(take_varint(&mut &[0x81, 0x00][..]), Ok(1));
        assert_eq!(take_short_varint(&mut &[0x81, 0x80, 0x80, 0x80, 0x00][..]), Ok(1));
        let six_bytes = [0x81, 0x80, 0x80, 0x80, 0x80, 0x00];
        assert_eq!(take_short_varint(&mut &six_bytes[..]), Err(RecordFault::Varint));
        assert_eq!(take_varint(&mut &six_bytes[..]), Ok(1));
        let overflow = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02];
        assert_eq!(take_varint(&mut &overflow[..]), Err(RecordFault::Varint));
        assert_eq!(take_varint(&mut &[0xff; 11][..]), Err(RecordFault::Varint));
    }
}
