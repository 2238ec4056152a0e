//! What this broker has observed of another one: its round trips, and its crashes and silences.

use corelog_base::io::time::{Monotonic, Nanos};

use super::failures::{Flapping, RecentFailures};
use super::slowness::Delays;

/// The distance to a broker is its shortest round trip over this many samples.
const ROUND_TRIP_SAMPLES: usize = 10;

#[derive(Debug, Default)]
pub struct Peer {
    presence: Presence,
    failures: RecentFailures,
    /// The mean delays that the broker has last reported.
    delays: Delays,
    /// The round trips since the last sample.
    round_trips: Vec<Nanos>,
    /// The shortest round trip of each recent sample, oldest first.
    shortest: Vec<Nanos>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Presence {
    /// Nothing has arrived from the broker's current process, or the broker is silent without being to blame.
    #[default]
    Unknown,
    /// Silence is counted in ticks, so that a pause of this process is not blamed on the other broker.
    Heard { silent_ticks: u64 },
    /// The broker has crashed or fallen silent, and that has been counted.
    Failed,
    /// The broker has announced an orderly shutdown.
    Stopping,
}

impl Peer {
    pub fn on_message(&mut self) {
        if self.presence != Presence::Stopping {
            self.presence = Presence::Heard { silent_ticks: 0 };
        }
    }

    pub fn on_stopping(&mut self) {
        self.presence = Presence::Stopping;
    }

    /// Called when the broker has a new process. A quick restart after a crash may not have been noticed as silence.
    pub fn on_restarted(&mut self, now: Monotonic) {
        self.presence = match self.presence {
            Presence::Heard { .. } => {
                self.failures.on_failure(now);
                Presence::Failed
            }
            Presence::Failed => Presence::Failed,
            Presence::Unknown | Presence::Stopping => Presence::Unknown,
        };
    }

    /// `has_majority` means that this broker hears a majority. Otherwise it may itself be the one that is cut off.
    pub fn on_tick(&mut self, silent_ticks_max: u64, has_majority: bool, now: Monotonic) {
        match self.presence {
            Presence::Heard { silent_ticks } if silent_ticks < silent_ticks_max => {
                self.presence = Presence::Heard { silent_ticks: silent_ticks + 1 };
            }
            Presence::Heard { .. } if has_majority => {
                self.failures.on_failure(now);
                self.presence = Presence::Failed;
            }
            Presence::Heard { .. } => self.presence = Presence::Unknown,
            Presence::Failed => self.failures.on_still_failing(now),
            Presence::Unknown | Presence::Stopping => {}
        }
    }

    pub fn is_heard_within(&self, ticks: u64) -> bool {
        matches!(self.presence, Presence::Heard { silent_ticks } if silent_ticks <= ticks)
    }

    pub fn flapping(&self, now: Monotonic) -> Option<Flapping> {
        self.failures.flapping(now)
    }

    pub fn on_delays(&mut self, delays: Delays) {
        self.delays = delays;
    }

    /// The broker's delays, unless it has stopped reporting them.
    pub fn delays(&self) -> Option<Delays> {
        self.is_heard_within(u64::MAX).then_some(self.delays)
    }

    pub fn on_round_trip(&mut self, time: Nanos) {
        self.round_trips.push(time);
    }

    /// Returns by how much the round trips since the last call exceeded the shortest of them, on average. Packet loss and
    /// congestion show up in this jitter, but distance does not.
    pub fn take_jitter(&mut self) -> Option<Nanos> {
        let round_trips = std::mem::take(&mut self.round_trips);
        let shortest = *round_trips.iter().min()?;
        if self.shortest.len() == ROUND_TRIP_SAMPLES {
            self.shortest.remove(0);
        }
        self.shortest.push(shortest);

        let total: u64 = round_trips.iter().map(|time| time.0 - shortest.0).sum();
        Some(Nanos(total / round_trips.len() as u64))
    }

    /// The round-trip time without queueing, once it has been measured for long enough.
    pub fn round_trip(&self) -> Option<Nanos> {
        self.shortest.iter().copied().min().filter(|_| self.shortest.len() == ROUND_TRIP_SAMPLES)
    }
}
