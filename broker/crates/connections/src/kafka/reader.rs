//! Parses the bytes from a Kafka client. Passes the client's batches to the caller, and starts exchanges for all other
//! requests.

use corelog_api::{Batch, Caller, ProduceRequest, Request, Ticket};
use corelog_base::io::connection::Conn;
use corelog_base::io::memory::Piece;
use corelog_base::io::random::Random;
use corelog_base::limits::{KAFKA_PRODUCE_BYTES_MAX, KAFKA_REQUEST_BYTES_MAX, RECEIVE_BYTES};
use corelog_kafka::codec::DecodeError;
use corelog_kafka::message::Api;
use corelog_kafka::{BatchToAppend, Exchange, ProduceStep, Produces, message};
use corelog_protocol::preamble::PREAMBLE_MAGIC;
use corelog_protocol::produce::Intent;
use corelog_step::Cx;
use corelog_step::work::cost;

use super::exchanges::Exchanges;
use super::responder::KafkaResponder;
use super::{KafkaSession, LENGTH_BYTES, NO_ROOM, START_BYTES, TICKET_TAG, surroundings};
use crate::Unparsed;
use crate::connection_slots::ConnectionSlots;
use crate::login::kafka::Screened;
use crate::login::{LoginHandler, Logins};
use crate::memory::{Claims, Grant, buffer_bytes};
use crate::quotas::{KafkaAdmission, Quotas};
use crate::receive::ParseEnd;
use crate::rights::Denials;
use crate::session::table::Sessions;
use crate::session::{Session, Wait};

/// A connection's Produce requests, excluding their batches, may hold an eighth of the budget, but at least this much.
const PRODUCES_BYTES_MIN: usize = 4 << 20;

/// A batch for `dispatch`. Once `dispatch` has accepted the batch, the caller must call `KafkaReader::consume_batch`.
pub struct KafkaBatch {
    pub caller: Caller,
    pub request: Request,
    /// Size of the batch on the wire, with Kafka's prefix.
    pub bytes: usize,
}

/// The result of examining a connection's next bytes.
enum Read {
    /// This many bytes were consumed. See [`ProduceStep::Consumed`].
    Consumed(usize),
    /// The next bytes, of this length, name a topic that the client is not allowed to write to. See
    /// [`ProduceStep::Denied`].
    Denied(usize),
    Batch(BatchToAppend),
    /// The next part is incomplete, and needs a buffer of this size.
    Need(usize),
    /// The next part needs this many heap bytes.
    NeedHeap(usize),
    /// The next part must wait for the results of earlier requests.
    WaitForResults,
    /// A complete login request of this size.
    Login(usize),
    /// The next request requires a login, and the session has not logged in.
    LoginMissing,
}

/// Reads requests from Kafka clients. These clients send no hello, so the session may be logged in, or be assigned its
/// connection slot and quotas, during any request.
pub struct KafkaReader<'a> {
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) claims: &'a mut Claims,
    pub(crate) exchanges: &'a mut Exchanges,
    pub(crate) quotas: &'a mut Quotas,
    pub(crate) slots: &'a mut ConnectionSlots,
    pub(crate) logins: &'a mut Logins,
    pub(crate) denials: &'a mut Denials,
}

impl KafkaReader<'_> {
    /// Reads a connection's bytes up to the next batch, starting an exchange for any other request along the way. If
    /// this returns `None`, the caller must call `Receiver::end_parse`.
    pub fn next_batch(&mut self, cx: &mut Cx<'_>, unparsed: &mut Unparsed) -> Option<KafkaBatch> {
        let conn = unparsed.conn();
        let end = loop {
            let Some(session) = self.sessions.answerable(conn) else { break ParseEnd::Closed };
            let rest = match unparsed.next_bytes(cx, session) {
                Ok(rest) => Some(rest),
                // In older protocol versions, a Produce request has no bytes after its last batch. The parser must
                // therefore run once more without input to finish the request.
                Err(ParseEnd::Empty) if session.is_within_kafka_request() => None,
                Err(end) => break end,
            };
            cx.work.add(cost::FRAME / 2);
            let have = rest.map_or(0, |rest| rest.len as usize);

            // The client id determines the quotas, even for the first request.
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
            match read_next(cx, session, rest, self.exchanges) {
                Ok(Read::Consumed(bytes)) => {
                    if let Some(admission) = &admission {
                        self.quotas.begin_kafka(cx, session, admission);
                    }
                    // Add to `skip` instead of overwriting it, because a zero-length item can be read while earlier
                    // bytes are still being dropped.
                    session.incoming.skip += bytes.saturating_sub(have) as u64;
                    unparsed.consume(session, bytes.min(have));
                    let has_request_ended = !session.is_within_kafka_request();

                    if session.slot.is_none()
                        && !session.phase.is_before_login()
                        && self.slots.take_slot(cx, self.sessions, conn, false).is_err()
                    {
                        self.sessions.close(cx, conn, true);
                    }
                    // All of the request's batches may already have their results.
                    if has_request_ended {
                        self.responder().send_finished_produces(cx, conn);
                    }
                }
                Ok(Read::Denied(bytes)) => {
                    unparsed.consume(session, bytes);
                    self.note_denied_produce(cx, conn);
                }
                Ok(Read::Batch(batch)) => {
                    if batch.item_bytes > 0 {
                        cx.work.add(cost::FRAME / 2);
                        unparsed.consume(session, batch.item_bytes);
                    }
                    return rest.map(|rest| request_of(session, rest, batch));
                }
                Ok(Read::Need(_)) if have == 0 => {
                    self.sessions.watch(conn);
                    break ParseEnd::Empty;
                }
                Ok(Read::Need(bytes)) => {
                    match self.claims.claim(cx, self.sessions, conn, buffer_bytes(bytes), have) {
                        Grant::Now => break ParseEnd::Partial(bytes),
                        Grant::Later => break ParseEnd::Waiting(Wait::Memory),
                        Grant::Refused if have < Produces::BATCH_START_BYTES => {
                            break ParseEnd::Partial(Produces::BATCH_START_BYTES);
                        }
                        Grant::Refused => self.refuse_for_memory(cx, unparsed, rest, bytes),
                    }
                }
                Ok(Read::NeedHeap(bytes)) => {
                    let bytes = bytes + session.incoming.buffer_bytes(cx.memory);
                    match self.claims.claim(cx, self.sessions, conn, bytes, have) {
                        Grant::Now => {}
                        Grant::Later => break ParseEnd::Waiting(Wait::Memory),
                        Grant::Refused => {
                            self.exchanges.disconnect(cx, self.sessions, conn, NO_ROOM)
                        }
                    }
                }
                Ok(Read::WaitForResults) => break ParseEnd::Waiting(Wait::Results),
                Ok(Read::Login(bytes)) => {
                    unparsed.consume(session, bytes);
                    let request =
                        rest.and_then(|rest| cx.memory.piece(rest).get(LENGTH_BYTES..bytes));
                    let request = request.unwrap_or_default().to_vec();
                    cx.work.add(cost::message(bytes));
                    self.login().on_kafka_login(cx, conn, &request);
                }
                Ok(Read::LoginMissing) => self.login().log_in_without_sasl(cx, conn),
                Err(reason) => self.exchanges.disconnect(cx, self.sessions, conn, reason),
            }
        };
        unparsed.stop(end);
        None
    }

    /// Consumes a batch that has been dispatched.
    pub fn consume_batch(&mut self, unparsed: &mut Unparsed, bytes: usize) {
        let Some(session) = self.sessions.get_mut(unparsed.conn()) else { return };
        session.incoming.frame_is_whole(bytes);
        unparsed.consume(session, bytes);
        if let Some(kafka) = &mut session.kafka {
            kafka.produces.pass_batch();
        }
    }

    /// Refuses part of a request because memory is short, and drops the part's `bytes`. The part begins with `start`.
    /// Only a batch can be refused with an error code. For any other part, the connection is closed.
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
            return self.exchanges.disconnect(cx, self.sessions, unparsed.conn(), NO_ROOM);
        };

        kafka.produces.refuse_batch(cx.memory.piece(start), cx.view);
        kafka.recount(cx);
        cx.counters.requests_overloaded += 1;
        session.incoming.skip += bytes.saturating_sub(start.len as usize) as u64;
        unparsed.consume(session, start.len as usize);
    }

    #[cold]
    fn note_denied_produce(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        let kafka = self.sessions.answerable(conn).and_then(|session| session.kafka.as_mut());
        if let Some(denial) = kafka.and_then(|kafka| kafka.produces.take_denial()) {
            self.denials.note(cx, self.sessions, Some(conn), &denial);
        }
    }

    fn responder(&mut self) -> KafkaResponder<'_> {
        KafkaResponder { sessions: self.sessions, exchanges: self.exchanges, quotas: self.quotas }
    }

    fn login(&mut self) -> LoginHandler<'_> {
        LoginHandler {
            sessions: self.sessions,
            slots: self.slots,
            quotas: self.quotas,
            logins: self.logins,
        }
    }
}

/// The API key of the next request. Returns `None` if these bytes do not start a request, or if too few of them have
/// arrived.
fn key_of_next_request(cx: &Cx<'_>, session: &Session, rest: Option<Piece>) -> Option<i16> {
    let rest = rest.filter(|_| !session.is_within_kafka_request())?;
    let &[.., k0, k1] = cx.memory.piece(rest).first_chunk::<START_BYTES>()?;
    Some(i16::from_be_bytes([k0, k1]))
}

/// The client id of the request that begins with these bytes. Returns `None` if the id is empty or has not arrived yet.
fn client_id_of_next_request<'m>(
    cx: &'m Cx<'_>,
    session: &Session,
    rest: Option<Piece>,
) -> Option<&'m str> {
    // The header holds the length, API key, version, correlation id, and the length of the client id.
    const HEAD_BYTES: usize = START_BYTES + 2 + 4 + 2;

    let rest = rest.filter(|_| !session.is_within_kafka_request())?;
    let (&[.., l0, l1], text) = cx.memory.piece(rest).split_first_chunk::<HEAD_BYTES>()?;
    let len = usize::try_from(i16::from_be_bytes([l0, l1])).ok().filter(|len| *len > 0)?;
    str::from_utf8(text.get(..len)?).ok()
}

/// Reads the next part of a connection's bytes. An error means that the connection must be closed, and gives the
/// reason.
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
                surroundings(cx, grants, listener, borrowed.room(cx)),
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
                // The error may be in the last byte, so a failed attempt can cost as much as a successful one.
                cx.work.add(undecoded_bytes.map_or(0, cost::message));
                begun?
            }
            Screened::Need(bytes) => Read::Need(bytes),
            // Login responses must also be sent in request order.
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
                exchanges.queue_poll(*conn, kafka);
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
        // The limits below bound a Produce request, so it needs no room of its own.
        match kafka
            .produces
            .read(bytes, &surroundings(cx, grants, listener, 0))
            .map_err(|error| error.to_string())?
        {
            ProduceStep::Consumed(bytes) => Read::Consumed(bytes),
            ProduceStep::Denied(bytes) => Read::Denied(bytes),
            ProduceStep::Need(bytes) => Read::Need(bytes),
            ProduceStep::Batch(batch) => Read::Batch(batch),
        }
    };
    kafka.recount(cx);
    // Limit the memory of a connection's Produce requests. Six bytes of a request can add hundreds of bytes to its
    // response, and refused producers are remembered without a time limit.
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

/// Starts a Produce request as soon as its API key has arrived. Starts any other request once the whole request has
/// arrived.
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
    // Any request other than AddPartitionsToTxn shows that the client is not hanging. librdkafka sends that request
    // from a timer, even while the application's call hangs.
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
        // A request's memory use is known only after decoding, so each attempt asks for twice as much memory as the
        // previous one.
        Err(DecodeError::TooLarge) => {
            return Ok(Read::NeedHeap(2 * room_bytes().max(RECEIVE_BYTES)));
        }
        Err(error) => return Err(error.to_string()),
    };
    kafka.exchange.insert(exchange).attach(&mut kafka.share);
    Ok(Read::Consumed(end))
}

fn request_of(session: &Session, rest: Piece, batch: BatchToAppend) -> KafkaBatch {
    let BatchToAppend { number, header, dialect, item_bytes, range } = batch;
    let batch = Batch::Received {
        piece: Piece::new(rest.slot, rest.start as usize + item_bytes + range.start, range.len()),
        first_byte_at: session.incoming.first_byte_at,
        last_byte_at: session.incoming.last_byte_at,
    };
    let request =
        Request::Produce(ProduceRequest { header, intent: Intent::Append, dialect, batch });
    let caller = Caller::client(session.conn, Ticket { number, tag: TICKET_TAG }, &request);
    KafkaBatch { caller, request, bytes: range.end }
}
