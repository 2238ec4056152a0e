//! Counts the verdicts of `compare` for a broker against itself, and against one that is frozen intermittently. The
//! counts depend on the host's noise, so they are only printed: pass `--nocapture`. The tests of the rig's `verdict`
//! check the statistics on recorded samples.
//!
//! Twenty attempts take about fifteen minutes. Set `CORELOG_TRIES=3` to run only three.

mod support;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::thread::sleep;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use support::{NO_BOUNDS, bench, words};

/// Returns `compare.json`. B's broker is frozen for 5 % of the time, for `stall` at a time.
fn compare(folder: &Path, stall: Option<Duration>) -> Value {
    let scenario = folder.join("unbounded.toml");
    let text = [include_str!("../scenarios/single-durable.toml"), NO_BOUNDS].concat();
    std::fs::write(&scenario, text).unwrap();

    let mut command = bench(&words("compare own own --rounds 20 --seconds 0.4 --scenario"));
    let mut child =
        command.arg(scenario).arg("--out").arg(folder).stdout(Stdio::null()).spawn().unwrap();
    while let Some(stall) = stall
        && child.try_wait().unwrap().is_none()
    {
        // The bench starts A's broker first.
        let children = corelog_rig::os::fact(&format!("/proc/{0}/task/{0}/children", child.id()));
        if let Some(b) = children.split(' ').nth(1).and_then(|id| Pid::from_raw(id.parse().ok()?)) {
            _ = kill_process(b, Signal::STOP);
            sleep(stall);
            _ = kill_process(b, Signal::CONT);
        }
        sleep(19 * stall);
    }

    assert_ne!(child.wait().unwrap().code(), Some(2));
    serde_json::from_slice(&std::fs::read(folder.join("compare.json")).unwrap()).unwrap()
}

/// The injected stalls should raise the p99 by this factor.
const P99_FACTOR: f64 = 3.0;

fn p99_ratio(report: &Value) -> f64 {
    report["lines"][1]["ratio"]["middle"].as_f64().unwrap()
}

#[test]
fn verdicts_on_equal_brokers_and_on_a_stalling_one_are_counted() {
    let tries: u32 = std::env::var("CORELOG_TRIES").map_or(20, |tries| tries.parse().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let mut counts = BTreeMap::<String, u32>::new();

    // A stall costs more than its length, since the broker must also catch up. So each attempt gives
    // an estimate of the length that triples the p99. The next attempt uses the median estimate, and
    // the first one twice the p99.
    let mut estimated_seconds = Vec::new();
    for _ in 0..tries {
        let own = compare(folder.path(), None);
        let stall_seconds = if estimated_seconds.is_empty() {
            2.0 * own["lines"][1]["a_value"].as_f64().unwrap() / 1e9
        } else {
            corelog_rig::latency::median(estimated_seconds.clone())
        };
        let stalled = compare(folder.path(), Some(Duration::from_secs_f64(stall_seconds)));
        estimated_seconds.push(stall_seconds * P99_FACTOR / p99_ratio(&stalled));

        for (name, report) in [("itself", own), ("stalled", stalled)] {
            let p50 = report["lines"][0]["ratio"]["middle"].as_f64().unwrap();
            let p99 = p99_ratio(&report);
            println!(
                "{name}: p50 {p50:.2}, p99 {p99:.2}, {}. {}",
                report["verdict"], report["quiet"]
            );
            *counts
                .entry(format!("{name}: {}", report["verdict"].as_str().unwrap()))
                .or_default() += 1;
        }
    }
    println!("{counts:#?}");
}
