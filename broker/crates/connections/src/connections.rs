//! The single exit point: every request result goes through [`Connections::reply`]. `dispatch` counts the request as
//! open on its connection, and the reply removes the request from that count.

use std::collections::VecDeque;

use corelog_api::refusal::OVERLOADED;
use corelog_api::{
    Caller, ChangeDescription, Denial, Payload, Refusal, Reply, RequestClass, Ticket, Token,
};
use corelog_base::io::connection::Conn;
use corelog_base::io::jobs::JobId;
use corelog_base::limits::{REQUESTS_PER_SESSION_MAX, small_requests_per_session_max};
use corelog_base::log_limit::OncePerMinute;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::ErrorReply;
use corelog_step::Cx;
use corelog_step::message::ShardMessage;
use corelog_step::work::cost;

use super::change_log::ChangeLog;
use super::kafka;
use super::kafka::exchanges::{ExchangeRunner, Exchanges};
use super::kafka::responder::KafkaResponder;
use super::native::encode::{refuse_malformed_frame, send_error, send_result};
use super::pacing::{Pacer, Pacing};
use super::quotas::{Metering, Quotas};
use super::rights::Denials;
use super::session::table::Sessions;

const TOO_MANY_REQUESTS: Refusal = Refusal {
    message: "the connection has too many open requests: wait for their replies",
    ..OVERLOADED
};

/// The result of one part of a fan-out.
#[derive(Debug)]
pub struct PartResult {
    pub fan_out: JobId,
    pub part: u16,
    pub result: Result<Reply, Refusal>,
}

/// The part of the connection state that a reply modifies. Request handlers borrow only this struct, so they cannot
/// reach logins, connection slots, claims or links.
#[derive(Debug, Default)]
pub struct Connections {
    pub(super) sessions: Sessions,
    pub(super) exchanges: Exchanges,
    pub(super) pacing: Pacing,
    pub(super) quotas: Quotas,
    pub(super) changes: ChangeLog,
    pub(super) denials: Denials,
    /// Results of fan-out parts, queued until the step merges them into their fan-outs.
    part_results: VecDeque<PartResult>,
    full_disk_warning: OncePerMinute,
}

impl Connections {
    /// Counts a request against its connection, until the request gets its reply.
    ///
    /// # Errors
    /// The connection has too many open requests of this class. The request is counted anyway, and needs a reply.
    #[inline]
    pub fn begin_request(&mut self, cx: &Cx<'_>, caller: Caller) -> Result<(), Refusal> {
        let Caller::Client(client) = caller else { return Ok(()) };
        let Some(session) = self.sessions.get_mut(client.conn()) else { return Ok(()) };
        let count_max = match client.class() {
            RequestClass::General => REQUESTS_PER_SESSION_MAX,
            RequestClass::Batch | RequestClass::Watch | RequestClass::Coordination => {
                small_requests_per_session_max(cx.config.working_bytes())
            }
        };
        if session.open_requests.add(client.class()) > count_max {
            Err(TOO_MANY_REQUESTS)
        } else {
            Ok(())
        }
    }

    /// Records a client's administrative change, so that a log line is written when the reply is sent.
    #[inline(never)]
    pub fn begin_change(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        parts: Vec<ChangeDescription>,
        may_run: bool,
    ) {
        if let Caller::Client(client) = caller
            && let Some(session) = self.sessions.get(client.conn())
        {
            self.changes.on_request(cx, caller, session, parts, may_run);
        }
    }

    /// Removes a request from its connection's count of open requests. Call this only when the request is answered, or
    /// when its frame will be dispatched again.
    #[inline]
    pub fn end_request(&mut self, caller: Caller) {
        if let Caller::Client(client) = caller
            && let Some(session) = self.sessions.get_mut(client.conn())
        {
            session.open_requests.remove(client.class());
        }
    }

    /// Sends the result of a request to its caller. Each request gets exactly one result. If the caller is gone, the
    /// result is dropped.
    #[inline(always)]
    pub fn reply(&mut self, cx: &mut Cx<'_>, caller: Caller, result: Result<Reply, Refusal>) {
        // A reply's size is a proxy for its handler's work. Batches and fetches count their own work.
        match &result {
            Ok(Reply::Produced(_) | Reply::ProducedWithoutAck | Reply::Fetched { .. }) | Err(_) => {
            }
            Ok(reply) => cx.work.add(cost::FRAME + reply.transit_bytes() as u64),
        }

        match caller {
            Caller::Client(client) => {
                self.end_request(caller);
                if !self.changes.is_empty() {
                    self.changes.on_result(cx, caller, &result);
                }
                if let Err(refusal) = &result
                    && refusal.code == ErrorCode::StorageFull
                {
                    self.warn_of_full_disk(cx, refusal);
                }

                match client.ticket() {
                    Ticket { number, tag: kafka::TICKET_TAG } => {
                        self.responder().on_result(cx, client.conn(), number, result)
                    }
                    ticket if matches!(result, Ok(Reply::Admin(_))) => {
                        self.send_admin_result(cx, client.conn(), ticket, result)
                    }
                    ticket => send_result(
                        cx,
                        &mut self.sessions,
                        &mut self.quotas,
                        client.conn(),
                        ticket,
                        result,
                    ),
                }
            }
            Caller::Shard { shard, token } => reply_to_shard(cx, shard, token, result),
            Caller::FanOut { id, part, .. } => {
                self.part_results.push_back(PartResult { fan_out: id, part, result })
            }
            Caller::Broker => result.into_iter().for_each(|reply| reply.release(cx.memory)),
        }
    }

    /// Sends the result of an admin request. The reply may be a whole page of topics, and its size is known only after
    /// encoding.
    #[inline(never)]
    fn send_admin_result(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        mut result: Result<Reply, Refusal>,
    ) {
        if let (Ok(Reply::Admin(answer)), Some(session)) = (&mut result, self.sessions.get(conn)) {
            super::listeners::readdress(answer, cx.view, session.listener);
        }

        let unsent = |all: &Self| {
            all.sessions.get(conn).map_or(0, |session| session.outgoing.pending_bytes())
        };
        let unsent_before = unsent(self);
        let cost = if matches!(result, Ok(Reply::Move(_))) { cost::chunk } else { cost::message };
        send_result(cx, &mut self.sessions, &mut self.quotas, conn, ticket, result);
        cx.work.add(cost(unsent(self).saturating_sub(unsent_before)));
    }

    #[cold]
    fn warn_of_full_disk(&mut self, cx: &Cx<'_>, refusal: &Refusal) {
        if self.full_disk_warning.is_due(cx.now.monotonic) {
            tracing::warn!("refusing writes: {}", refusal.message);
        }
    }

    /// Short for a [`reply`](Self::reply) with a refusal.
    #[inline(never)]
    pub fn refuse(&mut self, cx: &mut Cx<'_>, caller: Caller, refusal: Refusal) {
        self.reply(cx, caller, Err(refusal));
    }

    /// Refuses a request that a correct client would never send. A connection is closed after a few such requests.
    pub fn refuse_malformed(&mut self, cx: &mut Cx<'_>, caller: Caller, reason: &'static str) {
        match caller {
            Caller::Client(client) if client.ticket().tag != kafka::TICKET_TAG => {
                self.end_request(caller);
                refuse_malformed_frame(
                    cx,
                    &mut self.sessions,
                    client.conn(),
                    client.ticket(),
                    reason,
                );
            }
            _ => self.refuse(cx, caller, Refusal::new(ErrorCode::Malformed, reason)),
        }
    }

    /// Refuses a request because of a missing permission. The reply to a native client names that permission.
    pub fn deny(&mut self, cx: &mut Cx<'_>, caller: Caller, denial: &Denial) {
        match caller {
            Caller::Client(client) if client.ticket().tag != kafka::TICKET_TAG => {
                self.end_request(caller);
                let ticket = client.ticket();
                let mut error =
                    ErrorReply::new(ErrorCode::AccessDenied, ticket.tag, &denial.to_string());
                error.denial = denial.details().cloned();
                send_error(cx, &mut self.sessions, client.conn(), ticket.number, &error);
            }
            _ => self.refuse(cx, caller, denial.refusal()),
        }
    }

    /// Whether a reply can still reach this caller, as far as this shard knows.
    pub fn is_reachable(&self, caller: Caller) -> bool {
        match caller {
            Caller::Client(client) => {
                self.sessions.get(client.conn()).is_some_and(|session| !session.is_closing())
            }
            Caller::Shard { .. } | Caller::FanOut { .. } | Caller::Broker => true,
        }
    }

    /// Dequeues the oldest result that is waiting to be merged into its fan-out.
    #[inline]
    pub fn take_part_result(&mut self) -> Option<PartResult> {
        self.part_results.pop_front()
    }

    /// Number of unanswered requests across all connections.
    pub fn open_request_count(&self) -> u64 {
        self.sessions.iter().map(|session| u64::from(session.open_requests.total())).sum()
    }

    /// Counts and audits a denial.
    pub fn note_denial(&mut self, cx: &mut Cx<'_>, conn: Option<Conn>, denial: &Denial) {
        self.denials.note(cx, &self.sessions, conn, denial);
    }

    /// Closes all connections, each after its pending sends.
    pub fn close_all(&mut self, cx: &mut Cx<'_>) {
        self.sessions.close_where(cx, |_| true);
        self.pacing.release(cx);
    }
}

/// Accessors for the fields, and constructors for the handlers that borrow them.
impl Connections {
    #[inline]
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    #[inline]
    pub fn sessions_mut(&mut self) -> &mut Sessions {
        &mut self.sessions
    }

    #[inline]
    pub fn exchanges(&self) -> &Exchanges {
        &self.exchanges
    }

    #[inline]
    pub fn pacing(&self) -> &Pacing {
        &self.pacing
    }

    #[inline]
    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    #[inline]
    pub fn metering(&mut self) -> Metering<'_> {
        Metering { sessions: &mut self.sessions, quotas: &mut self.quotas }
    }

    #[inline]
    pub fn exchange_runner(&mut self) -> ExchangeRunner<'_> {
        ExchangeRunner {
            sessions: &mut self.sessions,
            exchanges: &mut self.exchanges,
            pacing: &mut self.pacing,
            denials: &mut self.denials,
            quotas: &self.quotas,
        }
    }

    #[inline]
    pub fn pacer(&mut self) -> Pacer<'_> {
        Pacer {
            sessions: &mut self.sessions,
            exchanges: &mut self.exchanges,
            pacing: &mut self.pacing,
        }
    }

    #[inline]
    fn responder(&mut self) -> KafkaResponder<'_> {
        KafkaResponder {
            sessions: &mut self.sessions,
            exchanges: &mut self.exchanges,
            quotas: &mut self.quotas,
        }
    }
}

#[inline(never)]
fn reply_to_shard(cx: &mut Cx<'_>, to: ShardId, token: Token, result: Result<Reply, Refusal>) {
    let result = match result {
        Ok(Reply::Produced(_) | Reply::ProducedWithoutAck) => {
            return cx.effects.send_produce(to, ShardMessage::Reply { token, result }, false);
        }
        // Each shard has a pool of its own, so the entries must be copied.
        Ok(Reply::Fetched { partitions, payload }) => Ok(Reply::Fetched {
            partitions,
            payload: Payload::Copied(payload.into_bytes(cx.memory)),
        }),
        result => result,
    };
    // This memory is released by `ReplyTaken`, once the other shard has received the bytes.
    cx.hold(result.as_ref().map_or(0, Reply::transit_bytes));
    cx.send_to_shard(to, ShardMessage::Reply { token, result });
}
