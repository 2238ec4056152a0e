//! ConsumerGroupHeartbeat and ConsumerGroupDescribe: Kafka's consumer protocol, KIP-848.

use corelog_api::Refusal;
use corelog_api::kafka_group::{
    AssignedTopic, Assignor, CLIENT_TEXT_BYTES_MAX, ConsumerGroup, ConsumerHeartbeat,
    ConsumerHeartbeatReply, ConsumerMember, ConsumerReply, ConsumerRequest, PartitionNumber,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::message::GroupHeartbeat;

use super::coordinator::{GroupFailure, WRONG_REPLY, ask_coordinator, is_group_name};
use super::leaders::relay_leave;
use super::repeats::Repeats;
use super::shortened;
use crate::message::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse,
    ConsumerGroupDescribeResponseAssignment, ConsumerGroupDescribeResponseDescribedGroup,
    ConsumerGroupDescribeResponseMember, ConsumerGroupDescribeResponseTopicPartitions,
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
    ConsumerGroupHeartbeatResponseAssignment, TopicIdPartitions,
};
use crate::{Broker, KafkaError, ids};

/// The first version of the heartbeat in which the client must choose its member id.
const CLIENT_CHOOSES_ID_FROM: i16 = 1;
/// The member type for the KIP-848 consumer protocol. Native members are reported with this type too.
const MEMBER_TYPE_CONSUMER: i8 = 1;

const INVALID_NAME: GroupFailure =
    GroupFailure::new(KafkaError::INVALID_GROUP_ID, "a group name has 1 to 249 bytes");

pub(super) async fn consumer_group_heartbeat(
    broker: &Broker,
    mut request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    if request.member_id.is_empty()
        && request.member_epoch == GroupHeartbeat::JOIN
        && broker.version() < CLIENT_CHOOSES_ID_FROM
    {
        request.member_id = format!("{:016x}{:016x}", broker.random(), broker.random());
    }
    let member_id = request.member_id.clone();
    let left_group =
        (request.member_epoch == GroupHeartbeat::LEAVE).then(|| request.group_id.clone());
    let result = send_heartbeat(broker, request).await;

    if let (Some(group), Err(failure)) = (left_group, &result)
        && relay_leave(broker, &group, &member_id, failure.error).await
    {
        let (member_id, member_epoch) = (Some(member_id), GroupHeartbeat::LEAVE);
        return ConsumerGroupHeartbeatResponse { member_id, member_epoch, ..Default::default() };
    }
    heartbeat_response(broker, member_id, result)
}

pub(super) fn heartbeat_response(
    broker: &Broker,
    member_id: String,
    result: Result<ConsumerHeartbeatReply, GroupFailure>,
) -> ConsumerGroupHeartbeatResponse {
    let reply = match result {
        Ok(reply) => reply,
        Err(failure) => {
            return ConsumerGroupHeartbeatResponse {
                error_code: failure.error,
                error_message: Some(failure.message.into()),
                ..Default::default()
            };
        }
    };

    let assignment = reply.assignment.map(|topics| {
        let topics = topics.into_iter().map(|topic| TopicIdPartitions {
            topic_id: ids::uuid_of(broker.cluster(), topic.id, topic.renames),
            partitions: topic.indexes.into_iter().map(u32::cast_signed).collect(),
        });
        ConsumerGroupHeartbeatResponseAssignment { topic_partitions: topics.collect() }
    });
    ConsumerGroupHeartbeatResponse {
        member_id: Some(member_id),
        member_epoch: reply.epoch,
        heartbeat_interval_ms: reply.interval_ms.cast_signed(),
        assignment,
        ..Default::default()
    }
}

async fn send_heartbeat(
    broker: &Broker,
    request: ConsumerGroupHeartbeatRequest,
) -> Result<ConsumerHeartbeatReply, GroupFailure> {
    let (group, epoch) = (request.group_id, request.member_epoch);
    broker.require_group(Operation::Read, &group)?;
    if group.is_empty() {
        return Err(GroupFailure { error: KafkaError::INVALID_REQUEST, ..INVALID_NAME });
    }
    if !is_group_name(&group) {
        return Err(INVALID_NAME);
    }

    let heartbeat = ConsumerHeartbeat {
        member: request.member_id,
        epoch,
        instance: request.instance_id,
        rack: request.rack_id,
        rebalance_timeout_ms: u32::try_from(request.rebalance_timeout_ms).ok(),
        topics: request.subscribed_topic_names,
        pattern: request.subscribed_topic_regex,
        assignor: request.server_assignor.as_deref().map(find_assignor).transpose()?,
        owned: request.topic_partitions.map(|topics| partition_numbers(broker, &topics)),
        client_id: shortened(broker.client_id(), CLIENT_TEXT_BYTES_MAX).to_owned(),
        client_host: broker.client_host(),
    };

    heartbeat.check().map_err(|rule| GroupFailure::new(KafkaError::INVALID_REQUEST, rule))?;
    match ask_coordinator(broker, &group, ConsumerRequest::Heartbeat(heartbeat)).await {
        Ok(ConsumerReply::Heartbeat(reply)) => Ok(reply),
        Ok(_) => Err(WRONG_REPLY.into()),
        Err(refusal) => Err(heartbeat_failure(refusal, epoch)),
    }
}

fn find_assignor(name: &str) -> Result<Assignor, GroupFailure> {
    let found = Assignor::ALL.into_iter().find(|assignor| assignor.name() == name);
    found.ok_or(GroupFailure::new(
        KafkaError::UNSUPPORTED_ASSIGNOR,
        "the assignors are uniform and range",
    ))
}

/// Converts a request's partition numbers, omitting those that cannot exist in this cluster.
fn partition_numbers(broker: &Broker, topics: &[TopicIdPartitions]) -> Vec<PartitionNumber> {
    let mut numbers = Vec::new();
    for owned in topics {
        let Some(topic) = ids::topic_id(broker.cluster(), owned.topic_id) else {
            continue;
        };
        let indexes = owned.partitions.iter().filter_map(|index| u32::try_from(*index).ok());
        numbers.extend(indexes.map(|index| PartitionNumber { topic, index }));
    }
    numbers
}

fn heartbeat_failure(refusal: Refusal, epoch: i32) -> GroupFailure {
    let error = match refusal.code {
        ErrorCode::FencedInstance if epoch == GroupHeartbeat::JOIN => {
            KafkaError::UNRELEASED_INSTANCE_ID
        }
        ErrorCode::InvalidConfig => KafkaError::INVALID_REGULAR_EXPRESSION,
        _ => return refusal.into(),
    };
    GroupFailure::new(error, refusal.message)
}

pub(super) async fn consumer_group_describe(
    broker: &Broker,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let mut groups = Vec::new();
    let mut repeats = Repeats::new();
    for group_id in request.group_ids.into_iter().filter(|id| repeats.admit(id.clone())) {
        let mut described = ConsumerGroupDescribeResponseDescribedGroup::default();
        match describe(broker, &group_id).await {
            Ok(group) => {
                described.group_state = group.state.into();
                // Target assignments are computed immediately, so they never lag behind the group epoch.
                described.group_epoch = group.epoch;
                described.assignment_epoch = group.epoch;
                described.assignor_name = group.assignor.name().into();
                let members = group.members.into_iter();
                described.members = members.map(|member| describe_member(broker, member)).collect();
                if request.include_authorized_operations {
                    described.authorized_operations = broker.group_operations(&group_id);
                }
            }
            // After `GROUP_ID_NOT_FOUND`, tools fall back to DescribeGroups to look for a classic group.
            Err(failure) => {
                described.error_code = failure.error;
                described.error_message = Some(failure.message.into());
            }
        }
        groups.push(ConsumerGroupDescribeResponseDescribedGroup { group_id, ..described });
    }
    ConsumerGroupDescribeResponse { groups, ..Default::default() }
}

async fn describe(broker: &Broker, group: &str) -> Result<ConsumerGroup, GroupFailure> {
    broker.require_group(Operation::Describe, group)?;
    if !is_group_name(group) {
        return Err(INVALID_NAME);
    }
    match ask_coordinator(broker, group, ConsumerRequest::Describe).await? {
        ConsumerReply::Described(group) => Ok(group),
        _ => Err(WRONG_REPLY.into()),
    }
}

fn describe_member(broker: &Broker, member: ConsumerMember) -> ConsumerGroupDescribeResponseMember {
    let unless_empty = |text: String| Some(text).filter(|text| !text.is_empty());
    ConsumerGroupDescribeResponseMember {
        member_id: member.id,
        instance_id: unless_empty(member.instance),
        rack_id: unless_empty(member.rack),
        member_epoch: member.epoch,
        client_id: member.client_id,
        client_host: member.client_host,
        subscribed_topic_names: member.subscription.topics,
        subscribed_topic_regex: Some(member.subscription.pattern),
        assignment: describe_assignment(broker, member.assigned),
        target_assignment: describe_assignment(broker, member.target),
        member_type: MEMBER_TYPE_CONSUMER,
    }
}

pub(super) fn describe_assignment(
    broker: &Broker,
    topics: Vec<AssignedTopic>,
) -> ConsumerGroupDescribeResponseAssignment {
    let topics = topics.into_iter().map(|topic| ConsumerGroupDescribeResponseTopicPartitions {
        topic_id: ids::uuid_of(broker.cluster(), topic.id, topic.renames),
        topic_name: topic.name,
        partitions: topic.indexes.into_iter().map(u32::cast_signed).collect(),
    });
    ConsumerGroupDescribeResponseAssignment { topic_partitions: topics.collect() }
}
