//! Field types and their encodings.

use corelog_base::io::memory::Piece;

use super::{DecodeError, Reader, Writer};

/// Maximum string length in all versions.
pub(super) const STRING_BYTES_MAX: usize = i16::MAX as usize;

/// A value that can be part of a message.
pub trait Field: Sized {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;
    fn write(&self, writer: &mut Writer);
}

/// A field type that can be null, so that its `Option` is also a field. The default methods implement the encoding for
/// nullable structs, which are preceded by a marker byte.
pub trait Nullable: Field + Default {
    fn read_nullable(reader: &mut Reader<'_>) -> Result<Option<Self>, DecodeError> {
        let is_present = reader.read::<i8>()? >= 0;
        is_present.then(|| reader.read()).transpose()
    }

    fn write_nullable(value: Option<&Self>, writer: &mut Writer) {
        writer.write(&if value.is_some() { 1i8 } else { -1 });
        value.into_iter().for_each(|value| writer.write(value));
    }
}

/// A topic id. All zeros means no id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Uuid(pub [u8; 16]);

/// Concatenated record batches. Null is decoded as no batches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Records {
    Bytes(Vec<u8>),
    /// Batches in the shard's buffer pool, one piece per batch. The pieces do not own references.
    Stored(Vec<Piece>),
    /// Like `Stored`, but each batch is sent with this leader epoch instead of its own. Never empty.
    StoredWithEpoch {
        batches: Vec<Piece>,
        leader_epoch: i32,
    },
}

impl Records {
    /// The batches of a decoded message.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Stored(_) | Self::StoredWithEpoch { .. } => &[],
        }
    }
}

impl Default for Records {
    fn default() -> Self {
        Self::Bytes(Vec::new())
    }
}

impl Field for Records {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self::Bytes(reader.read::<Option<Vec<u8>>>()?.unwrap_or_default()))
    }

    fn write(&self, writer: &mut Writer) {
        match self {
            Self::Bytes(bytes) => {
                writer.write(bytes);
                writer.count_records(bytes.len());
            }
            Self::Stored(batches) => {
                writer.length(Some(batches.iter().map(|batch| batch.len as usize).sum()));
                batches.iter().for_each(|batch| writer.put_batch(*batch));
            }
            Self::StoredWithEpoch { batches, leader_epoch } => {
                writer.length(Some(batches.iter().map(|batch| batch.len as usize).sum()));
                // The epoch is in bytes 12 to 16, which the batch's checksum does not cover.
                for batch in batches {
                    writer.put_batch(Piece { len: 12, ..*batch });
                    writer.write(leader_epoch);
                    writer.count_records(size_of::<i32>());
                    writer.put_batch(Piece {
                        start: batch.start + 16,
                        len: batch.len - 16,
                        ..*batch
                    });
                }
            }
        }
    }
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl Field for $type {
            fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                reader.take_array().map(Self::from_be_bytes)
            }

            fn write(&self, writer: &mut Writer) {
                writer.put(&self.to_be_bytes());
            }
        }
    )*};
}
integers!(i8, i16, u16, i32, i64);

impl Field for bool {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(reader.read::<i8>()? != 0)
    }

    fn write(&self, writer: &mut Writer) {
        writer.write(&i8::from(*self));
    }
}

impl Field for Uuid {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.take_array().map(Self)
    }

    fn write(&self, writer: &mut Writer) {
        writer.put(&self.0);
    }
}

impl<T: Nullable> Field for Option<T> {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        T::read_nullable(reader)
    }

    fn write(&self, writer: &mut Writer) {
        T::write_nullable(self.as_ref(), writer);
    }
}

/// Implements [`Field`] for a length-prefixed type. A special length stands for null.
macro_rules! not_null {
    () => {
        fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
            Self::read_nullable(reader)?.ok_or(DecodeError::UnexpectedNull)
        }

        fn write(&self, writer: &mut Writer) {
            Self::write_nullable(Some(self), writer);
        }
    };
}

impl Field for String {
    not_null!();
}

impl Field for Vec<u8> {
    not_null!();
}

impl<T: Field> Field for Vec<T> {
    not_null!();
}

impl Nullable for String {
    /// Replaces invalid UTF-8, as Kafka does.
    fn read_nullable(reader: &mut Reader<'_>) -> Result<Option<Self>, DecodeError> {
        let Some(text) = reader.string_bytes()?.map(Self::from_utf8_lossy) else { return Ok(None) };
        reader.charge(text.len())?;
        Ok(Some(text.into_owned()))
    }

    /// Truncates a string that is too long, such as an error message that quotes client input.
    fn write_nullable(value: Option<&Self>, writer: &mut Writer) {
        let text = value.map(|text| &text[..text.floor_char_boundary(STRING_BYTES_MAX)]);
        writer.string_bytes(text.map(str::as_bytes));
    }
}

impl Nullable for Vec<u8> {
    fn read_nullable(reader: &mut Reader<'_>) -> Result<Option<Self>, DecodeError> {
        let Some(len) = reader.length()? else { return Ok(None) };
        let bytes = reader.take(len)?;
        reader.charge(len)?;
        Ok(Some(bytes.to_vec()))
    }

    fn write_nullable(value: Option<&Self>, writer: &mut Writer) {
        writer.length(value.map(Vec::len));
        writer.put(value.map_or(&[], Vec::as_slice));
    }
}

impl<T: Field> Nullable for Vec<T> {
    fn read_nullable(reader: &mut Reader<'_>) -> Result<Option<Self>, DecodeError> {
        let Some(len) = reader.length()? else { return Ok(None) };
        // Each element takes at least one byte.
        if len > reader.rest().len() {
            return Err(DecodeError::Truncated);
        }
        reader.charge(len.saturating_mul(size_of::<T>()))?;
        reader.count_elements(len)?;
        let mut elements = Vec::with_capacity(len);
        for _ in 0..len {
            elements.push(reader.read()?);
        }
        Ok(Some(elements))
    }

    fn write_nullable(value: Option<&Self>, writer: &mut Writer) {
        writer.length(value.map(Vec::len));
        value.into_iter().flatten().for_each(|element| writer.write(element));
    }
}
