//! One shard's connections. Tracks the buffer into which each connection reads next, and the bytes that it has yet to
//! send.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use corelog_base::io::connection::Conn;
use corelog_base::io::memory::{Memory, Piece, preload};
use rustix::net::{RecvFlags, recv};

use super::tls::{CIPHERTEXT_BYTES, SocketWriter, Tls};
use crate::executor::memory::DmaMemory;

/// The most pieces sent in one system call. If so many do not fill a transfer, they are small, and copying them together
/// is cheaper than letting the kernel visit each.
const PIECES_PER_SEND: usize = 64;
/// Number of small pieces that are loaded together. They must fit into the CPU's L1 cache.
const PIECES_PRELOADED: usize = 16;

/// The most bytes that a connection receives or sends before yielding to other work. Copying this many bytes takes
/// about 0.1 ms.
pub const TRANSFER_BYTES_MAX: usize = 128 << 10;
/// Replaces [`TRANSFER_BYTES_MAX`] while no quiet producer could be delayed, except for sends with TLS. It saves about
/// a seventh of the CPU time of a large transfer.
pub const BULK_TRANSFER_BYTES_MAX: usize = 512 << 10;

/// The maximum number of connections that may be in a lingering close at once. These connections count toward no other
/// limit.
const LINGERING_MAX: usize = 256;

/// Memory limit for the incomplete TLS records of one shard. Above this limit, receiving part of a record no longer
/// counts as progress, so slow connections time out. The limit applies to all connections together, because these bytes
/// are not charged to any account.
const INCOMPLETE_RECORD_BYTES_MAX: usize = 2 << 20;

/// Where the next bytes of a connection go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    Paused,
    /// The next bytes are read into the buffer that all connections of the shard share.
    Shared,
    /// The next bytes are read into this range. This applies to a single read.
    Target(Piece),
}

/// Whether a read of the socket would return something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// The last read emptied the socket. New bytes will trigger an event; see `readiness`.
    Drained,
    Available,
    /// The peer has closed or reset the connection. No further event will come, so we keep reading until a read reports
    /// the end.
    Ended,
}

impl Input {
    /// Reads from the socket without blocking, and notes whether the read emptied the socket. End of stream is an
    /// error.
    fn receive(&mut self, socket: &OwnedFd, target: &mut [u8]) -> io::Result<usize> {
        let room = target.len();
        match recv(socket, target, RecvFlags::DONTWAIT) {
            Ok((0, _)) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok((count, _)) => {
                if count < room && *self == Self::Available {
                    *self = Self::Drained;
                }
                Ok(count)
            }
            Err(rustix::io::Errno::AGAIN) => {
                *self = Self::Drained;
                Err(io::ErrorKind::WouldBlock.into())
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Result of reading from a connection.
#[derive(Debug, PartialEq, Eq)]
pub enum Received {
    /// This many bytes were written to the target. The count is 0 if the socket returned bytes, but no complete TLS
    /// data record is available yet.
    Bytes(usize),
    /// The connection has no input. New input will trigger an event.
    Nothing,
    /// The peer has closed the connection, or it is broken.
    Ended,
}

/// A connection that has completed any handshake and preamble, and is ready for a shard.
#[derive(Debug)]
pub struct Stream {
    pub socket: OwnedFd,
    pub tls: Option<Box<Tls>>,
}

impl Stream {
    pub fn plain(socket: OwnedFd) -> Self {
        Self { socket, tls: None }
    }
}

/// A piece that the kernel has not accepted in full yet.
#[derive(Debug)]
struct Outgoing {
    piece: Piece,
    /// Whether this is the last piece of its `Send`.
    last: bool,
}

/// Result of sending a connection's queue.
#[derive(Debug, PartialEq, Eq)]
pub enum Flushed {
    Empty,
    /// The socket has accepted part of the queue, and may accept more immediately.
    Partly,
    /// The socket's send buffer is full. An event will signal when the buffer has space again.
    Blocked,
    /// The connection is broken. Its queue was discarded, but the bytes that it has received can still be read.
    Broken,
}

#[derive(Debug)]
pub struct Connection {
    pub socket: OwnedFd,
    pub reading: Reading,
    input: Input,
    pub closing: Closing,
    /// Whether the connection is waiting in one of the [`Priority`] queues.
    is_ready: bool,
    /// The queue in which this connection's large transfers wait.
    transfer_priority: Priority,
    queue: VecDeque<Outgoing>,
    tls: Option<Box<Tls>>,
    /// The number of sends that are fully encrypted, but whose ciphertext the kernel has not accepted yet.
    encrypted_sends: u32,
    /// Bytes of the TLS buffers that the memory pool counts as used.
    counted_bytes: usize,
    /// True if bytes were transferred since the last [`Connections::take_progress`], but the shard received no event
    /// about them.
    has_progressed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closing {
    No,
    AfterSends,
    Now,
}

impl Connection {
    pub fn new(Stream { socket, tls }: Stream) -> Self {
        Self {
            socket,
            reading: Reading::Paused,
            input: Input::Available,
            closing: Closing::No,
            is_ready: false,
            transfer_priority: Priority::Backlog,
            queue: VecDeque::new(),
            tls,
            encrypted_sends: 0,
            counted_bytes: 0,
            has_progressed: false,
        }
    }

    pub fn on_input(&mut self, input: Input) {
        self.input = input;
    }

    pub fn tls_session(&self) -> Option<&rustls::Connection> {
        self.tls.as_ref().map(|tls| tls.session())
    }

    /// Whether a read may return something even though no further event will announce it.
    pub fn has_input(&self) -> bool {
        self.input != Input::Drained || self.tls.as_ref().is_some_and(|tls| tls.has_input())
    }

    /// Reads without blocking, using at most one system call. `scratch` receives the ciphertext.
    pub fn read(&mut self, target: &mut [u8], scratch: &mut [u8; CIPHERTEXT_BYTES]) -> Received {
        let Self { socket, input, tls, .. } = self;
        let result = match tls {
            Some(tls) if tls.has_ended() => return Received::Ended,
            Some(tls) if tls.has_input() => tls.decrypt(target),
            _ if *input == Input::Drained => return Received::Nothing,
            Some(tls) => tls.receive(scratch, target, |room| input.receive(socket, room)),
            None => input.receive(socket, target),
        };
        match result {
            Ok(count) => {
                self.has_progressed |= count == 0;
                Received::Bytes(count)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Received::Nothing,
            Err(_) => Received::Ended,
        }
    }

    /// Counts the TLS buffers against the shard's memory budget. Called after each read and each flush.
    #[inline]
    pub fn count_buffers(&mut self, memory: &mut DmaMemory) {
        if let Some(tls) = &self.tls {
            memory.count_external(&mut self.counted_bytes, tls.held_bytes());
        }
    }

    /// Makes closing the socket send a TCP reset. If the kernel rejects the socket option, the connection closes
    /// normally.
    pub fn reset_on_close(&self) {
        _ = socket2::SockRef::from(&self.socket).set_linger(Some(std::time::Duration::ZERO));
    }

    /// Queues the pieces of one send, and takes ownership of their buffer references.
    pub fn enqueue(&mut self, pieces: &[Piece], memory: &mut DmaMemory) {
        for (index, piece) in pieces.iter().enumerate() {
            memory.lend(*piece);
            self.queue.push_back(Outgoing { piece: *piece, last: index + 1 == pieces.len() });
        }
    }

    pub fn has_queue(&self) -> bool {
        !self.queue.is_empty() || self.tls.as_ref().is_some_and(|tls| tls.has_unsent())
    }

    /// Sends up to `bytes_max` without blocking. Adds the completed sends to `sent`. `gathered` is scratch space.
    pub fn flush(
        &mut self,
        memory: &mut DmaMemory,
        bytes_max: usize,
        gathered: &mut Vec<u8>,
        sent: &mut u32,
        calls: &mut u64,
    ) -> Flushed {
        let result = match self.tls {
            Some(_) => self.flush_encrypted(memory, gathered, sent, calls),
            None => self.flush_plain(memory, bytes_max, gathered, sent, calls),
        };
        let flushed = match result {
            Ok(()) if self.has_queue() => Flushed::Partly,
            Ok(()) => Flushed::Empty,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Flushed::Blocked,
            Err(_) => {
                *sent += self.discard_output(memory);
                Flushed::Broken
            }
        };
        self.count_buffers(memory);
        flushed
    }

    /// Drops all unsent bytes after a failed send. Returns the number of sends that they belong to.
    fn discard_output(&mut self, memory: &mut DmaMemory) -> u32 {
        // Shut down the socket. Whatever the send error was, reads will then return the bytes that have already
        // arrived, followed by the end of the stream.
        _ = socket2::SockRef::from(&self.socket).shutdown(Shutdown::Both);
        self.input = Input::Ended;

        if let Some(tls) = &mut self.tls {
            tls.discard_unsent();
        }
        let queued_bytes = self.queue.iter().map(|outgoing| outgoing.piece.len as usize).sum();
        std::mem::take(&mut self.encrypted_sends) + advance(&mut self.queue, queued_bytes, memory)
    }

    fn flush_plain(
        &mut self,
        memory: &mut DmaMemory,
        bytes_max: usize,
        gathered: &mut Vec<u8>,
        sent: &mut u32,
        calls: &mut u64,
    ) -> io::Result<()> {
        let mut bytes_left = bytes_max;
        while !self.queue.is_empty() && bytes_left > 0 {
            let mut slices = [IoSlice::new(&[]); PIECES_PER_SEND];
            let slices = first_pieces(&self.queue, memory, bytes_left, gathered, &mut slices);
            let total: usize = slices.iter().map(|slice| slice.len()).sum();
            *calls += 1;
            let taken = SocketWriter::new(&self.socket).write_vectored(slices)?;
            bytes_left -= taken;
            *sent += advance(&mut self.queue, taken, memory);
            self.has_progressed = !self.queue.is_empty();
            if taken < total {
                return Err(io::ErrorKind::WouldBlock.into());
            }
        }
        Ok(())
    }

    /// Encrypts and sends queued data. More data is encrypted only once the kernel has accepted all earlier ciphertext.
    /// A send counts as complete at the same point.
    fn flush_encrypted(
        &mut self,
        memory: &mut DmaMemory,
        gathered: &mut Vec<u8>,
        sent: &mut u32,
        calls: &mut u64,
    ) -> io::Result<()> {
        let Some(tls) = &mut self.tls else { return Ok(()) };
        let mut bytes_left = TRANSFER_BYTES_MAX;
        loop {
            let mut writer = SocketWriter::new(&self.socket);
            let result = tls.send(&mut writer);
            *calls += writer.calls();
            self.has_progressed |= writer.has_written() && result.is_err();
            result?;
            *sent += std::mem::take(&mut self.encrypted_sends);
            if self.queue.is_empty() || bytes_left == 0 {
                return Ok(());
            }
            let mut slices = [IoSlice::new(&[]); PIECES_PER_SEND];
            let taken =
                tls.encrypt(first_pieces(&self.queue, memory, bytes_left, gathered, &mut slices))?;
            bytes_left -= taken;
            self.encrypted_sends = advance(&mut self.queue, taken, memory);
        }
    }

    /// Shuts down TLS, and releases all unsent pieces and buffers. Returns the socket.
    pub fn release(mut self, memory: &mut DmaMemory) -> OwnedFd {
        if let Some(tls) = &mut self.tls {
            tls.close(&self.socket);
        }
        memory.count_external(&mut self.counted_bytes, 0);
        for outgoing in self.queue.drain(..) {
            memory.give_back(outgoing.piece.slot);
            memory.release(outgoing.piece.slot);
        }
        self.socket
    }
}

/// Fills `slices` with the first bytes of the queue, up to `bytes_max`. Returns the filled part.
#[inline]
fn first_pieces<'a, 'm>(
    queue: &VecDeque<Outgoing>,
    memory: &'m DmaMemory,
    bytes_max: usize,
    gathered: &'m mut Vec<u8>,
    slices: &'a mut [IoSlice<'m>; PIECES_PER_SEND],
) -> &'a [IoSlice<'m>] {
    let mut parts = queue.iter().scan(bytes_max, |bytes_left, outgoing| {
        let len = (outgoing.piece.len as usize).min(*bytes_left);
        let has_room = *bytes_left > 0;
        *bytes_left -= len;
        has_room.then(|| &memory.piece(outgoing.piece)[..len])
    });
    let mut fill = |slices: &mut [IoSlice<'m>]| {
        slices.iter_mut().zip(&mut parts).map(|(slice, part)| *slice = IoSlice::new(part)).count()
    };
    let mut count = fill(slices);
    let listed_bytes = || slices.iter().map(|slice| slice.len()).sum::<usize>();
    if count < PIECES_PER_SEND || listed_bytes() >= TRANSFER_BYTES_MAX {
        return &slices[..count];
    }

    gathered.clear();
    while count > 0 {
        for group in slices[..count].chunks(PIECES_PRELOADED) {
            preload(group.iter().map(|slice| &**slice));
            group.iter().for_each(|slice| gathered.extend_from_slice(slice));
        }
        count = fill(slices);
    }
    slices[0] = IoSlice::new(gathered);
    &slices[..1]
}

/// Removes `taken` bytes from the head of the queue. Returns the number of sends that this completes.
fn advance(queue: &mut VecDeque<Outgoing>, mut taken: usize, memory: &mut DmaMemory) -> u32 {
    let mut sends = 0;
    while let Some(outgoing) = queue.front_mut() {
        let len = outgoing.piece.len as usize;
        if taken < len {
            outgoing.piece.start += taken as u32;
            outgoing.piece.len -= taken as u32;
            return sends;
        }
        taken -= len;
        let outgoing = queue.pop_front().expect("it was there");
        memory.give_back(outgoing.piece.slot);
        memory.release(outgoing.piece.slot);
        sends += u32::from(outgoing.last);
    }
    assert_eq!(taken, 0, "more was taken than was queued");
    sends
}

/// The queues of connections that have work for the event loop. They are separate so that a small request never waits
/// behind many large transfers.
#[derive(Clone, Copy, Debug)]
pub enum Priority {
    /// New input has arrived.
    New,
    /// Like `Backlog`, but for a link to another broker. Links have their own queue because, until a large transfer on
    /// a link finishes, it holds up the small write groups of all clients.
    Link,
    /// Input or output was left over, or the connection must close.
    Backlog,
}

/// A shard's connections, by index. When an index is reused, it gets a new generation.
#[derive(Debug, Default)]
pub struct Connections {
    entries: Vec<Entry>,
    free: Vec<u32>,
    /// One queue for each [`Priority`].
    ready: [VecDeque<Conn>; 3],
    /// Counts the lingering connections. A closed connection holds one reference for as long as its last reply may
    /// still be in transit.
    lingering: Rc<()>,
}

#[derive(Debug)]
struct Entry {
    generation: u32,
    connection: Option<Connection>,
}

impl Connections {
    pub fn insert(&mut self, connection: Connection) -> Conn {
        match self.free.pop() {
            Some(index) => {
                let entry = &mut self.entries[index as usize];
                entry.connection = Some(connection);
                Conn { index, generation: entry.generation }
            }
            None => {
                let index = u32::try_from(self.entries.len()).expect("few connections");
                self.entries.push(Entry { generation: 0, connection: Some(connection) });
                Conn { index, generation: 0 }
            }
        }
    }

    /// Returns the connection, or `None` if it has closed. That can happen because an effect may refer to a connection
    /// that has just closed.
    pub fn get(&mut self, conn: Conn) -> Option<&mut Connection> {
        let entry = self.entries.get_mut(conn.index as usize)?;
        if entry.generation != conn.generation {
            return None;
        }
        entry.connection.as_mut()
    }

    /// Sets where the next bytes go. `None` means the buffer that all connections share.
    pub fn receive(&mut self, conn: Conn, target: Option<Piece>) {
        let Some(connection) = self.get(conn) else { return };
        if connection.closing != Closing::No {
            return;
        }
        assert!(target.is_none_or(|piece| piece.len > 0), "nothing can be received into nothing");
        connection.reading = target.map_or(Reading::Shared, Reading::Target);
        self.resume_reading(conn);
    }

    /// Queues the connection if it may have input that no further event will announce.
    pub fn resume_reading(&mut self, conn: Conn) {
        let Some(connection) = self.get(conn) else { return };
        if connection.reading != Reading::Paused && connection.has_input() {
            self.push_transfer(conn);
        }
    }

    /// Called when the socket has new input. If `input` is `None`, the socket has become writable instead.
    pub fn on_ready(&mut self, conn: Conn, input: Option<Input>) {
        let Some(connection) = self.get(conn) else { return };
        if let Some(input) = input {
            connection.on_input(input);
        }
        match connection.reading {
            Reading::Shared if input.is_some() => self.push_ready(conn, Priority::New),
            // These bytes are the continuation of a large request.
            Reading::Target(_) if input.is_some() => self.push_transfer(conn),
            _ if connection.has_queue() => self.push_transfer(conn),
            _ => {}
        }
    }

    /// Stops reading, and lets the loop close the connection.
    pub fn close(&mut self, conn: Conn, closing: Closing) {
        let Some(connection) = self.get(conn) else { return };
        // Once a connection must close immediately, it never goes back to waiting for its sends.
        if connection.closing != Closing::Now {
            connection.closing = closing;
        }
        connection.reading = Reading::Paused;
        self.push_transfer(conn);
    }

    /// Marks a connection as a link to another broker, so that its transfers have priority over client transfers.
    pub fn prioritize(&mut self, conn: Conn) {
        if let Some(connection) = self.get(conn) {
            connection.transfer_priority = Priority::Link;
        }
    }

    /// Queues a connection, so that the event loop continues its transfer or closes it.
    pub fn push_transfer(&mut self, conn: Conn) {
        if let Some(priority) = self.get(conn).map(|connection| connection.transfer_priority) {
            self.push_ready(conn, priority);
        }
    }

    /// Queues a connection for the event loop. A connection that is already queued keeps its position.
    fn push_ready(&mut self, conn: Conn, priority: Priority) {
        if let Some(connection) = self.get(conn)
            && !std::mem::replace(&mut connection.is_ready, true)
        {
            self.ready[priority as usize].push_back(conn);
        }
    }

    /// Takes the connection that has waited longest. The connection may have been removed since it was queued.
    pub fn take_ready(&mut self, priority: Priority) -> Option<Conn> {
        let conn = self.ready[priority as usize].pop_front()?;
        if let Some(connection) = self.get(conn) {
            connection.is_ready = false;
        }
        Some(conn)
    }

    pub fn has_ready_in(&self, priority: Priority) -> bool {
        !self.ready[priority as usize].is_empty()
    }

    pub fn has_ready(&self) -> bool {
        self.ready.iter().any(|queue| !queue.is_empty())
    }

    pub fn remove(&mut self, conn: Conn) -> Option<Connection> {
        let entry = self.entries.get_mut(conn.index as usize)?;
        if entry.generation != conn.generation {
            return None;
        }
        let connection = entry.connection.take()?;
        entry.generation = entry.generation.wrapping_add(1);
        self.free.push(conn.index);
        Some(connection)
    }

    /// The connections whose peer has presented a certificate.
    pub fn with_certificates(&self) -> Vec<Conn> {
        let mut found = Vec::new();
        for (index, entry) in (0..).zip(&self.entries) {
            let session = entry.connection.as_ref().and_then(Connection::tls_session);
            if session.is_some_and(|session| session.peer_certificates().is_some()) {
                found.push(Conn { index, generation: entry.generation });
            }
        }
        found
    }

    /// Returns the connections that have made progress since the last call, and lets connections with unsent bytes
    /// retry their sends.
    ///
    /// The kernel signals that a socket is writable only when much of its buffer is free. On a slow link, waiting for
    /// that signal would take too long.
    pub fn take_progress(&mut self) -> Vec<Conn> {
        let mut progressed = Vec::new();
        let mut sending = Vec::new();
        for (index, entry) in (0..).zip(&mut self.entries) {
            let Some(connection) = &mut entry.connection else { continue };
            let conn = Conn { index, generation: entry.generation };
            progressed.extend(std::mem::take(&mut connection.has_progressed).then_some(conn));
            sending.extend(connection.has_queue().then_some(conn));
        }
        sending.into_iter().for_each(|conn| self.push_transfer(conn));
        progressed
    }

    /// The paused connections that the peer has closed. Because they are paused, no read will detect the close.
    pub fn paused_and_ended(&self) -> Vec<Conn> {
        let is_chosen = |it: &Connection| it.reading == Reading::Paused && it.input == Input::Ended;
        let chosen = (0..)
            .zip(&self.entries)
            .filter(|(_, entry)| entry.connection.as_ref().is_some_and(is_chosen));
        chosen.map(|(index, entry)| Conn { index, generation: entry.generation }).collect()
    }

    /// Closes the connections that are stuck in the middle of a TLS record. A connection is stuck if it has made no
    /// progress during more than `stalls_max` consecutive calls to this method. A call counts only if the shard is
    /// reading the connection at the time. Returns the number of connections closed.
    pub fn close_stalled(&mut self, stalls_max: u32) -> u64 {
        let sessions =
            self.entries.iter().filter_map(|entry| entry.connection.as_ref()?.tls.as_ref());
        let incomplete_bytes: usize = sessions.map(|tls| tls.incomplete_bytes()).sum();
        let may_be_slow = incomplete_bytes <= INCOMPLETE_RECORD_BYTES_MAX;

        let mut stalled = Vec::new();
        for (index, entry) in (0..).zip(&mut self.entries) {
            if let Some(connection) = &mut entry.connection
                && connection.reading != Reading::Paused
                && let Some(tls) = &mut connection.tls
                && tls.count_stall(may_be_slow && connection.has_progressed) > stalls_max
            {
                stalled.push(Conn { index, generation: entry.generation });
            }
        }
        for conn in &stalled {
            self.close(*conn, Closing::Now);
        }
        stalled.len() as u64
    }

    /// Counts a connection as lingering until the result is dropped. Returns `None` if that would exceed
    /// `LINGERING_MAX`.
    pub fn begin_lingering(&self) -> Option<Rc<()>> {
        (Rc::strong_count(&self.lingering) <= LINGERING_MAX).then(|| Rc::clone(&self.lingering))
    }

    pub fn drain(&mut self) -> impl Iterator<Item = Connection> {
        self.entries.iter_mut().filter_map(|entry| entry.connection.take())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn transfer_of_a_link_does_not_queue_behind_those_of_clients() {
        let mut connections = Connections::default();
        let [client, link] = <[UnixStream; 2]>::from(UnixStream::pair().unwrap())
            .map(|socket| connections.insert(Connection::new(Stream::plain(socket.into()))));
        connections.prioritize(link);

        connections.receive(client, None);
        connections.receive(link, None);

        assert_eq!(connections.take_ready(Priority::Link), Some(link));
        assert_eq!(connections.take_ready(Priority::Backlog), Some(client));
        assert!(!connections.has_ready());
    }
}
