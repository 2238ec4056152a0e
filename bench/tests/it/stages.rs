//! Delays a broker's writes or fsyncs. The report must identify the delayed stage as the longest one.

use std::path::Path;

use crate::machine;
use crate::support::{measuring, result, succeeds};

/// The report of a run with a delay.
struct Reported {
    longest: String,
    /// The p50 of the delayed stage.
    p50_ms: f64,
}

/// Sends records at such a low rate that none waits for another record's delay.
fn run(folder: &Path, stage: &str, delay_ms: u32) -> Reported {
    let scenario = folder.join("one-at-a-time.toml");
    let text = format!(
        "title = 'one at a time'\nseconds = 2.5\nwarm_up_seconds = 0.5\n[schedule]\nkind = \
         'constant'\nper_second = {}\n",
        (200 / delay_ms).max(4)
    );
    std::fs::write(&scenario, text).unwrap();
    let out = folder.join("run");
    let mut run = measuring(&["run", scenario.to_str().unwrap()], &out);
    let printed = succeeds(run.env("CORELOG_DELAYS", format!("{stage}={}", delay_ms * 1000)));
    let sentence = printed.lines().find(|line| line.contains("longest stage is")).unwrap();
    let longest = sentence.split("longest stage is ").nth(1).unwrap();
    let result = result(&out);
    let stages = result["stages"][0]["stages"].as_array().unwrap();
    let of = stages.iter().find(|known| known["name"] == stage).unwrap();
    Reported {
        longest: longest.split(',').next().unwrap().to_owned(),
        p50_ms: of["p50"].as_f64().unwrap() / 1e6,
    }
}

#[test]
fn a_delayed_stage_is_reported_as_the_longest() {
    let Some((_machine, folder)) = machine::alone() else { return };
    for stage in ["write", "flush"] {
        // A slow disk can hide a 1 ms delay, so retry with longer ones.
        let is_named = [1, 10, 100].into_iter().any(|delay_ms| {
            let Reported { longest, p50_ms } = run(folder.path(), stage, delay_ms);
            println!("{stage}, {delay_ms} ms more: longest is {longest}; {p50_ms:.2} ms");
            assert!(p50_ms >= 0.95 * f64::from(delay_ms), "{stage}: {p50_ms} ms of {delay_ms}");
            longest == stage
        });
        assert!(is_named, "{stage}");
    }
}
