//! `sh` stands in for the bench, so that no test depends on timing. `broker/docs/benchmarks.md` has real comparisons.

use serde_json::json;

use crate::apply::SWAPPINESS;
use crate::{Folder, assert_contains};

const PROVE: &str = "prove default layout.toml --root root --bench sh --out .";
const TURNS: &str = "for side in A B A B; do echo turn $side; read go; cat root/proc/sys/vm/swappiness >> seen; done\n";

fn prepare(figure: &str, [low, middle, high]: [f64; 3], verdict: &str) -> Folder {
    let folder = Folder::unpacked("cloud-steal");
    let line = json!({ "figure": figure, "a": "", "b": "", "verdict": verdict, "ratio": { "low": low, "middle": middle, "high": high } });
    folder.write(
        "compare.json",
        &json!({ "quiet": "", "io_backends": ["io_uring", "threads"], "lines": [line] })
            .to_string(),
    );
    folder.write("compare", TURNS);
    folder.write("layout.toml", "host.sysctl.'vm.swappiness' = 1");
    folder
}

#[test]
fn better_side_follows_the_verdict_of_the_bench() {
    let doubled = [1.6, 2.0, 2.5];
    for (figure, ratio, verdict, code, better, part) in [
        ("p50", doubled, "worse", 1, "a", "default is better: p50 -50.0 % (-60.0 to -37.5 %"),
        ("throughput", doubled, "better", 0, "b", "layout.toml is better: throughput +100.0 %"),
        ("throughput", [0.9, 1.0, 1.8], "same", 0, "neither", "-10.0 to +80.0 %"),
        ("throughput", doubled, "unknown", 3, "unknown", "No verdict"),
    ] {
        let folder = prepare(figure, ratio, verdict);
        folder.write("compare", &format!("{TURNS}exit {code}"));
        let result = folder.json(PROVE);
        assert_eq!(result["better"], better, "{result}");
        assert_contains(result["conclusion"].as_str().unwrap(), part);
        assert_eq!(folder.read("seen"), "60\n".repeat(4));
    }
}

#[test]
fn host_is_switched_for_each_turn_and_restored_after_success_failure_and_signal() {
    for (end, code) in [("", 0), ("exit 2", 2), ("echo FAILED; exit 1", 2), ("kill -TERM $PPID", 2)]
    {
        let folder = prepare("throughput", [1.0; 3], "same");
        folder.write("compare", &format!("{TURNS}{end}"));
        folder.exits(&[code], &format!("{PROVE} --with-host"));
        assert_eq!(folder.read("seen"), "60\n1\n60\n1\n");
        assert_eq!(folder.read(SWAPPINESS), "60\n");
    }
}

#[test]
fn applied_layout_is_not_reverted_by_a_comparison() {
    let folder = prepare("throughput", [1.0; 3], "same");
    folder.run("apply --root root --yes");
    folder.fails(&format!("{PROVE} --with-host"), "revert` first");
    assert_eq!(folder.read(SWAPPINESS), "1\n");
}
