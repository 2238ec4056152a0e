//! The baseline server, which does only what every durable broker must do.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use anyhow::{Result, ensure};
use corelog_protocol::Durability;
use corelog_protocol::frame::FrameKind;

use super::ring::{Order, Ring};
use super::write_groups::{RECEIVE_BYTES, Request, WriteGroups};
use super::{Mode, Options};
use crate::load::wire;

/// The durability level that every acknowledgment reports.
pub const LEVEL: Durability = Durability::LeaderDurable;

/// Serves the given number of connections, and returns when the last one has closed.
pub fn serve(
    listener: &TcpListener,
    connections: usize,
    file: &File,
    mode: Mode,
    options: &Options,
) -> Result<()> {
    let sockets: Vec<_> = (0..connections).map(|_| accept(listener)).collect::<Result<_>>()?;
    let mut server = Server {
        mode,
        ring: Ring::new(options.backend, file)?,
        groups: WriteGroups::new(options.file_bytes),
        connections: Vec::new(),
        readable: VecDeque::new(),
        acks: Vec::new(),
    };
    for (connection, socket) in sockets.iter().enumerate() {
        server.connections.push(Connection { socket, received: vec![0; RECEIVE_BYTES], filled: 0 });
        server.ring.push(Order::Poll { connection, socket })?;
    }
    server.run()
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

struct Connection<'a> {
    socket: &'a TcpStream,
    /// Receive buffer. Its first `filled` bytes are the start of a frame.
    received: Vec<u8>,
    filled: usize,
}

struct Server<'a> {
    mode: Mode,
    ring: Ring<'a>,
    groups: WriteGroups,
    connections: Vec<Connection<'a>>,
    /// Connections with bytes to read. They wait here while the open write group is full.
    readable: VecDeque<usize>,
    /// Send buffer.
    acks: Vec<u8>,
}

impl Server<'_> {
    fn run(&mut self) -> Result<()> {
        let mut complete = Vec::new();
        while !self.ring.is_idle() {
            self.ring.wait(&mut complete)?;
            for order in complete.drain(..) {
                self.on_complete(order)?;
            }
            while let Some(requests) = self.groups.pop_complete() {
                self.acknowledge(requests)?;
            }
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

    fn receive(&mut self, connection: usize) -> Result<()> {
        let Connection { socket, received, filled } = &mut self.connections[connection];
        let count = socket.read(&mut received[*filled..])?;
        if count == 0 {
            ensure!(*filled == 0, "a frame is cut short, or larger than {RECEIVE_BYTES} bytes");
            return Ok(());
        }
        *filled += count;
        self.ring.push(Order::Poll { connection, socket })?;

        let mut at = 0;
        while let Some(frame) = wire::frame(&received[at..*filled])? {
            ensure!(frame.kind == FrameKind::Produce, "the load sent {:?}", frame.kind);
            ensure!(wire::batch_is_intact(frame.payload), "the load sent a corrupt batch");
            self.groups
                .append(Request { connection, correlation: frame.correlation }, frame.payload);
            at += frame.bytes;
        }
        received.copy_within(at..*filled, 0);
        *filled -= at;

        if self.mode == Mode::Memory {
            let requests = self.groups.clear_open();
            self.acknowledge(requests)?;
        }
        Ok(())
    }

    /// Acknowledges these requests, with one system call per connection.
    fn acknowledge(&mut self, mut requests: Vec<Request>) -> Result<()> {
        requests.sort_by_key(|request| request.connection);
        for requests in requests.chunk_by(|first, second| first.connection == second.connection) {
            self.acks.clear();
            for request in requests {
                // The baseline has no offsets, so the correlation id stands in for one.
                wire::ack(&mut self.acks, request.correlation, LEVEL, request.correlation);
            }
            self.connections[requests[0].connection].socket.write_all(&self.acks)?;
        }
        Ok(())
    }
}
