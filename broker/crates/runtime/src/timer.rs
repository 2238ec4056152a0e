//! Timers. Each pass of the loop compares them with the clock. A single timerfd, the alarm, wakes the loop for the
//! earliest one.
//!
//! tokio's timers are not used, because their resolution of 1 ms is longer than the cleaner's pauses. The alarm is set
//! again only after it has expired, or for an earlier deadline, which saves a timeout for each wait.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

use crate::Reactor;

/// The future returned by [`sleep`].
pub struct Timer {
    key: TimerKey,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TimerKey {
    deadline: Instant,
    /// Distinguishes timers with the same deadline.
    number: u64,
}

/// Returns a future that is ready when `time` has passed, counted from this call.
pub fn sleep(time: Duration) -> Timer {
    let reactor = Reactor::current();
    let created = &reactor.timers().created;
    created.update(|count| count + 1);
    let key = TimerKey { deadline: Instant::now() + time, number: created.get() };
    Timer { key }
}

impl Future for Timer {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if Instant::now() >= self.key.deadline {
            return Poll::Ready(());
        }
        Reactor::current().timers().tasks.borrow_mut().insert(self.key, cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        if let Some(reactor) = Reactor::try_current() {
            reactor.timers().tasks.borrow_mut().remove(&self.key);
        }
    }
}

/// The timers of one thread.
pub(crate) struct Timers {
    tasks: RefCell<BTreeMap<TimerKey, Waker>>,
    created: Cell<u64>,
    /// The timerfd. It is watched edge-triggered, so each expiry is an event and the timerfd never has to be read.
    alarm: OwnedFd,
    /// The time at which the alarm fires. This time is in the past if the alarm is not set.
    alarm_at: Cell<Instant>,
}

impl Timers {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            tasks: RefCell::default(),
            created: Cell::new(0),
            alarm: timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?,
            alarm_at: Cell::new(Instant::now()),
        })
    }

    pub fn alarm(&self) -> BorrowedFd<'_> {
        self.alarm.as_fd()
    }

    pub fn wake_due(&self, now: Instant) {
        let mut tasks = self.tasks.borrow_mut();
        while let Some(due) = tasks.first_entry().filter(|first| first.key().deadline <= now) {
            due.remove().wake();
        }
    }

    /// Sets the alarm to fire in time for both the next timer and `deadline`. Returns false if one of them is already
    /// due.
    pub fn set_alarm(&self, deadline: Option<Instant>) -> bool {
        let next_timer = self.tasks.borrow().first_key_value().map(|(key, _)| key.deadline);
        let Some(earliest) = next_timer.into_iter().chain(deadline).min() else { return true };
        let now = Instant::now();
        if earliest <= now {
            return false;
        }

        // Most deadlines move later with each request. Letting the alarm fire too early is cheaper than resetting it
        // each time.
        let rings_in_time = now < self.alarm_at.get() && self.alarm_at.get() <= earliest;
        if !rings_in_time {
            let it_value = (earliest - now).try_into().expect("instants differ by a timespec");
            let once = Itimerspec { it_value, it_interval: Default::default() };
            timerfd_settime(&self.alarm, TimerfdTimerFlags::empty(), &once)
                .expect("a timerfd takes any positive time");
            self.alarm_at.set(earliest);
        }
        true
    }
}
