//! Two benches generate load on one broker, and `merge` combines their results into one report.

use std::path::Path;

use corelog_broker::Broker;
use serde_json::Value;

use crate::brokers::config;
use crate::machine;
use crate::support::{bench, fails, measuring, result, succeeds, words};

fn response_times(folder: &Path) -> Vec<u64> {
    let samples: Value =
        serde_json::from_slice(&std::fs::read(folder.join("samples.json")).unwrap()).unwrap();
    let counts: Vec<(u64, usize)> =
        serde_json::from_value(samples["totals"]["response"].clone()).unwrap();
    counts.into_iter().flat_map(|(nanos, count)| std::iter::repeat_n(nanos, count)).collect()
}

#[test]
fn merged_report_has_all_samples_and_a_missing_or_foreign_folder_is_named() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let broker = Broker::start(config(folder.path())).unwrap();
    let path = |name: &str| folder.path().join(name);

    // A slow host may miss the common start time, so retry with a later one.
    let run_both = |lead_seconds| {
        let start = corelog_rig::unix_seconds() + lead_seconds;
        let line = format!(
            "run --rate 100 --duration 1s --warm-up 0s --broker {} --start-at {start}",
            broker.address()
        );
        let benches = ["1", "2"].map(|part| {
            measuring(&words(&format!("{line} --part {part}/2")), &path(part)).spawn().unwrap()
        });
        benches.map(|mut bench| bench.wait().unwrap().success()) == [true, true]
    };
    assert!([5, 20, 80].into_iter().any(run_both));

    let merge = |folders: &[&str]| {
        let mut command = bench(&["merge", "--out", "sum"]);
        command.args(folders).current_dir(folder.path());
        command
    };
    assert!(succeeds(&mut merge(&["1", "2"])).contains("Every time was taken on one clock"));

    let mut times = [response_times(&path("1")), response_times(&path("2"))].concat();
    times.sort_unstable();
    let sum = result(&path("sum"));
    assert_eq!(sum["verdict"]["read"], 200);
    for (name, expected) in
        [("count", 200), ("p50", times[99]), ("p99", times[197]), ("max", times[199])]
    {
        assert_eq!(sum["figures"]["response"][name], expected, "{name}");
    }

    fails(merge(&["1"]), "the folder of --part 2/2 is missing");
    fails(merge(&["1", "3"]), "3/result.json");
    fails(merge(&["1", "2", "2"]), "2 and 2 are the same part");
    fails(merge(&["1", "sum"]), "sum is not part of a common load");

    let mut foreign = result(&path("2"));
    foreign["membership"]["start"] = "2020-01-01T00:00:00Z".into();
    std::fs::write(path("2/result.json"), foreign.to_string()).unwrap();
    fails(merge(&["1", "2"]), "2 does not belong to 1: it began at 2020");
}
