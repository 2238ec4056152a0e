//! A worker's acks, from the application's call to their outcome.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use corelog_protocol::message::{
    AckAction, LeaseEnd, QUEUE_RECORDS_MAX, QueueAck, REASON_BYTES_MAX,
};

use super::{Ack, Receipt, millis};
use crate::engine::{AdminReply, Effect, Effects, Monotonic, RequestId};
use crate::{Error, Offset};

/// Approximate maximum size of the acks in one request. Every broker accepts a request of this size.
const REQUEST_BYTES_MAX: usize = 12 << 10;
const ACK_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Acks {
    /// Acks by partition. No list is empty.
    unsent: BTreeMap<u32, VecDeque<PendingAck>>,
    /// The calls that have not completed, each with its number of outstanding acks and its first error.
    calls: BTreeMap<RequestId, (usize, Option<Error>)>,
    /// Unsent acks wait until this time for a fetch that can carry them.
    pub linger_until: Monotonic,
}

/// The ack for one record.
#[derive(Debug)]
pub(super) struct PendingAck {
    pub ack: QueueAck,
    pub call: RequestId,
    /// A renewal is not retried after this time. Other acks are retried for as long as the worker runs.
    pub deadline: Monotonic,
    /// The error of an attempt that may have taken effect.
    pub unknown: Option<Error>,
}

impl PendingAck {
    /// Whether a refusal shows that an earlier attempt of this ack has succeeded.
    pub fn has_succeeded_before(&self, cause: LeaseEnd) -> bool {
        cause == LeaseEnd::Answered && self.unknown.is_some() && self.ack.action.is_final()
    }

    /// The error to report to the application. If an earlier attempt had an unknown outcome, the error is definite only
    /// if the lease is known to have ended.
    fn error(&self, error: Error) -> Error {
        match error {
            Error::LeaseEnded { cause, .. } if cause != LeaseEnd::Unknown => error,
            _ => self.unknown.clone().unwrap_or(error),
        }
    }
}

impl Acks {
    /// Begins a call with at least one receipt.
    pub fn add(&mut self, call: RequestId, receipts: &[Receipt], ack: &Ack, deadline: Monotonic) {
        let (action, time, reason) = match ack {
            Ack::Accept => (AckAction::Accept, None, ""),
            Ack::Release(delay) => (AckAction::Release, *delay, ""),
            Ack::Fail(reason) => {
                (AckAction::Release, None, &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)])
            }
            Ack::Reject(reason) => {
                (AckAction::Reject, None, &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)])
            }
            Ack::Renew(length) => (AckAction::Renew, *length, ""),
            Ack::Return => (AckAction::Return, None, ""),
            Ack::Detach => (AckAction::Detach, None, ""),
        };
        let time_ms = time.map_or(0, |time| millis(time).max(1));
        self.calls.insert(call, (receipts.len(), None));
        for &Receipt { partition, offset, lease } in receipts {
            // A forged receipt must not make the whole request malformed.
            let first = offset.min(Offset(u64::MAX - 1));
            let ack = QueueAck { lease, first, count: 1, action, time_ms, reason: reason.into() };
            self.push(partition, PendingAck { ack, call, deadline, unknown: None });
        }
    }

    pub fn push(&mut self, partition: u32, pending: PendingAck) {
        self.unsent.entry(partition).or_default().push_back(pending);
    }

    /// The first partition at or after this one that has unsent acks.
    pub fn first_unsent_partition(&self, from: u32) -> Option<u32> {
        self.unsent.range(from..).next().map(|(partition, _)| *partition)
    }

    pub fn has_any_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub fn has_unsent(&self, partition: u32) -> bool {
        self.unsent.contains_key(&partition)
    }

    /// Takes the acks for one request, and returns them in two forms: merged into ranges, and individually.
    pub fn take(&mut self, partition: u32) -> (Vec<QueueAck>, Vec<PendingAck>) {
        let (mut ranges, mut taken, mut bytes) = (Vec::<QueueAck>::new(), Vec::new(), 0);
        let Entry::Occupied(mut unsent) = self.unsent.entry(partition) else {
            return (ranges, taken);
        };
        while bytes < REQUEST_BYTES_MAX
            && taken.len() < QUEUE_RECORDS_MAX as usize
            && let Some(pending) = unsent.get_mut().pop_front()
        {
            match ranges.last_mut().filter(|last| continues(last, &pending.ack)) {
                Some(last) => last.count += 1,
                None => {
                    bytes += ACK_BYTES + pending.ack.reason.len();
                    ranges.push(pending.ack.clone());
                }
            }
            taken.push(pending);
        }
        if unsent.get().is_empty() {
            unsent.remove();
        }
        (ranges, taken)
    }

    /// Completes one ack. Also completes the ack's call if no other ack of that call is outstanding.
    pub fn finish<T>(
        &mut self,
        pending: PendingAck,
        error: Option<Error>,
        effects: &mut Effects<T>,
    ) {
        let Entry::Occupied(mut call) = self.calls.entry(pending.call) else { return };
        let (open, first_error) = call.get_mut();
        *open -= 1;
        *first_error = first_error.take().or(error.map(|error| pending.error(error)));
        if *open == 0 {
            let answer = call.remove().1.map_or(Ok(AdminReply::Done), Err);
            effects.push(Effect::Answered { request: pending.call, answer });
        }
    }

    pub fn open_calls(&self) -> impl Iterator<Item = RequestId> {
        self.calls.keys().copied()
    }
}

fn continues(range: &QueueAck, next: &QueueAck) -> bool {
    range.first.0.checked_add(range.count.into()) == Some(next.first.0)
        && (range.lease, range.action, range.time_ms) == (next.lease, next.action, next.time_ms)
        && range.reason == next.reason
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receipt(offset: u64, lease: u64) -> Receipt {
        Receipt { partition: 0, offset: Offset(offset), lease }
    }

    #[test]
    fn only_consecutive_offsets_with_equal_lease_and_answer_form_a_range() {
        let mut acks = Acks::default();
        acks.add(
            RequestId(1),
            &[receipt(1, 7), receipt(2, 7), receipt(4, 7), receipt(5, 8)],
            &Ack::Accept,
            Monotonic(0),
        );
        acks.add(RequestId(2), &[receipt(6, 8)], &Ack::Release(None), Monotonic(0));
        let ranges: Vec<_> = acks.take(0).0.iter().map(|it| (it.first.0, it.count)).collect();
        assert_eq!(ranges, [(1, 2), (4, 1), (5, 1), (6, 1)]);
    }

    #[test]
    fn refusal_without_a_cause_leaves_an_outcome_unknown() {
        let (mut acks, mut effects) = (Acks::default(), Effects::<()>::new());
        acks.add(RequestId(1), &[receipt(1, 7)], &Ack::Accept, Monotonic(0));
        let pending =
            PendingAck { unknown: Some(Error::ConnectionLost), ..acks.take(0).1.remove(0) };
        acks.finish(
            pending,
            Some(Error::LeaseEnded {
                topic: "t".into(),
                partition: 0,
                offset: Offset(1),
                cause: LeaseEnd::Unknown,
            }),
            &mut effects,
        );
        assert!(matches!(
            effects[..],
            [Effect::Answered { answer: Err(Error::ConnectionLost), .. }]
        ));
    }
}
