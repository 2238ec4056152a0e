//! [`Reader`]: decodes untrusted bytes in bounded memory.

use std::fmt;
use std::ops::RangeBounds;

use corelog_base::limits::{PARTITIONS_MAX, TOPICS_MAX};

use super::fields::STRING_BYTES_MAX;
use super::{Field, Version};

const SASL_HANDSHAKE_KEY: i16 = 17;

/// Limit on the total number of array elements in a request. The limit is needed because a request is decoded in one
/// step. It is high enough for a request to list every topic and partition.
const REQUEST_ELEMENTS_MAX: usize = 1 << 18;
const _: () = assert!(REQUEST_ELEMENTS_MAX >= TOPICS_MAX + PARTITIONS_MAX as usize);

/// Why a message could not be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DecodeError {
    /// The input ends in the middle of a field.
    Truncated,
    /// A varint has more than 32 bits.
    Varint,
    UnexpectedNull,
    /// The decoded message would take more memory than the caller allows.
    TooLarge,
    /// The request's arrays are longer than any cluster needs.
    TooManyElements,
    /// The broker does not advertise this API, or this version of it.
    Unsupported {
        key: i16,
        version: i16,
    },
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Truncated => f.write_str("the message ends within a field"),
            Self::Varint => f.write_str("a varint has more than 32 bits"),
            Self::UnexpectedNull => f.write_str("a field that needs a value is null"),
            Self::TooLarge => f.write_str("the message needs more memory than the shard has left"),
            Self::TooManyElements => write!(
                f,
                "its lists have more than {REQUEST_ELEMENTS_MAX} elements: split the request"
            ),
            Self::Unsupported { key: SASL_HANDSHAKE_KEY, .. } => f.write_str(
                "SASL is not supported: set the client's `security.protocol` to PLAINTEXT",
            ),
            Self::Unsupported { key, version } => {
                write!(f, "version {version} of API key {key} is not supported")
            }
        }
    }
}

impl std::error::Error for DecodeError {}

/// Reads the fields of one message.
///
/// Two bytes on the wire can decode to a hundred-byte struct, so a message's length does not bound its memory use. Each
/// allocation is therefore charged to `heap_bytes_left` first.
pub struct Reader<'a> {
    rest: &'a [u8],
    version: Version,
    heap_bytes_left: usize,
    elements_left: usize,
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8], version: Version, heap_bytes_max: usize) -> Self {
        Self { rest: bytes, version, heap_bytes_left: heap_bytes_max, elements_left: usize::MAX }
    }

    pub(crate) fn for_request(self) -> Self {
        Self { elements_left: REQUEST_ELEMENTS_MAX, ..self }
    }

    pub fn read<T: Field>(&mut self) -> Result<T, DecodeError> {
        T::read(self)
    }

    /// The bytes that have not been read yet.
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub fn heap_bytes_left(&self) -> usize {
        self.heap_bytes_left
    }

    pub fn is_in(&self, versions: impl RangeBounds<i16>) -> bool {
        versions.contains(&self.version.number)
    }

    pub(crate) fn set_version(&mut self, version: Version) {
        self.version = version;
    }

    pub(super) fn charge(&mut self, bytes: usize) -> Result<(), DecodeError> {
        self.heap_bytes_left =
            self.heap_bytes_left.checked_sub(bytes).ok_or(DecodeError::TooLarge)?;
        Ok(())
    }

    pub(super) fn count_elements(&mut self, count: usize) -> Result<(), DecodeError> {
        self.elements_left =
            self.elements_left.checked_sub(count).ok_or(DecodeError::TooManyElements)?;
        Ok(())
    }

    pub(super) fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        self.rest.split_off(..len).ok_or(DecodeError::Truncated)
    }

    pub(super) fn take_array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (first, rest) = self.rest.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(*first)
    }

    fn varint(&mut self) -> Result<u32, DecodeError> {
        let mut value = 0u64;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.take_array()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return u32::try_from(value).map_err(|_| DecodeError::Varint);
            }
        }
        Err(DecodeError::Varint)
    }

    /// Reads the length of an array or a byte string. Returns `None` for null.
    pub(crate) fn length(&mut self) -> Result<Option<usize>, DecodeError> {
        match self.version.is_flexible {
            true => Ok((self.varint()? as usize).checked_sub(1)),
            false => Ok(usize::try_from(self.read::<i32>()?).ok()),
        }
    }

    /// Reads a string without decoding or copying it. Returns `None` for null.
    pub(crate) fn string_bytes(&mut self) -> Result<Option<&'a [u8]>, DecodeError> {
        let len = match self.version.is_flexible {
            true => self.length()?,
            false => usize::try_from(self.read::<i16>()?).ok(),
        };
        if len.is_some_and(|len| len > STRING_BYTES_MAX) {
            return Err(DecodeError::TooLarge);
        }
        len.map(|len| self.take(len)).transpose()
    }

    /// Reads the tagged fields that end a struct. `read_field` receives each tag with a reader for that field, and may
    /// ignore the field.
    pub fn tagged_fields(
        &mut self,
        mut read_field: impl FnMut(u32, &mut Reader<'a>) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        if !self.version.is_flexible {
            return Ok(());
        }
        for _ in 0..self.varint()? {
            let tag = self.varint()?;
            let len = self.varint()? as usize;
            let mut field = Reader::new(self.take(len)?, self.version, self.heap_bytes_left);
            read_field(tag, &mut field)?;
            self.heap_bytes_left = field.heap_bytes_left;
        }
        Ok(())
    }

    pub(crate) fn skip_tagged_fields(&mut self) -> Result<(), DecodeError> {
        self.tagged_fields(|_, _| Ok(()))
    }
}
