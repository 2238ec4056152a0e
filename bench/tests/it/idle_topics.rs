//! Bounds the memory usage of empty topics. `corelog-tune plan` uses this bound to size a broker.

use std::process::Stdio;

use corelog::Client;
use corelog_broker::config::Config;
use corelog_testhost::TestProcess;

use crate::machine;
use crate::support::bench;

const TOPICS: u64 = 5_000;
const TOPIC_BYTES_MAX: u64 = 2 << 10;

/// Resident memory without the program's code.
fn heap_bytes(broker: &TestProcess) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", broker.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<u64>().unwrap() << 10
}

#[test]
fn idle_topic_takes_at_most_2_kib() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let data = folder.path().join("data");
    let config = Config { shards: 1, free_bytes_min: 0, ..Config::embedded(data) };
    let file = folder.path().join("corelogd.toml");
    std::fs::write(&file, toml::to_string(&config).unwrap()).unwrap();
    let mut broker =
        TestProcess::start(bench(&["broker", "--config"]).arg(&file).stdout(Stdio::piped()));
    let first_line = broker.first_line();
    let address = first_line.trim_start_matches("the broker listens on ").trim_end_matches(".\n");

    let admin = Client::builder().address(address).connect().unwrap().admin();
    // The first topic also pays for the connection and for buffers.
    admin.create_topic("first", 1).unwrap();
    let before = heap_bytes(&broker);
    for number in 0..TOPICS {
        admin.create_topic(&format!("events-{number:05}"), 1).unwrap();
    }
    let topic_bytes = heap_bytes(&broker).saturating_sub(before) / TOPICS;
    println!("{topic_bytes} B per topic");
    assert!(topic_bytes <= TOPIC_BYTES_MAX, "{topic_bytes} B per topic");
}
