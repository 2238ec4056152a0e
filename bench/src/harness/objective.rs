//! The objectives that a user can set for a run. [`gate`](super::gate) decides what a missed objective means.

use std::fmt;
use std::str::FromStr;

use anyhow::{Result, ensure};
use bytesize::ByteSize;
use corelog_rig::latency::{Latencies, show};
use corelog_rig::report::{thousands, with_two_digits};
use corelog_rig::results::Totals;
use corelog_rig::run::Machine;
use corelog_rig::scenario::Scenario;
use corelog_rig::schedule::Plan;

/// A fixed rate must exceed a bound on throughput by this factor. The measured rate is always slightly lower, because
/// the measurement ends only with the last acknowledgment.
const RATE_HEADROOM: f64 = 1.02;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Objective {
    Latency(LatencyBound),
    Throughput(ThroughputBound),
}

/// An upper bound on a latency percentile, such as `p99 < 2ms` or `reader p99 < 50ms`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LatencyBound {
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

/// A lower bound on the rate of acknowledgments, such as `throughput > 1000` or `throughput > 50MB/s`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ThroughputBound {
    RecordsPerSecond(f64),
    /// Only the records' values count.
    BytesPerSecond(f64),
}

impl FromStr for Objective {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let latency = LatencyBound::parse(text).map(Self::Latency);
        latency.or_else(|| ThroughputBound::parse(text).map(Self::Throughput)).ok_or_else(|| {
            format!(
                "`{text}` is not an objective: write it as \"p99 < 2ms\", \"reader p99 < 50ms\", \
                 \"throughput > 1000\" (records per second) or \"throughput > 50MB/s\""
            )
        })
    }
}

impl FromStr for LatencyBound {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text).ok_or_else(|| {
            format!(
                "`{text}` is not a latency objective: write it as \"p99 < 2ms\" or \"reader p99 < 50ms\""
            )
        })
    }
}

impl LatencyBound {
    fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = match text.trim().strip_prefix("reader") {
            Some(rest) => (LatencyKind::EndToEnd, rest),
            None => (LatencyKind::Response, text),
        };
        let (percent, bound) = rest.trim().strip_prefix('p')?.split_once('<')?;
        let (number, unit) = bound.split_at(bound.find(char::is_alphabetic)?);
        let unit = match unit.trim() {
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
    }

    /// Rejects a load if this objective cannot be evaluated under it.
    pub fn admit(self, scenario: &Scenario) -> Result<()> {
        ensure!(
            scenario.schedule.is_open(),
            "{self} needs a --rate, because a closed loop has no response times. It can have an objective on `throughput`"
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
    pub fn is_within_noise(self, reached_ns: u64, machine: &Machine) -> bool {
        let stall_ns = if self.quantile >= 0.9 { machine.jitter_max_ns } else { 0 };
        reached_ns < self.nanos.saturating_mul(2).saturating_add(stall_ns)
    }
}

impl fmt::Display for LatencyBound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.kind == LatencyKind::EndToEnd {
            write!(f, "reader ")?;
        }
        write!(f, "p{} < {}", (self.quantile * 1e6).round() / 1e4, show(self.nanos))
    }
}

impl ThroughputBound {
    fn parse(text: &str) -> Option<Self> {
        let amount = text.trim().strip_prefix("throughput")?.trim().strip_prefix('>')?;
        let amount = amount.trim_start_matches('=').trim();
        let amount = amount.strip_suffix("/s").unwrap_or(amount).replace(',', "");
        let bound = if amount.ends_with('B') {
            Self::BytesPerSecond(amount.parse::<ByteSize>().ok()?.as_u64() as f64)
        } else {
            Self::RecordsPerSecond(amount.trim().parse().ok()?)
        };
        Some(bound).filter(|bound| (f64::MIN_POSITIVE..f64::MAX).contains(&bound.per_second(1)))
    }

    /// The bound in records per second, for values of this size.
    pub fn per_second(self, record_bytes: usize) -> f64 {
        match self {
            Self::RecordsPerSecond(records) => records,
            Self::BytesPerSecond(bytes) => bytes / record_bytes as f64,
        }
    }

    /// Formats a rate in records per second in the unit of this bound.
    pub fn show(self, per_second: f64, record_bytes: usize) -> String {
        match self {
            Self::RecordsPerSecond(_) if per_second < 10.0 => {
                format!("{} records/s", with_two_digits(per_second))
            }
            Self::RecordsPerSecond(_) => format!("{} records/s", thousands(per_second)),
            Self::BytesPerSecond(_) => {
                format!("{} MB/s", with_two_digits(per_second * record_bytes as f64 / 1e6))
            }
        }
    }

    /// Rejects a steady load that is too low to meet this bound, even if this many benches send it.
    pub fn admit(self, scenario: &Scenario, benches: usize) -> Result<()> {
        let (Plan::Constant { per_second } | Plan::Poisson { per_second }) = scenario.schedule
        else {
            return Ok(());
        };
        let (offered, record_bytes) = (per_second * benches as f64, scenario.records.bytes);
        ensure!(
            offered >= RATE_HEADROOM * self.per_second(record_bytes),
            "{self} needs a load that is at least 2 % higher, but the load is only {}: raise --rate or \
             --size, or use --in-flight to send as fast as the broker answers",
            self.show(offered, record_bytes)
        );
        Ok(())
    }
}

impl fmt::Display for ThroughputBound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "throughput > {}", self.show(self.per_second(1), 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_objective_is_parsed_and_shown() {
        let expected =
            LatencyBound { kind: LatencyKind::Response, quantile: 0.99, nanos: 2_000_000 };
        assert_eq!("p99 < 2ms".parse(), Ok(Objective::Latency(expected)));
        assert_eq!(
            "reader p99 < 2ms".parse(),
            Ok(LatencyBound { kind: LatencyKind::EndToEnd, ..expected })
        );
        assert_eq!("p99.9<250 µs".parse::<LatencyBound>().unwrap().to_string(), "p99.9 < 250 µs");
        for wrong in ["p99", "99 < 2ms", "p99 < 2", "p100 < 1s", "p50 < 3 hours"] {
            assert!(wrong.parse::<Objective>().unwrap_err().contains("p99 < 2ms"), "{wrong}");
        }
    }

    #[test]
    fn throughput_objective_is_in_records_or_in_bytes_per_second() {
        for (text, shown, per_second) in [
            ("throughput > 1000", "throughput > 1,000 records/s", 1_000.0),
            ("throughput>=20,000/s", "throughput > 20,000 records/s", 20_000.0),
            ("throughput > 50 MB/s", "throughput > 50 MB/s", 500_000.0),
        ] {
            let Ok(Objective::Throughput(bound)) = text.parse() else { panic!("{text}") };
            assert_eq!((bound.to_string().as_str(), bound.per_second(100)), (shown, per_second));
        }
        for bound in ["< 1000", "> 0", "> -5", "> inf", "> NaN", "> 50M", "> 50Mb/s", ">"] {
            let error = format!("throughput {bound}").parse::<Objective>().unwrap_err();
            assert!(error.contains("throughput > 1000"), "{bound}");
        }
    }

    #[test]
    fn stall_of_the_machine_excuses_a_tail_but_no_median() {
        let machine = Machine { jitter_max_ns: 1_000, ..Machine::default() };
        let at = |quantile| LatencyBound { kind: LatencyKind::Response, quantile, nanos: 10 };
        assert!(at(0.99).is_within_noise(500, &machine));
        assert!(!at(0.5).is_within_noise(500, &machine));
    }
}
