//! Non-blocking sockets, with or without TLS. Writes are vectored.

use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::sync::Arc;

use mio::net::TcpStream;
use mio::{Interest, Registry};
use socket2::SockRef;

use super::outbox::{Ciphertext, PIECES_MAX, Plaintext};
use super::security::Security;
use super::tls::{Cipher, Connector};
use crate::engine::{LinkId, Outgoing};

/// Error text for a connection that is closed during the TLS handshake. A broker without a cluster key reacts to TLS by
/// closing the connection.
const CLOSED_IN_HANDSHAKE: &str =
    "the connection was closed during the TLS handshake; does the broker have a cluster key?";

/// A send on a broken connection must not raise SIGPIPE, which kills a process that does not ignore it.
#[cfg(all(unix, not(target_vendor = "apple")))]
const SEND_FLAGS: libc::c_int = libc::MSG_NOSIGNAL;
/// On Apple platforms, mio sets `SO_NOSIGPIPE` on the socket instead. Windows has no such signal.
#[cfg(not(all(unix, not(target_vendor = "apple"))))]
const SEND_FLAGS: libc::c_int = 0;

/// Whether the socket reports its readiness again after a short read or write, as with epoll and kqueue.
/// On Windows, mio watches a socket again only after a call has failed with `WouldBlock`.
pub(crate) const SHORT_IO_REARMS: bool = cfg!(unix);

/// The sockets of all links.
#[derive(Debug)]
pub(crate) struct Sockets {
    list: Vec<Socket>,
    registry: Arc<Registry>,
    pub security: Security,
    /// The links whose failure has yet to be reported to the engine.
    failed: Vec<(LinkId, Failure)>,
}

/// How a link ended. The strings are human-readable causes.
#[derive(Debug)]
pub(crate) enum Failure {
    Closed,
    NeverEstablished(String),
    Tls(String),
}

impl Sockets {
    pub(crate) fn new(registry: Arc<Registry>, security: Security) -> Self {
        Self { list: Vec::new(), registry, security, failed: Vec::new() }
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Socket> {
        self.list.iter_mut()
    }

    pub(crate) fn get(&mut self, link: LinkId) -> Option<&mut Socket> {
        self.iter_mut().find(|socket| socket.link == link)
    }

    /// Starts connecting. A failure is recorded the same way as for an established link.
    pub(crate) fn connect(&mut self, link: LinkId, address: SocketAddr) {
        if let Err(error) = self.try_connect(link, address) {
            tracing::debug!(%error, %address, "cannot connect");
            self.fail_connect(link, &error);
        }
    }

    fn try_connect(&mut self, link: LinkId, address: SocketAddr) -> io::Result<()> {
        let cipher = self.security.connector().map(Connector::begin).transpose()?;
        let mut stream = TcpStream::connect(address)?;
        let token = mio::Token(link.0 as usize);
        self.registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        self.list.push(Socket::new(link, stream, cipher));
        Ok(())
    }

    pub(crate) fn close(&mut self, link: LinkId) {
        self.list.retain(|socket| socket.link != link);
    }

    /// Records that a link has ended.
    pub(crate) fn fail(&mut self, link: LinkId) {
        let failure = match self.get(link).map(|socket| socket.state) {
            Some(State::Handshaking) => Failure::NeverEstablished(CLOSED_IN_HANDSHAKE.into()),
            _ => Failure::Closed,
        };
        self.failed.push((link, failure));
    }

    pub(crate) fn fail_connect(&mut self, link: LinkId, error: &io::Error) {
        self.failed.push((link, Failure::NeverEstablished(error.to_string())));
    }

    pub(crate) fn fail_tls(&mut self, link: LinkId, cause: String) {
        self.failed.push((link, Failure::Tls(cause)));
    }

    /// Closes the failed links, and returns them.
    pub(crate) fn take_failed(&mut self) -> Vec<(LinkId, Failure)> {
        let failed = std::mem::take(&mut self.failed);
        failed.iter().for_each(|&(link, _)| self.close(link));
        failed
    }
}

#[derive(Debug)]
pub(crate) struct Socket {
    pub link: LinkId,
    /// The socket is shared with the reading thread, which does not hold the lock.
    stream: Arc<TcpStream>,
    state: State,
    plaintext: Plaintext,
    /// None if the client does not use TLS.
    ciphertext: Option<Ciphertext>,
    /// Whether the last write was partial. If so, the next write waits until the socket is writable again.
    is_blocked: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Connecting,
    /// TCP is connected, and TLS has not verified the broker yet.
    Handshaking,
    /// The connection has been reported to the engine.
    Established,
}

/// The parts of a socket that the reading thread uses without the lock.
pub(crate) struct ReadHalf {
    pub stream: Arc<TcpStream>,
    pub cipher: Option<Arc<Cipher>>,
    /// The socket is still connecting, or had no space for the last write.
    pub awaits_writable: bool,
}

impl Socket {
    fn new(link: LinkId, stream: TcpStream, cipher: Option<Cipher>) -> Self {
        Self {
            link,
            stream: Arc::new(stream),
            state: State::Connecting,
            plaintext: Plaintext::default(),
            ciphertext: cipher.map(Ciphertext::new),
            is_blocked: false,
        }
    }

    pub(crate) fn read_half(&self) -> ReadHalf {
        ReadHalf {
            stream: Arc::clone(&self.stream),
            cipher: self.ciphertext.as_ref().map(|ciphertext| Arc::clone(ciphertext.cipher())),
            awaits_writable: self.state == State::Connecting || self.is_blocked,
        }
    }

    /// Allows writes to resume, or completes the TCP connection. Returns whether the link has just become established.
    pub(crate) fn on_writable(&mut self) -> io::Result<bool> {
        self.is_blocked = false;
        if self.state != State::Connecting {
            return Ok(false);
        }
        match (self.stream.take_error(), self.stream.peer_addr()) {
            (Ok(None), Ok(_)) => {}
            // Not connected yet: there will be another event.
            (Ok(None), Err(error)) if error.kind() == ErrorKind::NotConnected => return Ok(false),
            (Ok(Some(error)) | Err(error), _) | (_, Err(error)) => return Err(error),
        }
        crate::net::set_options(&(&*self.stream).into());
        self.state = State::Handshaking;
        self.continue_handshake()
    }

    /// Queues the next TLS handshake messages, if a handshake is in progress. Returns whether the link has just become
    /// established.
    pub(crate) fn continue_handshake(&mut self) -> io::Result<bool> {
        if self.state != State::Handshaking {
            return Ok(false);
        }
        if let Some(ciphertext) = &mut self.ciphertext {
            ciphertext.add_handshake()?;
            if !ciphertext.cipher().is_established() {
                return Ok(false);
            }
        }
        self.state = State::Established;
        Ok(true)
    }

    pub(crate) fn is_established(&self) -> bool {
        self.state == State::Established
    }

    pub(crate) fn push(&mut self, bytes: Outgoing) {
        self.plaintext.push(bytes);
    }

    /// Whether a write makes sense now.
    pub(crate) fn may_write(&self) -> bool {
        let has_plaintext = self.is_established() && !self.plaintext.is_empty();
        let has_ciphertext = self.ciphertext.as_ref().is_some_and(|it| !it.unwritten().is_empty());
        !self.is_blocked && (has_plaintext || has_ciphertext)
    }

    /// Writes as much as the socket accepts in one call. Returns how many of the engine's bytes this write has made
    /// readable for the broker.
    pub(crate) fn write(&mut self) -> io::Result<usize> {
        let Some(ciphertext) = &mut self.ciphertext else {
            let mut slices = [IoSlice::new(&[]); PIECES_MAX];
            let slices = self.plaintext.peek(&mut slices, usize::MAX);
            let written = send(&self.stream, slices)?;
            self.is_blocked = must_wait(written, slices.iter().map(|slice| slice.len()).sum());
            self.plaintext.advance(written);
            return Ok(written);
        };
        ciphertext.refill(&mut self.plaintext)?;
        let written = send(&self.stream, &[IoSlice::new(ciphertext.unwritten())])?;
        self.is_blocked = must_wait(written, ciphertext.unwritten().len());
        Ok(ciphertext.on_written(written))
    }
}

/// Whether the next write has to wait for an event, after the socket has accepted `written` of `offered` bytes.
fn must_wait(written: usize, offered: usize) -> bool {
    written < offered && (SHORT_IO_REARMS || written == 0)
}

/// Returns the number of bytes that the socket has accepted.
fn send(stream: &TcpStream, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    let socket = SockRef::from(stream);
    loop {
        // `send` and `sendmsg` skip the file layer that `writev` passes through.
        // `try_io` lets mio see a `WouldBlock`.
        let sent = stream.try_io(|| match slices {
            [only] => socket.send_with_flags(only, SEND_FLAGS),
            several => socket.send_vectored_with_flags(several, SEND_FLAGS),
        });
        match sent {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(0),
            sent => return sent,
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{Shutdown, TcpListener};
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// The handler stays installed. That does not disturb other tests: a handled SIGPIPE acts like an ignored one.
    #[test]
    fn write_to_a_broken_connection_raises_no_sigpipe() {
        let is_raised = Arc::new(AtomicBool::new(false));
        signal_hook::flag::register(libc::SIGPIPE, Arc::clone(&is_raised)).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut socket = Socket::new(LinkId(1), TcpStream::from_std(stream), None);
        // One slice goes through `send`, and two go through `sendmsg`.
        for slices in 1..=2 {
            socket.push(Outgoing::frames(vec![0; 8]));
            assert_eq!(socket.write().unwrap_err().kind(), ErrorKind::BrokenPipe);
            assert!(!is_raised.load(Ordering::SeqCst), "SIGPIPE with {slices} slices");
        }
    }
}
