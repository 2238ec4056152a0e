//! One write of a redo journal: fragments of several lanes' open write groups, between two copies of a table that
//! describes them.
//!
//! ```text
//! │ fixed fields │ rows │ fragments, back to back │ zeros │ rows │ fixed fields │      whole blocks
//! ```
//! The two copies share no sector, and either one is enough. The second copy ends with its fixed fields, so that a reader
//! can find it from the end of a block.

use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::checksum::Crc;
use corelog_protocol::ids::LaneId;

use super::write_group_header::{WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};
use super::{POSITION_MAX, put, u32_at, u64_at};

const MAGIC: u32 = u32::from_le_bytes(*b"CRLR");
const FIXED_BYTES: usize = 48;
const ROW_BYTES: usize = 20 + WRITE_GROUP_HEADER_BYTES;
const SECTOR_BYTES: usize = 512;

/// The fixed fields of a table.
///
/// A position counts the bytes written to the journal since it was created. A write's offset in the file is its position
/// modulo `ring_bytes`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TableHeader {
    /// The journal's secret id. Clients never learn it, so a record cannot imitate a table (I34).
    pub journal_id: u64,
    /// Size of the journal's file.
    pub ring_bytes: u64,
    /// Position of this write. All writes before it are durable.
    pub position: u64,
    /// Position of the first write that a replay needs. The fragments before it are durable in their segments.
    pub oldest: u64,
    /// Size of this write, a multiple of the block size.
    pub bytes: u32,
}

/// Describes a fragment: the entries that were added to a write group since its previous fragment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Row {
    pub lane: LaneId,
    /// CRC32C of the fragment.
    pub crc: u32,
    /// Sequence number of the write group's segment.
    pub sequence: u64,
    /// Byte offset of the fragment in its write group. The fragment ends at `header.length`.
    pub start: u32,
    /// The header that the write group would have if it ended with this fragment.
    pub header: WriteGroupHeader,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    pub header: TableHeader,
    pub rows: Vec<Row>,
}

/// Offset of the first fragment in a write with this many rows.
pub const fn fragments_start(rows: usize) -> usize {
    FIXED_BYTES + rows * ROW_BYTES
}

/// Smallest size of a write with this many rows and this many bytes of fragments.
pub fn write_bytes(rows: usize, fragment_bytes: usize) -> usize {
    let table = fragments_start(rows);
    let before_second_copy = (table + fragment_bytes).max(table.next_multiple_of(SECTOR_BYTES));
    (before_second_copy + table).next_multiple_of(BLOCK_BYTES)
}

impl TableHeader {
    /// Position of the next write.
    pub fn end(&self) -> u64 {
        self.position + u64::from(self.bytes)
    }

    /// Offset of this write in the file.
    pub fn offset(&self) -> usize {
        (self.position % self.ring_bytes) as usize
    }

    /// Writes both copies of the table and the zeros into `write`, which is `self.bytes` long. Leaves the space for the
    /// fragments unchanged.
    pub fn encode(&self, rows: &[Row], write: &mut [u8]) {
        let table_bytes = fragments_start(rows.len());
        put(write, 0, &MAGIC.to_le_bytes());
        put(write, 8, &self.journal_id.to_le_bytes());
        put(write, 16, &self.ring_bytes.to_le_bytes());
        put(write, 24, &self.position.to_le_bytes());
        put(write, 32, &self.oldest.to_le_bytes());
        put(write, 40, &self.bytes.to_le_bytes());
        put(write, 44, &(rows.len() as u32).to_le_bytes());
        for (row, bytes) in rows.iter().zip(write[FIXED_BYTES..].as_chunks_mut().0) {
            row.encode(bytes);
        }
        let crc = table_crc(&write[..FIXED_BYTES], &write[FIXED_BYTES..table_bytes]);
        put(write, 4, &crc.to_le_bytes());

        let fragments_end = table_bytes + rows.iter().map(Row::fragment_bytes).sum::<usize>();
        let second_copy = write.len() - table_bytes;
        write[fragments_end..second_copy].fill(0);
        write.copy_within(FIXED_BYTES..table_bytes, second_copy);
        write.copy_within(..FIXED_BYTES, write.len() - FIXED_BYTES);
    }
}

impl Row {
    pub fn fragment_bytes(&self) -> usize {
        (self.header.length - self.start) as usize
    }

    fn encode(&self, bytes: &mut [u8; ROW_BYTES]) {
        put(bytes, 0, &self.lane.0.to_le_bytes());
        put(bytes, 4, &self.crc.to_le_bytes());
        put(bytes, 8, &self.sequence.to_le_bytes());
        put(bytes, 16, &self.start.to_le_bytes());
        put(bytes, 20, &self.header.encode());
    }

    fn decode(bytes: &[u8; ROW_BYTES]) -> Option<Self> {
        let row = Self {
            lane: LaneId(u32_at(bytes, 0)),
            crc: u32_at(bytes, 4),
            sequence: u64_at(bytes, 8),
            start: u32_at(bytes, 16),
            header: WriteGroupHeader::decode(&bytes[20..])?,
        };
        (WRITE_GROUP_HEADER_BYTES as u32..row.header.length).contains(&row.start).then_some(row)
    }
}

impl Table {
    /// Decodes the first copy of a table, at the start of `bytes`.
    pub fn decode_first(bytes: &[u8]) -> Option<Self> {
        let (fixed, rest) = bytes.split_at_checked(FIXED_BYTES)?;
        Self::decode(fixed, rest.get(..rows_bytes(fixed)?)?)
    }

    /// Decodes the second copy of a table, at the end of `bytes`.
    pub fn decode_second(bytes: &[u8]) -> Option<Self> {
        let (rest, fixed) = bytes.split_at(bytes.len().checked_sub(FIXED_BYTES)?);
        Self::decode(fixed, &rest[rest.len().checked_sub(rows_bytes(fixed)?)?..])
    }

    fn decode(fixed: &[u8], rows: &[u8]) -> Option<Self> {
        if u32_at(fixed, 4) != table_crc(fixed, rows) {
            return None;
        }
        let header = TableHeader {
            journal_id: u64_at(fixed, 8),
            ring_bytes: u64_at(fixed, 16),
            position: u64_at(fixed, 24),
            oldest: u64_at(fixed, 32),
            bytes: u32_at(fixed, 40),
        };
        let rows: Vec<_> = rows.as_chunks().0.iter().map(Row::decode).collect::<Option<_>>()?;

        let fragment_bytes = rows.iter().map(Row::fragment_bytes).sum();
        let is_possible = header.oldest <= header.position
            && header.position <= POSITION_MAX
            && header.ring_bytes > 0
            && header.offset() as u64 + u64::from(header.bytes) <= header.ring_bytes
            && write_bytes(rows.len(), fragment_bytes) <= header.bytes as usize;
        is_possible.then_some(Self { header, rows })
    }

    /// Each row, with the offset of its fragment in the write.
    pub fn fragments(&self) -> impl Iterator<Item = (&Row, usize)> {
        self.rows.iter().scan(fragments_start(self.rows.len()), |next, row| {
            let offset = *next;
            *next += row.fragment_bytes();
            Some((row, offset))
        })
    }
}

/// Size of a table's rows. `None` if these are not the fixed fields of a table. The limit keeps forged tables in record
/// contents from making a reader checksum the whole journal for every block.
fn rows_bytes(fixed: &[u8]) -> Option<usize> {
    let bytes = u32_at(fixed, 44) as usize * ROW_BYTES;
    (u32_at(fixed, 0) == MAGIC && bytes <= 64 << 10).then_some(bytes)
}

fn table_crc(fixed: &[u8], rows: &[u8]) -> u32 {
    let mut crc = Crc::new();
    crc.update(&fixed[8..]);
    crc.update(rows);
    crc.value()
}

#[cfg(test)]
mod tests {
    use corelog_protocol::ids::Lsn;

    use super::*;

    fn table(rows: usize) -> Table {
        let header = WriteGroupHeader {
            nonce: 9,
            number: 3,
            position: 8192,
            length: 200,
            entry_count: 1,
            lsn_count: 1,
            first_lsn: Lsn(41),
            durable_end: Lsn(41),
            entries_digest: 5,
        };
        let row = Row { lane: LaneId(2), crc: 7, sequence: 1, start: 128, header };
        let bytes = write_bytes(rows, rows * row.fragment_bytes()) as u32;
        let header = TableHeader {
            journal_id: 77,
            ring_bytes: 1 << 20,
            position: 8192,
            oldest: 4096,
            bytes,
        };
        Table { header, rows: vec![row; rows] }
    }

    #[test]
    fn table_survives_the_loss_of_any_one_sector() {
        for rows in 0..60 {
            let table = table(rows);
            let mut write = vec![0xaa; table.header.bytes as usize];
            table.header.encode(&table.rows, &mut write);
            for sector in (0..write.len()).step_by(SECTOR_BYTES) {
                let mut damaged = write.clone();
                damaged[sector..][..SECTOR_BYTES].fill(0x55);
                let found = Table::decode_first(&damaged).or(Table::decode_second(&damaged));
                assert_eq!(found.as_ref(), Some(&table), "{rows} rows, sector at {sector}");
            }
        }
    }

    #[test]
    fn table_with_any_flipped_bit_is_rejected() {
        let table = table(2);
        let mut write = vec![0; table.header.bytes as usize];
        table.header.encode(&table.rows, &mut write);
        for bit in 0..fragments_start(2) * 8 {
            let mut damaged = write.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Table::decode_first(&damaged), None, "bit {bit}");
        }
    }
}
