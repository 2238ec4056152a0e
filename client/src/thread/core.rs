//! The engine and its sockets behind one lock, and the rules for the threads that share them.
//!
//! Each client has one IO thread, from `connect` until it is closed or its last handle is dropped. All other threads
//! are callers.
//!
//! | work | thread |
//! | --- | --- |
//! | step the engine, encrypt, and write to the sockets | any thread, under the lock |
//! | complete handles and futures | the thread that ran the step, after it has released the lock |
//! | read the sockets, and decrypt | the IO thread, or one blocked caller that has borrowed them; outside the lock |
//! | fire timers, and start name lookups | the IO thread |
//! | run the application's callbacks | the IO thread, outside the lock |
//! | block for a result | callers, outside the lock |
//!
//! # A step
//!
//! 1. [`Shared::step`] takes the lock and reads the clock.
//! 2. The thread calls the engine, which appends effects.
//! 3. [`Step::finish`] executes the effects, so a sender writes its batch itself, without a hop to the IO thread.
//! 4. It then releases the lock and delivers the results. If any result has a callback, the IO thread delivers the
//!    results instead.
//!
//! The IO thread ends its own steps with [`Step::collect_results`], and then delivers all results.
//!
//! # Borrowing the sockets
//!
//! On Linux, a caller that blocks for a result reads the sockets itself, while the IO thread sleeps. The reply then
//! wakes one thread instead of two. Any other callers wait for a signal. Using delivery callbacks disables borrowing.
//!
//! # Calls from inside the client
//!
//! The application's code runs inside the client in two places, and may call the client from there:
//!
//! - A callback or a waker runs on the IO thread. It may send, but must not wait for a result that the IO thread
//!   delivers.
//! - A `tracing` subscriber runs inside a step. Its thread holds the lock, and must not take it again.
//!
//! In both places a call that waits for a result returns [`Error::WouldDeadlock`]: see [`Shared::check_may_block`]. A
//! subscriber may also send records. It must not use the client in any other way, since other calls take the lock
//! without this check.
//!
//! See `io.rs` for the IO thread's loop, `blocking.rs` for a blocked caller, and `poller.rs` for the reads.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::cell::CellAllocator;
use super::delivery::Token;
use super::failures::Failures;
use super::mark::ThreadMark;
use super::notifications::{Notifications, PendingNotifications, Ticket};
use super::poller::Poller;
use super::signal::Signal;
use super::standby::Standby;
use crate::Error;
use crate::clock::Clock;
use crate::engine::{Accepted, Effect, Effects, Engine, LinkId, Monotonic, Now};
use crate::net::links::Links;
use crate::net::security::Security;
use crate::net::socket::{ReadHalf, Sockets};

/// An OS timer that is set earlier than necessary is postponed only if it would fire within this time. The value is
/// less than the 1 ms that a batch spends accumulating records. The timer for one batch therefore stays in place for
/// the next few batches, which saves system calls.
const TIMER_SOON_NANOS: u64 = 400_000;

/// State shared by all threads of a client.
#[derive(Debug)]
pub(super) struct Shared {
    core: Mutex<Core>,
    /// The thread that holds the lock for a step, if any. Detects calls from inside the engine.
    stepping_thread: ThreadMark,
    /// Set by the IO thread when it starts. Detects calls from callbacks.
    pub io_thread: ThreadMark,
    /// Signaled when space is freed in the producer's memory budget.
    room: Condvar,
    pub poller: Poller,
    pub failures: Failures,
    /// Set when the IO thread has closed the client and delivered the last results.
    pub stopped: Arc<Signal<()>>,
}

/// The state under the lock.
#[derive(Debug)]
pub(super) struct Core {
    pub engine: Engine<Token>,
    pub effects: Effects<Token>,
    sockets: Sockets,
    clock: Clock,
    /// Host names to resolve. Lookups are only requested when a timer fires. Timers fire on the IO thread, so that
    /// thread sees the requests right away.
    pub lookups: Vec<String>,
    pub notifications: Notifications,
    pub cells: CellAllocator,
    pub io: IoState,
    /// Number of threads that wait for memory budget.
    waiting_for_room: usize,
    /// Whether the IO thread has been asked to close the client, or has already done so.
    pub is_stopping: bool,
}

/// State of the IO thread, as other threads see it.
#[derive(Debug, Default)]
pub(super) struct IoState {
    /// Whether the IO thread is asleep or about to sleep.
    pub is_asleep: bool,
    /// When the thread will wake on its own, or `None` if it sleeps until woken.
    pub sleeps_until: Option<Monotonic>,
}

impl IoState {
    /// Whether the thread would miss a timer at `next`.
    fn oversleeps(&self, next: Option<Monotonic>) -> bool {
        match (next, self.sleeps_until) {
            (Some(next), Some(planned)) => next < planned,
            (next, _) => next.is_some(),
        }
    }

    /// Makes the thread wake at `next` at the latest.
    pub fn set_timer(&mut self, standby: &Standby, next: Option<Monotonic>, now: Monotonic) {
        let is_stale = self.sleeps_until != next
            && self.sleeps_until.is_some_and(|planned| planned <= now.after(TIMER_SOON_NANOS));
        if let Some(at) = next.filter(|_| is_stale || self.oversleeps(next)) {
            standby.wake_after(Duration::from_nanos(at.since(now)));
            self.sleeps_until = next;
        }
    }
}

/// The locked engine, and the time at which the lock was taken.
pub(super) struct Step<'a> {
    shared: &'a Shared,
    /// This guard must be dropped before the lock is released.
    held: SteppingGuard<'a>,
    pub core: MutexGuard<'a, Core>,
    pub now: Now,
}

/// Marks this thread as the one that steps the engine, until dropped.
struct SteppingGuard<'a>(&'a ThreadMark);

impl<'a> SteppingGuard<'a> {
    fn new(shared: &'a Shared) -> Self {
        shared.stepping_thread.set_to_this_thread();
        Self(&shared.stepping_thread)
    }
}

impl Drop for SteppingGuard<'_> {
    fn drop(&mut self) {
        self.0.clear();
    }
}

impl Shared {
    pub(super) fn new(engine: Engine<Token>, poller: Poller, security: Security) -> Self {
        let core = Core {
            engine,
            effects: Vec::new(),
            sockets: Sockets::new(Arc::clone(&poller.registry), security),
            clock: Clock::new(),
            lookups: Vec::new(),
            notifications: Notifications::default(),
            cells: CellAllocator::default(),
            io: IoState::default(),
            waiting_for_room: 0,
            is_stopping: false,
        };
        Self {
            core: Mutex::new(core),
            stepping_thread: ThreadMark::default(),
            io_thread: ThreadMark::default(),
            room: Condvar::new(),
            poller,
            failures: Failures::default(),
            stopped: Arc::default(),
        }
    }

    /// Whether the current thread is the IO thread. Callbacks run on the IO thread, and must not wait for their own
    /// client.
    pub(super) fn is_io_thread(&self) -> bool {
        self.io_thread.is_this_thread()
    }

    /// Fails if the client depends on this thread to make progress, in which case waiting for a result would deadlock.
    pub(super) fn check_may_block(&self) -> Result<(), Error> {
        if self.is_io_thread() || self.is_stepping_here() {
            return Err(Error::WouldDeadlock);
        }
        Ok(())
    }

    /// Whether results can still arrive while this thread waits.
    pub(super) fn may_wait(&self) -> bool {
        !self.lock().is_stopping && !self.is_io_thread()
    }

    /// Takes the lock, for work that causes no effects.
    pub(super) fn lock(&self) -> MutexGuard<'_, Core> {
        self.core.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the lock in order to call the engine.
    pub(super) fn step(&self) -> Step<'_> {
        // Read the clock under the lock, so that time never goes backward between two steps.
        let mut core = self.lock();
        let now = core.clock.now();
        Step { shared: self, held: SteppingGuard::new(self), core, now }
    }

    /// Whether this thread is stepping the engine already. That happens if a `tracing` subscriber, called from inside
    /// the engine, uses the client. The subscriber must not lock the engine again.
    pub(super) fn is_stepping_here(&self) -> bool {
        self.stepping_thread.is_this_thread()
    }

    /// Marks the results with these tickets as delivered, and completes flushes that waited for them.
    pub(super) fn end_deliveries(&self, tickets: impl IntoIterator<Item = Ticket>) {
        let flushes = self.lock().notifications.end(tickets);
        flushes.into_iter().for_each(|flush| flush.set(()));
    }

    /// Wakes the IO thread.
    pub(super) fn wake(&self) {
        if let Err(error) = self.poller.wake_io_thread() {
            tracing::error!(%error, "the client's IO thread cannot be woken");
        }
    }
}

impl<'a> Step<'a> {
    /// Executes the effects, releases the lock and delivers the results. Results with callbacks are left to the IO
    /// thread.
    pub(super) fn finish(mut self) {
        self.carry_out();
        let core = &mut *self.core;
        let (results, has_callback) = core.notifications.take();
        let mut must_wake = has_callback;
        // The step may have set a timer that is earlier than the end of the IO thread's sleep.
        if core.io.is_asleep {
            let next = core.engine.next_wake();
            match &self.shared.poller.standby {
                Some(standby) => core.io.set_timer(standby, next, self.now.monotonic),
                None => must_wake |= core.io.oversleeps(next),
            }
        }
        core.io.is_asleep &= !must_wake;
        let Self { shared, held, core, .. } = self;
        drop(held);
        drop(core);
        if must_wake {
            shared.wake();
        }
        if let Some(ticket) = results.deliver(&shared.failures) {
            shared.end_deliveries([ticket]);
        }
    }

    /// Ends a step that has only accepted a record.
    pub(super) fn finish_accepted(mut self, accepted: Accepted) {
        match accepted {
            Accepted::Joined => self.core.track_memory(),
            Accepted::Scheduled => self.finish(),
        }
    }

    /// Executes the effects, and adds the results to `pending`. Used by the IO thread.
    pub(super) fn collect_results(&mut self, pending: &mut PendingNotifications) {
        self.carry_out();
        self.core.notifications.take_all(pending);
    }

    fn carry_out(&mut self) {
        self.core.carry_out(self.now);
        self.core.track_memory();
        if self.core.notifications.has_outcomes() && self.core.waiting_for_room > 0 {
            self.shared.room.notify_all();
        }
    }

    /// Releases the lock until space is freed in the memory budget, or until `until`.
    pub(super) fn wait_for_room(mut self, until: Instant) -> Step<'a> {
        self.core.waiting_for_room += 1;
        // Wake up periodically, because not every release is signaled: records that failed at their deadline free their
        // memory later.
        let left = until.saturating_duration_since(Instant::now()).min(Duration::from_millis(100));
        let Self { shared, held, core, .. } = self;
        drop(held);
        let waited = shared.room.wait_timeout(core, left);
        let mut core = waited.unwrap_or_else(PoisonError::into_inner).0;
        core.waiting_for_room -= 1;
        let now = core.clock.now();
        Step { shared, held: SteppingGuard::new(shared), core, now }
    }
}

impl Core {
    pub(super) fn links(&mut self, now: Now) -> Links<'_, Token> {
        Links {
            engine: &mut self.engine,
            effects: &mut self.effects,
            sockets: &mut self.sockets,
            now,
        }
    }

    fn carry_out(&mut self, now: Now) {
        let Self { engine, effects, sockets, lookups, notifications, .. } = self;
        Links { engine, effects, sockets, now }.carry_out(|effect| match effect {
            Effect::Resolve { name } => lookups.push(name),
            effect => notifications.add(effect),
        });
    }

    /// Makes every consumer, member and worker that waits for records check whether it should stop.
    pub(super) fn wake_consumers(&mut self) {
        let consumers = self.notifications.consumers.keys();
        self.effects.extend(consumers.map(|&consumer| Effect::Readable { consumer }));
    }

    fn track_memory(&mut self) {
        self.notifications.on_memory_used(self.engine.memory_used());
    }

    /// Returns a signal that is set the next time space is freed in the memory budget.
    pub(super) fn await_room(&mut self) -> Arc<Signal<()>> {
        let signal = Arc::default();
        let senders = &mut self.notifications.senders;
        if senders.len() == senders.capacity() {
            // Remove the signals of canceled sends. Doubling the capacity afterwards keeps this scan rare.
            senders.retain(|sender| sender.strong_count() > 0);
            senders.reserve(senders.len());
        }
        senders.push(Arc::downgrade(&signal));
        signal
    }

    /// Returns `None` if the link is closed.
    pub(super) fn read_half(&mut self, link: LinkId) -> Option<ReadHalf> {
        self.sockets.get(link).map(|socket| socket.read_half())
    }
}
