//! Replies that are held until the state they depend on is committed. Their bytes count against the shard's budget.

use std::collections::VecDeque;

use corelog_api::{Caller, Callers, Refusal};
use corelog_base::account::Use;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_connections::Connections;
use corelog_protocol::ids::Offset;
use corelog_step::Cx;
use corelog_step::loan::Loan;

/// Maximum time that a reply waits for its commit.
const COMMIT_WAIT_MAX: Nanos = Nanos::from_secs(3);

/// The held replies of one host, oldest first. Their offsets and their deadlines both ascend.
#[derive(Debug)]
pub struct HeldReplies<T> {
    queue: VecDeque<HeldReply<T>>,
}

#[derive(Debug)]
pub struct HeldReply<T> {
    pub recipient: Recipient,
    /// The reply or refusal. Even a refusal is held, because it was based on state that may not be committed.
    pub result: Result<T, Refusal>,
    /// End offset of the journal when the reply was created.
    journal_end: Offset,
    deadline: Monotonic,
    loan: Loan,
}

/// A caller that waits for a reply.
#[derive(Clone, Copy, Debug)]
pub struct Recipient {
    pub caller: Caller,
    /// The refusal that the caller gets if its reply cannot be committed.
    pub if_uncommitted: &'static Refusal,
}

impl<T> Default for HeldReplies<T> {
    fn default() -> Self {
        Self { queue: VecDeque::new() }
    }
}

impl<T> HeldReplies<T> {
    /// Holds a reply until the partition is committed up to `journal_end`. `heap_bytes` is the reply's estimated size.
    pub fn hold(
        &mut self,
        cx: &mut Cx<'_>,
        journal_end: Offset,
        recipient: Recipient,
        result: Result<T, Refusal>,
        heap_bytes: usize,
    ) {
        let bytes = size_of::<HeldReply<T>>() + heap_bytes;
        cx.hold(bytes);
        let loan = cx.loan(Use::Replies, bytes);
        let deadline = cx.now.monotonic + COMMIT_WAIT_MAX;
        self.queue.push_back(HeldReply { recipient, result, journal_end, deadline, loan });
    }

    pub fn oldest(&self) -> Option<&HeldReply<T>> {
        self.queue.front()
    }

    /// Removes the oldest reply.
    pub fn pop(&mut self, cx: &mut Cx<'_>) -> Option<HeldReply<T>> {
        self.queue.pop_front().inspect(|held| cx.release(held.loan.bytes()))
    }

    /// Removes the replies to these callers.
    pub fn take(&mut self, cx: &mut Cx<'_>, callers: Callers) -> VecDeque<HeldReply<T>> {
        let is_taken = |held: &HeldReply<T>| callers.contains(held.recipient.caller);
        if !self.queue.iter().any(is_taken) {
            return VecDeque::new();
        }
        let taken: VecDeque<_>;
        (taken, self.queue) = self.queue.drain(..).partition(is_taken);
        taken.iter().for_each(|held| cx.release(held.loan.bytes()));
        taken
    }
}

impl<T> HeldReply<T> {
    pub fn is_committed(&self, high_watermark: Offset) -> bool {
        self.journal_end <= high_watermark
    }

    pub fn is_overdue(&self, now: Monotonic) -> bool {
        self.deadline <= now
    }
}

impl Recipient {
    /// Tells the caller that its reply was not committed.
    pub fn fail(self, cx: &mut Cx<'_>, connections: &mut Connections) {
        connections.refuse(cx, self.caller, *self.if_uncommitted);
    }
}
