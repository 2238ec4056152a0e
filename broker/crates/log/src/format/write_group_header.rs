//! The write group header: 64 bytes at the start of a block.

use corelog_protocol::checksum::Crc;
use corelog_protocol::ids::Lsn;

use super::{POSITION_MAX, put, u32_at, u64_at};

pub const WRITE_GROUP_HEADER_BYTES: usize = 64;

pub(super) const MAGIC: u32 = u32::from_le_bytes(*b"CRLC");

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteGroupHeader {
    /// The segment's nonce. A write group left over from an earlier use of the file has a different one.
    pub nonce: u64,
    /// Number of the write group within its segment, consecutive from 0.
    pub number: u64,
    /// File position of this header, which reveals a misdirected write.
    pub position: u64,
    /// Size of the header and all entries in bytes, excluding padding.
    pub length: u32,
    pub entry_count: u32,
    /// Number of LSNs that the entries take: none for a local entry, several for a gap.
    pub lsn_count: u32,
    pub first_lsn: Lsn,
    /// Every entry below this LSN was durable on this broker when the write group was written.
    pub durable_end: Lsn,
    /// CRC32C over the entries' header CRCs, in order. This checksum reveals a partial write, after which the file
    /// holds stale entries in place of this group's entries.
    pub entries_digest: u32,
}

impl WriteGroupHeader {
    pub fn encode(&self) -> [u8; WRITE_GROUP_HEADER_BYTES] {
        let mut bytes = [0; WRITE_GROUP_HEADER_BYTES];
        put(&mut bytes, 0, &MAGIC.to_le_bytes());
        put(&mut bytes, 8, &self.nonce.to_le_bytes());
        put(&mut bytes, 16, &self.number.to_le_bytes());
        put(&mut bytes, 24, &self.position.to_le_bytes());
        put(&mut bytes, 32, &self.length.to_le_bytes());
        put(&mut bytes, 36, &self.entry_count.to_le_bytes());
        put(&mut bytes, 40, &self.first_lsn.0.to_le_bytes());
        put(&mut bytes, 48, &self.durable_end.0.to_le_bytes());
        put(&mut bytes, 56, &self.entries_digest.to_le_bytes());
        put(&mut bytes, 60, &self.lsn_count.to_le_bytes());
        let crc = crc(&bytes);
        put(&mut bytes, 4, &crc.to_le_bytes());
        bytes
    }

    /// Decodes the header at the start of `bytes`, regardless of which segment it belongs to. Returns `None` if it is
    /// damaged.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; WRITE_GROUP_HEADER_BYTES] = bytes.first_chunk()?;
        if u32_at(bytes, 0) != MAGIC || u32_at(bytes, 4) != crc(bytes) {
            return None;
        }
        let header = Self {
            nonce: u64_at(bytes, 8),
            number: u64_at(bytes, 16),
            position: u64_at(bytes, 24),
            length: u32_at(bytes, 32),
            entry_count: u32_at(bytes, 36),
            first_lsn: Lsn(u64_at(bytes, 40)),
            durable_end: Lsn(u64_at(bytes, 48)),
            entries_digest: u32_at(bytes, 56),
            lsn_count: u32_at(bytes, 60),
        };
        let sane = header.length as usize > WRITE_GROUP_HEADER_BYTES
            && header.entry_count > 0
            && header.first_lsn.0.saturating_add(u64::from(header.lsn_count)) <= POSITION_MAX
            && header.durable_end.0 <= POSITION_MAX;
        sane.then_some(header)
    }

    /// The LSN after the last entry.
    pub const fn end_lsn(&self) -> Lsn {
        self.first_lsn.advance(self.lsn_count as u64)
    }
}

fn crc(bytes: &[u8; WRITE_GROUP_HEADER_BYTES]) -> u32 {
    let mut crc = Crc::new();
    crc.update(&bytes[..4]);
    crc.update(&bytes[8..]);
    crc.value()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_group_header_with_any_flipped_bit_is_rejected() {
        let header = WriteGroupHeader {
            nonce: 1 << 63 | 9,
            number: 3,
            position: 8192,
            length: 200,
            entry_count: 3,
            lsn_count: 2,
            first_lsn: Lsn(41),
            durable_end: Lsn(40),
            entries_digest: 0xdead_beef,
        };
        let bytes = header.encode();
        assert_eq!(WriteGroupHeader::decode(&bytes), Some(header));
        assert_eq!(header.end_lsn(), Lsn(43));
        for bit in 0..WRITE_GROUP_HEADER_BYTES * 8 {
            let mut damaged = bytes;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(WriteGroupHeader::decode(&damaged), None, "bit {bit}");
        }
        assert_eq!(WriteGroupHeader::decode(&bytes[..63]), None);
        assert_eq!(WriteGroupHeader::decode(&[0; 64]), None);
    }
}
