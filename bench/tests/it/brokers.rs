//! Tests runs against brokers other than the one linked into the bench: an external program that the bench starts, and
//! a broker or cluster that is already running. Also tests that the report names the new leader after a failover.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use corelog::BrokerId;
use corelog_broker::config::Config;
use corelog_broker::{Broker, LocalCluster};
use serde_json::Value;

use crate::machine;
use crate::support::{BENCH, bench, fails, measuring, result, succeeds};

/// Settings for brokers that the run under test does not start itself.
pub fn config(folder: &Path) -> Config {
    Config { shards: 1, free_bytes_min: 0, ..Config::embedded(folder.join("data")) }
}

/// Waits until each of three brokers leads a lane. On a busy machine a broker can lose its lanes for a while.
fn wait_until_all_lead(address: &str) {
    let admin = corelog::Client::builder().address(address).connect().unwrap().admin();
    let limit = Instant::now() + Duration::from_secs(60);
    while !admin.cluster().is_ok_and(|it| (1..=3).all(|id| it.led_by(BrokerId(id)).count() > 0)) {
        assert!(Instant::now() < limit, "a broker leads nothing");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Creates a three-second scenario.
fn scenario(folder: &Path, more: &str) -> String {
    let path = folder.join("short.toml");
    let text = format!(
        "title = 'short'\nseconds = 3\n[schedule]\nkind = 'constant'\nper_second = \
         500\n[records]\nproducers = 4\nkeys = 10\n{more}"
    );
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

fn run(arguments: &[&str], out: &Path) -> Command {
    measuring(&[&["run"], arguments].concat(), out)
}

/// Checks that the run was verified, and returns its result.
fn verified(arguments: &[&str], out: &Path) -> Value {
    let printed = succeeds(&mut run(arguments, out));
    let result = result(out);
    assert_eq!(result["verdict"]["acknowledged"], result["verdict"]["read"], "{printed}");
    result
}

fn cores(result: &Value) -> BTreeSet<String> {
    let stages = result["stages"].as_array().unwrap().iter();
    stages.map(|of| of["core"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn another_program_is_started_and_named_with_its_checksum() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let binary = folder.path().join("corelogd");
    std::fs::write(&binary, format!("#!/bin/sh\nexec {BENCH} broker \"$@\"\n")).unwrap();
    std::fs::set_permissions(&binary, std::fs::Permissions::from_mode(0o755)).unwrap();
    let binary = binary.display().to_string();
    let out = folder.path().join("out");
    let result = verified(&[&scenario(folder.path(), ""), "--binary", &binary], &out);
    let brokers = result["brokers"].as_str().unwrap();
    assert!(brokers.starts_with("corelogd, checksum "), "{brokers}");
    assert_eq!(result["origin"], "binary");
    assert!(result["conditions"]["others_percent"].is_number());

    let command = run(&[&scenario(folder.path(), ""), "--binary", "/nowhere/corelogd"], &out);
    fails(command, "there is no broker at /nowhere/corelogd");
}

#[test]
fn a_running_broker_is_measured_and_keeps_running() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let broker = Broker::start(config(folder.path())).unwrap();
    let address = broker.address().to_string();
    let out = folder.path().join("out");
    let scenario = scenario(folder.path(), "");
    let result = verified(&[&scenario, "--broker", &address], &out);
    assert_eq!(result["origin"], "given");
    assert_eq!(cores(&result), BTreeSet::from(["shard 0".to_owned()]));
    assert!(result["conditions"]["others_percent"].is_null(), "its processor time is unknown");

    let command = run(&[&scenario, "--broker", &address, "--freeze-at", "1"], &out);
    fails(command, "`faults` need brokers that");
    // The result does not contain the address, so `compare` needs it.
    let command = bench(&["compare", out.to_str().unwrap()]);
    fails(command, "name them with --broker HOST:PORT");
}

#[test]
fn secured_brokers_are_started_and_measured() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let scenario = scenario(folder.path(), "[broker]\ncount = 3\nsecure = true\n");
    let result = verified(&[&scenario], &folder.path().join("out"));
    assert!(result["brokers"].as_str().unwrap().contains("secured"));
    assert_eq!(result["shards"].as_array().unwrap().len(), 3);
}

#[test]
fn running_broker_that_the_profile_does_not_vouch_for_gets_no_load() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let cluster = LocalCluster::start_secure(folder.path(), 1, &config(folder.path())).unwrap();
    let mut profile = cluster.admin_profile().unwrap();
    profile.tls.as_mut().unwrap().server_name = "other.example".into();
    let path = folder.path().join("other.profile");
    profile.save(&path).unwrap();
    let arguments = [&scenario(folder.path(), ""), "--broker", &profile.addresses[0]];
    let mut command = run(&arguments, &folder.path().join("out"));
    command.env("CORELOG_PROFILE", path);
    fails(command, "lacks the profile's `server_name`");
}

#[test]
fn one_address_is_enough_for_a_running_cluster() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let cluster = LocalCluster::start(folder.path(), 3, &config(folder.path())).unwrap();
    let known: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let scenario = scenario(folder.path(), "[topics]\npartitions = 12\n");
    for addresses in [known[1].clone(), known.join(",")] {
        wait_until_all_lead(&known[0]);
        let out = folder.path().join("out");
        let result = verified(&[&scenario, "--broker", &addresses], &out);
        let ack = result["about"]["ack"].as_str().unwrap();
        assert!(ack.contains("a majority of 3 brokers"), "{ack}");
        let all: BTreeSet<String> =
            (1..=3).map(|broker| format!("broker {broker} shard 0")).collect();
        assert_eq!(cores(&result), all, "with {addresses}");
        let shards = result["shards"].as_array().unwrap().iter();
        let names: BTreeSet<String> =
            shards.map(|shard| shard["name"].as_str().unwrap().to_owned()).collect();
        assert_eq!(names, all, "with {addresses}");
    }
}

#[test]
fn after_a_failover_the_stages_are_those_of_the_new_leader() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let more = "[broker]\ncount = 3\n[[faults]]\nwhat = 'kill'\nat_seconds = 1\nfor_seconds = 3\n";
    let scenario = scenario(folder.path(), more);
    let out = folder.path().join("out");
    let result = verified(&[&scenario], &out);
    // There is one partition, and it had two leaders.
    let cores = cores(&result);
    assert!(cores.len() >= 2, "{cores:?}");
    let records = |of: &Value| of["records"].as_u64().unwrap();
    let reported: u64 = result["stages"].as_array().unwrap().iter().map(records).sum();
    assert!(reported > 0 && reported <= result["verdict"]["acknowledged"].as_u64().unwrap());
}

#[test]
fn frozen_follower_does_not_stop_acknowledgments() {
    let Some((_machine, folder)) = machine::alone() else { return };
    let fault = "[[faults]]\nwhat = 'freeze_follower'\nat_seconds = 0.5\nfor_seconds = 3\n";
    let out = folder.path().join("out");
    fails(run(&[&scenario(folder.path(), fault)], &out), "need a cluster");

    let scenario = scenario(folder.path(), &format!("{fault}[broker]\ncount = 3\n"));
    let result = verified(&[&scenario], &out);

    // The follower resumes at 3.5 s at the earliest. Records that were due while it was frozen must be acknowledged
    // before then.
    let start = |interval: &Value| interval["at_seconds"].as_f64().unwrap();
    let intervals = result["intervals"].as_array().unwrap();
    let is_served_during_freeze = intervals.windows(2).any(|pair| {
        let Some(p50_ns) = pair[0]["response"]["p50"].as_f64() else { return false };
        start(&pair[0]) >= 1.0 && start(&pair[1]) + p50_ns / 1e9 < 3.5
    });
    assert!(is_served_during_freeze, "{intervals:?}");

    let page = std::fs::read_to_string(out.join("report.html")).unwrap();
    assert!(page.contains(">follower frozen<"));
}

#[test]
fn an_unsupported_driver_is_an_error_with_advice() {
    for driver in ["nats", "redis"] {
        let compare = || bench(&["compare", "own", "own", "--driver", driver]);
        fails(compare(), "Corelog only");
        fails(compare(), "use `run`");
    }
    if !cfg!(feature = "nats") {
        let run = bench(&["run", "single-durable", "--driver", "nats", "--broker", "127.0.0.1:1"]);
        fails(run, "built without it; build it with --features nats");
    }
}
