//! The fault-free part of the demo. It measures peak throughput and the latency of durable records, on one broker and
//! on three.
//!
//! The comparison is like for like. The baseline and each broker have one core, and the same bare client sends them the
//! same frames from the same core. They are measured alternately, so that machine noise affects all of them.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use corelog::Profile;
use corelog_broker::IoBackend;
use corelog_rig::baseline::{Mode, Options, disk};
use corelog_rig::brokers::{Brokers, Program, base_config, io};
use corelog_rig::conditions::Watch;
use corelog_rig::latency::median;
use corelog_rig::load::{Outcome, Shape, Span, Target};
use corelog_rig::rounds::{Subject, TOPIC};
use corelog_rig::{baseline, load};

use super::screen::Screen;
use super::{BROKERS, PER_SECOND};

/// 4 MiB in flight is enough to keep a lane writing while earlier writes are being fsynced.
const BATCHES: Shape = Shape {
    records_per_batch: 64,
    record_bytes: 1024,
    ..Shape::closed("4 connections x 16 in flight, 64 x 1 KiB", 4, 16)
};

/// Each record is sent when it is due, regardless of what is still in flight. If the host cannot keep up, latency
/// grows.
const SCHEDULED: Shape = Shape::open("records on a schedule", 4, PER_SECOND);
const LONE: Shape = Shape { name: "one record at a time", ..Shape::ONE_AT_A_TIME };

const REPEATS_MAX: usize = 5;
/// Typical time until all brokers know about a new leader.
const ELECTION_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub struct Length {
    rounds: u64,
    /// Length of one measurement.
    seconds: f64,
    /// On a fast disk, a throughput measurement is shortened so that it writes about this much.
    bytes_max: u64,
}

impl Length {
    pub const FULL: Self = Self { rounds: 3, seconds: 0.7, bytes_max: 256 << 20 };
    pub const QUICK: Self = Self { rounds: 1, seconds: 0.2, bytes_max: 32 << 20 };
}

/// One metric, measured for one broker and for three brokers on the same disk, each with its own baseline.
#[derive(Clone, Copy, Debug)]
pub struct Compared {
    pub baseline_of_one: f64,
    pub one: f64,
    pub baseline_of_three: f64,
    pub three: f64,
}

/// The p50 and p99 latencies. A value is 0 if no response arrived within the measured period.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    pub p50_nanos: Compared,
    pub p99_nanos: Compared,
}

/// The demo's results, as medians over the rounds.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    pub lone: Latency,
    pub scheduled: Latency,
    /// Throughput of record values. Each byte is counted once.
    pub bytes_per_second: Compared,
    pub steal_percent: f64,
}

impl Compared {
    fn median(rounds: &[Self]) -> Self {
        let of = |figure: fn(&Self) -> f64| median(rounds.iter().map(figure).collect());
        Self {
            baseline_of_one: of(|round| round.baseline_of_one),
            one: of(|round| round.one),
            baseline_of_three: of(|round| round.baseline_of_three),
            three: of(|round| round.three),
        }
    }
}

/// Creates `folder` for the data, and removes it afterwards.
pub fn measure(folder: &Path, length: Length, screen: &Screen) -> Result<Figures> {
    // One step for startup, and eleven measurements per round.
    screen.begin_part(1 + length.rounds * 11);
    screen.step("starting one broker, and a cluster of three");
    std::fs::create_dir_all(folder)?;
    let figures = measure_in(folder, length, screen)?;
    std::fs::remove_dir_all(folder)?;
    Ok(figures)
}

fn measure_in(folder: &Path, length: Length, screen: &Screen) -> Result<Figures> {
    let mut options = Options { file_bytes: 32 << 20, ..Options::seconds(length.seconds) };
    disk::prepare(folder, options.file_bytes)?;
    let (one, three) = (start(folder, 1)?, start(folder, BROKERS)?);
    // The brokers share the user's locked-memory limit, so some may have fallen back to threads even though the host
    // has io_uring.
    let addresses = [one.brokers.addresses(), three.brokers.addresses()].concat();
    let actual = io::backend_of(&addresses, &Profile::default());
    if options.backend == IoBackend::IoUring && actual == Some(IoBackend::Threads) {
        screen
            .say("   Locked memory is short: some brokers and the baseline run without io_uring.");
        options.backend = IoBackend::Threads;
    }
    let send = |step: &str, subject: &Subject, shape: &Shape, span: Span| {
        screen.step(step);
        send_to_leader(subject, |target| load::run_beside(shape, target, span, options.cores.load))
    };

    let latency = |shape: &Shape| {
        let mut p50 = Vec::new();
        let mut p99 = Vec::new();
        for _ in 0..length.rounds {
            let name = shape.name;
            let bare = |step: &str, replicas: usize| {
                screen.step(&format!("{name}: {step}"));
                baseline::run_loop(folder, Mode::Durable, shape, &Options { replicas, ..options })
            };
            let bare_one = bare("one bare server", 1)?;
            let one = send(&format!("{name}: one broker"), &one, shape, options.span)?;
            let bare_three = bare("three bare servers", BROKERS)?;
            let three = send(&format!("{name}: three brokers"), &three, shape, options.span)?;
            let at = |quantile| {
                let nanos = |outcome: &Outcome| outcome.latencies.at(quantile) as f64;
                Compared {
                    baseline_of_one: nanos(&bare_one),
                    one: nanos(&one),
                    baseline_of_three: nanos(&bare_three),
                    three: nanos(&three),
                }
            };
            p50.push(at(0.5));
            p99.push(at(0.99));
        }
        anyhow::Ok(Latency { p50_nanos: Compared::median(&p50), p99_nanos: Compared::median(&p99) })
    };

    let watch = Watch::start();
    // Measure latency first, because the disk may stay busy for a while after a heavy load.
    let lone = latency(&LONE)?;
    let scheduled = latency(&SCHEDULED)?;

    let mut rates = Vec::new();
    for _ in 0..length.rounds {
        screen.step("highest rate: the disk");
        let machine = disk::new_file_rate(folder, length.bytes_max, &options)?;
        let measured = Duration::from_secs_f64(length.bytes_max as f64 / machine);
        let measured = measured.min(options.span.measured);
        let span = Span { warm_up: measured / 4, measured };
        let rate = |outcome: Outcome| outcome.value_bytes as f64 / outcome.seconds;
        let one = rate(send("highest rate: one broker", &one, &BATCHES, span)?);
        let three = rate(send("highest rate: three brokers", &three, &BATCHES, span)?);
        // All replicas share the disk.
        let baseline_of_three = machine / BROKERS as f64;
        rates.push(Compared { baseline_of_one: machine, one, baseline_of_three, three });
    }
    Ok(Figures {
        lone,
        scheduled,
        bytes_per_second: Compared::median(&rates),
        steal_percent: watch.stop().steal_percent,
    })
}

/// Retries a failed measurement against the current leader, because the bare client does not follow leader changes. The
/// leader can change if a broker starts late or the machine stalls.
fn send_to_leader(subject: &Subject, send: impl Fn(&Target) -> Result<Outcome>) -> Result<Outcome> {
    let Target { partitions, level, .. } = &subject.target;
    let addresses = subject.brokers.addresses();
    let attempt = || send(&Target::create(&addresses, TOPIC, partitions.len() as u32, *level)?);
    for _ in 0..REPEATS_MAX {
        match attempt() {
            Ok(outcome) => return Ok(outcome),
            Err(error) => tracing::info!("repeating a measurement: {error:#}"),
        }
        std::thread::sleep(ELECTION_TIME);
    }
    attempt()
}

/// Starts single-shard brokers, with a single-partition topic.
fn start(folder: &Path, count: usize) -> Result<Subject> {
    let mut config = base_config(1);
    config.log.lanes_per_shard = 1;
    let folder = folder.join(format!("{count}-brokers"));
    Subject::new(Brokers::running(Program::Linked, &folder, count, &config)?, 1)
}
