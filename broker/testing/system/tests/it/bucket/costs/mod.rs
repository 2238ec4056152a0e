//! `check bucket`: the speed and the costs of a bucket, on real brokers.
//!
//! `reading` measures readers of evicted records, and `growth` a broker whose history grows. `writing` measures producers
//! beside uploads and restore points. `store` gives each broker its bucket, and `delay` makes that bucket a distant one.

mod delay;
mod growth;
mod reading;
pub mod store;
mod writing;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use corelog::{Client, Record};
use corelog_broker::config::Config;
use store::Store;

use corelog_rig::brokers::Brokers;
use corelog_rig::brokers::Program;
use corelog_rig::conditions;
use corelog_rig::conditions::Watch;
use corelog_rig::report::Bounds;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Program of the broker (default: the broker within this program)
    #[arg(long)]
    broker: Option<PathBuf>,
    /// URL of a bucket, in which the check leaves folders of its own (default: a temporary directory)
    #[arg(long, value_name = "URL")]
    bucket: Option<String>,
    /// Time to add to each request. Needs an `AWS_ENDPOINT_URL` that begins with `http://`
    #[arg(long, requires = "bucket")]
    delay_ms: Option<u64>,
    /// The parts, separated by commas (default: all)
    #[arg(long, value_delimiter = ',')]
    parts: Vec<Part>,
    /// Records for the readers, and the shorter history, in MB
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..))]
    megabytes: u32,
    /// Rounds of each measurement of a time
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Length of each measurement of a producer
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, strum::Display)]
#[strum(serialize_all = "kebab-case")]
enum Part {
    /// The rate of a reader of one large partition, and its wait for the first record
    LargeReader,
    /// The requests and bytes for one of 200 partitions
    ThinReader,
    /// Memory, files and the reads of a start, with ten times the history
    Growth,
    /// A producer's latency with and without uploads
    Uploads,
    /// 100 attempts of a restore point on three brokers, beside transactions
    Points,
}

/// Size of a record in a load of 800 GB and ten million records a day.
const LARGE_RECORD_BYTES: usize = 80_000;

/// Returns whether every bound is met.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    println!("{}", conditions::machine());
    let watch = Watch::start();
    let delay = arguments.delay_ms.map(Duration::from_millis);
    let store = Store::new(arguments.bucket.clone(), delay)?;
    let chosen = if arguments.parts.is_empty() { Part::value_variants() } else { &arguments.parts };

    let mut bounds = Bounds::new();
    for part in chosen {
        println!("\n== {part}");
        let folder = tempfile::tempdir_in(folder)?;
        let setup = &Setup { arguments, store: &store, folder: folder.path() };
        match part {
            Part::LargeReader => reading::large_partition(setup, &mut bounds)?,
            Part::ThinReader => reading::thin_partition(setup, &mut bounds)?,
            Part::Growth => growth::run(setup, &mut bounds)?,
            Part::Uploads => writing::uploads(setup, &mut bounds)?,
            Part::Points => writing::points(setup, &mut bounds)?,
        }
    }

    println!("\n{}\n", watch.stop());
    Ok(bounds.report())
}

/// The surroundings of one part.
struct Setup<'a> {
    arguments: &'a Arguments,
    store: &'a Store,
    folder: &'a Path,
}

impl Setup<'_> {
    /// Starts new brokers that can reach the store.
    fn start(&self, count: usize, config: &Config) -> Result<Brokers> {
        let program = self.arguments.broker.clone().map_or(Program::Linked, Program::Binary);
        let folder = tempfile::tempdir_in(self.folder)?.keep();
        let mut brokers = Brokers::new(program, &folder, count, config)?;
        for at in brokers.members() {
            brokers.set_variables(at, self.store.variables());
        }
        brokers.start_all()?;
        Ok(brokers)
    }

    fn bytes(&self) -> usize {
        self.arguments.megabytes as usize * 1_000_000
    }
}

/// Writes records of one size to the partitions of a topic in turn.
fn fill(client: &Client, topic: &str, record_bytes: usize, bytes: usize) -> Result<()> {
    let partitions = client.admin().describe_topic(topic)?.settings.partitions;
    let producer = client.producer();
    let value = vec![7; record_bytes];
    for partition in (0..partitions).cycle().take(bytes / record_bytes) {
        producer.send_and_forget(&Record::to(topic).partition(partition).value(&value))?;
    }
    producer.flush()?;
    Ok(())
}

fn ratio(ratio: f64) -> String {
    format!("{ratio:.2}")
}
