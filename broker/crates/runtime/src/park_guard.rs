//! [`ParkGuard`]: wakes glommio if it parks although a task is ready.
//!
//! glommio looks at its rings, and then runs the ready tasks unless its latency ring has a new completion. If that
//! completion wakes no task, as that of a canceled timer, glommio takes itself for idle, and parks. Sockets and timers
//! belong to the reactor, so nothing else would end that park.

use std::task::Context;
use std::time::{Duration, Instant};

use futures_lite::FutureExt;
use glommio::timer::Timer;

/// The wrong park may follow the very expiry of one timer, or a stall of the thread. Then the next timer ends it.
const TIMEOUTS: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(200), Duration::from_secs(4)];
const RENEW_INTERVAL: Duration = Duration::from_millis(5);

/// Timers of glommio that the loop keeps ahead of itself. They reach the kernel only when glommio parks.
#[derive(Default)]
pub(crate) struct ParkGuard {
    timers: Option<[Timer; 3]>,
    renewed_at: Option<Instant>,
}

impl ParkGuard {
    /// The loop calls this before it yields. A timer that expires wakes the loop.
    pub fn renew(&mut self, cx: &mut Context<'_>) {
        let now = Instant::now();
        if self.renewed_at.is_some_and(|at| now < at + RENEW_INTERVAL) {
            return;
        }
        self.renewed_at = Some(now);
        for timer in self.timers.insert(TIMEOUTS.map(Timer::new)) {
            // The first poll registers the timer.
            _ = timer.poll(cx);
        }
    }
}
