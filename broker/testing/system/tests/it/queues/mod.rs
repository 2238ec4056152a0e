//! `check queues`: work queues on real brokers. `faults` kills workers and leaders, `rate` measures leasing and accepting, and
//! `delays` the order and lateness of delayed records.

mod delays;
pub mod faults;
mod rate;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use corelog::queue::{Due, QueueConfig, QueueStart, QueueStatus};
use corelog::{Client, Record};

use corelog_rig::brokers::Brokers;
use corelog_rig::brokers::Program;
use corelog_rig::brokers::base_config;
use corelog_rig::conditions;
use crate::groups::connect;
use crate::groups::until;
use corelog_rig::report::Bounds;

const VALUE_BYTES: usize = 100;
/// Longest wait for a job, before a worker looks whether it has to stop.
const POLL: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
pub struct Arguments {
    /// Program of the broker (default: corelogd beside this program)
    #[arg(long)]
    broker: Option<PathBuf>,
    /// Jobs for 20 workers and three brokers that are killed at random; 0 skips this part
    #[arg(long, default_value_t = 100_000)]
    jobs: u64,
    /// Longest time for each measurement of the rate; 0 skips this part
    #[arg(long, default_value_t = 3)]
    rate_seconds: u64,
    /// Measurements of each rate; their median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Jobs that wait at the start of each measurement of the rate
    #[arg(long, default_value_t = 1_000_000)]
    backlog: u64,
    /// Brokers for the rate
    #[arg(long, default_value_t = 1)]
    brokers: usize,
    /// Records with random due times; 0 skips this part
    #[arg(long, default_value_t = 1_000_000)]
    delayed: u64,
    /// Time over which their due times are spread
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    delay_seconds: u64,
}

/// Returns whether every bound is met.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    println!("{}", conditions::machine());
    let start = |name: &str, count| {
        Brokers::running(
            Program::corelogd(arguments.broker.as_deref()),
            &folder.join(name),
            count,
            &base_config(1),
        )
    };
    let mut bounds = Bounds::new();
    if arguments.jobs > 0 {
        faults::run(arguments.jobs, &mut start("faults", 3)?, &mut bounds)?;
    }
    if arguments.rate_seconds > 0 {
        rate::run(arguments, &start("rate", arguments.brokers)?)?;
    }
    if arguments.delayed > 0 {
        delays::run(arguments, &start("delays", 1)?, &mut bounds)?;
    }
    Ok(bounds.report())
}

/// Creates a queue and its topic.
fn create(brokers: &Brokers, config: &QueueConfig, partitions: u32) -> Result<Client> {
    let client = connect(&brokers.addresses())?;
    until("the topic", || {
        client.admin().create_topic_if_missing(&config.topic, partitions).is_ok()
    })?;
    until("the queue", || client.admin().create_queue(config, QueueStart::Beginning).is_ok())?;
    Ok(client)
}

fn fill(
    client: &Client,
    topic: &str,
    count: u64,
    mut due: impl FnMut() -> Option<Due>,
) -> Result<()> {
    let producer = client.producer();
    for _ in 0..count {
        producer.send_and_forget(&Record {
            due: due(),
            ..Record::to(topic).value(&[7; VALUE_BYTES])
        })?;
    }
    producer.flush()?;
    ensure!(client.counters().records_failed == 0, "jobs for topic {topic} were not stored");
    Ok(())
}

/// Sums a count over the partitions of a queue.
fn total(
    client: &Client,
    config: &QueueConfig,
    count: impl Fn(&QueueStatus) -> u64,
) -> Result<u64> {
    Ok(client.admin().describe_queue(&config.topic, &config.queue, 0)?.iter().map(count).sum())
}
