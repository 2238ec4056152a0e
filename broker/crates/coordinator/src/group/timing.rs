//! A member's effective timeouts, derived from its own choices and the broker's settings.
//!
//! ```text
//! heartbeat sent ─────── lease ───────▶ the member stops returning records
//!        connection closes ─────── lease ───────▶ the coordinator removes the member
//! ```
//!
//! A connection can only close after its last heartbeat was sent, so a member has stopped reading before its successor
//! begins, even if only the broker has seen the connection close.

use corelog_base::io::time::Nanos;

use super::Context;
use super::record::Registration;

/// How many heartbeats fit in a lease and in a session, so that one late or lost heartbeat is harmless.
const HEARTBEATS_PER_LEASE: u64 = 3;

#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Time between two heartbeats in a stable group.
    pub interval: Nanos,
    /// How long one heartbeat allows the member to keep reading. This is also its grace period after its connection
    /// closes.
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
            // A static member's partitions are held for its restart, even after a crash.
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
