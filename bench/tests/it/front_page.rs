//! Checks that the figures in the project's README match stored results, and that every document is reachable through
//! its links. `broker/testing/install/readme` runs its commands.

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

const FIRST_PAGES: [&str; 4] = [
    "README.md",
    "broker/docs/start/container.md",
    "broker/docs/start/cluster.md",
    "broker/docs/start/what-works.md",
];

/// The remaining figures in [`FIRST_PAGES`], taken from their sources.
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
        found("broker/docs/internals/decisions/0039-one-build-and-one-kit.md", "So (the first .*)"),
        found(".ci/targets", "(x86-64 Linux)"),
        found(".ci/targets", "(64-bit ARM Linux)"),
        found("broker/testing/install/container", r"kcat -b (\S+)"),
        found("broker/crates/object-store/src/lib.rs", "(S3)"),
        found("Cargo.toml", r#"license = "(.*)""#),
        found("bench/results/beside-kafka/throughput/beside-kafka.json", r"(Kafka [\d.]+) with"),
        format!("{} cores of an {}", host["cores"], host["processor"].as_str().unwrap()),
        // `broker/testing/install/readme` connects to Kafka's port, and finds the console's address in the broker's log.
        format!("ports {} and 9092", defaults.listen.port()),
        "port 9092".to_owned(),
        format!("another {} ms to detect", defaults.cluster.detect_ms),
        "<http://127.0.0.1:9420/>".to_owned(),
        found("broker/docs/operating/monitoring.md", r"(ssh -L \S+)"),
    ]
}

/// The median over the stored rounds of one side.
fn stored_median(load: &str, side: &str, figure: &str) -> f64 {
    let result = stored(load);
    let side = result["sides"].as_array().unwrap().iter().find(|it| it["name"] == side).unwrap();
    let rounds = side["rounds"].as_array().unwrap();
    median(rounds.iter().map(|round| round[figure].as_f64().unwrap()).collect())
}

/// The README's measured figures, in its words.
fn measurements() -> Vec<String> {
    let [native, redis, kafka_fsync, kafka] =
        ["Corelog, native port", "Redis Streams", "Kafka, flushing", "Kafka, as configured"];
    let p50 = |load, side| stored_median(load, side, "p50_ns") / 1e6;
    let p99 = |load, side| stored_median(load, side, "p99_ns") / 1e6;
    let read_amplification = |side| stored_median("cold-backlog", side, "disk_read_per_byte");
    let scenario = &stored("rate-1000")["scenario"];

    // The last point of a round's curve is its maximum. Corelog's two ports are the first two sides.
    let slow_disk = stored("slow-disk");
    let ports = &slow_disk["sides"].as_array().unwrap()[..2];
    let rounds = ports.iter().flat_map(|side| side["rounds"].as_array().unwrap());
    let maxima = rounds.map(|round| round["curve"].as_array().unwrap().last().unwrap());
    let handover_ns = maxima.map(|point| point[1].as_u64().unwrap()).max().unwrap();

    let report = read("bench/results/failover/report.html");
    let pause = Regex::new(r"records waited up to ([\d.]+) ms").unwrap();
    let pauses_ms: Vec<f64> =
        pause.captures_iter(&report).map(|found| found[1].parse().unwrap()).collect();
    assert_eq!(pauses_ms.len(), 11);

    vec![
        format!(
            "three brokers at 1,000 records/s, the median acknowledgment takes **{:.2} ms with fsync**. \
             Kafka takes {:.2} ms without fsync, and {:.1} ms with it",
            p50("replicated", native),
            p50("replicated", kafka),
            p50("replicated", kafka_fsync),
        ),
        format!(
            "slows down to {} IOPS, Corelog's median stays at {:.2} ms, \
             while that of Kafka with fsync rises to {:.1} s",
            slow_disk["scenario"]["faults"][0]["write_iops"],
            p50("slow-disk", native),
            p50("slow-disk", kafka_fsync) / 1e3,
        ),
        format!("one broker and {} partitions", scenario["topics"]["partitions"]),
        format!("pause for about {:.2} s", median(pauses_ms) / 1e3),
        format!(
            "At 16,000 records/s, Redis with fsync has a p99 of {:.1} ms, \
             Kafka without fsync {:.1} ms, and Corelog {:.0} ms",
            p99("rate-16000", redis),
            p99("rate-16000", kafka),
            p99("rate-16000", native),
        ),
        format!(
            "the median is {:.2} ms, compared with {:.2} ms for Kafka without fsync, and {:.2} ms with it",
            p50("latency", native),
            p50("latency", kafka),
            p50("latency", kafka_fsync),
        ),
        format!(
            "reads {:.2} bytes for each byte of a cold backlog, where Kafka reads {:.2}",
            read_amplification(native),
            read_amplification(kafka),
        ),
        format!("for up to {:.1} s in our runs", handover_ns as f64 / 1e9),
    ]
}

#[test]
fn every_figure_of_the_first_pages_has_a_source() {
    let text = FIRST_PAGES.map(|page| prose(Path::new(page))).concat();
    let markup = Regex::new(r"\]\([^)]*\)|<img [^>]*>").unwrap();
    let mut text = markup.replace_all(&text, "]").into_owned();
    for expected in facts().into_iter().chain(measurements()) {
        assert!(text.contains(&expected), "the first pages lack:\n{expected}");
        text = text.replace(&expected, "");
    }
    let has_figure = |line: &&str| line.contains(|letter: char| letter.is_ascii_digit());
    let unchecked: Vec<_> = text.lines().filter(has_figure).collect();
    assert!(unchecked.is_empty(), "give this test a source for the figures in {unchecked:#?}");
}
