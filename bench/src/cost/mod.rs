//! `cost`: what a batch costs the broker besides time: allocations and system calls of the shard's thread.

pub mod counting;
mod step;
mod syscalls;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use corelog_broker::Broker;
use corelog_broker::config::Config;
use corelog_protocol::Durability;

use crate::conditions::{Conditions, Watch};
use crate::floor::{self, Mode, Options};
use crate::load::{self, Shape, Span, Target, wire};
use crate::os;
use crate::report::{Table, thousands};
use counting::Allocations;
use step::{Counts, Solo};
use syscalls::Counted;

const COUNTED: Duration = Duration::from_secs(2);
const WARM_UP: Duration = Duration::from_secs(2);

/// A broker of one shard in this process, where its threads' allocations can be counted.
struct Subject {
    broker: Broker,
    target: Target,
    /// Id of the shard's thread.
    shard: u32,
    /// Core of the load.
    load_core: usize,
}

/// Prints all counts. Returns whether the shard's step is free of allocations.
pub fn run(folder: &Path) -> Result<bool> {
    let options = Options::seconds(1.0);
    let before = threads()?;
    let mut config = Config::embedded(folder.join("broker"));
    (config.shards, config.cores) = (1, vec![options.cores.broker]);
    config.log.lanes_per_shard = 1;
    let broker = Broker::start(config)?;
    let level = Durability::LeaderDurable;
    let target = Target::create(&[broker.address()], "cost", 4, None, level)?;
    let shard = thread_called("corelog-0", &before)?;
    let subject = Subject { broker, target, shard, load_core: options.cores.load };
    let mut table =
        Table::new("load, durable | batches | commits | allocations per batch | bytes per batch");
    for shape in [Shape::ONE_AT_A_TIME, Shape::SINGLES, Shape::BATCHES] {
        let (cost, batches, commits) = allocations(&subject, &shape)?;
        table.row([
            shape.name.to_string(),
            thousands(batches as f64),
            thousands(commits as f64),
            format!("{:.4}", cost.count as f64 / batches.max(1) as f64),
            format!("{:.1}", cost.bytes as f64 / batches.max(1) as f64),
        ]);
    }
    let is_free_of_allocations = step_alone()?;
    println!("allocations on the shard's thread (step, driver and glommio together):\n");
    println!("{table}");
    broker_calls(&subject)?;
    subject.broker.stop();
    floor_calls(folder, &options)?;
    Ok(is_free_of_allocations)
}

/// Batches before counting begins: enough to fill the tail cache, which then reuses its memory. It holds 16,384 of the
/// smallest batches, of one block each, in 64 MiB.
const STEP_WARM_UP: u64 = 40_000;
const STEP_COUNTED: u64 = 20_000;

/// A roll to the next segment allocates some twenty times, for its index and footer, and comes once in thousands of
/// batches. More than one allocation in a hundred batches has another cause.
const BATCHES_PER_ALLOCATION_MIN: u64 = 100;

/// Prints the allocations of the shard's step. Returns whether it has none per batch.
fn step_alone() -> Result<bool> {
    let mut table =
        Table::new("batches of | batches | steps | writes | segments | allocations | bytes");
    let mut is_free_of_allocations = true;
    for (name, records, bytes) in [("1 x 100 B", 1, 100), ("64 x 1 KiB", 64, 1024)] {
        let mut solo = Solo::start()?;
        let partition = solo.create_topic()?;
        let batch = wire::batch(records, bytes);
        let mut frame = wire::produce(partition, Durability::LeaderDurable, &batch);
        for correlation in 0..STEP_WARM_UP {
            solo.produce(&mut frame, correlation)?;
        }
        solo.counts = Counts::default();
        for correlation in 0..STEP_COUNTED {
            solo.produce(&mut frame, STEP_WARM_UP + correlation)?;
        }
        let counts = solo.counts;
        let is_free = counts.allocated.count * BATCHES_PER_ALLOCATION_MIN < STEP_COUNTED;
        is_free_of_allocations &= is_free;
        table.row([
            name.to_string(),
            thousands(STEP_COUNTED as f64),
            thousands(counts.steps as f64),
            thousands(counts.writes as f64),
            counts.segments.to_string(),
            counts.allocated.count.to_string(),
            counts.allocated.bytes.to_string(),
        ]);
    }
    println!("allocations of the shard's step alone, without an operating system:\n\n{table}");
    Ok(is_free_of_allocations)
}

/// Allocations of the shard's thread under load, and the batches and commits in the same time.
fn allocations(subject: &Subject, shape: &Shape) -> Result<(Allocations, u64, u64)> {
    let total = |name: &str| subject.broker.counters().total(name);
    within_load(subject, shape, || {
        let (batches, commits) = (total("batches_in"), total("commits"));
        let start = counting::of_thread(subject.shard);
        std::thread::sleep(COUNTED);
        let cost = counting::of_thread(subject.shard).since(start);
        Ok((cost, total("batches_in") - batches, total("commits") - commits))
    })
}

/// System calls of the shard's thread, with one message at a time.
fn broker_calls(subject: &Subject) -> Result<()> {
    let commits = || subject.broker.counters().total("commits");
    let watch = Watch::start();
    let (counted, commits) = within_load(subject, &Shape::ONE_AT_A_TIME, || {
        // The tool needs time to start, so the commits are taken from their rate.
        let before = commits();
        let begin = Instant::now();
        let counted = syscalls::of_thread(subject.shard, COUNTED)?;
        let rate = (commits() - before) as f64 / begin.elapsed().as_secs_f64();
        Ok((counted, rate * COUNTED.as_secs_f64()))
    })?;
    print_calls("the broker's shard", &counted, commits, watch.stop());
    Ok(())
}

/// System calls of the floor, in which each message is a commit.
fn floor_calls(folder: &Path, options: &Options) -> Result<()> {
    let mut options = options.clone();
    options.span = Span { warm_up: WARM_UP, measured: COUNTED * 2 + Duration::from_secs(4) };
    let before = threads()?;
    let watch = Watch::start();
    let shape = Shape::ONE_AT_A_TIME;
    let (outcome, counted) = std::thread::scope(|scope| {
        let floor = scope.spawn(|| floor::run_loop(folder, Mode::Durable, &shape, &options));
        std::thread::sleep(WARM_UP + COUNTED / 2);
        let counted =
            thread_called("floor", &before).and_then(|thread| syscalls::of_thread(thread, COUNTED));
        anyhow::Ok((os::join(floor)?, counted?))
    })?;
    let commits = outcome.records_per_second() * COUNTED.as_secs_f64();
    print_calls("the floor", &counted, commits, watch.stop());
    Ok(())
}

fn print_calls(whose: &str, counted: &Counted, commits: f64, conditions: Conditions) {
    println!(
        "system calls of {whose} per commit, {}, durable; about {} commits (counted by {}; \
         {conditions}):\n",
        Shape::ONE_AT_A_TIME.name,
        thousands(commits),
        counted.tool,
    );
    let mut table = Table::new("system call | calls | per commit");
    let mut row = |name: &str, count: u64| {
        let per_commit = format!("{:.2}", count as f64 / commits);
        table.row([name.to_string(), thousands(count as f64), per_commit]);
    };
    for (name, count) in &counted.by_name {
        row(name, *count);
    }
    row("all", counted.total());
    println!("{table}");
}

/// Runs `work` under load, after the warm-up.
fn within_load<T>(subject: &Subject, shape: &Shape, work: impl FnOnce() -> Result<T>) -> Result<T> {
    // Longer than the work: attaching to hundreds of tracepoints takes time.
    let measured = COUNTED * 2 + Duration::from_secs(6);
    let span = Span { warm_up: WARM_UP, measured };
    std::thread::scope(|scope| {
        let cpu = Some(subject.load_core);
        let load = scope.spawn(move || load::run(shape, &subject.target, span, cpu));
        std::thread::sleep(WARM_UP);
        let result = work();
        os::join(load)?;
        result
    })
}

/// Thread ids and names of this process.
fn threads() -> Result<Vec<(u32, String)>> {
    let mut threads = Vec::new();
    for entry in std::fs::read_dir("/proc/self/task")? {
        let entry = entry?;
        let name = std::fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
        if let Ok(thread) = entry.file_name().to_string_lossy().parse() {
            threads.push((thread, name.trim().to_owned()));
        }
    }
    Ok(threads)
}

/// The executor's thread: the oldest new one with this in its name. Threads of its blocking pool inherit the name, and
/// are younger.
fn thread_called(part: &str, before: &[(u32, String)]) -> Result<u32> {
    let is_new = |thread: &u32| before.iter().all(|(known, _)| known != thread);
    let named = threads()?.into_iter().filter(|(_, name)| name.contains(part));
    let oldest = named.map(|(thread, _)| thread).filter(is_new).min();
    oldest.with_context(|| format!("no new thread has {part} in its name"))
}
