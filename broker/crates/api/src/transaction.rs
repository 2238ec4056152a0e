//! Protocol-independent transaction requests, and the messages between a coordinator and the lanes.

use corelog_base::account::Account;
use corelog_base::codec::{self, DecodeError, variants};
use corelog_base::io::time::Monotonic;
use corelog_base::producer::{ProducerEpoch, read_owner, write_owner};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{LaneId, Offset, PartitionId, ProducerId};
use corelog_protocol::message::{
    CommittedOffset, TransactionAcceptance, TransactionBatch, TransactionList, TransactionMessage,
    TransactionProducers, TransactionWrite,
};

use crate::kafka_group::{CommitBounds, MemberClaim};
use crate::{Request, Subject};

const FORMAT: u8 = 1;

#[derive(Debug)]
pub enum TransactionRequest {
    /// A change to a transactional id, handled by its coordinator.
    Coordinate(Coordination),
    /// Lists the transactional ids in one coordinator partition. Handled by that partition's coordinator.
    List(TransactionList),
    /// Records, offsets and acceptances within one lane, handled by the lane's leader.
    Write(Write),
    /// Lists a partition's producers. Handled by the partition's leader.
    Producers(TransactionProducers),
}

/// A request that changes the state of a transactional id.
#[derive(Clone, Debug)]
pub struct Coordination {
    pub id: String,
    pub action: Action,
    /// When the broker accepted a Kafka client's connection. Used to order a producer's connections.
    pub connected_at: Option<Monotonic>,
}

#[derive(Clone, Debug)]
pub enum Action {
    /// Acquires the transactional id. `current` is set if the sender already held the id. In that case, if another
    /// producer has since taken over the id, the request must not take it back.
    Init { timeout_ms: u32, current: Option<ProducerEpoch> },
    /// Adds the lanes of these partitions to the transaction. Used by version 1 of Kafka's transaction protocol.
    Add { producer: ProducerEpoch, partitions: Vec<PartitionId> },
    /// Commits or aborts the transaction. `raises_epoch` is false in version 1 of Kafka's transaction protocol.
    End { producer: ProducerEpoch, outcome: TransactionOutcome, raises_epoch: bool },
    /// An operator aborts the open transaction, with the same effect as a transaction timeout.
    Abort,
}

/// The parts of a transaction that belong to one lane.
#[derive(Debug)]
pub struct Write {
    pub producer: ProducerEpoch,
    pub admission: Admission,
    /// Whether an earlier attempt to send this request may have arrived.
    pub sent_before: bool,
    pub batches: Vec<TransactionBatch>,
    pub acceptances: Vec<TransactionAcceptance>,
    pub offsets: Option<StagedOffsets>,
}

/// How a lane becomes a participant in a write's transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admission {
    /// The lane sends a join request to the coordinator, which opens the transaction if necessary.
    Join,
    /// Version 1 of Kafka's protocol: the coordinator verifies that the producer has added the lane.
    Verify,
    /// The write is a whole transaction with this number, and has no coordinator.
    Atomic(u64),
}

/// Offsets that are committed for a group if the transaction commits.
#[derive(Clone, Debug)]
pub struct StagedOffsets {
    pub group: String,
    pub member: MemberClaim,
    /// Whether Kafka's commit rules apply: the member need not own the partitions, and offsets may move backward.
    pub is_kafka: bool,
    pub offsets: Vec<CommittedOffset>,
    pub bounds: CommitBounds,
}

/// A message between a coordinator and a lane. The message may be lost, so its sender retries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommitMessage {
    /// A lane asks to join the transaction, because `subject` is writing to `partition`. A refusal echoes `token`.
    /// `decided_end` is the journal offset that follows this coordinator partition's latest decision, as far as the
    /// lane knows.
    Join {
        producer: ProducerEpoch,
        lane: LaneId,
        partition: PartitionId,
        may_open: bool,
        subject: Subject,
        token: u64,
        decided_end: Offset,
    },
    /// The lane has joined the transaction with this number. The transaction was still open when the coordinator's
    /// journal was committed up to `journal_end`.
    Joined {
        producer: ProducerEpoch,
        lane: LaneId,
        number: Offset,
        journal_end: Offset,
        remaining_ms: u32,
        /// The owner of the transactional id, if the coordinator knows it.
        owner: Account,
    },
    JoinRefused {
        producer: ProducerId,
        lane: LaneId,
        token: u64,
        code: ErrorCode,
    },
    /// The coordinator tells a lane the transaction's outcome. The journal is committed up to `decided_end`, and
    /// contains this outcome.
    Decide {
        producer: ProducerId,
        lane: LaneId,
        number: Offset,
        outcome: TransactionOutcome,
        decided_end: Offset,
    },
    /// A lane confirms that it has committed the end of this transaction.
    Confirm {
        producer: ProducerId,
        lane: LaneId,
        number: Offset,
    },
    /// A lane sends this when an operator asks to abort a transaction that is open in that lane.
    Abort {
        producer: ProducerId,
        lane: LaneId,
        number: Offset,
    },
}

/// The receiver of a [`CommitMessage`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Addressee {
    /// The coordinator that issued this producer id.
    Coordinator(ProducerId),
    Lane(LaneId),
}

impl CommitMessage {
    pub fn addressee(&self) -> Addressee {
        match *self {
            Self::Join { producer, .. } => Addressee::Coordinator(producer.id),
            Self::Confirm { producer, .. } | Self::Abort { producer, .. } => {
                Addressee::Coordinator(producer)
            }
            Self::Joined { lane, .. }
            | Self::JoinRefused { lane, .. }
            | Self::Decide { lane, .. } => Addressee::Lane(lane),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, &(), self)
    }

    /// # Errors
    /// If the bytes are not valid output of `encode`.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(FORMAT, bytes).map(|((), message)| message)
    }
}

variants!(CommitMessage {
    1 => Join { producer, lane, partition, may_open, subject, token, decided_end },
    2 => Joined { producer, lane, number, journal_end, remaining_ms, owner(read_owner, write_owner) },
    3 => JoinRefused { producer, lane, token, code },
    4 => Decide { producer, lane, number, outcome, decided_end },
    5 => Confirm { producer, lane, number },
    6 => Abort { producer, lane, number },
});

impl TransactionRequest {
    /// Estimates the heap bytes of the request's lists.
    pub fn heap_bytes(&self) -> usize {
        match self {
            Self::Coordinate(Coordination {
                id, action: Action::Add { partitions, .. }, ..
            }) => id.len() + size_of_val(&partitions[..]),
            Self::Coordinate(coordination) => coordination.id.len(),
            Self::List(list) => list.after.len() + list.id.len(),
            Self::Write(write) => write.heap_bytes(),
            Self::Producers(_) => 0,
        }
    }
}

impl Write {
    /// The partitions of the write's batches and acceptances. Offsets are not included, because they are stored in
    /// their group's coordinator partition.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        let written = self.batches.iter().map(|batch| batch.partition);
        written.chain(self.acceptances.iter().map(|acceptance| acceptance.partition))
    }

    /// Total length of the write's batches.
    pub fn batch_bytes(&self) -> usize {
        self.batches.iter().map(|batch| batch.bytes.as_ref().map_or(0, Vec::len)).sum()
    }

    pub fn heap_bytes(&self) -> usize {
        let acceptances = self
            .acceptances
            .iter()
            .map(|acceptance| size_of_val(acceptance) + acceptance.queue.len());
        let offsets = self.offsets.iter().flat_map(|staged| &staged.offsets);
        let offsets = offsets.map(|offset| size_of_val(offset) + offset.text.len());
        self.batch_bytes()
            + size_of_val(&self.batches[..])
            + acceptances.chain(offsets).sum::<usize>()
    }
}

impl From<TransactionRequest> for Request {
    fn from(request: TransactionRequest) -> Self {
        Self::Transaction(Box::new(request))
    }
}

impl From<TransactionMessage> for TransactionRequest {
    fn from(message: TransactionMessage) -> Self {
        let coordinate =
            |id, action| Self::Coordinate(Coordination { id, action, connected_at: None });
        match message {
            TransactionMessage::Init(init) => {
                let current = ProducerEpoch { id: init.producer, epoch: init.epoch };
                let current = Some(current).filter(|current| current.id != ProducerId::NONE);
                coordinate(init.id, Action::Init { timeout_ms: init.timeout_ms, current })
            }
            TransactionMessage::End(end) => {
                let producer = ProducerEpoch { id: end.producer, epoch: end.epoch };
                let outcome =
                    if end.commit { TransactionOutcome::Commit } else { TransactionOutcome::Abort };
                coordinate(end.id, Action::End { producer, outcome, raises_epoch: true })
            }
            TransactionMessage::Abort(abort) => coordinate(abort.id, Action::Abort),
            TransactionMessage::Write(write) => Self::Write(write.into()),
            TransactionMessage::List(list) => Self::List(list),
            TransactionMessage::Producers(producers) => Self::Producers(producers),
        }
    }
}

impl From<TransactionWrite> for Write {
    fn from(write: TransactionWrite) -> Self {
        let offsets = write.offsets.iter().map(|staged| CommittedOffset {
            partition: staged.partition,
            offset: staged.offset,
            leader_epoch: staged.leader_epoch,
            lost: staged.lost,
            ..CommittedOffset::default()
        });
        let member = MemberClaim { id: write.member, instance: None, epoch: write.member_epoch };
        let staged = StagedOffsets {
            bounds: CommitBounds::new(),
            group: write.group,
            member,
            is_kafka: false,
            offsets: offsets.collect(),
        };
        Self {
            producer: ProducerEpoch { id: write.producer, epoch: write.epoch },
            admission: match write.atomic_number {
                0 => Admission::Join,
                number => Admission::Atomic(number),
            },
            sent_before: write.sent_before,
            batches: write.batches,
            acceptances: write.acceptances,
            offsets: Some(staged).filter(|staged| !staged.offsets.is_empty()),
        }
    }
}
