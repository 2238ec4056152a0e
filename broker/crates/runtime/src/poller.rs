//! A thread's single edge-triggered epoll instance, which holds the thread's timerfd and all its sockets.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::task::Waker;

use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

/// Maximum number of events taken in one pass. The rest stay in the epoll instance for the next pass.
pub const EVENTS_MAX: usize = 256;

/// Highest token that a caller may choose. Higher tokens are reserved for this crate's descriptors.
pub const TOKEN_MAX: u64 = u64::MAX >> 1;

pub(crate) struct Poller {
    epoll: OwnedFd,
    /// For each descriptor, the task that is waiting for its next event.
    tasks: RefCell<BTreeMap<RawFd, Waker>>,
    has_events_left: Cell<bool>,
}

impl Poller {
    pub fn new() -> io::Result<Self> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        Ok(Self { epoll, tasks: RefCell::default(), has_events_left: Cell::new(false) })
    }

    pub fn watch(&self, source: BorrowedFd<'_>, token: u64, events: EventFlags) -> io::Result<()> {
        Ok(epoll::add(&self.epoll, source, EventData::new_u64(token), events | EventFlags::ET)?)
    }

    /// Watches a descriptor without reporting its events to the loop's callback. An event only interrupts the loop's
    /// wait, and wakes the task that was registered with [`Self::set_task`].
    pub fn watch_own(&self, source: BorrowedFd<'_>, events: EventFlags) -> io::Result<()> {
        self.watch(source, !TOKEN_MAX | source.as_raw_fd() as u64, events)
    }

    pub fn set_task(&self, source: BorrowedFd<'_>, task: &Waker) {
        self.tasks.borrow_mut().insert(source.as_raw_fd(), task.clone());
    }

    /// Removes a descriptor from the epoll instance. Closing the descriptor would not be enough, because a descriptor
    /// stays registered while a duplicate is open.
    pub fn forget(&self, source: BorrowedFd<'_>) {
        _ = epoll::delete(&self.epoll, source);
        self.tasks.borrow_mut().remove(&source.as_raw_fd());
    }

    /// Takes up to [`EVENTS_MAX`] events. Does not block.
    pub fn take_events(&self, mut report: impl FnMut(u64, EventFlags)) {
        let mut events = [MaybeUninit::<libc::epoll_event>::uninit(); EVENTS_MAX];
        let epoll = self.epoll.as_raw_fd();
        // Call libc instead of rustix, because the bench enables a Cargo feature that makes rustix call `epoll_pwait2`.
        // Older sandboxes and emulators lack that system call. SAFETY: the array has room for that many events.
        let count =
            unsafe { libc::epoll_wait(epoll, events.as_mut_ptr().cast(), EVENTS_MAX as i32, 0) };
        // After an error the events stay for the next pass.
        let count = usize::try_from(count).ok();
        self.has_events_left.set(count.is_none_or(|count| count == EVENTS_MAX));

        for event in &events[..count.unwrap_or(0)] {
            // SAFETY: the kernel has written the first `count` events.
            let libc::epoll_event { events: flags, u64: token } = unsafe { event.assume_init() };
            if token <= TOKEN_MAX {
                report(token, EventFlags::from_bits_retain(flags));
            } else if let Some(task) = self.tasks.borrow_mut().remove(&(token as RawFd)) {
                task.wake();
            }
        }
    }

    pub fn has_events_left(&self) -> bool {
        self.has_events_left.get()
    }
}

impl AsFd for Poller {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.epoll.as_fd()
    }
}
