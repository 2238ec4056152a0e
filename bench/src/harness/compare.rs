//! Compares two brokers, or one broker with two settings. Both run all the time and are measured in turns, in
//! alternating order, so that a slow change of the machine affects both.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use corelog_broker::IoBackend;
use corelog_rig::conditions::Watch;
use corelog_rig::latency::{median, show};
use corelog_rig::report::{Table, thousands};
use corelog_rig::run::{Measured, Progress};
use corelog_rig::scenario::Scenario;
use corelog_rig::unix_seconds;
use serde::Serialize;

use super::host::Host;
use super::outcome::is_disturbed;
use super::ratio::Ratio;
use super::scenario::shipped;
use super::target::{Kind, Session, Target};
use super::{folder, page, results_folder, scenario, stem};

#[derive(Args, Debug)]
pub struct Arguments {
    /// `own` (the broker linked into the bench), the path of a corelogd, a shipped scenario, or a scenario file that ends in .toml
    a: String,
    /// The same for the other side
    b: String,
    /// Scenario for sides that are brokers
    #[arg(long, default_value = "single-durable")]
    scenario: String,
    #[arg(long, default_value_t = 30)]
    rounds: usize,
    /// Length of each measurement
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Environment variable of B's broker
    #[arg(long, value_name = "NAME=VALUE")]
    b_env: Vec<String>,
    /// Give B's broker a cluster key, as `broker.secure` does
    #[arg(long)]
    b_secure: bool,
    /// Layouts of `corelog-tune plan` for the two brokers and their load
    #[arg(long, num_args = 2, value_names = ["A", "B"])]
    layouts: Vec<PathBuf>,
    /// Before each measurement print `turn A` or `turn B`, and wait for a line on stdin
    #[arg(long)]
    step: bool,
    /// Folder on the disk to use (default: under target/)
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Kind of broker: only Corelog can be started on both sides
    #[arg(long, value_enum, default_value_t)]
    driver: Kind,
    /// Folder for the result (default: bench-results/compare)
    #[arg(long)]
    out: Option<PathBuf>,
}

struct Side {
    name: String,
    target: Target,
    scenario: Scenario,
}

struct Figure {
    name: &'static str,
    more_is_better: bool,
    of: fn(&Scenario, &Measured) -> f64,
    show: fn(f64) -> String,
}

#[derive(Debug, Serialize)]
struct Line {
    figure: &'static str,
    a: String,
    b: String,
    /// Nanoseconds, or per second.
    a_value: f64,
    b_value: f64,
    ratio: Ratio,
    verdict: String,
}

#[derive(Serialize)]
struct Report<'a> {
    a: &'a str,
    b: &'a str,
    /// Names of A's backend and of B's.
    io_backends: [&'a str; 2],
    rounds: usize,
    seconds: f64,
    began_unix_seconds: u64,
    host: &'a Host,
    steal_percent: f64,
    /// How many of the measurements the machine disturbed.
    quiet: &'a str,
    /// Whether those were too many for a verdict. `corelog-tune prove` reads this field.
    is_disturbed: bool,
    lines: &'a [Line],
    conclusion: &'a str,
}

/// Returns whether both sides lost nothing. A difference is reported, and is no failure.
pub fn run(arguments: &Arguments) -> Result<bool> {
    let &Arguments { rounds, seconds, driver, .. } = arguments;
    ensure!(
        driver == Kind::Corelog,
        "`compare` starts both sides, which it can do with Corelog only: for {} use `run` on each \
         server, and compare the ratios to the floor; for Kafka there is `beside-kafka`",
        driver.name()
    );
    let mut sides =
        [side(arguments, &arguments.a, &[])?, side(arguments, &arguments.b, &arguments.b_env)?];
    if arguments.b_secure {
        sides[1].scenario.broker.secure = true;
        sides[1].name.push_str(", secured");
    }
    for (side, layout) in sides.iter_mut().zip(&arguments.layouts) {
        side.name = format!("layout {}, {}", stem(&layout.to_string_lossy()), side.name);
        side.target.layout = Some(layout.clone());
    }
    let [a, b] = &sides;
    let is_open = a.scenario.schedule.is_open();
    ensure!(
        is_open == b.scenario.schedule.is_open(),
        "one side is an open loop and the other a closed one: they have no figure in common"
    );
    let began_unix_seconds = unix_seconds();
    let start = |side: &Side| Session::start(&side.target, &side.scenario);
    let mut sessions = [start(a)?, start(b)?];
    let io_backends =
        sessions.each_ref().map(|session| session.io_backend.map_or("?", IoBackend::name));
    println!("A: {}, I/O by {}\nB: {}, I/O by {}", a.name, io_backends[0], b.name, io_backends[1]);
    let watch = Watch::start();
    let figures = figures(is_open);
    let mut pairs: Vec<Vec<(f64, f64)>> = vec![Vec::new(); figures.len()];
    let (mut is_clean, mut disturbed) = (true, 0);
    // The first pair warms both sides up, and is not counted.
    for round in 0..=rounds {
        // ABBA: neither side is always the second one.
        let first = round % 2;
        let mut values = [vec![], vec![]];
        for at in [first, 1 - first] {
            if arguments.step {
                println!("turn {}", ["A", "B"][at]);
                let bytes = std::io::stdin().read_line(&mut String::new())?;
                ensure!(bytes > 0, "--step: stdin was closed");
            }
            let scenario = &sides[at].scenario;
            let measured = sessions[at].measure(scenario, Progress::Hidden)?;
            is_clean &= measured.is_clean();
            disturbed += usize::from(is_disturbed(scenario, &measured.conditions));
            values[at] = figures.iter().map(|figure| (figure.of)(scenario, &measured)).collect();
        }
        if round > 0 {
            let values = values[0].iter().copied().zip(values[1].iter().copied());
            pairs.iter_mut().zip(values).for_each(|(pairs, pair)| pairs.push(pair));
        }
    }

    let measurements = 2 * (rounds + 1);
    let is_disturbed = are_too_many(disturbed, measurements);
    let lines: Vec<Line> = figures
        .iter()
        .zip(&pairs)
        .filter_map(|(figure, pairs)| line(figure, pairs, is_disturbed))
        .collect();
    let conditions = watch.stop();
    let conclusion = conclusion(&lines, is_disturbed);
    let mut table = Table::new("| A | B | B to A, and 99 % interval | verdict");
    for Line { figure, a, b, ratio, verdict, .. } in &lines {
        table.row([(*figure).into(), a.clone(), b.clone(), ratio.show(), verdict.clone()]);
    }
    println!("\n{table}");
    println!("{rounds} pairs of {seconds} s in turns; {conditions}");
    let quiet = quiet(disturbed, measurements);
    println!("{quiet}\n{conclusion}");
    let report = Report {
        a: &a.name,
        b: &b.name,
        io_backends,
        rounds,
        seconds,
        began_unix_seconds,
        host: &Host::look(sessions[0].folder()),
        steal_percent: conditions.steal_percent,
        quiet: &quiet,
        is_disturbed,
        lines: &lines,
        conclusion: &conclusion,
    };
    let out = arguments.out.clone().unwrap_or_else(|| results_folder("compare"));
    folder::write_report(&out, "compare.json", &report, &render(&report, &table))?;
    if !is_clean {
        println!("FAILED: messages were lost, duplicated, reordered or changed.");
    }
    Ok(is_clean)
}

/// A comparison tolerates disturbances in a fifth of its measurements.
pub(super) fn are_too_many(disturbed: usize, all: usize) -> bool {
    disturbed * 5 > all
}

/// Says whether the machine disturbed too many of all measurements.
pub(super) fn quiet(disturbed: usize, all: usize) -> String {
    match are_too_many(disturbed, all) {
        true => format!(
            "DISTURBED by the machine in {disturbed} of {all} measurements: the sides run at \
             different times, so disturbed figures cannot be compared."
        ),
        false => format!("Quiet machine in all but {disturbed} of {all} measurements."),
    }
}

fn side(arguments: &Arguments, given: &str, variables: &[String]) -> Result<Side> {
    let variable = |text: &String| {
        let (name, value) = text.split_once('=')?;
        Some((name.to_owned(), value.to_owned()))
    };
    let variables = variables.iter().map(variable).collect::<Option<_>>();
    let variables = variables.context("--b-env: write NAME=VALUE")?;
    let (binary, name) = match given {
        "own" => (None, &*arguments.scenario),
        name if name.ends_with(".toml") || shipped::text(name).is_some() => (None, name),
        path => (Some(PathBuf::from(path)), &*arguments.scenario),
    };
    let target = Target { dir: arguments.dir.clone(), binary, variables, ..Target::default() };
    let scenario = scenario::read(name)?.as_trial(arguments.seconds);
    scenario.check().context(name.to_owned())?;
    let broker = match given {
        "own" => "the broker that is linked into the bench".to_owned(),
        path => stem(path),
    };
    Ok(Side { name: format!("{broker}, {}", scenario.title), target, scenario })
}

fn figures(is_open: bool) -> Vec<Figure> {
    let nanos: fn(f64) -> String = |value| show(value as u64);
    let time = |name, of| Figure { name, more_is_better: false, of, show: nanos };
    let throughput = Figure {
        name: "throughput",
        more_is_better: true,
        of: |scenario, measured| measured.per_second(scenario),
        show: |value| format!("{}/s", thousands(value)),
    };
    match is_open {
        true => vec![
            time("response time p50", |_, measured| measured.totals.response.at(0.5) as f64),
            time("response time p99", |_, measured| measured.totals.response.at(0.99) as f64),
            throughput,
        ],
        false => {
            vec![throughput, time("service time, mean", |_, it| it.totals.service.mean())]
        }
    }
}

fn line(figure: &Figure, pairs: &[(f64, f64)], is_disturbed: bool) -> Option<Line> {
    let ratio = Ratio::of_pairs(pairs, pairs.len() as u64)?;
    let percent = (ratio.middle - 1.0).abs() * 100.0;
    let verdict = match (ratio.is_different(), (ratio.middle > 1.0) == figure.more_is_better) {
        _ if is_disturbed => "unknown".to_owned(),
        (false, _) => "no difference".to_owned(),
        (true, true) => format!("B is better by {percent:.1} %"),
        (true, false) => format!("B is worse by {percent:.1} %"),
    };
    let a_value = median(pairs.iter().map(|pair| pair.0).collect());
    let b_value = median(pairs.iter().map(|pair| pair.1).collect());
    let (a, b) = ((figure.show)(a_value), (figure.show)(b_value));
    Some(Line { figure: figure.name, a, b, a_value, b_value, ratio, verdict })
}

/// Depends on the first figure only.
fn conclusion(lines: &[Line], is_disturbed: bool) -> String {
    match lines.first() {
        None => "Too little was measured for a conclusion.".into(),
        Some(_) if is_disturbed => "No verdict: run it again when the machine is quiet.".into(),
        Some(first) if first.ratio.is_different() => {
            format!("A difference: {} of {}.", first.verdict, first.figure)
        }
        Some(first) => format!("No difference in {} beyond the noise.", first.figure),
    }
}

fn render(report: &Report<'_>, table: &Table) -> String {
    let body = format!(
        "{}<h1>A and B</h1>\n{}<p>A: {}, I/O by {}<br>B: {}, I/O by {}</p><p>{} pairs of {} s in \
         turns, steal {:.1} %. {}, commit {}.</p>{}",
        page::banner(report.quiet, report.is_disturbed),
        page::banner(report.conclusion, false),
        page::escape(report.a),
        report.io_backends[0],
        page::escape(report.b),
        report.io_backends[1],
        report.rounds,
        report.seconds,
        report.steal_percent,
        page::escape(&report.host.describe()),
        report.host.commit,
        page::table(table)
    );
    page::document("A and B", &body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_verdict_if_more_than_a_fifth_of_the_measurements_is_disturbed() {
        let throughput = &figures(false)[0];
        for (disturbed, verdict, start) in
            [(4, "B is better by 100.0 %", "A difference"), (5, "unknown", "No verdict")]
        {
            let is_disturbed = are_too_many(disturbed, 20);
            let doubled = line(throughput, &[(100.0, 200.0); 9], is_disturbed).unwrap();

            assert_eq!(doubled.verdict, verdict);
            assert!(conclusion(&[doubled], is_disturbed).starts_with(start));
        }
    }
}
