//! The lifecycle of one connection: how it opens, what the event loop does when the connection is ready, and how it
//! closes.

use std::future::poll_fn;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use corelog_base::io::connection::{Conn, DialId, RemoteAddr, Transport};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::Nanos;
use corelog_base::limits::{RECEIVE_BYTES, STALL_TICKS_MAX, TICK_MS};
use corelog_keys::Keyring;
use corelog_runtime::{Reactor, Socket, sleep, spawn, yield_if_due};
use corelog_shard::event::{Accepted, Event};

use super::accept::Protocol;
use super::connections::{
    BULK_TRANSFER_BYTES_MAX, Closing, Connection, Flushed, Reading, Received, Stream,
    TRANSFER_BYTES_MAX,
};
use super::readiness;
use super::tls::is_still_trusted;
use crate::executor::clock;
use crate::executor::core::{Core, Inner, Life, Load};

/// Ticks between progress checks. Each check visits all of the shard's connections.
const PROGRESS_CHECK_TICKS: u32 = 2;

impl Inner {
    /// Registers an accepted connection. For a native connection, the preamble has already been read.
    pub fn open(
        &mut self,
        stream: Stream,
        protocol: Protocol,
        peer: SocketAddr,
        transport: Transport,
        handshake: Duration,
    ) {
        let peer = RemoteAddr::new(peer);
        let listener = self.listener_names.of_socket(&stream.socket);
        let handshake = Nanos::from_millis(handshake.as_millis() as u64);
        let accepted = |conn| Accepted { conn, peer, transport, listener, handshake };
        self.start_connection(stream, |conn| match protocol {
            Protocol::Native => Event::Opened(accepted(conn)),
            Protocol::Kafka => Event::KafkaOpened(accepted(conn)),
        });
    }

    /// Registers an accepted connection when the broker has no cluster key.
    pub fn open_plain(&mut self, socket: OwnedFd, protocol: Protocol, peer: SocketAddr) {
        self.open(Stream::plain(socket), protocol, peer, Transport::Plain, Duration::ZERO);
    }

    /// Tells the shard about a connection to another broker, once the preamble has been sent. `None` means that the
    /// attempt failed.
    pub fn on_dialed(&mut self, dial: DialId, stream: Option<Stream>) {
        self.dials.finish_attempt();
        let event = |conn| Event::Dialed { dial, conn: Some(conn) };
        if !stream.is_some_and(|stream| self.start_connection(stream, event)) {
            self.deliver(Event::Dialed { dial, conn: None });
        }
    }

    /// Registers a connection and reports it to the shard. Returns false if the shard cannot take the connection.
    fn start_connection(&mut self, stream: Stream, event: impl FnOnce(Conn) -> Event) -> bool {
        if self.life() != Life::Ready {
            return false;
        }
        self.counters.tls_connections += u64::from(stream.tls.is_some());
        let conn = self.connections.insert(Connection::new(stream));
        let connection = self.connections.get(conn).expect("just inserted");
        if let Err(error) = readiness::watch(connection.socket.as_fd(), conn) {
            self.connections.remove(conn);
            if let Some(left_out) = self.rejection_log.pass(clock::monotonic()) {
                tracing::warn!(left_out, %error, "connection rejected: cannot watch its \
                    socket; check fs.epoll.max_user_watches");
            }
            return false;
        }
        self.deliver(event(conn));
        true
    }
}

/// Closes the connections whose certificate the keyring no longer trusts. Each check verifies a signature, so the task
/// lets other work run between checks.
pub async fn close_distrusted(core: Rc<Core>, keyring: Arc<Keyring>) {
    let mut closed = 0;
    for conn in core.with(|inner| inner.connections.with_certificates()) {
        core.with(|inner| {
            if let Some(connection) = inner.connections.get(conn)
                && connection
                    .tls_session()
                    .is_some_and(|session| !is_still_trusted(session, &keyring))
            {
                inner.connections.close(conn, Closing::Now);
                inner.counters.tls_distrusted += 1;
                closed += 1;
            }
        });
        yield_if_due().await;
    }
    if closed > 0 {
        tracing::info!(closed, "closed connections whose certificate is no longer trusted");
    }
}

/// Reports progress within long sends and within TLS records, because the shard cannot see such progress. Also reports
/// paused connections whose client has disconnected.
///
/// This also applies the incomplete-frame timeout to incomplete TLS records. They hold budgeted memory too, even though
/// the shard has not seen their bytes.
pub async fn check_progress_loop(core: Rc<Core>) {
    while core.life() != Life::Dead {
        sleep(Duration::from_millis(TICK_MS) * PROGRESS_CHECK_TICKS).await;
        let progressed = core.with(|inner| {
            inner.counters.tls_timed_out +=
                inner.connections.close_stalled(STALL_TICKS_MAX / PROGRESS_CHECK_TICKS);
            inner.connections.take_progress()
        });
        for conn in progressed {
            core.deliver(Event::Progressed { conn });
            yield_if_due().await;
        }
        for conn in core.with(|inner| inner.connections.paused_and_ended()) {
            core.deliver(Event::PeerClosed { conn });
            yield_if_due().await;
        }
    }
}

impl Inner {
    /// Sends a short message immediately, and leaves a long one to the event loop.
    pub(crate) fn send(&mut self, conn: Conn, pieces: &[Piece]) {
        let Some(connection) = self.connections.get(conn) else {
            for piece in pieces {
                self.memory.release(piece.slot);
            }
            return;
        };
        let waits = connection.has_queue();
        connection.enqueue(pieces, &mut self.memory);
        if waits {
            // The connection is already queued, or is waiting for the socket to become writable.
            return;
        }

        // One step may respond to many fetches, and sending all the responses inline would make the step several times
        // as long.
        let bytes: usize = pieces.iter().map(|piece| piece.len as usize).sum();
        if bytes > TRANSFER_BYTES_MAX {
            self.connections.push_transfer(conn);
        } else {
            self.flush(conn, TRANSFER_BYTES_MAX);
        }
    }

    /// The most bytes that a large transfer may move before it yields.
    fn transfer_bytes_max(&mut self) -> usize {
        match self.load() {
            Load::Quiet => TRANSFER_BYTES_MAX,
            Load::OnlyBulk => BULK_TRANSFER_BYTES_MAX,
        }
    }

    fn flush(&mut self, conn: Conn, bytes_max: usize) {
        let Some(connection) = self.connections.get(conn) else { return };
        let mut sent = 0;
        match connection.flush(
            &mut self.memory,
            bytes_max,
            &mut self.gathered,
            &mut sent,
            &mut self.counters.send_calls,
        ) {
            Flushed::Empty => {}
            Flushed::Partly => self.connections.push_transfer(conn),
            Flushed::Blocked => self.counters.sends_blocked += 1,
            // Keep reading. The client may have closed the connection right after sending its last requests, and those
            // must still be executed.
            Flushed::Broken => {
                self.pending.push_back(Event::PeerClosed { conn });
                self.connections.resume_reading(conn);
            }
        }
        for _ in 0..sent {
            self.pending.push_back(Event::Sent { conn });
        }
    }

    /// Delivers the completions of a flush that ran outside of a step.
    fn deliver_pending(&mut self) {
        for event in std::mem::take(&mut self.pending) {
            self.deliver(event);
        }
    }

    /// Serves a ready connection once: sends its queued bytes, and then either closes it or does one read.
    pub fn serve_connection(&mut self, conn: Conn) {
        if self.life() == Life::Dead {
            return;
        }
        let Some(connection) = self.connections.get(conn) else { return };
        if connection.has_queue() && connection.closing != Closing::Now {
            let bytes_max = self.transfer_bytes_max();
            self.flush(conn, bytes_max);
            self.deliver_pending();
        }

        let Some(connection) = self.connections.get(conn) else { return };
        match connection.closing {
            Closing::No => self.read(conn),
            Closing::Now => drop(self.remove_connection(conn)),
            Closing::AfterSends if connection.has_queue() => {}
            Closing::AfterSends => {
                // If too many connections are already lingering, close this one immediately. Its last reply may be
                // lost, but the connection does not tie up a descriptor.
                if let Some(socket) = self.remove_connection(conn)
                    && let Some(place) = self.connections.begin_lingering()
                {
                    spawn(async move {
                        linger(socket).await;
                        drop(place);
                    });
                }
            }
        }
    }

    fn read(&mut self, conn: Conn) {
        let Some(connection) = self.connections.get(conn) else { return };
        let (slot, start, len) = match connection.reading {
            Reading::Paused => return,
            Reading::Shared => (self.receive, 0, RECEIVE_BYTES),
            Reading::Target(piece) => (piece.slot, piece.start as usize, piece.len as usize),
        };
        let len = if len > TRANSFER_BYTES_MAX { len.min(self.transfer_bytes_max()) } else { len };

        let Some(connection) = self.connections.get(conn) else { return };
        let target = &mut self.memory.bytes_mut(slot)[start..start + len];
        let received = connection.read(target, &mut self.ciphertext);
        connection.count_buffers(&mut self.memory);

        match received {
            Received::Nothing => return,
            Received::Ended => return drop(self.remove_connection(conn)),
            Received::Bytes(0) => {}
            Received::Bytes(count) => {
                if matches!(connection.reading, Reading::Target(_)) {
                    connection.reading = Reading::Paused;
                }
                self.counters.receives += 1;
                self.deliver(Event::Received { conn, piece: Piece::new(slot, start, count) });
            }
        }
        self.connections.resume_reading(conn);
    }

    /// Removes a connection that either side has closed, and returns its socket.
    fn remove_connection(&mut self, conn: Conn) -> Option<OwnedFd> {
        let socket = self.connections.remove(conn)?.release(&mut self.memory);
        self.deliver(Event::Closed { conn });
        Some(socket)
    }
}

/// Limits on a lingering close: its duration, and the bytes read from the peer.
const LINGER_TIME: Duration = Duration::from_secs(1);
const LINGER_BYTES: usize = 1 << 20;

/// Closes a connection so that the peer receives the last reply. Closing with unread bytes in the socket would send a
/// reset, which can overtake that reply.
async fn linger(socket: OwnedFd) {
    let half_closed = socket2::SockRef::from(&socket).shutdown(Shutdown::Write);
    let Ok(mut stream) = half_closed.and_then(|()| Socket::new(socket)) else { return };
    // Remove the socket from the reactor's epoll instance, because its events must now wake this task instead.
    Reactor::current().forget(stream.as_fd());
    let mut scratch = [0; 4096];
    let mut received = 0;
    let mut timer = sleep(LINGER_TIME);
    poll_fn(|cx| {
        while received < LINGER_BYTES {
            match stream.poll_read(cx, &mut scratch) {
                Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(()),
                Poll::Ready(Ok(count)) => received += count,
                Poll::Pending => return Pin::new(&mut timer).poll(cx),
            }
        }
        Poll::Ready(())
    })
    .await;
}
