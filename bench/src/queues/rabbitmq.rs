//! A quorum queue of RabbitMQ, through the crate `amqprs`, as the user `guest`. A worker's prefetch count is its jobs per
//! lease, so the server delivers the next jobs when it has committed the acceptances.

use std::net::SocketAddr;
use std::time::Instant;

use amqprs::channel::{
    BasicAckArguments, BasicCancelArguments, BasicConsumeArguments, BasicPublishArguments,
    BasicQosArguments, Channel, ConsumerMessage, QueueDeclareArguments, QueueDeleteArguments,
};
use amqprs::connection::{Connection, OpenConnectionArguments};
use amqprs::{BasicProperties, FieldTable};
use anyhow::{Context, Result, ensure};
use tokio::runtime::Runtime;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{sleep, timeout};

use super::async_driver::{ANSWER_WAIT, connection_runtime};
use super::rate::{Backlog, LEASES_MAX, Load, Worker, queue_name};
use super::{POLL, VALUE_BYTES};

const CONSUMER: &str = "rate";
/// Jobs that a measurement may accept. The queue also holds those that are prefetched at the end.
const BACKLOG_JOBS: u32 = 100_000;

/// A queue of jobs. It is deleted when dropped.
pub struct QuorumQueue {
    address: SocketAddr,
}

/// A connection with one channel. Both are closed when dropped. It sends heartbeats only while it is in use.
struct Session {
    connection: Connection,
    channel: Channel,
    runtime: Runtime,
}

struct Consumer {
    /// None before the first lease.
    deliveries: Option<UnboundedReceiver<ConsumerMessage>>,
    session: Session,
}

impl QuorumQueue {
    /// # Errors
    /// The server cannot be reached, or refuses the user `guest`.
    pub fn create(address: SocketAddr) -> Result<Self> {
        let session = Session::open(address)?;
        session.runtime.block_on(session.declare())?;
        Ok(Self { address })
    }
}

impl Backlog for QuorumQueue {
    fn name(&self) -> &'static str {
        "RabbitMQ"
    }

    fn measure(&mut self, load: Load) -> Result<f64> {
        Session::open(self.address).and_then(|it| it.runtime.block_on(it.refill()))?;
        let consumers = (0..load.workers)
            .map(|_| Ok(Consumer { deliveries: None, session: Session::open(self.address)? }));
        Ok(load.run(consumers.collect::<Result<_>>()?, BACKLOG_JOBS.into())?.1)
    }
}

impl Drop for QuorumQueue {
    fn drop(&mut self) {
        if let Ok(Session { channel, runtime, .. }) = &Session::open(self.address) {
            _ = runtime.block_on(channel.queue_delete(QueueDeleteArguments::new(&queue_name())));
        }
    }
}

impl Session {
    fn open(address: SocketAddr) -> Result<Self> {
        let runtime = connection_runtime()?;
        let host = address.ip().to_string();
        let login = OpenConnectionArguments::new(&host, address.port(), "guest", "guest");
        let (channel, connection) = runtime
            .block_on(async {
                let connection = Connection::open(&login).await?;
                anyhow::Ok((connection.open_channel(None).await?, connection))
            })
            .with_context(|| format!("cannot connect to RabbitMQ at {address}"))?;
        Ok(Self { connection, channel, runtime })
    }

    /// Creates the queue if it is missing. Returns the number of waiting jobs.
    async fn declare(&self) -> Result<u32> {
        let mut settings = FieldTable::new();
        settings.insert("x-queue-type".try_into()?, "quorum".into());
        let mut queue = QueueDeclareArguments::durable_client_named(&queue_name());
        let declared = self.channel.queue_declare(queue.arguments(settings).finish());
        Ok(declared.await?.map_or(0, |(_, jobs, _)| jobs))
    }

    async fn refill(&self) -> Result<()> {
        let wanted = BACKLOG_JOBS + LEASES_MAX;
        let persistent = BasicProperties::default().with_persistence(true).finish();
        let to = BasicPublishArguments::new("", &queue_name());
        for _ in self.declare().await?..wanted {
            self.channel
                .basic_publish(persistent.clone(), vec![7; VALUE_BYTES], to.clone())
                .await?;
        }
        let deadline = Instant::now() + ANSWER_WAIT;
        while self.declare().await? < wanted {
            ensure!(Instant::now() < deadline, "RabbitMQ has not stored {wanted} jobs");
            sleep(POLL).await;
        }
        Ok(())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.runtime.block_on(async {
            _ = self.channel.clone().close().await;
            _ = self.connection.clone().close().await;
        });
    }
}

impl Worker for Consumer {
    fn take_jobs(&mut self, batch: usize) -> Result<usize> {
        let Self { deliveries, session: Session { channel, runtime, .. } } = self;
        runtime.block_on(async {
            let deliveries = match deliveries {
                Some(deliveries) => deliveries,
                None => {
                    channel.basic_qos(BasicQosArguments::new(0, batch.try_into()?, false)).await?;
                    let consume = BasicConsumeArguments::new(&queue_name(), CONSUMER);
                    deliveries.insert(channel.basic_consume_rx(consume).await?.1)
                }
            };
            let mut last = 0;
            for _ in 0..batch {
                let job = timeout(ANSWER_WAIT, deliveries.recv()).await.ok().flatten();
                last = job
                    .and_then(|it| it.deliver)
                    .context("RabbitMQ delivers no job")?
                    .delivery_tag();
            }
            channel.basic_ack(BasicAckArguments::new(last, true)).await?;
            Ok(batch)
        })
    }

    /// AMQP confirms no acceptance, but `basic.cancel` returns after the earlier ones are committed.
    fn finish(&mut self) -> Result<()> {
        let Session { channel, runtime, .. } = &self.session;
        if self.deliveries.is_some() {
            runtime.block_on(channel.basic_cancel(BasicCancelArguments::new(CONSUMER)))?;
        }
        Ok(())
    }
}
