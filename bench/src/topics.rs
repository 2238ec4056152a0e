//! `topics`: what 10,000 topics cost. Brokers with 1, 100, 1,000 and 10,000 topics get the same load, spread over all
//! of their topics. A log per partition would have a file to flush for each; a lane has one.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use corelog_protocol::Durability;

use crate::brokers::{Brokers, Program, base_config};
use crate::conditions::{self, Watch};
use crate::floor::Options;
use crate::load::admin::Admin;
use crate::load::{self, Shape, Span, Spread};
use crate::report::{Table, thousands};
use crate::rounds::{Samples, Subject, time};

#[derive(Args, Debug)]
pub struct Arguments {
    /// Program of the broker (default: corelogd beside this program)
    #[arg(long)]
    broker: Option<PathBuf>,
    /// Topics of each broker; the first broker is the reference
    #[arg(long, value_delimiter = ',', default_values_t = [1, 100, 1_000, 10_000])]
    counts: Vec<u32>,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Length of each measurement
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
}

/// The load that measures throughput.
const FULL: Shape = Shape::SINGLES;
/// The load that measures latency, far below the capacity.
const STEADY: Shape = Shape::open("open loop, 20,000/s over 16 connections, 100 B", 16, 20_000.0);

const THROUGHPUT_RATIO_MIN: f64 = 0.8;
const P99_RATIO_MAX: f64 = 1.5;
const BYTES_PER_TOPIC_MAX: f64 = 2048.0;
const CREATION_MAX: Duration = Duration::from_secs(10);
const BOOT_MAX: Duration = Duration::from_secs(3);

/// A broker with its topics.
struct Line {
    count: u32,
    subject: Subject,
    creation: Duration,
    /// Memory that each topic added to the process before anything was written.
    topic_bytes: f64,
    full: Samples,
    steady: Samples,
    boot: Duration,
}

impl Line {
    fn start(count: u32, folder: &Path, arguments: &Arguments) -> Result<Self> {
        let program = Program::corelogd(arguments.broker.as_deref());
        let mut config = base_config(1);
        // A single topic uses one lane. With more lanes, only the brokers with many topics would split their commits.
        config.log.lanes_per_shard = 1;
        let mut subject = Subject::new(Brokers::running(program, folder, 1, &config)?, 1, None)?;
        let mut admin = Admin::connect(subject.target.address)?;
        let before = subject.brokers.resident_bytes(0);
        let begin = Instant::now();
        let mut partitions = Vec::with_capacity(count as usize);
        for number in 0..count {
            let places = admin.create_topic(&format!("events-{number:05}"), 1, None)?;
            partitions.extend(places.iter().map(|place| place.partition));
        }
        let creation = begin.elapsed();
        let grown = subject.brokers.resident_bytes(0).saturating_sub(before);
        eprintln!("{count} topics created in {:.2} s", creation.as_secs_f64());
        subject.target.partitions = partitions;
        subject.target.spread = Spread::All;
        subject.target.level = Durability::LeaderDurable;
        Ok(Self {
            count,
            subject,
            creation,
            topic_bytes: grown as f64 / f64::from(count),
            full: Samples::default(),
            steady: Samples::default(),
            boot: Duration::ZERO,
        })
    }

    fn measure(&mut self, options: &Options) -> Result<()> {
        self.full.0.push(self.subject.measure(&FULL, options)?);
        self.steady.0.push(self.subject.measure(&STEADY, options)?);
        Ok(())
    }

    /// Kills and starts the broker. The time ends when a batch for the last topic is durable.
    fn boot(&mut self, options: &Options) -> Result<()> {
        self.subject.brokers.kill(0)?;
        let begin = Instant::now();
        self.subject.brokers.start(0)?;
        let mut target = self.subject.target.clone();
        target.partitions.drain(..target.partitions.len() - 1);
        let span = Span { warm_up: Duration::ZERO, measured: Duration::from_millis(1) };
        load::run_beside(&Shape::ONE_AT_A_TIME, &target, span, options.cores.load)?;
        self.boot = begin.elapsed();
        Ok(())
    }
}

/// Returns whether every bound is met.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    let options = Options::seconds(arguments.seconds);
    let watch = Watch::start();
    let start =
        |&count: &u32| Line::start(count, &folder.join(format!("topics-{count}")), arguments);
    let mut lines = arguments.counts.iter().map(start).collect::<Result<Vec<_>>>()?;
    for round in 1..=arguments.rounds {
        lines.iter_mut().try_for_each(|line| line.measure(&options))?;
        eprintln!("round {round} of {}", arguments.rounds);
    }
    lines.iter_mut().try_for_each(|line| line.boot(&options))?;
    println!("{}", conditions::machine());
    println!(
        "medians of {} rounds of {} s; one shard, one lane, one partition per topic, leader_durable, one record per batch; {}\n\
         throughput: {}; latency: {}\n",
        arguments.rounds,
        arguments.seconds,
        watch.stop(),
        FULL.name,
        STEADY.name
    );
    let Some(first) = lines.first() else { return Ok(true) };
    let mut table = Table::new(
        "topics | records/s | ratio | p50 | p99 | ratio | memory per topic | created in | boot | bounds met",
    );
    let mut are_all_met = true;
    for line in &lines {
        let throughput_ratio = line.full.per_second() / first.full.per_second();
        let p99_ratio = line.steady.p99() / first.steady.p99();
        // The share of a few topics is less than a page.
        let is_measurable = line.count >= 100;
        let is_met = throughput_ratio >= THROUGHPUT_RATIO_MIN
            && p99_ratio <= P99_RATIO_MAX
            && (!is_measurable || line.topic_bytes <= BYTES_PER_TOPIC_MAX)
            && line.creation < CREATION_MAX
            && line.boot < BOOT_MAX;
        are_all_met &= is_met;
        let bytes = || format!("{} B", thousands(line.topic_bytes));
        table.row([
            thousands(f64::from(line.count)),
            thousands(line.full.per_second()),
            format!("{throughput_ratio:.2}"),
            time(line.steady.p50()),
            time(line.steady.p99()),
            format!("{p99_ratio:.2}"),
            if is_measurable { bytes() } else { "-".into() },
            format!("{:.2} s", line.creation.as_secs_f64()),
            format!("{:.2} s", line.boot.as_secs_f64()),
            if is_met { "yes" } else { "NO" }.into(),
        ]);
    }
    print!("{table}");
    println!(
        "\nbounds: throughput at least {THROUGHPUT_RATIO_MIN} and p99 at most {P99_RATIO_MAX} of the first line's; at most \
         {BYTES_PER_TOPIC_MAX} B per idle topic; created in {} s, booted in {} s",
        CREATION_MAX.as_secs(),
        BOOT_MAX.as_secs()
    );
    Ok(are_all_met)
}
