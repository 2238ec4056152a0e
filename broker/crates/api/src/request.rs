//! [`Request`]: everything that a broker can be asked.

use std::ops::Range;

use corelog_base::io::memory::Piece;
use corelog_base::io::time::Monotonic;
use corelog_base::limits::{FETCH_BYTES_MAX, FRAME_BYTES_HARD};
use corelog_controller::GroupConfigEdit;
use corelog_protocol::ids::{LaneId, PartitionId, TopicId};
use corelog_protocol::message::{
    AdminCall, Call, DeleteRecords, Fetch, GroupRequest, OffsetsQuery, QueueRequest, TopicAlter,
    TopicCreate, Watch,
};
use corelog_protocol::produce::Produce;

use crate::LeaderRequest;
use crate::kafka_group::KafkaGroupRequest;
use crate::transaction::TransactionRequest;

/// A request to a broker. Large and rare kinds are boxed, so that a produce request moves few bytes.
#[derive(Debug)]
pub enum Request {
    Produce(ProduceRequest),
    Fetch(Fetch, FetchDialect),
    Watch(Watch),
    Offsets(Vec<OffsetsQuery>),
    DeleteRecords(DeleteRecords),
    Group(Box<GroupRequest>),
    KafkaGroup(Box<KafkaGroupRequest>),
    Queue(Box<QueueRequest>),
    Transaction(Box<TransactionRequest>),
    Admin(Box<AdminRequest>),
}

/// One batch for one partition.
#[derive(Debug)]
pub struct ProduceRequest {
    pub header: Produce,
    /// Only the batch's header has come. The producer asks whether the batch is stored already; nothing is appended.
    pub is_query: bool,
    pub dialect: Dialect,
    pub batch: Batch,
}

/// The rules for a batch that depend on the client's protocol. Kafka's clients rely on more lenient ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialect {
    Native,
    Kafka {
        /// A compressed batch is decompressed and checked.
        check_compressed: bool,
        /// An earlier batch of this producer and partition, on the same connection, is open or was refused. So this batch
        /// must not be appended as the first one that the lane knows of its producer.
        follows_unconfirmed: bool,
        /// A transactional batch may add its lane to the transaction, as in version 2 of Kafka's transactions.
        may_join: bool,
    },
}

/// The rules for a fetch that depend on the client's protocol.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FetchDialect {
    /// The reply must fit into one frame.
    Native,
    /// If a follower in the client's `rack` has caught up, the leader answers `Moved` instead of records.
    Kafka { rack: Option<Box<str>>, round: FetchRound },
}

/// The response to a Kafka client is filled by several fetches of the broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FetchRound {
    /// May wait for new records, for the disk, and for the bucket.
    First,
    /// Takes only batches that are in memory.
    Further,
    /// Takes no batches. It has the positions and limits of the client's next request, for which the logs read ahead.
    Ahead,
}

impl FetchDialect {
    /// A native fetch has only a first round.
    pub fn round(&self) -> FetchRound {
        match self {
            Self::Native => FetchRound::First,
            Self::Kafka { round, .. } => *round,
        }
    }

    /// Upper bound of the whole reply, but for its first batch. A native client may bound its frames
    /// as the broker does, unless it has asked for more.
    pub fn reply_bytes_max(&self, fetch: &Fetch, frame_bytes_max: usize) -> usize {
        match self {
            Self::Native => frame_bytes_max.max(fetch.bytes_max.min(FETCH_BYTES_MAX) as usize),
            Self::Kafka { .. } => FRAME_BYTES_HARD,
        }
    }
}

/// The bytes of a produce request.
#[derive(Debug)]
pub enum Batch {
    /// Unchecked, in the receive buffer of a connection. Valid only until `dispatch` returns.
    Received { piece: Piece, first_byte_at: Monotonic, last_byte_at: Monotonic },
    /// A copy from another shard, which has checked it.
    Forwarded(Vec<u8>),
}

/// A request about topics, the cluster or this broker.
#[derive(Clone, Debug)]
pub enum AdminRequest {
    /// A row of the protocol's table. The other variants have no native frame.
    Call(AdminCall),
    /// Never deletes a newer topic of the same name.
    TopicDeleteById(TopicId),
    /// A dry run: it is refused as the change itself would be now, and changes nothing.
    TopicCheck(TopicEdit),
    TopicInLanes(TopicInLanes),
    GroupAlter(GroupAlter),
    /// Passes a request to the other broker that leads its partition.
    Relay(LeaderRequest),
    /// Asks for the current view, and for the brokers that are alive.
    LiveView,
    /// One shard's part of `Space`. No client sends this.
    SpacePage(SpacePage),
    /// The data directories of this broker, with its replicas of at most 1,024 partitions.
    Directories(Vec<PartitionId>),
}

/// Sets or deletes configs of a share group.
#[derive(Clone, Debug)]
pub struct GroupAlter {
    pub group: String,
    pub edits: Vec<GroupConfigEdit>,
    pub check_only: bool,
}

/// Creates or alters a topic, and puts its new partitions into these lanes, one for each.
#[derive(Clone, Debug)]
pub struct TopicInLanes {
    pub edit: TopicEdit,
    pub lanes: Vec<LaneId>,
}

/// The creation or an alteration of a topic.
#[derive(Clone, Debug)]
pub enum TopicEdit {
    Create(TopicCreate),
    Alter(TopicAlter),
}

/// All shards report on the same page of topics, although their views may differ.
#[derive(Clone, Debug)]
pub struct SpacePage {
    /// Pauses or resumes the cleaner first. `None`: no change.
    pub pause_cleaner: Option<bool>,
    pub topics: Range<TopicId>,
    /// Counts the bytes in the bucket, in place of those on the disks.
    pub in_bucket: bool,
}

/// A connection counts its open requests by class, and each class has its own limit. So a client that waits in one way
/// can still make progress in another: its watches never keep out the request that accepts a job.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RequestClass {
    /// Produce requests.
    Batch,
    /// Watches of queues. A worker keeps one open for each partition.
    Watch,
    /// Other requests of groups, queues and transactions. They wait for one commit at most, except in a classic rebalance.
    Coordination,
    /// Fetches and all other requests. Each may hold much memory.
    General,
}

impl RequestClass {
    /// All classes, ascending.
    pub const ALL: [Self; 4] = [Self::Batch, Self::Watch, Self::Coordination, Self::General];
}

impl Request {
    /// Whether the request can make its shard read records from the disk or the bucket.
    pub fn may_read_storage(&self) -> bool {
        match self {
            Self::Fetch(..) | Self::Offsets(_) => true,
            Self::Queue(request) => matches!(
                **request,
                QueueRequest::Fetch(_) | QueueRequest::Watch(_) | QueueRequest::Describe(_)
            ),
            _ => false,
        }
    }

    /// Whether the request is still carried out if its client disconnects before it has run. That holds for changes,
    /// except those that would make the absent client a member of a group or a worker of a queue.
    pub fn outlives_connection(&self) -> bool {
        match self {
            Self::Fetch(..) | Self::Watch(_) | Self::Offsets(_) => false,
            // Admin requests include the changes of the metadata, and their reads are cheap.
            Self::Produce(_) | Self::DeleteRecords(_) | Self::Admin(_) => true,
            Self::Group(request) => {
                !request.is_read_only() && !matches!(**request, GroupRequest::Heartbeat(_))
            }
            Self::KafkaGroup(request) => !request.is_read_only() && !request.is_for_membership(),
            Self::Queue(request) => {
                !request.is_read_only() && !matches!(**request, QueueRequest::Fetch(_))
            }
            Self::Transaction(request) => !matches!(**request, TransactionRequest::List(_)),
        }
    }

    #[inline]
    pub fn class(&self) -> RequestClass {
        match self {
            Self::Produce(_) => RequestClass::Batch,
            Self::Queue(request) if matches!(**request, QueueRequest::Watch(_)) => {
                RequestClass::Watch
            }
            Self::Group(_) | Self::KafkaGroup(_) | Self::Queue(_) | Self::Transaction(_) => {
                RequestClass::Coordination
            }
            Self::Fetch(..)
            | Self::Watch(_)
            | Self::Offsets(_)
            | Self::DeleteRecords(_)
            | Self::Admin(_) => RequestClass::General,
        }
    }
}

impl AdminRequest {
    pub fn call(request: impl Call) -> Self {
        Self::Call(request.into_call())
    }
}

impl From<AdminRequest> for Request {
    fn from(request: AdminRequest) -> Self {
        Self::Admin(Box::new(request))
    }
}
