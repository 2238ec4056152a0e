//! The journal of one transactional id, and the state that a coordinator derives from it.

use super::Outcome;
use super::lane::LANES;

/// A journal record. Its `attempt` is used only by the properties.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Record {
    /// Raises the epoch, and aborts the open transaction.
    Init { attempt: usize },
    /// Adds a lane to the open transaction, or opens one.
    Joined { lane: usize },
    /// Ends the open transaction. A timeout has no attempt.
    Decided { outcome: Outcome, raises_epoch: bool, attempt: Option<usize> },
}

/// A transaction as its coordinator knows it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transaction {
    /// Journal offset of its first record.
    pub number: u8,
    pub epoch: u8,
    pub lanes: [bool; LANES],
}

/// A transaction with its outcome.
#[derive(Clone, Copy, Debug)]
pub(super) struct Decision {
    pub transaction: Transaction,
    pub outcome: Outcome,
    /// Journal offset of the decision.
    pub offset: u8,
}

/// The state after a prefix of the journal.
#[derive(Clone, Debug, Default)]
pub(super) struct Coordinator {
    pub epoch: u8,
    pub open: Option<Transaction>,
    /// All decisions, since a message for any of them may still arrive. A real broker keeps only the last one.
    pub decisions: Vec<Decision>,
}

impl Coordinator {
    pub fn load(journal: &[Record]) -> Self {
        let mut coordinator = Self::default();
        for (offset, record) in (0..).zip(journal) {
            coordinator.apply(offset, *record);
        }
        coordinator
    }

    fn apply(&mut self, offset: u8, record: Record) {
        let empty = Transaction { number: offset, epoch: self.epoch, lanes: [false; LANES] };
        match record {
            Record::Init { .. } => {
                if let Some(transaction) = self.open.take() {
                    self.decisions.push(Decision { transaction, outcome: Outcome::Abort, offset });
                }
                self.epoch += 1;
            }
            Record::Joined { lane } => self.open.get_or_insert(empty).lanes[lane] = true,
            Record::Decided { outcome, raises_epoch, .. } => {
                let transaction = self.open.take().unwrap_or(empty);
                self.decisions.push(Decision { transaction, outcome, offset });
                self.epoch += u8::from(raises_epoch);
            }
        }
    }

    /// The open transaction, if it belongs to this epoch and includes this lane.
    pub fn open_in(&self, epoch: u8, lane: usize) -> Option<Transaction> {
        self.open.filter(|open| open.epoch == epoch && open.lanes[lane])
    }

    pub fn decision_of(&self, number: u8) -> Option<&Decision> {
        self.decisions.iter().find(|decision| decision.transaction.number == number)
    }
}
