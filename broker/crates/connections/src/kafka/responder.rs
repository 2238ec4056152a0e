//! Receives the results of a Kafka client's batches and calls, and responds to the client's Produce requests.

use corelog_api::{Refusal, Reply};
use corelog_base::io::connection::Conn;
use corelog_kafka::Finished;
use corelog_protocol::ErrorCode;
use corelog_step::Cx;

use super::exchanges::Exchanges;
use super::{continue_reading, send_response};
use crate::quotas::Quotas;
use crate::session::table::Sessions;

/// Passes results to the requests that wait for them.
pub(crate) struct KafkaResponder<'a> {
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) exchanges: &'a mut Exchanges,
    pub(crate) quotas: &'a mut Quotas,
}

impl KafkaResponder<'_> {
    /// Handles the result of a batch or of an exchange's call.
    #[inline(never)]
    pub(crate) fn on_result(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        number: u64,
        result: Result<Reply, Refusal>,
    ) {
        match &result {
            Ok(reply @ (Reply::Fetched { .. } | Reply::Queue(_))) => {
                self.quotas.charge_reply(cx, self.sessions, conn, reply)
            }
            Err(refusal) if refusal.code == ErrorCode::Overloaded => {
                cx.counters.requests_overloaded += 1
            }
            _ => {}
        }
        let Some(kafka) = self.sessions.get_mut(conn).and_then(|session| session.kafka.as_mut())
        else {
            return result.into_iter().for_each(|reply| reply.release(cx.memory));
        };
        if kafka.share.as_ref().is_some_and(|share| share.take_watch_result(number, &result)) {
            if kafka.exchange.is_some() {
                self.exchanges.queue_poll(conn, kafka);
            }
            return;
        }
        if let Some(exchange) = &mut kafka.exchange {
            exchange.on_result(number, result, cx.memory);
            return self.exchanges.queue_poll(conn, kafka);
        }
        cx.counters.acks_out += u64::from(matches!(result, Ok(Reply::Produced(_))));
        kafka.produces.on_result(number, result, cx.view);
        self.send_finished_produces(cx, conn);
        continue_reading(cx, self.sessions, conn);
    }

    pub(super) fn send_finished_produces(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        while let Some(session) = self.sessions.answerable(conn)
            && let throttle_ms = self.quotas.produce_throttle_ms(cx.now.monotonic, session)
            && let Some(kafka) = &mut session.kafka
            && let Some(finished) = kafka.produces.take_finished(throttle_ms)
        {
            kafka.recount(cx);
            match finished {
                Finished::Response(response) => send_response(cx, self.sessions, conn, &response),
                Finished::WithoutAcks => {}
                Finished::FailedWithoutAcks => self.exchanges.disconnect(
                    cx,
                    self.sessions,
                    conn,
                    "a batch with acks=0 was refused",
                ),
            }
        }
    }
}
