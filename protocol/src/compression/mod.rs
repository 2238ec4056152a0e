//! Compression of batches, with Kafka's codecs. Producers compress and consumers decompress. The broker stores and
//! serves the compressed data unchanged. It decompresses only to check records, or to work on them.
//!
//! The compressed content may be unchecked, so this module trusts nothing in it. Output is capped at
//! [`UNPACKED_BYTES_MAX`], the compressed data must end with the batch, and every record is validated.

mod excerpt;
mod filter;
mod gzip;
mod lz4;
mod snappy;
#[cfg(test)]
mod tests;
mod zstd;

use std::borrow::Cow;

pub use self::excerpt::Excerpt;
use crate::batch::{BATCH_HEADER_BYTES, BatchError, BatchView, Compression, Effort, RecordSummary};

/// Maximum decompressed size of a batch's records. The client never compresses a larger batch, since an uncompressed
/// batch must fit into a frame.
pub const UNPACKED_BYTES_MAX: usize = 16 << 20;

/// A buffer is not reused if a large batch made it grow beyond this size.
const SPARE_BYTES_MAX: usize = 1 << 20;

/// Cost of building the tables for one Zstandard block. A block can be as short as a few bytes.
const ZSTD_BLOCK_WORK: u64 = 4_000;
/// Gzip blocks cannot be counted in advance, so each compressed byte is charged a fraction of a block's cost.
const GZIP_BYTE_WORK: u64 = 24;

/// Why a compressed batch cannot be decompressed. Its checksum is correct, so the producer built it that way.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PackFault {
    /// The records would exceed [`UNPACKED_BYTES_MAX`].
    #[error("its records exceed {} MiB", UNPACKED_BYTES_MAX >> 20)]
    TooLarge,
    /// The data is not valid for its codec, is truncated, or has trailing bytes.
    #[error("the compressed data is invalid")]
    Garbage,
    /// The decompressed records do not match the batch header.
    #[error("its records are invalid: {0}")]
    Records(BatchError),
}

/// Compresses an uncompressed batch, if that makes it smaller. Intended for tools, since producers do this themselves.
#[must_use]
pub fn pack_batch(compression: Compression, mut batch: Vec<u8>) -> Vec<u8> {
    Codec::default().pack(compression, &mut batch);
    batch
}

/// Decompresses a batch and gives it a new checksum. An uncompressed batch is copied. Intended for tools that read
/// stored batches, since consumers do this themselves.
///
/// # Errors
/// A [`PackFault`] for any invalid input. Allocates at most three times [`UNPACKED_BYTES_MAX`] in the process.
pub fn unpack_batch(batch: &[u8]) -> Result<Vec<u8>, PackFault> {
    let check = BatchView::check_header(batch).and_then(|view| view.check_crc());
    check.map_err(PackFault::Records)?;
    Codec::default().unpack(batch)
}

/// Compresses and decompresses. Reuses buffers and contexts between batches.
#[derive(Debug, Default)]
pub struct Codec {
    zstd: zstd::Zstd,
    spare: Vec<u8>,
}

impl Codec {
    /// Compresses an uncompressed batch, if that makes it smaller. Returns the bytes saved.
    pub fn pack(&mut self, compression: Compression, batch: &mut Vec<u8>) -> usize {
        let Ok(view) = BatchView::check_header(batch) else { return 0 };
        if compression == Compression::None || view.header().compression != Compression::None {
            return 0;
        }
        let mut packed = std::mem::take(&mut self.spare);
        packed.clear();
        packed.resize(BATCH_HEADER_BYTES, 0);
        let is_packed = match compression {
            Compression::None => false,
            Compression::Gzip => gzip::pack(view.record_bytes(), &mut packed),
            Compression::Snappy => snappy::pack(view.record_bytes(), &mut packed),
            Compression::Lz4 => lz4::pack(view.record_bytes(), &mut packed),
            Compression::Zstd => self.zstd.pack(view.record_bytes(), &mut packed),
        };
        let saved = batch.len().saturating_sub(packed.len());
        if !is_packed || saved == 0 {
            self.spare = packed;
            return 0;
        }
        view.header().seal(compression, &mut packed);
        self.spare = std::mem::replace(batch, packed);
        if self.spare.capacity() > SPARE_BYTES_MAX {
            self.spare = Vec::new();
        }
        saved
    }

    /// Decompresses a batch whose header and checksum are valid.
    ///
    /// # Errors
    /// As [`unpack_batch`].
    pub fn unpack(&mut self, batch: &[u8]) -> Result<Vec<u8>, PackFault> {
        self.open(batch, &mut Effort::unlimited()).map(Cow::into_owned)
    }

    /// Like [`Self::unpack`], but with a work limit. An uncompressed batch is checked but not copied.
    ///
    /// # Errors
    /// As [`unpack_batch`], or if the work limit is reached.
    pub fn open<'a>(
        &mut self,
        batch: &'a [u8],
        effort: &mut Effort,
    ) -> Result<Cow<'a, [u8]>, PackFault> {
        let view = BatchView::check_header(batch).map_err(PackFault::Records)?;
        let mut plain = Cow::Borrowed(batch);
        if view.header().compression != Compression::None {
            // Space for the header, then the records.
            let mut unpacked = vec![0; BATCH_HEADER_BYTES];
            self.append_records(&view, &mut unpacked, effort)?;
            view.header().seal(Compression::None, &mut unpacked);
            plain = Cow::Owned(unpacked);
        }

        let check =
            BatchView::check_header(&plain).and_then(|view| view.check_stored_records(effort));
        check.map(|()| plain).map_err(PackFault::Records)
    }

    /// Checks the records of a producer's batch, compressed or not. Accepts any maximum timestamp in the header.
    ///
    /// # Errors
    /// As [`Self::open`], or if the batch violates a rule for producer batches.
    pub fn summarize(
        &mut self,
        batch: &BatchView<'_>,
        effort: &mut Effort,
    ) -> Result<RecordSummary, PackFault> {
        let summarize = |records: &[u8], effort: &mut Effort| {
            RecordSummary::of(batch.header(), records, effort).map_err(PackFault::Records)
        };
        if batch.header().compression == Compression::None {
            return summarize(batch.record_bytes(), effort);
        }
        let mut records = std::mem::take(&mut self.spare);
        records.clear();
        let summary = self
            .append_records(batch, &mut records, effort)
            .and_then(|()| summarize(&records, effort));
        if records.capacity() <= SPARE_BYTES_MAX {
            self.spare = records;
        }
        summary
    }

    /// Appends the decompressed records of a batch to `out`, without checking them.
    fn append_records(
        &mut self,
        batch: &BatchView<'_>,
        out: &mut Vec<u8>,
        effort: &mut Effort,
    ) -> Result<(), PackFault> {
        let records = batch.record_bytes();
        let compression = batch.header().compression;
        let input_work = match compression {
            Compression::Gzip => records.len() as u64 * GZIP_BYTE_WORK,
            Compression::Zstd => {
                zstd::block_count(records, effort.left() / ZSTD_BLOCK_WORK + 1) * ZSTD_BLOCK_WORK
            }
            Compression::Lz4 => lz4::block_bytes(records) / 4 + records.len() as u64 / 4,
            Compression::None | Compression::Snappy => records.len() as u64 / 4,
        };
        if !effort.spend(input_work) {
            return Err(PackFault::TooLarge);
        }

        // Each decompressed byte is one unit of work.
        let start = out.len();
        let room = effort.left().min(UNPACKED_BYTES_MAX as u64);
        let bytes_max = start + room as usize;
        let result = match compression {
            Compression::None => unreachable!("the callers read such records in place"),
            Compression::Gzip => gzip::unpack(records, out, bytes_max),
            Compression::Snappy => snappy::unpack(records, out, bytes_max),
            Compression::Lz4 => lz4::unpack(records, out, bytes_max),
            Compression::Zstd => self.zstd.unpack(records, out, bytes_max),
        };

        let is_cut = result == Err(PackFault::TooLarge);
        effort.spend(if is_cut { room + 1 } else { (out.len() - start) as u64 });
        result
    }
}
