//! Answers that a leader has applied, but not committed yet. The reply to a pipelined fetch leaves them in this state,
//! and a later reply of the same leader confirms them.

use super::acks::PendingAck;
use crate::engine::{Monotonic, RequestId};
use crate::{Error, ErrorCode, Refusal};
use corelog_protocol::message::QueueFetchReply;
use std::collections::VecDeque;
use std::fmt::Display;

/// The unconfirmed answers of one partition, oldest first.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed {
    acks: VecDeque<Applied>,
}

#[derive(Debug)]
struct Applied {
    ack: PendingAck,
    /// The answer is durable once this journal is committed up to `end`.
    journal_id: u64,
    end: u64,
    /// The worker asks for a confirmation at this time, unless a fetch has brought one.
    ask_at: Monotonic,
}

impl Unconfirmed {
    pub fn push(&mut self, ack: PendingAck, reply: &QueueFetchReply, ask_at: Monotonic) {
        self.acks.push_back(Applied {
            ack,
            journal_id: reply.journal_id,
            end: reply.acks_end,
            ask_at,
        });
    }

    /// Removes the oldest answer if the reply decides it. The error says that its outcome is unknown.
    pub fn pop_decided(&mut self, reply: &QueueFetchReply) -> Option<(PendingAck, Option<Error>)> {
        let is_decided =
            |it: &mut Applied| it.journal_id != reply.journal_id || it.end <= reply.committed_end;
        let Applied { ack, journal_id, .. } = self.acks.pop_front_if(is_decided)?;
        Some((
            ack,
            (journal_id != reply.journal_id).then(|| outcome_unknown("the leader has changed")),
        ))
    }

    pub fn is_overdue(&self, now: Monotonic) -> bool {
        self.acks.front().is_some_and(|it| it.ack.deadline <= now)
    }

    pub fn is_empty(&self) -> bool {
        self.acks.is_empty()
    }

    pub fn into_acks(self) -> impl Iterator<Item = PendingAck> {
        self.acks.into_iter().map(|it| it.ack)
    }

    /// When to ask for a confirmation. Calls up to `awaited_through` do not linger.
    pub fn ask_at(&self, awaited_through: Option<RequestId>) -> Option<Monotonic> {
        let oldest = self.acks.front()?;
        Some(if Some(oldest.ack.call) <= awaited_through { Monotonic(0) } else { oldest.ask_at })
    }
}

/// The error of an answer that may or may not be committed.
pub(super) fn outcome_unknown(cause: impl Display) -> Error {
    let message = format!("the answer was not confirmed: {cause}").into();
    Error::Refused(Refusal { message, ..Refusal::new(ErrorCode::OutcomeUnknown) })
}

#[cfg(test)]
mod tests {
    use super::super::acks::Acks;
    use super::super::{Ack, Receipt};
    use super::*;
    use crate::Offset;

    fn reply(journal_id: u64, committed_end: u64) -> QueueFetchReply {
        QueueFetchReply { journal_id, committed_end, acks_end: 10, ..QueueFetchReply::default() }
    }

    fn one_answer() -> Unconfirmed {
        let (mut acks, mut unconfirmed) = (Acks::default(), Unconfirmed::default());
        let receipt = Receipt { partition: 0, offset: Offset(1), lease: 7 };
        acks.add(RequestId(1), &[receipt], &Ack::Accept, Monotonic(0));
        unconfirmed.push(acks.take(0).1.remove(0), &reply(3, 8), Monotonic(5));
        unconfirmed
    }

    #[test]
    fn answer_is_confirmed_when_its_journal_is_committed_far_enough() {
        let mut unconfirmed = one_answer();
        assert!(unconfirmed.pop_decided(&reply(3, 9)).is_none());
        assert!(matches!(unconfirmed.pop_decided(&reply(3, 10)), Some((_, None))));
    }

    #[test]
    fn commits_of_another_leader_leave_the_outcome_unknown() {
        let (_, error) = one_answer().pop_decided(&reply(9, 20)).unwrap();
        assert!(!error.unwrap().is_definite());
    }

    #[test]
    fn awaited_answer_does_not_linger() {
        let times = [None, Some(RequestId(1))].map(|awaited| one_answer().ask_at(awaited));
        assert_eq!(times, [Some(Monotonic(5)), Some(Monotonic(0))]);
    }
}
