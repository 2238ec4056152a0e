//! What an operator sees of an application that leaks groups, and whether the advice helps.

use std::time::{Duration, Instant};

use corelog::group::ResetTo;
use corelog::{Client, Position};
use corelog_broker::Broker;
use serde_json::Value;

use crate::support::{PATIENCE, command, feed, small_broker};

const ACCOUNT: &str = "pod-*@127.0.0.1";

#[test]
fn leaking_application_is_named_before_it_is_refused_and_a_prune_ends_the_finding() {
    let Some((_directory, mut config)) = small_broker() else { return };
    config.memory.shard_bytes = 16 << 20;
    let broker = Broker::start(config).unwrap();
    let address = broker.address().to_string();
    let run =
        |words: &[&str]| feed(command(&[&["--broker", &address], words].concat()), b"").stdout;
    let json = |words: &[&str]| {
        serde_json::from_str::<Value>(&run(&[words, &["--json"]].concat())).unwrap()
    };

    let client = Client::builder().name("pod-17").address(&address).connect().unwrap();
    let admin = client.admin().timeout(PATIENCE);
    admin.create_topic("events", 500).unwrap();
    let await_finding = |is_expected: bool| {
        let deadline = Instant::now() + PATIENCE;
        while run(&["cluster", "status"]).contains(ACCOUNT) != is_expected {
            assert!(Instant::now() < deadline, "{:?}", admin.health());
            std::thread::sleep(Duration::from_millis(100));
        }
    };

    let plan = admin.plan_reset("pod-0", "events", ResetTo::Position(Position::End)).unwrap();
    for number in 0..100 {
        admin.reset_group(&format!("pod-{number}"), &plan).unwrap();
        if admin.list_clients("pod").unwrap().accounts.unwrap()[0].share_percent >= 80 {
            break;
        }
    }
    await_finding(true);

    let accounts = json(&["clients", "--accounts"]);
    assert_eq!(accounts[0]["account"], ACCOUNT);
    assert!(accounts[0]["group_bytes"].as_u64() > Some(3 << 20), "{accounts}");
    assert!(accounts[0]["connections"].as_u64() > Some(0), "{accounts}");
    assert_eq!(json(&["why-slow"])["accounts"][0]["account"], ACCOUNT);

    let listed = run(&["clients", ACCOUNT]);
    assert!(listed.contains("pod-17") && listed.contains(ACCOUNT), "{listed}");
    assert!(!listed.contains("corelog-cli"), "{listed}");

    json(&["group", "prune", "--account", ACCOUNT, "--yes"]);
    await_finding(false);
}
