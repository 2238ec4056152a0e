//! Waits for the sockets and reads them, on one thread at a time.
//!
//! That is the IO thread, unless an application's thread blocks for an answer. Then that thread *borrows* the sockets, so
//! the answer wakes one thread instead of two. This is the pattern of Schmidt et al., "Leader/Followers" (2000).

use super::core::{Shared, Step};
use super::standby::Standby;
use crate::engine::{Event, LinkId};
use mio::{Events, Poll, Registry, Waker};
use std::io::{self, ErrorKind, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::time::Duration;

/// Token of the waker. Links are numbered from 1.
const WAKER: mio::Token = mio::Token(0);

/// Maximum bytes per read: a quarter of a typical L2 cache.
const READ_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Poller {
    reader: Mutex<Reader>,
    pub registry: Arc<Registry>,
    /// Ends a [`Reader::wait`].
    pub waker: Arc<Waker>,
    /// The place where the IO thread sleeps. None outside Linux.
    pub standby: Option<Standby>,
    /// False once all reads belong on the IO thread.
    may_lend: AtomicBool,
    is_lent: AtomicBool,
}

/// The right to read the sockets.
pub(super) struct Reader {
    poll: Poll,
    events: Events,
    buffer: Box<[u8]>,
}

/// Lets the IO thread watch the sockets again when dropped.
struct Loan<'a>(&'a Poller, &'a Standby);

impl Poller {
    pub fn new(may_lend: bool) -> io::Result<Self> {
        let poll = Poll::new()?;
        let registry = Arc::new(poll.registry().try_clone()?);
        let (events, buffer) = (Events::with_capacity(64), vec![0; READ_BYTES].into());
        Ok(Self {
            reader: Mutex::new(Reader { poll, events, buffer }),
            waker: Arc::new(Waker::new(&registry, WAKER)?),
            standby: Standby::new(&registry)?,
            registry,
            may_lend: may_lend.into(),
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

    /// None: another thread reads the sockets.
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
        // The IO thread must not watch while the reader is locked: it would spin on events that it cannot read.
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
    /// Waits for events, and returns whether there are any. [`Self::handle_events`] must follow, since each is reported
    /// only once. `timeout` is rounded up to milliseconds.
    pub fn wait(&mut self, timeout: Option<Duration>) -> io::Result<bool> {
        self.poll.poll(&mut self.events, timeout).map(|()| !self.events.is_empty())
    }

    /// Passes the events to the engine. `finish` ends each step of the engine; its flag says that another one follows.
    pub fn handle_events(&mut self, shared: &Shared, mut finish: impl FnMut(Step<'_>, bool)) {
        let mut events = self.events.iter().filter(|event| event.token() != WAKER).peekable();
        while let Some(event) = events.next() {
            let (link, has_next) = (LinkId(event.token().0 as u64), events.peek().is_some());
            let is_closed = event.is_read_closed() || event.is_error();
            let mut is_readable = event.is_readable() || is_closed;
            let found = shared.lock().stream(link);
            let Some((stream, awaits_writable)) = found else { continue };
            if awaits_writable && (event.is_writable() || event.is_error()) {
                let mut step = shared.step();
                step.core.on_writable(step.now, link);
                finish(step, is_readable || has_next);
            }
            while is_readable {
                let read = (&*stream).read(&mut self.buffer);
                let mut step = shared.step();
                is_readable = step.core.stream(link).is_some()
                    && on_read(&mut step, link, read, &self.buffer, is_closed);
                finish(step, is_readable || has_next);
            }
        }
    }
}

/// Returns whether the socket has to be read again. `is_closed`: the end of the connection has been reported.
fn on_read(
    step: &mut Step<'_>,
    link: LinkId,
    read: io::Result<usize>,
    buffer: &[u8],
    is_closed: bool,
) -> bool {
    let core = &mut *step.core;
    match read {
        Ok(0) => core.on_ended(link),
        Ok(count) => {
            let event = Event::Received { link, bytes: buffer.get(..count).unwrap_or_default() };
            core.engine.on_event(step.now, event, &mut core.effects);
            // A short read has emptied the socket. Later data causes another event.
            return count == buffer.len() || is_closed;
        }
        Err(error) if error.kind() == ErrorKind::WouldBlock => {}
        Err(error) if error.kind() == ErrorKind::Interrupted => return true,
        Err(error) => {
            tracing::debug!(%error, "read failed");
            core.on_ended(link);
        }
    }
    false
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reader")
    }
}
