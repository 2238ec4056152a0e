//! The task of one connection: what it does at each poll, and how the connection ends.

use std::future::poll_fn;
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use corelog_base::io::connection::{Conn, DialId, RemoteAddr, Transport};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::limits::{FRAME_TICKS_MAX, RECEIVE_BYTES, TICK_MS};
use corelog_keys::Keyring;
use corelog_runtime::{Socket, sleep, spawn, yield_to_io};
use corelog_shard::event::Event;

use super::accept::Protocol;
use super::connections::{Closing, Connection, Flushed, Reading, Received, Stream};
use super::tls::is_still_trusted;
use crate::executor::clock;
use crate::executor::core::{Core, Inner, Life};

/// Full reads of one connection in a row. 4 x 64 KiB is about 0.1 ms of copying, the longest delay for other
/// connections.
const FULL_READS_MAX: u32 = 4;

/// Ticks between two searches for incomplete TLS records. Each search visits all connections of the shard.
const STALL_SEARCH_TICKS: u32 = 5;

impl Core {
    /// Registers an accepted connection, and spawns its task. The preamble of a native connection was read.
    pub fn open(
        self: &Rc<Self>,
        stream: Stream,
        protocol: Protocol,
        peer: SocketAddr,
        transport: Transport,
    ) {
        let peer = remote_addr(peer);
        let listener = self.with(|inner| inner.listener_names.of_socket(&stream.socket));
        self.start_connection(stream, |conn| match protocol {
            Protocol::Native => Event::Opened { conn, peer, transport, listener },
            Protocol::Kafka => Event::KafkaOpened { conn, peer, transport, listener },
        });
    }

    /// Registers an accepted connection of a broker without a cluster key.
    pub fn open_plain(self: &Rc<Self>, socket: OwnedFd, protocol: Protocol, peer: SocketAddr) {
        self.open(Stream::plain(socket), protocol, peer, Transport::Plain);
    }

    /// Reports a connection to another broker, whose preamble was sent, and spawns its task. `None`: the attempt has failed.
    pub fn on_dialed(self: &Rc<Self>, dial: DialId, stream: Option<Stream>) {
        self.with(|inner| inner.dials.finish_attempt());
        let event = |conn| Event::Dialed { dial, conn: Some(conn) };
        if !stream.is_some_and(|stream| self.start_connection(stream, event)) {
            self.deliver(Event::Dialed { dial, conn: None });
        }
    }

    /// Returns false if the shard cannot take the connection.
    fn start_connection(
        self: &Rc<Self>,
        stream: Stream,
        event: impl FnOnce(Conn) -> Event,
    ) -> bool {
        let conn = self.with(|inner| {
            if inner.life() != Life::Ready {
                return None;
            }
            inner.disks.on_disturbed();
            inner.counters.tls_connections += u64::from(stream.tls.is_some());
            let conn = inner.connections.insert(Connection::new(stream));
            if let Err(error) =
                inner.readiness.watch(inner.connections.get(conn)?.socket.as_fd(), conn)
            {
                inner.connections.remove(conn);
                if let Some(left_out) = inner.rejection_log.pass(clock::monotonic()) {
                    tracing::warn!(left_out, %error, "connection rejected: cannot watch its \
                        socket; check fs.epoll.max_user_watches");
                }
                return None;
            }
            inner.deliver(event(conn));
            Some(conn)
        });
        if let Some(conn) = conn {
            spawn(serve(Rc::clone(self), conn));
        }
        conn.is_some()
    }
}

async fn serve(core: Rc<Core>, conn: Conn) {
    loop {
        match poll_fn(|cx| core.with(|inner| inner.poll_connection(conn, cx))).await {
            // Lets other I/O completions in when the peer keeps this task busy.
            ConnectionPoll::Yielded => {
                core.with(|inner| Rc::clone(&inner.readiness)).hold_unread(yield_to_io()).await
            }
            ConnectionPoll::Closed => return,
            ConnectionPoll::Linger(socket) => {
                // Above the limit the last reply may be lost, but no descriptor is held for it.
                if core.with(|inner| inner.connections.begin_lingering()) {
                    linger(socket).await;
                    core.with(|inner| inner.connections.end_lingering());
                }
                return;
            }
        }
    }
}

/// Closes the connections whose certificate the keyring no longer trusts. Each check verifies a signature, so other
/// tasks run after each.
pub async fn close_distrusted(core: Rc<Core>, keyring: Arc<Keyring>) {
    let mut closed = 0;
    for conn in core.with(|inner| inner.connections.with_certificates()) {
        core.with(|inner| {
            if let Some(connection) = inner.connections.get(conn)
                && connection
                    .tls_session()
                    .is_some_and(|session| !is_still_trusted(session, &keyring))
            {
                connection.close(Closing::Now);
                inner.counters.tls_distrusted += 1;
                closed += 1;
            }
            inner.disks.on_disturbed();
        });
        yield_to_io().await;
    }
    if closed > 0 {
        tracing::info!(closed, "closed connections whose certificate is no longer trusted");
    }
}

/// Gives an incomplete TLS record the time limit of an incomplete frame. It holds memory of the budget as well, but the
/// shard has not seen its bytes.
pub async fn close_stalled_loop(core: Rc<Core>) {
    while core.life() != Life::Dead {
        sleep(Duration::from_millis(TICK_MS) * STALL_SEARCH_TICKS).await;
        core.with(|inner| {
            inner.counters.tls_timed_out +=
                inner.connections.close_stalled(FRAME_TICKS_MAX / STALL_SEARCH_TICKS);
        });
    }
}

fn remote_addr(address: SocketAddr) -> RemoteAddr {
    let octets = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    RemoteAddr { address: octets, port: address.port() }
}

impl Inner {
    /// Sends as much as the kernel accepts immediately. The connection's task sends the rest.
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
            // The connection's task already waits until the socket is writable.
            return;
        }
        match self.flush(conn) {
            Flushed::Empty => {}
            Flushed::Blocked => self.counters.sends_blocked += 1,
            // The task closes the connection.
            Flushed::Broken => {
                if let Some(connection) = self.connections.get(conn) {
                    connection.task.wake();
                }
            }
        }
    }

    fn flush(&mut self, conn: Conn) -> Flushed {
        let Some(connection) = self.connections.get(conn) else { return Flushed::Empty };
        let mut sent = 0;
        let flushed = connection.flush(&mut self.memory, &mut sent, &mut self.counters.send_calls);
        for _ in 0..sent {
            self.pending.push_back(Event::Sent { conn });
        }
        flushed
    }

    /// Delivers the completions of a flush that ran outside of a step.
    fn deliver_pending(&mut self) {
        if let Some(event) = self.pending.pop_front() {
            let rest = std::mem::take(&mut self.pending);
            self.deliver(event);
            for event in rest {
                self.deliver(event);
            }
        }
    }

    /// Polls a connection once: sends what is queued, closes if the shard has ordered it, and reads if the shard wants
    /// data.
    fn poll_connection(&mut self, conn: Conn, cx: &mut Context<'_>) -> Poll<ConnectionPoll> {
        // Reads in a row that have left input behind. After `FULL_READS_MAX` other connections have their turn.
        let mut full_reads = 0;
        loop {
            if self.life() == Life::Dead {
                return Poll::Ready(ConnectionPoll::Closed);
            }
            let Some(connection) = self.connections.get(conn) else {
                return Poll::Ready(ConnectionPoll::Closed);
            };
            if connection.has_queue() && connection.closing != Closing::Now {
                match self.flush(conn) {
                    Flushed::Empty => {}
                    Flushed::Blocked => self.counters.sends_blocked += 1,
                    Flushed::Broken => return self.closed(conn),
                }
                self.deliver_pending();
            }
            let Some(connection) = self.connections.get(conn) else {
                return Poll::Ready(ConnectionPoll::Closed);
            };
            match connection.closing {
                Closing::Now => return self.closed(conn),
                Closing::AfterSends if !connection.has_queue() => {
                    return self.closed_after_sends(conn);
                }
                _ => {}
            }
            let (slot, range) = match connection.reading {
                Reading::Paused => {
                    return connection.task.wait(cx);
                }
                Reading::Shared => (self.receive, 0..RECEIVE_BYTES),
                Reading::Target(piece) => (piece.slot, piece.range()),
            };
            let start = range.start;
            let target = &mut self.memory.bytes_mut(slot)[range];
            let received = connection.read(target, &mut self.ciphertext);
            connection.count_buffers(&mut self.memory);
            let has_more = connection.has_input();
            match received {
                Received::Nothing => return connection.task.wait(cx),
                Received::Ended => return self.closed(conn),
                Received::Bytes(0) => {}
                Received::Bytes(count) => {
                    if matches!(connection.reading, Reading::Target(_)) {
                        connection.reading = Reading::Paused;
                    }
                    self.counters.receives += 1;
                    self.deliver(Event::Received { conn, piece: Piece::new(slot, start, count) });
                }
            }
            full_reads += u32::from(has_more);
            if full_reads >= FULL_READS_MAX {
                return Poll::Ready(ConnectionPoll::Yielded);
            }
        }
    }

    /// Removes a connection that either side has closed.
    fn closed(&mut self, conn: Conn) -> Poll<ConnectionPoll> {
        if let Some(connection) = self.connections.remove(conn) {
            drop(connection.release(&mut self.memory));
            self.deliver_pending();
            self.deliver(Event::Closed { conn });
        }
        Poll::Ready(ConnectionPoll::Closed)
    }

    /// Removes a connection after its last reply was sent, and returns its socket for the lingering close.
    fn closed_after_sends(&mut self, conn: Conn) -> Poll<ConnectionPoll> {
        let socket = self.connections.remove(conn).map(|gone| gone.release(&mut self.memory));
        self.deliver_pending();
        self.deliver(Event::Closed { conn });
        Poll::Ready(socket.map_or(ConnectionPoll::Closed, ConnectionPoll::Linger))
    }
}

/// Why [`Inner::poll_connection`] returned.
enum ConnectionPoll {
    /// More data is available, but other connections have their turn first.
    Yielded,
    /// The connection is closed.
    Closed,
    /// The shard has closed the connection, but its last reply may still be on its way.
    Linger(OwnedFd),
}

/// Limits of the lingering close: time, and bytes read from the peer.
const LINGER_TIME: Duration = Duration::from_secs(1);
const LINGER_BYTES: usize = 1 << 20;

/// Closes a connection so that the peer receives the last reply. Closing with unread bytes in the socket would send a
/// reset, which can overtake that reply.
async fn linger(socket: OwnedFd) {
    let half_closed = socket2::SockRef::from(&socket).shutdown(Shutdown::Write);
    let Ok(mut stream) = half_closed.and_then(|()| Socket::new(socket)) else { return };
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
