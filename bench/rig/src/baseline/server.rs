//! The baseline server, which does only what every durable broker must do.
//!
//! A leader forwards the bytes of each request to its followers before it writes them itself, and acknowledges a request
//! once any majority of the replicas has it. A follower is the same server, whose only client is the leader. It replies
//! with the number of requests that it has stored so far, as a little-endian `u64`.
//!
//! The leader has no send buffers of its own, so a follower that falls a whole socket buffer behind holds it up.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

use anyhow::{Result, ensure};
use corelog_protocol::Durability;
use corelog_protocol::checksum::is_body_intact;
use corelog_protocol::frame::FrameKind;

use super::ring::{Order, Ring};
use super::write_groups::{RECEIVE_BUFFER_BYTES, RECEIVE_BYTES, WriteGroups};
use super::{Mode, Options};
use crate::load::wire;

/// The durability level that every acknowledgment reports.
pub const LEVEL: Durability = Durability::LeaderDurable;

/// Serves the given number of connections, and returns when the last one has closed.
pub fn lead(
    listener: &TcpListener,
    connections: usize,
    followers: &[TcpStream],
    file: &File,
    mode: Mode,
    options: &Options,
) -> Result<()> {
    let clients: Vec<_> = (0..connections).map(|_| accept(listener)).collect::<Result<_>>()?;
    Server::new(Role::Leader, &clients, followers, file, mode, options)?.run()
}

/// Stores what the leader sends, and returns when the leader has closed the connection.
pub fn follow(leader: TcpStream, file: &File, mode: Mode, options: &Options) -> Result<()> {
    Server::new(Role::Follower, &[leader], &[], file, mode, options)?.run()
}

/// Accepts a connection and replies to its hello. The load sends nothing else until it has that reply.
fn accept(listener: &TcpListener) -> Result<TcpStream> {
    let (mut socket, _) = listener.accept()?;
    socket.set_nodelay(true)?;
    socket.read_exact(&mut [0; wire::PREAMBLE_BYTES])?;

    let mut hello = Vec::new();
    while wire::frame(&hello)?.is_none() {
        let mut byte = [0];
        socket.read_exact(&mut byte)?;
        hello.extend(byte);
    }
    let mut reply = Vec::new();
    wire::hello_reply(&mut reply);
    socket.write_all(&reply)?;
    Ok(socket)
}

#[derive(Clone, Copy, PartialEq)]
enum Role {
    Leader,
    Follower,
}

struct Connection<'a> {
    socket: &'a TcpStream,
    /// Receive buffer. Its first `filled` bytes are the start of a frame, or of a follower's reply.
    received: Vec<u8>,
    filled: usize,
}

struct Request {
    connection: usize,
    correlation: u64,
}

struct Server<'a> {
    role: Role,
    mode: Mode,
    ring: Ring<'a>,
    groups: WriteGroups,
    /// The connections to the followers, and then those of the clients.
    connections: Vec<Connection<'a>>,
    followers: &'a [TcpStream],
    open_clients: usize,
    /// Clients with bytes to read. They wait here while the open write group is full.
    readable: VecDeque<usize>,
    /// Unacknowledged requests, in log order. `acknowledged` requests came before them.
    pending: VecDeque<Request>,
    acknowledged: u64,
    /// Number of requests that this server has stored.
    stored: u64,
    /// The same for each follower, as of its last reply.
    stored_by_followers: Vec<u64>,
    /// Send buffer.
    acks: Vec<u8>,
}

impl<'a> Server<'a> {
    fn new(
        role: Role,
        clients: &'a [TcpStream],
        followers: &'a [TcpStream],
        file: &'a File,
        mode: Mode,
        options: &Options,
    ) -> Result<Self> {
        let mut ring = Ring::new(options.backend, file)?;
        let mut connections = Vec::new();
        for (connection, socket) in followers.iter().chain(clients).enumerate() {
            connections.push(Connection {
                socket,
                received: vec![0; RECEIVE_BUFFER_BYTES],
                filled: 0,
            });
            ring.push(Order::Poll { connection, socket })?;
        }
        Ok(Self {
            role,
            mode,
            ring,
            groups: WriteGroups::new(options.file_bytes),
            connections,
            followers,
            open_clients: clients.len(),
            readable: VecDeque::new(),
            pending: VecDeque::new(),
            acknowledged: 0,
            stored: 0,
            stored_by_followers: vec![0; followers.len()],
            acks: Vec::new(),
        })
    }

    fn run(mut self) -> Result<()> {
        let mut complete = Vec::new();
        while !self.ring.is_idle() {
            self.ring.wait(&mut complete)?;
            for order in complete.drain(..) {
                self.on_complete(order)?;
            }
            while let Some(count) = self.groups.pop_complete() {
                self.stored += count;
            }
            self.acknowledge()?;

            while !self.groups.is_full()
                && let Some(connection) = self.readable.pop_front()
            {
                self.receive(connection)?;
            }
            if let Some(write) = self.groups.close() {
                self.ring.push(write)?;
            }
        }
        Ok(())
    }

    fn on_complete(&mut self, order: Order<'_>) -> Result<()> {
        match order {
            Order::Poll { connection, .. } if connection < self.followers.len() => {
                self.on_follower_reply(connection)?;
            }
            Order::Poll { connection, .. } => self.readable.push_back(connection),
            Order::Write { commit, buffer, .. } => {
                self.groups.reuse(buffer);
                if self.mode == Mode::Durable {
                    self.ring.push(Order::Flush { commit })?;
                } else {
                    self.groups.complete(commit);
                }
            }
            Order::Flush { commit } => self.groups.complete(commit),
        }
        Ok(())
    }

    /// Reads from a readable connection, and polls it again. Returns false if the peer has closed it.
    fn read(&mut self, connection: usize) -> Result<bool> {
        let Connection { socket, received, filled } = &mut self.connections[connection];
        let end = received.len().min(*filled + RECEIVE_BYTES);
        let count = socket.read(&mut received[*filled..end])?;
        if count == 0 {
            ensure!(*filled == 0, "a frame is cut short");
            return Ok(false);
        }
        *filled += count;
        self.ring.push(Order::Poll { connection, socket })?;
        Ok(true)
    }

    fn on_follower_reply(&mut self, follower: usize) -> Result<()> {
        let is_open = self.read(follower)?;
        ensure!(is_open || self.open_clients == 0, "a follower of the baseline has stopped");

        let connection = &mut self.connections[follower];
        let (replies, _) = connection.received[..connection.filled].as_chunks();
        if let Some(last) = replies.last() {
            self.stored_by_followers[follower] = u64::from_le_bytes(*last);
        }
        connection.consume(size_of_val(replies));
        Ok(())
    }

    fn receive(&mut self, client: usize) -> Result<()> {
        if !self.read(client)? {
            return self.on_client_closed();
        }

        let connection = &mut self.connections[client];
        let mut at = 0;
        while let Some(frame) = wire::frame(&connection.received[at..connection.filled])? {
            ensure!(frame.kind == FrameKind::Produce, "the load sent {:?}", frame.kind);
            ensure!(is_body_intact(frame.payload), "the load sent a corrupt batch");
            self.groups.append(frame.payload);
            self.pending.push_back(Request { connection: client, correlation: frame.correlation });
            at += frame.bytes;
        }
        for mut follower in self.followers {
            follower.write_all(&connection.received[..at])?;
        }
        connection.consume(at);

        if self.mode == Mode::Memory {
            self.stored += self.groups.clear_open();
            self.acknowledge()?;
        }
        Ok(())
    }

    /// After the last client, tells the followers to finish. They then close their connections, which ends the loop.
    fn on_client_closed(&mut self) -> Result<()> {
        self.open_clients -= 1;
        if self.open_clients == 0 {
            self.followers.iter().try_for_each(|socket| socket.shutdown(Shutdown::Write))?;
        }
        Ok(())
    }

    /// Acknowledges the requests that a majority has stored, with one system call per connection.
    fn acknowledge(&mut self) -> Result<()> {
        let committed = stored_by_majority(self.stored, &self.stored_by_followers);
        let count = (committed - self.acknowledged) as usize;
        self.acknowledged = committed;

        let requests = &mut self.pending.make_contiguous()[..count];
        requests.sort_by_key(|request| request.connection);
        for requests in requests.chunk_by(|first, second| first.connection == second.connection) {
            self.acks.clear();
            if self.role == Role::Follower {
                self.acks.extend(committed.to_le_bytes());
            } else {
                // The baseline has no offsets, so the correlation id stands in for one.
                for &Request { correlation, .. } in requests {
                    wire::ack(&mut self.acks, correlation, LEVEL, correlation);
                }
            }
            self.connections[requests[0].connection].socket.write_all(&self.acks)?;
        }
        self.pending.drain(..count);
        Ok(())
    }
}

impl Connection<'_> {
    /// Removes this many bytes from the start of the receive buffer.
    fn consume(&mut self, bytes: usize) {
        if bytes > 0 {
            self.received.copy_within(bytes..self.filled, 0);
            self.filled -= bytes;
        }
    }
}

/// The highest count that a majority of the replicas has reached. The leader need not be part of that majority.
fn stored_by_majority(leader: u64, followers: &[u64]) -> u64 {
    let counts = || followers.iter().copied().chain([leader]);
    let has_majority =
        |count: &u64| 2 * counts().filter(|other| other >= count).count() > followers.len() + 1;
    counts().filter(has_majority).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_committed_by_any_majority_and_not_by_the_leader_alone() {
        assert_eq!(stored_by_majority(7, &[]), 7);
        assert_eq!(stored_by_majority(7, &[2]), 2);
        assert_eq!(stored_by_majority(7, &[0, 0]), 0);
        assert_eq!(stored_by_majority(7, &[2, 5]), 5);
        assert_eq!(stored_by_majority(1, &[9, 5]), 5);
    }
}
