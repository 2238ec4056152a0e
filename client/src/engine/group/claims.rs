//! Offsets that a transaction commits on behalf of a member.
//!
//! A claim is a snapshot of the member's positions, and belongs to one transaction. To make each record take effect
//! exactly once, the member refuses new claims in the following cases, until the application rewinds:
//!
//! - The member has given up a partition with uncommitted records, which the next owner will process again.
//! - The previous claim was aborted, so a later position would cover records whose results are gone.
//! - The outcome of the previous claim is unknown.

use corelog_protocol::ids::{Epoch, Offset};
use corelog_protocol::message::TransactionOffset;

use super::Commits;
use super::member::{InProgress, Member, Owned};
use crate::Error;
use crate::engine::{AssignmentId, Position, TopicPartition};

const AUTOMATIC: Error = Error::InvalidArgument(
    "a transaction can commit offsets only for a consumer with `Commits::Manual`",
);
const HELD: Error =
    Error::InvalidArgument("another transaction is about to commit the offsets of this consumer");
const MUST_REWIND: Error = Error::InvalidArgument(
    "the consumer's previous transaction has not committed: call `rewind_to_committed`",
);
const OUTDATED: Error =
    Error::InvalidArgument("the consumer was rewound or closed during the transaction");

#[derive(Debug, Default)]
pub(super) struct Claims {
    state: State,
    /// A partition that the member gave up while some of its records were uncommitted.
    abandoned: Option<TopicPartition>,
}

/// The state of the latest claim, with its ticket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum State {
    #[default]
    Free,
    Held(u64),
    /// The commit may have been sent.
    Committing(u64),
    Aborted,
}

/// The range of records that the application has received from a partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delivered {
    first: Offset,
    end: Offset,
}

/// The uncommitted positions of a member.
#[derive(Debug)]
pub(crate) struct Claim {
    /// Unique within the engine, unlike consumer ids, which are reused.
    ticket: u64,
    group: String,
    offsets: Vec<(AssignmentId, TransactionOffset)>,
}

/// The known outcome of a claim's transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClaimEnd {
    Committed,
    Aborted,
}

impl Claim {
    pub(crate) fn group(&self) -> &str {
        &self.group
    }

    pub(crate) fn offsets(&self) -> impl Iterator<Item = TransactionOffset> {
        self.offsets.iter().map(|(_, offset)| offset.clone())
    }
}

impl Claims {
    /// Called when the member has released or lost a partition.
    pub fn on_given_up(&mut self, owned: &Owned) {
        if owned.uncommitted().is_some() {
            self.abandoned.get_or_insert_with(|| owned.name.clone());
        }
    }

    fn check_nothing_abandoned(&self) -> Result<(), Error> {
        match self.abandoned.clone() {
            Some(TopicPartition { topic, partition }) => {
                Err(Error::NotAssigned { topic, partition })
            }
            None => Ok(()),
        }
    }
}

impl Owned {
    /// The delivered records, or `None` if the committed offset covers them all.
    fn uncommitted(&self) -> Option<Delivered> {
        self.delivered.filter(|delivered| Some(delivered.end) > self.committed)
    }
}

impl<T> Member<'_, T> {
    pub(super) fn on_delivered(&mut self, reader: AssignmentId, first: Offset, end: Offset) {
        if let Some(owned) = self.state.owned.get_mut(&reader) {
            let delivered = owned.delivered.get_or_insert(Delivered { first, end });
            delivered.end = delivered.end.max(end);
        }
    }

    /// Claims the positions after all returned records. `previous` is an earlier claim by the same transaction.
    pub(crate) fn claim(&mut self, previous: Option<&Claim>) -> Result<Claim, Error> {
        if self.state.config.commits != Commits::Manual {
            return Err(AUTOMATIC);
        }
        let ticket = match (self.state.claims.state, previous) {
            (State::Held(ticket), Some(previous)) if ticket == previous.ticket => ticket,
            (_, Some(_)) => {
                return Err(Error::InvalidArgument(
                    "a transaction commits the offsets of one consumer, which must not be rewound meanwhile",
                ));
            }
            (State::Free, None) => self.cx.requests.next_id().0,
            (State::Held(_), None) => return Err(HELD),
            (State::Committing(_) | State::Aborted, None) => return Err(MUST_REWIND),
        };
        self.state.claims.check_nothing_abandoned()?;
        self.state.claims.state = State::Held(ticket);
        let mut offsets = Vec::new();
        for (&reader, owned) in &self.state.owned {
            let position = owned.position(self.consumers, reader);
            if let Some(offset) = position.filter(|_| position > owned.committed) {
                let (partition, lost, leader_epoch) = (owned.id, owned.lost, Epoch(0));
                offsets.push((reader, TransactionOffset { partition, offset, leader_epoch, lost }));
            }
        }
        Ok(Claim { ticket, group: self.state.config.group.clone(), offsets })
    }

    /// Returns the member's id and epoch, if the claim may still be committed.
    pub(crate) fn check_claim(&self, claim: &Claim) -> Result<(String, i32), Error> {
        self.state.claims.check_nothing_abandoned()?;
        if self.state.claims.state != State::Held(claim.ticket) {
            return Err(OUTDATED);
        }
        Ok((self.state.session.id.clone(), self.state.session.epoch))
    }

    /// Removes from the claim any partition that the member has given up, because the coordinator would refuse such a
    /// partition. These partitions have no uncommitted records.
    pub(crate) fn prune_claim(&self, claim: &mut Claim) {
        claim.offsets.retain(|(reader, _)| self.state.owned.contains_key(reader));
    }

    /// If the claim may still be committed, notes that the commit is about to be sent.
    pub(crate) fn begin_commit(&mut self, claim: &Claim) -> Result<(), Error> {
        self.check_claim(claim)?;
        self.state.claims.state = State::Committing(claim.ticket);
        Ok(())
    }

    /// Ends a claim. Does nothing after a rewind.
    pub(crate) fn end_claim(&mut self, claim: &Claim, end: ClaimEnd) {
        let own = [State::Held(claim.ticket), State::Committing(claim.ticket)];
        if !own.contains(&self.state.claims.state) {
            return;
        }
        if end == ClaimEnd::Aborted {
            self.state.claims.state = State::Aborted;
            return;
        }
        self.state.claims.state = State::Free;
        for (reader, staged) in &claim.offsets {
            if let Some(owned) = self.state.owned.get_mut(reader) {
                owned.committed = owned.committed.max(Some(staged.offset));
            }
        }
    }

    /// Rewinds each partition with uncommitted records to its committed offset. Rejoins the group if that offset is
    /// unknown because a transaction may have changed it.
    pub fn rewind_to_committed(&mut self) {
        if matches!(self.state.claims.state, State::Committing(_)) {
            self.rejoin();
        }
        let mut targets = Vec::new();
        for (&reader, owned) in &mut self.state.owned {
            if let Some(delivered) = owned.uncommitted() {
                targets.push((reader, owned.highest_commit().unwrap_or(delivered.first)));
                owned.delivered = None;
            }
        }
        for (reader, offset) in targets {
            self.seek_reader(reader, Position::Offset(offset));
        }
        if let InProgress::Records(..) = self.state.in_progress {
            self.state.in_progress = InProgress::Nothing;
        }
        self.state.claims = Claims::default();
    }
}
