//! Runs the exchanges, which handle all Kafka requests other than Produce. Each is an `async fn` that the shard polls.

use std::collections::BTreeSet;
use std::fmt::Display;

use corelog_api::{Caller, Request, Ticket};
use corelog_base::io::connection::Conn;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::SLICE_WORK;
use corelog_base::log_limit::OncePerMinute;
use corelog_kafka::{ClientFamily, Exchange, Need, Progress};
use corelog_step::Cx;
use corelog_step::effect::Effect;
use corelog_step::turns::{Demand, Turn, Turns};
use corelog_step::work::cost;

use super::{KafkaSession, NO_ROOM, TICKET_TAG, continue_reading, send_response, surroundings};
use crate::memory::fills_reserves;
use crate::pacing::Pacing;
use crate::quotas::Quotas;
use crate::rights::Denials;
use crate::session::Session;
use crate::session::table::Sessions;

/// If a librdkafka producer sends no further request for this long after AddOffsetsToTxn, the broker assumes that the
/// producer is hanging, and disconnects it to wake it up. A healthy producer normally continues within milliseconds,
/// and a slow one merely has to reconnect.
const HANGING_AFTER: Nanos = Nanos::from_secs(5);

/// The exchanges that need to be polled, either now or at a given time.
#[derive(Debug, Default)]
pub struct Exchanges {
    runnable: Turns<Conn>,
    sleeping: BTreeSet<(Monotonic, Conn)>,
    disconnect_warning: OncePerMinute,
}

impl Exchanges {
    pub(crate) fn queue_poll(&mut self, conn: Conn, kafka: &mut KafkaSession) {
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
    pub(crate) fn on_closed(&mut self, cx: &mut Cx<'_>, conn: Conn, kafka: KafkaSession) {
        cx.release(kafka.held_bytes);
        if let Some(exchange) = kafka.exchange {
            self.cancel_wake(conn, &exchange);
            exchange.release(cx.memory);
        }
    }

    #[inline]
    pub fn runnable_count(&self) -> usize {
        self.runnable.len()
    }

    #[inline]
    pub fn demand(&self) -> Demand {
        self.runnable.demand()
    }

    /// The time at which the next sleeping exchange continues.
    #[inline]
    pub fn next_wake(&self) -> Option<Monotonic> {
        self.sleeping.first().map(|(at, _)| *at)
    }

    /// Closes a connection instead of responding, because the Kafka protocol has no other way to refuse a whole
    /// request.
    pub(crate) fn disconnect(
        &mut self,
        cx: &mut Cx<'_>,
        sessions: &mut Sessions,
        conn: Conn,
        reason: impl Display,
    ) {
        let Some(session) = sessions.answerable(conn) else { return };
        cx.counters.kafka_disconnects += 1;
        if self.disconnect_warning.is_due(cx.now.monotonic) {
            let client = session.peer.socket_address();
            tracing::warn!(%client, "closing the connection of a Kafka client: {reason}");
        }

        // If the connection closes gracefully before the first response, franz-go assumes that a login is missing, and
        // fails its records.
        let is_new =
            |kafka: &KafkaSession| kafka.client_family == ClientFamily::Other && !kafka.has_served;
        let has_unsent_response = session.is_dirty || session.outgoing.has_sends();
        let resets = !has_unsent_response && session.kafka.as_deref().is_some_and(is_new);
        if resets {
            cx.effects.push(Effect::ResetOnClose { conn });
        }
        sessions.close(cx, conn, !resets);
    }
}

/// Polls exchanges in their turns, and sends their responses.
pub struct ExchangeRunner<'a> {
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) exchanges: &'a mut Exchanges,
    pub(crate) pacing: &'a mut Pacing,
    pub(crate) denials: &'a mut Denials,
    pub(crate) quotas: &'a Quotas,
}

impl ExchangeRunner<'_> {
    pub fn wake(&mut self, now: Monotonic) {
        while self.exchanges.next_wake().is_some_and(|at| at <= now)
            && let Some((_, conn)) = self.exchanges.sleeping.pop_first()
        {
            self.make_runnable(conn);
        }
    }

    /// Queues a connection's exchange for a poll.
    pub fn make_runnable(&mut self, conn: Conn) {
        if let Some(kafka) = self.sessions.get_mut(conn).and_then(|session| session.kafka.as_mut())
        {
            self.exchanges.queue_poll(conn, kafka);
        }
    }

    /// Dequeues the connection whose exchange is to be polled next.
    pub fn begin_turn(&mut self, cx: &mut Cx<'_>) -> Option<(Turn, Conn)> {
        self.exchanges
            .runnable
            .begin(cx, |conn| self.sessions.get(*conn).map(Session::paying_account))
    }

    pub fn end_turn(&mut self, cx: &mut Cx<'_>, turn: Turn) {
        self.exchanges.runnable.end(cx, turn);
    }

    /// Polls an exchange during its turn. Returns the connection if the exchange has calls for `dispatch`.
    pub fn poll(&mut self, cx: &mut Cx<'_>, conn: Conn) -> Option<Conn> {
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
        let progress =
            exchange.poll(surroundings(cx, &session.grants, session.listener, room_bytes));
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

        // An exchange may use 64 KiB even when no memory is free, so thousands of waiting exchanges could exhaust the
        // reserves. Once a tenant is using up the reserves, its exchanges may not wait for memory.
        let may_not_wait = awaits_room && fills_reserves(cx, session.borrowed.loan());
        if let Some(need) = need {
            // An exchange asks for a turn when it has done a slice of work.
            if matches!(need, Need::Turn) {
                cx.work.add(SLICE_WORK);
            }
            self.pacing.add(&session.paying_account(), conn, need);
        }
        if answered.is_some() {
            // As in Kafka, a Produce request's timeout clock is stopped while the request waits behind a long poll.
            session.incoming.first_byte_at = cx.now.monotonic;
            session.incoming.last_byte_at = cx.now.monotonic;
        }
        if let Some(denial) = denial {
            self.denials.note(cx, self.sessions, Some(conn), &denial);
        }
        match progress {
            Progress::Waiting if may_not_wait => {
                self.exchanges.disconnect(cx, self.sessions, conn, NO_ROOM)
            }
            Progress::Waiting => return has_calls.then_some(conn),
            Progress::Answered(response) => {
                let batch_bytes: u64 =
                    response.batches.iter().map(|(_, batch)| u64::from(batch.len)).sum();

                // The records of a share fetch are copied twice: into a batch, and into the response.
                let field_bytes = response.bytes.len().saturating_sub(response.record_bytes);
                let copied_bytes = 2 * response.record_bytes as u64;
                cx.work.add(cost::message(field_bytes) + cost::copy(copied_bytes));
                cx.work.add(cost::queued_batches(response.batches.len(), batch_bytes));
                send_response(cx, self.sessions, conn, &response);
            }
            Progress::Disconnect(reason) => {
                self.exchanges.disconnect(cx, self.sessions, conn, reason)
            }
        }
        if let Some(exchange) = answered {
            exchange.release(cx.memory);
            continue_reading(cx, self.sessions, conn);
        }
        if may_hang {
            self.sessions.watch(conn);
        }
        None
    }

    /// Takes the next request that a connection's exchange has issued.
    pub fn take_call(&mut self, conn: Conn) -> Option<(Caller, Request)> {
        let session = self.sessions.answerable(conn)?;
        let (number, mut request) = session.kafka.as_mut()?.exchange.as_mut()?.take_call()?;
        self.quotas.limit_fetch(session, &mut request);
        Some((Caller::client(conn, Ticket { number, tag: TICKET_TAG }, &request), request))
    }
}
