//! Finds quiet producers that share a busy core, and describes their situation as a bench scenario. These producers are
//! called the victims, and all other work on that core is their noisy neighbour.

use std::cmp::Reverse;

use super::Inputs;
use crate::cluster::{Observed, Rates, Shard, Topic};
use crate::error::{Error, Result};
use crate::host::distinct;
use crate::text::{bandwidth, count};

/// Utilization at which a shard counts as busy. On such a shard, at least half of the records wait behind other work.
const BUSY_PERCENT_MIN: u8 = 50;

/// Maximum rates of a quiet topic. A topic within these rates takes a few percent of a core, even without batching.
const QUIET_RECORDS_MAX: u64 = 2_000;
const QUIET_BYTES_MAX: u64 = 4_000_000;
/// Maximum number of a shard's quiet topics that are chosen automatically. A larger number of topics could saturate a
/// core on their own, and only the operator knows which of them matter.
const QUIET_TOPICS_MAX: usize = 4;

/// Minimum record rate of a scenario, per second. Each measurement in `prove` lasts half a second, and needs enough
/// samples.
const SCENARIO_RECORDS_MIN: u64 = 100;

pub struct Victims<'a> {
    observed: &'a Observed,
    shard: &'a Shard,
    /// The victim topics. Never empty.
    topics: Vec<&'a Topic>,
    /// The topics that the operator has named. Some may be on other shards.
    named: &'a [String],
}

impl<'a> Victims<'a> {
    /// Returns the victims on the busiest shard that has victims. The `named` topics are included regardless of their
    /// load.
    pub fn find(observed: &'a Observed, named: &'a [String]) -> Result<Option<Self>> {
        let mut shards: Vec<&Shard> =
            observed.shards.iter().filter(|shard| shard.pool.is_none()).collect();
        shards.sort_by_key(|shard| Reverse(shard.busy_percent));

        for name in named {
            if !shards.iter().flat_map(|shard| &shard.topics).any(|topic| topic.name == *name) {
                return Err(Error::Plan(format!(
                    "`corelog top` shows no traffic of the topic {name} outside of a pool. To reserve \
                     a core anyway, give --pool fast=1 in place of --topic"
                )));
            }
        }

        for shard in shards {
            let topics: Vec<&Topic> = if named.is_empty() {
                suffering_topics(shard)
            } else {
                shard.topics.iter().filter(|topic| named.contains(&topic.name)).collect()
            };
            if !topics.is_empty() {
                return Ok(Some(Self { observed, shard, topics, named }));
            }
        }
        Ok(None)
    }

    fn rates(&self) -> Rates {
        Rates::sum(self.topics.iter().map(|topic| topic.rates))
    }

    fn includes(&self, topic: &Topic) -> bool {
        self.named.contains(&topic.name)
            || self.topics.iter().any(|victim| victim.name == topic.name)
    }

    /// The topics that should move into the pool.
    pub fn names(&self) -> Vec<&str> {
        let names = self.topics.iter().map(|topic| &topic.name).chain(self.named);
        distinct(names.map(String::as_str))
    }

    /// Explains the proposal.
    pub fn advice(&self, pool: &str) -> String {
        let Shard { broker, shard, busy_percent, topics, .. } = self.shard;
        let mut advice = format!(
            "The pool {pool} is proposed for {}: {} records/s on shard {shard} of broker {broker}, \
             which is {busy_percent} % busy.",
            self.names().join(", "),
            count(self.rates().records_in as f64)
        );

        let is_loud = |topic: &Topic| !self.includes(topic) && !is_quiet(topic.rates);
        advice += &match topics.iter().find(|topic| is_loud(topic)) {
            Some(topic) => format!(" Its busiest topic is {}, with {}.", topic.name, bandwidth(topic.rates.bytes())),
            None => " No other topic there is busy: `corelog clients --accounts` shows who causes the work.".to_owned(),
        };
        advice
    }

    /// A bench scenario in which the victims' producer runs alongside the rest of the broker's load.
    pub(super) fn scenario(&self, inputs: &Inputs<'_>, pool: &str) -> String {
        let own = self.rates();
        let ordinary =
            self.observed.shards_of(self.shard.broker).filter(|shard| shard.pool.is_none());
        let others = Rates::sum(ordinary.map(|shard| shard.per_second)).without(own);
        // The record size must stay within the bench's limits.
        let size = |rates: Rates| rates.record_bytes().unwrap_or(100).clamp(24, 900_000);

        // The other topics' rate is the shards' total minus the victims' rate. The two are measured over different
        // intervals, so a small difference is only noise.
        let other_records =
            if others.records_in > own.records_in / 10 { others.records_in } else { 0 };

        // The scenario reproduces the writes, and uses lookups to stand in for the rest of the shard's work.
        let written = self.shard.per_second;
        let writing_cores = written.records_in as f64 * inputs.record_seconds(size(written));
        let busy_percent = self.shard.busy_percent.saturating_sub((writing_cores * 100.0) as u8);

        format!(
            "title = \"a quiet producer beside its neighbour, as observed\"\nseconds = 30\nwarm_up_seconds = 3\n\n\
             [schedule]\nkind = \"poisson\"\nper_second = {}\n\n\
             [records]\nbytes = {}\n\n\
             [topics]\npool = {pool:?}\n\n\
             [neighbour]\nper_second = {other_records}\nbytes = {}\nbusy_percent = {busy_percent}\n",
            own.records_in.max(SCENARIO_RECORDS_MIN),
            size(own),
            size(others)
        )
    }
}

fn suffering_topics(shard: &Shard) -> Vec<&Topic> {
    // Internal topics cannot be placed in a pool.
    let produced = shard
        .topics
        .iter()
        .filter(|topic| topic.rates.records_in > 0 && !topic.name.starts_with("__"));
    let quiet: Vec<&Topic> = produced.filter(|topic| is_quiet(topic.rates)).collect();
    if shard.busy_percent < BUSY_PERCENT_MIN || quiet.len() > QUIET_TOPICS_MAX {
        return Vec::new();
    }
    quiet
}

fn is_quiet(rates: Rates) -> bool {
    rates.records_in <= QUIET_RECORDS_MAX && rates.bytes() <= QUIET_BYTES_MAX
}
