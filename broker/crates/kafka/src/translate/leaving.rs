//! Passes the leave of a member on to a coordinator that has just moved.
//!
//! Clients do not repeat a leave. After `NOT_COORDINATOR`, the member would keep its partitions for a whole session,
//! and each further move of the coordinator begins that session again.

use corelog_api::LeaderRequest;
use corelog_protocol::message::{GROUPS_TOPIC, GroupRemoveMember, group_home};

use super::share::call_leaders;
use crate::{Broker, KafkaError};

/// Call it after a dynamic member's leave has failed with `error`. Returns whether the member is removed now.
pub(super) async fn relay_leave(
    broker: &Broker,
    group: &str,
    member: &str,
    error: KafkaError,
) -> bool {
    let has_missed_coordinator = matches!(
        error,
        KafkaError::NOT_COORDINATOR
            | KafkaError::COORDINATOR_NOT_AVAILABLE
            | KafkaError::COORDINATOR_LOAD_IN_PROGRESS
    );
    let view = broker.view();
    if !has_missed_coordinator || !view.relays_leaves() {
        return false;
    }

    let homes = view.topic(GROUPS_TOPIC);
    let Some(home) = homes.and_then(|topic| topic.partition(group_home(group))) else {
        return false;
    };
    let removal = GroupRemoveMember { group: group.into(), member: member.into() };
    let results = call_leaders(broker, &[LeaderRequest::RemoveMember { home, removal }]).await;
    results.iter().all(Result::is_ok)
}
