//! Measures how long a link has been silent. `silence.rs` acts on the result.

use crate::engine::step::time::Monotonic;

/// Maximum backoff, in periods, between attempts to replace a link that the broker reports as merely slow.
const SLOW_PERIODS_MAX: u32 = 8;

#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The id that the broker assigned to the link in its hello, or 0 if there is none.
    pub name: u64,
    /// When bytes last arrived from the broker, and where the outgoing stream ended at that time.
    pub received_at: Monotonic,
    pub ordered_then: u64,
    /// When the silent broker was last suspected, or None if it is not suspected. See `suspect.rs`.
    pub suspected_at: Option<Monotonic>,
    /// Whether a ping is outstanding. There is never more than one.
    pub awaits_pong: bool,
    /// End of the current period of silence, or None if nothing is expected from the broker.
    period_end: Option<Monotonic>,
    /// Number of periods since bytes were last received.
    periods: u32,
    /// No second link is opened before `periods` has reached this number.
    slow_periods: u32,
    /// The time of the scheduled timer. Received bytes do not move the timer, so a busy link never makes the driver set
    /// a new timer.
    check_at: Option<Monotonic>,
}

impl Liveness {
    pub(crate) fn on_received(&mut self, now: Monotonic, ordered: u64) {
        (self.received_at, self.ordered_then) = (now, ordered);
        (self.period_end, self.periods, self.slow_periods) = (None, 0, 0);
    }

    /// Called when the broker has refused a second link because the first one is merely slow. Later attempts to open a
    /// second link are made less often, because their handshakes would share the same slow network path.
    pub(crate) fn on_only_slow(&mut self) {
        self.slow_periods = self.periods.saturating_add(self.periods.min(SLOW_PERIODS_MAX));
    }

    pub(crate) fn may_replace(&self) -> bool {
        self.periods >= self.slow_periods
    }

    /// Starts a period that ends at this time, unless one is already running.
    pub(crate) fn expect_bytes_by(&mut self, end: Monotonic) {
        let end = *self.period_end.get_or_insert(end);
        self.check_at.get_or_insert(end);
    }

    pub(crate) fn next_check(&self) -> Option<Monotonic> {
        self.check_at
    }

    /// Returns whether a period of silence has ended. If the client process itself was paused, the whole pause counts
    /// as a single period.
    pub(crate) fn check(&mut self, now: Monotonic) -> bool {
        let has_ended = self.period_end.take_if(|end| *end <= now).is_some();
        self.periods = self.periods.saturating_add(u32::from(has_ended));
        self.check_at = self.period_end;
        has_ended
    }

    pub(crate) fn periods(&self) -> u32 {
        self.periods
    }

    /// Whether even a ping has gone unanswered for a whole period.
    pub(crate) fn is_silent(&self) -> bool {
        self.periods >= 2
    }
}
