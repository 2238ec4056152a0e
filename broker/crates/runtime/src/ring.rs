//! The io_uring of a [`Reactor`](crate::Reactor). It carries the reads, writes and fsyncs of all files, as well as one
//! poll on the epoll instance. So a single system call submits all of these, and waits for any of them to complete.
//!
//! An fsync is not linked to its write. That would gain nothing, and the log could no longer tell a written entry from a
//! durable one.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use futures_lite::FutureExt;
use futures_lite::future::BoxedLocal;
use glommio::io::BufferedFile;
use io_uring::types::Fd;
use io_uring::{EnterFlags, IoUring, opcode, squeue};
use rustix::event::{EventfdFlags, eventfd};

use crate::DISK_CALLS_MAX;
use crate::scheduler::yield_to_loop;

/// Size of the ring. It has space for all operations and the poll, so neither queue of the ring can overflow.
const ENTRIES: u32 = (DISK_CALLS_MAX as u32 + 1).next_power_of_two();
/// Identifies the completion of the poll. An operation is identified by the index of its slot.
const POLL: u64 = u64::MAX;
/// How long the whole thread sleeps when the kernel has no memory for a request.
const RETRY_PAUSE: Duration = Duration::from_millis(1);
/// Smaller buffers are not registered, because pinning their few pages for each request costs little.
const REGISTERED_BYTES_MIN: usize = 64 << 10;

pub(crate) struct Ring {
    ring: RefCell<IoUring>,
    slots: RefCell<[Slot; DISK_CALLS_MAX]>,
    is_poll_armed: Cell<bool>,
    /// The unused indexes in the table of registered buffers, and the number of bytes that may still be registered.
    free_indexes: RefCell<Vec<u16>>,
    registrable_bytes: Cell<usize>,
}

enum Slot {
    Free,
    InFlight(Waker),
    /// A byte count, or a negated errno.
    Complete(i32),
}

impl Ring {
    /// Up to `io_bytes` of buffers are registered, which may be at most 1 GiB.
    pub fn new(signal: &CompletionSignal, io_bytes: usize) -> io::Result<Self> {
        // `DEFER_TASKRUN` is unsuitable, because with it the kernel may signal the eventfd milliseconds after a poll
        // has fired.
        let ring = IoUring::new(ENTRIES)?;
        ring.submitter().register_eventfd(signal.eventfd.as_raw_fd())?;
        let indexes = (io_bytes / REGISTERED_BYTES_MIN).max(1) as u16;
        ring.submitter().register_buffers_sparse(indexes.into())?;
        Ok(Self {
            ring: RefCell::new(ring),
            slots: RefCell::new([const { Slot::Free }; DISK_CALLS_MAX]),
            is_poll_armed: Cell::new(false),
            free_indexes: RefCell::new((0..indexes).collect()),
            registrable_bytes: Cell::new(io_bytes),
        })
    }

    /// Pins a buffer's pages for all later requests, and returns its index. Returns `None` if the buffer is small, or if
    /// the registered memory is used up.
    ///
    /// # Safety
    /// The memory must stay valid until [`Self::unregister`].
    pub unsafe fn register(&self, start: *mut u8, len: usize) -> Option<u16> {
        if !(REGISTERED_BYTES_MIN..=self.registrable_bytes.get()).contains(&len) {
            return None;
        }
        let index = *self.free_indexes.borrow().last()?;
        // SAFETY: the caller keeps the memory valid.
        if unsafe { self.set_buffer(index, start, len) }.is_err() {
            // The locked memory limit is reached. Do not try again for each request.
            self.registrable_bytes.set(0);
            return None;
        }
        self.registrable_bytes.update(|bytes| bytes - len);
        self.free_indexes.borrow_mut().pop()
    }

    pub fn unregister(&self, index: u16, len: usize) {
        // SAFETY: an empty buffer refers to no memory. If the call fails, the pages stay pinned until the index is reused.
        _ = unsafe { self.set_buffer(index, std::ptr::null_mut(), 0) };
        self.registrable_bytes.update(|bytes| bytes + len);
        self.free_indexes.borrow_mut().push(index);
    }

    /// # Safety
    /// No request may use the index once the memory is invalid.
    unsafe fn set_buffer(&self, index: u16, start: *mut u8, len: usize) -> io::Result<()> {
        let buffer = [libc::iovec { iov_base: start.cast(), iov_len: len }];
        // SAFETY: the caller keeps the memory valid.
        unsafe {
            self.ring.borrow().submitter().register_buffers_update(index.into(), &buffer, None)
        }
    }

    /// Queues an operation for the next submission, and awaits its result. Waits for space if the ring is full.
    ///
    /// # Safety
    /// The operation's memory must stay valid until this returns, or forever if the future is dropped before
    /// completion.
    pub async unsafe fn execute(&self, operation: squeue::Entry) -> io::Result<usize> {
        let index = loop {
            let free = self.slots.borrow().iter().position(|slot| matches!(slot, Slot::Free));
            match free {
                Some(index) => break index,
                None => yield_to_loop().await,
            }
        };
        // SAFETY: the caller keeps the memory valid.
        unsafe { self.push(&operation.user_data(index as u64)) };

        let result = poll_fn(|cx| {
            let slot = &mut self.slots.borrow_mut()[index];
            if let Slot::Complete(result) = *slot {
                *slot = Slot::Free;
                return Poll::Ready(result);
            }
            *slot = Slot::InFlight(cx.waker().clone());
            Poll::Pending
        })
        .await;
        usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))
    }

    /// If the previous poll is no longer armed, queues a new one. The poll completes as soon as `epoll` has an event.
    pub fn arm_poll(&self, epoll: BorrowedFd<'_>) {
        if !self.is_poll_armed.replace(true) {
            let poll = opcode::PollAdd::new(Fd(epoll.as_raw_fd()), libc::POLLIN as u32);
            // SAFETY: a poll refers to no memory.
            unsafe { self.push(&poll.build().user_data(POLL)) };
        }
    }

    pub fn is_poll_armed(&self) -> bool {
        self.is_poll_armed.get()
    }

    /// # Safety
    /// The entry's memory must stay valid until its completion.
    unsafe fn push(&self, entry: &squeue::Entry) {
        // SAFETY: the caller keeps the memory valid.
        let pushed = unsafe { self.ring.borrow_mut().submission().push(entry) };
        pushed.expect("the ring has room for every slot and for the poll");
    }

    pub fn has_unsubmitted(&self) -> bool {
        !self.ring.borrow_mut().submission().is_empty()
    }

    pub fn has_completions(&self) -> bool {
        !self.ring.borrow_mut().completion().is_empty()
    }

    /// Submits the queued entries, and lets the kernel post its completions. Does not block.
    pub fn submit(&self) {
        self.enter(0);
    }

    /// Like [`Self::submit`], and blocks until there is a completion or a signal. Spins for `spin` first.
    pub fn submit_and_wait(&self, spin: Duration) {
        if !spin.is_zero() {
            let began = Instant::now();
            while !self.has_completions() && began.elapsed() < spin {
                self.submit();
            }
        }
        self.enter(1);
    }

    /// Entries that the kernel does not accept stay queued for the next call.
    ///
    /// # Panics
    /// If the kernel will never accept them. Queued entries cannot be withdrawn, so returning an error for them is not
    /// an option.
    fn enter(&self, completions_min: u32) {
        let mut ring = self.ring.borrow_mut();
        let queued = ring.submission().len() as u32;

        // The armed poll would make the kernel count every wait as iowait, even on an idle shard.
        let mut flags = EnterFlags::GETEVENTS;
        let is_idle = self.slots.borrow().iter().all(|slot| matches!(slot, Slot::Free));
        flags.set(EnterFlags::NO_IOWAIT, is_idle && ring.params().is_feature_no_iowait());

        // SAFETY: no pointer is passed to the call, and the callers of `push` keep the memory of the entries valid.
        let entered = unsafe {
            ring.submitter().enter::<libc::sigset_t>(queued, completions_min, flags.bits(), None)
        };
        let Err(error) = entered else { return };
        match error.raw_os_error() {
            Some(libc::EINTR) => {}
            Some(libc::EAGAIN | libc::ENOMEM | libc::EBUSY) => std::thread::sleep(RETRY_PAUSE),
            _ => panic!("cannot submit to an io_uring: {error}"),
        }
    }

    /// Wakes the tasks whose operations are complete.
    pub fn take_completions(&self) {
        for completion in self.ring.borrow_mut().completion() {
            if completion.user_data() == POLL {
                self.is_poll_armed.set(false);
                continue;
            }
            let slot = &mut self.slots.borrow_mut()[completion.user_data() as usize];
            match std::mem::replace(slot, Slot::Complete(completion.result())) {
                Slot::InFlight(task) => task.wake(),
                Slot::Free | Slot::Complete(_) => unreachable!("an operation completes once"),
            }
        }
    }
}

/// An eventfd that counts the completions of a [`Ring`]. glommio reads the eventfd, and can thus wait for that ring and
/// for glommio's own rings at the same time.
pub(crate) struct CompletionSignal {
    eventfd: OwnedFd,
    reader: Rc<BufferedFile>,
    /// The pending read of the eventfd. The read stays in flight when something else ends the wait, because canceling
    /// the read would cost system calls.
    read: RefCell<Option<BoxedLocal<()>>>,
}

impl CompletionSignal {
    /// Must be called on an executor with io_uring.
    pub fn new() -> io::Result<Self> {
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC)?;
        // SAFETY: the descriptor's owner has just released it.
        let reader = unsafe { BufferedFile::from_raw_fd(eventfd.try_clone()?.into_raw_fd()) };
        Ok(Self { eventfd, reader: Rc::new(reader), read: RefCell::new(None) })
    }

    /// Makes the signal ready as soon as glommio has polled its rings.
    pub fn raise(&self) {
        // This fails only after 2^64 signals without a read.
        _ = rustix::io::write(&self.eventfd, &1_u64.to_ne_bytes());
    }

    /// Returns `Ready` if the ring has had a completion since this method last returned `Ready`. That completion may
    /// have been taken already.
    pub fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut read = self.read.borrow_mut();
        let future = read.get_or_insert_with(|| {
            let reader = Rc::clone(&self.reader);
            // A failed read only ends the wait early.
            async move { _ = reader.read_at(0, size_of::<u64>()).await }.boxed_local()
        });
        ready!(future.poll(cx));
        *read = None;
        Poll::Ready(())
    }

    /// Ends the read in flight, and closes the reader. If the reader were simply dropped during glommio's shutdown,
    /// glommio would leak it.
    pub async fn close(self) {
        self.raise();
        poll_fn(|cx| self.poll(cx)).await;
        if let Some(reader) = Rc::into_inner(self.reader) {
            _ = reader.close().await;
        }
    }
}
