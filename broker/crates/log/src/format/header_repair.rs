//! Corrects a single flipped bit in a header. Single-bit errors are common, and a lost header is costly, because the
//! header holds the entry's offsets and the distance to the next entry.
//!
//! A client can embed a valid entry header in a record, so these functions must be called only at positions where a
//! header is known to have been written (I34).

use corelog_base::bit_flip;
use corelog_protocol::batch::BATCH_FORMAT;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, ENTRY_MAGIC, ENTRY_VERSION, EntryHeader};
use corelog_protocol::ids::{LaneId, Lsn};

use super::write_group_header::{MAGIC, WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};

/// Restores an entry header with at most one wrong bit.
#[cold]
pub fn entry_header(bytes: &[u8], lane: LaneId, lsn: Lsn) -> Option<EntryHeader> {
    let bytes: [u8; ENTRY_HEADER_BYTES] = *bytes.first_chunk()?;
    // First compare the fields whose values are known. That rules out most input before the expensive search over every
    // bit.
    if !resembles_entry_header(&bytes, lane) || wrong_bits(&bytes[20..28], &lsn.0.to_le_bytes()) > 1
    {
        return None;
    }
    bit_flip::correct(bytes, |bytes| EntryHeader::decode(bytes).ok())
        .filter(|header| header.lane == lane && header.lsn == lsn)
}

/// Decodes an entry header, or else corrects it as [`entry_header`] does. An intact header is returned even if it has a
/// different lane or LSN.
pub fn decode_or_correct(bytes: &[u8], lane: LaneId, lsn: Lsn) -> Option<EntryHeader> {
    EntryHeader::decode(bytes).ok().or_else(|| entry_header(bytes, lane, lsn))
}

/// Whether these bytes match the fields that all entry headers of this lane share, with at most one wrong bit. Those
/// fields are the magic number, version, lane, three zero bytes and batch format. No correction can turn bytes that
/// fail this test into a header of this lane.
pub fn resembles_entry_header(bytes: &[u8], lane: LaneId) -> bool {
    let Some(bytes) = bytes.first_chunk::<ENTRY_HEADER_BYTES>() else { return false };
    let wrong = wrong_bits(&bytes[..2], &ENTRY_MAGIC.to_le_bytes())
        + wrong_bits(&bytes[2..3], &[ENTRY_VERSION])
        + wrong_bits(&bytes[36..40], &lane.0.to_le_bytes())
        + wrong_bits(&bytes[44..47], &[0; 3])
        + wrong_bits(&bytes[63..], &[BATCH_FORMAT]);
    wrong <= 1
}

/// Restores a write group header with at most one wrong bit.
#[cold]
pub fn write_group_header(bytes: &[u8], nonce: u64, position: u64) -> Option<WriteGroupHeader> {
    let bytes: [u8; WRITE_GROUP_HEADER_BYTES] = *bytes.first_chunk()?;
    let wrong = wrong_bits(&bytes[..4], &MAGIC.to_le_bytes())
        + wrong_bits(&bytes[8..16], &nonce.to_le_bytes())
        + wrong_bits(&bytes[24..32], &position.to_le_bytes());
    if wrong > 1 {
        return None;
    }
    bit_flip::correct(bytes, WriteGroupHeader::decode)
        .filter(|header| header.nonce == nonce && header.position == position)
}

/// Whether the bytes look like a damaged write group header of this segment: at most two bytes of the nonce are wrong,
/// and the magic number or the position is correct. A header from an earlier use of the file has a different nonce.
pub fn is_damaged_write_group_header(bytes: &[u8], nonce: u64, position: u64) -> bool {
    let field = |at: usize, expected: &[u8]| bytes.get(at..at + expected.len()) == Some(expected);
    let stored = bytes.get(8..16).unwrap_or_default();
    let intact_bytes =
        stored.iter().zip(nonce.to_le_bytes()).filter(|(found, own)| **found == *own);
    // A client could fill its records with guesses at the nonce. Six bytes must match, so a block with such a guess has
    // only a one in 10^13 chance of passing.
    intact_bytes.count() >= 6
        && (field(0, &MAGIC.to_le_bytes()) || field(24, &position.to_le_bytes()))
}

/// Whether a write group of this segment starts at these bytes, even though its header is beyond repair. The intact
/// part of the nonce proves that the broker wrote this header, so the group's first entry must follow it.
///
/// A well-formed entry after the header would not be proof by itself, because a reused file is full of old record
/// values, which may imitate an entry.
pub fn begins_damaged_write_group(bytes: &[u8], nonce: u64, position: u64) -> bool {
    // An intact header that names another position belongs to a misdirected write.
    is_damaged_write_group_header(bytes, nonce, position)
        && WriteGroupHeader::decode(bytes).is_none()
}

fn wrong_bits(found: &[u8], expected: &[u8]) -> u32 {
    found.iter().zip(expected).map(|(found, expected)| (found ^ expected).count_ones()).sum()
}

#[cfg(test)]
mod tests {
    use corelog_protocol::entry::EntryKind;
    use corelog_protocol::ids::{Epoch, Offset, PartitionId};

    use super::*;

    fn entry() -> EntryHeader {
        EntryHeader {
            kind: EntryKind::Batch,
            body_len: 99,
            offsets: 3,
            partition: PartitionId(7),
            body_crc: 0xfeed_beef,
            lsn: Lsn(41),
            epoch: Epoch(2),
            base_offset: Offset(1000),
            append_time: 1_700_000_000_000,
            lane: LaneId(4),
        }
    }

    #[test]
    fn one_wrong_bit_in_an_entry_header_is_corrected_and_two_are_not() {
        let bytes = entry().encode();
        for bit in 0..ENTRY_HEADER_BYTES * 8 {
            let mut damaged = bytes;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(entry_header(&damaged, LaneId(4), Lsn(41)), Some(entry()), "bit {bit}");
            assert_eq!(entry_header(&damaged, LaneId(4), Lsn(40)), None);
            let other = (bit + 77) % (ENTRY_HEADER_BYTES * 8);
            damaged[other / 8] ^= 1 << (other % 8);
            assert_eq!(entry_header(&damaged, LaneId(4), Lsn(41)), None, "bits {bit} and {other}");
        }
        assert_eq!(entry_header(&[0; 64], LaneId(0), Lsn(0)), None);
        assert_eq!(entry_header(&bytes[..63], LaneId(4), Lsn(41)), None);
    }

    #[test]
    fn one_wrong_bit_in_a_write_group_header_is_corrected_only_at_its_own_position() {
        let header = WriteGroupHeader {
            nonce: 1 << 63 | 9,
            number: 3,
            position: 8192,
            length: 200,
            entry_count: 2,
            lsn_count: 1,
            first_lsn: Lsn(41),
            durable_end: Lsn(40),
            entries_digest: 0xdead_beef,
        };
        for bit in 0..WRITE_GROUP_HEADER_BYTES * 8 {
            let mut damaged = header.encode();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(write_group_header(&damaged, header.nonce, 8192), Some(header), "bit {bit}");
            assert_eq!(write_group_header(&damaged, header.nonce, 4096), None);
            assert_eq!(write_group_header(&damaged, 7, 8192), None);
        }
    }
}
