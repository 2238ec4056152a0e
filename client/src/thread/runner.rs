//! Runs a handler for each job of a queue, for async code and for threads.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::signal::Signal;
use super::worker::{Job, Outstanding, QueueWorker};
use super::{AsyncClient, Client, alarm};
use crate::engine::{Ack, QueueConfig, QueueError};

/// How often a blocked runner checks its flag. It has to poll, because a signal handler can set a flag but cannot wake
/// a thread.
const FLAG_PERIOD: Duration = Duration::from_millis(50);

/// The least time for the last acknowledgments, unless the client has closed itself by then.
const ACK_TIME_MIN: Duration = Duration::from_secs(2);

/// The result of a handler. `Ok` accepts the job. An error releases it for another delivery, after the queue's backoff.
pub type JobResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Runs a handler for each job of a queue, with a concurrency limit and a clean shutdown.
///
/// - The runner leases only as many jobs as it can start, and keeps their leases while they run.
/// - A handler that returns `Ok` accepts its job. If a handler fails or panics, the runner logs the cause, releases the
///   job, and uses the cause as the job's dead-letter reason. A handler may also acknowledge the job itself, for
///   example with [`Job::reject`], in which case the runner sends no acknowledgment.
/// - A handler that exceeds [`QueueConfig::processing_max`] loses its job, but occupies its concurrency slot until it
///   returns. [`Job::lease_lost`] tells the handler when to give up.
/// - The runner waits out outages of any length.
/// - At shutdown, the runner starts no new jobs, lets the running ones [finish](Self::shutdown_grace), and returns when
///   their acknowledgments are durable.
///
/// ```no_run
/// # async fn send_mail(_: Option<&[u8]>) -> std::io::Result<()> { Ok(()) }
/// # async fn example(shutdown: impl Future) -> Result<(), Box<dyn std::error::Error>> {
/// let client = corelog::Builder::from_env().connect_async().await?;
/// let runner = client.worker("mails").concurrency(32);
/// runner.run_until(shutdown, |job| async move { Ok(send_mail(job.value()).await?) }).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a runner does nothing until it is run"]
pub struct JobRunner {
    client: Client,
    config: QueueConfig,
    concurrency: usize,
    shutdown_grace: Duration,
}

/// A job whose handler is still running.
struct Running<F> {
    handler: Pin<Box<F>>,
    job: Outstanding,
}

/// A job for a thread, and the signal that receives its result.
type Task = (Job, Arc<Signal<JobResult>>);

impl Client {
    /// Prepares a runner for a queue, which is specified by a topic name or a [`QueueConfig`]. The runner creates the
    /// queue if necessary.
    pub fn worker(&self, queue: impl Into<QueueConfig>) -> JobRunner {
        JobRunner {
            client: self.clone(),
            config: queue.into(),
            concurrency: 1,
            shutdown_grace: Duration::from_secs(5),
        }
    }
}

impl AsyncClient {
    /// Like [`Client::worker`].
    pub fn worker(&self, queue: impl Into<QueueConfig>) -> JobRunner {
        self.client.worker(queue)
    }
}

impl JobRunner {
    /// Sets the number of jobs that may run at a time. The default and the minimum are 1.
    pub fn concurrency(self, jobs: usize) -> Self {
        Self { concurrency: jobs.max(1), ..self }
    }

    /// Sets how long running handlers get to finish at shutdown. Default 5 s, which leaves 2 s of the client's
    /// [close timeout](crate::Builder::close_timeout) for the acknowledgments. Slower handlers are dropped, and their jobs
    /// are released without counting as failed. If you raise this and use [`Client::begin_shutdown`], raise the close
    /// timeout too, because jobs that finish after it cannot be acknowledged, and run again.
    ///
    /// [`run_on_threads`](Self::run_on_threads) cannot stop a handler, and always waits for it.
    pub fn shutdown_grace(self, time: Duration) -> Self {
        Self { shutdown_grace: time, ..self }
    }

    /// Runs async handlers until `shutdown` completes, or the client [shuts down](Client::begin_shutdown). It needs no
    /// particular runtime.
    ///
    /// All handlers run within this future, so a handler that blocks holds up the others. Dropping the future releases
    /// the running jobs.
    ///
    /// # Errors
    /// Fails if the topic or queue was deleted, access is denied, or the queue's settings differ from the requested
    /// ones. These permanent errors are returned after the running jobs have finished. Also fails if the brokers stayed
    /// unreachable during the shutdown, in which case finished jobs will run again.
    pub async fn run_until<F: Future<Output = JobResult>>(
        self,
        shutdown: impl Future,
        mut handler: impl FnMut(Job) -> F,
    ) -> Result<(), QueueError> {
        let config = &self.config;
        let worker =
            self.client.queue(config.clone()).map_err(|error| config.error(None, error))?;
        let (mut shutdown, mut running) = (pin!(shutdown), Vec::new());
        let outcome = poll_fn(|context| {
            poll_handlers(config, &mut running, context);
            if shutdown.as_mut().poll(context).is_ready() {
                return Poll::Ready(Ok(()));
            }
            let failure = self.start_jobs(&worker, &mut running, &mut handler, context);
            if self.client.is_shutting_down() { Poll::Ready(Ok(())) } else { failure.map(Err) }
        })
        .await;

        let closing = self.client.inner.shutdown.begin_close();
        worker.stop_fetching();
        let finished = poll_fn(|context| {
            poll_handlers(config, &mut running, context);
            if running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        alarm::within(self.shutdown_grace, finished).await;
        for Running { handler, job } in running {
            // Drop the handler first, so that the job never runs twice concurrently.
            drop(handler);
            tracing::warn!(topic = config.topic, receipt = %job.receipt(), "releasing a job that outlasts the shutdown");
            job.answer(&Ack::Return);
        }

        let closed = worker.close_within(closing.time_left().max(ACK_TIME_MIN)).await;
        outcome.and(closed.map_err(|error| config.error(None, error)))
    }

    /// Fills the free slots with new jobs. Returns ready only if an error ends the run.
    fn start_jobs<F>(
        &self,
        worker: &QueueWorker,
        running: &mut Vec<Running<F>>,
        handler: &mut impl FnMut(Job) -> F,
        context: &mut Context<'_>,
    ) -> Poll<QueueError> {
        // While all slots are busy, nothing else would wake the runner when the client begins its shutdown.
        worker.watch_shutdown(context);

        // An isolated job is suspected of crashing workers, and is blamed if this worker dies. No other job may start
        // alongside it, because the other job could be the real cause of a crash.
        while running.len() < self.concurrency && (running.is_empty() || !worker.holds_isolated()) {
            let jobs =
                match std::task::ready!(worker.poll(context, self.concurrency - running.len())) {
                    Ok(jobs) => jobs,
                    Err(error) if error.error.may_retry() || !error.error.is_definite() => {
                        tracing::warn!(%error, "a worker cannot get jobs and keeps retrying");
                        continue;
                    }
                    Err(error) => return Poll::Ready(error),
                };
            for mut job in jobs {
                let outstanding = job.leave_answer_to_runner();
                match catch_unwind(AssertUnwindSafe(|| Box::pin(handler(job)))) {
                    Ok(handler) => running.push(Running { handler, job: outstanding }),
                    Err(_) => answer(&self.config, outstanding, Err(PANICKED.into())),
                }
            }
            // The new handlers need their first poll.
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Runs blocking handlers on one thread per concurrency slot, until `shutdown` is true.
    ///
    /// ```no_run
    /// # use std::sync::atomic::AtomicBool;
    /// static SHUTDOWN: AtomicBool = AtomicBool::new(false);
    /// let runner = corelog::Builder::from_env().connect()?.worker("thumbnails").concurrency(4);
    /// runner.run_on_threads(&SHUTDOWN, |job| Ok(std::fs::write("last", job.value().unwrap_or_default())?))?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// As for [`run_until`](Self::run_until).
    ///
    /// # Panics
    /// If a thread cannot be spawned.
    pub fn run_on_threads(
        self,
        shutdown: &AtomicBool,
        handler: impl Fn(Job) -> JobResult + Sync,
    ) -> Result<(), QueueError> {
        let (sender, tasks) = channel::<Task>();
        let (tasks, config) = (Mutex::new(tasks), self.config.clone());
        let shared = Arc::clone(&self.client.inner.shared);
        std::thread::scope(|scope| {
            for _ in 0..self.concurrency {
                scope.spawn(|| work_off(&tasks, &handler));
            }
            let flag = poll_fn(|_| match shutdown.load(Ordering::Relaxed) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            });
            // The threads exit when this future, which owns the sender, is dropped.
            let mut run = pin!(self.shutdown_grace(Duration::MAX).run_until(flag, move |job| {
                let result = Arc::new(Signal::default());
                sender.send((job, Arc::clone(&result))).expect("the receiver outlives the threads");
                poll_fn(move |context| result.poll(context))
            }));
            loop {
                let waited = shared.block_until(Some(Instant::now() + FLAG_PERIOD), &mut run);
                if let Some(outcome) = waited.map_err(|error| config.error(None, error))? {
                    return outcome;
                }
            }
        })
    }
}

const PANICKED: &str = "the handler has panicked";

/// Polls each handler once, and acknowledges the jobs whose handlers have finished.
fn poll_handlers<F: Future<Output = JobResult>>(
    config: &QueueConfig,
    running: &mut Vec<Running<F>>,
    context: &mut Context<'_>,
) {
    for Running { mut handler, job } in std::mem::take(running) {
        match catch_unwind(AssertUnwindSafe(|| handler.as_mut().poll(context))) {
            Ok(Poll::Pending) => running.push(Running { handler, job }),
            Ok(Poll::Ready(result)) => answer(config, job, result),
            Err(_) => answer(config, job, Err(PANICKED.into())),
        }
    }
}

fn answer(config: &QueueConfig, job: Outstanding, result: JobResult) {
    match result {
        Ok(()) => job.answer(&Ack::Accept),
        Err(error) => {
            let (topic, queue, receipt) = (&config.topic, &config.queue, job.receipt());
            tracing::warn!(topic, queue, %receipt, %error, "a job has failed");
            job.answer(&Ack::Fail(error.to_string()));
        }
    }
}

/// The main loop of one handler thread.
fn work_off(tasks: &Mutex<Receiver<Task>>, handler: &impl Fn(Job) -> JobResult) {
    // The closure releases the lock before the handler runs.
    let next = || tasks.lock().unwrap_or_else(PoisonError::into_inner).recv().ok();
    while let Some((job, result)) = next() {
        let outcome = catch_unwind(AssertUnwindSafe(|| handler(job)));
        result.set(outcome.unwrap_or_else(|_| Err(PANICKED.into())));
    }
}
