//! The demo's output: a table of latencies, the outages, and whether everything was proved.

use std::time::Duration;

use corelog_protocol::Durability;

use super::RECORD_BYTES;
use super::faults::{Events, Kill};
use crate::history::{CheckResult, History};
use crate::latency::Latencies;
use crate::load::Outcome;
use crate::report::{Table, thousands};

/// Latencies by level, and of the floor.
pub fn table(
    history: &History,
    events: &Events,
    floors: &[(&str, Outcome)],
    load: Duration,
) -> Table {
    let mut table = Table::new("level | messages | MB/s | p50 | p99 | p99.9 | max");
    let mut row = |name: &str, count: u64, megabytes: f64, latencies: &Latencies| {
        let [p50, p99, p999, max] = latencies.summary().cells();
        let megabytes = format!("{megabytes:.2}");
        table.row([name.into(), thousands(count as f64), megabytes, p50, p99, p999, max]);
    };
    for level in Durability::ALL.into_iter().filter(|level| level.is_acknowledged()) {
        let mut latencies = Latencies::default();
        let mut count = 0;
        for (_, due, at) in history.acknowledgments(level) {
            count += 1;
            let is_hit = |outage: &std::ops::Range<u64>| at >= outage.start && due <= outage.end;
            if !events.outages.iter().any(is_hit) {
                latencies.record_nanos(at.saturating_sub(due));
            }
        }
        let megabytes = (count * RECORD_BYTES as u64) as f64 / load.as_secs_f64() / 1e6;
        row(level.name(), count, megabytes, &latencies);
    }
    for (name, floor) in floors {
        row(name, floor.batches, floor.megabytes_per_second(), &floor.latencies);
    }
    table
}

/// Returns whether everything was proved.
pub fn report(result: &CheckResult, failures: &[String], events: &Events) -> bool {
    let Events { first, catch_up, second, restart, forwarded, .. } = events;
    let outage = |kill: &Kill| format!("{} ms", kill.outage.as_millis());
    println!(
        "\nKilled broker {}, which led the busiest lane and {} partitions: their producers waited {} at most. It came back and had \
         caught up in {} ms. Then killed broker {} ({}), so that nothing could be acknowledged without the one that came back. Then \
         killed all at once: every partition acknowledged again {} ms after the start.",
        first.broker,
        first.led,
        outage(first),
        catch_up.as_millis(),
        second.broker,
        outage(second),
        restart.as_millis(),
    );
    let is_clean = crate::faults::report(result, failures);
    if *forwarded != 0 {
        println!("\nFAILED: {forwarded} requests reached the wrong core.");
    }
    if !is_clean || *forwarded != 0 {
        return false;
    }
    println!(
        "\nProved: all {} records acknowledged at quorum_durable were read back, byte for byte, each once, in order and at its offset, \
         across the loss of each of two brokers and a hard stop of all three. No request reached the wrong core.",
        thousands(result.counts(Durability::QuorumDurable).acknowledged as f64),
    );
    true
}
