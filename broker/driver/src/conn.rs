//! The connections of one shard: where their next bytes are read to, and which bytes are still to be sent.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;

use corelog_base::io::connection::Conn;
use corelog_base::io::memory::{Memory, Piece};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use socket2::SockRef;

use crate::memory::DmaMemory;
use crate::task::WaitingTask;

/// Pieces in one system call. A step produces few replies; Linux accepts up to 1,024 pieces.
const PIECES_PER_SEND: usize = 64;

/// Connections in the lingering close at the same time. They count towards no other limit.
const LINGERING_MAX: usize = 256;

/// Where the next bytes of a connection go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    Paused,
    /// Into the buffer that all connections of the shard share.
    Shared,
    /// Into this range, for a single read.
    Target(Piece),
}

/// Whether a read of the socket would return something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// The last read has emptied the socket. Further bytes cause an event: see `readiness`.
    Drained,
    Available,
    /// The peer has closed or reset the connection. No further event follows, so reads go on until they report that.
    Ended,
}

/// A piece that the kernel has not accepted in full yet.
#[derive(Debug)]
struct Outgoing {
    piece: Piece,
    /// The last piece of its `Send`.
    last: bool,
}

/// Result of sending a connection's queue.
#[derive(Debug, PartialEq, Eq)]
pub enum Flushed {
    Empty,
    /// The socket's send buffer is full. Room in it wakes the connection's task.
    Blocked,
    /// The connection is broken.
    Broken,
}

#[derive(Debug)]
pub struct Connection {
    /// Not a stream of glommio: that would keep a poll armed, and the kernel scans all polls whenever a timer is canceled.
    pub socket: OwnedFd,
    pub reading: Reading,
    input: Input,
    pub closing: Closing,
    /// The task of this connection.
    pub task: WaitingTask,
    queue: VecDeque<Outgoing>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closing {
    No,
    AfterSends,
    Now,
}

impl Connection {
    pub fn new(socket: OwnedFd) -> Self {
        Self {
            socket,
            reading: Reading::Paused,
            input: Input::Available,
            closing: Closing::No,
            task: WaitingTask::default(),
            queue: VecDeque::new(),
        }
    }

    /// Sets where the next bytes go. `None`: into the buffer that all connections share.
    pub fn receive(&mut self, target: Option<Piece>) {
        if self.closing != Closing::No {
            return;
        }
        let was_paused = self.reading == Reading::Paused;
        self.reading = match target {
            None => Reading::Shared,
            Some(piece) => {
                assert!(piece.len > 0, "nothing can be received into nothing");
                Reading::Target(piece)
            }
        };
        if was_paused {
            self.task.wake();
        }
    }

    /// The socket has new input, or room to send if `input` is `None`.
    pub fn on_ready(&mut self, input: Option<Input>) {
        self.input = input.unwrap_or(self.input);
        if self.has_queue() || input.is_some() && self.reading != Reading::Paused {
            self.task.wake();
        }
    }

    /// Reads without blocking. `None`: the socket is empty, and its next input wakes the task.
    pub fn read(&mut self, target: &mut [u8]) -> Option<io::Result<usize>> {
        if self.input == Input::Drained {
            return None;
        }
        let room = target.len();
        match recv(&self.socket, target, RecvFlags::DONTWAIT) {
            Ok((count, _)) => {
                if count < room && self.input == Input::Available {
                    self.input = Input::Drained;
                }
                Some(Ok(count))
            }
            Err(Errno::AGAIN) => {
                self.input = Input::Drained;
                None
            }
            Err(error) => Some(Err(error.into())),
        }
    }

    /// Stops reading, and lets the task close the connection.
    pub fn close(&mut self, closing: Closing) {
        self.closing = closing;
        self.reading = Reading::Paused;
        self.task.wake();
    }

    /// Queues the pieces of one send, and takes over their references.
    pub fn enqueue(&mut self, pieces: &[Piece], memory: &mut DmaMemory) {
        for (index, piece) in pieces.iter().enumerate() {
            memory.lend(piece.slot);
            self.queue.push_back(Outgoing { piece: *piece, last: index + 1 == pieces.len() });
        }
    }

    pub fn has_queue(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Sends as much as the kernel accepts without blocking. Adds the completed sends to `sent`.
    pub fn flush(&mut self, memory: &mut DmaMemory, sent: &mut u32, calls: &mut u64) -> Flushed {
        while !self.queue.is_empty() {
            let mut slices = [IoSlice::new(&[]); PIECES_PER_SEND];
            let mut count = 0;
            let mut total = 0;
            for (slice, outgoing) in slices.iter_mut().zip(&self.queue) {
                let bytes = memory.piece(outgoing.piece);
                *slice = IoSlice::new(bytes);
                total += bytes.len();
                count += 1;
            }
            *calls += 1;
            let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
            let socket = SockRef::from(&self.socket);
            let sent_now = match &slices[..count] {
                // Most sends are a single piece, for which the kernel need not copy a list of buffers.
                [only] => socket.send_with_flags(only, flags),
                several => socket.send_vectored_with_flags(several, flags),
            };
            match sent_now {
                Ok(taken) => {
                    self.advance(taken, memory, sent);
                    if taken < total {
                        return Flushed::Blocked;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Flushed::Blocked,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return Flushed::Broken,
            }
        }
        Flushed::Empty
    }

    /// Removes `taken` bytes from the head of the queue.
    fn advance(&mut self, mut taken: usize, memory: &mut DmaMemory, sent: &mut u32) {
        while let Some(outgoing) = self.queue.front_mut() {
            let len = outgoing.piece.len as usize;
            if taken < len {
                outgoing.piece.start += taken as u32;
                outgoing.piece.len -= taken as u32;
                return;
            }
            taken -= len;
            let outgoing = self.queue.pop_front().expect("it was there");
            memory.give_back(outgoing.piece.slot);
            memory.release(outgoing.piece.slot);
            *sent += u32::from(outgoing.last);
        }
        assert_eq!(taken, 0, "the kernel took more than it was given");
    }

    /// Releases all unsent pieces.
    pub fn drop_queue(&mut self, memory: &mut DmaMemory) {
        for outgoing in self.queue.drain(..) {
            memory.give_back(outgoing.piece.slot);
            memory.release(outgoing.piece.slot);
        }
    }
}

/// The connections by index. An index is reused with a new generation.
#[derive(Debug, Default)]
pub struct Connections {
    entries: Vec<Entry>,
    free: Vec<u32>,
    /// Connections that the shard has closed and whose last reply may still be on its way.
    lingering: usize,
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

    /// Returns the connection, or `None` if it has closed: an effect may name a connection that closed just before.
    pub fn get(&mut self, conn: Conn) -> Option<&mut Connection> {
        let entry = self.entries.get_mut(conn.index as usize)?;
        if entry.generation != conn.generation {
            return None;
        }
        entry.connection.as_mut()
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

    /// Counts a connection that starts to linger. Returns false above `LINGERING_MAX`.
    pub fn begin_lingering(&mut self) -> bool {
        let is_allowed = self.lingering < LINGERING_MAX;
        self.lingering += usize::from(is_allowed);
        is_allowed
    }

    pub fn end_lingering(&mut self) {
        self.lingering -= 1;
    }

    pub fn drain(&mut self) -> impl Iterator<Item = Connection> {
        self.entries.iter_mut().filter_map(|entry| entry.connection.take())
    }
}
