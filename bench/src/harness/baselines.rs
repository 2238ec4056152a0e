//! The baseline, which is measured just before a run: the bare loop's performance under the same load, which reports and
//! the gate compare the run with, and the speed of the disk and of loopback for reference.

use anyhow::{Result, ensure};
use corelog_broker::IoBackend;
use corelog_rig::baseline;
use corelog_rig::baseline::{Mode, Options};
use corelog_rig::latency::{Latencies, Quantiles};
use corelog_rig::load::{Pace, Shape};
use corelog_rig::scenario::Scenario;
use corelog_rig::schedule::Plan;
use serde::{Deserialize, Serialize};

use super::target::Session;

/// Limit on the bare loop's requests in flight. The loop writes all its requests before it reads a response, so if the
/// responses filled the socket buffers, both ends would deadlock.
const IN_FLIGHT_MAX: usize = 16_384;

/// A bare loop is overloaded if it ends further behind its schedule than both of these. A stall of the host that
/// happens to come at the end is usually shorter.
const LAG_SECONDS_MAX: f64 = 0.1;
const LAG_SHARE_MAX: f64 = 0.02;

/// The baseline measurements. Times are in nanoseconds, and rates in bytes per second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Baseline {
    /// Latency of writing and fsyncing one block.
    pub commit: Quantiles,
    pub sequential_write: f64,
    /// Round trip over loopback.
    pub round_trip: Quantiles,
    /// The bare loop under the scenario's load.
    pub same_load: BareLoop,
    /// A second measurement of [`Self::same_load`], which is taken only if the run would otherwise fail an objective.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_run: Option<BareLoop>,
    /// True if the brokers ran on other machines, whose disks and CPUs this baseline says nothing about.
    #[serde(default)]
    pub is_remote: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BareLoop {
    /// Description of the load, for the report.
    pub load: String,
    pub per_second: f64,
    pub latency: Quantiles,
    /// Pairs of quantile and latency in ns.
    pub curve: Vec<(f64, u64)>,
    /// True if the bare loop fell behind the schedule. It sends one record per batch, so at high rates it can be slower
    /// than a broker whose clients send larger batches.
    #[serde(default)]
    pub is_overloaded: bool,
}

impl Baseline {
    /// The measurements that show what the brokers' machine can do under the run's load.
    fn evidence(&self) -> impl Iterator<Item = &BareLoop> {
        let all = std::iter::once(&self.same_load).chain(&self.after_run);
        all.filter(|bare| !self.is_remote && !bare.is_overloaded)
    }

    /// The highest latency, in ns, that the bare loop had at this quantile. `None` if no measurement is valid.
    pub fn worst_latency(&self, quantile: f64) -> Option<u64> {
        let at_quantile = |bare: &BareLoop| {
            // The tolerance covers the rounding of the curve's quantiles.
            bare.curve.iter().rfind(|(at, _)| *at <= quantile + 1e-9).map(|(_, nanos)| *nanos)
        };
        self.evidence().filter_map(at_quantile).max()
    }

    /// The lowest throughput that the bare loop had. `None` if no measurement is valid.
    pub fn worst_per_second(&self) -> Option<f64> {
        self.evidence().map(|bare| bare.per_second).reduce(f64::min)
    }
}

/// `seconds` is the length of each measurement.
pub fn measure(scenario: &Scenario, session: &Session, seconds: f64) -> Result<Baseline> {
    ensure!(
        (0.001..=3_600.0).contains(&seconds),
        "--baseline-seconds is {seconds}: choose a value from 0.001 to 3600"
    );

    // Create a driver only to validate the addresses and client settings before the slow measurements.
    session.driver(scenario)?;

    // The broker is idle during these measurements. Ctrl-C takes effect between the long measurements.
    let folder = session.folder();
    let options = options(scenario, session, seconds);
    let device = baseline::disk::run(folder, &options)?;
    session.check_interrupt()?;

    let same_load = bare_loop(scenario, session, seconds)?;
    session.check_interrupt()?;

    let best = device.bandwidth.iter().map(|(_, rate)| *rate).fold(0.0, f64::max);
    Ok(Baseline {
        commit: device.commit.summary(),
        sequential_write: best,
        round_trip: baseline::round_trip(&options)?.summary(),
        same_load,
        after_run: None,
        is_remote: !session.is_local(),
    })
}

/// Measures only the bare loop under the scenario's load, for this many seconds.
pub fn bare_loop(scenario: &Scenario, session: &Session, seconds: f64) -> Result<BareLoop> {
    let (shape, mode) = (shape(scenario), mode(scenario));
    let options = options(scenario, session, seconds);
    let loaded = baseline::run_loop(session.folder(), mode, &shape, &options)?;

    let per_second = loaded.records_per_second();
    let is_overloaded = match shape.pace {
        Pace::PerSecond(offered) => {
            // Allow for one record that is still in flight, which at a low rate would otherwise look like a long lag.
            let lag_seconds = seconds - (loaded.records + 1) as f64 / offered;
            lag_seconds > LAG_SECONDS_MAX.max(LAG_SHARE_MAX * seconds)
        }
        Pace::InFlight(_) => false,
    };
    Ok(BareLoop {
        load: describe(&shape, mode, options.replicas),
        per_second,
        latency: loaded.latencies.summary(),
        curve: curve(&loaded.latencies),
        is_overloaded,
    })
}

fn options(scenario: &Scenario, session: &Session, seconds: f64) -> Options {
    let mut options = Options::seconds(seconds);
    options.file_bytes = 64 << 20;
    // Only a quorum acknowledgment waits for followers, so the other durability levels keep a single replica.
    if scenario.records.level.is_quorum() {
        options.replicas = scenario.broker.replicas();
    }
    // A scenario may configure its brokers to use threads even though the host has io_uring.
    if session.io_backend == Some(IoBackend::Threads) {
        options.backend = IoBackend::Threads;
    }
    options
}

fn mode(scenario: &Scenario) -> Mode {
    if scenario.records.level.is_durable() { Mode::Durable } else { Mode::Memory }
}

/// Translates the scenario's load for the bare loop. A varying schedule is replaced by its base rate, and a trace by
/// its mean rate.
fn shape(scenario: &Scenario) -> Shape {
    let pace = match &scenario.schedule {
        Plan::Closed { in_flight } => Pace::InFlight((*in_flight as usize).clamp(1, IN_FLIGHT_MAX)),
        Plan::Constant { per_second }
        | Plan::Poisson { per_second }
        | Plan::Spike { per_second, .. }
        | Plan::Step { from_per_second: per_second, .. } => Pace::PerSecond(*per_second),
        Plan::Trace { .. } => Pace::PerSecond(scenario.trace.len() as f64 / scenario.seconds),
    };
    Shape {
        name: "the same load",
        connections: match pace {
            Pace::InFlight(_) => 1,
            Pace::PerSecond(_) => scenario.records.clients() as usize,
        },
        pace,
        records_per_batch: 1,
        record_bytes: scenario.records.bytes,
    }
}

fn describe(shape: &Shape, mode: Mode, replicas: usize) -> String {
    let pace = match shape.pace {
        Pace::InFlight(depth) => format!("{depth} in flight"),
        Pace::PerSecond(rate) => format!("{rate:.0}/s"),
    };
    let quorum = match replicas {
        1 => String::new(),
        _ => format!(" on a majority of {replicas} replicas"),
    };
    format!("{pace} of {} B, one per batch, {mode}{quorum}", shape.record_bytes)
}

/// Returns pairs of quantile and latency, for a series of quantiles that approach 1.
pub fn curve(latencies: &Latencies) -> Vec<(f64, u64)> {
    let count = latencies.count();
    let mut points: Vec<(f64, u64)> = (0..=100)
        .map(|tenth| 1.0 - 10_f64.powf(-f64::from(tenth) / 10.0))
        .take_while(|at| count > 0 && (1.0 - at) * count as f64 >= 1.0)
        .map(|at| (at, latencies.at(at)))
        .collect();
    if count > 0 {
        points.push((1.0, latencies.summary().max));
    }
    points
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_loop_follows_a_closed_load_only_up_to_its_limit() {
        let pace = |in_flight| shape(&Scenario::new(Plan::Closed { in_flight }, 1.0)).pace;
        assert_eq!(pace(8_000), Pace::InFlight(8_000));
        assert_eq!(pace(1_000_000), Pace::InFlight(IN_FLIGHT_MAX));
    }
}
