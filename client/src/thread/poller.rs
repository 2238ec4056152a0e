//! Waits for the sockets and reads them, on one thread at a time.
//!
//! This is normally the IO thread. But an application thread that blocks for a reply borrows the sockets, so that the
//! reply wakes one thread instead of two. This is the pattern from Schmidt et al., "Leader/Followers" (2000).

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::time::Duration;

use mio::{Events, Poll, Registry, Waker};

use super::core::{Shared, Step};
use super::standby::Standby;
use crate::engine::LinkId;
use crate::net::input::Buffers;

/// Token of the waker. Links are numbered from 1.
const WAKER: mio::Token = mio::Token(0);

#[derive(Debug)]
pub(super) struct Poller {
    reader: Mutex<Reader>,
    pub registry: Arc<Registry>,
    /// Interrupts a [`Reader::wait`].
    pub waker: Arc<Waker>,
    /// The epoll instance on which the IO thread sleeps. `None` on systems other than Linux.
    pub standby: Option<Standby>,
    /// Whether blocked callers may borrow the sockets. Becomes false when all further reads must happen on the IO
    /// thread.
    may_lend: AtomicBool,
    is_lent: AtomicBool,
}

/// Exclusive access for reading the sockets.
pub(super) struct Reader {
    poll: Poll,
    events: Events,
    buffers: Buffers,
}

/// Dropping this guard lets the IO thread watch the sockets again.
struct Loan<'a>(&'a Poller, &'a Standby);

impl Poller {
    pub fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        let registry = Arc::new(poll.registry().try_clone()?);
        let events = Events::with_capacity(64);
        let buffers = Buffers::new();
        Ok(Self {
            reader: Mutex::new(Reader { poll, events, buffers }),
            waker: Arc::new(Waker::new(&registry, WAKER)?),
            standby: Standby::new(&registry)?,
            registry,
            may_lend: true.into(),
            is_lent: false.into(),
        })
    }

    pub fn may_lend(&self) -> bool {
        self.may_lend.load(Ordering::Relaxed)
    }

    /// Leaves all further reads to the IO thread. A borrower returns the sockets after its next read.
    pub fn stop_lending(&self) {
        self.may_lend.store(false, Ordering::Relaxed);
    }

    /// Returns `None` if another thread is reading the sockets.
    pub fn reader(&self) -> Option<MutexGuard<'_, Reader>> {
        match self.reader.try_lock() {
            Ok(reader) => Some(reader),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Calls `borrower` with the sockets, while the IO thread ignores them. Does nothing if they are not available.
    pub fn lend(&self, borrower: impl FnOnce(&mut Reader)) {
        let Some(standby) = self.standby.as_ref().filter(|_| self.may_lend()) else { return };
        if self.is_lent.swap(true, Ordering::Acquire) {
            return;
        }
        // The IO thread must not watch the sockets while the reader is locked, because it would spin on events that it
        // cannot read.
        standby.watch(false);
        let _loan = Loan(self, standby);
        if let Some(mut reader) = self.reader() {
            borrower(&mut reader);
        }
    }

    pub fn wake_io_thread(&self) -> io::Result<()> {
        self.standby.as_ref().map_or_else(|| self.waker.wake(), Standby::wake)
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        let Self(poller, standby) = self;
        standby.watch(true);
        poller.is_lent.store(false, Ordering::Release);
    }
}

impl Reader {
    /// Waits for events. [`Self::handle_events`] must follow, since each event is reported only once. `timeout` is
    /// rounded up to milliseconds.
    pub fn wait(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        self.poll.poll(&mut self.events, timeout)
    }

    /// Passes the events to the engine. `finish` is called to end each engine step, with a flag that says whether
    /// another step follows.
    pub fn handle_events(&mut self, shared: &Shared, mut finish: impl FnMut(Step<'_>, bool)) {
        let mut events = self.events.iter().filter(|event| event.token() != WAKER).peekable();
        while let Some(event) = events.next() {
            let (link, has_next) = (LinkId(event.token().0 as u64), events.peek().is_some());
            let is_closed = event.is_read_closed() || event.is_error();
            let mut is_readable = event.is_readable() || is_closed;
            let found = shared.lock().read_half(link);
            let Some(socket) = found else { continue };
            if socket.awaits_writable && (event.is_writable() || event.is_error()) {
                let mut step = shared.step();
                step.core.links(step.now).on_writable(link);
                finish(step, is_readable || has_next);
            }
            while is_readable {
                let input = self.buffers.read(&socket);
                let mut step = shared.step();
                is_readable = step.core.links(step.now).on_input(link, input, is_closed);
                finish(step, is_readable || has_next);
            }
        }
    }
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reader")
    }
}
