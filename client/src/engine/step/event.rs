//! Events that the driver reports to the engine, and effects that the engine asks the driver to carry out. `mod.rs` has
//! the rules for both.

use std::net::SocketAddr;
use std::sync::Arc;

use corelog_protocol::ids::{Offset, ShardId};
use corelog_protocol::produce::Produce;

use crate::engine::step::ids::ConsumerId;
use crate::engine::{AdminReply, Connection, FlushId, LinkId, ObjectiveReport, RequestId};
use crate::{Durability, Error, Leader, Resolution, StageTimes};

/// A connection event or a timer event.
///
/// Events for a link that the engine has closed, or never opened, are ignored, so the driver need not filter out late
/// events.
#[derive(Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Event<'a> {
    /// The connection is established. With TLS, the broker has also been verified. The engine sends its preamble and
    /// hello next.
    Connected { link: LinkId },
    /// Bytes were received. They may end anywhere within a frame. The engine copies the bytes that it keeps.
    Received { link: LinkId, bytes: &'a [u8] },
    /// The driver has written this many additional bytes from [`Effect::Send`] to the socket.
    ///
    /// Must be reported before `Closed`, and before the bytes of the reply. A request that was not sent in full cannot
    /// have been executed, and is retried. A request that was sent in full has an unknown outcome.
    Sent { link: LinkId, bytes: u64 },
    /// The connection could not be established, was lost, or was closed by the broker.
    Closed { link: LinkId },
    /// Like `Closed`, with the reason why the connection could not be established.
    ConnectFailed {
        /// The connection.
        link: LinkId,
        /// Human-readable operating system error.
        cause: &'a str,
    },
    /// Like `Closed`, but the cause is that one side does not accept the other's certificate, or that the received
    /// bytes are not valid TLS.
    TlsFailed { link: LinkId, cause: &'a str },
    /// The result of [`Effect::Resolve`]: the name's addresses, or the reason why there are none.
    Resolved {
        /// The name, as requested.
        name: &'a str,
        /// Result of the lookup.
        found: Result<Vec<SocketAddr>, String>,
    },
    /// The time returned by [`Engine::next_wake`](crate::engine::Engine::next_wake) has come.
    Timer,
}

/// Whether the driver has work after [`Engine::produce`](crate::engine::Engine::produce) has accepted a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Accepted {
    /// The record was added to a waiting batch. There are no new effects, and the next wake-up time is unchanged.
    Joined,
    /// The record may have been sent, or may have set a timer. The driver must carry out the effects and call
    /// [`Engine::next_wake`](crate::engine::Engine::next_wake).
    Scheduled,
}

/// A request to the driver. Effects for one link must be carried out in order.
#[derive(Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
#[allow(clippy::large_enum_variant, reason = "drivers match on the answers, and reuse the list")]
pub enum Effect<T> {
    /// Open a connection with TCP_NODELAY. `shard` is for traces only: the engine itself names the shard in the
    /// preamble that it sends first.
    Connect { link: LinkId, address: SocketAddr, shard: ShardId },
    /// Send these bytes after those submitted earlier. The engine limits the number of outstanding bytes.
    Send { link: LinkId, bytes: Outgoing },
    /// Close immediately and drop unsent bytes. No event needs to follow.
    Close { link: LinkId },
    /// Look up one of [`Config::names`](crate::engine::Config::names) without blocking, and report [`Event::Resolved`].
    Resolve {
        /// The name to look up, as `host:port`.
        name: String,
    },
    /// A batch of records has reached its durability level.
    Delivered(Delivered<T>),
    /// A batch of records has failed, or its outcome is unknown.
    Failed(Failed<T>),
    /// The final outcome of the records that have failed with this [`Unresolved::batch`]. A report is that of the batch's
    /// first record.
    OutcomeResolved { batch: u64, resolution: Resolution },
    /// Every record accepted before this flush is delivered or failed.
    Flushed { flush: FlushId },
    /// An admin request has completed.
    Answered { request: RequestId, answer: Result<AdminReply, Error> },
    /// The producer's latency objective is now missed, or met again.
    Objective(ObjectiveReport),
    /// A connection has a new state. Only with [`Config::reports_connections`](crate::engine::Config::reports_connections).
    ConnectionChanged(Connection),
    /// [`Engine::take`](crate::engine::Engine::take) has something for this consumer again.
    Readable { consumer: ConsumerId },
}

/// Effects in the order in which they must be carried out. The driver drains and reuses the vector.
pub type Effects<T> = Vec<Effect<T>>;

/// Bytes to send: a short head, followed by the batch if this is a produce request. The engine keeps a reference to the
/// batch until the batch's outcome is known. A driver sends the head and the batch with one vectored write.
#[derive(Clone)]
pub struct Outgoing {
    head: Head,
    body: Option<Arc<Vec<u8>>>,
}

/// Omits the bytes, which may contain a token.
impl std::fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outgoing").field("len", &self.len()).finish_non_exhaustive()
    }
}

#[derive(Clone)]
enum Head {
    /// Head of a produce request, inline to save an allocation.
    Produce([u8; Produce::HEAD_BYTES]),
    Frames(Vec<u8>),
}

impl Outgoing {
    pub(crate) fn frames(bytes: Vec<u8>) -> Self {
        Self { head: Head::Frames(bytes), body: None }
    }

    pub(crate) fn produce(head: [u8; Produce::HEAD_BYTES], batch: Arc<Vec<u8>>) -> Self {
        Self { head: Head::Produce(head), body: Some(batch) }
    }

    /// Head and batch, in order. Either may be empty.
    #[must_use]
    pub fn pieces(&self) -> [&[u8]; 2] {
        let head = match &self.head {
            Head::Produce(bytes) => &bytes[..],
            Head::Frames(bytes) => bytes,
        };
        [head, self.body.as_ref().map_or(&[][..], |body| &body[..])]
    }

    /// Total bytes of head and batch.
    #[must_use]
    pub fn len(&self) -> usize {
        self.pieces().iter().map(|piece| piece.len()).sum()
    }

    /// Whether there is nothing to send.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A batch that reached its durability level. Record `i` of the batch has `tokens[i]`.
#[derive(Debug)]
pub struct Delivered<T> {
    /// Name of the topic.
    pub topic: Arc<str>,
    /// Zero-based partition number within the topic.
    pub partition: u32,
    /// Offset of the first record. The other records have consecutive offsets. `None` at level `none`, which is not
    /// acknowledged.
    pub base_offset: Option<Offset>,
    /// Level reached, at least the one requested.
    pub level: Durability,
    /// Append time at the leader, in ms since the Unix epoch. 0 at level `none`.
    pub append_time_ms: i64,
    /// Leader that acknowledged the batch. None at level `none`.
    pub leader: Option<Leader>,
    /// Time spent in each stage at the broker, if the sender requested this for any record in the batch.
    pub stages: Option<StageTimes>,
    /// The driver's tokens, in the order of the records.
    pub tokens: Vec<T>,
}

/// A batch that failed, or whose outcome is unknown: see [`Error::is_definite`].
#[derive(Debug)]
pub struct Failed<T> {
    /// Name of the topic.
    pub topic: Arc<str>,
    /// The partition number. `None` if the partition was not chosen before the failure.
    pub partition: Option<u32>,
    /// The cause of the failure.
    pub error: Error,
    /// The driver's tokens, in the order of the records.
    pub tokens: Vec<T>,
    /// Set if the outcome is unknown, and [`Effect::OutcomeResolved`] will follow.
    pub unresolved: Option<Unresolved>,
}

/// Identifies failed records until their outcome is resolved. The records of a batch may fail at different times, but
/// are resolved together.
#[derive(Debug)]
pub struct Unresolved {
    /// Identifies the batch, until it is resolved.
    pub batch: u64,
    /// For each token, the position of its record in the batch.
    pub positions: Vec<u32>,
}
