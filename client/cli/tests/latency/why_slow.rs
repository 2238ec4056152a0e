//! Injects one cause of slowness into fresh brokers, and expects it at the top of the ranking. The injections slow down
//! the disk, hog the core or the memory, or kill a broker. The recorder sees only their effects.
//!
//! The machine has its own stalls, so each cause gets five attempts. `WHY_SLOW_RUNS=20` runs twenty, and prints how
//! many of them found the cause.

use std::io::Write;
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use corelog::{Record, ShardId};
use corelog_broker::Delays;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::message::Hello;
use corelog_protocol::preamble::Preamble;

use super::{Scene, alone, until};

const STALL: Duration = Duration::from_millis(150);

fn is_ranked_first(cause: &str, start: impl Fn() -> Option<Scene>, inject: impl Fn(&mut Scene)) {
    let _alone = alone();
    let demanded = std::env::var("WHY_SLOW_RUNS").ok().map(|runs| runs.parse().expect("a number"));
    let (runs, mut misses) = (demanded.unwrap_or(5), Vec::new());
    for _ in 0..runs {
        let Some(mut scene) = start() else { return };
        inject(&mut scene);
        let report = scene.run(&["why-slow"]);
        if !report.stdout.contains(&format!("\n1. {cause}: ")) {
            misses.push(report.stdout + &report.stderr);
        } else if demanded.is_none() {
            return;
        }
    }
    println!("{cause}: first in {} of {runs} runs\n{}", runs - misses.len(), misses.join("\n"));
    assert!(misses.len() < runs, "{cause} was never ranked first");
}

fn one_broker() -> Option<Scene> {
    Scene::start(1, |_| {})
}

fn three_brokers() -> Option<Scene> {
    Scene::start(3, |_| {})
}

fn small_segments() -> Option<Scene> {
    Scene::start(1, |config| config.log.segment_bytes = 512 << 10)
}

/// Produces records of this size on a slow disk, until a counter has grown by `growth`.
fn produce_with(scene: &Scene, delays: Delays, bytes: usize, (counter, growth): (&str, u64)) {
    scene.broker(0).set_delays(delays);
    let value = || scene.broker(0).counters().total(counter);
    let goal = value() + growth;
    until(counter, || {
        scene.produce(bytes);
        value() >= goal
    });
    scene.produce(bytes);
}

#[test]
fn slow_flushes_are_a_flush_stall() {
    let delays = Delays { flush: STALL, ..Delays::default() };
    is_ranked_first("flush stall", one_broker, |scene| {
        produce_with(scene, delays, 100, ("records_in", 2))
    });
}

#[test]
fn slow_creation_of_files_delays_the_segment_roll() {
    let delays = Delays { create: STALL, ..Delays::default() };
    is_ranked_first("segment roll", small_segments, |scene| {
        produce_with(scene, delays, 200_000, ("rolls_waited", 3))
    });
}

#[test]
fn commits_behind_a_slow_rewrite_are_blamed_on_cleaning() {
    is_ranked_first("cleaning", small_segments, |scene| {
        scene.client.admin().create_topic("scrap", 1).expect("created");
        for _ in 0..6 {
            scene.produce_to("scrap", 200_000);
            scene.produce(100);
        }
        scene.client.admin().delete_and_purge_topic("scrap").expect("deleted");
        produce_with(
            scene,
            Delays { read: STALL, ..Delays::default() },
            100,
            ("driver_disk_reads", 4),
        );
    });
}

#[test]
fn killed_leader_causes_an_election() {
    is_ranked_first("election", three_brokers, |scene| {
        scene.cluster.kill(scene.leader());
        scene.produce(100);
    });
}

#[test]
fn slow_disks_of_both_followers_are_not_blamed_on_the_leader() {
    is_ranked_first("slow followers", three_brokers, |scene| {
        for follower in (0..3).filter(|at| *at != scene.leader()) {
            scene.broker(follower).set_delays(Delays { flush: STALL, ..Delays::default() });
        }
        (0..3).for_each(|_| scene.produce(100));
    });
}

#[test]
fn unfinished_frames_of_the_same_application_cause_memory_pressure() {
    let start = || Scene::start(1, |config| config.memory.shard_bytes = 16 << 20);
    is_ranked_first("memory pressure", start, |scene| {
        let waits = || scene.broker(0).counters().total("memory_waits");
        let mut unfinished = Preamble { shard: ShardId::ANY }.encode().to_vec();
        Hello::new("corelog").encode(1, &mut unfinished);
        unfinished.extend(FrameHeader::new(FrameKind::Fetch, 2, &[], 500_000).encode());
        unfinished.resize(10_000, 0);
        let mut hoarders = Vec::new();
        until("a full share", || {
            let mut hoarder = TcpStream::connect(scene.broker(0).address()).expect("connected");
            hoarder.write_all(&unfinished).expect("sent");
            hoarders.push(hoarder);
            waits() > 2
        });
        let delivery =
            scene.client.producer().send(&Record::to("orders").value(&vec![7; 1_000_000]));
        thread::sleep(2 * STALL);
        drop(hoarders);
        delivery.and_then(|it| it.wait()).expect("stored");
    });
}

#[test]
fn spinning_threads_steal_the_core() {
    // The broker's threads inherit the lowest priority.
    let start = || {
        rustix::process::nice(19).expect("a lower priority");
        one_broker()
    };
    is_ranked_first(
        "stolen core",
        || thread::spawn(start).join().expect("started"),
        |scene| {
            let (core, end) = (scene.cluster.config(0).cores[0], Instant::now() + 4 * STALL);
            let spin = || {
                corelog_tuning::pin_thread(&[core]).expect("pinned");
                while Instant::now() < end {}
            };
            thread::scope(|scope| {
                (0..2).for_each(|_| _ = scope.spawn(spin));
                while Instant::now() < end {
                    scene.produce(100);
                }
            });
            // The shard notices the stolen CPU time at its next sample.
            thread::sleep(STALL);
        },
    );
}

#[test]
fn requests_of_all_shards_are_listed_unless_they_are_too_fast_or_too_old() {
    let _alone = alone();
    let Some(scene) = Scene::start(1, |config| {
        config.cores = vec![corelog_tuning::allowed_cores()[0]; 2];
        (config.shards, config.runtime.share_cores) = (2, true);
    }) else {
        return;
    };
    scene.client.admin().create_topic("wide", 2).expect("created");
    (0..2).for_each(|partition| {
        let record = Record::to("wide").partition(partition);
        scene.client.producer().send(&record).and_then(|it| it.wait()).expect("stored");
    });
    let report = scene.json(&["why-slow", "--over", "0s", "--requests", "64"]);
    let requests = report["requests"].as_array().expect("a list");
    assert!((0..2).all(|shard| requests.iter().any(|it| it["shard"] == shard)), "{report}");
    assert!(scene.run(&["why-slow", "--over", "1h"]).stdout.contains("None took"));
    until("an empty list", || {
        scene.run(&["why-slow", "--last", "1ms"]).stdout.starts_with("No produce")
    });
}

#[test]
fn broker_without_recording_names_the_setting() {
    let _alone = alone();
    let Some(scene) = Scene::start(1, |config| config.runtime.record_requests = false) else {
        return;
    };
    let ran = scene.run(&["why-slow"]);
    assert!(
        ran.code == Some(1) && ran.stderr.contains("runtime.record_requests"),
        "{}",
        ran.stderr
    );
    let status = scene.client.admin().status("stage_").expect("counters");
    assert_eq!(status.total("stage_total_count"), Some(0));
}
