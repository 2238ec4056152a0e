//! Messages about committed group offsets.

use super::{NamedPartitions, PartitionError, TopicErrors, api};
use crate::KafkaError;
use crate::codec::{Uuid, structs};

api!(8, OffsetCommitRequest -> OffsetCommitResponse, versions 2..=10, flexible from Some(8));

structs! {
    OffsetCommitRequest {
        group_id: String;
        generation_id_or_member_epoch: i32 = -1;
        member_id: String;
        group_instance_id: Option<String>, in 7..;
        retention_time_ms: i64 = -1, in ..=4;
        topics: Vec<OffsetCommitRequestTopic>;
    }
    OffsetCommitRequestTopic {
        name: String, in ..=9;
        topic_id: Uuid, in 10..;
        partitions: Vec<OffsetCommitRequestPartition>;
    }
    OffsetCommitRequestPartition {
        partition_index: i32;
        committed_offset: i64;
        committed_leader_epoch: i32 = -1, in 6..;
        committed_metadata: Option<String>;
    }
    OffsetCommitResponse {
        throttle_time_ms: i32, in 3..;
        topics: Vec<OffsetCommitResponseTopic>;
    }
    OffsetCommitResponseTopic {
        name: String, in ..=9;
        topic_id: Uuid, in 10..;
        partitions: Vec<PartitionError>;
    }
}

api!(9, OffsetFetchRequest -> OffsetFetchResponse, versions 1..=10, flexible from Some(6));

structs! {
    OffsetFetchRequest {
        group_id: String, in ..=7;
        topics: Option<Vec<NamedPartitions>>, in ..=7, null in 2..;
        groups: Vec<OffsetFetchRequestGroup>, in 8..;
        require_stable: bool, in 7..;
    }
    OffsetFetchRequestGroup {
        group_id: String;
        member_id: Option<String>, in 9..;
        member_epoch: i32 = -1, in 9..;
        topics: Option<Vec<OffsetFetchRequestTopics>>;
    }
    OffsetFetchRequestTopics {
        name: String, in ..=9;
        topic_id: Uuid, in 10..;
        partition_indexes: Vec<i32>;
    }
    OffsetFetchResponse {
        throttle_time_ms: i32, in 3..;
        topics: Vec<OffsetFetchResponseTopic>, in ..=7;
        error_code: KafkaError, in 2..=7;
        groups: Vec<OffsetFetchResponseGroup>, in 8..;
    }
    OffsetFetchResponseTopic {
        name: String, in ..=9;
        topic_id: Uuid, in 10..;
        partitions: Vec<OffsetFetchResponsePartition>;
    }
    OffsetFetchResponsePartition {
        partition_index: i32;
        committed_offset: i64;
        committed_leader_epoch: i32 = -1, in 5..;
        metadata: Option<String>;
        error_code: KafkaError;
    }
    OffsetFetchResponseGroup {
        group_id: String;
        topics: Vec<OffsetFetchResponseTopic>;
        error_code: KafkaError;
    }
}

api!(47, OffsetDeleteRequest -> OffsetDeleteResponse, versions 0..=0, flexible from None);

structs! {
    OffsetDeleteRequest {
        group_id: String;
        topics: Vec<OffsetDeleteRequestTopic>;
    }
    OffsetDeleteRequestTopic {
        name: String;
        partitions: Vec<OffsetDeleteRequestPartition>;
    }
    OffsetDeleteRequestPartition {
        partition_index: i32;
    }
    OffsetDeleteResponse {
        error_code: KafkaError;
        throttle_time_ms: i32;
        topics: Vec<TopicErrors>;
    }
}
