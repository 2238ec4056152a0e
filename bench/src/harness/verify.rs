//! Repeats a stored run with its own settings, and reports for each figure whether it is the same.
//!
//! Both runs have intervals of the same length, and the same schedule in each of them. So the intervals are compared in
//! pairs, as `compare` does with its turns: the schedule's effect on a figure cancels out. Two runs at different times
//! differ by more than two sides that are measured in turns, for example by where their files are on the disk. Such
//! differences count as noise ([`figures`]).

use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use clap::Args;
use corelog_rig::latency::{Quantiles, show};
use corelog_rig::report::thousands;
use corelog_rig::scenario::Scenario;

use super::outcome::{Interval, Outcome, Spread};
use super::ratio::Ratio;
use super::target::{Origin, Target};
use super::{results_folder, run_once, scenario, text};

#[derive(Args, Debug)]
pub struct Arguments {
    /// Folder of the stored result
    result: PathBuf,
    #[command(flatten)]
    target: Target,
    /// Length of each measurement of the floor
    #[arg(long, default_value_t = 1.0)]
    floor_seconds: f64,
    /// Folder for the new result (default: bench-results/verify)
    #[arg(long)]
    out: Option<PathBuf>,
}

/// Returns whether every message was verified, and no figure differs.
pub fn run(arguments: &Arguments) -> Result<bool> {
    let Arguments { result, target, floor_seconds, out } = arguments;
    let before = Outcome::read(result)?;
    let scenario = scenario_of(result, &before)?;
    check_target(&before, target)?;
    let out = out.clone().unwrap_or_else(|| results_folder("verify"));
    let now = run_once(&scenario, target, *floor_seconds, &out)?;
    print!("{}", text::render(&now));
    println!("\nThen: {}\nNow: {}", before.first_line, now.first_line);
    for difference in differences(&before, &now) {
        println!("Another setup: {difference}.");
    }
    if let (Some(before), Some(now)) = (&before.floor, &now.floor) {
        println!(
            "The bare loop under the same load took {} at p50 then, and {} now.",
            show(before.same_load.latency.p50),
            show(now.same_load.latency.p50)
        );
    }
    let findings = compare(&before, &now);
    println!();
    findings.iter().for_each(|finding| println!("{}", finding.sentence));
    println!("\n{}\n{}", conclusion(&findings, &before, &now), out.join("report.html").display());
    Ok(now.is_clean() && findings.iter().all(|finding| !finding.differs))
}

/// The scenario of a stored result, with its trace.
fn scenario_of(stored: &Path, before: &Outcome) -> Result<Scenario> {
    let path = stored.join("scenario.toml");
    let scenario = scenario::read(&path.to_string_lossy())?;
    // The trace is in a file of its own, and not in the result.
    let of_result = Scenario { trace: scenario.trace.clone(), ..before.scenario.clone() };
    ensure!(
        of_result == scenario,
        "{}: this is not the scenario of the result.json beside it",
        path.display()
    );
    Ok(scenario)
}

/// The target must have the same kind of brokers. Those that this program cannot start must be named again.
fn check_target(before: &Outcome, target: &Target) -> Result<()> {
    let driver = target.driver.name();
    ensure!(
        before.about.name == driver,
        "the stored run measured {}, and this one would measure {driver}: choose it with --driver",
        before.about.name
    );
    if before.origin == Origin::Given && !target.is_running() {
        bail!(
            "the brokers of the stored run were already running: name them with --broker HOST:PORT"
        );
    }
    if before.origin == Origin::Binary && target.binary.is_none() && !target.is_running() {
        bail!(
            "the stored run measured another program ({}): name it with --binary PATH",
            before.brokers
        );
    }
    Ok(())
}

/// The comparison of one figure.
#[derive(Debug)]
struct Finding {
    figure: &'static str,
    differs: bool,
    sentence: String,
}

struct Figure {
    name: &'static str,
    /// Share by which two quiet runs of the same broker may differ.
    noise: f64,
    of: fn(&Interval) -> Option<f64>,
    show: fn(f64) -> String,
}

fn figures(is_open: bool) -> Vec<Figure> {
    let rate = Figure {
        name: "Acknowledged per second",
        // In an open loop the schedule determines it.
        noise: if is_open { 0.03 } else { 0.15 },
        of: |it| Some(it.acknowledged_per_second),
        show: thousands,
    };
    let time = |name, noise, of| Figure { name, noise, of, show: |nanos| show(nanos as u64) };
    match is_open {
        true => vec![
            rate,
            time("Response time p50", 0.2, |it| Some(it.response?.p50 as f64)),
            time("Response time p99", 0.5, |it| Some(it.response?.p99 as f64)),
            time("Producer to reader p50", 0.2, |it| Some(it.end_to_end?.p50 as f64)),
        ],
        false => vec![rate, time("Service time p50", 0.2, |it| Some(it.service?.p50 as f64))],
    }
}

/// The figures of a whole run, as if it were one interval.
fn whole(Outcome { figures, .. }: &Outcome) -> Interval {
    let quantiles = |&Spread { p50, p99, p999, max, .. }| Quantiles { p50, p99, p999, max };
    Interval {
        acknowledged_per_second: figures.per_second,
        response: figures.response.as_ref().map(quantiles),
        service: Some(quantiles(&figures.service)),
        end_to_end: figures.end_to_end.as_ref().map(quantiles),
        ..Interval::default()
    }
}

fn compare(before: &Outcome, now: &Outcome) -> Vec<Finding> {
    let figures = figures(before.is_open_loop);
    let mut list: Vec<Finding> =
        figures.iter().map(|figure| compare_figure(figure, before, now)).collect();
    let word = |outcome: &Outcome| match outcome.is_clean() {
        true => "every message was verified",
        false => "NOT every message was verified",
    };
    let differs = before.is_clean() != now.is_clean();
    let sentence = match differs {
        false => format!("Verification is the same: {}.", word(now)),
        true => format!("Verification DIFFERS: {} then, {} now.", word(before), word(now)),
    };
    list.push(Finding { figure: "Verification", differs, sentence });
    list
}

fn compare_figure(figure: &Figure, before: &Outcome, now: &Outcome) -> Finding {
    let name = figure.name;
    let [then, is] = [before, now].map(|outcome| (figure.of)(&whole(outcome)));
    let shown = |value: Option<f64>| value.map_or("nothing".into(), figure.show);
    let values = format!("{} then, {} now", shown(then), shown(is));
    let Some(ratio) = ratio(figure, before, now) else {
        let differs = then.is_some() != is.is_some();
        let sentence = match differs {
            false => {
                format!("{name}: {values}; fewer than three intervals are not enough to compare.")
            }
            true => format!("{name} DIFFERS: {values}."),
        };
        return Finding { figure: name, differs, sentence };
    };
    let differs = ratio.is_beyond(figure.noise);
    let noise = figure.noise * 100.0;
    let found = if differs { "DIFFERS by more than" } else { "is the same within" };
    let ratio = ratio.show();
    let mut sentence = format!(
        "{name} {found} the noise of {noise:.0} %: {values}; interval by interval, the ratio is {ratio}"
    );
    sentence += &match (disturbed(before, now), differs) {
        (None, _) => ".".to_owned(),
        (Some(which), false) => format!(", though {which} DISTURBED."),
        (Some(which), true) => {
            format!(
                "; but {which} DISTURBED, so this says more about the machine than about the broker."
            )
        }
    };
    Finding { figure: name, differs, sentence }
}

/// Ratio of now to then, over the intervals after the warm-up that both runs have.
fn ratio(figure: &Figure, before: &Outcome, now: &Outcome) -> Option<Ratio> {
    let measured = before.scenario.warm_up_seconds..before.scenario.seconds;
    let pairs: Vec<(f64, f64)> = std::iter::zip(&before.intervals, &now.intervals)
        .filter(|(then, _)| measured.contains(&then.at_seconds))
        .filter_map(|(then, now)| Some(((figure.of)(then)?, (figure.of)(now)?)))
        .collect();
    Ratio::of_pairs(&pairs, before.began_unix_seconds)
}

/// Which of the runs was disturbed, with its verb.
fn disturbed(before: &Outcome, now: &Outcome) -> Option<&'static str> {
    match (before.is_disturbed, now.is_disturbed) {
        (false, false) => None,
        (true, false) => Some("the stored run was"),
        (false, true) => Some("this run was"),
        (true, true) => Some("both runs were"),
    }
}

fn conclusion(findings: &[Finding], before: &Outcome, now: &Outcome) -> String {
    let differ: Vec<&str> =
        findings.iter().filter(|finding| finding.differs).map(|finding| finding.figure).collect();
    let differ = differ.join(", ");
    match (differ.is_empty(), disturbed(before, now)) {
        (true, _) if !now.is_clean() => {
            "The result is the same: NOT every message was verified.".into()
        }
        (true, _) => "The result is the same.".into(),
        (false, None) => format!("The result differs: {differ}."),
        (false, Some(which)) => {
            format!(
                "The result differs: {differ}. But {which} DISTURBED: repeat it on a quiet machine."
            )
        }
    }
}

fn differences(before: &Outcome, now: &Outcome) -> Vec<String> {
    let described = |outcome: &Outcome| outcome.host.describe();
    let facts = [
        ("the settings' fingerprint", &before.fingerprint, &now.fingerprint),
        ("the commit", &before.host.commit, &now.host.commit),
        ("the build", &before.host.flags, &now.host.flags),
        ("the machine", &described(before), &described(now)),
        ("the broker", &before.brokers, &now.brokers),
    ];
    let changed = facts.into_iter().filter(|(_, before, now)| before != now);
    changed.map(|(what, before, now)| format!("{what} was {before} and is {now}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stored run on a quiet machine.
    fn stored() -> Outcome {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/stored");
        let mut outcome = Outcome::read(Path::new(folder)).unwrap();
        outcome.is_disturbed = false;
        outcome
    }

    fn with_response(mut outcome: Outcome, change: impl Fn(usize, &mut Quantiles)) -> Outcome {
        for (at, interval) in outcome.intervals.iter_mut().enumerate() {
            interval.response.iter_mut().for_each(|short| change(at, short));
        }
        outcome
    }

    fn differ(before: &Outcome, now: &Outcome) -> Vec<&'static str> {
        let findings = compare(before, now);
        findings.iter().filter(|it| it.differs).map(|it| it.figure).collect()
    }

    #[test]
    fn a_run_is_the_same_as_itself_and_each_figure_has_a_sentence() {
        let findings = compare(&stored(), &stored());
        assert_eq!(findings.len(), 5);
        for finding in &findings {
            assert!(finding.sentence.contains("is the same"), "{}", finding.sentence);
            assert!(!finding.sentence.contains("DISTURBED"), "{}", finding.sentence);
        }
        assert_eq!(conclusion(&findings, &stored(), &stored()), "The result is the same.");
    }

    #[test]
    fn only_the_figure_that_changed_is_reported() {
        let now = with_response(stored(), |_, short| short.p99 *= 3);
        assert_eq!(differ(&stored(), &now), ["Response time p99"]);
        let findings = compare(&stored(), &now);
        assert_eq!(
            conclusion(&findings, &stored(), &now),
            "The result differs: Response time p99."
        );
        // Improvements are reported too.
        assert_eq!(differ(&now, &stored()), ["Response time p99"]);
    }

    #[test]
    fn changes_within_the_noise_are_no_difference() {
        let now = with_response(stored(), |at, short| {
            short.p50 = short.p50 * (95 + at as u64 % 11) / 100;
            short.p99 = short.p99 * (70 + at as u64 % 61) / 100;
        });
        assert_eq!(differ(&stored(), &now), [""; 0]);
    }

    #[test]
    fn a_disturbed_run_is_mentioned_with_a_difference() {
        let now = with_response(stored(), |_, short| short.p50 *= 2);
        for (then, is, who) in [
            (true, false, "the stored run was DISTURBED"),
            (false, true, "this run was DISTURBED"),
            (true, true, "both runs were DISTURBED"),
        ] {
            let mut pair = [stored(), now.clone()];
            (pair[0].is_disturbed, pair[1].is_disturbed) = (then, is);
            let findings = compare(&pair[0], &pair[1]);
            let p50 = findings.iter().find(|it| it.figure == "Response time p50").unwrap();
            assert!(p50.differs && p50.sentence.contains(who), "{}", p50.sentence);
            assert!(conclusion(&findings, &pair[0], &pair[1]).contains(who));
        }
    }

    #[test]
    fn a_run_that_lost_messages_differs_from_a_clean_one() {
        let mut now = stored();
        now.verdict.is_clean = false;
        assert_eq!(differ(&stored(), &now), ["Verification"]);
    }

    #[test]
    fn brokers_that_the_bench_cannot_start_must_be_named() {
        let mut before = stored();
        before.origin = Origin::Given;
        let error = check_target(&before, &Target::default()).unwrap_err().to_string();
        assert!(error.contains("--broker HOST:PORT"), "{error}");
        let target = Target { broker: vec!["127.0.0.1:1".into()], ..Target::default() };
        check_target(&before, &target).unwrap();
        before.origin = Origin::Binary;
        let error = check_target(&before, &Target::default()).unwrap_err().to_string();
        assert!(error.contains("--binary PATH"), "{error}");
        before.about.name = "nats jetstream".into();
        let error = check_target(&before, &target).unwrap_err().to_string();
        assert!(error.contains("nats jetstream") && error.contains("--driver"), "{error}");
    }
}
