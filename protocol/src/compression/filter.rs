//! Visits and removes the records of a stored batch, compressed or not: the two passes of key compaction.

use std::borrow::Cow;

use super::{Codec, PackFault};
use crate::batch::{BATCH_HEADER_BYTES, BatchHeader, BatchView, Compression, Record};

impl Codec {
    /// Calls `visitor` with each record of a stored batch, in order.
    ///
    /// # Errors
    /// A [`PackFault`] if the header, checksum, compressed data or any record is invalid. In that case, no record is
    /// visited.
    pub fn visit(
        &mut self,
        batch: &[u8],
        mut visitor: impl FnMut(&Record<'_>),
    ) -> Result<(), PackFault> {
        self.walk(batch, |record, _| visitor(record)).map(drop)
    }

    /// Returns a stored batch with only the records that `keep` accepts. If `keep` accepts all records, returns `batch`
    /// itself.
    ///
    /// The kept records are copied byte for byte, and the header keeps its flags, offsets, base timestamp and producer.
    /// Its maximum timestamp is recomputed from the kept records, if there are any. The codec stays the same, unless
    /// the records are shorter without compression. An empty batch is therefore never compressed. The result can be
    /// longer than `batch` if the producer compressed better, but never longer than the uncompressed batch.
    ///
    /// ```
    /// use corelog_protocol::batch::{BatchBuilder, NewRecord};
    /// use corelog_protocol::compression::Codec;
    ///
    /// let mut builder = BatchBuilder::new(1000, 10);
    /// for key in [b"old", b"new"] {
    ///     builder.push(&NewRecord { key: Some(key), ..NewRecord::default() })?;
    /// }
    /// let mut codec = Codec::default();
    /// let compacted = codec.retain(builder.finish(), |record| record.key == Some(b"new"))?;
    /// codec.visit(&compacted, |record| assert_eq!(record.offset_delta, 1))?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// As [`visit`](Self::visit).
    pub fn retain<'a>(
        &mut self,
        batch: &'a [u8],
        mut keep: impl FnMut(&Record<'_>) -> bool,
    ) -> Result<Cow<'a, [u8]>, PackFault> {
        let mut kept = vec![0; BATCH_HEADER_BYTES];
        let mut record_count = 0;
        let mut max_kept_timestamp = None;
        let header = self.walk(batch, |record, encoded| {
            if keep(record) {
                kept.extend_from_slice(encoded);
                record_count += 1;
                max_kept_timestamp = max_kept_timestamp.max(Some(record.timestamp));
            }
        })?;
        if record_count == header.record_count {
            return Ok(Cow::Borrowed(batch));
        }
        let max_timestamp = max_kept_timestamp.unwrap_or(header.max_timestamp);
        BatchHeader { record_count, max_timestamp, ..header }.seal(Compression::None, &mut kept);
        self.pack(header.compression, &mut kept);
        Ok(Cow::Owned(kept))
    }

    /// Validates the whole batch, then passes each record and its encoding to `visitor`. Returns the stored header.
    fn walk(
        &mut self,
        batch: &[u8],
        mut visitor: impl FnMut(&Record<'_>, &[u8]),
    ) -> Result<BatchHeader, PackFault> {
        let header = *BatchView::parse_stored(batch).map_err(PackFault::Records)?.header();
        let plain = match header.compression {
            Compression::None => Cow::Borrowed(batch),
            _ => Cow::Owned(self.unpack(batch)?),
        };
        let mut records = BatchView::check_header(&plain).map_err(PackFault::Records)?.records();
        loop {
            let rest = records.rest();
            let Some(record) = records.next() else { return Ok(header) };
            visitor(
                &record.map_err(PackFault::Records)?,
                &rest[..rest.len() - records.rest().len()],
            );
        }
    }
}
