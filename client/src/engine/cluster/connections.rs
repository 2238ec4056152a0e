//! Connections to broker shards. A [`ShardConnection`] belongs to one shard of one broker, and tracks everything that
//! is waiting to be sent there. Its [`Link`] is the current TCP connection. When the link is lost, the
//! `ShardConnection` remains and gets a new link. `dispatch.rs` drives the connections.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};

use corelog_protocol::ErrorCode;
use corelog_protocol::backoff::Backoff;
use corelog_protocol::ids::{BrokerId, Incarnation, ShardId};
use corelog_protocol::time::Nanos;

use super::addresses::{RESOLVE_NANOS_MIN, Route};
use super::brokers::{BOOTSTRAP, Cluster};
use super::context::Context;
use super::topics::Topics;
use crate::Error;
use crate::engine::connection::link::{Link, LinkState};
use crate::engine::connection::request_table::ControlRequest;
use crate::engine::step::ids::AssignmentId;
use crate::engine::step::time::{MILLIS, Monotonic};
use crate::engine::{ConnectionState, Effect, Effects, LinkId, Outgoing, RequestId};

/// Maximum number of shards that get their own connection. Any further shards share one connection per broker,
/// addressed to [`ShardId::ANY`]. Without this limit, a broker could make the client open 65,535 connections by
/// reporting bogus shard numbers.
const CONNECTIONS_MAX: usize = 1024;

/// Timeout for connecting and the hello, in ns. The second value applies if there are other addresses to try.
pub(crate) const OPEN_NANOS_MAX: u64 = 5_000 * MILLIS;
const OPEN_NANOS_OF_SEVERAL: u64 = 1_000 * MILLIS;

/// Maximum reconnect backoff while a group member is waiting for its coordinator, in ns. It is short because the
/// member's reconnect grace period is running.
const RECONNECT_NANOS_OF_MEMBER: u64 = 250 * MILLIS;

#[derive(Debug)]
pub(crate) struct ShardConnection {
    /// The broker's id. 0 means the broker at the current bootstrap address.
    pub broker: BrokerId,
    pub shard: ShardId,
    /// Address and incarnation from the broker list. If None, the connection uses the bootstrap addresses.
    pub address: Option<SocketAddr>,
    pub incarnation: Option<Incarnation>,
    pub route: Route,
    pub link: Option<Link>,
    /// A link that is still in its handshake and will replace the silent `link`. See `silence.rs`.
    pub second: Option<Link>,
    /// Why the last connection was rejected, by either side. Cleared by the next successful handshake.
    pub rejection: Option<Error>,
    /// Number of links lost since the last reply. A reply to the hello does not count. Determines the reconnect
    /// backoff.
    pub failures: u32,
    /// Whether the client itself closed the last link, to keep an expired record from being sent. In that case, the
    /// broker may well be reachable.
    pub was_closed_for_deadline: bool,
    /// Earliest time of the next connection attempt.
    pub not_before: Monotonic,
    /// Indexes of partitions with a batch that may be sent.
    pub ready: VecDeque<usize>,
    /// Assignments that are waiting for the next fetch.
    pub fetchable: VecDeque<AssignmentId>,
    /// Used to throttle fetches of many partitions. Each fetch pushes this time back by a fixed cost per partition, and
    /// the next fetch must wait while this time is too far in the future.
    pub fetches_free_at: Monotonic,
    /// Requests other than produce and fetch that are waiting to be sent.
    pub control_requests: VecDeque<ControlRequest>,
    /// Whether to open a link although nothing is waiting to be sent. Applies to one attempt.
    opens_in_advance: bool,
    /// The state that the application was last told about.
    reported_state: ConnectionState,
}

impl ShardConnection {
    fn new(broker: BrokerId, shard: ShardId) -> Self {
        Self {
            broker,
            shard,
            address: None,
            incarnation: None,
            route: Route::Unproven,
            link: None,
            second: None,
            rejection: None,
            failures: 0,
            was_closed_for_deadline: false,
            not_before: Monotonic(0),
            ready: VecDeque::new(),
            fetchable: VecDeque::new(),
            fetches_free_at: Monotonic(0),
            control_requests: VecDeque::new(),
            opens_in_advance: false,
            reported_state: ConnectionState::Idle,
        }
    }

    /// True if a different cluster has responded at a bootstrap address, for example after a restore, and none of our
    /// brokers has responded since.
    pub(crate) fn has_met_other_cluster(&self) -> bool {
        matches!(&self.rejection, Some(Error::Refused(refusal)) if refusal.code == ErrorCode::WrongCluster)
    }

    pub(crate) fn wants_link(&self) -> bool {
        !self.ready.is_empty()
            || !self.fetchable.is_empty()
            || !self.control_requests.is_empty()
            || self.opens_in_advance
    }

    pub(crate) fn open_link(&mut self) -> Option<&mut Link> {
        self.link.as_mut().filter(|link| link.state == LinkState::Open)
    }

    /// The first or the second link.
    pub(crate) fn link_by_id(&mut self, id: LinkId) -> Option<&mut Link> {
        self.link.iter_mut().chain(&mut self.second).find(|link| link.id == id)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.state == LinkState::Open)
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.link.as_ref().is_some_and(Link::is_suspect)
    }

    /// Whether this admin request is in flight on this connection.
    pub(crate) fn carries_request(&self, request: RequestId) -> bool {
        self.link.as_ref().is_some_and(|link| link.requests.has_admin_request(request))
    }

    /// Whether requests for this shard may use the connection.
    pub(crate) fn serves(&self, shard: ShardId) -> bool {
        self.shard == shard || self.shard == ShardId::ANY
    }

    /// Updates the broker's address from the list. A broker that is no longer listed keeps its last address.
    pub(crate) fn refresh_address(&mut self, cluster: &Cluster) {
        if let Some(place) = cluster.get(self.broker) {
            if self.address != Some(place.address) {
                self.route = Route::Unproven;
            }
            self.address = Some(place.address);
            self.incarnation = Some(place.incarnation);
        }
    }
}

/// All connections, addressed by a stable index.
#[derive(Debug)]
pub(crate) struct Connections {
    /// One connection for each broker shard that was ever used. The list is short, so it is searched linearly.
    list: Vec<ShardConnection>,
    next_link: u64,
    lost_links: u64,
}

impl Index<usize> for Connections {
    type Output = ShardConnection;

    fn index(&self, index: usize) -> &ShardConnection {
        &self.list[index]
    }
}

impl IndexMut<usize> for Connections {
    fn index_mut(&mut self, index: usize) -> &mut ShardConnection {
        &mut self.list[index]
    }
}

impl Connections {
    pub(crate) fn new() -> Self {
        Self { list: Vec::new(), next_link: 1, lost_links: 0 }
    }

    /// Number of links that were lost so far.
    pub(crate) fn lost_links(&self) -> u64 {
        self.lost_links
    }

    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &ShardConnection> {
        self.list.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ShardConnection> {
        self.list.iter_mut()
    }

    pub(crate) fn find(&self, broker: BrokerId, shard: ShardId) -> Option<usize> {
        self.iter().position(|it| it.broker == broker && it.shard == shard)
    }

    /// Opens the connections to all of a topic's leaders at once. Returns a partition whose connection is not open yet.
    pub(crate) fn open_to_leaders(&mut self, topics: &Topics, topic: usize) -> Option<u32> {
        let mut unconnected = None;
        for number in 0..topics[topic].partition_count {
            let leader = topics.partition(topic, number).and_then(|partition| partition.leader());
            if let Some(leader) = leader {
                self[leader].opens_in_advance = self[leader].link.is_none();
            }
            if leader.is_none_or(|leader| !self[leader].is_open()) {
                unconnected = Some(number);
            }
        }
        unconnected
    }

    pub(crate) fn find_link(&self, id: LinkId) -> Option<usize> {
        self.iter().position(|it| it.link.as_ref().is_some_and(|link| link.id == id))
    }

    pub(crate) fn find_second(&self, id: LinkId) -> Option<usize> {
        self.iter().position(|it| it.second.as_ref().is_some_and(|link| link.id == id))
    }
}

impl Context {
    /// Returns the connection to a broker's shard, creating it if necessary. `insist_on_shard` overrides the shard.
    pub(crate) fn connection_to(&mut self, broker: BrokerId, shard: ShardId) -> usize {
        let mut shard = self.config.insist_on_shard.unwrap_or(shard);
        let connections = &mut self.connections;
        if let Some(found) = connections.find(broker, shard) {
            return found;
        }
        if connections.len() >= CONNECTIONS_MAX {
            shard = ShardId::ANY;
            if let Some(found) = connections.find(broker, shard) {
                return found;
            }
            if connections.len() >= 2 * CONNECTIONS_MAX {
                // No real cluster has this many brokers, so the list must be bogus. Reuse an existing connection.
                return connections.iter().position(|it| it.broker == broker).unwrap_or(0);
            }
        }
        let mut connection = ShardConnection::new(broker, shard);
        connection.refresh_address(&self.cluster);
        connections.list.push(connection);
        connections.len() - 1
    }

    /// Opens a link if there is none, something is waiting to be sent, and the reconnect backoff has expired.
    pub(crate) fn connect<T>(&mut self, connection: usize, effects: &mut Effects<T>) {
        let at = &self.connections[connection];
        if at.link.is_some() || !at.wants_link() || at.not_before > self.now {
            return;
        }
        let open_nanos = match self.addresses.bootstrap.len() > 1 || self.cluster.is_known() {
            true => {
                // If all addresses have failed, the cause may be a congested network, which needs a longer timeout.
                let addresses =
                    if self.cluster.is_known() { 1 } else { self.addresses.bootstrap.len() };
                let rounds = self.connections[connection].failures as usize / addresses;
                OPEN_NANOS_OF_SEVERAL << rounds.saturating_sub(1).min(2)
            }
            false => OPEN_NANOS_MAX,
        };
        match self.new_link(connection, open_nanos, effects) {
            Some(link) => {
                self.connections[connection].link = Some(link);
                self.connections[connection].opens_in_advance = false;
            }
            None => {
                self.addresses.resolve_soon();
                self.connections[connection].not_before = self.now.after(RESOLVE_NANOS_MIN);
            }
        }
    }

    /// Requests a TCP connection with the given handshake timeout. Returns None if no name has resolved.
    pub(crate) fn new_link<T>(
        &mut self,
        connection: usize,
        open_nanos: u64,
        effects: &mut Effects<T>,
    ) -> Option<Link> {
        let address = self.address_of(connection)?;
        let link = LinkId(self.connections.next_link);
        self.connections.next_link += 1;
        self.counters.connects += 1;
        effects.push(Effect::Connect { link, address, shard: self.connections[connection].shard });
        let deadline = self.now.after(open_nanos.min(self.config.request_nanos_max));
        Some(Link::new(link, address, self.now, deadline))
    }

    /// Tells the application if a connection's state has changed.
    pub(crate) fn report_state<T>(&mut self, connection: usize, effects: &mut Effects<T>) {
        let current = self.describe_connection(connection);
        let reported = &mut self.connections[connection].reported_state;
        if *reported != current.state {
            *reported = current.state.clone();
            effects.push(Effect::ConnectionChanged(current));
        }
    }

    /// Sends the frames of one request.
    pub(crate) fn send_frames<T>(
        &mut self,
        connection: usize,
        correlation: u64,
        bytes: Vec<u8>,
        effects: &mut Effects<T>,
    ) {
        if let Some(link) = self.connections[connection].link.as_mut() {
            link.order(correlation, bytes.len());
            self.counters.bytes_sent += bytes.len() as u64;
            effects.push(Effect::Send { link: link.id, bytes: Outgoing::frames(bytes) });
        }
    }

    /// Counts a lost link, and sets the time of the next connection attempt. Returns the broker.
    pub(crate) fn on_disconnected(&mut self, connection: usize) -> BrokerId {
        let Self { connections, config, .. } = self;
        connections.lost_links += 1;
        let at = &mut connections.list[connection];
        at.failures = at.failures.saturating_add(1);
        at.was_closed_for_deadline = false;
        let backoff = Backoff {
            first: Nanos(config.reconnect_nanos_min),
            longest: Nanos(config.reconnect_nanos_max),
        };
        let mut wait = backoff.pause(at.failures - 1).0;
        if self.requests.is_coordinator_awaited() {
            wait = wait.min(RECONNECT_NANOS_OF_MEMBER);
        }
        at.not_before = self.now.after(wait - self.random.below(wait / 2 + 1));
        at.broker
    }

    /// Time at which the client will suspect the connection's broker of having failed, unless the broker responds
    /// first. None if there is no other broker to ask.
    pub(crate) fn next_suspicion(&self, connection: &ShardConnection) -> Option<Monotonic> {
        let has_peers = connection.broker != BOOTSTRAP || self.cluster.is_known();
        let link = connection.link.as_ref().filter(|_| has_peers)?;
        link.next_suspicion(self.config.suspect_nanos, self.config.request_nanos_max)
    }

    /// Earliest time at which a connection needs attention: to reconnect, to suspect a silent broker, to time out a
    /// reply, or to check for a newer token.
    pub(crate) fn next_wake_of_connections(&self) -> Option<Monotonic> {
        let deadline_of = |link: &Link| link.next_deadline(self.config.request_nanos_max);
        let wake = |it: &ShardConnection| match &it.link {
            Some(link) => {
                let second = it.second.as_ref().and_then(deadline_of);
                [
                    self.next_suspicion(it),
                    deadline_of(link),
                    link.liveness.next_check(),
                    link.login.next_wake(),
                    second,
                ]
                .into_iter()
                .flatten()
                .min()
            }
            None => it.wants_link().then_some(it.not_before),
        };
        self.connections.iter().filter_map(wake).min()
    }

    /// The error to report when no broker could be queried. If a broker rejected the connection, the error is the
    /// reason for that rejection. Otherwise it is `Unreachable`.
    pub(crate) fn unreachable(&self) -> Error {
        let mut wanted =
            self.connections.iter().filter(|it| it.wants_link() || it.has_met_other_cluster());
        let rejection = wanted.find_map(|it| it.rejection.clone());
        rejection.unwrap_or_else(|| Error::Unreachable(self.failed_attempts()))
    }
}
