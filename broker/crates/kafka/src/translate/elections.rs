//! ElectLeaders. Leadership is per lane, so an election for one partition changes the leader of all partitions in its
//! lane.

use std::collections::BTreeMap;

use corelog_api::{AdminRequest, Reply};
use corelog_base::io::time::Nanos;
use corelog_controller::Topic;
use corelog_protocol::access;
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{AdminAnswer, Operate, OperateReply, Operation};

use super::changes::{Failure, call_controller, error_of};
use super::placement::{Cluster, NO_NODE, Placement};
use crate::message::{
    ElectLeadersRequest, ElectLeadersResponse, NamedPartitions, PartitionResult, PartitionResults,
};
use crate::{Broker, KafkaError};

const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;

/// Estimated memory of one partition's result and error message, counting both the decoded and encoded forms.
pub(super) const RESULT_BYTES: usize = 512;

/// How many times to poll for the completion of a leadership transfer before giving up, which takes 5 s in total. A
/// transfer takes a few fsyncs.
const POLLS_MAX: usize = 250;
const POLL_DELAY: Nanos = Nanos::from_millis(20);

pub(super) async fn elect_leaders(
    broker: &Broker,
    request: ElectLeadersRequest,
) -> ElectLeadersResponse {
    let ElectLeadersRequest { election_type, topic_partitions: named, .. } = request;
    let checked = match broker.require_cluster(access::Operation::Alter) {
        Err(denial) => Err(denial.into()),
        Ok(()) if matches!(election_type, PREFERRED | UNCLEAN) => Ok(()),
        Ok(()) => Err(Failure::invalid_request("unknown type of election")),
    };
    if let Err(failure) = checked {
        let topics = named.unwrap_or_default();
        reserve_results(broker, &topics).await;
        return ElectLeadersResponse {
            error_code: failure.code,
            replica_election_results: results_of(topics, |_, _| Err(failure.clone())),
            ..Default::default()
        };
    }

    let cluster = Cluster::confirmed(broker).await;
    let topics = match named {
        Some(topics) => topics,
        None => {
            broker.take_turn().await;
            let due = cluster.topics_from("").map(|topic| due_of(&cluster, topic, election_type));
            due.collect()
        }
    };
    reserve_results(broker, &topics).await;

    let election = |name: &str, index| election_of(&cluster, name, index, election_type);
    let mut leaders = BTreeMap::new();
    for topic in &topics {
        let indexes = topic.partition_indexes.iter();
        leaders.extend(indexes.filter_map(|&index| election(&topic.name, index).ok()));
    }
    let code = KafkaError::PREFERRED_LEADER_NOT_AVAILABLE;
    let failures = transfer_leaders(broker, leaders, code).await;

    let replica_election_results = results_of(topics, |name, index| {
        let (lane, _) = election(name, index)?;
        failures.get(&lane).cloned().map_or(Ok(()), Err)
    });
    ElectLeadersResponse { replica_election_results, ..Default::default() }
}

fn needs_election(placement: &Placement, election_type: i8) -> bool {
    match election_type {
        PREFERRED => placement.replicas.first() != Some(&placement.leader),
        _ => placement.leader == NO_NODE,
    }
}

/// The partitions of a topic that need an election.
fn due_of(cluster: &Cluster, topic: &Topic, election_type: i8) -> NamedPartitions {
    let partitions = cluster.partitions(topic);
    let due = partitions.filter(|(_, placement)| needs_election(placement, election_type));
    NamedPartitions {
        name: topic.name.to_string(),
        partition_indexes: due.map(|(index, _)| index).collect(),
    }
}

/// Returns the lane of a partition, and the broker that should lead it.
fn election_of(
    cluster: &Cluster,
    name: &str,
    index: i32,
    election_type: i8,
) -> Result<(LaneId, BrokerId), Failure> {
    let topic = cluster.topic(name).map_err(Failure::of_lookup)?;
    let (lane, placement) =
        cluster.partition(topic, index).ok_or_else(Failure::unknown_partition)?;
    if !needs_election(&placement, election_type) {
        return Err(Failure::new(
            KafkaError::ELECTION_NOT_NEEDED,
            "the partition already has its leader",
        ));
    }
    if election_type == UNCLEAN {
        return Err(Failure::new(
            KafkaError::ELIGIBLE_LEADERS_NOT_AVAILABLE,
            "only a replica with all committed records is elected: start a majority of the lane's brokers",
        ));
    }
    Ok((lane.id, lane.preferred_leader()))
}

/// Makes each given broker the preferred leader of its lane, and waits for the broker to take over. Returns the lanes
/// whose transfer failed.
pub(super) async fn transfer_leaders(
    broker: &Broker,
    mut leaders: BTreeMap<LaneId, BrokerId>,
    code: KafkaError,
) -> BTreeMap<LaneId, Failure> {
    let transfer = |(&lane, &to)| {
        let operation = Operation::Transfer { lane, to };
        Ok(AdminRequest::call(Operate { operation, check_only: false, timeout_ms: 0 }))
    };
    let requests: Vec<_> = leaders.iter().map(transfer).collect();
    let replies = call_controller(broker, &requests).await;

    let mut failures = BTreeMap::new();
    for (&lane, reply) in leaders.keys().zip(replies) {
        match reply {
            Err(failure) => _ = failures.insert(lane, failure),
            Ok(Reply::Admin(answer))
                if let AdminAnswer::Operate(OperateReply { result: Err(failed) }) = *answer =>
            {
                failures.insert(lane, Failure::new(code, failed.to_string()));
            }
            Ok(_) => {}
        }
    }

    leaders.retain(|lane, _| !failures.contains_key(lane));
    for _ in 0..POLLS_MAX {
        let view = broker.view();
        leaders.retain(|&id, to| view.lane(id).and_then(|lane| lane.leader_id()) != Some(*to));
        if leaders.is_empty() {
            break;
        }
        broker.sleep(POLL_DELAY).await;
    }
    for (lane, to) in leaders {
        let message = format!("broker {to} does not lead lane {lane} yet: try again later");
        failures.insert(lane, Failure::new(code, message));
    }
    failures
}

async fn reserve_results(broker: &Broker, topics: &[NamedPartitions]) {
    let count: usize = topics.iter().map(|topic| 1 + topic.partition_indexes.len()).sum();
    broker.reserve(count * RESULT_BYTES).await;
}

fn results_of(
    topics: Vec<NamedPartitions>,
    result_of: impl Fn(&str, i32) -> Result<(), Failure>,
) -> Vec<PartitionResults> {
    let mut results = Vec::new();
    for NamedPartitions { name, partition_indexes } in topics {
        let result = |index| partition_result(index, result_of(&name, index));
        let partitions = partition_indexes.into_iter().map(result).collect();
        results.push(PartitionResults { name, partitions });
    }
    results
}

pub(super) fn partition_result<T>(
    partition_index: i32,
    result: Result<T, Failure>,
) -> PartitionResult {
    let (error_code, error_message) = error_of(result);
    PartitionResult { partition_index, error_code, error_message }
}
