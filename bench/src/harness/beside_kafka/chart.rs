//! Draws stored `beside-kafka` results as one SVG file. Each load has a panel, and a description of the machine appears
//! below the panels. If the first loads differ only in their rate, they share two panels that plot latency against
//! load.
//!
//! The panels in a row share one set of side labels. The image paints its own light or dark background, so that it is
//! legible on either kind of page.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use corelog_rig::latency::{median, show};
use corelog_rig::report::thousands;

use super::series::{Line, Series};
use super::{Disturbances, ONE_ROUND, RESULT_FILE, Report, Round, label};
use crate::harness::page::axis::Axis;
use crate::harness::page::escape;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Result folders, all from one machine. If the first results differ only in rate and are in increasing order, they
    /// are drawn as lines
    #[arg(required = true)]
    results: Vec<PathBuf>,
    /// Output file for the chart
    #[arg(long, default_value = "chart.svg")]
    out: PathBuf,
}

const PANELS_PER_ROW: usize = 2;

/// All lengths are in pixels.
const WIDTH: u32 = 800;
const MARGIN: u32 = 14;
/// Left edge of the panels. The side labels go to the left of it.
const PANELS_LEFT: f64 = 176.0;
const PANEL_WIDTH: f64 = 310.0;
/// Space for the value label after the longest bar.
const VALUE_WIDTH: f64 = 76.0;
const LINE_HEIGHT: u32 = 17;
const ROW_GAP: u32 = 10;
/// Left edge of a line chart's grid. The latency labels go to the left of it.
const GRID_LEFT: f64 = 52.0;
const GRID_WIDTH: f64 = 240.0;
const GRID_HEIGHT: u32 = 170;
/// Space between the grid's edges and the outermost rates.
const GRID_PADDING: f64 = 20.0;
/// Offset between the lines of two sides, so that their ranges do not hide each other.
const SIDE_SHIFT: f64 = 2.5;
/// The range drawn for a bar is clipped at this multiple of the longest bar's length, so that one outlier round does
/// not shrink all bars.
const RANGE_FACTOR_MAX: f64 = 1.3;
/// A bar that is more than this many times as long as the shortest one is cut off, so that an overloaded broker does not
/// shrink all other bars to nothing.
const BAR_FACTOR_MAX: f64 = 100.0;

/// Maximum characters per line in the notes.
const NOTE_LENGTH_MAX: usize = 130;
/// Maximum characters per line in a panel title.
const TITLE_LENGTH_MAX: usize = 39;

/// Renderers other than browsers do not support CSS variables, so each rule spells out its colors.
const STYLE: &str = "\
text { font-family: system-ui, 'Segoe UI', Helvetica, Arial, sans-serif; font-size: 12px; fill: #1f2328; }
.back { fill: #ffffff; stroke: #d1d9e0; }
.load { font-size: 13px; font-weight: 700; }
.best { font-weight: 700; }
.soft { fill: #59636e; }
.end { text-anchor: end; }
.middle { text-anchor: middle; }
.native { fill: #0969da; stroke: #0969da; }
.port { fill: #54b4f0; stroke: #54b4f0; }
.kafka { fill: #d4760a; stroke: #d4760a; }
.redis { fill: #b0469b; stroke: #b0469b; }
.nats { fill: #1a7f37; stroke: #1a7f37; }
.baseline { fill: #818b98; stroke: #818b98; }
.unflushed { fill-opacity: 0.2; }
.line { fill: none; stroke-width: 2; }
.line.unflushed { stroke-dasharray: 4 3; }
.grid { stroke: #818b98; stroke-opacity: 0.25; }
.range { stroke: #1f2328; }
.cut { stroke: #ffffff; stroke-width: 3; }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc; }
  .back { fill: #0d1117; stroke: #3d444d; }
  .soft { fill: #a6adb7; }
  .range { stroke: #f0f6fc; }
  .cut { stroke: #0d1117; }
}
";

/// The CSS classes that set a side's color.
fn class_of(side: &str) -> &'static str {
    match side {
        super::NATIVE_PORT => "native",
        super::KAFKA_PORT => "port",
        super::REDIS => "redis",
        super::NATS => "nats",
        super::BASELINE => "baseline",
        super::AS_CONFIGURED => "kafka unflushed",
        _ => "kafka",
    }
}

/// One group of bars.
struct Figure {
    name: &'static str,
    is_lower_better: bool,
    /// Extracts the metric from a round. The second argument is the record size in bytes.
    of: fn(&Round, usize) -> Option<f64>,
    show: fn(f64) -> String,
}

const WRITERS: [Figure; 2] = [
    latency("median ack latency", |round, _| Some(round.p50_ns as f64)),
    latency("p99 ack latency", |round, _| Some(round.p99_ns as f64)),
];

const READERS: [Figure; 2] = [
    latency("median end to end", |round, _| Some(round.end_to_end_p50_ns? as f64)),
    latency("p99 end to end", |round, _| Some(round.end_to_end_p99_ns? as f64)),
];

const RATE: [Figure; 1] = [Figure {
    name: "throughput (higher is better)",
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
        name: "read amplification",
        is_lower_better: true,
        of: |round, _| round.disk_read_per_byte,
        show: |ratio| format!("{ratio:.2}"),
    },
];

const fn latency(name: &'static str, of: fn(&Round, usize) -> Option<f64>) -> Figure {
    Figure { name, is_lower_better: true, of, show: |nanos| show(nanos as u64) }
}

/// Returns the metrics to draw for a report. They depend on the kind of load, because the rate is fixed in an open
/// loop, and response time is not measured in a closed loop.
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

/// The position of one group of bars in its row.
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
    if let Some(warning) = noise_warning(&reports) {
        println!("{warning}");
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
/// Returns a warning if the host was noisy during any measurement.
fn noise_warning(reports: &[Report]) -> Option<String> {
    let Disturbances { noisy, all } =
        Disturbances::of(reports.iter().flat_map(|report| &report.sides));
    let is_grave = reports.iter().any(|report| report.disturbances().prevent_comparison());
    let consequence = if is_grave { ", so treat differences below 2x as ties" } else { "" };
    (noisy > 0)
        .then(|| format!("The host was noisy in {noisy} of {all} measurements{consequence}."))
}

#[derive(Default)]
struct Picture {
    body: String,
    /// The y coordinate of the last line's text baseline.
    y: u32,
}

impl Picture {
    fn of(reports: &[Report]) -> Self {
        let mut picture = Self::default();
        let (series, others) = Series::split_off(reports);
        if let Some(series) = series {
            picture.add_series(&series);
        }
        for row in others.chunks(PANELS_PER_ROW) {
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

    /// Plots the median and the p99 against the rate, with the side labels on the left.
    fn add_series(&mut self, series: &Series<'_>) {
        self.y += ROW_GAP + LINE_HEIGHT;
        self.add_text(PANELS_LEFT, self.y, "load", &series.title());
        self.y += LINE_HEIGHT;
        let medians = series.lines(|round| round.p50_ns, |baseline| baseline.p50);
        let tails = series.lines(|round| round.p99_ns, |baseline| baseline.p99);
        let [median, tail] = WRITERS.map(|figure| format!("{} (lower is better)", figure.name));
        self.add_curves(PANELS_LEFT, &median, series, &medians);
        self.add_curves(PANELS_LEFT + PANEL_WIDTH, &tail, series, &tails);

        let mut y = self.y;
        for line in &medians {
            y += LINE_HEIGHT + ROW_GAP;
            self.add_text(f64::from(MARGIN), y, "side", label(line.side));
            self.add_path(
                &format!("M{MARGIN} {}h120", y + 6),
                &format!("line {}", class_of(line.side)),
            );
        }
        self.y += ROW_GAP + GRID_HEIGHT + LINE_HEIGHT + ROW_GAP;
    }

    /// Draws a panel below the last line. Both axes are logarithmic.
    fn add_curves(&mut self, panel_left: f64, name: &str, series: &Series<'_>, lines: &[Line<'_>]) {
        let left = panel_left + GRID_LEFT;
        let bottom = self.y + ROW_GAP + GRID_HEIGHT;
        self.add_text(left, self.y, "soft", name);

        // Only the medians determine the scale, so that one outlier round does not flatten all lines.
        let medians = || lines.iter().flat_map(|line| &line.points).map(|point| point.median_ns);
        let lowest = medians().fold(f64::MAX, f64::min);
        let highest = medians().fold(0.0, f64::max);
        let times = Axis::log("", lowest, highest, |nanos| show(nanos as u64).replace(".00", ""));
        let y_of = |nanos: f64| f64::from(bottom) - times.position(nanos) * f64::from(GRID_HEIGHT);
        let width = GRID_WIDTH - 2.0 * GRID_PADDING;
        let x_of = |rate: f64| left + GRID_PADDING + series.position(rate) * width;

        for (nanos, label) in &times.ticks {
            let y = y_of(*nanos);
            self.add_path(&format!("M{left} {y:.1}h{GRID_WIDTH}"), "grid");
            self.add_text(left - 5.0, y as u32 + 4, "soft end", label);
        }
        for (rate, _) in series.reports() {
            let label = format!("{}/s", thousands(rate));
            self.add_text(x_of(rate), bottom + LINE_HEIGHT, "soft middle", &label);
        }

        for (index, line) in lines.iter().enumerate().rev() {
            let shift = SIDE_SHIFT * (index as f64 - lines.len() as f64 / 2.0);
            let class = class_of(line.side);
            let mut corners = Vec::new();
            for point in &line.points {
                let x = x_of(point.rate) + shift;
                let range =
                    format!("M{x:.1} {:.1}V{:.1}", y_of(point.lowest_ns), y_of(point.highest_ns));
                self.add_path(&range, class);
                corners.push(format!("{x:.1} {:.1}", y_of(point.median_ns)));
            }
            self.add_path(&format!("M{}", corners.join("L")), &format!("line {class}"));
        }
    }

    fn add_path(&mut self, path: &str, class: &str) {
        _ = writeln!(self.body, r#"<path d="{path}" class="{class}"/>"#);
    }

    fn add_titles(&mut self, row: &[Report]) {
        let top = self.y + ROW_GAP;
        for (index, report) in row.iter().enumerate() {
            let left = PANELS_LEFT + index as f64 * PANEL_WIDTH;
            let mut y = top;
            for line in textwrap::wrap(&report.scenario.title, TITLE_LENGTH_MAX) {
                y += LINE_HEIGHT;
                self.add_text(left, y, "load", &line);
            }
            self.y = self.y.max(y);
        }
    }

    fn add_panels(&mut self, row: &[Report]) {
        // Kafka with fsync is measured only for a durable load, so the loads in a row may have different sides.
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
            self.add_line("side", label(side));
        }
    }

    /// Draws the metric's name on the last line, and its bars on the lines that follow.
    fn add_bars(
        &mut self,
        column: &Column<'_>,
        report: &Report,
        figure: &Figure,
        marks_best: bool,
    ) {
        let left = column.left;
        self.add_text(left, self.y, "soft", figure.name);

        let of = |round: &Round| (figure.of)(round, report.scenario.records.bytes);
        let rounds: Vec<_> = report.sides.iter().map(|side| side.sorted(of)).collect();
        let medians: Vec<_> = rounds.iter().cloned().map(median).collect();
        let better = if figure.is_lower_better { f64::min } else { f64::max };
        let best = medians.iter().copied().reduce(better);

        let highest = rounds.iter().flatten().copied().fold(f64::MIN_POSITIVE, f64::max);
        let shortest_bar =
            medians.iter().copied().filter(|bar| *bar > 0.0).fold(f64::MAX, f64::min);
        let whole_bars =
            medians.iter().copied().filter(|bar| *bar <= BAR_FACTOR_MAX * shortest_bar);
        let longest_bar = whole_bars.fold(f64::MIN_POSITIVE, f64::max);
        let edge = highest.min(RANGE_FACTOR_MAX * longest_bar);
        let length = |value: f64| value.min(edge) / edge * (column.width - VALUE_WIDTH);

        for ((side, rounds), median) in report.sides.iter().zip(&rounds).zip(medians) {
            let (Some(&low), Some(&high)) = (rounds.first(), rounds.last()) else { continue };
            let lines_above = column.sides.iter().take_while(|name| **name != side.name).count();
            let y = self.y + (lines_above as u32 + 1) * LINE_HEIGHT;

            let class = class_of(&side.name);
            let (top, middle) = (y - 10, y - 4);
            let (bar, from, to) = (length(median), left + length(low), left + length(high));
            _ = writeln!(
                self.body,
                r#"<rect x="{left}" y="{top}" width="{bar:.1}" height="12" class="{class}"/><path d="M{from:.1} {middle}H{to:.1}" class="range"/>"#
            );
            if median > edge {
                self.add_path(&format!("M{:.1} {}l-5 16", left + bar - 7.0, top - 2), "cut");
            }
            let weight = if marks_best && Some(median) == best { "best" } else { "value" };
            self.add_text(to + 4.0, y, weight, &(figure.show)(median));
        }
    }

    /// Adds notes on the method and the machine. Each load's own report has the details.
    fn add_notes(&mut self, reports: &[Report]) {
        let sides = || reports.iter().flat_map(|report| &report.sides);
        let fewest = sides().map(|side| side.rounds.len()).min().unwrap_or(0);
        let most = sides().map(|side| side.rounds.len()).max().unwrap_or(0);
        let count = if fewest == most { most.to_string() } else { format!("{fewest} to {most}") };
        let mut method = vec![match most {
            1 => ONE_ROUND.to_owned(),
            _ => format!("Medians of {count} runs; whiskers show the range."),
        }];
        method.extend(noise_warning(reports));

        let host = &reports[0].host;
        let kind = if host.hypervisor { "Virtual machine" } else { "Machine" };
        let mut setup = vec![format!("{kind}: {} x {}.", host.cores, host.processor)];
        if let Some(kafka) = sides().find(|side| side.name == super::AS_CONFIGURED) {
            setup.push(format!("{}.", kafka.brokers));
        }
        if let Some(redis) = sides().find(|side| side.name == super::REDIS) {
            setup.push(format!("Redis {}.", redis.about.version));
        }
        if let Some(nats) = sides().find(|side| side.name == super::NATS) {
            setup.push(format!("NATS {}.", nats.about.version));
        }

        let mut notes = vec![method.join(" "), setup.join(" ")];
        notes.extend(reports.iter().flat_map(Report::cache_warnings));
        self.y += ROW_GAP;
        for line in notes.iter().flat_map(|note| textwrap::wrap(note, NOTE_LENGTH_MAX)) {
            self.add_line("soft", &line);
        }
    }

    fn finish(self) -> String {
        let (height, body) = (self.y + MARGIN, self.body);
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img">
<title>Corelog compared with Kafka</title>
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

    /// A stored result with one metric and 12 measurements, of which the first `noisy` are noisy.
    fn report(noisy: usize) -> Report {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("results/beside-kafka/throughput");
        let mut report = read(&folder).unwrap();
        report.sides.iter_mut().for_each(|side| side.rounds.truncate(3));
        let rounds = report.sides.iter_mut().flat_map(|side| &mut side.rounds);
        for (index, round) in rounds.enumerate() {
            round.is_noisy = index < noisy;
        }
        report
    }

    /// The `axis` coordinate of the first element with this text.
    fn coordinate(picture: &Picture, axis: char, text: &str) -> u32 {
        let line = picture.body.lines().find(|line| line.contains(text)).unwrap();
        let (_, rest) = line.split_once(&format!(" {axis}=")).unwrap();
        rest.split('"').nth(1).unwrap().parse().unwrap()
    }

    #[test]
    fn quiet_run_has_a_winner_and_no_warning() {
        let picture = Picture::of(&[report(0)]);
        assert!(picture.body.contains(BEST));
        assert!(!picture.body.contains("noisy"));
    }

    #[test]
    fn chart_and_report_both_tolerate_disturbances_in_a_fifth_of_the_measurements() {
        for (noisy, is_tolerated) in [(2, true), (3, false)] {
            let report = report(noisy);
            assert_eq!(report.page().contains(r#"class="banner warning""#), !is_tolerated);

            let chart = Picture::of(&[report]).body;
            assert_eq!(chart.contains(BEST), is_tolerated);
            assert_eq!(chart.contains("treat differences below 2x as ties"), !is_tolerated);
            assert!(chart.contains(&format!("noisy in {noisy} of 12 measurements")));
        }
    }

    #[test]
    fn noisy_load_has_no_winner_beside_a_quiet_load() {
        let picture = Picture::of(&[report(7), report(1)]);
        assert_eq!(picture.body.matches(BEST).count(), 1);
        assert!(picture.body.contains(" 8 of 24 measurements"));
    }

    #[test]
    fn figures_begin_below_the_longest_title_of_their_row() {
        let mut long = report(0);
        long.scenario.title = format!("{} wrapped", "a".repeat(TITLE_LENGTH_MAX));
        let picture = Picture::of(&[report(0), long]);

        let y = |text: &str| coordinate(&picture, 'y', text);
        assert_eq!(y(RATE[0].name), y(">wrapped<") + LINE_HEIGHT);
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
        partial.scenario.records.bytes = 1;
        partial.sides[2].rounds.iter_mut().for_each(|round| round.per_second = 7e6);
        let picture = Picture::of(&[report(0), partial]);

        let baseline = |text: &str| coordinate(&picture, 'y', text);
        assert_eq!(baseline(">7 MB/s<"), baseline(">Kafka (default, no fsync)<"));
    }

    #[test]
    fn bar_over_100_times_the_shortest_is_truncated_and_still_shows_its_value() {
        let picture = |last_rate: f64| {
            let mut report = report(0);
            report.scenario.records.bytes = 1;
            for (side, rate) in report.sides.iter_mut().zip([1e6, 2e6, 3e6, last_rate]) {
                side.rounds.iter_mut().for_each(|round| round.per_second = rate);
            }
            Picture::of(&[report]).body
        };
        assert!(!picture(99e6).contains(r#"class="cut""#));

        let cut = picture(900e6);
        assert_eq!(cut.matches(r#"class="cut""#).count(), 1);
        assert!(cut.contains(">900 MB/s<"));
        assert!(cut.contains(r#"width="60.0" height="12" class="native""#), "{cut}");
    }

    #[test]
    fn loads_become_lines_only_if_they_differ_in_nothing_but_a_rising_rate() {
        let at_rate = |per_second: f64, partitions: u32| {
            let mut report = report(0);
            report.scenario.schedule = corelog_rig::schedule::Plan::Constant { per_second };
            report.scenario.topics.partitions = partitions;
            report
        };
        let has_lines = |second: Report| {
            Picture::of(&[at_rate(100.0, 1), second]).body.contains(r#"class="line native""#)
        };
        assert!(has_lines(at_rate(200.0, 1)));
        assert!(!has_lines(at_rate(200.0, 2)));
        assert!(!has_lines(at_rate(100.0, 1)));
    }

    #[test]
    fn single_round_promises_no_medians_or_lines() {
        let mut report = report(0);
        report.sides.iter_mut().for_each(|side| side.rounds.truncate(1));
        let picture = Picture::of(&[report]);
        assert!(picture.body.contains(ONE_ROUND));
        assert!(!picture.body.contains("whiskers"));
    }
}
