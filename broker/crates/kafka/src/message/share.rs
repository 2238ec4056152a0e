//! Messages of share groups (KIP-932). Where Kafka declares the same struct separately for each message, it is declared
//! only once here.

use super::{
    ConsumerGroupDescribeResponseAssignment, ConsumerGroupHeartbeatResponse, LeaderIdAndEpoch,
    NodeEndpoint, PartitionResult, TopicIdPartitions, api,
};
use crate::KafkaError;
use crate::codec::{Records, Uuid, structs};

api!(76, ShareGroupHeartbeatRequest -> ConsumerGroupHeartbeatResponse, versions 1..=1, flexible from Some(0));

structs! {
    ShareGroupHeartbeatRequest {
        group_id: String;
        member_id: String;
        member_epoch: i32;
        rack_id: Option<String>;
        subscribed_topic_names: Option<Vec<String>>;
    }
}

api!(77, ShareGroupDescribeRequest -> ShareGroupDescribeResponse, versions 1..=1, flexible from Some(0));

structs! {
    ShareGroupDescribeRequest {
        group_ids: Vec<String>;
        include_authorized_operations: bool;
    }
    ShareGroupDescribeResponse {
        throttle_time_ms: i32;
        groups: Vec<ShareGroupDescribeResponseDescribedGroup>;
    }
    ShareGroupDescribeResponseDescribedGroup {
        error_code: KafkaError;
        error_message: Option<String>;
        group_id: String;
        group_state: String;
        group_epoch: i32;
        assignment_epoch: i32;
        assignor_name: String;
        members: Vec<ShareGroupDescribeResponseMember>;
        authorized_operations: i32 = i32::MIN;
    }
    ShareGroupDescribeResponseMember {
        member_id: String;
        rack_id: Option<String>;
        member_epoch: i32;
        client_id: String;
        client_host: String;
        subscribed_topic_names: Vec<String>;
        assignment: ConsumerGroupDescribeResponseAssignment;
    }
}

api!(78, ShareFetchRequest -> ShareFetchResponse, versions 1..=2, flexible from Some(0));

structs! {
    ShareFetchRequest {
        group_id: Option<String>;
        member_id: Option<String>;
        share_session_epoch: i32;
        max_wait_ms: i32;
        min_bytes: i32;
        max_bytes: i32 = i32::MAX;
        max_records: i32;
        batch_size: i32;
        share_acquire_mode: i8, in 2..;
        is_renew_ack: bool, in 2..;
        topics: Vec<ShareRequestTopic>;
        forgotten_topics_data: Vec<TopicIdPartitions>;
    }
    ShareRequestTopic {
        topic_id: Uuid;
        partitions: Vec<ShareRequestPartition>;
    }
    ShareRequestPartition {
        partition_index: i32;
        acknowledgement_batches: Vec<AcknowledgementBatch>;
    }
    AcknowledgementBatch {
        first_offset: i64;
        last_offset: i64;
        acknowledge_types: Vec<i8>;
    }
    ShareFetchResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        acquisition_lock_timeout_ms: i32;
        responses: Vec<ShareFetchResponseTopic>;
        node_endpoints: Vec<NodeEndpoint>;
    }
    ShareFetchResponseTopic {
        topic_id: Uuid;
        partitions: Vec<ShareFetchResponsePartition>;
    }
    ShareFetchResponsePartition {
        partition_index: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        acknowledge_error_code: KafkaError;
        acknowledge_error_message: Option<String>;
        current_leader: LeaderIdAndEpoch;
        records: Records;
        acquired_records: Vec<AcquiredRecords>;
    }
    AcquiredRecords {
        first_offset: i64;
        last_offset: i64;
        delivery_count: i16;
    }
}

api!(79, ShareAcknowledgeRequest -> ShareAcknowledgeResponse, versions 1..=2, flexible from Some(0));

structs! {
    ShareAcknowledgeRequest {
        group_id: Option<String>;
        member_id: Option<String>;
        share_session_epoch: i32;
        is_renew_ack: bool, in 2..;
        topics: Vec<ShareRequestTopic>;
    }
    ShareAcknowledgeResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        acquisition_lock_timeout_ms: i32, in 2..;
        responses: Vec<ShareAcknowledgeResponseTopic>;
        node_endpoints: Vec<NodeEndpoint>;
    }
    ShareAcknowledgeResponseTopic {
        topic_id: Uuid;
        partitions: Vec<ShareAcknowledgeResponsePartition>;
    }
    ShareAcknowledgeResponsePartition {
        partition_index: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        current_leader: LeaderIdAndEpoch;
    }
}

api!(90, DescribeShareGroupOffsetsRequest -> DescribeShareGroupOffsetsResponse, versions 0..=1, flexible from Some(0));

structs! {
    DescribeShareGroupOffsetsRequest {
        groups: Vec<DescribeShareGroupOffsetsRequestGroup>;
    }
    DescribeShareGroupOffsetsRequestGroup {
        group_id: String;
        topics: Option<Vec<DescribeShareGroupOffsetsRequestTopic>>;
    }
    DescribeShareGroupOffsetsRequestTopic {
        topic_name: String;
        partitions: Vec<i32>;
    }
    DescribeShareGroupOffsetsResponse {
        throttle_time_ms: i32;
        groups: Vec<DescribeShareGroupOffsetsResponseGroup>;
    }
    DescribeShareGroupOffsetsResponseGroup {
        group_id: String;
        topics: Vec<DescribeShareGroupOffsetsResponseTopic>;
        error_code: KafkaError;
        error_message: Option<String>;
    }
    DescribeShareGroupOffsetsResponseTopic {
        topic_name: String;
        topic_id: Uuid;
        partitions: Vec<DescribeShareGroupOffsetsResponsePartition>;
    }
    DescribeShareGroupOffsetsResponsePartition {
        partition_index: i32;
        start_offset: i64;
        leader_epoch: i32;
        lag: i64 = -1, in 1..;
        error_code: KafkaError;
        error_message: Option<String>;
    }
}

api!(91, AlterShareGroupOffsetsRequest -> AlterShareGroupOffsetsResponse, versions 0..=0, flexible from Some(0));

structs! {
    AlterShareGroupOffsetsRequest {
        group_id: String;
        topics: Vec<AlterShareGroupOffsetsRequestTopic>;
    }
    AlterShareGroupOffsetsRequestTopic {
        topic_name: String;
        partitions: Vec<AlterShareGroupOffsetsRequestPartition>;
    }
    AlterShareGroupOffsetsRequestPartition {
        partition_index: i32;
        start_offset: i64;
    }
    AlterShareGroupOffsetsResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        responses: Vec<AlterShareGroupOffsetsResponseTopic>;
    }
    AlterShareGroupOffsetsResponseTopic {
        topic_name: String;
        topic_id: Uuid;
        partitions: Vec<PartitionResult>;
    }
}

api!(92, DeleteShareGroupOffsetsRequest -> DeleteShareGroupOffsetsResponse, versions 0..=0, flexible from Some(0));

structs! {
    DeleteShareGroupOffsetsRequest {
        group_id: String;
        topics: Vec<DeleteShareGroupOffsetsRequestTopic>;
    }
    DeleteShareGroupOffsetsRequestTopic {
        topic_name: String;
    }
    DeleteShareGroupOffsetsResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        responses: Vec<DeleteShareGroupOffsetsResponseTopic>;
    }
    DeleteShareGroupOffsetsResponseTopic {
        topic_name: String;
        topic_id: Uuid;
        error_code: KafkaError;
        error_message: Option<String>;
    }
}
