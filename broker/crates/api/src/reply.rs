//! [`Reply`]: the result of a request that was not refused.

use std::collections::BTreeSet;
use std::sync::Arc;

use corelog_base::io::memory::{Memory, Piece};
use corelog_controller::nodes::Node;
use corelog_controller::{LaneRecord, View};
use corelog_protocol::ids::{BrokerId, LaneId, Offset, PartitionId};
use corelog_protocol::message::{
    AdminAnswer, FetchedPartition, GroupReply, MoveReply, OffsetsAnswer, QueueReply,
    TransactionReply,
};
use corelog_protocol::produce::ProduceAck;

use crate::kafka_group::KafkaGroupReply;

/// The result of a request that was not refused. Large and rare kinds are boxed.
#[derive(Debug)]
pub enum Reply {
    Produced(ProduceAck),
    /// The batch was appended, and the producer wants no acknowledgment. Nothing is sent to a client.
    ProducedWithoutAck,
    /// A Kafka client's batch was not appended, because the topic is compacted and the records at these indexes have no
    /// key.
    KeysMissing(Vec<u32>),
    /// `payload` holds the stored entries of all partitions, in partition order.
    Fetched {
        partitions: Vec<FetchedPartition>,
        payload: Payload,
    },
    /// The watched partitions that are worth fetching.
    Changed(Vec<PartitionId>),
    /// One result per offset query, in the order of the queries.
    Offsets(Vec<OffsetsAnswer>),
    /// The committed log start offset.
    RecordsDeleted(Offset),
    Group(Box<GroupReply>),
    KafkaGroup(Box<KafkaGroupReply>),
    Queue(Box<QueueReply>),
    Transaction(Box<TransactionReply>),
    Move(Box<MoveReply>),
    /// The reply to a change is sent once the change has taken effect on every shard. If users or ACL rules have
    /// changed, the broker also waits a bounded time for the other brokers before it replies.
    Admin(Box<AdminAnswer>),
    /// The dry run succeeded.
    TopicChecked,
    /// A group's configs were changed, or the dry run succeeded.
    GroupAltered,
    LiveView(LiveView),
    /// The broker's data directories, in the order of the configuration.
    Directories(Vec<DirectoryReport>),
}

/// A data directory, and those of the requested partitions that have a replica in that directory.
#[derive(Clone, Debug)]
pub struct DirectoryReport {
    /// The directory's path and size, or `None` if the driver has not provided them.
    pub volume: Option<Volume>,
    /// Free space of the file system, as last measured.
    pub free_bytes: Option<u64>,
    /// Whether a write or fsync has failed in this directory.
    pub has_failed: bool,
    pub replicas: Vec<ReplicaSize>,
}

/// The location of a data directory.
#[derive(Clone, Debug)]
pub struct Volume {
    /// Absolute path of the directory.
    pub path: String,
    /// Size of the directory's file system when the broker started.
    pub total_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub struct ReplicaSize {
    pub partition: PartitionId,
    /// Size of the stored batches, including those that the cleaner has yet to remove.
    pub bytes: u64,
}

/// A view that includes every change that was committed before the request. If a topic is missing from this view, the
/// topic does not exist.
#[derive(Debug)]
pub struct LiveView {
    pub view: Arc<View>,
    /// The brokers that are alive, as far as this broker knows. Sorted.
    pub live_brokers: Vec<BrokerId>,
    /// The other brokers that may have been alive in the last quarter of an hour. Sorted.
    pub recent_brokers: Vec<BrokerId>,
    /// The brokers that should not lead, for example because they are slow.
    pub unfit_brokers: Vec<BrokerId>,
    /// The followers that are far behind their leaders, according to the latest health evaluation.
    pub out_of_sync: Arc<BTreeSet<(LaneId, BrokerId)>>,
}

impl LiveView {
    pub fn is_live(&self, broker: BrokerId) -> bool {
        self.live_brokers.binary_search(&broker).is_ok()
    }

    pub fn was_recently_live(&self, broker: BrokerId) -> bool {
        self.recent_brokers.binary_search(&broker).is_ok()
    }

    /// Whether this replica is alive and in sync. An in-sync replica may lack only the latest entries of its lane.
    pub fn is_in_sync(&self, lane: &LaneRecord, broker: BrokerId) -> bool {
        // The leader always counts as in sync. `out_of_sync` may still list it, because the health evaluation may be
        // older than the latest election.
        let is_leader = lane.leader_id() == Some(broker);
        self.is_live(broker) && (is_leader || !self.out_of_sync.contains(&(lane.id, broker)))
    }

    /// Like [`View::leader_node`], but also returns `None` if the leader's broker is dead.
    pub fn live_leader_node(&self, lane: LaneId) -> Option<Node<'_>> {
        self.view.leader_node(lane).filter(|node| self.is_live(node.broker))
    }
}

/// The stored entries of a fetch.
#[derive(Debug)]
pub enum Payload {
    /// The entries are in this shard's pool. The reply owns one reference to each piece.
    Pooled(Vec<Piece>),
    /// A copy in transit between two shards.
    Copied(Vec<u8>),
}

impl Payload {
    /// Returns the entries as pieces of this shard's pool. The caller owns their references.
    pub fn into_pieces(self, memory: &mut dyn Memory) -> Vec<Piece> {
        match self {
            Self::Pooled(pieces) => pieces,
            Self::Copied(bytes) if bytes.is_empty() => Vec::new(),
            Self::Copied(bytes) => vec![memory.move_in(bytes)],
        }
    }

    /// Copies the entries out of the pool, and releases their pieces.
    pub fn into_bytes(self, memory: &mut dyn Memory) -> Vec<u8> {
        let pieces = match self {
            Self::Pooled(pieces) => pieces,
            Self::Copied(bytes) => return bytes,
        };
        let mut bytes = Vec::with_capacity(pieces.iter().map(|piece| piece.len as usize).sum());
        for piece in pieces {
            bytes.extend_from_slice(memory.piece(piece));
            memory.release(piece.slot);
        }
        bytes
    }

    /// Drops the entries, and releases their pieces.
    pub fn release(self, memory: &mut dyn Memory) {
        if let Self::Pooled(pieces) = self {
            memory.release_all(pieces);
        }
    }
}

impl Reply {
    /// Drops a reply whose caller is gone, and releases its pieces.
    pub fn release(self, memory: &mut dyn Memory) {
        if let Self::Fetched { payload, .. } = self {
            payload.release(memory);
        }
    }
}

impl From<AdminAnswer> for Reply {
    fn from(answer: AdminAnswer) -> Self {
        Self::Admin(Box::new(answer))
    }
}

impl From<GroupReply> for Reply {
    fn from(reply: GroupReply) -> Self {
        Self::Group(Box::new(reply))
    }
}

impl From<TransactionReply> for Reply {
    fn from(reply: TransactionReply) -> Self {
        Self::Transaction(Box::new(reply))
    }
}

impl From<QueueReply> for Reply {
    fn from(reply: QueueReply) -> Self {
        Self::Queue(Box::new(reply))
    }
}
