//! [`Reactor`] holds everything that a thread can wait for. A single rule determines how the thread waits.
//!
//! glommio needs about eight system calls to park and wake up, so the rule depends on whether glommio has a call in
//! flight on its thread pool.
//!
//! | | the loop waits |
//! | --- | --- |
//! | glommio has no call in flight | in one `io_uring_enter` on the reactor's own ring |
//! | glommio has calls in flight | for that ring's eventfd, so that glommio parks and sees both |
//! | threads | for the epoll instance, so that tokio parks and sees its pool too |

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::park_guard::ParkGuard;
use crate::poller::{Poller, TOKEN_MAX};
use crate::ring::{CompletionSignal, Ring};
use crate::scheduler::Scheduler;
use crate::timer::Timers;
use crate::{IoBackend, backend};

thread_local! {
    static CURRENT: RefCell<Option<Rc<Reactor>>> = const { RefCell::new(None) };
}

/// One thread's sockets, timers and disk requests. They make progress only while one spawned task runs the
/// following loop, each iteration of which is called a pass.
///
/// ```ignore
/// loop {
///     reactor.take_completions();
///     reactor.take_events(|token, flags| { /* note which descriptor is ready */ });
///     if reactor.run_tasks().await { reactor.wait(None).await } else { reactor.poll().await }
/// }
/// ```
pub struct Reactor {
    poller: Poller,
    timers: Timers,
    scheduler: Scheduler,
    backend: Backend,
    /// Calls that are in flight in glommio.
    glommio_calls: Cell<usize>,
}

#[expect(clippy::large_enum_variant, reason = "each thread has only one")]
enum Backend {
    IoUring {
        ring: Ring,
        signal: CompletionSignal,
        guard: RefCell<ParkGuard>,
        spin: Duration,
    },
    /// The threads backend. Holds a duplicate of the epoll descriptor, which tokio watches.
    Threads(AsyncFd<OwnedFd>),
}

impl Reactor {
    /// Gives the calling thread a reactor until `main` is complete.
    pub(crate) async fn serve<T>(
        spin: Duration,
        io_bytes: usize,
        main: impl Future<Output = T>,
    ) -> io::Result<T> {
        CURRENT.set(Some(Rc::new(Self::new(spin, io_bytes)?)));
        let result = Scheduler::observe(std::pin::pin!(main)).await;

        if let Some(reactor) = CURRENT.take().and_then(Rc::into_inner) {
            // Dropping the wakers cancels the tasks that are still waiting. glommio drops those tasks while the
            // completion signal is being closed.
            drop((reactor.poller, reactor.timers, reactor.scheduler));
            if let Backend::IoUring { signal, .. } = reactor.backend {
                signal.close().await;
            }
        }
        Ok(result)
    }

    /// Leaks the reactor after a panic. The reactor must not be dropped once its executor is gone.
    pub(crate) fn abandon() {
        std::mem::forget(CURRENT.take());
    }

    fn new(spin: Duration, io_bytes: usize) -> io::Result<Self> {
        let poller = Poller::new()?;
        let timers = Timers::new()?;
        poller.watch_own(timers.alarm(), EventFlags::IN)?;

        let backend = match backend() {
            IoBackend::IoUring => {
                let signal = CompletionSignal::new()?;
                Backend::IoUring {
                    ring: Ring::new(&signal, io_bytes)?,
                    signal,
                    guard: RefCell::default(),
                    spin,
                }
            }
            IoBackend::Threads => {
                let epoll = poller.as_fd().try_clone_to_owned()?;
                // SAFETY: the result owns the descriptor, and this crate never replaces it.
                Backend::Threads(unsafe {
                    AsyncFd::register_with_interest(epoll, Interest::READABLE)
                }?)
            }
        };
        let scheduler = Scheduler::default();
        Ok(Self { poller, timers, scheduler, backend, glommio_calls: Cell::new(0) })
    }

    /// Returns the reactor of the calling thread.
    ///
    /// # Panics
    /// Outside of [`Executor::run`](crate::Executor::run).
    pub fn current() -> Rc<Self> {
        Self::try_current().expect("this thread runs an executor")
    }

    pub(crate) fn try_current() -> Option<Rc<Self>> {
        CURRENT.with_borrow(Option::clone)
    }

    /// Watches `source` for these events until it is closed, and reports them under `token`. Events are edge-triggered,
    /// but if `source` is already ready, that is reported too. The token is at most [`TOKEN_MAX`].
    pub fn watch(&self, source: BorrowedFd<'_>, token: u64, events: EventFlags) -> io::Result<()> {
        assert!(token <= TOKEN_MAX);
        self.poller.watch(source, token, events)
    }

    /// Stops watching a descriptor that stays open.
    pub fn forget(&self, source: BorrowedFd<'_>) {
        self.poller.forget(source);
    }

    /// Wakes the tasks whose disk requests are complete.
    pub fn take_completions(&self) {
        if let Some(ring) = self.ring() {
            ring.take_completions();
        }
    }

    /// Whether the ring has a completion that has not been taken yet. Makes no system call. Always false with the
    /// threads backend.
    pub fn has_completions(&self) -> bool {
        self.ring().is_some_and(Ring::has_completions)
    }

    /// Reports the events of watched descriptors. Wakes the tasks whose socket or timer is ready. Also wakes one of the
    /// tasks that have yielded.
    pub fn take_events(&self, report: impl FnMut(u64, EventFlags)) {
        // The ring's poll completes when the epoll instance has an event. While the poll is still armed, there are no
        // events to take.
        if !self.ring().is_some_and(Ring::is_poll_armed) {
            self.poller.take_events(report);
        }
        self.timers.wake_due(Instant::now());
        self.scheduler.begin_quantum();
    }

    /// Lets the ready tasks run. Returns true if all of them are now waiting.
    pub async fn run_tasks(&self) -> bool {
        if let Backend::IoUring { guard, .. } = &self.backend {
            poll_fn(|cx| {
                guard.borrow_mut().renew(cx);
                Poll::Ready(())
            })
            .await;
        }
        self.scheduler.run_tasks().await
    }

    /// Submits the queued disk requests. Otherwise they start with the next [`Self::poll`] or [`Self::wait`].
    pub fn submit(&self) {
        if let Some(ring) = self.ring().filter(|ring| ring.has_unsubmitted()) {
            ring.submit();
        }
    }

    /// Ends a pass that has work left over: submits all queued calls, and checks for completions without sleeping.
    pub async fn poll(&self) {
        // tokio checks its pool between any two tasks.
        let Backend::IoUring { ring, signal, .. } = &self.backend else { return };
        ring.arm_poll(self.poller.as_fd());
        self.submit();

        // glommio polls its rings only when no task is ready, so yielding would not be enough.
        if self.glommio_calls.get() > 0 {
            signal.raise();
            poll_fn(|cx| signal.poll(cx)).await;
        }
    }

    /// Like [`Self::poll`], but sleeps until there is an event, a completion or a timer, or until `deadline`. May
    /// return early. Call this only right after [`Self::run_tasks`] has returned true.
    pub async fn wait(&self, deadline: Option<Instant>) {
        if !self.timers.set_alarm(deadline) {
            return self.poll().await;
        }
        match &self.backend {
            Backend::IoUring { ring, spin, .. } if self.glommio_calls.get() == 0 => {
                ring.arm_poll(self.poller.as_fd());
                ring.submit_and_wait(*spin);
            }
            Backend::IoUring { ring, signal, .. } => {
                ring.arm_poll(self.poller.as_fd());
                self.submit();
                // Neither unsubmitted entries nor already posted completions would trigger the signal again, so raise
                // the signal here to keep the loop from sleeping.
                if ring.has_unsubmitted() || ring.has_completions() {
                    signal.raise();
                }
                self.scheduler.until_a_task_runs(|cx| signal.poll(cx)).await;
            }
            // Do not sleep while events are left over from the last pass, because tokio wakes the loop only for new
            // events.
            Backend::Threads(_) if self.poller.has_events_left() => {}
            Backend::Threads(epoll) => {
                let woken = self.scheduler.until_a_task_runs(|cx| {
                    if let Ok(mut readiness) = std::task::ready!(epoll.poll_read_ready(cx)) {
                        readiness.clear_ready();
                    }
                    Poll::Ready(())
                });
                woken.await;
            }
        }
    }

    pub(crate) fn ring(&self) -> Option<&Ring> {
        match &self.backend {
            Backend::IoUring { ring, .. } => Some(ring),
            Backend::Threads(_) => None,
        }
    }

    pub(crate) fn poller(&self) -> &Poller {
        &self.poller
    }

    pub(crate) fn timers(&self) -> &Timers {
        &self.timers
    }

    pub(crate) fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }
}

/// Awaits a glommio call. Every such call must go through here, or the loop would sleep without noticing the call's
/// completion.
pub(crate) async fn in_glommio<T>(call: impl Future<Output = T>) -> T {
    struct InFlight(Rc<Reactor>);

    impl Drop for InFlight {
        fn drop(&mut self) {
            self.0.glommio_calls.update(|calls| calls - 1);
        }
    }

    let in_flight = InFlight(Reactor::current());
    in_flight.0.glommio_calls.update(|calls| calls + 1);
    call.await
}
