//! Tests the `compare` command. Its statistics are covered by the tests of the rig's `verdict`.

use std::path::Path;

use serde_json::Value;

use crate::machine;
use crate::support::{bench, exits, fails, measuring, result, succeeds, words};

/// Two recorded runs of 12 s at 300 records a second. In the second one the broker was frozen for 1 s.
/// They keep only the samples that a comparison reads.
const CALM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/calm");
const FROZEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/frozen");

#[test]
fn recorded_run_with_one_frozen_second_is_worse() {
    let folder = tempfile::tempdir().unwrap();
    for (a, b, code, conclusion) in [
        (CALM, FROZEN, 1, "B is worse: its response time p99"),
        (FROZEN, CALM, 0, "B is better: its response time p99"),
        (FROZEN, FROZEN, 0, "No difference"),
    ] {
        let printed = exits(code, &mut measuring(&["compare", a, b], folder.path()));
        assert!(printed.contains(conclusion), "{printed}");
    }
    fails(bench(&["compare", CALM, "nowhere"]), "nowhere is not a result folder");
}

#[test]
fn run_whose_consumer_alone_has_become_slower_is_worse() {
    let folder = tempfile::tempdir().unwrap();
    let samples = |run: &str| -> Value {
        serde_json::from_slice(&std::fs::read(Path::new(run).join("samples.json")).unwrap())
            .unwrap()
    };
    // Both runs have the producer of the calm one. Their consumers get the latencies of the given recording.
    let [a, b] = [("a", CALM), ("b", FROZEN)].map(|(name, of_consumer)| {
        let (mut mixed, of_consumer) = (samples(CALM), samples(of_consumer));
        let intervals = mixed["series"]["intervals"].as_array_mut().unwrap();
        for (at, interval) in intervals.iter_mut().enumerate() {
            let times = of_consumer["series"]["intervals"][at]["response"].as_array();
            interval["end_to_end"] = times.cloned().unwrap_or_default().into();
        }

        let run = folder.path().join(name);
        std::fs::create_dir(&run).unwrap();
        std::fs::copy(Path::new(CALM).join("result.json"), run.join("result.json")).unwrap();
        std::fs::write(run.join("samples.json"), mixed.to_string()).unwrap();
        run.to_str().unwrap().to_owned()
    });

    let printed = exits(1, &mut measuring(&["compare", &a, &b], folder.path()));
    assert!(printed.contains("B is worse: its producer to reader p99"), "{printed}");
    exits(0, &mut measuring(&["compare", &a, &b, "--by", "p99"], folder.path()));
}

/// The verdict depends on the machine, but it must always agree with the exit code.
fn compare(arguments: &[&str], out: &Path) {
    let output = measuring(arguments, out).output().unwrap();
    let json = std::fs::read(out.join("compare.json")).unwrap_or_else(|_| panic!("{output:?}"));
    let report: Value = serde_json::from_slice(&json).unwrap();
    let code = match report["verdict"].as_str().unwrap() {
        "worse" => 1,
        "unknown" => 3,
        _ => 0,
    };
    assert_eq!(output.status.code(), Some(code), "{output:?}");
}

#[test]
fn stored_run_is_repeated_with_its_trace_and_its_fault() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let first = folder.path().join("first");
    succeeds(&mut measuring(&words("run replayed-trace --scale 0.25 --freeze-at 0.5"), &first));
    compare(&["compare", first.to_str().unwrap()], folder.path());

    let [before, now] = [first, folder.path().join("repeated")].map(|run| result(&run));
    assert_eq!(before["scenario"], now["scenario"]);
    assert_eq!(before["fingerprint"], now["fingerprint"]);
    assert_eq!(before["figures"]["due"], now["figures"]["due"]);
}

#[test]
fn two_brokers_are_measured_in_turns() {
    let Some((_machine, folder)) = machine::shared() else { return };
    compare(&words("compare own own --rounds 3 --seconds 0.2"), folder.path());
}

#[test]
fn layouts_with_and_without_the_pool_are_measured_beside_a_neighbour() {
    let Some((_machine, folder)) = machine::alone() else { return };
    let write = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let cores: Vec<usize> = corelog_tuning::allowed_cores().into_iter().cycle().take(2).collect();
    let layout = format!("cores = {cores:?}\nruntime.share_cores = true\n");
    let plain = write("plain.toml", &layout);
    let pooled = write("pooled.toml", &format!("{layout}[[pools]]\nname = 'fast'\nshards = 1"));
    let scenario = write(
        "load.toml",
        "title = 'ticks'\nseconds = 1\nschedule = { kind = 'poisson', per_second = 300 }\n\
         topics.pool = 'fast'\nneighbour = { per_second = 1000, bytes = 100, busy_percent = 50 }",
    );

    let mut line = words("compare own own --rounds 3 --seconds 0.2 --scenario");
    line.extend([scenario.as_str(), "--layouts", plain.as_str(), pooled.as_str()]);
    compare(&line, folder.path());

    line.pop();
    line.push(&plain);
    fails(measuring(&line, folder.path()), "fast");
}
