//! [`PolledProducer`]: the engine and its sockets, driven by the application's own loop.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mio::{Events, Poll};

use crate::clock::Clock;
use crate::engine::{Accepted, AdminRequest, Config, Effect, Effects, Engine, Event, LinkId};
use crate::error::report_at_drop;
use crate::net::input::Buffers;
use crate::net::links::Links;
use crate::net::security::Security;
use crate::net::socket::Sockets;
use crate::resolution::PendingBatches;
use crate::{Connection, Error, Metrics, Record, Report, net};

/// Maximum number of sockets that one system call reports as ready.
const EVENTS_MAX: usize = 64;

/// A producer for pinned threads and event loops. It starts no thread, and shares no lock with any other thread.
///
/// It offers the same guarantees as [`Producer`](crate::Producer), and supports TLS and logins. However, it makes
/// progress only while one of its methods is running. Call [`poll`](Self::poll) continuously, or whenever the
/// producer's file descriptor is readable or its [`timeout`](Self::timeout) has passed. Each record has a tag of your
/// choice, which is returned with the record's result. If that result is [`Error::OutcomeUnknown`], keep polling: a later
/// poll gives its [`PendingRecord`](crate::PendingRecord) the final outcome.
///
/// Once the producer's buffers have grown, sending a record needs no allocation. With TLS, rustls allocates for each
/// write and read.
///
/// ```no_run
/// use corelog::{Builder, Record};
///
/// let mut producer = Builder::from_env().polled()?;
/// producer.send(&Record::to("ticks").value("101.5"), 1)?;
/// while producer.records_queued() > 0 {
///     producer.poll(|tag, result| match result {
///         Ok(report) => println!("tick {tag} is at {:?}", report.offset),
///         Err(error) => eprintln!("tick {tag} has failed: {error}"),
///     })?;
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct PolledProducer {
    driven: Driven,
    readiness: Poll,
    events: Events,
    buffers: Buffers,
    /// The bootstrap addresses that are host names.
    names: Vec<String>,
    close_timeout: Duration,
    /// Number of accepted records whose result the application has not received yet.
    records_queued: u64,
    pending_batches: PendingBatches,
}

/// The engine, together with all the state that one of its steps changes.
struct Driven {
    engine: Engine<u64>,
    effects: Effects<u64>,
    sockets: Sockets,
    clock: Clock,
    /// The outcomes of records, which are kept until the next poll.
    results: VecDeque<Effect<u64>>,
    /// The result of the request that [`PolledProducer::prepare`] is waiting for.
    prepared: Option<Result<(), Error>>,
}

impl PolledProducer {
    pub(crate) fn new(
        config: Config,
        security: Security,
        close_timeout: Duration,
    ) -> io::Result<Self> {
        let readiness = Poll::new()?;
        let names = config.names.clone();
        let driven = Driven {
            engine: Engine::new(config, crate::seed::fresh()),
            effects: Vec::new(),
            sockets: Sockets::new(Arc::new(readiness.registry().try_clone()?), security),
            clock: Clock::new(),
            results: VecDeque::new(),
            prepared: None,
        };

        let events = Events::with_capacity(EVENTS_MAX);
        let mut producer = Self {
            driven,
            readiness,
            events,
            buffers: Buffers::new(),
            names,
            close_timeout,
            records_queued: 0,
            pending_batches: PendingBatches::default(),
        };
        producer.resolve_names()?;
        Ok(producer)
    }

    /// Resolves the host names among the bootstrap addresses again. This blocks, so the producer never does it
    /// automatically. It is needed only if all brokers have moved, because any reachable broker tells the producer the
    /// addresses of the others.
    ///
    /// # Errors
    /// `NotFound` if there are names and none can be resolved. The names then keep their previous addresses.
    pub fn resolve_names(&mut self) -> io::Result<()> {
        let mut failures = Vec::new();
        for name in &self.names {
            let found = net::resolve(name);
            if let Err(cause) = &found {
                failures.push(format!("cannot resolve {name}: {cause}"));
            }
            self.driven.step(|links| links.report(Event::Resolved { name, found }));
        }

        if !failures.is_empty() && failures.len() == self.names.len() {
            return Err(io::Error::new(ErrorKind::NotFound, failures.join("; ")));
        }
        Ok(())
    }

    /// Like [`Producer::prepare`](crate::Producer::prepare). This blocks, so call it before your event loop starts. The
    /// results of earlier records are kept for the next poll.
    ///
    /// # Errors
    /// As for [`Producer::prepare`](crate::Producer::prepare).
    pub fn prepare(&mut self, topic: &str) -> Result<(), Error> {
        let request = AdminRequest::Prepare { topic: topic.into(), partition: 0 };
        self.driven.prepared = None;
        self.driven.step(|links| {
            let deadline =
                links.now.monotonic.after(links.engine.producer_config().delivery_nanos_max);
            links.engine.request(links.now, request, deadline, links.effects)
        });

        loop {
            if let Some(result) = self.driven.prepared.take() {
                return result;
            }
            self.work(self.driven.next_timer().unwrap_or_default()).or(Err(Error::Closed))?;
        }
    }

    /// Accepts a record, and writes it to the socket unless the record has to wait for earlier records. Never blocks.
    ///
    /// # Errors
    /// If the record was not accepted, in which case no result follows. After [`Error::Full`], poll and try again.
    pub fn send(&mut self, record: &Record<'_>, tag: u64) -> Result<(), Error> {
        let Driven { engine, effects, clock, .. } = &mut self.driven;
        let accepted =
            engine.produce(clock.now(), record, tag, effects).map_err(|(error, _)| error)?;
        self.records_queued += 1;
        if accepted == Accepted::Scheduled {
            self.driven.step(|_| {});
        }
        Ok(())
    }

    /// Does all work that is ready, and passes the tag and the result of each finished record to `on_result`. Never
    /// blocks. Afterwards the descriptor is not readable, so an edge-triggered loop may wait for it.
    ///
    /// # Errors
    /// Only if the operating system cannot poll the sockets. An outage is not an error here, but it causes records to
    /// fail at their deadlines.
    pub fn poll(&mut self, on_result: impl FnMut(u64, Result<&Report, &Error>)) -> io::Result<()> {
        self.wait(Duration::ZERO, on_result)
    }

    /// Like [`poll`](Self::poll), but first sleeps until there is work, for at most `patience`. The system rounds the
    /// sleep up to milliseconds.
    ///
    /// # Errors
    /// As for [`poll`](Self::poll).
    pub fn wait(
        &mut self,
        patience: Duration,
        mut on_result: impl FnMut(u64, Result<&Report, &Error>),
    ) -> io::Result<()> {
        let worked = self.work(patience.min(self.timeout().unwrap_or(patience)));
        self.report_results(&mut on_result);
        worked
    }

    /// Time until [`poll`](Self::poll) must be called even if the descriptor does not become readable. None if no timer
    /// is set. Each send and each poll may change this time.
    #[must_use]
    pub fn timeout(&self) -> Option<Duration> {
        if !self.driven.results.is_empty() {
            return Some(Duration::ZERO);
        }
        self.driven.next_timer()
    }

    /// Number of accepted records whose result has not been reported by a poll yet.
    #[must_use]
    pub fn records_queued(&self) -> u64 {
        self.records_queued
    }

    /// Like [`Client::metrics`](crate::Client::metrics).
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        self.driven.engine.metrics()
    }

    /// Like [`Client::connections`](crate::Client::connections).
    #[must_use]
    pub fn connections(&self) -> Vec<Connection> {
        self.driven.engine.connections()
    }

    /// Like [`close_within`](Self::close_within), with the [close timeout](crate::Builder::close_timeout).
    /// Dropping the producer does the same, but can only log the failures. Both block, so an event loop first polls
    /// until [`records_queued`](Self::records_queued) is 0.
    pub fn close(mut self, mut on_result: impl FnMut(u64, Result<&Report, &Error>)) {
        self.finish(self.close_timeout, &mut on_result);
    }

    /// Blocks until every record has a result or `timeout` has passed, and then fails the remaining records. All
    /// results are passed to `on_result`.
    pub fn close_within(
        mut self,
        timeout: Duration,
        mut on_result: impl FnMut(u64, Result<&Report, &Error>),
    ) {
        self.finish(timeout, &mut on_result);
    }

    fn finish(&mut self, timeout: Duration, on_result: &mut OnResult<'_>) {
        let begun = Instant::now();
        self.driven.step(|links| links.engine.flush(links.now, links.effects));
        while self.records_queued > 0
            && let Some(left) = timeout.checked_sub(begun.elapsed())
            && self.wait(left, &mut *on_result).is_ok()
        {}

        self.driven.step(|links| links.engine.close(links.now, links.effects));
        self.report_results(on_result);
    }

    fn work(&mut self, mut sleep: Duration) -> io::Result<()> {
        loop {
            match self.readiness.poll(&mut self.events, Some(std::mem::take(&mut sleep))) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                polled => polled?,
            }
            for event in &self.events {
                self.driven.on_ready(event, &mut self.buffers);
            }
            if self.events.iter().count() < EVENTS_MAX {
                break;
            }
        }

        // Timers run after the reads, so that a request does not time out if its reply has already arrived.
        if self.driven.engine.next_wake().is_some_and(|at| at <= self.driven.clock.monotonic()) {
            self.driven.step(|links| links.report(Event::Timer));
        }
        Ok(())
    }

    fn report_results(&mut self, on_result: &mut OnResult<'_>) {
        while let Some(effect) = self.driven.results.pop_front() {
            let mut unknown = Vec::new();
            let (mut result, tags) = match effect {
                Effect::Delivered(delivered) => {
                    (Ok(Report::of_first(&delivered)), delivered.tokens)
                }
                Effect::Failed(failed) => {
                    unknown = self.pending_batches.on_failed(&failed);
                    (Err(failed.error), failed.tokens)
                }
                Effect::OutcomeResolved { batch, resolution } => {
                    self.pending_batches.take(batch).inspect(|batch| batch.resolve(&resolution));
                    continue;
                }
                _ => continue,
            };
            self.records_queued -= tags.len() as u64;

            for (index, &tag) in tags.iter().enumerate() {
                on_result(tag, unknown.get(index).map_or(result.as_ref(), Err));
                if let Ok(Report { offset: Some(offset), .. }) = &mut result {
                    *offset = offset.advance(1);
                }
            }
            self.driven.engine.recycle(tags);
        }
    }
}

type OnResult<'a> = dyn FnMut(u64, Result<&Report, &Error>) + 'a;

impl Driven {
    /// Runs `act` on the engine, and carries out the resulting effects.
    fn step<R>(&mut self, act: impl FnOnce(&mut Links<'_, u64>) -> R) -> R {
        let Self { engine, effects, sockets, clock, results, prepared } = self;
        let mut links = Links { engine, effects, sockets, now: clock.now() };
        let returned = act(&mut links);
        links.carry_out(|effect| match effect {
            Effect::Delivered(_) | Effect::Failed(_) | Effect::OutcomeResolved { .. } => {
                results.push_back(effect)
            }
            Effect::Answered { answer, .. } => *prepared = Some(answer.map(drop)),
            _ => {}
        });
        returned
    }

    fn next_timer(&self) -> Option<Duration> {
        Some(Duration::from_nanos(self.engine.next_wake()?.since(self.clock.monotonic())))
    }

    fn on_ready(&mut self, event: &mio::event::Event, buffers: &mut Buffers) {
        let link = LinkId(event.token().0 as u64);
        let Some(socket) = self.sockets.get(link).map(|socket| socket.read_half()) else { return };
        if socket.awaits_writable && (event.is_writable() || event.is_error()) {
            self.step(|links| links.on_writable(link));
        }

        let is_closed = event.is_read_closed() || event.is_error();
        let mut is_readable = event.is_readable() || is_closed;
        while is_readable {
            let input = buffers.read(&socket);
            is_readable = self.step(|links| links.on_input(link, input, is_closed));
        }
    }
}

/// A single descriptor represents all connections, and never changes. It is readable when [`PolledProducer::poll`] has
/// work to do.
#[cfg(unix)]
impl std::os::fd::AsFd for PolledProducer {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.readiness.registry().as_fd()
    }
}

#[cfg(unix)]
impl std::os::fd::AsRawFd for PolledProducer {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.readiness.as_raw_fd()
    }
}

impl Drop for PolledProducer {
    fn drop(&mut self) {
        let timeout = if std::thread::panicking() { Duration::ZERO } else { self.close_timeout };
        let mut failed_count = 0;
        let mut first_error = None;
        self.finish(timeout, &mut |_, result| {
            if let Err(error) = result {
                failed_count += 1;
                first_error.get_or_insert_with(|| error.clone());
            }
        });

        if let Some(error) = first_error {
            report_at_drop(format_args!(
                "{failed_count} records have failed, the first one with: {error}"
            ));
        }
    }
}

impl std::fmt::Debug for PolledProducer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PolledProducer")
            .field("records_queued", &self.records_queued)
            .finish_non_exhaustive()
    }
}
