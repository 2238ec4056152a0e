//! Shares a shard's connection slots among accounts.
//!
//! A connection takes a slot once its account is known: at its hello, its login, or its first request. If an account
//! has used up its share, it gets no more slots, and the shard closes those of its connections that have been idle for
//! a long time.

use std::net::{IpAddr, Ipv6Addr};

use corelog_api::Subject;
use corelog_base::account::{Use, share};
use corelog_base::io::connection::{Conn, RemoteAddr};
use corelog_base::io::time::Nanos;
use corelog_base::log_limit::OncePerMinute;
use corelog_step::Cx;

use super::loans::is_admin;
use super::session::table::Sessions;
use super::session::{Session, Wait};
use super::strangers::Strangers;

/// If the connection limit is below this number, the slots are not divided among accounts, because the reserve would be
/// too small to help.
const SHARED_SLOTS_MIN: usize = 64;

/// Minimum idle time before a connection may be closed. Equals Kafka's default for `connections.max.idle.ms`, so Kafka
/// clients expect to lose a connection that has been idle this long.
const IDLE_MIN: Nanos = Nanos::from_secs(600);
const IDLE_CLOSES_PER_TICK_MAX: usize = 256;

/// The client id of the `corelog` program. Without logins, nothing else distinguishes the operator from an application.
const ADMIN_CLIENT_ID: &str = "corelog-cli";

/// Decides which connections a shard keeps when it has too many.
#[derive(Debug, Default)]
pub(super) struct ConnectionSlots {
    /// The connections that have no slot yet.
    strangers: Strangers,
    /// Whether a connection was refused since the last tick.
    are_short: bool,
    warning: OncePerMinute,
}

/// Maximum number of open connections that have not sent a request yet. Together, they get the same share as one
/// account.
fn silent_connections_max(cx: &Cx<'_>) -> usize {
    let slots = &cx.ledgers.connections;
    share::ceiling(slots.capacity(), slots.held()).max(SHARED_SLOTS_MIN)
}

/// Number of connections above `connections_max` that may wait for their hello or login.
pub(super) fn spare_connections(cx: &Cx<'_>) -> u32 {
    (cx.config.connections_max / 16).clamp(2, 64)
}

/// Whether the connection limit has been reached, either for the shard or for this address. `reserved` raises both
/// limits.
pub(super) fn is_at_connection_limit(
    cx: &Cx<'_>,
    sessions: &Sessions,
    peer: RemoteAddr,
    reserved: u32,
) -> bool {
    let (all, from) = (sessions.client_count(), sessions.count_from(peer));
    let config = &*cx.config;
    all >= config.connections_max.saturating_add(reserved)
        || from >= config.connections_per_address_max.saturating_add(reserved)
}

impl ConnectionSlots {
    /// Counts a new session as unauthenticated until it logs in. If there are too many unauthenticated sessions, closes
    /// one of the others.
    pub(super) fn await_login(
        &mut self,
        cx: &mut Cx<'_>,
        sessions: &mut Sessions,
        conn: Conn,
        address: IpAddr,
    ) {
        // Unauthenticated clients get only the file descriptors that logged-in users leave free.
        let slots = cx.config.connections_max.saturating_add(spare_connections(cx));
        let free = slots.saturating_sub(sessions.client_count()) as usize;
        let count_max = free.min(Strangers::count_max(cx.config.memory_bytes));
        self.add_stranger(cx, sessions, conn, address, count_max);
    }

    /// Tracks a new session that needs no login. Its account is unknown until its first request. If there are too many
    /// such sessions, closes one of the others.
    pub(super) fn await_first_request(
        &mut self,
        cx: &mut Cx<'_>,
        sessions: &mut Sessions,
        conn: Conn,
        address: IpAddr,
    ) {
        let count_max = silent_connections_max(cx);
        self.add_stranger(cx, sessions, conn, address, count_max);
    }

    fn add_stranger(
        &mut self,
        cx: &mut Cx<'_>,
        sessions: &mut Sessions,
        conn: Conn,
        address: IpAddr,
        count_max: usize,
    ) {
        if let Some(evicted) = self.strangers.insert(address, conn, count_max) {
            cx.counters.connections_refused += 1;
            sessions.close(cx, evicted, false);
        }
    }

    /// Called when a session has identified its account, has turned out to be a broker, or has closed.
    pub(super) fn forget_stranger(&mut self, session: &Session) {
        self.strangers.remove(session.peer.socket_address().ip(), session.conn);
    }

    /// Returns a sentence describing the limit that blocks this client, and logs that sentence once a minute.
    pub(super) fn report_connection_limit(
        &mut self,
        cx: &Cx<'_>,
        sessions: &Sessions,
        peer: RemoteAddr,
    ) -> String {
        self.are_short = true;
        let address = Ipv6Addr::from(peer.address).to_canonical();
        let (all, each) = (cx.config.connections_max, cx.config.connections_per_address_max);
        let reason = match sessions.count_from(peer) >= each {
            true => format!(
                "too many connections from {address} ({each}: `network.connections_per_address_max`)"
            ),
            false => format!(
                "too many connections ({all}: `network.connections_max`, or the open file limit)"
            ),
        };
        if self.warning.is_due(cx.now.monotonic) {
            tracing::warn!("connection rejected: {reason}");
        }
        reason
    }

    /// Gives a connection a slot, if it has none. `is_replacement` means that the client is replacing another of its
    /// connections with this one.
    ///
    /// # Errors
    /// The reason why the caller must close the connection.
    #[inline(never)]
    pub(super) fn take_slot(
        &mut self,
        cx: &mut Cx<'_>,
        sessions: &mut Sessions,
        conn: Conn,
        is_replacement: bool,
    ) -> Result<(), String> {
        let Some(session) = sessions.get_mut(conn) else { return Ok(()) };
        self.forget_stranger(session);
        if session.slot.is_some() {
            return Ok(());
        }

        let slots = &cx.ledgers.connections;
        let mut slot = slots.charge(session.borrowed.loan().account(), Use::Connections);

        let has_reserve =
            slot.held_by_account() < share::small(slots.capacity()) && is_operator(cx, session);
        if slot.room() > 0 || has_reserve || is_replacement || slots.capacity() < SHARED_SLOTS_MIN {
            slot.set(1);
            session.slot = Some(slot);
            return Ok(());
        }

        cx.counters.connections_refused += 1;
        self.are_short = true;
        let reason = format!(
            "too many connections of {} ({}: its share of `network.connections_max`, or of the open file limit)",
            slot.account(),
            slot.held_by_account()
        );
        if self.warning.is_due(cx.now.monotonic) {
            tracing::warn!("connection rejected: {reason}");
        }
        Err(reason)
    }

    /// If a connection was refused since the last tick, closes the idle connections of every account that has used up
    /// its share.
    pub(super) fn close_idle(&mut self, cx: &mut Cx<'_>, sessions: &mut Sessions) {
        if !std::mem::take(&mut self.are_short) {
            return;
        }
        let few = share::small(cx.ledgers.connections.capacity());
        let is_surplus = |session: &&Session| {
            let slot = session.slot.as_ref();
            slot.is_some_and(|slot| slot.room() == 0 && slot.held_by_account() > few)
                && is_idle(cx, session)
        };
        let surplus = sessions.iter().filter(is_surplus).take(IDLE_CLOSES_PER_TICK_MAX);

        for conn in surplus.map(|session| session.conn).collect::<Vec<_>>() {
            cx.counters.connections_idle_closed += 1;
            sessions.close(cx, conn, true);
        }
    }

    #[inline]
    pub(super) fn wants_ticks(&self) -> bool {
        self.are_short
    }
}

/// True if one more connection would be refused because of the limit for this connection's account, for its address, or
/// for the shard.
pub(super) fn is_short_of_slots(cx: &Cx<'_>, session: &Session) -> bool {
    let slots = &cx.ledgers.connections;
    session.slot.as_ref().is_some_and(|slot| {
        let held = slot.held_by_tenant();
        let is_full = slot.room() == 0 || held >= cx.config.connections_per_address_max as usize;
        is_full && held > share::small(slots.capacity())
    })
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
