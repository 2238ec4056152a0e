//! Calls that are retried across an election, and that can reach a leader or coordinator on any broker.
//!
//! Some Kafka requests involve partitions on other brokers. Others come from clients that do not follow a coordinator
//! when it moves.

use corelog_api::{AdminRequest, LeaderRequest, Refusal, Reply, Request};
use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::message::{GROUPS_TOPIC, GroupRemoveMember, GroupRequest, group_home};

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
