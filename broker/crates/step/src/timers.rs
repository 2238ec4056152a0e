//! Deadlines of a shard, reported to the driver as one wake-up time.
//!
//! Precise deadlines, such as those of long polls, are sorted by time. Imprecise deadlines (for a missing hello, an
//! incomplete frame, or a client that does not read) are counted in ticks of 1 s, and only for the affected
//! connections. As a result, an idle connection costs nothing, and a process that was paused does not time out its
//! clients.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{GROUP_TICK_MS, REPLICA_TICK_MS, TICK_MS};

use super::effect::Effect;
use crate::Cx;

/// Periodic work. A tick is scheduled only while its owner needs one.
#[derive(Clone, Copy, Debug)]
pub enum Tick {
    /// Advances the timeouts of connections, and of batches that wait for space.
    Connections,
    /// Drives the metadata's Raft group.
    Metadata,
    /// Lets the replicas resend messages that may have been lost.
    Replicas,
    /// Drives the replicas that are being added, removed, moved or erased.
    Placement,
    /// Drives the bucket's keeper, and the lanes that are being cut for a restore point.
    Bucket,
}

#[derive(Debug)]
pub struct Timers {
    /// When each kind of tick is due next, or `Monotonic::NEVER`.
    ticks: [Monotonic; 5],
    /// The deadline that was last reported to the driver.
    wake_at: Monotonic,
    wake_requested_at: Monotonic,
    /// Whether `Effect::Turn` was emitted and its event has not arrived yet.
    is_turn_requested: bool,
}

impl Default for Timers {
    fn default() -> Self {
        Self {
            ticks: [Monotonic::NEVER; 5],
            wake_at: Monotonic::NEVER,
            wake_requested_at: Monotonic(0),
            is_turn_requested: false,
        }
    }
}

impl Timers {
    /// Schedules a tick one interval from now, if the tick is wanted and not yet scheduled.
    #[inline]
    pub fn schedule(&mut self, tick: Tick, now: Monotonic, is_wanted: impl FnOnce() -> bool) {
        if self.ticks[tick as usize] == Monotonic::NEVER && is_wanted() {
            let interval_ms = match tick {
                Tick::Connections => TICK_MS,
                Tick::Metadata => GROUP_TICK_MS,
                Tick::Replicas | Tick::Placement | Tick::Bucket => REPLICA_TICK_MS,
            };
            self.ticks[tick as usize] = now + Nanos::from_millis(interval_ms);
        }
    }

    /// Whether a tick is due. An overdue tick fires only once, however late it is. Otherwise a process that was paused
    /// would count all the ticks that it missed, and conclude that other brokers are dead.
    pub fn take_due(&mut self, tick: Tick, now: Monotonic) -> bool {
        let is_due = now >= self.ticks[tick as usize];
        if is_due {
            self.ticks[tick as usize] = Monotonic::NEVER;
        }
        is_due
    }

    /// Reports the next wake-up time to the driver: the earliest of `deadline` and the ticks. The time is reported only
    /// if it is earlier than the last reported time.
    #[inline]
    pub fn request_wake(&mut self, cx: &mut Cx<'_>, deadline: Monotonic) {
        let at = self.ticks.into_iter().fold(deadline, Monotonic::min);
        if at < self.wake_at {
            (self.wake_at, self.wake_requested_at) = (at, cx.now.monotonic);
            cx.effects.push(Effect::Wake { at });
        }
    }

    /// Returns how late the shard was woken, if it had a deadline.
    pub fn on_woken(&mut self, now: Monotonic) -> Option<Nanos> {
        let wake_at = std::mem::replace(&mut self.wake_at, Monotonic::NEVER);
        // A deadline may have been in the past when it was set.
        (wake_at != Monotonic::NEVER).then(|| now - wake_at.max(self.wake_requested_at))
    }

    /// Asks the driver for a turn, unless one is already pending.
    #[inline]
    pub fn request_turn(&mut self, cx: &mut Cx<'_>) {
        if !self.is_turn_requested {
            self.is_turn_requested = true;
            cx.effects.push(Effect::Turn);
        }
    }

    pub fn on_turn(&mut self) {
        self.is_turn_requested = false;
    }
}
