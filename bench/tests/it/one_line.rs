//! Tests a load test without a scenario file, and which topics it leaves behind on running brokers.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use corelog::{Admin, Client, Position};
use corelog_broker::{Broker, LocalCluster};
use rustix::process::{Pid, Signal, kill_process};

use crate::brokers::config;
use crate::machine;
use crate::support::{bench, exits, fails, measuring, result, succeeds, words};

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
        "title = \"Records of 1,024 bytes, 10,000 per second, to 24 partitions\"",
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

    // A scenario has no objectives, so printing one would drop them.
    let refused = bench(&["run", "--print-scenario", "--objective", "p99 < 5ms"]).output().unwrap();
    assert_eq!(refused.status.code(), Some(2));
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
    fails(bench(&words("run --size 3")), "`records.bytes` is 3");
}

#[test]
fn negative_length_of_the_baseline_is_refused() {
    let Some((_machine, _folder)) = machine::shared() else { return };
    fails(bench(&words("run --baseline-seconds=-1")), "--baseline-seconds is -1");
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

    // Setting the variable is not enough to direct load at the profile's cluster.
    succeeds(run().env("CORELOG_PROFILE", &path));
    assert_eq!(result(&out)["origin"], "linked");
}

#[test]
fn interrupted_native_run_is_reported_and_deletes_its_topics() {
    interrupt_run("corelog", |broker| broker.address().to_string());
}

#[cfg(feature = "kafka")]
#[test]
fn interrupted_kafka_run_is_reported_and_deletes_its_topics() {
    interrupt_run("kafka", |broker| broker.kafka_addresses()[0].to_string());
}

fn wait_for_load(admin: &Admin, run: &mut Child) {
    let has_load = |topic: &String| {
        admin.offsets(topic, 0, Position::End).is_ok_and(|offsets| offsets.committed_end.0 > 10)
    };
    while !bench_topics(admin).iter().any(has_load) {
        assert_eq!(run.try_wait().unwrap(), None);
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn broker_that_dies_fails_the_run_which_keeps_its_figures() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let broker = Broker::start(config(folder.path())).unwrap();
    let client = Client::builder().address(broker.address()).connect().unwrap();
    let line = format!(
        "run --rate 20 --duration 5m --warm-up 0s --keep-topics --broker {}",
        broker.address()
    );
    let out = folder.path().join("out");
    let mut run = measuring(&words(&line), &out).spawn().unwrap();
    wait_for_load(&client.admin(), &mut run);

    broker.stop();
    assert_eq!(run.wait().unwrap().code(), Some(1));
    let result = result(&out);
    assert!(result["figures"]["response"]["count"].as_u64() > Some(0));
    let anomalies = result["verdict"]["anomalies"].to_string();
    assert!(anomalies.contains("not verified: the consumer failed"), "{anomalies}");
    assert!(!anomalies.contains("lost"), "{anomalies}");
}

#[test]
fn crash_of_one_of_three_brokers_fails_the_run_although_no_record_is_lost() {
    crash_a_broker(8, |_| {});
}

#[test]
fn interrupted_run_fails_if_a_broker_has_crashed() {
    crash_a_broker(300, |run| kill_process(Pid::from_child(run), Signal::INT).unwrap());
}

/// Kills one of three brokers under load, calls `then` with the bench's process, and expects the run to fail.
fn crash_a_broker(run_seconds: u32, then: fn(&Child)) {
    let Some((_machine, folder)) = machine::shared() else { return };
    let line = format!("run --rate 20 --duration {run_seconds}s --warm-up 0s --brokers 3");
    let mut command = measuring(&words(&line), folder.path());
    let mut run = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();

    // The first line of progress comes five seconds into the load.
    let mut progress = BufReader::new(run.stderr.take().unwrap()).lines();
    let of_total = format!(" of {run_seconds} s");
    progress.find(|line| line.as_ref().unwrap().contains(&of_total)).unwrap().unwrap();
    let children = corelog_rig::os::fact(&format!("/proc/{0}/task/{0}/children", run.id()));
    let Some(broker) = children.split(' ').next_back().and_then(|pid| pid.parse().ok()) else {
        run.kill().unwrap();
        run.wait().unwrap();
        return corelog_testhost::skip("the kernel does not list the children of a process");
    };
    kill_process(Pid::from_raw(broker).unwrap(), Signal::KILL).unwrap();
    then(&run);

    assert_eq!(run.wait().unwrap().code(), Some(1));
    let anomalies = result(folder.path())["verdict"]["anomalies"].to_string();
    assert!(anomalies.contains("broker 3 exited by itself"), "{anomalies}");
}

fn interrupt_run(driver: &str, address: fn(&Broker) -> String) {
    let Some((_machine, folder)) = machine::shared() else { return };
    let broker = Broker::start(config(folder.path())).unwrap();
    let client = Client::builder().address(broker.address()).connect().unwrap();
    let admin = client.admin();
    let line = format!(
        "run --rate 100 --duration 5m --warm-up 0s --driver {driver} --broker {}",
        address(&broker)
    );
    let out = folder.path().join("out");
    let (tee, pipe) = std::io::pipe().unwrap();
    let mut command = measuring(&words(&line), &out);
    let mut run = command.stdout(pipe.try_clone().unwrap()).stderr(pipe).spawn().unwrap();
    wait_for_load(&admin, &mut run);

    // Ctrl-C terminates every program in a pipeline.
    drop(tee);
    kill_process(Pid::from_child(&run), Signal::INT).unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(130));
    assert_eq!(bench_topics(&admin), [""; 0]);

    let result = result(&folder.path().join("out"));
    assert!(result["figures"]["response"]["count"].as_u64() > Some(10));
    assert_eq!(result["verdict"]["is_clean"], true);
    assert!(result["notes"][0].as_str().unwrap().starts_with("Interrupted after"));

    let compared = bench(&["compare"]).args([&out, &out]).output().unwrap();
    assert_eq!(compared.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&compared.stderr).contains("was interrupted"), "{compared:?}");
}

#[test]
fn objective_decides_the_exit_code() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let scenario = folder.path().join("never-noisy.toml");
    let text = "title = ''\nseconds = 0.5\nschedule = { kind = 'constant', per_second = 100 }\n";
    std::fs::write(&scenario, [text, crate::support::NO_BOUNDS].concat()).unwrap();

    // No baseline meets a bound of 1 µs either, so the speed of the host decides between failed and unknown.
    let mut impossible = measuring(&words("run --objective p50<1us"), folder.path());
    let output = impossible.arg(&scenario).output().unwrap();
    assert!(matches!(output.status.code(), Some(1 | 3)), "{output:?}");
    let finding = result(folder.path())["checks"][0]["sentence"].to_string();
    assert!(finding.contains("baseline misses it too"), "{finding}");

    for (objective, code) in [("p50<100s", 0), ("p99.9<100s", 3), ("throughput>0.1", 0)] {
        exits(code, measuring(&["run", "--objective", objective], folder.path()).arg(&scenario));
    }
    exits(2, &mut bench(&words("run --in-flight 5 --objective p99<1s")));
    fails(bench(&words("run --rate 500 --objective throughput>1000")), "the load is only 500");
    let closed = "run --in-flight 5 --duration 500ms --objective throughput>0.1";
    succeeds(&mut measuring(&words(closed), folder.path()));

    // The consumer pauses until sending has finished, so most records reach it late.
    let mut slow_consumer =
        measuring(&words("run --consumer-work 1s --duration 2s"), folder.path());
    exits(1, slow_consumer.args(["--objective", "reader p50 < 200ms"]).arg(&scenario));
    let stored = result(folder.path());
    let finding = stored["checks"][0]["sentence"].to_string();
    assert!(finding.contains("from producer to reader"), "{finding}");
    assert!(stored["floor"]["after_run"].is_object(), "the baseline was not measured again");

    // The page begins with the verdict and its reason, although the records were verified.
    let page = std::fs::read_to_string(folder.path().join("report.html")).unwrap();
    let verdict = "<main>\n<div class=\"verdict failed\"><b>FAILED</b>\n<p>reader p50 &lt; 200";
    assert!(page.contains(verdict), "{page}");

    let mut compare = bench(&["compare", "--out"]);
    compare.arg(folder.path().join("compared")).args([folder.path(); 2]);
    let compared = compare.output().unwrap();
    let text = String::from_utf8_lossy(&compared.stdout);
    assert!(text.contains("The run of B FAILED: reader p50"), "{compared:?}");
}

#[test]
fn threads_send_a_compressed_payload_to_slow_consumers_and_all_of_it_is_verified() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let payload = folder.path().join("orders.txt");
    std::fs::write(&payload, format!("{:999}\n", "three apples").repeat(7)).unwrap();

    let line = "run --rate 200 --duration 1s --threads 3 --producers 5 --partitions 7 --keys 50 --consumers 2 \
                --consumer-work 1s --compression zstd --client window_batches=1 --payload";
    succeeds(&mut measuring(&words(&format!("{line} {}", payload.display())), folder.path()));

    let result = result(folder.path());
    let title = result["scenario"]["title"].as_str().unwrap();
    assert!(title.starts_with("Records of 1,000 bytes from a file with zstd,"), "{title}");
    assert_eq!(result["verdict"]["read"], 200);
    assert_eq!(result["fan_out"][0]["bytes"], 200_000);
    let rate = |name: &str| result["shards"][0][name].as_f64().unwrap();
    assert!(rate("megabytes_per_second") * 1e6 / rate("records_per_second") < 500.0);

    fails(
        measuring(&words("run --client batch.size=1"), folder.path()),
        "client setting `batch.size`",
    );
}

#[test]
fn load_that_cannot_run_as_described_is_refused_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let refuses = |line: &str, reason: &str| {
        let mut command = bench(&words(line));
        command.current_dir(folder.path());
        fails(command, reason);
    };
    refuses("sweep --objective p99<1s --within-percent=-1", "--within-percent");
    refuses("sweep --objective p99<1s --from 100 --to 50", "--to");
    refuses("run --in-flight 4000000000", "`schedule.in_flight`");
    refuses("run --consumer-work 1s --duration 5s --objective readerp99<10s", "--duration");
    refuses("sweep --consumer-work 2ms --objective readerp99<5s", "--duration");
    refuses("compare a/result.json b/result.json", "name their folders");
    refuses("compare own own --scenario spike", "does not measure the spike");
    refuses("run --broker 127.0.0.1:1 --start-at 20270109", "10 digits");
    std::fs::write(folder.path().join("wide.txt"), b"\xff\xfea\0\n\0").unwrap();
    refuses("run --payload wide.txt", "UTF-16");

    let steady = "title = 't'\nseconds = 12\nschedule = { kind = 'constant', per_second = 10 }\n";
    let freeze = "{ what = 'freeze', at_seconds = 5, for_seconds = 3 }";
    for (keys, reason) in [
        (format!("faults = [{freeze}, {freeze}]"), "must not overlap"),
        ("readers.catch_up_at_seconds = 20".to_owned(), "`readers.catch_up_at_seconds`"),
    ] {
        std::fs::write(folder.path().join("mine.toml"), format!("{steady}{keys}")).unwrap();
        refuses("run mine.toml", reason);
    }
}

#[test]
fn sweep_takes_the_options_of_run() {
    let Some((_machine, folder)) = machine::shared() else { return };
    let line = "sweep --objective p50<100s --from 50 --to 50 --size 300 --duration 500ms";
    let output = measuring(&words(line), folder.path()).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("of 300 bytes"), "{output:?}");
    assert!(folder.path().join("sweep.json").exists());
}
