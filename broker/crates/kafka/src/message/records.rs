//! Messages that write, read and delete records.

use super::{LeaderIdAndEpoch, NodeEndpoint, api};
use crate::KafkaError;
use crate::codec::{Records, Uuid, structs};

api!(0, ProduceRequest -> ProduceResponse, versions 3..=13, flexible from Some(9));

structs! {
    ProduceRequest {
        transactional_id: Option<String>;
        acks: i16;
        timeout_ms: i32;
        topic_data: Vec<ProduceRequestTopic>;
    }
    ProduceRequestTopic {
        name: String, in ..=12;
        topic_id: Uuid, in 13..;
        partition_data: Vec<ProduceRequestPartition>;
    }
    ProduceRequestPartition {
        index: i32;
        records: Records;
    }
    ProduceResponse {
        responses: Vec<ProduceResponseTopic>;
        throttle_time_ms: i32;
        node_endpoints: Vec<NodeEndpoint>, in 10.., tag 0;
    }
    ProduceResponseTopic {
        name: String, in ..=12;
        topic_id: Uuid, in 13..;
        partition_responses: Vec<ProduceResponsePartition>;
    }
    ProduceResponsePartition {
        index: i32;
        error_code: KafkaError;
        base_offset: i64;
        log_append_time_ms: i64 = -1;
        log_start_offset: i64 = -1, in 5..;
        record_errors: Vec<ProduceResponseBatchIndexAndErrorMessage>, in 8..;
        error_message: Option<String>, in 8..;
        current_leader: LeaderIdAndEpoch, in 10.., tag 0;
    }
    ProduceResponseBatchIndexAndErrorMessage {
        batch_index: i32;
        batch_index_error_message: Option<String>;
    }
}

api!(22, InitProducerIdRequest -> InitProducerIdResponse, versions 0..=5, flexible from Some(2));

structs! {
    InitProducerIdRequest {
        transactional_id: Option<String>;
        transaction_timeout_ms: i32;
        producer_id: i64 = -1, in 3..;
        producer_epoch: i16 = -1, in 3..;
    }
    InitProducerIdResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        producer_id: i64 = -1;
        producer_epoch: i16;
    }
}

api!(1, FetchRequest -> FetchResponse, versions 4..=18, flexible from Some(12));

structs! {
    FetchRequest {
        cluster_id: Option<String>, in 12.., tag 0;
        replica_id: i32 = -1, in ..=14;
        replica_state: FetchRequestReplicaState, in 15.., tag 1;
        max_wait_ms: i32;
        min_bytes: i32;
        max_bytes: i32 = i32::MAX;
        isolation_level: i8;
        session_id: i32, in 7..;
        session_epoch: i32 = -1, in 7..;
        topics: Vec<FetchRequestTopic>;
        forgotten_topics_data: Vec<FetchRequestForgottenTopic>, in 7..;
        rack_id: String, in 11..;
    }
    FetchRequestReplicaState {
        replica_id: i32 = -1;
        replica_epoch: i64 = -1;
    }
    FetchRequestTopic {
        topic: String, in ..=12;
        topic_id: Uuid, in 13..;
        partitions: Vec<FetchRequestPartition>;
    }
    FetchRequestPartition {
        partition: i32;
        current_leader_epoch: i32 = -1, in 9..;
        fetch_offset: i64;
        last_fetched_epoch: i32 = -1, in 12..;
        log_start_offset: i64 = -1, in 5..;
        partition_max_bytes: i32;
        replica_directory_id: Uuid, in 17.., tag 0;
        high_watermark: i64 = i64::MAX, in 18.., tag 1;
    }
    FetchRequestForgottenTopic {
        topic: String, in ..=12;
        topic_id: Uuid, in 13..;
        partitions: Vec<i32>;
    }
    FetchResponse {
        throttle_time_ms: i32;
        error_code: KafkaError, in 7..;
        session_id: i32, in 7..;
        responses: Vec<FetchResponseTopic>;
        node_endpoints: Vec<NodeEndpoint>, in 16.., tag 0;
    }
    FetchResponseTopic {
        topic: String, in ..=12;
        topic_id: Uuid, in 13..;
        partitions: Vec<FetchResponsePartition>;
    }
    FetchResponsePartition {
        partition_index: i32;
        error_code: KafkaError;
        high_watermark: i64;
        last_stable_offset: i64 = -1;
        log_start_offset: i64 = -1, in 5..;
        diverging_epoch: FetchResponseEpochEndOffset, in 12.., tag 0;
        current_leader: LeaderIdAndEpoch, in 12.., tag 1;
        snapshot_id: FetchResponseSnapshotId, in 12.., tag 2;
        aborted_transactions: Option<Vec<FetchResponseAbortedTransaction>>;
        preferred_read_replica: i32 = -1, in 11..;
        records: Records;
    }
    FetchResponseEpochEndOffset {
        epoch: i32 = -1;
        end_offset: i64 = -1;
    }
    FetchResponseSnapshotId {
        end_offset: i64 = -1;
        epoch: i32 = -1;
    }
    FetchResponseAbortedTransaction {
        producer_id: i64;
        first_offset: i64;
    }
}

api!(2, ListOffsetsRequest -> ListOffsetsResponse, versions 1..=11, flexible from Some(6));

structs! {
    ListOffsetsRequest {
        replica_id: i32;
        isolation_level: i8, in 2..;
        topics: Vec<ListOffsetsRequestTopic>;
        timeout_ms: i32, in 10..;
    }
    ListOffsetsRequestTopic {
        name: String;
        partitions: Vec<ListOffsetsRequestPartition>;
    }
    ListOffsetsRequestPartition {
        partition_index: i32;
        current_leader_epoch: i32 = -1, in 4..;
        timestamp: i64;
    }
    ListOffsetsResponse {
        throttle_time_ms: i32, in 2..;
        topics: Vec<ListOffsetsResponseTopic>;
    }
    ListOffsetsResponseTopic {
        name: String;
        partitions: Vec<ListOffsetsResponsePartition>;
    }
    ListOffsetsResponsePartition {
        partition_index: i32;
        error_code: KafkaError;
        timestamp: i64 = -1;
        offset: i64 = -1;
        leader_epoch: i32 = -1, in 4..;
    }
}

api!(23, OffsetForLeaderEpochRequest -> OffsetForLeaderEpochResponse, versions 2..=4, flexible from Some(4));

structs! {
    OffsetForLeaderEpochRequest {
        replica_id: i32 = -2, in 3..;
        topics: Vec<OffsetForLeaderEpochRequestOffsetForLeaderTopic>;
    }
    OffsetForLeaderEpochRequestOffsetForLeaderTopic {
        topic: String;
        partitions: Vec<OffsetForLeaderEpochRequestOffsetForLeaderPartition>;
    }
    OffsetForLeaderEpochRequestOffsetForLeaderPartition {
        partition: i32;
        current_leader_epoch: i32 = -1;
        leader_epoch: i32;
    }
    OffsetForLeaderEpochResponse {
        throttle_time_ms: i32;
        topics: Vec<OffsetForLeaderEpochResponseOffsetForLeaderTopicResult>;
    }
    OffsetForLeaderEpochResponseOffsetForLeaderTopicResult {
        topic: String;
        partitions: Vec<OffsetForLeaderEpochResponseEpochEndOffset>;
    }
    OffsetForLeaderEpochResponseEpochEndOffset {
        error_code: KafkaError;
        partition: i32;
        leader_epoch: i32 = -1;
        end_offset: i64 = -1;
    }
}

api!(21, DeleteRecordsRequest -> DeleteRecordsResponse, versions 0..=2, flexible from Some(2));

structs! {
    DeleteRecordsRequest {
        topics: Vec<DeleteRecordsRequestTopic>;
        timeout_ms: i32;
    }
    DeleteRecordsRequestTopic {
        name: String;
        partitions: Vec<DeleteRecordsRequestPartition>;
    }
    DeleteRecordsRequestPartition {
        partition_index: i32;
        offset: i64;
    }
    DeleteRecordsResponse {
        throttle_time_ms: i32;
        topics: Vec<DeleteRecordsResponseTopicResult>;
    }
    DeleteRecordsResponseTopicResult {
        name: String;
        partitions: Vec<DeleteRecordsResponsePartitionResult>;
    }
    DeleteRecordsResponsePartitionResult {
        partition_index: i32;
        low_watermark: i64;
        error_code: KafkaError;
    }
}
