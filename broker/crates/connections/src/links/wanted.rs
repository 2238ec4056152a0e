//! Determines which links this shard needs, based on the configuration and the view.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use corelog_base::io::connection::Conn;
use corelog_base::io::time::Nanos;
use corelog_base::limits::REDIAL_MS_MIN;
use corelog_controller::NO_ADDRESS;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::peer::PeerIdentity;
use corelog_step::Cx;

use super::handshake::has_stale_disks;
use super::{Link, LinkState, Links, PeerShard};

/// The required links, each with at least one address to try.
pub(crate) type WantedLinks = BTreeMap<PeerShard, Vec<SocketAddr>>;

fn want(wanted: &mut WantedLinks, peer_shard: PeerShard, address: SocketAddr) {
    if address == NO_ADDRESS {
        return;
    }
    let addresses = wanted.entry(peer_shard).or_default();
    if !addresses.contains(&address) {
        addresses.push(address);
    }
}

impl Links {
    /// Shard 0 needs a link to shard 0 of every broker, for the metadata. Every shard also needs links to the shards
    /// that host its lanes' other replicas, and to the shards that its transactions have contacted.
    ///
    /// The first address is the one in the view. That address may be outdated, because if all brokers moved at the same
    /// time, none of them could register its new address. The fallback is then the address announced by the broker
    /// itself, or the one from the configuration.
    ///
    /// `is_gone` identifies brokers that were removed and whose vote is no longer needed.
    pub fn wanted(&self, cx: &Cx<'_>, is_gone: impl Fn(BrokerId) -> bool) -> WantedLinks {
        let shard = cx.config.shard;
        let mut wanted = WantedLinks::new();
        if shard == ShardId(0) {
            for broker in cx.view.state().brokers() {
                want(&mut wanted, (broker.id, ShardId(0)), broker.address);
            }
            for (&id, &address) in &self.announced_addresses {
                want(&mut wanted, (id, ShardId(0)), address);
            }
            // The view has no address for removed brokers, but they may still have to vote.
            let links = self.links.iter();
            for (&(id, _), link) in links.filter(|((id, _), _)| cx.view.state().is_removed(*id)) {
                for address in [link.address].iter().chain(&link.addresses) {
                    want(&mut wanted, (id, ShardId(0)), *address);
                }
            }
            for &(id, address) in &cx.config.cluster_brokers {
                if let Some(address) = address {
                    want(&mut wanted, (id, ShardId(0)), address);
                }
            }
        }
        for lane in cx.view.lanes_of(shard, cx.config.layout()) {
            for replica in lane.replicas.iter().chain(lane.adding_replicas()) {
                if let Some(broker) = cx.view.broker(replica.broker) {
                    let peer_shard = (broker.id, cx.view.lane_shard(lane.id, broker.layout()));
                    want(&mut wanted, peer_shard, broker.address);
                }
            }
        }
        for &(id, shard) in &self.demanded {
            if let Some(broker) = cx.view.broker(id).filter(|broker| shard.0 < broker.shards) {
                want(&mut wanted, (id, shard), broker.address);
            }
        }
        wanted.retain(|(id, _), _| *id != cx.config.broker && !is_gone(*id));
        wanted
    }

    /// Links that are no longer needed.
    pub fn unwanted(&self, wanted: &WantedLinks) -> Vec<PeerShard> {
        self.links.keys().filter(|peer_shard| !wanted.contains_key(peer_shard)).copied().collect()
    }

    /// Returns the connections to removed brokers. Also returns the connections to brokers whose disks were found,
    /// after the handshake, to be retired or an old copy.
    pub fn outdated(&self, cx: &Cx<'_>, is_gone: impl Fn(BrokerId) -> bool) -> Vec<Conn> {
        let is_outdated = |other: &PeerIdentity| {
            has_stale_disks(cx.view, other) || self.has_other_disks(cx, other)
        };
        let inbound = self
            .incoming
            .values()
            .filter(|incoming| is_gone(incoming.other.broker) || is_outdated(&incoming.other));
        let outbound = self.links.values().filter_map(|link| match &link.state {
            LinkState::Up { conn, other } if is_outdated(other) => Some(*conn),
            _ => None,
        });
        inbound.map(|incoming| incoming.conn).chain(outbound).collect()
    }

    /// Adds the missing links, and updates the addresses of all links.
    pub fn add_wanted(&mut self, cx: &Cx<'_>, wanted: WantedLinks) {
        for (peer_shard, addresses) in wanted {
            let Some(&address) = addresses.first() else { continue };
            let new = || Link {
                address,
                addresses: Vec::new(),
                state: LinkState::Waiting { until: cx.now.monotonic },
                backoff: Nanos::from_millis(REDIAL_MS_MIN),
                was_up: false,
                is_refused: false,
                refusals_as_copy: 0,
                rejection: None,
            };
            let link = self.links.entry(peer_shard).or_insert_with(new);
            if link.addresses != addresses {
                // Try a new address first, and immediately, because each attempt at an old address takes a second to
                // fail.
                let learned = addresses.iter().copied().find(|it| !link.addresses.contains(it));
                if learned.is_some() && matches!(link.state, LinkState::Dialing { .. }) {
                    link.state = LinkState::Waiting { until: cx.now.monotonic };
                }
                (link.address, link.addresses) = (learned.unwrap_or(address), addresses);
            }
        }
        self.due_at = cx.now.monotonic;
    }
}
