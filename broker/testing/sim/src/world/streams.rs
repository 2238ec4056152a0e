//! Connections between clients and brokers: ordered byte streams that are delayed, split at arbitrary positions, and
//! pass through bounded sockets.
//!
//! ```text
//! end 0 (dialed) ─ sends ─▶ socket ─▶ end 1          way 0
//! end 0 ◀─ socket ◀─ sends ─ end 1 (accepted)        way 1
//! ```
//! Bytes are lost only with their connection. While the network is cut, they wait in the socket. After some time the
//! sender learns that the connection is broken, while the receiver notices nothing until the path is restored.

use std::collections::VecDeque;
use std::net::SocketAddr;

use corelog::engine::LinkId;
use corelog_base::io::connection::{Conn, DialId, RemoteAddr};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::limits::RECEIVE_BYTES;
use corelog_controller::nodes::NodeLayout;
use corelog_protocol::ids::ShardId;
use corelog_protocol::preamble::{PREAMBLE_BYTES, Preamble};
use corelog_shard::event::{Accepted, Event};

use super::bytes::Bytes;
use super::{Action, BrokerAction, World};
use crate::kafka::KAFKA_PORT;
use crate::wiretap::Wiretap;

/// A backlog larger than this moves as fast as the sockets allow.
const BACKLOG_BYTES: usize = 32 << 10;
/// How long a connection attempt waits for a response.
const DIAL_NANOS: u64 = 1_000_000_000;
/// A single broker responds to every request within this time. A long poll takes at most half a second, and so does a
/// disk stall.
pub const ANSWER: u64 = 4_000_000_000;
/// Minimum and maximum time after which stalled bytes break the connection.
const BREAK_NANOS: (u64, u64) = (300_000_000, 4_000_000_000);

/// Where a shard wants the next bytes of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reading {
    Off,
    Shared,
    /// The next bytes go here, then reading stops.
    Target(Piece),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Owner {
    Client {
        client: usize,
        id: LinkId,
    },
    /// A shard that has not yet learned that the connection is established.
    Dialer {
        broker: usize,
        life: u64,
        shard: usize,
        dial: DialId,
    },
    Shard {
        broker: usize,
        life: u64,
        shard: usize,
        conn: Conn,
    },
    /// A broker's kernel, which owns the connection until the preamble arrives.
    Kernel {
        broker: usize,
        life: u64,
    },
    Nobody,
}

#[derive(Debug)]
pub struct End {
    pub host: usize,
    pub owner: Owner,
    /// Whether this end has closed, or has learned that the connection is closed.
    pub is_over: bool,
    reading: Reading,
    /// The end closes after its last send.
    is_closing: bool,
}

/// One submitted send.
#[derive(Debug)]
struct Send {
    pieces: Vec<Piece>,
    /// Number of bytes that the socket has accepted.
    taken: usize,
    bytes: Vec<u8>,
}

/// One direction of a connection.
#[derive(Debug, Default)]
pub struct Way {
    sends: VecDeque<Send>,
    socket: Bytes,
    is_pumping: bool,
    /// Incremented each time that bytes stall on the network, and each time that they resume.
    stall: u64,
    is_stalled: bool,
    /// Reads the sender's frames at the moment of sending.
    pub tap: Wiretap,
    /// Reads the frames that arrive.
    pub tap_arrived: Wiretap,
}

impl Way {
    /// Number of bytes that have not arrived yet.
    fn backlog(&self) -> usize {
        let sends = self.sends.iter().map(|send| send.bytes.len() - send.taken);
        self.socket.len() + sends.sum::<usize>()
    }
}

#[derive(Debug)]
pub struct Stream {
    pub ends: [End; 2],
    pub ways: [Way; 2],
    /// Both ends may send.
    is_up: bool,
    preamble: Vec<u8>,
    wanted: Option<ShardId>,
    is_refused: bool,
    pub protocol: Protocol,
    pub faults: StreamFaults,
}

/// The protocol of a connection. The checkers only observe native connections. The Kafka clients feed the checkers
/// directly.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    Native,
    /// The client deliberately violates the native protocol.
    Hostile,
    /// The native protocol without an engine. Only the access checker observes it.
    Intruder,
    Kafka {
        port: u16,
    },
}

/// Independent faults of one connection.
#[derive(Debug, Default)]
pub struct StreamFaults {
    /// The client reads nothing.
    pub is_deaf: bool,
    /// No bytes pass in this direction, and neither end is notified.
    pub is_silent: [bool; 2],
    /// One bit of the client's next bytes flips.
    pub corrupts: bool,
}

impl StreamFaults {
    pub fn silence(&mut self, ways: [bool; 2]) {
        self.is_silent = [0, 1].map(|way| self.is_silent[way] || ways[way]);
    }
}

impl Stream {
    pub fn is_over(&self) -> bool {
        self.ends[0].is_over && self.ends[1].is_over
    }

    /// Takes the pieces of all sends that will never complete.
    fn take_sends(&mut self, way: usize) -> Vec<Piece> {
        self.ways[way].sends.drain(..).flat_map(|send| send.pieces).collect()
    }
}

impl World {
    /// Opens a connection. `wanted` is the shard that a broker dials; clients send it themselves.
    pub(super) fn open_stream(
        &mut self,
        from: usize,
        owner: Owner,
        address: SocketAddr,
        wanted: Option<ShardId>,
    ) -> usize {
        let stream = self.streams.len();
        let to = self.broker_at(address).unwrap_or(from);
        let end = |host, owner| End {
            host,
            owner,
            is_over: false,
            reading: Reading::Off,
            is_closing: false,
        };
        let mut ways = [Way::default(), Way::default()];
        if wanted.is_none() {
            ways[0].tap = Wiretap::behind(PREAMBLE_BYTES);
        }
        self.streams.push(Stream {
            ends: [end(from, owner), end(to, Owner::Nobody)],
            ways,
            is_up: false,
            preamble: Vec::new(),
            wanted,
            is_refused: false,
            protocol: Protocol::Native,
            faults: StreamFaults::default(),
        });
        let delay = self.draw_delay(self.plan.net_latency);
        self.after(delay, Action::Dial { stream });
        stream
    }

    pub(super) fn dial_arrives(&mut self, stream: usize) {
        let [from, to] = [self.streams[stream].ends[0].host, self.streams[stream].ends[1].host];
        if self.streams[stream].ends[0].is_over {
            return;
        }
        if from == to || !self.passes(from, to) || !self.passes(to, from) {
            self.counts.one("dials without an answer");
            self.after(DIAL_NANOS, Action::DialFailed { stream });
            return;
        }
        let until = self.network.dials_fail_until.get(&to).copied().unwrap_or_default();
        let is_unlucky = self.now < until && self.random.chance(1, 2);
        let delay = self.draw_delay(self.plan.net_latency);
        let process = self.machines[to].process.as_ref();
        let life = process.filter(|process| process.is_open() && !is_unlucky).map(|it| it.life);
        match life {
            Some(life) => {
                self.streams[stream].ends[1].owner = Owner::Kernel { broker: to, life };
                self.after(delay, Action::Established { stream });
            }
            None => {
                // A firewall may refuse connections to a listening port, too.
                self.counts.one("dials refused");
                self.streams[stream].is_refused = true;
                self.after(delay, Action::DialFailed { stream });
            }
        }
    }

    pub(super) fn dial_failed(&mut self, stream: usize) {
        self.streams[stream].ends[1].is_over = true;
        match self.streams[stream].ends[0].owner {
            Owner::Dialer { broker, life, shard, dial } => {
                self.streams[stream].ends[0].is_over = true;
                let is_refused = self.streams[stream].is_refused;
                let what = BrokerAction::DialFailed { dial, is_refused };
                self.queue.at(self.now, Action::Broker { broker, life, shard, what });
            }
            _ => self.tell_over(stream, 0),
        }
    }

    pub(super) fn established(&mut self, stream: usize) {
        if self.streams[stream].ends[1].is_over {
            return self.dial_failed(stream);
        }
        if self.streams[stream].ends[0].is_over {
            return self.pump_soon(stream, 0);
        }
        self.counts.one("connections made");
        match self.streams[stream].ends[0].owner {
            Owner::Dialer { broker, life, shard, dial } => {
                if self.machines[broker].paused_until.is_some() {
                    return self.machines[broker].held.push(Action::Established { stream });
                }
                let conn = match self.machines[broker].life() == Some(life) {
                    true => self.new_conn(broker, shard, (stream, 0)),
                    false => None,
                };
                let Some(conn) = conn else {
                    self.streams[stream].ends[0].is_over = true;
                    return self.pump_soon(stream, 0);
                };
                let wanted = self.streams[stream].wanted.unwrap_or_default();
                self.streams[stream].ends[0].owner = Owner::Shard { broker, life, shard, conn };
                self.streams[stream].ways[0].socket.push(&Preamble { shard: wanted }.encode());
                self.streams[stream].is_up = true;
                self.pump_soon(stream, 0);
                self.step(broker, shard, Event::Dialed { dial, conn: Some(conn) });
            }
            Owner::Client { .. } => {
                self.streams[stream].is_up = true;
                self.client_connected(stream);
            }
            _ => {}
        }
    }

    /// Notifies an end that did not initiate the close that the connection is closed.
    fn tell_over(&mut self, stream: usize, end: usize) {
        if std::mem::replace(&mut self.streams[stream].ends[end].is_over, true) {
            return;
        }
        match self.streams[stream].ends[end].owner {
            Owner::Client { .. } => self.client_disconnected(stream),
            Owner::Shard { broker, life, shard, conn } => {
                let what = BrokerAction::Closed { conn };
                self.queue.at(self.now, Action::Broker { broker, life, shard, what });
            }
            Owner::Dialer { .. } => self.dial_failed(stream),
            Owner::Kernel { .. } | Owner::Nobody => {}
        }
        self.pump_soon(stream, end);
    }

    /// Notifies the shard that a connection has closed, and frees the connection's number.
    pub(super) fn conn_closed(&mut self, broker: usize, shard: usize, conn: Conn) {
        let Some((stream, end)) = self.stream_of(broker, shard, conn) else { return };
        let pieces = self.streams[stream].take_sends(end);
        let Some(sim) = self.machines[broker].shard(shard) else { return };
        sim.conns[conn.index as usize] = None;
        for piece in pieces {
            sim.memory.unpin(piece.slot);
            sim.memory.release(piece.slot);
        }
        self.streams[stream].ends[end].is_over = true;
        self.checks.answers.on_closed(stream as u64);
        self.checks.access.on_closed(stream);
        self.pump_soon(stream, end);
        self.with_workloads(|workloads, cx| workloads.groups.on_stream_closed(cx, stream));
        self.step(broker, shard, Event::Closed { conn });
    }

    /// Resets a connection. Bytes in flight are lost, and both ends are notified as soon as the network allows.
    pub(super) fn reset_stream(&mut self, stream: usize) {
        for way in &mut self.streams[stream].ways {
            way.socket.clear();
        }
        for end in 0..2 {
            self.tell_over(stream, end);
        }
    }

    /// Called when the process at one end has died.
    pub(super) fn owner_died(&mut self, stream: usize, end: usize, keeps_socket: bool) {
        let state = &mut self.streams[stream];
        state.ends[end].is_over = true;
        state.ways[end].sends.clear();
        if !keeps_socket {
            state.ways[end].socket.clear();
        }
        self.checks.answers.on_closed(stream as u64);
        self.pump_soon(stream, end);
    }

    pub(super) fn pump_soon(&mut self, stream: usize, way: usize) {
        if !std::mem::replace(&mut self.streams[stream].ways[way].is_pumping, true) {
            let delay = self.draw_delay(self.plan.net_latency);
            self.after(delay, Action::Pump { stream, way });
        }
    }

    /// Resumes all streams after a fault has ended.
    pub(super) fn pump_everything(&mut self) {
        for stream in 0..self.streams.len() {
            if !self.streams[stream].is_over() {
                self.pump_soon(stream, 0);
                self.pump_soon(stream, 1);
            }
        }
    }

    /// Draws how many of the `have` bytes move in one chunk, given a total backlog of `behind`.
    fn draw_chunk(&mut self, have: usize, behind: usize) -> usize {
        if behind > BACKLOG_BYTES {
            return have;
        }
        let most = have.min(self.plan.chunk_bytes) as u64;
        let drawn = if self.random.chance(1, 4) { most } else { 1 + self.random.below(most) };
        drawn.max(most / 16).max(1) as usize
    }

    pub(super) fn pump(&mut self, stream: usize, way: usize) {
        self.streams[stream].ways[way].is_pumping = false;
        let has_taken = self.fill_socket(stream, way);
        let has_moved = self.carry(stream, way);
        let state = &self.streams[stream];
        let has_more = !state.ways[way].socket.is_empty() || !state.ways[way].sends.is_empty();
        if has_more && (has_taken || has_moved) {
            self.pump_soon(stream, way);
        }
    }

    /// Moves bytes from the end's submitted sends into the socket.
    fn fill_socket(&mut self, stream: usize, way: usize) -> bool {
        let socket_bytes = self.plan.socket_bytes;
        let state = &mut self.streams[stream];
        let target = &mut state.ways[way];
        let room = socket_bytes.saturating_sub(target.socket.len());
        if !state.is_up || state.ends[way].is_over {
            return false;
        }
        let Some(send) = target.sends.front() else { return false };
        let have = (send.bytes.len() - send.taken).min(room);
        let behind = target.backlog();
        let owner = state.ends[way].owner;
        if let Owner::Shard { broker, .. } = owner
            && self.machines[broker].paused_until.is_some()
        {
            return false;
        }
        if have == 0 {
            return false;
        }
        let take = self.draw_chunk(have, behind);
        let target = &mut self.streams[stream].ways[way];
        let Some(send) = target.sends.front_mut() else { return false };
        target.socket.push(&send.bytes[send.taken..send.taken + take]);
        send.taken += take;
        let is_whole = send.taken == send.bytes.len();
        let mut pieces = Vec::new();
        if let Some(send) = target.sends.pop_front_if(|_| is_whole) {
            if matches!(owner, Owner::Client { .. }) {
                let checked = self.checks.deadlines.on_request_left(&send.bytes, self.now);
                self.check(checked);
            }
            pieces = send.pieces;
        }
        match owner {
            Owner::Client { .. } => self.client_sent(stream, take as u64),
            Owner::Shard { broker, shard, conn, .. } if is_whole => {
                let Some(sim) = self.machines[broker].shard(shard) else { return true };
                for piece in pieces {
                    sim.memory.unpin(piece.slot);
                    sim.memory.release(piece.slot);
                }
                let is_last = self.streams[stream].ways[way].sends.is_empty();
                if is_last && self.streams[stream].ends[way].is_closing {
                    self.tell_over(stream, way);
                }
                self.step(broker, shard, Event::Sent { conn });
            }
            _ => {}
        }
        true
    }

    /// Moves bytes from the socket across the network to the other end.
    fn carry(&mut self, stream: usize, way: usize) -> bool {
        let state = &self.streams[stream];
        if state.faults.is_silent[way] {
            return false;
        }
        let [from, to] = [state.ends[way].host, state.ends[1 - way].host];
        if !self.passes(from, to) || !self.passes(to, from) && state.ways[way].socket.len() > 4096 {
            // If only the reverse path is cut, the sender stalls too, because it never learns that its bytes have
            // arrived.
            self.stall(stream, way);
            return false;
        }
        let state = &mut self.streams[stream];
        state.ways[way].stall += u64::from(std::mem::take(&mut state.ways[way].is_stalled));
        if state.ways[way].socket.is_empty() {
            if state.ends[way].is_over && !state.ends[1 - way].is_over && state.is_up {
                self.tell_over(stream, 1 - way);
            }
            return false;
        }
        if state.ends[1 - way].is_over {
            // The receiver is gone, and the sender is notified.
            state.ways[way].socket.clear();
            self.pump_soon(stream, 1 - way);
            return false;
        }
        match state.ends[1 - way].owner {
            Owner::Client { .. } if state.faults.is_deaf => false,
            Owner::Client { .. } => {
                let (have, behind) = (state.ways[way].socket.len(), state.ways[way].backlog());
                let take = self.draw_chunk(have, behind);
                let bytes = self.streams[stream].ways[way].socket.take(take);
                self.client_received(stream, &bytes);
                true
            }
            Owner::Kernel { broker, life } => match state.protocol {
                Protocol::Kafka { port } => self.accept_kafka(stream, broker, life, port),
                _ => self.read_preamble(stream, broker, life),
            },
            Owner::Shard { broker, shard, conn, .. } => {
                self.carry_to_shard(stream, way, (broker, shard, conn))
            }
            Owner::Dialer { .. } | Owner::Nobody => false,
        }
    }

    fn carry_to_shard(
        &mut self,
        stream: usize,
        way: usize,
        (broker, shard, conn): (usize, usize, Conn),
    ) -> bool {
        if self.machines[broker].paused_until.is_some() {
            return false;
        }
        let state = &mut self.streams[stream];
        let (limit, target) = match state.ends[1 - way].reading {
            Reading::Off => return false,
            Reading::Shared => (RECEIVE_BYTES, None),
            Reading::Target(piece) => (piece.len as usize, Some(piece)),
        };
        let have = state.ways[way].socket.len().min(limit);
        let behind = state.ways[way].backlog();
        if target.is_some() {
            state.ends[1 - way].reading = Reading::Off;
        }
        let take = self.draw_chunk(have, behind);
        let mut bytes = self.streams[stream].ways[way].socket.take(take);
        // Kafka requests have no checksum, and rely on TCP's.
        let state = &mut self.streams[stream];
        let has_checksums = !matches!(state.protocol, Protocol::Kafka { .. });
        if way == 0 && has_checksums && std::mem::take(&mut state.faults.corrupts) {
            let bit = self.random.below(bytes.len() as u64 * 8) as usize;
            bytes[bit / 8] ^= 1 << (bit % 8);
            self.counts.one("bits flipped on the network");
        }
        self.overhear_arrival(stream, way, &bytes);
        self.deliver(broker, shard, conn, &bytes, target);
        true
    }

    /// Does the driver's part: reads the 16 bytes that say which shard gets the socket.
    fn read_preamble(&mut self, stream: usize, broker: usize, life: u64) -> bool {
        let machine = &self.machines[broker];
        if machine.paused_until.is_some() {
            return false;
        }
        let state = &mut self.streams[stream];
        let missing = PREAMBLE_BYTES - state.preamble.len();
        let take = missing.min(state.ways[0].socket.len());
        let bytes = state.ways[0].socket.take(take);
        state.preamble.extend(bytes);
        if state.preamble.len() < PREAMBLE_BYTES {
            return true;
        }
        let Ok(preamble) = Preamble::decode(&state.preamble) else {
            self.reset_stream(stream);
            return false;
        };
        let Some(process) = machine.process.as_ref().filter(|process| process.life == life) else {
            return false;
        };
        let count = process.shards.len();
        let shard = match usize::from(preamble.shard.0) {
            shard if shard < count => shard,
            _ => self.random.below(process.ordinary_shards()) as usize,
        };
        self.accept(stream, (broker, life, shard))
    }

    /// Does the driver's part for Kafka clients: either the port determines the shard, or any shard gets the socket.
    fn accept_kafka(&mut self, stream: usize, broker: usize, life: u64, port: u16) -> bool {
        let machine = &self.machines[broker];
        let process = machine.process.as_ref().filter(|process| process.life == life);
        let Some(process) = process.filter(|_| machine.paused_until.is_none()) else {
            return false;
        };
        let count = process.shards.len();
        let shard = match self.plan.kafka {
            Some(NodeLayout::Shards) => usize::from(port - KAFKA_PORT),
            _ => self.random.below(process.ordinary_shards()) as usize,
        };
        if shard >= count {
            // The broker had more shards before a restart.
            self.reset_stream(stream);
            return false;
        }
        self.accept(stream, (broker, life, shard))
    }

    fn accept(&mut self, stream: usize, (broker, life, shard): (usize, u64, usize)) -> bool {
        let Some(conn) = self.new_conn(broker, shard, (stream, 1)) else { return false };
        self.streams[stream].ends[1].owner = Owner::Shard { broker, life, shard, conn };
        let host = self.streams[stream].ends[0].host;
        let address = self.source_address(host).to_ipv6_mapped().octets();
        let peer = RemoteAddr { address, port: 1000 + (stream % 60_000) as u16 };
        let transport = self.transport_of(stream);
        let event = match self.streams[stream].protocol {
            Protocol::Kafka { .. } => Event::KafkaOpened(Accepted::new(conn, peer, transport)),
            _ => Event::Opened(Accepted::new(conn, peer, transport)),
        };
        self.step(broker, shard, event);
        true
    }

    fn stall(&mut self, stream: usize, way: usize) {
        let target = &mut self.streams[stream].ways[way];
        if target.socket.is_empty() || std::mem::replace(&mut target.is_stalled, true) {
            return;
        }
        target.stall += 1;
        let stall = target.stall;
        let delay = BREAK_NANOS.0 + self.random.below(BREAK_NANOS.1 - BREAK_NANOS.0);
        self.after(delay, Action::Break { stream, way, stall });
    }

    pub(super) fn break_stalled(&mut self, stream: usize, way: usize, stall: u64) {
        let target = &mut self.streams[stream].ways[way];
        if target.is_stalled && target.stall == stall && !self.streams[stream].ends[way].is_over {
            self.counts.one("connections broken by silence");
            self.streams[stream].ways[way].socket.clear();
            self.tell_over(stream, way);
        }
    }

    pub(super) fn set_reading(
        &mut self,
        broker: usize,
        shard: usize,
        conn: Conn,
        reading: Reading,
    ) {
        let Some((stream, end)) = self.stream_of(broker, shard, conn) else { return };
        self.streams[stream].ends[end].reading = reading;
        if reading != Reading::Off {
            self.pump_soon(stream, 1 - end);
        }
    }

    pub(super) fn shard_sends(
        &mut self,
        broker: usize,
        shard: usize,
        conn: Conn,
        pieces: &[Piece],
    ) {
        let found = self.stream_of(broker, shard, conn);
        let Some(sim) = self.machines[broker].shard(shard) else { return };
        let Some((stream, end)) = found else {
            // The connection has closed in the meantime, so send nothing and release the references.
            pieces.iter().for_each(|piece| sim.memory.release(piece.slot));
            return;
        };
        let mut bytes = Vec::new();
        for piece in pieces {
            sim.memory.pin_piece(*piece);
            bytes.extend_from_slice(sim.memory.piece(*piece));
        }
        self.overhear(stream, end, &bytes);
        let send = Send { pieces: pieces.to_vec(), taken: 0, bytes };
        self.streams[stream].ways[end].sends.push_back(send);
        self.pump_soon(stream, end);
    }

    pub(super) fn shard_closes(
        &mut self,
        broker: usize,
        shard: usize,
        conn: Conn,
        after_sends: bool,
    ) {
        let Some((stream, end)) = self.stream_of(broker, shard, conn) else { return };
        self.counts.one("connections closed by a broker");
        self.checks.access.on_closed(stream);
        if after_sends && !self.streams[stream].ways[end].sends.is_empty() {
            self.streams[stream].ends[end].is_closing = true;
            self.pump_soon(stream, end);
        } else {
            self.tell_over(stream, end);
        }
    }

    pub(super) fn client_sends(&mut self, stream: usize, pieces: [&[u8]; 2]) {
        let bytes = pieces.concat();
        self.overhear_client(stream, &bytes);
        let send = Send { pieces: Vec::new(), taken: 0, bytes };
        self.streams[stream].ways[0].sends.push_back(send);
        self.pump_soon(stream, 0);
    }

    /// Closes the client's end immediately. Its unsent bytes are lost, but bytes in flight may still arrive.
    pub(super) fn client_closes(&mut self, stream: usize) {
        let state = &mut self.streams[stream];
        state.ends[0].is_over = true;
        state.ways[0].sends.clear();
        if self.random.chance(1, 2) {
            self.streams[stream].ways[0].socket.clear();
        }
        self.checks.order.on_given_up(stream as u64, self.now);
        if self.plan.brokers == 1 && !self.streams[stream].faults.is_silent[1] {
            // This catches a request that the shard dropped without responding.
            let checked = self.checks.answers.on_given_up(stream as u64, self.now, ANSWER);
            self.check(checked);
        }
        self.pump_soon(stream, 0);
    }
}
