//! A NATS JetStream stream with work queue retention, through the crate `async-nats`. A worker sends its acceptances and
//! its next pull together, and the server confirms each acceptance.
//!
//! The server must run with `sync_interval: always`. A client cannot check that. Even then the server writes the state of a
//! consumer in the background. It deletes each accepted job, whereas Corelog and Redis keep theirs.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use async_nats::jetstream::{self, AckKind, Context, stream};
use async_nats::{Client, Subject, Subscriber};
use futures_lite::StreamExt;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::VALUE_BYTES;
use super::async_driver::{ANSWER_WAIT, connection_runtime};
use super::rate::{Backlog, LEASES_MAX, Load, Worker, queue_name};

const CONSUMER: &str = "rate";
/// Jobs that wait at the start of a measurement. The server flushes each one, so adding them is slow.
const BACKLOG_JOBS: u64 = 20_000;
/// Jobs that are published before their acknowledgments are awaited.
const FILL_JOBS: u64 = 500;

/// A stream of jobs. It is deleted when dropped.
pub struct WorkQueue {
    address: SocketAddr,
    context: Context,
    stream: stream::Stream,
    runtime: Runtime,
}

struct Puller {
    client: Client,
    consumer: PullConsumer,
    inbox: Subject,
    /// Jobs and confirmations.
    replies: Subscriber,
    /// Reply subjects of the jobs whose acceptance is not sent yet.
    accepted: Vec<Subject>,
    runtime: Runtime,
}

impl WorkQueue {
    /// # Errors
    /// The server cannot be reached, or runs without JetStream.
    pub fn create(address: SocketAddr) -> Result<Self> {
        let runtime = connection_runtime()?;
        let (context, stream) = runtime
            .block_on(async {
                let context = jetstream::new(async_nats::connect(address.to_string()).await?);
                let config = stream::Config {
                    name: queue_name(),
                    retention: stream::RetentionPolicy::WorkQueue,
                    storage: stream::StorageType::File,
                    ..stream::Config::default()
                };
                let stream = context.create_stream(config).await?;
                let config = pull::Config {
                    durable_name: Some(CONSUMER.into()),
                    ack_policy: AckPolicy::Explicit,
                    max_ack_pending: 2 * i64::from(LEASES_MAX),
                    ..pull::Config::default()
                };
                stream.create_consumer(config).await?;
                anyhow::Ok((context, stream))
            })
            .with_context(|| format!("cannot create a stream on NATS at {address}"))?;
        Ok(Self { address, context, stream, runtime })
    }

    async fn refill(&self) -> Result<()> {
        let subject = Subject::from(queue_name());
        let waiting = self.stream.get_info().await?.state.messages;
        for first in (waiting..BACKLOG_JOBS).step_by(FILL_JOBS as usize) {
            let mut acks = Vec::new();
            for _ in first..BACKLOG_JOBS.min(first + FILL_JOBS) {
                acks.push(
                    self.context.publish(subject.clone(), vec![7; VALUE_BYTES].into()).await?,
                );
            }
            for ack in acks {
                ack.await?;
            }
        }
        Ok(())
    }
}

impl Backlog for WorkQueue {
    fn name(&self) -> &'static str {
        "NATS"
    }

    fn measure(&mut self, load: Load) -> Result<f64> {
        self.runtime.block_on(self.refill())?;
        let pullers = (0..load.workers).map(|_| Puller::connect(self.address));
        Ok(load.run(pullers.collect::<Result<_>>()?, BACKLOG_JOBS)?.1)
    }
}

impl Drop for WorkQueue {
    fn drop(&mut self) {
        _ = self.runtime.block_on(self.context.delete_stream(queue_name()));
    }
}

impl Puller {
    fn connect(address: SocketAddr) -> Result<Self> {
        let runtime = connection_runtime()?;
        let (client, consumer, inbox, replies) = runtime.block_on(async {
            let client = async_nats::connect(address.to_string()).await?;
            let context = jetstream::new(client.clone());
            let consumer = context.get_consumer_from_stream(CONSUMER, queue_name()).await?;
            let inbox = Subject::from(client.new_inbox());
            let replies = client.subscribe(inbox.clone()).await?;
            anyhow::Ok((client, consumer, inbox, replies))
        })?;
        Ok(Self { client, consumer, inbox, replies, accepted: Vec::new(), runtime })
    }
}

impl Worker for Puller {
    fn take_jobs(&mut self, batch: usize) -> Result<usize> {
        let Self { client, consumer, inbox, replies, accepted, runtime } = self;
        runtime.block_on(async {
            let reply_count = accepted.len() + batch;
            for job in accepted.drain(..) {
                client.publish_with_reply(job, inbox.clone(), AckKind::Ack.into()).await?;
            }
            if batch > 0 {
                let pull = pull::BatchConfig { batch, ..pull::BatchConfig::default() };
                consumer.request_batch(pull, inbox.clone()).await?;
            }
            for _ in 0..reply_count {
                let reply = timeout(ANSWER_WAIT, replies.next()).await;
                let reply = reply.ok().flatten().context("NATS does not answer a worker")?;
                ensure!(reply.status.is_none(), "NATS refuses a pull: {:?}", reply.description);
                accepted.extend(reply.reply);
            }
            Ok(accepted.len())
        })
    }

    fn finish(&mut self) -> Result<()> {
        self.take_jobs(0).map(drop)
    }
}
