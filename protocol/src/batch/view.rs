//! Reads a batch in place, without copying.

use std::iter::FusedIterator;

use super::check::RecordCheck;
use super::effort::Effort;
use super::error::BatchError;
use super::header::{BATCH_HEADER_BYTES, BatchHeader, Compression};
use super::record::Record;
use crate::checksum::crc32c;

/// A batch with a valid header. Borrows its bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchView<'a> {
    header: BatchHeader,
    stored_crc: u32,
    bytes: &'a [u8],
}

impl<'a> BatchView<'a> {
    /// Runs all checks on a producer's batch. The records of a compressed batch are not checked.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, BatchError> {
        let view = Self::check_header(bytes)?;
        view.check_crc()?;
        view.check_produced()?;
        Ok(view)
    }

    /// Runs all checks on a batch from a log. After compaction, such a batch may have holes in its offsets, or no
    /// records at all. The records of a compressed batch are not checked.
    pub fn parse_stored(bytes: &'a [u8]) -> Result<Self, BatchError> {
        let view = Self::check_header(bytes)?;
        view.check_crc()?;
        if view.header.compression == Compression::None {
            view.check_stored_records(&mut Effort::unlimited())?;
        }
        Ok(view)
    }

    /// Checks the header, and checks that `bytes` is long enough for the declared records. Accepts a compacted batch.
    /// Takes a few nanoseconds.
    #[inline(always)]
    pub fn check_header(bytes: &'a [u8]) -> Result<Self, BatchError> {
        let header = BatchHeader::check(bytes, bytes.len())?;
        // The header was checked just now, so its first bytes exist.
        let stored_crc = bytes.first_chunk::<4>().map_or(0, |crc| u32::from_be_bytes(*crc));
        Ok(Self { header, stored_crc, bytes })
    }

    /// Verifies the checksum. Reads every byte once.
    #[inline]
    pub fn check_crc(&self) -> Result<(), BatchError> {
        self.check_crc_against(crc32c(&self.bytes[4..]))
    }

    /// Compares the stored checksum with one that was [computed](crate::checksum::Crc) while the batch was arriving.
    /// The computed checksum must cover all bytes after the first four.
    #[inline]
    pub fn check_crc_against(&self, computed: u32) -> Result<(), BatchError> {
        if computed == self.stored_crc {
            Ok(())
        } else {
            Err(BatchError::Crc { stored: self.stored_crc, computed })
        }
    }

    /// Checks the rules for a producer's batch: no flags except the transactional one, a record for every offset, and
    /// valid records unless they are compressed.
    #[inline]
    pub fn check_produced(&self) -> Result<(), BatchError> {
        match self.header.compression {
            Compression::None => self.check_records(),
            _ => self.header.check_produced(),
        }
    }

    /// Checks that all records of an uncompressed batch can be read. Accepts a compacted batch.
    pub(crate) fn check_stored_records(&self, effort: &mut Effort) -> Result<(), BatchError> {
        let mut rest = self.record_bytes();
        let mut offset_delta_min = 0;
        for index in 0..self.header.record_count {
            let may_read = |headers| effort.spend_on_items(1 + headers);
            let record = Record::take_if(&mut rest, &self.header, offset_delta_min, may_read)
                .map_err(|fault| BatchError::Record { index, fault })?;
            offset_delta_min = record.offset_delta + 1;
        }

        match rest.len() {
            0 => Ok(()),
            bytes => Err(BatchError::TrailingBytes { bytes: bytes as u64 }),
        }
    }

    /// Checks the structure, number, offset deltas, timestamps and header names of a producer's records. Reads lengths
    /// and names, but not keys and values. [`RecordCheck`] does the same in steps.
    pub fn check_records(&self) -> Result<(), BatchError> {
        let mut check = RecordCheck::new(self)?;
        while !check.advance(self, usize::MAX)? {}
        Ok(())
    }

    /// The header of the batch.
    #[inline]
    pub const fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// The stored checksum: the first four bytes of the batch.
    #[inline]
    pub const fn stored_crc(&self) -> u32 {
        self.stored_crc
    }

    /// The record bytes as stored, compressed or not.
    #[inline]
    pub fn record_bytes(&self) -> &'a [u8] {
        &self.bytes[BATCH_HEADER_BYTES..]
    }

    /// Returns the record at `cursor` and moves the cursor to the next one. After the last record it returns `None` and
    /// does not move. Fails if the cursor belongs to another batch, or the records are invalid.
    pub fn next_record(&self, cursor: &mut RecordCursor) -> Result<Option<Record<'a>>, BatchError> {
        let header = &self.header;
        if header.compression != Compression::None {
            return Err(BatchError::Compressed { compression: header.compression });
        }
        if cursor.index >= header.record_count {
            return Ok(None);
        }
        let all = self.record_bytes();
        let mut rest = all.get(cursor.position..).unwrap_or_default();
        let record = Record::take(&mut rest, header, cursor.offset_delta_min)
            .map_err(|fault| BatchError::Record { index: cursor.index, fault })?;
        *cursor = RecordCursor {
            position: all.len() - rest.len(),
            index: cursor.index + 1,
            offset_delta_min: record.offset_delta + 1,
        };
        Ok(Some(record.with_time_of(header)))
    }

    /// Iterates over the records without copying. Checks each record, and ends after the first error. For a compressed
    /// batch, the iterator yields only [`BatchError::Compressed`].
    pub fn records(&self) -> Records<'a> {
        Records {
            bytes: self.record_bytes(),
            header: self.header,
            index: 0,
            offset_delta_min: 0,
            failed: false,
        }
    }
}

/// Position of a record in a batch. Borrows nothing, so it can be stored alongside the batch. The default is the first
/// record.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RecordCursor {
    /// Position in the record bytes.
    position: usize,
    index: u32,
    offset_delta_min: u32,
}

/// The records of a batch.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    bytes: &'a [u8],
    header: BatchHeader,
    index: u32,
    offset_delta_min: u32,
    failed: bool,
}

impl<'a> Records<'a> {
    /// The encoded records that have not been read yet.
    #[must_use]
    pub const fn rest(&self) -> &'a [u8] {
        self.bytes
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, BatchError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        if self.header.compression != Compression::None {
            self.failed = true;
            return Some(Err(BatchError::Compressed { compression: self.header.compression }));
        }
        if self.index == self.header.record_count {
            if self.bytes.is_empty() {
                return None;
            }
            self.failed = true;
            return Some(Err(BatchError::TrailingBytes { bytes: self.bytes.len() as u64 }));
        }
        let record = Record::take(&mut self.bytes, &self.header, self.offset_delta_min)
            .map(|record| record.with_time_of(&self.header))
            .map_err(|fault| BatchError::Record { index: self.index, fault });
        match &record {
            Ok(record) => self.offset_delta_min = record.offset_delta + 1,
            Err(_) => self.failed = true,
        }
        self.index += 1;
        Some(record)
    }
}

impl FusedIterator for Records<'_> {}
