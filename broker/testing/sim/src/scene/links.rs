//! Connections: the bytes in flight to a shard, and the bytes that the shard has sent.

use std::collections::VecDeque;
use std::net::SocketAddr;

use corelog_base::io::connection::{Conn, DialId, RemoteAddr, Transport};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::limits::RECEIVE_BYTES;
use corelog_protocol::ids::ShardId;
use corelog_shard::event::{Accepted, Event};

use super::World;

/// The IPv6 address of every client, unless a test chooses another.
pub const CLIENT_ADDRESS: [u8; 16] = [1; 16];

/// A client's end of a connection.
#[derive(Debug, Default)]
pub struct Link {
    /// Bytes that were sent but not yet read by the shard.
    outbox: VecDeque<u8>,
    /// Bytes that were received but not yet taken.
    pub(super) inbox: Vec<u8>,
    pub(super) target: Option<Piece>,
    pub(super) is_shared: bool,
    pub is_closed: bool,
    /// Whether the client has stopped reading, so that sends stay pending in the driver.
    pub is_stalled: bool,
    pub(super) stalled: VecDeque<Vec<Piece>>,
    /// Bytes of the oldest stalled send that the client has read.
    read_bytes: usize,
    pub generation: u32,
    /// Number of times that the shard has received bytes from this client.
    pub reads: u64,
}

/// Identifies a client by its shard and its connection slot on that shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Client {
    pub shard: usize,
    pub link: usize,
}

/// A shard's outgoing connection attempt that is still pending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Dial {
    pub shard: usize,
    pub dial: DialId,
    pub address: SocketAddr,
    pub wanted: ShardId,
}

impl World {
    pub(super) fn deliver_bytes(&mut self) -> bool {
        for shard in 0..self.nodes.len() {
            let node = &mut self.nodes[shard];
            for at in 0..node.links.len() {
                let link = &mut node.links[at];
                let wanted = match link.target {
                    Some(target) => target,
                    None if link.is_shared => Piece::new(node.receive, 0, RECEIVE_BYTES),
                    None => continue,
                };
                if link.outbox.is_empty() || link.is_closed {
                    continue;
                }
                let len = link.outbox.len().min(wanted.len as usize);
                let bytes: Vec<u8> = link.outbox.drain(..len).collect();
                let piece = Piece::new(wanted.slot, wanted.start as usize, len);
                node.memory.bytes_mut(wanted.slot)[piece.range()].copy_from_slice(&bytes);
                link.target = None;
                link.reads += 1;
                let conn = Conn { index: at as u32, generation: link.generation };
                self.step(shard, Event::Received { conn, piece });
                return true;
            }
        }
        false
    }

    /// Opens a connection without sending anything.
    pub fn connect(&mut self, shard: usize) -> Client {
        self.connect_from(shard, CLIENT_ADDRESS, Transport::Plain)
    }

    /// Like [`connect`](Self::connect), but after a TLS handshake that has established `transport`.
    pub fn connect_with(&mut self, shard: usize, transport: Transport) -> Client {
        self.connect_from(shard, CLIENT_ADDRESS, transport)
    }

    pub fn connect_from(
        &mut self,
        shard: usize,
        address: [u8; 16],
        transport: Transport,
    ) -> Client {
        let (client, conn) = self.new_link(shard);
        let peer = RemoteAddr { address, port: 1000 + client.link as u16 };
        self.tell(shard, Event::Opened(Accepted::new(conn, peer, transport)));
        client
    }

    /// Opens a connection to the Kafka port.
    pub fn connect_kafka(&mut self, shard: usize) -> Client {
        self.connect_kafka_with(shard, Transport::Plain)
    }

    pub fn connect_kafka_with(&mut self, shard: usize, transport: Transport) -> Client {
        let (client, conn) = self.new_link(shard);
        let peer = RemoteAddr { address: CLIENT_ADDRESS, port: 1000 + client.link as u16 };
        self.tell(shard, Event::KafkaOpened(Accepted::new(conn, peer, transport)));
        client
    }

    /// Returns the shards' connection attempts since the last call.
    pub fn take_dials(&mut self) -> Vec<Dial> {
        std::mem::take(&mut self.dials)
    }

    /// Accepts a connection attempt. Returns the other end of the connection.
    pub fn answer_dial(&mut self, dial: Dial) -> Client {
        let (client, conn) = self.new_link(dial.shard);
        self.tell(dial.shard, Event::Dialed { dial: dial.dial, conn: Some(conn) });
        client
    }

    /// Refuses a connection attempt, as a port without a listener does.
    pub fn refuse_dial(&mut self, dial: Dial) {
        self.tell(dial.shard, Event::DialRefused { dial: dial.dial });
    }

    /// Drops a connection attempt without responding.
    pub fn drop_dial(&mut self, dial: Dial) {
        self.tell(dial.shard, Event::Dialed { dial: dial.dial, conn: None });
    }

    fn new_link(&mut self, shard: usize) -> (Client, Conn) {
        let links = &mut self.nodes[shard].links;
        // Slots are reused, as in a real driver. The shard already knows that the previous connection has closed.
        let at = links.iter().position(|link| link.is_closed).unwrap_or(links.len());
        let generation = links.get(at).map_or(1, |link| link.generation + 1);
        let link = Link { generation, ..Link::default() };
        match links.get_mut(at) {
            Some(place) => *place = link,
            None => links.push(link),
        }
        (Client { shard, link: at }, Conn { index: at as u32, generation })
    }

    pub fn link(&mut self, client: Client) -> &mut Link {
        &mut self.nodes[client.shard].links[client.link]
    }

    pub fn is_closed(&mut self, client: Client) -> bool {
        self.link(client).is_closed
    }

    pub fn send(&mut self, client: Client, bytes: &[u8]) {
        self.link(client).outbox.extend(bytes);
        self.run();
    }

    /// Queues bytes for the shard to read at the next [`run`](Self::run).
    pub fn queue(&mut self, client: Client, bytes: &[u8]) {
        self.link(client).outbox.extend(bytes);
    }

    /// Returns all received bytes.
    pub fn take_bytes(&mut self, client: Client) -> Vec<u8> {
        std::mem::take(&mut self.link(client).inbox)
    }

    /// The client hangs up.
    pub fn hang_up(&mut self, client: Client) {
        self.hang_up_at(client.shard, client.link);
        self.run();
    }

    pub(super) fn hang_up_at(&mut self, shard: usize, at: usize) {
        let node = &mut self.nodes[shard];
        let link = &mut node.links[at];
        link.is_closed = true;
        for piece in link.stalled.drain(..).flatten() {
            node.memory.unpin(piece.slot);
            node.memory.release(piece.slot);
        }
        let conn = Conn { index: at as u32, generation: link.generation };
        self.events.push_back((shard, Event::Closed { conn }));
    }

    /// The client resumes reading.
    pub fn unstall(&mut self, client: Client) {
        self.link(client).is_stalled = false;
        while !self.link(client).stalled.is_empty() {
            self.complete_stalled_send(client);
        }
        self.run();
    }

    /// The client reads up to `bytes_max` of the stalled sends, as over a slow link. Returns the number of bytes.
    pub fn read_stalled(&mut self, client: Client, bytes_max: usize) -> usize {
        let mut count = 0;
        loop {
            let node = &mut self.nodes[client.shard];
            let link = &mut node.links[client.link];
            let Some(pieces) = link.stalled.front().filter(|_| count < bytes_max) else { break };
            let bytes =
                pieces.iter().map(|piece| node.memory.piece(*piece)).collect::<Vec<_>>().concat();
            let rest = &bytes[link.read_bytes..];
            let len = rest.len().min(bytes_max - count);
            count += len;
            if len == rest.len() {
                self.complete_stalled_send(client);
            } else {
                link.inbox.extend(&rest[..len]);
                link.read_bytes += len;
                let conn = Conn { index: client.link as u32, generation: link.generation };
                self.events.push_back((client.shard, Event::Progressed { conn }));
            }
        }
        self.run();
        count
    }

    /// The client reads the oldest stalled send. Returns its size in bytes. The shard is notified at the next
    /// [`run`](Self::run).
    pub fn complete_stalled_send(&mut self, client: Client) -> usize {
        let node = &mut self.nodes[client.shard];
        let link = &mut node.links[client.link];
        let pieces = link.stalled.pop_front().expect("a stalled send");
        pieces.iter().for_each(|piece| node.memory.unpin(piece.slot));
        let bytes = node.memory.take_pieces(pieces);
        link.inbox.extend(&bytes[std::mem::take(&mut link.read_bytes)..]);

        let conn = Conn { index: client.link as u32, generation: link.generation };
        self.events.push_back((client.shard, Event::Sent { conn }));
        bytes.len()
    }
}
