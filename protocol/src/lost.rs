//! Placeholder for an entry body that no replica can read any more.
//!
//! The entry keeps its header, so its LSN, partition and offsets stay assigned and all later entries keep their
//! positions. The body is replaced by a marker of the same length:
//!
//! ```text
//! crc32c u32 (of all that follows) | "LOST" | zeros, as many as the body had bytes
//! ```
//! The marker's own checksum is valid but differs from the one in the entry header, so the marker cannot be mistaken
//! for another body. The marker depends on the header alone, so every replica writes the same bytes.

use crate::checksum::{crc32c, seal_body};
use crate::entry::EntryHeader;

/// Marks a lost body, directly after its checksum.
pub const LOST_MARK: [u8; 4] = *b"LOST";

/// Minimum length of a body that can be marked as lost. All batches are longer.
pub const LOST_BODY_BYTES_MIN: usize = 8;

impl EntryHeader {
    /// Overwrites this entry's body with the lost-body marker. Returns false and changes nothing if the body is too
    /// short for the marker, or `body` has the wrong length.
    #[must_use]
    pub fn write_lost_body(&self, body: &mut [u8]) -> bool {
        if body.len() != self.body_len as usize || body.len() < LOST_BODY_BYTES_MIN {
            return false;
        }
        body.fill(0);
        body[4..8].copy_from_slice(&LOST_MARK);
        seal_body(body);
        true
    }

    /// Whether `body` marks this entry's body as lost.
    #[must_use]
    pub fn is_lost(&self, body: &[u8]) -> bool {
        let Some((stored, rest)) = body.split_first_chunk::<4>() else { return false };
        let stored = u32::from_be_bytes(*stored);
        body.len() == self.body_len as usize
            && rest.starts_with(&LOST_MARK)
            && rest[LOST_MARK.len()..].iter().all(|byte| *byte == 0)
            && stored != self.body_crc
            && stored == crc32c(rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::EntryKind;
    use crate::ids::{Epoch, LaneId, Lsn, Offset, PartitionId};

    fn header(body_len: u32, body_crc: u32) -> EntryHeader {
        EntryHeader {
            kind: EntryKind::Batch,
            body_len,
            offsets: 1,
            partition: PartitionId(7),
            body_crc,
            lsn: Lsn(9),
            epoch: Epoch(3),
            base_offset: Offset(4),
            append_time: 1,
            lane: LaneId(5),
        }
    }

    #[test]
    fn lost_body_is_distinguished_from_intact_and_corrupt_bodies() {
        let header = header(100, 0xfeed);
        let mut body = vec![0x11; 100];
        assert!(!header.is_lost(&body));
        assert!(header.write_lost_body(&mut body));
        assert!(header.is_lost(&body) && header.check_body(&body).is_err());
        for bit in 0..body.len() * 8 {
            body[bit / 8] ^= 1 << (bit % 8);
            assert!(!header.is_lost(&body), "bit {bit}");
            body[bit / 8] ^= 1 << (bit % 8);
        }
        assert!(!header.is_lost(&body[..99]));
        // If the checksum in the entry header matches these bytes, they are the original body, even though they look
        // like the marker.
        let named =
            EntryHeader { body_crc: u32::from_be_bytes(*body.first_chunk().unwrap()), ..header };
        assert!(!named.is_lost(&body) && named.check_body(&body).is_ok());
    }

    #[test]
    fn body_too_short_for_the_marker_is_unchanged() {
        let mut body = [1, 2, 3, 4];
        assert!(!header(4, 0).write_lost_body(&mut body));
        assert!(!header(5, 0).write_lost_body(&mut body));
        assert_eq!(body, [1, 2, 3, 4]);
    }
}
