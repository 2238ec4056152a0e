//! The timeouts of a connection: for its hello or login, for the rest of a frame, and for unread
//! replies. They are counted in ticks, and only while the connection is watched.

use corelog_base::io::connection::Conn;
use corelog_base::limits::{
    FRAME_BYTES_PER_TICK_MIN, FRAME_TICKS_MAX, HELLO_TICKS_MAX, LARGE_HOLDER_TICKS_MAX,
    SEND_TICKS_MAX,
};

use super::session::table::Sessions;
use super::session::{Phase, Wait};
use crate::Cx;
use crate::step::effect::Effect;

/// The state of a connection's timeouts after a tick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Timeout {
    Running,
    /// The connection needs no more ticks.
    Stopped,
    /// A Kafka client has not begun SASL in time. The caller logs it in by its certificate.
    IdleWithCertificate,
    /// A Kafka client's transaction stands still. The caller disconnects the client to wake it.
    Hanging,
}

impl Timeout {
    fn running_if(is_running: bool) -> Self {
        if is_running { Self::Running } else { Self::Stopped }
    }
}

/// Advances the timeouts of a connection, and closes it if one has passed.
pub(super) fn tick_session(cx: &mut Cx<'_>, sessions: &mut Sessions, conn: Conn) -> Timeout {
    let Some(session) = sessions.get_mut(conn) else { return Timeout::Stopped };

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
                return Timeout::Stopped;
            }
            sessions.close(cx, conn, false);
            return Timeout::Stopped;
        }
    }
    if session.phase == Phase::Closing {
        return Timeout::running_if(is_sending);
    }
    if session.phase.is_before_login() {
        session.timeouts.ticks_hello += 1;
        if session.timeouts.ticks_hello > HELLO_TICKS_MAX {
            if session.kafka.is_some() && session.login.may_use_certificate(&session.transport) {
                // The client is idle, and will not use SASL.
                return Timeout::IdleWithCertificate;
            }
            cx.counters.connections_timed_out += 1;
            sessions.close(cx, conn, true);
        }
        return Timeout::Running;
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
            sessions.close(cx, conn, true);
        }
        return Timeout::Running;
    }

    let wake_client_at = session.kafka.as_ref().and_then(|kafka| kafka.wake_client_at());
    if wake_client_at.is_some_and(|at| at <= cx.now.monotonic) {
        return Timeout::Hanging;
    }
    Timeout::running_if(is_sending || is_partial || wake_client_at.is_some())
}
