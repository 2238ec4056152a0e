//! What this broker has observed of another one: its standing, its round trips, and its crashes and silences.

use std::collections::VecDeque;

use corelog_base::io::time::{Monotonic, Nanos};

use super::failures::{Flapping, RecentFailures};
use super::slowness::Delays;
use super::standings::Received;

/// A link is judged by this many samples, one per second.
const LINK_SAMPLES: usize = 10;

#[derive(Debug, Default)]
pub struct Peer {
    presence: Presence,
    failures: RecentFailures,
    /// The latest standing, and the one before it as a second sample of the broker's clock.
    standings: [Option<Received>; 2],
    /// The mean delays that the broker has last reported.
    delays: Delays,
    /// The round trips since the last sample.
    round_trips: Vec<Nanos>,
    /// The recent samples, oldest first.
    samples: VecDeque<LinkSample>,
}

/// A summary of the round trips of one second.
#[derive(Clone, Copy, Debug)]
struct LinkSample {
    shortest: Nanos,
    /// By how much the round trips exceeded the shortest one, on average. Packet loss and congestion show up here, but
    /// distance does not.
    jitter: Nanos,
}

/// A link's jitter. Links are ordered by their recent total, because a lossy link is fine in many single seconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Jitter {
    recent_total: Nanos,
    pub latest: Nanos,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Presence {
    /// Nothing has arrived from the broker's current process, or it fell silent while this broker may itself have been
    /// cut off.
    #[default]
    Unknown,
    /// Silence is counted in ticks, so that a pause of this process is not blamed on the other broker.
    Heard { silent_ticks: u64 },
    /// The broker has crashed or become unreachable, and that has been counted.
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

    pub fn on_standing(&mut self, received: Received) {
        self.standings = [Some(received), self.standings[0]];
    }

    pub fn standing(&self) -> Option<Received> {
        self.standings[0]
    }

    pub fn standings(&self) -> impl Iterator<Item = Received> {
        self.standings.into_iter().flatten()
    }

    pub fn on_delays(&mut self, delays: Delays) {
        self.delays = delays;
    }

    /// The broker's delays, unless it has stopped reporting them.
    pub fn delays(&self) -> Option<Delays> {
        matches!(self.presence, Presence::Heard { .. }).then_some(self.delays)
    }

    pub fn on_round_trip(&mut self, time: Nanos) {
        self.round_trips.push(time);
    }

    /// Ends the current sample. Returns `None` if no probe was answered during it.
    pub fn take_jitter(&mut self) -> Option<Jitter> {
        let round_trips = std::mem::take(&mut self.round_trips);
        let shortest = *round_trips.iter().min()?;
        let excess: u64 = round_trips.iter().map(|time| time.0 - shortest.0).sum();
        let jitter = Nanos(excess / round_trips.len() as u64);

        if self.samples.len() == LINK_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(LinkSample { shortest, jitter });
        let recent_total = Nanos(self.samples.iter().map(|sample| sample.jitter.0).sum());
        Some(Jitter { recent_total, latest: jitter })
    }

    /// The round-trip time without queueing, once it has been measured for long enough.
    pub fn round_trip(&self) -> Option<Nanos> {
        let shortest = self.samples.iter().map(|sample| sample.shortest).min();
        shortest.filter(|_| self.samples.len() == LINK_SAMPLES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_with_one_good_second_is_not_the_best_link() {
        let jitter_after = |seconds: &[[u64; 2]]| {
            let mut peer = Peer::default();
            let jitters = seconds.iter().map(|round_trips_ms| {
                round_trips_ms.iter().for_each(|ms| peer.on_round_trip(Nanos::from_millis(*ms)));
                peer.take_jitter().unwrap()
            });
            Vec::from_iter(jitters).pop().unwrap()
        };
        let lossy = jitter_after(&[[1, 201], [1, 1]]);
        let distant = jitter_after(&[[140, 142], [140, 142]]);
        assert_eq!(lossy.min(distant).latest, Nanos::from_millis(1));
    }
}
