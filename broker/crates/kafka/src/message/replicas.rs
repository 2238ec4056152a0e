//! Messages about partition leaders and replicas, and about the metadata quorum.

use super::{NamedPartitions, PartitionResult, api};
use crate::KafkaError;
use crate::codec::{Uuid, structs};

api!(43, ElectLeadersRequest -> ElectLeadersResponse, versions 0..=2, flexible from Some(2));

structs! {
    ElectLeadersRequest {
        election_type: i8, in 1..;
        topic_partitions: Option<Vec<NamedPartitions>>;
        timeout_ms: i32 = 60_000;
    }
    ElectLeadersResponse {
        throttle_time_ms: i32;
        error_code: KafkaError, in 1..;
        replica_election_results: Vec<PartitionResults>;
    }
    PartitionResults {
        name: String;
        partitions: Vec<PartitionResult>;
    }
}

api!(45, AlterPartitionReassignmentsRequest -> AlterPartitionReassignmentsResponse, versions 0..=1, flexible from Some(0));

structs! {
    AlterPartitionReassignmentsRequest {
        timeout_ms: i32 = 60_000;
        allow_replication_factor_change: bool = true, in 1..;
        topics: Vec<AlterPartitionReassignmentsRequestTopic>;
    }
    AlterPartitionReassignmentsRequestTopic {
        name: String;
        partitions: Vec<AlterPartitionReassignmentsRequestPartition>;
    }
    AlterPartitionReassignmentsRequestPartition {
        partition_index: i32;
        replicas: Option<Vec<i32>>;
    }
    AlterPartitionReassignmentsResponse {
        throttle_time_ms: i32;
        allow_replication_factor_change: bool = true, in 1..;
        error_code: KafkaError;
        error_message: Option<String>;
        responses: Vec<PartitionResults>;
    }
}

api!(46, ListPartitionReassignmentsRequest -> ListPartitionReassignmentsResponse, versions 0..=0, flexible from Some(0));

structs! {
    ListPartitionReassignmentsRequest {
        timeout_ms: i32 = 60_000;
        topics: Option<Vec<NamedPartitions>>;
    }
    ListPartitionReassignmentsResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        topics: Vec<ListPartitionReassignmentsResponseTopic>;
    }
    ListPartitionReassignmentsResponseTopic {
        name: String;
        partitions: Vec<ListPartitionReassignmentsResponsePartition>;
    }
    ListPartitionReassignmentsResponsePartition {
        partition_index: i32;
        replicas: Vec<i32>;
        adding_replicas: Vec<i32>;
        removing_replicas: Vec<i32>;
    }
}

api!(55, DescribeQuorumRequest -> DescribeQuorumResponse, versions 0..=2, flexible from Some(0));

structs! {
    DescribeQuorumRequest {
        topics: Vec<DescribeQuorumRequestTopic>;
    }
    DescribeQuorumRequestTopic {
        topic_name: String;
        partitions: Vec<DescribeQuorumRequestPartition>;
    }
    DescribeQuorumRequestPartition {
        partition_index: i32;
    }
    DescribeQuorumResponse {
        error_code: KafkaError;
        error_message: Option<String>, in 2..;
        topics: Vec<DescribeQuorumResponseTopic>;
        nodes: Vec<DescribeQuorumResponseNode>, in 2..;
    }
    DescribeQuorumResponseTopic {
        topic_name: String;
        partitions: Vec<DescribeQuorumResponsePartition>;
    }
    DescribeQuorumResponsePartition {
        partition_index: i32;
        error_code: KafkaError;
        error_message: Option<String>, in 2..;
        leader_id: i32;
        leader_epoch: i32;
        high_watermark: i64;
        current_voters: Vec<DescribeQuorumResponseReplicaState>;
        observers: Vec<DescribeQuorumResponseReplicaState>;
    }
    DescribeQuorumResponseReplicaState {
        replica_id: i32;
        replica_directory_id: Uuid, in 2..;
        log_end_offset: i64;
        last_fetch_timestamp: i64 = -1, in 1..;
        last_caught_up_timestamp: i64 = -1, in 1..;
    }
    DescribeQuorumResponseNode {
        node_id: i32;
        listeners: Vec<DescribeQuorumResponseListener>;
    }
    DescribeQuorumResponseListener {
        name: String;
        host: String;
        port: u16;
    }
}
