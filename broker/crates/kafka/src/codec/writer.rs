//! [`Writer`]: encodes one message.

use std::ops::RangeBounds;

use corelog_base::io::memory::Piece;
use corelog_protocol::batch::put_varint;

use super::{Field, Nullable, Version};

/// A length-prefixed message. Stored batches are not copied into it.
#[derive(Debug, Default)]
pub struct Encoded {
    pub bytes: Vec<u8>,
    /// Batches in the shard's buffer pool, each with the position in `bytes` at which it is spliced in. Sorted by
    /// position.
    pub batches: Vec<(usize, Piece)>,
    /// How much of `bytes` is record data. Records only need to be copied, so they cost less than fields that must be
    /// encoded.
    pub record_bytes: usize,
}

pub struct Writer {
    encoded: Encoded,
    version: Version,
}

/// The tagged fields of one struct.
pub struct TaggedFields {
    count: u32,
    writer: Writer,
}

impl Writer {
    pub(super) fn count_records(&mut self, bytes: usize) {
        self.encoded.record_bytes += bytes;
    }

    pub(crate) fn new(version: Version) -> Self {
        Self { encoded: Encoded::default(), version }
    }

    /// Encodes a message: its length, and then the fields that `write` adds.
    pub fn message(version: Version, write: impl FnOnce(&mut Self)) -> Encoded {
        let mut writer = Self::new(version);
        writer.encoded.bytes.reserve(128);
        writer.write(&0i32);
        write(&mut writer);
        let mut encoded = writer.encoded;
        let stored: usize = encoded.batches.iter().map(|(_, batch)| batch.len as usize).sum();
        let len = i32::try_from(encoded.bytes.len() - 4 + stored).unwrap_or(i32::MAX);
        encoded.bytes[..4].copy_from_slice(&len.to_be_bytes());
        encoded
    }

    pub fn write(&mut self, value: &impl Field) {
        value.write(self);
    }

    /// Writes `None` as null in these versions, and as an empty value in the others.
    pub fn write_null_in<T: Nullable>(
        &mut self,
        value: &Option<T>,
        versions: impl RangeBounds<i16>,
    ) {
        match value {
            None if !self.is_in(versions) => self.write(&T::default()),
            value => self.write(value),
        }
    }

    /// Writes an array of pre-encoded elements without copying them.
    pub(crate) fn write_encoded_array(&mut self, count: usize, pieces: &[Piece]) {
        self.length(Some(count));
        pieces.iter().for_each(|piece| self.put_batch(*piece));
    }

    /// Writes an array whose elements another writer has encoded.
    pub(crate) fn write_array_from(&mut self, count: usize, elements: &Self) {
        self.length(Some(count));
        let Encoded { bytes, batches, record_bytes } = &elements.encoded;
        let start = self.encoded.bytes.len();
        self.encoded
            .batches
            .extend(batches.iter().map(|&(position, batch)| (start + position, batch)));
        self.count_records(*record_bytes);
        self.put(bytes);
    }

    /// Returns the written bytes. None of the values may be in the buffer pool.
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        assert!(self.encoded.batches.is_empty());
        self.encoded.bytes
    }

    pub fn is_in(&self, versions: impl RangeBounds<i16>) -> bool {
        versions.contains(&self.version.number)
    }

    pub(crate) fn set_version(&mut self, version: Version) {
        self.version = version;
    }

    pub(super) fn put(&mut self, bytes: &[u8]) {
        self.encoded.bytes.extend_from_slice(bytes);
    }

    pub(super) fn put_batch(&mut self, batch: Piece) {
        self.encoded.batches.push((self.encoded.bytes.len(), batch));
    }

    fn varint(&mut self, value: u32) {
        put_varint(&mut self.encoded.bytes, value.into());
    }

    /// Writes the length of an array or a byte string. `None` means null.
    pub(crate) fn length(&mut self, len: Option<usize>) {
        let len = len.map_or(-1, |len| i32::try_from(len).unwrap_or(i32::MAX));
        match self.version.is_flexible {
            true => self.varint(len.cast_unsigned().wrapping_add(1)),
            false => self.write(&len),
        }
    }

    /// Writes a string, which must have fewer than 2^15 bytes. `None` means null.
    pub(crate) fn string_bytes(&mut self, text: Option<&[u8]>) {
        let len = text.map(<[u8]>::len);
        match self.version.is_flexible {
            true => self.length(len),
            false => self.write(&len.map_or(-1, |len| i16::try_from(len).unwrap_or(i16::MAX))),
        }
        self.put(text.unwrap_or_default());
    }

    /// Writes the tagged fields that end a struct. `add` must add them in ascending tag order.
    pub fn tagged_fields(&mut self, add: impl FnOnce(&mut TaggedFields)) {
        if self.version.is_flexible {
            let mut tagged = TaggedFields { count: 0, writer: Self::new(self.version) };
            add(&mut tagged);
            self.varint(tagged.count);
            self.put(&tagged.writer.encoded.bytes);
        }
    }
}

impl TaggedFields {
    pub fn is_in(&self, versions: impl RangeBounds<i16>) -> bool {
        self.writer.is_in(versions)
    }

    pub fn add(&mut self, tag: u32, value: &impl Field) {
        let mut field = Writer::new(self.writer.version);
        field.write(value);
        self.count += 1;
        self.writer.varint(tag);
        self.writer.varint(field.encoded.bytes.len() as u32);
        self.writer.put(&field.encoded.bytes);
    }
}
