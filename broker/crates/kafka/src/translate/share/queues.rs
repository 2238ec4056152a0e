//! Creates the queues of a share group, and makes calls to the leaders of partitions on any broker.

use std::ops::Range;

use corelog_api::refusal::QUEUE_CREATION_DENIED;
use corelog_api::{AdminRequest, LeaderRequest, Refusal, Reply, Request};
use corelog_base::io::time::Nanos;
use corelog_controller::{GroupConfigs, OffsetReset, Topic};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    CleanupPolicy, OffsetsAnswer, QueueConfigure, QueueDescribe, QueueReply, QueueRequest,
    QueueSettings, QueueStatus,
};

use crate::translate::coordinator::{GroupFailure, WRONG_REPLY};
use crate::translate::partitions::partition_error;
use crate::{Broker, KafkaError};

/// A call that is refused for a passing reason is repeated for 2 s. That outlasts an election, and the replay of a queue.
const RETRIES_MAX: usize = 40;
const RETRY_DELAY: Nanos = Nanos::from_millis(50);
/// Estimate of the heap bytes of a call and its result, while the other calls are made.
const CALL_BYTES: usize = 512;

/// Makes `count` calls, and repeats those whose refusal `is_passing`. Returns the results in the order of the calls.
pub async fn call_with_retries(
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
pub async fn call_leaders(
    broker: &Broker,
    requests: &[LeaderRequest],
) -> Vec<Result<Reply, Refusal>> {
    broker.reserve(requests.len() * CALL_BYTES).await;
    let request_at = |at: usize| {
        let (view, request) = (broker.view(), &requests[at]);
        let location = view.locate(request.partition(), broker.identity().shards);
        match location.and_then(|location| location.broker) {
            Some(leader) if leader != view.me() => AdminRequest::Relay(request.clone()).into(),
            _ => request.to_request(),
        }
    };
    let is_passing = |code: ErrorCode| code.is_definite() && code.may_retry();
    call_with_retries(broker, requests.len(), request_at, is_passing).await
}

/// Sends requests that name one queue each to their leaders. Returns the status of each queue, if it exists.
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
    QueueRequest::Describe(QueueDescribe { partition, queue: group.into(), oldest_max: 0 })
}

/// A request that creates the group's queue at the beginning of a partition, unless the queue exists.
pub fn creation(partition: PartitionId, group: &str, settings: &QueueSettings) -> QueueConfigure {
    let settings = Some(settings.clone());
    QueueConfigure { partition, queue: group.into(), settings, ..QueueConfigure::default() }
}

/// Gives a topic the group's queue, unless its partition 0 has one. Returns the settings of the queue in that partition.
///
/// Partition 0 gets the queue last. So a queue that is missing afterwards is that of a newer partition, and must start at
/// the beginning, as those of native workers do.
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

    // Another broker may just have confirmed the group's config, or the topic's latest partitions.
    let Reply::LiveView(live) = broker.call(AdminRequest::LiveView).await? else {
        return Err(WRONG_REPLY);
    };
    let metadata = live.view.state();
    let topic = metadata.topic_with_id(topic.id).map_or(topic, |topic| topic);

    // Only partition 0 would give a final refusal, and it comes last.
    if topic.settings.cleanup.policy == CleanupPolicy::Queue {
        broker.require_topic(Operation::Delete, &topic.name).or(Err(QUEUE_CREATION_DENIED))?;
    }

    let reset = match topic.settings.cleanup.policy {
        // Such a topic has only unfinished jobs.
        CleanupPolicy::Queue => Some(OffsetReset::Earliest),
        _ => metadata.group_configs(group).and_then(GroupConfigs::offset_reset),
    };
    let partitions: Vec<_> = topic.partitions().map(|(partition, _)| partition).collect();
    let starts = find_starts(broker, &partitions, reset.unwrap_or(OffsetReset::Latest)).await?;

    // As in Kafka, a released record is due at once.
    let settings = QueueSettings { backoff_ms: 0, ..QueueSettings::default() };
    let mut creations = partitions.into_iter().zip(starts).map(|(partition, start)| {
        QueueRequest::Configure(QueueConfigure { start, ..creation(partition, group, &settings) })
    });
    let first_creation = creations.next().ok_or(WRONG_REPLY)?;
    for result in ask_queues(broker, creations).await {
        result?;
    }
    settings_of(ask_queue(broker, first_creation).await?).ok_or(WRONG_REPLY)
}

/// The offsets that a partition has.
pub async fn readable_offsets(
    broker: &Broker,
    partition: PartitionId,
) -> Result<Range<Offset>, Refusal> {
    let results =
        call_leaders(broker, &[LeaderRequest::FirstFrom { partition, timestamp: 0 }]).await;
    let answer = offsets_of(results.into_iter().next().ok_or(WRONG_REPLY)?)?;
    Ok(answer.log_start..answer.committed_end)
}

fn offsets_of(result: Result<Reply, Refusal>) -> Result<OffsetsAnswer, Refusal> {
    let Reply::Offsets(mut answers) = result? else { return Err(WRONG_REPLY) };
    let answer = answers.pop().ok_or(WRONG_REPLY)?;
    match answer.error {
        None => Ok(answer),
        Some(code) => Err(Refusal::new(code, "the search for the queue's first record has failed")),
    }
}

/// The first offset of a new queue in each partition. Leaders lower an offset to their high watermark.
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

/// The error for a partition whose leader has refused a request about a queue.
pub fn partition_failure(refusal: Refusal) -> GroupFailure {
    let error = match refusal.code {
        // No retry would help, and a client shows only such an error to its application.
        ErrorCode::InvalidConfig | ErrorCode::LimitReached | ErrorCode::Malformed => {
            KafkaError::INVALID_REQUEST
        }
        // Java's share consumer knows no error for a timeout.
        ErrorCode::DeadlineExceeded => KafkaError::NOT_LEADER_OR_FOLLOWER,
        code => partition_error(code),
    };
    GroupFailure::new(error, refusal.message)
}
