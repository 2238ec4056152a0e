//! Decides whether a run has passed. The decision sets the exit code that a CI job reads.
//!
//! Lost or rejected records always fail a run. A missed objective fails it too, unless the machine or the bench can
//! explain the miss, in which case the result is unknown. A missed objective never passes.

use std::process::ExitCode;

use clap::Args;
use corelog_rig::latency::show;
use corelog_rig::report::thousands;
use corelog_rig::results::Totals;
use corelog_rig::scenario::Scenario;
use serde::{Deserialize, Serialize};

use super::baselines::Baseline;
use super::objective::{LatencyBound, LatencyKind, Objective, ThroughputBound};
use super::outcome::Outcome;

/// If the baseline misses an objective too, a broker may be this many times slower before the miss counts against it.
pub const BASELINE_FACTOR_MAX: f64 = 3.0;

/// The exit code of a command that could not do its work. Also used for invalid options.
pub const EXIT_ERROR: u8 = 2;

/// The result of a check. The overall status of several checks is the maximum of their statuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Passed,
    Unknown,
    Failed,
}

impl Status {
    /// The word with which a report states this status.
    pub fn word(self) -> &'static str {
        match self {
            Self::Passed => "Passed",
            Self::Unknown => "UNKNOWN",
            Self::Failed => "FAILED",
        }
    }

    pub fn passed_if(has_passed: bool) -> Self {
        if has_passed { Self::Passed } else { Self::Failed }
    }
}

impl From<Status> for ExitCode {
    fn from(status: Status) -> Self {
        Self::from(match status {
            Status::Passed => 0,
            Status::Failed => 1,
            Status::Unknown => 3,
        })
    }
}

#[derive(Args, Default)]
pub struct Gate {
    /// Fail unless this bound holds: "p99 < 5ms" until the acknowledgment, "reader p99 < 50ms" until a consumer has the
    /// record, "throughput > 1000" in records per second, or "throughput > 50MB/s". May be repeated
    #[arg(long = "objective", value_name = "BOUND")]
    objectives: Vec<Objective>,
}

/// One condition of the gate, and its result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Check {
    pub status: Status,
    pub sentence: String,
}

impl Check {
    pub fn new(status: Status, finding: &str) -> Self {
        Self { status, sentence: format!("{}: {finding}.", status.word()) }
    }
}

impl Gate {
    pub fn has_objectives(&self) -> bool {
        !self.objectives.is_empty()
    }

    /// Rejects objectives that cannot be evaluated if this many benches each send the scenario's load.
    pub fn admit(&self, scenario: &Scenario, benches: usize) -> anyhow::Result<()> {
        self.objectives.iter().try_for_each(|objective| match objective {
            Objective::Latency(bound) => bound.admit(scenario),
            Objective::Throughput(bound) => bound.admit(scenario, benches),
        })
    }

    /// Whether an objective counts against the broker.
    pub fn fails_an_objective(&self, outcome: &Outcome, totals: &Totals) -> bool {
        self.judge_objectives(outcome, totals).any(|check| check.status == Status::Failed)
    }

    fn judge_objectives(&self, outcome: &Outcome, totals: &Totals) -> impl Iterator<Item = Check> {
        self.objectives.iter().map(|objective| match *objective {
            Objective::Latency(bound) => judge_latency(bound, outcome, totals),
            Objective::Throughput(bound) => judge_throughput(bound, outcome),
        })
    }

    /// Evaluates all checks except record verification, which is part of every run.
    pub fn judge(&self, outcome: &Outcome, totals: &Totals) -> Vec<Check> {
        let mut checks: Vec<_> = self.judge_objectives(outcome, totals).collect();

        // Rejected or unacknowledged records fail the run. They are tolerated only if the scenario has faults and no
        // objective was given.
        let failed = outcome.verdict.refused + outcome.verdict.open;
        if failed > 0 && (outcome.scenario.faults.is_empty() || self.has_objectives()) {
            let finding =
                format!("{} records were refused or got no answer", thousands(failed as f64));
            checks.push(Check::new(Status::Failed, &finding));
        }
        checks
    }
}

/// A missed objective, and the evidence on whether the broker is to blame.
struct Miss {
    /// The objective and the measured value, as the start of a sentence.
    finding: String,
    /// Set if the baseline has missed the objective too.
    baseline: Option<BaselineMiss>,
    /// Whether the miss is small enough for a noisy machine to explain it.
    is_within_noise: bool,
}

struct BaselineMiss {
    /// The baseline's own value, with its unit.
    value: String,
    /// How many times slower than the baseline the broker was.
    slowdown: f64,
}

fn judge_latency(bound: LatencyBound, outcome: &Outcome, totals: &Totals) -> Check {
    let latencies = bound.latencies(totals);
    let reached = latencies.at(bound.quantile);
    let measured = match bound.kind {
        LatencyKind::Response => format!("a response time of {}", show(reached)),
        LatencyKind::EndToEnd => format!("{} from producer to reader", show(reached)),
    };

    if outcome.figures.unsent > 0 {
        let unsent = thousands(outcome.figures.unsent as f64);
        let finding =
            format!("{bound} is missed, because {unsent} records could not be sent in time");
        return Miss { finding, baseline: None, is_within_noise: false }.judge(outcome);
    }
    if reached < bound.nanos {
        if latencies.count() < bound.samples_min() {
            let needed = thousands(bound.samples_min() as f64);
            let finding = format!("{bound} needs at least {needed} records after the warm-up");
            return Check::new(Status::Unknown, &finding);
        }
        return met(&format!("{bound} is met with {measured}"), outcome);
    }

    let bare =
        outcome.baseline.as_ref().and_then(|baseline| baseline.worst_latency(bound.quantile));
    let baseline = bare
        .filter(|bare| *bare >= bound.nanos)
        .map(|bare| BaselineMiss { value: show(bare), slowdown: reached as f64 / bare as f64 });
    let is_within_noise = bound.is_within_noise(reached, &outcome.conditions);
    let finding = format!("{bound} is missed with {measured}");
    Miss { finding, baseline, is_within_noise }.judge(outcome)
}

fn judge_throughput(bound: ThroughputBound, outcome: &Outcome) -> Check {
    let record_bytes = outcome.scenario.records.bytes;
    let (wanted, reached) = (bound.per_second(record_bytes), outcome.figures.per_second);
    let measured = bound.show(reached, record_bytes);
    if reached > wanted {
        return met(&format!("{bound} is met with {measured}"), outcome);
    }

    // Only a closed loop measures the baseline's capacity. In an open loop, its throughput is just the offered rate.
    let baseline = outcome.baseline.as_ref().filter(|_| !outcome.is_open_loop);
    let bare = baseline.and_then(Baseline::worst_per_second);
    let baseline = bare.filter(|bare| *bare <= wanted).map(|bare| BaselineMiss {
        value: bound.show(bare, record_bytes),
        slowdown: bare / reached,
    });
    let finding = format!("{bound} is missed with {measured}");

    // A noisy machine may halve the peak throughput, but it does not explain falling behind a fixed rate.
    let is_within_noise = !outcome.is_open_loop && 2.0 * reached > wanted;
    Miss { finding, baseline, is_within_noise }.judge(outcome)
}

fn met(finding: &str, outcome: &Outcome) -> Check {
    if outcome.is_interrupted {
        return Check::new(Status::Unknown, &format!("{finding}, but the run was interrupted"));
    }
    Check::new(Status::Passed, finding)
}

impl Miss {
    fn judge(self, outcome: &Outcome) -> Check {
        let machine = &outcome.conditions;
        let (status, reason) = match self.baseline {
            _ if machine.bench_limit().is_some() => {
                (Status::Unknown, ", but the bench was at its limit".to_owned())
            }
            Some(BaselineMiss { value, slowdown }) if slowdown <= BASELINE_FACTOR_MAX => (
                Status::Unknown,
                format!(", but this machine's baseline misses it too, with {value}"),
            ),
            Some(BaselineMiss { value, slowdown }) => (
                Status::Failed,
                format!(
                    ". The baseline misses it too, with {value}, but the broker is {slowdown:.1} times slower"
                ),
            ),
            None if outcome.is_noisy && self.is_within_noise => {
                let stall = show(machine.jitter_max_ns);
                (
                    Status::Unknown,
                    format!(", but the machine was noisy, with stalls of up to {stall}"),
                )
            }
            None => (Status::Failed, String::new()),
        };
        Check::new(status, &(self.finding + &reason))
    }
}

#[cfg(test)]
mod tests {
    use corelog_rig::run::Machine;

    use super::*;
    use crate::harness::baselines::BareLoop;

    /// A run on a quiet machine, whose baseline has a p99 of 2.5 ms.
    fn quiet_run() -> Outcome {
        let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/stored");
        let outcome = Outcome::read(stored.as_ref()).unwrap();
        Outcome { is_noisy: false, conditions: Machine::default(), ..outcome }
    }

    fn status_of(objective: &str, mut outcome: Outcome, totals: &Totals) -> Status {
        let gate = Gate { objectives: vec![objective.parse().unwrap()] };
        outcome.checks = gate.judge(&outcome, totals);
        outcome.status()
    }

    /// Returns the status of the objective `p99 < 5ms`, given `count` records that all have this response time.
    fn status(count: usize, millis: u64, change: impl Fn(&mut Outcome)) -> Status {
        let mut outcome = quiet_run();
        change(&mut outcome);

        let mut totals = Totals::default();
        (0..count).for_each(|_| totals.response.record_nanos(millis * 1_000_000));
        status_of("p99 < 5ms", outcome, &totals)
    }

    fn baseline(run: &mut Outcome) -> &mut Baseline {
        run.baseline.as_mut().unwrap()
    }

    fn bare_loop_with_p99(millis: u64) -> BareLoop {
        let curve = vec![(0.9, 1_000_000), (0.99, millis * 1_000_000), (1.0, 900_000_000)];
        BareLoop { curve, ..BareLoop::default() }
    }

    /// Makes the run look as if other programs had slowed the baseline's p99 down to 22 ms.
    fn busy_host(run: &mut Outcome) {
        run.is_noisy = true;
        run.conditions.jitter_max_ns = 8_000_000;
        baseline(run).same_load = bare_loop_with_p99(22);
    }

    #[test]
    fn miss_is_unknown_up_to_three_times_a_baseline_that_misses_too() {
        assert_eq!(status(100, 4, busy_host), Status::Passed);
        assert_eq!(status(100, 40, busy_host), Status::Unknown);
        assert_eq!(status(100, 65, busy_host), Status::Unknown);
        assert_eq!(status(100, 67, busy_host), Status::Failed);

        // A slow disk is no noise, but no broker could pass on it either.
        let slow_disk = |run: &mut Outcome| baseline(run).same_load = bare_loop_with_p99(22);
        assert_eq!(status(100, 40, slow_disk), Status::Unknown);
    }

    #[test]
    fn long_stall_does_not_excuse_a_broker_that_is_far_slower_than_the_baseline() {
        let stalling_host = |run: &mut Outcome| {
            busy_host(run);
            run.conditions.jitter_max_ns = 500_000_000;
        };
        assert_eq!(status(100, 200, stalling_host), Status::Failed);
    }

    #[test]
    fn lost_records_fail_on_a_busy_host_too() {
        let lossy = |run: &mut Outcome| {
            busy_host(run);
            run.verdict.is_clean = false;
        };
        assert_eq!(status(100, 40, lossy), Status::Failed);
    }

    #[test]
    fn baseline_after_the_run_counts_if_the_host_became_busy_later() {
        let late = |run: &mut Outcome| baseline(run).after_run = Some(bare_loop_with_p99(22));
        assert_eq!(status(100, 40, late), Status::Unknown);
    }

    #[test]
    fn missed_objective_fails_if_the_baseline_was_overloaded_or_on_another_machine() {
        let overloaded = |run: &mut Outcome| {
            baseline(run).same_load = BareLoop { is_overloaded: true, ..bare_loop_with_p99(22) };
        };
        let remote = |run: &mut Outcome| {
            busy_host(run);
            baseline(run).is_remote = true;
        };
        assert_eq!(status(100, 40, overloaded), Status::Failed);
        assert_eq!(status(100, 40, remote), Status::Failed);
    }

    #[test]
    fn throughput_is_judged_against_the_baseline_of_a_closed_loop() {
        let status = |broker: f64, bare: f64| {
            let mut run = Outcome { is_open_loop: false, ..quiet_run() };
            run.figures.per_second = broker;
            baseline(&mut run).same_load.per_second = bare;
            status_of("throughput > 1000", run, &Totals::default())
        };
        assert_eq!(status(1_001.0, 5_000.0), Status::Passed);
        assert_eq!(status(999.0, 5_000.0), Status::Failed);
        assert_eq!(status(400.0, 900.0), Status::Unknown);
        assert_eq!(status(200.0, 900.0), Status::Failed);
        assert_eq!(status(0.0, 900.0), Status::Failed);
    }

    #[test]
    fn noise_does_not_excuse_falling_behind_a_fixed_rate() {
        let status = |is_open_loop| {
            let mut run = Outcome { is_open_loop, is_noisy: true, ..quiet_run() };
            run.figures.per_second = 700.0;
            status_of("throughput > 900", run, &Totals::default())
        };
        assert_eq!([true, false].map(status), [Status::Failed, Status::Unknown]);
    }

    #[test]
    fn refused_lost_and_unsent_records_fail_a_fast_run() {
        assert_eq!(status(100, 1, |_| {}), Status::Passed);
        assert_eq!(status(100, 1, |run| run.verdict.refused = 1), Status::Failed);
        assert_eq!(status(100, 1, |run| run.verdict.is_clean = false), Status::Failed);
        assert_eq!(status(100, 1, |run| run.figures.unsent = 1), Status::Failed);
    }

    #[test]
    fn result_is_unknown_only_if_machine_bench_or_brevity_may_explain_it() {
        assert_eq!(status(100, 6, |_| {}), Status::Failed);
        assert_eq!(status(100, 6, |run| run.is_noisy = true), Status::Unknown);
        assert_eq!(status(100, 80, |run| run.is_noisy = true), Status::Failed);
        assert_eq!(
            status(100, 80, |run| run.conditions.busiest_thread_percent = 99.0),
            Status::Unknown
        );
        assert_eq!(status(99, 1, |_| {}), Status::Unknown);
        assert_eq!(status(100, 1, |run| run.is_interrupted = true), Status::Unknown);
    }
}
