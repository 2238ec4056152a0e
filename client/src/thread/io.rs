//! The IO thread: waits for sockets and timers, reads, steps the engine and delivers results. It alone runs callbacks,
//! so they run one at a time and in order.

use super::core::Shared;
use super::delivery::{Outcome, Token};
use super::notifications::{Answer, PendingNotifications};
use crate::engine::Event;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub(super) struct IoThread {
    pub shared: Arc<Shared>,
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

    fn run(self) {
        let ending = CloseOnExit(Arc::clone(&self.shared));
        self.shared.lock().io.thread = Some(std::thread::current().id());
        let mut used: Vec<Vec<Token>> = Vec::new();
        let mut pending = PendingNotifications::default();
        let mut busy_until = Instant::now();
        while let Some(timeout) = self.prepare(&mut used, &mut pending, busy_until) {
            self.deliver(&mut pending, &mut used);
            match self.poll(timeout, &mut pending, &mut used) {
                Err(error) if error.kind() != ErrorKind::Interrupted => {
                    tracing::error!(%error, "polling sockets failed: the client stops");
                    break;
                }
                _ if self.spin.is_zero() => {}
                Ok(true) => busy_until = Instant::now() + self.spin,
                // A sender or a kernel worker on this core must not wait for the end of the spin.
                _ => std::thread::yield_now(),
            }
            self.deliver(&mut pending, &mut used);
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
        let now = self.shared.monotonic();
        core.io.is_asleep = true;
        // A timer that has fired does not fire again.
        core.io.sleeps_until.take_if(|at| *at <= now);
        match &self.shared.poller.standby {
            Some(standby) => core.io.set_timer(standby, wake, now),
            None => core.io.sleeps_until = wake,
        }
        Some(wake.map(|wake| Duration::from_nanos(wake.since(now))))
    }

    /// Sleeps for at most `timeout`, then handles the events of the sockets. Returns whether there were any.
    fn poll(
        &self,
        mut timeout: Option<Duration>,
        pending: &mut PendingNotifications,
        used: &mut Vec<Vec<Token>>,
    ) -> io::Result<bool> {
        let poller = &self.shared.poller;
        if let Some(standby) = &poller.standby
            && timeout.replace(Duration::ZERO) != Some(Duration::ZERO)
        {
            standby.sleep()?;
        }
        let Some(mut reader) = poller.reader() else { return Ok(false) };
        let has_events = reader.wait(timeout)?;
        self.shared.lock().io.is_asleep = false;
        reader.handle_events(&self.shared, |step, has_next| {
            step.finish_on_io_thread(pending);
            // The last results wait until the sockets are free, so that a thread that they wake can borrow them.
            if has_next {
                self.deliver(pending, used);
            }
        });
        Ok(has_events)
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
