//! The body of a transaction entry, and the parts of a checkpoint that describe transactions.
//!
//! Consider a transaction that writes to partition P and commits a consumer's offset. If one lane stores both P and the
//! offset, it gets these entries:
//!
//! ```text
//! Join ─ batch in P ─ Enlist ─ the offset, pending ─ End ─ marker in P ─ the offset, final ─ Done
//! ```
//! As in Kafka, a coordinator decides the outcome, and a marker ends the transaction in a partition. The coordinator
//! journals its decisions in one partition of `__transactions`.
//!
//! An atomic write needs no coordinator, because it is a single request to one lane. A transaction's owner is the
//! account that started it.

use std::ops::Range;

use bytes::Bytes;
use corelog_base::account::Account;
use corelog_base::codec::{
    self, DecodeError, Reader, Writer, fields, read_offset, read_optional, variants, write_optional,
};
use corelog_base::io::time::Wall;
use corelog_base::producer::{ProducerEpoch, read_owner, write_owner};
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_protocol::message::AbortedRange;

use super::checkpoint::{self, CheckpointImage};
use super::owners::{OwnerList, PairOwner};

const FORMAT: u8 = 1;

/// Upper bound in bytes on one item of a [`TransactionsImage`], including its owner index.
pub const ITEM_BYTES: usize = 40;

/// Identifies a transaction among those of its producer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransactionNumber {
    /// The journal offset at which the coordinator opened the transaction.
    Coordinated(Offset),
    /// The client's number for an atomic write, whose outcome the lane decides itself.
    Atomic(u64),
    /// The entry that identified the transaction is corrupt or has been replaced by a gap.
    Unknown,
}

/// One stage of a transaction in a lane. Its batches and markers are separate entries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransactionEntry {
    /// The lane joins the transaction. `deadline` is when the coordinator will abort it.
    Join { producer: ProducerEpoch, number: TransactionNumber, deadline: Wall, owner: Account },
    /// The transaction also commits offsets of a consumer group, or finishes jobs of a queue.
    /// `state` is the partition that stores that group or queue.
    Enlist { producer: ProducerId, state: PartitionId },
    /// The outcome. `decided_end` is the journal offset after the coordinator's decision, or 0 for an atomic write. The
    /// lane uses it to recognize late messages from finished transactions.
    End {
        producer: ProducerId,
        number: TransactionNumber,
        outcome: TransactionOutcome,
        decided_end: Offset,
    },
    /// The outcome is written to all partitions, including the enlisted ones. The lane forgets the
    /// transaction.
    Done { producer: ProducerId },
    /// Identifies the sender of an idempotent producer's next batch. This has nothing to do with transactions, and
    /// merely reuses their entry kind.
    Owner(PairOwner),
    /// Ends an epoch of an idempotent producer in a partition, so that its batches that are still in transit are
    /// refused. Like `Owner`, this only reuses the entry kind. Written from cluster version 5 on.
    Fence { partition: PartitionId, producer: ProducerEpoch },
    /// Completes the import of partitions from another lane. Written from cluster version 5 on.
    Handover(Handover),
}

/// The state that recognizes retries, for partitions that move to another lane.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Handover {
    /// The partitions whose producer entries are replaced.
    pub partitions: Vec<PartitionId>,
    /// A checkpoint that contains only producers and the outcomes of atomic writes.
    pub(crate) image: Bytes,
}

impl Handover {
    pub(crate) fn decode_image(&self) -> Option<CheckpointImage> {
        checkpoint::decode(&self.image)
    }
}

/// A transaction between its `Join` and its `Done`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LaneTransaction {
    pub producer: ProducerEpoch,
    pub number: TransactionNumber,
    pub deadline: Wall,
    /// The transaction's outcome, or `None` until its `End` entry.
    pub outcome: Option<TransactionOutcome>,
    /// The partitions in which the transaction has records but no marker yet, in ascending order. Each partition is
    /// paired with the offset range from the transaction's first record to its last.
    pub spans: Vec<(PartitionId, Range<Offset>)>,
    /// The enlisted state partitions of groups and queues.
    pub states: Vec<PartitionId>,
    pub owner: Account,
}

/// The outcome of a producer's latest atomic write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AtomicOutcome {
    pub number: u64,
    pub outcome: TransactionOutcome,
    /// Position in the sequence of the lane's atomic writes. The outcome with the lowest value is evicted first.
    pub ordinal: u64,
    pub owner: Account,
}

/// The offset range of an aborted transaction in one partition, from its `first` record to its marker at `last`.
/// Readers skip the producer's batches in this range.
///
/// The field order determines the sort order: a producer's ranges in a partition are adjacent, and sorted by marker
/// offset.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StoredRange {
    pub partition: PartitionId,
    pub producer: ProducerId,
    pub last: Offset,
    pub first: Offset,
    pub owner: Account,
}

/// The transactions of a lane in a checkpoint.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TransactionsImage {
    pub unfinished: Vec<LaneTransaction>,
    pub aborted: Vec<StoredRange>,
    /// The highest `decided_end` of any `End`, for each coordinator partition.
    pub decided_ends: Vec<(u32, Offset)>,
    pub atomic_outcomes: Vec<(ProducerId, AtomicOutcome)>,
}

impl StoredRange {
    pub fn range(&self) -> AbortedRange {
        AbortedRange { producer: self.producer, first: self.first, last: self.last }
    }
}

impl TransactionEntry {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, &(), self)
    }

    /// Returns `None` if the body is damaged.
    pub fn decode(body: &[u8]) -> Option<Self> {
        codec::decode(FORMAT, body).ok().map(|((), entry)| entry)
    }
}

impl TransactionsImage {
    /// The owners of all items. [`Self::encode`] leaves them out, since a checkpoint has a separate section for owners.
    pub(super) fn owners(&self) -> OwnerList {
        let unfinished = self.unfinished.iter().map(|transaction| &transaction.owner);
        let aborted = self.aborted.iter().map(|range| &range.owner);
        let outcomes = self.atomic_outcomes.iter().map(|(_, latest)| &latest.owner);
        OwnerList::of(unfinished.chain(aborted).chain(outcomes))
    }

    pub(super) fn with_owners(mut self, owners: &OwnerList) -> Self {
        let unfinished = self.unfinished.iter_mut().map(|transaction| &mut transaction.owner);
        let aborted = self.aborted.iter_mut().map(|range| &mut range.owner);
        let outcomes = self.atomic_outcomes.iter_mut().map(|(_, latest)| &mut latest.owner);
        for (item, owner) in unfinished.chain(aborted).chain(outcomes).enumerate() {
            owner.clone_from(owners.get(item));
        }
        self
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode_value(FORMAT, self)
    }

    /// # Errors
    /// The bytes are damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_value(FORMAT, bytes)
    }
}

/// Together with [`skip`], leaves an owner field out of this section. [`TransactionsImage::with_owners`] fills in the
/// owner later.
fn unknown(_: &mut Reader<'_>) -> Result<Account, DecodeError> {
    Ok(Account::Unknown)
}

fn skip(_: &mut Writer, _: &Account) {}

variants!(TransactionNumber {
    0 => Unknown,
    1 => Coordinated(offset),
    2 => Atomic(number),
});
variants!(TransactionEntry {
    1 => Join { producer, number, deadline, owner(read_owner, write_owner) },
    2 => Enlist { producer, state },
    3 => End { producer, number, outcome, decided_end },
    4 => Done { producer },
    5 => Owner(pair),
    6 => Fence { partition, producer },
    7 => Handover(handover),
});
fields!(Handover { partitions, image });
fields!(LaneTransaction {
    producer, number, deadline, outcome(read_optional, write_optional), spans, states, owner(unknown, skip)
} if |transaction| transaction.spans.is_sorted_by(|one, next| one.0 < next.0));
fields!(AtomicOutcome {
    number, outcome, ordinal, owner(unknown, skip)
} if |latest| latest.ordinal <= super::POSITION_MAX);
fields!(StoredRange { partition, producer, last(read_offset), first(read_offset), owner(unknown, skip) });
fields!(TransactionsImage { unfinished, aborted, decided_ends, atomic_outcomes });
