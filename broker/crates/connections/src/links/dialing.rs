//! Outbound links: dialing, and redialing after a link is lost.

use std::net::SocketAddr;

use corelog_base::io::connection::{Conn, DialId, RemoteAddr, Transport};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{REDIAL_MS_MAX, REDIAL_MS_MIN};
use corelog_protocol::backoff::Backoff;
use corelog_protocol::ids::BrokerId;
use corelog_step::Cx;
use corelog_step::effect::Effect;

use super::{LinkState, Links, PeerShard};
use crate::session::table::Sessions;
use crate::session::{Role, Session};

const REDIAL: Backoff = Backoff {
    first: Nanos::from_millis(REDIAL_MS_MIN),
    longest: Nanos::from_millis(REDIAL_MS_MAX),
};

impl Links {
    /// Dials the links that are due.
    pub fn dial(&mut self, cx: &mut Cx<'_>) {
        if cx.now.monotonic < self.due_at {
            return;
        }
        let mut due_at = Monotonic::NEVER;
        for (&(broker, shard), link) in &mut self.links {
            let LinkState::Waiting { until } = link.state else { continue };
            if cx.now.monotonic < until {
                due_at = due_at.min(until);
                continue;
            }
            let dial = DialId(self.next_dial);
            self.next_dial += 1;
            link.state = LinkState::Dialing { dial };
            cx.counters.peer_dials += 1;
            cx.effects.push(Effect::Dial { dial, address: link.address, broker, shard });
        }
        self.due_at = due_at;
    }

    /// Schedules the next attempt. The backoff roughly doubles each time, and half of it is random jitter.
    pub(crate) fn schedule_redial(&mut self, cx: &mut Cx<'_>, peer_shard: PeerShard) {
        let Some(link) = self.links.get_mut(&peer_shard) else { return };
        let half = link.backoff.0 / 2;
        let wait = Nanos(half + cx.random.below(half.max(1)));
        let until = cx.now.monotonic + wait;
        link.backoff = REDIAL.next_pause(link.backoff);
        link.state = LinkState::Waiting { until };
        self.due_at = self.due_at.min(until);
    }

    /// Dials a broker's links immediately when a new process of that broker is running. This happens only once per
    /// process, because two brokers that reject each other would otherwise dial in a tight loop.
    pub fn redial_now(&mut self, cx: &Cx<'_>, broker: BrokerId) {
        for (_, link) in self.links.iter_mut().filter(|((to, _), _)| *to == broker) {
            if let LinkState::Waiting { until } = &mut link.state {
                *until = cx.now.monotonic;
                link.backoff = REDIAL.first;
                self.due_at = cx.now.monotonic;
            }
        }
    }

    /// Records whether a connection attempt was refused.
    pub fn note_dial_result(&mut self, dial: DialId, is_refused: bool) {
        if let Some(link) =
            self.links.values_mut().find(|link| link.state == LinkState::Dialing { dial })
        {
            link.is_refused = is_refused;
        }
    }

    /// Returns the destination of a refused connection attempt, if the link to that destination was up before.
    pub fn lost_destination(&self, dial: DialId) -> Option<PeerShard> {
        let mut links = self.links.iter();
        let found = links.find(|(_, link)| link.state == LinkState::Dialing { dial });
        found.filter(|(_, link)| link.was_up).map(|(peer_shard, _)| *peer_shard)
    }

    /// Called when an inbound or outbound link closes. If an established link was lost, returns it.
    pub fn on_closed(&mut self, cx: &mut Cx<'_>, conn: Conn, role: Role) -> Option<PeerShard> {
        match role {
            Role::Client => None,
            Role::Peer { broker, shard } => {
                let peer_shard = (broker, shard);
                if self.incoming.get(&peer_shard).is_some_and(|incoming| incoming.conn == conn) {
                    self.incoming.remove(&peer_shard);
                }
                None
            }
            Role::Dialed { broker, shard } => {
                let peer_shard = (broker, shard);
                let link = self.links.get_mut(&peer_shard)?;
                match link.state {
                    LinkState::Handshake { conn: own } if own == conn => {
                        link.try_next_address();
                        self.schedule_redial(cx, peer_shard);
                        None
                    }
                    LinkState::Up { conn: own, .. } if own == conn => {
                        // The link was working, so redial soon.
                        link.backoff = REDIAL.first;
                        link.was_up = true;
                        self.schedule_redial(cx, peer_shard);
                        Some(peer_shard)
                    }
                    _ => None,
                }
            }
        }
    }

    /// Whether this address belongs to a host that runs a known broker.
    pub(crate) fn is_host_of_broker(&self, cx: &Cx<'_>, peer: RemoteAddr) -> bool {
        let is_there = |address: &SocketAddr| RemoteAddr::new(*address).address == peer.address;
        cx.config.cluster_brokers.iter().filter_map(|(_, address)| address.as_ref()).any(is_there)
            || self.links.values().any(|link| link.addresses.iter().any(is_there))
    }

    /// Handles the result of a connection attempt.
    pub fn on_dialed(
        &mut self,
        cx: &mut Cx<'_>,
        sessions: &mut Sessions,
        dial: DialId,
        conn: Option<Conn>,
        is_stopping: bool,
    ) {
        let mut links = self.links.iter_mut();
        let found = links.find(|(_, link)| link.state == LinkState::Dialing { dial });
        let Some((&peer_shard, link)) = found.filter(|_| !is_stopping) else {
            if let Some(conn) = conn {
                // The link is no longer needed.
                cx.effects.push(Effect::Close { conn, after_sends: false });
            }
            return;
        };
        let Some(conn) = conn else {
            link.rejection = None;
            link.try_next_address();
            return self.schedule_redial(cx, peer_shard);
        };
        link.state = LinkState::Handshake { conn };
        let (broker, shard) = peer_shard;
        let mut session = Session::new(cx, conn, RemoteAddr::new(link.address), Transport::Plain);
        session.role = Role::Dialed { broker, shard };
        cx.effects.push(Effect::Prioritize { conn });
        sessions.insert(session);
        self.send_hello(cx, sessions, conn);
        sessions.request_receive(cx, conn, None);
        sessions.watch(conn);
    }

    /// Removes a link that is no longer needed. Returns true if the link had been established.
    pub fn remove_link(
        &mut self,
        cx: &mut Cx<'_>,
        sessions: &mut Sessions,
        peer_shard: PeerShard,
    ) -> bool {
        let Some(link) = self.links.remove(&peer_shard) else { return false };
        match link.state {
            LinkState::Handshake { conn } => sessions.close(cx, conn, true),
            LinkState::Up { conn, .. } => {
                sessions.close(cx, conn, true);
                return true;
            }
            // A pending dial needs no cleanup. Its connection will be closed on arrival, because no link refers to it.
            LinkState::Waiting { .. } | LinkState::Dialing { .. } => {}
        }
        false
    }

    /// Closes links to a former process of the given broker.
    pub(super) fn close_links_to_former_process(
        &self,
        cx: &mut Cx<'_>,
        sessions: &mut Sessions,
        broker: BrokerId,
        life: u64,
    ) {
        let stale: Vec<Conn> = self
            .links
            .values()
            .filter_map(|link| match link.state {
                LinkState::Up { conn, other } if other.broker == broker && other.life != life => {
                    Some(conn)
                }
                _ => None,
            })
            .collect();
        for conn in stale {
            sessions.close(cx, conn, false);
        }
    }
}
