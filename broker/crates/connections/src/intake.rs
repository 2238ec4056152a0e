//! [`Intake`]: the components that decide which connections and bytes get into a shard.
//!
//! `Intake` lends these components to the handlers in this folder. Three events involve several components: a tick, an
//! ACL change, and a closed connection. This file defines the order in which the components are called for each event.

use std::ops::Range;

use corelog_api::{Grants, RequestClass};
use corelog_base::io::connection::Conn;
use corelog_base::planted::{Bug, is_planted};
use corelog_step::Cx;
use corelog_step::work::cost;

use super::accept::Acceptor;
use super::connection_slots::ConnectionSlots;
use super::kafka::reader::KafkaReader;
use super::links::{Handshakes, Links};
use super::login::{LoginHandler, Logins};
use super::memory::Claims;
use super::native::decode::Decoder;
use super::quotas::Metering;
use super::receive::Receiver;
use super::rights::review_rights;
use super::session::Role;
use super::session::table::Sessions;
use super::timeouts::{Timeout, tick_session};
use super::{Connections, PeerShard};

/// Number of session table slots that one step reviews.
const REVIEWS_PER_STEP: usize = 64;

const HANGING: &str = "its transaction is stalled after AddOffsetsToTxn, and librdkafka may hang";

#[derive(Debug, Default)]
pub struct Intake {
    slots: ConnectionSlots,
    logins: Logins,
    claims: Claims,
    /// Indexes of the connections whose grants still need a review after the latest ACL change.
    unreviewed: Range<usize>,
    /// Set if this broker was removed from the cluster. Its clients are then disconnected once forwarded requests are
    /// answered.
    are_clients_dismissed: bool,
}

/// How a closed connection affects the rest of the shard.
pub enum Closed {
    Quietly,
    /// The client left open requests behind. `at_hosts` means that some of them are group or queue requests.
    WithOpenRequests {
        at_hosts: bool,
    },
    /// An established link to another broker is lost.
    LinkLost(PeerShard),
}

impl Intake {
    /// Whether [`Self::on_tick`] has any work.
    #[inline]
    pub fn wants_ticks(&self, connections: &Connections) -> bool {
        connections.sessions.wants_ticks()
            || connections.pacing.wants_ticks()
            || !self.claims.is_empty()
            || self.slots.wants_ticks()
    }

    /// Advances the timeouts for connections, claims and topic lists.
    pub fn on_tick(&mut self, cx: &mut Cx<'_>, connections: &mut Connections) {
        let Self { slots, logins, claims, .. } = self;
        let Connections { sessions, exchanges, pacing, quotas, .. } = connections;

        // Handle the grants and topic lists first, because the claims can use the memory that is freed there.
        logins.recount_grants(cx);
        pacing.on_tick(cx);
        claims.on_tick(cx, sessions);
        slots.close_idle(cx, sessions);

        sessions.tick_watched(|sessions, conn| {
            let timeout = tick_session(cx, sessions, conn);
            match timeout {
                Timeout::Running | Timeout::Stopped => {}
                Timeout::IdleWithCertificate => {
                    LoginHandler { sessions, slots, quotas, logins }.log_in_without_sasl(cx, conn);
                }
                Timeout::Hanging => exchanges.disconnect(cx, sessions, conn, HANGING),
            }
            timeout != Timeout::Stopped
        });
    }

    /// Called when the ACL rules have changed. A review that is in progress restarts.
    pub fn begin_review(&mut self, sessions: &Sessions) {
        self.unreviewed = 0..sessions.slot_count();
    }

    #[inline]
    pub fn is_reviewing(&self) -> bool {
        !self.unreviewed.is_empty()
    }

    /// Reviews the next few sessions.
    #[inline(never)]
    pub fn continue_review(&mut self, cx: &mut Cx<'_>, connections: &mut Connections) {
        let Self { slots, logins, unreviewed, .. } = self;
        let Connections { sessions, quotas, changes, .. } = connections;

        for index in unreviewed.take(REVIEWS_PER_STEP) {
            let Some(conn) = sessions.at_index(index).map(|session| session.conn) else { continue };
            LoginHandler { sessions, slots, quotas, logins }.review(cx, changes, conn);
            Metering { sessions, quotas }.review(cx, conn);
            review_rights(cx, sessions, conn);
        }
    }

    /// Marks the clients to be disconnected by a later [`Self::close_clients`].
    pub fn dismiss_clients(&mut self) {
        self.are_clients_dismissed = true;
    }

    #[inline]
    pub fn are_clients_dismissed(&self) -> bool {
        self.are_clients_dismissed
    }

    pub fn close_clients(&mut self, cx: &mut Cx<'_>, sessions: &mut Sessions) {
        self.are_clients_dismissed = false;
        sessions.close_where(cx, |role| role == Role::Client);
    }

    /// Releases the buffers of a connection that the driver has closed.
    pub fn on_closed(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        links: &mut Links,
        conn: Conn,
    ) -> Closed {
        let Some(mut session) = connections.sessions.remove(conn) else { return Closed::Quietly };
        cx.counters.connections_closed += 1;
        let account = session.paying_account();
        cx.work.add(cost::CONNECTION);
        cx.work.charge_account(cx.now.monotonic, &account, cost::CONNECTION);

        connections.changes.on_closed(cx, conn);
        self.login(connections).on_closed(cx, &session);
        connections.quotas.detach(cx, &mut session);
        session.grants = Grants::default();
        self.logins.recount_grants(cx);

        if !is_planted(Bug::SlotLeaked) {
            session.incoming.release(cx.memory);
        }
        session.outgoing.release(cx.memory);
        session.borrowed.release(cx);
        if let Some(kafka) = session.kafka.take() {
            connections.pacing.on_closed(cx, &account, conn);
            connections.exchanges.on_closed(cx, conn, *kafka);
        }

        match links.on_closed(cx, conn, session.role) {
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
}

/// Accessors for the fields, and constructors for the handlers that borrow them.
impl Intake {
    #[inline]
    pub fn logins(&self) -> &Logins {
        &self.logins
    }

    #[inline]
    pub fn claims(&self) -> &Claims {
        &self.claims
    }

    #[inline]
    pub fn claims_mut(&mut self) -> &mut Claims {
        &mut self.claims
    }

    #[inline]
    pub fn acceptor<'a>(
        &'a mut self,
        connections: &'a mut Connections,
        links: &'a Links,
    ) -> Acceptor<'a> {
        Acceptor { sessions: &mut connections.sessions, slots: &mut self.slots, links }
    }

    #[inline]
    pub fn receiver<'a>(&'a mut self, connections: &'a mut Connections) -> Receiver<'a> {
        Receiver { sessions: &mut connections.sessions, claims: &mut self.claims }
    }

    #[inline]
    pub fn decoder<'a>(
        &'a mut self,
        connections: &'a mut Connections,
        links: &'a mut Links,
    ) -> Decoder<'a> {
        Decoder {
            sessions: &mut connections.sessions,
            slots: &mut self.slots,
            quotas: &mut connections.quotas,
            logins: &mut self.logins,
            links,
        }
    }

    #[inline]
    pub fn kafka_reader<'a>(&'a mut self, connections: &'a mut Connections) -> KafkaReader<'a> {
        KafkaReader {
            sessions: &mut connections.sessions,
            claims: &mut self.claims,
            exchanges: &mut connections.exchanges,
            quotas: &mut connections.quotas,
            slots: &mut self.slots,
            logins: &mut self.logins,
            denials: &mut connections.denials,
        }
    }

    #[inline]
    pub fn login<'a>(&'a mut self, connections: &'a mut Connections) -> LoginHandler<'a> {
        LoginHandler {
            sessions: &mut connections.sessions,
            slots: &mut self.slots,
            quotas: &mut connections.quotas,
            logins: &mut self.logins,
        }
    }

    #[inline]
    pub fn handshakes<'a>(
        &'a mut self,
        connections: &'a mut Connections,
        links: &'a mut Links,
    ) -> Handshakes<'a> {
        Handshakes { sessions: &mut connections.sessions, slots: &mut self.slots, links }
    }
}
