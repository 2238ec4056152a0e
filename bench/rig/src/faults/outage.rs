//! Measures outages. An outage is the longest time that a partition goes without an acknowledgment around a fault.

use std::time::Duration;

use crate::latency::show;

/// How many of the longest outages a summary lists.
const WORST: usize = 3;

/// Outages are measured for this long after a fault, in ns.
const WINDOW: u64 = 10_000_000_000;

/// A period in which a partition acknowledged no record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Outage {
    pub length: Duration,
    /// Number of the fault.
    pub fault: usize,
    /// Time from the fault to the last acknowledgment before the outage, or 0 if that acknowledgment came before the
    /// fault.
    pub after: Duration,
}

/// Finds the longest outage after a fault. `times` holds the acknowledgment times in ascending order. `from` is the
/// start of this fault, and `until` is the start of the next. All times are in ns. Returns `None` if nothing was
/// acknowledged before the fault.
pub fn longest(fault: usize, times: &[u64], from: u64, until: u64) -> Option<Outage> {
    let until = until.min(from + WINDOW);
    let first = times.partition_point(|at| *at < from).checked_sub(1)?;
    let (mut longest, mut begin) = (0, from);
    for pair in times[first..].windows(2) {
        if pair[0] >= until {
            break;
        }
        // Any later outage belongs to the next fault.
        let length = pair[1].min(until) - pair[0];
        if length > longest {
            (longest, begin) = (length, pair[0]);
        }
    }
    // Nothing was acknowledged after the fault.
    if times.last().is_none_or(|last| *last < from) {
        (longest, begin) = (until - from, from);
    }
    let after = Duration::from_nanos(begin.saturating_sub(from));
    Some(Outage { length: Duration::from_nanos(longest), fault, after })
}

/// Formats p50, p99 and maximum. Also lists the faults that caused the longest outages, so that those faults can be
/// found in the logs.
pub fn summary(gaps: &mut [Outage]) -> String {
    gaps.sort_unstable();
    let at = |percent: usize| {
        let last = gaps.len().saturating_sub(1);
        let gap = gaps.get((gaps.len() * percent / 100).min(last));
        gap.map_or("-".into(), |gap| show(gap.length.as_nanos() as u64))
    };
    let mut worst: Vec<&Outage> = Vec::new();
    for gap in gaps.iter().rev() {
        if worst.len() < WORST && !worst.iter().any(|known| known.fault == gap.fault) {
            worst.push(gap);
        }
    }
    let place = |gap: &&Outage| format!("{} + {:.1} s", gap.fault, gap.after.as_secs_f64());
    let worst: Vec<String> = worst.iter().map(place).collect();
    let (p50, p99, most, worst) = (at(50), at(99), at(100), worst.join(", "));
    format!("p50 {p50}, p99 {p99}, max {most} ({} measured; worst: {worst})", gaps.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn a_summary_names_the_faults_with_the_longest_outages() {
        let ms = Duration::from_millis;
        let gaps = [(9, 4, 0), (10, 4, 210), (2, 1, 0), (30, 7, 20), (3, 2, 4_000)];
        let mut gaps = gaps.map(|(length, fault, after)| Outage {
            length: ms(length),
            fault,
            after: ms(after),
        });
        assert_eq!(
            summary(&mut gaps),
            "p50 9.00 ms, p99 30.00 ms, max 30.00 ms (5 measured; worst: 7 + 0.0 s, 4 + 0.2 s, 2 + 4.0 s)"
        );
    }

    #[test]
    fn an_outage_is_the_longest_gap_that_overlaps_or_follows_the_fault() {
        let times = [1, 2, 3, 8, 9, 11].map(|at| at * SECOND);
        let found = |from, until| longest(1, &times, from, until);
        let gap = |from, until| found(from, until).map(|gap| gap.length.as_secs());
        assert_eq!(gap(3 * SECOND + 5, 20 * SECOND), Some(5));
        assert_eq!(found(3 * SECOND + 5, 20 * SECOND).map(|gap| gap.after), Some(Duration::ZERO));
        assert_eq!(found(2 * SECOND, 20 * SECOND).map(|gap| gap.after.as_secs()), Some(1));
        assert_eq!(gap(8 * SECOND + 5, 20 * SECOND), Some(2));
        assert_eq!(gap(8 * SECOND + 5, 9 * SECOND), Some(1));
        assert_eq!(gap(2 * SECOND, 4 * SECOND), Some(1), "the rest belongs to the next fault");
        assert_eq!(gap(0, 20 * SECOND), None, "never served before");
        assert_eq!(gap(12 * SECOND, 15 * SECOND), Some(3), "never served again");
    }
}
