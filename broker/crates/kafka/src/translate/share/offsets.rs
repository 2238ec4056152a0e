//! Admin requests about the start offsets of a share group's queues. They are sent to the group coordinator, which
//! queries the leaders.

use corelog_api::Refusal;
use corelog_api::kafka_group::{ConsumerReply, ConsumerRequest, ShareRequest};
use corelog_controller::{Topic, View};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{Offset, TopicId};
use corelog_protocol::message::{QueueConfigure, QueueDelete, QueueRequest, is_queue_name};

use super::queues::{
    ask_queue, ask_queues, creation, describe, ensure_queues, partition_failure, readable_offsets,
};
use super::{check_group, error_of};
use crate::codec::Uuid;
use crate::message::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestTopic,
    AlterShareGroupOffsetsResponse, AlterShareGroupOffsetsResponseTopic,
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
    DeleteShareGroupOffsetsResponseTopic, DescribeShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsResponse,
    DescribeShareGroupOffsetsResponseGroup, DescribeShareGroupOffsetsResponsePartition,
    DescribeShareGroupOffsetsResponseTopic, PartitionResult,
};
use crate::translate::coordinator::{
    GroupFailure, WRONG_REPLY, ask_coordinator, confirmed_live_view,
};
use crate::{Broker, KafkaError, ids};

/// The start offset and lag reported for a partition that does not have the queue.
const NO_QUEUE: i64 = -1;
/// Estimated heap bytes of one partition's response, including an error message.
const ANSWER_BYTES: usize = 256;

/// Sends a share request to the coordinator, and returns the topics that the group has afterwards.
async fn ask_for_topics(
    broker: &Broker,
    group: &str,
    request: ShareRequest,
) -> Result<Vec<TopicId>, Refusal> {
    match ask_coordinator(broker, group, ConsumerRequest::Share(request)).await? {
        ConsumerReply::ShareTopics(topics) => Ok(topics),
        _ => Err(WRONG_REPLY),
    }
}

fn find_topic<'v>(
    broker: &Broker,
    view: &'v View,
    operation: Operation,
    name: &str,
) -> Result<&'v Topic, GroupFailure> {
    match broker.topic_by_name(view, operation, name) {
        Ok(topic) => Ok(topic),
        Err(error) => {
            Err(GroupFailure::new(error, "the topic does not exist, or no rule allows its use"))
        }
    }
}

fn find_partition(
    topic: Result<&Topic, GroupFailure>,
    index: i32,
) -> Result<ids::Partition, GroupFailure> {
    ids::partition(topic?, index)
        .map_err(|error| GroupFailure::new(error, "the topic has no such partition"))
}

fn uuid_of(broker: &Broker, topic: Result<&Topic, GroupFailure>) -> Uuid {
    topic.map(|topic| ids::topic_uuid(broker.cluster(), topic)).unwrap_or_default()
}

pub async fn describe_share_group_offsets(
    broker: &Broker,
    request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    let mut groups = Vec::new();
    for asked in request.groups {
        let result = describe_group(broker, &asked).await;
        let (error_code, error_message) = error_of(result.as_ref().err().copied());
        let (group_id, topics) = (asked.group_id, result.unwrap_or_default());
        groups.push(DescribeShareGroupOffsetsResponseGroup {
            group_id,
            topics,
            error_code,
            error_message,
        });
    }
    DescribeShareGroupOffsetsResponse { groups, ..Default::default() }
}

/// Describes the offsets of a group's queues. A queue that no share consumer has used is described too, if the request
/// names its topic.
async fn describe_group(
    broker: &Broker,
    asked: &DescribeShareGroupOffsetsRequestGroup,
) -> Result<Vec<DescribeShareGroupOffsetsResponseTopic>, GroupFailure> {
    let group = &asked.group_id;
    check_group(broker, Operation::Describe, group)?;
    let view = confirmed_live_view(broker).await?.view;
    let mut topics = Vec::new();
    if let Some(named) = &asked.topics {
        for named in named {
            topics.push(
                describe_topic(broker, &view, group, &named.topic_name, &named.partitions).await,
            );
        }
        return Ok(topics);
    }
    let ids = match ask_for_topics(broker, group, ShareRequest::Topics).await {
        Err(refusal) if refusal.code == ErrorCode::UnknownGroup => Vec::new(),
        result => result?,
    };
    let existing = ids.into_iter().filter_map(|id| view.state().topic_with_id(id));
    for topic in
        existing.filter(|topic| broker.rights(&view).on_topic(Operation::Describe, &topic.name))
    {
        let indexes: Vec<_> = (0..topic.settings.partitions.cast_signed()).collect();
        topics.push(describe_topic(broker, &view, group, &topic.name, &indexes).await);
    }
    Ok(topics)
}

async fn describe_topic(
    broker: &Broker,
    view: &View,
    group: &str,
    name: &str,
    indexes: &[i32],
) -> DescribeShareGroupOffsetsResponseTopic {
    broker.reserve(indexes.len() * ANSWER_BYTES).await;
    let topic = find_topic(broker, view, Operation::Describe, name);
    let existing = indexes.iter().filter_map(|index| find_partition(topic, *index).ok());
    let mut statuses = ask_queues(broker, existing.map(|partition| describe(partition.id, group)))
        .await
        .into_iter();
    let has_queue = match find_partition(topic, 0) {
        Ok(first) => matches!(ask_queue(broker, describe(first.id, group)).await, Ok(Some(_))),
        Err(_) => false,
    };

    let mut partitions = Vec::new();
    for &partition_index in indexes {
        let mut answer = DescribeShareGroupOffsetsResponsePartition {
            partition_index,
            start_offset: NO_QUEUE,
            ..Default::default()
        };
        let result = find_partition(topic, partition_index).and_then(|partition| {
            answer.leader_epoch = view.kafka_leader_epoch(partition.assignment).max(0);
            let status = statuses.next().unwrap_or(Err(WRONG_REPLY)).map_err(partition_failure)?;
            Ok((partition.id, status))
        });
        match result {
            // The partition was added later and no member has created its queue yet, so all its records are pending.
            Ok((partition, None)) if has_queue => match readable_offsets(broker, partition).await {
                Ok(offsets) => {
                    answer.start_offset = offsets.log_start.0.cast_signed();
                    answer.lag =
                        offsets.jumps.count(offsets.log_start..offsets.committed_end).cast_signed();
                }
                Err(refusal) => {
                    (answer.error_code, answer.error_message) =
                        error_of(Some(partition_failure(refusal)))
                }
            },
            Ok((_, Some(status))) => {
                answer.start_offset = status.first_unfinished.0.cast_signed();
                answer.lag = status.unfinished().cast_signed();
            }
            // As in Kafka, an unknown partition simply has no offset.
            Ok((_, None))
            | Err(GroupFailure { error: KafkaError::UNKNOWN_TOPIC_OR_PARTITION, .. }) => {}
            Err(failure) => (answer.error_code, answer.error_message) = error_of(Some(failure)),
        }
        partitions.push(answer);
    }
    DescribeShareGroupOffsetsResponseTopic {
        topic_name: name.into(),
        topic_id: uuid_of(broker, topic),
        partitions,
    }
}

pub async fn alter_share_group_offsets(
    broker: &Broker,
    request: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    let group = &request.group_id;
    let alter = async {
        check_group(broker, Operation::Delete, group)?;
        let view = confirmed_live_view(broker).await?.view;
        let find = |topic: &AlterShareGroupOffsetsRequestTopic| {
            find_topic(broker, &view, Operation::Read, &topic.topic_name)
        };
        let ids = request.topics.iter().filter_map(|topic| Some(find(topic).ok()?.id)).collect();
        ask_for_topics(broker, group, ShareRequest::AddTopics(ids)).await?;
        let mut responses = Vec::new();
        for asked in &request.topics {
            responses.push(restart_queues(broker, group, find(asked), asked).await);
        }
        Ok::<_, GroupFailure>(responses)
    };
    let result = alter.await;
    let (error_code, error_message) = error_of(result.as_ref().err().copied());
    AlterShareGroupOffsetsResponse {
        error_code,
        error_message,
        responses: result.unwrap_or_default(),
        ..Default::default()
    }
}

async fn restart_queues(
    broker: &Broker,
    group: &str,
    topic: Result<&Topic, GroupFailure>,
    asked: &AlterShareGroupOffsetsRequestTopic,
) -> AlterShareGroupOffsetsResponseTopic {
    broker.reserve(asked.partitions.len() * ANSWER_BYTES).await;
    // In partitions that the request does not name, the queue starts at the position given by the group's config.
    let settings = match topic {
        Ok(topic) => ensure_queues(broker, group, topic).await.map_err(partition_failure),
        Err(failure) => Err(failure),
    };

    let mut restarts = Vec::new();
    for named in &asked.partitions {
        restarts.push(find_partition(topic, named.partition_index).and_then(|partition| {
            let negative =
                GroupFailure::new(KafkaError::INVALID_REQUEST, "a start offset cannot be negative");
            let start = Offset(named.start_offset.try_into().or(Err(negative))?);
            let settings = settings.as_ref().map_err(|failure| *failure)?;
            Ok(QueueRequest::Configure(QueueConfigure {
                start,
                restart: true,
                ..creation(partition.id, group, settings)
            }))
        }));
    }

    let mut results = ask_queues(broker, restarts.iter().flatten().cloned()).await.into_iter();
    let mut partitions = Vec::new();
    for (named, restart) in asked.partitions.iter().zip(restarts) {
        let result = restart
            .and_then(|_| results.next().unwrap_or(Err(WRONG_REPLY)).map_err(partition_failure));
        let (error_code, error_message) = error_of(result.err());
        let partition_index = named.partition_index;
        partitions.push(PartitionResult { partition_index, error_code, error_message });
    }
    AlterShareGroupOffsetsResponseTopic {
        topic_name: asked.topic_name.clone(),
        topic_id: uuid_of(broker, topic),
        partitions,
    }
}

pub async fn delete_share_group_offsets(
    broker: &Broker,
    request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    let group = &request.group_id;
    let delete = async {
        check_group(broker, Operation::Delete, group)?;
        let view = confirmed_live_view(broker).await?.view;
        // This removes nothing, but fails if the group has members or is not a share group.
        ask_for_topics(broker, group, ShareRequest::RemoveTopics(Vec::new())).await?;

        broker.reserve(request.topics.len() * ANSWER_BYTES).await;
        let mut responses = Vec::new();
        for asked in &request.topics {
            let topic = find_topic(broker, &view, Operation::Read, &asked.topic_name);
            let failure = match topic {
                Ok(topic) => delete_queues(broker, group, topic).await.err(),
                Err(failure) => Some(failure),
            };
            let (error_code, error_message) = error_of(failure);
            let topic_name = asked.topic_name.clone();
            let topic_id = uuid_of(broker, topic);
            responses.push(DeleteShareGroupOffsetsResponseTopic {
                topic_name,
                topic_id,
                error_code,
                error_message,
            });
        }
        Ok::<_, GroupFailure>(responses)
    };

    let result = delete.await;
    let (error_code, error_message) = error_of(result.as_ref().err().copied());
    DeleteShareGroupOffsetsResponse {
        error_code,
        error_message,
        responses: result.unwrap_or_default(),
        ..Default::default()
    }
}

/// Deletes the queues of a group without members, if it is a share group.
pub async fn delete_all_queues(broker: &Broker, group: &str) -> Result<(), GroupFailure> {
    if !is_queue_name(group) {
        return Ok(());
    }
    // This removes nothing, but fails if the group has members or is not a share group.
    let ids = match ask_for_topics(broker, group, ShareRequest::RemoveTopics(Vec::new())).await {
        Err(refusal) if refusal.code == ErrorCode::UnknownGroup => return Ok(()),
        result => result?,
    };
    let view = confirmed_live_view(broker).await?.view;
    for topic in ids.into_iter().filter_map(|id| view.state().topic_with_id(id)) {
        delete_queues(broker, group, topic).await?;
    }
    Ok(())
}

/// Deletes the group's queue in all partitions of a topic, so that a recreated queue starts at the position given by
/// the group's config.
async fn delete_queues(broker: &Broker, group: &str, topic: &Topic) -> Result<(), GroupFailure> {
    let mut deletions = topic.partitions().map(|(partition, _)| {
        QueueRequest::Delete(QueueDelete { partition, queue: group.into(), forget: true })
    });
    // Delete partition 0's queue first. As long as that queue exists, a worker that finds no queue in another partition
    // would recreate the queue there, starting at the beginning of the partition.
    ask_queue(broker, deletions.next().ok_or(WRONG_REPLY)?).await?;
    ask_queues(broker, deletions).await.into_iter().try_for_each(|result| result.map(drop))?;
    ask_for_topics(broker, group, ShareRequest::RemoveTopics(vec![topic.id])).await?;
    Ok(())
}
