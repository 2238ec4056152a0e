//! The demo's two tables. No line is longer than 80 columns.

use corelog_protocol::Durability;
use corelog_rig::history::CheckResult;
use corelog_rig::report::thousands;
use corelog_rig::rounds::time;

use super::calm::Figures;

/// Above this, the figures say more about the hypervisor than about the broker.
const STEAL_PERCENT_MAX: f64 = 3.0;

pub fn calm(figures: &Figures) -> String {
    let Figures { p50_nanos: p50, p99_nanos: p99, bytes_per_second: rate, steal_percent } =
        *figures;
    let row = |name: &str, first: &str, second: &str, remark: &str| {
        format!("   {name:<32}{first:>9}{second:>11}  {remark}").trim_end().to_owned()
    };
    let latency = |name, median: f64, tail| {
        let remark = format!("{:.1} x the floor", median / p50.machine);
        row(name, &time(median), &time(tail), &remark)
    };
    let throughput = |name, bytes: f64| {
        let remark = format!("{:.0} % of the disk", bytes * 100.0 / rate.machine);
        row(name, &thousands(bytes / 1e6), &thousands(bytes / 1024.0), &remark)
    };
    let disk = thousands(rate.machine / 1e6);
    let mut lines = vec![
        row("One record of 100 B at a time", "median", "p99", ""),
        row("  floor: round trip and flush", &time(p50.machine), &time(p99.machine), ""),
        latency("  one broker", p50.one, p99.one),
        latency("  three brokers on one disk", p50.three, p99.three),
        row("Highest rate, records of 1 KiB", "MB/s", "records/s", ""),
        row("  the disk alone", &disk, "", ""),
        throughput("  one broker, on one core", rate.one),
        throughput("  three brokers on one disk", rate.three),
        "   Three brokers write and flush every record three times, here on one disk.".to_owned(),
    ];
    if steal_percent > STEAL_PERCENT_MAX {
        lines.push(format!(
            "   DISTURBED: other virtual machines took {steal_percent:.0} % of the processors."
        ));
    }
    lines.join("\n")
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
    use crate::demo::calm::Compared;

    #[test]
    fn brokers_are_compared_with_the_floor_and_the_disk() {
        let text = calm(&Figures {
            p50_nanos: Compared { machine: 200e3, one: 260e3, three: 12e6 },
            p99_nanos: Compared { machine: 400e3, one: 900e3, three: 130e6 },
            bytes_per_second: Compared { machine: 2048e6, one: 1024e6, three: 512e6 },
            steal_percent: 12.0,
        });
        let lines: Vec<_> = text.lines().collect();
        assert!(lines[2].ends_with("260 µs     900 µs  1.3 x the floor"), "{text}");
        assert!(lines[3].ends_with("12.00 ms  130.00 ms  60.0 x the floor"), "{text}");
        assert!(lines[6].ends_with("1,024  1,000,000  50 % of the disk"), "{text}");
        assert!(lines[7].ends_with("512    500,000  25 % of the disk"), "{text}");
        assert!(lines[9].contains("DISTURBED") && lines[9].contains("12 %"), "{text}");
    }
}
