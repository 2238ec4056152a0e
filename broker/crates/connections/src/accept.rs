//! Creates a session for a new connection, or closes the connection immediately if the shard has too many.

use corelog_api::{Grants, Subject};
use corelog_base::io::connection::{KeyHolder, Transport};
use corelog_base::limits::PEER_CONNECTIONS_RESERVED;
use corelog_step::Cx;
use corelog_step::effect::Effect;
use corelog_step::event::Accepted;

use super::connection_slots::{ConnectionSlots, is_at_connection_limit, spare_connections};
use super::links::Links;
use super::session::table::Sessions;
use super::session::{Phase, Session};
use super::timeouts::Timeouts;

/// Opens the sessions of accepted connections.
pub struct Acceptor<'a> {
    pub(super) sessions: &'a mut Sessions,
    pub(super) slots: &'a mut ConnectionSlots,
    pub(super) links: &'a Links,
}

impl Acceptor<'_> {
    /// Accepts a new connection, or closes it immediately.
    pub fn on_opened(&mut self, cx: &mut Cx<'_>, accepted: Accepted, is_stopping: bool) {
        let Accepted { conn, peer, transport, listener, handshake } = accepted;

        // Clients must not use up the connections that other brokers need. The sender is unknown until its hello
        // arrives, so any connection from a broker's host may use a few extra slots.
        let reserved =
            if self.links.is_host_of_broker(cx, peer) { PEER_CONNECTIONS_RESERVED } else { 0 };
        // A few connections above the limit stay open until their hello arrives, so that the reply can tell the client
        // why it is refused.
        let spare = spare_connections(cx);
        let mut session = Session::new(cx, conn, peer, transport);
        session.listener = listener;
        session.timeouts = Timeouts::after_handshake(handshake);
        self.open(cx, session, reserved + spare, is_stopping);
    }

    /// Accepts a Kafka client's new connection, or closes it immediately.
    pub fn on_kafka_opened(&mut self, cx: &mut Cx<'_>, accepted: Accepted, is_stopping: bool) {
        let Accepted { conn, peer, transport, listener, handshake } = accepted;

        let mut session = Session::for_kafka(cx, conn, peer, transport);
        session.listener = listener;
        session.timeouts = Timeouts::after_handshake(handshake);
        if cx.config.security.is_some() {
            session.phase = Phase::Authenticating;
        }
        self.open(cx, session, 0, is_stopping || cx.view.is_self_removed());
    }

    /// `reserved` is the number of extra connections, beyond the limits, that this kind of session may use.
    fn open(&mut self, cx: &mut Cx<'_>, mut session: Session, reserved: u32, is_stopping: bool) {
        let (conn, peer) = (session.conn, session.peer);
        let is_full = is_at_connection_limit(cx, self.sessions, peer, reserved);
        if is_full {
            self.slots.report_connection_limit(cx, self.sessions, peer);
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
            self.slots.await_first_request(cx, self.sessions, conn, peer.socket_address().ip());
        } else if !is_broker {
            self.slots.await_login(cx, self.sessions, conn, peer.socket_address().ip());
        }
        self.sessions.request_receive(cx, conn, None);
        self.sessions.watch(conn);
    }
}
