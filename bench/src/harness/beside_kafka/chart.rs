//! Draws stored results of `beside-kafka` as one SVG file: a group of bars for each figure, and the machine below.
//!
//! The picture is narrow, so that it stays legible on a phone. It paints its own background, light or dark, so that it
//! is legible on a page of either kind.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;

use super::{ONE_ROUND, RESULT_FILE, Report, Round};
use crate::harness::page::escape;
use crate::harness::text::DISK_READ;
use crate::latency::{median, show};
use crate::report::thousands;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Folders of the results, from one machine
    #[arg(required = true)]
    results: Vec<PathBuf>,
    /// File for the chart
    #[arg(long, default_value = "chart.svg")]
    out: PathBuf,
}

/// All lengths are in pixels.
const WIDTH: u32 = 500;
const MARGIN: u32 = 14;
const BAR_LEFT: f64 = 164.0;
/// Leaves room for the figure behind the longest bar.
const BAR_LENGTH_MAX: f64 = 234.0;
const ROW_HEIGHT: u32 = 20;
/// Characters of a line of the notes.
const NOTE_LENGTH_MAX: usize = 72;
/// Characters of a bold line.
const HEADING_LENGTH_MAX: usize = 52;

const STYLE: &str = "\
svg { --back: #ffffff; --edge: #d1d9e0; --ink: #1f2328; --soft: #59636e; --own: #0969da; --other: #d4760a; --bad: #cf222e; }
@media (prefers-color-scheme: dark) {
  svg { --back: #0d1117; --edge: #3d444d; --ink: #f0f6fc; --soft: #a6adb7; --own: #4493f8; --other: #e3963e; --bad: #ff7b72; }
}
text { font: 14px system-ui, 'Segoe UI', Helvetica, Arial, sans-serif; fill: var(--ink); }
.back { fill: var(--back); stroke: var(--edge); }
.load { font-size: 15px; font-weight: 700; }
.best { font-weight: 700; }
.warning { font-weight: 700; fill: var(--bad); }
.soft { font-size: 13px; fill: var(--soft); }
.own { fill: var(--own); stroke: var(--own); }
.other { fill: var(--other); stroke: var(--other); }
.unflushed { fill-opacity: 0.2; }
.range { stroke: var(--ink); }
";

/// One group of bars.
struct Figure {
    name: &'static str,
    is_lower_better: bool,
    /// Gets the bytes of a message too.
    of: fn(&Round, usize) -> Option<f64>,
    show: fn(f64) -> String,
}

const LATENCIES: [Figure; 3] = [
    latency("until the acknowledgment, median", |round, _| Some(round.p50_ns as f64)),
    latency("until the acknowledgment, p99", |round, _| Some(round.p99_ns as f64)),
    latency("until a consumer has it, median", |round, _| Some(round.end_to_end_p50_ns? as f64)),
];

const RATE: [Figure; 1] = [Figure {
    name: "acknowledged",
    is_lower_better: false,
    of: |round, bytes| Some(round.per_second * bytes as f64 / 1e6),
    show: |megabytes| format!("{} MB/s", thousands(megabytes)),
}];

const BACKLOG: [Figure; 2] = [
    Figure {
        name: "records read per second",
        is_lower_better: false,
        of: |round, _| round.backlog_per_second,
        show: thousands,
    },
    Figure {
        name: DISK_READ,
        is_lower_better: true,
        of: |round, _| round.disk_read_per_byte,
        show: |ratio| format!("{ratio:.2}"),
    },
];

const fn latency(name: &'static str, of: fn(&Round, usize) -> Option<f64>) -> Figure {
    Figure { name, is_lower_better: true, of, show: |nanos| show(nanos as u64) }
}

/// Counts the measurements that the machine disturbed.
struct Disturbances {
    disturbed: usize,
    all: usize,
}

impl Disturbances {
    fn of(reports: &[Report]) -> Self {
        let sides = reports.iter().flat_map(|report| &report.sides);
        let rounds = sides.flat_map(|side| &side.rounds);
        let disturbed = rounds.clone().filter(|round| round.is_disturbed).count();
        Self { disturbed, all: rounds.count() }
    }

    fn prevent_comparison(&self) -> bool {
        self.disturbed * 2 > self.all
    }

    fn warning(&self) -> Option<String> {
        let count = format!("{} of {} measurements were disturbed.", self.disturbed, self.all);
        if self.prevent_comparison() {
            return Some(format!(
                "{count} The figures cannot be compared: a quiet machine is needed."
            ));
        }
        (self.disturbed > 0).then_some(count)
    }
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let reports = arguments.results.iter().map(|folder| read(folder));
    let reports = reports.collect::<Result<Vec<_>>>()?;
    let machine = reports[0].host.describe();
    ensure!(
        reports.iter().all(|report| report.host.describe() == machine),
        "the results are from different machines: draw a chart for each"
    );
    let picture = Picture::of(&reports);
    let warnings = picture.warnings.clone();
    std::fs::write(&arguments.out, picture.finish())
        .with_context(|| arguments.out.display().to_string())?;
    println!("{}", arguments.out.display());
    warnings.iter().for_each(|warning| println!("{warning}"));
    Ok(())
}

fn read(folder: &Path) -> Result<Report> {
    let path = folder.join(RESULT_FILE);
    let name = || path.display().to_string();
    let report: Report =
        serde_json::from_slice(&std::fs::read(&path).with_context(name)?).with_context(name)?;
    ensure!(report.is_verified(), "{}: {}", name(), report.verification());
    Ok(report)
}

#[derive(Default)]
struct Picture {
    body: String,
    /// Baseline of the last line.
    y: u32,
    /// The warnings in the picture, which the command prints too.
    warnings: Vec<String>,
}

impl Picture {
    fn of(reports: &[Report]) -> Self {
        let mut picture = Self::default();
        let overall = Disturbances::of(reports);
        if let Some(warning) = overall.warning() {
            picture.y += 6;
            picture.add_heading(19, "warning", &warning);
            picture.warnings.push(warning);
        }
        for report in reports {
            picture.add_load(report, !overall.prevent_comparison());
        }
        picture.add_notes(reports);
        picture
    }

    fn add_heading(&mut self, height: u32, class: &str, text: &str) {
        for line in textwrap::wrap(text, HEADING_LENGTH_MAX) {
            self.add_line(height, class, &line);
        }
    }

    fn add_line(&mut self, height: u32, class: &str, text: &str) {
        self.y += height;
        self.add_text(f64::from(MARGIN), class, text);
    }

    fn add_text(&mut self, x: f64, class: &str, text: &str) {
        let (y, text) = (self.y, escape(text));
        _ = writeln!(self.body, r#"<text x="{x:.0}" y="{y}" class="{class}">{text}</text>"#);
    }

    /// An open loop sets the rate, and a closed loop has no response time. So each has its own figures.
    fn add_load(&mut self, report: &Report, mut marks_best: bool) {
        self.y += 8;
        self.add_heading(22, "load", &report.scenario.title);
        // Quiet measurements of the other loads must not hide that this load was disturbed.
        let own = Disturbances::of(std::slice::from_ref(report));
        if let Some(warning) = own.warning().filter(|_| marks_best && own.prevent_comparison()) {
            self.add_heading(19, "warning", &warning);
            self.warnings.push(format!("{}: {warning}", report.scenario.title));
            marks_best = false;
        }

        let figures: &[Figure] = if report.scenario.readers.backlog {
            &BACKLOG
        } else if report.scenario.schedule.is_open() {
            &LATENCIES
        } else {
            &RATE
        };
        figures.iter().for_each(|figure| self.add_bars(report, figure, marks_best));
    }

    fn add_bars(&mut self, report: &Report, figure: &Figure, marks_best: bool) {
        let better = if figure.is_lower_better { "shorter" } else { "longer" };
        self.add_line(23, "soft", &format!("{} ({better} is better)", figure.name));
        let of = |round: &Round| (figure.of)(round, report.scenario.messages.bytes);
        let rounds: Vec<_> = report.sides.iter().map(|side| side.sorted(of)).collect();
        let medians: Vec<_> = rounds.iter().cloned().map(median).collect();
        let better = if figure.is_lower_better { f64::min } else { f64::max };
        let best = medians.iter().copied().reduce(better);
        // One wild round must not shrink all bars, so its range is cut at the edge.
        let highest = rounds.iter().flatten().copied().fold(f64::MIN_POSITIVE, f64::max);
        let edge = highest.min(1.3 * medians.iter().copied().fold(f64::MIN_POSITIVE, f64::max));
        let length = |value: f64| value.min(edge) / edge * BAR_LENGTH_MAX;
        for ((side, rounds), median) in report.sides.iter().zip(&rounds).zip(medians) {
            let (Some(&low), Some(&high)) = (rounds.first(), rounds.last()) else { continue };
            self.add_line(ROW_HEIGHT, "side", &side.name);
            let color = if side.name.starts_with("Corelog") { "own" } else { "other" };
            let fill = if side.name == super::AS_CONFIGURED { " unflushed" } else { "" };
            let (top, middle) = (self.y - 12, self.y - 5);
            let (bar, from, to) = (length(median), BAR_LEFT + length(low), BAR_LEFT + length(high));
            _ = writeln!(
                self.body,
                r#"<rect x="{BAR_LEFT}" y="{top}" width="{bar:.1}" height="14" class="{color}{fill}"/><path d="M{from:.1} {middle}H{to:.1}" class="range"/>"#
            );
            let weight = if marks_best && Some(median) == best { "best" } else { "value" };
            self.add_text(to + 6.0, weight, &(figure.show)(median));
        }
    }

    fn add_notes(&mut self, reports: &[Report]) {
        let sides = || reports.iter().flat_map(|report| &report.sides);
        let rounds = || sides().flat_map(|side| &side.rounds);
        let fewest = sides().map(|side| side.rounds.len()).min().unwrap_or(0);
        let steal = rounds().map(|round| round.steal_percent).fold(0.0, f64::max);
        let most = sides().map(|side| side.rounds.len()).max().unwrap_or(0);
        let count = if fewest == most { most.to_string() } else { format!("{fewest} to {most}") };
        let mut notes = vec![match most {
            1 => ONE_ROUND.to_owned(),
            _ => format!("Medians of {count} rounds in turns. Thin lines show their range."),
        }];
        if let Some(kafka) = sides().find(|side| side.name == super::AS_CONFIGURED) {
            notes.insert(
                0,
                "Hollow bars: by default Kafka acknowledges without a flush to the disk.".into(),
            );
            notes.push(format!("{}, {}.", kafka.brokers, kafka.about.version));
        }
        notes.extend(reports.iter().flat_map(Report::cache_warnings));
        let host = &reports[0].host;
        let kernel = host.kernel.split('-').next().unwrap_or_default();
        let kind = match host.hypervisor {
            true => format!("A virtual machine with up to {steal:.0} % of steal"),
            false => "The machine".to_owned(),
        };
        notes.push(format!(
            "{kind}: {} x {}, {:.0} GiB, Linux {}, {}.",
            host.cores, host.processor, host.memory_gib, kernel, host.file_system
        ));
        self.y += 12;
        for line in notes.iter().flat_map(|note| textwrap::wrap(note, NOTE_LENGTH_MAX)) {
            self.add_line(17, "soft", &line);
        }
    }

    fn finish(self) -> String {
        let (height, body) = (self.y + MARGIN, self.body);
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img">
<title>Corelog beside Kafka</title>
<style>
{STYLE}</style>
<rect x="0.5" y="0.5" width="{}" height="{}" rx="6" class="back"/>
{body}</svg>
"#,
            WIDTH - 1,
            height - 1
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEST: &str = r#"class="best""#;

    /// A stored result with one figure and 12 measurements, of which the first ones are disturbed.
    fn report(disturbed: usize) -> Report {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("results/beside-kafka/throughput");
        let mut report = read(&folder).unwrap();
        report.sides.iter_mut().for_each(|side| side.rounds.truncate(3));
        let rounds = report.sides.iter_mut().flat_map(|side| &mut side.rounds);
        for (index, round) in rounds.enumerate() {
            round.is_disturbed = index < disturbed;
        }
        report
    }

    #[test]
    fn quiet_run_has_a_winner_and_no_warning() {
        let picture = Picture::of(&[report(0)]);
        assert!(picture.body.contains(BEST));
        assert!(!picture.body.contains("disturbed"));
    }

    #[test]
    fn half_disturbed_run_has_a_winner_and_the_count() {
        let picture = Picture::of(&[report(6)]);
        assert!(picture.body.contains(BEST));
        assert!(picture.body.contains(">6 of 12 measurements were disturbed.<"));
    }

    #[test]
    fn mostly_disturbed_run_begins_with_a_warning_and_has_no_winner() {
        let picture = Picture::of(&[report(12), report(1)]);
        assert!(!picture.body.contains(BEST));
        assert!(picture.body.lines().next().unwrap().contains("13 of 24 measurements"));
        assert!(picture.body.contains("cannot be compared"));
        assert_eq!(picture.warnings.len(), 1);
    }

    #[test]
    fn mostly_disturbed_load_has_no_winner_beside_a_quiet_load() {
        let picture = Picture::of(&[report(7), report(0)]);
        assert_eq!(picture.body.matches(BEST).count(), 1);
        assert!(picture.warnings[1].contains("7 of 12 measurements"));
    }

    #[test]
    fn backlog_is_shown_with_its_disk_reads_or_with_a_warning() {
        let mut report = report(0);
        report.scenario.readers.backlog = true;
        for (index, side) in report.sides.iter_mut().enumerate() {
            for round in &mut side.rounds {
                round.backlog_per_second = Some(123_456.0);
                round.disk_read_per_byte = (index > 0).then_some(7.25);
            }
        }

        for shown in [report.page(), Picture::of(&[report]).body] {
            assert_eq!(shown.matches(">123,456<").count(), 4);
            assert_eq!(shown.matches(">7.25<").count(), 3);
            assert_eq!(shown.matches(": Reads from the disk are unknown").count(), 1);
        }
    }

    #[test]
    fn single_round_promises_no_medians_or_lines() {
        let mut report = report(0);
        report.sides.iter_mut().for_each(|side| side.rounds.truncate(1));
        let picture = Picture::of(&[report]);
        assert!(picture.body.contains(ONE_ROUND));
        assert!(!picture.body.contains("Thin lines"));
    }
}
