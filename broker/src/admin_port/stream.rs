//! One connection to the admin port, with or without TLS. The handshake and the request share one deadline, and the
//! response has a timeout that resets on progress. Slow clients cannot lock others out, because `server` closes the
//! oldest connection.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corelog_driver::Pace;
use corelog_protocol::preamble::TLS_HANDSHAKE;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

/// Deadline for the TLS handshake and the request together.
const READ_TIME_MAX: Duration = Duration::from_secs(30);
/// Timeout for a client that stops reading the response.
const WRITE_TIME_MAX: Duration = Duration::from_secs(30);

pub enum Stream<'a> {
    Plain(TimedSocket<'a>),
    Tls(Box<StreamOwned<ServerConnection, TimedSocket<'a>>>),
}

impl<'a> Stream<'a> {
    /// Waits for the first byte, which distinguishes HTTP from HTTPS. `tls` returns the settings and the rate limit for
    /// the handshake, or `None` if HTTPS is not offered.
    ///
    /// Returns `None` if the client sends nothing. That case is not an error, because browsers open spare connections,
    /// and would mistake an early error for the response to their next request.
    pub fn accept<'p>(
        socket: &'a TcpStream,
        tls: impl FnOnce() -> Option<(Arc<ServerConfig>, &'p Pace)>,
    ) -> Option<Self> {
        let mut first = [0];
        let waiting = TimedSocket::new(socket, READ_TIME_MAX);
        waiting.peek(&mut first).ok().filter(|count| *count > 0)?;
        let socket = TimedSocket::new(socket, READ_TIME_MAX);
        let Some((config, pace)) = (first == [TLS_HANDSHAKE]).then(tls).flatten() else {
            return Some(Self::Plain(socket));
        };
        let mut stream = StreamOwned::new(ServerConnection::new(config).ok()?, socket);
        pace.run(|| {
            while stream.conn.is_handshaking() {
                stream.conn.complete_io(&mut stream.sock).ok()?;
            }
            Some(())
        })?;
        // Wait for the first request byte, because a browser's spare connection may complete the handshake and then
        // send nothing.
        io::BufRead::fill_buf(&mut stream).ok().filter(|bytes| !bytes.is_empty())?;
        Some(Self::Tls(Box::new(stream)))
    }

    /// Wraps a socket without TLS, so that a response can be sent before the client has sent anything.
    pub fn plain(socket: &'a TcpStream) -> Self {
        Self::Plain(TimedSocket::new(socket, READ_TIME_MAX))
    }

    pub fn is_tls(&self) -> bool {
        matches!(self, Self::Tls(_))
    }

    /// Responds to `Expect: 100-continue`. If this fails, so does the read of the body.
    pub fn ask_for_body(&mut self) {
        let output: &mut dyn Write = match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream,
        };
        _ = output.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").and_then(|()| output.flush());
    }

    /// Sends the response, and ends the TLS session.
    pub fn finish(self, response: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(timed) => {
                TimedSocket::for_response(timed.socket, WRITE_TIME_MAX).write_all(response)
            }
            Self::Tls(mut stream) => {
                stream.sock = TimedSocket::for_response(stream.sock.socket, WRITE_TIME_MAX);
                stream.write_all(response)?;
                stream.conn.send_close_notify();
                stream.flush()
            }
        }
    }
}

impl Read for Stream<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.read(bytes),
            Self::Tls(stream) => stream.read(bytes),
        }
    }
}

/// A socket whose reads and writes fail after a deadline.
pub struct TimedSocket<'a> {
    socket: &'a TcpStream,
    deadline: Instant,
    /// If present, each write moves the deadline this far ahead.
    write_timeout: Option<Duration>,
}

impl<'a> TimedSocket<'a> {
    fn new(socket: &'a TcpStream, time_max: Duration) -> Self {
        Self { socket, deadline: Instant::now() + time_max, write_timeout: None }
    }

    fn for_response(socket: &'a TcpStream, timeout: Duration) -> Self {
        Self { write_timeout: Some(timeout), ..Self::new(socket, timeout) }
    }

    fn peek(&self, bytes: &mut [u8]) -> io::Result<usize> {
        self.within_deadline(TcpStream::set_read_timeout, |socket| socket.peek(bytes))
    }

    /// Runs a system call with the remaining time as its timeout, and retries the call if a signal interrupts it.
    fn within_deadline(
        &self,
        set_timeout: fn(&TcpStream, Option<Duration>) -> io::Result<()>,
        mut call: impl FnMut(&TcpStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            let left = self.deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            set_timeout(self.socket, Some(left))?;
            match call(self.socket) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // rustls would interpret `WouldBlock` as a socket that is not ready yet.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
    }
}

impl Read for TimedSocket<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.within_deadline(TcpStream::set_read_timeout, |mut socket| socket.read(bytes))
    }
}

impl Write for TimedSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count =
            self.within_deadline(TcpStream::set_write_timeout, |mut socket| socket.write(bytes))?;
        if let Some(timeout) = self.write_timeout {
            self.deadline = Instant::now() + timeout;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
