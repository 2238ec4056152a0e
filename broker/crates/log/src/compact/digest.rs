//! [`Digest`]: the keys and sizes of a batch's records. A batch is decoded into a digest once, which may be expensive. A scan can then process the records over several time slices.

use std::ops::Range;

use corelog_protocol::batch::{BatchView, Effort};
use corelog_protocol::compression::Codec;

#[derive(Debug, Default)]
pub struct Digest {
    records: std::vec::IntoIter<Listed>,
    keys: Vec<u8>,
    weight_total: u64,
}

#[derive(Debug)]
struct Listed {
    offset_delta: u32,
    /// Position of the record's key in `keys`.
    key: Option<Range<u32>>,
    /// The record's approximate uncompressed size.
    weight: u32,
    is_tombstone: bool,
}

pub struct DigestRecord<'a> {
    pub offset_delta: u32,
    pub key: Option<&'a [u8]>,
    /// The record's share of the entry's size on disk, in proportion to its uncompressed size. A record in a compressed
    /// batch has no size of its own on disk.
    pub stored_bytes: u32,
    pub is_tombstone: bool,
}

impl Digest {
    /// Decodes a batch into a digest. The digest is empty if the batch cannot be decoded or exceeds the effort budget.
    pub fn of(codec: &mut Codec, body: &[u8], effort: &mut Effort) -> Self {
        let plain = codec.open(body, effort).unwrap_or_default();
        let Ok(batch) = BatchView::check_header(&plain) else { return Self::default() };

        let mut keys = Vec::new();
        let mut records = Vec::new();
        for record in batch.records().map_while(Result::ok) {
            let start = keys.len();
            keys.extend_from_slice(record.key.unwrap_or_default());
            records.push(Listed {
                offset_delta: record.offset_delta,
                key: record.key.map(|_| start as u32..keys.len() as u32),
                weight: (8 + keys.len() - start + record.value.map_or(0, <[u8]>::len)) as u32,
                is_tombstone: record.value.is_none(),
            });
        }

        let weight_total = records.iter().map(|record| u64::from(record.weight)).sum();
        Self { records: records.into_iter(), keys, weight_total }
    }

    pub fn next_record(&mut self, entry_bytes: usize) -> Option<DigestRecord<'_>> {
        let Listed { offset_delta, key, weight, is_tombstone } = self.records.next()?;
        let key = key.map(|range| &self.keys[range.start as usize..range.end as usize]);
        let stored_bytes =
            (entry_bytes as u64 * u64::from(weight)).div_ceil(self.weight_total) as u32;
        Some(DigestRecord { offset_delta, key, stored_bytes, is_tombstone })
    }
}
