//! Triggers each health condition, checks that it shows up in all five places, fixes it, and checks that it clears.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use corelog::group::{GroupConfig, ResetTo};
use corelog::{Client, Offset, Position, Record};

use crate::browser::Browser;
use crate::cluster::{Broker, prepared, start, write_orders};
use crate::{PATIENCE, load, run, until};

/// Exit code and first word of `cluster status`.
const DEGRADED: &str = "9 degraded: ";
const CRITICAL: &str = "10 critical: ";

/// Watches one broker's log, metrics, probe, command line and console.
struct Operator {
    browser: Arc<Mutex<Browser>>,
    seen: Vec<&'static str>,
}

impl Operator {
    fn new() -> Self {
        Self { browser: Browser::shared(), seen: Vec::new() }
    }

    fn sees(&mut self, broker: &Broker, state: &str, condition: &'static str, sentence: &str) {
        println!("waiting for {condition}: {sentence}");
        let is_reported =
            |text: &str| text.lines().any(|it| it.contains(condition) && it.contains(sentence));
        until(|| broker.get("/healthz"), |it| it.status == 503 && is_reported(&it.body));
        // Some conditions last only 16 s, so the slow console is checked early.
        self.reads_console(broker, sentence);
        until(|| broker.log(), |log| log.lines().any(|it| is_reported(it) && it.contains("next=")));
        until(|| findings(broker, condition), |count| *count >= 1.0);
        let status =
            until(|| broker.status(&[]), |it| it.starts_with(state) && it.contains(sentence));
        let page = format!("book: broker/docs/reference/health-checks.md#{condition}\n");
        assert!(status.contains(&page), "{status}");
        self.seen.push(condition);
    }

    fn sees_the_end(&mut self, broker: &Broker) {
        broker.await_health();
        for condition in self.seen.drain(..) {
            let field = format!("condition={condition}");
            until(
                || broker.log(),
                |log| log.lines().rfind(|it| it.contains(&field)).unwrap().contains("ended: "),
            );
            until(|| findings(broker, condition), |count| *count == 0.0);
        }
        until(|| broker.status(&[]), |it| it.starts_with("0 healthy") && it.lines().count() == 1);
        until(|| broker.get("/readyz"), |it| it.status == 200);
        self.reads_console(broker, "No problems");
    }

    fn reads_console(&self, broker: &Broker, sentence: &str) {
        let look = || {
            let browser = self.browser.lock().unwrap_or_else(PoisonError::into_inner);
            browser.open(broker.admin);
            until(|| browser.text(".finding h2"), |it| !it.is_empty())
        };
        until(look, |it| it.contains(sentence));
    }
}

fn findings(broker: &Broker, condition: &str) -> f64 {
    broker.metric(&format!("health_findings{{condition=\"{condition}\"}}"))
}

#[test]
fn first_start_names_the_awaited_brokers() {
    let (mut operator, [mut one, mut two, mut three]) = (Operator::new(), prepared());
    one.start();
    operator.sees(
        &one,
        DEGRADED,
        "broker_not_ready",
        &format!("waiting for brokers 2 ({}), 3 ({})", two.address, three.address),
    );
    assert_eq!((one.get("/livez").status, one.get("/readyz").status), (200, 503));
    two.start();
    operator.sees(&one, DEGRADED, "broker_not_ready", "waiting for broker 3");
    three.start();
    operator.sees_the_end(&one);
    assert!(one.status(&["--all"]).contains("LEADER"));
}

#[test]
fn dead_brokers_are_reported_also_without_a_quorum_and_after_a_restart() {
    let (mut operator, mut brokers) = (Operator::new(), prepared());
    start(&mut brokers);
    let [one, two, three] = &mut brokers;
    three.kill();
    operator.sees(
        one,
        DEGRADED,
        "broker_unreachable",
        &format!("broker 3 ({}) is unreachable", three.address),
    );
    operator.sees(
        one,
        DEGRADED,
        "quorum_at_risk",
        "one more failure would stop the metadata and lanes 1, 2, 3 (topic orders)",
    );
    operator.sees(
        one,
        DEGRADED,
        "replica_missing",
        &format!("broker 3 ({}) is missing as a replica", three.address),
    );
    assert_eq!(one.get("/readyz").status, 200);
    two.kill();
    operator.sees(one, CRITICAL, "quorum_lost", "no quorum for lanes 1, 2, 3 (topic orders)");
    assert_eq!(one.get("/readyz").status, 503);
    two.start();
    three.start();
    operator.sees_the_end(one);

    brokers.iter_mut().for_each(Broker::kill);
    brokers[0].start();
    operator.sees(&brokers[0], CRITICAL, "quorum_lost", "no quorum for the metadata");
    assert!(brokers[0].status(&["--json"]).contains(r#""state":"critical""#));
}

#[test]
fn frozen_broker_is_unreachable_although_its_connections_stay_open() {
    let (mut operator, mut brokers) = (Operator::new(), prepared::<3>());
    start(&mut brokers);
    let signal =
        |name| run(Command::new("sh").arg("-c").arg(format!("kill -{name} {}", brokers[2].pid())));
    signal("STOP");
    operator.sees(&brokers[0], DEGRADED, "broker_unreachable", "broker 3");
    signal("CONT");
    operator.sees_the_end(&brokers[0]);
    until(|| brokers[2].log(), |log| log.contains("this process was paused"));
}

#[test]
fn broker_among_silent_peers_says_that_it_is_cut_off_and_not_that_the_quorum_is_lost() {
    let (mut operator, mut brokers) = (Operator::new(), prepared::<3>());
    start(&mut brokers);
    let peers = format!("{} {}", brokers[1].pid(), brokers[2].pid());
    let signal = |name| run(Command::new("sh").arg("-c").arg(format!("kill -{name} {peers}")));
    signal("STOP");
    operator.sees(&brokers[0], CRITICAL, "broker_cut_off", "is cut off from brokers 2");
    assert_eq!(
        (findings(&brokers[0], "quorum_lost"), brokers[0].get("/readyz").status),
        (0.0, 503)
    );
    let status = brokers[0].status(&[]);
    assert!(
        status.contains("no answer from brokers 2, 3") && !status.contains("remove"),
        "{status}"
    );
    signal("CONT");
    operator.sees_the_end(&brokers[0]);
}

/// A small file system as a broker's data directory.
struct Volume(PathBuf);

impl Volume {
    fn mount(broker: &Broker) -> Option<Self> {
        let script = "truncate -s 256M image && mkfs.ext4 -q -m 0 -b 4096 image && mkdir data && \
            mount -o loop image data";
        let status = Command::new("sh").args(["-c", script]).current_dir(&broker.folder).status();
        status.unwrap().success().then(|| Self(broker.data.clone()))
    }

    fn fill_but(&self, file: &str, left_bytes: u64) {
        let bytes = corelog_tuning::free_bytes(&self.0).unwrap() - left_bytes;
        run(Command::new("fallocate").args(["-l", &bytes.to_string(), file]).current_dir(&self.0));
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn disk_fills_up_and_its_replicas_fall_behind() {
    let (mut operator, mut brokers) = (Operator::new(), prepared::<3>());
    let Some(volume) = Volume::mount(&brokers[2]) else {
        return corelog_testhost::skip("cannot mount");
    };
    let client = start(&mut brokers);
    let directory =
        format!("directory {} of broker 3 ({})", volume.0.display(), brokers[2].address);
    volume.fill_but("most", 56 << 20);
    operator.sees(
        &brokers[0],
        DEGRADED,
        "disk_nearly_full",
        &format!("{directory} is nearly full"),
    );
    let grow = || {
        write_orders(&client, b"more");
        brokers[0].get("/healthz")
    };
    until(grow, |it| it.body.contains("left, full in about"));
    volume.fill_but("rest", 24 << 20);
    (0..16).for_each(|_| write_orders(&client, &[7; 200_000]));
    operator.sees(
        &brokers[0],
        CRITICAL,
        "disk_full",
        &format!("{directory} is full, which affects lanes 1, 2, 3 (topic orders)"),
    );
    operator.sees(
        &brokers[0],
        CRITICAL,
        "replica_behind",
        &format!("broker 3 ({}) is more than 10 s behind", brokers[2].address),
    );
    run(Command::new("rm").args(["most", "rest"]).current_dir(&volume.0));
    operator.sees_the_end(&brokers[0]);
}

#[test]
fn failed_directory_is_reported_until_the_restart() {
    let (mut operator, mut brokers) = (Operator::new(), prepared());
    let client = start(&mut brokers);
    let [one, _, three] = &mut brokers;
    run(Command::new("prlimit").args(["--fsize=0", "--pid", &three.pid().to_string()]));
    client.producer().send_and_forget(&Record::to("orders").value("fails")).unwrap();
    operator.sees(
        one,
        CRITICAL,
        "directory_failed",
        &format!("of broker 3 ({}) has failed", three.address),
    );
    assert!(three.get("/readyz").to_string().starts_with("503 not ready: directory"));
    three.kill();
    three.start();
    operator.sees_the_end(one);
}

const MARK: &[u8] = b"this record will be corrupt";

/// Writes the marked record at offset 1, followed by 12 records of this size. 200 kB each are enough to seal its segment.
fn write_mark(client: &Client, filler_bytes: usize) {
    let filler = vec![7; filler_bytes];
    // The record is too large for the redo journal, whose replay would undo the corruption.
    let marked = [MARK, &[7; 20_000]].concat();
    for value in [&marked[..]].into_iter().chain([&filler[..]; 12]) {
        client
            .producer()
            .send(&Record::to("orders").partition(0).value(value))
            .unwrap()
            .wait()
            .unwrap();
    }
}

/// Overwrites a byte of the marked record, and returns how often it was found.
fn corrupt_mark(broker: &Broker) -> usize {
    let list =
        |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().map(|it| it.unwrap().path());
    let files = list(broker.data.join("lanes")).filter(|it| !it.ends_with("0")).flat_map(list);
    let corrupt = |path: PathBuf| {
        let at =
            fs::read(&path).ok()?.windows(MARK.len()).take(100_000).position(|it| it == MARK)?;
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(b"#", at as u64).and_then(|()| file.sync_all()).ok()
    };
    files.filter_map(corrupt).count()
}

/// Corrupts the first `count` brokers during a restart, which empties their caches.
fn restart_corrupt(brokers: &mut [Broker], count: usize) {
    brokers[..count].iter_mut().for_each(Broker::kill);
    brokers[..count].iter().for_each(|it| assert_eq!(corrupt_mark(it), 1));
    brokers[..count].iter_mut().for_each(Broker::start);
}

#[test]
fn corruption_of_one_replica_is_reported_as_a_repair() {
    // Use a separate browser, because the problem could clear while waiting for the shared one.
    let browser = Arc::new(Mutex::new(Browser::start()));
    let (mut operator, mut brokers) = (Operator { browser, seen: Vec::new() }, prepared::<3>());
    // The record stays in the active segment, where recovery checks it. The scrub could take days to reach it.
    write_mark(&start(&mut brokers), 100);
    restart_corrupt(&mut brokers, 1);
    operator.sees(
        &brokers[1],
        DEGRADED,
        "data_repairing",
        &format!("broker 1 ({})", brokers[0].address),
    );
    operator.sees_the_end(&brokers[1]);
}

#[test]
fn corruption_of_all_replicas_is_reported_as_a_loss_until_the_trim() {
    lose_and_trim::<3>();
}

#[test]
fn corruption_on_a_single_broker_is_reported_as_a_loss_until_the_trim() {
    lose_and_trim::<1>();
}

fn lose_and_trim<const N: usize>() {
    let (mut operator, mut brokers) = (Operator::new(), prepared::<N>());
    let client = start(&mut brokers);
    write_mark(&client, 200_000);
    restart_corrupt(&mut brokers, N);
    let mut consumer = client.consumer();
    consumer.assign("orders", 0, Position::Offset(Offset(1)));
    operator.sees(
        &brokers[0],
        CRITICAL,
        "data_lost",
        "topic orders, partition 0, has lost records in offsets 1 to 1",
    );
    // With one replica, a corrupt segment stays until all its records are deleted.
    let trims: &[(u32, u64)] = if N == 1 { &[(0, 14), (1, 1), (2, 1)] } else { &[(0, 2)] };
    for &(partition, before) in trims {
        until(
            || client.admin().delete_records("orders", partition, Offset(before)).is_ok(),
            |it| *it,
        );
    }
    operator.sees_the_end(&brokers[0]);
}

#[test]
fn all_brokers_name_the_same_wrong_clock() {
    let (mut operator, mut brokers) = (Operator::new(), prepared::<3>());
    let clock = brokers[2].folder.path().join("clock");
    fs::write(&clock, "+0").unwrap();
    brokers[2].command.env("FAKETIME_TIMESTAMP_FILE", &clock).envs([
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("FAKETIME_CACHE_DURATION", "1"),
    ]);
    start(&mut brokers);
    fs::write(&clock, "+630").unwrap();
    let sentence = format!("the clock of broker 3 ({}) is 10 minutes ahead", brokers[2].address);
    operator.sees(&brokers[0], DEGRADED, "clock_off", &sentence);
    operator.sees(&brokers[2], DEGRADED, "clock_off", &sentence);
    fs::write(&clock, "+0").unwrap();
    operator.sees_the_end(&brokers[0]);
}

#[test]
fn connections_above_the_limit_are_reported() {
    let (mut operator, mut brokers) = (Operator::new(), prepared::<3>());
    brokers[2].set("NETWORK_CONNECTIONS_MAX", 4);
    start(&mut brokers);
    let connect = || {
        let mut consumer =
            Client::builder().address(brokers[2].address).connect_lazy().unwrap().consumer();
        consumer.subscribe("orders", Position::End);
        consumer
    };
    let crowd = [(); 6].map(|()| connect());
    operator.sees(
        &brokers[0],
        DEGRADED,
        "connections_refused",
        &format!("broker 3 ({}) is refusing connections", brokers[2].address),
    );
    drop(crowd);
    operator.sees_the_end(&brokers[0]);
}

#[test]
fn group_is_stuck_while_a_member_keeps_revoked_partitions() {
    let (mut operator, mut brokers) = (Operator::new(), prepared::<1>());
    brokers[0].set("GROUPS_SESSION_TIMEOUT_MS", 4_000).set("GROUPS_HEARTBEAT_INTERVAL_MS", 300);
    let client = start(&mut brokers);
    let join =
        || client.join(GroupConfig::new("billing", ["orders"]).assume_done_on_next_recv()).unwrap();
    let mut blocked = join();
    let _ = blocked.recv_blocking(PATIENCE).unwrap().unwrap();
    let mut second = join();
    second.recv_blocking(Duration::from_millis(100)).unwrap();
    operator.sees(&brokers[0], DEGRADED, "group_stuck", "group \"billing\" is stuck");
    drop((blocked, second));
    operator.sees_the_end(&brokers[0]);
}

#[test]
fn group_that_stalls_at_a_record_or_has_lost_records_is_named() {
    let (mut operator, mut brokers) = (Operator::new(), prepared::<1>());
    let client = start(&mut brokers);
    let admin = client.admin();
    admin.create_topic("t", 1).unwrap();
    for _ in 0..3 {
        client.producer().send(&Record::to("t")).unwrap().wait().unwrap();
    }
    let config = GroupConfig::new("g", ["t"])
        .assume_done_on_next_recv()
        .processing_max(Duration::from_secs(1));
    let stalled = [(); 2].map(|()| {
        let mut member = client.join(config.clone()).unwrap();
        let _ = member.recv_blocking(PATIENCE).unwrap().unwrap();
        member
    });
    operator.sees(
        &brokers[0],
        DEGRADED,
        "group_stuck",
        "cannot get past offset 0 of topic t, partition 0",
    );
    assert!(brokers[0].log().contains("reason=\"processing exceeded processing_max\""));
    drop(stalled);
    admin.reset_group("g", &admin.plan_reset("g", "t", ResetTo::Shift(1)).unwrap()).unwrap();
    operator.sees_the_end(&brokers[0]);

    admin.delete_records("t", 0, Offset(3)).unwrap();
    until(|| brokers[0].metric(r#"group_lost_records{group="g",topic="t"}"#), |lost| *lost == 2.0);
    let mut member = client.join(config).unwrap();
    member.recv_blocking(PATIENCE).unwrap_err();
    member.close().wait().unwrap();
    operator.sees(&brokers[0], DEGRADED, "group_lost_records", "group \"g\" has lost 2 records");
    admin.delete_group("g").unwrap();
    operator.sees_the_end(&brokers[0]);
}

#[test]
fn healthy_load_causes_no_finding_and_no_warning() {
    let seconds = std::env::var("HEALTHY_SECONDS").map_or(20, |it| it.parse().unwrap());
    let mut brokers = prepared::<3>();
    let _load = load::start(&start(&mut brokers));
    let starts =
        brokers.each_ref().map(|it| until(|| it.log(), |log| log.contains("ended: ")).len());
    for broker in brokers.iter().cycle().take(seconds / 5) {
        std::thread::sleep(Duration::from_secs(5));
        assert_eq!(broker.metric("health_state"), 0.0);
    }
    let records: f64 =
        brokers.iter().map(|it| it.metric("produced_records_total{shard=\"0\"}")).sum();
    assert!(records > 3.0, "the load has run");
    for (broker, start) in brokers.iter().zip(starts) {
        let log = &broker.log()[start..];
        assert!(!["condition=", "WARN", "ERROR"].iter().any(|it| log.contains(it)), "{log}");
        println!(
            "{seconds} s, {records} records, {} log lines at {}",
            log.lines().count(),
            broker.address
        );
    }
}

#[test]
fn single_copies_on_three_brokers_are_reported_until_they_are_replicated() {
    let (mut operator, mut brokers) = (Operator::new(), prepared::<3>());
    brokers.iter_mut().for_each(|broker| _ = broker.set("CLUSTER_REPLICAS", 1));
    let client = start(&mut brokers);
    // As if `cluster replicas 3` had been interrupted after its first step.
    client.admin().operate(&corelog::cluster::Operation::SetReplicas { count: 3 }).unwrap();
    operator.sees(&brokers[0], DEGRADED, "too_few_replicas", "only 1 replica of lanes 1, 2, 3");
    assert_eq!(brokers[0].json(&["cluster", "replicas", "3"])["done"], true);
    operator.sees_the_end(&brokers[0]);
}

#[test]
fn files_near_the_limit_of_open_files_are_reported() {
    let (mut operator, mut brokers) = (Operator::new(), prepared::<1>());
    start(&mut brokers);
    let [broker] = &mut brokers;
    broker.kill();
    broker.set_open_files_max(1_024);
    let inherit_descriptors = || {
        // SAFETY: `dup` accesses no memory.
        (0..860).for_each(|_| _ = unsafe { libc::dup(2) });
        Ok(())
    };
    // SAFETY: the closure only makes system calls, and allocates nothing.
    unsafe { broker.command.pre_exec(inherit_descriptors) };
    broker.start();
    broker.await_health();

    let clients: Vec<_> =
        (0..50).map(|_| Client::builder().address(broker.address).connect().unwrap()).collect();
    clients.iter().for_each(|client| _ = client.admin().status("").unwrap());
    operator.sees(broker, DEGRADED, "open_files_scarce", "its limit is 1024");
    drop(clients);
    operator.sees_the_end(broker);
}

/// A cgroup (version 1) that limits the write operations of a broker.
struct Throttle(PathBuf);

impl Throttle {
    fn apply(broker: &Broker, iops: u32) -> Option<Self> {
        let cgroup = Self(format!("/sys/fs/cgroup/blkio/corelog-{}", broker.pid()).into());
        fs::create_dir(&cgroup.0).ok()?;
        let device =
            Command::new("stat").args(["-c", "%Hd:%Ld"]).arg(&broker.data).output().ok()?;
        let limit = format!("{} {iops}", String::from_utf8_lossy(&device.stdout).trim());
        fs::write(cgroup.0.join("blkio.throttle.write_iops_device"), limit).ok()?;
        fs::write(cgroup.0.join("cgroup.procs"), broker.pid().to_string()).ok()?;
        Some(cgroup)
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        let pids = fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default();
        pids.lines().for_each(|pid| _ = fs::write("/sys/fs/cgroup/blkio/cgroup.procs", pid));
        _ = fs::remove_dir(&self.0);
    }
}

#[test]
fn iops_limit_that_the_broker_does_not_know_is_reported_with_its_value() {
    let (mut operator, mut brokers) = (Operator::new(), prepared::<1>());
    // The setting takes precedence over the cgroup, so the broker does not learn the real limit from there.
    brokers[0].set("LOG_DISK_IOPS", 1_000_000);
    let client = start(&mut brokers);
    let Some(throttle) = Throttle::apply(&brokers[0], 300) else {
        return corelog_testhost::skip("cannot create a blkio cgroup");
    };
    let write = || {
        (0..50).for_each(|_| write_orders(&client, b"more"));
        brokers[0].get("/healthz").body
    };
    let report = until(write, |body| body.contains("disk_throttled"));
    let iops =
        report.split("at about ").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok());
    assert!(iops.is_some_and(|iops: u32| (200..=400).contains(&iops)), "{report}");
    operator.sees(&brokers[0], DEGRADED, "disk_throttled", "throttles writes at about");
    drop(throttle);
}
