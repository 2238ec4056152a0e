//! A lane's part in the transactions of one producer: its entries, and the state that they fold into.

use super::Outcome;

/// The first lane has a data partition. The second has a group's coordinator partition, and its batches are staged
/// offsets.
pub(super) const LANES: usize = 2;
pub(super) const GROUP_HOME: usize = 1;
/// Maximum number of transactions that producers begin in one exploration.
pub(super) const ATTEMPTS_MAX: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Entry {
    Join {
        epoch: u8,
        number: u8,
    },
    Batch {
        attempt: usize,
    },
    /// `offset` is the journal offset of the decision.
    End {
        number: u8,
        outcome: Outcome,
        offset: u8,
    },
    /// The control batch of a partition, or `Ended` in the journal of a group.
    Marker(Outcome),
    Done {
        number: u8,
    },
    /// The group gives the input partition to another member, with its committed offset.
    Grant,
}

/// State of the batch that one attempt sends to this lane.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) enum Batch {
    #[default]
    Absent,
    /// Appended, and above the last stable offset.
    Unstable,
    Ended(Outcome),
}

/// A transaction that has a `Join` but no `Done`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Unfinished {
    pub epoch: u8,
    pub number: u8,
    pub outcome: Option<Outcome>,
}

/// The state after a prefix of the lane's log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Fold {
    pub unfinished: Option<Unfinished>,
    /// Highest journal offset of a decision that the lane has seen.
    pub decided_at: Option<u8>,
    pub batches: [Batch; ATTEMPTS_MAX],
    /// The state of the batches when the partition was reassigned to another member.
    pub granted: Option<[Batch; ATTEMPTS_MAX]>,
}

impl Fold {
    fn apply(&mut self, entry: Entry) {
        match entry {
            Entry::Join { epoch, number } => {
                self.unfinished = Some(Unfinished { epoch, number, outcome: None });
            }
            Entry::Batch { attempt } => self.batches[attempt] = Batch::Unstable,
            Entry::End { number, outcome, offset } => {
                self.decided_at = self.decided_at.max(Some(offset));
                if let Some(open) = self.unfinished.as_mut().filter(|open| open.number == number) {
                    open.outcome = Some(outcome);
                }
            }
            Entry::Marker(outcome) => {
                for batch in self.batches.iter_mut().filter(|batch| **batch == Batch::Unstable) {
                    *batch = Batch::Ended(outcome);
                }
            }
            Entry::Done { number } => {
                self.unfinished = self.unfinished.filter(|open| open.number != number);
            }
            Entry::Grant => self.granted = Some(self.batches),
        }
    }

    /// Whether a batch of this epoch is appended without a `Join`.
    pub fn is_open_for(&self, epoch: u8) -> bool {
        self.unfinished.is_some_and(|open| open.epoch == epoch && open.outcome.is_none())
    }

    pub fn is_unfinished(&self, number: u8) -> bool {
        self.unfinished.is_some_and(|open| open.number == number)
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Lane {
    pub committed: Fold,
    /// The leader's entries above the committed ones.
    pub tail: Vec<Entry>,
    /// Bitmask of the transaction numbers whose end the lane has confirmed.
    confirmed: u32,
}

impl Lane {
    /// The state that the leader acts on, which includes uncommitted entries.
    pub fn leader(&self) -> Fold {
        let mut fold = self.committed;
        for entry in &self.tail {
            fold.apply(*entry);
        }
        fold
    }

    /// Commits the first entry of the tail. A committed `Done` is confirmed immediately.
    pub fn commit(&mut self) {
        let entry = self.tail.remove(0);
        self.committed.apply(entry);
        if let Entry::Done { number } = entry {
            self.confirm(number);
        }
    }

    /// Simulates a failover. The new leader lacks the tail, and finishes a transaction that has an `End` but no `Done`.
    pub fn fail_over(&mut self) {
        self.tail.clear();
        if let Some(Unfinished { number, outcome: Some(outcome), .. }) = self.committed.unfinished {
            self.tail.extend([Entry::Marker(outcome), Entry::Done { number }]);
        }
    }

    pub fn confirm(&mut self, number: u8) {
        self.confirmed |= 1 << number;
    }

    pub fn has_confirmed(&self, number: u8) -> bool {
        self.confirmed & (1 << number) != 0
    }
}
