//! Detects whether other programs or other guests used the CPUs during the probe.

use std::fs;

/// Fraction of total CPU time that other programs may use without triggering a warning.
const SHARE_MAX: f64 = 0.1;

/// Totals across all CPUs since boot, in clock ticks.
#[derive(Clone, Copy)]
pub struct ProcessorTimes {
    total: u64,
    /// User time and steal time. System time is excluded, since the kernel's threads also work for the probe.
    used: u64,
    /// User time of this process, and of its children that have exited.
    own: u64,
}

impl ProcessorTimes {
    pub fn read() -> Option<Self> {
        let (host, own) =
            (fs::read_to_string("/proc/stat").ok()?, fs::read_to_string("/proc/self/stat").ok()?);
        let number = |text: &str, at: usize| text.split_whitespace().nth(at)?.parse::<u64>().ok();
        // The line is: cpu user nice system idle iowait irq softirq steal.
        let total = (1..=8).map(|at| number(&host, at)).sum::<Option<u64>>()?;
        let used = number(&host, 1)? + number(&host, 2)? + number(&host, 8)?;
        // After the program name, `utime` and `cutime` are fields 11 and 13, counted from 0.
        let (_, fields) = own.rsplit_once(')')?;
        Some(Self { total, used, own: number(fields, 11)? + number(fields, 13)? })
    }

    pub fn disturbance_since(self, before: Self) -> Option<String> {
        let own = self.own.saturating_sub(before.own);
        let others = self.used.saturating_sub(before.used).saturating_sub(own);
        let share = others as f64 / self.total.saturating_sub(before.total).max(1) as f64;
        (share > SHARE_MAX)
            .then(|| format!("other programs used {:.0} % of the processors", share * 100.0))
    }
}
