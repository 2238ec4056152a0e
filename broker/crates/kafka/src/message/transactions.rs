//! Messages about transactions. InitProducerId is in `records`.

use super::{TopicErrors, api};
use crate::KafkaError;
use crate::codec::structs;

// Later versions are for requests between Kafka's brokers.
api!(24, AddPartitionsToTxnRequest -> AddPartitionsToTxnResponse, versions 0..=3, flexible from Some(3));

structs! {
    AddPartitionsToTxnRequest {
        transactional_id: String;
        producer_id: i64;
        producer_epoch: i16;
        topics: Vec<TransactionTopic>;
    }

    TransactionTopic {
        name: String;
        partitions: Vec<i32>;
    }

    AddPartitionsToTxnResponse {
        throttle_time_ms: i32;
        results: Vec<TopicErrors>;
    }
}

api!(25, AddOffsetsToTxnRequest -> AddOffsetsToTxnResponse, versions 0..=4, flexible from Some(3));

structs! {
    AddOffsetsToTxnRequest {
        transactional_id: String;
        producer_id: i64;
        producer_epoch: i16;
        group_id: String;
    }

    AddOffsetsToTxnResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
    }
}

api!(26, EndTxnRequest -> EndTxnResponse, versions 0..=5, flexible from Some(3));

structs! {
    EndTxnRequest {
        transactional_id: String;
        producer_id: i64;
        producer_epoch: i16;
        committed: bool;
    }

    EndTxnResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        producer_id: i64 = -1, in 5..;
        producer_epoch: i16 = -1, in 5..;
    }
}

api!(27, WriteTxnMarkersRequest -> WriteTxnMarkersResponse, versions 1..=1, flexible from Some(1));

structs! {
    WriteTxnMarkersRequest {
        markers: Vec<WriteTxnMarkersRequestMarker>;
    }

    WriteTxnMarkersRequestMarker {
        producer_id: i64;
        producer_epoch: i16;
        transaction_result: bool;
        topics: Vec<TransactionTopic>;
        coordinator_epoch: i32;
    }

    WriteTxnMarkersResponse {
        markers: Vec<WriteTxnMarkersResponseMarker>;
    }

    WriteTxnMarkersResponseMarker {
        producer_id: i64;
        topics: Vec<TopicErrors>;
    }
}

api!(28, TxnOffsetCommitRequest -> TxnOffsetCommitResponse, versions 0..=5, flexible from Some(3));

structs! {
    TxnOffsetCommitRequest {
        transactional_id: String;
        group_id: String;
        producer_id: i64;
        producer_epoch: i16;
        generation_id: i32 = -1, in 3..;
        member_id: String, in 3..;
        group_instance_id: Option<String>, in 3..;
        topics: Vec<TxnOffsetCommitRequestTopic>;
    }

    TxnOffsetCommitRequestTopic {
        name: String;
        partitions: Vec<TxnOffsetCommitRequestPartition>;
    }

    TxnOffsetCommitRequestPartition {
        partition_index: i32;
        committed_offset: i64;
        committed_leader_epoch: i32 = -1, in 2..;
        committed_metadata: Option<String>;
    }

    TxnOffsetCommitResponse {
        throttle_time_ms: i32;
        topics: Vec<TopicErrors>;
    }
}

api!(61, DescribeProducersRequest -> DescribeProducersResponse, versions 0..=0, flexible from Some(0));

structs! {
    DescribeProducersRequest {
        topics: Vec<TransactionTopic>;
    }

    DescribeProducersResponse {
        throttle_time_ms: i32;
        topics: Vec<DescribeProducersResponseTopic>;
    }

    DescribeProducersResponseTopic {
        name: String;
        partitions: Vec<DescribeProducersResponsePartition>;
    }

    DescribeProducersResponsePartition {
        partition_index: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        active_producers: Vec<DescribeProducersResponseProducer>;
    }

    DescribeProducersResponseProducer {
        producer_id: i64;
        producer_epoch: i32;
        last_sequence: i32 = -1;
        last_timestamp: i64 = -1;
        coordinator_epoch: i32;
        current_txn_start_offset: i64 = -1;
    }
}

api!(65, DescribeTransactionsRequest -> DescribeTransactionsResponse, versions 0..=0, flexible from Some(0));

structs! {
    DescribeTransactionsRequest {
        transactional_ids: Vec<String>;
    }

    DescribeTransactionsResponse {
        throttle_time_ms: i32;
        transaction_states: Vec<DescribeTransactionsResponseState>;
    }

    DescribeTransactionsResponseState {
        error_code: KafkaError;
        transactional_id: String;
        transaction_state: String;
        transaction_timeout_ms: i32;
        transaction_start_time_ms: i64;
        producer_id: i64;
        producer_epoch: i16;
        topics: Vec<TransactionTopic>;
    }
}

api!(66, ListTransactionsRequest -> ListTransactionsResponse, versions 0..=2, flexible from Some(0));

structs! {
    ListTransactionsRequest {
        state_filters: Vec<String>;
        producer_id_filters: Vec<i64>;
        duration_filter: i64 = -1, in 1..;
        transactional_id_pattern: Option<String>, in 2..;
    }

    ListTransactionsResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        unknown_state_filters: Vec<String>;
        transaction_states: Vec<ListTransactionsResponseState>;
    }

    ListTransactionsResponseState {
        transactional_id: String;
        producer_id: i64;
        transaction_state: String;
    }
}
