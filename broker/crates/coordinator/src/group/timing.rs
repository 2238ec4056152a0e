//! The times of one member, from its own choices and the broker's settings.
//!
//! ```text
//! heartbeat sent ─────── lease ───────▶ the member stops returning records
//!        connection closes ─────── lease ───────▶ the coordinator removes the member
//! ```
//!
//! A connection closes after its last heartbeat was sent. So a member has stopped reading before its successor begins, even if
//! only the broker has seen the connection close.

use corelog_base::io::time::Nanos;

use super::Context;
use super::record::Registration;

/// Heartbeats that fit into a lease and into a session, so that a late or lost one does no harm.
const HEARTBEATS_PER_LEASE: u64 = 3;

#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Time between two heartbeats in a stable group.
    pub interval: Nanos,
    /// Time for which one heartbeat lets the member read. Also its grace after a closed connection.
    pub lease: Nanos,
    /// Time without a heartbeat after which the member is removed.
    pub session: Nanos,
}

impl Timing {
    pub fn of(registration: &Registration, cx: &Context<'_>) -> Self {
        let session_ms = match registration.session_timeout_ms {
            0 => cx.settings.session_timeout_ms,
            chosen => chosen,
        };
        let grace_ms = match registration.reconnect_grace_ms {
            // The partitions of a static member wait for its restart, also after a crash.
            0 if !registration.instance.is_empty() => session_ms,
            0 => cx.settings.reconnect_grace_ms,
            chosen => chosen,
        };
        let (session, grace) =
            (Nanos::from_millis(session_ms.into()), Nanos::from_millis(grace_ms.into()));
        let interval = cx.interval.min(Nanos(session.0 / HEARTBEATS_PER_LEASE));
        let lease = grace.max(Nanos(interval.0 * HEARTBEATS_PER_LEASE)).min(session);
        Self { interval, lease, session }
    }
}
