//! Connections of a shard, as the driver and the state machines name them.

use std::net::{Ipv6Addr, SocketAddr};

use super::memory::Piece;

/// A connection of this shard. The driver chooses `index` (small, reused) and a `generation` that differs at each
/// reuse. So a late completion cannot hit the next connection with the same index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Conn {
    pub index: u32,
    pub generation: u32,
}

/// Remote address of a connection, for limits and log lines. IPv4 is mapped into IPv6.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RemoteAddr {
    pub address: [u8; 16],
    pub port: u16,
}

impl RemoteAddr {
    pub fn socket_address(self) -> SocketAddr {
        SocketAddr::new(Ipv6Addr::from(self.address).to_canonical(), self.port)
    }
}

/// A connection attempt that the shard ordered with `Effect::Dial`. Never reused in a shard's life.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DialId(pub u64);

/// Collects the sends of one step of a shard.
pub trait SendQueue {
    /// Orders these pieces to be sent on the connection, in order.
    fn push_send(&mut self, conn: Conn, pieces: impl IntoIterator<Item = Piece>);
}
