//! The kinds of admin requests, and their replies.

use std::time::Duration;

use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{LaneId, Offset, PartitionId, ProducerId};
use corelog_protocol::message::{
    AccessChange, AccessChangeReply, AccessDescribe, AccessDescribeReply, ClientList,
    ClientListReply, ClusterStatus, ClusterStatusReply, ConfigChange, GROUPS_TOPIC, GroupReply,
    GroupRequest, HealthReply, Operation, QueueReply, QueueRequest, SlowRequests,
    SlowRequestsReply, Space, SpaceReply, StatusReply, TopicChanges, TopicConfig, TopicInfo,
    TopicSettings, TopicSummary, TransactionMessage, TransactionReply,
};

use crate::engine::Position;
use crate::{Error, Refusal};

/// A request to the cluster, not to a partition's data.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum AdminRequest {
    /// Creates a topic.
    CreateTopic { name: String, settings: TopicSettings, configs: Vec<TopicConfig> },
    /// The identity under which a broker serves this client now.
    Session,
    /// Names, partitions and replicas of all topics.
    ListTopics,
    /// Settings, partitions and leaders of a topic.
    DescribeTopic { name: String },
    /// Deletes a topic and its data.
    DeleteTopic { name: String },
    /// Changes the settings that `changes` contains, and then the configs.
    AlterTopic { name: String, changes: TopicChanges, configs: Vec<ConfigChange> },
    /// First and last offsets of a partition, and the offset of `at`.
    Offsets { topic: String, partition: u32, at: Position },
    /// Deletes the records of a partition below an offset.
    DeleteRecords { topic: String, partition: u32, before: Offset },
    /// Use of the answering broker's disks. May pause or resume its cleaner.
    Space(Space),
    /// Counters of the broker whose names start with `prefix`. Empty: all.
    Status { prefix: String },
    /// The slowest produce requests of the answering broker.
    SlowRequests(SlowRequests),
    /// The connections of the answering broker's clients.
    ClientList(ClientList),
    /// Status of the cluster's brokers, and of a page of its lanes.
    Cluster(ClusterStatus),
    /// Health of the cluster.
    Health,
    /// Changes users, roles and rules.
    ChangeAccess(AccessChange),
    /// One page of users, memberships or rules, or a decision.
    DescribeAccess(AccessDescribe),
    /// A request to the coordinator of a consumer group.
    Group(Box<GroupRequest>),
    /// A request about a transaction, for the leader of a partition. That is a partition of `__transactions` for requests to
    /// a coordinator, and any partition in the lane of a write. The caller has set the partition ids within the request.
    Transaction { topic: String, partition: u32, request: Box<TransactionMessage> },
    /// The lanes of a topic's partitions, from the engine's metadata. Waits until that has this partition.
    Layout { topic: String, partition: u32 },
    /// Sends nothing, and is answered at its deadline. A timer for drivers that repeat requests.
    Sleep,
    /// A request about the queues of a partition. The engine fills in the partition's id.
    Queue { topic: String, partition: u32, request: Box<QueueRequest> },
    /// Begins a planned change of the cluster, or only checks whether it is possible now.
    Operate {
        /// The requested change.
        operation: Operation,
        /// Checks the preconditions and changes nothing.
        check_only: bool,
    },
}

/// The answer to an [`AdminRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminReply {
    /// The new topic.
    Created(TopicInfo),
    /// The result of the login.
    Session(crate::Session),
    /// All topics, sorted by name.
    Topics(Vec<TopicSummary>),
    /// The described topic.
    Topic(TopicInfo),
    /// The topic is deleted.
    Deleted,
    /// The changed topic, effective on every shard.
    Altered(TopicInfo),
    /// Offsets of the requested partition.
    Offsets(PartitionOffsets),
    /// The partition's committed log start.
    RecordsDeleted(Offset),
    /// Use of one broker's disks.
    Space(SpaceReply),
    /// Counters of one broker.
    Status(StatusReply),
    /// The slowest produce requests of one broker.
    SlowRequests(SlowRequestsReply),
    /// The connections of one broker's clients.
    ClientList(ClientListReply),
    /// Status of the cluster, as known to the broker that answers.
    Cluster(ClusterStatusReply),
    /// Health of the cluster, as the broker that answers sees it.
    Health(HealthReply),
    /// Metadata version in which the operation has begun. 0: it was only checked, and is possible.
    Operated(u64),
    /// The change of users, roles and rules is committed.
    AccessChanged(AccessChangeReply),
    /// One page of users, memberships or rules, or a decision.
    Access(AccessDescribeReply),
    /// The answer of a group's coordinator.
    Group(GroupReply),
    /// The answer about a queue.
    Queue(QueueReply),
    /// The answer to a request about a transaction.
    Transaction(TransactionReply),
    /// Id and lane of each partition of a topic, by its number.
    Layout(Vec<(PartitionId, LaneId)>),
    /// The commit or the leave of a group's member is complete, or the answer of a queue's worker.
    Done,
}

/// First and last offsets of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartitionOffsets {
    /// The oldest offset kept.
    pub log_start: Offset,
    /// High watermark: the offset after the last committed record.
    pub committed_end: Offset,
    /// Last stable offset: the first offset of the oldest open transaction, or else the high watermark. Consumers that read
    /// committed stop here.
    pub stable_end: Offset,
    /// Offset of the requested position. The end is the high watermark.
    pub found: Offset,
    /// For a position by offset or by append time: how long ago the first record from there on was appended, by the leader's
    /// clock. `None` for other positions, and if there is no readable record.
    pub age: Option<Duration>,
    /// For a position by timestamp: that of the record found, ms since the Unix epoch. `None` for other positions, and if
    /// there is no readable record.
    pub timestamp_ms: Option<i64>,
}

impl AdminRequest {
    /// A request about the queues of a partition.
    #[must_use]
    pub fn queue(topic: &str, partition: u32, request: QueueRequest) -> Self {
        Self::Queue { topic: topic.into(), partition, request: Box::new(request) }
    }

    /// Prepares the request for another attempt. A refused write of a coordinated transaction may have left its first batches
    /// in the log, and a lane that has forgotten the producer must not store them again.
    pub(crate) fn on_refused(&mut self) {
        if let Self::Transaction { request, .. } = self
            && let TransactionMessage::Write(write) = &mut **request
        {
            write.sent_before |= write.atomic_number == 0;
        }
    }

    /// Topic and number of the partition, if only its leader can answer.
    pub(crate) fn partition(&self) -> Option<(&str, u32)> {
        match self {
            Self::Offsets { topic, partition, .. }
            | Self::Layout { topic, partition }
            | Self::Queue { topic, partition, .. }
            | Self::Transaction { topic, partition, .. }
            | Self::DeleteRecords { topic, partition, .. } => Some((topic, *partition)),
            Self::Group(request) => Some((GROUPS_TOPIC, request.home())),
            _ => None,
        }
    }

    /// Whether the request changes nothing, so that it may be sent twice.
    pub(crate) fn is_read_only(&self) -> bool {
        if let Self::Group(request) = self {
            return request.is_read_only();
        }
        if let Self::Transaction { request, .. } = self {
            return match &**request {
                TransactionMessage::List(_) => true,
                TransactionMessage::Producers(producers) => producers.abort == ProducerId::NONE,
                _ => false,
            };
        }
        if let Self::Queue { request, .. } = self {
            return request.is_read_only();
        }
        !matches!(
            self,
            Self::CreateTopic { .. }
                | Self::DeleteTopic { .. }
                | Self::AlterTopic { .. }
                | Self::DeleteRecords { .. }
                | Self::ChangeAccess(_)
                | Self::Space(Space { pause_cleaner: Some(_), .. })
                | Self::Operate { check_only: false, .. }
        )
    }

    /// Error for a final refusal.
    pub(crate) fn error(&self, refusal: Refusal) -> Error {
        match self {
            Self::DescribeTopic { name }
            | Self::DeleteTopic { name }
            | Self::AlterTopic { name, .. }
                if refusal.code == ErrorCode::UnknownTopic =>
            {
                Error::UnknownTopic(name.as_str().into())
            }
            _ => Error::Refused(refusal),
        }
    }
}
