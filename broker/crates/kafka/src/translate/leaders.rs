//! Calls that outlast an election, and that reach a leader or a coordinator on any broker.
//!
//! Some of Kafka's requests concern partitions of other brokers. Others come from clients that do not follow a coordinator which has moved.

use corelog_api::{AdminRequest, LeaderRequest, Refusal, Reply, Request};
use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::message::{GROUPS_TOPIC, GroupRemoveMember, GroupRequest, group_home};

use crate::{Broker, KafkaError};

/// A call that is refused for a passing reason is repeated for 2 s. That outlasts an election, and the replay of a queue.
const RETRIES_MAX: usize = 40;
const RETRY_DELAY: Nanos = Nanos::from_millis(50);
/// Estimate of the heap bytes of a call and its result, while the other calls are made.
const CALL_BYTES: usize = 512;

/// Makes `count` calls, and repeats those whose refusal `is_passing`. Returns the results in the order of the calls.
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
    let request_at = |at: usize| {
        let (view, request) = (broker.view(), &requests[at]);
        let partition = request.partition();
        let assignment =
            view.state().topic_of(partition).and_then(|topic| topic.assignment(partition));
        match assignment.and_then(|assignment| view.lane(assignment.lane)?.leader_id()) {
            Some(leader) if leader != view.me() => AdminRequest::Relay(request.clone()).into(),
            _ => request.to_request(),
        }
    };
    call_with_retries(broker, requests.len(), request_at, is_safe_to_repeat).await
}

/// Only a request that certainly has had no effect may be sent again.
pub(super) fn is_safe_to_repeat(code: ErrorCode) -> bool {
    code.is_definite() && code.may_retry()
}

/// Whether a request about a group has failed because this broker is not its coordinator, or not yet.
pub(super) fn has_missed_coordinator(error: KafkaError) -> bool {
    matches!(
        error,
        KafkaError::NOT_COORDINATOR
            | KafkaError::COORDINATOR_NOT_AVAILABLE
            | KafkaError::COORDINATOR_LOAD_IN_PROGRESS
    )
}

/// Sends a request to the coordinator of its group. `None`: the cluster has no coordinators.
pub(super) async fn call_coordinator(
    broker: &Broker,
    request: GroupRequest,
) -> Option<Result<Reply, Refusal>> {
    let view = broker.view();
    let homes = view.topic(GROUPS_TOPIC)?;
    let home = homes.partition(group_home(request.group()))?;
    call_leaders(broker, &[LeaderRequest::Group { home, request }]).await.pop()
}

/// Passes on the leave of a dynamic member that has failed with `error`. Returns whether the member is removed now.
///
/// Clients do not repeat a leave. After `NOT_COORDINATOR`, the member would keep its partitions for a whole session,
/// and each further move of the coordinator begins that session again.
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
