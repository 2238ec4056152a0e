//! Finds the highest rate that meets an objective, by bisection. Each trial uses a constant rate and new topics on the
//! same brokers.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use corelog_rig::interrupt::Interrupted;
use corelog_rig::latency::show;
use corelog_rig::report::{Table, thousands};
use corelog_rig::run::Measured;
use corelog_rig::scenario::Scenario;
use serde::{Deserialize, Serialize};

use super::gate::{BASELINE_FACTOR_MAX, Status};
use super::objective::LatencyBound;
use super::outcome::Outcome;
use super::scenario::{LoadOptions, at_rate};
use super::target::{Session, Target};
use super::{baselines, folder, page, results_folder, stem};

const TRIAL_SECONDS_DEFAULT: f64 = 5.0;
/// A broker counts as keeping up if its last response is only slightly late. This is the limit on that delay: the time
/// after the end of the trial, as a fraction of the trial's length.
const LATE_SHARE_MAX: f64 = 0.03;

#[derive(Args)]
#[command(
    mut_arg("rate", |rate| rate.hide(true)),
    mut_arg("in_flight", |in_flight| in_flight.hide(true)),
    mut_arg("duration", |duration| duration.help("Length of each trial with its warm-up (default: 5s)")),
    mut_arg("warm_up", |warm_up| warm_up.help("First part of that time, which is not measured (default: a fifth)"))
)]
pub struct Arguments {
    /// The scenario, given as for `run`. Its schedule and its faults are not used
    scenario: Option<String>,
    /// Latency bound: "p99 < 2ms" until the acknowledgment, or "reader p99 < 50ms" until a consumer has the record
    #[arg(long, value_name = "BOUND")]
    objective: LatencyBound,
    /// Lowest rate, per second
    #[arg(long, default_value_t = 1_000.0, value_parser = corelog_admin::units::decimal)]
    from: f64,
    /// Highest rate, per second
    #[arg(long, default_value_t = 2_000_000.0, value_parser = corelog_admin::units::decimal)]
    to: f64,
    /// Precision of the result, in percent
    #[arg(long, default_value_t = 5.0)]
    within_percent: f64,
    #[command(flatten)]
    target: Target,
    /// Length of each baseline measurement
    #[arg(long, default_value_t = 1.0)]
    baseline_seconds: f64,
    /// Folder for the result (default: bench-results/sweep-NAME)
    #[arg(long)]
    out: Option<PathBuf>,
    #[command(flatten)]
    load: LoadOptions,
}

/// The result of one trial, at one rate.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Trial {
    pub offered: f64,
    pub acknowledged: f64,
    pub p50: u64,
    pub p99: u64,
    /// Latency at the objective's quantile, in ns.
    pub reached: u64,
    pub meets: bool,
    /// Whether the broker failed to keep up, regardless of latency.
    pub fell_behind: bool,
    /// Whether a record was lost, duplicated, reordered or changed.
    pub has_anomalies: bool,
    /// True if the trial was noisy, and the noise is enough to explain why it missed the objective.
    pub may_be_the_machine: bool,
    pub steal_percent: f64,
    /// Describes the noise during the trial, if there was any.
    pub disturbance: Option<String>,
    /// A message about the bench's own limit, if the bench was saturated during the trial.
    pub bench_limit: Option<String>,
}

#[derive(Serialize)]
struct Report<'a> {
    objective: String,
    best_per_second: Option<f64>,
    /// Why the result reflects a limit of the machine or the bench rather than the broker.
    machine_to_blame: Option<&'a str>,
    trials: &'a [Trial],
    at_the_best: Option<&'a Outcome>,
}

/// Passes if a rate meets the objective, and nothing was lost at any rate.
pub fn run(arguments: &Arguments) -> Result<Status> {
    ensure!(arguments.from <= arguments.to, "--to must be at least --from");
    ensure!(arguments.within_percent >= 0.1, "--within-percent must be at least 0.1");
    let name = arguments.scenario.as_deref();
    let scenario = &arguments.load.trial(name, arguments.from, TRIAL_SECONDS_DEFAULT)?;
    arguments.objective.admit(scenario)?;
    let default_out = || results_folder(&format!("sweep-{}", stem(name.unwrap_or("run"))));
    let out = arguments.out.clone().unwrap_or_else(default_out);

    let mut session = Session::start(&arguments.target, scenario)?;
    let baseline = baselines::measure(scenario, &session, arguments.baseline_seconds)?;
    println!("{}: the highest rate with {}", scenario.title, arguments.objective);
    let mut trials = Vec::new();
    let mut best: Option<(Scenario, Measured)> = None;
    let mut attempt = |rate: f64| -> Result<bool> {
        let scenario = at_rate(scenario, rate);
        let mut measure = || -> Result<_> {
            let measured = session.measure(&scenario)?;
            Ok((judge(&scenario, &measured, rate, arguments.objective), measured))
        };
        let (mut trial, mut measured) = measure()?;

        // Bisection never revisits a rate that has failed. So if a trial was too slow while the machine was noisy,
        // repeat it. A trial that lost or rejected records is not repeated, because noise cannot explain such failures.
        let is_only_slow = !trial.meets && measured.is_clean() && measured.is_all_acknowledged();
        if let Some(disturbance) = trial.disturbance.as_ref().filter(|_| is_only_slow) {
            eprintln!("{:>12}/s  noisy ({disturbance}): once more", thousands(rate));
            (trial, measured) = measure()?;
        }
        eprintln!(
            "{:>12}/s  response p50 {:>9}  p99 {:>9}  judged latency {:>9}  {}",
            thousands(rate),
            show(trial.p50),
            show(trial.p99),
            show(trial.reached),
            trial.result()
        );
        let meets = trial.meets;
        trials.push(trial);
        if meets {
            best = Some((scenario, measured));
        }
        Ok(meets)
    };
    let within = arguments.within_percent / 100.0;
    let searched = bisect(arguments.from, arguments.to, within, &mut attempt);
    trials.sort_by(|a, b| a.offered.total_cmp(&b.offered));

    let is_interrupted = searched.as_ref().is_err_and(anyhow::Error::is::<Interrupted>);
    let best_so_far = trials.iter().rfind(|trial| trial.meets).map(|trial| trial.offered);
    let found = if is_interrupted && best_so_far.is_some() { best_so_far } else { searched? };
    let bare_nanos = baseline.worst_latency(arguments.objective.quantile);
    let blame = blame(&trials, arguments.objective, bare_nanos);
    let outcome =
        best.map(|(scenario, measured)| Outcome::new(&session, &scenario, &measured, baseline));
    let outcome = outcome.transpose()?;
    let report = Report {
        objective: arguments.objective.to_string(),
        best_per_second: found,
        machine_to_blame: blame.as_deref(),
        trials: &trials,
        at_the_best: outcome.as_ref(),
    };
    let mut conclusion =
        blame.iter().fold(conclusion(arguments, found), |text, blame| text + "\n" + blame);
    let broken = trials.iter().find(|trial| trial.has_anomalies);
    if let Some(trial) = broken {
        conclusion = format!(
            "FAILED: records were lost, duplicated, reordered or changed at {} per second. \
             `run` with that rate gives the details.\n{conclusion}",
            thousands(trial.offered)
        );
    }
    if is_interrupted {
        conclusion += "\nThe search was interrupted, so higher rates may meet it too.";
    }
    let needed = arguments.objective.samples_min();
    let has_too_few = outcome.as_ref().is_some_and(|best| best.figures.due < needed);
    if has_too_few {
        conclusion += &format!("\nUNKNOWN: a trial needs {needed} records: raise --duration.");
    }
    let mut table = Table::new(
        "offered/s | acknowledged/s | response p50 | p99 | judged latency | result | machine",
    );
    trials.iter().for_each(|trial| table.row(row(trial, arguments.objective)));
    let is_clean = broken.is_none();
    let is_machine_to_blame = found.is_none() && blame.is_some();
    let status = if is_clean && (is_machine_to_blame || has_too_few) {
        Status::Unknown
    } else {
        Status::passed_if(found.is_some() && is_clean)
    };
    let page = render(&scenario.title, status, &conclusion, &report, &table);
    folder::write_report(&out, "sweep.json", &report, &page)?;
    print!("{table}");
    if let Some(outcome) = &outcome {
        println!("At the best rate: {}", outcome.first_line);
    }
    println!("{conclusion}\n{}", out.join("report.html").display());
    ensure!(!is_interrupted, Interrupted);
    Ok(status)
}

/// Doubles the rate until a trial fails, then bisects until the interval has narrowed to the fraction `within`. Returns
/// `None` if the trial at the lowest rate fails.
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

fn judge(scenario: &Scenario, measured: &Measured, offered: f64, objective: LatencyBound) -> Trial {
    let totals = &measured.samples.totals;
    let reached = objective.latencies(totals).at(objective.quantile);

    // With a distant broker, the last response arrives after the end of the trial even if the broker has no backlog. So
    // always allow that response to be late by as much as the objective's latency bound.
    let seconds = scenario.seconds - scenario.warm_up_seconds;
    let late_seconds = measured.samples.seconds_of(scenario) - seconds;
    let late_seconds_max = (LATE_SHARE_MAX * seconds).max(objective.nanos as f64 / 1e9);
    let has_refused = !measured.is_all_acknowledged();
    let fell_behind = totals.unsent > 0 || has_refused || late_seconds > late_seconds_max;

    let has_anomalies = !measured.is_clean();
    let machine = &measured.conditions;
    let disturbance = machine.disturbance(&scenario.bounds);
    let is_near = !has_refused && objective.is_within_noise(reached, machine);
    Trial {
        offered,
        acknowledged: measured.per_second(scenario),
        p50: totals.response.at(0.5),
        p99: totals.response.at(0.99),
        reached,
        meets: reached < objective.nanos && !fell_behind && !has_anomalies,
        fell_behind,
        has_anomalies,
        may_be_the_machine: disturbance.is_some() && is_near,
        steal_percent: machine.steal_percent,
        disturbance,
        bench_limit: machine.bench_limit(),
    }
}

impl Trial {
    fn result(&self) -> &'static str {
        if self.has_anomalies {
            "FAILED its verification"
        } else if self.fell_behind {
            "fell behind"
        } else if self.meets {
            "meets it"
        } else {
            "misses it"
        }
    }
}

/// Examines the lowest rate that failed. Returns an explanation if the cause was the machine or the bench rather than
/// the broker. `trials` is sorted by rate, and `bare_nanos` is the baseline's latency at the lowest rate.
fn blame(trials: &[Trial], objective: LatencyBound, bare_nanos: Option<u64>) -> Option<String> {
    let limit = trials.iter().find(|trial| !trial.meets)?;
    if limit.bench_limit.is_some() {
        return limit.bench_limit.clone();
    }
    if let Some(disturbance) = limit.disturbance.as_ref().filter(|_| limit.may_be_the_machine) {
        return Some(format!(
            "The machine may be to blame: it was noisy in both trials at {} per second \
             ({disturbance}). Repeat the sweep when it is quiet.",
            thousands(limit.offered)
        ));
    }
    let bare = bare_nanos.filter(|bare| *bare >= objective.nanos)?;
    let is_comparable = limit.reached as f64 <= BASELINE_FACTOR_MAX * bare as f64;
    (is_comparable && trials.iter().all(|trial| !trial.meets)).then(|| {
        format!(
            "The machine is to blame: the bare loop without a broker misses the \
             objective too, with {}.",
            show(bare)
        )
    })
}

fn row(trial: &Trial, objective: LatencyBound) -> [String; 7] {
    [
        thousands(trial.offered),
        thousands(trial.acknowledged),
        show(trial.p50),
        show(trial.p99),
        format!("{} of {}", show(trial.reached), show(objective.nanos)),
        trial.result().into(),
        trial.disturbance.clone().unwrap_or_else(|| "quiet".into()),
    ]
}

fn conclusion(arguments: &Arguments, found: Option<f64>) -> String {
    let objective = arguments.objective;
    match found {
        Some(rate) if rate >= arguments.to => format!(
            "{objective} is met at {} per second, the highest rate of the sweep: raise --to.",
            thousands(rate)
        ),
        Some(rate) => format!("{objective} is met up to {} per second.", thousands(rate)),
        None => format!(
            "{objective} is not met at {} per second, the lowest rate of the sweep: lower --from.",
            thousands(arguments.from)
        ),
    }
}

fn render(
    title: &str,
    status: Status,
    conclusion: &str,
    report: &Report<'_>,
    table: &Table,
) -> String {
    let trials = report.trials;
    let points =
        |pick: fn(&Trial) -> f64| trials.iter().map(|trial| (trial.offered, pick(trial))).collect();
    let mut body = page::verdict(status, conclusion);
    body += &format!(
        "<h1>{}</h1>\n<div class=\"charts\">{}{}</div>\n<h2>Trials</h2>\n",
        page::escape(title),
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
    use corelog_rig::run::Machine;
    use corelog_rig::scenario::Bounds;

    use super::*;
    use crate::harness::objective::LatencyKind;

    #[test]
    fn machine_is_blamed_for_a_noisy_limit_or_a_baseline_above_the_objective() {
        let trial = |meets, steal_percent| Trial {
            meets,
            may_be_the_machine: true,
            disturbance: Machine { steal_percent, ..Machine::default() }
                .disturbance(&Bounds::default()),
            ..Trial::default()
        };
        let blame = |trials: &[Trial], bare| {
            let objective =
                LatencyBound { kind: LatencyKind::Response, quantile: 0.99, nanos: 100 };
            blame(trials, objective, Some(bare))
        };
        assert!(blame(&[trial(true, 0.0), trial(false, 9.0)], 50).unwrap().contains("steal 9.0 %"));
        assert_eq!(blame(&[trial(true, 9.0), trial(false, 0.0), trial(false, 9.0)], 50), None);
        assert!(blame(&[trial(false, 0.0)], 200).unwrap().contains("bare loop"));
        assert_eq!(blame(&[trial(false, 0.0)], 50), None);

        let far_off = Trial { may_be_the_machine: false, ..trial(false, 9.0) };
        assert_eq!(blame(&[far_off], 50), None);
        assert_eq!(blame(&[Trial { reached: 601, ..trial(false, 0.0) }], 200), None);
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
