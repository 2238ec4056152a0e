//! The driver for NATS JetStream, which uses the `async-nats` crate. A partition is a stream with one subject. The
//! stream's sequence numbers are contiguous, and serve as offsets. The client is async, and runs on a single-threaded
//! runtime.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::{self, Context, stream};
use async_nats::{Client, HeaderMap};
use corelog_rig::drivers::{
    About, Acknowledged, Deliveries, Delivery, Driver, Failure, Outgoing, Producer, Reader, Record,
    TopicPlan,
};
use corelog_rig::history::Partition;
use corelog_rig::mailbox::Mailbox;
use corelog_rig::scenario::Scenario;
use futures_lite::StreamExt;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::{Receiver, UnboundedReceiver, UnboundedSender, channel, unbounded_channel};

use super::order::Order;

const KEY: &str = "key";

/// How long to wait for an acknowledgment. The library's default is 5 s, whereas the other drivers wait this long.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Number of records that the reader's tasks prefetch.
const READY_MAX: usize = 10_000;

pub struct Nats {
    runtime: Arc<Runtime>,
    client: Client,
    address: SocketAddr,
    replicas: usize,
    /// The streams that this driver has created.
    created: Mailbox<String>,
}

impl Nats {
    pub fn connect(address: SocketAddr, scenario: &Scenario) -> Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let client = runtime.block_on(async_nats::connect(address.to_string()))?;
        let (replicas, created) = (scenario.broker.replicas(), Mailbox::default());
        Ok(Self { runtime: Arc::new(runtime), client, address, replicas, created })
    }

    /// Opens a new connection.
    fn context(&self) -> Result<Context> {
        let client = self.runtime.block_on(async_nats::connect(self.address.to_string()));
        let _within = self.runtime.enter();
        let mut context = jetstream::new(client?);
        context.set_timeout(TIMEOUT);
        Ok(context)
    }
}

impl Driver for Nats {
    fn about(&self) -> About {
        About {
            name: "nats jetstream".into(),
            version: self.client.server_info().version,
            ack: format!(
                "stored by a file stream with replication factor {}, and fsynced only if the servers \
                 have `sync_interval: always`",
                self.replicas
            ),
        }
    }

    fn make_topics(&self, plan: &TopicPlan) -> Result<()> {
        let _within = self.runtime.enter();
        let context = jetstream::new(self.client.clone());
        for (topic, partition) in plan.partitions() {
            let name = plan.stream(topic, partition);
            let config = stream::Config {
                name: name.clone(),
                subjects: vec![name.clone()],
                num_replicas: self.replicas,
                max_bytes: plan.retention_bytes.map_or(-1, |bytes| bytes as i64),
                max_age: std::time::Duration::from_millis(plan.retention_ms.unwrap_or(0)),
                storage: stream::StorageType::File,
                ..stream::Config::default()
            };
            self.runtime.block_on(context.create_stream(config))?;
            self.created.push(name);
        }
        Ok(())
    }

    fn delete_topics(&self) -> Result<()> {
        let mut names = Vec::new();
        self.created.take(&mut names);
        let context = self.context()?;
        for name in names {
            self.runtime.block_on(context.delete_stream(name))?;
        }
        Ok(())
    }

    fn producer(&self, plan: &TopicPlan, deliveries: Arc<Deliveries>) -> Result<Box<dyn Producer>> {
        let context = self.context()?;
        let (orders, received) = unbounded_channel();
        self.runtime.spawn(publish(context, received, deliveries));
        Ok(Box::new(Line { plan: plan.clone(), orders, _runtime: Arc::clone(&self.runtime) }))
    }

    fn reader(&self, plan: &TopicPlan, partitions: &[Partition]) -> Result<Box<dyn Reader>> {
        let context = self.context()?;
        let (sender, ready) = channel(READY_MAX);
        for &(topic, partition) in partitions {
            let name = plan.stream(topic, partition);
            let mut messages = self.runtime.block_on(async {
                let stream = context.get_stream(name).await?;
                let consumer = stream.create_consumer(pull::OrderedConfig::default()).await?;
                anyhow::Ok(consumer.messages().await?)
            })?;
            let sender = sender.clone();
            self.runtime.spawn(async move {
                while let Some(Ok(message)) = messages.next().await {
                    let Ok(sequence) = message.info().map(|info| info.stream_sequence) else {
                        return;
                    };
                    let key = message.headers.as_ref().and_then(|headers| headers.get(KEY));
                    let key = key.map(|key| unhex(key.as_str()));
                    let value = message.payload.to_vec();
                    let got = Got { topic, partition, offset: sequence - 1, key, value };
                    if sender.send(got).await.is_err() {
                        return;
                    }
                }
            });
        }
        Ok(Box::new(Tail { runtime: Arc::clone(&self.runtime), ready }))
    }
}

struct Line {
    plan: TopicPlan,
    orders: UnboundedSender<Order>,
    _runtime: Arc<Runtime>,
}

impl Producer for Line {
    fn send(&mut self, outgoing: &Outgoing<'_>) -> Result<(), Failure> {
        self.orders.send(Order::new(outgoing, &self.plan)).map_err(|_| Order::disconnected())
    }
}

async fn publish(
    context: Context,
    mut orders: UnboundedReceiver<Order>,
    deliveries: Arc<Deliveries>,
) {
    while let Some(order) = orders.recv().await {
        let sent = match order.key {
            None => context.publish(order.stream, order.value.into()).await,
            Some(key) => {
                let mut headers = HeaderMap::new();
                headers.insert(KEY, hex(&key));
                context.publish_with_headers(order.stream, headers, order.value.into()).await
            }
        };
        let (deliveries, first, partition) = (Arc::clone(&deliveries), order.id, order.partition);
        tokio::spawn(async move {
            let acknowledged = match sent {
                Ok(ack) => ack.await.map_err(|error| error.to_string()),
                Err(error) => Err(error.to_string()),
            };
            let at = deliveries.clock.now();
            let result = match acknowledged {
                Ok(ack) => {
                    let offset = Some(ack.sequence.saturating_sub(1));
                    Ok(Acknowledged { partition, offset, core: 0, stages: None })
                }
                Err(text) => Err(Failure { definite: false, text: text.into() }),
            };
            deliveries.push(Delivery { first, count: 1, at, result });
        });
    }
}

struct Got {
    topic: u32,
    partition: u32,
    offset: u64,
    key: Option<Vec<u8>>,
    value: Vec<u8>,
}

struct Tail {
    runtime: Arc<Runtime>,
    ready: Receiver<Got>,
}

impl Reader for Tail {
    fn poll(&mut self, timeout: Duration, take: &mut dyn FnMut(Record<'_>)) -> Result<()> {
        let ready = &mut self.ready;
        let first =
            self.runtime.block_on(async { tokio::time::timeout(timeout, ready.recv()).await });
        let mut next = match first {
            Ok(None) => bail!("all readers of streams have ended"),
            Ok(got) => got,
            Err(_) => None,
        };
        while let Some(Got { topic, partition, offset, key, value }) = next {
            take(Record { topic, partition, offset, key: key.as_deref(), value: Some(&value) });
            next = self.ready.try_recv().ok();
        }
        Ok(())
    }
}

/// Hex-encodes bytes, because headers must be text.
fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let digit = |at: usize| text.get(at..at + 2).and_then(|pair| u8::from_str_radix(pair, 16).ok());
    (0..text.len()).step_by(2).filter_map(digit).collect()
}
