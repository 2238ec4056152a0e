//! Determines each device's IOPS limit. It comes from the configuration or the cgroup, or is detected if the kernel does not
//! report it, as on most cloud volumes.
//!
//! ```text
//! Watching ─ three throttled samples in a row ─ Pacing ─ after a while ─ Probing ─ no throttled sample ─ Watching
//!                                                  └───── one throttled sample ────┘
//! ```
//! A throttled disk has a signature: most writes are fast, a few stall for a large part of each second, and the number of
//! operations per second stays the same. That number is the limit. Once the broker stays below it there are no stalls, so
//! the only way to learn that the limit is gone is to stop pacing for a moment.

use std::sync::Arc;
use std::time::Instant;

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Nanos;
use corelog_health::report::Fault;
use corelog_tuning::Cgroup;

use super::devices::{Device, Devices};
use super::iops::Activity;
use crate::config::LogSettings;

/// How many samples in a row must look throttled. A host's occasional hiccup does not last that long at a steady rate.
const SAMPLES_MIN: u32 = 3;
/// How long a detected limit is used before it is verified. The time doubles whenever the limit is confirmed.
const PROBE_INTERVAL_FIRST: Nanos = Nanos::from_secs(60);
const PROBE_INTERVAL_MAX: Nanos = Nanos::from_secs(3600);
const PROBE_DURATION: Nanos = Nanos::from_secs(10);

/// Keeps the devices' IOPS budgets in line with their limits, which may change at any time.
#[derive(Debug)]
pub struct ThrottleWatch {
    devices: Vec<WatchedDevice>,
    configured_iops: Option<u32>,
    sampled_at: Instant,
    /// [`Cgroup::throttled_periods`] at the last sample.
    cpu_throttled_periods: u64,
}

#[derive(Debug)]
struct WatchedDevice {
    /// The first data directory on this device.
    directory: DirectoryId,
    device: Arc<Device>,
    /// The limit from the configuration or the cgroup.
    known_iops: Option<u32>,
    detector: ThrottleDetector,
}

impl ThrottleWatch {
    pub fn new(all: &Devices, settings: &LogSettings) -> Self {
        let mut devices: Vec<WatchedDevice> = Vec::new();
        for (directory, device) in all.iter() {
            if !devices.iter().any(|known| Arc::ptr_eq(&known.device, device)) {
                let (device, detector) = (Arc::clone(device), ThrottleDetector::default());
                devices.push(WatchedDevice { directory, device, known_iops: None, detector });
            }
        }
        let configured_iops = Some(settings.disk_iops).filter(|iops| *iops > 0);
        Self { devices, configured_iops, sampled_at: Instant::now(), cpu_throttled_periods: 0 }
    }

    /// Samples the devices, which should happen about once a second. Returns a fault for each throttled device.
    pub fn sample(&mut self, cgroup: &Cgroup) -> Vec<Fault> {
        let previous = std::mem::replace(&mut self.sampled_at, Instant::now());
        let duration = Nanos((self.sampled_at - previous).as_nanos() as u64);

        // A CPU quota stops the shards in the same rhythm as an IOPS limit does, and they cannot tell the two apart.
        let periods_before =
            std::mem::replace(&mut self.cpu_throttled_periods, cgroup.throttled_periods);
        let is_cpu_throttled = cgroup.throttled_periods > periods_before;

        let mut faults = Vec::new();
        for WatchedDevice { directory, device, known_iops, detector } in &mut self.devices {
            let iops = self.configured_iops.or(device.facts.write_iops_max(cgroup));
            if std::mem::replace(known_iops, iops) != iops {
                let source =
                    if self.configured_iops.is_some() { "log.disk_iops" } else { "cgroup" };
                tracing::info!(
                    directory = directory.0,
                    iops,
                    source,
                    "{}",
                    match iops {
                        Some(_) => "pacing small writes below an IOPS limit",
                        None => "the IOPS limit is gone",
                    }
                );
            }

            let activity = device.iops.take_activity();
            let stalls = if is_cpu_throttled { 0 } else { activity.stalls };
            detector.on_sample(Activity { stalls, ..activity }, duration);
            device.iops.set_limit(detector.pacing_iops().or(iops));

            let fault = |iops| Fault::DiskThrottled { directory: directory.0, iops };
            faults.extend(detector.detected_iops().map(fault));
        }
        faults
    }
}

/// Decides from the samples of one device whether it is throttled.
#[derive(Debug, Default)]
struct ThrottleDetector {
    state: State,
    /// The number of throttled samples in a row, all of them at about `streak_iops`.
    streak: u32,
    streak_iops: u32,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Watching,
    Pacing {
        iops: u32,
        probe_interval: Nanos,
        elapsed: Nanos,
    },
    Probing {
        iops: u32,
        probe_interval: Nanos,
        elapsed: Nanos,
    },
}

impl ThrottleDetector {
    /// Takes the device's activity during the last `duration`, which should be about a second.
    fn on_sample(&mut self, activity: Activity, duration: Nanos) {
        let throttled_at = throttled_iops(activity, duration);
        match throttled_at {
            Some(iops) if self.streak > 0 && is_similar(iops, self.streak_iops) => self.streak += 1,
            Some(iops) => (self.streak, self.streak_iops) = (1, iops),
            None => self.streak = 0,
        }

        let next = match self.state {
            // If the stalls go on although the broker is pacing, they have another cause, or the limit has changed.
            State::Pacing { .. } if self.streak >= SAMPLES_MIN => State::Watching,
            _ if self.streak >= SAMPLES_MIN => State::Pacing {
                iops: round(self.streak_iops),
                probe_interval: PROBE_INTERVAL_FIRST,
                elapsed: Nanos(0),
            },
            State::Pacing { iops, probe_interval, elapsed } if elapsed >= probe_interval => {
                State::Probing { iops, probe_interval, elapsed: Nanos(0) }
            }
            State::Probing { iops, probe_interval, .. }
                if throttled_at.is_some_and(|now| is_similar(now, iops)) =>
            {
                State::Pacing {
                    iops,
                    probe_interval: Nanos(2 * probe_interval.0).min(PROBE_INTERVAL_MAX),
                    elapsed: Nanos(0),
                }
            }
            State::Probing { elapsed, .. } if elapsed >= PROBE_DURATION => State::Watching,
            State::Pacing { ref mut elapsed, .. } | State::Probing { ref mut elapsed, .. } => {
                elapsed.0 += duration.0;
                return;
            }
            State::Watching => return,
        };
        (self.state, self.streak) = (next, 0);
    }

    /// The limit that the broker should stay below now.
    fn pacing_iops(&self) -> Option<u32> {
        self.detected_iops().filter(|_| matches!(self.state, State::Pacing { .. }))
    }

    /// The limit that was detected, also while it is being verified.
    fn detected_iops(&self) -> Option<u32> {
        match self.state {
            State::Watching => None,
            State::Pacing { iops, .. } | State::Probing { iops, .. } => Some(iops),
        }
    }
}

/// Returns the operations per second if this sample looks throttled.
fn throttled_iops(activity: Activity, duration: Nanos) -> Option<u32> {
    let per_second = |count: u64| count.saturating_mul(Nanos::from_secs(1).0) / duration.0.max(1);
    let is_stalling = activity.stalled.0 >= duration.0 / 3 && per_second(activity.stalls) >= 5;
    // Pacing helps neither a disk that is slow for every write, nor one whose bandwidth is used up by large writes.
    let is_fast_otherwise = activity.stalls * 8 < activity.operations;
    let has_mostly_small_writes = activity.large_operations * 4 < activity.operations;
    let iops = u32::try_from(per_second(activity.operations)).ok();
    iops.filter(|_| is_stalling && is_fast_otherwise && has_mostly_small_writes)
}

fn is_similar(iops: u32, other: u32) -> bool {
    iops.abs_diff(other) <= other / 10
}

/// Rounds to two significant digits, because operators copy this number into their configuration.
fn round(iops: u32) -> u32 {
    let unit = 10_u32.pow(iops.max(10).ilog10() - 1);
    iops.saturating_add(unit / 2) / unit * unit
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use corelog_base::io::time::Monotonic;
    use corelog_tuning::BlockDevice;

    use super::*;
    use crate::config::FlushMethod;

    const SECOND: Nanos = Nanos::from_secs(1);
    const CALM: Activity =
        Activity { operations: 2_400, large_operations: 0, stalls: 0, stalled: Nanos(0) };

    fn throttled(operations: u64) -> Activity {
        Activity { operations, stalls: 10, stalled: Nanos::from_millis(600), ..CALM }
    }

    fn after(samples: &[Activity]) -> ThrottleDetector {
        let mut detector = ThrottleDetector::default();
        samples.iter().for_each(|sample| detector.on_sample(*sample, SECOND));
        detector
    }

    /// Returns for how many seconds the detector keeps pacing a calm disk.
    fn seconds_of_pacing(detector: &mut ThrottleDetector) -> usize {
        let paces = |_: &_| {
            detector.on_sample(CALM, SECOND);
            detector.pacing_iops().is_some()
        };
        (0..10_000).take_while(paces).count()
    }

    fn watched_device() -> (ThrottleWatch, Arc<Device>) {
        let device = Arc::new(Device::new(BlockDevice::of(0)));
        let devices =
            Devices::new([(DirectoryId(0), Arc::clone(&device))].into(), FlushMethod::Auto);
        (ThrottleWatch::new(&devices, &LogSettings::default()), device)
    }

    #[test]
    fn pacing_follows_the_limit_of_the_cgroup() {
        let (mut watch, device) = watched_device();
        for (second, limit, is_paced) in [(1, "100", true), (2, "max", false)] {
            watch.sample(&Cgroup {
                io_limits: vec![format!("0:0 wiops={limit}")],
                ..Cgroup::default()
            });
            let now = Monotonic(second * SECOND.0);
            device.iops.on_small_operations(now, 2);
            assert_eq!(device.iops.used_until(now).is_some(), is_paced);
        }
    }

    #[test]
    fn stalls_are_not_blamed_on_the_disk_while_the_cpu_quota_runs_out() {
        for (throttled_per_second, is_reported) in [(0, true), (10, false)] {
            let (mut watch, device) = watched_device();
            let mut faults = Vec::new();
            for second in 1..=5 {
                for period in 0..10 {
                    let now = Monotonic(second * SECOND.0) + Nanos::from_millis(100 * period);
                    device.iops.on_small_operations(now, 300);
                    device.iops.on_journal_request_done(now, now + Nanos::from_millis(60));
                }
                watch.sampled_at = Instant::now() - Duration::from_secs(1);
                let throttled_periods = second * throttled_per_second;
                faults.extend(watch.sample(&Cgroup { throttled_periods, ..Cgroup::default() }));
            }
            assert_eq!(!faults.is_empty(), is_reported);
        }
    }

    #[test]
    fn three_stalling_seconds_at_a_steady_rate_reveal_the_limit() {
        assert_eq!(after(&[2_980, 3_020].map(throttled)).pacing_iops(), None);
        assert_eq!(after(&[2_980, 3_020, 2_950].map(throttled)).pacing_iops(), Some(3_000));
    }

    #[test]
    fn other_kinds_of_slowness_are_no_limit() {
        let noisy_host = [6_000, 3_000, 4_500, 2_000, 5_000].map(throttled);
        let spinning_disk = [Activity { stalls: 100, ..throttled(200) }; 5];
        let bulk_load = [Activity { large_operations: 2_000, ..throttled(3_000) }; 5];
        let long_hang = [Activity { stalls: 1, ..throttled(3_000) }; 5];
        for samples in [noisy_host, spinning_disk, bulk_load, long_hang] {
            assert_eq!(after(&samples).detected_iops(), None, "{samples:?}");
        }
    }

    #[test]
    fn limit_is_verified_less_and_less_often_and_forgotten_when_it_is_gone() {
        let mut detector = after(&[throttled(3_000); 3]);
        for probe_interval in [60, 120, 240] {
            assert_eq!(seconds_of_pacing(&mut detector), probe_interval);
            assert_eq!(detector.detected_iops(), Some(3_000));
            detector.on_sample(throttled(3_100), SECOND);
        }

        seconds_of_pacing(&mut detector);
        (0..11).for_each(|_| detector.on_sample(CALM, SECOND));
        assert_eq!(detector.detected_iops(), None);
    }

    #[test]
    fn pacing_that_does_not_end_the_stalls_never_ratchets_the_limit_down() {
        let mut samples = vec![throttled(3_000); 3];
        samples.extend([throttled(2_400); 3]);
        assert_eq!(after(&samples).detected_iops(), None);
    }
}
