//! [`ParkGuard`] wakes glommio if glommio parks while a task is ready.
//!
//! glommio polls its rings, and then runs the ready tasks unless its latency ring has a new completion. Some
//! completions, such as that of a canceled timer, do not wake any task. In that case glommio considers itself idle and
//! parks. Sockets and timers belong to the reactor, so nothing else would wake glommio.

use std::task::Context;
use std::time::{Duration, Instant};

use futures_lite::FutureExt;
use glommio::timer::Timer;

/// There are several timers because glommio may park spuriously right after one of them has expired, or after the
/// thread has stalled. The next timer then wakes glommio.
const TIMEOUTS: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(200), Duration::from_secs(4)];
const RENEW_INTERVAL: Duration = Duration::from_millis(5);

/// glommio timers that the loop keeps pushing into the future. They are submitted to the kernel only when glommio
/// parks.
#[derive(Default)]
pub(crate) struct ParkGuard {
    /// The running timers. `None` before the first pass.
    armed: Option<Armed>,
}

struct Armed {
    timers: [Timer; 3],
    renew_at: Instant,
}

impl ParkGuard {
    /// Renews the timers. The loop calls this before it yields, and a timer that expires wakes the loop.
    pub fn renew(&mut self, cx: &mut Context<'_>) {
        let now = Instant::now();
        if self.armed.as_ref().is_some_and(|armed| now < armed.renew_at) {
            return;
        }
        let armed = Armed { timers: TIMEOUTS.map(Timer::new), renew_at: now + RENEW_INTERVAL };
        for timer in &mut self.armed.insert(armed).timers {
            // The first poll registers the timer.
            _ = timer.poll(cx);
        }
    }
}
