//! Determines whether side B is worse than side A. Either [`turns`] measures the sides, or [`stored`] loads them. This
//! file compares them and reports the result.

mod stored;
mod turns;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use corelog_rig::interrupt::Interrupted;
use corelog_rig::latency::show;
use corelog_rig::report::{Table, thousands};
use corelog_rig::verdict::{Block, Figure, Pairing, Ratio, Verdict};
use hdrhistogram::Histogram;
use serde::Serialize;

use super::gate::Status;
use super::target::Target;
use super::{folder, page, results_folder};

#[derive(Args)]
pub struct Arguments {
    /// A result folder, `own` (the broker linked into the bench), the path of a corelogd, or a scenario
    a: String,
    /// The other side, in the same form as A. If omitted, A must be a stored run, and that run is repeated
    b: Option<String>,
    /// The metrics to judge by (default: all but p99.9)
    #[arg(long, value_enum, value_delimiter = ',')]
    by: Vec<FigureName>,
    /// Ignore differences below this percentage (default: 5, and 25 for tails; for stored results 20 and 50)
    #[arg(long, value_name = "PERCENT")]
    threshold: Option<f64>,
    /// Folder for the result (default: bench-results/compare)
    #[arg(long)]
    out: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
    /// Length of each baseline measurement, if a stored run is repeated
    #[arg(long, default_value_t = 1.0)]
    baseline_seconds: f64,
    #[command(flatten)]
    turns: turns::Arguments,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum FigureName {
    P50,
    P99,
    #[value(name = "p99.9")]
    P999,
    Throughput,
    ReaderP50,
    ReaderP99,
}

/// The samples of one side. Each list has one block per measurement.
#[derive(Default)]
struct Blocks {
    response: Vec<Block>,
    end_to_end: Vec<Block>,
}

impl Blocks {
    fn push(&mut self, response: &Histogram<u64>, end_to_end: &Histogram<u64>, per_second: f64) {
        self.response.push(Block::new(response, per_second));
        self.end_to_end.push(Block::new(end_to_end, per_second));
    }

    fn len(&self) -> usize {
        self.response.len()
    }
}

/// The samples of both sides, and how they were taken.
#[derive(Serialize)]
struct Sides {
    a: String,
    b: String,
    /// Names of A's and B's I/O backends, if the sides were measured alternately.
    io_backends: Option<[&'static str; 2]>,
    /// Sentences about the method and the machine.
    notes: Vec<String>,
    /// States how many of the measurements were noisy.
    quiet: String,
    #[serde(rename = "is_disturbed")]
    is_noisy: bool,
    /// False if any record was lost, changed or rejected.
    is_clean: bool,
    /// Whether the bench was saturated, which may have hidden a difference.
    is_bench_saturated: bool,
    is_interrupted: bool,
    is_open_loop: bool,
    #[serde(skip)]
    blocks: [Blocks; 2],
    #[serde(skip)]
    pairing: Pairing,
    #[serde(skip)]
    noise: Noise,
}

/// The default thresholds. Each is the fraction by which two identical brokers can differ, for example because their
/// files are in different places on the disk.
#[derive(Clone, Copy)]
struct Noise {
    /// The threshold for the median and the throughput.
    typical: f64,
    tail: f64,
}

#[derive(Serialize)]
struct Line {
    figure: &'static str,
    a: String,
    b: String,
    /// A's value of the metric, in nanoseconds or records per second.
    a_value: f64,
    b_value: f64,
    ratio: Ratio,
    verdict: Verdict,
}

/// The contents of `compare.json`, which `corelog-tune prove` reads.
#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    sides: Sides,
    lines: Vec<Line>,
    verdict: Verdict,
    conclusion: String,
}

pub fn run(arguments: &Arguments) -> Result<Status> {
    ensure!(arguments.threshold.is_none_or(|percent| percent > 0.0), "--threshold must be above 0");
    let out = arguments.out.clone().unwrap_or_else(|| results_folder("compare"));
    let is_folder = |side: &str| Path::new(side).is_dir();
    let sides = match &arguments.b {
        Some(b) if !is_folder(&arguments.a) && !is_folder(b) => {
            turns::measure([&arguments.a, b], &arguments.target, &arguments.turns)?
        }
        _ => stored::load(arguments, &out)?,
    };

    let report = Report::new(sides, arguments);
    let Sides { a, b, notes, quiet, .. } = &report.sides;
    println!(
        "\nA: {a}\nB: {b}\n\n{}\n{}\n{quiet}\n{}",
        report.table(),
        notes.join("\n"),
        report.conclusion
    );
    folder::write_report(&out, "compare.json", &report, &report.page())?;
    ensure!(!report.sides.is_interrupted, Interrupted);
    Ok(report.status())
}

impl FigureName {
    /// Returns `None` if the sides lack this metric or have too few samples.
    fn judge(self, sides: &Sides, threshold_percent: Option<f64>) -> Option<Line> {
        let (name, figure, noise) = match self {
            Self::Throughput => ("throughput", Figure::Throughput, sides.noise.typical),
            _ if !sides.is_open_loop => return None,
            Self::P50 => ("response time p50", Figure::Quantile(0.5), sides.noise.typical),
            Self::P99 => ("response time p99", Figure::Quantile(0.99), sides.noise.tail),
            Self::P999 => ("response time p99.9", Figure::Quantile(0.999), sides.noise.tail),
            Self::ReaderP50 => {
                ("producer to reader p50", Figure::Quantile(0.5), sides.noise.typical)
            }
            Self::ReaderP99 => ("producer to reader p99", Figure::Quantile(0.99), sides.noise.tail),
        };
        let blocks = sides.blocks.each_ref().map(|side| match self {
            Self::ReaderP50 | Self::ReaderP99 => &side.end_to_end,
            Self::P50 | Self::P99 | Self::P999 | Self::Throughput => &side.response,
        });
        let ratio = Ratio::new(figure, blocks[0], blocks[1], sides.pairing)?;
        let threshold = threshold_percent.map_or(noise, |percent| percent / 100.0);
        let verdict = match ratio.verdict(figure, threshold, sides.is_noisy) {
            Verdict::Same if sides.is_bench_saturated => Verdict::Unknown,
            verdict => verdict,
        };

        let [a_value, b_value] = blocks.map(|blocks| figure.of(blocks.iter()));
        let [a, b] = [a_value, b_value].map(|value| match figure {
            Figure::Throughput => format!("{}/s", thousands(value)),
            Figure::Quantile(_) => show(value as u64),
        });
        Some(Line { figure: name, a, b, a_value, b_value, ratio, verdict })
    }
}

impl Report {
    fn new(sides: Sides, arguments: &Arguments) -> Self {
        use FigureName::{P50, P99, ReaderP50, ReaderP99, Throughput};
        let usual = [P50, P99, Throughput, ReaderP50, ReaderP99];
        let figures = if arguments.by.is_empty() { &usual[..] } else { &arguments.by };
        let lines: Vec<_> =
            figures.iter().filter_map(|figure| figure.judge(&sides, arguments.threshold)).collect();

        // By default, an open loop must have p50, p99 and throughput, and a closed loop only throughput. The readers'
        // metrics are optional, because older results lack them.
        let needed = match (arguments.by.len(), sides.is_open_loop) {
            (0, true) => 3,
            (0, false) => 1,
            (chosen, _) => chosen,
        };
        let lacks_figures = lines.len() < needed;
        let least = if lacks_figures { Verdict::Unknown } else { Verdict::Same };
        let verdict = lines.iter().map(|line| line.verdict).fold(least, Verdict::max);

        let deciding = lines.iter().filter(|line| line.verdict == verdict);
        let deciding: Vec<_> = deciding
            .map(|line| format!("{} is {} against {}", line.figure, line.b, line.a))
            .collect();
        let deciding = deciding.join("; ");
        let conclusion = match verdict {
            _ if !sides.is_clean => {
                "FAILED: records were refused, lost, duplicated, reordered or changed.".to_owned()
            }
            Verdict::Unknown if lacks_figures => {
                "No verdict: too little was measured. A closed loop has only its throughput."
                    .to_owned()
            }
            Verdict::Same => "No difference beyond the noise.".to_owned(),
            Verdict::Better | Verdict::Worse => format!("B is {verdict}: its {deciding}."),
            Verdict::Unknown if sides.is_bench_saturated => {
                "No verdict: the bench has set the limit.".to_owned()
            }
            Verdict::Unknown if sides.is_noisy => {
                "No verdict: run it again when the machine is quiet.".to_owned()
            }
            Verdict::Unknown => {
                format!("No verdict: B's {deciding}, but that may be chance. Measure for longer.")
            }
        };
        Self { sides, lines, verdict, conclusion }
    }

    fn status(&self) -> Status {
        match self.verdict {
            _ if !self.sides.is_clean => Status::Failed,
            Verdict::Same | Verdict::Better => Status::Passed,
            Verdict::Unknown => Status::Unknown,
            Verdict::Worse => Status::Failed,
        }
    }

    fn table(&self) -> Table {
        let mut table =
            Table::new("| A | B | B to A | 95 %, overall | 95 %, median pair | verdict on B");
        let interval = |low: f64, high: f64| format!("{low:.2} to {high:.2}");
        for Line { figure, a, b, ratio, verdict, .. } in &self.lines {
            let median_pair = ratio.median_pair.map(|pair| interval(pair.low, pair.high));
            table.row([
                (*figure).into(),
                a.clone(),
                b.clone(),
                format!("{:.2}", ratio.middle),
                interval(ratio.low, ratio.high),
                median_pair.unwrap_or_else(|| "-".into()),
                verdict.to_string(),
            ]);
        }
        table
    }

    fn page(&self) -> String {
        let sides = &self.sides;
        let mut body = page::verdict(self.status(), &self.conclusion) + "<h1>A and B</h1>\n";
        body += &page::banner(&sides.quiet, sides.is_noisy);
        body = page::paragraphs(body, &[format!("A: {}", sides.a), format!("B: {}", sides.b)]);
        body += &page::table(&self.table());
        page::document("A and B", &page::paragraphs(body, &sides.notes))
    }
}

/// A comparison tolerates noise in up to a fifth of its measurements.
pub(super) fn are_too_many(noisy: usize, all: usize) -> bool {
    noisy * 5 > all
}

/// Returns a sentence that says whether the machine was quiet or noisy, and in how many measurements.
pub(super) fn quiet(noisy: usize, all: usize) -> String {
    if are_too_many(noisy, all) {
        format!(
            "NOISY machine in {noisy} of {all} measurements: the sides run at \
             different times, so only a factor of two counts."
        )
    } else {
        format!("Quiet machine in {} of {all} measurements.", all - noisy)
    }
}
