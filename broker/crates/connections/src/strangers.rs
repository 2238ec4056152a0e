//! Limits the number of sessions that have not logged in yet.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use corelog_api::address::Network;
use corelog_base::io::connection::Conn;

/// Maximum number of a shard's sessions that have not logged in yet.
const STRANGERS_MAX: usize = 1_024;

/// A shard with a small budget allows at most one unauthenticated session per this many bytes. Such a session holds a
/// frame of up to 16 KiB, and a login attempt of up to 12 KiB.
const BUDGET_BYTES_PER_STRANGER: usize = 128 << 10;

/// The sessions that have not logged in yet.
#[derive(Debug, Default)]
pub(super) struct Strangers {
    /// The sessions of each network, oldest first. No list is empty.
    by_network: BTreeMap<Network, VecDeque<Stranger>>,
    count: usize,
    arrivals: u64,
}

#[derive(Debug)]
struct Stranger {
    conn: Conn,
    /// Position in the order of arrival.
    arrival: u64,
}

impl Strangers {
    /// Maximum number of unauthenticated sessions for a shard with this memory budget.
    pub fn count_max(memory_bytes: usize) -> usize {
        STRANGERS_MAX.min(memory_bytes / BUDGET_BYTES_PER_STRANGER)
    }

    /// Adds a session. If `count_max` is reached, returns a session to close: the oldest session from the address with
    /// the most sessions. A flood from a few addresses therefore displaces only its own sessions.
    pub fn insert(&mut self, address: IpAddr, conn: Conn, count_max: usize) -> Option<Conn> {
        let mut evicted = None;
        if self.count >= count_max
            && let Some((network, oldest)) = self.oldest_of_the_largest()
        {
            self.remove_from(network, oldest);
            evicted = Some(oldest);
        }
        self.arrivals += 1;
        let stranger = Stranger { conn, arrival: self.arrivals };
        self.by_network.entry(address.into()).or_default().push_back(stranger);
        self.count += 1;
        evicted
    }

    /// Ties between addresses are broken by picking the oldest session, so that the same address does not lose every
    /// tie.
    fn oldest_of_the_largest(&self) -> Option<(Network, Conn)> {
        let (network, strangers) = self.by_network.iter().max_by_key(|(_, strangers)| {
            (strangers.len(), Reverse(strangers.front().map(|oldest| oldest.arrival)))
        })?;
        Some((*network, strangers.front()?.conn))
    }

    /// Removes a session, if it is here.
    pub fn remove(&mut self, address: IpAddr, conn: Conn) {
        self.remove_from(address.into(), conn);
    }

    fn remove_from(&mut self, network: Network, conn: Conn) {
        let Some(conns) = self.by_network.get_mut(&network) else { return };
        if let Some(position) = conns.iter().position(|stranger| stranger.conn == conn) {
            conns.remove(position);
            self.count -= 1;
        }
        if conns.is_empty() {
            self.by_network.remove(&network);
        }
    }
}
