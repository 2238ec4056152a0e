//! A thread that expects heartbeats from every shard, and aborts the process when a shard hangs. A hung shard would
//! otherwise keep its lanes without serving them.
//!
//! If the watchdog's own tick is late, for example because of a paused process or a stolen core, the watchdog resets
//! all deadlines. It therefore aborts only for a shard that is really hung. The delay is logged, because it explains
//! lost leaderships and closed connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::log_queue;
use super::periodic_thread::PeriodicThread;

const TICK: Duration = Duration::from_millis(500);

/// If the interval between two ticks exceeds this, the watchdog thread itself was delayed.
const TICK_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// The last heartbeats of the shards.
#[derive(Debug)]
struct Watch {
    patience: Duration,
    last_tick: Instant,
    shards: Vec<LastHeartbeat>,
}

#[derive(Debug, Clone, Copy)]
struct LastHeartbeat {
    beat: u64,
    at: Instant,
}

impl Watch {
    fn new(shards: usize, patience: Duration, now: Instant) -> Self {
        Self { patience, last_tick: now, shards: vec![LastHeartbeat { beat: 0, at: now }; shards] }
    }

    /// The time since the last tick, if the watchdog itself was delayed.
    fn pause_until(&self, now: Instant) -> Option<Duration> {
        Some(now - self.last_tick).filter(|pause| *pause > TICK_INTERVAL_MAX)
    }

    /// Compares the heartbeat counters. Returns the first shard whose counter has not changed for `patience`.
    fn tick(&mut self, now: Instant, beats: impl Iterator<Item = u64>) -> Option<usize> {
        let pause = self.pause_until(now).is_some();
        self.last_tick = now;
        let mut stuck = None;
        for (shard, (seen, beat)) in self.shards.iter_mut().zip(beats).enumerate() {
            if pause || beat != seen.beat {
                *seen = LastHeartbeat { beat, at: now };
            } else if now - seen.at >= self.patience && stuck.is_none() {
                stuck = Some(shard);
            }
        }
        stuck
    }
}

/// Starts the watchdog. It stops when the result is dropped.
pub fn start(beats: Vec<Arc<AtomicU64>>, patience: Duration) -> std::io::Result<PeriodicThread> {
    let mut watch = Watch::new(beats.len(), patience, Instant::now());
    PeriodicThread::start("corelog-watchdog", TICK, move || {
        let now = Instant::now();
        if let Some(pause) = watch.pause_until(now) {
            // Log from a separate thread, so that a blocked logger cannot block the watchdog.
            let _ = std::thread::Builder::new().spawn(move || {
                tracing::warn!(
                    seconds = pause.as_secs(),
                    "this process was paused: it was stopped, or its host was suspended, swapping or overloaded"
                );
            });
        }
        let stuck = watch.tick(now, beats.iter().map(|beat| beat.load(Ordering::Relaxed)));
        if let Some(shard) = stuck {
            let seconds = patience.as_secs();
            // Log with a timeout. A program that embeds the broker may log without the queue, and a blocked logger may
            // be the very reason why the shard hangs.
            log_queue::with_timeout(move || {
                tracing::error!(shard, seconds, "no heartbeat from shard: aborting the process");
            });
            log_queue::write_last(format!(
                "Shard {shard} sent no heartbeat for {seconds} s: aborting."
            ));
            std::process::abort();
        }
        TICK
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_without_heartbeats_is_reported_as_stuck() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut watch = Watch::new(2, Duration::from_secs(3), start);
        assert_eq!(watch.tick(at(1_000), [1, 1].into_iter()), None);
        assert_eq!(watch.tick(at(2_000), [2, 1].into_iter()), None);
        assert_eq!(watch.tick(at(3_000), [3, 1].into_iter()), None);
        assert_eq!(watch.tick(at(4_000), [4, 1].into_iter()), Some(1));
    }

    #[test]
    fn pause_between_watchdog_ticks_resets_all_deadlines() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut watch = Watch::new(1, Duration::from_secs(3), start);
        assert_eq!(watch.tick(at(1_000), [1].into_iter()), None);
        // The process was paused for a minute.
        assert_eq!(watch.tick(at(61_000), [1].into_iter()), None);
        assert_eq!(watch.tick(at(63_000), [1].into_iter()), None);
        assert_eq!(watch.tick(at(64_000), [1].into_iter()), Some(0));
    }
}
