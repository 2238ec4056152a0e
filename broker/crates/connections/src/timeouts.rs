//! The login deadline and the stall timeout of a connection. Both are counted in timer ticks.
//!
//! Until its login, a connection has one deadline, which counts from the start of its TLS handshake. Afterwards a
//! timeout runs only while the shard waits for the peer: for the rest of a frame, or for space in the socket buffer.
//! Any progress in either direction restarts the timeout, so a slow link alone never closes a connection.
//!
//! This rule would let slow clients hold on to resources that others need. Therefore, while an account is short of
//! memory or connections, its connections must complete a frame or a send within the timeout, or must transfer
//! `FRAME_BYTES_PER_TICK_MIN` bytes per tick.

use corelog_base::io::connection::Conn;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{
    DIAL_TICKS_MAX, FRAME_BYTES_PER_TICK_MIN, LARGE_HOLDER_TICKS_MAX, LOGIN_TICKS_MAX,
    STALL_TICKS_MAX, TICK_MS,
};
use corelog_step::Cx;
use corelog_step::effect::Effect;

use super::connection_slots::is_short_of_slots;
use super::session::table::Sessions;
use super::session::{Phase, Role, Session, Wait};

/// The counters for a connection's timeouts.
#[derive(Debug, Default)]
pub struct Timeouts {
    /// Ticks since the connection was accepted. Counting stops at login.
    login_ticks: u32,
    /// Ticks that the shard has spent waiting for the peer since the timeout last restarted.
    stalled_ticks: u32,
    /// Bytes transferred since the last tick, as far as the shard knows.
    moved_bytes: usize,
}

impl Timeouts {
    pub(crate) fn after_handshake(handshake: Nanos) -> Self {
        let login_ticks = (handshake.as_millis() / TICK_MS).min(LOGIN_TICKS_MAX.into()) as u32;
        Self { login_ticks, ..Self::default() }
    }

    /// Called when part of a frame or a send has been transferred.
    #[inline]
    pub(crate) fn on_progress(&mut self, bytes: usize) {
        self.moved_bytes = self.moved_bytes.saturating_add(bytes);
    }

    #[inline]
    pub fn restart(&mut self) {
        self.stalled_ticks = 0;
    }
}

/// The state of a connection's timeouts after a tick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Timeout {
    Running,
    /// The connection needs no more ticks.
    Stopped,
    /// A Kafka client has not begun SASL in time. The caller logs the client in with its certificate.
    IdleWithCertificate,
    /// A Kafka client's transaction is stuck. The caller disconnects the client to wake it.
    Hanging,
}

/// Advances a connection's timeouts, and closes the connection if a timeout has expired.
pub(super) fn tick_session(cx: &mut Cx<'_>, sessions: &mut Sessions, conn: Conn) -> Timeout {
    let Some(session) = sessions.get_mut(conn) else { return Timeout::Stopped };
    if session.phase.is_before_login() {
        // An outbound link gets a shorter handshake timeout, so that a hung attempt is retried soon. The other broker
        // may be back by then.
        let is_dialed = matches!(session.role, Role::Dialed { .. });
        session.timeouts.login_ticks += 1;
        if session.timeouts.login_ticks > if is_dialed { DIAL_TICKS_MAX } else { LOGIN_TICKS_MAX } {
            if session.kafka.is_some() && session.login.may_use_certificate(&session.transport) {
                return Timeout::IdleWithCertificate;
            }
            cx.counters.connections_timed_out += 1;
            sessions.close(cx, conn, true);
        }
        return Timeout::Running;
    }

    // The client's frame timeout is paused during the waits checked below, because the broker itself causes all of
    // these waits.
    let is_sending = session.outgoing.has_sends();
    let is_partial = session.is_within_frame() && !session.is_closing();
    if (is_sending || is_partial && session.wait == Wait::No) && has_timed_out(cx, session) {
        if is_sending {
            cx.counters.connections_stalled += 1;
        } else {
            cx.counters.connections_timed_out += 1;
        }
        if session.phase == Phase::Closing {
            // The pending close is waiting for sends to complete, so override it with an immediate close.
            cx.effects.push(Effect::Close { conn, after_sends: false });
        }
        sessions.close(cx, conn, !is_sending);
        return if is_sending { Timeout::Stopped } else { Timeout::Running };
    }

    let kafka = session.kafka.as_ref().filter(|_| !session.is_closing());
    match kafka.and_then(|kafka| kafka.wake_client_at()) {
        Some(at) if at <= cx.now.monotonic && !is_partial => Timeout::Hanging,
        None if !is_sending && !is_partial => Timeout::Stopped,
        _ => Timeout::Running,
    }
}

/// Counts a tick in which the shard has waited for the peer.
fn has_timed_out(cx: &Cx<'_>, session: &mut Session) -> bool {
    let loan = session.borrowed.loan();
    let ticks_max = if cx.is_large_holder(loan) { LARGE_HOLDER_TICKS_MAX } else { STALL_TICKS_MAX };
    let may_be_slow =
        !session.is_closing() && !cx.is_short_of_memory(loan) && !is_short_of_slots(cx, session);

    let timeouts = &mut session.timeouts;
    let moved_bytes = std::mem::take(&mut timeouts.moved_bytes);
    if may_be_slow && moved_bytes > 0 {
        timeouts.restart();
    }
    // A tick never counts as stalled if enough bytes were transferred during it, so large frames still get through when
    // memory is short.
    timeouts.stalled_ticks += u32::from(moved_bytes < FRAME_BYTES_PER_TICK_MIN);
    timeouts.stalled_ticks > ticks_max
}
