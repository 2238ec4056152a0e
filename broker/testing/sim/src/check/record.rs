//! Self-identifying records: every byte of a value is derived from its producer, number and length.

use corelog_protocol::batch::BatchView;

/// A record, unique in a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RecordId {
    pub producer: u32,
    pub sequence: u32,
}

/// A record's offset and identity.
pub type StoredRecord = (u64, RecordId);

/// The shortest value that carries an identity.
pub const VALUE_BYTES_MIN: usize = 12;

/// Replaces the length in a value from [`write_carrier`]. The next constant is the overhead of such a value.
const CARRIER: u32 = u32::MAX;
pub const CARRIER_BYTES: usize = 16;

/// In a key, the forger's bytes follow this separator.
pub const KEY_SEPARATOR: u8 = b'/';

/// Writes a record's value of `len` bytes into a reusable buffer.
pub fn write_value(id: RecordId, len: usize, value: &mut Vec<u8>) {
    assert!(len >= VALUE_BYTES_MIN);
    value.clear();
    value.extend_from_slice(&id.producer.to_le_bytes());
    value.extend_from_slice(&id.sequence.to_le_bytes());
    value.extend_from_slice(&(len as u32).to_le_bytes());
    let mut word = pattern(id);
    while value.len() < len {
        word = word.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29) ^ 0x5bd1_e995;
        let bytes = word.to_le_bytes();
        let take = bytes.len().min(len - value.len());
        value.extend_from_slice(&bytes[..take]);
    }
}

/// Writes the value of a record that carries the forger's bytes. A checksum replaces the pattern.
pub fn write_carrier(id: RecordId, carried: &[u8], value: &mut Vec<u8>) {
    value.clear();
    value.extend_from_slice(&id.producer.to_le_bytes());
    value.extend_from_slice(&id.sequence.to_le_bytes());
    value.extend_from_slice(&CARRIER.to_le_bytes());
    value.extend_from_slice(&(crc32c::crc32c(carried) ^ pattern(id) as u32).to_le_bytes());
    value.extend_from_slice(carried);
}

/// Returns the identity in a value, if every byte matches it.
pub fn read_value(value: &[u8], scratch: &mut Vec<u8>) -> Option<RecordId> {
    let word = |at: usize| value.get(at..at + 4)?.try_into().ok().map(u32::from_le_bytes);
    let id = RecordId { producer: word(0)?, sequence: word(4)? };
    match word(8)? {
        CARRIER => write_carrier(id, value.get(CARRIER_BYTES..)?, scratch),
        len if len as usize == value.len() => write_value(id, value.len(), scratch),
        _ => return None,
    }
    (scratch == value).then_some(id)
}

/// Returns the offset delta and the identity of each record of a batch, in order. Reads only the first bytes of each.
pub fn record_ids<'a>(batch: &BatchView<'a>) -> impl Iterator<Item = (u32, RecordId)> + 'a {
    batch.records().map_while(Result::ok).filter_map(|record| {
        let word =
            |at: usize| record.value?.get(at..at + 4)?.try_into().ok().map(u32::from_le_bytes);
        Some((record.offset_delta, RecordId { producer: word(0)?, sequence: word(4)? }))
    })
}

/// The key for a keyed record. Only a few keys are in use at a time, so that records share them.
pub fn key_of(id: RecordId) -> Vec<u8> {
    format!("key-{}", pattern(id) % 13 + u64::from(id.sequence / 32)).into_bytes()
}

fn pattern(id: RecordId) -> u64 {
    (u64::from(id.producer) << 32 | u64::from(id.sequence)).wrapping_mul(0xd6e8_feb8_6659_fd93) | 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_names_its_record_and_any_changed_byte_is_noticed() {
        let id = RecordId { producer: 3, sequence: 900 };
        let (mut value, mut scratch) = (Vec::new(), Vec::new());
        for len in [12, 13, 20, 777] {
            write_value(id, len, &mut value);
            assert_eq!(read_value(&value, &mut scratch), Some(id));
            for at in 0..len {
                value[at] ^= 1;
                assert_ne!(read_value(&value, &mut scratch), Some(id), "byte {at} of {len}");
                value[at] ^= 1;
            }
            assert_eq!(read_value(&value[..len - 1], &mut scratch), None);
        }
    }
}
