//! JoinGroup, SyncGroup, Heartbeat and LeaveGroup: the lifecycle of a classic group member.
//!
//! The group logic is in the coordinator. This module handles only the differences between versions.

use corelog_api::kafka_group::classic::{
    ClassicError, ClassicReply, ClassicRequest, Join, JoinKind, Joined, MemberData, MemberName,
    MemberProfile, Membership, Protocol, SyncAssignments,
};
use corelog_api::kafka_group::{KafkaGroupReply, KafkaGroupRequest};
use corelog_api::{Refusal, Reply};
use corelog_protocol::access::Operation;
use corelog_protocol::message::GROUP_NAME_BYTES_MAX;

use super::coordinator::{coordinator_error, is_group_name};
use super::leaders::relay_leave;
use super::shortened;
use crate::message::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse,
    JoinGroupResponseMember, LeaveGroupRequest, LeaveGroupResponse, LeaveGroupResponseMember,
    SyncGroupRequest, SyncGroupResponse,
};
use crate::{Broker, KafkaError};

/// First version of JoinGroup whose clients rejoin with the member id they are given.
const JOIN_RESERVES_ID_FROM: i16 = 4;
/// First version of JoinGroup that can tell the leader to skip the assignment.
const JOIN_SKIPS_ASSIGNMENT_FROM: i16 = 9;
/// First version of LeaveGroup with a list of members.
const LEAVE_HAS_LIST_FROM: i16 = 3;
/// The length of a member id's suffix, which is a dash and a UUID.
const ID_SUFFIX_BYTES: usize = 37;

pub(super) async fn join_group(broker: &Broker, request: JoinGroupRequest) -> JoinGroupResponse {
    let kind = match broker.version() {
        _ if !request.member_id.is_empty() => JoinKind::Known,
        JOIN_RESERVES_ID_FROM.. => JoinKind::Reservation,
        _ => JoinKind::New,
    };
    let member = match kind {
        JoinKind::Known => request.member_id.clone(),
        _ => draw_id(broker, request.group_instance_id.as_deref().unwrap_or(broker.client_id())),
    };

    let session_timeout_ms = request.session_timeout_ms.try_into().unwrap_or(0);
    let protocols = request
        .protocols
        .into_iter()
        .map(|protocol| Protocol { name: protocol.name, metadata: protocol.metadata.into() });
    let profile = MemberProfile {
        instance: request.group_instance_id,
        client_id: shortened(broker.client_id(), GROUP_NAME_BYTES_MAX).into(),
        client_host: broker.client_host(),
        session_timeout_ms,
        // Version 0 has no rebalance timeout, and uses the session timeout for both purposes.
        rebalance_timeout_ms: request.rebalance_timeout_ms.try_into().unwrap_or(session_timeout_ms),
        protocols: protocols.collect(),
    };

    let join = Join { member: member.clone(), kind, protocol_type: request.protocol_type, profile };
    match ask(broker, request.group_id, ClassicRequest::Join(join)).await {
        Ok(ClassicReply::Joined(joined)) => joined_response(broker, member, joined),
        result => {
            let error_code = error_of(result);
            let is_reserved = error_code == KafkaError::MEMBER_ID_REQUIRED;
            let member_id = if is_reserved { member } else { request.member_id };
            JoinGroupResponse { error_code, member_id, ..Default::default() }
        }
    }
}

fn joined_response(broker: &Broker, member_id: String, joined: Joined) -> JoinGroupResponse {
    let members = joined.members.into_iter().map(|entry| JoinGroupResponseMember {
        member_id: entry.member.id,
        group_instance_id: entry.member.instance,
        metadata: entry.data.to_vec(),
    });
    let mut response = JoinGroupResponse {
        generation_id: joined.generation,
        protocol_type: Some(joined.protocol_type),
        protocol_name: Some(joined.protocol),
        leader: joined.leader,
        member_id,
        members: members.collect(),
        ..Default::default()
    };
    if let Some(previous_id) = joined.replaced_leader {
        if broker.version() >= JOIN_SKIPS_ASSIGNMENT_FROM {
            response.skip_assignment = true;
        } else {
            // An older client cannot be told to skip the assignment, and always runs it if it is the leader. So the
            // response names the member's previous id as the leader, which makes the client act as a follower.
            response.leader = previous_id;
            response.members.clear();
        }
    }
    response
}

/// Generates a random member id. As in Kafka, the id starts with the client's name, because tools display member ids.
fn draw_id(broker: &Broker, client: &str) -> String {
    let client = shortened(client, GROUP_NAME_BYTES_MAX - ID_SUFFIX_BYTES);
    let mut uuid = format!("{:016x}{:016x}", broker.random(), broker.random());
    for dash_at in [8, 13, 18, 23] {
        uuid.insert(dash_at, '-');
    }
    format!("{client}-{uuid}")
}

pub(super) async fn sync_group(broker: &Broker, request: SyncGroupRequest) -> SyncGroupResponse {
    let assignments = request.assignments.into_iter().map(|entry| MemberData {
        member: MemberName { id: entry.member_id, instance: None },
        data: entry.assignment.into(),
    });
    let member = MemberName { id: request.member_id, instance: request.group_instance_id };
    let sync = SyncAssignments {
        membership: Membership { member, generation: request.generation_id },
        protocol_type: request.protocol_type,
        protocol: request.protocol_name,
        assignments: assignments.collect(),
    };
    match ask(broker, request.group_id, ClassicRequest::Sync(sync)).await {
        Ok(ClassicReply::Synced(synced)) => SyncGroupResponse {
            protocol_type: Some(synced.protocol_type),
            protocol_name: Some(synced.protocol),
            assignment: synced.assignment.to_vec(),
            ..Default::default()
        },
        result => {
            SyncGroupResponse { error_code: error_within_generation(result), ..Default::default() }
        }
    }
}

pub(super) async fn heartbeat(broker: &Broker, request: HeartbeatRequest) -> HeartbeatResponse {
    let member = MemberName { id: request.member_id, instance: request.group_instance_id };
    let membership = Membership { member, generation: request.generation_id };
    let error_code =
        match ask(broker, request.group_id, ClassicRequest::Heartbeat(membership)).await {
            Ok(ClassicReply::Alive) => KafkaError::NONE,
            result => error_within_generation(result),
        };
    HeartbeatResponse { error_code, ..Default::default() }
}

pub(super) async fn leave_group(broker: &Broker, request: LeaveGroupRequest) -> LeaveGroupResponse {
    let has_list = broker.version() >= LEAVE_HAS_LIST_FROM;
    let names: Vec<_> = if has_list {
        let members = request.members.into_iter();
        members
            .map(|member| MemberName { id: member.member_id, instance: member.group_instance_id })
            .collect()
    } else {
        vec![MemberName { id: request.member_id, instance: None }]
    };

    let group = request.group_id;
    let results = match ask(broker, group.clone(), ClassicRequest::Leave(names.clone())).await {
        Ok(ClassicReply::Left(results)) => results,
        result => {
            let error_code = error_of(result);
            match &names[..] {
                [MemberName { id, instance: None }]
                    if relay_leave(broker, &group, id, error_code).await =>
                {
                    vec![Ok(())]
                }
                _ => return LeaveGroupResponse { error_code, ..Default::default() },
            }
        }
    };

    let mut response = LeaveGroupResponse::default();
    for (name, result) in names.into_iter().zip(results) {
        let error_code = result.map_or_else(error_code, |()| KafkaError::NONE);
        if has_list {
            let (member_id, group_instance_id) = (name.id, name.instance);
            response.members.push(LeaveGroupResponseMember {
                member_id,
                group_instance_id,
                error_code,
            });
        } else {
            response.error_code = error_code;
        }
    }
    response
}

/// Passes a request to the group's coordinator.
async fn ask(
    broker: &Broker,
    group: String,
    request: ClassicRequest,
) -> Result<ClassicReply, KafkaError> {
    broker.require_group(Operation::Read, &group)?;
    if !is_group_name(&group) {
        return Err(KafkaError::INVALID_GROUP_ID);
    }
    request.check().or(Err(KafkaError::INVALID_REQUEST))?;
    classic_reply(broker.call(KafkaGroupRequest::Classic { group, request }).await)
}

pub(super) fn classic_reply(result: Result<Reply, Refusal>) -> Result<ClassicReply, KafkaError> {
    if let Reply::KafkaGroup(reply) = result.map_err(coordinator_error)?
        && let KafkaGroupReply::Classic(reply) = *reply
    {
        return Ok(reply);
    }
    Err(KafkaError::UNKNOWN_SERVER_ERROR)
}

/// The error for a request that did not get the expected kind of reply.
pub(super) fn error_of(result: Result<ClassicReply, KafkaError>) -> KafkaError {
    match result {
        Ok(ClassicReply::Failed(error)) => error_code(error),
        Ok(_) => KafkaError::UNKNOWN_SERVER_ERROR,
        Err(error) => error,
    }
}

/// Like `error_of`, but replaces `COORDINATOR_LOAD_IN_PROGRESS`. Kafka never sends that error to a member of the
/// current generation, and the Java client treats it as fatal.
fn error_within_generation(result: Result<ClassicReply, KafkaError>) -> KafkaError {
    match error_of(result) {
        KafkaError::COORDINATOR_LOAD_IN_PROGRESS => KafkaError::COORDINATOR_NOT_AVAILABLE,
        error => error,
    }
}

pub(super) fn error_code(error: ClassicError) -> KafkaError {
    match error {
        ClassicError::IllegalGeneration => KafkaError::ILLEGAL_GENERATION,
        ClassicError::InconsistentProtocol => KafkaError::INCONSISTENT_GROUP_PROTOCOL,
        ClassicError::UnknownMember => KafkaError::UNKNOWN_MEMBER_ID,
        ClassicError::InvalidSessionTimeout => KafkaError::INVALID_SESSION_TIMEOUT,
        ClassicError::RebalanceInProgress => KafkaError::REBALANCE_IN_PROGRESS,
        ClassicError::MemberIdRequired => KafkaError::MEMBER_ID_REQUIRED,
        // Clients surface this error to the application. After a retriable error, they would just retry silently.
        ClassicError::GroupFull | ClassicError::NoMemory => KafkaError::GROUP_MAX_SIZE_REACHED,
        ClassicError::FencedInstance => KafkaError::FENCED_INSTANCE_ID,
        ClassicError::UnknownGroup | ClassicError::NotClassic => KafkaError::GROUP_ID_NOT_FOUND,
    }
}
