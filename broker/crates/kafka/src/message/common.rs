//! Structures that have the same fields in several APIs.

use crate::KafkaError;
use crate::codec::{Uuid, structs};

structs! {
    NamedPartitions {
        name: String;
        partition_indexes: Vec<i32>;
    }
    TopicIdPartitions {
        topic_id: Uuid;
        partitions: Vec<i32>;
    }
    TopicErrors {
        name: String;
        partitions: Vec<PartitionError>;
    }
    PartitionError {
        partition_index: i32;
        error_code: KafkaError;
    }
    PartitionResult {
        partition_index: i32;
        error_code: KafkaError;
        error_message: Option<String>;
    }
    LeaderIdAndEpoch {
        leader_id: i32 = -1;
        leader_epoch: i32 = -1;
    }
    NodeEndpoint {
        node_id: i32;
        host: String;
        port: i32;
        rack: Option<String>;
    }
}
