//! Little-endian encoding of commands, snapshots and messages between brokers. Only the checksum is big-endian, as in
//! every entry body.
//!
//! A type declares its layout once, with `fields!` or `variants!`. These macros generate both the encoder and the
//! decoder.
//!
//! Decoding never panics, and never preallocates based on a length that it has read: a list grows as its elements are
//! decoded.

mod access;
mod foreign;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use bytes::Bytes;
use corelog_protocol::ids::{
    BrokerId, Epoch, Incarnation, LaneId, Lsn, Offset, PartitionId, Position, ShardId, TopicId,
};
pub use foreign::{OFFSET_MAX, read_offset, read_optional, read_some, write_optional, write_some};

/// The bytes are too short, corrupt, or of an unknown format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DecodeError;

/// Encodes one body: a CRC32C of all that follows, format, tag, two zero bytes, then the fields.
#[derive(Debug)]
pub struct Writer {
    bytes: Vec<u8>,
}

impl Writer {
    pub fn new(format: u8, tag: u8) -> Self {
        // Most bodies fit in 64 bytes, and so need only a single allocation.
        Self::reusing(Vec::with_capacity(64), format, tag)
    }
    /// Like [`Self::new`], but overwrites an existing buffer.
    fn reusing(mut bytes: Vec<u8>, format: u8, tag: u8) -> Self {
        bytes.clear();
        bytes.extend_from_slice(&[0, 0, 0, 0, format, tag, 0, 0]);
        Self { bytes }
    }
    pub fn put(&mut self, value: &impl Field) {
        value.write(self);
    }
    /// Writes elements without their count.
    pub fn items<T: Field>(&mut self, items: &[T]) {
        items.iter().for_each(|item| self.put(item));
    }
    pub fn u8(&mut self, value: u8) {
        self.bytes.push(value);
    }
    pub fn u16(&mut self, value: u16) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }
    pub fn u32(&mut self, value: u32) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }
    pub fn u64(&mut self, value: u64) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }
    /// Writes an optional value, with `None` encoded as 0. Use this only for settings that cannot be 0.
    pub fn optional(&mut self, value: Option<u64>) {
        self.u64(value.unwrap_or(0));
    }
    pub fn text(&mut self, text: &str) {
        self.u16(u16::try_from(text.len()).expect("names are short"));
        self.bytes.extend_from_slice(text.as_bytes());
    }
    /// Writes the length as a u32, then the bytes.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.u32(u32::try_from(bytes.len()).expect("far less than 4 GiB"));
        self.bytes.extend_from_slice(bytes);
    }
    /// Writes an IPv4 address as tag 4, address and port. Writes an IPv6 address as tag 6, address, port, flow label
    /// and scope.
    pub fn address(&mut self, address: SocketAddr) {
        match address {
            SocketAddr::V4(address) => {
                self.u8(4);
                self.bytes.extend_from_slice(&address.ip().octets());
                self.u16(address.port());
            }
            SocketAddr::V6(address) => {
                self.u8(6);
                self.bytes.extend_from_slice(&address.ip().octets());
                self.u16(address.port());
                self.u32(address.flowinfo());
                self.u32(address.scope_id());
            }
        }
    }
    /// Length of the body so far.
    pub fn written_bytes(&self) -> usize {
        self.bytes.len()
    }
    /// Returns the body with its checksum.
    pub fn finish(mut self) -> Vec<u8> {
        corelog_protocol::checksum::seal_body(&mut self.bytes);
        self.bytes
    }
}

/// Decodes one body.
#[derive(Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Checks the checksum and the format. Returns the tag, and a reader for the fields.
    pub fn new(body: &'a [u8], format: u8) -> Result<(u8, Self), DecodeError> {
        let (crc, rest) = body.split_first_chunk::<4>().ok_or(DecodeError)?;
        if crc32c::crc32c(rest) != u32::from_be_bytes(*crc) {
            return Err(DecodeError);
        }
        let ([found, tag, 0, 0], rest) = rest.split_first_chunk::<4>().ok_or(DecodeError)? else {
            return Err(DecodeError);
        };
        if *found != format {
            return Err(DecodeError);
        }
        Ok((*tag, Self { rest }))
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (head, rest) = self.rest.split_first_chunk::<N>().ok_or(DecodeError)?;
        self.rest = rest;
        Ok(*head)
    }
    pub fn get<T: Field>(&mut self) -> Result<T, DecodeError> {
        T::read(self)
    }
    /// Reads a value, and rejects it if it is invalid.
    pub fn get_if<T: Field>(&mut self, is_valid: impl Fn(&T) -> bool) -> Result<T, DecodeError> {
        Some(self.get()?).filter(is_valid).ok_or(DecodeError)
    }
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        self.take().map(u8::from_le_bytes)
    }
    pub fn u16(&mut self) -> Result<u16, DecodeError> {
        self.take().map(u16::from_le_bytes)
    }
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        self.take().map(u32::from_le_bytes)
    }
    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        self.take().map(u64::from_le_bytes)
    }
    pub fn optional(&mut self) -> Result<Option<u64>, DecodeError> {
        Ok(Some(self.u64()?).filter(|&value| value != 0))
    }
    pub fn text(&mut self) -> Result<&'a str, DecodeError> {
        let len = usize::from(self.u16()?);
        let (text, rest) = self.rest.split_at_checked(len).ok_or(DecodeError)?;
        self.rest = rest;
        std::str::from_utf8(text).map_err(|_| DecodeError)
    }
    /// Reads a u32 length, then that many bytes.
    pub fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = self.u32()? as usize;
        let (bytes, rest) = self.rest.split_at_checked(len).ok_or(DecodeError)?;
        self.rest = rest;
        Ok(bytes)
    }
    pub fn address(&mut self) -> Result<SocketAddr, DecodeError> {
        match self.u8()? {
            4 => {
                let ip = IpAddr::V4(Ipv4Addr::from(self.take::<4>()?));
                Ok(SocketAddr::new(ip, self.u16()?))
            }
            6 => {
                let ip = Ipv6Addr::from(self.take::<16>()?);
                let (port, flow, scope) = (self.u16()?, self.u32()?, self.u32()?);
                Ok(SocketAddr::V6(SocketAddrV6::new(ip, port, flow, scope)))
            }
            _ => Err(DecodeError),
        }
    }
    /// Reads a u32 count, then that many elements.
    pub fn list<T>(
        &mut self,
        mut element: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        (0..self.u32()?).map(|_| element(self)).collect()
    }
    /// Whether all bytes have been read. A body written by an older release ends before the fields that were added
    /// later.
    pub fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }
    /// Returns an error if bytes are left.
    pub fn finish(self) -> Result<(), DecodeError> {
        if self.rest.is_empty() { Ok(()) } else { Err(DecodeError) }
    }
}

/// A value with an encoding.
pub trait Field: Sized {
    fn write(&self, writer: &mut Writer);
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

/// An enum with a tag for each variant.
pub trait Variants: Sized {
    fn tag(&self) -> u8;
    fn write_fields(&self, writer: &mut Writer);
    fn read_fields(tag: u8, reader: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

/// Encodes a body with the variant's tag. `head` holds the fields that all variants share, and comes first.
pub fn encode(format: u8, head: &impl Field, variant: &impl Variants) -> Vec<u8> {
    encode_reusing(Vec::with_capacity(64), format, head, variant)
}

/// Like [`encode`], but overwrites and returns an existing buffer.
pub fn encode_reusing(
    buffer: Vec<u8>,
    format: u8,
    head: &impl Field,
    variant: &impl Variants,
) -> Vec<u8> {
    let mut writer = Writer::reusing(buffer, format, variant.tag());
    writer.put(head);
    variant.write_fields(&mut writer);
    writer.finish()
}

/// Decodes a body written by [`encode`].
pub fn decode<H: Field, V: Variants>(format: u8, body: &[u8]) -> Result<(H, V), DecodeError> {
    let (tag, mut reader) = Reader::new(body, format)?;
    let decoded = (reader.get()?, V::read_fields(tag, &mut reader)?);
    reader.finish().map(|()| decoded)
}

/// Encodes a body that holds a single value, with the tag 0.
pub fn encode_value(format: u8, value: &impl Field) -> Vec<u8> {
    let mut writer = Writer::new(format, 0);
    writer.put(value);
    writer.finish()
}

/// Decodes a body written by [`encode_value`]. The tag is ignored.
pub fn decode_value<T: Field>(format: u8, body: &[u8]) -> Result<T, DecodeError> {
    let (_, mut reader) = Reader::new(body, format)?;
    let value = reader.get()?;
    reader.finish().map(|()| value)
}

#[doc(hidden)]
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Implements [`Field`] for a struct: `fields!(Type { first, second })`, with the fields in encoding order.
///
/// - `name(read)` decodes a field with its own function, for example to check a range.
/// - `name(read, write)` gives a field its own encoding.
/// - `without { names }` after the braces lists fields that are not encoded. They decode as their default.
/// - `if check` at the end rejects a decoded value that fails the check.
#[macro_export]
macro_rules! fields {
    (
        $type:ident { $($name:ident $(($read:expr $(, $write:expr)?))?),* }
        $(without { $($absent:ident),* })? $(if $check:expr)?
    ) => {
        impl $crate::codec::Field for $type {
            fn write(&self, writer: &mut $crate::codec::Writer) {
                $($crate::codec::fields!(@write $($($write)?)?)(writer, &self.$name);)*
            }

            fn read(reader: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::codec::DecodeError> {
                $(let $name = $crate::codec::fields!(@read $($read)?)(reader)?;)*
                let decoded = Self { $($name,)* $($($absent: Default::default(),)*)? };
                Some(decoded)$(.filter($check))?.ok_or($crate::codec::DecodeError)
            }
        }
    };
    (@read) => { $crate::codec::Reader::get };
    (@write) => { $crate::codec::Writer::put };
    (@$direction:ident $function:expr) => { $function };
}

/// Implements [`Variants`] from rows `tag => Name { fields }`, `tag => Name(value)` or `tag => Name`. Fields are listed
/// as in `fields!`.
///
/// - A variant can have several rows, so that it keeps its older encoding while a newer field is unused. A row with
///   `without { names }` is chosen only if those fields have their default. The first row that fits is used.
/// - A last row `_ => Name { field, ..inner }` wraps another enum, and takes its tag from `inner`.
#[macro_export]
macro_rules! variants {
    (@other $tag:ident $reader:ident) => { Err($crate::codec::DecodeError) };
    (@other $tag:ident $reader:ident $outer:ident $head:ident $inner:ident) => {
        Ok(Self::$outer { $head: $reader.get()?, $inner: $crate::codec::Variants::read_fields($tag, $reader)? })
    };
    ($type:ty {
        $(
            $tag:literal => $variant:ident
            $({ $($name:ident $(($read:expr $(, $write:expr)?))?),* } $(without { $($absent:ident),* })?)?
            $(($value:ident))?,
        )*
        $(_ => $outer:ident { $head:ident, ..$inner:ident },)?
    }) => {
        impl $crate::codec::Variants for $type {
            fn tag(&self) -> u8 {
                match self {
                    $(Self::$variant { $($($($absent,)*)?)? .. }
                        $($(if $($crate::codec::is_default($absent))&&*)?)? => $tag,)*
                    $(Self::$outer { $inner, .. } => $crate::codec::Variants::tag($inner),)?
                }
            }

            fn write_fields(&self, writer: &mut $crate::codec::Writer) {
                match self {
                    $(Self::$variant $({ $($name,)* $($($absent,)*)? })? $(($value))?
                        $($(if $($crate::codec::is_default($absent))&&*)?)? => {
                        $($($crate::codec::fields!(@write $($($write)?)?)(writer, $name);)*)?
                        $(writer.put($value);)?
                    })*
                    $(Self::$outer { $head, $inner } => {
                        writer.put($head);
                        $crate::codec::Variants::write_fields($inner, writer);
                    })?
                }
            }

            fn read_fields(
                tag: u8,
                reader: &mut $crate::codec::Reader<'_>,
            ) -> Result<Self, $crate::codec::DecodeError> {
                match tag {
                    $($tag => {
                        $($(let $name = $crate::codec::fields!(@read $($read)?)(reader)?;)*)?
                        $(let $value = reader.get()?;)?
                        Ok(Self::$variant $({ $($name,)* $($($absent: Default::default(),)*)? })? $(($value))?)
                    })*
                    _ => $crate::codec::variants!(@other tag reader $($outer $head $inner)?),
                }
            }
        }
    };
}

/// Implements [`Field`] from rows `Type: |writer, value| write, |reader| read;`.
#[macro_export]
macro_rules! values {
    ($($type:ty: |$writer:pat_param, $value:pat_param| $write:expr, |$reader:pat_param| $read:expr;)*) => {$(
        impl $crate::codec::Field for $type {
            fn write(&self, $writer: &mut $crate::codec::Writer) {
                let $value = self;
                $write
            }

            fn read($reader: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::codec::DecodeError> {
                $read
            }
        }
    )*};
}

/// Implements [`Field`] for enums that have `to_wire` and `from_wire`, and are encoded as that one byte.
#[macro_export]
macro_rules! numbered {
    ($($type:ty),*) => {
        $crate::codec::values! {$(
            $type: |writer, value| writer.u8(value.to_wire()),
                |reader| Self::from_wire(reader.u8()?).ok_or($crate::codec::DecodeError);
        )*}
    };
}

pub use fields;
pub use numbered;
pub use values;
pub use variants;

values! {
    (): |_, _| {}, |_| Ok(());
    u8: |writer, value| writer.u8(*value), |reader| reader.u8();
    u16: |writer, value| writer.u16(*value), |reader| reader.u16();
    u32: |writer, value| writer.u32(*value), |reader| reader.u32();
    u64: |writer, value| writer.u64(*value), |reader| reader.u64();
    i32: |writer, value| writer.u32(value.cast_unsigned()), |reader| reader.u32().map(u32::cast_signed);
    bool: |writer, flag| writer.u8(u8::from(*flag)), |reader| Ok(reader.get_if(|byte: &u8| *byte <= 1)? == 1);
    Box<str>: |writer, text| writer.text(text), |reader| reader.text().map(Self::from);
    Bytes: |writer, bytes| writer.bytes(bytes), |reader| reader.bytes().map(Self::copy_from_slice);
    BrokerId: |writer, id| writer.put(&id.0), |reader| reader.get().map(Self);
    Epoch: |writer, id| writer.put(&id.0), |reader| reader.get().map(Self);
    Incarnation: |writer, id| writer.put(&id.0), |reader| reader.get().map(Self);
    LaneId: |writer, id| writer.put(&id.0), |reader| reader.get().map(Self);
    Lsn: |writer, id| writer.put(&id.0), |reader| reader.get().map(Self);
    Offset: |writer, id| writer.put(&id.0), |reader| reader.get().map(Self);
    PartitionId: |writer, id| writer.put(&id.0), |reader| reader.get().map(Self);
    ShardId: |writer, id| writer.put(&id.0), |reader| reader.get().map(Self);
    TopicId: |writer, id| writer.put(&id.0), |reader| reader.get().map(Self);
}

fields!(Position { epoch, end });

/// Inside a body, an enum is encoded as a one-byte tag followed by the fields.
impl<V: Variants> Field for V {
    fn write(&self, writer: &mut Writer) {
        writer.u8(self.tag());
        self.write_fields(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::read_fields(reader.u8()?, reader)
    }
}

/// Encoded as a u32 count, followed by the elements.
impl<T: Field> Field for Vec<T> {
    fn write(&self, writer: &mut Writer) {
        writer.u32(u32::try_from(self.len()).expect("far fewer elements"));
        writer.items(self);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.list(T::read)
    }
}

/// `None` is encoded as the default, such as 0. Use this only for values that cannot equal the default.
impl<T: Field + Default + PartialEq> Field for Option<T> {
    fn write(&self, writer: &mut Writer) {
        writer.put(self.as_ref().unwrap_or(&T::default()));
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Some(reader.get()?).filter(|value| *value != T::default()))
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn write(&self, writer: &mut Writer) {
        writer.put(&self.0);
        writer.put(&self.1);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok((reader.get()?, reader.get()?))
    }
}
