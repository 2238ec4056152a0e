//! The state of the machine during a measurement. Every result is reported together with these conditions, because with
//! 10 % steal time, any system has tail latencies of tens of milliseconds.

use std::fmt;

use crate::os;

/// Measures the conditions between its start and its stop.
pub struct Watch {
    start: Ticks,
}

#[derive(Clone, Copy, Default)]
struct Ticks {
    total: u64,
    idle: u64,
    stolen: u64,
}

/// The state of the machine during a measurement.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// Share of total CPU time that the hypervisor spent on other virtual machines.
    pub steal_percent: f64,
    /// Share of time in which the CPUs were busy with any program.
    pub busy_percent: f64,
    /// The load average over the last minute.
    pub load: f64,
}

impl Watch {
    pub fn start() -> Self {
        Self { start: read_ticks() }
    }

    pub fn stop(&self) -> Conditions {
        let end = read_ticks();
        let total = (end.total - self.start.total).max(1) as f64;
        let stolen = (end.stolen - self.start.stolen) as f64;
        let idle = (end.idle - self.start.idle) as f64;
        Conditions {
            steal_percent: stolen * 100.0 / total,
            busy_percent: (total - idle - stolen) * 100.0 / total,
            load: load_average(),
        }
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { steal_percent, busy_percent, load } = self;
        write!(f, "steal {steal_percent:.1} %, processors busy {busy_percent:.0} %, load {load:.2}")
    }
}

fn read_ticks() -> Ticks {
    let text = os::fact("/proc/stat");
    let Some(line) = text.lines().next() else { return Ticks::default() };
    // user nice system idle iowait irq softirq steal (guest times are part of user and nice)
    let numbers: Vec<u64> =
        line.split_whitespace().skip(1).take(8).map(|word| word.parse().unwrap_or(0)).collect();
    let at = |index: usize| numbers.get(index).copied().unwrap_or(0);
    Ticks { total: numbers.iter().sum(), idle: at(3) + at(4), stolen: at(7) }
}

fn load_average() -> f64 {
    let text = os::fact("/proc/loadavg");
    text.split_whitespace().next().and_then(|word| word.parse().ok()).unwrap_or(0.0)
}

/// A one-line description of the machine: CPUs, kernel and I/O backend.
pub fn machine() -> String {
    let kernel = os::fact("/proc/sys/kernel/osrelease");
    let model = os::field("/proc/cpuinfo", "model name").unwrap_or("unknown processor".into());
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    format!("{processors} x {model}, Linux {kernel}, I/O by {}", crate::brokers::io::backend())
}
