//! Transaction messages.
//!
//! Each transactional id is stored in one partition of [`TRANSACTIONS_TOPIC`], its coordinator partition. The leader of
//! that partition is the id's coordinator, and receives [`TransactionInit`] and [`TransactionEnd`]. A
//! [`TransactionWrite`] goes to a lane's leader.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{
    GROUP_NAME_BYTES_MAX, GROUP_PAGE_MAX, QUEUE_RECORDS_MAX, TABLES_MAX, check, message,
    read_root_within, sealed,
};
use crate::batch::PRODUCER_EPOCH_MAX;
use crate::checksum::crc32c;
use crate::generated::transactions as wire;
use crate::ids::{Epoch, NameTag, Offset, PartitionId, ProducerId};
use crate::malformed::MalformedError;
use crate::wire_enum::wire_enum;

/// The internal topic with the state of all transactional ids. Brokers create it when a client first describes it.
pub const TRANSACTIONS_TOPIC: &str = "__transactions";
/// Number of partitions of [`TRANSACTIONS_TOPIC`]. The low bits of a transactional producer id identify one of them.
pub const TRANSACTION_HOMES: u32 = 16;
/// Maximum length of a transactional id.
pub const TRANSACTIONAL_ID_BYTES_MAX: usize = 1_024;
/// Maximum transaction timeout: one hour.
pub const TRANSACTION_TIMEOUT_MS_MAX: u32 = 3_600_000;
/// Maximum number of batches in one write, and of items in one reply.
pub const TRANSACTION_PAGE_MAX: usize = 1_024;

/// A config that is only accepted when creating a topic, and is not stored. Its value names another topic. Partition N
/// of the new topic is placed in the same lane as partition N of the named topic, so that one atomic write can reach
/// both. N is taken modulo the named topic's partition count.
pub const BESIDE_CONFIG: &str = "beside";

/// Returns the number of the partition of [`TRANSACTIONS_TOPIC`] that holds a transactional id.
#[must_use]
pub fn transaction_home(id: &str) -> u32 {
    crc32c(id.as_bytes()) % TRANSACTION_HOMES
}

/// Returns the coordinator partition of the transactional id to which this producer id was assigned.
#[must_use]
pub const fn producer_home(producer: ProducerId) -> u32 {
    (producer.0 % TRANSACTION_HOMES as u64) as u32
}

/// Whether this is a valid transactional id.
#[must_use]
pub fn is_transactional_id(id: &str) -> bool {
    (1..=TRANSACTIONAL_ID_BYTES_MAX).contains(&id.len())
}

fn is_producer(producer: ProducerId, epoch: u16) -> bool {
    producer <= ProducerId::MAX && epoch <= PRODUCER_EPOCH_MAX
}

wire_enum! {
    /// The state of an id's latest transaction.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum TransactionState {
        /// The id's current producer has not started a transaction yet.
        #[default]
        Empty = 0 => "empty",
        /// The producer is writing.
        Open = 1 => "open",
        /// The commit is decided, but not all lanes have confirmed it.
        Committing = 2 => "committing",
        /// The abort is decided, but not all lanes have confirmed it.
        Aborting = 3 => "aborting",
        /// All lanes have committed.
        Committed = 4 => "committed",
        /// All lanes have aborted.
        Aborted = 5 => "aborted",
    }
}

tables! {
    /// Request to take over a transactional id. Aborts its open transaction, and fences its previous producer.
    TransactionInit, TransactionInitArgs {
        /// The transactional id.
        id: String,
        /// A transaction is aborted this long after its first write: 1 to [`TRANSACTION_TIMEOUT_MS_MAX`].
        timeout_ms: u32,
        /// The sender's own producer id, if it has one. The request then fails if another producer has since taken over
        /// the transactional id.
        producer: ProducerId = ProducerId::NONE,
        /// The epoch of that producer id.
        epoch: u16,
    } where it {
        is_transactional_id(&it.id) => "a transactional id has 1 to 1,024 bytes",
    };

    /// Request to commit or abort the open transaction. A retry gets the same reply as the first attempt.
    TransactionEnd, TransactionEndArgs {
        /// The transactional id.
        id: String,
        /// The transaction's producer id.
        producer: ProducerId = ProducerId::NONE,
        /// The transaction's epoch.
        epoch: u16,
        /// True to commit, false to abort.
        commit: bool,
    } where it {
        is_transactional_id(&it.id) => "a transactional id has 1 to 1,024 bytes",
    };

    /// An operator's request to abort an id's open transaction, as if the transaction had timed out.
    TransactionAbort, TransactionAbortArgs {
        /// The transactional id.
        id: String,
    } where it {
        is_transactional_id(&it.id) => "a transactional id has 1 to 1,024 bytes",
    };

    /// The reply to a request that changes a transaction. It is sent when the change is committed.
    TransactionChanged, TransactionChangedArgs {
        /// The producer id for subsequent writes.
        producer: ProducerId = ProducerId::NONE,
        /// The epoch for subsequent writes.
        epoch: u16,
        /// In reply to [`TransactionAbort`], whether a transaction was open.
        aborted: bool,
    };

    /// A transactional batch.
    TransactionBatch, TransactionBatchArgs {
        /// The partition.
        partition: PartitionId,
        /// The batch. It carries the same producer id and epoch as the enclosing write.
        bytes: Option<Vec<u8>>,
        /// The tag from the topic's description.
        name_tag: NameTag,
    };

    /// The acceptance of one job, which takes effect if the transaction commits.
    TransactionAcceptance, TransactionAcceptanceArgs {
        /// The job's partition.
        partition: PartitionId,
        /// Name of the queue.
        queue: String,
        /// The lease id of the reply that delivered the job.
        lease: u64,
        /// The job's offset.
        offset: Offset,
    } where it {
        (1..=GROUP_NAME_BYTES_MAX).contains(&it.queue.len()) => "a queue's name has 1 to 249 bytes",
    };

    /// A group offset that is committed if the transaction commits.
    TransactionOffset, TransactionOffsetArgs {
        /// The partition.
        partition: PartitionId,
        /// Offset of the next record to process.
        offset: Offset,
        /// Leader epoch of the last processed record. 0 if unknown.
        leader_epoch: Epoch,
        /// Number of records that were deleted before the group read them.
        lost: u64,
    };

    /// Request to add parts to a transaction. All parts must be in the same lane. Offsets belong to the lane of their
    /// group's coordinator partition.
    TransactionWrite, TransactionWriteArgs {
        /// The transaction's producer id.
        producer: ProducerId = ProducerId::NONE,
        /// The transaction's epoch.
        epoch: u16,
        /// If nonzero, this write is a whole transaction, which the lane commits on its own. The number increases with
        /// each atomic write from the same producer id. A retry gets the outcome of the first attempt.
        atomic_number: u64,
        /// Whether an earlier attempt of this request may have arrived.
        sent_before: bool,
        /// The batches to write, at most [`TRANSACTION_PAGE_MAX`].
        batches: Vec<TransactionBatch>,
        /// The jobs to accept, at most [`QUEUE_RECORDS_MAX`].
        acceptances: Vec<TransactionAcceptance>,
        /// The group that the offsets belong to. Empty if there are no offsets.
        group: String,
        /// The group member that owns the partitions in `offsets`. May only be empty if the group has no members.
        member: String,
        /// The member's current epoch.
        member_epoch: i32,
        /// The group offsets to commit, at most [`GROUP_PAGE_MAX`].
        offsets: Vec<TransactionOffset>,
    } where it {
        is_producer(it.producer, it.epoch) => "transaction: producer id or epoch out of range",
        it.batches.len() <= TRANSACTION_PAGE_MAX => "transaction: too many batches",
        it.acceptances.len() <= QUEUE_RECORDS_MAX as usize => "transaction: too many acceptances",
        it.offsets.len() <= GROUP_PAGE_MAX => "transaction: too many offsets",
        it.group.len() <= GROUP_NAME_BYTES_MAX => "a group name has 1 to 249 bytes",
        it.group.is_empty() == it.offsets.is_empty() => "transaction: offsets need a group",
        it.batches.len() + it.acceptances.len() + it.offsets.len() > 0 => "transaction: an empty write",
    };

    /// Request for one page of the transactional ids in a coordinator partition, ordered by name.
    TransactionList, TransactionListArgs {
        /// Number of the coordinator partition.
        home: u32,
        /// The page starts after this id.
        after: String,
        /// If not empty, only this id is listed.
        id: String,
        /// Lists only the ids with a transaction that is open, committing or aborting.
        unfinished_only: bool,
    } where it {
        it.home < TRANSACTION_HOMES => "transaction list: no such coordinator partition",
        it.after.len().max(it.id.len()) <= TRANSACTIONAL_ID_BYTES_MAX => "a transactional id has 1 to 1,024 bytes",
    };

    /// A transactional id as its coordinator sees it.
    TransactionStatus, TransactionStatusArgs {
        /// The transactional id.
        id: String,
        /// The current producer id of the transactional id.
        producer: ProducerId = ProducerId::NONE,
        /// The current epoch of the transactional id.
        epoch: u16,
        /// The state of the id's latest transaction.
        state: TransactionState,
        /// The timeout of the id's transactions.
        timeout_ms: u32,
        /// When the unfinished transaction began, in ms since 1970. 0 if there is none.
        began_ms: i64,
        /// One partition id for each lane in which the transaction is unfinished. Each lane is represented by the first
        /// partition that the transaction wrote to in that lane.
        partitions: Vec<u32>,
    };

    /// The reply to a [`TransactionList`]. It contains only the ids that the client may describe.
    TransactionListReply, TransactionListReplyArgs {
        /// The status of each transactional id, ordered by id.
        transactions: Vec<TransactionStatus>,
        /// Whether more ids follow.
        more: bool,
    };

    /// Request for the producers that a partition's leader remembers.
    TransactionProducers, TransactionProducersArgs {
        /// The partition.
        partition: PartitionId,
        /// Also asks the coordinator to abort the open transaction of this producer, in all lanes.
        abort: ProducerId = ProducerId::NONE,
    };

    /// A producer of a partition.
    PartitionProducer, PartitionProducerArgs {
        /// The producer id.
        producer: ProducerId = ProducerId::NONE,
        /// The epoch of the producer's last batch.
        epoch: u16,
        /// The sequence of the producer's last record.
        last_sequence: u32,
        /// Append time of the producer's last batch, in ms since 1970.
        last_append_ms: i64,
        /// Whether the partition contains records from this producer's unfinished transaction.
        is_open: bool,
        /// Offset of the first record in the producer's unfinished transaction.
        first_offset: Offset,
    };

    /// The reply to a [`TransactionProducers`].
    TransactionProducersReply, TransactionProducersReplyArgs {
        /// The producers, at most [`TRANSACTION_PAGE_MAX`]. Those with an unfinished transaction come first, oldest
        /// first.
        producers: Vec<PartitionProducer>,
    };
}

messages! {
    TransactionInit,
    TransactionEnd,
    TransactionAbort,
    TransactionWrite: TRANSACTION_PAGE_MAX + QUEUE_RECORDS_MAX as usize + GROUP_PAGE_MAX,
    TransactionList,
    TransactionProducers,
    TransactionChanged,
    TransactionListReply: TRANSACTION_PAGE_MAX,
    TransactionProducersReply: TRANSACTION_PAGE_MAX,
}
