//! Monitors the machine during a run, to detect whether the machine was noisy and whether the bench itself was the
//! bottleneck.

use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::Run;
use super::jitter::Jitter;
use crate::conditions::Watch;
use crate::latency::show;
use crate::os;
use crate::scenario::Bounds;

/// Kernel threads and interrupts also work for the run, but their time is not accounted to any process. This estimates
/// that time as a fraction of the processes' CPU time.
const KERNEL_SHARE: f64 = 0.25;
/// Once a run uses this percentage of its CPUs, its own threads start to delay each other.
const OWN_DELAY_PERCENT: f64 = 25.0;
const SATURATED_PERCENT: f64 = 90.0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Machine {
    pub steal_percent: f64,
    pub busy_percent: f64,
    /// CPU time of other programs. Unknown if the bench did not start the brokers.
    pub others_percent: Option<f64>,
    /// CPU time of the bench, as a share of the cores that it may use.
    pub bench_percent: f64,
    /// CPU time of the bench's busiest thread, as a share of one core. The value is 0 if the senders spin.
    pub busiest_thread_percent: f64,
    pub load: f64,
    pub jitter_p99_ns: u64,
    pub jitter_max_ns: u64,
}

impl Machine {
    /// Measures from the first record until shortly before sending ends, so that all of the run's threads still exist
    /// at the end. `broker_seconds` returns the brokers' CPU time so far, if the bench started the brokers.
    pub(super) fn watch(run: &Run<'_>, broker_seconds: impl Fn() -> Option<f64>) -> Self {
        run.await_start();
        let begin = Instant::now();
        let watch = Watch::start();
        let jitter = Jitter::start();
        let bench_before = os::cpu_seconds();
        let brokers_before = broker_seconds();
        let threads_before = os::cpu_seconds_by_thread();

        run.lasts_until(run.scenario.seconds - 0.02);

        let percent_per_second = 100.0 / begin.elapsed().as_secs_f64();
        let conditions = watch.stop();
        let bench = os::cpu_seconds() - bench_before;
        let brokers = broker_seconds().zip(brokers_before).map(|(after, before)| after - before);
        let threads = os::cpu_seconds_by_thread().into_iter();
        let threads = threads.map(|(id, after)| after - threads_before.get(&id).unwrap_or(&0.0));
        let jitter = jitter.stop();

        let others_percent = brokers.map(|brokers| {
            let own_percent = (bench + brokers) * percent_per_second / os::processors() as f64;
            (conditions.busy_percent - own_percent * (1.0 + KERNEL_SHARE)).max(0.0)
        });
        let busiest =
            if run.scenario.records.spin_us > 0 { 0.0 } else { threads.fold(0.0, f64::max) };
        Self {
            steal_percent: conditions.steal_percent,
            busy_percent: conditions.busy_percent,
            others_percent,
            bench_percent: bench * percent_per_second
                / corelog_tuning::allowed_cores().len().max(1) as f64,
            busiest_thread_percent: busiest * percent_per_second,
            load: conditions.load,
            jitter_p99_ns: jitter.p99,
            jitter_max_ns: jitter.max,
        }
    }

    /// Describes the first bound that the machine has exceeded.
    pub fn disturbance(&self, bounds: &Bounds) -> Option<String> {
        if self.steal_percent > bounds.steal_percent {
            return Some(format!("steal {:.1} %", self.steal_percent));
        }
        if let Some(percent) =
            self.others_percent.filter(|percent| *percent > bounds.others_percent)
        {
            return Some(format!("other programs {percent:.0} %"));
        }
        let is_late = self.jitter_p99_ns > bounds.jitter_us * 1_000 && !self.delays_itself();
        is_late.then(|| format!("wake-ups {} late", show(self.jitter_p99_ns)))
    }

    /// Whether the run's own load explains late wake-ups.
    pub fn delays_itself(&self) -> bool {
        let with_brokers = self.others_percent.map_or(0.0, |others| self.busy_percent - others);
        self.bench_percent.max(with_brokers) >= OWN_DELAY_PERCENT
    }

    /// If the bench itself was saturated, returns a message that says so and suggests a fix.
    pub fn bench_limit(&self) -> Option<String> {
        let cause = if self.busiest_thread_percent == 0.0 {
            // Spinning senders are busy by design.
            return None;
        } else if self.bench_percent >= SATURATED_PERCENT {
            format!(
                "its cores were {:.0} % busy. Give it more cores, or more machines",
                self.bench_percent.min(100.0)
            )
        } else if self.busiest_thread_percent >= SATURATED_PERCENT {
            format!(
                "one of its threads was {:.0} % busy. Raise --threads, or start several benches",
                self.busiest_thread_percent.min(100.0)
            )
        } else {
            return None;
        };
        Some(format!("The bench itself was at its limit: {cause}."))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_wake_ups_are_a_disturbance_only_if_the_run_has_not_caused_them() {
        let late = Machine { jitter_p99_ns: 5_000_000, ..Machine::default() };
        let busy_bench = Machine { bench_percent: 95.0, busiest_thread_percent: 40.0, ..late };
        let busy_brokers = Machine { busy_percent: 80.0, others_percent: Some(0.0), ..late };
        let is_noisy = |machine: Machine| machine.disturbance(&Bounds::default()).is_some();

        assert_eq!([late, busy_bench, busy_brokers].map(is_noisy), [true, false, false]);
        assert!(busy_bench.bench_limit().is_some() && busy_brokers.bench_limit().is_none());
    }
}
