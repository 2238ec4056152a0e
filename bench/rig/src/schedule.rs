//! The times at which records are meant to be sent, in nanoseconds since the start of a run. A schedule has no clock,
//! and does not wait for the sender.

use anyhow::{Result, bail, ensure};
use corelog_protocol::random::Random;
use serde::{Deserialize, Serialize};

const SECOND: f64 = 1e9;

/// Intended send times, ascending.
pub type Schedule = Box<dyn Iterator<Item = u64> + Send>;

/// The `[schedule]` section of a scenario. The reference page of scenario keys shows the comments of the variants.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub enum Plan {
    /// Sends `per_second` records each second, at equal intervals.
    Constant { per_second: f64 },
    /// Independent random arrivals, with a mean rate of `per_second`.
    Poisson { per_second: f64 },
    /// The rate changes from `from_per_second` to `to_per_second`, in `steps` equal steps.
    Step { from_per_second: f64, to_per_second: f64, steps: u32 },
    /// A constant rate of `per_second`, which is multiplied by `times` during a spike that begins at `at_seconds` and
    /// lasts `for_seconds`. With `every_seconds`, the spike repeats.
    Spike {
        per_second: f64,
        times: f64,
        at_seconds: f64,
        for_seconds: f64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        every_seconds: Option<f64>,
    },
    /// Replays the send times in `file`: one per line, in seconds since the start. `--scale 0.1` replays the first
    /// tenth of the trace.
    Trace { file: String },
    /// A closed loop: `in_flight` records are in flight, and each response triggers the next record. No response time
    /// is reported, because a slow broker would receive less load.
    Closed { in_flight: u32 },
}

impl Plan {
    pub fn is_open(&self) -> bool {
        !matches!(self, Self::Closed { .. })
    }

    /// Returns the schedule of an open loop, or `None` for a closed loop. `times` holds the send times of a trace.
    pub fn schedule(&self, seconds: f64, seed: u64, times: &[u64]) -> Option<Schedule> {
        let end = (seconds * SECOND) as u64;
        let schedule: Schedule = match *self {
            Self::Constant { per_second } => piecewise(vec![(end, per_second)]),
            Self::Poisson { per_second } => poisson(per_second, seed),
            Self::Step { from_per_second: from, to_per_second: to, steps } => {
                let rate =
                    |step| from + (to - from) * f64::from(step) / f64::from(steps.max(2) - 1);
                let until = |step| (end as f64 * f64::from(step + 1) / f64::from(steps)) as u64;
                piecewise((0..steps).map(|step| (until(step), rate(step))).collect())
            }
            Self::Spike { per_second, times, at_seconds, for_seconds, every_seconds } => {
                let starts =
                    std::iter::successors(Some(at_seconds), |start| Some(start + every_seconds?));
                let mut pieces = Vec::new();
                for start in starts.take_while(|start| *start < seconds) {
                    pieces.push(((start * SECOND) as u64, per_second));
                    pieces.push((((start + for_seconds) * SECOND) as u64, per_second * times));
                }
                pieces.push((end, per_second));
                piecewise(pieces)
            }
            Self::Trace { .. } => Box::new(Vec::from(times).into_iter()),
            Self::Closed { .. } => return None,
        };
        Some(Box::new(schedule.take_while(move |time| *time < end)))
    }

    /// The same schedule, `scale` times as long.
    #[must_use]
    pub fn scaled(&self, scale: f64) -> Self {
        let mut scaled = self.clone();
        if let Self::Spike { at_seconds, for_seconds, every_seconds, .. } = &mut scaled {
            *every_seconds = every_seconds.map(|every| every * scale);
            *at_seconds *= scale;
            *for_seconds *= scale;
        }
        scaled
    }

    /// Validates the ranges of the settings. The error names the key.
    pub fn check(&self) -> Result<()> {
        let positive = |field: &str, value: f64| match value > 0.0 && value.is_finite() {
            true => Ok(()),
            false => bail!("`schedule.{field}` is {value}: it must be above 0"),
        };
        let count = |field: &str, value: u32, max: u32| {
            ensure!((1..=max).contains(&value), "`schedule.{field}` is {value}: choose 1 to {max}");
            Ok(())
        };
        match *self {
            Self::Constant { per_second } | Self::Poisson { per_second } => {
                positive("per_second", per_second)
            }
            Self::Step { from_per_second, to_per_second, steps } => {
                positive("from_per_second", from_per_second)?;
                positive("to_per_second", to_per_second)?;
                count("steps", steps, 10_000)
            }
            Self::Spike { per_second, times, at_seconds, for_seconds, every_seconds } => {
                ensure!(
                    every_seconds.is_none_or(|every| every > for_seconds && every >= 0.01),
                    "`schedule.every_seconds` must be at least 0.01, and above `schedule.for_seconds`"
                );
                positive("per_second", per_second)?;
                positive("times", times)?;
                positive("at_seconds", at_seconds)?;
                positive("for_seconds", for_seconds)
            }
            Self::Trace { .. } => Ok(()),
            Self::Closed { in_flight } => count("in_flight", in_flight, 10_000_000),
        }
    }
}

/// A sequence of constant rates. `pieces` gives each piece's end time and rate per second, in order. Each send time is
/// computed from the start of its piece, so that rounding errors do not accumulate.
fn piecewise(pieces: Vec<(u64, f64)>) -> Schedule {
    let mut next_start = 0;
    // When a piece ends, its next record is still a fraction of an interval away. Carry that fraction over to the next
    // piece. Otherwise each piece would begin with a record, and a series of short pieces would exceed the intended
    // rate.
    let mut next_phase = 0.0;
    Box::new(pieces.into_iter().flat_map(move |(end, per_second)| {
        let start = std::mem::replace(&mut next_start, end);
        let intervals = end.saturating_sub(start) as f64 / SECOND * per_second;
        let phase = next_phase;
        let count = (intervals - phase).ceil();
        next_phase = phase + count - intervals;

        let time = move |index: u64| start + ((index as f64 + phase) * SECOND / per_second) as u64;
        (0..count as u64).map(time)
    }))
}

/// Independent arrivals, as if from many users: the time between arrivals is exponentially distributed.
fn poisson(per_second: f64, seed: u64) -> Schedule {
    let (mut random, mut now) = (Random::new(seed), 0.0);
    Box::new(std::iter::repeat_with(move || {
        // Use the 53 bits that an f64 can hold, to get a uniform value in (0, 1].
        let uniform = ((random.next_u64() >> 11) + 1) as f64 / (1_u64 << 53) as f64;
        now -= uniform.ln() * SECOND / per_second;
        now as u64
    }))
}

/// One time per line, ascending, in seconds since the start. Empty lines and lines that begin with `#` are ignored.
pub fn parse_trace(text: &str) -> Result<Vec<u64>> {
    let mut times = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Ok(seconds @ 0.0..f64::INFINITY) = line.parse::<f64>() else {
            bail!("line {number}: `{line}` is not a time in seconds");
        };
        ensure!(
            seconds < 1e9,
            "line {number}: {line} looks like a Unix time: count the seconds from the trace's start"
        );
        // Round the value, so that writing a trace and reading it back yields the same times.
        let time = (seconds * SECOND).round() as u64;
        let is_in_order = times.last().is_none_or(|last| *last <= time);
        ensure!(is_in_order, "line {number}: {line} is earlier than the line before");
        times.push(time);
    }
    ensure!(!times.is_empty(), "there is no time in it");
    Ok(times)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All times of a run, which must be ascending.
    fn all(plan: &Plan, seconds: f64, seed: u64) -> Vec<u64> {
        let times: Vec<u64> = plan.schedule(seconds, seed, &[]).unwrap().collect();
        assert!(times.is_sorted());
        times
    }

    /// Number of records in each second of a run.
    fn rates(plan: &Plan, seconds: f64) -> Vec<usize> {
        let second = |time: &u64| time / SECOND as u64;
        all(plan, seconds, 0).chunk_by(|a, b| second(a) == second(b)).map(<[u64]>::len).collect()
    }

    #[test]
    fn constant_intervals_are_equal_and_errors_do_not_add_up() {
        let times = all(&Plan::Constant { per_second: 3000.0 }, 1000.0, 0);
        assert_eq!(times.len(), 3_000_000);
        assert_eq!(times[..4], [0, 333_333, 666_666, 1_000_000]);
        assert_eq!(times[2_999_999], 999_999_666_666);
    }

    #[test]
    fn poisson_counts_have_a_variance_equal_to_their_mean() {
        for seed in 0..5 {
            let times = all(&Plan::Poisson { per_second: 1000.0 }, 100.0, seed);
            // The expected count is 100,000, with a standard deviation of 316.
            assert!((98_500..101_500).contains(&times.len()), "seed {seed}: {}", times.len());
            let mut counts = vec![0.0; 10_000];
            times.iter().for_each(|time| counts[(time / 10_000_000) as usize] += 1.0);
            let mean = counts.iter().sum::<f64>() / 1e4;
            let variance = counts.iter().map(|count| (count - mean).powi(2)).sum::<f64>() / 1e4;
            assert!((0.9..1.1).contains(&(variance / mean)), "seed {seed}: {mean} {variance}");
        }
    }

    #[test]
    fn the_same_seed_gives_the_same_times() {
        let times = |seed| all(&Plan::Poisson { per_second: 100.0 }, 1.0, seed);
        assert_eq!(times(7), times(7));
        assert_ne!(times(7), times(8));
    }

    #[test]
    fn a_spike_multiplies_the_rate_and_is_left_out_after_the_end() {
        let plan = |every_seconds| Plan::Spike {
            per_second: 50.0,
            times: 20.0,
            at_seconds: 3.0,
            for_seconds: 2.0,
            every_seconds,
        };
        assert_eq!(rates(&plan(None), 10.0), [50, 50, 50, 1000, 1000, 50, 50, 50, 50, 50]);
        assert_eq!(rates(&plan(Some(4.0)), 8.0), [50, 50, 50, 1000, 1000, 50, 50, 1000]);
        assert_eq!(rates(&plan(None), 1.0), [50]);
    }

    #[test]
    fn each_step_has_its_rate_and_a_single_step_has_the_first() {
        let plan = |steps| Plan::Step { from_per_second: 100.0, to_per_second: 300.0, steps };
        assert_eq!(rates(&plan(3), 6.0), [100, 100, 200, 200, 300, 300]);
        assert_eq!(rates(&plan(1), 1.0), [100]);
    }

    #[test]
    fn steps_that_are_shorter_than_an_interval_keep_their_rate() {
        let ramp = Plan::Step { from_per_second: 10.0, to_per_second: 20.0, steps: 200 };
        assert_eq!(all(&ramp, 2.1, 0).len(), 32); // 31.5 at the mean rate
    }

    #[test]
    fn a_replayed_trace_has_the_times_of_the_file() {
        let times = parse_trace("# a trace\n0\n0.5\n\n0.5\n2.25\n").unwrap();
        assert_eq!(times, [0, 500_000_000, 500_000_000, 2_250_000_000]);
        let schedule = Plan::Trace { file: String::new() }.schedule(2.0, 0, &times).unwrap();
        assert_eq!(schedule.collect::<Vec<_>>(), times[..3]);
    }

    #[test]
    fn an_invalid_line_of_a_trace_is_reported_with_its_number() {
        let error = |text| parse_trace(text).unwrap_err().to_string();
        assert_eq!(error("0\nsoon\n"), "line 2: `soon` is not a time in seconds");
        assert_eq!(error("1\n-1"), "line 2: `-1` is not a time in seconds");
        assert_eq!(error("1\n0.5"), "line 2: 0.5 is earlier than the line before");
        assert!(error("1799999999.5").contains("Unix time"));
        assert_eq!(error("# nothing\n"), "there is no time in it");
    }
}
