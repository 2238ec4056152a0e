//! The client for async programs, on any runtime. Sockets and timers are handled by the client's IO thread.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::signal::Signal;
use super::{
    AsyncAdmin, Builder, Client, Consumer, Deliveries, Delivery, GroupConsumer, Inner, Producer,
};
use crate::engine::{Connection, ConsumerConfig, Counters, GroupConfig, Metrics};
use crate::queue::{QueueConfig, QueueWorker};
use crate::{Error, Record, Report};

/// A [`Client`] whose calls return futures. Cheap to clone.
///
/// Dropping the client or its handles never blocks: in-flight records get the close timeout to finish in the background.
/// The process may exit before they finish, so await [`close`](Self::close) before `main` returns.
///
/// ```no_run
/// # use corelog::{Client, Record};
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Client::builder().address("127.0.0.1:7420").connect_async().await?;
/// client.admin().create_topic_if_missing("orders", 4).await?;
/// let delivery = client.producer().send(&Record::to("orders").value("3 apples")).await?;
/// println!("stored at {:?}", delivery.await?.offset);
/// client.close().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct AsyncClient {
    pub(super) client: Client,
}

/// Sends records from async code. Cheap to clone. Records sent by one task keep their order within a partition.
#[derive(Clone, Debug)]
pub struct AsyncProducer {
    producer: Producer,
}

impl Builder {
    /// Like [`connect`](Self::connect), for async programs.
    ///
    /// # Errors
    /// As for [`connect`](Self::connect).
    pub async fn connect_async(self) -> io::Result<AsyncClient> {
        let connected = Arc::new(Signal::default());
        let signal = Arc::clone(&connected);
        let connect = std::panic::AssertUnwindSafe(|| self.connect().map(AsyncClient::from));
        std::thread::Builder::new().spawn(move || signal.set(std::panic::catch_unwind(connect)))?;
        let outcome = poll_fn(|context| connected.poll(context)).await;
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Converts a blocking client. From then on, dropping any of the client's handles no longer blocks.
impl From<Client> for AsyncClient {
    fn from(client: Client) -> Self {
        client.inner.is_async.store(true, Ordering::Relaxed);
        Self { client }
    }
}

impl AsyncClient {
    /// Creates a producer. All producers of a client share its batches, windows and memory budget.
    #[must_use]
    pub fn producer(&self) -> AsyncProducer {
        AsyncProducer::new(&self.client.inner)
    }

    /// Creates an admin client, for topics and groups.
    #[must_use]
    pub fn admin(&self) -> AsyncAdmin {
        AsyncAdmin::new(Arc::clone(&self.client.inner))
    }

    /// Joins a consumer group.
    ///
    /// # Errors
    /// As for [`Client::join`].
    pub fn join(&self, config: GroupConfig) -> Result<GroupConsumer, Error> {
        self.client.join(config)
    }

    /// Creates a worker for a queue.
    ///
    /// # Errors
    /// As for [`Client::queue`].
    pub fn queue(&self, config: QueueConfig) -> Result<QueueWorker, Error> {
        self.client.queue(config)
    }

    /// Like [`consumer_with`](Self::consumer_with), with the default settings.
    #[must_use]
    pub fn consumer(&self) -> Consumer {
        self.client.consumer()
    }

    /// Creates a consumer without a group. Read from it as a stream or with [`Consumer::next_batch`]. Avoid its
    /// iterators and any method that takes a timeout, because they block the thread.
    #[must_use]
    pub fn consumer_with(&self, config: ConsumerConfig) -> Consumer {
        self.client.consumer_with(config)
    }

    /// Returns the counters, the producer's queue depth and its latency histogram.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        self.client.metrics()
    }

    /// The state of each connection, for a health check. Empty before the first request.
    #[must_use]
    pub fn connections(&self) -> Vec<Connection> {
        self.client.connections()
    }

    /// Counters since the client was created.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.client.counters()
    }

    /// The same client with blocking calls, for other threads.
    #[must_use]
    pub fn blocking(&self) -> &Client {
        &self.client
    }
}

impl AsyncProducer {
    pub(super) fn new(inner: &Arc<Inner>) -> Self {
        Self { producer: Producer::new(Arc::clone(inner)) }
    }

    /// Like [`Producer::prepare`].
    ///
    /// # Errors
    /// As for [`Producer::prepare`].
    pub async fn prepare(&self, topic: &str) -> Result<(), Error> {
        self.producer.prepare_async(topic).await
    }

    /// Waits for space in the memory budget, then sends the record. Await the [`Delivery`] for its acknowledgment. If
    /// the call is canceled, nothing was sent.
    ///
    /// # Errors
    /// Fails if the record was not accepted, in which case nothing was sent.
    pub async fn send(&self, record: &Record<'_>) -> Result<Delivery, Error> {
        self.when_accepted(record, || self.try_send(record)).await
    }

    /// Sends a record, and waits until it is stored. For many records, [`send`](Self::send) is faster. Canceling the
    /// call does not cancel the record. To limit the record's time in flight, give it a [deadline](Record::deadline).
    ///
    /// # Errors
    /// If the record was not accepted, or has failed. [`Error::is_definite`] says whether the record may still be
    /// stored.
    pub async fn send_and_wait(&self, record: &Record<'_>) -> Result<Report, Error> {
        self.send(record).await?.await
    }

    /// Like [`send`](Self::send), without a handle. If the record fails, the next [`flush`](Self::flush) or `close`
    /// reports it.
    ///
    /// # Errors
    /// If the record was not accepted.
    pub async fn send_and_forget(&self, record: &Record<'_>) -> Result<(), Error> {
        self.when_accepted(record, || self.producer.accept_without_handle(record, false)).await
    }

    async fn when_accepted<T>(
        &self,
        record: &Record<'_>,
        send: impl Fn() -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.retry_with_room(|| {
            let sent = send();
            let must_wait = matches!(sent, Err(Error::Full)) && record.deadline.is_none();
            (!must_wait).then_some(sent)
        })
        .await
    }

    /// Like [`Producer::send_all`], but waits asynchronously for space in the memory budget. If the call is canceled,
    /// the first records may already have been sent.
    pub async fn send_all(&self, records: &[Record<'_>]) -> Deliveries {
        let (deliveries, mut next) =
            (Deliveries::new(&self.producer.inner.shared, records.len()), 0);
        let attempt = || {
            next = self.producer.accept_while_room(records, next, &deliveries);
            (next == records.len()).then_some(())
        };
        self.retry_with_room(attempt).await;
        deliveries
    }

    /// Retries `attempt` whenever space is freed in the memory budget, until it returns a value.
    async fn retry_with_room<T>(&self, mut attempt: impl FnMut() -> Option<T>) -> T {
        let mut room: Option<Arc<Signal<()>>> = None;
        loop {
            match (attempt(), room.take()) {
                (Some(outcome), _) => return outcome,
                // Try once more after registering for the signal, because space may have been freed in between.
                (None, None) => room = Some(self.producer.inner.shared.lock().await_room()),
                (None, Some(room)) => poll_fn(|context| room.poll(context)).await,
            }
        }
    }

    /// Like [`send`](Self::send), but returns [`Error::Full`] instead of waiting.
    ///
    /// # Errors
    /// If the record was not accepted.
    pub fn try_send(&self, record: &Record<'_>) -> Result<Delivery, Error> {
        self.producer.try_send(record)
    }

    /// Sends lingering batches, and waits until all previously sent records are delivered or have failed.
    ///
    /// # Errors
    /// As for [`Producer::flush`].
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.producer.flush_async().await
    }

    /// Like [`Producer::close`].
    ///
    /// # Errors
    /// As for [`Producer::close_within`].
    pub async fn close(mut self) -> Result<(), Error> {
        let closing = self.producer.inner.shutdown.begin_close();
        self.producer.close_async(closing.time_left()).await
    }

    /// Like [`Producer::close_within`].
    ///
    /// # Errors
    /// As for [`Producer::close_within`].
    pub async fn close_within(mut self, timeout: Duration) -> Result<(), Error> {
        self.producer.close_async(timeout).await
    }
}
