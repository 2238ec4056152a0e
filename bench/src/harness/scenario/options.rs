//! Command-line options for the most common scenario keys, so that a first load test needs no file.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytesize::ByteSize;
use clap::Args;
use corelog_protocol::Durability;
use corelog_protocol::batch::Compression;
use corelog_rig::history::content::HEAD_BYTES;
use corelog_rig::report::{thousands, with_two_digits};
use corelog_rig::scenario::{Payload, Scenario};
use corelog_rig::schedule::Plan;

use super::read::{load_payload, read_with_pace};

const PER_SECOND_DEFAULT: f64 = 1_000.0;
const SECONDS_DEFAULT: f64 = 30.0;
const WARM_UP_SECONDS_MAX: f64 = 3.0;

// No option has a clap default, because an absent option must leave a named scenario's key unchanged.
#[derive(Args, Default, PartialEq)]
#[command(next_help_heading = "Load")]
pub struct LoadOptions {
    /// Records per second across all producers, evenly spaced (default: 1000)
    #[arg(long, value_name = "N", value_parser = corelog_admin::units::decimal)]
    rate: Option<f64>,
    /// Keep this many records in flight instead of sending at a fixed rate. This measures throughput, but not latency
    #[arg(long, value_name = "N", conflicts_with = "rate")]
    in_flight: Option<u32>,
    /// Length of a record's value, such as 200 or 1KiB (default: 100)
    #[arg(long, value_parser = corelog_admin::units::size)]
    size: Option<ByteSize>,
    /// Fill the values from this file, after a 24-byte id. --size then defaults to the file's mean line length, or to
    /// the file's total size if it is binary
    #[arg(long, value_name = "FILE")]
    payload: Option<String>,
    /// none, gzip, snappy, lz4 or zstd. Random values do not compress, so add --payload (default: none)
    #[arg(long, value_name = "CODEC")]
    compression: Option<Compression>,
    /// A client library setting, such as batch_bytes_max=65536, or batch.size=65536 with --driver kafka. May be
    /// repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    client: Vec<(String, String)>,
    /// How long to send, including the warm-up, such as 10s or 5m (default: 30s)
    #[arg(long, value_name = "TIME", value_parser = corelog_admin::units::span)]
    duration: Option<Duration>,
    /// Initial part of the duration that is excluded from the results (default: a tenth, at most 3s)
    #[arg(long, value_name = "TIME", value_parser = corelog_admin::units::span)]
    warm_up: Option<Duration>,
    /// Topics to create (default: 1)
    #[arg(long, value_name = "N")]
    topics: Option<u32>,
    /// Partitions per topic (default: 1)
    #[arg(long, value_name = "N")]
    partitions: Option<u32>,
    /// Create the topics in this pool of reserved cores. The brokers or their layout must define the pool
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Producers, which share up to 4 clients (default: 1)
    #[arg(long, value_name = "N")]
    producers: Option<u32>,
    /// Sender threads, each with at least one producer. An equal number of consumers divide up the partitions (default:
    /// 1)
    #[arg(long, value_name = "N")]
    threads: Option<u32>,
    /// Distinct keys per producer (default: records have no key)
    #[arg(long, value_name = "N")]
    keys: Option<u64>,
    /// Consumers that each read every record (default: 1)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    consumers: Option<u32>,
    /// Time that a consumer spends on each record, such as 2ms (default: 0s)
    #[arg(long, value_name = "TIME", value_parser = corelog_admin::units::span)]
    consumer_work: Option<Duration>,
    /// quorum_durable, quorum_memory, leader_durable or leader_memory (default: quorum_durable)
    #[arg(long, value_name = "LEVEL")]
    durability: Option<Durability>,
    /// How long a client may wait to fill a batch, such as 5ms (default: 0s)
    #[arg(long, value_name = "TIME", value_parser = corelog_admin::units::span)]
    linger: Option<Duration>,
    /// Brokers to start on this machine. For a running Kafka or NATS: the replication factor, at most 3 (default: 1)
    #[arg(long, value_name = "N")]
    brokers: Option<usize>,
    /// Limit each broker to this many disk writes per second, as a cloud volume does. Needs root (default: no limit)
    #[arg(long, value_name = "N")]
    write_iops: Option<u32>,
}

impl LoadOptions {
    /// Returns the named or default scenario, with these options overriding its keys. The caller must validate it.
    pub fn scenario(&self, name: Option<&str>) -> Result<Scenario> {
        let has_pace = self.rate.is_some() || self.in_flight.is_some();
        self.applied_to(name.map(|name| read_with_pace(name, has_pace)).transpose()?)
    }

    /// Builds and validates the scenario for the first trial of a rate search.
    pub fn trial(
        &self,
        name: Option<&str>,
        per_second: f64,
        default_seconds: f64,
    ) -> Result<Scenario> {
        ensure!(
            self.rate.is_none() && self.in_flight.is_none(),
            "`sweep` chooses the rates: bound them with --from and --to"
        );
        let scenario = self.applied_to(name.map(|name| read_with_pace(name, true)).transpose()?)?;
        let mut trial =
            scenario.as_trial(self.duration.map_or(default_seconds, |time| time.as_secs_f64()))?;
        replace(&mut trial.warm_up_seconds, self.warm_up.map(|time| time.as_secs_f64()));

        trial = at_rate(&trial, per_second);
        trial.title = title(&trial, "at rising rates");
        trial.check()?;
        Ok(trial)
    }

    fn applied_to(&self, named: Option<Scenario>) -> Result<Scenario> {
        let seconds = self.duration.map(|duration| duration.as_secs_f64());
        let mut scenario = match (named, seconds) {
            (Some(named), _) if *self == Self::default() => return Ok(named),
            (Some(named), None) => named,
            // Spikes and faults are scaled with the duration.
            (Some(named), Some(seconds)) => {
                let scale = seconds / named.seconds;
                Scenario { seconds, ..named.scaled(scale) }
            }
            (None, seconds) => default_scenario(seconds.unwrap_or(SECONDS_DEFAULT)),
        };
        self.replace_keys(&mut scenario);

        // A mixed payload depends on the size, so regenerate it. A named scenario's payload file was already loaded
        // with the scenario.
        if self.payload.is_some() || matches!(scenario.records.payload, Some(Payload::Mixed { .. }))
        {
            load_payload(&mut scenario, |file| Ok(std::fs::read(file)?))?;
        }
        if self.payload.is_some() && self.size.is_none() {
            ensure!(
                !corelog_protocol::text_file::is_utf16(&scenario.payload),
                "the payload is UTF-16 text: save it as UTF-8, or send its bytes unchanged with a --size"
            );
            // Text in any single-byte encoding has lines, and a zero byte marks a binary file.
            let lines_by = |end| scenario.payload.split_inclusive(|byte| *byte == end).count();
            let lines = lines_by(if scenario.payload.contains(&b'\n') { b'\n' } else { b'\r' });
            let lines = if scenario.payload.contains(&0) { 1 } else { lines };
            scenario.records.bytes = (scenario.payload.len() / lines).max(HEAD_BYTES);
        }
        ensure!(
            self.payload.is_none() || scenario.records.bytes > HEAD_BYTES,
            "the first {HEAD_BYTES} bytes of a value identify it, which leaves none for --payload: \
             give a larger --size"
        );

        // A named scenario's title and description no longer match the load.
        scenario.title = title(&scenario, &pace(&scenario.schedule));
        scenario.about.clear();
        Ok(scenario)
    }

    fn replace_keys(&self, scenario: &mut Scenario) {
        let Scenario { schedule, warm_up_seconds, records, topics, readers, broker, .. } = scenario;
        replace(schedule, self.rate.map(|per_second| Plan::Constant { per_second }));
        replace(schedule, self.in_flight.map(|in_flight| Plan::Closed { in_flight }));
        replace(warm_up_seconds, self.warm_up.map(|time| time.as_secs_f64()));

        replace(&mut records.bytes, self.size.map(|size| size.as_u64() as usize));
        replace(
            &mut records.payload,
            self.payload.clone().map(|file| Some(Payload::File { file })),
        );
        replace(&mut records.compression, self.compression);
        records
            .client
            .extend(self.client.iter().map(|(name, value)| (name.clone(), value.as_str().into())));
        replace(&mut records.threads, self.threads);
        records.producers = records.producers.max(records.threads);
        if records.connections > 0 {
            records.connections = records.connections.max(records.threads);
        }
        replace(&mut records.producers, self.producers);
        replace(&mut records.keys, self.keys);
        replace(&mut records.level, self.durability);
        replace(&mut records.linger_us, self.linger.map(|time| time.as_micros() as u64));

        replace(&mut topics.count, self.topics);
        replace(&mut topics.partitions, self.partitions);
        replace(&mut topics.pool, self.pool.clone().map(Some));
        // The verifying consumer always exists.
        replace(&mut readers.fan_out, self.consumers.map(|consumers| consumers - 1));
        replace(
            &mut readers.work_us,
            self.consumer_work.map(|time| time.as_micros().try_into().unwrap_or(u32::MAX)),
        );
        replace(&mut broker.count, self.brokers);
        replace(&mut broker.write_iops, self.write_iops.map(Some));
    }
}

/// The same load at a steady rate. Random arrivals stay random.
pub fn at_rate(scenario: &Scenario, per_second: f64) -> Scenario {
    let schedule = match scenario.schedule {
        Plan::Poisson { .. } => Plan::Poisson { per_second },
        _ => Plan::Constant { per_second },
    };
    Scenario { schedule, ..scenario.clone() }
}

pub fn parse_pair(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn replace<T>(key: &mut T, option: Option<T>) {
    if let Some(value) = option {
        *key = value;
    }
}

fn default_scenario(seconds: f64) -> Scenario {
    let warm_up_seconds = (seconds / 10.0).min(WARM_UP_SECONDS_MAX);
    let schedule = Plan::Constant { per_second: PER_SECOND_DEFAULT };
    Scenario { warm_up_seconds, ..Scenario::new(schedule, seconds) }
}

fn pace(schedule: &Plan) -> String {
    match *schedule {
        Plan::Constant { per_second } | Plan::Poisson { per_second } => {
            let is_whole = per_second.fract() == 0.0;
            let rate = if is_whole { thousands(per_second) } else { with_two_digits(per_second) };
            format!("{rate} per second")
        }
        Plan::Closed { in_flight } => format!("{} in flight", thousands(in_flight.into())),
        Plan::Step { .. } | Plan::Spike { .. } | Plan::Trace { .. } => "at a changing rate".into(),
    }
}

fn title(scenario: &Scenario, pace: &str) -> String {
    let partitions = match u64::from(scenario.topics.count) * u64::from(scenario.topics.partitions)
    {
        1 => "1 partition".into(),
        count => format!("{} partitions", thousands(count as f64)),
    };
    let bytes = thousands(scenario.records.bytes as f64);
    let source = match scenario.records.payload {
        Some(Payload::File { .. }) => " from a file",
        Some(Payload::Mixed { .. }) | None => "",
    };
    let codec = match scenario.records.compression {
        Compression::None => String::new(),
        codec => format!(" with {codec}"),
    };
    format!("Records of {bytes} bytes{source}{codec}, {pace}, to {partitions}")
}
