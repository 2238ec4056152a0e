//! Builds the sides from two stored results, or from one stored result and a rerun of it.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use corelog_rig::verdict::Pairing;
use serde_json::Value;

use super::{Arguments, Blocks, Noise, Sides, quiet};
use crate::harness::folder::Stored;
use crate::harness::gate::{Gate, Status};
use crate::harness::merge::Together;
use crate::harness::outcome::Outcome;
use crate::harness::target::{Origin, Target};
use crate::harness::{run_once, stem};

/// The default thresholds for stored results. They are higher than for sides that are measured alternately, because
/// runs at different times vary more.
const NOISE: Noise = Noise { typical: 0.2, tail: 0.5 };

pub fn load(arguments: &Arguments, out: &Path) -> Result<Sides> {
    ensure!(
        !arguments.turns.changes_a_broker(),
        "--b-env, --b-secure and --layouts need two brokers, and no stored result"
    );
    let a = read(&arguments.a)?;
    let b = match &arguments.b {
        Some(folder) => read(folder)?,
        None => {
            check_target(&a.outcome, &arguments.target)?;
            ensure!(
                a.outcome.baseline.is_some(),
                "{} is the sum of several benches: repeat and merge them, and name both folders",
                arguments.a
            );
            let scenario = a.outcome.scenario.clone();
            scenario.check()?;
            run_once(
                scenario,
                &arguments.target,
                arguments.baseline_seconds,
                &Gate::default(),
                &Together::default(),
                &out.join("repeated"),
            )?
        }
    };

    let blocks = [blocks_of(&a), blocks_of(&b)];
    let outcomes = [a.outcome, b.outcome];
    let [a, b] = &outcomes;
    ensure!(
        a.is_open_loop == b.is_open_loop,
        "one side is an open loop and the other a closed one: they have no figure in common"
    );

    // With the same schedule, a spike or a fault falls into the same intervals in both runs.
    let is_paired =
        a.scenario.schedule == b.scenario.schedule && blocks[0].len() == blocks[1].len();
    let noisy_count = outcomes.iter().filter(|outcome| outcome.is_noisy).count();
    let mut notes = differences(a, b);
    for (letter, outcome) in ['A', 'B'].into_iter().zip(&outcomes) {
        // Mention each run's failed checks. Both runs may have missed an objective, although they do not differ.
        let failed = outcome.checks.iter().filter(|check| check.status == Status::Failed);
        notes.extend(failed.map(|check| format!("The run of {letter} {}", check.sentence)));
    }
    notes.extend(outcomes.iter().find_map(|outcome| outcome.conditions.bench_limit()));

    Ok(Sides {
        a: format!("{}, {}", stem(&arguments.a), a.scenario.title),
        b: format!("{}, {}", stem(arguments.b.as_deref().unwrap_or("repeated")), b.scenario.title),
        io_backends: None,
        notes,
        quiet: quiet(noisy_count, outcomes.len()),
        is_noisy: noisy_count > 0,
        is_clean: outcomes
            .iter()
            .all(|run| run.is_clean() && run.verdict.refused + run.verdict.open == 0),
        is_bench_saturated: outcomes.iter().any(|run| run.conditions.bench_limit().is_some()),
        is_interrupted: false,
        is_open_loop: a.is_open_loop,
        blocks,
        pairing: if is_paired { Pairing::Paired } else { Pairing::Independent },
        noise: NOISE,
    })
}

fn read(folder: &str) -> Result<Stored> {
    ensure!(
        Path::new(folder).is_dir(),
        "{folder} is not a result folder: name two results, one result to repeat, or two brokers"
    );
    Stored::read(Path::new(folder))
}

/// The intervals with records that were due after the warm-up.
fn blocks_of(Stored { outcome, samples }: &Stored) -> Blocks {
    let seconds = samples.series.length() as f64 / 1e9;
    let end = (outcome.scenario.seconds / seconds).ceil() as usize;
    let start = (outcome.scenario.warm_up_seconds / seconds) as usize;
    let mut blocks = Blocks::default();
    for interval in samples.series.intervals().take(end).skip(start) {
        let per_second = interval.acknowledged as f64 / seconds;
        blocks.push(&interval.response, &interval.end_to_end, per_second);
    }
    blocks
}

/// Checks that the target has the same kind of brokers as the stored run. If this program cannot start those brokers,
/// the user must specify them again.
fn check_target(before: &Outcome, target: &Target) -> Result<()> {
    let driver = target.driver.to_string();
    ensure!(
        before.about.name == driver,
        "the stored run measured {}, and this one would measure {driver}: choose it with --driver",
        before.about.name
    );
    ensure!(
        before.origin != Origin::Given || target.is_running(),
        "the brokers of the stored run were already running: name them with --broker HOST:PORT"
    );
    ensure!(
        before.origin != Origin::Binary || target.binary.is_some() || target.is_running(),
        "the stored run measured another program ({}): name it with --binary PATH",
        before.brokers
    );
    Ok(())
}

fn differences(a: &Outcome, b: &Outcome) -> Vec<String> {
    let facts = [
        ("fingerprint of the load and the settings", &a.fingerprint, &b.fingerprint),
        ("commit", &a.host.commit, &b.host.commit),
        ("build", &a.host.flags, &b.host.flags),
        ("machine", &a.host.describe(), &b.host.describe()),
        ("broker", &a.brokers, &b.brokers),
        ("meaning of an acknowledgment", &a.about.ack, &b.about.ack),
    ];
    let changed = facts.into_iter().filter(|(_, a, b)| a != b);
    let mut notes: Vec<_> =
        changed.map(|(name, a, b)| format!("The {name} differs. A: {a}. B: {b}.")).collect();

    let [a, b] = [a, b].map(|run| serde_json::to_value(&run.scenario).unwrap_or_default());
    add_different_keys("", &a, &b, &mut notes);
    notes
}

/// Adds a note for each key that differs between the scenarios, considering only keys at or below `path`.
fn add_different_keys(path: &str, a: &Value, b: &Value, notes: &mut Vec<String>) {
    if let (Value::Object(keys_a), Value::Object(keys_b)) = (a, b) {
        let keys: BTreeSet<_> = keys_a.keys().chain(keys_b.keys()).collect();
        for key in keys {
            let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
            add_different_keys(&path, &a[key], &b[key], notes);
        }
    } else if a != b && !["title", "about"].contains(&path) {
        let [a, b] =
            [a, b].map(|value| if value.is_null() { "not set".into() } else { value.to_string() });
        notes.push(format!("The key `{path}` differs. A: {a}. B: {b}."));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_in_which_two_scenarios_differ_is_named() {
        let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/stored");
        let [a, mut b] = [stored; 2].map(|folder| Outcome::read(folder.as_ref()).unwrap());
        b.scenario.readers.work_us = 20;
        assert_eq!(differences(&a, &b), ["The key `readers.work_us` differs. A: not set. B: 20."]);
    }
}
