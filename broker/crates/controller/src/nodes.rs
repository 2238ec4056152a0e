//! The cluster as Kafka clients see it: a set of nodes, each with an id, a host and a port.
//!
//! | layout | a node is | its id | its port |
//! | --- | --- | --- | --- |
//! | [`NodeLayout::Brokers`] | a broker | the broker's number | the endpoint's |
//! | [`NodeLayout::Shards`] | a shard | broker x 1000 + shard | the endpoint's + shard |
//!
//! An id never refers to a lane, so its meaning is stable. To a client, a failover or a new shard count looks like a
//! leader change. Nothing here knows whether a broker is alive.

use corelog_base::codec::{DecodeError, Reader, Writer};
use corelog_base::io::connection::ListenerName;
use corelog_protocol::ids::{BrokerId, LaneId, PartitionId, ShardId};

use crate::broker::BrokerRecord;
use crate::topic::LaneAssignment;
use crate::view::View;

/// Maximum length of an advertised host, which is the longest valid DNS name.
pub const HOST_BYTES_MAX: usize = 253;

/// With a node per shard, each broker has this many node ids.
pub const NODE_IDS_PER_BROKER: u32 = 1000;

/// The leader epoch that tells a Kafka client not to compare epochs.
pub const NO_LEADER_EPOCH: i32 = -1;

/// Whether Kafka clients see a broker as one node, or as one node per shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeLayout {
    Brokers,
    Shards,
}

impl NodeLayout {
    /// The number of nodes that a broker with this many shards has. Each node has its own port.
    pub fn node_count(self, shards: u16) -> u16 {
        match self {
            Self::Brokers => 1,
            Self::Shards => shards,
        }
    }

    /// Id of the node that hosts this shard. Returns `None` if the id would overflow or would belong to the next
    /// broker.
    pub fn node_id(self, broker: BrokerId, shard: ShardId) -> Option<i32> {
        let shard = u32::from(shard.0);
        let id = match self {
            Self::Brokers => broker.0,
            Self::Shards if shard >= NODE_IDS_PER_BROKER => return None,
            Self::Shards => broker.0.checked_mul(NODE_IDS_PER_BROKER)?.checked_add(shard)?,
        };
        i32::try_from(id).ok()
    }
}

/// Where Kafka clients reach a broker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KafkaEndpoint {
    /// A host name or an IP address, without brackets. Only clients resolve it, so it need not resolve on the broker's
    /// host.
    pub host: Box<str>,
    /// Port of the broker's first node.
    pub port: u16,
    pub layout: NodeLayout,
}

impl KafkaEndpoint {
    /// Port of the node that hosts this shard. Returns `None` if it would exceed the highest port number.
    fn port_of(&self, shard: ShardId) -> Option<u16> {
        match self.layout {
            NodeLayout::Brokers => Some(self.port),
            NodeLayout::Shards => self.port.checked_add(shard.0),
        }
    }

    /// Checks that each node of a broker with this many shards gets an id and a port.
    ///
    /// # Errors
    /// A message for the operator.
    pub fn check(&self, broker: BrokerId, shards: u16) -> Result<(), String> {
        let last = ShardId(shards.saturating_sub(1));
        if !(1..=HOST_BYTES_MAX).contains(&self.host.len()) {
            return Err(format!(
                "The host for Kafka clients must have 1 to {HOST_BYTES_MAX} bytes: set `kafka.advertise`."
            ));
        }
        if self.port == 0 || self.port_of(last).is_none() {
            return Err(format!(
                "Port {} leaves no port for each Kafka node of this broker: choose another in `kafka.advertise`.",
                self.port
            ));
        }
        if self.layout.node_id(broker, last).is_none() {
            return Err(format!(
                "Broker {broker} with {shards} shards has no valid Kafka node ids. An id is below \
                 2^31, and with `kafka.nodes = \"shards\"` it is broker x {NODE_IDS_PER_BROKER} + \
                 shard: use a lower number, or fewer shards."
            ));
        }
        Ok(())
    }

    pub(crate) fn write(endpoint: Option<&Self>, writer: &mut Writer) {
        let Some(endpoint) = endpoint else { return writer.u8(0) };
        writer.u8(match endpoint.layout {
            NodeLayout::Brokers => 1,
            NodeLayout::Shards => 2,
        });
        writer.text(&endpoint.host);
        writer.u16(endpoint.port);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Option<Self>, DecodeError> {
        let layout = match reader.u8()? {
            0 => return Ok(None),
            1 => NodeLayout::Brokers,
            2 => NodeLayout::Shards,
            _ => return Err(DecodeError),
        };
        Ok(Some(Self { host: reader.text()?.into(), port: reader.u16()?, layout }))
    }
}

/// A broker or a shard, as Kafka clients address it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Node<'a> {
    pub id: i32,
    pub broker: BrokerId,
    pub host: &'a str,
    pub port: u16,
    pub rack: Option<&'a str>,
}

impl<'a> Node<'a> {
    /// The node that hosts this shard. Returns `None` if the broker has no Kafka listener.
    fn of_shard(broker: &'a BrokerRecord, shard: ShardId) -> Option<Self> {
        let endpoint = broker.kafka.as_ref()?;
        Some(Self {
            id: endpoint.layout.node_id(broker.id, shard)?,
            broker: broker.id,
            host: &endpoint.host,
            port: endpoint.port_of(shard)?,
            rack: Some(&*broker.rack).filter(|rack| !rack.is_empty()),
        })
    }

    fn all_of(broker: &'a BrokerRecord) -> impl Iterator<Item = Self> {
        let count = broker.kafka.as_ref().map_or(0, |kafka| kafka.layout.node_count(broker.shards));
        (0..count).filter_map(|shard| Self::of_shard(broker, ShardId(shard)))
    }
}

impl View {
    /// The nodes of all brokers, dead ones included, by broker and shard.
    pub fn nodes(&self) -> impl Iterator<Item = Node<'_>> {
        self.brokers_or_single().flat_map(Node::all_of)
    }

    /// The address that a broker advertises on a listener. If the broker has several nodes, the address includes a
    /// range of ports. Returns `None` if the broker has no node.
    pub fn kafka_addresses(&self, broker: BrokerId, listener: ListenerName) -> Option<String> {
        let nodes = self.nodes().filter(|node| node.broker == broker);
        let mut nodes = nodes.map(|node| self.node_through(node, listener));
        let Node { host, port, .. } = nodes.next()?;
        let first =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        Some(match nodes.last() {
            Some(last) => format!("{first}-{}", last.port),
            None => first,
        })
    }

    /// This broker's node for the given shard.
    pub fn own_node(&self, shard: ShardId) -> Option<Node<'_>> {
        Node::of_shard(self.broker_or_single(self.me())?, shard)
    }

    /// The node that hosts, or would host, this lane's replica on this broker.
    pub fn replica_node(&self, lane: LaneId, broker: BrokerId) -> Option<Node<'_>> {
        let broker = self.broker_or_single(broker)?;
        Node::of_shard(broker, self.lane_shard(lane, broker.layout()))
    }

    /// The node of the lane's leader. Returns `None` while the lane has no leader, or if the leader has no Kafka
    /// listener.
    pub fn leader_node(&self, lane: LaneId) -> Option<Node<'_>> {
        self.replica_node(lane, self.lane(lane)?.leader_id()?)
    }

    /// Finds the partition's first follower in this rack, and returns its node. Returns `None` if the leader is in this
    /// rack, or if the rack has no replica.
    ///
    /// Only the followers listed in the Metadata response count. The Java consumer ignores any other follower, and
    /// keeps asking the leader forever.
    pub fn follower_node_in_rack(&self, partition: PartitionId, rack: &str) -> Option<Node<'_>> {
        let topic = self.state().topic_of(partition)?;
        let lane = topic.assignment(partition)?.lane;
        let is_in_rack = |node: &Node<'_>| node.rack == Some(rack);
        let leader = self.leader_node(lane).filter(|leader| !is_in_rack(leader))?;

        let replicas = self.lane(lane)?.replicas.iter();
        let followers = replicas.filter(|replica| replica.broker != leader.broker);
        followers
            .filter_map(|replica| self.replica_node(lane, replica.broker))
            .take(topic.configs.listed_replicas_max() - 1)
            .find(is_in_rack)
    }

    /// A partition's leader epoch, in Kafka's terms.
    ///
    /// On a standalone broker, the epochs in the metadata never change, while the epochs in the batches increase with
    /// each startup. A client may remember the epochs of batches and ignore metadata that has a lower epoch, so a
    /// standalone broker reports [`NO_LEADER_EPOCH`]. A cluster must not do the same for a single-replica lane, because
    /// franz-go would keep using that lane's former leader forever.
    pub fn kafka_leader_epoch(&self, assignment: LaneAssignment) -> i32 {
        let has_epochs = self.single_broker().is_none();
        let lane = self.lane(assignment.lane).filter(|_| has_epochs);
        lane.and_then(|lane| assignment.kafka_epoch(lane.epoch)).unwrap_or(NO_LEADER_EPOCH)
    }

    pub fn broker_or_single(&self, id: BrokerId) -> Option<&BrokerRecord> {
        self.single_broker().filter(|single| single.id == id).or_else(|| self.broker(id))
    }
}

#[cfg(test)]
mod tests {
    use corelog_protocol::ids::{Epoch, Position};

    use super::*;
    use crate::boot::boot_command;
    use crate::{Command, State};

    fn broker(id: u32, shards: u16, layout: NodeLayout) -> BrokerRecord {
        let kafka = KafkaEndpoint { host: format!("host{id}").into(), port: 9000, layout };
        BrokerRecord { kafka: Some(kafka), ..BrokerRecord::for_test(BrokerId(id), shards) }
    }

    fn places(view: &View) -> Vec<(i32, &str, u16)> {
        view.nodes().map(|node| (node.id, node.host, node.port)).collect()
    }

    #[test]
    fn each_broker_is_shown_in_its_own_layout_and_with_its_own_shard_count() {
        let brokers = [
            broker(1, 2, NodeLayout::Brokers),
            broker(2, 3, NodeLayout::Shards),
            BrokerRecord::for_test(BrokerId(3), 1),
        ];
        let mut state = State::default();
        for record in brokers.clone() {
            state.apply(&Command::BrokerRegister { record });
        }
        state.apply(&boot_command(&brokers.each_ref(), 1, 3));
        let (lane, epoch) = (LaneId(5), Epoch(2));
        state.apply(&Command::LaneFence { lane, epoch });
        let moved = LaneAssignment { lane, epoch_base: 20 };
        let fenced = View::new(BrokerId(2), state.clone(), 0, vec![]);
        assert_eq!((fenced.leader_node(lane), fenced.kafka_leader_epoch(moved)), (None, 22));

        let position = Position::default();
        state.apply(&Command::LaneLeader { lane, epoch, broker: BrokerId(2), position });
        let view = View::new(BrokerId(2), state, 0, vec![]);
        assert_eq!(
            places(&view),
            [
                (1, "host1", 9000),
                (2000, "host2", 9000),
                (2001, "host2", 9001),
                (2002, "host2", 9002)
            ]
        );
        let replica = |broker| view.replica_node(lane, BrokerId(broker)).map(|node| node.id);
        assert_eq!([1, 2, 3].map(replica), [Some(1), Some(2001), None]);
        assert_eq!(view.leader_node(lane).map(|node| node.id), Some(2001));
        assert_eq!(view.own_node(ShardId(2)).map(|node| node.id), Some(2002));
    }

    #[test]
    fn single_broker_is_a_node_without_a_registration_and_reports_no_epoch() {
        let own = broker(1, 2, NodeLayout::Shards);
        let mut state = State::default();
        state.apply(&boot_command(&[&own], 1, 1));
        let view = View::new(own.id, state, 0, vec![]).with_single_broker(own);
        assert_eq!(places(&view), [(1000, "host1", 9000), (1001, "host1", 9001)]);
        assert_eq!(view.leader_node(LaneId(2)).map(|node| node.id), Some(1001));
        assert_eq!(
            view.kafka_leader_epoch(LaneAssignment { lane: LaneId(2), epoch_base: 20 }),
            NO_LEADER_EPOCH
        );
    }

    #[test]
    fn ids_and_ports_that_would_collide_or_overflow_are_refused() {
        let is_valid = |layout, broker, shards, port| {
            KafkaEndpoint { host: "a".into(), port, layout }.check(BrokerId(broker), shards).is_ok()
        };
        assert!(is_valid(NodeLayout::Shards, 2_147_482, 1000, 64_536));
        assert!(!is_valid(NodeLayout::Shards, 2_147_483, 1000, 9092));
        assert!(!is_valid(NodeLayout::Shards, 1, 1001, 9092));
        assert!(!is_valid(NodeLayout::Shards, 1, 1000, 64_537));
        assert!(is_valid(NodeLayout::Brokers, (1 << 31) - 1, 1024, 65_535));
        assert!(!is_valid(NodeLayout::Brokers, 1 << 31, 1, 9092));
        assert!(!is_valid(NodeLayout::Brokers, 1, 1, 0));
    }
}
