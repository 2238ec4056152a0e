//! Decides whether this broker is much slower than the others, and why.
//!
//! There is no absolute threshold, apart from a floor below which nobody would notice the difference. A broker is slow
//! only in comparison with the majority, so a cluster that is slow everywhere has no slow broker.
//!
//! The comparison favors the status quo. To become slow, a broker's delay must be high even without its three worst seconds,
//! while the other brokers count all of theirs. To recover, its delay must be low including all seconds.

use std::collections::VecDeque;

use corelog_base::io::time::Nanos;
use corelog_health::report::SlowCause;

/// The number of samples, one per second, that are compared.
const WINDOW: usize = 10;
/// This many of the worst samples are ignored, so that a single stall does not make a broker slow.
const OUTLIERS: usize = 3;
/// A broker is slow if its delay is this many times the majority's, plus [`excess_min`]. It recovers at half of both.
const FACTOR_MIN: u64 = 4;
/// A disk delay of this length is a stall.
const STALL_MIN: Nanos = Nanos::from_secs(1);

/// A delay for each cause, or `None` where nothing was measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Delays {
    pub cpu: Option<Nanos>,
    pub disk: Option<Nanos>,
    pub network: Option<Nanos>,
}

impl Delays {
    fn from_fn(of: impl Fn(SlowCause) -> Option<Nanos>) -> Self {
        Self { cpu: of(SlowCause::Cpu), disk: of(SlowCause::Disk), network: of(SlowCause::Network) }
    }

    pub fn of(&self, cause: SlowCause) -> Option<Nanos> {
        match cause {
            SlowCause::Cpu => self.cpu,
            SlowCause::Disk => self.disk,
            SlowCause::Network => self.network,
        }
    }

    /// The delays that a majority of all brokers with a measurement do not exceed, assuming that this broker is not among
    /// that majority. `None` if too few others have a measurement.
    pub fn of_majority(others: &[Self]) -> Self {
        Self::from_fn(|cause| {
            let mut delays: Vec<Nanos> =
                others.iter().filter_map(|other| other.of(cause)).collect();
            delays.sort_unstable();
            delays.get(delays.len().div_ceil(2)).copied()
        })
    }
}

/// Why this broker is slow, with its mean delay and that of the majority.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Diagnosis {
    pub cause: SlowCause,
    pub delay: Nanos,
    pub majority_delay: Nanos,
}

#[derive(Debug, Default)]
pub struct Slowness {
    /// The latest samples, oldest first.
    samples: VecDeque<Delays>,
    state: State,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Normal,
    Slow {
        diagnosis: Diagnosis,
        /// Whether the disk has been fast since its last stall, so that another stall is another failure.
        has_disk_resumed: bool,
    },
}

impl Slowness {
    /// Adds a second. `has_disk_stalled` means that a lane's followers have shown this broker's disk to be stalled. Returns
    /// true if the broker has failed anew: it has become slow, or has stalled again before it had recovered.
    pub fn on_sample(&mut self, sample: Delays, has_disk_stalled: bool, majority: Delays) -> bool {
        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);

        let means = self.means();
        let exceeds = |delays: Delays, cause, divisor: u64| {
            let limit = |usual: Nanos| {
                usual.0.saturating_mul(FACTOR_MIN).saturating_add(excess_min(cause).0) / divisor
            };
            delays
                .of(cause)
                .zip(majority.of(cause))
                .is_some_and(|(own, usual)| own.0 > limit(usual))
        };
        let typical = Delays::from_fn(|cause| self.mean(cause, OUTLIERS));
        let slow_cause = SlowCause::ALL.into_iter().find(|cause| exceeds(typical, *cause, 1));
        let lasting_cause = match self.state {
            State::Slow { diagnosis, .. } => {
                Some(diagnosis.cause).filter(|cause| exceeds(means, *cause, 2))
            }
            State::Normal => None,
        };
        let cause = has_disk_stalled.then_some(SlowCause::Disk).or(slow_cause).or(lasting_cause);
        let Some(cause) = cause else {
            self.state = State::Normal;
            return false;
        };

        // A starved CPU also delays everything else that the broker measures.
        let is_starved =
            means.cpu.zip(means.of(cause)).is_some_and(|(cpu, delay)| cpu.0 >= delay.0 / 2);
        let cause =
            if is_starved && exceeds(means, SlowCause::Cpu, 2) { SlowCause::Cpu } else { cause };
        let diagnosis = Diagnosis {
            cause,
            delay: means.of(cause).unwrap_or_default(),
            majority_delay: majority.of(cause).unwrap_or_default(),
        };

        let is_stalled = sample.disk >= Some(STALL_MIN);
        let is_disk_fast = sample.disk.is_some() && !exceeds(sample, SlowCause::Disk, 1);
        let (has_failed, had_disk_resumed) = match self.state {
            State::Normal => (true, false),
            State::Slow { has_disk_resumed, .. } => {
                (has_disk_resumed && is_stalled, has_disk_resumed)
            }
        };
        let has_disk_resumed = !is_stalled && (had_disk_resumed || is_disk_fast);
        self.state = State::Slow { diagnosis, has_disk_resumed };
        has_failed
    }

    /// `None` unless this broker is slow.
    pub fn diagnosis(&self) -> Option<Diagnosis> {
        match self.state {
            State::Normal => None,
            State::Slow { diagnosis, .. } => Some(diagnosis),
        }
    }

    /// The mean delays of the last ten seconds, with which the other brokers compare themselves.
    pub fn means(&self) -> Delays {
        Delays::from_fn(|cause| self.mean(cause, 0))
    }

    /// The mean without the given number of worst samples. At least as many samples must remain.
    fn mean(&self, cause: SlowCause, outliers: usize) -> Option<Nanos> {
        let mut delays: Vec<u64> =
            self.samples.iter().filter_map(|sample| Some(sample.of(cause)?.0)).collect();
        delays.sort_unstable();
        let kept = delays.len().checked_sub(outliers).filter(|kept| *kept >= outliers.max(1))?;
        Some(Nanos(delays[..kept].iter().sum::<u64>() / kept as u64))
    }
}

/// The floor is lower for the CPU, because a quorum cannot hide that delay, and each record meets it several times.
const fn excess_min(cause: SlowCause) -> Nanos {
    match cause {
        SlowCause::Cpu => Nanos::from_millis(5),
        SlowCause::Disk | SlowCause::Network => Nanos::from_millis(10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(ms: u64) -> Delays {
        Delays { cpu: Some(Nanos(50_000)), disk: Some(Nanos::from_millis(ms)), network: None }
    }

    /// For each of this broker's samples, `S` if it is slow, `F` if it has also failed anew, and `.` otherwise. The other
    /// two brokers have `others_ms` throughout.
    fn verdicts(own_ms: &[&[u64]], others_ms: [u64; 2]) -> String {
        let mut slowness = Slowness::default();
        let majority = Delays::of_majority(&others_ms.map(disk));
        for _ in 0..WINDOW {
            slowness.on_sample(disk(1), false, majority);
        }
        let verdict =
            |ms: &u64| match (slowness.on_sample(disk(*ms), false, majority), slowness.diagnosis())
            {
                (true, _) => 'F',
                (false, Some(_)) => 'S',
                (false, None) => '.',
            };
        own_ms.concat().iter().map(verdict).collect()
    }

    #[test]
    fn broker_is_slow_after_four_bad_seconds_and_recovers_after_ten_good_ones() {
        assert_eq!(verdicts(&[&[600; 6], &[1; 11]], [1, 2]), "...FSSSSSSSSSSS..");
    }

    #[test]
    fn three_bad_seconds_or_a_small_excess_are_ignored() {
        assert_eq!(verdicts(&[&[5_000; 3], &[1; 3]], [1, 1]), "......");
        assert_eq!(verdicts(&[&[13; 12]], [1, 1]), "............");
    }

    #[test]
    fn broker_is_not_slow_unless_a_majority_is_much_faster() {
        assert_eq!(verdicts(&[&[600; 6]], [1, 200]), "......");
        assert_eq!(Delays::of_majority(&[disk(1)]), Delays::default(), "one of two brokers");
        assert_eq!(Delays::of_majority(&[1, 900, 2, 3].map(disk)).disk, disk(3).disk);
    }

    #[test]
    fn each_stall_is_a_failure_even_before_the_broker_has_recovered() {
        let stall: &[u64] = &[500, 1_500, 2_500, 3_500];
        assert_eq!(verdicts(&[stall, &[1; 2], stall], [1, 1]), "...FSSSFSS");
    }

    #[test]
    fn starved_cpu_is_named_rather_than_the_disk_that_it_delays() {
        let mut slowness = Slowness::default();
        let starved = Delays { cpu: Some(Nanos::from_millis(9)), ..disk(15) };
        for _ in 0..WINDOW {
            slowness.on_sample(starved, false, disk(1));
        }
        assert_eq!(slowness.diagnosis().map(|diagnosis| diagnosis.cause), Some(SlowCause::Cpu));
    }
}
