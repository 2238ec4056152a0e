//! One connection at the gate, from its first byte to the end of its preamble.
//!
//! ```text
//! FirstByte ─┬─ TLS ──▶ ClientHello ──▶ Handshake (native: with the preamble) ──▶ Complete
//!            └─ plaintext ──▶ PlainPreamble (native only) ──▶ Complete, if `security.plaintext_clients` allows it
//! any failure ──▶ Failed: the peer has been notified, and the gate waits for its close
//! ```

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;

use corelog_base::io::connection::Transport;
use corelog_keys::{Keyring, Port, TrustVersions};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::ErrorReply;
use corelog_protocol::preamble::{
    PREAMBLE_BYTES, PREAMBLE_MAGIC, Preamble, PreambleError, TLS_HANDSHAKE,
};
use rustix::net::{RecvFlags, recv};
use rustls::server::Acceptor;
use rustls::{ClientConnection, Connection as Session};
use socket2::SockRef;

use crate::net::accept::Protocol;
use crate::net::connections::Stream;
use crate::net::dial_queue::Dial;
use crate::net::tls::{
    SocketWriter, Tls, first_record, is_still_trusted, process_record, send_records,
};

/// The most bytes that the gate reads from one connection.
pub const INPUT_BYTES_MAX: usize = 32 << 10;

/// The most bytes per read. Any bytes beyond the preamble are passed on to the shard.
const READ_BYTES: usize = 4 << 10;

/// The response to a native client that connects without TLS.
const NEEDS_PROFILE: &str = "this broker requires TLS and a login: set CORELOG_PROFILE to a profile, \
    such as admin.profile from `corelogd init`, or one from `corelog user add`";

/// The reason that is logged when a Kafka client connects without TLS. The Kafka protocol has no way to report this
/// reason to the client.
const KAFKA_NEEDS_TLS: &str = "a Kafka client has connected without TLS: give it the settings from \
    `corelog user add --format librdkafka` or `--format java`";

/// Result of advancing a handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The handshake is waiting for a socket event.
    Waits,
    /// The handshake has succeeded or failed. `finish` reports which.
    Done,
}

/// Why a connection is not handed to a shard.
#[derive(Debug)]
pub enum Rejection {
    /// The peer has closed without sending a byte, as port scanners, health checks and stopping brokers do.
    Silent,
    Because(String),
}

/// An accepted connection that may be handed to a shard.
#[derive(Debug)]
pub struct Admitted {
    pub stream: Stream,
    pub protocol: Protocol,
    pub transport: Transport,
    /// The shard that the preamble names. `None` for a Kafka client.
    pub shard: Option<ShardId>,
}

/// A socket, together with the input that has been read from it but not processed yet.
#[derive(Debug)]
struct Wire {
    socket: OwnedFd,
    unread: Vec<u8>,
    received_bytes: usize,
}

impl Wire {
    fn new(socket: OwnedFd) -> Self {
        Self { socket, unread: Vec::new(), received_bytes: 0 }
    }

    /// Appends 1 to `bytes_max` bytes to `unread`, or fails.
    fn receive(&mut self, bytes_max: usize) -> io::Result<()> {
        let room = bytes_max.min(READ_BYTES).min(INPUT_BYTES_MAX - self.received_bytes);
        if room == 0 {
            return Err(io::Error::other("the TLS handshake is longer than 32 KiB"));
        }
        let mut buffer = [0; READ_BYTES];
        let (count, _) = recv(&self.socket, &mut buffer[..room], RecvFlags::DONTWAIT)?;
        if count == 0 {
            return Err(io::Error::other("closed before the end of the handshake"));
        }
        self.received_bytes += count;
        self.unread.extend_from_slice(&buffer[..count]);
        Ok(())
    }

    /// Passes the next complete TLS record to `process`.
    fn next_record<T>(&mut self, process: impl FnOnce(&[u8]) -> io::Result<T>) -> io::Result<T> {
        loop {
            if let Some(record) = first_record(&self.unread)? {
                let (len, result) = (record.len(), process(record));
                self.unread.drain(..len);
                return result;
            }
            self.receive(READ_BYTES)?;
        }
    }

    /// Sends the pending output of `session`, and then passes one record to the session. If that fails, sends the TLS
    /// alert.
    fn exchange(&mut self, session: &mut Session) -> io::Result<()> {
        self.send(session)?;
        let result = self.next_record(|record| process_record(session, record).map(drop));
        if result.as_ref().is_err_and(|error| !is_waiting(error)) {
            _ = self.send(session);
        }
        result
    }

    fn send(&self, session: &mut Session) -> io::Result<()> {
        send_records(session, &mut SocketWriter::new(&self.socket))
    }

    fn rejection(&self, error: &io::Error) -> Rejection {
        match self.received_bytes {
            0 => Rejection::Silent,
            _ => Rejection::Because(error.to_string()),
        }
    }

    /// Fails if the keyring stopped trusting the peer's certificate during the handshake.
    fn into_stream(self, keyring: &Keyring, secured: Secured) -> Result<Stream, Rejection> {
        if secured.trust_versions != keyring.trust_versions()
            && !is_still_trusted(&secured.session, keyring)
        {
            return Err(because("the certificate is no longer trusted"));
        }
        let tls = Tls::new(secured.session, self.unread).map_err(because)?;
        Ok(Stream { socket: self.socket, tls: Some(tls) })
    }
}

/// A TLS session, together with the keyring version that was current just before the session was configured.
#[derive(Debug)]
struct Secured {
    session: Session,
    trust_versions: TrustVersions,
}

fn is_waiting(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

fn because(reason: impl ToString) -> Rejection {
    Rejection::Because(reason.to_string())
}

/// The handshake of an accepted connection.
pub struct Inbound {
    wire: Wire,
    protocol: Protocol,
    allows_plaintext: bool,
    state: State,
    /// The bytes of the preamble that have been received so far.
    preamble: Vec<u8>,
}

enum State {
    FirstByte,
    PlainPreamble,
    ClientHello(Box<Acceptor>),
    Handshake(Box<Secured>),
    /// The handshake has succeeded. `secured` is `None` if the connection does not use TLS.
    Complete {
        secured: Option<Box<Secured>>,
        shard: Option<ShardId>,
    },
    Failed(Rejection),
}

impl Inbound {
    pub fn new(socket: OwnedFd, protocol: Protocol, allows_plaintext: bool) -> Self {
        let (wire, state) = (Wire::new(socket), State::FirstByte);
        Self { wire, protocol, allows_plaintext, state, preamble: Vec::new() }
    }

    pub fn socket(&self) -> &OwnedFd {
        &self.wire.socket
    }

    /// The reason for the failure, if the handshake has failed and is only waiting for the peer to close.
    pub fn failure(&self) -> Option<&str> {
        match &self.state {
            State::Failed(Rejection::Because(reason)) => Some(reason),
            _ => None,
        }
    }

    /// Makes as much progress as the socket allows.
    pub fn advance(&mut self, keyring: &Keyring) -> Progress {
        loop {
            let result = match &mut self.state {
                State::FirstByte => self.read_first_byte(),
                State::PlainPreamble => self.read_plain_preamble(),
                State::ClientHello(_) => self.read_client_hello(keyring),
                State::Handshake(_) => self.continue_handshake(),
                State::Complete { .. } => return Progress::Done,
                State::Failed(_) => return self.wait_for_close(),
            };
            match result {
                Ok(()) => {}
                Err(error) if is_waiting(&error) => return Progress::Waits,
                Err(error) => {
                    _ = SockRef::from(&self.wire.socket).shutdown(Shutdown::Write);
                    self.state = State::Failed(self.wire.rejection(&error));
                }
            }
        }
    }

    /// Distinguishes TLS from plaintext. The first byte is enough, because a TLS handshake starts differently from a
    /// preamble and from any Kafka request of an allowed size.
    fn read_first_byte(&mut self) -> io::Result<()> {
        let mut first = [0];
        // Only peek, because the shard reads a plaintext Kafka connection from its first byte.
        if recv(&self.wire.socket, &mut first, RecvFlags::DONTWAIT | RecvFlags::PEEK)?.0 == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.state = match self.protocol {
            _ if first == [TLS_HANDSHAKE] => State::ClientHello(Box::default()),
            Protocol::Native => State::PlainPreamble,
            Protocol::Kafka if self.allows_plaintext => {
                State::Complete { secured: None, shard: None }
            }
            Protocol::Kafka => {
                self.wire.receive(READ_BYTES)?;
                return Err(io::Error::other(KAFKA_NEEDS_TLS));
            }
        };
        Ok(())
    }

    /// Reads the 16 bytes of the preamble and no more.
    fn read_plain_preamble(&mut self) -> io::Result<()> {
        self.wire.receive(PREAMBLE_BYTES - self.wire.unread.len())?;
        let Some(shard) = named_shard(&self.wire.unread)? else { return Ok(()) };
        if !self.allows_plaintext {
            let mut frame = Vec::new();
            ErrorReply::new(ErrorCode::AuthRequired, FrameKind::Hello as u8, NEEDS_PROFILE)
                .encode(0, &mut frame);
            // These are the connection's first bytes, so they fit in even the smallest send buffer.
            _ = SocketWriter::new(&self.wire.socket).write(&frame);
            return Err(io::Error::other("a client or broker has connected without TLS"));
        }
        self.state = State::Complete { secured: None, shard: Some(shard) };
        Ok(())
    }

    /// Reads one record of the ClientHello. The ClientHello lists the protocols that the peer offers. They determine
    /// which certificate we present and which CA verifies the peer's certificate.
    fn read_client_hello(&mut self, keyring: &Keyring) -> io::Result<()> {
        let State::ClientHello(acceptor) = &mut self.state else { return Ok(()) };
        self.wire.next_record(|mut record| {
            while !record.is_empty() && acceptor.read_tls(&mut record)? > 0 {}
            Ok(())
        })?;
        let port = match self.protocol {
            Protocol::Native => Port::Native,
            Protocol::Kafka => Port::Kafka,
        };
        let trust_versions = keyring.trust_versions();
        let session = acceptor.accept().and_then(|accepted| {
            let Some(accepted) = accepted else { return Ok(None) };
            let config =
                keyring.server_config(port, accepted.client_hello().alpn().into_iter().flatten());
            accepted.into_connection(config).map(Some)
        });
        match session {
            Ok(None) => {}
            Ok(Some(session)) => {
                let secured = Secured { session: session.into(), trust_versions };
                self.state = State::Handshake(Box::new(secured));
            }
            Err((error, mut alert)) => {
                _ = alert.write_all(&mut SocketWriter::new(&self.wire.socket));
                return Err(io::Error::other(error));
            }
        }
        Ok(())
    }

    /// Processes one record of the handshake or of the preamble, or completes the connection.
    fn continue_handshake(&mut self) -> io::Result<()> {
        let State::Handshake(secured) = &mut self.state else { return Ok(()) };
        let session = &mut secured.session;
        if session.is_handshaking() {
            return self.wire.exchange(session);
        }
        // In TLS 1.2, the server sends the last handshake message.
        self.wire.send(session)?;
        let mut shard = None;
        if self.protocol == Protocol::Native {
            let mut bytes = [0; PREAMBLE_BYTES];
            match session.reader().read(&mut bytes[self.preamble.len()..]) {
                Ok(0) => return Err(io::Error::other("closed before the end of the preamble")),
                Ok(count) => {
                    let have = self.preamble.len();
                    self.preamble.extend_from_slice(&bytes[have..have + count]);
                }
                Err(error) if is_waiting(&error) => return self.wire.exchange(session),
                Err(error) => return Err(error),
            }
            let Some(named) = named_shard(&self.preamble)? else { return Ok(()) };
            shard = Some(named);
        }
        if let State::Handshake(secured) = std::mem::replace(&mut self.state, State::FirstByte) {
            self.state = State::Complete { secured: Some(secured), shard };
        }
        Ok(())
    }

    /// Discards input until the peer closes. A close with unread input would send a reset, which can overtake the alert.
    fn wait_for_close(&mut self) -> Progress {
        loop {
            self.wire.unread = Vec::new();
            match self.wire.receive(READ_BYTES) {
                Ok(()) => {}
                Err(error) if is_waiting(&error) => return Progress::Waits,
                Err(_) => return Progress::Done,
            }
        }
    }

    /// Returns the result, after [`Progress::Done`].
    pub fn finish(self, keyring: &Keyring) -> Result<Admitted, Rejection> {
        let Self { wire, protocol, state, .. } = self;
        let (secured, shard) = match state {
            State::Complete { secured, shard } => (secured, shard),
            State::Failed(rejection) => return Err(rejection),
            _ => return Err(because("the handshake is not complete")),
        };
        let Some(secured) = secured else {
            let (stream, transport) = (Stream::plain(wire.socket), Transport::Plain);
            return Ok(Admitted { stream, protocol, transport, shard });
        };
        let Session::Server(server) = &secured.session else {
            unreachable!("an acceptor makes the server's side")
        };
        let transport = keyring.identify(server).map_err(because)?;
        Ok(Admitted { stream: wire.into_stream(keyring, *secured)?, protocol, transport, shard })
    }
}

/// Returns the shard that a preamble names, or `None` if `bytes` is only the start of a preamble.
fn named_shard(bytes: &[u8]) -> io::Result<Option<ShardId>> {
    // A wrong first byte indicates another protocol, whose client may never send 16 bytes.
    if !PREAMBLE_MAGIC.starts_with(&bytes[..bytes.len().min(PREAMBLE_MAGIC.len())]) {
        return Err(io::Error::other(PreambleError::Magic));
    }
    match Preamble::decode(bytes) {
        Ok(preamble) => Ok(Some(preamble.shard)),
        Err(PreambleError::Incomplete { .. }) => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// The handshake on a connection to another broker. The preamble is sent only after the peer has proved its broker
/// number.
#[derive(Debug)]
pub struct Outbound {
    wire: Wire,
    dial: Dial,
    /// The TLS session. It is `None` until the job first runs, because even building the ClientHello is expensive.
    secured: Option<Box<Secured>>,
    failure: Option<Rejection>,
}

impl Outbound {
    pub fn new(socket: OwnedFd, dial: Dial) -> Self {
        Self { wire: Wire::new(socket), dial, secured: None, failure: None }
    }

    pub fn socket(&self) -> &OwnedFd {
        &self.wire.socket
    }

    /// Makes as much progress as the socket allows.
    pub fn advance(&mut self, keyring: &Keyring) -> Progress {
        match self.run(keyring) {
            Ok(()) => {}
            Err(error) if is_waiting(&error) => return Progress::Waits,
            Err(error) => self.failure = Some(self.wire.rejection(&error)),
        }
        Progress::Done
    }

    fn run(&mut self, keyring: &Keyring) -> io::Result<()> {
        let secured = match &mut self.secured {
            Some(secured) => secured,
            None => {
                let trust_versions = keyring.trust_versions();
                let (config, name) = keyring.link_config(self.dial.broker);
                let mut session = ClientConnection::new(config, name).map_err(io::Error::other)?;
                // rustls holds these bytes back until the handshake has succeeded.
                session.writer().write_all(&Preamble { shard: self.dial.shard }.encode())?;
                self.secured.insert(Box::new(Secured { session: session.into(), trust_versions }))
            }
        };
        while secured.session.is_handshaking() {
            self.wire.exchange(&mut secured.session)?;
        }
        self.wire.send(&mut secured.session)
    }

    /// Returns the result, after [`Progress::Done`].
    pub fn finish(self, keyring: &Keyring) -> Result<Stream, Rejection> {
        match (self.failure, self.secured) {
            (Some(rejection), _) => Err(rejection),
            (None, Some(secured)) => self.wire.into_stream(keyring, *secured),
            (None, None) => Err(because("the handshake has not begun")),
        }
    }
}
