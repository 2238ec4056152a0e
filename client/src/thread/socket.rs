//! Non-blocking sockets with their queues of outgoing data. Writes are vectored.

use crate::engine::{LinkId, Outgoing};
use mio::net::TcpStream;
use mio::{Interest, Registry};
use socket2::SockRef;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::sync::Arc;

/// Maximum slices per vectored write. The kernel takes 1,024, but more than a few dozen gain nothing.
const PIECES_MAX: usize = 64;

/// A send on a broken connection must not raise SIGPIPE, which kills a process that does not ignore it.
#[cfg(all(unix, not(target_vendor = "apple")))]
const SEND_FLAGS: libc::c_int = libc::MSG_NOSIGNAL;
/// On Apple's systems mio sets `SO_NOSIGPIPE` on the socket instead. Windows has no such signal.
#[cfg(not(all(unix, not(target_vendor = "apple"))))]
const SEND_FLAGS: libc::c_int = 0;

/// The sockets of all links.
#[derive(Debug)]
pub(super) struct Sockets {
    list: Vec<Socket>,
    registry: Arc<Registry>,
    /// Links that have failed. To be reported to the engine, with the cause if they were never established.
    failed: Vec<(LinkId, Option<String>)>,
}

impl Sockets {
    pub(super) fn new(registry: Arc<Registry>) -> Self {
        Self { list: Vec::new(), registry, failed: Vec::new() }
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Socket> {
        self.list.iter_mut()
    }

    pub(super) fn get(&mut self, link: LinkId) -> Option<&mut Socket> {
        self.iter_mut().find(|socket| socket.link == link)
    }

    /// Begins to connect. A failure is recorded like that of an established link.
    pub(super) fn connect(&mut self, link: LinkId, address: SocketAddr) {
        if let Err(error) = self.try_connect(link, address) {
            tracing::debug!(%error, %address, "cannot connect");
            self.fail_connect(link, &error);
        }
    }

    fn try_connect(&mut self, link: LinkId, address: SocketAddr) -> io::Result<()> {
        let mut stream = TcpStream::connect(address)?;
        let token = mio::Token(link.0 as usize);
        self.registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        self.list.push(Socket::new(link, stream));
        Ok(())
    }

    pub(super) fn close(&mut self, link: LinkId) {
        self.list.retain(|socket| socket.link != link);
    }

    /// Records that a link has ended.
    pub(super) fn fail(&mut self, link: LinkId) {
        self.failed.push((link, None));
    }

    pub(super) fn fail_connect(&mut self, link: LinkId, error: &io::Error) {
        self.failed.push((link, Some(error.to_string())));
    }

    /// Closes the failed links, and returns them.
    pub(super) fn take_failed(&mut self) -> Vec<(LinkId, Option<String>)> {
        let failed = std::mem::take(&mut self.failed);
        failed.iter().for_each(|&(link, _)| self.close(link));
        failed
    }
}

#[derive(Debug)]
pub(super) struct Socket {
    pub link: LinkId,
    /// Shared with the reading thread, which does not hold the lock.
    pub stream: Arc<TcpStream>,
    pub is_connected: bool,
    outgoing: VecDeque<Outgoing>,
    /// Bytes of the first element of `outgoing` that have been written.
    written: usize,
    /// The last write was partial. The next one waits until the socket is writable again.
    is_blocked: bool,
}

impl Socket {
    pub(super) fn new(link: LinkId, stream: TcpStream) -> Self {
        Self {
            link,
            stream: Arc::new(stream),
            is_connected: false,
            outgoing: VecDeque::new(),
            written: 0,
            is_blocked: false,
        }
    }

    pub(super) fn push(&mut self, bytes: Outgoing) {
        self.outgoing.push_back(bytes);
    }

    pub(super) fn unblock(&mut self) {
        self.is_blocked = false;
    }

    /// Whether the socket is still connecting, or had no room for the last write.
    pub(super) fn awaits_writable(&self) -> bool {
        !self.is_connected || self.is_blocked
    }

    /// Whether a write makes sense now.
    pub(super) fn may_write(&self) -> bool {
        self.is_connected && !self.is_blocked && !self.outgoing.is_empty()
    }

    /// Writes as much as the socket takes in one call. Returns the bytes written.
    pub(super) fn write(&mut self) -> io::Result<usize> {
        let mut slices = [IoSlice::new(&[]); PIECES_MAX];
        let mut count = 0;
        let mut bytes = 0;
        let mut skip = self.written;
        'fill: for outgoing in &self.outgoing {
            for piece in outgoing.pieces() {
                let passed = skip.min(piece.len());
                skip -= passed;
                let piece = &piece[passed..];
                if piece.is_empty() {
                    continue;
                }
                if count == PIECES_MAX {
                    break 'fill;
                }
                slices[count] = IoSlice::new(piece);
                bytes += piece.len();
                count += 1;
            }
        }
        let socket = SockRef::from(&*self.stream);
        let written = loop {
            // `send` and `sendmsg` skip the file layer that `writev` passes through.
            let sent = match &slices[..count] {
                [only] => socket.send_with_flags(only, SEND_FLAGS),
                several => socket.send_vectored_with_flags(several, SEND_FLAGS),
            };
            match sent {
                Ok(written) => break written,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break 0,
                Err(error) => return Err(error),
            }
        };
        self.is_blocked = written < bytes;
        self.written += written;
        while let Some(first) = self.outgoing.front()
            && first.len() <= self.written
        {
            self.written -= first.len();
            self.outgoing.pop_front();
        }
        Ok(written)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::net::{Shutdown, TcpListener};
    use std::sync::atomic::{AtomicBool, Ordering};

    /// The handler stays installed. That does not disturb other tests: a handled SIGPIPE acts like an ignored one.
    #[test]
    fn write_to_a_broken_connection_raises_no_sigpipe() {
        let is_raised = Arc::new(AtomicBool::new(false));
        signal_hook::flag::register(libc::SIGPIPE, Arc::clone(&is_raised)).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut socket = Socket::new(LinkId(1), TcpStream::from_std(stream));
        // One slice goes through `send`, and two go through `sendmsg`.
        for slices in 1..=2 {
            socket.push(Outgoing::frames(vec![0; 8]));
            assert_eq!(socket.write().unwrap_err().kind(), ErrorKind::BrokenPipe);
            assert!(!is_raised.load(Ordering::SeqCst), "SIGPIPE with {slices} slices");
        }
    }
}
