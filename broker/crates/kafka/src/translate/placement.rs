//! Node liveness and partition placement, for the requests that describe the cluster.
//!
//! Everything comes from a view that a quorum has just confirmed, because clients treat "unknown topic" as final and a
//! topic list as complete.

use std::borrow::Cow;
use std::sync::Arc;

use corelog_api::refusal::{MAJORITY_DOWN, NOT_CAUGHT_UP};
use corelog_api::{AdminRequest, LiveView, Refusal, Reply};
use corelog_base::io::time::Nanos;
use corelog_controller::nodes::Node;
use corelog_controller::topic::{is_internal_name, is_valid_name};
use corelog_controller::{LaneAssignment, LaneRecord, Topic};
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{Epoch, ShardId};

use crate::codec::Uuid;
use crate::{Broker, ClientFamily, KafkaError, ids};

/// The node id that stands for no node.
pub(super) const NO_NODE: i32 = -1;

/// How long a librdkafka request waits for a quorum. This is well below librdkafka's response timeout of 60 s.
const OUTAGE_WAIT_MAX: Nanos = Nanos::from_secs(20);
const OUTAGE_POLL_INTERVAL: Nanos = Nanos::from_millis(200);

/// The nodes that host one lane's partitions.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Placement {
    /// The leader's node. It is [`NO_NODE`] during an election, or if the leader is dead.
    pub leader: i32,
    pub leader_epoch: i32,
    /// The replicas' nodes, with the preferred leader first.
    pub replicas: Vec<i32>,
    pub in_sync: Vec<i32>,
    /// The replicas on dead brokers.
    pub offline: Vec<i32>,
}

impl Placement {
    /// The lane's placement as listed for one of its partitions.
    fn of_partition(&self, assignment: LaneAssignment, factor: usize) -> Cow<'_, Self> {
        let mut placement = self.limited_to(factor);
        if let (1.., Ok(epoch)) = (assignment.epoch_base, u64::try_from(self.leader_epoch)) {
            placement.to_mut().leader_epoch =
                assignment.kafka_epoch(Epoch(epoch)).unwrap_or(i32::MAX);
        }
        placement
    }

    /// The placement as listed for a topic with this replication factor.
    ///
    /// The leader is always listed. In-sync replicas have the next priority, so that a fully replicated topic does not
    /// look under-replicated.
    fn limited_to(&self, factor: usize) -> Cow<'_, Self> {
        if self.replicas.len() <= factor {
            return Cow::Borrowed(self);
        }
        let mut listed = self.replicas.clone();
        listed.sort_by_key(|node| (*node != self.leader, !self.in_sync.contains(node)));
        listed.truncate(factor);

        let mut limited = self.clone();
        for nodes in [&mut limited.replicas, &mut limited.in_sync, &mut limited.offline] {
            nodes.retain(|node| listed.contains(node));
        }
        Cow::Owned(limited)
    }
}

/// A snapshot of the cluster, limited to what the client is allowed to describe.
pub(super) struct Cluster {
    broker: Broker,
    live: LiveView,
    /// The placement of each lane, starting with lane 1. Many partitions share a lane, so each placement is computed
    /// only once.
    placements: Vec<Placement>,
}

impl Cluster {
    /// Gets a confirmed view of the cluster from shard 0. If this broker is out of date, closes the connection so that
    /// the client asks another broker.
    pub async fn confirmed(broker: &Broker) -> Self {
        let live = match live_view(broker).await {
            Ok(live) => live,
            Err(refusal) => broker.disconnect(refusal.message).await,
        };

        let lanes = live.view.state().lanes().iter();
        let placements = lanes.map(|lane| place(&live, lane, broker.client_family())).collect();
        Self { broker: broker.clone(), live, placements }
    }

    pub fn live(&self) -> &LiveView {
        &self.live
    }

    /// Whether both snapshots of the cluster produce the same description for every topic.
    pub fn has_same_partitions(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.live.view, &other.live.view) && self.placements == other.placements
    }

    pub fn name(&self) -> String {
        ids::cluster_name(self.broker.cluster())
    }

    /// The node that clients should send admin requests to. On any broker, shard 0 forwards these requests to the
    /// controller. It responds once its own disk has the change, so a slow broker sends its clients elsewhere.
    pub fn controller(&self) -> i32 {
        let own = self.live.view.own_node(ShardId(0));
        let is_fit =
            |node: &Node<'_>| self.is_live(node) && !self.live.unfit_brokers.contains(&node.broker);
        let fit = own.into_iter().chain(self.live.view.nodes()).find(is_fit);
        fit.or(own).map_or(NO_NODE, |node| node.id)
    }

    /// All nodes, including dead ones, with their addresses for the client's listener.
    pub fn nodes(&self) -> impl Iterator<Item = Node<'_>> {
        let (view, listener) = (&self.live.view, self.broker.identity().listener);
        view.nodes().map(move |node| view.node_through(node, listener))
    }

    pub fn is_live(&self, node: &Node<'_>) -> bool {
        self.live.is_live(node.broker)
    }

    /// The topics that the client may see, sorted by name, starting at `first`.
    pub fn topics_from<'a>(&'a self, first: &'a str) -> impl Iterator<Item = &'a Topic> {
        let state = self.live.view.state();
        let topics = state.topic(first).into_iter().chain(state.topics_after(first));
        topics.map(|topic| &**topic).filter(|topic| self.is_listed(topic))
    }

    /// Whether the client sees this topic in a list of all topics.
    pub fn is_listed(&self, topic: &Topic) -> bool {
        let rights = self.broker.rights(&self.live.view);
        !is_internal_name(&topic.name) && rights.on_topic(Operation::Describe, &topic.name)
    }

    pub fn topic(&self, name: &str) -> Result<&Topic, KafkaError> {
        match self.broker.topic_by_name(&self.live.view, Operation::Describe, name) {
            Err(KafkaError::UNKNOWN_TOPIC_OR_PARTITION) if !is_valid_name(name) => {
                Err(KafkaError::INVALID_TOPIC_EXCEPTION)
            }
            found => found.map(|topic| &**topic),
        }
    }

    pub fn topic_by_uuid(&self, uuid: Uuid) -> Result<&Topic, KafkaError> {
        self.broker.topic_by_uuid(&self.live.view, Operation::Describe, uuid).map(|topic| &**topic)
    }

    pub fn uuid_of(&self, topic: &Topic) -> Uuid {
        ids::topic_uuid(self.broker.cluster(), topic)
    }

    /// The lane and the placement of one partition.
    pub fn partition(
        &self,
        topic: &Topic,
        index: i32,
    ) -> Option<(&LaneRecord, Cow<'_, Placement>)> {
        let assignment = *topic.assignments.get(usize::try_from(index).ok()?)?;
        let lane = self.live.view.lane(assignment.lane)?;
        let placement = self.placements.get((lane.id.0 as usize).checked_sub(1)?)?;
        Some((lane, placement.of_partition(assignment, topic.configs.listed_replicas_max())))
    }

    /// Index and placement of each partition of a topic.
    pub fn partitions<'a>(
        &'a self,
        topic: &'a Topic,
    ) -> impl Iterator<Item = (i32, Cow<'a, Placement>)> {
        let factor = topic.configs.listed_replicas_max();
        (0..).zip(&topic.assignments).filter_map(move |(index, assignment)| {
            let lane = (assignment.lane.0 as usize).checked_sub(1)?;
            Some((index, self.placements.get(lane)?.of_partition(*assignment, factor)))
        })
    }
}

/// Returns metadata that a quorum has just confirmed (I19).
///
/// If the broker is starting up or has no quorum, a request from librdkafka waits, because a rejection would close the
/// client's last connection. The client would then start over from its bootstrap brokers, and an open transaction could
/// hang.
pub(super) async fn live_view(broker: &Broker) -> Result<LiveView, Refusal> {
    let ask = async || match broker.call(AdminRequest::LiveView).await? {
        // This broker has not registered the client's listener yet. If it responded now, the client would replace its
        // bootstrap addresses with addresses that it cannot reach.
        Reply::LiveView(live) if live.view.awaits_own_listener(broker.identity().listener) => {
            Err(NOT_CAUGHT_UP)
        }
        Reply::LiveView(live) => Ok(live),
        reply => unreachable!("{reply:?} answers another request"),
    };
    let mut result = ask().await;

    let is_outage = matches!(result, Err(MAJORITY_DOWN | NOT_CAUGHT_UP));
    if is_outage && broker.client_family().is_librdkafka() {
        let deadline = broker.now().monotonic + OUTAGE_WAIT_MAX;
        while result.is_err() && broker.now().monotonic < deadline {
            broker.sleep(OUTAGE_POLL_INTERVAL).await;
            result = ask().await;
        }
    }
    result
}

fn place(live: &LiveView, lane: &LaneRecord, client: ClientFamily) -> Placement {
    let view = &live.view;
    let leader = live.live_leader_node(lane.id);
    let leader_epoch =
        match client.leader_epoch(view, LaneAssignment { lane: lane.id, epoch_base: 0 }) {
            // A lane's epoch increases before its new leader is chosen, but librdkafka 2.4 to 2.6 accepts a new leader only
            // together with a higher epoch. So report the previous epoch until there is a leader.
            epoch if leader.is_none() && epoch > 0 => epoch - 1,
            epoch => epoch,
        };

    let mut placement = Placement {
        leader: leader.map_or(NO_NODE, |node| node.id),
        leader_epoch,
        replicas: Vec::new(),
        in_sync: Vec::new(),
        offline: Vec::new(),
    };
    for replica in lane.replicas.iter() {
        let Some(node) = view.replica_node(lane.id, replica.broker) else { continue };
        placement.replicas.push(node.id);
        if live.is_in_sync(lane, node.broker) {
            placement.in_sync.push(node.id);
        } else if !live.is_live(node.broker) {
            placement.offline.push(node.id);
        }
    }
    placement
}
