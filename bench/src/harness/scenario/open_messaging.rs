//! Reads an OpenMessaging Benchmark workload file. The reference page of scenario keys shows the table below.
//!
//! | Workload key | How the bench uses it |
//! | --- | --- |
//! | `name`, `topics`, `partitionsPerTopic`, `messageSize` | As in OpenMessaging, with at most 100,000 topics. |
//! | `producerRate` | A constant rate. If it is 0, use `sweep` or pass `--rate`. |
//! | `warmupDurationMinutes`, `testDurationMinutes` | The length of the warm-up, and of the measurement after it. |
//! | `producersPerTopic` | This many clients each send to all topics. OpenMessaging has separate clients per topic. |
//! | `consumerPerSubscription` | This many consumers form one group for all topics. A single one joins no group. |
//! | `subscriptionsPerTopic` | This many consumers each read every record. Several cannot be combined with a group. |
//! | `keyDistributor` | Either no keys, or 10,000 keys per producer in a scattered order. |
//! | `payloadFile`, `useRandomizedPayloads` | As in OpenMessaging, except for the first 24 bytes of each value. |
//! | `randomBytesRatio`, `randomizedPayloadPoolSize` | As in OpenMessaging. |
//! | `consumerBacklogSizeGB` above 0 | Rejected. Use a scenario with `catch_up` or `backlog` instead. |
//! | `backlogDrainRatio` | Ignored. |
//! | any other key | Rejected, with an error that names the key. |

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, Result, bail, ensure};
use corelog_rig::history::content::HEAD_BYTES;
use corelog_rig::scenario::{Payload, Scenario, SharedReading};
use corelog_rig::schedule::Plan;
use saphyr_parser::{Event, Parser};

use super::read::load_payload;

/// The workload keys that have not been consumed yet.
struct Keys(BTreeMap<String, String>);

/// Parses a workload file. `folder` contains the file, and `has_pace` is true if the caller overrides the schedule.
pub fn parse(text: &str, folder: &Path, has_pace: bool) -> Result<Scenario> {
    let mut keys = Keys::parse(text)?;

    let rate = keys.required("producerRate", 0..=u32::MAX)?;
    ensure!(
        rate > 0 || has_pace,
        "`producerRate` is 0, which asks for the highest rate: give this file to `corelog-bench sweep`, or add --rate"
    );
    let warm_up_seconds = 60.0 * keys.optional("warmupDurationMinutes", 0.0..=1e4)?.unwrap_or(1.0);
    let seconds = warm_up_seconds + 60.0 * keys.required("testDurationMinutes", 0.01..=1e4)?;
    let schedule = Plan::Constant { per_second: rate.max(1).into() };
    let mut scenario = Scenario { warm_up_seconds, ..Scenario::new(schedule, seconds) };

    scenario.title = keys.text("name").unwrap_or_default();
    scenario.topics.count = keys.required("topics", 1..=100_000)?;
    scenario.topics.partitions = keys.required("partitionsPerTopic", 1..=10_000)?;
    read_producers(&mut keys, &mut scenario)?;
    read_payload(&mut keys, &mut scenario, folder)?;
    read_consumers(&mut keys, &mut scenario)?;

    if let Some(name) = keys.0.keys().next() {
        bail!("`{name}` is not a workload key that the bench knows");
    }
    scenario.check()?;
    Ok(scenario)
}

fn read_producers(keys: &mut Keys, scenario: &mut Scenario) -> Result<()> {
    let records = &mut scenario.records;
    records.bytes = keys.required("messageSize", HEAD_BYTES..=900_000)?;
    records.producers = keys.required("producersPerTopic", 1..=1_000)?;
    records.connections = records.producers;
    records.keys = match keys.text("keyDistributor").as_deref() {
        None | Some("NO_KEY") => 0,
        Some("KEY_ROUND_ROBIN" | "RANDOM_NANO") => 10_000,
        Some(other) => {
            bail!("`keyDistributor` is {other}: choose NO_KEY, KEY_ROUND_ROBIN or RANDOM_NANO")
        }
    };
    Ok(())
}

fn read_payload(keys: &mut Keys, scenario: &mut Scenario, folder: &Path) -> Result<()> {
    let file = keys.text("payloadFile");
    let random_share = keys.optional("randomBytesRatio", 0.0..=1.0)?.unwrap_or(0.0);
    let variants = keys.optional("randomizedPayloadPoolSize", 1..=u32::MAX)?.unwrap_or(1);

    if keys.optional("useRandomizedPayloads", false..=true)? == Some(true) {
        scenario.records.payload = Some(Payload::Mixed { random_share, variants });
    } else if let Some(file) = file {
        // These paths are relative to the root of the OpenMessaging repository, one folder above the workloads.
        let mut paths =
            [Path::new("."), folder, &folder.join("..")].map(|start| start.join(&file)).into_iter();
        let path = paths.find_map(|path| path.canonicalize().ok()).with_context(|| {
            format!("`payloadFile` {file} is not here, beside the workload, or one folder above it")
        })?;
        scenario.records.payload = Some(Payload::File { file: path.display().to_string() });
    }
    load_payload(scenario, |file| Ok(std::fs::read(file)?))
}

fn read_consumers(keys: &mut Keys, scenario: &mut Scenario) -> Result<()> {
    let subscriptions = keys.required("subscriptionsPerTopic", 1..=1_000)?;
    let members = keys.required("consumerPerSubscription", 1..=1_000)?;
    ensure!(
        subscriptions == 1 || members == 1,
        "`subscriptionsPerTopic` and `consumerPerSubscription` are both above 1: the bench has one group at most"
    );
    scenario.readers.fan_out = subscriptions - 1;
    scenario.readers.shared =
        (members > 1).then(|| SharedReading::Group { group: "bench".into(), members });

    // Accept and ignore this key. It matters only with a backlog, and workloads with a backlog are rejected below.
    keys.optional("backlogDrainRatio", 0.0..=1.0)?;
    ensure!(
        keys.optional("consumerBacklogSizeGB", 0..=u64::MAX)?.unwrap_or(0) == 0,
        "`consumerBacklogSizeGB` would pause the consumers that verify the run: set it to 0, take the scenario \
         with --print-scenario, and add `readers.catch_up` there"
    );
    Ok(())
}

impl Keys {
    fn parse(text: &str) -> Result<Self> {
        let mut keys = BTreeMap::new();
        let mut open_key: Option<String> = None;
        for event in Parser::new_from_str(text) {
            match (event?.0, open_key.take()) {
                (Event::Scalar(name, ..), None) => open_key = Some(name.into()),
                (Event::Scalar(value, ..), Some(name)) => _ = keys.insert(name, value.into()),
                (_, Some(name)) => bail!("`{name}` must have a single value"),
                (_, None) => {}
            }
        }
        Ok(Self(keys))
    }

    fn text(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    fn optional<T: FromStr + PartialOrd + Display>(
        &mut self,
        name: &str,
        bounds: RangeInclusive<T>,
    ) -> Result<Option<T>> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let value = text.parse().ok().filter(|value| bounds.contains(value));
        ensure!(
            value.is_some(),
            "`{name}` is {text}: the bench takes {} to {}",
            bounds.start(),
            bounds.end()
        );
        Ok(value)
    }

    fn required<T: FromStr + PartialOrd + Display>(
        &mut self,
        name: &str,
        bounds: RangeInclusive<T>,
    ) -> Result<T> {
        self.optional(name, bounds)?
            .with_context(|| format!("`{name}` is missing: is this a workload file?"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKLOAD: &str = "# A comment.\nname: 'orders: small'\ntopics: 3\npartitionsPerTopic: 7\nmessageSize: 200\n\
        useRandomizedPayloads: true\nrandomBytesRatio: 0.25\nrandomizedPayloadPoolSize: 10\n\
        subscriptionsPerTopic: 1\nconsumerPerSubscription: 2\nproducersPerTopic: 5\n\
        producerRate: 700\ntestDurationMinutes: 2\n";

    #[test]
    fn workload_becomes_the_same_load() {
        let scenario = parse(WORKLOAD, Path::new("."), false).unwrap();
        assert_eq!(scenario.title, "orders: small");
        assert_eq!(scenario.schedule, Plan::Constant { per_second: 700.0 });
        assert_eq!((scenario.seconds, scenario.partitions().len()), (180.0, 21));
        assert_eq!(
            (scenario.records.clients(), scenario.readers.shared.unwrap().readers()),
            (5, 2)
        );
        assert_eq!((scenario.payload.len(), &scenario.payload[250..400]), (2_000, &[0; 150][..]));
    }

    #[test]
    fn key_that_cannot_be_honored_is_refused_by_name() {
        for (name, value) in [
            ("producerRate", "0"),
            ("topics", "1000000"),
            ("topics", "[1, 2]"),
            ("consumerBacklogSizeGB", "9"),
            ("subscriptionsPerTopic", "2"),
            ("keyDistributor", "ZIPF"),
            ("color", "red"),
        ] {
            let error =
                parse(&format!("{WORKLOAD}{name}: {value}"), Path::new("."), false).unwrap_err();
            assert!(error.to_string().starts_with(&format!("`{name}`")), "{error}");
        }
    }
}
