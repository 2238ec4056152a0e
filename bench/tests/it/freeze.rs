//! The brokers are frozen for a second. Every open-loop scenario must show that second in its p99.9 and its maximum. A
//! closed loop does not show it, and its report must say that it has no latency.

use std::path::Path;

use serde_json::Value;

use crate::machine;
use crate::support::{bench, result, succeeds};

const SECOND: f64 = 1e9;

/// Runs a shipped scenario for three seconds, and freezes the brokers for the second one. Returns the result and the
/// output.
fn frozen(name: &str, folder: &Path) -> (Value, String) {
    let scenario: toml::Table = succeeds(&mut bench(&["scenarios", name])).parse().unwrap();
    let seconds = scenario["seconds"].as_integer().unwrap() as f64;
    let scale = (3.0 / seconds).to_string();
    let out = folder.join(name);
    let run = ["run", name, "--scale", &scale, "--floor-seconds", "0.05", "--freeze-at", "0.8"];
    let printed = succeeds(bench(&run).arg("--out").arg(&out));
    (result(&out), printed)
}

/// Number of records, and of those that took at least half a second.
fn slow(spread: &Value) -> (f64, f64) {
    let count = spread["count"].as_f64().unwrap();
    let points = spread["curve"].as_array().unwrap().iter();
    let quick = points
        .map(|point| (point[0].as_f64().unwrap(), point[1].as_f64().unwrap()))
        .filter(|(_, nanos)| *nanos < 0.5 * SECOND)
        .map(|(quantile, _)| quantile);
    (count, count * (1.0 - quick.fold(0.0, f64::max)))
}

#[test]
fn a_freeze_shows_in_every_open_loop_and_in_no_closed_loop() {
    let Some((_machine, folder)) = machine::alone() else { return };
    let names = succeeds(&mut bench(&["scenarios"]));
    let (mut open, mut closed) = (0, 0);
    for name in names.lines().filter_map(|line| line.split_whitespace().next()) {
        let (result, printed) = frozen(name, folder.path());
        let figures = &result["figures"];
        if result["is_open_loop"] == true {
            open += 1;
            let response = |at: &str| figures["response"][at].as_f64().unwrap() / SECOND;
            println!("{name}: p99.9 {:.2} s, max {:.2} s", response("p999"), response("max"));
            // The brokers also need time to elect leaders, and to catch up with the schedule: on a slow machine until
            // the end of the run. So there is only a lower bound.
            assert!(response("p999") >= 0.9, "{name}: p99.9 {}", response("p999"));
            assert!(response("max") >= 0.95, "{name}: max {}", response("max"));
            assert!(response("p999") <= response("max"), "{name}");
        } else {
            closed += 1;
            assert!(figures["response"].is_null(), "{name} reports a response time");
            // Only records in flight were delayed. On any host, a caller begins at most seven waits of half a second in
            // three seconds. The curve has ten points per nine, so this count is up to a quarter too high.
            let (count, slow) = slow(&figures["service"]);
            println!("{name}: {slow:.0} of {count:.0} records took half a second");
            let in_flight = result["scenario"]["schedule"]["in_flight"].as_f64().unwrap();
            assert!(
                slow <= 9.0 * in_flight,
                "{name}: {slow} of {count} records took half a second"
            );
            assert!(
                printed.contains("CLOSED LOOP") && printed.contains("is no latency"),
                "{printed}"
            );
            let page = folder.path().join(name).join("report.html");
            let page = std::fs::read_to_string(page).unwrap();
            assert!(page.contains("closed loop") && page.contains("is no latency"));
        }
    }
    assert!(open >= 9 && closed >= 1, "{open} open and {closed} closed loops");
}
