//! Draws stored results of `beside-kafka` as one SVG file: a panel for each load, and the machine below.
//!
//! The panels of a row share the names of the sides. The picture paints its own background, light or dark, so that it
//! is legible on a page of either kind.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use corelog_rig::latency::{median, show};
use corelog_rig::report::thousands;

use super::{Disturbances, ONE_ROUND, RESULT_FILE, Report, Round};
use crate::harness::page::escape;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Folders of the results, from one machine
    #[arg(required = true)]
    results: Vec<PathBuf>,
    /// File for the chart
    #[arg(long, default_value = "chart.svg")]
    out: PathBuf,
}

const PANELS_PER_ROW: usize = 2;

/// All lengths are in pixels.
const WIDTH: u32 = 800;
const MARGIN: u32 = 14;
/// Leaves room for the names of the sides.
const PANELS_LEFT: f64 = 156.0;
const PANEL_WIDTH: f64 = 320.0;
/// Room for the value behind the longest bar.
const VALUE_WIDTH: f64 = 76.0;
const LINE_HEIGHT: u32 = 17;
const ROW_GAP: u32 = 10;

/// Characters of a line of the notes.
const NOTE_LENGTH_MAX: usize = 120;
/// Characters of a line of a panel's title.
const TITLE_LENGTH_MAX: usize = 39;

const STYLE: &str = "\
svg { --back: #ffffff; --edge: #d1d9e0; --ink: #1f2328; --soft: #59636e; --own: #0969da; --other: #d4760a; --bad: #cf222e; }
@media (prefers-color-scheme: dark) {
  svg { --back: #0d1117; --edge: #3d444d; --ink: #f0f6fc; --soft: #a6adb7; --own: #4493f8; --other: #e3963e; --bad: #ff7b72; }
}
text { font: 12px system-ui, 'Segoe UI', Helvetica, Arial, sans-serif; fill: var(--ink); }
.back { fill: var(--back); stroke: var(--edge); }
.load { font-size: 13px; font-weight: 700; }
.best { font-weight: 700; }
.warning { font-weight: 700; fill: var(--bad); }
.soft { fill: var(--soft); }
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

const WRITERS: [Figure; 2] = [
    latency("acknowledged, median", |round, _| Some(round.p50_ns as f64)),
    latency("acknowledged, p99", |round, _| Some(round.p99_ns as f64)),
];

const READERS: [Figure; 2] = [
    latency("at a consumer, median", |round, _| Some(round.end_to_end_p50_ns? as f64)),
    latency("at a consumer, p99", |round, _| Some(round.end_to_end_p99_ns? as f64)),
];

const RATE: [Figure; 1] = [Figure {
    name: "acknowledged (longer is better)",
    is_lower_better: false,
    of: |round, bytes| Some(round.per_second * bytes as f64 / 1e6),
    show: |megabytes| format!("{} MB/s", thousands(megabytes)),
}];

const BACKLOG: [Figure; 2] = [
    Figure {
        name: "records per second",
        is_lower_better: false,
        of: |round, _| round.backlog_per_second,
        show: thousands,
    },
    Figure {
        name: "disk bytes per byte read",
        is_lower_better: true,
        of: |round, _| round.disk_read_per_byte,
        show: |ratio| format!("{ratio:.2}"),
    },
];

const fn latency(name: &'static str, of: fn(&Round, usize) -> Option<f64>) -> Figure {
    Figure { name, is_lower_better: true, of, show: |nanos| show(nanos as u64) }
}

/// An open loop sets the rate, and a closed loop has no response time. So each has its own figures.
fn figures_of(report: &Report) -> &'static [Figure] {
    let scenario = &report.scenario;
    if scenario.readers.backlog {
        &BACKLOG
    } else if !scenario.schedule.is_open() {
        &RATE
    } else if scenario.readers.fan_out > 0 {
        &READERS
    } else {
        &WRITERS
    }
}

/// The place of one group of bars in its row.
struct Column<'a> {
    left: f64,
    width: f64,
    /// The names of the row's sides, one for each line.
    sides: &'a [&'a str],
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let reports = arguments.results.iter().map(|folder| read(folder));
    let reports = reports.collect::<Result<Vec<_>>>()?;
    let machine = reports[0].host.describe();
    ensure!(
        reports.iter().all(|report| report.host.describe() == machine),
        "the results are from different machines: draw a chart for each"
    );
    std::fs::write(&arguments.out, Picture::of(&reports).finish())
        .with_context(|| arguments.out.display().to_string())?;

    println!("{}", arguments.out.display());
    if let Some(warning) = overall_warning(&reports) {
        println!("{warning}");
    }
    for report in &reports {
        if let Some(warning) = panel_warning(report) {
            println!("{}: {warning}", report.scenario.title);
        }
    }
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

/// The red note of a load whose figures cannot be compared.
///
/// Sides are compared only within a load, so each load is judged alone, as in its report.
fn panel_warning(report: &Report) -> Option<String> {
    let counts = report.disturbances();
    counts.prevent_comparison().then(|| format!("{} of {} disturbed", counts.disturbed, counts.all))
}

/// The red line that counts the disturbed measurements of all loads, and explains the panels' notes.
fn overall_warning(reports: &[Report]) -> Option<String> {
    let sides = reports.iter().flat_map(|report| &report.sides);
    let Disturbances { disturbed, all } = Disturbances::of(sides);
    if disturbed == 0 {
        return None;
    }

    let mut warning = format!("{disturbed} of {all} measurements were disturbed.");
    if reports.iter().any(|report| report.disturbances().prevent_comparison()) {
        warning.push_str(" The figures of a load marked as disturbed cannot be compared.");
    }
    Some(warning)
}

#[derive(Default)]
struct Picture {
    body: String,
    /// Baseline of the last line.
    y: u32,
}

impl Picture {
    fn of(reports: &[Report]) -> Self {
        let mut picture = Self::default();
        for row in reports.chunks(PANELS_PER_ROW) {
            picture.add_titles(row);
            picture.add_panels(row);
        }
        picture.add_notes(reports);
        picture
    }

    fn add_line(&mut self, class: &str, text: &str) {
        self.y += LINE_HEIGHT;
        self.add_text(f64::from(MARGIN), self.y, class, text);
    }

    fn add_text(&mut self, x: f64, y: u32, class: &str, text: &str) {
        let text = escape(text);
        _ = writeln!(self.body, r#"<text x="{x:.0}" y="{y}" class="{class}">{text}</text>"#);
    }

    /// A warning has its own line below the title, since a title may fill the panel's width.
    fn add_titles(&mut self, row: &[Report]) {
        let top = self.y + ROW_GAP;
        for (index, report) in row.iter().enumerate() {
            let left = PANELS_LEFT + index as f64 * PANEL_WIDTH;
            let mut y = top;
            for line in textwrap::wrap(&report.scenario.title, TITLE_LENGTH_MAX) {
                y += LINE_HEIGHT;
                self.add_text(left, y, "load", &line);
            }

            if let Some(warning) = panel_warning(report) {
                y += LINE_HEIGHT;
                self.add_text(left, y, "warning", &warning);
            }
            self.y = self.y.max(y);
        }
    }

    fn add_panels(&mut self, row: &[Report]) {
        // Only a durable load has a flushing Kafka, so the loads of a row may differ in their sides.
        let mut sides: Vec<&str> = Vec::new();
        for side in row.iter().flat_map(|report| &report.sides) {
            if !sides.contains(&side.name.as_str()) {
                sides.push(&side.name);
            }
        }

        self.y += LINE_HEIGHT;
        let mut left = PANELS_LEFT;
        for report in row {
            let is_quiet = !report.disturbances().prevent_comparison();
            let figures = figures_of(report);
            let width = PANEL_WIDTH / figures.len() as f64;
            for figure in figures {
                let column = Column { left, width, sides: &sides };
                self.add_bars(&column, report, figure, is_quiet);
                left += width;
            }
        }

        for side in sides {
            self.add_line("side", side);
        }
    }

    /// Draws the figure's name on the last line, and its bars on the lines that follow.
    fn add_bars(
        &mut self,
        column: &Column<'_>,
        report: &Report,
        figure: &Figure,
        marks_best: bool,
    ) {
        let left = column.left;
        self.add_text(left, self.y, "soft", figure.name);

        let of = |round: &Round| (figure.of)(round, report.scenario.messages.bytes);
        let rounds: Vec<_> = report.sides.iter().map(|side| side.sorted(of)).collect();
        let medians: Vec<_> = rounds.iter().cloned().map(median).collect();
        let better = if figure.is_lower_better { f64::min } else { f64::max };
        let best = medians.iter().copied().reduce(better);

        // One wild round must not shrink all bars, so its range is cut at the edge.
        let highest = rounds.iter().flatten().copied().fold(f64::MIN_POSITIVE, f64::max);
        let edge = highest.min(1.3 * medians.iter().copied().fold(f64::MIN_POSITIVE, f64::max));
        let length = |value: f64| value.min(edge) / edge * (column.width - VALUE_WIDTH);

        for ((side, rounds), median) in report.sides.iter().zip(&rounds).zip(medians) {
            let (Some(&low), Some(&high)) = (rounds.first(), rounds.last()) else { continue };
            let lines_above = column.sides.iter().take_while(|name| **name != side.name).count();
            let y = self.y + (lines_above as u32 + 1) * LINE_HEIGHT;

            let color = if side.name.starts_with("Corelog") { "own" } else { "other" };
            let fill = if side.name == super::AS_CONFIGURED { " unflushed" } else { "" };
            let (top, middle) = (y - 10, y - 4);
            let (bar, from, to) = (length(median), left + length(low), left + length(high));
            _ = writeln!(
                self.body,
                r#"<rect x="{left}" y="{top}" width="{bar:.1}" height="12" class="{color}{fill}"/><path d="M{from:.1} {middle}H{to:.1}" class="range"/>"#
            );
            let weight = if marks_best && Some(median) == best { "best" } else { "value" };
            self.add_text(to + 4.0, y, weight, &(figure.show)(median));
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
            _ => format!(
                "Medians of {count} rounds in turns. Thin lines show their range, cut at the edge of the group."
            ),
        }];
        if let Some(kafka) = sides().find(|side| side.name == super::AS_CONFIGURED) {
            notes.insert(
                0,
                "Hollow bars: by default Kafka acknowledges without a flush to the disk.".into(),
            );
            notes.push(format!("{}, {}.", kafka.brokers, kafka.about.version));
        }
        notes.insert(
            0,
            "Shorter is better, except for rates. Each group of bars has its own scale.".into(),
        );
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

        self.y += ROW_GAP;
        if let Some(warning) = overall_warning(reports) {
            self.add_line("warning", &warning);
        }
        for line in notes.iter().flat_map(|note| textwrap::wrap(note, NOTE_LENGTH_MAX)) {
            self.add_line("soft", &line);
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

    /// The coordinate `axis` of the first element with this text.
    fn coordinate(picture: &Picture, axis: char, text: &str) -> u32 {
        let line = picture.body.lines().find(|line| line.contains(text)).unwrap();
        let (_, rest) = line.split_once(&format!(" {axis}=")).unwrap();
        rest.split('"').nth(1).unwrap().parse().unwrap()
    }

    #[test]
    fn quiet_run_has_a_winner_and_no_warning() {
        let picture = Picture::of(&[report(0)]);
        assert!(picture.body.contains(BEST));
        assert!(!picture.body.contains("disturbed"));
    }

    #[test]
    fn chart_and_report_both_tolerate_disturbances_in_a_fifth_of_the_measurements() {
        for (disturbed, is_tolerated) in [(2, true), (3, false)] {
            let report = report(disturbed);
            assert_eq!(report.page().contains(r#"class="banner bad""#), !is_tolerated);

            let chart = Picture::of(&[report]).body;
            assert_eq!(chart.contains(BEST), is_tolerated);
            assert_eq!(chart.contains("cannot be compared"), !is_tolerated);
            assert_eq!(chart.contains(&format!(">{disturbed} of 12 disturbed<")), !is_tolerated);
            assert!(chart.contains(&format!(">{disturbed} of 12 measurements were disturbed.")));
        }
    }

    #[test]
    fn disturbed_load_has_no_winner_beside_a_quiet_load() {
        let picture = Picture::of(&[report(7), report(1)]);
        assert_eq!(picture.body.matches(BEST).count(), 1);
        assert_eq!(picture.body.matches(r#"class="warning""#).count(), 2);
        assert!(picture.body.contains(">7 of 12 disturbed<"));
        assert!(picture.body.contains(">8 of 24 measurements"));
    }

    #[test]
    fn warning_has_its_own_line_between_a_wrapped_title_and_the_figures() {
        let mut disturbed = report(7);
        disturbed.scenario.title = format!("{} wrapped", "a".repeat(TITLE_LENGTH_MAX));
        let picture = Picture::of(&[report(0), disturbed]);

        let left = |text: &str| coordinate(&picture, 'x', text);
        let baseline = |text: &str| coordinate(&picture, 'y', text);
        let warning = ">7 of 12 disturbed<";
        assert_eq!(left(warning), left(">wrapped<"));
        assert_eq!(baseline(warning), baseline(">wrapped<") + LINE_HEIGHT);
        assert_eq!(baseline(RATE[0].name), baseline(warning) + LINE_HEIGHT);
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
    fn bar_is_on_the_line_of_its_side_although_its_load_lacks_another_side() {
        let mut partial = report(0);
        partial.sides.remove(2);
        partial.scenario.messages.bytes = 1;
        partial.sides[2].rounds.iter_mut().for_each(|round| round.per_second = 7e6);
        let picture = Picture::of(&[report(0), partial]);

        let baseline = |text: &str| coordinate(&picture, 'y', text);
        assert_eq!(baseline(">7 MB/s<"), baseline(">Kafka, as configured<"));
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
