//! Measures how often `compare` finds no difference between a broker and itself, and how often it finds a delay that
//! makes a broker a tenth slower. Both counts depend on the host's noise, so they are only printed: pass `--nocapture`.
//! The unit tests in `ratio.rs` judge the statistics, on generated samples.
//!
//! Twenty attempts take some fifteen minutes. With `CORELOG_TRIES=3` there are three.

mod support;

use std::path::Path;

use serde_json::Value;
use support::{bench, succeeds};

/// A disturbed comparison has no verdict. This test counts the verdicts, so no machine reaches its bounds.
const SCENARIO: &str = concat!(
    include_str!("../scenarios/single-durable.toml"),
    "[bounds]\nsteal_percent = 1e6\nothers_percent = 1e6\njitter_us = 1_000_000_000\n"
);

fn compare(folder: &Path, arguments: &[&str]) -> Value {
    let scenario = folder.join("unbounded.toml");
    std::fs::write(&scenario, SCENARIO).unwrap();

    let mut compare = bench(&["compare", "own", "own", "--rounds", "20", "--seconds", "0.3"]);
    compare.arg("--scenario").arg(scenario);
    succeeds(compare.arg("--out").arg(folder).args(arguments));
    let text = std::fs::read_to_string(folder.join("compare.json")).unwrap();
    serde_json::from_str(&text).unwrap()
}

#[test]
fn verdicts_on_equal_brokers_and_on_a_slower_one_are_counted() {
    let tries: u32 = std::env::var("CORELOG_TRIES").map_or(20, |tries| tries.parse().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let (mut same, mut found) = (0, 0);
    for number in 1..=tries {
        let own = compare(folder.path(), &[]);
        let conclusion = own["conclusion"].as_str().unwrap();
        same += u32::from(conclusion.starts_with("No difference"));
        let ratio = own["lines"][0]["ratio"]["middle"].as_f64().unwrap();
        println!("try {number}, itself: {ratio:.3}, {conclusion}");

        // Delays B's flushes by a tenth of A's present latency.
        let micros = (own["lines"][0]["a_value"].as_f64().unwrap() / 1e3 / 10.0).round();
        let delay = format!("CORELOG_DELAYS=flush={micros}");
        let slower = compare(folder.path(), &["--b-env", &delay]);
        let conclusion = slower["conclusion"].as_str().unwrap();
        found += u32::from(conclusion.starts_with("A difference: B is worse"));
        let ratio = slower["lines"][0]["ratio"]["middle"].as_f64().unwrap();
        println!("try {number}, flush {micros} µs longer: {ratio:.3}, {conclusion}");
    }
    println!("the same in {same} of {tries}, found in {found} of {tries}");
}
