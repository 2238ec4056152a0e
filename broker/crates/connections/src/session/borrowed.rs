//! [`Borrowed`]: the memory that a connection holds directly. Its waiting requests have their own loans.

use corelog_api::Subject;
use corelog_base::account::{Account, Ledger, Use};
use corelog_base::limits::SLOT_BYTES_MIN;
use corelog_step::Cx;
use corelog_step::loan::Loan;

use super::{Role, Session};

/// Estimated memory for an open request that has no loan of its own, such as a batch that is waiting for its commit.
const OPEN_REQUEST_BYTES: usize = 128;

#[derive(Debug)]
pub struct Borrowed {
    /// The loan for the receive buffer, at the size that was granted.
    buffer: Loan,
    requests: Loan,
    replies: Loan,
    sessions: Loan,
    claim: Claim,
    /// The part of a grant for which no buffer has been allocated yet. It counts against the budget anyway.
    unfilled_bytes: usize,
}

/// The memory for the request that is arriving.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Claim {
    None,
    Granted(usize),
    /// The request has waited too long for memory.
    Overdue,
}

impl Borrowed {
    pub fn new(ledger: &Ledger) -> Self {
        let buffer = Loan::of_connection(ledger);
        Self {
            requests: buffer.sibling(Use::Requests),
            replies: buffer.sibling(Use::Replies),
            sessions: buffer.sibling(Use::Sessions),
            buffer,
            claim: Claim::None,
            unfilled_bytes: 0,
        }
    }

    /// The receive buffer's loan. It represents the connection in memory checks.
    #[inline]
    pub fn loan(&self) -> &Loan {
        &self.buffer
    }

    #[inline]
    pub fn claim(&self) -> Claim {
        self.claim
    }

    /// Sets the claim. The budget reflects the change after the next [`Session::recount`].
    #[inline]
    pub(crate) fn set_claim(&mut self, claim: Claim) {
        self.claim = claim;
    }

    #[inline]
    pub(crate) fn granted_bytes(&self) -> usize {
        match self.claim {
            Claim::Granted(bytes) => bytes,
            Claim::None | Claim::Overdue => 0,
        }
    }

    /// Bytes that the connection may add, including those reserved for it.
    pub fn room(&self, cx: &Cx<'_>) -> usize {
        cx.room_for(&self.buffer) + self.unfilled_bytes
    }

    /// Bytes held by waiting requests, watches and sessions. The shard can free this memory without the help of the
    /// client.
    pub(crate) fn recallable_bytes(&self) -> usize {
        self.buffer.connection_bytes() - self.buffer.bytes() - self.replies.bytes()
    }

    /// Called when the connection has closed.
    pub fn release(&mut self, cx: &mut Cx<'_>) {
        cx.release(std::mem::take(&mut self.unfilled_bytes));
    }
}

impl Session {
    /// Called when the connection has a new subject. Moves the connection's loans to that subject's account.
    pub(crate) fn follow_subject(&mut self) {
        let account = self.grants.subject().map_or(Account::Unknown, Subject::account);
        let Borrowed { buffer, requests, replies, sessions, .. } = &mut self.borrowed;
        for loan in [buffer, requests, replies, sessions] {
            loan.transfer(&account);
        }
        if let Some(slot) = &mut self.slot {
            slot.transfer(&account);
        }
    }

    /// Brings the loans up to date. Links between brokers borrow nothing.
    #[inline]
    pub fn recount(&mut self, cx: &mut Cx<'_>) {
        let borrowed = &mut self.borrowed;
        let is_client = self.role == Role::Client;
        let buffer_bytes = if is_client { self.incoming.buffer_bytes(cx.memory) } else { 0 };

        cx.release(borrowed.unfilled_bytes);
        borrowed.unfilled_bytes = borrowed.granted_bytes().saturating_sub(buffer_bytes);
        cx.hold(borrowed.unfilled_bytes);
        borrowed.buffer.set(buffer_bytes + borrowed.unfilled_bytes);

        self.recount_requests();
    }

    /// Brings the loans up to date, except for the receive buffer's loan.
    #[inline]
    pub(crate) fn recount_requests(&mut self) {
        if self.role != Role::Client {
            return;
        }
        let mut request_bytes = self.open_requests.total() as usize * OPEN_REQUEST_BYTES;
        let mut reply_bytes = self.unread_bytes();
        if let Some(kafka) = &self.kafka {
            request_bytes += kafka.held_bytes() - kafka.session_bytes();
            reply_bytes = reply_bytes.saturating_sub(kafka.list_bytes()) + kafka.fetched_bytes();
            self.borrowed.sessions.set(kafka.session_bytes());
        }
        self.borrowed.requests.set(request_bytes);
        self.borrowed.replies.set(reply_bytes);
    }

    /// Memory held by the replies that the client has not read. Even the smallest send occupies a slot.
    #[inline]
    pub fn unread_bytes(&self) -> usize {
        self.outgoing.pending_bytes().max(self.outgoing.send_count() * SLOT_BYTES_MIN)
    }
}
