//! The cost of tiered storage. The tests bound requests, bytes and memory, and print rates and times.

mod delay;
mod growth;
mod reading;
mod writing;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use corelog::{Client, Record};
use corelog_broker::config::Config;
use corelog_rig::brokers::Brokers;
use corelog_rig::{bucket, os, unix_nanos};

use crate::support::minio::MinIo;
use crate::support::{corelogd, in_folder, scaled};

/// Size of a record in a load of 800 GB and ten million records a day.
const LARGE_RECORD_BYTES: usize = 80_000;
/// Latency added to each request to the store.
const DELAY: Duration = Duration::from_millis(30);

/// The environment of one test.
struct Setup<'a> {
    folder: &'a Path,
    store: MinIo,
    proxy: SocketAddr,
}

fn with_store(test: impl FnOnce(&Setup<'_>) -> Result<()>) -> Result<()> {
    in_folder(|folder| {
        // A real store shares neither the broker's disk nor its cores. Imitating that only affects the printed figures,
        // and needs 5 GB of memory and a quiet host.
        let is_apart = scaled(false, false, true);
        let objects = tempfile::tempdir_in(if is_apart { Path::new("/dev/shm") } else { folder })?;
        let store = MinIo::running(objects.path())?;
        if is_apart {
            let process = store.process().context("MinIO does not run")?.to_string();
            os::run(Command::new("chrt").args(["--all-tasks", "--idle", "--pid", "0", &process]))?;
        }

        let proxy = delay::start(store.address(), DELAY)?;
        test(&Setup { folder, store, proxy })
    })
}

impl Setup<'_> {
    /// Starts new brokers that can reach the store.
    fn start(&self, count: usize, config: &Config) -> Result<Brokers> {
        let folder = tempfile::tempdir_in(self.folder)?.keep();
        let mut brokers = Brokers::new(corelogd(), &folder, count, config)?;
        for at in brokers.members() {
            brokers.set_variables(at, &MinIo::variables_through(self.proxy));
        }
        brokers.start_all()?;
        Ok(brokers)
    }

    /// Gives the brokers a new folder in the store.
    fn attach(&self, brokers: &Brokers, local_retention_ms: Option<u64>) -> Result<()> {
        bucket::attach(brokers, &self.store.url(&unix_nanos().to_string()), local_retention_ms)
    }
}

/// Writes equally sized records to a topic's partitions, round-robin.
fn fill(client: &Client, topic: &str, record_bytes: usize, bytes: usize) -> Result<()> {
    let partitions = client.admin().describe_topic(topic)?.settings.partitions;
    let mut producer = client.producer();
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
