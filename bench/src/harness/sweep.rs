//! Finds the highest rate that meets an objective, by bisection. Each trial has a constant rate and new topics; the
//! brokers stay the same.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use corelog_rig::latency::show;
use corelog_rig::report::{Table, thousands};
use corelog_rig::run::{Machine, Measured, Progress};
use corelog_rig::scenario::{Bounds, Scenario};
use corelog_rig::schedule::Plan;
use serde::{Deserialize, Serialize};

use super::outcome::Outcome;
use super::target::{Session, Target};
use super::{floors, folder, page, results_folder, scenario, stem};

/// A bound of response times, such as `p99 < 2ms`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Objective {
    pub quantile: f64,
    pub nanos: u64,
}

impl Objective {
    fn parse(text: &str) -> Result<Self, String> {
        let parse = || {
            let (percent, bound) = text.trim().strip_prefix('p')?.split_once('<')?;
            let (number, unit) = bound.split_at(bound.find(char::is_alphabetic)?);
            let unit = match unit {
                "us" | "µs" => 1e3,
                "ms" => 1e6,
                "s" => 1e9,
                _ => return None,
            };
            let percent: f64 = percent.trim().parse().ok().filter(|it| *it > 0.0 && *it < 100.0)?;
            let number: f64 = number.trim().parse().ok().filter(|it| *it > 0.0)?;
            Some(Self { quantile: percent / 100.0, nanos: (number * unit) as u64 })
        };
        parse().ok_or_else(|| format!("`{text}` is no objective: write it as \"p99 < 2ms\""))
    }

    fn show(&self) -> String {
        format!("p{} < {}", (self.quantile * 1e5).round() / 1e3, show(self.nanos))
    }
}

#[derive(Args, Debug)]
pub struct Arguments {
    /// TOML file, or name of a shipped scenario: everything but its schedule is used
    scenario: String,
    /// Bound of response times, such as "p99 < 2ms"
    #[arg(long, value_parser = Objective::parse)]
    objective: Objective,
    /// Lowest rate, per second
    #[arg(long, default_value_t = 1_000.0)]
    from: f64,
    /// Highest rate, per second
    #[arg(long, default_value_t = 2_000_000.0)]
    to: f64,
    /// Length of each trial
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Precision of the result, percent
    #[arg(long, default_value_t = 5.0)]
    within_percent: f64,
    #[command(flatten)]
    target: Target,
    /// Length of each measurement of the floor
    #[arg(long, default_value_t = 1.0)]
    floor_seconds: f64,
    /// Folder for the result (default: bench-results/sweep-NAME)
    #[arg(long)]
    out: Option<PathBuf>,
}

/// One rate.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Trial {
    pub offered: f64,
    pub acknowledged: f64,
    pub p50: u64,
    pub p99: u64,
    /// The objective's quantile.
    pub reached: u64,
    pub meets: bool,
    /// The broker did not keep up, whatever the latencies.
    pub fell_behind: bool,
    pub steal_percent: f64,
    /// How the machine disturbed the trial, if it did.
    pub disturbance: Option<String>,
}

#[derive(Serialize)]
struct Report<'a> {
    objective: String,
    best_per_second: Option<f64>,
    /// Why the result is a limit of the machine, and not of the broker.
    machine_to_blame: Option<&'a str>,
    trials: &'a [Trial],
    at_the_best: Option<&'a Outcome>,
}

/// Returns whether a rate meets the objective, and nothing was lost at any rate.
pub fn run(arguments: &Arguments) -> Result<bool> {
    let scenario = &scenario::read(&arguments.scenario)?;
    let out = arguments.out.clone();
    let out =
        out.unwrap_or_else(|| results_folder(&format!("sweep-{}", stem(&arguments.scenario))));
    let mut session = Session::start(&arguments.target, scenario)?;
    let floor = floors::measure(scenario, &session, arguments.floor_seconds)?;
    println!("{}: the highest rate with {}", scenario.title, arguments.objective.show());
    let mut trials = Vec::new();
    let mut best: Option<(Scenario, Measured)> = None;
    let mut is_clean = true;
    let mut attempt = |rate: f64| -> Result<bool> {
        let scenario = at_rate(scenario, rate, arguments.seconds);
        let mut measure = || -> Result<_> {
            let measured = session.measure(&scenario, Progress::Hidden)?;
            is_clean &= measured.is_clean();
            Ok((judge(&scenario, &measured, rate, arguments.objective), measured))
        };
        let (mut trial, mut measured) = measure()?;
        // A bisection never returns to a rate that has failed.
        if let Some(disturbance) = trial.disturbance.as_ref().filter(|_| !trial.meets) {
            eprintln!("{:>12}/s  disturbed ({disturbance}): once more", thousands(rate));
            (trial, measured) = measure()?;
        }
        eprintln!(
            "{:>12}/s  p50 {:>9}  p99 {:>9}  {}",
            thousands(rate),
            show(trial.p50),
            show(trial.p99),
            if trial.meets { "meets it" } else { "does not" }
        );
        let meets = trial.meets;
        trials.push(trial);
        if meets {
            best = Some((scenario, measured));
        }
        Ok(meets)
    };
    let within = arguments.within_percent / 100.0;
    let found = bisect(arguments.from, arguments.to, within, &mut attempt)?;
    trials.sort_by(|a, b| a.offered.total_cmp(&b.offered));
    let blame = blame(&trials, arguments.objective, &floor.same_load.curve);
    let outcome =
        best.map(|(scenario, measured)| Outcome::new(&session, &scenario, &measured, floor));
    let outcome = outcome.transpose()?;
    let report = Report {
        objective: arguments.objective.show(),
        best_per_second: found,
        machine_to_blame: blame.as_deref(),
        trials: &trials,
        at_the_best: outcome.as_ref(),
    };
    let conclusion =
        blame.iter().fold(conclusion(arguments, found), |text, blame| text + "\n" + blame);
    let mut table =
        Table::new("offered/s | acknowledged/s | p50 | p99 | objective's | meets it | machine");
    trials.iter().for_each(|trial| table.row(row(trial, arguments.objective)));
    let page = render(&scenario.title, &conclusion, &report, &table);
    folder::write_report(&out, "sweep.json", &report, &page)?;
    print!("{table}");
    if let Some(outcome) = &outcome {
        println!("At the best rate: {}", outcome.first_line);
    }
    println!("{conclusion}\n{}", out.join("report.html").display());
    if !is_clean {
        println!("FAILED: messages were lost, duplicated, reordered or changed in a trial.");
    }
    Ok(found.is_some() && is_clean)
}

/// Doubles the rate until it fails, then halves the interval until it is `within` this share. `None`: the lowest rate
/// fails.
fn bisect(
    from: f64,
    to: f64,
    within: f64,
    attempt: &mut dyn FnMut(f64) -> Result<bool>,
) -> Result<Option<f64>> {
    if !attempt(from)? {
        return Ok(None);
    }
    let (mut good, mut bad) = (from, f64::INFINITY);
    while good < to && bad / good > 1.0 + within {
        let next = if bad.is_finite() { f64::midpoint(good, bad) } else { (good * 2.0).min(to) };
        match attempt(next)? {
            true => good = next,
            false => bad = next,
        }
    }
    Ok(Some(good))
}

fn at_rate(scenario: &Scenario, per_second: f64, seconds: f64) -> Scenario {
    let schedule = match scenario.schedule {
        Plan::Poisson { .. } => Plan::Poisson { per_second },
        _ => Plan::Constant { per_second },
    };
    Scenario { schedule, ..scenario.as_trial(seconds) }
}

fn judge(scenario: &Scenario, measured: &Measured, offered: f64, objective: Objective) -> Trial {
    let totals = &measured.totals;
    let acknowledged = measured.per_second(scenario);
    let reached = totals.response.at(objective.quantile);
    let fell_behind = totals.unsent > 0 || totals.failed > 0 || acknowledged < offered * 0.97;
    Trial {
        offered,
        acknowledged,
        p50: totals.response.at(0.5),
        p99: totals.response.at(0.99),
        reached,
        meets: reached <= objective.nanos && !fell_behind,
        fell_behind,
        steal_percent: measured.conditions.steal_percent,
        disturbance: disturbance(&scenario.bounds, &measured.conditions),
    }
}

/// The first bound that the machine has exceeded.
fn disturbance(bounds: &Bounds, machine: &Machine) -> Option<String> {
    /// Above this use of the processors, late wake-ups come from the trial's own load.
    const IDLE_PERCENT_MAX: f64 = 50.0;
    if machine.steal_percent > bounds.steal_percent {
        return Some(format!("steal {:.1} %", machine.steal_percent));
    }
    if let Some(percent) = machine.others_percent.filter(|it| *it > bounds.others_percent) {
        return Some(format!("other programs {percent:.0} %"));
    }
    let is_late = machine.jitter_p99_ns > bounds.jitter_us * 1_000;
    (is_late && machine.busy_percent < IDLE_PERCENT_MAX)
        .then(|| format!("wake-ups {} late", show(machine.jitter_p99_ns)))
}

/// Says so if the machine has made the lowest failing rate fail. `trials`: by rate. `floor`: quantiles of the bare loop.
fn blame(trials: &[Trial], objective: Objective, floor: &[(f64, u64)]) -> Option<String> {
    let limit = trials.iter().find(|trial| !trial.meets)?;
    if let Some(disturbance) = &limit.disturbance {
        return Some(format!(
            "The machine may be to blame: it disturbed both trials at {} per second \
             ({disturbance}). Repeat the sweep when it is quiet.",
            thousands(limit.offered)
        ));
    }
    let &(_, bare) = floor.iter().rfind(|(quantile, _)| *quantile <= objective.quantile + 1e-9)?;
    (bare > objective.nanos && trials.iter().all(|trial| !trial.meets)).then(|| {
        format!(
            "The machine is to blame: the bare loop without a broker misses the \
             objective too, with {}.",
            show(bare)
        )
    })
}

fn row(trial: &Trial, objective: Objective) -> [String; 7] {
    let meets = match (trial.meets, trial.fell_behind) {
        (true, _) => "yes",
        (false, true) => "fell behind",
        (false, false) => "no",
    };
    [
        thousands(trial.offered),
        thousands(trial.acknowledged),
        show(trial.p50),
        show(trial.p99),
        format!("{} of {}", show(trial.reached), show(objective.nanos)),
        meets.into(),
        trial.disturbance.clone().unwrap_or_else(|| "quiet".into()),
    ]
}

fn conclusion(arguments: &Arguments, found: Option<f64>) -> String {
    let objective = arguments.objective.show();
    match found {
        Some(rate) if rate >= arguments.to => format!(
            "{objective} is met at {} per second, the highest rate of the sweep: raise --to.",
            thousands(rate)
        ),
        Some(rate) => format!("{objective} is met up to {} per second.", thousands(rate)),
        None => format!("{objective} is not met at {} per second.", thousands(arguments.from)),
    }
}

fn render(title: &str, conclusion: &str, report: &Report<'_>, table: &Table) -> String {
    let trials = report.trials;
    let points =
        |pick: fn(&Trial) -> f64| trials.iter().map(|trial| (trial.offered, pick(trial))).collect();
    let mut body = format!(
        "<h1>{}</h1>\n{}<div class=\"charts\">{}{}</div>\n<h2>Trials</h2>\n",
        page::escape(title),
        page::banner(
            conclusion,
            report.best_per_second.is_none() || report.machine_to_blame.is_some()
        ),
        page::throughput(points(|trial| trial.acknowledged)).render(),
        page::latency_by_load(points(|trial| trial.p50 as f64), points(|trial| trial.p99 as f64))
            .render()
    );
    body += &page::table(table);
    if let Some(outcome) = report.at_the_best {
        body += "<h2>The run at that rate</h2>\n";
        body += &page::body(outcome);
    }
    page::document(title, &body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_objective_is_parsed_and_shown() {
        let objective = Objective::parse("p99 < 2ms").unwrap();
        assert_eq!(objective, Objective { quantile: 0.99, nanos: 2_000_000 });
        assert_eq!(Objective::parse("p99.9<250 µs").unwrap().show(), "p99.9 < 250 µs");
        for wrong in ["p99", "99 < 2ms", "p99 < 2", "p100 < 1s", "p50 < 3 hours"] {
            assert!(Objective::parse(wrong).unwrap_err().contains("p99 < 2ms"), "{wrong}");
        }
    }

    #[test]
    fn machine_is_blamed_for_a_disturbed_limit_or_a_floor_above_the_objective() {
        let trial = |meets, steal_percent| Trial {
            meets,
            disturbance: disturbance(
                &Bounds::default(),
                &Machine { steal_percent, ..Machine::default() },
            ),
            ..Trial::default()
        };
        let blame = |trials: &[Trial], bare| {
            blame(trials, Objective { quantile: 0.99, nanos: 100 }, &[(0.99, bare), (1.0, 900)])
        };
        assert!(blame(&[trial(true, 0.0), trial(false, 9.0)], 50).unwrap().contains("steal 9.0 %"));
        assert_eq!(blame(&[trial(true, 9.0), trial(false, 0.0), trial(false, 9.0)], 50), None);
        assert!(blame(&[trial(false, 0.0)], 200).unwrap().contains("bare loop"));
        assert_eq!(blame(&[trial(false, 0.0)], 50), None);
    }

    #[test]
    fn the_highest_rate_is_found_with_the_wanted_precision() {
        for limit in [1_500.0, 77_000.0, 640_000.0] {
            let mut tried = 0;
            let found = bisect(1_000.0, 1e6, 0.05, &mut |rate| {
                tried += 1;
                Ok(rate <= limit)
            });
            let found = found.unwrap().unwrap();
            assert!(found <= limit && found > limit / 1.06, "{found} of {limit}");
            assert!(tried < 18, "{tried} trials");
        }
        assert_eq!(bisect(10.0, 100.0, 0.05, &mut |_| Ok(false)).unwrap(), None);
        assert_eq!(bisect(10.0, 100.0, 0.05, &mut |_| Ok(true)).unwrap(), Some(100.0));
    }
}
