//! The engine and its sockets, behind one lock. The thread that steps the engine also carries out its effects. So a
//! sender's thread writes its batch to the socket itself, without a hop to the IO thread. Handles and waiting threads
//! are notified after the lock is released. Callbacks run only on the IO thread.

use super::cell::CellAllocator;
use super::delivery::Token;
use super::notifications::{Notifications, PendingNotifications, Ticket};
use super::poller::Poller;
use super::pool::PoolSlot;
use super::signal::Signal;
use super::socket::Sockets;
use super::standby::Standby;
use crate::clock::Clock;
use crate::engine::{Accepted, Effect, Effects, Engine, Event, LinkId, Monotonic, Now};
use mio::net::TcpStream;
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A timer that is no longer needed is moved if it would fire within this time, and otherwise stays. This is less than the 1 ms
/// for which a batch gathers, so the timer of one batch also serves the next few, which saves their system calls.
const TIMER_SOON_NANOS: u64 = 400_000;

/// State shared by all threads of a client.
#[derive(Debug)]
pub(super) struct Shared {
    core: Mutex<Core>,
    /// The thread that is stepping the engine, identified by the address of a thread-local; 0 if none. Detects
    /// reentrant calls.
    stepping_thread: AtomicUsize,
    /// Signaled when records leave the producer's memory budget.
    room: Condvar,
    pub poller: Poller,
    pub pool_slot: PoolSlot,
    /// Set when the IO thread has closed the client and delivered its last results.
    pub stopped: Arc<Signal<()>>,
}

#[derive(Debug)]
pub(super) struct Core {
    pub engine: Engine<Token>,
    pub effects: Effects<Token>,
    sockets: Sockets,
    clock: Clock,
    /// Names to look up. Only timers order that, so the IO thread finds them right away.
    pub lookups: Vec<String>,
    pub notifications: Notifications,
    pub cells: CellAllocator,
    pub io: IoState,
    /// Number of threads that wait for memory budget.
    waiting_for_room: usize,
    pub is_stopping: bool,
}

/// State of the IO thread, as other threads see it.
#[derive(Debug, Default)]
pub(super) struct IoState {
    /// Whether it is asleep or about to sleep.
    pub is_asleep: bool,
    /// Time at which it will wake by itself. None: only when woken.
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
    /// Must be dropped before the lock is released.
    held: SteppingGuard<'a>,
    pub core: MutexGuard<'a, Core>,
    pub now: Now,
}

/// Marks this thread as the one that steps the engine, until dropped.
struct SteppingGuard<'a> {
    holder: &'a AtomicUsize,
    _inside: RoleGuard,
}

impl<'a> SteppingGuard<'a> {
    fn new(shared: &'a Shared) -> Self {
        shared.stepping_thread.store(thread_marker(), Ordering::Relaxed);
        Self { holder: &shared.stepping_thread, _inside: shared.enter() }
    }
}

impl Drop for SteppingGuard<'_> {
    fn drop(&mut self) {
        self.holder.store(0, Ordering::Relaxed);
    }
}

thread_local! {
    static ROLE: Cell<Role> = const { Cell::new(Role { inside: 0, serving: 0 }) };
}

/// The work that the current thread does for clients. Each client is given by its address, and 0 is none.
#[derive(Clone, Copy)]
struct Role {
    /// The client whose engine the thread steps, or whose turn in the pool it runs.
    inside: usize,
    /// The client whose IO thread this is at the moment.
    serving: usize,
}

/// Restores the thread's previous role when dropped.
pub(super) struct RoleGuard(Role);

impl Drop for RoleGuard {
    fn drop(&mut self) {
        ROLE.set(self.0);
    }
}

/// Identifies the current thread. Unique among living threads.
pub(super) fn thread_marker() -> usize {
    thread_local!(static HERE: u8 = const { 0 });
    HERE.with(|own| std::ptr::from_ref(own).addr())
}

impl Shared {
    pub(super) fn new(engine: Engine<Token>, poller: Poller) -> Self {
        let core = Core {
            engine,
            effects: Vec::new(),
            sockets: Sockets::new(Arc::clone(&poller.registry)),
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
            stepping_thread: AtomicUsize::new(0),
            room: Condvar::new(),
            poller,
            pool_slot: PoolSlot::default(),
            stopped: Arc::default(),
        }
    }

    fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// Marks this thread as working inside this client, until the result is dropped.
    pub(super) fn enter(&self) -> RoleGuard {
        RoleGuard(ROLE.replace(Role { inside: self.address(), ..ROLE.get() }))
    }

    /// Marks this thread as the client's IO thread, until the result is dropped.
    pub(super) fn serve(&self) -> RoleGuard {
        RoleGuard(ROLE.replace(Role { serving: self.address(), ..ROLE.get() }))
    }

    /// Whether this is the IO thread. A callback runs on it and must not wait for its own client.
    pub(super) fn is_io_thread(&self) -> bool {
        ROLE.get().serving == self.address()
    }

    /// Whether this thread may wait for results.
    pub(super) fn may_wait(&self) -> bool {
        !self.lock().is_stopping && !self.is_io_thread()
    }

    /// Takes this client out of the pool if the call comes from inside another client: see `pool`.
    pub(super) fn leave_pool_if_nested(&self) {
        if ![0, self.address()].contains(&ROLE.get().inside) {
            self.pool_slot.leave();
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Core> {
        self.leave_pool_if_nested();
        self.core.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn step(&self) -> Step<'_> {
        // Read under the lock, so that the time never goes back between two steps.
        let mut core = self.lock();
        let now = core.clock.now();
        Step { shared: self, held: SteppingGuard::new(self), core, now }
    }

    /// Whether this thread is stepping the engine already. That happens if a `tracing` subscriber, called from inside
    /// the engine, uses the client. It must not lock the engine again.
    pub(super) fn is_stepping_here(&self) -> bool {
        self.stepping_thread.load(Ordering::Relaxed) == thread_marker()
    }

    /// Marks the results with these tickets as delivered, and completes flushes that waited for them.
    pub(super) fn end_deliveries(&self, tickets: impl IntoIterator<Item = Ticket>) {
        let flushes = self.lock().notifications.end(tickets);
        flushes.into_iter().for_each(|flush| flush.set(()));
    }

    pub(super) fn wake(&self) {
        if let Err(error) = self.poller.wake_io_thread() {
            tracing::error!(%error, "the client's IO thread cannot be woken");
        }
    }
}

impl<'a> Step<'a> {
    /// Carries out the effects, releases the lock and delivers the results. Results with callbacks are left to the IO
    /// thread.
    pub(super) fn finish(mut self) {
        self.carry_out();
        let core = &mut *self.core;
        let (results, has_callback) = core.notifications.take();
        let mut must_wake = has_callback;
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
        if let Some(ticket) = results.deliver() {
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

    /// Carries out the effects, and adds the results to `pending`. For the IO thread.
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

    /// Releases the lock until records leave the memory budget, or until `until`.
    pub(super) fn wait_for_room(mut self, until: Instant) -> Step<'a> {
        self.core.waiting_for_room += 1;
        // Not every release is signaled: records that failed at their deadline free their memory later. So wake up
        // regularly.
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
    /// Carries out the effects, including those that result from doing so.
    fn carry_out(&mut self, now: Now) {
        loop {
            let mut effects = std::mem::take(&mut self.effects);
            for effect in effects.drain(..) {
                match effect {
                    Effect::Connect { link, address, .. } => self.sockets.connect(link, address),
                    Effect::Send { link, bytes } => {
                        if let Some(socket) = self.sockets.get(link) {
                            socket.push(bytes);
                        }
                    }
                    Effect::Close { link } => self.sockets.close(link),
                    Effect::Resolve { name } => self.lookups.push(name),
                    effect => self.notifications.add(effect),
                }
            }
            self.effects = effects;
            self.write(now);
            for (link, cause) in self.sockets.take_failed() {
                let event = match &cause {
                    Some(cause) => Event::ConnectFailed { link, cause },
                    None => Event::Closed { link },
                };
                self.engine.on_event(now, event, &mut self.effects);
            }
            if self.effects.is_empty() {
                return;
            }
        }
    }

    fn track_memory(&mut self) {
        self.notifications.on_memory_used(self.engine.memory_used());
    }

    fn write(&mut self, now: Now) {
        let mut failed = Vec::new();
        for socket in self.sockets.iter_mut() {
            while socket.may_write() {
                let link = socket.link;
                match socket.write() {
                    Ok(0) => {}
                    Ok(bytes) => {
                        let event = Event::Sent { link, bytes: bytes as u64 };
                        self.engine.on_event(now, event, &mut self.effects);
                    }
                    Err(error) => {
                        tracing::debug!(%error, "write failed");
                        failed.push(link);
                        break;
                    }
                }
            }
        }
        failed.into_iter().for_each(|link| self.sockets.fail(link));
    }

    /// Returns a signal for the next time that records leave the memory budget.
    pub(super) fn await_room(&mut self) -> Arc<Signal<()>> {
        let signal = Arc::default();
        let senders = &mut self.notifications.senders;
        if senders.len() == senders.capacity() {
            // Forgets canceled sends. The spare room keeps this rare.
            senders.retain(|it| it.strong_count() > 0);
            senders.reserve(senders.len());
        }
        senders.push(Arc::downgrade(&signal));
        signal
    }

    /// The socket of a link, if the link is open, and whether it waits to become writable.
    pub(super) fn stream(&mut self, link: LinkId) -> Option<(Arc<TcpStream>, bool)> {
        self.sockets.get(link).map(|socket| (Arc::clone(&socket.stream), socket.awaits_writable()))
    }

    pub(super) fn on_writable(&mut self, now: Now, link: LinkId) {
        let Some(socket) = self.sockets.get(link) else { return };
        socket.unblock();
        if socket.is_connected {
            return;
        }
        match (socket.stream.take_error(), socket.stream.peer_addr()) {
            (Ok(None), Ok(_)) => {
                socket.is_connected = true;
                crate::net::set_options(&(&*socket.stream).into());
                self.engine.on_event(now, Event::Connected { link }, &mut self.effects);
            }
            // Not connected yet: there will be another event.
            (Ok(None), Err(error)) if error.kind() == std::io::ErrorKind::NotConnected => {}
            (Ok(Some(error)) | Err(error), _) | (_, Err(error)) => {
                self.sockets.fail_connect(link, &error)
            }
        }
    }

    pub(super) fn on_ended(&mut self, link: LinkId) {
        self.sockets.fail(link);
    }
}
