//! The IO thread of a client: waits for sockets and timers, reads, steps the engine and delivers results.
//! Only the IO thread runs callbacks, so they run one at a time and in order.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use super::core::Shared;
use super::delivery::Token;
use super::notifications::{Answer, PendingNotifications};
use super::signal::Signal;
use crate::engine::Event;

/// State of the IO thread. Dropping it closes the client, even during a panic, and wakes every waiting thread.
pub(super) struct IoThread {
    shared: Arc<Shared>,
    pending: PendingNotifications,
    /// Emptied token vectors, to be returned to the engine for reuse.
    used: Vec<Vec<Token>>,
    /// This field is declared last, so that the thread has already released the client when the field is dropped.
    _stopped: SetOnDrop,
}

struct SetOnDrop(Arc<Signal<()>>);

/// The IO thread's next action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Next {
    /// Continue without sleeping.
    Continue,
    /// Sleep until an event arrives or the optional timeout expires.
    Sleep(Option<Duration>),
    Stop,
}

impl IoThread {
    pub(super) fn start(shared: &Arc<Shared>) -> io::Result<()> {
        let thread = Self {
            shared: Arc::clone(shared),
            pending: PendingNotifications::default(),
            used: Vec::new(),
            _stopped: SetOnDrop(Arc::clone(&shared.stopped)),
        };
        let started =
            std::thread::Builder::new().name("corelog-io".into()).spawn(move || thread.run())?;
        shared.lock().notifications.pending_batches.resolver = Some(started.thread().id());
        Ok(())
    }

    fn run(mut self) {
        self.shared.io_thread.set_to_this_thread();
        loop {
            let next = self.prepare();
            self.deliver();
            let mut timeout = Some(Duration::ZERO);
            match (next, &self.shared.poller.standby) {
                (Next::Stop, _) => return,
                (Next::Continue, _) => {}
                // `prepare` has set the standby's timer.
                (Next::Sleep(_), Some(standby)) => standby.sleep(),
                // Without a standby, the thread sleeps on the sockets.
                (Next::Sleep(time), None) => timeout = time,
            }
            self.poll(timeout);
            self.deliver();
        }
    }

    /// Processes timers, and plans the next sleep.
    fn prepare(&mut self) -> Next {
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
        if !self.pending.is_empty() {
            return Next::Continue;
        }
        let (wake, now) = (core.engine.next_wake(), now.monotonic);
        core.io.is_asleep = true;
        // The timer fires only once, so clear its expiry time if that time has passed.
        core.io.sleeps_until.take_if(|at| *at <= now);
        match &self.shared.poller.standby {
            Some(standby) => core.io.set_timer(standby, wake, now),
            None => core.io.sleeps_until = wake,
        }
        Next::Sleep(wake.map(|wake| Duration::from_nanos(wake.since(now))))
    }

    /// Waits for the sockets for at most `timeout`, then handles their events.
    fn poll(&mut self, timeout: Option<Duration>) {
        let Self { shared, pending, used, .. } = self;
        let Some(mut reader) = shared.poller.reader() else { return };
        match reader.wait(timeout) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::Interrupted => return,
            Err(error) => {
                tracing::error!(%error, "polling sockets failed: stopping the client");
                shared.lock().is_stopping = true;
                return;
            }
        }
        shared.lock().io.is_asleep = false;
        reader.handle_events(shared, |mut step, has_next| {
            step.collect_results(pending);
            drop(step);
            // Hold back the last results until the sockets are released, so that a thread woken by a result can borrow
            // the sockets.
            if has_next {
                deliver(shared, pending, used);
            }
        });
    }

    fn deliver(&mut self) {
        deliver(&self.shared, &mut self.pending, &mut self.used);
    }
}

fn deliver(shared: &Shared, pending: &mut PendingNotifications, used: &mut Vec<Vec<Token>>) {
    pending.answers.drain(..).for_each(Answer::send);
    used.extend(pending.outcomes.drain(..).map(|outcome| outcome.report(&shared.failures)));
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
        core.wake_consumers();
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
