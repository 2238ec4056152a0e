//! A load test without a file, and the topics that it leaves on running brokers.

use std::time::Duration;

use corelog::{Admin, Client, Position};
use corelog_broker::{Broker, LocalCluster};
use rustix::process::{Pid, Signal, kill_process};

use crate::brokers::config;
use crate::machine;
use crate::support::{bench, fails, measuring, result, succeeds};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn printed(line: &str) -> String {
    succeeds(bench(&words(line)).arg("--print-scenario"))
}

fn bench_topics(admin: &Admin) -> Vec<String> {
    let names = admin.list_topics().unwrap().into_iter().map(|topic| topic.name);
    names.filter(|name| name.starts_with("bench-")).collect()
}

#[test]
fn printed_scenario_has_every_option_and_is_read_back_unchanged() {
    let text = printed(
        "run --rate 10000 --size 1KiB --partitions 12 --topics 2 --duration 1m --warm-up 5s \
         --producers 6 --keys 7 --consumers 9 --durability quorum_memory --linger 2ms --brokers 3",
    );
    for expected in [
        "title = \"Messages of 1,024 bytes, 10,000 per second, to 24 partitions\"",
        "seconds = 60.0\nwarm_up_seconds = 5.0",
        "per_second = 10000.0",
        "bytes = 1024\nkeys = 7\nlevel = \"quorum_memory\"\nproducers = 6",
        "linger_us = 2000",
        "[topics]\ncount = 2\npartitions = 12",
        "fan_out = 8",
        "[broker]\ncount = 3",
    ] {
        assert!(text.contains(expected), "{expected} is not in:\n{text}");
    }
    assert!(!text.contains("faults"), "{text}");

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, &text).unwrap();
    assert_eq!(succeeds(bench(&["run", "--print-scenario"]).arg(file.path())), text);
}

#[test]
fn title_keeps_a_rate_below_one_per_second() {
    let text = printed("run --rate 0.2");
    assert!(text.contains("bytes, 0.20 per second"), "{text}");
}

#[test]
fn option_replaces_only_its_key_of_a_named_scenario_and_is_checked() {
    let text = printed("run three-brokers --in-flight 8");
    assert!(text.contains("in_flight = 8") && text.contains("[broker]\ncount = 3"), "{text}");
    fails(bench(&words("run --size 3")), "`messages.bytes` is 3");
}

#[test]
fn negative_length_of_the_floor_is_refused() {
    let Some((_machine, _folder)) = machine::shared() else { return };
    fails(bench(&words("run --floor-seconds=-1")), "--floor-seconds is -1");
}

#[test]
fn native_run_needs_only_a_profile_and_deletes_only_its_own_topics() {
    run_with_profile("corelog");
}

#[cfg(feature = "kafka")]
#[test]
fn kafka_run_needs_only_a_profile_and_deletes_only_its_own_topics() {
    run_with_profile("kafka");
}

fn run_with_profile(driver: &str) {
    let Some((_machine, folder)) = machine::shared() else { return };
    let cluster = LocalCluster::start_secure(folder.path(), 1, &config(folder.path())).unwrap();
    let profile = cluster.admin_profile().unwrap();
    let path = folder.path().join("load.profile");
    profile.save(&path).unwrap();
    let client = Client::builder().profile(&profile).connect().unwrap();

    let out = folder.path().join("out");
    let line = format!("run --rate 200 --duration 500ms --partitions 3 --driver {driver}");
    let run = || measuring(&words(&line), &out);

    succeeds(run().arg("--keep-topics").arg("--profile").arg(&path));
    let kept = bench_topics(&client.admin());
    assert!(!kept.is_empty());

    succeeds(run().arg("--profile").arg(&path));
    assert_eq!(result(&out)["verdict"]["read"], 100);
    assert_eq!(bench_topics(&client.admin()), kept);

    // The variable alone sends no load to its cluster.
    succeeds(run().env("CORELOG_PROFILE", &path));
    assert_eq!(result(&out)["origin"], "linked");
}

#[test]
fn interrupted_native_run_deletes_its_topics() {
    interrupt_run("corelog", |broker| broker.address().to_string());
}

#[cfg(feature = "kafka")]
#[test]
fn interrupted_kafka_run_deletes_its_topics() {
    interrupt_run("kafka", |broker| broker.kafka_addresses()[0].to_string());
}

fn interrupt_run(driver: &str, address: fn(&Broker) -> String) {
    let Some((_machine, folder)) = machine::shared() else { return };
    let broker = Broker::start(config(folder.path())).unwrap();
    let client = Client::builder().address(broker.address()).connect().unwrap();
    let admin = client.admin();
    let line =
        format!("run --rate 100 --duration 5m --driver {driver} --broker {}", address(&broker));
    let mut run = measuring(&words(&line), &folder.path().join("out")).spawn().unwrap();

    let has_load = |topic: &String| {
        admin.offsets(topic, 0, Position::End).is_ok_and(|offsets| offsets.committed_end.0 > 10)
    };
    while !bench_topics(&admin).iter().any(has_load) {
        assert_eq!(run.try_wait().unwrap(), None);
        std::thread::sleep(Duration::from_millis(50));
    }

    kill_process(Pid::from_child(&run), Signal::INT).unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(130));
    assert_eq!(bench_topics(&admin), [""; 0]);
}
