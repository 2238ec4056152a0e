//! [`Request`]: every kind of request that a broker handles.

use std::ops::Range;

use corelog_base::io::memory::Piece;
use corelog_base::io::time::Monotonic;
use corelog_base::limits::{FETCH_BYTES_MAX, FRAME_BYTES_HARD};
use corelog_controller::GroupConfigEdit;
use corelog_protocol::ids::{LaneId, PartitionId, TopicId};
use corelog_protocol::message::{
    AdminCall, Call, DeleteRecords, Fetch, GroupRequest, MoveRequest, OffsetsQuery, QueueRequest,
    TopicAlter, TopicCreate, Watch,
};
use corelog_protocol::produce::{Intent, Produce};

use crate::LeaderRequest;
use crate::kafka_group::KafkaGroupRequest;
use crate::transaction::TransactionRequest;

/// A request to a broker. Large and rare kinds are boxed, so that a produce request is cheap to move.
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
    Move(Box<MoveRequest>),
    Admin(Box<AdminRequest>),
}

/// One batch for one partition.
#[derive(Debug)]
pub struct ProduceRequest {
    pub header: Produce,
    pub intent: Intent,
    pub dialect: Dialect,
    pub batch: Batch,
}

/// The protocol-specific rules for a batch. Kafka clients rely on more lenient rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialect {
    Native,
    Kafka {
        /// Whether a compressed batch is decompressed and validated.
        check_compressed: bool,
        /// True if the producer may have an earlier batch for this partition that is not stored yet. In that case, a
        /// lane that does not know the producer must not accept this batch as the producer's first.
        may_lack_predecessor: bool,
        /// Whether a transactional batch may add its lane to the transaction, as in version 2 of Kafka's transaction
        /// protocol.
        may_join: bool,
    },
}

/// The protocol-specific rules for a fetch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FetchDialect {
    /// The reply must fit into one frame.
    Native,
    /// If a follower in the client's `rack` has caught up, the leader responds with `Moved` instead of records.
    Kafka { rack: Option<Box<str>>, sub_fetch: SubFetchKind },
}

/// The kind of sub-fetch. The broker uses several sub-fetches to fill one response to a Kafka client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SubFetchKind {
    /// May wait for new records, for the disk, and for the bucket.
    First,
    /// Returns only batches that are in memory.
    Further,
    /// Returns no batches. It carries the positions and limits of the client's next request, so that the logs can read
    /// ahead.
    Ahead,
}

impl FetchDialect {
    /// The kind of sub-fetch. A native fetch is always a single, first sub-fetch.
    pub fn sub_fetch(&self) -> SubFetchKind {
        match self {
            Self::Native => SubFetchKind::First,
            Self::Kafka { sub_fetch, .. } => *sub_fetch,
        }
    }

    /// Upper bound on the size of the reply. Only a reply's first batch may exceed the bound. A native reply stays
    /// within the broker's frame limit, because the client may enforce the same limit. The exception is a fetch that
    /// explicitly asks for more bytes.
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
    /// A batch that is not yet validated, and still in a connection's receive buffer. It may be used only until
    /// `dispatch` returns.
    Received { piece: Piece, first_byte_at: Monotonic, last_byte_at: Monotonic },
    /// A copy from another shard, which has already validated the batch.
    Forwarded(Vec<u8>),
}

/// A request about topics, the cluster or this broker.
#[derive(Clone, Debug)]
pub enum AdminRequest {
    /// A call from the protocol's table of admin requests. The other variants have no native frame.
    Call(AdminCall),
    /// Deletes a topic by id, so that a newer topic of the same name is never deleted.
    TopicDeleteById(TopicId),
    /// A dry run. It changes nothing, and fails if and only if the real change would fail now.
    TopicCheck(TopicEdit),
    TopicInLanes(TopicInLanes),
    GroupAlter(GroupAlter),
    /// Relays a request to the broker that leads its partition.
    Relay(LeaderRequest),
    /// Asks for the current view, and for the brokers that are alive.
    LiveView,
    /// One shard's part of `Space`. No client sends this.
    SpacePage(SpacePage),
    /// Asks for this broker's data directories, and for the given partitions' replicas in each directory. At most 1,024
    /// partitions may be given.
    Directories(Vec<PartitionId>),
}

/// Sets or deletes configs of a share group.
#[derive(Clone, Debug)]
pub struct GroupAlter {
    pub group: String,
    pub edits: Vec<GroupConfigEdit>,
    pub check_only: bool,
}

/// Creates or alters a topic, and puts its new partitions into these lanes, one lane per partition.
#[derive(Clone, Debug)]
pub struct TopicInLanes {
    pub edit: TopicEdit,
    pub lanes: Vec<LaneId>,
}

/// A topic creation or alteration.
#[derive(Clone, Debug)]
pub enum TopicEdit {
    Create(TopicCreate),
    Alter(TopicAlter),
}

/// One page of a space report. It names a range of topic ids, so that all shards report on the same topics even if
/// their views differ.
#[derive(Clone, Debug)]
pub struct SpacePage {
    /// Whether to pause or resume the cleaner before reporting. `None` leaves the cleaner unchanged.
    pub pause_cleaner: Option<bool>,
    pub topics: Range<TopicId>,
    /// Counts the bytes in the bucket instead of those on disk.
    pub in_bucket: bool,
}

/// A connection counts its pending requests by class, and each class has its own limit. A client that has reached the
/// limit for one class can therefore still make progress in another. For example, its watches never block the request
/// that accepts a job.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RequestClass {
    /// Produce requests.
    Batch,
    /// Watches of queues. A worker keeps one open for each partition.
    Watch,
    /// Other group, queue and transaction requests. They wait for at most one commit, except during a classic
    /// rebalance.
    Coordination,
    /// Fetches and all other requests. Each may hold a lot of memory.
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

    /// Whether the request still runs if its client disconnects first. Changes do, unless they would make the
    /// disconnected client a group member or a queue worker.
    pub fn outlives_connection(&self) -> bool {
        match self {
            Self::Fetch(..) | Self::Watch(_) | Self::Offsets(_) | Self::Move(_) => false,
            // Some admin requests change the metadata, so they must run. The others are read-only and cheap, so running
            // them does no harm.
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
            | Self::Move(_)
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
