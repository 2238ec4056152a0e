//! Measures several brokers under the same bare load, and reports medians. The measurement alternates between the
//! brokers for several rounds.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;

use anyhow::{Context, Result};
use corelog_protocol::Durability;

use crate::baseline::Options;
use crate::brokers::Brokers;
use crate::latency::{median, show};
use crate::load::admin::Admin;
use crate::load::{Outcome, Shape, Target};
use crate::{load, os};

/// Name of every subject's topic.
pub const TOPIC: &str = "load";

/// A broker or a cluster, with a topic for the load.
pub struct Subject {
    pub brokers: Brokers,
    pub target: Target,
}

/// One measurement.
pub struct Sample {
    pub outcome: Outcome,
    /// Increase in the brokers' counters, by name.
    pub counters: BTreeMap<String, u64>,
}

impl Sample {
    /// Increase in a counter.
    ///
    /// # Panics
    /// If the counter does not exist.
    pub fn grown(&self, counter: &str) -> u64 {
        self.counters[counter]
    }
}

/// The measurements of all rounds.
#[derive(Default)]
pub struct Samples(pub Vec<Sample>);

impl Samples {
    pub fn median(&self, of: impl Fn(&Sample) -> f64) -> f64 {
        median(self.0.iter().map(of).collect())
    }

    /// The p50 latency, in nanoseconds.
    pub fn p50(&self) -> f64 {
        self.median(|sample| sample.outcome.latencies.at(0.5) as f64)
    }

    /// The p99 latency, in nanoseconds.
    pub fn p99(&self) -> f64 {
        self.median(|sample| sample.outcome.latencies.at(0.99) as f64)
    }

    pub fn per_second(&self) -> f64 {
        self.median(|sample| sample.outcome.records_per_second())
    }
}

/// Formats a time given in nanoseconds.
pub fn time(nanos: f64) -> String {
    show(nanos as u64)
}

impl Subject {
    /// Creates the topic on running brokers.
    pub fn new(brokers: Brokers, partitions: u32) -> Result<Self> {
        let (addresses, level) = (brokers.addresses(), Durability::QuorumDurable);
        let target = Target::create(&addresses, TOPIC, partitions, level)?;
        Ok(Self { brokers, target })
    }

    pub fn measure(&self, shape: &Shape, options: &Options) -> Result<Sample> {
        let addresses = self.brokers.addresses();
        let before = counters(&addresses)?;
        let outcome = load::run_beside(shape, &self.target, options.span, options.cores.load)?;
        let mut counters = counters(&addresses)?;
        for (name, value) in &mut counters {
            *value = value.saturating_sub(before.get(name).copied().unwrap_or(0));
        }
        Ok(Sample { outcome, counters })
    }

    /// A counter, summed over all brokers and shards.
    pub fn counter(&self, name: &str) -> Result<u64> {
        counter(&self.brokers.addresses(), name)
    }
}

/// A counter, summed over the brokers and their shards.
///
/// # Errors
/// Also fails if no broker has this counter, because 0 would look like a good result.
pub fn counter(addresses: &[SocketAddr], name: &str) -> Result<u64> {
    let found = counters(addresses)?.remove(name);
    found.with_context(|| format!("the brokers have no counter {name}"))
}

/// All counters, summed over the brokers and their shards.
pub fn counters(addresses: &[SocketAddr]) -> Result<BTreeMap<String, u64>> {
    let mut sums = BTreeMap::new();
    for &address in addresses {
        let status = Admin::connect(address)?.status("")?;
        for name in &status.names {
            *sums.entry(name.clone()).or_default() += status.total(name).unwrap_or(0);
        }
    }
    Ok(sums)
}

/// Runs `work` while another thread calls `look` repeatedly, sleeping for `period` between calls.
pub fn sampled<T>(
    period: Duration,
    mut look: impl FnMut() -> Result<()> + Send,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    // Dropping the sender stops the thread, even after a panic.
    let (working, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let looking = scope.spawn(move || {
            while ended.try_recv() == Err(TryRecvError::Empty) {
                look()?;
                std::thread::sleep(period);
            }
            Ok(())
        });
        let result = work();
        drop(working);
        os::join(looking).and(result)
    })
}
