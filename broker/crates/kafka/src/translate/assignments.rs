//! Replica assignments: a client's list of nodes for each partition, with the requested leader first.
//!
//! A partition's replicas are those of its lane, so an assignment can only choose among the existing lanes.

use std::collections::BTreeMap;

use corelog_controller::{LaneAssignment, LaneRecord, REPLICAS_MAX, View};
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::pool::{LanePurpose, PoolName};

use super::changes::{Failure, repeated};
use crate::{Broker, KafkaError};

/// Number of lanes and partitions that a request visits before it yields.
const SLICE_VISITS: usize = 2_048;

/// Checks the assignments of one request, and chooses lanes for new partitions.
pub(super) struct Assigner<'a> {
    brokers_by_node: BTreeMap<i32, BrokerId>,
    /// The lanes with a replica on each broker.
    lanes_by_broker: BTreeMap<BrokerId, Vec<Candidate<'a>>>,
    /// Partition count per lane, including the partitions placed by this request.
    partition_counts: BTreeMap<LaneId, u32>,
    /// Lanes and partitions visited since the last yield, across all topics in the request.
    visit_count: usize,
}

struct Candidate<'a> {
    lane: &'a LaneRecord,
    /// The replicas' nodes, with the preferred leader first.
    nodes: Vec<i32>,
}

impl<'a> Assigner<'a> {
    pub fn new(view: &'a View) -> Self {
        let mut lanes_by_broker: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut partition_counts = BTreeMap::new();
        for lane in view.state().lanes() {
            let replicas = lane.replicas.iter();
            let nodes = replicas.filter_map(|replica| view.replica_node(lane.id, replica.broker));
            let nodes: Vec<i32> = nodes.map(|node| node.id).collect();
            for replica in lane.replicas.iter() {
                let candidate = Candidate { lane, nodes: nodes.clone() };
                lanes_by_broker.entry(replica.broker).or_default().push(candidate);
            }
            partition_counts.insert(lane.id, view.state().partition_count_of(lane.id));
        }

        let brokers_by_node = view.nodes().map(|node| (node.id, node.broker)).collect();
        Self { brokers_by_node, lanes_by_broker, partition_counts, visit_count: 0 }
    }

    pub fn broker_of(&self, node: i32) -> Option<BrokerId> {
        self.brokers_by_node.get(&node).copied()
    }

    /// Validates an assignment and returns the broker of each node. The result is never empty.
    pub fn brokers_of(&self, nodes: &[i32]) -> Result<Vec<BrokerId>, Failure> {
        if !(1..=REPLICAS_MAX).contains(&nodes.len()) {
            return Err(invalid_assignment(format!("an assignment has 1 to {REPLICAS_MAX} nodes")));
        }
        if let Some(node) = repeated(nodes).first() {
            return Err(invalid_assignment(format!("the assignment names node {node} twice")));
        }
        let unknown = |node| invalid_assignment(format!("the cluster has no node {node}"));
        nodes.iter().map(|&node| self.broker_of(node).ok_or_else(|| unknown(node))).collect()
    }

    /// Chooses a lane for each new partition of a topic. `existing` holds the lanes of its current partitions.
    ///
    /// For each assignment, this function ranks all lanes of a broker, so a small request can cause a lot of work. The
    /// work is therefore time-sliced.
    pub async fn choose_lanes(
        &mut self,
        broker: &Broker,
        pool: Option<PoolName>,
        existing: &[LaneAssignment],
        factor: usize,
        assignments: &[&[i32]],
    ) -> Result<Vec<LaneId>, Failure> {
        let mut of_topic: BTreeMap<LaneId, u32> = BTreeMap::new();
        for assignment in existing {
            *of_topic.entry(assignment.lane).or_default() += 1;
        }
        self.visit_count += existing.len();

        let mut chosen = Vec::new();
        for nodes in assignments {
            if self.visit_count >= SLICE_VISITS {
                self.visit_count = 0;
                broker.take_turn().await;
            }

            let lane = self.best_lane(pool, &of_topic, factor, nodes)?;
            *of_topic.entry(lane).or_default() += 1;
            *self.partition_counts.entry(lane).or_default() += 1;
            chosen.push(lane);
        }
        Ok(chosen)
    }

    /// Chooses a lane for one partition. Prefers a lane led by the requested leader, then a lane whose reported replica
    /// list matches the assignment, and then the lane with the fewest partitions.
    fn best_lane(
        &mut self,
        pool: Option<PoolName>,
        of_topic: &BTreeMap<LaneId, u32>,
        factor: usize,
        nodes: &[i32],
    ) -> Result<LaneId, Failure> {
        let brokers = self.brokers_of(nodes)?;
        if nodes.len() != factor {
            let message = format!("each partition of the topic must have {factor} replicas");
            return Err(invalid_assignment(message));
        }

        let of_leader = brokers.first().and_then(|leader| self.lanes_by_broker.get(leader));
        self.visit_count += 1 + of_leader.map_or(0, Vec::len);

        let rank = |candidate: &&Candidate<'_>| {
            let id = candidate.lane.id;
            (
                Some(&candidate.lane.preferred_leader()) != brokers.first(),
                candidate.nodes.first() != nodes.first(),
                !candidate.nodes.starts_with(nodes),
                of_topic.get(&id).copied(),
                self.partition_counts.get(&id).copied(),
            )
        };
        let candidates = of_leader
            .into_iter()
            .flatten()
            .filter(|other| other.lane.class.purpose == LanePurpose::of_topic(pool));
        let best = candidates.filter(|other| has_brokers(other.lane, &brokers)).min_by_key(rank);
        best.map(|candidate| candidate.lane.id).ok_or_else(|| {
            let of_pool = pool.map(|pool| format!(" of the pool {pool:?}")).unwrap_or_default();
invalid_assignment(format!(
"no lane{of_pool} has replicas on the nodes {nodes:?}: partitions share lanes, which \
                 `corelog cluster status --all` lists"
            ))
        })
    }
}

/// Whether the lane has a replica on each of these brokers, and has at least as many replicas as `brokers` has entries.
pub(super) fn has_brokers(lane: &LaneRecord, brokers: &[BrokerId]) -> bool {
    brokers.len() <= lane.replicas.len()
        && brokers.iter().all(|broker| lane.replica(*broker).is_some())
}

pub(super) fn invalid_assignment(message: impl Into<String>) -> Failure {
    Failure::new(KafkaError::INVALID_REPLICA_ASSIGNMENT, message)
}
