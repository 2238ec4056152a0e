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
/// This many of the worst samples are ignored, so that a short stall does not make a broker slow.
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

    /// Without a delay to compare with, for example in an idle cluster, a broker does not become slow. It recovers only
    /// if its delay is low in absolute terms, or it has none.
    fn exceeds(&self, majority: Self, cause: SlowCause, threshold: Threshold) -> bool {
        let Some(own) = self.of(cause) else { return false };
        let slow_from = |majority: Nanos| {
            majority.0.saturating_mul(FACTOR_MIN).saturating_add(excess_min(cause).0)
        };
        match threshold {
            Threshold::Slow => {
                majority.of(cause).is_some_and(|majority| own.0 > slow_from(majority))
            }
            Threshold::Recovered => own.0 > slow_from(majority.of(cause).unwrap_or_default()) / 2,
        }
    }
}

/// The two thresholds give the verdict hysteresis.
#[derive(Clone, Copy, Debug)]
enum Threshold {
    Slow,
    Recovered,
}

/// Why this broker is slow, with its mean delay and that of the majority.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Diagnosis {
    pub cause: SlowCause,
    pub delay: Nanos,
    pub majority_delay: Option<Nanos>,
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
    /// Adds one second. `has_disk_stalled` means that a lane's followers have shown this broker's disk to be stalled, and
    /// `others` has the mean delays of the other brokers that are up.
    ///
    /// Returns true for a new failure: the broker has become slow, or its disk has stalled again before it had recovered.
    pub fn on_sample(&mut self, sample: Delays, has_disk_stalled: bool, others: &[Delays]) -> bool {
        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);

        let majority = Delays::from_fn(|cause| self.majority_delay(cause, others));
        let Some(diagnosis) = self.diagnose(has_disk_stalled, majority) else {
            self.state = State::Normal;
            return false;
        };

        let is_stalled = sample.disk >= Some(STALL_MIN);
        let is_disk_fast =
            sample.disk.is_some() && !sample.exceeds(majority, SlowCause::Disk, Threshold::Slow);
        let (is_new_failure, has_disk_resumed) = match self.state {
            State::Normal => (true, is_disk_fast),
            State::Slow { has_disk_resumed: true, .. } => (is_stalled, true),
            State::Slow { has_disk_resumed: false, .. } => (false, is_disk_fast),
        };
        self.state = State::Slow { diagnosis, has_disk_resumed: has_disk_resumed && !is_stalled };
        is_new_failure
    }

    /// The delay to compare with: that of the slowest broker in the fastest majority that excludes this broker. With three
    /// brokers, that is the slower of the other two. `None` if too few of the others have a measurement.
    fn majority_delay(&self, cause: SlowCause, others: &[Delays]) -> Option<Nanos> {
        let mut delays: Vec<Nanos> = others.iter().filter_map(|other| other.of(cause)).collect();
        delays.sort_unstable();
        let current = delays.get(delays.len().div_ceil(2)).copied();

        // A slow broker is not cured because another one goes down or slows down too. So it keeps its earlier point of
        // comparison, unless all other brokers have become slower than that.
        let diagnosis = self.diagnosis().filter(|diagnosis| diagnosis.cause == cause);
        let Some(earlier) = diagnosis.and_then(|diagnosis| diagnosis.majority_delay) else {
            return current;
        };
        let lower = current.map_or(earlier, |current| current.min(earlier));
        Some(lower).max(delays.first().copied())
    }

    /// Returns `None` if this broker is not slow, or has recovered.
    fn diagnose(&self, has_disk_stalled: bool, majority: Delays) -> Option<Diagnosis> {
        let means = self.means();
        let trimmed_means = Delays::from_fn(|cause| self.mean(cause, OUTLIERS));
        let is_slow = |cause: &SlowCause| trimmed_means.exceeds(majority, *cause, Threshold::Slow);
        let is_unrecovered =
            |cause: &SlowCause| means.exceeds(majority, *cause, Threshold::Recovered);

        let stall = has_disk_stalled.then_some(SlowCause::Disk);
        let unrecovered = self.diagnosis().map(|diagnosis| diagnosis.cause).filter(is_unrecovered);
        let mut cause = stall.or(SlowCause::ALL.into_iter().find(is_slow)).or(unrecovered)?;

        // A starved CPU also delays everything else that the broker measures.
        let is_mostly_cpu =
            means.cpu.zip(means.of(cause)).is_some_and(|(cpu, delay)| cpu.0 >= delay.0 / 2);
        if is_mostly_cpu && is_unrecovered(&SlowCause::Cpu) {
            cause = SlowCause::Cpu;
        }
        Some(Diagnosis {
            cause,
            delay: means.of(cause).unwrap_or_default(),
            majority_delay: majority.of(cause),
        })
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

    /// For each of this broker's samples, `S` if it is slow, `F` if that is also a new failure, and `.` otherwise. The other
    /// two brokers have `others_ms` throughout.
    fn verdicts(own_ms: &[&[u64]], others_ms: [u64; 2]) -> String {
        let mut slowness = Slowness::default();
        let others = &others_ms.map(disk);
        for _ in 0..WINDOW {
            slowness.on_sample(disk(1), false, others);
        }
        let verdict =
            |ms: &u64| match (slowness.on_sample(disk(*ms), false, others), slowness.diagnosis()) {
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
        let majority =
            |others: &[Delays]| Slowness::default().majority_delay(SlowCause::Disk, others);
        assert_eq!(majority(&[disk(1)]), None, "one of two brokers");
        assert_eq!(majority(&[1, 900, 2, 3].map(disk)), disk(3).disk);
    }

    #[test]
    fn slow_broker_stays_slow_while_another_broker_is_down_or_slow() {
        let mut slowness = Slowness::default();
        let mut is_slow_after = |own_ms, others: &[Delays]| {
            for _ in 0..WINDOW {
                slowness.on_sample(disk(own_ms), false, others);
            }
            slowness.diagnosis().is_some()
        };
        assert!(is_slow_after(600, &[disk(1), disk(1)]));
        assert!(is_slow_after(600, &[disk(1)]));
        assert!(is_slow_after(600, &[disk(1), disk(600)]));
        assert!(!is_slow_after(1, &[disk(1)]), "it can recover without a majority");

        assert!(is_slow_after(600, &[disk(1), disk(1)]));
        assert!(!is_slow_after(600, &[disk(600), disk(600)]), "the cluster is slow everywhere");
    }

    #[test]
    fn stall_in_an_idle_cluster_is_one_failure() {
        let (mut slowness, idle) = (Slowness::default(), &[Delays::default(); 2]);
        assert!(slowness.on_sample(disk(2_000), true, idle));
        for seconds in 3..30 {
            assert!(!slowness.on_sample(disk(1_000 * seconds), false, idle));
            assert!(slowness.diagnosis().is_some());
        }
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
            slowness.on_sample(starved, false, &[disk(1), disk(1)]);
        }
        assert_eq!(slowness.diagnosis().map(|diagnosis| diagnosis.cause), Some(SlowCause::Cpu));
    }
}
