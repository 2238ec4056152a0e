//! Creates the queues of a share group, and asks their leaders about them.

use corelog_api::refusal::QUEUE_CREATION_DENIED;
use corelog_api::{AdminRequest, LeaderRequest, Refusal, Reply};
use corelog_controller::{GroupConfigs, OffsetReset, Topic};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    CleanupPolicy, OffsetsAnswer, QueueConfigure, QueueDescribe, QueueReply, QueueRequest,
    QueueSettings, QueueStatus, default_dead_letter_topic,
};

use crate::translate::coordinator::{GroupFailure, WRONG_REPLY};
use crate::translate::leaders::call_leaders;
use crate::translate::partitions::partition_error;
use crate::{Broker, KafkaError};

/// Sends each request, which names one queue, to that queue's leader. Returns the status of each queue that exists.
pub async fn ask_queues(
    broker: &Broker,
    requests: impl Iterator<Item = QueueRequest>,
) -> Vec<Result<Option<QueueStatus>, Refusal>> {
    let requests: Vec<_> = requests.map(LeaderRequest::Queue).collect();
    let status_of = |reply| match reply {
        Reply::Queue(reply) => match *reply {
            QueueReply::Describe(mut reply) => Ok(reply.queues.pop()),
            QueueReply::Fetch(_) => Err(WRONG_REPLY),
        },
        _ => Err(WRONG_REPLY),
    };
    call_leaders(broker, &requests)
        .await
        .into_iter()
        .map(|result| result.and_then(status_of))
        .collect()
}

pub async fn ask_queue(
    broker: &Broker,
    request: QueueRequest,
) -> Result<Option<QueueStatus>, Refusal> {
    ask_queues(broker, [request].into_iter()).await.pop().unwrap_or(Err(WRONG_REPLY))
}

pub fn describe(partition: PartitionId, group: &str) -> QueueRequest {
    QueueRequest::Describe(QueueDescribe { partition, queue: group.into(), ..Default::default() })
}

/// A request that creates the group's queue at the beginning of a partition, unless the queue exists.
pub fn creation(partition: PartitionId, group: &str, settings: &QueueSettings) -> QueueConfigure {
    let settings = Some(settings.clone());
    QueueConfigure {
        partition,
        queue: group.into(),
        settings,
        defers_rights: true,
        ..QueueConfigure::default()
    }
}

/// Creates the group's queue in a topic, unless partition 0 already has it. Returns the settings of partition 0's
/// queue.
///
/// Partition 0's queue is created last. So if partition 0 has the queue and another partition does not, that partition
/// was added later. The added partition's queue must then start at the beginning, as native workers' queues do.
pub async fn ensure_queues(
    broker: &Broker,
    group: &str,
    topic: &Topic,
) -> Result<QueueSettings, Refusal> {
    let first = topic.partition(0).ok_or(WRONG_REPLY)?;
    let settings_of = |status: Option<QueueStatus>| status?.stored_settings();
    if let Some(settings) = settings_of(ask_queue(broker, describe(first, group)).await?) {
        return Ok(settings);
    }

    // Use a confirmed view, because the group's config or the topic's partition count may just have been changed
    // through another broker.
    let Reply::LiveView(live) = broker.call(AdminRequest::LiveView).await? else {
        return Err(WRONG_REPLY);
    };
    let metadata = live.view.state();
    let topic = metadata.topic_with_id(topic.id).map_or(topic, |topic| topic);

    // Check the permission before creating any queue. Otherwise the denial would come too late: only partition 0
    // returns a non-retriable error, and its queue is created last.
    if topic.settings.cleanup.policy == CleanupPolicy::Queue {
        broker.require_topic(Operation::Delete, &topic.name).or(Err(QUEUE_CREATION_DENIED))?;
    }

    // Jobs that were sent before the first worker started must not be skipped, unless the group asks for that. A queue
    // topic retains only unfinished jobs, so there it cannot.
    let configs = metadata
        .group_configs(group)
        .filter(|_| topic.settings.cleanup.policy != CleanupPolicy::Queue);
    let reset = configs.and_then(GroupConfigs::offset_reset).unwrap_or(OffsetReset::Earliest);
    let partitions: Vec<_> = topic.partitions().map(|(partition, _)| partition).collect();
    let starts = find_starts(broker, &partitions, reset).await?;

    // As in Kafka, a released record is due again immediately.
    let dead_letter_topic = default_dead_letter_topic(&topic.name);
    let settings = QueueSettings { backoff_ms: 0, dead_letter_topic, ..QueueSettings::default() };
    let mut creations = partitions.into_iter().zip(starts).map(|(partition, start)| {
        QueueRequest::Configure(QueueConfigure { start, ..creation(partition, group, &settings) })
    });
    let first_creation = creations.next().ok_or(WRONG_REPLY)?;
    for result in ask_queues(broker, creations).await {
        result?;
    }
    settings_of(ask_queue(broker, first_creation).await?).ok_or(WRONG_REPLY)
}

/// The range of offsets available in a partition.
pub async fn readable_offsets(
    broker: &Broker,
    partition: PartitionId,
) -> Result<OffsetsAnswer, Refusal> {
    let results =
        call_leaders(broker, &[LeaderRequest::FirstFrom { partition, timestamp: 0 }]).await;
    offsets_of(results.into_iter().next().ok_or(WRONG_REPLY)?)
}

fn offsets_of(result: Result<Reply, Refusal>) -> Result<OffsetsAnswer, Refusal> {
    let Reply::Offsets(mut answers) = result? else { return Err(WRONG_REPLY) };
    let answer = answers.pop().ok_or(WRONG_REPLY)?;
    match answer.error {
        None => Ok(answer),
        Some(code) => Err(Refusal::new(code, "the search for the queue's first record has failed")),
    }
}

/// The start offset for a new queue in each partition. Leaders clamp the offset to their high watermark.
async fn find_starts(
    broker: &Broker,
    partitions: &[PartitionId],
    reset: OffsetReset,
) -> Result<Vec<Offset>, Refusal> {
    let timestamp = match reset {
        OffsetReset::Earliest => return Ok(vec![Offset(0); partitions.len()]),
        OffsetReset::Latest => return Ok(vec![Offset(u64::MAX); partitions.len()]),
        OffsetReset::Ago(ms) => broker.now().wall.0.saturating_sub_unsigned(ms).max(0),
    };
    let search = |&partition| LeaderRequest::FirstFrom { partition, timestamp };
    let searches: Vec<_> = partitions.iter().map(search).collect();
    let start_of =
        |result| offsets_of(result).map(|answer| answer.offset_at.unwrap_or(answer.committed_end));
    call_leaders(broker, &searches).await.into_iter().map(start_of).collect()
}

/// The error for a partition whose leader rejected a queue request.
pub fn partition_failure(refusal: Refusal) -> GroupFailure {
    let error = match refusal.code {
        // Retrying would not help, and clients surface only non-retriable errors to the application.
        ErrorCode::InvalidConfig | ErrorCode::LimitReached | ErrorCode::Malformed => {
            KafkaError::INVALID_REQUEST
        }
        // The Java share consumer has no error code for a timeout.
        ErrorCode::DeadlineExceeded => KafkaError::NOT_LEADER_OR_FOLLOWER,
        code => partition_error(code),
    };
    GroupFailure::new(error, refusal.message)
}
