//! Keeps the list of the cluster's brokers, and chooses the metadata broker, which receives the topic metadata
//! requests.
//!
//! The client starts with only the bootstrap addresses. The first broker that responds reports the whole list. From
//! then on, each broker has its own connections.
//!
//! The client switches to another metadata broker when the current one is lost or unresponsive. It also switches if,
//! twice in a row, the metadata broker names a leader that then refuses to act as leader. The candidates are all
//! brokers in id order, followed by the bootstrap addresses. A standalone broker reports no list, in which case the
//! client uses only the bootstrap addresses.

use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{BrokerId, ClusterId, Epoch, ShardId};
use corelog_protocol::message::{BrokerPlace, Brokers, TopicInfo};

use super::connections::ShardConnection;
use super::context::Context;
use crate::engine::connection::request_table::ControlRequest;
use crate::engine::step::time::{MILLIS, Monotonic};
use crate::{Error, Refusal};

/// Placeholder for the broker at the bootstrap addresses, until its id is known.
pub(crate) const BOOTSTRAP: BrokerId = BrokerId(0);

/// The shard that handles topic and cluster metadata requests on each broker.
const METADATA_SHARD: ShardId = ShardId(0);

/// How long a broker's `NoQuorum` is considered current, in ns. A waiting client asks again before this time has
/// passed.
const NO_QUORUM_NANOS: u64 = 5_000 * MILLIS;

#[derive(Debug, Default)]
pub(crate) struct Cluster {
    /// The broker list. Empty until a broker has reported a cluster.
    brokers: Brokers,
    /// Id of the cluster that reported the list. Brokers of other clusters are rejected.
    pub id: Option<ClusterId>,
    /// The [`TopicInfo::founding`] to which all known partition ids and positions belong. Brokers of another founding
    /// reject this client.
    pub founding: Option<u64>,
    /// The broker to which topic metadata requests are sent.
    pub metadata_broker: BrokerId,
    /// When a broker last replied `NoQuorum`. Cleared when another broker describes a topic.
    no_quorum_at: Option<Monotonic>,
}

impl Cluster {
    /// Whether a broker has reported a cluster, so that there may be several brokers.
    pub(crate) fn is_known(&self) -> bool {
        !self.brokers.places.is_empty()
    }

    pub(crate) fn get(&self, broker: BrokerId) -> Option<&BrokerPlace> {
        self.brokers.get(broker)
    }

    pub(crate) fn advertiser_of(&self, address: std::net::SocketAddr) -> Option<BrokerId> {
        self.brokers.places.iter().find(|place| place.address == address).map(|place| place.id)
    }

    /// Whether the list contains another broker.
    pub(crate) fn has_other_broker(&self, broker: BrokerId) -> bool {
        self.brokers.places.iter().any(|place| place.id != broker)
    }

    /// Candidates for the metadata broker, in the order in which they are tried.
    fn ring(&self) -> Vec<BrokerId> {
        self.brokers.places.iter().map(|place| place.id).chain([BOOTSTRAP]).collect()
    }
}

impl Context {
    /// Connection over which topic metadata is requested.
    pub(crate) fn metadata_connection(&mut self) -> usize {
        self.connection_to(self.cluster.metadata_broker, METADATA_SHARD)
    }

    /// Notes whether a broker has refused a request for lack of a quorum.
    pub(crate) fn note_refusal(&mut self, refusal: &Refusal) {
        if refusal.code == ErrorCode::NoQuorum {
            if !self.is_quorum_lost() {
                tracing::warn!("a broker has no contact with a majority of its cluster");
            }
            self.cluster.no_quorum_at = Some(self.now);
        }
    }

    pub(crate) fn is_quorum_lost(&self) -> bool {
        self.cluster.no_quorum_at.is_some_and(|at| self.now < at.after(NO_QUORUM_NANOS))
    }

    /// Replaces an error that is only a symptom of a lost quorum with an error that names the cause.
    pub(crate) fn with_cause(&self, error: Error) -> Error {
        let is_symptom = match &error {
            Error::DeadlineExceeded { .. } | Error::Unreachable(_) => true,
            Error::Refused(refusal) => {
                matches!(
                    refusal.code,
                    ErrorCode::NotLeader
                        | ErrorCode::NoQuorum
                        | ErrorCode::OutcomeUnknown
                        | ErrorCode::DeadlineExceeded
                )
            }
            _ => false,
        };
        match is_symptom && self.is_quorum_lost() {
            true => Error::QuorumLost { sent: !error.is_definite(), tried: self.failed_attempts() },
            false => error,
        }
    }

    /// Updates the broker list from a reply on this connection.
    ///
    /// Returns false if the client already knows a cluster but the reply has no broker list. Such a reply is unusable,
    /// because it comes from another installation or was sent before the cluster was formed.
    pub(crate) fn update_brokers(&mut self, connection: usize, info: &TopicInfo) -> bool {
        let Self { connections, cluster, topics, .. } = self;
        cluster.no_quorum_at = None;
        cluster.founding.get_or_insert(info.founding);
        if info.brokers.places.is_empty() {
            return !cluster.is_known();
        }
        if !cluster.is_known() {
            // Reset the epochs, because the known epochs came from a standalone broker's own logs, and the cluster's
            // epochs start lower.
            topics.partitions.iter_mut().for_each(|partition| partition.epoch = Epoch(0));
        }
        if cluster.id.is_none() {
            cluster.id = connections[connection].link.as_ref().and_then(|link| link.cluster);
        }
        if cluster.brokers != info.brokers {
            tracing::debug!(brokers = info.brokers.places.len(), "the list of brokers has changed");
            cluster.brokers = info.brokers.clone();
        }
        let me = info.brokers.me;
        let ShardConnection { broker, shard, .. } = connections[connection];
        let has_own = connections.find(me, shard).is_some();
        if broker == BOOTSTRAP && !has_own && cluster.get(me).is_some() {
            // The bootstrap connection now belongs to this broker, since its id is known.
            connections[connection].broker = me;
            if cluster.metadata_broker == BOOTSTRAP {
                cluster.metadata_broker = me;
            }
        }
        connections.iter_mut().for_each(|it| it.refresh_address(cluster));
        true
    }

    /// Switches to another metadata broker. Prefers the next broker that is not suspected and that the client may
    /// connect to now. If there is none, chooses the broker whose reconnect backoff ends first. Waiting requests move
    /// to the new broker.
    pub(crate) fn switch_metadata_broker(&mut self) {
        if !self.cluster.is_known() {
            return;
        }
        let ring = self.cluster.ring();
        let from = ring.iter().position(|&id| id == self.cluster.metadata_broker).unwrap_or(0);
        let rank = |id: BrokerId| {
            let own = || self.connections.iter().filter(|it| it.broker == id);
            let is_suspect = own().any(ShardConnection::is_suspect);
            let next = own().find(|it| it.serves(METADATA_SHARD));
            (is_suspect, next.map_or(self.now, |it| it.not_before.max(self.now)))
        };
        let others = (1..ring.len()).map(|step| ring[(from + step) % ring.len()]);
        if let Some(next) = others.min_by_key(|&id| rank(id)) {
            let old = self.metadata_connection();
            self.cluster.metadata_broker = next;
            self.reroute_control_requests(old);
        }
    }

    /// Moves waiting requests to the metadata broker, if they can be handled by any broker.
    pub(crate) fn reroute_control_requests(&mut self, from: usize) {
        let to = self.metadata_connection();
        if to == from {
            return;
        }
        let waiting = std::mem::take(&mut self.connections[from].control_requests);
        let (any, own): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|request| match request {
            ControlRequest::Describe(_) => true,
            ControlRequest::ResolveOffset(..) => false,
            ControlRequest::Admin(id) => self.requests.is_for_any_broker(*id),
        });
        self.connections[from].control_requests.extend(own);
        self.connections[to].control_requests.extend(any);
    }
}
