//! A queue worker and its jobs, for blocking code, iterators, futures and streams.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use corelog_protocol::message::QueueRecord;

use super::completion::Completion;
use super::core::Shared;
use super::delivery::Token;
use super::signal::Signal;
use super::{Client, Inner};
use crate::Error;
use crate::engine::{Ack, ConsumerId, QueueConfig, QueueError, Receipt, RequestId, Worker};

/// Leases the records of a queue. A topic may have more workers than partitions. [`Client::worker`] provides a
/// ready-made loop.
///
/// ```no_run
/// # use corelog::{Builder, queue::QueueConfig};
/// for job in Builder::from_env().connect()?.queue(QueueConfig::new("mails"))?.iter_blocking() {
///     let job = job?;
///     println!("{:?}", job.value());
///     job.accept();
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Async code calls [`recv`](Self::recv), or uses the worker as a `futures_core::Stream`:
///
/// ```no_run
/// # use corelog::{Builder, queue::QueueConfig};
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let mut worker = Builder::from_env().connect_async().await?.queue(QueueConfig::new("mails"))?;
/// let job = worker.recv().await?;
/// println!("{:?}", job.value());
/// job.accept().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Guarantees
/// - **At least once.** A job is redelivered until it is accepted, rejected, canceled or expired. The client retries an
///   acknowledgment until its outcome is known.
/// - **Leases survive broker restarts and failovers.** A delivery counts as failed only if the worker fails. A dead
///   worker's jobs are redelivered 5 s after its connection closes. If it is only silent, or has exited while its broker
///   was down, that takes the lease time.
/// - **No prefetch.** A worker leases only as many jobs as the application is asking for. Each fetch waits for the fsync
///   of its leases, so fetch short jobs with [`recv_batch`](Self::recv_batch).
#[derive(Debug)]
pub struct QueueWorker {
    handle: Arc<Handle>,
    config: QueueConfig,
    readable: Arc<Signal<()>>,
}

/// A leased record. It can be moved to another thread or task. A job that is dropped without an acknowledgment is
/// released.
///
/// The client renews the lease while the job is held, up to [`QueueConfig::processing_max`].
///
/// Each acknowledgment returns a [`Completion`]. Awaiting the completion sends the acknowledgment immediately, and
/// reports whether the acknowledgment is durable. Otherwise the acknowledgment is sent with the worker's next fetch, or
/// after at most 25 ms.
#[derive(Debug)]
pub struct Job {
    /// `None` once the job is acknowledged.
    handle: Option<Arc<Handle>>,
    receipt: Receipt,
    record: QueueRecord,
    /// Present if a runner runs the job. The runner acknowledges the job if the handler does not. The flag becomes true
    /// once the runner or the handler has acknowledged the job.
    is_answered: Option<Arc<AtomicBool>>,
}

/// The runner's handle to a job that it has passed to a handler. Dropping the handle releases the job, unless the job
/// has been acknowledged.
#[derive(Debug)]
pub(super) struct Outstanding {
    handle: Arc<Handle>,
    receipt: Receipt,
    is_answered: Arc<AtomicBool>,
}

/// Stops watching a lease if the future is dropped.
struct Watching<'a> {
    handle: &'a Handle,
    call: Option<RequestId>,
}

/// Keeps the engine's worker alive as long as any of its jobs exists.
#[derive(Debug)]
struct Handle {
    inner: Arc<Inner>,
    id: ConsumerId,
    topic: String,
    queue: String,
}

/// Withdraws the worker's demand for jobs if a wait is canceled.
struct Waiting<'a>(Option<&'a Handle>);

impl Client {
    /// Creates a worker for a queue. The first wait for a job creates the queue, which then starts at the topic's
    /// oldest record.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if a name or a setting is out of bounds.
    pub fn queue(&self, config: QueueConfig) -> Result<QueueWorker, Error> {
        let readable = Arc::new(Signal::default());
        let mut core = self.inner.shared.lock();
        let id = core.engine.add_worker(config.clone())?;
        core.notifications.consumers.insert(id, Arc::clone(&readable));
        Ok(QueueWorker {
            handle: Arc::new(Handle {
                inner: Arc::clone(&self.inner),
                id,
                topic: config.topic.clone(),
                queue: config.queue.clone(),
            }),
            config,
            readable,
        })
    }
}

impl QueueWorker {
    /// Waits for the next job. Cancel-safe: no job is lost.
    ///
    /// # Errors
    /// The topic or the queue was deleted, the queue's settings differ from the requested ones, or a partition has been
    /// failing for 30 s. The worker stays usable.
    pub async fn recv(&mut self) -> Result<Job, QueueError> {
        Ok(self.recv_batch(1).await?.remove(0))
    }

    /// Like [`recv`](Self::recv), but returns between one and `count` jobs, and never more than 1,000. Their leases run
    /// concurrently.
    ///
    /// # Errors
    /// As for [`recv`](Self::recv).
    pub async fn recv_batch(&mut self, count: usize) -> Result<Vec<Job>, QueueError> {
        let mut waiting = Waiting(Some(&self.handle));
        let jobs = poll_fn(|context| self.poll(context, count)).await;
        waiting.0.take();
        jobs
    }

    /// Blocking form of [`recv`](Self::recv). Returns `None` if no job arrives within `timeout`.
    ///
    /// # Errors
    /// As for [`recv`](Self::recv).
    pub fn recv_blocking(&mut self, timeout: Duration) -> Result<Option<Job>, QueueError> {
        let waited = self.shared().block_until(Instant::now().checked_add(timeout), self.recv());
        waited.map_err(|error| self.config.error(None, error))?.transpose()
    }

    /// Blocking form of [`recv_batch`](Self::recv_batch). Returns an empty list if no job arrives within `timeout`.
    ///
    /// # Errors
    /// As for [`recv`](Self::recv).
    pub fn recv_batch_blocking(
        &mut self,
        count: usize,
        timeout: Duration,
    ) -> Result<Vec<Job>, QueueError> {
        self.shared()
            .block_until(Instant::now().checked_add(timeout), self.recv_batch(count))
            .map_err(|error| self.config.error(None, error))?
            .unwrap_or(Ok(Vec::new()))
    }

    /// An iterator that blocks for each job. It ends only when the client shuts down.
    pub fn iter_blocking(&mut self) -> impl Iterator<Item = Result<Job, QueueError>> {
        std::iter::from_fn(|| self.recv_blocking(Duration::MAX).transpose().and_then(unless_closed))
    }

    /// Applies the same acknowledgment to many of this worker's jobs. Each succeeds or fails independently, and the
    /// completion returns the first error.
    pub fn answer(&self, jobs: impl IntoIterator<Item = Job>, ack: &Ack) -> Completion {
        let receipt_of = |mut job: Job| {
            // Detach a job that belongs to another worker, so that its own worker stops renewing it.
            if !Arc::ptr_eq(job.handle(), &self.handle) || matches!(ack, Ack::Renew(_)) {
                return job.detach();
            }
            job.disarm();
            job.receipt
        };
        self.ack(jobs.into_iter().map(receipt_of), ack)
    }

    /// Like [`answer`](Self::answer), for the receipts of [`Job::detach`].
    pub fn ack(&self, receipts: impl IntoIterator<Item = Receipt>, ack: &Ack) -> Completion {
        self.handle.ack(&receipts.into_iter().collect::<Vec<_>>(), ack)
    }

    /// Like [`close_within`](Self::close_within), but uses what is left of the
    /// [close timeout](crate::Builder::close_timeout), which defaults to 7 s.
    pub fn close(self) -> Completion {
        let closing = self.handle.inner.shutdown.begin_close();
        self.close_within(closing.time_left()).part_of(closing)
    }

    /// Completes when all acknowledgments so far have finished. Async programs should await this before they exit. The
    /// completion fails if an acknowledgment is still pending after `timeout`, or after no broker has been reachable
    /// for 30 s. The affected job may then run again.
    pub fn close_within(self, timeout: Duration) -> Completion {
        Completion::begin(&self.handle.inner, |engine, now, effects| {
            engine.worker(now, self.handle.id, effects, |worker| worker.drain_within(timeout))
        })
    }

    pub(super) fn holds_isolated(&self) -> bool {
        self.handle.act(|worker| worker.holds_isolated()).unwrap_or(false)
    }

    /// Stops fetching. Records that still arrive are given back to the queue.
    pub(super) fn stop_fetching(&self) {
        self.handle.act(|worker| worker.cancel());
    }

    /// Wakes the task when the client begins its shutdown, and whenever jobs arrive.
    pub(super) fn watch_shutdown(&self, context: &mut Context<'_>) {
        while self.readable.poll(context).is_ready() {}
    }

    fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.handle.inner.shared)
    }

    pub(super) fn poll(
        &self,
        context: &mut Context<'_>,
        count: usize,
    ) -> Poll<Result<Vec<Job>, QueueError>> {
        let job = |(receipt, record)| Job {
            handle: Some(Arc::clone(&self.handle)),
            receipt,
            record,
            is_answered: None,
        };
        loop {
            if self.handle.inner.shutdown.has_begun() {
                self.stop_fetching();
                return Poll::Ready(Err(self.config.error(None, Error::Closed)));
            }
            match self.handle.act(|worker| worker.take(count)) {
                Some(Some(leased)) => {
                    return Poll::Ready(leased.map(|all| all.into_iter().map(job).collect()));
                }
                Some(None) => ready!(self.readable.poll(context)),
                None => return Poll::Ready(Err(self.config.error(None, Error::Closed))),
            }
        }
    }
}

impl Job {
    /// The record's key, or `None` if it has none.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        self.record.key.as_deref()
    }

    /// The record's value. `None` means null, which differs from an empty value.
    #[must_use]
    pub fn value(&self) -> Option<&[u8]> {
        self.record.value.as_deref()
    }

    /// Delivery count, starting at 1.
    #[must_use]
    pub fn deliveries(&self) -> u32 {
        self.record.deliveries
    }

    /// The whole record, with headers and timestamp.
    #[must_use]
    pub fn record(&self) -> &QueueRecord {
        &self.record
    }

    /// Partition, offset and lease.
    #[must_use]
    pub fn receipt(&self) -> Receipt {
        self.receipt
    }

    /// Marks the job as done. Once the completion has succeeded, the queue never delivers the job again.
    pub fn accept(self) -> Completion {
        self.finish(&Ack::Accept)
    }

    /// Marks the job as failed, so that it is redelivered after the queue's backoff. If this was the last allowed
    /// delivery, the job is rejected instead.
    pub fn release(self) -> Completion {
        self.finish(&Ack::Release(None))
    }

    /// Like [`release`](Self::release). If this was the last delivery, this reason is stored in the dead letter.
    pub fn fail(self, reason: &str) -> Completion {
        self.finish(&Ack::Fail(reason.into()))
    }

    /// Like [`release`](Self::release), with a custom delay.
    pub fn release_after(self, delay: Duration) -> Completion {
        self.finish(&Ack::Release(Some(delay)))
    }

    /// Rejects a job that can never succeed. It becomes a dead letter with this reason.
    pub fn reject(self, reason: &str) -> Completion {
        self.finish(&Ack::Reject(reason.into()))
    }

    /// Returns the job to the queue unprocessed, for example at shutdown. The job is due again immediately, and this
    /// delivery is not counted.
    pub fn give_back(self) -> Completion {
        self.finish(&Ack::Return)
    }

    /// Extends the lease to at least `length` from now. The lease then holds even if this process is paused for that
    /// long. Held jobs are renewed automatically and do not need this.
    pub fn renew(&self, length: Duration) -> Completion {
        self.handle().ack(&[self.receipt], &Ack::Renew(Some(length)))
    }

    /// The time at which the lease expires, unless a renewal is confirmed first. If the lease has ended, or may have,
    /// the result is the present or a past time. A broker also ends the lease 5 s after the worker's connection closes,
    /// unless the worker reconnects.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        // Read the clock before the remaining time, so that a delay between the two reads makes the deadline earlier
        // rather than later.
        Instant::now()
            + self.handle().act(|worker| worker.time_left(self.receipt)).unwrap_or_default()
    }

    /// Whether a broker has reported the end of the lease. The lease may have expired, or an operator may have released
    /// or canceled the job. Unlike the [`deadline`](Self::deadline), this is not affected by an outage.
    #[must_use]
    pub fn has_lease_ended(&self) -> bool {
        self.handle().act(|worker| worker.has_lease_ended(self.receipt)).unwrap_or(true)
    }

    /// Completes as soon as another worker could be holding the job, that is, when a renewal was refused, or the
    /// [`deadline`](Self::deadline) has passed.
    ///
    /// A handler that must not run twice concurrently should stop at that point. After a broker outage the lease may
    /// still be valid, so acknowledging the job is worth a try.
    pub async fn lease_lost(&self) {
        let handle = self.handle();
        let mut watching = Watching { handle, call: None };
        let ended = Completion::begin(&handle.inner, |engine, now, effects| {
            watching.call =
                engine.worker(now, handle.id, effects, |worker| worker.watch_lease(self.receipt));
            watching.call
        });
        // An error means that the client is closed, which ends the renewals too.
        _ = ended.await;
    }

    /// Detaches the lease from the job. The lease is no longer renewed, but stays in effect even after this process
    /// exits. Pass the receipt to [`QueueWorker::ack`], in this or another process.
    #[must_use]
    pub fn detach(mut self) -> Receipt {
        self.disarm().act(|worker| worker.detach(self.receipt));
        self.receipt
    }

    /// Makes the runner responsible for acknowledging the job. From now on, dropping the job does not release it.
    pub(super) fn leave_answer_to_runner(&mut self) -> Outstanding {
        let is_answered = Arc::clone(self.is_answered.insert(Arc::default()));
        Outstanding { handle: Arc::clone(self.handle()), receipt: self.receipt, is_answered }
    }

    /// Names of the job's topic and queue.
    pub(super) fn topic_and_queue(&self) -> (&str, &str) {
        (&self.handle().topic, &self.handle().queue)
    }

    /// Keeps a runner from acknowledging the job, because a transaction now owns it. From here on, dropping the job
    /// releases it.
    pub(super) fn take_from_runner(&mut self) {
        if let Some(is_answered) = self.is_answered.take() {
            is_answered.store(true, Ordering::Relaxed);
        }
    }

    /// Drops the job without acknowledging it, because its transaction decides the outcome.
    pub(super) fn forget(mut self) {
        self.disarm().act(|worker| worker.forget(self.receipt));
    }

    fn finish(mut self, ack: &Ack) -> Completion {
        self.disarm().ack(&[self.receipt], ack)
    }

    /// Keeps both `Drop` and a runner from acknowledging the job.
    fn disarm(&mut self) -> Arc<Handle> {
        if let Some(is_answered) = &self.is_answered {
            is_answered.store(true, Ordering::Relaxed);
        }
        self.handle.take().expect("an answer consumes its job")
    }

    fn handle(&self) -> &Arc<Handle> {
        self.handle.as_ref().expect("an answer consumes its job")
    }
}

impl Outstanding {
    pub(super) fn receipt(&self) -> Receipt {
        self.receipt
    }

    /// Acknowledges the job, unless it has already been acknowledged.
    pub(super) fn answer(&self, ack: &Ack) {
        if !self.is_answered.swap(true, Ordering::Relaxed) {
            self.handle.ack(&[self.receipt], ack);
        }
    }
}

impl Handle {
    fn act<R>(&self, act: impl FnOnce(&mut Worker<'_, Token>) -> R) -> Option<R> {
        with_worker(&self.inner, self.id, act)
    }

    fn ack(&self, receipts: &[Receipt], ack: &Ack) -> Completion {
        Completion::begin(&self.inner, |engine, now, effects| {
            engine.worker(now, self.id, effects, |it| it.ack(receipts, ack))
        })
        .lingering_in(self.id)
    }
}

pub(super) fn with_worker<R>(
    inner: &Inner,
    id: ConsumerId,
    act: impl FnOnce(&mut Worker<'_, Token>) -> R,
) -> Option<R> {
    let mut step = inner.shared.step();
    let core = &mut *step.core;
    let result = core.engine.worker(step.now, id, &mut core.effects, act);
    step.finish();
    result
}

/// A stream of jobs, which ends only when the client shuts down. An unacknowledged job is redelivered.
impl futures_core::Stream for QueueWorker {
    type Item = Result<Job, QueueError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(context, 1).map_ok(|mut jobs| jobs.remove(0)).map(unless_closed)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(handle) = self.0 {
            handle.act(|worker| worker.cancel());
        }
    }
}

impl Drop for QueueWorker {
    fn drop(&mut self) {
        self.handle.inner.shared.lock().notifications.consumers.remove(&self.handle.id);
        self.handle.act(|worker| worker.drain());
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if let (Some(handle), None) = (&self.handle, &self.is_answered) {
            handle.ack(&[self.receipt], &Ack::Release(None));
        }
    }
}

impl Drop for Outstanding {
    fn drop(&mut self) {
        self.answer(&Ack::Release(None));
    }
}

impl Drop for Watching<'_> {
    fn drop(&mut self) {
        if let Some(call) = self.call {
            self.handle.act(|worker| worker.unwatch_lease(call));
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.act(|worker| worker.end());
    }
}

/// Turns the error of a closed client into the end of a stream.
fn unless_closed<D>(item: Result<D, QueueError>) -> Option<Result<D, QueueError>> {
    let is_closed = item.as_ref().is_err_and(|failure| failure.error == Error::Closed);
    (!is_closed).then_some(item)
}
