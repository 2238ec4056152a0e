//! The request and the response of each API, with the field names of Kafka's protocol guide:
//! <https://kafka.apache.org/protocol>.
//!
//! `Default` gives each field the value that it has in the versions that lack it. Both directions can be encoded and
//! decoded, so tests and the simulator use these types as a client does.

mod cluster;
mod common;
mod groups;
mod login;
mod offsets;
mod records;
mod replicas;
mod share;
mod topics;
mod transactions;
mod users;

use std::fmt::Debug;
use std::ops::RangeInclusive;

pub use cluster::*;
pub use common::*;
pub use groups::*;
pub use login::*;
pub use offsets::*;
pub use records::*;
pub use replicas::*;
pub use share::*;
pub use topics::*;
pub use transactions::*;
pub use users::*;

use crate::codec::{DecodeError, Encoded, Field, Nullable, Reader, Version, Writer};

/// The encoding used for the client id in every request header, and for the ApiVersions response header.
const NOT_FLEXIBLE: Version = Version { number: 0, is_flexible: false };

/// Implemented by the request of each API.
pub trait Api: Field + Default + Clone + PartialEq + Debug + 'static {
    type Response: Field + Default + Clone + PartialEq + Debug;
    const KEY: i16;
    /// The name of the request's type.
    const NAME: &'static str;
    const VERSIONS: RangeInclusive<i16>;
    const FIRST_FLEXIBLE: Option<i16>;

    fn version(number: i16) -> Version {
        Version { number, is_flexible: Self::FIRST_FLEXIBLE.is_some_and(|first| number >= first) }
    }
}

macro_rules! api {
    ($key:literal, $request:ident -> $response:ident, versions $versions:expr, flexible from $first:expr) => {
        impl super::Api for $request {
            type Response = $response;
            const KEY: i16 = $key;
            const NAME: &'static str = stringify!($request);
            const VERSIONS: std::ops::RangeInclusive<i16> = $versions;
            const FIRST_FLEXIBLE: Option<i16> = $first;
        }
    };
}
use api;

impl Nullable for ConsumerGroupHeartbeatResponseAssignment {}
impl Nullable for DescribeTopicPartitionsCursor {}

/// The start of each request, after the length prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestHeader {
    pub key: i16,
    pub version: i16,
    /// Chosen by the client and echoed in the response.
    pub correlation: i32,
    pub client_id: String,
}

impl RequestHeader {
    /// Reads the fields common to all header versions. Continue with [`Self::begin_body`].
    pub fn read(bytes: &[u8], heap_bytes_max: usize) -> Result<(Self, Reader<'_>), DecodeError> {
        let (header, mut reader) = Self::read_until_client_id(bytes, heap_bytes_max)?;
        let client_id = reader.read::<Option<String>>()?.unwrap_or_default();
        Ok((Self { client_id, ..header }, reader))
    }

    /// Leaves the client id empty, and the reader at it.
    pub(crate) fn read_until_client_id(
        bytes: &[u8],
        heap_bytes_max: usize,
    ) -> Result<(Self, Reader<'_>), DecodeError> {
        let mut reader = Reader::new(bytes, NOT_FLEXIBLE, heap_bytes_max).for_request();
        let (key, version, correlation) = (reader.read()?, reader.read()?, reader.read()?);
        Ok((Self { key, version, correlation, client_id: String::new() }, reader))
    }

    /// Skips the rest of the header, and sets the reader to the request's version.
    pub fn begin_body<R: Api>(&self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        if self.key != R::KEY || !R::VERSIONS.contains(&self.version) {
            return Err(DecodeError::Unsupported { key: self.key, version: self.version });
        }
        reader.set_version(R::version(self.version));
        reader.skip_tagged_fields()
    }
}

/// Encodes a request as a client would send it, including the length prefix.
pub fn encode_request<R: Api>(
    request: &R,
    version: i16,
    correlation: i32,
    client_id: &str,
) -> Vec<u8> {
    let encoded = Writer::message(NOT_FLEXIBLE, |writer| {
        writer.write(&R::KEY);
        writer.write(&version);
        writer.write(&correlation);
        writer.write(&client_id.to_owned());
        writer.set_version(R::version(version));
        writer.tagged_fields(|_| {});
        writer.write(request);
    });
    encoded.bytes
}

/// Decodes a request, given without its length prefix. Like Kafka, ignores any bytes after the last field.
pub fn decode_request<R: Api>(
    bytes: &[u8],
    heap_bytes_max: usize,
) -> Result<(RequestHeader, R), DecodeError> {
    let (header, mut reader) = RequestHeader::read(bytes, heap_bytes_max)?;
    header.begin_body::<R>(&mut reader)?;
    Ok((header, reader.read()?))
}

/// Encodes a response as a broker would send it, including the length prefix.
pub fn encode_response<R: Api>(response: &R::Response, version: i16, correlation: i32) -> Encoded {
    encode_answer::<R>(version, correlation, |writer| writer.write(response))
}

/// Like [`encode_response`], for a function that writes the response's fields.
pub(crate) fn encode_answer<R: Api>(
    version: i16,
    correlation: i32,
    write: impl FnOnce(&mut Writer),
) -> Encoded {
    Writer::message(response_header_version::<R>(version), |writer| {
        writer.write(&correlation);
        writer.tagged_fields(|_| {});
        writer.set_version(R::version(version));
        write(writer);
    })
}

/// Decodes a response from a trusted broker, given without its length prefix. Also returns the correlation id.
pub fn decode_response<R: Api>(
    bytes: &[u8],
    version: i16,
) -> Result<(i32, R::Response), DecodeError> {
    let mut reader = Reader::new(bytes, response_header_version::<R>(version), usize::MAX);
    let correlation = reader.read()?;
    reader.skip_tagged_fields()?;
    reader.set_version(R::version(version));
    Ok((correlation, reader.read()?))
}

/// Returns the version of a response header. The header of the ApiVersions response never changes, because a client
/// reads that response before it knows the broker's versions.
fn response_header_version<R: Api>(version: i16) -> Version {
    if R::KEY == ApiVersionsRequest::KEY { NOT_FLEXIBLE } else { R::version(version) }
}
