//! Decides whether a run has passed. The decision sets the exit code that a CI job reads.

use std::fmt;
use std::process::ExitCode;
use std::str::FromStr;

use anyhow::ensure;
use clap::Args;
use corelog_rig::latency::{Latencies, show};
use corelog_rig::report::thousands;
use corelog_rig::results::Totals;
use corelog_rig::run::Machine;
use corelog_rig::scenario::Scenario;
use serde::{Deserialize, Serialize};

use super::outcome::Outcome;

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

/// A latency bound, such as `p99 < 2ms` or `reader p99 < 50ms`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Objective {
    pub kind: LatencyKind,
    pub quantile: f64,
    pub nanos: u64,
}

/// The latency that an objective bounds. Both kinds are measured from when the record was due.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LatencyKind {
    /// Time until the producer receives the response.
    Response,
    /// Time until the verifying consumer has the record.
    EndToEnd,
}

impl FromStr for Objective {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (kind, rest) = match text.trim().strip_prefix("reader") {
                Some(rest) => (LatencyKind::EndToEnd, rest),
                None => (LatencyKind::Response, text),
            };
            let (percent, bound) = rest.trim().strip_prefix('p')?.split_once('<')?;
            let (number, unit) = bound.split_at(bound.find(char::is_alphabetic)?);
            let unit = match unit {
                "us" | "µs" => 1e3,
                "ms" => 1e6,
                "s" => 1e9,
                _ => return None,
            };
            let percent: f64 = percent.trim().parse().ok()?;
            let number: f64 = number.trim().parse().ok()?;
            let is_valid = percent > 0.0 && percent < 100.0 && number > 0.0;
            let nanos = (number * unit) as u64;
            is_valid.then_some(Self { kind, quantile: percent / 100.0, nanos })
        };
        parse().ok_or_else(|| {
            format!(
                "`{text}` is not an objective: write it as \"p99 < 2ms\" or \"reader p99 < 50ms\""
            )
        })
    }
}

impl fmt::Display for Objective {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.kind == LatencyKind::EndToEnd {
            write!(f, "reader ")?;
        }
        write!(f, "p{} < {}", (self.quantile * 1e6).round() / 1e4, show(self.nanos))
    }
}

#[derive(Args, Default)]
pub struct Gate {
    /// Latency bound: "p99 < 5ms" until the acknowledgment, or "reader p99 < 50ms" until a consumer has the record. May
    /// be repeated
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
        let word = match status {
            Status::Passed => "Passed",
            Status::Unknown => "UNKNOWN",
            Status::Failed => "FAILED",
        };
        Self { status, sentence: format!("{word}: {finding}.") }
    }
}

impl Gate {
    pub fn has_objectives(&self) -> bool {
        !self.objectives.is_empty()
    }

    /// Rejects objectives that cannot be evaluated with this kind of load.
    pub fn admit(&self, scenario: &Scenario) -> anyhow::Result<()> {
        self.objectives.iter().try_for_each(|objective| objective.admit(scenario))
    }

    /// Evaluates all checks except record verification, which is part of every run.
    pub fn judge(&self, outcome: &Outcome, totals: &Totals) -> Vec<Check> {
        let mut checks: Vec<_> =
            self.objectives.iter().map(|objective| objective.judge(outcome, totals)).collect();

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

impl Objective {
    /// Rejects a load if this objective cannot be evaluated under it.
    pub fn admit(self, scenario: &Scenario) -> anyhow::Result<()> {
        ensure!(
            scenario.schedule.is_open(),
            "--objective needs a rate: a closed loop has no response times"
        );

        // A slow consumer stops simulating work when sending ends, so no measured latency can exceed the length of the
        // run. In a short run, even a consumer that can never keep up would therefore meet the objective.
        let has_slow_consumer = self.kind == LatencyKind::EndToEnd && scenario.readers.work_us > 0;
        let nanos_min = self.nanos.saturating_mul(10);
        ensure!(
            !has_slow_consumer || scenario.seconds * 1e9 >= nanos_min as f64,
            "with a slow consumer, {self} needs a --duration of at least {}",
            show(nanos_min)
        );
        Ok(())
    }

    /// The samples that the objective bounds.
    pub fn latencies(self, totals: &Totals) -> &Latencies {
        match self.kind {
            LatencyKind::Response => &totals.response,
            LatencyKind::EndToEnd => &totals.end_to_end,
        }
    }

    /// The smallest sample count at which at least one sample lies above the quantile.
    pub fn samples_min(self) -> u64 {
        (1.0 / (1.0 - self.quantile)).round() as u64
    }

    /// Whether machine noise can explain the measured latency. A noisy machine may double a response time, so up to
    /// twice the objective is allowed. For a tail quantile, the machine's longest stall is allowed on top of that.
    /// Lower quantiles get no such allowance, because a stall delays only a few records.
    pub fn is_within_disturbance(self, reached_ns: u64, machine: &Machine) -> bool {
        let stall_ns = if self.quantile >= 0.9 { machine.jitter_max_ns } else { 0 };
        reached_ns < 2 * self.nanos + stall_ns
    }

    fn judge(self, outcome: &Outcome, totals: &Totals) -> Check {
        let latencies = self.latencies(totals);
        let reached = latencies.at(self.quantile);
        let measured = match self.kind {
            LatencyKind::Response => format!("a response time of {}", show(reached)),
            LatencyKind::EndToEnd => format!("{} from producer to reader", show(reached)),
        };
        let missed = match outcome.figures.unsent {
            0 => format!("{self} is missed with {measured}"),
            unsent => format!("{self} is missed with {} unsent records", thousands(unsent as f64)),
        };

        let machine = &outcome.conditions;
        let may_be_the_machine = outcome.is_noisy && self.is_within_disturbance(reached, machine);

        if reached < self.nanos && outcome.figures.unsent == 0 {
            let needed = self.samples_min();
            if latencies.count() < needed {
                let finding = format!(
                    "{self} needs at least {} records after the warm-up",
                    thousands(needed as f64)
                );
                return Check::new(Status::Unknown, &finding);
            }
            let finding = format!("{self} is met with {measured}");
            if outcome.is_interrupted {
                return Check::new(
                    Status::Unknown,
                    &format!("{finding}, but the run was interrupted"),
                );
            }
            Check::new(Status::Passed, &finding)
        } else if machine.bench_limit().is_some() {
            Check::new(Status::Unknown, &format!("{missed}, but the bench was at its limit"))
        } else if outcome.figures.unsent > 0 {
            Check::new(
                Status::Failed,
                &format!("{self} is missed, since the broker did not keep up"),
            )
        } else if may_be_the_machine {
            let stall = show(machine.jitter_max_ns);
            let finding =
                format!("{missed}, but the machine was noisy, with stalls of up to {stall}");
            Check::new(Status::Unknown, &finding)
        } else {
            Check::new(Status::Failed, &missed)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objective_is_parsed_and_shown() {
        let expected = Objective { kind: LatencyKind::Response, quantile: 0.99, nanos: 2_000_000 };
        assert_eq!("p99 < 2ms".parse(), Ok(expected));
        assert_eq!(
            "reader p99 < 2ms".parse(),
            Ok(Objective { kind: LatencyKind::EndToEnd, ..expected })
        );
        assert_eq!("p99.9<250 µs".parse::<Objective>().unwrap().to_string(), "p99.9 < 250 µs");
        for wrong in ["p99", "99 < 2ms", "p99 < 2", "p100 < 1s", "p50 < 3 hours"] {
            assert!(wrong.parse::<Objective>().unwrap_err().contains("p99 < 2ms"), "{wrong}");
        }
    }

    /// Returns the status of the objective `p99 < 5ms`, given `count` records that all have this response time.
    fn status(count: usize, millis: u64, change: fn(&mut Outcome)) -> Status {
        let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/stored");
        let mut outcome = Outcome::read(stored.as_ref()).unwrap();
        outcome.is_noisy = false;
        outcome.conditions = Machine::default();
        change(&mut outcome);

        let mut totals = Totals::default();
        (0..count).for_each(|_| totals.response.record_nanos(millis * 1_000_000));
        let gate = Gate { objectives: vec!["p99 < 5ms".parse().unwrap()] };
        outcome.checks = gate.judge(&outcome, &totals);
        outcome.status()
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

    #[test]
    fn stall_of_the_machine_excuses_a_tail_but_no_median() {
        let machine = Machine { jitter_max_ns: 1_000, ..Machine::default() };
        let at = |quantile| Objective { kind: LatencyKind::Response, quantile, nanos: 10 };
        assert!(at(0.99).is_within_disturbance(500, &machine));
        assert!(!at(0.5).is_within_disturbance(500, &machine));
    }
}
