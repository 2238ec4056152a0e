//! The demo's two tables. No line is longer than 80 columns.

use corelog_protocol::Durability;
use corelog_rig::history::CheckResult;
use corelog_rig::report::thousands;
use corelog_rig::rounds::time;

use super::PER_SECOND;
use super::calm::{Compared, Figures, Latency};

/// Above this steal time, the results say more about the hypervisor than about the broker.
const STEAL_PERCENT_MAX: f64 = 3.0;

pub fn calm(figures: &Figures) -> String {
    let Figures { lone, scheduled, bytes_per_second: rate, steal_percent } = *figures;
    let row = |name: &str, first: &str, second: &str, remark: &str| {
        format!("   {name:<23}{first:>10}{second:>10}  {remark}").trim_end().to_owned()
    };
    let pair =
        |name: &str, lone: &str, scheduled: &str| format!("   {name:<23}{lone:>27}{scheduled:>27}");
    let latency = |name, side, baseline| {
        let [lone, scheduled] = [lone, scheduled].map(|load| latency_cells(load, side, baseline));
        pair(name, &lone, &scheduled)
    };
    let throughput = |name, bytes: f64, bytes_max: f64| {
        let remark = format!("{:.0} % of the disk", bytes * 100.0 / bytes_max);
        row(name, &thousands(bytes / 1e6), &thousands(bytes / 1024.0), &remark)
    };
    let disk = thousands(rate.baseline_of_one / 1e6);
    let heads = cells("median", "p99", "ratio");
    let title = |text: &str| format!("{:-^23}", format!(" {text} "));
    let mut lines = vec![
        pair("", &title("one at a time"), &title(&format!("{} a second", thousands(PER_SECOND)))),
        pair("Single records of 100 B", &heads, &heads),
        latency("  1 bare server", |all| all.baseline_of_one, |all| all.baseline_of_one),
        latency("  1 broker, one core", |all| all.one, |all| all.baseline_of_one),
        latency("  3 bare servers", |all| all.baseline_of_three, |all| all.baseline_of_three),
        latency("  3 brokers, one disk", |all| all.three, |all| all.baseline_of_three),
        row("Highest rate, 1 KiB", "MB/s", "records/s", ""),
        row("  the disk alone", &disk, "", ""),
        throughput("  1 broker, one core", rate.one, rate.baseline_of_one),
        throughput("  3 brokers, one disk", rate.three, rate.baseline_of_three) + " for 3 replicas",
    ];
    if steal_percent > STEAL_PERCENT_MAX {
        lines.push(format!(
            "   NOISY: other virtual machines took {steal_percent:.0} % of the processors."
        ));
    }
    lines.join("\n")
}

/// Formats one side's median and p99, and the ratio of its median to the median of its baseline.
fn latency_cells(
    latency: Latency,
    side: fn(Compared) -> f64,
    baseline: fn(Compared) -> f64,
) -> String {
    let median = side(latency.p50_nanos);
    if median == 0.0 {
        return "no answer in time".to_owned();
    }
    let ratio = match median / baseline(latency.p50_nanos) {
        ratio @ ..10.0 => format!("{ratio:.1} x"),
        ratio @ ..9_999.0 => format!("{ratio:.0} x"),
        _ => "-".to_owned(),
    };
    cells(&time(median), &time(side(latency.p99_nanos)), &ratio)
}

fn cells(median: &str, p99: &str, ratio: &str) -> String {
    format!("{median:>10}{p99:>10}{ratio:>7}")
}

/// The result of a run without anomalies.
pub fn proof(result: &CheckResult) -> String {
    let row = |level: &str, sent: &str, acknowledged: &str, lost: &str, promise: &str| {
        format!("   {level:<15}{sent:>8}{acknowledged:>14}{lost:>7}  {promise}")
    };
    let count = |count: u64| thousands(count as f64);
    let mut lines = vec![row("level", "sent", "acknowledged", "lost", "promise")];
    for level in Durability::ALL.into_iter().rev() {
        let counts = result.counts(level);
        let (acknowledged, lost) = match level.is_acknowledged() {
            true => (count(counts.acknowledged), count(counts.lost)),
            false => ("-".to_owned(), "-".to_owned()),
        };
        lines.push(row(level.name(), &count(counts.sent), &acknowledged, &lost, promise(level)));
    }
    lines.push(format!(
        "Proved: all {} records acknowledged at quorum_durable were read back,\n\
         byte for byte, each once, in order and at its offset.",
        count(result.counts(Durability::QuorumDurable).acknowledged)
    ));
    lines.join("\n")
}

fn promise(level: Durability) -> &'static str {
    match level {
        Durability::QuorumDurable => "no loss; the default",
        Durability::QuorumMemory => "may be lost in a crash",
        Durability::LeaderDurable | Durability::LeaderMemory => "may be lost with the leader",
        Durability::None => "the producer gets no answer",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brokers_are_compared_with_the_baseline_and_the_disk() {
        let compared = |baseline_of_one, one, baseline_of_three, three| Compared {
            baseline_of_one,
            one,
            baseline_of_three,
            three,
        };
        let text = calm(&Figures {
            lone: Latency {
                p50_nanos: compared(200e3, 260e3, 400e3, 12e6),
                p99_nanos: compared(400e3, 900e3, 800e3, 130e6),
            },
            scheduled: Latency {
                p50_nanos: compared(250e3, 500e6, 500e3, 0.0),
                p99_nanos: compared(400e3, 700e6, 800e3, 0.0),
            },
            bytes_per_second: compared(2048e6, 1024e6, 2048e6 / 3.0, 512e6),
            steal_percent: 12.0,
        });
        let lines: Vec<_> = text.lines().collect();
        assert!(lines[3].ends_with("260 µs    900 µs  1.3 x 500.00 ms 700.00 ms 2000 x"), "{text}");
        assert!(lines[5].contains("12.00 ms 130.00 ms   30 x"), "{text}");
        assert!(lines[5].ends_with("no answer in time"), "{text}");
        assert!(lines[8].ends_with("1,024 1,000,000  50 % of the disk"), "{text}");
        assert!(lines[9].ends_with("512   500,000  75 % of the disk for 3 replicas"), "{text}");
        assert!(lines[10].contains("NOISY") && lines[10].contains("12 %"), "{text}");
        assert!(lines.iter().all(|line| line.chars().count() <= 80), "{text}");
    }
}
