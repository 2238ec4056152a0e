//! AlterPartitionReassignments and ListPartitionReassignments.
//!
//! A reassignment never changes a partition's lane, so it copies no records. It can do two things:
//!
//! | the new assignment has | effect |
//! | --- | --- |
//! | a different first broker | that broker becomes the preferred leader of the whole lane |
//! | a different number of nodes, in all partitions of a topic | the topic gets that replication factor |
//!
//! The list shows the lanes whose replicas `corelog cluster` is moving.

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::AdminRequest;
use corelog_controller::{LaneRecord, LaneReplica, Topic};
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{ConfigChange, KAFKA_FACTOR_CONFIG, TopicAlter, TopicChanges};

use super::assignments::{Assigner, has_brokers, invalid_assignment};
use super::changes::{Failure, error_of, make_changes};
use super::elections::{RESULT_BYTES, partition_result, transfer_leaders};
use super::placement::Cluster;
use super::repeats::Repeats;
use crate::message::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsRequestPartition as Wanted,
    AlterPartitionReassignmentsResponse, ListPartitionReassignmentsRequest,
    ListPartitionReassignmentsResponse, ListPartitionReassignmentsResponsePartition as Ongoing,
    ListPartitionReassignmentsResponseTopic, PartitionResults,
};
use crate::{Broker, KafkaError};

/// A new assignment in which every broker holds a replica of the partition's lane.
#[derive(Clone, Copy)]
struct Target {
    lane: LaneId,
    leader: BrokerId,
    changes_leader: bool,
    factor: usize,
    changes_factor: bool,
}

/// The requested partitions of one topic, by index. Each stage may reject more of them.
struct TopicPlan {
    name: String,
    targets: Vec<(i32, Result<Target, Failure>)>,
}

impl TopicPlan {
    fn accepted(&self) -> impl Iterator<Item = (i32, Target)> {
        self.targets.iter().filter_map(|(index, target)| Some((*index, *target.as_ref().ok()?)))
    }

    fn refuse(&mut self, failure_of: impl Fn(Target) -> Option<Failure>) {
        for (_, result) in &mut self.targets {
            if let Some(failure) = result.as_ref().ok().copied().and_then(&failure_of) {
                *result = Err(failure);
            }
        }
    }

    /// Returns the new replication factor if the request assigns it to all partitions of the topic. Otherwise rejects
    /// the change.
    fn check_factor(&mut self, cluster: &Cluster, may_change: bool) -> Option<usize> {
        let (_, first) = self.accepted().find(|(_, target)| target.changes_factor)?;
        let alike = self.accepted().filter(|(_, target)| target.factor == first.factor);
        let indexes: BTreeSet<i32> = alike.map(|(index, _)| index).collect();
        let is_whole_topic = indexes.len() == self.targets.len()
            && cluster
                .topic(&self.name)
                .is_ok_and(|topic| topic.assignments.len() == indexes.len());

        let message = match (may_change, is_whole_topic) {
            (true, true) => return Some(first.factor),
            (true, false) => {
                "a topic has one replication factor: change all its partitions at once"
            }
            (false, _) => "the request forbids a change of the replication factor",
        };
        let failure = Failure::new(KafkaError::INVALID_REPLICATION_FACTOR, message);
        self.refuse(|target| target.changes_factor.then(|| failure.clone()));
        None
    }
}

pub(super) async fn alter_reassignments(
    broker: &Broker,
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let may_change_factor = request.allow_replication_factor_change;
    let mut response = AlterPartitionReassignmentsResponse {
        allow_replication_factor_change: may_change_factor,
        ..Default::default()
    };
    if let Err(denial) = broker.require_cluster(Operation::Alter) {
        (response.error_code, response.error_message) = error_of::<()>(Err(denial.into()));
        return response;
    }
    let count: usize = request.topics.iter().map(|topic| topic.partitions.len()).sum();
    broker.reserve(count * RESULT_BYTES).await;

    let cluster = Cluster::confirmed(broker).await;
    let assigner = Assigner::new(&cluster.live().view);
    let mut plans = Vec::new();
    for topic in request.topics {
        let target = |wanted: &Wanted| {
            (wanted.partition_index, target_of(&cluster, &assigner, &topic.name, wanted))
        };
        let targets = topic.partitions.iter().map(target).collect();
        let mut plan = TopicPlan { name: topic.name, targets };
        plan.check_factor(&cluster, may_change_factor);
        plans.push(plan);
    }

    change_leaders(broker, &mut plans).await;
    change_factors(broker, &cluster, &mut plans).await;

    for TopicPlan { name, targets } in plans {
        let partitions = targets.into_iter().map(|(index, target)| partition_result(index, target));
        response.responses.push(PartitionResults { name, partitions: partitions.collect() });
    }
    response
}

fn target_of(
    cluster: &Cluster,
    assigner: &Assigner<'_>,
    name: &str,
    wanted: &Wanted,
) -> Result<Target, Failure> {
    let topic = cluster.topic(name).map_err(Failure::of_lookup)?;
    let (lane, listed) =
        cluster.partition(topic, wanted.partition_index).ok_or_else(Failure::unknown_partition)?;
    let Some(nodes) = &wanted.replicas else {
        return Err(match listed_target(topic, lane) {
            Some(_) => Failure::invalid_request(
                "the partition moves with its lane, and only `corelog cluster` can cancel that",
            ),
            None => Failure::new(KafkaError::NO_REASSIGNMENT_IN_PROGRESS, "no replica is moving"),
        });
    };

    let brokers = assigner.brokers_of(nodes)?;
    let Some(&leader) = brokers.first().filter(|_| has_brokers(lane, &brokers)) else {
        let present: Vec<u32> = lane.replicas.iter().map(|replica| replica.broker.0).collect();
        return Err(invalid_assignment(format!(
            "the partition shares lane {} with others, and that lane is on the brokers {present:?}: \
             `corelog cluster` moves whole lanes",
            lane.id
        )));
    };

    // Kafka's `--verify` compares the lists, so it would wait forever for an order that the lane cannot take.
    let followers =
        lane.replicas.iter().map(|replica| replica.broker).filter(|broker| *broker != leader);
    let possible: Vec<_> = std::iter::once(leader).chain(followers).take(brokers.len()).collect();
    if brokers != possible {
        let possible: Vec<u32> = possible.iter().map(|broker| broker.0).collect();
        return Err(invalid_assignment(format!(
            "only the first broker can be chosen, and the others keep their order in lane {}: ask for the brokers \
             {possible:?}",
            lane.id
        )));
    }

    let listed_first = listed.replicas.first().and_then(|&node| assigner.broker_of(node));
    Ok(Target {
        lane: lane.id,
        leader,
        changes_leader: listed_first != Some(leader),
        factor: nodes.len(),
        changes_factor: nodes.len() != listed.replicas.len(),
    })
}

/// Transfers the leadership of a lane if the request names the same new leader for all of the lane's partitions that it
/// lists.
async fn change_leaders(broker: &Broker, plans: &mut [TopicPlan]) {
    let mut wishes: BTreeMap<LaneId, BTreeSet<BrokerId>> = BTreeMap::new();
    for (_, target) in plans.iter().flat_map(TopicPlan::accepted) {
        wishes.entry(target.lane).or_default().insert(target.leader);
    }

    let mut leaders = BTreeMap::new();
    for plan in plans.iter_mut() {
        plan.refuse(|Target { lane, changes_leader, .. }| {
            let is_disputed = wishes.get(&lane).is_some_and(|brokers| brokers.len() > 1);
            (changes_leader && is_disputed).then(|| {
                invalid_assignment(format!(
                    "the partitions of lane {lane} have one leader, but the request asks for several: \
                     `corelog topic describe` shows the lanes"
                ))
            })
        });
        let moves = plan.accepted().filter(|(_, target)| target.changes_leader);
        leaders.extend(moves.map(|(_, target)| (target.lane, target.leader)));
    }

    let failures = transfer_leaders(broker, leaders, KafkaError::INVALID_REPLICA_ASSIGNMENT).await;
    for plan in plans {
        plan.refuse(|target| failures.get(&target.lane).filter(|_| target.changes_leader).cloned());
    }
}

async fn change_factors(broker: &Broker, cluster: &Cluster, plans: &mut [TopicPlan]) {
    let mut changed = Vec::new();
    let mut requests = Vec::new();
    for plan in plans {
        // A partition whose leader could not be changed may have been removed from the plan since the first check.
        let Some(factor) = plan.check_factor(cluster, true) else { continue };
        requests.push(Ok(AdminRequest::call(TopicAlter {
            name: plan.name.clone(),
            changes: TopicChanges::default(),
            configs: vec![ConfigChange::set(KAFKA_FACTOR_CONFIG, &factor.to_string())],
            timeout_ms: 0,
        })));
        changed.push(plan);
    }

    let results = make_changes(broker, requests.into_iter()).await;
    for (plan, result) in changed.into_iter().zip(results) {
        plan.refuse(|_| result.clone().err());
    }
}

pub(super) async fn list_reassignments(
    broker: &Broker,
    request: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    let mut response = ListPartitionReassignmentsResponse::default();
    if let Err(denial) = broker.require_cluster(Operation::Describe) {
        (response.error_code, response.error_message) = error_of::<()>(Err(denial.into()));
        return response;
    }

    let cluster = Cluster::confirmed(broker).await;
    if cluster.live().view.state().lanes().iter().all(|lane| lane.target_replicas.is_none()) {
        return response;
    }
    broker.take_turn().await;

    let wanted: Vec<(&Topic, Option<&[i32]>)> = match &request.topics {
        None => cluster.topics_from("").map(|topic| (topic, None)).collect(),
        Some(named) => named
            .iter()
            .filter_map(|named| {
                Some((cluster.topic(&named.name).ok()?, Some(&named.partition_indexes[..])))
            })
            .collect(),
    };
    let mut repeats = Repeats::new();
    for (topic, indexes) in wanted {
        let is_moving = |index: &i32| moving_lane(&cluster, topic, *index).is_some();
        let moving: Vec<i32> = match indexes {
            None => (0..topic.settings.partitions.cast_signed()).filter(is_moving).collect(),
            Some(indexes) => {
                let named = indexes.iter().copied().filter(is_moving);
                named.filter(|index| repeats.admit((topic.id, *index))).collect()
            }
        };

        if !moving.is_empty() {
            broker.reserve(moving.len() * RESULT_BYTES).await;
            let ongoing = |index| ongoing_of(&cluster, topic, index);
            let partitions = moving.into_iter().filter_map(ongoing).collect();
            let name = topic.name.to_string();
            response.topics.push(ListPartitionReassignmentsResponseTopic { name, partitions });
        }
    }
    response
}

/// The replicas that the lane is moving to. Returns `None` if the lane is not moving, or if the topic's replication
/// factor is too low to list all replicas involved in the move.
fn listed_target<'a>(topic: &Topic, lane: &'a LaneRecord) -> Option<&'a [LaneReplica]> {
    let target = lane.target_replicas.as_deref()?;
    (target.len().max(lane.replicas.len()) <= topic.configs.listed_replicas_max()).then_some(target)
}

/// Returns the partition's lane, if ListPartitionReassignments shows that lane's move.
fn moving_lane<'a>(cluster: &'a Cluster, topic: &Topic, index: i32) -> Option<&'a LaneRecord> {
    let assignment = topic.assignments.get(usize::try_from(index).ok()?)?;
    let lane = cluster.live().view.lane(assignment.lane)?;
    listed_target(topic, lane).map(|_| lane)
}

fn ongoing_of(cluster: &Cluster, topic: &Topic, partition_index: i32) -> Option<Ongoing> {
    let view = &cluster.live().view;
    let lane = moving_lane(cluster, topic, partition_index)?;
    let nodes_of = |replicas: &[LaneReplica]| -> Vec<i32> {
        let nodes =
            replicas.iter().filter_map(|replica| view.replica_node(lane.id, replica.broker));
        nodes.map(|node| node.id).collect()
    };
    let target = nodes_of(listed_target(topic, lane)?);
    let present = nodes_of(&lane.replicas);

    let without = |nodes: &[i32], others: &[i32]| -> Vec<i32> {
        nodes.iter().copied().filter(|node| !others.contains(node)).collect()
    };
    let adding_replicas = without(&target, &present);
    let removing_replicas = without(&present, &target);
    let replicas = [target, removing_replicas.clone()].concat();
    Some(Ongoing { partition_index, replicas, adding_replicas, removing_replicas })
}
