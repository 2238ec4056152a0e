//! The intruder's requests: the permissions that each one needs according to `protocol/WIRE.md`, and how to interpret
//! its response.

use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, FetchRequest, JoinGroupRequest, ListGroupsRequest, MetadataRequest, ProduceRequest,
    decode_response,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation::{Alter, Describe, Read, Write};
use corelog_protocol::access::{CLUSTER_NAME, ResourceKind};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{ErrorReply, FetchReply, OffsetsReply};

use super::rules::Right;

/// The topics that the intruder may be allowed to write to. No honest workload uses them.
pub const VAULTS: [&str; 2] = ["vault-0", "vault-1"];
/// A topic that the honest workloads use. The intruder only reads it.
pub const HONEST_TOPIC: &str = "topic-0";
/// The intruder's groups and queues.
pub const CLUBS: [&str; 2] = ["club-0", "club-1"];

/// The names that are searched for in every response.
pub const NAMES: [(ResourceKind, &str); 6] = [
    (ResourceKind::Topic, VAULTS[0]),
    (ResourceKind::Topic, VAULTS[1]),
    (ResourceKind::Topic, HONEST_TOPIC),
    (ResourceKind::Group, CLUBS[0]),
    (ResourceKind::Group, CLUBS[1]),
    (ResourceKind::Group, "billing"),
];

/// The purpose of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    Produce,
    Fetch,
    Offsets,
    ListTopics,
    DescribeTopic,
    ListGroups,
    DescribeGroup,
    GroupOffsets,
    /// Joins a group, and names the topic.
    Subscribe,
    /// Joins a group with a pattern, or in Kafka's classic protocol.
    Join,
    ConfigureQueue,
    WatchQueue,
    FetchJobs,
    ChangeRules,
}

/// One request. Its purpose determines which of the other fields it uses.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub purpose: Purpose,
    pub correlation: i32,
    pub topic: &'static str,
    pub partition: PartitionId,
    /// The name of the group or the queue.
    pub group: &'static str,
    /// Unique among all batches in the run.
    pub batch: Vec<u8>,
}

/// The meaning of a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Served,
    Denied,
    /// An error that says nothing about permissions.
    Failed,
}

/// The version that the intruder uses for each Kafka request: one that identifies topics by name and joins in a single
/// step.
pub fn kafka_version<R: Api>() -> i16 {
    if matches!(R::KEY, JoinGroupRequest::KEY | ListGroupsRequest::KEY) { 3 } else { 12 }
}

impl Attempt {
    /// The permissions that the request needs in order to be served.
    pub fn needs(&self) -> Vec<Right> {
        let topic = |operation| Right { operation, kind: ResourceKind::Topic, name: self.topic };
        let group = |operation| Right { operation, kind: ResourceKind::Group, name: self.group };
        match self.purpose {
            Purpose::ListTopics | Purpose::ListGroups => Vec::new(),
            Purpose::Produce => vec![topic(Write)],
            Purpose::Fetch => vec![topic(Read)],
            Purpose::Offsets | Purpose::DescribeTopic => vec![topic(Describe)],
            Purpose::DescribeGroup | Purpose::GroupOffsets => vec![group(Describe)],
            Purpose::Join => vec![group(Read)],
            Purpose::Subscribe
            | Purpose::ConfigureQueue
            | Purpose::WatchQueue
            | Purpose::FetchJobs => vec![group(Read), topic(Read)],
            Purpose::ChangeRules => {
                vec![Right { operation: Alter, kind: ResourceKind::Cluster, name: CLUSTER_NAME }]
            }
        }
    }

    /// The permissions that must stay in force while the request waits. Other requests take effect immediately, and
    /// their responses wait only for a commit.
    pub fn lasting_needs(&self) -> Vec<Right> {
        let mut needs = self.needs();
        match self.purpose {
            Purpose::Fetch | Purpose::WatchQueue | Purpose::FetchJobs | Purpose::Join => {}
            Purpose::Subscribe => needs.retain(|right| right.kind == ResourceKind::Group),
            _ => needs.clear(),
        }
        needs
    }

    /// Parses a Kafka response, given without its length prefix.
    pub fn kafka_outcome(&self, message: &[u8]) -> Outcome {
        fn decode<R: Api>(message: &[u8]) -> R::Response {
            decode_response::<R>(message, kafka_version::<R>()).expect("a valid response").1
        }
        let error = match self.purpose {
            Purpose::Produce => {
                decode::<ProduceRequest>(message).responses[0].partition_responses[0].error_code
            }
            Purpose::Fetch => decode::<FetchRequest>(message).responses[0].partitions[0].error_code,
            Purpose::ListTopics => decode::<MetadataRequest>(message).error_code,
            Purpose::DescribeTopic => decode::<MetadataRequest>(message).topics[0].error_code,
            Purpose::ListGroups => decode::<ListGroupsRequest>(message).error_code,
            Purpose::Join => decode::<JoinGroupRequest>(message).error_code,
            other => unreachable!("the intruder has no request of Kafka for {other:?}"),
        };
        match error {
            KafkaError::NONE => Outcome::Served,
            KafkaError::TOPIC_AUTHORIZATION_FAILED | KafkaError::GROUP_AUTHORIZATION_FAILED => {
                Outcome::Denied
            }
            _ => Outcome::Failed,
        }
    }
}

/// Parses a native reply.
pub fn native_outcome(kind: FrameKind, control: &[u8]) -> Outcome {
    let error = match kind {
        FrameKind::Error => Some(ErrorReply::decode(control).expect("a valid error").code),
        FrameKind::FetchReply => {
            FetchReply::decode(control).expect("a valid reply").partitions[0].error
        }
        FrameKind::OffsetsReply => {
            OffsetsReply::decode(control).expect("a valid reply").partitions[0].error
        }
        _ => None,
    };
    match error {
        // This error reveals the partition's offset bounds.
        None | Some(ErrorCode::OffsetOutOfRange) => Outcome::Served,
        Some(ErrorCode::AccessDenied) => Outcome::Denied,
        Some(_) => Outcome::Failed,
    }
}
