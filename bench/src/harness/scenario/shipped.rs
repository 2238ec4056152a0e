//! The scenarios that ship with the bench, named after their files.

use anyhow::Context;
use corelog_rig::scenario::Scenario;

use super::read::parse;

macro_rules! shipped {
    ($($name:literal,)*) => {
        const FILES: &[(&str, &str)] = &[
            $(($name, include_str!(concat!("../../../scenarios/", $name, ".toml"))),)*
        ];
    };
}

shipped! {
    "single-durable",
    "fifty-keyed-producers",
    "one-topic",
    "ten-thousand-topics",
    "large-records",
    "spike",
    "retention-for-hours",
    "month-in-minutes",
    "catch-up-beside-live",
    "cold-backlog",
    "wide-following",
    "fan-out",
    "beside-a-neighbour",
    "end-to-end",
    "consumer-group",
    "work-queue",
    "three-brokers",
    "replicated-with-a-kill",
    "paused-follower",
    "iops-limit",
    "slow-disk",
    "stalling-disk",
    "saturation",
    "replayed-trace",
    "closed-loop",
    "one-at-a-time",
    "fifty-callers",
    "durable-batches",
}

const TRACES: &[(&str, &str)] =
    &[("traces/checkout.txt", include_str!("../../../scenarios/traces/checkout.txt"))];

/// Names of all shipped scenarios.
pub fn names() -> impl Iterator<Item = &'static str> {
    FILES.iter().map(|(name, _)| *name)
}

/// The unchanged text of a scenario file.
pub fn text(name: &str) -> Option<&'static str> {
    FILES.iter().find(|(known, _)| *known == name).map(|(_, text)| *text)
}

pub fn by_name(name: &str) -> Option<Scenario> {
    let text = text(name)?;
    let trace = |file: &str| {
        let known = TRACES.iter().find(|(name, _)| *name == file);
        known.map(|(_, text)| text.as_bytes().to_vec()).context("no such trace is shipped")
    };
    Some(parse(text, trace).expect("a test reads every shipped scenario"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_in_the_folder_is_shipped_and_good() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");
        let mut found = 0;
        for entry in std::fs::read_dir(folder).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let Some(name) = name.strip_suffix(".toml") else { continue };
            let scenario = by_name(name).unwrap_or_else(|| panic!("{name} is not shipped"));
            assert!(!scenario.about.is_empty(), "{name} does not say what it is there for");
            found += 1;
        }
        assert_eq!(found, names().count());
    }
}
