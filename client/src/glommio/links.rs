//! Tasks of a client: one per connection that reads and writes, and one for the timer.

use super::{Core, step};
use crate::engine::{Event, LinkId, Outgoing};
use ::glommio::net::TcpStream;
use ::glommio::timer::Timer;
use futures_io::{AsyncRead, AsyncWrite};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Maximum bytes per read or write.
const IO_BYTES: usize = 64 << 10;
/// Limits a connection attempt. The engine gives up earlier, but the kernel would try for two minutes.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Link {
    pub id: LinkId,
    address: SocketAddr,
    state: RefCell<State>,
}

#[derive(Debug, Default)]
struct State {
    outgoing: VecDeque<Outgoing>,
    is_closed: bool,
    waker: Option<Waker>,
}

/// Reason for which a connection's task continues.
enum Woken {
    Read(usize),
    Sent(usize),
    Ended,
    /// The engine closed it.
    Closed,
}

impl Link {
    pub(super) fn new(id: LinkId, address: SocketAddr) -> Self {
        Self { id, address, state: RefCell::default() }
    }

    pub(super) fn push(&self, bytes: Outgoing) {
        self.state.borrow_mut().outgoing.push_back(bytes);
        self.wake();
    }

    pub(super) fn close(&self) {
        self.state.borrow_mut().is_closed = true;
        self.wake();
    }

    fn wake(&self) {
        let waker = self.state.borrow_mut().waker.take();
        waker.into_iter().for_each(Waker::wake);
    }

    fn is_closed(&self) -> bool {
        self.state.borrow().is_closed
    }

    /// Copies outgoing data into one buffer, so that one write takes many small frames. Data stays in `staged` until it
    /// is written.
    fn stage(&self, staged: &mut Vec<u8>) {
        let mut state = self.state.borrow_mut();
        while staged.len() < IO_BYTES
            && let Some(outgoing) = state.outgoing.pop_front()
        {
            outgoing.pieces().into_iter().for_each(|piece| staged.extend_from_slice(piece));
        }
    }

    fn poll(
        &self,
        context: &mut Context<'_>,
        stream: &mut TcpStream,
        staged: &mut Vec<u8>,
        written: &mut usize,
        buffer: &mut [u8],
    ) -> Poll<Woken> {
        if self.is_closed() {
            return Poll::Ready(Woken::Closed);
        }
        if *written == staged.len() {
            staged.clear();
            *written = 0;
            self.stage(staged);
        }
        let rest = staged.get(*written..).unwrap_or_default();
        if !rest.is_empty() {
            match Pin::new(&mut *stream).poll_write(context, rest) {
                Poll::Ready(Ok(bytes)) if bytes > 0 => {
                    *written += bytes;
                    return Poll::Ready(Woken::Sent(bytes));
                }
                Poll::Ready(_) => return Poll::Ready(Woken::Ended),
                Poll::Pending => {}
            }
        }
        match Pin::new(stream).poll_read(context, buffer) {
            Poll::Ready(Ok(bytes)) if bytes > 0 => Poll::Ready(Woken::Read(bytes)),
            Poll::Ready(_) => Poll::Ready(Woken::Ended),
            Poll::Pending => {
                self.state.borrow_mut().waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// Opens a connection, and reads and writes until it ends.
pub(super) async fn serve(core: Rc<RefCell<Core>>, link: Rc<Link>) {
    let id = link.id;
    let mut stream = match TcpStream::connect_timeout(link.address, CONNECT_TIME_MAX).await {
        Ok(stream) => stream,
        Err(error) => {
            core.borrow_mut().links.remove(&id);
            return report(&core, Event::ConnectFailed { link: id, cause: &error.to_string() });
        }
    };
    // SAFETY: the stream owns the descriptor and outlives its use here.
    let descriptor = unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) };
    crate::net::set_options(&(&descriptor).into());
    let mut buffer = vec![0; IO_BYTES];
    let (mut staged, mut written) = (Vec::new(), 0);
    report(&core, Event::Connected { link: id });
    loop {
        let woken = poll_fn(|context| {
            link.poll(context, &mut stream, &mut staged, &mut written, &mut buffer)
        });
        match woken.await {
            Woken::Sent(bytes) => report(&core, Event::Sent { link: id, bytes: bytes as u64 }),
            Woken::Read(bytes) => {
                let bytes = buffer.get(..bytes).unwrap_or_default();
                report(&core, Event::Received { link: id, bytes });
            }
            Woken::Ended => break,
            Woken::Closed => return,
        }
    }
    core.borrow_mut().links.remove(&id);
    report(&core, Event::Closed { link: id });
}

/// Looks up a name on the executor's blocking pool.
pub(super) async fn resolve(core: Rc<RefCell<Core>>, name: String) {
    let owned = name.clone();
    let found = ::glommio::executor().spawn_blocking(move || crate::net::resolve(&owned)).await;
    report(&core, Event::Resolved { name: &name, found });
}

fn report(core: &Rc<RefCell<Core>>, event: Event<'_>) {
    step(core, |core, now| core.engine.on_event(now, event, &mut core.effects));
}

/// Reports timer events to the engine until the client is closed.
pub(super) async fn keep_time(core: Rc<RefCell<Core>>) {
    loop {
        let (is_closed, wake, now) = {
            let mut core = core.borrow_mut();
            (core.is_closed, core.engine.next_wake(), core.clock.now())
        };
        if is_closed {
            return;
        }
        let sleep = wake.map_or(Duration::from_secs(3600), |wake| {
            Duration::from_nanos(wake.since(now.monotonic))
        });
        if sleep.is_zero() {
            report(&core, Event::Timer);
        }
        // The task is woken early if the engine needs an earlier time.
        let mut timer = pin!(Timer::new(sleep));
        let mut is_first = true;
        poll_fn(|context| {
            if timer.as_mut().poll(context).is_ready() || !std::mem::take(&mut is_first) {
                return Poll::Ready(());
            }
            core.borrow_mut().timer = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }
}
