//! DeleteRecords: advances each partition's log start offset, and responds once that is committed.

use corelog_api::{Reply, Request};
use corelog_base::io::time::Nanos;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{CleanupPolicy, DeleteRecords, OffsetsQuery};

use super::partitions::{Resolver, partition_error, query_offsets};
use crate::exchange::OPEN_CALLS_MAX;
use crate::message::{
    DeleteRecordsRequest, DeleteRecordsRequestPartition, DeleteRecordsResponse,
    DeleteRecordsResponsePartitionResult, DeleteRecordsResponseTopicResult,
};
use crate::{Broker, KafkaError};

/// The offset that stands for the high watermark.
const HIGH_WATERMARK: i64 = -1;
/// Shorter request timeouts are raised to this. Clients may use a very short timeout. Such a timeout is enough for an
/// unreplicated Kafka, which does not wait for an fsync.
const TIMEOUT_MS_MIN: i32 = 1_000;

struct Deletion {
    /// Index of the topic in the response, and of the partition within that topic.
    position: (usize, usize),
    partition: PartitionId,
    /// The offset before which records are deleted. `None` means the high watermark.
    before: Option<Offset>,
}

pub(super) async fn delete_records(
    broker: &Broker,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let timeout = Nanos::from_millis(request.timeout_ms.max(TIMEOUT_MS_MIN).cast_unsigned().into());
    let deadline = broker.now().monotonic + timeout;
    let (mut topics, deletions) = resolve(broker, &request).await;
    let mut answer = |(topic, partition): (usize, usize), result: Result<Offset, KafkaError>| {
        let response = &mut topics[topic].partitions[partition];
        match result {
            Ok(log_start) => response.low_watermark = log_start.0.cast_signed(),
            Err(error) => response.error_code = error,
        }
    };

    let queries: Vec<_> =
        deletions.iter().map(|deletion| OffsetsQuery::bounds(deletion.partition)).collect();
    let mut needed = Vec::new();
    for (deletion, bounds) in deletions.iter().zip(query_offsets(broker, &queries).await) {
        match bounds
            .map(|bounds| (deletion.before.unwrap_or(bounds.committed_end), bounds.log_start))
        {
            Ok((before, log_start)) if before > log_start => needed.push((deletion, before)),
            // Skip a deletion that would remove nothing. This is common, because Kafka Streams repeats its deletions
            // for all partitions, even those without new records.
            Ok((_, log_start)) => answer(deletion.position, Ok(log_start)),
            Err(error) => answer(deletion.position, Err(error)),
        }
    }

    // Each chunk gets whatever remains of the request's timeout.
    for round in needed.chunks(OPEN_CALLS_MAX) {
        let now = broker.now().monotonic.min(deadline);
        let timeout_ms = u32::try_from((deadline - now).as_millis()).unwrap_or(u32::MAX).max(1);
        let requests = round.iter().map(|&(deletion, before)| {
            Request::DeleteRecords(DeleteRecords {
                partition: deletion.partition,
                before,
                timeout_ms,
            })
        });
        for ((deletion, _), result) in round.iter().zip(broker.call_all(requests).await) {
            match result {
                Ok(Reply::RecordsDeleted(log_start)) => answer(deletion.position, Ok(log_start)),
                Ok(reply) => unreachable!("a deletion was answered with {reply:?}"),
                Err(refusal) => answer(deletion.position, Err(partition_error(refusal.code))),
            }
        }
    }
    DeleteRecordsResponse { topics, ..Default::default() }
}

/// Returns the response and the deletions that remain to be made. The response already contains the errors that can be
/// determined from metadata.
async fn resolve(
    broker: &Broker,
    request: &DeleteRecordsRequest,
) -> (Vec<DeleteRecordsResponseTopicResult>, Vec<Deletion>) {
    let named = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|named| (topic.name.as_str(), named.partition_index))
    });
    let resolver = Resolver::new(broker, Operation::Delete, named).await;
    let (mut topics, mut deletions) = (Vec::new(), Vec::new());
    for topic in &request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for named in &topic.partitions {
            let planned = plan(&resolver, &topic.name, named, (topics.len(), partitions.len()));
            partitions.push(DeleteRecordsResponsePartitionResult {
                partition_index: named.partition_index,
                low_watermark: -1,
                error_code: planned.as_ref().err().copied().unwrap_or_default(),
            });
            deletions.extend(planned);
        }
        topics.push(DeleteRecordsResponseTopicResult { name: topic.name.clone(), partitions });
    }
    (topics, deletions)
}

fn plan(
    resolver: &Resolver,
    name: &str,
    named: &DeleteRecordsRequestPartition,
    position: (usize, usize),
) -> Result<Deletion, KafkaError> {
    let (topic, partition) = resolver.find(name, named.partition_index)?;
    if topic.settings.cleanup.policy == CleanupPolicy::Compact {
        return Err(KafkaError::POLICY_VIOLATION);
    }
    let before = match named.offset {
        HIGH_WATERMARK => None,
        offset => Some(Offset(u64::try_from(offset).or(Err(KafkaError::OFFSET_OUT_OF_RANGE))?)),
    };
    Ok(Deletion { position, partition: partition.id, before })
}
