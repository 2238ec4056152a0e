//! Share groups (KIP-932). A share group maps to the queue of the same name in each partition, and its members are
//! workers.
//!
//! | file | subject |
//! | --- | --- |
//! | `members` | heartbeats and descriptions, at the group's coordinator |
//! | `fetch` | ShareFetch and ShareAcknowledge, at the leaders of the partitions; `records` converts their contents |
//! | `offsets` | admin requests about the queues' start offsets |
//! | `queues` | queue creation, and calls to leaders on other brokers |

mod fetch;
mod members;
mod offsets;
mod queues;
mod records;

use corelog_api::kafka_group::SHARE_GROUP_NAME_RULE;
use corelog_protocol::access::Operation;
use corelog_protocol::message::is_queue_name;
pub(super) use fetch::{share_acknowledge, share_fetch};
pub(super) use members::{share_group_describe, share_group_heartbeat};
pub(super) use offsets::{
    alter_share_group_offsets, delete_all_queues, delete_share_group_offsets,
    describe_share_group_offsets,
};

use super::coordinator::GroupFailure;
use crate::{Broker, KafkaError};

/// Checks the client's permission on the group first, and then that the group name is valid.
fn check_group(broker: &Broker, operation: Operation, group: &str) -> Result<(), GroupFailure> {
    broker.require_group(operation, group)?;
    match is_queue_name(group) {
        true => Ok(()),
        false => Err(GroupFailure::new(KafkaError::INVALID_GROUP_ID, SHARE_GROUP_NAME_RULE)),
    }
}

/// Returns the error code and the error message of a response.
fn error_of(failure: Option<GroupFailure>) -> (KafkaError, Option<String>) {
    failure
        .map_or((KafkaError::NONE, None), |failure| (failure.error, Some(failure.message.into())))
}
