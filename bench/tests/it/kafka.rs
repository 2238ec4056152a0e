//! Tests the Kafka protocol driver against Corelog's Kafka port. Requires the `kafka` feature.

use std::path::Path;

use corelog_broker::Broker;
use corelog_broker::config::Config;
use serde_json::Value;

use crate::machine;
use crate::support::{bench, fails, measuring, result, succeeds};

fn scenario(folder: &Path, seconds: u32, more: &str) -> String {
    let path = folder.join("short.toml");
    let text = format!(
        "title = 'short'\nseconds = {seconds}\n[schedule]\nkind = 'constant'\nper_second = 500\n\
         [records]\nproducers = 2\nkeys = 10\n[topics]\ncount = 2\npartitions = 3\n{more}"
    );
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

#[test]
fn one_scenario_runs_against_both_ports_and_a_given_kafka_broker_with_one_report() {
    let Some((_machine, folder)) = machine::shared() else { return };
    // Another Corelog stands in for Kafka.
    let config =
        Config { shards: 1, free_bytes_min: 0, ..Config::embedded(folder.path().join("data")) };
    let other = Broker::start(config).unwrap();
    let address = other.kafka_addresses()[0].to_string();
    let (scenario, out) = (scenario(folder.path(), 1, ""), folder.path().join("out"));
    let arguments = [
        "beside-kafka",
        &scenario,
        "--kafka",
        &address,
        "--rounds",
        "1",
        "--out",
        out.to_str().unwrap(),
    ];
    let printed = succeeds(&mut bench(&arguments));

    let report: Value =
        serde_json::from_slice(&std::fs::read(out.join("beside-kafka.json")).unwrap()).unwrap();
    let page = std::fs::read_to_string(out.join("report.html")).unwrap();
    let expected = [
        ("Corelog, native port", "quorum_durable"),
        ("Corelog, Kafka port", "flush.messages=1"),
        ("Kafka, flushing", "flush.messages=1"),
        ("Kafka, as configured", "own setting for flushes"),
    ];
    let sides = report["sides"].as_array().unwrap();
    assert_eq!(sides.len(), expected.len());
    for (side, (name, promise)) in sides.iter().zip(expected) {
        assert_eq!(side["name"], name);
        assert!(side["about"]["ack"].as_str().unwrap().contains(promise), "{side}");
        assert_eq!(side["rounds"][0]["acknowledged"], 500, "{printed}");
    }
    for label in ["Corelog, native port", "Kafka (fsync)", "Kafka (default, no fsync)"] {
        assert!(page.contains(label) && printed.contains(label), "{label}");
    }
    assert!(!page.contains(&address), "a report names no host");
    let client = corelog::Client::builder().address(other.address()).connect().unwrap();
    let topics = client.admin().list_topics().unwrap();
    assert!(topics.iter().all(|topic| !topic.name.starts_with("bench-")), "{topics:?}");
}

#[test]
fn wrong_client_setting_is_named_with_its_reason_and_an_example() {
    let Some((_machine, folder)) = machine::shared() else { return };
    for (setting, message) in [
        (
            "window_bytes=1",
            "`window_bytes`: No such configuration property: \"window_bytes\". With",
        ),
        (
            "batch.size=big",
            "`batch.size`: Invalid value for configuration property \"batch.size\". With",
        ),
    ] {
        fails(
            measuring(&["run", "--driver", "kafka", "--client", setting], folder.path()),
            message,
        );
    }
}

#[test]
fn kafka_client_loses_and_repeats_nothing_when_its_leader_is_killed() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let more = "[broker]\ncount = 3\n[[faults]]\nwhat = 'kill'\nat_seconds = 1\nfor_seconds = 1\n";
    let (scenario, out) = (scenario(folder.path(), 3, more), folder.path().join("out"));
    let printed = succeeds(&mut measuring(&["run", &scenario, "--driver", "kafka"], &out));
    let result = result(&out);
    assert_eq!(result["about"]["name"], "kafka protocol");
    assert_eq!(result["verdict"]["acknowledged"], 1_500, "{printed}");
    assert_eq!(result["verdict"]["read"], 1_500, "{printed}");
}
