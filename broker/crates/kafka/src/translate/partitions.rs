//! Shared steps of the translations that ask the leaders of many partitions for offsets.

use std::sync::Arc;

use corelog_api::{AdminRequest, Reply, Request};
use corelog_base::limits::PARTITIONS_PER_REQUEST_MAX;
use corelog_controller::topic::Topic;
use corelog_controller::view::View;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::message::{OffsetsAnswer, OffsetsQuery};

use crate::{Broker, KafkaError, ids};

/// A view in which the partitions of one request are looked up.
pub(super) struct Resolver {
    broker: Broker,
    /// The operation that the request needs on its topics.
    operation: Operation,
    view: Arc<View>,
    /// The error for a partition that is missing from the view.
    if_missing: KafkaError,
}

impl Resolver {
    /// Uses the shard's view if it contains all `named` partitions. A partition may be reported as nonexistent only on
    /// the basis of a confirmed view (I19).
    pub async fn new<'a>(
        broker: &Broker,
        operation: Operation,
        mut named: impl Iterator<Item = (&'a str, i32)>,
    ) -> Self {
        let if_missing = KafkaError::NOT_LEADER_OR_FOLLOWER;
        let own = Self { broker: broker.clone(), operation, view: broker.view(), if_missing };
        if named.all(|(name, index)| own.find(name, index).err() != Some(if_missing)) {
            return own;
        }
        match broker.call(AdminRequest::LiveView).await {
            Ok(Reply::LiveView(live)) => {
                Self { view: live.view, if_missing: KafkaError::UNKNOWN_TOPIC_OR_PARTITION, ..own }
            }
            _ => own,
        }
    }

    pub fn view(&self) -> &View {
        &self.view
    }

    pub fn find(&self, name: &str, index: i32) -> Result<(&Topic, ids::Partition), KafkaError> {
        let topic = match self.broker.topic_by_name(&self.view, self.operation, name) {
            Err(KafkaError::UNKNOWN_TOPIC_OR_PARTITION) => return Err(self.if_missing),
            found => found?,
        };
        Ok((topic, ids::partition(topic, index).or(Err(self.if_missing))?))
    }
}

/// Queries the leaders on this broker. Returns one result per query, in order.
pub(super) async fn query_offsets(
    broker: &Broker,
    queries: &[OffsetsQuery],
) -> Vec<Result<OffsetsAnswer, KafkaError>> {
    broker.reserve(queries.len() * (size_of::<OffsetsQuery>() + size_of::<OffsetsAnswer>())).await;
    let mut results = Vec::with_capacity(queries.len());
    for chunk in queries.chunks(PARTITIONS_PER_REQUEST_MAX) {
        match broker.call(Request::Offsets(chunk.to_vec())).await {
            Ok(Reply::Offsets(answers)) => {
                results.extend(answers.into_iter().map(|answer| {
                    answer.error.map_or(Ok(answer), |code| Err(partition_error(code)))
                }))
            }
            Ok(reply) => unreachable!("a request for offsets was answered with {reply:?}"),
            Err(refusal) => {
                results.extend(chunk.iter().map(|_| Err(partition_error(refusal.code))))
            }
        }
    }
    results
}

/// Maps an error code to a Kafka partition error. Clients retry on all of the resulting errors, except for offset out
/// of range and authorization failures.
pub(super) fn partition_error(code: ErrorCode) -> KafkaError {
    match code {
        ErrorCode::UnknownPartition => KafkaError::UNKNOWN_TOPIC_OR_PARTITION,
        ErrorCode::AccessDenied => KafkaError::TOPIC_AUTHORIZATION_FAILED,
        ErrorCode::OffsetOutOfRange => KafkaError::OFFSET_OUT_OF_RANGE,
        ErrorCode::StorageUnavailable
        | ErrorCode::StorageFailed
        | ErrorCode::StorageFull
        | ErrorCode::RangeCorrupt => KafkaError::KAFKA_STORAGE_ERROR,
        ErrorCode::DeadlineExceeded => KafkaError::REQUEST_TIMED_OUT,
        // This code is also used for an overload, because every client knows it and backs off before retrying.
        _ => KafkaError::NOT_LEADER_OR_FOLLOWER,
    }
}
