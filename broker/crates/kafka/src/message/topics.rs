//! Messages that change topics, and read or change configs.

use super::api;
use crate::KafkaError;
use crate::codec::{Uuid, structs};

api!(19, CreateTopicsRequest -> CreateTopicsResponse, versions 2..=7, flexible from Some(5));

structs! {
    CreateTopicsRequest {
        topics: Vec<CreateTopicsRequestCreatableTopic>;
        timeout_ms: i32 = 60_000;
        validate_only: bool;
    }
    CreateTopicsRequestCreatableTopic {
        name: String;
        num_partitions: i32;
        replication_factor: i16;
        assignments: Vec<CreateTopicsRequestCreatableReplicaAssignment>;
        configs: Vec<NamedConfig>;
    }
    CreateTopicsRequestCreatableReplicaAssignment {
        partition_index: i32;
        broker_ids: Vec<i32>;
    }
    NamedConfig {
        name: String;
        value: Option<String>;
    }
    CreateTopicsResponse {
        throttle_time_ms: i32;
        topics: Vec<CreateTopicsResponseCreatableTopicResult>;
    }
    CreateTopicsResponseCreatableTopicResult {
        name: String;
        topic_id: Uuid, in 7..;
        error_code: KafkaError;
        error_message: Option<String>;
        topic_config_error_code: KafkaError, in 5.., tag 0;
        num_partitions: i32 = -1, in 5..;
        replication_factor: i16 = -1, in 5..;
        configs: Option<Vec<CreateTopicsResponseCreatableTopicConfigs>>, in 5..;
    }
    CreateTopicsResponseCreatableTopicConfigs {
        name: String;
        value: Option<String>;
        read_only: bool;
        config_source: i8 = -1;
        is_sensitive: bool;
    }
}

api!(20, DeleteTopicsRequest -> DeleteTopicsResponse, versions 1..=6, flexible from Some(4));

structs! {
    DeleteTopicsRequest {
        topics: Vec<DeleteTopicsRequestDeleteTopicState>, in 6..;
        topic_names: Vec<String>, in ..=5;
        timeout_ms: i32;
    }
    DeleteTopicsRequestDeleteTopicState {
        name: Option<String>;
        topic_id: Uuid;
    }
    DeleteTopicsResponse {
        throttle_time_ms: i32;
        responses: Vec<DeleteTopicsResponseDeletableTopicResult>;
    }
    DeleteTopicsResponseDeletableTopicResult {
        name: Option<String>, null in 6..;
        topic_id: Uuid, in 6..;
        error_code: KafkaError;
        error_message: Option<String>, in 5..;
    }
}

api!(37, CreatePartitionsRequest -> CreatePartitionsResponse, versions 0..=3, flexible from Some(2));

structs! {
    CreatePartitionsRequest {
        topics: Vec<CreatePartitionsRequestTopic>;
        timeout_ms: i32;
        validate_only: bool;
    }
    CreatePartitionsRequestTopic {
        name: String;
        count: i32;
        assignments: Option<Vec<CreatePartitionsRequestAssignment>>;
    }
    CreatePartitionsRequestAssignment {
        broker_ids: Vec<i32>;
    }
    CreatePartitionsResponse {
        throttle_time_ms: i32;
        results: Vec<CreatePartitionsResponseTopicResult>;
    }
    CreatePartitionsResponseTopicResult {
        name: String;
        error_code: KafkaError;
        error_message: Option<String>;
    }
}

api!(32, DescribeConfigsRequest -> DescribeConfigsResponse, versions 1..=4, flexible from Some(4));

structs! {
    DescribeConfigsRequest {
        resources: Vec<DescribeConfigsRequestResource>;
        include_synonyms: bool;
        include_documentation: bool, in 3..;
    }
    DescribeConfigsRequestResource {
        resource_type: i8;
        resource_name: String;
        configuration_keys: Option<Vec<String>>;
    }
    DescribeConfigsResponse {
        throttle_time_ms: i32;
        results: Vec<DescribeConfigsResponseResult>;
    }
    DescribeConfigsResponseResult {
        error_code: KafkaError;
        error_message: Option<String>;
        resource_type: i8;
        resource_name: String;
        configs: Vec<DescribeConfigsResponseResourceResult>;
    }
    DescribeConfigsResponseResourceResult {
        name: String;
        value: Option<String>;
        read_only: bool;
        config_source: i8 = -1;
        is_sensitive: bool;
        synonyms: Vec<DescribeConfigsResponseSynonym>;
        config_type: i8, in 3..;
        documentation: Option<String>, in 3..;
    }
    DescribeConfigsResponseSynonym {
        name: String;
        value: Option<String>;
        source: i8;
    }
}

api!(33, AlterConfigsRequest -> AlterConfigsResponse, versions 0..=2, flexible from Some(2));

structs! {
    AlterConfigsRequest {
        resources: Vec<AlterConfigsRequestResource>;
        validate_only: bool;
    }
    AlterConfigsRequestResource {
        resource_type: i8;
        resource_name: String;
        configs: Vec<NamedConfig>;
    }
    AlterConfigsResponse {
        throttle_time_ms: i32;
        responses: Vec<AlterConfigsResponseResource>;
    }
    AlterConfigsResponseResource {
        error_code: KafkaError;
        error_message: Option<String>;
        resource_type: i8;
        resource_name: String;
    }
}

api!(44, IncrementalAlterConfigsRequest -> AlterConfigsResponse, versions 0..=1, flexible from Some(1));

structs! {
    IncrementalAlterConfigsRequest {
        resources: Vec<IncrementalAlterConfigsRequestAlterConfigsResource>;
        validate_only: bool;
    }
    IncrementalAlterConfigsRequestAlterConfigsResource {
        resource_type: i8;
        resource_name: String;
        configs: Vec<IncrementalAlterConfigsRequestAlterableConfig>;
    }
    IncrementalAlterConfigsRequestAlterableConfig {
        name: String;
        config_operation: i8;
        value: Option<String>;
    }
}

api!(74, ListConfigResourcesRequest -> ListConfigResourcesResponse, versions 0..=1, flexible from Some(0));

structs! {
    ListConfigResourcesRequest {
        resource_types: Vec<i8>, in 1..;
    }
    ListConfigResourcesResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        config_resources: Vec<ListConfigResourcesResponseResource>;
    }
    ListConfigResourcesResponseResource {
        resource_name: String;
        resource_type: i8 = 16, in 1..;
    }
}
