//! `prove`: compares two layouts. `corelog-bench compare` measures them alternately and produces the verdicts. This
//! module switches the host settings between measurements, and reports the better layout.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::apply::{Changes, Journal, Root};
use crate::bench::{Bench, BenchProgram};
use crate::error::{Error, Result};
use crate::host::Host;
use crate::layout::Layout;
use crate::{files, text};

/// The argument that selects a broker without a layout.
const DEFAULT: &str = "default";

#[derive(clap::Args)]
pub struct Arguments {
    /// Layout file, or `default` for the broker without a layout
    a: PathBuf,
    /// The layout to compare against, in the same form
    b: PathBuf,
    /// Benchmark scenario: a file, or a name from `corelog-bench scenarios`
    #[arg(long, default_value = "fifty-keyed-producers")]
    scenario: String,
    /// The deciding metric [default: p50; throughput in a closed loop]
    #[arg(long, value_parser = ["p50", "p99", "throughput"])]
    by: Option<String>,
    /// Number of measurement pairs. More pairs detect smaller differences
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(5..=10_000))]
    rounds: u64,
    /// Length of each measurement
    #[arg(long, default_value_t = 0.5, value_parser = text::number_within(0.1, 3600.0))]
    seconds: f64,
    /// Ignore differences smaller than this [default: 5, and 25 for p99]
    #[arg(long, value_name = "PERCENT", value_parser = text::number_within(2.0, 100.0))]
    threshold: Option<f64>,
    /// Apply each layout's host settings while it is being measured, and revert them at the end. Needs root
    #[arg(long)]
    with_host: bool,
    /// Directory on the disk to use [default: the layouts' data directory, else .]
    #[arg(long, value_name = "DIRECTORY")]
    data: Option<PathBuf>,
    /// Keep the bench's report.html and compare.json in this folder
    #[arg(long, value_name = "FOLDER")]
    out: Option<PathBuf>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    bench: BenchProgram,
    #[command(flatten)]
    root: Root,
}

/// The bench's `compare.json`.
#[derive(Deserialize)]
struct Comparison {
    /// A sentence about how noisy the machine was.
    quiet: String,
    /// Names of A's and B's backends.
    io_backends: [String; 2],
    lines: Vec<Line>,
}

#[derive(Serialize, Deserialize)]
struct Line {
    figure: String,
    a: String,
    b: String,
    ratio: Ratio,
    #[serde(alias = "verdict")]
    better: Better,
}

/// B divided by A, with its 95 % interval.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Ratio {
    low: f64,
    middle: f64,
    high: f64,
}

/// The better side, according to the bench's verdict on B.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Better {
    #[serde(rename(deserialize = "worse"))]
    A,
    #[serde(rename(deserialize = "better"))]
    B,
    #[serde(rename(deserialize = "same"))]
    Neither,
    Unknown,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let root = &arguments.root.root;
    let mut data = Vec::from_iter(arguments.data.clone());
    let mut layouts = Vec::new();
    for path in [&arguments.a, &arguments.b] {
        layouts.push(match path == Path::new(DEFAULT) {
            true => Layout::default(),
            false => Layout::read_with_host(path, root, &data)?.0,
        });
    }
    data.extend(layouts.iter().flat_map(|it| it.host.data.clone()));
    data.truncate(1);
    let host = Host::read(root, &data)?;
    crate::apply::require_no_fence(&host)?;
    let bench = Bench::new(arguments.bench.find()?, &host)?;
    let changes: Vec<_> = layouts.iter().map(|layout| Changes::of(root, &host, layout)).collect();
    let comparison = if arguments.with_host {
        let mut journal = Journal::open(root)?;
        journal.require_empty()?;
        let comparison = compare(arguments, &bench, |side| {
            journal.revert()?;
            journal.apply(&changes[side].list).map(drop)
        });
        journal.revert()?;
        comparison?
    } else {
        if changes[0].list != changes[1].list {
            text::warn(
                "Both sides run on the host as it is. --with-host also compares their host settings.",
            );
        }
        compare(arguments, &bench, |_| Ok(()))?
    };
    let wanted = arguments.by.as_deref().unwrap_or_default();
    let deciding = comparison.lines.iter().find(|line| line.figure.contains(wanted));
    let missing = || {
        bench.failure("it did not measure the deciding figure. A closed loop has no p50 or p99.")
    };
    report(arguments, &comparison, deciding.ok_or_else(missing)?);
    Ok(())
}

/// Runs the comparison. Before each measurement, the bench waits for a call to `before_turn`. The argument is 0 for
/// layout A and 1 for layout B.
fn compare(
    arguments: &Arguments,
    bench: &Bench,
    mut before_turn: impl FnMut(usize) -> Result<()>,
) -> Result<Comparison> {
    let empty = bench.path("default.toml");
    files::write(&empty, "")?;
    let layouts =
        [&arguments.a, &arguments.b].map(|it| if it == Path::new(DEFAULT) { &empty } else { it });
    let out = arguments.out.clone().unwrap_or_else(|| bench.path("result"));
    let mut command = bench.command("compare", arguments.seconds);
    command
        .args(["own", "own", "--step", "--scenario", &arguments.scenario, "--layouts"])
        .args(layouts);
    command.args(["--rounds", &arguments.rounds.to_string(), "--out"]).arg(&out);
    command.args(arguments.threshold.map(|percent| format!("--threshold={percent}")));
    // The first pair is a warm-up.
    let progress = text::progress(2 * (arguments.rounds + 1));
    bench.run(&mut command, |line, input| {
        let Some(side) = ["turn A", "turn B"].iter().position(|turn| *turn == line) else {
            return Ok(());
        };
        before_turn(side)?;
        progress.inc(1);
        writeln!(input).map_err(|error| bench.failure(error))
    })?;
    let path = out.join("compare.json");
    let json = files::read(&path).map_err(Error::file("read", &path))?;
    serde_json::from_str(&json).map_err(|error| Error::content(&path, error))
}

impl Ratio {
    fn inverse(self) -> Self {
        Self { low: 1.0 / self.high, middle: 1.0 / self.middle, high: 1.0 / self.low }
    }

    /// Formats the change in percent, and its interval.
    fn show(self) -> (String, String) {
        let [low, middle, high] = [self.low, self.middle, self.high].map(|it| (it - 1.0) * 100.0);
        (format!("{middle:+.1} %"), format!("{low:+.1} to {high:+.1} %"))
    }
}

fn report(arguments: &Arguments, comparison: &Comparison, deciding: &Line) {
    let (a, b) = (arguments.a.display(), arguments.b.display());
    let better = deciding.better;
    let figure = &deciding.figure;
    let (change, interval) =
        if better == Better::A { deciding.ratio.inverse() } else { deciding.ratio }.show();
    let conclusion = match better {
        Better::Neither => format!(
            "No difference in {figure} was found. With 95 % confidence B is within {interval} of \
             A; more --rounds narrow that."
        ),
        Better::Unknown => {
            "No verdict: run it again on a quiet machine. More --rounds help only if stalls are rare.".to_owned()
        }
        Better::A | Better::B => {
            let name = if better == Better::A { &a } else { &b };
            let is_wide = (deciding.ratio.low..=deciding.ratio.high).contains(&1.0);
            let reason = if is_wide {
                " Stalls have widened that interval, but most pairs of turns confirm the result."
            } else {
                ""
            };
            format!(
                "{name} is better: {figure} {change} ({interval} with 95 % confidence).{reason}"
            )
        }
    };
    let Comparison { quiet, io_backends, lines, .. } = comparison;
    if arguments.json {
        let json = serde_json::json!({
            "better": better,
            "conclusion": conclusion,
            "machine": quiet,
            "io_backends": io_backends,
            "figures": lines,
        });
        return text::say(&json.to_string());
    }
    let row = |line: &Line| {
        let better = match line.better {
            Better::A => "A",
            Better::B => "B",
            Better::Neither => "neither",
            Better::Unknown => "unknown",
        };
        let (change, interval) = line.ratio.show();
        vec![line.figure.clone(), line.a.clone(), line.b.clone(), change, interval, better.into()]
    };
    let table =
        text::table(&["", "A", "B", "B to A", "95 % interval", "better"], lines.iter().map(row));
    let [a_io, b_io] = io_backends;
    let Arguments { scenario, rounds, seconds, .. } = arguments;
    text::say(&format!(
        "A: {a}, I/O by {a_io}\nB: {b}, I/O by {b_io}\n{scenario}, {rounds} pairs of {seconds} s in turns\n\n{table}\n"
    ));
    text::say_wrapped(&format!("{quiet}\n{conclusion}"));
}
