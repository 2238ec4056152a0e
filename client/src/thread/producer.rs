//! The producer for blocking code, futures and callbacks.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::core::Step;
use super::deliveries::Results;
use super::delivery::{Callback, Delivery, Report, Token};
use super::failures::ReportedTotals;
use super::{AsyncAdmin, AsyncClient, Client, Deliveries, Inner, alarm};
use crate::engine::AdminRequest;
use crate::{Error, Record};

/// Number of records that [`Producer::send_all`] adds per lock acquisition. Full batches are sent between these steps.
const RECORDS_PER_STEP: usize = 1024;

/// Sends records. Cheap to clone, and usable from any thread. Records sent by one thread keep their order within a
/// partition.
///
/// ```no_run
/// # use corelog::{Client, Record};
/// # let client = Client::builder().address("127.0.0.1:7420").connect()?;
/// let mut producer = client.producer();
/// for order in ["3 apples", "2 pears"] {
///     // Returns as soon as the record is accepted. Many records are in flight at once.
///     producer.send_and_forget(&Record::to("orders").key("customer 7").value(order))?;
/// }
/// // Fails unless both records are stored.
/// producer.flush()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// A [`tracing`] subscriber may send log lines as records, except for the lines that this client logs. A send from
/// inside one of the client's log events returns [`Error::Full`].
///
/// # Guarantees
/// - **One result per record.** Each record that `send` accepts is either acknowledged with at least the requested
///   durability, or fails, within the delivery timeout. If no [`Delivery`] or callback has returned a failure, `flush`
///   and `close` do.
/// - **Idempotence.** A record is stored once, however often the client resends it, because each batch carries a random
///   producer id and a sequence number. This does not cover level `none`, which is never retried, records that the
///   application itself sends again, or a producer that has been idle for a day. A broker that cannot tell whether it
///   has stored a retried batch rejects the retry rather than risk a duplicate.
/// - **Ordering** holds even if the broker temporarily rejects some records. If a batch fails permanently, the client
///   starts a new producer epoch and continues with the batches that follow.
/// - **Size limits.** A batch that exceeds the topic's `max.message.bytes` is split and resent, which costs a round
///   trip, so keep the client's batch size below that limit. A single record that exceeds it fails with
///   `BatchTooLarge`.
/// - **A rejected record fails alone,** such as one without a key in a compacted topic (`KeyRequired`), or with a
///   timestamp outside the topic's range (`InvalidTimestamp`). The client resends the other records of its batch, except
///   at level `none`.
#[derive(Debug)]
pub struct Producer {
    pub(super) inner: Arc<Inner>,
    /// The client's failures at the time when this handle was created or last flushed.
    seen: ReportedTotals,
    /// Whether the producer has, since its last flush, sent a record without a handle.
    has_unflushed: AtomicBool,
}

impl Clone for Producer {
    fn clone(&self) -> Self {
        let inner = Arc::clone(&self.inner);
        if !self.has_unflushed.load(Ordering::Relaxed) {
            return Self::new(inner);
        }
        // The original has unflushed records, and the application may flush the clone instead. The clone must then
        // report the same failures as the original would.
        Self { inner, seen: self.seen.clone(), has_unflushed: true.into() }
    }
}

impl Producer {
    pub(super) fn new(inner: Arc<Inner>) -> Self {
        Self { seen: inner.shared.failures.reported(), has_unflushed: false.into(), inner }
    }

    /// Fetches a topic's metadata and opens the connections to its leaders, so that the first record does not have to
    /// wait for either. Stores nothing. Takes at most the delivery timeout. Metadata that the client
    /// already has is not fetched again.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], a refused login, or the reason why a leader cannot be reached. Sending still works in that
    /// case, as far as the cluster allows.
    pub fn prepare(&self, topic: &str) -> Result<(), Error> {
        self.inner.block_on(self.prepare_async(topic))
    }

    pub(super) async fn prepare_async(&self, topic: &str) -> Result<(), Error> {
        let admin = AsyncAdmin::new(Arc::clone(&self.inner)).timeout(self.inner.delivery_max);
        admin.ask(AdminRequest::Prepare { topic: topic.into(), partition: 0 }).await.map(drop)
    }

    /// Sends a record. Blocks while the memory budget is used up, at most for the delivery timeout.
    ///
    /// # Errors
    /// Fails if the record was not accepted, in which case nothing was sent. Later failures are reported by the
    /// [`Delivery`].
    pub fn send(&self, record: &Record<'_>) -> Result<Delivery, Error> {
        self.accept_with_handle(record, true)
    }

    /// Like [`send`](Self::send), but returns [`Error::Full`] instead of blocking.
    ///
    /// # Errors
    /// If the record was not accepted.
    pub fn try_send(&self, record: &Record<'_>) -> Result<Delivery, Error> {
        self.accept_with_handle(record, false)
    }

    /// Sends many records with one handle. Records for the same partition are batched together from the very first
    /// record on, and the caller is woken only once. Blocks like [`send`](Self::send). This is not a transaction: each
    /// record has its own result.
    ///
    /// ```no_run
    /// # use corelog::{Client, Record};
    /// # let client = Client::builder().address("127.0.0.1:7420").connect()?;
    /// let records = ["3 apples", "2 pears"].map(|order| Record::to("orders").value(order));
    /// let reports = client.producer().send_all(&records).wait()?;
    /// println!("the pears are at offset {:?}", reports[1].offset);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn send_all(&self, records: &[Record<'_>]) -> Deliveries {
        let deliveries = Deliveries::new(&self.inner.shared, records.len());
        let results = &deliveries.results;
        let mut next = self.accept_while_room(records, 0, &deliveries);
        while let Some(record) = records.get(next) {
            match self.accept(record, Token::OneOf(Arc::clone(results), next), true) {
                Ok(()) => {}
                Err(Error::Full) => break,
                Err(error) => self.refuse(results, next, record, error),
            }
            next = self.accept_while_room(records, next + 1, &deliveries);
        }
        for (at, record) in records.iter().enumerate().skip(next) {
            self.refuse(results, at, record, Error::Full);
        }
        deliveries
    }

    /// Reports a record of a `send_all` that was not accepted.
    fn refuse(&self, results: &Results, at: usize, record: &Record<'_>, error: Error) {
        let failure = self.inner.shared.failures.add(&record.topic.into(), error, 1);
        results.complete(at, Err(failure));
    }

    /// Sends the records starting at index `next`. Returns the index of the first one that does not fit in the memory
    /// budget.
    pub(super) fn accept_while_room(
        &self,
        records: &[Record<'_>],
        mut next: usize,
        Deliveries { results, .. }: &Deliveries,
    ) -> usize {
        let mut has_room = !self.inner.shared.is_stepping_here();
        while has_room && next < records.len() {
            let mut step = self.inner.shared.step();
            let (now, core) = (step.now, &mut *step.core);
            for record in records[next..].iter().take(RECORDS_PER_STEP) {
                match core.engine.enqueue(now, record, Token::OneOf(Arc::clone(results), next)) {
                    Ok(()) => {}
                    Err((Error::Full, _)) if record.deadline.is_none() => {
                        has_room = false;
                        break;
                    }
                    Err((error, _)) => self.refuse(results, next, record, error),
                }
                next += 1;
            }
            core.engine.send_enqueued(&mut core.effects);
            step.finish();
        }
        next
    }

    /// Sends a record without a handle. If the record fails, the next [`flush`](Self::flush) or `close` reports the
    /// failure.
    ///
    /// # Errors
    /// If the record was not accepted.
    pub fn send_and_forget(&self, record: &Record<'_>) -> Result<(), Error> {
        self.accept_without_handle(record, true)
    }

    pub(super) fn accept_without_handle(
        &self,
        record: &Record<'_>,
        may_block: bool,
    ) -> Result<(), Error> {
        self.has_unflushed.store(true, Ordering::Relaxed);
        self.accept(record, Token::Unreported, may_block)
    }

    /// Creates a producer that reports deliveries to a callback instead of through handles. This avoids a per-record
    /// allocation, and wakes no thread.
    ///
    /// The callback runs on the client's IO thread and gets the tag that the record was sent with. It must be quick and
    /// must not block. Sends from inside it never block either, but return [`Error::Full`]. A call that would wait for
    /// a result of this client returns [`Error::WouldDeadlock`].
    #[must_use]
    pub fn on_delivery(
        &self,
        callback: impl Fn(u64, Result<&Report, &Error>) + Send + Sync + 'static,
    ) -> CallbackProducer {
        // From now on, only the IO thread reads the sockets. That thread also runs the callbacks, so slow callbacks
        // slow down the reads, and results cannot pile up without limit.
        self.inner.shared.poller.stop_lending();
        CallbackProducer { producer: self.clone(), callback: Arc::new(callback) }
    }

    /// Sends lingering batches, and waits until the outcome of every previously sent record has been reported: every
    /// handle is done and every callback has run. That takes at most the delivery timeout, unless a record has a longer
    /// deadline.
    ///
    /// # Errors
    /// - [`Error::RecordsFailed`] if records have failed since this producer's last flush, and no handle or callback
    ///   has returned the failure. The error counts records from all of the client's producers. Each task should flush
    ///   the clone that it sent with, so that another task's flush cannot consume its failures.
    /// - [`Error::WouldDeadlock`] inside a callback of the same client. Lingering batches are still sent.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.inner.shared.begin_flush().ok_or(Error::WouldDeadlock)?.wait_until(None);
        self.report_failures()
    }

    pub(super) async fn flush_async(&mut self) -> Result<(), Error> {
        let flushed = self.inner.shared.begin_flush().ok_or(Error::WouldDeadlock)?;
        poll_fn(|context| flushed.poll(context)).await;
        self.report_failures()
    }

    /// Like [`close_within`](Self::close_within), but uses what is left of the
    /// [close timeout](super::Builder::close_timeout), which defaults to 7 s.
    ///
    /// # Errors
    /// As for [`close_within`](Self::close_within).
    pub fn close(self) -> Result<(), Error> {
        let closing = self.inner.shutdown.begin_close();
        self.close_within(closing.time_left())
    }

    /// Flushes with the given timeout. If the producer is the last handle of its client, this also closes the client.
    ///
    /// # Errors
    /// As for [`flush`](Self::flush). [`Error::DeadlineExceeded`] if records are still pending. The client keeps
    /// sending those records, because its other handles are still open. In contrast, [`Client::close`] guarantees that
    /// none remain pending.
    pub fn close_within(mut self, timeout: Duration) -> Result<(), Error> {
        let shared = Arc::clone(&self.inner.shared);
        shared.check_may_block()?;
        shared.block_until(None, self.close_async(timeout))?.unwrap_or(Err(Error::Closed))
    }

    pub(super) async fn close_async(&mut self, timeout: Duration) -> Result<(), Error> {
        let outcome = if Arc::strong_count(&self.inner) == 1 {
            let client = Client { inner: Arc::clone(&self.inner) };
            AsyncClient { client }.close_within(timeout).await
        } else {
            let flushed = alarm::within(timeout, self.flush_async()).await;
            // On a timeout, return early and leave the failures so far unreported. Their counts would be incomplete,
            // because some records are still pending.
            flushed.ok_or(Error::DeadlineExceeded { sent: true })?
        };
        self.report_failures().and(outcome)
    }

    fn report_failures(&mut self) -> Result<(), Error> {
        *self.has_unflushed.get_mut() = false;
        self.inner.shared.failures.report_since(&mut self.seen)
    }

    fn accept_with_handle(&self, record: &Record<'_>, may_block: bool) -> Result<Delivery, Error> {
        let mut step = self.step()?;
        let (delivery, token) = Delivery::new(step.core.cells.allocate(&self.inner.shared));
        self.accept_in(step, record, token, may_block)?;
        Ok(delivery)
    }

    fn accept(&self, record: &Record<'_>, token: Token, may_block: bool) -> Result<(), Error> {
        self.accept_in(self.step()?, record, token, may_block)
    }

    /// Locks the engine. Returns [`Error::Full`] to a reentrant call.
    fn step(&self) -> Result<Step<'_>, Error> {
        match self.inner.shared.is_stepping_here() {
            true => Err(Error::Full),
            false => Ok(self.inner.shared.step()),
        }
    }

    fn accept_in(
        &self,
        mut step: Step<'_>,
        record: &Record<'_>,
        mut token: Token,
        may_block: bool,
    ) -> Result<(), Error> {
        let mut until = None;
        loop {
            let now = step.now;
            let core = &mut *step.core;
            match core.engine.produce(now, record, token, &mut core.effects) {
                Ok(accepted) => {
                    step.finish_accepted(accepted);
                    return Ok(());
                }
                Err((Error::Full, back)) if may_block && record.deadline.is_none() => token = back,
                Err((error, token)) => {
                    if let Token::Handle(cell) = token {
                        core.cells.give_back(cell);
                    }
                    return Err(error);
                }
            }
            let until = *until.get_or_insert_with(|| Instant::now() + self.inner.delivery_max);
            if self.inner.shared.is_io_thread() || Instant::now() >= until {
                return Err(Error::Full);
            }
            step = step.wait_for_room(until);
        }
    }
}

/// Sends records and reports their deliveries to a callback.
///
/// ```no_run
/// # use corelog::{Client, Record};
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let client = Client::builder().address("127.0.0.1:7420").connect()?;
/// let producer = client.producer().on_delivery(|tag, outcome| {
///     if let Err(error) = outcome {
///         eprintln!("record {tag}: {error}");
///     }
/// });
/// producer.send(&Record::to("fruit").value("apple"), 1)?;
/// producer.flush()?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct CallbackProducer {
    producer: Producer,
    callback: Arc<Callback>,
}

impl CallbackProducer {
    /// Sends a record. Blocks while the memory budget is used up, except on the IO thread.
    ///
    /// # Errors
    /// Fails if the record was not accepted, in which case the callback is not called.
    pub fn send(&self, record: &Record<'_>, tag: u64) -> Result<(), Error> {
        self.producer.accept(record, Token::Callback(Arc::clone(&self.callback), tag), true)
    }

    /// Like [`send`](Self::send), but returns [`Error::Full`] instead of blocking.
    ///
    /// # Errors
    /// Fails if the record was not accepted, in which case the callback is not called.
    pub fn try_send(&self, record: &Record<'_>, tag: u64) -> Result<(), Error> {
        self.producer.accept(record, Token::Callback(Arc::clone(&self.callback), tag), false)
    }

    /// Like [`Producer::flush`]: returns after the callbacks for all previously sent records have run.
    ///
    /// # Errors
    /// As for [`Producer::flush`].
    pub fn flush(&self) -> Result<(), Error> {
        self.producer.clone().flush()
    }

    /// Like [`Producer::close`].
    ///
    /// # Errors
    /// As for [`Producer::close_within`].
    pub fn close(self) -> Result<(), Error> {
        self.producer.close()
    }

    /// Like [`Producer::close_within`].
    ///
    /// # Errors
    /// As for [`Producer::close_within`].
    pub fn close_within(self, timeout: Duration) -> Result<(), Error> {
        self.producer.close_within(timeout)
    }
}

impl std::fmt::Debug for CallbackProducer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CallbackProducer").finish_non_exhaustive()
    }
}
