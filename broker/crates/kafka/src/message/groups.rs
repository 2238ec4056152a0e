//! Group membership messages, for both the classic protocol and KIP-848.

use super::{TopicIdPartitions, api};
use crate::KafkaError;
use crate::codec::{Uuid, structs};

api!(10, FindCoordinatorRequest -> FindCoordinatorResponse, versions 0..=6, flexible from Some(3));

structs! {
    FindCoordinatorRequest {
        key: String, in ..=3;
        key_type: i8, in 1..;
        coordinator_keys: Vec<String>, in 4..;
    }
    FindCoordinatorResponse {
        throttle_time_ms: i32, in 1..;
        error_code: KafkaError, in ..=3;
        error_message: Option<String>, in 1..=3;
        node_id: i32, in ..=3;
        host: String, in ..=3;
        port: i32, in ..=3;
        coordinators: Vec<FindCoordinatorResponseCoordinator>, in 4..;
    }
    FindCoordinatorResponseCoordinator {
        key: String;
        node_id: i32;
        host: String;
        port: i32;
        error_code: KafkaError;
        error_message: Option<String>;
    }
}

api!(11, JoinGroupRequest -> JoinGroupResponse, versions 0..=9, flexible from Some(6));

structs! {
    JoinGroupRequest {
        group_id: String;
        session_timeout_ms: i32;
        rebalance_timeout_ms: i32 = -1, in 1..;
        member_id: String;
        group_instance_id: Option<String>, in 5..;
        protocol_type: String;
        protocols: Vec<JoinGroupRequestProtocol>;
        reason: Option<String>, in 8..;
    }
    JoinGroupRequestProtocol {
        name: String;
        metadata: Vec<u8>;
    }
    JoinGroupResponse {
        throttle_time_ms: i32, in 2..;
        error_code: KafkaError;
        generation_id: i32 = -1;
        protocol_type: Option<String>, in 7..;
        protocol_name: Option<String>, null in 7..;
        leader: String;
        skip_assignment: bool, in 9..;
        member_id: String;
        members: Vec<JoinGroupResponseMember>;
    }
    JoinGroupResponseMember {
        member_id: String;
        group_instance_id: Option<String>, in 5..;
        metadata: Vec<u8>;
    }
}

api!(14, SyncGroupRequest -> SyncGroupResponse, versions 0..=5, flexible from Some(4));

structs! {
    SyncGroupRequest {
        group_id: String;
        generation_id: i32;
        member_id: String;
        group_instance_id: Option<String>, in 3..;
        protocol_type: Option<String>, in 5..;
        protocol_name: Option<String>, in 5..;
        assignments: Vec<SyncGroupRequestAssignment>;
    }
    SyncGroupRequestAssignment {
        member_id: String;
        assignment: Vec<u8>;
    }
    SyncGroupResponse {
        throttle_time_ms: i32, in 1..;
        error_code: KafkaError;
        protocol_type: Option<String>, in 5..;
        protocol_name: Option<String>, in 5..;
        assignment: Vec<u8>;
    }
}

api!(12, HeartbeatRequest -> HeartbeatResponse, versions 0..=4, flexible from Some(4));

structs! {
    HeartbeatRequest {
        group_id: String;
        generation_id: i32;
        member_id: String;
        group_instance_id: Option<String>, in 3..;
    }
    HeartbeatResponse {
        throttle_time_ms: i32, in 1..;
        error_code: KafkaError;
    }
}

api!(13, LeaveGroupRequest -> LeaveGroupResponse, versions 0..=5, flexible from Some(4));

structs! {
    LeaveGroupRequest {
        group_id: String;
        member_id: String, in ..=2;
        members: Vec<LeaveGroupRequestMemberIdentity>, in 3..;
    }
    LeaveGroupRequestMemberIdentity {
        member_id: String;
        group_instance_id: Option<String>;
        reason: Option<String>, in 5..;
    }
    LeaveGroupResponse {
        throttle_time_ms: i32, in 1..;
        error_code: KafkaError;
        members: Vec<LeaveGroupResponseMember>, in 3..;
    }
    LeaveGroupResponseMember {
        member_id: String;
        group_instance_id: Option<String>;
        error_code: KafkaError;
    }
}

api!(15, DescribeGroupsRequest -> DescribeGroupsResponse, versions 0..=6, flexible from Some(5));

structs! {
    DescribeGroupsRequest {
        groups: Vec<String>;
        include_authorized_operations: bool, in 3..;
    }
    DescribeGroupsResponse {
        throttle_time_ms: i32, in 1..;
        groups: Vec<DescribeGroupsResponseDescribedGroup>;
    }
    DescribeGroupsResponseDescribedGroup {
        error_code: KafkaError;
        error_message: Option<String>, in 6..;
        group_id: String;
        group_state: String;
        protocol_type: String;
        protocol_data: String;
        members: Vec<DescribeGroupsResponseDescribedGroupMember>;
        authorized_operations: i32 = i32::MIN, in 3..;
    }
    DescribeGroupsResponseDescribedGroupMember {
        member_id: String;
        group_instance_id: Option<String>, in 4..;
        client_id: String;
        client_host: String;
        member_metadata: Vec<u8>;
        member_assignment: Vec<u8>;
    }
}

api!(16, ListGroupsRequest -> ListGroupsResponse, versions 0..=5, flexible from Some(3));

structs! {
    ListGroupsRequest {
        states_filter: Vec<String>, in 4..;
        types_filter: Vec<String>, in 5..;
    }
    ListGroupsResponse {
        throttle_time_ms: i32, in 1..;
        error_code: KafkaError;
        groups: Vec<ListGroupsResponseListedGroup>;
    }
    ListGroupsResponseListedGroup {
        group_id: String;
        protocol_type: String;
        group_state: String, in 4..;
        group_type: String, in 5..;
    }
}

api!(42, DeleteGroupsRequest -> DeleteGroupsResponse, versions 0..=3, flexible from Some(2));

structs! {
    DeleteGroupsRequest {
        groups_names: Vec<String>;
    }
    DeleteGroupsResponse {
        throttle_time_ms: i32;
        results: Vec<DeleteGroupsResponseDeletableGroupResult>;
    }
    DeleteGroupsResponseDeletableGroupResult {
        group_id: String;
        error_code: KafkaError;
        error_message: Option<String>, in 3..;
    }
}

api!(68, ConsumerGroupHeartbeatRequest -> ConsumerGroupHeartbeatResponse, versions 0..=1, flexible from Some(0));

structs! {
    ConsumerGroupHeartbeatRequest {
        group_id: String;
        member_id: String;
        member_epoch: i32;
        instance_id: Option<String>;
        rack_id: Option<String>;
        rebalance_timeout_ms: i32 = -1;
        subscribed_topic_names: Option<Vec<String>>;
        subscribed_topic_regex: Option<String>, in 1..;
        server_assignor: Option<String>;
        topic_partitions: Option<Vec<TopicIdPartitions>>;
    }
    ConsumerGroupHeartbeatResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        member_id: Option<String>;
        member_epoch: i32;
        heartbeat_interval_ms: i32;
        assignment: Option<ConsumerGroupHeartbeatResponseAssignment>;
    }
    ConsumerGroupHeartbeatResponseAssignment {
        topic_partitions: Vec<TopicIdPartitions>;
    }
}

api!(69, ConsumerGroupDescribeRequest -> ConsumerGroupDescribeResponse, versions 0..=1, flexible from Some(0));

structs! {
    ConsumerGroupDescribeRequest {
        group_ids: Vec<String>;
        include_authorized_operations: bool;
    }
    ConsumerGroupDescribeResponse {
        throttle_time_ms: i32;
        groups: Vec<ConsumerGroupDescribeResponseDescribedGroup>;
    }
    ConsumerGroupDescribeResponseDescribedGroup {
        error_code: KafkaError;
        error_message: Option<String>;
        group_id: String;
        group_state: String;
        group_epoch: i32;
        assignment_epoch: i32;
        assignor_name: String;
        members: Vec<ConsumerGroupDescribeResponseMember>;
        authorized_operations: i32 = i32::MIN;
    }
    ConsumerGroupDescribeResponseMember {
        member_id: String;
        instance_id: Option<String>;
        rack_id: Option<String>;
        member_epoch: i32;
        client_id: String;
        client_host: String;
        subscribed_topic_names: Vec<String>;
        subscribed_topic_regex: Option<String>;
        assignment: ConsumerGroupDescribeResponseAssignment;
        target_assignment: ConsumerGroupDescribeResponseAssignment;
        member_type: i8 = -1, in 1..;
    }
    ConsumerGroupDescribeResponseAssignment {
        topic_partitions: Vec<ConsumerGroupDescribeResponseTopicPartitions>;
    }
    ConsumerGroupDescribeResponseTopicPartitions {
        topic_id: Uuid;
        topic_name: String;
        partitions: Vec<i32>;
    }
}
