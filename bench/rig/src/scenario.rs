//! A load test as a TOML file. An unknown key is an error. The doc comments of the keys are written for users, because
//! `broker/docs/reference/scenario-keys.md` is generated from them.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use corelog_protocol::Durability;
use corelog_protocol::batch::Compression;
use serde::{Deserialize, Serialize};

use crate::history::content::HEAD_BYTES;
use crate::history::{Partition, Stream};
use crate::schedule::Plan;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// A one-line title for the report. Required.
    pub title: String,
    /// The purpose of the scenario, which appears in the report.
    #[serde(default)]
    pub about: String,
    /// How long records are sent, including the warm-up. Required.
    // If infinite, which no file may ask for, sending continues until a command stops the run.
    pub seconds: f64,
    /// Records in this initial period are sent and verified, but excluded from the results. The default is 0.
    #[serde(default)]
    pub warm_up_seconds: f64,
    /// When records are sent. Required.
    pub schedule: Plan,
    /// The records and their producers. The section may also be called `messages`.
    #[serde(default, alias = "messages")]
    pub records: Records,
    /// The topics that the run creates.
    #[serde(default)]
    pub topics: Topics,
    /// The consumers. By default, a single consumer reads and verifies every record.
    #[serde(default)]
    pub readers: Readers,
    /// Adds a noisy neighbour, which is not measured itself. It needs a single broker without authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub neighbour: Option<Neighbour>,
    /// The brokers that the bench starts.
    #[serde(default)]
    pub broker: Brokers,
    /// The faults to inject. They must be listed in chronological order, and must not overlap.
    #[serde(default)]
    pub faults: Vec<Fault>,
    /// The noise limits. If the machine exceeds any of them, the report says NOISY.
    #[serde(default)]
    pub bounds: Bounds,
    /// Send times of a replayed trace, in ns.
    #[serde(skip)]
    pub trace: Vec<u64>,
    /// The bytes of [`Records::payload`].
    #[serde(skip)]
    pub payload: Arc<[u8]>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Records {
    /// Length of a record's value.
    pub bytes: usize,
    /// Number of distinct keys per producer, or 0 for records without a key.
    pub keys: u64,
    /// The durability level: `quorum_durable`, `quorum_memory`, `leader_durable` or `leader_memory`. It must not be
    /// `none`, because that level has no acknowledgments to measure.
    #[serde(with = "by_name")]
    pub level: Durability,
    /// Number of producers. They take turns sending, and the order of each producer's records is preserved.
    pub producers: u32,
    /// Number of clients that the producers share. Each client has its own connections. 0 means one client per
    /// producer, up to a limit of 4 or the number of threads, whichever is greater.
    pub connections: u32,
    /// How long the client may wait for more records before it sends a batch.
    pub linger_us: u64,
    /// The sender switches from sleeping to spinning this long before a record is due.
    pub spin_us: u64,
    /// Number of sender threads. An equal number of consumers divide up the partitions and verify them.
    pub threads: u32,
    /// The compression codec: `none`, `gzip`, `snappy`, `lz4` or `zstd`.
    #[serde(with = "by_name")]
    pub compression: Compression,
    /// The source of the values, which by default are random bytes and do not compress.
    /// `{ random_share = 0.5, variants = 1000 }` generates 1,000 different values that are half random bytes and half
    /// zeros. `{ file = "orders.jsonl" }` cuts a file into consecutive values, and starts again at its end, so the file
    /// should hold more records than fit into one batch. The run saves a copy of the file with its results. In every
    /// case, the first 24 bytes of a value identify the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<Payload>,
    /// Settings of the client library: the config fields of Corelog's Rust client or, with the Kafka driver, librdkafka
    /// properties such as `"batch.size" = 65536`. An unknown setting is an error.
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub client: toml::Table,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields, expecting = "`file`, or `random_share` and `variants`")]
pub enum Payload {
    /// The values are consecutive pieces of this file.
    File { file: String },
    /// The run sends `variants` distinct values. The given share of each value is random bytes, and the rest is zeros.
    Mixed { random_share: f64, variants: u32 },
}

/// Serializes a durability level or a compression codec under the name that the client uses.
mod by_name {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(value: &impl Display, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub fn deserialize<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(
        from: D,
    ) -> Result<T, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Topics {
    /// Number of topics.
    pub count: u32,
    /// Partitions of each topic.
    pub partitions: u32,
    /// Size limit of each partition, or 0 for unlimited.
    pub retention_mib: u64,
    /// How long records are retained. The default is unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_seconds: Option<u32>,
    /// The pool of reserved cores that serves the topics. The pool must be defined by the brokers or their layout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Readers {
    /// Replaces the consumer that verifies the records with a consumer group, `{ group = "g", members = 3 }`, or with a
    /// work queue, `{ queue = "q", workers = 3 }`. If a record is delivered more than once, only its first delivery
    /// counts. Queues require Corelog's own protocol.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared: Option<SharedReading>,
    /// Number of consumers that read everything from the beginning, in addition to the verifying consumer.
    pub catch_up: u32,
    /// When the catch-up consumers start.
    pub catch_up_at_seconds: f64,
    /// Number of additional consumers, besides the verifying one. Each tails all partitions for the whole run.
    /// Their bytes and offsets are checked, but their end-to-end latency is not measured. The default is 0.
    #[serde(skip_serializing_if = "is_zero")]
    pub fan_out: u32,
    /// If true, the bench empties the brokers' caches after the run, and a new consumer then reads everything. To do
    /// so, it restarts the brokers that it has started. For other brokers, it can only drop their open files from the
    /// page cache, which empties Kafka's cache but not Corelog's. The reading time includes the client's startup,
    /// whereas the noise check and the CPU time cover only the writing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub backlog: bool,
    /// Processing time that every consumer spends on each record. Once sending has ended, only the backlog consumer
    /// still spends this time. The default is 0.
    #[serde(skip_serializing_if = "is_zero")]
    pub work_us: u32,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// A noisy neighbour on the shards outside the pools. It is excluded from the producers' results, and is not verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Neighbour {
    /// Durable records per second, across all shards.
    pub per_second: u64,
    /// Length of a record's value.
    pub bytes: usize,
    /// The percentage of time during which the neighbour also keeps each shard outside the pools busy with offset
    /// lookups.
    pub busy_percent: u8,
}

/// Readers that share the records, each with its own client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "`group` and `members`, or `queue` and `workers`"
)]
pub enum SharedReading {
    Group {
        group: String,
        members: u32,
    },
    /// The workers accept each record immediately.
    Queue {
        queue: String,
        workers: u32,
    },
}

impl SharedReading {
    pub fn readers(&self) -> u32 {
        match *self {
            Self::Group { members: count, .. } | Self::Queue { workers: count, .. } => count,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Brokers {
    /// Number of brokers. More than 1 starts a cluster on this machine.
    pub count: usize,
    /// Shards per broker. 0 means half of the cores (the load uses the other half), or 1 in a cluster.
    pub shards: usize,
    /// If true, the brokers get a cluster key, and the load uses TLS and logs in as a user with ACL rules.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub secure: bool,
    /// Limits each broker to this many disk writes per second during the run, as a cloud volume would. Needs root.
    /// The default is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_iops: Option<u32>,
    /// Broker settings, as in `corelogd.toml`.
    pub settings: toml::Table,
}

/// A fault to inject into the brokers under load.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// The kind of fault.
    pub what: FaultKind,
    /// When the fault begins.
    pub at_seconds: f64,
    /// Time until the fault is healed. For a join, this is the longest time that the join may go without
    /// making progress.
    pub for_seconds: f64,
    /// The writes per second that a slow disk still allows. Only `slow_disk` takes this key, and requires it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_iops: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// Sends SIGSTOP to all brokers, then SIGCONT.
    Freeze,
    /// Sends SIGSTOP and then SIGCONT to a broker that does not lead the first partition.
    FreezeFollower,
    /// Sends SIGKILL to the first partition's leader, then restarts it.
    Kill,
    /// Adds a new broker, and then rebalances the cluster.
    Join,
    /// Limits one broker's disk to `write_iops`. All disk faults of a run hit the same broker: the one that
    /// leads the first partition when the first of them begins.
    SlowDisk,
    /// Holds back all disk writes of that broker.
    StallDisk,
}

impl FaultKind {
    /// Whether this fault needs only the broker's process id, so that it works on any broker on this machine.
    pub fn is_disk_fault(self) -> bool {
        matches!(self, Self::SlowDisk | Self::StallDisk)
    }

    /// Names the fault in a report.
    pub fn label(self) -> &'static str {
        match self {
            Self::Freeze => "frozen",
            Self::FreezeFollower => "follower frozen",
            Self::Kill => "leader killed",
            Self::Join => "broker joins",
            Self::SlowDisk => "slow disk",
            Self::StallDisk => "disk stalled",
        }
    }
}

/// Noise limits. If the machine exceeds them, the report says NOISY.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Bounds {
    /// CPU time stolen by the hypervisor.
    pub steal_percent: f64,
    /// CPU time of other programs. Unknown if the bench did not start the brokers.
    pub others_percent: f64,
    /// 99th percentile of how late a sleeping thread wakes up. It is ignored if the run itself uses at least a quarter
    /// of the CPUs, because the run may then have caused the delay.
    pub jitter_us: u64,
}

impl Default for Records {
    fn default() -> Self {
        Self {
            bytes: 100,
            keys: 0,
            level: Durability::QuorumDurable,
            producers: 1,
            connections: 0,
            linger_us: 0,
            spin_us: 0,
            threads: 1,
            compression: Compression::None,
            payload: None,
            client: toml::Table::new(),
        }
    }
}

impl Default for Topics {
    fn default() -> Self {
        Self { count: 1, partitions: 1, retention_mib: 0, retention_seconds: None, pool: None }
    }
}

impl Default for Brokers {
    fn default() -> Self {
        Self { count: 1, shards: 0, secure: false, write_iops: None, settings: toml::Table::new() }
    }
}

impl Default for Bounds {
    fn default() -> Self {
        Self { steal_percent: 3.0, others_percent: 10.0, jitter_us: 1_000 }
    }
}

impl Brokers {
    /// The replication factor of the run's topics. It is at most 3, which is the default for a Corelog lane.
    pub fn replicas(&self) -> usize {
        self.count.min(3)
    }
}

impl Records {
    /// The names and values of [`Self::client`].
    pub fn client_settings(&self) -> impl Iterator<Item = (&str, String)> {
        let text =
            |value: &toml::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        self.client.iter().map(move |(name, value)| (name.as_str(), text(value)))
    }

    /// Number of clients.
    pub fn clients(&self) -> u32 {
        match self.connections {
            0 => self.producers.min(self.threads.max(4)),
            wanted => wanted.min(self.producers),
        }
    }
}

impl Scenario {
    /// One broker, one topic, one producer of small records.
    pub fn new(schedule: Plan, seconds: f64) -> Self {
        Self {
            title: String::new(),
            about: String::new(),
            seconds,
            warm_up_seconds: 0.0,
            schedule,
            records: Records::default(),
            topics: Topics::default(),
            readers: Readers::default(),
            neighbour: None,
            broker: Brokers::default(),
            faults: Vec::new(),
            bounds: Bounds::default(),
            trace: Vec::new(),
            payload: Arc::default(),
        }
    }

    /// The streams of all producers. Stream `p * topics + t` goes from producer `p` to topic `t`.
    pub fn streams(&self) -> Vec<Stream> {
        let (keys, level) = (self.records.keys, self.records.level);
        self.streams_with(|_, topic| Stream { topic, keys, level })
    }

    /// Returns the streams of all producers. Use this if the producers differ from each other. `stream` builds the
    /// stream for a given producer and topic.
    pub fn streams_with(&self, stream: impl Fn(u32, u32) -> Stream) -> Vec<Stream> {
        let (producers, topics) = (self.records.producers, self.topics.count);
        (0..producers * topics).map(|at| stream(at / topics, at % topics)).collect()
    }

    pub fn partitions(&self) -> Vec<Partition> {
        let of_topic = |topic| (0..self.topics.partitions).map(move |partition| (topic, partition));
        (0..self.topics.count).flat_map(of_topic).collect()
    }

    /// Whether the run limits any broker's disk, which needs root.
    pub fn limits_disks(&self) -> bool {
        self.broker.write_iops.is_some()
            || self.faults.iter().any(|fault| fault.what.is_disk_fault())
    }

    /// The same scenario, `scale` times as long. Faults last as long as before, except for a slow disk, which is a
    /// phase of the run rather than an event.
    #[must_use]
    pub fn scaled(mut self, scale: f64) -> Self {
        self.seconds *= scale;
        self.warm_up_seconds *= scale.min(1.0);
        self.schedule = self.schedule.scaled(scale);
        self.readers.catch_up_at_seconds *= scale;
        for fault in &mut self.faults {
            fault.at_seconds *= scale;
            if fault.what == FaultKind::SlowDisk {
                fault.for_seconds *= scale;
            }
        }
        self
    }

    /// The same load, adapted for use as one of many short measurements. It has no faults, catch-up readers or backlog.
    ///
    /// # Errors
    /// If the scenario has disk faults, which are the whole point of such a scenario.
    pub fn as_trial(&self, seconds: f64) -> Result<Self> {
        ensure!(
            !self.faults.iter().any(|fault| fault.what.is_disk_fault()),
            "this command cannot inject the scenario's disk faults: use `run`, and `compare` its results"
        );
        let faults = Vec::new();
        let readers = Readers {
            catch_up: 0,
            catch_up_at_seconds: 0.0,
            backlog: false,
            ..self.readers.clone()
        };
        Ok(Self { seconds, warm_up_seconds: seconds * 0.2, faults, readers, ..self.clone() })
    }

    /// Length of one interval in the time series.
    pub fn interval_seconds(&self) -> f64 {
        match self.seconds {
            ..20.0 => 0.25,
            ..600.0 => 1.0,
            seconds => (seconds / 300.0).ceil(),
        }
    }

    /// Validates each setting's range and the constraints between settings. The error names the key.
    pub fn check(&self) -> Result<()> {
        let within = |key: &str, value: f64, low: f64, high: f64| {
            let is_within = (low..=high).contains(&value);
            ensure!(is_within, "`{key}` is {value}: choose a value from {low} to {high}");
            Ok(())
        };
        within("seconds", self.seconds, 0.1, 1e6)?;
        within("warm_up_seconds", self.warm_up_seconds, 0.0, self.seconds * 0.9)?;
        self.schedule.check()?;
        ensure!(self.records.level.is_acknowledged(), "`records.level` must not be `none`");
        within("records.bytes", self.records.bytes as f64, HEAD_BYTES as f64, 900_000.0)?;
        within("records.producers", self.records.producers.into(), 1.0, 10_000.0)?;
        within("records.connections", self.records.connections.into(), 0.0, 1_000.0)?;
        within("records.threads", self.records.threads.into(), 1.0, 256.0)?;
        ensure!(
            self.records.threads <= self.records.clients(),
            "each of `records.threads` needs a client: raise `records.producers` or `records.connections`"
        );
        within("records.keys", self.records.keys as f64, 0.0, 1e6)?;
        within("topics.count", self.topics.count.into(), 1.0, 100_000.0)?;
        within("topics.partitions", self.topics.partitions.into(), 1.0, 10_000.0)?;
        within("readers.catch_up", self.readers.catch_up.into(), 0.0, 16.0)?;
        within("readers.catch_up_at_seconds", self.readers.catch_up_at_seconds, 0.0, self.seconds)?;
        within("readers.fan_out", self.readers.fan_out.into(), 0.0, 1_000.0)?;
        if let Some(shared) = &self.readers.shared {
            within("readers.shared", shared.readers().into(), 1.0, 1_000.0)?;
            ensure!(
                self.topics.count == 1 || matches!(shared, SharedReading::Group { .. }),
                "a queue in `readers.shared` has one topic: set `topics.count` to 1"
            );
        }
        within("broker.count", self.broker.count as f64, 1.0, 9.0)?;
        let streams = u64::from(self.records.producers) * u64::from(self.topics.count);
        within("records.producers x topics.count", streams as f64, 1.0, f64::from(1 << 24))?;

        // The kernel's lowest limit is 2.
        if let Some(iops) = self.broker.write_iops {
            within("broker.write_iops", iops.into(), 2.0, 1e7)?;
        }

        // A run injects one fault at a time.
        let mut previous_end = 0.0;
        for fault in &self.faults {
            within("faults.at_seconds", fault.at_seconds, 0.0, self.seconds)?;
            within("faults.for_seconds", fault.for_seconds, 0.01, self.seconds)?;
            ensure!(
                fault.at_seconds >= previous_end,
                "`faults` must be in order, and must not overlap: one begins at {} s, and the one before it ends at {previous_end} s",
                fault.at_seconds
            );
            previous_end = fault.at_seconds + fault.for_seconds;
            ensure!(
                !matches!(fault.what, FaultKind::FreezeFollower | FaultKind::Join)
                    || self.broker.count > 1,
                "`faults` need a cluster: set `broker.count` to 3"
            );
            match (fault.what, fault.write_iops) {
                (FaultKind::SlowDisk, Some(iops)) => {
                    let iops_max = self.broker.write_iops.map_or(1e7, f64::from);
                    within("faults.write_iops", iops.into(), 2.0, iops_max)?;
                }
                (FaultKind::SlowDisk, None) => {
                    bail!("the fault `slow_disk` needs `write_iops`, such as `write_iops = 50`")
                }
                (_, Some(_)) => bail!("only the fault `slow_disk` takes `write_iops`"),
                (_, None) => {}
            }
        }
        let kills = self.faults.iter().any(|fault| fault.what == FaultKind::Kill);
        if let Some(neighbour) = self.neighbour {
            within("neighbour.bytes", neighbour.bytes as f64, 0.0, 900_000.0)?;
            within("neighbour.busy_percent", neighbour.busy_percent.into(), 0.0, 100.0)?;
            ensure!(
                self.broker.count == 1 && !self.broker.secure && !kills && !self.readers.backlog,
                "a `neighbour` needs a single broker without `broker.secure`, and neither a kill nor `readers.backlog`"
            );
        }
        let survives = self.records.level == Durability::QuorumDurable
            || (self.broker.count == 1 && self.records.level == Durability::LeaderDurable);
        if kills && !survives {
            bail!(
                "`faults` kill a broker, and `records.level` need not survive that: losses would prove nothing"
            );
        }
        let expires = self.topics.retention_mib > 0 || self.topics.retention_seconds.is_some();
        if expires && (self.readers.catch_up > 0 || self.readers.backlog) {
            bail!(
                "`readers.catch_up` and `readers.backlog` read from the beginning, which the \
                 retention in `topics` removes"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scaled_scenario_has_its_spike_and_its_faults_at_the_same_share_of_its_time() {
        let text = "title = 't'\nseconds = 100\n[schedule]\nkind = 'spike'\nper_second = 10\ntimes = 20\n\
                    at_seconds = 20\nfor_seconds = 60\n[[faults]]\nwhat = 'freeze'\nat_seconds = 50\nfor_seconds = 1\n";
        let scaled = toml::from_str::<Scenario>(text).unwrap().scaled(0.1);
        assert_eq!(scaled.seconds, 10.0);
        let expected = Plan::Spike {
            per_second: 10.0,
            times: 20.0,
            at_seconds: 2.0,
            for_seconds: 6.0,
            every_seconds: None,
        };
        assert_eq!(scaled.schedule, expected);
        assert_eq!((scaled.faults[0].at_seconds, scaled.faults[0].for_seconds), (5.0, 1.0));
    }
}
