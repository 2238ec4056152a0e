//! A member's effective timeouts, derived from its own choices and the broker's settings.
//!
//! ```text
//! heartbeat sent ─────── lease ───────▶ the member stops returning records
//!        connection closes ─────── lease ───────▶ the coordinator removes the member
//! ```
//!
//! A connection's last heartbeat is always sent before the connection closes, so a member stops reading before its
//! successor begins. This holds even if only the broker has seen the connection close.

use corelog_base::io::time::Nanos;

use super::Context;
use super::record::Registration;

/// How many heartbeats fit in a lease and in a session, so that one late or lost heartbeat is harmless.
const HEARTBEATS_PER_LEASE: u64 = 3;

#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Time between two heartbeats in a stable group.
    pub interval: Nanos,
    /// How long one heartbeat allows the member to keep reading. This is also the grace period after the member's
    /// connection closes.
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
            // Hold a static member's partitions so that it can restart, even if it crashed.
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
