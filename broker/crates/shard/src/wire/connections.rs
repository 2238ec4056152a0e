//! [`Connections`]: opens and closes the connections of a shard, counts their timeouts, and sends their queued frames.

use std::collections::VecDeque;
use std::ops::Range;

use corelog_api::{Grants, RequestClass, Subject};
use corelog_base::io::connection::{Conn, KeyHolder, ListenerName, RemoteAddr, Transport};
use corelog_base::io::memory::Piece;
use corelog_base::limits::{
    FRAME_BYTES_PER_TICK_MIN, FRAME_TICKS_MAX, HELLO_TICKS_MAX, LARGE_HOLDER_TICKS_MAX,
    PEER_CONNECTIONS_RESERVED, SEND_BYTES_MAX, SEND_TICKS_MAX,
};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::message::Encoder;

use super::change_log::ChangeLog;
use super::kafka::Exchanges;
use super::links::Links;
use super::login::Logins;
use super::memory::Claims;
use super::pacing::Pacing;
use super::quotas::Quotas;
use super::rights::GrantMemory;
use super::session::outgoing::Outgoing;
use super::session::{Role, Session};
use super::warnings::Warnings;
use super::{PartResult, PeerShard};
use crate::Cx;
use crate::step::effect::Effect;
use crate::step::turns::Turns;
use crate::step::work::cost;
use crate::wire::session::table::Sessions;
use crate::wire::session::{Phase, Reading, Wait};

/// All connections of a shard. Its methods are in the files of this folder, by subject.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    pub(super) sessions: Sessions,
    /// Connections that wait for their turn.
    pub(super) ready: Turns<Conn>,
    /// Connections with frames to send at the end of the step.
    dirty: Vec<Conn>,
    /// Connections with a tick count to advance.
    watched: Vec<Conn>,
    /// This broker was removed from the cluster. Clients are disconnected once forwarded requests are answered.
    are_clients_dismissed: bool,
    /// Results of parts, until the step merges them into their fan-outs.
    pub(super) part_results: VecDeque<PartResult>,
    pub(super) exchanges: Exchanges,
    pub(super) claims: Claims,
    /// A connection was refused since the last tick.
    pub(super) are_places_short: bool,
    pub(super) pacing: Pacing,
    pub(super) logins: Logins,
    pub(super) quotas: Quotas,
    pub(super) grant_memory: GrantMemory,
    pub(super) encoder: Encoder,
    /// Links to the other brokers of the cluster.
    pub(super) links: Links,
    pub(super) warnings: Warnings,
    pub(super) changes: ChangeLog,
    /// Indexes of the connections whose grants have not been reviewed since the rules changed.
    pub(super) unreviewed: Range<usize>,
}

/// The consequence of a closed connection for the rest of the shard.
pub(crate) enum Closed {
    Quietly,
    /// A client has left requests behind. `at_hosts`: some of them are requests of groups or queues.
    WithOpenRequests {
        at_hosts: bool,
    },
    /// An established link to another broker is lost.
    LinkLost(PeerShard),
}

/// Number of connections above `connections_max` that may wait for their hello or login.
pub(super) fn spare_connections(cx: &Cx<'_>) -> u32 {
    (cx.config.connections_max / 16).clamp(2, 64)
}

impl Connections {
    /// Accepts a new connection, or closes it at once.
    pub fn on_opened(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        peer: RemoteAddr,
        transport: Transport,
        listener: ListenerName,
        is_stopping: bool,
    ) {
        // Clients must not use up the connections that other brokers need. Hosts of brokers get a few more, until the
        // hello identifies the sender.
        let reserved = match self.links.is_host_of_broker(cx, peer) {
            true => PEER_CONNECTIONS_RESERVED,
            false => 0,
        };
        // A few connections above the limit stay until their hello, whose answer tells the client the reason.
        let spare = spare_connections(cx);
        let mut session = Session::new(cx, conn, peer, transport);
        session.listener = listener;
        self.open(cx, session, reserved + spare, is_stopping);
    }

    /// Accepts the new connection of a Kafka client, or closes it at once.
    pub fn on_kafka_opened(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        peer: RemoteAddr,
        transport: Transport,
        listener: ListenerName,
        is_stopping: bool,
    ) {
        let mut session = Session::for_kafka(cx, conn, peer, transport);
        session.listener = listener;
        if cx.config.security.is_some() {
            session.phase = Phase::Authenticating;
        }
        self.open(cx, session, 0, is_stopping || cx.view.is_self_removed());
    }

    /// `reserved`: the number of connections above the limits that this kind of session may use.
    fn open(&mut self, cx: &mut Cx<'_>, mut session: Session, reserved: u32, is_stopping: bool) {
        let (conn, peer) = (session.conn, session.peer);
        let is_full = self.is_at_connection_limit(cx, peer, reserved);
        if is_full {
            self.report_connection_limit(cx, peer);
        }
        if is_full || is_stopping {
            cx.counters.connections_refused += 1;
            cx.effects.push(Effect::Close { conn, after_sends: false });
            return;
        }
        cx.counters.connections_opened += 1;
        if cx.config.security.is_none() {
            session.grants = Grants::new(Subject::unsecured(peer.socket_address().ip(), ""));
            session.follow_subject();
        }
        let is_broker = matches!(session.transport, Transport::ClusterKey(KeyHolder::Broker(_)));
        self.sessions.insert(session);
        if cx.config.security.is_none() {
            self.sessions.count_as_client(conn);
            self.await_first_request(cx, conn, peer.socket_address().ip());
        } else if !is_broker {
            self.await_login(cx, conn, peer.socket_address().ip());
        }
        self.order_receive(cx, conn, None);
        self.watch(conn);
    }

    /// Releases the buffers of a connection that the driver has closed.
    pub fn on_closed(&mut self, cx: &mut Cx<'_>, conn: Conn) -> Closed {
        let Some(mut session) = self.sessions.remove(conn) else { return Closed::Quietly };
        cx.counters.connections_closed += 1;
        let account = session.paying_account();
        cx.work.add(cost::CONNECTION);
        cx.work.charge_account(cx.now.monotonic, &account, cost::CONNECTION);
        self.changes.on_closed(cx, conn);
        self.forget_login(cx, &session);
        self.quotas.detach(cx, &mut session);
        session.grants = Grants::default();
        self.grant_memory.recount(cx);
        if !is_planted(Bug::SlotLeaked) {
            session.incoming.release(cx.memory);
        }
        session.outgoing.release(cx.memory);
        session.borrowed.release(cx);
        if let Some(kafka) = session.kafka.take() {
            self.pacing.on_closed(cx, &account, conn);
            self.exchanges.on_closed(cx, conn, *kafka);
        }
        match self.links.on_closed(cx, conn, session.role) {
            Some(peer) => Closed::LinkLost(peer),
            None if session.open_requests.total() > 0 => {
                let open = &session.open_requests;
                Closed::WithOpenRequests {
                    at_hosts: open.has(RequestClass::Watch) || open.has(RequestClass::Coordination),
                }
            }
            None => Closed::Quietly,
        }
    }

    /// Number of connections, with those of other brokers.
    pub fn count(&self) -> u32 {
        self.sessions.count()
    }

    #[inline]
    pub fn links(&self) -> &Links {
        &self.links
    }

    #[inline]
    pub fn links_mut(&mut self) -> &mut Links {
        &mut self.links
    }

    /// Returns the send queue of a connection for one more frame, which leaves at the end of the step. `None` if the
    /// connection is closing.
    #[inline]
    pub(super) fn outgoing(&mut self, cx: &mut Cx<'_>, conn: Conn) -> Option<&mut Outgoing> {
        let session = self.sessions.answerable(conn)?;
        if !std::mem::replace(&mut session.is_dirty, true) {
            self.dirty.push(conn);
        }
        cx.counters.frames_out += 1;
        Some(&mut session.outgoing)
    }

    /// Sends a complete frame.
    pub(super) fn send_bytes(&mut self, cx: &mut Cx<'_>, conn: Conn, frame: &[u8]) {
        if let Some(outgoing) = self.outgoing(cx, conn) {
            outgoing.copy_in(cx.memory, frame);
        }
    }

    /// Closes all connections, each after its sends.
    pub fn close_all(&mut self, cx: &mut Cx<'_>) {
        self.close_where(cx, |_| true);
        self.pacing.release(cx);
    }

    /// Notes that the clients must go, for a later [`Self::close_clients`].
    pub fn dismiss_clients(&mut self) {
        self.are_clients_dismissed = true;
    }

    #[inline]
    pub fn are_clients_dismissed(&self) -> bool {
        self.are_clients_dismissed
    }

    pub fn close_clients(&mut self, cx: &mut Cx<'_>) {
        self.are_clients_dismissed = false;
        self.close_where(cx, |role| role == Role::Client);
    }

    fn close_where(&mut self, cx: &mut Cx<'_>, is_chosen: impl Fn(Role) -> bool) {
        let chosen = self.sessions.iter().filter(|session| is_chosen(session.role));
        for conn in chosen.map(|session| session.conn).collect::<Vec<_>>() {
            self.close(cx, conn, true);
        }
    }

    /// Whether a timeout of some connection, or of a list of topics, is running.
    #[inline]
    pub fn wants_ticks(&self) -> bool {
        !self.watched.is_empty()
            || self.pacing.wants_ticks()
            || !self.claims.is_empty()
            || self.are_places_short
    }

    /// Advances the timeouts of all connections that have one running.
    pub fn on_tick(&mut self, cx: &mut Cx<'_>) {
        self.grant_memory.recount(cx);
        self.pacing.on_tick(cx);
        self.tick_claims(cx);
        self.close_idle(cx);
        let mut watched = std::mem::take(&mut self.watched);
        watched.retain(|&conn| {
            let stays = self.tick_session(cx, conn);
            if !stays && let Some(session) = self.sessions.get_mut(conn) {
                session.timeouts.is_watched = false;
            }
            stays
        });
        // Closing a connection may have watched new ones.
        watched.append(&mut self.watched);
        self.watched = watched;
    }

    /// Whether the client limits are reached, for the shard or for this address. `reserved` raises both.
    pub(super) fn is_at_connection_limit(
        &self,
        cx: &Cx<'_>,
        peer: RemoteAddr,
        reserved: u32,
    ) -> bool {
        let (all, from) = (self.sessions.client_count(), self.sessions.count_from(peer));
        let config = &*cx.config;
        all >= config.connections_max.saturating_add(reserved)
            || from >= config.connections_per_address_max.saturating_add(reserved)
    }

    pub(crate) fn on_sent(&mut self, conn: Conn) {
        let Some(session) = self.sessions.get_mut(conn) else { return };
        session.outgoing.sent();
        session.recount_requests();
        session.timeouts.ticks_send = 0;
        if session.wait == Wait::Sends && session.outgoing.pending_bytes() <= SEND_BYTES_MAX / 2 {
            session.wait = Wait::Turn;
            self.ready.push_back(conn);
        }
    }

    pub(super) fn order_receive(&mut self, cx: &mut Cx<'_>, conn: Conn, target: Option<Piece>) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        let reading = if target.is_some() { Reading::Own } else { Reading::Shared };
        if reading == Reading::Shared && session.reading == Reading::Shared {
            return;
        }
        session.reading = reading;
        cx.effects.push(Effect::Receive { conn, target });
    }

    /// Orders the connection to be closed. The session and its buffers stay until `Event::Closed`.
    pub(crate) fn close(&mut self, cx: &mut Cx<'_>, conn: Conn, after_sends: bool) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        // Replies written in this step leave before the close.
        let bytes = session.outgoing.flush(cx.memory, cx.effects, conn);
        session.phase = Phase::Closing;
        session.wait = Wait::No;
        session.timeouts.ticks_send = 0;
        cx.counters.bytes_out += bytes as u64;
        cx.counters.sends += u64::from(bytes > 0);
        cx.effects.push(Effect::Close { conn, after_sends });
        if after_sends {
            self.watch(conn);
        }
    }

    /// Counts ticks for this connection until none of its timeouts is running.
    pub(super) fn watch(&mut self, conn: Conn) {
        if let Some(session) = self.sessions.get_mut(conn)
            && !session.timeouts.is_watched
        {
            session.timeouts.is_watched = true;
            self.watched.push(conn);
        }
    }

    /// Advances the timeouts of a connection. Returns whether any is still running.
    fn tick_session(&mut self, cx: &mut Cx<'_>, conn: Conn) -> bool {
        let Some(session) = self.sessions.get_mut(conn) else { return false };

        // A peer without progress has less time while its memory is needed.
        let is_large_holder = cx.is_large_holder(session.borrowed.loan());
        let ticks_max = |usual: u32| if is_large_holder { LARGE_HOLDER_TICKS_MAX } else { usual };

        let is_sending = session.outgoing.has_sends();
        if is_sending {
            session.timeouts.ticks_send += 1;
            if session.timeouts.ticks_send > ticks_max(SEND_TICKS_MAX) {
                cx.counters.connections_stalled += 1;
                if session.phase == Phase::Closing {
                    // Replaces the close that waits for the sends.
                    cx.effects.push(Effect::Close { conn, after_sends: false });
                    return false;
                }
                self.close(cx, conn, false);
                return false;
            }
        }
        if session.phase == Phase::Closing {
            return is_sending;
        }
        if session.phase.is_before_login() {
            session.timeouts.ticks_hello += 1;
            if session.timeouts.ticks_hello > HELLO_TICKS_MAX {
                if session.kafka.is_some() && session.login.may_use_certificate(&session.transport)
                {
                    // The client is idle, and will not use SASL.
                    self.log_in_without_sasl(cx, conn);
                } else {
                    cx.counters.connections_timed_out += 1;
                    self.close(cx, conn, true);
                }
            }
            return true;
        }
        let is_partial = session.incoming.held_bytes() > 0
            || session.incoming.skip > 0
            || session.is_within_kafka_request();
        // The broker causes each wait, so the client's time for a frame pauses meanwhile.
        if is_partial && session.wait == Wait::No {
            let has_moved = session.timeouts.bytes_since_tick >= FRAME_BYTES_PER_TICK_MIN as u64;
            session.timeouts.ticks_frame += u32::from(!has_moved);
            session.timeouts.bytes_since_tick = 0;
            if session.timeouts.ticks_frame > ticks_max(FRAME_TICKS_MAX) {
                cx.counters.connections_timed_out += 1;
                self.close(cx, conn, true);
            }
            return true;
        }

        let wake_client_at = session.kafka.as_ref().and_then(|kafka| kafka.wake_client_at());
        if wake_client_at.is_some_and(|at| at <= cx.now.monotonic) {
            self.disconnect(
                cx,
                conn,
                "its transaction stands still after AddOffsetsToTxn, and librdkafka may hang",
            );
            return true;
        }
        is_sending || is_partial || wake_client_at.is_some()
    }

    pub(crate) fn flush_dirty(&mut self, cx: &mut Cx<'_>) {
        let mut dirty: Vec<Conn> = std::mem::take(&mut self.dirty);
        for &conn in &dirty {
            let Some(session) = self.sessions.get_mut(conn) else { continue };
            session.is_dirty = false;
            let bytes = session.outgoing.flush(cx.memory, cx.effects, conn);
            if bytes > 0 {
                session.recount_requests();
                session.usage.bytes_out += bytes as u64;
                cx.counters.bytes_out += bytes as u64;
                cx.counters.sends += 1;
                self.watch(conn);
            }
        }
        dirty.clear();
        self.dirty = dirty;
    }
}
