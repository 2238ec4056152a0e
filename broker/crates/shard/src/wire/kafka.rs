//! Connections of Kafka's clients. The crate `corelog_kafka` knows their bytes; this file gives it buffers and turns.
//!
//! Kafka's responses must leave in the order of the requests. So a connection has either open Produce requests, any
//! number of them, or one *exchange*: a request of another kind. A request that does not fit that rule waits, unread.

use std::collections::BTreeSet;
use std::fmt::Display;

use corelog_api::{Batch, Caller, Grants, ProduceRequest, Refusal, Reply, Request, Ticket};
use corelog_base::io::connection::{Conn, ListenerName};
use corelog_base::io::memory::Piece;
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{
    KAFKA_OPEN_BATCHES_MAX, KAFKA_PRODUCE_BYTES_MAX, KAFKA_REQUEST_BYTES_MAX, RECEIVE_BYTES,
    SLICE_WORK,
};
use corelog_kafka::codec::{DecodeError, Encoded};
use corelog_kafka::message::{self, Api};
use corelog_kafka::{
    BatchToAppend, ClientFamily, Exchange, FetchSession, Finished, GroupTimes, Identity, Need,
    ProduceStep, Produces, Progress, ShareSession, Surroundings, TopicList,
};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::preamble::PREAMBLE_MAGIC;

use super::login::kafka::Screened;
use super::memory::{Grant, buffer_bytes, fills_reserves};
use super::quotas::KafkaAdmission;
use super::receive::ParseEnd;
use super::session::{Session, Wait};
use super::{Connections, Unparsed};
use crate::Cx;
use crate::step::admission::Line;
use crate::step::effect::Effect;
use crate::step::turns::{Demand, Turn, Turns};
use crate::step::work::cost;

/// The tag of each ticket of a Kafka connection.
pub(super) const TICKET_TAG: u8 = u8::MAX;
const _: () = assert!(FrameKind::from_wire(TICKET_TAG).is_none());

/// Each request begins with its length, and then its API key.
pub(super) const LENGTH_BYTES: usize = 4;
pub(super) const START_BYTES: usize = LENGTH_BYTES + 2;

/// A stored batch up to this size is copied into the response. One system call sends only 64 pieces.
const COPIED_BATCH_BYTES_MAX: u32 = 8 << 10;

/// The Produce requests of a connection may hold an eighth of the budget, besides their batches, or at least this much.
const PRODUCES_BYTES_MIN: usize = 4 << 20;

/// A producer ends its transaction within milliseconds after its offsets. A slower one only has to connect again.
const HANGING_AFTER: Nanos = Nanos::from_secs(5);

const NO_ROOM: &str =
    "its share of the shard's memory has no room for the request: see `corelog clients`";

/// The open requests of one connection.
#[derive(Debug, Default)]
pub struct KafkaSession {
    produces: Produces,
    exchange: Option<Exchange>,
    client_family: ClientFamily,
    /// A request other than ApiVersions has been answered, or a Produce request has begun.
    has_served: bool,
    /// When the connection is closed to wake its client, unless its transaction goes on first.
    wake_client_at: Option<Monotonic>,
    /// Created by the first request that fetches or acknowledges records of a share group.
    share: Option<ShareSession>,
    /// Created by the first Fetch.
    fetch: Option<FetchSession>,
    /// The connection is in [`Exchanges::runnable`].
    is_runnable: bool,
    /// Size of the list of topics in the response to the latest request. Other connections share its buffers.
    list_bytes: usize,
    /// Heap bytes that count against the shard's budget.
    held_bytes: usize,
    /// The part of `held_bytes` for the fetch session and the share session.
    session_bytes: usize,
}

/// The exchanges that need a poll: now, or at a certain time.
#[derive(Debug, Default)]
pub(super) struct Exchanges {
    runnable: Turns<Conn>,
    sleeping: BTreeSet<(Monotonic, Conn)>,
}

/// A batch for `dispatch`. Once it is taken, the caller calls [`Connections::consume_kafka_batch`].
pub(crate) struct KafkaBatch {
    pub caller: Caller,
    pub request: Request,
    /// Size of the batch on the wire, with Kafka's prefix.
    pub bytes: usize,
}

/// The result of a look at a connection's next bytes.
enum Read {
    /// As [`ProduceStep::Consumed`].
    Consumed(usize),
    /// As [`ProduceStep::Denied`].
    Denied(usize),
    Batch(BatchToAppend),
    /// The next part is incomplete, and needs a buffer of this size.
    Need(usize),
    /// The next part needs so many bytes of the heap.
    NeedHeap(usize),
    /// The next part must wait for the results of earlier requests.
    WaitForResults,
    /// A whole request of a login, of this size.
    Login(usize),
    /// The next request needs a login, and the session has none.
    LoginMissing,
}

impl KafkaSession {
    /// Whether a part of a request has arrived, and the rest is missing.
    pub fn is_within_request(&self) -> bool {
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

    pub(super) fn list_bytes(&self) -> usize {
        self.list_bytes
    }

    /// Gives the exchange the turn or the list that it needs.
    pub(super) fn resume(&mut self, cx: &mut Cx<'_>, list: Option<&TopicList>) {
        if let Some(exchange) = &mut self.exchange {
            exchange.resume(list, cx.memory);
            self.list_bytes = list.map_or(0, TopicList::bytes);
        }
    }

    /// Makes the Fetch that has just begun answer without records.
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

    /// Whether the connection is not read until some batches have their results. That slows a producer down, where
    /// batches for other shards or slow disks would otherwise fill the budget and be refused. Requests count too:
    /// finished ones pile up behind one that waits.
    fn has_too_many_batches(&self, cx: &Cx<'_>) -> bool {
        self.produces.open_batch_count() >= KAFKA_OPEN_BATCHES_MAX
            || self.produces.open_request_count() > KAFKA_OPEN_BATCHES_MAX
            || self.produces.open_batch_bytes() >= cx.config.working_bytes() / 16
    }
}

impl Exchanges {
    fn make_runnable(&mut self, conn: Conn, kafka: &mut KafkaSession) {
        if !std::mem::replace(&mut kafka.is_runnable, true) {
            self.runnable.push_back(conn);
        }
    }

    fn cancel_wake(&mut self, conn: Conn, exchange: &Exchange) {
        if let Some(at) = exchange.wake_at() {
            self.sleeping.remove(&(at, conn));
        }
    }

    /// Releases the requests of a closed connection.
    pub(super) fn on_closed(&mut self, cx: &mut Cx<'_>, conn: Conn, kafka: KafkaSession) {
        cx.release(kafka.held_bytes);
        if let Some(exchange) = kafka.exchange {
            self.cancel_wake(conn, &exchange);
            exchange.release(cx.memory);
        }
    }
}

fn surroundings<'a>(
    cx: &'a Cx<'_>,
    grants: &'a Grants,
    listener: ListenerName,
) -> Surroundings<'a> {
    let config = &*cx.config;
    let identity = Identity {
        cluster: config.cluster,
        broker: config.broker,
        shard: config.shard,
        shards: config.shards,
        listener,
        is_clustered: config.is_clustered(),
        has_logins: config.security.is_some(),
        default_retention_ms: config.log.default_retention_ms(),
        groups: GroupTimes {
            session_timeout_ms: config.groups.session_timeout_ms,
            heartbeat_interval_ms: config.groups.heartbeat_interval_ms,
            offsets_retention_ms: config.groups.offsets_retention_ms,
        },
    };
    Surroundings {
        identity,
        settings: config.kafka,
        view: cx.view,
        grants,
        now: cx.now,
        room_bytes: cx.room(),
    }
}

/// Receiving.
impl Connections {
    /// Reads a connection's bytes up to the next batch, and starts the exchanges on the way. After `None` the caller
    /// calls [`Connections::end_parse`].
    pub fn next_kafka_batch(
        &mut self,
        cx: &mut Cx<'_>,
        unparsed: &mut Unparsed,
    ) -> Option<KafkaBatch> {
        let conn = unparsed.conn();
        let end = loop {
            self.send_finished_produces(cx, conn);
            let Some(session) = self.sessions.answerable(conn) else { break ParseEnd::Closed };
            let rest = match unparsed.next_bytes(cx, session) {
                Ok(rest) => Some(rest),
                // In the older versions, the end of a Produce request has no bytes of its own.
                Err(ParseEnd::Empty) if session.is_within_kafka_request() => None,
                Err(end) => break end,
            };
            cx.work.add(cost::FRAME / 2);
            let have = rest.map_or(0, |rest| rest.len as usize);

            // The client id chooses the quotas, also those of the first request.
            if session.usage.name.is_empty()
                && let Some(client_id) = client_id_of_next_request(cx, session, rest)
            {
                session.set_client_id(client_id);
            }
            if session.is_meter_outdated {
                self.quotas.review(cx, session);
            }
            unparsed.update_metering(session);
            let mut admission = None;
            if unparsed.is_metered()
                && let Some(key) = key_of_next_request(cx, session, rest)
            {
                admission = Some(self.quotas.admit_kafka(cx, session, key));
                if matches!(admission, Some(KafkaAdmission::Pause)) {
                    break ParseEnd::Waiting(Wait::Quota);
                }
            }
            match read_next(cx, session, rest, &mut self.exchanges) {
                Ok(Read::Consumed(bytes)) => {
                    if let Some(admission) = &admission {
                        self.quotas.begin_kafka(cx, session, admission);
                    }
                    // Only an item without bytes is read while earlier bytes are still being dropped.
                    session.incoming.skip += bytes.saturating_sub(have) as u64;
                    unparsed.consume(session, bytes.min(have));

                    if session.place.is_none()
                        && !session.phase.is_before_login()
                        && self.take_place(cx, conn, false).is_err()
                    {
                        self.close(cx, conn, true);
                    }
                }
                Ok(Read::Denied(bytes)) => {
                    unparsed.consume(session, bytes);
                    self.note_denied_produce(cx, conn);
                }
                Ok(Read::Batch(batch)) => return rest.map(|rest| request_of(session, rest, batch)),
                Ok(Read::Need(_)) if have == 0 => {
                    self.watch(conn);
                    break ParseEnd::Empty;
                }
                Ok(Read::Need(bytes)) => match self.claim(cx, conn, buffer_bytes(bytes), have) {
                    Grant::Now => break ParseEnd::Partial(bytes),
                    Grant::Later => break ParseEnd::Waiting(Wait::Memory),
                    Grant::Refused if have < Produces::BATCH_START_BYTES => {
                        break ParseEnd::Partial(Produces::BATCH_START_BYTES);
                    }
                    Grant::Refused => self.refuse_for_memory(cx, unparsed, rest, bytes),
                },
                Ok(Read::NeedHeap(bytes)) => {
                    let bytes = bytes + session.incoming.buffer_bytes(cx.memory);
                    match self.claim(cx, conn, bytes, have) {
                        Grant::Now => {}
                        Grant::Later => break ParseEnd::Waiting(Wait::Memory),
                        Grant::Refused => self.disconnect(cx, conn, NO_ROOM),
                    }
                }
                Ok(Read::WaitForResults) => break ParseEnd::Waiting(Wait::Results),
                Ok(Read::Login(bytes)) => {
                    unparsed.consume(session, bytes);
                    let request =
                        rest.and_then(|rest| cx.memory.piece(rest).get(LENGTH_BYTES..bytes));
                    let request = request.unwrap_or_default().to_vec();
                    cx.work.add(cost::message(bytes));
                    self.on_kafka_login(cx, conn, &request);
                }
                Ok(Read::LoginMissing) => self.log_in_without_sasl(cx, conn),
                Err(reason) => self.disconnect(cx, conn, reason),
            }
        };
        unparsed.stop(end);
        None
    }

    /// Refuses the part that begins with `start`, and drops its `bytes`. Only a batch has an error for that.
    #[cold]
    fn refuse_for_memory(
        &mut self,
        cx: &mut Cx<'_>,
        unparsed: &mut Unparsed,
        start: Option<Piece>,
        bytes: usize,
    ) {
        let Some(session) = self.sessions.answerable(unparsed.conn()) else { return };
        let kafka = session.kafka.as_mut().filter(|kafka| kafka.produces.is_at_batch());
        let Some((kafka, start)) = kafka.zip(start) else {
            return self.disconnect(cx, unparsed.conn(), NO_ROOM);
        };

        kafka.produces.refuse_batch(cx.memory.piece(start), cx.view);
        kafka.recount(cx);
        cx.counters.requests_overloaded += 1;
        session.incoming.skip += bytes.saturating_sub(start.len as usize) as u64;
        unparsed.consume(session, start.len as usize);
    }

    /// Frees a connection's fetch session. Its consumer gets the usual error for an evicted one, and makes a full fetch.
    pub(super) fn end_fetch_session(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        let Some(session) = self.sessions.get_mut(conn) else { return };
        if let Some(kafka) = &mut session.kafka {
            kafka.fetch = None;
            kafka.recount(cx);
            session.recount_requests();
        }
    }

    #[cold]
    fn note_denied_produce(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        if let Some(denial) =
            self.kafka_session(conn).and_then(|kafka| kafka.produces.take_denial())
        {
            self.note_denial(cx, Some(conn), &denial);
        }
    }

    /// A batch was dispatched.
    pub fn consume_kafka_batch(&mut self, unparsed: &mut Unparsed, bytes: usize) {
        let Some(session) = self.sessions.get_mut(unparsed.conn()) else { return };
        session.incoming.frame_is_whole(bytes);
        unparsed.consume(session, bytes);
        if let Some(kafka) = &mut session.kafka {
            kafka.produces.pass_batch();
        }
    }

    /// Closes a connection in place of a response. Kafka's protocol has no other way to refuse a whole request.
    pub(super) fn disconnect(&mut self, cx: &mut Cx<'_>, conn: Conn, reason: impl Display) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        cx.counters.kafka_disconnects += 1;
        if self.warnings.kafka_disconnect.is_due(cx.now.monotonic) {
            let client = session.peer.socket_address();
            tracing::warn!(%client, "closing the connection of a Kafka client: {reason}");
        }

        // franz-go takes an orderly close before its first response for a missing login, and fails its records.
        let is_new =
            |kafka: &KafkaSession| kafka.client_family == ClientFamily::Other && !kafka.has_served;
        let has_unsent_response = session.is_dirty || session.outgoing.has_sends();
        let resets = !has_unsent_response && session.kafka.as_deref().is_some_and(is_new);
        if resets {
            cx.effects.push(Effect::ResetOnClose { conn });
        }
        self.close(cx, conn, !resets);
    }
}

/// The API key of the request that begins with these bytes, if one does.
fn key_of_next_request(cx: &Cx<'_>, session: &Session, rest: Option<Piece>) -> Option<i16> {
    let rest = rest.filter(|_| !session.is_within_kafka_request())?;
    let &[.., k0, k1] = cx.memory.piece(rest).first_chunk::<START_BYTES>()?;
    Some(i16::from_be_bytes([k0, k1]))
}

/// The client id of the request that begins with these bytes, if it has arrived and is not empty.
fn client_id_of_next_request<'m>(
    cx: &'m Cx<'_>,
    session: &Session,
    rest: Option<Piece>,
) -> Option<&'m str> {
    // Length, key, version, correlation id, and the length of the client id.
    const HEAD_BYTES: usize = START_BYTES + 2 + 4 + 2;

    let rest = rest.filter(|_| !session.is_within_kafka_request())?;
    let (&[.., l0, l1], text) = cx.memory.piece(rest).split_first_chunk::<HEAD_BYTES>()?;
    let len = usize::try_from(i16::from_be_bytes([l0, l1])).ok().filter(|len| *len > 0)?;
    str::from_utf8(text.get(..len)?).ok()
}

/// Reads the next part of a connection's bytes. An error is the reason to close the connection.
fn read_next(
    cx: &mut Cx<'_>,
    session: &mut Session,
    rest: Option<Piece>,
    exchanges: &mut Exchanges,
) -> Result<Read, String> {
    let listener = session.listener;
    let Session { conn, peer, kafka: Some(kafka), borrowed, phase, login, grants, usage, .. } =
        session
    else {
        unreachable!("the connection is a Kafka client's")
    };
    let random = Random::new(cx.random.next_u64());
    let opened_at = usage.opened_at;
    let bytes = rest.map_or(&[][..], |rest| cx.memory.piece(rest));
    let read = if !kafka.produces.is_arriving() {
        let mut undecoded_bytes = None;
        let new_exchange = |request: &[u8]| {
            Exchange::new(
                request,
                peer.socket_address().ip(),
                opened_at,
                random,
                Surroundings {
                    room_bytes: borrowed.room(cx),
                    ..surroundings(cx, grants, listener)
                },
            )
            .inspect_err(|_| undecoded_bytes = Some(request.len()))
        };
        let screened = match cx.config.security {
            Some(_) => login.screen(*phase, bytes)?,
            None => Screened::Ordinary,
        };
        let read = match screened {
            Screened::Ordinary => {
                let begun = begin_request(kafka, bytes, new_exchange, || borrowed.room(cx));
                // The fault may lie in the last byte, so a failed attempt can cost as much as a successful one.
                cx.work.add(undecoded_bytes.map_or(0, cost::message));
                begun?
            }
            Screened::Need(bytes) => Read::Need(bytes),
            // The responses of a login, too, leave in the order of the requests.
            _ if kafka.exchange.is_some() || !kafka.produces.is_empty() => Read::WaitForResults,
            Screened::Wait => Read::WaitForResults,
            Screened::Login(bytes) => Read::Login(bytes),
            Screened::LoginMissing => Read::LoginMissing,
        };
        if let Read::Consumed(request_bytes) = read {
            if phase.is_before_login() {
                login.count_early_request();
            }
            cx.counters.kafka_requests += 1;
            if let Some(exchange) = &mut kafka.exchange {
                exchange.attach_fetch_session(&mut kafka.fetch);
                exchange.set_client_family(kafka.client_family);
                cx.work.add(cost::message(request_bytes));
                exchanges.make_runnable(*conn, kafka);
            }
        }
        read
    } else if rest.is_some() && !kafka.produces.is_at_batch() && kafka.has_too_many_batches(cx) {
        Read::WaitForResults
    } else if rest.is_some()
        && kafka.produces.held_bytes() > RECEIVE_BYTES
        && borrowed.granted_bytes() == 0
        && borrowed.room(cx) == 0
    {
        // The response grows with each partition of the request.
        Read::NeedHeap(RECEIVE_BYTES)
    } else {
        match kafka
            .produces
            .read(bytes, &surroundings(cx, grants, listener))
            .map_err(|error| error.to_string())?
        {
            ProduceStep::Consumed(bytes) => Read::Consumed(bytes),
            ProduceStep::Denied(bytes) => Read::Denied(bytes),
            ProduceStep::Need(bytes) => Read::Need(bytes),
            ProduceStep::Batch(batch) => Read::Batch(batch),
        }
    };
    kafka.recount(cx);
    // Six bytes of a request can add hundreds to its response, and refused producers are remembered without a time limit.
    if kafka.produces.held_bytes() > (cx.config.memory_bytes / 8).max(PRODUCES_BYTES_MIN) {
        return Err("its Produce requests take too much of the shard's memory budget".into());
    }
    if kafka.held_bytes > RECEIVE_BYTES && cx.used_bytes() > cx.config.memory_bytes {
        return Err("the shard's memory budget has no room for its open requests".into());
    }
    if kafka.held_bytes > RECEIVE_BYTES {
        session.recount_requests();
    }
    Ok(read)
}

/// Begins a Produce request as soon as its key has arrived, and any other request when all of it has.
fn begin_request(
    kafka: &mut KafkaSession,
    bytes: &[u8],
    new_exchange: impl FnOnce(&[u8]) -> Result<Exchange, DecodeError>,
    room_bytes: impl FnOnce() -> usize,
) -> Result<Read, String> {
    let Some(&[l0, l1, l2, l3, k0, k1]) = bytes.first_chunk::<START_BYTES>() else {
        return Ok(Read::Need(START_BYTES));
    };
    if [l0, l1, l2, l3] == PREAMBLE_MAGIC {
        return Err(
            "the client speaks Corelog's native protocol, and needs the port of `listen`".into()
        );
    }
    let len = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
    let key = i16::from_be_bytes([k0, k1]);
    let is_produce = key == message::ProduceRequest::KEY;
    let len_max = if is_produce { KAFKA_PRODUCE_BYTES_MAX } else { KAFKA_REQUEST_BYTES_MAX };
    if len > len_max {
        return Err(format!(
            "a request claims {len} bytes, above the limit of {len_max}; \
             the client may be using TLS, or another protocol"
        ));
    }
    if kafka.exchange.is_some() || !is_produce && !kafka.produces.is_empty() {
        return Ok(Read::WaitForResults);
    }
    kafka.list_bytes = 0;
    // librdkafka adds partitions from a timer, and so also while the application's call hangs.
    if key != message::AddPartitionsToTxnRequest::KEY {
        kafka.wake_client_at = None;
    }
    if is_produce {
        kafka.has_served = true;
        kafka.produces.begin(len);
        return Ok(Read::Consumed(LENGTH_BYTES));
    }
    let end = LENGTH_BYTES + len;
    let Some(request) = bytes.get(LENGTH_BYTES..end) else { return Ok(Read::Need(end)) };
    let exchange = match new_exchange(request) {
        Ok(exchange) => exchange,
        // Only decoding shows how much memory a request takes, so each attempt asks for twice as much.
        Err(DecodeError::TooLarge) => {
            return Ok(Read::NeedHeap(2 * room_bytes().max(RECEIVE_BYTES)));
        }
        Err(error) => return Err(error.to_string()),
    };
    kafka.exchange.insert(exchange).attach(&mut kafka.share);
    Ok(Read::Consumed(end))
}

fn request_of(session: &Session, rest: Piece, batch: BatchToAppend) -> KafkaBatch {
    let BatchToAppend { number, header, dialect, range } = batch;
    let batch = Batch::Received {
        piece: Piece::new(rest.slot, rest.start as usize + range.start, range.len()),
        first_byte_at: session.incoming.first_byte_at,
        last_byte_at: session.incoming.last_byte_at,
    };
    let request = Request::Produce(ProduceRequest { header, is_query: false, dialect, batch });
    let caller = Caller::client(session.conn, Ticket { number, tag: TICKET_TAG }, &request);
    KafkaBatch { caller, request, bytes: range.end }
}

/// Running and answering.
impl Connections {
    /// Takes the result of a batch, or of an exchange's call.
    #[inline(never)]
    pub(super) fn on_kafka_result(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        number: u64,
        result: Result<Reply, Refusal>,
    ) {
        match &result {
            Ok(reply @ (Reply::Fetched { .. } | Reply::Queue(_))) => {
                self.charge_reply(cx, conn, reply)
            }
            Ok(_) => {}
            Err(refusal) => self.note_refusal(cx, refusal),
        }
        let Some(kafka) = self.sessions.get_mut(conn).and_then(|session| session.kafka.as_mut())
        else {
            return result.into_iter().for_each(|reply| reply.release(cx.memory));
        };
        if kafka.share.as_ref().is_some_and(|share| share.take_watch_result(number, &result)) {
            if kafka.exchange.is_some() {
                self.exchanges.make_runnable(conn, kafka);
            }
            return;
        }
        if let Some(exchange) = &mut kafka.exchange {
            exchange.on_result(number, result, cx.memory);
            return self.exchanges.make_runnable(conn, kafka);
        }
        cx.counters.acks_out += u64::from(matches!(result, Ok(Reply::Produced(_))));
        kafka.produces.on_result(number, result, cx.view);
        self.send_finished_produces(cx, conn);
        self.continue_reading(cx, conn);
    }

    fn kafka_session(&mut self, conn: Conn) -> Option<&mut KafkaSession> {
        self.sessions.answerable(conn)?.kafka.as_deref_mut()
    }

    fn send_finished_produces(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        while let Some(session) = self.sessions.answerable(conn)
            && let throttle_ms = self.quotas.produce_throttle_ms(cx.now.monotonic, session)
            && let Some(kafka) = &mut session.kafka
            && let Some(finished) = kafka.produces.take_finished(throttle_ms)
        {
            kafka.recount(cx);
            match finished {
                Finished::Response(response) => self.send_response(cx, conn, &response),
                Finished::WithoutAcks => {}
                Finished::FailedWithoutAcks => {
                    self.disconnect(cx, conn, "a batch with acks=0 was refused")
                }
            }
        }
    }

    /// Gives a turn to a connection that has waited for results.
    pub(super) fn continue_reading(&mut self, cx: &Cx<'_>, conn: Conn) {
        if let Some(session) = self.sessions.answerable(conn)
            && session.wait == Wait::Results
            && session.kafka.as_ref().is_some_and(|kafka| !kafka.has_too_many_batches(cx))
        {
            session.wait = Wait::Turn;
            self.ready.push_back(conn);
        }
    }

    #[inline]
    pub fn runnable_exchange_count(&self) -> usize {
        self.exchanges.runnable.len()
    }

    #[inline]
    pub fn exchange_demand(&self) -> Demand {
        self.exchanges.runnable.demand()
    }

    /// The time at which the next sleeping exchange continues.
    #[inline]
    pub fn next_exchange_wake(&self) -> Option<Monotonic> {
        self.exchanges.sleeping.first().map(|(at, _)| *at)
    }

    pub fn wake_exchanges(&mut self, now: Monotonic) {
        while self.next_exchange_wake().is_some_and(|at| at <= now)
            && let Some((_, conn)) = self.exchanges.sleeping.pop_first()
        {
            self.make_runnable(conn);
        }
    }

    /// Queues a connection's exchange for a poll.
    pub fn make_runnable(&mut self, conn: Conn) {
        if let Some(kafka) = self.sessions.get_mut(conn).and_then(|session| session.kafka.as_mut())
        {
            self.exchanges.make_runnable(conn, kafka);
        }
    }

    /// Takes the connection whose exchange is polled next.
    pub fn begin_exchange_turn(&mut self, cx: &mut Cx<'_>) -> Option<(Turn, Conn)> {
        self.exchanges
            .runnable
            .begin(cx, |conn| self.sessions.get(*conn).map(Session::paying_account))
    }

    pub fn end_exchange_turn(&mut self, cx: &mut Cx<'_>, turn: Turn) {
        self.exchanges.runnable.end(cx, turn);
    }

    /// Polls an exchange in its turn. Returns its connection if it has calls for `dispatch`.
    pub fn poll_exchange(&mut self, cx: &mut Cx<'_>, conn: Conn) -> Option<Conn> {
        cx.work.add(cost::REQUEST);
        let session = self.sessions.answerable(conn)?;
        let throttle_ms = self.quotas.fetch_throttle_ms(cx.now.monotonic, session);
        let kafka = session.kafka.as_mut()?;
        kafka.is_runnable = false;
        let exchange = kafka.exchange.as_mut()?;
        exchange.set_fetch_throttle(throttle_ms);
        self.exchanges.cancel_wake(conn, exchange);
        exchange.set_session_room(cx.room_for_sessions(session.borrowed.loan()));
        let room_bytes = session.borrowed.room(cx);
        let progress = exchange.poll(Surroundings {
            room_bytes,
            ..surroundings(cx, &session.grants, session.listener)
        });
        let (has_calls, denial) = (exchange.has_calls(), exchange.take_denial());
        self.exchanges.sleeping.extend(exchange.wake_at().map(|at| (at, conn)));
        let need = exchange.take_need();
        let awaits_room = exchange.awaits_room();
        kafka.client_family = exchange.client_family();
        let answered = kafka.exchange.take_if(|_| matches!(progress, Progress::Answered(_)));
        let may_hang = answered.as_ref().is_some_and(Exchange::may_leave_client_hanging);
        if may_hang {
            kafka.wake_client_at = Some(cx.now.monotonic + HANGING_AFTER);
        }
        kafka.has_served |= answered.as_ref().is_some_and(|exchange| !exchange.is_greeting());
        kafka.recount(cx);
        session.recount_requests();

        // Each exchange may take 64 KiB without room, so thousands of them cannot all wait.
        let may_not_wait = awaits_room && fills_reserves(cx, session.borrowed.loan());
        if let Some(need) = need {
            // An exchange asks for a turn when it has done a slice of work.
            if matches!(need, Need::Turn) {
                cx.work.add(SLICE_WORK);
            }
            self.pacing.add(&session.paying_account(), conn, need);
        }
        if answered.is_some() {
            // As in Kafka, the timeout of a Produce request does not run while it waits behind a long poll.
            session.incoming.first_byte_at = cx.now.monotonic;
            session.incoming.last_byte_at = cx.now.monotonic;
        }
        if let Some(denial) = denial {
            self.note_denial(cx, Some(conn), &denial);
        }
        match progress {
            Progress::Waiting if may_not_wait => self.disconnect(cx, conn, NO_ROOM),
            Progress::Waiting => return has_calls.then_some(conn),
            Progress::Answered(response) => {
                let batch_bytes: u64 =
                    response.batches.iter().map(|(_, batch)| u64::from(batch.len)).sum();

                // The records of a share fetch are copied twice: into a batch, and into the response.
                let field_bytes = response.bytes.len().saturating_sub(response.record_bytes);
                let copied_bytes = batch_bytes + 2 * response.record_bytes as u64;
                cx.work.add(cost::message(field_bytes) + cost::copy(copied_bytes));
                self.send_response(cx, conn, &response);
            }
            Progress::Disconnect(reason) => self.disconnect(cx, conn, reason),
        }
        if let Some(exchange) = answered {
            exchange.release(cx.memory);
            self.continue_reading(cx, conn);
        }
        if may_hang {
            self.watch(conn);
        }
        None
    }

    /// Takes the next request that a connection's exchange makes.
    pub fn take_call(&mut self, conn: Conn) -> Option<(Caller, Request)> {
        let session = self.sessions.answerable(conn)?;
        let (number, mut request) = session.kafka.as_mut()?.exchange.as_mut()?.take_call()?;
        self.quotas.limit_fetch(session, &mut request);
        Some((Caller::client(conn, Ticket { number, tag: TICKET_TAG }, &request), request))
    }

    /// Queues a response. Its stored batches get references of their own.
    fn send_response(&mut self, cx: &mut Cx<'_>, conn: Conn, response: &Encoded) {
        // One commit can answer hundreds of fetches in a step. They were admitted before any of them had its copy.
        let lens = response.batches.iter().map(|(_, batch)| batch.len);
        let copied_bytes: u32 = lens.filter(|len| *len <= COPIED_BATCH_BYTES_MAX).sum();
        let may_copy = copied_bytes > 0
            && cx.room_below(Line::Shares) > copied_bytes as usize + cx.config.memory_bytes / 8;
        let Some(outgoing) = self.outgoing(cx, conn) else { return };
        let mut gathered = Vec::new();
        let mut sent = 0;
        for &(position, batch) in &response.batches {
            gathered.extend_from_slice(&response.bytes[sent..position]);
            sent = position;
            if may_copy && batch.len <= COPIED_BATCH_BYTES_MAX {
                gathered.extend_from_slice(cx.memory.piece(batch));
            } else {
                outgoing.copy_in(cx.memory, &gathered);
                gathered.clear();
                cx.memory.retain(batch.slot);
                outgoing.payload(cx.memory, batch);
            }
        }
        outgoing.copy_in(cx.memory, &gathered);
        outgoing.copy_in(cx.memory, &response.bytes[sent..]);
    }
}
