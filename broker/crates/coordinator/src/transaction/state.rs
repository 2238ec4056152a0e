//! The durable state of one transactional id, and its records.
//!
//! Each record contains the whole state, so a snapshot is one record per id, and a crash cannot leave a change half
//! applied.

use corelog_base::account::Account;
use corelog_base::codec::{self, DecodeError, fields, read_optional, variants, write_optional};
use corelog_base::io::time::Wall;
use corelog_base::producer::{ProducerEpoch, read_owner, write_owner};
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use corelog_protocol::message::TransactionState;

use crate::journal::JournalRecord;

const FORMAT: u8 = 1;

/// A change to the transactional id in the record's key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly every record is a state")]
pub enum Record {
    State(IdState),
    /// The id has expired.
    Forgotten,
    /// A no-op with an empty key. Committing it proves that the coordinator has not been deposed.
    Barrier,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IdState {
    /// Only this producer may open a transaction.
    pub(super) producer: ProducerEpoch,
    /// The producer id and epoch before the last epoch change. An `Init` that names them is a retry, and receives
    /// `producer` in response.
    pub(super) previous: Option<ProducerEpoch>,
    pub(super) timeout_ms: u32,
    pub(super) used_at: Wall,
    pub(super) open: Option<Transaction>,
    /// The transaction that preceded `open`. It is kept until all its lanes have confirmed the decision.
    pub(super) ending: Option<Ending>,
    /// The latest decision, kept for responding to retries.
    pub(super) last_end: Option<LastEnd>,
    /// The sender of the latest `Init`. No other principal may write under the id. The owner is unknown in records that
    /// predate cluster version 3.
    pub(super) owner: Account,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transaction {
    /// The journal offset of the transaction's first record.
    pub number: Offset,
    pub began_at: Wall,
    /// The transaction's lanes, each with the first of its partitions that joined the transaction. A lane is removed
    /// from the list when it confirms the decision.
    pub lanes: Vec<(LaneId, PartitionId)>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ending {
    pub transaction: Transaction,
    pub producer: ProducerEpoch,
    pub outcome: TransactionOutcome,
    /// The journal offset just after the decision.
    pub decided_end: Offset,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LastEnd {
    pub producer: ProducerEpoch,
    pub outcome: TransactionOutcome,
    pub cause: Cause,
    /// The producer id and epoch after the decision.
    pub next: ProducerEpoch,
}

/// Why a transaction ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// The producer requested the commit or abort.
    Request,
    /// The transaction timed out, an operator aborted it, or its producer asked for a new epoch.
    Timeout,
    /// Another producer has taken over the id.
    Successor,
}

impl Transaction {
    pub fn has_lane(&self, lane: LaneId) -> bool {
        self.lanes.iter().any(|(known, _)| *known == lane)
    }
}

impl IdState {
    pub(super) fn is_unfinished(&self) -> bool {
        self.open.is_some() || self.ending.is_some()
    }

    pub(super) fn transaction_state(&self) -> TransactionState {
        let last_end = self.last_end.filter(|last| last.next == self.producer);
        match (&self.ending, &self.open, last_end) {
            (Some(Ending { outcome: TransactionOutcome::Commit, .. }), ..) => {
                TransactionState::Committing
            }
            (Some(_), ..) => TransactionState::Aborting,
            (None, Some(_), _) => TransactionState::Open,
            (None, None, Some(LastEnd { outcome: TransactionOutcome::Commit, .. })) => {
                TransactionState::Committed
            }
            (None, None, Some(_)) => TransactionState::Aborted,
            (None, None, None) => TransactionState::Empty,
        }
    }

    /// The transaction that [`Self::transaction_state`] describes, if it is unfinished.
    pub(super) fn oldest_unfinished(&self) -> Option<&Transaction> {
        self.ending.as_ref().map(|ending| &ending.transaction).or(self.open.as_ref())
    }

    pub(super) fn lane_count(&self) -> usize {
        let ending = self.ending.iter().map(|ending| &ending.transaction);
        ending.chain(&self.open).map(|transaction| transaction.lanes.len()).sum()
    }
}

impl JournalRecord for Record {
    fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, &(), self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(FORMAT, bytes).map(|((), record)| record)
    }
}

variants!(Record {
    1 => State(state),
    2 => Forgotten,
    3 => Barrier,
});
variants!(Cause {
    1 => Request,
    2 => Timeout,
    3 => Successor,
});
fields!(IdState {
    producer, previous(read_optional, write_optional), timeout_ms, used_at,
    open(read_optional, write_optional), ending(read_optional, write_optional), last_end(read_optional, write_optional),
    owner(read_owner, write_owner)
});
fields!(Transaction { number, began_at, lanes });
fields!(Ending { transaction, producer, outcome, decided_end });
fields!(LastEnd { producer, outcome, cause, next });
