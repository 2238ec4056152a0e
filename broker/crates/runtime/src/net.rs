//! Accepts connections, connects, and waits for input. Callers send data and set options through the descriptor.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_lite::FutureExt;
use rustix::event::epoll::EventFlags;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, sockopt};

use crate::{Reactor, sleep};

const SOCKET_FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);

/// A TCP or Unix domain stream socket. Only one task at a time may wait on it.
pub struct Socket {
    descriptor: OwnedFd,
    /// Whether the socket is in the epoll instance. It is added when a task first has to wait for it.
    is_watched: bool,
}

impl Socket {
    /// Wraps a connected or listening socket.
    pub fn new(descriptor: OwnedFd) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&descriptor, true)?;
        Ok(Self { descriptor, is_watched: false })
    }

    /// Returns the next connection of a listening socket, and the peer's address if it is a TCP connection. Does not
    /// yield while connections are pending.
    ///
    /// Unlike `getpeername`, this also returns the address of a peer that has already reset the connection. The bytes
    /// that such a peer sent are still readable.
    pub async fn accept(&mut self) -> io::Result<(Self, Option<SocketAddr>)> {
        let accept = |listener: &OwnedFd| rustix::net::acceptfrom_with(listener, SOCKET_FLAGS);
        let (descriptor, peer) = poll_fn(|cx| self.poll_call(cx, accept)).await?;
        Ok((Self { descriptor, is_watched: false }, peer.and_then(|peer| peer.try_into().ok())))
    }

    /// Opens a TCP connection. Fails with `TimedOut` after `time_max`.
    pub async fn connect(address: SocketAddr, time_max: Duration) -> io::Result<Self> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let descriptor = rustix::net::socket_with(family, SocketType::STREAM, SOCKET_FLAGS, None)?;
        match rustix::net::connect(&descriptor, &address) {
            Ok(()) | Err(Errno::INPROGRESS) => {}
            Err(error) => return Err(error.into()),
        }

        let check_connected = |socket: &OwnedFd| {
            sockopt::socket_error(socket)??;
            match rustix::net::getpeername(socket) {
                Err(Errno::NOTCONN) => Err(Errno::AGAIN),
                result => result.map(drop),
            }
        };
        let timeout = async {
            sleep(time_max).await;
            Err(io::ErrorKind::TimedOut.into())
        };
        let mut socket = Self { descriptor, is_watched: false };
        poll_fn(|cx| socket.poll_call(cx, check_connected)).or(timeout).await?;
        Ok(socket)
    }

    /// Reads the available bytes, up to the size of the buffer. Returns the number of bytes read, which is 0 at the end
    /// of the stream.
    pub async fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        poll_fn(|cx| self.poll_read(cx, bytes)).await
    }

    /// One poll of [`Self::read`].
    pub fn poll_read(&mut self, cx: &Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        self.poll_call(cx, |socket| {
            rustix::net::recv(socket, bytes, RecvFlags::empty()).map(|(count, _)| count)
        })
    }

    /// Makes a system call on the socket. If the call would block, the socket's next event wakes the task.
    fn poll_call<T>(
        &mut self,
        cx: &Context<'_>,
        call: impl FnOnce(&OwnedFd) -> rustix::io::Result<T>,
    ) -> Poll<io::Result<T>> {
        match call(&self.descriptor) {
            Err(Errno::AGAIN) => {}
            result => return Poll::Ready(Ok(result?)),
        }
        let reactor = Reactor::current();
        if !self.is_watched {
            reactor.poller().watch_own(self.as_fd(), EventFlags::IN | EventFlags::OUT)?;
            self.is_watched = true;
        }
        reactor.poller().set_task(self.as_fd(), cx.waker());
        Poll::Pending
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if self.is_watched
            && let Some(reactor) = Reactor::try_current()
        {
            reactor.forget(self.as_fd());
        }
    }
}
