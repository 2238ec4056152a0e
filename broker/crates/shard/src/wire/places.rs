//! Shares the connections of a shard among accounts.
//!
//! A connection takes its *place* when its account is known: at its hello, its login, or its first request. An account
//! that has used up its share gets no further place, and loses the connections that have long been idle.

use corelog_api::Subject;
use corelog_base::account::{Use, share};
use corelog_base::io::connection::Conn;
use corelog_base::io::time::Nanos;

use super::Connections;
use super::memory::is_admin;
use super::session::{Session, Wait};
use crate::Cx;

/// A lower limit of connections is not divided: its reserve would be too small to help.
const SHARED_PLACES_MIN: usize = 64;

/// Kafka's default for `connections.max.idle.ms`. Its clients expect to lose such a connection.
const IDLE_MIN: Nanos = Nanos::from_secs(600);
const IDLE_CLOSES_PER_TICK_MAX: usize = 256;

/// The client id of the program `corelog`. Without logins, nothing else tells the operator from an application.
const ADMIN_CLIENT_ID: &str = "corelog-cli";

/// Number of connections that may be open without a first request. They share the places like one account.
pub(super) fn silent_connections_max(cx: &Cx<'_>) -> usize {
    let places = &cx.ledgers.connections;
    share::ceiling(places.capacity(), places.held()).max(SHARED_PLACES_MIN)
}

impl Connections {
    /// Gives a connection its place, if it has none. `is_replacement`: the client gives up another connection for it.
    ///
    /// # Errors
    /// The reason for which the caller must close the connection.
    #[inline(never)]
    pub(super) fn take_place(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        is_replacement: bool,
    ) -> Result<(), String> {
        self.forget_stranger(conn);
        let Some(session) = self.sessions.get_mut(conn).filter(|session| session.place.is_none())
        else {
            return Ok(());
        };
        let places = &cx.ledgers.connections;
        let mut place = places.charge(session.borrowed.loan().account(), Use::Connections);

        let has_reserve =
            place.held_by_account() < share::small(places.capacity()) && is_operator(cx, session);
        if place.room() > 0
            || has_reserve
            || is_replacement
            || places.capacity() < SHARED_PLACES_MIN
        {
            place.set(1);
            session.place = Some(place);
            return Ok(());
        }

        cx.counters.connections_refused += 1;
        self.are_places_short = true;
        let reason = format!(
            "too many connections of {} ({}: its share of `network.connections_max`, or of the limit of open files)",
            place.account(),
            place.held_by_account()
        );
        if self.warnings.connection_limit.is_due(cx.now.monotonic) {
            tracing::warn!("connection rejected: {reason}");
        }
        Err(reason)
    }

    /// Closes idle connections of the accounts without room, if a connection was refused since the last tick.
    pub(super) fn close_idle(&mut self, cx: &mut Cx<'_>) {
        if !std::mem::take(&mut self.are_places_short) {
            return;
        }
        let few = share::small(cx.ledgers.connections.capacity());
        let is_surplus = |session: &&Session| {
            let place = session.place.as_ref();
            place.is_some_and(|place| place.room() == 0 && place.held_by_account() > few)
                && is_idle(cx, session)
        };
        let surplus = self.sessions.iter().filter(is_surplus).take(IDLE_CLOSES_PER_TICK_MAX);

        for conn in surplus.map(|session| session.conn).collect::<Vec<_>>() {
            cx.counters.connections_idle_closed += 1;
            self.close(cx, conn, true);
        }
    }
}

fn is_operator(cx: &Cx<'_>, session: &Session) -> bool {
    match session.grants.subject() {
        Some(Subject::Unsecured(_)) => &*session.usage.name == ADMIN_CLIENT_ID,
        subject => subject.is_some_and(|subject| is_admin(cx, subject)),
    }
}

fn is_idle(cx: &Cx<'_>, session: &Session) -> bool {
    let is_busy =
        session.open_requests.total() > 0 || session.wait != Wait::No || session.is_closing();
    let active_at = session.incoming.last_byte_at.max(session.usage.opened_at);
    !is_busy && !session.may_hold_leases && cx.now.monotonic >= active_at + IDLE_MIN
}
