//! Kafka client connections. The `corelog_kafka` crate handles the wire format, and this folder provides its buffers
//! and scheduling.
//!
//! Kafka responses must be sent in request order, so a connection has either any number of open Produce requests, or
//! one exchange (a request of any other kind). A request that would break this rule waits unread.

pub(super) mod exchanges;
pub(super) mod reader;
pub(super) mod responder;

use corelog_api::Grants;
use corelog_base::io::connection::{Conn, ListenerName};
use corelog_base::io::time::Monotonic;
use corelog_base::limits::KAFKA_OPEN_BATCHES_MAX;
use corelog_kafka::codec::Encoded;
use corelog_kafka::{
    ClientFamily, Exchange, FetchSession, GroupTimes, Identity, Produces, ShareSession,
    Surroundings, TopicList,
};
use corelog_protocol::frame::FrameKind;
use corelog_step::Cx;

use super::session::Wait;
use super::session::table::Sessions;

/// The tag on every ticket of a Kafka connection.
pub(super) const TICKET_TAG: u8 = u8::MAX;
const _: () = assert!(FrameKind::from_wire(TICKET_TAG).is_none());

/// Each request begins with its length, and then its API key.
pub(super) const LENGTH_BYTES: usize = 4;
pub(super) const START_BYTES: usize = LENGTH_BYTES + 2;

const NO_ROOM: &str =
    "its share of the shard's memory has no room for the request: see `corelog clients`";

/// The open requests of one connection.
#[derive(Debug, Default)]
pub struct KafkaSession {
    produces: Produces,
    exchange: Option<Exchange>,
    client_family: ClientFamily,
    /// True once a Produce request has begun, or any request other than ApiVersions has been answered.
    has_served: bool,
    /// The time at which to close the connection in order to wake the client, unless the client's transaction makes
    /// progress first.
    wake_client_at: Option<Monotonic>,
    /// The share session, created by the first request that fetches or acknowledges records of a share group.
    share: Option<ShareSession>,
    /// The fetch session, created by the first Fetch.
    fetch: Option<FetchSession>,
    /// Whether the connection is in the queue of [`exchanges::Exchanges`].
    is_runnable: bool,
    /// Size of the topic list in the latest response. The list's buffers are shared with other connections.
    list_bytes: usize,
    /// Heap bytes that count against the shard's budget.
    held_bytes: usize,
    /// The part of `held_bytes` for the fetch session and the share session.
    session_bytes: usize,
}

impl KafkaSession {
    /// Whether a request has only partly arrived.
    pub(crate) fn is_within_request(&self) -> bool {
        self.produces.is_arriving()
    }

    pub(super) fn wake_client_at(&self) -> Option<Monotonic> {
        self.wake_client_at
    }

    /// Heap bytes of the open requests.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub(super) fn session_bytes(&self) -> usize {
        self.session_bytes
    }

    /// Bytes of the batches that a Fetch has collected for its response so far.
    pub(super) fn fetched_bytes(&self) -> usize {
        self.exchange.as_ref().map_or(0, Exchange::fetched_bytes)
    }

    pub(super) fn list_bytes(&self) -> usize {
        self.list_bytes
    }

    /// Resumes an exchange that was waiting for a turn or for a topic list.
    pub(super) fn resume(&mut self, cx: &mut Cx<'_>, list: Option<&TopicList>) {
        if let Some(exchange) = &mut self.exchange {
            exchange.resume(list, cx.memory);
            self.list_bytes = list.map_or(0, TopicList::bytes);
        }
    }

    /// Makes the Fetch that has just started respond without records.
    pub(super) fn withhold_records(&mut self) {
        if let Some(exchange) = &mut self.exchange {
            exchange.withhold_records();
        }
    }

    /// Brings the shard's budget up to date.
    fn recount(&mut self, cx: &mut Cx<'_>) {
        cx.release(self.held_bytes);
        self.session_bytes = self.fetch.as_ref().map_or(0, FetchSession::held_bytes)
            + self.share.as_ref().map_or(0, ShareSession::held_bytes);
        self.held_bytes = self.produces.held_bytes()
            + self.exchange.as_ref().map_or(0, Exchange::held_bytes)
            + self.session_bytes;
        cx.hold(self.held_bytes);
    }

    /// Whether to stop reading the connection until some batches have their results. This applies backpressure to the
    /// producer. Without it, batches that are waiting for other shards or slow disks would fill the budget, and further
    /// batches would be refused. The number of open requests is limited too. Responses are sent in order, so finished
    /// requests pile up behind a request that is waiting.
    fn has_too_many_batches(&self, cx: &Cx<'_>) -> bool {
        self.produces.open_batch_count() >= KAFKA_OPEN_BATCHES_MAX
            || self.produces.open_request_count() > KAFKA_OPEN_BATCHES_MAX
            || self.produces.open_batch_bytes() >= cx.config.working_bytes() / 16
    }
}

fn surroundings<'a>(
    cx: &'a Cx<'_>,
    grants: &'a Grants,
    listener: ListenerName,
    room_bytes: usize,
) -> Surroundings<'a> {
    let config = &*cx.config;
    let identity = Identity {
        cluster: config.cluster,
        shard: config.shard,
        shards: config.shards,
        listener,
        has_logins: config.security.is_some(),
        default_retention_ms: config.log.default_retention_ms(),
        default_message_bytes_max: config.log.default_message_bytes_max(),
        groups: GroupTimes {
            session_timeout_ms: config.groups.session_timeout_ms,
            heartbeat_interval_ms: config.groups.heartbeat_interval_ms,
            offsets_retention_ms: config.groups.offsets_retention_ms_min(),
        },
    };
    Surroundings {
        identity,
        settings: config.kafka,
        view: cx.view,
        grants,
        now: cx.now,
        room_bytes,
    }
}

/// Frees a connection's fetch session. The consumer gets the usual error for an evicted session, and makes a full
/// fetch.
pub(super) fn end_fetch_session(cx: &mut Cx<'_>, sessions: &mut Sessions, conn: Conn) {
    let Some(session) = sessions.get_mut(conn) else { return };
    if let Some(kafka) = &mut session.kafka {
        kafka.fetch = None;
        kafka.recount(cx);
        session.recount_requests();
    }
}

/// Resumes a connection that was waiting for results.
pub(super) fn continue_reading(cx: &Cx<'_>, sessions: &mut Sessions, conn: Conn) {
    if let Some(session) = sessions.answerable(conn)
        && session.wait == Wait::Results
        && session.kafka.as_ref().is_some_and(|kafka| !kafka.has_too_many_batches(cx))
    {
        session.wait = Wait::Turn;
        sessions.queue_turn(conn);
    }
}

/// Queues a response. Takes a new buffer reference for each stored batch in the response.
fn send_response(cx: &mut Cx<'_>, sessions: &mut Sessions, conn: Conn, response: &Encoded) {
    let Some(outgoing) = sessions.outgoing(cx, conn) else { return };
    let mut sent = 0;
    for &(position, batch) in &response.batches {
        outgoing.copy_in(cx.memory, &response.bytes[sent..position]);
        sent = position;
        cx.memory.retain(batch.slot);
        outgoing.payload(cx.memory, batch);
    }
    outgoing.copy_in(cx.memory, &response.bytes[sent..]);
}
