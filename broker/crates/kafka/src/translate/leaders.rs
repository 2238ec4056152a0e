//! Calls that are retried across an election, and that can reach a leader or coordinator on any broker.
//!
//! Some Kafka requests involve partitions on other brokers. Others come from clients that do not follow a coordinator
//! when it moves.

use std::collections::BTreeMap;

use corelog_api::{AdminRequest, LeaderRequest, Refusal, Reply, Request};
use corelog_base::io::time::Nanos;
use corelog_base::limits::{CLUSTER_VERSION_0_7, PARTITIONS_PER_REQUEST_MAX};
use corelog_controller::Topic;
use corelog_controller::view::View;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use corelog_protocol::message::{
    GROUPS_TOPIC, GroupRemoveMember, GroupRequest, OffsetSearch, OffsetsAnswer, OffsetsQuery,
    group_home,
};

use crate::{Broker, KafkaError};

/// A call that fails with a transient error is retried for 2 s, which is long enough for an election and a queue
/// replay.
const RETRIES_MAX: usize = 40;
const RETRY_DELAY: Nanos = Nanos::from_millis(50);
/// Estimated heap bytes of a call and its result, held while the other calls are made.
const CALL_BYTES: usize = 512;

/// Makes `count` calls, retrying those whose error satisfies `is_passing`. Returns the results in call order.
pub(super) async fn call_with_retries(
    broker: &Broker,
    count: usize,
    request_at: impl Fn(usize) -> Request,
    is_passing: fn(ErrorCode) -> bool,
) -> Vec<Result<Reply, Refusal>> {
    let mut results = broker.call_all((0..count).map(&request_at)).await;
    for _ in 0..RETRIES_MAX {
        let is_open =
            |at: &usize| results[*at].as_ref().is_err_and(|refusal| is_passing(refusal.code));
        let open: Vec<_> = (0..count).filter(is_open).collect();
        if open.is_empty() {
            break;
        }
        broker.sleep(RETRY_DELAY).await;
        let repeated = broker.call_all(open.iter().map(|at| request_at(*at))).await;
        open.into_iter().zip(repeated).for_each(|(at, result)| results[at] = result);
    }
    results
}

/// Sends each request to the leader of its partition, on this broker or another one.
pub(super) async fn call_leaders(
    broker: &Broker,
    requests: &[LeaderRequest],
) -> Vec<Result<Reply, Refusal>> {
    broker.reserve(requests.len() * CALL_BYTES).await;
    let request_at = |at: usize| for_leader(&broker.view(), &requests[at]);
    call_with_retries(broker, requests.len(), request_at, is_safe_to_repeat).await
}

fn for_leader(view: &View, request: &LeaderRequest) -> Request {
    match lane_of(view, request.partition()).and_then(|lane| view.lane(lane)?.leader_id()) {
        Some(leader) if leader != view.me() => AdminRequest::Relay(request.clone()).into(),
        _ => request.to_request(),
    }
}

fn lane_of(view: &View, partition: PartitionId) -> Option<LaneId> {
    Some(view.state().topic_of(partition)?.assignment(partition)?.lane)
}

/// Asks the leaders of these partitions once, with one request for each lane. Leaves out the partitions whose leader did
/// not answer. Returns `None` if the cluster version is too old for such requests.
pub(super) async fn ask_bounds(
    broker: &Broker,
    search_starts: impl Iterator<Item = (PartitionId, Offset)>,
    search: OffsetSearch,
) -> Option<BTreeMap<PartitionId, OffsetsAnswer>> {
    let view = broker.view();
    if view.state().settings().version < CLUSTER_VERSION_0_7 {
        return None;
    }
    let mut by_lane: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (partition, search_start) in search_starts {
        let query = OffsetsQuery { partition, search: Some(search), search_start };
        by_lane.entry(lane_of(&view, partition)).or_default().push(query);
    }
    let count: usize = by_lane.values().map(Vec::len).sum();
    broker.reserve(by_lane.len() * CALL_BYTES + count * size_of::<OffsetsAnswer>()).await;

    let chunks = by_lane.values().flat_map(|queries| queries.chunks(PARTITIONS_PER_REQUEST_MAX));
    let requests = chunks.map(|chunk| for_leader(&view, &LeaderRequest::Offsets(chunk.to_vec())));
    let answers = broker.call_all(requests).await.into_iter().flat_map(|result| match result {
        Ok(Reply::Offsets(answers)) => answers,
        _ => Vec::new(),
    });
    Some(answers.filter(|it| it.error.is_none()).map(|it| (it.partition, it)).collect())
}

/// Whether the leaders confirm that a topic has no records.
pub(super) async fn is_empty(broker: &Broker, topic: &Topic) -> bool {
    // No record is that late, so the search reads none.
    let search = |(partition, _)| LeaderRequest::FirstFrom { partition, timestamp: i64::MAX };
    let results = call_leaders(broker, &Vec::from_iter(topic.partitions().map(search))).await;
    let is_empty = |it: &OffsetsAnswer| it.error.is_none() && it.log_start == it.committed_end;
    results
        .iter()
        .all(|result| matches!(result, Ok(Reply::Offsets(answers)) if answers.iter().all(is_empty)))
}

/// Whether a request that failed with this code may be resent. That is the case only if the request definitely had no
/// effect.
pub(super) fn is_safe_to_repeat(code: ErrorCode) -> bool {
    code.is_definite() && code.may_retry()
}

/// Whether a group request failed because this broker is not, or not yet, the group's coordinator.
pub(super) fn has_missed_coordinator(error: KafkaError) -> bool {
    matches!(
        error,
        KafkaError::NOT_COORDINATOR
            | KafkaError::COORDINATOR_NOT_AVAILABLE
            | KafkaError::COORDINATOR_LOAD_IN_PROGRESS
    )
}

/// Sends a request to its group's coordinator. Returns `None` if the cluster has no coordinators.
pub(super) async fn call_coordinator(
    broker: &Broker,
    request: GroupRequest,
) -> Option<Result<Reply, Refusal>> {
    let view = broker.view();
    let homes = view.topic(GROUPS_TOPIC)?;
    let home = homes.partition(group_home(request.group()))?;
    call_leaders(broker, &[LeaderRequest::Group { home, request }]).await.pop()
}

/// Forwards a dynamic member's leave request that has failed with `error`. Returns whether the member has now been
/// removed.
///
/// Clients do not retry a leave. After `NOT_COORDINATOR`, the member would keep its partitions for a whole session
/// timeout, and every further coordinator move would restart that timeout.
pub(super) async fn relay_leave(
    broker: &Broker,
    group: &str,
    member: &str,
    error: KafkaError,
) -> bool {
    let removal = GroupRemoveMember { group: group.into(), member: member.into() };
    has_missed_coordinator(error)
        && matches!(
            call_coordinator(broker, GroupRequest::RemoveMember(removal)).await,
            Some(Ok(_))
        )
}
