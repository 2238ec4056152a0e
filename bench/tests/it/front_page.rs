//! Checks that the figures in the README and on the benchmarks page match stored results, and that every document is
//! reachable through the README's links. `broker/testing/install/readme` runs the README's commands.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use corelog_rig::latency::median;
use regex_lite::Regex;
use serde_json::Value;

use crate::support::{bench, succeeds};

/// Each chart and its workloads, in order.
const CHARTS: [(&str, &[&str]); 2] = [
    (
        "chart.svg",
        &[
            "rate-1000",
            "rate-4000",
            "rate-16000",
            "iops-limit",
            "slow-disk",
            "throughput",
            "cold-backlog",
        ],
    ),
    (
        "further.svg",
        &["latency", "replicated", "twelve-lanes", "partitions", "fan-out", "wide-following"],
    ),
];

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().unwrap()
}

fn read(path: impl AsRef<Path>) -> String {
    let path = repository().join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the documents that git tracks, or `None` if the test is skipped.
fn documents() -> Option<BTreeSet<PathBuf>> {
    if !repository().join(".git").exists() {
        corelog_testhost::skip("the sources are no clone, so git cannot list the documents");
        return None;
    }
    let listed = succeeds(Command::new("git").args(["ls-files", "*.md"]).current_dir(repository()));
    Some(listed.lines().map(|path| repository().join(path)).collect())
}

/// Returns a document without its code blocks.
fn prose(document: &Path) -> String {
    Regex::new(r"(?ms)^ *```.*?^ *```$").unwrap().replace_all(&read(document), "").into_owned()
}

/// A link or image that points into the repository.
struct Link {
    file: PathBuf,
    /// Empty if the link names no heading.
    anchor: String,
}

fn links(document: &Path) -> Vec<Link> {
    let pattern = Regex::new(r#"(?:\]\(| src=")([^)#"\s]*)#?([^)"\s]*)[)"]"#).unwrap();
    let text = prose(document);
    let mut links = Vec::new();
    for found in pattern.captures_iter(&text).filter(|found| !found[1].contains("://")) {
        let file = match &found[1] {
            "" => document.to_owned(),
            path => document.parent().unwrap().join(path),
        };
        links.push(Link { file: file.canonicalize().unwrap_or(file), anchor: found[2].to_owned() });
    }
    links
}

/// The anchors that GitHub gives the headings of a document.
fn anchors(document: &Path) -> Vec<String> {
    let is_kept = |letter: &char| letter.is_alphanumeric() || " -_".contains(*letter);
    let anchor = |heading: &str| {
        let title = heading.trim_start_matches('#').trim().to_lowercase();
        title.chars().filter(is_kept).collect::<String>().replace(' ', "-")
    };
    prose(document).lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

#[test]
fn links_of_all_documents_lead_to_files_and_headings() {
    let Some(documents) = documents() else { return };
    let (mut count, mut broken) = (0, Vec::new());
    for document in documents {
        for Link { file, anchor } in links(&document) {
            count += 1;
            if !file.exists() || !anchor.is_empty() && !anchors(&file).contains(&anchor) {
                broken.push(format!("{}: {}#{anchor}", document.display(), file.display()));
            }
        }
    }
    assert!(count > 100, "only {count} links were recognized");
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn every_document_is_within_two_clicks_of_the_readme() {
    let Some(documents) = documents() else { return };
    let mut reached = BTreeSet::from([repository().join("README.md")]);
    assert!(documents.is_superset(&reached));
    for _click in 0..2 {
        let next = reached.iter().flat_map(|document| links(document)).map(|link| link.file);
        let next: Vec<_> = next.filter(|file| documents.contains(file)).collect();
        reached.extend(next);
    }
    let missed: Vec<_> = documents.difference(&reached).collect();
    assert!(missed.is_empty(), "link these from a page that the README links: {missed:#?}");
}

fn stored_folder(load: &str) -> PathBuf {
    repository().join("bench/results/beside-kafka").join(load)
}

fn stored(load: &str) -> Value {
    serde_json::from_str(&read(stored_folder(load).join("beside-kafka.json"))).unwrap()
}

#[test]
fn charts_are_drawn_from_the_stored_results() {
    let folder = tempfile::tempdir().unwrap();
    for (chart, loads) in CHARTS {
        let drawn = folder.path().join(chart);
        let results = loads.iter().copied().map(stored_folder);
        succeeds(bench(&["chart", "--out"]).arg(&drawn).args(results));
        assert!(
            read(drawn) == read(Path::new("bench/results/beside-kafka").join(chart)),
            "draw {chart} again with `corelog-bench chart`"
        );
    }
}

#[test]
fn stored_results_are_those_of_the_loads_that_the_command_runs() {
    for load in CHARTS.into_iter().flat_map(|(_, loads)| loads) {
        let files = ["bench/scenarios/beside-kafka", "bench/scenarios"]
            .map(|folder| repository().join(folder).join(format!("{load}.toml")));
        let file = files.iter().find(|file| file.exists()).unwrap();
        let scenario: Value = toml::from_str(&read(file)).unwrap();

        let result = stored(load);
        for side in result["sides"].as_array().unwrap() {
            let rounds = side["rounds"].as_array().unwrap().len();
            assert!(rounds >= 3 && rounds % 2 == 1, "{load}: store 3, 5 or more rounds");
        }

        let measured = &result["scenario"];
        for table in ["schedule", "records", "topics", "readers", "broker"] {
            for (key, value) in scenario[table].as_object().into_iter().flatten() {
                let used = &measured[table][key];
                let is_same = used == value || used.is_number() && used.as_f64() == value.as_f64();
                assert!(is_same, "{load}: {key} is {value}, was {used}");
            }
        }
        assert_eq!(measured["title"], scenario["title"]);
        assert_eq!(measured["seconds"].as_f64(), scenario["seconds"].as_f64());
    }
}

/// The README's figures that were not measured by the bench, taken from their sources.
fn facts() -> Vec<String> {
    let found = |path: &str, pattern: &str| {
        let (text, pattern) = (read(path), Regex::new(pattern).unwrap());
        pattern.captures(&text).unwrap_or_else(|| panic!("{path} lacks {pattern}"))[1].to_owned()
    };
    let host = &stored("throughput")["host"];
    let defaults = corelog_broker::config::Config::default();
    vec![
        format!("Rust {}", env!("CARGO_PKG_RUST_VERSION")),
        // The oldest kernel that is tested.
        format!("Linux {}", found("broker/testing/install/kernels", r"set -- (\S+)")),
        // A rough guide, for which no result is stored.
        "about 10 minutes, and the first `cargo test` about 20 more".to_owned(),
        found(".ci/targets", "(x86-64 Linux)"),
        found("broker/crates/object-store/src/lib.rs", "(S3)"),
        found("Cargo.toml", r#"license = "(.*)""#),
        format!("{} cores of an {}", host["cores"], host["processor"].as_str().unwrap()),
        format!("another {} ms to detect", defaults.cluster.detect_ms),
        // `broker/testing/install/readme` connects to Kafka's port, and finds the console's address in the broker's log.
        "port 9092".to_owned(),
        "<http://127.0.0.1:9420/>".to_owned(),
    ]
}

const NATIVE: &str = "Corelog, native port";
const KAFKA_PORT: &str = "Corelog, Kafka port";
const KAFKA: &str = "Kafka, as configured";
const KAFKA_FSYNC: &str = "Kafka, flushing";

/// The median over the stored rounds of one side.
fn stored_median(load: &str, side: &str, figure: &str) -> f64 {
    let result = stored(load);
    let side = result["sides"].as_array().unwrap().iter().find(|it| it["name"] == side).unwrap();
    let rounds = side["rounds"].as_array().unwrap();
    median(rounds.iter().map(|round| round[figure].as_f64().unwrap()).collect())
}

/// Rounds to two significant digits, but keeps all digits before the point.
fn rounded(value: f64) -> String {
    let decimals = usize::from(value < 1.0) + usize::from(value < 10.0);
    format!("{value:.decimals$}")
}

/// The median pause after a kill, in the stored failover run.
fn failover_ms() -> f64 {
    let report = read("bench/results/failover/report.html");
    let pause = Regex::new(r"records waited up to ([\d.]+) ms").unwrap();
    let pauses_ms: Vec<f64> =
        pause.captures_iter(&report).map(|found| found[1].parse().unwrap()).collect();
    assert_eq!(pauses_ms.len(), 11);
    median(pauses_ms)
}

/// The README's measured figures, in its words.
fn measurements() -> Vec<String> {
    let row = |workload: &str, load: &str| {
        let cells = [KAFKA_PORT, KAFKA, KAFKA_FSYNC].map(|side| {
            let ms = stored_median(load, side, "p50_ns") / 1e6;
            let (value, unit) = if ms < 1e3 { (ms, "ms") } else { (ms / 1e3, "s") };
            format!("{} {unit}", rounded(value))
        });
        format!("| {workload} | {} |", cells.join(" | "))
    };
    vec![
        row("three brokers, 1,000 records/s", "replicated"),
        row("the same, with one slow disk", "slow-disk"),
        row("one broker, 1,000 records/s", "rate-1000"),
        row("one broker with an IOPS limit, 5,000 records/s", "iops-limit"),
        format!("pause for about {:.2} s", failover_ms() / 1e3),
    ]
}

#[test]
fn every_figure_of_the_readme_has_a_source() {
    let text = prose(Path::new("README.md"));
    let markup = Regex::new(r"\]\([^)]*\)|<img [^>]*>").unwrap();
    let mut text = markup.replace_all(&text, "]").into_owned();
    for expected in facts().into_iter().chain(measurements()) {
        assert!(text.contains(&expected), "the README lacks:\n{expected}");
        text = text.replace(&expected, "");
    }
    let has_figure = |line: &&str| line.contains(|letter: char| letter.is_ascii_digit());
    let unchecked: Vec<_> = text.lines().filter(has_figure).collect();
    assert!(unchecked.is_empty(), "give this test a source for the figures in {unchecked:#?}");
}

#[test]
fn benchmarks_page_quotes_the_stored_results() {
    let row = |load: &str| {
        let sides = [NATIVE, KAFKA_PORT, KAFKA, KAFKA_FSYNC];
        let cells = sides.map(|side| rounded(stored_median(load, side, "p50_ns") / 1e6));
        format!("| {} |", cells.join(" | "))
    };
    let loads = ["rate-1000", "rate-16000", "latency", "replicated", "iops-limit", "slow-disk"];
    let p99 = |side: &str| rounded(stored_median("rate-16000", side, "p99_ns") / 1e6);
    let amplification = |side: &str| stored_median("cold-backlog", side, "disk_read_per_byte");
    let sentences = [
        format!(
            "Redis with fsync has a p99 of {} ms, Kafka without fsync {} ms, and Corelog {} ms",
            p99("Redis Streams"),
            p99(KAFKA),
            p99(NATIVE),
        ),
        format!(
            "reads {:.2} bytes for each byte of a cold backlog, where Kafka reads {:.2}",
            amplification(NATIVE),
            amplification(KAFKA),
        ),
        format!("{:.0} ms in the median", failover_ms()),
    ];

    let text = read("broker/docs/benchmarks.md");
    for expected in loads.map(row).into_iter().chain(sentences) {
        assert!(text.contains(&expected), "benchmarks.md lacks:\n{expected}");
    }
}
