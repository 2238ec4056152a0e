//! The driver for Redis Streams, which uses the `redis` crate. A partition is a stream. Commands are pipelined: each
//! pipeline contains everything that arrived while the previous one was in flight.

use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use corelog_rig::drivers::{
    About, Acknowledged, Deliveries, Delivery, Driver, Failure, Outgoing, Producer, Reader, Record,
    TopicPlan,
};
use corelog_rig::history::Partition;
use redis::streams::StreamReadReply;
use redis::{Client, Connection, RedisResult, Value};

use super::order::Order;

/// Maximum number of commands in one pipeline.
const PIPELINE_MAX: usize = 512;
const READ_MAX: usize = 1_000;

pub struct Redis {
    client: Client,
    version: String,
    ack: String,
    /// The streams of the run. Redis creates a stream when its first record arrives.
    streams: Mutex<Vec<String>>,
}

impl Redis {
    pub fn connect(address: SocketAddr) -> Result<Self> {
        let client = Client::open(format!("redis://{address}"))?;
        let mut connection = client.get_connection()?;
        let info: String = redis::cmd("INFO").arg("server").query(&mut connection)?;
        let version = info.lines().find_map(|line| line.strip_prefix("redis_version:"));
        let version = version.unwrap_or("unknown").trim().to_owned();
        let ack = durability(&mut connection)?;
        Ok(Self { client, version, ack, streams: Mutex::default() })
    }
}

/// Reads a server setting. Returns an empty string if there is no setting with this name.
pub fn setting(connection: &mut Connection, name: &str) -> RedisResult<String> {
    let pair: Vec<String> = redis::cmd("CONFIG").arg("GET").arg(name).query(connection)?;
    Ok(pair.into_iter().nth(1).unwrap_or_default())
}

/// Describes how durable an acknowledged record is, given the server's settings.
fn durability(connection: &mut Connection) -> RedisResult<String> {
    let (appends, flushes) =
        (setting(connection, "appendonly")?, setting(connection, "appendfsync")?);
    Ok(match (appends.as_str(), flushes.as_str()) {
        ("yes", "always") => "appended to the file and flushed (fsync) before the reply (appendfsync always)".into(),
        ("yes", "everysec") => {
            "in the page cache; flushed once a second (appendfsync everysec), so a power cut loses a second".into()
        }
        ("yes", other) => format!("in the page cache; flushed when the kernel likes (appendfsync {other})"),
        _ => "in the memory of the server; nothing is written (appendonly no)".into(),
    })
}

impl Driver for Redis {
    fn about(&self) -> About {
        About { name: "redis streams".into(), version: self.version.clone(), ack: self.ack.clone() }
    }

    fn make_topics(&self, plan: &TopicPlan) -> Result<()> {
        ensure!(
            plan.retention_bytes.or(plan.retention_ms).is_none(),
            "`topics` has a retention, and the driver for Redis trims no streams"
        );
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        for topic in 0..plan.count {
            streams.extend((0..plan.partitions).map(|partition| plan.stream(topic, partition)));
        }
        Ok(())
    }

    fn delete_topics(&self) -> Result<()> {
        let mut connection = self.client.get_connection()?;
        let streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        for names in streams.chunks(PIPELINE_MAX) {
            redis::cmd("DEL").arg(names).exec(&mut connection)?;
        }
        Ok(())
    }

    fn producer(&self, plan: &TopicPlan, deliveries: Arc<Deliveries>) -> Result<Box<dyn Producer>> {
        let connection = self.client.get_connection()?;
        let (sender, orders) = channel();
        std::thread::spawn(move || pipelines(connection, &orders, &deliveries));
        Ok(Box::new(Line { plan: plan.clone(), orders: sender }))
    }

    fn reader(&self, plan: &TopicPlan, partitions: &[Partition]) -> Result<Box<dyn Reader>> {
        let places = partitions.to_vec();
        let keys =
            places.iter().map(|(topic, partition)| plan.stream(*topic, *partition)).collect();
        let connection = self.client.get_connection()?;
        let (last, offsets) = (vec!["0".into(); places.len()], vec![0; places.len()]);
        Ok(Box::new(Tail { connection, places, keys, last, offsets }))
    }
}

struct Line {
    plan: TopicPlan,
    orders: Sender<Order>,
}

impl Producer for Line {
    fn send(&mut self, outgoing: &Outgoing<'_>) -> Result<(), Failure> {
        self.orders.send(Order::new(outgoing, &self.plan)).map_err(|_| Order::disconnected())
    }
}

/// Sends until the producer is dropped. If the connection breaks, the outcome of records in flight is unknown.
fn pipelines(mut connection: Connection, orders: &Receiver<Order>, deliveries: &Deliveries) {
    while let Ok(first) = orders.recv() {
        let mut batch = vec![first];
        batch.extend(orders.try_iter().take(PIPELINE_MAX - 1));
        let mut pipe = redis::pipe();
        for order in &batch {
            let add = pipe.cmd("XADD").arg(&order.stream).arg("*").arg("v").arg(&order.value);
            if let Some(key) = &order.key {
                add.arg("k").arg(key);
            }
        }
        let answers: RedisResult<Vec<String>> = pipe.query(&mut connection);
        let at = deliveries.clock.now();
        let failed = answers.err().map(|error| error.to_string());
        for order in batch {
            let result = match &failed {
                None => {
                    let partition = order.partition;
                    Ok(Acknowledged { partition, offset: None, core: 0, stages: None })
                }
                Some(text) => Err(Failure { definite: false, text: text.as_str().into() }),
            };
            deliveries.push(Delivery { first: order.id, count: 1, at, result });
        }
        if failed.is_some() {
            break;
        }
    }
    // Once the connection is broken, fail every record that is submitted afterwards.
    while let Ok(order) = orders.recv() {
        let result = Err(Order::disconnected());
        let at = deliveries.clock.now();
        deliveries.push(Delivery { first: order.id, count: 1, at, result });
    }
}

struct Tail {
    connection: Connection,
    places: Vec<(u32, u32)>,
    keys: Vec<String>,
    /// Last id of each stream.
    last: Vec<String>,
    /// Next offset of each stream. Ids are not contiguous, so we count entries instead.
    offsets: Vec<u64>,
}

impl Reader for Tail {
    fn poll(&mut self, timeout: Duration, take: &mut dyn FnMut(Record<'_>)) -> Result<()> {
        let mut read = redis::cmd("XREAD");
        read.arg("COUNT").arg(READ_MAX).arg("BLOCK").arg(timeout.as_millis().max(1) as u64);
        read.arg("STREAMS").arg(&self.keys).arg(&self.last);
        let reply: Option<StreamReadReply> = read.query(&mut self.connection)?;
        for stream in reply.map(|reply| reply.keys).unwrap_or_default() {
            let Some(at) = self.keys.iter().position(|key| *key == stream.key) else { continue };
            let (topic, partition) = self.places[at];
            for entry in &stream.ids {
                let field = |name: &str| match entry.map.get(name) {
                    Some(Value::BulkString(bytes)) => Some(&bytes[..]),
                    _ => None,
                };
                let (key, value) = (field("k"), field("v"));
                take(Record { topic, partition, offset: self.offsets[at], key, value });
                self.offsets[at] += 1;
            }
            if let Some(entry) = stream.ids.last() {
                self.last[at].clone_from(&entry.id);
            }
        }
        Ok(())
    }
}
