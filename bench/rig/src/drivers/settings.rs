//! Applies a scenario's settings to Corelog's client. Each setting is named after its field in the client crate.

use std::fmt::Display;
use std::str::FromStr;

use anyhow::{Context, Result, anyhow, bail};
use corelog::engine::Config;
use corelog::{ConsumerConfig, Isolation, Partitioner};

use crate::scenario::Records;

const NAMES: &str = "batch_bytes_max, delivery_nanos_max, gather_nanos, memory_bytes_max, objective_nanos, \
    partitioner, window_batches, window_bytes; for consumers ahead_bytes_max, bytes_min, isolation, \
    partition_bytes_max, rack, wait_ms_max; for both frame_bytes_max, reconnect_nanos_max, \
    reconnect_nanos_min, request_nanos_max, silence_nanos_max, suspect_nanos, topic_nanos_max";

/// Updates the client config, and returns the consumer config.
pub fn apply(records: &Records, client: &mut Config) -> Result<ConsumerConfig> {
    client.producer.linger_nanos = records.linger_us * 1_000;
    client.producer.compression = records.compression;

    let mut consumer = ConsumerConfig::default();
    for (name, value) in records.client_settings() {
        set(client, &mut consumer, name, &value)
            .with_context(|| format!("client setting `{name}`"))?;
    }
    Ok(consumer)
}

fn set(client: &mut Config, consumer: &mut ConsumerConfig, name: &str, value: &str) -> Result<()> {
    let producer = &mut client.producer;
    match (name, value) {
        ("batch_bytes_max", _) => producer.batch_bytes_max = parse(value)?,
        ("delivery_nanos_max", _) => producer.delivery_nanos_max = parse(value)?,
        ("gather_nanos", _) => producer.gather_nanos = parse(value)?,
        ("memory_bytes_max", _) => producer.memory_bytes_max = parse(value)?,
        ("window_batches", _) => producer.window_batches = parse(value)?,
        ("window_bytes", _) => producer.window_bytes = parse(value)?,
        ("ahead_bytes_max", _) => consumer.ahead_bytes_max = parse(value)?,
        ("bytes_min", _) => consumer.bytes_min = parse(value)?,
        ("partition_bytes_max", _) => consumer.partition_bytes_max = parse(value)?,
        ("wait_ms_max", _) => consumer.wait_ms_max = parse(value)?,
        ("frame_bytes_max", _) => client.frame_bytes_max = parse(value)?,
        ("reconnect_nanos_max", _) => client.reconnect_nanos_max = parse(value)?,
        ("reconnect_nanos_min", _) => client.reconnect_nanos_min = parse(value)?,
        ("request_nanos_max", _) => client.request_nanos_max = parse(value)?,
        ("silence_nanos_max", _) => client.silence_nanos_max = parse(value)?,
        ("suspect_nanos", _) => client.suspect_nanos = parse(value)?,
        ("topic_nanos_max", _) => client.topic_nanos_max = parse(value)?,
        ("objective_nanos", _) => producer.objective_nanos = Some(parse(value)?),
        ("rack", _) => consumer.rack = Some(value.into()),
        ("partitioner", "sticky") => producer.partitioner = Partitioner::Sticky,
        ("partitioner", "round_robin") => producer.partitioner = Partitioner::RoundRobin,
        ("partitioner", _) => bail!("choose sticky or round_robin"),
        ("isolation", "read_committed") => consumer.isolation = Isolation::ReadCommitted,
        ("isolation", "read_uncommitted") => consumer.isolation = Isolation::ReadUncommitted,
        ("isolation", _) => bail!("choose read_committed or read_uncommitted"),
        _ => bail!(
            "Corelog's client takes {NAMES}. Durability, linger and compression have options of their own. \
             Kafka's settings need --driver kafka"
        ),
    }
    Ok(())
}

fn parse<T: FromStr<Err: Display>>(value: &str) -> Result<T> {
    value.parse().map_err(|error| anyhow!("`{value}`: {error}"))
}
