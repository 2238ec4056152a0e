//! The brokers of a cluster, and their replicas. Every topic description includes this information, so that a client
//! that has reached one broker can reach all the others.

use std::net::SocketAddr;

use flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};

use super::check;
use super::topics::PARTITIONS_PER_TOPIC_MAX;
use crate::generated::topics as wire;
use crate::ids::{BrokerId, Incarnation, LaneId, ShardId};
use crate::malformed::MalformedError;

/// Maximum number of brokers in a cluster.
pub const BROKERS_MAX: usize = 60;

/// Maximum length of a broker's rack name.
pub const RACK_BYTES_MAX: usize = 249;

/// Maximum total number of replicas across all lanes of a topic. Each partition may be in a different lane.
pub const REPLICA_PLACES_MAX: usize = 5 * PARTITIONS_PER_TOPIC_MAX as usize;

/// The brokers of a cluster, as known to the responding broker.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Brokers {
    /// The responding broker, or 0 if it runs without a cluster.
    pub me: BrokerId,
    /// The brokers, ordered by id and without duplicates. At most [`BROKERS_MAX`]. Empty if the responding broker runs
    /// without a cluster and leads all lanes.
    pub places: Vec<BrokerPlace>,
}

impl Brokers {
    /// Returns the entry of a broker.
    #[must_use]
    pub fn get(&self, id: BrokerId) -> Option<&BrokerPlace> {
        let at = self.places.binary_search_by_key(&id, |place| place.id).ok()?;
        self.places.get(at)
    }
}

/// Where a broker can be reached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerPlace {
    /// Broker id. Never 0.
    pub id: BrokerId,
    /// Address for clients and other brokers.
    pub address: SocketAddr,
    /// Number of shards outside all pools. At least 1.
    pub shards: u16,
    /// Incarnation of the broker's data directories. Clients put it into their `Hello`.
    pub incarnation: Incarnation,
    /// Rack or availability zone. At most [`RACK_BYTES_MAX`] bytes. Empty if not configured.
    pub rack: String,
}

/// A replica of a lane on a broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaPlace {
    /// The lane.
    pub lane: LaneId,
    /// The broker.
    pub broker: BrokerId,
    /// The lane's shard on that broker. `None` if the broker is too old to report it, in which case [`LaneId::shard`]
    /// determines the shard.
    pub shard: Option<ShardId>,
}

pub(super) fn brokers_from_wire(topic: &wire::TopicInfo<'_>) -> Result<Brokers, MalformedError> {
    let brokers = topic.brokers().unwrap_or_default();
    check(brokers.len() <= BROKERS_MAX, "topic info: too many brokers")?;
    let mut last = BrokerId(0);
    let places = brokers
        .iter()
        .map(|broker| {
            let id = BrokerId(broker.id());
            check(id > last, "topic info: brokers out of order")?;
            last = id;
            check(broker.shards() > 0, "topic info: a broker without shards")?;
            let address = broker.address().unwrap_or_default().parse();
            let rack = broker.rack().unwrap_or_default();
            check(rack.len() <= RACK_BYTES_MAX, "topic info: rack of a broker")?;
            Ok(BrokerPlace {
                id,
                address: address
                    .map_err(|_| MalformedError::new("topic info: address of a broker"))?,
                shards: broker.shards(),
                incarnation: Incarnation(broker.incarnation()),
                rack: rack.into(),
            })
        })
        .collect::<Result<Vec<_>, _>>()?;
    Ok(Brokers { me: BrokerId(topic.me()), places })
}

pub(super) fn replicas_from_wire(
    topic: &wire::TopicInfo<'_>,
) -> Result<Vec<ReplicaPlace>, MalformedError> {
    let replicas = topic.replica_places().unwrap_or_default();
    check(replicas.len() <= REPLICA_PLACES_MAX, "topic info: too many replicas")?;
    let mut shards = topic.replica_shards().into_iter().flatten();
    let place = |at: &wire::ReplicaPlace| ReplicaPlace {
        lane: LaneId(at.lane()),
        broker: BrokerId(at.broker()),
        shard: shards.next().map(ShardId),
    };
    Ok(replicas.iter().map(place).collect())
}

/// Returns `None` for an empty list.
pub(super) fn brokers_to_wire<'b>(
    brokers: &Brokers,
    builder: &mut FlatBufferBuilder<'b>,
) -> Option<WIPOffset<Vector<'b, ForwardsUOffset<wire::BrokerPlace<'b>>>>> {
    if brokers.places.is_empty() {
        return None;
    }
    let places: Vec<_> = brokers
        .places
        .iter()
        .map(|broker| {
            let args = wire::BrokerPlaceArgs {
                id: broker.id.0,
                address: Some(builder.create_string(&broker.address.to_string())),
                shards: broker.shards,
                incarnation: broker.incarnation.0,
                rack: (!broker.rack.is_empty()).then(|| builder.create_string(&broker.rack)),
            };
            wire::BrokerPlace::create(builder, &args)
        })
        .collect();
    Some(builder.create_vector(&places))
}

/// Returns `None` for an empty list.
pub(super) fn replicas_to_wire<'b>(
    replicas: &[ReplicaPlace],
    builder: &mut FlatBufferBuilder<'b>,
) -> Option<WIPOffset<Vector<'b, wire::ReplicaPlace>>> {
    let places = replicas.iter().map(|at| wire::ReplicaPlace::new(at.lane.0, at.broker.0));
    (!replicas.is_empty()).then(|| builder.create_vector_from_iter(places))
}
