//! Encoding and decoding of a single record.
//!
//! ```text
//! record: length │ attributes │ timestamp delta │ offset delta │ key length │ key │ value length │ value │ headers
//! headers: count │ name length │ name │ value length │ value │ …
//! ```
//! The attributes are one unused byte. All numbers are zigzag-encoded varints. A length of -1 means null.
//!
//! The builder limits the headers of a record. Readers do not, since Kafka's clients have no such limits.

use std::iter::FusedIterator;

use super::error::RecordFault;
use super::header::{BatchFlags, BatchHeader, Compression};
use super::varint::{
    VARINT_BYTES_MAX, put_varint, take_short_varint, take_varint, unzigzag, varint_bytes, zigzag,
};
use crate::ids::ProducerId;

/// The length -1, zigzag-encoded.
const NULL: u8 = 1;

/// A header of a record: a name and an optional value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header<'a> {
    /// Names may repeat.
    pub name: &'a str,
    /// `None` is null, which differs from an empty value.
    pub value: Option<&'a [u8]>,
}

/// A record to be added to a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NewRecord<'a> {
    /// Timestamp in ms since 1970.
    pub timestamp: i64,
    /// `None` is null, which differs from an empty value.
    pub key: Option<&'a [u8]>,
    /// `None` is null, which differs from an empty value. With a key, null is a tombstone in a compacted topic.
    pub value: Option<&'a [u8]>,
    /// The headers, in order.
    pub headers: &'a [Header<'a>],
}

/// A record of a batch. Borrows the batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record<'a> {
    /// The record's offset minus the entry's base offset. Increases within a batch, with holes after compaction.
    pub offset_delta: u32,
    /// Timestamp in ms since 1970: the producer's, or the append time if the batch has that flag.
    pub timestamp: i64,
    /// `None` is null, which differs from an empty value.
    pub key: Option<&'a [u8]>,
    /// `None` is null, which differs from an empty value.
    pub value: Option<&'a [u8]>,
    headers: Headers<'a>,
}

/// The headers of a record, in order.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Headers<'a> {
    remaining: u32,
    /// The encoded headers, which were validated when the record was read.
    bytes: &'a [u8],
}

/// Returns an upper bound on the record's encoded length. Cheap, for use before the record is encoded.
#[must_use]
pub fn record_bytes_max(record: &NewRecord<'_>) -> usize {
    let headers: usize = record
        .headers
        .iter()
        .map(|header| header.name.len() + nullable_len(header.value) + 2 * VARINT_BYTES_MAX)
        .sum();
    // The attributes take 1 byte, the timestamp delta at most 10, and the five other numbers at most 5 bytes each.
    nullable_len(record.key) + nullable_len(record.value) + headers + 5 * VARINT_BYTES_MAX
}

/// Zigzag encoding of a length or count.
#[inline]
const fn encode_length(len: usize) -> u64 {
    (len as u64) << 1
}

/// Inverse of [`encode_length`]. A negative number becomes 2^63 or more, which exceeds every limit.
#[inline]
const fn decode_length(encoded: u64) -> u64 {
    encoded.rotate_right(1)
}

fn nullable_len(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(0, <[u8]>::len)
}

fn nullable_bytes(bytes: Option<&[u8]>) -> usize {
    match bytes {
        Some(bytes) => varint_bytes(encode_length(bytes.len())) + bytes.len(),
        None => 1,
    }
}

impl NewRecord<'_> {
    /// Returns the encoded length twice: first without the length field, then with it.
    #[inline]
    pub(crate) fn encoded_bytes(&self, timestamp_delta: i64, offset_delta: u32) -> (usize, usize) {
        let headers: usize = self
            .headers
            .iter()
            .map(|header| {
                let len = header.name.len();
                varint_bytes(encode_length(len)) + len + nullable_bytes(header.value)
            })
            .sum();
        let inner = 1
            + varint_bytes(zigzag(timestamp_delta))
            + varint_bytes(zigzag(offset_delta.into()))
            + nullable_bytes(self.key)
            + nullable_bytes(self.value)
            + varint_bytes(encode_length(self.headers.len()))
            + headers;
        (inner, varint_bytes(encode_length(inner)) + inner)
    }

    #[inline]
    pub(crate) fn put(
        &self,
        out: &mut Vec<u8>,
        inner: usize,
        timestamp_delta: i64,
        offset_delta: u32,
    ) {
        put_varint(out, encode_length(inner));
        out.push(0);
        put_varint(out, zigzag(timestamp_delta));
        put_varint(out, zigzag(offset_delta.into()));
        put_nullable(out, self.key);
        put_nullable(out, self.value);
        put_varint(out, encode_length(self.headers.len()));
        for header in self.headers {
            put_varint(out, encode_length(header.name.len()));
            out.extend_from_slice(header.name.as_bytes());
            put_nullable(out, header.value);
        }
    }
}

#[inline]
fn put_nullable(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    match bytes {
        Some(bytes) => {
            put_varint(out, encode_length(bytes.len()));
            out.extend_from_slice(bytes);
        }
        None => out.push(NULL),
    }
}

impl<'a> Record<'a> {
    /// Returns the headers, in order.
    pub const fn headers(&self) -> Headers<'a> {
        self.headers
    }

    /// Size of the key, the value and the encoded headers.
    pub fn content_bytes(&self) -> usize {
        nullable_len(self.key) + nullable_len(self.value) + self.headers.bytes.len()
    }

    /// Decodes a record without its batch. The encoding only holds a delta from the batch's timestamp, so the caller
    /// supplies the timestamp.
    ///
    /// # Errors
    /// The bytes do not begin with a valid record.
    pub fn decode(mut bytes: &'a [u8], timestamp: i64) -> Result<Self, RecordFault> {
        let any_batch = BatchHeader {
            compression: Compression::None,
            flags: BatchFlags::default(),
            records_len: 0,
            offsets: u32::MAX,
            record_count: 1,
            base_timestamp: 0,
            max_timestamp: 0,
            producer_id: ProducerId::NONE,
            base_sequence: 0,
            producer_epoch: 0,
        };
        Ok(Self { timestamp, ..Self::take(&mut bytes, &any_batch, 0)? })
    }

    /// Reads the next record from the front of `bytes`. Checks every part of it, including its headers. The timestamp is
    /// the producer's.
    #[inline(always)]
    pub(crate) fn take(
        bytes: &mut &'a [u8],
        header: &BatchHeader,
        offset_delta_min: u32,
    ) -> Result<Self, RecordFault> {
        Self::take_if(bytes, header, offset_delta_min, |_| true)
    }

    /// Like [`Self::take`], but first passes the header count to `may_read`. If `may_read` returns false, fails without
    /// reading the headers.
    #[inline(always)]
    pub(crate) fn take_if(
        bytes: &mut &'a [u8],
        header: &BatchHeader,
        offset_delta_min: u32,
        may_read: impl FnOnce(u64) -> bool,
    ) -> Result<Self, RecordFault> {
        let Some((_attributes, mut inner)) = take_bytes_of_length(bytes)?.split_first() else {
            return Err(RecordFault::Length);
        };
        let delta = unzigzag(take_varint(&mut inner).map_err(inside_record)?);
        let timestamp = header.base_timestamp.checked_add(delta).ok_or(RecordFault::Timestamp)?;
        let offset_delta = decode_length(take_part(&mut inner)?);
        if offset_delta < offset_delta_min.into() || offset_delta >= header.offsets.into() {
            return Err(RecordFault::OffsetDelta);
        }
        let key = take_nullable(&mut inner)?;
        let value = take_nullable(&mut inner)?;
        let count = decode_length(take_part(&mut inner)?);
        if count > inner.len() as u64 || !may_read(count) {
            return Err(RecordFault::HeaderCount);
        }
        let headers = Headers { remaining: count as u32, bytes: inner };
        if !inner.is_empty() {
            check_headers(inner, count)?;
        }
        Ok(Self { offset_delta: offset_delta as u32, timestamp, key, value, headers })
    }

    /// Returns the record as consumers see it: with the append time, if its batch has one.
    #[inline]
    pub(crate) fn with_time_of(self, header: &BatchHeader) -> Self {
        match header.flags.has_append_time() {
            true => Self { timestamp: header.max_timestamp, ..self },
            false => self,
        }
    }
}

/// Reads a length, a count or an offset delta inside a record.
#[inline]
fn take_part(inner: &mut &[u8]) -> Result<u64, RecordFault> {
    take_short_varint(inner).map_err(inside_record)
}

/// Converts the error from reading a number inside a record. If the record ends in the middle of the number, the
/// record's length field was wrong.
#[inline]
fn inside_record(fault: RecordFault) -> RecordFault {
    match fault {
        RecordFault::Truncated => RecordFault::Length,
        fault => fault,
    }
}

#[inline]
fn take_bytes_of_length<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], RecordFault> {
    let len = decode_length(take_short_varint(bytes)?);
    split(bytes, len).ok_or(RecordFault::Truncated)
}

#[inline]
fn take_nullable<'a>(inner: &mut &'a [u8]) -> Result<Option<&'a [u8]>, RecordFault> {
    match take_part(inner)? {
        len if len == u64::from(NULL) => Ok(None),
        len => split(inner, decode_length(len)).map(Some).ok_or(RecordFault::Length),
    }
}

/// Checks that `bytes` are exactly `count` headers. Most records have none, and are parsed faster without this code.
#[inline(never)]
fn check_headers(mut bytes: &[u8], count: u64) -> Result<(), RecordFault> {
    for _ in 0..count {
        check_header(&mut bytes)?;
    }
    if bytes.is_empty() { Ok(()) } else { Err(RecordFault::Length) }
}

/// Checks a header as [`take_header`] does. A batch can have 8 million headers, so this avoids a function call for
/// ASCII names.
#[inline]
fn check_header(inner: &mut &[u8]) -> Result<(), RecordFault> {
    let len = decode_length(take_part(inner)?);
    let name = split(inner, len).ok_or(RecordFault::Length)?;
    if !name.iter().all(u8::is_ascii) && str::from_utf8(name).is_err() {
        return Err(RecordFault::HeaderName);
    }
    take_nullable(inner).map(drop)
}

#[inline]
fn take_header<'a>(inner: &mut &'a [u8]) -> Result<Header<'a>, RecordFault> {
    let len = decode_length(take_part(inner)?);
    let name = split(inner, len).ok_or(RecordFault::Length)?;
    let name = str::from_utf8(name).map_err(|_| RecordFault::HeaderName)?;
    let value = take_nullable(inner)?;
    Ok(Header { name, value })
}

/// Removes `len` bytes from the front of `bytes` and returns them.
#[inline]
fn split<'a>(bytes: &mut &'a [u8], len: u64) -> Option<&'a [u8]> {
    let (front, rest) = bytes.split_at_checked(usize::try_from(len).ok()?)?;
    *bytes = rest;
    Some(front)
}

impl<'a> Iterator for Headers<'a> {
    type Item = Header<'a>;

    #[inline]
    fn next(&mut self) -> Option<Header<'a>> {
        if self.remaining == 0 {
            return None;
        }
        // The headers were checked before, so this cannot fail. If it did, the list would just end.
        let header = take_header(&mut self.bytes).ok()?;
        self.remaining -= 1;
        Some(header)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let remaining = self.remaining as usize;
        (remaining, Some(remaining))
    }
}

impl ExactSizeIterator for Headers<'_> {}
impl FusedIterator for Headers<'_> {}
