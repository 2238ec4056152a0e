//! Extracts a few records from a batch that is expensive to process, and returns them as a short batch. This is for
//! readers that must bound their work per step.

use super::{Codec, PackFault};
use crate::batch::{BATCH_HEADER_BYTES, BatchHeader, BatchView, Compression, Effort};

/// Maximum total number of records and headers in an excerpt, unless its first record alone has more.
const EXCERPT_ITEMS_MAX: usize = 16_384;
/// An excerpt ends with the record that brings it to this size.
const EXCERPT_BYTES: usize = 1 << 20;

/// Some consecutive records of a stored batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Excerpt {
    /// An uncompressed batch in which the records keep their offset deltas.
    pub batch: Vec<u8>,
    /// The offset delta at which the next excerpt begins.
    pub end_delta: u32,
    /// Encoded size of the records before the excerpt.
    pub skipped_bytes: usize,
}

impl Codec {
    /// Returns an excerpt from a stored batch. The excerpt starts at this offset delta.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn excerpt(
        &mut self,
        batch: &[u8],
        first_delta: u32,
        effort: &mut Effort,
    ) -> Result<Excerpt, PackFault> {
        let plain = self.open(batch, effort)?;
        let view = BatchView::check_header(&plain).map_err(PackFault::Records)?;

        let mut kept = vec![0; BATCH_HEADER_BYTES];
        let mut record_count = 0;
        let mut items = 0;
        let mut skipped_bytes = 0;
        let mut records = view.records();
        let end_delta = loop {
            let rest = records.rest();
            let Some(Ok(record)) = records.next() else { break view.header().offsets };
            let encoded = &rest[..rest.len() - records.rest().len()];
            if record.offset_delta < first_delta {
                skipped_bytes += encoded.len();
                continue;
            }

            items += 1 + record.headers().len();
            if record_count > 0 && items > EXCERPT_ITEMS_MAX || kept.len() >= EXCERPT_BYTES {
                break record.offset_delta;
            }
            kept.extend_from_slice(encoded);
            record_count += 1;
        };

        BatchHeader { record_count, ..*view.header() }.seal(Compression::None, &mut kept);
        Ok(Excerpt { batch: kept, end_delta, skipped_bytes })
    }
}
