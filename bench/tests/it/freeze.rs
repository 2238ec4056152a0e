//! Freezes the brokers for one second. Every open-loop scenario must show the freeze in its p99.9 and maximum latency.
//! A closed loop hides the freeze, so its report must state that it has no latency figure.

use std::path::Path;

use serde_json::Value;

use crate::machine;
use crate::support::{bench, result, succeeds};

const SECOND: f64 = 1e9;

/// Runs a bundled scenario for three seconds, with the brokers frozen from 1 s to 2 s. Returns the result and the
/// output.
fn frozen(name: &str, folder: &Path) -> (Value, String) {
    let scenario: toml::Table = succeeds(&mut bench(&["scenarios", name])).parse().unwrap();
    let seconds = scenario["seconds"].as_integer().unwrap() as f64;
    let scale = (3.0 / seconds).to_string();
    let out = folder.join(name);
    let run = ["run", name, "--scale", &scale, "--baseline-seconds", "0.05", "--freeze-at", "0.8"];
    let printed = succeeds(bench(&run).arg("--out").arg(&out));
    (result(&out), printed)
}

/// Returns the total number of records, and the number that took at least half a second.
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
    let Some((_machine, folder)) = machine::shared() else { return };
    let names = succeeds(&mut bench(&["scenarios"]));
    let (mut open, mut closed) = (0, 0);
    for name in names.lines().filter_map(|line| line.split_whitespace().next()) {
        if name == "iops-limit" && !crate::disks::can_be_limited() {
            continue;
        }
        let (result, printed) = frozen(name, folder.path());
        let figures = &result["figures"];
        if result["is_open_loop"] == true {
            open += 1;
            let response = |at: &str| figures["response"][at].as_f64().unwrap() / SECOND;
            println!("{name}: p99.9 {:.2} s, max {:.2} s", response("p999"), response("max"));
            // The brokers also need time to elect leaders and to catch up with the schedule, which on a slow machine
            // lasts until the end of the run. So only a lower bound can be checked.
            assert!(response("p999") >= 0.9, "{name}: p99.9 {}", response("p999"));
            assert!(response("max") >= 0.95, "{name}: max {}", response("max"));
            assert!(response("p999") <= response("max"), "{name}");
        } else {
            closed += 1;
            assert!(figures["response"].is_null(), "{name} reports a response time");
            // Only in-flight records were delayed. On any host, a caller can start at most seven half-second waits in
            // three seconds. The percentile curve has ten points per "nine" (90 %, 99 %, ...), so this count may be up
            // to a quarter too high.
            let (count, slow) = slow(&figures["service"]);
            println!("{name}: {slow:.0} of {count:.0} records took half a second");
            let in_flight = result["scenario"]["schedule"]["in_flight"].as_f64().unwrap();
            assert!(
                slow <= 9.0 * in_flight,
                "{name}: {slow} of {count} records took half a second"
            );
            assert!(
                printed.contains("CLOSED LOOP") && printed.contains("is not latency"),
                "{printed}"
            );
            let page = folder.path().join(name).join("report.html");
            let page = std::fs::read_to_string(page).unwrap();
            assert!(page.contains("closed loop") && page.contains("is not latency"));
        }
    }
    assert!(open >= 9 && closed >= 1, "{open} open and {closed} closed loops");
}
