//! Links to the other brokers of a cluster.
//!
//! ```text
//! Waiting ─▶ Dialing ─▶ Handshake ─▶ Up ─▶ (connection lost) ─▶ Waiting …
//! ```
//! A shard keeps one link to each remote shard that it sends messages to ([`wanted`]). A link carries messages in one
//! direction. For the other direction the remote broker dials a link of its own ([`handshake`]). Only the reply to a
//! relayed request comes back on the same connection.
//!
//! A message may be lost because its link fails or because there is no link ([`send`]). Messages on one link arrive in
//! order. They never arrive after messages that the same shard sent on a later link. [`frames`] decodes received
//! messages.

mod copies;
mod dialing;
mod frames;
mod handshake;
mod send;
mod wanted;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use corelog_base::io::connection::{Conn, DialId};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::BROKERS_MAX;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::peer::PeerIdentity;
pub use frames::{LinkInput, PeerMessage};
pub(super) use frames::{decode_answer_of_peer, decode_peer_hello};
pub use handshake::Handshakes;
pub use send::LinkSender;

/// A shard of another broker.
pub type PeerShard = (BrokerId, ShardId);

#[derive(Debug)]
pub struct Links {
    /// Outbound links, by destination.
    links: BTreeMap<PeerShard, Link>,
    /// The newest inbound link from each sender.
    incoming: BTreeMap<PeerShard, Incoming>,
    /// The identity that each broker presented in its last handshake with this process.
    known_identities: BTreeMap<BrokerId, PeerIdentity>,
    /// Version of the view from which `links` was computed. `None` means that the links must be recomputed.
    view_version: Option<u64>,
    /// When the next link is to be dialed.
    due_at: Monotonic,
    next_dial: u64,
    /// Buffer for the control part of the frame being handled.
    control: Vec<u8>,
    /// Addresses that the brokers announced, or that were resolved from their host names. The configuration and the
    /// view may omit a joining broker, or may list an old address for a broker that was down.
    announced_addresses: BTreeMap<BrokerId, SocketAddr>,
    /// Reasons why other brokers rejected this broker. Each reason is logged once.
    refusals: BTreeSet<String>,
    /// From this time on, this broker asks to be admitted with empty data directories that replace its former ones. Set
    /// once another broker has rejected the empty directories.
    claims_from: Option<Monotonic>,
    /// The rejection that made this process give up. See [`copies`].
    final_rejection: Option<(BrokerId, String)>,
    /// The remote shards to which transactions have sent messages. They need not share a lane with this shard.
    demanded: BTreeSet<PeerShard>,
}

#[derive(Clone, Copy, Debug)]
struct Incoming {
    conn: Conn,
    other: PeerIdentity,
}

#[derive(Debug)]
struct Link {
    /// Address of the current or next attempt.
    address: SocketAddr,
    /// All known addresses, the most likely first. If a broker has moved, its address in the view is out of date.
    addresses: Vec<SocketAddr>,
    state: LinkState,
    /// Upper bound on the next backoff. Doubles with each failure.
    backoff: Nanos,
    /// Whether the link was up at some point and has been down since.
    was_up: bool,
    /// Whether the host refused the last attempt, which means that the host is reachable but no broker is listening
    /// there.
    is_refused: bool,
    /// Number of times that the other broker has refused this process because it runs on copied disks. Counted since
    /// the link was last up.
    refusals_as_copy: u32,
    /// Why the other broker has rejected the last attempt.
    rejection: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LinkState {
    Waiting {
        until: Monotonic,
    },
    Dialing {
        dial: DialId,
    },
    /// The connection is open, but the remote broker has not identified itself yet.
    Handshake {
        conn: Conn,
    },
    Up {
        conn: Conn,
        other: PeerIdentity,
    },
}

impl Default for Links {
    fn default() -> Self {
        Self {
            links: BTreeMap::new(),
            incoming: BTreeMap::new(),
            known_identities: BTreeMap::new(),
            view_version: None,
            due_at: Monotonic::NEVER,
            next_dial: 0,
            control: Vec::new(),
            announced_addresses: BTreeMap::new(),
            refusals: BTreeSet::new(),
            claims_from: None,
            final_rejection: None,
            demanded: BTreeSet::new(),
        }
    }
}

impl Link {
    /// Moves on to the next address, because no broker, or the wrong broker, is listening at the current address.
    fn try_next_address(&mut self) {
        let at = self.addresses.iter().position(|address| *address == self.address);
        let next = at.map_or(0, |at| at + 1);
        let next = self.addresses.get(next).or(self.addresses.first());
        self.address = next.copied().unwrap_or(self.address);
    }
}

impl Links {
    /// Makes the next step recompute the links, even if the view has not changed.
    pub fn invalidate_links(&mut self) {
        self.view_version = None;
    }

    /// Whether the links must be recomputed for the view with this version. Returns true only once.
    #[inline]
    pub fn take_refresh(&mut self, view_version: u64) -> bool {
        self.view_version.replace(view_version) != Some(view_version)
    }

    /// When the next link is to be dialed, or `Monotonic::NEVER`.
    #[inline]
    pub fn next_dial_at(&self) -> Monotonic {
        self.due_at
    }

    /// Stores a broker's address, because the view may not contain it.
    pub fn learn_address(&mut self, broker: BrokerId, address: SocketAddr) {
        let is_new = self.announced_addresses.insert(broker, address) != Some(address);
        if self.announced_addresses.len() > BROKERS_MAX {
            self.announced_addresses.pop_last();
        }
        if is_new {
            self.invalidate_links();
        }
    }

    /// Returns each broker for which the link to its shard 0 is established.
    pub fn brokers_up(&self) -> Vec<BrokerId> {
        let first = self.links.keys().filter(|peer_shard| peer_shard.1 == ShardId(0));
        first
            .filter(|peer_shard| self.conn_to(**peer_shard).is_some())
            .map(|peer_shard| peer_shard.0)
            .collect()
    }

    /// Brokers whose host refuses connections. Such a broker is known to be down, not merely cut off.
    pub fn brokers_down(&self) -> Vec<BrokerId> {
        let refused =
            self.links.iter().filter(|((_, shard), link)| *shard == ShardId(0) && link.is_refused);
        refused.map(|((broker, _), _)| *broker).collect()
    }

    /// Returns a broker that rejects this broker, along with the reason.
    pub fn rejection(&self) -> Option<(BrokerId, String)> {
        let of_link =
            |(peer_shard, link): (&PeerShard, &Link)| Some((peer_shard.0, link.rejection.clone()?));
        self.final_rejection.clone().or_else(|| self.links.iter().find_map(of_link))
    }

    /// Number of established links.
    pub fn links_up(&self) -> u64 {
        self.links.values().filter(|link| matches!(link.state, LinkState::Up { .. })).count() as u64
    }

    /// Whether any connection to or from the broker is open.
    pub fn is_connected(&self, broker: BrokerId) -> bool {
        let is_up =
            |peer_shard: &PeerShard| peer_shard.0 == broker && self.conn_to(*peer_shard).is_some();
        self.incoming.keys().any(|(from, _)| *from == broker) || self.links.keys().any(is_up)
    }

    /// Connection of an established link.
    fn conn_to(&self, peer_shard: PeerShard) -> Option<Conn> {
        match self.links.get(&peer_shard)?.state {
            LinkState::Up { conn, .. } => Some(conn),
            _ => None,
        }
    }
}
