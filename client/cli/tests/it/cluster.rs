//! `corelog cluster` as a real binary, against three real brokers.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use corelog_broker::LocalCluster;
use serde_json::Value;

use crate::support::{PATIENCE, Ran, command, feed, small_broker};

struct Host {
    cluster: LocalCluster,
    addresses: String,
    _directory: tempfile::TempDir,
}

impl Host {
    /// Starts the brokers. Prints a message and returns `None` if the file system has no direct I/O.
    fn start() -> Option<Self> {
        // The tests check which broker leads, so a machine stall must not trigger an election.
        Self::start_detecting_within(3_000)
    }

    fn start_detecting_within(detect_ms: u64) -> Option<Self> {
        let (directory, mut config) = small_broker()?;
        config.cluster.detect_ms = detect_ms;
        Some(Self::of(directory, &config, 3))
    }

    fn of(
        directory: tempfile::TempDir,
        config: &corelog_broker::config::Config,
        brokers: usize,
    ) -> Self {
        let cluster = LocalCluster::start(directory.path(), brokers, config).expect("it starts");
        let addresses: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
        Self { cluster, addresses: addresses.join(","), _directory: directory }
    }

    fn run(&self, arguments: &[&str]) -> Ran {
        let mut command = command(arguments);
        command.env("CORELOG_BROKER", &self.addresses);
        feed(command, b"")
    }

    fn ok(&self, arguments: &[&str]) -> String {
        let ran = self.run(arguments);
        assert_eq!(ran.code, Some(0), "{arguments:?}: {}{}", ran.stdout, ran.stderr);
        ran.stdout
    }

    /// Output of `cluster status`, whatever the cluster's health.
    fn status_with(&self, option: &str) -> String {
        let ran = self.run(&["cluster", "status", option]);
        assert!(matches!(ran.code, Some(0 | 9 | 10)), "{}{}", ran.stdout, ran.stderr);
        ran.stdout
    }

    fn status(&self) -> Value {
        serde_json::from_str(&self.status_with("--json")).expect("JSON")
    }

    /// Checks that a command fails with this exit code and message.
    fn refused(&self, arguments: &[&str], code: i32, printed: &str) {
        let ran = self.run(arguments);
        assert_eq!(ran.code, Some(code), "{arguments:?}: {}{}", ran.stdout, ran.stderr);
        assert!(ran.stderr.contains(printed), "{arguments:?}: {}", ran.stderr);
    }

    /// Waits until every lane has its preferred leader and all replicas are caught up.
    fn wait_until_settled(&self) -> Value {
        let is_settled = |lane: &Value| {
            lane["serving"] == true
                && lane["leader"] == lane["replicas"][0]["broker"]
                && all(&lane["replicas"], |replica| replica["caught_up"] == true)
        };
        self.wait_for(|status| all(&status["lanes"], is_settled))
    }

    /// Returns the first status that meets the condition.
    fn wait_for(&self, condition: impl Fn(&Value) -> bool) -> Value {
        let until = Instant::now() + PATIENCE;
        loop {
            let status = self.status();
            if condition(&status) {
                return status;
            }
            assert!(Instant::now() < until, "not in time: {status}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Whether a list is not empty, and all its items meet the condition.
fn all(list: &Value, condition: impl Fn(&Value) -> bool) -> bool {
    list.as_array().is_some_and(|list| !list.is_empty() && list.iter().all(condition))
}

fn led_by(status: &Value, broker: u64) -> usize {
    let lanes = status["lanes"].as_array().expect("lanes");
    lanes.iter().filter(|lane| lane["leader"] == broker).count()
}

#[test]
fn operator_shows_the_cluster_and_transfers_leadership() {
    let Some(mut host) = Host::start() else { return };
    let before = host.wait_until_settled();
    assert_eq!(before["brokers"].as_array().expect("brokers").len(), 3);
    assert_eq!((1..=3).map(|id| led_by(&before, id)).collect::<Vec<_>>(), [2, 2, 2]);
    let table = host.status_with("--all");
    assert!(table.contains("alive") && table.contains("serving"), "{table}");
    let kafka = before["brokers"][0]["kafka"].as_str().expect("an address for Kafka clients");
    assert!(kafka.starts_with("127.0.0.1:") && table.contains(kafka), "{table}");

    // The load is measured after a while, and is zero.
    let status = host.wait_for(|status| all(&status["brokers"], |it| it["load"].is_object()));
    for status in [&status["brokers"][0], &status["lanes"][0]] {
        assert_eq!(status["load"]["bytes_per_second"], 0, "{status}");
        assert_eq!(status["load"]["records_in_per_second"], 0, "{status}");
    }
    let table = host.status_with("--all");
    assert!(table.contains("LOAD") && table.contains("0 B/s"), "{table}");

    // A dry run shows what would change, and changes nothing.
    let lane = before["lanes"][0]["lane"].as_u64().expect("a number").to_string();
    let from = before["lanes"][0]["leader"].as_u64().expect("a number");
    let to = (from % 3 + 1).to_string();
    let transfer = ["cluster", "transfer", "--lane", &lane, "--to", &to];
    let planned = host.ok(&[&transfer[..], &["--dry-run"]].concat());
    let line = format!("lane {lane}: from broker {from} to broker {to}");
    assert!(planned.contains(&line), "{planned}");
    let (lane_before, lane_now) = (&before["lanes"][0], &host.status()["lanes"][0]);
    for what in ["leader", "epoch"] {
        assert!(!lane_now[what].is_null());
        assert_eq!(lane_now[what], lane_before[what]);
    }
    let printed = host.ok(&transfer);
    assert!(printed.contains(&line) && printed.contains("leads lane"), "{printed}");
    let after = host.status();
    assert_eq!(after["lanes"][0]["leader"], from % 3 + 1);
    assert_eq!(after["lanes"][0]["replicas"][0]["broker"], from % 3 + 1);

    // Select the lane by one of its partitions, and move it back.
    host.ok(&["topic", "create", "t", "--partitions", "6"]);
    let topic: Value =
        serde_json::from_str(&host.ok(&["topic", "describe", "t", "--json"])).expect("JSON");
    let partitions = topic["places"].as_array().expect("partitions");
    let at = partitions
        .iter()
        .position(|it| it["lane"] == before["lanes"][0]["lane"])
        .expect("one of them");
    let partition = format!("t/{at}");
    let back = from.to_string();
    host.ok(&["cluster", "transfer", "--partition", &partition, "--to", &back]);
    assert_eq!(host.status()["lanes"][0]["leader"], from);

    // Impossible operations are rejected with a reason.
    host.refused(&["cluster", "transfer", "--lane", "99", "--to", "1"], 4, "lane 99");
    host.refused(&["cluster", "transfer", "--lane", &lane, "--to", "9"], 4, "broker 9");
    host.refused(&["cluster", "transfer", "--partition", "t/99", "--to", "1"], 4, "partition 99");
    host.refused(&["cluster", "transfer", "--to", "1"], 2, "--lane");
    let moved = |replicas| ["cluster", "move", "--lane", &lane, "--replicas", replicas];
    host.refused(&moved("1,2"), 1, "needs 3 replicas");
    host.refused(&moved("1,2,2"), 1, "each on a different broker");
    host.refused(&moved("3,1,2"), 1, "already has these replicas");
    host.refused(&moved("1,2,7"), 4, "broker 7");
    host.refused(&["cluster", "drain", "9", "--dry-run"], 4, "broker 9");
    host.refused(&["cluster", "drain", "1", "--disk", "1"], 4, "broker 1 has no disk 1");
    host.refused(&["cluster", "copy-rate", "1KiB"], 2, "at least 64");

    // A drained broker leads no lane. Once undrained, it gets back the lanes that prefer it.
    let planned = host.ok(&["cluster", "drain", "1", "--dry-run"]);
    assert_eq!(planned.lines().count(), 3, "{planned}");
    assert_eq!(led_by(&host.status(), 1), 2);
    host.ok(&["cluster", "drain", "1"]);
    let drained = host.status();
    assert_eq!(led_by(&drained, 1), 0);
    assert!(drained["metadata_leader"] != 1);
    assert_eq!(drained["brokers"][0]["draining"], true);
    host.ok(&["cluster", "drain", "2"]);
    host.refused(&["cluster", "drain", "3"], 1, "only broker 3 can lead lane");
    // A failed precondition of the second broker is reported before the first is restarted.
    let restart = ["cluster", "restart", "1", "3", "--run", "exit 7"];
    host.refused(&restart, 1, "only broker 3 can lead lane");
    host.refused(&["cluster", "transfer", "--lane", &lane, "--to", "1"], 1, "broker 1 is draining");
    host.ok(&["cluster", "undrain", "2"]);
    let printed = host.ok(&["cluster", "undrain", "1"]);
    assert!(printed.contains("return to it"), "{printed}");
    host.wait_until_settled();

    host.ok(&["cluster", "safe-to-stop", "1"]);

    // A stopped broker is shown as silent, and gets no lanes.
    host.cluster.kill(2);
    host.wait_for(|status| status["brokers"][2]["alive"] == false);
    let lead_by_3 = ["cluster", "transfer", "--lane", &lane, "--to", "3", "--patience", "2s"];
    host.refused(&lead_by_3, 1, "broker 3 is unreachable");
    // The remaining brokers are not restarted while one is down. The one that is down may be restarted.
    let restart = |id| ["cluster", "restart", id, "--run", "exit 7", "--patience", "5s"];
    host.refused(&restart("1"), 1, "broker 1 is not restarted: broker 3 is unreachable");
    host.refused(&["cluster", "safe-to-stop", "1", "--patience", "5s"], 1, "lose its quorum");
    host.ok(&["cluster", "safe-to-stop", "3"]);
    host.refused(&restart("3"), 1, "broker 3 failed: exit status: 7");
    assert_eq!(host.status()["brokers"][2]["draining"], false);
}

#[test]
fn flapping_broker_is_named_and_stopping_another_one_gives_a_warning() {
    let Some(mut host) = Host::start() else { return };
    host.wait_until_settled();
    for _ in 0..3 {
        host.cluster.kill(2);
        host.wait_for(|status| status["brokers"][2]["alive"] == false);
        host.cluster.restart(2).expect("it starts");
        let is_caught_up = |lane: &Value| all(&lane["replicas"], |it| it["caught_up"] == true);
        host.wait_for(|status| {
            status["brokers"][2]["alive"] == true && all(&status["lanes"], is_caught_up)
        });
    }
    let status = host.wait_for(|status| status.to_string().contains("broker_flapping"));
    assert_eq!(led_by(&status, 3), 0);

    let ran = host.run(&["cluster", "safe-to-stop", "1"]);
    assert_eq!(ran.code, Some(0), "{}", ran.stderr);
    assert!(ran.stderr.contains("a quorum would depend on broker 3"), "{}", ran.stderr);
    assert_eq!(host.run(&["cluster", "safe-to-stop", "3"]).stderr, "");
    let ran = host.run(&["cluster", "restart", "--dry-run"]);
    assert!(ran.stderr.contains("quorums may depend on broker 3"), "{}", ran.stderr);
    let ran = host.run(&["cluster", "transfer", "--lane", "1", "--to", "3", "--dry-run"]);
    assert!(ran.stderr.contains("may not stay on broker 3"), "{}", ran.stderr);
    assert!(host.run(&["why-slow"]).stdout.contains("is flapping"));
}

#[test]
fn dead_broker_is_replaced_without_a_command_once_healing_is_resumed() {
    let Some((directory, mut config)) = small_broker() else { return };
    config.cluster.detect_ms = 3_000;
    config.cluster.replace_after_ms = 2_000;
    let mut host = Host::of(directory, &config, 4);
    host.wait_until_settled();
    assert!(host.ok(&["cluster", "healing", "pause"]).contains("paused"));

    host.cluster.kill(3);
    let is_stopped = |finding: &Value| finding["condition"] == "healing_stopped";
    let status = host.wait_for(|status| {
        status["health"]["findings"].as_array().is_some_and(|all| all.iter().any(is_stopped))
    });
    assert!(status.to_string().contains("corelog cluster healing resume"), "{status}");
    assert!(host.ok(&["cluster", "healing", "status"]).contains("paused, with"));

    host.ok(&["cluster", "healing", "resume"]);
    let is_healed = |lane: &Value| {
        lane["replicas"].as_array().is_some_and(|replicas| replicas.len() == 3)
            && all(&lane["replicas"], |replica| {
                replica["broker"] != 4 && replica["caught_up"] == true
            })
    };
    host.wait_for(|status| {
        status["healing"]["state"] == "idle" && all(&status["lanes"], is_healed)
    });
}

#[test]
fn balance_names_two_hot_partitions_that_share_a_lane() {
    let Some(host) = Host::start() else { return };
    host.wait_until_settled();
    // The first and the last partition share a lane.
    let lanes = host.status()["lanes"].as_array().expect("lanes").len() as u32;
    host.ok(&["topic", "create", "hot", "--partitions", &(lanes + 1).to_string()]);
    let client = corelog::Client::builder()
        .address(host.cluster.addresses()[0].to_string())
        .connect()
        .unwrap();

    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let (producer, value) = (client.producer(), vec![7; 100_000]);
            let until = Instant::now() + 2 * PATIENCE;
            while !is_over.load(Ordering::Relaxed) && Instant::now() < until {
                for partition in [0, lanes] {
                    let record = corelog::Record::to("hot").partition(partition).value(&value[..]);
                    producer.send(&record).expect("room").wait().expect("acknowledged");
                }
                // Limits how much is written to the disks.
                std::thread::sleep(Duration::from_millis(50));
            }
        });

        // A machine stall can leave one measurement empty.
        let until = Instant::now() + PATIENCE;
        let printed = loop {
            host.wait_for(|status| status["health"]["uneven_load"].is_string());
            // After a leader change, the command asks the user to try again, since a lane's load is not known yet.
            let ran = host.run(&["cluster", "balance"]);
            if ran.code == Some(0) && ran.stdout.contains("share lane") {
                break ran.stdout;
            }
            assert!(Instant::now() < until, "{}{}", ran.stdout, ran.stderr);
        };
        is_over.store(true, Ordering::Relaxed);
        assert!(printed.contains("hot/0") && !printed.contains("balanced"), "{printed}");
    });
}

#[test]
fn operator_adds_one_broker_and_removes_another() {
    let Some(mut host) = Host::start() else { return };
    host.wait_until_settled();
    host.refused(&["cluster", "remove", "9"], 4, "broker 9");
    host.refused(&["cluster", "remove", "1"], 1, "no other broker");
    assert!(host.ok(&["cluster", "balance", "--dry-run"]).contains("nothing would change"));

    host.cluster.join().expect("it starts");
    host.wait_for(|status| status["learners"] == serde_json::json!([4]));
    let table = host.status_with("--all");
    assert!(table.contains("voters: brokers 1, 2, 3, replicated to broker 4"), "{table}");
    let planned = host.ok(&["cluster", "balance", "--dry-run"]);
    assert!(planned.contains("replica to broker 4"), "{planned}");
    let replica_count = |status: &Value, id: u64| {
        let lanes = status["lanes"].as_array().expect("lanes").clone();
        let has_replica = |lane: &&Value| {
            let replicas = lane["replicas"].as_array().expect("replicas");
            replicas.iter().any(|replica| replica["broker"] == id)
        };
        lanes.iter().filter(has_replica).count()
    };
    assert_eq!(replica_count(&host.status(), 4), 0, "a dry run moves nothing");
    let ran = host.run(&["cluster", "balance"]);
    assert_eq!(ran.code, Some(0), "{}{}", ran.stdout, ran.stderr);
    assert!(ran.stdout.contains("balanced"), "{}", ran.stdout);
    assert!(
        ran.stderr.contains("replica to broker 4") && ran.stderr.contains("left)"),
        "{}",
        ran.stderr
    );
    let status = host.status();
    assert_eq!((1..=4).map(|id| replica_count(&status, id)).sum::<usize>(), 18);
    assert!((1..=4).all(|id| (4..=5).contains(&replica_count(&status, id))), "{status}");

    host.refused(&["cluster", "remove", "1", "--onto", "9"], 4, "broker 9");
    host.refused(
        &["cluster", "remove", "1"],
        2,
        "Removes broker 1 permanently, with its replicas of",
    );
    host.refused(&["cluster", "replicas", "1"], 2, "replicas of all lanes");
    let planned = host.ok(&["cluster", "remove", "1", "--dry-run"]);
    assert!(planned.contains("remove broker 1"), "{planned}");
    assert_eq!(host.status()["brokers"].as_array().expect("brokers").len(), 4);
    let printed: Value =
        serde_json::from_str(&host.ok(&["cluster", "remove", "1", "--json", "--yes"]))
            .expect("JSON");
    assert_eq!(printed["done"], true);
    let last = printed["steps"].as_array().expect("steps").last().expect("a step").clone();
    assert_eq!(last, serde_json::json!({ "operation": "remove", "broker": 1 }));
    let status = host.status();
    let ids: Vec<_> =
        status["brokers"].as_array().expect("brokers").iter().map(|it| it["id"].clone()).collect();
    assert_eq!(ids, [2, 3, 4]);
    assert_eq!(status["voters"], serde_json::json!([2, 3, 4]));
    assert_eq!((2..=4).map(|id| replica_count(&status, id)).collect::<Vec<_>>(), [6, 6, 6]);
    // A second removal reports an unknown broker and changes nothing.
    host.refused(&["cluster", "remove", "1"], 4, "broker 1");
}

#[test]
fn operator_restarts_brokers_one_after_the_other() {
    let Some(mut host) = Host::start() else { return };
    host.wait_until_settled();
    host.refused(&["cluster", "restart", "9"], 4, "broker 9");
    host.refused(&["cluster", "restart", "2", "--json"], 2, "--run");
    let planned = host.ok(&["cluster", "restart", "--dry-run"]);
    assert_eq!(planned.matches("  broker ").count(), 3, "{planned}");
    host.refused(
        &["cluster", "restart", "2", "--run", "exit 7"],
        1,
        "broker 2 failed: exit status: 7",
    );
    assert_eq!(host.status()["brokers"][1]["draining"], false);

    // The restart command signals this test, which runs the brokers.
    let folder = tempfile::tempdir().expect("a directory");
    let command = r#"touch "$FOLDER/ask$BROKER_NUMBER"; until [ -e "$FOLDER/done$BROKER_NUMBER" ]; do sleep 0.05; done"#;
    let running = Command::new(env!("CARGO_BIN_EXE_corelog"))
        .args(["cluster", "restart", "3", "1", "--run", command])
        .env("CORELOG_BROKER", &host.addresses)
        .env("FOLDER", folder.path())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("it runs");
    for broker in [3, 1] {
        let limit = Instant::now() + PATIENCE;
        while !folder.path().join(format!("ask{broker}")).exists() {
            assert!(Instant::now() < limit, "broker {broker} is not restarted in time");
            std::thread::sleep(Duration::from_millis(20));
        }
        let status = host.status();
        assert_eq!(led_by(&status, broker), 0, "{status}");
        // A second restart command waits in the meantime, so that two brokers are never down together.
        let restart = ["cluster", "restart", "2", "--run", "exit 7", "--patience", "1s"];
        host.refused(
            &restart,
            1,
            &format!("broker 2 is not restarted: broker {broker} is draining"),
        );
        host.cluster.stop_one(broker as usize - 1);
        host.cluster.restart(broker as usize - 1).expect("it starts");
        std::fs::write(folder.path().join(format!("done{broker}")), "").expect("a file");
    }
    let ran = running.wait_with_output().expect("it ends");
    let printed = String::from_utf8(ran.stdout).expect("text");
    assert!(ran.status.success() && printed.contains("brokers 3, 1 are restarted"), "{printed}");
    let status = host.status();
    assert!((0..3).all(|at| status["brokers"][at]["draining"] == false), "{status}");
}

#[test]
fn report_that_lacks_a_broker_is_printed_but_fails() {
    let Some(mut host) = Host::start_detecting_within(500) else { return };
    host.wait_until_settled();
    host.cluster.kill(2);
    for command in ["top", "why-slow"] {
        let ran = host.run(&[command]);
        assert_eq!(ran.code, Some(3), "{command}: {}", ran.stderr);
        assert!(ran.stderr.contains("broker 3") && !ran.stdout.is_empty(), "{}", ran.stderr);
    }
}

#[test]
fn commands_fail_with_one_cause_when_two_of_three_brokers_are_dead() {
    let Some(mut host) = Host::start_detecting_within(500) else { return };
    host.wait_until_settled();
    host.ok(&["topic", "create", "t", "--partitions", "3"]);
    [1, 2].into_iter().for_each(|at| host.cluster.kill(at));
    let commands = [&["topic", "describe", "t"][..], &["topic", "create", "u"], &["consume", "t"]];
    for arguments in commands {
        let ran = host.run(&[&["--timeout", "5s"], arguments].concat());
        let text = format!("{arguments:?}: {}{}", ran.stdout, ran.stderr);
        assert!(ran.code.is_some_and(|code| code != 0), "{text}");
        assert!(ran.stderr.contains("quorum"), "{text}");
        assert!(ran.stderr.contains("`corelog cluster status`"), "{text}");
        assert!(!text.contains("in a moment") && !text.contains("cluster.advertise"), "{text}");
        assert_eq!(ran.stdout, "", "no table of errors");
    }
}
