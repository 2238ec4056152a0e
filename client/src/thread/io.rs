//! The IO thread: waits for sockets and timers, reads, steps the engine and delivers results. It alone runs callbacks,
//! so they run one at a time and in order.

use super::core::Shared;
use super::delivery::{Outcome, Token};
use super::notifications::{Answer, PendingNotifications};
use crate::engine::{Event, LinkId};
use mio::{Events, Poll};
use std::io::{self, ErrorKind, Read};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Token of the waker. Links are numbered from 1.
pub(super) const WAKER: mio::Token = mio::Token(0);

/// Maximum bytes per read: a quarter of a typical L2 cache.
const READ_BYTES: usize = 256 << 10;

pub(super) struct IoThread {
    pub shared: Arc<Shared>,
    pub poll: Poll,
    /// Time to poll for work without sleeping.
    pub spin: Duration,
}

/// Closes the client when the IO thread ends, even by a panic, and wakes every waiting thread.
struct CloseOnExit(Arc<Shared>);

impl Drop for CloseOnExit {
    fn drop(&mut self) {
        let mut step = self.0.step();
        let now = step.now;
        step.core.is_stopping = true;
        let core = &mut *step.core;
        core.engine.close(now, &mut core.effects);
        for signal in core.notifications.consumers.values() {
            signal.set(());
        }
        let mut pending = PendingNotifications::default();
        step.finish_on_io_thread(&mut pending);
        pending.outcomes.into_iter().for_each(|outcome| drop(outcome.report()));
        pending.answers.into_iter().for_each(Answer::send);
        let mut core = self.0.lock();
        pending.flushes.append(&mut core.notifications.take_flushes());
        drop(core);
        pending.flushes.into_iter().for_each(|flush| flush.set(()));
    }
}

impl IoThread {
    /// Starts the thread, on `core` if one is given.
    pub(super) fn spawn(self, core: Option<usize>) -> io::Result<JoinHandle<()>> {
        let start =
            move || std::thread::Builder::new().name("corelog-io".into()).spawn(move || self.run());
        let Some(core) = core else { return start() };
        // A thread inherits the cores of its parent, and the caller's thread must keep its own.
        let parent = std::thread::Builder::new().spawn(move || {
            let named = |error: io::Error| {
                io::Error::new(
                    error.kind(),
                    format!("cannot pin the IO thread to core {core}: {error}"),
                )
            };
            pin(core).map_err(named).and_then(|()| start())
        })?;
        parent.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn run(mut self) {
        let ending = CloseOnExit(Arc::clone(&self.shared));
        self.shared.lock().io.thread = Some(std::thread::current().id());
        let mut events = Events::with_capacity(64);
        let mut buffer = vec![0; READ_BYTES];
        let mut used: Vec<Vec<Token>> = Vec::new();
        let mut pending = PendingNotifications::default();
        let mut busy_until = Instant::now();
        while let Some(timeout) = self.prepare(&mut used, &mut pending, busy_until) {
            self.deliver(&mut pending, &mut used);
            if let Err(error) = self.poll.poll(&mut events, timeout)
                && error.kind() != ErrorKind::Interrupted
            {
                tracing::error!(%error, "polling sockets failed: the client stops");
                break;
            }
            self.shared.lock().io.is_asleep = false;
            if !self.spin.is_zero() && !events.is_empty() {
                busy_until = Instant::now() + self.spin;
            } else if !self.spin.is_zero() {
                // A sender or a kernel worker on this core must not wait for the end of the spin.
                std::thread::yield_now();
            }
            for event in &events {
                if event.token() == WAKER {
                    continue;
                }
                let link = LinkId(event.token().0 as u64);
                if event.is_writable() || event.is_error() {
                    let mut step = self.shared.step();
                    let now = step.now;
                    step.core.on_writable(now, link);
                    step.finish_on_io_thread(&mut pending);
                }
                if event.is_readable() || event.is_read_closed() || event.is_error() {
                    let is_over = event.is_read_closed() || event.is_error();
                    self.read(link, is_over, &mut buffer, &mut pending);
                }
                self.deliver(&mut pending, &mut used);
            }
        }
        // Deliver the results of the last step.
        self.deliver(&mut pending, &mut used);
        drop(ending);
    }

    /// Processes timers, and returns how long to sleep: `Some(None)` is without limit. None: stop the thread.
    fn prepare(
        &self,
        used: &mut Vec<Vec<Token>>,
        pending: &mut PendingNotifications,
        busy_until: Instant,
    ) -> Option<Option<Duration>> {
        let mut step = self.shared.step();
        let now = step.now;
        let core = &mut *step.core;
        if core.is_stopping {
            return None;
        }
        used.drain(..).for_each(|tokens| core.engine.recycle(tokens));
        if core.engine.next_wake().is_some_and(|wake| wake <= now.monotonic) {
            core.engine.on_event(now, Event::Timer, &mut core.effects);
        }
        step.finish_on_io_thread(pending);
        let mut core = self.shared.lock();
        if core.is_stopping {
            return None;
        }
        if let Some(name) = core.lookups.pop() {
            drop(core);
            super::lookup::resolve(&self.shared, &name);
            return Some(Some(Duration::ZERO));
        }
        let wake = core.engine.next_wake();
        let spinning = !self.spin.is_zero() && Instant::now() < busy_until;
        if spinning || !pending.is_empty() {
            return Some(Some(Duration::ZERO));
        }
        core.io.sleeps_until = wake;
        core.io.is_asleep = true;
        let now = self.shared.monotonic();
        Some(wake.map(|wake| Duration::from_nanos(wake.since(now))))
    }

    /// Reads a socket until it is empty, since readiness and end are reported only once. `is_over`: the end has been
    /// reported.
    fn read(
        &self,
        link: LinkId,
        is_over: bool,
        buffer: &mut [u8],
        pending: &mut PendingNotifications,
    ) {
        let Some(stream) = self.shared.lock().stream(link) else { return };
        loop {
            let read = (&*stream).read(buffer);
            let mut step = self.shared.step();
            let now = step.now;
            let core = &mut *step.core;
            let more = match read {
                Ok(0) => {
                    core.on_ended(link);
                    false
                }
                Ok(bytes) => {
                    let whole = bytes == buffer.len();
                    let bytes = buffer.get(..bytes).unwrap_or_default();
                    let event = Event::Received { link, bytes };
                    core.engine.on_event(now, event, &mut core.effects);
                    // A short read has emptied the socket. Later data causes another event.
                    whole || is_over
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => false,
                Err(error) if error.kind() == ErrorKind::Interrupted => true,
                Err(error) => {
                    tracing::debug!(%error, "read failed");
                    core.on_ended(link);
                    false
                }
            };
            step.finish_on_io_thread(pending);
            // Notify waiting threads now, since reading may go on for long.
            pending.answers.drain(..).for_each(Answer::send);
            if !more {
                return;
            }
        }
    }

    fn deliver(&self, pending: &mut PendingNotifications, used: &mut Vec<Vec<Token>>) {
        pending.answers.drain(..).for_each(Answer::send);
        used.extend(pending.outcomes.drain(..).map(Outcome::report));
        pending.flushes.drain(..).for_each(|flush| flush.set(()));
        if !pending.tickets.is_empty() {
            self.shared.end_deliveries(pending.tickets.drain(..));
        }
    }
}

#[cfg(target_os = "linux")]
fn pin(core: usize) -> io::Result<()> {
    use rustix::thread::{CpuSet, sched_setaffinity};
    let mut cores = CpuSet::new();
    if core < CpuSet::MAX_CPU {
        cores.set(core);
    }
    Ok(sched_setaffinity(None, &cores)?)
}

#[cfg(not(target_os = "linux"))]
fn pin(_core: usize) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}
