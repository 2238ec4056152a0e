//! Control parts outside the hot path. Each is a plain struct that is encoded as a flatbuffers table.
//!
//! Each message has two functions. `encode(correlation, &mut Vec<u8>)` appends a whole frame, except the payload of a
//! [`FetchReply`]. `decode(control)` parses the control part of a frame of the matching kind. A shard keeps an
//! [`Encoder`] to encode without allocating. `kinds.rs` has the table of all requests.
//!
//! The cost of decoding is bounded by a small multiple of the control part's length. The verifier limits the depth, the
//! number of tables and the apparent size. After that, string lengths, vector lengths and enum values are checked. The
//! control part may start at any address: the verifier looks only at positions inside the buffer, and all reads are
//! unaligned.

mod access;
mod brokers;
mod bucket;
mod cleanup;
mod clients;
mod cluster;
mod configs;
mod data;
mod derive;
mod fields;
mod groups;
mod healing;
mod health;
pub(crate) mod kinds;
mod login;
mod moves;
mod operation;
mod queues;
mod session;
mod slow;
mod space;
mod status;
#[cfg(test)]
mod tests;
mod topics;
mod transactions;
mod watch;

use std::fmt;

pub use access::*;
pub use brokers::{
    BROKERS_MAX, BrokerPlace, Brokers, RACK_BYTES_MAX, REPLICA_PLACES_MAX, ReplicaPlace,
};
pub use bucket::*;
pub use cleanup::{Cleanup, CleanupChanges, CleanupPolicy, RETENTION_MS_DEFAULT};
pub use clients::*;
pub use cluster::*;
pub use configs::{
    ConfigAction, ConfigChange, KAFKA_FACTOR_CONFIG, NoEffect, PROTECTED_CONFIG, TOPIC_CONFIGS_MAX,
    TopicConfig,
};
pub use data::{
    AbortedRange, FETCH_PARTITIONS_MAX, Fetch, FetchPartition, FetchReply, FetchedPartition,
    OffsetSearch, Offsets, OffsetsAnswer, OffsetsQuery, OffsetsReply,
};
use flatbuffers::{FlatBufferBuilder, Follow, Verifiable, VerifierOptions};
pub use groups::*;
pub use healing::{HealingState, HealingStatus};
pub use health::*;
pub use kinds::{
    AdminAnswer, AdminCall, DataReply, DataRequest, GroupReply, GroupRequest, MoveReply,
    MoveRequest, QueueReply, QueueRequest, RequestFamily, TransactionMessage, TransactionReply,
};
pub use login::{AuthChallenge, AuthResponse, CREDENTIALS_BYTES_MAX, Reauthenticate};
pub use moves::*;
pub use operation::{FailedPrecondition, Operate, OperateReply, Operation};
pub use queues::*;
pub use session::{ErrorReply, Hello, HelloReply, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN};
pub use slow::*;
pub use space::*;
pub use status::*;
pub use topics::*;
pub use transactions::*;
pub use watch::{Watch, WatchReply, WatchedPartition};

use crate::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::layout::pad8;
use crate::malformed::MalformedError;

/// Maximum length of a string in a message. Topic names have a lower limit.
pub const STRING_BYTES_MAX: usize = 1024;

/// Maximum nesting of tables. The deepest message has 3 levels.
const DEPTH_MAX: usize = 8;

/// Maximum number of tables in a message that contains no list of tables.
const TABLES_MAX: usize = 64;

/// Whether this topic stores coordinator state. Only brokers write to it, and Kafka clients do not see it.
#[must_use]
pub fn is_state_topic(name: &str) -> bool {
    name == GROUPS_TOPIC || name == TRANSACTIONS_TOPIC
}

pub(crate) mod sealed {
    use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

    /// Builds the flatbuffers table of a message.
    pub trait Table {
        fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset>;
    }
}

/// A message whose control part is a flatbuffers table.
pub trait Message: sealed::Table + Sized {
    /// Kind of the message's frames.
    const KIND: FrameKind;

    /// Length of the payload after the control part, in bytes.
    fn payload_bytes(&self) -> usize {
        0
    }

    /// The type-erased message.
    fn as_any(&self) -> AnyMessage<'_> {
        AnyMessage { kind: Self::KIND, payload_bytes: self.payload_bytes(), table: self }
    }
}

/// A borrowed message of any kind. Code that takes it is compiled once, rather than once per kind.
#[derive(Clone, Copy)]
pub struct AnyMessage<'a> {
    kind: FrameKind,
    payload_bytes: usize,
    table: &'a dyn sealed::Table,
}

impl AnyMessage<'_> {
    /// Kind of the message's frame.
    #[must_use]
    pub fn kind(&self) -> FrameKind {
        self.kind
    }
}

impl fmt::Debug for AnyMessage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnyMessage").field("kind", &self.kind).finish_non_exhaustive()
    }
}

/// A request that any broker handles, with the type of its reply.
pub trait Call: Message {
    /// The reply to a successful request.
    type Reply;

    /// Wraps the request in the enum of all such requests.
    fn into_call(self) -> AdminCall;

    /// Unpacks the reply. Returns `None` if it belongs to a different kind of request.
    fn reply_in(answer: AdminAnswer) -> Option<Self::Reply>;
}

/// Encodes messages into reusable buffers.
///
/// ```
/// use corelog_protocol::frame::FrameHeader;
/// use corelog_protocol::message::{Encoder, TopicDescribe};
///
/// let request = TopicDescribe { name: "orders".into() };
/// let mut encoder = Encoder::new();
/// let frame = encoder.encode(&request, 7);
///
/// let header = FrameHeader::decode(frame, 1 << 20)?;
/// assert_eq!(header.correlation, 7);
/// assert_eq!(TopicDescribe::decode(header.control(frame)?)?, request);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Default)]
pub struct Encoder {
    builder: FlatBufferBuilder<'static>,
    frame: Vec<u8>,
}

impl Encoder {
    /// Creates an encoder with empty buffers, which grow to fit the largest message.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the frame of `message`, without its payload if it has one.
    pub fn encode<M: Message>(&mut self, message: &M, correlation: u64) -> &[u8] {
        self.encode_any(message.as_any(), correlation)
    }

    /// Like [`Self::encode`], for a message whose kind is known only at run time.
    pub fn encode_any(&mut self, message: AnyMessage<'_>, correlation: u64) -> &[u8] {
        let mut frame = std::mem::take(&mut self.frame);
        frame.clear();
        self.append_any(message, correlation, &mut frame);
        self.frame = frame;
        &self.frame
    }

    /// Appends the frame of `message` to `out`, without its payload if it has one.
    pub fn append<M: Message>(&mut self, message: &M, correlation: u64, out: &mut Vec<u8>) {
        self.append_any(message.as_any(), correlation, out);
    }

    /// Like [`Self::append`], for a message whose kind is known only at run time.
    pub fn append_any(&mut self, message: AnyMessage<'_>, correlation: u64, out: &mut Vec<u8>) {
        self.builder.reset();
        let root = message.table.build(&mut self.builder);
        self.builder.finish_minimal(root);
        let control = self.builder.finished_data();
        let header = FrameHeader::new(message.kind, correlation, control, message.payload_bytes);
        out.reserve(FRAME_HEADER_BYTES + pad8(control.len()));
        out.extend_from_slice(&header.encode());
        out.extend_from_slice(control);
        out.resize(out.len() + pad8(control.len()) - control.len(), 0);
    }
}

impl fmt::Debug for Encoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encoder").field("frame_bytes_max", &self.frame.capacity()).finish()
    }
}

/// Implements [`Message`] and `encode` for a message struct.
macro_rules! message {
    ($name:ident) => {
        message!($name as $name);
    };
    ($name:ident as $kind:ident) => {
        impl $crate::message::Message for $name {
            const KIND: $crate::frame::FrameKind = $crate::frame::FrameKind::$kind;
        }
        message!(@face $name);
    };
    (@face $name:ident) => {
        impl $name {
            /// Appends the frame to `out`, without its payload if it has one. [`Encoder`](crate::message::Encoder) does
            /// the same without allocating.
            pub fn encode(&self, correlation: u64, out: &mut Vec<u8>) {
                $crate::message::Encoder::new().append(self, correlation, out);
            }
        }
    };
}
pub(crate) use message;

/// Verifies a table within tight limits, and returns it. This is the only entry point for reading tables.
fn read_root<'a, T>(control: &'a [u8], tables_max: usize) -> Result<T::Inner, MalformedError>
where
    T: 'a + Follow<'a> + Verifiable,
{
    // The verifier counts a shared vtable once for each table that uses it, so it may count more bytes than the control
    // part has. A limit of twice the length is enough unless the tables are tiny.
    read_root_within::<T>(control, tables_max, 2)
}

/// Reads the root table. The verifier may visit at most `visits_max` times the control part's length in bytes, plus 256
/// bytes.
fn read_root_within<'a, T>(
    control: &'a [u8],
    tables_max: usize,
    visits_max: usize,
) -> Result<T::Inner, MalformedError>
where
    T: 'a + Follow<'a> + Verifiable,
{
    let options = VerifierOptions {
        max_depth: DEPTH_MAX,
        max_tables: tables_max,
        max_apparent_size: visits_max * control.len() + 256,
        ignore_missing_null_terminator: false,
    };
    flatbuffers::root_with_opts::<T>(&options, control)
        .map_err(|_| MalformedError::new("not a table of this kind"))
}

/// Returns a string after checking its length. An absent string is empty.
fn text(value: Option<&str>, reason: &'static str) -> Result<String, MalformedError> {
    let value = value.unwrap_or_default();
    check(value.len() <= STRING_BYTES_MAX, reason)?;
    Ok(value.to_owned())
}

fn check(holds: bool, reason: &'static str) -> Result<(), MalformedError> {
    if holds { Ok(()) } else { Err(MalformedError::new(reason)) }
}

/// Returns the longest prefix of `text` with at most `bytes_max` bytes.
fn shorten(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}
