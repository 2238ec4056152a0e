//! Messages about the cluster, its nodes and its ACLs.

use super::api;
use crate::KafkaError;
use crate::codec::{Uuid, structs};

api!(18, ApiVersionsRequest -> ApiVersionsResponse, versions 0..=5, flexible from Some(3));

structs! {
    ApiVersionsRequest {
        client_software_name: String, in 3..;
        client_software_version: String, in 3..;
        cluster_id: Option<String>, in 5..;
        node_id: i32 = -1, in 5..;
    }
    ApiVersionsResponse {
        error_code: KafkaError;
        api_keys: Vec<ApiVersionsResponseApiVersion>;
        throttle_time_ms: i32, in 1..;
        supported_features: Vec<ApiVersionsResponseSupportedFeatureKey>, in 3.., tag 0;
        finalized_features_epoch: i64 = -1, in 3.., tag 1;
        finalized_features: Vec<ApiVersionsResponseFinalizedFeatureKey>, in 3.., tag 2;
        zk_migration_ready: bool, in 3.., tag 3;
    }
    ApiVersionsResponseApiVersion {
        api_key: i16;
        min_version: i16;
        max_version: i16;
    }
    ApiVersionsResponseSupportedFeatureKey {
        name: String;
        min_version: i16;
        max_version: i16;
    }
    ApiVersionsResponseFinalizedFeatureKey {
        name: String;
        max_version_level: i16;
        min_version_level: i16;
    }
}

api!(3, MetadataRequest -> MetadataResponse, versions 0..=13, flexible from Some(9));

structs! {
    MetadataRequest {
        topics: Option<Vec<MetadataRequestTopic>>, null in 1..;
        allow_auto_topic_creation: bool = true, in 4..;
        include_cluster_authorized_operations: bool, in 8..=10;
        include_topic_authorized_operations: bool, in 8..;
    }
    MetadataRequestTopic {
        topic_id: Uuid, in 10..;
        name: Option<String>, null in 10..;
    }
    MetadataResponse {
        throttle_time_ms: i32, in 3..;
        brokers: Vec<MetadataResponseBroker>;
        cluster_id: Option<String>, in 2..;
        controller_id: i32 = -1, in 1..;
        topics: Vec<MetadataResponseTopic>;
        cluster_authorized_operations: i32 = i32::MIN, in 8..=10;
        error_code: KafkaError, in 13..;
    }
    MetadataResponseBroker {
        node_id: i32;
        host: String;
        port: i32;
        rack: Option<String>, in 1..;
    }
    MetadataResponseTopic {
        error_code: KafkaError;
        name: Option<String>, null in 12..;
        topic_id: Uuid, in 10..;
        is_internal: bool, in 1..;
        partitions: Vec<MetadataResponsePartition>;
        topic_authorized_operations: i32 = i32::MIN, in 8..;
    }
    MetadataResponsePartition {
        error_code: KafkaError;
        partition_index: i32;
        leader_id: i32;
        leader_epoch: i32 = -1, in 7..;
        replica_nodes: Vec<i32>;
        isr_nodes: Vec<i32>;
        offline_replicas: Vec<i32>, in 5..;
    }
}

api!(60, DescribeClusterRequest -> DescribeClusterResponse, versions 0..=2, flexible from Some(0));

structs! {
    DescribeClusterRequest {
        include_cluster_authorized_operations: bool;
        endpoint_type: i8 = 1, in 1..;
        include_fenced_brokers: bool, in 2..;
    }
    DescribeClusterResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        endpoint_type: i8 = 1, in 1..;
        cluster_id: String;
        controller_id: i32 = -1;
        brokers: Vec<DescribeClusterResponseBroker>;
        cluster_authorized_operations: i32 = i32::MIN;
    }
    DescribeClusterResponseBroker {
        broker_id: i32;
        host: String;
        port: i32;
        rack: Option<String>;
        is_fenced: bool, in 2..;
    }
}

api!(75, DescribeTopicPartitionsRequest -> DescribeTopicPartitionsResponse, versions 0..=0, flexible from Some(0));

structs! {
    DescribeTopicPartitionsRequest {
        topics: Vec<DescribeTopicPartitionsRequestTopic>;
        response_partition_limit: i32 = 2_000;
        cursor: Option<DescribeTopicPartitionsCursor>;
    }
    DescribeTopicPartitionsRequestTopic {
        name: String;
    }
    DescribeTopicPartitionsCursor {
        topic_name: String;
        partition_index: i32;
    }
    DescribeTopicPartitionsResponse {
        throttle_time_ms: i32;
        topics: Vec<DescribeTopicPartitionsResponseTopic>;
        next_cursor: Option<DescribeTopicPartitionsCursor>;
    }
    DescribeTopicPartitionsResponseTopic {
        error_code: KafkaError;
        name: Option<String>;
        topic_id: Uuid;
        is_internal: bool;
        partitions: Vec<DescribeTopicPartitionsResponsePartition>;
        topic_authorized_operations: i32 = i32::MIN;
    }
    DescribeTopicPartitionsResponsePartition {
        error_code: KafkaError;
        partition_index: i32;
        leader_id: i32;
        leader_epoch: i32 = -1;
        replica_nodes: Vec<i32>;
        isr_nodes: Vec<i32>;
        eligible_leader_replicas: Option<Vec<i32>>;
        last_known_elr: Option<Vec<i32>>;
        offline_replicas: Vec<i32>;
    }
}

api!(35, DescribeLogDirsRequest -> DescribeLogDirsResponse, versions 1..=5, flexible from Some(2));

structs! {
    DescribeLogDirsRequest {
        topics: Option<Vec<DescribeLogDirsRequestDescribableLogDirTopic>>;
    }
    DescribeLogDirsRequestDescribableLogDirTopic {
        topic: String;
        partitions: Vec<i32>;
    }
    DescribeLogDirsResponse {
        throttle_time_ms: i32;
        error_code: KafkaError, in 3..;
        results: Vec<DescribeLogDirsResponseResult>;
    }
    DescribeLogDirsResponseResult {
        error_code: KafkaError;
        log_dir: String;
        topics: Vec<DescribeLogDirsResponseTopic>;
        total_bytes: i64 = -1, in 4..;
        usable_bytes: i64 = -1, in 4..;
        is_cordoned: bool, in 5..;
    }
    DescribeLogDirsResponseTopic {
        name: String;
        partitions: Vec<DescribeLogDirsResponsePartition>;
    }
    DescribeLogDirsResponsePartition {
        partition_index: i32;
        partition_size: i64;
        offset_lag: i64;
        is_future_key: bool;
    }
}

api!(29, DescribeAclsRequest -> DescribeAclsResponse, versions 1..=3, flexible from Some(2));

structs! {
    DescribeAclsRequest {
        resource_type_filter: i8;
        resource_name_filter: Option<String>;
        pattern_type_filter: i8 = 3;
        principal_filter: Option<String>;
        host_filter: Option<String>;
        operation: i8;
        permission_type: i8;
    }
    DescribeAclsResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        resources: Vec<DescribeAclsResponseResource>;
    }
    DescribeAclsResponseResource {
        resource_type: i8;
        resource_name: String;
        pattern_type: i8 = 3;
        acls: Vec<DescribeAclsResponseAclDescription>;
    }
    DescribeAclsResponseAclDescription {
        principal: String;
        host: String;
        operation: i8;
        permission_type: i8;
    }
}

api!(30, CreateAclsRequest -> CreateAclsResponse, versions 1..=3, flexible from Some(2));

structs! {
    CreateAclsRequest {
        creations: Vec<CreateAclsRequestAclCreation>;
    }
    CreateAclsRequestAclCreation {
        resource_type: i8;
        resource_name: String;
        resource_pattern_type: i8 = 3;
        principal: String;
        host: String;
        operation: i8;
        permission_type: i8;
    }
    CreateAclsResponse {
        throttle_time_ms: i32;
        results: Vec<CreateAclsResponseAclCreationResult>;
    }
    CreateAclsResponseAclCreationResult {
        error_code: KafkaError;
        error_message: Option<String>;
    }
}

/// Each filter of DeleteAcls has the fields of a whole DescribeAcls request.
pub type AclFilter = DescribeAclsRequest;

api!(31, DeleteAclsRequest -> DeleteAclsResponse, versions 1..=3, flexible from Some(2));

structs! {
    DeleteAclsRequest {
        filters: Vec<AclFilter>;
    }
    DeleteAclsResponse {
        throttle_time_ms: i32;
        filter_results: Vec<DeleteAclsResponseFilterResult>;
    }
    DeleteAclsResponseFilterResult {
        error_code: KafkaError;
        error_message: Option<String>;
        matching_acls: Vec<DeleteAclsResponseMatchingAcl>;
    }
    DeleteAclsResponseMatchingAcl {
        error_code: KafkaError;
        error_message: Option<String>;
        resource_type: i8;
        resource_name: String;
        pattern_type: i8 = 3;
        principal: String;
        host: String;
        operation: i8;
        permission_type: i8;
    }
}
