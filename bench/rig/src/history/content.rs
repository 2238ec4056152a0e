//! Generates records whose bytes are derived from their stream and sequence number, so that every byte can be verified
//! without storing the record.
//!
//! ```text
//! value:  seed u64 │ stream u32 │ length u32 │ sequence u64 │ pseudorandom bytes, drawn from all of these
//! ```
//! If the scenario has a payload, a slice of it replaces the pseudorandom bytes.

use std::fmt;
use std::sync::Arc;

use corelog_protocol::random::Random;

/// Size of the header before the pseudorandom bytes, and therefore the minimum length of a value.
pub const HEAD_BYTES: usize = 24;

/// Identifies a record of the run. A stream's sequence numbers are contiguous and start at 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RecordId {
    pub stream: u32,
    pub sequence: u64,
}

impl RecordId {
    /// Reads the id from a value's header, without checking any other byte.
    pub fn in_head(value: &[u8]) -> Option<Self> {
        let head = value.first_chunk::<HEAD_BYTES>()?;
        let stream = u32::from_le_bytes(*head[8..].first_chunk()?);
        Some(Self { stream, sequence: u64::from_le_bytes(*head[16..].first_chunk()?) })
    }
}

impl fmt::Display for RecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "record {} of stream {}", self.sequence, self.stream)
    }
}

/// Generates the records of a run, and identifies them when they are read back.
#[derive(Clone, Debug)]
pub struct Content {
    pub seed: u64,
    /// Number of distinct keys in each stream, or 0 if its records have no key.
    keys: Arc<[u64]>,
    /// The scenario's payload, or empty if the scenario has none.
    payload: Arc<[u8]>,
}

impl Content {
    pub fn new(seed: u64, keys: impl IntoIterator<Item = u64>) -> Self {
        Self { seed, keys: keys.into_iter().collect(), payload: Arc::default() }
    }

    #[must_use]
    pub fn with_payload(self, payload: Arc<[u8]>) -> Self {
        Self { payload, ..self }
    }

    /// The bytes that follow the header in a value of this length. A stream's values cycle through the payload.
    fn payload_pieces(&self, id: RecordId, bytes: usize) -> impl Iterator<Item = &[u8]> {
        let len = self.payload.len() as u64;
        let number = id.sequence.wrapping_add(mix(id.stream.into())) % len;
        let mut start = ((number * bytes as u64 + HEAD_BYTES as u64) % len) as usize;
        let mut missing = bytes - HEAD_BYTES;
        std::iter::from_fn(move || {
            let rest = &self.payload[std::mem::take(&mut start)..];
            let piece = &rest[..missing.min(rest.len())];
            missing -= piece.len();
            (!piece.is_empty()).then_some(piece)
        })
    }

    /// Writes a record's value, and returns the record's key. The value is at least [`HEAD_BYTES`] long.
    pub fn write(&self, id: RecordId, bytes: usize, value: &mut Vec<u8>) -> Option<[u8; 16]> {
        assert!(bytes >= HEAD_BYTES);
        value.resize(bytes, 0);
        let (head, body) = value.split_at_mut(HEAD_BYTES);
        head[..8].copy_from_slice(&self.seed.to_le_bytes());
        head[8..12].copy_from_slice(&id.stream.to_le_bytes());
        head[12..16].copy_from_slice(&(bytes as u32).to_le_bytes());
        head[16..].copy_from_slice(&id.sequence.to_le_bytes());

        if self.payload.is_empty() {
            let mut filler = filler(self.seed, id);
            let (words, rest) = body.as_chunks_mut();
            words.iter_mut().for_each(|word| *word = filler());
            rest.copy_from_slice(&filler()[..rest.len()]);
        } else {
            value.truncate(HEAD_BYTES);
            self.payload_pieces(id, bytes).for_each(|piece| value.extend_from_slice(piece));
        }
        self.key(id)
    }

    /// Identifies the record with this key and value. Returns `None` if this run did not generate these bytes.
    pub fn identify(&self, key: Option<&[u8]>, value: Option<&[u8]>) -> Option<RecordId> {
        let value = value?;
        let (head, body) = value.split_at_checked(HEAD_BYTES)?;
        let word = |at: usize| u64::from_le_bytes(std::array::from_fn(|index| head[at + index]));
        let id = RecordId::in_head(value)?;
        if word(0) != self.seed || (word(8) >> 32) as usize != value.len() {
            return None;
        }

        let is_intact = if self.payload.is_empty() {
            let mut filler = filler(self.seed, id);
            let (words, rest) = body.as_chunks();
            words.iter().all(|word| *word == filler()) && *rest == filler()[..rest.len()]
        } else {
            let mut pieces = self.payload_pieces(id, value.len());
            pieces.try_fold(body, |rest, piece| rest.strip_prefix(piece)).is_some()
        };
        (is_intact && self.key(id).as_ref().map(|key| &key[..]) == key).then_some(id)
    }

    /// Returns the record's key. Records use the stream's keys in a scrambled order.
    pub fn key(&self, id: RecordId) -> Option<[u8; 16]> {
        let keys = *self.keys.get(id.stream as usize)?;
        let chosen = mix(id.sequence.wrapping_mul(31) + u64::from(id.stream)).checked_rem(keys)?;
        let mut key = [0; 16];
        key[..8].copy_from_slice(&u64::from(id.stream).to_be_bytes());
        key[8..].copy_from_slice(&chosen.to_be_bytes());
        Some(key)
    }
}

/// Returns a generator that yields a record's pseudorandom bytes, eight per call.
fn filler(seed: u64, id: RecordId) -> impl FnMut() -> [u8; 8] {
    let mut random = Random::new(mix(seed ^ mix(u64::from(id.stream)) ^ id.sequence));
    move || random.next_u64().to_le_bytes()
}

/// Scrambles the bits of a number.
fn mix(number: u64) -> u64 {
    Random::new(number).next_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: RecordId = RecordId { stream: 3, sequence: 77 };

    #[test]
    fn a_value_identifies_its_record_in_its_own_run_only() {
        let [content, other] = [9, 8].map(|seed| Content::new(seed, [0; 4]));
        for bytes in [24, 25, 31, 32, 100, 1024] {
            let mut value = Vec::new();
            assert_eq!(content.write(ID, bytes, &mut value), None);
            assert_eq!(value.len(), bytes);
            assert_eq!(content.identify(None, Some(&value)), Some(ID));
            assert_eq!(other.identify(None, Some(&value)), None);
        }
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let content = Content::new(9, [0; 4]);
        let mut value = Vec::new();
        content.write(ID, 61, &mut value);
        for bit in 0..value.len() * 8 {
            value[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(content.identify(None, Some(&value)), None, "bit {bit}");
            value[bit / 8] ^= 1 << (bit % 8);
        }
        for len in 0..value.len() {
            assert_eq!(content.identify(None, Some(&value[..len])), None, "cut to {len}");
        }
    }

    #[test]
    fn values_go_round_their_payload_and_a_changed_byte_is_detected() {
        let content = Content::new(9, [0; 4]).with_payload(Arc::from(*b"0123456789"));
        let mut value = Vec::new();
        content.write(ID, 40, &mut value);
        assert_eq!(&value[HEAD_BYTES..], b"4567890123456789");
        assert_eq!(content.identify(None, Some(&value)), Some(ID));

        value[39] ^= 1;
        assert_eq!(content.identify(None, Some(&value)), None);
    }

    #[test]
    fn a_record_with_another_key_is_not_identified() {
        let content = Content::new(1, [0, 0, 0, 50]);
        let mut value = Vec::new();
        let key = content.write(ID, 40, &mut value).unwrap();
        assert_eq!(content.identify(Some(&key), Some(&value)), Some(ID));
        assert_eq!(content.identify(None, Some(&value)), None);
        assert_eq!(content.identify(Some(b"other"), Some(&value)), None);
        assert_eq!(content.identify(Some(&key), None), None);
    }
}
