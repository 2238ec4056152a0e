//! Accepting, connecting, and waiting for input. Callers send and set options through the descriptor.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_lite::AsyncRead as _;
use io_uring::opcode::PollAdd;
use io_uring::types::Fd;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead as _, Interest, ReadBuf};

use crate::{IoBackend, SideRing, backend, io_error};

/// A listening TCP socket.
pub struct Listener(ListenerKind);

enum ListenerKind {
    IoUring(glommio::net::TcpListener),
    Threads(tokio::net::TcpListener),
}

impl Listener {
    pub fn new(listener: std::net::TcpListener) -> io::Result<Self> {
        Ok(Self(match backend() {
            // SAFETY: a listening socket that was just given up by its owner.
            IoBackend::IoUring => ListenerKind::IoUring(unsafe {
                glommio::net::TcpListener::from_raw_fd(listener.into_raw_fd())
            }),
            IoBackend::Threads => {
                listener.set_nonblocking(true)?;
                ListenerKind::Threads(listener.try_into()?)
            }
        }))
    }

    /// Returns the next connection. Does not yield while connections are pending.
    pub async fn accept(&self) -> io::Result<Socket> {
        Ok(Socket(match &self.0 {
            ListenerKind::IoUring(listener) => {
                SocketKind::IoUring(listener.accept().await.map_err(io_error)?)
            }
            ListenerKind::Threads(listener) => SocketKind::Threads(listener.accept().await?.0),
        }))
    }
}

/// A connected stream socket, of TCP or of the Unix domain.
pub struct Socket(SocketKind);

enum SocketKind {
    IoUring(glommio::net::TcpStream),
    Threads(tokio::net::TcpStream),
}

impl Socket {
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        Ok(Self(match backend() {
            // SAFETY: a connected socket that was just given up by its owner.
            IoBackend::IoUring => SocketKind::IoUring(unsafe {
                glommio::net::TcpStream::from_raw_fd(socket.into_raw_fd())
            }),
            IoBackend::Threads => {
                let stream = std::net::TcpStream::from(socket);
                stream.set_nonblocking(true)?;
                SocketKind::Threads(stream.try_into()?)
            }
        }))
    }

    /// Opens a TCP connection. Fails with `TimedOut` after `time_max`.
    pub async fn connect(address: SocketAddr, time_max: Duration) -> io::Result<Self> {
        Ok(Self(match backend() {
            IoBackend::IoUring => {
                let connecting = glommio::net::TcpStream::connect_timeout(address, time_max);
                SocketKind::IoUring(connecting.await.map_err(io_error)?)
            }
            IoBackend::Threads => {
                let connecting = tokio::net::TcpStream::connect(address);
                SocketKind::Threads(tokio::time::timeout(time_max, connecting).await??)
            }
        }))
    }

    /// Reads at most as many bytes as fit. Returns their number, which is 0 at the end of the stream.
    pub async fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        poll_fn(|cx| self.poll_read(cx, bytes)).await
    }

    /// One poll of [`Self::read`].
    pub fn poll_read(&mut self, cx: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            SocketKind::IoUring(stream) => Pin::new(stream).poll_read(cx, bytes),
            SocketKind::Threads(stream) => {
                let mut buffer = ReadBuf::new(bytes);
                Pin::new(stream).poll_read(cx, &mut buffer).map_ok(|()| buffer.filled().len())
            }
        }
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.0 {
            // SAFETY: the stream keeps its descriptor open, and is borrowed as long as the result.
            SocketKind::IoUring(stream) => unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) },
            SocketKind::Threads(stream) => stream.as_fd(),
        }
    }
}

/// Waits for input on any descriptor, such as an epoll instance.
pub struct ReadableWatch<T> {
    source: T,
    kind: WatchKind,
}

enum WatchKind {
    IoUring(Box<SideRing>),
    Threads(AsyncFd<OwnedFd>),
}

impl<T: AsFd> ReadableWatch<T> {
    pub fn new(source: T) -> io::Result<Self> {
        let kind = match backend() {
            IoBackend::IoUring => WatchKind::IoUring(Box::new(SideRing::new()?)),
            IoBackend::Threads => {
                WatchKind::Threads(watch_with_epoll(source.as_fd().try_clone_to_owned()?)?)
            }
        };
        Ok(Self { source, kind })
    }

    pub fn source(&self) -> &T {
        &self.source
    }

    /// Waits for new input. The caller must then read all input: a remainder may not be reported again.
    /// Between two returns the executor processes its other completions, however much input arrives.
    pub async fn wait(&self) -> io::Result<()> {
        match &self.kind {
            WatchKind::IoUring(ring) => {
                let poll =
                    PollAdd::new(Fd(self.source.as_fd().as_raw_fd()), libc::POLLIN as u32).build();
                // SAFETY: a poll refers to no memory.
                unsafe { ring.submit(poll) }.await;
                ring.result().await?;
            }
            WatchKind::Threads(watched) => watched.readable().await?.clear_ready(),
        }
        Ok(())
    }
}

/// Adds a descriptor to tokio's epoll instance, which then reports its input.
pub(crate) fn watch_with_epoll(descriptor: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the result owns the descriptor, and this crate never replaces it.
    Ok(unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) }?)
}
