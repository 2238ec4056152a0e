//! `slow-follower`: what a bad follower costs producers. Three brokers, one of which leads nothing, get the same load
//! at `quorum_durable` while that broker is healthy, absent (killed), paused (SIGSTOP), catching up, and slowed down by
//! a delay of each write and flush.
//!
//! The reference is the absent follower: then, too, the leader needs the other follower for every acknowledgment, and
//! it keeps nothing for the absent one. The last column shows that the slow follower really falls behind.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use corelog::cluster::Operation;
use corelog::{Admin, BrokerId, Client, LaneId};

use crate::brokers::{Brokers, Program, base_config};
use crate::conditions::{self, Watch};
use crate::floor::{self, Options};
use crate::load::{self, Shape, Span};
use crate::place;
use crate::report::{Table, thousands};
use crate::rounds::{Sample, Samples, Subject, sampled, time};

#[derive(Args, Debug)]
pub struct Arguments {
    /// Program of the brokers, built with `--features delays` (default: corelogd beside this program)
    #[arg(long)]
    broker: Option<PathBuf>,
    /// Measurements of each line; their median counts
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Length of each measurement, and of the pause
    #[arg(long, default_value_t = 30.0)]
    seconds: f64,
    /// How many times slower the slow disk is
    #[arg(long, default_value_t = 100)]
    times: u32,
    /// Folder on another disk for the follower's data. On a shared disk, each write of the follower delays the leader's
    #[arg(long)]
    follower_dir: Option<PathBuf>,
}

/// The leader's p99, as a multiple of its p99 while the follower is absent.
const P99_RATIO_MAX: f64 = 1.2;

/// Memory of a broker's process besides its shards' budgets: program, stacks, tables.
const PROCESS_BYTES: u64 = 64 << 20;

const CATCH_UP_MAX: Duration = Duration::from_secs(60);

/// Entries that arrive within some ten milliseconds: a follower that lacks no more has caught up.
const BEHIND_MAX: u64 = 200;

/// Index of the bad follower.
const FOLLOWER: usize = 2;

const SHAPES: [Shape; 2] = [
    Shape::open("2,000/s over 4 connections, 100 B", 4, 2_000.0),
    Shape {
        record_bytes: 16 << 10,
        ..Shape::open("2,000/s over 4 connections, 16 KiB", 4, 2_000.0)
    },
];

/// In the order of the measurements: each state follows from the one before.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Healthy,
    Absent,
    Paused,
    CatchingUp,
    Slow,
}

const STATES: [(State, &str); 5] = [
    (State::Healthy, "healthy"),
    (State::Absent, "absent"),
    (State::Paused, "paused"),
    (State::CatchingUp, "catching up after it"),
    (State::Slow, "with a slow disk"),
];

#[derive(Default)]
struct Line {
    samples: Samples,
    /// Highest memory of the leader's process.
    resident: u64,
    /// Entries that the follower lacked at the end.
    behind: Option<u64>,
}

struct Cluster {
    subject: Subject,
    admin: Admin,
    lane: LaneId,
    leader: BrokerId,
    /// Delay of each write and each flush of the slow disk.
    delay_us: u64,
}

/// Returns whether all bounds are met.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    println!("A bad follower and its leader, on {}", conditions::machine());
    let watch = Watch::start();
    let options = Options::seconds(arguments.seconds);
    let device = floor::disk::run(folder, &Options::seconds(1.0))?;
    let commit_us = device.commit.at(0.5) / 1_000;
    let delay_us = commit_us * u64::from(arguments.times) / 2;
    println!(
        "one block written and flushed takes {commit_us} µs; the slow disk takes {delay_us} µs more for each write, and as much \
         for each flush"
    );
    let elsewhere = arguments.follower_dir.as_deref();
    let elsewhere = elsewhere.map(|wanted| place::temporary_folder(Some(wanted))).transpose()?;
    let mut config = base_config(1);
    config.memory.io_bytes = 1 << 20;
    config.log.segment_bytes = 4 << 20;
    let program = Program::corelogd(arguments.broker.as_deref());
    let mut brokers = Brokers::new(program, folder, 3, &config)?;
    if let Some(elsewhere) = &elsewhere {
        brokers.config_mut(FOLLOWER).data = vec![elsewhere.path().join("data")];
    }
    let mut cluster = Cluster::start(brokers, delay_us)?;
    let budget = config.memory.shard_bytes + PROCESS_BYTES;

    let mut table = Table::new(
        "load, quorum_durable | the follower is | p50 | p99 | to absent | max | records/s | leader's memory | it lacks",
    );
    let mut is_met = true;
    for shape in &SHAPES {
        let mut lines = STATES.map(|(state, name)| (state, name, Line::default()));
        for _ in 0..arguments.rounds {
            for (state, _, line) in &mut lines {
                cluster.measure(*state, shape, &options, line)?;
            }
        }
        let absent = lines[State::Absent as usize].2.samples.p99();
        for (at, (state, name, line)) in lines.iter().enumerate() {
            let ratio = line.samples.p99() / absent;
            let is_bounded = matches!(state, State::Paused | State::Slow);
            is_met &= !is_bounded || (ratio <= P99_RATIO_MAX && line.resident <= budget);
            table.row([
                if at == 0 { shape.name.to_owned() } else { String::new() },
                (*name).to_owned(),
                time(line.samples.p50()),
                time(line.samples.p99()),
                format!("{ratio:.2}"),
                time(line.samples.median(|sample| sample.outcome.latencies.summary().max as f64)),
                thousands(line.samples.per_second()),
                format!("{} MiB", line.resident >> 20),
                line.behind.map_or("-".to_owned(), |behind| thousands(behind as f64)),
            ]);
        }
    }
    println!("{table}");
    println!(
        "Medians of {} rounds of {} s; memory and missing entries: the maximum. Bounds, for paused and slow: p99 at most \
         {P99_RATIO_MAX} of absent, memory at most {} MiB (a shard's budget and {} MiB). {}",
        arguments.rounds,
        arguments.seconds,
        budget >> 20,
        PROCESS_BYTES >> 20,
        watch.stop()
    );
    println!("{}", if is_met { "within the bounds" } else { "NOT within the bounds" });
    cluster.wait_until_caught_up()?;
    let failed = cluster.subject.brokers.stop_all()?;
    failed.iter().for_each(|line| eprintln!("{line}"));
    Ok(is_met && failed.is_empty())
}

impl Cluster {
    /// Starts three brokers, the last of which leads nothing.
    fn start(mut brokers: Brokers, delay_us: u64) -> Result<Self> {
        brokers.start_all()?;
        let addresses = brokers.addresses();
        let builder = addresses.iter().fold(Client::builder(), |builder, at| builder.address(at));
        let admin =
            builder.name("slow-follower").connect()?.admin().timeout(Duration::from_secs(5));
        let limit = Instant::now() + CATCH_UP_MAX;
        let drain = Operation::Drain { broker: brokers.id(FOLLOWER) };
        // Refused until the brokers have formed a cluster.
        while let Err(error) = admin.carry_out(&drain, CATCH_UP_MAX, |_, _| {}) {
            ensure!(Instant::now() <= limit, error);
            std::thread::sleep(Duration::from_millis(100));
        }
        let subject = Subject::new(brokers, 1, None)?;
        let info = admin.describe_topic(crate::rounds::TOPIC)?;
        let place = info.places.first().context("a topic without partitions")?;
        Ok(Self { subject, admin, lane: place.lane, leader: place.broker, delay_us })
    }

    fn measure(
        &mut self,
        state: State,
        shape: &Shape,
        options: &Options,
        line: &mut Line,
    ) -> Result<()> {
        self.enter(state)?;
        let mut span = options.span;
        if state == State::CatchingUp {
            let measured = span.measured.min(Duration::from_secs(10));
            span = Span { warm_up: Duration::ZERO, measured };
        }
        let Subject { brokers, target } = &self.subject;
        let leader = brokers.index_of(self.leader).context("the leader is no member")?;
        let look = || {
            line.resident = line.resident.max(brokers.resident_bytes(leader));
            Ok(())
        };
        // Not `Subject::measure`: it asks all brokers for their counters, and the follower may be down.
        let load = || load::run_beside(shape, target, span, options.cores.load);
        let outcome = sampled(Duration::from_millis(500), look, load)?;
        self.subject.brokers.check()?;
        line.samples.0.push(Sample { outcome, ..Sample::default() });
        if state != State::Absent {
            line.behind = line.behind.max(self.behind()?);
        }
        if state == State::Slow {
            self.subject.brokers.set_variables(FOLLOWER, &[]);
            self.subject.brokers.kill(FOLLOWER)?;
            self.subject.brokers.start(FOLLOWER)?;
        }
        Ok(())
    }

    /// Brings the follower from the state before into this one.
    fn enter(&mut self, state: State) -> Result<()> {
        match state {
            State::Healthy => self.wait_until_caught_up(),
            State::Absent => self.subject.brokers.kill(FOLLOWER),
            State::Paused => {
                self.subject.brokers.start(FOLLOWER)?;
                self.wait_until_caught_up()?;
                self.subject.brokers.freeze(FOLLOWER, true)
            }
            State::CatchingUp => self.subject.brokers.freeze(FOLLOWER, false),
            State::Slow => {
                self.wait_until_caught_up()?;
                self.subject.brokers.kill(FOLLOWER)?;
                let us = self.delay_us;
                let delays = ("CORELOG_DELAYS".to_owned(), format!("write={us},flush={us}"));
                self.subject.brokers.set_variables(FOLLOWER, &[delays]);
                self.subject.brokers.start(FOLLOWER)?;
                // Gives the follower time to reconnect.
                std::thread::sleep(Duration::from_secs(5));
                Ok(())
            }
        }
    }

    /// Entries that the follower lacks, as far as the leader knows.
    fn behind(&self) -> Result<Option<u64>> {
        let status = self.admin.cluster()?;
        let lane = status.lane(self.lane).filter(|lane| lane.leader == Some(self.leader));
        let lane = lane.context("the leader has changed")?;
        let follower = self.subject.brokers.id(FOLLOWER);
        let replica = lane.replicas.iter().find(|replica| replica.broker == follower);
        Ok(replica.and_then(|replica| replica.behind))
    }

    fn wait_until_caught_up(&self) -> Result<()> {
        let limit = Instant::now() + CATCH_UP_MAX;
        while self.behind()?.is_none_or(|behind| behind > BEHIND_MAX) {
            ensure!(Instant::now() <= limit, "the follower has not caught up within 60 s");
            std::thread::sleep(Duration::from_millis(100));
        }
        // The status is up to a second old, and the follower's disk still has to write.
        std::thread::sleep(Duration::from_secs(2));
        Ok(())
    }
}
