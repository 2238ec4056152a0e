//! The command `verify`: repeats a stored run with its own settings, and reports on each figure. Whether the figures
//! are the same depends on the machine. That the sentences, the conclusion and the exit code agree does not.

use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;

use crate::machine;
use crate::support::{fails, measuring, result, succeeds};

fn verify(stored: &Path, out: &Path) -> Command {
    measuring(&["verify", stored.to_str().unwrap()], out)
}

/// Runs a scenario, verifies it, and checks what must hold on any machine. Returns the result of the second run.
fn run_and_verify(folder: &Path, arguments: &[&str]) -> Value {
    let (first, second) = (folder.join("first"), folder.join("second"));
    succeeds(&mut measuring(&[&["run"], arguments].concat(), &first));
    check(&verify(&first, &second).output().unwrap());
    let (before, now) = (result(&first), result(&second));
    // The same scenario, including the times of its faults.
    assert_eq!(before["scenario"], now["scenario"]);
    assert_eq!(before["fingerprint"], now["fingerprint"]);
    now
}

/// The sentences, the conclusion and the exit code must agree. Returns whether the result is the same.
fn check(output: &Output) -> bool {
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    let mut differ = Vec::new();
    for figure in [
        "Acknowledged per second",
        "Response time p50",
        "Response time p99",
        "Producer to reader p50",
        "Verification",
    ] {
        let same = format!("{figure} is the same");
        // If the machine stood still for most of a short run, too few intervals are left.
        let is_open = |line: &str| {
            line.starts_with(&format!("{figure}: ")) && line.contains("not enough to compare")
        };
        let is = |line: &&str| {
            line.starts_with(&same)
                || line.starts_with(&format!("{figure} DIFFERS"))
                || is_open(line)
        };
        let sentences: Vec<&str> = printed.lines().filter(is).collect();
        assert_eq!(sentences.len(), 1, "{figure}: {printed}\n{errors}");
        if !sentences[0].starts_with(&same) && !is_open(sentences[0]) {
            differ.push(figure);
        }
    }
    let conclusion = match differ.is_empty() {
        true => "The result is the same.".to_owned(),
        false => format!("The result differs: {}.", differ.join(", ")),
    };
    assert!(printed.contains(&conclusion), "{conclusion} {printed}");
    assert_eq!(output.status.success(), differ.is_empty(), "{printed}\n{errors}");
    // A disturbed run is mentioned.
    let disturbed = printed
        .lines()
        .filter(|line| line.starts_with("Then: DISTURBED") || line.starts_with("Now: DISTURBED"));
    assert!(disturbed.count() == 0 || printed.contains(" DISTURBED"), "{printed}");
    differ.is_empty()
}

#[test]
fn a_run_with_a_freeze_is_repeated_with_the_freeze() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let now =
        run_and_verify(folder.path(), &["single-durable", "--scale", "0.1", "--freeze-at", "1.5"]);
    assert_eq!(now["scenario"]["faults"][0]["what"], "freeze");
    assert!(now["figures"]["response"]["max"].as_f64().unwrap() >= 0.95e9);
}

#[test]
fn a_replayed_trace_is_repeated_from_the_result() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let now = run_and_verify(folder.path(), &["replayed-trace", "--scale", "0.25"]);
    assert_eq!(now["figures"]["due"], result(&folder.path().join("first"))["figures"]["due"]);
}

#[test]
fn a_stored_result_that_was_much_better_differs() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/stored");
    let copy = folder.path().join("stored");
    std::fs::create_dir(&copy).unwrap();
    let mut better = result(&stored);
    for interval in better["intervals"].as_array_mut().unwrap() {
        for figure in ["p50", "p99", "p999", "max"] {
            interval["response"][figure] = 1_000.into();
        }
    }
    std::fs::write(copy.join("result.json"), better.to_string()).unwrap();
    let scenario = std::fs::read_to_string(stored.join("scenario.toml")).unwrap();
    std::fs::write(copy.join("scenario.toml"), &scenario).unwrap();
    let output = verify(&copy, &folder.path().join("second")).output().unwrap();
    assert!(!check(&output), "{}", String::from_utf8_lossy(&output.stdout));

    // Another scenario beside the result is refused.
    let other = scenario.replace("producers = ", "producers = 1");
    std::fs::write(copy.join("scenario.toml"), other).unwrap();
    fails(verify(&copy, &folder.path().join("third")), "not the scenario of the result.json");
}
