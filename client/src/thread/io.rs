//! The IO thread of a client: waits for sockets and timers, reads, steps the engine and delivers results.
//! Only the IO thread runs callbacks, so they run one at a time and in order.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::core::Shared;
use super::delivery::{Outcome, Token};
use super::notifications::{Answer, PendingNotifications};
use super::signal::Signal;
use crate::engine::Event;

/// State of the IO thread. Dropping it closes the client, even in a panic, and wakes every waiting thread.
pub(super) struct IoThread {
    shared: Arc<Shared>,
    pending: PendingNotifications,
    /// Emptied token vectors, on their way back to the engine.
    used: Vec<Vec<Token>>,
    /// Last, so that the thread has released the client by then.
    _stopped: SetOnDrop,
}

struct SetOnDrop(Arc<Signal<()>>);

/// The IO thread's next action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Next {
    /// Goes on without sleeping.
    Continue,
    /// Sleeps until an event, and at most for this time if there is one.
    Sleep(Option<Duration>),
    Stop,
}

impl IoThread {
    /// Starts the thread, pinned to `core` if one is given. `spin`: time to poll for work without sleeping.
    pub(super) fn start(
        shared: &Arc<Shared>,
        spin: Duration,
        core: Option<usize>,
    ) -> io::Result<()> {
        let thread = Self {
            shared: Arc::clone(shared),
            pending: PendingNotifications::default(),
            used: Vec::new(),
            _stopped: SetOnDrop(Arc::clone(&shared.stopped)),
        };
        let Some(core) = core else { return thread.spawn(spin) };
        // A thread inherits the cores of its parent, and the caller's thread must keep its own.
        let parent = std::thread::Builder::new().spawn(move || {
            let named = |error: io::Error| {
                io::Error::new(
                    error.kind(),
                    format!("cannot pin the IO thread to core {core}: {error}"),
                )
            };
            pin(core).map_err(named).and_then(|()| thread.spawn(spin))
        })?;
        parent.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn spawn(self, spin: Duration) -> io::Result<()> {
        std::thread::Builder::new()
            .name("corelog-io".into())
            .spawn(move || self.run(spin))
            .map(drop)
    }

    fn run(mut self, spin: Duration) {
        self.shared.io_thread.set_to_this_thread();
        let mut busy_until = Instant::now();
        loop {
            let next = self.prepare(!spin.is_zero() && Instant::now() < busy_until);
            self.deliver();
            let mut timeout = Some(Duration::ZERO);
            match (next, &self.shared.poller.standby) {
                (Next::Stop, _) => return,
                (Next::Continue, _) => {}
                // `prepare` has set the timer of the standby.
                (Next::Sleep(_), Some(standby)) => standby.sleep(),
                // Without a standby, the thread sleeps on the sockets.
                (Next::Sleep(time), None) => timeout = time,
            }
            match self.poll(timeout) {
                _ if spin.is_zero() => {}
                true => busy_until = Instant::now() + spin,
                // A sender or a kernel worker on this core must not wait for the end of the spin.
                false => std::thread::yield_now(),
            }
            self.deliver();
        }
    }

    /// Processes timers, and plans the next sleep.
    fn prepare(&mut self, is_spinning: bool) -> Next {
        let mut step = self.shared.step();
        let now = step.now;
        let core = &mut *step.core;
        if core.is_stopping {
            return Next::Stop;
        }
        self.used.drain(..).for_each(|tokens| core.engine.recycle(tokens));
        if core.engine.next_wake().is_some_and(|wake| wake <= now.monotonic) {
            core.engine.on_event(now, Event::Timer, &mut core.effects);
        }
        step.collect_results(&mut self.pending);
        let core = &mut *step.core;
        if let Some(name) = core.lookups.pop() {
            drop(step);
            super::lookup::resolve(&self.shared, &name);
            return Next::Continue;
        }
        if is_spinning || !self.pending.is_empty() {
            return Next::Continue;
        }
        let (wake, now) = (core.engine.next_wake(), now.monotonic);
        core.io.is_asleep = true;
        // A timer that has fired does not fire again.
        core.io.sleeps_until.take_if(|at| *at <= now);
        match &self.shared.poller.standby {
            Some(standby) => core.io.set_timer(standby, wake, now),
            None => core.io.sleeps_until = wake,
        }
        Next::Sleep(wake.map(|wake| Duration::from_nanos(wake.since(now))))
    }

    /// Waits for the sockets for at most `timeout`, then handles their events. Returns whether there were any.
    fn poll(&mut self, timeout: Option<Duration>) -> bool {
        let Self { shared, pending, used, .. } = self;
        let Some(mut reader) = shared.poller.reader() else { return false };
        let has_events = match reader.wait(timeout) {
            Ok(has_events) => has_events,
            Err(error) if error.kind() == ErrorKind::Interrupted => return false,
            Err(error) => {
                tracing::error!(%error, "polling sockets failed: the client stops");
                shared.lock().is_stopping = true;
                return false;
            }
        };
        shared.lock().io.is_asleep = false;
        reader.handle_events(shared, |mut step, has_next| {
            step.collect_results(pending);
            drop(step);
            // The last results wait until the sockets are free, so that a thread that they wake can borrow them.
            if has_next {
                deliver(shared, pending, used);
            }
        });
        has_events
    }

    fn deliver(&mut self) {
        deliver(&self.shared, &mut self.pending, &mut self.used);
    }
}

fn deliver(shared: &Shared, pending: &mut PendingNotifications, used: &mut Vec<Vec<Token>>) {
    pending.answers.drain(..).for_each(Answer::send);
    used.extend(pending.outcomes.drain(..).map(Outcome::report));
    pending.flushes.drain(..).for_each(|flush| flush.set(()));
    if !pending.tickets.is_empty() {
        shared.end_deliveries(pending.tickets.drain(..));
    }
}

impl Drop for IoThread {
    fn drop(&mut self) {
        let mut step = self.shared.step();
        let (now, core) = (step.now, &mut *step.core);
        core.is_stopping = true;
        core.engine.close(now, &mut core.effects);
        for signal in core.notifications.consumers.values() {
            signal.set(());
        }
        step.collect_results(&mut self.pending);
        drop(step);
        self.deliver();
        let flushes = self.shared.lock().notifications.take_flushes();
        flushes.into_iter().for_each(|flush| flush.set(()));
    }
}

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.set(());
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
