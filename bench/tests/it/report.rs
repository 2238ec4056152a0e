//! Checks that a run fills in its report: every curve has points, and every core has stages. `page.rs` tests how the
//! page looks.

use crate::machine;
use crate::support::{bench, measuring, succeeds};

/// Returns the number of points on each line of a chart.
fn points(page: &str, title: &str) -> Vec<usize> {
    let head = format!("<svg viewBox=\"0 0 380 250\" role=\"img\" aria-label=\"{title}\">");
    let chart: Vec<&str> = page.split(&head).skip(1).collect();
    assert_eq!(chart.len(), 1, "charts with the title {title}");
    let svg = chart[0].split("</svg>").next().unwrap();
    let curves = svg.split("<path class=\"curve").skip(1);
    curves
        .map(|curve| {
            let path = curve.split(" d=\"").nth(1).unwrap().split('"').next().unwrap();
            path.matches(['M', 'L']).count()
        })
        .collect()
}

#[test]
fn a_run_fills_every_chart_of_its_page() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let out = folder.path().to_str().unwrap();
    succeeds(&mut measuring(&["run", "single-durable", "--scale", "0.1"], folder.path()));
    let page = std::fs::read_to_string(folder.path().join("report.html")).unwrap();
    for (title, lines) in
        [("Percentiles", 4), ("Response time over time", 3), ("Throughput over time", 2)]
    {
        let mut points = points(&page, title);
        assert_eq!(points.len(), lines, "{title}");

        // The baseline is measured for a fixed time, so a busy disk yields few samples. One sample produces two points.
        if title == "Percentiles" {
            assert!(points.pop() >= Some(2), "the baseline has no curve");
        }
        assert!(points.iter().all(|&count| count >= 8), "{title}: {points:?} points");
    }
    // Every record has these stages.
    for stage in ["write", "flush", "outside"] {
        assert!(page.contains(&format!("<title>{stage}: ")), "no bar of {stage}");
    }

    // The stored result gives the same page.
    let again = folder.path().join("again.html");
    succeeds(bench(&["page", out, "--out"]).arg(&again));
    assert!(page == std::fs::read_to_string(again).unwrap(), "the pages differ");
}

#[test]
fn further_consumers_get_every_record_and_the_backlog_comes_from_the_disk() {
    let Some((_machine, folder)) = machine::shared() else { return };
    if !std::path::Path::new("/proc/self/io").exists() {
        return corelog_testhost::skip("the kernel does not count the reads of a process");
    }

    // These 200 KB fit in the broker's cache, so they are read from disk only if the bench clears the cache.
    let text = "title = 'readers'\nseconds = 1\n[schedule]\nkind = 'constant'\nper_second = 200\n\
                [records]\nbytes = 1000\nkeys = 100\n[topics]\npartitions = 8\n\
                [readers]\nfan_out = 2\nbacklog = true\n\
                [broker.settings.log]\nscrub_bytes_per_second = 0\n";
    let scenario = folder.path().join("readers.toml");
    std::fs::write(&scenario, text).unwrap();
    let printed = succeeds(&mut measuring(&["run", scenario.to_str().unwrap()], folder.path()));

    let result = crate::support::result(folder.path());
    for reader in [&result["fan_out"][0], &result["fan_out"][1], &result["backlog"]] {
        assert_eq!(reader["records"], result["verdict"]["read"], "{printed}");
    }
    let ratio = result["figures"]["disk_read_per_byte"].as_f64().unwrap();
    assert!(ratio >= 1.0, "{printed}");

    let sentence = format!("{ratio:.2} bytes read from the disk per byte delivered");
    let page = std::fs::read_to_string(folder.path().join("report.html")).unwrap();
    assert!(printed.contains(&sentence), "{printed}");
    assert!(page.contains(&sentence));
}

#[test]
fn run_with_a_kill_marks_the_fault_and_counts_the_work_of_the_killed_broker() {
    let Some((_machine, folder)) = machine::shared() else { return };
    succeeds(&mut measuring(&["run", "replicated-with-a-kill", "--scale", "0.2"], folder.path()));
    let page = std::fs::read_to_string(folder.path().join("report.html")).unwrap();
    assert_eq!(page.matches(">leader killed<").count(), 2);
    let result = crate::support::result(folder.path());
    let cores = result["shards"].as_array().unwrap();
    let rates: Vec<f64> =
        cores.iter().map(|core| core["records_per_second"].as_f64().unwrap()).collect();
    // The killed broker led partitions before its counters were reset to zero.
    assert!(rates.iter().all(|rate| *rate > 0.0), "{rates:?}");
}
